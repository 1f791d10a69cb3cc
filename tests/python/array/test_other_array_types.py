"""Every public function takes the arrays of other libraries, or refuses them. Dask is the oracle."""

from __future__ import annotations

import collections
import functools
import importlib
import math
import pickle
import re
import time
import warnings
import weakref

import dask
import dask.array
import dask.dataframe
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import xarray as xr
import zarr

import coterie.array as da
from coterie.array._core.base import arrays_in
from coterie.array._core.calls import node
from coterie.array._core.expressions import flattened
from coterie.array._dask import graphs as dask_graphs
from support.arrays import routines as tables

pytestmark = pytest.mark.filterwarnings("ignore")

RNG = np.random.default_rng(0)
VALUES = {name: RNG.uniform(0.1, 0.9, shape) for name, shape in [("x", (48, 32)), ("y", (48, 32)), ("v", 24)]}
VALUES |= {"w": VALUES["x"].T.copy(), "s": np.cov(VALUES["x"][:, :16].T)}
VALUES |= {"i": (VALUES["x"] * 10).astype("i4"), "k": (VALUES["v"] * 10).astype("i4")}
# The calls of all public functions, which the test of their memory lists.
CALLS = [
    (name, arguments)
    for name, arguments in tables.cases(tables.STREAMING + tables.WAITING.lstrip() + tables.WHOLE.lstrip())
    if not name.startswith(("xarray.", "linalg.svd_compressed"))
]
CALLS += [
    ("linalg.svd_compressed", "x, 2, seed=0"),
    ("sin", "x"),
    ("add", "x, y"),
    ("add", "da.ones(32), x"),
    ("unify_chunks", "f(x, 'ij', y, 'ij')[1]"),
]
# Dask computes something else in these, or its result is not unique or has chunks that follow from its algorithm.
NOT_DASKS = (
    "percentile",
    "nanpercentile",
    "empty_like",
    "ma.empty_like",
    "store",
    "linalg.",
    "stats.",
    "argtopk",
    "apply_along_axis",
)


def call(module, name, arguments, inputs):
    path, _, function = name.rpartition(".")
    path = {"stride_tricks": "lib.stride_tricks"}.get(path, path)
    owner = importlib.import_module(f"{module.__name__}.{path}") if path else module
    names = {**inputs, "np": np, "da": module, "Sink": tables.Sink, "f": getattr(owner, function)}
    return eval(arguments if arguments.startswith("f(") else f"f({arguments})", names)


def leaves(result):
    return [one for part in result for one in leaves(part)] if isinstance(result, (tuple, list)) else [result]


def of_dask(reads):
    """Return Dask arrays that count the bytes which they read."""

    def read(name, block):
        reads[name] += block.nbytes
        return block

    return {
        name: dask.array.from_array(values, (16, -1)[: values.ndim]).map_blocks(
            functools.partial(read, name), meta=values[:0], name=f"read-{name}"
        )
        for name, values in VALUES.items()
    }


@functools.cache
def expected(name, arguments):
    own = {key: da.from_array(values, (16, -1)[: values.ndim]) for key, values in VALUES.items()}
    return da.compute(*leaves(call(da, name, arguments, own)))


def assert_values(actual, wanted):
    for one, other in zip(actual, wanted, strict=True):
        np.testing.assert_allclose(np.ma.filled(one, 0), np.ma.filled(other, 0), rtol=1e-4, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "arguments"), CALLS)
