"""Compares the time that bags and dask.bag take before any partition is computed.

    python benches/bench_bag_plans.py [--rounds 5] [--partitions 10000]

"build" calls the methods. "plan" also prepares the tasks as for a cluster: Dask optimizes and pickles its graph, and
Coterie plans and pickles its tasks. The contestants take turns in one process, and the figures are medians of CPU time.

Needs: pip install 'dask[bag]'
"""

from __future__ import annotations

import argparse
import gc
import operator
import statistics
import time
from collections.abc import Callable
from typing import Any

import cloudpickle  # type: ignore[import-untyped]
import dask
import dask.bag
import figures

import coterie.bag
from coterie._distributed.graph import calls
from coterie.bag._distributed import ClusterRun
from coterie.bag._lazy import expressions_of
from coterie.bag._sharing import plan_without_running

# Each program takes `dask.bag` or `coterie.bag`, and a number of partitions.
PROGRAMS: dict[str, Callable[[Any, int], Any]] = {
    "map, filter, sum": lambda m, n: m.range(n, npartitions=n).map(operator.neg).filter(bool).map(abs).sum(),
    "foldby": lambda m, n: m.from_sequence(range(n), npartitions=n).map(str).foldby(len, max),
}


def plan(lazy: Any) -> object:
    if isinstance(lazy, (dask.bag.Bag, dask.bag.Item)):
        return cloudpickle.dumps(dict(dask.optimize(lazy)[0].dask))  # type: ignore[attr-defined,no-untyped-call]
    return list(calls(ClusterRun.fixed_graph(plan_without_running(expressions_of(lazy))) or ()))


def measure(program: Callable[[Any, int], Any], module: Any, partitions: int) -> dict[str, float]:
    gc.collect()
    start = time.process_time()
    lazy = program(module, partitions)
    built = time.process_time()
    plan(lazy)
    return {"build": built - start, "build and plan": time.process_time() - start}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--partitions", type=int, default=10_000)
    args = parser.parse_args()
    for name, program in PROGRAMS.items():
        rounds = [
            [measure(program, module, args.partitions) for module in (dask.bag, coterie.bag)]
            for _ in range(args.rounds)
        ]
        for stage in ("build", "build and plan"):
            theirs, ours = ([one[stage] for one in column] for column in zip(*rounds, strict=True))
            figures.record(f"{name}: {stage}", "dask.bag", "s", theirs=theirs, ours=ours)
            medians = map(statistics.median, (theirs, ours))
            print(
                "{:36} dask.bag {:.3f} s, coterie {:.3f} s".format(f"{name}: {stage}", *medians), flush=True
            )


if __name__ == "__main__":
    main()
