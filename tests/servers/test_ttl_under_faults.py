"""`ttl` means the same on members as on etcd, on each network path and under each fault.

A cell of the table is a backend, a path and a fault. It has a holder in a process of its own, which holds a lock and a
queue's item, and a rival that waits for both. The cells of a test run side by side, and each is reported as a subtest.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from etcd_cluster import EtcdCluster

import coterie
from deployments import OpenCluster, PrivateCluster
from holders import Holder, Rival
from paths import PATHS
from support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

BACKENDS = ("etcd", "members")
# Long enough that the promised outage outlasts the five seconds after which a client's kernel ends a connection.
TTL = 12
_numbers = itertools.count()


def promised_outage(ttl):
    """Nearly the longest outage that a lock survives."""
    return ttl * 2 / 3 - 2 - 0.2


def sleep_until(moment):
    time.sleep(max(0, moment - time.monotonic()))


@pytest.fixture(scope="module", autouse=True)
def short_garbage_collections():
    """Keep the garbage collector away from the objects of earlier tests.

    A scan of them can take seconds. It stops the relays, which run in this process, and so prolongs an outage.
    """
    gc.freeze()
    yield
    gc.unfreeze()


@pytest.fixture(scope="module")
def cluster_for(tmp_path_factory):
    """A function that returns the cluster for a backend and a path. Clients of etcd ignore advertised addresses."""
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start(kind):
            return stack.enter_context(contextlib.closing(kind(tmp_path_factory.mktemp(kind.__name__))))

        def cluster(backend, path):
            if backend == "etcd":
                return start(EtcdCluster)
            return start(OpenCluster if path == "direct" else PrivateCluster)

        yield cluster


class Cell:
    def __init__(self, backend, path, fault, cluster, ttl):
        self.label = {"backend": backend, "path": path, "fault": fault}
        self.fault = fault
        self.cluster = cluster
        self.ttl = ttl
        self.frees_at_once = (backend, path) == ("members", "direct")
        # The holder begins at the leader, which is the member that faults hit.
        self.leader = cluster.wait_for_leader(TIMEOUT)
        self.holder = Holder(cluster, path, f"job{next(_numbers)}", ttl, self.leader)
        self.rival = None

    def take(self, rivals_client):
        self.asked_at = time.monotonic()
        self.token = self.holder.ask("take")
        self.taken_at = time.monotonic()
        self.rival = Rival(rivals_client, self.holder.name, self.ttl)

    @property
    def worst_moment(self):
        """Just before the first renewal, when a lease has the least time left."""
        return self.asked_at + self.ttl / 3 - 0.2

    @property
    def end_of_outage(self):
        """A fault that begins late must not end late: what delays this process also stops its relays."""
        return self.worst_moment + promised_outage(self.ttl)

    def check_nothing_is_lost(self):
        # From now on, only a renewal after the fault can have kept the leases.
        sleep_until(self.taken_at + self.ttl + 1)
        self.holder.ask("work")
        assert self.holder.ask("holds"), "the holder has lost its lock"
        assert self.rival.lock_at is None, "the rival got the lock"
        assert self.rival.item_at is None, "the rival got the item"
        self.holder.ask("finish_item")
        self.holder.ask("release")
        eventually(lambda: self.rival.lock_at, "the rival does not get the released lock")
        assert self.rival.token > self.token

    def await_rival(self):
        eventually(lambda: self.rival.lock_at and self.rival.item_at, "the rival lacks the lock or the item")
        assert self.rival.token > self.token


def short_outage(cell):
    sleep_until(cell.worst_moment)
    with getattr(cell.holder, cell.fault)():
        sleep_until(cell.end_of_outage)
    cell.check_nothing_is_lost()


def long_outage(cell):
    with getattr(cell.holder, cell.fault)():
        cell.await_rival()
    assert not cell.holder.ask("holds")
    assert cell.holder.ask("believed_at") < cell.rival.lock_at, "there were two holders"
    assert min(cell.rival.lock_at, cell.rival.item_at) >= cell.asked_at + cell.ttl
    cell.holder.ask("work")
    with pytest.raises(coterie.LockLostError):
        cell.holder.ask("finish_item")


def killed_holder(cell):
    sleep_until(cell.worst_moment)
    cell.holder.kill()
    cell.await_rival()
    expiry = cell.asked_at + cell.ttl
    for moment in (cell.rival.lock_at, cell.rival.item_at):
        assert moment < expiry if cell.frees_at_once else expiry <= moment < expiry + cell.ttl


def frozen_member(cell):
    cell.cluster.pause(cell.leader)
    sleep_until(cell.end_of_outage)
    cell.cluster.resume(cell.leader)


def restarted_member(cell):
    cell.cluster.stop(cell.leader)
    cell.cluster.restart(cell.leader)


def killed_member(cell):
    cell.cluster.kill(cell.leader)
    # Behind a forwarder, the outage includes the member's start.
    sleep_until(cell.worst_moment + promised_outage(cell.ttl) / 2)
    cell.cluster.restart(cell.leader)


@pytest.fixture
def run_table(cluster_for, subtests):
    """A function that runs rows of a fault and its check, on all paths. `member_fault` hits each cluster's leader."""

    def run(rows, *, backends=BACKENDS, ttl=TTL, member_fault=None):
        with contextlib.ExitStack() as stack:
            checks = {}
            for backend, path, (fault, check) in itertools.product(backends, PATHS, rows):
                if (path, fault) != ("direct", "restarted_proxy"):
                    cell = Cell(backend, path, fault, cluster_for(backend, path), ttl)
                    stack.callback(cell.holder.close)
                    checks[cell] = check
            last_cells = {cell.cluster: cell for cell in checks}
            clients = {each: stack.enter_context(each.connect(timeout=TIMEOUT / 4)) for each in last_cells}
            # No lease begins until all processes have started, which keeps the machine busy.
            for cell in checks:
                cell.holder.ask("connect")

            def take(cell):
                cell.take(clients[cell.cluster])
                stack.callback(cell.rival.close)

            with ThreadPoolExecutor(len(checks) + len(clients)) as threads:
                list(threads.map(take, checks))
                outcomes = {cell: threads.submit(check, cell) for cell, check in checks.items()}

                def hit_leader(cell):
                    sleep_until(cell.worst_moment)
                    member_fault(cell)

                if member_fault:
                    list(threads.map(hit_leader, last_cells.values()))
            for cell, outcome in outcomes.items():
                cell.rival.stop()
                with subtests.test(**cell.label):
                    outcome.result()

    return run


