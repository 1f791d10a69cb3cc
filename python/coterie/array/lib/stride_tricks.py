"""Windows that slide over an array.

Examples
--------
>>> da.lib.stride_tricks.sliding_window_view(da.arange(4), 2).compute()
array([[0, 1],
       [1, 2],
       [2, 3]])
"""

from __future__ import annotations

import math
import operator

import numpy as np

from coterie.array._core import chunking, result_chunks
from coterie.array._core.base import Array, known_shape, state_of, with_chunks
from coterie.array._core.types import ArrayLike, Axes, ShapeLike
from coterie.array._routines import creation
from coterie.array._routines.arguments import as_tuple, axis_of
from coterie.array._routines.elementwise import asarray
from coterie.array._routines.windows import views
from coterie.array._runtime.dispatch import like

__all__ = ["sliding_window_view"]


def __dir__() -> list[str]:
    return __all__


@like(np.lib.stride_tricks.sliding_window_view)
def sliding_window_view(
    x: ArrayLike,
    window_shape: ShapeLike,
    axis: Axes = None,
    automatic_rechunk: bool = True,
    *,
    subok: bool = False,  # noqa: ARG001 - NumPy's parameter
    writeable: bool = False,  # noqa: ARG001 - assignments never change the original
) -> Array:
    """Return all windows of a shape, as :func:`numpy.lib.stride_tricks.sliding_window_view` does.

    The windows are not stored: a reduction of them reads the array itself.

    >>> da.lib.stride_tricks.sliding_window_view(da.arange(5), 3).max(axis=-1).compute()
    array([2, 3, 4])
    """
    x = asarray(x)
    lengths = [operator.index(length) for length in as_tuple(window_shape)]
    axes = range(x.ndim) if axis is None else [axis_of(one, x.ndim) for one in as_tuple(axis)]
    if len(lengths) != len(axes):
        raise ValueError(
            f"window_shape {window_shape} has lengths for {len(lengths)} axes, but axis= names {len(axes)}"
        )
    if min(lengths, default=0) < 0:
        raise ValueError("`window_shape` cannot contain negative values")
    shape = list(known_shape(x))
    chunks = list(x.chunks)
    windows = list(zip(axes, lengths, strict=True))
    for one, length in windows:
        shape[one] -= length - 1
        if shape[one] < 1:
            raise ValueError("window shape cannot be larger than input array shape")
        # As in Dask, merge leading chunks (such as padding) into the next chunk if they are shorter than a window.
        cuts = np.unique([0, *(min(cut, shape[one]) for cut in chunking.cuts(chunks[one]) if cut >= length)])
        chunks[one] = tuple(np.diff(cuts).tolist())
    if 0 in lengths:
        return creation.zeros((*shape, *lengths), dtype=x.dtype)
    if automatic_rechunk and x.size:
        others = [one for one in range(x.ndim) if one not in {axis for axis, length in windows if length > 1}]
        chunks = list(result_chunks.shrunk(tuple(chunks), others, math.prod(lengths)))
    chunks += [(length,) for length in lengths]
    result = with_chunks(views(x, windows), tuple(chunks))
    # Record the source array, so that a reduction over the windows can read it without building them.
    state_of(result).windows = x.copy(), windows
    return result
