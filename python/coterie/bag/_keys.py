"""Grouping by key: combining a partition's elements, and the shuffle that brings all values of a key to one partition.

A dict keeps NaNs apart, so they are united where the values of a key are merged. That costs one test for each
distinct key, and none for each element.
"""

from __future__ import annotations

import functools
import itertools
import operator
import pickle
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Any, TypeVar

from coterie._coterie import bag_packed, bag_sums, bag_unpacked
from coterie._distributed.cancellation import checked
from coterie.bag._elements import Function, check_pair
from coterie.bag._equality import OwnHashError, canonical, partial_hash, stable_hash, with_nan
from coterie.bag._known import Lines, merged_words
from coterie.bag._sorting import ordered
from coterie.bag._spilling import GROWTH, divided, pickled_size
from coterie.bag._tasks import Batched, Part, Spill, Stored, dump, here

T = TypeVar("T")
# A key and its value. The value is an element, a list of elements, or a partial result.
Pair = tuple[object, Any]
# One partial result for each key.
Groups = dict[object, object]
# Adds elements of a partition to its groups.
Add = Callable[[Groups, Iterable[Any]], None]
# Merges the values that several partitions have for a key.
Merge = Callable[[list[Any]], object]
# How many keys a partition combines in memory before it passes them on.
_KEYS = 1 << 18
# How many values are reduced at a time.
_VALUES = 1 << 20
# Shuffled pairs that do not fit in memory are subdivided at most `_LEVELS` times, into at most `_PARTS` parts
# each time. The values of a single key always stay together.
_LEVELS = 3
_PARTS = 256


def combined(add: Add, elements: Part, *, are_pairs: bool = False) -> Iterable[Pair]:
    """Combine the elements of a partition, and return each key with its value."""
    if isinstance(elements, Lines) and add in (count, add_up):
        if add is count and (words := elements.counts()) is not None:
            return Batched(words)
        if (sums := elements.sums(_KEYS, counts=add is count)) is not None:
            return sums
    return _combined(add, elements, are_pairs=are_pairs)


def _combined(add: Add, elements: Part, *, are_pairs: bool) -> Iterator[Pair]:
    iterator = iter(checked(elements))
    groups: Groups = {}
    # Add elements in batches, so that the per-element loop runs inside `add`. `groups` may be flushed between
    # batches, so a key may be yielded more than once. That is harmless, as the next step merges equal keys.
    for first in iterator:
        if are_pairs:
            check_pair(first)
        if add in (bag_sums, add_up) and type(first) is tuple and list(map(type, first)) == [str, int]:
            # The fast path of `bag_sums` needs an empty dict, so pass it all pairs at once. Memory is no concern,
            # because `(str, int)` pairs are small.
            bag_sums(groups, itertools.chain((first,), iterator), from_zero=add is bag_sums, most=_KEYS)
        else:
            add(groups, itertools.chain((first,), itertools.islice(iterator, min(_KEYS, here.budget >> 12))))
        if len(groups) > _KEYS or _is_too_large(groups):
            yield from groups.items()
            groups = {}
    yield from groups.items()


def _is_too_large(groups: Groups) -> bool:
    # Do not measure if there are few keys. Their values must fit in memory anyway, and pickling those values after
    # each batch could be expensive.
    if len(groups) < _PARTS:
        return False
    newest = list(itertools.islice(reversed(groups.items()), 64))
    return 2 * pickled_size(newest) * len(groups) > here.budget * len(newest)


def merged(merge: Merge, *parts: Stored) -> Iterable[Pair]:
    """Merge the values of each key across partitions, keeping the keys in order of first occurrence."""
    pairs = itertools.chain.from_iterable(parts)
    # Try to merge word counts in compiled code, which creates no Python object per word. If the parts turn
    # out to hold other pairs, they are read again below.
    batches = itertools.chain.from_iterable(part.batches() for part in parts)
    if merge in (sum, total) and (words := merged_words(batches)) is not None:
        return Batched([words])
    # Use a factor of 2 instead of `GROWTH`, because the parts have most keys in common, so merging shrinks the data.
    if 2 * sum(part.size for part in parts) > here.budget:
        groups = _regrouped((key, (number, value)) for number, (key, value) in enumerate(pairs))
        return _in_order((rows[0][0], (key, merge([value for _, value in rows]))) for key, rows in groups)
    if merge not in (sum, total):
        return _merged(merge, _grouped(pairs))
    totals: Groups = {}
    # sum() starts from 0, whereas reduce_by_key() starts from the first value, which may be a string or a list.
    bag_sums(totals, pairs, from_zero=merge is sum)
    return _merged(merge, _grouped(totals.items())) if with_nan(totals) else totals.items()