def test_arrays_of_dask_stay_lazy_and_give_its_values_chunks_and_reads(name, arguments):
    reads = collections.Counter()
    results = leaves(call(da, name, arguments, of_dask(reads)))
    assert not reads
    assert arrays_in(results)
    computed = da.compute(*results)
    assert_values(computed, expected(name, arguments))
    their_reads = collections.Counter()
    try:
        theirs = leaves(call(dask.array, name, arguments, of_dask(their_reads)))
        wanted = dask.compute(*theirs, scheduler="sync")
    except (AttributeError, ImportError, NotImplementedError, TypeError, ValueError):
        return  # Dask lacks the function, or this form of it
    # A length that depends on the data takes a pass of its own.
    passes = 2 if any(math.isnan(np.size(one)) for one in results) else 1
    assert reads.total() <= passes * their_reads.total() or not their_reads
    if not name.startswith(NOT_DASKS):
        assert_values(computed, wanted)
        for one, other in zip(results, theirs, strict=True):
            # For a running sum of all elements, Dask takes the number of chunks as their length.
            is_comparable = isinstance(one, da.Array) and (name, arguments) != ("cumsum", "x")
            is_comparable &= not name.endswith(("roll", "fftshift"))  # they keep their input's chunks
            is_comparable &= name not in ("sort", "argsort")  # Dask also divides the other axes anew
            if is_comparable and hasattr(other, "chunks") and not math.isnan(other.size + one.size):
                assert one.chunks == other.chunks


def table(values):
    frame = pd.DataFrame(values) if values.ndim == 2 else pd.Series(values)
    return dask.dataframe.from_pandas(frame, npartitions=2)


def in_hdf5(values):
    file = importlib.import_module("h5py").File(str(id(values)), "w", driver="core", backing_store=False)
    return file.create_dataset("a", data=values)


ACCEPTED = {
    "zarr": lambda values: zarr.create_array({}, data=values, chunks=(16, 32)[: values.ndim]),
    "xarray": lambda values: xr.DataArray(dask.array.from_array(values, (16, -1)[: values.ndim])),
    "hdf5": in_hdf5,
    "frame": table,
}
REFUSED = {
    "delayed": dask.delayed,
    "sparse": lambda values: scipy.sparse.csr_array(np.atleast_2d(values)),
    "sparse chunks": lambda values: dask.array.atleast_2d(values).map_blocks(scipy.sparse.csr_array),
    "astropy": lambda values: values * importlib.import_module("astropy.units").deg,
    "pint": lambda values: importlib.import_module("pint").Quantity(values, "degree"),
}
WITHOUT_UNIT = [
    "argmax", "argmin", "argsort", "argwhere", "count_nonzero", "flatnonzero", "nanargmax", "nanargmin", "nonzero",
]  # fmt: skip
PACKAGES = {"hdf5": "h5py", "astropy": "astropy", "pint": "pint"}


def kinds(makers):
    marks = {kind: pytest.mark.requires(package=package) for kind, package in PACKAGES.items()}
    return [pytest.param(kind, marks=marks.get(kind, ())) for kind in makers]


# The calls that pass their inputs as they are, since other libraries have operators and methods of their own.
DIRECT = [one for one in CALLS if not re.search(r"\b[xyvwsik](\.\w|\[| [>%*])|-x|len\(", one[1])]
# These pass an argument that is not a chunked array to the user's function, or need chunks of the user's choice.
BY_CHUNKS = (
    "map_blocks",
    "overlap.overlap",
    "overlap.trim",
    "map_overlap",
    "overlap.map",
    "reshape_blockwise",
)


@pytest.mark.slow
@pytest.mark.parametrize("kind", kinds(ACCEPTED))
def test_stored_arrays_and_tables_give_the_values_of_their_elements(kind):
    inputs = {name: ACCEPTED[kind](values) for name, values in VALUES.items()}
    failures = {}
    for name, arguments in (one for one in DIRECT if not one[0].startswith(BY_CHUNKS)):
        try:
            results = leaves(call(da, name, arguments, inputs))
            assert arrays_in(results)
            assert_values(da.compute(*results), expected(name, arguments))
        except Exception as error:
            failures[name, arguments] = repr(error)[:150]
    assert not failures, "\n".join(map(str, failures.items()))


