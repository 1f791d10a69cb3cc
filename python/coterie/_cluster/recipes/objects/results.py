"""What a caller gets from a shared object: copies, whose parts are read-only if the object holds them."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, ItemsView, Iterable, Iterator, KeysView, ValuesView
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from coterie._cluster.recipes.objects.methods import Arguments, is_marked, is_method, is_read
from coterie._cluster.recipes.pickling.copies import IMMUTABLE, copy_of
from coterie._cluster.recipes.pickling.pickles import state_digest
from coterie._cluster.recipes.pickling.read_only import is_read_only, parts_of
from coterie.exceptions import ConfigError

#: A sentinel that is used in place of a method's result when the method returns the whole state.
WHOLE: Final = object()
# The methods whose results are the caller's to change.
_PLAIN_RESULTS: Final = frozenset({"copy", "pop", "popitem", "popleft"})
# The methods of built-in containers that return a new container.
_NEW_CONTAINERS: Final = frozenset(
    {"difference", "intersection", "most_common", "symmetric_difference", "union"}
    | {f"__{side}{name}__" for name in ("add", "sub", "mul", "and", "or", "xor") for side in ("", "r")}
)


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
    kind = type(state)
    if not is_read(kind, name):
        is_plain = name in _PLAIN_RESULTS
        if held_ids is not None and not is_plain:
            held = held_ids()
            is_plain = not any(id(part) in held for part in parts_of([value])[0])
        return _copy(value, state, name, is_plain=is_plain)
    result = _copy(value, state, name, is_plain=name == "copy")
    is_new = name in _NEW_CONTAINERS or (name == "__getitem__" and type(args[0]) is slice)
    if is_new and is_read_only(result) and not is_marked(kind, name):
        return type(value)(result)  # type: ignore[call-arg] # its elements stay read-only
    return result


def _copy(value: object, state: object, name: str, *, is_plain: bool) -> object:
    if isinstance(value, Iterator | Items):
        # Copy the items now. Otherwise the iterator would read the state later, while other commands change it.
        return iter(copy_of(list(value), read_only=not is_plain))
    if isinstance(value, (KeysView, ItemsView, ValuesView)):
        return _view_of(value)
    if not callable(value):
        return copy_of(value, read_only=not is_plain)
    function = detached(value, state)
    # A bound method that comes from an attribute or a property could be mistaken for a method of the shared object.
    is_disguised = owner_of(function) is not None and not is_method(type(state), name)
    return read_only(function, name) if is_disguised else function


def _view_of(view: Iterable[Any]) -> object:
    """Return the same kind of dict view, backed by a copy of the data."""
    # The views of a dict cannot be copied, and a list would lack their set operations.
    parts = copy_of(list(view), read_only=True)
    if isinstance(view, KeysView):
        return dict.fromkeys(parts).keys()
    return dict(parts).items() if isinstance(view, ItemsView) else dict(enumerate(parts)).values()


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
    """Wrap a method that is bound to a copy, so that it raises an exception if it changes the copy."""
    before = state_digest(method.__self__, "")

    def call(*args: object, **named: object) -> object:
        result = method(*args, **named)
        if state_digest(method.__self__, "") != before:
            raise ConfigError(
                f"{name} is no method of the shared object's class, so its change is not stored: define it in the class"
            )
        return result

    return call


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
