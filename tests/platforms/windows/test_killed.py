"""Members and workers are killed at random for some seconds, and nothing is lost. This runs on any system."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor

import psutil

import coterie
from support.waiting import TIMEOUT

SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS", "15"))


def write_under_the_lock(cluster, name, deadline):
    """Return the keys whose writes were acknowledged, with the tokens under which they were written."""
    acknowledged = {}
    with cluster.connect(timeout=TIMEOUT) as client:
        for number in itertools.count():
            if time.monotonic() > deadline:
                break
            with (
                contextlib.suppress(coterie.UnknownOutcomeError, coterie.LockLostError),
                client.lock("door", timeout=TIMEOUT) as held,
            ):
                client.kv.put(f"{name}/{number}", str(held.token))
                acknowledged[f"{name}/{number}"] = held.token
    return acknowledged


def test_acknowledged_writes_survive_killed_members(tmp_path):
    chance = random.Random(1)
    with coterie.Cluster(3, processes=True, data_dir=tmp_path, timeout=TIMEOUT) as cluster:
        deadline = time.monotonic() + SECONDS
        with ThreadPoolExecutor() as threads:
            writers = [threads.submit(write_under_the_lock, cluster, name, deadline) for name in "ab"]
            while time.monotonic() < deadline:
                time.sleep(chance.uniform(0.2, 1))
                leader = cluster.wait_for_leader(TIMEOUT)
                victims = chance.choice([[leader], [(leader + 1) % 3], [0, 1, 2]])
                for victim in victims:
                    cluster.kill(victim)
                for victim in victims:
                    cluster.restart(victim)
        acknowledged = writers[0].result() | writers[1].result()
        assert len(set(acknowledged.values())) == len(acknowledged) > 10
        for number in range(3):
            cluster.kill(number)
    with coterie.Cluster(3, data_dir=tmp_path, timeout=TIMEOUT) as cluster, cluster.connect() as client:
        assert {key: int(client.kv[key]) for key in acknowledged} == acknowledged


def test_each_item_has_its_result_although_workers_are_killed():
    def data_of(number):
        # Every tenth result is large enough to pass through the arena.
        return bytes([number]) * (1 << 20 if number % 10 == 0 else 10)

    def work(number):
        time.sleep(0.005)
        return os.getpid(), data_of(number)

    chance = random.Random(1)
    killed = set()
    deadline = time.monotonic() + SECONDS
    with coterie.Pool(3, retries=100) as pool:
        while time.monotonic() < deadline or len(killed) < 3:
            for number, (pid, data) in zip(range(200), pool.imap(work, range(200)), strict=True):
                assert data == data_of(number)
                if pid not in killed and chance.random() < 0.01:
                    killed.add(pid)
                    psutil.Process(pid).kill()
