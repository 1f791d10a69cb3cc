"""Where arrays come from: files and other objects as people have them, functions on chunks, and NumPy's own creation functions."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dask.array as dask
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from dask.base import compute, optimize, persist
from dask.delayed import delayed
from dask.graph_manipulation import bind

import coterie
import coterie.array as da
from coterie.array._core.base import is_unresolved
from support.programs import output_of


@pytest.fixture
def file(tmp_path: Path) -> Iterator[netCDF4.Dataset]:
    with netCDF4.Dataset(tmp_path / "a.nc", "w") as made:
        made.createDimension("x", 4)
        made.createDimension("letter", 5)
        made.createDimension("time", None)
        yield made


def variable(file: netCDF4.Dataset, kind: Any, values: Any, fill: Any = None, **attributes: Any) -> Any:
    dimensions = ("x", "letter")[: np.ndim(values)]
    made = file.createVariable("v", kind, dimensions, fill_value=fill)
    for name, value in attributes.items():
        setattr(made, name, value)
    made[...] = values
    return made


MISSING = np.ma.masked_equal([5, 6, 0, 8], 0)


@pytest.mark.parametrize(
    ("kind", "values", "fill", "attributes", "dtype"),
    [
        ("i2", [280.5, 281.25, 0, 290], None, {"scale_factor": 0.25, "add_offset": 200.0}, "f8"),
        ("i2", [1.5, 2, 3, 4], None, {"scale_factor": np.float32(0.5)}, "f4"),
        ("i2", MISSING, -999, {"scale_factor": 0.01, "add_offset": 1.0}, "f8"),
        ("i2", MISSING, -999, {}, "f4"),
        ("i8", MISSING, -999, {}, "f8"),
        ("f4", MISSING, None, {}, "f4"),
        ("f8", [1, 2, 3, 40], None, {"missing_value": 3.0}, "f8"),
        ("i4", [1, 2, 3, 40], None, {"valid_max": np.int32(10)}, "f8"),
        ("i4", [1, 2, 3, 4], None, {}, "i4"),
        ("i4", [1, 2, 3, 4], -999, {}, "f8"),
        ("f8", 2.5, None, {}, "f8"),
        ("i2", np.ma.masked, -1, {}, "f8"),
    ],
)
def test_a_netcdf_variable_has_the_elements_that_netcdf4_reads_and_what_missing_asks_for(
    file: netCDF4.Dataset, kind: str, values: Any, fill: Any, attributes: dict[str, Any], dtype: str
) -> None:
    made = variable(file, kind, values, fill, **attributes)
    right = made[...]
    masked = da.from_array(made, chunks=3, missing="mask")
    assert masked.compute().tolist() == right.tolist()
    assert da.ma.count(masked).compute() == np.ma.count(right)
    if np.ma.is_masked(right):
        with pytest.raises(ValueError, match='missing="mask"'):
            da.from_array(made, chunks=3).compute()
    else:
        np.testing.assert_array_equal(da.from_array(made, chunks=3).compute(), np.asarray(right), strict=True)
    x = da.from_array(made, chunks=3, missing="nan")
    assert x.dtype == dtype
    right = right.astype(float).filled(np.nan) if np.ma.is_masked(right) else np.asarray(right)
    np.testing.assert_array_equal(x.compute(), right)
    np.testing.assert_array_equal(da.nansum(x).compute(), np.nansum(right))


def test_undeclared_missing_elements_are_refused_unless_nan_is_requested(
    file: netCDF4.Dataset,
) -> None:
    made = file.createVariable("v", "i4", ("x",))
    made[:2] = [1, 2]  # the others have never been written, and netCDF4 takes that for missing
    with pytest.raises(ValueError, match="set_auto_mask"):
        da.from_array(made, missing="nan").compute()
    floats = da.from_array(made, missing="nan", meta=np.empty(0, float)).compute()
    np.testing.assert_array_equal(floats, [1, 2, np.nan, np.nan])
    made.set_auto_mask(False)
    assert da.from_array(made).compute().tolist() == made[:].tolist()


def test_integers_that_floats_cannot_hold_are_not_rounded_because_others_are_missing(
    file: netCDF4.Dataset,
) -> None:
    made = variable(file, "i8", np.ma.masked_equal([2**60 + 1, 0, 1, 1], 0), -1)
    with pytest.raises(ValueError, match=r"2\*\*53"):
        da.from_array(made, missing="nan").compute()


def test_a_masked_netcdf_variable_keeps_its_fill_value_and_can_be_stored(file: netCDF4.Dataset) -> None:
    x = da.from_array(variable(file, "i2", MISSING, -999), chunks=3, missing="mask")
    assert da.ma.filled(x).compute().tolist() == [5, 6, -999, 8]
    target = file.createVariable("copy", "i2", ("x",))
    for now in (False, True):
        assert da.store(x, target, return_stored=True, compute=now).compute().tolist() == MISSING.tolist()


def test_missing_applies_to_masked_arrays_and_is_checked() -> None:
    np.testing.assert_array_equal(da.from_array(MISSING, missing="nan").compute(), [5, 6, np.nan, 8])
    with pytest.raises(ValueError, match="missing="):
        da.from_array(MISSING, missing="zero")
    with pytest.raises(TypeError, match="missing="):
        da.from_array([1, 2], missing="nan")


def test_a_netcdf_variable_may_hold_strings_and_characters_and_grow(file: netCDF4.Dataset) -> None:
    strings = file.createVariable("strings", str, ("x",))
    strings[:] = np.array(["a", "bb", "", "dd"], object)
    assert da.from_array(strings, chunks=2).compute().tolist() == ["a", "bb", "", "dd"]
    letters = variable(file, "S1", netCDF4.stringtochar(np.array(["abc", "de", "f", "ghijk"], "S5")))
    right = np.ma.filled(letters[:], b"")
    np.testing.assert_array_equal(da.from_array(letters, chunks=2).compute(), right)
    letters._Encoding = "ascii"
    with pytest.raises(ValueError, match="set_auto_chartostring"):
        da.from_array(letters)
    growing = file.createVariable("growing", "f8", ("time", "x"))
    assert da.from_array(growing).compute().shape == (0, 4)
    growing[:2] = 1
    assert da.from_array(growing).sum().compute() == 8


THREADS = """
import sys, h5py, netCDF4, numpy as np, xarray, coterie.array as da
from pathlib import Path
how, directory = sys.argv[1], Path(sys.argv[2])
right = np.arange(10_000.0).reshape(100, 100)
for name in "ab":
    with netCDF4.Dataset(directory / name, "w") as file:
        file.createDimension("i", 100)
        for variable in "xy":
            file.createVariable(variable, "f8", ("i", "i"), zlib=True, chunksizes=(10, 10))[:] = right
