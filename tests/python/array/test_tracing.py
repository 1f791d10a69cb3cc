"""A user's function gives the same whether it is traced or called with each block, as it was written."""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
import pytest

import coterie.array as da
from coterie.array._core import tracing

# Expressions of a block `b` and of others in braces, all of which keep its shape.
SAME_SHAPE = """
b ; b.T.T ; {} + {} ; {} - {} ; {} * {} ; {} / 3 ; 2 * {} - 1 ; -{} ; abs({}) ; {} ** 2 ; np.sin({}) ; np.sqrt(abs({})) ; np.maximum({}, {})
np.where({} > 0, {}, {}) ; np.clip({}, -1, 2) ; np.roll({}, 1, axis=0) ; np.roll({}, -2) ; {}[::-1] ; {} - {}.mean() ; {} - {}.min(axis=0)
{} / (1 + abs({}).max()) ; np.pad({}[1:-1], 1)[:, 1:-1] ; np.pad({}[:, 1:], ((0, 0), (1, 0)), mode="edge") ; {} // 2 ; {} % 3 ; {} > {} ; {} * k
sum([{} for _ in range(2)]) ; twice({}) ; ({} if b.shape[0] > 3 else {}) ; {} + b.shape[1] ; np.add({}, {}) ; {} + np.ones_like(b) ; b * {}[:1]
"""
FORMS = [form.strip() for line in SAME_SHAPE.strip().splitlines() for form in line.split(" ; ")]


def twice(block: Any) -> Any:
    return block + block


def drawn(rng: random.Random, depth: int) -> str:
    form = rng.choice(FORMS[2:] if depth else FORMS[:2])
    while "{}" in form:
        form = form.replace("{}", f"({drawn(rng, depth - 1 if rng.random() < 0.8 else 0)})", 1)
    return form


