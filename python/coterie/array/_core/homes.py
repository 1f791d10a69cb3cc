"""Arrays that belong to a cluster, and are computed there unless the caller names another engine."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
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

    #: The futures of Dask that hold the elements, if Dask's client has computed them.
    futures: Sequence[Any] = ()

    def __init__(self, engine: Engine | Any) -> None:
        self.engine = engine
        _alive.add(self)

    def __reduce__(self) -> Any:
        return bool, ()  # a worker has no use for it


def homes_of(arrays: Iterable[Any]) -> list[Home]:
    """Return the homes in the expressions of arrays."""
    if not _alive:  # most programs have no cluster, and need not search their expressions
        return []
    nodes = [node(one) for array in arrays if isinstance(array, Array) for one in resolved_inputs(array)]
    marks = (getattr(args[0], "home", args[0]) for name, args in array_steps(nodes)[0] if name == "call")
    return [one for one in marks if isinstance(one, Home)]


def home_of(arrays: Iterable[Any]) -> Any:
    """Return the engine to which one of the arrays belongs, or None."""
    return next((home.engine for home in homes_of(arrays)), None)
