"""Arrays that belong to a cluster, and are computed there unless the caller names another engine."""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from coterie._coterie import array_steps
from coterie.array._core.base import Array
from coterie.array._core.calls import node
from coterie.array._core.unresolved import resolved_inputs

if TYPE_CHECKING:
    from coterie._engine.graph import Engine

_alive: weakref.WeakSet[Home] = weakref.WeakSet()


class Home:
    """Names an engine. It is the function of a call in an expression, or that function's attribute `home`."""

    def __init__(self, engine: Engine | Any) -> None:
        self.engine = engine
        _alive.add(self)

    def __reduce__(self) -> Any:
        return bool, ()  # a worker has no use for it


def home_of(arrays: Iterable[Any]) -> Any:
    """Return the engine to which one of the arrays belongs, or None."""
    if not _alive:  # most programs have no cluster, and need not search their expressions
        return None
    nodes = [node(one) for array in arrays if isinstance(array, Array) for one in resolved_inputs(array)]
    for name, args in array_steps(nodes)[0]:
        if name == "call" and isinstance(home := getattr(args[0], "home", args[0]), Home):
            return home.engine
    return None
