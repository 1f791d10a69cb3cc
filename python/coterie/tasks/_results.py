"""Stores what remains of a job that has succeeded: its result, its record, and the history of its tries."""

from __future__ import annotations

import contextlib
import json
import logging
import threading
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from coterie._cluster.client.cores import OUTAGES, STEPS_MAX, Compare, Step
from coterie._cluster.recipes.queues.backlog import (
    Rewrite,
    StoredItem,
    rules_of,
    unchanged,
)
from coterie._cluster.recipes.queues.items import stored_item_of
from coterie._cluster.recipes.queues.queues_sync import WorkItem, end_item
from coterie.exceptions import (
    LockLostError,
    QuotaError,
    RequestError,
    StoppedError,
)
from coterie.tasks import _endings as ends
from coterie.tasks._events import (
    escape_line,
)
from coterie.tasks._records import encode_record
from coterie.tasks._running import Outcome
from coterie.tasks._states import dropped_outcome
from coterie.tasks._store import JobStore
from coterie.tasks._values import to_json

if TYPE_CHECKING:
    from coterie.tasks._settling import Try

_log = logging.getLogger("coterie.tasks")
#: The retry interval during an outage, in seconds.
INTERVAL = 1.0
# The most starts of tries that one request stores.
_STARTS_MAX = STEPS_MAX // 4


