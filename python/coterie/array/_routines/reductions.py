"""Reductions along axes, such as sums, minima and maxima, and cumulative sums and products."""

from __future__ import annotations

import builtins
import functools
import inspect
import math
import warnings
from collections.abc import Callable
from itertools import pairwise
from numbers import Integral
from typing import Any, Literal, TypeAlias, Unpack, overload

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, from_node, is_same, is_unresolved, known_shape, state_of
from coterie.array._core.calls import node, unmasked
from coterie.array._core.expressions import Region, supported
from coterie.array._core.interface import Options, Out, SplitEvery
from coterie.array._core.masks import is_masked
from coterie.array._core.selection import apply_mask, selection_of
from coterie.array._core.types import ArrayLike, Axes, Chunks, DType, DTypeLike, NDArray
from coterie.array._core.unresolved import AwaitsElements, promise
from coterie.array._core.validation import takes
from coterie.array._core.windows import FEW, Windows
from coterie.array._routines import arguments, blocks, creation, elementwise, masking, scans, shapes
from coterie.array._routines.arguments import axes_of, check_split, key_along, write
from coterie.array._routines.elementwise import asarray, astype
from coterie.array._routines.windows import reduced_windows
from coterie.array._runtime.dispatch import dispatch, ignores_unit

__all__ = [
    "all", "any", "argmax", "argmin", "average", "count_nonzero", "cumprod", "cumsum", "max", "mean", "min",
    "moment", "nanargmax", "nanargmin", "nancumprod", "nancumsum", "nanmax", "nanmean", "nanmin", "nanprod",
    "nanstd", "nansum", "nanvar", "prod", "ptp", "push", "reduction", "std", "sum", "var",
]  # fmt: skip


# Distinct axes, counted from 0.
_Axes = tuple[int, ...]
# A function on NumPy arrays.
_Function = Callable[..., NDArray]
# A reduction of chunked arrays, called as ``core(x, axes, keepdims, **settings)``.
_Core = Callable[..., Array]
# A mask of the elements to reduce, or None for all.
_Where: TypeAlias = Array | None


def reduced_chunks(x: Array, axes: _Axes, keepdims: bool) -> Chunks:
    """Return the chunks of a reduction's result."""
    if keepdims:
        return tuple((1,) if axis in axes else parts for axis, parts in enumerate(x.chunks))
    return tuple(parts for axis, parts in enumerate(x.chunks) if axis not in axes)


# ── Code that all reductions share ───────────────────────────────────────────────────────────────────────────────────


# These reductions reject axis=0 and axis=-1 for a scalar. NumPy's other reductions accept them.
_STRICT = (np.mean, np.var, np.std)


@functools.cache
def _options_of(core: _Core) -> frozenset[str]:
    return Options.__optional_keys__ & {*inspect.signature(core).parameters, "out", "split_every"}


def _in_native_order(a: ArrayLike) -> Array:
    """Return an array in this machine's byte order, which the results of NumPy's reductions have."""
    x = asarray(a)
    return x if x.dtype.isnative else x.astype(x.dtype.newbyteorder("="))


def _for_times(x: Array, dtype: DTypeLike | None) -> DTypeLike | None:
    """Drop a `dtype=` that leaves time spans as they are. NumPy would refuse its unit."""
    is_same = dtype is not None and x.dtype.kind == "m" and np.dtype(dtype) in (x.dtype, np.dtype("m8"))
    return None if is_same else dtype


def _reduce(
    function: _Function, core: _Core, a: ArrayLike, axis: Axes, keepdims: bool, options: Options, **own: Any
) -> Array:
    """Reduce any array as the NumPy `function` does, with the arguments that all reductions share.

    `core` reduces an array that the engine can represent, and its signature determines which options are supported.
    The `where` that `core` receives is already broadcast to the array's shape. For a masked array, `where` selects the
    unmasked elements. Other arrays that the engine cannot represent are reduced by NumPy.
    """
    given: dict[str, Any] = {}
    if options:
        # None stands for an option that was not given.
        given = {name: value for name, value in options.items() if value is not None}
        if unknown := options.keys() - _options_of(core):
            raise TypeError(
                f"{function.__name__}() got an unexpected keyword argument {builtins.min(unknown)!r}"
            )
        check_split(given.pop("split_every", None))
        if given.get("where") is True:
            del given["where"]
    out = given.pop("out", None)
    x = _in_native_order(a)
    if "dtype" in own:
        own["dtype"] = _for_times(x, own["dtype"])
    if x.ndim == 0 and isinstance(axis, Integral) and axis in (0, -1) and function not in _STRICT:
        axis = None
    axes = axes_of(axis, x.ndim)
    if x.dtype.hasobject:
        chunks = reduced_chunks(x, axes, keepdims)
        result = _by_numpy(function, x, chunks, axis=axis, keepdims=keepdims, **own, **given)
    elif is_unresolved(x) or (given and is_unresolved(given)):
        fused = _before_selection(core, x, axes, keepdims, {**own, **given})
        call = functools.partial(dispatch, function, x, axis=axis, keepdims=keepdims)
        result = call(**own, **given) if fused is None else fused
    else:
        if "where" in given:
            mask = astype(asarray(given["where"]), bool)
            given["where"] = from_node(node(elementwise.broadcast(mask, x.shape)), x.chunks, bool)
        joined = None if given or keepdims else _over_windows(function, x, axes, **own)
        result = core(x, axes, keepdims, **own, **given) if joined is None else joined
    return result if out is None else write(out, result, "unsafe")


# For each reduction, the ufunc that combines the results of two adjacent windows.
_JOINING: dict[object, np.ufunc] = {
    np.sum: np.add,
    np.prod: np.multiply,
    np.min: np.minimum,
    np.max: np.maximum,
    np.nanmin: np.fmin,
    np.nanmax: np.fmax,
    np.any: np.logical_or,
    np.all: np.logical_and,
}


