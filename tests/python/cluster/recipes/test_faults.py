"""A queue, a shared object, a counter and a service while members and their users are killed, stopped and cut off."""

from __future__ import annotations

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
from support.programs import read_program

#: Repeats the faults of a seed; `COTERIE_CHAOS_SECONDS` makes the test longer.
SEED = int(os.environ.get("COTERIE_CHAOS_SEED") or random.randrange(1 << 32))
SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS") or 10)

WORKER = read_program(__file__, "work_on_jobs.py")


class Worker:
    """A consumer in another process, and the sums that the counter has returned to it."""

    def __init__(self, cluster: coterie.Cluster) -> None:
        command = [sys.executable, "-c", WORKER, cluster.url, cluster.secret.hex()]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.sums = list[int]()
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            self.sums.extend(int(line) for line in lines if line.endswith(b"\n"))

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._thread.join()


def harm(rng: random.Random, cluster: coterie.Cluster, workers: list[Worker]) -> None:
    """Let a worker or the leader fail for a while."""
    number, pause = rng.randrange(len(workers)), rng.uniform(0.3, 3)
    leader: Any = cluster.leader
    match rng.choice(["kill", "stop"] if leader is None else ["kill", "stop", "lose", "pause", "isolate"]):
        case "kill":
            workers[number].kill()
            workers.append(Worker(cluster))
        case "stop":
            workers[number].process.send_signal(signal.SIGSTOP)
            time.sleep(pause)
            workers[number].process.send_signal(signal.SIGCONT)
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
        sums = [each for worker in workers for each in worker.sums]
        assert len(sums) == len(set(sums)), "two calls have returned the same sum"
        assert max(sums) <= client.counter("hits").add(0)
