"""`coterie logs`: what has happened in a cluster, from all members, each thing once."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import _coterie
from coterie.__main__ import main
from support.consoles import OWN_GROUP, signal_group
from support.waiting import TIMEOUT

Logs = Callable[..., tuple[list[dict[str, Any]], str]]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[coterie.Cluster]:
    with coterie.Cluster(3, tmp_path, timeout=TIMEOUT) as cluster:
        yield cluster


@pytest.fixture
def logs(cluster: coterie.Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Logs:
    def run(*options: str, secret: str = "secret", status: int = 0) -> tuple[list[dict[str, Any]], str]:
        trust = ["--secret-file", str(tmp_path / secret), "--timeout", "10"]
        assert main(["logs", cluster.url.partition(",")[0], "--json", *trust, *options]) == status
        printed = capsys.readouterr()
        return [json.loads(line) for line in printed.out.splitlines()], printed.err

    return run


@pytest.mark.slow
def test_records_of_all_members_come_in_order_and_a_member_that_is_down_says_so(
    cluster: coterie.Cluster, logs: Logs
) -> None:
    with cluster.connect(timeout=TIMEOUT) as client:
        client.members.transfer("n2")
        cluster.kill(2)
        client.kv["x"] = "1"
    records, complaints = logs()
    assert [record["time"] for record in records] == sorted(record["time"] for record in records)
    assert "the records of n2 (127.0.0.1:" in complaints
    lost = logs("--grep", "^n.: lost the connection to n2")[0]
    assert sorted(record["member"] for record in lost) == ["n0", "n1"]
    # Not since the loss: on a busy machine, the next leader may have been elected before that record.
    later = logs("--since", records[0]["time"], "--grep", "was elected")[0]
    assert later[-1]["member"] == f"n{cluster.leader}"
    assert len(logs("--since", "1h")[0]) >= len(records) > len(logs("--since", "0s")[0])
    assert len(logs("--since", time.strftime("%H:%M", time.localtime(time.time() + 3600)))[0]) >= len(records)
    assert logs("--count", "--grep", "starts at")[0] == [
        {"member": name, "level": "info", "count": 1} for name in ("n0", "n1")
    ]
    for option, value in (("--since", "yesterday"), ("--since", "2999-01-01"), ("--grep", "(")):
        assert f"{option} is {value!r}" in logs(option, value, status=1)[1]


@pytest.mark.slow
def test_refusals_are_logged_once_and_only_administrators_read_them(
    cluster: coterie.Cluster, logs: Logs, tmp_path: Path
) -> None:
    (tmp_path / "ann").write_text(_coterie.named_secret("ann", "coterie", cluster.secret))
    cluster.member(0).roles.enable()
    for _ in range(5):
        for secret in (b"x" * 32, tmp_path / "ann"):
            with coterie.connect(cluster.url, secret=secret) as client, pytest.raises(coterie.AuthError):
                client.kv.get("line\nbreak")
    warnings = [(record["member"], record["text"]) for record in logs("--level", "warning")[0]]
    assert len(set(warnings)) == len(warnings)
    assert {text.partition(": ")[0] for _, text in warnings} == {
        "refused a connection from 127.0.0.1, because its secret is not that of the cluster",
        'refused a request, because the client "ann" may not read "line\\nbreak"',
    }
    assert len(logs("--level", "debug", "--grep", '"ann" at .* has connected')[0]) >= 5
    assert "only administrators" in logs(secret="ann", status=1)[1]


@pytest.mark.slow
def test_following_continues_after_a_restart(cluster: coterie.Cluster, tmp_path: Path) -> None:
    words = ["logs", cluster.url, "--follow", "--grep", "n1: starts at", "--secret-file", tmp_path / "secret"]
    command = [sys.executable, "-m", "coterie", *words]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **OWN_GROUP
    ) as following:
        try:
            lines = (line for line in following.stdout)
            assert next(line for line in lines if "info    n1: starts at" in line)
            cluster.kill(1)
            assert next(line for line in lines if "the records of n1" in line)
            cluster.restart(1)
            assert "n1: starts at" in next(lines)
            assert "n1 answers again" in next(lines)
            time.sleep(0.6)
        finally:
            signal_group(following, signal.SIGINT)
        assert not any("starts at" in line for line in lines)
    assert following.returncode == 130
