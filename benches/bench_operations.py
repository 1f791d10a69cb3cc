"""Measures what roles and the audit trail cost: three members in processes on loopback, and a client beside them.

    python benches/bench_operations.py [--puts 10000] [--rounds 150]

The clusters take short turns in random order, because the machine's speed varies. Ratios and differences are medians of
those within a round. Format 3 has neither callers nor a hash of the trail,
so it shows what these cost when nobody uses them. Targets: an audit file costs at most 5 % of the rate of puts, and
1,000 rules at most a microsecond of a request.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import tempfile
import time
from pathlib import Path
from statistics import median

import coterie
import coterie.aio
from coterie import _coterie

IN_FLIGHT = 256


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--puts", type=int, default=10_000, help="in each round")
    parser.add_argument("--rounds", type=int, default=150)
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        settings = {
            "default": {},
            "format 3": {"format_version": 3},
            "audit": {"audit": folder},
            "1,000 rules": {},
        }
        clusters = {
            name: stack.enter_context(coterie.Cluster(3, processes=True, **each))
            for name, each in settings.items()
        }
        secrets = {name: cluster.secret for name, cluster in clusters.items()}
        with clusters["1,000 rules"].connect() as admin:
            admin.roles.grant("ann", write=[f"key/{number:03}/" for number in range(1000)])
            admin.roles.enable()
        secrets["1,000 rules"] = _coterie.named_secret("ann", "coterie", secrets["1,000 rules"]).encode()
        found: dict[str, list[tuple[float, float]]] = {name: [] for name in clusters}
        order = random.Random(1)
        for _ in range(chosen.rounds):
            for name, cluster in order.sample(list(clusters.items()), len(clusters)):
                before = processor_seconds(cluster)
                seconds = asyncio.run(put(cluster.url, secrets[name], chosen.puts))
                found[name].append(
                    (chosen.puts / seconds, (processor_seconds(cluster) - before) / 3 / chosen.puts)
                )
    print(
        f"{'':12} {'puts a second':>14} {'of default':>11} {'µs of a member for each':>24} {'above default':>14}"
    )
    for name, rounds in found.items():
        ratio = median(own[0] / usual[0] for own, usual in zip(rounds, found["default"], strict=True))
        more = median(own[1] - usual[1] for own, usual in zip(rounds, found["default"], strict=True))
        rate, cost = (median(column) for column in zip(*rounds, strict=True))
        print(f"{name:12} {rate:14,.0f} {ratio:11.3f} {cost * 1e6:24.2f} {more * 1e6:14.2f}")


async def put(url: str, secret: bytes, count: int) -> float:
    """Return the seconds for so many puts, of which `IN_FLIGHT` are under way."""
    keys = [f"key/{number % 1000:03}/{number % 7}" for number in range(count)]
    async with coterie.aio.connect(url, secret=secret, timeout=60) as client:
        await client.kv.put(keys[0], b"")

        async def lane(own: list[str]) -> None:
            for key in own:
                await client.kv.put(key, bytes(100))

        begun = time.perf_counter()
        await asyncio.gather(*(lane(keys[first::IN_FLIGHT]) for first in range(IN_FLIGHT)))
        return time.perf_counter() - begun


def processor_seconds(cluster: coterie.Cluster) -> float:
    """Return the processor time of all members so far."""
    threads = [
        thread for name in cluster.names for thread in Path(f"/proc/{cluster.pid(name)}/task").iterdir()
    ]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


if __name__ == "__main__":
    main()
