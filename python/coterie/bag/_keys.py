"""Grouping by key: combining a partition's elements, and the shuffle that brings all values of a key to one partition.

Keys are equal if Python says so, whichever worker has them: `stable_hash` is the same for 1, 1.0 and True. Python's own hash of
a text differs from process to process.
"""

from __future__ import annotations

import functools
import itertools
import operator
import zlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, date, datetime
from enum import Enum
from numbers import Number
from typing import Any

from coterie._coterie import bag_packed, bag_sums, bag_unpacked
from coterie.bag._elements import Function, check_pair
from coterie.bag._known import Lines, merged_words
from coterie.bag._tasks import Batched, Spill, Stored, batches, dump, here, keep

# A group of values, or what a partition has made of it, with its key.
Pair = tuple[Any, Any]
# Adds elements of a partition to a dict, which has one value for each key.
Add = Callable[[dict[Any, Any], Iterable[Any]], None]
# Makes one value of those that several partitions have for a key.
Merge = Callable[[list[Any]], Any]
# How many keys a partition combines in memory before it passes them on.
_KEYS = 1 << 18
# How many values are reduced at a time.
_VALUES = 1 << 20
# How much more memory objects take than their pickles.
_GROWTH = 8
# How many times, and into how many parts, pairs are divided further. The values of one key cannot be divided.
_LEVELS = 3
_PARTS = 256


def check(key: Any, *, is_last_read: bool = False) -> None:
    """Refuse a key that is not equal to itself: its values would never come together."""
    # Tuples compare their items by identity first, so one with NaN in it equals itself until it is pickled.
    if key != key or (isinstance(key, tuple) and any(part != part for part in key)):  # noqa: PLR0124 - that is NaN
        if not is_last_read:  # keys are checked after grouping, when other lines have been read
            here.location = None
        raise ValueError(
            f"the key {key!r} is not equal to itself: use another one for missing values, such as None"
        )


def combined(add: Add, elements: Iterable[Any], *, are_pairs: bool = False) -> Iterable[Pair]:
    """Combine the elements of a partition, and return each key with its value."""
    if isinstance(elements, Lines) and add in (count, add_up):
        if add is count and (words := elements.counts()) is not None:
            return Batched(words)
        if (sums := elements.sums(_KEYS, counts=add is count)) is not None:
            return sums
    return _combined(add, elements, are_pairs=are_pairs)


def _combined(add: Add, elements: Iterable[Any], *, are_pairs: bool) -> Iterator[Pair]:
    iterator = iter(elements)
    groups: dict[Any, Any] = {}
    # Elements are added in batches, so that the loop over them stays inside `add`. A key may then be yielded
    # more than once, which is harmless, as the next step merges equal keys.
    for first in iterator:
        if are_pairs:
            check_pair(first)
        add(groups, itertools.chain((first,), itertools.islice(iterator, _KEYS)))
        if len(groups) > _KEYS:
            yield from groups.items()
            groups = {}
    yield from groups.items()


def merged(merge: Merge, *parts: Stored) -> Iterable[Pair]:
    """Merge the values that partitions have for the same keys, in the order in which the keys come."""
    pairs = itertools.chain.from_iterable(parts)
    if merge not in (sum, total):
        return _merged(merge, _grouped(pairs))
    # Counted words are merged in compiled code, without a Python object for each. Stored parts can be read
    # again if there is anything else.
    words = merged_words(itertools.chain.from_iterable(part.batches() for part in parts))
    if words is not None:
        return Batched([words])
    totals: dict[Any, Any] = {}
    # sum() starts from 0, whereas reduce_by_key() starts from the first value, which may be a text or a list.
    bag_sums(totals, pairs, from_zero=merge is sum)
    deque(map(check, totals), maxlen=0)
    return totals.items()


def _merged(merge: Merge, groups: dict[Any, list[Any]]) -> Iterator[Pair]:
    # Each group is dropped as soon as it is merged, so that its memory is free for the results.
    for key in list(groups):
        check(key)
        yield key, merge(groups.pop(key))


def _grouped(pairs: Iterable[Pair]) -> dict[Any, list[Any]]:
    """Return the list of values of each key."""
    groups = defaultdict[Any, list[Any]](list)
    for key, value in pairs:
        groups[key].append(value)
    return groups


# The shuffle


def scatter(pairs: Iterable[Pair], count: int) -> list[Stored]:
    """Divide pairs among `count` streams by their keys. Each stored pair has several values: see `bag_packed`."""
    return _divided(pairs, count, 0, here.path)


