"""The guarantees of chunked arrays beyond NumPy's results: chunks, functions, files, memory, threads."""

from __future__ import annotations

import copy
import itertools
import operator
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dask.array as dask
import numpy as np
import pytest

import coterie.array as da
from support.programs import output_of

CHUNKS = """
x.T ; x[3:20:2] ; x[::-1] ; x[:, ::-3] ; x[:0] ; x[[3, 1, 2, 8, 9, 10, 11, 22]] ; x[None] ; x[..., None] ; x[2] ; x.blocks[1:3, 0] ; x.blocks[[0, 2]]
x.sum(axis=0) ; x.sum(axis=0, keepdims=True) ; x.sum() ; x.argmax(axis=0) ; x.cumsum(axis=0) ; xp.topk(x, 3, axis=0) ; x.astype("f4")
x + xp.ones((17,), chunks=3) ; x + xp.ones((23, 1), chunks=23) ; xp.where(x > 0, x, 0) ; x @ x.T ; xp.einsum("ij,kj->ik", x, x) ; xp.outer(x[0], x[1])
xp.concatenate([x, x]) ; xp.stack([x, x], axis=1) ; xp.repeat(x, 2, axis=0) ; xp.tile(x, (2, 1)) ; xp.pad(x, ((1, 2), (0, 3)))
xp.flip(x, 0) ; xp.broadcast_to(x, (3, 23, 17)) ; xp.moveaxis(x, 0, 1) ; xp.insert(x, 2, 0, axis=0) ; xp.delete(x, 2, axis=0) ; xp.diag(x[0]) ; xp.tril(x)
x.rechunk((7, -1)) ; x.rechunk({0: -1}) ; x.rechunk("auto") ; x.rechunk({1: 6}) ; x.vindex[[1, 2, 3], [4, 5, 6]] ; x.vindex[:, [4, 5, 6]]
xp.eye(10, chunks=3) ; xp.arange(10, chunks=3) ; xp.linspace(0, 1, 10, chunks=4) ; xp.indices((4, 5), chunks=(2, 2)) ; xp.meshgrid(x[0], x[1])[0]
xp.ones((4000, 5000, 100)) ; xp.ones((1000, 1000), chunks="10 MiB") ; xp.ones((1000, 1000), chunks=(-1, "auto")) ; xp.ones(10, chunks=(3, 3, 4))
xp.ones((1000, 1000), chunks={0: 100}) ; xp.ones((10**6, 8), chunks="1MiB") ; xp.ones((4, 6), chunks=(2, 3)).reshape(2, 2, 6) ; x.reshape(23, 17, 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("row", [row.strip() for row in CHUNKS.replace("\n", ";").split(";") if row.strip()])
def test_chunks_are_those_of_dask(row: str) -> None:
    theirs, ours = (eval(row, {"xp": xp, "x": xp.ones((23, 17), chunks=(5, 4))}).chunks for xp in (dask, da))
    assert ours == theirs


def test_automatic_chunks_of_an_array_with_chunks_are_those_of_dask() -> None:
    for chunks in [(1, 40), (7, 3), ((5, 30, 25), 40)]:
        for limit in (16, 500, 3000):
            ours, theirs = (one.ones((60, 40), chunks=chunks) for one in (da, dask))
            assert (
                ours.rechunk(block_size_limit=limit).chunks == theirs.rechunk(block_size_limit=limit).chunks
            )


def both(array: Any, chunks: Any) -> tuple[Any, da.Array]:
    return dask.from_array(array, chunks=chunks), da.from_array(array, chunks=chunks)


def test_block_id_and_block_info_are_those_of_dask() -> None:
    reported: dict[Any, Any] = {dask: {}, da: {}}
    a, b = np.arange(30.0).reshape(5, 6), np.arange(6.0)
    for xp in (dask, da):

        def keep(x: Any, y: Any, block_id: Any = None, block_info: Any = None, xp: Any = xp) -> Any:
            if isinstance(block_id, tuple):
                reported[xp][block_id] = block_info
            return x + y

        x, y = xp.from_array(a, chunks=(2, 3)), xp.from_array(b, chunks=3)
        result = xp.map_blocks(keep, x, y, dtype=float).compute()
        np.testing.assert_array_equal(result, a + b)
    assert reported[da] == reported[dask]


def test_functions_may_change_the_shape_of_blocks() -> None:
    x = da.arange(12, chunks=4).reshape(3, 4).rechunk((1, 4))
    assert x.map_blocks(lambda block: block[:, :2], chunks=((1, 1, 1), (2,))).compute().tolist() == [
        [0, 1],
        [4, 5],
        [8, 9],
    ]
    assert x.map_blocks(lambda block: block.sum(axis=1), drop_axis=1, dtype=int).compute().tolist() == [
        6,
        22,
        38,
    ]
    assert x.map_blocks(lambda block: block[..., None], new_axis=2, dtype=int).shape == (3, 4, 1)
    with pytest.raises(ValueError, match=r"gave an array of shape \(1, 2\).*chunks= says"):
        x.map_blocks(lambda block: block[:, :2], dtype=int).mean().compute()
    with pytest.raises(ValueError, match="say it with dtype="):
        x.map_blocks(lambda block: block[:, 3])
    # The lengths of the blocks may be unknown until they are computed.
    y = da.arange(10, chunks=5).map_blocks(
        lambda block: block[block % 2 == 0], chunks=((np.nan, np.nan),), dtype=int
    )
    assert np.isnan(y.shape[0])
    assert y.compute().tolist() == [0, 2, 4, 6, 8]


def test_each_block_is_computed_once() -> None:
    called: list[Any] = []

    def count(block: Any, block_id: Any = None) -> Any:
        called.append(block_id)
        return block + 1

    x = da.ones((8, 8), chunks=(2, 8)).map_blocks(count, dtype=float)
    for use in (
        x,
        x - x.mean(axis=0),  # two passes
        x + x.T,  # two orders
        x.rechunk((8, 2)).map_blocks(lambda block: block * 2, dtype=float),  # two grids
        da.concatenate([x, x])[3:6],
        np.arctan2(x, 2)[:, 1],
    ):
        called.clear()
        use.compute()
        assert len(called) == len(set(called)) >= 2


@pytest.mark.slow
@pytest.mark.parametrize("boundary", ["reflect", "periodic", "nearest", 5, "none", {0: "reflect", 1: 0}])
@pytest.mark.parametrize("depth", [1, {0: 2, 1: 0}, (0, 2)])
def test_overlaps_are_those_of_dask(boundary: Any, depth: Any) -> None:
    def smooth(block: Any) -> Any:
        return block + np.roll(block, 1, 0) + np.roll(block, -1, 1)

    theirs, ours = both(np.random.default_rng(0).random((12, 9)), (4, 3))
    wanted = theirs.map_overlap(smooth, depth=depth, boundary=boundary, dtype=float).compute()
    np.testing.assert_allclose(ours.map_overlap(smooth, depth=depth, boundary=boundary, dtype=float), wanted)


def test_blockwise_matches_axes_by_their_letters() -> None:
    theirs, ours = both(np.arange(24.0).reshape(4, 6), (2, 3))
    for xp, x in ((dask, theirs), (da, ours)):
        product = xp.blockwise(np.dot, "ik", x, "ij", x.T, "jk", concatenate=True, dtype=float)
        np.testing.assert_array_equal(
            product, np.dot(np.arange(24.0).reshape(4, 6), np.arange(24.0).reshape(4, 6).T)
        )
        listed = xp.blockwise(
            lambda blocks: sum(block.sum(axis=1) for block in blocks), "i", x, "ij", dtype=float
        )
        np.testing.assert_array_equal(listed, x.sum(axis=1))
    with pytest.raises(ValueError, match="no array has the axis 'k'"):
        da.blockwise(np.add, "ik", ours, "ij")


def test_generalized_ufuncs_follow_their_signatures() -> None:
    x = da.from_array(np.arange(24.0).reshape(2, 3, 4), chunks=(1, 3, 2))
    mean, deviation = da.apply_gufunc(
        lambda a: (a.mean(-1), a.std(-1)), "(i)->(),()", x, output_dtypes=(float, float)
    )
    np.testing.assert_allclose(mean, x.compute().mean(-1))
    np.testing.assert_allclose(deviation, x.compute().std(-1))
    outer = da.apply_gufunc(lambda a, b: a[..., :, None] * b[..., None, :], "(i),(j)->(i,j)", x, x)
    assert outer.shape == (2, 3, 4, 4)
    with pytest.raises(ValueError, match="axis 'i' has different lengths"):
        da.apply_gufunc(np.add, "(i),(i)->(i)", x, x[..., :2])


class Recorded:
    """A file with a shape, a type and elements. It records what is read, and allows one reader at a time."""

    def __init__(self, array: Any, chunks: Any) -> None:
        self.array, self.shape, self.dtype, self.chunks = array, array.shape, array.dtype, chunks
        self.reads: list[Any] = []
        self.busy = threading.Lock()

    def __getitem__(self, key: Any) -> Any:
        self.reads.append(key)
        assert self.busy.acquire(blocking=False), "two threads read at once"
        time.sleep(0.001)
        self.busy.release()
        return self.array[key]


def test_only_needed_chunks_are_read_from_a_file() -> None:
    file = Recorded(np.arange(10_000.0).reshape(100, 100), (10, 100))
    x = da.from_array(file, chunks=(10, 100), lock=True)
    assert x[5, 7].compute() == 507
    assert file.reads == [(slice(5, 6), slice(7, 8))]
    file.reads.clear()
    assert x.T[50:60].sum().compute() == file.array[:, 50:60].sum()
    assert file.reads
    assert all(read[1] == slice(50, 60) for read in file.reads)
    file.reads.clear()
    np.testing.assert_allclose(x - x.mean(axis=0), file.array - file.array.mean(axis=0))


def test_arrays_are_written_chunk_by_chunk(tmp_path: Path) -> None:
    x = da.arange(20, chunks=6).reshape(4, 5).rechunk((2, 3))
    target, other = np.zeros((4, 5), int), np.zeros((6, 5), int)
    assert da.store([x, x * 2], [target, other[:4]]) is None
    np.testing.assert_array_equal(target, x)
    np.testing.assert_array_equal(other[:4], x * 2)
    x.store(other, regions=(slice(2, 6), slice(None)))
    np.testing.assert_array_equal(other[2:], x)
    with pytest.raises(ValueError, match=r"shape \(4, 5\), and its target \(6, 5\)"):
        da.store(x, other)
    da.to_npy_stack(tmp_path / "ours", x, axis=1)
    dask.to_npy_stack(tmp_path / "theirs", dask.arange(20, chunks=6))
    np.testing.assert_array_equal(dask.from_npy_stack(tmp_path / "ours"), x)
    np.testing.assert_array_equal(da.from_npy_stack(tmp_path / "theirs"), np.arange(20))


@pytest.mark.slow
def test_random_numbers_depend_on_the_seed_and_the_index() -> None:
    def draw(chunks: Any) -> Any:
        rng = da.random.default_rng(4)
        return (
            rng.random((50, 70), chunks=chunks),
            rng.normal(3, 2, (50, 70), chunks=chunks),
            rng.integers(5, 9, (50, 70), chunks=chunks),
        )

    for one, other in zip(draw((7, 9)), draw(-1), strict=True):
        whole = one.compute(threads=1)
        np.testing.assert_array_equal(whole, other)
        np.testing.assert_array_equal(whole.T[3:5], other.T[3:5])
        np.testing.assert_array_equal(whole[::-1, 4], other[::-1, 4])
    rng = da.random.default_rng(1)
    numbers = rng.standard_normal(1_000_000).compute()
    assert abs(numbers.mean()) < 0.005
    assert abs(numbers.std() - 1) < 0.005
    assert abs((numbers**4).mean() - 3) < 0.05
    whole = rng.integers(-2, 3, 100_000).compute()
    assert np.unique(whole).tolist() == [-2, -1, 0, 1, 2]
    assert rng.poisson(4, size=100_000).mean().compute() == pytest.approx(4, abs=0.05)
    assert len(np.unique(rng.random(10_000).compute())) == 10_000


@pytest.mark.slow
def test_every_run_gives_the_same_bits() -> None:
    x = da.random.default_rng(0).random((1000, 999), chunks=100)
    results = {
        (x.sum() + x.std() + x.cumsum(axis=0)[-1].sum()).compute(threads=threads).tobytes()
        for threads in (1, 2, 5)
    }
    assert len(results) == 1


def test_assignment_is_numpys() -> None:
    a = np.arange(48.0).reshape(6, 8)
    mask = a % 3 == 0
    for key, value in [
        ((2, 3), 9), ((slice(1, 4),), 5), ((slice(None), 2), np.arange(6.0)), ((slice(1, 5), slice(2, 4)), np.ones((4, 2))),
        ((slice(None, None, 2),), 7), ((slice(None, None, -2), slice(1, 3)), np.arange(6.0).reshape(3, 2)), (([1, 3],), 4),
        ((slice(None), [5, 0]), np.arange(12.0).reshape(6, 2)), (([1, 3], [2, 4]), 8), (mask, -1), ((a[:, 0] > 20,), 0), ((..., -1), 3),
    ]:  # fmt: skip
        wanted, x = a.copy(), da.from_array(a, chunks=(2, 3))
        before = x + 0
        wanted[key] = value
        x[key] = value
        np.testing.assert_array_equal(x, wanted)
        np.testing.assert_array_equal(before, a)
    x = da.from_array(a, chunks=3)
    x[x > 10] = 10
    x += 1
    np.testing.assert_array_equal(x, np.minimum(a, 10) + 1)
    with pytest.raises(
        ValueError, match=r"could not broadcast input array from shape \(3,\) into shape \(2,\)"
    ):
        x[0, :2] = [1, 2, 3]


def test_an_invalid_expression_is_refused_when_it_is_built() -> None:
    x = da.ones((2, 3))
    for wrong, error, message in [
        (lambda: x + da.ones(4), ValueError, r"shapes \(2,3\) \(4,\)"),
        (lambda: da.ones(3, dtype="u1") + 300, OverflowError, "300"),
        (lambda: da.insert(da.ones(3, dtype="u1"), 1, [2, -1]), OverflowError, "-1"),
        (lambda: da.arange(-3, 3, dtype="u1"), OverflowError, "-3"),
        (lambda: x.reshape(4), ValueError, "cannot reshape array of size 6"),
        (lambda: x[5], IndexError, "index 5 is out of bounds for axis 0 with size 2"),
        (lambda: x[0, 0, 0], IndexError, "too many indices"),
        (lambda: x.sum(axis=2), np.exceptions.AxisError, "axis 2 is out of bounds"),
        (lambda: x @ x, ValueError, r"shapes \(2, 3\) and \(2, 3\)"),
        (lambda: da.ones(0).max(), ValueError, "no identity"),
        (lambda: da.ones((2, 3), chunks=(1, 2, 3)), ValueError, "chunks for 3 axes"),
        (lambda: da.ones(5, chunks=(2, 2)), ValueError, "do not add up"),
        (lambda: da.ones(5, chunks="5 apples"), ValueError, "not an amount of memory"),
        (lambda: da.concatenate([x, da.ones((2, 4))]), ValueError, "differ elsewhere"),
        (lambda: bool(x), ValueError, "neither true nor false"),
    ]:  # fmt: skip
        with pytest.raises(error, match=message):
            wrong()


def test_the_length_of_a_selection_is_computed_on_request() -> None:
    a = np.random.default_rng(0).random(1000)
    x = da.from_array(a, chunks=100)
    left = x[x > 0.5]
    assert np.isnan(left.shape[0])
    with pytest.raises(ValueError, match="compute_chunk_sizes"):
        len(left)
    assert left.compute_chunk_sizes() is left
    assert left.chunks == (tuple(int((part > 0.5).sum()) for part in a.reshape(10, 100)),)
    np.testing.assert_array_equal(left[::-1], a[a > 0.5][::-1])
    with pytest.raises(ValueError, match="zero-size array"):
        x[x > 2].max().compute()


def test_numpy_computes_operations_that_the_engine_lacks() -> None:
    dates = np.arange("2026-01-01", "2026-03-01", dtype="M8[D]")
    x = da.from_array(dates, chunks=10)
    assert x.max().compute() == dates.max()
    np.testing.assert_array_equal(x[3:] - x[:-3], dates[3:] - dates[:-3])
    text = da.from_array(np.array([["a", "bc"], ["def", ""]]), chunks=1)
    assert (text.T == "bc").compute().tolist() == [[False, False], [True, False]]
    objects = da.from_array(np.array([1, "two", None], object))
    assert objects[::-1].compute().tolist() == [None, "two", 1]
    swapped = da.from_array(np.arange(5, dtype=">f8"), chunks=2)
    assert swapped.dtype == ">f8"
    assert (swapped + 1).sum().compute() == 15
    records = da.from_array(np.array([(1, 2.0), (3, 4.0)], dtype=[("a", int), ("b", float)]), chunks=1)
    assert records[::-1].compute()["b"].tolist() == [4.0, 2.0]


@pytest.mark.parametrize("dtype", [">c16", ">f4", ">i4"])
@pytest.mark.parametrize("name", ["var", "nanmean", "sum", "max", "argmin", "cumsum", "cumprod"])
def test_reductions_return_the_native_byte_order(name, dtype):
    a = np.arange(12).reshape(4, 3).astype(dtype)
    reduce = getattr(np, name)
    x = da.from_array(a, chunks=2)
    for lazy, eager in ((x, a), (x[x[:, 0] != 3], a[a[:, 0] != 3])):
        np.testing.assert_allclose(reduce(lazy, axis=0).compute(), reduce(eager, axis=0), 1e-6, strict=True)


def test_results_share_no_memory_with_their_sources() -> None:
    a = np.arange(5.0)
    x = da.from_array(a, copy=False)
    actual = x.compute()
    actual[:] = 9
    assert a.tolist() == [0, 1, 2, 3, 4]
    a[0] = 7
    assert x[0].compute() == 7
    assert da.from_array(a, copy=True).persist().compute().flags.writeable


@pytest.mark.slow
@pytest.mark.unix("tools")
def test_the_memory_limit_is_enforced() -> None:
    x = da.ones((20_000, 20_000), chunks=1000)
    with pytest.raises(
        MemoryError,
        match=r"shape \[20000, 20000\] needs 3.0 GiB, but only 1.0 GiB of the memory limit of 1.0 GiB",
    ):
        (x + 1).compute(memory_limit="1 GiB")
    program = """
