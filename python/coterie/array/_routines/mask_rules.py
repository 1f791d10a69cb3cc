"""Rules for masked arrays: how each operation treats the elements and the mask.

A masked array is two arrays of the engine, its elements and its mask, so operations are fused and computed piece by piece
as for other arrays. Operations that are not listed here raise an error if an element is masked.
"""

from __future__ import annotations

import functools
import inspect
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from coterie.array._core.base import Array, arrays_in, map_arrays
from coterie.array._core.calls import unmasked
from coterie.array._core.masks import is_masked
from coterie.array._core.types import ArrayLike, Axes
from coterie.array._routines import creation, elementwise, indexing, reductions
from coterie.array._routines.masking import data_of, fill_of, filled, make, mask_of
from coterie.array._runtime.dispatch import MASK_RULES
from coterie.array._runtime.foreign import admit_all

# This package's implementation of a NumPy function. Mask rules call it with unmasked arrays.
_Routine = Callable[..., Array]

# ── Elementwise functions ────────────────────────────────────────────────────────────────────────────────────────────

# For these ufuncs, NumPy masks any result that is not finite. For other ufuncs, it has a table of valid arguments.
_FINITE = frozenset({np.power, np.float_power, np.reciprocal})


def _elementwise(
    function: Callable[..., Any], args: Sequence[object], kwargs: dict[str, object]
) -> Array | tuple[Array, ...]:
    """Apply an elementwise function: a result is masked if an operand is, or if the function is undefined there."""
    masked = list(filter(is_masked, arrays_in([args, kwargs])))
    given, named = map_arrays(data_of, [list(args), kwargs])
    mask = functools.reduce(operator.or_, map(mask_of, masked))
    # When `elementwise.apply` calls this rule, `function` is a partial whose first argument is the ufunc.
    ufunc = function.args[0] if isinstance(function, functools.partial) else None
    domain = np.ma.core.ufunc_domain.get(ufunc)  # type: ignore[attr-defined]
    if (ufunc in _FINITE or ufunc is np.sqrt) and isinstance(given[0], Array):
        # As in NumPy, `**` raises no error for a masked base under `np.errstate`.
        given[0] = elementwise.only_where(~mask, given[0], ufunc)
    if domain is not None and len(given) == 2 and ufunc not in _FINITE:
        # Only divisions have two operands and a restricted domain. Mask the quotients that would overflow, and
        # divide by one there, so that they raise no error under `np.errstate`.
        mask = mask | _overflows(*given)
        if isinstance(given[1], Array):
            given[1] = elementwise.where(mask, np.ones((), given[1].dtype), given[1])
    elif domain is not None and ufunc not in _FINITE:
        mask = mask | domain(*given)
    # As in NumPy, the function also runs on the masked elements.
    data = function(*given, **named)
    if ufunc in _FINITE:
        mask = mask | ~elementwise.apply(np.isfinite, data)
    if isinstance(data, tuple):
        return tuple(make(one, mask, fill_of(masked[0], one.dtype)) for one in data)
    return make(data, mask, fill_of(masked[0], data.dtype))


def _overflows(dividend: object, divisor: object) -> Array:
    """Return where a quotient is undefined or too large, as `numpy.ma` judges it."""
    first, second = (elementwise.apply(np.absolute, one) for one in (dividend, divisor))
    tiny = np.finfo(float).tiny
    if "m" in (first.dtype.kind, second.dtype.kind):
        result: Array = first * tiny >= second
    else:
        # This is the same test, in a form that neither underflows nor overflows under `np.errstate`.
        result = first >= elementwise.where(second >= 4, np.float64(np.inf), second) * (1 / tiny)
    return result


def where(condition: ArrayLike, x: object, y: object) -> Array:
    """Take elements and their masks from `x` or `y`; where the condition is masked, so is the result."""
    condition = elementwise.asarray(condition)
    x, y = (
        elementwise.asarray(one) if isinstance(one, np.ndarray) and one is not np.ma.masked else one
        for one in (x, y)
    )
    # Replace the constant `masked` with False, which does not affect the result's dtype.
    values = [False if one is np.ma.masked else one for one in map_arrays(data_of, [x, y])]
    masks = [mask_of(one) if isinstance(one, Array) else one is np.ma.masked for one in (x, y)]
    chosen = data_of(condition)
    data = elementwise.where(chosen, *values)
    return make(data, elementwise.where(chosen, *masks) | mask_of(condition))


