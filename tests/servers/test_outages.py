"""Servers that are paused, restarted, silent, full or slow cost time, but no promise."""

from __future__ import annotations

import contextlib
import gc
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis

import coterie
from coterie._cluster.backends.core import now
from coterie._cluster.backends.redis import keys as redis_keys
from coterie._cluster.backends.zookeeper.batch import Transaction
from proxy import Link
from support.waiting import eventually

Server = Any  # the class is in conftest.py, which tests cannot import


def test_a_lock_that_is_released_during_an_outage_is_free_afterwards(mortal: Server) -> None:
    with (
        coterie.connect(mortal.url, timeout=1) as one,
        coterie.connect(mortal.url, timeout=30) as other,
    ):
        lock = one.lock("job", ttl=600)
        lock.acquire(timeout=30)
        mortal.stop()
        with pytest.raises(coterie.CoterieError):
            lock.release()
        assert lock.lost.is_set()
        mortal.start()
        assert other.lock("job").acquire(timeout=30)


def test_a_waiter_that_gives_up_during_an_outage_blocks_nobody(mortal: Server) -> None:
    with (
        coterie.connect(mortal.url, timeout=1) as one,
        coterie.connect(mortal.url, timeout=30) as other,
        coterie.connect(mortal.url, timeout=30) as third,
    ):
        held = other.lock("job", ttl=600)
        held.acquire()
        with ThreadPoolExecutor(1) as thread:
            waiting = thread.submit(one.lock("job", ttl=600).acquire, timeout=3)
            time.sleep(1)
            mortal.pause()
            assert not waiting.result()
        mortal.resume()
        held.release()
        assert third.lock("job").acquire(timeout=30)


def test_a_lost_lock_stays_lost_and_is_free_though_its_client_lives(mortal: Server) -> None:
    with coterie.connect(mortal.url) as one, coterie.connect(mortal.url, timeout=30) as other:
        lock = one.lock("job", ttl=2)
        lock.acquire()
        mortal.pause()
        assert lock.lost.wait(10)
        mortal.resume()
        later = other.lock("job")
        assert later.acquire(timeout=30)
        assert later.token > lock.token
        assert lock.lost.is_set()
        with pytest.raises(coterie.LockLostError):
            lock.release()
        assert not later.lost.is_set()


def test_locks_outlive_an_outage_of_half_their_time_to_live(mortal: Server) -> None:
    """Even one that begins just before a renewal. A lock that lives for much longer does not delay the others."""
    with coterie.connect(mortal.url, timeout=30) as client:
        locks = [client.lock(f"job/{number}", ttl=ttl) for number, ttl in enumerate([300, 12, 12])]
        for lock in locks:
            lock.acquire()
        time.sleep(3.5)
        mortal.pause()
        time.sleep(6)
        mortal.resume()
        time.sleep(6)
        for lock in locks:
            assert not lock.lost.is_set()
            lock.release()


def test_locks_with_all_kinds_of_ttl_need_few_threads(mortal: Server) -> None:
    with coterie.connect(mortal.url, timeout=30) as client:
        before = threading.active_count()
        for number in range(30):
            with client.lock("job", ttl=10 + number / 6):
                pass
        assert threading.active_count() < before + 30


def test_many_locks_are_renewed_in_time_over_a_slow_network(mortal: Server, proxy: Any) -> None:
    both = [("client", mortal.scheme), (mortal.scheme, "client")]
    with (
        coterie.connect(mortal.behind(proxy), timeout=30) as client,
        ThreadPoolExecutor(20) as threads,
        proxy.links(both, Link(delay=0.1)),
    ):
        locks = [client.lock(f"job/{number}", ttl=8) for number in range(30)]
        list(threads.map(lambda lock: lock.acquire(timeout=60), locks))
        time.sleep(12)
        assert not any(lock.lost.is_set() for lock in locks)
        list(threads.map(lambda lock: lock.release(), locks))


def test_a_large_value_crosses_a_slow_line_at_the_first_attempt(mortal: Server, proxy: Any) -> None:
    """Its transfer takes longer than the third of the time-out after which a small request is repeated."""
    both = [("client", mortal.scheme), (mortal.scheme, "client")]
    value = b"x" * {"redis": 1_000_000, "etcd": 750_000, "zookeeper": 290_000}[mortal.scheme]
    with coterie.connect(mortal.behind(proxy), timeout=12) as client:
        client.kv["small"] = b"1"
        with proxy.links(both, Link(rate=200_000)):
            before = proxy.carried
            client.kv["large"] = value
            assert client.kv["large"] == value
            # ZooKeeper stores a new value twice.
            assert proxy.carried - before < 3.5 * len(value)


