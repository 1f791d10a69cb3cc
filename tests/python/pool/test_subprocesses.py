"""A worker that is killed takes the programs that it has started with it."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import joblib
import pytest

import coterie
from coterie.joblib import CoterieBackend
from support.systems import start_methods

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the pool's tests of processes run on Linux")


def hang(pipe: Path) -> None:
    """Run a shell whose children hold `pipe` open; one of them is in a session of its own."""
    subprocess.run(
        ["sh", "-c", f"exec > {pipe}; setsid sleep 100 & sleep 100 & echo started; wait"], check=False
    )


class Pipe:
    """A named pipe, which ends when the last program that holds it has ended."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self.path, self.descriptor = path, os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def read(self) -> bytes:
        assert select.select([self.descriptor], [], [], 60)[0], "the programs still run"
        return os.read(self.descriptor, 100)


@pytest.fixture
def pipe(tmp_path: Path) -> Iterator[Pipe]:
    pipe = Pipe(tmp_path / "pipe")
    yield pipe
    os.close(pipe.descriptor)


@pytest.mark.slow
@pytest.mark.parametrize("method", start_methods("fork", "forkserver"))
def test_a_timeout_ends_the_programs_of_its_task(method: str, pipe: Pipe) -> None:
    with coterie.Pool(1, task_timeout=3, context=multiprocessing.get_context(method)) as pool:
        command = f"exec > {pipe.path}; setsid sleep 100 & echo started; wait"
        with pytest.raises(TimeoutError):
            pool.apply(os.system, [command])
        assert [pipe.read(), pipe.read()] == [b"started\n", b""]


@pytest.mark.slow
def test_a_forced_cancel_ends_the_programs_of_its_call_and_no_others(pipe: Pipe, tmp_path: Path) -> None:
    other = Pipe(tmp_path / "other")
    with contextlib.closing(open(other.descriptor, "rb")), coterie.Executor(2) as executor:  # noqa: PTH123 - a descriptor
        future = executor.submit(hang, pipe.path)
        executor.submit(hang, other.path)
        assert [pipe.read(), other.read()] == [b"started\n"] * 2
        assert future.cancel(force=True)
        assert pipe.read() == b""
        with pytest.raises(BlockingIOError):
            os.read(other.descriptor, 1)
        executor.kill_workers()
        assert other.read() == b""


@pytest.mark.slow
def test_an_error_in_joblib_ends_the_programs_of_the_other_calls(pipe: Pipe) -> None:
    def calls() -> Iterator[object]:
        yield joblib.delayed(hang)(pipe.path)
        yield joblib.delayed(fail_after_start)(pipe.path)

    def fail_after_start(path: Path) -> None:
        with path.open() as output:
            raise LookupError(output.readline())

    with pytest.raises(LookupError, match="started"):
        joblib.Parallel(2, backend=CoterieBackend(), batch_size=1)(calls())
    assert pipe.read() == b""
