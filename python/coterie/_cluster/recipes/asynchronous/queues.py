"""Queues of work for consumers in several processes.

An item is one key. Its value holds the consumer that has taken it, and the number of tries. A consumer announces
itself with a key that vanishes with its process. So an item is free if nobody has taken it, or if the key of its
consumer is gone.

A consumer asks the members for the first free item (see `choosers`). If there is none, it watches the queue, and asks
again when an event may have freed one, or when the next one is due. It stops watching while it has work.
"""

from __future__ import annotations

import contextlib
import os
import queue
import time
import warnings
import weakref
from collections.abc import Iterable
from math import inf
from types import TracebackType
from typing import Any, Self

from coterie._base.exports import public
from coterie._cluster.client.arguments import (
    check_not_applying,
    text,
    wait_timeout,
)
from coterie._cluster.client.asynchronous.keyvalue import KeyValue
from coterie._cluster.client.asynchronous.leases import NO_LEASES, KeyLease, open_lease
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.tasks import ClientCore, Mutex, is_shutdown, owner, run_beside, sleep
from coterie._cluster.client.values import Entry, Value
from coterie._cluster.recipes.asynchronous.choosers import CopyChooser, MemberChooser
from coterie._cluster.recipes.asynchronous.mirrors import Follower, Uncopied, persist
from coterie._cluster.recipes.backlog import (
    Layout,
    Offer,
    Retries,
    Return,
    StoredItem,
    described,
    due_after,
    new_consumer_id,
    unchanged,
)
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

# A consumer stops watching after this many events, if it has found an item at each request meanwhile.
_EVENTS_MAX = 64
# Seconds after which a consumer that chooses from a copy asks the members again, because they may have been upgraded.
_ASK_AGAIN = 60.0
# Seconds between two attempts to take an item in an outage, and between two looks at the requests that are on their way.
_RETRY_INTERVAL, _SETTLE_INTERVAL = 0.1, 0.005
# The longest wait before the clock is read again, because it may be adjusted; in seconds.
_WAIT_MAX = 60.0


@public("coterie.aio")
class WorkItem(Uncopied):
    """An item that this process has taken from a `WorkQueue`. Use it in ``async with``, or call `done`.

    If the block raises an exception or the process dies, the item is delivered again. Cancellation,
    `KeyboardInterrupt` and `sys.exit` with the status 0, 130 or 143 do not use up a try. An unfinished item
    that is garbage collected returns to the queue with a `ResourceWarning`.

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

    def __init__(self, queue: WorkQueue, stored: StoredItem) -> None:
        self._queue, self._stored = queue, stored
        self.value, self.tries = stored.value, stored.tries
        self._is_over, self._process = False, os.getpid()

    async def done(self) -> None:
        """Remove the item from the queue permanently.

        Raises
        ------
        LockLostError
            If the item went to another consumer because this process was disconnected for too long.
        """
        await self._end(None)

    async def give_back(self, *, delay: float | None = None, reason: str = "given back") -> None:
        """Return the item to its position in the queue. After its last try, it moves to the failures instead.

        Parameters
        ----------
        delay
            Seconds until the next try. By default, the queue's `retry_delays` apply.
        reason
            The text for `WorkQueue.failure_reasons`, if this was the last try.
        """
        await self._end(self._queue._retries.after_failure(self._stored, text("reason", reason), delay))

    async def postpone(self, delay: float) -> None:
        """Return the item to the queue for `delay` seconds, without using up a try.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         mails = client.queue("mails")
        ...         await mails.put("to: ann")
        ...         mail = await mails.get()
        ...         await mail.postpone(0.01)
        ...         async with await mails.get() as mail:
        ...             print(mail.tries)
        >>> asyncio.run(main())
        1
        """
        await self._end(Return(self._stored.untried()._replace(due=due_after(delay))))

    async def _end(self, returned: Return | None) -> None:
        self._check()
        check_not_applying()
        try:
            await self._queue._finish(self._stored, returned)
        except LockLostError:
            # The item is another consumer's. After other errors it is still ours, and the call may be repeated.
            self._is_over = True
            raise
        except CoterieError:
            self._queue._unfinished[self] = owner(), returned
            raise
        self._is_over = True

    def _end_beside(self, returned: Return | None) -> None:
        """End the item in the background: a variable of the worker's loop may refer to this object forever."""
        self._is_over = self._is_over or self._queue._finish_beside(self._stored, returned)

    def _check(self) -> None:
        if self._process != os.getpid():
            raise StoppedError(f"{self!r} belongs to the process that this one was forked from")
        if self._is_over:
            raise RequestError(f"{self!r} was already done or given back: get another item")

    async def __aenter__(self) -> Self:
        self._check()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_over or self._process != os.getpid():
            return
        returned = None
        if error is not None and is_shutdown(error):
            returned = Return(self._stored.untried())
        elif error is not None:
            returned = self._queue._retries.after_failure(self._stored, described(error))
        try:
            await self._end(returned)
        except BaseException as problem:
            self._end_beside(returned)
            if error is None or not isinstance(problem, CoterieError):
                raise
            error.add_note(f"giving the item back to the queue also failed: {problem}")

    def __del__(self) -> None:
        if self._is_over or self._process != os.getpid():
            return
        if self._queue._finish_beside(
            self._stored, self._queue._retries.after_failure(self._stored, "garbage collected")
        ):
            warnings.warn(
                f"{self!r} was neither done nor given back, so it goes back to the queue: use it in a with statement",
                ResourceWarning,
                stacklevel=2,
                source=self,
            )

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.value!r}, tries={self.tries})"


