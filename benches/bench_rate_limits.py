"""Compares rate limits with those of the package `limits` on Redis.

    python benches/bench_rate_limits.py [--seconds 1] [--rounds 3]

Coterie has one member, and Redis runs with `appendfsync always`, so both sync every write. Each client is a process that
makes one request at a time, for 100 keys that all clients share. Either all requests pass, or all are refused. The CPU
time is that of the clients.

Then the tasks of one client wait for a limit. `limits` cannot wait, so their rate is compared with the limit itself.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import itertools
import multiprocessing
import time
from collections import defaultdict
from collections.abc import Callable
from statistics import median

import limits
from bench_kit import redis_server
from figures import record

import coterie
import coterie.aio

CLIENTS = (1, 32)
KEYS = [f"user-{number}" for number in range(100)]
#: The `n` of each workload. The warm-up takes one unit of each key.
LIMITS = {"passes": 1_000_000, "refusals": 1}
PER = 600
#: The number of waiters, the limit for each second, and the round trip to the member in seconds.
WAITERS = [(1_000, 250, 0), (10_000, 2_500, 0), (400, 100, 0.04), (10_000, 2_500, 0.04)]
PEERS = {
    "limits, moving window": limits.strategies.MovingWindowRateLimiter,
    "limits, fixed window": limits.strategies.FixedWindowRateLimiter,
}
# Seconds that the clients get to receive their order, before they all begin.
LEAD = 0.2

#: In a client's process: the function of each workload and contestant that asks for a unit of a key.
takers: dict[tuple[str, str], Callable[[str], object]] = {}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=1, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with (
        redis_server("--appendonly", "yes", "--appendfsync", "always") as (_, port),
        coterie.Cluster(1, processes=True) as cluster,
    ):
        for clients in CLIENTS:
            context = multiprocessing.get_context("fork")
            ready = context.Barrier(clients + 1)
            with context.Pool(clients, connect, (cluster.url, cluster.secret, port, ready.wait)) as pool:
                ready.wait(120)
                for workload in LIMITS:
                    rates, costs = defaultdict(list), defaultdict(list)
                    for _, name in itertools.product(range(options.rounds), ["Coterie", *PEERS]):
                        order = workload, name, time.monotonic() + LEAD, options.seconds
                        count, cpu = map(sum, zip(*pool.starmap(run, [order] * clients, 1), strict=True))
                        rates[name].append(count / options.seconds)
                        costs[name].append(cpu / max(count, 1))
                    compare(f"{clients} client{'s' * (clients > 1)}, {workload}", rates, costs)
        for count, n, round_trip in WAITERS:
            rate, cpu = asyncio.run(wait_in_tasks(cluster, count, n, round_trip))
            title = f"{count:,} waiters, {f'{round_trip * 1000:g} ms away' if round_trip else 'same machine'}"
            print(f"\n{title}: {rate:,.0f}/s of {n:,}/s, {cpu * 1e6:.0f} µs of CPU each")
            record(title, "the limit", "/s", theirs=[n], ours=[rate])


def connect(url: str, secret: bytes, port: int, wait_for_others: Callable[[], object]) -> None:
    client = coterie.connect(url, secret=secret, timeout=60)
    storage = limits.storage.storage_from_string(f"redis://127.0.0.1:{port}")
    for workload, n in LIMITS.items():
        takers[workload, "Coterie"] = client.rate_limit(workload, n, per=PER).try_acquire
        for name, strategy in PEERS.items():
            item = limits.RateLimitItemPerSecond(n, PER, namespace=strategy.__name__)
            takers[workload, name] = functools.partial(strategy(storage).hit, item)
    for take, key in itertools.product(takers.values(), KEYS):
        take(key)
    wait_for_others()


def run(workload: str, name: str, start: float, seconds: float) -> tuple[int, float]:
    """Return how many requests a contestant has decided as the workload expects, and the CPU time for them."""
    take, passes = takers[workload, name], workload == "passes"
    time.sleep(max(0, start - time.monotonic()))
    cpu = time.process_time()
    keys = itertools.takewhile(lambda _: time.monotonic() < start + seconds, itertools.cycle(KEYS))
    return sum(bool(take(key)) is passes for key in keys), time.process_time() - cpu


def compare(title: str, rates: dict[str, list[float]], costs: dict[str, list[float]]) -> None:
    print(f"\n{title}")
    for name, each in rates.items():
        speedup = median(rates["Coterie"]) / median(each)
        print(
            f"  {name:22} {median(each):8,.0f}/s   {speedup:5.2f} x   {median(costs[name]) * 1e6:4.0f} µs of CPU"
        )
    for peer in PEERS:
        record(title, peer, "/s", theirs=rates[peer], ours=rates["Coterie"])


async def wait_in_tasks(
    cluster: coterie.Cluster, count: int, n: int, round_trip: float
) -> tuple[float, float]:
    """Return the rate at which tasks pass after the first `n`, and the CPU time for each task."""
    host, port = cluster.url.removeprefix("coterie://").split(":")
    passed = []

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(host, port)
        await asyncio.gather(
            delay(reader, far_writer, round_trip / 2), delay(far_reader, writer, round_trip / 2)
        )

    async def wait(limit: coterie.aio.RateLimit) -> None:
        await limit.acquire()
        passed.append(time.monotonic())

    async with await asyncio.start_server(relay, host) as server:
        url = f"coterie://{host}:{server.sockets[0].getsockname()[1]}" if round_trip else cluster.url
        async with coterie.aio.connect(url, secret=cluster.secret, timeout=60) as client:
            limit = client.rate_limit(f"{count} waiters at {round_trip}", n, per=1)
            await limit.acquire("warm-up")
            cpu = time.process_time()
            await asyncio.gather(*(wait(limit) for _ in range(count)))
            return (count - n) / (passed[-1] - passed[n - 1]), (time.process_time() - cpu) / count


async def delay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float) -> None:
    """Copy a stream, and let each piece arrive late."""
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(1 << 16):
            asyncio.get_running_loop().call_later(seconds, writer.write, data)
        await asyncio.sleep(2 * seconds)


if __name__ == "__main__":
    main()
