"""Elementwise operations: NumPy's ufuncs, and functions that are built on them."""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from datetime import date, timedelta
from typing import Any, overload

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking, result_chunks, tracing
from coterie.array._core.base import Array, from_node, is_unresolved
from coterie.array._core.calls import node
from coterie.array._core.masks import has_mask, is_masked
from coterie.array._core.memory import from_numpy, snapshots
from coterie.array._core.selection import apply_mask, selection_of
from coterie.array._core.types import ArrayLike, Casting, Chunks, DType, DTypeLike, NDArray
from coterie.array._core.unresolved import AwaitsElements, Part, promise
from coterie.array._runtime import foreign
from coterie.array._runtime.dispatch import (
    IMPLEMENTATIONS,
    MASK_RULES,
    dispatch,
    like,
    push_down,
)

__all__ = [
    "angle", "around", "choose", "clip", "conj", "fix", "i0", "imag", "isclose", "iscomplex", "isneginf",
    "isnull", "isposinf", "isreal", "nan_to_num", "notnull", "piecewise", "real", "round", "select", "sinc",
    "where",
]  # fmt: skip

# Python's numbers are weakly typed: they take the dtype of the array that they are combined with.
_WEAK = (int, float, complex)
_COMPARISONS = frozenset({"equal", "not_equal", "less", "less_equal", "greater", "greater_equal"})
_LOGICAL = frozenset({"logical_and", "logical_or", "logical_xor", "logical_not"})
# These raise no error for ordinary numbers, and are too cheap to be worth a pass over their operands.
_UNGUARDED = _COMPARISONS | _LOGICAL | {"add", "subtract", "multiply"}
# The engine knows only the size of these numbers, so the name of a loop tells their type.
_LOOP_PREFIXES = {"e": "half_", "F": "complex_", "D": "complex_"}


def is_operand(thing: object) -> bool:
    """Whether the operators accept an object. If not, Python tries that object's reflected operator."""
    # Defer to objects with a higher `__array_priority__`, such as pandas and xarray objects, which handle our
    # arrays themselves. Do not defer to NumPy's masked arrays, because they would compute our array eagerly.
    priority = 0 if isinstance(thing, np.ma.MaskedArray) else getattr(thing, "__array_priority__", 0)
    if priority > Array.__array_priority__:
        return False
    known = (Array, np.ndarray, np.generic, list, tuple, str, bytes, date, timedelta, *_WEAK)
    return isinstance(thing, known) or hasattr(thing, "__array__")


def asarray(thing: object, dtype: DTypeLike | None = None) -> Array:
    """Convert any object that NumPy accepts to a chunked array. Memory is copied as in `from_array`."""
    if isinstance(thing := foreign.admit(thing), Array):
        return thing if dtype is None else astype(thing, dtype)
    # Pass lists to the public `asarray`, which stacks the lazy arrays in them instead of computing them.
    if dtype is not None or isinstance(thing, (list, tuple)):
        return IMPLEMENTATIONS[np.asarray](thing, dtype)
    return from_numpy(thing if isinstance(thing, np.ndarray) else np.asarray(thing), copy=None)


def shape_of(arrays: Sequence[Array]) -> tuple[int, ...]:
    """Return the shape to which arrays are broadcast together."""
    shapes = [array.shape for array in arrays]
    if len(distinct := set(shapes) - {()}) <= 1:
        return distinct.pop() if distinct else ()
    try:
        return np.broadcast_shapes(*shapes)
    except ValueError:
        text = " ".join(str(shape).replace(" ", "") for shape in shapes)
        raise ValueError(f"operands could not be broadcast together with shapes {text}") from None


def chunks_of(arrays: Sequence[Array], shape: Sequence[int]) -> Chunks:
    """Return the chunks of the result when arrays are broadcast together to `shape`."""
    # A scalar has no say. Most operations have one other operand, or several with the same chunks.
    own = [array.chunks for array in arrays if array.chunks] or [()]
    if len(own[0]) == len(shape) and own.count(own[0]) == len(own):
        return own[0]
    chunks = []
    for axis, length in enumerate(shape, -len(shape)):
        candidates = [array.chunks[axis] for array in arrays if array.ndim >= -axis]
        # An array that is broadcast along this axis does not affect the result's chunks.
        chunks.append(chunking.common([parts for parts in candidates if sum(parts) == length] or [(length,)]))
    return tuple(chunks)