import resource, sys, numpy as np, coterie.array as da
x = da.random.default_rng(0).random((12_000, 12_000), chunks=1000)
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
results = da.compute(((x - x.mean(axis=0)) / x.std(axis=0)).max(), (x + x.T).sum(), memory_limit="50 MiB")
blocks = x.rechunk((12_000, 100)).map_blocks(np.sort, axis=0, dtype=float).sum().compute(memory_limit="50 MiB")
print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) >> (20 if sys.platform == "darwin" else 10))
"""
    assert int(output_of("-c", program)) < 150, "MiB for 1.1 GB of data"


@pytest.mark.slow
def test_the_borders_of_an_overlap_need_no_copy_of_the_array() -> None:
    x = da.ones((3000, 3000), chunks=500)
    for boundary in ("reflect", "nearest", "periodic", 0):
        actual = x.map_overlap(lambda block: block, depth=2, boundary=boundary, dtype=float).sum()
        assert actual.compute(memory_limit="32 MiB") == 9_000_000, boundary


class _Numbers:
    """A source like a file, with 48 MiB of numbers that are never in memory at once."""

    shape, dtype, ndim = (3 << 21,), np.dtype(float), 1

    def __getitem__(self, key: tuple[slice]) -> np.ndarray[Any, Any]:
        return np.arange(*key[0].indices(self.shape[0])) % 97 - 40.0


_LARGE: dict[str, Callable[[Any], Any]] = {
    "long rows": lambda x: x.reshape(96, -1).max(axis=0),
    "short rows": lambda x: x.reshape(-1, 1024).sum(axis=0),
    "rows that do not begin together": lambda x: x.reshape(-1, 1 << 12).reshape(-1, 3).sum(axis=0),
    "steps": lambda x: x.reshape(-1, 1024)[5::7].sum(axis=0),
    "neighbours": lambda x: (x.reshape(-1, 1024)[1:] - x.reshape(-1, 1024)[:-1]).max(axis=0),
    "running sums": lambda x: x.cumsum(axis=0).max(),
    "running sums along rows": lambda x: x.reshape(96, -1).cumsum(axis=1).min(axis=0),
    "running sums across rows": lambda x: x.reshape(-1, 96).cumsum(axis=0).sum(axis=0),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", _LARGE)
def test_reshapes_and_cumulative_sums_of_large_sources_need_little_memory(name: str) -> None:
    source = _Numbers()
    function, whole, x = _LARGE[name], source[(slice(None),)], da.from_array(source, chunks=1 << 18)
    np.testing.assert_array_equal(function(x).compute(memory_limit="32 MiB"), function(whole))
    if name in ("long rows", "short rows", "running sums", "running sums along rows"):
        # The others need some blocks of the function twice, so its results have to be kept.
        actual = function(x.map_blocks(np.abs)).compute(memory_limit="32 MiB")
        np.testing.assert_array_equal(actual, function(np.abs(whole)))


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_ctrl_c_ends_a_computation() -> None:
    program = """
