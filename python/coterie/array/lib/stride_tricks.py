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

from coterie._coterie import ArrayNode
from coterie.array._core import chunking, result_chunks
from coterie.array._core.base import Array, from_node, known_shape, state_of
from coterie.array._core.calls import node
from coterie.array._core.dispatch import ignores_dask_masks, like
from coterie.array._core.types import ArrayLike, Axes, ShapeLike
from coterie.array._routines import creation
from coterie.array._routines.arguments import as_tuple, axis_of
from coterie.array._routines.elementwise import asarray

__all__ = ["sliding_window_view"]


def __dir__() -> list[str]:
    return __all__


@ignores_dask_masks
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
    # Stack one view of the array for each offset within a window. Put the offset axes first for now, so that
    # neighbouring elements stay adjacent in memory. A later step moves those axes to the end.
    parts = []
    for offsets in np.ndindex(*lengths):
        starts = [0] * x.ndim
        for one, offset in zip(axes, offsets, strict=True):
            starts[one] += offset
        axes_of_view = [(len(lengths) + axis, start, 1) for axis, start in enumerate(starts)]
        view = node(x).view([*(1 for _ in lengths), *shape], axes_of_view)
        parts.append(([*offsets, *(0 for _ in shape)], view))
    if automatic_rechunk and x.size:
        others = [one for one in range(x.ndim) if one not in {axis for axis, length in windows if length > 1}]
        chunks = list(result_chunks.shrunk(tuple(chunks), others, math.prod(lengths)))
    chunks += [(length,) for length in lengths]
    expression = ArrayNode.assemble(parts, [*lengths, *shape])
    order = [*range(x.ndim, x.ndim + len(lengths)), *range(x.ndim)]
    expression = expression.view([*shape, *lengths], [(axis, 0, 1) for axis in order])
    result = from_node(expression, chunks, x.dtype)
    # Record the source array, so that a reduction over the windows can read it without building them.
    state_of(result).windows = x.copy(), windows
    return result
