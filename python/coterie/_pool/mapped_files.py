"""Sends an `np.memmap`, or a view of one, to workers on this machine as the position in its file.

The array arrives read-only, also where it has to be copied. So no write to it is silently lost.
"""

from __future__ import annotations

import mmap
import os
import pickle
import sys
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from coterie._base.system.libraries import mapped_path, stat_mapped_file
from coterie._coterie import PoolCore
from coterie._serialization.reducing import Reduced, Reducers, is_shared
from coterie.exceptions import TaskError

if TYPE_CHECKING:
    from coterie._pool.shared_copies import Array

# A file's device and inode.
_FileId = tuple[int, int]
# The arguments with which an `np.memmap` was opened: path, the file's id, dtype, offset, shape and order.
_Region = tuple[str, _FileId, Any, int, tuple[int, ...], Any]

# The file of each mapping that has been sent, or None if its path did not lead to it.
_file_ids: weakref.WeakKeyDictionary[mmap.mmap, _FileId | None] = weakref.WeakKeyDictionary()
# Received views share their mapping, because each mapping holds a file descriptor.
_opened: weakref.WeakValueDictionary[_Region, Any] = weakref.WeakValueDictionary()


def array_reducers(reduce: Callable[[Array], Reduced]) -> Reducers:
    """Return a table with `reduce` for NumPy's arrays and memory maps. It is empty until NumPy is loaded."""
    numpy = sys.modules.get("numpy")
    return {kind: reduce for name in ("ndarray", "memmap") if (kind := getattr(numpy, name, None))}


def reduce_array(array: Array) -> Reduced:
    """Reduce any array without the pool's shared memory."""
    if (mapped := backing_map(array)) is not None:
        return reduce_mapped(array, mapped, _reduce_copy)
    return _reduce_read_only(array, _reduce_copy) if is_shared(array) else _reduce_copy(array)


def backing_map(array: Array) -> Any:
    """Return the `np.memmap` whose file holds the array's data; None if there is none, as in mode "c"."""
    owner: Any = array
    # NumPy's stride tricks put an object that is no array between a view and its base.
    while (base := getattr(owner, "base", None)) is not None:
        if type(base) is mmap.mmap:
            return owner if getattr(owner, "mode", None) in ("r", "r+", "w+") else None
        owner = base
    return None


def reduce_mapped(array: Array, mapped: Any, reduce_copy: Callable[[Array], Reduced]) -> Reduced:
    """Reduce a view of `mapped` to its position in the file, or else to a read-only copy."""
    # A small part of a file, such as a row, is faster to copy than to map.
    is_small = array.nbytes < min(mapped.nbytes, PoolCore.threshold())
    return (None if is_small else reduce_to_file(array, mapped)) or _reduce_read_only(array, reduce_copy)


def reduce_to_file(array: Array, mapped: Any) -> Reduced | None:
    """Reduce a view of `mapped` to its position in the file; return None if no path leads to that file."""
    if not array.nbytes or array.dtype.hasobject or (file_id := find_file(mapped)) is None:
        return None
    order = "F" if mapped.flags.fnc else "C"
    region = (os.fspath(mapped.filename), file_id, mapped.dtype, mapped.offset, mapped.shape, order)
    start = _address(array) - _address(mapped)
    return _open_view, (region, type(array), array.shape, array.dtype, start, array.strides)


def find_file(mapped: Any) -> _FileId | None:
    """Return the id of a memory map's file, unless that file has been deleted, renamed or replaced."""
    if mapped.filename is None:
        return None
    if mapped.base not in _file_ids:
        _file_ids[mapped.base] = _identify(mapped_path(_address(mapped)) or mapped.filename)
    file_id = _identify(mapped.filename)
    return file_id if file_id == _file_ids[mapped.base] else None


def _identify(path: str) -> _FileId | None:
    try:
        status = stat_mapped_file(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino


def _address(array: Array) -> int:
    return int(array.__array_interface__["data"][0])


def _open_view(
    region: _Region,
    kind: Any,
    shape: tuple[int, ...],
    dtype: Any,
    start: int,
    strides: tuple[int, ...],
) -> object:
    import numpy as np  # the pool works without it

    path, file_id, mapped_dtype, offset, mapped_shape, order = region
    if (mapped := _opened.get(region)) is None:
        if _identify(path) != file_id:
            raise TaskError(
                f"{path} was deleted or replaced while its memory map was on the way to a worker: keep the "
                "file until the call ends, or pass a copy, np.array(x)"
            )
        # Keep the original layout, from which joblib derives that of a view.
        mapped = _opened[region] = np.memmap(path, mapped_dtype, "r", offset, mapped_shape, order)
    view = np.ndarray.__new__(kind, shape, dtype, mapped.ravel("K").view("u1"), start, strides)
    view.__array_finalize__(mapped)  # which gives a memory map its `filename`, `offset` and `mode`
    return view


class _Reduction:
    """An object that is pickled as the given result of ``__reduce__``."""

    def __init__(self, reduced: Reduced) -> None:
        self._reduced = reduced

    def __reduce__(self) -> Reduced:
        return self._reduced


def _reduce_copy(array: Array) -> Reduced:
    # An earlier protocol makes the copy of a read-only array writable.
    return array.__reduce_ex__(pickle.HIGHEST_PROTOCOL if array.flags.writeable else 4)


def _reduce_read_only(array: Array, reduce_copy: Callable[[Array], Reduced]) -> Reduced:
    return _view_read_only, (_Reduction(reduce_copy(sys.modules["numpy"].asarray(array))), type(array))


def _view_read_only(array: Array, kind: Any) -> object:
    view = array.view(kind)
    view.setflags(write=False)
    return view
