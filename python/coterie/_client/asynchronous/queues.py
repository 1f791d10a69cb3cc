"""Queues of work for consumers in several processes.

An item is one key. Its value names the consumer that has taken it, and how often it was taken. A consumer announces
itself with a key that vanishes with its process. So an item is free if nobody has taken it, or if the key of who has
taken it is gone; all consumers see both in one watch, in the order of the changes.
"""

from __future__ import annotations

import bisect
import contextlib
import heapq
import json
import operator
import queue
import random
import time
import uuid
import warnings
from math import inf, isfinite
from types import TracebackType
from typing import Any, NamedTuple, Self

from coterie._client.arguments import refused, seconds, wait_timeout, whole_number
from coterie._client.asynchronous.keyvalue import KeyValue
from coterie._client.asynchronous.leases import KeyLease, open_lease
from coterie._client.asynchronous.mirrors import Follower, Uncopied
from coterie._client.asynchronous.transactions import Transaction
from coterie._client.holds import checked_ttl
from coterie._client.keys import home_of
from coterie._client.tasks import ClientCore, Mutex, run_beside, sleep
from coterie._client.values import Entries, Entry, Event, Value
from coterie.exceptions import CoterieError, LockLostError, RequestError

# When several consumers wait for one item, each of them waits a random time before it tries to take the item: up to
# this many seconds for each rival. Otherwise nearly all of their attempts would fail.
_SPREAD = 0.0002


class _Stored(NamedTuple):
    """An item as it is in the cluster. Its first three fields give its place in the queue."""

    priority: int
    created: int
    key: bytes
    revision: int
    #: When the item may be taken, in seconds since 1970.
    due: float
    tries: int
    consumer: str
    value: bytes

    @classmethod
    def of(cls, entry: Entry) -> _Stored:
        head, _, value = entry.value.partition(b"\n")
        return cls(
            created=entry.create_revision,
            key=entry.key,
            revision=entry.mod_revision,
            value=value,
            **json.loads(head),
        )

    def record(self, **changes: Any) -> bytes:
        """Return the value of the item's key after some changes."""
        head = {"priority": self.priority, "due": self.due, "tries": self.tries, "consumer": self.consumer}
        return json.dumps(head | changes).encode() + b"\n" + self.value


class WorkItem(Uncopied):
    """An item that this process has taken from a `WorkQueue`. Use it in ``async with``, or call `done`.

    If the block raises an exception, or the process dies, the item goes to a consumer again.

    Attributes
    ----------
    value : bytes
        What was put into the queue.
    tries : int
        How often the item was taken from the queue, including this time.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         mails = client.queue("mails")
    ...         await mails.put("to: ann")
    ...         mail = await mails.get()
    ...         await mail.give_back()
    ...         async with await mails.get() as mail:
    ...             print(mail.value, mail.tries)
    >>> asyncio.run(main())
    b'to: ann' 2
    """

    def __init__(self, queue: WorkQueue, stored: _Stored) -> None:
        self._queue, self._stored = queue, stored
        self.value, self.tries = stored.value, stored.tries
        self._is_over = False

    async def done(self) -> None:
        """Remove the item from the queue for good.

        Raises
        ------
        LockLostError
            If the item went to another consumer, because this process was cut off from the cluster for too long.
        """
        await self._end(is_done=True)

    async def give_back(self) -> None:
        """Return the item to the queue, where it keeps its place. After too many tries it becomes a failure."""
        await self._end(is_done=False)

    async def _end(self, *, is_done: bool) -> None:
        self._check()
        try:
            await self._queue._finish(self._stored, is_done=is_done)
        except LockLostError:
            # The item is another consumer's. After other errors it is still ours, and the call may be
            # repeated.
            self._is_over = True
            raise
        self._is_over = True

    def _check(self) -> None:
        if self._is_over:
            raise RequestError(f"{self!r} was done or given back before: get another item")

    async def __aenter__(self) -> Self:
        self._check()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_over:
            return
        if error is None:
            await self.done()
            return
        try:
            await self.give_back()
        except CoterieError as problem:
            error.add_note(f"giving the item back to the queue failed, too: {problem}")

    def __del__(self) -> None:
        if not self._is_over and self._queue._drop(self._stored):
            warnings.warn(
                f"{self!r} was neither done nor given back, so it goes back to the queue: use it in a with statement",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r}, tries={self.tries})"


