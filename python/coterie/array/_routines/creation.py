"""Creating arrays: filled, from ranges, and from NumPy arrays, files and other sources."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypedDict, Unpack, overload

import numpy as np

from coterie._coterie import ArrayNode
from coterie.array._core import calls, chunking
from coterie.array._core.base import Array, from_node, has_only_scalars, known_shape, map_arrays, with_chunks
from coterie.array._core.masks import has_mask
from coterie.array._core.memory import from_numpy, snapshot
from coterie.array._core.ownership import unlabeled
from coterie.array._core.types import ArrayLike, ChunksLike, DType, DTypeLike, NDArray, ShapeLike
from coterie.array._core.validation import check_plain, decode_table
from coterie.array._routines import elementwise, shapes
from coterie.array._routines.arguments import as_shape
from coterie.array._runtime import foreign
from coterie.array._runtime.dispatch import like
from coterie.array._sources.reading import from_source, is_source

__all__ = [
    "arange", "array", "asanyarray", "asarray", "empty", "empty_like", "eye", "from_array", "fromfunction",
    "full", "full_like", "indices", "linspace", "meshgrid", "ones", "ones_like", "tri", "zeros",
    "zeros_like",
]  # fmt: skip


class Layout(TypedDict, total=False):
    """NumPy's arguments for how and where an array is stored. They do not affect its elements."""

    order: str | None
    device: str | None
    like: object


class Named(Layout, total=False):
    """The layout arguments, and the arguments that only dask has."""

    name: object
    meta: object


class Similar(Named, total=False):
    """The arguments of `ones_like` and similar functions."""

    subok: bool


def check(function: str, kind: type, given: Mapping[str, object]) -> None:
    """Refuse arguments that a function does not have, or that ask for anything but NumPy arrays in memory."""
    for name, value in given.items():
        if name not in kind.__annotations__:
            raise TypeError(f"{function}() got an unexpected keyword argument {name!r}")
        if name == "order" and value not in (None, *"CFAK"):
            raise ValueError(f"order must be one of 'C', 'F', 'A', or 'K' (got {value!r})")
        if name == "device" and value not in (None, "cpu"):
            raise ValueError(f"the device {value!r} is not supported; only 'cpu' is")
        if name in ("like", "meta") and not isinstance(value, Array | np.ndarray | np.generic | None):
            raise TypeError(f"{name}= must be a NumPy or a chunked array, not {type(value).__name__}")


def _shape(shape: ShapeLike | None) -> tuple[int, ...]:
    # Refuse a chunked array, because reading the lengths from it would start one computation for each length.
    if isinstance(shape, Array):
        raise TypeError("the shape must be numbers, not a chunked array; call shape.compute() first")
    lengths = as_shape(shape)
    if lengths and min(lengths) < 0:
        raise ValueError(f"negative dimensions are not allowed: {lengths}")
    return tuple(map(int, lengths))


def full(
    shape: ShapeLike,
    fill_value: object,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike = "auto",
    **layout: Unpack[Named],
) -> Array:
    """Return an array filled with one value, as :func:`numpy.full` does.

    >>> da.full((2, 2), 7, chunks=1).compute()
    array([[7, 7],
           [7, 7]])
    """
    check("full", Named, layout)
    lengths = _shape(shape)
    check_plain(fill_value)
    if np.ma.is_masked(fill_value):
        raise TypeError("fill_value cannot be masked; use da.ma.masked_array(da.zeros(shape), mask=True)")
    value = np.array(fill_value, dtype)
    if value.ndim:
        raise ValueError(f"fill_value must be scalar, not an array of shape {value.shape}")
    normalized = chunking.normalize(chunks, lengths, value.dtype)
    if value.dtype.hasobject:
        return from_numpy(np.full(lengths, fill_value, value.dtype), normalized)
    # Only one element is stored, whatever the shape is.
    return from_node(ArrayNode.memory(value).broadcast(list(lengths)), normalized, value.dtype)