@public("coterie.aio")
class WorkQueue(Follower):
    """A work queue for consumers in several processes. Created by `coterie.aio.Client.queue`.

    Each item goes to one consumer at a time, until a consumer finishes it. Delivery is at least once: an item
    is delivered again if its consumer fails or is disconnected. A single consumer gets items by priority, and
    then in the order in which they were added. With several consumers, the order is approximate.

    Queues need leases, which only Coterie's members and etcd have. On other backends, even `put` raises
    `RequestError`.

    Notes
    -----
    **Choosing items.** The members give each consumer the first free item, so a consumer's memory does not
    depend on the length of the queue. On etcd, and until all members support format 6, each consumer chooses
    from its own copy of the queue.

    **Crashes.** If an item's consumer has died and the item has one try left, it does not start while its next
    consumer has another item in its last try, unless the same task asks for both. So a job that kills its
    process does not take the jobs beside it into `failures`.

    **A full store** refuses `put`, but consumers continue, and so free up space. A consumer that starts
    then gets no lease, so it has each item for only `ttl` seconds. Consumers that choose from a copy cannot
    record tries in a full store: each counts them separately, and failed items stay in the queue.

    **Cleanup.** An unreferenced queue closes a few seconds after its last use. A closed queue does no
    background work, and leaves no keys in the store if it is empty.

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
        self._keys, (tries, ttl, delays) = Layout(name), settings
        super().__init__(core, kv, self._keys.live, timeout)
        self._name, self._retries, self._ttl = name, Retries(tries, delays), checked_ttl(ttl)
        self._tries = self._retries.tries
        # The objects for this queue in this client, which may differ in their settings.
        self._siblings = siblings
        self._has_leases = not url.startswith(("redis", "zookeeper"))
        self._members = MemberChooser(core, self._keys.home, self._tries, self._ttl, timeout)
        self._chooser: MemberChooser | CopyChooser = self._members
        self._asks_again_at = inf
        self._joining, self._consumer = Mutex(), ""
        # The items that tasks work on, by key and revision, and the task of each that is in its last try.
        self._taken: dict[tuple[bytes, int], StoredItem] = {}
        self._last_tries: dict[tuple[bytes, int], object] = {}
        # The requests for items that are on their way, and those that may have taken an item without saying which.
        self._open_requests: set[object] = set()
        self._lost_requests: set[object] = set()
        # Items whose `done` or `give_back` has failed, with the caller and the item to put back. Its next `get` retries.
        self._unfinished: weakref.WeakKeyDictionary[WorkItem, tuple[object, Return | None]]
        self._unfinished = weakref.WeakKeyDictionary()
        # The latest known revision that may have freed an item.
        self._freed_at = 0
        # The number of events since the queue was last found empty; None while this consumer does not watch.
        self._events: int | None = 0
        self._has_new_watch, self._waiting = False, 0
        # The time at which a waiting task will look for items that have become due.
        self._alarm = inf

    async def put(
        self, value: Value, *, priority: int = 0, delay: float = 0.0, key: str | None = None
    ) -> None:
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
        await self._put(value, priority=priority, delay=delay, key=key)

    async def _put(
        self,
        value: Value,
        *,
        priority: int = 0,
        delay: float = 0.0,
        key: str | None = None,
        note: tuple[bytes, Entry | None, bytes] | None = None,
    ) -> bytes:
        """Add an item, and return its name, or that of the item that waits with this key.

        `note` is another key, its present entry, and its new value. The item is added only if that key changes with it.
        """
        self._check_usable()
        group = b"" if key is None else self._keys.group(key)
        item = self._keys.new_item(value, priority, delay, group)
        steps, conditions = self._keys.addition(item), []
        if note is not None:
            steps.append(("put", note[0], note[2]))
            conditions = [("mod_revision", "==", note[0], False, note[1].mod_revision if note[1] else 0)]
        while True:
            if group:
                others = await self._kv.range(group)
                for entry in others:
                    if await self._is_waiting(other := StoredItem.of(entry)):
                        return other.name
                conditions = [("mod_revision", "<", group, True, others.revision + 1)]
            succeeded, _, revision = await self._core.transaction(conditions, steps, [], self._timeout)
            if succeeded:
                self._announce(revision)
                return item.name
            if note is not None:
                return b""

    async def _is_waiting(self, item: StoredItem) -> bool:
        """Return whether an item waits for its next try: nobody has it, or its consumer is gone."""
        if not item.consumer:
            return True
        if not item.has_tries_left() or await self._kv.entry(self._keys.consumer(item.consumer)) is not None:
            return False
        # The consumer may have finished the item before it left.
        entry = await self._kv.entry(item.key)
        return entry is not None and entry.mod_revision == item.revision

    async def qsize(self) -> int:
        """Return the number of items, including delayed items and items in progress."""
        return await self._kv.count(self._keys.items)

    async def counts(self) -> dict[str, int]:
        """Return the numbers of waiting, running and failed items. Delayed items count as waiting.

        The numbers come from several requests, so they need not add up while consumers work.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         mails = client.queue("mails")
        ...         await mails.put("to: ann")
        ...         async with await mails.get():
        ...             print(await mails.counts())
        >>> asyncio.run(main())
        {'waiting': 0, 'running': 1, 'failed': 0}
        """
        entries = await self._kv.range(self._keys.consumers, keys_only=True)
        consumers = {entry.key.rpartition(b"/")[2].decode() for entry in entries}
        try:
            running = sum([len(await self._members.held(consumer)) for consumer in consumers])
        except OverloadedError:
            raise
        except RequestError:
            items = map(StoredItem.of, await self._kv.range(self._keys.items))
            running = sum(item.consumer in consumers for item in items)
        failed = await self._kv.count(self._keys.failed)
        return {"waiting": max(await self.qsize() - running, 0), "running": running, "failed": failed}

    async def get(self, *, timeout: float | None = None) -> WorkItem:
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
        has_waited = False
        try:
            while True:
                try:
                    offer = await self._take()
                except (OverloadedError, UnavailableError, UnknownOutcomeError):
                    # An item that becomes due in an outage must not end a wait that would have outlasted it.
                    if self._watch is None or time.monotonic() >= end:
                        raise
                    await sleep(_RETRY_INTERVAL)
                    continue
                if offer.item is not None:
                    return WorkItem(self, offer.item)
                if (left := end - time.monotonic()) > 0:
                    has_waited = True
                    await self._await_item(offer, left)
                if time.monotonic() >= end:
                    raise queue.Empty(f"there was no item in {self._name!r} for {wait:g} seconds")
        finally:
            self._keep()
            if has_waited:
                # An event wakes one task, and only one waits for the next delayed item. So each hands on to the next.
                with self._changed:
                    self._changed.notify()

    async def failures(self) -> list[bytes]:
        """Return the values of the items that have used up their tries, oldest first."""
        return [value for value, _ in await self.failure_reasons()]

    async def failure_reasons(self) -> list[tuple[bytes, str]]:
        """Return the value of each failed item, with the reason why its last try failed, oldest first.

        A reason has at most 300 characters. It is empty if the consumer ran release 0.4.0 or earlier.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         mails = client.queue("mails", tries=1)
        ...         await mails.put("to: ann")
        ...         mail = await mails.get()
        ...         await mail.give_back()
        ...         print(await mails.failure_reasons())
        >>> asyncio.run(main())
        [(b'to: ann', 'given back')]
        """
        entries = sorted(await self._kv.range(self._keys.failed), key=lambda entry: entry.create_revision)
        return [(item.value, item.consumer) for item in map(StoredItem.of, entries)]

    async def retry_failures(self) -> int:
        """Put all failed items back into the queue with their tries reset, and return how many there were."""
        count = 0
        for entry in await self._kv.range(self._keys.failed):
            # The condition lets only one of several callers move it.
            failure = StoredItem.of(entry)
            steps = [("delete", entry.key, False), *self._keys.addition(self._keys.revived(failure))]
            succeeded, _, revision = await self._core.transaction(
                [unchanged(failure)], steps, [], self._timeout
            )
            if succeeded:
                self._announce(revision)
                count += 1
        return count

    async def discard_failures(self) -> int:
        """Delete all failed items, and return how many there were.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         mails = client.queue("mails", tries=1)
        ...         await mails.put("to: nobody")
        ...         mail = await mails.get()
        ...         await mail.give_back()
        ...         print(await mails.discard_failures(), await mails.failures())
        >>> asyncio.run(main())
        1 []
        """
        return await self._kv.delete(prefix=self._keys.failed)

    async def close(self) -> None:
        """Stop consuming. Waiting and later calls of `get` raise `StoppedError`.

        You can still finish items that are in progress. The other items stay in the queue, and `Client.queue`
        opens it again.
        """
        self._close(f"the queue {self._name!r}")
        if isinstance(self._chooser, CopyChooser):
            self._chooser._close(f"the queue {self._name!r}")
        if not self._taken:
            await self._leave()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        if self._lease is not None and self._failure is None:
            with contextlib.suppress(RuntimeError):  # the program or its event loop ends
                run_beside(persist, self._lease.release)

    def _check_usable(self) -> None:
        check_not_applying()
        if not self._has_leases:
            raise RequestError(NO_LEASES)

    async def _join(self) -> str:
        """Announce this consumer, the first time and after its lease was lost. Return its id; "" in a full store."""
        # Once for each item, so the usual case takes no lock.
        if self._failure is None and (consumer := self._announced_id()):
            return consumer
        async with self._joining:
            self._check()
            if self._watch is None:
                await self._follow()
            if consumer := self._announced_id():
                return consumer
            # A new id, so that the items which were taken under the old one are free for everybody.
            consumer, lease, self._consumer = new_consumer_id(self._tries), self._lease, ""
            if lease is not None:
                self._lease = None
                run_beside(persist, lease.release)
            with contextlib.suppress(QuotaError):
                lease = await open_lease(self._core, self._ttl, self._timeout)
                try:
                    await lease._put_unique(self._keys.consumer(consumer), b"")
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

    async def _leave(self) -> None:
        """Give back this consumer's remaining items, without counting a try, and delete its key."""
        await self._settle()
        if self._lost_requests:
            await self._return_lost_items()
        for item in [*self._taken.values()]:
            await self._chooser.give_back(item.untried(), has_failed=False)
        async with self._joining:
            if self._lease is not None:
                lease, self._lease = self._lease, None
                await lease.release()

    def _is_dirty(self) -> bool:
        return bool(self._taken or self._open_requests or self._lost_requests)

    async def _flush(self) -> None:
        self._fail(StoppedError("the client is closed"))
        await self._leave()

    # Taking an item

    async def _take(self) -> Offer:
        """Take the first free item, or learn that there is none."""
        while True:
            offer = await self._request(consumer := await self._join())
            if offer.kind in ("taken", "empty"):
                return offer
            if offer.item is not None:
                # Its last consumer could not move it to the failures, or allowed more tries than this one.
                reason = "its consumer died or was disconnected" if offer.item.consumer else "no tries left"
                if revision := await self._chooser.give_back(offer.item.failed(reason), has_failed=True):
                    self._announce(revision)
            elif self._consumer == consumer:
                self._consumer = ""  # it has to announce itself again

    async def _request(self, consumer: str) -> Offer:
        """Ask for an item, so that it ends up among the taken ones, or is given back."""
        # Without the lock, whose cost shows here. `_leave` waits for the requests that have passed the check.
        self._open_requests.add(request := object())
        try:
            self._check()
            offer = await self._ask(consumer)
            self._check()
            if offer.kind == "taken" and (item := offer.item) is not None:
                self._taken[item.key, item.revision] = item
                if item.tries >= self._tries:
                    self._last_tries[item.key, item.revision] = owner()
        except (OverloadedError, UnavailableError):
            raise  # the request had no effect
        except BaseException:
            self._lost_requests.add(request)
            with contextlib.suppress(RuntimeError):  # the program or its event loop ends
                if not self._core.is_closed():
                    run_beside(persist, self._return_lost_items)
            raise
        finally:
            self._open_requests.discard(request)
        return offer

    async def _ask(self, consumer: str) -> Offer:
        """Ask the members for an item, or else a copy of the queue."""
        # A task that collects several items before it finishes any must not wait for itself.
        isolates = owner() not in [*self._last_tries.values()]
        if self._chooser is self._members or time.monotonic() >= self._asks_again_at:
            try:
                offer = await self._members.take(consumer, self._freed_at, isolates=isolates)
            except (OverloadedError, StoppedError):
                raise
            except RequestError:
                with self._changed:
                    self._asks_again_at = time.monotonic() + _ASK_AGAIN
                    if self._chooser is self._members:
                        settings = self._keys, self._tries, self._ttl, self._timeout
                        self._chooser = CopyChooser(self._core, self._kv, *settings)
            else:
                self._chooser = self._members
                return offer
        return await self._chooser.take(consumer, self._freed_at, isolates=isolates)

    async def _settle(self) -> None:
        """Wait until the requests for items that are on their way have ended."""
        requests = self._open_requests.copy()
        while requests & self._open_requests:
            await sleep(_SETTLE_INTERVAL)

    async def _return_lost_items(self) -> None:
        """Give back the items that were taken for a `get` that was canceled, or got no answer."""
        lost = self._lost_requests.copy()
        try:
            held = await self._chooser.held(self._consumer) if self._consumer else []
        except RequestError as error:
            # The members have refused the lost request too, if they do not know this one.
            if type(error) is not RequestError:
                raise
            held = []
        await self._settle()  # the answers of other requests may have been overtaken
        for key, revision in {(entry.key, entry.mod_revision) for entry in held} - {*self._taken}:
            if (entry := await self._kv.entry(key)) is not None and entry.mod_revision == revision:
                await self._chooser.give_back(StoredItem.of(entry).untried(), has_failed=False)
        self._lost_requests -= lost

    # Ending a try

    async def _finish(self, item: StoredItem, returned: Return | None) -> None:
        """Remove an item that this consumer has taken, or give it back."""
        self._keep()
        if returned is None:
            steps = self._keys.removal(item)
            succeeded, _, revision = await self._core.transaction([unchanged(item)], steps, [], self._timeout)
        else:
            revision = await self._chooser.give_back(returned.item, has_failed=returned.has_failed)
            succeeded = revision is not None
        self._taken.pop((item.key, item.revision), None)
        # The end of a last try frees the items that were passed over.
        if self._last_tries.pop((item.key, item.revision), None) is not None or returned is not None:
            self._announce(revision if succeeded else 0)
        if self._failure is not None and not self._taken:
            # The item is finished, even if deleting the consumer's key fails.
            with contextlib.suppress(CoterieError):
                await self._leave()
        if not succeeded:
            raise LockLostError(
                f"the item was deleted, or went to another consumer of {self._name!r} because this one was disconnected for too long",
                token=item.revision,
            )

    def _finish_beside(self, item: StoredItem, returned: Return | None) -> bool:
        """End an item in the background, as soon as the cluster answers; return False if the client is closed."""
        if self._core.is_closed() or self._is_forked:
            return False
        try:
            run_beside(persist, self._finish, item, returned)
        except RuntimeError:  # the program or its event loop ends
            return False
        return True

    # Waiting for an item

    async def _await_item(self, offer: Offer, timeout: float) -> None:
        """Wait until an item may have become free since the members had none."""
        with self._changed:
            self._check()
            if self._events is None:
                self._has_new_watch = True
                self._replace_watch(offer.revision, is_prefix=True)
            self._events = 0
            if self._freed_at <= offer.revision:
                await self._sleep(timeout, offer.due)

    async def _sleep(self, timeout: float, due: float) -> None:
        """Wait for a notification. Only one of the waiting tasks also waits for the next item to become due."""
        if is_alarm := due < self._alarm:
            self._alarm, timeout = due, min(timeout, due - time.time())
        self._waiting += 1
        try:
            await self._changed.wait(min(timeout, _WAIT_MAX))
        finally:
            self._waiting -= 1
            if is_alarm and self._alarm == due:
                self._alarm = inf

    def _announce(self, revision: int) -> None:
        """Tell this client's consumers of a change, ahead of its event, so that their next `get` sees it."""
        for reference in self._siblings.valuerefs():  # a copy, because other threads may add to it
            if (consumer := reference()) is not None and consumer._watch is not None:
                consumer._wake(revision)

    def _wake(self, revision: int) -> None:
        with self._changed:
            self._freed_at = max(self._freed_at, revision)
            self._changed.notify()

    def _replace_watch(self, revision: int, *, is_prefix: bool) -> None:
        if self._watch is not None:
            previous = self._watch._core
            self._watch._resume(self._core.watch(self._prefix, is_prefix, revision + 1, False))
            previous.close()

    async def _read(self) -> None:
        """Learn the revision after which the watch begins. Events before it may have been missed."""
        entries = await self._kv.range(self._prefix, limit=1, keys_only=True)
        with self._changed:
            self._revision, self._events = entries.revision, 0
            if self._watch is not None:
                self._wake(entries.revision)

    def _take_batch(self, batch: list[Any]) -> None:
        freed_at = self._keys.last_freeing(batch)
        with self._changed:
            if freed_at > self._freed_at:
                self._wake(freed_at)
            if self._events is not None:
                self._events += len(batch)
                if self._events > _EVENTS_MAX and not self._waiting:
                    # A key that never changes. The reader stays, because it keeps this object alive after its last use.
                    self._replace_watch(batch[-1][1][3], is_prefix=False)
                    self._events = None

    async def _goes_on(self, batch: list[Any] | None, failure: CoterieError | None) -> bool:
        if batch is None and failure is None and self._has_new_watch:
            self._has_new_watch = False
            return True
        return await super()._goes_on(batch, failure)
