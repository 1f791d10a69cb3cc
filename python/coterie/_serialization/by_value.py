"""Pickles functions and classes by value, and decides which state is sent along and which is the worker's own.

A function carries copies of the globals that it uses, with their values in the pool's process, so that a program
can change a setting between two calls. For some globals a copy would be wrong, so these exceptions apply:

- Variables that the initializer has set keep the worker's value.
- For an array in shared memory or in a mapped file, the worker uses the array that it inherited, so that writes are not
  lost.
- A random generator continues where the worker's last call left it.
- If tasks assign to a global that the initializer has set, or that a function sent by name uses, those tasks all run in
  the worker's own namespace. They then see each other's assignments.
"""

# Each function that is sent by value keeps its own globals, because two concurrent calls may have been sent
# with different values.
from __future__ import annotations

import functools
import io
import os
import sys
import weakref
from abc import ABCMeta
from collections.abc import Callable
from types import CodeType, FunctionType, MethodType
from typing import Any

import cloudpickle  # type: ignore[import-untyped,unused-ignore]

from coterie._serialization import conflicts, introspection, pickler
from coterie._serialization.fingerprints import Contents, is_generator
from coterie._serialization.initialized import addresses, closure_of, record, sent_generator
from coterie._serialization.introspection import (
    Namespace,
    contents,
    globals_of,
    inherited,
    is_of_main,
    module_name,
)
from coterie._serialization.namespaces import WorkerNamespace
from coterie._serialization.reducing import Reduced, Reducers, Reduction, Take, UnpickledAsCall

_DEFINITIONS = (FunctionType, type, introspection.Cached)
_USES = ("LOAD_GLOBAL", "STORE_GLOBAL")
# pickle does not call `reducer_override` for these.
_CONTAINERS = (dict, frozenset, list, set, tuple)


# Maps each class that this process has sent to the id of the process that defined it. Received classes map to None.
_origins: weakref.WeakKeyDictionary[type, int | None] = weakref.WeakKeyDictionary()