# ── Other functions ──────────────────────────────────────────────────────────────────────────────────────────────────


def _moved(function: object, routine: _Routine, x: Any, *args: object, **kwargs: object) -> Array:
    """Rearrange the elements and the mask in the same way."""
    # Arrays after the first argument are indices or counts, which have no use for a mask.
    args, kwargs = map_arrays(unmasked, (args, kwargs))
    x = x if function is np.concatenate else elementwise.asarray(x)
    data = routine(map_arrays(data_of, x), *args, **kwargs)
    masked = list(filter(is_masked, arrays_in(x)))
    if not masked:
        return data
    mask = routine(map_arrays(mask_of, x), *args, **kwargs)
    return make(data, mask, fill_of(masked[0], data.dtype))


def _composed(_: object, routine: Any, *args: object, **kwargs: object) -> object:
    """Call a routine unchanged. It must use only operations that have a mask rule, and must not count elements."""
    # Bypass the `@like` wrapper, which would see the mask and dispatch back to this rule.
    return routine.__wrapped__(*args, **kwargs)


def _settings(function: object, settings: object) -> Any:
    """Replace masked arrays that stand for a few numbers, such as a width, by plain NumPy arrays."""
    return map_arrays(lambda one: unmasked(one, function).compute(), settings, is_masked)


def _like(function: object, routine: _Routine, x: ArrayLike, *args: object, **kwargs: object) -> Array:
    x = elementwise.asarray(x)
    args, kwargs = _settings(function, (args, kwargs))
    data = routine(data_of(x), *args, **kwargs)
    if not is_masked(x):
        return data
    is_alike = data.shape == x.shape or math.isnan(data.size)
    return make(data, mask_of(x) if is_alike else creation.zeros_like(data, bool))


def _padded(
    function: object, routine: _Routine, x: Array, width: object, mode: object = "constant", **kwargs: object
) -> Array:
    x = elementwise.asarray(x)
    width, kwargs = _settings(function, (width, kwargs))
    # Any other mode would compute the padding from masked elements as well as valid ones.
    if not is_masked(x) or mode not in ("constant", "edge", "reflect", "symmetric", "wrap"):
        return routine(unmasked(x, function), width, mode, **kwargs)
    # A constant border is not masked, whatever its value is.
    settings = {} if mode == "constant" else kwargs
    return make(routine(data_of(x), width, mode, **kwargs), routine(mask_of(x), width, mode, **settings))


def _multiplied(
    _: object, routine: _Routine, first: ArrayLike, second: ArrayLike, *args: object, **kwargs: object
) -> Array:
    """Multiply matrices, skipping masked elements. A result is masked if all its terms have a masked factor."""
    pair = [elementwise.asarray(one) for one in (first, second)]
    data = routine(*(filled(one, 0) for one in pair), *args, **kwargs)
    # Repeat the product on the inverted masks, to count the terms in which neither factor is masked.
    terms = routine(*(elementwise.astype(~mask_of(one), float) for one in pair), *args, **kwargs)
    return make(data, terms == 0)


def _scanned(function: object, routine: _Routine, x: Array, *args: object, **kwargs: object) -> Array:
    data = routine(filled(x, 0 if function in (np.cumsum, np.nancumsum) else 1), *args, **kwargs)
    return make(data, mask_of(x) if data.ndim == x.ndim else mask_of(x).ravel())


def _reduced(
    function: object, routine: _Routine, x: Array, axis: Axes, keepdims: bool, **settings: Any
) -> Array:
    """Reduce the unmasked elements. A result is masked if no elements remain, or too few for a variance."""
    if function in _EXTREMES and x.dtype.kind not in "biuf":
        return routine(unmasked(x, function), axis=axis, keepdims=keepdims, **settings)
    kept = ~mask_of(x)
    if "where" in settings:
        kept = kept & unmasked(elementwise.asarray(settings.pop("where")), function)
    if function in _EXTREMES:
        # Replace masked elements instead of passing `where`. `argmin` and `argmax` lack that argument, and
        # `min` would raise an error if all elements were masked.
        limit = np.asarray(reductions.limit_of(x.dtype, _EXTREMES[function]), x.dtype)
        data = routine(elementwise.where(kept, data_of(x), limit), axis=axis, keepdims=keepdims, **settings)
        if function in (np.argmin, np.argmax):
            return data
    else:
        data = routine(data_of(x), axis=axis, keepdims=keepdims, where=kept, **settings)
    return make(data, reductions.sum(kept, axis=axis, keepdims=keepdims) <= settings.get("ddof", 0))


