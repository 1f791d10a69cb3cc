"""Items, results and functions of uneven sizes and durations, so that the rings fill up and items are taken back.

``COTERIE_POOL_SEEDS=200 pytest tests/python/pool/test_uneven_workloads.py`` tries more workloads.
"""

from __future__ import annotations

import functools
import os
import random
import time
import zlib

import pytest

from coterie import Executor, Pool
from coterie._base.system.workers import IS_FORK_SAFE
from support.waiting import TIMEOUT

SEEDS = range(int(os.environ.get("COTERIE_POOL_SEEDS", "6")))


def answer(item, salt=b""):
    data, length, _ = item
    return zlib.crc32(data), len(salt), data[:1] * length


def work(item, salt=b""):
    if item[2]:
        time.sleep(item[2])
    return answer(item, salt)


def uneven_items(chance, most=5000):
    """Return tuples of some bytes, the length of their result, and the seconds that they take."""
    size, length, slow = (*chance.choices([10, 300, 4000, 40_000, 200_000], k=2), chance.choice([20, 200]))
    return [
        (
            chance.randbytes(chance.randrange(size)),
            chance.randrange(length),
            0.002 * (not chance.randrange(slow)),
        )
        for _ in range(min(most, 10_000_000 // max(size, length)))
    ]


def measure(text):
    if text[0] == "0":
        time.sleep(0.002)
    return len(text)


@pytest.mark.slow
@pytest.mark.parametrize("longest", [300, 4000])
def test_a_map_of_texts_with_a_few_slow_ones(longest):
    chance = random.Random(1)
    texts = [chr(ord("0") + chance.randrange(250)) * chance.randrange(1, longest) for _ in range(20_000)]
    with Pool(2) as pool:
        assert pool.map_async(measure, texts).get(TIMEOUT) == list(map(len, texts))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_concurrent_maps_and_calls(seed):
    chance = random.Random(seed)
    options = chance.choice(
        [
            {},
            {},
            {"memory_limit": 0},
            {"memory_limit": 1 << 20},
            {"maxtasksperchild": 200 if IS_FORK_SAFE else 3000},  # a spawned worker starts slowly
            {"backend": "thread"},
        ]
    )
    with Pool(chance.choice([1, 2, 3]), **options) as pool:
        mapped, lazy, called = uneven_items(chance), uneven_items(chance), uneven_items(chance, 300)
        salts = [bytes(chance.randrange(70_000)) for _ in called]
        whole = pool.map_async(work, mapped, chance.choice([None, 1, 7, 1000]))
        results = pool.imap(work, chance.choice([lazy, (item for item in lazy)]), chance.choice([1, 7]))
        calls = [
            pool.apply_async(functools.partial(work, salt=salt), (item,))
            for item, salt in zip(called, salts, strict=True)
        ]
        assert all(results.next(TIMEOUT) == answer(item) for item in lazy)
        assert all(got == answer(item) for got, item in zip(whole.get(TIMEOUT), mapped, strict=True))
        assert all(
            call.get(TIMEOUT) == answer(*each) for call, *each in zip(calls, called, salts, strict=True)
        )


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_cancelled_calls_leave_the_others_alone(seed):
    chance, futures = random.Random(seed), []
    with Executor(chance.choice([1, 2]), memory_limit=chance.choice([0, None])) as executor:
        for item in uneven_items(chance, 500):
            salt = bytes(chance.randrange(70_000))
            futures.append((executor.submit(functools.partial(work, salt=salt), item), answer(item, salt)))
            chance.choice(futures[-4:])[0].cancel()
        assert all(future.cancelled() or future.result(TIMEOUT) == wanted for future, wanted in futures)
        assert executor.submit(work, item, salt).result(TIMEOUT) == answer(item, salt)