@pytest.mark.slow
@pytest.mark.parametrize("kind", kinds(REFUSED))
def test_what_chunks_cannot_hold_is_reported_with_the_remedy(kind):
    inputs = {name: REFUSED[kind](values) for name, values in VALUES.items()}
    failures = {}
    for name, arguments in (one for one in DIRECT if one[0] != "map_blocks"):
        is_ufunc = isinstance(getattr(da, name, None), da.Ufunc)
        if is_ufunc or (kind in ("astropy", "pint") and name in WITHOUT_UNIT):
            continue
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("error", ".*plain NumPy arrays")
                call(da, name, arguments, inputs)
            failures[name, arguments] = "accepted"
        except Exception as error:
            if not isinstance(error, (TypeError, RuntimeWarning)) or not re.search(
                "; (use|make|pass) ", str(error)
            ):
                failures[name, arguments] = repr(error)[:150]
    assert not failures, "\n".join(map(str, failures.items()))


@pytest.mark.requires(package="astropy")
@pytest.mark.slow
def test_a_fits_table_gives_its_decoded_columns(tmp_path):
    from astropy.io import fits  # noqa: PLC0415
    from astropy.table import Table  # noqa: PLC0415

    Table({"n": np.array([1, 40000], "u2"), "flag": [False, True]}).write(tmp_path / "a.fits")
    assert da.sum(Table({"a": np.ma.masked_less([1, 2], 2)})["a"]).compute() == 2
    rows = fits.getdata(tmp_path / "a.fits")
    with pytest.raises(TypeError, match="one column"):
        da.flip(rows)
    assert da.from_array(rows).tolist() == [(1, False), (40000, True)]
    Table({"a": [1.5, 2.5]}).write(tmp_path / "b.fits")
    assert da.flip(fits.getdata(tmp_path / "b.fits"))["a"].tolist() == [2.5, 1.5]
    assert [da.from_array(rows[name]).tolist() for name in ("n", "flag")] == [[1, 40000], [False, True]]


def test_a_function_may_not_return_sparse_blocks():
    for chunks in (None, (np.nan, 2)):
        with pytest.raises(TypeError, match="make each chunk dense"):
            da.ones((2, 2)).map_blocks(scipy.sparse.csr_array, dtype=float, chunks=chunks).compute()


def test_a_stored_array_gets_the_chunks_of_dask():
    stored = zarr.create_array({}, shape=(600, 2048, 2048), chunks=(1, 2048, 2048), dtype="u2")
    assert da.asarray(stored).chunks == da.flip(stored, 1).chunks == dask.array.asarray(stored).chunks


@pytest.mark.requires(package="h5py")
@pytest.mark.parametrize("length", [3, 400_000])
def test_the_file_of_an_operand_may_be_closed(length):
    values = np.arange(length)
    dataset = in_hdf5(values)
    result = da.ones(length) + dataset
    total = da.sum(dataset)
    dataset.file.close()
    np.testing.assert_array_equal(result.compute(), values + 1)
    assert total.compute() == values.sum()


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")
def test_a_matrix_is_a_plain_array_except_for_its_product():
    values = np.array([[1.0, 2.0], [3.0, 4.0]])
    matrix = np.matrix(values)
    x = da.from_array(values, chunks=1)
    assert (x + matrix).tolist() == (values + values).tolist()
    assert (x @ matrix).tolist() == (values @ values).tolist()
    assert da.from_array(matrix).sum().compute() == 10
    assert x.map_blocks(np.matrix, dtype=float).tolist() == values.tolist()
    assert (x * matrix[0]).tolist() == (values * values[0]).tolist()
    assert (matrix * x.sum()).tolist() == (values * 10).tolist()
    for left, right in ((x, matrix), (matrix, x)):
        with pytest.raises(TypeError, match="use @"):
            left * right


def drawn(draws):
    """Return a delayed step that gives other numbers each time."""

    def draw():
        draws.append(None)
        time.sleep(0.001)
        return np.random.default_rng().random(12)

    return dask.delayed(draw)()