def _operands(things: Iterable[object]) -> tuple[Any, ...]:
    """Convert operands to arrays, except for Python numbers."""
    # isinstance() would also match np.float64, a subclass of float that is not weakly typed.
    return tuple(one if isinstance(one, Array) or type(one) in _WEAK else asarray(one) for one in things)


def _common_dtype(operands: Iterable[Array | complex]) -> DType:
    return np.result_type(*(one.dtype if isinstance(one, Array) else one for one in operands))


@functools.lru_cache(4096)
def _resolved(ufunc: np.ufunc, *kinds: DType | type) -> tuple[DType, ...]:
    return ufunc.resolve_dtypes((*kinds, *(None,) * ufunc.nout))


def only_where(mask: Array, x: Array, ufunc: np.ufunc | None) -> Array:
    """Replace the numbers that a mask does not select by one for which a ufunc raises no error."""
    if x.dtype.kind not in "iufc":
        return x
    return where(mask, x, np.asarray(0 if ufunc is np.arctanh else 1, x.dtype))


def _guarded(x: Any, ufunc: np.ufunc | None = None) -> Any:
    """Return an equal operand. A function of `x[mask]` runs on all of `x`, so make the other elements harmless."""
    if not isinstance(x, Array) or (kept := selection_of(x)) is None:
        return x
    return apply_mask(
        only_where(kept.mask[(..., *(None,) * (x.ndim - 1))], kept.values, ufunc), kept.mask, x.chunks
    )


def apply(ufunc: np.ufunc, *operands: Any) -> Any:
    """Apply a NumPy ufunc lazily."""
    operands = _operands(operands)
    if is_unresolved(operands):
        guarded = operands if ufunc.__name__ in _UNGUARDED else [_guarded(one, ufunc) for one in operands]
        pushed = push_down(functools.partial(apply, ufunc), guarded, {})
        return dispatch(ufunc, *operands) if pushed is None else pushed
    # Let NumPy choose the ufunc loop, so that the dtypes and errors match NumPy's. This computes no elements.
    kinds: tuple[Any, ...] = tuple(one.dtype if isinstance(one, Array) else type(one) for one in operands)
    try:
        resolved = _resolved(ufunc, *kinds)
    except TypeError:
        # Fall back to the operators == and !=, which, unlike the ufuncs, also compare records and unrelated types.
        if ufunc not in (np.equal, np.not_equal):
            raise
        # The text columns of FITS and HDF5 files hold bytes, though astropy shows and compares them as strings.
        if {np.dtype(kind).kind for kind in kinds} == {"S", "U"}:
            raise TypeError(
                "bytes never equal strings; convert the bytes with x.astype(str) before you compare them"
            ) from None
        compare = operator.eq if ufunc is np.equal else operator.ne
        return mapped(compare, compare.__name__, list(map(asarray, operands)), bool)
    try:
        arrays = list(map(_as_operand, operands, resolved))
    except OverflowError:
        # A Python integer does not fit the array's dtype. NumPy allows that only in comparisons.
        if ufunc.__name__ not in _COMPARISONS:
            raise
        return apply(ufunc, *(_unbounded(one) if type(one) is int else one for one in operands))
    shape = shape_of(arrays)
    chunks = chunks_of(arrays, shape)
    if any(kind.hasobject for kind in resolved[ufunc.nin :]):  # for example, a ufunc from np.frompyfunc()
        call = AwaitsElements(ufunc, operands, {})
        if ufunc.nout == 1:
            return promise(call, chunks, object)
        return tuple(promise(Part(call, index), chunks, object) for index in range(ufunc.nout))
    nodes = _nodes(ufunc, arrays, resolved, shape)
    outputs = [from_node(one, chunks, kind) for one, kind in zip(nodes, resolved[ufunc.nin :], strict=True)]
    return tuple(outputs) if ufunc.nout > 1 else outputs[0]


