"""Lets a notebook's cell replace the tasks and the hooks that an earlier run of a cell has registered."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from coterie._base import kernels
from coterie._base.inspection.frames import find_running_module
from coterie.tasks._store import JobStore

_Hook = TypeVar("_Hook", bound=Callable[..., object])


class _Statement(NamedTuple):
    """One run of a statement in a cell."""

    #: The token of the cell's run.
    run: object
    #: The file and the line. Kernels name the file after the cell's text or identity.
    position: tuple[str, int]


# The statement that has registered each task, by its name, and each hook, by its kind and its index.
# The stores do not hold these, because they are pickled for workers.
_statements = weakref.WeakKeyDictionary[JobStore, dict[str, dict[str | int, _Statement]]]()


def may_replace_task(store: JobStore, name: str) -> bool:
    """Return whether a cell is running, and an earlier run of a cell has registered this task."""
    # A module's task cannot be replaced, because workers would import the module and run its version.
    now = _running_statement()
    earlier = _statements.get(store, {}).get("task", {}).get(name)
    return now is not None and earlier is not None and earlier.run is not now.run


def note_task(store: JobStore, name: str) -> None:
    """Record which statement has registered a task, if a cell is running."""
    if (now := _running_statement()) is not None:
        _registered(store, "task")[name] = now


def with_hook(store: JobStore, kind: str, hooks: tuple[_Hook, ...], hook: _Hook) -> tuple[_Hook, ...]:
    """Return `hooks` with `hook` at the end, or in place of its version from an earlier run of a cell."""
    if (now := _running_statement()) is None:
        return (*hooks, hook)
    statements = _registered(store, kind)
    index = len(hooks)
    for number, other in enumerate(hooks):
        earlier = statements.get(number)
        if earlier is None or earlier.run is now.run:
            continue
        if earlier.position == now.position or _is_redefinition(hook, other):
            index = number
            break
    statements[index] = now
    return (*hooks[:index], hook, *hooks[index + 1 :])


def _registered(store: JobStore, kind: str) -> dict[str | int, _Statement]:
    return _statements.setdefault(store, {}).setdefault(kind, {})


def _is_redefinition(hook: _Hook, other: _Hook) -> bool:
    """Return whether two hooks are equal, or are top-level functions of one name. Lambdas and closures have none."""
    name = getattr(hook, "__qualname__", "")
    has_same_name = name.isidentifier() and name == getattr(other, "__qualname__", "")
    return hook == other or (has_same_name and hook.__module__ == other.__module__)


def _running_statement() -> _Statement | None:
    """Return the statement of a cell that has led to this call; None outside a notebook, and during an import."""
    if (run := kernels.cell()) is None:
        return None
    if (frame := find_running_module()) is None or frame.f_globals.get("__name__") != "__main__":
        return None
    return _Statement(run, (frame.f_code.co_filename, frame.f_lineno))
