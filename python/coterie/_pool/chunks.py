"""The chunks of a map. The items of a chunk share objects with each other and with the function, as in multiprocessing.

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
from coterie._pool.functions import ONE, CallStyle, Definition, Dumper, Function
from coterie._pool.reach import Main, held, is_importable, walk
from coterie._pool.reductions import is_value

# An object of one of these types is constant if all its parts are constant.
_COMPOSITES = (FunctionType, BuiltinFunctionType, MethodType, functools.partial, tuple, frozenset)


class Chunk:
    """The items of a chunk, and the function to call on each. A task calls this object with an item's index."""

    def __init__(self, function: Function, style: CallStyle, items: Sequence[Any]) -> None:
        self._function = function
        self._style = style
        self._items = items

    def __call__(self, index: int) -> object:
        item = self._items[index]
        return self._function(item) if self._style == ONE else self._function(*item)


class Chunks:
    """How a map is divided into chunks. The pool's core reads these attributes, and calls these methods.

    `definition` is the encoded function if the function has state, and None otherwise.
    """

    def __init__(
        self,
        dumper: Dumper,
        define: Callable[..., PoolFunction],
        function: Function,
        style: CallStyle,
        size: int,
        definition: Definition | None,
    ) -> None:
        self.size = size
        self.has_state = definition is not None
        self.scanning_rules = dumper.scanning_rules
        self._dumper = dumper
        self._define = define
        self._function = function
        self._style = style
        self._definition = definition or ()

    @functools.cached_property
    def function_parts(self) -> dict[int, object]:
        """The objects that the function holds, such as the object of a bound method, by their `id`."""
        return self._dumper.parts(self._function)

    def copy(self, count: int) -> PoolFunction:
        """Return a copy of the function for a chunk of `count` items."""
        return self._define(self._style, *self._definition, calls=count)

    def join(self, items: list[object]) -> PoolFunction | None:
        """Encode items together with the function, and return a function that takes an index into them."""
        try:
            definition = self._dumper.chunk(Chunk(self._function, self._style, items))
        except Exception:  # noqa: BLE001 - the items are then sent singly, and only the unpicklable one fails
            return None
        return self._define(ONE, *definition, calls=len(items))


def shares_objects(function: Function, arguments: list[object], dumper: Dumper) -> bool:
    """Return whether arguments refer to objects that a function holds, and so must be encoded together with it."""
    if all(map(_is_value, arguments)) or is_constant(function, dumper.main):
        return False
    parts = dumper.parts(arguments)
    return not parts.keys().isdisjoint(dumper.parts(function))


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
    return isinstance(thing, (type, ModuleType, enum.Enum)) or is_value(type(thing))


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
