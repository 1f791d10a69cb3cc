"""Which definitions of the script the receiver of a pickle has."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from types import BuiltinMethodType, FunctionType
from typing import Any

from coterie._serialization.introspection import (
    Cached,
    attribute,
    globals_of,
    has_its_name,
    is_of_main,
    reached,
)
from coterie._serialization.reducing import is_shared

# The modules that define locks, events and queues. Processes share such objects by inheriting them.
_INHERITED = {"_thread", "threading", "queue", "_queue"} | {
    f"multiprocessing.{name}" for name in ("connection", "queues", "sharedctypes", "synchronize")
}


class WorkerNamespace:
    """Says which definitions in this process's ``__main__`` the receiver of a pickle finds by name. By default, none.

    With `is_pool`, the receiver is the pool's process, which has all modules of its workers. Only definitions in
    ``__main__`` are then pickled by value. So, as in multiprocessing, a task cannot return a lambda from a module.
    """

    # Unpicklable globals, such as locks, that workers have inherited. Maps each object's `id` to its name and value.
    inherited: Mapping[int, tuple[str, object]] = {}
    # Like `inherited`, but for arrays whose memory the workers share with this process.
    shared: Mapping[int, tuple[str, object]] = {}
    # The inherited globals that the initializer assigns.
    initialized: frozenset[str] = frozenset()

    def __init__(self, *, is_pool: bool = False) -> None:
        self.is_pool = is_pool
        #: Whether workers compare a function's copies of globals with their own.
        self.checks_conflicts = False

    def has(self, thing: FunctionType | type) -> bool:  # noqa: ARG002 - subclasses need it
        """Return whether the receiver finds `thing`, a function or class of ``__main__``, by its name."""
        return False

    def reduce_uncopied(self, thing: Any) -> tuple[Any, ...] | None:  # noqa: ARG002 - subclasses need it
        """Return a reduction to the receiver's own definition, if the receiver must first compare its globals."""
        return None

    def reduce_sentinel(self, thing: object) -> tuple[Any, ...] | None:  # noqa: ARG002 - subclasses need it
        """Return a reduction to the receiver's own object, if `thing` is a sentinel that the receiver may have."""
        return None


class InheritedNamespace(WorkerNamespace):
    """For forked workers: they have everything that ``__main__`` contained at the time of the fork."""

    def __init__(self, initializer: object) -> None:
        super().__init__()
        items = dict(vars(sys.modules["__main__"])).items()
        self._things = {
            name: thing for name, thing in items if isinstance(thing, (FunctionType, type, Cached))
        }
        self.inherited = {
            id(thing): (name, thing) for name, thing in items if type(thing).__module__ in _INHERITED
        }
        self.shared = {id(thing): (name, thing) for name, thing in items if is_shared(thing)}
        if initializer is not None:
            functions = filter(is_of_main, reached(initializer)[0])
            self.initialized = frozenset(globals_of(functions, "STORE_GLOBAL") & dict(items).keys())

    def has(self, thing: FunctionType | type) -> bool:
        root, *path = thing.__qualname__.split(".")
        return attribute(self._things.get(root), path) is thing


def is_importable(function: object, main: WorkerNamespace) -> bool:
    """Return whether every worker can import `function` by name, so that its definition never changes."""
    if not isinstance(function, (FunctionType, BuiltinMethodType, type)) or not has_its_name(function):
        return False
    return function.__module__ != "__main__" or (
        isinstance(function, (FunctionType, type)) and main.has(function)
    )
