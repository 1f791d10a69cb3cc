"""Blocks keep to their declared shape and dtype, and computations follow `np.errstate`."""

import dask
import dask.array
import numpy as np
import pytest
import xarray as xr

import coterie
import coterie.array as da

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


RESHAPING = {
    "sums": lambda block: np.array([[block.sum()]]),
    "a filter": lambda block: block[:, block[0] % 6 != 1],
    "one block": lambda block: block[:, :1] if block[0, 0] % 6 else block,
    "transposed": np.transpose,
}
GRID = np.arange(12).reshape(2, 6)


@pytest.mark.parametrize("compute", [da.compute, da.persist, dask.compute])
@pytest.mark.parametrize("name", RESHAPING)
def test_blocks_of_other_shapes_are_joined_as_in_dask(name, compute):
    calls = []
    x = da.from_array(GRID, (1, 3)).map_blocks(lambda b: calls.append(1) or RESHAPING[name](b), dtype=int)
    expected = dask.array.from_array(GRID, (1, 3)).map_blocks(RESHAPING[name], dtype=int).compute()
    np.testing.assert_array_equal(np.asarray(compute(x)[0]), expected, strict=True)
    assert len(calls) == 4


def test_sums_and_filters_need_no_chunks():
    x = da.arange(10, chunks=5)
    assert x.map_blocks(np.sum).compute().tolist() == [10, 35]
    assert x.rechunk(-1).map_blocks(np.sum).compute() == 45
    even = da.blockwise(lambda block: block[block % 2 == 0], "i", x, "i", dtype=int)
    assert even.persist().chunks == ((3, 2),)
    assert [one.tolist() for one in da.compute(even, x.sum(), even)] == [[0, 2, 4, 6, 8], 45, [0, 2, 4, 6, 8]]


@pytest.mark.parametrize("compute", [da.compute, dask.compute])
@pytest.mark.parametrize("dtype", ["?", "i1", "u8", "f4", "f8"])
@pytest.mark.parametrize("total", ["sum", "prod", "min", "max", "any", "all"])
def test_a_total_does_not_rely_on_the_shape_of_blocks(total, dtype, compute):
    # The filter leaves a whole block, a part of one, and nothing.
    for elements in (np.array([1, 2, 3, 0, 4, 0, 0, 0, 0]), np.array([-1, -2, -3, 0, -4, 0, 0, 0, 0])):
        typed = elements.astype(dtype)
        y = da.from_array(typed, 3).map_blocks(lambda block: block[block != 0])
        expected = getattr(typed[typed != 0], total)()
        np.testing.assert_array_equal(compute(getattr(y, total)())[0], expected, strict=True)


def test_only_empty_blocks_have_a_sum_but_no_maximum():
    nothing = da.arange(4, chunks=2).map_blocks(lambda block: block[block < 0])
    assert nothing.sum().compute() == 0
    with pytest.raises(ValueError, match="only empty blocks"):
        nothing.max().compute()


@pytest.mark.parametrize("name", [*RESHAPING, "unchanged"])
def test_compute_chunk_sizes_finds_undeclared_lengths_as_in_dask(name):
    ours, theirs = (
        module.from_array(GRID, (1, 3)).map_blocks(RESHAPING.get(name, np.sort), dtype=int)
        for module in (da, dask.array)
    )
    assert ours.compute_chunk_sizes() is ours
    assert ours.chunks == theirs.compute_chunk_sizes().chunks
    assert ours.shape == theirs.shape
    np.testing.assert_array_equal((ours - ours.mean())[:, 1:], (theirs - theirs.mean())[:, 1:])


@pytest.mark.slow
def test_workers_may_return_blocks_of_other_shapes():
    x = da.arange(10, chunks=5)
    even = (x + 0).map_blocks(lambda block: block[block % 2 == 0])
    with coterie.Pool(1) as pool:
        assert [one.tolist() for one in da.compute(x.sum(), even, engine=pool)] == [45, [0, 2, 4, 6, 8]]
        assert [one.compute(engine=pool) for one in (even.sum(), even.max())] == [20, 8]
        with pytest.raises(ValueError, match=r"np\.nan"):
            even.mean().compute(engine=pool)