def ones(
    shape: ShapeLike, dtype: DTypeLike = float, chunks: ChunksLike = "auto", **layout: Unpack[Named]
) -> Array:
    """Return an array of ones, as :func:`numpy.ones` does.

    >>> da.ones((1000, 1000), chunks=(100, 100)).sum().compute()
    np.float64(1000000.0)
    """
    check("ones", Named, layout)
    return full(shape, 1, dtype or float, chunks)


def zeros(
    shape: ShapeLike, dtype: DTypeLike = float, chunks: ChunksLike = "auto", **layout: Unpack[Named]
) -> Array:
    """Return an array of zeros, as :func:`numpy.zeros` does.

    >>> da.zeros(3).compute()
    array([0., 0., 0.])
    """
    check("zeros", Named, layout)
    return full(shape, np.zeros((), dtype or float), dtype or float, chunks)


def empty(
    shape: ShapeLike, dtype: DTypeLike = float, chunks: ChunksLike = "auto", **layout: Unpack[Named]
) -> Array:
    """Return an array with arbitrary elements, as :func:`numpy.empty` does; here they are zeros.

    >>> da.empty((2, 3)).shape
    (2, 3)
    """
    check("empty", Named, layout)
    return zeros(shape, dtype, chunks)


def _like(
    a: ArrayLike, value: object, dtype: DTypeLike | None, chunks: ChunksLike | None, shape: ShapeLike | None
) -> Array:
    a = elementwise.asarray(a)
    lengths = known_shape(a) if shape is None else _shape(shape)
    same = chunks is None and lengths == a.shape
    return full(lengths, value, dtype or a.dtype, a.chunks if same else chunks or "auto")


@like(np.full_like)
def full_like(
    a: ArrayLike,
    fill_value: object,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike | None = None,
    shape: ShapeLike | None = None,
    **layout: Unpack[Similar],
) -> Array:
    """Return an array of one value, with the shape, dtype and chunks of another array.

    >>> da.full_like(da.arange(3), 5).compute()
    array([5, 5, 5])
    """
    check("full_like", Similar, layout)
    return _like(a, fill_value, dtype, chunks, shape)


@like(np.ones_like)
def ones_like(
    a: ArrayLike,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike | None = None,
    shape: ShapeLike | None = None,
    **layout: Unpack[Similar],
) -> Array:
    """Return an array of ones, with the shape, dtype and chunks of another array.

    >>> da.ones_like(da.arange(3)).compute()
    array([1, 1, 1])
    """
    check("ones_like", Similar, layout)
    return _like(a, 1, dtype, chunks, shape)


@like(np.zeros_like)
def zeros_like(
    a: ArrayLike,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike | None = None,
    shape: ShapeLike | None = None,
    **layout: Unpack[Similar],
) -> Array:
    """Return an array of zeros, with the shape, dtype and chunks of another array.

    >>> da.zeros_like(da.arange(3)).compute()
    array([0, 0, 0])
    """
    check("zeros_like", Similar, layout)
    a = elementwise.asarray(a)
    # The zero of a string dtype is the empty string, whereas the number 0 would become "0".
    return _like(a, np.zeros((), dtype or a.dtype), dtype, chunks, shape)


@like(np.empty_like)
def empty_like(
    a: ArrayLike,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike | None = None,
    shape: ShapeLike | None = None,
    **layout: Unpack[Similar],
) -> Array:
    """Return an array with arbitrary elements, with the shape, dtype and chunks of another array.

    >>> da.empty_like(da.ones((2, 3))).shape
    (2, 3)
    """
    check("empty_like", Similar, layout)
    return _like(a, 0, dtype, chunks, shape)


def _count(length: int, chunks: ChunksLike, dtype: DTypeLike = np.int64) -> Array:
    """Return the integers from 0 to ``length - 1``. `dtype` only determines the size of "auto" chunks."""
    normalized = chunking.normalize(chunks, (length,), np.dtype(dtype))
    return from_node(ArrayNode.count([length]), normalized, np.int64)


