"""Text files as partitions: how they are cut and decoded."""

from __future__ import annotations

import codecs
import contextlib
import io
import itertools
import math
import operator
import os
import re
from collections.abc import Callable, Iterable, Iterator
from typing import IO, Any, NamedTuple

from coterie._base.address import without_password
from coterie._base.contexts import contextmanager
from coterie._base.exports import import_on_use
from coterie._base.text import encoding_of
from coterie.bag._compression import decompressed, peeked
from coterie.bag._downloads import FROM_START
from coterie.bag._storage import Options, opened
from coterie.bag._tasks import here

# Pickles written by release 0.3.0 expect `write` in this module.
__getattr__ = import_on_use(__name__, {"write": "coterie.bag._writing"})

# The magic numbers of formats that could be mistaken for UTF-8 or UTF-16, each with advice for the error message.
_FOREIGN = {
    rb"PK\x03\x04": "a zip archive or a spreadsheet: read the members of an archive with 'zip://*::ARCHIVE'",
    rb"(?s).{257}ustar(\x0000|  \x00)": "a tar archive: read its members with 'tar://*::ARCHIVE'",
    rb"PAR1\x15": "a Parquet file: use read_parquet",
    rb"\xff\xfe\0\0|\0\0\xfe\xff": "UTF-32: set encoding='utf-32'",
}
_UNMARKED_UTF_16 = re.compile(rb"([^\0]\0){4}|(\0[^\0]){4}")
# How many bytes are read to detect the kind of a file.
_HEAD = 512
# How many bytes are read at a time when a file is searched.
_STEP = 1 << 16


class Text(NamedTuple):
    """A text file, or the part of one from byte `start` to `end`, and how to read it."""

    path: str
    start: int = 0
    end: int | None = None
    encoding: str | None = None
    errors: str = "strict"
    delimiter: str | None = None
    compression: str | None = "infer"
    options: Options = None
    with_path: bool = False
    name: str | None = None
    #: Whether the part extends to the end of the file. The file may have grown since it was cut into parts.
    is_last: bool = False

    @property
    def shown(self) -> str:
        """The path for messages."""
        return without_password(self.given)

    @property
    def given(self) -> str:
        """The path as the caller knows it."""
        return self.name or self.path

    @property
    def line_end(self) -> bytes:
        """The bytes that end a line, without the byte-order mark that some encodings prepend."""
        encoding = self.encoding or "utf-8"
        return (self.delimiter or "\n").encode(encoding).removeprefix("".encode(encoding))

    @contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """Open the whole file as decompressed bytes."""
        # A part also needs the line ends around it: see `_next_line`.
        first = (
            FROM_START
            if self.end is None
            else range(max(0, self.start - len(self.line_end)), self.end + _STEP)
        )
        with opened(self.path, self.options, first) as file:
            # A compressed file is never cut, so a later part does not request the first bytes.
            yield file if self.start else decompressed(file, self.compression, self.shown)


def cut(text: Text, length: int | None, size: int) -> list[Text]:
    """Cut a file of `length` bytes into parts of about `size` bytes, at line ends.

    A file that cannot be cut stays whole.
    """
    return cut_with_head(text, length, size, 0)[0]


def cut_with_head(text: Text, length: int | None, size: int, count: int) -> tuple[list[Text], list[Any]]:
    """Return the parts that `cut` gives and, if there are several, the first `count` lines of the file."""
    # Seeking in an archive decompresses everything before the offset.
    if length is None or length <= size or text.path.startswith(("zip://", "tar://")):
        return [text], []
    # Ask for less than the whole file, which a server without ranges could send as well.
    with opened(text.path, text.options, range(min(_STEP, length - 1))) as raw:
        file = decompressed(raw, text.compression, text.shown)
        if not _is_cuttable(text, file):
            return [text], []
        file.seek(0)
        return _parts(text, length, size), list(itertools.islice(_lines(text, file), count))


