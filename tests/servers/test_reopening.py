"""Entering a closed client of etcd, ZooKeeper or Redis reopens it."""

from __future__ import annotations

import asyncio
from typing import Any

import coterie
import coterie.aio


def test_keys_and_locks_work_in_each_block(server: Any) -> None:
    client = coterie.connect(server.url, timeout=30)
    kv, lock = client.kv, client.lock("door", timeout=30)
    for value in (b"red", b"green"):
        with client, lock:
            kv["color"] = value
        with client:
            assert kv["color"] == value


def test_keys_and_locks_work_in_each_event_loop(server: Any) -> None:
    client = coterie.aio.connect(server.url, timeout=30)
    kv, lock = client.kv, client.lock("door", timeout=30)

    async def swap(value: str) -> bytes | None:
        async with client, lock:
            before = await kv.get("size")
            await kv.put("size", value)
            return before

    assert [asyncio.run(swap(value)) for value in ("small", "large")] == [None, b"small"]
