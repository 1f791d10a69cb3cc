"""`coterie doctor` names the fault that was planted, first, on real members, disks and networks."""

from __future__ import annotations

import contextlib
import io
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import _coterie
from coterie.__main__ import main
from coterie._cli import doctor as doctor_command
from coterie._cluster.operations import certificates, examination
from faults import small_disk
from proxy import CLIENT, Link, Proxy
from support.ports import free_ports
from support.systems import REASONS
from support.waiting import TIMEOUT, eventually, refusing_address, suspend

resource = pytest.importorskip("resource", reason=REASONS["tools"])

# `make test-doctor` is for a quiet machine: it takes the default timeout, and 100 healthy clusters.
IS_THOROUGH = "COTERIE_DOCTOR_THOROUGH" in os.environ
DOCTOR_TIMEOUT = "1" if IS_THOROUGH else "4"


class Members:
    """Members as an operator runs them: processes of `coterie member`, each behind the proxy."""

    def __init__(self, directory: Path, *options: str) -> None:
        if sys.platform != "linux":
            pytest.skip("the proxy and the preloaded library need Linux")
        self.directory, self._options, self._ends = directory, options, ExitStack()
        self.secret = directory / "secret"
        self.secret.write_bytes(b"s" * 32)
        self.proxy = Proxy(1)
        self._ends.callback(self.proxy.close)
        self.ports = dict(zip("abc", free_ports(3), strict=True))
        self.addresses = {
            name: f"127.0.0.1:{self.proxy.serve(name, port)}" for name, port in self.ports.items()
        }
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._preload = directory / "faulty_machine.so"
        source = Path(__file__).with_name("faulty_machine.c")
        subprocess.run(
            [shutil.which("cc"), "-shared", "-fPIC", "-o", self._preload, source, "-ldl"], check=True
        )

    @property
    def url(self) -> str:
        return "coterie://" + ",".join(self.addresses.values())

    def start(self, *names: str, options: Sequence[str] = (), files: Sequence[int] = ()) -> None:
        peers = ",".join(f"{name}={address}" for name, address in self.addresses.items())
        for name in names:
            settings = {
                "--data-dir": self.directory / name,
                "--listen": f"127.0.0.1:{self.ports[name]}",
                "--advertise": self.addresses[name],
                "--peers": peers,
                "--secret-file": self.secret,
            }
            words = [str(word) for pair in settings.items() for word in pair]
            with (self.directory / f"{name}.log").open("ab") as log:
                process = subprocess.Popen(
                    [sys.executable, "-m", "coterie", "member", name, *words, *self._options, *options],
                    env=os.environ
                    | {
                        "LD_PRELOAD": str(self._preload),
                        "FAULTY_MACHINE": str(self.directory / f"{name}.faults"),
                    },
                    stdout=subprocess.DEVNULL,
                    stderr=log,
                    pass_fds=files,
                )
            self.processes[name] = process
            self.proxy.own(process.pid, name)

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

    @contextlib.contextmanager
    def faulty(self, name: str, fault: str, seconds: float) -> Iterator[None]:
        """Plant a fault of `faulty_machine.c`."""
        file = self.directory / f"{name}.faults" / fault
        file.parent.mkdir(exist_ok=True)
        file.write_text(str(seconds))
        try:
            yield
        finally:
            file.unlink()

    @contextlib.contextmanager
    def restarted(self, name: str, *options: str, files: Sequence[int] = ()) -> Iterator[None]:
        """Run a member with other options."""
        self.kill(name)
        self.start(name, options=options, files=files)
        try:
            # While the member starts, the proxy closes connections.
            eventually(lambda: ("stopped", name) not in faults(ask(self)))
            yield
        finally:
            self.kill(name)
            self.start(name)

    def leader(self) -> str:
        """Wait until the cluster serves, and return its leader."""
        with coterie.connect(self.url, secret=self.secret, timeout=TIMEOUT) as client:
            client.kv["x"] = "1"
            while (leader := client.members.leader()) is None:
                time.sleep(0.1)
        return leader.name

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        time.sleep(0.1)  # until the proxy has taken the connections that they had begun
        self._ends.close()


