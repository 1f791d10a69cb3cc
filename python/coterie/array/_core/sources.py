"""Reading from files and other objects that are not NumPy arrays.

Such an object may return a different type than it declares: netCDF4 unpacks and masks elements, but declares the
dtype of the packed ones. A `Reader` returns NumPy arrays of one known dtype, or raises an error.
"""

from __future__ import annotations

import functools
import inspect
import warnings
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie._base.contexts import contextmanager
from coterie._base.remote import with_retries
from coterie.array._core.base import Array
from coterie.array._core.portable import Portable
from coterie.array._core.stored import is_from, is_retried, library_lock, lock_of, with_lock
from coterie.array._core.types import DType, NDArray
from coterie.array._core.zarr_sources import ZarrSource, zarr_source

# The value for a missing element, for each kind of dtype that has one.
_MISSING = {"f": np.nan, "c": np.nan, "M": "NaT", "m": "NaT", "S": b"", "U": ""}
# The attributes that a netCDF variable uses to declare that elements may be missing.
_DECLARES_MISSING = ("_FillValue", "missing_value", "valid_min", "valid_max", "valid_range")


@contextmanager
def holding(lock: Any) -> Iterator[None]:
    """Hold a user's lock during a ``with`` statement. False and None stand for no lock.

    As dask does, this calls `acquire` and `release`: all libraries' locks have them, and subclasses override them.
    """
    if lock and hasattr(lock, "acquire"):
        lock.acquire()
        try:
            yield
        finally:
            lock.release()
    else:
        with lock or nullcontext():
            yield


def check_plain(thing: Any, what: str = "an input", *, may_drop_unit: bool = False) -> None:
    """Raise TypeError for an array whose elements would mean something else in a plain NumPy array; warn if they might.

    `may_drop_unit` is for a program that asks for the conversion, and so may keep track of the unit itself.
    """
    if type(thing) is np.ndarray or isinstance(thing, Array):
        return
    if isinstance(thing, np.ma.MaskedArray):
        thing = np.ma.getdata(thing)
    elif is_from(thing, *borrowed_xarray.LABELED_ARRAYS):
        thing = borrowed_xarray.data_of(getattr(thing, "variable", thing))
    if (loss := _find_loss(thing, may_drop_unit)) is not None:
        kind = f"{type(thing).__module__.partition('.')[0]}.{type(thing).__name__}"
        message = f"{what} is a {kind}, but chunks can only be plain NumPy arrays; {loss.remedy}"
        if loss.is_refused:
            raise TypeError(message)
        warnings.warn(message, RuntimeWarning, stacklevel=1)


class _Loss(NamedTuple):
    """What to use in place of an array that cannot be a chunk, and whether going on would give wrong results."""

    remedy: str
    is_refused: bool = True


def _find_loss(thing: Any, may_drop_unit: bool) -> _Loss | None:
    kind: Any = type(thing)
    has_own_ufuncs = isinstance(thing, np.ndarray) and kind.__array_ufunc__ is not np.ndarray.__array_ufunc__
    if has_own_ufuncs and np.any(getattr(thing, "mask", False)):
        return _Loss("use np.ma.array(np.asarray(x), mask=x.mask)")
    if has_unit(thing):
        remedy = "use the numbers in a unit of your choice: x.to_value(unit), or with pint x.m_as(unit)"
        unit = getattr(thing, "unit", getattr(thing, "units", None))
        return None if str(unit) in ("", "dimensionless") else _Loss(remedy, not may_drop_unit)
    if hasattr(kind, "nnz"):
        return _Loss("make each chunk dense, by toarray() or todense(), or keep the array in dask.array")
    if is_from(thing, "astropy.nddata") and np.any(getattr(thing, "mask", False)):
        return _Loss("use np.asanyarray(x), which keeps the mask, or x.data")
    if has_own_ufuncs:
        return _Loss("use np.asarray(x) if the numbers mean the same without the subclass", is_refused=False)
    return _Loss("use one column at a time, as in x['name']") if _encoded_columns(thing) else None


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


class MisdeclaredError(TypeError, ValueError):
    """A chunk from Dask has a mask, a dtype or a shape that was not declared."""

    is_masked = False


def check_unmasked(block: object, dtype: DType, name: str) -> None:
    """Raise TypeError if a block has masked elements, whose mask would be lost."""
    if np.ma.is_masked(block):
        raise TypeError(
            f"{name} gave masked elements, which were not promised; fill them, or say meta=np.ma.empty(0, {str(dtype)!r}). "
            "For a Dask array, pass x.map_blocks(np.ma.asarray)"
        )


