"""The lazy, element-by-element operations that workers apply to a partition."""

from __future__ import annotations

import codecs
import copy
import functools
import heapq
import inspect
import itertools
import math
import random
import reprlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set as AbstractSet, Sized
from enum import IntEnum, auto
from operator import itemgetter
from typing import Any, NamedTuple, TypeVar

from coterie._base.exports import import_on_use
from coterie._distributed.cancellation import checked
from coterie.bag._casts import cast_column
from coterie.bag._files import Text, lines
from coterie.bag._known import FLAT, Lines, not_blank
from coterie.bag._tasks import Part, Whole, here, skip, unstored
from coterie.exceptions import ConfigError

# Pickles written by release 0.3.0 expect these names in this module.
__getattr__ = import_on_use(
    __name__, dict.fromkeys(("cuts", "ordered", "ranges", "sample"), "coterie.bag._sorting")
)


T = TypeVar("T")


class Skips(NamedTuple):
    """The errors that cause an element to be skipped, and the ID under which skipped elements are counted."""

    errors: tuple[type[Exception], ...] = ()
    number: int = 0
    #: Identifies the `skip_errors` call. All partitions of that call have the same value.
    call: int = 0


class Pairing(IntEnum):
    """How `zipped` checks that skipped elements do not misalign partitions. Later members are stricter."""

    #: No partition skips elements independently of the others.
    PLAIN = auto()
    #: One partition skips elements, which may make the lengths differ. The lengths are compared at the first
    #: skipped element, because `take` may stop before the end.
    LENGTHS_AT_GAP = auto()
    #: One partition skips elements at unknown positions, so the lengths are compared before any pair is yielded.
    LENGTHS_FIRST = auto()
    #: Several partitions skip elements, and must do so at the same positions.
    SAME_GAPS = auto()


NONE = Skips()
Function = Callable[..., Any]


def mapped(function: Function, elements: Part, *more: Part, skips: Skips = NONE) -> Part:
    """Apply a function to each element. Leave out elements for which it raises one of the errors in `skips`."""
    if skips.errors:
        return starmapped(function, zip(elements, *more, strict=False), skips)
    # If `function` has a compiled equivalent, add it to the steps that `Lines` runs later.
    known = elements.then(function) if isinstance(elements, Lines) and not more else None
    return known or _applied(map, function, elements, *more)


def starmapped(function: Function, elements: Part, skips: Skips = NONE) -> Part:
    """Like `mapped`, but unpack each element into the arguments of the call."""
    if skips.errors:
        return _loop(functools.partial(unpacked, function), elements, skips)
    return _applied(itertools.starmap, function, elements)


def _applied(apply: Callable[..., Part], function: Function | None, elements: Part, *more: Part) -> Part:
    """Apply a function through a built-in such as `map` or `filter`, which keeps no element longer than needed.

    These built-ins mistake a StopIteration from the function for the end of the input. Here it is an error.
    """
    # `end()` runs only when the input is exhausted. So if `check()` finds that it has not run, `function`
    # must have raised StopIteration.
    ends: list[bool] = []

    def end() -> Iterator[object]:
        ends.append(True)
        yield from ()

    def check() -> Iterator[object]:
        if not ends:
            raise RuntimeError(f"{function} raised StopIteration, as next() does on an exhausted iterator")
        yield from ()

    return itertools.chain(apply(function, itertools.chain(checked(elements), end()), *more), check())


def _loop(function: Callable[..., T], elements: Part, skips: Skips) -> Iterator[T]:
    for element in checked(elements):
        try:
            value = function(element)
        except skips.errors as error:
            skip(error, skips.number)
            continue
        yield value


def mapped_together(
    function: Function,
    slots: Sequence[int | str],
    args: tuple[object, ...],
    kwds: dict[str, object],
    *parts: Part,
    skips: Skips = NONE,
    pairing: Pairing = Pairing.PLAIN,
) -> Part:
    """Apply a function to the elements of several partitions at once; `slots` says which arguments they are."""

    def call(*row: object) -> object:
        values = list(args)
        named = dict(kwds)
        for slot, value in zip(slots, row, strict=True):
            if isinstance(slot, str):
                named[slot] = value
            else:
                values[slot] = value
        return function(*values, **named)

    return starmapped(call, zipped(*parts, pairing=pairing), skips)