@pytest.fixture(scope="module")
def shared() -> Iterator[Members]:
    """A cluster on which each test plants a fault that it can take back. The disk of a is small, if possible."""
    with tempfile.TemporaryDirectory() as directory, small_disk(Path(directory, "a")):
        members = Members(Path(directory), "--segment-bytes", str(1 << 20), "--quota", str(16 << 20))
        try:
            members.start(*"abc")
            members.leader()
            yield members
        finally:
            members.close()


def ask(members: Members, *options: str, url: str = "", text: bool = False) -> dict[str, Any]:
    """Run the doctor, and return what it says as JSON; with `text`, also what it prints for people."""
    words = ["doctor", url or members.url, "--timeout", DOCTOR_TIMEOUT, *options]
    if "--secret-file" not in options:
        words += ["--secret-file", str(members.secret)]
    diagnosis = run([*words, "--json"])
    if text:
        diagnosis["text"] = run(words)["text"]
    return diagnosis


def run(words: list[str]) -> dict[str, Any]:
    """Run a command in this process."""
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
        begun = time.monotonic()
        status = main(words)
    text = printed.getvalue()
    diagnosis: dict[str, Any] = json.loads(text) if "--json" in words else {}
    assert status == (0 if diagnosis.get("healthy", "healthy" in text) else 1)
    if diagnosis.get("findings"):
        # For `make test-doctor`.
        sys.stderr.write(f"{time.monotonic() - begun:5.2f} s: {faults(diagnosis)}\n")
    return diagnosis | {"text": text}


def faults(diagnosis: dict[str, Any]) -> list[tuple[str, str | None]]:
    listed = ", ".join(re.findall(r"^- (.+?):", doctor_command._HELP, re.MULTILINE)).split(", ")
    assert {finding["fault"] for finding in diagnosis["findings"]} <= set(listed), "--help lists every fault"
    return [(finding["fault"], finding["member"]) for finding in diagnosis["findings"]]


def first(diagnosis: dict[str, Any]) -> tuple[str, str | None]:
    return faults(diagnosis)[0]


def await_health(members: Members) -> None:
    """Wait until nothing is wrong any more."""
    end = time.monotonic() + TIMEOUT
    # Finding the leader is a write, which shows that a disk is no longer slow.
    while members.leader() and (remaining := faults(ask(members))):
        assert time.monotonic() < end, remaining


@pytest.mark.slow
def test_the_doctor_has_nothing_to_say_about_a_healthy_cluster(shared: Members) -> None:
    await_health(shared)
    leader = shared.leader()
    diagnosis = ask(shared, text=True)
    assert (diagnosis["findings"], diagnosis["leader"]) == ([], leader)
    assert diagnosis["text"] == f"healthy: the leader is {leader}, and all members answer: a, b, c\n"
    # One address is enough.
    assert ask(shared, url=f"coterie://{shared.addresses['b']}")["members"] == ["a", "b", "c"]


@pytest.mark.slow
def test_the_doctor_names_the_option_that_is_wrong(shared: Members, tmp_path: Path) -> None:
    other = tmp_path / "secret"
    other.write_bytes(b"t" * 32)
    for options in (["--cluster", "other"], ["--secret-file", str(other)]):
        diagnosis = ask(shared, *options, text=True)
        assert (
            first(diagnosis)[0] == {"--cluster": "wrong cluster", "--secret-file": "wrong secret"}[options[0]]
        )
        assert f"coterie doctor … {options[0]}" in diagnosis["text"]


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_the_doctor_names_a_suspended_member(shared: Members) -> None:
    await_health(shared)
    leader = shared.leader()
    process = shared.processes[leader]
    suspend(process.pid)
    try:
        diagnosis = ask(shared)
    finally:
        process.send_signal(signal.SIGCONT)
    assert faults(diagnosis) == [("suspended", leader)]
    assert f"kill -CONT {process.pid}" in diagnosis["text"]


@pytest.mark.slow
def test_the_doctor_names_the_leader_that_clients_do_not_reach(shared: Members) -> None:
    await_health(shared)
    leader = shared.leader()
    with shared.proxy.links([(CLIENT, leader), (leader, CLIENT)], Link(cut=True)):
        diagnosis = ask(shared)
    assert faults(diagnosis) == [("leader unreachable", leader)]
    assert f"nc -vz 127.0.0.1 {shared.addresses[leader].rpartition(':')[2]}" in diagnosis["text"]


