"""Queues of work for consumers in several processes.

An item is one key. Its value holds the consumer that has taken it, and the number of tries. A consumer announces
itself with a key that vanishes with its process. So an item is free if nobody has taken it, or if the key of its
consumer is gone; all consumers see both in one watch, in the order of the changes.

A full store accepts only deletions, so nobody can announce itself or write its ID into an item. For that case each
item has a second key, its ticket: the consumer that deletes the ticket works on the item.

With a backlog, receiving every change would cost every consumer more than its own items do. So it stops following, and
asks the members for the first free item, until they have none. Where they cannot choose (etcd, earlier releases, a full
store), it fetches the changes in batches. Consumers then divide the first items among themselves by a hash of the key.
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import os
import queue
import random
import time
import warnings
import weakref
from collections.abc import Iterable
from math import inf, isfinite
from types import TracebackType
from typing import Any, Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import (
    check_not_applying,
    refused,
    seconds,
    text,
    wait_timeout,
    whole_number,
)
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import home_of
from coterie._cluster.client.mapping import KeyValue
from coterie._cluster.client.synchronous.leases import NO_LEASES, KeyLease, open_lease
from coterie._cluster.client.threads import ClientCore, Mutex, is_shutdown, owner, run_beside, sleep
from coterie._cluster.client.values import Entries, Entry, Event, Value
from coterie._cluster.recipes.backlog import Backlog, StoredItem, new_consumer_id
from coterie._cluster.recipes.synchronous.mirrors import Follower, Uncopied, persist
from coterie.exceptions import (
    CoterieError,
    LockLostError,
    OverloadedError,
    QuotaError,
    RequestError,
    StoppedError,
    UnavailableError,
    UnknownOutcomeError,
)

# When several consumers wait for one item, each of them waits a random time before it tries to take the item: up to
# this many seconds for each rival. Otherwise nearly all of their attempts would fail.
_SPREAD = 0.0002
# After a rival was faster, a consumer keeps to its own share for this many seconds. Then it tries the first item again.
_SHARING = 0.5
# Seconds between two batches of events while there are enough free items, for each consumer and at most.
_PAUSE, _PAUSE_MAX = 0.01, 0.1
# A batch with this many bytes of values may have been cut short, so the next one follows at once.
_BATCH_BYTES = 500_000
# From this many free items on, beyond those that the consumers are about to take, the members choose the items.
_BACKLOG_MIN = 16
# Seconds for which a consumer chooses its items itself after a claim that was refused or got no answer.
_FOLLOWING = 60.0
# Seconds between two attempts to take an item in an outage.
_RETRY_INTERVAL = 0.1
# The longest wait before the clock is read again, because it may be adjusted; in seconds.
_WAIT_MAX = 60.0
# A request may have 1.5 MiB. The one that takes an item has its value, several keys, and these bytes at most.
_REQUEST_MAX, _REQUEST_OVERHEAD = 3 << 19, 1024

_Step = tuple[str, bytes, Any]
_Result = tuple[bool, list[Any], int]


def _delay(name: str, value: float) -> float:
    if not isfinite(number := seconds(name, value, or_zero=True)):
        raise refused(name, value, "a number of seconds")
    return number


def _due(delay: float) -> float:
    # Without a delay no time is stored, so that a consumer whose clock is behind need not wait.
    return time.time() + delay if delay else 0.0


@public("coterie.client")
class WorkItem(Uncopied):
    """An item that this process has taken from a `WorkQueue`. Use it in ``with``, or call `done`.

    If the block raises an exception or the process dies, the item is delivered again. Cancellation,
    `KeyboardInterrupt` and `SystemExit` do not use up a try. An unfinished item that is garbage collected
    returns to the queue with a `ResourceWarning`.

    If `done` or `give_back` fails during an outage, you can call it again. Otherwise, your next
    `WorkQueue.get` completes the call in the background.

    Attributes
    ----------
    value : bytes
        The value that was put into the queue.
    tries : int
        How many times the item has been delivered, including this time.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     mails = client.queue("mails")
    ...     mails.put("to: ann")
    ...     mail = mails.get()
    ...     mail.give_back()
    ...     with mails.get() as mail:
    ...         print(mail.value, mail.tries)
    b'to: ann' 2
    """

    def __init__(self, queue: WorkQueue, stored: StoredItem) -> None:
        self._queue, self._stored = queue, stored
        self.value, self.tries = stored.value, stored.tries
        self._is_over, self._process = False, os.getpid()

    def done(self) -> None:
        """Remove the item from the queue permanently.

        Raises
        ------
        LockLostError
            If the item went to another consumer because this process was disconnected for too long.
        """
        self._end(None)

    def give_back(self, *, delay: float | None = None) -> None:
        """Return the item to its position in the queue. After its last try, it moves to the failures instead.

        Parameters
        ----------
        delay
            Seconds until the next try. By default, the queue's `retry_delays` apply.
        """
        self._end(self._queue._failed(self._stored, delay))

    def _end(self, returned: StoredItem | None) -> None:
        self._check()
        check_not_applying()
        try:
            self._queue._finish(self._stored, returned)
        except LockLostError:
            # The item is another consumer's. After other errors it is still ours, and the call may be repeated.
            self._is_over = True
            raise
        except CoterieError:
            self._queue._unfinished[self] = owner(), returned
            raise
        self._is_over = True

    def _end_beside(self, returned: StoredItem | None) -> None:
        """End the item in the background: a variable of the worker's loop may refer to this object forever."""
        self._is_over = self._is_over or self._queue._finish_beside(self._stored, returned)

    def _check(self) -> None:
        if self._process != os.getpid():
            raise StoppedError(f"{self!r} belongs to the process that this one was forked from")
        if self._is_over:
            raise RequestError(f"{self!r} was already done or given back: get another item")

    def __enter__(self) -> Self:
        self._check()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_over or self._process != os.getpid():
            return
        returned = None
        if error is not None:
            returned = _untried(self._stored) if is_shutdown(error) else self._queue._failed(self._stored)
        try:
            self._end(returned)
        except BaseException as problem:
            self._end_beside(returned)
            if error is None or not isinstance(problem, CoterieError):
                raise
            error.add_note(f"giving the item back to the queue also failed: {problem}")

    def __del__(self) -> None:
        if self._is_over or self._process != os.getpid():
            return
        if self._queue._finish_beside(self._stored, self._queue._failed(self._stored)):
            warnings.warn(
                f"{self!r} was neither done nor given back, so it goes back to the queue: use it in a with statement",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r}, tries={self.tries})"


