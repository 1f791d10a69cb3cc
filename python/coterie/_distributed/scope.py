"""The settings that apply to all computations within a block, and type checks for objects that name engines."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from distributed import Client

#: The `choice.Chosen` of the enclosing `use_engine` block, if any.
chosen: ContextVar[object] = ContextVar("engine", default=None)
#: The computation's `retries` and `resources` options, if any. They apply to each task that it starts.
task_options: ContextVar[Mapping[str, Any]] = ContextVar("task_options", default=MappingProxyType({}))
#: The argument `settings` of the computation, or else of the enclosing `use_engine` block.
selected_settings: ContextVar[bool | tuple[str, ...]] = ContextVar("selected_settings", default=True)


def is_client(thing: object) -> bool:
    """Whether an object is a `distributed.Client`."""
    return is_instance(thing, "distributed.client.Client")


def is_future(thing: object) -> bool:
    """Whether an object is a `distributed.Future`."""
    return is_instance(thing, "distributed.client.Future")


def is_instance(thing: object, name: str) -> bool:
    """Whether an object is an instance of the class with this full name. The class's module is not imported."""
    return any(f"{kind.__module__}.{kind.__name__}" == name for kind in type(thing).__mro__)


def default_client() -> Client | None:
    """Return Dask's default client, or None."""
    if (distributed := sys.modules.get("distributed")) is not None:
        with contextlib.suppress(ValueError):
            return distributed.default_client()
    return None


def is_dask_worker() -> bool:
    """Whether this thread runs a task of a Dask worker."""
    if (distributed := sys.modules.get("distributed")) is not None:
        with contextlib.suppress(ValueError):
            return distributed.get_worker() is not None
    return False


def has_default_client(address: str | None) -> bool:
    """Whether Dask computes on the cluster at this address by default."""
    return (client := default_client()) is not None and address == client.scheduler.address
