"""`to_dataframe(meta=)` keeps each value, or raises."""

from __future__ import annotations

import datetime as dt

import numpy as np
import pandas as pd
import pytest

from coterie import bag

BIG = 2**53 + 1


def cast(values, dtype):
    rows = bag.from_sequence([{"a": value, "b": 0} for value in values], npartitions=1)
    return rows.to_dataframe(meta={"a": dtype}).compute(scheduler="sync")


@pytest.mark.parametrize(
    ("values", "dtype"),
    [
        (["False"], bool),
        ([True, None], bool),
        ([2], bool),
        ([1.7], int),
        ([300], "int8"),
        (["300"], "int8"),
        ([-1], "uint64"),
        ([BIG, 0.5], float),
        ([1e300], "float32"),
        (["01/02/2024"], "datetime64[ns]"),
        (["13.02.2024", "1.2.2024 10:00"], "datetime64[ns]"),
        (["01/02/2024"], "period[D]"),
        (["24/01/31"], "datetime64[ns]"),
        ([20240131], "datetime64[ns]"),
        ([1.7e9, None], "datetime64[ms, UTC]"),
        (["12:30"], "datetime64[ns]"),
        (["2024-01-02 10:00:00", "2024-01-02 10:00:00.5"], "datetime64[s]"),
        (["Jan 5 10:00:00"], "datetime64[s]"),
        (["abcdef"], "S3"),
        ([pd.Timestamp("2024-01-02 10:00:00.5")], "datetime64[s]"),
        ([dt.timedelta(seconds=1.5)], "timedelta64[s]"),
        pytest.param(
            ["c"], pd.CategoricalDtype(["a"]), marks=pytest.mark.filterwarnings("ignore:Constructing")
        ),
    ],
)
def test_a_cast_that_changes_a_value_is_refused(values, dtype):
    with pytest.raises((ValueError, OverflowError), match="in the column 'a'"):
        cast(values, dtype)


@pytest.mark.parametrize(
    ("values", "dtype", "expected"),
    [
        ([0, 1], bool, [False, True]),
        ([True, None], "boolean", [True, None]),
        (["12", 2.0], int, [12, 2]),
        ([BIG, None], "Int64", [BIG, None]),
        (["1.5", "nan", "inf", None, 2], float, [1.5, None, np.inf, None, 2]),
        ([0.1, BIG], "float32", [0.1, BIG]),
        ([1, 2.5], str, ["1", "2.5"]),
        (["a", None], "category", ["a", None]),
        ([[1], None], object, [[1], None]),
        (["2024-01-02", None], "datetime64[ns]", [pd.Timestamp(2024, 1, 2), None]),
        (["12/31/2024"], "datetime64[s]", [pd.Timestamp(2024, 12, 31)]),
        (["2024-01-02T10:00+01:00"], "datetime64[ns, UTC]", [dt.datetime(2024, 1, 2, 9, tzinfo=dt.UTC)]),
        ([dt.date(2024, 1, 2)], "datetime64[ns]", [pd.Timestamp(2024, 1, 2)]),
        (["True"], bool, [True]),
        ([86_400_000, 10**12], "datetime64[ms]", [pd.Timestamp(1970, 1, 2), pd.Timestamp(10**18)]),
        ([60], "datetime64[s]", [pd.Timestamp(1970, 1, 1, 0, 1)]),
    ],
)
def test_other_casts_and_the_selection_of_columns_work(values, dtype, expected):
    pd.testing.assert_frame_equal(cast(values, dtype), pd.Series(expected, dtype=dtype).to_frame("a"))
