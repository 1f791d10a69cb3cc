"""The workloads of `bench_release.py`. They use only the API of the release 0.2.0.

Each does its setup, and yields a function that runs one timed turn. As a program, this runs one turn of the
named workload for each line of its input, and prints the seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np

import coterie
import coterie.array as da
from coterie import aio, balance, raft, ring, sim

Turns = Iterator[Callable[[], object]]
VALUE = b"x" * 256


def members(work: Callable[[Any], object]) -> Turns:
    with (
        tempfile.TemporaryDirectory() as folder,
        coterie.Cluster(3, folder, processes=True) as cluster,
    ):
        client = cluster.connect(timeout=30)
        client.kv["first"] = VALUE
        time.sleep(0.5)  # until the client has found the leader
        yield partial(work, client)
        client.close()


def lock_and_unlock(client: Any) -> None:
    lock = client.lock("bench")
    for _ in range(60):
        lock.acquire()
        lock.release()


def put_many(client: Any) -> None:
    client.kv.put_many({f"key-{number}": VALUE for number in range(4096)})


def put_and_watch(client: Any) -> None:
    with client.watch("watched") as watch:
        for _ in range(60):
            client.kv["watched"] = VALUE
            next(watch)


def puts_in_flight() -> Turns:
    async def put(name: int) -> None:
        for number in range(10):
            await client.kv.put(f"key-{name}-{number}", VALUE)

    async def turn() -> None:
        await asyncio.gather(*map(put, range(256)))

    with (
        tempfile.TemporaryDirectory() as folder,
        coterie.Cluster(3, folder, processes=True) as cluster,
        asyncio.Runner() as loop,
    ):
        opened = contextlib.AsyncExitStack()
        client = loop.run(opened.enter_async_context(aio.connect(cluster.url, secret=cluster.secret)))
        loop.run(turn())
        time.sleep(0.5)
        yield lambda: loop.run(turn())
        loop.run(opened.aclose())


def square(number: int) -> int:
    return number * number


def pool(work: Callable[[Any], object], kind: str = "Pool") -> Turns:
    with getattr(coterie, kind)(2) as workers:
        yield partial(work, workers)


def pool_with_arrays() -> Turns:
    arrays = [np.ones(1 << 17)] * 100
    yield from pool(lambda workers: workers.map(np.negative, arrays))


def array(work: Callable[[Any], Any]) -> Turns:
    x = da.from_array(np.random.default_rng(1).random((4000, 4000)), chunks=1000)
    yield lambda: work(x).compute()


def owners(kind: type[Any]) -> Turns:
    nodes = kind([f"node-{number}" for number in range(100)])
    keys = [f"key-{n}" for n in range(200_000)]
    yield lambda: [nodes.get(key) for key in keys]


def picks(kind: type[Any]) -> Turns:
    pick = kind([f"backend-{number}" for number in range(100)]).pick
    yield lambda: [pick() for _ in range(500_000)]


def worlds(**settings: Any) -> Turns:
    # No faults, because the same seed gives different faults in different versions.
    yield lambda: [
        sim.World(raft.Node, members=5, seed=seed, **settings).run(seconds=20) for seed in range(4)
    ]


WORKLOADS: dict[str, Callable[[], Turns]] = {
    "members: put": lambda: members(lambda client: [client.kv.put(f"key-{n}", VALUE) for n in range(100)]),
    "members: get": lambda: members(lambda client: [client.kv.get("first") for _ in range(300)]),
    "members: lock and unlock": lambda: members(lock_and_unlock),
    "members: put and watch": lambda: members(put_and_watch),
    "members: 256 puts in flight": puts_in_flight,
    "members: put_many": lambda: members(put_many),
    "pool: map": lambda: pool(lambda workers: workers.map(square, range(500_000))),
    "pool: imap_unordered": lambda: pool(lambda workers: sum(workers.imap_unordered(square, range(100_000)))),
    "pool: apply": lambda: pool(lambda workers: [workers.apply(square, (n,)) for n in range(5000)]),
    "pool: arrays of 1 MiB": pool_with_arrays,
    "pool: Executor.submit": lambda: pool(
        lambda workers: [workers.submit(square, n).result() for n in range(500)], "Executor"
    ),
    "arrays: small sums": lambda: iter(
        [lambda: [da.ones((1000, 1000), chunks=100).sum().compute() for _ in range(50)]]
    ),
    "arrays: polynomial": lambda: array(lambda x: (3 * x**2 + 2 * x + 1).sum()),
    "arrays: sin and cos": lambda: array(lambda x: (da.sin(x) ** 2 + da.cos(x) ** 2).mean()),
    "arrays: x + x.T, std": lambda: array(lambda x: ((x + x.T) - x.mean(axis=0)).std()),
    "arrays: selection by a mask": lambda: array(lambda x: x[x > 0.5].sum()),
    "rings: ConsistentHash": lambda: owners(ring.ConsistentHash),
    "rings: Maglev": lambda: owners(ring.Maglev),
    "balancers: RoundRobin": lambda: picks(balance.RoundRobin),
    "worlds: Raft": worlds,
    "worlds: with clients": lambda: worlds(clients=sim.Clients()),
}

if __name__ == "__main__":
    for take_turn in WORKLOADS[sys.argv[1]]():
        for _ in sys.stdin:
            began = time.perf_counter()
            take_turn()
            print(time.perf_counter() - began, flush=True)