import coterie.array as da
x = da.random.default_rng(0).normal(size=(200_000, 200_000), chunks=10_000)
print("go", flush=True)
try:
    x.sum().compute()
except KeyboardInterrupt:
    print("ended", flush=True)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "go\n"
        time.sleep(0.5)
        running.send_signal(signal.SIGINT)
        asked = time.monotonic()
        assert running.stdout.readline() == "ended\n"
        assert time.monotonic() - asked < 30
        assert running.wait(20) == 0


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.unix("fork")
def test_a_child_that_was_forked_while_others_compute_can_compute() -> None:
    x = da.random.default_rng(0).random((3000, 3000), chunks=1000)
    stop = threading.Event()

    def work() -> None:
        while not stop.is_set():
            x.sum().compute()

    busy = threading.Thread(target=work)
    busy.start()
    try:
        for _ in range(3):
            child = os.fork()
            if child == 0:
                os._exit(0 if x[:10].sum().compute() > 0 else 1)
            assert os.waitpid(child, 0)[1] == 0
    finally:
        stop.set()
        busy.join()


@pytest.mark.slow
def test_long_expressions_are_no_deeper_than_short_ones() -> None:
    x = da.zeros(10)
    for _ in range(20_000):
        x = x + 1
    assert x.sum().compute() == 200_000