@pytest.mark.parametrize("compute", [da.compute, da.persist, dask.compute])
@pytest.mark.parametrize(
    "step",
    [
        lambda y: [y.mean()],
        lambda y: [y[3:]],
        lambda y: [y.sum() + y.max()],
        lambda y: [(y + 1).sum()],
        lambda y: [y.sum().astype(float)],
        lambda y: [y, y + 1],
        lambda y: [y, y[y > 0]],
        lambda y: [y.map_blocks(np.copy)],
        lambda y: [da.arange(2).map_blocks(lambda _: y.mean().compute(), dtype=int)],
    ],
)
def test_a_later_step_refuses_a_block_of_another_shape(step, compute):
    with pytest.raises(ValueError, match=r"should have the shape \(5,\); chunks=.*np\.nan"):
        compute(*step(da.arange(10, chunks=5).map_blocks(lambda block: block[block % 2 == 0])))


@pytest.mark.parametrize(
    "program",
    [
        lambda x: x.map_blocks(lambda block: block[block > 1]),
        lambda x: x.map_blocks(lambda block: block[:, : 1 + (block[0, 0] in (0, 9))], dtype=int),
        lambda x: x.map_blocks(np.transpose, dtype=object),
        lambda x: x.map_overlap(lambda block: block[:, :1], depth=(0, 1), boundary="reflect"),
    ],
)
def test_blocks_that_cannot_be_joined_are_refused(program):
    with pytest.raises(ValueError, match="gave an array of shape"):
        program(da.from_array(GRID, (1, 3))).compute()


def test_a_block_may_lack_an_axis_of_length_one():
    sums = da.ones((2, 3), chunks=(1, 3)).map_blocks(np.sum, dtype=float, chunks=(1, 1))
    assert sums.compute().tolist() == [[3], [3]]


def test_another_dtype_is_converted_unless_a_value_changes():
    x = da.arange(4, chunks=2)
    assert x.map_blocks(np.float64, dtype=int).compute().tolist() == [0, 1, 2, 3]
    thirds = x.map_blocks(lambda block: block / 3, dtype="f4").compute()
    np.testing.assert_array_equal(thirds, (np.arange(4) / 3).astype("f4"), strict=True)
    for factor, dtype in ((0.5, int), (1e300, "f4")):
        with pytest.raises(TypeError, match="say dtype='float64'"):
            x.map_blocks(np.multiply, factor, dtype=dtype).compute()


@pytest.mark.parametrize("convert", [np.asarray, np.ma.asarray])
def test_booleans_do_not_become_integers(convert):
    x = da.from_array(convert(np.arange(4, dtype="u2")), 2)
    with pytest.raises(TypeError, match="say dtype='bool'"):
        x.map_blocks(lambda block: block > 1, dtype=x.dtype).compute()
    with pytest.raises(TypeError, match="say dtype='float64'"):
        x.map_blocks(lambda block: block / 2, dtype=x.dtype).compute()
    assert x.map_blocks(lambda block: block > 1, dtype=float).sum().compute() == 2


DATES = xr.DataArray(np.array(["1999-12-31", "2004-02-29", "NaT"], "M8[ns]"), dims="n")


def test_a_missing_date_in_memory_gives_nan():
    years = DATES.chunk(2, chunked_array_type="coterie").dt.year
    assert years.isnull().values.tolist() == [False, False, True]
    assert years.mean().compute() == 2001.5
    assert DATES.chunk(2, chunked_array_type="coterie")[1:].dt.year.count().compute() == 1


def test_the_day_of_a_maximum_is_nan_for_a_cell_without_values():
    field = xr.DataArray([[np.nan, 1], [np.nan, 2]], {"n": DATES[:2].values}, ("n", "cell"))
    days = field.chunk(cell=1, chunked_array_type="coterie").idxmax("n").dt.dayofyear
    np.testing.assert_array_equal((days + 1).values, [np.nan, 61])