with netCDF4.Dataset(directory / "a") as a, netCDF4.Dataset(directory / "b") as b, h5py.File(directory / "b") as c:
    other = xarray.open_dataset(directory / "a", engine="netcdf4")["y"]
    lock = {"default": {}, "True": {"lock": True}, "own": {"lock": __import__("threading").Lock()}}[how]
    for _ in range(4):
        parts = [da.from_array(v, chunks=10, **lock) for v in (a["x"], a["y"], b["x"], c["y"], other)]
        assert sum(part.sum() for part in parts).compute(threads=4) == 5 * right.sum()
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["default", "True", "own"])
@pytest.mark.requires(package="h5py")
def test_threads_read_files_whose_libraries_are_not_thread_safe(how: str, tmp_path: Path) -> None:
    output_of("-c", THREADS, how, tmp_path)


@pytest.mark.requires(package="h5py")
def test_data_sets_of_h5py_are_read_whatever_they_hold(tmp_path: Path) -> None:
    import h5py  # noqa: PLC0415 - it may be missing

    with h5py.File(tmp_path / "a.h5", "w") as file:
        records = np.array([(1, 2.5), (3, 4.5)], [("a", "i4"), ("b", "f8")])
        values = {
            "strings": ["a", "bb"],
            "number": 3.5,
            "text": "abc",
            "truth": [True, False],
            "records": records,
        }
        values |= {"swapped": np.arange(3, dtype=">i4"), "none": np.empty((0, 3)), "half": np.ones(3, "f2")}
        for name, value in values.items():
            file[name] = value
        file.create_dataset("packed", data=np.arange(10), scaleoffset=0, chunks=(5,))
        for name in file:
            x = da.from_array(file[name])
            assert x.dtype == file[name].dtype
            np.testing.assert_array_equal(x.compute(), file[name][()])
        assert da.from_array(file["strings"].asstr()).compute().tolist() == ["a", "bb"]
        file["empty"] = h5py.Empty("f8")
        with pytest.raises(ValueError, match="neither a shape nor elements"):
            da.from_array(file["empty"])


def test_objects_of_zarr_pandas_and_xarray_and_memory_maps_are_sources(tmp_path: Path) -> None:
    right = np.arange(12.0).reshape(3, 4)
    mapped = np.memmap(tmp_path / "a", "f8", "w+", shape=(3, 4))
    mapped[:] = right
    stored = zarr.create_array({}, data=right, chunks=(2, 2), shards=(2, 4))
    assert da.from_array(stored).chunks == dask.from_array(stored).chunks
    for source in (mapped, stored, xr.DataArray(right), xr.Variable(("a", "b"), right), pd.DataFrame(right)):
        np.testing.assert_array_equal((da.from_array(source, chunks=2) + 1).compute(), right + 1)
    lazy = xr.DataArray(da.from_array(right, chunks=2))
    assert da.from_array(lazy).chunks == ((2, 1), (2, 2))