class Results:
    """The results of one queue's jobs. After `aborted` is set, it no longer waits for the end of an outage."""

    def __init__(self, store: JobStore, aborted: threading.Event) -> None:
        self._store = store
        self._aborted = aborted

    def values_to_keep(self, current: Try, outcome: Outcome) -> list[tuple[str, bytes, float]]:
        """Return the keys to store when a job is removed, each with its value and its lifetime. The result is first."""
        store = self._store
        job = current.attempt.job
        values = [(store.key("result", job), outcome.result, current.result_ttl)]
        if store.keeps_history:
            values.append(
                (store.key("history", job), _encode_history(current, is_last=True), store.result_ttl)
            )
        else:
            values.append((store.key("record", job), _encode_record(current, outcome), current.result_ttl))
        return values

    def finish(self, item: WorkItem, current: Try, outcome: Outcome) -> None:
        """Store a result and remove its job, in spite of a full store, an outage, or the loss of the item."""
        store = self._store
        job = current.attempt.job
        result: bytes | None = b""
        while True:
            try:
                self.keep_history(current, is_last=True)
                result = self._keep_result(stored_item_of(item), current, outcome)
                break
            except OUTAGES:
                if self._aborted.wait(INTERVAL):
                    break
        if result is None:
            if not current.is_chore:
                _log.warning(
                    "%s has succeeded too late: it was canceled, or others have acted on its failure", job
                )
            item.postpone(0)  # its item has changed, so this fails
            return
        # If no job needs this key, it is garbage.
        kept: list[Step] = [("put", store.keys.outcome(job), result)] if result else []
        removal = store.keys.removal(stored := stored_item_of(item))
        try:
            end_item(Rewrite([*removal, *kept], None), item)
        except LockLostError:
            # The job succeeded, but an outage made the queue count this try as failed. Remove the job so that it is not
            # retried, and delete any record of its failure.
            prefixes = *store.keys.item_prefixes, store.keys.tickets, store.keys.failed, store.keys.traces
            with contextlib.suppress(QuotaError):
                store.write(kept)
            store.write([("delete", prefix + stored.name, False) for prefix in prefixes])

    def _keep_result(self, item: StoredItem, current: Try, outcome: Outcome) -> bytes | None:
        """Store a job's result, or why it has none. Return its outcome; None if it is too late for a success."""
        store = self._store
        job = current.attempt.job
        # The second conditions are for a job that a client of 0.10.0 has retried, which leaves the note of its failure.
        choices = [[unchanged(item)]] if current.is_chore else [self._is_in_time(job), [unchanged(item)]]
        if (conditions := next((each for each in choices if store.commit(each, [])[0]), None)) is None:
            return None
        if not store.keeps_history:
            with contextlib.suppress(QuotaError):
                store.keep("record", job, _encode_record(current, outcome))
        reason = outcome.reason
        if not reason:
            try:
                is_stored, *_ = store.commit(
                    conditions, [store.step_to_keep("result", job, outcome.result, current.result_ttl)]
                )
            except (*OUTAGES, StoppedError):
                raise
            except RequestError as error:
                reason = str(error)
            else:
                return outcome.result if is_stored else None
        _log.warning("the result of %s is dropped: %s", job, escape_line(reason))
        # The job is done even without this key, because finishing a job frees space in the store.
        with contextlib.suppress(RequestError):
            store.keep("dropped", job, reason[:300].encode(errors="backslashreplace"))
        return dropped_outcome(reason)

    def _is_in_time(self, job: str) -> list[Compare]:
        """Return the conditions that a job was not canceled, and that nobody has acted on its failure."""
        store = self._store
        keys = store.key("stop", job), store.key("canceled", job), store.keys.note(job, "final")
        return [("version", "==", key, False, 0) for key in keys]

    def forward(self, item: WorkItem, current: Try, outcome: Outcome) -> None:
        """Let a job wait for the job that it has returned, also if an outage has made the queue count the try as failed."""
        store = self._store
        started = current.attempt.started
        try:
            end_item(ends.forwarding(store, stored_item_of(item), outcome.returned, started), item)
        except LockLostError:
            state = store.read(job := current.attempt.job)
            if state.item is None or state.job != job or "returned" in rules_of(state.item.value):
                raise
            steps = [*ends.forwarding(store, state.item, outcome.returned, started).steps]
            steps += [("delete", store.keys.traces + state.item.name, False)]
            if not store.producer().add([unchanged(state.item), *self._is_in_time(job)], steps):
                raise

    # Histories

    def history(self, job: str, number: int) -> list[dict[str, Any]]:
        """Return the tries before try `number`. Those whose record is lost are empty."""
        if not self._store.keeps_history:
            return []
        tries = []
        with contextlib.suppress(*OUTAGES):
            history = self._store.client.kv.get(self._store.key("history", job))
            tries = json.loads(history or "{}").get("tries", [])
        return [*tries, *[{}] * number][: number - 1]

    def store_starts(self, tries: Sequence[Try]) -> None:
        """Add running tries to the histories of their jobs."""
        if not self._store.keeps_history:
            return
        for at in range(0, len(tries), _STARTS_MAX):
            batch = tries[at : at + _STARTS_MAX]
            try:
                self._store.commit([], [*map(self._history_step, batch)])
            except (RequestError, *OUTAGES):
                for each in batch:
                    self.keep_history(each)

    def _history_step(self, current: Try) -> Step:
        return self._store.step_to_keep(
            "history", current.attempt.job, _encode_history(current, is_last=False)
        )

    def keep_history(self, current: Try, *, is_last: bool = False) -> None:
        """Store a job's tries so far, if the store keeps them."""
        if not self._store.keeps_history:
            return
        job = current.attempt.job
        try:
            self._store.keep("history", job, _encode_history(current, is_last=is_last))
        except (RequestError, *OUTAGES) as error:
            if is_last and isinstance(error, OUTAGES):
                raise
            _log.warning("the history of %s is not stored: %s", job, error)


def _encode_record(current: Try, outcome: Outcome) -> bytes:
    attempt = current.attempt
    started = rules_of(attempt.value).get("started") if current.is_chore else attempt.started
    tries = attempt.number - current.is_chore
    return encode_record(
        "done", attempt.value, tries, (started, time.time()), current.last_error, outcome.progress
    )


def _encode_history(current: Try, *, is_last: bool) -> bytes:
    """Return the tries so far. After the last one, add the call, because the job's item is about to be deleted."""
    attempt = current.attempt
    tries = to_json([*attempt.history, current.record])
    return b'{"tries": %b, "job": %b}' % (tries, attempt.value if is_last else b"null")
