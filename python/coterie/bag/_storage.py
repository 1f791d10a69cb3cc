"""All file access. A path with a scheme goes through fsspec, and other paths use the same interface."""

# Paths are strings, as in fsspec: pathlib would normalize them.
# ruff: noqa: PTH110, PTH111, PTH112, PTH116, PTH123, PTH207, PTH208

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
import posixpath
import re
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from coterie._base.address import safe_repr, without_password
from coterie._base.contexts import contextmanager
from coterie._base.remote import with_retries
from coterie._base.system import files as local_files, paths as local_paths
from coterie._base.versions import Version, version_of
from coterie.bag import _listings
from coterie.bag._compression import without_ending
from coterie.bag._downloads import FROM_START, open_object, open_url, version_of_download
from coterie.bag._listings import Info
from coterie.bag._tasks import here
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

Paths = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]
Options = Mapping[str, Any] | None

#: Matches the directory that holds an output file's drafts (temporary files), or a draft written by release
#: 0.3.0. In both cases, a regex group captures the output file's name.
DRAFTS = re.compile(r"\.(.+)\.unfinished|(.+)\.\d+\.unfinished")
#: Matches the URL of an object store. Object stores do not require creating directories, and a `::` in such a
#: URL is part of the object's key.
OBJECT_STORE = re.compile(r"(s3a?|gcs|gs|abfss?|az)://")
# How many bytes fsspec reads ahead in a file of which only parts are needed.
_SMALL_BLOCK = 1 << 16
# Matches the marker and metadata files that Hadoop and Spark write into an output directory.
_MARKER = re.compile(r"_(SUCCESS|(common_)?metadata|(started|committed)_\d+)")


class File(NamedTuple):
    """A file that a path or a pattern names."""

    #: The absolute path.
    path: str
    #: The path as the caller gave it, which may be relative.
    name: str
    size: int | None


class Disk:
    """A stand-in for fsspec's local file system, so that plain paths work without fsspec.

    As there, paths have forward slashes on every system.
    """

    protocol = "file"
    exists = staticmethod(os.path.exists)
    makedirs = staticmethod(os.makedirs)

    def mv(self, source: str, target: str) -> None:
        local_files.replace(Path(source), Path(target))

    def open(self, path: str, mode: str, **_: object) -> IO[bytes]:
        return open(path, mode)

    def info(self, path: str) -> Info:
        status = os.stat(path)
        kind = {stat.S_IFDIR: "directory", stat.S_IFREG: "file"}.get(stat.S_IFMT(status.st_mode))
        return {"type": kind, "size": status.st_size}

    def ls(self, path: str, **_: object) -> list[str]:
        # Without the slash, `C:` would mean the working directory on that drive.
        return os.listdir(posixpath.join(path, ""))

    def glob(self, pattern: str, **_: object) -> dict[str, Info]:
        paths = map(local_paths.with_slashes, glob.glob(pattern, recursive=True))
        return {
            path: self.info(path)
            for path in paths
            if os.path.exists(path) and not local_paths.is_marked_hidden(path)
        }

    def find(self, path: str, **_: object) -> dict[str, Info]:
        # Unlike `glob`, this method raises an error if a directory cannot be read.
        names = (name for name in os.listdir(path) if not _is_hidden(f"{name}/", (".", "_")))
        paths = [
            each for name in names if not local_paths.is_marked_hidden(each := posixpath.join(path, name))
        ]
        entries = {each: self.info(each) for each in paths}
        for each in filter(os.path.isdir, paths):
            entries |= self.find(each)
        return entries

    def rm(self, path: str, **_: object) -> None:
        (shutil.rmtree if os.path.isdir(path) else os.unlink)(path)


class Location(NamedTuple):
    """A path within a file system, which may be a `Disk`. Its full URL is ``before + path + after``."""

    system: AbstractFileSystem
    path: str
    before: str = ""
    after: str = ""


