"""While no two clocks of real members agree, keys keep their time: in the cluster, in backups and in archives."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import coterie
from machines import with_faulty_clocks
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")]

COMMAND = (sys.executable, "-m", "coterie")
SECRET = b"s" * 32
HOUR = 3600
TTL = 1800
WARNING = "time is unknown"


def run(*words: str) -> str:
    """Run a command, and return its warnings."""
    result = subprocess.run([*COMMAND, *words], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert result.returncode == 0, result.stderr
    return result.stderr


class Machines:
    """Three machines whose clocks can be set, with their files in the current directory."""

    def __init__(self) -> None:
        Path("secret").write_bytes(SECRET)
        self._environments = with_faulty_clocks(Path.cwd(), 3)
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self._peers = ",".join(f"n{number}={address}" for number, address in enumerate(addresses))
        self.url = "coterie://" + ",".join(addresses)

    @contextlib.contextmanager
    def running(self, directory: str, hours: tuple[int, int, int]) -> Iterator[coterie.client.Client]:
        """Run members whose clocks are ahead by `hours`."""
        with contextlib.ExitStack() as stack:
            for (name, environment), ahead in zip(self._environments.items(), hours, strict=True):
                Path(environment["FAULTY_MACHINE"], "clock").write_text(str(ahead * HOUR))
                options = [
                    "--data-dir",
                    f"{directory}/{name}",
                    "--peers",
                    self._peers,
                    "--secret-file",
                    "secret",
                ]
                process = subprocess.Popen([*COMMAND, "member", name, *options], env=os.environ | environment)
                stack.callback(stack.enter_context(process).kill)
            yield stack.enter_context(coterie.connect(self.url, secret=SECRET, timeout=TIMEOUT))

    def restore(self, source: str) -> None:
        for name in self._environments:
            run("restore", source, "--data-dir", f"restored/{name}", "--name", name, "--peers", self._peers)


@pytest.fixture
def machines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machines:
    monkeypatch.chdir(tmp_path)
    return Machines()


def assert_keeps_time(client: coterie.client.Client, key: str, started: float) -> None:
    left = client.kv.ttl(key)
    assert left is not None
    assert TTL - (time.monotonic() - started) - 2 < left < TTL + 2


@pytest.mark.parametrize("directory", ["data", "restored"])
def test_keys_keep_their_time_if_members_start_with_different_clocks(
    machines: Machines, directory: str
) -> None:
    started = time.monotonic()
    with machines.running("data", (0, 0, 0)) as client:
        client.kv.put("old", "", ttl=TTL)
        assert WARNING not in run("backup", machines.url, "backup", "--secret-file", "secret")
    machines.restore("backup")
    with machines.running(directory, (0, 1, 2)) as client:
        client.kv.put("new", "", ttl=TTL)
        assert_keeps_time(client, "old", started)
        assert_keeps_time(client, "new", started)


def test_a_backup_warns_and_keeps_the_remaining_time(machines: Machines) -> None:
    started = time.monotonic()
    with machines.running("data", (-1, -2, -3)) as client:
        client.kv.put("session", "", ttl=TTL)
        assert WARNING in run("backup", machines.url, "backup", "--secret-file", "secret")
    machines.restore("backup")
    with machines.running("restored", (0, 0, 0)) as client:
        assert_keeps_time(client, "session", started)


def test_an_archive_warns_and_keeps_the_remaining_time(machines: Machines) -> None:
    started = time.monotonic()
    log = Path("archive.log")
    words = [*COMMAND, "archive", machines.url, "archive", "--secret-file", "secret"]
    with (
        machines.running("data", (-1, -2, -3)) as client,
        log.open("w") as output,
        subprocess.Popen(words, stdout=output, stderr=output) as archiver,
    ):
        try:
            eventually(Path("archive/identity").exists)
            client.kv.put("session", "", ttl=TTL)
            eventually(lambda: WARNING in log.read_text())
        finally:
            archiver.terminate()
    assert log.read_text().count(WARNING) == 1
    machines.restore("archive")
    with machines.running("restored", (0, 0, 0)) as client:
        assert_keeps_time(client, "session", started)


def test_the_doctor_says_that_the_time_is_unknown(machines: Machines) -> None:
    words = [*COMMAND, "doctor", machines.url, "--secret-file", "secret", "--json"]
    with machines.running("data", (0, 1, 2)) as client:
        client.kv.put("session", "", ttl=TTL)
        eventually(
            lambda: WARNING in subprocess.run(words, capture_output=True, text=True, check=False).stdout
        )
