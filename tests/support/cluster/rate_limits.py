"""Checks of rate limits that hold on every backend."""

import asyncio
import time

import coterie.aio


def check_looks(client, name):
    """A look answers as a request for one unit would, also under a lower `n` than the one that has counted."""
    limit, lower = (client.rate_limit(name, n, per=10) for n in (3, 1))
    for remaining in (3, 2, 1):
        look = limit.try_acquire(cost=0)
        assert (look.allowed, look.remaining, look.retry_after) == (True, remaining, 0)
        time.sleep(0.11)  # more than a hundredth of the period, so that the units stop counting one by one
        assert limit.try_acquire()
    for each in (limit, lower):
        before, look, after = (each.try_acquire(cost=cost) for cost in (1, 0, 1))
        assert (bool(look), look.remaining) == (False, 0)
        assert before.retry_after + 0.002 >= look.retry_after >= after.retry_after - 0.002 > 0
        assert each.acquire(cost=0, timeout=0)
        with each.turn(cost=0) as decision:
            assert decision.remaining == 0


async def check_gathered_callers(url, name, **settings):
    """The tasks of one client get all the room, whether they wait or not, and those that wait get it in order."""
    async with coterie.aio.connect(url, **settings) as client:
        limit = client.rate_limit(name, 200, per=600)
        decisions = await asyncio.gather(*(limit.try_acquire("tries") for _ in range(250)))
        assert sorted(each.remaining for each in decisions if each) == list(range(200))
        waits = [limit.acquire("waits", timeout=0) for _ in range(250)]
        outcomes = await asyncio.gather(*waits, return_exceptions=True)
        assert [each.remaining for each in outcomes[:200]] == list(reversed(range(200)))
        assert {type(each) for each in outcomes[200:]} == {coterie.LockTimeoutError}
        # The marker of those that have timed out is still there.
        await limit.reset("waits")
        assert all(await asyncio.gather(*(limit.acquire("waits", timeout=0) for _ in range(200))))


def check_forgetting(client, name):
    """`reset` forgets one key, and `delete` all keys and periods of one name."""
    limit, daily, other = (
        client.rate_limit(each, 1, per=per)
        for each, per in [(name, 600), (name, 86_400), (f"{name}/600000", 600)]
    )
    takes = [(limit, "ann"), (limit, "anna"), (daily, "ann"), (other, "ann")]

    def passes():
        return [bool(each.try_acquire(key)) for each, key in takes]

    assert passes() == [True] * 4
    limit.reset("ann")
    limit.reset("nobody")
    assert passes() == [True, False, False, False]
    client.delete("rate_limit", name)
    assert passes() == [True, True, True, False]
