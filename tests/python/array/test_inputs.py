"""A lazy result has the values that its NumPy inputs had when it was built."""

import mmap
import sys
import tracemalloc
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import xarray as xr
from numpy.lib.stride_tricks import sliding_window_view
from numpy.testing import assert_array_equal

import coterie.array as da

WRAPPERS = {
    "from_array": da.from_array,
    "asarray": da.asarray,
    "asanyarray": da.asanyarray,
    "from_dlpack": da.from_dlpack,
    "lock": lambda a: da.from_array(a, lock=True),
    "getitem": lambda a: da.from_array(a, getitem=lambda source, part: source[part]),
    "masked": lambda a: da.from_array(np.ma.masked_array(a)),
    "series": lambda a: da.from_array(pd.Series(a, copy=False)),
    "frame": lambda a: da.asarray(pd.DataFrame(a, copy=False))[:, 0],
    "labeled": lambda a: da.from_array(xr.DataArray(a)),
    "buffer": lambda a: da.asarray(memoryview(a)),
    "read-only view": lambda a: da.from_array(np.broadcast_to(a, a.shape)),
    "operand": lambda a: da.zeros(4) + a,
}


def peak_bytes(function):
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", WRAPPERS)
def test_a_later_change_to_an_input_has_no_effect(name):
    a = np.arange(4.0)
    x = WRAPPERS[name](a)
    a[:] = -1
    assert x.compute().tolist() == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("build", "values"),
    [
        (lambda x, a: da.percentile(x[x > 0], a), [10.0, 90]),
        (np.add.reduceat, [1, 3]),
        (lambda x, a: da.piecewise(x, [x > 2], [a, 0]), 3.0),
        (lambda _, a: da.random.default_rng(1).poisson(a, 3), 20.0),
    ],
)
def test_a_later_change_to_another_argument_has_no_effect(build, values):
    x, a = da.arange(6.0, chunks=2), np.array(values)
    expected = build(x, a).compute()
    result = build(x, a)
    a[...] = 0
    assert_array_equal(result.compute(), expected)


@pytest.mark.parametrize("dtype", ["f8", ">i8", "M8[s]", "c16"])
def test_a_large_input_is_copied_in_any_layout(dtype):
    a = np.arange(1_100_000).astype(dtype).reshape(11, 100, 1000).transpose(2, 0, 1)[::-1]
    expected = a[::97].copy()
    x = da.from_array(a)
    a[...] = a[0, 0, 0]
    assert_array_equal(x[::97].compute(), expected, strict=True)


@pytest.mark.parametrize("extra", [0, 1, 63, 2 << 20])
def test_a_large_copy_keeps_its_elements_while_others_come_and_go(extra):
    a = np.resize(np.arange(251, dtype="u1"), (8 << 20) + extra + 1)[1:]
    expected = a.copy()
    kept = da.from_array(a)[::-1]
    for _ in range(3):
        a += 1
        assert np.array_equal(da.from_array(a).compute(), a)
    assert np.array_equal(kept.compute(), expected[::-1])


@pytest.mark.skipif(sys.platform != "linux", reason="other systems keep no dropped copies")
def test_the_system_may_take_back_the_memory_of_a_dropped_copy():
    def pinned_bytes():
        lines = Path("/proc/self/smaps_rollup").read_text().splitlines()[1:]
        sizes = {line.split()[0]: int(line.split()[1]) << 10 for line in lines}
        return sizes["Anonymous:"] - sizes["LazyFree:"]

    a = np.ones(40 << 20, "u1")
    x = da.from_array(a)
    before = pinned_bytes()
    del x
    assert before - pinned_bytes() > 0.9 * a.nbytes


def test_shared_memory_is_copied():
    memory = SharedMemory(create=True, size=4)
    x = da.from_array(np.ndarray(4, "u1", memory.buf))
    memory.buf[0] = 7
    assert x.sum().compute() == 0
    memory.close()
    memory.unlink()


def test_mapped_files_read_only_owners_and_copy_false_are_borrowed(tmp_path):
    mapped, frozen, plain = np.memmap(tmp_path / "a", "f8", "w+", shape=2), np.zeros(2), np.zeros(2)
    frozen.flags.writeable = False
    arrays = [da.from_array(np.asarray(mapped)), da.asarray(frozen[:]), da.from_array(plain, copy=False)]
    copied = da.from_array(mapped, copy=True)
    frozen.flags.writeable = True
    mapped[:] = frozen[:] = plain[:] = 1
    assert da.stack([*arrays, copied]).sum(axis=1).compute().tolist() == [2, 2, 2, 0]


@pytest.mark.parametrize(
    "view",
    [
        lambda a: np.broadcast_to(a, (1000, *a.shape)),
        lambda a: sliding_window_view(a, 1000),
        lambda a: sliding_window_view(a[::-1], 1000)[5::2, ::-1],
    ],
)
def test_only_the_base_of_a_broadcast_or_of_windows_is_copied(view):
    a = np.arange(3000.0)
    expected = view(a.copy())
    x = da.from_array(view(a))
    assert peak_bytes(lambda: da.from_array(view(a))) < 4 * a.nbytes
    a[:] = 0
    assert_array_equal(x[::50].compute(), expected[::50])


def test_writing_to_a_numpy_array_copies_no_operand():
    a, b = np.ones(500_000), np.ones(500_000)
    x = da.ones(500_000, chunks=10_000)
    assert peak_bytes(lambda: np.add(b, x, out=a)) < a.nbytes / 2
    assert peak_bytes(lambda: np.add(a, x, out=a)) < a.nbytes / 2
    assert (a == 3).all()


@pytest.mark.parametrize("wrap", [da.from_array, da.asarray, da.array])
def test_a_list_of_masked_arrays_keeps_their_masks(wrap):
    row = np.ma.masked_array([1, 2], [False, True])
    assert wrap([row, row]).compute().tolist() == [[1, None], [1, None]]
    assert wrap([1.0, np.ma.masked]).compute().tolist() == [1, None]


def test_a_masked_fill_value_is_refused():
    with pytest.raises(TypeError, match="masked_array"):
        da.full(2, np.ma.masked)


def test_store_sees_that_an_xarray_target_holds_its_source():
    numbers = np.arange(400_000)
    da.store(da.from_array(numbers, 50_000, copy=False)[::-1], xr.DataArray(numbers), threads=1)
    assert_array_equal(numbers, np.arange(400_000)[::-1])


def map_by_hand(path):
    with path.open("rb") as file:
        return np.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), "i8")


def map_through_link(path):
    (link := path.with_name("link")).hardlink_to(path)
    return np.memmap(link, "i8", "r")


@pytest.mark.parametrize("lock", [False, True])
@pytest.mark.parametrize(
    "open_source", [lambda path: np.memmap(path, "i8", "r"), map_by_hand, map_through_link]
)
def test_store_keeps_a_file_that_is_mapped_as_source_and_as_target(tmp_path, open_source, lock):
    numbers = np.arange(400_000)
    numbers.tofile(path := tmp_path / "numbers")
    x = da.from_array(open_source(path), chunks=50_000, lock=lock)
    da.store(x[::-1], np.memmap(path, "i8", "r+"), threads=1)
    assert_array_equal(np.fromfile(path, "i8"), numbers[::-1])
