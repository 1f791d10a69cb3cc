"""The settings that apply to all computations within a block, and tests of the objects that name engines."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any

#: The engine of the `use_engine` block in which code runs, how it was named, and the process that has entered the block.
chosen: ContextVar[tuple[Any, Any, int] | None] = ContextVar("engine", default=None)
#: `retries` and `resources` for each task that is started, if the computation has them.
task_options: ContextVar[Mapping[str, Any]] = ContextVar("task_options", default=MappingProxyType({}))


def is_client(thing: object) -> bool:
    """Whether an object is a `distributed.Client`."""
    return is_instance(thing, "distributed.client.Client")


def is_instance(thing: object, name: str) -> bool:
    """Whether an object has the class of this full name, whose module need not be imported."""
    return any(f"{kind.__module__}.{kind.__name__}" == name for kind in type(thing).__mro__)


def default_client() -> Any:
    """Return Dask's default client, or None."""
    with contextlib.suppress(KeyError, ValueError):
        return sys.modules["distributed"].default_client()
    return None


def is_submitting(client: Any) -> bool:
    """Whether this thread is pickling a graph for a client. Its event loop may then be blocked, and answers nothing."""
    return bool(client._refcount_lock._is_owned())
