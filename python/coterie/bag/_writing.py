"""Atomic output. Workers write drafts (temporary files), which are renamed when all of them are complete."""

from __future__ import annotations

import contextlib
import fnmatch
import glob
import io
import os
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie._base.address import without_password
from coterie._base.interrupts import Uninterrupted
from coterie._base.system.paths import is_held_open, with_slashes
from coterie.bag._compression import compressing
from coterie.bag._drafts import draft_directory, draft_of, is_object_store
from coterie.bag._lazy import Item, compute
from coterie.bag._running import ComputeSettings
from coterie.bag._storage import DRAFTS, Disk, Options, Paths, absolute, locate
from coterie.bag._tasks import Call
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

# Maps a partition's number to the text that replaces the `*` in a path pattern.
NameFunction = Callable[[int], str] | None
# How many drafts (temporary files) are renamed at once. In an object store, each rename takes two requests.
_RENAMES = 16
# These match the default names of Dask's Parquet files, and of Spark's files.
_DASK_PART = re.compile(r"part\.\d+\.parquet")
_SPARK_PART = re.compile(r"part-\d{5}(-.+)?")


class Output:
    """The files for the partitions of a bag: `path` is a pattern with a `*`, a directory, or a list of paths."""

    def __init__(
        self, path: Paths, count: int, name_function: NameFunction, options: Options, ending: str
    ) -> None:
        self._options = options
        # A regex for the file names that the path pattern can produce. The initial value matches nothing.
        self._numbered = re.compile("(?!)")
        if isinstance(path, (list, tuple)):
            if len(path) != count:
                raise ConfigError(f"there are {count} partitions, but {len(path)} paths")
            self.names = [_writable(each) for each in path]
        else:
            self.names = self._named(_writable(path), count, name_function, ending)
        self.paths = list(map(_target, self.names))
        if len({each if "://" in each else os.path.normcase(each) for each in self.paths}) < count:
            raise ConfigError("several partitions would be written to the same file")
        self._directories = defaultdict[str, set[str]](set)
        for directory, name in map(posixpath.split, self.paths):
            self._directories[directory].add(name)
        for directory in self._directories:
            _prepare(directory, options)

    def _named(self, pattern: str, count: int, name_function: NameFunction, ending: str) -> list[str]:
        if is_directory := "*" not in pattern:
            pattern = posixpath.join(pattern, f"*{ending}")
        if pattern.count("*") > 1:
            raise ConfigError(f"{without_password(pattern)!r} has more than one *")
        # Leading zeros make the names sort in the order of the partitions.
        label = name_function or (lambda index: str(index).zfill(len(str(count - 1))))
        labels = list(map(label, range(count)))
        start, end = absolute(pattern).rsplit("*", 1)
        directory, prefix = posixpath.split(start)
        suffix, slash, below = end.partition("/")
        system, inner, *_ = locate(directory, self._options)
        listed = _listed(system, inner)
        if name_function is None:
            self._numbered = re.compile(rf"{re.escape(prefix)}\d+{re.escape(suffix)}")
            parts = set(filter(self._numbered.fullmatch, listed))
        else:
            later = {prefix + each + suffix for each in _later_labels(name_function, count, len(listed))}
            parts = {name for name in later if name.partition("/")[0] in listed} | _series(
                listed, prefix, suffix
            )
        if not slash:
            parts |= _default_parts(
                listed, "*" if is_directory else f"{glob.escape(prefix)}*{glob.escape(suffix)}"
            )
        old = sorted(name + slash + below for name in parts - {prefix + each + suffix for each in labels})
        if old := [name for name in old if "/" not in name or system.exists(f"{inner}/{name}")]:
            raise ConfigError(
                f"{without_password(directory)}/{old[0]} is left from an earlier run ({len(old)} in total). Old files would be read with the new "
                "ones: remove them first, or pass a list of paths to write beside them"
            )
        return [pattern.replace("*", each) for each in labels]

    def save(self, drafts: Sequence[Call], settings: ComputeSettings) -> list[str]:
        """Evaluate expressions that each write a draft, rename the drafts, and return the final names."""
        from concurrent.futures import ThreadPoolExecutor  # it loads slowly

        try:
            written = compute(*map(Item, drafts), **settings)
            self._check_replaceable()
            with Uninterrupted(), ThreadPoolExecutor(_RENAMES if "://" in self.paths[0] else 1) as threads:
                list(threads.map(_rename, written, self.paths, [self._options] * len(written)))
        finally:
            self._remove_drafts()
        return self.names

    def _check_replaceable(self) -> None:
        for path in self.paths:
            if "://" not in path and is_held_open(Path(path)):
                raise PermissionError(
                    f"{path} is open in a program, so Windows cannot replace it; no file was changed. Close it first"
                )

    def _remove_drafts(self) -> None:
        """Remove the drafts of this run and of earlier ones, but not those of other files in the same directory."""
        for directory, names in self._directories.items():
            system, inner, *_ = locate(directory, self._options)
            for draft in filter(None, map(DRAFTS.fullmatch, _listed(system, inner))):
                if (name := draft[1] or draft[2]) in names or self._numbered.fullmatch(name):
                    _remove(system, f"{inner}/{draft[0]}")


def _later_labels(name_function: Callable[[int], str], first: int, count: int) -> Iterator[str]:
    """Yield what a run with more partitions would have put in place of the `*`."""
    # The function may fail in any way for an index that it does not expect, as when it looks names up in a list.
    with contextlib.suppress(Exception):
        labels = map(name_function, range(first, first + count))
        yield from (label for label in labels if isinstance(label, str))


