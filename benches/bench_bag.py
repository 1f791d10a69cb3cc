"""Compares bags and mapreduce with a loop, multiprocessing, dask.bag and polars, on text and JSON lines.

    python benches/bench_bag.py [--rounds 3] [--only WORD] [--files 8] [--folder PATH] [--slow]
    python benches/bench_bag.py --shuffle 10 [--memory "512 MiB"]

Each measurement runs in a process of its own, without the time of imports, and the contestants take turns.
The figures are medians of wall time, followed by the CPU time of all processes. The input is made once:
`--files` text files of 12 MB with 50,000 different words, and as many files with 140,000 JSON records of
10,000 users; also 10,000 files of 10 kB. All contestants must give the same result. The loops and the rows of
small files run only once.
`--slow` adds dask.bag's groupby, which takes half a minute or more.

`--shuffle` groups that many GB of records by key within a memory limit, and needs a little more space than
that in $TMPDIR.

A dash means that the contestant is not installed or lacks this workload.

Needs: pip install 'dask[bag]' polars
"""

from __future__ import annotations

import argparse
import collections
import hashlib
import importlib
import itertools
import json
import multiprocessing
import operator
import os
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import figures

Counts = dict[str, int]
# How many keys the records of `--shuffle` have.
KEYS = 10_000
USER = operator.itemgetter("user")
MS = operator.itemgetter("ms")


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def count(path: str) -> Counts:
    found = collections.Counter[str]()
    with Path(path).open() as file:
        for line in file:
            found.update(line.split())
    return found


def count_pairs(path: str) -> Counts:
    found = dict[str, int]()
    with Path(path).open() as file:
        for line in file:
            for word, one in words(line):
                found[word] = found.get(word, 0) + one
    return found


def add_times(path: str) -> Counts:
    found = collections.defaultdict[str, int](int)
    with Path(path).open() as file:
        for line in file:
            record = json.loads(line)
            found[record["user"]] += record["ms"]
    return found


def group(path: str) -> dict[str, list[Any]]:
    found = collections.defaultdict[str, list[Any]](list)
    with Path(path).open() as file:
        for line in file:
            record = json.loads(line)
            found[record["user"]].append(record)
    return found


def merged(parts: Any) -> Counts:
    total = collections.Counter[str]()
    for part in parts:
        total.update(part)
    return total


def pooled(function: Callable[[str], Counts], files: list[str]) -> Counts:
    with multiprocessing.get_context("fork").Pool() as pool:
        return merged(pool.imap_unordered(function, files))


def longest(records: list[Any]) -> int:
    return max(map(MS, records))


def grouped_by_loop(files: list[str]) -> Counts:
    groups = collections.defaultdict[str, list[Any]](list)
    for part in map(group, files):
        for user, records in part.items():
            groups[user] += records
    return {user: longest(records) for user, records in groups.items()}


def grouped(lines: Any) -> Any:
    return lines.map(json.loads).groupby(lambda r: r["user"]).map(lambda pair: (pair[0], longest(pair[1])))


def dask(files: list[str]) -> Any:
    import dask.bag  # noqa: PLC0415

    return dask.bag.read_text(files)


def computed(bag: Any) -> Counts:
    return dict(bag.compute(scheduler="processes"))


def ours(files: list[str]) -> Any:
    from coterie import bag  # noqa: PLC0415

    return bag.read_text(files)


def mapreduce(*args: Any) -> Any:
    import coterie  # noqa: PLC0415

    return coterie.mapreduce(*args)


def polars_words(files: list[str]) -> Counts:
    import polars as pl  # noqa: PLC0415

    lines = pl.scan_csv(files, has_header=False, separator="\x01", new_columns=["line"], quote_char=None)
    counts = lines.select(pl.col("line").str.split(" ").explode().alias("word")).group_by("word").len()
    return dict(counts.collect(engine="streaming").iter_rows())


def polars_users(files: list[str], aggregate: str) -> Counts:
    import polars as pl  # noqa: PLC0415

    found = pl.scan_ndjson(files).group_by("user").agg(getattr(pl.col("ms"), aggregate)())
    return dict(found.collect(engine="streaming").iter_rows())


