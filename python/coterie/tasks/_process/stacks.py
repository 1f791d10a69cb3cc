"""Finds out where a job is that has exceeded its time limit, and interrupts it before its process is killed."""

from __future__ import annotations

import _thread
import contextlib
import inspect
import itertools
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import NamedTuple

from coterie._base.system import signals
from coterie._base.system.trees import Pipe
from coterie.tasks._process.current import find_run
from coterie.tasks._process.exceptions import FrameRecord, record_frames
from coterie.tasks._process.interrupting import Interrupter
from coterie.tasks._process.running import Interruption, Scope

# Seconds that a process gets to send its stacks.
_TIMEOUT = 2.0


class Stack(NamedTuple):
    """Where a job is."""

    #: The beginning of a traceback, or the reason why there is none.
    lines: list[str]
    frames: list[FrameRecord]
    #: Whether the job is suspended or has not begun, so that it cannot be what blocks its process.
    is_waiting: bool = False
    #: Whether the job has got an exception, or will, so that it may be cleaning up.
    is_interrupted: bool = False


#: Where to look for a job: its thread, unless it has not begun, and its coroutine or the scope in which it is called.
Place = tuple[int | None, object]


def interrupt_jobs(connection: Pipe, limits: Mapping[str, float | None]) -> dict[str, Stack]:
    """Interrupt some jobs at the other end, and return their stacks. Each has its time limit, or None if it is canceled."""
    stacks: dict[str, Stack] = {}
    with contextlib.suppress(EOFError, OSError):
        connection.send(limits)
        # The first answer may be a late one to an earlier request.
        while limits.keys() - stacks.keys() and connection.poll(_TIMEOUT):
            stacks |= connection.recv()
    silence = ["The job's process has sent no traceback. Perhaps native code holds the GIL.\n"]
    return {job: stacks.get(job) or Stack(silence, [], is_interrupted=True) for job in limits}


class StackServer:
    """Answers `interrupt_jobs`. It must be created in the main thread, which runs the event loop.

    It has a thread of its own, because a signal handler would not run while a database driver waits in native code.
    """

    def __init__(self, connection: Pipe) -> None:
        #: The running jobs of a process with several slots.
        self.places: dict[str, Place] = {}
        #: With one slot: the coroutine of the running job, or the scope in which it is called.
        self.running: object = None
        self.interrupter = Interrupter()
        self._loop_thread = threading.get_ident()
        # `threading` does not list this thread, so a job that joins all threads does not wait for it.
        _thread.start_new_thread(self._serve, (connection,))

    def _serve(self, connection: Pipe) -> None:
        signals.block_in_thread()  # they must interrupt the job
        with contextlib.suppress(EOFError, OSError):
            while True:
                connection.send(
                    {job: self._interrupt(job, limit) for job, limit in connection.recv().items()}
                )

    def _interrupt(self, job: str, limit: float | None) -> Stack:
        stack, thread = self._stack_of(job)
        # Among several jobs, a coroutine is canceled by its own timer, which waits while another job blocks the loop.
        if (run := find_run(job)) is None or (stack.is_waiting and job in self.places):
            return stack
        if run.interruption is None:
            run.interruption = Interruption(limit, stack.lines, stack.frames)
            self.interrupter.interrupt(run, thread)
        return stack._replace(is_interrupted=True)

    def _stack_of(self, job: str) -> tuple[Stack, int | None]:
        """Return the stack of a job, and the thread that is running it."""
        thread, running = self.places.get(job) or (self._loop_thread, self.running)
        if inspect.iscoroutine(awaited := running.awaited if isinstance(running, Scope) else running):
            thread = self._loop_thread if awaited.cr_running else None
        if thread is None:
            frames = [*filter(_is_not_caller, _suspended_frames(awaited))]
        else:
            stack = traceback.walk_stack(sys._current_frames()[thread])  # noqa: SLF001 - documented, despite its name
            frames = [*itertools.takewhile(_is_not_caller, stack)][::-1]
        lines = traceback.StackSummary.extract(frames).format()
        lines.insert(0, "Traceback (most recent call last):\n")
        return Stack(lines, record_frames(frames), is_waiting=thread is None), thread


def _is_not_caller(line: tuple[FrameType, int]) -> bool:
    """Return whether a frame is outside of the module that calls tasks and hooks."""
    return bool(line[0].f_globals.get("__name__") != Scope.__module__)


def _suspended_frames(awaited: object) -> Iterator[tuple[FrameType, int]]:
    while inspect.iscoroutine(awaited) and (frame := awaited.cr_frame) is not None:
        yield frame, frame.f_lineno
        awaited = awaited.cr_await
