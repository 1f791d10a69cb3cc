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
from types import CodeType, FunctionType, MethodType, ModuleType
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
    functions = _reached(initializer)
    namespaces = {id(function.__globals__): function.__globals__ for function in functions}
    before = {key: dict(namespace) for key, namespace in namespaces.items()}
    states = {
        (id(function.__globals__), name): _state(function.__globals__[name])
        for function in functions
        for name in _names(function.__code__, "LOAD_GLOBAL") & function.__globals__.keys()
    }
    initializer(*arguments)
    for key, namespace in namespaces.items():
        assigned = (
            _names(each.__code__, "STORE_GLOBAL") for each in functions if each.__globals__ is namespace
        )
        names = set[str]().union(*assigned)
        for name, value in list(namespace.items()):
            is_rebound = name not in before[key] or before[key][name] is not value
            if is_rebound or ((key, name) in states and states[key, name] != _state(value)):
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
    set_state = _set_class_state if isinstance(thing, type) else _set_function_state
    return *reduced[:5], functools.partial(set_state, reduced[5])


def _set_function_state(set_state: Callable[..., None], function: FunctionType, state: Any) -> None:
    """Finish unpickling a function with cloudpickle's `set_state`, and give it the globals of the initializer."""
    set_state(function, state)
    own = function.__globals__
    namespace, names = _initialized.get(_module_name(own), (own, set()))
    if namespace is own:
        return
    # What earlier tasks have assigned, such as a counter or a connection that is opened at its first use.
    for earlier, given in _writers:
        for name, value in given.items():
            if earlier.get(name, value) is not value:
                _initialized[_module_name(earlier)][0][name] = given[name] = earlier[name]
    given = {name: namespace[name] for name in names if name in namespace}
    own.update(given)
    if names & _names(function.__code__, "STORE_GLOBAL"):
        _writers.append((own, given))


def _set_class_state(set_state: Callable[..., None], kind: type, state: Any) -> None:
    """Finish unpickling a class with cloudpickle's `set_state`, unless that would undo the initializer's changes.

    cloudpickle returns the class that the worker has already, and sets its attributes again.
    """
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


def _reached(initializer: object) -> list[FunctionType]:
    """Return the functions that an initializer consists of, and those of their modules that they refer to."""
    functions: list[FunctionType] = []
    pending = list(_parts(initializer))
    modules = {"__main__", *(_module_name(function.__globals__) for function in pending)}
    while pending:
        function = pending.pop()
        if function in functions or _module_name(function.__globals__) not in modules:
            continue
        functions.append(function)
        used = [function.__globals__.get(name) for name in _names(function.__code__, "LOAD_GLOBAL")]
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is empty
                used.append(cell.cell_contents)
        pending += [part for value in used for part in _parts(value)]
    return functions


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
    # `functools.wraps` and `functools.cache` set this attribute.
    with contextlib.suppress(AttributeError, KeyError, TypeError):
        yield from _parts(object.__getattribute__(value, "__dict__")["__wrapped__"])


@functools.lru_cache(256)
def _names(code: CodeType, operation: str) -> frozenset[str]:
    """Return the globals that code, with its nested functions, reads or assigns."""
    import dis  # noqa: PLC0415 - only workers with an initializer need it

    own = frozenset(each.argval for each in dis.get_instructions(code) if each.opname == operation)
    return own.union(*(_names(each, operation) for each in code.co_consts if isinstance(each, CodeType)))


def _state(value: Any) -> object:
    """Return something that is equal before and after a call only if the call cannot have changed `value`."""
    if issubclass(type(value), _IMMUTABLE):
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