def absolute(path: str) -> str:
    """Return a path that does not depend on the working directory.

    In a chained URL such as ``zip://a.txt::logs.zip``, only the last part is made absolute.
    """
    if "://" not in path:
        return local_paths.absolute(os.path.expanduser(path))
    if OBJECT_STORE.match(path):
        return path
    chain, mark, last = path.rpartition("::")
    if last.startswith(("file://", "local://")):
        local = absolute(local_paths.of_url(last.partition("://")[2].replace("%", "%25")))
        # `Path.as_uri()` writes a space as `%20`. But fsspec takes `%20` literally, and Spark puts it into names.
        if (quoted := re.match(r".*%[^/]*", local)) and not os.path.exists(quoted[0]):
            decoded = local_paths.of_url(quoted[0])
            local = decoded + local[quoted.end() :] if os.path.exists(decoded) else local
        return f"{chain}{mark}file://{local}"
    return chain + mark + absolute(last) if mark and "://" not in last and "://[" not in chain else path


def locate(path: str, options: Options) -> Location:
    """Return the file system of an absolute path, after clearing its cache of directory listings."""
    if "://" not in path:
        return Location(Disk(), path)
    if path.startswith("file://"):
        return Location(Disk(), path.removeprefix("file://"), "file://")
    try:
        from fsspec.core import url_to_fs  # optional
    except ImportError:
        raise ModuleNotFoundError("paths like s3://… need: pip install fsspec", name="fsspec") from None
    options = dict(options or {})
    if path.startswith(("http://", "https://")):
        # Ask for an uncompressed response. Otherwise byte ranges may refer to the compressed bytes.
        options["headers"] = {"Accept-Encoding": "identity", **dict(options.get("headers") or {})}
    first, mark, rest = path.partition("::") if OBJECT_STORE.match(path) else (path, "", "")
    # Append a temporary `_`, because fsspec would strip a trailing slash from the part before `::`.
    system, inner = url_to_fs(f"{first}_" if mark else first, **options)
    inner = inner[:-1] + mark + rest if mark else inner
    system.invalidate_cache()
    # Find the parts of the URL that are missing from the file system's internal path: a host, a cache prefix,
    # or a trailing archive path.
    scheme, _, rest = path.partition("://")
    own, mark, archive = (rest, "", "") if mark or rest.startswith("[") else rest.partition("::")
    url = f"{scheme}://{own}".rstrip("/")
    tail = inner.rstrip("/")
    before = url.removesuffix(tail) if tail and url.endswith(tail) else f"{scheme}://"
    return Location(system, inner, before, mark + archive)


class PinnedOptions(dict[str, Any]):
    """The options of a file system, with the version that a computation has chosen for a file."""

    def __init__(self, options: Options, versions: Iterable[Version]) -> None:
        super().__init__(options or {})
        #: The result of a task that has called `look_up_version`.
        self.versions = versions


def is_remote(path: str) -> bool:
    """Whether a file is read straight from a server, and not from a disk, an archive or a cache."""
    is_direct = OBJECT_STORE.match(path) or (
        re.match(r"\w+://", path) and "::" not in path.rpartition("]")[2]
    )
    return bool(is_direct) and not path.startswith(("file://", "zip://", "tar://"))


def look_up_version(path: str, options: Options) -> list[Version]:
    """Return the present version of a remote file, as a stream of one element."""
    system, inner, *_ = with_retries(functools.partial(locate, path, options), path)
    with contextlib.ExitStack() as stack:
        # Ask as the readers will. A signed URL may allow only GET.
        file = _open_download(system, inner, path, range(1), stack)
        return [_describe(system, inner) if file is None else version_of_download(file)]


