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


@pytest.mark.parametrize("name", ["sum", "mean", "cumsum", "nansum", "nancumsum"])
def test_a_dtype_converts_time_spans(name):
    hours = np.array([1, 2, 3], "m8[h]")
    for dtype in ("i8", "m8[s]"):
        actual = getattr(da, name)(da.from_array(hours, 2), dtype=dtype)
        np.testing.assert_array_equal(actual, getattr(np, name)(hours.astype(dtype)))


def test_a_position_to_insert_at_may_be_a_whole_float():
    assert da.insert(da.arange(2), 1.0, 7).tolist() == [0, 7, 1]


@pytest.mark.parametrize(
    "expression",
    """
    np.sum(spans[:1, ::2], dtype="m8") ; np.append(single, 1.5) ; np.take(single, [True, False])
    np.concatenate([single, 1.5], axis=None) ; np.concatenate([small, 1000], axis=None)
    np.clip(small, 1.5, np.float32(2)) ; np.clip(small, 1000, 2.5e3) ; np.clip(unsigned, np.int8(1), np.float16(2))
    np.select([small > 1], [small], 1000) ; np.select([small > 1], [-1], unsigned)
    np.insert(single, np.array([False, True, True]), [7, 8]) ; np.insert(single, small > 1, 0) ; np.insert(single, [1.5], 0)
    small.__setitem__(0, np.int64(1000)) ; small.__setitem__(slice(2), np.float64("nan"))
    """.strip()
    .replace("\n    ", " ; ")
    .split(" ; "),
)
def test_scalars_and_masks_follow_the_rules_of_numpy(expression):
    assert_as_in_numpy(expression)


@pytest.mark.parametrize(
    "call",
    [
        "arange(0, 1, np.inf)",
        "arange(0, -1, np.inf)",
        "linspace(np.inf, np.inf, 3)",
        "linspace(0, 5e-324, 4)",
    ],
)
@pytest.mark.filterwarnings("ignore")
def test_ranges_with_extreme_arguments_are_those_of_numpy(call):
    np.testing.assert_array_equal(eval(f"da.{call}").compute(), eval(f"np.{call}"), strict=True)


@pytest.mark.skipif(not hasattr(np, "minmax"), reason="needs NumPy 2.6")
def test_minmax_is_lazy_and_takes_out():
    x = da.arange(6.0, chunks=2).reshape(2, 3)
    least, greatest = np.minmax(x, axis=0, initial=(1, 4))
    assert [one.tolist() for one in da.compute(least, greatest)] == [[0, 1, 1], [4, 4, 5]]
    assert isinstance(least, da.Array)
    out = np.zeros(2), np.zeros(2)
    np.minmax(x, 1, out)
    assert np.array(out).tolist() == [[0, 3], [2, 5]]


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
