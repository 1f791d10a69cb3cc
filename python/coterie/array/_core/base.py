"""The class of arrays, as the modules of this package know it: they create arrays, and ask what is one.

Its methods call functions of those modules. They are written in `_array`, which imports all others and adds
them to the class, so that no modules import each other in a circle.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from coterie._coterie import ArrayNode

__all__ = ["Array", "from_node", "new_array", "with_methods"]

if TYPE_CHECKING:
    from coterie.array._array import Array
    from coterie.array._core.deferred import Later
else:

    class Array:
        __slots__ = ("__weakref__", "_deferred", "_node", "_token", "_windows", "chunks", "dtype")


_C = TypeVar("_C", bound=type)


def with_methods(methods: _C) -> _C:
    """Add the methods of a class, and all that it says about itself, to the class of arrays; return that."""
    for name, member in vars(methods).items():
        # These descriptors belong to the class that has the methods, and would refuse an instance of this
        # one.
        if name not in ("__dict__", "__weakref__"):
            setattr(Array, name, member)
    return Array  # type: ignore[return-value]


def new_array(
    node: ArrayNode | None,
    chunks: tuple[tuple[Any, ...], ...],
    dtype: np.dtype[Any],
    later: Later | None = None,
) -> Array:
    """Create an array from an expression of the engine, or from what is computed later without one."""
    found = object.__new__(Array)  # the class's own arguments are those of dask's
    found._node, found.chunks, found.dtype, found._deferred = node, chunks, dtype, later
    found._token = found._windows = None
    return found


def from_node(node: ArrayNode, chunks: Sequence[tuple[Any, ...]], dtype: Any) -> Array:
    """Create an array from an expression of the engine."""
    return new_array(node, tuple(chunks), np.dtype(dtype))
