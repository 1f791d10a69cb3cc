"""A job on its way into the store, and what keeps the results of its arguments. Nothing here waits."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from coterie._cluster.client.cores import STEPS_MAX, Compare, Step
from coterie._cluster.recipes.queues.backlog import REQUEST_MAX, Layout, StoredItem, rules_of, with_rules
from coterie.exceptions import TaskError
from coterie.tasks._states import JobState, moved_outcome, stored_outcome

#: The most jobs that one job may have among its arguments, and the most children of one try that a retry recognizes.
ARGUMENTS_MAX = 10_000
# An upper estimate of the bytes that a step needs besides its key and its value.
_STEP_OVERHEAD = 256


class NewJob(NamedTuple):
    """A job that is about to be stored."""

    item: StoredItem
    #: The jobs among its arguments whose results nothing keeps yet.
    arguments: frozenset[str] = frozenset()
    #: With ``key=``: the start of the ids of all jobs that have that key.
    group: str = ""
    unique_for: float | None = None
    #: The key in which its parent records it, if a retry should find it.
    record: bytes = b""
    #: The key of its item, if it has been held for a transaction and is now released.
    replaces: bytes | None = None

    @property
    def id(self) -> str:
        """Its id."""
        return self.item.name.decode()

    @property
    def parent(self) -> str:
        """The id of the job that records it."""
        return self.record.rpartition(b"/")[2].partition(b".")[0].decode()

    def with_rules(self, keys: Layout, **rules: object) -> NewJob:
        """Return this job with further rules."""
        item = self.item
        value = with_rules(item.value, rules_of(item.value) | rules)
        return self._replace(item=item._replace(key=keys.item_prefixes[1] + item.name, value=value))


class Pins:
    """Builds the writes that keep the outcomes of some jobs, from what is known of those jobs.

    A job that has not ended gets its key ``needed/``, on condition that this is still so. The outcome of any other is copied.
    """

    def __init__(self, keys: Layout, ids: Collection[str]) -> None:
        self._keys = keys
        # For each job that is not known to have ended, a key that shows this. And the outcomes of the others.
        self._live = {id: keys.tickets + id.encode() for id in ids}
        self._ended: dict[str, bytes] = {}
        # For each job that another one stands for, the id of that one.
        self._moved: dict[str, str] = {}

    def all(self) -> list[str]:
        """Return the ids of all jobs, sorted."""
        return sorted([*self._live, *self._ended])

    def live(self, ids: Sequence[str] | None = None) -> list[str]:
        """Return those of some jobs, by default all, that are not known to have ended."""
        return [id for id in (self._live if ids is None else ids) if id in self._live]

    def keep_only(self, ids: Collection[str]) -> None:
        """Forget all other jobs."""
        ids = {*ids, *(self._moved[id] for id in ids if id in self._moved)}
        self._live = {id: key for id, key in self._live.items() if id in ids}
        self._ended = {id: outcome for id, outcome in self._ended.items() if id in ids}

    def note(self, id: str, state: JobState) -> None:
        """Note the state of a job. Raise `TaskError` if it is unknown."""
        if state.status == "unknown":
            raise TaskError(
                f"the job {id} cannot be an argument, because its result is gone or it was discarded: "
                "pass it on sooner, or raise result_ttl or result_budget"
            )
        del self._live[id]
        if state.item is None:
            self._ended[id] = stored_outcome(state)
            return
        if (other := state.item.name.decode()) != id:
            self._ended[id] = moved_outcome(other)
            self._moved[id] = other
            self._ended.pop(other, None)
        self._live[other] = state.item.key

    def resolved(self, job: NewJob) -> NewJob:
        """Return a job that also waits for those that stand for its arguments."""
        others = [other for id, other in self._moved.items() if id in job.arguments]
        if not others:
            return job
        return job.with_rules(
            self._keys, needs=[*dict.fromkeys([*rules_of(job.item.value)["needs"], *others])]
        )

    def transaction(
        self, ids: Sequence[str], besides: Sequence[Step] = ()
    ) -> tuple[list[Compare], list[Step]]:
        """Return the conditions and the steps for some of the jobs, without keys that other steps write."""
        conditions: list[Compare] = [("version", ">", self._live[id], False, 0) for id in self.live(ids)]
        steps: list[Step] = [
            ("put", self._keys.needed(id), b"")
            if id in self._live
            else ("put", self._keys.outcome(id), self._ended[id])
            for id in ids
        ]
        written = {step[1] for step in besides}
        return conditions, [step for step in steps if step[1] not in written]


def check_unreturned(parent: JobState) -> None:
    """Raise `TaskError` if a job has forgotten its children, so that a try which is still running would repeat them."""
    if parent.item is None or "returned" in rules_of(parent.item.value):
        raise TaskError(
            f"this try enqueues no more jobs, because its worker was taken for lost, and the job {parent.job} has ended without it"
        )


def size_of_steps(steps: Sequence[Step]) -> int:
    """Return an upper estimate of the bytes of some steps."""
    return sum(
        len(step[1]) + _STEP_OVERHEAD + (len(step[2]) if isinstance(step[2], bytes) else 0) for step in steps
    )


def fits(conditions: Sequence[Compare], steps: Sequence[Step]) -> bool:
    """Return whether one request can hold a transaction."""
    return max(len(conditions), len(steps)) <= STEPS_MAX and size_of_steps(steps) <= REQUEST_MAX - 64 * 1024
