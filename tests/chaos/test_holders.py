"""No short fault costs a client its lock, on any path, or moves the deadline of a key.

The variables are those of `test_chaos.py`. One cluster serves the direct path, and another one the paths through
proxies. Each cluster gets its own random sequence of faults.
"""

from __future__ import annotations

import contextlib
import os
import random
import resource
import secrets
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

import pytest

from deployments import OpenCluster, PrivateCluster
from holders import Holder, Rival
from support.waiting import TIMEOUT, eventually

SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS", "8"))
SEED = int(os.environ.get("COTERIE_CHAOS_SEED") or secrets.randbelow(1 << 32))
TTL = 30
# A lock survives 18 seconds. The rest is left for the start of a member on a loaded machine.
FAULT_MAX = min(14.0, SECONDS / 4)
# Seconds between two faults, in which the holders renew their leases. Otherwise two outages would count as one.
RECOVERY = 2.0
# The number of direct clients in this process, which all move at once when their member fails.
CROWD = 200
# Members count deadlines in milliseconds.
ROUNDING = 0.002


class Scene:
    """A cluster with holders and their rivals, and the faults that can hit them."""

    def __init__(self, stack, kind, directory, paths, crowd):
        self.cluster = cluster = stack.enter_context(kind(directory))
        self.counts = Counter()
        self._directory = directory
        self._random = random.Random(f"{SEED} {paths}")
        self._client = stack.enter_context(cluster.connect(timeout=TIMEOUT))
        self._wiped = set()
        self._holders = [Holder(cluster, path, path, TTL, first) for first, path in enumerate(paths)]
        for holder in self._holders:
            stack.callback(holder.close)
        self._tokens = [holder.ask("take") for holder in self._holders]
        self._rivals = [Rival(self._client, holder.name, TTL) for holder in self._holders]
        for rival in self._rivals:
            stack.callback(rival.close)
        self._crowd = []
        for number in range(crowd):
            lock = stack.enter_context(cluster.connect(timeout=TIMEOUT)).lock(f"job{number}", ttl=TTL)
            assert lock.acquire(timeout=TIMEOUT)
            self._crowd.append(lock)
            self._tokens.append(lock.token)

    def run(self, ending):
        """Cause faults until `ending` is set. Then hand the locks over, which shows that the rivals were waiting."""
        while not ending.is_set():
            # A fault of a member, faults of holders, or both at once.
            faults = [self._draw_fault(holder) for holder in self._holders if self._random.random() < 0.5]
            if not faults or self._random.random() < 0.6:
                faults.append(self._draw_member_fault())
            names = [name for name, _ in faults]
            seconds = self._random.uniform(0.1, self._random.choice([min(2.0, FAULT_MAX), FAULT_MAX]))
            try:
                with contextlib.ExitStack() as under_way:
                    for _, fault in faults:
                        under_way.enter_context(fault)
                    time.sleep(seconds)
                self._check()
            except Exception as error:
                error.add_note(f"COTERIE_CHAOS_SEED={SEED}: {names} for {seconds:.1f} s, after {self.counts}")
                raise
            self.counts.update(names)
        for holder, rival in zip(self._holders, self._rivals, strict=True):
            holder.ask("finish_item")
            holder.ask("release")
            eventually(lambda rival=rival: rival.lock_at)

    def _draw_fault(self, holder):
        names = ["lost_packets", "paused_client", *(["restarted_proxy"] if holder.path != "direct" else [])]
        name = self._random.choice(names)
        return f"{name} ({holder.path})", getattr(holder, name)()

    def _draw_member_fault(self):
        cluster = self.cluster
        faults = {
            "kill": (cluster.kill, cluster.restart),
            "stop": (cluster.stop, cluster.restart),
            "wipe": (self._wipe, cluster.restart),
            "pause": (cluster.pause, cluster.resume),
            "isolate": (cluster.isolate, lambda _: cluster.heal()),
        }
        if isinstance(cluster, PrivateCluster):
            # An empty member connects as a client in order to join, and this cluster's gates refuse all clients.
            del faults["wipe"]
        name = self._random.choice(list(faults))
        member = self._random.choice([cluster.wait_for_leader(TIMEOUT), self._random.randrange(3)])
        return name, during(*faults[name], member)

    def _wipe(self, member):
        self._wiped.update(each.id for each in self._client.members if each.name == f"n{member}")
        self.cluster.kill(member)
        shutil.rmtree(self._directory / f"n{member}")

    def _voters(self):
        return {member.id for member in self._client.members if member.vote is not None}

    def _check(self):
        eventually(lambda: len(self._voters() - self._wiped) == 3)
        for holder in self._holders:
            holder.ask("work")
        time.sleep(RECOVERY)
        for holder, rival in zip(self._holders, self._rivals, strict=True):
            assert holder.ask("holds"), f"{holder.name} has lost its lock"
            assert rival.lock_at is None, f"the lock of {holder.name} was granted twice"
            assert rival.item_at is None, f"the item of {holder.name} was delivered twice"
        assert sum(lock.lost.is_set() for lock in self._crowd) == 0
        assert sorted(each.token for each in self._client.locks() if each.holds) == sorted(self._tokens)