def _untried(item: StoredItem) -> StoredItem:
    """Return an item as it was before it was taken."""
    return item._replace(tries=item.tries - 1, consumer="")


def _is_unwritable(item: StoredItem, error: RequestError) -> bool:
    """Return whether the store is full, or an earlier release has accepted an item too large to be written again."""
    return isinstance(error, QuotaError) or len(item.value) > _REQUEST_MAX - _REQUEST_OVERHEAD


@public("coterie.client")
class WorkQueue(Follower):
    """A work queue for consumers in several processes. Created by `coterie.client.Client.queue`.

    Each item goes to one consumer at a time, until a consumer finishes it. Delivery is at least once: an item
    is delivered again if its consumer fails or is disconnected. A single consumer gets items by priority, and
    then in the order in which they were added. With several consumers, the order is approximate.

    Queues need leases, which only Coterie's members and etcd have. On other backends, even `put` raises
    `RequestError`.

    Notes
    -----
    **Choosing items.** With a backlog of a few dozen items or more, the members assign each consumer the
    first free item, so consumers do not compete. Consumers choose their own items on etcd, in a full store,
    until all members support format 5, and for about a minute after a request for an item got no response.
    With a backlog, those consumers see items from other clients up to 0.1 seconds late, even urgent items.

    **A full store** refuses `put`, but consumers continue, and so free up space. The store cannot record
    which consumer has an item, with these consequences:

    - An item may go to a second consumer if it takes longer than `ttl`, or if it is in progress when the
      alarm is cleared.
    - The item of a dead consumer waits for up to twice `ttl`.
    - Each consumer counts tries separately, and failed items stay in the queue.

    **Cleanup.** An unreferenced queue closes a few seconds after its last use. A closed queue does no
    background work, and leaves no keys in the store if it is empty.

    Examples
    --------
    >>> import coterie
    >>> with coterie.connect("memory:") as client:
    ...     mails = client.queue("mails")
    ...     mails.put("to: ann")
    ...     mails.put("to: bob", priority=-1)
    ...     with mails.get(timeout=5) as mail:
    ...         print(mail.value, mails.qsize())
    b'to: bob' 2
    """

    _lingers = True
    _lease: KeyLease | None = None

    def __init__(
        self,
        core: ClientCore,
        kv: KeyValue,
        name: str,
        settings: tuple[int, float, Iterable[float]],
        timeout: float,
        *,
        siblings: weakref.WeakValueDictionary[Any, WorkQueue],
        url: str,
    ) -> None:
        self._home, (tries, ttl, delays) = home_of("queue", name), settings
        super().__init__(core, kv, f"{self._home}live/".encode(), timeout)
        self._name, self._tries, self._ttl = name, whole_number("tries", tries, 1), checked_ttl(ttl)
        self._retry_delays = [_delay("retry_delays", delay) for delay in delays] or [0.0]
        # The objects for this queue in this client, which may differ in their settings.
        self._siblings, self._url = siblings, url
        self._has_leases = not url.startswith(("redis", "zookeeper"))
        self._backlog, self._tickets = Backlog(), f"{self._home}ticket/".encode()
        self._joining, self._consumer, self._is_consumer = Mutex(), "", False
        # The items that threads work on, with their revisions, and those whose claim was sent but not answered.
        self._taken: dict[bytes, int] = {}
        self._claimed: set[bytes] = set()
        # While the members choose, the copy is stale. It stays so until `_catch_up` has read the queue again.
        self._members_choose = self._is_stale = self._has_new_watch = False
        self._follows_until = inf if url.startswith(("etcd", "file", "shm")) else 0.0
        # An element for each claim of the first item that is on its way: unlike `+=`, `append` is atomic.
        self._open_claims: list[None] = []
        # Whether such a claim has finished without reporting which item it took.
        self._has_lost_claim = False
        self._choosing_tasks = 0
        # Items whose `done` or `give_back` has failed, with the caller and the item to put back. Its next `get` retries.
        self._unfinished: weakref.WeakKeyDictionary[WorkItem, tuple[object, StoredItem | None]]
        self._unfinished = weakref.WeakKeyDictionary()
        # The time at which a waiting thread will look for items that have become due.
        self._alarm = inf
        self._shares_until = 0.0

    def put(self, value: Value, *, priority: int = 0, delay: float = 0.0, key: str | None = None) -> None:
        """Add an item to the queue.

        Parameters
        ----------
        value
            A string or bytes, of at most 1.5 MB. Consumers receive it as bytes.
        priority
            Items with a lower number come first.
        delay
            Seconds until a consumer may take the item, measured by the machines' clocks.
        key
            If an item with this key is waiting, add nothing. An item also counts as waiting before a retry,
            and after its consumer has died. It does not count as waiting while a consumer works on it, or if
            the dead consumer had its last try or ran an earlier release of Coterie.
        """
        self._check_usable()
        due = 0.0 if type(delay) is float and not delay else _due(_delay("delay", delay))
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            raise TypeError(
                f"an item must be bytes or str, not {type(value).__name__}; encode it first, for example with json.dumps"
            )
        data = value.encode() if isinstance(value, str) else bytes(value)
        group = "" if key is None else hashlib.sha256(text("key", key).encode()).hexdigest()[:32]
        item = StoredItem(operator.index(priority), 0, self._new_key(group), 0, due, 0, "", data)
        record = item.record()
        if (excess := len(record) + 6 * len(item.key) + _REQUEST_OVERHEAD - _REQUEST_MAX) > 0:
            raise RequestError(
                f"an item of {len(data)} bytes is too large by {excess} bytes: store the data elsewhere, and enqueue its address"
            )
        steps, conditions = [("put", item.key, record), ("put", self._ticket(item.key), b"")], []
        while True:
            if group:
                others = self._kv.range(prefix := f"{self._home}live/item/{group}")
                for entry in others:
                    if self._is_waiting(StoredItem.of(entry)):
                        return
                conditions = [("mod_revision", "<", prefix, True, others.revision + 1)]
            succeeded, _, revision = self._core.transaction(conditions, steps, [], self._timeout)
            if succeeded:
                break
        # Ahead of the event, so that a `get` of this client that follows sees the item.
        for reference in self._siblings.valuerefs():  # a copy, because other threads may add to it
            if (consumer := reference()) is not None and consumer._is_consumer:
                consumer._note(item._replace(created=revision, revision=revision))

    def _is_waiting(self, item: StoredItem) -> bool:
        """Return whether an item waits for its next try: nobody has it, or its consumer is gone."""
        if not item.consumer:
            return True
        if not item.has_tries_left() or self._kv.entry(self._consumer_key(item.consumer)) is not None:
            return False
        # The consumer may have finished the item before it left.
        entry = self._kv.entry(item.key)
        return entry is not None and entry.mod_revision == item.revision

    def qsize(self) -> int:
        """Return the number of items, including delayed items and items in progress."""
        return self._kv.count(f"{self._home}live/item/")

    def get(self, *, timeout: float | None = None) -> WorkItem:
        """Take the next item, waiting until one is available.

        Even with ``timeout=0``, the call sees every item that its own client has put. A canceled call takes
        no item. A call that is already waiting continues through an outage, until its `timeout`.

        Raises
        ------
        queue.Empty
            If no item became available within `timeout` seconds.
        UnavailableError
            Possibly, if the call starts during an outage.
        """
        wait = wait_timeout(timeout)
        end = inf if wait is None else time.monotonic() + wait
        self._check_usable()
        # `keyrefs` makes a copy, because other threads may add items.
        for reference in self._unfinished.keyrefs() if self._unfinished else ():
            if (item := reference()) is not None and self._unfinished[item][0] == owner():
                item._end_beside(self._unfinished.pop(item)[1])
        if not self._is_stale:
            self._join()
        try:
            while True:
                chosen = None if self._is_stale else self._choose(end, wait)
                try:
                    taken = self._take_first() if chosen is None else self._take(*chosen)
                except (OverloadedError, UnavailableError, UnknownOutcomeError):
                    # An item that becomes due in an outage must not end a wait that would have outlasted it.
                    if time.monotonic() >= end:
                        raise
                    sleep(_RETRY_INTERVAL)
                    continue
                if taken is not None:
                    return WorkItem(self, taken)
        finally:
            self._keep()

    def failures(self) -> list[bytes]:
        """Return the values of the items that have used up their tries, oldest first."""
        entries = sorted(self._kv.range(f"{self._home}failed/"), key=lambda entry: entry.create_revision)
        return [StoredItem.of(entry).value for entry in entries]

    def retry_failures(self) -> int:
        """Put all failed items back into the queue with their tries reset, and return how many there were."""
        count = 0
        for entry in self._kv.range(f"{self._home}failed/"):
            # A new key, so the item goes to the end of the queue. The condition lets only one of several
            # callers move it.
            key = self._new_key(entry.key.rpartition(b"/")[2][:-32].decode())
            item = StoredItem.of(entry)._replace(key=key, tries=0, consumer="", due=0.0)
            change = self._kv.transaction().require(entry.key, mod_revision=entry.mod_revision)
            change.delete(entry.key).put(key, item.record()).put(self._ticket(key), b"")
            if result := change.commit():
                self._note(item._replace(created=result.revision, revision=result.revision))
                count += 1
        return count

    def close(self) -> None:
        """Stop consuming. Waiting and later calls of `get` raise `StoppedError`.

        You can still finish items that are in progress. The other items stay in the queue, and `Client.queue`
        opens it again.
        """
        self._close(f"the queue {self._name!r}")
        if not self._taken:
            self._leave()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if self._lease is not None and self._failure is None:
            with contextlib.suppress(RuntimeError):  # the program or its event loop ends
                run_beside(persist, self._lease.release)

    def _check_usable(self) -> None:
        check_not_applying()
        if not self._has_leases:
            raise RequestError(NO_LEASES)

    def _new_key(self, group: str) -> bytes:
        return self._prefix + f"item/{group}{os.urandom(16).hex()}".encode()

    def _ticket(self, key: bytes) -> bytes:
        return self._tickets + key.rpartition(b"/")[2]

    def _consumer_key(self, consumer: str) -> bytes:
        return self._prefix + f"consumer/{consumer}".encode()

    def _join(self) -> str:
        """Announce this consumer, the first time and after its lease was lost. Return its id; "" in a full store."""
        # Twice for each item, so the usual case takes no lock.
        if self._failure is None and (consumer := self._announced_id()):
            return consumer
        with self._joining:
            self._check()
            if self._watch is None:
                self._is_consumer = True
                self._follow()
            if consumer := self._announced_id():
                return consumer
            # A new id, so that the items which were taken under the old one are free for everybody.
            consumer, lease, self._consumer = new_consumer_id(self._tries), self._lease, ""
            if lease is not None:
                self._lease = None
                run_beside(persist, lease.release)
            with contextlib.suppress(QuotaError):
                lease = open_lease(self._core, self._ttl, self._timeout)
                try:
                    lease._put_unique(self._consumer_key(consumer), b"")
                except BaseException:
                    # Other consumers would leave items to a consumer that does not exist.
                    with contextlib.suppress(RuntimeError):  # the program is exiting
                        run_beside(lease.release)
                    raise
                self._consumer, self._lease = consumer, lease
            return self._consumer

    def _announced_id(self) -> str:
        """Return the id of this consumer while its lease lasts; otherwise ""."""
        consumer, lease = self._consumer, self._lease
        return "" if lease is None or lease._hold.is_lost() else consumer

    def _leave(self) -> None:
        """Give back this consumer's remaining items, without counting a try, and delete its key."""
        with self._joining:
            # In this order, because a claim that is answered meanwhile ends up among the taken items.
            may_hold_others = self._lease is not None and (self._open_claims or self._has_lost_claim)
            for key in {*self._taken, *self._claimed}:
                self._give_back_untried(self._kv.entry(key))
            for entry in self._kv.range(self._prefix + b"item/") if may_hold_others else ():
                self._give_back_untried(entry)
            if self._lease is not None:
                lease, self._lease = self._lease, None
                lease.release()

    def _give_back_untried(self, entry: Entry | None) -> None:
        if entry is not None and self._consumer == (item := StoredItem.of(entry)).consumer != "":
            with contextlib.suppress(QuotaError):
                self._kv.compare_and_swap(item.key, entry, _untried(item).record())

    def _is_dirty(self) -> bool:
        may_hold = self._taken or self._claimed or self._open_claims or self._has_lost_claim
        return self._lease is not None and bool(may_hold)

    def _flush(self) -> None:
        self._fail(StoppedError("the client is closed"))
        self._leave()

    def _choose(self, end: float, wait: float | None) -> tuple[StoredItem, float] | None:
        """Reserve a free item, and return it with the time to wait before taking it; None if the copy is stale."""
        backlog = self._backlog
        with self._changed:
            self._choosing_tasks += 1
            try:
                while True:
                    self._check()
                    if self._is_stale:
                        return None
                    due = backlog.next_due()
                    if backlog.free:
                        break
                    if (left := end - time.monotonic()) <= 0:
                        raise queue.Empty(f"there was no item in {self._name!r} for {wait:g} seconds")
                    self._sleep(left, due)
                item = backlog.choose(self._consumer if time.monotonic() < self._shares_until else "")
                rivals = backlog.contenders()
                pause = random.random() * _SPREAD * rivals if rivals else 0  # noqa: S311 - no secret
                backlog.reserve(item.key)
                return item, pause
            finally:
                self._choosing_tasks -= 1
                # Each thread wakes the next one if there is more to do, also if it leaves with an exception.
                self._notify()

    def _sleep(self, timeout: float, due: float) -> None:
        """Wait for a change. Only one of the waiting threads also waits for the next item to become due."""
        if is_alarm := due < self._alarm:
            self._alarm, timeout = due, min(timeout, due - time.time())
        try:
            self._changed.wait(min(timeout, _WAIT_MAX))
        finally:
            if is_alarm and self._alarm == due:
                self._alarm = inf

    def _notify(self) -> None:
        if self._backlog.next_due() < self._alarm or self._backlog.free:
            self._changed.notify()

    def _take_first(self) -> StoredItem | None:
        """Take the item that the members choose. If there is none, bring the copy up to date, and return None."""
        # Without the lock, whose cost shows here. So each step comes before the check of the flag that it races with.
        self._open_claims.append(None)
        try:
            consumer = self._join()
            taken = self._claim_first(consumer) if consumer and self._members_choose else None
        finally:
            self._open_claims.pop()
            if not self._is_stale:
                with self._changed:
                    self._return_unwanted()
        if taken is None:
            self._catch_up()
        return taken

    def _claim_first(self, consumer: str) -> StoredItem | None:
        try:
            now = int(time.time() * 1e6)
            entry = self._core.claim(self._prefix, consumer, now, self._tries, self._timeout)
            self._check()
            if entry is None:
                return None
            item = StoredItem.of(entry)
            if self._taken.setdefault(item.key, item.revision) != item.revision:
                with self._changed:  # the thread that has given it back is about to forget it
                    self._taken[item.key] = item.revision
        except OverloadedError:
            raise
        except BaseException as error:
            is_refused = isinstance(error, RequestError) and self._failure is None
            self._has_lost_claim = self._has_lost_claim or not is_refused
            self._keep_following()
            if is_refused:
                return None
            raise
        if not self._members_choose:
            with self._changed:
                self._backlog.reserve(item.key)
        return item

    def _let_members_choose(self) -> None:
        """Stop following the queue if it has a backlog. Only the reader of the events may call this."""
        backlog = self._backlog
        with self._changed:
            spare = len(backlog.free) - 2 * len(backlog.consumers) - self._choosing_tasks
            # Delayed items must be read again when the backlog is gone, which has to be worth it.
            is_worthwhile = spare >= _BACKLOG_MIN and 2 * len(backlog.free) > len(backlog.items)
            is_settled = not self._open_claims and time.monotonic() >= self._follows_until
            if is_worthwhile and is_settled and not self._is_stale:
                # A key that never changes. The reader stays, because it keeps this object alive after its last use.
                self._replace_watch(is_prefix=False)
                backlog.forget_reservations(keep=self._taken)
                self._members_choose, self._is_stale, self._has_lost_claim = True, True, False
                self._changed.notify_all()

    def _keep_following(self) -> None:
        """Choose from the copy for a while. Only the copy shows which item an unanswered claim took."""
        with self._changed:
            self._follows_until = max(self._follows_until, time.monotonic() + self._timeout + _FOLLOWING)
            self._stop_claiming_first()
            if self._is_stale and self._failure is None:
                with contextlib.suppress(RuntimeError):  # the program or its event loop ends
                    run_beside(persist, self._catch_up)

    def _stop_claiming_first(self) -> None:
        """Stop asking the members for items, and reserve the items that they chose in the copy."""
        if self._members_choose:
            self._members_choose = False
            for key in [*self._taken]:
                self._backlog.reserve(key)

    def _catch_up(self) -> None:
        """Read the queue and follow it again, if the copy is stale."""
        with self._joining:
            self._check()
            with self._changed:
                if not self._is_stale:
                    return
                self._stop_claiming_first()
            self._read()
            with self._changed:
                self._is_stale, self._has_new_watch = False, True
                self._replace_watch(is_prefix=True)
                self._return_unwanted()

    def _replace_watch(self, *, is_prefix: bool) -> None:
        if self._watch is not None:
            previous = self._watch._core
            self._watch._resume(self._core.watch(self._prefix, is_prefix, self._revision + 1, False))
            previous.close()

    def _take(self, item: StoredItem, pause: float) -> StoredItem | None:
        """Call `_claim` after a pause. After an exception the item is free again."""
        try:
            if pause:
                sleep(pause)
            # The lease may have been lost during the wait.
            taken = self._claim(item, self._join())
            self._check()
        except BaseException:
            if item.key in self._claimed:
                self._keep_following()
            self._release(item)
            raise
        if taken is not None:
            self._taken[item.key] = taken.revision
            self._claimed.discard(item.key)
        return taken

    def _claim(self, item: StoredItem, consumer: str) -> StoredItem | None:
        """Take a reserved item, and return it; None if another consumer was faster, or if it is a failure now."""
        if not consumer:
            return self._claim_ticket(item)
        taken, session = item.taken_by(consumer, item.revision), self._consumer_key(consumer)
        # If the consumer of its last try has died, nobody has moved the item to the failures.
        steps = [("put", item.key, taken.record())] if item.tries < self._tries else self._failing(item)
        self._claimed.add(item.key)
        try:
            succeeded, results, revision = self._change(item, steps, session)
        except RequestError as error:
            if _is_unwritable(item, error):
                return self._claim_ticket(item)
            raise
        if succeeded and item.tries < self._tries:
            return item.taken_by(consumer, revision)
        self._claimed.discard(item.key)
        is_gone = not succeeded and not results[0]
        if is_gone and self._consumer == consumer:
            self._consumer = ""  # it has to announce itself again
        self._shares_until = 0.0 if succeeded or is_gone else time.monotonic() + _SHARING
        self._release(item, is_outdated=not is_gone)
        return None

    def _claim_ticket(self, item: StoredItem) -> StoredItem | None:
        """Take a reserved item without writing anything."""
        self._keep_following()
        succeeded, results, _ = self._change(item, [("delete", self._ticket(item.key), False)])
        if not succeeded:
            self._release(item, is_outdated=True)
        elif item.tries < self._tries and (results[0] or not item.needs_ticket):
            return item._replace(tries=item.tries + 1, needs_ticket=False)
        else:
            # Nothing tells whether the consumer with the ticket lives. The random part keeps rivals apart.
            self._release(item._replace(due=_due(self._ttl * (1 + random.random())), needs_ticket=False))  # noqa: S311 - no secret
        return None

    def _change(self, item: StoredItem, steps: list[_Step], session: bytes = b"") -> _Result:
        """Do steps if an item is unchanged, and the key `session` exists; otherwise read that key."""
        # Without a `Transaction`, whose checks take longer than the request itself.
        conditions, otherwise = [("mod_revision", "==", item.key, False, item.revision)], []
        if session:  # without its key, all others would immediately consider this consumer's item free
            conditions.append(("version", ">", session, False, 0))
            otherwise.append(("get", session, False))
        result: _Result = self._core.transaction(conditions, steps, otherwise, self._timeout)
        return result

    def _failed(self, item: StoredItem, delay: float | None = None) -> StoredItem:
        """Return a taken item as it is after a try that has failed."""
        if delay is None:
            delay = self._retry_delays[min(item.tries, len(self._retry_delays)) - 1]
        return item._replace(consumer="", due=_due(_delay("delay", delay)))

    def _finish(self, item: StoredItem, returned: StoredItem | None) -> None:
        """Remove an item that this consumer has taken, or replace it by `returned`."""
        self._keep()
        if returned is None:
            steps = self._removing(item)
        elif returned.tries >= self._tries:
            steps = self._failing(returned)
        else:
            steps = [("put", item.key, returned.record())]
        try:
            succeeded, _, revision = self._change(item, steps)
        except RequestError as error:
            if returned is None or not _is_unwritable(item, error):
                raise
            # Only this consumer knows of the try.
            self._keep_following()
            with self._changed:
                self._backlog.store(item)
            self._forget(item)
            self._release(returned)
            return
        if succeeded and returned is None:
            self._taken.pop(item.key, None)
        else:
            self._forget(item)
        if not succeeded:
            self._release(item, is_outdated=True)
        elif returned is not None and returned.tries < self._tries:
            # At once, and not when the event comes: until then the next items would be taken before this one.
            self._release(returned._replace(revision=revision))
        if self._failure is not None and not self._taken:
            # The item is finished, even if deleting the consumer's key fails.
            with contextlib.suppress(CoterieError):
                self._leave()
        if not succeeded:
            raise LockLostError(
                f"the item went to another consumer of {self._name!r}, because this consumer was disconnected for too long",
                token=item.revision,
            )

    def _forget(self, item: StoredItem) -> None:
        """Note that a try has ended. The members may have given the item to another thread already."""
        with self._changed:
            if self._taken.get(item.key) == item.revision:
                del self._taken[item.key]

    def _finish_beside(self, item: StoredItem, returned: StoredItem | None) -> bool:
        """End an item in the background, as soon as the cluster answers; return False if the client is closed."""
        if self._core.is_closed() or self._is_forked:
            return False
        try:
            run_beside(persist, self._finish, item, returned)
        except RuntimeError:  # the program or its event loop ends
            return False
        return True

    def _removing(self, item: StoredItem) -> list[_Step]:
        return [("delete", item.key, False), ("delete", self._ticket(item.key), False)]

    def _failing(self, item: StoredItem) -> list[_Step]:
        key = f"{self._home}failed/".encode() + item.key.rpartition(b"/")[2]
        return [*self._removing(item), ("put", key, item._replace(consumer="").record())]

    def _release(self, item: StoredItem, *, is_outdated: bool = False) -> None:
        """End the reservation of an item, unless another thread has taken it since."""
        with self._changed:
            if self._taken.get(item.key, 0) > item.revision:
                return
            self._backlog.release(item, is_outdated=is_outdated)
            self._return_unwanted()
            self._notify()

    def _note(self, item: StoredItem) -> None:
        """Take note of an item that this client has added."""
        with self._changed:
            is_following = self._is_consumer and not self._members_choose and self._failure is None
            if is_following and item.revision > self._revision:
                self._backlog.store(item)
                self._notify()

    def _return_unwanted(self) -> None:
        """Give back items that this consumer holds but has not reserved, because `get` was canceled or timed out."""
        if self._is_stale or self._open_claims:
            return
        for key in [*self._backlog.consumers.get(self._consumer, ())]:
            self._backlog.reserve(key)
            self._finish_beside(item := self._backlog.items[key], _untried(item))

    def _take_batch(self, batch: list[Any]) -> None:
        # Most events are of items that rivals have taken and finished. No key is used twice, so these items are
        # dropped in bulk, at a fraction of the cost of their events.
        deleted = {entry[0] for is_put, entry, _ in batch if not is_put}
        with self._changed:
            self._claimed -= deleted
            finished = self._backlog.remove(deleted)
            # With the last event in any case, because it has the revision.
            super()._take_batch([event for event in batch[:-1] if event[1][0] not in finished] + batch[-1:])

    def _goes_on(self, batch: list[Any] | None, failure: CoterieError | None) -> bool:
        if batch is None and failure is None and self._has_new_watch:
            self._has_new_watch = False
            return True
        goes_on, consumers = super()._goes_on(batch, failure), len(self._backlog.consumers)
        if goes_on and batch:
            self._let_members_choose()
        is_whole = batch and sum([len(entry[1]) for _, entry, _ in batch]) < _BATCH_BYTES
        if goes_on and is_whole and not self._is_stale and len(self._backlog.free) > 2 * consumers:
            self._pause(min(_PAUSE * (consumers + 3), _PAUSE_MAX))
        return goes_on

    def _pause(self, interval: float) -> None:
        """Let events pile up in the cluster. An open watch would wake a thread of this process for each of them."""
        # On etcd each watch costs a connection.
        if self._watch is None or self._url.startswith("etcd"):
            sleep(interval)
            return
        self._watch._core.close()
        sleep(interval)
        self._watch._resume(self._core.watch(self._prefix, True, self._revision + 1, False))

    def _install(self, entries: Entries) -> None:
        keys = {entry.key for entry in entries}
        known = [key for key, item in self._backlog.items.items() if item.revision <= entries.revision]
        for key in {*known, *map(self._consumer_key, self._backlog.consumers)} - keys:
            self._remove(key)
        # The consumers come first, because their keys sort before those of the items.
        for entry in entries:
            self._store(entry)
        self._return_unwanted()

    def _apply(self, events: list[Event]) -> None:
        for kind, entry, _ in events:
            if kind == "put":
                self._store(entry)
            else:
                self._remove(entry.key)
        self._return_unwanted()

    def _store(self, entry: Entry) -> None:
        kind, _, name = entry.key[len(self._prefix) :].partition(b"/")
        if kind == b"consumer":
            self._backlog.consumers.setdefault(name.decode(), set())
        else:
            self._backlog.store(StoredItem.of(entry))

    def _remove(self, key: bytes) -> None:
        if not self._backlog.remove({key}):
            self._backlog.remove_consumer(key.rpartition(b"/")[2].decode())
        self._claimed.discard(key)
