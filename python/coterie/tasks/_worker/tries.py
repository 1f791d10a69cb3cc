"""A try in progress, and the message that ends it."""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING, Any

from coterie._cluster.recipes.queues.messages import (
    Done,
    Dropped,
    Failed,
    Interrupted,
    NotStarted,
    Postponed,
    Returned,
    TryEnd,
    TryOutcome,
)
from coterie._cluster.recipes.queues.new_items import REQUEST_MAX, due_after
from coterie._cluster.recipes.queues.reasons import storable
from coterie.tasks._process.running import Outcome
from coterie.tasks._values import to_json

if TYPE_CHECKING:
    from coterie._cluster.recipes.queues.items import Claim
    from coterie.tasks._store import Attempt

# The bytes that a request leaves for the outcome of a try and for its history.
_END_MAX = REQUEST_MAX - 2048
#: The most bytes of the ends of tries that one request stores.
BATCH_BYTES_MAX = REQUEST_MAX // 2
# About the bytes that the end of a job needs besides its result, in a request as well as in the budget of results.
_END_OVERHEAD = 256


class Try:
    """A try that this worker has begun, and has not yet ended. Only its `attempt` goes to the job's process."""

    #: The name of the task and its number of tries, once the job's process has found the task.
    task = ""
    tries = 0
    #: Whether the job was canceled while it ran.
    is_stopped = False
    #: How long it has taken, if its process has measured that.
    seconds: float | None = None

    def __init__(self, claim: Claim, attempt: Attempt) -> None:
        self.attempt = attempt
        #: How the job was taken. More follow if the worker loses its lease, and is offered the job again.
        self.claims = [claim]

    @functools.cached_property
    def record(self) -> dict[str, Any]:
        """The entry of this try in the job's history."""
        return {"worker": self.attempt.worker, "started": self.attempt.started}

    def note_start(self, task: str, tries: int) -> None:
        """Note that the job's process has found the task."""
        self.task = task
        self.tries = tries

    def duration(self) -> float:
        """Return the seconds from its start to its end."""
        return time.time() - self.attempt.started if self.seconds is None else self.seconds

    def restart(self) -> None:
        """Note that this try begins again, because its process has died."""
        self.attempt = self.attempt._replace(started=time.time())
        self.record["started"] = self.attempt.started

    def is_final(self, outcome: Outcome) -> bool:
        """Return whether the job fails for good with an outcome."""
        return outcome.kind == "given up" or (outcome.kind == "failed" and self.attempt.number >= self.tries)

    def outcome_to_store(self, outcome: Outcome, delay: float) -> TryOutcome:
        """Return an outcome as the queue's machine takes it. `delay` is the time until the job runs again."""
        if outcome.returned:
            return Returned(outcome.returned)
        if outcome.kind == "done":
            return Done(outcome.result) if outcome.result else Dropped(storable(outcome.reason))
        due = due_after(delay)
        if outcome.kind in ("failed", "given up"):
            brief = {name: value for name, value in self.record.items() if name != "trace"}
            records = (to_json(self.record), to_json(brief)) if self.is_final(outcome) else ()
            return Failed(storable(outcome.reason), due, self.is_final(outcome), *records)
        if outcome.forgets_children:
            return Postponed(due)
        if outcome.kind in ("unknown", "not started") or not self.tries:
            return NotStarted(due, storable(outcome.reason))
        return Interrupted(due)

    def history(self, other_bytes: int = 0) -> bytes:
        """Return the tries so far as JSON. If a request cannot hold them and `other_bytes`, tracebacks are left out."""
        tries = [*self.attempt.history, self.record]
        history = to_json(tries)
        if len(history) + other_bytes > _END_MAX:
            history = to_json([record | {"trace": ""} for record in tries])
        return history if len(history) + other_bytes <= _END_MAX else to_json([self.record | {"trace": ""}])


#: A try, and how it has ended.
Ending = tuple[Try, Outcome]


def size_of(end: TryEnd) -> int:
    """Return about the bytes of an end."""
    outcome = end.outcome
    size = len(end.history) + _END_OVERHEAD
    if isinstance(outcome, Done):
        return size + len(outcome.result)
    return size + len(outcome.last_try) + 4 * len(outcome.reason) if isinstance(outcome, Failed) else size
