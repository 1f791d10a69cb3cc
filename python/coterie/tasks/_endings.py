"""The transactions with which a worker ends a job in another way than by a result. Nothing here is committed."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from coterie._cluster.client.cores import OUTAGES, Compare, Step
from coterie._cluster.recipes.queues.backlog import (
    REQUEST_MAX,
    Return,
    Rewrite,
    StoredItem,
    due_after,
    rules_of,
    task_of,
    unchanged,
    with_rules,
)
from coterie._cluster.recipes.queues.enqueue_listeners import note_enqueued
from coterie.exceptions import RequestError
from coterie.tasks._values import encode_handler, handler_name, to_json

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore

# The largest job that its handler's job contains. The handler of a larger one reads it from the failure.
_CALL_MAX = REQUEST_MAX // 3


def failure(
    store: JobStore, item: StoredItem, reason: str, last_try: dict[str, Any], cause: StoredItem | None = None
) -> Return | Rewrite:
    """Return the end of a job that fails for good, with its handler. `cause` is the failure that it follows from."""
    keys = store.keys
    job = item.name.decode()
    failed = item.failed(reason)
    trace: Step = "put", keys.traces + item.name, to_json(last_try)
    handler = handler_name(task_of(item.value)) if has_handler(store, item) else None
    if handler is None and cause is None:
        with contextlib.suppress(RequestError, *OUTAGES):  # the failure still has its reason
            store.reserve(len(to_json(last_try)))
            store.write([trace])
        return Return(failed, has_failed=True)
    steps = [*keys.failing(failed), trace]
    conditions: list[Compare] = []
    # These notes tell a lost worker that its success comes too late.
    if handler is not None:
        call = item.value if len(item.value) <= _CALL_MAX else b""
        value = encode_handler(handler, job, failed.tries, failed.consumer, last_try, call)
        new = keys.new_item(value, item.priority, 0.0, keys.item_prefixes[1])
        note_enqueued(keys, [new.name.decode()])
        steps += [*keys.addition(new), ("put", keys.note(job, "final"), b"")]
    if cause is not None:
        # After a retry of the cause, nothing would revive this job.
        conditions.append(unchanged(cause))
        steps.append(("put", keys.note(cause.name.decode(), "final"), b""))
    return Rewrite(steps, Return(failed, has_failed=True), conditions)


def has_handler(store: JobStore, item: StoredItem) -> bool:
    """Return whether a job's failure has a handler. A job that has returned another may come to any worker."""
    task = task_of(item.value)
    if task in store.tasks:
        return store.handler_of(task) is not None
    return bool(rules_of(item.value).get("has_handler"))


def postponement(store: JobStore, item: StoredItem, delay: float, *, has_children: bool) -> Return | Rewrite:
    """Return the end of a try that has raised `Postpone`. The job has started, and its next run enqueues anew."""
    later = item.untried()._replace(due=due_after(delay))
    rules = rules_of(item.value)
    if not (has_children or "expires" in rules):
        return Return(later)
    rules.pop("expires", None)
    value = with_rules(item.value, rules) if item.key.startswith(store.keys.item_prefixes[1]) else item.value
    steps: list[Step] = [("put", item.key, later._replace(value=value).record())]
    steps.append(("delete", store.keys.child(item.name.decode(), ""), True))
    return Rewrite(steps, Return(later))


def forwarding(store: JobStore, item: StoredItem, returned: str, started: float | None) -> Rewrite:
    """Return the end of a try whose function has returned a job. From now on, the item only waits for that one."""
    rules = {name: rule for name, rule in rules_of(item.value).items() if name == "unique_until"}
    rules |= {
        "needs": [returned],
        "returned": "unchecked",
        "started": started,
        "has_handler": has_handler(store, item),
    }
    steps = rewriting(
        store, item._replace(due=0.0, consumer=""), with_rules(item.value, rules, keeps_line=False)
    )
    note: Step = "put", store.keys.note(item.name.decode(), "returned"), b""
    reason = f"the store has no room to record that it has returned the job {returned}"
    return Rewrite(
        [*steps, ("put", store.keys.needed(returned), b""), note],
        Return(item.failed(reason), has_failed=True),
    )


def rewriting(store: JobStore, item: StoredItem, value: bytes) -> Sequence[Step]:
    """Return the steps that give an item a value with rules. That moves it to where workers of 0.10.0 do not look."""
    key = store.keys.item_prefixes[1] + item.name
    steps: list[Step] = [("put", key, item._replace(value=value).record())]
    return steps if key == item.key else [*steps, ("delete", item.key, False)]