def _over_windows(
    function: _Function, x: Array, axes: _Axes, dtype: DTypeLike | None = None, **_: object
) -> Array | None:
    """Reduce sliding windows without building them; return None if `axes` are not the window axes of `x`."""
    source = state_of(x).windows
    if source is None or x.dtype.kind not in "biuf":
        return None
    elements, windows = source
    # The shortcut works only if the reduced axes are exactly the window axes, which are the last axes.
    if axes != tuple(range(elements.ndim, x.ndim)):
        return None
    if function in (np.nanmean, np.nanmin, np.nanmax) and count_along(x, axes) <= FEW:
        return None  # the engine's own loops are faster
    count: Array | int = count_along(x, axes)
    is_mean = function in (np.mean, np.nanmean) and x.size and dtype is None
    if x.dtype.kind == "f" and is_mean and function is np.nanmean:
        numbers = _is_number(elements)
        count = _of_windows(np.sum, numbers, windows)
        elements = _filled(elements, numbers, 0)
    if is_mean:
        # No ufunc combines the means of two windows, so compute the sums and divide them by the window size.
        means = _of_windows(np.sum, elements, windows, float) / count
        reduced = astype(means, x.dtype if x.dtype.kind == "f" else float)
    elif function in _JOINING:
        reduced = _of_windows(function, elements, windows, dtype)
    else:
        return None
    return from_node(node(reduced), x.chunks[: reduced.ndim], reduced.dtype)


def _of_windows(function: _Function, x: Array, windows: Windows, dtype: DTypeLike | None = None) -> Array:
    """Reduce the windows that slide over `x`, one axis after the other."""
    summed = sum_dtype(x.dtype, dtype)
    if function is np.sum and x.dtype.kind == "b" and summed.kind in "iuf":
        # A sum of booleans is at most the window size, so it fits in a small integer type.
        x = astype(x, np.min_scalar_type(math.prod(length for _, length in windows)))
    elif function in (np.sum, np.prod):
        x = astype(x, summed)
    elif function in (np.any, np.all):
        x = astype(x, bool)
    for axis, length in windows:
        x = x if length == 1 else _windows_along(function, x, axis, length)
    return astype(x, summed) if function is np.sum else x


def _windows_along(function: _Function, x: Array, axis: int, length: int) -> Array:
    """Reduce the windows that slide along one axis."""
    join = functools.partial(_joined, _JOINING[function], axis, length)
    return reduced_windows(join, f"{function.__name__} of windows", [x], [(axis, length)])


@np.errstate(all="ignore")
def _joined(
    ufunc: np.ufunc, axis: int, length: int, _block: object, _region: object, blocks: list[NDArray]
) -> Any:
    """Reduce each window of `length` elements, from the results for windows of 1, 2, 4, 8… elements."""
    windows = np.moveaxis(blocks[0], axis, 0)
    size = 1
    count = len(windows) - length + 1
    combined = None
    done = 0
    while done < length:
        # `windows` holds the results for windows of `size` elements. The binary digits of `length` say which sizes make
        # up a full window, so the work grows with the logarithm of `length`.
        if length & size:
            more = windows[done : done + count]
            combined = more if combined is None else ufunc(combined, more)
            done += size
        if done < length:
            windows = ufunc(windows[:-size], windows[size:])
            size *= 2
    return np.moveaxis(np.asarray(combined), 0, axis)


def _before_selection(
    core: _Core, x: Array, axes: _Axes, keepdims: bool, settings: dict[str, Any]
) -> Array | None:
    """If `x` is ``y[mask]``, reduce `y` instead, so that the selected elements need no copy.

    Return None if `x` is no such selection, or if the reduction cannot be applied to `y`.
    """
    selection = selection_of(x)
    if selection is None or is_unresolved([selection.values, selection.mask]):
        return None
    if (chosen := settings.get("where")) is not None:
        # `x` is `y[mask]`. If `where` is `w[mask]` with the same mask, use `w` as the `where` for reducing `y`.
        inner = selection_of(asarray(chosen))
        if inner is None or not is_same(inner.mask, selection.mask) or chosen.ndim != x.ndim:
            return None
        chosen = settings["where"] = elementwise.broadcast(inner.values, selection.values.shape)
    # The mask selects along axis 0. If that axis is not reduced, reduce all rows, and select among the results.
    if 0 not in axes:
        result = core(selection.values, axes, keepdims, **settings)
        return apply_mask(result, selection.mask, reduced_chunks(x, axes, keepdims))
    if "where" not in _options_of(core):
        return None
    rows = selection.mask[(slice(None), *(None,) * (x.ndim - 1))]
    mask = elementwise.broadcast(rows, selection.values.shape)
    settings["where"] = mask if chosen is None else mask & chosen
    return core(selection.values, axes, keepdims, **settings)


def _by_numpy(function: _Function, x: Array, chunks: Chunks, **settings: object) -> Array:
    """Return an array for the call of a NumPy function on an array of objects."""
    # A trial call on one element gives the dtype. With `keepdims`, NumPy returns an array rather than a bare object.
    probe = np.ones((1,) * x.ndim, x.dtype)
    kept = {"keepdims": True} if "keepdims" in settings else {}
    named = {name: value for name, value in settings.items() if name not in ("where", "mean")} | kept
    with np.errstate(all="ignore"), warnings.catch_warnings(action="ignore"):
        dtype = np.asarray(function(probe, **named)).dtype
    return promise(AwaitsElements(function, (x,), settings), chunks, dtype)


def _fold(x: Array, name: str, axes: _Axes, keepdims: bool, dtype: DTypeLike, function: _Function) -> Array:
    """Reduce in the engine, or block by block with NumPy if the engine does not support the dtype."""
    chunks = reduced_chunks(x, axes, keepdims)
    dtype = np.dtype(dtype)
    is_native = x.dtype.isnative and x.dtype.kind in "biuf"
    expression = node(x).fold(name, [one in axes for one in range(x.ndim)]) if is_native else None
    if expression is None:
        # Reduce each chunk, and then reduce those results. This is correct only for sums, products, minima
        # and maxima. Other reductions never get here, because they pass only dtypes that the engine supports.
        name = function.__name__
        first = functools.partial(function, axis=axes, keepdims=True)
        last = functools.partial(function, axis=axes, keepdims=keepdims)
        # Drop empty chunks, which have no minimum or maximum.
        x = x.rechunk({one: tuple(filter(None, x.chunks[one])) or (0,) for one in axes})
        return calls.whole(last, name, [_each_reduced(first, name, [x], axes)], chunks, dtype)
    if keepdims:
        expression = expression.reshape([builtins.sum(parts) for parts in chunks])
    # The engine may accumulate in a wider type than the result has.
    return astype(from_node(expression, chunks, np.dtype(expression.kind)), dtype)


def _filled(x: Array, where: Array | None, value: object) -> Array:
    """Replace the elements that a mask excludes by a value that does not change the result."""
    return x if where is None else elementwise.where(where, x, np.asarray(value, x.dtype))