def arange(
    start: Any = None,
    stop: Any = None,
    step: Any = 1,
    *,
    chunks: ChunksLike = "auto",
    dtype: DTypeLike | None = None,
    **layout: Unpack[Layout],
) -> Array:
    """Return evenly spaced values, as :func:`numpy.arange` does.

    >>> da.arange(2, 10, 3).compute()
    array([2, 5, 8])
    """
    check("arange", Layout, layout)
    if start is None and stop is None:
        raise TypeError("arange() requires stop to be specified.")
    if stop is None:
        start, stop = 0, start
    start = 0 if start is None else start
    step = 1 if step is None else step
    start, stop, step = _with_time_unit(dtype, start, stop, step)
    if isinstance(start, np.datetime64) and not isinstance(stop, (np.datetime64, str)):
        stop = start + stop  # as in NumPy, `stop` is then a duration
    # Let NumPy choose the dtype. Ask it for the empty ranges `[start, start)` and `[stop, stop)`, which use no memory.
    kind = np.result_type(*(np.arange(*(one, one, step), dtype=dtype).dtype for one in (start, stop)))
    if kind.kind in "mM":
        return _dates(start, stop, step, kind, chunks)
    if step == 0:
        raise ZeroDivisionError("the step of arange() is 0")
    if kind.kind == "b" or (stop - start if kind.kind == "f" else 1) / step == 0:
        # Let NumPy build the array: it has at most two booleans, or one number if the step is infinite.
        return from_numpy(np.arange(start, stop, step, dtype=kind), chunks)
    length = max(math.ceil((stop - start) / step), 0)
    if kind.kind in "iu":
        # This raises NumPy's error for integers that do not fit the dtype.
        np.array([start, start + step][:length], kind)
    # As in NumPy, the step is the difference between the first two values, after they are rounded to the dtype.
    exact = np.dtype(np.float32) if kind == np.float16 else kind
    first, second = (np.asarray(value).astype(kind).astype(exact) for value in (start, start + step))
    values = elementwise.astype(_count(length, chunks, kind), exact)
    difference = np.subtract(second, first)  # `np.subtract` wraps silently, whereas `-` on scalars would warn
    if difference != 1:
        values = values * difference
    if first != 0:
        values = values + first
    return elementwise.astype(values, kind)


def _with_time_unit(dtype: DTypeLike | None, *bounds: Any) -> tuple[Any, ...]:
    """Give integer bounds the time unit of the other arguments, because NumPy deprecates time spans without a unit."""
    kinds: list[DType] = [np.dtype(dtype)] if dtype is not None and np.dtype(dtype).kind in "mM" else []
    if not kinds or calls.is_open(kinds[0]):
        dated = (np.datetime64(one) if kinds and isinstance(one, str) else one for one in bounds)
        kinds = [one.dtype for one in dated if isinstance(one, (np.datetime64, np.timedelta64))]
    if not kinds:
        return bounds
    unit = np.datetime_data(np.result_type(*(kind.str.replace("m8", "M8") for kind in kinds)))
    is_date = dtype is not None and np.dtype(dtype).kind == "M" and isinstance(bounds[0], (int, np.integer))
    scalars: Any = (np.datetime64 if is_date else np.timedelta64,) * 2 + (np.timedelta64,)
    return tuple(
        scalar(int(one), unit) if np.asarray(one).dtype.kind in "iu" else one
        for scalar, one in zip(scalars, bounds, strict=True)
    )


def _dates(start: object, stop: object, step: object, kind: DType, chunks: ChunksLike) -> Array:
    """Return evenly spaced dates or times, which the engine computes as integers in their time unit."""
    lengths = np.dtype(kind.str.replace("M8", "m8"))
    first, last = (int(np.asarray(one, kind).astype(np.int64)) for one in (start, stop))
    every = int(np.asarray(step, lengths).astype(np.int64))
    return elementwise.astype(arange(first, last, every, chunks=chunks, dtype=np.int64), kind)


