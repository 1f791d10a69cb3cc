"""Runs the threads of simulated processes one at a time, in simulated time.

Each simulated thread is a real one, which waits at a gate until it is its turn. The thread that gives up its turn chooses
the next one, and lets time pass if none can run. Times are nanoseconds.
"""

from __future__ import annotations

import _thread
import contextlib
import math
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

from coterie import _coterie
from coterie._base.inspection.frames import callers

if TYPE_CHECKING:
    import asyncio

SECOND = 10**9
MICROSECOND = 1000
NEVER = 2**63
#: The wall clock when a simulation begins, in seconds since 1970, unless the test asks for the date.
EPOCH = 1_800_000_000
# A thread that stays in one function for this many real seconds, without a step, is stuck.
_STUCK_SECONDS = 10
# Frames are compared only once a turn has taken this long. A reference to a frame delays the finalizers of its
# variables, so the run of a seed would depend on the machine's speed.
_SLOW_TURN_SECONDS = 3
# A thread that catches `Ended` this often is left waiting forever.
_ENDINGS_MAX = 200
_DEBUGGERS = "bdb", "pydevd", "_pydevd_bundle", "debugpy"

_start_thread = threading.Thread.start
_join_thread = threading.Thread.join


class Ended(BaseException):
    """Unwinds the threads that are left when a simulation is over."""


class StuckError(BaseException):
    """A thread does not come back to the scheduler."""

    def __init__(self, thread: Thread, frame: FrameType) -> None:
        super().__init__(thread.name)
        self.thread = thread
        self.frame = frame


def nanoseconds(seconds: float) -> int:
    """Convert a timeout. A positive one lasts at least a microsecond, which every clock can show."""
    if seconds <= 0:
        return 0
    return max(math.ceil(min(seconds * SECOND, NEVER)), 1000)


class Process:
    """Threads that crash and pause together."""

    def __init__(self, name: str, host: int) -> None:
        self.name = name
        #: The number by which the cluster knows the process. The test has the number 0.
        self.host = host
        #: Whether the process is closing its clients at its exit.
        self.is_exiting = False
        self.paused_until = 0
        #: What the operating system does when the process ends, such as closing its database connections.
        self.resources = contextlib.ExitStack()


class Thread:
    """A simulated thread."""

    def __init__(self, name: str, process: Process, real: threading.Thread) -> None:
        self.name = name
        self.process = process
        self.real = real
        self.gate = _thread.allocate_lock()
        self.gate.acquire()
        #: What the thread waits for, and until when; None if it can run.
        self.is_ready: Callable[[], object] | None = None
        self.deadline = NEVER
        #: When to raise an error in the thread, and which.
        self.alarm: tuple[int, BaseException] | None = None
        self.is_done = False
        #: How often the thread has waited, and how often `Ended` was raised in it.
        self.waits = 0
        self.endings = 0
        #: How many requests and database statements the thread has sent.
        self.requests = 0
        #: Whether the thread waits only because it has used up its time slice.
        self.is_preempted = False
        #: Whether its present step is a library's sleep for no time.
        self.is_yielding = False
        #: The functions that may be interrupted between statements, each with the statement that it ran last. They
        #: are listed by the ids of their code, because hashing a long function is slow.
        self.statements: dict[int, object] = {}
        #: The event loop that the thread has run last.
        self.loop: asyncio.AbstractEventLoop | None = None

    def can_run(self, now: int) -> bool:
        """Return whether the thread may have the next turn."""
        if self.process.paused_until > now:
            return False
        return self.is_ready is None or self.deadline <= now or bool(self.is_ready())

    def is_busy(self, now: int) -> bool:
        """Return whether the thread has work to do."""
        return self.can_run(now) or (self.is_preempted and self.process.paused_until <= now)


class Timer(NamedTuple):
    """Something that the scheduler does at a deadline; or, for a switch, at a turn or as soon as no thread is busy."""

    action: Callable[[], object]
    deadline: int = NEVER
    turn: int = NEVER
    #: The process of the thread that a switch holds.
    process: Process | None = None

    @property
    def is_switch(self) -> bool:
        """Whether the timer ends a switch."""
        return self.turn != NEVER


