"""Compares shared objects, mirrors, queues and transactions with common alternatives.

    python benches/bench_kit.py [--seconds 1] [--rounds 3] [--only object,read,mirror,queue,transaction]

- object: changes of a shared dict, sequential and with 256 in flight, compared with `kv.put` and with a dict
  of PySyncObj on three processes (which does not sync its disk). All clusters have three processes on
  loopback. The `limit` is a put whose key this process watches, because a shared object must receive all
  changes.
- read: looking up a number, a list and a nested dict in a shared dict with `linearizable=False`, which returns
  copies, compared with a dict and PySyncObj's `ReplDict`, which do not. Then the same number with the default,
  linearizable reads, on `local:` and on three members, compared with a local read and with `kv.get`.
- queue: `put`, and taking and finishing items in 1 and 16 processes, compared with a Redis stream with a
  consumer group and `appendfsync always`. One member gives the same durability as that Redis; three members
  survive the loss of a machine. Both sides wait for the disk twice per item. The `limit` is those two
  commits on one member, without a queue.
- mirror: looking up a key in a mirror, in a dict, and with a client of a Redis server.
- transaction: an atomic change of two PostgreSQL databases, compared with two plain commits, with one client
  and with 16 threads. The driver's two-phase commit stores no decision, and so cannot recover. The `limit`
  sends each step to both databases at once through libpq, with one put between the phases. Coterie calls the
  driver's blocking methods instead, which needs a second thread. Needs psycopg and PostgreSQL.

The contestants take turns, and the figures are medians of the rounds. The CPU time per change is shown for this
process and, on Linux, for the whole machine, which should therefore be idle.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import itertools
import math
import multiprocessing
import os
import select
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

from figures import record
from members.syncobj import SyncObjs
from server_programs import find_program

import coterie
import coterie.aio
from coterie._base.ports import free_ports
from coterie._cluster.recipes.transactions.databases import Threads

Contest = dict[str, Callable[[], float]]
Rates = dict[str, list[float]]
Work = Callable[[int, list[Any]], None]

CHANGE = "UPDATE sums SET amount = amount + 1 WHERE worker = %s"
ITEM = b"x" * 256
NAMES = map(str, itertools.count())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=1.0, help="for each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="object,read,mirror,queue,transaction")
    chosen = parser.parse_args()
    for name in chosen.only.split(","):
        parts = {
            "object": objects,
            "read": reads,
            "mirror": mirrors,
            "queue": queues,
            "transaction": transactions,
        }
        parts[name](chosen.seconds, chosen.rounds)


def contest(title: str, contest: Contest, rounds: int, *, with_costs: bool = False) -> Rates:
    """Print each contestant's rate, its ratio to the first contestant, and optionally its CPU time."""
    found = [{name: measured(run) for name, run in contest.items()} for _ in range(rounds)]
    print(f"\n{title}")
    first = next(iter(contest))
    for name in contest:
        ratio = median(each[name][0] / each[first][0] for each in found)
        speed, mine, whole = map(median, zip(*(each[name] for each in found), strict=True))
        costs = f"   {mine * 1e6:5.0f} µs here, {whole * 1e6:5.0f} µs in all" if with_costs else ""
        print(f"  {name:28} {speed:12,.0f}/s   {ratio:8.2f} x {first}{costs}")
    return {name: [each[name][0] for each in found] for name in contest}


def publish(title: str, rates: Rates, peer: str, ours: str) -> None:
    """Record the figure of the contestant `ours`."""
    record(title, peer, "/s", theirs=rates[peer], ours=rates[ours])


def measured(run: Callable[[], float]) -> tuple[float, float, float]:
    """Return a rate, and the CPU time per change in this process and on the whole machine."""
    begun = time.perf_counter()
    mine = time.process_time()
    whole = busy()
    speed = run()
    count = speed * (time.perf_counter() - begun)
    return speed, (time.process_time() - mine) / count, (busy() - whole) / count


def busy() -> float:
    """Return the total busy time of this machine's CPUs, in seconds."""
    if sys.platform != "linux":
        return math.nan
    user, nice, system, _, _, interrupts, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft) / os.sysconf("SC_CLK_TCK")


