"""The order of an array in memory changes no result, except for the last bits of sums."""

import itertools
import math

import numpy as np
import pytest

import coterie.array as da

# These lengths lie around the sides of the blocks that vectors transpose.
LENGTHS = [2, 3, 4, 5, 7, 8, 15, 16, 17, 31, 32, 33, 64, 70]


def integers(shape, dtype):
    return np.random.default_rng(0).integers(-300, 300, shape).astype(dtype)


def in_each_order(a):
    for order in itertools.permutations(range(a.ndim)):
        yield np.ascontiguousarray(a.transpose(order)).transpose(np.argsort(order))


@pytest.mark.parametrize("dtype", ["u1", "i2", "f4", "f8", "c16"])
def test_a_transposed_table_of_any_shape_is_copied_to_c_order(dtype):
    shapes = [*itertools.product(LENGTHS, LENGTHS), (300, 1100), (5, 20_000), (20_000, 5)]
    tables = [integers(shape, dtype).T for shape in shapes]
    tables += [table[1:, ::-1] for table in tables[::5]]
    for actual, table in zip(da.compute(*map(da.from_array, tables)), tables, strict=True):
        assert actual.flags.c_contiguous
        assert np.array_equal(actual, table), table.shape


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["?", "i1", "u1", "i2", "u2", "i4", "f4", "f8"])
@pytest.mark.parametrize("shape", [(170, 130), (9000, 3), (1100, 20), (5, 40, 90), (20, 1, 900)], ids=str)
def test_reductions_equal_numpys_in_each_order(shape, dtype):
    a = integers(shape, dtype)
    for ordered, axis in itertools.product(in_each_order(a), [None, *range(a.ndim), (0, -1)]):
        names = ["sum", "min", "max", "any", "all", "var"]
        for name in names if isinstance(axis, tuple) else [*names, "argmin", "argmax"]:
            function = getattr(np, name)
            x = da.from_array(ordered)
            np.testing.assert_allclose(function(x, axis), function(a, axis), 1e-4, err_msg=name, strict=True)
            np.testing.assert_allclose(function(x > 90, axis), function(a > 90, axis), err_msg=name)


@pytest.mark.parametrize("name", ["min", "max", "nanmin", "nanmax", "argmin", "argmax"])
@pytest.mark.parametrize("axis", [None, 0, 1])
def test_extremes_treat_nan_as_numpy_does_in_both_orders(name, axis):
    a = integers((150, 140), "f4")
    a[[70, 9, 9], [3, 100, 130]] = np.nan
    function = getattr(np, name)
    for ordered in in_each_order(a):
        np.testing.assert_array_equal(function(da.from_array(ordered), axis), function(a, axis))


@pytest.mark.parametrize("name", ["argmin", "argmax"])
@pytest.mark.parametrize("shape", [(200, 3), (1500, 400), (200, 1, 5, 4)], ids=str)
def test_the_index_of_a_tie_in_a_fortran_array_is_the_first_in_c_order(shape, name):
    a = np.asfortranarray(integers(shape, "i2") // 100)
    assert getattr(da.from_array(a), name)().compute() == getattr(a, name)()


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["i2", "u2"])
def test_sums_of_very_long_columns_do_not_overflow(dtype):
    for value, rows in itertools.product([np.iinfo(dtype).min, np.iinfo(dtype).max], [2**16, 2**16 + 1]):
        x = da.full((rows, 16), value, dtype, chunks=-1).map_blocks(np.copy)
        assert x.sum(0).compute().tolist() == [value * rows] * 16


@pytest.mark.parametrize("axis", [None, 0, 1])
def test_a_fortran_table_is_reduced_in_one_pass_in_the_order_of_its_memory(axis):
    x = da.from_array(np.asfortranarray(integers((300, 100), "f8")))
    plan = da.nanmean(da.where(x > 0, x, np.nan), axis).explain()
    assert plan.count("[100, 300]") == 1
    assert "[300, 100]" not in plan


