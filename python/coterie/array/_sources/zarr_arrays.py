"""Reading and writing boxes of Zarr arrays on the calling thread, without zarr-python's event loop and its copies.

zarr-python remains the reference. It gets the arrays with other codecs or stores, the selections that are not boxes, and
each chunk that cannot be decoded here. So a damaged chunk raises zarr-python's own error, to which its key is added.
"""

from __future__ import annotations

import bisect
import contextlib
import functools
import gzip
import itertools
import operator
import sys
import threading
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from coterie._base.address import without_password
from coterie._base.borrowed import zarr as borrowed_zarr
from coterie._base.remote import is_temporary, with_retries
from coterie._base.system import at_fork
from coterie.array._core import chunking
from coterie.array._core.threads import this_thread
from coterie.array._core.types import NDArray, Shape
from coterie.array._sources import stored, zarr_shards
from coterie.array._sources.zarr_codecs import ChunkCodec, TruncatedChunkError, codec_of
from coterie.array._sources.zarr_stores import DirectoryChunks, FsspecChunks, chunks_in

# The start and the end along each axis.
_Box = Sequence[tuple[int, int]]
# What codecs raise for damaged data.
_DECODING_ERRORS = (ValueError, RuntimeError, EOFError, zlib.error, gzip.BadGzipFile)
# The number of elements that are compared with the fill value before a whole chunk is.
_SAMPLE = 64
# A write of a part of a chunk holds one of these. Handles with different shapes may write the same chunk.
_chunk_locks: list[threading.Lock] = []


def _create_locks() -> None:
    _chunk_locks[:] = [threading.Lock() for _ in range(256)]


_create_locks()
at_fork(after_in_child=_create_locks)


class _Overlap(NamedTuple):
    """The elements that a box shares with one chunk."""

    coordinates: Shape
    in_chunk: tuple[slice, ...]
    in_box: tuple[slice, ...]


class _Layout(NamedTuple):
    """How the chunks of an array are stored."""

    codec: ChunkCodec
    store: DirectoryChunks | FsspecChunks
    chunk_shape: Shape
    fill_value: Any
    #: The fill value, broadcast to the shape of a chunk.
    empty_chunk: NDArray
    #: The order of the elements in a result. It affects the last bits of what NumPy computes from them.
    order: Any
    fills_missing_chunks: bool
    writes_empty_chunks: bool


def is_zarr_array(thing: object) -> bool:
    """Whether `ZarrAccess` can stand in for an object. A subclass of `zarr.Array` has to see each call."""
    return type(thing) is getattr(sys.modules.get("zarr"), "Array", None) and borrowed_zarr.is_supported()


