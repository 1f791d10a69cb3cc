"""The objects that bench_pool.py maps. Each function makes the item with a given number."""

from __future__ import annotations

import dataclasses
import datetime as dt
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np


@dataclasses.dataclass
class Order:
    number: int
    price: float
    customer: str


class Point(NamedTuple):
    x: float
    y: float


def record(number: int) -> dict[str, Any]:
    customer = {"name": f"customer {number}", "since": dt.date(2026, 1, 1 + number % 31)}
    return {"id": number, "customer": customer, "lines": [{"item": number, "count": 2}]}


_TABLE = np.ones((1000, 16))
OBJECTS: dict[str, Callable[[int], Any]] = {
    "dataclasses": lambda number: Order(number, 9.5, f"customer {number}"),
    "named tuples": lambda number: Point(number / 2, number / 3),
    "array rows": lambda number: _TABLE[number % len(_TABLE)],
    "NumPy scalars": np.float64,
    "paths": lambda number: Path("photos", str(number % 100), f"{number}.jpg"),
    "nested records": record,
}