def exact(block: NDArray, dtype: DType, name: str) -> NDArray:
    """Convert a block from a user's function or file to the promised dtype, but raise an error if that changes values.

    Floats may be rounded.
    """
    check_unmasked(block, dtype, name)
    if block.dtype == dtype:
        return block
    with np.errstate(all="ignore"):
        converted = block.astype(dtype)
    # The declared dtype may be narrower than the block's, as long as the conversion changes no element.
    rounds = dtype.kind in "fc" and (block.dtype.hasobject or np.can_cast(block.dtype, dtype, "same_kind"))
    if not rounds and not np.can_cast(block.dtype, dtype, "safe") and not np.array_equal(converted, block):
        raise TypeError(
            f"{name} gave elements of dtype {block.dtype}, which are not those of the promised dtype {dtype}; "
            f"say dtype={str(block.dtype)!r} (in apply_ufunc: output_dtypes=), or for a file meta=np.empty(0, {str(block.dtype)!r})"
        )
    return converted


def declared(block: NDArray, dtype: DType, name: str) -> NDArray:
    """Like `exact`, for a dtype that a user has declared: a conversion of numbers or booleans warns."""
    converted = exact(block, dtype, name)
    if block.dtype.kind in "biufc" and block.size and not np.can_cast(block.dtype, dtype, "equiv"):
        mismatch = f"{name} gave elements of dtype {block.dtype}, but {dtype} was declared"
        remedy = f"say dtype={str(block.dtype)!r}, or convert the result in the function"
        warnings.warn(f"{mismatch}, so they are converted; {remedy}", RuntimeWarning, stacklevel=1)
    return converted


# The advice in the error for a block of the wrong shape.
REMEDY = (
    "chunks= says how large blocks are when a function changes that, and drop_axis= and new_axis= which axes it "
    "removes and adds"
)


class ShapeError(ValueError):
    """A block does not have the declared shape."""

    block: NDArray

    def __reduce__(self) -> tuple[object, ...]:
        return ValueError, self.args  # a worker does not send the block


def fitting(block: Any, shape: tuple[int, ...], name: str, remedy: str = REMEDY) -> NDArray:
    """Reshape a block that a function returned to the declared shape. Only axes of length one may differ."""
    check_plain(block, f"the result of {name}", may_drop_unit=True)
    # A traced function returns a lazy array, which must not be computed.
    block = block if isinstance(block, Array) else np.asanyarray(block)
    if block.shape == shape:
        return block
    if [length for length in block.shape if length != 1] != [length for length in shape if length != 1]:
        error = ShapeError(
            f"{name} gave an array of shape {block.shape} for a block that should have the shape {shape}; {remedy}"
        )
        error.block = block
        raise error
    return block.reshape(shape)


def takes(function: Any, name: str) -> bool:
    """Whether a function has a parameter of this name."""
    try:
        return name in inspect.signature(function).parameters
    except (TypeError, ValueError):
        return False


def dtype_of(source: Any) -> DType:
    """Return the dtype of the elements that reading from an object gives.

    This differs from the declared dtype only for netCDF4's variables. An empty slice shows it without reading the file.
    """
    # netCDF4 gives `str` as the dtype of strings of any length, which it reads as objects.
    declared = np.dtype(source.dtype) if source.dtype is not str else np.dtype(object)
    if not hasattr(source, "set_auto_maskandscale"):
        return declared
    if getattr(source, "chartostring", False) and hasattr(source, "_Encoding") and declared.kind == "S":
        raise ValueError(
            "the variable gives strings, which have one axis less than its characters; "
            "call variable.set_auto_chartostring(False) to read characters"
        )
    with lock_of(source):
        empty = source[(slice(0, 0),) * len(source.shape)]
    actual = np.dtype(getattr(empty, "dtype", declared))
    may_miss = isinstance(empty, np.ma.MaskedArray) and any(
        hasattr(source, name) for name in _DECLARES_MISSING
    )
    # A missing integer becomes nan. float32 can hold every 16-bit integer, and float64 every 32-bit integer.
    return np.result_type(actual, np.float32) if may_miss and actual.kind in "iu" else actual


