"""Compressed files: recognized by their first bytes, and read to their end without seeking."""

from __future__ import annotations

import bz2
import contextlib
import functools
import gzip
import io
import itertools
import lzma
import re
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from pathlib import PurePath
from types import ModuleType
from typing import IO, Any

from coterie._base.address import without_password
from coterie.exceptions import ConfigError

# The magic number of each compression format. The second alternative for zstd matches a skippable frame.
_MAGIC = {
    "gzip": rb"\x1f\x8b",
    "bz2": rb"BZh[1-9](1AY&SY|\x17rE8P\x90)",
    "xz": rb"\xfd7zXZ\x00",
    "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",
}
_ENDINGS = {".gz": "gzip", ".gzip": "gzip", ".bz2": "bz2", ".xz": "xz", ".zst": "zstd", ".zstd": "zstd"}
# Prefixes of the magic numbers, to recognize a file that is truncated within its magic number.
_STUBS = (b"\x1f", b"\xfd7zXZ", b"\x28\xb5\x2f", *(b"BZh%d1AY&S" % level for level in range(1, 10)))
_CHUNK = 1 << 16


def check_compression(kind: str | None) -> None:
    """Raise an error for an unknown compression name."""
    if kind is not None and kind != "infer" and kind not in _MAGIC:
        raise ConfigError(f"compression={kind!r} is not one of {', '.join(_MAGIC)}, 'infer' and None")


def _named(path: str) -> str | None:
    return _ENDINGS.get(PurePath(path.partition("::")[0] if "://" in path else path).suffix.lower())


def without_ending(path: str) -> str:
    """Return a path without its compression suffix."""
    return path.rpartition(".")[0] if _named(path) else path


def _library(kind: str) -> ModuleType:
    if kind != "zstd":
        return {"gzip": gzip, "bz2": bz2, "xz": lzma}[kind]
    for name in ("compression.zstd", "backports.zstd", "zstandard"):
        with contextlib.suppress(ImportError):
            return import_module(name)
    raise ModuleNotFoundError(
        "files compressed with zstd need Python 3.14, or: pip install backports.zstd", name="backports.zstd"
    )


def compressing(file: IO[bytes], kind: str | None, path: str) -> Any:
    """Return a file object that compresses into `file`; ``"infer"`` takes the format from the suffix of `path`."""
    kind = _named(path) if kind == "infer" else kind
    if kind == "gzip":
        # An empty name keeps the temporary file's name out of the gzip header.
        return gzip.GzipFile("", "wb", fileobj=file)
    return file if kind is None else _library(kind).open(file, "wb")


def decompressed(file: IO[bytes], kind: str | None, path: str) -> IO[bytes]:
    """Return the content of a file; ``"infer"`` takes the compression from its first bytes."""
    if kind == "infer":
        head, file = peeked(file, 10)
        kind = next((name for name, magic in _MAGIC.items() if re.match(magic, head)), None)
        if kind is None and head and _named(path) and any(stub.startswith(head) for stub in _STUBS):
            raise EOFError(f"{without_password(path)} is truncated: it has only {len(head)} bytes")
    return file if kind is None else stream_of(_content(file, kind, path))


def _content(file: IO[bytes], kind: str, path: str) -> Iterator[bytes]:
    library = _library(kind)
    try:
        if kind == "gzip":
            with gzip.open(file) as members:
                yield from chunks_of(members.read)
        else:
            # Decode the frames here, because the file classes of these libraries stop silently at padding or at a
            # damaged later frame. zstandard's class also stops silently at a truncated frame.
            name = {"bz2": "BZ2Decompressor", "xz": "LZMADecompressor", "zstd": "ZstdDecompressor"}[kind]
            yield from _frames(chunks_of(file.read), getattr(library, name))
    except Exception as error:
        error.add_note(f"{without_password(path)} cannot be read as {kind}.")
        raise


def _frames(chunks: Iterator[bytes], decompressor: Callable[[], Any]) -> Iterator[bytes]:
    """Decompress consecutive frames, skipping any zeros between and after them."""
    data = next(chunks, b"")
    while True:
        frame = decompressor()
        # zstandard's decompressor has a different interface, which cannot limit the size of its output.
        limit: tuple[int, ...] = (_CHUNK,)
        if hasattr(frame, "decompressobj"):
            frame = frame.decompressobj()
            limit = ()
        while not frame.eof:
            if not data and getattr(frame, "needs_input", True) and not (data := next(chunks, b"")):
                raise EOFError("the compressed file is truncated")
            yield frame.decompress(data, *limit)
            data = b""
        unpadded = (chunk.lstrip(b"\0") for chunk in itertools.chain((frame.unused_data,), chunks))
        if not (data := next(filter(None, unpadded), b"")):
            return


def peeked(file: IO[bytes], count: int) -> tuple[bytes, IO[bytes]]:
    """Return the first bytes of a newly opened file, and a file object that still yields all bytes."""
    head = file.read(count)
    if not file.seekable():
        return head, stream_of(itertools.chain((head,), chunks_of(file.read)))
    file.seek(0)
    return head, file


def chunks_of(read: Callable[[int], bytes]) -> Iterator[bytes]:
    """Return the rest of a file in pieces."""
    return iter(functools.partial(read, _CHUNK), b"")


def stream_of(chunks: Iterable[bytes]) -> IO[bytes]:
    """Wrap chunks of bytes in a file object that is not seekable."""
    return io.BufferedReader(_Chunks(chunks), _CHUNK)


class _Chunks(io.RawIOBase):
    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        count = min(len(buffer), len(rest))
        buffer[:count] = rest[:count]
        self._rest = rest[count:]
        return count
