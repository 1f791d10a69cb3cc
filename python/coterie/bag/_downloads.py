"""Files on web servers and in S3, read with few requests and with retries.

The response to the first request for bytes also gives the file's present size, and shows whether the server sends
ranges. fsspec's files would ask for each separately.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import zlib
from collections.abc import Callable, Generator, Mapping
from http import HTTPStatus
from typing import IO, Any, NamedTuple

from coterie._base.address import without_password
from coterie._base.remote import read_s3_body, status_of, with_retries
from coterie._base.versions import Version, size_in, version_of
from coterie.bag._compression import decompressed, stream_of

#: The bytes to request first from a file that is read from start to end.
FROM_START = range(1 << 23)
# The size of a reader's buffer, and the least that a request asks for.
_BUFFER = 1 << 16


class _Part(NamedTuple):
    """A server's answer to a request for a range. It may have fewer bytes than were requested."""

    data: bytes
    file_size: int
    #: The headers of the response.
    fields: Mapping[str, Any] = {}

    @property
    def version(self) -> Version:
        return version_of(self.fields, self.file_size)


def open_object(system: Any, path: str, first: range) -> IO[bytes]:
    """Open an object in S3. `first` has the offsets of the bytes that are needed first."""
    request = _S3Object(system, path).part
    part = with_retries(functools.partial(request, first), path)
    # s3fs asks for 50 MiB at a time.
    return _seekable(request, path, first, part, 1 << 26)


def open_url(system: Any, url: str, first: range, stack: contextlib.ExitStack) -> IO[bytes]:
    """Open a file on a web server, until `stack` closes. The file is not seekable if the server sends no ranges."""
    file = stack.enter_context(contextlib.closing(_WebFile(system, url)))
    try:
        part = with_retries(functools.partial(file.first_part, first), url)
    except FileNotFoundError:
        raise
    except Exception as error:
        # fsspec reports any failure of a web server as a missing file, and programs catch that.
        missing = FileNotFoundError(without_password(url))
        missing.add_note(f"The request failed: {error}")
        raise missing from error
    if part is not None:
        return _seekable(file.part, url, first, part, len(FROM_START))
    # Decompress here instead of in aiohttp, which does not notice that a gzip stream is truncated.
    return decompressed(stream_of(file.chunks()), file.encoding, url)


def version_of_download(file: IO[bytes]) -> Version:
    """Return the version of a file from `open_object` or `open_url`. It is unknown if the server sends no ranges."""
    raw = getattr(file, "raw", None)
    return raw.version if isinstance(raw, _Ranges) else Version()


def _seekable(
    request: Callable[[range], _Part], name: str, first: range, part: _Part, step: int
) -> IO[bytes]:
    """Return a file that starts with a part in memory. If it is read from start to end, it requests `step` bytes at a time."""
    read_ahead = step if first == FROM_START else _BUFFER
    return io.BufferedReader(_Ranges(request, name, first.start, part, read_ahead), _BUFFER)


