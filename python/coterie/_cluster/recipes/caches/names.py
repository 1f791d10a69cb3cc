"""The warning about two functions that are cached under one name."""

from __future__ import annotations

import functools
import sys
import weakref
from typing import Any

from coterie._base.warning import warn_caller

# The function that was last cached in each store under each name, for as long as the program can call it.
_functions = weakref.WeakValueDictionary[tuple[object, str], Any]()


def record_name(store: object, name: str, cached: Any) -> None:
    """Record that a function is cached under a name, and warn if this process caches another one under it."""
    ours = _definition_of(cached)
    theirs = _definition_of(_functions.get((store, name), cached))
    if ours != theirs:
        warn_caller(
            f"{ours[1]} is cached under the name {name!r}, as is {theirs[1]} in {theirs[0]}, so they can return each "
            "other's results: give each function a name of its own"
        )
    _functions[store, name] = cached


def _definition_of(cached: Any) -> tuple[str, str]:
    """Return the module and the qualified name of a cached function."""
    function = cached.__wrapped__
    if isinstance(function, functools.partial):
        function = function.func
    module = getattr(function, "__module__", "")
    # A script that is also imported has two names, but one file.
    file = getattr(sys.modules.get(module), "__file__", module)
    return file, getattr(function, "__qualname__", type(function).__qualname__)
