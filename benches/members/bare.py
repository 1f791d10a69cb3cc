"""A bare loop for replicated writes: the work that three members cannot avoid, without Raft and without a store.

Each of three processes receives a batch of keys and values, appends it to a log, and syncs the log. The first process
forwards the batch, and answers when all three have synced. Then each process hashes an audit line for each key, enters
the keys in an index, keeps the batch as history, and writes it to a snapshot, without which the log could not be cut.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import multiprocessing
import os
import time
from collections.abc import Collection, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from members.syncobj import summary

VALUE = b"x" * 256
# SHA-256 pads an audit line of about 180 bytes to three blocks.
AUDIT_LINE = bytes(3 * 64)


def batch_of(keys: Collection[str]) -> bytes:
    """Return a line of keys, followed by their values."""
    return f"{' '.join(keys)}\n".encode() + VALUE * len(keys)


def serve(file: Path, client: Connection, followers: list[Connection]) -> None:
    """Store batches until an empty one arrives."""
    history = []
    index = dict[bytes, int]()
    revisions = itertools.count()
    with file.open("wb", buffering=0) as log, file.with_suffix(".snap").open("wb", buffering=0) as snapshot:
        while batch := client.recv_bytes():
            for follower in followers:
                follower.send_bytes(batch)
            log.write(batch)
            getattr(os, "fdatasync", os.fsync)(log.fileno())
            for follower in followers:
                follower.recv_bytes()
            client.send_bytes(b"")
            # The rest follows the answer, so that it overlaps with the client's work.
            keys = batch[: batch.index(b"\n")].split()
            hashlib.sha256(AUDIT_LINE * len(keys))
            index.update(zip(keys, revisions, strict=False))
            history.append(batch)
            snapshot.write(batch)
    for follower in followers:
        follower.send_bytes(b"")


@contextlib.contextmanager
def three_processes(directory: Path) -> Iterator[Connection]:
    """Start the processes, and provide the connection to the first one."""
    context = multiprocessing.get_context("spawn")
    (client, *followers), ends = zip(*(context.Pipe() for _ in range(3)), strict=True)
    processes = [
        context.Process(target=serve, args=(directory / f"bare-{number}", end, [] if number else followers))
        for number, end in enumerate(ends)
    ]
    for process in processes:
        process.start()
    try:
        client.send_bytes(batch_of(["first"]))  # the answer shows that all processes have started
        client.recv_bytes()
        yield client
    finally:
        client.send_bytes(b"")
        for process in processes:
            process.join()


def put_many(directory: Path, batch: int, seconds: float) -> dict[str, float]:
    """Write `batch` values with each call."""
    took = list[float]()
    keys = [f"key-{number}" for number in range(batch)]
    with three_processes(directory) as leader:
        begun = time.perf_counter()
        while (one := time.perf_counter()) < begun + seconds:
            leader.send_bytes(batch_of(keys))
            leader.recv_bytes()
            took.append(time.perf_counter() - one)
        return summary(took, (time.perf_counter() - begun) / batch)


def keep(directory: Path, window: int, seconds: float) -> dict[str, float]:
    """Keep `window` awaited writes in flight, in one event loop."""
    with three_processes(directory) as leader:
        return asyncio.run(_keep(leader, window, seconds))


async def _keep(leader: Connection, window: int, seconds: float) -> dict[str, float]:
    loop = asyncio.get_running_loop()
    begun = time.perf_counter()
    waiting: dict[str, asyncio.Future[None]] = {}
    took: list[float] = []

    def send() -> None:
        leader.send_bytes(batch_of(waiting))

    def answer() -> None:
        leader.recv_bytes()
        for future in waiting.values():
            future.set_result(None)
        waiting.clear()

    async def work(name: int) -> None:
        number = 0
        while (one := time.perf_counter()) < begun + seconds:
            # All tasks wake in the same iteration of the event loop, so their writes form one batch.
            if not waiting:
                loop.call_soon(send)
            future = waiting[f"key-{name}-{number % 100}"] = loop.create_future()
            await future
            took.append(time.perf_counter() - one)
            number += 1

    loop.add_reader(leader.fileno(), answer)
    await asyncio.gather(*(work(name) for name in range(window)))
    return summary(took, time.perf_counter() - begun)
