"""Waiting for conditions instead of fixed times, so that tests pass on a loaded machine."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from coterie._base.ports import free_ports

# Seconds for anything that is expected to happen. Only a test that fails waits so long.
TIMEOUT = 60


def eventually(condition: Callable[[], object], message: str = "the condition is still false") -> None:
    """Wait until `condition()` is true, and fail after `TIMEOUT` seconds."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"after {TIMEOUT} s: {message}"
        time.sleep(0.01)


def wait_for_file(path: Path | str) -> None:
    """Wait until a file exists. As a task, it keeps a worker busy until the test creates the file."""
    eventually(Path(path).exists, f"{path} does not exist")


def wait_until_busy(directory: Path, workers: int) -> None:
    """Wait until so many workers have each created a file ``busy-PID``."""
    eventually(lambda: len(list(directory.glob("busy-*"))) >= workers, f"{workers} workers are not busy")


def state_of(pid: int) -> str:
    """The state of a process as a letter, such as R, T, Z or (only on Linux) S; empty if there is no such process."""
    if sys.platform != "linux":
        import psutil  # noqa: PLC0415 - workers import this module

        letters = {psutil.STATUS_STOPPED: "T", psutil.STATUS_ZOMBIE: "Z"}
        with contextlib.suppress(psutil.NoSuchProcess):
            return letters.get(psutil.Process(pid).status(), "R")
        return ""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
    except OSError:
        return ""


def is_running(pid: int) -> bool:
    return state_of(pid) not in ("", "Z")


def suspend(pid: int) -> None:
    """Suspend a process, and wait until all its threads have stopped. They run on for a while after the signal."""

    def has_stopped() -> bool:
        threads = [int(each.name) for each in Path(f"/proc/{pid}/task").glob("*")]  # only Linux lists them
        return all(state_of(each) in ("T", "Z", "") for each in [pid, *threads])

    os.kill(pid, signal.SIGSTOP)
    eventually(has_stopped)


@contextlib.contextmanager
def refusing_address() -> Iterator[str]:
    """An address that refuses connections. Its port stays reserved, so that no other test's server gets it."""
    # A TCP socket that is bound without listening would not do: macOS lets connections to it time out.
    with contextlib.ExitStack() as reservation:
        [port] = free_ports(1, reservation)
        yield f"127.0.0.1:{port}"


def in_threads(count: int, work: Callable[..., object], *, numbered: bool = False) -> None:
    """Run `work` in `count` threads, and raise the first exception that they raised."""
    failures: list[BaseException] = []

    def run(*which: int) -> None:
        try:
            work(*which)
        except BaseException as failure:
            failures.append(failure)

    threads = [threading.Thread(target=run, args=[n] if numbered else []) for n in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    for failure in failures:
        raise failure
