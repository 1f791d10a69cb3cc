"""Starts a job's process, talks to it, enforces its time limits, and ends it. `_process.main` is the other side."""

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
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import Any, NamedTuple, cast

from coterie._base.borrowed import stdlib
from coterie._base.system import templates, trees
from coterie._coterie import Holding, Holdings, Scoreboard
from coterie.exceptions import WorkerDiedError
from coterie.tasks._process import main as process_main
from coterie.tasks._process.plans import StartupPlan
from coterie.tasks._process.protocol import LOOK_INTERVAL, decode_outcome, encode_batch
from coterie.tasks._process.running import REQUEUED, Interruption, Outcome, Stage, outcome_of
from coterie.tasks._process.stacks import Stack, interrupt_jobs
from coterie.tasks._store import JobStore
from coterie.tasks._worker.job_loop import Request
from coterie.tasks._worker.settling import START_DELAY
from coterie.tasks._worker.taking import Taker
from coterie.tasks._worker.tries import Ending, Try

_log = logging.getLogger("coterie.tasks")
# Seconds that a process gets to begin a job, which may need an import, and to end its hooks.
_ANSWER_TIMEOUT = 300.0
# Seconds that a process gets to exit after its hooks have ended. It waits for the threads that its jobs have left.
_EXIT_TIMEOUT = 5.0
# In a process with several slots: the seconds after a job's time limit in which a canceled coroutine can end.
_CANCEL_TIMEOUT = 1.0
# The seconds after a job's time limit in which it can clean up, and other jobs can end, before their process is killed.
_KILL_TIMEOUT = 5.0
# The least seconds between two looks at the deadlines of several slots. Otherwise, each job could cause a look at all.
_CHECK_INTERVAL = 0.01
# Seconds after which a job that was taken ahead no longer starts, even if this process could not withdraw it.
_START_TIMEOUT = 0.045
# The longest wait in seconds. It is only a bound for the system's call.
_WAIT_MAX = 3600.0
# Held while a process starts, so that no forked process inherits the descriptors of one that is half started.
_starting = threading.Lock()


class Loss(NamedTuple):
    """The tries that were running in a process with several slots when it ended."""

    tries: list[Try]
    cause: str
    #: Whether another job is known to be the cause.
    is_explained: bool


