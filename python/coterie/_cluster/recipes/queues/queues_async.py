"""The public interface of queues. The modules `producers` and `consumers` do the work."""

from __future__ import annotations

import weakref
from datetime import timedelta
from typing import Self

from coterie._base import simulated
from coterie._base.exports import public
from coterie._cluster.client.arguments import check_not_applying, text, wait_timeout
from coterie._cluster.client.asyncio_primitives import is_shutdown, owner
from coterie._cluster.client.values import Value
from coterie._cluster.recipes.followers_async import Closing
from coterie._cluster.recipes.local_copies import Uncopied
from coterie._cluster.recipes.queues.consumers_async import QueueConsumer
from coterie._cluster.recipes.queues.items import ItemState, TakenItem
from coterie._cluster.recipes.queues.joining_async import await_empty
from coterie._cluster.recipes.queues.machines_async import QueueMachine
from coterie._cluster.recipes.queues.messages import (
    Consumed,
    Discard,
    Enqueue,
    Interrupted,
    NewJob,
    ReadConsumers,
    ReadHeld,
    ReadSize,
    Retry,
    TryOutcome,
)
from coterie._cluster.recipes.queues.new_items import (
    BATCH_MAX,
    check_size,
    checked_priority,
    due_after,
    new_ids,
)
from coterie._cluster.recipes.queues.producers_async import Producer, check_usable
from coterie._cluster.recipes.queues.reasons import in_words
from coterie.exceptions import CoterieError, LockLostError

# The `WorkQueue` objects, keyed by the ids of their consumers. A consumer may outlive its `WorkQueue`.
_queues: weakref.WeakValueDictionary[int, WorkQueue] = weakref.WeakValueDictionary()


