"""The private interfaces of psycopg 3."""

# ruff: noqa: SLF001 - psycopg has no public names for these attributes

from __future__ import annotations

from collections.abc import Generator
from typing import Any


def is_pooled(connection: Any) -> bool:
    """Whether a connection belongs to a pool of `psycopg_pool`."""
    return getattr(connection, "_pool", None) is not None


def reconnect(connection: Any) -> None:
    """Give a connection whose session has ended a new one."""
    connection.pgconn.reset()
    connection._prepared.clear()


def simple_query(pgconn: Any, statements: str) -> Generator[Any, Any, str]:
    """Run statements when passed to a connection's ``wait``, in a third of a cursor's time. Return their first value."""
    from psycopg import errors, generators

    pgconn.send_query(statements.encode())
    results = yield from generators.execute(pgconn)
    if results[-1].error_message:  # the server stops at the first error
        raise errors.error_from_result(results[-1], encoding=pgconn._encoding)
    return next((bytes(each.get_value(0, 0) or b"").decode() for each in results if each.ntuples), "")


def connect_waiters() -> list[tuple[Any, str]]:
    """Return the module and the name of each function that waits for a new connection, and has an `_async` twin."""
    from psycopg import waiting

    return [(waiting, name) for name in ("wait_conn", "wait_connect") if hasattr(waiting, name)]