class ZarrAccess:
    """Stands in for a `zarr.Array` while it is indexed."""

    def __init__(self, array: Any) -> None:
        self._array = array
        self._dtype = array.dtype
        self._prefix = f"{array.path}/" if array.path else ""
        self._layout = _layout_of(array)
        self._stored = chunking.stored_chunks(array) or ()
        self._is_uneven = stored.has_uneven_grid(array)
        self._has_remote_shards = zarr_shards.has_remote_shards(array)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._for_reading() if name in ("oindex", "vindex") else self._array, name)

    def __getitem__(self, selection: Any) -> Any:
        if (box := self._box_of(selection)) is None:
            return self._for_reading()[selection]
        block = np.require(self.read(box), requirements="W")
        return block[tuple(slice(None) if type(one) is slice else 0 for one in selection)]

    def __setitem__(self, selection: Any, block: NDArray) -> None:
        layout = self._layout
        box = self._box_of(selection)
        if box is None or self._array.read_only or borrowed_zarr.needs_repair(self._array):
            self._array[selection] = block
            return
        block = block.reshape([end - start for start, end in box])
        with contextlib.ExitStack() as stack:
            locks = self._locks_for(box)
            for lock in locks:
                stack.enter_context(lock)
            if layout is not None and isinstance(layout.store, DirectoryChunks):
                block = block.astype(self._dtype, copy=False)
                for overlap in _overlaps(box, layout.chunk_shape):
                    part = block[overlap.in_box] if block.ndim else block
                    self._write_chunk(layout, layout.store, overlap, part)
            elif locks:
                self._write_parts_with_zarr(box, block)
            else:
                self._array[_slices(box)] = block

    def _locks_for(self, box: _Box) -> list[threading.Lock]:
        """Return the locks of the chunks or shards that a box may cover only in part, in the order for acquiring them."""
        if self._is_uneven:
            partial = [coordinates for coordinates, _ in self._divide(box)]
        elif any(start % size or end % size for (start, end), size in zip(box, self._stored, strict=True)):
            partial = [
                at
                for at, part in self._divide(box)
                if tuple(end - start for start, end in part) != self._stored
            ]
        else:
            return []
        numbers = {hash((self._prefix, coordinates)) % len(_chunk_locks) for coordinates in partial}
        return [_chunk_locks[number] for number in sorted(numbers)]

    def _write_parts_with_zarr(self, box: _Box, block: NDArray) -> None:
        """Write a box, and keep the rest of its chunks, even beyond the shape that this handle knows."""
        # zarr replaces the last chunk without reading it if a write reaches the end of the array.
        try:
            steps = self._array.chunks  # an uneven grid of shards grows only by whole chunks
        except NotImplementedError:
            steps = (1,) * self.ndim
        longer = borrowed_zarr.copy_array(self._array, shape=tuple(map(operator.add, self.shape, steps)))
        try:
            longer[_slices(box)] = block
        except _DECODING_ERRORS:  # a write may replace a damaged chunk
            self._array[_slices(box)] = block

    def _divide(self, box: _Box) -> list[tuple[Shape, _Box]]:
        """Return the coordinates of each chunk or shard that a box touches, and the part of the box that it holds."""
        if not self._is_uneven:
            return [
                (one.coordinates, _box_in_array(one, self._stored)) for one in _overlaps(box, self._stored)
            ]
        indices = []
        spans = []
        for (start, end), cuts in zip(box, chunking.stored_cuts(self._array), strict=True):
            touched = range(bisect.bisect_right(cuts, start) - 1, bisect.bisect_left(cuts, end))
            indices.append(touched)
            spans.append([(max(start, cuts[index]), min(end, cuts[index + 1])) for index in touched])
        return list(zip(itertools.product(*indices), itertools.product(*spans), strict=True))

    def read(self, box: _Box) -> NDArray:
        """Return the elements of a box, which may be read-only. If the array has shrunk, the result may be smaller."""
        layout = self._layout
        if layout is None:
            return self._read_with_zarr(box)
        # `resize` replaces the metadata, so the shape cannot be kept.
        metadata = self._array.metadata
        coordinates = []
        is_one_chunk = True
        for (start, end), size, length in zip(box, layout.chunk_shape, metadata.shape, strict=True):
            if end > length:
                return self._read_with_zarr(box)
            coordinates.append(start // size)
            is_one_chunk = is_one_chunk and end - start == size and not start % size
        if not is_one_chunk:
            return self._read_overlaps(layout, box)
        key = self._prefix + metadata.encode_chunk_key(tuple(coordinates))
        chunk = self._decode(layout, key, layout.store.read(key))
        return self._read_with_zarr(box) if chunk is None else np.asarray(chunk, self._dtype, layout.order)

    def _read_overlaps(self, layout: _Layout, box: _Box) -> NDArray:
        result = np.empty([end - start for start, end in box], self._dtype, layout.order)
        overlaps = _overlaps(box, layout.chunk_shape)
        keys = [self._key(overlap.coordinates) for overlap in overlaps]
        for overlap, key, data in zip(overlaps, keys, layout.store.read_all(keys), strict=True):
            if (chunk := self._decode(layout, key, data)) is None:
                result[overlap.in_box] = self._read_with_zarr(_box_in_array(overlap, layout.chunk_shape))
            else:
                result[overlap.in_box] = chunk[overlap.in_chunk]
        return result

    def _box_of(self, selection: Any) -> _Box | None:
        """Return the box of a selection that has an index or a contiguous slice for each axis, or else None."""
        shape = self._array.shape
        if type(selection) is not tuple or len(selection) != len(shape):
            return None
        box = []
        for one, length in zip(selection, shape, strict=True):
            if type(one) is int and 0 <= one < length:
                box.append((one, one + 1))
            elif type(one) is slice and one.step in (None, 1) and (one.stop or 0) <= length:
                indices = range(length)[one]
                box.append((indices.start, indices.start + len(indices)))
            else:
                return None
        return box

    def _decode(self, layout: _Layout, key: str, data: bytes | None) -> NDArray | None:
        """Return the elements of a chunk, or None if zarr-python has to judge its data, or its absence."""
        if data is None:
            return layout.empty_chunk if layout.fills_missing_chunks else None
        try:
            return layout.codec.decode(data)
        except TruncatedChunkError as error:
            self._name_chunk(error, key)
            raise
        except _DECODING_ERRORS:
            return None

    def _write_chunk(self, layout: _Layout, store: DirectoryChunks, overlap: _Overlap, part: NDArray) -> None:
        key = self._key(overlap.coordinates)
        chunk = part
        if part.shape != layout.chunk_shape:
            # Read even the last chunk of an axis, because another handle may have appended to it.
            data = store.read(key)
            try:
                old = layout.empty_chunk if data is None else self._decode(layout, key, data)
            except TruncatedChunkError:
                if not self._covers_chunk(layout, overlap):
                    raise
                old = layout.empty_chunk
            if old is None:
                self._write_with_zarr(layout, overlap, part)
                return
            chunk = old.astype(self._dtype, order="C")
            chunk[overlap.in_chunk] = part
        if layout.writes_empty_chunks or not _is_empty(chunk, layout.fill_value):
            store.write(key, layout.codec.encode(chunk))
        else:
            store.delete(key)

    def _covers_chunk(self, layout: _Layout, overlap: _Overlap) -> bool:
        """Whether an overlap has all elements of its chunk that lie within the array."""
        axes = zip(_box_in_array(overlap, layout.chunk_shape), layout.chunk_shape, self.shape, strict=True)
        return all(
            not start % size and end == min(start + size, length) for (start, end), size, length in axes
        )

    def _write_with_zarr(self, layout: _Layout, overlap: _Overlap, part: NDArray) -> None:
        try:
            self._array[_slices(_box_in_array(overlap, layout.chunk_shape))] = part
        except _DECODING_ERRORS as error:
            self._name_chunk(error, self._key(overlap.coordinates))
            raise

    def _read_with_zarr(self, box: _Box) -> NDArray:
        try:
            return np.asarray(self._for_reading()[_slices(box) or ...])
        except _DECODING_ERRORS as error:
            if (coordinates := self._find_damaged_chunk(box)) is not None:
                self._name_chunk(error, self._key(coordinates))
            raise
        except Exception as error:
            if not is_temporary(error):
                raise
            return self._read_each_object(box, error)

    def _read_each_object(self, box: _Box, first_error: Exception | None) -> NDArray:
        """Read a box after a temporary failure, with separate retries for each chunk or shard."""
        array = self._for_reading()
        result = np.empty([end - start for start, end in box], self._dtype, array.order)
        for coordinates, part in self._divide(box):
            read = functools.partial(array.__getitem__, _slices(part))
            in_box = [
                (start - origin, end - origin) for (start, end), (origin, _) in zip(part, box, strict=True)
            ]
            result[_slices(in_box)] = with_retries(read, f"the chunk {self._key(coordinates)!r}", first_error)
            first_error = None
        return result

    def _for_reading(self) -> Any:
        """Return the array. If it has remote shards, all ranges that a request reads from one come from one version."""
        if not self._has_remote_shards:
            return self._array
        versions = getattr(this_thread.context, "versions", {})
        return zarr_shards.with_version_checks(self._array, versions.setdefault(self, {}))

    def _find_damaged_chunk(self, box: _Box) -> Shape | None:
        """Return the coordinates of the first chunk or shard that makes the read of a box fail."""
        parts = self._divide(box)
        if len(parts) == 1:
            return parts[0][0]
        for coordinates, part in parts:
            try:
                self._array[_slices(part)]
            except _DECODING_ERRORS:
                return coordinates
        return None

    def _name_chunk(self, error: Exception, key: str) -> None:
        """Add a chunk's key to an error. The error keeps its class, which programs may catch."""
        context = f"cannot read the chunk {key!r} of {without_password(str(self._array.store))}"
        if type(error) in (*_DECODING_ERRORS, TruncatedChunkError) and error.args == (str(error),):
            error.args = (f"{context}: {error}",)
        else:
            error.add_note(context)

    def _key(self, coordinates: Shape) -> str:
        return f"{self._prefix}{self._array.metadata.encode_chunk_key(coordinates)}"


def _layout_of(array: Any) -> _Layout | None:
    """Return the layout of an array's chunks, or None if only zarr-python can read and write them."""
    import zarr

    metadata = array.metadata
    has_size_limit = zarr.config.get("codec_pipeline.max_decompressed_nbytes", None)
    try:
        if has_size_limit or getattr(metadata, "storage_transformers", ()):
            return None
        store = chunks_in(array.store)
        codec = codec_of(array)
        if store is None or codec is None or not borrowed_zarr.has_own_pipeline(array):
            return None
        config = borrowed_zarr.config_of(array)
        fill_value = metadata.dtype.default_scalar() if array.fill_value is None else array.fill_value
        return _Layout(
            codec,
            store,
            array.chunks,
            fill_value,
            np.broadcast_to(np.asarray(fill_value, array.dtype), array.chunks),
            array.order,
            getattr(config, "read_missing_chunks", True),
            config.write_empty_chunks,
        )
    except (AttributeError, NotImplementedError):  # an interface has changed, or the chunks are irregular
        return None


def _overlaps(box: _Box, chunk_shape: Shape) -> list[_Overlap]:
    """Return the overlap of a box with each chunk that it touches."""
    indices = []
    in_chunk = []
    in_box = []
    for (start, end), size in zip(box, chunk_shape, strict=True):
        if start == end:
            return []
        origins = range(start - start % size, end, size)
        indices.append(range(start // size, (end - 1) // size + 1))
        in_chunk.append([slice(max(start - origin, 0), end - origin) for origin in origins])
        in_box.append([slice(max(origin - start, 0), origin + size - start) for origin in origins])
    return list(map(_Overlap, *(itertools.product(*axes) for axes in (indices, in_chunk, in_box))))


def _box_in_array(overlap: _Overlap, chunk_shape: Shape) -> _Box:
    axes = zip(overlap.coordinates, overlap.in_chunk, chunk_shape, strict=True)
    return [(index * size + one.start, index * size + min(one.stop, size)) for index, one, size in axes]


def _slices(box: _Box) -> tuple[slice, ...]:
    return tuple(itertools.starmap(slice, box))


def _is_empty(chunk: NDArray, fill_value: object) -> bool:
    """Whether a chunk has only the fill value, by zarr's rules for NaN and negative zero."""
    # While another thread imports `zarr.buffer`, it is not yet an attribute of `zarr`.
    from zarr.buffer.cpu import NDBuffer

    sample = chunk.flat[:: chunk.size // _SAMPLE + 1]
    return all(NDBuffer.from_numpy_array(elements).all_equal(fill_value) for elements in (sample, chunk))
