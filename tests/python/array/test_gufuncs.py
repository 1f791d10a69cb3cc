"""`apply_gufunc`: core axes, and functions with several outputs."""

from __future__ import annotations

import numpy as np
import pytest

import coterie.array as da
from support.in_process_engine import InProcess


def test_a_gufunc_may_shorten_its_axis_and_arrays_that_do_not_fit_are_refused() -> None:
    a = np.arange(12.0).reshape(3, 4) ** 2
    actual = da.apply_gufunc(np.diff, "(i)->(i)", da.from_array(a, chunks=2), output_sizes={"i": 3})
    np.testing.assert_array_equal(actual.compute(), np.diff(a))
    with pytest.raises(ValueError, match=r"different lengths in arrays: \[3, 4\]"):
        da.blockwise(np.add, "i", da.ones(3), "i", da.ones(4), "i", dtype=float)


def test_a_vectorized_function_takes_keyword_arguments() -> None:
    actual = da.apply_gufunc(
        lambda p, times: p.sum() * times, "(i)->()", np.ones((2, 3)), vectorize=True, times=2
    )
    assert actual.compute().tolist() == [6, 6]


@pytest.mark.slow
@pytest.mark.parametrize("engine", [None, InProcess()], ids=["here", "cluster"])
@pytest.mark.parametrize("dtype", ["f4", "i1", "c16", "U3", "M8[s]", ">i4", object, str])
@pytest.mark.parametrize("chunks", [(3, 4, -1), -1])
def test_a_generalized_ufunc_runs_once_for_all_outputs(dtype, chunks, engine, tmp_path):
    elements = np.arange(7 * 5 * 3).reshape(7, 5, 3)

    def several(a):
        (tmp_path / str(a.flat[0])).touch(exist_ok=False)
        return a.sum(-1) > 99, a[..., ::-1].astype(dtype), a[..., :, None] * a[..., None, :]

    x = da.from_array(elements, chunks)
    outputs = da.apply_gufunc(several, "(i)->(),(i),(i,i)", x, output_dtypes=(bool, dtype, int))
    computed = da.compute(*outputs, engine=engine)
    (tmp_path / "0").unlink()
    for actual, wanted in zip(computed, several(elements), strict=True):
        assert actual.tolist() == wanted.tolist()


def test_a_wrong_output_raises_only_if_it_is_used():
    def several(a):
        return a.sum(-1), a.mean(-1), a

    x = da.arange(6, chunks=2).reshape(3, 2)
    total, mean, flat = da.apply_gufunc(several, "(i)->(),(),()", x, output_dtypes=(int, int, int))
    assert total.compute().tolist() == [1, 5, 9]
    with pytest.raises(TypeError, match="several gave elements of dtype float64"):
        mean.compute()
    with pytest.raises(ValueError, match="several gave an array of shape"):
        flat.compute()
