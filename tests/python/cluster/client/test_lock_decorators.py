"""Locks as decorators."""

import asyncio
import functools
import inspect
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie.aio
import coterie.testing
from coterie.exceptions import ConfigError, LockLostError, LockTimeoutError
from support.waiting import TIMEOUT

EXCLUSIVE = pytest.mark.parametrize(
    "lock_of",
    [
        lambda client, name: client.lock(name),
        lambda client, name: client.rlock(name),
        lambda client, name: client.semaphore(name, 1),
        lambda client, name: client.rwlock(name).writing(),
    ],
    ids=["lock", "rlock", "semaphore", "writer"],
)


@EXCLUSIVE
@pytest.mark.slow
@pytest.mark.ci
def test_threads_take_turns_and_each_has_its_own_token(client, prefix, lock_of):
    lock = lock_of(client, prefix)
    events = []

    @lock
    def work(number, *, factor):
        events.append(lock.token)
        time.sleep(0.001)  # lets another thread in, if the lock does
        events.append(lock.token)
        return number * factor

    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(functools.partial(work, factor=2), range(12))] == [*range(0, 24, 2)]
    assert events == sorted([*set(events)] * 2)
    assert len(events) == 24
    assert client.locks(prefix) == []


@EXCLUSIVE
def test_tasks_take_turns_and_each_has_its_own_token(lock_of):
    client = coterie.aio.connect("memory:")  # as at the top of a module, before any event loop runs
    lock = lock_of(client, "door")
    events = []

    @lock
    async def work(number):
        events.append(lock.token)
        await asyncio.sleep(0.001)
        events.append(lock.token)
        return number

    async def main():
        async with client:
            assert await asyncio.gather(*map(work, range(12))) == [*range(12)]
            assert await client.locks() == []

    assert inspect.iscoroutinefunction(work)
    asyncio.run(main())
    assert events == sorted([*set(events)] * 2)
    assert len(events) == 24


def test_a_semaphore_lets_several_calls_run_together(client, prefix):
    meet = client.semaphore(prefix, 2)(threading.Barrier(2).wait)
    with ThreadPoolExecutor(2) as threads:
        assert sorted(threads.map(meet, [TIMEOUT] * 2)) == [0, 1]


def test_a_method_keeps_its_signature_and_recurses_under_an_rlock(client, prefix):
    class Maths:
        @client.rlock(prefix)
        def factorial(self, n):
            """Multiply."""
            return n * self.factorial(n - 1) if n else 1

    method = Maths().factorial
    assert (method(4), method.__doc__, str(inspect.signature(method))) == (24, "Multiply.", "(n)")


def test_an_exception_releases_the_lock_and_a_timeout_skips_the_call(client, connect, prefix):
    calls = []

    @client.lock(prefix, timeout=0.05)
    def fail():
        calls.append(1)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    with connect().lock(prefix, timeout=TIMEOUT), pytest.raises(LockTimeoutError):
        fail()
    assert calls == [1]


def test_losing_the_lock_cancels_the_coroutine():
    async def main():
        async with coterie.aio.connect("memory:") as client:
            lock = client.lock("door", ttl=0.3)

            @lock
            async def work():
                await client.kv.delete(lock.key)
                await asyncio.sleep(TIMEOUT)

            with pytest.raises(LockLostError):
                await work()

    asyncio.run(main())


def generator():
    yield


async def asynchronous_generator():
    yield


class Awaited:
    async def __call__(self):
        pass


@pytest.mark.parametrize(
    ("function", "remedy"),
    [
        (generator, "inside a generator"),
        (asynchronous_generator, "inside a generator"),
        (asyncio.sleep, "use an asyncio client"),
        (functools.partial(asyncio.sleep, 0), "use an asyncio client"),
        (Awaited(), "use an asyncio client"),
        ("door", "must be a function"),
    ],
)
def test_a_function_that_would_run_without_the_lock_is_refused(function, remedy):
    with coterie.connect("memory:") as client, pytest.raises(ConfigError, match=remedy):
        client.lock("door")(function)


def test_an_asyncio_lock_refuses_a_plain_function():
    async def main():
        async with coterie.aio.connect("memory:") as client:
            with pytest.raises(ConfigError, match="use a synchronous client"):
                client.lock("door")(print)

    asyncio.run(main())


@pytest.mark.slow
def test_simulated_actors_take_turns_in_a_function_that_was_decorated_before():
    with coterie.connect("memory:") as client:

        @client.lock("count")
        def increment():
            client.kv["count"] = str(int(client.kv.get("count", b"0")) + 1)

        @coterie.testing.actors(faults=(), seeds=5)
        def test(world):
            world.start(increment)
            world.start(increment)
            world.run()
            assert client.kv["count"] == b"2"

        test()
