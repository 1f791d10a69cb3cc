"""Begins the tries of a worker, and tells the queue's machine how they have ended."""

from __future__ import annotations

import bisect
import contextlib
import itertools
import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.client.thread_primitives import is_shutdown
from coterie._cluster.recipes.queues.items import Claim
from coterie._cluster.recipes.queues.messages import (
    Ahead,
    Done,
    EndResult,
    Failed,
    Interrupted,
    NotStarted,
    QueueReply,
    ReadStopping,
    RecordTries,
    TakenJob,
    TryEnd,
    TryOutcome,
)
from coterie._cluster.recipes.queues.new_items import BATCH_MAX
from coterie._cluster.recipes.queues.queues_sync import consumer_of
from coterie._cluster.recipes.queues.reasons import described
from coterie.exceptions import CoterieError, RequestError
from coterie.tasks._process.running import LOST_WORKER, Outcome
from coterie.tasks._records import handled_job
from coterie.tasks._states import as_argument, has_ended
from coterie.tasks._store import Attempt, JobStore
from coterie.tasks._texts import escape_line
from coterie.tasks._values import HANDLER_SUFFIX, decoded
from coterie.tasks._worker.events import Listener, TryEvent, error_of, log_end, report_to_sentry
from coterie.tasks._worker.joining import Joiner
from coterie.tasks._worker.obstacles import Obstacles
from coterie.tasks._worker.taking import Taker
from coterie.tasks._worker.tallies import Tally
from coterie.tasks._worker.tries import BATCH_BYTES_MAX, Ending, Try, size_of

_log = logging.getLogger("coterie.tasks")
#: The retry interval during an outage, in seconds.
INTERVAL = 1.0
#: Seconds after which the start of a try is stored. A shorter try needs only the write of its end.
START_DELAY = 0.01
# On members, a request with more ends than this gains little by sharing a command.
_JOINED_MAX = 2
_WARNINGS = {
    "dropped": "the result of %s is dropped: the store is nearly full",
    "deferred": "%s runs again later, because the store has no room for what other jobs need of it",
    "too late": "%s has succeeded too late: it was canceled, or others have acted on its failure",
    "lost": "%s was deleted, or went to another worker because this one was disconnected for too long",
}