def _nodes(
    ufunc: np.ufunc, arrays: Sequence[Array], resolved: tuple[DType, ...], shape: Sequence[int]
) -> list[ArrayNode]:
    """Return an expression for each output of a ufunc."""
    name = ufunc.__name__
    # Logical ufuncs only test whether their operands are nonzero, so the loop for booleans serves all types.
    if name in _LOGICAL:
        resolved = (np.dtype(bool),) * len(resolved)
    nodes = [cast(array, kind) for array, kind in zip(arrays, resolved, strict=False)]
    # The engine needs all operands to have one dtype, but NumPy compares signed with unsigned integers using two.
    has_one_dtype = None not in nodes and len(set(resolved[: ufunc.nin])) == 1
    # The engine finds a loop by its name, which a ufunc of another library may share.
    if ufunc.nout == 1 and has_one_dtype and vars(np).get(name) is ufunc:
        loop = _LOOP_PREFIXES.get(resolved[0].char, "") + name
        expression = ArrayNode.map(loop, [node for node in nodes if node], list(shape))
        if expression is not None:
            return [expression]

    def output(index: int) -> Callable[..., object]:
        return ufunc if ufunc.nout == 1 else lambda *blocks: ufunc(*blocks)[index]

    kinds = resolved[ufunc.nin :]
    return [calls.elementwise(output(index), name, arrays, shape, kind) for index, kind in enumerate(kinds)]


def mapped(function: Callable[..., object], name: str, arrays: Sequence[Array], dtype: DTypeLike) -> Array:
    """Apply an elementwise function of NumPy's to arrays, which are broadcast together."""
    shape = shape_of(arrays)
    expression = calls.elementwise(function, name, arrays, shape, np.dtype(dtype))
    return from_node(expression, chunks_of(arrays, shape), dtype)


def updated(function: Callable[..., object], name: str, x: Array, *others: Array) -> Array:
    """Apply an elementwise function whose result has the shape, chunks and dtype of `x`; `others` are broadcast."""
    return from_node(calls.elementwise(function, name, [x, *others], x.shape, x.dtype), x.chunks, x.dtype)


def _unbounded(number: int) -> Array:
    """Return a scalar array that compares with integer arrays as `number` does.

    An integer beyond the range of all 64-bit types is replaced by infinity. Comparisons give the same results, because
    no element reaches either value.
    """
    return asarray(number if -(1 << 63) <= number < 1 << 64 else math.copysign(math.inf, number))


def _as_operand(one: object, dtype: DType) -> Array:
    """Convert a number to an array of this dtype without axes. An array is returned unchanged."""
    return one if isinstance(one, Array) else from_node(ArrayNode.memory(np.asarray(one, dtype)), (), dtype)


def cast(array: Array, dtype: DType) -> ArrayNode | None:
    """Convert an array to another type in the engine; return None if the engine lacks one of the types."""
    if array.dtype == dtype:
        return node(array)
    # Cast only real numbers. The engine cannot tell dates from 8-byte complex numbers, and would skip that cast.
    if array.dtype.kind in "biuf" and dtype.kind in "biuf" and array.dtype.isnative and dtype.isnative:
        return node(array).cast(dtype.str)
    return None


def reinterpreted(array: Array, dtype: DType) -> Array:
    """View the bytes of each element as another dtype of the same size."""
    # The engine's cast between times and int64 keeps the bits.
    are_ticks = {array.dtype.str[1:3], dtype.str[1:3]} in ({"M8", "i8"}, {"m8", "i8"})
    if are_ticks and array.dtype.isnative and dtype.isnative and (ticks := node(array).cast(dtype.str)):
        return from_node(ticks, array.chunks, dtype)
    return mapped(lambda block: block.view(dtype), "view", [array], dtype)