@pytest.mark.slow
def test_the_doctor_says_that_members_do_not_reach_each_other(shared: Members) -> None:
    await_health(shared)
    apart = [(one, other) for one in "abc" for other in "abc" if one != other]
    with shared.proxy.links(apart, Link(cut=True)):
        assert faults(ask(shared)) == [("no leader", None)]


@pytest.mark.slow
def test_the_doctor_names_the_member_that_does_not_hear_the_leader(shared: Members) -> None:
    await_health(shared)
    leader = shared.leader()
    deaf = min({*"abc"} - {leader})
    with shared.proxy.links([(leader, deaf)], Link(cut=True)):
        time.sleep(1)  # an election timeout
        assert first(ask(shared)) == ("cut off", deaf)


@pytest.mark.slow
def test_the_doctor_names_the_member_that_the_leader_does_not_hear(shared: Members) -> None:
    await_health(shared)
    leader = shared.leader()
    mute = min({*"abc"} - {leader})
    with shared.proxy.links([(mute, leader)], Link(cut=True)):
        time.sleep(1)
        assert first(ask(shared)) == ("one-way partition", mute)


@pytest.mark.slow
def test_the_doctor_names_the_disk_that_is_slow_or_hangs(shared: Members) -> None:
    await_health(shared)
    with shared.faulty("b", "sync", 0.3):
        for _ in range(4):
            shared.leader()
            time.sleep(0.4)
        assert first(ask(shared)) == ("slow disk", "b")
    await_health(shared)
    slow = min({*"abc"} - {shared.leader()})
    with shared.faulty(slow, "sync", TIMEOUT):
        shared.leader()
        time.sleep(2.1)
        assert first(ask(shared)) == ("hanging disk", slow)


@pytest.mark.slow
def test_the_doctor_names_the_clock_that_is_wrong(shared: Members) -> None:
    await_health(shared)
    for seconds, word in ((90, "ahead"), (-90, "behind")):
        with shared.faulty("c", "clock", seconds):
            diagnosis = ask(shared)
            # The skew is only as exact as the round trip by which it was measured.
            warning = re.compile(rf"is (89|90)\.\d s {word}")
            eventually(lambda: warning.search((shared.directory / "c.log").read_text()))  # noqa: B023 - called at once
        assert faults(diagnosis) == [("wrong clock", "c")]
        assert f" s {word}" in diagnosis["text"]
    # The times of a member's earlier records do not jump with its clock.
    with shared.faulty("c", "clock", 100_000), contextlib.redirect_stdout(io.StringIO()) as printed:
        assert main(["logs", shared.url, "--since", "1d", "--secret-file", str(shared.secret)]) == 0
    assert "c: starts at" in printed.getvalue()


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [-7200, 7200])
def test_a_leader_with_a_wrong_clock_moves_no_deadline(shared: Members, seconds: int) -> None:
    await_health(shared)
    with coterie.connect(shared.url, secret=shared.secret, timeout=TIMEOUT) as client:
        client.kv.put("session", "cart", ttl=3600)
        with shared.faulty("c", "clock", seconds):
            for name in "caca":
                client.members.transfer(name)
                assert 3600 - TIMEOUT < client.kv.ttl("session") <= 3600


@pytest.mark.slow
def test_the_doctor_names_the_member_that_was_started_with_other_options(
    shared: Members, tmp_path: Path
) -> None:
    (tmp_path / "secret").write_bytes(b"t" * 32)
    await_health(shared)
    with shared.restarted("c", "--secret-file", str(tmp_path / "secret")):
        diagnosis = ask(shared)
        assert first(diagnosis) == ("wrong secret", "c")
        assert diagnosis["findings"][0]["command"].startswith("coterie member c … --secret-file")
    with shared.restarted("c", "--read-lease", "0.1"):
        assert ("different settings", "c") in faults(ask(shared))


