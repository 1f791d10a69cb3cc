"""The private interfaces of psycopg 3."""

# ruff: noqa: SLF001 - psycopg has no public names for these attributes

from __future__ import annotations

from typing import Any


def is_pooled(connection: Any) -> bool:
    """Whether a connection belongs to a pool of `psycopg_pool`."""
    return getattr(connection, "_pool", None) is not None


def reconnect(connection: Any) -> None:
    """Give a connection whose session has ended a new one."""
    connection.pgconn.reset()
    connection._prepared.clear()


def connect_waiters() -> list[tuple[Any, str]]:
    """Return the module and the name of each function that waits for a new connection, and has an `_async` twin."""
    from psycopg import waiting

    return [(waiting, name) for name in ("wait_conn", "wait_connect") if hasattr(waiting, name)]
