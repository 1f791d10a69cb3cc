"""How a source is stored: its chunks, whether it is remote, and whether its library lets several threads read."""

from __future__ import annotations

import copy
import functools
import itertools
import math
import threading
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from numbers import Integral
from typing import Any

import numpy as np

from coterie._base.borrowed import netcdf_chunks, xarray as borrowed_xarray
from coterie.array._core import chunking
from coterie.array._core.types import Chunks, NDArray
from coterie.array._core.validation import is_from

# A single lock for all HDF5 and netCDF files, because the libraries are not thread-safe even across different
# files. h5py's own lock is not enough: netCDF4 and PyTables have none, and all three may share one copy of
# the HDF5 library. The lock is reentrant, because reading one source may read another.
library_lock = threading.RLock()
_HDF5_MODULES = ("h5netcdf", "h5py", "netCDF4", "tables")
_XARRAY_NETCDF_MODULES = (*borrowed_xarray.HDF5_BACKENDS, borrowed_xarray.SCIPY_BACKEND)

# Small chunks are batched into reads of up to this many bytes, as even a tiny read costs a fraction of a millisecond.
_SHORT_READ = 1 << 20
# The largest read in bytes. Longer reads are no faster, and take more memory.
_LONG_READ = 1 << 23
# The fewest elements in a read that repay decoding all 65,536 numbers of 16 bits.
_TABLE_READ = 1 << 18


def layers_of(source: object) -> list[Any]:
    """Return a source and the objects that it wraps. xarray adds a layer for each step of indexing and decoding."""
    layers: list[Any] = [source]
    while is_from(layers[-1], borrowed_xarray.LAYERS) and hasattr(layers[-1], "array"):
        layers.append(layers[-1].array)
    return layers


def rewrapped(wrappers: Sequence[Any], inner: object) -> Any:
    """Return copies of xarray's layers, the outermost first, around another array."""
    for wrapper in map(copy.copy, reversed(wrappers)):
        wrapper.array = inner
        inner = wrapper
    return inner


def unwrapped(source: object) -> Any:
    """Return the array that xarray's layers wrap: its backend's array or, for Zarr, the Zarr array itself."""
    inner = layers_of(source)[-1]
    return borrowed_xarray.library_array(inner) if is_from(inner, borrowed_xarray.ZARR_BACKEND) else inner


def lock_of(thing: object) -> AbstractContextManager[object]:
    """Return the lock that a thread has to hold while it reads from an object, or writes to it."""
    inner = layers_of(thing)[-1]
    # All of xarray's backends are thread-safe, except the netCDF ones.
    unsafe = (
        _XARRAY_NETCDF_MODULES if is_from(inner, borrowed_xarray.BACKENDS) else ("xarray", *_HDF5_MODULES)
    )
    return library_lock if is_from(inner, *unsafe) else nullcontext()


def with_lock(source: object) -> tuple[Any, AbstractContextManager[object]]:
    """Return an object that reads a source, and the lock that a thread has to hold meanwhile.

    For a netCDF variable of xarray, the object is a copy that acquires the lock itself, and only while it reads the
    file. Several threads can then decompress and decode values at the same time.
    """
    *wrappers, inner = layers_of(source)
    if not wrappers or not is_from(inner, *_XARRAY_NETCDF_MODULES):
        return source, lock_of(source)
    inner = copy.copy(inner)
    inner.__class__ = _locking(inner.__class__)
    return rewrapped(list(_fused(wrappers)), inner), nullcontext()


def _fused(wrappers: list[Any]) -> Iterator[Any]:
    """Yield xarray's layers, with one in place of consecutive decoders of numbers, such as masking and scaling."""
    for decodes, group in itertools.groupby(wrappers, lambda one: bool(borrowed_xarray.decoder_of(one))):
        layers = list(group)
        # Dates are left alone, because their type may depend on the other dates of a read.
        if decodes and len(layers) > 1 and all(one.dtype.kind in "iuf" for one in layers):
            decoders = list(map(borrowed_xarray.decoder_of, reversed(layers)))
            layers = [borrowed_xarray.with_decoder(layers[0], functools.partial(_decoded, decoders))]
        yield from layers


def _decoded(decoders: list[Any], block: NDArray) -> NDArray:
    """Apply decoders. Each makes a copy, so packed numbers are looked up in a table of all their decoded values."""

    def decode(part: NDArray) -> NDArray:
        return functools.reduce(lambda values, decoder: decoder(values), decoders, part)

    if block.dtype.kind in "iu" and block.itemsize <= 2 and block.size >= _TABLE_READ:
        codes = np.arange(256**block.itemsize, dtype=f"u{block.itemsize}")
        # A decoder may fail on a number that is not in the block.
        with suppress(Exception), np.errstate(all="raise"):
            return decode(codes.view(block.dtype))[block.view(codes.dtype)]
    return decode(block)


@functools.cache
def _locking(backend: Any) -> type:
    def read(self: object, key: Any) -> object:
        if (block := netcdf_chunks.read(self, key.tuple, library_lock)) is not None:
            return block
        with library_lock:
            return backend.__getitem__(self, key)

    return type(backend.__name__, (backend,), {"__slots__": (), "__getitem__": read})


def name_of(source: object) -> str:
    """Return a source's name for `explain` and for errors: its type, and the name of its variable if it has one."""
    kind = type(layers_of(source)[-1])
    array = unwrapped(source)
    variable = array.path if is_from(array, "zarr") else getattr(array, "variable_name", "")
    return f"{kind.__module__.partition('.')[0]}.{kind.__name__}" + (f" {variable!r}" if variable else "")


def _store_of(array: Any) -> Any:
    """Return the store of a Zarr array, or None for any other object."""
    return inner_store(array.store) if is_from(array, "zarr") and hasattr(array, "store") else None