def rate(call: Callable[[], object], seconds: float) -> float:
    """Return the calls of `call` per second."""
    count = 0
    begun = time.perf_counter()
    while (now := time.perf_counter()) < begun + seconds:
        call()
        count += 1
    return count / (now - begun)


def objects(seconds: float, rounds: int) -> None:
    value = "x" * 256
    with (
        tempfile.TemporaryDirectory() as folder,
        coterie.Cluster(3, processes=True) as cluster,
        cluster.connect() as client,
    ):
        other = SyncObjs("tuned", free_ports(3), Path(folder) / "syncobj")
        try:
            prices = client.object("prices", dict)
            mirror = client.mirror("watched/")
            rates = contest(
                "changes, one after the other",
                {
                    "kv.put": lambda: rate(lambda: client.kv.put("key", value), seconds),
                    "limit: put of a watched key": lambda: rate(
                        lambda: client.kv.put("watched/key", value), seconds
                    ),
                    "shared dict": lambda: rate(lambda: prices.update(key=value), seconds),
                    "PySyncObj tuned": lambda: other.put(seconds)["rate"],
                },
                rounds,
                with_costs=True,
            )
            publish("change a shared dict", rates, "PySyncObj tuned", "shared dict")
            del mirror
            many = {f"key-{number}": value for number in range(100)}
            rates = contest(
                "changes, 256 in flight",
                {
                    "PySyncObj tuned": lambda: other.keep(256, seconds)["rate"],
                    "shared dict": lambda: asyncio.run(in_flight(cluster, 256, seconds)),
                    "shared dict, 100 in a call": lambda: 100 * rate(lambda: prices.update(many), seconds),
                },
                rounds,
            )
            publish("change a shared dict, 256 in flight", rates, "PySyncObj tuned", "shared dict")
        finally:
            other.close()


async def in_flight(cluster: coterie.Cluster, window: int, seconds: float) -> float:
    """Return the rate of changes of a shared dict by many tasks."""
    async with coterie.aio.connect(cluster.url, secret=cluster.secret) as client:
        prices = await client.object("prices", dict)
        change: Callable[[], Awaitable[None]] = lambda: prices.update(key="x" * 256)  # noqa: E731 - typed
        count = 0
        begun = time.perf_counter()

        async def work() -> None:
            nonlocal count
            while time.perf_counter() < begun + seconds:
                await change()
                count += 1

        await asyncio.gather(*(work() for _ in range(window)))
        return count / (time.perf_counter() - begun)


def reads(seconds: float, rounds: int) -> None:
    from pysyncobj.batteries import ReplDict  # noqa: PLC0415 - only this part needs it

    values = {"number": 1, "list": [1, 2, 3], "nested": {"name": "ann", "tags": ["a", "b"]}}

    def look_up(mapping: Any, key: str) -> float:
        timer = timeit.Timer("mapping[key]", globals={"mapping": mapping, "key": key})
        return 10_000 * rate(lambda: timer.timeit(10_000), seconds)

    with coterie.connect("memory:") as client:
        shared = client.object("values", dict, linearizable=False)
        other = ReplDict()
        shared.update(values)
        other.rawData().update(values)
        for key in values:
            mappings = {"dict": values, "PySyncObj": other, "shared dict": shared}
            runs: Contest = {name: functools.partial(look_up, each, key) for name, each in mappings.items()}
            contest(f"reading a {key} value", runs, rounds)
    with tempfile.TemporaryDirectory() as directory, coterie.connect(f"local:{directory}") as client:
        linearizable_reads("local:", client, seconds, rounds)
    with coterie.Cluster(3, processes=True) as cluster, cluster.connect() as client:
        linearizable_reads("three members", client, seconds, rounds)


