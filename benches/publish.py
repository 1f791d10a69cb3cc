"""Runs the comparisons with other tools, and writes the tables of the docs and the README, and a chart of the latter.

    python benches/publish.py [--resume] [TABLE…]

Nothing is written unless all benchmarks succeed. Their measurements are kept in `target/figures`, and `--resume`
continues an interrupted run. If tables are named, all other figures stay as they are, as does the README.
In a page, a table stands between `<!-- figures: NAME -->` and `<!-- end of figures -->`.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from html import escape
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple

from figures import VARIABLE, Figure

ROOT = Path(__file__).resolve().parents[1]

#: The command of each table. The table is made from all figures that the command records.
TABLES = {
    "members": "bench_members.py --without inside,follower --kills 3",
    "recipes": "bench_kit.py --only object,read,mirror,queue,transaction",
    "objects": "bench_objects.py",
    "tasks": "bench_tasks.py",
    "backlogs": "bench_backlogs.py",
    "graphs": "bench_graphs.py",
    "rate limits": "bench_rate_limits.py",
    "local": "bench_local.py",
    "backends": "bench_backends.py",
    "shards": "bench_shards.py",
    "pool": "bench_pool.py --quick --only 'map of small ints;map of dataclasses;map of array rows;map of items;"
    "imap;apply;1 MB in and out;import,;Executor: submit'",
    "programs": "bench_programs.py",
    "cliffs": "bench_cliffs.py",
    "arrays": "bench_array.py --without-numpy --only 'sum of 10⁸' polynomial sin² 'x + x.T' histogram argmax"
    " percentile sort fft matmul qr svd",
    "functions": "bench_functions.py",
    "array operations": "bench_array_operations.py",
    "fused programs": "bench_fused.py",
    "array queries": "bench_array_queries.py",
    "Zarr": "bench_xarray.py --sources zarr",
    "netCDF": "bench_xarray.py --sources netcdf",
    "readers": "bench_readers.py",
    "bags": "bench_bag.py --only 'word;sum by key;groupby, lambdas'",
    "bag plans": "bench_bag_plans.py",
    "learning": "bench_ml.py",
    "cluster arrays": "bench_cluster.py --only arrays",
    "cluster bags": "bench_cluster.py --only bags",
    "proxy": "bench_proxy.py --only kept,close,large",
    "rings": "bench_rings.py",
    "balancers": "bench_pickers.py --backends 10",
    "races": "bench_races.py",
}
#: The tables that show only their extremes and their losses. Their mean covers all workloads.
ABRIDGED = {
    "programs",
    "cliffs",
    "arrays",
    "fused programs",
    "functions",
    "array operations",
    "array queries",
    "Zarr",
    "netCDF",
    "cluster arrays",
    "balancers",
}
#: The rows of the README: a title, a table, and a part of a workload's name. Several matching workloads count by their
#: geometric mean. A title names each option of Coterie's that differs from the default.
HEADLINES = [
    ("14 programs on a pool", "programs", ""),
    ("20 array programs in memory", "fused programs", ""),
    ("durable writes on 3 members, 256 in flight", "members", "put, 256 in flight"),
    ("8 clients contend for a lock on 3 members", "members", "one lock"),
    ("a backlog of jobs on 1 member, `--concurrency 8`", "backlogs", "8 at a time, in eight processes"),
    ("starting a pool", "pool", "import,"),
    ("16 consumers of a queue on 3 members", "recipes", "16 consumers, jobs of 0 ms, three"),
]
#: No row of the README names these peers, because their writes are not durable.
UNSYNCED_PEERS = {"PySyncObj", "PySyncObj tuned"}
# The range of a row's speedups is shown if the greatest is this many times the least.
SPREAD = 1.2
# An abridged table shows each speedup below this.
LOSS = 0.95
# If it has more such losses than this, it shows their number instead.
LOSSES_MAX = 10

Tables = Mapping[str, Sequence[Figure]]


class Headline(NamedTuple):
    """A row of the README, and a bar of the chart."""

    title: str
    peer: str
    speedup: float
    is_level: bool = False


def measure(name: str, directory: Path) -> list[Figure]:
    """Return the figures of a table, and run its benchmark unless `directory` has them."""
    file = directory / f"{name}.jsonl"
    if not file.exists():
        print(f"\n== {TABLES[name]}", flush=True)
        (unfinished := file.with_suffix(".part")).unlink(missing_ok=True)
        script, *arguments = shlex.split(TABLES[name])
        command = [sys.executable, str(ROOT / "benches" / script), *arguments]
        if subprocess.run(
            command, cwd=ROOT, env=os.environ | {VARIABLE: str(unfinished)}, check=False
        ).returncode:
            sys.exit(f"{script} has failed, so no page was changed. To go on: make bench TABLES=--resume")
        unfinished.rename(file)
    return [Figure(*json.loads(line)) for line in file.read_text(encoding="utf-8").splitlines()]


def rounded(number: float, digits: int) -> str:
    """Return a positive number with this many significant digits, and without an exponent."""
    number = float(f"{number:.{digits}g}")
    return f"{number:,.{max(0, digits - 1 - math.floor(math.log10(number)))}f}"


def quantity(number: float, unit: str) -> str:
    """Return a time or a rate with a suitable unit."""
    if unit != "s":
        return rounded(number, 3) + (unit if unit.startswith("/") else f" {unit}")
    units = ((1, "s"), (1e-3, "ms"), (1e-6, "µs"))
    scale, name = next((each for each in units if number >= each[0]), (1e-9, "ns"))
    return f"{rounded(number / scale, 3)} {name}"


def speedup(number: float) -> str:
    """Return a speedup, in bold if Coterie is slower."""
    text = rounded(number, 2)
    return f"**{text}**" if text.startswith("0") else text


def markdown(rows: Sequence[Sequence[str]]) -> str:
    """Return a table whose first row is the header."""
    header, *lines = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([header, "|---" * len(rows[0]) + "|", *lines])


def count_losses(figures: Sequence[Figure]) -> int:
    """Return in how many workloads Coterie is clearly slower."""
    return sum(figure.speedup < LOSS for figure in figures)


def extremes(figures: Sequence[Figure]) -> list[Figure]:
    """Return the figures with the two lowest and the two highest speedups, the most memory, and the losses if few."""
    ranked = sorted(figures, key=lambda figure: figure.speedup)
    outermost = ranked[:2] + ranked[-2:]
    outermost += sorted((each for each in figures if each.memory), key=lambda each: each.memory)[-1:]
    if count_losses(figures) <= LOSSES_MAX:
        outermost += [figure for figure in figures if figure.speedup < LOSS]
    return [figure for figure in figures if figure in outermost]


def is_level(figure: Figure) -> bool:
    """Return whether the range of a figure's speedups includes 1, once it is rounded as in the tables."""
    speedups = [float(f"{each:.2g}") for each in figure.speedups]
    return min(speedups) <= 1 <= max(speedups)


