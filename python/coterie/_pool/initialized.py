"""Lets functions that are sent by value see the globals that a worker's initializer has set.

Such a function brings copies of the globals that it uses, with the values that they have in the pool's process. The
worker's values replace those copies for each global that the initializer has assigned or changed. All others keep the
sender's value, so that a notebook can change a setting between two calls.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import pickle
import sys
from collections.abc import Callable, Iterator
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

Namespace = dict[str, Any]

# Only plain data of at most this size is compared. An initializer that uses any other object may have changed it.
_COMPARED_BYTES = 1 << 16
_IMMUTABLE = (str, bytes, int, float, complex, type(None), ModuleType)

# By the name of a module: the initializer's namespace, and the names that it has set there.
_initialized: dict[str, tuple[Namespace, set[str]]] = {}
# The globals of the latest functions that assign such a name, each with the values that it was given.
_writers: collections.deque[tuple[Namespace, Namespace]] = collections.deque(maxlen=16)


def initialize(initializer: Callable[..., object] | None, arguments: tuple[Any, ...]) -> None:
    """Call a worker's initializer, and record the globals that it sets."""
    # A worker of a nested pool has inherited the records of the worker that forked it.
    _initialized.clear()
    _writers.clear()
    if initializer is None:
        return
    functions, objects = _reached(initializer, arguments)
    namespaces = {
        id(each): each for each in (vars(sys.modules["__main__"]), *(one.__globals__ for one in functions))
    }
    before = {key: dict(namespace) for key, namespace in namespaces.items()}
    states = [_state(each) for each in objects]
    initializer(*arguments)
    changed = {id(each) for each, state in zip(objects, states, strict=True) if state != _state(each)}
    for key, namespace in namespaces.items():
        own = (function for function in functions if function.__globals__ is namespace)
        names = set[str]().union(*(_names(function.__code__, "STORE_GLOBAL") for function in own))
        for name, value in list(namespace.items()):
            is_rebound = name not in before[key] or before[key][name] is not value
            if is_rebound or not changed.isdisjoint(map(id, (value, *_held(value)))):
                names.add(name)
        names = {name for name in names & namespace.keys() if not name.startswith("__")}
        if names:
            _initialized[_module_name(namespace)] = namespace, names
            _copy_to_imported_module(namespace, names)


def with_initialized_globals(thing: object, reduced: Any) -> Any:
    """Change how cloudpickle has `reduced` a function or a class, so that it keeps what the initializer has set."""
    # The sixth element is the function that sets the state: a function's globals, or a class's attributes.
    if not (isinstance(reduced, tuple) and len(reduced) == 6):
        return reduced
    if isinstance(thing, type):
        make = functools.partial(_make_class, thing.__module__, thing.__qualname__, reduced[0])
        return make, *reduced[1:5], functools.partial(_set_class_state, reduced[5])
    return *reduced[:5], functools.partial(_set_function_state, reduced[5])