@pytest.mark.parametrize(
    "column",
    [
        pd.Series([1, 2, 3], index=[2, 0, 1]),
        pd.Series([1, None, 3], dtype="Int64"),
        pd.Series(["a", "b", "a"], dtype="category"),
        pd.Index([3, 2, 1]),
        pd.date_range("2000-01-01", periods=3),
        pd.Series([0.5, None, 1]),
    ],
)
def test_columns_of_pandas_are_taken_by_position_and_not_by_label(column: Any) -> None:
    np.testing.assert_array_equal(da.from_array(column, chunks=2).compute(), np.asarray(column))


class Source:
    """A source with only the required attributes."""

    def __init__(self, array: Any, dtype: Any = None) -> None:
        self.array, self.shape, self.dtype = array, array.shape, dtype or array.dtype

    def __getitem__(self, part: Any) -> Any:
        return self.array[part]


def test_a_source_with_another_dtype_or_shape_than_declared_is_refused() -> None:
    halves = np.arange(4) / 2
    with pytest.raises(TypeError, match="meta="):
        da.from_array(Source(halves, np.dtype(int))).compute()
    assert da.from_array(Source(halves, np.dtype(int)), meta=np.empty(0)).sum().compute() == 3
    assert da.from_array(Source(np.arange(4), np.dtype("i2"))).compute().dtype == "i2"
    short = Source(np.arange(4))
    short.shape = (6,)
    with pytest.raises(ValueError, match=r"shape \(4,\) for a part of shape \(6,\)"):
        da.from_array(short).compute()


def test_locks_are_taken_by_their_own_methods_as_in_dask() -> None:
    class Fussy:
        def __init__(self) -> None:
            self.held, self.count = False, 0

        def acquire(self) -> None:
            if self.held:
                raise RuntimeError("it is held already")
            self.held, self.count = True, self.count + 1

        def release(self) -> None:
            self.held = False

    lock, target = Fussy(), np.zeros(4)
    x = da.from_array(np.arange(4), chunks=4, lock=lock)
    da.store(x, target, lock=Fussy())
    assert target.tolist() == [0, 1, 2, 3]
    assert lock.count == 1
    lock.acquire()
    with pytest.raises(RuntimeError, match="held already"):
        x.compute()


def test_getitem_gets_the_lock_if_it_asks_for_it_as_in_dask() -> None:
    given = []

    def getitem(source: Any, part: Any, asarray: Any = None, lock: Any = None) -> Any:
        given.append((asarray, bool(lock)))
        with lock:
            return source[part]

    assert da.from_array(np.arange(4), chunks=4, getitem=getitem, lock=True).sum().compute() == 6
    assert given == [(True, True)]
    with pytest.raises(TypeError, match="asarray=False"):
        da.from_array(Source(np.arange(4)), getitem=lambda x, part: x[part].tolist(), asarray=False).compute()
    with pytest.raises(TypeError, match="unexpected keyword"):
        da.from_array([1], chunk=1)  # type: ignore[call-arg]


