"""The name `Array` for the modules that its methods call, and the types in the signatures of those methods."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from typing import TYPE_CHECKING, Any, Protocol, SupportsIndex, TypeAlias, TypedDict

import numpy as np

from coterie.array._core.state import BaseArray
from coterie.array._core.types import ArrayLike, NDArray

# The class binds many routines as its methods, so they are loaded before it exists. They still need the name at run
# time, for `isinstance()` and `typing.get_type_hints`. Its base class serves, because it has no other subclass.
if TYPE_CHECKING:
    from coterie.array._array import Array as Array  # noqa: PLC0414 - the form that exports it
else:
    Array = BaseArray

Out: TypeAlias = Array | NDArray | None
SplitEvery: TypeAlias = SupportsIndex | Mapping[int, int] | None


class Chunked(Protocol):
    """An array of Dask, Zarr or a similar library."""

    @property
    def chunks(self) -> tuple[Any, ...]:
        """The lengths of the chunks."""

    def __array__(self) -> Any: ...


# The operands with which an operator returns an `Array`. The objects of xarray and pandas decide the result themselves.
Operand: TypeAlias = Array | NDArray | Chunked | np.generic | complex | Sequence[Any] | date | timedelta


class Options(TypedDict, total=False):
    """The optional keyword arguments of reductions in NumPy and dask.

    A reduction raises an error for an option that the NumPy function of the same name lacks.
    """

    out: Out
    """An array that the result is written to, and that is returned."""
    where: ArrayLike | None
    """A mask of the elements to reduce."""
    initial: object
    """The value that the reduction starts with."""
    mean: ArrayLike | None
    """The mean, computed with ``keepdims=True``, if it is known already."""
    split_every: SplitEvery
    """How dask combines the results of chunks. It has no effect here."""


class Points(Protocol):
    """The value of `Array.vindex`."""

    def __getitem__(self, key: object) -> Array: ...


class Blocks(Protocol):
    """The value of `Array.blocks`."""

    #: The number of chunks along each axis, and in total.
    shape: tuple[int, ...]
    size: int

    def __getitem__(self, key: object) -> Array: ...

    def ravel(self) -> list[Array]:
        """Return each chunk as an array, in C order."""
