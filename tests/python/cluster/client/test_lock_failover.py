"""A lock ends early only when its holder has exited, and never because a member or a connection has failed."""

from __future__ import annotations

import contextlib
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import coterie
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually, refusing_address, suspend

# No lease of these tests expires.
TTL = 100 * TIMEOUT
SECRET = b"s" * 32


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 1, 2])
def test_the_crash_of_any_member_costs_no_lock(offset: int) -> None:
    with (
        coterie.Cluster(3, timeout=TIMEOUT) as cluster,
        coterie.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT, grace=0) as client,
        client.lock("job", ttl=TTL) as lock,
    ):
        victim = (cluster.wait_for_leader(TIMEOUT) + offset) % 3
        cluster.kill(victim)
        assert client.kv.get(lock.key) is not None
        assert not cluster.member((victim + 1) % 3).lock("job").acquire(timeout=0.2)
        assert not lock.lost.is_set()


@pytest.mark.slow
@pytest.mark.parametrize("processes", [False, True])
def test_the_crash_of_all_members_costs_no_lock(processes: bool) -> None:
    with (
        coterie.Cluster(3, processes=processes, timeout=TIMEOUT) as cluster,
        coterie.connect(cluster.url, secret=cluster.secret, timeout=TIMEOUT, grace=0) as client,
        cluster.connect(timeout=TIMEOUT) as rival,
        client.lock("job", ttl=TTL) as lock,
    ):
        for step in (cluster.kill, cluster.restart):
            for number in range(3):
                step(number)
            assert not lock.lost.is_set()
        assert client.kv.get(lock.key) is not None
        assert not rival.lock("job").acquire(timeout=0.5)
        assert not lock.lost.is_set()


@contextlib.contextmanager
def holder_process(
    cluster: coterie.Cluster, then: str = "input()", **options: object
) -> Iterator[subprocess.Popen[str]]:
    """Start a process that acquires the lock "job" and then runs a statement."""
    code = f"""
import coterie, threading
client = coterie.connect({cluster.url!r}, secret={cluster.secret!r}, timeout={TIMEOUT}, **{options!r})
client.lock("job", ttl={TTL}).acquire()
print("held", flush=True)
{then}
"""
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as holder:
        try:
            assert holder.stdout.readline() == "held\n"
            yield holder
        finally:
            holder.kill()


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("size", [1, 3])
def test_the_lock_of_a_killed_client_is_free_long_before_it_expires(size: int) -> None:
    with coterie.Cluster(size, timeout=TIMEOUT) as cluster, holder_process(cluster) as holder:
        holder.kill()
        assert cluster.member(0).lock("job").acquire(timeout=TIMEOUT)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.unix("pause")
