"""Decides what a worker does with a job that has rules: it reads the results of its arguments, or ends it unrun.

A job that has returned another is a *forwarder*. In a loop, two forwarders in a row become one, so that it takes
constant space.
"""

from __future__ import annotations

import logging
import time
from math import inf
from typing import Any, NamedTuple

from coterie._cluster.client.cores import Compare, Step
from coterie._cluster.recipes.queues.backlog import (
    DEPENDS_ON,
    Return,
    Rewrite,
    StoredItem,
    due_after,
    rules_of,
    task_of,
    unchanged,
    with_rules,
)
from coterie._cluster.recipes.queues.choosers_sync import CopyChooser
from coterie._cluster.recipes.queues.queues_sync import WorkQueue, consumer_of
from coterie._cluster.recipes.queues.scheduling import Links
from coterie.exceptions import QuotaError
from coterie.tasks import _endings as endings, _steering as steering
from coterie.tasks._events import escape_line
from coterie.tasks._running import Outcome
from coterie.tasks._states import JobState, as_argument, is_running, state_of_outcome, why_no_result
from coterie.tasks._store import JobStore
from coterie.tasks._values import decoded, depth_in

_log = logging.getLogger("coterie.tasks")
# Seconds until a job is looked at again, if nothing would wake it.
_RECHECK = 1.0
# Jobs with at most this many ancestors are merged only into a job of their own task.
_DEPTH_MAX = 32


class Cancel(NamedTuple):
    """Says that a job is to be canceled."""

    #: The end of the sentence "the job is canceled, because".
    reason: str


#: The outcomes of a job's arguments if it is to run, the outcome that it takes over, or how it ends or waits.
Verdict = dict[str, bytes] | Outcome | Cancel | Return | Rewrite


