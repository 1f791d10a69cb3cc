"""Measures the linearizability checker: against porcupine, and on histories that write each value once.

    python benches/bench_judge.py [--histories FOLDER] [--porcupine FOLDER] [--rounds 41]

The histories are Jepsen's public ones of etcd (`etcd_*.log`), as porcupine ships them in `test_data/jepsen`.
Both sides check a history that is already parsed, and only the verdict is timed: Coterie looks for the
smallest conflict only on request, and porcupine does not look for it.

With Go and a checkout of porcupine (`--porcupine`, or the variable PORCUPINE), porcupine checks the same
histories in this run, with its own model and parser. Otherwise its times come from the table below.

Targets: five times as fast as porcupine at the median, three times at the worst history, and slower at none;
100,000 operations that write each value once in less than a second.
"""

from __future__ import annotations

import argparse
import os
import random
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from coterie import check

# Microseconds per history with porcupine 55508eb (2026-06-26): the minimum of 41 runs (11 for the slow
# histories) with GOMAXPROCS=1 and 2, Go 1.19.8, on 2 shared cores of the machine on which the other figures
# were measured, 2026-11-28. The figure for etcd_002 comes from an earlier, quieter measurement with Go
# 1.26.10.
PORCUPINE = {
    "etcd_000": 128.2, "etcd_002": 121_000.0, "etcd_004": 42.0, "etcd_006": 82.7, "etcd_008": 39.6, "etcd_010": 35.5,
    "etcd_012": 35.8, "etcd_014": 30.1, "etcd_016": 28.6, "etcd_018": 250.9, "etcd_020": 58.6, "etcd_022": 33.1,
    "etcd_024": 54.3, "etcd_026": 44.5, "etcd_028": 50.9, "etcd_030": 33.2, "etcd_032": 38.0, "etcd_034": 38.7,
    "etcd_036": 34.3, "etcd_038": 45.1, "etcd_040": 7488.4, "etcd_042": 50.9, "etcd_044": 133.7, "etcd_046": 30.6,
    "etcd_048": 61.7, "etcd_050": 27.0, "etcd_052": 43.9, "etcd_054": 40.6, "etcd_056": 117.4, "etcd_058": 70.6,
    "etcd_060": 61.4, "etcd_062": 25.8, "etcd_064": 30.9, "etcd_066": 47.4, "etcd_068": 38.3, "etcd_070": 29.7,
    "etcd_072": 34.3, "etcd_074": 29.6, "etcd_076": 77.7, "etcd_078": 35.0, "etcd_080": 5650.5, "etcd_082": 53.4,
    "etcd_084": 51.8, "etcd_086": 34.8, "etcd_088": 38.8, "etcd_090": 28.2, "etcd_092": 40.4, "etcd_094": 31.1,
    "etcd_096": 55.3, "etcd_098": 525.3, "etcd_100": 50.6, "etcd_102": 42.2,
}  # fmt: skip

