"""Measures the cost of roles, the audit trail and encryption, with three member processes on loopback.

    python benches/bench_operations.py [--puts 10000] [--rounds 150]

The clusters take short turns in random order, because the machine's speed varies. Ratios and differences are
medians of those within a round. Format 3 records neither callers nor a hash of the audit trail, so it shows
their cost when they are unused. Targets: an audit file costs at most 5 % of the rate of puts, and 1,000 rules
at most a microsecond per request; encryption by a secret costs no more than with certificates. The members of
that row listen on all interfaces, because those on loopback do not encrypt.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import coterie
import coterie.aio
from coterie import _coterie
from coterie._base.ports import free_ports
from coterie._cluster.operations.certificates import issue

IN_FLIGHT = 256
ANYWHERE = "0.0.0.0"


class Contestant(NamedTuple):
    """A cluster: its address, its client's credentials, and its process ids."""

    url: str
    trust: dict[str, Any]
    pids: list[int]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--puts", type=int, default=10_000, help="in each round")
    parser.add_argument("--rounds", type=int, default=150)
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        tls = issue(Path(folder), "bench")
        settings = {
            "default": {},
            "format 3": {"format_version": 3},
            "audit": {"audit": folder},
            "1,000 rules": {},
            "certificates": {"tls": tls},
        }
        clusters = {
            name: stack.enter_context(coterie.Cluster(3, processes=True, **each))
            for name, each in settings.items()
        }
        with clusters["1,000 rules"].connect() as admin:
            admin.roles.grant("ann", write=[f"key/{number:03}/" for number in range(1000)])
            admin.roles.enable()
        contestants = {
            name: Contestant(each.url, {"secret": each.secret}, list(map(each.pid, each.names)))
            for name, each in clusters.items()
        }
        named = _coterie.named_secret("ann", "coterie", clusters["1,000 rules"].secret)
        contestants["1,000 rules"].trust["secret"] = named.encode()
        contestants["certificates"].trust["tls"] = tls
        contestants["secret alone"] = encrypted_by_secret(Path(folder), clusters["default"].secret, stack)
        found: dict[str, list[tuple[float, float]]] = {name: [] for name in contestants}
        order = random.Random(1)
        for _ in range(chosen.rounds):
            for name, (url, trust, pids) in order.sample(list(contestants.items()), len(contestants)):
                before = processor_seconds(pids)
                seconds = asyncio.run(put(url, trust, chosen.puts))
                found[name].append(
                    (chosen.puts / seconds, (processor_seconds(pids) - before) / 3 / chosen.puts)
                )
    print(
        f"{'':12} {'puts a second':>14} {'of default':>11} {'µs of a member for each':>24} {'above default':>14}"
    )
    for name, rounds in found.items():
        ratio = median(own[0] / usual[0] for own, usual in zip(rounds, found["default"], strict=True))
        more = median(own[1] - usual[1] for own, usual in zip(rounds, found["default"], strict=True))
        rate, cost = (median(column) for column in zip(*rounds, strict=True))
        print(f"{name:12} {rate:14,.0f} {ratio:11.3f} {cost * 1e6:24.2f} {more * 1e6:14.2f}")


def encrypted_by_secret(directory: Path, secret: bytes, stack: contextlib.ExitStack) -> Contestant:
    """Start three members that have only a secret."""
    ports = dict(zip("abc", free_ports(3), strict=True))
    peers = ",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items())
    (directory / "secret").write_bytes(secret)
    pids = []
    for name, port in ports.items():
        options = f"{name} --data-dir {name} --listen {ANYWHERE}:{port} --peers {peers} --secret-file secret"
        command = [sys.executable, "-m", "coterie", "member", *options.split()]
        # Start a new session, as `Cluster` does: Linux divides CPU time among sessions.
        process = subprocess.Popen(
            command,
            cwd=directory,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        stack.callback(stack.enter_context(process).terminate)
        pids.append(process.pid)
    url = "coterie://" + ",".join(f"127.0.0.1:{port}" for port in ports.values())
    contestant = Contestant(url, {"secret": secret}, pids)
    asyncio.run(put(contestant.url, contestant.trust, 1))  # waits until the cluster is formed
    return contestant


async def put(url: str, trust: dict[str, Any], count: int) -> float:
    """Return the seconds for `count` puts, with `IN_FLIGHT` of them in flight."""
    keys = [f"key/{number % 1000:03}/{number % 7}" for number in range(count)]
    async with coterie.aio.connect(url, timeout=60, **trust) as client:
        await client.kv.put(keys[0], b"")

        async def lane(own: list[str]) -> None:
            for key in own:
                await client.kv.put(key, bytes(100))

        begun = time.perf_counter()
        await asyncio.gather(*(lane(keys[first::IN_FLIGHT]) for first in range(IN_FLIGHT)))
        return time.perf_counter() - begun


def processor_seconds(pids: list[int]) -> float:
    """Return the CPU time of all members so far."""
    threads = [thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


if __name__ == "__main__":
    main()
