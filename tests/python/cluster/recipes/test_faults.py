"""A queue, a shared object, a counter and a service while members and their users are killed, stopped and cut off."""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from typing import Any

import pytest

import coterie
from coterie import check
from support.programs import output_of, read_program
from support.waiting import eventually

#: Repeats the faults of a seed; `COTERIE_CHAOS_SECONDS` makes the test longer.
SEED = int(os.environ.get("COTERIE_CHAOS_SEED") or random.randrange(1 << 32))
SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS") or 10)

WORKER = read_program(__file__, "work_on_jobs.py")
CALLER = read_program(__file__, "append_forever.py")


class Worker:
    """A program in another process, and the lines of JSON that it has printed."""

    def __init__(self, cluster: coterie.Cluster, program: str = WORKER) -> None:
        self.program = program
        command = [sys.executable, "-c", program, cluster.url, cluster.secret.hex()]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.lines = list[Any]()
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            self.lines.extend(json.loads(line) for line in lines if line.endswith(b"\n"))

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._thread.join()


def harm(rng: random.Random, cluster: coterie.Cluster, workers: list[Worker]) -> None:
    """Let a worker or the leader fail for a while."""
    worker = rng.choice([each for each in workers if each.process.returncode is None])
    pause = rng.uniform(0.3, 3)
    leader: Any = cluster.leader
    match rng.choice(["kill", "stop"] if leader is None else ["kill", "stop", "lose", "pause", "isolate"]):
        case "kill":
            worker.kill()
            workers.append(Worker(cluster, worker.program))
        case "stop":
            worker.process.send_signal(signal.SIGSTOP)
            time.sleep(pause)
            worker.process.send_signal(signal.SIGCONT)
        case "lose":
            cluster.kill(leader)
            time.sleep(pause / 3)
            cluster.restart(leader)
        case "pause":
            cluster.pause(leader)
            time.sleep(pause)
            cluster.resume(leader)
        case "isolate":
            cluster.isolate(leader)
            time.sleep(pause)
            cluster.heal()


@pytest.mark.slow
def test_nothing_is_lost_or_counted_twice_under_faults() -> None:
    rng, count = random.Random(SEED), 0
    print(f"COTERIE_CHAOS_SEED={SEED}")  # noqa: T201 - shown if the test fails
    with coterie.Cluster(3, processes=True) as cluster, cluster.connect(timeout=60) as client:
        jobs, done = client.queue("jobs", tries=1000, ttl=2), client.object("done", dict)
        workers = [Worker(cluster) for _ in range(3)]
        try:
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                for _ in range(50):
                    jobs.put(str(count))
                    count += 1
                harm(rng, cluster, workers)
            end = time.monotonic() + 60
            while jobs.qsize():
                assert time.monotonic() < end
                time.sleep(0.05)
        finally:
            for worker in workers:
                worker.kill()
        assert jobs.failures() == []
        now = client.object("done", dict, linearizable=True)
        assert sorted(map(int, now)) == list(range(count))
        assert done == now
        sums = [each for worker in workers for each in worker.lines]
        assert len(sums) == len(set(sums)), "two calls have returned the same sum"
        assert max(sums) <= client.counter("hits").add(0)


def operations_of(worker: Worker) -> list[check.Operation]:
    """Return a caller's history. It prints a line before each call, and another if the call returns."""
    results = {start: rest for kind, start, *rest in worker.lines if kind == "end"}
    operations = []
    for kind, start, *value in worker.lines:
        if kind == "add" and start not in results:
            operations.append(check.Operation(value[0], "add", 1, start=start, outcome="unknown"))
        elif kind != "end" and start in results:
            end, count = results[start]
            added = 1 if kind == "add" else None
            operations.append(check.Operation(worker.process.pid, kind, added, count, start=start, end=end))
    return operations


@pytest.mark.slow
@pytest.mark.ci
def test_the_calls_of_eight_processes_to_one_object_are_linearizable_under_faults() -> None:
    rng = random.Random(SEED)
    print(f"COTERIE_CHAOS_SEED={SEED}")  # noqa: T201 - shown if the test fails
    with coterie.Cluster(3, processes=True) as cluster:
        workers = [Worker(cluster, CALLER) for _ in range(8)]
        try:
            eventually(lambda: all(len(worker.lines) > 4 for worker in workers))
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                harm(rng, cluster, workers)
                time.sleep(0.5)
            assert all(worker.process.poll() in (None, -signal.SIGKILL) for worker in workers)
        finally:
            for worker in workers:
                worker.kill()
        stored = output_of("-c", CALLER, cluster.url, cluster.secret.hex(), "print").split()
    operations = [each for worker in workers for each in operations_of(worker)]
    assert check.linearizable(operations, "counter").is_linearizable
    assert len(stored) == len(set(stored)), "a call has taken effect twice"
    for worker in workers:
        names = {start: value[0] for kind, start, *value in worker.lines if kind == "add"}
        for kind, start, *result in worker.lines:
            if kind == "end" and start in names:
                assert stored[result[1] - 1] == names[start]
