"""Unresolved arrays inside the engine's expressions.

`x - da.unique(x).mean()` has a known shape, so functions such as `sort` accept it, although the engine has no
expression for it yet. It enters their expressions as a function without inputs. A request resolves such arrays first.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from typing import ClassVar

import numpy as np

from coterie.array._core.base import Array, state_of
from coterie.array._core.context import active_context
from coterie.array._core.expressions import BlockFunction, TrackedFunction, functions_in, operations_of
from coterie.array._core.types import NDArray
from coterie.array._core.unresolved import resolved_inputs


class Nested(TrackedFunction):
    """Gives the engine the elements of an unresolved array."""

    is_nested = True
    alive: ClassVar[weakref.WeakSet[BlockFunction]] = weakref.WeakSet()

    def __init__(self, array: Array) -> None:
        self.array = array.copy()

    def call(self, *_: object) -> NDArray:
        """Return all elements. They are computed here only if a step of the request has made this function."""
        context = active_context()
        is_known = context is not None and self in context.nested
        elements = context.nested[self] if context and is_known else self.array.compute()
        return np.asarray(elements, self.array.dtype).reshape(self.array.shape)


def nested_in(arrays: Iterable[Array]) -> list[Nested]:
    """Return the `Nested` functions that arrays need, each after those that it needs itself."""
    ordered: dict[Nested, None] = {}
    stack = [(one, False) for one in _called_by(arrays)] if Nested.alive else []
    while stack:
        function, has_inputs = stack.pop()
        if has_inputs:
            ordered[function] = None
        elif function not in ordered:
            stack.append((function, True))
            stack += [(one, False) for one in _called_by([function.array])]
    return list(ordered)


def with_nested(arrays: Sequence[Array]) -> list[Array]:
    """Return arrays, followed by those that are nested in them."""
    return [*arrays, *(one.array for one in nested_in(arrays))]


def _called_by(arrays: Iterable[Array]) -> list[Nested]:
    nodes = [state_of(one).node for array in arrays for one in resolved_inputs(array)]
    functions = functions_in(operations_of(*filter(None, nodes)))
    return [one for one in functions if isinstance(one, Nested)]