class WorkQueue(Follower):
    """A queue of work for consumers in several processes. Made by `coterie.aio.Client.queue`.

    Each item goes to one consumer at a time, until a consumer is done with it: at least once, and twice only if a
    consumer failed or was cut off from the cluster. A single consumer gets the items by priority, and equal ones in
    the order in which they were put; several consumers take them in about this order.

    Examples
    --------
    >>> import asyncio
    >>> import coterie.aio
    >>> async def main():
    ...     async with coterie.aio.connect("memory:") as client:
    ...         mails = client.queue("mails")
    ...         await mails.put("to: ann")
    ...         await mails.put("to: bob", priority=-1)
    ...         async with await mails.get(timeout=5) as mail:
    ...             print(mail.value, await mails.qsize())
    >>> asyncio.run(main())
    b'to: bob' 2
    """

    def __init__(
        self, core: ClientCore, kv: KeyValue, name: str, tries: int, ttl: float, timeout: float
    ) -> None:
        self._home = home_of("queue", name)
        super().__init__(core, kv, f"{self._home}live/".encode(), timeout)
        self._name, self._tries, self._ttl = name, whole_number("tries", tries, 1), checked_ttl(ttl)
        self._items: dict[bytes, _Stored] = {}
        # The places of the items that are due, in order, and the others by when they will be.
        self._order: list[tuple[int, int, bytes]] = []
        self._later: list[tuple[float, bytes]] = []
        self._consumers: set[str] = set()
        # This consumer and its lease.
        self._joining, self._consumer = Mutex(), ""
        self._lease: KeyLease | None = None
        # Items that this consumer has taken or just missed: it leaves them alone up to this revision.
        self._passed: dict[bytes, float] = {}

    async def put(self, value: Value, *, priority: int = 0, delay: float = 0.0) -> None:
        """Add an item.

        Parameters
        ----------
        value
            What consumers get, as bytes.
        priority
            Items with a smaller number come first.
        delay
            Seconds until a consumer may take the item, by the clocks of the machines.
        """
        if not isfinite(seconds("delay", delay, or_zero=True)):
            raise refused("delay", delay, "a number of seconds")
        # Without a delay no time is stored, so that a consumer whose clock is behind need not wait.
        due = time.time() + delay if delay else 0.0
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            raise TypeError(
                f"an item must be bytes or str, not {type(value).__name__}; json.dumps makes text of plain data"
            )
        data = value.encode() if isinstance(value, str) else bytes(value)
        item = _Stored(operator.index(priority), 0, b"", 0, due, 0, "", data)
        await self._kv.put(f"{self._home}live/item/{uuid.uuid4().hex}", item.record())

    async def qsize(self) -> int:
        """Return the number of items, including those that consumers work on and those that are not due."""
        return await self._kv.count(f"{self._home}live/item/")

    async def get(self, *, timeout: float | None = None) -> WorkItem:
        """Take the next item, and wait until there is one.

        Raises
        ------
        queue.Empty
            If there was none within `timeout` seconds.
        """
        wait = wait_timeout(timeout)
        end = None if wait is None else time.monotonic() + wait
        while True:
            await self._join()
            item, pause = await self._choose(end)
            if item is None:
                raise queue.Empty(f"there was no item in {self._name!r} for {wait:g} seconds")
            try:
                if pause:
                    await sleep(pause)
                taken = await self._claim(item)
            except BaseException:
                # Or this consumer would pass over the item for ever.
                self._unreserve(item)
                raise
            if taken is not None:
                return taken

    async def failures(self) -> list[bytes]:
        """Return the values of the items that were tried too often, oldest first."""
        found = sorted(await self._kv.range(f"{self._home}failed/"), key=lambda entry: entry.create_revision)
        return [_Stored.of(entry).value for entry in found]

    async def retry_failures(self) -> int:
        """Put all failures back into the queue, with as many tries as at first, and return their number."""
        count = 0
        for entry in await self._kv.range(f"{self._home}failed/"):
            # A new key, so the item goes to the end of the queue. The condition lets only one of several
            # callers move it.
            key = f"{self._home}live/item/{uuid.uuid4().hex}"
            change = self._kv.transaction().require(entry.key, mod_revision=entry.mod_revision)
            change.delete(entry.key).put(key, _Stored.of(entry).record(tries=0, consumer=""))
            count += (await change.commit()).succeeded
        return count

    async def _join(self) -> None:
        """Announce this consumer, the first time and after its lease was lost."""
        async with self._joining:
            if not self._revision:
                await self._follow()
            self._check()
            if self._lease is None or self._lease.lost.is_set():
                # A new id, so that the items which were taken under the old one are free for everybody.
                consumer, lease = uuid.uuid4().hex, await open_lease(self._core, self._ttl, self._timeout)
                try:
                    await lease._put_unique(self._consumer_key(consumer), b"")
                except BaseException:
                    # Other consumers would leave items to a consumer that does not exist.
                    with contextlib.suppress(RuntimeError):  # the program ends
                        run_beside(lease.release)
                    raise
                self._consumer, self._lease = consumer, lease

    def _consumer_key(self, consumer: str) -> bytes:
        return self._prefix + f"consumer/{consumer}".encode()

    async def _choose(self, end: float | None) -> tuple[_Stored | None, float]:
        """Reserve a free item, and return it with the time to wait before taking it; None at the instant `end`."""
        with self._changed:
            while not (free := self._free_items())[0]:
                self._check()
                left = None if end is None else end - time.monotonic()
                if left is not None and left <= 0:
                    return None, 0.0
                waits = [] if left is None else [left]
                if self._later:
                    waits.append(max(0.0, self._later[0][0] - time.time()))
                await self._changed.wait_for(
                    lambda: bool(self._free_items()[0]) or self._failure is not None, min(waits, default=None)
                )
            items, rivals = free
            # A few consumers that take different items do not disturb each other.
            item = random.choice(items)  # noqa: S311 - no secret
            # Reserved, so that other tasks that use this object do not choose the same item.
            self._passed[item.key] = inf
            return item, random.random() * _SPREAD * (rivals if rivals > len(items) else 0)  # noqa: S311 - no secret

    def _free_items(self) -> tuple[list[_Stored], int]:
        """Return the first free items, at most one for each idle consumer, and the number of idle consumers."""
        while self._later and self._later[0][0] <= time.time():
            key = heapq.heappop(self._later)[1]
            if key in self._items:
                bisect.insort(self._order, self._items[key][:3])
        free, busy = list[_Stored](), set[str]()
        for *_, key in self._order:
            item = self._items[key]
            # An item that names a vanished consumer is free. `_passed` tells which of our own are in use.
            if item.consumer in self._consumers and item.consumer != self._consumer:
                busy.add(item.consumer)
            elif item.revision > self._passed.get(key, 0):
                free.append(item)
            idle = max(1, len(self._consumers) - len(busy))
            if len(free) >= idle:
                return free, idle
        return free, max(1, len(self._consumers) - len(busy))

    async def _claim(self, item: _Stored) -> WorkItem | None:
        """Take a reserved item, and return it; None if another consumer was faster, or if it is a failure now."""
        taken = item._replace(tries=item.tries + 1, consumer=self._consumer)
        session = self._consumer_key(self._consumer)
        change = self._kv.transaction().require(item.key, mod_revision=item.revision)
        # The consumer of its last try has died, so nobody has moved the item to the failures.
        if item.tries >= self._tries:
            self._add_failure(change, item)
        else:
            # Without this consumer's key, all others would take the item for free at once.
            change.require(session, exists=True).put(item.key, taken.record())
        # To tell which condition has failed.
        change.otherwise.get(session)
        result = await change.commit()
        if result.succeeded and item.tries < self._tries:
            return WorkItem(self, taken._replace(revision=result.revision))
        if not result.succeeded and result.results == [None]:
            # The key of this consumer is gone, so it has to announce itself again.
            self._lease = None
            self._passed.pop(item.key, None)
        else:
            # The copy is behind: leave the item alone until an event tells what has become of it.
            self._passed[item.key] = item.revision
        return None

    async def _finish(self, item: _Stored, *, is_done: bool) -> None:
        """Remove an item that this consumer has taken, or return it to the queue."""
        change = self._kv.transaction().require(item.key, mod_revision=item.revision)
        if is_done:
            change.delete(item.key)
        elif item.tries >= self._tries:
            self._add_failure(change, item)
        else:
            change.put(item.key, item.record(consumer=""))
        result = await change.commit()
        with self._changed:
            if not result.succeeded:
                self._passed.pop(item.key, None)
                raise LockLostError(
                    f"the item went to another consumer of {self._name!r}, because this one was cut off for too long",
                    token=item.revision,
                )
            if not is_done and item.tries < self._tries and item.key in self._items:
                # At once, and not when the event comes: until then the next items would be taken before this one.
                self._items[item.key] = item._replace(revision=result.revision, consumer="")
                self._passed[item.key] = 0
                self._changed.notify_all()

    def _drop(self, item: _Stored) -> bool:
        """Give back an item that nobody refers to any more; return False if the client is closed."""
        if self._failure is not None or self._core.is_closed():
            return False
        try:
            run_beside(self._give_back, item)
        except RuntimeError:  # the program or its event loop ends
            return False
        return True

    async def _give_back(self, item: _Stored) -> None:
        try:
            await self._finish(item, is_done=False)
        except CoterieError:
            self._unreserve(item)

    def _unreserve(self, item: _Stored) -> None:
        """Let this consumer take an item again."""
        with self._changed:
            self._passed.pop(item.key, None)
            self._changed.notify_all()

    def _add_failure(self, change: Transaction, item: _Stored) -> None:
        name = item.key.rpartition(b"/")[2].decode()
        change.delete(item.key).put(f"{self._home}failed/{name}", item.record(consumer=""))

    def _install(self, entries: Entries) -> None:
        self._items, self._order, self._later, self._consumers = {}, [], [], set()
        for entry in entries:
            self._store(entry)

    def _apply(self, events: list[Event]) -> None:
        for event in events:
            if event.kind == "put":
                self._store(event.entry)
            else:
                self._remove(event.key)

    def _store(self, entry: Entry) -> None:
        kind, _, name = entry.key[len(self._prefix) :].partition(b"/")
        if kind == b"consumer":
            self._consumers.add(name.decode())
            return
        item = _Stored.of(entry)
        before = self._items.get(item.key)
        if before is not None:  # it keeps its place
            # `_finish` has put a newer state here, ahead of the events.
            if before.revision > item.revision:
                return
        elif item.due > time.time():
            heapq.heappush(self._later, (item.due, item.key))
        else:
            bisect.insort(self._order, item[:3])
        self._items[item.key] = item

    def _remove(self, key: bytes) -> None:
        self._consumers.discard(key.rpartition(b"/")[2].decode())
        self._passed.pop(key, None)
        item = self._items.pop(key, None)
        if item is not None:
            place = bisect.bisect_left(self._order, item[:3])
            # An item that is not due yet is in `_later`, where `_free_items` skips it.
            if self._order[place : place + 1] == [item[:3]]:
                del self._order[place]