@contextmanager
def opened(path: str, options: Options, first: range = FROM_START) -> Iterator[IO[bytes]]:
    """Open a file for reading bytes. It is not seekable if it is on a web server without range requests.

    `first` has the offsets of the bytes that are needed first, which a server then sends in one response.
    """
    system, inner, *_ = with_retries(functools.partial(locate, path, options), path)
    (expected,) = options.versions if isinstance(options, PinnedOptions) else [None]
    with contextlib.ExitStack() as stack:
        # Register the file, so that a failing task can close it even if a suspended generator still holds it.
        if here.files is not None:
            here.files.append(stack)
        if (download := _open_download(system, inner, path, first, stack)) is not None:
            if expected is not None:
                expected.check(version_of_download(download), path)
            yield download
            return
        block_size = len(FROM_START) if first == FROM_START else _SMALL_BLOCK
        file = with_retries(functools.partial(system.open, inner, "rb", block_size=block_size), path)
        stack.enter_context(file)
        # fsspec's files do not show their responses, so look the file up again if it takes several.
        if (
            expected is None
            and is_remote(path)
            and hasattr(type(file), "details")
            and (file.size or 0) > block_size
        ):
            expected = _describe(system, inner)
        yield file
        if expected is not None:
            expected.check(_describe(system, inner), path)


def _open_download(
    system: AbstractFileSystem, inner: str, url: str, first: range, stack: contextlib.ExitStack
) -> IO[bytes] | None:
    """Open a file on a web server or in S3, until `stack` closes. Return None for any other file."""
    if "http" in system.protocol:
        return stack.enter_context(open_url(system, inner, first, stack))
    if url.startswith(("s3://", "s3a://")) and hasattr(system, "call_s3"):
        return stack.enter_context(open_object(system, inner, first))
    return None


def _describe(system: AbstractFileSystem, path: str) -> Version:
    system.invalidate_cache()
    info = with_retries(functools.partial(system.info, path), path)
    return version_of(info, info.get("size"))


def find(paths: Paths, options: Options = None, hidden: tuple[str, ...] = (".", "_temporary/")) -> list[File]:
    """Return the files of paths, directories and patterns. The files of each are sorted by name.

    `hidden` lists prefixes. A name with such a prefix matches a pattern only if the pattern spells out that prefix.
    """
    names = [os.fspath(path) for path in ([paths] if isinstance(paths, (str, os.PathLike)) else paths)]
    files = [file for name in names for file in _listed(name, options, hidden)]
    if not files:
        raise ConfigError(f"no file matches {', '.join(map(safe_repr, names))}")
    return files


def _listed(name: str, options: Options, hidden: tuple[str, ...]) -> list[File]:
    return with_retries(lambda: list(_files(name, options, hidden)), name)


def _files(name: str, options: Options, hidden: tuple[str, ...]) -> Iterator[File]:
    path = absolute(name)
    system, inner, before, after = locate(path, options)
    # Bypass fsspec's caching file systems. They look up a file by listing its directory, which a web server
    # may forbid.
    while any(kind.__name__ == "CachingFileSystem" for kind in type(system).__mro__):
        system = system.fs
    # If `name` is relative, `base` is the working directory. The pattern and the reported names exclude `base`.
    given = local_paths.with_slashes(os.path.expanduser(name))
    base = path.removesuffix(given) if "://" not in path and path.endswith(given) else ""
    own = inner.removeprefix(base)
    # Some web servers respond to any URL, so `exists` cannot tell a real file from a pattern. In a web URL,
    # `?` starts the query string and is not a wildcard.
    is_web = "http" in system.protocol
    is_pattern = "*" in own.partition("?")[0] if is_web else glob.has_magic(own)
    fixed = base + posixpath.dirname(re.split(r"[*?[]", own)[0])
    hidden = tuple(start for start in hidden if f"/{start}" not in f"/{own}"[len(fixed) - len(base) :])
    matches = _matches(system, glob.escape(base) + own, inner, hidden) if is_pattern else None
    if matches is not None:
        matches = _visible(matches, fixed, hidden)
        directories = {each for each, info in matches.items() if _is_directory(system, each, info)}
        entries = {each: info for each, info in matches.items() if each not in directories}
        if directories and all(_MARKER.fullmatch(posixpath.basename(each)) for each in entries):
            entries = {file: info for each in directories for file, info in _below(system, each).items()}
    elif not name:
        raise FileNotFoundError(errno.ENOENT, "No such file", name)
    else:
        try:
            info = system.info(inner)
        except FileNotFoundError as error:
            # fsspec reports any failure of a web server as a missing file, so add the real cause.
            if is_web and error.__cause__ is not None:
                error.add_note(f"The request failed: {error.__cause__}")
            raise
        is_index = info.get("mimetype") == "text/html" and info.get("url", inner).endswith("/")
        if not (is_index or _is_directory(system, inner, info)):
            yield File(path, name, info["size"])
            return
        entries = _below(system, inner)
    for each, info in sorted(entries.items()):
        # Skip the empty objects that object stores may use as directory markers.
        if (info["type"] == "file" or info.get("islink")) and not each.endswith("/"):
            url = before + each + after
            yield File(url, url.removeprefix(base), info["size"])


