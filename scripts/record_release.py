"""Record what the installed release stores, for tests/python/test_stored_releases.py.

Run it once with each release, in an environment that has its wheel and the group `test`:

    python scripts/record_release.py tests/data/release-VERSION

It fails if the release has a public class that is neither pickled here nor listed in `NOT_PICKLED`.
"""

from __future__ import annotations

import asyncio
import base64
import collections
import dataclasses
import importlib
import inspect
import json
import lzma
import multiprocessing
import os
import pickle
import pkgutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np

import coterie
import coterie.array as da
from coterie import aio, bag, check, joblib, ml, raft, ring, sim, textbook
from coterie.client import Client, Steps, WorkItem, reads
from coterie.tasks import Fail, Postpone, Tasks

CENTURY = 100 * 365 * 86_400
# A shared object gets a snapshot after 256 calls, so this many leave a snapshot and some later calls.
CALLS = 260
SETTINGS: dict[str, Any] = {"segment_bytes": 1 << 16, "snapshot_entries": 900, "timeout": 60}


class Bank:
    """A class of a user's own, whose state depends on the order of the calls."""

    def __init__(self) -> None:
        self.accounts = {"ann": 1000, "bob": 0}
        self.payments: list[int] = []

    def pay(self, payer: str, payee: str, amount: int) -> None:
        self.accounts[payer] -= amount
        self.accounts[payee] += amount
        self.payments.append(amount)

    @reads
    def balance(self, name: str) -> int:
        return self.accounts[name]


class Euros:
    """The first version of a shared class."""

    def __init__(self) -> None:
        self.euros = 0

    def deposit(self, euros: int) -> None:
        self.euros += euros


class Cents:
    """Its second version, which needs a migration."""

    def __init__(self) -> None:
        self.cents = 0

    def deposit(self, cents: int) -> None:
        self.cents += cents


def to_cents(account: Cents, _version: int) -> None:
    account.cents = 100 * vars(account).pop("euros")


# A cached result belongs to the module and the name of its function.


def echo(*args: object, **named: object) -> object:
    return ["recorded", args, named]


def page(path: str, session: int) -> object:
    return ["recorded", path, session]


def price(_article: str) -> int:
    return 3


def stock(_article: str) -> int:
    return 100


# Members


def write_first_half(client: Client) -> None:
    """Write the data for the base of the differential backup and for the archive's full copy."""
    client.kv.put_many({"plain/kept": "green", "plain/changed": "1", "plain/deleted": "x", "plain/empty": ""})
    client.kv.put(b"plain/\x00\xff", bytes(range(256)))
    client.kv.put("plain/größe", "groß")
    client.kv.put("plain/changed", "2")
    prices = client.object("prices", dict)
    bank = client.object("bank", Bank)
    for number in range(CALLS):
        prices[f"item {number % 3}"] = number
        bank.pay("ann", "bob", number % 3)
    client.object("log", list).append("first")
    client.counter("visits").add(1000)
    jobs = client.queue("jobs", tries=2)
    for name in ("failed 1", "failed 2"):
        jobs.put(name)
        jobs.get().give_back()
        jobs.get().give_back()
    for name in ("done", "abandoned", "tried once", "waiting 1", "waiting 2"):
        jobs.put(name)


