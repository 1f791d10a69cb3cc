"""Begins the tries of a worker, stores how they have ended, and decides when their jobs run again."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.client.threads import try_spawn
from coterie._cluster.recipes.caches.budgets import size_of
from coterie._cluster.recipes.followers_sync import persist
from coterie._cluster.recipes.queues.backlog import (
    REQUEST_MAX,
    ItemEnd,
    Return,
    Rewrite,
    StoredItem,
    rules_of,
    task_of,
)
from coterie._cluster.recipes.queues.items import count_as_try, return_later, stored_item_of
from coterie._cluster.recipes.queues.queues_sync import WorkItem, WorkQueue, consumer_of, end_item
from coterie._cluster.recipes.queues.workers import BATCH_MAX, BatchTaker, Result
from coterie.exceptions import (
    CompactedError,
    CoterieError,
    LockLostError,
    RequestError,
)
from coterie.tasks import _endings as ends, _steering as steering
from coterie.tasks._chores import Cancel, Chores, Verdict
from coterie.tasks._events import (
    Listener,
    TryEnd,
    error_of,
    escape_line,
    log_end,
    report_to_sentry,
)
from coterie.tasks._refusals import Refusals
from coterie.tasks._results import INTERVAL, Results
from coterie.tasks._running import LOST_WORKER, Outcome
from coterie.tasks._schedules import is_too_late
from coterie.tasks._store import Attempt, JobStore

_log = logging.getLogger("coterie.tasks")
#: Seconds after which the start of a try is stored. A shorter try needs only the write of its end.
START_DELAY = 0.01
# The most bytes of the ends of tries that one request stores.
_BATCH_BYTES_MAX = REQUEST_MAX // 2
# An upper estimate of the bytes that the end of a job needs besides its values.
_END_OVERHEAD = 1024


class Try:
    """A try that this worker has begun, and has not yet ended."""

    def __init__(self, settler: Settler, item: WorkItem, attempt: Attempt, result_ttl: float) -> None:
        self._settler = settler
        self.attempt = attempt
        #: The job's item. More follow if the worker loses its lease, and is offered the job again.
        self.items = [item]
        #: The name of the task and its number of tries, once the job's process has found the task.
        self.task = ""
        self.tries = 0
        #: Whether the previous try has ended with the loss of its worker.
        self.follows_loss = False
        #: Whether the job was taken only to end it, and whether it was canceled while it ran.
        self.is_chore = False
        self.is_stopped = False
        #: The job that its function has returned.
        self.returned = ""
        #: For how many seconds its result is kept.
        self.result_ttl = result_ttl
        #: Why the previous try has failed, if it has.
        self.last_error = ""
        #: The entry of this try in the job's history.
        self.record: dict[str, Any] = {"worker": attempt.worker, "started": attempt.started}

    def note_start(self, task: str, tries: int) -> None:
        """Note that the job's process has found the task."""
        self.task = task
        self.tries = tries
        if self.follows_loss:
            self.follows_loss = False
            self._settler.emit(self.attempt.job, task, self.attempt.number - 1, LOST_WORKER, None)

    def restart(self) -> None:
        """Note that this try begins again, because its process has died."""
        self.attempt = self.attempt._replace(started=time.time())
        self.record["started"] = self.attempt.started

    def store_start(self) -> None:
        """Add this try to the job's history."""
        self._settler.results.store_starts([self])


#: A try, and how it has ended.
Ending = tuple[Try, Outcome]
#: Removes jobs with their results, and returns for each whether it is removed.
Finisher = Callable[[Sequence[Result]], Sequence[bool]]