class Scheduler:
    """Decides who runs. Unless a thread is sent to the back of the queue, it runs until it waits."""

    def __init__(self, test: Process, give_up: Callable[[], BaseException], epoch: int) -> None:
        #: The wall clock when the simulation begins.
        self.epoch = epoch
        self.cluster = _coterie.SimulatedCluster(epoch)
        #: The answers to all requests. An event loop's own queue would wake it at a time that the seed does not decide.
        self.answers = _coterie.ClientQueue()
        self.now = 0
        #: If time would pass beyond this limit, the error from `give_up` fails the test.
        self.limit = NEVER
        self._give_up = give_up
        #: Counts the turns of the actors' threads.
        self.turns = 0
        self.failure: BaseException | None = None
        self.is_over = False
        self.main = Thread(test.name, test, threading.current_thread())
        #: The thread whose turn it is.
        self.running = self.main
        # The test's threads come first, so that the test sees each step. Its main thread is last among them, so that
        # its local copies are current.
        self._test_threads = [self.main]
        self.queue: list[Thread] = []
        #: The threads that were started, by their real threads.
        self.started: dict[threading.Thread, Thread] = {}
        self.timers: list[Timer] = []
        #: The threads that wait inside atomic code. While there is one, only the threads of its process get turns.
        self.suspended: list[Thread] = []
        #: Called with the running thread before another one may run.
        self.on_turn_end: Callable[[Thread], object] | None = None

    def start(self, thread: Thread) -> None:
        """Start a thread's real thread, which must call `begin` first and `finish` last."""
        _start_thread(thread.real)
        self.started[thread.real] = thread
        if thread.process is self.main.process:
            self._test_threads.insert(-1, thread)
        else:
            self.queue.append(thread)

    def begin(self, thread: Thread) -> None:
        """Wait for the first turn."""
        self._park(thread)
        thread.is_ready = None

    def finish(self, thread: Thread) -> None:
        """Give up the last turn."""
        thread.is_done = True
        if self.is_over:
            return
        if self.on_turn_end is not None:
            self.on_turn_end(thread)
        for threads in (self._test_threads, self.queue):
            if thread in threads:
                threads.remove(thread)
        self.turns += 1
        self.running = self._choose()
        self.running.gate.release()

    def wait(self, thread: Thread, is_ready: Callable[[], object], deadline: int = NEVER) -> None:
        """Let the others run until a condition holds or a deadline has passed."""
        __tracebackhide__ = True
        thread.is_ready = is_ready
        thread.deadline = deadline if thread.alarm is None else min(deadline, thread.alarm[0])
        thread.waits += 1
        self.send_back(thread)
        try:
            self.offer_turn(thread)
        finally:
            thread.is_ready = None

    @property
    def is_holding(self) -> bool:
        """Whether a switch holds a thread or a task back. The others then take next to no time, so it misses no timeout."""
        return bool(self.timers) and any(timer.is_switch for timer in self.timers)

    def hold(self, thread: Thread, turns: int, *, is_atomic: bool = False) -> None:
        """Let the others run until all of them wait, but for at most some turns. In atomic code, only siblings run."""
        __tracebackhide__ = True
        is_released: list[bool] = []
        self.timers.append(Timer(lambda: is_released.append(True), NEVER, self.turns + turns, thread.process))
        (self._suspend if is_atomic else self.wait)(thread, lambda: is_released)

    def _suspend(self, thread: Thread, is_ready: Callable[[], object]) -> None:
        __tracebackhide__ = True
        self.suspended.append(thread)
        try:
            self.wait(thread, is_ready)
        finally:
            self.suspended = [other for other in self.suspended if other is not thread]

    def send_back(self, thread: Thread) -> None:
        """Move a thread to the back of the queue."""
        if self.queue and self.queue[0] is thread:
            self.queue.append(self.queue.pop(0))

    def has_rival(self, thread: Thread) -> bool:
        """Return whether another thread of an actor could run now."""
        return any(other is not thread and other.can_run(self.now) for other in self.queue)

    def has_busy_rival(self, thread: Thread) -> bool:
        """Return whether anything else would happen, if a thread were held."""
        return self.is_holding or any(other is not thread and other.is_busy(self.now) for other in self.queue)

    def has_busy_sibling(self, thread: Thread) -> bool:
        """Return whether another thread of the same process would run, if a thread were held."""
        return any(other.is_busy(self.now) for other in self._siblings(thread)) or any(
            timer.process is thread.process for timer in self.timers
        )

    def has_timed_sibling(self, thread: Thread) -> bool:
        """Return whether another thread of the same process waits with a timeout."""
        return any(other.is_ready is not None and other.deadline != NEVER for other in self._siblings(thread))

    def _siblings(self, thread: Thread) -> list[Thread]:
        return [other for other in self.queue if other.process is thread.process and other is not thread]

    def offer_turn(self, thread: Thread) -> None:
        """Pass the turn to the first thread that can run, and return when that is the calling one."""
        __tracebackhide__ = True
        self.check(thread)
        if thread.process is not self.main.process:
            self.turns += 1
        if self.on_turn_end is not None:
            self.on_turn_end(thread)
        following = self._choose()
        if following is not thread:
            self.running = following
            following.gate.release()
            self._park(thread)
        self.check(thread)

    def check(self, thread: Thread) -> None:
        """Raise `Ended` after the simulation, the test's failure in its main thread, and an alarm that is due."""
        __tracebackhide__ = True
        if self.is_over:
            thread.endings += 1
            if thread.endings > _ENDINGS_MAX:
                sys.setprofile(None)  # this thread never ends, and would slow down all others
                thread.gate.acquire()
            raise Ended
        if thread is self.main and self.failure is not None:
            raise self.failure
        if thread.alarm is not None and thread.alarm[0] <= self.now:
            _, error = thread.alarm
            thread.alarm = None
            raise error

    def fail(self, failure: BaseException) -> None:
        """Fail the test at the next turn."""
        if self.failure is None:
            self.failure = failure

    def kill(self, process: Process) -> None:
        """Give the threads of a process no more turns, and close its connections."""
        if self.suspended and self.running.process is process:
            # An exit must not end a daemon thread in the middle of atomic code.
            self._suspend(self.running, lambda: len(self.suspended) == 1)
        self.suspended = [thread for thread in self.suspended if thread.process is not process]
        self.queue[:] = [thread for thread in self.queue if thread.process is not process]
        self.cluster.kill(process.host)
        process.resources.close()

    def pass_time(self, span: int) -> None:
        """Let time pass while the calling thread keeps its turn."""
        end = self.now + span
        while (now := self.cluster.advance(end)) < end:
            self.now = now
        self.now = end

    def _choose(self) -> Thread:
        until = self.now
        while self.failure is None:
            now = self.cluster.advance(until)
            self.now = now
            self.answers.resolve()
            threads = self._test_threads + self.queue
            timers = self.timers
            if self.suspended:
                process = self.suspended[0].process
                threads = [thread for thread in threads if thread.process is process]
                timers = [timer for timer in timers if timer.process is process]
            if timers and self._fire_timer(timers, threads):
                until = now
                continue
            for thread in threads:
                if thread.can_run(now):
                    if thread.process is not self.main.process and thread is not self.queue[0]:
                        self.queue.remove(thread)
                        self.queue.insert(0, thread)
                    return thread
            if now >= self.limit:
                self.fail(self._give_up())
            until = min(self.limit, *map(self._wake_time, threads), *(timer.deadline for timer in timers))
        return self.main

    def _fire_timer(self, timers: list[Timer], threads: list[Thread]) -> bool:
        """Fire the first timer that is due, and return whether there was one."""
        is_idle = not any(thread.is_busy(self.now) for thread in threads)
        for timer in timers:
            if timer.deadline <= self.now or timer.turn <= self.turns or (is_idle and timer.is_switch):
                self.timers.remove(timer)
                timer.action()
                return True
        return False

    def _wake_time(self, thread: Thread) -> int:
        return thread.process.paused_until if thread.process.paused_until > self.now else thread.deadline

    def _park(self, thread: Thread) -> None:
        __tracebackhide__ = True
        if thread is not self.main:
            thread.gate.acquire()
            return self.check(thread)
        turns = self.turns
        turn_seconds = 0
        frame = None
        seconds = 0
        while not thread.gate.acquire(timeout=1):
            turn_seconds = turn_seconds + 1 if turns == self.turns else 0
            turns = self.turns
            if turn_seconds < _SLOW_TURN_SECONDS:
                frame = None
                continue
            running = self.running
            seconds = seconds + 1 if frame is frame_of(running) else 0
            frame = frame_of(running)
            if seconds >= _STUCK_SECONDS and frame is not None and not is_debugged(frame):
                raise StuckError(running, frame)
        return None

    def close(self) -> None:
        """Unwind all threads. Their ``finally`` blocks run now, when the test can no longer see the effects."""
        self.is_over = True
        threads = [*self.started.values()]
        for thread in threads:
            # After Ctrl-C, a thread that still has its turn may have opened this gate.
            with contextlib.suppress(RuntimeError):
                thread.gate.release()
        for thread in threads:
            for _ in range(100):
                _join_thread(thread.real, 0.02)
                if thread.is_done or thread.endings > _ENDINGS_MAX:
                    break


def frame_of(thread: Thread) -> FrameType | None:
    """Return the innermost frame of a thread."""
    frames: dict[Any, FrameType] = sys._current_frames()  # noqa: SLF001 - documented, despite its name
    return frames.get(thread.real.ident)


def is_debugged(frame: FrameType | None) -> bool:
    """Return whether a frame belongs to a debugger, or is called by one."""
    return any(each.f_globals.get("__name__", "").partition(".")[0] in _DEBUGGERS for each in callers(frame))
