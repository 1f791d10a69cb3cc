"""Checks that inputs, and the blocks from functions and files, are plain arrays of the declared dtype and shape."""

from __future__ import annotations

import inspect
import math
from typing import Any

import numpy as np

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie.array._core.base import Array
from coterie.array._core.types import DType, NDArray


def check_plain(thing: Any, what: str = "an input") -> None:
    """Raise TypeError for an array whose elements would mean something else in a plain NumPy array."""
    if type(thing) is np.ndarray or isinstance(thing, Array):
        return
    if isinstance(thing, np.ma.MaskedArray):
        thing = np.ma.getdata(thing)
    elif is_from(thing, *borrowed_xarray.LABELED_ARRAYS):
        thing = borrowed_xarray.data_of(getattr(thing, "variable", thing))
    if (remedy := _remedy_for(thing)) is not None:
        kind = f"{type(thing).__module__.partition('.')[0]}.{type(thing).__name__}"
        raise TypeError(f"{what} is a {kind}, but chunks can only be plain NumPy arrays; {remedy}")


def _remedy_for(thing: Any) -> str | None:
    """Return what to use in place of an array that cannot be a chunk; None if it can be one."""
    kind: Any = type(thing)
    has_own_ufuncs = isinstance(thing, np.ndarray) and kind.__array_ufunc__ is not np.ndarray.__array_ufunc__
    if has_own_ufuncs and np.any(getattr(thing, "mask", False)):
        return "use np.ma.array(np.asarray(x), mask=x.mask)"
    if has_unit(thing):
        remedy = "use the numbers in a unit of your choice: x.to_value(unit), or with pint x.m_as(unit)"
        unit = getattr(thing, "unit", getattr(thing, "units", None))
        return None if str(unit) in ("", "dimensionless") else remedy
    if hasattr(kind, "nnz"):
        return "make each chunk dense, by toarray() or todense(), or keep the array in dask.array"
    if is_from(thing, "astropy.nddata") and np.any(getattr(thing, "mask", False)):
        return "use np.asanyarray(x), which keeps the mask, or x.data"
    # A subclass has its own arithmetic for a reason, such as a unit. A mask that hides nothing is harmless.
    if has_own_ufuncs and not is_from(thing, "astropy.utils.masked"):
        return "use np.asarray(x) if the numbers mean the same without the subclass"
    columns = thing.itercols() if is_from(thing, "astropy.table.table") else ()
    has_special_column = any(np.ma.is_masked(column) or _remedy_for(column) for column in columns)
    return (
        "use one column at a time, as in x['name']" if has_special_column or _encoded_columns(thing) else None
    )


def is_from(thing: object, *modules: str) -> bool:
    """Whether an object's class is defined in one of these modules or packages, which need not be imported."""
    # Check the base classes too, to recognize a user's subclass of a library's class.
    prefixes = [f"{kind.__module__}." for kind in type(thing).__mro__]
    return any(prefix.startswith(f"{module}.") for prefix in prefixes for module in modules)


def has_unit(thing: object) -> bool:
    """Whether an object is a quantity, as of astropy or pint."""
    kind = type(thing)
    return hasattr(kind, "to_value") or (hasattr(kind, "magnitude") and hasattr(kind, "units"))


def decode_table(table: Any) -> Any:
    """Return plain records for a table that stores columns in another form, and any other object itself."""
    decoded = _encoded_columns(table)
    if not decoded:
        return table
    columns = {name: decoded.get(name, np.asarray(table)[name]) for name in table.dtype.names}
    fields = [(name, column.dtype, column.shape[1:]) for name, column in columns.items()]
    return np.asarray(np.rec.fromarrays(list(columns.values()), dtype=fields))


def _encoded_columns(table: Any) -> dict[str, NDArray]:
    """Return the columns, except text, that a table decodes when they are accessed, as FITS does with scaled numbers."""
    if not isinstance(table, np.recarray) or type(table).field is np.recarray.field:
        return {}
    stored = np.asarray(table)
    columns = {name: np.asarray(table.field(name)) for name in stored.dtype.names or ()}
    return {
        name: column
        for name, column in columns.items()
        if column.dtype.kind not in "SU" and not np.may_share_memory(column, stored)
    }


def check_unmasked(block: object, dtype: DType, name: str) -> None:
    """Raise TypeError if a block has masked elements, whose mask would be lost."""
    if np.ma.is_masked(block):
        raise TypeError(
            f"{name} gave masked elements, which were not promised; fill them, or say meta=np.ma.empty(0, {str(dtype)!r}). "
            "For a Dask array, pass x.map_blocks(np.ma.asarray)"
        )


def exact(block: NDArray, dtype: DType, name: str) -> NDArray:
    """Convert a block from a user's function or file to the promised dtype, but raise an error if that changes values.

    Floats may be rounded, but not to infinity. Booleans must not become integers, which `~` and indexing treat differently.
    """
    check_unmasked(block, dtype, name)
    if block.dtype == dtype:
        return block
    with np.errstate(all="ignore"):
        # NumPy would warn of the imaginary parts, which are compared below.
        converted = (block.real if block.dtype.kind == "c" and dtype.kind in "iuf" else block).astype(dtype)
    # The declared dtype may be narrower than the block's, as long as the conversion changes no element.
    rounds = dtype.kind in "fc" and (block.dtype.hasobject or np.can_cast(block.dtype, dtype, "same_kind"))
    if rounds:
        is_changed = block.dtype.kind in "iufc" and bool(np.any(np.isinf(converted) & np.isfinite(block)))
    elif block.dtype.kind == "b" and dtype.kind in "iu":
        is_changed = block.size > 0
    else:
        is_changed = not np.can_cast(block.dtype, dtype, "safe") and not np.array_equal(converted, block)
    if is_changed:
        raise TypeError(
            f"{name} gave elements of dtype {block.dtype}, which are not those of the promised dtype {dtype}; "
            f"say dtype={str(block.dtype)!r} (in apply_ufunc: output_dtypes=), or for a file meta=np.empty(0, {str(block.dtype)!r})"
        )
    return converted


# Pickled arrays refer to this name.
declared = exact

# The advice in the error for a block of the wrong shape.
REMEDY = (
    "chunks= says how large blocks are when a function changes that, with np.nan for a length that varies, and "
    "drop_axis= and new_axis= which axes it removes and adds"
)


class ShapeError(ValueError):
    """A block does not have the declared shape."""


def fitting(block: Any, shape: tuple[int, ...], name: str, remedy: str = REMEDY) -> NDArray:
    """Reshape a block that a function returned to the declared shape. Axes of length one may be added or dropped."""
    check_plain(block, f"the result of {name}")
    # A traced function returns a lazy array, which must not be computed.
    block = block if isinstance(block, Array) else np.asanyarray(block)
    if block.shape == shape:
        return block
    shorter, longer = sorted((block.shape, shape), key=len)
    remaining = iter(longer)  # `in` consumes it, so the lengths must appear in order
    if math.prod(shorter) != math.prod(longer) or not all(length in remaining for length in shorter):
        raise ShapeError(
            f"{name} gave an array of shape {block.shape} for a block that should have the shape {shape}; {remedy}"
        )
    return block.reshape(shape)


def takes(function: Any, name: str) -> bool:
    """Whether a function has a parameter of this name."""
    try:
        return name in inspect.signature(function).parameters
    except (TypeError, ValueError):
        return False
