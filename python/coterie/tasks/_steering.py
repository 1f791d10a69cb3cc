"""Cancels and retries jobs, together with the jobs that depend on them."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import Step
from coterie._cluster.recipes.queues.backlog import StoredItem, rules_of, unchanged, with_rules
from coterie._cluster.recipes.queues.enqueue_listeners import note_enqueued
from coterie._cluster.recipes.queues.queues_sync import consumer_of
from coterie._cluster.recipes.queues.scheduling import Links
from coterie._cluster.recipes.queues.survey import QueueSurvey
from coterie.exceptions import QuotaError
from coterie.tasks._endings import rewriting
from coterie.tasks._records import encode_record
from coterie.tasks._states import CANCELED

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore

# Seconds for which a worker can find the request to stop a job. One that is away for so long has lost the job.
_STOP_TTL = 3600.0

LinkFinder = Callable[[str], Links]


def link_finder(store: JobStore) -> LinkFinder:
    """Return a function that tells what depends on a job. It may not see what happens after its first call."""
    context = context_of(store.client)
    return QueueSurvey(context.core, store.keys, context.timeout).links


def cancel(store: JobStore, job: str, *, running: bool) -> bool:
    """Cancel a job, those that need it, and the job that it has returned. Return whether it is canceled."""
    is_canceled, job, returned = _cancel_one(store, job, running=running)
    if is_canceled:
        cancel_relatives(store, job, returned, link_finder(store), running=running)
    return is_canceled


def cancel_relatives(
    store: JobStore, job: str, returned: list[str], links: LinkFinder, *, running: bool = False
) -> None:
    """Cancel the jobs that need a canceled job, and the job that it has returned. A worker would do the first, later."""
    seen = {job}
    pending = [*returned, *_dependents(store, job, links)]
    while pending:
        if (job := pending.pop()) not in seen:
            seen.add(job)
            is_canceled, job, returned = _cancel_one(store, job, running=running)
            pending += [*returned, *_dependents(store, job, links)] if is_canceled else []


def _dependents(store: JobStore, job: str, links: LinkFinder) -> list[str]:
    return links(job).dependents if store.keys.needed(job) in store.client.kv else []


def _cancel_one(store: JobStore, job: str, *, running: bool) -> tuple[bool, str, list[str]]:
    """Return whether a job is canceled, the id of the job that stands for it, and the job that it has returned."""
    while True:
        state = store.read(job)
        if (item := state.item) is None or state.status == "failed":
            return state.status == "canceled", state.job, []
        rules = rules_of(item.value)
        if state.status == "waiting":
            if remove_canceled(store, item):
                return True, state.job, rules["needs"] if "returned" in rules else []
        elif "canceled" in rules:
            return True, state.job, []
        elif not running or store.keys.profile(item.consumer) not in store.client.kv:  # a worker of 0.10.0
            return False, state.job, []
        elif _ask_to_stop(store, item):
            return True, state.job, []


def remove_canceled(store: JobStore, item: StoredItem, progress: bytes = b"") -> bool:
    """Replace an item with the keys of a canceled job, unless it has changed. In a full store, only remove it."""
    with contextlib.suppress(QuotaError):
        return store.producer().add([unchanged(item)], cancellation(store, item, progress))
    return store.producer().add([unchanged(item)], store.keys.removal(item))


def cancellation(store: JobStore, item: StoredItem, progress: bytes) -> list[Step]:
    """Return the steps that replace an item with the keys of a canceled job."""
    job = item.name.decode()
    steps = store.keys.removal(item)
    if store.keys.needed(job) in store.client.kv:  # if it is needed only from now on, its other key tells
        steps.append(("put", store.keys.outcome(job), CANCELED))
    if "canceled" in rules_of(item.value):
        steps.append(("delete", store.key("stop", job), False))
    unique = store.keys.unique(item.group)
    if item.group and store.client.kv.get(unique) == item.name:
        steps.append(("delete", unique, False))
    record = encode_record("canceled", item.value, item.tries, (item.started, time.time()), "", progress)
    with contextlib.suppress(QuotaError):
        steps.append(store.step_to_keep("canceled", job, b""))
        steps.append(store.step_to_keep("record", job, record))
    return steps


def _ask_to_stop(store: JobStore, item: StoredItem) -> bool:
    """Mark a running job as canceled. It stays with its worker, which can now end it in no other way."""
    value = with_rules(item.value, rules_of(item.value) | {"canceled": True})
    stop: Step = "put", store.key("stop", item.name.decode()), b"", _STOP_TTL
    return store.commit([unchanged(item)], [*rewriting(store, item, value), stop])[0]


def discard(store: JobStore, job: str) -> bool:
    """Delete a failed job. Return False if it has not failed. `delete_garbage` should follow the last call."""
    if (failure := _failure_of(store, job)) is None:
        return False
    if is_deleted := store.commit([unchanged(failure)], store.keys.discarding(failure))[0]:
        consumer_of(store.queue).release_keys([failure])
    return is_deleted


def retry(store: JobStore, job: str) -> bool:
    """Enqueue a failed job again, with those for which it has failed and vice versa. Return False if it has not failed."""
    if (failure := _failure_of(store, job)) is None:
        return False
    # Its causes first, or a worker would fail it again.
    revived = [each.name.decode() for each in _with_causes(store, failure) if _revive(store, each)]
    is_retried = failure.name.decode() in revived
    # A dependent may fail until its argument is revived, so a copy of the queue is read again after each change.
    count = 0
    while count < len(revived):
        count = len(revived)
        links = link_finder(store)
        for each in revived:  # it grows
            revived += _revive_dependents(store, each, links)
    return is_retried


def _with_causes(store: JobStore, failure: StoredItem) -> list[StoredItem]:
    """Return a failure and the failures that it follows from, each after its own causes."""
    ordered: list[StoredItem] = []
    seen = {failure.name.decode()}
    pending = [(failure, _unrun_for(failure))]
    while pending:
        _, needs = pending[-1]
        if not needs:
            ordered.append(pending.pop()[0])
        elif (job := needs.pop()) not in seen:
            seen.add(job)
            if (entry := store.client.kv.entry(store.keys.failed + job.encode())) is not None:
                pending.append((item := StoredItem.of(entry), _unrun_for(item)))
    return ordered


def _unrun_for(failure: StoredItem) -> list[str]:
    """Return the jobs whose failure would have failed this one. With `allow_failures`, it has failed by itself."""
    rules = rules_of(failure.value)
    return [] if "allow_failures" in rules else rules.get("needs", [])


def _revive_dependents(store: JobStore, job: str, links: LinkFinder) -> list[str]:
    names = links(job).revivable if store.keys.needed(job) in store.client.kv else []
    failures = filter(None, (_failure_of(store, name) for name in names))
    return [each.name.decode() for each in failures if _unrun_for(each) and _revive(store, each)]


def _failure_of(store: JobStore, job: str) -> StoredItem | None:
    state = store.read(job)
    return state.item if state.status == "failed" else None


def _revive(store: JobStore, failure: StoredItem) -> bool:
    item = store.keys.revived(failure)
    note_enqueued(store.keys, [item.name.decode()])
    return store.producer().add([unchanged(failure)], store.keys.revival(failure, item))