def _merged(merge: Merge, groups: dict[object, list[object]]) -> Iterator[Pair]:
    # As in a dict, the first of several equal keys stands for all.
    firsts: dict[object, object] = {}
    for key in with_nan(groups):
        if (first := firsts.setdefault(canonical(key), key)) is not key:
            groups[first] += groups.pop(key)
    # Each group is dropped as soon as it is merged, so that its memory is free for the results.
    for key in list(groups):
        yield key, merge(groups.pop(key))


def _grouped(pairs: Iterable[Pair]) -> dict[object, list[object]]:
    """Return the list of values of each key."""
    groups = defaultdict[object, list[object]](list)
    for key, value in pairs:
        groups[key].append(value)
    return groups


# The shuffle


def scatter(
    pairs: Iterable[Pair], count: int, starts: Sequence[int] = (), *, is_packed: bool = False
) -> list[Stored]:
    """Divide pairs among `count` partitions by their keys. `starts` gives the first partition of each stream.

    The values of a key within a batch are packed into one stored pair: see `bag_packed`.

    A key with its own ``__hash__`` may equal any other, and only a dict in one process can tell. So hashes bring equal
    keys together only if all keys have one form: the same parts of them have a stable hash. The task reports the forms
    that it has seen. If a shuffle has several, its first partition gets all streams, sender by sender.
    """
    starts = list(starts or range(count))
    forms = here.report.key_forms

    def stream_of(pair: Pair) -> int:
        try:
            code = stable_hash(pair[0])
            forms.add(None)
        except OwnHashError:
            code, form = partial_hash(pair[0])
            forms.add(form)
        # The last stream is read last, so the values of a key stay in order.
        return (len(starts) if len(forms) > 1 else bisect_right(starts, hash((code, 0)) % count)) - 1

    return divided(pairs, stream_of, len(starts), here.path, iter if is_packed else _packed)


def _packed(pairs: Iterable[Pair]) -> Iterable[Pair]:
    return bag_packed(pairs).items()


