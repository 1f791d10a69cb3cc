"""The package `limits` gives the same answers on Coterie as on its own storage in memory."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
import types

import limits
import limits.aio.strategies
import pytest
from limits.storage import storage_from_string

import coterie
import coterie.limits
from coterie import _coterie

STRATEGIES = ["fixed-window", "moving-window"]


@pytest.fixture
def open_storage():
    with contextlib.ExitStack() as stack:

        def open_storage(uri="coterie+memory:", **options):
            storage = storage_from_string(uri, **options)
            stack.callback(storage.storage.close)
            return storage

        yield open_storage


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_random_calls_get_the_answers_of_the_storage_in_memory(open_storage, strategy):
    kind = limits.strategies.STRATEGIES[strategy]
    ours, oracle = kind(open_storage()), kind(storage_from_string("memory://"))
    items = [limits.parse(text) for text in ("0/hour", "3/hour", "20/hour", "20/day")]
    draw = random.Random(1)
    for _ in range(200):
        item, user, cost = draw.choice(items), draw.choice(["ann", "b/ö"]), draw.randrange(1, 6)
        if draw.random() < 0.05:
            ours.clear(item, user)
            oracle.clear(item, user)
        assert ours.test(item, user, cost=cost) == oracle.test(item, user, cost=cost)
        assert ours.hit(item, user, cost=cost) == oracle.hit(item, user, cost=cost)
        stats, expected = ours.get_window_stats(item, user), oracle.get_window_stats(item, user)
        assert stats.remaining == expected.remaining
        assert stats.reset_time == pytest.approx(expected.reset_time, abs=item.get_expiry() / 100)


@pytest.mark.parametrize("seed", range(3))
def test_the_window_slides_like_the_moving_window_of_limits(monkeypatch, seed):
    """This replaces the clock in a module of `limits`, and fails if that module reads the time in another way."""
    now = 1_800_000_000_000
    monkeypatch.setattr("limits.storage.memory.time", types.SimpleNamespace(time=lambda: now))
    oracle, draw = storage_from_string("memory://"), random.Random(seed)
    stored, refusals = None, 0
    for _ in range(1500):
        now += draw.choice([0, 3, 11, 170])
        cost = draw.randrange(1, 4)
        (allowed, *_), state = _coterie.rate_decide(stored, (30, 1000, False), cost, now)
        if allowed:
            stored = state[0]
            assert oracle.acquire_entry("exact", 30, 1000, cost)
            assert oracle.acquire_entry("longer", 1000, 1010, cost)
        else:
            refusals += 1
            assert oracle.get_moving_window("longer", 1000, 1010)[1] + cost > 30
    assert 100 < refusals < 1400


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_window_ends_on_asyncio(strategy):
    async def main():
        storage = storage_from_string("async+coterie+memory:")
        async with storage.storage, asyncio.timeout(30):
            limiter, item = limits.aio.strategies.STRATEGIES[strategy](storage), limits.parse("2/second")
            began = time.monotonic()
            assert await limiter.hit(item, cost=2)
            while not await limiter.hit(item):
                await asyncio.sleep(0.05)
            assert time.monotonic() - began >= 0.99
            assert await storage.check()

    asyncio.run(main())


def test_reset_deletes_only_the_windows_of_its_prefix(open_storage):
    first, second = (open_storage("coterie+memory:prefixes", key_prefix=name) for name in ("a", "a/b"))
    first.storage.kv.put("other", "stays")
    assert (first.incr("x", 60), second.incr("x", 60, 2), first.reset()) == (1, 2, 1)
    assert (first.get("x"), second.get("x"), first.storage.kv.get("other")) == (0, 2, b"stays")


def test_errors_are_wrapped_on_request(open_storage):
    plain, wrapping = open_storage(), open_storage(wrap_exceptions=True)
    for storage, error in [(plain, coterie.StoppedError), (wrapping, limits.errors.StorageError)]:
        storage.storage.close()
        assert not storage.check()
        with pytest.raises(error):
            storage.incr("x", 60)
        with pytest.raises(error):
            storage.acquire_entry("x", 1, 60)


@pytest.mark.slow
def test_storages_share_a_local_directory_and_a_cluster(open_storage, cluster, tmp_path):
    for uri, options in [(f"coterie+local:{tmp_path}", {}), (cluster.url, {"secret": cluster.secret})]:
        assert [open_storage(uri, **options).incr("shared", 600) for _ in range(2)] == [1, 2]
