"""The fields of an array."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core.types import Chunks, DType


@dataclass(eq=False, slots=True)
class State:
    """The internal fields of an array. Exactly one of `node` and `unresolved` says how its elements are computed."""

    node: ArrayNode | None
    #: An `Unresolved`, or None. Use `resolver.unresolved_of` for typed access.
    unresolved: object
    #: The array's name in Dask's graphs.
    token: str | None = None
    #: If this array consists of sliding windows over another one: that array, and each window's axis and length.
    windows: tuple[Any, list[tuple[int, int]]] | None = None
    #: An expression that is faster if nothing else is computed, and whether it is too brief to need interrupting.
    standalone: tuple[ArrayNode, bool] | None = None


class BaseArray:
    """The fields of an array."""

    # This class has no `__slots__`, because they would prevent subclassing both this class and Dask's array class.

    # Dask's arrays have the same priority. Our operators defer to any class with a higher one (see `is_operand`).
    __array_priority__ = 11

    chunks: Chunks
    # Each array has its own. Unless the class has one too, pint loads a whole array to call a method such as `sum`.
    dtype: DType = np.dtype(float)
    _state: State