def gather(merge: Merge, *parts: Stored, level: int = 0) -> Iterator[Pair]:
    """Merge the pairs of some keys. If they do not fit into memory, divide them further, and merge part by part."""
    size = sum(part.size for part in parts) * GROWTH
    pairs = itertools.chain.from_iterable(parts)
    # Limit the recursion depth, because dividing does not help if a single key has most of the values.
    if size <= here.budget or level == _LEVELS:
        return _merged(lambda packed: merge(bag_unpacked(packed)), _grouped(pairs))
    count = min(size // here.budget + 2, _PARTS)
    # Include the level in the hash, so that keys which landed in the same part are now spread out. The smaller parts are
    # written to a separate file, which is freed as soon as they are merged.
    level += 1
    try:
        smaller = divided(pairs, lambda pair: hash((stable_hash(pair[0]), level)) % count, count, Spill())
    except OwnHashError:
        # Python's hash is right within one process. It is the second choice, as it gives another order in each run.
        pairs = itertools.chain.from_iterable(parts)
        smaller = divided(pairs, lambda pair: hash((canonical(pair[0]), level)) % count, count, Spill())
    return itertools.chain.from_iterable(gather(merge, part, level=level) for part in smaller)


def _regrouped(pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Return the list of values of each key, in any order, from pairs that need not fit into memory."""
    return gather(whole, *divided(pairs, lambda _: 0, 1, Spill(), _packed))


def _in_order(numbered: Iterable[tuple[int, T]]) -> Iterator[T]:
    """Sort elements by their sequence numbers, which restores the order of an in-memory grouping."""
    return map(operator.itemgetter(1), ordered(operator.itemgetter(0), False, numbered))


# Combining the elements of a key


def count(groups: Groups, elements: Part) -> None:
    """Count the occurrences of each element."""
    Counter.update(groups, elements)  # type: ignore[call-overload]  # it takes any dict, and counts fastest


def add_first(key: Function | None, groups: Groups, elements: Part) -> None:
    """Keep the first element of each key."""
    for element in elements:
        groups.setdefault(element if key is None else key(element), element)


def add_folded(
    key: Function, function: Function, initial: Function | None, groups: Groups, elements: Part
) -> None:
    """Reduce the elements of each key with a function of two arguments."""
    new = object()
    firsts: dict[object, object] = {}
    for element in elements:
        name = key(element)
        try:
            total = groups[name]
        except KeyError:
            total = new
            # Unite NaNs at once, because `function` may be unable to merge two results.
            if type(name) is not str and type(name) is not int and (united := canonical(name)) is not name:
                firsts = firsts or {canonical(one): one for one in with_nan(groups)}
                name = firsts.setdefault(united, name)
                total = groups.get(name, new)
        if total is not new:
            groups[name] = function(total, element)
        else:
            # Each key gets a new initial value, as the function may change it.
            groups[name] = element if initial is None else function(initial(), element)


def folded(function: Function, initial: Function | None, values: list[object]) -> object:
    """Merge the per-partition results of `add_folded` for one key."""
    return functools.reduce(function, values, *(() if initial is None else (initial(),)))


def add_up(groups: Groups, pairs: Iterable[Pair]) -> None:
    """Add up the values of pairs, which need not be numbers."""
    bag_sums(groups, pairs, from_zero=False)


def total(values: list[object]) -> object:
    """Merge the per-partition results of `add_up` for one key."""
    return functools.reduce(operator.add, values)


def add_values(function: Function, groups: Groups, pairs: Iterable[Pair]) -> None:
    """Reduce the values of pairs by key with a binary function."""
    for key, value in pairs:
        groups[key] = function(groups[key], value) if key in groups else value


def reduced(function: Function, pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Reduce the values of each key with a function of a list."""
    iterator = iter(pairs)
    while groups := _grouped(itertools.islice(iterator, _VALUES)):
        for key, values in groups.items():
            yield key, function(values)


def keyed(key: Function, part: Part) -> Iterator[Pair]:
    """Yield each element with its key."""
    return ((key(element), element) for element in checked(part))


def whole(values: list[T]) -> list[T]:
    """Return the values of a key as they are."""
    return values


# Joins

# Copying the rows of one key takes about as long as loading and indexing this many bytes of a table.
_COPY_COST = 256


def looked_up(table: Stored, others: Function, key: Function, part: Part, *, keeps: bool) -> Iterator[Pair]:
    """Pair each element with the table rows that share its key. With `keeps`, pair an unmatched element with None."""
    if table.size * GROWTH > here.budget:
        # The table does not fit in memory, so group both sides on disk, and then restore the order of the elements.
        sides = itertools.chain(sided(0, others, table), sided(1, lambda row: key(row[1]), enumerate(part)))
        rows = paired(_regrouped(sides), keeps_mine=keeps, keeps_others=False)
        yield from _in_order((number, (other, element)) for other, (number, element) in rows)
        return
    # Each partition gets its own rows, because later functions may change them. If the worker has an index, a partition
    # copies the rows that it needs from there, until loading the whole table is cheaper.
    index = table.cache.get("index", {})
    if "index" in table.cache and not index:
        index = table.cache["index"] = _indexed(table, others)
    groups = {} if index else _indexed(table, others)
    room = table.size
    nothing = [None] if keeps else []
    count = 0
    for element in checked(part):
        count += 1
        name = key(element)
        partners = groups.get(name)
        if partners is None and (united := canonical(name)) is not name:
            partners = groups.get(name := united)
        if partners is None and name in index:
            copy = dump(index[name])
            partners = groups[name] = pickle.loads(copy)
            if (room := room - len(copy) - _COPY_COST) < 0:
                groups = _indexed(table, others) | groups
        for other in nothing if partners is None else partners:
            yield other, element
    if count * _COPY_COST < table.size:
        # Partitions are short beside the table, so the next one builds the index. Each join has its own table.
        table.cache.setdefault("index", {})


def table_keys(table: Stored, key: Function) -> Container[object]:
    """Return the canonical keys of a table's rows."""
    return table.cache.get("index") or set(map(canonical, map(key, table)))


def _indexed(table: Stored, key: Function) -> dict[object, list[object]]:
    groups = _grouped(keyed(key, table))
    for name in with_nan(groups):
        groups.setdefault(canonical(name), []).extend(groups.pop(name))
    return groups


# `sided` and `paired` keep their names, because pickles and `explain` have them.
def sided(side: int, key: Function, part: Part) -> Iterator[Pair]:
    """Yield `(key, (side, element))` for each element, where `side` marks its side of the join."""
    return ((key(element), (side, element)) for element in checked(part))


def paired(part: Iterable[Pair], *, keeps_mine: bool, keeps_others: bool) -> Iterator[Pair]:
    """For each key, pair every element of one side of a join with every element of the other side."""
    # An empty side is replaced by `[None]` if the join keeps the other side's unmatched elements.
    instead_of_mine = [None] if keeps_others else []
    instead_of_others = [None] if keeps_mine else []
    for _, elements in part:
        others = [element for side, element in elements if side == 0]
        mine = [element for side, element in elements if side == 1]
        for element in mine or instead_of_mine:
            for other in others or instead_of_others:
                yield other, element