@pytest.mark.slow
def test_the_doctor_names_the_member_that_the_others_do_not_accept(tmp_path: Path) -> None:
    ours, other = (
        certificates.issue(tmp_path / "ours", "member"),
        certificates.issue(tmp_path / "others", "c"),
    )
    both = tmp_path / "both.pem"
    both.write_text(ours[2].read_text() + other[2].read_text())
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}

    def start(name: str, tls: tuple[Path, Path, Path]) -> coterie.Member:
        return coterie.Member(name, listen=peers[name], peers=peers, data_dir=tmp_path / name, tls=tls)

    with start("a", ours) as a, start("b", ours):
        with start("c", ours) as c:
            c.kv.put("x", "1", timeout=TIMEOUT)
            c.kv.get("x", timeout=TIMEOUT)
        # It and this client trust the new authority, and the other members not yet.
        with start("c", (*other[:2], both)):
            time.sleep(1)
            trust = [
                "--tls-certificate",
                str(ours[0]),
                "--tls-key",
                str(ours[1]),
                "--tls-authority",
                str(both),
            ]
            assert first(run(["doctor", a.url, "--json", "--timeout", DOCTOR_TIMEOUT, *trust])) == (
                "member refused",
                "c",
            )


@pytest.mark.slow
def test_the_doctor_names_the_member_that_has_moved(tmp_path: Path) -> None:
    secret, [old, new] = tmp_path / "secret", (f"127.0.0.1:{port}" for port in free_ports(2))
    secret.write_bytes(b"s" * 32)
    with coterie.Member("a", listen=new, advertise=old, data_dir=tmp_path / "a", secret=secret):
        words = ["doctor", f"coterie://{new}", "--json", "--secret-file", str(secret)]
        assert first(run(words)) == ("changed address", "a")


@pytest.mark.slow
def test_the_doctor_has_nothing_to_say_about_healthy_clusters(tmp_path: Path) -> None:
    for number in range(100 if IS_THOROUGH else 3):
        directory = tmp_path / str(number)
        with (
            coterie.Cluster(1 + number % 5, directory, segment_bytes=1 << 20) as cluster,
            cluster.connect() as client,
        ):
            client.kv.put_many({str(key): "x" for key in range(number * 10)})
            words = [
                "doctor",
                cluster.url,
                "--json",
                "--timeout",
                "4",
                "--secret-file",
                str(directory / "secret"),
            ]
            assert faults(run(words)) == []


@pytest.mark.slow
def test_the_doctor_names_the_member_that_is_behind(shared: Members) -> None:
    await_health(shared)
    leader = shared.leader()
    slow = min({*"abc"} - {leader})
    with (
        shared.proxy.links([(leader, slow)], Link(rate=100_000)),
        coterie.connect(shared.url, secret=shared.secret, timeout=TIMEOUT) as client,
    ):
        for _ in range(4):
            client.kv["large"] = bytes(500_000)
        assert faults(ask(shared)) == [("behind", slow)]
        client.kv.delete("large")


@pytest.mark.slow
def test_the_doctor_names_the_store_that_is_full(shared: Members) -> None:
    await_health(shared)
    with coterie.connect(shared.url, secret=shared.secret, timeout=TIMEOUT) as client:

        def fill() -> None:
            for number in range(100):
                client.kv[f"large/{number}"] = bytes(1 << 20)

        client.compact(client.status().revision)
        client.kv.put_many({f"large/first/{number}": bytes(1 << 20) for number in range(14)})
        assert first(ask(shared)) == ("store nearly full", None)
        with pytest.raises(coterie.QuotaError):
            fill()
        assert first(ask(shared)) == ("store full", None)
        client.kv.delete(prefix="large/")
        client.compact(client.status().revision)
        client.disarm()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="changes the limit of another process")
def test_the_doctor_names_the_member_with_few_file_descriptors(shared: Members) -> None:
    # With so many open files, the member can be near its limit and still have room for the doctor's connections.
    with ExitStack() as stack:
        files = [stack.enter_context(Path(os.devnull).open("rb")).fileno() for _ in range(600)]
        stack.enter_context(shared.restarted("b", files=files))
        await_health(shared)
        process = shared.processes["b"].pid
        used = len(list(Path(f"/proc/{process}/fd").iterdir()))
        _, hard_limit = resource.prlimit(process, resource.RLIMIT_NOFILE)
        resource.prlimit(process, resource.RLIMIT_NOFILE, (used + 110, hard_limit))
        diagnosis = ask(shared)
    assert faults(diagnosis) == [("few file descriptors", "b")]
    assert f"prlimit --pid {process} --nofile=" in diagnosis["text"]