def test_a_function_on_blocks_may_compute_arrays_itself() -> None:
    x = da.arange(10, chunks=2)
    assert x.map_blocks(lambda block: da.from_array(block).cumsum().compute(), dtype=int).compute()[-1] == 17


def test_an_array_has_a_readable_representation() -> None:
    x = da.ones((30, 40), chunks=10)
    assert repr(x) == "coterie.array<shape=(30, 40), dtype=float64, chunksize=(10, 10)>"
    assert x._repr_html_().count("<line") == 9
    text = (np.logaddexp2(x, 2).sum() + x.mean()).explain()
    assert "logaddexp2 (by NumPy)" in text
    assert "at most" in text


@pytest.mark.slow
def test_numpy_is_imported_only_for_arrays() -> None:
    program = "import sys, coterie; coterie.Pool; assert 'numpy' not in sys.modules; coterie.array; print('numpy' in sys.modules)"
    assert output_of("-c", program) == "True\n"


def test_an_array_can_be_copied_and_sent_to_other_processes() -> None:
    x = da.arange(6, chunks=2) * 2
    for other in (copy.copy(x), copy.deepcopy(x), pickle.loads(pickle.dumps(x))):
        assert other.chunks == x.chunks
        other[0] = 9
        assert other.compute().tolist() == [9, 2, 4, 6, 8, 10]
    assert x[0].compute() == 0


