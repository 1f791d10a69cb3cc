"""How arrays are divided into chunks: the functions of `dask.array.core` that programs import from there.

Examples
--------
>>> from coterie.array.core import normalize_chunks
>>> normalize_chunks({0: 2}, shape=(5, 6))
((2, 2, 1), (6,))
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import numpy as np

from coterie._base.sizes import parse_bytes
from coterie.array._array import Array as Array  # noqa: PLC0414 - dask.array.core exports the class, too
from coterie.array._core import chunking
from coterie.array._core.types import Chunks, DTypeLike, NDArray
from coterie.array._dask.collection import PerformanceWarning, from_delayed
from coterie.array._io.storing import store
from coterie.array._routines.blocks import aligned, blockwise, lengths_of, map_blocks
from coterie.array._routines.creation import asanyarray, asarray, from_array
from coterie.array._routines.shapes import broadcast_to, concatenate, stack

__all__ = [
    "PerformanceWarning", "asanyarray", "asarray", "blockwise", "broadcast_to", "concatenate", "concatenate3",
    "from_array", "from_delayed", "map_blocks", "normalize_chunks", "slices_from_chunks", "stack", "store", "unify_chunks",
]  # fmt: skip


def __dir__() -> list[str]:
    return __all__


def normalize_chunks(
    chunks: Any,
    shape: Sequence[int] | None = None,
    limit: float | str | None = None,
    dtype: DTypeLike | None = None,
    previous_chunks: Sequence[Any] | None = None,
) -> Chunks:
    """Return the lengths of all chunks that `chunks` describes, in any notation of dask.array.

    Parameters
    ----------
    chunks : int, str, tuple or dict
        The chunks. Without `shape`, they must list the length of every chunk.
    limit : int or str, optional
        The size in bytes of chunks that are "auto"; 128 MiB by default.
    dtype : dtype, optional
        The type of the elements, which "auto" needs.
    previous_chunks : sequence, optional
        The array's current chunks. "auto" chunks become multiples of them.

    Examples
    --------
    >>> da.core.normalize_chunks("auto", shape=(20,), limit=5, dtype="u1")
    ((5, 5, 5, 5),)
    """
    if shape is None:
        return tuple(map(tuple, chunks))
    previous = None
    if previous_chunks is not None and any(parts is not None for parts in previous_chunks):
        # A single length stands for all chunks of its axis.
        sizes = [one[0] if np.shape(one) == (1,) else one for one in previous_chunks]
        previous = chunking.normalize(tuple(sizes), shape)
    if limit is not None:
        chunks = chunking.limited(chunks, parse_bytes(limit))
    return chunking.normalize(chunks, shape, None if dtype is None else np.dtype(dtype), previous)


def concatenate3(arrays: Any) -> NDArray:
    """Join NumPy arrays in nested lists, one level for each axis, as :func:`numpy.block` does.

    >>> import numpy as np
    >>> da.core.concatenate3([[np.ones((1, 2)), np.zeros((1, 1))]])
    array([[1., 1., 0.]])
    """
    return np.asanyarray(np.block(arrays))


def slices_from_chunks(chunks: Chunks) -> list[tuple[slice, ...]]:
    """Return the slices that select each chunk, in C order.

    >>> da.core.slices_from_chunks(((2, 2), (3,)))
    [(slice(0, 2, None), slice(0, 3, None)), (slice(2, 4, None), slice(0, 3, None))]
    """
    parts = [list(itertools.starmap(slice, itertools.pairwise(chunking.cuts(lengths)))) for lengths in chunks]
    return list(itertools.product(*parts))


def unify_chunks(*args: Any, warn: bool = True) -> tuple[dict[Any, tuple[int, ...]], list[Any]]:  # noqa: ARG001 - dask's parameter
    """Rechunk arrays so that axes with the same letter have the same chunks, as in :func:`blockwise`.

    >>> chunks, (x, y) = da.core.unify_chunks(da.ones(5, chunks=3), "i", da.ones(5, chunks=4), "i")
    >>> chunks, y.chunks
    ({'i': (3, 1, 1)}, ((3, 1, 1),))
    """
    given = zip(args[::2], args[1::2], strict=True)
    pairs = [(one if letters is None else asarray(one), letters) for one, letters in given]
    lengths = lengths_of(pairs, align=True)
    return lengths, [aligned(one, letters, lengths) for one, letters in pairs]
