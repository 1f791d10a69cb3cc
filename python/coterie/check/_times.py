"""The times of a history: numbers and dates, also as spreadsheets and scripts write them."""

from __future__ import annotations

import re
from datetime import datetime
from decimal import Decimal
from typing import Any

from coterie.exceptions import ConfigError

NUMBER = re.compile(r"[+-]?(?=[.,]?\d)\d*(?:([.,])\d*)?(?:[eE][+-]?\d+)?")
# A number whose marks may separate thousands.
THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:[.,]\d{3})+")
DATE = re.compile(r"(\d{1,2})\.(\d{1,2})\.(\d{4})(?:\s+(\d{1,2}:\d{2}(?::\d{2}(?:[.,]\d+)?)?))?")


def ranked(starts: list[Any], ends: list[Any]) -> tuple[list[Any], list[Any]]:
    """Return numeric times as they are, and all other times (datetimes, fractions, strings) as their ranks."""
    # The checker needs only the order of the times, and its Rust code accepts only numbers.
    if all(time is None or isinstance(time, int | float) for time in starts + ends):
        return starts, ends
    parser = TimeParser()

    def parsed(time: Any) -> Any:
        if not isinstance(time, str):
            return None if time is None else (time, "")
        return (parser.read(time.strip()), below_microseconds(time)) if time.strip() else None

    try:
        starts, ends = [*map(parsed, starts)], [*map(parsed, ends)]
    except ValueError as error:
        raise ConfigError(str(error)) from None
    # In a program's own strings, a point is always a decimal mark.
    if "," in parser.seen:
        parser.check()
    try:
        ranks = {time: rank for rank, time in enumerate(sorted({*starts, *ends} - {None}))}
    except TypeError as error:
        raise ConfigError(f"the times cannot be compared with each other: {error}") from error
    return [*map(ranks.get, starts)], [*map(ranks.get, ends)]


def below_microseconds(time: str) -> str:
    """Return the digits of a date that a `datetime` cannot hold. They sort as text."""
    digits = re.search(r":\d\d[.,]\d{6}(\d+)", time)
    return digits[1].rstrip("0") if digits else ""


class TimeParser:
    """Parses the times of one table, which must all use the same number format."""

    def __init__(self) -> None:
        # Maps each number format to the first cell that used it. The formats are "whole" (12), "decimal" (1,2)
        # and "thousands" (1,200, which is ambiguous). The keys "," and "." map to the first cell with that mark.
        self.seen: dict[str, str] = {}

    def read(self, cell: str) -> Decimal | datetime:
        if not (number := NUMBER.fullmatch(cell)):
            return _date(cell)
        # Use a `Decimal`, because a float would round a nanosecond timestamp, which could make operations overlap.
        value = Decimal(cell.replace(",", "."))
        # Spreadsheets save a long number as 1.7E+18, without its last digits.
        if value and int(value.as_tuple().exponent) > 0:
            raise ValueError(f"{cell!r} was rounded; save the times as numbers with all their digits")
        forms = (
            ["thousands" if THOUSANDS.fullmatch(cell) else "decimal", number[1]] if number[1] else ["whole"]
        )
        for form in forms:
            self.seen.setdefault(form, cell)
        if {",", "."} <= set(self.seen):
            raise ValueError(f"{cell!r} has a different decimal mark from the times before it")
        return value

    def check(self) -> None:
        """Raise an error if it is ambiguous whether "," or "." is a decimal mark or a thousands separator."""
        if {"whole", "thousands"} <= set(self.seen) and "decimal" not in self.seen:
            cell = self.seen["thousands"]
            raise ConfigError(
                f"the time {cell!r} may mean {cell[:-4] + cell[-3:]} or {cell[:-4]}.{cell[-3:]}; save the times without"
                f" separators of thousands, and with the same number of decimals: {self.seen['whole']}{cell[-4]}000"
            )


def _date(cell: str) -> datetime:
    written = cell
    try:
        if date := DATE.fullmatch(cell):
            day, month, year, clock = date.groups(default="0:00")
            hour, rest = clock.replace(",", ".").split(":", 1)
            cell = f"{year}-{month:0>2}-{day:0>2}T{hour:0>2}:{rest}"
        return datetime.fromisoformat(cell)
    except ValueError:
        raise ValueError(
            f"{written!r} is not a time; write a number, or a date such as 2026-01-31 12:00:00.5 or 31.01.2026 12:00:00"
        ) from None
