"""The private interfaces of AnyIO, on which FastAPI and Starlette run their endpoints."""

# ruff: noqa: SLF001 - AnyIO has no public names for these attributes

from __future__ import annotations

from typing import Any


def thread_pool() -> tuple[object, str] | None:
    """Return the module and the name of the pool that all event loops share. Older releases have one for each loop."""
    import anyio._backends._asyncio as module

    return (module, "_threadpool") if hasattr(module, "_threadpool") else None


def thread_of(portal: Any) -> int | None:
    """Return the id of the thread that runs a `BlockingPortal`; None once it has stopped."""
    ident: int | None = portal._event_loop_thread_id
    return ident