# The file suffix of each workload, and each contestant's program.
WORK: dict[str, tuple[str, dict[str, Callable[[list[str]], Any]]]] = {
    "word count": (
        "txt",
        {
            "loop": lambda files: merged(map(count, files)),
            "multiprocessing": lambda files: pooled(count, files),
            "dask.bag": lambda files: computed(dask(files).map(str.split).flatten().frequencies()),
            "polars": polars_words,
            "coterie": lambda files: computed(ours(files).map(str.split).flatten().frequencies()),
        },
    ),
    "mapreduce(words, sum, files)": (
        "txt",
        {
            "loop": lambda files: merged(map(count_pairs, files)),
            "multiprocessing": lambda files: pooled(count_pairs, files),
            "coterie": lambda files: mapreduce(words, sum, files),
        },
    ),
    "sum by key, named functions": (
        "jsonl",
        {
            "loop": lambda files: merged(map(add_times, files)),
            "multiprocessing": lambda files: pooled(add_times, files),
            "dask.bag": lambda files: computed(
                dask(files)
                .map(json.loads)
                .foldby(USER, lambda total, record: total + MS(record), 0, operator.add)
            ),
            "polars": lambda files: polars_users(files, "sum"),
            "coterie": lambda files: computed(
                ours(files).map(json.loads).map(operator.itemgetter("user", "ms")).reduce_by_key(operator.add)
            ),
        },
    ),
    "sum by key, lambdas": (
        "jsonl",
        {
            "loop": lambda files: merged(map(add_times, files)),
            "dask.bag": lambda files: computed(
                dask(files)
                .map(json.loads)
                .foldby(lambda r: r["user"], lambda total, r: total + r["ms"], 0, lambda x, y: x + y)
            ),
            "coterie": lambda files: computed(
                ours(files)
                .map(json.loads)
                .foldby(lambda r: r["user"], lambda total, r: total + r["ms"], 0, lambda x, y: x + y)
            ),
        },
    ),
    "groupby, 10,000 files": (
        "small",
        {"loop": grouped_by_loop, "coterie": lambda files: computed(grouped(ours(files)))},
    ),
    "groupby, 2,500 files": (
        "small",
        {
            "loop": lambda files: grouped_by_loop(files[:2500]),
            "coterie": lambda files: computed(grouped(ours(files[:2500]))),
        },
    ),
    "groupby, lambdas": (
        "jsonl",
        {
            "loop": grouped_by_loop,
            "dask.bag, slow": lambda files: computed(grouped(dask(files))),
            "polars": lambda files: polars_users(files, "max"),
            "coterie": lambda files: computed(grouped(ours(files))),
        },
    ),
}
CONTESTANTS = ("loop", "multiprocessing", "dask.bag", "polars", "coterie")


def make(folder: Path, files: int) -> None:
    """Write the input files that do not exist yet."""
    draw = random.Random(7)
    vocabulary = [
        "".join(draw.choices("abcdefghijklmnopqrstuvwxyz", k=draw.randint(3, 9))) for _ in range(50_000)
    ]
    weights = list(itertools.accumulate(1 / place for place in range(1, 50_001)))
    for number in range(files):
        text = folder / f"{number}.txt"
        records = folder / f"{number}.jsonl"
        if not text.exists():
            found = draw.choices(vocabulary, cum_weights=weights, k=1_800_000)
            text.write_text("".join(" ".join(found[at : at + 10]) + "\n" for at in range(0, len(found), 10)))
        if not records.exists():
            with records.open("w") as file:
                for _ in range(140_000):
                    record = {
                        "user": f"u{draw.randrange(10_000)}",
                        "ip": ".".join(str(draw.randrange(256)) for _ in range(4)),
                        "ms": draw.randrange(1000),
                        "path": f"/api/v1/{draw.choice(vocabulary)}",
                    }
                    file.write(json.dumps(record) + "\n")


def split(folder: Path) -> None:
    """Write 10,000 files of 10 kB, unless they exist."""
    lines = itertools.cycle((folder / "0.jsonl").read_text().splitlines(keepends=True))
    for number in range(0 if (folder / "9999.small").exists() else 10_000):
        (folder / f"{number}.small").write_text("".join(itertools.islice(lines, 125)))


def measure(work: str, contestant: str, files: list[str]) -> dict[str, Any]:
    """Return wall and CPU seconds, peak MiB of this process and its largest child, and the result's hash."""
    program = WORK[work][1][contestant]
    module = contestant.removesuffix(", slow")
    importlib.import_module({"loop": "json", "coterie": "coterie.bag"}.get(module, module))
    start = time.perf_counter()
    before = os.times()
    found = program(files)
    seconds = time.perf_counter() - start
    after = os.times()
    peaks = [
        resource.getrusage(who).ru_maxrss >> 10 for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
    ]
    text = json.dumps(sorted(found.items())).encode()
    return {
        "seconds": seconds,
        "cpu": sum(after[:4]) - sum(before[:4]),
        "peaks": peaks,
        "result": hashlib.sha256(text).hexdigest(),
    }


