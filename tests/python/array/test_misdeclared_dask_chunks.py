"""Dask arrays whose chunks have a mask, a dtype or a shape that they do not declare."""

import inspect
import pickle

import dask.array
import numpy as np
import pytest

import coterie.array as da

RAIN = np.ma.masked_equal([[1.0, -2.0, -999.0], [3.0, 4.0, 5.0]], -999.0)


def read():
    return dask.array.from_delayed(dask.delayed(RAIN.copy)(), RAIN.shape, float).rechunk(1)


@pytest.mark.parametrize("function", [da.abs, da.nanmean, da.median, da.from_dask])
def test_an_undeclared_mask_is_refused(function):
    with pytest.raises(TypeError, match=r"x\.map_blocks\(np\.ma\.asarray\)"):
        function(read()).compute()


def test_the_remedy_declares_the_mask():
    assert da.mean(read().map_blocks(np.ma.asarray)).compute() == RAIN.mean()


@pytest.mark.parametrize("compute", [da.compute, dask.compute])
@pytest.mark.parametrize(
    ("function", "error"), [(lambda block: block / 4, TypeError), (lambda block: block[:1], ValueError)]
)
def test_an_input_with_another_dtype_or_shape_is_refused(function, error, compute):
    x = dask.array.arange(4, chunks=2).map_blocks(function, dtype=int)
    with pytest.raises(error, match="Dask gave"):
        compute(da.mean(x))


def test_public_functions_can_be_pickled():
    functions = [getattr(module, name) for module in (da, da.ma, da.linalg) for name in module.__all__]
    for function in filter(
        inspect.isfunction, (*functions, da.Array.sum, da.Array.__add__, da.Array.__pow__)
    ):
        assert pickle.loads(pickle.dumps(function)) is function
