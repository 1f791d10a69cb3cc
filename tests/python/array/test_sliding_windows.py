"""Sliding windows: strided views of blocks, each of which is computed once with its halo."""

import pickle

import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._core import calls
from coterie.array._core.base import from_node
from coterie.array._core.expressions import operations_of

# The shape of an array, and the lengths and the axes of its windows.
LAYOUTS = [
    ((200,), (3,), (0,)),
    ((300,), (70,), (0,)),
    ((40, 5, 6), (7,), (0,)),
    ((30, 41), (40,), (1,)),
    ((20, 23), (3, 5), (0, 1)),
    ((4, 12, 13), (6, 2), (2, 1)),
    ((30, 2), (3, 4), (0, 0)),
    ((9, 4), (1,), (1,)),
]
each_layout = pytest.mark.parametrize(("shape", "lengths", "axes"), LAYOUTS, ids=str)


@pytest.fixture(params=[256, calls.PIECE], ids=["many blocks", "one block"])
def _blocks(request, monkeypatch):
    monkeypatch.setattr(calls, "PIECE", request.param)


def windows(x, lengths, axes=None):
    xp = np if isinstance(x, np.ndarray) else da
    return xp.lib.stride_tricks.sliding_window_view(x, lengths, axes)


def numbers(shape, dtype="f8"):
    return (100 * np.random.default_rng(0).random(shape)).astype(dtype)


def assert_like(lazy, expected):
    assert lazy.dtype == expected.dtype
    np.testing.assert_allclose(
        lazy.compute(), expected, rtol=1e-5 if lazy.dtype == "f4" else 1e-12, strict=True
    )


@each_layout
@pytest.mark.usefixtures("_blocks")
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("is_computed", [False, True])
def test_windows_and_their_reductions_are_numpys(shape, lengths, axes, is_computed):
    data = numbers(shape)
    data[data < 10] = np.nan
    x = da.from_array(data, 7)
    lazy = windows(x.map_blocks(np.copy) if is_computed else x, lengths, axes)
    view = windows(data, lengths, axes)
    assert_like(lazy, view)
    assert_like(lazy[::-2, ..., -1], view[::-2, ..., -1])
    for name in ("std", "nanvar", "median", "nanmedian", "nanmean", "nanmin", "nanmax", "nansum"):
        last = tuple(range(-len(axes), 0))
        assert_like(getattr(da, name)(lazy, axis=last), getattr(np, name)(view, axis=last))


@each_layout
@pytest.mark.usefixtures("_blocks")
@pytest.mark.parametrize("dtypes", ["f8 f8", "f4 f4", "u1 f4", "u1 i8", "c16 f8"])
def test_weighted_sums_of_windows_are_numpys(shape, lengths, axes, dtypes):
    data, weights = map(numbers, (shape, lengths), dtypes.split())
    lazy = windows(da.from_array(data, 7), lengths, axes)
    view = windows(data, lengths, axes)
    kept = "ijk"[: data.ndim]
    summed = "ab"[: len(axes)]
    subscripts = f"{summed[::-1]},{kept}{summed}->{kept[::-1]}"
    for product in (
        lambda xp, x: xp.einsum(subscripts, weights.T, x),
        lambda xp, x: xp.tensordot(x, weights, len(axes)),
    ):
        assert weights.size <= 4 or "weighted sums of windows" in product(da, lazy).explain()
        assert_like(product(da, lazy), product(np, view))
    assert_like(lazy @ numbers(lengths[-1]), view @ numbers(lengths[-1]))


@pytest.mark.parametrize("subscripts", ["iw,w->iw", "iw,i->w", "iw,w->", "iw,v->iv", "ww,w->w"])
def test_other_products_of_windows_are_numpys(subscripts):
    data = numbers(11)
    weights = numbers(6)
    assert_like(
        da.einsum(subscripts, windows(da.asarray(data), 6), weights),
        np.einsum(subscripts, windows(data, 6), weights),
    )


def test_a_weighted_sum_is_not_spoiled_by_nan_outside_its_window():
    image = numbers((50, 50))
    image[:, 0] = np.nan
    image[20, 20] = np.inf
    weights = numbers((3, 3))
    assert_like(
        da.tensordot(windows(da.asarray(image), (3, 3)), weights),
        np.tensordot(windows(image, (3, 3)), weights),
    )


@pytest.mark.parametrize("length", [5, 250])
def test_a_variance_of_windows_stays_accurate_after_a_large_value(length):
    data = 1e6 + numbers(2000)
    data[10] = 1e15
    np.testing.assert_allclose(
        windows(da.asarray(data), length).var(-1), windows(data, length).var(-1), rtol=1e-9
    )


