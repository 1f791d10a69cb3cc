"""Keeping computed arrays on this machine: the small ones in memory, and the others in a temporary file."""

from __future__ import annotations

import math
import os
import warnings
import weakref
from collections.abc import Callable, Sequence
from itertools import pairwise

import numpy as np

from coterie._base.system import scratch_files
from coterie.array._core import calls
from coterie.array._core.base import Array
from coterie.array._core.expressions import Block, Region
from coterie.array._core.memory import from_numpy
from coterie.array._core.types import NDArray

#: The most bytes that stay in memory.
ROOM = 128 << 20

_Compute = Callable[[list[Array]], Sequence[object]]


class _SpillError(Exception):
    """The file cannot take the blocks. Unlike an `OSError`, this cannot come from a user's function."""


def keep(arrays: list[Array], room: float, compute: _Compute) -> list[Array]:
    """Compute arrays together, and return arrays that read the results. At most `room` bytes stay in memory.

    If the others cannot be written, warn and return the arrays themselves.
    """
    try:
        return _kept(arrays, room, compute)
    except _SpillError as error:
        message = (
            "your function runs more than once for each chunk, so the result is wrong if its blocks vary. They cannot "
            f"be kept in a temporary file: {error}. Set TMPDIR to a directory with enough free space"
        )
    warnings.warn(message, RuntimeWarning, stacklevel=1)
    return arrays


def _kept(arrays: list[Array], room: float, compute: _Compute) -> list[Array]:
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


class _File:
    """A temporary file of blocks, which disappears with the last array that reads it."""

    def __init__(self, size: float) -> None:
        try:
            file, self._path = scratch_files.create()
        except OSError as error:
            raise _SpillError(error) from error
        weakref.finalize(self, file.close)
        if size > scratch_files.free_space(self._path) / 2:
            raise _SpillError(f"{size / 1e6:,.0f} MB are more than half of the free disk space")

    def append(self, block: NDArray) -> int:
        """Write a block, and return its offset."""
        try:
            return scratch_files.append(self._path, block.tobytes())
        except OSError as error:
            raise _SpillError(error) from error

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
            return self._file.append(blocks[0])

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