def write_second_half(client: Client) -> WorkItem:
    """Write the changes for the differential backup and the archive. Return an item that stays taken."""
    client.kv.put("plain/changed", "3")
    client.kv.delete("plain/deleted")
    client.kv.put("plain/late", "new")
    log = client.object("log", list)
    tags = client.object("tags", set)
    words = client.object("words", collections.Counter)
    visits = client.counter("visits")
    settings = client.object("settings", dict, codec="json")
    for number in range(CALLS):
        log.append(number)
        tags.add(number % 4)
        words.update(["odd" if number % 2 else "even"])
        visits.add()
        settings["latest"] = (number, b"\xff", {"a"})
    tags.remove(0)
    tags.add("text")
    prices = client.object("prices", dict)
    del prices["item 0"]
    prices.update(tea=[1.5, None])
    client.object("bank", Bank).pay("bob", "ann", 59)
    # No snapshot, and more than ten calls, so that the order of their keys is not the order of the calls.
    steps = client.object("steps", list)
    for number in range(12):
        steps.append(number)
    client.counter("errors").add(-2)

    jobs = client.queue("jobs", tries=2)
    jobs.get().done()
    abandoned = jobs.get()
    jobs.get().give_back()
    for number in range(3, 7):
        jobs.put(f"waiting {number}")
    jobs.put("urgent", priority=-1)
    jobs.put("due", priority=1, delay=0.001)
    jobs.put("delayed", priority=-2, delay=CENTURY)

    keyed = client.queue("keyed")
    for user in ("ann", "bob", "ann"):
        keyed.put(f"mail to {user}", key=user)
    with client.object("account", Euros) as euros:
        euros.deposit(4)
    with client.object("account", Cents, version=1, migrate=to_cents) as cents:
        cents.deposit(50)

    cached = client.cached("results", ttl=CENTURY)(echo)
    cached(3)
    cached("text", (1.5, None), options={"b": {2, 1}, "a": b"x"})
    with client.lock("printer") as lock:
        coterie.Fence(client.kv, "fence").check(lock.token)
    return abandoned


def add(first: int, second: int) -> int:
    return first + second


def divide(first: int, second: int) -> float:
    return first / second


# A failed job stores its traceback, which must not name a directory of this machine.
divide.__code__ = divide.__code__.replace(co_filename=Path(__file__).name)


def tidy() -> str:
    return "tidy"


def write_jobs(client: Client, home: str) -> None:
    """Leave a job in each state, and a periodic task that has run in this period."""
    tasks = Tasks(home, client, result_ttl=CENTURY / 2, tries=1)
    adding = tasks.task(add)
    dividing = tasks.task(divide)
    jobs = {"done": adding.enqueue(2, 3), "failed": dividing.enqueue(1, 0), "canceled": adding.enqueue(0, 0)}
    jobs["canceled"].cancel()
    tasks.work(concurrency=1, burst=True)
    jobs["waiting"] = adding.options(key="sum").enqueue(4, second=5)
    assert [job.status() for job in jobs.values()] == list(jobs)
    client.kv.put(f"new/{home}/job ids", json.dumps({status: job.id for status, job in jobs.items()}))
    periodic = Tasks(f"{home} periodic", client)
    periodic.task(tidy, every=CENTURY)
    periodic.work(concurrency=1, burst=True)


def write_queue(client: Client, home: str) -> None:
    """Leave what the members record about a queue's items since format 6."""
    mails = client.queue(f"{home} mails", tries=2)
    mails.put("bounced")
    mails.get().give_back(reason="busy")
    mails.get().give_back(reason="no such user")
    mails.put("postponed")
    mails.get().postpone(CENTURY)
    mails.put("tried once")
    mails.get().give_back(reason="busy")
    mails.put("waiting")


async def put_together(url: str, secret: Path, home: str) -> None:
    """Put from several tasks, whose requests share log entries in format 7."""
    async with aio.connect(url, secret=secret, timeout=60) as client:

        async def put_rounds(task: int) -> None:
            for number in range(3):
                await client.kv.put(f"new/{home}/task/{task}", str(number))

        await asyncio.gather(*map(put_rounds, range(8)))


def write_since_format_6(client: Client, url: str, secret: Path, home: str) -> None:
    """Write the kinds of data that are new in 0.5.0, with `home` in their names.

    It is called twice: early enough for a snapshot to contain the data, and so late that only the log does.
    """
    write_jobs(client, home)
    write_queue(client, home)
    client.kv.put(f"new/{home}/expiring", "for fifty years", ttl=CENTURY / 2)
    client.kv.put_many({f"new/{home}/batch/{number:02}": str(number) for number in range(20)})
    asyncio.run(put_together(url, secret, home))
    cache = client.cached(f"{home} pages", ttl=CENTURY, budget="1 MiB", ignore=["session"])
    cache(page)("/cart", session=1)


