"""Passes the measurements of a benchmark to `publish.py`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from pathlib import Path
from statistics import median
from typing import NamedTuple

#: The environment variable with the path of the file that `record` appends to.
VARIABLE = "COTERIE_FIGURES"


class Figure(NamedTuple):
    """One workload of Coterie and of a peer, with a measurement for each round."""

    workload: str
    peer: str
    #: "s" for times. Any other unit is that of a rate.
    unit: str
    theirs: list[float]
    ours: list[float]
    #: Coterie's memory as a multiple of the peer's, if it was measured.
    memory: float | None = None

    @property
    def speedups(self) -> list[float]:
        """How many times as fast as the peer Coterie was in each round."""
        pairs = zip(self.theirs, self.ours, strict=False)  # a slow contestant may have fewer rounds
        return [theirs / ours if self.unit == "s" else ours / theirs for theirs, ours in pairs]

    @property
    def speedup(self) -> float:
        """The median of Coterie's speedups."""
        return median(self.speedups)


def record(
    workload: str,
    peer: str,
    unit: str,
    *,
    theirs: Iterable[float],
    ours: Iterable[float],
    memory: float | None = None,
) -> None:
    """Store a `Figure`, if `publish.py` has started this benchmark."""
    if path := os.environ.get(VARIABLE):
        with Path(path).open("a", encoding="utf-8") as file:
            print(json.dumps(Figure(workload, peer, unit, [*theirs], [*ours], memory)), file=file)
