"""What windows read and allocate: about what is selected, within the limit, and never as an overlapping result."""

import tracemalloc

import numpy as np
import pytest
import xarray as xr
from numpy.lib.stride_tricks import sliding_window_view as windows

import coterie.array as da


class Counted:
    """A source that counts the elements that are read."""

    def __init__(self, *shape):
        self.data = np.random.default_rng(0).random(shape)
        self.shape, self.ndim, self.dtype = shape, len(shape), self.data.dtype
        self.reads = []

    def __getitem__(self, key):
        self.reads.append(self.data[key].size)
        return self.data[key].copy()


@pytest.mark.parametrize("length", [1, 3, 8, 10])
@pytest.mark.parametrize("count", [10, 1000])
@pytest.mark.parametrize("arrange", [np.transpose, np.ravel, lambda x: x])
def test_computed_windows_share_no_memory(length, count, arrange):
    x = da.arange(count) * 2
    result, elements = da.compute(arrange(windows(x, length)), x)
    np.testing.assert_array_equal(result, arrange(windows(elements, length)))
    assert result.flags.c_contiguous
    assert not np.shares_memory(result, elements)


def test_weighted_sums_of_a_single_block_are_in_c_order():
    assert (windows(da.ones((20, 60)) * 2, 9, 1) @ np.ones(9)).compute().flags.c_contiguous


def test_a_function_may_write_to_its_block_of_windows():
    def center(block):
        block -= block.mean(-1, keepdims=True)
        return block

    lazy = windows(da.arange(100.0) * 2, 9).map_blocks(center, dtype=float)
    np.testing.assert_array_equal(lazy.compute(), center(windows(np.arange(100.0) * 2, 9).copy()))


# Selections from 200 images of 30 by 30, and the number of images that each needs.
SELECTIONS = {
    "one image": (lambda x: windows(x, (3, 3), (1, 2))[100].std((-1, -2)), 1),
    "one window": (lambda x: windows(x, 9, 0)[60], 9),
    "after a reduction": (lambda x: (windows(x, 9, 0) * 2).std(-1)[60:62], 10),
    "after padding": (lambda x: windows(np.pad(x, 1), 9, 0)[:3].std(-1), 10),
    "backward": (lambda x: windows(x, 9, 0)[62:59:-1], 11),
    "a stride": (lambda x: windows(x, 9, 0)[::50].mean(-1), 36),
    "a stride across": (lambda x: windows(x, (5, 5), (1, 2))[::50], 4),
    "a list": (lambda x: windows(x, 9, 0)[[150, 3]], 18),
    "both ends": (lambda x: (view := windows(x, 9, 0))[0] - view[-1], 18),
    "windows of windows": (lambda x: windows(windows(x, 5, 0), 6, 0)[7], 10),
    "weighted sums": (lambda x: (windows(x, 9, 0) @ np.arange(9.0))[60], 9),
    "means": (lambda x: np.nanmean(windows(x, (9, 3), (0, 1)), (-2, -1))[60], 9),
    "xarray": (lambda x: xr.DataArray(x).rolling(dim_0=9).construct("w", stride=50).data[1:], 27),
}


@pytest.mark.parametrize("name", SELECTIONS)
def test_a_selection_of_windows_computes_only_its_chunks(name):
    select, images = SELECTIONS[name]
    data = Counted(200, 30, 30).data
    sizes = []
    x = da.from_array(data, (1, 30, 30)).map_blocks(lambda one: sizes.append(one.size) or one, dtype=float)
    np.testing.assert_allclose(select(x).compute(), select(data))
    assert sum(sizes) == images * 900


@pytest.mark.parametrize(
    "name", ["one image", "after a reduction", "windows of windows", "weighted sums", "means"]
)
def test_a_box_of_windows_reads_only_its_part_of_a_chunk(name):
    select, images = SELECTIONS[name]
    source = Counted(200, 30, 30)
    np.testing.assert_allclose(select(da.from_array(source, (200, 10, 10))).compute(), select(source.data))
    assert sum(source.reads) == images * 900


@pytest.mark.parametrize("length", [3, 6])
def test_windows_fit_a_small_memory_limit(length):
    source = Counted(400_000)
    lazy = windows(da.from_array(source, 10_000) * 2, length)
    for result in (lazy.std(-1).max(), (lazy @ np.ones(length)).max(), np.nanmean(lazy, -1).max()):
        assert result.compute(threads=2, memory_limit="2 MiB") == pytest.approx(result.compute())


def test_building_windows_lists_no_blocks():
    x = da.zeros(10**9)
    tracemalloc.start()
    try:
        windows(x, 1000)
        assert tracemalloc.get_traced_memory()[1] < 10**6
    finally:
        tracemalloc.stop()


def test_isin_refuses_masked_arrays():
    masked = np.ma.array([1, 2], mask=[0, 1])
    for arguments in [(da.arange(4), masked), (masked, [1, 2])]:
        with pytest.raises(TypeError, match="masked"):
            da.isin(*arguments).compute()