def test_clients_go_on_with_a_server_that_has_lost_its_data(mortal: Server) -> None:
    with (
        coterie.connect(mortal.url, timeout=30) as one,
        coterie.connect(mortal.url, timeout=30) as other,
        ThreadPoolExecutor(2) as threads,
    ):
        for number in range(50):
            one.kv["a"] = b"%d" % number
            other.kv["b"] = b"%d" % number
        with other.lock("used"):  # some backends use its lease again
            pass
        held = one.lock("job", ttl=15)
        held.acquire()
        waiting = threads.submit(other.lock("job").acquire, timeout=120)
        seen = threads.submit(next, other.watch("a"))
        time.sleep(1)
        mortal.lose_data()
        assert one.kv.get("a") is None
        one.kv["a"] = b"new"
        assert other.kv["a"] == b"new"
        assert waiting.result()
        assert held.lost.wait(60)
        assert one.lock("used").acquire(blocking=False)
        with pytest.raises(coterie.StoppedError, match="lost data"):
            seen.result()


@pytest.mark.parametrize("kind", ["redis", "zookeeper"])
@pytest.mark.parametrize("has_read", [False, True])
def test_a_watch_raises_although_new_changes_have_reused_the_lost_revisions(
    servers: Callable[[str], Server], kind: str, has_read: bool
) -> None:
    server = servers(kind)
    server.clear()
    with coterie.connect(server.url, timeout=30) as client:
        client.kv["a"] = b"old"
        with client.watch("a") as watch:
            if has_read:
                client.kv["a"] = b"seen"
                next(watch)
            server.clear()
            for number in range(5):
                client.kv["a"] = b"%d" % number
            with pytest.raises(coterie.StoppedError, match="lost data"):
                next(watch)


def test_an_observer_of_an_election_continues_after_an_outage(mortal: Server) -> None:
    with (
        coterie.connect(mortal.url, timeout=1) as one,
        coterie.connect(mortal.url, timeout=30) as other,
        ThreadPoolExecutor(1) as thread,
    ):
        election = other.election("primary", ttl=60)
        election.campaign("here", timeout=30)
        leaders = one.election("primary").observe()
        assert next(leaders).value == b"here"  # type: ignore[union-attr]
        later = thread.submit(next, leaders)
        mortal.pause()
        time.sleep(8)
        mortal.resume()
        election.resign()
        assert later.result() is None


def test_silent_connections_are_replaced(mortal: Server, proxy: Any) -> None:
    """As when a firewall forgets a connection, or a server loses power."""
    with (
        coterie.connect(mortal.url, timeout=30) as near,
        coterie.connect(mortal.behind(proxy), timeout=12) as far,
        ThreadPoolExecutor(2) as threads,
    ):
        kept, held = far.lock("kept", ttl=20), near.lock("job", ttl=60)
        assert kept.acquire(timeout=30)
        assert held.acquire(timeout=30)
        watch = far.watch("a")
        waiting, seen = threads.submit(far.lock("job").acquire, timeout=60), threads.submit(next, watch)
        time.sleep(2)
        assert proxy.silence() > 0
        held.release()
        near.kv.put("a", "1")
        assert far.kv.get("a") == b"1"
        assert waiting.result()
        assert seen.result().value == b"1"
        assert not kept.lost.wait(20)


def test_a_handshake_without_an_answer_is_repeated_whatever_the_ttl(mortal: Server, proxy: Any) -> None:
    """A ZooKeeper server that is starting may accept a connection, and never answer on it."""
    with coterie.connect(mortal.behind(proxy), timeout=30) as client:
        lock = client.lock("job", ttl=600)
        assert lock.acquire(timeout=30)
        mortal.pause()
        proxy.reset(lambda _source, _target: True)
        time.sleep(1)  # so that the request is not sent on the old connection
        with ThreadPoolExecutor(1) as thread:
            released = thread.submit(lock.release)
            eventually(proxy.silence, "the client does not connect again")
            mortal.resume()
            released.result()
        assert client.lock("job").acquire(timeout=30)


def test_zookeeper_may_take_seconds_for_a_handshake(servers, proxy: Any) -> None:
    url = servers("zookeeper").behind(proxy)
    with coterie.connect(url, timeout=60) as client:
        lock = client.lock("slow", ttl=600)
        assert lock.acquire(timeout=30)
        # The delay applies to the connection and to the answer, so a handshake takes 2.2 to 6.6 seconds.
        with proxy.links([("zookeeper", "client")], Link(delay=2.2)):
            proxy.reset(lambda _source, _target: True)
            lock.release()
        assert client.lock("slow").acquire(timeout=30)


