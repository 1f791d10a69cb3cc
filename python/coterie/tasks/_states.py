"""The state of a job, and what a caller gets from it."""

from __future__ import annotations

from typing import Literal, NamedTuple

from coterie._cluster.recipes.queues.backlog import StoredItem
from coterie.exceptions import TaskError
from coterie.tasks._values import decode_result

JobStatus = Literal["waiting", "running", "done", "failed", "canceled", "unknown"]

_NO_RESULT = {
    "done": "is done, but its result cannot be stored: ",
    "failed": "has failed: ",
    "canceled": "was canceled",
    "unknown": "is unknown: its result has expired or was evicted, its failure was retried or discarded, or the store was full when it ended",
}


class JobState(NamedTuple):
    """A job as of one revision."""

    status: JobStatus
    revision: int
    #: The job's item in the work queue, if the job is waiting, running or failed.
    item: StoredItem | None = None
    #: The result of a job that is done, encoded.
    result: bytes = b""
    #: Why a job that is done has no result.
    dropped: str = ""


def result_of(job: str, state: JobState) -> object:
    """Return the result of a job that has ended, or raise `TaskError`."""
    if not state.result:
        reason = state.item.consumer if state.item else state.dropped
        raise TaskError(f"the job {job} {_NO_RESULT[state.status]}{reason}")
    try:
        return decode_result(state.result)
    except ValueError as error:
        raise TaskError(f"the job {job} is done, but {error}") from error