def test_a_missing_date_from_a_function_is_refused_with_a_remedy():
    dates = xr.DataArray(da.arange(3).map_blocks(lambda block: DATES.values[block]), dims="n")
    with pytest.raises(ValueError, match=r"missing \(NaT\).*dates.where\(dates.notnull"):
        dates.dt.year.mean().compute()
    assert dates.where(dates.notnull()).dt.year.mean().compute() == 2001.5


@pytest.mark.parametrize("name", ["var", "std", "nanvar", "nanstd"])
def test_a_real_dtype_keeps_the_imaginary_parts_in_a_variance(name):
    signal = np.array([1 + 3j, 2 - 1j, 5j])
    result = getattr(da, name)(da.from_array(signal, 2), dtype="f4").compute()
    assert result.dtype == "f4"
    assert result == pytest.approx(getattr(np, name)(signal))


def test_a_complex_moment_refuses_a_real_dtype():
    with pytest.raises(TypeError, match="leave out dtype="):
        da.moment(da.asarray([1j, 2j]), 2, dtype=float)


NUMBERS = np.array([0.0, 1.0, 2.0, 1e308, 1e308])
ERRORS = [
    ("divide", lambda x: 1 / x),
    ("divide", lambda x: 5 % x[:3].astype("i2")),
    ("divide", lambda x: 1 / x[:3].astype("f2")),
    ("divide", lambda x: np.log(x.astype(complex))),
    ("divide", lambda x: np.divmod(1, x)[0]),
    ("divide", lambda x: 1 / x[x < 2]),
    ("divide", lambda x: (da if isinstance(x, da.Array) else np).apply_along_axis(np.log, 0, x)),
    ("invalid", lambda x: np.sqrt(x - 1)),
    ("invalid", lambda x: x.astype(int)),
    ("over", lambda x: x.astype("f4")),
    ("over", lambda x: x @ x),
    ("over", np.sum),
    ("over", np.cumsum),
    ("under", lambda x: np.exp(-x)),
]


@pytest.mark.parametrize(("kind", "program"), ERRORS)
def test_errstate_raises_only_the_errors_that_it_names(kind, program):
    lazy = program(da.from_array(NUMBERS, 2))
    with np.errstate(all="ignore", **{kind: "raise"}):
        for compute in (lambda: program(NUMBERS), lazy.compute, lambda: dask.compute(lazy)):
            with pytest.raises(FloatingPointError):
                compute()
    with np.errstate(all="ignore", **{"divide" if kind == "over" else "over": "raise"}):
        np.testing.assert_allclose(lazy.compute(), program(NUMBERS))


@pytest.mark.parametrize("function", [np.log, lambda block: np.log(block.copy())], ids=["fused", "called"])
def test_errstate_reaches_a_users_function(function):
    lazy = da.from_array(NUMBERS, 2).map_blocks(function, dtype=float)
    with np.errstate(divide="raise"), pytest.raises(FloatingPointError):
        lazy.compute()


def test_errstate_allows_what_numpy_allows():
    gaps = da.from_array(np.array([[np.nan, 0.1], [np.nan, 0.3]]), 1)
    masked = da.from_array(np.ma.array([0.0, 0.5]), 1)
    with np.errstate(all="raise"):
        np.testing.assert_allclose(da.nanmean(gaps, 0).compute(), [np.nan, 0.2])
        np.testing.assert_allclose(da.nanstd(gaps, 0).compute(), [np.nan, 0.1])
        np.testing.assert_allclose(gaps.sum(0).compute(), [np.nan, 0.4])
        assert (0.1 / masked).compute().tolist() == [None, 0.2]


GUARDED = {
    "where=": lambda x: np.divide(1, x, where=x > 0, out=np.zeros_like(x)),
    "where= and a NumPy operand": lambda x: np.divide(
        x, np.arange(6), where=np.arange(6) > 0, out=np.zeros_like(x)
    ),
    "mean of logarithms": lambda x: np.log(x[x > 0]).mean(),
    "several steps": lambda x: (1 / (x[x > 1] - 1)).sum(),
    "rows": lambda x: np.sqrt(x.reshape(3, 2)[x[::2] > 1]).sum(),
    "arctanh": lambda x: np.arctanh(x[abs(x) < 1]).sum(),
    "cast": lambda x: x[np.isfinite(x)].astype(int).sum(),
}