CREATED = """
arange(5) ; arange(2, 10, 3) ; arange(0, 1, 0.1) ; arange(1, 0, -0.1) ; arange(0, 5, 0.5, dtype=int) ; arange(0, 3, 0.3, dtype="f4") ; arange(5, dtype="f2")
arange(D("2000-01-01"), D("2000-01-05")) ; arange(D("2000-01-01"), D("2000-01-02"), T(6, "h")) ; arange("2000-01", "2000-02", dtype="M8[D]") ; arange(D("2000"), 5)
arange(T(5, "s")) ; arange(T(1, "h"), T(3, "h"), T(30, "m")) ; arange(D("2000-01-05"), D("2000-01-01"), -1)
linspace(0, 1, 7) ; linspace(0, 1j, 4) ; linspace(np.float32(0), np.float32(1), 7) ; linspace(-3, 3, 7, dtype="i4", endpoint=False) ; linspace(1, 1, 3)
array([1, 2], ndmin=2) ; array([[1, 2]], ndmin=1) ; array([1, 2], dtype="f4", order="F") ; asarray([1, 2], like=np.ones(1)) ; asarray(["2000-01-01"], dtype="M8[D]")
ones((2, 3), order="F", device="cpu") ; full((2, 2), np.datetime64("2000-01-01")) ; eye(3, M=4, k=1) ; tri(3, k=-1) ; zeros_like(np.ones((2, 3), "i2"), shape=4) ; full(2, "abc")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "call", [one.strip() for one in CREATED.replace("\n", ";").split(";") if one.strip()]
)
def test_created_arrays_are_those_of_numpy_to_the_last_bit(call: str) -> None:
    names = {"D": np.datetime64, "T": np.timedelta64, "np": np}
    ours, right = (eval(f"xp.{call}", {"xp": xp, **names}) for xp in (da, np))
    assert isinstance(ours, da.Array)
    assert ours.dtype == right.dtype
    np.testing.assert_array_equal(ours.compute(), right)


@pytest.mark.parametrize(
    "call",
    [
        "ones(3, shap=1)",
        "arange(3, device='gpu')",
        "arange(3, name='x')",
        "eye(3, dtpe=int)",
        "asarray([1], ordr='C')",
        "ones(3, order='Q')",
        "ones(3, like=[1])",
    ],
)
def test_arguments_that_do_not_exist_or_ask_for_something_else_are_refused(call: str) -> None:
    with pytest.raises((TypeError, ValueError)):
        eval(f"da.{call}", {"da": da})


def test_array_copies_memory_and_asarray_borrows_it_on_request() -> None:
    a = np.zeros(3)
    copied, borrowed = da.array(a), da.asarray(a, copy=False)
    a += 1
    assert copied.sum().compute() == 0
    assert borrowed.sum().compute() == 3


@pytest.mark.parametrize(
    "program",
    [
        lambda x, w: x * w,
        lambda x, w: x + np.broadcast_to(w, (2, 3)),
        lambda x, w: x.__setitem__(slice(None), w) or x,
        lambda x, w: np.where(x > 0, w, x),
        np.dot,
        lambda x, w: np.concatenate([x, w]),
        lambda x, w: np.insert(x, 1, w),
        np.quantile,
        lambda x, w: np.quantile(x[None], w, axis=1),
        lambda x, w: np.average(x, weights=w),
        lambda x, w: np.histogram(x / 8, w)[0],
        lambda x, w: np.histogram2d(x / 8, x / 8, [w, w])[0],
        lambda x, w: np.pad(x, 2, "linear_ramp", end_values=w[:2]),
        lambda x, w: np.quantile(x, w[0, ...]),
        lambda x, w: np.gradient(x, w[0, ...]),
        lambda x, w: np.full_like(x, w[0, ...]),
        lambda x, w: np.isclose(x, x + 0.5, atol=w[0, ...]),
        lambda x, w: np.nan_to_num(x * np.nan, nan=w[0, ...]),
        lambda x, w: x * w.view(np.memmap),  # without a file, as the copy of a memory map is
        lambda x, w: np.where(x > 0, w.astype(object), 1).astype(float),
        lambda x, w: da.ma.filled(da.ma.masked_array(x, w.view(bool)[::8]), 7),
    ],
)
def test_a_later_change_of_an_operand_does_not_change_the_result(program) -> None:
    operand = np.array([0.1, 0.2, 0.4])
    expected, lazy = np.array(program(np.arange(3.0), operand)), program(da.arange(3.0, chunks=2), operand)
    operand[:] = 1
    np.testing.assert_allclose(lazy.compute(), expected)


def test_records_and_objects_are_sources() -> None:
    records = np.array([(1, 2.5), (3, 4.5)], [("a", int), ("b", float)])
    assert da.from_array(records, chunks=1).compute().tolist() == records.tolist()
    assert da.from_array(records.view(np.recarray), chunks=1).compute().tolist() == records.tolist()
    things = np.array([1, "a", None], object)
    assert da.from_array(things, chunks=1).compute().tolist() == things.tolist()
    assert da.from_array(np.array(["a", "b" * 50], np.dtypes.StringDType())).compute().tolist() == [
        "a",
        "b" * 50,
    ]


def test_short_chunks_of_a_file_are_read_together() -> None:
    reads = []

    def getitem(source: Any, part: Any) -> Any:
        reads.append(part)
        return source[part]

    a = np.arange(160_000.0).reshape(400, 400)
    x = da.from_array(a, chunks=10, getitem=getitem)
    assert x.numblocks == (40, 40)
    assert x.sum().compute() == a.sum()
    assert len(reads) < 10


@pytest.mark.parametrize(
    ("shape", "chunks"),
    [((0,), ()), ((), (1,)), ((10,), 4.0), ((10, 6), (1e1, 2)), ((0, 5), "auto"), ((5,), -1)],
)
def test_chunks_are_understood_in_each_of_dasks_notations(shape: Any, chunks: Any) -> None:
    if shape:
        assert da.ones(shape, chunks=chunks).chunks == dask.ones(shape, chunks=chunks).chunks
    else:
        assert da.from_array(np.float64(1), chunks=chunks).compute() == 1


def window(block: Any) -> Any:
    return block + np.roll(block, 1, 0) - np.roll(block, -1, block.ndim - 1)


# `x` has the shape (6, 10) and chunks of (2, 5), `v` the shape (10,) and chunks of 5.
ON_CHUNKS = """
xp.map_overlap(window, x, depth=1, boundary="reflect") ; xp.map_overlap(window, x, depth={0: 1, 1: 2}, boundary={0: "periodic", 1: 0}) ; xp.map_overlap(window, x, depth=(1, 0))
xp.map_overlap(window, x, depth={0: (0, 1), 1: (2, 0)}, boundary="none") ; xp.map_overlap(lambda b: b[1:-1, 1:-1], x, depth=1, boundary="nearest", trim=False)
xp.map_overlap(window, x.rechunk((1, 3)), depth=2, boundary=1) ; xp.map_overlap(lambda p, q: p + q, x, v, depth=1, boundary=0)
xp.map_overlap(lambda p, q: p + q, x, x.rechunk((3, 2)), depth=1, boundary=0) ; xp.map_overlap(lambda b: b.sum(1), x.rechunk((2, 10)), depth={0: 1}, boundary=0, drop_axis=1)
xp.map_overlap(lambda p, q: p[1:-1, 1:-1] + q, x, x, depth=[1, 0], boundary=["reflect", "none"], trim=False)
xp.map_overlap(lambda b: b[:, None] * np.ones((1, 3, 1)), x, depth=1, boundary=0, new_axis=1, chunks=((4, 4, 4), (3,), (7, 7)))
xp.map_overlap(lambda b, function: function(b), x, depth=1, boundary=0, function=np.negative, dtype=float) ; xp.map_overlap(lambda b: b[::2], v, depth=0, chunks=((3, 3),))
xp.map_blocks(lambda b, name2, blocks: b * name2 + blocks, x, name2=2, blocks=3, dtype=float) ; xp.map_blocks(lambda b, k: b + k.sum(), x, k=v, dtype=float)
xp.map_blocks(lambda b, k: b + k[0].sum(), x, [v], dtype=float) ; xp.map_blocks(lambda b: b.sum(), x, drop_axis=[0, 1]) ; xp.map_blocks(lambda b: b[None], x, new_axis=0)
xp.map_blocks(lambda b: b * 2, v[v > 3]) ; xp.map_blocks(lambda b: b[b > 3], v, chunks=((np.nan, np.nan),)) ; xp.map_blocks(lambda b: b.astype(object), v, dtype=object)
xp.map_blocks(lambda b: b.astype(int), v.astype(object), dtype=int) ; xp.map_blocks(lambda b: b.astype("f4"), x, meta=np.empty((0, 0), "f4"))
xp.blockwise(np.transpose, "ji", x, "ij", dtype=float) ; xp.blockwise(lambda l: sum(p.sum(1) for p in l), "i", x, "ij", dtype=float)
xp.blockwise(lambda p: np.stack([p, p], 1), "iz", v, "i", new_axes={"z": 2}, dtype=float) ; xp.blockwise(lambda p: np.repeat(p, 2), "i", v, "i", adjust_chunks={"i": lambda n: 2 * n}, dtype=float)
xp.apply_gufunc(lambda p: p.mean(-1), "(i)->()", x.rechunk({0: -1}), axis=0, keepdims=True, output_dtypes=float)
xp.apply_gufunc(np.matmul, "(i,j),(j,k)->(i,k)", x.rechunk(-1), x.T.rechunk(-1), axes=[(0, 1), (0, 1), (1, 0)], output_dtypes=float)
xp.apply_gufunc(lambda p, q: p * q, "(),()->()", x, v, output_dtypes=float) ; xp.apply_gufunc(lambda p: (p.min(-1), p.argmax(-1)), "(i)->(),()", x.rechunk({1: -1}), output_dtypes=(float, int))[1]
xp.apply_gufunc(lambda p: p.sum(), "(i)->()", x.rechunk({1: -1}), vectorize=True, output_dtypes=float)
xp.fromfunction(lambda i, j, k=0: i * j + k, shape=(4, 5), chunks=(2, 2), dtype=int, k=3)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "call", [one.strip() for one in ON_CHUNKS.replace("\n", ";").split(";") if one.strip()]
)
def test_functions_on_chunks_give_what_dask_gives_with_each_argument(call: str) -> None:
    theirs, ours = (
        eval(
            call,
            {
                "xp": xp,
                "np": np,
                "window": window,
                "x": xp.from_array(np.arange(60.0).reshape(6, 10), chunks=(2, 5)),
                "v": xp.from_array(np.arange(10.0), chunks=5),
            },
        )
        for xp in (dask, da)
    )
    assert str(ours.chunks) == str(theirs.chunks)
    assert ours.dtype == theirs.dtype
    np.testing.assert_array_equal(ours.compute(), theirs.compute(scheduler="sync"))


