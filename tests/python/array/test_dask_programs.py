"""The behavior that programs for dask.array and for the array API standard rely on, beyond the results of NumPy's functions."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import dask
import dask.array
import numpy as np
import pytest
import scipy.fft

import coterie.array as da
from coterie.array._core import calls, context
from coterie.array._routines import ranking

theirs: Any = dask.array
A = np.random.default_rng(0).normal(size=(6, 10))

CHUNKS = """
x.rechunk((None, 2)) ; x.rechunk([5, None]) ; x.rechunk({0: None, 1: 2}) ; xp.block([[x, x], [x, x]])
x.reshape(-1, merge_chunks=False) ; xp.stack([x, x]).rechunk({0: -1}).reshape(12, 10, merge_chunks=False)
xp.reductions.cumreduction(np.maximum.accumulate, np.maximum, -np.inf, x, axis=1, dtype=float)
xp.reduction(x, weighted, np.sum, axis=0, dtype=float, weights=np.arange(10.0))
xp.reduction(x, weighted, np.sum, dtype=float, weights=np.arange(6.0)[:, None])
xp.reduction(x * 9, np.sum, np.sum, axis=1, dtype=int)
xp.reduction(x, greatest, greatest, axis=1, keepdims=True, dtype=float, output_size=2)
xp.reduction(x, described, mean, axis=0, dtype=float, concatenate=False, meta=np.empty(0))
xp.reduction(x[x > 0], np.sum, np.sum, dtype=float)
xp.reduction(xp.ma.masked_less(x, 0), np.sum, np.sum, axis=0, dtype=float)
xp.Array({("a", 0): (np.ones, 2), ("a", 1): (np.zeros, 1)}, "a", ((2, 1),), dtype=float)
x.A.to_backend("numpy") ; xp.reshape_blockwise(x, (1, 60)) ; xp.reshape_blockwise(x, (60, 1))
""".strip()
FUNCTIONS = {
    "weighted": lambda x, weights=1, **settings: np.sum(x * weights, settings["axis"], keepdims=True),
    "greatest": lambda x, **_: np.sort(x, axis=1)[:, -2:],
    "described": lambda x, **_: {"sum": x.sum(axis=0), "count": len(x)} if x.size else x,
    "mean": lambda parts, **_: sum(one["sum"] for one in parts) / sum(one["count"] for one in parts),
}


@pytest.mark.slow
@pytest.mark.parametrize("call", CHUNKS.replace("\n", " ; ").split(" ; "))
@pytest.mark.filterwarnings("ignore")
def test_elements_and_chunks_are_those_of_dask(call: str) -> None:
    actual, wanted = (
        eval(call, {"xp": xp, "np": np, "x": xp.from_array(A, (4, 3)), **FUNCTIONS}) for xp in (da, theirs)
    )
    assert actual.chunks == wanted.chunks
    da.assert_eq(actual, wanted.compute())


@pytest.mark.parametrize(
    "call",
    """
    m[m > 0] ; x[m > 0] ; xp.ma.filled(xp.ma.masked_less(abs(x).astype("u1"), 1)) ; xp.ones_like(m, shape=3)
    xp.ma.masked_array(x, np.arange(60) % 2) ; xp.sort(x, None) ; xp.argsort(x, 0) ; xp.sort(x[x > 0])
    xp.eye(2, k=2**63) ; xp.tri(3, 2, -9) ; xp.tri(2, 3, 9)
    xp.take_along_axis(x[x > 0], xp.argsort(x[x > 0]), None) ; xp.fft.fftn(x, axes=())
    xp.linalg.lstsq(x[x[:, 0] > 0, :2], x[x[:, 0] > 0, 3])[0] ; xp.isclose(xp.full(2, 0.1, "f4"), 0.1, 0, 0)
    """.strip()
    .replace("\n    ", " ; ")
    .split(" ; "),
)
def test_masks_and_unknown_lengths_give_what_numpy_gives(call: str) -> None:
    masked = np.ma.masked_greater(abs(A), 1)
    actual = eval(call, {"xp": da, "np": np, "x": da.from_array(A, 4), "m": da.from_array(masked, 4)})
    da.assert_eq(actual, eval(call, {"xp": np, "np": np, "x": A, "m": masked}))


def test_the_options_of_pictures_of_tasks_are_accepted() -> None:
    assert da.ones(3).visualize(None, rankdir="LR", engine="cytoscape") is not None


@pytest.mark.filterwarnings("ignore")
def test_balanced_chunks_are_those_of_dask() -> None:
    for length, size in itertools.product([1, 13, 100, 210, 991], [1, 4, 12, 70, 100, 495]):
        actual, wanted = (xp.ones(length).rechunk(size, balance=True).chunks for xp in (da, theirs))
        assert actual == wanted, (length, size)


@pytest.mark.parametrize(
    "call",
    """
    da.block([[x], x]) ; da.block([(x, x)]) ; da.tensordot(x, x, (2, 0)) ; da.apply_along_axis(np.sum, 2, x)
    da.apply_over_axes(da.sum, x, 3) ; da.coarsen(np.sum, x, {2: 2}) ; da.pad(x, {2: 1}) ; x.to_backend("cupy")
    x.map_blocks(abs, new_axis=5) ; da.fft.fft(x, -1) ; da.take_along_axis(x, da.zeros((2, 2), int), 1)
    da.ravel_multi_index([x, x], (3, 3)) ; da.reduction(x, np.sum, np.sum, weights=[1, 2])
    x[0].sum(where=x > 0) ; da.piecewise(x[0], [x > 0], [1]) ; x.visualize(None, rankdri="LR")
    """.strip()
    .replace("\n    ", " ; ")
    .split(" ; "),
)
def test_arguments_without_a_meaning_are_refused_at_once(call: str) -> None:
    with pytest.raises((ValueError, TypeError)):
        eval(call, {"da": da, "np": np, "x": da.from_array(A, 3)})


@pytest.mark.parametrize("name", ["fftn", "rfft2", "irfftn"])
@pytest.mark.parametrize("s", [None, (5, 7), (-1, -1)])
def test_transforms_along_several_axes_are_those_of_the_wrapped_function(name: str, s: Any) -> None:
    x = da.from_array(A, 3)
    da.assert_eq(getattr(da.fft, name)(x, s, (1, 0)), getattr(np.fft, name)(A, s, (1, 0)))
    function = getattr(scipy.fft, name)
    wrapped = da.fft.fft_wrap(lambda *args, **settings: 2 * function(*args, **settings), name)
    da.assert_eq(wrapped(x, s, (1, 0)), 2 * function(A, s, (1, 0)))


def test_compute_finds_named_tuples_and_objects_of_dask() -> None:
    counted, number = da.compute(da.unique_counts(da.ones(3)), dask.delayed(abs)(-2))  # type: ignore[attr-defined]
    assert (counted.counts.tolist(), number) == ([3], 2)


def test_masks_come_from_dask_and_are_compared() -> None:
    masked = np.ma.masked_less(np.arange(4), 2)
    x = da.from_dask(theirs.from_array(masked, 2))
    da.assert_eq(x, masked)
    with pytest.raises(AssertionError, match="masks differ"):
        da.assert_eq(x, masked.data)


def test_a_stored_array_has_the_chunks_of_its_source() -> None:
    x = da.from_array(A, 3)
    assert da.store(x, np.empty_like(A), return_stored=True).chunks == x.chunks


def test_one_cpu_sorts_a_large_array(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "_cpu_count", lambda _: 1)
    values = np.random.default_rng(0).random(calls.PIECE + 1)
    np.testing.assert_array_equal(da.sort(values), np.sort(values))


def test_a_large_array_of_half_precision_is_sorted() -> None:
    values = (np.random.default_rng(0).normal(size=700_001) * 40).astype(int)
    np.testing.assert_array_equal(da.sort(values.astype("f2")), np.sort(values))


def test_the_results_of_many_pieces_are_joined_in_order_and_not_copied_for_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(calls, "PIECE", 1)
    copied = []

    def merge(one: list[int], other: list[int]) -> list[int]:
        copied.append(len(one) + len(other))
        return one + other

    assert ranking._fold(lambda _, start: [start], merge, np.zeros(1000)) == list(range(1000))
    assert sum(copied) < 20_000


def test_the_namespace_of_the_standard_has_the_meanings_of_the_standard() -> None:
    x = da.from_array(A, 3)
    xp = x.__array_namespace__()
    square = A @ A.T
    da.assert_eq(xp.linalg.cholesky(xp.asarray(square)), np.linalg.cholesky(square))
    da.assert_eq(xp.linalg.cholesky(xp.asarray(square), upper=True), np.linalg.cholesky(square).T)
    da.assert_eq(xp.eye(2, 3), np.eye(2, 3))
    assert xp.linalg.svd(x).Vh.shape == (10, 10)
    assert xp.unique_values(x > 0).shape == xp.unique_all(x > 0).counts.shape == (2,)
    assert xp.fft.fft is da.fft.fft
    assert not hasattr(xp, "unknown")


def test_sine_keeps_the_sign_of_zero() -> None:
    assert np.signbit(da.sin(da.asarray([0.0, -0.0])).compute()).tolist() == [False, True]


@pytest.mark.parametrize("dtype", ["?", "i1", "f2", "f4", "f8"])
def test_the_mean_of_windows_is_that_of_numpy(dtype: str) -> None:
    values = (A * 30).astype(dtype)
    actual, wanted = (
        np.lib.stride_tricks.sliding_window_view(x, (2, 3)) for x in (da.asarray(values), values)
    )
    da.assert_eq(actual.mean(axis=(-2, -1)), wanted.mean(axis=(-2, -1)), atol=1e-2 if dtype == "f2" else 1e-5)


@pytest.mark.requires(package="h5py")
def test_an_array_without_elements_is_written_to_hdf5(tmp_path: Path) -> None:
    da.ones((0, 3)).to_hdf5(tmp_path / "empty.h5", "x")
    with pytest.importorskip("h5py").File(tmp_path / "empty.h5") as file:
        assert file["x"].shape == (0, 3)


def test_an_open_zarr_array_has_no_components() -> None:
    with pytest.raises(ValueError, match="component="):
        da.from_zarr(pytest.importorskip("zarr").zeros(3), "x")
