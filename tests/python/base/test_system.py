"""The functions of `_base.system` behave alike on every system."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

import coterie
from coterie._base.system import files, processes, sockets
from coterie._base.system.free_memory import free_memory
from support.systems import IS_WINDOWS, is_private
from support.waiting import eventually

# Text mode would change the line endings, and stop reading at Ctrl-Z.
BINARY = b"one\r\ntwo\n\x1athree"


@pytest.fixture
def open_file(tmp_path):
    """A function that opens the same file once more."""
    descriptors = []

    def open_file():
        descriptors.append(files.open_file(tmp_path / "file", os.O_RDWR | os.O_CREAT))
        return descriptors[-1]

    yield open_file
    for descriptor in descriptors:
        os.close(descriptor)


def test_bytes_are_written_and_read_unchanged(open_file, tmp_path):
    file = open_file()
    os.write(file, BINARY)
    assert files.write_at(file, BINARY, 100) == len(BINARY)
    assert files.read_at(file, len(BINARY), 0) == files.read_at(file, 1000, 100) == BINARY
    assert files.read_at(file, 10, 1000) == b""
    with os.fdopen(files.create_private_file(tmp_path / "private"), "wb") as private:
        private.write(BINARY)
    assert (tmp_path / "private").read_bytes() == BINARY


def test_a_lock_excludes_other_locks_but_no_reader(open_file):
    holder, other, third = open_file(), open_file(), open_file()
    os.write(holder, BINARY)
    assert files.try_lock(holder)
    assert not files.try_lock(other)
    assert not files.try_lock(other, shared=True)
    assert files.read_at(other, 100, 0) == BINARY
    files.unlock(other)  # it has no lock, and must not release the holder's
    assert not files.try_lock(third)
    files.unlock(holder)
    assert files.try_lock(other, shared=True)
    assert files.try_lock(third, shared=True)
    assert not files.try_lock(holder)


def test_a_file_is_replaced_although_a_reader_has_it_open_for_a_moment(tmp_path):
    (tmp_path / "new").write_bytes(b"new")
    (tmp_path / "old").write_bytes(b"old")
    with (tmp_path / "old").open("rb") as reader:
        threading.Timer(0.05, reader.close).start()
        files.replace(tmp_path / "new", tmp_path / "old")
    assert (tmp_path / "old").read_bytes() == b"new"


def test_a_private_file_is_not_created_twice(tmp_path):
    files.make_private_directory(tmp_path / "a" / "b")
    files.make_private_directory(tmp_path / "a" / "b")
    os.close(files.create_private_file(tmp_path / "a" / "b" / "key"))
    with pytest.raises(FileExistsError, match="key"):
        files.create_private_file(tmp_path / "a" / "b" / "key")
    with pytest.raises(FileExistsError, match="key"):
        files.make_private_directory(tmp_path / "a" / "b" / "key")


def test_only_the_owner_may_open_what_is_private(tmp_path):
    files.make_private_directory(tmp_path / "directory")
    os.close(files.create_private_file(tmp_path / "file"))
    assert is_private(tmp_path / "directory")
    assert is_private(tmp_path / "file")
    assert not is_private(Path(sys.executable))


def test_a_child_runs_in_the_same_environment_and_has_the_id_that_we_know():
    program = "import os, sys; input(); print(os.getpid(), ascii(sys.prefix), flush=True)"
    with processes.start_python(["-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert not processes.wait_for_pipe(child.stdout.fileno(), 0.01)
        child.stdin.write(b"\n")
        child.stdin.flush()
        assert processes.wait_for_pipe(child.stdout.fileno(), 60)
        assert child.stdout.read().decode().strip() == f"{child.pid} {sys.prefix!a}"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the state of each thread")
def test_no_thread_of_a_paused_member_runs():
    with coterie.Cluster(1, processes=True) as cluster:
        for _ in range(20):
            cluster.pause(0)
            threads = Path(f"/proc/{cluster.pid(0)}/task").iterdir()
            assert {psutil.Process(int(thread.name)).status() for thread in threads} == {"stopped"}
            cluster.pause(0)
            cluster.resume(0)


@pytest.mark.skipif(not IS_WINDOWS, reason="other systems can pause a process")
@pytest.mark.parametrize("has_processes", [False, True])
def test_windows_refuses_to_pause_a_member(has_processes):
    with coterie.Cluster(1, processes=has_processes) as cluster, cluster.connect() as client:
        with pytest.raises(coterie.ConfigError, match=r"not available on Windows.*isolate"):
            cluster.pause(0)
        client.kv.put("key", "value")


@pytest.mark.skipif(sys.platform == "linux", reason="Linux has files in memory")
def test_other_systems_refuse_locks_in_shared_memory():
    with pytest.raises(coterie.ConfigError, match="only on Linux; use file://"):
        coterie.connect("shm://app")


@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows has programs without standard streams")
def test_the_child_of_a_program_without_streams_may_print(monkeypatch):
    monkeypatch.setattr(sys, "__stdout__", None)
    monkeypatch.setattr(subprocess._winapi, "GetStdHandle", lambda _: None)
    with processes.start_python(["-c", "print(1, flush=True)"], stdin=subprocess.DEVNULL) as child:
        assert child.wait(60) == 0


def test_the_default_event_loop_calls_back_until_the_reader_is_removed():
    async def read_twice(ours, theirs):
        loop = asyncio.get_running_loop()
        received = asyncio.Queue()
        sockets.add_reader(loop, ours.fileno(), lambda: received.put_nowait(ours.recv(1)))
        theirs.send(b"ab")
        assert [await received.get(), await received.get()] == [b"a", b"b"]
        sockets.remove_reader(loop, ours.fileno())
        theirs.send(b"c")
        await asyncio.sleep(0.05)
        assert received.empty()

    ours, theirs = socket.socketpair()
    with ours, theirs:
        assert not sockets.is_readable(ours)
        asyncio.run(read_twice(ours, theirs))
        assert sockets.is_readable(ours)
        eventually(lambda: "coterie-reader" not in {thread.name for thread in threading.enumerate()})


@pytest.mark.skipif(
    sys.platform == "darwin", reason="macOS ignores case, and the names of its files are released"
)
def test_lock_files_tell_all_names_apart(tmp_path):
    names = ["door", "Door", "%44oor", "con", "nul.txt", "a:b", "a.", "É" * 100, "X" * 199]
    with coterie.connect(tmp_path.as_uri()) as one, coterie.connect(f"file://{tmp_path}") as other:
        locks = [one.lock(name) for name in names]
        assert all(lock.acquire(blocking=False) for lock in locks)
        assert not any(other.lock(name).acquire(blocking=False) for name in names)
        for lock in locks:
            lock.release()


def test_the_free_memory_is_known() -> None:
    assert 1 << 20 < free_memory() < 1 << 50


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has control groups")
def test_half_of_the_containers_limit_counts_as_free(monkeypatch) -> None:
    monkeypatch.setattr("coterie._base.system.free_memory.container_memory_limit", lambda: 1 << 20)
    assert free_memory() == 1 << 19