@public("coterie.aio")
class WorkItem(TakenItem):
    """An item that this process has taken from a `WorkQueue`. Use it in ``async with``, or call `done`.

    If the block raises an exception or the process dies, the item is delivered again. "Stopping a consumer" in
    :doc:`/queues` covers cancellation.

    Attributes
    ----------
    value : bytes
        The value that was put into the queue.
    tries : int
        How many times the item has been delivered, including this time.

    Notes
    -----
    If `done`, `give_back` or `postpone` fails during an outage, you can call it again. Otherwise, the end of the block
    or your next `WorkQueue.get` completes the call. An unfinished item that is garbage collected returns to the queue
    with a `ResourceWarning`.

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

    _queue: QueueConsumer

    async def done(self) -> None:
        """Remove the item from the queue permanently.

        Raises
        ------
        LockLostError
            If the item went to another consumer because this process was disconnected for too long.
        """
        await self._end(Consumed())

    async def give_back(self, *, delay: float | timedelta | None = None, reason: str = "given back") -> None:
        """Return the item to its position in the queue. After its last try, it moves to the failures instead.

        Parameters
        ----------
        delay
            Seconds until the next try. By default, the queue's `retry_delays` apply.
        reason
            The text for `WorkQueue.failure_reasons`, if this was the last try.
        """
        await self._end(self._queue.retries.failure(self._claim, text("reason", reason), delay))

    async def postpone(self, delay: float | timedelta) -> None:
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
        await self._end(Interrupted(due_after(delay)))

    async def _end(self, outcome: TryOutcome) -> None:
        self._check()
        check_not_applying()
        try:
            await self._queue.finish(self._claim, outcome)
        except LockLostError:
            self._state = ItemState.ENDED  # the item belongs to another consumer now
            raise
        except CoterieError:  # the item is still ours, so the call may be repeated
            if self._is_pending():  # another thread or task may have ended it meanwhile
                self._decision = outcome
                self._state = ItemState.UNCONFIRMED
                self._queue.in_progress.unconfirmed[self] = owner()
            raise
        self._state = ItemState.ENDED

    async def __aenter__(self) -> Self:
        self._check()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not self._is_pending():
            return
        outcome = self._ending(error, is_shutdown)
        try:
            await self._end(outcome)
        except BaseException as problem:
            self._end_later(outcome)
            if error is None or not isinstance(problem, CoterieError):
                raise
            error.add_note(f"giving the item back to the queue also failed: {problem}")


@public("coterie.aio")
class WorkQueue(Uncopied, Closing):
    """A work queue for consumers in several processes. Created by `coterie.aio.Client.queue`.

    Each item goes to one consumer at a time, until a consumer finishes it. Delivery is at least once: an item
    is delivered again if its consumer fails or is disconnected. A single consumer gets items by priority, and
    then in the order in which they were added. With several consumers, the order is approximate.

    Queues need leases, which only Coterie's members and etcd have. On other backends, even `put` raises
    `RequestError`. See :doc:`/queues` for retries and crashes.

    Notes
    -----
    When a process dies, each of its items loses a try. If that leaves several items with only one try, a consumer
    hands them out one at a time, so that a job that kills its process does not make the others fail. A thread or task
    that already has one of them can take more.

    The members choose each item, so a consumer's memory does not depend on the length of the queue. On etcd,
    each consumer keeps a copy of the queue, which suits a few hundred thousand small items.

    A full store refuses `put`, but consumers keep working, and so free up space. A consumer that starts then gets no
    lease, and renews its items from a thread or from its event loop. A full etcd allows no renewal, so there a job that
    takes longer than `ttl` may run twice, consumers count tries separately, and failed items stay in the queue.

    A queue that nothing refers to closes a few seconds after its last use. If it is empty, it leaves no keys.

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

    def __init__(self, follower: QueueConsumer) -> None:
        self._consumer = follower  # the parameter keeps its released name
        self._machine = QueueMachine(follower.context, follower.prefix)
        self._producer = Producer(self._machine, follower.siblings)

    async def put(
        self, value: Value, *, priority: int = 0, delay: float | timedelta = 0.0, key: str | None = None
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
            If an item with this key is already waiting, nothing is added. See "Avoiding duplicates" in :doc:`/queues`.
            The item of a consumer that has died counts as waiting, unless it was on its last try.
        """
        check_usable(self._machine.context)
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            raise TypeError(
                f"an item must be bytes or str, not {type(value).__name__}; encode it first, for example with json.dumps"
            )
        data = value.encode() if isinstance(value, str) else bytes(value)
        check_size(self._machine.prefix, len(data))
        item = NewJob(new_ids(1, key)[0], data)
        await self._producer.enqueue(
            Enqueue([item], checked_priority(priority), due_after(delay), is_plain=True)
        )

    async def qsize(self) -> int:
        """Return the number of items, including delayed items and items in progress."""
        count: int = (await self._machine.ask(ReadSize())).queued
        return count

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
        # Without members, finding the running items means reading the whole queue.
        may_run = self._machine.is_on_members or await self._machine.ask(ReadConsumers())
        running = len(await self._machine.ask(ReadHeld())) if may_run else 0
        size = await self._machine.ask(ReadSize())
        return {"waiting": max(size.queued - running, 0), "running": running, "failed": size.failed}

    async def get(self, *, timeout: float | timedelta | None = None) -> WorkItem:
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
        return await self._consumer.get(timeout, WorkItem)

    async def join(self, *, timeout: float | timedelta | None = None) -> None:
        """Wait until the queue is empty: each item, including delayed ones, is finished or has used up its tries.

        Items that any client adds in the meantime count, too. Like `get`, a waiting call continues through an outage.

        Raises
        ------
        TimeoutError
            If items are left after `timeout` seconds.

        Examples
        --------
        >>> import asyncio
        >>> import coterie.aio
        >>> async def main():
        ...     async with coterie.aio.connect("memory:") as client:
        ...         mails = client.queue("mails")
        ...         await mails.put("to: ann")
        ...         async with await mails.get() as mail:
        ...             print(mail.value)
        ...         await mails.join(timeout=5)
        ...         print(await mails.failures())
        >>> asyncio.run(main())
        b'to: ann'
        []
        """
        wait = wait_timeout(timeout)
        if not await await_empty(self._machine, wait):
            raise TimeoutError(f"the queue {self._consumer.name!r} still has items after {wait:g} seconds")

    async def failures(self) -> list[bytes]:
        """Return the values of the items that have used up their tries, oldest first."""
        return [value for value, _ in await self.failure_reasons()]

    async def failure_reasons(self) -> list[tuple[bytes, str]]:
        """Return the value of each failed item, with the reason why its last try failed, oldest first.

        A reason has at most 300 characters.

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
        items = await self._machine.read_all(["failed"])
        for item in items:
            simulated.note_read_failure(item.id)
        return [(item.call, in_words(item.error)) for item in items]

    async def retry_failures(self) -> int:
        """Put all failed items back into the queue with their tries reset, and return how many there were."""
        ids = await self._failed_ids()
        # The retry of one job may revive others. If several callers retry at once, each item counts for only one.
        replies = await self._producer.change(*map(Retry, ids))
        return len(
            {notice.job for reply in replies for notice in reply.notices if notice.kind == "added"} & {*ids}
        )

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
        ids = await self._failed_ids()
        batches = (Discard(ids[at : at + BATCH_MAX]) for at in range(0, len(ids), BATCH_MAX))
        return sum(reply.changed for reply in await self._producer.change(*batches))

    async def _failed_ids(self) -> list[str]:
        return [item.id for item in await self._machine.read_all(["failed"], is_brief=True)]

    async def close(self) -> None:
        """Stop consuming. Waiting and later calls of `get` raise `StoppedError`.

        You can still finish items that are in progress. The other items stay in the queue, and `Client.queue`
        opens it again.
        """
        await self._consumer.close()

    def __reduce_ex__(self, protocol: object) -> str | tuple[object, ...]:
        source = self._consumer.source
        return super().__reduce_ex__(protocol) if source is None else (source.opener, (source.client,))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._consumer.name!r})"


def queue_of(consumer: QueueConsumer) -> WorkQueue:
    """Return the `WorkQueue` for a consumer. The same object is returned as long as the program refers to it."""
    return _queues.get(id(consumer)) or _queues.setdefault(id(consumer), WorkQueue(consumer))


def consumer_of(queue: WorkQueue) -> QueueConsumer:
    """Return the part of a queue that takes items."""
    return queue._consumer  # noqa: SLF001 - the package's accessor for this private attribute
