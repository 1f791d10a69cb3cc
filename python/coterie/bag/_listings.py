"""Lists trees of remote directories. fsspec's own `find` and `glob` take a directory for empty if its listing fails."""

from __future__ import annotations

import functools
import posixpath
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from coterie._base.remote import is_temporary, with_retries

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

# The description of a file in fsspec's form, with its "type" and "size".
Info = dict[str, Any]
# Takes the name of a directory, with a slash at its end. A hidden directory need not be listed.
_IsHidden = Callable[[str], bool]

# These file systems send no request for a directory.
_LOCAL = frozenset({"file", "memory", "tar", "zip"})
# These list a whole tree at once, and raise if that fails.
_FLAT = frozenset({"abfs", "gcs", "s3"})


def find(system: AbstractFileSystem, directory: str, is_hidden: _IsHidden) -> dict[str, Info]:
    """Return the files in a directory and below."""
    if _protocols_of(system) & (_LOCAL | _FLAT):
        return dict(system.find(directory, detail=True))
    entries = _walk(system, directory, is_hidden, lambda _: True)
    return {path: info for path, info in entries.items() if info["type"] != "directory"}


def glob(system: AbstractFileSystem, pattern: str, is_hidden: _IsHidden) -> dict[str, Info]:
    """Return the files and directories that a pattern matches."""
    protocols = _protocols_of(system)
    if protocols & _LOCAL:
        return dict(system.glob(pattern, detail=True))
    from fsspec.utils import glob_translate

    fixed = re.split(r"[*[]" if "http" in protocols else r"[*?[]", pattern)[0]
    root = fixed[: fixed.rfind("/") + 1]
    levels = pattern.removeprefix(root).rstrip("/").split("/")
    # With a single listing, any match shows that it has succeeded.
    is_one_listing = protocols & _FLAT and (len(levels) == 1 or "**" in levels)
    if is_one_listing and (found := system.glob(pattern, detail=True)):
        return dict(found)
    # The expressions for the first level, the first two, and so on.
    starts = [re.compile(glob_translate(root + "/".join(levels[: at + 1]))) for at in range(len(levels))]

    def may_hold_matches(directory: str) -> bool:
        depth = directory.removeprefix(root).count("/")
        return "**" in levels[: depth + 1] or (
            depth + 1 < len(levels) and bool(starts[depth].match(directory))
        )

    entries = _walk(system, root, is_hidden, may_hold_matches)
    return {path: info for path, info in entries.items() if starts[-1].match(path.rstrip("/"))}


def _walk(
    system: AbstractFileSystem, root: str, is_hidden: _IsHidden, is_wanted: Callable[[str], bool]
) -> dict[str, Info]:
    """Return the entries of a directory, and of the wanted ones below it. Each listing has its own retries."""
    entries: dict[str, Info] = {}
    waiting = [root if "http" in system.protocol else root.rstrip("/") or root]
    seen = {root.rstrip("/")}
    while waiting:
        directory = waiting.pop()
        for info in with_retries(functools.partial(_list_directory, system, directory), directory):
            path = info["name"].rstrip("/")
            entries[info["name"]] = info
            if info["type"] == "directory" and path not in seen:
                seen.add(path)
                if not is_hidden(f"{posixpath.basename(path)}/") and is_wanted(path):
                    waiting.append(path)
    return entries


def _list_directory(system: AbstractFileSystem, directory: str) -> list[Info]:
    try:
        return list(system.ls(directory, detail=True))
    except (FileNotFoundError, NotADirectoryError) as error:
        if is_temporary(error):
            raise
        return []


def _protocols_of(system: AbstractFileSystem) -> set[str]:
    return {system.protocol} if isinstance(system.protocol, str) else set(system.protocol)
