"""Text files as partitions: how they are found, cut, decompressed and decoded, and how bags are written to them."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import glob
import gzip
import io
import itertools
import lzma
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import IO, Any, NamedTuple

from coterie.bag._tasks import here
from coterie.exceptions import ConfigError

__all__ = ["Text", "cut", "find", "lines", "name_files", "write"]

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]


def _zstd(file: Any, mode: str) -> Any:
    # The first is part of Python 3.14. The last cannot go back in a file, and does not notice one that is cut off.
    for name in ("compression.zstd", "backports.zstd", *(() if mode == "rb" else ("zstandard",))):
        try:
            zstd = import_module(name)
        except ImportError:
            continue
        return zstd.open(file, mode)
    raise ModuleNotFoundError(
        "files compressed with zstd need Python 3.14, or: pip install backports.zstd", name="backports.zstd"
    )


# For each compression: how its files begin, and the function that opens them.
_COMPRESSIONS: dict[str, tuple[bytes, Callable[[Any, str], Any]]] = {
    "gzip": (rb"\x1f\x8b\x08", gzip.open),
    "bz2": (rb"BZh[1-9](1AY&SY|\x17rE8P\x90)", bz2.open),
    "xz": (rb"\xfd7zXZ\x00", lzma.open),
    "zstd": (rb"\x28\xb5\x2f\xfd", _zstd),
}
_ENDINGS = {".gz": "gzip", ".gzip": "gzip", ".bz2": "bz2", ".xz": "xz", ".zst": "zstd", ".zstd": "zstd"}
# The encodings that a byte-order mark tells; the longer marks first.
_MARKS = {
    b"\xff\xfe\x00\x00": "utf-32",
    b"\x00\x00\xfe\xff": "utf-32",
    b"\xef\xbb\xbf": "utf-8-sig",
    b"\xff\xfe": "utf-16",
    b"\xfe\xff": "utf-16",
}
# How many bytes are read at a time when a file is searched.
_STEP = 1 << 20


class Text(NamedTuple):
    """A text file, or the part of one from byte `start` to `end`, and how to read it."""

    path: str
    start: int = 0
    end: int | None = None
    encoding: str | None = None
    errors: str = "strict"
    delimiter: str | None = None
    compression: str | None = "infer"
    options: Mapping[str, Any] | None = None
    with_path: bool = False

    @property
    def line_end(self) -> bytes:
        """The bytes that end a line, without the byte-order mark with which an encoding may begin."""
        encoding = self.encoding or "utf-8"
        return (self.delimiter or "\n").encode(encoding).removeprefix("".encode(encoding))

    @contextlib.contextmanager
    def open(self) -> Iterator[Any]:
        """Open the whole file as decompressed bytes."""
        with _opened(self.path, "rb", self.options) as file:
            kind = self.compression
            if kind == "infer":
                start = file.read(10)
                file.seek(0)
                kind = next(
                    (name for name, (mark, _) in _COMPRESSIONS.items() if re.match(mark, start)), None
                )
            if kind is None:
                yield file
            else:
                with _COMPRESSIONS[kind][1](file, "rb") as whole:
                    yield whole


def check_compression(kind: str | None) -> None:
    """Refuse the name of a compression that is unknown."""
    if kind is not None and kind != "infer" and kind not in _COMPRESSIONS:
        raise ConfigError(f"compression={kind!r} is not one of {', '.join(_COMPRESSIONS)}, 'infer' and None")


def _opened(path: str, mode: str, options: Mapping[str, Any] | None) -> Any:
    if "://" not in path:
        return open(path, mode)  # noqa: PTH123 - a str; the caller closes it
    return _fsspec().open(path, mode, **(options or {})).open()


def _fsspec() -> Any:
    try:
        import fsspec  # type: ignore[import-untyped,unused-ignore]  # noqa: PLC0415 - optional
    except ImportError:
        raise ModuleNotFoundError("paths like s3://… need: pip install fsspec", name="fsspec") from None
    return fsspec


def find(paths: Paths, options: Mapping[str, Any] | None = None) -> list[str]:
    """Return the files that paths and patterns name; those of a pattern in the order of their names."""
    if isinstance(paths, (str, os.PathLike)):
        paths = [paths]
    files: list[str] = []
    paths = [os.fspath(path) for path in paths]
    for path in paths:
        if "://" in path:
            system, _, names = _fsspec().get_fs_token_paths(path, storage_options=options)
            files += map(system.unstrip_protocol, names)
        elif os.path.exists(path):  # noqa: PTH110 - a str; a file may be called [1].txt
            files.append(path)
        elif glob.has_magic(path):
            files += sorted(filter(os.path.isfile, glob.glob(path, recursive=True)))  # noqa: PTH207 - the same
        else:
            raise FileNotFoundError(2, "No such file", path)
    if not files:
        raise ConfigError(f"no file has a name like {', '.join(map(repr, paths))}")
    return files


def cut(text: Text, size: int) -> list[Text]:
    """Cut a file into parts of about `size` bytes, at the ends of lines; a file that cannot be cut stays whole."""
    if "://" in text.path or not _is_cuttable(text):
        return [text]
    length = os.path.getsize(text.path)  # noqa: PTH202 - a str
    delimiter = text.delimiter or "\n"
    if any(delimiter.startswith(delimiter[at:]) for at in range(1, len(delimiter))):
        return [text._replace(end=length)]  # in $$$$ only the start of the file tells which $$ ends a line
    starts = range(0, max(length, 1), max(size, 1))
    # The cuts are plain offsets. Each worker moves both of its own on to the next start of a line, so
    # neighbours agree without anyone reading the file now.
    return [text._replace(start=start, end=min(start + starts.step, length)) for start in starts]


def _is_cuttable(text: Text) -> bool:
    """Return whether each line can be read alone: the file is not compressed, and the end of a line is always the same."""
    with text.open() as file, open(text.path, "rb") as raw:  # noqa: PTH123 - a str
        start = raw.read(4)
        # A compressed file is opened as an object of its decompressor.
        if type(file) is not type(raw):
            return False
    encoding = _encoding(text, start)
    return (
        # A line end has to be the single byte 10. The difference of both lengths leaves out a byte-order
        # mark.
        "\n".encode(encoding).endswith(b"\n")
        and len("\n\n".encode(encoding)) - len("\n".encode(encoding)) == 1
    )


def _encoding(text: Text, start: bytes) -> str:
    """Return the encoding of a file that begins with these bytes."""
    mark = next((name for mark, name in _MARKS.items() if start.startswith(mark)), None)
    if text.encoding is None:
        return mark or "utf-8"
    if codecs.lookup(text.encoding).name in ("utf-8", "utf-8-sig"):
        # Only a mark at the start of the file is dropped, not a character U+FEFF at that of a later part.
        return "utf-8-sig" if mark == "utf-8-sig" else "utf-8"
    return text.encoding


def lines(*texts: Text) -> Iterator[Any]:
    """Return the lines of files one after the other, with their ends, as Python's own files do."""
    return itertools.chain.from_iterable(map(_lines, texts))


