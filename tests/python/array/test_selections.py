"""Arrays whose length depends on values, and everything that follows them, give what NumPy gives."""

from __future__ import annotations

import itertools
import operator
import time
import tracemalloc
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

import coterie.array as da
from support.arrays.counted_source import Counted


def double_large(x: Any) -> Any:
    x = x.copy()
    x[x > 1] *= 2
    return x


def replace(key: Any, value: Any) -> Callable[..., Any]:
    def change(_xp: Any, x: Any, _y: Any) -> Any:
        x = x.copy()
        x[key(x) if callable(key) else key] = value
        return x

    return change


# Each gets NumPy or coterie.array, the selected elements, and an array of known length.
STEPS: dict[str, Callable[[Any, Any, Any], Any]] = {
    "arithmetic": lambda _xp, x, _y: 2 * x + 1,
    "a lazy scalar": lambda _xp, x, y: x - y[0],
    "its own mean": lambda _xp, x, _y: x - x.mean(axis=0),
    "a second mask": lambda _xp, x, _y: x[x < 3],
    "a mask of something else": lambda _xp, x, _y: x[x * 2 > x.mean()],
    "where": lambda xp, x, _y: xp.where(x > 1, x, -x),
    "clip": lambda xp, x, _y: xp.clip(x, -1, 2),
    "one element": lambda _xp, x, _y: x[1],
    "the last element": lambda _xp, x, _y: x[-1],
    "a slice": lambda _xp, x, _y: x[1:4],
    "reversed": lambda _xp, x, _y: x[::-2],
    "an index list": lambda _xp, x, _y: x[[1, 0, 1]],
    "a new axis": lambda _xp, x, _y: x[None],
    "joined": lambda xp, x, _y: xp.concatenate([x, x * 2]),
    "stacked": lambda xp, x, _y: xp.stack([x, x]),
    "flat": lambda _xp, x, _y: x.ravel(),
    "reshaped": lambda _xp, x, _y: x.reshape(1, -1),
    "transposed": lambda _xp, x, _y: x.T,
    "sum": lambda _xp, x, _y: x.sum(axis=-1),
    "mean": lambda _xp, x, _y: x.mean(),
    "var": lambda _xp, x, _y: x.var() + 1,
    "std": lambda _xp, x, _y: x.std(axis=0),
    "max": lambda _xp, x, _y: x.max(axis=0),
    "argmax": lambda _xp, x, _y: x.argmax(),
    "cumsum": lambda _xp, x, _y: x.cumsum(axis=0),
    "median": lambda xp, x, _y: xp.median(x),
    "percentile": lambda xp, x, _y: xp.percentile(x, [10, 50]),
    "differences": lambda xp, x, _y: xp.diff(x),
    "distinct": lambda xp, x, _y: xp.unique(x),
    "places": lambda xp, x, _y: xp.nonzero(x)[0],
    "members": lambda xp, x, _y: xp.isin(x, [1, 2]),
    "bins": lambda xp, x, _y: xp.digitize(x, [0, 1]),
    "counts": lambda xp, x, _y: xp.histogram(x, 3, (-5, 5))[0],
    "used as an index": lambda xp, x, y: y[xp.argmax(x)],
    "with a known array": lambda _xp, x, y: y + x[0],
    "assigned in place": lambda _xp, x, _y: double_large(x),
    "a value for a mask": replace(lambda x: x > 0, 7),
    "a value for an element": replace(0, 3),
    "values for a slice": replace(slice(1, 3), 5),
}  # fmt: skip


def outcome(function: Callable[[], Any]) -> Any:
    with warnings.catch_warnings(), np.errstate(all="ignore"):
        warnings.simplefilter("ignore")
        try:
            return function()
        except (ValueError, IndexError, TypeError, AttributeError) as error:
            return error


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(150))
def test_operations_after_a_mask_give_what_numpy_gives(seed: int) -> None:
    rng = np.random.default_rng(seed)
    a: Any = rng.integers(-4, 5, [(12,), (12, 3), (0,)][rng.choice(3, p=[0.6, 0.35, 0.05])])
    a = a.astype(rng.choice(["f8", "i8", "f4"]))
    b = rng.integers(-3, 3, 12).astype(float)
    x, y = da.from_array(a, chunks=5), da.from_array(b, chunks=4)
    limit = rng.integers(-4, 3)
    wanted, actual = (a[a > limit], x[x > limit]) if seed % 2 else (a[a.sum(-1) > 0], x[x.sum(-1) > 0])
    done = []
    for drawn in rng.choice(list(STEPS), 5):
        name = drawn if np.ndim(wanted) else "arithmetic"
        done.append(name)
        wanted = outcome(lambda name=name, wanted=wanted: STEPS[name](np, wanted, b))
        if isinstance(wanted, Exception):
            assert isinstance(
                outcome(lambda name=name, actual=actual: STEPS[name](da, actual, y).compute()), Exception
            )
            return
        wanted = np.asarray(wanted)  # NumPy's scalars follow rules of their own
        actual = STEPS[name](da, actual, y)
        result = np.asarray(actual.compute())
        assert (result.shape, result.dtype) == (wanted.shape, wanted.dtype), done
        assert (actual.ndim, actual.dtype) == (wanted.ndim, wanted.dtype), done
        assert all(
            np.isnan(length) or length == size
            for length, size in zip(actual.shape, wanted.shape, strict=True)
        )
        np.testing.assert_allclose(result, wanted, rtol=1e-4, atol=1e-5, err_msg=str(done))