def _set_function_state(set_state: Callable[..., None], function: FunctionType, state: Any) -> None:
    """Finish unpickling a function with cloudpickle's `set_state`, and give it the globals of the initializer."""
    set_state(function, state)
    own = function.__globals__
    namespace, names = _initialized.get(_module_name(own), (own, set()))
    if namespace is own:
        return
    original = namespace.get(function.__name__) if function.__name__ in names else None
    if type(original) is FunctionType and original.__code__ == function.__code__:
        function.__defaults__, function.__kwdefaults__ = original.__defaults__, original.__kwdefaults__
        for cell, initialized in zip(function.__closure__ or (), original.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # the cell is empty
                cell.cell_contents = initialized.cell_contents
    # What earlier tasks have assigned, such as a counter or a connection that is opened at its first use.
    for earlier, given in _writers:
        for name, value in given.items():
            if earlier.get(name, value) is not value:
                _initialized[_module_name(earlier)][0][name] = given[name] = earlier[name]
    given = {name: namespace[name] for name in names if name in namespace}
    own.update(given)
    if names & _names(function.__code__, "STORE_GLOBAL"):
        _writers.append((own, given))


def _make_class(module: str, name: str, make: Callable[..., type], *arguments: Any) -> Any:
    """Return the worker's own class of that name if the initializer has changed it, or else cloudpickle's."""
    namespace, names = _initialized.get(module, ({}, set()))
    is_own = name in names and issubclass(type(namespace.get(name)), type)
    return namespace[name] if is_own else make(*arguments)


def _set_class_state(set_state: Callable[..., None], kind: type, state: Any) -> None:
    """Finish unpickling a class with cloudpickle's `set_state`, unless that would undo the initializer's changes."""
    if not any(namespace.get(name) is kind for namespace, names in _initialized.values() for name in names):
        set_state(kind, state)


def _module_name(namespace: Namespace) -> str:
    name = str(namespace.get("__name__"))
    return "__main__" if name == "__mp_main__" else name  # a spawned worker runs the script under that name


def _copy_to_imported_module(namespace: Namespace, names: set[str]) -> None:
    """Show what an initializer that was sent by value has set to the functions that are sent by name."""
    module = sys.modules.get(_module_name(namespace))
    if module is None or vars(module) is namespace:
        return
    # The functions of a script that a spawned worker has run do not have the module's own dict as their globals.
    functions = [value for value in vars(module).values() if type(value) is FunctionType]
    for target in (vars(module), *(function.__globals__ for function in functions)):
        if _module_name(target) == _module_name(namespace):
            target.update({name: namespace[name] for name in names})


def _reached(initializer: object, arguments: tuple[Any, ...]) -> tuple[list[FunctionType], list[Any]]:
    """Return the functions that an initializer may run in its own modules, and the objects that they get."""
    functions: list[FunctionType] = []
    objects: dict[int, Any] = {}
    modules, pending = {"__main__"}, [*arguments, initializer]
    modules.update(_module_name(function.__globals__) for function in _parts(initializer))
    while pending:
        value = pending.pop()
        if id(value) in objects:
            continue
        objects[id(value)] = value
        if type(value) is not FunctionType:
            pending += [*_held(value), *_parts(value)]
        elif _module_name(value.__globals__) in modules:
            functions.append(value)
            pending += [*_held(value), *_parts(value)]
            pending += map(value.__globals__.get, _names(value.__code__, "LOAD_GLOBAL"))
    return functions, list(objects.values())


def _held(value: Any) -> Iterator[Any]:
    """Yield the objects that a callable passes to its code: its own object, bound arguments, defaults, closure."""
    kind = type(value)
    if issubclass(kind, functools.partial):
        yield from (value.func, *value.args, *value.keywords.values())
    elif kind in (MethodType, BuiltinMethodType):
        yield value.__self__
    elif kind is not FunctionType:
        yield from _wrapped(value)
    else:
        yield from (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is empty
                yield cell.cell_contents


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
    for wrapped in _wrapped(value):
        yield from _parts(wrapped)


def _wrapped(value: Any) -> Iterator[Any]:
    """Yield what an object wraps, if it says so as `functools.wraps` and `functools.cache` do."""
    with contextlib.suppress(AttributeError, KeyError, TypeError):
        yield object.__getattribute__(value, "__dict__")["__wrapped__"]


@functools.lru_cache(256)
def _names(code: CodeType, operation: str) -> frozenset[str]:
    """Return the globals that code, with its nested functions, reads or assigns."""
    import dis  # noqa: PLC0415 - only workers with an initializer need it

    own = frozenset(each.argval for each in dis.get_instructions(code) if each.opname == operation)
    return own.union(*(_names(each, operation) for each in code.co_consts if isinstance(each, CodeType)))


def _state(value: Any) -> object:
    """Return something that is equal before and after a call only if the call cannot have changed `value`."""
    # What a method or a `partial` holds has a state of its own.
    if issubclass(type(value), (*_IMMUTABLE, MethodType, BuiltinMethodType, functools.partial)):
        return None
    if issubclass(type(value), type | FunctionType):
        attributes = [each for name, each in vars(value).items() if not name.startswith("__")]
        return [(id(each), type(each) in (dict, list, set) and _state(each)) for each in attributes]
    pickled = _Bounded()
    try:
        _PlainPickler(pickled).dump(value)
    except (OverflowError, RecursionError, TypeError):
        return object()
    return pickled


class _PlainPickler(pickle.Pickler):
    """Pickles numbers, text and built-in containers only, and so runs none of the user's code."""

    def reducer_override(self, _: object) -> Any:
        raise TypeError


class _Bounded(bytearray):
    """A file in memory that refuses to grow beyond `_COMPARED_BYTES`."""

    def write(self, data: bytes) -> None:
        if len(self) + len(data) > _COMPARED_BYTES:
            raise OverflowError
        self.extend(data)
