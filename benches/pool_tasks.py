"""The tasks of bench_pool.py: functions that every worker can import."""

from __future__ import annotations

import time
from typing import Any

import numpy as np

_made: dict[int, Any] = {}


def square(x: int) -> int:
    return x * x


def given(item: Any) -> Any:
    return item


def first(array: Any) -> float:
    return float(array[0])


def at(array: Any, place: int) -> float:
    return float(array[place])


def look(table: Any, key: Any) -> Any:
    return table[key]


def column_sum(frame: Any, number: int) -> float:
    return float(frame[f"c{number % 20}"].iloc[::1000].sum())


def length(proxy: Any, _: int) -> int:
    return len(proxy)


class Model:
    """A large object whose method is called."""

    def __init__(self, weights: Any) -> None:
        self.weights = weights

    def at(self, place: int) -> float:
        return float(self.weights[place])


def plus_one(array: Any) -> Any:
    return array + 1.0


def same(length: int) -> Any:
    """Return the same array each time, so that only its transport is measured."""
    if length not in _made:
        _made[length] = np.ones(length // 8)
    return _made[length]


def fresh(length: int) -> Any:
    return np.full(length // 8, 1.5)


def sleep(seconds: float) -> float:
    time.sleep(seconds)
    return seconds
