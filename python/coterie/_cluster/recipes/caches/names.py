"""The warning about two functions that are cached under one name."""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from coterie._base.warning import warn_caller
from coterie._cluster.client.bases import ClientState, share_a_store


class _Definition(NamedTuple):
    """Where a function is defined."""

    #: The module's file, if it has one. A script has two names if it is also imported.
    module: str
    qualified_name: str


# The function that each client has last cached under each name.
_definitions = weakref.WeakKeyDictionary[ClientState[Any, Any], dict[str, _Definition]]()


def record_name(client: ClientState[Any, Any], name: str, function: Callable[..., object]) -> None:
    """Record that a function is cached under a name, and warn if this process caches another one under it."""
    if isinstance(function, functools.partial):
        function = function.func
    module = getattr(function, "__module__", "")
    definition = _Definition(
        getattr(sys.modules.get(module), "__file__", module),
        getattr(function, "__qualname__", type(function).__qualname__),
    )
    for other_client, definitions in _definitions.copy().items():
        other = definitions.get(name, definition)
        if other != definition and share_a_store(client, other_client):
            warn_caller(
                f"{definition.qualified_name} is cached under the name {name!r}, as is {other.qualified_name} in "
                f"{other.module}, so they can return each other's results: give each function a name of its own"
            )
            break
    _definitions.setdefault(client, {})[name] = definition
