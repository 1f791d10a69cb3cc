"""Decompressing the chunks of xarray's netCDF-4 variables on several threads.

netCDF decompresses inside a call that only one thread may make at a time, and cannot return a chunk's stored bytes.
HDF5 can, so this module calls the copy of HDF5 that netCDF4 has loaded, on the file that netCDF4 has open. Opening
the path again could give another file. netCDF remains the reference: it gets every other kind of variable, and each
read in which a chunk is missing or fails to decompress.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import itertools
import math
import os
import sys
import weakref
import zlib
from collections import deque
from ctypes import byref, c_int64, c_size_t, c_uint, c_uint64
from typing import TYPE_CHECKING, Any

import numpy as np

from coterie._base.borrowed import xarray as borrowed_xarray

if TYPE_CHECKING:
    from coterie.array._core.types import NDArray, Shape

# In bytes. For smaller chunks, the calls from Python cost more than the threads gain.
_SMALLEST_CHUNK = 1 << 15
# The most bytes in the chunks of one read, which are all fetched before the first is decompressed.
_LARGEST_READ = 1 << 25
_DEFAULT = c_int64(0)  # H5P_DEFAULT and H5E_DEFAULT
_ALL_FILES = c_int64(31)  # H5F_OBJ_ALL
_FILE = 1  # H5F_OBJ_FILE
_DEFLATE = 1  # H5Z_FILTER_DEFLATE
_SHUFFLE = 2  # H5Z_FILTER_SHUFFLE
# For each open file and each variable in it, the origins of the chunks that netCDF's cache would hold by now.
_recent: weakref.WeakKeyDictionary[Any, dict[str, deque[Shape]]] = weakref.WeakKeyDictionary()


def read(backend: Any, key: tuple[Any, ...], lock: Any) -> NDArray | None:
    """Return a part of a netCDF backend's array, or None if netCDF has to read it. Only fetching holds `lock`."""
    path = borrowed_xarray.netcdf4_path(backend)
    if path is None or backend.dtype.kind not in "iuf" or _hdf5() is None:
        return None
    if not all(type(one) is int or (type(one) is slice and one.step in (None, 1)) for one in key):
        return None
    indices = [range(length)[one] for one, length in zip(key, backend.shape, strict=True)]
    spans = [range(one, one + 1) if isinstance(one, int) else one for one in indices]
    try:
        with lock, borrowed_xarray.locked_variable(backend) as variable:
            # xarray reopens files that it has closed to save descriptors, and may then find another one.
            _require((variable.shape, variable.dtype) == (backend.shape, backend.dtype))
            chunk = variable.chunking()
            if not isinstance(chunk, list) or not (origins := _origins(variable, chunk, spans)):
                return None
            is_shuffled, stored = _fetch(path, variable, origins)
        block = np.empty(list(map(len, spans)), backend.dtype)
        for origin, data in zip(origins, stored, strict=True):
            _decode(data, is_shuffled, origin, chunk, spans, block)
    except (ValueError, RuntimeError, zlib.error):
        return None
    return block.reshape([len(one) for one in indices if isinstance(one, range)])