@pytest.mark.parametrize("length", [4, np.nan])
def test_a_step_that_inputs_share_runs_once_in_each_computation(length):
    draws = []
    step = drawn(draws)
    parts = [dask.array.from_delayed(step[at : at + 4], (length,), float) for at in (0, 4, 8)]
    x = dask.array.concatenate(parts)
    difference = da.sum(x + 1) - da.sum(x * 1)
    for count in (1, 2):
        assert difference.compute() == pytest.approx(12)
        assert len(draws) == count


def test_delayed_arguments_of_a_function_are_lazy_and_share_their_steps():
    draws = []
    step = drawn(draws)
    x = da.from_delayed(step, (12,), float).rechunk(3)
    y = x.map_blocks(lambda block, a, b: block - a + b[0], step.sum(), b=[step.sum() * 1], dtype=float) - x
    assert not draws
    np.testing.assert_allclose(y.compute(), 0, atol=1e-12)
    assert len(draws) == 1


@pytest.mark.slow
def test_a_shared_step_runs_once_on_an_engine():
    import coterie  # noqa: PLC0415

    x = dask.array.from_delayed(drawn([]), (12,), float).rechunk(3)
    with coterie.Pool(2) as pool:
        assert da.ptp(da.subtract(x + 1, x * 1)).compute(engine=pool) < 1e-12
        unshared = dask.array.arange(10**6, chunks=10**5)
        assert da.sum(unshared[1:]).compute(engine=pool) == unshared.sum().compute()


def test_the_results_of_tasks_are_dropped_after_their_last_use():
    alive, most = [], []

    def read(block):
        alive.append(weakref.ref(block := block.copy()))
        most.append(sum(one() is not None for one in alive))
        return block

    x = dask.array.ones(400, chunks=4).map_blocks(read, meta=np.empty(0))
    assert da.sum(x.map_overlap(np.negative, 1, "none")).compute(threads=2) == -400
    assert len(alive) == 100
    assert max(most) < 50


def test_a_selection_builds_only_the_tasks_of_its_chunks():
    x = da.asarray(dask.array.arange(100, chunks=10) + 1)
    parts = x[[5, 95]], x[38:20:-3]
    assert len(dask_graphs.graph_of(*flattened(list(map(node, parts)))).uses) <= 2 * 4
    assert [one.tolist() for one in da.compute(*parts)] == [[6, 96], [39, 36, 33, 30, 27, 24]]


def test_a_pickle_holds_the_value_of_a_delayed_argument():
    x = da.ones(2, chunks=1).map_blocks(np.add, dask.delayed(abs)(-2), dtype=float)
    assert pickle.loads(pickle.dumps(x)).tolist() == [3, 3]


def test_a_scalar_of_a_data_frame_is_an_operand():
    assert (da.ones(2) * table(np.arange(4.0)).sum()).tolist() == [6, 6]


def test_the_error_of_a_shared_step_reaches_the_caller():
    step = dask.delayed(lambda: time.sleep(0.01) or 1 / 0)()
    x = dask.array.from_delayed(step, (8,), float).rechunk(1)
    with pytest.raises(ZeroDivisionError):
        da.sum(x).compute(threads=4)


def test_a_function_cannot_change_the_chunks_that_dask_holds():
    x = dask.array.zeros(4, chunks=2).map_blocks(np.copy).persist()
    da.map_blocks(lambda block: block.fill(1) or block, x, dtype=float).compute()
    assert not x.any()


def test_a_target_that_dask_reads_is_overwritten_safely():
    stored = zarr.create_array({}, data=np.arange(8), chunks=(2,))
    da.store(da.flip(dask.array.from_zarr(stored)), stored, scheduler="sync")
    assert stored[:].tolist() == [*range(8)][::-1]


@pytest.mark.parametrize("array", [da.ones((6, 2), chunks=(3, 2)), da.arange(6, chunks=3)])
def test_dask_makes_a_data_frame_of_an_array(array):
    frame = dask.dataframe.from_dask_array(array)
    assert frame.npartitions == 2
    np.testing.assert_array_equal(frame.compute(), array.compute())


