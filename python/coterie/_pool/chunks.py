"""The chunks of a map. A chunk is pickled with its function, so its items share objects, as in multiprocessing.

An item may change the function's state, or an object that several items refer to. Only later items of the same chunk
see that change, so results do not depend on which worker runs an item.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import pickle
from collections.abc import Callable, Iterable, Sequence
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

from coterie._coterie import PoolFunction
from coterie._pool.functions import ONE, CallStyle, Dumper, Function
from coterie._pool.host import Host
from coterie._pool.reach import Main, held, is_importable, walk

# The modules that define immutable types which compare by value, such as `Path` and `Decimal`.
_VALUES = frozenset(
    {"builtins", "datetime", "decimal", "fractions", "ipaddress", "numpy", "pathlib", "re", "uuid"}
)
# An object of one of these types is constant if all its parts are constant.
_COMPOSITES = (FunctionType, BuiltinFunctionType, MethodType, functools.partial, tuple, frozenset)
# Strings, bytes and tuples of at least this length are sent only once per chunk, as mutable objects are.
_LONG = 4096


class Chunk:
    """The items of a chunk, and the function to call on each. A task calls this object with an item's index."""

    def __init__(self, function: Function, style: CallStyle, items: Sequence[Any]) -> None:
        self._function, self._style, self._items = function, style, items

    def __call__(self, number: int) -> object:
        function, item = self._function, self._items[number]
        if number == len(self._items) - 1:
            # Free the function and items now, because the worker keeps this object until its function id is reused.
            del self._function, self._items
        return function(item) if self._style == ONE else function(*item)


class State:
    """The objects that a function holds, such as the object of a bound method."""

    def __init__(self, function: Function, dumper: Dumper) -> None:
        self._function, self._dumper = function, dumper

    @functools.cached_property
    def _parts(self) -> dict[int, object]:
        is_stateless = is_constant(self._function, self._dumper.main)
        return {} if is_stateless else self._dumper.contents(self._function)

    def is_in(self, arguments: list[object]) -> bool:
        """Return whether arguments refer to one of these objects, and so must be pickled together with the function."""
        if all(map(_is_value, arguments)) or not self._parts:
            return False
        is_flat = all(map(_has_values, arguments))
        parts = {id(each): each for each in arguments} if is_flat else self._dumper.contents(arguments)
        return any(_must_be_shared(parts[address]) for address in parts.keys() & self._parts.keys())


class Chunks:
    """How a map is divided into chunks. The pool's core calls `join` with the items of each chunk."""

    def __init__(
        self, host: Host, define: Callable[..., PoolFunction], function: Function, style: CallStyle, size: int
    ) -> None:
        self.size = size
        # Whether to call `join` for every chunk. If not, it is called only for chunks whose items need pickling.
        self.is_always = size > 1 and not is_constant(function, host.dumps.main)
        self._host, self._define, self._function, self._style = host, define, function, style
        self._state = State(function, host.dumps)

    def join(self, items: list[object]) -> PoolFunction | None:
        """Return a function that takes an index into `items`; None if the items share nothing mutable."""
        if self.size == 1:
            if not self._state.is_in(items):
                return None
        elif not self.is_always and not _share_objects(items, self._host.dumps):
            return None
        try:
            with self._host.copies.only_for_chunks():
                definition = self._host.dumps.function(Chunk(self._function, self._style, items))
        except Exception:  # noqa: BLE001 - the items are then sent singly, and only the unpicklable one fails
            return None
        return self._define(ONE, *definition)


def is_constant(function: object, main: Main) -> bool:
    """Return whether a function has no state that one call could change for later calls."""

    def parts_of(thing: object) -> Iterable[object]:
        if not isinstance(thing, _COMPOSITES) or is_importable(thing, main):
            return ()
        if isinstance(thing, MethodType):
            return thing.__func__, thing.__self__
        if isinstance(thing, (tuple, frozenset)):
            return thing
        return *held(thing), *(vars(thing).values() if isinstance(thing, FunctionType) else ())

    return all(
        isinstance(each, _COMPOSITES) or _is_value(each) or (callable(each) and _is_named(each))
        for each in walk([function], parts_of)
    )


def _is_value(thing: object) -> bool:
    """Return whether an object is known to be immutable and to contain no other objects."""
    kind: Any = type(thing)
    # A class that hashes by value promises to be immutable. Tuples and bound methods may still hold mutable objects.
    is_compared_by_value = kind.__hash__ not in (None, object.__hash__) and kind not in _COMPOSITES
    return isinstance(thing, (type, ModuleType, enum.Enum)) or (
        str(kind.__module__).partition(".")[0] in _VALUES and is_compared_by_value
    )


def _is_named(function: Function) -> bool:
    """Return whether a function is pickled by its name, like those of NumPy, or has no state, like an `itemgetter`."""
    if type(function).__module__ == "operator":
        return True
    try:
        reduce = copyreg.dispatch_table.get(type(function))
        return isinstance(
            reduce(function) if reduce else function.__reduce_ex__(pickle.HIGHEST_PROTOCOL), str
        )
    except Exception:  # noqa: BLE001 - whatever a user's class raises
        return False


def _share_objects(items: list[Any], dumper: Dumper) -> bool:
    """Return whether several items refer to the same mutable or long object."""
    # The checks run from the cheapest to the most expensive. The last check pickles every item.
    if len(items) < 2 or all(map(_is_value, items)):
        return False
    if len(set(map(id, items))) == len(items) and all(map(_has_values, items)):
        return False
    # Compare the first two items without pickling. This finds the shared table in `[(table, 1), (table, 2)]`.
    shallow = (item if type(item) in (tuple, list) else [item] for item in items[:2])
    if _have_in_common({id(part): part for part in parts} for parts in shallow):
        return True
    return _have_in_common(map(dumper.contents, items))


def _has_values(item: object) -> bool:
    """Return whether an item is a tuple, list or dict that holds only immutable values."""
    if type(item) is tuple or type(item) is list:
        return all(map(_is_value, item))
    return type(item) is dict and all(map(_is_value, item.values()))


def _have_in_common(items: Iterable[dict[int, object]]) -> bool:
    """Return whether two items contain an object that must stay shared. Each item is a dict of its parts by `id`."""
    seen: dict[int, object] = {}  # keeps the objects alive, so that no address is used twice
    for parts in items:
        if any(_must_be_shared(parts[address]) for address in seen.keys() & parts.keys()):
            return True
        seen |= parts
    return False


def _must_be_shared(thing: object) -> bool:
    if isinstance(thing, (FunctionType, BuiltinFunctionType, type, ModuleType)):
        return False
    if isinstance(thing, (str, bytes, tuple, frozenset)):
        return len(thing) >= _LONG  # a tuple's items are checked separately
    return not _is_value(thing)
