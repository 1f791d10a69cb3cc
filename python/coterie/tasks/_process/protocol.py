"""The messages between a worker and a job's process, and the process's end of their connection.

The worker first sends a `StartupPlan`. Each later message is a kind and its content:

- From the worker: "run" with a batch of attempts, a "reply" to each call, "cancel" with a job of a process that has
  several slots, and "stop" when no job runs and none follows.
- From the process: "ready" with its warnings, or "not imported", "not ready" or "refused" with an `Outcome`. Then "look" if
  the worker must read the scoreboard now, and "stopped" at last. At any time, "call" enqueues through the worker.

The *scoreboard* is memory that both share. The process claims each job there before it begins, and then notes its stages
and its end. It rings the scoreboard's bell, which wakes the worker, to have those ends stored and to take further jobs.
That part is in Rust, `src/bindings/jobs`.
"""

from __future__ import annotations

import functools
import itertools
import logging
import pickle
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

from coterie._base.system.trees import Pipe, waiter_for
from coterie._coterie import ClaimedJob, QueuedJobs, Scoreboard
from coterie.exceptions import StoppedError
from coterie.tasks._process.plans import StartupPlan
from coterie.tasks._process.running import Outcome, flush_streams, succeeded
from coterie.tasks._store import Attempt

_log = logging.getLogger("coterie.tasks")
#: The most seconds between two times that the worker reads the scoreboard, and looks for running jobs that are canceled.
LOOK_INTERVAL = 0.25
# Seconds between two looks for room in a full scoreboard.
_ROOM_INTERVAL = 0.0002


def encode_batch(attempts: Iterable[Attempt], first: int, start_by: float) -> bytes:
    """Return the message "run". The attempts are numbered from `first`, and none may begin after `start_by`."""
    # They travel as plain tuples, because pickle would look up the class of each with an import.
    return pickle.dumps(("run", ([*map(tuple, attempts)], first, start_by)))


def decode_outcome(content: bytes, is_result: bool) -> Outcome:
    """Return the outcome that `WorkerConnection.end` has noted."""
    return succeeded(content) if is_result else Outcome(*pickle.loads(content))  # noqa: S301 - the job's process wrote it


def _send(pipe: Pipe, sending: threading.Lock, kind: str, content: object = None) -> None:
    message = pickle.dumps((kind, content))
    with sending:
        pipe.send_bytes(message)


def _await_room(look: Callable[[], None]) -> None:
    look()
    time.sleep(_ROOM_INTERVAL)


class WorkerConnection:
    """A process's connection to its worker. Any thread may send, but only one may receive or claim at a time."""

    def __init__(self, pipe: Pipe, scoreboard: Scoreboard) -> None:
        self.pipe = pipe
        self.plan: StartupPlan = pipe.recv()
        self._poll = waiter_for(pipe)
        #: Sends a message. It is no method, because the garbage collector could not free a cycle through `jobs`.
        self.send = functools.partial(_send, pipe, threading.Lock())
        look = functools.partial(self.send, "look")
        await_room = functools.partial(_await_room, look)
        self.jobs = QueuedJobs(
            scoreboard,
            self.plan.slots,
            self.plan.time_limit,
            self.plan.max_memory,
            LOOK_INTERVAL,
            look,
            await_room,
        )
        self.is_stopping = scoreboard.is_stopping
        # Held from a call to its reply.
        self._calling = threading.Lock()
        self._next_reply: Callable[[], object] | None = self.receive_reply

    # Messages

    def receive(self) -> tuple[str, Any]:
        """Wait for the next message. Queue the jobs of a batch."""
        # On Linux, a thread that waits in a read also wakes up each time that the worker reads.
        while not self._poll(3600):
            pass
        kind, content = self.pipe.recv()
        if kind == "run":
            attempts, first, start_by = content
            self.jobs.add([*map(tuple.__new__, itertools.repeat(Attempt), attempts)], first, start_by)
        return kind, content

    def receive_reply(self) -> object:
        """Wait for the reply to a call."""
        while (message := self.receive())[0] != "reply":
            pass
        return message[1]

    def send_ready(self) -> None:
        """Send the message "ready"."""
        self.send("ready", self.plan.take_problems())

    def end(self, job: ClaimedJob, outcome: Outcome) -> None:
        """Write what the job has printed, and the warnings about the modules that it has imported. Then note its end."""
        for problem in self.plan.take_problems():
            _log.warning("%s", problem)
        flush_streams()
        job.end(outcome.result or pickle.dumps(tuple(outcome)), bool(outcome.result))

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
