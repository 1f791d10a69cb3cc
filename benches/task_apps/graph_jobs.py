"""The jobs of `bench_graphs.py`.

Each module `graphs_NAME` gives them to one library. It has a function for each graph, which takes the number of jobs,
enqueues them, and returns the final result. A chain increments 0 again and again, and a join adds up squares.
"""

import logging
import os
import time
from collections.abc import Callable

SLOTS = int(os.environ.get("BENCH_SLOTS", "1"))

logging.disable(logging.INFO)  # some libraries would log each job


def increment(number: int) -> int:
    return number + 1


def square(number: int) -> int:
    return number * number


def total(numbers: list[int]) -> int:
    return sum(numbers)


def time_graph(graph: Callable[[int], int], count: int) -> None:
    """Print a graph's result and its seconds. A small one comes first, so that the caller is connected."""
    graph(4 * SLOTS)
    start = time.perf_counter()
    result = graph(count)
    print(result, time.perf_counter() - start)