def test_lengths_that_do_not_depend_on_the_selection_are_known() -> None:
    x = da.ones((20, 3), chunks=5)
    few = x[x[:, 0] > 0]
    assert (few + 1).shape[1] == few.sum(axis=0).shape[0] == few.T.shape[0] == 3
    assert (few[:1] + x).shape == (20, 3)
    assert (few[:, 0] @ few).shape == (3,)
    assert np.isnan(few[:10].shape[0])
    assert few.chunks == ((np.nan,) * 4, (3,))  # programs written for dask compare them like this
    counts = da.bincount(x[:, 0].astype(int), minlength=10)
    assert counts.shape == (10,)
    assert (counts / counts.sum())[1].compute() == 1
    assert da.argwhere(x).shape[1] == 2


def test_a_result_that_is_longer_than_expected_is_not_used_further() -> None:
    counts = da.bincount(da.asarray([0, 5]), minlength=3)
    assert counts.compute().tolist() == [1, 0, 0, 0, 0, 1]
    with pytest.raises(ValueError, match=r"shape \(6,\), not \(3,\).*minlength="):
        (counts / len(counts)).compute()


@pytest.mark.slow
def test_building_costs_no_memory() -> None:
    x = da.ones(20_000_000)
    few = x[x > 2]
    tracemalloc.start()
    actual = (np.add(few[:1], x) * few[0] - x.mean())[few.sum().astype(int) :]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert actual.ndim == 1
    assert peak < 1_000_000


def test_a_selection_that_is_used_often_is_computed_once() -> None:
    called = []

    def count(block: Any) -> Any:
        called.append(1)
        return block

    x = da.arange(12.0, chunks=12).map_blocks(count, dtype=float)
    few = da.unique(x)
    for _ in range(12):
        few = few + few[::-1] + few.max()
    called.clear()
    few.compute()
    assert len(called) == 1


@pytest.mark.slow
def test_time_grows_with_the_number_of_steps() -> None:
    def seconds(steps: int) -> float:
        x = da.from_array(np.random.default_rng(0).random(1000))
        few = x[x > 0.5]
        for _ in range(steps):
            few = few + few[::-1] / 2
            few = few / few.max()
        start = time.process_time()
        assert few.compute().max() == 1
        return time.process_time() - start

    seconds(2)
    assert seconds(200) < 100 * seconds(20) + 1


def test_later_assignments_do_not_change_a_selection() -> None:
    x = da.from_array(np.arange(5.0))
    few, first = x[x > 2], x[x > 2][0] + x
    x[:] = 0
    assert few.compute().tolist() == [3, 4]
    assert first.compute().tolist() == [3, 4, 5, 6, 7]
    x[x[x == 0].argmax()] = 9
    assert x.compute().tolist() == [9, 0, 0, 0, 0]


def test_values_that_a_mask_has_selected_return_to_their_places() -> None:
    a = np.random.default_rng(0).normal(size=(6, 4))
    for key in (lambda x: x < 0, lambda x: x[:, 0] < 0):
        for change in (operator.neg, lambda part: part * 2 - part.mean(), lambda part: part[::-1]):
            wanted, x = a.copy(), da.from_array(a, chunks=(4, 3))
            wanted[key(wanted)] = change(wanted[key(wanted)])
            x[key(x)] = change(x[key(x)])
            np.testing.assert_allclose(x, wanted)


