"""Converting between the elements of a Zarr chunk and its stored bytes, for the common chains of codecs.

Such a chain has an optional transposition, a byte order, at most one compressor, and an optional checksum. A decoder
never allocates much more than one chunk, whatever size the stored bytes claim.

zarr-python's event loop and copies hold the GIL, and can cost more than decoding. So the engine's threads decode
these chunks with numcodecs. zarr-python remains the reference: it gets every other layout and each chunk that fails
to decode.
"""

from __future__ import annotations

import functools
import math
import struct
import zlib
from collections.abc import Callable
from importlib import import_module
from typing import Any

import numpy as np

from coterie._base.borrowed import zarr as borrowed_zarr
from coterie.array._core.types import DType, NDArray, Shape

_ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
# The sizes in a header of Blosc: of the decoded data, and of the stored data with the header.
_BLOSC_SIZES = struct.Struct("<4xI4xI")
_WRONG_SIZE = "the stored data does not have the size of a chunk"


class TruncatedChunkError(RuntimeError, ValueError):
    """A Blosc chunk is shorter than its header says. Releases of zarr and numcodecs raise either base class."""


class ChunkCodec:
    """The way in which an array stores each of its chunks.

    `dtype` has the stored byte order, and `axes` are in the stored order, the slowest first. `compressor` and `checksum`
    are codecs of numcodecs, or None.
    """

    def __init__(self, shape: Shape, dtype: DType, axes: Shape, compressor: Any, checksum: Any) -> None:
        self._shape = shape
        self._dtype = dtype
        self._axes = axes
        self._compressor = compressor
        self._checksum = checksum
        self._size = math.prod(shape) * dtype.itemsize
        inner_axes = (axes[axes.index(axis) + 1 :] for axis in range(len(shape)))
        self._strides = [dtype.itemsize * math.prod(shape[axis] for axis in inner) for inner in inner_axes]
        self._decompress = None if compressor is None else _decompressor(compressor.codec_id)

    def decode(self, data: Any) -> NDArray:
        """Return the elements of a whole chunk, which may be read-only."""
        if self._checksum is not None:
            data = memoryview(self._checksum.decode(data))
        if self._decompress is not None:
            data = self._decompress(data, self._size)
        if len(data) != self._size:
            raise ValueError(_WRONG_SIZE)
        return np.ndarray(self._shape, self._dtype, data, 0, self._strides)

    def encode(self, chunk: NDArray) -> Any:
        """Return the bytes to store for a whole chunk."""
        elements = np.ascontiguousarray(chunk.transpose(self._axes), self._dtype).ravel()
        # Blosc shuffles by the size of the elements that it is given, unless its settings have a size.
        data = elements.view(np.uint8) if self._compressor is None else self._compressor.encode(elements)
        return data if self._checksum is None else self._checksum.encode(data)


def codec_of(array: Any) -> ChunkCodec | None:
    """Return the codec for the chunks of a Zarr array, or None if its dtype or its codecs are not among the common ones."""
    if array.dtype.kind not in "biufcMmSU" or not array.dtype.itemsize:
        return None
    return _codec_of_format_2(array) if array.metadata.zarr_format == 2 else _codec_of_format_3(array)


def _codec_of_format_2(array: Any) -> ChunkCodec | None:
    import numcodecs

    metadata = array.metadata
    known = (type(None), numcodecs.Zstd, numcodecs.Blosc, numcodecs.LZ4, numcodecs.GZip, numcodecs.Zlib)
    if metadata.filters or type(metadata.compressor) not in known:
        return None
    axes = tuple(range(array.ndim))
    stored_axes = axes if metadata.order == "C" else axes[::-1]
    return ChunkCodec(array.chunks, array.dtype, stored_axes, metadata.compressor, None)


def _codec_of_format_3(array: Any) -> ChunkCodec | None:
    import numcodecs
    import zarr.codecs as kinds

    chain = list(array.metadata.codecs)
    axes = chain.pop(0).order if type(chain[0]) is kinds.TransposeCodec else range(array.ndim)
    if type(serializer := chain.pop(0)) is not kinds.BytesCodec:
        return None
    endian = serializer.to_dict().get("configuration", {}).get("endian")
    dtype = array.dtype if endian is None else array.dtype.newbyteorder(endian)
    checksum = None
    if chain and type(chain[-1]) is kinds.Crc32cCodec:
        chain.pop()
        checksum = numcodecs.CRC32C(location="end")
    compressors = {
        kinds.ZstdCodec: lambda codec: numcodecs.Zstd(codec.level, codec.checksum),
        kinds.GzipCodec: lambda codec: numcodecs.GZip(codec.level),
        kinds.BloscCodec: borrowed_zarr.blosc_of,
    }
    compressor = None
    if chain and type(chain[0]) in compressors:
        codec = chain.pop(0)
        compressor = compressors[type(codec)](codec)
    return None if chain else ChunkCodec(array.chunks, dtype, tuple(axes), compressor, checksum)


def _decompressor(name: str) -> Callable[[Any, int], Any]:
    """Return the function that decompresses stored bytes, given the size that the result should have."""
    if name in ("zlib", "gzip"):
        return functools.partial(_inflate, zlib.MAX_WBITS + (16 if name == "gzip" else 0))
    checked = {"zstd": _decompress_zstd, "blosc": _decompress_blosc, "lz4": _decompress_lz4}[name]
    # The `decode` method of a codec runs more Python code than the function of its module.
    return functools.partial(checked, import_module(f"numcodecs.{name}").decompress)


def _inflate(window_bits: int, data: Any, size: int) -> bytes:
    stream = zlib.decompressobj(window_bits)
    # With room for one more byte, zlib reads on to the end of the stream, where it verifies the checksum.
    inflated = stream.decompress(data, size + 1)
    if not stream.eof or stream.unused_data:
        raise ValueError(_WRONG_SIZE)
    return inflated


def _decompress_zstd(decompress: Callable[..., Any], data: Any, size: int) -> Any:
    # RFC 8878, section 3.1.1.1, describes the header.
    if data[:4] != _ZSTD_MAGIC or len(data) == len(_ZSTD_MAGIC):
        raise ValueError("the stored data does not begin with a frame of Zstandard")
    descriptor = data[4]
    is_single_segment = descriptor >> 5 & 1
    start = 6 - is_single_segment + (0, 1, 2, 4)[descriptor & 3]
    width = (is_single_segment, 2, 4, 8)[descriptor >> 6]
    if width and int.from_bytes(data[start : start + width], "little") + (256 if width == 2 else 0) != size:
        raise ValueError(_WRONG_SIZE)
    # The buffer also bounds a frame without a size, and any further frames. numcodecs checks that they fill it.
    return decompress(data, np.empty(size, np.uint8))


def _decompress_blosc(decompress: Callable[..., Any], data: Any, size: int) -> Any:
    # Blosc trusts its header, and numcodecs before 0.18 lets it read past the end of the data.
    if len(data) < _BLOSC_SIZES.size:
        raise TruncatedChunkError(f"{len(data)} bytes are too few for the header of Blosc")
    decoded_size, stored_size = _BLOSC_SIZES.unpack_from(data)
    if len(data) < stored_size:
        raise TruncatedChunkError(f"it has {len(data)} bytes, but its header of Blosc says {stored_size}")
    if decoded_size != size:
        raise ValueError(_WRONG_SIZE)
    return decompress(data)


def _decompress_lz4(decompress: Callable[..., Any], data: Any, size: int) -> Any:
    if int.from_bytes(data[:4], "little") != size:
        raise ValueError(_WRONG_SIZE)
    return decompress(data)
