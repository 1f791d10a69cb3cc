"""One request is one computation: its outputs belong together, and all its steps keep to its settings."""

from __future__ import annotations

import collections
import ctypes
import itertools
import math
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import dask
import dask.array
import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._core import calls, spilling
from coterie.array._core.context import ComputeContext, active_context
from coterie.array._core.threads import inside
from coterie.array._runtime import running
from coterie.array._sources import stored
from support.arrays.counted_source import Counted
from support.arrays.routines import STREAMING, WAITING, WHOLE, apply, cases, shapes_for

pytestmark = pytest.mark.filterwarnings("ignore:.*(encountered in|degrees of freedom|Casting complex)")


class Varying:
    """A function that returns other numbers for each call, and remembers them."""

    def __init__(self, shape, rows, is_definite=False):
        self.elements = np.zeros(shape, "f4")
        self.calls = collections.Counter()
        self.threads = set()
        self._rows = rows
        self._is_definite = is_definite
        self._seeds = itertools.count()

    def __call__(self, block, block_id):
        self.calls[block_id] += 1
        self.threads.add(threading.get_ident())
        start = block_id[0] * self._rows
        drawn = np.random.default_rng(next(self._seeds)).uniform(0.1, 0.9, block.shape).astype("f4")
        if self._is_definite:
            drawn += len(self.elements) * np.eye(*block.shape, start, "f4")
        self.elements[start : start + len(block)] = drawn
        return drawn

    @property
    def chunks(self):
        return (self._rows, *self.elements.shape[1:])

    def array(self):
        return da.zeros(self.elements.shape, "f4", self.chunks).map_blocks(self, dtype="f4")

    def replay(self):
        """Return an array of the numbers that the calls have returned."""
        return da.from_array(self.elements, self.chunks).map_blocks(np.copy, dtype="f4")


def varying(shape=(40, 3), rows=10):
    function = Varying(shape, rows)
    return function, function.array()


def persisted_by(persist):
    return lambda *arrays: [one.compute() for one in persist(*arrays)]


def in_containers(*arrays):
    (results,) = da.compute({"first": arrays[0], "others": [(one,) for one in arrays[1:]]})
    return [results["first"], *(one for (one,) in results["others"])]


REQUESTS = {
    "compute": lambda *arrays: da.compute(*arrays, threads=1, memory_limit="64 MiB"),
    "persist": persisted_by(da.persist),
    "containers": in_containers,
    "dask.compute": lambda *arrays: dask.compute(*arrays, num_workers=1),
    "dask.persist": persisted_by(dask.persist),
}


# Calls that the tables of `array_routines` lack: with several outputs, or with lengths that depend on the data.
MORE = """
apply_gufunc: lambda a: (a.min(-1), a[..., :2]), "(i)->(),(j)", x, output_dtypes=("f4", "f4"), output_sizes={"j": 2}
sort: x - da.unique(k).mean() + da.unique(x).mean()
map_blocks: np.sort, x[x[:, 0] > 0.5], dtype="f4"
histogram: x, 4, (x.min(), x.max())
bincount: k
bincount: k, v, minlength=3
"""
# These compute their argument, or a part of it, as soon as they are called. That is a request of its own.
AT_ONCE = """
histogram: x
histogram: x, "auto"
histogram2d: v, v
histogram2d: v, v, 3, [(v.min(), v.max())] * 2
histogramdd: (v,)
percentile quantile nanpercentile nanquantile: x, v[0]
repeat: x[:2], k[:2], 0
delete: v, k[:2]
"""
LAZY = [*cases(STREAMING), *cases(WAITING), *cases(WHOLE), *cases(MORE), ("ufuncs", "")]


def each_case(table):
    has_fills = pytest.mark.requires(package="bottleneck")
    each = [pytest.param(*one, marks=[has_fills] if "fill(" in one[1] else []) for one in table]
    return pytest.mark.parametrize(("name", "arguments"), each)


