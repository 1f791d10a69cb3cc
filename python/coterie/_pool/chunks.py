"""The chunks of a map. The items of a chunk share objects with each other and with the function, as in multiprocessing.

An item may change the function's state, or an object that several items refer to. Only later items of the same chunk
see that change, so results do not depend on which worker runs an item.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import operator
import pickle
from collections.abc import Callable, Iterable, Sequence
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, cast

from coterie._coterie import PoolFunction
from coterie._pool.functions import ONE, CallStyle, Definition, Dumper, Function, call_with
from coterie._pool.reductions import is_value
from coterie._pool.side_effects import SideEffectError, has_side_effect
from coterie._serialization.introspection import held, walk
from coterie._serialization.namespaces import WorkerNamespace, is_importable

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

    `encoded` is None unless the function has state, or must be pickled anew for each chunk.
    """

    def __init__(
        self,
        dumper: Dumper,
        define: Callable[..., PoolFunction],
        function: Function,
        style: CallStyle,
        size: int,
        encoded: EncodedFunction | None,
    ) -> None:
        self.size = size
        self.has_state = encoded is not None
        self.is_single_use = encoded is not None and encoded.definition is None
        self.scanning_rules = dumper.scanning_rules
        self._dumper = dumper
        self._define = define
        self._function = function
        self._style = style
        self._encoded = encoded

    @property
    def function_parts(self) -> dict[int, object]:
        """The mutable objects that the function holds, by their `id`."""
        return {} if self._encoded is None else self._encoded.parts()

    def copy(self, count: int) -> PoolFunction:
        """Return a copy of the function for a chunk of `count` items."""
        definition = cast("Definition", cast("EncodedFunction", self._encoded).definition)
        return self._define(self._style, *definition, calls=count)

    def join(self, items: list[object]) -> PoolFunction | None:
        """Encode items together with the function, and return a function that takes an index into them."""
        try:
            definition = self._dumper.chunk(Chunk(self._function, self._style, items))
        except Exception:  # noqa: BLE001 - the items are then sent singly, and only the unpicklable one fails
            if not self.is_single_use:
                return None
            definition = self._dump_with_failures(items)
        return self._define(ONE, *definition, calls=len(items))

    def _dump_with_failures(self, items: list[object]) -> Definition:
        """Encode a chunk whose unpicklable items raise their errors, since its function cannot be sent without them."""
        calls = []
        for item in items:
            try:
                self._dumper.reusable_function([item])
                calls.append(functools.partial(call_with, self._function, self._style, item))
            except Exception as error:  # noqa: BLE001 - whatever a user's class raises
                calls.append(functools.partial(_raise_error, error))
        try:
            return self._dumper.chunk(Chunk(operator.call, ONE, calls))
        except Exception as error:  # noqa: BLE001 - the same
            return self._dumper.chunk(Chunk(_raise_error, ONE, [error] * len(items)))


class EncodedFunction:
    """A function that workers cannot find by name, encoded for them.

    Its `definition` is None if pickling it has side effects. It then travels with each chunk or call.
    """

    def __init__(self, function: Function, dumper: Dumper) -> None:
        self._function = function
        self._dumper = dumper
        parts: dict[int, object] = {}
        definition = dumper.encode(function, parts)
        # A pickler tells the parts only in a second pass, which may not be needed.
        self._parts = None if definition is None else parts
        self.definition = definition or dumper.reusable_function(function)

    def parts(self) -> dict[int, object]:
        """Return the mutable objects that the function holds, such as the object of a bound method, by their `id`."""
        if self._parts is None:
            is_stateless = is_constant(self._function, self._dumper.main)
            self._parts = {} if is_stateless else self._dumper.parts(self._function)
        return self._parts

    def shares_objects(self, arguments: list[object]) -> bool:
        """Return whether arguments refer to the function's parts, and so must be encoded together with it."""
        if all(map(_is_value, arguments)) or not self.parts():
            return False
        try:
            return not self.parts().keys().isdisjoint(self._dumper.parts(arguments))
        except SideEffectError:
            return True


def _raise_error(error: Exception) -> object:
    raise error


def is_constant(function: object, main: WorkerNamespace) -> bool:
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


def closure_generators(function: object, main: WorkerNamespace) -> list[object]:
    """Return the random generators in the closures and defaults of the functions that a callable sends by value."""

    def parts_of(thing: object) -> Iterable[object]:
        return () if type(thing) is FunctionType and is_importable(thing, main) else held(thing)

    functions = [each for each in walk([function], parts_of) if type(each) is FunctionType]
    if not (parts := [part for each in functions for part in parts_of(each)]):
        return []
    from coterie._serialization.fingerprints import (
        is_generator,  # only functions that are sent by value need it
    )

    return list(filter(is_generator, walk(parts, parts_of)))


def _is_value(thing: object) -> bool:
    return isinstance(thing, (type, ModuleType, enum.Enum)) or is_value(cast("type", type(thing)))


def _is_named(function: Function) -> bool:
    """Return whether a function is pickled by its name, like those of NumPy, or has no state, like an `itemgetter`."""
    if type(function).__module__ == "operator":
        return True
    if has_side_effect(type(function)):
        return False
    try:
        reduce = copyreg.dispatch_table.get(type(function))
        return isinstance(
            reduce(function) if reduce else function.__reduce_ex__(pickle.HIGHEST_PROTOCOL), str
        )
    except Exception:  # noqa: BLE001 - whatever a user's class raises
        return False