# This file is put beside porcupine's own tests, because it uses their parser and model.
GO = """package porcupine

import (
	"fmt"
	"os"
	"path/filepath"
	"sort"
	"testing"
	"time"
)

func TestCoterieTimes(t *testing.T) {
	files, _ := filepath.Glob(filepath.Join(os.Getenv("HISTORIES"), "etcd_*.log"))
	for _, file := range files {
		events := parseJepsenLog(file)
		var times []float64
		for run := 0; run < 21; run++ {
			begun := time.Now()
			CheckEvents(etcdModel, events)
			took := time.Since(begun).Seconds()
			times = append(times, took)
			if took > 0.02 && run >= 4 {
				break
			}
		}
		sort.Float64s(times)
		fmt.Printf("TIME %s %.3f\\n", filepath.Base(file), times[len(times)/2]*1e6)
	}
}
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--histories", type=Path, default=os.environ.get("COTERIE_HISTORIES", "histories"))
    parser.add_argument("--porcupine", type=Path, default=os.environ.get("PORCUPINE"))
    parser.add_argument("--rounds", type=int, default=41)
    chosen = parser.parse_args()

    files = sorted(chosen.histories.glob("etcd_*.log"))
    if files:
        against_porcupine(files, chosen.porcupine, chosen.rounds)
    else:
        print(f"no etcd_*.log in {chosen.histories}: --histories says where they are; nothing compared")
    unique_values()


def against_porcupine(files: list[Path], porcupine: Path | None, rounds: int) -> None:
    if porcupine is not None and shutil.which("go"):
        theirs = measured(porcupine, files[0].parent)
        source = "measured now"
    else:
        theirs = PORCUPINE
        source = "as recorded"
    ours: dict[str, float] = {}
    ratios: dict[str, float] = {}
    for file in files:
        history = check.History.from_jepsen(file)
        if not history:
            continue
        times = []
        for _ in range(rounds):
            begun = time.perf_counter()
            check.linearizable(history, "cas-register")
            times.append(time.perf_counter() - begun)
        ours[file.stem] = median(times) * 1e6
        if file.stem in theirs:
            ratios[file.stem] = theirs[file.stem] / ours[file.stem]
    slowest = max(ours, key=ours.__getitem__)
    least = min(ratios, key=ratios.__getitem__)
    hardest = max(ratios, key=theirs.__getitem__)
    print(f"{len(ratios)} histories of etcd, porcupine {source}:")
    print(
        f"  median          {median(ours.values()):10.1f} µs, porcupine {median(theirs[name] for name in ratios):10.1f} µs"
    )
    print(f"  median ratio    {median(ratios.values()):10.1f} ×")
    print(f"  least ratio     {ratios[least]:10.1f} × ({least})")
    print(
        f"  porcupine's worst {ratios[hardest]:8.0f} × ({hardest}: {ours[hardest]:.1f} µs, porcupine {theirs[hardest]:,.0f} µs)"
    )
    print(f"  slowest here    {ours[slowest]:10.1f} µs ({slowest})")
    print(
        f"  sum             {sum(ours.values()) / 1e3:10.2f} ms, porcupine {sum(theirs[name] for name in ratios) / 1e3:.0f} ms"
    )


def measured(porcupine: Path, histories: Path) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / "porcupine"
        shutil.copytree(porcupine, copy, ignore=shutil.ignore_patterns(".git"))
        (copy / "coterie_times_test.go").write_text(GO)
        command = ["go", "test", "-count=1", "-v", "-run", "TestCoterieTimes", "."]
        environment = {**os.environ, "HISTORIES": str(histories.resolve())}
        said = subprocess.run(command, cwd=copy, env=environment, check=True, capture_output=True, text=True)
    return {name: float(time) for name, time in re.findall(r"TIME (\S+)\.log ([\d.]+)", said.stdout)}


COUNT = 100_000


def unique_values() -> None:
    """Check histories of eight clients of a linearizable object. Each operation overlaps a few others."""
    print(f"\n{COUNT:,} operations whose values are written once (8 clients):")
    for name, model, make in (
        ("register", "register", registers(keys=None)),
        ("key-value, 100 keys", "key-value", registers(keys=100)),
        ("queue", "queue", queue),
        ("set, reads of all", "set", growing(set)),
        ("list, reads of all", "list", growing(list)),
        ("counter, untold", "counter", counter(told=False)),
        ("counter, told", "counter", counter(told=True)),
    ):
        columns = recorded(make)
        begun = time.perf_counter()
        history = check.History(columns)
        parsed = time.perf_counter() - begun
        begun = time.perf_counter()
        verdict = check.linearizable(history, model)
        judged = time.perf_counter() - begun
        if not verdict.is_linearizable:
            raise SystemExit(f"{name}: {verdict}")
        print(
            f"  {name:22} {judged * 1e3:8.1f} ms (and {parsed * 1e3:.0f} ms to take it from columns)",
            flush=True,
        )


Step = tuple[str, object, object, object]


def recorded(make: Callable[[random.Random, int], Step]) -> dict[str, list[object]]:
    """Return a history in which each operation starts shortly before its effect and ends shortly after."""
    drawn = random.Random(7)
    columns: dict[str, list[object]] = {
        name: [] for name in ("process", "operation", "value", "result", "start", "end", "key")
    }
    for number in range(COUNT):
        operation, value, result, key = make(drawn, number)
        row = (
            number % 8,
            operation,
            value,
            result,
            10 * number - drawn.randrange(35),
            10 * number + drawn.randrange(35),
            key,
        )
        for column, cell in zip(columns.values(), row, strict=True):
            column.append(cell)
    return columns


def registers(keys: int | None) -> Callable[[random.Random, int], Step]:
    now: dict[object, object] = {}

    def step(drawn: random.Random, number: int) -> Step:
        key = None if keys is None else drawn.randrange(keys)
        if drawn.random() < 0.5:
            return "get", None, now.get(key), key
        now[key] = number
        return "put", number, None, key

    return step


def queue(drawn: random.Random, number: int, *, state: list[int] = [], first: list[int] = [0]) -> Step:  # noqa: B006
    if drawn.random() < 0.5:
        state.append(number)
        return "enqueue", number, None, None
    if first[0] == len(state):
        return "dequeue", None, None, None
    first[0] += 1
    return "dequeue", None, state[first[0] - 1], None


def growing(kind: type[set[int] | list[int]]) -> Callable[[random.Random, int], Step]:
    items: list[int] = []

    def step(_: random.Random, number: int) -> Step:
        # The cost of a read grows with the number of items that it sees, so reads are rare.
        if number % 5_000 == 4_999:
            return "read", None, kind(items), None
        items.append(number)
        return ("add" if kind is set else "append"), number, None, None

    return step


def counter(*, told: bool) -> Callable[[random.Random, int], Step]:
    now = 0

    def step(drawn: random.Random, _: int) -> Step:
        nonlocal now
        if drawn.random() < 0.3:
            return "read", None, now, None
        now += 1
        return "add", 1, now if told else None, None

    return step


if __name__ == "__main__":
    main()
