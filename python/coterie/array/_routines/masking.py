"""Putting masked arrays together, and taking them apart."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from coterie.array._core.base import Array, new_array, with_chunks
from coterie.array._core.calls import node
from coterie.array._core.expressions import Opaque, functions_in, operations_of
from coterie.array._core.masks import Masked, is_masked, parts_of
from coterie.array._core.types import DType, NDArray
from coterie.array._core.unresolved import resolved_inputs
from coterie.array._routines import creation, elementwise


def make(data: Array, mask: Array, fill_value: object = None) -> Array:
    """Return a masked array. `fill_value` has the dtype of `data`, or is None for the default."""
    if mask.shape != data.shape and not math.isnan(data.size):
        mask = elementwise.broadcast(mask, data.shape)
    return new_array(None, data.chunks, data.dtype, Masked(data, mask, fill_value))


def data_of(x: Array) -> Array:
    """Return the elements, also those under the mask."""
    parts = parts_of(x)
    # Use the chunks of `x`, because `rechunk` does not update those of the inner data and mask arrays.
    return with_chunks(x if parts is None else parts.data, x.chunks)


def mask_of(x: Array) -> Array:
    """Return whether each element is masked."""
    parts = parts_of(x)
    return creation.zeros_like(x, bool) if parts is None else with_chunks(parts.mask, x.chunks)


def checked_mask_of(x: Array) -> Array:
    """Like `mask_of`, but compute the blocks of a user's function, which are refused if they have an undeclared mask."""
    nodes = [node(one) for one in resolved_inputs(x)] if Opaque.alive and not is_masked(x) else []
    if not any(isinstance(one, Opaque) for one in functions_in(operations_of(*nodes))):
        return mask_of(x)
    return x.map_blocks(_no_mask, dtype=bool, meta=np.empty(0, bool))


def _no_mask(block: NDArray) -> NDArray:
    return np.zeros(np.shape(np.asarray(block)), bool)


def fill_of(x: Array, dtype: DType) -> Any:
    """Return the fill value of `x` for a result of type `dtype`, or None for the default."""
    # A numeric fill value is meaningless for the boolean result of a comparison.
    return parts.fill_value if (parts := parts_of(x)) and dtype.kind != "b" else None


def filled(x: Array, value: object) -> Array:
    """Replace masked elements by a value."""
    if not is_masked(x):
        return x
    return elementwise.where(mask_of(x), np.asarray(value).astype(x.dtype), data_of(x))
