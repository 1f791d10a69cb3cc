"""Keeping computed arrays on this machine: the small ones in memory, and the others in a temporary file."""

from __future__ import annotations

import functools
import math
import os
import pickle
import threading
import weakref
from collections.abc import Callable, Hashable, Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from coterie._base.system import scratch_files
from coterie.array._core import calls
from coterie.array._core.base import Array
from coterie.array._core.expressions import Block, Region
from coterie.array._core.memory import from_numpy
from coterie.array._core.types import NDArray

#: The most bytes that stay in memory.
ROOM = 128 << 20

# The most bytes of one write. Systems refuse more than 2 GiB.
_WRITE = 1 << 30


def keep(arrays: list[Array], room: float, compute: Callable[[list[Array]], Sequence[object]]) -> list[Array]:
    """Compute arrays together, and return arrays that read the results. At most `room` bytes stay in memory."""
    large = []
    for position, array in enumerate(arrays):
        if array.nbytes <= room or array.size <= 1:
            room -= array.nbytes
        else:
            large.append(position)
    spilled = {}
    if large:
        file = _File(sum(arrays[position].nbytes for position in large))
        spilled = {position: _Spilled(arrays[position], file) for position in large}
    wanted = [spilled[at].writing() if at in spilled else array for at, array in enumerate(arrays)]
    kept = []
    for position, result in enumerate(compute(wanted)):
        elements = np.asarray(result, wanted[position].dtype)
        kept.append(spilled[position].reading(elements) if position in spilled else from_numpy(elements, -1))
    return kept


class BlockStore:
    """Values that are computed once, by whichever thread asks first. Arrays beyond `room` bytes go to a file."""

    def __init__(self, room: float) -> None:
        self._room = room
        self._lock = threading.Lock()
        self._file: _File | None = None
        self._key_locks: dict[Hashable, threading.Lock] = {}
        self._loaders: dict[Hashable, Callable[[], object]] = {}

    def get(self, key: Hashable, compute: Callable[[], object]) -> Any:
        """Return the value of a key. Each caller gets its own copy of an array."""
        with self._key_locks.setdefault(key, threading.Lock()):
            if key not in self._loaders:
                value = compute()
                self._loaders[key] = self._loader(value)
                return value
        return self._loaders[key]()

    def _loader(self, value: object) -> Callable[[], object]:
        if type(value) not in (np.ndarray, np.ma.MaskedArray) or np.asarray(value).dtype.hasobject:
            return lambda: value
        pickled = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        size = len(pickled)
        with self._lock:
            if size <= self._room:
                self._room -= size
                return functools.partial(pickle.loads, pickled)
            file = self._file = self._file or _File(size)
        offset = file.append(pickled)
        return lambda: pickle.loads(file.read(offset, size))  # noqa: S301 - this process wrote it


def _no_room(cause: object) -> MemoryError:
    return MemoryError(
        f"several steps need the blocks of a function, but they cannot be kept in a temporary file: {cause}. "
        "Set TMPDIR to a directory with enough free space"
    )


class _File:
    """A temporary file of blocks, which disappears with its last reader."""

    def __init__(self, size: float) -> None:
        try:
            file, self._path = scratch_files.create()
        except OSError as error:
            raise _no_room(error) from error
        weakref.finalize(self, file.close)
        self._lock = threading.Lock()
        if size > (free := scratch_files.free_space(self._path)):
            raise _no_room(f"they take {size / 1e6:,.0f} MB, and the disk has {free / 1e6:,.0f} MB free")

    def append(self, data: bytes) -> int:
        """Write a block, and return its offset."""
        starts = range(0, max(len(data), 1), _WRITE)
        try:
            with self._lock:
                return min(scratch_files.append(self._path, data[start : start + _WRITE]) for start in starts)
        except OSError as error:
            raise _no_room(error) from error

    def read(self, offset: int, size: int) -> bytes:
        """Return the bytes of a block."""
        with os.fdopen(scratch_files.open_for_reading(self._path), "rb") as file:
            file.seek(offset)
            return file.read(size)


class _Spilled:
    """An array that goes to a file block by block."""

    def __init__(self, array: Array, file: _File) -> None:
        self._array = array
        self._file = file
        self._cuts = calls.block_cuts(array)

    def writing(self) -> Array:
        """Return the offset of each block. Computing the offsets writes the blocks."""

        def write(_block: Block, _region: Region, blocks: list[NDArray]) -> int:
            return self._file.append(blocks[0].tobytes())

        spans = [(axis, list(pairwise(cuts))) for axis, cuts in enumerate(self._cuts)]
        grid = [list(range(len(cuts))) for cuts in self._cuts]
        return calls.on_blocks(write, "a temporary file", [(self._array, spans)], grid, np.int64)

    def reading(self, offsets: NDArray) -> Array:
        """Return the array that reads the blocks at these offsets."""
        dtype = self._array.dtype

        def read(block: Block, region: Region, _blocks: list[NDArray]) -> NDArray:
            size = math.prod(end - start for start, end in region) * dtype.itemsize
            return np.frombuffer(self._file.read(int(offsets[block]), size), dtype)

        array = calls.on_blocks(read, "a temporary file", [], self._cuts, dtype)
        calls.function_of(array).stays_here = True
        return array