def test_a_client_cannot_reach_the_advertised_addresses_of_the_private_cluster(cluster_for):
    """Otherwise the holders would leave their paths, and the faults would hit nothing."""
    cluster = cluster_for("members", "forwarder")
    cluster.wait_for_leader(TIMEOUT)
    with (
        pytest.raises(coterie.UnavailableError),
        coterie.connect(cluster.private_url, secret=cluster.secret, timeout=2) as client,
    ):
        client.kv.get("key")


def test_a_lock_and_a_claim_survive_a_short_outage_of_the_holder_or_its_path(run_table):
    run_table([(fault, short_outage) for fault in ("lost_packets", "paused_client", "restarted_proxy")])


@pytest.mark.parametrize("fault", [frozen_member, restarted_member, killed_member])
def test_a_lock_and_a_claim_survive_a_fault_of_the_holders_member(run_table, fault):
    run_table([(fault.__name__, Cell.check_nothing_is_lost)], member_fault=fault)


def test_a_silent_or_dead_holder_is_replaced_in_time_and_never_overlaps_with_its_rival(run_table):
    run_table([("lost_packets", long_outage), ("paused_client", long_outage), ("killed", killed_holder)])


def test_members_tell_lost_packets_from_a_dead_holder_on_each_path(run_table):
    run_table([("lost_packets", short_outage), ("killed", killed_holder)], backends=["members"], ttl=6)
