"""Measures how small failing simulations become when they are shrunk, and how long that takes.

    python benches/bench_shrink.py [--ranges 4] [--patience 30] [--world replica|store|all]

This plants each bug in turn: Raft's bugs in simulations of a replica, and the replica's and the store's bugs
in simulations of a store. In each range of seeds, it takes the first simulation that shows the bug, and
shrinks it on one core. `examples/worlds.rs` prints the results: faults and seconds before and after, the time
that shrinking took, and the medians.

Targets: the median failure shrinks to at most 10 faults and 10 % of the run within 30 s, and is always the
same failure as before. We know of no other simulator that shrinks its failures, so there is no comparison.
"""

from __future__ import annotations

import argparse
import subprocess
from pathlib import Path

HERE = Path(__file__).resolve().parent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranges", type=int, default=4, help="failures of each planted bug")
    parser.add_argument("--patience", type=int, default=30, help="seconds for each failure at most")
    parser.add_argument("--world", choices=["replica", "store", "all"], default="all", help="whose bugs")
    chosen = parser.parse_args()
    run = [
        "cargo",
        "run",
        "--quiet",
        "--release",
        "--locked",
        "--example",
        "worlds",
        "--features",
        "mutants",
        "--",
    ]
    what = [
        "--mutants",
        "all",
        "--threads",
        "1",
        "--ranges",
        str(chosen.ranges),
        "--shrink",
        str(chosen.patience),
    ]
    worlds = ["replica", "store"] if chosen.world == "all" else [chosen.world]
    for world in worlds:
        print(f"bugs seen in worlds of a {world}", flush=True)
        subprocess.run([*run, *what, "--world", world], check=True, cwd=HERE.parent)


if __name__ == "__main__":
    main()
