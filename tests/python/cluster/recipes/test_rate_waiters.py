"""Callers that wait for a rate limit pass in order, and those of one client ask together."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
import coterie.aio
import coterie.testing
from support.cluster.internals import intercept_rate_requests
from support.cluster.rate_limits import check_gathered_callers
from support.waiting import TIMEOUT, eventually


def in_line(client):
    return len(client.locks("coterie/rate_limits/"))


@pytest.mark.slow
@pytest.mark.ci
def test_gathered_callers_get_all_the_room(backend, name):
    asyncio.run(check_gathered_callers(backend.url, name, **backend.settings))


@pytest.mark.slow
def test_clients_pass_in_order_and_leave_nothing_behind(connect):
    client, passed = connect(), []

    def wait(number):
        connect().rate_limit("x", 1, per=0.1).acquire()
        passed.append(number)

    # Hold the line until all have joined it.
    marker = "coterie/rate_limits/x/100//waiting/1"
    client.kv.put(marker, "")
    with ThreadPoolExecutor(8) as threads, client.lock(marker):
        for number in range(8):
            threads.submit(wait, number)
            eventually(lambda number=number: in_line(client) == number + 2)
        began = time.monotonic()
    assert passed == list(range(8))
    assert time.monotonic() - began >= 0.7
    eventually(lambda: client.status().keys == 0)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "n"), [(8, 1), (10_000, 2_000)])
def test_tasks_pass_in_order_with_few_requests_for_each_window(count, n):
    passed, costs = [], []

    async def count_request(cost, answer):
        costs.append(cost)
        return await answer

    async def main():
        async with coterie.aio.connect("memory:") as client:
            intercept_rate_requests(client, count_request)

            async def wait(number):
                await client.rate_limit("x", n, per=0.1).acquire()
                passed.append(number)

            await asyncio.gather(*map(wait, range(count)))

    began = time.monotonic()
    asyncio.run(main())
    assert passed == list(range(count))
    assert time.monotonic() - began >= 0.1 * (count // n - 1)
    assert len(costs) <= 5 * count // n


@pytest.mark.slow
def test_threads_of_several_clients_fill_no_window_beyond_the_limit(cluster, name):
    def wait(limit, cost):
        sent = time.monotonic()
        limit.acquire(cost=cost, timeout=TIMEOUT)
        return sent, time.monotonic(), cost

    with cluster.connect() as first, cluster.connect() as second, ThreadPoolExecutor(40) as threads:
        limits = [client.rate_limit(name, 60, per=0.2) for client in (first, second)]
        passes = list(threads.map(wait, limits * 90, [1, 2, 3] * 60))
        assert in_line(first) == 0
    for start, *_ in passes:
        assert sum(cost for sent, answered, cost in passes if start <= sent and answered <= start + 0.2) <= 60


@pytest.mark.slow
def test_a_client_with_ever_new_waiters_lets_another_client_pass(connect):
    busy, other = (connect().rate_limit("x", 2, per=0.05) for _ in range(2))

    def keep_waiting():
        while not turns.done():
            busy.acquire()

    with ThreadPoolExecutor(7) as threads:
        turns = threads.submit(lambda: [other.acquire(cost=2, timeout=TIMEOUT) for _ in range(4)])
        loops = [threads.submit(keep_waiting) for _ in range(6)]
    assert all(turns.result())
    assert [each.result() for each in loops] == [None] * 6


@pytest.mark.slow
def test_the_waiters_of_a_lower_limit_do_not_hold_up_a_higher_one(connect):
    low, high = (connect().rate_limit("x", n, per=600) for n in (1, 100))
    low.acquire()
    observer = connect()
    with ThreadPoolExecutor() as threads:
        wait = threads.submit(low.acquire, timeout=TIMEOUT)
        eventually(lambda: observer.kv.count("coterie/rate_limits/x/600000//waiting"))
        try:
            assert high.acquire(timeout=0).remaining == 98
        finally:
            low.reset()
        assert wait.result()


def test_canceling_the_task_that_asks_costs_the_others_nothing():
    async def main():
        async def cancel_first(cost, answer):
            if cost == 3:
                waits[0].cancel()
            return await answer

        async with coterie.aio.connect("memory:") as client:
            intercept_rate_requests(client, cancel_first)
            limit = client.rate_limit("x", 3, per=600)
            waits = [asyncio.create_task(limit.acquire(timeout=1)) for _ in range(3)]
            assert [(await each).remaining for each in waits[1:]] == [1, 0]
            assert waits[0].cancelled()

    asyncio.run(main())


@pytest.mark.parametrize("is_canceled", [False, True])
def test_a_client_keeps_its_place_when_its_first_waiter_gives_up(is_canceled):
    marker = "coterie/rate_limits/x/600000//waiting/9"

    async def lined_up(client, count):
        while len(await client.locks(marker)) != count:
            await asyncio.sleep(0.001)

    async def main():
        async with (
            asyncio.timeout(TIMEOUT),
            coterie.aio.connect("memory:places") as client,
            coterie.aio.connect("memory:places") as other,
        ):
            limit = client.rate_limit("x", 9, per=600)
            await client.kv.put(marker, "")
            async with other.lock(marker):
                first = asyncio.create_task(limit.acquire(timeout=None if is_canceled else 0.1))
                second = asyncio.create_task(limit.acquire())
                await lined_up(client, 2)
                third = asyncio.create_task(other.rate_limit("x", 9, per=600).acquire())
                await lined_up(client, 3)
                if is_canceled:
                    first.cancel()
                await asyncio.gather(first, return_exceptions=True)
            assert [(await each).remaining for each in (second, third)] == [8, 7]

            # A place that nobody needs any more is passed on.
            async with other.lock(marker):
                waits = asyncio.gather(limit.acquire(), limit.acquire())
                await lined_up(client, 2)
                waits.cancel()
                await asyncio.gather(waits, return_exceptions=True)
            await lined_up(client, 0)

    asyncio.run(main())


def test_an_error_that_interrupts_one_caller_reaches_no_other():
    async def main():
        async def interrupt_first(_cost, answer):
            decision = await answer
            if not others:
                others.append(asyncio.create_task(limit.acquire()))
                await asyncio.sleep(0)
                raise InterruptedError  # as a signal handler does in a thread
            return decision

        async with coterie.aio.connect("memory:") as client:
            intercept_rate_requests(client, interrupt_first)
            limit, others = client.rate_limit("x", 3, per=600), []
            with pytest.raises(InterruptedError):
                await limit.acquire()
            assert await others[0]

    asyncio.run(main())


@pytest.mark.slow
def test_a_waiter_checks_for_a_reset_without_writing(tmp_path):
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member,
        coterie.connect(member.url) as client,
    ):
        limit = client.rate_limit("x", 1, per=600)
        limit.acquire()
        with ThreadPoolExecutor() as threads:
            threads.submit(limit.acquire, timeout=TIMEOUT)
            eventually(lambda: "coterie/rate_limits/x/600000//waiting/1" in client.kv)
            before = client.status().committed
            time.sleep(2.2)
            after = client.status().committed
            limit.reset()
        assert after == before


def test_a_waiter_does_not_time_out_while_its_units_are_being_taken():
    async def answer_late(_cost, answer):
        await asyncio.sleep(0.05)
        return await answer

    async def main():
        async with coterie.aio.connect("memory:") as client:
            intercept_rate_requests(client, answer_late)
            limit = client.rate_limit("x", 3, per=600)
            assert all(await asyncio.gather(*(limit.acquire(timeout=0.01) for _ in range(3))))

    asyncio.run(main())


@pytest.mark.slow
def test_a_reset_lets_waiters_pass(connect):
    client = connect()
    limit = client.rate_limit("x", 2, per=600)
    limit.acquire(cost=2)
    with ThreadPoolExecutor() as threads:
        waits = [threads.submit(limit.acquire, timeout=TIMEOUT) for _ in range(2)]
        eventually(lambda: "coterie/rate_limits/x/600000//waiting/2" in client.kv)
        connect().rate_limit("x", 2, per=600).reset()
        assert sorted(each.result().remaining for each in waits) == [0, 1]


@pytest.mark.slow
def test_all_waiters_learn_of_an_outage_together(tmp_path):
    async def main():
        async with coterie.aio.connect(url, timeout=0.2) as client, asyncio.timeout(TIMEOUT):
            limit = client.rate_limit("x", 1, per=600)
            return await asyncio.gather(*(limit.acquire() for _ in range(1000)), return_exceptions=True)

    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path) as member:
        url = member.url
    assert {type(each) for each in asyncio.run(main())} == {coterie.UnavailableError}


@pytest.mark.slow
def test_simulated_actors_wait_in_a_function_that_was_decorated_before():
    with coterie.connect("memory:") as client:

        @client.rate_limit("x", 2, per=60).turn(7)
        def call():
            return time.monotonic()

        def call_in_threads():
            with ThreadPoolExecutor(3) as threads:
                return list(threads.map(lambda _: call(), range(3)))

        @coterie.testing.actors(faults=(), seeds=5)
        def test(world):
            callers = [world.start(call_in_threads) for _ in range(2)]
            world.run()
            times = sorted(each for caller in callers for each in caller.result)
            assert [round((each - times[0]) / 60) for each in times] == [0, 0, 1, 1, 2, 2]

        test()