@pytest.mark.usefixtures("_blocks")
@pytest.mark.parametrize("length", [3, 8, 40])
def test_the_bits_of_windows_depend_neither_on_chunks_nor_on_threads(length):
    def results(chunks, threads):
        lazy = windows(da.pad(da.from_array(numbers((90, 9)), chunks), 2), length, 0)
        return [one.compute(threads=threads).tobytes() for one in (lazy.std(-1), lazy @ numbers(length))]

    assert results(-1, 1) == results((50, 2), 2)


def test_the_input_of_windows_is_computed_once_and_not_for_each_offset():
    sizes = []
    x = da.asarray(numbers(1000))
    node = calls.elementwise(lambda block: sizes.append(block.size) or block, "noted", [x], x.shape, x.dtype)
    windows(da.pad(from_node(node, x.chunks, x.dtype), 20), 41).std(-1).compute()
    assert sum(sizes) == 1000


def test_the_expression_and_the_pickle_of_windows_do_not_grow_with_their_length():
    x = da.pad(da.asarray(numbers(2000)), 5)
    short, long = (windows(x, length) for length in (10, 1000))
    assert len(operations_of(calls.node(short))) == len(operations_of(calls.node(long)))
    assert len(pickle.dumps(long)) < 2 * x.nbytes
    for lazy in (long, long @ numbers(1000)):
        assert_like(pickle.loads(pickle.dumps(lazy)), lazy.compute())


def test_windows_of_memory_need_no_blocks_and_are_copied_for_the_caller():
    data = numbers(5000)
    lazy = windows(da.from_array(data), 1000)
    assert "blocks" not in lazy.std(-1).explain()
    result = lazy[:9].compute()
    assert result.flags.c_contiguous
    assert not np.shares_memory(result, data)
    assert not np.shares_memory(windows(da.from_array(data), 2).compute(), data)


def test_windows_much_larger_than_the_memory_limit_are_reduced():
    data = numbers(20_000)
    lazy = windows(da.asarray(data) + 1, 1000)
    np.testing.assert_allclose(
        lazy.std(-1).compute(memory_limit="1 MiB")[::999], windows(data, 1000)[::999].std(-1)
    )


def test_windows_of_an_array_without_elements_are_empty():
    lazy = windows(da.zeros((9, 0)), 6, 0)
    assert lazy.compute().shape == (4, 0, 6)
    assert lazy.std(-1).compute().shape == (lazy @ np.ones(6)).compute().shape == (4, 0)


def test_xarray_weighs_its_windows_without_building_them():
    series = xr.DataArray(numbers((60, 3)), dims=("time", "x"))
    weights = xr.DataArray(numbers(9), dims="lag")
    chunked = series.chunk(time=20, chunked_array_type="coterie")
    lazy, expected = (
        one.rolling(time=9, center=True).construct("lag").dot(weights) for one in (chunked, series)
    )
    assert "weighted sums of windows" in lazy.data.explain()
    assert_like(lazy.data, expected.data)


@pytest.mark.parametrize("dtype", ["u1", "i2", "i8", "u8", "f4", "f8", ">f8"])
@pytest.mark.parametrize("length", [1, 4, 5])
def test_medians_of_lines_are_numpys_at_the_limits_of_a_dtype(dtype, length):
    limits = (np.finfo if "f" in dtype else np.iinfo)(dtype)
    values = np.array([limits.min, limits.max, 0, 1], dtype)
    data = values[np.random.default_rng(0).integers(0, 4, (length, 50))]
    with np.errstate(all="ignore"):
        expected = np.median(data, axis=0)
    for median in (da.median, da.nanmedian):
        np.testing.assert_array_equal(median(da.asarray(data), axis=0).compute(), expected, strict=True)


@pytest.mark.parametrize("length", [3, 12, 250])
def test_a_large_mean_costs_the_variances_of_computed_or_padded_windows_no_digits(length):
    a = 1e9 + numbers(3000)
    expected = windows(a - 1e9, length).var(-1)
    np.testing.assert_allclose(windows(da.from_array(a) + 0, length).var(-1), expected, 1e-11)
    rolling = xr.DataArray(da.from_array(a), dims="t").rolling(t=length)
    np.testing.assert_allclose(rolling.var()[length - 1 :], expected, 1e-11)


@pytest.mark.usefixtures("_blocks")
def test_a_rolling_covariance_by_einsum_is_numpys():
    table = numbers((90, 3))
    lazy, view = (windows(one, 9, 0) for one in (da.asarray(table), table))
    assert_like(da.einsum("tiw,tjw->tij", lazy, lazy), np.einsum("tiw,tjw->tij", view, view))