class Pickler(pickler.Pickler):
    """Pickles by value what the receiver, which `main` describes, cannot import."""

    def __init__(
        self,
        file: io.BytesIO,
        main: WorkerNamespace,
        take: Take | None,
        reducers: Reducers,
        override: pickler.Override | None = None,
    ) -> None:
        self._main = main
        # The functions reachable from this pickle. Those in `_sent` are sent by value, and those in `_known` by name.
        self._sent: set[FunctionType] = set()
        self._known: set[FunctionType] = set()
        # The addresses of the shared arrays that these functions may write to, and that the worker does not have.
        self._shared_arrays: set[int] = set()
        # The classes that are sent by value. Their methods may be local functions of any module, as those of attrs are.
        self._classes: list[type] = []
        super().__init__(file, take, {**reducers, CodeType: _reduce_code}, override)

    def reduce(self, obj: Any) -> object:  # noqa: PLR0911 - one for each kind of object
        if isinstance(obj, _DEFINITIONS) and (uncopied := self._main.reduce_uncopied(obj)):
            return uncopied
        # Returning NotImplemented makes pickle send a function or class by name.
        if isinstance(obj, (FunctionType, type)):
            if obj.__module__ == "__main__":
                if self._main.has(obj):
                    return (
                        NotImplemented
                        if introspection.has_its_name(obj)
                        else (inherited, (obj.__qualname__,))
                    )
            elif self._main.is_pool and not (
                self._classes or record().returns_by_value or _is_stray(obj) or is_received(obj)
            ):
                return NotImplemented
        elif type(obj) is introspection.Cached and obj.__module__ == "__main__" and not self._main.has(obj):
            return _cache, (obj.__wrapped__, obj.cache_parameters())
        elif type(obj) is MethodType and any(obj.__self__ is each for each in self._classes):
            # The class may hold its own bound method, as pydantic's models do, and then has no attributes yet.
            return MethodType, (obj.__func__, obj.__self__)
        elif id(obj) in self._main.inherited:
            return inherited, (self._main.inherited[id(obj)][0],)
        elif id(obj) in self._shared_arrays:
            # Make the copy read-only, because writes to it would be silently lost.
            return _read_only, (obj.view(),)
        own = self._main.reduce_sentinel(obj) or reduce_global_generator(obj)
        return own or self._with_state(obj, super().reduce(obj))

    def _with_state(self, thing: FunctionType | type, reduced: Reduced) -> Reduced:
        """Adjust cloudpickle's reduction of a function or class, so that the worker keeps its own state."""
        # The sixth element is the function that sets the state: a function's globals, or a class's attributes.
        if not (isinstance(reduced, tuple) and len(reduced) == 6):
            return reduced
        if isinstance(thing, type) or thing not in self._sent:
            for function in introspection.reached(thing)[0]:
                is_known = is_of_main(function) and (
                    self._main.has(function) or self._main.reduce_uncopied(function)
                )
                (self._known if is_known else self._sent).add(function)
        if isinstance(thing, type):
            self._classes.append(thing)
            _origins.setdefault(thing, os.getpid())
            if vars(thing).get("__slots__") and type(thing) in (type, ABCMeta):
                # cloudpickle sets the slots too late, so that instances would get a ``__dict__`` instead. The fourth
                # argument is the namespace from which it creates the class. Another metaclass may refuse slots there.
                reduced[1][3]["__slots__"] = vars(thing)["__slots__"]
            make = functools.partial(_make_class, thing.__module__, thing.__qualname__, reduced[0])
            return make, *reduced[1:5], functools.partial(_set_class_state, reduced[5])
        self._choose_globals(thing, reduced[2][1]["__globals__"])
        assigned = globals_of(self._sent | self._known, "STORE_GLOBAL")
        neighbour = None
        kept = []
        may_conflict = assigned and is_of_main(thing)
        # Functions sent by value and by name must share a namespace if both use a global that some function assigns.
        if may_conflict and assigned & globals_of(self._sent, *_USES) & globals_of(self._known, *_USES):
            neighbour = min(self._known, key=lambda each: each.__qualname__)
            kept = sorted(globals_of(self._known, "STORE_GLOBAL"))
        arguments = (sorted(assigned), neighbour, tuple(map(id, thing.__closure__ or ())), *reduced[1])
        set_state = functools.partial(_set_function_state, reduced[5], kept)
        if self._main.checks_conflicts:
            copies = {
                name: each for name, each in reduced[2][1]["__globals__"].items() if name not in assigned
            }
            if readers := conflicts.find_readers(thing, copies, self._sent | self._known, self._main):
                set_state = functools.partial(conflicts.set_state_and_compare, set_state, readers)
        return _make_function, arguments, *reduced[2:5], set_state

    def _choose_globals(self, function: FunctionType, copies: Namespace) -> None:
        """Adjust `copies`, the globals that cloudpickle is about to send with a function."""
        code = function.__code__
        own = function.__globals__
        copies.update({name: own[name] for name in introspection.evaluated_names(code) if name in own})
        for name, value in list(copies.items()):
            if name in self._main.initialized and is_of_main(function):
                # The worker keeps the value that its initializer set. This process's value may not even be picklable.
                del copies[name]
            elif id(value) in self._main.shared:
                copies[name] = UnpickledAsCall(inherited, self._main.shared[id(value)][0])
            elif is_generator(value):
                copies[name] = sent_generator(value)
            elif type(value) in _CONTAINERS and (reduced := self._main.reduce_sentinel(value)):
                copies[name] = Reduction(reduced)
            elif sys.modules.get("numpy") is not None and globals_of(
                [function], "STORE_SUBSCR", "STORE_SLICE"
            ):
                self._shared_arrays |= Contents(value).shared_arrays


def is_received(kind: object) -> bool:
    """Return whether another process has sent a class by value."""
    return isinstance(kind, type) and _origins.get(kind, os.getpid()) != os.getpid()


def _cache(function: FunctionType, parameters: dict[str, Any]) -> object:
    return functools.lru_cache(**parameters)(function)