def _is_number(x: Array) -> Array:
    return elementwise.apply(np.equal, x, x)  # only nan and NaT differ from themselves


def _started(ufunc: np.ufunc, reduced: Array, initial: object) -> Array:
    """Combine the result of a reduction with its initial value."""
    if initial is None:
        return reduced
    value = np.empty((), reduced.dtype)
    value[()] = initial  # converts it as NumPy does
    return elementwise.apply(ufunc, reduced, value)


def count_along(x: Array, axes: _Axes) -> int:
    """Return the number of elements that are reduced into each element of the result."""
    return math.prod(known_shape(x)[one] for one in axes)


# ── Sums and means ───────────────────────────────────────────────────────────────────────────────────────────────────


def sum_dtype(dtype: DType, wanted: DTypeLike | None = None) -> DType:
    """Return the dtype of a sum or product of such elements."""
    if dtype.kind == "M":
        np.add(np.empty(0, dtype), np.empty(0, dtype))  # raises NumPy's error: dates have no sum
    if wanted is not None:
        return np.dtype(wanted)
    if dtype.kind in "biu" and dtype.itemsize < 8:
        return np.dtype(np.uint64 if dtype.kind == "u" else np.int64)
    return dtype


_NATIVE_FLOATS = (np.dtype(np.float32), np.dtype(np.float64))


def _total(
    ufunc: np.ufunc,
    x: Array,
    axes: _Axes,
    keepdims: bool = False,
    dtype: DTypeLike | None = None,
    initial: object = None,
    where: Array | None = None,
) -> Array:
    """Add or multiply elements."""
    kind = sum_dtype(x.dtype, dtype)
    if kind.kind in "fc" and count_along(x, axes) == 0:
        # The engine's sums start from -0.0, which would show here.
        return _started(ufunc, _filled_like(x, axes, keepdims, ufunc.identity, kind), initial)
    x = _filled(x, where, ufunc.identity)
    # As in NumPy, convert to `dtype` before reducing. An integer dtype therefore truncates each float.
    # The engine itself accumulates float32 in float64.
    if dtype is not None and (x.dtype, kind) != _NATIVE_FLOATS:
        x = astype(x, kind)
    if ufunc is np.add and x.dtype.char in "FD":
        return _started(ufunc, astype(_complex_sum(x, axes, keepdims), kind), initial)
    if ufunc is np.add and x.dtype == np.float16:
        # NumPy adds the rows of a block one by one without widening them, and in float16, 2048 + 1 rounds to 2048.
        x = astype(x, float)
    name = "sum" if ufunc is np.add else "product"
    function = np.sum if ufunc is np.add else np.prod
    return _started(ufunc, _fold(x, name, axes, keepdims, kind, function), initial)


def _complex(real: NDArray, imag: NDArray) -> NDArray:
    """Join the parts of complex numbers. Sums that earlier releases have pickled call this."""
    numbers = real.astype(complex)
    numbers.imag = imag
    return numbers


def _complex_sum(x: Array, axes: _Axes, keepdims: bool) -> Array:
    """Add the real and the imaginary parts separately."""
    precision = x.dtype.char.lower()
    parts = elementwise.real(x), elementwise.imag(x)
    real, imag = (_fold(part, "sum", axes, keepdims, precision, np.sum) for part in parts)
    numbers = supported(ArrayNode.map("complex", [node(real), node(imag)], list(real.shape)))
    return from_node(numbers, real.chunks, x.dtype.char)


_sum = functools.partial(_total, np.add)
_prod = functools.partial(_total, np.multiply)


def _mean(
    x: Array, axes: _Axes, keepdims: bool, dtype: DTypeLike | None = None, where: _Where = None
) -> Array:
    kind = np.dtype(dtype or (float if x.dtype.kind in "biu" else x.dtype))
    # Half and single precision are summed in double precision.
    wide = np.result_type(kind, float) if kind.kind == "f" else kind
    count: Any = count_along(x, axes) if where is None else _sum(where, axes, keepdims)
    if where is not None and kind.kind in "fc":
        count = elementwise.where(count > 0, count, np.nan)  # 0 / 0 would raise under `np.errstate`
    if x.dtype.kind in "biu" and x.itemsize <= 2 and wide == np.float64:
        # The sum of small integers is exact, and faster than one of floats.
        return astype(_sum(x, axes, keepdims, where=where) / count, kind)
    x = astype(x, wide) if x.dtype.kind in "biu" or x.dtype.itemsize == 2 else x
    return astype(_sum(x, axes, keepdims, wide, where=where) / count, kind)


def squared_magnitude(x: Array) -> Array:
    """Return ``abs(x) ** 2``."""
    if x.dtype.kind == "c":
        # Avoid `abs`, which would take a square root only to square it again.
        return elementwise.real(x) ** 2 + elementwise.imag(x) ** 2
    return x**2


def _var(
    x: Array,
    axes: _Axes,
    keepdims: bool = False,
    dtype: DTypeLike | None = None,
    ddof: float = 0,
    where: Array | None = None,
    mean: ArrayLike | None = None,
) -> Array:
    # The variance of complex numbers is real, so a real `dtype` applies only to the result.
    is_narrower = x.dtype.kind == "c" and dtype is not None and np.dtype(dtype).kind != "c"
    x = x if is_narrower else elementwise.as_inexact(asarray(x, dtype))
    kind = np.dtype(dtype) if is_narrower else np.empty(0, x.dtype).real.dtype
    if where is None and mean is None and x.dtype in _NATIVE_FLOATS:
        # The engine finds the mean and the squared deviations in one pass, whereas the `else` branch needs two.
        squares = _fold(x, "deviations", axes, keepdims, float, np.sum)
    else:
        x = astype(x, np.result_type(x.dtype, float))
        middle = _mean(x, axes, keepdims=True, where=where) if mean is None else asarray(mean)
        squares = _sum(squared_magnitude(x - middle), axes, keepdims, where=where)
    # Clamp the divisor at zero, as NumPy does, so that too few elements cannot give a negative variance.
    if where is None:
        return astype(squares / builtins.max(count_along(x, axes) - ddof, 0), kind)
    return astype(squares / elementwise.apply(np.maximum, _sum(where, axes, keepdims) - ddof, 0), kind)


def _corrected(ddof: float, correction: float | None) -> float:
    """Return the delta degrees of freedom. `correction` is the array API standard's name for `ddof`."""
    if ddof and correction is not None:
        raise ValueError("ddof and correction can't be provided simultaneously.")
    return ddof if correction is None else correction