@overload
def linspace(
    start: Any,
    stop: Any,
    num: int = 50,
    endpoint: bool = True,
    retstep: Literal[False] = False,
    chunks: ChunksLike = "auto",
    dtype: DTypeLike | None = None,
    **layout: Unpack[Layout],
) -> Array: ...
@overload
def linspace(
    start: Any,
    stop: Any,
    num: int = 50,
    endpoint: bool = True,
    retstep: bool = False,
    chunks: ChunksLike = "auto",
    dtype: DTypeLike | None = None,
    **layout: Unpack[Layout],
) -> Any: ...
def linspace(
    start: Any,
    stop: Any,
    num: int = 50,
    endpoint: bool = True,
    retstep: bool = False,
    chunks: ChunksLike = "auto",
    dtype: DTypeLike | None = None,
    **layout: Unpack[Layout],
) -> Any:
    """Return `num` evenly spaced values, as :func:`numpy.linspace` does.

    >>> da.linspace(0, 1, 5).compute()
    array([0.  , 0.25, 0.5 , 0.75, 1.  ])
    """
    check("linspace", Layout, layout)
    num = int(num)
    if num < 0:
        raise ValueError(f"Number of samples, {num}, must be non-negative.")
    if np.ndim(start) or np.ndim(stop):
        raise TypeError("start and stop of linspace() must be numbers, not arrays")
    check_plain(start)
    check_plain(stop)
    # Like NumPy, compute in the common dtype of both ends (Python numbers are weakly typed), and convert afterwards.
    exact = np.result_type(start, stop)
    exact = exact if exact.kind in "fc" else np.dtype(float)
    start, stop = (exact.type(one) for one in (start, stop))
    kind = exact if dtype is None else np.dtype(dtype)
    gaps = num - 1 if endpoint else num
    # Between equal infinities, the result depends on NumPy's version.
    span = np.linspace(start, stop, 2, retstep=True)[1] if start == stop else stop - start
    step = span / gaps if gaps > 0 else math.nan
    indices = _count(num, chunks, kind)
    values = elementwise.astype(indices, exact)
    if gaps > 0 and step == 0:  # the step has underflowed, so divide the indices instead
        values = values / gaps * span + start
    else:
        values = values * (step if gaps > 0 else span) + start
    if endpoint and num > 1:
        # Rounding may miss `stop`, so the last element is set to it, as in NumPy.
        values = elementwise.where(indices == num - 1, stop, values)
    if kind.kind in "iu":
        # Round down, as NumPy does. `astype` alone would round negative numbers up.
        values = elementwise.apply(np.floor, values)
    values = elementwise.astype(values, kind)
    return (values, step) if retstep else values


def eye(
    N: int,  # noqa: N803 - NumPy's own names
    chunks: ChunksLike = "auto",
    M: int | None = None,  # noqa: N803
    k: int = 0,
    dtype: DTypeLike = float,
    **layout: Unpack[Layout],
) -> Array:
    """Return a matrix with ones on a diagonal and zeros elsewhere, as :func:`numpy.eye` does.

    >>> da.eye(3, k=1, dtype=int).compute()
    array([[0, 1, 0],
           [0, 0, 1],
           [0, 0, 0]])
    """
    check("eye", Layout, layout)
    if np.dtype(dtype).kind in "SU":
        # Converting booleans to a string dtype would give "True" and "False".
        ones = np.ones((), dtype)
        zeros = np.zeros((), dtype)
        return elementwise.where(_ordered(np.equal, N, M, k, bool, chunks), ones, zeros)
    return _ordered(np.equal, N, M, k, dtype, chunks)


def tri(
    N: int,  # noqa: N803 - NumPy's own names
    M: int | None = None,  # noqa: N803
    k: int = 0,
    dtype: DTypeLike = float,
    chunks: ChunksLike = "auto",
    **layout: Unpack[Layout],
) -> Array:
    """Return a matrix with ones on and below a diagonal and zeros above, as :func:`numpy.tri` does.

    >>> da.tri(3, dtype=int).compute()
    array([[1, 0, 0],
           [1, 1, 0],
           [1, 1, 1]])
    """
    check("tri", Layout, layout)
    return _ordered(np.less_equal, N, M, k, dtype, chunks)