@pytest.mark.slow
def test_the_doctor_names_the_disk_that_is_full_and_members_that_are_gone(shared: Members) -> None:
    directory = shared.directory / "a"
    if not directory.is_mount():
        pytest.skip("no small disk can be mounted here")
    await_health(shared)
    disk = os.statvfs(directory)
    with (directory / "ballast").open("wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, disk.f_bavail * disk.f_frsize - (3 << 20))
    diagnosis = ask(shared)
    assert faults(diagnosis) == [("disk nearly full", "a")]
    assert f"findmnt -no TARGET -T {directory}" in diagnosis["text"]
    # When a majority is down, too.
    shared.kill("b")
    shared.kill("c")
    diagnosis = ask(shared)
    assert faults(diagnosis) == [("stopped", "b"), ("stopped", "c"), ("disk nearly full", "a")]
    assert "coterie member b --data-dir" in diagnosis["text"]
    assert "Writes need 2 of 3 voters, and 1 of them answered" in diagnosis["text"]
    shared.start("b", "c")
    eventually(lambda: shared.leader() and faults(ask(shared)) == [("disk nearly full", "a")])
    # Without its process, only the directory can tell.
    shared.kill("a")
    assert faults(ask(shared, "--data-dir", str(directory))) == [("disk full", "a")]
    (directory / "ballast").unlink()
    assert faults(ask(shared, "--data-dir", str(directory))) == [("stopped", "a")]
    shared.start("a")


def test_a_forwarded_port_that_resets_at_once_is_a_stopped_member(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(*_: object) -> None:
        raise ConnectionResetError  # as when the reset arrives before `connect` has returned

    monkeypatch.setattr(socket, "create_connection", connect)
    with refusing_address() as address:
        words = ["doctor", f"coterie://{address}", "--json", "--timeout", DOCTOR_TIMEOUT]
        assert faults(run(words)) == [("stopped", address)]


@pytest.mark.slow
def test_the_doctor_names_a_member_that_was_removed_and_still_runs(tmp_path: Path) -> None:
    with coterie.Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        (tmp_path / "secret").write_bytes(cluster.secret)
        client.members.remove("n2")
        words = [
            "doctor",
            cluster.url,
            "--json",
            "--timeout",
            DOCTOR_TIMEOUT,
            "--secret-file",
            str(tmp_path / "secret"),
        ]
        assert faults(run(words)) == [("removed", "n2")]


def test_the_doctor_says_that_a_new_cluster_waits_for_its_members(tmp_path: Path) -> None:
    secret, [port, other] = tmp_path / "secret", free_ports(2)
    secret.write_bytes(b"s" * 32)
    peers = {"a": f"127.0.0.1:{port}", "b": f"127.0.0.1:{other}"}
    words = ["doctor", f"coterie://{peers['a']}", "--json", "--secret-file", str(secret)]
    assert faults(run(words)) == [("stopped", peers["a"])]
    with coterie.Member("a", listen=peers["a"], peers=peers, data_dir=tmp_path / "a", secret=secret):
        diagnosis = run([*words, "--timeout", DOCTOR_TIMEOUT])
    assert faults(diagnosis) == [("not formed", "a")]
    assert f"waits for b ({peers['b']})" in diagnosis["text"]


@pytest.mark.slow
def test_the_doctor_gives_the_remedy_for_wiped_members(tmp_path: Path) -> None:
    with coterie.Cluster(3, tmp_path, timeout=TIMEOUT) as cluster:
        cluster.member(0).kv["x"] = "1"
        words = ["doctor", cluster.url, "--json", "--timeout", DOCTOR_TIMEOUT]
        words += ["--secret-file", str(tmp_path / "secret")]
        cluster.stop(1)
        cluster.stop(2)
        shutil.rmtree(tmp_path / "n1")
        cluster.restart(1)
        assert faults(run(words)) == [("stopped", "n2"), ("not joined", "n1")]
        shutil.rmtree(tmp_path / "n2" / "wal")
        assert first(run([*words, "--data-dir", str(tmp_path / "n2")])) == ("log lost", "n2")
        shutil.rmtree(tmp_path / "n2")
        cluster.restart(2)
        assert first(run(words)) == ("majority lost", None)


@pytest.mark.slow
def test_the_doctor_names_a_dead_voter_at_whose_address_another_member_answers(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 32)
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}

    def start(name: str, **options: Any) -> coterie.Member:
        return coterie.Member(name, data_dir=tmp_path / name, secret=secret, timeout=TIMEOUT, **options)

    with start("a", peers=peers) as a, start("b", peers=peers):
        with start("c", peers=peers):
            a.kv["x"] = "1"
        with start("d", listen=peers["c"]):
            words = ["doctor", a.url, "--json", "--timeout", DOCTOR_TIMEOUT, "--secret-file", str(secret)]
            findings = {(it["fault"], it["member"]): it for it in run(words)["findings"]}
    assert "another member answers there, d with the id" in findings["replaced", "c"]["text"]
    assert findings["replaced", "c"]["command"].startswith("coterie members remove c ")


@pytest.mark.slow
def test_a_member_with_two_addresses_counts_once(tmp_path: Path) -> None:
    secret, ports = tmp_path / "secret", free_ports(3)
    secret.write_bytes(b"s" * 32)
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True)}
    words = ["doctor", f"coterie://localhost:{ports[0]}", "--json", "--secret-file", str(secret)]
    with ExitStack() as stack:
        a, *others = (
            stack.enter_context(coterie.Member(name, peers=peers, data_dir=tmp_path / name, secret=secret))
            for name in peers
        )
        for member in (a, *others):
            member.kv.put("x", "1", timeout=TIMEOUT)
        for member in others:
            member.close()
        diagnosis = run([*words, "--timeout", DOCTOR_TIMEOUT])
    assert faults(diagnosis) == [("stopped", "b"), ("stopped", "c")]
    assert "Writes need 2 of 3 voters, and 1 of them answered" in diagnosis["text"]