# Elements of which the engine knows little or nothing, arrays without elements, and one without axes.
KINDS: dict[str, np.ndarray[Any, Any]] = {
    "floats": np.array([3.0, -1, np.nan, 2, np.inf]),
    "small integers": np.array([3, 1, 2, 2, 5], "u1"),
    "the other byte order": np.array([3, 1, 2, 2, 5], ">f8"),
    "complex numbers": np.array([1 + 2j, 3, 2, 2j, 1 + 2j]),
    "objects": np.array([3, 1, 2, 2, 5], object),
    "text": np.array(["b", "a", "cc", "a", "d"]),
    "dates": np.array(["2026-01-03", "2026-01-01", "NaT", "2026-02-01", "2026-01-01"], "M8[D]"),
    "records": np.array([(3, 1.5), (1, 2.5), (2, 0), (2, 0), (5, 1)], [("a", int), ("b", float)]),
    "no elements": np.empty((0, 3)),
    "no axes": np.array(2.5),
}  # fmt: skip
USES: dict[str, Callable[[Any, Any], Any]] = {
    "an element": lambda _xp, x: x[1],
    "a list": lambda _xp, x: x[[0, 2]],
    "a mask": lambda _xp, x: x[x == x[0]],
    "a single boolean": lambda _xp, x: x[True],
    "a field": lambda _xp, x: x["b"],
    "two fields": lambda _xp, x: x[["b", "a"]],
    "compared with a number": lambda _xp, x: x == 2,
    "where": lambda xp, x: xp.where(x == x[0], x, x[1]),
    "real": lambda xp, x: xp.real(x),
    "imag": lambda xp, x: xp.imag(x),
    "angle": lambda xp, x: xp.angle(x),
    "around": lambda xp, x: xp.around(x, 1),
    "clip": lambda xp, x: xp.clip(x, -1, 2),
    "nonzero": lambda xp, x: xp.nonzero(x)[0],
    "take": lambda xp, x: xp.take(x, [1, -7], axis=0, mode="wrap"),
    "compress": lambda xp, x: xp.compress([True, False, True], x, axis=0),
    "median": lambda xp, x: xp.median(x, axis=0),
    "unique": lambda xp, x: xp.unique(x, return_inverse=True)[1],
    "isin": lambda xp, x: xp.isin(x, x[:2], invert=True),
    "searchsorted": lambda xp, x: xp.searchsorted(x, x[1], side="right"),
    "bincount": lambda xp, x: xp.bincount(x, minlength=9),
    "histogram": lambda xp, x: xp.histogram(x, 3, (0, 4), density=True)[0],
    "histogram2d": lambda xp, x: xp.histogram2d(x.ravel(), x.ravel(), [[0, 1, 2, 3], [0, 4]])[0],
    "cov": lambda xp, x: xp.cov(x, x),
    "diff": lambda xp, x: xp.diff(x, axis=0),
    "gradient": lambda xp, x: xp.gradient(x, axis=0),
    "an element replaced": lambda xp, x: replace(0, x[1])(xp, x, None),
    "a list replaced": lambda xp, x: replace([0, 1], x[2])(xp, x, None),
    "masked elements replaced": lambda xp, x: replace(lambda x: x == x[0], x[1])(xp, x, None),
    "everything replaced": lambda xp, x: replace(..., x[0] if x.ndim else 7)(xp, x, None),
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("kind", KINDS)
def test_elements_of_any_type_are_used_as_in_numpy(kind: str, use: str) -> None:
    a = KINDS[kind]
    wanted = outcome(lambda: USES[use](np, a.copy()))
    actual = outcome(lambda: USES[use](da, da.from_array(a.copy(), chunks=-1 if a.dtype.hasobject else 2)))
    result = outcome(actual.compute) if isinstance(actual, da.Array) else actual
    if isinstance(wanted, Exception):
        assert isinstance(result, Exception)
        return
    assert not isinstance(result, Exception), repr(result)
    assert (np.shape(result), actual.ndim) == (np.shape(wanted), np.ndim(wanted))
    if isinstance(wanted, np.ndarray):
        assert actual.dtype == result.dtype == wanted.dtype
    np.testing.assert_array_equal(result, wanted)


def test_histograms_between_lazy_limits_read_their_source_twice() -> None:
    a = np.random.default_rng(0).normal(size=1000)
    source = Counted(a)
    x = da.from_array(source, chunks=100)
    for limits in (None, (x.min(), x.max())):
        source.reads.clear()
        counts, edges = da.histogram(x, 7, limits)
        np.testing.assert_array_equal(counts, np.histogram(a, 7)[0])
        assert sum(source.reads) == 2000
        np.testing.assert_allclose(edges, np.histogram(a, 7)[1])


def test_values_are_assigned_along_the_axes_that_numpy_gives_them() -> None:
    a = np.arange(60).reshape(3, 4, 5)
    whole = slice(None)
    for key in (
        (0, whole, [1, 3]),
        (whole, None, 1),
        ([2, 0], 1),
        (whole, 2, [4, 0]),
        (None, whole, whole, [1, 2]),
    ):
        wanted, x = a.copy(), da.from_array(a, chunks=2)
        value = -np.arange(a[key].size).reshape(a[key].shape)
        wanted[key] = value
        x[key] = value
        np.testing.assert_array_equal(x, wanted)


def test_several_results_of_one_call_need_one_call() -> None:
    called = []

    def count(block: Any) -> Any:
        called.append(1)
        return block

    x = da.arange(9.0, chunks=9).map_blocks(count, dtype=float)
    values, indices, counts = da.unique(x, return_index=True, return_counts=True)
    called.clear()
    assert (values + indices + counts).compute().tolist() == [1, 3, 5, 7, 9, 11, 13, 15, 17]
    assert len(called) == 1


@pytest.mark.slow
def test_axes_of_index_arrays_stand_where_numpy_has_them() -> None:
    a = np.arange(360).reshape(3, 4, 5, 6)
    x, pair = da.from_array(a, chunks=2), np.array([0, 2])
    # An ellipsis between two index arrays separates them, even if it stands for no axis.
    words: dict[str, Any] = {"slice": slice(1, 3), "pair": pair, "one": 1, "new": None, "dots": ...}
    for key in itertools.product(words, repeat=5):
        if key.count("dots") <= 1 and 5 - key.count("dots") - key.count("new") <= 4:
            parts = tuple(words[part] for part in key)
            np.testing.assert_array_equal(x[parts], a[parts], strict=True)


@pytest.mark.parametrize(
    "part", [slice(-11, 12, 3), slice(-3, 5), slice(10), slice(2, -2), slice(None, None, -1)]
)
def test_ranges_of_unknown_lengths_promise_no_length(part: slice) -> None:
    values = np.arange(16)
    x = da.from_array(values.copy())
    x = x[x >= 0]
    assert np.isnan(x[part].shape[0])
    np.testing.assert_array_equal(x[part].compute(), values[part])
    x[part] = x[part] * 2
    values[part] *= 2
    np.testing.assert_array_equal(x.compute(), values)


def test_an_ellipsis_between_index_arrays_also_orders_the_axes_of_an_assigned_value() -> None:
    values = np.arange(24.0).reshape(4, 2, 3)
    x = da.from_array(values.copy())
    for key in ((slice(None), 1, ..., [0]), ([0, 1], ..., slice(None), 2), (0, ..., [1, 0], slice(None))):
        x[key] = values[key] * 2
        values[key] *= 2
        np.testing.assert_array_equal(x.compute(), values)


@pytest.mark.parametrize("lines", [(), (0,), (0, 0), (3, 0), (1, 0)])
def test_an_empty_value_may_be_assigned_to_an_empty_selection(lines: tuple[int, ...]) -> None:
    for key in ([], ([],), ([], ...)):
        x = da.ones(5, chunks=2)
        x[key] = np.zeros(lines)
        assert x.sum().compute() == 5
    y = da.ones((5, 4), chunks=2)
    y[[], []] = np.zeros(lines)
    assert y.sum().compute() == 20


def test_a_length_is_known_although_that_of_another_axis_is_not() -> None:
    pairs = da.ones((2, 3), chunks=2)[:, da.arange(3) > 0]
    joined = da.concatenate([da.empty((2, 0), chunks=1), pairs], axis=1)
    assert len(joined) == joined.shape[0] == 2
    assert [row.compute().tolist() for row in joined] == [[1, 1], [1, 1]]


def test_a_result_whose_shape_is_known_again_is_an_ordinary_array() -> None:
    x = da.arange(-5.0, 5, chunks=3)
    y = da.nanquantile(x[x > 0], [0.25, 0.5], axis=0)
    actual = y.map_overlap(lambda block: np.roll(block, 1), depth=1, boundary="periodic")
    assert actual.compute().tolist() == [2.5, 1.75]
    assert da.groupby_reduce(y, [0, 0], "sum")[0].compute().tolist() == [4.25]
    assert da.sort(-y).compute().tolist() == [-2.5, -1.75]
    assert da.push(y, 1, 0).compute().tolist() == [1.75, 2.5]


def test_numpy_does_not_take_a_mask_of_one_element_for_a_position() -> None:
    for chosen in (False, True):
        assert np.array([7])[da.from_array(np.array([chosen]))].tolist() == [7] * chosen


@pytest.mark.parametrize("change", [lambda x: x, lambda x: x[::-1], lambda x: x[::2], lambda x: x.cumsum(0)])
def test_the_blocks_of_an_array_of_unknown_length_have_all_its_elements(change: Callable[[Any], Any]) -> None:
    numbers = np.arange(20.0)
    x = da.from_array(numbers, chunks=4)
    blocks = change(x[x % 3 > 0]).blocks.ravel()
    joined = np.concatenate([block.compute() for block in blocks])
    np.testing.assert_array_equal(joined, change(numbers[numbers % 3 > 0]))