def test_functions_on_chunks_get_all_elements_of_an_array_that_numpy_computes_whole() -> None:
    x = da.arange(5, chunks=3)
    joined = da.append(x[x > 0], x)
    assert joined.map_blocks(np.negative).compute().tolist() == [-1, -2, -3, -4, 0, -1, -2, -3, -4]
    counts = da.bincount(x, minlength=6)
    assert counts.map_blocks(lambda b: b * 2).compute().tolist() == [2, 2, 2, 2, 2, 0]
    words = da.from_array(np.array(["a", "bb", "ccc"], object), chunks=1)
    assert words[x[:3] > 0].map_blocks(lambda b: b + b).compute().tolist() == ["bbbb", "cccccc"]


def test_new_axes_are_as_long_as_the_function_makes_them() -> None:
    x = da.ones((4, 6), chunks=(2, 3)).map_blocks(lambda b: np.stack([b, b * 2, b * 3], -1), new_axis=2)
    assert x.shape == (4, 6, 3)
    assert x.sum().compute() == 24 * 6


def test_a_function_that_leaves_the_overlap_keeps_it_with_trim_false() -> None:
    x = da.map_overlap(lambda b: b * 2, da.arange(4, chunks=2), depth=1, boundary=0, trim=False)
    assert x.chunks == ((4, 4),)
    assert x.compute().tolist() == [0, 0, 2, 4, 2, 4, 6, 0]