def _series(names: set[str], prefix: str, suffix: str) -> set[str]:
    """Return the names with a number between a prefix and a suffix, if the numbers start at 0, as years and dates do not."""
    matches = list(
        filter(None, map(re.compile(rf"{re.escape(prefix)}(\d+){re.escape(suffix)}").fullmatch, names))
    )
    return {match[0] for match in matches} if any(int(match[1]) == 0 for match in matches) else set()


def _default_parts(names: set[str], pattern: str) -> set[str]:
    """Return the parts that have default names, and those that match a pattern and are Spark's or like `0.ENDING`."""
    matching = fnmatch.filter(names, pattern)
    firsts = filter(None, map(re.compile(r"0+(\..+)").fullmatch, matching))
    endings = {".part", ".parquet", *(first[1] for first in firsts)}
    return set(filter(_DASK_PART.fullmatch, names)).union(
        filter(_SPARK_PART.fullmatch, matching), *(_series(names, "", each) for each in endings)
    )


def _prepare(directory: str, options: Options) -> None:
    """Create a directory. In an object store, where `makedirs` would create the bucket, check that it exists."""
    system, inner, *_ = locate(directory, options)
    # On a server, a user who may write files may be allowed nothing else.
    with contextlib.suppress(*(() if type(system) is Disk else (PermissionError,))):
        if not is_object_store(directory):
            system.makedirs(inner, exist_ok=True)
            return
        bucket = inner.partition("/")[0]
        try:
            system.info(bucket)
        except FileNotFoundError:
            raise FileNotFoundError(
                f"there is no bucket {bucket!r}: check the name, or create the bucket"
            ) from None


def _writable(path: object) -> str:
    if not isinstance(path, (str, os.PathLike)):
        raise TypeError(f"a path, a pattern with a * or a list of paths is needed, not {path!r}")
    name: str = os.fspath(path)
    if re.match(r"https?://|\w+://[^[].*::", name):
        raise ConfigError(
            f"bags cannot write to archives and web servers, such as {without_password(name)}: write to a directory"
        )
    return name if "://" in name else with_slashes(os.path.expanduser(name))  # noqa: PTH111 - Path would normalize it


def _target(name: str) -> str:
    """Return the absolute path of the file to replace, following symbolic links."""
    path = absolute(name).removeprefix("file://")
    if "://" in path:
        return path
    if Path(path).exists() and not Path(path).is_file():
        kind = IsADirectoryError if Path(path).is_dir() else OSError
        raise kind(
            f"{without_password(name)} is a directory or a device, and cannot be replaced by a file: choose another name"
        )
    return with_slashes(os.path.realpath(path)) if Path(path).is_symlink() else path


def _listed(system: AbstractFileSystem, directory: str) -> set[str]:
    """Return the names in a directory, or an empty set if the directory is missing or write-only."""
    try:
        return {posixpath.basename(path.rstrip("/")) for path in system.ls(directory, detail=False)}
    except (FileNotFoundError, PermissionError):
        return set()


def _remove(system: AbstractFileSystem, path: str) -> None:
    # A cleanup error must not hide the computation's error. Leftover temporary files are never read.
    with contextlib.suppress(OSError):
        # rm() would treat the path as a pattern, and would leave versions in S3.
        if type(system) is not Disk and (glob.has_magic(path) or hasattr(system, "call_s3")):
            for file in system.find(path):
                _remove_file(system, file)
        else:
            system.rm(path, recursive=True)


def _remove_file(system: AbstractFileSystem, path: str) -> None:
    """Remove a draft. In an S3 bucket with versioning, a plain delete would only hide it."""
    if hasattr(system, "call_s3"):
        bucket, key, _ = system.split_path(path)
        request = {"Bucket": bucket, "Key": key, **system.req_kw}
        # Deleting a version takes a permission of its own, and an object lock forbids it.
        with contextlib.suppress(OSError):
            if version := system.call_s3("head_object", **request).get("VersionId"):
                system.call_s3("delete_object", **request, VersionId=version)
                return
    system.rm_file(path)


def _rename(draft: str, path: str, options: Options) -> None:
    system, inner, *_ = locate(path, options)
    # Object stores inherit fsspec's default `mv()`, which copies and then removes the file. Do those two
    # steps directly, because `mv()` also treats names as patterns and lists directories.
    if system.mv.__qualname__ == "AbstractFileSystem.mv":
        system.cp_file(draft, inner)
        _remove_file(system, draft)
    elif type(system) is Disk and not system.exists(draft):
        raise FileNotFoundError(
            f"a worker has written {draft}, but it is not there: on a cluster, write to a directory that this machine "
            "and all workers share, or to an object store"
        )
    else:
        system.mv(draft, inner)


def draft_text(
    elements: Iterable[str | bytes],
    path: str,
    compression: str | None,
    encoding: str | None,
    last_endline: bool,
    options: Options,
) -> str:
    """Write the elements to a draft, one per line, and return its path."""
    with draft_of(path, options) as (file, draft), contextlib.ExitStack() as stack:
        out = compressing(file, compression, path)
        stack.callback(out.close)
        if encoding is not None:
            out = stack.enter_context(io.TextIOWrapper(out, encoding))
        end = b"\n" if encoding is None else "\n"
        before = end[:0]
        for element in elements:
            # The last element is not known in advance, so delay each newline until the next element arrives.
            out.write(before)
            out.write(element)
            before = end[:0] if element[-1:] == end else end
        if last_endline:
            out.write(before)
    return draft


def write(elements: Iterable[str | bytes], path: str, *settings: Any, name: str | None = None) -> list[str]:
    """Write a single text file, without waiting for other partitions.

    `settings` are the remaining arguments of `draft_text`.
    """
    options = settings[-1]
    path = absolute(path)
    try:
        _rename(draft_text(elements, path, *settings), path, options)
    finally:
        system, inner, *_ = locate(path, options)
        _remove(system, draft_directory(inner))
    return [name or path]