@contextlib.contextmanager
def during(begin, end, member):
    begin(member)
    yield
    end(member)


def check_expiring_keys(cluster, ending):
    """Write keys that expire, and read them until they are gone. Count the reads before and after their deadlines."""
    drawn = random.Random(SEED)
    counts = Counter()
    # For each key, the earliest and the latest time that its deadline can be.
    deadlines = {}
    with cluster.connect(timeout=TIMEOUT) as client:
        while not ending.wait(0.1):
            if len(deadlines) < 20:
                key = f"expiring/{drawn.getrandbits(64)}".encode()
                ttl = drawn.uniform(0.2, drawn.choice([1.0, 2 * FAULT_MAX]))
                before = time.time()
                client.kv.put(key, "value", ttl=ttl)
                deadlines[key] = (before + ttl - ROUNDING, time.time() + ttl + ROUNDING)
            asked = time.time()
            present = {entry.key for entry in client.kv.range("expiring/")}
            answered = time.time()
            assert present <= set(deadlines), f"COTERIE_CHAOS_SEED={SEED}: an expired key is back"
            for key, (earliest, latest) in list(deadlines.items()):
                if key in present:
                    assert asked < latest, f"COTERIE_CHAOS_SEED={SEED}: read {asked - latest:.3f} s too late"
                    counts["present"] += 1
                else:
                    early = earliest - answered
                    assert early <= 0, f"COTERIE_CHAOS_SEED={SEED}: missing {early:.3f} s too early"
                    counts["expired"] += 1
                    del deadlines[key]
    return counts


@pytest.mark.slow
@pytest.mark.timeout(SECONDS + 300)
def test_short_faults_cost_no_client_its_lock_and_move_no_deadline(tmp_path):
    # The clients take more than 1,024 descriptors, so this also shows that `Cluster` can use those above.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    print(f"\nholders: {SECONDS:g} s, COTERIE_CHAOS_SEED={SEED}")
    ending = threading.Event()
    with contextlib.ExitStack() as stack:
        scenes = [
            Scene(stack, OpenCluster, tmp_path / "open", ["direct"], CROWD),
            Scene(stack, PrivateCluster, tmp_path / "private", ["forwarder", "balancer", "published"], 0),
        ]
        threads = stack.enter_context(ThreadPoolExecutor(2 * len(scenes)))
        stack.callback(ending.set)
        runs = [threads.submit(scene.run, ending) for scene in scenes]
        readers = [threads.submit(check_expiring_keys, scene.cluster, ending) for scene in scenes]
        failed, _ = wait([*runs, *readers], SECONDS, FIRST_EXCEPTION)
        ending.set()
        for each in [*failed, *runs]:
            each.result()
        reads = sum((reader.result() for reader in readers), Counter())
    assert reads["present"]
    assert reads["expired"]
    print(f"  faults: {dict(sum((scene.counts for scene in scenes), Counter()))}\n  keys: {dict(reads)}")