@pytest.mark.parametrize("axis", [None, 0, 1])
def test_the_bits_of_a_fortran_sum_depend_on_neither_chunks_nor_threads(axis):
    a = np.random.default_rng(0).normal(size=(60, 5000)).T
    wanted = da.from_array(a).sum(axis).compute(threads=1)
    for chunks, threads in [(50, 2), ((700, 7), 3)]:
        np.testing.assert_array_equal(da.from_array(a, chunks).sum(axis).compute(threads=threads), wanted)


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("length", [31, 1000, 100_000])
def test_the_error_of_a_sum_along_contiguous_elements_does_not_grow_with_their_number(length, order):
    lines = np.stack([np.full(length, 0.1), np.random.default_rng(0).random(length)])
    sums = da.from_array(lines).sum(1) if order == "C" else da.from_array(lines.T).sum(0)
    np.testing.assert_allclose(sums, [math.fsum(line) for line in lines], 1e-14)


@pytest.mark.parametrize("law", ["random", "standard_normal"])
@pytest.mark.parametrize("shape", [(150, 141), (7000, 3), (20, 7, 130)], ids=str)
def test_random_numbers_keep_their_values_in_any_view(law, shape):
    x = getattr(da.random.default_rng(0), law)(shape)
    a = x.ravel().compute().reshape(shape)
    np.testing.assert_array_equal(x, a)
    np.testing.assert_array_equal(x.T, a.T)
    np.testing.assert_array_equal(x.T[1:, 2:], a.T[1:, 2:])
    np.testing.assert_array_equal(x[..., 1], a[..., 1])
    np.testing.assert_array_equal(x[::-2, [2, 0, 2]], a[::-2, [2, 0, 2]])
    np.testing.assert_array_equal(x.T.max(1), a.T.max(1))


@pytest.mark.parametrize("kind", "Mm")
@pytest.mark.parametrize(
    ("old", "new"), [("ns", "D"), ("us", "h"), ("s", "m"), ("D", "s"), ("ms", "10s"), ("s", "W")]
)
def test_times_get_another_unit_as_in_numpy(kind, old, new):
    ticks = np.array([[0, 1, -1, 59, -60, -61], [86_400, -(10**12), 10**12 + 1, 3599, -3601, -(2**63)]])
    for times in in_each_order(ticks.view(f"{kind}8[{old}]")):
        dtype = f"{kind}8[{new}]"
        np.testing.assert_array_equal(
            da.from_array(times).astype(dtype).compute(), times.astype(dtype), strict=True
        )
        assert da.from_array(times)[1, 1].astype(dtype).compute() == times[1, 1].astype(dtype)


def test_a_selection_that_is_requested_twice_gives_two_arrays():
    x = da.arange(10)
    selected = x[x > 2]
    first, second = da.compute(selected, selected)
    first[:] = 0
    assert second.tolist() == list(range(3, 10))


@pytest.mark.parametrize("name", ["var", "nanvar"])
@pytest.mark.parametrize("shape", [(3000, 3), (700, 20), (300, 250), (50_000, 3)], ids=str)
def test_a_large_mean_costs_a_variance_no_digits_in_any_order(name, shape):
    a = 1e9 + integers(shape, "f8") / 7 + np.arange(shape[1]) * 100
    if name == "nanvar":
        a[::5, 0] = a[: shape[0] // 2, 0] = np.nan
    for ordered, axis in itertools.product(in_each_order(a), [None, 0, 1]):
        expected = getattr(np, name)(a - 1e9, axis)
        for x in da.from_array(ordered), da.from_array(ordered, 200).map_blocks(np.copy):
            np.testing.assert_allclose(getattr(da, name)(x, axis), expected, 1e-12)


@pytest.mark.parametrize("name", ["sum", "max", "argmin"])
def test_reductions_along_both_axes_share_a_pass_in_each_order(name):
    a = integers((100_000, 12), "i1")
    for x in map(da.from_array, in_each_order(a)):
        for axis, result in enumerate(da.compute(getattr(x, name)(0), getattr(x, name)(1))):
            np.testing.assert_array_equal(result, getattr(a, name)(axis), strict=True)
