"""A lock on ``shm://`` keeps its promises although its file stays open between two acquisitions."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie
from coterie._base.system import memory_files
from coterie._cluster.backends import files
from support.programs import output_of, read_program
from support.systems import REASONS

fcntl = pytest.importorskip("fcntl", reason=REASONS["refused"])
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="shm:// needs Linux")


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[coterie.client.Client]:
    """A client that reuses its files for as long as a test may take, and whose lock "door" is in demand."""
    monkeypatch.setattr(memory_files, "DIRECTORY", tmp_path)
    monkeypatch.setattr(files, "_REUSE_FOR", 3600)
    monkeypatch.setattr(files, "_DEMAND_WITHIN", 3600)
    with coterie.connect("shm://app") as client:
        assert next_token(client) < next_token(client)
        yield client


@pytest.fixture
def door(tmp_path: Path) -> Path:
    return tmp_path / "coterie-app" / "door.lock"


def next_token(client: coterie.client.Client, name: str = "door") -> int:
    with client.lock(name, timeout=60) as lock:
        return lock.token


def open_files(directory: Path) -> int:
    return sum(directory in link.resolve().parents for link in Path("/proc/self/fd").iterdir())


def test_another_process_keeps_the_lock_and_its_token_counts(
    client: coterie.client.Client, door: Path
) -> None:
    token = next_token(client)
    with door.open("r+b", buffering=0) as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert not client.lock("door").acquire(blocking=False)
    assert next_token(client) > token
    # As 0.9.0 writes a token and a value.
    with door.open("r+b", buffering=0) as file:
        os.pwrite(file.fileno(), b"%d a long value" % 2**60, 8)
    assert next_token(client) == 2**60 + 1
    assert door.read_bytes()[8:] == b"%d " % (2**60 + 1)


def test_a_file_that_was_deleted_or_emptied_since_the_release_is_opened_again(
    client: coterie.client.Client, door: Path
) -> None:
    shutil.rmtree(door.parent)
    with client.lock("door"), door.open("rb") as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    token = next_token(client)
    door.write_bytes(b"")
    assert next_token(client) > token


def test_a_released_lock_stays_lost_when_its_file_is_locked_again(client: coterie.client.Client) -> None:
    lock = client.lock("door")
    with ThreadPoolExecutor(2) as threads:
        with lock:
            waits = [threads.submit(lock.lost.wait, 60) for _ in range(2)]
        with client.lock("door") as later:
            assert [wait.result() for wait in waits] == [True, True]
            assert lock.lost.is_set()
            assert not later.lost.is_set()


@pytest.mark.slow
def test_threads_get_each_token_once(client: coterie.client.Client) -> None:
    with ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(next_token, [client] * 400))) == 400


def test_tokens_of_a_reused_file_count_after_its_deletion(
    client: coterie.client.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("time.time_ns", lambda: 0)
    token = max(next_token(client) for _ in range(5))
    client.close()
    with coterie.connect("shm://app") as other:
        assert next_token(other) > token


def test_few_files_stay_open_and_none_after_the_close(client: coterie.client.Client, door: Path) -> None:
    for number in range(200):
        next_token(client, f"door-{number // 2}")
    assert 0 < open_files(door.parent) <= files._IDLE_MAX
    client.close()
    assert open_files(door.parent) == 0
    assert [each.name for each in door.parent.iterdir()] == [".tokens"]


FORKS = read_program(__file__, "lock_after_fork.py")


@pytest.mark.slow
@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])
def test_a_forked_child_does_not_share_the_lock_that_its_parent_takes_later(
    tmp_path: Path, fork: str
) -> None:
    output_of("-c", FORKS, tmp_path, fork)


FORKS_WHILE_WAITING = read_program(__file__, "fork_while_waiting.py")


def test_a_forked_child_keeps_no_file_of_a_lock_for_which_its_parent_waits(tmp_path: Path) -> None:
    """Through that file, the child would hold the lock after the death of its parent."""
    output_of("-c", FORKS_WHILE_WAITING, tmp_path.resolve())
