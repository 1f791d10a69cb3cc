"""A lock is called held only if a member has said so, however slow the network is."""

import asyncio
import contextlib
import os
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
import coterie.aio
from coterie.__main__ import main
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SECRET = b"s" * 32
# Shorter than the handshake alone.
WAIT = 0.01


class Forwarder:
    """Forwards connections to a port, and delays all data by `delay` seconds. It drops the data while `is_silent` is set."""

    def __init__(self, stack, port):
        self.delay = 0.01
        self.is_silent = False
        self._stack = stack
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"coterie://127.0.0.1:{listener.getsockname()[1]}"
        threading.Thread(target=self._accept, args=(listener, port), daemon=True).start()

    def _accept(self, listener, port):
        with contextlib.suppress(OSError):
            while True:
                near = self._stack.enter_context(listener.accept()[0])
                try:
                    far = self._stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                except ConnectionError:
                    near.close()
                    continue
                for pair in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=pair, daemon=True).start()

    def _copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                time.sleep(self.delay)
                if not self.is_silent:
                    target.sendall(data)


@pytest.fixture
def member(tmp_path):
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET) as member:
        member.wait_for_leader(TIMEOUT)
        yield member


@pytest.fixture
def forwarder(member):
    with contextlib.ExitStack() as stack:
        yield Forwarder(stack, int(member.address.rpartition(":")[2]))


def test_a_timed_acquire_gets_a_free_lock_and_leaves_the_queue_of_a_held_one(member, forwarder):
    with coterie.connect(forwarder.url, secret=SECRET, timeout=TIMEOUT) as client, member.lock("held"):
        with (
            pytest.raises(coterie.LockTimeoutError, match="held by another"),
            client.lock("held", timeout=WAIT),
        ):
            pass
        # The client has a lease now, so these requests are under way when their time is over.
        assert not client.lock("held").acquire(timeout=WAIT)
        with client.lock("free", timeout=WAIT) as lock:
            assert [(it.name, it.token) for it in client.locks() if it.name == b"free"] == [
                (b"free", lock.token)
            ]
        assert [it.name for it in client.locks()] == [b"held"]


def test_a_new_client_gets_a_free_lock_in_an_event_loop(forwarder):
    async def acquire():
        async with coterie.aio.connect(forwarder.url, secret=SECRET, timeout=TIMEOUT) as client:
            return await client.lock("free").acquire(timeout=WAIT)

    assert asyncio.run(acquire())


def test_a_lock_is_not_called_held_if_no_member_answers(forwarder):
    with coterie.connect(forwarder.url, secret=SECRET, timeout=0.1) as client:
        client.kv.put("connected", "", timeout=TIMEOUT)
        forwarder.is_silent = True
        with (
            pytest.raises(coterie.LockTimeoutError, match="answered in time"),
            client.lock("free", timeout=WAIT),
        ):
            pass
        forwarder.is_silent = False


@pytest.mark.slow
def test_a_timed_acquire_does_not_wait_long_for_a_silent_member(forwarder):
    forwarder.is_silent = True
    with coterie.connect(forwarder.url, secret=SECRET, timeout=TIMEOUT) as client:
        began = time.monotonic()
        assert not client.lock("free").acquire(timeout=WAIT)
        assert time.monotonic() - began < 4


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="there is no `coterie lock`")
@pytest.mark.parametrize(("wait", "status"), [("0.01", 75), ("3", 1)])
def test_an_unanswered_wait_exits_with_1_only_if_it_has_found_an_outage(
    forwarder, tmp_path, capfd, wait, status
):
    forwarder.is_silent = True
    (tmp_path / "secret").write_bytes(SECRET)
    options = ["--wait", wait, "--url", forwarder.url, "--secret-file", str(tmp_path / "secret")]
    assert main(["lock", "free", *options, "--", "true"]) == status
    assert "'free' could not be acquired" in capfd.readouterr().err


@pytest.mark.slow
def test_a_new_client_waits_for_a_distant_cluster_although_another_has_answered(member, forwarder, tmp_path):
    forwarder.delay = 0.15
    member.kv["real"] = ""
    settings = {"secret": SECRET, "timeout": TIMEOUT}
    with coterie.Member("trial", listen="127.0.0.1:0", data_dir=tmp_path / "trial", **settings) as trial:
        trial.kv["trial"] = ""
        with (
            pytest.raises(coterie.RequestError, match="names two clusters"),
            coterie.connect(f"{forwarder.url},{trial.address}", **settings) as client,
        ):
            client.kv.get("real")


@pytest.mark.slow
def test_a_silent_address_leaves_a_request_its_time_and_is_logged(member, forwarder, caplog):
    forwarder.is_silent = True
    member.kv["color"] = "red"
    with coterie.connect(f"{forwarder.url},{member.address}", secret=SECRET, timeout=1.9) as client:
        assert client.kv["color"] == b"red"
        eventually(lambda: "no answer came from" in caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True], ids=["restarted", "new"])