def write_since_format_8(client: Client, home: str) -> None:
    """Set deadlines in each way that is new in 0.6.0, and leave a job with its own tries."""
    kv = client.kv
    prefix = f"new/{home}/deadline/"
    kv.put(prefix + "added", "1")
    kv.expire(prefix + "added", CENTURY / 2)
    kv.put(prefix + "removed", "2", ttl=60)
    kv.expire(prefix + "removed", None)
    kv.compare_and_swap(prefix + "swapped", None, "3", ttl=CENTURY / 2)
    job = Tasks(f"{home} own tries", client).task(add, tries=1).enqueue(1, "text")
    kv.put(f"new/{home}/job with own tries", job.id)


def write_since_format_9(client: Client, home: str) -> None:
    """Leave what is new in 0.7.0: jobs with priorities."""
    tasks = Tasks(f"{home} priorities", client)
    tasks.task(add).enqueue("ordinary", " job")
    tasks.task(add, name="add first", priority=-1).enqueue("urgent", " job")


def identity(value: object) -> object:
    return value


def write_typed_jobs(client: Client, home: str) -> None:
    """Leave jobs whose values are not plain JSON: one done, one waiting, and one that is due at a given time."""
    value = (
        {7: {"a"}, None: frozenset([1])},
        b"\xff",
        UUID(int=1),
        Decimal("1.50"),
        [date(2020, 1, 2), datetime(2020, 1, 2, 3, tzinfo=UTC), timedelta(days=1)],
    )
    tasks = Tasks(f"{home} types", client, result_ttl=CENTURY / 2)
    task = tasks.task(identity, retry_delays=[1, 60])
    jobs = {"done": task.enqueue(value)}
    tasks.work(concurrency=1, burst=True)
    jobs["waiting"] = task.enqueue(value)
    jobs["later"] = task.options(at=datetime(2100, 1, 1, tzinfo=UTC)).enqueue(value)
    client.kv.put(f"new/{home}/typed job ids", json.dumps({name: job.id for name, job in jobs.items()}))


def write_parked_jobs(client: Client, home: str) -> None:
    """Leave two jobs of a paused task, and two of a task that has used up its rate limit."""
    tasks = Tasks(f"{home} parked", client, result_ttl=CENTURY / 2)
    paused = tasks.task(add, name="paused")
    limited = tasks.task(add, name="limited", rate=1, per=CENTURY / 2)
    jobs = [paused.enqueue("paused ", "1")]
    paused.pause()
    jobs += [paused.enqueue("paused ", "2"), *(limited.enqueue("limited ", number) for number in "012")]
    tasks.work(concurrency=1, burst=True)
    assert [job.status() for job in jobs] == ["waiting", "waiting", "done", "waiting", "waiting"]
    client.kv.put(f"new/{home}/parked job ids", json.dumps([job.id for job in jobs]))


def write_rate_limits(client: Client, url: str, secret: Path, home: str) -> None:
    """Use three units of five: of a rate limit, and of both kinds of window of the package `limits`."""
    import limits  # noqa: PLC0415 - tests load this script also without the package

    from coterie.limits import CoterieStorage  # noqa: PLC0415 - as above

    logins = client.rate_limit(f"{home} logins", 5, per=CENTURY / 2)
    assert logins.try_acquire("ann")
    assert logins.try_acquire("ann", cost=2)
    storage = CoterieStorage(f"coterie+{url}", key_prefix=home, secret=secret, timeout=60)
    with storage.storage:
        for name in ("fixed-window", "moving-window"):
            limiter = limits.strategies.STRATEGIES[name](storage)
            assert limiter.hit(limits.parse("5 per 50 years"), name, cost=3)


def write_since_format_10(client: Client, url: str, secret: Path, home: str) -> None:
    """Leave what is new in 0.10.0: rate limits, typed and parked jobs, and two cached functions of one name."""
    write_rate_limits(client, url, secret, home)
    write_typed_jobs(client, home)
    write_parked_jobs(client, home)
    for function in (price, stock):
        client.cached(f"{home} shop", ttl=CENTURY)(function)("tea")


