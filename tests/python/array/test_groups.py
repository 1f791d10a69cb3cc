"""Reductions of groups give what NumPy gives for the elements of each group."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest

import coterie.array as da
from coterie.array._core import calls

RNG = np.random.default_rng(0)
FLOATS = RNG.normal(size=(3, 50))
FLOATS[0, RNG.random(50) < 0.3] = np.nan
FLOATS[1] = np.nan
LABELS = RNG.integers(0, 7, 50).astype(float)
LABELS[3] = np.nan  # is in no group


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("piece", [calls.PIECE, 40])
@pytest.mark.parametrize("kind", ["f8", "f4", "i2"])
def test_each_group_is_reduced_as_numpy_does(monkeypatch: pytest.MonkeyPatch, piece: int, kind: str) -> None:
    monkeypatch.setattr(calls, "PIECE", piece)
    elements = (np.nan_to_num(FLOATS) * 9 if kind == "i2" else FLOATS).astype(kind)
    functions = "sum mean min max var std prod any all nansum nanmean nanmin nanmax nanvar nanstd nanprod"
    known: dict[str, Any] = {name: getattr(np, name) for name in functions.split()}
    known["count"] = lambda part, axis: np.sum(~np.isnan(part), axis)
    for name, function in known.items():
        actual, groups = da.groupby_reduce(da.from_array(elements, chunks=9), LABELS, name)
        assert groups.tolist() == list(range(7))
        wanted = np.stack([function(elements[:, one == LABELS], axis=-1) for one in range(7)], -1)
        assert (actual.shape, actual.dtype) == (wanted.shape, wanted.dtype), name
        np.testing.assert_allclose(actual.compute(), wanted, rtol=1e-5 if kind == "f4" else 1e-9, atol=1e-9)


def test_expected_groups_may_be_empty_and_labels_may_have_several_axes() -> None:
    actual, groups = da.groupby_reduce([4, 5, 6], ["b", "a", "b"], "max", expected_groups=["b", "c"])
    np.testing.assert_array_equal(actual.compute(), [6, np.nan])
    assert groups.tolist() == ["b", "c"]
    months = np.arange(20).reshape(4, 5) % 3
    x = da.arange(40).reshape(2, 4, 5)
    assert da.groupby_reduce(x, months, "sum")[0].compute().tolist() == [[63, 70, 57], [203, 210, 177]]
    with pytest.raises(ValueError, match="a label for each element"):
        da.groupby_reduce(x, [1, 2])


@pytest.mark.slow
def test_arrays_larger_than_the_memory_limit_are_grouped_in_pieces() -> None:
    x = da.random.default_rng(0).random((4, 2_000_000), chunks=(4, 100_000))  # 64 MB
    days = np.arange(2_000_000) % 365
    actual, _ = da.groupby_reduce(x, days, "max")
    assert actual.compute(memory_limit="30 MB").shape == (4, 365)


@pytest.mark.parametrize(
    "by",
    [
        np.ma.masked_array([0, 1, 0], [0, 1, 0]),
        da.ma.masked_array([0, 0, 0], [0, 1, 0]),
        ["a", None, "a"],
        np.array(["a", np.nan, "a"], object),
        np.array(["a", pd.NA, "a"], object),
        np.array(["2020", "NaT", "2020"], "M8[Y]"),
    ],
)
def test_elements_whose_label_is_missing_are_left_out(by: Any) -> None:
    actual, groups = da.groupby_reduce([1, 2, 4], by, "sum")
    assert actual.compute().tolist() == [5]
    assert da.groupby_reduce([1, 2, 4], by, "sum", expected_groups=groups)[0].compute().tolist() == [5]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["M8[D]", "M8[ns]", "m8[s]"])
def test_dates_and_durations_are_reduced(kind: str) -> None:
    first, none = 2**60 + 1, np.iinfo(np.int64).min  # floats would round the former; the latter is NaT
    x = np.array([first, first + 4, none, 7]).view(kind)
    wanted = {
        "min": [first, none, none],
        "max": [first + 4, none, none],
        "mean": [first + 2, none, none],
        "nanmin": [first, 7, none],
        "nanmax": [first + 4, 7, none],
        "nanmean": [first + 2, 7, none],
    }
    if kind[0] == "m":
        wanted |= {"sum": [2 * first + 4, none, 0], "nansum": [2 * first + 4, 7, 0]}
    for name, numbers in wanted.items():
        actual = da.groupby_reduce(x, [0, 0, 1, 1], name, expected_groups=[0, 1, 2])[0].compute()
        assert (actual.dtype, actual.view(np.int64).tolist()) == (x.dtype, numbers), name
    assert da.groupby_reduce(x, [0, 0, 1, 1], "count")[0].compute().tolist() == [2, 1]


def test_invalid_grouped_reductions_are_refused() -> None:
    for x, name in [(np.zeros(2, "M8[D]"), "sum"), (["a", "b"], "max"), ([1j, 2j], "min")]:
        with pytest.raises(TypeError, match="astype"):
            da.groupby_reduce(x, [0, 0], name)
    with pytest.raises(TypeError, match="masked"):
        da.groupby_reduce(da.ma.masked_equal([1, 2], 1), [0, 0], "sum")[0].compute()
    assert da.groupby_reduce(da.ma.masked_equal([1, 2], 1), [0, 0], "count")[0].tolist() == [1]
    with pytest.raises(ValueError, match="masked"):
        da.groupby_reduce([1, 2], [0, 0], expected_groups=np.ma.masked_equal([0, 1], 1))


@pytest.mark.parametrize(("of_labels", "of_groups"), [("i8", "u8"), ("u8", "i8")])
def test_large_labels_find_their_groups_if_only_one_side_is_signed(of_labels, of_groups):
    labels = np.array([2**62 + 1, 2**62 + 3, 2**62 + 2, -1]).astype(of_labels)
    groups = np.array([2**62 + 3, 2**62 + 1, -1]).astype(of_groups)
    sums, _ = da.groupby_reduce(da.asarray([1, 2, 4, 8]), labels, "sum", expected_groups=groups)
    assert sums.compute().tolist() == [2, 1, 0]
