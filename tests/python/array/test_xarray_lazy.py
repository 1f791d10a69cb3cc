"""Operations that xarray and flox keep lazy only for Dask's arrays are lazy here, too, and have Dask's results."""

from __future__ import annotations

import copy
import importlib.util
import pickle
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dask
import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array import _chunk_manager as manager
from coterie.array._interop import xarray_hooks
from coterie.array._runtime import running
from support.arrays.xarray_samples import chunked, computed_too_early, holds, weather

pytest.importorskip("xarray", minversion="2026.7")  # earlier releases call Dask in more places
pytestmark = pytest.mark.filterwarnings("ignore")


def programs(text: str) -> list[str]:
    return [one.strip() for one in text.replace("\n", " ; ").split(" ; ") if one.strip()]


def evaluate(program: str, kind: str) -> Any:
    ds = chunked(kind)
    dates = xr.DataArray(ds.time.values, dims="n").chunk(n=25, chunked_array_type=kind)
    return eval(program, {"xr": xr, "np": np, "ds": ds, "t": ds.warm, "r": ds.rain, "d": dates})


def compared(program: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Check that a program is lazy and gives Dask's result, and return it."""
    with monkeypatch.context() as patch:
        patch.setattr(running, "array_compute", computed_too_early)
        ours = evaluate(program, "coterie")
    theirs = evaluate(program, "dask")
    assert [one.dtype for one in holds(ours)] == [one.dtype for one in holds(theirs)]
    xr.testing.assert_allclose(ours.compute(), theirs.compute(scheduler="sync"), rtol=1e-8)
    return ours


@pytest.fixture
def bottleneck() -> Iterator[None]:
    with xr.set_options(use_bottleneck=True):
        yield


@pytest.mark.requires(package="bottleneck")
@pytest.mark.usefixtures("bottleneck")
@pytest.mark.parametrize(
    "program",
    programs("""
t.rolling(time=4, center=True).max() ; t.rolling(time=30, min_periods=2).std() ; r.rolling(time=3).median() ; ds.rolling(time=3).count()
t.ffill("time") ; t.bfill("lat") ; t.ffill("time", limit=2) ; t.bfill("time", limit=30) ; t.chunk(time=-1).interpolate_na("time", limit=1)
"""),
)
def test_operations_with_bottleneck_are_lazy(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(isinstance(one, da.Array) for one in holds(compared(program, monkeypatch)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    programs("""
t.polyfit("time", 2) ; r.polyfit("lat", 1, skipna=False) ; r.polyfit("lon", 1, cov=True) ; t.where(t.lon > 5).polyfit("time", 1) ; r[:2].polyfit("time", 3)
t.idxmax("time") ; r.idxmin("lat") ; t.idxmax("time").dt.dayofyear.astype(int) ; d.dt.month ; d.dt.season ; d.dt.floor("D") ; d.dt.strftime("%Y") ; (d - d[0]).dt.days
t.isel(lat=[3, 1], lon=[1, 5, 2]) ; t.isel(time=2, lon=[1, 5, 2]) ; t.reindex(lat=[5.0, 10, 0], lon=[5.0, 0, 1]) ; ds.chunk(time=7) ; t.weighted(r).mean("time")
"""),
)
def test_fits_dates_and_selections_are_lazy(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(isinstance(one, da.Array) for one in holds(compared(program, monkeypatch)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    programs("""
t.map_blocks(lambda b: b - b.mean("time"), template=t) ; (t - t.mean("time")).map_blocks(lambda b, other: b * other.max(), [r], template=t)
t - t.map_blocks(lambda b: b * 0 + b.max(), template=t) ; xr.where(t > 3, t.map_blocks(np.sin), t) ; xr.concat([t, t.map_blocks(np.sin)], "m")
ds.assign(a=t.map_blocks(np.sin)) ; xr.merge([t.map_blocks(np.sin), r]) ; xr.apply_ufunc(np.add, t, t.map_blocks(np.sin), dask="parallelized")
"""),
)
def test_map_blocks_works_by_blocks_and_its_result_mixes_with_ours(
    program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    compared(program, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    programs("""
t.groupby("time.month").mean(method="cohorts") ; t.groupby("time.month").cumsum() ; t.resample(time="5D").count() ; t.groupby(["time.month", "time.year"]).mean()
t.assign_coords(g=r).groupby(g=xr.groupers.UniqueGrouper(labels=np.arange(9))).mean() ; ds.groupby("time.year").std()
"""),
)
def test_groups_that_need_flox_get_it(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("flox")
    compared(program, monkeypatch)


class File:
    """Counts how often each element is read."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self.elements = np.random.default_rng(0).random(shape)
        self.shape, self.dtype, self.reads = shape, self.elements.dtype, np.zeros(shape, "i1")

    def __getitem__(self, part: Any) -> Any:
        self.reads[part] += 1
        return self.elements[part]


def stored() -> tuple[File, xr.DataArray]:
    file = File((8, 1 << 17))
    return file, xr.DataArray(
        da.from_array(file, (1, -1)), {"g": ("time", np.arange(8) % 2)}, ("time", "x"), "t"
    )


def test_flox_reads_each_chunk_once() -> None:
    reduce = pytest.importorskip("flox.xarray").xarray_reduce
    file, t = stored()
    means = reduce(t, "g", func="mean")
    assert not file.reads.any()
    np.testing.assert_allclose(means.sel(g=1), file.elements[1::2].mean(axis=0))
    assert file.reads.max() == 1


def test_dask_gets_the_chunks_one_by_one() -> None:
    file, t = stored()
    np.testing.assert_array_equal(t.data.to_dask_array()[3], file.elements[3])
    assert file.reads.max(axis=1).tolist() == [0, 0, 0, 1, 0, 0, 0, 0]


@pytest.mark.slow
def test_map_blocks_across_the_stored_chunks_reads_each_once() -> None:
    file, t = stored()
    series = t.chunk(time=-1, x=1 << 14)
    anomaly = series.map_blocks(lambda block: block - block.mean("time"), template=series)
    total = abs(anomaly.chunk(chunked_array_type="coterie")).sum()
    np.testing.assert_allclose(total, abs(file.elements - file.elements.mean(axis=0)).sum())
    assert file.reads.max() == 1


def test_a_task_for_another_process_has_only_its_chunk() -> None:
    x = da.from_array(np.arange(80_000.0), chunks=1000).to_dask_array()
    (task,) = x.dask[x.name, 3]
    assert len(pickled := pickle.dumps(task)) < 10_000
    assert pickle.loads(pickled)()[0] == 3000


def test_missing_dates_have_no_month() -> None:
    dates = xr.DataArray(np.array(["2000-03-01", "2001-01-05", "NaT"], "M8[ns]"), dims="n")
    lazy = dates.chunk(n=2, chunked_array_type="coterie")
    xr.testing.assert_identical((lazy.dt.month + 1).compute(), dates.dt.month + 1)
    xr.testing.assert_identical(lazy.dt.isocalendar().compute(), dates.dt.isocalendar())


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", ["ds.shift(time=3)", "ds.roll(time=7, lat=1)", "ds.assign(a=t.map_blocks(np.sin))"]
)
def test_zarr_accepts_the_chunks(program: str, tmp_path: Path) -> None:
    changed = evaluate(program, "coterie")
    changed.to_zarr(tmp_path)
    xr.testing.assert_allclose(xr.open_zarr(tmp_path, chunks=None), changed.compute())


@pytest.mark.slow
@pytest.mark.parametrize("names", [["a", "rain"], ["rain", "a"]])
def test_arrays_of_dask_and_ours_are_written_together(names: list[str], tmp_path: Path) -> None:
    both = evaluate("ds.assign(a=t.map_blocks(np.sin))", "coterie")[names]
    both.to_netcdf(tmp_path / "a.nc")
    xr.testing.assert_allclose(xr.load_dataset(tmp_path / "a.nc"), both.compute())


@pytest.mark.slow
@pytest.mark.parametrize("default", ["dask", "coterie"])
def test_a_data_set_becomes_a_data_frame_of_dask(default: str) -> None:
    with xr.set_options(chunk_manager=default):
        frame = chunked("coterie").to_dask_dataframe(["time", "lat", "lon"]).compute()
    np.testing.assert_array_equal(frame.warm, weather().warm.values.ravel())


def test_functions_of_dask_compute_a_data_set() -> None:
    for function in (dask.compute, dask.persist, dask.optimize):
        xr.testing.assert_identical(function(chunked("coterie"))[0].compute(), weather())


def test_equal_lazy_coordinates_are_not_computed(monkeypatch: pytest.MonkeyPatch) -> None:
    t = chunked("coterie").set_coords("height").warm
    monkeypatch.setattr(running, "array_compute", computed_too_early)
    assert copy.copy(t.data).shape == t.shape
    assert "height" in (t.copy(deep=True) + t.T.T + t[:, 1:]).coords


def test_a_lazy_mask_selects_and_drops() -> None:
    t = xr.DataArray(np.arange(6.0), {"x": np.arange(6)}).chunk(x=2, chunked_array_type="coterie")
    for picked in (t[t > 2], t.where(t > 2, drop=True)):
        assert isinstance(picked.data, da.Array)
        assert picked.values.tolist() == picked.x.values.tolist() == [3, 4, 5]


def test_two_lists_are_not_expanded_and_other_chunks_stay() -> None:
    t = xr.DataArray(da.ones((300, 100, 200), chunks=((100, 170, 30), -1, -1)), dims=("time", "y", "x"))
    tracemalloc.start()
    try:
        picked = t.isel(y=np.roll(np.arange(100), 7), x=np.arange(200) // 2)
        assert tracemalloc.get_traced_memory()[1] < t.size
    finally:
        tracemalloc.stop()
    assert picked.chunksizes["time"] == (100, 170, 30)


@pytest.mark.parametrize(
    "key",
    [
        np.ix_([3, 0, 1], [4, 2, 0], [5]),
        (slice(1, None), *np.ix_([1, 1, 4], [0, -1])),
        (np.array([[2], [0], [3]]), None, slice(None, None, -2), np.array([1, 5])),
        (np.array([[1], [3]]), np.array([[0], [4]]), np.array([2, 2, 0])),
        (2, np.array([[0, 3]]), np.array([[[1]], [[0]]])),
        np.ix_([], [1, 2]),
    ],
)
def test_index_arrays_along_axes_of_their_own_select_as_in_numpy(key: Any) -> None:
    elements = np.arange(120).reshape(4, 5, 6)
    picked = (da.from_array(elements, 2) + 1)[key]
    np.testing.assert_array_equal(picked.compute(), elements[key] + 1, strict=True)
    assert picked.shape == elements[key].shape


def test_for_an_earlier_xarray_dates_are_loaded_with_a_warning() -> None:
    with pytest.warns(UserWarning, match="load the whole variable"):
        assert xarray_hooks._loaded(type, da.ones(2)) is np.ndarray


def test_the_repr_of_a_data_set_names_coterie() -> None:
    assert "coterie.array<chunksize=(25, 4, 8)>" in repr(chunked("coterie"))


def test_without_dask_a_warning_names_the_operations_that_are_not_lazy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    manager._warn_without_dask.cache_clear()
    monkeypatch.setattr(importlib.util, "find_spec", lambda _: None)
    with pytest.warns(UserWarning, match="map_blocks.*pip install"):
        manager.ChunkManager().from_array(np.ones(2), 1)


TALL = np.random.default_rng(0).random((9, 4))
SQUARE = TALL.T @ TALL


@pytest.mark.parametrize(
    "program",
    programs("""
norm(a) ; norm(a, 1, axis=0, keepdims=True) ; inv(s) ; solve(s, a[0]) ; cholesky(s) ; cholesky(np.triu(s), upper=True) ; qr(a) ; qr(a, "r") ; qr(a, "complete")
svd(s) ; svd(a, compute_uv=False) ; lstsq(a, a[:, 0] ** 2) ; lstsq(a.T, s)
"""),
)
def test_linear_algebra_of_numpy_is_lazy_and_keeps_its_meaning(
    program: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(running, "array_compute", computed_too_early)
        ours = eval(
            f"np.linalg.{program}", {"np": np, "a": da.from_array(TALL, 3), "s": da.from_array(SQUARE, 3)}
        )
    theirs = eval(f"np.linalg.{program}", {"np": np, "a": TALL, "s": SQUARE})
    for one, other in zip(ours, theirs, strict=True) if isinstance(theirs, tuple) else [(ours, theirs)]:
        assert one.shape == other.shape
        # Singular vectors have either sign.
        signed = abs if program.startswith("svd") else np.asarray
        np.testing.assert_allclose(signed(one.compute()), signed(other), atol=1e-10)


def test_linear_algebra_falls_back_to_numpy_for_unsupported_arguments() -> None:
    a = da.from_array(TALL, 3)
    assert isinstance(np.linalg.lstsq(a, a[:, 0], rcond=0.5)[0], np.ndarray)
    assert f"{np.linalg.norm(a):.3f}" == f"{np.linalg.norm(TALL):.3f}"
    with pytest.raises(np.linalg.LinAlgError):
        np.linalg.inv(a)


def test_a_function_may_set_its_own_errstate() -> None:
    def divide(block: Any) -> Any:
        with np.errstate(all="raise"):
            return block / 0

    with pytest.raises(FloatingPointError):
        da.ones(2).map_blocks(divide, dtype=float).compute()


def test_chunk_copies_memory() -> None:
    values = xr.DataArray(np.zeros(4))
    lazy = values.chunk(2, chunked_array_type="coterie")
    values += 1
    assert lazy.sum() == 0


@pytest.mark.parametrize(
    "program",
    programs("t.sortby(-t.x) ; t.sortby(t.x) ; t.chunk(x=-1).rolling(x=3).count() ; t.rolling(x=3).count()"),
)
def test_selections_and_windows_have_dasks_chunks(program: str) -> None:
    values = xr.DataArray(np.ones(1096), {"x": np.arange(1096)})
    ours, theirs = (
        eval(program, {"t": values.chunk(400, chunked_array_type=kind)}) for kind in ("coterie", "dask")
    )
    assert ours.chunks == theirs.chunks


def test_none_as_an_argument_keeps_apply_ufunc_in_one_computation() -> None:
    blocks = []
    source = da.ones((4, 3), chunks=(2, 3)).map_blocks(lambda block: blocks.append(0) or block, dtype=float)
    settings = {"input_core_dims": [["dim_1"], []], "dask": "parallelized", "output_dtypes": [float]}
    first, second = (
        xr.apply_ufunc(
            lambda one, weights: one.sum(-1) * (weights.item() is None),
            xr.DataArray(source),
            None,
            **settings,
        )
        for _ in range(2)
    )
    blocks.clear()
    assert ((first + second).values.tolist(), len(blocks)) == ([6] * 4, 2)
