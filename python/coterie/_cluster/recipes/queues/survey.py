"""What an operator asks of a queue: its consumers, their items, and the counts of each task."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from coterie import _coterie
from coterie._base.exports import public
from coterie._cluster.client.cores import Core, CountsRow
from coterie._cluster.client.holders import Label, read_label
from coterie._cluster.client.keys import prefix_end
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.queues.backlog import Layout, StoredItem
from coterie._cluster.recipes.queues.scheduling import Backlog, Links, RateRule
from coterie._cluster.recipes.rates import Rate, decision_of
from coterie.exceptions import OverloadedError, RequestError, StoppedError

_PAGE = 1024


class Consumer(NamedTuple):
    """A living consumer."""

    id: str
    #: Its process, and when it joined the queue. Consumers of release 0.9.0 and earlier store no label.
    label: Label | None


@public("coterie.tasks")
class TaskCounts(NamedTuple):
    """The jobs of one task. Returned by `Tasks.counts`.

    Attributes
    ----------
    waiting : int
        The jobs that wait for a try, including delayed ones.
    running : int
        The jobs that workers hold.
    failed : int
        The jobs that have failed for good.
    oldest_due_seconds : float or None
        For how long the oldest waiting job has been due; 0 if none is. None if an earlier release has stored no time.
    waits_for : dict
        The number of waiting jobs for each reason. The others wait only for a free slot. The reasons are ``"paused"``,
        ``"rate"``, ``"concurrency"``, ``"line"``, ``"delay"``, ``"jobs"`` if they depend on other jobs, ``"no worker"``
        if none knows the task, ``"refused"`` if a worker has given the job back because it cannot start it, and
        ``"rate key"`` if the key of the task's rate limit holds other data.
    refusal : str
        Why one of the refused jobs cannot start.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...     tasks = Tasks("numbers", client)
    ...     job = tasks.task(abs).enqueue(-1)
    ...     print(tasks.counts()["abs"].waits_for)
    {'no worker': 1}
    """

    waiting: int
    running: int
    failed: int
    oldest_due_seconds: float | None
    waits_for: dict[str, int]
    refusal: str


class QueueSurvey:
    """One look at a queue. It changes no key, and its requests see different revisions.

    `reads` counts its reads, and `commands` the requests that pass through the members' log.
    """

    def __init__(self, core: Core, keys: Layout, timeout: float) -> None:
        self._core = core
        self._keys = keys
        self._timeout = timeout
        self.reads = 0
        self.commands = 0
        self._backlog: Backlog | None = None

    @functools.cached_property
    def consumers(self) -> list[Consumer]:
        """The living consumers, in the order in which they joined."""
        entries = sorted(self._read_all(self._keys.consumers), key=lambda entry: entry.create_revision)
        start = len(self._keys.consumers)
        return [Consumer(it.key[start:].decode(errors="replace"), read_label(it.value)) for it in entries]

    @functools.cached_property
    def held(self) -> dict[str, list[bytes]] | None:
        """The keys of each consumer's items, oldest first, from the members' index.

        None if there is no index to ask: etcd has none, and with roles it needs the permission to write.
        """
        held = {}
        try:
            for consumer in self.consumers:
                entries, *_ = self._core.held_items(self._keys.prefix, consumer.id, self._timeout)
                self.commands += 1
                by_age = sorted((Entry(*it) for it in entries), key=lambda entry: entry.mod_revision)
                held[consumer.id] = [entry.key for entry in by_age]
        except (OverloadedError, StoppedError):
            raise
        except RequestError:
            return None
        return held

    def items_in_progress(self) -> dict[str, list[StoredItem]]:
        """Return the items of each consumer, oldest first. Without `held`, that reads the whole queue."""
        items: Iterator[StoredItem]
        if self.held is None:
            items = (StoredItem.of(it) for each in self._keys.item_prefixes for it in self._read_all(each))
        else:
            items = filter(None, (self.item(key) for keys in self.held.values() for key in keys))
        result: dict[str, list[StoredItem]] = {consumer.id: [] for consumer in self.consumers}
        for item in sorted((it for it in items if it.consumer in result), key=lambda it: it.revision):
            result[item.consumer].append(item)
        return result

    def item(self, key: bytes) -> StoredItem | None:
        """Return an item; None if it has ended."""
        self.reads += 1
        entry = self._core.entry(key, None, self._timeout)
        return None if entry is None else StoredItem.of(entry)

    def count_tasks(self, time_limit: float = inf) -> dict[str, TaskCounts] | None:
        """Return the counts of each task that has items or failures. Items that are no jobs have an empty name.

        Members answer from their index. Elsewhere, this reads the queue, and returns None after `time_limit` seconds.
        """
        now = int(time.time() * 1e6)
        self.reads += 1
        try:
            rows = self._core.count_tasks(self._keys.prefix, now, self._timeout)
        except (OverloadedError, StoppedError):
            raise
        except RequestError:
            if (backlog := self._copy(time.monotonic() + time_limit)) is None:
                return None
            rows, rates = backlog.count(now, {})
            if waits := {rate[0]: 0 for rate in set(rates) if self._is_used_up(rate)}:
                rows, _ = backlog.count(now, {**waits})
        return {row[0]: _counts_of(row, now) for row in rows}

    def links(self, job: str) -> Links:
        """Return what depends on a job. Unless members answer, the first call reads the queue, for all later ones."""
        while self._backlog is None:
            try:
                return Links(*self._core.job_links(self._keys.prefix, job, self._timeout))
            except (OverloadedError, StoppedError):
                raise
            except RequestError:
                self._backlog = self._copy(inf)
        return self._backlog.links(job)

    def _copy(self, end: float) -> Backlog | None:
        backlog = Backlog(self._keys)
        for prefix in self._keys.scheduled:
            for entry in self._read_all(prefix):
                backlog.add([entry])
                if time.monotonic() > end:
                    return None
        return backlog

    def _is_used_up(self, rate: RateRule) -> bool:
        key, n, per = rate
        self.reads += 1
        with contextlib.suppress(RequestError):  # the role may not allow the read
            if (entry := self._core.entry(key, None, self._timeout)) is not None:
                decision, _ = _coterie.rate_decide(entry[1], Rate(n, per), 0, time.time_ns() // 1_000_000)
                return not decision_of(*decision).remaining
        return False

    def _read_all(self, prefix: bytes) -> Iterator[Entry]:
        """Yield the entries with a prefix, holding only one page in memory."""
        start, end = prefix, prefix_end(prefix)
        while True:
            self.reads += 1
            page, more, *_ = self._core.range(
                start, end, False, _PAGE, False, False, False, None, self._timeout
            )
            yield from (Entry(*entry) for entry in page)
            if not more:
                return
            start = page[-1][0] + b"\0"


def oldest_due_age(counts: dict[str, TaskCounts] | None) -> float | None:
    """Return for how many seconds the oldest item of all tasks has been due; 0 if none is, and None if that is unknown."""
    if counts is None:
        return None
    ages = [each.oldest_due_seconds for each in counts.values()]
    return None if None in ages else max(filter(None, ages), default=0.0)


def _counts_of(row: CountsRow, now: int) -> TaskCounts:
    _, (ready, in_line, blocked, delayed, refused), obstacle, running, failed, oldest, refusal = row
    # A refused job is delayed until workers look at it again, and then counts among the ready ones.
    due_again = max(refused - delayed, 0)
    reasons = {
        obstacle or "": ready - due_again,
        "line": in_line,
        "jobs": blocked,
        "delay": delayed - refused,
        "refused": refused,
    }
    age = 0.0 if oldest is None else (now - oldest) / 1e6 if oldest else None
    waits_for = {reason: count for reason, count in reasons.items() if reason and count > 0}
    return TaskCounts(ready + in_line + blocked + delayed, running, failed, age, waits_for, refusal)