def _ordered(
    compare: np.ufunc, rows: int, columns: int | None, k: int, dtype: DTypeLike, chunks: ChunksLike
) -> Array:
    """Return the matrix whose elements are ``compare(column, row + k)``."""
    shape = (int(rows), int(rows if columns is None else columns))
    normalized = chunking.normalize(chunks, shape, np.dtype(dtype))
    row = _count(shape[0], -1)
    column = _count(shape[1], -1)
    # Clamp `k` to the size of the matrix. This changes no element, and keeps a huge `k` from overflowing.
    mask = elementwise.apply(compare, column[None, :], row[:, None] + min(max(int(k), -shape[0]), shape[1]))
    return with_chunks(elementwise.astype(mask, dtype), normalized)


def indices(dimensions: Sequence[int], dtype: DTypeLike = int, chunks: ChunksLike = "auto") -> Array:
    """Return the index of each element along each axis, as :func:`numpy.indices` does.

    >>> da.indices((2, 2)).compute().tolist()
    [[[0, 0], [1, 1]], [[0, 1], [0, 1]]]
    """
    shape = _shape(dimensions)
    normalized = chunking.normalize(chunks, shape, np.dtype(dtype))
    grids = meshgrid(*(_count(sum(parts), (parts,)) for parts in normalized), indexing="ij")
    return elementwise.astype(shapes.stack(grids), dtype) if grids else empty((0,), dtype)


@like(np.meshgrid)
def meshgrid(
    *xi: ArrayLike,
    sparse: bool = False,
    indexing: str = "xy",
    copy: bool = True,  # noqa: ARG001 - NumPy's parameter
) -> tuple[Array, ...]:
    """Return the coordinate arrays of a grid, as :func:`numpy.meshgrid` does.

    >>> x, y = da.meshgrid([1, 2], [10, 20, 30])
    >>> (x + y).compute()
    array([[11, 12],
           [21, 22],
           [31, 32]])
    """
    if indexing not in ("xy", "ij"):
        raise ValueError(f"`indexing` must be 'xy' or 'ij', and not {indexing!r}")
    arrays = [shapes.ravel(x) for x in xi]
    order = list(range(len(arrays)))
    if indexing == "xy" and len(arrays) > 1:
        # The first coordinate, x, runs along the columns.
        order[:2] = [1, 0]
    keys = [tuple(slice(None) if axis == own else None for axis in range(len(arrays))) for own in order]
    placed = [array[key] for array, key in zip(arrays, keys, strict=True)]
    if sparse or not arrays:
        return tuple(placed)
    shape = elementwise.shape_of(placed)
    chunks = elementwise.chunks_of(placed, shape)
    return tuple(shapes.broadcast_to(array, shape, chunks) for array in placed)


def fromfunction(
    func: Callable[..., object],
    chunks: ChunksLike = "auto",
    shape: ShapeLike | None = None,
    dtype: DTypeLike | None = None,
    **kwargs: object,
) -> Array:
    """Call a function with the indices of all elements, as :func:`numpy.fromfunction` does.

    >>> da.fromfunction(lambda i, j: 10 * i + j, shape=(2, 3), chunks=2).compute()
    array([[ 0.,  1.,  2.],
           [10., 11., 12.]])
    """
    return elementwise.asarray(func(*indices(_shape(shape), dtype or float, chunks), **kwargs))


