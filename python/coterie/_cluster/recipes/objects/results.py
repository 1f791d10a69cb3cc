"""What a caller gets from a shared object: copies, whose parts are read-only if the object holds them."""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from collections.abc import Callable, Container, ItemsView, Iterator, KeysView, ValuesView
from types import BuiltinMethodType, CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final

from coterie._cluster.recipes.objects.methods import Arguments, class_attribute, is_method, is_read
from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE, copy_of, guarded_copy, is_opaque
from coterie._cluster.recipes.pickling.pickles import digest_of, dumps
from coterie.exceptions import ConfigError

#: A sentinel that is used in place of a method's result when the method returns the whole state.
WHOLE: Final = object()
_ROUTINES: Final = (FunctionType, MethodType, BuiltinMethodType, functools.partial)
# The methods of built-in containers that remove the value that they return, and those that leave it in place.
_REMOVING: Final = frozenset({"pop", "popitem", "popleft"})
_LOOKING_UP: Final = frozenset({"__getitem__", "__missing__", "get", "setdefault"})

#: Returns the ids of the values that the stored state holds. It may take time in proportion to the state.
HeldIds = Callable[[], Container[int]]


class Items(list[object]):
    """The items of an iterator that a method has returned."""


def for_caller(value: object, state: object, name: str, args: Arguments, held_ids: HeldIds | None) -> object:
    """Return a copy of the result of a method or an attribute. `held_ids` is None for a built-in container.

    If `value` is the whole state, the result is `WHOLE`, because the caller already has a shared object for it.
    """
    if type(value) in IMMUTABLE or value is NotImplemented:
        return value
    if value is state:
        return WHOLE
    kind: type = type(state)
    result_kind: type = type(value)
    if name == "get" and len(args) == 2 and value is args[1] and is_read(kind, name):
        return value  # the caller's own default
    if isinstance(value, _ROUTINES):
        function = detached(value, state)
        # A bound method that comes from an attribute or a property could be mistaken for a method of the shared object.
        is_bound = owner_of(function) is not None or isinstance(function, functools.partial)
        return read_only(function, name) if is_bound and not is_method(kind, name) else function
    if not _is_lazy(result_kind):
        return guarded_copy(value, _held(value, kind, name, args, held_ids))
    # Copy the items now. Otherwise an iterator or a view would read the state later, while other calls change it.
    items: tuple[object, ...] = tuple(value)  # type: ignore[arg-type]
    return _like(value, guarded_copy(items, _held(items, kind, name, args, held_ids)))


def _like(lazy: object, items: tuple[Any, ...]) -> object:
    """Return an iterator or a dict view of the same kind as `lazy`, with these items."""
    if isinstance(lazy, KeysView):
        return dict.fromkeys(items).keys()
    if isinstance(lazy, ItemsView):
        return dict(items).items()
    return dict(enumerate(items)).values() if isinstance(lazy, ValuesView) else iter(items)


@functools.cache
def _is_lazy(kind: type) -> bool:
    return issubclass(kind, Iterator | Items | KeysView | ItemsView | ValuesView)


def _held(
    value: object, kind: type, name: str, args: Arguments, held_ids: HeldIds | None
) -> Container[int] | None:
    """Return the ids of the parts of a result that the state holds; None if it holds the result itself."""
    if _is_attribute(kind, name):
        return None
    if name == "copy":
        return ()
    if held_ids is not None:
        return () if _is_flat(value) else held_ids()
    if name in _REMOVING:
        return ()
    if name in _LOOKING_UP and not (args and type(args[0]) is slice and not issubclass(kind, dict)):
        return None
    # The result is a new container. Its elements come from the state, or from an operand.
    return _element_ids(value).difference(*map(_element_ids, args))


@functools.cache
def _is_attribute(kind: type, name: str) -> bool:
    """Return whether a name is that of a stored attribute, or of a constant of the class."""
    member = class_attribute(kind, name)
    return isinstance(member, MemberDescriptorType) or not hasattr(member, "__get__")


def _element_ids(value: object) -> set[int]:
    if isinstance(value, dict):
        return {*map(id, value), *map(id, value.values())}
    return {*map(id, value)} if isinstance(value, list | set | deque | tuple) else set()


def _is_flat(value: object) -> bool:
    """Return whether a value certainly has no part that could be made read-only."""
    if isinstance(value, tuple):
        return all(type(each) in IMMUTABLE or _is_flat(each) for each in value)
    return is_opaque(type(value))


def owner_of(function: object) -> object:
    """Return the object that a bound method may change; None for other values."""
    owner = function.__self__ if isinstance(function, MethodType | BuiltinMethodType) else None
    return None if isinstance(owner, type | ModuleType) or type(owner) in IMMUTABLE else owner


def detached(function: Callable[..., object], state: object) -> Callable[..., object]:
    """Return a version of `function` that works on a copy of the state.

    `deepcopy` is not enough, because it leaves closures and built-in methods unchanged.
    """
    cells = (function.__closure__ or ()) if isinstance(function, FunctionType) else ()
    if isinstance(function, BuiltinMethodType) and (owner := owner_of(function)) is not None:
        with contextlib.suppress(TypeError):  # An owner that cannot be copied is not part of the state.
            function = getattr(copy_of(owner), function.__name__)
    elif isinstance(function, FunctionType) and any(_holds(cell, state) for cell in cells):
        cells = tuple(CellType(copy_of(state)) if _holds(cell, state) else cell for cell in cells)
        closure = FunctionType(function.__code__, function.__globals__, None, function.__defaults__, cells)
        closure.__kwdefaults__ = function.__kwdefaults__
        return closure
    return copy_of(function)


def read_only(method: Any, name: str) -> Callable[..., object]:
    """Wrap a method or a partial that is bound to a copy, so that it raises an exception if it changes the copy."""
    owner = getattr(method, "__self__", method)
    before = _contents(owner)

    def call(*args: object, **named: object) -> object:
        result = method(*args, **named)
        if _contents(owner) != before:
            raise ConfigError(
                f"{name} is no method of the shared object's class, so its change is not stored: define it in the class"
            )
        return result

    return call


def _contents(owner: object) -> object:
    """Return a value that changes when an object does; None if it cannot be pickled."""
    with contextlib.suppress(Exception):  # pickling raises exceptions of many types
        return digest_of(owner, "") or dumps(
            owner, type(owner)
        )  # an object that contains itself has no digest
    return None


def detach_error(error: BaseException) -> None:
    """Replace the containers in an exception with copies. Other objects are kept, so they need not be copyable."""
    error.args = tuple(map(_plain_copy, error.args))
    vars(error).update({name: _plain_copy(value) for name, value in vars(error).items()})


def _plain_copy(value: object) -> object:
    if isinstance(value, dict | list | set | tuple):
        with contextlib.suppress(Exception):  # a user's class may raise any exception
            return copy_of(value)
    return value


def _holds(cell: CellType, value: object) -> bool:
    with contextlib.suppress(ValueError):  # the cell is empty
        return cell.cell_contents is value
    return False
