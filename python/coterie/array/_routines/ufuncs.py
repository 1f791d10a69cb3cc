"""NumPy's ufuncs, for chunked arrays."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

import numpy as np

from coterie._base.borrowed.xarray import LABELED_ARRAYS
from coterie.array._core.base import Array, arrays_in
from coterie.array._core.interface import Operand
from coterie.array._core.validation import has_unit, is_from
from coterie.array._runtime.foreign import admit, admit_all, is_dask_array, is_delayed, may_have_mask

__all__ = [
    "Ufunc", "abs", "absolute", "add", "arccos", "arccosh", "arcsin", "arcsinh", "arctan", "arctan2",
    "arctanh", "bitwise_and", "bitwise_not", "bitwise_or", "bitwise_xor", "cbrt", "ceil", "conjugate",
    "copysign", "cos", "cosh", "deg2rad", "degrees", "divide", "divmod", "equal", "exp", "exp2", "expm1",
    "fabs", "float_power", "floor", "floor_divide", "fmax", "fmin", "fmod", "frexp", "frompyfunc", "greater",
    "greater_equal", "hypot", "invert", "isfinite", "isinf", "isnan", "ldexp", "left_shift", "less",
    "less_equal", "log", "log1p", "log2", "log10", "logaddexp", "logaddexp2", "logical_and", "logical_not",
    "logical_or", "logical_xor", "maximum", "minimum", "mod", "modf", "multiply", "negative", "nextafter",
    "not_equal", "positive", "power", "rad2deg", "radians", "reciprocal", "remainder", "right_shift",
    "rint", "sign", "signbit", "sin", "sinh", "spacing", "sqrt", "square", "subtract", "tan", "tanh",
    "true_divide", "trunc",
]  # fmt: skip

# The result for lazy operands. The `TypeVar` of Python 3.11 and 3.12 takes no default.
if TYPE_CHECKING:
    import typing_extensions

    _Result = typing_extensions.TypeVar("_Result", default=Array)
else:
    _Result = TypeVar("_Result")


def _admit_operands(operands: Sequence[Any]) -> Sequence[Any]:
    """Convert lazy and stored operands, unless their own library must apply the ufunc. NumPy handles the rest."""
    if any(map(_needs_own_library, operands)) or _need_alignment(operands):
        return operands
    return [one if isinstance(one, np.ndarray) else admit(one) for one in operands]


def _needs_own_library(operand: Any) -> bool:
    """Whether `admit` could lose an operand's mask, unit or class.

    After boolean indexing, Dask does not declare a mask.
    """
    if is_dask_array(operand):
        return not may_have_mask(operand) or bool(np.isnan(operand.size))
    is_special = has_unit(operand) or hasattr(type(operand), "nnz") or is_delayed(operand)
    is_subclass = (
        isinstance(operand, np.ndarray) and type(operand).__array_ufunc__ is not np.ndarray.__array_ufunc__
    )
    return is_special or is_subclass


def _need_alignment(operands: Sequence[Any]) -> bool:
    """Whether xarray's objects have different dimensions or labels, so that their positions do not correspond."""
    labeled = [one for one in operands if not isinstance(one, Array) and is_from(one, *LABELED_ARRAYS)]
    for first, second in combinations(labeled, 2):
        own, other = (getattr(one, "indexes", {}) for one in (first, second))
        # NumPy matches the last dimensions.
        rank = min(first.ndim, second.ndim)
        if first.dims[first.ndim - rank :] != second.dims[second.ndim - rank :]:
            return True
        if not all(own[name].equals(other[name]) for name in own if name in other):
            return True
    return False


class Ufunc(Generic[_Result]):
    """A NumPy ufunc. It returns a lazy array if an operand is lazy, and NumPy's result otherwise.

    It also has the attributes and the other methods of NumPy's ufunc.

    Examples
    --------
    >>> da.add(da.arange(3), 1).compute()
    array([1, 2, 3])
    >>> da.add.outer(da.arange(2), da.arange(2)).compute()
    array([[0, 1],
           [1, 2]])
    """

    def __init__(self, ufunc: np.ufunc) -> None:
        self._ufunc = ufunc
        name = ufunc.__name__
        self.__name__ = name
        self.__qualname__ = name
        ones = ", ".join(["da.ones(3, dtype=int)"] * ufunc.nin)
        self.__doc__ = f"Apply :data:`numpy.{name}` lazily.\n\n>>> lazy = da.{name}({ones})"

    @overload
    def __call__(self, first: Array, /, *others: Operand, **settings: Any) -> _Result: ...
    @overload
    def __call__(self, first: Operand, second: Array, /, **settings: Any) -> _Result: ...
    @overload
    def __call__(self, /, *args: Any, **settings: Any) -> Any: ...
    def __call__(self, /, *args: Any, **settings: Any) -> Any:
        operands = _admit_operands(args)
        return self._ufunc(*operands, **(admit_all(settings) if arrays_in(operands) else settings))

    def outer(self, first: Any, second: Any, **settings: Any) -> Any:
        """Apply the ufunc to each pair of an element of `first` and an element of `second`."""
        operands = _admit_operands((first, second))
        return self._ufunc.outer(*operands, **(admit_all(settings) if arrays_in(operands) else settings))

    def __getattr__(self, name: str) -> Any:
        # `copy` and `pickle` look up private attributes before `_ufunc` is set, which would recurse forever.
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._ufunc, name)

    def __repr__(self) -> str:
        return f"<coterie.array.{self.__name__}>"


