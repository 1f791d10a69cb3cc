"""The one way to files: a path with a scheme goes through fsspec, and all others through the same interface."""

# Paths are texts, as in fsspec: pathlib would normalize them.
# ruff: noqa: PTH109, PTH110, PTH111, PTH112, PTH116, PTH117, PTH118, PTH119, PTH120, PTH123, PTH207, PTH208

from __future__ import annotations

import contextlib
import errno
import glob
import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from coterie.bag._compression import chunks_of, stream_of
from coterie.exceptions import ConfigError

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]
Options = Mapping[str, Any] | None

#: The directory with the drafts of a file, or a draft of release 924b318. One of the groups is the file's name.
DRAFTS = re.compile(r"\.(.+)\.unfinished|(.+)\.\d+\.unfinished")


class File(NamedTuple):
    """A file that a path or a pattern names."""

    #: Where it is, whatever the working directory becomes.
    path: str
    #: What the caller calls it, which may be relative.
    name: str
    size: int | None


class _Disk:
    """The methods of fsspec's file systems that bags use, for plain paths: fsspec is optional."""

    protocol = "file"
    exists, makedirs, mv = staticmethod(os.path.exists), staticmethod(os.makedirs), staticmethod(os.replace)

    def open(self, path: str, mode: str, **_: Any) -> Any:
        return open(path, mode)

    def info(self, path: str) -> dict[str, Any]:
        status = os.stat(path)
        kind = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}.get(stat.S_IFMT(status.st_mode))
        return {"type": kind, "size": status.st_size}

    def ls(self, path: str, **_: Any) -> list[str]:
        return os.listdir(path)

    def glob(self, pattern: str, **_: Any) -> dict[str, Any]:
        return {path: self.info(path) for path in glob.glob(pattern, recursive=True) if os.path.exists(path)}

    def find(self, path: str, **_: Any) -> dict[str, Any]:
        # Unlike glob(), this raises an error for a directory that cannot be read.
        paths = [os.path.join(path, name) for name in os.listdir(path) if not name.startswith((".", "_"))]
        entries = {each: self.info(each) for each in paths}
        for each in filter(os.path.isdir, paths):
            entries |= self.find(each)
        return entries

    def rm(self, path: str, **_: Any) -> None:
        (shutil.rmtree if os.path.isdir(path) else os.unlink)(path)


class Location(NamedTuple):
    """A path within a file system, and the text around it in its URL."""

    system: Any
    path: str
    before: str = ""
    after: str = ""


def absolute(path: str) -> str:
    """Return a path that does not depend on the working directory; in ``zip://a.txt::logs.zip`` that is the last part."""
    if "://" not in path:
        # Not abspath(), which resolves `..` without regard to symbolic links.
        path = os.path.expanduser(path)
        return path if os.path.isabs(path) else os.path.join(os.getcwd(), path)
    chain, mark, last = path.rpartition("::")
    if last.startswith(("file://", "local://")):
        return f"{chain}{mark}file://{absolute(last.partition('://')[2])}"
    return chain + mark + absolute(last) if mark and "://" not in last and "://[" not in chain else path


def locate(path: str, options: Options) -> Location:
    """Return the file system of an absolute path, without the listings that it may have cached."""
    if "://" not in path:
        return Location(_Disk(), path)
    try:
        from fsspec.core import url_to_fs  # type: ignore[import-untyped,unused-ignore]  # noqa: PLC0415 - optional
    except ImportError:
        raise ModuleNotFoundError("paths like s3://… need: pip install fsspec", name="fsspec") from None
    system, inner = url_to_fs(path, **(options or {}))
    system.invalidate_cache()
    # The URL may have a host, a cache in front or an archive behind, which the file system's paths lack.
    scheme, _, rest = path.partition("://")
    own, mark, archive = (rest, "", "") if rest.startswith("[") else rest.partition("::")
    url, tail = f"{scheme}://{own}".rstrip("/"), inner.rstrip("/")
    before = url.removesuffix(tail) if tail and url.endswith(tail) else f"{scheme}://"
    return Location(system, inner, before, mark + archive)


@contextlib.contextmanager
def opened(path: str, options: Options, read_ahead: int = 1 << 23) -> Iterator[Any]:
    """Open a file for reading bytes. That of a web server without range requests is not seekable."""
    system, inner, *_ = locate(path, options)
    is_stream = "http" in system.protocol and not _has_ranges(system, inner)
    with system.open(inner, "rb", block_size=0 if is_stream else read_ahead) as file:
        yield stream_of(chunks_of(file.read)) if is_stream else file


def _has_ranges(system: Any, url: str) -> bool:
    # Many servers that have them do not say so.
    try:
        with system.open(url, "rb", block_size=1) as file:
            file.seek(1)
            return bool(file.read(1))
    except ValueError:
        return False


def find(paths: Paths, options: Options = None, hidden: tuple[str, ...] = (".",)) -> list[File]:
    """Return the files of paths, directories and patterns; those of each in the order of their names.

    A pattern matches names that begin with one of `hidden` only if it spells that out.
    """
    names = [os.fspath(path) for path in ([paths] if isinstance(paths, (str, os.PathLike)) else paths)]
    files = [file for name in names for file in _files(name, options, hidden)]
    if not files:
        raise ConfigError(f"no file has a name like {', '.join(map(repr, names))}")
    return files


def _files(name: str, options: Options, hidden: tuple[str, ...]) -> Iterator[File]:
    path = absolute(name)
    system, inner, before, after = locate(path, options)
    # The working directory, if the name is relative: it is no part of a pattern or of the files' names.
    base = "" if "://" in path else path.removesuffix(os.path.expanduser(name))
    own = inner.removeprefix(base)
    # Some web servers answer to any URL, and `?` begins a query.
    is_web = "http" in system.protocol
    is_pattern = "*" in own.partition("?")[0] if is_web else glob.has_magic(own)
    # A file may be called [1].txt.
    if is_pattern and (is_web or not system.exists(inner)):
        hidden = tuple(start for start in hidden if f"/{start}" not in f"/{os.path.basename(own)}")
        matches = system.glob(glob.escape(base) + own, detail=True)
        fixed = base + os.path.dirname(re.split(r"[*?[]", own)[0])
        matches = _visible(matches, fixed, () if "/." in f"/{own}"[len(fixed) - len(base) :] else hidden)
        entries = {each: info for each, info in matches.items() if info["type"] != "directory"} or {
            file: info for each in matches for file, info in _below(system, each).items()
        }
    elif not name:
        raise FileNotFoundError(errno.ENOENT, "No such file", name)
    else:
        info = system.info(inner)
        is_index = info.get("mimetype") == "text/html" and info.get("url", inner).endswith("/")
        if info["type"] != "directory" and not is_index:
            yield File(path, name, info["size"])
            return
        entries = _below(system, inner)
    for each, info in sorted(entries.items()):
        # Object stores may have an empty object for each directory.
        if (info["type"] == "file" or info.get("islink")) and not each.endswith("/"):
            url = before + each + after
            yield File(url, url.removeprefix(base), info["size"])


def _below(system: Any, directory: str) -> dict[str, Any]:
    """Return the files in a directory and below, without markers such as Spark's `_SUCCESS`."""
    return _visible(system.find(directory, detail=True), directory, (".", "_"))


def _visible(entries: dict[str, Any], directory: str, hidden: tuple[str, ...]) -> dict[str, Any]:
    return {
        path: info
        for path, info in entries.items()
        if not any(
            name.startswith(hidden) or DRAFTS.fullmatch(name) for name in path[len(directory) :].split("/")
        )
    }