@pytest.mark.slow
def test_progress_is_reported() -> None:
    reported: list[Any] = []
    da.random.default_rng(0).normal(size=(4000, 4000), chunks=1000).sum().compute(
        progress=lambda *done: reported.append(done)
    )
    assert reported[-1] == (100, 100)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["u1", "i1", "u8", "i8"])
@pytest.mark.parametrize("number", [-(1 << 63) - 1, -1, 300, 1 << 63, 1 << 64])
def test_integers_are_compared_by_their_value(kind: str, number: int) -> None:
    array = np.array([0, 1, 100], kind)
    for compare in (operator.gt, operator.ge, operator.lt, operator.le, operator.eq, operator.ne):
        np.testing.assert_array_equal(compare(da.from_array(array), number).compute(), compare(array, number))
    other = np.array([-1, 1, 100])
    np.testing.assert_array_equal((da.from_array(array) > da.from_array(other)).compute(), array > other)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_values_on_the_edges_of_bins_are_counted_as_numpy_does(seed: int) -> None:
    rng = np.random.default_rng(seed)
    bins, low, width = (
        int(rng.integers(1, 200)),
        float(np.round(rng.normal(), 1)),
        float(rng.integers(1, 50)) / 10,
    )
    edges = np.histogram_bin_edges([], bins, (low, low + width))
    values = np.concatenate(
        [edges, np.nextafter(edges, -9), np.nextafter(edges, 9), rng.normal(size=500), [np.nan]]
    )
    for given in (values, (10 * values[:-1]).astype(np.int16), values.astype(np.float32)):
        wanted = np.histogram(given, bins, (low, low + width))[0]
        actual = da.histogram(da.from_array(given, chunks=100), bins, (low, low + width))[0]
        assert actual.compute().tolist() == wanted.tolist()


@pytest.mark.slow
@pytest.mark.parametrize("reduction", ["sum", "max", "argmax", "any"])
def test_reductions_of_transposed_arrays_are_those_of_numpy(reduction: str) -> None:
    # Memory that is read across its rows is read in squares: here a column is left over.
    a = np.random.default_rng(0).normal(size=(2, 33, 65))
    for order in itertools.permutations(range(3)):
        for axis in range(3):
            turned = a.transpose(order)
            actual = getattr(da.from_array(turned, chunks=7), reduction)(axis=axis).compute()
            np.testing.assert_allclose(
                actual, getattr(turned, reduction)(axis=axis), err_msg=f"{order}, {axis}"
            )
