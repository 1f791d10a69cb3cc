"""Starts a job's process, talks to it, enforces its time limits, and ends it. `_child` is the other side."""

from __future__ import annotations

import contextlib
import logging
import multiprocessing
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

from coterie._base.borrowed import stdlib
from coterie._base.system import trees
from coterie.exceptions import WorkerDiedError
from coterie.tasks import _child
from coterie.tasks._plans import StartupPlan
from coterie.tasks._protocol import End, Progress, Start, decode_progress, encode_attempts
from coterie.tasks._running import Outcome, Stage, exceeded, joined_trace, outcome_of
from coterie.tasks._settling import START_DELAY, Ending
from coterie.tasks._stacks import Stack, request_stacks
from coterie.tasks._store import JobStore
from coterie.tasks._tries import Try

_log = logging.getLogger("coterie.tasks")
# Seconds that a process gets to exit after its hooks have ended. It waits for the threads that its jobs have left.
_EXIT_TIMEOUT = 5.0
# Seconds that a process gets to begin a job, which may need an import, and to end its hooks.
_ANSWER_TIMEOUT = 300.0
# In a process with several slots: the seconds after a job's time limit in which a canceled coroutine can end, and those
# in which the other jobs can end before their process is killed.
_CANCEL_TIMEOUT = 1.0
_NEIGHBOR_TIMEOUT = 5.0
#: Seconds between two looks for running jobs that are canceled.
STOP_INTERVAL = 0.25
# The bytes that a pipe holds on every system, with a margin.
_PIPE_BYTES = 4096
# Held while a process starts, so that no forked process inherits the descriptors of one that is half started.
_starting = threading.Lock()


class Loss(NamedTuple):
    """The tries that were running in a process with several slots when it ended."""

    tries: list[Try]
    cause: str
    #: Whether another job is known to be the cause.
    is_explained: bool


@dataclass
class Report:
    """What has happened in a process."""

    #: The tries that have now run for `START_DELAY`, if the store keeps histories.
    still_running: list[Try] = field(default_factory=list)
    endings: list[Ending] = field(default_factory=list)
    loss: Loss | None = None


@dataclass(slots=True)
class _Slot:
    current: Try
    deadline: float
    limit: float = _ANSWER_TIMEOUT
    stage: Stage = "not started"
    has_started: bool = False
    #: When to report that the try still runs.
    report_at: float = inf