class JobProcess:
    """A process that runs `slots` jobs at a time.

    One thread owns it, and runs its loop. A thread of its own answers it and enforces its deadlines, even while a request
    waits for the store. Other threads may call `stop_job`, `announce_stop`, `wake` and `kill`.
    """

    def __init__(
        self, store: JobStore, plan: StartupPlan, template: templates.Template, short_tasks: set[str]
    ) -> None:
        self._store = store
        self._plan = plan
        self.slots = plan.slots
        self.is_alive = True
        #: Why the process has ended, if it died before it was given any job.
        self.early_death = ""
        #: After `prepare`: why the tasks could not be imported, and the warnings about the program's settings.
        self.import_error = ""
        #: Names the globals that differ from the program's, if the process has refused to start for that.
        self.refusal = ""
        self.warnings: Sequence[str] = ()
        self._scoreboard = Scoreboard()
        # Guards the following attributes.
        self._lock = threading.Lock()
        report_delay = START_DELAY if store.keeps_history else None
        # The tries that were sent to the process, and whose ends have not been read.
        self._holdings = Holdings(
            self._scoreboard, plan.slots, short_tasks, _ANSWER_TIMEOUT, report_delay, decode_outcome, REQUEUED
        )
        # The tries that have ended or were withdrawn since the latest request.
        self._endings: list[Ending] = []
        # False while a job is past its time limit, and once the process has ended or was asked to.
        self._accepts_jobs = True
        self._loss: Loss | None = None
        # The slots for which the latest request has taken jobs.
        self._free = 0
        # Whether the process has left its last jobs untouched, and has not rung since.
        self._is_stuck = False
        # Ends the owner's wait for the queue.
        self._interrupt: Callable[[], object] | None = None
        # The bytes that were sent since the process was last known to have read everything, and the last batch's number.
        self._unread = 0
        self._last_batch = 0
        # With one slot, nothing is canceled, and so there is nothing to wait for at a time limit.
        self._grace = _CANCEL_TIMEOUT if plan.slots > 1 else 0.0
        self._has_overdue_job = False
        # The jobs that have got an exception at their time limits. With several slots, only while they clean up.
        self._interrupted: dict[str, Stack] = {}
        self._is_aborted = False
        # When to look at the deadlines.
        self._check_at = 0.0
        self._stop_deadline = inf
        # Held while sending, so that no thread writes to a descriptor that another has closed.
        self._sending = threading.Lock()
        # Sends the messages that may not fit into the pipe, in their order.
        self._sender = ThreadPoolExecutor(1, "coterie-sender")
        self._follower = threading.Thread(target=self._follow, name="coterie-process", daemon=True)
        with _starting, contextlib.ExitStack() as on_error:
            self._tree = trees.ProcessTree()
            on_error.callback(self._tree.close)
            self._connection, theirs = multiprocessing.Pipe()
            self._stacks, their_stacks = multiprocessing.Pipe()
            with theirs, their_stacks:
                self._process = self._start(
                    [theirs.fileno(), their_stacks.fileno(), *self._scoreboard.files()], template
                )
            on_error.pop_all()
        self._poll = trees.waiter_for(self._connection)

    def _start(self, files: Sequence[int], template: templates.Template) -> Any:
        if self._plan.loader:
            return self._tree.spawn(lambda numbers: _arguments(str(numbers)), files, template)
        return self._tree.fork(lambda numbers: process_main.main(numbers, self._store), files)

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
            return str(_death(self._end(_EXIT_TIMEOUT)))
        if kind == "ready":
            self.warnings = content
            self._follower.start()
            return ""
        if kind == "not imported":
            self.import_error = content.reason
        elif kind == "refused":
            self.refusal = content.reason.partition("ConfigError: ")[2] or content.reason
        self._end(_EXIT_TIMEOUT)
        return str(content.trace.rstrip())

    @property
    def is_usable(self) -> bool:
        """Whether it would start a further job."""
        return self.is_alive and self._accepts_jobs and not self._scoreboard.is_retiring()

    # The owner's loop

    def request(self) -> Request:
        """Return the ends of the tries so far, and what the process has room for."""
        holdings = self._holdings
        self._is_stuck &= not self._scoreboard.reset()
        with self._lock:
            endings, self._endings = self._endings + holdings.read(), []
            if withdrawn := holdings.withdraw_if_late():
                endings += withdrawn
                self._is_stuck |= not holdings
            left = (self._plan.max_jobs or inf) - holdings.count if self.is_alive else 0
            if self._plan.max_memory and self._scoreboard.is_retiring():
                endings += holdings.withdraw()
                left = 0
            held = len(holdings)
            room = left if self._accepts_jobs and not self._is_stuck else 0
            self._free = free = int(max(min(self.slots - held, room), 0))
            ahead = holdings.ahead(room - free)
            still_running = holdings.pop_still_running()
        return Request(
            endings, held > 0, left > 0, free, ahead if self._plan.takes_ahead else None, still_running
        )

    def submit(self, tries: Sequence[Try], *, is_ahead: bool = False) -> None:
        """Pass some tries on without waiting for the process."""
        if not tries:
            return
        holdings = self._holdings
        is_ahead |= len(tries) > max(self._free, self.slots - len(holdings))
        start_by = Scoreboard.now() + _START_TIMEOUT if is_ahead else inf
        first = holdings.next_number
        message = encode_batch([current.attempt for current in tries], first, start_by)
        with self._lock:
            if not self._accepts_jobs:
                self._endings += [(current, REQUEUED) for current in tries]
                return
            if holdings.has_reached(self._last_batch):
                self._unread = 0
            self._unread += len(message)
            self._last_batch = first
            holdings.add(tries, is_ahead)
            if self._unread > trees.PIPE_BYTES:
                self._sender.submit(self._send, message)
                return
        self._send(message)

    def wait(self) -> None:
        """Wait until the process rings, or something else may have changed its request."""
        self._scoreboard.wait(self._seconds_until_due())

    def await_jobs(self, taker: Taker, stopping: threading.Event) -> None:
        """Do as `wait` does, but also wait for a job that can start."""
        self._interrupt = taker.interrupt
        self._scoreboard.ask_for_message(True)
        try:
            taker.await_jobs(
                self._seconds_until_due(), lambda: self._scoreboard.has_rung() or stopping.is_set()
            )
        finally:
            self._interrupt = None
            self._scoreboard.ask_for_message(False)

    def _seconds_until_due(self) -> float:
        return min(self._holdings.seconds_until_due(), _WAIT_MAX)

    def pop_loss(self) -> Loss | None:
        """Return the tries that were running when a process with several slots has ended."""
        loss, self._loss = self._loss, None
        return loss

    def stop(self) -> None:
        """Let the process run the ends of its hooks, and wait for its exit. If it still has jobs, kill it."""
        with self._lock:
            self._stop_deadline = Scoreboard.now() + _ANSWER_TIMEOUT
            self._accepts_jobs = False
            is_busy = bool(self._holdings)
        if self._scoreboard.is_retiring():
            _log.info(
                "a job's process ends, because it uses more than %s bytes", f"{self._plan.max_memory:,}"
            )
        if is_busy or self._interrupted:
            self.kill()
        elif self.is_alive:
            self._sender.submit(self._send, pickle.dumps(("stop", None)))
        if self._follower.ident is not None:
            self._follower.join()
        elif self.is_alive:
            self._end(0)
        self._sender.shutdown(cancel_futures=True)

    # Other threads

    def wake(self) -> None:
        """End the owner's wait."""
        self._scoreboard.ring()
        if (interrupt := self._interrupt) is not None:
            interrupt()

    def announce_stop(self) -> None:
        """Let the jobs know that the worker is stopping, and end the owner's wait."""
        self._scoreboard.announce_stop()
        self.wake()

    def stop_job(self, job: str) -> None:
        """Let the time limit of a job end now, if it has started here."""
        with self._lock:
            self._endings += self._holdings.read()
            now = Scoreboard.now()
            for holding in self._holdings.held():
                if holding.current.attempt.job == job and holding.has_started and holding.deadline > now:
                    self._holdings.set_deadline(holding.number, now)
                    self._check_at = 0.0
                    if self.slots > 1 and self._stop_deadline == inf:
                        self._sender.submit(self._send, pickle.dumps(("cancel", job)))

    def kill(self) -> None:
        """Kill the process at once. That costs its jobs no try."""
        self._is_aborted = True
        if self.is_alive:
            self._process.kill()

    # Messages

    def _follow(self) -> None:
        try:
            while self.is_alive:
                # Nothing wakes this thread when another one learns of a deadline, so it does not wait long.
                kind = self._receive()[0] if self._poll(self._seconds_until_check()) else ""
                if kind == "stopped":
                    self._await_exit()
                    break
                with self._lock:
                    self._endings += self._holdings.read()
                if kind == "look" and self._scoreboard.has_rung():
                    self.wake()
                if self._has_overdue_job or self._interrupted or not self._seconds_until_check():
                    self._check_deadlines()
        except (EOFError, OSError):
            self._note_death()
        finally:
            if self.is_alive:  # after an error of this thread
                self._process.kill()
                self._note_death()
            self.wake()

    def _send(self, message: bytes) -> None:
        with self._sending, contextlib.suppress(OSError):  # `_follow` notices the death
            self._connection.send_bytes(message)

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

    # Deadlines

    def _seconds_until_check(self) -> float:
        check_at = min(self._check_at, self._holdings.first_deadline + self._grace, self._stop_deadline)
        return min(max(check_at - Scoreboard.now(), 0), LOOK_INTERVAL)

    def _check_deadlines(self) -> None:
        """Interrupt the jobs that have outlasted their time limits. Kill the process unless they end, and it is shared."""
        now = Scoreboard.now()
        if now >= self._stop_deadline:
            self._await_exit()
            return
        holdings = self._holdings
        with self._lock:
            if any(now >= holding.deadline + self._grace for holding in holdings.held()):
                # Before the last look, so that no job begins in a process that is to be killed.
                self._endings += holdings.withdraw()
            self._endings += holdings.read()
            held = holdings.held()
            overdue = [holding for holding in held if now >= holding.deadline + self._grace]
            is_changed = bool(self._endings) or self._has_overdue_job != bool(overdue)
            self._has_overdue_job = bool(overdue)
            if self.slots > 1:
                jobs = {holding.current.attempt.job for holding in overdue}
                self._interrupted = {job: stack for job, stack in self._interrupted.items() if job in jobs}
            self._accepts_jobs = not (overdue or self._interrupted) and self._stop_deadline == inf
            kill_at = min((holding.deadline + _KILL_TIMEOUT for holding in overdue), default=inf)
            later = [
                holding.deadline + self._grace for holding in held if now < holding.deadline + self._grace
            ]
            check_at = min(now + _ANSWER_TIMEOUT, kill_at, *later)
            self._check_at = max(check_at, now + _CHECK_INTERVAL) if self.slots > 1 else check_at
            holdings.forget_deadlines()
        if is_changed:
            self.wake()
        if not (overdue or self._interrupted):
            return
        stacks = self._interrupt_jobs(overdue)
        if self._interrupted:
            self._check_at = min(self._check_at, now + _CHECK_INTERVAL)
        is_cleaning_up = any(stack.is_interrupted for stack in stacks.values())
        if now >= kill_at or (len(overdue) == len(held) and not is_cleaning_up):
            self._kill_and_reap(0)
            self._close(
                lambda holding: self._outcome_of_time_limit(holding, stacks),
                "the job's process was killed at a time limit",
            )

    def _interrupt_jobs(self, overdue: list[Holding]) -> dict[str, Stack]:
        """Return where some jobs are, or where they were when they were interrupted."""
        limits = {
            holding.current.attempt.job: None if holding.current.is_stopped else holding.limit
            for holding in overdue
        }
        if new := {job: limit for job, limit in limits.items() if job not in self._interrupted}:
            stacks = interrupt_jobs(self._stacks, new)
            self._interrupted |= {job: stack for job, stack in stacks.items() if stack.is_interrupted}
        else:
            stacks = {}
        return {job: self._interrupted.get(job) or stacks[job] for job in limits}

    def _outcome_of_time_limit(self, holding: Holding, stacks: dict[str, Stack]) -> Outcome | None:
        """Return the outcome of a try in a process that has ended, if it was past its time limit by its own fault."""
        stack = stacks.get(holding.current.attempt.job)
        if stack is None or (
            stack.is_waiting and self.slots > 1
        ):  # another job may have blocked the event loop
            return None
        outcome = Interruption(holding.limit, stack.lines, stack.frames).outcome(cast("Stage", holding.stage))
        return outcome._replace(is_interrupted=True)

    # The end of the process

    def _note_death(self) -> None:
        error = _death(self._kill_and_reap(_EXIT_TIMEOUT))
        if self._holdings.count_unclaimed() == self._holdings.next_number and self._stop_deadline == inf:
            self.early_death = str(error)
        self._close(lambda holding: self._outcome_of_death(holding, error), str(error))

    def _outcome_of_death(self, holding: Holding, error: WorkerDiedError) -> Outcome | None:
        if (outcome := self._outcome_of_time_limit(holding, self._interrupted)) or self.slots > 1:
            return outcome
        is_final = holding.stage == "given up" or (holding.stage == "failed" and holding.current.tries == 1)
        if self._is_aborted and not is_final:
            return REQUEUED
        return outcome_of(cast("Stage", holding.stage), error)._replace(is_interrupted=True)

    def _await_exit(self) -> None:
        if self._end(_EXIT_TIMEOUT) is None:
            _log.warning("a job's process was killed, because a hook or a thread kept it from exiting")

    def _end(self, timeout: float) -> int | None:
        """End a process that has no jobs, as `_kill_and_reap` does."""
        status = self._kill_and_reap(timeout)
        self._close(lambda _: REQUEUED, "")
        return status

    def _kill_and_reap(self, timeout: float) -> int | None:
        """Wait for the exit, and kill what is left. Return the exit status; None if the process had to be killed."""
        with self._lock:
            self._accepts_jobs = False
        status = self._wait(timeout)
        self._process.kill()
        self._tree.close()
        self._wait(None)
        self._tree.reap()
        with self._sending:
            self._connection.close()
        self._stacks.close()
        return status

    def _close(self, outcome_for: Callable[[Holding], Outcome | None], cause: str) -> None:
        """End the tries of the dead process. Those that had begun, and that get no outcome, are its `Loss`."""
        holdings = self._holdings
        with self._lock:
            self._endings += holdings.withdraw() + holdings.read()
            outcomes = [(holding.current, outcome_for(holding)) for holding in holdings.pop_all()]
            self._endings += [(current, outcome) for current, outcome in outcomes if outcome is not None]
            if lost := [current for current, outcome in outcomes if outcome is None]:
                self._loss = Loss(lost, cause, is_explained=len(lost) < len(outcomes))
            self.is_alive = False

    def _wait(self, timeout: float | None) -> int | None:
        if isinstance(self._process, subprocess.Popen):
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout)
            return self._process.poll()
        self._process.join(timeout)
        status: int | None = self._process.exitcode
        return status


def _death(status: int | None) -> WorkerDiedError:
    status = status or 0
    if status < 0:
        cause = f"was killed by signal {-status}"
    elif status >= 1 << 31:  # Windows lists the codes of crashes in hexadecimal
        cause = f"has crashed with status 0x{status:08X}"
    else:
        cause = f"has exited with status {status}"
    return WorkerDiedError(f"the job's process {cause}")


def new_template() -> templates.Template:
    """Return the template of a worker's processes. It imports nothing of the user's."""
    return templates.Template(lambda number: _arguments(f"serve({number})"))


def _arguments(numbers: str) -> list[str]:
    """Return the arguments of an interpreter that passes an expression to `_process.main.main`, with this one's flags and path."""
    path = [*map(os.fspath, sys.path)]
    imports = f"from {process_main.__name__} import main, serve"
    # These modules last as long as the process, so the garbage collector need not visit them, not even at exit.
    load = f"gc.disable(); {imports}; gc.freeze(); gc.enable()"
    code = f"import gc, sys; sys.path[:] = {path!a}; {load}; main({numbers})"
    return [*stdlib.interpreter_flags(), "-c", code]
