"""Restarts the leader under 1,000 connections, 10,000 watches and 10,000 leases, for Coterie and for etcd.

    python benches/bench_restart.py [--connections 1000] [--each 10] [--kill] [--only coterie] [--etcd PATH]

Each connection has `--each` watches of prefixes that stay quiet, and as many locks with a lease each; for etcd, keys with a
lease. The connections belong to a few processes. The locks are taken after `--writes` other writes. Then one more client puts a key
again and again, while the leader is stopped (SIGTERM, or SIGKILL with `--kill`) and started again. In the end each watch must get one event.

etcd's clients use gRPC through grpcio, keep their leases alive as etcd's own client does, and fail over to
the next member when a stream ends. The etcd comes from PATH or from Debian.

Targets: no lock is lost, no watch misses its event, and no put takes longer than a second.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import resource
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

from members.etcd import Etcd, find_server

import coterie

TTL = 10
PATIENCE = 120.0
# How many locks a process acquires concurrently, so that they share the members' syncs.
AT_ONCE = 16


class CoterieCrowd:
    """The connections of one process, with their watches and locks."""

    def __init__(self, address: tuple[str, bytes], numbers: range, each: int) -> None:
        url, secret = address
        self._watches = []
        self._locks = []
        self._losses = []
        for number in numbers:
            client = coterie.connect(url, secret=secret, timeout=PATIENCE)
            first = client.status().revision + 1
            for index in range(each):
                self._watches.append(client.watch(f"devices/{number}/{index}/", first))
                # Locks with the same time to live would share a lease.
                self._locks.append(client.lock(f"jobs/{number}/{index}", ttl=TTL + index / 1000))

    def lock(self) -> None:
        """Acquire all locks."""

        def acquire(lock: Any) -> Any:
            lock.acquire()
            return lock.lost  # read here, because `lost` is per thread

        with ThreadPoolExecutor(AT_ONCE) as threads:
            self._losses = list(threads.map(acquire, self._locks))

    def losses(self) -> tuple[int, int]:
        """Return the number of lost locks, and of watches that do not get their event."""
        lost = sum(loss.is_set() for loss in self._losses)
        deadline = time.monotonic() + PATIENCE
        batches = (watch.next_batch(max(deadline - time.monotonic(), 0)) for watch in self._watches)
        return lost, sum(len(batch) != 1 for batch in batches)


class CoterieCluster:
    """Three members in processes of their own, and a client that writes."""

    crowd = CoterieCrowd

    def __init__(self, folder: Path) -> None:
        self._cluster = coterie.Cluster(3, folder, processes=True, timeout=PATIENCE)
        self.address = (self._cluster.url, self._cluster.secret)
        self._client = self._cluster.connect(timeout=PATIENCE)

    def put_many(self, keys: list[str]) -> None:
        self._client.kv.put_many(dict.fromkeys(keys, "x"))

    def restart_leader(self, *, kill: bool) -> None:
        leader = self._cluster.wait_for_leader(PATIENCE)
        (self._cluster.kill if kill else self._cluster.stop)(leader)
        self._cluster.restart(leader)

    def leases(self) -> int:
        return self._client.status().leases

    def close(self) -> None:
        self._client.close()
        self._cluster.close()


class EtcdCluster:
    """The counterpart of `CoterieCluster` for etcd."""

    def __init__(self, folder: Path, server: str) -> None:
        from members.etcd_clients import EtcdCrowd, EtcdWriter  # noqa: PLC0415 - only etcd needs grpcio

        self.crowd = EtcdCrowd
        self._etcd = Etcd(server, Path(), folder)
        self.address = (self._etcd.endpoints(), TTL, PATIENCE)
        writer = EtcdWriter(self._etcd.endpoints(), PATIENCE)
        self.put_many = writer.put_many
        self.leases = writer.leases
        self.close = self._etcd.close

    def restart_leader(self, *, kill: bool) -> None:
        self._etcd.restart_leader(signal.SIGKILL if kill else signal.SIGTERM)


def serve_crowd(pipe: Connection, crowd: Callable[..., Any], *arguments: Any) -> None:
    clients = crowd(*arguments)
    pipe.send("ready")
    pipe.recv()
    pipe.send(clients.lock())
    pipe.recv()
    pipe.send(clients.losses())
    pipe.recv()  # until the process is killed


@contextlib.contextmanager
def crowds(cluster: Any, chosen: argparse.Namespace) -> Iterator[list[Connection]]:
    context = multiprocessing.get_context("spawn")
    pipes = []
    with contextlib.ExitStack() as stack:
        for first in range(chosen.processes):
            ours, theirs = context.Pipe()
            numbers = range(first, chosen.connections, chosen.processes)
            process = context.Process(
                target=serve_crowd, args=(theirs, cluster.crowd, cluster.address, numbers, chosen.each)
            )
            process.start()
            stack.callback(process.kill)
            theirs.close()
            pipes.append(ours)
        for pipe in pipes:
            pipe.recv()
        yield pipes


def ask_all(pipes: list[Connection]) -> list[Any]:
    """Let all client processes take their next step, and return their results."""
    for pipe in pipes:
        pipe.send("next")
    return [pipe.recv() for pipe in pipes]


def measure(name: str, cluster: Any, chosen: argparse.Namespace) -> None:
    with contextlib.closing(cluster), crowds(cluster, chosen) as pipes:
        cluster.put_many([f"other/{number}" for number in range(chosen.writes)])
        ask_all(pipes)
        leases = cluster.leases()
        latencies = []
        done = threading.Event()

        def restart() -> None:
            try:
                time.sleep(1)
                cluster.restart_leader(kill=chosen.kill)
                # Any lease that is no longer renewed has expired by then.
                time.sleep(TTL * 1.5)
            finally:
                done.set()

        restarting = threading.Thread(target=restart)
        restarting.start()
        while not done.wait(0.005):
            began = time.perf_counter()
            cluster.put_many(["probe"])
            latencies.append(time.perf_counter() - began)
        restarting.join()
        left = cluster.leases()
        cluster.put_many(
            [
                f"devices/{number}/{index}/state"
                for number in range(chosen.connections)
                for index in range(chosen.each)
            ]
        )
        lost, missed = map(sum, zip(*ask_all(pipes), strict=True))
    print(
        f"{name:8} leases {leases:,} before and {left:,} after   locks lost {lost:,}   watches without their event {missed:,}   "
        f"put: median {median(latencies) * 1000:.1f} ms, longest {max(latencies) * 1000:,.0f} ms"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--connections", type=int, default=1000)
    parser.add_argument("--each", type=int, default=10, help="watches and leases of each connection")
    parser.add_argument("--processes", type=int, default=4, help="that share the connections")
    parser.add_argument(
        "--writes", type=int, default=30_000, help="between the watches' start and the restart"
    )
    parser.add_argument("--kill", action="store_true", help="stop the leader with SIGKILL")
    parser.add_argument("--only", choices=["coterie", "etcd"])
    parser.add_argument("--folder", type=Path, help="where all data go; a temporary one if not given")
    parser.add_argument("--etcd", help="the path of an etcd")
    chosen = parser.parse_args()
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 65_536), hard))
    with tempfile.TemporaryDirectory(dir=chosen.folder) as name:
        folder = Path(name)
        if chosen.only != "etcd":
            measure("Coterie", CoterieCluster(folder / "coterie"), chosen)
        if chosen.only != "coterie":
            measure(
                "etcd", EtcdCluster(folder / "etcd", chosen.etcd or find_server(folder / "debian")), chosen
            )


if __name__ == "__main__":
    main()