class _Ranges(io.RawIOBase):
    """A file that keeps the last range that it has received.

    Each response is read at once. So a failed request can be repeated, and no connection waits for a slow reader.
    """

    def __init__(
        self, request: Callable[[range], _Part], name: str, start: int, part: _Part, read_ahead: int
    ) -> None:
        self._request = request
        self._name = name
        self._read_ahead = read_ahead
        self.version = part.version
        self._size = part.file_size
        self._start = start
        self._data = part.data
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = (
            offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}[whence]
        )
        return self._position

    def readinto(self, buffer: Any) -> int:
        if self._position >= self._size:
            return 0
        if not 0 <= self._position - self._start < len(self._data):
            self._fetch(len(buffer) + self._read_ahead)
        offset = self._position - self._start
        data = memoryview(self._data)[offset : offset + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _fetch(self, count: int) -> None:
        wanted = range(self._position, min(self._position + count, self._size))
        self._data = b""  # so that only one range is in memory
        self._start = wanted.start
        part = with_retries(functools.partial(self._request, wanted), self._name)
        self.version.check(part.version, self._name)
        self._data = part.data
        if not self._data:
            raise OSError(
                f"{without_password(self._name)} has {self._size} bytes, but its server sends none from byte {wanted.start} on"
            )


class _S3Object:
    """The requests for one version of an object."""

    def __init__(self, system: Any, path: str) -> None:
        self._system = system
        self._path = path
        bucket, key, version = system.split_path(path)
        self._arguments = {"Bucket": bucket, "Key": key, **system.req_kw}
        if version:
            self._arguments["VersionId"] = version
        self._etag: str | None = None

    def part(self, wanted: range) -> _Part:
        try:
            response = self._system.call_s3("get_object", Range=_header_of(wanted), **self._arguments)
        except OSError as error:
            if status_of(error) == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                return _Part(b"", self._system.size(self._path) if wanted.start else 0)
            raise
        import fsspec.asyn

        data = fsspec.asyn.sync(self._system.loop, read_s3_body, response["Body"], self._path)
        self._etag = self._etag or response.get("ETag")
        if response.get("ETag") != self._etag:
            import s3fs.utils

            raise s3fs.utils.FileExpired(self._path, self._etag)
        if self._system.version_aware and response.get("VersionId"):
            self._arguments["VersionId"] = response["VersionId"]
        if (size := size_in(response.get("ContentRange", ""))) is None:
            return _Part(data[wanted.start :], len(data), response)
        return _Part(data, size, response)


class _WebFile:
    """The requests for a URL. At most one response is open."""

    def __init__(self, system: Any, url: str) -> None:
        self._system = system
        self._url = url
        # fsspec's file for the body of the open response.
        self._body: Any = None
        #: The compression that the server has applied to the bytes of `chunks`.
        self.encoding: str | None = None
        # The length and the checksum of what `chunks` has yielded.
        self._length = 0
        self._checksum = 0

    def close(self) -> None:
        if self._body is not None:
            self._body.close()
            self._body = None

    def first_part(self, wanted: range) -> _Part | None:
        """Request a range. Return None if the server sends none; `chunks` then has the whole file."""
        if (part := self._range(wanted)) is not None:
            return part
        response = self._body.r
        length = response.content_length
        # A few servers send a range as if it were the whole file.
        if wanted.start or length == len(wanted) or response.status == HTTPStatus.PARTIAL_CONTENT:
            self._get(None)
        elif length is not None and length < len(wanted) and not _is_encoded(response):
            return _Part(self._body.read(), length, response.headers)
        return None

    def part(self, wanted: range) -> _Part:
        """Request a range from a server that has sent one before."""
        if (part := self.first_part(wanted)) is None:
            raise OSError(f"the server of {without_password(self._url)} has stopped sending ranges")
        return part

    def chunks(self) -> Generator[bytes]:
        """Yield the whole file."""
        while chunk := with_retries(self._next_chunk, self._url):
            self._length += len(chunk)
            self._checksum = zlib.crc32(chunk, self._checksum)
            yield chunk

    def _range(self, wanted: range) -> _Part | None:
        """Request a range, and return it. If the response is anything else, leave it open and return None."""
        try:
            self._get(wanted)
        except Exception as error:
            if status_of(error) != HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
                raise
            size = self._system.size(self._url) or 0
            # Some servers also refuse a range that only ends after the end of the file.
            if wanted.start < size < wanted.stop:
                return self._range(range(wanted.start, size))
            return _Part(b"", size)
        response = self._body.r
        content_range = response.headers.get("Content-Range", "")
        is_range = response.status == HTTPStatus.PARTIAL_CONTENT or content_range.startswith(
            f"bytes {wanted.start}-"
        )
        if not is_range or _is_encoded(response):
            return None
        data = self._body.read()
        size = size_in(content_range) or self._system.size(self._url)
        return None if size is None else _Part(data, size, response.headers)

    def _get(self, wanted: range | None, *, decompresses: bool = False) -> None:
        """Send a request, and keep its response open."""
        self.close()
        headers = dict(self._system.kwargs.get("headers") or {})
        if wanted is not None:
            headers["Range"] = _header_of(wanted)
        # With any size but 0, fsspec does not ask for the real one.
        options = {"block_size": 0, "size": 1, "headers": headers, "auto_decompress": decompresses}
        self._body = self._system.open(self._url, "rb", **options)
        encoding = self._body.r.headers.get("Content-Encoding", "").lower()
        self.encoding = encoding if encoding in ("gzip", "zstd") else None
        if encoding not in ("", "identity", "gzip", "zstd") and not decompresses:
            self._get(None, decompresses=True)

    def _next_chunk(self) -> bytes:
        try:
            if self._body is None:
                self._resume()
            chunk: bytes = self._body.read(_BUFFER)
        except Exception:
            self.close()
            raise
        return chunk

    def _resume(self) -> None:
        """Request the whole file again, and skip what `chunks` has yielded."""
        self._get(None)
        left = self._length
        checksum = 0
        while left and (chunk := self._body.read(min(left, _BUFFER))):
            checksum = zlib.crc32(chunk, checksum)
            left -= len(chunk)
        if left or checksum != self._checksum:
            raise OSError(
                f"{without_password(self._url)} has changed while it was being read: compute the bag again"
            )


def _is_encoded(response: Any) -> bool:
    return response.headers.get("Content-Encoding", "").lower() not in ("", "identity")


def _header_of(wanted: range) -> str:
    return f"bytes={wanted.start}-{wanted.stop - 1}"