class JobProcess:
    """A process that runs `slots` jobs at a time.

    One thread owns it, and follows it with `next_report`. Other threads may call `submit`, `stop_job`, `request_stop` and `kill`.
    """

    def __init__(self, store: JobStore, plan: StartupPlan) -> None:
        self._store = store
        self._plan = plan
        self.slots = plan.slots
        #: How many jobs this process has been given, without those that could not start.
        self.jobs = 0
        self.is_alive = True
        #: False while a job is past its time limit, and once the process has ended or was asked to.
        self.accepts_jobs = True
        #: Why the process has ended, if it died before it was given any job.
        self.early_death = ""
        #: After `prepare`: why the tasks could not be imported, and the warnings about the program's settings.
        self.import_error = ""
        #: Names the globals that differ from the program's, if the process has refused to start for that.
        self.refusal = ""
        self.warnings: Sequence[str] = ()
        # Guards the slots, `jobs` and `accepts_jobs`.
        self._lock = threading.Lock()
        self._running: dict[str, _Slot] = {}
        self._was_used = False
        # The bytes that were sent since the process was last known to have read everything.
        self._unread = 0
        self._last_sent = ""
        # With one slot, nothing is canceled, and so there is nothing to wait for at a time limit.
        self._grace = _CANCEL_TIMEOUT if plan.slots > 1 else 0.0
        self._has_overdue_job = False
        # When to look at the deadlines.
        self._check_at = 0.0
        self._stop_deadline = inf
        # Held while sending, so that no thread writes to a descriptor that another has closed.
        self._sending = threading.Lock()
        with _starting, contextlib.ExitStack() as on_error:
            self._tree = trees.ProcessTree()
            on_error.callback(self._tree.close)
            self._connection, theirs = multiprocessing.Pipe()
            self._stacks, their_stacks = multiprocessing.Pipe()
            with theirs, their_stacks:
                self._process = self._start([theirs, their_stacks])
            on_error.pop_all()
        self._poll = trees.waiter_for(self._connection)

    def _start(self, pipes: Sequence[trees.Pipe]) -> Any:
        if self._plan.loader:
            return self._tree.spawn(_arguments, pipes)
        return self._tree.fork(lambda numbers: _child.main(numbers, self._store), pipes)

    def prepare(self, stopping: threading.Event) -> str:
        """Wait until the process has imported the tasks and run its hooks. Return why it could not, or ""."""
        kind = "call"
        content: Any = None
        deadline = inf
        try:
            self._connection.send(self._plan)
            while kind == "call":
                # An import or a hook may hang, which must not hold up a stop.
                if stopping.is_set():
                    deadline = min(deadline, time.monotonic() + _EXIT_TIMEOUT)
                if time.monotonic() >= deadline:
                    self._end(0)
                    return "the worker has stopped"
                if self._poll(0.1):
                    kind, content = self._receive()
        except (EOFError, OSError):
            return str(self._death())
        if kind == "ready":
            self.warnings = content
            return ""
        if kind == "not imported":
            self.import_error = content.reason
        elif kind == "refused":
            self.refusal = content.reason.partition("ConfigError: ")[2] or content.reason
        self._end(_EXIT_TIMEOUT)
        return str(content.trace.rstrip())

    def submit(self, tries: Sequence[Try]) -> bool:
        """Start some tries without waiting for the process. Return False if it accepts no jobs."""
        message = encode_attempts([each.attempt for each in tries])
        deadline = time.monotonic() + _ANSWER_TIMEOUT
        with self._lock:
            if not self.accepts_jobs:
                return False
            for current in tries:
                self._running[current.attempt.job] = _Slot(current, deadline)
            self.jobs += len(tries)
            self._was_used = True
            self._unread += len(message)
            self._last_sent = tries[-1].attempt.job
            may_block = self._unread > _PIPE_BYTES
        if may_block:  # the caller also serves other processes
            self._send_later(message)
        else:
            self._send(message)
        return True

    def next_report(self) -> Report:
        """Wait until something happens to a job, or the process has ended."""
        report = Report()
        try:
            while self.is_alive and not (report.endings or report.still_running):
                # Nothing wakes this thread when another one gives a job a deadline, so it does not wait long.
                if has_message := self._poll(min(max(self._check_at - time.monotonic(), 0), STOP_INTERVAL)):
                    kind, content = self._receive()
                    if kind == "stopped":
                        self._await_exit()
                        break
                    if kind == "progress":
                        self._note_progress(decode_progress(content), report)
                # A single job may have ended in time, and its `End` be next. Several jobs may never stop sending.
                is_due = self._has_overdue_job or time.monotonic() >= self._check_at
                if is_due and (self.slots > 1 or not has_message):
                    self._check_deadlines(report)
        except (EOFError, OSError):
            self._note_death(report)
        return report

    def stop_job(self, job: str) -> None:
        """Let the time limit of a job end now, if it has started here."""
        with self._lock:
            if (slot := self._running.get(job)) is None or not slot.has_started:
                return
            is_first_request = slot.deadline > time.monotonic()
            slot.deadline = min(slot.deadline, time.monotonic())
            self._check_at = 0.0
        if is_first_request and self.slots > 1:
            self._send_later(pickle.dumps(("cancel", job)))

    def request_stop(self) -> None:
        """Ask a process without jobs to run the ends of its hooks, and exit."""
        with self._lock:
            if self._stop_deadline < inf:
                return
            self._stop_deadline = time.monotonic() + _ANSWER_TIMEOUT
            self.accepts_jobs = False
        self._send(pickle.dumps(("stop", None)))

    def stop(self) -> None:
        """Do as `request_stop` does, and wait for the exit."""
        if self._running:
            self.abandon()
        self.request_stop()
        while self.is_alive:
            self.next_report()

    def abandon(self) -> list[Try]:
        """End the process at once, and return the tries whose ends were not reported."""
        if self.is_alive:
            self._end(0)
        return [slot.current for slot in self._clear_slots()]

    def kill(self) -> None:
        """Kill the process at once."""
        if self.is_alive:
            self._process.kill()

    # Messages

    def _send(self, message: bytes) -> None:
        with self._sending, contextlib.suppress(OSError):  # `next_report` notices the death
            self._connection.send_bytes(message)

    def _send_later(self, message: bytes) -> None:
        threading.Thread(target=self._send, args=[message], name="coterie-sender", daemon=True).start()

    def _receive(self) -> tuple[str, Any]:
        kind, content = self._connection.recv()
        if kind == "call":
            # This thread must keep reading, or both sides could wait for room in the pipe.
            threading.Thread(target=self._answer, args=content, name="coterie-call", daemon=True).start()
        return kind, content

    def _answer(self, method: str, args: Sequence[object]) -> None:
        """Enqueue for the process, and send the result or the error."""
        try:
            reply = getattr(self._store, method)(*args)
        except Exception as error:  # noqa: BLE001 - the job raises it
            reply = error
        self._send(pickle.dumps(("reply", reply)))

    def _note_progress(self, progress: list[Progress], report: Report) -> None:
        ends = []
        for event in progress:
            if isinstance(event, End):
                ends.append(event)
            elif isinstance(event, Start):
                self._note_start(event)
            else:
                self._running[event.job].stage = event.stage
        if not ends:
            return
        with self._lock:
            for job, outcome in ends:
                if job == self._last_sent:
                    self._unread = 0
                slot = self._running.pop(job)
                if not slot.has_started:
                    self.jobs -= 1
                report.endings.append((slot.current, outcome))

    def _note_start(self, start: Start) -> None:
        now = time.monotonic()
        slot = self._running[start.job]
        slot.has_started = True
        slot.stage = start.stage
        slot.limit = start.limit or inf
        slot.deadline = now + slot.limit
        if self._store.keeps_history:
            slot.report_at = now + START_DELAY
        self._check_at = min(self._check_at, slot.deadline + self._grace, slot.report_at)
        slot.current.note_start(start.task, start.tries)

    # Deadlines

    def _check_deadlines(self, report: Report) -> None:
        """Kill the process if a job has outlasted its time limit, because a thread cannot be stopped otherwise."""
        now = time.monotonic()
        if now >= self._stop_deadline:
            self._await_exit()
            return
        with self._lock:
            slots = [*self._running.values()]
            overdue = [slot for slot in slots if now >= slot.deadline + self._grace]
            self._has_overdue_job = bool(overdue)
            self.accepts_jobs = not overdue and self._stop_deadline == inf
        kill_at = min((slot.deadline + _NEIGHBOR_TIMEOUT for slot in overdue), default=inf)
        if overdue and (len(overdue) == len(slots) or now >= kill_at):
            self._kill_at_time_limit(overdue, report)
            return
        check_at = min(now + _ANSWER_TIMEOUT, kill_at, self._stop_deadline)
        for slot in slots:
            if now >= slot.report_at:
                slot.report_at = inf
                report.still_running.append(slot.current)
            if now < slot.deadline + self._grace:
                check_at = min(check_at, slot.deadline + self._grace, slot.report_at)
        # Without a least interval, each of many jobs could cause a look at all the others.
        self._check_at = max(check_at, now + START_DELAY) if self.slots > 1 else check_at

    def _kill_at_time_limit(self, overdue: list[_Slot], report: Report) -> None:
        stacks = request_stacks(self._stacks, [slot.current.attempt.job for slot in overdue])
        self._end(0)
        outcomes = {
            slot.current: _outcome_of_time_limit(slot, stack)
            for slot, stack in zip(overdue, stacks, strict=True)
            if self.slots == 1
            or not stack.is_waiting  # otherwise, another job may have blocked the event loop
        }
        report.endings += outcomes.items()
        if others := [slot.current for slot in self._clear_slots() if slot.current not in outcomes]:
            cause = "the job's process was killed at a time limit"
            report.loss = Loss(others, cause, is_explained=bool(outcomes))

    # The end of the process

    def _note_death(self, report: Report) -> None:
        error = self._death()
        slots = self._clear_slots()
        if not self._was_used and self._stop_deadline == inf:
            self.early_death = str(error)
        if self.slots == 1:
            for slot in slots:
                report.endings.append(
                    (slot.current, outcome_of(slot.stage, error)._replace(is_interrupted=True))
                )
        elif slots:
            report.loss = Loss([slot.current for slot in slots], str(error), is_explained=False)

    def _clear_slots(self) -> list[_Slot]:
        with self._lock:
            slots = [*self._running.values()]
            self._running.clear()
        return slots

    def _await_exit(self) -> None:
        if self._end(_EXIT_TIMEOUT) is None:
            _log.warning("a job's process was killed, because a hook or a thread kept it from exiting")

    def _death(self) -> WorkerDiedError:
        status = self._end(_EXIT_TIMEOUT) or 0
        if status < 0:
            cause = f"was killed by signal {-status}"
        elif status >= 1 << 31:  # Windows lists the codes of crashes in hexadecimal
            cause = f"has crashed with status 0x{status:08X}"
        else:
            cause = f"has exited with status {status}"
        return WorkerDiedError(f"the job's process {cause}")

    def _end(self, timeout: float) -> int | None:
        """Wait for the exit, and kill what is left. Return the exit status; None if the process had to be killed."""
        with self._lock:
            self.accepts_jobs = False
        status = self._wait(timeout)
        self.kill()
        self._tree.close()
        self._wait(None)
        self._note_unread_starts()
        self.is_alive = False
        with self._sending:
            self._connection.close()
        self._stacks.close()
        return status

    def _note_unread_starts(self) -> None:
        """Read what a dead process has left in the pipe, because a job with one try must not start again."""
        with contextlib.suppress(EOFError, OSError):
            while self._running and self._poll(0):
                kind, content = self._connection.recv()
                for event in decode_progress(content) if kind == "progress" else ():
                    if isinstance(event, Start):
                        self._running[event.job].current.note_start(event.task, event.tries)

    def _wait(self, timeout: float | None) -> int | None:
        if isinstance(self._process, subprocess.Popen):
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout)
            return self._process.poll()
        self._process.join(timeout)
        status: int | None = self._process.exitcode
        return status


def _outcome_of_time_limit(slot: _Slot, stack: Stack) -> Outcome:
    """Return the outcome of a try whose process was killed at its time limit."""
    outcome = outcome_of(slot.stage, exceeded(slot.limit))
    return outcome._replace(
        trace=joined_trace([*stack.lines, outcome.trace]),
        exception=outcome.exception and outcome.exception._replace(frames=stack.frames),
        is_interrupted=True,
    )


def _arguments(numbers: Sequence[int]) -> list[str]:
    """Return the arguments of an interpreter that runs `_child.main`, with this one's flags and path."""
    path = [*map(os.fspath, sys.path)]
    # These modules last as long as the process, so the garbage collector need not visit them, not even at exit.
    load = f"gc.disable(); from {_child.__name__} import main; gc.freeze(); gc.enable()"
    code = f"import gc, sys; sys.path[:] = {path!a}; {load}; main({numbers})"
    return [*stdlib.interpreter_flags(), "-c", code]
