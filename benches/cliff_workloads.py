"""The rows of `bench_cliffs.py`. The plain map has 20,000 ints, items of about 10 µs, and two forked workers."""

from __future__ import annotations

import dataclasses
import importlib
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

#: A function and its items.
Map = tuple[Callable[[Any], object], Sequence[Any]]

COUNT = 20_000
LABELS = [f"label-{number}" for number in range(20)]
TABLE = [float(number) for number in range(2000)]
FROZEN_TABLE = tuple(TABLE)


def report_process(seconds: float) -> int:
    time.sleep(seconds)
    return os.getpid()


def compute(microseconds: int) -> int:
    return sum(range(70 * microseconds))


def repeat_item(microseconds: int = 10, count: int = COUNT) -> Map:
    return compute, [microseconds] * count


def return_item(item: object) -> object:
    compute(10)
    return item


def look_up(table: list[float], number: int) -> float:
    return table[number % len(table)] + compute(10)


def look_up_pair(pair: tuple[list[float], int]) -> float:
    return look_up(*pair)


def list_labels(number: int) -> list[str]:
    return [LABELS[(number + word) % 20] for word in range(200)]


def with_table(number: int) -> dict[str, object]:
    return {"score": number + compute(10), "problem": TABLE}


def with_frozen_table(number: int) -> dict[str, object]:
    return {"score": number + compute(10), "problem": FROZEN_TABLE}


def send_arrays(size: int, count: int) -> Map:
    np = importlib.import_module("numpy")
    return np.sum, [np.ones(size // 8) for _ in range(count)]


def return_arrays(size: int, count: int) -> Map:
    return importlib.import_module("numpy").ones, [size // 8] * count


@dataclasses.dataclass(frozen=True, order=True)
class Order:
    number: int
    customer: str


def send_local_class(count: int) -> Map:
    @dataclasses.dataclass(frozen=True, order=True)
    class LocalOrder:
        number: int
        customer: str

    return return_item, [LocalOrder(number, "a") for number in range(count)]


class Workload(NamedTuple):
    make_map: Callable[[], Map] = repeat_item
    workers: int = 2
    start_method: str = "fork"
    #: How many pools run the map in a row. One result of each is kept.
    pools: int = 1
    is_busy: bool = False
    whole_chunks: bool = False
    peer: str = "multiprocessing"


WORKLOADS = {
    "the plain map": Workload(),
    "1 worker": Workload(workers=1),
    **{f"{count} workers": Workload(workers=count) for count in (8, 32, 128)},
    "128 workers, items of 1 µs": Workload(partial(repeat_item, 1, 200_000), workers=128),
    "items of 1 µs": Workload(partial(repeat_item, 1)),
    "items of 100 µs": Workload(partial(repeat_item, 100, 4000)),
    "items of 1 ms": Workload(partial(repeat_item, 1000, 400)),
    "items of 10 ms": Workload(partial(repeat_item, 10_000, 40)),
    "skewed: one item in 500 takes 10 ms": Workload(lambda: (compute, ([10] * 499 + [10_000]) * 24)),
    "skewed: the last items take 1 ms": Workload(lambda: (compute, [10] * 10_000 + [1000] * 200)),
    "100 items": Workload(partial(repeat_item, count=100)),
    "a million items of 1 µs": Workload(partial(repeat_item, 1, 1_000_000)),
    "small dicts in and out": Workload(
        lambda: (return_item, [{"id": n, "name": str(n)} for n in range(COUNT)])
    ),
    "texts of 10 kB in and out": Workload(lambda: (return_item, [f"{n:10000}" for n in range(5000)])),
    "arguments of 1 MB": Workload(partial(send_arrays, 1 << 20, 100)),
    "results of 1 MB": Workload(partial(return_arrays, 1 << 20, 100)),
    "arguments share a list": Workload(lambda: (look_up_pair, [(TABLE, n) for n in range(COUNT)])),
    "the function holds a list": Workload(lambda: (partial(look_up, TABLE), range(COUNT))),
    "results share labels": Workload(lambda: (list_labels, range(COUNT))),
    "results share a tuple": Workload(lambda: (with_frozen_table, range(COUNT))),
    "results share a list, with `whole_chunks`": Workload(
        lambda: (with_table, range(COUNT)), whole_chunks=True
    ),
    "a class by name": Workload(lambda: (return_item, [Order(n, "a") for n in range(COUNT)])),
    "a class by value": Workload(partial(send_local_class, COUNT), start_method="spawn", peer="loky"),
    "a class by value, 100 items": Workload(
        partial(send_local_class, 100), start_method="spawn", peer="loky"
    ),
    "spawned workers": Workload(start_method="spawn"),
    "200 pools in a row, results of 100 kB": Workload(partial(return_arrays, 100_000, 30), pools=200),
    "a busy machine": Workload(is_busy=True),
}
