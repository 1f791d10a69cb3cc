"""The private interfaces of `multiprocessing.resource_sharer`, the thread from which processes fetch descriptors.

`tests/python/pool/test_descriptors.py` uses each of them. The module is imported only once it is needed.
"""

# ruff: noqa: SLF001 - see above
from __future__ import annotations

from collections.abc import Callable
from typing import Any

_MODULE = "multiprocessing.resource_sharer"

#: The address of a process's thread, and the number of something that can be fetched from it once.
Receipt = tuple[object, int]


def find_receipt(duplicate: Any) -> Receipt | None:
    """Return the receipt of a `DupFd` or a `DupSocket`, or None for any other object."""
    return duplicate._id if type(duplicate).__module__ == _MODULE else None


def count_unfetched() -> int:
    """Return how many receipts of this process are still valid."""
    return len(_sharer()._cache)


def is_unfetched(receipt: Receipt) -> bool:
    """Return whether a receipt of this process is still valid."""
    return receipt[1] in _sharer()._cache


def revoke_receipt(receipt: Receipt) -> None:
    """Close the descriptor behind a receipt of this process, unless it has been fetched."""
    if (entry := _sharer()._cache.pop(receipt[1], None)) is not None:
        _, close = entry
        close()


def offer_answer(answer: Callable[[], object]) -> Receipt:
    """Return a receipt for what `answer` returns. The thread calls it between two fetches."""
    receipt: Receipt = _sharer().register(lambda connection, _: connection.send(answer()), lambda: None)
    return receipt


def fetch_answer(receipt: Receipt) -> Any:
    """Return the answer that another process has offered."""
    with _sharer().get_connection(receipt) as connection:
        return connection.recv()


def stop_thread(timeout: float) -> None:
    """Let the thread finish the current fetch, and end it."""
    _sharer().stop(timeout)


def _sharer() -> Any:
    from multiprocessing import resource_sharer

    return resource_sharer._resource_sharer  # type: ignore[attr-defined]