def filtered(predicate: Function | None, elements: Part, *, keeps: bool = True, skips: Skips = NONE) -> Part:
    """Yield the elements for which a predicate is true, or with `keeps=False`, those for which it is false."""
    if isinstance(elements, Lines) and predicate is str.strip and keeps and not skips.errors:
        return elements.then(not_blank) or filter(not_blank, elements)
    if not skips.errors:
        return _applied(filter if keeps else itertools.filterfalse, predicate, elements)
    return _passed(predicate or bool, elements, keeps=keeps, skips=skips)


def _passed(predicate: Function, elements: Part, *, keeps: bool, skips: Skips) -> Iterator[object]:
    for element in checked(elements):
        try:
            passes = bool(predicate(element)) is keeps
        except skips.errors as error:
            skip(error, skips.number)
            continue
        if passes:
            yield element


def flattened(elements: Iterable[Iterable[object]], skips: Skips = NONE) -> Part:
    """Flatten one level of nesting."""
    if not skips.errors:
        known = elements.then(FLAT) if isinstance(elements, Lines) else None
        return known or FLAT(elements)
    # Convert each element to a list first, so that a generator that fails midway is skipped with all its items.
    return itertools.chain.from_iterable(_loop(list, elements, skips))


# The placeholder for bytes that cannot be decoded. It is a lone surrogate, which never occurs in valid text.
_UNDECODED = "\udcff"
codecs.register_error("coterie.mark", lambda error: (_UNDECODED, error.end))


def decoded(*texts: Text, skips: Skips) -> Iterator[object]:
    """Yield the lines of files, without those that cannot be decoded."""
    for text in texts:
        if text.errors != "strict":
            yield from lines(text)
            continue
        # A decoder cannot continue after raising an error, so have it replace invalid bytes with a marker instead.
        for line in lines(text._replace(errors="coterie.mark")):
            if _UNDECODED in (line[0] if text.with_path else line):
                skip(UnicodeError("the line has bytes that are not in the file's encoding"), skips.number)
            else:
                yield line


#: The functions that take `skips`.
SKIPPING = (mapped, mapped_together, starmapped, filtered, flattened, decoded)


def getter(key: object, *default: object) -> Function:
    """Return the function that takes an item from an element, or a tuple of items if `key` is a list."""
    # A list of one key cannot use `itemgetter`, which would return the item itself and not a tuple.
    if not default and isinstance(key, list) and len(key) > 1 and list not in map(type, key):
        return itemgetter(*key)
    if default or isinstance(key, list):
        return functools.partial(_item, key, default)
    return itemgetter(key)


def _item(key: object, default: tuple[object, ...], element: Any) -> object:
    if isinstance(key, list):
        return tuple(_item(each, default, element) for each in key)
    try:
        return element[key]
    except (KeyError, IndexError):
        if default:
            return default[0]
        raise


def key_function(key: object) -> Function:
    """Return `key` if it is callable, or else a function that selects `key` from each element."""
    return key if callable(key) else getter(key)


def takes_several(function: Function) -> bool:
    """Return whether a function needs more than one argument."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (ValueError, TypeError):
        return False
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return sum(each.kind in kinds and each.default is each.empty for each in parameters) > 1


def unpacked(function: Function, element: Iterable[object]) -> object:
    """Call a function with the items of an element as its arguments."""
    return function(*element)


def check_pair(element: object) -> None:
    """Raise an error for a value that is not a pair, but that Python would unpack like one."""
    # A dict of two fields, or a string of two letters, would be unpacked without an error.
    if type(element) is not list and isinstance(element, (Mapping, AbstractSet, str, bytes)):
        raise TypeError(
            f"pairs of a key and a value are needed, not a {type(element).__name__} such as {reprlib.repr(element)}: "
            "create pairs first, for example with pluck([key, value])"
        )


def as_pairs(part: Iterable[T]) -> Iterator[T]:
    """Return elements that must be pairs. For speed, only the first element is checked."""
    iterator = iter(part)
    first = list(itertools.islice(iterator, 1))
    for element in first:
        check_pair(element)
    return itertools.chain(first, iterator)


def map_value(function: Function, pair: Iterable[object]) -> tuple[object, object]:
    """Apply a function to the value of a pair."""
    if type(pair) is not tuple:
        check_pair(pair)
    key, value = pair
    return key, function(value)


def applied(function: Function, *args: object, **kwds: object) -> Part:
    """Apply a function to partitions."""
    return partition(function(*args, **kwds))


def partition(result: object) -> Part:
    """Convert the result of a user's function into a partition."""
    if not isinstance(result, Iterable) or isinstance(result, (str, bytes)):
        return [result]
    # Keep arrays and mappings whole: converting them to lists would lose an array's arithmetic and a mapping's values.
    kind = type(result)
    is_whole = isinstance(result, Mapping) or hasattr(kind, "__array__") or hasattr(kind, "shape")
    return Whole(result) if is_whole and not isinstance(result, Iterator) else result