def write_since_format_11(client: Client, home: str) -> None:
    """Leave what the scheduler's commands of 0.11.0 have stored. `record_jobs.py` records jobs in all their states."""
    tasks = Tasks(f"{home} graphs", client, result_ttl=CENTURY / 2, tries=1)
    adding = tasks.task(add)
    paused = tasks.task(add, name="paused")
    paused.pause()
    done = adding.enqueue(1, 2)
    tasks.work(concurrency=1, burst=True)
    first = paused.options(line="ann").enqueue(done, 10)
    jobs = {
        "first in line": first,
        "second in line": adding.options(line="ann").enqueue(2, 3),
        "blocked": adding.enqueue(first, 100),
        "failed": adding.enqueue(tasks.task(divide).enqueue(1, 0), 1),
        # So many that a command adds them, and not a transaction.
        "last of many": paused.enqueue_many((number, 1) for number in range(65))[-1],
    }
    tasks.work(concurrency=1, burst=True)
    assert [job.status() for job in jobs.values()] == ["waiting", "waiting", "waiting", "failed", "waiting"]
    client.kv.put(f"new/{home}/graph job ids", json.dumps({name: job.id for name, job in jobs.items()}))


def write_django_cache(url: str) -> None:
    """Write an entry of each kind that Django's cache has."""
    cache = coterie.django.Cache(url, {"KEY_PREFIX": "shop"})
    cache.set("page", {"title": "Tea"}, timeout=CENTURY / 2)
    cache.set("page", "second version", timeout=None, version=2)
    cache.add("visits", 41, timeout=None)
    cache.incr("visits")


def write_brief_key(client: Client) -> None:
    """Write a key that expires soon after the members start again. They must stop before it does."""
    revision = client.kv.put("new/brief", "for three seconds", ttl=3)
    client.kv.put("new/revision of brief", str(revision))


def call_and_die(url: str, secret: Path) -> None:
    """Make a call that carries this program's fingerprint, and exit before a snapshot includes it."""
    account = coterie.connect(url, secret=secret).object("unsaved", Euros)
    account.deposit(7)
    os._exit(0)


def command(*arguments: object) -> str:
    """Run a command of `coterie`, and return its output."""
    line = [sys.executable, "-m", "coterie", *map(str, arguments)]
    return subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def check_snapshots(directory: Path, last_entry: int) -> None:
    """Check that a member has a snapshot, and that none contains a log entry after `last_entry`."""
    indexes = [int(file.name.split("-")[0], 16) for file in (directory / "snap").glob("*.snap")]
    assert indexes, f"{directory} has no snapshot"
    assert max(indexes) <= last_entry, (
        f"change snapshot_entries: {directory} has a snapshot of {max(indexes)}"
    )


def record_cluster(root: Path) -> None:
    """Write the directories of three members, their audit files, backups and an archive."""
    # The archiver's own writes make this log longer than those of the single members.
    settings = SETTINGS | {"snapshot_entries": 2700}
    # A member dials the addresses that it has stored before those in `peers`. Nothing can listen on port 0,
    # so the members of a test never reach another program.
    cluster = coterie.Cluster(3, root / "cluster", audit=root / "audit", advertise="127.0.0.1:0", **settings)
    with cluster, cluster.connect(timeout=60) as client:
        secret_file = root / "cluster" / "secret"
        secret = ["--secret-file", str(secret_file)]
        (root / "ann.secret").write_text(command("roles", "secret", "ann", *secret))
        client.roles.grant("ann", read="plain/", write="plain/ann/", lock="ann/")
        client.roles.enable()
        write_first_half(client)
        write_since_format_6(client, cluster.url, secret_file, "snapshot")
        write_since_format_8(client, "snapshot")
        write_since_format_9(client, "snapshot")
        write_since_format_10(client, cluster.url, secret_file, "snapshot")
        write_since_format_11(client, "snapshot")
        caller = multiprocessing.get_context("spawn").Process(
            target=call_and_die, args=(cluster.url, secret_file)
        )
        caller.start()
        caller.join()
        command("backup", cluster.url, root / "base.backup", *secret)
        # A relative path, because the archiver stores it in a key.
        line = [sys.executable, "-m", "coterie", "archive", cluster.url, "archive", *secret]
        with subprocess.Popen(line, cwd=root) as archiver:
            try:
                wait_until(lambda: client.kv.get("coterie/archive/place"))
                client.roles.grant("root", administer=True)
                _taken = write_second_half(client)
                last_early_entry = client.status().last
                write_since_format_6(client, cluster.url, secret_file, "log")
                write_since_format_8(client, "log")
                write_since_format_9(client, "log")
                write_since_format_10(client, cluster.url, secret_file, "log")
                write_since_format_11(client, "log")
                command("backup", cluster.url, root / "full.backup", *secret)
                since = ["--since", root / "base.backup"]
                command("backup", cluster.url, root / "differential.backup", *since, *secret)
            finally:
                archiver.terminate()
        # Protocol 0 is text, in which a test can replace the recorded addresses.
        handles = (
            client,
            client.kv,
            client.counter("visits"),
            client.object("steps", list),
            client.queue("keyed"),
        )
        (root / "handles.pickle").write_bytes(pickle.dumps(handles, protocol=0))
        write_brief_key(client)
        client.close()
        wait_until(lambda: len({cluster.member(name).status().applied for name in cluster.names}) == 1)
    for name in cluster.names:
        check_snapshots(root / "cluster" / name, last_early_entry)
    (root / "cluster" / "addresses.json").unlink()


