"""Whether code is the user's, or an installed library's.

Use `is_user_code`. The two other rules are frozen, because stored fingerprints and recorded seeds depend on them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from types import FunctionType, ModuleType

from coterie._base.inspection.objects import read_namespace

_STANDARD_LIBRARY = os.path.normcase(os.__file__).rpartition(os.sep)[0] + os.sep
_INSTALL_DIRECTORIES = ("site-packages", "dist-packages")


def is_user_code(thing: FunctionType | type | ModuleType) -> bool:
    """Return whether a function, class or module is part of the program. An editable project is."""
    if isinstance(thing, FunctionType):
        namespace = thing.__globals__
    else:
        namespace = read_namespace(
            thing if isinstance(thing, ModuleType) else sys.modules.get(thing.__module__)
        )
    name = str(namespace.get("__name__"))
    path = namespace.get("__file__")
    if name in ("__main__", "__mp_main__"):
        return True
    return isinstance(path, str) and not _is_library(name, path)


@functools.cache
def _is_library(module: str, file: str) -> bool:
    path = os.path.normcase(file)
    if module.partition(".")[0] == "coterie" or path.startswith(_STANDARD_LIBRARY):
        return True
    # On Windows, the standard library's extension modules are in a directory beside the others.
    if module in sys.stdlib_module_names and path.endswith(tuple(EXTENSION_SUFFIXES)):
        return True
    parts = path.split(os.sep)  # noqa: PTH206 - pathlib loads slowly
    if any(name in parts for name in _INSTALL_DIRECTORIES):
        return True
    # After `pip install --target`, only the distribution's record tells.
    depth = module.count(".") + 1 + parts[-1].startswith("__init__.")
    return _is_recorded(parts, -depth, "RECORD")


def is_standard(kind: type) -> bool:
    """Return whether a class belongs to the standard library."""
    return str(kind.__module__).partition(".")[0] in sys.stdlib_module_names


def is_from_index(file: str) -> bool:
    """The rule of simulations: whether a file was installed from a package index, and not from a path, as tox does."""
    parts = os.path.normcase(os.path.normpath(file)).split(os.sep)  # noqa: PTH206 - pathlib loads slowly
    for start in reversed(range(1, len(parts))):
        if parts[start - 1] in _INSTALL_DIRECTORIES:
            # An installer writes `direct_url.json` for a package that comes from a path or a URL.
            return not _is_recorded(parts, start, "direct_url.json")
    return False


def is_in_packages_directory(file: str) -> bool:
    """The rule of the fingerprints of shared objects: whether a file is left out as a library's."""
    return "-packages" in file


def _is_recorded(parts: list[str], start: int, marker: str) -> bool:
    directory = os.sep.join(parts[:start])  # noqa: PTH118 - pathlib loads slowly
    return os.sep.join(parts[start:]) in _list_installed(directory, marker)  # noqa: PTH118 - the same


@functools.cache
def _list_installed(directory: str, marker: str) -> frozenset[str]:
    """Return the relative paths of the files of those distributions in a directory that have a file named `marker`."""
    paths: set[str] = set()
    with contextlib.suppress(OSError):
        for name in os.listdir(directory or os.curdir):  # noqa: PTH208 - pathlib loads slowly
            metadata = os.path.join(directory, name, "")  # noqa: PTH118 - the same
            if name.endswith(".dist-info") and os.path.exists(metadata + marker):  # noqa: PTH110 - the same
                paths.update(_read_record(metadata + "RECORD"))
    return frozenset(paths)


def _read_record(path: str) -> list[str]:
    try:
        with open(path, encoding="utf-8", errors="replace") as record:  # noqa: PTH123 - pathlib loads slowly
            return [os.path.normcase(line.rstrip("\n").partition(",")[0]) for line in record]
    except OSError:
        return []