class Chores:
    """Looks at the jobs with rules that a worker has taken."""

    def __init__(self, store: JobStore, queue: WorkQueue) -> None:
        self._store = store
        self._keys = store.keys
        self._consumer = consumer_of(queue)

    def decide(self, item: StoredItem, rules: dict[str, Any]) -> Verdict:
        """Return what becomes of a taken job."""
        if "canceled" in rules:
            return Cancel("it was asked to stop")
        if item.tries == 1 and rules.get("expires", inf) <= time.time():
            return Cancel("it has expired")
        if "returned" in rules:
            return self._follow(item, rules)
        if "handles" in rules:
            return self._failed_call(item, rules)
        return self._gather(item, rules)

    def links(self, job: str, revision: int) -> Links:
        """Return what depends on a job, as of a revision that has changed the queue, or later."""
        if isinstance(chooser := self._consumer.chooser.current, CopyChooser):
            return chooser.links(job, revision)
        return steering.link_finder(self._store)(job)

    # Arguments

    def _gather(self, item: StoredItem, rules: dict[str, Any]) -> Verdict:
        states = self._read(rules.get("needs", []))
        allows_failures = "allow_failures" in rules
        for job, state in states.items():
            if state.status == "canceled":
                return Cancel(f"{DEPENDS_ON}{job}, which was canceled")
        for state in () if allows_failures else sorted(states.values(), key=lambda it: it.status != "failed"):
            if not state.result and state.status != "waiting":
                return self._fail_for(item, state)
        is_waiting = any(state.status == "waiting" for state in states.values())
        if is_waiting or (item.consumer and not is_running(item)):
            # An argument was retried just now, or stands for a job of which the scheduler does not know. As a chore,
            # this job was taken without regard to its limits.
            waiting = item.untried()._replace(due=due_after(_RECHECK if is_waiting else 0.0))
            if is_running(item):
                return Return(waiting)
            value = with_rules(item.value, rules | {"writes": rules.get("writes", 1) + 2})
            return Rewrite(endings.rewriting(self._store, waiting, value), Return(waiting))
        return {job: as_argument(job, state) for job, state in states.items()}

    def _read(self, jobs: list[str]) -> dict[str, JobState]:
        outcomes = self._store.read_values([self._keys.outcome(job) for job in jobs])
        states = [
            None if it is None else state_of_outcome(job, it, 0)
            for job, it in zip(jobs, outcomes, strict=True)
        ]
        return {
            job: state or self._store.read(job, tells_running=False)
            for job, state in zip(jobs, states, strict=True)
        }

    def _failed_call(self, item: StoredItem, rules: dict[str, Any]) -> dict[str, bytes]:
        """Return the failed job for a handler that does not contain it, unless it was discarded."""
        if decoded(item.value)["failure"]["call"] is not None:
            return {}
        failed = self._store.read(rules["handles"], tells_running=False).item
        return {} if failed is None else {rules["handles"]: failed.value}

    def _fail_for(self, item: StoredItem, state: JobState) -> Return | Rewrite:
        cause = state.item
        if cause is not None and cause.consumer.startswith(DEPENDS_ON):
            reason = cause.consumer  # it names the first failure
        else:
            task = "" if cause is None else f" of {task_of(cause.value)}"
            reason = f"{DEPENDS_ON}{state.job}{task}, which {why_no_result(state)}"
        return self._fail(item, reason, cause)

    def _fail(self, item: StoredItem, reason: str, cause: StoredItem | None) -> Return | Rewrite:
        name = escape_line(task_of(item.value))
        _log.warning("%s %s has failed, because %s", name, item.name.decode(), escape_line(reason))
        last_try = {"started": rules_of(item.value).get("started"), "finished": time.time()}
        return endings.failure(self._store, item.untried(), reason, last_try, cause)

    # Forwarders

    def _follow(self, item: StoredItem, rules: dict[str, Any]) -> Verdict:
        [returned] = rules["needs"]
        state = self._read([returned])[returned]
        if state.status == "canceled":
            return Cancel(f"it has returned the job {returned}, which was canceled")
        if state.status == "done":
            return Outcome("done", state.dropped, result=state.result)
        if state.item is None or state.status == "failed":
            return self._fail_for(item, state)
        if state.job != returned:
            forwarding = endings.forwarding(self._store, item.untried(), state.job, rules["started"])
            return forwarding._replace(fallback=self._later(item))
        # This is checked after the forwarder was stored, so that of two jobs that return each other, one sees the other.
        links, pin = self._links_of(item)
        if links.waits_for_itself:
            return self._fail(item, f"it has returned the job {returned}, which waits for it", None)
        checked = with_rules(item.value, rules | {"returned": "checked"})
        return (
            self._merge_with_returned(item, state.item)
            or self._merge_with_dependent(item, links, pin)
            or Rewrite(endings.rewriting(self._store, item.untried(), checked), self._later(item))
        )

    def _merge_with_returned(self, item: StoredItem, returned: StoredItem) -> Rewrite | None:
        if "returned" not in rules_of(returned.value):
            return None
        links, pin = self._links_of(returned)
        if links.has_others or links.dependents != [item.name.decode()]:
            return None
        steps = self._merging(item.untried(), returned, "unchecked")
        return Rewrite(steps, self._later(item), [unchanged(returned), pin]) if steps else None

    def _merge_with_dependent(self, item: StoredItem, links: Links, pin: Compare) -> Rewrite | None:
        if links.has_others or len(links.dependents) != 1:
            return None
        entry = self._store.client.kv.entry(self._keys.item_prefixes[1] + links.dependents[0].encode())
        if entry is None or rules_of((dependent := StoredItem.of(entry)).value).get("returned") is None:
            return None
        free = dependent.untried() if dependent.consumer else dependent
        steps = self._merging(free, item, rules_of(dependent.value)["returned"])
        return Rewrite(steps, self._later(item), [unchanged(dependent), pin]) if steps else None

    def _merging(self, first: StoredItem, second: StoredItem, stage: str) -> list[Step]:
        """Return the steps that let a forwarder stand for the forwarder that it has returned; none if both must stay."""
        # A job of another task has its own record and its own handler, unless so many come before it that this is a loop.
        is_step_of_loop = depth_in(second.value) > _DEPTH_MAX and not endings.has_handler(self._store, second)
        if task_of(second.value) != task_of(first.value) and not is_step_of_loop:
            return []
        rules = rules_of(first.value) | {"needs": rules_of(second.value)["needs"], "returned": stage}
        try:
            move = self._store.step_to_move(second.name.decode(), first.name.decode())
        except QuotaError:
            return []
        return [
            *endings.rewriting(self._store, first, with_rules(first.value, rules)),
            *self._keys.removal(second),
            move,
        ]

    def _links_of(self, item: StoredItem) -> tuple[Links, Compare]:
        """Return what depends on a job, and the condition that no further job comes to need it."""
        job = item.name.decode()
        entry = self._store.client.kv.entry(key := self._keys.needed(job))
        revision = 0 if entry is None else entry.mod_revision
        return self.links(job, max(item.revision, revision)), ("mod_revision", "==", key, False, revision)

    @staticmethod
    def _later(item: StoredItem) -> Return:
        return Return(item.untried()._replace(due=due_after(_RECHECK)))
