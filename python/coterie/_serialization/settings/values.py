"""What kind of object a global holds, and what that object holds. Reading runs none of the program's code."""

from __future__ import annotations

import contextlib
import inspect
import logging
import sys
from collections.abc import Set as AbstractSet
from contextvars import ContextVar
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, NoReturn

from coterie._base.inspection.objects import read_closure, read_namespace, stored_attributes
from coterie._base.inspection.origins import is_standard, is_user_code
from coterie._serialization import introspection
from coterie._serialization.fingerprints import ATOMS

DEFINITIONS = (FunctionType, type, ModuleType, introspection.Cached)
# The names that Python, `abc` and pytest add to modules and classes.
_INTERNAL_PREFIXES = ("__", "_abc_", "@")
# The methods of objects that stand for something outside the process, and of lazy ones, which pickling would load.
_RESOURCE_METHODS = frozenset({"fileno", "close", "aclose", "__del__", "__class__", "_fetch_all"})


class Scope(NamedTuple):
    """What belongs to the program, besides the modules that are not installed."""

    packages: AbstractSet[str] = frozenset()

    def has_module(self, name: str) -> bool:
        """Return whether an imported module is the program's."""
        module: Any = sys.modules.get(name)
        return type(module) is ModuleType and (
            name.partition(".")[0] in self.packages or is_user_code(module)
        )

    def has_class(self, kind: type) -> bool:
        """Return whether a class is the program's."""
        return str(kind.__module__).partition(".")[0] in self.packages or is_user_code(kind)

    def has_bases(self, kind: type) -> bool:
        """Return whether no library's base class keeps anything in a class, or in its instances."""
        plain = ("object", "ABC", "Generic", "Protocol")
        return all(each.__name__ in plain or self.has_class(each) for each in kind.__mro__)


def is_filled_getter(value: Any) -> bool:
    """Return whether an object is a cached function without parameters that has its result."""
    if type(value) is not introspection.Cached:
        return False
    cached: Any = value
    code = getattr(cached.__wrapped__, "__code__", None)
    return code is not None and cached.cache_info().currsize == 1 and not any(inspect.getargs(code))


def name_kind(value: Any) -> str:
    """Return the name of an object's class. A function, a class or a module has its own name."""
    kind = type(value)
    if kind is FunctionType:
        code = value.__code__
        return f"{introspection.module_name(value.__globals__)}.{value.__qualname__}:{code.co_firstlineno}"
    if issubclass(kind, ModuleType):
        return f"module {introspection.module_name(read_namespace(value))}"
    if issubclass(kind, (type, introspection.Cached)):
        name = f"definition {value.__module__}.{getattr(value, '__qualname__', '')}"
    else:
        name = kind.__name__ if kind in ATOMS else f"{kind.__module__}.{kind.__qualname__}"
    return name.replace("__mp_main__", "__main__")


def read_parts(value: Any) -> dict[Any, Any]:
    """Return the variables of a closure or a context, or the attributes of any other object."""
    kind = type(value)
    if kind is FunctionType:
        return read_closure(value)
    if issubclass(kind, (type, ModuleType)):
        variables = vars(value).copy()
        return {
            name: each for name, each in variables.items() if not str(name).startswith(_INTERNAL_PREFIXES)
        }
    if kind is ContextVar:
        with contextlib.suppress(LookupError):  # it is not set, and has no default
            return {None: value.get()}
    return stored_attributes(value)


def is_constant(value: Any) -> bool:
    """Return whether an object's pickle cannot change. That of a logger has only its name."""
    if type(value) in (tuple, frozenset):
        return all(map(is_constant, value))
    is_value = is_immutable(value) and not (callable(value) or isinstance(value, tuple | frozenset))
    return type(value) is logging.Logger or (is_value and is_standard(type(value)))


def is_proxy(value: object) -> bool:
    """Return whether an object stands for another one, which any use of it may load."""
    return any("__class__" in vars(each) for each in type(value).__mro__[:-1])


def name_logger(logger: logging.Logger) -> str:
    """Return a logger's name as it is in the program. A worker imports the script under another name."""
    return logger.name.replace("__mp_main__", "__main__")


def is_immutable(value: Any) -> bool:
    """Return whether an object is hashed by its contents, which therefore must not change."""
    if isinstance(value, tuple | frozenset):
        return all(map(is_immutable, value))
    kind: Any = type(value)
    return value is None or kind.__hash__ not in (None, object.__hash__)


def compares_by_identity(kind: Any) -> bool:
    """Return whether the instances of a class equal only themselves, and so not their copies."""
    return kind.__eq__ is object.__eq__


def refuse_object(thing: object) -> NoReturn:
    """A reducer for objects that must not be copied."""
    raise TypeError(f"cannot pickle {type(thing).__name__!r} object")


def is_resource(thing: object) -> bool:
    """Return whether an object stands for something outside the process, or is lazy."""
    kind = type(thing)
    if name_kind(thing).startswith(
        ("coterie.", "multiprocessing.", "itertools.", "os._Environ", "numpy.memmap")
    ):
        return True
    return any(not _RESOURCE_METHODS.isdisjoint(vars(base)) for base in kind.__mro__[:-1])
