"""An archive, recipes and a greedy client that run through all faults, and the checks of the archive and the audit files."""

from __future__ import annotations

import contextlib
import itertools
import json
import queue
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import coterie
from coterie.__main__ import main
from coterie._cluster.operations import archive_reader, audit
from coterie._cluster.operations.archive_files import OWN_KEYS
from coterie.client import Client, Entry
from machines import TIMEOUT, Group

# Seconds for each request of the clients here.
REQUEST_TIMEOUT = 3.0
# The amount that the greedy client asks for at once. More would overload the proxy, which all connections of the test pass.
QUIET_WATCHES, BUSY_WATCHES, READS, KEYS, VALUE_BYTES = 1000, 10, 16, 200, 30_000


@contextlib.contextmanager
def archived(group: Group) -> Iterator[None]:
    """Archive the cluster. At the end, a restore must equal it, and the audit files have each of its revisions."""
    location = group.directory / "archive"
    command = [sys.executable, "-m", "coterie", "archive", group.url, str(location), *group.trust()]
    with (
        (group.directory / "archive.errors").open("wb") as errors,
        subprocess.Popen(command, stderr=errors) as process,
    ):
        try:
            _await((location / "identity").exists)
            with _running(group, _use_recipes, _be_greedy):
                yield
                # So that the comparison is not one of nothing, however busy the machine was.
                with group.connect() as client:
                    _await(lambda: client.queue("jobs").qsize() > 1 and client.kv.count("greedy/") > 0)
            with group.connect() as client:
                # A restore has no consumers, so the items that one has taken are free there.
                _await(lambda: not any(entry.lease for entry in client.kv.range("coterie/queue/")))
                last = client.kv.put("last", "1")
                entries, recipes = _entries(client, last), _recipes(client)
            assert process.poll() is None, (group.directory / "archive.errors").read_text()
            _await(lambda: json.loads((location / "identity").read_text())["revision"] >= last)
        finally:
            process.kill()
    assert archive_reader.verify(str(location))[0] == []
    directory = group.directory / "restored"
    assert (
        main(["restore", str(location), "--at", str(last), "--data-dir", str(directory), "--name", "new"])
        == 0
    )
    with coterie.Member("new", listen="127.0.0.1:0", data_dir=directory, timeout=TIMEOUT) as member:
        assert _entries(member, None) == entries
        assert _recipes(member) == recipes
    sys.stdout.write(
        f"  restored {len(entries)} keys, a counter of {recipes[2]} and {len(recipes[3])} jobs\n"
    )
    _check_audit(group, last)


@contextlib.contextmanager
def _running(group: Group, *programs: Callable[[Client, threading.Event], None]) -> Iterator[None]:
    """Run each program with a client of its own during a block. One that a fault ends is started again."""
    stop = threading.Event()

    def supervise(program: Callable[[Client, threading.Event], None]) -> None:
        while not stop.wait(0.1):
            with contextlib.suppress(*_FAULTS), group.connect(REQUEST_TIMEOUT) as client:
                program(client, stop)

    with ThreadPoolExecutor(len(programs)) as threads:
        runs = [threads.submit(supervise, program) for program in programs]
        try:
            yield
        finally:
            stop.set()
    for run in runs:
        run.result()


_FAULTS = (
    coterie.UnavailableError,
    coterie.UnknownOutcomeError,
    coterie.OverloadedError,
    coterie.LockLostError,
    coterie.CompactedError,
    TimeoutError,
    queue.Empty,
)


def _use_recipes(client: Client, stop: threading.Event) -> None:
    prices, steps = client.object("prices", dict), client.object("steps", list)
    visits, jobs = client.counter("visits"), client.queue("jobs", ttl=2.0)
    square = client.cached("squares", ttl=1.0)(lambda number: number**2)
    while not stop.wait(0.1):
        number = visits.add()
        prices[number % 7] = square(number % 5)
        steps.append(number)
        jobs.put(str(number), priority=number % 3)
        # A backlog stays for the comparison.
        if jobs.qsize() > 20:
            jobs.get(timeout=REQUEST_TIMEOUT).done()


def _be_greedy(client: Client, stop: threading.Event) -> None:
    """Hold many watches, some of which nobody reads, and send bursts of requests."""
    keys = [
        *(f"quiet/{number}/" for number in range(QUIET_WATCHES)),
        *itertools.repeat("greedy/", BUSY_WATCHES),
    ]
    with contextlib.ExitStack() as watches, ThreadPoolExecutor(READS) as threads:
        for key in keys:
            watches.callback(client.watch(prefix=key).close)
        while not stop.wait(1.0):
            # The client stays through faults, so that all its watches come back at once.
            with contextlib.suppress(*_FAULTS):
                client.kv["greedy/large"] = random.randbytes(VALUE_BYTES)
                list(threads.map(client.kv.get, itertools.repeat("greedy/large", READS)))
                client.kv.delete(prefix="burst/")
                client.kv.put_many({f"burst/{number}": "" for number in range(KEYS)})


def _entries(client: Client, revision: int | None) -> list[Entry]:
    """Return what a restore keeps: the keys with their values, revisions and versions."""
    own = client.kv.range(revision=revision)
    recipes = client.kv.range("coterie/", revision=own.revision)
    return [it for it in own + recipes if not it.lease and it.key not in OWN_KEYS]


def _recipes(client: Client) -> tuple[Any, ...]:
    """Return what a program sees of the recipes. This empties the queue."""
    jobs, values = client.queue("jobs"), []
    for _ in range(jobs.qsize()):
        with jobs.get(timeout=TIMEOUT) as job:
            values.append(job.value)
    prices, steps = client.object("prices", dict), client.object("steps", list)
    return dict(prices), list(steps), client.counter("visits").value, values, client.roles.rights()


def _check_audit(group: Group, last: int) -> None:
    files = [group.directory / f"{each.name}.audit" for each in group.members]
    # Members write their last lines a moment later.
    _await(lambda: not audit.verify(list(map(str, files))).problems)
    revisions, users = set(), set()
    for file in files:
        with file.open("rb") as lines:
            for line in (
                json.loads(text) for text in lines if b"missing_lines" not in text and text.endswith(b"\n")
            ):
                assert "refused" not in line, line
                revisions.add(line["revision"])
                users.add(line.get("user"))
    assert revisions >= set(range(2, last + 1))
    assert "worker" in users


def _await(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + TIMEOUT
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.1)