def _divided(pairs: Iterable[Pair], count: int, level: int, file: Spill | str | None) -> list[Stored]:
    extents: list[list[Any]] = [[] for _ in range(count)]
    path = None if file is None else str(file)
    for batch, learn in batches(pairs, here.budget // 32):
        parts = defaultdict[int, list[Pair]](list)
        # Pairs are packed only the first time; those of a further level are packed already.
        for pair in batch if level else bag_packed(batch).items():
            # With the level in the hash, keys that came to the same part are spread when it is divided again.
            parts[hash((stable_hash(pair[0]), level)) % count].append(pair)
        blobs = list(map(dump, parts.values()))
        learn(sum(map(len, blobs)))
        # All parts of a batch are stored together: one by one, they might each be too small for the file, and
        # pile up in memory.
        for part, extent in zip(parts, keep(path, blobs), strict=True):
            extents[part].append(extent)
    return [Stored(file, stream) for stream in extents]


def gather(merge: Merge, *parts: Stored, level: int = 0) -> Iterator[Pair]:
    """Merge the pairs of some keys. If they do not fit into memory, divide them further, and merge part by part."""
    size = sum(part.size for part in parts) * _GROWTH
    pairs = itertools.chain.from_iterable(parts)
    # The levels are limited, because dividing does not help if a single key has most of the values.
    if size <= here.budget or level == _LEVELS:
        return _merged(lambda packed: merge(bag_unpacked(packed)), _grouped(pairs))
    count = min(size // here.budget + 2, _PARTS)
    # In a file of their own, whose room is free again as soon as they are merged.
    smaller = _divided(pairs, count, level + 1, Spill())
    return itertools.chain.from_iterable(gather(merge, part, level=level + 1) for part in smaller)


def stable_hash(key: Any) -> int:
    """Return a number that is the same for equal keys, in every process.

    Keys whose equality cannot be known here all have the same number: they are grouped correctly, by one worker.
    """
    hasher = _BY_HASH.get(type(key).__hash__)
    if hasher is None:
        hasher = next((function for kind, function in _BY_TYPE if isinstance(key, kind)), _unknown)
    return hasher(key)


def _unknown(key: Any) -> int:
    # A scalar of NumPy's equals the Python value that it stands for, so it has to get the same hash.
    is_value = type(key).__module__ == "numpy" and hasattr(key, "item")
    return stable_hash(key.item()) if is_value else 0


def _number(key: Any) -> int:
    """Return the hash of a number: equal numbers have the same, whatever their types."""
    check(key)
    return hash(key)


def _moment(key: datetime) -> int:
    """Return the same number for a time in all time zones."""
    if key.tzinfo is not None:
        key = key.astimezone(UTC).replace(tzinfo=None)
    return stable_hash(key.replace(fold=0).isoformat(timespec="microseconds"))


# A subclass that compares its values in its own way also has its own method `__hash__`.
_BY_HASH: dict[Any, Callable[[Any], int]] = {
    int.__hash__: hash,
    str.__hash__: lambda key: zlib.crc32(key.encode("utf-8", "surrogatepass")),
    bytes.__hash__: zlib.crc32,
    tuple.__hash__: lambda key: hash(tuple(map(stable_hash, key))),
    frozenset.__hash__: lambda key: hash(frozenset(map(stable_hash, key))),
    date.__hash__: date.toordinal,
    Enum.__hash__: lambda key: stable_hash(key.name),
}
_BY_TYPE: tuple[tuple[Any, Callable[[Any], int]], ...] = ((Number, _number), (datetime, _moment))


# What partitions do with the elements of a key


def count(groups: dict[Any, Any], elements: Iterable[Any]) -> None:
    """Count how often each element comes."""
    Counter.update(groups, elements)  # type: ignore[call-overload]  # it takes any dict, and counts fastest


def add_first(key: Function | None, groups: dict[Any, Any], elements: Iterable[Any]) -> None:
    """Keep the first element of each key."""
    for element in elements:
        groups.setdefault(element if key is None else key(element), element)


def add_folded(
    key: Function,
    function: Function,
    initial: Function | None,
    groups: dict[Any, Any],
    elements: Iterable[Any],
) -> None:
    """Reduce the elements of each key with a function of two arguments."""
    for element in elements:
        name = key(element)
        if name in groups:
            groups[name] = function(groups[name], element)
        else:
            # Each key gets a new initial value, as the function may change it.
            groups[name] = element if initial is None else function(initial(), element)


def folded(function: Function, initial: Function | None, values: list[Any]) -> Any:
    """Reduce what `add_folded` has made of a key in each partition."""
    return functools.reduce(function, values, *(() if initial is None else (initial(),)))


def add_up(groups: dict[Any, Any], pairs: Iterable[Pair]) -> None:
    """Add up the values of pairs, which need not be numbers."""
    bag_sums(groups, pairs, from_zero=False)


def total(values: list[Any]) -> Any:
    """Return what `add_up` makes of values."""
    return functools.reduce(operator.add, values)


def add_values(function: Function, groups: dict[Any, Any], pairs: Iterable[Pair]) -> None:
    """Do the same with the values of pairs."""
    for key, value in pairs:
        groups[key] = function(groups[key], value) if key in groups else value


def reduced(function: Function, pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Reduce the values of each key with a function of a list."""
    iterator = iter(pairs)
    while groups := _grouped(itertools.islice(iterator, _VALUES)):
        for key, values in groups.items():
            yield key, function(values)


def keyed(key: Function, part: Iterable[Any]) -> Iterator[Pair]:
    """Yield each element with its key."""
    return ((key(element), element) for element in part)


def whole(values: list[Any]) -> list[Any]:
    """Return the values of a key as they are."""
    return values


# Joins


def looked_up(
    table: Iterable[Any], others: Function, key: Function, part: Iterable[Any], *, keeps: bool
) -> Iterator[Pair]:
    """Yield each element with those of a table that have the same key; if there are none and `keeps`, with None."""
    groups = _grouped(keyed(others, table))
    for name in groups:
        check(name)
    nothing = [None] if keeps else []
    for element in part:
        name = key(element)
        partners = groups.get(name)
        if partners is None:
            check(name, is_last_read=True)
        for other in nothing if partners is None else partners:
            yield other, element


def sided(side: int, key: Function, part: Iterable[Any]) -> Iterator[Pair]:
    """Yield the key of each element, and the element with the side of the join that it is on."""
    return ((key(element), (side, element)) for element in part)


def paired(part: Iterable[Pair], *, keeps_mine: bool, keeps_others: bool) -> Iterator[Pair]:
    """Yield the pairs of the elements on both sides that have the same key."""
    for _, elements in part:
        others, mine = ([element for side, element in elements if side == wanted] for wanted in (0, 1))
        # A side without elements has a single None if the other side is kept, and otherwise gives no pairs.
        for element in mine or [None] * keeps_others:
            for other in others or [None] * keeps_mine:
                yield other, element
