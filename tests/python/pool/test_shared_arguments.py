"""Large data that several calls use is stored in shared memory once, and no call sees another call's writes."""

from __future__ import annotations

import functools
import itertools
import multiprocessing
import sys
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from coterie import Executor, Pool
from coterie._pool.pool import runtime_of
from support.systems import start_methods

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the pool's tests of processes run on Linux")

MIB = 1 << 20


def sum_and_spoil(array: Any, number: int) -> tuple[float, int]:
    total = float(array[::1000].sum())
    array[:] = -1
    return total, number


class Model:
    def __init__(self, weights: Any) -> None:
        self.weights = weights

    def step(self, number: int) -> tuple[float, int]:
        return sum_and_spoil(self.weights, number)


CALLS: dict[str, Callable[[Pool, Any], list[Any]]] = {
    "starmap": lambda pool, array: pool.starmap(sum_and_spoil, [(array, number) for number in range(6)]),
    "apply_async": lambda pool, array: [
        result.get(60) for result in [pool.apply_async(sum_and_spoil, (array, number)) for number in range(6)]
    ],
    "a method": lambda pool, array: [
        result.get(60) for result in [pool.apply_async(Model(array).step, (number,)) for number in range(6)]
    ],
    "imap": lambda pool, array: list(
        pool.imap(lambda pair: sum_and_spoil(*pair), [(array, n) for n in range(6)])
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", start_methods("fork", "spawn"))
def test_calls_with_the_same_array_see_only_their_own_changes(method: str) -> None:
    with Pool(2, context=multiprocessing.get_context(method)) as pool:
        for array in np.ones((1000, 500)), np.ones((1000, 500), order="F"), np.ones((1000, 1000))[:, ::2]:
            for call in CALLS.values():
                for _ in range(2):  # the second time with other data at the same address
                    np.add(array, 1, out=array)
                    expected = float(array[::1000].sum())
                    assert call(pool, array) == [(expected, number) for number in range(6)]


go_on = multiprocessing.Event()


def size(model: Model, _: int) -> int:
    go_on.wait(60)
    return len(model.weights)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["array", "bytes"])
def test_waiting_calls_hold_one_copy_together(kind: str) -> None:
    weights = np.ones(MIB) if kind == "array" else b"x" * (8 * MIB)
    model = Model(weights)
    go_on.clear()
    # Only forked workers share the event.
    with Pool(2, memory_limit=64 * MIB, context=multiprocessing.get_context("fork")) as pool:
        results = [pool.apply_async(functools.partial(size, model), (number,)) for number in range(20)]
        assert pool.stats().memory_used <= 2 * 8 * MIB
        go_on.set()
        assert [result.get(60) for result in results] == [len(weights)] * 20
        del results
        assert pool.apply(abs, (-1,)) == 1
        assert pool._runtime.copies._arrays == {}


def describe(thing: Any, number: int) -> tuple[str, int]:
    return type(thing).__name__, number


def things() -> dict[str, Any]:
    pandas, arrow = pytest.importorskip("pandas"), pytest.importorskip("pyarrow")
    frame = pandas.DataFrame({"number": np.arange(MIB), "time": np.arange(MIB).astype("M8[s]")})
    return {
        "dates": np.arange(MIB).astype("M8[s]"),
        "a data frame": frame,
        "an Arrow array": arrow.array(["text"] * MIB),
        "a method's object": Model(np.ones(MIB)),
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dates", "a data frame", "an Arrow array", "a method's object"])
def test_large_objects_are_copied_once_for_the_calls_that_wait(name: str) -> None:
    thing = things()[name]
    go_on.clear()
    with Pool(2) as pool:
        blocked = [pool.apply_async(go_on.wait, (60,)) for _ in range(2)]
        results = [pool.apply_async(describe, (thing, number)) for number in range(20)]
        used = pool.stats().memory_used
        go_on.set()
        assert [result.get(60) for result in results] == [describe(thing, number) for number in range(20)]
        del blocked
    assert used <= 3 * 16 * MIB, "the first call has a copy of its own, which its worker may change"


@pytest.mark.slow
def test_an_executor_shares_arrays_too() -> None:
    array = np.ones(MIB)
    with Executor(2) as executor:
        futures = [executor.submit(sum_and_spoil, array, number) for number in range(6)]
        assert [future.result(60) for future in futures] == [(1049.0, number) for number in range(6)]


class Mask:
    """Pickled as a temporary array, which differs from the others in a few elements."""

    def __init__(self, ones):
        self.ones = ones

    def __reduce__(self):
        array = np.zeros(MIB // 2)
        array[1 : 1 + self.ones] = 1
        return np.asarray, (array,)


@pytest.mark.slow
@pytest.mark.parametrize("chunksize", [None, 1])
def test_an_array_at_the_address_of_a_freed_one_is_not_taken_for_it(chunksize):
    with Pool(2) as pool:
        assert pool.map(np.sum, [Mask(ones) for ones in range(20)], chunksize) == list(range(20))


def test_the_copies_of_freed_arrays_do_not_pile_up():
    with Pool(2) as pool:
        frames = (np.full(MIB // 8, number) for number in range(60))
        copies, most = runtime_of(pool).copies, 0
        copies.keep(True)
        for difference in pool.imap(lambda pair: pair[1][0] - pair[0][0], itertools.pairwise(frames)):
            assert difference == 1
            most = max(most, sum(copy is not None for copy in list(copies._arrays.values())))
        assert 0 < most < 20
