"""Measures a trivial joblib call in a program with many modules: with named settings, the comparison and neither, and with loky.

    python benches/bench_settings.py [--modules 600] [--rounds 3]

Each measurement runs in a process of its own, and the contestants take turns. The figures are medians.

Needs: pip install joblib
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
import shop.module_0

coterie.joblib.register()
times = []
with joblib.parallel_config(n_jobs=2, **json.loads(sys.argv[1])):
    for _ in range(21):
        start = time.perf_counter(), time.process_time()
        joblib.Parallel()(joblib.delayed(shop.module_0.step_0)(x) for x in (1, 2))
        times.append((time.perf_counter() - start[0], time.process_time() - start[1]))
print(json.dumps([times[0][0], *map(statistics.median, zip(*times[1:]))]))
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
    for number in range(modules):
        (directory / f"shop/module_{number}.py").write_text(MODULE.format(number=number))
    (directory / "program.py").write_text(PROGRAM.format(modules=modules))


def measure(directory: str, options: object) -> list[float]:
    """Return the seconds of the first call, and the wall time and the program's CPU time of a later one."""
    command = [sys.executable, "-W", "ignore", "program.py", json.dumps(options)]
    return json.loads(
        subprocess.run(command, cwd=directory, capture_output=True, check=True, timeout=600).stdout
    )


def main() -> None:
    """Print the times, and their ratios to ``settings=False``."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--modules", type=int, default=600)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        write_program(Path(directory), arguments.modules)
        rounds = [
            {name: measure(directory, options) for name, options in CONTESTANTS.items()}
            for _ in range(arguments.rounds)
        ]
    medians = {
        name: [*map(statistics.median, zip(*(each[name] for each in rounds), strict=True))]
        for name in CONTESTANTS
    }
    print(f"{'':15}{'first call':>12}{'later call':>12}{'its CPU':>12}{'ratio':>8}")
    for name, (first, wall, cpu) in medians.items():
        ratio = wall / medians["settings=False"][1]
        print(f"{name:15}{first:10.2f} s{wall * 1000:9.1f} ms{cpu * 1000:9.1f} ms{ratio:8.2f}")


if __name__ == "__main__":
    main()
