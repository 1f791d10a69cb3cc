"""Statistics of a pool."""

from __future__ import annotations

import html
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

_SECOND = 1e9


@dataclass(frozen=True)
class WorkerStats:
    """A local worker's process id (otherwise 0), and the share of the pool's lifetime in which it ran tasks."""

    pid: int
    busy: float


@dataclass(frozen=True)
class PoolStats:
    """The statistics that `Pool.stats` returns: counters, and times in seconds.

    The workers' times are sums over all workers, so with two workers they grow by up to two seconds each
    second. Short items are not timed one by one: the time of a whole run of them is split into user code and
    pickling in the same proportion as that of the items that were timed. `bytes_to_workers` and
    `bytes_from_workers` count messages. Large buffers are not sent in messages; they count in `memory_used`
    while they are in use.
    """

    name: str
    age: float
    done: int
    waiting: int
    workers: tuple[WorkerStats, ...]
    started: int
    deaths: int
    bytes_to_workers: int
    bytes_from_workers: int
    memory_limit: int
    memory_used: int
    user_code: float
    pickling: float
    transport: float

    @property
    def busy(self) -> float:
        """The share of the pool's lifetime in which its workers ran tasks, on average."""
        return sum(worker.busy for worker in self.workers) / max(1, len(self.workers))

    def __repr__(self) -> str:
        rows = "".join(f"\n  {title}: {text}" for title, text in self._rows())
        return f"<{self.name}: {self.done:,} items done, {self.waiting:,} waiting{rows}>"

    def _repr_html_(self) -> str:
        rows = [("done", f"{self.done:,} items"), ("waiting", f"{self.waiting:,} items"), *self._rows()]
        cells = "".join(
            f"<tr><th>{html.escape(title)}</th><td>{html.escape(text)}</td></tr>" for title, text in rows
        )
        return f"<table><caption>{html.escape(self.name)}</caption>{cells}</table>"

    def _rows(self) -> list[tuple[str, str]]:
        each = ", ".join(f"{worker.pid or ''} {worker.busy:.0%}".lstrip() for worker in self.workers)
        return [
            ("age", f"{self.age:.1f} s"),
            ("workers", f"{len(self.workers)}, busy: {each or 'none'}"),
            ("started", f"{self.started}, of which {self.deaths} died"),
            ("user code", f"{self.user_code:.3f} s"),
            ("pickling", f"{self.pickling:.3f} s"),
            ("transport", f"{self.transport:.3f} s"),
            ("shared memory", f"{self.memory_used:,} of {self.memory_limit:,} bytes"),
            ("bytes", f"{self.bytes_to_workers:,} to workers, {self.bytes_from_workers:,} back"),
        ]


def read(report: Mapping[str, Any], name: str) -> PoolStats:
    """Convert the statistics of the pool's core, whose times are in nanoseconds."""
    age = max(report["seconds"], 1e-9)
    load, call, dump = report["spent"]
    workers = [WorkerStats(pid, min(1.0, sum(spent) / _SECOND / age)) for pid, spent in report["workers"]]
    return PoolStats(
        name=name,
        age=report["seconds"],
        done=report["done"],
        waiting=report["waiting"],
        workers=tuple(workers),
        started=report["started"],
        deaths=report["deaths"],
        bytes_to_workers=report["traffic"][0],
        bytes_from_workers=report["traffic"][1],
        memory_limit=report["memory"][0],
        memory_used=report["memory"][1],
        user_code=call / _SECOND,
        pickling=(load + dump + report["encoding"] + report["decoding"]) / _SECOND,
        transport=report["pumping"] / _SECOND,
    )
