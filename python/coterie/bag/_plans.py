"""How data moves between partitions: functions from the expressions of a bag to those of another."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Literal

from coterie.bag import _elements as each, _keys as keys, _sorting as sorting
from coterie.bag._tasks import Call, Expression, Piece, Task, call, exchanged, joined, once, pieces, senders

# How many results are merged at a time: False means all, and None means `_SPLIT`.
SplitEvery = int | Literal[False] | None
_SPLIT = 8
# The maximum number of streams per shuffle and per task. Each stream adds bookkeeping in the calling process.
_STREAMS = 1 << 14
_FAN_OUT = 256


def positive(value: int, name: str) -> int:
    """Return an argument after checking that it is at least 1."""
    if value < 1:
        raise ValueError(f"{name} must be at least 1, not {value}")
    return value


def even_cuts(length: int, count: int) -> list[int]:
    """Return the offsets that split elements into `count` parts whose lengths differ by at most one."""
    # -(-a // b) is a / b rounded up.
    return [-(-length * index // count) for index in range(count + 1)]


def tree(parts: Sequence[Expression], split_every: SplitEvery, merge: Callable[..., Call]) -> Call:
    """Merge partitions in a tree of tasks, `split_every` at a time. Return the last merge."""
    width = len(parts) if split_every is False else split_every or _SPLIT
    if width < 2 <= len(parts):
        raise ValueError(f"split_every must be at least 2, not {split_every}")
    while len(parts) > width:
        parts = [merge(*map(once, parts[at : at + width])) for at in range(0, len(parts), width)]
    return merge(*map(once, parts))


def repartition(parts: Sequence[Expression], count: int) -> list[Expression]:
    """Join or divide partitions, so that there are `count`."""
    if count < len(parts):
        return [call(joined, *parts[a:b]) for a, b in itertools.pairwise(even_cuts(len(parts), count))]
    shares = [end - start for start, end in itertools.pairwise(even_cuts(count, len(parts)))]
    return list(itertools.chain.from_iterable(map(_divided, parts, shares)))


def _divided(part: Expression, count: int) -> Sequence[Expression]:
    """Divide a partition into `count` parts."""
    return [part] if count == 1 else pieces(call(each.halved, part, count), count)


def sized(parts: Sequence[Expression], sizes: Sequence[int], size: int) -> list[Call]:
    """Divide and join partitions, so that each has about `size` bytes. `sizes` are their current pickled sizes."""
    groups: list[list[Expression]] = []
    room = 0.0
    # Divide large partitions first, and then join neighbors as long as they fit in `size`. This keeps the order.
    for part, whole in zip(parts, sizes, strict=True):
        share = max(1, -(-whole // size))
        length = whole / share
        for piece in _divided(part, share):
            if length > room or not groups:
                groups.append([])
                room = size
            groups[-1].append(piece)
            room -= length
    return [call(joined, *group) for group in groups]


def sort(parts: Sequence[Expression], key: each.Function | None, reverse: bool, count: int) -> list[Call]:
    """Sort the elements of all partitions into `count` new ones."""
    if count == len(parts) == 1:
        return [call(sorting.ordered, key, reverse, *parts)]
    # A sample sort: samples of the old partitions determine the bounds of the new partitions. Equal keys go to the same
    # new partition, in the order of the old partitions. Each new partition is sorted stably, so the whole sort is
    # stable.
    parts = list(map(once, parts))
    cuts = once(call(sorting.cuts, count, *(once(call(sorting.sample, key, part)) for part in parts)))
    exchange = call(exchanged, *(call(sorting.ranges, key, reverse, count, cuts, part) for part in parts))
    return [call(sorting.ordered, key, reverse, piece) for piece in pieces(exchange, count)]


def shuffle(parts: Sequence[Expression], merge: keys.Merge, count: int) -> list[Call]:
    """Shuffle pairs into `count` partitions by key, and merge the values of each key."""
    exchange = call(exchanged, *(call(keys.scatter, part, count=count) for part in parts), is_packed=True)
    return [call(keys.gather, merge, stream) for stream in pieces(exchange, count)]


def rounds(shuffle: Task, send: Callable[[list[Piece]], bool]) -> Iterator[list[Piece]]:
    """Plan a shuffle for one machine, and yield the pieces of each new partition.

    A stream from each of n partitions to each of n others would take O(n²) time and memory. So neighboring input
    partitions are joined, and if there are many new partitions, the shuffle runs in two rounds with about √n streams
    per task. `send` runs the first round, and returns whether its keys have several forms: see `keys.scatter`.
    """
    # The senders (the calls that split partitions into streams) differ only in their last argument, the partition.
    count = shuffle.count
    (first, *_) = senders(shuffle)

    def divided(part: Expression, starts: Sequence[int], **more: object) -> list[Piece]:
        sender = call(first.function, *first.args[:-1], part, starts=starts, **first.kwds, **more)
        return pieces(sender, len(starts))

    starts = even_cuts(count, count if count <= _FAN_OUT else math.isqrt(count))[:-1]
    parts = [sender.args[-1] for sender in senders(shuffle)]
    most = max(1, _STREAMS // len(starts))
    rows = [divided(part, starts) for part in (parts if len(parts) <= most else repartition(parts, most))]
    if send([row[0] for row in rows]):
        yield list(itertools.chain.from_iterable(rows))
        yield from ([] for _ in range(count - 1))
        return
    for stream, (start, end) in enumerate(itertools.pairwise([*starts, count])):
        column = [row[stream] for row in rows]
        if end - start == 1:
            yield column
        else:
            second = divided(call(joined, *column), range(start, end), **shuffle.expression.kwds)
            yield from ([piece] for piece in second)
