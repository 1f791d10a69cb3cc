"""Starts a job's process, talks to it, and ends it. `_child` is the other side."""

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
from math import inf
from typing import Any

from coterie._base.borrowed import stdlib
from coterie._base.system import trees
from coterie.exceptions import CoterieError, WorkerDiedError
from coterie.tasks import _child
from coterie.tasks._plans import Plan
from coterie.tasks._running import Outcome, Stage, exceeded, joined_trace, outcome_of
from coterie.tasks._settling import START_DELAY, Try
from coterie.tasks._stacks import Stack, request_stacks
from coterie.tasks._store import JobStore

_log = logging.getLogger("coterie.tasks")
# Seconds that a process gets to exit after its hooks have ended. It waits for the threads that its jobs have left.
_EXIT_TIMEOUT = 5.0
#: Seconds that a process gets to begin a job, which may need an import, and to end its hooks.
ANSWER_TIMEOUT = 300.0
# Held while a process starts, so that no forked process inherits the descriptors of one that is half started.
_starting = threading.Lock()


class JobProcess:
    """A process that runs one job after another. Only `kill` may be called from another thread."""

    def __init__(self, store: JobStore, plan: Plan) -> None:
        self._store = store
        self._plan = plan
        #: How many jobs this process has started.
        self.jobs = 0
        self.is_alive = True
        #: After `prepare`: why the tasks could not be imported, and the warnings about the program's settings.
        self.import_error = ""
        self.warnings: Sequence[str] = ()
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
        try:
            self._connection.send(self._plan)
            # An import or a hook may hang, which must not hold up a stop.
            while not (self._poll(0.1) or stopping.is_set()):
                pass
            kind, outcome = self._receive(time.monotonic() + _EXIT_TIMEOUT if stopping.is_set() else inf)
        except TimeoutError:
            self._end(0)
            return "the worker has stopped"
        except (EOFError, OSError):
            return str(self._death())
        if kind == "ready":
            self.warnings = outcome
            return ""
        if kind == "not imported":
            self.import_error = outcome.reason
        self._end(_EXIT_TIMEOUT)
        return str(outcome.trace.rstrip())

    def run(self, current: Try) -> Outcome:
        """Run a try."""
        stage: Stage = "not started"
        limit = ANSWER_TIMEOUT
        deadline = time.monotonic() + limit
        # When to store the start of the try, if it still runs then.
        lasts_at = inf
        has_started = False
        try:
            self._send(current.attempt)
            while (message := self._receive(deadline))[0] == "stage":
                stage, name, tries, own_limit = message[1]
                if not has_started:
                    has_started = True
                    self.jobs += 1
                    limit = own_limit or self._plan.time_limit or inf
                    deadline = time.monotonic() + limit
                    lasts_at = time.monotonic() + START_DELAY if self._store.keeps_history else inf
                    current.note_start(name, tries)
                if lasts_at < inf and not self._poll(max(lasts_at - time.monotonic(), 0)):
                    lasts_at = inf
                    current.store_start()
        except TimeoutError:
            [stack] = self._request_stacks([current.attempt.job])
            self._end(0)
            return outcome_of_time_limit(stage, limit, stack)
        except (EOFError, OSError):
            return outcome_of(stage, self._death())._replace(is_interrupted=True)
        outcome: Outcome = message[1]
        return outcome

    def stop(self) -> None:
        """Let the process run the ends of its hooks, and exit."""
        if self.is_alive:
            with contextlib.suppress(EOFError, OSError):
                self._send(None)
                self._receive(time.monotonic() + ANSWER_TIMEOUT)
            self._await_exit()

    def kill(self) -> None:
        """Kill the process at once."""
        if self.is_alive:
            self._process.kill()

    def _send(self, message: object) -> None:
        with self._sending:
            self._connection.send_bytes(pickle.dumps(message))

    def _request_stacks(self, jobs: Sequence[str]) -> list[Stack]:
        return request_stacks(self._stacks, jobs)

    def _await_exit(self) -> None:
        if self._end(_EXIT_TIMEOUT) is None:
            _log.warning("a job's process was killed, because a hook or a thread kept it from exiting")

    def _receive(self, deadline: float) -> tuple[str, Any]:
        """Return the next message that is not a request to enqueue."""
        while True:
            # Wait in steps, because `poll` takes no more than 24 days.
            while not self._poll(min(max(deadline - time.monotonic(), 0), 3600)):
                if time.monotonic() >= deadline:
                    raise TimeoutError
            kind, content = self._connection.recv()
            if kind != "call":
                return kind, content
            self._send(self._call_store(*content))

    def _call_store(self, method: str, args: Sequence[object]) -> object:
        """Enqueue for the process, and return the result or the error."""
        try:
            return getattr(self._store, method)(*args)
        except (CoterieError, TypeError) as error:
            return error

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
        status = self._wait(timeout)
        self.kill()
        self._tree.close()
        self._wait(None)
        self.is_alive = False
        with self._sending:
            self._connection.close()
        self._stacks.close()
        return status

    def _wait(self, timeout: float | None) -> int | None:
        if isinstance(self._process, subprocess.Popen):
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(timeout)
            return self._process.poll()
        self._process.join(timeout)
        status: int | None = self._process.exitcode
        return status


def outcome_of_time_limit(stage: Stage, limit: float, stack: Stack) -> Outcome:
    """Return the outcome of a try whose process was killed at its time limit."""
    outcome = outcome_of(stage, exceeded(limit))
    return outcome._replace(
        trace=joined_trace([*stack.lines, outcome.trace]),
        exception=outcome.exception and outcome.exception._replace(frames=stack.frames),
        is_interrupted=True,
    )


def _arguments(numbers: Sequence[int]) -> list[str]:
    """Return the arguments of an interpreter that runs `_child.main`, with this one's flags and path."""
    path = [*map(os.fspath, sys.path)]
    code = f"import sys; sys.path[:] = {path!a}; from {_child.__name__} import main; main({numbers})"
    return [*stdlib.interpreter_flags(), "-c", code]