def _lines(text: Text) -> Iterator[Any]:
    with text.open() as whole:
        file, encoding = _part(text, whole)
        delimiter = text.delimiter
        # TextIOWrapper splits only at these.
        is_usual = delimiter in (None, "", "\r", "\n", "\r\n")
        numbers = itertools.count(1)
        here.location = counted(text, numbers)
        with io.TextIOWrapper(file, encoding, text.errors, newline=delimiter if is_usual else "") as decoded:
            elements: Iterable[str] = decoded if is_usual else _divided(decoded, str(delimiter))
            # `compress` counts the lines, and takes less time than a loop.
            elements = itertools.compress(elements, numbers)
            try:
                yield from ((line, text.path) for line in elements) if text.with_path else elements
            except UnicodeDecodeError as error:
                # The decoder reads ahead, so the count of lines does not say where the wrong bytes are.
                here.location = lambda: _broken(text, encoding)
                error.add_note("Set encoding=, or errors='replace'.")
                raise


def counted(text: Text, numbers: Iterator[int]) -> Callable[[], str]:
    """Return the function that says which line was read last; `numbers` are counted as lines are read."""
    # The next number is part of the text of a `count`; asking for it would change it.
    return lambda: _location(text, int(repr(numbers)[6:-1]) - 1)


def blocks(text: Text, size: int) -> Iterator[bytes | None]:
    """Yield the bytes of a file in blocks of whole lines; None if it is not to be read as plain UTF-8."""
    with text.open() as whole:
        file, encoding = _part(text, whole)
        is_plain = text.errors == "strict" and text.delimiter is None and not text.with_path
        if not is_plain or codecs.lookup(encoding).name != "utf-8":
            yield None
            return
        # The unfinished line is kept in pieces, so that a very long one is not copied again for each read.
        rest: list[bytes] = []
        while data := file.read(size):
            end = data.rfind(b"\n") + 1
            if end:
                yield b"".join([*rest, memoryview(data)[:end]])
                rest.clear()
            rest.append(data[end:])
        if any(rest):
            yield b"".join(rest)


def _part(text: Text, file: Any) -> tuple[Any, str]:
    """Return the lines that begin between the start and the end of a part, as a file of bytes, and their encoding."""
    if text.end is not None:
        if file.seek(0, os.SEEK_END) < text.end:
            raise OSError(f"{text.path} has become shorter since the computation began")
        start, end = (_next_line(file, at, text.line_end) for at in (text.start, text.end))
        file.seek(start)
        file = io.BytesIO(file.read(end - start))
    first = file.read(4) if text.start == 0 else b""
    file.seek(0)
    return file, _encoding(text, first)


