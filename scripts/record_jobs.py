"""Record jobs in each state that the installed release can leave, for tests/python/tasks/test_stored_jobs.py.

Run it once, on Linux, with the release's wheel and the dependencies of the tests:

    PYTHONPATH=tests:scripts python scripts/record_jobs.py tests/data/release-VERSION

Each scene has a queue of its own. An *interrupted* scene has several: in the queue `NAME N`, the process was killed
right after its write number N. In the last of them, it has made all its writes.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import logging
import multiprocessing
import os
import re
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace as App
from typing import Any
from urllib.parse import quote

import django
from django.conf import settings as django_settings
from django.db import transaction
from record_release import command, pack, wait_until

import coterie
from coterie.tasks import Job
from support.tasks.recorded import FIFTY_YEARS, define, describe

Jobs = dict[str, Job]
Address = tuple[str, bytes]

# Nothing can listen on port 0, so a test never dials a recorded port. Without a snapshot, it replays the whole log.
MEMBER: dict[str, Any] = {"advertise": "127.0.0.1:0", "snapshot_entries": 10**6, "segment_bytes": 1 << 20}
#: Seconds until a killed worker is lost.
TTL = 5
FAR = datetime(2100, 1, 1, tzinfo=UTC)
#: The methods of the compiled client that write.
WRITES = {"put", "put_expiring", "delete", "transaction", "add_items", "exchange_items", "return_item"}
#: Each of these must match some key, a line feed and its value.
STATES = [
    rb'/live\+/item/.*\n.*\n.*"returned": "unchecked"',
    rb'/live\+/item/.*\n.*\n.*"returned": "checked"',
    rb'/live\+/item/.*\n.*\n.*"canceled": true',
    rb'/live\+/item/.*\n.*\n.*"held": true',
    rb'/live\+/item/.*\n.*\n.*"writes": 2',
    rb'/live\+/item/.*\n.*\n.*"handles": ',
    rb'/live\+/item/.*\n.*"due": 0.0, "tries": 1, "consumer": "\w+"}\n.*"needs"',  # taken as a chore
    rb'/live/item/.*\n.*"due": -.*"consumer": "\w+"',
    rb'/failed/.*\n.*\n.*"returned"',
    rb"(?s)/ticket/\w+\n.{16}.*other arguments",
    *(rb"/outcome/\w+\n" + start for start in (b'"', b"!canceled", b"!dropped ", b"!moved ")),
    *(rb"/note/\w+\." + name for name in (b"progress", b"error", b"final", b"returned")),
    *(
        b"/%b/" % part
        for part in (b"needed", b"moved", b"dropped", b"canceled", b"stop", b"unique", b"paused")
    ),
    rb"/child/\w+\.",
    rb"/child/\.",
]

# Also in the processes that this script starts: a failed job stores the name of its worker's machine.
socket.gethostname = lambda: "example"
logging.disable()


def open_app(address: Address, queue: str, **settings: object) -> App:
    client = coterie.connect(address[0], secret=address[1], timeout=60)
    return define(queue, client, is_repaired=False, ttl=TTL, **settings)


def prefix_of(queue: str) -> str:
    return f"coterie/queue/{quote(queue, safe='')}/"


class Scene:
    """A queue that is being filled."""

    def __init__(self, address: Address, queue: str) -> None:
        self.address = address
        self.queue = queue
        self.app = open_app(address, queue)
        self.kv = self.app.tasks.client.kv

    def start(self, function: Callable[..., None], *arguments: object) -> multiprocessing.process.BaseProcess:
        """Call a function in a new process, with the address and the name of the queue before its arguments."""
        context = multiprocessing.get_context("forkserver")
        process = context.Process(target=function, args=(self.address, self.queue, *arguments))
        process.start()
        return process

    def work(self, **settings: object) -> None:
        """Run the jobs that can start."""
        app = define(self.queue, self.app.tasks.client, is_repaired=False, **settings)
        app.tasks.work(concurrency=1, burst=True, fork=True)

    def keys(self, part: str) -> list[bytes]:
        return [entry.key for entry in self.kv.range(prefix_of(self.queue) + part)]

    def set_lifetime(self, part: str, seconds: float) -> None:
        """Fix whether the keys that live for an hour are there, which would otherwise depend on the date of the test."""
        for key in self.keys(part):
            self.kv.expire(key, seconds)

    @contextlib.contextmanager
    def killed_worker(self, *jobs: Job) -> Iterator[None]:
        """Let a worker run some jobs until they hang. It is stopped during the block, and then killed."""
        worker = self.start(serve, len(jobs))
        try:
            wait_until(lambda: all(job.info().progress for job in jobs))
            os.kill(worker.pid, signal.SIGSTOP)
            yield
        finally:
            worker.kill()
            worker.join()


def serve(address: Address, queue: str, concurrency: int) -> None:
    open_app(address, queue).tasks.work(concurrency=concurrency, burst=True, fork=True)


# Scenes in which no process is killed


def waiting(scene: Scene) -> Jobs:
    app = scene.app
    return {
        "first": app.echo.enqueue("first"),
        "second": app.echo.enqueue("second"),
        "urgent": app.echo.options(priority=-1).enqueue("urgent"),
        "typed": app.join.enqueue("typed", (1, b"\xff"), {7: {"a"}}),
        "expiring": app.echo.options(expires=FAR).enqueue("expiring"),
        "expired": (expired := app.echo.options(expires=0.001).enqueue("expired")),
        "after expired": app.join.enqueue("after expired", expired),
    }


def delayed(scene: Scene) -> Jobs:
    app = scene.app
    jobs = {
        "at": app.echo.options(at=FAR).enqueue("at"),
        "delay": app.echo.options(delay=FIFTY_YEARS).enqueue("delay"),
        "between tries": app.stumble.enqueue("between tries"),
        "postponed": app.postpone.options(expires=60).enqueue("postponed"),
    }
    scene.work()
    return jobs | {"due": app.echo.options(delay=0.001).enqueue("due")}


def keys(scene: Scene) -> Jobs:
    app = scene.app
    app.paused.pause()
    jobs = {
        "unique, done": app.echo.options(key="done", unique_for=FIFTY_YEARS).enqueue("unique, done"),
        "unique, failed": app.broken.options(key="failed", unique_for=FIFTY_YEARS).enqueue("unique, failed"),
        "unique, returned": app.delegate.options(key="returned", unique_for=FIFTY_YEARS).enqueue(
            "unique, returned", "paused", "child"
        ),
        "unique, over": app.echo.options(key="over", unique_for=0.5).enqueue("unique, over"),
        "keyed, done": app.echo.options(key=1).enqueue("keyed, done"),
    }
    scene.work()
    return jobs | {
        "unique": app.echo.options(key="waiting", unique_for=FIFTY_YEARS).enqueue("unique"),
        "keyed": app.echo.options(key=2).enqueue("keyed"),
        "keyed in a line": app.echo.options(key=3, line="ann").enqueue("keyed in a line"),
    }


def lines(scene: Scene) -> Jobs:
    app = scene.app
    jobs = {"ann 1": app.stumble.options(line="ann").enqueue("ann 1")}
    scene.work()
    for label, priority in [("ann 2", 0), ("ann 3", -1), ("bob 1", 0), ("bob 2", -1)]:
        jobs[label] = app.echo.options(line=label[:3], priority=priority).enqueue(label)
    return jobs


def held_back(scene: Scene) -> Jobs:
    scene.app.paused.pause()
    newer = define(scene.queue, scene.app.tasks.client)
    jobs = {"paused": newer.paused.enqueue("paused"), "refused": newer.changed.enqueue("refused", 2)}
    scene.work()
    return jobs


def dependents(scene: Scene) -> Jobs:
    app = scene.app
    app.paused.pause()
    gate = app.paused.enqueue("gate")
    causes = {"expired": app.echo.enqueue("expired")}
    jobs = {"after expired": app.join.enqueue("after expired", causes["expired"], gate)}
    scene.work(result_ttl=0.1)
    wait_until(lambda: not scene.keys("result/"))
    causes |= {
        "done": app.echo.enqueue("done"),
        "failed": app.broken.enqueue("failed"),
        "dropped": app.unstorable.enqueue("dropped"),
        "canceled": app.echo.enqueue("canceled"),
    }
    causes["canceled"].cancel()
    scene.work()
    for name in ("done", "failed", "dropped", "canceled"):
        jobs[f"after {name}"] = app.handled_join.enqueue(f"after {name}", causes[name])
        tolerant = app.join.options(allow_failures=True)
        jobs[f"in spite of {name}"] = tolerant.enqueue(f"in spite of {name}", causes[name], gate)
    jobs["nested"] = app.join.enqueue("nested", {"parts": [jobs["after done"], gate]})
    return {"gate": gate} | causes | jobs


def returned(scene: Scene) -> Jobs:
    app = scene.app
    app.paused.pause()
    jobs = {
        "checked": app.delegate.enqueue("checked", "paused", "child"),
        "failed": app.handled_delegate.enqueue("failed", "flaky", "flaky child"),
        "done": app.delegate.enqueue("done", "echo", "done child"),
        "loop": app.count_down.enqueue(6, "paused"),
    }
    scene.work()
    jobs["step"] = app.tasks.job(scene.keys("moved/")[0].rpartition(b"/")[2].decode())
    return jobs | {"after step": app.join.enqueue("after step", jobs["step"])}


def failures(scene: Scene) -> Jobs:
    app = scene.app
    jobs = {"plain": app.flaky.enqueue("plain"), "handled": app.handled_flaky.enqueue("handled")}
    jobs["dependent"] = app.handled_join.enqueue("dependent", jobs["handled"])
    jobs["indirect"] = app.join.enqueue("indirect", jobs["dependent"])
    scene.work()
    return jobs


def discarded(scene: Scene) -> Jobs:
    app = scene.app
    app.paused.pause()
    jobs = {"discarded": app.broken.enqueue("discarded"), "gate": app.paused.enqueue("gate")}
    jobs["tolerant"] = app.join.options(allow_failures=True).enqueue("tolerant", *jobs.values())
    scene.work()
    jobs["dependent"] = app.join.enqueue("dependent", jobs["discarded"])
    app.tasks.queue.discard_failures()
    return jobs


def parent(trouble: str) -> Callable[[Scene], Jobs]:
    def record(scene: Scene) -> Jobs:
        scene.app.paused.pause()
        job = scene.app.parent.enqueue("parent", trouble)
        scene.work()
        return {"parent": job}

    return record


def stopped(scene: Scene) -> Jobs:
    job = scene.app.hang.enqueue("stopped")
    dependent = scene.app.join.enqueue("dependent", job)
    worker = scene.start(serve, 1)
    wait_until(lambda: job.info().progress)
    assert job.cancel(running=True)
    worker.join()
    return {"stopped": job, "dependent": dependent}


# Scenes with killed processes


def enqueue_in_transactions(address: Address, queue: str) -> None:
    django_settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
    )
    django.setup()
    app = open_app(address, queue, wait_for_commit=True)
    jobs = {"keyed": app.echo.options(key="key").enqueue("keyed")}
    with transaction.atomic():
        jobs["committed"] = app.echo.options(line="ann").enqueue("committed")
        jobs["absorbed"] = app.echo.options(key="key").enqueue("absorbed")
        jobs["after absorbed"] = app.join.enqueue("after absorbed", jobs["absorbed"])
    with transaction.atomic():
        jobs["rolled back"] = app.echo.enqueue("rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        jobs["held"] = app.echo.options(key="other key").enqueue("held")
        jobs["after held"] = app.join.enqueue("after held", jobs["held"])
        app.tasks.client.kv["held jobs"] = json.dumps({label: job.id for label, job in jobs.items()})
        os.kill(os.getpid(), signal.SIGKILL)


def transactions(scene: Scene) -> Jobs:
    scene.start(enqueue_in_transactions).join()
    return {label: scene.app.tasks.job(id) for label, id in json.loads(scene.kv.pop("held jobs")).items()}


def stopping(seconds: float) -> Callable[[Scene], Jobs]:
    def record(scene: Scene) -> Jobs:
        job = scene.app.hang.options(line="ann").enqueue("stopped")
        jobs = {"stopped": job, "next": scene.app.echo.options(line="ann").enqueue("next")}
        with scene.killed_worker(job):
            assert job.cancel(running=True)
        scene.set_lifetime("stop/", seconds)
        return jobs | {"dependent": scene.app.join.enqueue("dependent", job)}

    return record


def lost_worker(scene: Scene) -> Jobs:
    app = scene.app
    app.paused.pause()
    running = {
        "plain": app.hang.enqueue("plain"),
        "only try": app.hang_once.enqueue("only try"),
        "ann 1": app.hang.options(line="ann", expires=30).enqueue("ann 1"),
        "parent": app.parent.options(priority=1).enqueue("parent", "hang"),
    }
    jobs = {
        "ann 2": app.echo.options(line="ann", priority=-1).enqueue("ann 2"),
        "after plain": app.join.enqueue("after plain", running["plain"]),
        "after only try": app.join.enqueue("after only try", running["only try"]),
    }
    with scene.killed_worker(*running.values()):
        pass
    return running | jobs


# Interrupted scenes. Each has a function that prepares it, and one whose process is killed.


def interrupt(
    address: Address, queue: str, action: Callable[[App, Jobs], object], ids: dict[str, str], writes: int
) -> None:
    """Call `action`, and kill this process as soon as it has changed the keys of jobs so many times."""
    app = open_app(address, queue, **({"result_budget": 5000} if action is drain_with_little_room else {}))

    def read() -> list[tuple[bytes, int]]:
        entries = app.tasks.client.kv.range(prefix_of(queue), keys_only=True)
        return [(it.key, it.mod_revision) for it in entries if not re.search(rb"/(consumer|worker)/", it.key)]

    states = [read()]

    def after_call(_frame: object, event: str, function: Any) -> None:
        if event == "c_return" and function.__name__ in WRITES and (state := read()) != states[-1]:
            states.append(state)
            if len(states) > writes:
                os.kill(os.getpid(), signal.SIGKILL)

    jobs = {label: app.tasks.job(id) for label, id in ids.items()}
    sys.setprofile(after_call)
    action(app, jobs)
    sys.setprofile(None)


def drain(app: App, _jobs: Jobs) -> None:
    """Run the jobs as a worker would, but in one thread, so that the order of the writes is always the same."""
    app.tasks.drain()


def drain_with_little_room(app: App, _jobs: Jobs) -> None:
    """Do the same with a budget that has no room for a result and its record together, so each gets its own write."""
    app.tasks.drain()


def cancel_root(_app: App, jobs: Jobs) -> None:
    jobs["root"].cancel()


def retry_root(_app: App, jobs: Jobs) -> None:
    jobs["root"].retry()


def retry_leaf(_app: App, jobs: Jobs) -> None:
    jobs["leaf"].retry()


def join_all(app: App, jobs: Jobs) -> None:
    app.join.enqueue("all", *jobs.values())


def chain(app: App, root: Job) -> Jobs:
    middle = app.handled_join.enqueue("middle", root)
    return {"root": root, "middle": middle, "leaf": app.join.enqueue("leaf", middle)}


def waiting_graph(scene: Scene) -> Jobs:
    jobs = chain(scene.app, scene.app.echo.enqueue("root"))
    return jobs | {"tolerant": scene.app.join.options(allow_failures=True).enqueue("tolerant", jobs["root"])}


def waiting_forwarder(scene: Scene) -> Jobs:
    scene.app.paused.pause()
    jobs = chain(scene.app, scene.app.delegate.enqueue("root", "paused", "child"))
    scene.work()
    return jobs


def doomed_graph(scene: Scene) -> Jobs:
    jobs = chain(scene.app, scene.app.handled_broken.enqueue("root"))
    return jobs | {"tolerant": scene.app.join.options(allow_failures=True).enqueue("tolerant", jobs["root"])}


def failed_graph(scene: Scene) -> Jobs:
    jobs = chain(scene.app, scene.app.flaky.enqueue("root"))
    scene.work()
    return jobs


def expired_graph(scene: Scene) -> Jobs:
    return chain(scene.app, scene.app.echo.options(expires=0.001).enqueue("root"))


def new_parent(scene: Scene) -> Jobs:
    return {"parent": scene.app.parent.enqueue("parent", None)}


def new_loop(scene: Scene) -> Jobs:
    return {"loop": scene.app.count_down.enqueue(2, "echo")}


def failing_forwarder(scene: Scene) -> Jobs:
    return {"root": scene.app.handled_delegate.enqueue("root", "broken", "child")}


def large_result(scene: Scene) -> Jobs:
    root = scene.app.echo.enqueue("x" * 3000)
    scene.app.paused.pause()
    return {
        "root": root,
        "dependent": scene.app.join.enqueue("dependent", root, scene.app.paused.enqueue("gate")),
    }


def dropped_result(scene: Scene) -> Jobs:
    root = scene.app.unstorable.enqueue("root")
    return {"root": root, "dependent": scene.app.join.enqueue("dependent", root)}


def many_parts(scene: Scene) -> Jobs:
    """Enqueue more jobs than one transaction can keep for a join. Two of them are done."""
    parts = scene.app.echo.enqueue_many([(0,), (1,)])
    scene.work()
    parts += scene.app.echo.enqueue_many((number,) for number in range(2, 128))
    return {f"part {number}": part for number, part in enumerate(parts)}


SCENES: dict[str, Callable[[Scene], Jobs]] = {
    "waiting": waiting,
    "delayed": delayed,
    "keys": keys,
    "lines": lines,
    "held back": held_back,
    "dependents": dependents,
    "returned": returned,
    "failures": failures,
    "discarded": discarded,
    "parent between tries": parent("raise"),
    "failed parent": parent("fail"),
    "stopped": stopped,
    "transactions": transactions,
    "stopping": stopping(FIFTY_YEARS),
    "stopping for hours": stopping(0.1),
}
INTERRUPTED_SCENES: dict[str, tuple[Callable[[Scene], Jobs], Callable[[App, Jobs], object]]] = {
    "cancellation": (waiting_graph, cancel_root),
    "canceled forwarder": (waiting_forwarder, cancel_root),
    "failure": (doomed_graph, drain),
    "failing forwarder": (failing_forwarder, drain),
    "expiry": (expired_graph, drain),
    "retried root": (failed_graph, retry_root),
    "retried leaf": (failed_graph, retry_leaf),
    "children": (new_parent, drain),
    "loop": (new_loop, drain),
    "large result": (large_result, drain_with_little_room),
    "dropped result": (dropped_result, drain),
    "large join": (many_parts, join_all),
}


def ids_of(jobs: Jobs) -> dict[str, str]:
    return {label: job.id for label, job in jobs.items()}


def write_scenes(address: Address) -> dict[str, dict[str, str]]:
    """Return the ids of the jobs of each queue, by their labels."""
    queues = {}

    @contextlib.contextmanager
    def new_scene(queue: str) -> Iterator[Scene]:
        print(queue)
        scene = Scene(address, queue)
        with scene.app.tasks.client:
            yield scene

    for name, record in SCENES.items():
        with new_scene(name) as scene:
            queues[name] = ids_of(record(scene))
    for name, (prepare, action) in INTERRUPTED_SCENES.items():
        for writes in itertools.count(1):
            with new_scene(f"{name} {writes}") as scene:
                ids = queues[scene.queue] = ids_of(prepare(scene))
                (process := scene.start(interrupt, action, ids, writes)).join()
                scene.set_lifetime("child/.", FIFTY_YEARS if writes % 2 else 0.1)
            if process.exitcode == 0:
                break
            assert process.exitcode == -signal.SIGKILL
    # Last, so that the member stops while it still takes this worker for alive.
    with new_scene("lost worker") as scene:
        queues[scene.queue] = ids_of(lost_worker(scene))
    return queues


def find_half_ended(client: coterie.Client, queue: str) -> list[str]:
    """Return the jobs that a killed worker had taken only to end them, or whose result it had already stored."""
    prefix = prefix_of(queue)
    found = []
    for entry in [*client.kv.range(prefix + "live/item/"), *client.kv.range(prefix + "live+/item/")]:
        job = entry.key.rpartition(b"/")[2].decode()
        header = json.loads(entry.value.partition(b"\n")[0])
        has_result = any(f"{prefix}{part}/{job}" in client.kv for part in ("result", "dropped"))
        if header["consumer"] and (header["due"] >= 0 or has_result):
            found.append(job)
    return found


def check_states(client: coterie.Client) -> None:
    stored = [entry.key + b"\n" + entry.value for entry in client.kv.range("coterie/queue/")]
    missing = [state for state in STATES if not any(re.search(state, each) for each in stored)]
    assert not missing, f"no scene has left these states: {missing}"
    for path in (sys.prefix, Path(__file__).resolve().parents[1]):
        assert not any(os.fsencode(path) in each for each in stored), f"a key names {path}"


def main() -> None:
    target = Path(sys.argv[1])
    multiprocessing.set_forkserver_preload(["__main__", "record_release", "django.db"])
    with tempfile.TemporaryDirectory() as root, tempfile.TemporaryDirectory() as copy:
        member = Path(root, "member")
        with coterie.Cluster(1, member, **MEMBER) as cluster:
            queues = write_scenes((cluster.url, cluster.secret))
        (member / "addresses.json").unlink()
        # A copy goes on until all killed workers are lost, and then answers for the release.
        shutil.copytree(member, copy, dirs_exist_ok=True)
        with coterie.Cluster(1, copy, **MEMBER) as cluster, cluster.connect(timeout=60) as client:
            wait_until(
                lambda: not any(b"/live/consumer/" in it.key for it in client.kv.range("coterie/queue/"))
            )
            check_states(client)
            answers = {
                queue: {
                    "ids": ids,
                    "jobs": describe(define(queue, client).tasks, [*ids.values()]),
                    "half ended": find_half_ended(client, queue),
                }
                for queue, ids in queues.items()
            }
            command("backup", cluster.url, Path(root, "jobs.backup"), "--secret-file", member / "secret")
        Path(root, "jobs.json").write_text(json.dumps(answers))
        pack(Path(root), target / "jobs.tar.xz")


if __name__ == "__main__":
    main()