#: The error for pairing the elements of bags that skip errors independently.
UNPAIRED = (
    "skip_errors may drop different records from each bag, so zip or map would pair the wrong ones: combine the "
    "bags first, then apply the functions that may fail, and then call skip_errors"
)


def zipped(*parts: Part, pairing: Pairing = Pairing.PLAIN) -> Iterator[tuple[object, ...]]:
    """Zip partitions, which must have the same length and must skip the same positions."""
    try:
        if pairing is Pairing.PLAIN:
            yield from zip(*parts, strict=True)
            return
        rows = (tuple(zip(*row, strict=True)) for row in zip(*map(_with_gaps, parts), strict=True))
        for elements, gaps in rows:
            if pairing is not Pairing.LENGTHS_FIRST and len(set(gaps)) == 1:
                yield elements
            elif pairing is Pairing.SAME_GAPS:
                raise ConfigError(UNPAIRED)
            else:
                yield from [elements, *(later for later, _ in rows)]
    except ValueError as error:
        # Reword only the error from `zip` itself. A user's function may also raise `ValueError` during iteration.
        if not str(error).startswith("zip() argument"):
            raise
        raise ValueError(
            "bags can be combined only if their partitions have the same lengths: filter and skip errors afterward, or call "
            "repartition(1) on each bag"
        ) from error


def _with_gaps(part: Iterable[T]) -> Iterator[tuple[T, int]]:
    """Yield each element, and how many were skipped just before it."""
    before = here.skip_count
    for element in part:
        yield element, here.skip_count - before
        before = here.skip_count


def sampled(part: Iterable[T], probability: float, seed: int) -> Iterator[T]:
    """Yield each element with the given probability."""
    draw = random.Random(seed).random  # noqa: S311 - not for secrets
    return (element for element in part if draw() < probability)


