"""Dask arrays whose chunks have a mask, a dtype or a shape that they do not declare."""

import pickle

import dask.array
import numpy as np
import pytest

import coterie.array as da

RAIN = np.ma.masked_equal([[1.0, -2.0, -999.0], [3.0, 4.0, 5.0]], -999.0)


def read():
    return dask.array.from_delayed(dask.delayed(RAIN.copy)(), RAIN.shape, float).rechunk(1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    """
    xp.abs(x) ; xp.abs(x).mean() ; 2 * xp.abs(x).T[1:] ; np.sqrt(xp.abs(x)) ; np.mean(xp.abs(x), axis=0) ; xp.modf(x)[1]
    xp.nanmean(x) ; xp.min(x) ; xp.sum(xp.abs(x)) ; xp.ones(3) + x ; xp.abs(x) - xp.flip(x) ; xp.flip(x) - xp.abs(x)
    xp.add(x, xp.flip(x)) ; xp.add(xp.flip(x), x) ; np.add(xp.flip(x), xp.abs(x)) ; xp.mean(x[x < 4])
    xp.ma.masked_greater(x, 4) ; xp.ma.getdata(x) ; xp.ma.filled(x) ; xp.ma.average(x, weights=np.arange(6).reshape(2, 3))
    """.strip()
    .replace("\n    ", " ; ")
    .split(" ; "),
)
def test_an_undeclared_mask_counts_as_in_numpy(program):
    lazy = eval(program, {"xp": da, "np": np, "x": read()})
    assert type(lazy) is da.Array
    assert lazy.compute().tolist() == eval(program, {"xp": np, "np": np, "x": RAIN}).tolist()


def test_each_way_to_compute_keeps_the_mask():
    y = da.abs(read())
    results = (
        y,
        y.persist(),
        y.compute(memory_limit="1 GB"),
        *da.compute(y),
        *dask.compute(y),
        y.to_dask_array().compute(),
    )
    assert [one.tolist() for one in results] == [abs(RAIN).tolist()] * len(results)
    assert float(y.sum()) == dask.compute(y.sum())[0] == 15


@pytest.mark.parametrize("function", [da.median, da.unique, da.sort])
def test_a_function_without_a_rule_for_masks_refuses_them(function):
    with pytest.raises(TypeError, match="masked arrays"):
        function(da.abs(read())).compute()


def test_later_assignments_do_not_change_a_repeated_call():
    factors = np.ones(3)
    y = da.abs(read())
    total = (y * factors).sum()
    factors[0] = 7
    y[0, 0] = 7
    assert total.compute() == 15
    with pytest.raises(TypeError, match="masked elements"):
        y.compute()


@pytest.mark.parametrize("function", [lambda block: block / 4, lambda block: block[:1]])
def test_an_input_with_another_dtype_or_shape_is_loaded(function):
    x = dask.array.arange(4, chunks=2).map_blocks(function, dtype=int)
    with pytest.warns(RuntimeWarning, match="is loaded"):
        assert da.mean(x).compute() == x.compute().mean()
    with pytest.raises(TypeError, match="Dask gave"):
        da.mean(x).compute(memory_limit="1 GB")


def test_recording_functions_can_be_pickled():
    functions = [getattr(module, name) for module in (da, da.ma, da.linalg) for name in module.__all__]
    for function in (*functions, da.Array.sum, da.Array.__add__):
        if hasattr(function, "__wrapped__"):
            assert pickle.loads(pickle.dumps(function)) is function