def linearizable_reads(store: str, client: coterie.client.Client, seconds: float, rounds: int) -> None:
    """Compare linearizable reads, of a short and of a long log of calls, with local reads."""
    local = client.object("short", dict[str, int], linearizable=False)
    short, long = client.object("short", dict[str, int]), client.object("long", dict[str, int])
    short["number"] = 1
    for number in range(200):
        long["number"] = number
    client.kv.put("number", "1")
    timer = timeit.Timer("local['number']", globals={"local": local})
    runs: Contest = {
        "kv.get": lambda: rate(lambda: client.kv.get("number"), seconds),
        "local read": lambda: 10_000 * rate(lambda: timer.timeit(10_000), seconds),
        "linearizable read": lambda: rate(lambda: short["number"], seconds),
        "the same after 200 calls": lambda: rate(lambda: long["number"], seconds),
    }
    rates = contest(f"reading a number, {store}", runs, rounds, with_costs=True)
    publish(f"read a shared dict, {store}", rates, "kv.get", "linearizable read")
    publish(f"read a shared dict with linearizable=False, {store}", rates, "kv.get", "local read")


class Stream:
    """A Redis stream as a queue whose items survive their consumer."""

    def __init__(self, port: int, name: str) -> None:
        import redis  # noqa: PLC0415 - only some parts need it

        self.redis = redis.Redis("127.0.0.1", port)
        self.name = name
        self.consumer = str(os.getpid())
        with contextlib.suppress(redis.ResponseError):  # another process has made it
            self.redis.xgroup_create(name, "workers", "0", mkstream=True)

    def put(self) -> None:
        self.redis.xadd(self.name, {"value": ITEM})

    def work(self, seconds: float) -> None:
        [(_, [(item, _)])] = self.redis.xreadgroup(
            "workers", self.consumer, {self.name: ">"}, count=1, block=0
        )
        if seconds:
            time.sleep(seconds)
        self.redis.pipeline(transaction=False).xack(self.name, "workers", item).xdel(
            self.name, item
        ).execute()


class Jobs:
    """A Coterie queue with the interface of `Stream`."""

    def __init__(self, url: str, secret: bytes, name: str) -> None:
        self.jobs = coterie.connect(url, secret=secret, timeout=60).queue(name)

    def put(self) -> None:
        self.jobs.put(ITEM)

    def work(self, seconds: float) -> None:
        with self.jobs.get():
            if seconds:
                time.sleep(seconds)


class Commits:
    """The commits that a queue makes, on keys with no watchers and no contention."""

    def __init__(self, url: str, secret: bytes, _name: str) -> None:
        self.core = coterie.connect(url, secret=secret, timeout=60)._core  # noqa: SLF001 - less Python

    def put(self) -> None:
        self.core.put(os.urandom(32), ITEM, 0, 60)

    def work(self, seconds: float) -> None:
        key = os.urandom(32)
        _, _, revision = self.core.transaction(
            [("version", "==", key, False, 0)], [("put", key, ITEM)], [], 60
        )
        if seconds:
            time.sleep(seconds)
        self.core.transaction(
            [("mod_revision", "==", key, False, revision)], [("delete", key, False)], [], 60
        )


def queues(seconds: float, rounds: int) -> None:
    def compare(title: str, runs: Contest) -> None:
        rates = contest(title, runs, rounds)
        publish(f"{title}, one member", rates, "Redis stream", "one member")
        publish(f"{title}, three members", rates, "Redis stream", "three members")

    with contextlib.ExitStack() as stack:
        _, port = stack.enter_context(redis_server("--appendonly", "yes", "--appendfsync", "always"))
        kinds: dict[str, Callable[[str], Any]] = {"Redis stream": functools.partial(Stream, port)}
        for name, size in {"one member": 1, "three members": 3}.items():
            cluster = stack.enter_context(coterie.Cluster(size, processes=True))
            kinds[name] = functools.partial(Jobs, cluster.url, cluster.secret)
            if size == 1:
                kinds["limit: bare commits"] = functools.partial(Commits, cluster.url, cluster.secret)
        puts: Contest = {
            name: functools.partial(rate, kind("puts").put, seconds) for name, kind in kinds.items()
        }
        compare("queue: put", puts)
        for consumers, job in ((1, 0.0), (16, 0.0), (16, 0.01)):
            count = max(5, round(seconds * (100 if job else 1000 / consumers**0.5)))
            runs: Contest = {
                name: functools.partial(consume, kind, consumers, count, job) for name, kind in kinds.items()
            }
            compare(f"queue: {consumers} consumer{'s' * (consumers > 1)}, jobs of {job * 1000:g} ms", runs)
    waits: Contest = {f"{tasks} tasks": functools.partial(among, tasks, seconds) for tasks in (20, 1000)}
    contest("put, take and finish in memory, among waiting tasks", waits, rounds)


