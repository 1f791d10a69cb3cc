"""Measures what it costs to give workers the program's current globals.

First a trivial joblib call in a program with few modules and with many: with named settings, the comparison and neither,
and with loky. One module has a start time and a large memo. Then a notebook's calls that read a large array.

    python benches/bench_settings.py [--modules 600] [--rounds 3] [--megabytes 1000]

Each measurement runs in a process of its own, and the contestants take turns. The figures are medians.

Needs: pip install joblib ipython numpy
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

MODULE = """
import dataclasses, logging, os, re

log = logging.getLogger(__name__)
NAME = "module {number}"
RATE = {number}
TIMEOUT = float(os.environ.get("SHOP_TIMEOUT", 5))
PATTERN = re.compile("[a-z]+{number}")
OPTIONS = {{"retries": 3, "hosts": ["a", "b"]}}

@dataclasses.dataclass
class Record:
    size: int = 1
    def double(self): return 2 * self.size

class Error(Exception): pass
""" + "".join(f"\ndef step_{index}(x): return x * RATE if x else OPTIONS['retries']\n" for index in range(10))

PROGRAM = """
import importlib, json, statistics, sys, time
import joblib, coterie.joblib

for number in range({modules}):
    importlib.import_module(f"shop.module_{{number}}")
import shop.module_0, shop.work

coterie.joblib.register()
shop.work.known.update((number, str(number)) for number in range(100_000))
times = []
with joblib.parallel_config(n_jobs=2, **json.loads(sys.argv[1])):
    for _ in range(21):
        start = time.perf_counter(), time.process_time()
        joblib.Parallel()(joblib.delayed(shop.work.step)(x) for x in (1, 2))
        times.append((time.perf_counter() - start[0], time.process_time() - start[1]))
print(json.dumps([times[0][0], *map(statistics.median, zip(*times[1:]))]))
"""

WORK = """
import time
from shop import module_0

STARTED = time.time()
known = {}

def step(x): return module_0.step_0(x)
"""

NOTEBOOK = """
import time, coterie, numpy
grid = numpy.ones(MEGABYTES * 125_000)
def read(at): return grid[at]
def show(name, call):
    start = time.perf_counter()
    call()
    print(f"{name:30}{(time.perf_counter() - start) * 1000:9.1f} ms")
with coterie.Pool(2) as pool:
    for name in ("first single call", "later single call"): show(name, lambda: pool.apply(read, [0]))
    for name in ("first map", "later map"): show(name, lambda: pool.map(read, [0, 1]))
    grid[7] = 2
    show("map after a change", lambda: pool.map(read, [0, 1]))
"""

CONTESTANTS = {
    "settings=False": {"backend": "coterie", "settings": False},
    "named": {"backend": "coterie", "settings": ["shop.module_0", "shop.module_1.RATE"]},
    "compared": {"backend": "coterie"},
    "loky": {"backend": "loky"},
}


def write_program(directory: Path, modules: int) -> None:
    """Write a package, and a script that imports all of it."""
    (directory / "shop").mkdir()
    (directory / "shop/__init__.py").touch()
    (directory / "shop/work.py").write_text(WORK)
    for number in range(modules):
        (directory / f"shop/module_{number}.py").write_text(MODULE.format(number=number))
    (directory / "program.py").write_text(PROGRAM.format(modules=modules))


def measure(directory: str, options: object) -> list[float]:
    """Return the seconds of the first call, and the wall time and the program's CPU time of a later one."""
    command = [sys.executable, "-W", "ignore", "program.py", json.dumps(options)]
    return json.loads(
        subprocess.run(command, cwd=directory, capture_output=True, check=True, timeout=600).stdout
    )


def compare_backends(modules: int, round_count: int) -> None:
    """Print the times of joblib calls, and how much longer a later one takes than with loky."""
    with tempfile.TemporaryDirectory() as directory:
        write_program(Path(directory), modules)
        rounds = [
            {name: measure(directory, options) for name, options in CONTESTANTS.items()}
            for _ in range(round_count)
        ]
    medians = {
        name: [*map(statistics.median, zip(*(each[name] for each in rounds), strict=True))]
        for name in CONTESTANTS
    }
    print(f"{f'modules: {modules}':15}{'first call':>12}{'later call':>12}{'its CPU':>12}{'over loky':>12}")
    for name, (first, wall, cpu) in medians.items():
        excess = wall - medians["loky"][1]
        print(f"{name:15}{first:10.2f} s{wall * 1000:9.1f} ms{cpu * 1000:9.1f} ms{excess * 1000:9.1f} ms")


def main() -> None:
    """Run all measurements."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--modules", type=int, default=600)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the notebook's array")
    arguments = parser.parse_args()
    for modules in (2, arguments.modules):
        compare_backends(modules, arguments.rounds)
    print(f"a notebook with an array of {arguments.megabytes} MB", flush=True)
    cell = f"MEGABYTES = {arguments.megabytes}{NOTEBOOK}"
    subprocess.run(
        [sys.executable, "-m", "IPython", "--HistoryManager.enabled=False", "-c", cell], check=True
    )


if __name__ == "__main__":
    main()