def broadcast(array: Array, shape: Sequence[int]) -> Array:
    """Broadcast an array to a shape, with a single chunk."""
    if is_unresolved(array):
        return dispatch(np.broadcast_to, array, shape)
    if array.ndim > len(shape):
        raise ValueError(f"cannot broadcast shape {array.shape} to shape {tuple(shape)}")
    return from_node(node(array).broadcast(list(shape)), [(length,) for length in shape], array.dtype)


def astype(array: Array, dtype: DTypeLike, casting: Casting = "unsafe") -> Array:
    """Convert the elements to another type."""
    dtype = np.dtype(dtype)
    if array.dtype == dtype:
        return array
    if not np.can_cast(array.dtype, dtype, casting):
        raise TypeError(
            f"cannot cast array from {array.dtype!r} to {dtype!r} according to the rule {casting!r}"
        )
    if dtype.kind in "mM" and calls.is_open(dtype) and not is_masked(array):
        dtype = _with_unit(array, dtype)
    if is_unresolved(array):
        guarded = _guarded(array) if array.dtype.kind == "f" and dtype.kind in "iu" else array
        pushed = None if dtype.hasobject else push_down(astype, [guarded, dtype], {})
        return dispatch(_method("astype"), array, dtype) if pushed is None else pushed
    if dtype.hasobject:
        return promise(AwaitsElements(_method("astype"), [array, dtype], {}), array.chunks, dtype)
    if not dtype.itemsize:  # such as str: NumPy chooses the length
        dtype = np.zeros(1, array.dtype).astype(dtype).dtype
    if (converted := cast(array, dtype)) is None:
        return mapped(_converter(array.dtype, dtype), "astype", [array], dtype)
    return from_node(converted, array.chunks, dtype)


_NANOSECONDS = {
    "D": 86_400 * 10**9,
    "h": 3600 * 10**9,
    "m": 60 * 10**9,
    "s": 10**9,
    "ms": 10**6,
    "us": 1000,
    "ns": 1,
}


