"""Atomic output. Workers write drafts (temporary files), which are renamed when all of them are complete."""

from __future__ import annotations

import contextlib
import glob
import io
import os
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie._base.address import without_password
from coterie._base.interrupts import Uninterrupted
from coterie._base.system.paths import is_held_open, with_slashes
from coterie._base.warning import warn_caller
from coterie.bag._compression import compressing
from coterie.bag._drafts import draft_directory, draft_of
from coterie.bag._lazy import Item, compute
from coterie.bag._running import Settings
from coterie.bag._storage import DRAFTS, Disk, Options, Paths, absolute, locate
from coterie.bag._tasks import Call
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

# Maps a partition's number to the text that replaces the `*` in a path pattern.
NameFunction = Callable[[int], str] | None
# How many drafts (temporary files) are renamed at once. In an object store, each rename takes two requests.
_RENAMES = 16
# Matches the names of part files from Dask, Spark or pandas, or from a bag that was written with another pattern.
_PARTS_OF_OTHERS = re.compile(r"(?![._])(\d+\..*|part[.-].*|.*\.parquet|.+=.*)")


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
            system, inner, *_ = locate(directory, options)
            # In an object store, `makedirs` only creates the bucket. Many users are not allowed to do that, so a
            # `PermissionError` is ignored unless the path is local.
            ignored = () if type(system) is Disk else (PermissionError,)
            with contextlib.suppress(*ignored):
                system.makedirs(inner, exist_ok=True)

    def _named(self, pattern: str, count: int, name_function: NameFunction, ending: str) -> list[str]:
        if is_directory := "*" not in pattern:
            pattern = posixpath.join(pattern, f"*{ending}")
        if pattern.count("*") > 1:
            raise ConfigError(f"{without_password(pattern)!r} has more than one *")
        if name_function is not None:
            return [pattern.replace("*", name_function(index)) for index in range(count)]
        # Leading zeros make the names sort in the order of the partitions.
        numbers = [str(index).zfill(len(str(count - 1))) for index in range(count)]
        start, end = absolute(pattern).rsplit("*", 1)
        (directory, prefix) = posixpath.split(start)
        (suffix, slash, below) = end.partition("/")
        self._numbered = re.compile(rf"{re.escape(prefix)}\d+{re.escape(suffix)}")
        # Look for files from an earlier run with more partitions, which this run would not replace.
        system, inner, *_ = locate(directory, self._options)
        others = _listed(system, inner) - {prefix + number + suffix for number in numbers}
        old = sorted(name + slash + below for name in filter(self._numbered.fullmatch, others))
        if old := [name for name in old if not slash or system.exists(f"{inner}/{name}")]:
            raise ConfigError(
                f"{without_password(directory)}/{old[0]} is left from an earlier run ({len(old)} in total). Old files would be read with the new "
                "ones: remove them first"
            )
        if is_directory and (foreign := sorted(filter(_PARTS_OF_OTHERS.fullmatch, others))):
            warn_caller(
                f"{without_password(directory)} also has {foreign[0]}, which will be read together with the new files: remove the parts of "
                "earlier output, or write to another directory",
                UserWarning,
            )
        return [pattern.replace("*", number) for number in numbers]

    def save(self, drafts: Sequence[Call], settings: Settings) -> list[str]:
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
        if type(system) is Disk or not glob.has_magic(path):
            system.rm(path, recursive=True)
        else:  # rm() would treat the path as a pattern
            for file in system.find(path):
                system.rm_file(file)


def _rename(draft: str, path: str, options: Options) -> None:
    system, inner, *_ = locate(path, options)
    # Object stores inherit fsspec's default `mv()`, which copies and then removes the file. Do those two
    # steps directly, because `mv()` also treats names as patterns and lists directories.
    if system.mv.__qualname__ == "AbstractFileSystem.mv":
        system.cp_file(draft, inner)
        system.rm_file(draft)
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
            before = end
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