def _parts(text: Text, length: int, size: int) -> list[Text]:
    delimiter = text.delimiter or "\n"
    # Do not cut if the delimiter can overlap itself: a search that starts inside "$$$$" would find the wrong "$$".
    if any(delimiter.startswith(delimiter[at:]) for at in range(1, len(delimiter))):
        return [text._replace(end=length, is_last=True)]
    starts = range(0, length, size)
    # Cut at plain byte offsets, so that the file need not be read now. Each worker later moves both of its
    # offsets to the start of the next line, so neighboring parts agree on their boundary.
    return [text._replace(start=at, end=min(at + size, length), is_last=at == starts[-1]) for at in starts]


def _is_cuttable(text: Text, file: IO[bytes]) -> bool:
    """Return whether a part of a file can be read alone: the file must be seekable, with one-byte newlines."""
    if not file.seekable():
        return False
    encoding = _encoding(text, file.read(_HEAD))
    # A newline must be encoded as the single byte 10. Subtracting the two lengths cancels out any byte-order mark.
    one = "\n".encode(encoding)
    two = "\n\n".encode(encoding)
    return one.endswith(b"\n") and len(two) - len(one) == 1


def _encoding(text: Text, start: bytes) -> str:
    """Return the encoding of a file that starts with these bytes."""
    if text.encoding is None:
        # Such a file may be valid UTF-8, so no error would show that it is misread.
        if text.errors == "strict" and b"\0" not in text.line_end and _UNMARKED_UTF_16.match(start):
            encoding = "utf-16-le" if start[0] else "utf-16-be"
            raise UnicodeError(f"{text.shown} seems to be UTF-16 without a byte-order mark: set {encoding=}")
        for magic, advice in _FOREIGN.items():
            if text.errors == "strict" and re.match(magic, start):
                raise UnicodeError(f"{text.shown} is not UTF-8 text, but {advice}")
        return encoding_of(start)
    if codecs.lookup(text.encoding).name in ("utf-8", "utf-8-sig"):
        # Drop a byte-order mark only at the start of the file. A U+FEFF character at the start of a later part is kept.
        return "utf-8-sig" if encoding_of(start) == "utf-8-sig" else "utf-8"
    return text.encoding


def lines(*texts: Text) -> Iterator[Any]:
    """Return the lines of files one after the other, with their ends, as Python's own files do."""
    return itertools.chain.from_iterable(map(_lines, texts))


def _lines(text: Text, open_file: IO[bytes] | None = None) -> Iterator[str | tuple[str, str]]:
    with text.open() if open_file is None else contextlib.nullcontext(open_file) as whole:
        file, encoding = _part(text, whole)
        delimiter = text.delimiter
        # `TextIOWrapper` can split lines only at these delimiters.
        is_usual = delimiter in (None, "", "\r", "\n", "\r\n")
        numbers = itertools.count(1)
        # The `repr` of a `count` shows its next number without advancing it.
        here.location = lambda: _location(text, int(repr(numbers)[6:-1]) - 1)
        with io.TextIOWrapper(file, encoding, text.errors, newline=delimiter if is_usual else "") as decoded:
            elements: Iterable[str] = decoded if is_usual else _divided(decoded, str(delimiter))
            # `compress` advances `numbers` once per line, which is faster than counting in a loop.
            elements = itertools.compress(elements, numbers)
            try:
                yield from ((line, text.given) for line in elements) if text.with_path else elements
            except UnicodeDecodeError as error:
                # The decoder reads ahead, so the count of lines does not say where the wrong bytes are.
                here.location = lambda: _broken(text, encoding)
                error.add_note("Set encoding=, or errors='replace'.")
                raise


def counted_back(text: Text, count: int, unread: Iterator[object]) -> Callable[[], str]:
    """Return a function that names the last line read. `unread` iterates over a list that ends at line `count`."""
    return lambda: _location(text, count - operator.length_hint(unread))


