"""Finds out where a job is, before its process is killed for exceeding the time limit."""

from __future__ import annotations

import _thread
import contextlib
import inspect
import itertools
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import NamedTuple

from coterie._base.system import signals
from coterie._base.system.trees import Pipe
from coterie.tasks._exceptions import FrameRecord, record_frames
from coterie.tasks._running import Scope

# Seconds that a process gets to send its stacks.
_TIMEOUT = 2.0


class Stack(NamedTuple):
    """Where a job is."""

    #: The beginning of a traceback, or the reason why there is none.
    lines: list[str]
    frames: list[FrameRecord]
    #: Whether the job is suspended or has not begun, so that it cannot be what blocks its process.
    is_waiting: bool = False


class Place(NamedTuple):
    """Where to look for a job."""

    #: None until the job has begun.
    thread: int | None
    #: Returns the coroutine that the job is waiting for, if there is one.
    awaited: Callable[[], object]


def request_stacks(connection: Pipe, jobs: Sequence[str]) -> list[Stack]:
    """Return the stacks of some jobs at the other end."""
    with contextlib.suppress(EOFError, OSError):
        connection.send(jobs)
        if connection.poll(_TIMEOUT):
            stacks: list[Stack] = connection.recv()
            return stacks
    return [
        Stack(["The job's process has sent no traceback. Perhaps native code holds the GIL.\n"], [])
    ] * len(jobs)


class StackServer:
    """Answers `request_stacks`. It must be created in the thread that runs the event loop.

    It has a thread of its own, because a signal handler would not run while a database driver waits in native code.
    """

    def __init__(self, connection: Pipe) -> None:
        #: The running jobs of a process with several slots.
        self.places: dict[str, Place] = {}
        #: With one slot: the coroutine of the running job, or the scope in which it is called.
        self.running: object = None
        self._loop_thread = threading.get_ident()
        # `threading` does not list this thread, so a job that joins all threads does not wait for it.
        _thread.start_new_thread(self._serve, (connection,))

    def _serve(self, connection: Pipe) -> None:
        signals.block_in_thread()  # they must interrupt the job
        with contextlib.suppress(EOFError, OSError):
            connection.send([*map(self._stack_of, connection.recv())])

    def _find_awaited(self) -> object:
        return self.running.awaited if isinstance(self.running, Scope) else self.running

    def _stack_of(self, job: str) -> Stack:
        thread, find_awaited = self.places.get(job) or Place(self._loop_thread, self._find_awaited)
        if inspect.iscoroutine(awaited := find_awaited()):
            thread = self._loop_thread if awaited.cr_running else None
        if thread is None:
            frames = [*filter(_is_not_caller, _suspended_frames(awaited))]
        else:
            stack = traceback.walk_stack(sys._current_frames()[thread])  # noqa: SLF001 - documented, despite its name
            frames = [*itertools.takewhile(_is_not_caller, stack)][::-1]
        lines = traceback.StackSummary.extract(frames).format()
        return Stack(["Traceback (most recent call last):\n", *lines], record_frames(frames), thread is None)


def _is_not_caller(line: tuple[FrameType, int]) -> bool:
    """Return whether a frame is outside of the module that calls tasks and hooks."""
    return bool(line[0].f_globals.get("__name__") != Scope.__module__)


def _suspended_frames(awaited: object) -> Iterator[tuple[FrameType, int]]:
    while inspect.iscoroutine(awaited) and (frame := awaited.cr_frame) is not None:
        yield frame, frame.f_lineno
        awaited = awaited.cr_await
