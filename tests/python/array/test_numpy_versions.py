"""Where NumPy's versions differ, arrays give the result or the error of the installed one."""

from __future__ import annotations

import warnings

import numpy as np
import pytest

import coterie.array as da

DATES = np.array(
    [["2020-01-05", "NaT", "2020-01-01"], ["NaT", "NaT", "NaT"], ["NaT", "2020-03-01", "2020-01-02"]], "M8[D]"
)
ARRAYS = {
    "dates": DATES,
    "spans": DATES - DATES[0, 0],
    "small": np.array([1, 2, 3], np.int8),
    "unsigned": np.array([1, 2, 3], np.uint8),
    "large": np.array([4, 5, 6]),
    "single": np.array([1, 2, 3], np.float32),
}


def outcome(expression, convert):
    names = {name: convert(array) for name, array in ARRAYS.items()}
    with warnings.catch_warnings(action="ignore"):
        try:
            result = np.asarray(eval(expression, {"np": np, **names}))
        except (OverflowError, TypeError, ValueError) as error:
            return type(error)
    return result.dtype, result.tolist()


def assert_as_in_numpy(expression):
    assert outcome(expression, lambda array: da.from_array(array, 2)) == outcome(expression, np.asarray)


@pytest.mark.parametrize("name", ["sum", "mean", "min", "max", "argmin", "argmax", "cumsum"])
@pytest.mark.parametrize("array", ["dates", "spans"])
def test_functions_that_skip_nan_treat_nat_as_numpy_does(name, array):
    for arguments in ["", ", axis=0", ", axis=1", "[::2], axis=1", "[::2], axis=0", "[1]"]:
        assert_as_in_numpy(f"np.nan{name}({array}{arguments})")


def test_a_cumulative_sum_skips_nat_before_it_converts_time_spans():
    spans = ARRAYS["spans"]
    actual = da.nancumsum(da.from_array(spans, 2), dtype=np.int64).compute()
    np.testing.assert_array_equal(actual[:2], np.nancumsum(spans).astype(np.int64)[:2])


@pytest.mark.parametrize(
    "expression",
    [
        "np.where(small > 1, small, 1000)",
        "np.where(small > 1, -1, unsigned)",
        "np.where(small > 1, 2**63, 1)",
        "np.where(small > 1, single, 2**70)",
        "np.where(small > 1, small, 127)",
        "np.choose(small % 2, [small, 1000])",
        "np.select([small > 2], [unsigned], -1)",
        "np.select([small > 2, small < 2], [large, small], 1000)",
        "np.select([small > 2, small < 2], [large / 2, single], 0.1)",
        "np.select([small > 2, small < 2], [large, 1000], small)",
    ],
)
def test_a_python_number_is_converted_as_numpy_does(expression):
    assert_as_in_numpy(expression)


@pytest.mark.parametrize("number", [-1, 300, 0.1])
def test_the_masked_where_widens_the_dtype_for_a_python_number(number):
    small = ARRAYS["small"]
    actual = da.ma.where(small > 1, da.from_array(small, 2), number).compute()
    np.testing.assert_array_equal(actual, np.ma.where(small > 1, small, number), strict=True)
