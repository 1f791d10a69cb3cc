"""Lets functions that are sent by value see the globals that a worker's initializer has set.

Such a function brings copies of the globals that it uses, with the values that they have in the pool's process. The
worker's values replace those copies for each global that the initializer has assigned or changed. All others keep the
sender's value, so that a notebook can change a setting between two calls.

Copies would miss assignments that are made later. So if tasks assign a global that the initializer has set, or that a
function uses which is sent by name, their functions run in the worker's own namespace.
"""

from __future__ import annotations

import contextlib
import functools
import pickle
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

Namespace = dict[str, Any]

# Only plain data of at most this size is compared. An initializer that uses any other object may have changed it.
_COMPARED_BYTES = 1 << 16
_IMMUTABLE = (str, bytes, int, float, complex, type(None), type(...), ModuleType)
_USES = ("LOAD_GLOBAL", "STORE_GLOBAL")

_is_worker = False
# By the name of a module: the initializer's namespace, and the names that it has set there.
_initialized: dict[str, tuple[Namespace, set[str]]] = {}
# The variables of closures that the initializer has set, by the address of their cells in the pool's process.
_cells: dict[int, CellType] = {}
# Those addresses for each closure that was sent by value. A forked worker has its own cells at the same addresses.
_addresses: weakref.WeakKeyDictionary[FunctionType, tuple[int, ...]] = weakref.WeakKeyDictionary()


def initialize(initializer: Callable[..., object] | None, arguments: tuple[Any, ...]) -> None:
    """Call a worker's initializer, and record the globals and the variables of closures that it sets."""
    global _is_worker  # noqa: PLW0603 - it describes the process
    _is_worker = True
    # A worker of a nested pool has inherited the records of the worker that forked it.
    _initialized.clear()
    _cells.clear()
    if initializer is None:
        return
    functions, objects = _reached(initializer, arguments)
    namespaces = {
        id(each): each for each in (vars(sys.modules["__main__"]), *(one.__globals__ for one in functions))
    }
    before = {key: dict(namespace) for key, namespace in namespaces.items()}
    cells = [(address, cell, _contents(cell)) for each in functions for address, cell in _closure(each)]
    states = [_state(each) for each in objects]
    initializer(*arguments)
    changed = {id(each) for each, state in zip(objects, states, strict=True) if state != _state(each)}

    def is_set(value: Any, earlier: Any) -> bool:
        return value is not earlier or not changed.isdisjoint(map(id, (value, *_held(value))))

    _cells.update({address: cell for address, cell, earlier in cells if is_set(_contents(cell), earlier)})
    for key, namespace in namespaces.items():
        names = _globals((each for each in functions if each.__globals__ is namespace), "STORE_GLOBAL")
        names.update(
            name for name, value in list(namespace.items()) if is_set(value, before[key].get(name, ...))
        )
        names = {name for name in names & namespace.keys() if not name.startswith("__")}
        if names:
            _initialized[_module_name(namespace)] = _copy_to_imported_module(namespace, names), names


class Reductions:
    """Changes how cloudpickle reduces the functions and classes of one pickle, so that they keep the worker's state.

    `is_known` says whether workers find a function of ``__main__`` by its name.
    """

    def __init__(self, is_known: Callable[[Any], bool]) -> None:
        self._is_known = is_known
        # The functions that this pickle may run, by value and by name.
        self._sent: set[FunctionType] = set()
        self._known: set[FunctionType] = set()

    def __call__(self, thing: Any, reduced: Any) -> Any:
        # The sixth element is the function that sets the state: a function's globals, or a class's attributes.
        if not (isinstance(reduced, tuple) and len(reduced) == 6):
            return reduced
        if isinstance(thing, type) or thing not in self._sent:
            for function in _reached(thing, ())[0]:
                is_known = _module_name(function.__globals__) == "__main__" and self._is_known(function)
                (self._known if is_known else self._sent).add(function)
        if isinstance(thing, type):
            make = functools.partial(_make_class, thing.__module__, thing.__qualname__, reduced[0])
            return make, *reduced[1:5], functools.partial(_set_class_state, reduced[5])
        assigned = _globals(self._sent | self._known, "STORE_GLOBAL")
        shared = (
            assigned & _globals(self._sent, *_USES) & _globals(self._known, *_USES) if assigned else assigned
        )
        is_shared = shared and _module_name(thing.__globals__) == "__main__"
        neighbour = min(self._known, key=lambda each: each.__qualname__) if is_shared else None
        kept = sorted(_globals(self._known, "STORE_GLOBAL")) if is_shared else []
        arguments = (sorted(assigned), neighbour, tuple(map(id, thing.__closure__ or ())), *reduced[1])
        set_state = functools.partial(_set_function_state, reduced[5], kept)
        return _make_function, arguments, *reduced[2:5], set_state


