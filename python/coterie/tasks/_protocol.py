"""The messages between a worker and a job's process, the entries of their scoreboard, and the process's end of both.

The worker first sends a `StartupPlan`. Each later message is a kind and its content:

- From the worker: "run" with a batch of attempts, a "reply" to each call, "cancel" with a job of a process that has
  several slots, and "stop" when no job runs and none follows.
- From the process: "ready" with its warnings, or "not imported", "not ready" or "refused" with an `Outcome`. Then "look" if
  the worker must read the scoreboard now, and "stopped" at last. At any time, "call" enqueues through the worker.

The process claims each job in the scoreboard before it begins, and then notes its stages and its end there. It rings the
scoreboard's bell to have those ends stored, and to take further jobs.
"""

from __future__ import annotations

import collections
import functools
import itertools
import logging
import pickle
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from coterie._base.system.trees import Pipe, waiter_for
from coterie._coterie import Scoreboard
from coterie.exceptions import StoppedError
from coterie.tasks._plans import StartupPlan
from coterie.tasks._running import Outcome, Stage, flush_streams
from coterie.tasks._store import TRIES_MAX, Attempt, JobCall

_log = logging.getLogger("coterie.tasks")
#: The kinds of entry: how a try ends if its process ends now, a result, and any other outcome.
STAGE, DONE, ENDED = range(3)
#: The most seconds between two times that the worker reads the scoreboard, and looks for running jobs that are canceled.
LOOK_INTERVAL = 0.25
# Seconds between two looks for room in a full scoreboard.
_ROOM_INTERVAL = 0.0002


@dataclass(slots=True)
class ClaimedJob:
    """A job that the worker can no longer withdraw."""

    attempt: Attempt
    #: Its number in the scoreboard, and when it was claimed.
    number: int
    claimed: float


def encode_batch(attempts: Iterable[Attempt], first: int, start_by: float) -> bytes:
    """Return the message "run". The attempts are numbered from `first`, and none may begin after `start_by`."""
    # They travel as plain tuples, because pickle would look up the class of each with an import.
    return pickle.dumps(("run", ([*map(tuple, attempts)], first, start_by)))


@functools.lru_cache(1024)
def _encode_stage(task: str, tries: int, limit: float | None, stage: Stage) -> bytes:
    return pickle.dumps((task, min(tries, TRIES_MAX), limit, stage))


@functools.lru_cache(1024)
def decode_stage(content: bytes) -> tuple[str, int, float | None, Stage]:
    """Return the task, its tries, its time limit and the stage. The limit counts from a try's first such entry."""
    task, tries, limit, stage = pickle.loads(content)  # noqa: S301 - the job's process wrote it
    return task, tries, limit, stage


def decode_outcome(content: bytes) -> Outcome:
    """Return the outcome in an entry."""
    return Outcome(*pickle.loads(content))  # noqa: S301 - the job's process wrote it


class WorkerConnection:
    """A process's connection to its worker. Any thread may send, but only one may receive or claim at a time."""

    def __init__(self, pipe: Pipe, scoreboard: Scoreboard) -> None:
        self.pipe = pipe
        self.plan: StartupPlan = pipe.recv()
        self._scoreboard = scoreboard
        self._poll = waiter_for(pipe)
        self._sending = threading.Lock()
        # Held from a call to its reply.
        self._calling = threading.Lock()
        self._next_reply: Callable[[], object] | None = self.receive_reply
        # The jobs that are not claimed yet, each with its number and its latest start.
        self._queued = collections.deque[tuple[tuple[Any, ...], int, float]]()
        # With no more queued jobs than this, the process takes the next ones.
        self._low_water = 0

    # Messages

    def receive(self) -> tuple[str, Any]:
        """Wait for the next message. Queue the jobs of a batch."""
        # On Linux, a thread that waits in a read also wakes up each time that the worker reads.
        while not self._poll(3600):
            pass
        kind, content = self.pipe.recv()
        if kind == "run":
            attempts, first, start_by = content
            self._queued.extend([*zip(attempts, itertools.count(first), itertools.repeat(start_by))])
            # A process with several slots is usually the only one, so nothing else keeps the store busy meanwhile.
            self._low_water = len(self._queued) // (4 if self.plan.slots == 1 else 1) + 1
        return kind, content

    def receive_reply(self) -> object:
        """Wait for the reply to a call."""
        while (message := self.receive())[0] != "reply":
            pass
        return message[1]

    def send(self, kind: str, content: object) -> None:
        """Send a message."""
        message = pickle.dumps((kind, content))
        with self._sending:
            self.pipe.send_bytes(message)

    def send_ready(self) -> None:
        """Send the message "ready"."""
        self.send("ready", self.plan.take_problems())

    # The scoreboard

    def claim(self) -> ClaimedJob | None:
        """Return the next queued job, if one may start."""
        while self._queued:
            fields, number, start_by = self._queued.popleft()
            if (claimed := self._scoreboard.claim(number)) is not None:
                job = ClaimedJob(tuple.__new__(Attempt, fields), number, claimed)
                if claimed <= start_by:
                    return job
                self.end(job, Outcome("postponed"))  # the worker was too busy to withdraw it
            if len(self._queued) in (0, self._low_water):
                self.settle_if_low()
        return None

    def note_stage(self, job: ClaimedJob, call: JobCall, stage: Stage) -> None:
        """Note how a try ends if this process ends now."""
        limit = self.limit_of(call)
        content = _encode_stage(call.task.name, call.tries, limit, stage)
        self._scoreboard.write(STAGE, job.number, job.claimed, content, self._await_room)
        if limit is not None and limit < 2 * LOOK_INTERVAL:
            self.send("look", None)

    def end(self, job: ClaimedJob, outcome: Outcome) -> None:
        """Write what the job has printed, and the warnings about the modules that it has imported. Then note its end."""
        for problem in self.plan.take_problems():
            _log.warning("%s", problem)
        flush_streams()
        kind, content = (DONE, outcome.result) if outcome.result else (ENDED, pickle.dumps(tuple(outcome)))
        self._scoreboard.write(kind, job.number, job.claimed, content, self._await_room)

    def settle_if_low(self) -> None:
        """Have the ends stored and further jobs taken, unless many jobs are queued. This does not wait."""
        if len(self._queued) <= self._low_water and self._scoreboard.ring():
            self.send("look", None)

    def _await_room(self) -> None:
        self.send("look", None)
        time.sleep(_ROOM_INTERVAL)

    def limit_of(self, call: JobCall) -> float | None:
        """Return the time limit of a job."""
        return call.task.time_limit or self.plan.time_limit

    # Calls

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
