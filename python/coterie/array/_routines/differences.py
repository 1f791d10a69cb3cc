"""Differences between neighbouring elements, and between arrays."""

from __future__ import annotations

from copy import deepcopy
from itertools import pairwise
from typing import Any

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array, known_shape
from coterie.array._core.expressions import Block, Region
from coterie.array._core.types import ArrayLike, Axes, DTypeLike, NDArray
from coterie.array._routines.arguments import axes_of, key_along, spans_along
from coterie.array._routines.elementwise import asarray, astype, isclose
from coterie.array._routines.shapes import broadcast_to, concatenate
from coterie.array._runtime.dispatch import like

__all__ = ["allclose", "diff", "ediff1d", "gradient"]


@like(np.diff)
def diff(a: ArrayLike, n: int = 1, axis: int = -1, prepend: object = None, append: object = None) -> Array:
    """Return the differences of neighbouring elements along an axis, as :func:`numpy.diff` does.

    >>> da.diff(da.asarray([1, 4, 9])).compute()
    array([3, 5])
    """
    a = asarray(a)
    if n < 0:
        raise ValueError(f"order must be non-negative but got {n}")
    if a.ndim == 0:
        raise ValueError("diff requires input that is at least one dimensional")
    if n == 0:
        return a
    (one,) = axes_of(axis, a.ndim)
    thin = [1 if other == one else size for other, size in enumerate(a.shape)]
    parts = [asarray(part) for part in (prepend, a, append) if part is not None]
    parts = [part if part.ndim else broadcast_to(part, thin) for part in parts]
    a = concatenate(parts, one) if len(parts) > 1 else a
    for _ in range(n):
        later = a[key_along(one, slice(1, None))]
        earlier = a[key_along(one, slice(None, -1))]
        # Booleans cannot be subtracted, so compare them instead, as NumPy does.
        a = later != earlier if a.dtype == bool else later - earlier
    return a


@like(np.ediff1d)
def ediff1d(ary: ArrayLike, to_end: object = None, to_begin: object = None) -> Array:
    """Return the differences of neighbouring elements of the flattened array, as :func:`numpy.ediff1d` does.

    >>> da.ediff1d(da.asarray([1, 4, 9]), to_begin=0).compute()
    array([0, 3, 5])
    """
    ary = asarray(ary).ravel()
    parts = [ary[1:] - ary[:-1]]
    for name, end in (("to_end", to_end), ("to_begin", to_begin)):
        if end is not None:
            flat = asarray(end).ravel()
            if not np.can_cast(flat.dtype, ary.dtype, "same_kind"):
                raise TypeError(
                    f"dtype of `{name}` must be compatible with input `ary` under the `same_kind` rule"
                )
            parts.insert(len(parts) if name == "to_end" else 0, astype(flat, ary.dtype))
    return concatenate(parts) if len(parts) > 1 else parts[0]


@like(np.gradient)
def gradient(f: ArrayLike, *varargs: ArrayLike, axis: Axes = None, edge_order: int = 1) -> Any:
    """Return the gradient along axes, as :func:`numpy.gradient` does.

    >>> da.gradient(da.asarray([1.0, 4.0, 9.0])).compute()
    array([3., 4., 5.])
    """
    f = asarray(f)
    dtype = np.gradient(np.zeros(2, f.dtype)).dtype
    axes = axes_of(axis, f.ndim)
    spacing = list(varargs) * len(axes) if len(varargs) == 1 else list(varargs) or [1.0] * len(axes)
    if len(spacing) != len(axes):
        raise TypeError("invalid number of arguments")
    # Compute chunked coordinates now, or NumPy would dispatch each block's `np.gradient` call back to this function.
    spacing = [np.array(one) if isinstance(one, Array) or np.ndim(one) else deepcopy(one) for one in spacing]
    gradients = [_slopes(f, step, one, edge_order, dtype) for one, step in zip(axes, spacing, strict=True)]
    return gradients[0] if len(gradients) == 1 else gradients


def _slopes(f: Array, step: Any, axis: int, edge_order: Any, dtype: DTypeLike) -> Array:
    """Return the gradient along one axis; each block reads a few elements of its neighbours."""
    length = known_shape(f)[axis]
    if length < edge_order + 1:
        raise ValueError(
            "Shape of array too small to calculate a numerical gradient, "
            "at least (edge_order + 1) elements are required."
        )
    if np.shape(step) not in ((), (length,)):
        raise ValueError(f"distances must be scalars, or match the length of the axis, {length}")
    cuts = calls.block_cuts(f)
    # Each block reads `halo` more elements on both sides. That is enough for the one-sided formula at the ends of the
    # axis, even if the block has only one element.
    halo = max(edge_order, 1)
    ranges = [(max(start - halo, 0), min(end + halo, length)) for start, end in pairwise(cuts[axis])]

    def slopes(block: Block, region: Region, blocks: list[NDArray]) -> NDArray:
        (first, last) = ranges[block[axis]]
        (start, end) = region[axis]
        spacing = step[first:last] if np.ndim(step) else step
        with np.errstate(all="ignore"):  # used as a decorator, `errstate` could not be pickled
            result = np.gradient(blocks[0], spacing, axis=axis, edge_order=edge_order)
        return result[key_along(axis, slice(start - first, end - first))]

    return calls.on_blocks(slopes, "gradient", [(f, spans_along(f, axis, ranges))], cuts, dtype, f.chunks)


def allclose(a: object, b: object, rtol: float = 1e-5, atol: float = 1e-8, equal_nan: bool = False) -> Array:
    """Test whether two arrays are nearly equal, as :func:`numpy.allclose` does.

    >>> da.allclose(da.ones(2), 1.0).compute()
    np.True_
    """
    return isclose(a, b, rtol, atol, equal_nan).all()