def test_waiters_outlast_a_paused_server_with_few_threads(mortal: Server) -> None:
    with coterie.connect(mortal.url, timeout=1) as one, coterie.connect(mortal.url, timeout=30) as other:
        held = other.lock("job", ttl=600)
        held.acquire()
        with ThreadPoolExecutor(1) as thread:
            waiting = thread.submit(one.lock("job").acquire, timeout=90)
            time.sleep(1)
            before = threading.active_count()
            mortal.pause()
            time.sleep(6)
            assert threading.active_count() < before + 5
            mortal.resume()
            time.sleep(1)
            held.release()
            assert waiting.result()


@pytest.mark.ci
def test_the_lock_of_a_forgotten_client_stays_held(mortal: Server) -> None:
    with coterie.connect(mortal.url, timeout=30) as other:
        client = coterie.connect(mortal.url, timeout=30)
        assert client.lock("job", ttl=2).acquire()
        forgotten = weakref.ref(client._core)
        del client
        gc.collect()
        assert not other.lock("job").acquire(timeout=4)
        forgotten().close()
        assert other.lock("job").acquire(timeout=20)


def test_the_log_says_that_a_server_is_missing(
    any_port: Callable[[], int], caplog: pytest.LogCaptureFixture
) -> None:
    for scheme in ("redis", "etcd", "zookeeper"):
        caplog.clear()
        with coterie.connect(f"{scheme}://127.0.0.1:{any_port()}", timeout=5) as client:
            assert not client.lock("job").acquire(timeout=4)
        assert any("no server answers at 127.0.0.1" in message for message in caplog.messages), scheme


@pytest.mark.parametrize("scheme", ["redis", "etcd", "zookeeper"])
def test_a_change_that_was_never_sent_has_not_happened(scheme: str) -> None:
    """A full backlog stands for a server that does not let the client connect."""
    with socket.socket() as full, contextlib.ExitStack() as waiting:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        for _ in range(4):
            one = waiting.enter_context(socket.socket())
            one.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                one.connect(full.getsockname())
        client = coterie.connect(f"{scheme}://127.0.0.1:{full.getsockname()[1]}", timeout=1)
        with pytest.raises(coterie.UnavailableError):
            client.kv.put("a", "1")
        begun = time.monotonic()
        client.close()
        assert time.monotonic() - begun < 5


class TestRedis:
    @pytest.fixture
    def server(self, servers: Callable[[str], Server]) -> Server:
        server = servers("redis")
        server.clear()
        return server

    def settings(self, server: Server, **settings: Any) -> redis.Redis:
        client = redis.Redis.from_url(server.url)
        for name, value in settings.items():
            client.config_set(name.replace("_", "-"), value)
        return client

    def test_a_busy_server_is_retried_and_a_full_one_raises(self, server: Server) -> None:
        client = self.settings(server, busy_reply_threshold=100)
        slow = "local t = redis.call('TIME')[1] + 2; while redis.call('TIME')[1] + 0 < t do end"
        with coterie.connect(server.url, timeout=20) as ours, ThreadPoolExecutor(1) as thread:
            ours.kv["a"] = b"1"
            thread.submit(client.eval, slow, 0)
            time.sleep(0.5)
            assert ours.kv["a"] == b"1"
            self.settings(server, maxmemory=1)
            try:
                with pytest.raises(coterie.QuotaError):
                    ours.kv["a"] = b"2"
                # A deletion works, also one that is sent again after a lost answer.
                keys, delete = redis_keys._KEYS, [redis_keys.HISTORY_BYTES, 0, 1, "delete", "a", "", 0]
                assert ours._core.run(redis_keys._COMMIT, 30, keys, ["again", 1, *delete])[1] == [1]
            finally:
                self.settings(server, maxmemory=0)

    def test_a_late_copy_of_a_repeated_change_does_nothing(self, server: Server) -> None:
        """The first copy was on its way so long that the client has sent the change again."""
        put = [redis_keys.HISTORY_BYTES, 0, 1, "put", "a", "old", 0]
        with coterie.connect(server.url, timeout=30) as client:
            core, seen = client._core, client.kv.put("a", "older")
            keys = [b"coterie:" + name for name in (b"names", b"keys", b"revision", b"changes", b"written")]
            again = core.run(redis_keys._COMMIT, 30, keys, ["id", seen, *put])
            assert core.run(redis_keys._COMMIT, 30, keys, ["id", seen, *put]) == again
            client.kv["a"] = b"new"
            with pytest.raises(coterie.RequestError, match="LATE"):
                core.run(redis_keys._COMMIT, 30, keys, ["id", "", *put])
            assert client.kv["a"] == b"new"

    def test_history_is_bounded_by_size_and_many_keys_are_deleted_in_pieces(self, server: Server) -> None:
        client = self.settings(server)
        with coterie.connect(server.url, timeout=60) as ours:
            first = ours.kv.put("first", "")
            for number in range(130):
                ours.kv.put(f"large/{number}", b"x" * 1_000_000)
            assert client.memory_usage("coterie:changes") < 150_000_000
            with pytest.raises(coterie.CompactedError):
                next(ours.watch(start_revision=first))
            assert ours.kv.delete(prefix="large/") == 130
            ours.kv.put_many((f"small/{number}", "") for number in range(2500))
            assert ours.kv.delete(prefix="small/") == 2500
            assert len(ours.kv) == 1


