"""Coterie's members: three processes with a client in this process, or three threads of this process."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import coterie
from coterie import aio
from members.syncobj import summary


class Ours:
    """Three members. With `inside`, they are threads of this process, and the leader itself is the client."""

    def __init__(self, directory: Path, *, inside: bool = False, read_lease: float | None = None) -> None:
        self.cluster = coterie.Cluster(3, directory, processes=not inside, read_lease=read_lease)
        self._inside = inside
        self._client = self.cluster.connect(timeout=30)
        self._client.kv["first"] = "x"
        # Give the client time to find the leader.
        time.sleep(0.5)

    def client(self) -> coterie.client.Client:
        """The client to measure."""
        return self.cluster.member(self.cluster.wait_for_leader()) if self._inside else self._client

    def syncs(self) -> int:
        """How often the leader has synced its write-ahead log."""
        leader = self.cluster.wait_for_leader()
        told = self.cluster._statuses()[leader]  # noqa: SLF001 - no public API has this counter
        return 0 if told is None else int(told["syncs"])

    def _repeat(self, seconds: float, work: Callable[[int], object]) -> dict[str, float]:
        took: list[float] = []
        begun = time.perf_counter()
        while (one := time.perf_counter()) < begun + seconds:
            work(len(took))
            took.append(time.perf_counter() - one)
        return summary(took, time.perf_counter() - begun)

    def put(self, seconds: float, size: int = 256) -> dict[str, float]:
        """Measure sequential writes."""
        put = self.client().kv.put
        value = b"x" * size
        return self._repeat(seconds, lambda number: put(f"key-{number % 1000}", value))

    def get(self, seconds: float) -> dict[str, float]:
        """Measure sequential linearizable reads."""
        get = self.client().kv.get
        return self._repeat(seconds, lambda _: get("first"))

    def get_at_follower(self, seconds: float) -> dict[str, float]:
        """Measure linearizable reads in a follower's process, which asks the leader for the read index."""
        leader = self.cluster.wait_for_leader()
        get = self.cluster.member((leader + 1) % 3).kv.get
        return self._repeat(seconds, lambda _: get("first"))

    def put_many(self, batch: int, seconds: float, size: int = 256) -> dict[str, float]:
        """Write `batch` values with each call."""
        client = self.client()
        value = b"x" * size
        items = {f"key-{number}": value for number in range(batch)}
        told = self._repeat(seconds, lambda _: client.kv.put_many(items))
        return {**told, "rate": told["rate"] * batch}

    def lock(self, seconds: float) -> dict[str, float]:
        """Acquire and release a lock, again and again."""
        lock = self.client().lock("bench")

        def once(_: int) -> None:
            lock.acquire()
            lock.release()

        return self._repeat(seconds, once)

    def handover(self, waiters: int, seconds: float) -> dict[str, float]:
        """Let `waiters` clients take turns with one lock."""
        clients = [self.cluster.connect(timeout=30) for _ in range(waiters)]
        took: list[float] = []
        until = time.perf_counter() + seconds

        def work(client: coterie.client.Client) -> None:
            lock = client.lock("contended")
            while (one := time.perf_counter()) < until:
                lock.acquire()
                lock.release()
                took.append(time.perf_counter() - one)

        threads = [threading.Thread(target=work, args=(client,)) for client in clients]
        begun = time.perf_counter()
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        told = summary(took, time.perf_counter() - begun)
        for client in clients:
            client.close()
        return told

    def keep(self, window: int, seconds: float, *, reads: bool = False, size: int = 256) -> dict[str, float]:
        """Keep `window` awaited calls in flight, in one event loop."""
        return asyncio.run(self._keep(window, seconds, reads, b"x" * size))

    async def _keep(self, window: int, seconds: float, reads: bool, value: bytes) -> dict[str, float]:
        took: list[float] = []
        async with aio.connect(self.cluster.url, timeout=30, secret=self.cluster.secret) as client:
            await client.kv.put("first", b"x")
            await asyncio.sleep(0.5)
            begun = time.perf_counter()
            until = begun + seconds

            async def work(name: int) -> None:
                number = 0
                while (one := time.perf_counter()) < until:
                    call: Awaitable[Any]
                    call = (
                        client.kv.get("first")
                        if reads
                        else client.kv.put(f"key-{name}-{number % 100}", value)
                    )
                    await call
                    took.append(time.perf_counter() - one)
                    number += 1

            await asyncio.gather(*(work(name) for name in range(window)))
            return summary(took, time.perf_counter() - begun)

    def fail_over(self, stop: signal.Signals = signal.SIGKILL) -> float:
        """Stop the leader, and return for how many milliseconds this process could not write."""
        leader = self.cluster.wait_for_leader()
        kills = stop == signal.SIGKILL
        gap = self._gap(lambda: self.cluster.kill(leader) if kills else self.cluster.pause(leader), 2.0)
        if kills:
            self.cluster.restart(leader)
        else:
            self.cluster.resume(leader)
        # The next failure must find a whole cluster, and replaying a long log takes seconds.
        revision = self._client.kv.put("gap", b"")
        while any(each is None or each["revision"] < revision for each in self.cluster._statuses()):  # noqa: SLF001 - as in `syncs`
            time.sleep(0.1)
        time.sleep(0.5)
        self.cluster.wait_for_leader()
        return gap

    def transfer(self) -> float:
        """Hand the leadership over, and return for how many milliseconds this process could not write."""
        leader = self.cluster.wait_for_leader()
        heir = self.cluster.names[(leader + 1) % 3]
        return self._gap(lambda: self.cluster.member(leader).members.transfer(heir), 0.1)

    def _gap(self, happens: Callable[[], object], seconds: float) -> float:
        """Return the longest time without a write after `happens` is called, in milliseconds."""
        ended = threading.Event()
        longest = [0.0]
        last = [time.perf_counter()]

        def write() -> None:
            while not ended.is_set():
                self._client.kv.put("gap", b"x" * 16)
                now = time.perf_counter()
                longest[0] = max(longest[0], now - last[0])
                last[0] = now

        thread = threading.Thread(target=write)
        thread.start()
        time.sleep(0.3)
        longest[0] = 0.0
        happens()
        time.sleep(seconds)
        ended.set()
        thread.join()
        return longest[0] * 1e3

    def close(self) -> None:
        """Close the client and the cluster."""
        self._client.close()
        self.cluster.close()