@pytest.fixture
def functions(monkeypatch):
    """A function for each source of the tables. With small pieces, the routines treat these sources as large."""
    monkeypatch.setattr(calls, "PIECE", 1 << 10)
    shapes = shapes_for(1 << 14, row=128)
    with xr.set_options(chunk_manager="coterie", use_flox=False):
        yield {key: Varying(shape, shape[0] // 4, is_definite=key == "s") for key, shape in shapes.items()}


def check_routine(name, arguments, request, functions):
    sources = {key: function.array() for key, function in functions.items()}
    results = apply(name, arguments, sources)
    assert not any(function.calls for function in functions.values()), "it is not lazy"
    computed = REQUESTS[request](*results, *sources.values())
    assert {count for function in functions.values() for count in function.calls.values()} == {1}
    replayed = {key: function.replay() for key, function in functions.items()}
    wanted = da.compute(*apply(name, arguments, replayed), *replayed.values())
    for actual, expected in zip(computed, wanted, strict=True):
        if "empty" not in name and "compressed" not in name:
            np.testing.assert_allclose(actual, expected, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
@each_case(LAZY)
@pytest.mark.parametrize("request_", REQUESTS)
def test_the_outputs_of_every_routine_belong_together(name, arguments, request_, functions):
    check_routine(name, arguments, request_, functions)


@pytest.mark.slow
@each_case(cases(MORE))
@pytest.mark.parametrize("request_", ["compute", "dask.persist"])
def test_the_outputs_of_routines_with_several_runs_belong_together(name, arguments, request_, functions):
    check_routine(name, arguments, request_, functions)


@each_case(cases(AT_ONCE))
def test_the_listed_routines_compute_at_once(name, arguments, functions):
    apply(name, arguments, {key: function.array() for key, function in functions.items()})
    assert any(function.calls for function in functions.values())


@pytest.mark.slow
@each_case(LAZY)
@pytest.mark.parametrize("compute", [da.compute, dask.compute], ids=["coterie", "dask"])
def test_no_routine_starts_a_thread_for_a_request_without_threads(
    name, arguments, compute, functions, monkeypatch
):
    results = apply(name, arguments, {key: function.array() for key, function in functions.items()})
    monkeypatch.setattr(threading.Thread, "start", lambda _: pytest.fail("a thread was started"))
    compute(*results, scheduler="sync")
    assert {one for function in functions.values() for one in function.threads} <= {threading.get_ident()}


@pytest.mark.parametrize("function", [da.sort, da.median, lambda x: da.unique(x, return_counts=True)])
@pytest.mark.parametrize("threads", [1, 3])
@pytest.mark.parametrize("compute", [da.compute, dask.compute], ids=["coterie", "dask"])
def test_functions_of_whole_arrays_take_the_threads_of_the_request(function, threads, compute, monkeypatch):
    monkeypatch.setattr(calls, "PIECE", 1 << 10)
    counts = []
    in_threads = ComputeContext.map

    def noting(context, *args):
        counts.append(context.threads)
        return in_threads(context, *args)

    monkeypatch.setattr(ComputeContext, "map", noting)
    compute(function(da.from_array(np.arange(1e4) % 97, 1000)), num_workers=threads)
    assert set(counts) == {threads}


class Allocations(ctypes.Structure):
    """glibc's `mallinfo2`."""

    _fields_ = tuple((f"field{number}", ctypes.c_size_t) for number in range(10))


def allocated():
    """Return the bytes that NumPy and the engine hold: in mappings of their own, and in the heaps."""
    mallinfo = ctypes.CDLL(None).mallinfo2
    mallinfo.restype = Allocations
    counts = mallinfo()
    return counts.field4 + counts.field7


def has_mallinfo():
    try:
        return allocated() > 0
    except (AttributeError, OSError, TypeError):
        return False


class Stalling:
    """A source whose first read lasts until no other read has come for a while. It then notes the memory in use."""

    dtype = np.dtype("f4")
    elements = np.random.default_rng(0).uniform(0.1, 0.9, 1 << 16).astype("f4")

    def __init__(self, shape, stall):
        self.shape = shape
        self.ndim = len(shape)
        self.chunks = (max(len(self.elements) // math.prod(shape[1:]), 1), *shape[1:])
        self._stall = stall

    def __getitem__(self, part):
        self._stall.read()
        rows = len(range(self.shape[0])[part[0]])
        return np.resize(self.elements, (rows, *self.shape[1:]))[(slice(None), *part[1:])]


class Stall:
    def __init__(self):
        self.used = 0
        self.before = allocated()
        self._first = threading.Lock()
        self._another = threading.Event()

    def read(self):
        if not self._first.acquire(blocking=False):
            self._another.set()
            return
        while self._another.wait(0.05):
            self._another.clear()
        self.used = allocated() - self.before


needs_mallinfo = pytest.mark.skipif(
    not has_mallinfo(), reason="only glibc tells how much memory is allocated"
)


@pytest.mark.slow
@needs_mallinfo
@each_case([*cases(STREAMING), *cases(WAITING)])
def test_the_memory_limit_holds_for_every_routine_while_a_read_stalls(name, arguments, monkeypatch):
    monkeypatch.setattr(calls, "PIECE", 1 << 16)
    monkeypatch.setattr(stored, "_SHORT_READ", 1)
    stall = Stall()
    sources = {key: Stalling(shape, stall) for key, shape in shapes_for(100 << 16).items()}
    with xr.set_options(chunk_manager="coterie", use_flox=False):
        arrays = {key: da.from_array(one, one.chunks, lock=False) for key, one in sources.items()}
        sums = [one.real.sum() for one in apply(name, arguments, arrays)]
    stall.before = allocated()
    da.compute(*sums, threads=2, memory_limit="24 MiB")
    assert stall.used < 24 << 20


@needs_mallinfo
@pytest.mark.parametrize("function", [da.sum, da.std, da.argmax])
def test_partial_results_do_not_pile_up_behind_a_stalled_read(function, monkeypatch):
    monkeypatch.setattr(stored, "_SHORT_READ", 1)
    stall = Stall()
    source = Stalling((40, 1 << 16), stall)
    result = function(da.from_array(source, source.chunks, lock=False), axis=0)
    limited = result.compute(threads=2, memory_limit="12 MiB")
    assert 0 < stall.used < 12 << 20
    np.testing.assert_array_equal(limited, result.compute(threads=1))


@pytest.mark.parametrize("length", [1, np.nan])
def test_the_limit_decides_how_many_blocks_are_in_use(length):
    slots = threading.Semaphore(2)

    def first(block):
        assert slots.acquire(blocking=False)
        time.sleep(0.005)
        slots.release()
        return block[:1].copy()

    x = da.ones(1 << 20, chunks=1 << 17).map_blocks(first, chunks=((length,) * 8,), meta=np.empty(0))
    assert x.compute(threads=8, memory_limit="2.5 MiB").tolist() == [1] * 8


def test_a_block_of_unknown_length_is_held_to_the_memory_limit():
    x = da.ones(1 << 18, chunks=1 << 17).map_blocks(np.unique, chunks=((np.nan,) * 2,), meta=np.empty(0))
    with pytest.raises(MemoryError, match="memory limit"):
        x.compute(memory_limit="64 KiB")
    assert x.compute(memory_limit="8 MiB").tolist() == [1, 1]


@pytest.mark.parametrize("minlength", [3, 10])
@pytest.mark.parametrize("is_weighted", [False, True])
def test_counts_with_minlength_keep_no_blocks(minlength, is_weighted, monkeypatch):
    monkeypatch.setattr(calls, "PIECE", 8)
    monkeypatch.setattr(spilling, "keep", lambda *_: pytest.fail("blocks were kept"))
    function, x = varying((40,))
    counts = da.bincount((x * 10).astype(int), x if is_weighted else None, minlength).compute()
    weights = function.elements if is_weighted else None
    np.testing.assert_allclose(counts, np.bincount((function.elements * 10).astype(int), weights, minlength))


@pytest.mark.parametrize("minlength", [3, 10])
@pytest.mark.parametrize("piece", [8, 100, calls.PIECE])
def test_several_counts_with_minlength_read_their_source_once(minlength, piece, monkeypatch):
    monkeypatch.setattr(calls, "PIECE", piece)
    integers = np.arange(60) % 7

    def counts(xp, x):
        weighted = [xp.bincount(x, weights, minlength) for weights in (None, x / 2, np.ones(60))]
        return [*weighted, xp.bincount(x // 2, minlength=4) + 1, xp.bincount(x, minlength=20)]

    source = Counted(integers)
    results = da.compute(*counts(da, da.from_array(source, 10)))
    for result, expected in zip(results, counts(np, integers), strict=True):
        np.testing.assert_array_equal(result, expected, strict=True)
    assert sum(source.reads) == 60


def noise(shape):
    return np.random.default_rng().random(shape)


@pytest.mark.parametrize(
    "call",
    [
        lambda x: da.reduction(x, lambda a, **rest: noise(a.sum(**rest).shape), np.mean, axis=1),
        lambda x: da.reduction(x, np.sum, lambda a, **rest: noise(a.sum(**rest).shape), axis=1),
        lambda x: da.reductions.cumreduction(lambda a, axis: noise(a.shape), None, 0, x, 0),
        lambda x: da.pad(x, 2, lambda line, *_: np.copyto(line, noise(line.shape))),
        lambda x: da.piecewise(x, [x > 0], [lambda a: noise(a.shape)]),
        lambda x: da.apply_along_axis(lambda line: noise(line.shape), 0, x),
        lambda x: da.frompyfunc(lambda _: noise(1)[0], 1, 1)(x).astype(float),
        lambda x: x.map_overlap(lambda a: noise(a.shape), 1, "none"),
    ],
)
@pytest.mark.parametrize("compute", [da.compute, dask.compute], ids=["coterie", "dask"])
def test_the_function_that_a_routine_takes_runs_once(call, compute):
    result = call(da.ones((20, 6), chunks=(5, 3)))
    selected, everything = compute(result[result > 0.5], result)
    np.testing.assert_array_equal(selected, everything[everything > 0.5])


def test_the_input_of_grouped_windows_is_computed_once():
    function, x = varying((40,))
    series = xr.DataArray(x, {"group": ("time", np.arange(40) % 7)}, "time")
    series.rolling(time=5).construct("window").groupby("group").mean(...).compute()
    assert set(function.calls.values()) == {1}


THROUGH_DASK = {
    "xarray": lambda x, y: [one.values for one in dask.compute(xr.DataArray(x), xr.DataArray(y))],
    "a Dask array": lambda x, y: dask.compute(x, dask.array.map_blocks(np.copy, y, dtype=bool)),
    "one Dask array": lambda x, y: dask.array.stack([x, da.tile(y[:, None], 3)]).compute(),
    "delayed chunks": lambda x, y: map(
        np.concatenate, dask.compute([*x.to_delayed().flat], [*y.to_delayed()])
    ),
    "a delayed list": lambda x, y: dask.delayed([x, y]).compute(),
    "a delayed dict": lambda x, y: dask.delayed({"x": x, "y": y}).compute().values(),
    "no optimization": lambda x, y: dask.compute(x, y, optimize_graph=False),
    "among others": lambda x, y: dask.compute(x, dask.array.ones(2), y)[::2],
}


@pytest.mark.parametrize("way", THROUGH_DASK)
def test_arrays_in_one_graph_of_dask_share_a_function(way):
    function, x = varying()
    rows, labels = THROUGH_DASK[way](x, x[:, 0] > 0.5)
    np.testing.assert_array_equal(rows[:, 0] > 0.5, labels.reshape(40, -1)[:, 0])
    assert set(function.calls.values()) == {1}


@pytest.mark.parametrize("program", [lambda x: x + x.T, lambda x: x[1:] - x[:-1], lambda x: x.rechunk(5)])
def test_the_chunks_of_one_array_share_a_block_in_dask(program):
    function, x = varying((20, 20))
    (result,) = dask.compute(program(x))
    assert set(function.calls.values()) == {1}
    np.testing.assert_array_equal(result, program(function.replay()))


def test_dask_refuses_blocks_of_another_shape_than_declared():
    x = da.arange(4, chunks=2).map_blocks(np.repeat, 2, dtype=int)
    with pytest.raises(ValueError, match="shape"):
        dask.compute(x, x.rechunk(1))
    assert dask.compute(x.rechunk(-1))[0].tolist() == [0, 0, 1, 1, 2, 2, 3, 3]


def test_a_joint_task_stops_when_dask_abandons_it():
    has_started = threading.Event()
    threads = []

    def slow(block):
        threads.append(threading.get_native_id())
        has_started.set()
        time.sleep(0.01)
        return block

    def fail():
        has_started.wait(20)
        raise LookupError

    x = da.ones(2000, chunks=1).map_blocks(slow, meta=np.empty(0))
    with ThreadPoolExecutor(2) as executor, pytest.raises(LookupError):
        dask.compute(x, x.sum(), dask.delayed(fail)(), scheduler=executor)
    assert 0 < len(threads) < 2000


def test_inputs_of_unknown_length_from_dask_keep_to_the_threads():
    threads = set()
    theirs = dask.array.arange(8, chunks=2).map_blocks(
        lambda a: threads.add(threading.get_ident()) or a, meta=np.empty(0, int)
    )
    assert da.from_dask(theirs[theirs > 5]).compute(scheduler="sync").tolist() == [6, 7]
    assert threads == {threading.get_ident()}


@pytest.mark.unix("fork")
@pytest.mark.filterwarnings("ignore:.*multi-threaded")
def test_a_forked_child_does_not_work_for_the_request_of_its_parent():
    with inside(context=ComputeContext(threads=7)):
        if not (child := os.fork()):
            os._exit(active_context() is not None)
    assert os.waitpid(child, 0)[1] == 0


def test_lazy_writes_that_dask_computes_together_share_a_function(tmp_path):
    function, x = varying()
    writes = [
        xr.Dataset({"a": (("row", "column"), one)}).to_zarr(
            tmp_path / name, compute=False, consolidated=False
        )
        for name, one in (("x", x), ("y", -x))
    ]
    dask.compute(*writes)
    assert set(function.calls.values()) == {1}
    np.testing.assert_array_equal(da.from_zarr(tmp_path / "y", "a").compute(), -function.elements)


def test_dask_reads_a_source_once_for_several_results():
    reads = []

    class Source:
        shape = (4,)
        dtype = np.dtype(float)

        def __getitem__(self, part):
            reads.append(part)
            return np.arange(4.0)[part]

    x = da.from_array(Source(), 4)
    assert dask.compute(x.min(), x.max()) == (0, 3)
    assert len(reads) == 1


def test_dask_computes_no_chunks_that_its_request_does_not_need():
    function, x = varying()
    dask.array.stack([x, -x])[:, 0].compute()
    assert function.calls == {(0, 0): 1}


def test_a_memory_limit_in_dask_moves_results_to_files_and_raises_no_error():
    x = da.ones(1 << 17, chunks=1 << 14).map_blocks(np.copy, meta=np.empty(0))
    with mock.patch.object(running, "array_compute", wraps=running.array_compute) as engine:
        assert [one.sum() for one in dask.compute(x, x + 1, memory_limit="1 MiB")] == [1 << 17, 1 << 18]
    assert engine.call_args.args[2] == 1 << 20


@pytest.mark.parametrize("request_", [da.compute, da.persist])
def test_the_arrays_of_xarray_objects_join_the_request(request_):
    function, x = varying()
    labeled = xr.DataArray(x, dims=("row", "column")).assign_coords(first=("row", x[:, 0]))
    given = [labeled, {"set": labeled.to_dataset(name="a") * 2}, labeled.variable, x]
    ((array, others, variable, plain),) = request_(given, threads=1)
    for actual in (array, others["set"].a / 2, variable, plain):
        np.testing.assert_array_equal(actual, function.elements)
    np.testing.assert_array_equal(array["first"], function.elements[:, 0])
    assert set(function.calls.values()) == {1}
    assert isinstance(labeled.data, da.Array)


def test_delayed_objects_in_containers_are_computed_together():
    threads = []
    shared = dask.delayed(lambda: threads.append(threading.get_ident()) or 5)()
    assert da.compute([shared + 1, {"a": shared + 2}], shared, scheduler="sync") == ([6, {"a": 7}], 5)
    assert threads == [threading.get_ident()]


def test_bags_in_containers_are_computed():
    bag = pytest.importorskip("coterie.bag").range(3, npartitions=1)
    assert da.compute([bag.sum(), da.ones(2).sum()], bag) == ([3, 2], [0, 1, 2])


def test_one_progress_bar_serves_all_runs():
    reports = []
    _, x = varying()
    da.unique(x[x > 0.5]).compute(progress=lambda done, _: reports.append(done))
    assert reports == sorted(set(reports))
    assert reports[-1] == 100


RAIN = np.ma.masked_equal([1.0, 2.0, -999.0, 4.0], -999.0)


@pytest.mark.parametrize("function", [da.ma.count, da.ma.getmaskarray])
def test_an_undeclared_mask_is_refused_and_not_miscounted(function):
    read = da.from_delayed(dask.delayed(RAIN.copy)(), (4,), float)
    mapped = da.from_array(RAIN.data, 2).map_blocks(np.ma.masked_less, 0, dtype=float)
    for x in (read, mapped + 1):
        with pytest.raises(TypeError, match="masked elements"):
            function(x).compute()
    plain = da.from_array(RAIN.data, 2).map_blocks(np.copy, dtype=float)
    np.testing.assert_array_equal(function(plain).compute(), getattr(np.ma, function.__name__)(RAIN.data))


def test_a_masked_array_of_dask_keeps_its_fill_value():
    x = da.from_dask(dask.array.from_array(RAIN, 2))
    assert da.ma.filled(x[1:]).compute()[1] == (x + 1).compute().fill_value == -999