def _converter(old: DType, new: DType) -> Callable[[NDArray], NDArray]:
    """Return a function that converts a block to another dtype."""
    factor = 0
    if old.kind == new.kind and old.kind in "mM" and old.isnative and new.isnative:
        (fine, one), (coarse, other) = np.datetime_data(old), np.datetime_data(new)
        if one == other == 1 and fine in _NANOSECONDS and coarse in _NANOSECONDS:
            factor = _NANOSECONDS[coarse] // _NANOSECONDS[fine]

    def floored(block: NDArray) -> NDArray:
        # NumPy divides integers by a constant several times as fast as it converts times to a coarser unit.
        ticks = block.view(np.int64)
        result = np.asarray(ticks // factor)
        np.copyto(result, ticks, where=ticks == np.iinfo(np.int64).min)  # NaT
        return result.view(new)

    return floored if factor else lambda block: block.astype(new)


def as_inexact(array: Array) -> Array:
    """Convert booleans and integers to float64, and leave other dtypes unchanged."""
    return astype(array, float) if array.dtype.kind in "biu" else array


_UNITS = ("generic", "Y", "M", "W", "D", "h", "m", "s", "ms", "us", "ns", "ps", "fs", "as")


def _with_unit(array: Array, dtype: DType) -> DType:
    """Return the dtype that NumPy chooses for times without a unit. Strings and objects are read immediately."""
    if array.dtype.kind not in "OSU":
        return np.empty(0, array.dtype).astype(dtype).dtype
    if is_unresolved(array):
        return np.asarray(array).astype(dtype).dtype

    def unit(block: NDArray) -> int:
        return _UNITS.index(np.datetime_data(block.astype(dtype).dtype)[0])

    # Each piece reports the time unit that it needs. The finest of these units can represent all elements.
    finest = int(mapped(unit, "unit", [array], np.int8).max(initial=0))
    return np.dtype(f"{dtype.kind}8[{_UNITS[finest]}]")


def _method(name: str) -> Callable[..., object]:
    """Return a function that calls the named method of a NumPy array or a chunked array."""

    def call(array: object, *args: object) -> Any:
        return getattr(array if isinstance(array, Array) else np.asarray(array), name)(*args)

    call.__name__ = name
    return call


def view(array: Array, dtype: DTypeLike) -> Array:
    """Reinterpret the bytes of the elements as another type; if its size differs, the last axis changes."""
    dtype = np.dtype(dtype)
    if is_unresolved(array):
        return dispatch(_method("view"), array, dtype)
    if dtype.itemsize == array.itemsize:
        return reinterpreted(array, dtype)
    length, rest = divmod(array.shape[-1] * array.itemsize, dtype.itemsize) if array.ndim else (0, 1)
    if rest:
        raise ValueError(
            f"the last axis of an array of shape {array.shape} and {array.dtype} cannot be divided into {dtype}"
        )
    # The view regroups the bytes of neighbouring elements, so each block must span the whole last axis.
    last = array.ndim - 1
    result = calls.along(
        lambda x: np.ascontiguousarray(x).view(dtype), "view", array, [last], [length], dtype
    )
    cuts = [cut * array.itemsize // dtype.itemsize for cut in chunking.cuts(array.chunks[last])]
    return result.rechunk({last: result_chunks.between(cuts)})


def _complex_part(part: Callable[..., object], x: Array) -> Array:
    """Apply `np.real` or `np.imag` to complex numbers."""
    dtype = np.empty(0, x.dtype).real.dtype
    if x.dtype.isnative and (fused := ArrayNode.map(f"complex_{part.__name__}", [node(x)], list(x.shape))):
        return from_node(fused, x.chunks, dtype)
    return mapped(part, part.__name__, [x], dtype)


@like(np.real, elementwise=True)
def real(x: ArrayLike) -> Array:
    """Return the real parts, as :func:`numpy.real` does.

    >>> da.real(da.asarray([1 + 2j])).compute()
    array([1.])
    """
    x = asarray(x)
    return _complex_part(np.real, x) if x.dtype.kind == "c" else x


@like(np.imag, elementwise=True)
def imag(x: ArrayLike) -> Array:
    """Return the imaginary parts, as :func:`numpy.imag` does.

    >>> da.imag(da.asarray([1 + 2j])).compute()
    array([2.])
    """
    x = asarray(x)
    if x.dtype.kind == "c":
        return _complex_part(np.imag, x)
    zero = _as_operand(np.zeros((), x.dtype), x.dtype)
    return from_node(node(zero).broadcast(list(x.shape)), x.chunks, x.dtype)


@like(np.conj, elementwise=True)
def conj(x: ArrayLike) -> Array:
    """Return the complex conjugates, as :func:`numpy.conj` does.

    >>> da.conj(da.asarray([1 + 2j])).compute()
    array([1.-2.j])
    """
    x = asarray(x)
    return apply(np.conjugate, x) if x.dtype.kind in "cb" else x.copy()  # NumPy turns booleans into int8 here


@like(np.angle, elementwise=True)
def angle(x: ArrayLike, deg: bool = False) -> Array:
    """Return the angles of complex numbers, as :func:`numpy.angle` does.

    >>> da.angle(da.asarray([1j]), deg=True).compute()
    array([90.])
    """
    x = asarray(x)
    radians = apply(np.arctan2, imag(x) if x.dtype.kind == "c" else 0, real(x))
    return radians * (180 / np.pi) if deg else radians


@overload
def where(condition: ArrayLike, x: None = None, y: None = None) -> tuple[Array, ...]: ...
@overload
def where(condition: ArrayLike, x: ArrayLike, y: ArrayLike) -> Array: ...
@overload
def where(condition: ArrayLike, x: object = None, y: object = None) -> Any: ...
def where(condition: ArrayLike, x: object = None, y: object = None) -> Any:
    """Take elements of `x` where the condition is true, and of `y` elsewhere, as :func:`numpy.where` does.

    >>> x = da.arange(4)
    >>> da.where(x > 1, x, -x).compute()
    array([ 0, -1,  2,  3])
    """
    condition, x, y = map(foreign.admit, (condition, x, y))
    if (x is None) != (y is None):
        raise ValueError("either both or neither of x and y should be given")
    if x is None:
        return asarray(condition).nonzero()
    if any(map(has_mask, (condition, x, y))):
        return MASK_RULES[np.where](np.where, where, condition, x, y)
    # A scalar condition picks one operand. The other can be dropped only if it affects neither shape nor dtype.
    is_alike = isinstance(x, Array) and isinstance(y, Array) and (x.shape, x.dtype) == (y.shape, y.dtype)
    if is_alike and np.isscalar(condition):
        return x if condition else y
    return _either(condition, *_operands([x, y]))


@like(np.where, elementwise=True)
def _either(condition: ArrayLike, x: object, y: object) -> Array:
    np.where(True, *stand_ins([x, y]))  # since NumPy 2.5, this rejects an integer that does not fit
    arrays, dtype = _of_one_type([x, y])
    mask = astype(asarray(condition), bool)
    shape = shape_of([mask, *arrays])
    chunks = chunks_of([mask, *arrays], shape)
    yes, no = (astype(array, dtype) for array in arrays)
    expression = ArrayNode.select(node(mask), node(yes), node(no), list(shape))
    expression = expression or calls.elementwise(np.where, "where", [mask, yes, no], shape, dtype)
    return from_node(expression, chunks, dtype)


# Replace the implementation that `_either` registered, because `np.where()` may also be called with only a condition,
# or with masked arrays.
IMPLEMENTATIONS[np.where] = where


def stand_ins(things: Iterable[object]) -> list[Any]:
    """Return arguments for a trial call: a zero of the same dtype for each array, and Python numbers as they are."""
    return [np.zeros((), one.dtype) if isinstance(one, Array) else one for one in _operands(things)]


def _of_one_type(things: Iterable[object]) -> tuple[list[Array], DType]:
    """Return the operands as arrays, and their common dtype. Python numbers are converted to that dtype."""
    given = _operands(things)
    dtype = _common_dtype(given)
    # As in NumPy, a number that does not fit the dtype is truncated.
    converted = (one if isinstance(one, Array) else np.asarray(one).astype(dtype) for one in given)
    return [_as_operand(one, dtype) for one in converted], dtype


@like(np.clip, elementwise=True)
def clip(
    a: ArrayLike,
    a_min: object = None,
    a_max: object = None,
    *,
    min: object = None,  # noqa: A002 - NumPy's own names
    max: object = None,  # noqa: A002
) -> Array:
    """Limit elements to a range, as :func:`numpy.clip` does.

    >>> da.clip(da.arange(5), 1, 3).compute()
    array([1, 1, 2, 3, 3])
    """
    clipped = asarray(a).copy()
    low = a_min if min is None else min
    high = a_max if max is None else max
    if clipped.dtype.kind in "iu":
        # Ignore a limit that is a Python integer outside the dtype's range, because it would clip nothing.
        low = None if type(low) is int and low <= np.iinfo(clipped.dtype).min else low
        high = None if type(high) is int and high >= np.iinfo(clipped.dtype).max else high
    # NumPy promotes all three together, which can give another dtype than two promotions in turn.
    if low is not None and high is not None and clipped.dtype.kind in "biuf":
        clipped = astype(clipped, _common_dtype(_operands([clipped, low, high])))
    # Apply the lower limit first, so that the upper limit wins if it is below the lower one, as in NumPy.
    if low is not None:
        clipped = apply(np.maximum, clipped, low)
    if high is not None:
        clipped = apply(np.minimum, clipped, high)
    return clipped


@like(np.around, elementwise=True)
def around(x: ArrayLike, decimals: int = 0) -> Array:
    """Round to a number of decimals, as :func:`numpy.around` does.

    >>> da.around(da.asarray([1.25, 1.35]), 1).compute()
    array([1.2, 1.4])
    """
    x = asarray(x)
    if decimals == 0 and x.dtype.kind == "f":
        return apply(np.rint, x)
    if x.dtype.kind in "iu" and decimals >= 0:
        return x.copy()
    # Let NumPy choose the dtype, because `around` has its own rules. For example, booleans become floats.
    dtype = np.around(np.ones(1, x.dtype), decimals).dtype
    return mapped(lambda block: np.around(block, decimals), "around", [x], dtype)


round = around


@like(np.nan_to_num, elementwise=True)
def nan_to_num(
    x: ArrayLike,
    copy: bool = True,
    nan: float = 0.0,
    posinf: float | None = None,
    neginf: float | None = None,
) -> Array:
    """Replace nan and infinities by finite numbers, as :func:`numpy.nan_to_num` does.

    >>> da.nan_to_num(da.asarray([1.0, da.nan])).compute()
    array([1., 0.])
    """
    x = asarray(x)
    if x.dtype.kind not in "fc":
        return x.copy() if copy else x
    change = functools.partial(np.nan_to_num, **deepcopy({"nan": nan, "posinf": posinf, "neginf": neginf}))
    if x.dtype in (np.float32, np.float64) and all(
        one is None or type(one) in (int, float) for one in (nan, posinf, neginf)
    ):
        with np.errstate(over="ignore"):
            for_nan, greatest, least = change(np.array([np.nan, np.inf, -np.inf], x.dtype))
        finite = _either(x == np.inf, greatest, _either(x == -np.inf, least, _either(isnull(x), for_nan, x)))
    else:
        finite = mapped(change, "nan_to_num", [x], x.dtype)
    if not copy:
        x[...] = finite
    return finite if copy else x


def _lazily(function: Callable[..., NDArray]) -> Callable[..., Array]:
    """Return a version of a single-argument NumPy function that works on chunked arrays."""

    def call(x: ArrayLike) -> Array:
        x = asarray(x)
        return mapped(function, function.__name__, [x], function(np.ones(1, x.dtype)).dtype)

    name = function.__name__
    call.__name__ = name
    call.__qualname__ = name
    call.__doc__ = f"Apply :func:`numpy.{name}` lazily.\n\n>>> lazy = da.{name}(da.ones(3))"
    return like(function, elementwise=True)(call)


@like(getattr(np, "fix", np.trunc), elementwise=True)
def fix(x: ArrayLike) -> Array:
    """Round towards zero, as :func:`numpy.trunc` does.

    >>> da.fix(da.asarray([-1.5, 2.5])).compute()
    array([-1.,  2.])
    """
    return apply(np.trunc, asarray(x))


i0 = _lazily(np.i0)
iscomplex = _lazily(np.iscomplex)
isneginf = _lazily(np.isneginf)
isposinf = _lazily(np.isposinf)
isreal = _lazily(np.isreal)
sinc = _lazily(np.sinc)


def isnull(values: object) -> Array:
    """Test for each element whether it is missing: nan, NaT or None.

    >>> da.isnull(da.asarray([1.0, da.nan])).compute()
    array([False,  True])
    """
    x = asarray(values)
    if not x.dtype.hasobject:
        return apply(np.not_equal, x, x)  # only nan and NaT differ from themselves
    from pandas import isnull as find  # type: ignore[import-untyped]  # only objects need it

    return promise(AwaitsElements(find, [x], {}), x.chunks, bool)


def notnull(values: object) -> Array:
    """Test for each element whether it is present: the opposite of :func:`isnull`.

    >>> da.notnull(da.asarray([1.0, da.nan])).compute()
    array([ True, False])
    """
    return apply(np.logical_not, isnull(values))


@like(np.isclose, elementwise=True)
def isclose(a: object, b: object, rtol: float = 1e-5, atol: float = 1e-8, equal_nan: bool = False) -> Array:
    """Test for each element whether two arrays are nearly equal, as :func:`numpy.isclose` does.

    >>> da.isclose(da.asarray([1.0, 2.0]), [1.0, 2.1]).compute()
    array([ True, False])
    """
    # A Python float is converted to the precision of the other operand.
    a, b = _of_one_type([a, b])[0] if float in (type(a), type(b)) else (asarray(a), asarray(b))
    compare = functools.partial(np.isclose, rtol=deepcopy(rtol), atol=deepcopy(atol), equal_nan=equal_nan)
    return mapped(compare, "isclose", [a, b], bool)


@like(np.choose)
def choose(a: ArrayLike, choices: Iterable[object], mode: Any = "raise") -> Array:
    """Take each element from the choice that `a` indexes at that position, as :func:`numpy.choose` does.

    >>> da.choose(da.asarray([0, 1]), [da.asarray([5, 6]), da.asarray([7, 8])]).compute()
    array([5, 8])
    """
    choices = _operands(choices)
    np.choose(0, stand_ins(choices))  # since NumPy 2.6, this rejects an integer that does not fit
    picked, dtype = _of_one_type(choices)

    def pick(indices: NDArray, *blocks: NDArray) -> NDArray:
        return np.choose(indices, [each.astype(dtype) for each in blocks], mode=mode)

    return mapped(pick, "choose", [asarray(a), *picked], dtype)


@like(np.select)
def select(condlist: Sequence[ArrayLike], choicelist: Sequence[object], default: object = 0) -> Array:
    """Take each element from the choice of the first condition that is true, as :func:`numpy.select` does.

    >>> x = da.arange(4)
    >>> da.select([x < 1, x > 2], [x + 10, x * 10]).compute()
    array([10,  0,  0, 30])
    """
    if len(condlist) != len(choicelist):
        raise ValueError("list of cases must be same length as list of conditions")
    if not len(condlist):
        raise ValueError("select with an empty condition list is not possible")
    *samples, last = stand_ins([*choicelist, default])
    np.select([np.True_] * len(samples), samples, last)  # this rejects some numbers that do not fit
    (*choices, chosen), dtype = _of_one_type([*choicelist, default])
    # The first condition is applied last, so that it overrides the others.
    for condition, choice in reversed(list(zip(condlist, choices, strict=True))):
        if asarray(condition).dtype != bool:
            raise TypeError("the conditions of select() must be boolean arrays")
        chosen = where(condition, choice, chosen)
    return astype(chosen, dtype)


@like(np.piecewise)
def piecewise(x: ArrayLike, condlist: Any, funclist: Sequence[Any], *args: object, **kw: object) -> Array:
    """Apply each function to the elements for which its condition is true, as :func:`numpy.piecewise` does.

    >>> x = da.arange(4.0)
    >>> da.piecewise(x, [x < 2, x >= 2], [lambda x: -x, lambda x: x * x]).compute()
    array([-0., -1.,  4.,  9.])
    """
    x = asarray(x)
    single = isinstance(condlist, (Array, np.ndarray)) and condlist.ndim == x.ndim
    conditions = [astype(asarray(one), bool) for one in ([condlist] if single else condlist)]
    if len(funclist) - len(conditions) not in (0, 1):
        raise ValueError(
            f"with {len(conditions)} condition(s), either {len(conditions)} or {len(conditions) + 1} functions are expected"
        )

    functions = snapshots(list(funclist))

    def apply_each(block: NDArray, *conditions: NDArray) -> NDArray:
        return np.piecewise(block, list(conditions), functions, *args, **kw)

    if all(tracing.is_traceable(one) for one in functions if callable(one)):
        return updated(apply_each, "piecewise", x, *conditions)
    # Any other function may return other elements each time, so it runs once for each chunk.
    broadcast = (from_node(node(one).broadcast(x.shape), x.chunks, one.dtype) for one in (x, *conditions))
    inputs: calls.Inputs = [(one, list(range(x.ndim))) for one in broadcast]
    cuts = list(map(chunking.cuts, x.chunks))
    return calls.on_blocks(
        lambda _block, _region, blocks: apply_each(*blocks),
        "piecewise",
        inputs,
        cuts,
        x.dtype,
        x.chunks,
        is_opaque=True,
    )