class TestEtcd:
    def test_an_orderly_restart_only_delays_requests(
        self, tmp_path: Path, kind_of: Callable[[str], Any]
    ) -> None:
        """A member that ends by SIGTERM cancels requests."""
        with kind_of("etcd")(tmp_path) as server, ThreadPoolExecutor(8) as threads:
            ended = threading.Event()

            def work(number: int) -> int:
                count = 0
                with coterie.connect(server.url, timeout=30) as client:
                    while not ended.is_set():
                        with contextlib.suppress(coterie.UnknownOutcomeError):
                            client.kv.put(f"{number}", "")
                        client.kv.get("0")
                        count += 1
                return count

            working = [threads.submit(work, number) for number in range(8)]
            try:
                for _ in range(6):
                    time.sleep(1)
                    server.end()
                    server.start()
            finally:
                ended.set()
            assert all(each.result() for each in working)

    @pytest.fixture
    def server(self, servers: Callable[[str], Server]) -> Server:
        server = servers("etcd")
        server.clear()
        return server

    def test_a_user_needs_permission_only_for_the_keys_in_use(self, tmp_path: Path, kind_of: Any) -> None:
        with kind_of("etcd")(tmp_path) as server:
            allowed = {"permType": "READWRITE", "key": "Ym9iLw==", "range_end": "Ym9iMA=="}  # bob/ to bob0
            for path, question in (
                ("user/add", {"name": "root", "password": "pw"}),
                ("role/add", {"name": "root"}),
                ("user/grant", {"user": "root", "role": "root"}),
                ("user/add", {"name": "bob", "password": "pw"}),
                ("role/add", {"name": "some"}),
                ("role/grant", {"name": "some", "perm": allowed}),
                ("user/grant", {"user": "bob", "role": "some"}),
                ("enable", {}),
            ):
                assert "error" not in server.ask(f"auth/{path}", question)
            with coterie.connect(server.url.replace("//", "//bob:pw@"), timeout=30) as client:
                client.kv["bob/1"] = b"1"
                with client.watch("bob/") as watch:
                    client.kv["bob/1"] = b"2"
                    assert next(watch).value == b"2"
                with pytest.raises(coterie.AuthError):
                    client.kv["alice/1"] = b"1"
                with pytest.raises(coterie.AuthError), client.watch("alice/") as watch:
                    next(watch)

    def test_a_lease_is_used_again_only_for_the_same_ttl(self, server: Server) -> None:
        program = (
            f"import coterie, time; client = coterie.connect({server.url!r}, timeout=30)\n"
            "with client.lock('long', ttl=60): pass\n"
            "client.lock('short', ttl=2).acquire(); print(flush=True); time.sleep(60)"
        )
        with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            process.stdout.readline()
            process.kill()
        with coterie.connect(server.url, timeout=30) as client:
            assert client.lock("short").acquire(timeout=20)

    def test_the_shortest_ttl_is_two_seconds(self, server: Server) -> None:
        with coterie.connect(server.url, timeout=30) as client, client.lock("job", ttl=0.5) as lock:
            lease = int(lock.key.removeprefix(b"job/"), 16)
            assert server.ask("lease/timetolive", {"ID": lease})["grantedTTL"] == "2"

    def test_compaction_ends_neither_a_wait_nor_a_watch_that_missed_nothing(self, server: Server) -> None:
        with (
            coterie.connect(server.url, timeout=30) as one,
            coterie.connect(server.url, timeout=30) as other,
            ThreadPoolExecutor(2) as threads,
        ):
            held = one.lock("job", ttl=600)
            held.acquire()
            seen = threads.submit(next, other.watch("quiet/"))
            waiting = threads.submit(other.lock("job").acquire)
            time.sleep(1)
            for _ in range(5):
                revision = one.kv.put("other", "")
            one.compact(revision)
            time.sleep(3)
            server.cut()
            one.kv.put("quiet/a", "1")
            assert seen.result().value == b"1"
            held.release()
            assert waiting.result()

    def test_values_are_sent_in_pieces_and_one_that_is_too_large_is_refused(self, server: Server) -> None:
        with coterie.connect(server.url, timeout=30) as client:
            client.kv.put_many({f"a/{number}": b"x" * 20_000 for number in range(128)})
            assert client.kv.count("a/") == 128
            for size in (3_000_000, 20_000_000):
                with pytest.raises(coterie.RequestError, match="large"):
                    client.kv.put("b", b"x" * size)


