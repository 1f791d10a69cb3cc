"""How a source is stored: in which chunks, how far away, and whether its library lets several threads read."""

from __future__ import annotations

import copy
import functools
import math
import threading
from contextlib import AbstractContextManager, nullcontext
from numbers import Integral
from typing import Any, cast

from coterie.array._core import chunking

# The libraries behind HDF5 and netCDF files are not thread-safe, not even for two files. h5py has a lock of its own,
# netCDF4 and PyTables have none, and all may use the same copy of the HDF5 library: so they all share this lock.
# The thread that holds it may take it again, because reading one source may read another.
library_lock = threading.RLock()
_HDF5_MODULES = ("h5netcdf", "h5py", "netCDF4", "tables")
_XARRAY_NETCDF_MODULES = ("xarray.backends.netCDF4_", "xarray.backends.h5netcdf_", "xarray.backends.scipy_")

# A read takes libraries a fraction of a millisecond, however short it is, so small chunks are read together.
_SHORT_READ = 1 << 20
# Longer reads are no faster, and take more memory.
_LONG_READ = 1 << 23


def _is_from(thing: Any, *modules: str) -> bool:
    # Base classes count, so that a user's subclass of a library's variable is recognized, too.
    homes = [f"{kind.__module__}." for kind in type(thing).__mro__]
    return any(home.startswith(f"{module}.") for home in homes for module in modules)


def _layers(source: Any) -> list[Any]:
    """Return a source and what it wraps: xarray has a layer for each step of indexing and decoding above its backend's array."""
    layers = [source]
    while _is_from(layers[-1], "xarray.core.indexing") and hasattr(layers[-1], "array"):
        layers.append(layers[-1].array)
    return layers


def lock_of(thing: Any) -> AbstractContextManager[Any]:
    """Return what a thread has to hold while it reads from an object, or writes to it."""
    inner = _layers(thing)[-1]
    if _is_from(inner, "xarray.backends"):  # the other backends are made for Dask's threads
        is_locked = _is_from(inner, *_XARRAY_NETCDF_MODULES)
    else:
        is_locked = _is_from(inner, "xarray", *_HDF5_MODULES)
    return library_lock if is_locked else nullcontext()


def with_lock(source: Any) -> tuple[Any, AbstractContextManager[Any]]:
    """Return an object that reads a source, and what a thread has to hold meanwhile.

    xarray's netCDF variables are copied so that only the backend's read takes the lock, and threads unpack at the same time.
    """
    *wrappers, inner = _layers(source)
    if not wrappers or not _is_from(inner, *_XARRAY_NETCDF_MODULES):
        return source, lock_of(source)
    inner = copy.copy(inner)
    inner.__class__ = _locking(cast("Any", type(inner)))
    for wrapper in map(copy.copy, reversed(wrappers)):
        wrapper.array, inner = inner, wrapper
    return inner, nullcontext()


@functools.cache
def _locking(backend: Any) -> type:
    def read(self: Any, key: Any) -> Any:
        with library_lock:
            return backend.__getitem__(self, key)

    return type(backend.__name__, (backend,), {"__slots__": (), "__getitem__": read})


def _variable(source: Any) -> Any:
    """Return the array of the library that reads the file."""
    inner = _layers(source)[-1]
    if _is_from(inner, "xarray.backends.zarr", *_XARRAY_NETCDF_MODULES[:2]):
        return inner.get_array()
    return inner


def name_of(source: Any) -> str:
    """Return what `explain` and errors call a source: its type, and the name of its variable if it has one."""
    inner = _layers(source)[-1]
    kind = type(inner)
    variable = (
        _variable(source).path
        if _is_from(inner, "zarr", "xarray.backends.zarr")
        else getattr(inner, "variable_name", "")
    )
    return f"{kind.__module__.partition('.')[0]}.{kind.__name__}" + (f" {variable!r}" if variable else "")


def is_remote(source: Any) -> bool:
    """Whether a source is a Zarr array in an object store or on a web server."""
    inner = _layers(source)[-1]
    if not _is_from(inner, "zarr", "xarray.backends.zarr"):
        return False
    store = inner_store(_variable(source))
    if hasattr(store, "fs"):
        return protocols_of(store).isdisjoint({"file", "memory", "zip"})
    return type(store).__name__ in ("IcechunkStore", "ObjectStore")


def inner_store(array: Any) -> Any:
    """Return the store of a Zarr array without its wrappers, such as one for logging."""
    store = array.store
    while hasattr(store, "_store") and _is_from(store, "zarr"):
        store = store._store
    return store


def protocols_of(store: Any) -> set[str]:
    """Return the names of the protocol of a Zarr store that uses fsspec."""
    protocols = getattr(store.fs, "sync_fs", store.fs).protocol
    return {protocols} if isinstance(protocols, str) else set(protocols)


def _stored_chunk(source: Any, shape: tuple[int, ...]) -> tuple[int, ...] | None:
    """Return the shape of the parts that a source has to read whole, or None if that is not known."""
    with lock_of(source):
        variable = _variable(source)
        if _is_from(variable, "xarray.backends.scipy_", "numpy"):
            return (1,) * len(shape)
        if not _is_from(variable, "zarr", *_HDF5_MODULES) or tuple(variable.shape) != shape:
            return None
        stored = variable.chunking() if hasattr(variable, "chunking") else getattr(variable, "chunks", None)
        stored = getattr(variable, "chunkshape", stored)  # PyTables
    if stored is None or isinstance(stored, str):  # contiguous
        return (1,) * len(shape)
    return tuple(map(int, stored)) if all(isinstance(length, Integral) for length in stored) else None


def read_cuts(source: Any, chunks: chunking.Chunks, itemsize: int) -> list[list[int]]:
    """Return where the parts of a source begin that are read at a time: near the user's chunks, and never inside a stored one."""
    shape, itemsize = tuple(map(sum, chunks)), max(itemsize, 1)
    stored = _stored_chunk(source, shape) if math.prod(shape) > 1 else None
    if (
        stored is None
        and all(len(parts) == 1 for parts in chunks)
        and math.prod(shape) * itemsize > chunking.TARGET
    ):
        stored = (1,) * len(shape)  # too large for one read, however it is stored
    parts, units = list(chunks), stored or ()
    for axis, unit in enumerate(units):
        row = itemsize * math.prod(
            max(*parts[other], units[other]) for other in range(len(shape)) if other != axis
        )
        length = min(max(parts[axis]), _LONG_READ // row)
        if length < max(parts[axis]) or any(cut % unit for cut in chunking.cuts(parts[axis])[:-1]):
            parts[axis] = chunking.uniform(shape[axis], max(length // unit, 1) * unit)
    return [chunking.cuts(one) for one in chunking.joined(tuple(parts), _SHORT_READ // itemsize)]