def among(tasks: int, seconds: float) -> float:
    """Return the rate of sequential items while many tasks of one event loop wait on the queue."""

    async def run() -> float:
        async with coterie.aio.connect("memory:", timeout=60) as client:
            jobs = client.queue("jobs")
            finished = asyncio.Queue[None]()

            async def work() -> None:
                while True:
                    await (await jobs.get()).done()
                    finished.put_nowait(None)

            workers = [asyncio.create_task(work()) for _ in range(tasks)]
            await jobs.put(ITEM)
            await finished.get()
            count = 0
            begun = time.perf_counter()
            while (took := time.perf_counter() - begun) < seconds:
                await jobs.put(ITEM)
                await finished.get()
                count += 1
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)
            return count / took

    return asyncio.run(run())


def consume(kind: Callable[[str], Any], consumers: int, count: int, job: float) -> float:
    """Return the rate at which processes drain a backlog, `count` items each."""
    name = next(NAMES)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["__main__", "redis"])
    producer = kind(name)
    barrier = context.Barrier(consumers + 1, timeout=300)
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda _: producer.put(), range(consumers * (count + 1))))
    processes = [
        context.Process(target=consumer, args=(kind, name, count, job, barrier)) for _ in range(consumers)
    ]
    for process in processes:
        process.start()
    barrier.wait()
    begun = time.perf_counter()
    barrier.wait()
    took = time.perf_counter() - begun
    for process in processes:
        process.join()
    return consumers * count / took


def consumer(kind: Callable[[str], Any], name: str, count: int, job: float, barrier: Any) -> None:
    queue = kind(name)
    queue.work(0)  # connects, and reads the backlog
    barrier.wait()
    for _ in range(count):
        queue.work(job)
    barrier.wait()


@contextlib.contextmanager
def redis_server(*options: str) -> Iterator[tuple[Any, int]]:
    """Run a Redis server, and yield a client and the port."""
    import redis  # noqa: PLC0415 - only some parts need it

    program = find_program("redis-server")
    port = free_ports(1)[0]
    with tempfile.TemporaryDirectory() as folder:
        command = [
            program,
            "--bind",
            "127.0.0.1",
            "--port",
            str(port),
            "--save",
            "",
            "--dir",
            folder,
            *options,
        ]
        server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        try:
            remote = redis.Redis("127.0.0.1", port)
            while rate(lambda: None, 0.1) and not answers(remote):
                pass
            yield remote, port
        finally:
            server.kill()
            server.wait()


def mirrors(seconds: float, rounds: int) -> None:
    keys = [str(number) for number in range(1000)]

    def look_up(mapping: Any) -> float:
        def look() -> None:
            for key in keys:
                mapping[key]

        return 1000 * rate(look, seconds)

    with coterie.connect("memory:") as client, redis_server() as (remote, _):
        client.kv.put_many({f"prices/{key}": key for key in keys})
        prices = client.mirror("prices/")
        remote.mset({key: key for key in keys})
        rates = contest(
            "looking up a key",
            {
                "dict": lambda: look_up(dict(prices)),
                "mirror": lambda: look_up(prices),
                "Redis": lambda: rate(lambda: remote.get("7"), seconds),
            },
            rounds,
        )
        publish("look up a key in a mirror", rates, "Redis", "mirror")


def answers(remote: Any) -> bool:
    try:
        return bool(remote.ping())
    except OSError:
        return False
    except Exception:  # noqa: BLE001 - redis has its own class for a refused connection
        return False