class TestZookeeper:
    def test_the_servers_limit_the_longest_ttl(self, server: Server) -> None:
        with (
            coterie.connect(server.url, timeout=30) as client,
            client.lock("month", ttl=3e7, timeout=30) as lock,
        ):
            assert not lock.lost.is_set()

    @pytest.fixture
    def server(self, servers: Callable[[str], Server]) -> Server:
        return servers("zookeeper")

    @pytest.mark.timeout(400)  # three Java processes start
    def test_reads_see_what_another_server_has_acknowledged(self, ensemble: list[Server], proxy: Any) -> None:
        _, leader, follower = ensemble
        with (
            coterie.connect(leader.url, timeout=30) as one,
            coterie.connect(follower.url, timeout=30) as other,
        ):
            one.kv["colour"] = b"old"
            fences = [coterie.Fence(client.kv, "fence") for client in (one, other)]
            assert all(fence.admits(33) for fence in fences)
            with proxy.links([("leader", "client")], Link(delay=0.5)):
                one.kv["colour"] = b"new"
                assert other.kv["colour"] == b"new"
                assert fences[0].admits(34)
                assert not fences[1].admits(33)

    def test_many_keys_are_set_and_deleted_in_pieces(self, server: Server) -> None:
        with coterie.connect(server.url, timeout=60) as client:
            client.kv.put_many({f"a/{number}": b"x" * 10_000 for number in range(128)})
            assert client.kv.delete(prefix="a/") == 128

    def test_concurrent_writers_take_turns_and_leave_no_waiter_behind(self, server: Server) -> None:
        with contextlib.ExitStack() as stack, ThreadPoolExecutor(8) as threads:
            clients = [stack.enter_context(coterie.connect(server.url, timeout=90)) for _ in range(8)]

            def write(number: int) -> list[int]:
                return [clients[number].kv.put(f"turns/{number}", "") for _ in range(4)]

            revisions = [revision for each in threads.map(write, range(8)) for revision in each]
            assert len(set(revisions)) == 32
            core = clients[0]._core
            assert core.waiters(core._queue_of(b"\0changes", elects=False), 30) == []

    def test_a_change_takes_effect_though_its_turn_has_ended_with_its_session(self, server: Server) -> None:
        with coterie.connect(server.url, timeout=60) as client:
            client.kv["a"] = b"1"
            core = client._core
            with core._turn(30) as turn:
                assert core.free(turn.key.decode(), core.session(), 30)
                put = Transaction([], [("put", "a", "2")], [], now() + 30)
                core._commit_batch([put], now() + 30, turn)
            assert put.answer.result(0)[0]
            assert client.kv["a"] == b"2"

    def test_the_directory_of_the_address_is_created(self, server: Server) -> None:
        with (
            coterie.connect(f"{server.url}/teams/blue", timeout=30) as blue,
            coterie.connect(f"{server.url}/teams/red", timeout=30) as red,
        ):
            blue.kv["a"] = b"1"
            with blue.lock("job"), red.lock("job"):
                assert red.kv.get("a") is None

    def test_a_quiet_watch_leaves_nothing_behind(self, server: Server) -> None:
        with coterie.connect(server.url, timeout=30) as client, ThreadPoolExecutor(1) as thread:
            client.kv["quiet"] = b"1"
            with client.watch("quiet") as watch:
                waiting = thread.submit(next, watch)
                time.sleep(4)
                watchers = client._core.session().client._data_watchers
                assert {path: len(functions) for path, functions in watchers.items()} == {
                    "/coterie/revision": 1
                }
                client.kv["quiet"] = b"2"
                assert waiting.result().value == b"2"
