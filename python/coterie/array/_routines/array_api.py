"""Functions of the Python array API standard 2024.12 that NumPy 1 and dask.array lack."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy import can_cast, finfo, iinfo, isdtype

from coterie.array._core import calls
from coterie.array._core.base import Array, known_shape
from coterie.array._core.types import ArrayLike, DTypeLike, NDArray
from coterie.array._routines import creation, elementwise, products, ranking, reductions, sets, shapes, ufuncs
from coterie.array._routines.arguments import axes_of
from coterie.array._runtime.dispatch import dispatch, ignores_unit, like

__all__ = [
    "acos", "acosh", "argsort", "asin", "asinh", "astype", "atan", "atan2", "atanh", "bitwise_invert",
    "bitwise_left_shift", "bitwise_right_shift", "can_cast", "concat", "cumulative_prod", "cumulative_sum",
    "finfo", "from_dlpack", "iinfo", "isdtype", "matrix_transpose", "permute_dims", "pow", "sort",
    "take_along_axis", "unique_all", "unique_counts", "unique_inverse", "unique_values", "unstack", "vecdot",
]  # fmt: skip

acos = ufuncs.arccos
acosh = ufuncs.arccosh
asin = ufuncs.arcsin
asinh = ufuncs.arcsinh
atan = ufuncs.arctan
atan2 = ufuncs.arctan2
atanh = ufuncs.arctanh
bitwise_invert = ufuncs.invert
bitwise_left_shift = ufuncs.left_shift
bitwise_right_shift = ufuncs.right_shift
pow = ufuncs.power
concat = shapes.concatenate
permute_dims = shapes.transpose


def astype(x: ArrayLike, dtype: DTypeLike, /, *, copy: bool = True, device: str | None = None) -> Array:
    """Convert the elements to another type, as the method :meth:`Array.astype` does.

    >>> da.astype(da.ones(2), int).compute()
    array([1, 1])
    """
    creation.check("astype", creation.Layout, {"device": device})
    return elementwise.asarray(x).astype(dtype, copy=copy)


def from_dlpack(x: Any, /, *, device: str | None = None, copy: bool | None = None) -> Array:
    """Return an array with the elements of an object of another library. Memory is copied unless `copy` is False.

    >>> import numpy as np
    >>> da.from_dlpack(np.arange(3)).sum().compute()
    np.int64(3)
    """
    creation.check("from_dlpack", creation.Layout, {"device": device})
    return creation.from_array(np.from_dlpack(x, copy=copy), copy=None if copy is None else False)


def matrix_transpose(x: ArrayLike, /) -> Array:
    """Exchange the last two axes, as :func:`numpy.matrix_transpose` does.

    >>> da.matrix_transpose(da.ones((2, 3, 4))).shape
    (2, 4, 3)
    """
    x = elementwise.asarray(x)
    if x.ndim < 2:
        raise ValueError(f"Input array must be at least 2-dimensional, but it is {x.ndim}")
    return shapes.swapaxes(x, -1, -2)


@like(np.vecdot)
def vecdot(x1: ArrayLike, x2: ArrayLike, /, *, axis: int = -1) -> Array:
    """Return the dot products of vectors along an axis, with `x1` conjugated, as :func:`numpy.vecdot` does.

    >>> da.vecdot(da.ones((2, 3)), da.ones(3)).compute()
    array([3., 3.])
    """
    first, second = (shapes.moveaxis(one, axis, -1) for one in (x1, x2))
    if first.shape[-1] != second.shape[-1]:
        raise ValueError(f"the vectors have different lengths: {first.shape[-1]} and {second.shape[-1]}")
    # Multiply each pair of vectors as a row and a column. `matmul()` broadcasts the other axes.
    return products.matmul(first.conj()[..., None, :], second[..., None])[..., 0, 0]


def unstack(x: ArrayLike, /, *, axis: int = 0) -> tuple[Array, ...]:
    """Split an array into its slices along an axis, as :func:`numpy.unstack` does.

    >>> [one.compute().tolist() for one in da.unstack(da.asarray([[1, 2], [3, 4]]))]
    [[1, 2], [3, 4]]
    """
    return tuple(shapes.moveaxis(x, axis, 0))


# ── Order ────────────────────────────────────────────────────────────────────────────────────────────────────────────


def _ordered(
    x: ArrayLike, axis: int | None, descending: bool, stable: bool, kind: Any, as_indices: bool
) -> Array:
    np.empty(0).sort(kind=kind)  # raises NumPy's error for an unknown kind
    stable = stable or kind is not None  # a stable sort is a valid result for every kind
    x, one = shapes.with_axis(x, axis)
    if math.isnan(x.size):
        return dispatch(_ordered, x, one, descending, stable, kind, as_indices)
    function: Callable[..., NDArray] = np.argsort if as_indices else np.sort
    # Stability matters only when indices are returned, so values can be sorted with the faster, unstable sort.
    is_quick = not as_indices and ranking.sorts(x.dtype)
    if x.ndim == 1 and x.size > calls.PIECE and is_quick:
        # To sort floats in descending order, negate them. Reversing would put nan first, but NumPy puts it last.
        is_negated = descending and x.dtype.kind == "f"
        keys = -x if is_negated else x
        ordered = calls.whole(ranking.sort, "sort", [keys], x.chunks, x.dtype, overwrites=True)
        return -ordered if is_negated else ordered[::-1] if descending else ordered

    def order(block: NDArray) -> NDArray:
        # For a descending sort, reverse the block before and after sorting, so that equal elements stay in order.
        block = np.flip(block, one) if descending else block
        ordered = ranking.sorted_along(block, one) if is_quick else function(block, axis=one, stable=stable)
        if not descending:
            return ordered
        ordered = np.flip(ordered, one)
        if block.dtype.kind in "fcmMT" and np.isnan(block).any():
            values = np.take_along_axis(block, ordered, one) if as_indices else ordered
            # Move nan back to the end. Complex values with nan only in the imaginary part come before the other nans,
            # and nan + nanj comes last.
            is_complex = block.dtype.kind == "c"
            rank = 2 * np.isnan(values.real) + np.isnan(values.imag) if is_complex else np.isnan(values)
            ordered = np.take_along_axis(ordered, np.argsort(rank, axis=one, stable=True), one)
        # The indices refer to the reversed block, so convert them back.
        return block.shape[one] - 1 - ordered if as_indices else ordered

    if x.dtype.hasobject:
        return dispatch(order, x)
    dtype = np.dtype(np.int64 if as_indices else x.dtype)
    return calls.along(order, function.__name__, x, [one], [x.shape[one]], dtype)


def sort(
    x: ArrayLike, /, axis: int | None = -1, *, descending: bool = False, stable: bool = True, kind: Any = None
) -> Array:
    """Sort along an axis, or with None the flattened array. Each line has to fit into memory.

    >>> da.sort(da.asarray([3, 1, 2]), descending=True).compute()
    array([3, 2, 1])
    """
    return _ordered(x, axis, descending, stable, kind, as_indices=False)


@ignores_unit
def argsort(
    x: ArrayLike, /, axis: int | None = -1, *, descending: bool = False, stable: bool = True, kind: Any = None
) -> Array:
    """Return the indices that sort an array along an axis. Each line has to fit into memory.

    >>> da.argsort(da.asarray([3, 1, 2])).compute()
    array([1, 2, 0])
    """
    return _ordered(x, axis, descending, stable, kind, as_indices=True)


def take_along_axis(x: ArrayLike, indices: ArrayLike, /, axis: int | None = -1) -> Array:
    """Take elements along an axis by an array of indices, as :func:`numpy.take_along_axis` does.

    >>> x = da.asarray([[3, 1], [5, 6]])
    >>> da.take_along_axis(x, da.argsort(x), axis=1).compute()
    array([[1, 3],
           [5, 6]])
    """
    x, one = shapes.with_axis(x, axis)
    indices = elementwise.asarray(indices)
    if math.isnan(x.size * indices.size):
        return dispatch(take_along_axis, x, indices, one)
    if indices.ndim != x.ndim:
        raise ValueError("`indices` and `arr` must have the same number of dimensions")
    if indices.dtype.kind not in "iu":
        raise IndexError("`indices` must be an integer array")
    others = [(*known_shape(each)[:one], 1, *each.shape[one + 1 :]) for each in (x, indices)]
    lengths = list(np.broadcast_shapes(*others))
    lengths[one] = indices.shape[one]
    # An index may point anywhere along its axis, so pieces are cut only along the other axes.
    letters = [[None if axis == one else axis for axis in range(x.ndim)]] * 2
    chunks = tuple(
        parts if axis == one or sum(parts) == length else (length,)
        for axis, (parts, length) in enumerate(zip(indices.chunks, lengths, strict=True))
    )
    take = functools.partial(np.take_along_axis, axis=one)
    output = ["along" if axis == one else axis for axis in range(x.ndim)]
    return calls.in_pieces(take, "take_along_axis", [x, indices], letters, output, chunks, x.dtype)


# ── Sets ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


class UniqueAll(NamedTuple):
    """The result of :func:`unique_all`."""

    values: Array
    indices: Array
    inverse_indices: Array
    counts: Array


class UniqueCounts(NamedTuple):
    """The result of :func:`unique_counts`."""

    values: Array
    counts: Array


class UniqueInverse(NamedTuple):
    """The result of :func:`unique_inverse`."""

    values: Array
    inverse_indices: Array


def unique_all(x: ArrayLike, /) -> UniqueAll:
    """Return the distinct elements, with their first indices, the inverse indices, and their counts.

    >>> da.unique_all(da.asarray([3, 1, 3])).counts.compute()
    array([1, 2])
    """
    # The standard counts each nan as a distinct element.
    return UniqueAll(*sets.unique(x, True, True, True, equal_nan=False))


def unique_counts(x: ArrayLike, /) -> UniqueCounts:
    """Return the distinct elements and how often each occurs.

    >>> da.unique_counts(da.asarray([3, 1, 3])).values.compute()
    array([1, 3])
    """
    return UniqueCounts(*sets.unique(x, return_counts=True, equal_nan=False))


def unique_inverse(x: ArrayLike, /) -> UniqueInverse:
    """Return the distinct elements, and for each element of `x` its index among them.

    >>> da.unique_inverse(da.asarray([3, 1, 3])).inverse_indices.compute()
    array([1, 0, 1])
    """
    return UniqueInverse(*sets.unique(x, return_inverse=True, equal_nan=False))


def unique_values(x: ArrayLike, /) -> Array:
    """Return the distinct elements.

    >>> da.unique_values(da.asarray([3, 1, 3])).compute()
    array([1, 3])
    """
    return sets.unique(x, equal_nan=False)


# ── Scans ────────────────────────────────────────────────────────────────────────────────────────────────────────────


def _scanned(
    scan: Callable[..., Array], x: ArrayLike, axis: int | None, dtype: DTypeLike | None, initial: int | None
) -> Array:
    """Apply a cumulative function, and put `initial` before the results unless it is None."""
    x = elementwise.asarray(x)
    if axis is None and x.ndim != 1:
        raise ValueError("For arrays which have more than one dimension ``axis`` argument is required.")
    (axis,) = axes_of(axis, x.ndim)
    scanned = scan(x, axis, dtype)
    if initial is None:
        return scanned
    shape = [1 if one == axis else length for one, length in enumerate(x.shape)]
    return shapes.concatenate([creation.full(shape, initial, scanned.dtype), scanned], axis)


def cumulative_sum(
    x: ArrayLike, /, *, axis: int | None = None, dtype: DTypeLike | None = None, include_initial: bool = False
) -> Array:
    """Return the cumulative sum along an axis, as :func:`numpy.cumulative_sum` does.

    >>> da.cumulative_sum(da.arange(4), include_initial=True).compute()
    array([0, 0, 1, 3, 6])
    """
    return _scanned(reductions.cumsum, x, axis, dtype, 0 if include_initial else None)


def cumulative_prod(
    x: ArrayLike, /, *, axis: int | None = None, dtype: DTypeLike | None = None, include_initial: bool = False
) -> Array:
    """Return the cumulative product along an axis, as :func:`numpy.cumulative_prod` does.

    >>> da.cumulative_prod(da.arange(1, 4)).compute()
    array([1, 2, 6])
    """
    return _scanned(reductions.cumprod, x, axis, dtype, 1 if include_initial else None)
