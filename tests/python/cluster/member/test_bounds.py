"""One client cannot hurt the others: what it may have is bounded, and so is the work and the memory that it causes."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie import Cluster, Member, OverloadedError
from coterie.__main__ import main
from coterie.client import Client
from support.cluster.log_entries import put_each
from support.waiting import TIMEOUT

SECRET = b"the secret of these tests"

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")


def report(client: Client) -> dict[str, Any]:
    return json.loads(client._core.report(0, TIMEOUT))


def connect(url: str) -> Client:
    return coterie.connect(url, secret=SECRET, timeout=TIMEOUT)


@contextlib.contextmanager
def member_process(directory: Path, open_files: tuple[int, int] | None = None) -> Iterator[str]:
    """Run `coterie member`, perhaps with a soft and a hard limit of open files, and yield its URL."""
    (directory / "secret").write_bytes(SECRET)
    limit = f"resource.setrlimit(resource.RLIMIT_NOFILE, {open_files})" if open_files else "pass"
    program = (
        f"import resource, sys; from coterie.__main__ import main; {limit}; sys.exit(main(sys.argv[1:]))"
    )
    options = "member a --listen 127.0.0.1:0 --data-dir data --secret-file secret --snapshot-entries 100"
    command = [sys.executable, "-c", program, *options.split()]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield "coterie://" + process.stdout.readline().split()[-1]
        finally:
            process.kill()


def peak_megabytes(client: Client) -> int:
    status = Path(f"/proc/{report(client)['process']}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


@pytest.mark.slow
@needs_linux
def test_a_burst_of_large_reads_is_answered_within_bounded_memory(tmp_path: Path) -> None:
    async def read_all(url: str) -> list[int]:
        async with coterie.aio.connect(url, secret=SECRET, timeout=TIMEOUT) as client:

            async def read(number: int) -> int:
                return len(await client.kv.get(f"model/{number % 2}") or b"")

            return await asyncio.gather(*map(read, range(200)))

    with member_process(tmp_path) as url, connect(url) as client:
        # Two values in turn, so that no answer can share the memory of the one before.
        client.kv.put_many({f"model/{number}": os.urandom(1_000_000) for number in range(2)})
        before = peak_megabytes(client)
        assert asyncio.run(read_all(url)) == [1_000_000] * 200
        assert peak_megabytes(client) - before < 60


@pytest.mark.slow
@needs_linux
def test_the_watches_of_many_clients_share_a_large_event(tmp_path: Path) -> None:
    with member_process(tmp_path) as url, contextlib.ExitStack() as stack:
        clients = [stack.enter_context(connect(url)) for _ in range(40)]
        first = clients[0].kv.put("model", "") + 1
        watches = [client.watch("model", first) for client in clients for _ in range(4)]
        for client in clients:
            client.kv.get("model")
        before, value = peak_megabytes(clients[0]), os.urandom(1_000_000)
        clients[0].kv["model"] = value
        assert all([event.value for event in watch.next_batch(TIMEOUT)] == [value] for watch in watches)
        assert peak_megabytes(clients[0]) - before < 35


@pytest.mark.slow
def test_a_revision_of_more_than_64_mib_reaches_a_watch_in_one_batch() -> None:
    with Cluster(1, timeout=TIMEOUT) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        values = {b"files/%02d" % number: bytes([number]) * 1_400_000 for number in range(50)}
        for key, value in values.items():
            client.kv[key] = value
        with client.watch("files/", previous=True) as watch:
            client.kv.delete(prefix="files/")
            events = watch.next_batch(TIMEOUT)
            assert [event.key for event in events] == list(values)
            assert all(
                event.previous is not None and event.previous.value == values[event.key] for event in events
            )
            client.kv["files/new"] = "small"
            assert [event.key for event in watch.next_batch(TIMEOUT)] == [b"files/new"]


@pytest.mark.slow
def test_watches_that_catch_up_get_their_own_events_in_order() -> None:
    with Cluster(1, timeout=TIMEOUT) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        first = client.kv.put("first", "x") + 1
        for round_ in range(3):
            client.kv.put_many({f"devices/{number % 50}/{number}": str(round_) for number in range(300)})
        client.kv.delete(prefix="devices/")
        last = client.kv.put("last", "x")
        everything, events = client.watch("", first), []
        while not events or events[-1].revision < last:
            events += everything.next_batch(TIMEOUT)
        watches = {b"devices/%d/" % number: client.watch(f"devices/{number}/", first) for number in range(50)}
        for prefix, watch in watches.items():
            assert watch.next_batch(TIMEOUT) == [event for event in events if event.key.startswith(prefix)]


@pytest.mark.slow
def test_a_quiet_watch_advances() -> None:
    with Cluster(1) as cluster, cluster.connect(timeout=TIMEOUT) as client, client.watch("quiet/") as watch:
        revision, deadline = client.kv.put("other", "x"), time.monotonic() + TIMEOUT
        while watch.next_revision != revision + 1:
            assert time.monotonic() < deadline
            assert watch.next_batch(0.05) == []
        client.kv["quiet/1"] = "x"
        assert [event.key for event in watch.next_batch(TIMEOUT)] == [b"quiet/1"]


@pytest.mark.slow
def test_a_member_raises_its_soft_limit_of_open_files(tmp_path: Path) -> None:
    with member_process(tmp_path, (64, 256)) as url, connect(url) as client:
        assert report(client)["files_max"] == 256


@pytest.mark.slow
def test_clients_leave_a_member_the_files_for_its_snapshots(tmp_path: Path) -> None:
    with member_process(tmp_path, (64, 64)) as url, contextlib.ExitStack() as stack:
        writer = stack.enter_context(connect(url))
        writer.kv["first"] = "x"

        def connect_many() -> None:
            for _ in range(64):
                stack.enter_context(connect(url)).kv.get("first")

        with pytest.raises(OverloadedError, match="limit of open files"):
            connect_many()
        deadline = time.monotonic() + TIMEOUT
        while not any(file.suffix == ".snap" for file in (tmp_path / "data").rglob("*")):
            assert time.monotonic() < deadline
            put_each(writer, (f"key/{number}" for number in range(100)))
        assert writer.kv["first"] == b"x"


@pytest.mark.slow
def test_status_and_doctor_reach_a_member_that_refuses_clients(tmp_path: Path, capsys) -> None:
    (tmp_path / "secret").write_bytes(SECRET)
    with (
        Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET, clients_max=1) as member,
        connect(member.url) as client,
        client.lock("job"),
    ):
        with connect(member.url) as second, pytest.raises(OverloadedError):
            second.kv.get("color")
        options = [member.url, "--secret-file", str(tmp_path / "secret")]
        assert main(["status", "--check", *options]) == 0
        assert main(["doctor", *options]) == 1
        assert "--clients-max 2" in capsys.readouterr().out


def test_each_limit_of_a_client_is_named_and_concerns_no_other_client(tmp_path: Path) -> None:
    limits = {"clients_max": 2, "watches_max": 3, "leases_max": 3}
    with (
        Member(
            "a", listen="127.0.0.1:0", data_dir=tmp_path, secret=SECRET, timeout=TIMEOUT, **limits
        ) as member,
        # If a refusal waited for this timeout, the test would not end.
        coterie.connect(f"coterie://{member.address}", secret=SECRET, timeout=3600) as greedy,
        connect(f"coterie://{member.address}") as other,
    ):
        first = other.kv.put("first", "x")
        watches = [greedy.watch("first", first) for _ in range(3)]
        assert all(watch.next_batch(TIMEOUT) for watch in watches)
        for revision in (first, None):
            with pytest.raises(OverloadedError, match="watches_max"):
                greedy.watch("first", revision).next_batch(TIMEOUT)
        assert other.watch("first", first).next_batch(TIMEOUT)
        watches.pop().close()
        assert greedy.watch("first", first).next_batch(TIMEOUT)

        # Locks with different times to live have a lease each.
        locks = [greedy.lock(f"job/{number}", ttl=100 + number) for number in range(4)]
        assert all(lock.acquire() for lock in locks[:3])
        with pytest.raises(OverloadedError, match="leases_max"):
            locks[3].acquire()
        with other.lock("another"):
            assert not any(lock.lost.is_set() for lock in locks[:3])
        for lock in locks[:3]:
            lock.release()

        with connect(member.url) as third, pytest.raises(OverloadedError, match="clients_max"):
            third.kv["x"] = "1"
