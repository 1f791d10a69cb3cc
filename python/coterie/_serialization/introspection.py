"""Inspects functions without running them: what they call, and which variables they use."""

from __future__ import annotations

import contextlib
import functools
import operator
import sys
from collections.abc import Callable, Iterable, Iterator
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from coterie._base.inspection.bytecode import operand_names

Namespace = dict[str, Any]
# The type that `functools.lru_cache` returns. Its instances are pickled by name, even if the receiver lacks that name.
Cached: Any = type(functools.cache(len))
# Functions of pandas and numexpr that look up the names in a string among their caller's globals.
_EVALUATING = frozenset({"eval", "evaluate", "query"})


def has_its_name(thing: FunctionType | BuiltinMethodType | type) -> bool:
    """Return whether pickle finds a function or class in this process."""
    return attribute(sys.modules.get(thing.__module__), thing.__qualname__.split(".")) is thing


def attribute(owner: object, path: list[str]) -> object:
    """Return the attribute that a path of names leads to, as pickle looks it up; None if there is none."""
    for name in path:
        owner = getattr(owner, name, None)
    return owner


def inherited(name: str) -> object:
    """Return a global of this process's ``__main__``, or an attribute of one."""
    return operator.attrgetter(name)(sys.modules["__main__"])


def walk(roots: Iterable[object], parts_of: Callable[[Any], Iterable[object]]) -> Iterator[object]:
    """Yield the roots and, recursively, their parts. Each object is yielded once."""
    seen: dict[int, object] = {}  # keeps the objects alive, so that no address is used twice
    pending = list(roots)
    while pending:
        value = pending.pop()
        if id(value) not in seen:
            seen[id(value)] = value
            yield value
            pending += parts_of(value)


def reached(thing: object, arguments: tuple[object, ...] = ()) -> tuple[list[FunctionType], list[object]]:
    """Return the functions that a callable may run, and the objects that those functions can reach.

    Only functions in the callable's own modules and in ``__main__`` are followed.
    """
    modules = {"__main__", *(module_name(function.__globals__) for function in _parts(thing))}
    functions: list[FunctionType] = []

    def used(value: object) -> Iterator[object]:
        if type(value) is not FunctionType:
            yield from (*held(value), *_parts(value))
        elif module_name(value.__globals__) in modules:
            functions.append(value)
            yield from (*held(value), *_parts(value))
            yield from map(value.__globals__.get, operand_names(value.__code__, "LOAD_GLOBAL"))

    return functions, list(walk([*arguments, thing], used))


def defined_in(module: ModuleType) -> list[FunctionType]:
    """Return the functions and methods that a module has defined."""
    return [each for each in functions_in(module) if each.__globals__ is vars(module)]


def functions_in(module: ModuleType) -> list[FunctionType]:
    """Return the functions among a module's globals, and the methods of its own classes."""

    def members(value: Any) -> Iterable[object]:
        if issubclass(type(value), type) and vars(value).get("__module__") == module.__name__:
            return list(vars(value).values())
        if type(value) in (staticmethod, classmethod, property):
            return [value.fget if type(value) is property else value.__func__]
        return wrapped(value) if callable(value) else ()

    values = walk(vars(module).values(), members)
    return [each for each in values if type(each) is FunctionType]


def held(value: Any) -> Iterator[object]:
    """Yield the objects that a callable passes to its code: its own object, bound arguments, defaults, closure."""
    kind = type(value)
    if issubclass(kind, functools.partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif kind in (MethodType, BuiltinMethodType):
        yield value.__self__
    elif kind is not FunctionType:
        yield from wrapped(value)
    else:
        yield from (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        yield from map(contents, value.__closure__ or ())


def _parts(value: Any) -> Iterator[FunctionType]:
    """Yield the functions behind a function, a wrapper, a class or an object.

    `isinstance` and `getattr` are avoided, because they would make a lazy proxy load its object too early.
    """
    kind = type(value)
    if issubclass(kind, functools.partial):
        for part in (value.func, *value.args):
            yield from _parts(part)
    elif kind is MethodType:
        yield from _parts(value.__func__)
        yield from _parts(value.__self__)
    elif kind is FunctionType:
        yield value
    else:
        for base in (value if issubclass(kind, type) else kind).__mro__:
            for member in vars(base).values():
                method = member.__func__ if type(member) in (classmethod, staticmethod) else member
                if type(method) is FunctionType:
                    yield method
    for inner in wrapped(value):
        yield from _parts(inner)


def wrapped(value: object) -> Iterator[object]:
    """Yield the ``__wrapped__`` of an object, as set by `functools.wraps` and `functools.cache`, if it has one."""
    with contextlib.suppress(AttributeError, KeyError, TypeError):
        yield object.__getattribute__(value, "__dict__")["__wrapped__"]


def globals_of(functions: Iterable[FunctionType], *operations: str) -> set[str]:
    """Return the globals on which the functions perform one of the bytecode `operations`, such as "LOAD_GLOBAL"."""
    return set[str]().union(
        *(operand_names(each.__code__, name) for each in functions for name in operations)
    )


def evaluated_names(code: CodeType) -> Iterator[str]:
    """Yield the names in the expressions that code passes as text, such as ``frame.query("price > @limit")``."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from evaluated_names(constant)
        elif isinstance(constant, str) and not _EVALUATING.isdisjoint(code.co_names):
            import re  # seldom needed

            yield from re.findall(r"[^\W\d]\w*" if "evaluate" in code.co_names else r"(?<=@)\w+", constant)


def contents(cell: CellType) -> object:
    """Return the value of a closure's variable; an ellipsis if it has none."""
    try:
        return cell.cell_contents
    except ValueError:
        return ...


def is_of_main(function: FunctionType) -> bool:
    """Return whether a function uses the globals of ``__main__``."""
    return module_name(function.__globals__) == "__main__"


def module_name(namespace: Namespace) -> str:
    """Return the name of the module that has these globals."""
    name = str(namespace.get("__name__"))
    # A spawned worker runs the script under the name `__mp_main__`.
    return "__main__" if name == "__mp_main__" else name