def write_local(directory: Path) -> None:
    """Fill a `local:` directory, and exit without closing it, as a killed script would."""
    url = f"local:{directory}"
    client = coterie.connect(url, timeout=60)
    secret = directory / "local.secret"
    write_first_half(client)
    write_second_half(client).postpone(0)
    for home in ("snapshot", "log"):
        write_since_format_6(client, url, secret, home)
        write_since_format_8(client, home)
        write_since_format_9(client, home)
        write_since_format_10(client, url, secret, home)
        write_since_format_11(client, home)
    write_django_cache(url)
    client.lock("held", ttl=1).acquire()
    os._exit(0)


def record_local(root: Path) -> None:
    """Write a `local:` directory."""
    writer = multiprocessing.get_context("spawn").Process(target=write_local, args=(root / "local",))
    writer.start()
    writer.join()
    assert writer.exitcode == 0
    # The ports count only for the directory with this inode. None has 0, so a test never dials a recorded port.
    ports = root / "local" / "local.ports"
    ports.write_text(json.dumps(json.loads(ports.read_text()) | {"inode": 0}))


def pack(root: Path, file: Path) -> None:
    def anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = 0
        entry.gid = 0
        entry.uname = ""
        entry.gname = ""
        entry.mtime = 0
        return entry

    with tarfile.open(file, "w:xz", preset=9) as archive:
        for path in sorted(root.iterdir()):
            archive.add(path, path.name, filter=anonymous)


# Pickles

#: Public classes without a pickle here, by module: they refuse to be pickled, are only bases of others, or
#: need a cluster (see `record_cluster`).
NOT_PICKLED = {
    "coterie": "AsyncResult Cluster DatabaseTransaction Executor Fence Future Member Pool",
    "coterie.aio": "*",
    "coterie.balance": "Balancer Hashed Healthy Lease LeastConnections PeakEwma PowerOfTwoChoices Proxy Random "
    "RoundRobin Trusted WeightedRandom WeightedRoundRobin",
    "coterie.balance.httpx": "AsyncTransport Transport",
    "coterie.balance.requests": "Adapter",
    "coterie.check": "Model Recorder Recording Verdict",
    "coterie.client": "Client ClusterBarrier Election KeyLease KeyValue Lock Lost Members Mirror RLock RWLock "
    "RateLimit Roles Semaphore Service SharedObject Transaction Watch WorkItem WorkQueue",
    "coterie.django": "Cache",
    "coterie.limits": "*",
    "coterie.metrics": "MetricsServer",
    "coterie.raft": "Node answers.Answer errors.Error events.Event messages.Message records.Record requests.Request",
    "coterie.ring": "Ring",
    "coterie.sim": "Outbox Random Shrunk World",
    "coterie.tasks": "Job Task Tasks",
    "coterie.testing": "Actor ActorWorld",
    "coterie.textbook": "Ledger Raft RaftFollower RaftLeader",
}