def frompyfunc(func: Callable[..., object], nin: int, nout: int) -> Ufunc[Any]:
    """Return a ufunc that calls a Python function for each element, as :func:`numpy.frompyfunc` does.

    Its results are Python objects, so they are computed in memory.

    >>> da.frompyfunc(hex, 1, 1)(da.arange(2)).compute()
    array(['0x0', '0x1'], dtype=object)
    """
    return Ufunc(np.frompyfunc(func, nin, nout))


absolute = Ufunc(np.absolute)
add = Ufunc(np.add)
arccos = Ufunc(np.arccos)
arccosh = Ufunc(np.arccosh)
arcsin = Ufunc(np.arcsin)
arcsinh = Ufunc(np.arcsinh)
arctan = Ufunc(np.arctan)
arctan2 = Ufunc(np.arctan2)
arctanh = Ufunc(np.arctanh)
bitwise_and = Ufunc(np.bitwise_and)
bitwise_or = Ufunc(np.bitwise_or)
bitwise_xor = Ufunc(np.bitwise_xor)
cbrt = Ufunc(np.cbrt)
ceil = Ufunc(np.ceil)
conjugate = Ufunc(np.conjugate)
copysign = Ufunc(np.copysign)
cos = Ufunc(np.cos)
cosh = Ufunc(np.cosh)
deg2rad = Ufunc(np.deg2rad)
degrees = Ufunc(np.degrees)
divide = Ufunc(np.divide)
divmod: Ufunc[tuple[Array, Array]] = Ufunc(np.divmod)
equal = Ufunc(np.equal)
exp = Ufunc(np.exp)
exp2 = Ufunc(np.exp2)
expm1 = Ufunc(np.expm1)
fabs = Ufunc(np.fabs)
float_power = Ufunc(np.float_power)
floor = Ufunc(np.floor)
floor_divide = Ufunc(np.floor_divide)
fmax = Ufunc(np.fmax)
fmin = Ufunc(np.fmin)
fmod = Ufunc(np.fmod)
frexp: Ufunc[tuple[Array, Array]] = Ufunc(np.frexp)
greater = Ufunc(np.greater)
greater_equal = Ufunc(np.greater_equal)
hypot = Ufunc(np.hypot)
invert = Ufunc(np.invert)
isfinite = Ufunc(np.isfinite)
isinf = Ufunc(np.isinf)
isnan = Ufunc(np.isnan)
ldexp = Ufunc(np.ldexp)
left_shift = Ufunc(np.left_shift)
less = Ufunc(np.less)
less_equal = Ufunc(np.less_equal)
log = Ufunc(np.log)
log10 = Ufunc(np.log10)
log1p = Ufunc(np.log1p)
log2 = Ufunc(np.log2)
logaddexp = Ufunc(np.logaddexp)
logaddexp2 = Ufunc(np.logaddexp2)
logical_and = Ufunc(np.logical_and)
logical_not = Ufunc(np.logical_not)
logical_or = Ufunc(np.logical_or)
logical_xor = Ufunc(np.logical_xor)
maximum = Ufunc(np.maximum)
minimum = Ufunc(np.minimum)
modf: Ufunc[tuple[Array, Array]] = Ufunc(np.modf)
multiply = Ufunc(np.multiply)
negative = Ufunc(np.negative)
nextafter = Ufunc(np.nextafter)
not_equal = Ufunc(np.not_equal)
positive = Ufunc(np.positive)
power = Ufunc(np.power)
rad2deg = Ufunc(np.rad2deg)
radians = Ufunc(np.radians)
reciprocal = Ufunc(np.reciprocal)
remainder = Ufunc(np.remainder)
right_shift = Ufunc(np.right_shift)
rint = Ufunc(np.rint)
sign = Ufunc(np.sign)
signbit = Ufunc(np.signbit)
sin = Ufunc(np.sin)
sinh = Ufunc(np.sinh)
spacing = Ufunc(np.spacing)
sqrt = Ufunc(np.sqrt)
square = Ufunc(np.square)
subtract = Ufunc(np.subtract)
tan = Ufunc(np.tan)
tanh = Ufunc(np.tanh)
true_divide = Ufunc(np.true_divide)
trunc = Ufunc(np.trunc)
abs = absolute
mod = remainder
bitwise_not = invert