def speedup_with_range(figure: Figure) -> str:
    """Return a figure's speedup, the range of its rounds if they differ much, and whether it is level."""
    least = min(figure.speedups)
    greatest = max(figure.speedups)
    text = speedup(figure.speedup)
    notes = []
    if greatest >= SPREAD * least:
        notes.append(f"{rounded(least, 2)}–{rounded(greatest, 2)}")
    if is_level(figure):
        text = rounded(figure.speedup, 2)
        notes.append("level")
    return f"{text} ({', '.join(notes)})" if notes else text


def table(figures: Sequence[Figure], *, is_abridged: bool = False) -> str:
    """Return a table with a row for each workload. With only one peer, the header names it, and a mean follows."""
    has_one_peer = len({figure.peer for figure in figures}) == 1
    shown = extremes(figures) if is_abridged else figures
    rows = [["Workload", "Coterie", f"Speedup over {figures[0].peer}" if has_one_peer else "Speedup over"]]
    for workload in dict.fromkeys(figure.workload for figure in shown):
        compared = [figure for figure in shown if figure.workload == workload]
        if has_one_peer:
            speedups = speedup_with_range(compared[0])
        else:
            speedups = "; ".join(f"{figure.peer}: {speedup_with_range(figure)}" for figure in compared)
        if compared[0].memory is not None:
            speedups += f", with {rounded(compared[0].memory, 2)} times the memory"
        rows.append([workload, quantity(median(compared[0].ours), compared[0].unit), speedups])
    if has_one_peer and len(figures) > 1:
        title = f"*geometric mean of all {len(figures)}*" if is_abridged else "*geometric mean*"
        if is_abridged and (losses := count_losses(figures)) > LOSSES_MAX:
            title += f", with {losses} losses"
        rows.append([title, "", speedup(geometric_mean(each.speedup for each in figures))])
    return markdown(rows)


def headline(title: str, figures: Sequence[Figure]) -> Headline:
    """Return the row for the figures of one peer."""
    if len(figures) == 1:
        return Headline(title, figures[0].peer, figures[0].speedup, is_level(figures[0]))
    mean = geometric_mean(each.speedup for each in figures)
    return Headline(f"{title}, geometric mean", figures[0].peer, mean)


