"""The private interfaces of other libraries that Coterie uses, with one module for each library.

A new release of a library may change any of them. The files `test_*private_interfaces.py` below `tests` have a test for each, so a
failure names what has changed. Importing a module here imports no optional library.
"""

from __future__ import annotations

import functools
import re
import sys
import warnings
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any

#: The first two numbers of a version.
Release = tuple[int, ...]


def release_of(version: str) -> Release:
    """Return the first two numbers of a version."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def check_release(library: str, version: str, oldest: Release, risk: str) -> None:
    """Warn of a risk if a version is older than all tested ones."""
    if release_of(version) < oldest:
        warnings.warn(
            f"Coterie is not tested with {library} {version}, only with {'.'.join(map(str, oldest))} and later. "
            f"{risk}. Upgrade {library}",
            stacklevel=1,
        )


def is_missing(path: str) -> bool:
    """Whether the installed library lacks the object at ``module:name``."""
    import pkgutil  # it would slow down the start of each pool

    try:
        pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        return True
    return False


def check_targets(library: str, paths: Iterable[str], risk: str) -> bool:
    """Return whether a library has all the objects that a wrapper needs, and warn of a risk if not."""
    missing = ", ".join(filter(is_missing, paths))
    if missing:
        warnings.warn(
            f"This release of {library} lacks {missing}, so Coterie works without it. {risk}. "
            f"Upgrade Coterie, or install a tested {library}",
            stacklevel=1,
        )
    return not missing


@functools.cache
def wrap(path: str, wrapper: Callable[..., Any], *, is_imported_elsewhere: bool = True) -> None:
    """Replace the function or method at ``module:name`` by a wrapper, which gets the original as its first argument."""
    import pkgutil  # as above

    owner_path, name = re.split(r"[:.](?=\w+$)", path)
    owners = [pkgutil.resolve_name(owner_path)]
    original = getattr(owners[0], name)

    @functools.wraps(original)
    def wrapped(*args: object, **settings: object) -> object:
        return wrapper(original, *args, **settings)

    if is_imported_elsewhere:
        modules = [one for one in list(sys.modules.values()) if type(one) is ModuleType]
        owners += [one for one in modules if vars(one).get(name) is original]
    for owner in owners:
        setattr(owner, name, wrapped)
