"""The state of a job, and what a caller gets from it."""

from __future__ import annotations

from typing import Literal, NamedTuple

from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie.exceptions import TaskError
from coterie.tasks._values import decode_result

JobStatus = Literal["waiting", "running", "done", "failed", "canceled", "unknown"]

# The outcome of a job is its result, or begins with one of these, as no result does.
CANCELED = b"!canceled"
_DROPPED = b"!dropped "
_MOVED = b"!moved "
#: In the arguments of an `Attempt`, this precedes the message of a `TaskError`.
ERROR = b"!"

_NO_RESULT = {
    "done": "is done, but its result cannot be stored: ",
    "failed": "has failed: ",
    "canceled": "was canceled",
    "unknown": "is unknown: its result has expired or was evicted, its failure was discarded, or the store was full when it ended",
}


class JobState(NamedTuple):
    """A job as of one revision."""

    #: The id of the job, or of the one that stands for it.
    job: str
    status: JobStatus
    revision: int
    #: The job's item in the work queue, if the job is waiting, running or failed.
    item: StoredItem | None = None
    #: The result of a job that is done, encoded.
    result: bytes = b""
    #: Why a job that is done has no result.
    dropped: str = ""


def is_running(item: StoredItem) -> bool:
    """Return whether the consumer that has taken an item runs its function. For a chore, it does not."""
    return item.started is not None or not item.key.endswith(b"+/item/" + item.name)


def stored_outcome(state: JobState) -> bytes:
    """Return the outcome of a job that is done or canceled."""
    return CANCELED if state.status == "canceled" else state.result or dropped_outcome(state.dropped)


def dropped_outcome(reason: str) -> bytes:
    """Return the outcome of a job whose result cannot be stored."""
    return _DROPPED + reason[:300].encode(errors="backslashreplace")


def moved_outcome(job: str) -> bytes:
    """Return the outcome of a job for which another one stands."""
    return _MOVED + job.encode()


def moved_to(outcome: bytes) -> str | None:
    """Return the job in the result of `moved_outcome`."""
    return outcome[len(_MOVED) :].decode() if outcome.startswith(_MOVED) else None


def state_of_outcome(job: str, outcome: bytes, revision: int) -> JobState | None:
    """Return the state of a job that has ended; None if another one stands for it."""
    if outcome == CANCELED:
        return JobState(job, "canceled", revision)
    if outcome.startswith(_DROPPED):
        return JobState(job, "done", revision, dropped=outcome[len(_DROPPED) :].decode())
    return None if outcome.startswith(_MOVED) else JobState(job, "done", revision, result=outcome)


def why_no_result(state: JobState) -> str:
    """Return the end of a sentence about a job that has ended without a result."""
    return _NO_RESULT[state.status] + (state.item.consumer if state.item else state.dropped)


def as_argument(job: str, state: JobState) -> bytes:
    """Return what a job that has ended gives to one that runs."""
    return state.result or ERROR + f"the job {job} {why_no_result(state)}".encode(errors="backslashreplace")


def result_of(job: str, state: JobState) -> object:
    """Return the result of a job that has ended, or raise `TaskError`."""
    if not state.result:
        raise TaskError(f"the job {job} {why_no_result(state)}")
    try:
        return decode_result(state.result)
    except ValueError as error:
        raise TaskError(f"the job {job} is done, but {error}") from error