def sum(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    **options: Unpack[Options],
) -> Array:
    """Sum along axes, as :func:`numpy.sum` does.

    >>> da.sum(da.ones((2, 3)), axis=0).compute()
    array([2., 2., 2.])
    """
    return _reduce(np.sum, _sum, a, axis, keepdims, options, dtype=dtype)


def prod(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    **options: Unpack[Options],
) -> Array:
    """Multiply along axes, as :func:`numpy.prod` does.

    >>> da.prod(da.arange(1, 6)).compute()
    np.int64(120)
    """
    return _reduce(np.prod, _prod, a, axis, keepdims, options, dtype=dtype)


def mean(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    **options: Unpack[Options],
) -> Array:
    """Average along axes, as :func:`numpy.mean` does.

    >>> da.mean(da.arange(5)).compute()
    np.float64(2.0)
    """
    return _reduce(np.mean, _mean, a, axis, keepdims, options, dtype=dtype)


def var(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    ddof: float = 0,
    *,
    correction: float | None = None,
    **options: Unpack[Options],
) -> Array:
    """Return the variance along axes, as :func:`numpy.var` does.

    >>> da.var(da.arange(5)).compute()
    np.float64(2.0)
    """
    ddof = _corrected(ddof, correction)
    return _reduce(np.var, _var, a, axis, keepdims, options, dtype=dtype, ddof=ddof)


def std(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    ddof: float = 0,
    *,
    correction: float | None = None,
    **options: Unpack[Options],
) -> Array:
    """Return the standard deviation along axes, as :func:`numpy.std` does.

    >>> da.std(da.asarray([1.0, 3.0])).compute()
    np.float64(1.0)
    """
    ddof = _corrected(ddof, correction)
    return _reduce(np.std, _root(_var), a, axis, keepdims, options, dtype=dtype, ddof=ddof)


@functools.cache
def _root(core: _Core) -> _Core:
    @functools.wraps(core)
    def root(*args: object, **settings: object) -> Array:
        return elementwise.apply(np.sqrt, core(*args, **settings))

    return root


def moment(
    a: ArrayLike,
    order: int,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    ddof: float = 0,
    split_every: SplitEvery = None,
    out: Out = None,
) -> Array:
    """Return the central moment of an order: the mean of that power of the deviations from the mean.

    >>> da.moment(da.arange(5), 2).compute()
    np.float64(2.0)
    """
    check_split(split_every)
    if not isinstance(order, int) or order < 0:
        raise ValueError(f"order must be an integer of at least 0, not {order!r}")
    x = unmasked(asarray(a), moment)
    if x.dtype.kind == "c" and dtype is not None and np.dtype(dtype).kind != "c":
        raise TypeError(f"a moment of complex numbers is complex, not {np.dtype(dtype)}; leave out dtype=")
    off = x - mean(x, axis, dtype, keepdims=True)
    result = sum(off**order, axis, dtype, keepdims=keepdims) / (count_along(x, axes_of(axis, x.ndim)) - ddof)
    return result if out is None else write(out, result, "unsafe")


# ── Extremes ─────────────────────────────────────────────────────────────────────────────────────────────────────────


def limit_of(dtype: DType, sign: int) -> float:
    """Return the greatest value of a dtype, or the least value if `sign` is negative."""
    if dtype.kind == "f":
        return sign * math.inf
    if dtype.kind == "b":
        return sign > 0
    return np.iinfo(dtype).max if sign > 0 else np.iinfo(dtype).min


# For each minimum or maximum, the ufunc that applies it to two elements.
_COMBINING: dict[object, np.ufunc] = {
    np.min: np.minimum,
    np.max: np.maximum,
    np.nanmin: np.fmin,
    np.nanmax: np.fmax,
}


def _extreme(
    function: _Function, x: Array, axes: _Axes, keepdims: bool, initial: object = None, where: _Where = None
) -> Array:
    name = "minimum" if function in (np.min, np.nanmin) else "maximum"
    sign = 1 if name == "minimum" else -1
    skips_nan = function in (np.nanmin, np.nanmax)
    combine = _COMBINING[function]
    message = f"zero-size array to reduction operation {combine.__name__} which has no identity"
    # Excluded elements are usually replaced by `limit_of(dtype)`, but only real numbers have such a limit.
    if x.dtype.kind not in "biuf" and where is not None:

        def of_selected(block: NDArray, mask: NDArray) -> NDArray:
            if initial is not None:
                return function(block, axis=axes, keepdims=keepdims, where=mask, initial=initial)
            # Replace each excluded element by a selected one that is reduced with it. This cannot change the result.
            block, mask = np.broadcast_arrays(block, mask)
            if not mask.any(axis=axes).all():
                raise ValueError(message)
            numbers = np.where(mask, np.arange(block.size).reshape(block.shape), 0)
            chosen = block.flat[numbers.max(axis=axes, keepdims=True)]
            return function(np.where(mask, block, chosen), axis=axes, keepdims=keepdims)

        return calls.whole(of_selected, name, [x, where], reduced_chunks(x, axes, keepdims), x.dtype)
    if count_along(x, axes) == 0:
        if initial is None:
            raise ValueError(message)
        return _filled_like(x, axes, keepdims, initial, x.dtype)
    if x.dtype.kind in "mM":
        return _started(combine, _extreme_time(x, name, axes, keepdims, skips_nan), initial)
    fold = f"skip_{name}" if skips_nan and x.dtype.kind == "f" else name
    filled = x if where is None else _filled(x, where, limit_of(x.dtype, sign))
    result = _fold(filled, fold, axes, keepdims, x.dtype, function)
    if where is not None and initial is None:
        # Unlike NumPy, do not require `initial=` with `where=`, because `x[mask].min()` takes this path too.
        # Raise an error only if the selection turns out to be empty when the array is computed.
        return checked(result, _any(where, axes, keepdims), message)
    return _started(combine, result, initial)


def _extreme_time(x: Array, name: str, axes: _Axes, keepdims: bool, skips_nat: bool) -> Array:
    """Return the minimum or maximum of times, from their ticks."""
    ticks = elementwise.reinterpreted(x, np.dtype(np.int64))
    # NaT is the least integer. Where it has to count as the greatest, subtracting 1 makes it wrap around.
    wraps = (name == "minimum") == skips_nat
    extreme = _fold(ticks - 1 if wraps else ticks, name, axes, keepdims, np.int64, getattr(np, name[:3]))
    return elementwise.reinterpreted(extreme + 1 if wraps else extreme, x.dtype)


