"""How data moves between partitions: functions from the expressions of a bag to those of another."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

from coterie.bag import _elements as each, _keys as keys
from coterie.bag._tasks import Call, Piece, Stored, Task, call, joined, once

# How many results are merged at a time.
_SPLIT = 8


def positive(value: int, name: str) -> int:
    """Return an argument that has to be 1 or more."""
    if value < 1:
        raise ValueError(f"{name} must be at least 1, not {value}")
    return value


def even_cuts(length: int, count: int) -> list[int]:
    """Return where to cut elements into `count` parts of the same length, or one less."""
    # -(-a // b) is a / b rounded up.
    return [-(-length * index // count) for index in range(count + 1)]


def tree(
    parts: list[Piece], split_every: int | Literal[False] | None, merge: Callable[..., Call]
) -> list[Piece]:
    """Merge results in parallel, some at a time, until few are left."""
    width = len(parts) if split_every is False else split_every or _SPLIT
    if width < 2 <= len(parts):
        raise ValueError(f"split_every must be at least 2, not {split_every}")
    while len(parts) > width:
        parts = [once(merge(*parts[at : at + width])) for at in range(0, len(parts), width)]
    return parts


def repartition(parts: Sequence[Any], count: int) -> list[Any]:
    """Join or divide partitions, so that there are `count`."""
    if count < len(parts):
        return [call(joined, *parts[a:b]) for a, b in itertools.pairwise(even_cuts(len(parts), count))]
    shares = [end - start for start, end in itertools.pairwise(even_cuts(count, len(parts)))]
    return list(itertools.chain.from_iterable(_divided(parts, shares)))


def _divided(parts: Sequence[Any], shares: Sequence[int]) -> Iterator[list[Any]]:
    """Divide each partition into a number of parts."""
    for part, share in zip(parts, shares, strict=True):
        task = Task(call(each.halved, part, share), share)
        yield [part] if share == 1 else [Piece(task, index) for index in range(share)]


def sized(parts: Sequence[Stored], size: int) -> list[Call]:
    """Divide and join partitions until their pickles have about a size."""
    shares = [max(1, -(-part.size // size)) for part in parts]
    groups: list[list[Any]] = []
    room = 0.0
    # Large partitions are divided first. Then neighbours are joined while they fit, which keeps the order.
    for part, share, pieces in zip(parts, shares, _divided(parts, shares), strict=True):
        length = part.size / share
        for piece in pieces:
            if length > room or not groups:
                groups.append([])
                room = size
            groups[-1].append(piece)
            room -= length
    return [call(joined, *pieces) for pieces in groups]


def shuffle(parts: Sequence[Any], merge: keys.Merge, count: int) -> list[Call]:
    """Bring the pairs of each key to one of `count` partitions, and merge their values."""
    # Each partition writes a stream for each new one, which then reads its stream of all of them.
    tasks = [Task(call(keys.scatter, part, count), count) for part in parts]
    return [call(keys.gather, merge, *(Piece(task, index) for task in tasks)) for index in range(count)]


def sort(parts: Sequence[Any], key: each.Function | None, reverse: bool, count: int) -> list[Call]:
    """Sort the elements of all partitions into `count` new ones."""
    # A sample sort: samples of the sorted partitions give the bounds of the new ones. Equal keys go to
    # the same new partition, in the order of the old ones, and sorted() is stable, so the whole sort is.
    parts = [once(call(each.ordered, key, reverse, part)) for part in parts]
    cuts = once(call(each.cuts, count, *(once(call(each.sample, key, part)) for part in parts)))
    tasks = [Task(call(each.ranges, key, reverse, count, cuts, part), count) for part in parts]
    whole = (call(joined, *(Piece(task, index) for task in tasks)) for index in range(count))
    return [call(each.ordered, key, reverse, part) for part in whole]
