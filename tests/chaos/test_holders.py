"""No fault of one member costs a client its lock. The variables are those of `test_chaos.py`.

The clients connect directly, because the proxy of the other tests cannot accept hundreds of connections at once.
"""

from __future__ import annotations

import contextlib
import os
import random
import resource
import secrets
import shutil
import time
from collections import Counter
from pathlib import Path

import pytest
from waiting import TIMEOUT, eventually

import coterie

SECONDS = float(os.environ.get("COTERIE_CHAOS_SECONDS", "15"))
SEED = int(os.environ.get("COTERIE_CHAOS_SEED") or secrets.randbelow(1 << 32))
HOLDERS = 200
# Seconds between two faults. A client that loses its second connection before it has replaced the first gives up.
RECOVERY = 2.0


@pytest.mark.slow
@pytest.mark.timeout(SECONDS + 300)
def test_faults_of_one_member_cost_no_client_its_lock(tmp_path: Path) -> None:
    # The clients take more than 1,024 descriptors, so this also shows that `Cluster` can use those above.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4096), hard))
    drawn, counts = random.Random(SEED), Counter[str]()
    with (
        coterie.Cluster(3, tmp_path, processes=True, timeout=TIMEOUT) as cluster,
        contextlib.ExitStack() as clients,
    ):
        rival, locks, wiped = clients.enter_context(cluster.connect(timeout=TIMEOUT)), [], set()

        def voters() -> set[int]:
            return {member.id for member in rival.members if member.vote is not None}

        def wipe(member: int) -> None:
            wiped.update(each.id for each in rival.members if each.name == f"n{member}")
            cluster.kill(member)
            shutil.rmtree(tmp_path / f"n{member}")

        faults = {
            "kill": (cluster.kill, cluster.restart),
            "stop": (cluster.stop, cluster.restart),
            "wipe": (wipe, cluster.restart),
            "pause": (cluster.pause, cluster.resume),
            "isolate": (cluster.isolate, lambda _: cluster.heal()),
        }
        for number in range(HOLDERS):
            locks.append(clients.enter_context(cluster.connect(timeout=TIMEOUT)).lock(f"job{number}"))
            assert locks[-1].acquire(timeout=TIMEOUT)
        tokens, until = sorted(lock.token for lock in locks), time.monotonic() + SECONDS
        while time.monotonic() < until:
            name = drawn.choice(list(faults))
            member = drawn.choice([cluster.wait_for_leader(TIMEOUT), drawn.randrange(3)])
            cause = f"COTERIE_CHAOS_SEED={SEED}: {name} of member {member}, after {dict(counts)}"
            begin, end = faults[name]
            begin(member)
            # One fault in ten outlasts the locks' time to live.
            seconds = drawn.uniform(0.1, 2.0) if drawn.random() < 0.9 else 12.0
            assert not rival.lock(f"job{drawn.randrange(HOLDERS)}").acquire(timeout=seconds), cause
            end(member)
            counts[name] += 1
            eventually(lambda: len(voters() - wiped) == 3)
            time.sleep(RECOVERY)
            assert sum(lock.lost.is_set() for lock in locks) == 0, cause
            assert sorted(holder.token for holder in rival.locks() if holder.holds) == tokens, cause
    print(f"\n{HOLDERS} holders, {SECONDS:g} s, COTERIE_CHAOS_SEED={SEED}: {dict(counts)}")
