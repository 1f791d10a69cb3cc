"""Padding arrays, and building diagonal and triangular matrices."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import numpy as np

from coterie.array._core import calls, result_chunks
from coterie.array._core.base import Array, with_chunks
from coterie.array._core.types import ArrayLike
from coterie.array._routines import elementwise
from coterie.array._routines.arguments import axis_of, key_along
from coterie.array._routines.creation import arange, full, tri
from coterie.array._routines.elementwise import asarray, astype
from coterie.array._routines.shapes import broadcast_to, concatenate, diagonal
from coterie.array._runtime.dispatch import like

__all__ = ["diag", "pad", "tril", "triu"]


# Maps each `pad` mode that fills the border with a statistic to the array method that computes the statistic.
_SUMMARIES = {"mean": "mean", "maximum": "max", "minimum": "min"}


@like(np.pad)
def pad(array: ArrayLike, pad_width: Any, mode: Any = "constant", **kwargs: Any) -> Array:
    """Extend an array by a border, as :func:`numpy.pad` does.

    >>> da.pad(da.arange(3), 1, "edge").compute()
    array([0, 0, 1, 2, 2])
    """
    array = asarray(array)
    kwargs = kwargs if callable(mode) else deepcopy(kwargs)
    if isinstance(pad_width, dict):
        given = {axis_of(axis, array.ndim): width for axis, width in pad_width.items()}
        pad_width = [np.broadcast_to(given.get(axis, 0), 2) for axis in range(array.ndim)]
    widths = np.broadcast_to(pad_width, (array.ndim, 2)).astype(int).tolist()
    if any(width < 0 for pair in widths for width in pair):
        raise ValueError("index can't contain negative values")
    if not callable(mode):
        # Make a trial call, so that NumPy rejects any argument that `mode` does not accept.
        np.pad(np.ones((1,) * array.ndim, array.dtype), 0, mode, **kwargs)
    axes = zip(array.chunks, widths, strict=True)
    padded_chunks = tuple(result_chunks.padded(parts, before, after, mode) for parts, (before, after) in axes)
    modes = ("constant", "edge", "reflect", "symmetric", "wrap", "empty", *_SUMMARIES)
    # Other modes and arguments need NumPy, which gets the whole array.
    if mode not in modes or kwargs.keys() - {"constant_values", "stat_length"}:
        return calls.whole(
            lambda x: np.pad(x, widths, mode, **kwargs),
            "pad",
            [array],
            padded_chunks,
            array.dtype,
            is_opaque=callable(mode),
        )
    constants = np.broadcast_to(kwargs.get("constant_values", 0), (array.ndim, 2))
    padded = array.copy()
    # Pad the axes one after another, which fills the corners in the same way as NumPy.
    for axis, (before, after) in enumerate(widths):
        parts = [padded]
        for side, width in enumerate((before, after)):
            if not width:
                continue
            if mode in ("constant", "empty"):
                chunks = [*padded.chunks[:axis], (width,), *padded.chunks[axis + 1 :]]
                shape = list(map(sum, chunks))
                border = astype(full(shape, constants[axis][side], chunks=chunks), array.dtype)
            elif mode in _SUMMARIES:
                length = np.broadcast_to(np.asarray(kwargs.get("stat_length")), (array.ndim, 2))[axis][side]
                border = _summary(padded, axis, width, mode, length, side)
            else:
                indices = result_chunks.border_indices(padded.shape[axis], before, after, mode)
                border = padded[key_along(axis, indices[side])]
            parts = [border, *parts] if side == 0 else [*parts, border]
        padded = concatenate(parts, axis) if len(parts) > 1 else padded
    return with_chunks(padded, padded_chunks)


def _summary(array: Array, axis: int, width: int, mode: str, length: int | None, side: int) -> Array:
    """Return a border filled with the mean, minimum or maximum of `length` elements at one end of each line."""
    whole = array.shape[axis]
    length = min(length or whole, whole)
    edge = array[key_along(axis, slice(length) if side == 0 else slice(whole - length, None))]
    value = getattr(edge, _SUMMARIES[mode])(axis, keepdims=True)
    # NumPy rounds the mean for integers, whereas the conversion would truncate it.
    value = value.round() if array.dtype.kind in "iu" else value
    shape = [width if other == axis else one for other, one in enumerate(array.shape)]
    return broadcast_to(astype(value, array.dtype), shape)


@like(np.diag)
def diag(v: ArrayLike, k: int = 0) -> Array:
    """Return the diagonal of a matrix, or a matrix with the given diagonal, as :func:`numpy.diag` does.

    >>> da.diag(da.asarray([1, 2])).compute()
    array([[1, 0],
           [0, 2]])
    """
    v = asarray(v)
    if v.ndim == 2:
        return diagonal(v, k)
    if v.ndim != 1:
        raise ValueError("Input must be 1- or 2-d.")
    indices = arange(len(v), chunks=(v.chunks[0],))
    zero = np.zeros((), v.dtype)
    # Use `where`, because multiplying by an identity matrix would spread nan and infinities, and fail for text.
    matrix = elementwise.where(indices[:, None] == indices, v[:, None], zero)
    widths = ((max(-k, 0), max(k, 0)), (max(k, 0), max(-k, 0)))
    return pad(matrix, widths, constant_values=zero) if k else matrix


def _triangle(m: ArrayLike, k: int, lower: bool) -> Array:
    m = asarray(m)
    if m.ndim == 0:
        raise ValueError("a triangle needs an array of at least one dimension")
    if m.ndim == 1:
        m = broadcast_to(m, (len(m), len(m)))
    # The upper triangle from diagonal k is the complement of the lower triangle up to k - 1.
    mask = tri(
        m.shape[-2], m.shape[-1], k if lower else k - 1, bool, [parts[0] or -1 for parts in m.chunks[-2:]]
    )
    return elementwise.where(mask if lower else ~mask, m, np.zeros((), m.dtype))


@like(np.tril)
def tril(m: ArrayLike, k: int = 0) -> Array:
    """Return the lower triangle of an array, with zeros above a diagonal, as :func:`numpy.tril` does.

    >>> da.tril(da.ones((2, 2))).compute()
    array([[1., 0.],
           [1., 1.]])
    """
    return _triangle(m, k, lower=True)


@like(np.triu)
def triu(m: ArrayLike, k: int = 0) -> Array:
    """Return the upper triangle of an array, with zeros below a diagonal, as :func:`numpy.triu` does.

    >>> da.triu(da.ones((2, 2))).compute()
    array([[1., 1.],
           [0., 1.]])
    """
    return _triangle(m, k, lower=False)
