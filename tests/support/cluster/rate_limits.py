"""Checks of rate limits that hold on every backend."""

import time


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