# ── Functions on chunks ──────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("program", "shape"),
    [
        ("x.map_blocks(f(np.copy), dtype=int)", (8,)),
        ("x.map_blocks(f(lambda b: np.stack([b, b, b])), new_axis=0, meta=np.empty((0, 0), int))", (3, 8)),
        ("x.map_overlap(f(np.copy), 1, 'reflect', trim=False, dtype=int)", (12,)),
        ("x.map_overlap(f(lambda b: b[1:-1]), 1, 'reflect', trim=False, dtype=int)", (8,)),
    ],
)
def test_a_function_with_a_declared_dtype_sees_only_real_blocks(program, shape):
    seen = []

    def recording(function):
        return lambda block: seen.append(block.copy()) or function(block)

    result = eval(program, {"x": da.arange(1, 9, chunks=4), "f": recording, "np": np})
    assert (result + 1).compute().shape == result.shape == shape
    assert all(block.all() and len(block) >= 4 for block in seen)


@pytest.mark.slow
def test_only_the_needed_columns_of_a_frame_are_read(tmp_path, monkeypatch):
    from dask.dataframe.io.parquet.arrow import ArrowDatasetEngine  # noqa: PLC0415

    pd.DataFrame({"a": [1, 2], "b": [3, 4]}).to_parquet(tmp_path / "a.parquet")
    read = ArrowDatasetEngine.read_partition
    columns = []

    def noting(*args, **settings):
        part = read(*args, **settings)
        columns.extend(part.columns)
        return part

    monkeypatch.setattr(ArrowDatasetEngine, "read_partition", noting)
    assert da.sum(dask.dataframe.read_parquet(tmp_path).a).compute() == 3
    assert columns == ["a"]


@pytest.mark.requires(package="astropy")
@pytest.mark.slow
def test_operands_with_units_or_masks_of_their_own_are_refused_with_the_remedy():
    from astropy import nddata, units  # noqa: PLC0415

    x = da.ones(2)
    for operation in (np.divide, lambda a, b: a / b, lambda a, b: b * a, lambda a, b: a > b):
        with pytest.raises(TypeError, match="to_value"):
            operation(x, 30 * units.percent)
    image = nddata.CCDData(np.ones(2), unit="adu", mask=[True, False])
    for operation in (da.from_array, da.sum, x.__sub__):
        with pytest.raises(TypeError, match="asanyarray"):
            operation(image)
    assert da.sum(np.asanyarray(image)).compute() == 1
    assert da.sum(nddata.CCDData(np.ones(2), unit="adu")).compute() == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", kinds(["astropy", "pint"]))
def test_a_quantity_is_accepted_where_its_unit_is_kept_or_may_not_matter(kind):
    numbers = np.array([90.0, 0.0])
    angles = REFUSED[kind](numbers)
    assert np.asarray(da.sin(angles)).tolist() == [1, 0]
    assert da.sum(angles / angles[0]).compute() == 1
    for name in WITHOUT_UNIT:
        assert_values(da.compute(*leaves(getattr(da, name)(angles))), leaves(getattr(np, name)(numbers)))


@pytest.mark.slow
@pytest.mark.parametrize("kind", kinds(["astropy", "pint"]))
@pytest.mark.parametrize(
    "use",
    [
        da.from_array,
        da.asarray,
        lambda angles: da.from_array([angles, angles]),
        lambda angles: da.concatenate([angles, angles]),
        lambda angles: da.full(2, angles[0]),
        lambda angles: da.linspace(angles[0], angles[1]),
        lambda angles: da.ma.filled(da.ma.masked_less(da.arange(2.0), 1), angles[0]),
        lambda angles: da.ones(2).map_blocks(lambda block: block * angles, dtype=float).compute(),
        lambda angles: xr.DataArray(angles).chunk(1, chunked_array_type="coterie"),
    ],
)
def test_a_unit_is_never_dropped(kind, use):
    with pytest.raises(TypeError, match="to_value"):
        use(REFUSED[kind](np.array([90.0, 0.0])))