def blocks(text: Text, size: int) -> Iterator[bytes | None]:
    """Yield the bytes of a file in blocks of whole lines, or yield None if it cannot be read as plain UTF-8."""
    with text.open() as whole:
        file, encoding = _part(text, whole)
        is_plain = text.errors == "strict" and text.delimiter is None and not text.with_path
        if not is_plain or codecs.lookup(encoding).name != "utf-8":
            yield None
            return
        # The unfinished line is kept in pieces, so that a very long one is not copied again for each read.
        rest: list[bytes] = []
        while data := file.read(size):
            # A \r at the very end may be half of a \r\n.
            end = data.rfind(b"\n") + 1 or data.rfind(b"\r", 0, -1) + 1
            if end:
                yield b"".join([*rest, memoryview(data)[:end]])
                rest.clear()
            rest.append(data[end:])
        if any(rest):
            yield b"".join(rest)


def _part(text: Text, file: IO[bytes]) -> tuple[IO[bytes], str]:
    """Return the lines that start within a part's byte range, as a binary file, and their encoding."""
    if text.end is not None:
        if (length := file.seek(0, os.SEEK_END)) < text.end:
            raise OSError(f"{text.shown} has become shorter since the bag was created: create the bag again")
        stop = length if text.is_last else text.end
        # Only the part in which a line starts looks for its end. Otherwise each part would search all of a long line.
        start = _next_line(file, text.start, text, stop)
        end = _next_line(file, stop, text) if start < stop else start
        file.seek(start)
        file = io.BytesIO(file.read(end - start))
    first, file = peeked(file, _HEAD if text.start == 0 else 0)
    return file, _encoding(text, first)


def _next_line(file: IO[bytes], at: int, text: Text, stop: float = math.inf) -> int:
    """Return the offset of the first line that starts at or after `at`. Give up at some offset from `stop` on."""
    if at == 0:
        return 0
    delimiter = text.line_end
    line_end = re.compile(re.escape(delimiter) if text.delimiter else rb"\n|\r(?=[^\n])")
    # Back up by the length of a delimiter, so that the search also finds a line that starts exactly at `at`.
    at = max(0, at - len(delimiter))
    data = b""
    file.seek(at)
    # The reads grow, because each may be a request to a server.
    while at < stop and (more := file.read(min(_STEP + len(data), len(FROM_START)))):
        # Keep the end of the previous read, because a delimiter of several bytes may span two reads.
        at += len(more)
        data = data[-len(delimiter) :] + more
        if match := line_end.search(data):
            return at - len(data) + match.end()
    return at


def _divided(file: IO[str], delimiter: str) -> Iterator[str]:
    """Yield the text between delimiters, each with the delimiter at its end."""
    rest = ""
    while text := file.read(_STEP + len(rest)):
        *whole, rest = (rest + text).split(delimiter)
        for line in whole:
            yield line + delimiter
    if rest:
        yield rest


def _location(text: Text, line: int) -> str:
    """Say which line was read last; `line` counts from the start of the part."""
    # The lines of earlier parts are counted only now, when a message needs them.
    if text.start:
        with contextlib.suppress(OSError), text.open() as file:
            left = _next_line(file, text.start, text)
            file.seek(0)
            while left and (data := file.read(min(left, _STEP))):
                line += data.count(text.line_end) or (0 if text.delimiter else data.count(b"\r", 0, -1))
                left -= len(data)
    return f"The last line read was line {line} of {text.shown}."


def _broken(text: Text, encoding: str) -> str:
    """Say which line cannot be decoded."""
    with contextlib.suppress(OSError), text.open() as file:
        for number, line in enumerate(file, 1):
            try:
                line.decode(encoding)
            except UnicodeDecodeError:
                return f"Line {number} of {text.shown} is not in {encoding}."
    return f"{text.shown} is not in {encoding}."
