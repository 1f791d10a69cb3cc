"""A bare loop for replicated writes: the work that three members cannot avoid, without Raft and without a store.

Each of three processes receives a batch of values, appends it to a file, syncs the file, hashes one audit line for each
value, and keeps the values in memory. The first process forwards the batch, and answers when all three have synced.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import multiprocessing
import os
import time
from collections import deque
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from members.syncobj import summary

VALUE = b"x" * 256
# SHA-256 pads an audit line of about 180 bytes to three blocks.
AUDIT_LINE = bytes(3 * 64)


def serve(file: Path, client: Connection, followers: list[Connection]) -> None:
    """Store batches until an empty one arrives."""
    history = []
    with file.open("wb", buffering=0) as log:
        while batch := client.recv_bytes():
            for follower in followers:
                follower.send_bytes(batch)
            log.write(batch)
            getattr(os, "fdatasync", os.fsync)(log.fileno())
            for follower in followers:
                follower.recv_bytes()
            client.send_bytes(b"")
            # Hash after the answer, so that the hashing overlaps with the client's work.
            hashlib.sha256(AUDIT_LINE * (len(batch) // len(VALUE)))
            history.append(batch)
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
        client.send_bytes(VALUE)  # the answer shows that all processes have started
        client.recv_bytes()
        yield client
    finally:
        client.send_bytes(b"")
        for process in processes:
            process.join()


def put_many(directory: Path, batch: int, seconds: float) -> dict[str, float]:
    """Write `batch` values with each call."""
    took: list[float] = []
    with three_processes(directory) as leader:
        begun = time.perf_counter()
        while (one := time.perf_counter()) < begun + seconds:
            leader.send_bytes(VALUE * batch)
            leader.recv_bytes()
            took.append(time.perf_counter() - one)
        return summary(took, (time.perf_counter() - begun) / batch)


def keep(directory: Path, window: int, seconds: float) -> dict[str, float]:
    """Keep `window` awaited writes in flight, in one event loop."""
    with three_processes(directory) as leader:
        return asyncio.run(_keep(leader, window, seconds))


async def _keep(leader: Connection, window: int, seconds: float) -> dict[str, float]:
    loop, begun = asyncio.get_running_loop(), time.perf_counter()
    waiting: deque[asyncio.Future[None]] = deque()
    took: list[float] = []

    def send() -> None:
        leader.send_bytes(VALUE * len(waiting))

    def answer() -> None:
        leader.recv_bytes()
        while waiting:
            waiting.popleft().set_result(None)

    async def work() -> None:
        while (one := time.perf_counter()) < begun + seconds:
            # All tasks wake in the same iteration of the event loop, so their writes form one batch.
            if not waiting:
                loop.call_soon(send)
            waiting.append(loop.create_future())
            await waiting[-1]
            took.append(time.perf_counter() - one)

    loop.add_reader(leader.fileno(), answer)
    await asyncio.gather(*(work() for _ in range(window)))
    return summary(took, time.perf_counter() - begun)
