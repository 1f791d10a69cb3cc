"""Masked arrays, with the functions of ``dask.array.ma``: operations leave masked elements out.

They are lazy arrays like all others, and computed piece by piece. The result is a masked array of NumPy's.

You can mask elements by assignment, as in ``x[x < 0] = np.ma.masked``. As in :mod:`numpy.ma`, and unlike in
Dask, `where` keeps masks and `average` ignores the weights of masked elements.

Examples
--------
>>> x = da.ma.masked_less(da.arange(5), 2)
>>> x.mean().compute()
np.float64(3.0)
>>> x.compute()
masked_array(data=[--, --, 2, 3, 4],
             mask=[ True,  True, False, False, False],
       fill_value=999999)
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, overload

import numpy as np

from coterie.array._core.base import Array, assign
from coterie.array._core.interface import SplitEvery
from coterie.array._core.masks import is_masked, known_fill_value
from coterie.array._core.types import ArrayLike, Axes, ChunksLike, DType, DTypeLike, NDArray
from coterie.array._core.validation import check_plain
from coterie.array._routines import creation, elementwise, indexing, mask_rules, masking, reductions, shapes
from coterie.array._routines.reductions import average
from coterie.array._runtime.foreign import may_have_mask

__all__ = [
    "average", "count", "empty_like", "filled", "fix_invalid", "getdata", "getmaskarray", "masked_array",
    "masked_equal", "masked_greater", "masked_greater_equal", "masked_inside", "masked_invalid", "masked_less",
    "masked_less_equal", "masked_not_equal", "masked_outside", "masked_values", "masked_where", "nonzero",
    "ones_like", "set_fill_value", "where", "zeros_like",
]  # fmt: skip

empty_like = creation.empty_like
ones_like = creation.ones_like
zeros_like = creation.zeros_like


def __dir__() -> list[str]:
    return __all__


def _fill_value(value: Any, dtype: DType) -> object:
    """Convert a fill value to the dtype of the elements; raise an error if that is not possible."""
    if value is None:
        return None
    if np.ndim(value):
        raise ValueError("fill_value must be a single value, not an array")
    # Let NumPy's `fill_value` setter convert the value, or reject it with NumPy's own error.
    probe = np.ma.MaskedArray(np.empty(0, dtype))
    probe.fill_value = value.compute() if isinstance(value, Array) else value
    return probe.fill_value


def _is_alike(one: Array, other: Array) -> bool:
    """Whether two arrays may have the same shape. Unknown lengths are compared when they are computed."""
    lengths = zip(one.shape, other.shape, strict=False)
    # The sum is nan if either length is unknown.
    return one.ndim == other.ndim and all(a == b or math.isnan(a + b) for a, b in lengths)


def masked_array(
    data: object,
    mask: ArrayLike = np.ma.nomask,
    fill_value: object = None,
    *,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike | None = None,
    keep_mask: bool = True,
) -> Array:
    """Return an array with a mask, as :class:`numpy.ma.MaskedArray` does.

    With `keep_mask`, elements that are masked already stay so.

    >>> da.ma.masked_array([1, 2, 3], mask=[True, False, False]).sum().compute()
    np.int64(5)
    """
    data = creation.asarray(data, dtype, chunks)
    mask = elementwise.asarray(mask, bool)
    if mask.size == 1:
        mask = mask.reshape((1,) * data.ndim)
    elif mask.size == data.size:
        mask = mask.reshape(data.shape)
    elif not _is_alike(mask, data):
        raise np.ma.MaskError(
            f"Mask and data not compatible: the data have the shape {data.shape}, and the mask {mask.shape}"
        )
    if not keep_mask:
        plain = masking.data_of(data)
        data = masking.make(plain, creation.zeros_like(plain, bool), masking.fill_of(data, data.dtype))
    return _with_mask(mask, data, fill_value)


def _with_mask(condition: ArrayLike, x: Array, fill_value: object = None) -> Array:
    """Return `x` with additional elements masked: those where `condition` is true or masked."""
    mask = masking.mask_of(x) | masking.filled(elementwise.asarray(condition), True)
    value = _fill_value(fill_value, x.dtype)
    return masking.make(masking.data_of(x), mask, masking.fill_of(x, x.dtype) if value is None else value)


def masked_where(condition: ArrayLike, a: ArrayLike) -> Array:
    """Mask elements where a condition is true, as :func:`numpy.ma.masked_where` does.

    >>> x = da.arange(4)
    >>> da.ma.masked_where(x % 2 == 0, x).sum().compute()
    np.int64(4)
    """
    a = elementwise.asarray(a)
    condition = elementwise.asarray(condition)
    if condition.ndim and not _is_alike(condition, a):
        raise IndexError(
            f"Inconsistent shape between the condition and the input (got {condition.shape} and {a.shape})"
        )
    return _with_mask(elementwise.astype(condition, bool), a)


def _comparing(ufunc: np.ufunc) -> Callable[..., Array]:
    """Return the function that masks elements for which a comparison is true."""

    def mask(x: ArrayLike, value: object) -> Array:
        x = elementwise.asarray(x)
        condition = elementwise.apply(ufunc, x, value)
        x = x if _is_alike(x, condition) else shapes.broadcast_arrays(x, condition)[0]
        return _with_mask(condition, x)

    name = f"masked_{ufunc.__name__}"
    mask.__name__ = name
    mask.__qualname__ = name
    mask.__doc__ = (
        f"Mask elements as :func:`numpy.ma.{name}` does.\n\n>>> lazy = da.ma.{name}(da.arange(3), 1)"
    )
    return mask


masked_greater = _comparing(np.greater)
masked_greater_equal = _comparing(np.greater_equal)
masked_less = _comparing(np.less)
masked_less_equal = _comparing(np.less_equal)
masked_not_equal = _comparing(np.not_equal)


def masked_equal(a: ArrayLike, value: object) -> Array:
    """Mask elements that are equal to a value, which becomes the fill value, as :func:`numpy.ma.masked_equal` does.

    >>> da.ma.masked_equal(da.arange(3), 1).sum().compute()
    np.int64(2)
    """
    a = elementwise.asarray(a)
    return _with_mask(elementwise.apply(np.equal, a, _single(value)), a, value)


def _single(value: Any) -> Any:
    if np.ndim(value):
        raise ValueError("the value must be a single one, not an array")
    return value


def masked_values(
    x: ArrayLike,
    value: object,
    rtol: float = 1e-5,
    atol: float = 1e-8,
    shrink: bool = True,  # noqa: ARG001 - NumPy's parameter
) -> Array:
    """Mask elements that are nearly equal to a value, as :func:`numpy.ma.masked_values` does.

    >>> da.ma.masked_values(da.asarray([0.1 + 0.2, 1.0]), 0.3).sum().compute()
    np.float64(1.0)
    """
    x = elementwise.asarray(x)
    # As in NumPy, integers are compared exactly, whatever the tolerances are.
    is_exact = x.dtype.kind not in "fc"
    condition = x == _single(value) if is_exact else elementwise.isclose(x, _single(value), rtol, atol)
    return _with_mask(condition, x, value)


def masked_inside(x: ArrayLike, v1: Any, v2: Any) -> Array:
    """Mask elements inside a closed interval, as :func:`numpy.ma.masked_inside` does.

    >>> da.ma.masked_inside(da.arange(5), 1, 3).sum().compute()
    np.int64(4)
    """
    x = elementwise.asarray(x)
    return _with_mask((x >= min(v1, v2)) & (x <= max(v1, v2)), x)


def masked_outside(x: ArrayLike, v1: Any, v2: Any) -> Array:
    """Mask elements outside a closed interval, as :func:`numpy.ma.masked_outside` does.

    >>> da.ma.masked_outside(da.arange(5), 1, 3).sum().compute()
    np.int64(6)
    """
    x = elementwise.asarray(x)
    return _with_mask((x < min(v1, v2)) | (x > max(v1, v2)), x)


def masked_invalid(a: ArrayLike) -> Array:
    """Mask nan and infinities, as :func:`numpy.ma.masked_invalid` does.

    >>> da.ma.masked_invalid(da.asarray([1.0, da.nan])).sum().compute()
    np.float64(1.0)
    """
    a = elementwise.asarray(a)
    return _with_mask(~elementwise.apply(np.isfinite, a), a)


def fix_invalid(a: ArrayLike, fill_value: object = None) -> Array:
    """Mask nan and infinities, and replace them by the fill value, as :func:`numpy.ma.fix_invalid` does.

    >>> da.ma.getdata(da.ma.fix_invalid(da.asarray([1.0, da.nan]), fill_value=0)).compute()
    array([1., 0.])
    """
    a = elementwise.asarray(a)
    data = masking.data_of(a)
    invalid = ~elementwise.apply(np.isfinite, data)
    fixed = elementwise.where(invalid, _value_for(a, fill_value), data)
    return masking.make(fixed, masking.mask_of(a) | invalid, masking.fill_of(a, a.dtype))


def _value_for(a: Array, value: object = None) -> NDArray:
    """Return the fill value to use: the given one, that of the array, or the default for its dtype."""
    value = known_fill_value(masking.fill_of(a, a.dtype)) if value is None else value
    if value is None:
        # As in NumPy, the default fill value wraps around if an integer dtype is too small for it.
        return np.asarray(np.ma.default_fill_value(a.dtype)).astype(a.dtype)
    check_plain(value)
    return np.array(value, a.dtype)


def filled(a: ArrayLike, fill_value: object = None) -> Array:
    """Return an array without a mask, whose masked elements are replaced, as :func:`numpy.ma.filled` does.

    >>> da.ma.filled(da.ma.masked_equal(da.arange(3), 1), 9).compute()
    array([0, 9, 2])
    """
    a = elementwise.asarray(a)
    return masking.filled(a, _value_for(a, fill_value)) if a.dtype.kind != "V" else a


def getdata(a: ArrayLike) -> Array:
    """Return the elements, also those under the mask, as :func:`numpy.ma.getdata` does.

    >>> da.ma.getdata(da.ma.masked_equal(da.arange(3), 1)).compute()
    array([0, 1, 2])
    """
    return masking.data_of(elementwise.asarray(a))


def getmaskarray(a: ArrayLike) -> Array:
    """Return whether each element is masked, as :func:`numpy.ma.getmaskarray` does.

    >>> da.ma.getmaskarray(da.ma.masked_equal(da.arange(3), 1)).compute()
    array([False,  True, False])
    """
    if may_have_mask(a):
        from dask.array import ma

        return elementwise.asarray(ma.getmaskarray(a))
    return masking.checked_mask_of(elementwise.asarray(a))


def set_fill_value(a: Array, fill_value: object) -> None:
    """Change the value that replaces masked elements by default, as :func:`numpy.ma.set_fill_value` does.

    >>> x = da.ma.masked_equal(da.arange(3), 1)
    >>> da.ma.set_fill_value(x, 7)
    >>> da.ma.filled(x).compute()
    array([0, 7, 2])
    """
    value = _fill_value(fill_value, a.dtype)
    if is_masked(a):
        assign(a, masking.make(masking.data_of(a), masking.mask_of(a), value))


def count(a: ArrayLike, axis: Axes = None, keepdims: bool = False, split_every: SplitEvery = None) -> Array:
    """Count the elements that are not masked along axes, as :func:`numpy.ma.count` does.

    >>> da.ma.count(da.ma.masked_equal(da.arange(3), 1)).compute()
    np.int64(2)
    """
    return reductions.sum(~getmaskarray(a), axis=axis, keepdims=keepdims, split_every=split_every)


def nonzero(a: ArrayLike) -> tuple[Array, ...]:
    """Return the indices of the elements that are neither zero nor masked, as :func:`numpy.ma.nonzero` does.

    >>> da.ma.nonzero(da.ma.masked_equal(da.arange(4), 1))[0].compute()
    array([2, 3])
    """
    return indexing.nonzero(masking.filled(elementwise.asarray(a), 0))


@overload
def where(condition: ArrayLike, x: None = None, y: None = None) -> tuple[Array, ...]: ...
@overload
def where(condition: ArrayLike, x: ArrayLike, y: ArrayLike) -> Array: ...
@overload
def where(condition: ArrayLike, x: object = None, y: object = None) -> Any: ...
def where(condition: ArrayLike, x: object = None, y: object = None) -> Any:
    """Take elements and their masks from `x` or `y`, as :func:`numpy.ma.where` does.

    >>> x = da.arange(4)
    >>> da.ma.where(x > 1, x, da.ma.masked_equal(x, 0)).sum().compute()
    np.int64(6)
    """
    if (x is None) != (y is None):
        raise ValueError("either both or neither of x and y should be given")
    if x is None:
        return nonzero(condition)
    # Unlike in `np.where`, a Python number counts as an array of 64-bit elements.
    x, y = (one if one is np.ma.masked else elementwise.asarray(one) for one in (x, y))
    return mask_rules.where(condition, x, y)