def headlines(tables: Tables) -> list[Headline]:
    """Return the rows of the README, each with its fastest peer."""
    rows = []
    for title, name, part in HEADLINES:
        figures = [each for each in tables[name] if part in each.workload]
        peers = sorted({each.peer for each in figures} - UNSYNCED_PEERS)
        compared = [headline(title, [each for each in figures if each.peer == peer]) for peer in peers]
        rows.append(min(compared, key=lambda row: row.speedup))
    return rows


def label(text: str, left: float, baseline: float, *, character_width: float = 6.2) -> str:
    """Return an SVG text whose width does not depend on the reader's font, and that ends inside the chart."""
    width = min(character_width * len(text), 624 - left)
    return f'<text x="{left:.1f}" y="{baseline}" textLength="{width:.1f}" lengthAdjust="spacingAndGlyphs">{escape(text)}</text>'


def chart(rows: Sequence[Headline]) -> str:
    """Return an SVG of bars on a logarithmic scale, which begin at the peer's speed. Each is below its label."""
    logarithms = [0, *(math.log(row.speedup) for row in rows)]
    scale = 540 / (max(logarithms) - min(logarithms) or 1)
    origin = 16 - scale * min(logarithms)
    height = 40 * len(rows) + 48
    heading = label("Times as fast as the other tool (logarithmic scale)", 16, 26, character_width=6.8)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 640 {height}" width="640" role="img" font-family="system-ui, sans-serif" font-size="13" fill="#111827">',
        "<title>How many times as fast as other tools Coterie is</title>",
        f'<rect x="1" y="1" width="638" height="{height - 2}" rx="10" fill="#f9fafb" stroke="#9ca3af"/>',
        f'<g font-weight="bold">{heading}</g>',
    ]
    for number, row in enumerate(rows):
        top = 58 + 40 * number
        end = origin if row.is_level else origin + scale * math.log(row.speedup)
        color = "#2563eb" if row.speedup >= 1 else "#dc2626"
        result = "level" if row.is_level else f"{rounded(row.speedup, 2)}×"
        parts += [
            label(f"{row.title} ({row.peer})".replace("`", ""), 16, top - 6),
            f'<rect x="{min(origin, end):.1f}" y="{top}" width="{abs(end - origin):.1f}" height="12" fill="{color}"/>',
            f'<path d="M{origin:.1f} {top - 2}v16" stroke="#4b5563"/>',
            label(result, max(origin, end) + 6, top + 11, character_width=7.2),
        ]
    return "\n".join(["<!-- Generated by benches/publish.py. Do not edit. -->", *parts, "</svg>\n"])


def machine() -> str:
    """Return a sentence that describes this machine."""
    cpus = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", cpus.read_text()) if cpus.exists() else None
    name = model[1].replace("(R)", "") if model else platform.machine()
    return f"The tables were measured on Python {platform.python_version()}, with {os.cpu_count()} CPUs ({name})."


def filled(page: str, contents: Mapping[str, str]) -> str:
    """Return a page with new text between its markers."""
    pattern = r"(?s)(<!-- figures: (.*?) -->\n).*?(<!-- end of figures -->)"

    def fill(match: re.Match[str]) -> str:
        return f"{match[1]}\n{contents[match[2]]}\n\n{match[3]}" if match[2] in contents else match[0]

    return re.sub(pattern, fill, page)


def write(tables: Tables, root: Path) -> None:
    """Write the pages of the project in `root`. The headlines and their chart come only from a run of all tables."""
    contents = {name: table(figures, is_abridged=name in ABRIDGED) for name, figures in tables.items()}
    if tables.keys() == TABLES.keys():
        rows = headlines(tables)
        summary = [[row.title, row.peer, "level" if row.is_level else speedup(row.speedup)] for row in rows]
        contents["headlines"] = markdown([["Work", "Compared with", "Times as fast"], *summary])
        contents["machine"] = machine()
        (root / "docs/pictures/speed.svg").write_text(chart(rows), encoding="utf-8")
    for page in (root / "README.md", root / "docs/benchmarks.md"):
        page.write_text(filled(page.read_text(encoding="utf-8"), contents), encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--resume", action="store_true", help="keep the tables that the last run has measured"
    )
    parser.add_argument("tables", nargs="*", help=f"by default all: {', '.join(TABLES)}")
    options = parser.parse_args()
    if unknown := set(options.tables) - TABLES.keys():
        parser.error(f"there is no table {min(unknown)!r}")
    directory = ROOT / "target/figures"
    if not options.resume:
        shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True, exist_ok=True)
    write({name: measure(name, directory) for name in options.tables or TABLES}, ROOT)


if __name__ == "__main__":
    main()