def _next_line(file: IO[bytes], at: int, delimiter: bytes) -> int:
    """Return where the first line begins that does not begin before `at`."""
    if at == 0:
        return 0
    # A line begins exactly at `at` if the delimiter ends there.
    at = max(0, at - len(delimiter))
    before = b""
    while True:
        file.seek(at)
        data = before + file.read(_STEP)
        offset: int = data.find(delimiter)
        if offset >= 0:
            return at - len(before) + offset + len(delimiter)
        if len(data) == len(before):
            return at
        at += len(data) - len(before)
        # A delimiter of several bytes may span two reads.
        before = data[max(0, len(data) - len(delimiter) + 1) :]


def _divided(file: Any, delimiter: str) -> Iterator[str]:
    """Yield the text between delimiters, each with the delimiter at its end."""
    rest = ""
    while text := file.read(_STEP):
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
            left = _next_line(file, text.start, text.line_end)
            file.seek(0)
            while left and (data := file.read(min(left, _STEP))):
                line += data.count(text.line_end)
                left -= len(data)
    return f"The last line read was line {line} of {text.path}."


def _broken(text: Text, encoding: str) -> str:
    """Say which line cannot be decoded."""
    with contextlib.suppress(OSError), text.open() as file:
        for number, line in enumerate(file, 1):
            try:
                line.decode(encoding)
            except UnicodeDecodeError:
                return f"Line {number} of {text.path} is not in {encoding}."
    return f"{text.path} is not in {encoding}."


# Writing


def name_files(path: Any, count: int, name_function: Callable[[int], str] | None) -> list[str]:
    """Return the paths of `count` files: `path` is a pattern with a `*`, a directory, or a list of paths."""
    if isinstance(path, (list, tuple)):
        if len(path) != count:
            raise ConfigError(f"there are {count} partitions, but {len(path)} paths")
        return [os.fspath(each) for each in path]
    if not isinstance(path, (str, os.PathLike)):
        raise TypeError(f"a path, a pattern with a * or a list of paths is needed, not {path!r}")
    pattern = os.fspath(path)
    if "*" not in pattern:
        pattern = os.path.join(pattern, "*.part")  # noqa: PTH118 - it may have a scheme
    if pattern.count("*") > 1:
        raise ConfigError(f"{pattern!r} has more than one *")
    width = len(str(count - 1))  # with zeros in front, so that the names are in the order of the partitions
    names = [
        str(index).zfill(width) if name_function is None else name_function(index) for index in range(count)
    ]
    if len(set(names)) < count:
        raise ConfigError("name_function gives several files the same name")
    paths = [pattern.replace("*", name) for name in names]
    if "://" in pattern:
        return paths
    for directory in {Path(path).parent for path in paths}:
        directory.mkdir(parents=True, exist_ok=True)
    start, end = pattern.split("*")
    # An earlier run with more partitions leaves files that this one would not replace.
    there = glob.glob(f"{glob.escape(start)}[0-9]*{glob.escape(end)}")  # noqa: PTH207 - a str
    old = sorted(
        path for path in there if path[len(start) : len(path) - len(end)].isdigit() and path not in paths
    )
    if old and name_function is None:
        raise ConfigError(
            f"{old[0]} and {len(old)} files in all are older, and would be read together with the new ones: remove them first"
        )
    return paths


def write(
    elements: Iterable[Any],
    path: str,
    compression: str | None,
    encoding: str | None,
    last_endline: bool,
    options: Mapping[str, Any] | None,
) -> Sequence[str]:
    """Write the elements to a file, one a line. It has its name only when it is complete."""
    if compression == "infer":
        compression = _ENDINGS.get(Path(path).suffix)
    is_remote = "://" in path
    # The draft is beside the file, so renaming it is atomic. The process id keeps workers apart that write
    # the same partition.
    draft = path if is_remote else f"{path}.{os.getpid()}.unfinished"
    try:
        with contextlib.ExitStack() as stack:
            file = stack.enter_context(_opened(draft, "wb", options))
            if compression is not None:
                file = stack.enter_context(_COMPRESSIONS[compression][1](file, "wb"))
            out: Any = file
            if encoding is not None:
                out = stack.enter_context(io.TextIOWrapper(file, encoding, newline="\n"))
            end, before = (b"\n", b"") if encoding is None else ("\n", "")
            for element in elements:
                # The line end goes before the next element, since it is not known which element is the last.
                out.write(before)
                out.write(element)
                before = end
            if last_endline:
                out.write(before)
        if not is_remote:
            Path(draft).replace(path)
    except BaseException:
        if not is_remote:
            Path(draft).unlink(missing_ok=True)
        raise
    return [path]