def _make_function(
    assigned: list[str],
    neighbour: FunctionType | None,
    addresses: tuple[int, ...],
    code: CodeType,
    copies: Namespace,
    *arguments: Any,
) -> FunctionType:
    """Make a function without its state, with `copies` as its globals unless tasks assign some of the worker's.

    `neighbour` is a function that was sent by name, and whose globals it has to share.
    """
    namespace, names = _initialized.get(_module_name(copies), (copies, set()))
    if neighbour is not None and _is_worker:
        namespace = neighbour.__globals__
    elif names.isdisjoint(assigned):
        namespace = copies
    name, defaults, closure = arguments
    if closure:
        closure = tuple(map(_cells.get, addresses, closure))
    function = FunctionType(code, namespace, name, defaults, closure)
    if closure:
        _addresses[function] = addresses
    return function


def _set_function_state(
    set_state: Callable[..., None], kept: list[str], function: FunctionType, state: Any
) -> None:
    """Finish unpickling a function with cloudpickle's `set_state`, but keep what the worker has set."""
    own = function.__globals__
    namespace, names = _initialized.get(_module_name(own), (own, set()))
    values = {name: namespace[name] for name in names if name in namespace}
    values.update({name: own[name] for name in (*kept, "__builtins__") if name in own})
    cells = [(cell, _contents(cell)) for address, cell in _closure(function) if address in _cells]
    original = values.get(function.__name__)
    set_state(function, state)
    own.update(values)
    for cell, contents in cells:
        cell.cell_contents = contents
    if type(original) is FunctionType and original.__code__ == function.__code__:
        function.__defaults__, function.__kwdefaults__ = original.__defaults__, original.__kwdefaults__


def _closure(function: FunctionType) -> Iterator[tuple[int, CellType]]:
    """Yield the cells of a function's closure, each with its address in the pool's process."""
    cells = function.__closure__ or ()
    return zip(_addresses.get(function) or map(id, cells), cells, strict=True)


def _contents(cell: CellType) -> Any:
    """Return the value of a closure's variable; an ellipsis if it has none."""
    try:
        return cell.cell_contents
    except ValueError:
        return ...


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


def _copy_to_imported_module(namespace: Namespace, names: set[str]) -> Namespace:
    """Show what an initializer that was sent by value has set to the functions that are sent by name.

    Return the globals of those functions, or `namespace` if there are none.
    """
    module = sys.modules.get(_module_name(namespace))
    if module is None or vars(module) is namespace:
        return namespace
    # The functions of a script that a spawned worker has run do not have the module's own dict as their globals.
    functions = [value for value in vars(module).values() if type(value) is FunctionType]
    targets = [
        each.__globals__ for each in functions if _module_name(each.__globals__) == _module_name(namespace)
    ]
    for target in (vars(module), *targets):
        target.update({name: namespace[name] for name in names})
    return targets[0] if targets else namespace


def _reached(initializer: object, arguments: tuple[Any, ...]) -> tuple[list[FunctionType], list[Any]]:
    """Return the functions that a callable may run in its own modules and ``__main__``, and the objects that they get."""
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
        yield from map(_contents, value.__closure__ or ())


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


def _globals(functions: Iterable[FunctionType], *operations: str) -> set[str]:
    """Return the globals that any of the functions reads or assigns."""
    return set[str]().union(*(_names(each.__code__, name) for each in functions for name in operations))


@functools.lru_cache(1024)
def _names(code: CodeType, operation: str) -> frozenset[str]:
    """Return the globals that code, with its nested functions, reads or assigns."""
    import dis  # noqa: PLC0415 - only initializers and functions that are sent by value need it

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
