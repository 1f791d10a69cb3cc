"""Converting between the elements of a Zarr chunk and its stored bytes, for the common chains of codecs.

Such a chain has an optional transposition, a byte order, at most one compressor, and an optional checksum. A decoder
never writes more than one chunk, whatever size the stored bytes claim, and it raises an error unless it fills the chunk.
"""

from __future__ import annotations

import functools
import struct
import zlib
from collections.abc import Callable
from dataclasses import dataclass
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


@dataclass(frozen=True)
class ChunkCodec:
    """The way in which an array stores each of its chunks."""

    #: The dtype in the stored byte order.
    dtype: DType
    #: The chunk's axes in the stored order, the slowest first.
    axes: Shape
    #: The codecs of numcodecs, or None.
    compressor: Any
    checksum: Any

    def decode(self, data: Any, chunk: NDArray) -> None:
        """Fill an array with the elements of a whole chunk."""
        if self.checksum is not None:
            data = memoryview(self.checksum.decode(data))
        decompress = _DECOMPRESSORS[getattr(self.compressor, "codec_id", None)]
        target = chunk.transpose(self.axes)
        is_in_place = target.flags.c_contiguous and target.dtype == self.dtype
        stored = target if is_in_place else np.empty(target.shape, self.dtype)
        decompress(self.compressor, data, stored.ravel().view(np.uint8))
        if not is_in_place:
            target[...] = stored

    def encode(self, chunk: NDArray) -> Any:
        """Return the bytes to store for a whole chunk."""
        elements = np.ascontiguousarray(chunk.transpose(self.axes), self.dtype).ravel()
        # Blosc shuffles by the size of the elements that it is given, unless its settings have a size.
        data = elements.view(np.uint8) if self.compressor is None else self.compressor.encode(elements)
        return data if self.checksum is None else self.checksum.encode(data)


def codec_of(array: Any) -> ChunkCodec | None:
    """Return the codec for the chunks of a Zarr array, or None if its dtype or its codecs are not among the common ones."""
    if array.dtype.kind not in "biufcMmSU" or not array.dtype.itemsize:
        return None
    return _codec_of_format_2(array) if array.metadata.zarr_format == 2 else _codec_of_format_3(array)


def _codec_of_format_2(array: Any) -> ChunkCodec | None:
    numcodecs = import_module("numcodecs")
    metadata = array.metadata
    known = (type(None), numcodecs.Zstd, numcodecs.Blosc, numcodecs.LZ4, numcodecs.GZip, numcodecs.Zlib)
    if metadata.filters or type(metadata.compressor) not in known:
        return None
    axes = tuple(range(array.ndim))
    return ChunkCodec(array.dtype, axes if metadata.order == "C" else axes[::-1], metadata.compressor, None)


def _codec_of_format_3(array: Any) -> ChunkCodec | None:
    numcodecs = import_module("numcodecs")
    kinds = import_module("zarr.codecs")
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
    return None if chain else ChunkCodec(dtype, tuple(axes), compressor, checksum)


def _copy(_codec: object, data: Any, out: NDArray) -> None:
    if len(data) != len(out):
        raise ValueError(_WRONG_SIZE)
    out[:] = np.frombuffer(data, np.uint8)


def _inflate(window_bits: int, codec: object, data: Any, out: NDArray) -> None:
    stream = zlib.decompressobj(window_bits)
    # With room for one more byte, zlib reads on to the end of the stream, where it verifies the checksum.
    inflated = stream.decompress(data, len(out) + 1)
    if not stream.eof or stream.unused_data:
        raise ValueError(_WRONG_SIZE)
    _copy(codec, inflated, out)


# numcodecs accepts an `out` that is too long, and leaves the rest of it as it was. So these compare the sizes first.


def _decompress_zstd(codec: Any, data: Any, out: NDArray) -> None:
    if data[:4] != _ZSTD_MAGIC:
        raise ValueError("the stored data does not begin with a frame of Zstandard")
    # RFC 8878, section 3.1.1.1, describes the header. If it has no size, numcodecs expects that of `out`.
    descriptor = data[4]
    is_single_segment = descriptor >> 5 & 1
    start = 6 - is_single_segment + (0, 1, 2, 4)[descriptor & 3]
    width = (is_single_segment, 2, 4, 8)[descriptor >> 6]
    size = int.from_bytes(data[start : start + width], "little") + (256 if width == 2 else 0)
    if width and size != len(out):
        raise ValueError(_WRONG_SIZE)
    codec.decode(data, out)


def _decompress_blosc(codec: Any, data: Any, out: NDArray) -> None:
    # Blosc trusts its header, and numcodecs before 0.18 lets it read past the end of the data.
    if len(data) < _BLOSC_SIZES.size:
        raise TruncatedChunkError(f"{len(data)} bytes are too few for the header of Blosc")
    size, stored_size = _BLOSC_SIZES.unpack_from(data)
    if len(data) < stored_size:
        raise TruncatedChunkError(f"it has {len(data)} bytes, but its header of Blosc says {stored_size}")
    if size != len(out):
        raise ValueError(_WRONG_SIZE)
    codec.decode(data, out)


def _decompress_lz4(codec: Any, data: Any, out: NDArray) -> None:
    if int.from_bytes(data[:4], "little") != len(out):
        raise ValueError(_WRONG_SIZE)
    codec.decode(data, out)


_DECOMPRESSORS: dict[str | None, Callable[[Any, Any, NDArray], None]] = {
    None: _copy,
    "zstd": _decompress_zstd,
    "blosc": _decompress_blosc,
    "lz4": _decompress_lz4,
    "zlib": functools.partial(_inflate, zlib.MAX_WBITS),
    "gzip": functools.partial(_inflate, zlib.MAX_WBITS + 16),
}