def from_array(
    x: Any,
    chunks: ChunksLike = "auto",
    name: object = None,  # noqa: ARG001 - dask's parameter
    lock: object = False,
    asarray: bool | None = None,
    fancy: bool = True,  # noqa: ARG001 - dask's parameter; only slices are read
    getitem: Callable[..., object] | None = None,
    meta: object = None,
    inline_array: bool = False,  # noqa: ARG001 - dask's parameter
    copy: bool | None = None,
    *,
    missing: Literal["mask", "nan"] | None = None,
) -> Array:
    """Create an array from a NumPy array, or from another object with a shape, a dtype and elements.

    The object may be a variable of an HDF5, Zarr or netCDF file, or a pandas or xarray object.

    Parameters
    ----------
    x : array_like
        The source of the elements. Memory is copied, so later changes to it have no effect. From any other
        source, only the parts that are needed are read.
    chunks : int, str, tuple or dict, default "auto"
        How the array is divided. Files are read in their own stored chunks; other sources are read in the chunks given
        here.
    lock : bool or lock, default False
        A lock that a thread has to hold while it reads `x`. True stands for one lock that all such sources share.
        HDF5 and netCDF files are always read by one thread at a time, because the libraries
        behind them are not thread-safe.
    asarray : bool, optional
        Whether to convert the parts of `x` to NumPy arrays. With False, a part of another type raises an error.
    getitem : callable, optional
        A function that reads a part of `x`, called as ``getitem(x, slices)``.
    meta : numpy.ndarray, optional
        An array, which may be empty, with the dtype that reading `x` gives, if that is not ``x.dtype``.
    copy : bool, optional
        Whether to copy memory. By default, it is copied unless it is a mapped file or its owner is read-only. With
        False, later changes to `x` affect the result.
    missing : {"mask", "nan"}, optional
        What the missing elements of a netCDF variable become: masked, as in Dask, or nan. For nan, integers become
        floats if the variable declares a missing value or a valid range. By default, reading one raises `ValueError`.

    Notes
    -----
    Small neighboring chunks of a file are read together, even if only some are needed: up to 1 MiB, or up to 8 MiB
    within one chunk of the array. An array of Python objects is computed whole; it is one chunk by default, and other
    ``"auto"`` chunks raise an error.

    A FITS table with scaled or boolean columns is loaded at once, to decode them.

    Coterie cannot tell whether a remote file changes if you have opened it yourself, as for HDF5. The file objects
    of s3fs check that, but those for web servers do not.

    Examples
    --------
    >>> import numpy as np
    >>> da.from_array(np.arange(6), chunks=2).sum().compute()
    np.int64(15)
    """
    if isinstance(x, Array):
        raise ValueError("x is already a chunked array; use x.rechunk() to change its chunks")  # noqa: TRY004 - dask raises this type
    _check_missing(missing, x)
    if foreign.is_lazy(x) or foreign.is_delayed(x):
        x = foreign.admit(x)
        return x if isinstance(chunks, str) and chunks == "auto" else x.rechunk(chunks)
    may_hold_arrays = isinstance(x, (list, tuple)) and not has_only_scalars(x)
    if may_hold_arrays and _has_lazy_or_masked(x := foreign.admit_all(x)):
        return shapes.stack(x).rechunk(chunks)
    if getitem is None:
        x = unlabeled(decode_table(x))
        check_plain(x)
    if isinstance(x, np.ma.MaskedArray) and missing != "nan":
        return from_numpy(x, chunks, copy)
    if not isinstance(meta, np.ndarray | np.generic | None):
        raise TypeError(
            f"meta= must be a NumPy array, not {type(meta).__name__}: chunks can only be NumPy arrays"
        )
    if isinstance(x, (list, tuple, range)):
        copy = False  # NumPy copies these
    x = x if is_source(x) else _elements(x)
    # With `lock` or `getitem`, even a NumPy array has to be read like a file.
    if isinstance(x, np.ndarray) and not lock and getitem is None and not np.ma.isMaskedArray(x):
        return from_numpy(x, chunks, copy)
    dtype = None if meta is None or isinstance(x, np.ndarray) else np.dtype(meta.dtype)
    if isinstance(x, np.ndarray):
        x = snapshot(x, copy)
    return from_source(x, chunks, dtype, lock, getitem, asarray, missing)


def _check_missing(missing: object, x: object) -> None:
    if missing not in (None, "mask", "nan"):
        raise ValueError(f'missing= must be "mask" or "nan", not {missing!r}')
    if missing is not None and (foreign.is_lazy(x) or not is_source(x)):
        raise TypeError(
            f"missing= applies to files and NumPy arrays, not to {type(x).__name__}; see da.ma.filled"
        )


