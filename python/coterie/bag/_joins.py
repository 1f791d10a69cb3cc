"""The plan of a join, which is chosen when the bag is computed: send a small side to all partitions, or shuffle both."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple, NoReturn

from coterie.bag import _elements as each, _keys as keys
from coterie.bag._elements import Function
from coterie.bag._equality import canonical
from coterie.bag._plans import shuffle
from coterie.bag._tasks import Call, Expression, Part, Piece, Stored, call, joined, once, pieces

#: Computes pieces, keeps them for the rest of the computation, and returns their pickled sizes.
Measure = Callable[[Sequence[Piece]], list[int]]

# Each partition of the other side may load all of a small side. So a side counts as small up to `_PARTITIONS` times the
# size of such a partition, within these bounds in bytes.
_SMALL = 1 << 18, 1 << 23
_PARTITIONS = 4


class Side(NamedTuple):
    """One side of a join."""

    parts: list[Expression]
    key: Function
    #: Whether its unmatched elements are kept.
    keeps: bool


def join(mine: Side, other: Side) -> Iterable[Expression]:
    """Return the partitions of a join, with pairs of an element of `other` and an element of `mine`."""
    if len(other.parts) == 1 and not other.keeps:
        return _broadcast(other, mine)
    sides = {"split": len(mine.parts), "keys": (mine.key, other.key), "keeps": (mine.keeps, other.keeps)}
    marker = call(joined_by_size, *mine.parts, *other.parts, **sides)
    # Wrap each piece in a call, so that it is stored if several results need it, like any other partition.
    return (call(joined, piece) for piece in pieces(marker, max(len(mine.parts), len(other.parts))))


def joined_by_size(*_parts: Part, **_sides: object) -> NoReturn:
    """Mark the expression of a task as a join. This function is never called, because `plan` replaces the task."""
    raise NotImplementedError


def plan(marker: Call, measure: Measure) -> Sequence[Expression]:
    """Return the partitions of a join. Of a large side, only the first partition is stored in order to measure it."""
    split = marker.kwds["split"]
    parts = [[once(first), *rest] for first, *rest in (marker.args[:split], marker.args[split:])]
    mine, other = map(Side, parts, marker.kwds["keys"], marker.kwds["keeps"])
    count = max(map(len, parts))
    own_size, other_size = measure([first for first, *_ in parts])
    if _is_small(other, other_size, own_size, measure):
        result = _broadcast(other, mine)
    elif _is_small(mine, own_size, other_size, measure):
        result = [call(each.mapped, itemgetter(1, 0), part) for part in _broadcast(mine, other)]
    else:
        result = shuffle_sides(mine, other)
    return [*result, *([] for _ in range(count - len(result)))]


def shuffle_sides(mine: Side, other: Side) -> list[Call]:
    """Return the partitions of a join whose sides go into one shuffle. Each element is tagged with its side."""
    tagged = [
        call(keys.sided, at, side.key, one) for at, side in enumerate([other, mine]) for one in side.parts
    ]
    groups = shuffle(tagged, keys.whole, max(len(mine.parts), len(other.parts)))
    return [call(keys.paired, one, keeps_mine=mine.keeps, keeps_others=other.keeps) for one in groups]


def _is_small(side: Side, first: int, opposite: int, measure: Measure) -> bool:
    """Whether a side is small. `first` and `opposite` are the sizes of the first partition of each side.

    If that seems likely, the side's partitions are computed, and replaced by the stored ones.
    """
    least, most = _SMALL
    limit = min(max(_PARTITIONS * opposite, least), most)
    if first * len(side.parts) > 2 * limit:
        return False
    rest = list(map(once, side.parts[1:]))
    side.parts[1:] = rest
    return first + sum(measure(rest)) <= limit


def _broadcast(small: Side, large: Side) -> list[Call]:
    """Let each partition of the large side look up its elements in all of the small side."""
    table = once(call(joined, *small.parts))
    lookups = [
        call(keys.looked_up, table, small.key, large.key, one, keeps=large.keeps) for one in large.parts
    ]
    if not small.keeps:
        return lookups
    # No partition knows which rows were matched elsewhere, so each also stores the keys that it has matched.
    streams = [pieces(one._replace(function=_with_matched_keys), 2) for one in lookups]
    rest = call(_unmatched, table, small.key, *(matched for _, matched in streams))
    *others, last = (pairs for pairs, _ in streams)
    return [*(call(joined, pairs) for pairs in others), call(joined, last, rest)]


def _with_matched_keys(
    table: Stored, others: Function, key: Function, part: Part, *, keeps: bool
) -> tuple[Part, Part]:
    """Return the pairs of `looked_up`, and a set that holds the matched keys once those pairs have been read."""
    known = keys.table_keys(table, others)
    matched = set[object]()

    def noted(element: object) -> object:
        if (name := canonical(key(element))) in known:
            matched.add(name)
        return name

    return keys.looked_up(table, others, noted, part, keeps=keeps), matched


def _unmatched(table: Stored, key: Function, *matched: Part) -> Iterator[keys.Pair]:
    names = set(itertools.chain.from_iterable(matched))
    return ((row, None) for row in table if canonical(key(row)) not in names)
