"""Takes the jobs of one queue for a worker's processes, and lets them wait while none can start."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from math import inf

from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.queues.consumers_sync import Taken
from coterie._cluster.recipes.queues.items import Claim
from coterie._cluster.recipes.queues.messages import Ahead, EndResult, TryEnd
from coterie._cluster.recipes.queues.new_items import BATCH_MAX
from coterie._cluster.recipes.queues.queues_sync import WorkQueue, consumer_of
from coterie._cluster.recipes.queues.watches_sync import Lull

#: What has become of the first ends of a request, and the jobs that it has taken.
Answer = tuple[Sequence[EndResult], Sequence[Claim]]


class Taker:
    """Any number of threads may use it. They share what they learn, so that one new job causes only one request."""

    def __init__(self, queue: WorkQueue) -> None:
        self.queue = queue
        self._consumer = consumer_of(queue)
        #: The tasks whose latest jobs were short.
        self.short_tasks: set[str] = set()
        self._lock = threading.Lock()
        # The latest answer, if it was that no further job can start.
        self._lull: Lull | None = None
        # The latest revision at which that was so.
        self._revision = 0
        # The number of requests for jobs that have no answer yet.
        self._open = 0
        # The number of threads that watch the queue, and whether another one waits at a member.
        self._watching = 0
        self._is_waiting = False

    def exchange(self, ends: Sequence[TryEnd], most: int, ahead: Ahead | None = None) -> Answer:
        """End the first of some tries, and take up to `most` jobs. Return what has become of each end, and the jobs."""
        consumer = self._consumer
        if not (most or ahead):
            return consumer.exchange(ends, 0, self)[0], []
        results: Sequence[EndResult] = ()
        taken = Taken()
        with self._lock:
            self._open += 1
        try:
            if ends:
                results, taken = consumer.exchange(ends, min(most, BATCH_MAX), self, ahead)
            else:
                taken = consumer.take(min(most, BATCH_MAX), self)
        finally:
            with self._lock:
                self._open -= 1
                self._note_lull(taken.lull)
        return results, taken.claims

    def take_next(self) -> Sequence[Claim] | None:
        """Wait at a member for a short time, and take a short job ahead with the write that enqueues it.

        Return None at once unless this is the only such thread, and another one watches for jobs that come in other ways.
        """
        consumer = self._consumer
        is_durable = consumer.machine.is_on_members and not consumer.context.capabilities.is_in_memory
        tasks = sorted(self.short_tasks.copy())
        with self._lock:
            if self._is_waiting or not (
                self._watching and tasks and is_durable and consumer.lease.valid_id()
            ):
                return None
            self._is_waiting = True
        try:
            taken = consumer.take_next(Ahead(1, 1, [(task, 1) for task in tasks]), self)
        except OUTAGES:  # the next request for a job reports it
            return None
        finally:
            self._is_waiting = False
        if taken is None:
            return ()
        with self._lock:
            self._note_lull(taken.lull)
        return taken.claims

    def _note_lull(self, lull: Lull | None) -> None:
        if lull is None or lull.revision >= self._revision:
            self._lull = lull
            self._revision = self._revision if lull is None else lull.revision

    def may_have_jobs(self) -> bool:
        """Return whether a request is worthwhile. After a lull, the answer to an open one will tell."""
        if (lull := self._lull) is None:
            return True
        return not (self._open or (self._consumer.watch.is_current(lull) and time.time() < lull.due))

    def await_jobs(self, seconds: float, is_over: Callable[[], bool]) -> None:
        """Wait for some time at most, until a request may be worthwhile or `interrupt` is called."""
        if (lull := self._lull) is None:
            return
        with self._lock:
            self._watching += 1
        self._consumer.watch.is_wanted = self.may_have_jobs
        try:
            self._consumer.watch.await_item(
                lull._replace(due=inf) if self._open else lull,
                seconds,
                lambda: self._lull is not lull or self.may_have_jobs() or is_over(),
            )
        finally:
            with self._lock:
                self._watching -= 1

    def pass_on(self, *, is_needed: bool = False) -> None:
        """After a request, wake a waiting thread if it `is_needed`, has jobs to take, or something else to wait for."""
        watch = self._consumer.watch
        lull = self._lull
        if lull is None:
            watch.wake_next(2)  # so that many idle processes get busy within few writes
        elif is_needed or self.may_have_jobs() or not (self._open or watch.is_ready_for(lull)):
            watch.wake_next()

    def look_again(self) -> None:
        """Make a request worthwhile, because a change may have happened whose event has not arrived."""
        self._lull = None
        self._consumer.watch.wake_next()

    def interrupt(self) -> None:
        """End all waits."""
        self._consumer.watch.wake_all()