def postgres_server() -> contextlib.AbstractContextManager[Any]:
    """Start a PostgreSQL server, as the tests do."""
    sys.path += [str(Path(__file__).parents[1] / name) for name in ("tests", "tests/servers")]
    from database_servers import Postgres  # noqa: PLC0415 - needs psycopg and PostgreSQL

    return Postgres()


def transactions(seconds: float, rounds: int) -> None:
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(postgres_server()) for _ in range(2)]
        client = stack.enter_context(stack.enter_context(coterie.Cluster(3, processes=True)).connect())
        for server in servers:
            with server.connect() as connection:
                connection.execute("CREATE TABLE sums (worker int PRIMARY KEY, amount int)")
                connection.execute("INSERT INTO sums SELECT n, 0 FROM generate_series(0, 15) n")
        connections = [[stack.enter_context(server.connect()) for server in servers] for _ in range(16)]
        works: dict[str, Work] = {
            "two plain commits": plain,
            "the driver's two-phase commit": two_phases,
            "limit: two phases and a put": functools.partial(bare, client),
            "the same through the driver": functools.partial(through_driver, client, Threads()),
            "transaction": functools.partial(whole, client),
        }
        for workers in (1, 16):
            runs: Contest = {
                name: functools.partial(at_once, work, connections[:workers], seconds)
                for name, work in works.items()
            }
            title = f"transaction on two databases, {workers} at a time"
            rates = contest(title, runs, rounds, with_costs=True)
            for peer in ("two plain commits", "the driver's two-phase commit"):
                publish(title, rates, peer, "transaction")


def plain(worker: int, connections: list[Any]) -> None:
    """Change two databases with separate commits, which is not atomic."""
    for connection in connections:
        connection.execute(CHANGE, (worker,))
    for connection in connections:
        connection.commit()


def two_phases(worker: int, connections: list[Any]) -> None:
    """Change two databases with the driver's two-phase commit."""
    for connection in connections:
        connection.tpc_begin(next(NAMES))
    for connection in connections:
        connection.execute(CHANGE, (worker,))
    for connection in connections:
        connection.tpc_prepare()
    for connection in connections:
        connection.tpc_commit()


def bare(client: Any, worker: int, connections: list[Any]) -> None:
    """Change two databases with two-phase commit, and make one durable write between the phases."""
    name = next(NAMES)
    run_on_all(connections, "BEGIN")
    for connection in connections:
        connection.execute(CHANGE, (worker,))
    run_on_all(connections, f"PREPARE TRANSACTION '{name}'")
    client.kv.put("key", "")
    run_on_all(connections, f"COMMIT PREPARED '{name}'")


def through_driver(client: Any, threads: Threads, worker: int, connections: list[Any]) -> None:
    """Do the same as `bare` with the driver's blocking methods, which need a second thread to overlap."""
    for connection in connections:
        connection.tpc_begin(next(NAMES))
    for connection in connections:
        connection.execute(CHANGE, (worker,))
    assert not any(threads.together([connection.tpc_prepare for connection in connections]))
    client.kv.put("key", "")
    assert not any(threads.together([connection.tpc_commit for connection in connections]))


def run_on_all(connections: list[Any], statement: str) -> None:
    """Send a statement to all databases through libpq, and then wait for their answers."""
    for connection in connections:
        connection.pgconn.send_query(statement.encode())
    for libpq in (connection.pgconn for connection in connections):
        while libpq.is_busy():
            select.select([libpq.socket], [], [])
            libpq.consume_input()
        while (result := libpq.get_result()) is not None:
            if result.error_message:
                raise RuntimeError(result.error_message.decode())


def whole(client: Any, worker: int, connections: list[Any]) -> None:
    """Change two databases atomically."""
    with coterie.transaction(client, *connections):
        for connection in connections:
            connection.execute(CHANGE, (worker,))


def at_once(work: Work, connections: list[list[Any]], seconds: float) -> float:
    """Return the rate of all workers together, each with its own connections."""

    def serve(worker: int) -> float:
        return rate(lambda: work(worker, connections[worker]), seconds)

    with ThreadPoolExecutor(len(connections)) as threads:
        return sum(threads.map(serve, range(len(connections))))


if __name__ == "__main__":
    main()
