"""`coterie member` under a supervisor: the environment, probes, notices and signals."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

import coterie
from coterie import ConfigError, Member, metrics
from coterie.__main__ import main
from coterie._cli import member as command
from coterie._cluster.member import health
from coterie._cluster.operations.certificates import issue
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually, refusing_address

SECRET = "the secret of this test"


def settings_from(monkeypatch: pytest.MonkeyPatch, *words: str, **variables: str) -> dict[str, Any]:
    """The arguments with which the command would start a member; none if it refuses to."""
    settings: dict[str, Any] = {}

    def start(_: Member, **arguments: Any) -> None:
        settings.update(arguments)
        raise ConfigError("not started")

    with monkeypatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(f"COTERIE_{name}", value)
        patch.setattr(Member, "__init__", functools.wraps(Member.__init__)(start))
        patch.setattr(command, "log_to_stderr", lambda: None)
        assert main(["member", *words]) == 1
    return settings


def test_each_option_has_a_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main(["member", "--help"])
    options = set(re.findall(r"\[--([\w-]+)", capsys.readouterr().out)) - {"insecure"}
    values = dict.fromkeys(options, "7") | {
        "role": "observer",
        "peers": "a=host:1",
        "grace": "none",
        "metrics": "127.0.0.1:0",
    }
    words = [word for option, value in values.items() for word in (f"--{option}", value)]
    variables = {option.upper().replace("-", "_"): value for option, value in values.items()}
    expected = settings_from(monkeypatch, "a", "--insecure", *words)
    assert (expected["quota"], expected["next_secret"], expected["grace"]) == (7, "7", None)
    assert settings_from(monkeypatch, NAME="a", INSECURE="true", **variables) == expected


def test_options_come_before_variables_and_empty_variables_do_not_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    words = ["a", "--data-dir", "here", "--cluster", "coterie", "--secret-file", "file"]
    variables = {
        "NAME": "b",
        "DATA_DIR": "there",
        "CLUSTER": "other",
        "SECRET": SECRET,
        "QUOTA": "",
        "INSECURE": "no",
    }
    assert settings_from(monkeypatch, *words, **variables) == settings_from(monkeypatch, *words) != {}
    settings = settings_from(monkeypatch, "a", DATA_DIR="d", SECRET=f"{SECRET}\n", NEXT_SECRET=SECRET)
    assert settings["secret"] == settings["next_secret"] == SECRET.encode()


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"QUOTA": "much"}, "in COTERIE_QUOTA, 'much' is not a positive whole number"),
        ({"INSECURE": "perhaps"}, "COTERIE_INSECURE is 'perhaps'; it must be one of true, yes, 1, false"),
        ({"ROLE": "king"}, "COTERIE_ROLE is 'king'; it must be one of voter, observer"),
        ({"SECRET": SECRET, "SECRET_FILE": "file"}, "COTERIE_SECRET and COTERIE_SECRET_FILE are both set"),
        ({}, "the member's name is missing"),
    ],
)
def test_errors_name_the_variable(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    variables: dict[str, str],
    message: str,
) -> None:
    assert settings_from(monkeypatch, **variables) == {}
    assert message in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("processes", [False, True])
def test_the_environment_changes_no_member_in_python(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, processes: bool
) -> None:
    variables = {"DATA_DIR": str(tmp_path / "unused"), "QUOTA": "much", "CLUSTER": "other", "JOIN": "nowhere"}
    for name, value in (variables | {"SECRET": "short"}).items():
        monkeypatch.setenv(f"COTERIE_{name}", value)
    with (
        coterie.Cluster(1, processes=processes, timeout=TIMEOUT) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
    ):
        client.kv["colour"] = "green"
    with Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a"):
        assert not (tmp_path / "unused").exists()


def test_a_member_in_python_that_needs_a_secret_takes_that_of_the_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("COTERIE_SECRET", secret := os.urandom(16).hex())
    with (
        Member("a", listen="0.0.0.0:0", data_dir=tmp_path) as member,
        coterie.connect(member.url, secret=secret.encode(), timeout=TIMEOUT) as client,
    ):
        client.kv["colour"] = "green"
        assert member.kv["colour"] == b"green"


def probe(url: str) -> str:
    """The reason for status 503; empty for 200."""
    try:
        with urlopen(url, timeout=TIMEOUT):
            return ""
    except HTTPError as error:
        with error:
            assert error.code == 503  # noqa: PT017 - either outcome is expected
            return str(json.load(error)["reason"])


def test_a_member_that_waits_for_the_others_is_alive_and_ready_but_not_healthy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "_TIMEOUT", 0.1)
    with (
        refusing_address() as nowhere,
        Member("a", data_dir=tmp_path, peers={"a": "127.0.0.1:0", "b": nowhere}) as member,
        metrics.serve("127.0.0.1:0", member) as server,
    ):
        eventually(lambda: probe(f"{server.url}/livez") == probe(f"{server.url}/readyz") == "")
        assert probe(f"{server.url}/health")
        member.close()
        assert all("closed" in probe(f"{server.url}/{path}") for path in ("livez", "readyz"))


@pytest.mark.slow
def test_a_removed_member_that_still_runs_is_alive_but_not_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(health, "_TIMEOUT", 0.3)
    with coterie.Cluster(3, timeout=TIMEOUT) as cluster:
        leader = cluster.wait_for_leader()
        removed = cluster.member((leader + 1) % 3)
        cluster.member(leader).remove(removed.name)
        eventually(lambda: health.why_not_healthy(removed))
        eventually(lambda: "was removed" in health.why_not_ready(removed))
        eventually(lambda: health.why_not_alive(removed) == "")


@pytest.mark.slow
def test_the_command_exits_after_its_member_was_removed(tmp_path: Path) -> None:
    with coterie.Cluster(1, tmp_path, timeout=TIMEOUT) as cluster:
        command = [sys.executable, "-m", "coterie", "member", "b", "--data-dir", tmp_path / "b"]
        command += ["--listen", "127.0.0.1:0", "--join", cluster.url, "--secret-file", tmp_path / "secret"]
        with subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        ) as process:
            try:
                assert process.stderr is not None
                assert any("has joined" in line for line in process.stderr)
                cluster.member(0).remove("b")
                assert process.wait(TIMEOUT) == 0
                assert "it was removed from the cluster" in process.stderr.read()
            finally:
                process.kill()


def test_a_member_that_its_peer_refuses_is_not_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_TIMEOUT", 0.1)
    with coterie.Cluster(1) as cluster:
        peers = {"n0": cluster.member(0).address, "b": "127.0.0.1:0"}
        with Member("b", data_dir=tmp_path, peers=peers, secret=bytes(32)) as member:
            eventually(lambda: "cannot connect to n0: it refuses: the secret" in health.why_not_ready(member))
            assert "`connect`" not in health.why_not_ready(member)


def test_a_member_is_not_ready_until_it_has_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "_TIMEOUT", 0.1)
    # A follower that is cut off knows its leader for as long as the election timeout.
    with coterie.Cluster(3, election_timeout=2 * TIMEOUT, timeout=TIMEOUT) as cluster:
        number = (cluster.wait_for_leader() + 1) % 3
        follower = cluster.member(number)
        eventually(lambda: health.why_not_ready(follower) == "")
        cluster.isolate(number)
        eventually(lambda: "catching up" in health.why_not_ready(follower))
        cluster.heal()
        eventually(lambda: health.why_not_ready(follower) == "")


@pytest.mark.slow
@pytest.mark.parametrize("is_abstract", [False, True] if sys.platform == "linux" else [False])
@pytest.mark.unix("signals")
def test_systemd_gets_notices_and_sighup_reloads(tmp_path: Path, is_abstract: bool) -> None:
    (secret := tmp_path / "secret").write_text(SECRET)
    log, address = tmp_path / "log", f"127.0.0.1:{free_ports(1)[0]}"
    with contextlib.ExitStack() as stack:
        # The path of a socket must be short.
        path = f"{stack.enter_context(tempfile.TemporaryDirectory())}/notify"
        systemd = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        systemd.bind("\0" * is_abstract + path)
        systemd.settimeout(TIMEOUT)
        env = os.environ | {"NOTIFY_SOCKET": "@" * is_abstract + path, "COTERIE_SECRET_FILE": str(secret)}
        words = ["member", "a", "--data-dir", str(tmp_path / "a"), "--peers", f"a={address}"]
        errors = stack.enter_context(log.open("w"))
        member = stack.enter_context(
            subprocess.Popen([sys.executable, "-m", "coterie", *words], env=env, stderr=errors)
        )
        stack.callback(member.kill)
        assert systemd.recv(100) == b"READY=1"
        for text, outcome in [(SECRET[::-1], "has reloaded its secrets"), ("short", "could not reload")]:
            secret.write_text(text)
            member.send_signal(signal.SIGHUP)
            eventually(lambda outcome=outcome: outcome in log.read_text())
        with coterie.connect(f"coterie://{address}", secret=SECRET[::-1].encode(), timeout=TIMEOUT) as client:
            client.kv["colour"] = "green"
        member.terminate()
        assert (systemd.recv(100), member.wait(TIMEOUT)) == (b"STOPPING=1", 0)


@pytest.mark.parametrize("host", ["*", "*.example", "a.*.example", "*a.db.example", "*.10.0.0.1"])
def test_wildcards_that_would_match_no_host_are_refused(tmp_path: Path, host: str) -> None:
    with pytest.raises(ConfigError, match="a wildcard is"):
        issue(tmp_path, "a", [host])


def test_a_scrape_that_arrives_as_soon_as_the_member_serves_gets_its_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    [port] = free_ports(1)
    scrapes: list[socket.socket] = []

    class Scraped(Member):
        def __enter__(self) -> Any:
            scrapes.append(socket.create_connection(("127.0.0.1", port), TIMEOUT))
            scrapes[0].sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            return super().__enter__()

    def supervise(*_: object) -> None:
        with scrapes[0], scrapes[0].makefile() as response:
            assert 'member="a"' in response.read()

    monkeypatch.setattr(command, "Member", Scraped)
    monkeypatch.setattr(command, "_supervise", supervise)
    monkeypatch.setattr(command, "log_to_stderr", lambda: None)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    assert (
        main(["member", "a", f"--data-dir={tmp_path}", "--listen=127.0.0.1:0", f"--metrics=127.0.0.1:{port}"])
        == 0
    )
