"""The messages between a worker and a job's process, and the process's end of their pipe.

The worker first sends a `StartupPlan`. Each later message is a kind and its content:

- From the worker: "run" with a list of `Attempt`, a "reply" to each call, "cancel" with a job of a process that has
  several slots, and "stop" when no job runs and none follows.
- From the process: "ready" with its warnings, or "not imported", "not ready" or "refused" with an `Outcome`. Then "progress" with a
  list of `Start`, `StageChange` and `End`, and "stopped" at last. At any time, "call" enqueues through the worker.

Attempts and progress travel as plain tuples, because pickle would look up the class of each with an import.
"""

from __future__ import annotations

import logging
import pickle
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from coterie._base.system.trees import Pipe, waiter_for
from coterie.exceptions import StoppedError
from coterie.tasks._plans import StartupPlan
from coterie.tasks._running import Outcome, Stage, flush_streams
from coterie.tasks._store import Attempt, JobCall

_log = logging.getLogger("coterie.tasks")


class Start(NamedTuple):
    """Tells the worker that the task of a job was found. Its time limit counts from now."""

    job: str
    task: str
    tries: int
    limit: float | None
    stage: Stage


class StageChange(NamedTuple):
    """Tells the worker how a try ends if its process ends now."""

    job: str
    stage: Stage


class End(NamedTuple):
    """Tells the worker how a try has ended."""

    job: str
    outcome: Outcome


Progress = Start | StageChange | End


def encode_attempts(attempts: Iterable[Attempt]) -> bytes:
    """Return the message "run"."""
    return pickle.dumps(("run", [*map(tuple, attempts)]))


def decode_progress(rows: list[tuple[Any, ...]]) -> list[Progress]:
    """Return the events in the content of a message "progress"."""
    events: list[Progress] = []
    for kind, job, *fields in rows:
        if kind == "End":
            events.append(End(job, Outcome(*fields)))
        else:
            events.append((Start if kind == "Start" else StageChange)(job, *fields))
    return events


class WorkerConnection:
    """A process's connection to its worker. Any thread may send, but only one may receive at a time."""

    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe
        self.plan: StartupPlan = pipe.recv()
        self._poll = waiter_for(pipe)
        self._sending = threading.Lock()
        # Held from a call to its reply.
        self._calling = threading.Lock()
        self._next_reply: Callable[[], object] | None = self.receive_reply

    def receive(self) -> tuple[str, Any]:
        """Wait for the next message."""
        # On Linux, a thread that waits in a read also wakes up each time that the worker reads.
        while not self._poll(3600):
            pass
        kind, content = self.pipe.recv()
        return kind, [*map(Attempt._make, content)] if kind == "run" else content

    def receive_reply(self) -> object:
        """Wait for the next message, which must be a reply."""
        return self.receive()[1]

    def send(self, kind: str, content: object) -> None:
        """Send a message."""
        message = pickle.dumps((kind, content))
        with self._sending:
            self.pipe.send_bytes(message)

    def send_progress(self, progress: Sequence[Progress]) -> None:
        """Send some events."""
        rows = [
            ("End", each.job, *each.outcome) if isinstance(each, End) else (type(each).__name__, *each)
            for each in progress
        ]
        self.send("progress", rows)

    def send_ready(self) -> None:
        """Send the message "ready"."""
        self.send("ready", self.plan.take_problems())

    def log_problems(self) -> None:
        """Log the new warnings about settings."""
        for problem in self.plan.take_problems():
            _log.warning("%s", problem)

    def send_after_output(self, progress: Sequence[Progress]) -> None:
        """Write what the jobs have printed, and the warnings about the modules that they have imported. Then send."""
        self.log_problems()
        flush_streams()
        self.send_progress(progress)

    def limit_of(self, call: JobCall) -> float | None:
        """Return the time limit of a job."""
        return call.task.time_limit or self.plan.time_limit

    def start_of(self, job: str, call: JobCall, stage: Stage) -> Start:
        """Return the message about the start of a job."""
        return Start(job, call.task.name, call.tries, self.limit_of(call), stage)

    def forward(self, method: str, *args: object) -> object:
        """Call a method of the worker's store."""
        with self._calling:
            if self._next_reply is None:
                raise StoppedError("the job has ended, and the client of its worker cannot leave the worker")
            self.send("call", (method, args))
            reply = self._next_reply()
        if isinstance(reply, Exception):
            raise reply
        return reply

    def accept_calls(self, next_reply: Callable[[], object]) -> None:
        """Let the calls from now on get their replies from a function."""
        with self._calling:
            self._next_reply = next_reply

    def refuse_calls(self) -> None:
        """Wait for the reply to an open call, and let later calls fail."""
        with self._calling:
            self._next_reply = None