def _origins(variable: Any, chunk: list[int], spans: list[range]) -> list[Shape]:
    """Return the first index of each chunk that a read needs, or nothing if netCDF is the better reader."""
    size = math.prod(chunk) * variable.dtype.itemsize
    starts = [range(one.start // n * n, one.stop, n) for one, n in zip(spans, chunk, strict=True)]
    if size < _SMALLEST_CHUNK or not all(spans) or math.prod(map(len, starts)) * size > _LARGEST_READ:
        return []
    # A program that steps through time returns for the rest of each chunk, which would then be decompressed twice.
    if 2 * len(spans[0]) <= min(starts[0][-1] + chunk[0], variable.shape[0]) - starts[0][0]:
        return []
    origins = list(itertools.product(*starts))
    capacity = variable.get_var_chunk_cache()[0] // size
    recent = _recent.setdefault(variable.group(), {}).setdefault(variable.name, deque(maxlen=capacity))
    new = sorted(set(origins).difference(recent))
    recent.extend(new)
    # A program that returns to its chunks, as for one point after another, gains more from netCDF's cache.
    return origins if 2 * len(new) > len(origins) else []


def _decode(
    data: NDArray, is_shuffled: bool, origin: Shape, chunk: list[int], spans: list[range], block: NDArray
) -> None:
    """Decompress a chunk, and copy the elements that are in `spans` to their place in `block`."""
    starts = [one.start - start for one, start in zip(spans, origin, strict=True)]
    source = [slice(max(at, 0), at + len(one)) for at, one in zip(starts, spans, strict=True)]
    target = block[tuple(slice(max(-at, 0), n - at) for at, n in zip(starts, chunk, strict=True))]
    inflated = zlib.decompress(data, bufsize=math.prod(chunk) * block.itemsize)
    if not is_shuffled:
        target[...] = np.frombuffer(inflated, block.dtype).reshape(chunk)[*source]
        return
    # The shuffle filter stores the first bytes of all elements, then the second bytes, and so on.
    target = target[..., None].view(np.uint8)
    for byte, plane in enumerate(np.frombuffer(inflated, np.uint8).reshape(block.itemsize, *chunk)):
        target[..., byte] = plane[*source]


def _fetch(path: str, variable: Any, origins: list[Shape]) -> tuple[bool, list[NDArray]]:
    """Return whether a variable is shuffled, and its stored chunks. Raise `ValueError` unless `_decode` fits them."""
    hdf5, read_chunk = _hdf5()
    hdf5.H5Eset_auto2(_DEFAULT, None, None)  # netCDF silences HDF5, too, but maybe only in another thread
    with contextlib.ExitStack() as stack:

        def opened(function: Any, *arguments: object) -> c_int64:
            function.restype = c_int64
            handle = c_int64(function(*arguments))
            _require(handle.value >= 0)
            stack.callback(hdf5.H5Idec_ref, handle)
            return handle

        name = f"{variable.group().path}/{variable.name}".encode()
        dataset = opened(hdf5.H5Dopen2, _open_file(hdf5, os.fsencode(path)), name, _DEFAULT)
        settings = opened(hdf5.H5Dget_create_plist, dataset)
        count = hdf5.H5Pget_nfilters(settings)
        unwanted = None, None, None, c_size_t(0), None, None
        filters = [hdf5.H5Pget_filter2(settings, at, *unwanted) for at in range(count)]
        _require(filters in ([_DEFLATE], [_SHUFFLE, _DEFLATE]))
        # A dataset may end before its unlimited dimension does. netCDF makes up the remaining elements.
        shape = (c_uint64 * 32)()  # H5S_MAX_RANK
        ndim = hdf5.H5Sget_simple_extent_dims(opened(hdf5.H5Dget_space, dataset), shape, None)
        _require(tuple(shape[:ndim]) == variable.shape)
        order, kind = variable.dtype.str[:2]
        standard = f"{'IEEE' if kind == 'f' else 'STD'}_{kind.upper()}{8 * variable.dtype.itemsize}"
        expected = c_int64.in_dll(hdf5, f"H5T_{standard}{'BE' if order == '>' else 'LE'}_g")
        _require(hdf5.H5Tequal(opened(hdf5.H5Dget_type, dataset), expected) > 0)
        stored = []
        for origin in origins:
            offset, size, skipped_filters = (c_uint64 * ndim)(*origin), c_uint64(), c_uint()
            _require(hdf5.H5Dget_chunk_storage_size(dataset, offset, byref(size)) >= 0)
            _require(0 < size.value <= 2 * _LARGEST_READ)
            data = np.empty(size.value, np.uint8)
            # Before HDF5 2, the function lacks the last parameter, and ignores it.
            status = read_chunk(dataset, _DEFAULT, offset, byref(skipped_filters), data.ctypes, byref(size))
            _require(status >= 0 and not skipped_filters.value)
            stored.append(data)
    return _SHUFFLE in filters, stored


def _open_file(hdf5: Any, path: bytes) -> c_int64:
    """Return HDF5's identifier of the file that was opened under a path, if there is just one and it is read-only."""
    handles = (c_int64 * max(hdf5.H5Fget_obj_count(_ALL_FILES, _FILE), 0))()
    hdf5.H5Fget_obj_ids(_ALL_FILES, _FILE, c_size_t(len(handles)), handles)
    name, number, intent = ctypes.create_string_buffer(len(path) + 1), ctypes.c_ulong(), c_uint()
    room = c_size_t(len(name))
    files = {}
    for handle in map(c_int64, handles):
        if hdf5.H5Fget_name(handle, name, room) == len(path) and name.value == path:
            _require(hdf5.H5Fget_intent(handle, byref(intent)) >= 0 and not intent.value)
            _require(hdf5.H5Fget_fileno(handle, byref(number)) >= 0)
            files[number.value] = handle
    [handle] = files.values()
    return handle


def _require(condition: bool) -> None:
    if not condition:
        raise ValueError("netCDF has to read these chunks")


@functools.cache
def _hdf5() -> Any:
    """Return netCDF4's HDF5 library and its function that reads a chunk, which alone releases the GIL; or None."""
    # A symbol is also looked up in the libraries that an extension depends on, except on Windows.
    with contextlib.suppress(AttributeError, KeyError, OSError):
        extension = sys.modules[sys.modules["netCDF4"].Dataset.__module__].__file__
        hdf5, releasing = ctypes.PyDLL(extension), ctypes.CDLL(extension)
        if hasattr(hdf5, "H5Fget_fileno"):  # the newest of the functions, from HDF5 1.12
            return hdf5, getattr(releasing, "H5Dread_chunk2", None) or releasing.H5Dread_chunk
    return None