_POSITION = "coterie.raft.Position(2, 7)"
_MEMBERSHIP = "coterie.raft.Membership(((1, 1), (2, 1)), (3,))"
_SNAPSHOT_ID = f"coterie.raft.SnapshotId({_POSITION}, 1)"
#: An expression for a field, by its annotation without `| None`. Numbers are made so that all fields differ.
_SAMPLES = {
    "Any": "('any', 1)",
    "bool": "True",
    "bytes": "b'data'",
    "str": "'text'",
    "Collection[str]": "('put', 'get')",
    "HardState": "coterie.raft.records.HardState(2, 1)",
    "Heartbeat": "coterie.raft.messages.Heartbeat(4, 0.5)",
    "Links": "coterie.sim.Links(1, 2)",
    "Mapping[str, Any]": "{'term': 2}",
    "Membership": _MEMBERSHIP,
    "Position": _POSITION,
    "RoleName": "'Leader'",
    "Snapshot": f"coterie.raft.Snapshot({_SNAPSHOT_ID}, (5, {_MEMBERSHIP}), 99)",
    "SnapshotId": _SNAPSHOT_ID,
    "tuple[Change, ...]": "(coterie.raft.Remove(3),)",
    "tuple[Run, ...]": "(coterie.raft.Run(2, 8, (b'command',)),)",
    "tuple[bytes, ...]": "(b'a', b'b')",
    "tuple[int, ...]": "(4, 5)",
    "tuple[int, Membership]": f"(5, {_MEMBERSHIP})",
    "tuple[int, int]": "(1, 2)",
    "tuple[tuple[int, int], ...]": "((1, 1), (2, 1))",
}
#: The modules whose dataclasses are filled from `_SAMPLES`.
_SAMPLED = ("coterie.protocol", "coterie.raft", "coterie.sim")
_ENTRY = "coterie.client.Entry(b'key', b'value', 2, 5, 3, 9)"
_BACKEND = "coterie.balance.BackendStats(2.0, 9, 1, 3, 0.25, 'active', 'why')"
#: Values of the other modules. The test evaluates the same expressions with its own build.
VALUES = [
    _ENTRY,
    _BACKEND,
    f"coterie.client.Entries([{_ENTRY}], 7)",
    f"coterie.client.Event('put', {_ENTRY}, None)",
    f"coterie.client.TransactionResult(True, [{_ENTRY}], 7)",
    "coterie.client.Leader(b'host', 4, b'key')",
    "coterie.client.LockInfo(b'printer', 'lock', True, 4, 'host', 5, 1.5, b'key')",
    "coterie.client.MemberInfo(7, 'a', 'a.example:7433', 1, True)",
    "coterie.client.RateDecision(False, 2, 0.5, 1.5)",
    "coterie.client.Rights((b'r',), (b'w',), (b'l',), False)",
    "coterie.client.Status(1, 2, 'a', 'leader', 3, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12, False)",
    "coterie.Outcome(3, 'result')",
    "coterie.RecoveredPart('id', 1, 'committed')",
    "coterie.balance.Route(['a.example:80'], check='/ping', check_status=204, check_failures=3)",
    f"coterie.balance.Stats({{'a': {_BACKEND}}}, False, 1)",
    f"coterie.balance.ProxyStats(1, 2, 3, 4, 5, 6, {{'a': {_BACKEND}}})",
    "coterie.array.stats.TestResult(1.5, 0.25)",
    "coterie.ring.Laws(False, 'last', 'minimal', True, 1.0)",
    "coterie.check.Operation('c1', 'put', 1, 2, 0.5, 1.5, key='x')",
    *(f"coterie.check.{model}(5)" for model in ("CasRegister", "Counter", "KeyValue", "Register")),
    *(f"coterie.check.{model}()" for model in ("Queue", "Set", "SharedList")),
    "coterie.check.Lock(expires=True)",
    "coterie.check.REFUSED",
    "coterie.check.UNHEARD",
    "coterie.sim.Faults([coterie.sim.Crash(1, start=2.0, length=0.5), coterie.sim.Drop(0.25)])",
    "coterie.tasks.RunningJob('id', 'add', 1, 3)",
    "coterie.tasks.Failure('id', 'add', (1,), {'second': 2}, 3, 'why', 'where')",
    "coterie.tasks.JobInfo('id', 'failed', 'add', [1], {'second': 2}, 3, progress=0.5, error='why', depends_on=['a'])",
    "coterie.tasks.TaskCounts(1, 2, 3, 0.5, {'refused': 1}, 'why')",
    "coterie.testing.ActorFault('pause', 'worker-1', step=4, seconds=16.0)",
    "coterie.textbook.LedgerBlock(1, 'hash', 'parent', ('entry',), {'a': 'signature'})",
]


