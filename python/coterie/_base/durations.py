"""Durations. Users pass seconds or a `timedelta`; inside the package, a duration is a number of seconds."""

from __future__ import annotations

from datetime import timedelta
from typing import TypeVar

_T = TypeVar("_T")


def in_seconds(value: _T | timedelta) -> _T | float:
    """Return the seconds of a `timedelta`, and any other value as it is, for the caller to check."""
    return value.total_seconds() if isinstance(value, timedelta) else value


def store_in_seconds(record: object, *fields: str) -> None:
    """Replace each `timedelta` in these fields of a frozen dataclass with its seconds. Skip fields that it lacks."""
    for field in fields:
        if isinstance(value := getattr(record, field, None), timedelta):
            object.__setattr__(record, field, value.total_seconds())
