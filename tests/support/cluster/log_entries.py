"""Fills the log of a cluster."""

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from coterie.client import Client


def put_each(client: Client, keys: Iterable[str]) -> None:
    """Set each key with a log entry of its own, whereas `put_many` would send batches."""
    with ThreadPoolExecutor(32) as threads:
        list(threads.map(lambda key: client.kv.put(key, "x"), keys))
