"""Compares Coterie's locks with those of each backend's own client, in acquire-release pairs per second.

    python benches/bench_backends.py [--rounds 5] [--only Redis,shared]

This starts a redis-server, an etcd and a ZooKeeper (`make test-servers` installs them). The figures are medians of
the rounds.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import subprocess
import tempfile
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

import redis
import urllib3
from figures import record
from kazoo.client import KazooClient
from server_programs import SERVERS, find_program

import coterie
from coterie._base.ports import free_ports

SECONDS = 0.5


def rate(pair: Callable[[], None]) -> float:
    """Return the calls of `pair` per second."""
    begun = time.perf_counter()
    count = 0
    while (spent := time.perf_counter() - begun) < SECONDS:
        pair()
        count += 1
    return count / spent


def of_a_client(client: coterie.client.Client) -> Callable[[], None]:
    lock = client.lock("bench")

    def pair() -> None:
        lock.acquire()
        lock.release()

    return pair


def of_redis(port: int) -> Callable[[], None]:
    lock = redis.Redis(port=port).lock("bench", timeout=10)

    def pair() -> None:
        lock.acquire()
        lock.release()

    return pair


def of_etcd(port: int) -> Callable[[], None]:
    """etcd's Lock service, which `etcdctl lock` uses, too."""
    http = urllib3.PoolManager()

    def ask(path: str, question: dict[str, Any]) -> Any:
        return http.request("POST", f"http://127.0.0.1:{port}/v3/{path}", json=question).json()

    name = {"name": b64encode(b"native").decode(), "lease": ask("lease/grant", {"TTL": "600"})["ID"]}

    def pair() -> None:
        ask("lock/unlock", {"key": ask("lock/lock", name)["key"]})

    return pair


def of_zookeeper(port: int) -> Callable[[], None]:
    """Kazoo's own lock."""
    client = KazooClient(f"127.0.0.1:{port}")
    client.start()
    lock = client.Lock("/native", "bench")

    def pair() -> None:
        lock.acquire()
        lock.release()

    return pair


def of_flock(path: Path) -> Callable[[], None]:
    def pair() -> None:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        os.close(descriptor)

    return pair


@contextmanager
def serving(program: str, *options: str) -> Iterator[None]:
    """Run a server with a temporary data directory while the context is open."""
    path = find_program(program)
    with tempfile.TemporaryDirectory() as directory:
        server = subprocess.Popen(
            [path, *options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd=directory
        )
        try:
            time.sleep(2)
            yield
        finally:
            server.terminate()
            server.wait()


#: Coterie's URL, and a pair of acquire and release with the native lock.
Contest = tuple[str, Callable[[], None]]


def on_redis(ends: ExitStack, _directory: str) -> Contest:
    [port] = free_ports(1)
    ends.enter_context(serving("redis-server", "--port", f"{port}", "--bind", "127.0.0.1", "--save", ""))
    # Without an append-only file, the figures show the clients' cost, and not the disk's.
    return f"redis://127.0.0.1:{port}?accept=data-loss", of_redis(port)


def on_etcd(ends: ExitStack, _directory: str) -> Contest:
    ports = free_ports(2)
    clients, peers = (f"http://127.0.0.1:{port}" for port in ports)
    ends.enter_context(
        serving(
            "etcd",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
        )
    )
    return f"etcd://127.0.0.1:{ports[0]}", of_etcd(ports[0])


def on_zookeeper(ends: ExitStack, directory: str) -> Contest:
    [port] = free_ports(1)
    config = Path(directory, "zoo.cfg")
    config.write_text(
        f"dataDir={directory}/zookeeper\nclientPort={port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n"
    )
    directories = [SERVERS / "unpacked/usr/share/java", Path("/usr/share/java")]
    jars = next(each for each in directories if (each / "zookeeper.jar").exists())
    server = "org.apache.zookeeper.server.ZooKeeperServerMain"
    ends.enter_context(serving("java", "-cp", f"{jars}/*", server, str(config)))
    return f"zookeeper://127.0.0.1:{port}", of_zookeeper(port)


def in_shared_memory(ends: ExitStack, _directory: str) -> Contest:
    directory = ends.enter_context(tempfile.TemporaryDirectory(prefix="coterie-", dir="/dev/shm"))
    return f"shm://{Path(directory).name.removeprefix('coterie-')}", of_flock(Path(directory, "native"))


def in_a_directory(_ends: ExitStack, directory: str) -> Contest:
    return f"file://{directory}", of_flock(Path(directory, "native"))


CONTESTS = {
    "Redis · redis-py's Lock": on_redis,
    "etcd · its Lock service": on_etcd,
    "ZooKeeper · kazoo's Lock": on_zookeeper,
    "shared memory · flock, without tokens": in_shared_memory,
    "a directory · flock, without tokens": in_a_directory,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", default="", help="parts of the names of contests, with commas")
    chosen = parser.parse_args()
    print(f"{'locked and freed, a second':38} {'coterie':>9} {'native':>9} {'ratio':>6}")
    with ExitStack() as ends:
        directory = ends.enter_context(tempfile.TemporaryDirectory())
        wanted = [title for title in CONTESTS if any(part in title for part in chosen.only.split(","))]
        # All servers start first, so that none is measured while it warms up.
        contests = {title: CONTESTS[title](ends, directory) for title in wanted}
        for title, (url, native) in contests.items():
            with closing(coterie.connect(url)) as client:
                ours = of_a_client(client)
                pairs = [(rate(ours), rate(native)) for _ in range(chosen.rounds)]
            backend, peer = title.split(" · ")
            record(backend, peer, "/s", theirs=(pair[1] for pair in pairs), ours=(pair[0] for pair in pairs))
            here, there = (median(side) for side in zip(*pairs, strict=True))
            print(f"{title:38} {here:9,.0f} {there:9,.0f} {median(a / b for a, b in pairs):6.2f}")


if __name__ == "__main__":
    main()
