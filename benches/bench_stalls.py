"""Measures how long other requests wait while a million keys expire, or are deleted by their prefix.

    python benches/bench_stalls.py [--keys 1000000] [--only expire]

Three members run in processes of their own. One client holds a lock with a short ttl, and puts another key again and again.

Targets: while keys expire, no put takes longer than 50 ms. In both cases no lock is lost and no election starts.
"""

from __future__ import annotations

import argparse
import asyncio
import threading
import time
from collections.abc import Callable
from statistics import median

import coterie
import coterie.aio

PATIENCE = 120.0
LOCK_TTL = 1.0
STEPS = 125
IN_FLIGHT = 8
# A generous estimate of the keys that are written in a second.
FILL_RATE = 30_000


async def fill(cluster: coterie.Cluster, keys: int, deadline: float | None) -> None:
    """Set keys that all expire at the monotonic time `deadline`, or never."""

    async def write(client: coterie.aio.Client, worker: int) -> None:
        for first in range(worker * STEPS, keys, IN_FLIGHT * STEPS):
            steps = client.kv.transaction()
            ttl = deadline and deadline - time.monotonic()
            for number in range(first, min(first + STEPS, keys)):
                steps.put(f"sessions/{number}", "cart", ttl=ttl)
            await steps.commit()

    async with coterie.aio.connect(cluster.url, secret=cluster.secret, timeout=PATIENCE) as client:
        await asyncio.gather(*(write(client, worker) for worker in range(IN_FLIGHT)))


def observe(name: str, cluster: coterie.Cluster, remove: Callable[[coterie.Client], object]) -> None:
    """Put a key again and again, from the call of `remove` until the keys are gone."""
    with cluster.connect(timeout=PATIENCE) as client, cluster.connect(timeout=PATIENCE) as other:
        lock = client.lock("job", ttl=LOCK_TTL)
        lock.acquire()
        term = client.status().term
        removing = threading.Thread(target=remove, args=(other,))
        begun = time.perf_counter()
        removing.start()
        latencies = []
        while removing.is_alive():
            asked = time.perf_counter()
            client.kv.put("probe", "")
            latencies.append(time.perf_counter() - asked)
            time.sleep(0.002)
        print(
            f"{name:7} took {time.perf_counter() - begun:4.1f} s   put: median {median(latencies) * 1000:.1f} ms, longest "
            f"{max(latencies) * 1000:,.0f} ms   elections {client.status().term - term}   locks lost {int(lock.lost.is_set())}"
        )


def expire(keys: int) -> None:
    def await_expiry(client: coterie.Client) -> None:
        while client.status().keys > 2:
            time.sleep(0.05)

    with coterie.Cluster(3, processes=True) as cluster:
        deadline = time.monotonic() + 2 + keys / FILL_RATE
        asyncio.run(fill(cluster, keys, deadline))
        time.sleep(max(0, deadline - 0.2 - time.monotonic()))
        observe("expire", cluster, await_expiry)


def delete(keys: int) -> None:
    def delete_and_watch(client: coterie.Client) -> None:
        with client.watch("sessions/"):
            client.kv.delete(prefix="sessions/")
            # The members send the events meanwhile. Reading them would hold the GIL, and delay the puts.
            time.sleep(2)

    with coterie.Cluster(3, processes=True) as cluster:
        asyncio.run(fill(cluster, keys, None))
        observe("delete", cluster, delete_and_watch)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--only", choices=["expire", "delete"])
    chosen = parser.parse_args()
    for measure in (expire, delete):
        if chosen.only in (None, measure.__name__):
            measure(chosen.keys)


if __name__ == "__main__":
    main()