def test_clients_use_an_observer_only_after_it_has_caught_up(tmp_path, is_new):
    [port] = free_ports(1)
    url = f"coterie://127.0.0.1:{port}"
    settings = {"secret": SECRET, "timeout": TIMEOUT}
    common = {"election_timeout": 2.0, "snapshot_entries": 10, **settings}
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", **common) as leader,
        coterie.connect(url, **settings) as early,
        contextlib.ExitStack() as stack,
    ):
        link = Forwarder(stack, port)
        site = {"listen": f"127.0.0.1:{port}", "advertise": link.url.removeprefix("coterie://")}
        options = {"join": leader.url, "role": "observer", "data_dir": tmp_path / "o", **site, **common}
        if not is_new:
            with coterie.Member("o", **options) as observer:
                observer.kv.get("color")
                eventually(lambda: early.status().name == "o")
        for number in range(100):
            leader.kv[f"file/{number}"] = bytes(200_000)
        link.delay = 0.1  # catching up would take at least 30 seconds
        with coterie.Member("o", **options), coterie.connect(url, **settings) as late:
            assert (early.status().name, late.status().name) == ("a", "a")
            # The first attempt to return comes after two seconds.
            until = time.monotonic() + 3
            while time.monotonic() < until:
                assert (early.status().name, late.status().name) == ("a", "a")
                time.sleep(0.05)
            link.delay = 0
            eventually(lambda: early.status().name == late.status().name == "o")


@pytest.mark.slow
def test_an_upload_leaves_a_member_that_is_cut_off():
    with coterie.Cluster(3) as cluster, cluster.connect() as client:
        client.kv["small"] = ""
        eventually(lambda: client.status().name == cluster.names[cluster.leader])
        cluster.isolate(cluster.leader)
        client.kv.put("large", bytes(100_000), timeout=TIMEOUT)
        assert client.kv.entry("large").version == 1


@contextlib.contextmanager
def client_at_former_leader(directory):
    """Yield a client of the member "a", which has just made "b" the leader, and the lines to all members."""
    ports = dict(zip("abc", free_ports(3), strict=True))
    settings = {"secret": SECRET, "timeout": TIMEOUT}
    with contextlib.ExitStack() as stack:
        lines = {name: Forwarder(stack, port) for name, port in ports.items()}
        peers = {name: line.url.removeprefix("coterie://") for name, line in lines.items()}
        members = {}
        for name, port in ports.items():
            options = {"listen": f"127.0.0.1:{port}", "peers": peers, "election_timeout": 3.0, **settings}
            members[name] = stack.enter_context(
                coterie.Member(name, advertise=peers[name], data_dir=directory / name, **options)
            )
        client = stack.enter_context(coterie.connect(lines["a"].url, **settings))
        client.kv["small"] = ""
        members["a"].members.transfer("a")
        eventually(lambda: client.status().name == "a")
        time.sleep(1.5)  # an idle client does not ask for the leader
        members["a"].members.transfer("b")
        yield client, lines


@pytest.mark.slow
def test_an_upload_over_a_slow_line_to_a_follower_is_logged_once(tmp_path):
    value = os.urandom(1_400_000)
    with client_at_former_leader(tmp_path) as (client, lines):
        # The others commit the entry seconds before "a" has it, and reads at "a" wait for it.
        for name, delay in {"a": 0.3, "b": 0.08, "c": 0.08}.items():
            lines[name].delay = delay
        client.kv["large"] = value
        lines["a"].delay = 0
        eventually(lambda: client.status().name == "b")
        client.kv["small"] = "after"
    assert sum(file.read_bytes().count(value[:16]) for file in (tmp_path / "b" / "wal").iterdir()) == 1


@pytest.mark.slow
def test_a_client_that_only_uploads_reaches_the_leader(cluster):
    leader = cluster.names[cluster.leader]
    follower = next(name for name in cluster.names if name != leader)
    with cluster.connect() as other:
        [address] = [it.address for it in other.members if it.name == follower]
    with coterie.connect(f"coterie://{address}", secret=cluster.secret, timeout=TIMEOUT) as client:
        for _ in range(50):
            client.kv["large"] = bytes(100_000)
        assert (client.status().name, client.kv.entry("large").version) == (leader, 50)


@pytest.mark.slow
def test_a_client_whose_uploads_overlap_reaches_the_leader(tmp_path):
    with client_at_former_leader(tmp_path) as (client, lines), ThreadPoolExecutor(6) as threads:
        lines["a"].delay = 0.05
        uploads = [threads.submit(client.kv.put, f"key/{number}", bytes(100_000)) for number in range(80)]
        uploads[-20].result()
        assert client.status().name == "b"
        uploads[-1].result()
        assert [entry.version for entry in client.kv.range("key/", keys_only=True)] == [1] * 80