@pytest.mark.requires(package="astropy")
@pytest.mark.slow
def test_a_table_is_refused_only_if_it_would_lose_a_mask_or_a_unit():
    from astropy import table, units  # noqa: PLC0415

    for column in (table.MaskedColumn([1, 2], mask=[False, True]), [1, 2] * units.km):
        with pytest.raises(TypeError, match="one column at a time"):
            da.from_array(table.QTable({"a": column}))
    assert da.from_array(table.QTable({"a": [1, 2]}))["a"].sum().compute() == 3


def test_a_ufunc_leaves_sparse_delayed_and_unaligned_operands_to_their_libraries():
    assert da.sqrt(scipy.sparse.csr_array([[4.0, 0]])).toarray().tolist() == [[2, 0]]
    assert da.add(dask.delayed(2), 1).compute() == 3
    labeled = xr.DataArray(da.arange(4).reshape(2, 2), {"x": [0, 1]}, ("x", "y"))
    for other in (labeled.T, labeled[::-1]):
        assert not da.subtract(labeled, other).any()


def test_a_ufunc_returns_an_array_if_labeled_operands_broadcast_by_position():
    labeled = xr.DataArray(da.arange(4).reshape(2, 2), dims=("x", "y"))
    anomaly = da.subtract(labeled, labeled.mean("x"))
    assert anomaly.rechunk(-1).compute().tolist() == [[-1, -1], [1, 1]]


def test_a_subclass_with_its_own_ufuncs_is_refused():
    kind = type("Logged", (np.ndarray,), {"__array_ufunc__": lambda *_: NotImplemented})
    with pytest.raises(TypeError, match="without the subclass"):
        da.sum(np.ones(2).view(kind))


def test_comparing_bytes_with_text_is_refused():
    names = da.from_array(np.array([b"a", b"b"]))
    with pytest.raises(TypeError, match=r"astype\(str\)"):
        np.equal(names, "a")
    assert (names.astype(str) == "a").tolist() == [True, False]


def test_a_function_that_declares_data_frames_is_refused():
    with pytest.raises(TypeError, match="to_dask_array"):
        da.ones(4, chunks=2).map_blocks(pd.DataFrame, meta=pd.DataFrame({0: [0.0]}))


@pytest.mark.parametrize("depth", [2.0, (np.ceil(1.5),), {0: 2.0}])
def test_a_depth_may_be_a_float(depth):
    sums = da.ones(8, chunks=4).map_overlap(np.cumsum, depth=depth, boundary="reflect")
    assert sums.tolist() == [3, 4, 5, 6] * 2


@pytest.mark.parametrize(
    "make",
    [
        lambda module: module.arange(10, chunks=4).view("u1"),
        lambda module: module.arange(10, chunks=4, dtype="i4").view("i8"),
    ],
)
def test_views_have_the_chunks_of_dask(make):
    assert make(da).chunks == make(dask.array).chunks
    np.testing.assert_array_equal(make(da), make(dask.array))


@pytest.mark.slow
def test_a_range_of_labels_may_span_many_partitions():
    frame = dask.dataframe.from_pandas(pd.DataFrame({"at": range(50), "a": range(50)}), npartitions=5)
    assert da.asarray(frame.set_index("at").loc[5:].a).tolist() == list(range(5, 50))


@pytest.mark.slow
@pytest.mark.parametrize("kind", kinds(["pint"]))
def test_the_methods_of_a_quantity_stay_lazy(kind):
    total = REFUSED[kind](da.arange(4.0, chunks=2)).sum()
    assert isinstance(total.magnitude, da.Array)
    assert total.magnitude.compute() == 6


def test_an_assigned_list_keeps_its_masks():
    x = da.zeros((1, 2))
    x[:] = [np.ma.array([1.0, 2.0], mask=[False, True])]
    assert x.compute().tolist() == [[1, None]]
