"""The methods of a shared object's class: which ones only read, and how the built-in ones use their arguments."""

from __future__ import annotations

import functools
import inspect
import math
from collections import Counter
from collections.abc import Callable, Generator, ItemsView, KeysView, Sequence, ValuesView
from types import MemberDescriptorType
from typing import Any, Final, TypeVar

from coterie._cluster.recipes.pickling.deep_copies import IMMUTABLE
from coterie._cluster.recipes.pickling.pickles import digest_of
from coterie.exceptions import ConfigError

_F = TypeVar("_F", bound=Callable[..., object])

#: The positional and the keyword arguments of a call.
Arguments = tuple[Any, ...]
Keywords = dict[str, Any]

_BITWISE = ["and", "or", "xor", "lshift", "rshift"]
_ARITHMETIC = ["add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", *_BITWISE]
_CONTAINER = ["getitem", "len", "contains", "iter", "reversed"]
_COMPARISONS = ["eq", "ne", "lt", "le", "gt", "ge"]
#: Operators that change their left side.
IN_PLACE = {"__setitem__", "__delitem__", *(f"__i{name}__" for name in _ARITHMETIC)}
#: The operators that a shared object supports, provided that its class defines them.
OPERATORS: Final = [
    *(f"__{name}__" for name in (*_CONTAINER, *_COMPARISONS, "bool", "int", "call")),
    *(f"__{side}{name}__" for name in _ARITHMETIC for side in ("", "r")),
    *sorted(IN_PLACE),
]

# The methods of built-in containers that iterate over their argument in order.
_ITERATING = frozenset({"extend", "extendleft", "update", "subtract", "__iadd__", "__ior__"})
# Iterables that cannot be pickled, and are sent as lists.
_UNPICKLABLE = (Generator, KeysView, ItemsView, ValuesView)


@functools.cache
def class_attribute(kind: type, name: str) -> object:
    """Return a class's attribute with this name; None if it has none, or only inherits it from `object`."""
    # `__getattribute__` is the exception: it is returned even if the class only inherits it from `object`.
    default = object.__getattribute__ if name == "__getattribute__" else None
    return next((vars(base)[name] for base in kind.__mro__[:-1] if name in vars(base)), default)


_READS = {
    method
    for kind, names in {
        dict: "copy get items keys values",
        list: "copy count index",
        set: "copy difference intersection isdisjoint issubset issuperset symmetric_difference union",
        Counter: "copy elements most_common total __missing__",
    }.items()
    for name in {*names.split(), *OPERATORS} - IN_PLACE
    if (method := class_attribute(kind, name)) is not None
}


def reads(method: _F) -> _F:
    """Mark a method of a shared object's class as read-only. See `Client.object`.

    Such a method runs on the local copy, which is much faster for a large object, and can be used with
    ``linearizable=False``. All other methods count as changes. The parts of its result that the object holds are
    read-only.

    Notes
    -----
    What the method changes in the local copy, as by reading a `defaultdict`, is undone when it returns. A
    cached property stays if nothing else has changed. In a large object, that covers the outermost 256 elements, the lengths of the
    containers among them, and every `defaultdict`. It does not cover the objects of libraries.

    On a read-only value, the method may fill a cache, as a property may. A pydantic model must keep such a cache in a
    private attribute.

    Examples
    --------
    >>> import coterie
    >>> from coterie.client import reads
    >>> class Bank:
    ...     def __init__(self):
    ...         self.accounts = {"ann": 10, "bob": 0}
    ...
    ...     def pay(self, payer, payee, amount):
    ...         if self.accounts[payer] < amount:
    ...             raise ValueError(f"{payer} has only {self.accounts[payer]}")
    ...         self.accounts[payer] -= amount
    ...         self.accounts[payee] += amount
    ...
    ...     @reads
    ...     def balance(self, name):
    ...         return self.accounts[name]
    >>> with coterie.connect("memory:") as client:
    ...     bank = client.object("bank", Bank)
    ...     bank.pay("ann", "bob", 3)
    ...     print(bank.balance("bob"))
    3
    """
    # Mark the method with an attribute. A registry entry would not survive `functools.wraps` or pickling by value.
    method._coterie_reads = True  # type: ignore[attr-defined]  # noqa: SLF001 - on the user's function
    return method