def _has_lazy_or_masked(items: Sequence[object]) -> bool:
    """Whether nested lists hold lazy or masked arrays, which NumPy would compute or unmask."""
    matches: list[object] = []
    map_arrays(matches.append, items, lambda one: isinstance(one, Array) or has_mask(one))
    return bool(matches)


def _elements(x: Any) -> NDArray:
    elements = np.asarray(x)
    if elements.dtype == object and elements.ndim == 0 and getattr(x, "shape", None):
        raise TypeError(
            f"{type(x).__name__} has a shape, but no dtype; pass its elements, such as x[:] or x.data"
        )
    return elements


def asarray(
    a: object,
    dtype: DTypeLike | None = None,
    chunks: ChunksLike | None = None,
    *,
    copy: bool | None = None,
    allow_unknown_chunksizes: bool = False,  # noqa: ARG001 - dask's parameter; always allowed here
    inline_array: bool = False,  # noqa: ARG001 - dask's parameter
    **layout: Unpack[Named],
) -> Array:
    """Convert any object that NumPy accepts to an array; chunked arrays are returned unchanged.

    Memory is copied as in :func:`from_array`.

    >>> da.asarray([1, 2, 3])
    coterie.array<shape=(3,), dtype=int64, chunksize=(3,)>
    """
    check("asarray", Named, layout)
    # A source is left to `from_array`, which reads it in the chunks that the caller asks for.
    if foreign.is_lazy(a) or not is_source(a):
        a = foreign.admit_all(a)
    if isinstance(a, (list, tuple)) and _has_lazy_or_masked(a):
        a = shapes.stack(a)
    if isinstance(a, Array):
        result = a if chunks is None else a.rechunk(chunks)
        result = result.copy() if copy else result
    else:
        has_elements = hasattr(a, "shape") and hasattr(a, "dtype") and not isinstance(a, np.generic)
        source = a if has_elements else np.asarray(a, dtype, copy=copy)
        is_new = not has_elements and (copy or isinstance(a, (list, tuple, range)))
        result = from_array(source, "auto" if chunks is None else chunks, copy=False if is_new else copy)
    if copy is False and dtype is not None and result.dtype != dtype:
        raise ValueError(
            f"copy=False is not possible: the elements have to be converted to {np.dtype(dtype)}"
        )
    return result if dtype is None else elementwise.astype(result, dtype)


def asanyarray(
    a: object, dtype: DTypeLike | None = None, chunks: ChunksLike | None = None, **layout: Any
) -> Array:
    """Convert any object that NumPy accepts to an array, as :func:`asarray` does.

    >>> da.asanyarray([1, 2, 3]).sum().compute()
    np.int64(6)
    """
    return asarray(a, dtype, chunks, **layout)


def array(
    x: object,
    dtype: DTypeLike | None = None,
    ndmin: int | None = None,
    *,
    copy: bool | None = True,
    subok: bool = False,  # noqa: ARG001 - chunks are never of a subclass
    chunks: ChunksLike | None = None,
    **layout: Unpack[Layout],
) -> Array:
    """Create an array from any object that NumPy accepts, as :func:`numpy.array` does: memory is copied.

    >>> da.array([1, 2], ndmin=2).compute()
    array([[1, 2]])
    """
    check("array", Layout, layout)
    result = asarray(x, dtype, chunks, copy=copy)
    return result[(None,) * max((ndmin or 0) - result.ndim, 0)]


def _show_layout(function: Any) -> None:
    """Let help() and other tools see the arguments that `**layout` stands for."""
    signature = inspect.signature(function)
    *others, last = signature.parameters.values()
    kind = {f"Unpack[{kind.__name__}]": kind for kind in (Layout, Named, Similar)}.get(last.annotation)
    if kind is not None:
        names = dict.fromkeys([*Layout.__annotations__, *kind.__annotations__])
        more = [inspect.Parameter(name, last.KEYWORD_ONLY, default=None) for name in names]
        function.__signature__ = signature.replace(parameters=[*others, *more])


for _name in __all__:
    _show_layout(globals()[_name])