def _skipped(function: object, routine: _Routine, *args: object, **kwargs: object) -> Array:
    """Pass masked floats as nan to a reduction that skips nan. A result is masked if all its elements are."""
    call = inspect.signature(routine).bind(*args, **kwargs)
    given = call.arguments
    x = elementwise.asarray(given["a"])
    given["a"] = filled(x, np.nan) if x.dtype.kind == "f" else x
    args, kwargs = map_arrays(functools.partial(unmasked, function=function), (call.args, call.kwargs))
    data = routine(*args, **kwargs)
    if function in (np.nanargmin, np.nanargmax) or not is_masked(x):
        return data
    return make(data, mask_of(x).all(given.get("axis"), keepdims=given.get("keepdims", False)))


def _located(_: object, routine: _Routine, a: ArrayLike) -> object:
    """Find the elements that are neither zero nor masked."""
    x = elementwise.asarray(a)
    return routine(filled(x, np.zeros((), x.dtype)))


def _range(_: object, _routine: object, x: Array, **kwargs: Any) -> Array:
    return reductions.max(x, **kwargs) - reductions.min(x, **kwargs)


# For each min or max function, the sign of the infinity that replaces masked elements.
_EXTREMES: dict[object, int] = {np.min: 1, np.max: -1, np.argmin: 1, np.argmax: -1}

# These are lists, because mypy takes minutes to compare the overloads of NumPy's functions in a tuple.
_FUNCTIONS: dict[Callable[..., object], list[object]] = {
    _moved: [
        np.broadcast_to, np.concatenate, np.diag, np.diagonal, np.repeat, np.reshape, np.roll, np.squeeze,
        np.transpose,
    ],
    _composed: [
        np.append, np.broadcast_arrays, np.compress, np.delete, np.diff, np.expand_dims, np.extract, np.flip,
        np.insert, np.meshgrid, np.moveaxis, np.outer, np.rollaxis, np.rot90, np.swapaxes, np.take, np.tile,
        np.trace, np.tril, np.triu, np.vdot,
    ],
    _like: [np.empty_like, np.full_like, np.ones_like, np.zeros_like],
    _padded: [np.pad],
    _multiplied: [np.dot, np.matmul, np.tensordot],
    _scanned: [np.cumprod, np.cumsum, np.nancumprod, np.nancumsum],
    _skipped: [np.nanargmax, np.nanargmin, np.nanmax, np.nanmedian, np.nanmin, np.nanpercentile, np.nanquantile],
    _reduced: [
        np.all, np.any, np.argmax, np.argmin, np.max, np.mean, np.min, np.nanmean, np.nanprod, np.nanstd,
        np.nansum, np.nanvar, np.prod, np.std, np.sum, np.var,
    ],
    _located: [np.argwhere, np.flatnonzero, np.nonzero],
    _range: [np.ptp],
    lambda _, __, *args: where(*args): [np.where],
    _elementwise: [np.ufunc],
}  # fmt: skip
MASK_RULES.update({function: rule for rule, functions in _FUNCTIONS.items() for function in functions})


# ── Indexing ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def plain(key: Any) -> object:
    """Return an index without masks or foreign arrays. Booleans select as in NumPy; no position may be masked."""
    if type(key) is tuple:
        return tuple(map(plain, key))
    if isinstance(key, np.ma.MaskedArray) and (key.dtype == bool or not np.ma.is_masked(key)):
        return np.asarray(key)
    if not is_masked(key := admit_all(key)):
        return key
    return data_of(key) if key.dtype == bool else unmasked(key)


def get(x: Array, key: object) -> Array:
    """Return the elements that an index selects, with their masks."""
    data = indexing.get(data_of(x), key)
    return make(data, indexing.get(mask_of(x), key), fill_of(x, data.dtype))


def put(x: Array, key: object, value: object) -> Array:
    """Return the array with the selected elements replaced: by masked ones if `value` is masked."""
    data = data_of(x)
    mask = mask_of(x)
    if value is np.ma.masked:
        return make(data, indexing.put(mask, key, True), fill_of(x, x.dtype))
    value = elementwise.asarray(value)
    flags = mask_of(value) if is_masked(value) else False
    return make(indexing.put(data, key, data_of(value)), indexing.put(mask, key, flags), fill_of(x, x.dtype))