def test_the_doctor_names_the_hosts_line_of_debian(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secret, [port, other] = tmp_path / "secret", free_ports(2)
    secret.write_bytes(b"s" * 32)
    peers = {"a": f"127.0.1.1:{port}", "b": f"127.0.0.1:{other}"}
    # No test may edit /etc/hosts, so the address stands in for a name that resolves to it.
    monkeypatch.setattr(examination, "_is_name", "127.0.1.1".__eq__)
    words = ["doctor", f"coterie://{peers['a']}", "--json", "--secret-file", str(secret)]
    assert "/etc/hosts on its machine may map" in run(words)["text"]
    with coterie.Member("a", peers=peers, data_dir=tmp_path / "a", secret=secret):
        diagnosis = run([*words, "--timeout", DOCTOR_TIMEOUT])
        assert faults(diagnosis) == [("loopback name", "a"), ("not formed", "a")]
        assert f"--listen 0.0.0.0:{port}" in diagnosis["text"]
        # As for a member that listens on all interfaces.
        with socket.create_server(("127.0.0.1", port)):
            assert faults(run([*words, "--timeout", DOCTOR_TIMEOUT])) == [("not formed", "a")]


def test_the_doctor_finds_members_that_were_started_as_separate_clusters(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 32)
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=secret) as one,
        coterie.Member("b", listen="127.0.0.1:0", data_dir=tmp_path / "b", secret=secret) as other,
    ):
        url = f"coterie://{one.address},{other.address}"
        diagnosis = run(["doctor", url, "--json", "--secret-file", str(secret)])
        assert first(diagnosis)[0] == "separate clusters"