@pytest.fixture
def traced(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each kind of block, whether the engine knows what its function does."""
    outcomes: list[bool] = []
    trace = tracing.Traced.trace

    def watched(*args: Any) -> Any:
        expression = trace(*args)
        outcomes.append(expression is not None)
        return expression

    monkeypatch.setattr(tracing.Traced, "trace", watched)
    return outcomes


def by_blocks(function: Callable[[Any], Any], a: Any, chunks: tuple[int, int]) -> Any:
    """Return the results of a function for the chunks of an array."""
    rows, columns = ([*range(0, length, size), length] for length, size in zip(a.shape, chunks, strict=True))
    return np.block([[function(a[i:j, k:m].copy()) for k, m in pairwise(columns)] for i, j in pairwise(rows)])


@pytest.mark.slow
def test_random_functions_give_the_same_in_the_engine(traced: list[bool]) -> None:
    arrays = [
        np.random.default_rng(1).normal(size=(11, 9)),
        np.random.default_rng(2).integers(-5, 9, (11, 9)),
    ]
    for seed in range(600):
        rng = random.Random(seed)
        text, a = drawn(rng, rng.randint(1, 4)), rng.choice(arrays)
        function = eval(f"lambda b: {text}", {"np": np, "twice": twice, "k": rng.choice([2, 0.5])})
        chunks = rng.choice([(4, 5), (11, 9), (6, 3)])
        with np.errstate(all="ignore"):
            try:
                wanted = by_blocks(function, a, chunks)
            except TypeError:
                continue  # NumPy cannot negate or subtract booleans
            x = da.from_array(a, chunks)
            if rng.random() < 0.5:
                x = x + 0  # computed for each block, not in memory
            actual = x.map_blocks(function, dtype=wanted.dtype).compute()
        np.testing.assert_allclose(
            actual, wanted, rtol=1e-9, atol=1e-9, err_msg=f"{seed}: {text} of {a.dtype}"
        )
    assert sum(traced) > len(traced) / 2


@pytest.mark.slow
@pytest.mark.parametrize("boundary", ["none", "reflect", "periodic", 3])
def test_a_stencil_gives_the_same_in_the_engine_at_every_edge(boundary: Any, traced: list[bool]) -> None:
    def smooth(block: Any) -> Any:
        rows = block[:-2] + block[1:-1] + block[2:]
        return np.pad((rows[:, :-2] + rows[:, 1:-1] + rows[:, 2:]) / 9, 1)

    x = da.random.default_rng(1).normal(size=(40, 30), chunks=(10, 15))
    seen = []

    def as_written(block: Any) -> Any:
        seen.append(block.shape)
        return smooth(block)

    settings = {"depth": 1, "boundary": boundary, "dtype": float}
    actual = x.map_overlap(smooth, **settings).compute()
    assert {*traced} == {True}
    traced.clear()
    np.testing.assert_allclose(actual, x.map_overlap(as_written, **settings).compute(), rtol=1e-12)
    assert len(seen) == 8
    assert not traced


# Filters of a block `b` that is longer by `d` elements at each end.
FILTERS = """
np.pad({} + k * {} - abs({}), d) ; np.pad(np.where({} > {}, {}, 0), d, mode="edge") ; b * 2 ; b - np.roll(b, 1, axis=1) ; np.maximum(b, k)
np.pad(across(along(b, d), d) / 9, d) ; np.pad(along(along(b, d), d), ((2 * d, 2 * d), (0, 0)))[:, ::-1] ; b[::-1] ; b + b.shape[1] ; b * b.mean()
np.pad({}, d) + b ; b.T[::-1].T + np.ones_like(b) ; np.pad(across(b, d), ((0, 0), (0, 2 * d)))
np.pad(waves(along(b, d), d), d) ; np.pad(across(k * along(b, d) - 1, d)[:, ::-1], d) ; np.pad(across(across({} * 0.2, d), d), ((d, d), (3 * d, 3 * d)))
"""


def along(block: Any, d: int) -> Any:
    return block[: -2 * d] + block[d:-d] + block[2 * d :]


def across(block: Any, d: int) -> Any:
    return block[:, : -2 * d] + block[:, d:-d] + block[:, 2 * d :]


def waves(block: Any, d: int) -> Any:
    return np.sin(block)[:, 2 * d :] - np.sin(block)[:, : -2 * d] * np.cos(block)[:, d:-d]


READ: dict[str, Callable[[Any], Any]] = {
    "elements": lambda x: x,
    "sums": lambda x: x.sum(axis=0),
    "places of the greatest": lambda x: x.argmax(axis=1),
    "running sums": lambda x: x.cumsum(axis=1),
    "some elements": lambda x: x[::-3, 5:70:2].T,
    "differences": lambda x: x[1:-1, 1:-1] - x[:-2, 1:-1],
}


@pytest.mark.slow
def test_random_filters_give_the_same_in_the_engine() -> None:
    a = np.random.default_rng(1).normal(size=(330, 350))  # large enough for programs of its own for the edges
    forms = [form.strip() for line in FILTERS.strip().splitlines() for form in line.split(" ; ")]
    for seed in range(150):
        rng = random.Random(seed)
        d, text = rng.choice([1, 2]), rng.choice(forms)
        while "{}" in text:
            i, j = rng.randint(0, 2 * d), rng.randint(0, 2 * d)
            text = text.replace("{}", f"b[{i}:{i - 2 * d or None}, {j}:{j - 2 * d or None}]", 1)
        names = {"np": np, "along": along, "across": across, "waves": waves, "d": d, "k": 0.5}
        settings = {
            "depth": d,
            "boundary": rng.choice(["none", "reflect", "periodic", "nearest", 2.5]),
            "dtype": float,
        }
        x = da.from_array(
            a, rng.choice([(100, 100), (350, 50), ((7, 200, 123), 350), ((40, 290), (150, 200))])
        )
        read = rng.choice([*READ])
        actual = READ[read](x.map_overlap(eval(f"lambda b: {text}", names), **settings))
        names["open"] = open  # an operation that the engine lacks prevents tracing
        wanted = READ[read](x.map_overlap(eval(f"lambda b: ({text}) if open else 0", names), **settings))
        np.testing.assert_allclose(
            actual.compute(),
            wanted.compute(),
            rtol=1e-9,
            atol=1e-9,
            err_msg=f"{seed}: {read} of {text}, {settings}, {x}",
        )


COUNTS = [0]
SCALE = [2.0]


def counting(block: Any) -> Any:
    COUNTS[0] += 1
    return block * COUNTS[0]


def changing(block: Any) -> Any:
    block[0] = 7.0
    return block * 2


def in_place(block: Any) -> Any:
    rest = block[1:]
    rest += 1
    return block * 2


def into_another(block: Any) -> Any:
    rest = block[1:]
    np.add(rest, 1, rest)
    return block * 2


def branching(block: Any) -> Any:
    return block * 2 if block[0, 0] > 0 else block * 3


def converting(block: Any) -> Any:
    return block * float(block.max())


def reading_a_list(block: Any) -> Any:
    return block * SCALE[0]


def drawing(block: Any) -> Any:
    return block + 0 * np.random.default_rng(1).random(block.shape)


def sorting(block: Any) -> Any:
    block.sort(axis=0)
    return block * 1


@pytest.mark.parametrize(
    "function",
    [changing, in_place, into_another, branching, converting, reading_a_list, drawing, sorting],
    ids=lambda function: function.__name__,
)
def test_an_untraceable_function_is_called_for_each_block(function: Any, traced: list[bool]) -> None:
    a = np.random.default_rng(3).normal(size=(12, 8))
    before = a.copy()
    actual = da.from_array(a, (5, 8)).map_blocks(function, dtype=float).compute()
    np.testing.assert_array_equal(actual, by_blocks(function, a, (5, 8)))
    np.testing.assert_array_equal(a, before)
    assert True not in traced


def test_each_call_of_a_function_that_counts_is_made() -> None:
    COUNTS[0] = 0
    x = da.ones((12, 8), chunks=(4, 8)).map_blocks(counting, dtype=float)
    assert sorted(x.compute(threads=1)[::4, 0]) == [1, 2, 3]


def test_a_function_reads_the_values_that_hold_when_it_is_computed(traced: list[bool]) -> None:
    factor = 2
    x = da.ones((4, 4), chunks=2).map_blocks(lambda block: block * factor, dtype=float)
    assert x.sum().compute() == 32
    factor = 3
    assert x.sum().compute() == 48
    assert {*traced} == {True}


def test_a_block_that_a_function_returns_is_not_the_callers_memory() -> None:
    a = np.ones((4, 4))
    for function in (lambda block: block, lambda block: block[::-1], lambda block: block.T):
        actual = da.from_array(a).map_blocks(function, dtype=float).compute()
        actual[0, 0] = 5
        assert a.sum() == 16


def test_a_wrong_shape_or_dtype_is_refused_for_traceable_functions_too(traced: list[bool]) -> None:
    x = da.ones((4, 4), chunks=2)
    with pytest.raises(TypeError, match="not those of the promised dtype"):
        x.map_blocks(lambda block: block / 4, dtype=int).compute()
    with pytest.raises(ValueError, match="should have the shape"):
        x.map_blocks(lambda block: block[1:] * 2, dtype=float).mean().compute()
    assert True not in traced
