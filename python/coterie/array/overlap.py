"""Chunks that overlap with their neighbours.

Examples
--------
>>> x = da.overlap.overlap(da.arange(6, chunks=3), depth=1, boundary=0)
>>> x.compute(), x.chunks
(array([0, 0, 1, 2, 3, 2, 3, 4, 5, 0]), ((5, 5),))
"""

from __future__ import annotations

import numpy as np

from coterie.array._core import chunking
from coterie.array._core.base import Array, try_counting
from coterie.array._core.types import ArrayLike, NDArray
from coterie.array._routines import elementwise
from coterie.array._routines.indexing import take
from coterie.array._routines.overlap import borders_of, map_overlap

__all__ = ["map_overlap", "overlap", "trim_internal", "trim_overlap"]


def __dir__() -> list[str]:
    return __all__


def _same(block: NDArray) -> NDArray:
    return block  # `map_overlap` can tell from the code that a trial call is harmless


def overlap(x: ArrayLike, depth: object, boundary: object, *, allow_rechunk: bool = True) -> Array:
    """Extend each chunk by elements of its neighbours; :func:`map_overlap` describes the arguments.

    >>> da.overlap.overlap(da.arange(4, chunks=2), depth=1, boundary="none").compute()
    array([0, 1, 2, 1, 2, 3])
    """
    x = elementwise.asarray(x)
    return map_overlap(
        _same, x, depth=depth, boundary=boundary, trim=False, allow_rechunk=allow_rechunk, dtype=x.dtype
    )


def trim_internal(x: ArrayLike, axes: object, boundary: object = None) -> Array:
    """Remove the elements that :func:`overlap` added to each chunk.

    >>> x = da.overlap.overlap(da.arange(4, chunks=2), depth=1, boundary="none")
    >>> da.overlap.trim_internal(x, {0: 1}, "none").compute()
    array([0, 1, 2, 3])
    """
    trimmed = elementwise.asarray(x)
    try_counting(trimmed)
    for axis, border in enumerate(borders_of(axes, boundary, trimmed.ndim)):
        parts = trimmed.chunks[axis]
        blocks = zip(chunking.cuts(parts), border.inner(parts), strict=False)
        kept = [np.arange(offset + inner.start, offset + inner.stop) for offset, inner in blocks]
        if sum(map(len, kept)) < sum(parts):
            trimmed = take(trimmed, np.concatenate(kept), axis).rechunk({axis: tuple(map(len, kept))})
    return trimmed


def trim_overlap(x: ArrayLike, depth: object, boundary: object = None) -> Array:
    """Remove the elements that :func:`overlap` added to each chunk, as :func:`trim_internal` does.

    >>> x = da.overlap.overlap(da.arange(4, chunks=2), depth=1, boundary=9)
    >>> da.overlap.trim_overlap(x, 1, 9).compute()
    array([0, 1, 2, 3])
    """
    return trim_internal(x, depth, boundary)