def is_remote(source: object) -> bool:
    """Whether a source is a Zarr array in an object store or on a web server."""
    if hasattr(store := _store_of(unwrapped(source)), "fs"):
        return protocols_of(store).isdisjoint({"file", "memory", "zip"})
    return type(store).__name__ in ("IcechunkStore", "ObjectStore")


def is_retried(source: object) -> bool:
    """Whether a read is repeated after a temporary failure of the network.

    HDF5 and xarray's backends read URLs and fsspec's files, too. Their local files never fail in that way.
    """
    return is_remote(source) or is_from(unwrapped(source), borrowed_xarray.BACKENDS, *_HDF5_MODULES)


def is_in_this_process(source: object) -> bool:
    """Whether a source is a Zarr array at a ``memory://`` URL, where another process would read only fill values."""
    return hasattr(store := _store_of(unwrapped(source)), "fs") and "memory" in protocols_of(store)


def is_shared_store(target: object) -> bool:
    """Whether a target is a Zarr array that several processes can write to."""
    if hasattr(store := _store_of(target), "fs"):
        return protocols_of(store).isdisjoint({"memory", "zip"})
    if type(store).__name__ == "ObjectStore":
        return type(store.store).__name__ != "MemoryStore"
    return any(kind.__name__ in ("LocalStore", "DirectoryStore") for kind in type(store).__mro__)


def inner_store(store: object) -> Any:
    """Return a Zarr store without its wrappers, such as one for logging."""
    while hasattr(store, "_store") and is_from(store, "zarr"):
        store = store._store  # noqa: SLF001 - Zarr's wrappers have no public name for it
    return store


def protocols_of(store: Any) -> set[str]:
    """Return the protocol names, such as "s3" and "s3a", of a Zarr store that uses fsspec."""
    protocols = getattr(store.fs, "sync_fs", store.fs).protocol
    return {protocols} if isinstance(protocols, str) else set(protocols)


def has_uneven_grid(array: object) -> bool:
    """Whether an object is a Zarr array that lists the length of each chunk or shard."""
    return is_from(array, "zarr") and any(
        isinstance(one, tuple) for one in chunking.stored_chunks(array) or ()
    )


def _stored_chunk(source: object, shape: tuple[int, ...]) -> tuple[int, ...] | None:
    """Return the shape of the parts that a source has to read whole, or None if that is not known."""
    with lock_of(source):
        variable = unwrapped(source)
        if is_from(variable, *borrowed_xarray.HDF5_BACKENDS):
            variable = borrowed_xarray.library_array(variable)
        if is_from(variable, borrowed_xarray.SCIPY_BACKEND, "numpy"):
            return (1,) * len(shape)
        if not is_from(variable, "zarr", *_HDF5_MODULES) or tuple(variable.shape) != shape:
            return None
        if has_uneven_grid(variable):
            return None
        stored = variable.chunking() if hasattr(variable, "chunking") else getattr(variable, "chunks", None)
        stored = getattr(variable, "chunkshape", stored)  # PyTables
    if stored is None or isinstance(stored, str):  # contiguous storage, without chunks
        return (1,) * len(shape)
    return tuple(map(int, stored)) if all(isinstance(length, Integral) for length in stored) else None


def read_cuts(source: object, chunks: Chunks, itemsize: int) -> list[list[int]]:
    """Return the bounds of a source's reads along each axis: near the user's chunks, and never inside a stored chunk."""
    shape = tuple(map(sum, chunks))
    itemsize = max(itemsize, 1)
    if has_uneven_grid(array := unwrapped(source)) and array.shape == shape:
        chunks = chunking.normalize(chunking.stored_chunks(array), shape)
    stored = _stored_chunk(source, shape) if math.prod(shape) > 1 else None
    is_one_chunk = all(len(parts) == 1 for parts in chunks)
    if stored is None and is_one_chunk and math.prod(shape) * itemsize > chunking.TARGET:
        stored = (1,) * len(shape)  # the stored chunks are unknown, but the source is too large for one read
    parts = list(chunks)
    units = stored or ()
    for axis, unit in enumerate(units):
        row = math.prod(max(*parts[other], units[other]) for other in range(len(shape)) if other != axis)
        length = min(max(parts[axis]), _LONG_READ // (row * itemsize))
        if length < max(parts[axis]) or any(cut % unit for cut in chunking.cuts(parts[axis])[:-1]):
            parts[axis] = chunking.uniform(shape[axis], max(length // unit, 1) * unit)
    return [chunking.cuts(one) for one in chunking.joined(tuple(parts), _SHORT_READ // itemsize)]


def stored_objects(source: object, shape: tuple[int, ...], itemsize: int) -> Chunks | None:
    """Return the lengths of a Zarr source's chunks or shards; None if they are unknown, or are read in parts."""
    array = unwrapped(source)
    if not is_from(array, "zarr") or array.shape != shape or math.prod(shape) <= 1:
        return None
    objects = chunking.stored_chunks(array)
    parts = chunking.normalize(objects, shape)
    has_shards = _stored_chunk(source, shape) not in (None, objects)
    return None if has_shards and math.prod(map(max, parts)) * itemsize > _LONG_READ else parts


def narrow_cuts(objects: Chunks, itemsize: int) -> list[list[int]]:
    """Return the bounds of reads that fetch no stored object needlessly.

    The engine reads the bounding box of the elements that it needs. Of three objects, that box could include one
    without such an element, but not of two. So small objects are fetched in pairs, and the others alone.
    """
    size = min(2 * math.prod(map(max, objects)), _SHORT_READ // max(itemsize, 1))
    return [chunking.cuts(one) for one in chunking.joined(objects, size)]
