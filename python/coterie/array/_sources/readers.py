"""Reading from files and other objects that are not NumPy arrays.

Such an object may return a different type than it declares: netCDF4 unpacks and masks elements, but declares the
dtype of the packed ones. A `Reader` returns NumPy arrays of one known dtype, or raises an error.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from coterie._base.contexts import contextmanager
from coterie._base.remote import with_retries
from coterie.array._core.masks import MASKED
from coterie.array._core.types import DType, NDArray
from coterie.array._core.validation import check_plain, exact, takes
from coterie.array._sources.portable import Portable
from coterie.array._sources.stored import is_retried, library_lock, lock_of, with_lock
from coterie.array._sources.zarr_sources import ZarrSource, zarr_source

#: What a missing element becomes. With None, it raises an error.
Missing = Literal["mask", "nan"] | None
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


def dtype_of(source: Any, missing: Missing = None) -> DType:
    """Return the dtype of the elements that reading from an object gives.

    This differs from the declared dtype only for netCDF4's variables. An empty slice shows it without reading the file.
    """
    # netCDF4 gives `str` as the dtype of strings of any length, which it reads as objects.
    declared = np.dtype(source.dtype) if source.dtype is not str else np.dtype(object)
    if not hasattr(source, "set_auto_maskandscale"):
        return _with_nan(declared) if missing == "nan" and isinstance(source, np.ma.MaskedArray) else declared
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
    return _with_nan(actual) if may_miss and missing == "nan" else actual


def _with_nan(dtype: DType) -> DType:
    # float32 can hold every 16-bit integer, and float64 every 32-bit integer.
    return np.result_type(dtype, np.float32) if dtype.kind in "iu" else dtype


def fill_value_in(source: Any) -> object:
    """Return the number that stands for a missing element in a netCDF variable, or None for the default."""
    values = (getattr(source, name, None) for name in ("missing_value", "_FillValue"))
    return next((value for value in values if isinstance(value, np.number)), None)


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
    #: With "mask", `dtype` is that of records with an element and its mask. Older pickles rely on the default.
    missing: Missing = "nan"

    def __post_init__(self) -> None:
        self._is_retried = is_retried(self.source)
        self._zarr: ZarrSource | None = zarr_source(self.source) if self.getitem is None else None
        has_settings = self.lock or self.asarray is False or self.missing == "mask"
        #: Whether a read needs no lock and calls no function of the user, because it only decodes a Zarr array.
        self.is_direct = self._zarr is not None and self._zarr.is_elementwise and not has_settings

    def __reduce__(self) -> tuple[object, ...]:
        settings = Portable(self.lock), self.getitem, self.asarray, self.missing
        return Reader, (Portable(self.source), self.dtype, *settings)

    def __call__(self, region: tuple[tuple[int, int], ...]) -> NDArray:
        """Read a region, which has a start and an end along each axis."""
        if self._is_retried:
            return with_retries(functools.partial(self._read, region), self._name)
        return self._read(region)

    def _read(self, region: tuple[tuple[int, int], ...]) -> NDArray:
        zarr = self._zarr if self._zarr is not None and self._zarr.is_current() else None
        try:
            block = zarr.read(region) if zarr and self.is_direct else self._index(zarr, region)
        except ExceptionGroup as group:
            # zarr groups the errors of the requests for a shard's ranges.
            if zarr and type(first := group.exceptions[0]) is OSError:
                raise first from first.__cause__
            raise
        shape = tuple([end - start for start, end in region])
        if block.shape != shape:
            raise ValueError(
                f"reading {self._name} gave an array of shape {block.shape} for a part of shape {shape}"
            )
        if type(block) is np.ndarray and block.dtype == self.dtype:
            return block
        if self.missing == "mask":
            records = np.empty(shape, self.dtype)
            records[MASKED[1]] = np.ma.getmaskarray(block)
            # The constant `masked` is a float, whatever the variable holds.
            data = np.zeros((), self.dtype[0]) if block is np.ma.masked else np.asarray(block)
            records[MASKED[0]] = exact(data, self.dtype[0], f"reading {self._name}")
            return records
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
            check_plain(block, f"a part of {self._name}")
            # Hold the locks during the conversion, because a lazy object does not read its file until now.
            return block if isinstance(block, np.ndarray) else np.asarray(block)

    @property
    def _name(self) -> str:
        return f"{type(self.source).__module__}.{type(self.source).__qualname__}"

    def _filled(self, block: NDArray, missing: NDArray | np.bool_) -> NDArray:
        """Return the elements with the missing ones replaced by nan, NaT or empty text."""
        # netCDF4 also masks the padding of text, which is no missing value.
        if self.missing is None and self.dtype.kind not in "SU":
            raise ValueError(
                f'elements of {self._name} are missing; use da.from_array(x, missing="mask") for a masked array, as in '
                'Dask, or missing="nan" to get nan for them'
            )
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