class Settler:
    """Begins and ends the tries of one queue. With `skips_delays`, a failed job is due again at once."""

    def __init__(
        self, store: JobStore, queue: WorkQueue, aborted: threading.Event, *, skips_delays: bool = False
    ) -> None:
        self._store = store
        self._skips_delays = skips_delays
        self._worker = f"{socket.gethostname()}:{os.getpid()}"
        self.queue = queue
        self.taker = BatchTaker(queue)
        self._chores = Chores(store, queue)
        self.results = Results(store, aborted)
        self._refusals = Refusals(store)
        consumer_of(queue).on_obstacles = self._refusals.log_obstacles
        consumer_of(queue).failure_of = self._failure_of_lost
        #: Called with each job that is given back, because it waits for a job of which the scheduler does not know.
        self.on_blocked: Callable[[str], None] = lambda _: None
        self.listeners: list[Listener] = [report_to_sentry, log_end]
        #: The tries that have begun and not ended, by job. The lock also guards their lists of items.
        self.running: dict[str, Try] = {}
        self._lock = threading.Lock()

    def run(self, item: WorkItem, runner: Callable[[Try], Outcome]) -> None:
        """Run one try of a job, and finish its item or give it back."""
        if (current := self.begin(item)) is None:
            return
        try:
            outcome = runner(current)
        except BaseException as error:
            self._abandon(current, error)
            raise
        self.end([(current, outcome)])

    # Beginning

    def begin(self, item: WorkItem) -> Try | None:
        """Return the try for an item. Return None if its job is running here already, or is not to run."""
        stored = stored_item_of(item)
        job = stored.name.decode()
        attempt = Attempt(job, item.tries, item.value, self._worker, time.time(), [])
        current = Try(self, item, attempt, self._store.result_ttl)
        with self._lock:
            if (earlier := self.running.setdefault(job, current)) is not current:
                earlier.items.append(item)
                return None
        try:
            if stored.key.startswith(self._store.keys.item_prefixes[1]) and (rules := rules_of(item.value)):
                current.result_ttl = max(current.result_ttl, rules.get("unique_until", 0.0) - time.time())
                if not self._obey(current, self._chores.decide(stored, rules)):
                    return None
            elif item.tries == 1 and is_too_late(self._store, stored):
                self._obey(current, Cancel("it is too late"))
                return None
            if item.tries > 1:
                current.attempt.history.extend(self.results.history(job, item.tries))
                current.follows_loss = self._was_held(stored)
                current.last_error = (
                    LOST_WORKER.reason if current.follows_loss else self._note(job, "error").decode()
                )
        except BaseException as error:
            while (taken := self._next_item(current)) is not None:
                return_later(taken)
            if not isinstance(error, OUTAGES):
                raise
            _log.warning("%s starts when the cluster is back: %s", job, error)
            return None
        return current

    def _obey(self, current: Try, verdict: Verdict) -> bool:
        """End the item of a job that is not to run, and return whether it is."""
        if isinstance(verdict, dict):
            current.attempt = current.attempt._replace(arguments=verdict)
            return True
        current.is_chore = True
        stored = stored_item_of(current.items[0])
        job = current.attempt.job
        if isinstance(verdict, Outcome):
            current.last_error = self._note(job, "error").decode()
            self.end([(current, verdict._replace(progress=self._note(job, "progress")))])
        elif isinstance(verdict, Cancel):
            _log.warning(
                "%s %s is canceled, because %s", escape_line(task_of(stored.value)), job, verdict.reason
            )
            steps = steering.cancellation(self._store, stored.untried(), self._note(job, "progress"))
            self._end_items(current, functools.partial(end_item, Rewrite(steps, None)))
            steering.cancel_relatives(self._store, job, [], functools.partial(self._chores.links, revision=0))
        else:
            self._end_items(current, functools.partial(end_item, verdict))
            if isinstance(verdict, Return) and not verdict.has_failed:
                self.on_blocked(job)
        return False

    def _note(self, job: str, name: str) -> bytes:
        with contextlib.suppress(*OUTAGES):
            return self._store.client.kv.get(self._store.keys.note(job, name)) or b""
        return b""

    def _was_held(self, item: StoredItem) -> bool:
        """Return whether an item still named a consumer when it was taken, as it does after the loss of a worker."""
        with contextlib.suppress(CompactedError, *OUTAGES):
            previous = self._store.client.kv.entry(item.key, revision=item.revision - 1)
            return previous is not None and bool(StoredItem.of(previous).consumer)
        return False

    # Ending

    def end(self, endings: Sequence[Ending], finish: Finisher | None = None) -> None:
        """Emit the events of tries, and store their ends. Those of successful jobs share a call of `finish`."""
        endings = [
            (it, Outcome("canceled", returned=outcome.returned) if it.is_stopped else outcome)
            for it, outcome in endings
        ]
        try:
            for current, outcome in endings:
                current.returned = outcome.returned
                self._announce(current, outcome)
            finished = self._finish_together(
                [each for each in endings if each[1].result], finish or self._finish_only
            )
            for current, outcome in endings:
                if current in finished:
                    self._end_items(current, None)
                else:
                    self._end_items(current, functools.partial(self._store_end, current, outcome))
        except BaseException as error:
            for current, _ in endings:
                self._abandon(current, error)
            raise

    def find_stopped(self) -> list[str]:
        """Return the running jobs that have been canceled."""
        if not self.running:
            return []
        try:
            entries = self._store.client.kv.range(
                self._store.key("stop", ""), keys_only=True, timeout=INTERVAL
            )
        except CoterieError:  # the threads that take and end jobs report it
            return []
        tries = [*filter(None, (self.running.get(it.key.rpartition(b"/")[2].decode()) for it in entries))]
        for current in tries:
            current.is_stopped = True
        return [current.attempt.job for current in tries]

    def _failure_of_lost(self, item: StoredItem, reason: str) -> ItemEnd:
        return ends.failure(self._store, item, reason, {"started": item.started, "finished": time.time()})

    def note_exhausted(self, item: StoredItem) -> None:
        """Emit the event of a job that the queue has failed, because its last try was lost with its worker."""
        if item.consumer and (job := item.name.decode()) not in self.running:
            self.emit(job, task_of(item.value) or "job", item.tries, LOST_WORKER, None)

    def emit(self, job: str, task: str, number: int, outcome: Outcome, seconds: float | None) -> TryEnd:
        """Tell the listeners of the end of a try."""
        end = TryEnd(self._store.public_id(job), task, number, outcome, seconds, error_of(outcome))
        for listener in self.listeners:
            listener(end)
        return end

    def _announce(self, current: Try, outcome: Outcome) -> None:
        if current.is_chore or outcome.kind in ("unknown", "not started"):
            return
        if outcome.kind == "postponed" and not current.tries:
            return
        attempt = current.attempt
        now = time.time()
        current.record |= {"finished": now, "error": outcome.error, "trace": outcome.trace}
        task = current.task or task_of(attempt.value) or "job"
        if outcome == LOST_WORKER:  # the try that has ended is the previous one
            end = self.emit(attempt.job, task, attempt.number - 1, outcome, None)
        else:
            end = self.emit(attempt.job, task, attempt.number, outcome, now - attempt.started)
        if outcome.is_interrupted and end.error is not None and _is_final_failure(current, outcome):
            tries = [*attempt.history, current.record] if current.tries else attempt.history
            self._store.report_failure(attempt, tries, end.error)

    def _end_items(self, current: Try, store_end: Callable[[WorkItem], None] | None) -> None:
        """Store the end of a try through the first of its items that is still ours, unless the end is stored."""
        if store_end is None:
            self._next_item(current)
        lost: LockLostError | None = None
        while (item := self._next_item(current)) is not None:
            try:
                with item:
                    if store_end is None or item.value != current.attempt.value:
                        item.postpone(0)  # it was taken for the next try, or for a chore
                    else:
                        count_as_try(item, current.attempt.number)
                        store_end(item)
                store_end = None
                lost = None
            except LockLostError as error:
                lost = error if store_end else None
            except OUTAGES as error:
                _log.warning(
                    "the end of %s is stored when the cluster is back: %s", current.attempt.job, error
                )
        if lost is None:
            return
        try:
            self._after_loss(current, lost)
        except OUTAGES:
            try_spawn(persist, self._after_loss, current, lost)

    def _after_loss(self, current: Try, error: LockLostError) -> None:
        """End a job whose item has changed because it was canceled. Otherwise, it has gone to another worker."""
        store = self._store
        job = current.attempt.job
        entry = store.client.kv.entry(store.keys.item_prefixes[1] + job.encode())
        if entry is None or "canceled" not in rules_of((item := StoredItem.of(entry)).value):
            if not current.is_chore:  # any client or worker may end such a job first
                _log.warning("%s", error)
            return
        steering.remove_canceled(store, item, self._note(job, "progress"))
        if current.returned:
            store.cancel(current.returned, running=True)

    def _next_item(self, current: Try) -> WorkItem | None:
        """Remove the next item from a try. After the last one, the job is no longer running."""
        with self._lock:
            if current.items:
                return current.items.pop(0)
            if self.running.get(current.attempt.job) is current:
                del self.running[current.attempt.job]
            return None

    def _abandon(self, current: Try, error: BaseException) -> None:
        """End the items of a try as their ``with`` statements would after an exception."""
        while (item := self._next_item(current)) is not None:
            item.__exit__(type(error), error, error.__traceback__)

    def _finish_together(self, endings: Sequence[Ending], finish: Finisher) -> set[Try]:
        """Store results and remove their jobs with few requests. Return the tries for which that has worked."""
        finished: set[Try] = set()
        for batch in _split_into_batches(endings):
            # `_finish` deals with whatever goes wrong: a full store, an outage, or a lost item.
            with contextlib.suppress(RequestError, *OUTAGES):
                values = [self.results.values_to_keep(*each) for each in batch]
                self._store.make_room(sum(size_of(key, value) for each in values for key, value, _ in each))
                removed = finish([(it.items[0], kept) for (it, _), kept in zip(batch, values, strict=True)])
                finished.update(it for (it, _), is_removed in zip(batch, removed, strict=True) if is_removed)
        return finished

    def _finish_only(self, results: Sequence[Result]) -> Sequence[bool]:
        return self.taker.exchange(results, 0)[0]

    def _store_end(self, current: Try, outcome: Outcome, item: WorkItem) -> None:
        store = self._store
        stored = stored_item_of(item)
        if outcome.kind == "done":
            (self.results.forward if outcome.returned else self.results.finish)(item, current, outcome)
        elif outcome.has_children is not None:
            end_item(ends.postponement(store, stored, outcome.delay, has_children=outcome.has_children), item)
        elif outcome.kind in ("postponed", "canceled"):
            item.postpone(outcome.delay)  # it fails for a canceled job, whose item has changed
        elif outcome.kind in ("unknown", "not started"):
            self._refusals.refuse(item, outcome)
        else:
            if current.tries:
                self.results.keep_history(current)
            if _is_final_failure(current, outcome):
                failed = stored if current.tries else stored.untried()
                end_item(ends.failure(store, failed, outcome.reason, current.record), item)
                return
            with contextlib.suppress(RequestError, *OUTAGES):  # the log has the reason too
                reason = outcome.reason[:300].encode(errors="backslashreplace")
                store.write([("put", store.keys.note(current.attempt.job, "error"), reason)])
            delay = store.retry_delay(current.task, current.attempt.number)
            item.give_back(delay=0.0 if self._skips_delays else delay, reason=outcome.reason)

    def needs_turn(self, value: bytes) -> bool:
        """Return whether the job in the value of an item has a rate limit."""
        task = self._store.tasks.get(task_of(value))
        return task is not None and task.rate is not None


def _is_final_failure(current: Try, outcome: Outcome) -> bool:
    return outcome.kind == "given up" or (
        outcome.kind == "failed" and current.attempt.number >= current.tries
    )


def _split_into_batches(endings: Sequence[Ending]) -> Iterator[list[Ending]]:
    batch: list[Ending] = []
    size = 0
    for current, outcome in endings:
        own_size = len(current.attempt.value) + len(outcome.result) + len(outcome.progress) + _END_OVERHEAD
        if batch and (len(batch) == BATCH_MAX or size + own_size > _BATCH_BYTES_MAX):
            yield batch
            batch = []
            size = 0
        batch.append((current, outcome))
        size += own_size
    if batch:
        yield batch