@functools.cache
def is_read(kind: type, name: str) -> bool:
    """Return whether looking up this name, and calling the result, changes nothing.

    That holds for attributes of instances, constants of the class, reading methods of built-in classes, and methods
    marked with `reads`. Everything else counts as a change.
    """
    attribute = class_attribute(kind, name)
    if name == "__getitem__" and class_attribute(kind, "__missing__") is not None:
        return attribute in _READS and is_read(kind, "__missing__")  # a defaultdict adds the missing key
    # A lookup runs code only if the attribute is a descriptor. A slot's descriptor counts as a plain attribute.
    if not hasattr(attribute, "__get__") or isinstance(attribute, MemberDescriptorType):
        return True
    return is_marked(kind, name) or attribute in _READS


@functools.cache
def is_marked(kind: type, name: str) -> bool:
    """Return whether `reads` has marked a method or a property."""
    attribute = class_attribute(kind, name)
    return hasattr(getattr(attribute, "fget", attribute), "_coterie_reads")


@functools.cache
def is_method(kind: Any, name: str) -> bool:
    """Return whether the class attribute `name` is callable when it is looked up on an instance."""
    attribute = None if class_attribute(kind, name) is None else getattr(kind, name, None)
    if callable(attribute):
        return True
    if isinstance(attribute, functools.cached_property) or not inspect.ismethoddescriptor(attribute):
        return False
    # Try the lookup on an instance, because nothing else tells a descriptor-based decorator from a property.
    # Use an uninitialized instance, so that the lookup cannot affect real state.
    try:
        return callable(getattr(kind.__new__(kind), name))
    except Exception:  # noqa: BLE001 - a property may fail on an uninitialized instance
        return False


@functools.cache
def check_method(kind: type, name: str) -> None:
    """Raise an exception unless a class has this method, and it is not a coroutine function."""
    attribute = class_attribute(kind, name)
    if attribute is None:
        raise AttributeError(f"{kind.__name__!r} object has no method {name!r}")
    if inspect.iscoroutinefunction(attribute):
        raise ConfigError(
            f"{name} is a coroutine function; the methods of a shared object must not wait for anything"
        )


def portable_arguments(kind: type, name: str, args: Arguments) -> Arguments:
    """Convert the arguments that a built-in method only iterates over, so that all processes see the same elements."""
    if IMMUTABLE.issuperset(map(type, args)):
        return args
    iterates = name in _ITERATING and not issubclass(kind, set)
    # Convert arguments only for built-in methods. A user-defined method may expect a set, so it must get one.
    if (iterates or name.endswith("update")) and _is_built_in(kind, name):
        args = tuple(list(each) if isinstance(each, _UNPICKLABLE) else each for each in args)
    is_slice = name == "__setitem__" and type(args[0]) is slice and not issubclass(kind, set)
    if (iterates or is_slice) and isinstance(args[-1], set | frozenset) and _is_built_in(kind, name):
        return *args[:-1], list(args[-1])  # the iteration order of a set differs between processes
    return args


def may_store(kind: type, name: str) -> bool:
    """Return whether a mutating method is a built-in one that may store its arguments in the object."""
    return name != "remove" and class_attribute(kind, name) is not None and _is_built_in(kind, name)


def compared_arguments(kind: type, method: str, args: Arguments) -> list[object]:
    """Return the parts of its arguments that a method of a built-in class compares with the object's contents."""
    if issubclass(kind, Sequence):
        return [*args] if method == "remove" else []
    if not (issubclass(kind, dict) and args):
        return [*args]
    if method not in _ITERATING:
        return [args[0]]
    if isinstance(args[0], dict):
        return [*args[0]]
    if isinstance(args[0], list | tuple) and not issubclass(kind, Counter):
        return [pair[0] if type(pair) in (list, tuple) and pair else pair for pair in args[0]]
    return [*args]


def _is_built_in(kind: type, name: str) -> bool:
    defining_module = next(base for base in kind.__mro__ if name in vars(base)).__module__
    return defining_module in ("array", "builtins", "collections", "collections.abc")


def pop_least(elements: set[object], defining_module: str) -> object:
    """Remove and return the least element, which is the same in all processes.

    `set.pop` is unsuitable, because its result depends on hashes and on the set's history.
    """
    least = min(set.__iter__(elements), key=functools.partial(_rank, defining_module))
    set.remove(elements, least)
    return least


def _rank(defining_module: str, value: Any) -> tuple[str, object]:
    """Return a key by which values of any types have the same order in all processes."""
    kind = type(value)
    # The type's name comes first, so that values of different types are never compared. NaN has no order.
    if kind in (str, int, bytes) or (kind is float and not math.isnan(value)):
        return kind.__name__, value
    if kind is tuple:
        return "tuple", [_rank(defining_module, each) for each in value]
    if digest := digest_of(value, defining_module):
        return "", digest
    raise ConfigError(
        "pop cannot choose the same element in all processes, because an element contains itself: use remove"
    )