@dataclass(eq=False)
class Reader:
    """Reads parts of `source`, an object with a shape and elements, as NumPy arrays of one dtype."""

    source: Any
    dtype: DType
    #: The lock that a thread holds while it reads. True stands for the lock that all files share.
    lock: object
    #: The function that reads a part, called as ``getitem(source, slices)``. If it has the parameters
    #: `asarray` and `lock`, both are passed, and the function acquires the lock itself.
    getitem: Callable[..., Any] | None
    #: If False, a part that is not a NumPy array is refused. Otherwise it is converted.
    asarray: bool | None

    def __post_init__(self) -> None:
        self._is_retried = is_retried(self.source)
        self._zarr: ZarrSource | None = zarr_source(self.source) if self.getitem is None else None
        has_settings = self.lock or self.asarray is False
        #: Whether a read needs no lock and calls no function of the user, because it only decodes a Zarr array.
        self.is_direct = self._zarr is not None and self._zarr.is_elementwise and not has_settings

    def __reduce__(self) -> tuple[object, ...]:
        return Reader, (Portable(self.source), self.dtype, Portable(self.lock), self.getitem, self.asarray)

    def __call__(self, region: tuple[tuple[int, int], ...]) -> NDArray:
        """Read a region, which has a start and an end along each axis."""
        if self._is_retried:
            return with_retries(functools.partial(self._read, region), self._name)
        return self._read(region)

    def _read(self, region: tuple[tuple[int, int], ...]) -> NDArray:
        zarr = self._zarr if self._zarr is not None and self._zarr.is_current() else None
        block = zarr.read(region) if zarr and self.is_direct else self._index(zarr, region)
        shape = tuple([end - start for start, end in region])
        if block.shape != shape:
            raise ValueError(
                f"reading {self._name} gave an array of shape {block.shape} for a part of shape {shape}"
            )
        if type(block) is np.ndarray and block.dtype == self.dtype:
            return block
        if np.any(missing := np.ma.getmask(block)):
            return self._filled(np.asarray(block), missing)
        return exact(np.asarray(block), self.dtype, f"reading {self._name}")

    def _index(self, zarr: ZarrSource | None, region: tuple[tuple[int, int], ...]) -> NDArray:
        """Index the source, while holding the locks."""
        part = tuple(slice(start, end) for start, end in region)
        lock = library_lock if self.lock is True else self.lock
        more = {}
        if self.getitem is not None and takes(self.getitem, "asarray") and takes(self.getitem, "lock"):
            # `getitem` acquires the lock itself, and could wait forever if this thread held it already.
            more = {"asarray": self.asarray is not False, "lock": lock}
            lock = None
        if self.getitem is None:
            source, own = with_lock(self.source) if zarr is None else (zarr.stand_in, nullcontext())
        else:
            source = self.source
            own = lock_of(source)
        with holding(lock), own:  # the user's lock, and then the one that the source's library needs
            block = source[part] if self.getitem is None else self.getitem(source, part, **more)
            if self.asarray is False and not isinstance(block, np.ndarray):
                raise TypeError(
                    f"reading {self._name} gives {type(block).__name__}, and chunks can only be NumPy arrays; "
                    "leave out asarray=False to convert them"
                )
            check_plain(block, f"a part of {self._name}", may_drop_unit=True)
            # Hold the locks during the conversion, because a lazy object does not read its file until now.
            return block if isinstance(block, np.ndarray) else np.asarray(block)

    @property
    def _name(self) -> str:
        return f"{type(self.source).__module__}.{type(self.source).__qualname__}"

    def _filled(self, block: NDArray, missing: NDArray | np.bool_) -> NDArray:
        """Return the elements with the missing ones replaced by nan, NaT or empty text."""
        if self.dtype.kind not in _MISSING:
            raise ValueError(
                f"elements of {self._name} are missing, which {self.dtype} cannot express; pass from_array() the "
                "argument meta=np.empty(0, float) to get nan for them, or call variable.set_auto_mask(False) to "
                "get the numbers that are stored"
            )
        filled = block.astype(self.dtype)
        # Refuse integers above 2**53, because even float64 cannot represent all of them exactly.
        if block.dtype.kind in "iu" and np.any(np.abs(filled[~missing]) > 2**53):
            raise ValueError(
                f"{self._name} has missing elements and integers beyond 2**53, which {self.dtype} cannot both "
                "express; call variable.set_auto_mask(False) to get the numbers that are stored"
            )
        filled[missing] = _MISSING[self.dtype.kind]
        return filled