class Settler:
    """Begins and ends the tries of one queue. With `skips_delays`, a failed job is due again at once.

    After `aborted` is set, it no longer waits for the end of an outage. With `joins`, the requests of several threads may
    share a command. `tally` counts the ends; a listener would slow short jobs down, because it needs an event for each.
    """

    def __init__(
        self,
        store: JobStore,
        taker: Taker,
        aborted: threading.Event,
        *,
        skips_delays: bool = False,
        joins: bool = False,
        tally: Tally | None = None,
    ) -> None:
        self._store = store
        self._aborted = aborted
        self._skips_delays = skips_delays
        self._tally = tally
        self._worker = f"{socket.gethostname()}:{os.getpid()}"
        self.taker = taker
        self._joiner = Joiner(self._settle) if joins else None
        self._obstacles = Obstacles(store)
        self._consumer = consumer_of(taker.queue)
        self._consumer.on_obstacles = self._obstacles.log_obstacles
        self._consumer.on_reply = self._note_reply
        #: Called with the end of each try, after it is logged.
        self.listeners: list[Listener] = []
        #: The tries that have begun and not ended, by job. The lock also guards their lists of claims.
        self.running: dict[str, Try] = {}
        #: How many jobs it has taken.
        self.begun = 0
        self._lock = threading.Lock()
        # The claims that are ended in the background.
        self._abandoned: set[tuple[str, int]] = set()

    def settle(
        self,
        endings: Sequence[Ending],
        slots: int = 0,
        ahead: Ahead | None = None,
        still_running: Sequence[Try] = (),
    ) -> list[Try]:
        """Emit the events of tries and store their ends. With the last of those, take jobs, and return their tries."""
        if self._tally is not None:
            self._tally.add(endings)
        try:
            self.store_starts(still_running)
        except BaseException as error:
            for current, _ in endings:
                self.abandon(current, error)
            raise
        if self._joiner is None or not self._is_worth_joining(endings):
            return self._settle(endings, slots, ahead)
        return self._joiner.settle(endings, slots, ahead)

    def _is_worth_joining(self, endings: Sequence[Ending]) -> bool:
        """Where clients run the commands, each waits for the last anyway. On members, only small ones should wait."""
        return 0 < len(endings) <= _JOINED_MAX or not self._consumer.machine.is_on_members

    def _settle(self, endings: Sequence[Ending], slots: int, ahead: Ahead | None) -> list[Try]:
        claims: list[Claim] = []
        try:
            if endings:
                self._end_all(endings, slots, ahead, claims)
            elif slots:
                claims += self.taker.exchange((), slots)[1]
        except BaseException as error:
            for current, _ in endings:
                self.abandon(current, error)
            for claim in claims:
                self._end_later(claim, NotStarted())
            raise
        # Only now, because one of these may be the next try of a job that has just ended.
        return self.begin(claims) if claims else []

    def needs_turn(self, task: str) -> bool:
        """Return whether the jobs of a task need a rate limit's permission to start."""
        return task in self._store.tasks and self._store.tasks[task].rate is not None

    # Beginning

    def begin(self, claims: Sequence[Claim]) -> list[Try]:
        """Return the tries of some jobs, except those that are running here already, or cannot start now."""
        now = time.time()
        tries = []
        # Most jobs are complete as they come.
        incomplete = set()
        running, worker = self.running, self._worker
        with self._lock:
            self.begun += len(claims)
            for claim in claims:
                id, number, depth, task, call, _, needs, _ = claim.job
                if id in running:
                    running[id].claims.append(claim)
                    continue
                attempt = tuple.__new__(Attempt, (id, number, call, task, depth, worker, now, (), None))
                running[id] = current = Try(claim, attempt)
                tries.append(current)
                if needs or number > 1 or task.endswith(HANDLER_SUFFIX):
                    incomplete.add(id)
        if not incomplete:
            return tries
        try:
            return [each for each in tries if each.attempt.job not in incomplete or self._prepare(each)]
        except BaseException:
            for current in tries:
                self._leave(current, lambda _: NotStarted())
            raise

    def _prepare(self, current: Try) -> bool:
        """Return whether a try can start, and otherwise give its job back."""
        job = current.claims[0].job
        if job.follows_loss:
            self._emit(job.id, job.task, job.number - 1, LOST_WORKER, None)
        try:
            if self._read_inputs(current, job):
                return True
        except OUTAGES as error:
            _log.warning("%s starts when the cluster is back: %s", job.id, error)
        self._leave(current, lambda _: NotStarted())
        return False

    def _read_inputs(self, current: Try, job: TakenJob) -> bool:
        """Add to an attempt what has not come with its job. Return False if an argument was retried just now."""
        store = self._store
        if job.needs:
            states = [*job.arguments, *store.read_states(job.needs[len(job.arguments) :])]
            if not all(map(has_ended, states)):
                return False
            arguments = {id: as_argument(id, state) for id, state in zip(job.needs, states, strict=True)}
            current.attempt = current.attempt._replace(arguments=arguments)
        elif store.is_handler(job.task):
            current.attempt = current.attempt._replace(arguments=self._failed_call(job.call))
        if job.number > 1 and store.keeps_history:
            tries = json.loads(store.read_details([job.id])[0].history or "{}").get("tries", [])
            # Those whose record is lost are empty.
            history = [*tries, *[dict[str, Any]()] * job.number][: job.number - 1]
            current.attempt = current.attempt._replace(history=history)
        return True

    def _failed_call(self, call: bytes) -> dict[str, bytes]:
        """Return the failed job for a handler that does not contain it, unless it was discarded."""
        with contextlib.suppress(ValueError, RecursionError):  # the job's process reports it
            if (id := handled_job(handler := decoded(call))) and handler["failure"]["call"] is None:
                return {id: self._store.read_details([id])[0].call}
        return {}

    def store_starts(self, tries: Sequence[Try]) -> None:
        """Add running tries to the histories of their jobs, if the store keeps them."""
        if not (tries and self._store.keeps_history):
            return
        histories = [(current.attempt.job, current.history()) for current in tries]
        for batch in _split_into_batches([len(history) for _, history in histories]):
            try:
                self._store.change(RecordTries(histories[batch]))
            except (RequestError, *OUTAGES) as error:
                _log.warning("the history of %s is not stored: %s", histories[batch.start][0], error)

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

    def _emit(self, job: str, task: str, number: int, outcome: Outcome, seconds: float | None) -> TryEvent:
        """Tell the listeners of the end of a try."""
        event = TryEvent(
            self._store.public_id(job), task or "job", number, outcome, seconds, error_of(outcome)
        )
        for listener in (report_to_sentry, log_end, *self.listeners):
            listener(event)
        return event

    def _note_reply(self, reply: QueueReply) -> None:
        self._store.note_reply(reply)
        if self._tally is not None:
            self._tally.add_failures(reply)
        if reply.notices and reply.kept_bytes:  # no try of those jobs has made room for their records
            with contextlib.suppress(CoterieError):  # the next eviction deletes more
                self._store.make_room(0)
        for notice in reply.notices:
            if notice.kind == "lost" and notice.job not in self.running:
                self._emit(notice.job, notice.task, notice.tries, LOST_WORKER, None)

    def _emit_end(self, current: Try, outcome: Outcome) -> None:
        if outcome.kind in ("unknown", "not started") or (outcome.kind == "postponed" and not current.tries):
            return
        attempt = current.attempt
        current.record |= {"finished": time.time(), "error": outcome.error, "trace": outcome.trace}
        task = current.task or attempt.task
        if outcome != LOST_WORKER:
            error = self._emit(attempt.job, task, attempt.number, outcome, current.duration()).error
        elif current.claims[
            0
        ].job.follows_loss:  # the try that has ended is the previous one, which is logged already
            error = error_of(outcome)
        else:
            error = self._emit(attempt.job, task, attempt.number - 1, outcome, None).error
        if outcome.is_interrupted and error is not None and current.is_final(outcome):
            tries = [*attempt.history, current.record] if current.tries else attempt.history
            self._store.report_failure(attempt, tries, error)

    # Ending

    def _end_all(
        self, endings: Sequence[Ending], slots: int, ahead: Ahead | None, claims: list[Claim]
    ) -> None:
        """Store some ends with few requests. Add the jobs that the last one takes to `claims`."""
        tries = [current for current, _ in endings]
        ends = self._announce(endings)
        sizes = [*map(size_of, ends)]
        for batch in _split_into_batches(sizes):
            self._store.make_room(sum(sizes[batch]))
            rest = [*zip(tries[batch], ends[batch], strict=True)]
            while rest:
                wanted = (slots, ahead) if batch.stop == len(ends) and not claims else (0, None)
                rest = self._store_ends(rest, *wanted, claims)

    def _announce(self, endings: Sequence[Ending]) -> list[TryEnd]:
        """Emit the events of some tries, and return the messages that end them."""
        # Most tries only have a result to store.
        plain_max = 0 if self._store.keeps_history else self._store.space.result_max
        has_audience = self.listeners or _log.isEnabledFor(logging.INFO)
        ends = []
        for current, reported in endings:
            outcome = Outcome("canceled", returned=reported.returned) if current.is_stopped else reported
            if not 0 < len(outcome.result) <= plain_max:
                self._emit_end(current, outcome)
                ends.append(self._end_of(current, outcome))
                continue
            job, revision = current.claims[0]
            if has_audience:
                self._emit(job.id, current.task, job.number, outcome, current.duration())
            done = tuple.__new__(Done, (outcome.result,))
            fields = job.id, revision, job.number, current.tries, done, None, current.attempt.started, b""
            ends.append(tuple.__new__(TryEnd, fields))
        if any(outcome.kind == "done" for _, outcome in endings):
            self._obstacles.note_progress()
        return ends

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
            current.claims[0].revision,
            number,
            current.tries,
            stored,
            store.has_handler(attempt.task),
            attempt.started,
        )
        has_history = store.keeps_history and current.tries and outcome.kind in ("done", "failed", "given up")
        return end._replace(history=current.history(size_of(end))) if has_history else end

    def _delay_after(self, current: Try, outcome: Outcome) -> float:
        if outcome.kind in ("unknown", "not started"):
            return self._obstacles.delay_for(outcome, self._store.public_id(current.attempt.job))
        if outcome.lacks_room:
            return self._obstacles.delay_for_room()
        if outcome.kind != "failed" or self._skips_delays:
            return outcome.delay
        number = current.attempt.number
        return self._store.retry_delay(current.task, number, self._consumer.retries.delay_after(number))

    def _store_ends(
        self, ends: list[tuple[Try, TryEnd]], slots: int, ahead: Ahead | None, claims: list[Claim]
    ) -> list[tuple[Try, TryEnd]]:
        """Send some ends, and again after an outage. Add the jobs taken to `claims`. Return the ends that are left."""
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
                    for current, end in ends:
                        self._leave(current, lambda _: end.outcome)  # noqa: B023 - it is called at once
                    return []
                slots, ahead = 0, None  # the process may have changed meanwhile
            else:
                claims += taken
                return [*self._note_results(ends, results, is_repeated=is_repeated), *ends[len(results) :]]

    def _note_results(
        self, ends: list[tuple[Try, TryEnd]], results: Sequence[EndResult], *, is_repeated: bool
    ) -> list[tuple[Try, TryEnd]]:
        """Deal with the results of the first ends. If jobs were offered again meanwhile, return the ends of those claims."""
        further = []
        warnings = []
        with self._lock:
            for (current, end), result in zip(ends, results, strict=False):
                del current.claims[0]
                if current.claims:
                    further.append((current, _end_of_later_claim(current.claims[0], end, result)))
                    continue
                del self.running[end.job]
                if result in _WARNINGS:
                    warnings.append((end, result))
        for end, result in warnings:
            # An end that got no answer may have been stored.
            if result != "lost" or not (is_repeated or isinstance(end.outcome, (Interrupted, NotStarted))):
                _log.warning(_WARNINGS[result], self._store.public_id(end.job))
        return further

    # Giving up

    def abandon(self, current: Try, error: BaseException) -> None:
        """End a try in the background, as the ``with`` statement of its item would after an exception."""
        retries = self._consumer.retries
        self._leave(
            current,
            lambda claim: Interrupted() if is_shutdown(error) else retries.failure(claim, described(error)),
        )

    def return_rest(self) -> None:
        """Give back all jobs that are taken and not ended. No other thread may be using this object."""
        for key, claim in [*self._consumer.in_progress.items.items()]:
            if key not in self._abandoned:
                self._end_later(claim, NotStarted())

    def _leave(self, current: Try, outcome_of: Callable[[Claim], TryOutcome]) -> None:
        """End the claims of a try in the background."""
        with self._lock:
            claims, current.claims = current.claims, []
            if claims:
                del self.running[current.attempt.job]
        for claim in claims:
            self._end_later(claim, outcome_of(claim))

    def _end_later(self, claim: Claim, outcome: TryOutcome) -> None:
        with self._lock:
            self._abandoned = {key for key in self._abandoned if key in self._consumer.in_progress.items}
            self._abandoned.add(claim.key)
        self._consumer.finish_later(claim, outcome)


def _end_of_later_claim(claim: Claim, earlier: TryEnd, result: EndResult) -> TryEnd:
    if result == "lost" or (result == "stored" and isinstance(earlier.outcome, Done)):
        return earlier._replace(revision=claim.revision)
    return claim.end(Interrupted(), earlier.tries)


def _split_into_batches(sizes: Sequence[int]) -> Iterator[slice]:
    """Return the parts of a list that each fit into a request, given the sizes of its elements."""
    totals = [0, *itertools.accumulate(sizes)]
    start = 0
    while start < len(sizes):
        fitting = bisect.bisect_right(totals, totals[start] + BATCH_BYTES_MAX) - 1
        stop = min(max(fitting, start + 1), start + BATCH_MAX)
        yield slice(start, stop)
        start = stop