def record(number: int) -> tuple[int, str]:
    return number % KEYS, f"{number:01000}"


def shuffle(size: float, memory: str) -> None:
    """Group records of 1 kB, and print the time and memory used."""
    from coterie import bag  # noqa: PLC0415

    count = int(size * 1e6) // KEYS * KEYS
    records = bag.range(count, npartitions=max(1, int(size * 16))).map(record)
    start = time.perf_counter()
    before = os.times()
    lengths = records.groupby(0).map_values(len).compute(memory_limit=memory)
    seconds = time.perf_counter() - start
    after = os.times()
    if dict(lengths) != dict.fromkeys(range(KEYS), count // KEYS):
        sys.exit("the groups are wrong")
    program, worker = (
        resource.getrusage(who).ru_maxrss >> 10 for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)
    )
    cpu = sum(after[:4]) - sum(before[:4])
    print(
        f"{size:g} GB in {seconds:.0f} s ({cpu:.0f} s processor time); MiB: program {program}, worker {worker}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", help="parts of the names of workloads, with semicolons")
    parser.add_argument("--files", type=int, default=8)
    parser.add_argument("--folder", type=Path, default=Path(tempfile.gettempdir()) / "coterie-bench-bag")
    parser.add_argument("--slow", action="store_true")
    parser.add_argument("--shuffle", type=float, metavar="GB")
    parser.add_argument("--memory", default="512 MiB")
    parser.add_argument("--one", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.shuffle:
        shuffle(args.shuffle, args.memory)
        return
    if args.one:
        ending = WORK[args.one[0]][0]
        files = sorted(map(str, args.folder.glob(f"*.{ending}")))[: None if ending == "small" else args.files]
        print(json.dumps(measure(*args.one, files)))
        return
    args.folder.mkdir(exist_ok=True)
    make(args.folder, args.files)
    split(args.folder)
    print(f"{'seconds (processor time)':30}", *(f"{name:>17}" for name in CONTESTANTS), "  times as fast as")
    for work, (_, programs) in WORK.items():
        if not any(part in work for part in args.only.split(";")):
            continue
        names = {
            name: name.removesuffix(", slow") for name in programs if args.slow or not name.endswith("slow")
        }
        found: dict[str, list[dict[str, Any]]] = collections.defaultdict(list)
        for turn, name in itertools.product(range(args.rounds), names):
            if turn and (name == "loop" or WORK[work][0] == "small"):
                continue
            settings = ["--folder", str(args.folder), "--files", str(args.files)]
            command = [sys.executable, __file__, *settings, "--one", work, name]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode == 0:
                found[names[name]].append(json.loads(done.stdout.splitlines()[-1]))
            elif "ModuleNotFoundError" not in done.stderr:
                sys.exit(done.stderr)
        if len({one["result"] for each in found.values() for one in each}) > 1:
            sys.exit(f"{work}: the contestants give different results")
        show(work, found)


def show(work: str, found: dict[str, list[dict[str, Any]]]) -> None:
    """Print the medians of each contestant's measurements, and its memory."""
    row = []
    medians = {}
    for name in CONTESTANTS:
        seconds, cpu = (
            statistics.median(one[key] for one in found[name]) if found[name] else None
            for key in ("seconds", "cpu")
        )
        row.append(f"{'-':>17}" if seconds is None else f"{seconds:9.2f} ({cpu:5.2f})")
        medians[name] = seconds, cpu
    rival = next(name for name in ("dask.bag", "multiprocessing", "loop") if found[name])
    for peer in (rival, "polars"):
        if found[peer]:
            theirs, ours = ([one["seconds"] for one in found[name]] for name in (peer, "coterie"))
            figures.record(work, "a plain loop" if peer == "loop" else peer, "s", theirs=theirs, ours=ours)
    ratios = map(operator.truediv, medians[rival], medians["coterie"])
    row.append("{:6.2f} ({:5.2f}) {}".format(*ratios, rival))
    print(f"{work:30}", *row, flush=True)
    peaks = (
        f"{name} {max(one['peaks'][0] for one in each)}/{max(one['peaks'][1] for one in each)}"
        for name, each in found.items()
        if each
    )
    print(f"{'  MiB, program/worker':30}", ", ".join(peaks), flush=True)


if __name__ == "__main__":
    main()