def checked(x: Array, good: Array, message: str) -> Array:
    """Return `x`, wrapped so that computing it raises ValueError if any element of `good` is false."""
    if is_unresolved(x):
        return dispatch(checked, x, good, message)

    def check(block: NDArray, good: NDArray) -> NDArray:
        if not np.all(good):
            raise ValueError(message)
        return block

    return elementwise.updated(check, "check", x, good)


def _filled_like(x: Array, axes: _Axes, keepdims: bool, value: object, dtype: DTypeLike) -> Array:
    """Return the result of a reduction over no elements, which is filled with `value`."""
    chunks = reduced_chunks(x, axes, keepdims)
    return creation.full([builtins.sum(parts) for parts in chunks], value, dtype, chunks)


_minimum = functools.partial(_extreme, np.min)
_skip_minimum = functools.partial(_extreme, np.nanmin)
_maximum = functools.partial(_extreme, np.max)
_skip_maximum = functools.partial(_extreme, np.nanmax)


def min(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the minimum along axes, as :func:`numpy.min` does.

    >>> da.min(da.asarray([3, 1, 2])).compute()
    np.int64(1)
    """
    return _reduce(np.min, _minimum, a, axis, keepdims, options)


def max(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the maximum along axes, as :func:`numpy.max` does.

    >>> da.max(da.asarray([3, 1, 2])).compute()
    np.int64(3)
    """
    return _reduce(np.max, _maximum, a, axis, keepdims, options)


def _ptp(x: Array, axes: _Axes, keepdims: bool = False) -> Array:
    return _maximum(x, axes, keepdims) - _minimum(x, axes, keepdims)


def ptp(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the difference between maximum and minimum along axes, as :func:`numpy.ptp` does.

    >>> da.ptp(da.asarray([3, 1, 2])).compute()
    np.int64(2)
    """
    return _reduce(np.ptp, _ptp, a, axis, keepdims, options)


def _truth(function: _Function, x: Array, axes: _Axes, keepdims: bool, where: _Where = None) -> Array:
    """Compute `np.all` as the minimum of booleans, or `np.any` as their maximum."""
    name = "minimum" if function is np.all else "maximum"
    neutral = function is np.all
    if not count_along(x, axes):
        return _filled_like(x, axes, keepdims, neutral, bool)
    return _fold(_filled(astype(x, bool), where, neutral), name, axes, keepdims, bool, function)


_any = functools.partial(_truth, np.any)
_all = functools.partial(_truth, np.all)


def any(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Test whether any element along axes is true, as :func:`numpy.any` does.

    >>> da.any(da.arange(3) > 1).compute()
    np.True_
    """
    return _reduce(np.any, _any, a, axis, keepdims, options)


def all(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Test whether all elements along axes are true, as :func:`numpy.all` does.

    >>> da.all(da.arange(3) > 1).compute()
    np.False_
    """
    return _reduce(np.all, _all, a, axis, keepdims, options)


def _index_of_extreme(
    function: _Function, x: Array, axes: _Axes, keepdims: bool = False, skips_nan: bool = False
) -> Array:
    if skips_nan and x.dtype.kind in "fc":
        numbers = _is_number(x)
        # Replace each nan by an infinity, so that any finite number is chosen over it.
        filled = _filled(x, numbers, math.inf if function is np.argmin else -math.inf)
        index = _index_of_extreme(function, filled, axes, keepdims)
        return checked(index, _any(numbers, axes, keepdims), "All-NaN slice encountered")
    if len(axes) not in (1, x.ndim):
        raise TypeError(
            f"{function.__name__} needs a single axis, or None for the flattened array: axis={axes!r}"
        )
    if count_along(x, axes) == 0:
        raise ValueError(f"attempt to get {function.__name__} of an empty sequence")
    name = "where_minimum" if function is np.argmin else "where_maximum"
    if x.dtype.kind in "biuf" and x.dtype.isnative and x.dtype != np.float16:
        return _fold(x, name, axes, keepdims, np.int64, function)
    if skips_nan:
        function = np.nanargmin if function is np.argmin else np.nanargmax
    # NumPy gets the whole array, because `_fold()` would reduce the chunks' results again, which is wrong for indices.
    find = functools.partial(function, axis=axes[0] if len(axes) == 1 else None, keepdims=keepdims)
    return calls.whole(find, name, [x], reduced_chunks(x, axes, keepdims), np.int64)


_least = functools.partial(_index_of_extreme, np.argmin)
_greatest = functools.partial(_index_of_extreme, np.argmax)
_least_number = functools.partial(_least, skips_nan=True)
_greatest_number = functools.partial(_greatest, skips_nan=True)


@ignores_unit
def argmin(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the index of the minimum along an axis, as :func:`numpy.argmin` does.

    >>> da.argmin(da.asarray([3, 1, 2])).compute()
    np.int64(1)
    """
    return _reduce(np.argmin, _least, a, axis, keepdims, options)


@ignores_unit
def argmax(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the index of the maximum along an axis, as :func:`numpy.argmax` does.

    >>> da.argmax(da.asarray([3, 1, 2])).compute()
    np.int64(0)
    """
    return _reduce(np.argmax, _greatest, a, axis, keepdims, options)


@ignores_unit
def count_nonzero(a: ArrayLike, axis: Axes = None, keepdims: bool = False) -> Array:
    """Count the elements that are not zero, as :func:`numpy.count_nonzero` does.

    >>> da.count_nonzero(da.asarray([0, 1, 2])).compute()
    np.int64(2)
    """
    return sum(astype(asarray(a), bool), axis, keepdims=keepdims)


@overload
def average(
    a: ArrayLike,
    axis: Axes = None,
    weights: ArrayLike | None = None,
    returned: Literal[False] = False,
    keepdims: bool = False,
) -> Array: ...
@overload
def average(
    a: ArrayLike,
    axis: Axes = None,
    weights: ArrayLike | None = None,
    returned: bool = False,
    keepdims: bool = False,
) -> Any: ...
def average(
    a: ArrayLike,
    axis: Axes = None,
    weights: ArrayLike | None = None,
    returned: bool = False,
    keepdims: bool = False,
) -> Any:
    """Return the weighted average along axes, as :func:`numpy.average` does.

    >>> da.average(da.asarray([1.0, 4.0]), weights=[2, 1]).compute()
    np.float64(2.0)
    """
    x = asarray(a)
    if weights is None:
        result = mean(x, axis, keepdims=keepdims)
        if not returned:
            return result
        return result, sum(creation.ones_like(x, result.dtype), axis, keepdims=keepdims)
    weights = asarray(weights)
    has_mask = is_masked(x) or is_masked(weights)
    if is_unresolved([x, weights]) and not has_mask:
        return dispatch(np.average, x, axis, weights, returned, keepdims=keepdims)
    kind = np.result_type(x.dtype, weights.dtype, *([float] if x.dtype.kind in "biu" else []))
    if weights.shape != x.shape:
        if axis is None:
            raise TypeError("Axis must be specified when shapes of a and weights differ.")
        axes = axes_of(axis, x.ndim)
        if weights.shape != tuple(x.shape[one] for one in axes):
            raise ValueError("Shape of weights must be consistent with shape of a along specified axis.")
        # The axes of the weights are in the order of `axis`, which need not be ascending.
        weights = shapes.transpose(weights, np.argsort(axes))
        weights = weights[tuple(slice(None) if one in axes else None for one in range(x.ndim))]
        weights = elementwise.broadcast(weights, x.shape)
    if has_mask:
        # Mask the weights of masked elements, so that they are also left out of the divisor.
        weights = masking.make(masking.data_of(weights), masking.mask_of(weights) | masking.mask_of(x))
    scale = sum(weights, axis, kind, keepdims)
    if scale.size and not count_along(x, axes_of(axis, x.ndim)):
        raise ZeroDivisionError("Weights sum to zero, can't be normalized")
    result = sum(astype(x, kind) * weights, axis, kind, keepdims) / scale
    return (result, scale) if returned else result


# ── Ignoring nan ─────────────────────────────────────────────────────────────────────────────────────────────────────


# The kinds of dtypes whose missing elements are skipped. NumPy skips NaT since 2.6.
_WITH_NAN = "fcm" if np.lib.NumpyVersion(np.__version__) >= "2.6.0" else "fc"


@functools.cache
def _without_nan(core: _Core) -> _Core:
    """Return a reduction that excludes nan as it excludes the elements that `where` does not select."""

    @functools.wraps(core)
    def reduce(x: Array, *args: object, where: Array | None = None, **settings: object) -> Array:
        if x.dtype.kind in _WITH_NAN:
            numbers = _is_number(x)
            where = numbers if where is None else where & numbers
        return core(x, *args, where=where, **settings)

    return reduce


@functools.wraps(_var)
def _nanvar(x: Array, axes: _Axes, keepdims: bool = False, *, ddof: float = 0, **settings: Any) -> Array:
    if x.dtype in _NATIVE_FLOATS and builtins.all(value is None for value in settings.values()):
        squares = _fold(x, "skip_deviations", axes, keepdims, float, np.sum)  # in one pass
        degrees = _sum(_is_number(x), axes, keepdims) - ddof
        return astype(squares / elementwise.where(degrees > 0, degrees, np.nan), x.dtype)
    variance = _without_nan(_var)(x, axes, keepdims, ddof=ddof, **settings)
    if x.dtype.kind not in "fc" or ddof < 2:
        return variance
    # With at most `ddof` non-nan elements, `var()` returns inf, but `nanvar()` must return nan.
    numbers = _without_nan(_sum)(x * 0 + 1, axes, keepdims, where=settings.get("where"))
    return elementwise.where(numbers > ddof, variance, variance.dtype.type(np.nan))


def nansum(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    **options: Unpack[Options],
) -> Array:
    """Sum along axes without nan, as :func:`numpy.nansum` does.

    >>> da.nansum(da.asarray([1.0, da.nan])).compute()
    np.float64(1.0)
    """
    return _reduce(np.nansum, _without_nan(_sum), a, axis, keepdims, options, dtype=dtype)


def nanprod(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    **options: Unpack[Options],
) -> Array:
    """Multiply along axes without nan, as :func:`numpy.nanprod` does.

    >>> da.nanprod(da.asarray([2.0, da.nan])).compute()
    np.float64(2.0)
    """
    return _reduce(np.nanprod, _without_nan(_prod), a, axis, keepdims, options, dtype=dtype)


def nanmean(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    **options: Unpack[Options],
) -> Array:
    """Average along axes without nan, as :func:`numpy.nanmean` does.

    >>> da.nanmean(da.asarray([2.0, da.nan, 4.0])).compute()
    np.float64(3.0)
    """
    return _reduce(np.nanmean, _without_nan(_mean), a, axis, keepdims, options, dtype=dtype)


def nanvar(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    ddof: float = 0,
    *,
    correction: float | None = None,
    **options: Unpack[Options],
) -> Array:
    """Return the variance along axes without nan, as :func:`numpy.nanvar` does.

    >>> da.nanvar(da.asarray([2.0, da.nan, 4.0])).compute()
    np.float64(1.0)
    """
    ddof = _corrected(ddof, correction)
    return _reduce(np.nanvar, _nanvar, a, axis, keepdims, options, dtype=dtype, ddof=ddof)


def nanstd(
    a: ArrayLike,
    axis: Axes = None,
    dtype: DTypeLike | None = None,
    keepdims: bool = False,
    ddof: float = 0,
    *,
    correction: float | None = None,
    **options: Unpack[Options],
) -> Array:
    """Return the standard deviation along axes without nan, as :func:`numpy.nanstd` does.

    >>> da.nanstd(da.asarray([2.0, da.nan, 4.0])).compute()
    np.float64(1.0)
    """
    ddof = _corrected(ddof, correction)
    return _reduce(np.nanstd, _root(_nanvar), a, axis, keepdims, options, dtype=dtype, ddof=ddof)


def nanmin(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the minimum along axes without nan, as :func:`numpy.nanmin` does.

    >>> da.nanmin(da.asarray([2.0, da.nan, 4.0])).compute()
    np.float64(2.0)
    """
    return _reduce(np.nanmin, _skip_minimum, a, axis, keepdims, options)


def nanmax(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the maximum along axes without nan, as :func:`numpy.nanmax` does.

    >>> da.nanmax(da.asarray([2.0, da.nan, 4.0])).compute()
    np.float64(4.0)
    """
    return _reduce(np.nanmax, _skip_maximum, a, axis, keepdims, options)


@ignores_unit
def nanargmin(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the index of the minimum without nan, as :func:`numpy.nanargmin` does.

    >>> da.nanargmin(da.asarray([da.nan, 4.0, 2.0])).compute()
    np.int64(2)
    """
    return _reduce(np.nanargmin, _least_number, a, axis, keepdims, options)


@ignores_unit
def nanargmax(a: ArrayLike, axis: Axes = None, keepdims: bool = False, **options: Unpack[Options]) -> Array:
    """Return the index of the maximum without nan, as :func:`numpy.nanargmax` does.

    >>> da.nanargmax(da.asarray([da.nan, 4.0, 2.0])).compute()
    np.int64(1)
    """
    return _reduce(np.nanargmax, _greatest_number, a, axis, keepdims, options)


# ── Cumulative sums and products ─────────────────────────────────────────────────────────────────────────────────────


def _scan(
    a: ArrayLike, axis: int | None, dtype: DTypeLike | None, out: Out, method: str, function: _Function
) -> Array:
    if method not in ("sequential", "blelloch"):
        raise ValueError(
            f"method must be 'sequential' or 'blelloch', not {method!r}; it does not change the result"
        )
    x = _in_native_order(a)
    result = _scanned(x, axis, _for_times(x, dtype), function)
    return result if out is None else write(out, result, "unsafe")


def _scanned(x: Array, axis: int | None, dtype: DTypeLike | None, function: _Function) -> Array:
    if x.dtype.hasobject:
        chunks = x.chunks if axis is not None or x.ndim == 1 else ((x.size,),)
        return _by_numpy(function, x, chunks, axis=axis, dtype=dtype)
    if is_unresolved(x):
        return dispatch(function, x, axis=axis, dtype=dtype)
    streams = scans.is_for(x)
    if axis is None or (x.ndim == 0 and axis in (0, -1)):
        x = x.ravel()
        axis = 0
    (axis,) = axes_of(axis, x.ndim)
    name = "sum" if function in (np.cumsum, np.nancumsum) else "product"
    neutral = 0 if name == "sum" else 1
    if function in (np.nancumsum, np.nancumprod) and x.dtype.kind in _WITH_NAN:
        x = _filled(x, _is_number(x), neutral)
    kind = sum_dtype(x.dtype, dtype)
    wide = {"f": np.dtype(float), "i": np.dtype(np.int64), "u": np.dtype(np.uint64)}.get(kind.kind, kind)
    # The engine scans only 64-bit numbers. Integers wrap around as in NumPy when they are cast back to their dtype.
    is_native = kind.itemsize != 2 and wide.kind in "iuf"
    if is_native and streams:
        # Convert each block to the wide type only when it is scanned, which takes less memory.
        scan = functools.partial(_scanned_block, axis, kind, wide, np.cumprod if neutral else np.cumsum)
        join = np.multiply if neutral else np.add
        return astype(scans.in_blocks(scan, join, function.__name__, x, axis, wide), kind)
    if is_native and (expression := node(astype(astype(x, kind), wide)).scan(name, axis)):
        return astype(from_node(expression, x.chunks, wide), kind)
    scan = functools.partial(function, axis=axis, dtype=kind)
    return calls.along(scan, function.__name__, x, [axis], [x.shape[axis]], kind).rechunk(x.chunks)


def _scanned_block(axis: int, kind: DType, wide: DType, function: _Function, block: NDArray) -> NDArray:
    """Scan a NumPy array in the engine, whose loops are several times as fast as NumPy's across rows."""
    return _scanned(astype(asarray(block), kind), axis, wide, function).compute(scheduler="synchronous")


def cumsum(
    a: ArrayLike,
    axis: int | None = None,
    dtype: DTypeLike | None = None,
    out: Out = None,
    *,
    method: str = "sequential",
) -> Array:
    """Return the cumulative sum along an axis, as :func:`numpy.cumsum` does.

    >>> da.cumsum(da.arange(5)).compute()
    array([ 0,  1,  3,  6, 10])
    """
    return _scan(a, axis, dtype, out, method, np.cumsum)


def cumprod(
    a: ArrayLike,
    axis: int | None = None,
    dtype: DTypeLike | None = None,
    out: Out = None,
    *,
    method: str = "sequential",
) -> Array:
    """Return the cumulative product along an axis, as :func:`numpy.cumprod` does.

    >>> da.cumprod(da.arange(1, 5)).compute()
    array([ 1,  2,  6, 24])
    """
    return _scan(a, axis, dtype, out, method, np.cumprod)


def nancumsum(
    a: ArrayLike,
    axis: int | None = None,
    dtype: DTypeLike | None = None,
    out: Out = None,
    *,
    method: str = "sequential",
) -> Array:
    """Return the cumulative sum with nan as 0, as :func:`numpy.nancumsum` does.

    >>> da.nancumsum(da.asarray([1.0, da.nan, 2.0])).compute()
    array([1., 1., 3.])
    """
    return _scan(a, axis, dtype, out, method, np.nancumsum)


def nancumprod(
    a: ArrayLike,
    axis: int | None = None,
    dtype: DTypeLike | None = None,
    out: Out = None,
    *,
    method: str = "sequential",
) -> Array:
    """Return the cumulative product with nan as 1, as :func:`numpy.nancumprod` does.

    >>> da.nancumprod(da.asarray([2.0, da.nan, 3.0])).compute()
    array([2., 2., 6.])
    """
    return _scan(a, axis, dtype, out, method, np.nancumprod)


def push(array: ArrayLike, n: int | None, axis: int) -> Array:
    """Forward-fill missing elements along an axis, at most `n` in a row.

    >>> da.push(da.asarray([1.0, da.nan, da.nan, 4.0]), 1, 0).compute()
    array([ 1.,  1., nan,  4.])
    """
    x = asarray(array)
    if x.dtype.kind not in "fcmM":
        return x.copy()
    (one,) = axes_of(axis, x.ndim)
    length = known_shape(x)[one]
    n = None if n is None or n >= length else builtins.max(int(n), 0)
    fill = functools.partial(_pushed, n, one)
    if not scans.is_for(x):
        return calls.along(fill, "push", x, [one], [length], x.dtype).rechunk(x.chunks)
    if n is None:
        return scans.in_blocks(fill, _last_present, "push", x, one, x.dtype)
    # Each block also reads the `n` elements before it.
    cuts = calls.long_cuts(x, one, 4 * n + 1, length)
    ranges = [(builtins.max(start - n, 0), end) for start, end in pairwise(cuts[one])]
    spans = arguments.spans_along(x, one, ranges)

    def inner(_block: object, region: Region, blocks: list[NDArray]) -> NDArray:
        start, end = region[one]
        return fill(blocks[0])[key_along(one, slice(start - end, None))]

    return calls.on_blocks(inner, "push", [(x, spans)], cuts, x.dtype, x.chunks)


def _pushed(n: int | None, axis: int, block: NDArray) -> NDArray:
    indices = np.arange(block.shape[axis]).reshape([-1 if one == axis else 1 for one in range(block.ndim)])
    # Find the index of the latest non-missing element at each position, as a running maximum of such indices.
    last = np.maximum.accumulate(np.where(np.isnan(block), 0, indices), axis=axis)
    # An element that is more than `n` past the last non-missing element points at itself, and so stays missing.
    last = last if n is None else np.where(indices - last > n, indices, last)
    return np.take_along_axis(block, last, axis)


def _last_present(earlier: NDArray, later: NDArray) -> NDArray:
    return np.where(np.isnan(later), earlier, later)


# ── Reductions by users' functions ───────────────────────────────────────────────────────────────────────────────────


def reduction(
    x: ArrayLike,
    chunk: Callable[..., object],
    aggregate: Callable[..., object],
    axis: Axes = None,
    keepdims: bool = False,
    dtype: DTypeLike | None = None,
    split_every: SplitEvery = None,
    combine: Callable[..., object] | None = None,  # noqa: ARG001 - dask's parameter; `aggregate` runs once
    name: str | None = None,
    out: Out = None,
    concatenate: bool = True,
    output_size: int = 1,
    meta: object = None,  # noqa: ARG001 - dask's parameter
    weights: ArrayLike | None = None,
) -> Array:
    """Reduce an array with two functions: `chunk` reduces each chunk, and `aggregate` reduces the results.

    Parameters
    ----------
    x : array_like
        The array to reduce.
    chunk, aggregate : callable
        Both are called as ``f(block, axis=axis, keepdims=True)``, but `aggregate` gets the `keepdims` that
        was passed here.
    axis : int or tuple of int, optional
        The axes to reduce; all by default.
    dtype : dtype, optional
        The type of the result of `aggregate`; by default that of `x`. It is passed to either function that has a
        `dtype` parameter.
    concatenate : bool, default True
        Whether `aggregate` gets one array. If not, `chunk` may return anything, and `aggregate` gets nested lists of
        those results, one level for each reduced axis.
    output_size : int, default 1
        The length of the reduced axes in the result of `aggregate`, with `keepdims`.
    weights : array_like, optional
        The weights are broadcast to the shape of `x`, and `chunk` gets the matching part as its second argument.

    Examples
    --------
    >>> import numpy as np
    >>> da.reduction(da.ones((4, 4), chunks=2), np.sum, np.sum, dtype=float).compute()
    np.float64(16.0)
    """
    check_split(split_every)
    x = asarray(x)
    axes = axes_of(axis, x.ndim)
    if dtype is not None:
        chunk, aggregate = (
            functools.partial(f, dtype=dtype) if takes(f, "dtype") else f for f in (chunk, aggregate)
        )
    dtype = np.dtype(dtype if dtype is not None else x.dtype)
    label = name or getattr(getattr(chunk, "func", chunk), "__name__", "reduction")
    first = functools.partial(chunk, axis=axes, keepdims=True)
    last = functools.partial(aggregate, axis=axes, keepdims=keepdims)
    arrays = [x] if weights is None else [x, shapes.broadcast_to(weights, x.shape, x.chunks)]
    # If each chunk reduces to one element, the results fit in an ordinary array. Otherwise, box them as objects.
    if concatenate and output_size == 1 and not is_unresolved(arrays):
        partial = _each_reduced(first, label, arrays, axes, is_opaque=True)
        result = calls.whole(last, label, [partial], reduced_chunks(x, axes, keepdims), dtype, is_opaque=True)
    else:
        join = (np.ma if is_masked(x) else np).concatenate if concatenate else None

        def aggregated(_block: object, boxes: list[NDArray]) -> object:
            return last(_unboxed(boxes[0], tuple(sorted(axes)), join))

        # Relabel the reduced axes in the output, so that `aggregated` receives all chunk results along those axes.
        kept = [("new", one) if one in axes else one for one in range(x.ndim) if keepdims or one not in axes]
        chunks = [(output_size,) if isinstance(one, tuple) else x.chunks[one] for one in kept]
        inputs = [(_each_boxed(first, label, arrays), range(x.ndim))]
        result = blocks.call_blocks(aggregated, label, inputs, kept, chunks, blocks.promised(dtype, [x]))
    return result if out is None else write(out, result, "unsafe")


def _each_reduced(
    function: Callable[..., object], name: str, arrays: list[Array], axes: _Axes, *, is_opaque: bool = False
) -> Array:
    """Apply a function to each chunk and return the results, each of which has length one along `axes`."""
    x = arrays[0]
    # Call the function on one element to find the dtype of its results.
    dtype = np.asarray(function(*(np.ones((1,) * x.ndim, one.dtype) for one in arrays))).dtype
    cuts = [chunking.cuts(parts) for parts in x.chunks]
    spans = [(axis, list(pairwise(cut))) for axis, cut in enumerate(cuts)]
    result_cuts = [list(range(len(cut))) if axis in axes else cut for axis, cut in enumerate(cuts)]
    inputs = [(one, spans) for one in arrays]
    return calls.on_blocks(
        lambda _block, _region, blocks: function(*blocks),
        name,
        inputs,
        result_cuts,
        dtype,
        borrows=not is_opaque,
        is_opaque=is_opaque,
    )


def _each_boxed(function: Callable[..., object], name: str, arrays: list[Array]) -> Array:
    """Apply a function to each chunk, and return an array that holds each result as a single object."""
    letters = range(arrays[0].ndim)
    ones = [(1,) * count for count in arrays[0].numblocks]

    def boxed(_block: object, given: list[NDArray]) -> NDArray:
        # Assignment stores the result as one object, whereas np.array() would unpack a list or an array.
        box = np.empty(1, object)
        box[0] = function(*given)
        return box.reshape((1,) * len(letters))

    return blocks.call_blocks(boxed, name, [(x, letters) for x in arrays], letters, ones, np.dtype(object))


def _unboxed(boxes: NDArray, axes: _Axes, join: _Function | None) -> object:
    """Return the objects along `axes` in nested lists, one level for each axis; `join` concatenates each list."""
    if not axes:
        return boxes.item()
    parts = [_unboxed(part, axes[1:], join) for part in np.split(boxes, boxes.shape[axes[0]], axes[0])]
    return parts if join is None else join(parts, axes[0])
