"""Casts the columns of a data frame to the types in `meta=`, unless that would change a value."""

from __future__ import annotations

import cmath
import decimal
import numbers
import re
from collections.abc import Iterable
from typing import Any

# Matches a date of three numbers that does not start with a year of four digits.
_SHORT_DATE = re.compile(r"(?<![\d:./-])(\d\d?)([./ -])(\d\d?)\2(\d{4}|\d\d)(?![\d:])")
_MONTHS = 12
_DAYS = 31
# Matches a time without a date.
_TIME = re.compile(r"\s*\d\d?:[\d:.]+\s*[A-Za-z]*\s*([+-][\d:]+)?")
# Matches a time in whole seconds, written as in ISO 8601.
_ISO_TIME = re.compile(r"[12]\d{3}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d)?(Z|[+-]\d\d:\d\d)?)?")
# The first number that has the eight digits of 20240131.
_EIGHT_DIGITS = 10**7
_PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}


def cast_column(values: Any, dtype: Any) -> Any:
    """Return a pandas Series of objects with another type. Text may be parsed, and floats may be rounded."""
    import numpy as np
    import pandas as pd  # type: ignore[import-untyped,unused-ignore]  # optional

    target = pd.api.types.pandas_dtype(dtype)
    if pd.api.types.is_object_dtype(target):
        return values
    inferred = values.infer_objects()
    has_rounded = inferred.dtype.kind == "f" and pd.api.types.infer_dtype(values) != "floating"
    if inferred.dtype == target and not has_rounded:
        return inferred
    remedy = "convert the values with map() first, or give the column another type in meta="
    try:
        with np.errstate(all="ignore"):
            converted = (values if has_rounded and target.kind not in "mM" else inferred).astype(dtype)
    except (TypeError, ValueError, OverflowError) as error:
        error.add_note(f"This is in the column {values.name!r}: {remedy}.")
        raise
    if target.kind == "M" and not isinstance(target, pd.ArrowDtype) and _keeps_times(inferred, converted):
        return converted
    is_date = target.kind == "M" or isinstance(target, pd.PeriodDtype)
    if target.kind == "M" and (unit := re.search(r"\[([mun]s)\b", str(target))):
        check_unit(values.dropna(), unit[1], f"in the column {values.name!r}")
    rows = zip(
        values.tolist(), converted.tolist(), values.isna().tolist(), converted.isna().tolist(), strict=True
    )
    for old, new, was_missing, is_missing in rows:
        if is_date and isinstance(old, str) and _is_ambiguous(old):
            raise ValueError(
                f"in the column {values.name!r}, {old!r} can be read as two dates: parse it with datetime.strptime first"
            )
        if was_missing or is_missing:
            # Text such as "nan" and "NaT" spells a missing value.
            is_kept = was_missing == is_missing or (isinstance(old, str) and target.kind in "fcmM")
        else:
            is_kept = (
                _is_same_time(old, new, target.kind) if target.kind in "mM" else _is_same(old, new, target)
            )
        if not is_kept:
            raise ValueError(
                f"in the column {values.name!r}, {old!r} would become {new!r} as {target}: {remedy}"
            )
    return converted


def check_unit(values: Iterable[Any], unit: str, place: str) -> None:
    """Refuse large numbers that all become times in January 1970, as seconds do if they are read as milliseconds."""
    sizes: list[Any] = [abs(value) for value in values if isinstance(value, numbers.Real)]
    largest = max(sizes, default=0)
    if _EIGHT_DIGITS <= largest < _DAYS * 86400 * _PER_SECOND[unit]:
        raise ValueError(
            f"{place}, {largest!r} would be read as {unit} and become a time in January 1970: convert the numbers "
            "to datetimes with map() first"
        )


def _keeps_times(old: Any, new: Any) -> bool:
    """Return True if a column of times needs no check of each value, which is slow."""
    if old.dtype.kind == "M":
        return bool(new.astype(old.dtype).equals(old))
    return all(isinstance(value, str) and _ISO_TIME.fullmatch(value) for value in old.dropna().tolist())


def _is_ambiguous(date: str) -> bool:
    """Return whether the day of a date could also be its month or its year."""
    if not (match := _SHORT_DATE.search(date)):
        return False
    first, second, third = map(int, match.group(1, 3, 4))
    if first <= _MONTHS and second <= _MONTHS and first != second:
        return True
    return second <= _MONTHS and 0 < third <= _DAYS and first != third


def _is_same(old: Any, new: Any, dtype: Any) -> bool:
    if dtype.kind in "iu" and isinstance(old, (str, bytes)):
        return bool(decimal.Decimal(old if isinstance(old, str) else old.decode()) == new)
    if dtype.kind in "biu":
        return bool(old == new) or str(old).lower() == "true"
    if dtype.kind not in "fc":
        return dtype.kind != "S" or not isinstance(old, (str, bytes)) or len(old) == len(new)
    if cmath.isinf(new):
        return "inf" in str(old).lower()
    if isinstance(old, numbers.Integral):
        return bool(int(old) == new or (dtype.kind == "f" and dtype.itemsize < 8))
    return dtype.kind == "c" or not getattr(old, "imag", 0)


def _is_same_time(old: Any, new: Any, kind: str) -> bool:
    import pandas as pd

    # A duration of NumPy counts as a number, too.
    if isinstance(old, numbers.Real) and getattr(getattr(old, "dtype", None), "kind", "") != "m":
        return bool(old % 1 == 0)  # a count of the type's unit
    if kind == "m":
        return bool(pd.Timedelta(old) == new)
    before, after = pd.Timestamp(old), pd.Timestamp(new)
    # For a text without a date, pandas takes today. For one without a year, it takes the year 1.
    if isinstance(old, str) and (_TIME.fullmatch(old) or (before.year == 1 and "0001" not in old)):
        return False
    return bool(before == (after.tz_localize(None) if before.tz is None else after))