@pytest.mark.slow
def test_the_doctor_finds_members_that_were_restored_from_different_backups(tmp_path: Path) -> None:
    secret, peers = (
        tmp_path / "secret",
        dict(zip("ab", (f"127.0.0.1:{port}" for port in free_ports(2)), strict=True)),
    )
    secret.write_bytes(b"s" * 32)
    with coterie.Member("old", listen="127.0.0.1:0", data_dir=tmp_path / "old") as old, ExitStack() as stack:
        for name, address in peers.items():
            old.kv[name] = "1"
            old._core.backup(tmp_path / "backup", TIMEOUT)
            _coterie.restore(tmp_path / "backup", tmp_path / name, "coterie", name, peers, 1 << 30)
            stack.enter_context(coterie.Member(name, listen=address, data_dir=tmp_path / name, secret=secret))
        diagnosis = run(
            ["doctor", f"coterie://{','.join(peers.values())}", "--json", "--secret-file", str(secret)]
        )
    assert first(diagnosis)[0] == "separate clusters"
    assert diagnosis["findings"][0]["command"].startswith("coterie restore")


@pytest.mark.slow
def test_the_doctor_names_certificates_that_expire_soon_or_are_not_accepted(tmp_path: Path) -> None:
    def options(directory: str, name: str) -> list[str]:
        files = {"certificate": name, "key": f"{name}-key", "authority": "authority"}
        return [
            word
            for option, file in files.items()
            for word in (f"--tls-{option}", str(tmp_path / directory / f"{file}.pem"))
        ]

    with contextlib.redirect_stdout(io.StringIO()):
        assert main(["certs", str(tmp_path / "ours"), "member", "client"]) == 0
        assert main(["certs", str(tmp_path / "others"), "client"]) == 0
    expiring = issue(tmp_path / "ours", "member", days=12)
    with coterie.Cluster(3, tls=expiring) as cluster:
        secret = tmp_path / "secret"
        secret.write_bytes(cluster.secret)
        words = ["doctor", cluster.url, "--json", "--secret-file", str(secret)]
        diagnosis = run([*words, *options("ours", "client")])
        assert sorted(faults(diagnosis)) == [("certificate expires", name) for name in cluster.names]
        assert "expires in 11 days" in diagnosis["findings"][0]["text"]
        assert first(run([*words, *options("others", "client")]))[0] == "wrong certificate"
        assert first(run(words))[0] == "wrong certificate"
        # The members take new files without a restart, and keep the earlier ones while these are not complete.
        words += options("ours", "client")
        Path(expiring[1]).write_text("half a key")
        assert first(run(words)) == ("certificate unusable", "n0")
        assert "revocations" not in run(words)["findings"][0]["text"]
        certificates.issue(tmp_path / "ours", "member")
        assert faults(run(words)) == []
        # The doctor needs a copy of the authority, so that only the members find theirs damaged.
        authority = Path(expiring[2])
        words[words.index("--tls-authority") + 1] = str(shutil.copy(authority, tmp_path))
        authority.write_text("half an authority")
        assert "revocations" in run(words)["findings"][0]["text"]
        shutil.copy(tmp_path / authority.name, authority)
        issue(tmp_path / "ours", "client", days=0)
        time.sleep(1.1)
        finding = run(words)["findings"][0]
        assert finding["fault"] == "certificate expired"
        assert "of this client" in finding["text"]
        certificates.issue(tmp_path / "ours", "client")
        issue(tmp_path / "ours", "member", days=0)
        time.sleep(1.1)
        finding = run(words)["findings"][0]
        assert finding["fault"] == "certificate expired"
        assert "of this client" not in finding["text"]


def issue(directory: Path, name: str, *, days: int) -> tuple[str, str, str]:
    """Replace a certificate by one that ends after some days, with the same key."""
    openssl = shutil.which("openssl")
    if openssl is None:
        pytest.skip("there is no openssl")
    request, names = directory / "request", directory / "names"
    names.write_text("subjectAltName=DNS:localhost,IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n")
    certificate, key, authority = (
        directory / f"{name}.pem",
        directory / f"{name}-key.pem",
        directory / "authority.pem",
    )
    subprocess.run([openssl, "req", "-new", "-key", key, "-subj", f"/CN={name}", "-out", request], check=True)
    signing = ["-CA", authority, "-CAkey", directory / "authority-key.pem", "-CAcreateserial"]
    subprocess.run(
        [
            openssl,
            "x509",
            "-req",
            "-in",
            request,
            *signing,
            "-days",
            str(days),
            "-extfile",
            names,
            "-out",
            certificate,
        ],
        check=True,
        capture_output=True,
    )
    return str(certificate), str(key), str(authority)
