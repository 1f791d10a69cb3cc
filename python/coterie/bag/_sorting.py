"""The worker side of a sample sort, within a memory budget."""

from __future__ import annotations

import heapq
import itertools
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from coterie._distributed.cancellation import checked
from coterie.bag._spilling import GROWTH, divided, fill
from coterie.bag._tasks import Part, Spill, Stored, here

Key = Callable[[Any], Any] | None
# How many sorted runs are merged at a time. Each has an open file and a batch in memory.
_RUNS = 64
# The maximum number of keys in the sample of a partition.
_SAMPLE = 128


def ordered(key: Key, reverse: bool, part: Iterable[Any]) -> Iterable[Any]:
    """Return the elements of a partition in order, by an external merge sort if they do not fit into memory."""
    elements = iter(part)
    run, is_full = fill(elements)
    run.sort(key=key, reverse=reverse)
    if not is_full:
        return run
    file = Spill()
    runs = []
    while run:
        runs.append(_spilled(run, file))
        run.clear()
        run, _ = fill(elements)
        run.sort(key=key, reverse=reverse)
    while len(runs) > _RUNS:
        file = Spill()
        groups = [runs[at : at + _RUNS] for at in range(0, len(runs), _RUNS)]
        runs = [_spilled(heapq.merge(*group, key=key, reverse=reverse), file) for group in groups]
    return heapq.merge(*runs, key=key, reverse=reverse)


def _spilled(run: Iterable[Any], file: Spill) -> Stored:
    # Set a minimum batch size, because `keep` does not write very small batches to the file.
    return divided(run, lambda _: 0, 1, file, batch_size=max(1 << 13, here.budget // GROWTH // _RUNS))[0]


def sample(key: Key, part: Part) -> list[object]:
    """Return the keys of an evenly spaced sample of a partition."""
    elements = iter(part)
    step = 1
    kept: list[object] = []
    while more := list(itertools.islice(elements, 0, (_SAMPLE - len(kept)) * step, step)):
        kept += more
        if len(kept) == _SAMPLE:
            kept = kept[::2]
            step = 2 * step
    return kept if key is None else [key(element) for element in kept]


def cuts(count: int, *samples: Iterable[Any]) -> list[object]:
    """Return the keys at which sorted elements are divided into `count` parts of about the same length."""
    keys = sorted(itertools.chain.from_iterable(samples))
    return [keys[len(keys) * index // count] for index in range(1, count)] if keys else []


def ranges(
    key: Key, reverse: bool, count: int, cuts: Iterable[Any], part: Part, starts: Sequence[int] = ()
) -> list[Stored]:
    """Divide a partition among `count` parts of the sorted whole. `starts` gives the first part of each stream."""
    keys = list(cuts)
    starts = list(starts or range(count))

    def stream_of(element: Any) -> int:
        index = bisect_right(keys, element if key is None else key(element))
        return bisect_right(starts, count - 1 - index if reverse else index) - 1

    return divided(checked(part), stream_of, len(starts), here.path)
