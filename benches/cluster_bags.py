"""The workloads of bags for `bench_cluster.py`."""

from __future__ import annotations

import json
import operator
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dask.bag

import coterie.bag

FILES = 16


def _logs(directory: Path, count: int) -> tuple[str, int]:
    """Write JSON lines, and return a glob pattern for the files and their total size."""
    draw = random.Random(count)
    directory.mkdir(parents=True, exist_ok=True)
    for index in range(FILES):
        records = (
            {
                "id": number,
                "user": f"user{draw.randrange(5000)}",
                "ms": draw.randrange(1000),
                "status": draw.choice((200, 200, 200, 404, 500)),
                "path": f"/{draw.randbytes(48).hex()}",
            }
            for number in range(index, count, FILES)
        )
        (directory / f"{index:02}.jsonl").write_text("".join(f"{json.dumps(each)}\n" for each in records))
    return f"{directory}/*.jsonl", sum(path.stat().st_size for path in directory.iterdir())


def _texts(directory: Path, count: int) -> tuple[str, int]:
    """Write lines of ten words, and return a glob pattern for the files and their total size."""
    draw = random.Random(count)
    words = [draw.randbytes(draw.randint(1, 5)).hex() for _ in range(20_000)]
    directory.mkdir(parents=True, exist_ok=True)
    for index in range(FILES):
        lines = (" ".join(draw.choices(words, k=10)) + "\n" for _ in range(count // FILES))
        (directory / f"{index:02}.txt").write_text("".join(lines))
    return f"{directory}/*.txt", sum(path.stat().st_size for path in directory.iterdir())


def workloads(directory: Any, scale: float) -> dict[str, tuple[Callable[[str], Any], Callable[[], Any], int]]:
    """Write the data. Return for each workload our function, that of dask.bag, and the data's size."""
    directory = Path(directory).resolve()
    texts, text_bytes = _texts(directory / "texts", int(100_000 * scale))
    logs, log_bytes = _logs(directory / "logs", int(400_000 * scale))
    some, some_bytes = _logs(directory / "some-logs", int(200_000 * scale))
    few, few_bytes = _logs(directory / "few-logs", int(40_000 * scale))

    # Each program is the same for both libraries.
    def words(bag: Any, **settings: Any) -> Any:
        counts = bag.read_text(texts).str.split().flatten().frequencies()
        return counts.topk(10, key=lambda pair: pair[::-1]).compute(**settings)

    def mean(bag: Any, **settings: Any) -> Any:
        errors = bag.read_text(logs).map(json.loads).filter(lambda record: record["status"] >= 400)
        return round(errors.pluck("ms").mean().compute(**settings), 6)

    def foldby(bag: Any, **settings: Any) -> Any:
        records = bag.read_text(some).map(json.loads)
        totals = records.foldby("user", lambda total, record: total + record["ms"], 0, operator.add, 0)
        return sorted(totals.compute(**settings))

    def groupby(bag: Any, **settings: Any) -> Any:
        groups = bag.read_text(few).map(json.loads).groupby(operator.itemgetter("user"))
        medians = groups.map(lambda group: sorted(record["ms"] for record in group[1])[len(group[1]) // 2])
        return medians.sum().compute(**settings)

    def persist(bag: Any, **settings: Any) -> Any:
        records = bag.read_text(some).map(json.loads).persist(**settings)
        return [records.pluck(name).sum().compute() for name in ("id", "ms", "status")]

    def write(bag: Any, **settings: Any) -> Any:
        shutil.rmtree(output := directory / "output", ignore_errors=True)
        errors = bag.read_text(logs).map(json.loads).filter(lambda record: record["status"] >= 400)
        paths = errors.map(json.dumps).to_textfiles(f"{output}/*.jsonl", **settings)
        return [Path(path).stat().st_size for path in paths]

    programs = {
        "count words": (words, text_bytes),
        "filter JSON, mean": (mean, log_bytes),
        "foldby": (foldby, some_bytes),
        "groupby, medians": (groupby, few_bytes),
        "persist, three sums": (persist, some_bytes),
        "filter JSON, write": (write, log_bytes),
    }
    return {
        name: (
            lambda address, program=program: program(coterie.bag, engine=address),
            lambda program=program: program(dask.bag),
            size,
        )
        for name, (program, size) in programs.items()
    }