def reduce_global_generator(thing: Any) -> Reduced | None:
    """Reduce a global random generator, or one of its functions such as `random.randint`, to its name.

    Otherwise every copy would produce the same numbers.
    """
    if callable(thing) and type(thing).__name__ in ("method", "builtin_function_or_method"):
        name = thing.__name__
        for module in map(sys.modules.get, ("random", "numpy.random")):
            if module is not None and getattr(module, name, None) is thing:
                return getattr, (module, name)
    # Handle the generator object too, because SciPy's distributions refer to NumPy's global generator.
    elif type(thing).__name__ == "RandomState" and thing is sys.modules["numpy.random"].rand.__self__:
        return getattr, (sys.modules["numpy.random"].rand, "__self__")
    return None


def _is_stray(thing: FunctionType | type) -> bool:
    """Return whether a function or class is missing from the module that it names.

    Examples are the type `function` in builtins, and the methods of named tuples.
    """
    root, *rest = thing.__qualname__.split(".")
    module = thing.__module__
    return module == "builtins" or (bool(rest) and not hasattr(sys.modules.get(module), root))


def _reduce_code(code: CodeType) -> Reduced:
    """Reduce code as cloudpickle does, but keep the source's file name: tracebacks then show the line."""
    rebuild, fields = cloudpickle.CloudPickler.dispatch_table[CodeType](code)
    return rebuild, tuple(code.co_filename if field == "<dynamic-code>" else field for field in fields)


def _read_only(array: Any) -> object:
    view = array.view()
    view.setflags(write=False)
    return view


def _make_function(
    assigned: list[str],
    neighbour: FunctionType | None,
    sent_cells: tuple[int, ...],
    code: CodeType,
    copies: Namespace,
    *arguments: Any,
) -> FunctionType:
    """Create a function without its state. Its globals are `copies`, unless tasks assign to the worker's own globals.

    `neighbour` is a function that was sent by name, and whose globals the new function must share.
    """
    namespace, names = record().namespaces.get(module_name(copies), (copies, set()))
    if neighbour is not None and record().is_worker:
        namespace = neighbour.__globals__
    elif names.isdisjoint(assigned):
        namespace = copies
    name, defaults, closure = arguments
    closure = closure and tuple(map(record().cells.get, sent_cells, closure))
    function = FunctionType(code, namespace, name, defaults, closure)
    if closure:
        addresses[function] = sent_cells
    return function


def _set_function_state(
    set_state: Callable[..., None], kept: list[str], function: FunctionType, state: object
) -> None:
    """Finish unpickling a function with cloudpickle's `set_state`, but keep the values that the worker has set."""
    own = function.__globals__
    namespace, names = record().namespaces.get(module_name(own), (own, set()))
    values = {name: namespace[name] for name in names if name in namespace}
    values.update({name: own[name] for name in (*kept, "__builtins__") if name in own})
    cells = [(cell, contents(cell)) for address, cell in closure_of(function) if address in record().cells]
    original = values.get(function.__name__)
    set_state(function, state)
    own.update(values)
    for cell, value in cells:
        cell.cell_contents = value
    if type(original) is FunctionType and original.__code__ == function.__code__:
        function.__defaults__ = original.__defaults__
        function.__kwdefaults__ = original.__kwdefaults__


def _make_class(module: str, name: str, make: Callable[..., type], *arguments: object) -> object:
    """Return the worker's own class of that name if the initializer changed it, or else create it with `make`."""
    namespace, names = record().namespaces.get(module, ({}, set()))
    is_own = name in names and issubclass(type(namespace.get(name)), type)
    return namespace[name] if is_own else make(*arguments)


def _set_class_state(set_state: Callable[..., None], kind: type, state: object) -> None:
    """Finish unpickling a class with cloudpickle's `set_state`, unless that would undo the initializer's changes."""
    # Skip a class that was defined in this process and is now returning in a result. Setting its state would
    # give its methods frozen copies of the globals.
    if _origins.setdefault(kind, None) == os.getpid():
        return
    initialized = record().namespaces.values()
    if not any(namespace.get(name) is kind for namespace, names in initialized for name in names):
        set_state(kind, state)