def public_classes() -> dict[type, list[str]]:
    """Return each public class with its full names, the shortest first."""
    modules = [module.name for module in pkgutil.walk_packages(coterie.__path__, "coterie.")]
    names = collections.defaultdict(list)
    for module in (importlib.import_module(name) for name in ["coterie", *modules] if "._" not in name):
        for name in getattr(module, "__all__", ()):
            if inspect.isclass(kind := getattr(module, name)) and kind.__module__.startswith("coterie"):
                names[kind].append(f"{module.__name__}.{name}")
    return {kind: sorted(aliases, key=len) for kind, aliases in names.items()}


def sample(kind: type, name: str) -> str | None:
    """Return an expression that sets all fields of an exception, or of a dataclass of a protocol."""
    if kind is Postpone:
        return f"{name}(30)"
    if kind is coterie.UndeliveredDecisionError:
        return f"{name}('message', committed=False, participants=['a'])"
    if kind is Fail or issubclass(kind, Warning):
        return f"{name}('message')"
    if issubclass(kind, BaseException):
        _, *fields = (field for field in inspect.signature(kind).parameters if field != "fields")
        values = {field: {"a": "why"} if field == "reasons" else at for at, field in enumerate(fields, 1)}
        return f"{name}('message', **{values})"
    if not name.startswith(_SAMPLED) or not dataclasses.is_dataclass(kind) or kind is sim.Shrunk:
        return None
    arguments = []
    for number, field in enumerate(dataclasses.fields(kind), 1):
        annotation = str(field.type).split(" | ")[0].replace("_", "")
        value = (_SAMPLES | {"int": number, "float": number / 16})[annotation]
        arguments.append(f"{field.name}={value}")
    return f"{name}({', '.join(arguments)})"


def rings() -> dict[str, Any]:
    nodes = ["a", "b", "c", "d"]
    weights = {"a": 1, "b": 2, "c": 1, "d": 3}
    made: list[ring.Ring[str]] = [
        ring.ConsistentHash(nodes, replicas=20, weights=weights),
        ring.Ketama(nodes, weights=weights),
        ring.Jump(nodes),
        ring.Rendezvous(nodes, weights=weights),
        ring.Maglev(nodes, table_size=251),
        ring.Anchor(nodes, capacity=8),
        ring.BoundedLoad(nodes, epsilon=0.5),
    ]
    # An Anchor's mapping depends on its history, and a BoundedLoad's on its loads.
    for each in made:
        each.remove_node("d" if isinstance(each, ring.Jump) else "a")
        if isinstance(each, ring.BoundedLoad):
            for _ in range(6):
                each.acquire("hot")
    return {type(each).__name__: each for each in made}


def models() -> dict[str, Any]:
    samples = da.from_array(np.array([[0.0, 1], [1, 0], [1, 2], [8, 9], [9, 7], [10, 11]]), chunks=(3, 2))
    labels = da.from_array(np.array([0, 0, 0, 1, 1, 1]), chunks=3)
    return {
        "LinearRegression": ml.LinearRegression().fit(samples, samples @ np.array([2.0, -1]) + 3),
        "LogisticRegression": ml.LogisticRegression(C=0.5, tol=1e-8).fit(samples, labels),
        "KMeans": ml.KMeans(2, init=np.array([[0.0, 0], [9, 9]]), n_init=1).fit(samples),
        "PCA": ml.PCA(1).fit(samples),
        "StandardScaler": ml.StandardScaler(memory_limit="64MB").fit(samples),
    }


def textbook_groups() -> list[object]:
    """Return the objects of the textbook that can be pickled since 0.8.0, each after it has done something."""
    system = textbook.DistributedSystem(["a", "b", "c"])
    system.set_data(["tea"])
    system.process_request("request")
    group = textbook.Paxos(["a", "b", "c"])
    group.propose("blue")
    acceptors = textbook.PaxosAcceptor(["a", "b", "c"])
    acceptors.process(["blue"])
    return [system, system.primary, group, acceptors, textbook.PaxosMessage("accept", (1, 2), "blue")]


