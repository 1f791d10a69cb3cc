"""Type aliases for the whole array package. Names that end in "Like" are arguments, before they are normalized."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, SupportsIndex, TypeAlias

import numpy as np

if TYPE_CHECKING:
    import numpy.typing as npt

    # Any argument that `asarray` can convert. Our arrays and Dask, xarray, Zarr and h5py arrays match because
    # they have an `__array__` method. Unlike NumPy's alias, this one accepts lists of any Python objects.
    ArrayLike: TypeAlias = npt.ArrayLike | Sequence[Any]
    # Any argument that `np.dtype` can convert. Add `| None` where the dtype is optional.
    DTypeLike: TypeAlias = npt.DTypeLike
else:
    # Importing `numpy.typing` would slow down startup, but `typing.get_type_hints` needs both names to exist.
    ArrayLike = DTypeLike = object

# A NumPy array of any shape and dtype.
NDArray: TypeAlias = np.ndarray[Any, Any]
DType: TypeAlias = np.dtype[Any]
# A function of NumPy, of this package or of a user.
Function: TypeAlias = Callable[..., object]

# The lengths of an array's axes, or of the chunks along one axis. Each is an int, or nan while it is unknown. The type
# is `Any`, because `int | float` would force every caller to test for nan. For known lengths, use `tuple[int, ...]`.
Shape: TypeAlias = tuple[Any, ...]
# The lengths of the chunks along each axis.
Chunks: TypeAlias = tuple[Shape, ...]

# One length, or one for each axis.
ShapeLike: TypeAlias = SupportsIndex | Sequence[SupportsIndex]
# One axis or several; negative numbers count from the last. Add `| None` where None means all axes.
AxisLike: TypeAlias = SupportsIndex | Sequence[SupportsIndex]
# The argument `axis=` of functions that work along all axes by default.
Axes: TypeAlias = AxisLike | None
# The chunks along one axis: one length for all, "auto", a size such as "8 MiB", or each chunk's length.
# -1 and None mean the whole axis.
AxisChunksLike: TypeAlias = SupportsIndex | float | str | Iterable[SupportsIndex | float] | None
# The argument `chunks=`: one value for all axes, an entry for each axis, or a mapping from axis index to entry.
ChunksLike: TypeAlias = SupportsIndex | float | str | Iterable[AxisChunksLike] | Mapping[int, AxisChunksLike]

# NumPy's rules for which conversions between dtypes are allowed.
Casting: TypeAlias = Literal["no", "equiv", "safe", "same_kind", "same_value", "unsafe"]

# How a view reads one axis of its input. An int is a fixed index, `(result_axis, start, step)` is a slice,
# and `(result_axis, indices)` is an index array.
ViewAxis: TypeAlias = int | tuple[int, int, int] | tuple[int, NDArray]
# The part of an input axis that each result block reads. None means the whole axis. An int is a result axis, and
# selects the block's own range along that axis. `(result_axis, ranges)` gives an explicit range for each block.
Span: TypeAlias = int | tuple[int, Sequence[tuple[int, int]]] | None