@pytest.mark.parametrize("name", GUARDED)
def test_elements_that_are_not_selected_raise_no_error(name):
    numbers = np.array([0.0, -1, 0.5, 1, 4, np.inf])
    lazy = GUARDED[name](da.from_array(numbers, 2))
    with np.errstate(all="raise"):
        np.testing.assert_allclose(lazy.compute(), GUARDED[name](numbers))


def test_negative_exponents_that_are_not_selected_raise_no_error():
    x = da.arange(-2, 3, chunks=2)
    assert (2 ** x[x >= 0]).sum().compute() == 7
    assert np.power(2, x, where=x >= 0, out=da.zeros_like(x)).compute().tolist() == [0, 0, 1, 2, 4]


@pytest.mark.parametrize("divide", [np.divide, np.floor_divide, np.remainder])
def test_masked_selections_can_be_divided(divide):
    values = np.ma.array([-1, 0, 2, 3, 5], mask=[0, 0, 0, 1, 0])
    selected = da.from_array(values, 2)[da.from_array(values.data, 2) >= 0]
    assert divide(selected, 2).compute().tolist() == divide(values[1:], 2).tolist()
    with np.errstate(all="ignore"):
        assert divide(7, selected).compute().tolist() == divide(7, values[1:]).tolist()


def test_quotients_are_masked_as_in_numpy_and_raise_no_error():
    values = np.ma.array([0, 1e-310, 0.3, 3.9, 4, 1e308, np.inf, np.nan])
    with np.errstate(all="ignore"):
        expected = np.divide(values[:, None], values).mask
    x = da.from_array(values, 3)
    with np.errstate(all="raise"):
        assert da.ma.getmaskarray(x[:, None] / x).compute().tolist() == expected.tolist()


def test_powers_of_masked_elements_raise_no_error():
    x = da.ma.masked_less_equal(da.from_array([-9.0, 0, 4], 2), 0)
    with np.errstate(all="raise"):
        assert (x**-1).compute().tolist() == [None, None, 0.25]
        assert (x**0.5).compute().tolist() == [None, None, 2]


def test_assigning_nested_lists_keeps_their_masks():
    x = da.zeros((2, 2))
    x[:] = [[1, np.ma.masked], [3, 4]]
    assert x.compute().tolist() == [[1, None], [3, 4]]


def test_errstate_reaches_the_tasks_of_a_dask_input():
    lazy = da.from_dask(1 / dask.array.arange(64.0, chunks=1)[::-1])
    with np.errstate(divide="raise"), pytest.raises(FloatingPointError):
        lazy.compute()


@pytest.mark.filterwarnings("error")
def test_a_complex_block_is_converted_only_if_it_is_real():
    x = da.arange(2.0)
    assert x.map_blocks(lambda block: np.sort(block) + 0j, dtype=float).compute().tolist() == [0, 1]
    with pytest.raises(TypeError, match="promised dtype"):
        x.map_blocks(lambda block: np.sort(block) * 1j, dtype=float).compute()


def test_the_error_for_a_delayed_object_shows_the_declared_shape():
    with pytest.raises(ValueError, match=r"should have the shape \(3,\)"):
        da.from_delayed(dask.delayed(np.ones)(2), (3,), float).compute()


@pytest.mark.slow
@pytest.mark.requires(package="distributed")
def test_dasks_client_refuses_the_same():
    import distributed  # noqa: PLC0415

    x = da.arange(4.0, chunks=2)
    options = {"n_workers": 1, "host": "127.0.0.1", "dashboard_address": None, "protocol": "tcp"}
    options["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
    with distributed.Client(processes=False, **options) as client:
        for compute in (
            dask.compute,
            lambda y: y.compute(engine=client),
            lambda y: client.compute(y).result(),
        ):
            with np.errstate(divide="raise"), pytest.raises(FloatingPointError):
                compute(1 / x)
            with pytest.raises(ValueError, match="should have the shape"):
                compute(x.map_blocks(lambda block: block[:1], dtype=float) + 1)
            with pytest.raises(TypeError, match="promised dtype"):
                compute(x.map_blocks(lambda block: block / 8, dtype=int))
