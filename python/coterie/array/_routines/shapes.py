"""Changing the shape of arrays, and joining, splitting and extending arrays."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from numbers import Integral
from typing import Any, overload

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking, result_chunks
from coterie.array._core.base import Array, from_node, is_unresolved, known_shape, try_counting
from coterie.array._core.calls import node, unmasked
from coterie.array._core.expressions import Region
from coterie.array._core.types import (
    ArrayLike,
    Axes,
    AxisLike,
    Casting,
    Chunks,
    ChunksLike,
    DTypeLike,
    NDArray,
    Shape,
    ShapeLike,
    Span,
    ViewAxis,
)
from coterie.array._routines import elementwise
from coterie.array._routines.arguments import as_shape, as_tuple, axes_of, axis_of, key_along
from coterie.array._routines.elementwise import asarray, astype
from coterie.array._runtime.dispatch import dispatch, like

__all__ = [
    "append", "atleast_1d", "atleast_2d", "atleast_3d", "block", "broadcast_arrays", "broadcast_to",
    "coarsen", "concatenate", "delete", "diagonal", "dstack", "expand_dims", "flip", "fliplr", "flipud",
    "hstack", "insert", "moveaxis", "ndim", "ravel", "rechunk", "repeat", "reshape", "reshape_blockwise",
    "roll", "rollaxis", "rot90", "shape", "split", "squeeze", "stack", "swapaxes", "tile", "trace",
    "transpose", "vstack",
]  # fmt: skip


def with_axis(a: ArrayLike, axis: int | None) -> tuple[Array, int]:
    """Return an array and one of its axes, counted from 0. None stands for the only axis of the flattened array."""
    a = ravel(a) if axis is None else asarray(a)
    (axis,) = axes_of(axis, a.ndim)
    return a, axis


def view_of(x: Array, axes: list[ViewAxis], chunks: Sequence[Shape]) -> Array:
    """Return a view with these chunks; `axes` says how it reads each axis of `x`."""
    return from_node(node(x).view(list(map(sum, chunks)), axes), chunks, x.dtype)


def shape(array: object) -> Shape:
    """Return the length along each axis, as :func:`numpy.shape` does.

    >>> da.shape(da.ones((2, 3)))
    (2, 3)
    """
    if isinstance(array, np.ndarray):
        return array.shape
    converted = asarray(array)
    try_counting(converted)
    return converted.shape


def ndim(array: object) -> int:
    """Return the number of axes, as :func:`numpy.ndim` does.

    >>> da.ndim(da.ones((2, 3)))
    2
    """
    return (array if isinstance(array, np.ndarray) else asarray(array)).ndim


@like(np.transpose)
def transpose(a: ArrayLike, axes: Iterable[Any] | None = None) -> Array:
    """Permute the axes, as :func:`numpy.transpose` does.

    >>> da.transpose(da.ones((2, 3))).shape
    (3, 2)
    """
    a = asarray(a)
    order = list(range(a.ndim))[::-1] if axes is None else [axis_of(axis, a.ndim) for axis in axes]
    if sorted(order) != list(range(a.ndim)):
        raise ValueError("axes don't match array")
    chunks = [a.chunks[axis] for axis in order]
    return view_of(a, [(order.index(axis), 0, 1) for axis in range(a.ndim)], chunks)


@like(np.swapaxes)
def swapaxes(a: ArrayLike, axis1: int, axis2: int) -> Array:
    """Exchange two axes, as :func:`numpy.swapaxes` does.

    >>> da.swapaxes(da.ones((2, 3, 4)), 0, 2).shape
    (4, 3, 2)
    """
    a = asarray(a)
    order = list(range(a.ndim))
    one = axis_of(axis1, a.ndim)
    other = axis_of(axis2, a.ndim)
    order[one] = other
    order[other] = one
    return transpose(a, order)


@like(np.moveaxis)
def moveaxis(a: ArrayLike, source: AxisLike, destination: AxisLike) -> Array:
    """Move axes to other positions, as :func:`numpy.moveaxis` does.

    >>> da.moveaxis(da.ones((2, 3, 4)), 0, -1).shape
    (3, 4, 2)
    """
    a = asarray(a)
    sources = [axis_of(axis, a.ndim) for axis in as_tuple(source)]
    targets = [axis_of(axis, a.ndim) for axis in as_tuple(destination)]
    if len(sources) != len(targets) or len(set(sources)) < len(sources) or len(set(targets)) < len(targets):
        raise ValueError(
            "`source` and `destination` arguments must have the same number of different elements"
        )
    order = [axis for axis in range(a.ndim) if axis not in sources]
    # Insert in ascending order, so that no insertion shifts an axis that is already in place.
    for target, one in sorted(zip(targets, sources, strict=True)):
        order.insert(target, one)
    return transpose(a, order)


@like(np.rollaxis)
def rollaxis(a: ArrayLike, axis: int, start: int = 0) -> Array:
    """Move an axis before the axis `start`, as :func:`numpy.rollaxis` does.

    >>> da.rollaxis(da.ones((2, 3, 4)), 2).shape
    (4, 2, 3)
    """
    a = asarray(a)
    axis = axis_of(axis, a.ndim)
    start += a.ndim if start < 0 else 0
    if not 0 <= start <= a.ndim:
        raise np.exceptions.AxisError(start, a.ndim + 1)
    # `start` refers to the axis positions before `axis` is removed.
    return moveaxis(a, axis, start - (axis < start))


def reshape(
    x: ArrayLike,
    shape: ShapeLike,
    merge_chunks: bool = True,
    limit: int | str | None = None,  # noqa: ARG001 - dask's parameter
    *,
    order: str = "C",
    copy: bool | None = None,
) -> Array:
    """Return the same elements in another shape, as :func:`numpy.reshape` does.

    With ``merge_chunks=False``, merging the leading axes does not join chunks: each line keeps its own chunks.

    >>> da.reshape(da.arange(6), (2, -1)).compute()
    array([[0, 1, 2],
           [3, 4, 5]])
    """
    if copy is False:
        raise ValueError("copy=False is not possible: lazy arrays share no memory")
    x = asarray(x)
    lengths = [int(length) for length in as_shape(shape)]
    if order == "F":
        # Fortran order is C order with the axes reversed.
        return transpose(reshape(transpose(x), lengths[::-1]))
    if order not in ("C", "A", "K"):
        raise ValueError(f"order must be one of 'C', 'F', 'A' and 'K', not {order!r}")
    if is_unresolved(x):
        # A 1-D array is already flat. Keep it as is, so that reducing `y[mask].ravel()` can still read `y` directly.
        return x.copy() if lengths == [-1] and x.ndim == 1 else dispatch(np.reshape, x, tuple(lengths))
    if lengths.count(-1) > 1:
        raise ValueError("can only specify one unknown dimension")
    size = x.size
    known = math.prod(length for length in lengths if length != -1)
    if -1 in lengths and known and size % known == 0:
        lengths[lengths.index(-1)] = size // known
    if math.prod(lengths) != size or any(length < 0 for length in lengths):
        raise ValueError(f"cannot reshape array of size {size} into shape {tuple(lengths)}")
    if tuple(lengths) == x.shape:
        return x.copy()
    expression = _unstacked(x, lengths) or node(x).reshape(lengths)
    return from_node(expression, result_chunks.reshaped(x.chunks, lengths, merge_chunks), x.dtype)


def _unstacked(x: Array, lengths: list[int]) -> ArrayNode | None:
    """Reshape a stack of images by splitting its first axis; return None for other reshapes.

    The result is assembled from views, so that a selection from it reads only the images that it needs.
    """
    count = len(lengths) - x.ndim + 1
    inner = lengths[1:count]
    if count < 2 or tuple(lengths[count:]) != x.shape[1:] or not 1 < math.prod(inner) <= 1024 or not x.ndim:
        return None
    grid = node(x).grid()
    if grid is None or len(grid[0]) <= x.shape[0] or x.size < x.shape[0] << 10:
        return None
    shape = [lengths[0], *(1 for _ in inner), *x.shape[1:]]
    others = [(axis, 0, 1) for axis in range(count, len(lengths))]
    parts = [
        ([0, *index, *(0 for _ in others)], node(x).view(shape, [(0, first, math.prod(inner)), *others]))
        for first, index in enumerate(np.ndindex(*inner))
    ]
    return ArrayNode.assemble(parts, lengths)


def reshape_blockwise(x: ArrayLike, shape: ShapeLike, chunks: Any = None) -> Array:
    """Reshape each chunk, which is quicker than :func:`reshape` but orders the elements by chunks.

    Neighbouring axes are merged. With `chunks`, merged axes are split again: each new chunk then gets the elements of
    one old chunk.

    >>> x = da.arange(8).reshape(2, 4).rechunk((2, 2))
    >>> y = da.reshape_blockwise(x, 8)
    >>> y.compute()
    array([0, 1, 4, 5, 2, 3, 6, 7])
    >>> da.reshape_blockwise(y, (2, 4), x.chunks).compute()
    array([[0, 1, 2, 3],
           [4, 5, 6, 7]])
    """
    x = asarray(x)
    size = math.prod(known_shape(x))
    lengths = [int(length) for length in as_shape(shape)]
    # If one length is -1, then `-math.prod(lengths)` is the product of the other lengths.
    lengths = [size // -math.prod(lengths) if length == -1 else length for length in lengths]
    if size != math.prod(lengths):
        raise ValueError(f"cannot reshape array of size {x.size} into shape {tuple(lengths)}")
    if tuple(lengths) == x.shape:
        return x.copy()
    if len(lengths) <= x.ndim:
        if chunks is not None:
            raise ValueError("Setting chunks is not allowed when reducing the number of dimensions.")
        chunks, spans = _merged(x, lengths)
        if not is_unresolved(x) and x.size > calls.PIECE and node(x).grid() is not None:
            # With the general method below, the engine would keep each reshaped chunk in memory.
            cuts = [chunking.cuts(parts) for parts in chunks]
            return calls.on_blocks(_reshaped, "reshape", [(x, spans)], cuts, x.dtype, chunks)
    elif chunks is None:
        raise TypeError("Need to specify chunks if expanding dimensions.")
    boxes = list(itertools.product(*chunks))
    if list(map(math.prod, itertools.product(*x.chunks))) != list(map(math.prod, boxes)):
        raise ValueError(
            f"Chunk sizes do not match: the chunks of {x.chunks} have other sizes than those of {chunks}"
        )
    reshaped = np.empty(tuple(map(len, chunks)), object)
    for index, one, box in zip(np.ndindex(reshaped.shape), x.blocks.ravel(), boxes, strict=True):
        reshaped[index] = reshape(one, box)
    return block(reshaped.tolist()).rechunk(tuple(map(tuple, chunks)))


def _reshaped(_block: object, region: Region, blocks: list[NDArray]) -> NDArray:
    return blocks[0].reshape([end - start for start, end in region])


def _merged(x: Array, lengths: Sequence[int]) -> tuple[Chunks, list[Span]]:
    """Merge neighbouring axes into axes of the given lengths; return the new chunks and the spans that they read."""
    axes = list(x.chunks)
    spans: list[Span] = []
    chunks: list[tuple[int, ...]] = []
    for length in lengths:
        parts = [axes.pop(0)] if axes and (length != 1 or sum(axes[0]) == 1) else []
        while axes and math.prod(map(sum, parts)) < length:
            parts.append(axes.pop(0))
        if math.prod(map(sum, parts)) != length:
            raise NotImplementedError(
                f"reshape_blockwise not implemented for expanding dimensions: {x.shape} to {tuple(lengths)} does not "
                "only merge neighbouring axes"
            )
        boxes = itertools.product(*(pairwise(chunking.cuts(one)) for one in parts))
        spans += [(len(chunks), list(ranges)) for ranges in zip(*boxes, strict=True)]
        chunks.append(tuple(map(math.prod, itertools.product(*parts))))
    if any(sum(parts) != 1 for parts in axes):
        raise NotImplementedError("reshape_blockwise merges neighbouring axes only")
    return tuple(chunks), [*spans, *[None] * len(axes)]


def ravel(a: ArrayLike, order: str = "C") -> Array:
    """Flatten an array to one axis, as :func:`numpy.ravel` does.

    >>> da.ravel(da.ones((2, 3))).shape
    (6,)
    """
    return reshape(a, -1, order=order)


def squeeze(a: ArrayLike, axis: Axes = None) -> Array:
    """Remove axes of length one, as :func:`numpy.squeeze` does. Axes of unknown length stay, as in dask.

    >>> da.squeeze(da.ones((1, 3, 1))).shape
    (3,)
    """
    a = asarray(a)
    short = [position for position, length in enumerate(a.shape) if length == 1]
    axes = short if axis is None else [axis_of(one, a.ndim) for one in as_tuple(axis)]
    if is_unresolved(a):
        # Choose the axes now, so that an unknown length that turns out to be 1 cannot change the number of axes.
        return dispatch(np.squeeze, a, axis=tuple(axes))
    if not set(axes) <= set(short):
        raise ValueError("cannot select an axis to squeeze out which has size not equal to one")
    return a[tuple(0 if position in axes else slice(None) for position in range(a.ndim))]


@like(np.expand_dims)
def expand_dims(a: ArrayLike, axis: AxisLike) -> Array:
    """Add axes of length one, as :func:`numpy.expand_dims` does.

    >>> da.expand_dims(da.ones(3), 0).shape
    (1, 3)
    """
    a = asarray(a)
    axes = as_tuple(axis)
    new = {axis_of(one, a.ndim + len(axes)) for one in axes}
    if len(new) < len(axes):
        raise ValueError("repeated axis")
    return a[tuple(None if position in new else slice(None) for position in range(a.ndim + len(new)))]


def rechunk(x: ArrayLike, chunks: ChunksLike = "auto", **settings: Any) -> Array:
    """Divide an array into other chunks, as the method :meth:`Array.rechunk` does.

    >>> da.rechunk(da.ones(4), 2).chunks
    ((2, 2),)
    """
    return asarray(x).rechunk(chunks, **settings)


def coarsen(
    reduction: Callable[..., object],
    x: ArrayLike,
    axes: dict[int, int],
    trim_excess: bool = False,
    **kwargs: object,
) -> Array:
    """Reduce groups of neighbouring elements; `axes` gives the group size along each axis.

    With `trim_excess`, elements that are left over at the end are dropped; otherwise they cause an error.

    >>> da.coarsen(da.sum, da.arange(6), {0: 3}).compute()
    array([ 3, 12])
    """
    x = asarray(x)
    given = {axis_of(axis, x.ndim): factor for axis, factor in axes.items()}
    factors = [given.get(axis, 1) for axis in range(x.ndim)]
    counts = [length // factor for length, factor in zip(known_shape(x), factors, strict=True)]
    if not trim_excess and any(length % factor for length, factor in zip(x.shape, factors, strict=True)):
        raise ValueError(f"Coarsening factors {axes} do not align with array shape {x.shape}.")
    whole = x[tuple(slice(count * factor) for count, factor in zip(counts, factors, strict=True))]
    # Split each axis into two, of lengths `count` and `factor`, and reduce the second one.
    groups = reshape(whole, [length for pair in zip(counts, factors, strict=True) for length in pair])
    reduced = asarray(reduction(groups, axis=tuple(range(1, 2 * x.ndim, 2)), **kwargs))
    chunks = []
    for parts, factor, count in zip(x.chunks, factors, counts, strict=True):
        # The result keeps the chunk boundaries, scaled down. Boundaries that coincide become one.
        chunks.append(result_chunks.between([min(cut // factor, count) for cut in chunking.cuts(parts)]))
    return reduced.rechunk(tuple(chunks))


def _at_least(arrays: Sequence[object], ndim: int, keys: Sequence[tuple[slice | None, ...]]) -> Any:
    results = [array if array.ndim >= ndim else array[keys[array.ndim]] for array in map(asarray, arrays)]
    return results[0] if len(results) == 1 else tuple(results)


@overload
def atleast_1d(array: object, /) -> Array: ...
@overload
def atleast_1d(*arys: object) -> Any: ...
def atleast_1d(*arys: object) -> Any:
    """Return arrays with at least one axis, as :func:`numpy.atleast_1d` does.

    >>> da.atleast_1d(5).shape
    (1,)
    """
    return _at_least(arys, 1, [(None,)])


@overload
def atleast_2d(array: object, /) -> Array: ...
@overload
def atleast_2d(*arys: object) -> Any: ...
def atleast_2d(*arys: object) -> Any:
    """Return arrays with at least two axes, as :func:`numpy.atleast_2d` does.

    >>> da.atleast_2d(da.ones(3)).shape
    (1, 3)
    """
    return _at_least(arys, 2, [(None, None), (None, slice(None))])


@overload
def atleast_3d(array: object, /) -> Array: ...
@overload
def atleast_3d(*arys: object) -> Any: ...
def atleast_3d(*arys: object) -> Any:
    """Return arrays with at least three axes, as :func:`numpy.atleast_3d` does.

    >>> da.atleast_3d(da.ones(3)).shape
    (1, 3, 1)
    """
    whole = slice(None)
    return _at_least(arys, 3, [(None, None, None), (None, whole, None), (whole, whole, None)])


@like(np.flip)
def flip(m: ArrayLike, axis: Axes = None) -> Array:
    """Reverse the order along axes, as :func:`numpy.flip` does.

    >>> da.flip(da.arange(3)).compute()
    array([2, 1, 0])
    """
    m = asarray(m)
    axes = range(m.ndim) if axis is None else [axis_of(one, m.ndim) for one in as_tuple(axis)]
    return m[tuple(slice(None, None, -1) if position in axes else slice(None) for position in range(m.ndim))]


def flipud(m: ArrayLike) -> Array:
    """Reverse the rows, as :func:`numpy.flipud` does.

    >>> da.flipud(da.arange(3)).compute()
    array([2, 1, 0])
    """
    return flip(m, 0)


def fliplr(m: ArrayLike) -> Array:
    """Reverse the columns, as :func:`numpy.fliplr` does.

    >>> da.fliplr(da.asarray([[1, 2]])).compute()
    array([[2, 1]])
    """
    return flip(m, 1)


@like(np.rot90)
def rot90(m: ArrayLike, k: int = 1, axes: Sequence[int] = (0, 1)) -> Array:
    """Rotate an array by `k` right angles, as :func:`numpy.rot90` does.

    >>> da.rot90(da.asarray([[1, 2], [3, 4]])).compute()
    array([[2, 4],
           [1, 3]])
    """
    m = asarray(m)
    first, second = (axis_of(axis, m.ndim) for axis in axes)
    if first == second:
        raise ValueError("Axes must be different.")
    if k % 2 == 0:
        return flip(m, (first, second)) if k % 4 else m.copy()
    return flip(swapaxes(m, first, second), first) if k % 4 == 1 else swapaxes(flip(m, first), first, second)


@like(np.broadcast_to)
def broadcast_to(
    x: ArrayLike,
    shape: ShapeLike,
    chunks: ChunksLike | None = None,
    meta: object = None,  # noqa: ARG001 - dask's parameter
) -> Array:
    """Broadcast an array to a shape, as :func:`numpy.broadcast_to` does.

    >>> da.broadcast_to(da.arange(2), (2, 2)).compute()
    array([[0, 1],
           [0, 1]])
    """
    x = asarray(x)
    wanted = as_shape(shape)
    if any(math.isnan(length) for length in wanted):
        raise ValueError(f"the shape {wanted} is not known yet; call compute_chunk_sizes() first")
    lengths = tuple(map(int, wanted))
    new = len(lengths) - x.ndim
    if new < 0 or any(old not in (1, length) for old, length in zip(x.shape, lengths[new:], strict=True)):
        raise ValueError(f"cannot broadcast shape {x.shape} to shape {lengths}")
    axes = zip(((1,),) * new + x.chunks, lengths, strict=True)
    kept = [(length,) if sum(parts) == 1 else parts for parts, length in axes]
    new_chunks = kept if chunks is None else chunking.normalize(chunks, lengths, x.dtype)
    return from_node(node(x).broadcast(list(lengths)), new_chunks, x.dtype)


@like(np.broadcast_arrays)
def broadcast_arrays(*args: ArrayLike, subok: bool = False) -> tuple[Array, ...]:  # noqa: ARG001 - NumPy's parameter
    """Broadcast arrays to their common shape, as :func:`numpy.broadcast_arrays` does.

    >>> [x.shape for x in da.broadcast_arrays([1, 2], [[1], [2], [3]])]
    [(3, 2), (3, 2)]
    """
    arrays = [asarray(one) for one in args]
    shape = elementwise.shape_of(arrays) if arrays else ()
    return tuple(broadcast_to(array, shape, elementwise.chunks_of(arrays, shape)) for array in arrays)


# ── Joining, splitting and repeating ─────────────────────────────────────────────────────────────────────────────────


def concatenate(
    seq: Sequence[object],
    axis: int | None = 0,
    allow_unknown_chunksizes: bool = False,  # noqa: ARG001 - dask's parameter
    *,
    dtype: DTypeLike | None = None,
    casting: Casting = "same_kind",
) -> Array:
    """Join arrays along an axis, as :func:`numpy.concatenate` does.

    >>> da.concatenate([da.arange(2), da.arange(3)]).compute()
    array([0, 1, 0, 1, 2])
    """
    arrays = [asarray(one) for one in seq]
    if axis is None and dtype is None and any(type(one) in (int, float, complex) for one in seq):
        # Python's numbers take the dtype of the arrays, and NumPy refuses one that does not fit.
        common = np.concatenate(elementwise.stand_ins(seq), axis=None).dtype
        arrays = [astype(array, common) for array in arrays]
    if not arrays:
        raise ValueError("need at least one array to concatenate")
    if dtype is not None:
        arrays = [astype(array, dtype, casting) for array in arrays]
    if axis is None:
        arrays = [ravel(array) for array in arrays]
        axis = 0
    if is_unresolved(arrays):
        return dispatch(np.concatenate, arrays, axis=axis)
    first = arrays[0]
    if first.ndim == 0:
        raise ValueError("zero-dimensional arrays cannot be concatenated")
    axis = axis_of(axis, first.ndim)
    chunking.check_count(sum(len(array.chunks[axis]) for array in arrays if array.ndim == first.ndim))
    if len({(array.ndim, *array.shape[:axis], *array.shape[axis + 1 :]) for array in arrays}) > 1:
        raise ValueError(
            f"arrays can have different lengths only along axis {axis}, but these differ elsewhere: {[one.shape for one in arrays]}"
        )
    dtype = np.result_type(*(array.dtype for array in arrays))
    if dtype.hasobject:
        return dispatch(np.concatenate, arrays, axis=axis)
    # Drop empty arrays now that they have contributed to the dtype, because they would only add empty chunks.
    kept = [array for array in arrays if array.shape[axis]] or arrays[:1]
    shape = list(first.shape)
    *starts, shape[axis] = chunking.cuts(array.shape[axis] for array in kept)
    parts = [
        ([start if other == axis else 0 for other in range(first.ndim)], node(astype(array, dtype)))
        for start, array in zip(starts, kept, strict=True)
    ]
    chunks = [
        tuple(itertools.chain(*candidates)) if other == axis else chunking.common(candidates)
        for other, candidates in enumerate(zip(*(array.chunks for array in kept), strict=True))
    ]
    return from_node(ArrayNode.assemble(parts, shape), chunks, dtype)


def stack(
    seq: Sequence[object],
    axis: int = 0,
    allow_unknown_chunksizes: bool = False,
    *,
    dtype: DTypeLike | None = None,
    casting: Casting = "same_kind",
) -> Array:
    """Join arrays along a new axis, as :func:`numpy.stack` does.

    >>> da.stack([da.arange(2), da.arange(2)]).shape
    (2, 2)
    """
    arrays = [asarray(one) for one in seq]
    if not arrays:
        raise ValueError("need at least one array to stack")
    # Unknown lengths are compared later, by concatenate().
    if len(set(shapes := [array.shape for array in arrays])) > 1 and not is_unresolved(arrays):
        raise ValueError(f"all input arrays must have the same shape, and not {shapes}")
    axis = axis_of(axis, arrays[0].ndim + 1)
    if is_unresolved(arrays):
        arrays = [expand_dims(array, axis) for array in arrays]
    else:
        # Indexing would take most of the time for thousands of small arrays.
        axes: list[ViewAxis] = [(old + (old >= axis), 0, 1) for old in range(arrays[0].ndim)]
        arrays = [view_of(one, axes, [*one.chunks[:axis], (1,), *one.chunks[axis:]]) for one in arrays]
    return concatenate(arrays, axis, allow_unknown_chunksizes, dtype=dtype, casting=casting)


def vstack(
    tup: Sequence[object],
    allow_unknown_chunksizes: bool = False,
    *,
    dtype: DTypeLike | None = None,
    casting: Casting = "same_kind",
) -> Array:
    """Stack arrays vertically, as :func:`numpy.vstack` does.

    >>> da.vstack([da.arange(2), da.arange(2)]).shape
    (2, 2)
    """
    arrays = [atleast_2d(one) for one in tup]
    return concatenate(arrays, 0, allow_unknown_chunksizes, dtype=dtype, casting=casting)


def hstack(
    tup: Sequence[object],
    allow_unknown_chunksizes: bool = False,
    *,
    dtype: DTypeLike | None = None,
    casting: Casting = "same_kind",
) -> Array:
    """Stack arrays horizontally, as :func:`numpy.hstack` does.

    >>> da.hstack([da.arange(2), da.arange(2)]).shape
    (4,)
    """
    arrays = [atleast_1d(one) for one in tup]
    axis = 0 if arrays and arrays[0].ndim == 1 else 1
    return concatenate(arrays, axis, allow_unknown_chunksizes, dtype=dtype, casting=casting)


def dstack(tup: Sequence[object], allow_unknown_chunksizes: bool = False) -> Array:  # noqa: ARG001 - dask's parameter
    """Stack arrays along the third axis, as :func:`numpy.dstack` does.

    >>> da.dstack([da.arange(2), da.arange(2)]).shape
    (1, 2, 2)
    """
    return concatenate([atleast_3d(one) for one in tup], 2)


def block(arrays: object, allow_unknown_chunksizes: bool = False) -> Array:  # noqa: ARG001 - dask's parameter
    """Join the arrays in nested lists, as :func:`numpy.block` does.

    >>> da.block([[da.ones((1, 2)), da.zeros((1, 1))], [da.zeros((1, 3))]]).compute()
    array([[1., 1., 0.],
           [0., 0., 0.]])
    """

    def depth(thing: object) -> int:
        if isinstance(thing, tuple):
            raise TypeError("block() takes nested lists; a tuple would be ambiguous")
        if not isinstance(thing, list):
            return 0
        depths = set(map(depth, thing))
        if len(depths) > 1:
            raise ValueError("List depths are mismatched: each array must be in equally many lists")
        return 1 + max(depths, default=0)

    def joined(thing: object, level: int) -> Array:
        if not isinstance(thing, list):
            return asarray(thing)
        if not thing:
            raise ValueError("block() does not accept empty lists")
        parts = [joined(one, level - 1) for one in thing]
        ndim = max(level, *(part.ndim for part in parts))
        return concatenate([part[(None,) * (ndim - part.ndim)] for part in parts], -level)

    return joined(arrays, depth(arrays))


def split(ary: ArrayLike, indices_or_sections: Any, axis: int = 0) -> list[Array]:
    """Split an array along an axis, as :func:`numpy.split` does.

    >>> [x.shape for x in da.split(da.arange(6), 3)]
    [(2,), (2,), (2,)]
    """
    ary = asarray(ary)
    axis = axis_of(axis, ary.ndim)
    length = known_shape(ary)[axis]
    if isinstance(indices_or_sections, Integral):
        parts = int(indices_or_sections)
        if parts < 1 or length % parts:
            raise ValueError("array split does not result in an equal division")
        cuts = list(range(0, length + 1, length // parts)) if length else [0] * (parts + 1)
    else:
        cuts = [0, *indices_or_sections, length]
    return [ary[key_along(axis, slice(start, end))] for start, end in pairwise(cuts)]


@like(np.append)
def append(arr: ArrayLike, values: object, axis: int | None = None) -> Array:
    """Append values to an array, as :func:`numpy.append` does.

    >>> da.append(da.arange(2), [5]).compute()
    array([0, 1, 5])
    """
    return concatenate([asarray(arr), asarray(values)], axis)


@like(np.insert)
def insert(arr: ArrayLike, obj: Any, values: object, axis: int | None = None) -> Array:
    """Insert values before the given indices, as :func:`numpy.insert` does.

    >>> da.insert(da.arange(3), 1, 9).compute()
    array([0, 9, 1, 2])
    """
    arr, axis = with_axis(arr, axis)
    length = arr.shape[axis]
    obj = obj if isinstance(obj, slice) else np.asarray(unmasked(obj) if isinstance(obj, Array) else obj)
    indices = np.atleast_1d(np.arange(length)[obj] if isinstance(obj, slice) else obj)
    if indices.dtype.kind == "f" and np.all(indices % 1 == 0):
        indices = indices.astype(np.intp)
    if indices.ndim > 1 or (indices.size and indices.dtype.kind not in "iu"):
        # Let NumPy refuse other indices, and read a mask as its installed version does.
        marks = np.flatnonzero(np.insert(np.zeros(length, bool), obj, True))
        indices = marks - np.arange(len(marks))
    if indices.size and (indices.min() < -length or indices.max() > length):
        raise IndexError(f"index {indices} is out of bounds for axis {axis} with size {length}")
    indices = np.where(indices < 0, indices + np.int64(length), indices)
    values = asarray(values, arr.dtype)  # raises an error for integers that do not fit the dtype
    values = values[(None,) * (arr.ndim - values.ndim)]
    # As in NumPy, if the index is a scalar, the first axis of `values` is moved to `axis`. If there is only
    # one index, all values are inserted at that index.
    if np.ndim(obj) == 0 and not isinstance(obj, slice):
        values = moveaxis(values, 0, axis)
    each = values.shape[axis] if len(indices) == 1 else 1
    new = broadcast_to(values, (*arr.shape[:axis], len(indices) * each, *arr.shape[axis + 1 :]))
    parts = []
    start = 0
    for number in np.argsort(indices, kind="stable").tolist():
        index = int(indices[number])
        parts.append(arr[key_along(axis, slice(start, index))])
        parts.append(new[key_along(axis, slice(number, number + each))])
        start = index
    return concatenate([*parts, arr[key_along(axis, slice(start, None))]], axis)


@like(np.delete)
def delete(arr: ArrayLike, obj: Any, axis: int | None = None) -> Array:
    """Remove the elements at the given indices, as :func:`numpy.delete` does.

    >>> da.delete(da.arange(4), [1, 2]).compute()
    array([0, 3])
    """
    arr, axis = with_axis(arr, axis)
    left = np.delete(np.arange(arr.shape[axis]), np.asarray(unmasked(obj)) if isinstance(obj, Array) else obj)
    runs = np.split(left, np.flatnonzero(np.diff(left) != 1) + 1) if left.size else []
    # If there are few runs, concatenate slices, which need no index per element. Otherwise, use one index array.
    if len(runs) > 64:
        return arr[key_along(axis, left)]
    parts = [arr[key_along(axis, slice(int(run[0]), int(run[-1]) + 1))] for run in runs]
    return concatenate(parts or [arr[key_along(axis, slice(0, 0))]], axis)


@like(np.repeat)
def repeat(a: ArrayLike, repeats: Any, axis: int | None = None) -> Array:
    """Repeat each element, as :func:`numpy.repeat` does.

    >>> da.repeat(da.arange(2), 2).compute()
    array([0, 0, 1, 1])
    """
    a, axis = with_axis(a, axis)
    if np.ndim(repeats):
        return a[key_along(axis, np.repeat(np.arange(a.shape[axis]), np.asarray(repeats)))]
    if repeats < 0:
        raise ValueError("repeats may not contain negative values.")
    # Broadcast along a new axis of length `repeats`, and then merge it into `axis`. This needs no index array.
    wide = broadcast_to(expand_dims(a, axis + 1), (*a.shape[: axis + 1], repeats, *a.shape[axis + 1 :]))
    chunks = list(a.chunks)
    chunks[axis] = result_chunks.repeated(chunks[axis], int(repeats))
    return from_node(node(wide).reshape(list(map(sum, chunks))), chunks, a.dtype)


@like(np.tile)
def tile(A: ArrayLike, reps: ShapeLike) -> Array:  # noqa: N803 - NumPy's own name
    """Repeat a whole array along its axes, as :func:`numpy.tile` does.

    >>> da.tile(da.arange(2), 2).compute()
    array([0, 1, 0, 1])
    """
    tiled = asarray(A)
    times = [int(one) for one in as_tuple(reps)]
    if any(one < 0 for one in times):
        raise ValueError("negative dimensions are not allowed")
    tiled = tiled[(None,) * (len(times) - tiled.ndim)]
    times = [1] * (tiled.ndim - len(times)) + times
    for axis, one in enumerate(times):
        chunking.check_count(len(tiled.chunks[axis]) * one)
        tiled = concatenate([tiled] * one, axis) if one else tiled[key_along(axis, slice(0, 0))]
    return tiled


@like(np.roll)
def roll(array: ArrayLike, shift: Any, axis: Axes = None) -> Array:
    """Shift elements along axes, wrapping around from the end to the beginning, as :func:`numpy.roll` does.

    Unlike in Dask, the result has the chunks of the input.

    >>> da.roll(da.arange(5), 2).compute()
    array([3, 4, 0, 1, 2])
    """
    array = asarray(array)
    if axis is None:
        if not array.ndim:
            return array.copy()
        flat = roll(ravel(array), int(np.sum(shift)), 0)
        return reshape(flat, array.shape).rechunk(array.chunks)
    expression = node(array)
    shape = list(array.shape)
    for one, along in np.broadcast(shift, as_tuple(axis)):
        rolled = axis_of(int(along), array.ndim)
        length = shape[rolled]
        # The element at `cut` comes to the front, and those before it go to the end.
        cut = -int(one) % length if length else 0
        if cut:
            parts = []
            for offset, start, end in ((0, cut, length), (length - cut, 0, cut)):
                origin = [0] * len(shape)
                size = shape.copy()
                axes = [(one, 0, 1) for one in range(len(shape))]
                origin[rolled] = offset
                size[rolled] = end - start
                axes[rolled] = (rolled, start, 1)
                parts.append((origin, expression.view(size, axes)))
            expression = ArrayNode.assemble(parts, shape)
    return from_node(expression, array.chunks, array.dtype)


# ── Diagonals ────────────────────────────────────────────────────────────────────────────────────────────────────────


@like(np.diagonal)
def diagonal(a: ArrayLike, offset: int = 0, axis1: int = 0, axis2: int = 1) -> Array:
    """Return a diagonal, as :func:`numpy.diagonal` does.

    >>> da.diagonal(da.asarray([[1, 2], [3, 4]])).compute()
    array([1, 4])
    """
    a = asarray(a)
    if a.ndim < 2:
        raise ValueError("diag requires an array of at least two dimensions")
    row = axis_of(axis1, a.ndim)
    column = axis_of(axis2, a.ndim)
    if row == column:
        raise ValueError("axis1 and axis2 cannot be the same")
    starts = {row: max(-offset, 0), column: max(offset, 0)}
    length = max(min(a.shape[axis] - start for axis, start in starts.items()), 0)
    others = [axis for axis in range(a.ndim) if axis not in (row, column)]
    # Both input axes are mapped to the last axis of the result, which runs along the diagonal.
    axes: list[ViewAxis] = [
        (len(others), starts[axis] if length else 0, 1) if axis in starts else (others.index(axis), 0, 1)
        for axis in range(a.ndim)
    ]
    bounds = (cut - start for axis, start in starts.items() for cut in chunking.cuts(a.chunks[axis]))
    along = result_chunks.between(sorted(min(max(bound, 0), length) for bound in bounds))
    return view_of(a, axes, [*(a.chunks[axis] for axis in others), along])


@like(np.trace)
def trace(
    a: ArrayLike, offset: int = 0, axis1: int = 0, axis2: int = 1, dtype: DTypeLike | None = None
) -> Array:
    """Return the sum of a diagonal, as :func:`numpy.trace` does.

    >>> da.trace(da.eye(3)).compute()
    np.float64(3.0)
    """
    return diagonal(a, offset, axis1, axis2).sum(axis=-1, dtype=dtype)
