"""The keys of a lease stay while their process lives, also through an outage that is longer than their time to live."""

from __future__ import annotations

import signal
import subprocess
import sys
import time

import pytest

import coterie
from support.waiting import TIMEOUT, eventually, state_of

TTL = 2.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "outage", "returning"), [(1, "pause", 1), (3, "pause", 3), (1, "kill", 1), (3, "kill", 2)]
)
def test_keys_outlast_an_outage_and_locks_do_not(size: int, outage: str, returning: int) -> None:
    with (
        coterie.Cluster(size, processes=True, timeout=TIMEOUT) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
    ):
        lease, lock = client.lease(TTL, outlasts_outages=True), client.lock("job", ttl=TTL)
        ordinary = client.lease(TTL)
        lease.put("hosts/a", "up")
        lock.acquire()
        leader = cluster.wait_for_leader(TIMEOUT)
        # The client's own member is the last to return, if it does.
        members = sorted(range(size), key=lambda number: number == leader)
        for number in members:
            getattr(cluster, outage)(number)
        time.sleep(1.1 * TTL)  # the length of the outage
        assert lock.lost.is_set()
        assert ordinary.lost.is_set()
        for number in members[:returning]:
            (cluster.resume if outage == "pause" else cluster.restart)(number)

        # When the lock is free, the members have dealt with the leases from before the outage.
        eventually(lambda: client.kv.get(lock.key) is None)
        with client.lock("job", ttl=TTL):
            assert client.kv.get("hosts/a") == b"up"
        lease.put("hosts/b", "up")
        assert not lease.lost.is_set()


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_lease_that_the_members_have_ended_is_lost() -> None:
    with coterie.Cluster(1, timeout=TIMEOUT) as cluster, cluster.connect(timeout=TIMEOUT) as client:
        code = f"""
import os, signal, coterie
with coterie.connect({cluster.url!r}, secret={cluster.secret!r}, timeout={TIMEOUT}) as client:
    lease = client.lease({TTL}, outlasts_outages=True)
    lease.put("hosts/a", "up")
    os.kill(os.getpid(), signal.SIGSTOP)
    try:
        lease.put("hosts/a", "up")
    except coterie.LockLostError:
        print(lease.lost.wait({TIMEOUT}))
"""
        with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True) as process:
            try:
                eventually(lambda: state_of(process.pid) == "T")
                eventually(lambda: "hosts/a" not in client.kv)
            finally:
                process.send_signal(signal.SIGCONT)
            assert process.communicate(timeout=TIMEOUT)[0] == "True\n"


def test_a_server_of_another_kind_refuses_a_lease_that_outlasts_outages(tmp_path):
    with (
        coterie.connect(tmp_path.as_uri()) as client,
        pytest.raises(coterie.RequestError, match="outlast outages"),
    ):
        client.lease(outlasts_outages=True)
