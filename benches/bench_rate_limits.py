"""Compares rate limits with those of the package `limits` on Redis.

    python benches/bench_rate_limits.py [--seconds 1] [--rounds 3]

Coterie has one member, and Redis runs with `appendfsync always`, so both sync every write. Each client is a process that
makes one request at a time, for 100 keys that all clients share. All requests pass, so each one writes.
"""

from __future__ import annotations

import argparse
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

CLIENTS = (1, 32)
KEYS = [f"user-{number}" for number in range(100)]
N = 1_000_000
PER = 60
PEERS = {
    "limits, moving window": limits.strategies.MovingWindowRateLimiter,
    "limits, fixed window": limits.strategies.FixedWindowRateLimiter,
}
# Seconds that the clients get to receive their order, before they all begin.
LEAD = 0.2

#: In a client's process: the function of each contestant that takes a unit for a key.
takers: dict[str, Callable[[str], object]] = {}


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
            rates = defaultdict(list)
            context = multiprocessing.get_context("fork")
            ready = context.Barrier(clients + 1)
            with context.Pool(clients, connect, (cluster.url, cluster.secret, port, ready.wait)) as pool:
                ready.wait(60)
                for _, name in itertools.product(range(options.rounds), ["Coterie", *PEERS]):
                    order = name, time.monotonic() + LEAD, options.seconds
                    rates[name].append(sum(pool.starmap(run, [order] * clients, 1)) / options.seconds)
            compare("1 client" if clients == 1 else f"{clients} clients", rates)


def connect(url: str, secret: bytes, port: int, wait_for_others: Callable[[], object]) -> None:
    takers["Coterie"] = coterie.connect(url, secret=secret).rate_limit("bench", N, per=PER).try_acquire
    storage = limits.storage.storage_from_string(f"redis://127.0.0.1:{port}")
    for name, strategy in PEERS.items():
        item = limits.RateLimitItemPerSecond(N, PER, namespace=strategy.__name__)
        takers[name] = functools.partial(strategy(storage).hit, item)
    for take in takers.values():
        take("warm-up")
    wait_for_others()


def run(name: str, start: float, seconds: float) -> int:
    """Return how many units a contestant has let pass."""
    take = takers[name]
    time.sleep(max(0, start - time.monotonic()))
    keys = itertools.takewhile(lambda _: time.monotonic() < start + seconds, itertools.cycle(KEYS))
    return sum(bool(take(key)) for key in keys)


def compare(title: str, rates: dict[str, list[float]]) -> None:
    ours = median(rates["Coterie"])
    print(f"\n{title}: Coterie {ours:,.0f}/s")
    for peer in PEERS:
        print(f"  {peer:22} {median(rates[peer]):8,.0f}/s   {ours / median(rates[peer]):5.2f} x")
        record(title, peer, "/s", theirs=rates[peer], ours=rates["Coterie"])


if __name__ == "__main__":
    main()
