"""Who owns the memory of a NumPy array: whether it may be borrowed, and which file it maps."""

from __future__ import annotations

import mmap
import weakref
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.array_utils import byte_bounds

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie.array._core.types import NDArray
from coterie.array._core.validation import is_from


class _Mapping(NamedTuple):
    addresses: range
    file_size: int | None
    #: The file's device and inode. Only `numpy.memmap` records which file it maps.
    file_id: tuple[int, int] | None


# The engine's views of memory do not lead to its owner, so borrowed maps are looked up by address.
_borrowed_maps: weakref.WeakKeyDictionary[mmap.mmap, _Mapping] = weakref.WeakKeyDictionary()


def unlabeled(x: Any) -> Any:
    """Return the NumPy array that an xarray object holds in memory, and any other object itself."""
    is_labeled = is_from(x, *borrowed_xarray.LABELED_ARRAYS)
    data = borrowed_xarray.data_of(getattr(x, "variable", x)) if is_labeled else x
    return data if isinstance(data, np.ndarray) else x


def may_borrow(x: NDArray) -> bool:
    """Whether an array needs no copy, because it maps a file or its owner is read-only."""
    *views, owner = _owners(x)
    if isinstance(owner, mmap.mmap):
        # Libraries map files with an explicit access mode, which only `repr` shows. Shared memory has the default
        # mode, and is a buffer like any other.
        return "ACCESS_DEFAULT" not in repr(owner)
    # A read-only view is not enough: pandas hands out such views of columns that it changes later.
    is_frozen = isinstance(owner, np.ndarray) and owner.flags.owndata and not owner.flags.writeable
    has_writer = any(isinstance(view, np.ndarray) and view.flags.writeable for view in views)
    return (is_frozen or isinstance(owner, bytes)) and not has_writer


def note_borrowed(x: NDArray) -> None:
    """Remember the file that a borrowed array maps, if any, for `may_map_same_file`."""
    *_, owner = _owners(x)
    if isinstance(owner, mmap.mmap) and owner not in _borrowed_maps:
        _borrowed_maps[owner] = _mapping_of(x, owner)


def may_map_same_file(borrowed: NDArray, target: NDArray) -> bool:
    """Whether two arrays may be separate maps of one file. If a file is unknown, only its size can rule that out."""
    *_, owner = _owners(target)
    if not isinstance(owner, mmap.mmap):
        return False
    written = _mapping_of(target, owner)
    return any(
        read.file_id == written.file_id
        if read.file_id and written.file_id
        else read.file_size == written.file_size
        for other, read in _borrowed_maps.copy().items()
        if other is not owner and borrowed.ctypes.data in read.addresses
    )


def _owners(x: object) -> Iterator[object]:
    """Yield an array and the objects of which it is a view. The last one owns the memory."""
    while x is not None:
        yield x
        x = x.obj if isinstance(x, memoryview) else getattr(x, "base", None)


def _mapping_of(x: NDArray, owner: mmap.mmap) -> _Mapping:
    name = next((one.filename for one in _owners(x) if isinstance(one, np.memmap) and one.filename), None)
    file_size = file_id = None
    with suppress(OSError, ValueError):  # the map has no file, or the file has been renamed
        file_size = owner.size()
        # On Windows, an inode of 0 means that it is unknown.
        if name is not None and (status := Path(name).stat()).st_ino:
            file_id = status.st_dev, status.st_ino
    return _Mapping(range(*byte_bounds(np.frombuffer(owner, np.uint8))), file_size, file_id)
