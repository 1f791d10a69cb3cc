"""The rules by which the compiled encoder sends objects that are not built in.

The encoder follows pickle's protocol, but asks about each class and each constant only once in a batch. Whatever it
cannot send, or whenever a rule raises an exception, is left to pickle: see `functions.Dumper`.

Each item is still a message of its own, so any worker can take it. A large part that the items share, such as a
class that is pickled with its code, is sent separately: once for all items of a map, and once for each batch of
results.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import operator
import pickle
import sys
import weakref
from collections.abc import Callable
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, Literal

from coterie._base.borrowed import stdlib
from coterie._base.inspection.objects import slots_of
from coterie._coterie import PoolCore
from coterie._pool.failures import reduce_error
from coterie._pool.side_effects import has_side_effect, is_connection, refuse_object
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import Reduced

# The modules that define immutable types which compare by value, such as `Path` and `Decimal`.
_VALUES = frozenset(
    {"builtins", "datetime", "decimal", "fractions", "ipaddress", "numpy", "pathlib", "re", "uuid"}
)
# These types compare by value, but may hold mutable objects.
_HOLDERS = (BuiltinFunctionType, MethodType, tuple, frozenset, slice)
# A class that has one of these attributes takes part in its own pickling.
_HOOKS = ("__getnewargs_ex__", "__setstate__", "__getattr__")
# These types hold NumPy's numbers exactly. NumPy's own reducer takes ten times as long, because it imports a module.
_NUMPY_NUMBERS = {"bool": bool, "int": int, "uint": int, "float": float}
_REDUCE = operator.methodcaller("__reduce__")
_REDUCE_EX = operator.methodcaller("__reduce_ex__", pickle.HIGHEST_PROTOCOL)


class Rule:
    """How the instances of a class are sent.

    ==========  ===============================================================================================
    constant    An instance is pickled once per batch.
    reduce      `function` returns what ``__reduce__`` returns.
    arguments   As `object.__reduce_ex__` asks: ``__new__`` is called with the arguments that `function` returns,
                if any, and the `slots` are copied.
    attributes  The same, and the ``__dict__`` is copied too.
    ==========  ===============================================================================================

    An instance that is not mutable also becomes a constant when it occurs twice in a row.
    """

    def __init__(
        self,
        method: Literal["constant", "reduce", "arguments", "attributes"],
        function: Callable[[Any], object] | None = None,
        *,
        slots: tuple[str, ...] | None = None,
        is_mutable: bool = True,
    ) -> None:
        self.method = method
        self.function = function
        self.slots = slots
        self.is_mutable = is_mutable


_CONSTANT = Rule("constant")
_LEFT_OUT = Rule("reduce", lambda _: (tuple, ()))


class Rules:
    """The rules for the receiver that `main` describes.

    `by_value` pickles a constant that the receiver may be unable to import. The two reducers are those of NumPy's arrays
    and of memoryviews. `take` returns the view to send in place of a large buffer, or None to copy it into the message.
    With `is_scan`, the message is never sent, so it may leave out pipes and sockets.
    """

    def __init__(
        self,
        main: WorkerNamespace,
        by_value: Callable[[object], bytes],
        reduce_array: Callable[[Any], Reduced],
        reduce_view: Callable[[memoryview], Reduced],
        take: Callable[[pickle.PickleBuffer], memoryview | None],
        *,
        is_scan: bool = False,
    ) -> None:
        self._is_scan = is_scan
        # In a worker, the pickles of the classes that the pool has sent by value.
        self._returned: weakref.WeakKeyDictionary[type, bytes] = weakref.WeakKeyDictionary()
        self._main = main
        self._by_value = by_value
        self._reduce_array = reduce_array
        self._reduce_view = reduce_view
        self.take = take

    def rule(self, thing: object) -> Rule:
        """Return the rule for the class of an object."""
        kind: Any = type(thing)
        if kind is FunctionType or issubclass(kind, (type, enum.Enum)):
            return _CONSTANT
        if has_side_effect(kind):
            return _LEFT_OUT if self._is_scan and is_connection(kind) else refuse_object(thing)
        if issubclass(kind, BaseException):
            return Rule("reduce", reduce_error)
        is_mutable = not is_value(kind)
        if (reducer := self._reducer(kind)) is not None:
            return Rule("reduce", reducer, is_mutable=is_mutable)
        # This raises an error for a class that keeps state in C, as a lock does. A proxy answers for another object.
        if _REDUCE_EX(thing)[1][0] is not kind:
            return Rule("reduce", _REDUCE_EX, is_mutable=is_mutable)
        arguments = operator.methodcaller("__getnewargs__") if hasattr(kind, "__getnewargs__") else None
        slots = tuple(slots_of(kind))
        method: Literal["attributes", "arguments"] = (
            "attributes" if hasattr(thing, "__dict__") else "arguments"
        )
        return Rule(method, arguments, slots=slots or None, is_mutable=is_mutable)

    def _reducer(self, kind: Any) -> Callable[[Any], object] | None:
        """Return the function that reduces an instance; None if the class has the default reduction."""
        if (registered := stdlib.REDUCERS.get(kind)) is not None:
            return registered
        if kind is memoryview:
            return self._reduce_view
        if kind.__module__ == "numpy":
            if kind.__name__ in ("ndarray", "memmap"):
                return self._reduce_array
            if to_python := _NUMPY_NUMBERS.get(kind.__name__.rstrip("123468")):
                return lambda number: (kind, (to_python(number),))
        return copyreg.dispatch_table.get(kind) or _own_reducer(kind)

    def constant(self, thing: Any) -> bytes:
        """Return the pickle of a class, a function or an immutable object."""
        if isinstance(thing, type) and self._returned and thing in self._returned:
            return self._returned[thing]
        # A function that travels by value has state, which may be shared with the rest of its item.
        may_have_state = callable(thing) and not isinstance(thing, (type, enum.Enum))
        try:
            pickled = pickle.dumps(thing, pickle.HIGHEST_PROTOCOL)
        except Exception:
            if may_have_state:
                raise
        else:
            if self._main.is_pool or b"__main__" not in pickled:
                return pickled
            if isinstance(thing, (type, FunctionType)) and self._main.has(thing):
                return pickled
        if may_have_state:
            raise pickle.PicklingError("a function that travels by value is no constant")
        pickled = self._by_value(thing)
        if len(pickled) >= PoolCore.threshold():
            raise pickle.PicklingError("a class that holds large data is no constant")
        # The pool's process ignores the state of a class that it has sent, so this pickle never gets stale.
        if self._main.is_pool and isinstance(thing, type) and _is_received(thing):
            self._returned[thing] = pickled
        return pickled


def _is_received(kind: type) -> bool:
    from coterie._serialization import by_value  # cloudpickle loads slowly

    return by_value.is_received(kind)


@functools.lru_cache(256)
def is_value(kind: Any) -> bool:
    """Return whether the instances of a class are known to be immutable, and to hold nothing that is not."""
    # A class that hashes by value promises to be immutable. NumPy's records, of the class `void`, break that promise.
    if str(kind.__module__).partition(".")[0] in _VALUES and kind.__hash__ not in (None, object.__hash__):
        return kind not in _HOLDERS and kind.__name__ not in ("void", "record")
    return issubclass(kind, getattr(sys.modules.get("datetime"), "tzinfo", ()))


def _own_reducer(kind: Any) -> Callable[[Any], object] | None:
    """Return a function that calls the class's own reducer; None if the encoder can do without."""
    if kind.__reduce_ex__ is not object.__reduce_ex__:
        return _REDUCE_EX
    if kind.__reduce__ is not object.__reduce__:
        return _REDUCE
    return None if _is_ordinary(kind) else _REDUCE_EX


def _is_ordinary(kind: Any) -> bool:
    """Return whether `object.__reduce_ex__` describes an instance by its arguments, ``__dict__`` and slots."""
    return (
        kind.__getstate__ is object.__getstate__
        and type(kind.__getattribute__) is not FunctionType
        and not issubclass(kind, (list, dict))
        and not any(hasattr(kind, name) for name in _HOOKS)
    )