def other_objects(ledger: textbook.Ledger) -> dict[str, Any]:
    generator = da.random.default_rng(1)
    state = da.random.RandomState(1)
    generator.random(3)
    state.random_sample(3)
    world = sim.World(raft.Node, members=3, seed=7, record=True)
    world.run(0.3)
    coordinator = textbook.Coordinator()
    participant = textbook.Participant()
    coordinator.send(participant, "prepare")
    proposer = textbook.Proposer("blue")
    acceptor = textbook.Acceptor()
    textbook.paxos([proposer], [acceptor])
    leader = textbook.Leader("l")
    follower = textbook.Follower("f")
    observer = textbook.Observer("o")
    hasher = ring.MemcacheHasher()
    for server in ("a:11211", "b:11211"):
        hasher.add_node(server)
    made = [
        hasher,
        da.arange(12, chunks=5).reshape(3, 4).rechunk((2, 3)) * 2,
        da.add,
        da.gufunc(sum, signature="(i)->()", output_dtypes=int, vectorize=True),
        generator,
        state,
        bag.from_sequence([-1, 0, 2, -3], npartitions=2).map(abs).filter(bool),
        bag.from_sequence([1, 2, 3], npartitions=2).sum(),
        bag.from_sequence([{"cups": 1}, {"cups": 2}], npartitions=2).to_dataframe(),
        check.History(
            [
                check.Operation("c1", "write", 1, start=0, end=1),
                check.Operation("c2", "read", result=2, start=2, end=3),
            ]
        ),
        check.MultiRegister(5),
        Steps().put("key", "value"),
        joblib.CoterieBackend(),
        sim.Process(),
        world.trace,
        world.play(),
        world.plot(events=8),
        ledger.proof("Bob pays Cid 2"),
        *(coordinator, participant, proposer, acceptor, leader, follower, observer),
        textbook.PaxosProposer(["blue", "green"]),
        *textbook_groups(),
        textbook.play("commit", nodes=3),
    ]
    return {type(each).__name__: each for each in made} | {
        "masked Array": da.ma.masked_less(da.arange(4, chunks=2), 2),
        "grouped Bag": bag.from_sequence(["a", "bb", "cc"], npartitions=2).groupby(len),
    }


def record_pickles(ledger: textbook.Ledger, file: Path) -> None:
    classes = public_classes()
    expressions = [*VALUES, *filter(None, (sample(kind, names[0]) for kind, names in classes.items()))]
    groups = {
        "values": {expression: eval(expression) for expression in expressions},
        "objects": rings() | models() | other_objects(ledger),
    }
    pickled = {type(value) for group in groups.values() for value in group.values()}
    excused = {f"{module}.{name}" for module, names in NOT_PICKLED.items() for name in names.split()}
    forgotten = [
        names[0]
        for kind, names in classes.items()
        if kind not in pickled and not excused & {*names, names[0].rpartition(".")[0] + ".*"}
    ]
    assert not forgotten, f"add these classes to the pickles, or to NOT_PICKLED: {forgotten}"
    encoded = {
        title: {name: base64.b64encode(pickle.dumps(value)).decode() for name, value in group.items()}
        for title, group in groups.items()
    }
    file.write_bytes(lzma.compress(json.dumps(encoded, indent=1).encode()))


def main() -> None:
    target = Path(sys.argv[1])
    target.mkdir(exist_ok=True)
    ledger = textbook.Ledger(["a", "b", "c", "d"], seed=7)
    for entry in ("Ann pays Bob 5", "Bob pays Cid 2", "Cid pays Zoë 1"):
        ledger.append(entry)
    ledger.save(target / "ledger.jsonl")
    with tempfile.TemporaryDirectory() as root:
        record_cluster(Path(root))
        record_local(Path(root))
        pack(Path(root), target / "members.tar.xz")
    # Last, because the workers of tasks cannot be forked once scikit-learn has started its threads.
    record_pickles(ledger, target / "pickles.json.xz")


if __name__ == "__main__":
    main()
