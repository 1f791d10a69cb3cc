"""Clients for event loops: they do the same as other clients, with `await`."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

import pytest

import coterie.aio
from support.waiting import TIMEOUT

Backend = Any  # the class is in conftest.py, which tests cannot import


def looped(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[[Backend], None]:
    """Run a test in an event loop of its own, with two clients of one cluster and a name that is new."""

    @wraps(test)
    def run(backend: Backend) -> None:
        async def main() -> None:
            async with connected(backend) as (one, other):
                await asyncio.wait_for(test(one, other, f"test-{uuid.uuid4()}/"), 60)

        asyncio.run(main())

    del run.__wrapped__  # type: ignore[attr-defined] # or pytest would look for fixtures
    return run


@asynccontextmanager
async def connected(backend: Backend) -> AsyncIterator[tuple[coterie.aio.Client, coterie.aio.Client]]:
    one = coterie.aio.connect(backend.url, timeout=TIMEOUT, **backend.settings)
    other = coterie.aio.connect(backend.url, timeout=TIMEOUT, **backend.settings)
    async with one, other:
        yield one, other


async def until(holds: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not await holds():
            await asyncio.sleep(0.001)


async def queued(client: coterie.aio.Client, name: str, what: str = "lock") -> int:
    return await client.kv.count(f"\0queue/{what}/{name}\0")


@looped
async def test_keys_and_values(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    first = await one.kv.put(name, "v")
    assert await other.kv.get(name) == b"v"
    entry = await other.kv.entry(name)
    assert entry is not None
    assert entry.create_revision == first
    assert await one.kv.compare_and_swap(name, entry, "w")
    assert not await one.kv.compare_and_swap(name, entry, "x")
    assert await one.kv.range(name) == [entry._replace(value=b"w", mod_revision=first + 1, version=2)]
    assert await one.kv.delete(name) == 1
    with pytest.raises(coterie.RequestError):
        await one.kv.put("", "v")
    with pytest.raises(TypeError):
        await one.kv.put(1, "v")  # type: ignore[arg-type]


@pytest.mark.slow
@looped
async def test_a_thousand_puts_at_once(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    revisions = await asyncio.gather(*(one.kv.put(f"{name}{n}", str(n)) for n in range(1000)))
    assert len(set(revisions)) == 1000
    values = await asyncio.gather(*(other.kv.get(f"{name}{n}") for n in range(1000)))
    assert values == [str(n).encode() for n in range(1000)]
    assert await one.kv.put_many({f"{name}{n}": "v" for n in range(1000)}) > max(revisions)


@pytest.mark.slow
@looped
async def test_a_large_range_is_read_completely(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    await one.kv.put_many({f"{name}{n:02}": b"v" * 200_000 for n in range(50)})
    assert len(await one.kv.range(name)) == 50
    assert len(await one.kv.range(name, limit=49, descending=True)) == 49


@looped
async def test_transactions(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    once = one.kv.transaction().require(name, exists=False).put(name, "v").get(name)
    once.otherwise.delete(name)
    first, second = await once.commit(), await once.commit()
    assert first.succeeded
    assert first.results[1] is not None
    assert (second.succeeded, second.results) == (False, [1])


@pytest.mark.slow
@looped
async def test_watches(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    async with one.watch(name) as watch:
        assert await watch.next_batch(timeout=0.01) == []
        waiting = asyncio.create_task(anext(watch))
        await asyncio.sleep(0.01)
        waiting.cancel()
        await asyncio.wait([waiting])
        for n in range(100):
            await other.kv.put(name, str(n))
        events = [await anext(watch) for _ in range(100)]
        assert [event.value for event in events] == [str(n).encode() for n in range(100)]
        ending = asyncio.create_task(anext(watch, None))
        await asyncio.sleep(0.01)
        watch.close()
        assert await ending is None


@pytest.mark.slow
@looped
async def test_a_cancelled_wait_loses_no_event(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    seen = []
    start = await other.kv.put(name, "0")
    async with one.watch(name, start) as watch:
        for n in range(1, 200):
            await other.kv.put(name, str(n))
            try:
                async with asyncio.timeout(0.0001 * (n % 7)):
                    seen.append(await anext(watch))
            except TimeoutError:
                pass
        while len(seen) < 200:
            seen.append(await anext(watch))
    assert [event.value for event in seen] == [str(n).encode() for n in range(200)]


@looped
async def test_compacted_history_raises(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    first = await one.kv.put(name, "1")
    last = await one.kv.put(name, "2")
    await one.compact(last)
    with pytest.raises(coterie.CompactedError) as caught:
        await anext(one.watch(name, first))
    assert caught.value.revision == last


@pytest.mark.slow
@looped
async def test_locks_exclude_tasks(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    inside, tokens = [], []

    async def enter(which: int) -> None:
        for _ in range(10):
            async with (one, other)[which % 2].lock(name) as lock:
                inside.append(which)
                tokens.append(lock.token)
                await asyncio.sleep(0.0001)
                assert inside == [which]
                inside.pop()

    await asyncio.gather(*(enter(which) for which in range(10)))
    assert len(tokens) == 100
    assert tokens == sorted(set(tokens))


@looped
async def test_a_canceled_waiter_leaves_the_queue(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    lock = one.lock(name)
    await lock.acquire()
    waiting = [asyncio.create_task(other.lock(name).acquire()) for _ in range(20)]
    await until(lambda: is_(queued(one, name), 21))
    for task in waiting:
        task.cancel()
    await asyncio.wait(waiting)
    assert all(task.cancelled() for task in waiting)
    await until(lambda: is_(queued(one, name), 1))
    await lock.release()
    assert await other.lock(name).acquire(blocking=False)


@pytest.mark.slow
@looped
async def test_a_task_that_is_canceled_as_it_gets_the_lock_holds_nothing(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    for n in range(100):
        async with one.lock(name):
            task = asyncio.create_task(other.lock(name).acquire())
            await asyncio.sleep(0.0002 * (n % 5))
        await asyncio.sleep(0.0001 * (n % 7))
        if not task.cancel():
            await task
        await asyncio.wait([task])
        if not task.cancelled():
            await until(lambda: is_(queued(one, name), 1))
            await one.kv.delete(prefix=f"\0queue/lock/{name}\0")
        await until(lambda: is_(queued(one, name), 0))


@looped
async def test_acquire_takes_a_timeout(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    async with one.lock(name):
        assert not await other.lock(name).acquire(blocking=False)
        assert not await other.lock(name).acquire(timeout=0.01)
        with pytest.raises(coterie.LockTimeoutError):
            async with other.lock(name, timeout=0.01):
                pytest.fail("it is another's")
    async with other.lock(name, timeout=TIMEOUT):
        pass
    with pytest.raises(RuntimeError):
        await other.lock(name).release()


@pytest.mark.slow
@looped
async def test_a_scope_ends_when_its_lock_is_lost(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    reached, entered = [], asyncio.Event()

    async def hold(lock: coterie.aio.Lock | coterie.aio.RLock) -> None:
        async with lock:
            reached.append(lock)
            entered.set()
            await asyncio.sleep(60)

    for lock in (one.lock(name), one.rlock(name)):
        holding = asyncio.create_task(hold(lock))
        await entered.wait()
        entered.clear()
        entry = (await one.kv.range(f"\0queue/lock/{name}\0"))[0]
        await other._core.ask(other._core.compiled.revoke, entry.lease, TIMEOUT)
        with pytest.raises(coterie.LockLostError) as caught:
            await holding
        assert caught.value.token == entry.create_revision
        assert lock.lost.is_set()
        assert await lock.lost.wait()
    assert len(reached) == 2
    async with other.lock(name, timeout=TIMEOUT):
        pass


@looped
async def test_a_scope_that_is_cancelled_from_outside_is_cancelled(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    entered = asyncio.Event()

    async def hold() -> None:
        async with one.lock(name):
            entered.set()
            await asyncio.sleep(60)

    holding = asyncio.create_task(hold())
    await entered.wait()
    assert await queued(one, name) == 1
    holding.cancel()
    with pytest.raises(asyncio.CancelledError):
        await holding
    assert await queued(one, name) == 0

    async def time_out_inside() -> None:
        async with asyncio.timeout(None) as timeout, one.lock(name):
            timeout.reschedule(asyncio.get_running_loop().time())
            await asyncio.sleep(60)

    with pytest.raises(TimeoutError):
        await time_out_inside()
    assert await queued(one, name) == 0


@looped
async def test_rlock_is_reentrant_for_its_task_alone(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    async with one.rlock(name) as outer, one.rlock(name) as inner:
        assert outer.token == inner.token
        assert not await asyncio.create_task(one.rlock(name).acquire(blocking=False))
    assert await queued(one, name) == 0


@looped
async def test_elections(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    mine, theirs = one.election(name), other.election(name)
    seen = []

    async def observe() -> None:
        async for leader in other.election(name).observe():
            seen.append(None if leader is None else leader.value)
            if leader is not None and leader.value == b"theirs":
                return

    observing = asyncio.create_task(observe())
    first = await mine.campaign("mine")
    assert first is not None
    assert await theirs.campaign("theirs", timeout=0.01) is None
    campaigning = asyncio.create_task(theirs.campaign("theirs"))
    await until(lambda: is_(queued(one, name, "election"), 2))
    await mine.resign()
    second = await campaigning
    assert second is not None
    assert second > first
    await observing
    assert seen[-1] == b"theirs"
    leader = await one.election(name).leader()
    assert leader is not None
    assert (leader.value, leader.term) == (b"theirs", second)


@looped
async def test_status_and_members(one: coterie.aio.Client, other: coterie.aio.Client, name: str) -> None:
    await one.kv.put(name, "v")
    leader = await one.members.leader()
    assert leader is not None
    assert (await one.status()).leader == leader.id


@looped
async def test_closing_the_client_ends_the_calls_that_wait(
    one: coterie.aio.Client, other: coterie.aio.Client, name: str
) -> None:
    async with other.lock(name):
        waiting = asyncio.create_task(one.lock(name).acquire())
        await until(lambda: is_(queued(other, name), 2))
        await one.close()
        with pytest.raises(coterie.StoppedError):
            await waiting
    with pytest.raises(coterie.StoppedError):
        await one.kv.get(name)
    await one.close()


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_closing_the_client_leaves_the_outcome_of_a_sent_write_unknown() -> None:
    async def close_during_a_pause(cluster: coterie.Cluster) -> None:
        client = coterie.aio.connect(cluster.url, secret=cluster.secret)
        await client.kv.put("key", "old")
        cluster.pause(0)
        write, read = map(asyncio.ensure_future, (client.kv.put("key", "new"), client.kv.get("key")))
        await asyncio.sleep(0.2)
        await client.close()
        cluster.resume(0)
        with pytest.raises(coterie.UnknownOutcomeError):
            await write
        with pytest.raises(coterie.StoppedError):
            await read

    with coterie.Cluster(1, processes=True) as cluster:
        asyncio.run(close_during_a_pause(cluster))


def test_a_client_belongs_to_one_loop() -> None:
    client = coterie.aio.connect("memory:")

    async def use() -> None:
        await client.kv.put("k", "v")

    asyncio.run(use())
    with pytest.raises(RuntimeError, match="another event loop"):
        asyncio.run(use())


async def is_(count: Awaitable[int], expected: int) -> bool:
    return await count == expected
