"""Begins the tries of a worker, and tells the queue's machine how they have ended."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.queues.items import claim_of, mark_ended, return_later
from coterie._cluster.recipes.queues.messages import (
    Ahead,
    Done,
    EndResult,
    Failed,
    Interrupted,
    QueueReply,
    ReadStopping,
    RecordTries,
    TakenJob,
    TryEnd,
)
from coterie._cluster.recipes.queues.new_items import BATCH_MAX, REQUEST_MAX
from coterie._cluster.recipes.queues.queues_sync import WorkItem, consumer_of
from coterie.exceptions import CoterieError, RequestError
from coterie.tasks._events import Listener, TryEvent, error_of, log_end, report_to_sentry
from coterie.tasks._obstacles import Obstacles
from coterie.tasks._records import handled_job
from coterie.tasks._running import LOST_WORKER, Outcome
from coterie.tasks._states import as_argument, has_ended
from coterie.tasks._store import Attempt, JobStore
from coterie.tasks._taking import Taker
from coterie.tasks._texts import escape_line
from coterie.tasks._tries import Try
from coterie.tasks._values import decoded

_log = logging.getLogger("coterie.tasks")
#: The retry interval during an outage, in seconds.
INTERVAL = 1.0
#: Seconds after which the start of a try is stored. A shorter try needs only the write of its end.
START_DELAY = 0.01
# The most bytes of the ends of tries that one request stores.
_BATCH_BYTES_MAX = REQUEST_MAX // 2
# About the bytes that the end of a job needs besides its result, in a request as well as in the budget of results.
_END_OVERHEAD = 256
_WARNINGS = {
    "dropped": "the result of %s is dropped: the store is nearly full",
    "deferred": "%s runs again later, because the store has no room for what other jobs need of it",
    "too late": "%s has succeeded too late: it was canceled, or others have acted on its failure",
    "lost": "%s was deleted, or went to another worker because this one was disconnected for too long",
}

_T = TypeVar("_T")
#: A try, and how it has ended.
Ending = tuple[Try, Outcome]


class Settler:
    """Begins and ends the tries of one queue. With `skips_delays`, a failed job is due again at once.

    After `aborted` is set, it no longer waits for the end of an outage.
    """

    def __init__(
        self, store: JobStore, taker: Taker, aborted: threading.Event, *, skips_delays: bool = False
    ) -> None:
        self._store = store
        self._aborted = aborted
        self._skips_delays = skips_delays
        self._worker = f"{socket.gethostname()}:{os.getpid()}"
        self.taker = taker
        self._obstacles = Obstacles(store)
        self._consumer = consumer_of(taker.queue)
        self._consumer.on_obstacles = self._obstacles.log_obstacles
        self._consumer.on_reply = self._note_reply
        self.listeners: list[Listener] = [report_to_sentry, log_end]
        #: The tries that have begun and not ended, by job. The lock also guards their lists of items.
        self.running: dict[str, Try] = {}
        #: How many jobs it has taken.
        self.begun = 0
        self._lock = threading.Lock()

    def settle(
        self,
        endings: Sequence[Ending],
        slots: int = 0,
        ahead: Ahead | None = None,
        still_running: Sequence[Try] = (),
    ) -> list[Try]:
        """Emit the events of tries and store their ends. With the last of those, take jobs, and return their tries."""
        items: list[WorkItem] = []
        try:
            self.store_starts(still_running)
            ends = [(current, self._announce(current, outcome)) for current, outcome in endings]
            batches = [*_split_into_batches(ends, lambda each: _size_of(each[1]))]
            for batch in batches:
                self._store.make_room(sum([_size_of(end) for _, end in batch]))
                rest = batch
                while rest:
                    wanted = (slots, ahead) if batch is batches[-1] and not items else (0, None)
                    rest = self._store_ends(rest, *wanted, items)
            if slots and not ends:
                items += self.taker.exchange((), slots)[1]
        except BaseException as error:
            for current, _ in endings:
                self.abandon(current, error)
            for item in items:
                return_later(item)
            raise
        # Only now, because one of these may be the next try of a job that has just ended.
        return self._begin_all(items)

    def needs_turn(self, task: str) -> bool:
        """Return whether the jobs of a task have a rate limit."""
        return task in self._store.tasks and self._store.tasks[task].rate is not None

    # Beginning

    def _begin_all(self, items: list[WorkItem]) -> list[Try]:
        tries: list[Try] = []
        try:
            for item in items:
                if (current := self.begin(item)) is not None:
                    tries.append(current)  # noqa: PERF401 - an error needs the earlier ones
        except BaseException:
            for current in tries:
                self._return_items(current)
            for item in items:
                return_later(item)
            raise
        return tries

    def begin(self, item: WorkItem) -> Try | None:
        """Return the try for an item. Return None if its job is running here already, or cannot start now."""
        job = claim_of(item).job
        attempt = Attempt(job.id, job.number, job.call, job.task, job.depth, self._worker, time.time(), [])
        current = Try(self, item, attempt)
        current.follows_loss = job.follows_loss
        with self._lock:
            self.begun += 1
            if (earlier := self.running.setdefault(job.id, current)) is not current:
                earlier.items.append(item)
                return None
        is_ready = False
        try:
            is_ready = self._read_inputs(current, job)
        except OUTAGES as error:
            _log.warning("%s starts when the cluster is back: %s", job.id, error)
        finally:
            if not is_ready:
                self._return_items(current)
        return current if is_ready else None

    def _return_items(self, current: Try) -> None:
        while (item := self._next_item(current)) is not None:
            return_later(item)

    def _read_inputs(self, current: Try, job: TakenJob) -> bool:
        """Add to an attempt what has not come with its job. Return False if an argument was retried just now."""
        store = self._store
        if job.needs:
            states = [*job.arguments, *store.read_states(job.needs[len(job.arguments) :])]
            if not all(map(has_ended, states)):
                return False
            arguments = {id: as_argument(id, state) for id, state in zip(job.needs, states, strict=True)}
            current.attempt = current.attempt._replace(arguments=arguments)
        elif job.task in store.tasks and store.tasks[job.task].is_handler:
            current.attempt = current.attempt._replace(arguments=self._failed_call(job.call))
        if job.number > 1 and store.keeps_history:
            tries = json.loads(store.read_details([job.id])[0].history or "{}").get("tries", [])
            # Those whose record is lost are empty.
            current.attempt.history.extend([*tries, *[dict[str, Any]()] * job.number][: job.number - 1])
        return True

    def _failed_call(self, call: bytes) -> dict[str, bytes]:
        """Return the failed job for a handler that does not contain it, unless it was discarded."""
        with contextlib.suppress(ValueError, RecursionError):  # the job's process reports it
            if (id := handled_job(handler := decoded(call))) and handler["failure"]["call"] is None:
                return {id: self._store.read_details([id])[0].call}
        return {}

    def store_starts(self, tries: Sequence[Try]) -> None:
        """Add running tries to the histories of their jobs, if the store keeps them."""
        histories = [(each.attempt.job, each.history()) for each in tries if self._store.keeps_history]
        for batch in _split_into_batches(histories, lambda history: len(history[1])):
            try:
                self._store.change(RecordTries(batch))
            except (RequestError, *OUTAGES) as error:
                _log.warning("the history of %s is not stored: %s", batch[0][0], error)

    def find_stopped(self) -> list[str]:
        """Return the running jobs that have been canceled."""
        if not self.running:
            return []
        try:
            ids = self._consumer.machine.ask_briefly(ReadStopping(), INTERVAL)
        except CoterieError:  # the threads that take and end jobs report it
            return []
        tries = [*filter(None, map(self.running.get, ids))]
        for current in tries:
            current.is_stopped = True
        return [current.attempt.job for current in tries]

    # Events

    def emit(self, job: str, task: str, number: int, outcome: Outcome, seconds: float | None) -> TryEvent:
        """Tell the listeners of the end of a try."""
        event = TryEvent(self._store.public_id(job), task, number, outcome, seconds, error_of(outcome))
        for listener in self.listeners:
            listener(event)
        return event

    def _note_reply(self, reply: QueueReply) -> None:
        self._store.note_reply(reply)
        if reply.notices and reply.kept_bytes:  # no try of those jobs has made room for their records
            with contextlib.suppress(CoterieError):  # the next eviction deletes more
                self._store.make_room(0)
        for notice in reply.notices:
            if notice.kind == "lost" and notice.job not in self.running:
                self.emit(notice.job, notice.task or "job", notice.tries, LOST_WORKER, None)

    def _announce(self, current: Try, outcome: Outcome) -> TryEnd:
        """Emit the event of a try, and return the message that ends it."""
        if current.is_stopped:
            outcome = Outcome("canceled", returned=outcome.returned)
        self._emit_end(current, outcome)
        return self._end_of(current, outcome)

    def _emit_end(self, current: Try, outcome: Outcome) -> None:
        if outcome.kind in ("unknown", "not started") or (outcome.kind == "postponed" and not current.tries):
            return
        attempt = current.attempt
        now = time.time()
        current.record |= {"finished": now, "error": outcome.error, "trace": outcome.trace}
        task = current.task or attempt.task or "job"
        if outcome == LOST_WORKER:  # the try that has ended is the previous one
            event = self.emit(attempt.job, task, attempt.number - 1, outcome, None)
        else:
            seconds = now - attempt.started if current.seconds is None else current.seconds
            event = self.emit(attempt.job, task, attempt.number, outcome, seconds)
        if outcome.is_interrupted and event.error is not None and current.is_final(outcome):
            tries = [*attempt.history, current.record] if current.tries else attempt.history
            self._store.report_failure(attempt, tries, event.error)

    # Ending

    def _end_of(self, current: Try, outcome: Outcome) -> TryEnd:
        store, attempt = self._store, current.attempt
        if (size := len(outcome.result)) > store.space.result_max:
            outcome = Outcome(
                "done", f"it has {size:,} bytes, and all results may use {store.space.result_max:,}"
            )
        if outcome.kind == "done" and outcome.reason:
            _log.warning("the result of %s is dropped: %s", attempt.job, escape_line(outcome.reason))
        stored = current.outcome_to_store(outcome, self._delay_after(current, outcome))
        # A try counts only if the job's process has found the task.
        number = attempt.number - (isinstance(stored, Failed) and not current.tries)
        end = TryEnd(
            attempt.job,
            claim_of(current.items[0]).revision,
            number,
            min(current.tries, 1 << 63),
            stored,
            store.has_handler(attempt.task),
            attempt.started,
        )
        has_history = store.keeps_history and current.tries and outcome.kind in ("done", "failed", "given up")
        return end._replace(history=current.history(_size_of(end))) if has_history else end

    def _delay_after(self, current: Try, outcome: Outcome) -> float:
        if outcome.kind in ("unknown", "not started"):
            return self._obstacles.delay_for(outcome, self._store.public_id(current.attempt.job))
        if outcome.kind == "done":
            self._obstacles.note_progress()
        elif outcome.lacks_room:
            return self._obstacles.delay_for_room()
        if outcome.kind != "failed" or self._skips_delays:
            return outcome.delay
        delay = self._store.retry_delay(current.task, current.attempt.number)
        return self._consumer.retries.delay_after(current.attempt.number) if delay is None else delay

    def _store_ends(
        self, ends: list[tuple[Try, TryEnd]], slots: int, ahead: Ahead | None, items: list[WorkItem]
    ) -> list[tuple[Try, TryEnd]]:
        """Send some ends, and again after an outage. Add the jobs taken to `items`. Return the ends that are left."""
        is_repeated = False
        while True:
            try:
                results, taken = self.taker.exchange([end for _, end in ends], slots, ahead)
            except OUTAGES as error:
                if not is_repeated:
                    _log.warning(
                        "the end of %s is stored when the cluster is back: %s", ends[0][1].job, error
                    )
                is_repeated = True
                if self._aborted.wait(INTERVAL):
                    self._leave_to_background(ends)
                    return []
                slots, ahead = 0, None  # the process may have changed meanwhile
            else:
                items += taken
                answered = zip(ends, results, strict=False)
                others = [self._after(*each, result, is_repeated=is_repeated) for each, result in answered]
                return [*filter(None, others), *ends[len(results) :]]

    def _after(
        self, current: Try, end: TryEnd, result: EndResult, *, is_repeated: bool
    ) -> tuple[Try, TryEnd] | None:
        """Deal with the result of an end. If the job was offered again meanwhile, return the end of that item."""
        with self._lock:
            mark_ended(current.items.pop(0))
            later = claim_of(current.items[0]) if current.items else None
            if later is None:
                del self.running[end.job]
        if later is not None:
            if result == "lost" or (result == "stored" and isinstance(end.outcome, Done)):
                return current, end._replace(revision=later.revision)
            return current, later.end(Interrupted(), end.tries)
        # An end that got no answer may have been stored.
        if result in _WARNINGS and not (
            result == "lost" and (is_repeated or isinstance(end.outcome, Interrupted))
        ):
            _log.warning(_WARNINGS[result], self._store.public_id(end.job))
        return None

    def _leave_to_background(self, ends: list[tuple[Try, TryEnd]]) -> None:
        for current, end in ends:
            while (item := self._next_item(current)) is not None:
                if self._consumer.finish_later(claim_of(item), end.outcome):
                    mark_ended(item)

    def _next_item(self, current: Try) -> WorkItem | None:
        """Remove the next item from a try. After the last one, the job is no longer running."""
        with self._lock:
            if current.items:
                return current.items.pop(0)
            if self.running.get(current.attempt.job) is current:
                del self.running[current.attempt.job]
            return None

    def abandon(self, current: Try, error: BaseException) -> None:
        """End the items of a try as their ``with`` statements would after an exception."""
        while (item := self._next_item(current)) is not None:
            item.__exit__(type(error), error, error.__traceback__)


def _size_of(end: TryEnd) -> int:
    outcome = end.outcome
    size = (
        len(outcome.result)
        if isinstance(outcome, Done)
        else len(outcome.last_try) + 4 * len(outcome.reason)
        if isinstance(outcome, Failed)
        else 0
    )
    return size + len(end.history) + _END_OVERHEAD


def _split_into_batches(parts: Sequence[_T], size_of: Callable[[_T], int]) -> Iterator[list[_T]]:
    batch: list[_T] = []
    size = 0
    for part in parts:
        own_size = size_of(part)
        if batch and (len(batch) == BATCH_MAX or size + own_size > _BATCH_BYTES_MAX):
            yield batch
            batch = []
            size = 0
        batch.append(part)
        size += own_size
    if batch:
        yield batch