def test_the_lock_of_a_client_that_dies_with_unread_answers_is_free_at_once() -> None:
    watching = "watch = client.watch('news'); client.kv['ready'] = ''; input()"
    with coterie.Cluster(1, timeout=TIMEOUT) as cluster, holder_process(cluster, watching) as holder:
        member = cluster.member(0)
        eventually(lambda: "ready" in member.kv and member._status()["network"]["accepted"] >= 2)
        time.sleep(0.5)  # the lifeline's handshake ends
        suspend(holder.pid)
        member.kv["news"] = "unread"
        member.kv["news"] = "sent by now"
        holder.kill()
        assert member.lock("job").acquire(timeout=TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(("of_members", "of_client"), [(0.03, None), (0.03, TTL), (None, 0.03), (TTL, 0.03)])
def test_the_longer_grace_counts_for_a_killed_client(
    of_members: float | None, of_client: float | None
) -> None:
    with coterie.Cluster(1, timeout=TIMEOUT, grace=of_members) as cluster:
        with holder_process(cluster, grace=of_client) as holder:
            holder.kill()
        assert not cluster.member(0).lock("job").acquire(timeout=0.5)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.unix("pause")
def test_a_client_that_leaves_a_paused_member_is_not_taken_for_dead() -> None:
    with (
        coterie.Cluster(3, processes=True, timeout=TIMEOUT) as cluster,
        cluster.connect(timeout=TIMEOUT) as client,
        client.lock("job", ttl=TTL) as lock,
    ):
        paused = client.status().name
        cluster.pause(paused)
        client.kv["color"] = "green"
        cluster.resume(paused)
        client.members.transfer(paused)
        assert not client.lock("job").acquire(timeout=0.5)
        assert not lock.lost.is_set()


@pytest.mark.slow
def test_a_client_leaves_a_member_without_a_leader_also_if_the_next_address_is_dead(tmp_path: Path) -> None:
    with refusing_address() as dead, contextlib.ExitStack() as stack:
        here, there = (f"127.0.0.1:{port}" for port in free_ports(2))
        peers = {"a": here, "b": dead}
        stack.enter_context(coterie.Member("a", data_dir=tmp_path / "a", peers=peers, secret=SECRET))
        url = f"coterie://{here},{dead},{there}"
        client = stack.enter_context(coterie.connect(url, secret=SECRET, timeout=TIMEOUT))
        with pytest.raises(coterie.UnavailableError):
            client.kv.get("color", timeout=0.2)
        stack.enter_context(coterie.Member("c", data_dir=tmp_path / "c", listen=there, secret=SECRET))
        assert client.kv.get("color") is None


class Forwarder:
    """Forwards a port to a member, and can end the connections that were made since `mark`."""

    def __init__(self, port: int) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._port, self._others, self._marked = port, dict[socket.socket, socket.socket](), 0
        self.is_cut = self._is_closed = False
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def mark(self) -> None:
        self._marked = len(self._others)

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        for each in (self._listener, *self._others):
            each.close()

    def _run(self) -> None:
        while not self._is_closed:
            if self.is_cut:
                for each in [*self._others][self._marked :]:
                    each.close()
            sockets = [self._listener, *(each for each in self._others if each.fileno() >= 0)]
            for ready in select.select(sockets, [], [], 0.01)[0]:
                (self._accept if ready is self._listener else self._forward)(ready)

    def _accept(self, listener: socket.socket) -> None:
        outer = listener.accept()[0]
        with contextlib.suppress(OSError):
            if not self.is_cut:
                inner = socket.create_connection(("127.0.0.1", self._port))
                self._others |= {outer: inner, inner: outer}
                return
        outer.close()

    def _forward(self, source: socket.socket) -> None:
        with contextlib.suppress(OSError):
            if data := source.recv(1 << 16):
                self._others[source].sendall(data)
                return
        source.close()
        self._others[source].close()


@pytest.fixture
def forwarded(tmp_path: Path) -> Iterator[dict[coterie.Member, Forwarder]]:
    """Three members that are reached through forwarders."""
    ports = dict(zip("abc", free_ports(3), strict=True))
    with contextlib.ExitStack() as stack:
        forwarders = {name: stack.enter_context(contextlib.closing(Forwarder(ports[name]))) for name in ports}
        peers = {name: forwarder.address for name, forwarder in forwarders.items()}

        def start(name: str) -> coterie.Member:
            where = {"listen": f"127.0.0.1:{ports[name]}", "advertise": peers[name], "peers": peers}
            settings = {"data_dir": tmp_path / name, "secret": SECRET, "timeout": TIMEOUT}
            return stack.enter_context(coterie.Member(name, **where, **settings))

        members = {start(name): forwarder for name, forwarder in forwarders.items()}
        for member in members:
            eventually(lambda: sum(it["connected"] for it in member._status()["members"]) == 2)  # noqa: B023 - it is called at once
        for forwarder in forwarders.values():
            forwarder.mark()
        yield members


@pytest.mark.slow
@pytest.mark.ci
def test_a_holder_keeps_its_lock_when_a_forwarder_closes_all_its_connections(
    forwarded: dict[coterie.Member, Forwarder],
) -> None:
    member = next(iter(forwarded))
    with (
        coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT) as client,
        client.lock("job", ttl=TTL) as lock,
    ):
        for forwarder in forwarded.values():
            forwarder.is_cut = True
        assert not member.lock("job").acquire(timeout=1)
        for forwarder in forwarded.values():
            forwarder.is_cut = False
        assert client.kv.get(lock.key) is not None


@pytest.mark.slow
def test_a_member_keeps_its_lock_when_its_forwarder_stops_listening(
    forwarded: dict[coterie.Member, Forwarder],
) -> None:
    holder, rival, _ = forwarded
    lock = holder.lock("job", ttl=TTL)
    lock.acquire()
    rival.members.transfer(rival.name)
    # The holder's own connections would show that it is alive.
    for other in forwarded.keys() - {holder}:
        other._member.partition(holder.name)
    forwarded[holder].close()
    assert not rival.lock("job").acquire(timeout=3)
    assert not lock.lost.is_set()
    holder._member.kill()  # it could not release the lock


@pytest.mark.slow
@pytest.mark.parametrize("offset", [0, 1])
def test_the_lock_of_a_killed_member_is_free_long_before_it_expires(offset: int) -> None:
    with coterie.Cluster(3, timeout=TIMEOUT) as cluster:
        victim = (cluster.wait_for_leader(TIMEOUT) + offset) % 3
        holder, *others = (cluster.member((victim + step) % 3) for step in range(3))
        lock = holder.lock("job", ttl=TTL)
        lock.acquire()
        for other in others:
            eventually(lambda: sum(it["connected"] for it in other._status()["members"]) == 2)  # noqa: B023 - it is called at once
            assert other.kv.get(lock.key) is not None
        cluster.kill(victim)
        assert others[0].lock("job").acquire(timeout=TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("grace", [0.03, 5, None])
def test_a_member_that_stops_has_lost_its_locks_before_another_gets_them(grace: float | None) -> None:
    with coterie.Cluster(3, timeout=TIMEOUT, grace=grace) as cluster:
        lock = cluster.member(0).lock("job", ttl=TTL)
        lock.acquire()
        cluster.kill(0)
        assert lock.lost.is_set()