def halved(part: Iterable[T], count: int) -> Iterator[list[T]]:
    """Divide a partition into `count` lists of about the same length."""
    elements = list(part)
    for index in range(count):
        yield elements[len(elements) * index // count : len(elements) * (index + 1) // count]


def accumulated(function: Function, initial: tuple[object, ...], *parts: Part) -> Iterator[list[object]]:
    """Yield the running totals of each partition. The first list starts with the initial value, if there is one."""
    totals = list(initial)
    # Keep the total in a tuple, so that an empty tuple can mean "no total yet". None may be a valid total.
    total = initial
    for part in parts:
        for element in checked(part):
            total = (function(*total, element) if total else element,)
            totals += total
        yield totals
        totals = []


# Reductions


def folded(function: Function, initial: tuple[object, ...], part: Part) -> object:
    """Reduce elements with a function of two arguments."""
    # Copy the initial value, because the function may mutate its first argument.
    return functools.reduce(function, checked(part), *copy.deepcopy(initial))


def reduced(function: Function, part: Part) -> Iterator[object]:
    """Yield the result for a partition, or nothing if the partition is empty."""
    iterator = iter(part := unstored(part))
    for first in itertools.islice(iterator, 1):
        # Do not pass on a `Whole` that has no length. It may wrap an iterator from which `first` was just taken.
        is_whole = type(part) is Whole and isinstance(part.value, Sized)
        yield function(part if is_whole else itertools.chain((first,), iterator))


def on_list(function: Function, part: Part) -> object:
    """Call a function with a partition as a list, which it may read several times, or with the value of a `Whole`."""
    return function(part.value if type(part) is Whole else list(part))


def merged_results(function: Function, *parts: Part, empty: Function | None = None) -> Iterator[object]:
    """Merge the results of several partitions. If there are none, merge ``[empty([])]``, or yield nothing."""
    results = list(itertools.chain.from_iterable(parts))
    if results or empty is not None:
        yield function(results or [empty([])])  # type: ignore[misc]


def only(part: Iterable[T]) -> T:
    """Return the only element."""
    (element,) = part
    return element


def length(part: Part) -> int:
    """Return the number of elements."""
    if type(part) is Whole:
        return len(part.value)  # iterating over a DataFrame would count its columns, not its rows
    # A deque of length 0 consumes the elements without a loop in Python, and keeps none of them.
    numbers = itertools.count()
    deque(zip(part, numbers), maxlen=0)  # noqa: B905 - `numbers` is endless, and advances once per element
    return next(numbers)


def largest(count: int, key: Function | None, part: Iterable[Any]) -> list[object]:
    """Return the largest elements, the largest first."""
    return heapq.nlargest(count, checked(part), key)


def largest_of_all(count: int, key: Function | None, parts: Iterable[Iterable[Any]]) -> list[object]:
    """Return the largest elements among the largest of each partition."""
    return heapq.nlargest(count, itertools.chain.from_iterable(parts), key)


# A base value, the number of values, `sum(value - base)`, and `sum((value - base) ** 2)`.
Moments = tuple[Any, int, Any, Any]


def moments(part: Part) -> Moments:
    """Return the sums that the mean and the variance of a partition need.

    Using differences from the first value preserves the digits that squares of large values would lose.
    """
    base = None
    count = 0
    total = 0
    squares = 0
    for value in map(_widened, part):
        base = value if base is None else base
        offset = value - base
        count += 1
        total += offset
        squares += offset * offset
    return base, count, total, squares


def all_moments(parts: Sequence[Moments]) -> Moments:
    """Merge the moments of partitions."""
    base, count, total, squares = parts[0]
    for other, more, offset, offset_squares in parts[1:]:
        # Rebase this partition's sums on the first partition's base value, using (d + s)² = d² + 2ds + s².
        shift = other - base
        count += more
        total += offset + more * shift
        squares += offset_squares + 2 * shift * offset + more * shift * shift
    return base, count, total, squares


def variance(sums: Moments, ddof: int) -> float:
    """Return the variance of values with these moments."""
    _, count, total, squares = sums
    if count <= ddof:
        raise ValueError(f"the variance with ddof={ddof} needs more than {count} elements")
    result = (squares * count - total * total) / (count * (count - ddof))
    return result if getattr(result, "ndim", 0) and _kind(result) == "f" else float(result)


def root(value: Any) -> Any:
    """Return the square root of a float, or of each number in an array."""
    return math.sqrt(value) if type(value) is float else value**0.5


def summed(part: Part) -> Moments:
    """Return only the sums that the mean needs. The base is 0, because an infinite base would make them NaN."""
    numbers = itertools.count(1)
    total = sum(map(_widened, itertools.compress(part, numbers)))
    return 0, next(numbers) - 1, total, 0


def _widened(value: Any) -> Any:
    """Convert a NumPy or pandas number or array to a type whose sums do not overflow."""
    if type(value) in (int, float) or not hasattr(value, "astype") or (kind := _kind(value)) not in "biufc":
        return value
    return value.astype("c16" if kind == "c" else "f8") if value.ndim else value.item()


def _kind(array: object) -> str:
    # A DataFrame has no dtype.
    return getattr(getattr(array, "dtype", None), "kind", "f")


def mean(sums: Moments) -> object:
    """Return the mean of values with these moments."""
    base, count, total, _ = sums
    if not count:
        raise ValueError("an empty bag has no mean")
    # Divide only once, at the end, so that integer sums stay exact until then.
    return (base * count + total) / count


# Data frames


def frame(part: Part, meta: Any, columns: Sequence[str] | None) -> object:
    """Return a pandas DataFrame of elements."""
    import pandas as pd  # type: ignore[import-untyped,unused-ignore]  # optional

    if meta is None:
        return pd.DataFrame(list(part), columns=columns)
    types = meta.dtypes if isinstance(meta, pd.DataFrame) else pd.Series(dict(meta), dtype=object)
    # Start from the objects, because pandas would turn integers into floats if one is missing.
    result = pd.DataFrame(list(part), columns=list(types.index), dtype=object)
    for position, dtype in enumerate(types):
        result.isetitem(position, cast_column(result.iloc[:, position], dtype))
    return result