def _matches(
    system: AbstractFileSystem, pattern: str, path: str, hidden: tuple[str, ...]
) -> dict[str, Info] | None:
    """Return what a pattern matches, or None if its path, such as `[1].txt`, is the name of a real file or directory."""
    search = functools.partial(_listings.glob, system, pattern, functools.partial(_is_hidden, hidden=hidden))
    if "http" in system.protocol:
        return search()
    # Without brackets, a pattern matches its own name, so the listing saves the requests of `exists`.
    if "s3" in system.protocol and "[" not in pattern and "?versionId=" not in pattern:
        with contextlib.suppress(PermissionError):  # reading an object may be allowed even if listing is not
            matches = search()
            return None if path in matches else matches
    return None if system.exists(path) else search()


def _is_directory(system: AbstractFileSystem, path: str, info: Info) -> bool:
    scheme = system.protocol if isinstance(system.protocol, str) else system.protocol[0]
    # In an object store, an empty object may be a directory marker and not a file.
    if info["type"] == "file" and info["size"] == 0 and OBJECT_STORE.match(f"{scheme}://"):
        return any(each.startswith(f"{path}/") for each in system.find(path))
    return bool(info["type"] == "directory")


def _below(system: AbstractFileSystem, directory: str) -> dict[str, Info]:
    """Return the files in a directory and below, without markers such as Spark's `_SUCCESS`."""
    hidden = ".", "_"
    entries = _listings.find(system, directory, functools.partial(_is_hidden, hidden=hidden))
    entries = _visible(entries, directory, hidden)
    parents = set(map(posixpath.dirname, entries))
    entries = {path: info for path, info in entries.items() if info["size"] or path not in parents}
    # Look for duplicates, because rewriting a directory with a different compression leaves the old part
    # files behind. Ignore leading zeros in the part numbers, as the padding may differ.
    copies: dict[tuple[str, str], tuple[str, str]] = {}
    for path in sorted(entries):
        parent, name = posixpath.split(stem := without_ending(path))
        ending = path.removeprefix(stem)
        other, its_ending = copies.setdefault((parent, re.sub(r"(?<!\d)0+(?=\d)", "", name)), (path, ending))
        if its_ending != ending and entries[other]["type"] == entries[path]["type"]:
            raise ConfigError(
                f"{without_password(other)} and {without_password(path)} seem to be the same data twice: remove one, or choose the files with a pattern"
            )
    return entries


def _visible(entries: dict[str, Info], directory: str, hidden: tuple[str, ...]) -> dict[str, Info]:
    def is_visible(path: str, info: Info) -> bool:
        ending = "/" if info["type"] == "directory" else ""
        names = re.findall(r"[^/]+/?", path[len(directory) :] + ending)
        return not any(_is_hidden(name, hidden) for name in names)

    return {path: info for path, info in entries.items() if is_visible(path, info)}


def _is_hidden(name: str, hidden: tuple[str, ...]) -> bool:
    """Return whether listings leave out a name. A directory's name ends with a slash."""
    is_column = re.fullmatch(r"_.*=.*/", name)
    is_internal = name.endswith("_$folder$") or DRAFTS.fullmatch(name.rstrip("/"))
    return bool(is_internal or (name.startswith(hidden) and not is_column))