@pytest.mark.parametrize(
    ("function", "settings", "match"),
    [
        (lambda b: b.T, {}, "chunks="),
        (lambda b: b.sum(keepdims=True), {}, "chunks="),
        (lambda b: b / 2, {"dtype": int}, "dtype='float64'"),
        (
            lambda b: b[:, 0],
            {"enforce_ndim": True, "chunks": (2, 1)},
            "1 axes for a block that should have 2",
        ),
    ],
)
def test_blocks_that_are_not_as_promised_are_refused_and_not_reshaped_or_rounded(
    function: Any, settings: dict[str, Any], match: str
) -> None:
    x = da.arange(12, chunks=12).reshape(4, 3).rechunk((2, 3))
    with pytest.raises((TypeError, ValueError), match=match):
        x.map_blocks(function, **settings).mean().compute()


DISTRIBUTIONS = """
beta 2 3 ; binomial 10 0.3 ; chisquare 3 ; exponential 2 ; f 5 9 ; gamma 2 3 ; geometric 0.3 ; gumbel 1 2 ; hypergeometric 10 10 5 ; laplace 1 2 ; logistic 1 2
lognormal 0 0.5 ; logseries 0.5 ; negative_binomial 5 0.4 ; noncentral_chisquare 3 2 ; noncentral_f 3 9 2 ; poisson 4 ; power 3 ; rayleigh 2 ; standard_gamma 2
standard_t 9 ; triangular 0 1 3 ; vonmises 0 1 ; wald 1 2 ; weibull 2 ; normal 5 2 ; uniform 3 4 ; integers 3 9
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "row", [one.strip() for one in DISTRIBUTIONS.replace("\n", ";").split(";") if one.strip()]
)
def test_a_distribution_takes_numbers_and_arrays_of_any_kind_as_numpy_does(row: str) -> None:
    name, *numbers = row.split()
    values = [float(one) if "." in one else int(one) for one in numbers]
    right = getattr(np.random.default_rng(1), name)(*values, size=100_000)
    columns = [np.full((1000, 1), value) for value in values]
    for given, size in (
        (values, (1000, 100)),
        (columns, (1000, 100)),
        ([da.from_array(columns[0], chunks=300), *values[1:]], (1000, 100)),
        ([np.broadcast_to(columns[0], (1000, 100)), *columns[1:]], None),
    ):
        x = getattr(da.random.default_rng(1), name)(*given, size=size, chunks=400)
        actual = x.compute()
        assert x.dtype == actual.dtype == right.dtype
        assert actual.shape == (1000, 100)
        assert abs(actual.mean() - right.mean()) < 0.03 * right.std()
        assert abs(actual.std() / right.std() - 1) < 0.1
        assert len(np.unique(actual)) >= len(np.unique(right)) / 2


def test_random_elements_are_chosen_with_all_of_numpys_arguments() -> None:
    rng = da.random.default_rng(1)
    assert sorted(rng.choice(5, 5, replace=False).compute()) == [0, 1, 2, 3, 4]
    assert rng.choice(5, 5, replace=False, shuffle=False).compute().tolist() == [0, 1, 2, 3, 4]
    weights = da.from_array(np.array([0, 0.5, 0.5]))
    assert set(rng.choice([[1, 2, 3]], 100, p=weights, axis=1).compute().ravel()) == {2, 3}
    assert sorted(rng.permutation(da.arange(6).reshape(2, 3), axis=1).compute()[1]) == [3, 4, 5]
    assert rng.integers(250, 256, 50, dtype="u1").min().compute() >= 250
    assert rng.integers(2**63, 2**63 + 5, 9, dtype="u8").min().compute() >= 2**63


@pytest.mark.parametrize(
    "call",
    [
        "integers(0, 300, dtype='u1')",
        "normal([1, 2, 3], size=2)",
        "beta(1)",
        "beta(1, 2, siz=3)",
        "poisson(-1)",
        "random(3, dtype=int)",
        "random(3, names=1)",
        "choice(3, 4, replace=False)",
        "choice(3, 4, p=[0.5, 0.5])",
        "choice(2, 3, p=[0.5, 0.6])",
        "choice(0, 3)",
    ],
)
def test_random_numbers_that_cannot_be_drawn_are_refused_when_the_array_is_built(call: str) -> None:
    with pytest.raises((TypeError, ValueError)):
        eval(f"da.random.default_rng(1).{call}", {"da": da})


def test_generators_are_made_from_whatever_numpy_makes_them_from() -> None:
    sequence = np.random.SeedSequence(3)
    assert (da.random.default_rng(sequence).random(3) == da.random.default_rng(3).random(3)).all()
    bits = np.random.PCG64(1)
    assert (da.random.default_rng(bits).random(3) != da.random.default_rng(bits).random(3)).all()
    assert da.random.RandomState(np.random.RandomState(3)).randint(5, size=3).compute().shape == (3,)


@pytest.mark.slow
def test_workers_of_a_pool_read_zarr_files_themselves(tmp_path: Path) -> None:
    file = zarr.open_array(tmp_path / "a", mode="w", shape=(1000, 500), chunks=(100, 500), dtype="f8")
    file[:] = 1
    with coterie.Pool(2) as pool:
        for lock in (False, True):
            assert da.from_array(file, lock=lock).sum().compute(engine=pool) == 500_000


@pytest.mark.slow
def test_an_array_becomes_a_data_frame_of_dask() -> None:
    pytest.importorskip("dask.dataframe")
    series = da.arange(4, chunks=2).to_dask_dataframe("a")
    assert (series.npartitions, series.compute().tolist()) == (2, [0, 1, 2, 3])


TOWNS = np.array(["Oslo", "Berlin", "x"])


@pytest.mark.slow
@pytest.mark.parametrize("kind", [str, "U", "S", bytes])
def test_text_without_a_width_gets_that_of_its_elements(kind: Any) -> None:
    wanted = np.char.multiply(TOWNS, 2).astype(kind)
    x = da.from_array(TOWNS.astype(kind), chunks=2)
    for y in (
        x.map_blocks(np.char.multiply, 2, dtype=kind),
        da.blockwise(np.char.multiply, "i", x, "i", 2, None, dtype=kind),
        da.apply_gufunc(lambda b: np.char.multiply(b, 2), "()->()", x, output_dtypes=kind),
        da.from_delayed(delayed(wanted), (3,), kind),
    ):
        for one in (
            y,
            y[::-1][::-1],
            y.map_blocks(np.copy, dtype=kind),
            y.persist(),
            y.compute_chunk_sizes(),
        ):
            assert one.compute().tolist() == wanted.tolist()
    assert da.zeros(2, kind).compute().tolist() == np.zeros(2, kind).tolist()


def test_times_without_a_unit_get_that_of_their_elements() -> None:
    days = np.array(["2020-01-02", "2021-03-04"])
    actual = da.from_array(days, 1).map_blocks(lambda b: b.astype("M8"), dtype="M8").compute()
    np.testing.assert_array_equal(actual, days.astype("M8"), strict=True)


def test_text_is_never_cut_for_lack_of_a_width() -> None:
    x = da.from_array(TOWNS, chunks=2)
    with pytest.raises(TypeError, match="needs the width of its text"):
        da.ma.masked_array(x, x == "x").map_blocks(np.copy, dtype=str)
    y = x.map_blocks(np.char.upper, dtype=str)[1:]
    with pytest.raises(ValueError, match="give it a width first"):
        da.store(y, np.empty(2, y.dtype))


def test_a_single_object_is_an_argument_of_a_function_on_chunks() -> None:
    one = da.from_array(np.array("ab", object))
    actual = da.map_blocks(lambda b, text: b * len(text.item()), da.arange(4, chunks=2), one, dtype=int)
    assert actual.compute().tolist() == [0, 2, 4, 6]
    assert np.asarray(one).dtype == object


@pytest.mark.slow
@pytest.mark.parametrize("at_once", [True, False])
@pytest.mark.parametrize("kind", ["memory", "zarr", "hdf5"])
@pytest.mark.parametrize(
    "program", ["x[::-1]", "x.T + x", "np.roll(x, 7, 0)", "x * 2", "x - x.mean(0)", "x[::-1][x[:, 0] > -1]"]
)
@pytest.mark.requires(package="h5py")
def test_an_array_is_stored_into_its_own_source(
    program: str, kind: str, at_once: bool, tmp_path: Path
) -> None:
    import h5py  # noqa: PLC0415 - it may be missing

    a = np.arange(1600.0).reshape(40, 40)
    wanted = eval(program, {"x": a.copy(), "np": np})
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file["a"] = a
        zarr.create_array(tmp_path / "a.zarr", data=a, chunks=(20, 20))
        opened: Any = {"memory": lambda: a[:], "zarr": lambda: zarr.open_array(tmp_path / "a.zarr")}
        get = opened.get(kind, lambda: file["a"])
        y = eval(program, {"x": da.from_array(get(), chunks=20), "np": np})
        da.compute(da.store(y.compute_chunk_sizes(), get(), compute=at_once))
        np.testing.assert_array_equal(get()[:], wanted)


def test_two_arrays_are_stored_into_the_sources_of_each_other() -> None:
    a, b = np.zeros(100), np.ones(100)
    da.store([da.from_array(a, 10), da.from_array(b, 10)], [b, a])
    assert (a.sum(), b.sum()) == (100, 0)


def test_elements_are_changed_in_place_without_a_copy() -> None:
    a = np.zeros(100)
    x = da.from_array(a, 10)
    for y in (x * 2 + 1, x.map_blocks(np.cumsum), np.i0(x)):
        assert not is_unresolved(da.store(y, a, compute=False))


def test_unlimited_dimensions_grow(file: netCDF4.Dataset) -> None:
    target = file.createVariable("a", "f8", ("time", "x"))
    da.store(da.ones((3, 4), chunks=2), target)
    da.store(da.full((2, 4), 2.0, chunks=1), target, regions=(slice(3, 5),))
    da.store(da.full((1, 4), 3.0), target, regions=(slice(5, None),))
    da.store(da.full(4, 4.0), target, regions=(6,))
    assert target[:, 0].tolist() == [1, 1, 1, 2, 2, 3, 4]
    with pytest.raises(ValueError, match="and its target"):
        da.store(da.ones((3, 5)), target)


def test_to_zarr_takes_another_dtype(tmp_path: Path) -> None:
    da.arange(4.0, chunks=2).to_zarr(tmp_path, dtype="f4")
    np.testing.assert_array_equal(da.from_zarr(tmp_path).compute(), np.arange(4, dtype="f4"), strict=True)


@pytest.mark.parametrize("scheduler", ["threads", "synchronous"])
def test_a_task_of_several_delayed_objects_runs_once_in_each_computation(scheduler: str) -> None:
    made: list[Any] = []

    def draw() -> Any:
        block = np.random.default_rng().random(5)
        made.append(weakref.ref(block))
        return block

    shared = delayed(draw)()
    first, *others = (da.from_delayed(one, (5,), float) for one in (shared, shared + 0, shared * 1, shared))
    first.compute()
    for count, y in enumerate(
        [first - others[0], da.stack(others) - first.max() + others[1].max() - first], 2
    ):
        np.testing.assert_allclose(y.compute(scheduler=scheduler), 0, atol=1e-12)
        assert len(made) == count
    assert [one() for one in made] == [None] * 3


def test_delayed_objects_may_be_masked_and_lengths_of_dask_unknown() -> None:
    masked = np.ma.masked_less(np.arange(4.0), 2)
    assert da.from_delayed(delayed(masked), (4,), meta=np.ma.empty(0)).sum().compute() == 5
    x = dask.arange(-5.0, 5, chunks=3)
    assert da.from_dask(x[x > 0]).sum().compute() == 10
    y = dask.ma.masked_less(x, 3)[x > 0]
    with pytest.raises(TypeError, match="gave masked elements"):
        da.from_dask(y).compute()
    y = y.map_blocks(np.ma.asarray, meta=np.ma.empty((0,) * y.ndim, y.dtype))
    assert da.from_dask(y).compute().tolist() == [None, None, 3, 4]


def test_functions_of_dask_take_arrays_together_with_its_own_objects() -> None:
    x = da.arange(6, chunks=3) + 1
    # The arrays are adjacent, because Dask 2026.11.0 mixes up the results of its own arrays around a delayed object.
    things = (x, dask.ones(4).sum(), delayed(sum)([1, 2]))
    for given in (things, persist(*things), optimize(*things), (bind(x, things[2]), *things[1:])):
        assert given[0].chunks == x.chunks
        actual = compute(*given)
        assert (actual[0].tolist(), *actual[1:]) == ([1, 2, 3, 4, 5, 6], 4, 3)


def test_delayed_chunks_do_shared_work_once() -> None:
    calls: list[int] = []

    def noted(block: Any) -> Any:
        calls.append(1)
        return block

    x = da.arange(80.0, chunks=10).map_blocks(noted, meta=np.empty(0))
    assert np.concatenate(compute(*(x - x.mean()).to_delayed())).tolist() == list(np.arange(80) - 39.5)
    assert len(calls) == 8
    (x + 1).to_delayed()[2].compute()
    assert len(calls) == 9


def test_a_zarr_array_is_found_after_a_change_of_the_working_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    written = da.to_zarr(da.ones(4, chunks=2), "a.zarr", compute=False)
    x = da.from_zarr("a.zarr")
    monkeypatch.chdir(tmp_path / "a.zarr")
    written.compute()
    assert x.sum().compute() == 4
