"""The behaviour that clients promise, tested with every engine."""

from __future__ import annotations

import ctypes
import gc
import os
import pickle
import signal
import subprocess
import sys
import textwrap
import threading
import time
import uuid
from collections.abc import Callable, Iterator, MutableMapping
from datetime import timedelta
from typing import Any

import pytest
from programs import read_program, run_python
from waiting import TIMEOUT, eventually, refusing_address

import coterie
from coterie._cluster.connect.urls import open_core
from coterie.client import Client, Entry, MemberInfo

Connect = Callable[[], Client]
Engine = Any  # the class is in conftest.py, which tests cannot import


@pytest.fixture
def prefix() -> str:
    """A prefix for keys and names that no other test uses."""
    return f"test-{uuid.uuid4()}/"


@pytest.fixture
def connect(engine: Engine) -> Iterator[Connect]:
    """A function that connects clients to one cluster, and closes them when the test ends."""
    clients: list[Client] = []

    def connect() -> Client:
        clients.append(coterie.connect(engine.url, timeout=TIMEOUT, **engine.settings))
        return clients[-1]

    connect()  # a cluster in memory lives as long as a client is connected to it
    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def client(connect: Connect) -> Client:
    return connect()


# ── Keys and values ─────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_a_key_outlives_its_client_until_its_ttl_is_over(cluster: coterie.Cluster, prefix: str) -> None:
    with cluster.connect(timeout=TIMEOUT) as client, client.watch(prefix) as watch:
        with cluster.connect(timeout=TIMEOUT) as writer:
            writer.kv.put(prefix + "long", "1", ttl=600)
            writer.kv.put(prefix + "kept", "1", ttl=2)
            writer.kv.put(prefix + "kept", "2")
            began = time.monotonic()
            writer.kv.put(prefix + "code", "1", ttl=2)
        assert next(event.key for event in watch if event.kind == "delete") == f"{prefix}code".encode()
        assert time.monotonic() - began >= 2
        assert [entry.value for entry in client.kv.range(prefix)] == [b"2", b"1"]


@pytest.mark.slow
def test_in_format_7_a_key_that_is_written_again_or_deleted_leaves_no_lease_behind(tmp_path) -> None:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, format_version=7) as client:
        for number in range(20):
            for key in ("refreshed", "kept", "deleted"):
                client.kv.put(key, str(number), ttl=6000 + number)
        client.kv["kept"] = "for good"
        del client.kv["deleted"]
        eventually(lambda: client.status().leases == 1)
        assert dict(client.kv) == {b"kept": b"for good", b"refreshed": b"19"}


def test_an_ordinary_lease_outlives_its_keys() -> None:
    with coterie.connect("memory:") as client, client.lease(600) as lease:
        lease.put("code", "1")
        client.kv.put("code", "2", ttl=600)
        del client.kv["code"]
        eventually(lambda: client.status().leases == 1)
        lease.put("code", "3")


def test_a_refused_key_leaves_no_lease_and_a_short_ttl_is_no_error() -> None:
    with coterie.connect("memory:") as client:
        for value, error in ((bytes(2 << 20), coterie.RequestError), (None, TypeError)):
            with pytest.raises(error):
                client.kv.put("code", value, ttl=600)  # type: ignore[arg-type]
        assert client.status().leases == 0
        for _ in range(50):
            client.kv.put("code", "1", ttl=0.001)


def test_a_ttl_may_be_a_timedelta() -> None:
    with coterie.connect("memory:") as client:
        client.kv.put("long", "1", ttl=timedelta(days=1))
        client.kv.put("short", "1", ttl=timedelta(milliseconds=1))
        eventually(lambda: list(client.kv) == [b"long"])


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), 1e10, "soon", True, timedelta()])
def test_a_wrong_ttl_sets_no_key(ttl: Any) -> None:
    with coterie.connect("memory:") as client:
        with pytest.raises(coterie.ConfigError, match="ttl is"):
            client.kv.put("code", "1", ttl=ttl)
        assert "code" not in client.kv


def test_keys_and_values_are_a_mapping() -> None:
    with coterie.connect("memory:") as client:
        kv = client.kv
        kv.update({"a": "1", "b": "2"}, c="3")
        assert isinstance(kv, MutableMapping)
        assert dict(kv) == {b"a": b"1", b"b": b"2", b"c": b"3"} == dict(kv.items())
        assert list(kv.keys()) == [b"a", b"b", b"c"]
        assert kv.values() == [b"1", b"2", b"3"]
        assert (kv.get("a", b"0"), kv.get("z", b"0"), kv.get("z")) == (b"1", b"0", None)
        assert (kv.setdefault("a", "9"), kv.setdefault("d", "4")) == (b"1", b"4")
        assert (kv.pop("a"), kv.pop("a", None), kv.popitem()) == (b"1", None, (b"b", b"2"))
        with pytest.raises(KeyError, match="a"):
            kv.pop("a")
        kv.clear()
        assert not len(kv)
        with pytest.raises(KeyError, match="no key"):
            kv.popitem()


@pytest.mark.slow
def test_greenlets_go_on_while_one_waits() -> None:
    program = read_program(__file__, "wait_in_greenlets.py")
    done = run_python("-c", program)
    assert (done.stdout, done.stderr) == ("True\n", "")


def test_one_client_reads_the_writes_of_another(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    first = one.kv.put(prefix + "k", "grün")
    assert other.kv.get(prefix + "k") == "grün".encode()
    assert other.kv.put((prefix + "k").encode(), b"\x00\xff") > first
    assert one.kv.get(prefix + "k") == b"\x00\xff"
    assert one.kv.get(prefix + "nothing") is None


@pytest.mark.slow
@pytest.mark.parametrize("value", [b"abc", "abc", bytearray(b"abc"), memoryview(b"abc")])
def test_values_are_bytes_of_any_kind(client: Client, prefix: str, value: bytes) -> None:
    client.kv.put(prefix, value)
    assert client.kv.get(prefix) == b"abc"


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [1, None, ["a"], 1.5])
def test_an_invalid_key_or_value_is_refused_before_anything_is_sent(
    client: Client, prefix: str, wrong: object
) -> None:
    with pytest.raises(TypeError, match="must be"):
        client.kv.put(wrong, "v")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be"):
        client.kv.put(prefix, wrong)  # type: ignore[arg-type]
    assert client.kv.get(prefix) is None


def test_an_empty_key_is_refused(client: Client) -> None:
    with pytest.raises(coterie.RequestError, match="must not be empty"):
        client.kv.put("", "v")


def test_an_entry_can_be_read_now_and_at_an_earlier_revision(client: Client, prefix: str) -> None:
    first = client.kv.put(prefix, "1")
    second = client.kv.put(prefix, "2")
    assert client.kv.entry(prefix) == Entry(prefix.encode(), b"2", first, second, 2, 0)
    assert client.kv.entry(prefix, revision=first) == Entry(prefix.encode(), b"1", first, first, 1, 0)
    assert client.kv.delete(prefix) == 1
    assert client.kv.delete(prefix) == 0
    assert client.kv.entry(prefix) is None
    third = client.kv.put(prefix, "3")
    assert client.kv.entry(prefix) == Entry(prefix.encode(), b"3", third, third, 1, 0)


def test_a_range_is_in_order_and_bounded_as_asked(client: Client, prefix: str) -> None:
    for n in (3, 1, 4, 0, 2):
        client.kv.put(f"{prefix}{n}", f"v{n}")
    client.kv.put(prefix[:-1] + "0", "not below")

    def names(**arguments: object) -> str:
        return "".join(entry.key.decode()[-1] for entry in client.kv.range(**arguments))  # type: ignore[arg-type]

    assert names(prefix=prefix) == "01234"
    assert names(prefix=prefix, descending=True) == "43210"
    assert names(prefix=prefix, limit=2) == "01"
    assert names(prefix=prefix, limit=2, descending=True) == "43"
    assert names(prefix=prefix, limit=0) == ""
    assert names(start=prefix + "1", end=prefix + "3") == "12"
    assert [entry.value for entry in client.kv.range(prefix, keys_only=True)] == [b""] * 5
    assert client.kv.count(prefix) == 5
    assert client.kv.delete(prefix, prefix=True) == 5
    assert client.kv.range(prefix) == []


def test_a_range_has_its_prefix_and_lies_between_its_ends(client: Client, prefix: str) -> None:
    client.kv.put_many({f"{prefix}{name}": name for name in ("a", "b", "b1", "b2", "c")})

    def keys_in(**ends: str | bytes) -> list[bytes]:
        return [entry.value for entry in client.kv.range(f"{prefix}b", **ends)]  # type: ignore[arg-type]

    assert keys_in(start=f"{prefix}a") == keys_in(end=f"{prefix}z") == [b"b", b"b1", b"b2"]
    assert keys_in(start=f"{prefix}b1") == [b"b1", b"b2"]
    assert keys_in(start=f"{prefix}b1".encode(), end=f"{prefix}b2") == [b"b1"]
    assert keys_in(start=f"{prefix}c") == keys_in(end=f"{prefix}b") == []


def test_a_watch_from_revision_0_sees_the_whole_history() -> None:
    with coterie.connect("memory:") as client:
        client.kv["color"] = "red"
        assert [event.value for event in client.watch("", 0).next_batch(TIMEOUT)] == [b"red"]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, 1, 0])
def test_a_watch_continues_from_a_range_after_a_compaction(
    client: Client, prefix: str, limit: int | None
) -> None:
    client.kv.put_many({f"{prefix}{n}": "old" for n in range(3)})
    client.kv.put(prefix[:-1] + "0", "elsewhere")
    client.compact(client.status().revision)
    entries = client.kv.range(prefix, limit=limit)
    assert entries.revision == client.status().revision
    with client.watch(prefix, entries.revision + 1) as watch:
        client.kv.put(prefix, "new")
        assert next(watch).value == b"new"


@pytest.mark.slow
def test_a_range_larger_than_one_answer_is_read_completely_at_one_revision(
    client: Client, prefix: str
) -> None:
    client.kv.put_many({f"{prefix}{n:03}": bytes([n % 256]) * 100_000 for n in range(100)})
    for descending in (False, True):
        entries = client.kv.range(prefix, descending=descending)
        assert [int(entry.key[-3:]) for entry in entries] == sorted(range(100), reverse=descending)
        assert all(entry.value == bytes([int(entry.key[-3:])]) * 100_000 for entry in entries)
    assert [int(entry.key[-3:]) for entry in client.kv.range(prefix, limit=90)] == list(range(90))


def test_the_store_is_a_mapping(client: Client, prefix: str) -> None:
    kv = client.kv
    kv[prefix] = "v"
    assert kv[prefix] == b"v"
    assert prefix in kv
    assert prefix.encode() in list(kv)
    assert len(kv) >= 1
    del kv[prefix]
    assert prefix not in kv
    with pytest.raises(KeyError, match=prefix):
        kv[prefix]
    with pytest.raises(KeyError, match=prefix):
        del kv[prefix]
    assert bool(kv)


def test_compare_and_swap_sets_a_key_only_if_it_is_as_expected(client: Client, prefix: str) -> None:
    swap = client.kv.compare_and_swap
    assert not swap(prefix, "old", "new")
    assert swap(prefix, None, "1")
    assert not swap(prefix, None, "2")
    assert swap(prefix, "1", "2")
    seen = client.kv.entry(prefix)
    client.kv.put(prefix, "3")
    client.kv.put(prefix, "2")
    assert not swap(prefix, seen, "4"), "it was set since, though to what it was before"
    assert swap(prefix, client.kv.entry(prefix), None)
    assert client.kv.get(prefix) is None


@pytest.mark.slow
def test_threads_that_swap_lose_no_update(client: Client, prefix: str) -> None:
    client.kv.put(prefix, "0")

    def count() -> None:
        for _ in range(25):
            while True:
                entry = client.kv.entry(prefix)
                assert entry is not None
                if client.kv.compare_and_swap(prefix, entry, str(int(entry.value) + 1)):
                    break

    in_threads(4, count)
    assert client.kv.get(prefix) == b"100"


@pytest.mark.slow
def test_put_many_puts_all_and_takes_any_pairs(client: Client, prefix: str) -> None:
    last = client.kv.put_many({f"{prefix}{n}": str(n) for n in range(5000)})
    assert client.kv.count(prefix) == 5000
    assert max(entry.mod_revision for entry in client.kv.range(prefix)) == last
    assert client.kv.put_many((prefix + key, "v") for key in "ab") == last + 2
    assert client.kv.put_many({}) == 0
    with pytest.raises(coterie.RequestError):
        client.kv.put_many({"": "v"})


def test_a_reused_buffer_is_stored_as_it_was_when_given(client: Client, prefix: str) -> None:
    buffer, transaction = bytearray(1), client.kv.transaction()

    def pairs():
        for buffer[0] in b"ab":
            transaction.put(f"{prefix}step {buffer[0]}", memoryview(buffer))
            yield f"{prefix}item {buffer[0]}", buffer

    client.kv.put_many(pairs())
    transaction.commit()
    assert [entry.value for entry in client.kv.range(prefix)] == [b"a", b"b"] * 2


# ── Transactions ────────────────────────────────────────────────────────────────────────────────────────────────────


def test_a_transaction_does_all_or_nothing_in_one_revision(client: Client, prefix: str) -> None:
    a, b, c = prefix + "a", prefix + "b", prefix + "c"
    client.kv.put(a, "1")
    move = client.kv.transaction().require(a, value="1").delete(a).put(b, "1").get(b).get(c)
    move.otherwise.get(b).put(c, "2")
    moved = move.commit()
    assert moved.succeeded
    assert moved
    assert moved.results[:2] == [1, None]
    entry = client.kv.entry(b)
    assert moved.results[2:] == [entry, None]
    assert entry is not None
    assert entry.mod_revision == moved.revision
    again = move.commit()
    assert not again
    assert again.results == [entry, None]
    assert client.kv.get(c) == b"2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        ({"exists": True}, True),
        ({"exists": False}, False),
        ({"value": "v"}, True),
        ({"value": "v", "comparison": "!="}, False),
        ({"value": "w", "comparison": "<"}, True),
        ({"version": 2}, True),
        ({"version": 2, "comparison": ">"}, False),
        ({"mod_revision": 0, "comparison": ">"}, True),
        ({"create_revision": 0}, False),
    ],
)
def test_each_kind_of_condition_is_checked(
    client: Client, prefix: str, condition: dict[str, object], holds: bool
) -> None:
    client.kv.put(prefix, "u")
    client.kv.put(prefix, "v")
    transaction = client.kv.transaction().require(prefix, **condition).put(prefix, "w")  # type: ignore[arg-type]
    assert transaction.commit().succeeded is holds


def test_an_invalid_transaction_changes_nothing(client: Client, prefix: str) -> None:
    with pytest.raises(coterie.RequestError, match="same key"):
        client.kv.transaction().put(prefix, "1").put(prefix, "2").commit()
    many = client.kv.transaction()
    for n in range(129):
        many.put(f"{prefix}{n}", "v")
    with pytest.raises(coterie.RequestError, match="128"):
        many.commit()
    assert client.kv.count(prefix) == 0
    for wrong in ({}, {"value": "v", "version": 1}, {"exists": True, "version": 1}):
        with pytest.raises(coterie.ConfigError):
            client.kv.transaction().require(prefix, **wrong)  # type: ignore[arg-type]


# ── Watches ─────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_a_watch_sees_all_changes_of_its_keys_and_no_others(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    with one.watch(prefix) as watch:
        for n in range(100):
            other.kv.put(f"{prefix}{n}", str(n))
            other.kv.put(f"x{prefix}{n}", str(n))
        other.kv.delete(prefix, prefix=True)
        events = [next(watch) for _ in range(200)]
    assert [event.value for event in events[:100]] == [str(n).encode() for n in range(100)]
    assert {event.kind for event in events[100:]} == {"delete"}
    assert {event.revision for event in events[100:]} == {events[-1].revision}
    assert list(watch) == [], "it is closed"


def test_a_watch_goes_on_where_another_one_stopped(client: Client, prefix: str) -> None:
    start = client.kv.put(prefix, "0")
    with client.watch(prefix, start) as watch:
        for n in range(1, 10):
            client.kv.put(prefix, str(n))
        seen = [next(watch).value for _ in range(4)]
        revision = watch.next_revision
    with client.watch(prefix, revision) as watch:
        seen += [next(watch).value for _ in range(6)]
    assert seen == [str(n).encode() for n in range(10)]


def test_a_watch_of_one_key_reports_the_previous_entry(client: Client, prefix: str) -> None:
    client.kv.put(prefix, "1")
    with client.watch(prefix, exact=True, previous=True) as watch:
        client.kv.put(prefix + "below", "v")
        client.kv.put(prefix, "2")
        event = next(watch)
    assert event.previous is not None
    assert (event.previous.value, event.value) == (b"1", b"2")


def test_all_calls_take_a_key_or_a_prefix_in_the_same_way(client: Client, prefix: str) -> None:
    client.kv.put_many({f"{prefix}{name}": name for name in "abcd"})
    with client.watch(key=f"{prefix}b") as watch:
        assert client.kv.delete(f"{prefix}a") == 1
        assert client.kv.transaction().delete(prefix=f"{prefix}b").commit().results == [1]
        assert next(watch).key == f"{prefix}b".encode()
    assert client.kv.delete(prefix=prefix) == 2
    with pytest.raises(coterie.ConfigError, match="pass key= or prefix="):
        client.kv.delete()
    with pytest.raises(coterie.ConfigError, match="not both"):
        client.kv.delete("a", prefix="b")
    with pytest.raises(coterie.ConfigError, match="not both"):
        client.watch("a", key="b")


def test_waiting_for_events_ends_in_time_and_by_closing(client: Client, prefix: str) -> None:
    watch = client.watch(prefix)
    assert watch.next_batch(timeout=0.05) == []
    revision = client.kv.put(prefix, "v")
    assert [event.revision for event in watch.next_batch(timeout=TIMEOUT)] == [revision]
    waiting = threading.Thread(target=list, args=[watch])
    waiting.start()
    time.sleep(0.05)
    watch.close()
    waiting.join(TIMEOUT)
    assert not waiting.is_alive()


def test_a_compacted_error_says_where_the_history_begins(client: Client, prefix: str) -> None:
    first = client.kv.put(prefix, "1")
    client.kv.put(prefix, "2")
    last = client.kv.put(prefix, "3")
    client.compact(last)
    for late in (
        lambda: next(client.watch(prefix, first)),
        lambda: client.kv.entry(prefix, revision=first),
        lambda: client.kv.range(prefix, revision=first),
        lambda: client.compact(first),
    ):
        with pytest.raises(coterie.CompactedError) as caught:
            late()
        assert caught.value.revision == last
    assert next(client.watch(prefix, last)).value == b"3"


# ── Locks ───────────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_a_lock_excludes_threads_and_clients_and_its_tokens_grow(connect: Connect, prefix: str) -> None:
    clients = [connect(), connect()]
    inside: list[int] = []
    tokens: list[int] = []

    def enter(which: int) -> None:
        for _ in range(20):
            with clients[which % 2].lock(prefix) as lock:
                inside.append(which)
                tokens.append(lock.token)
                time.sleep(0.0005)
                assert inside.pop() == which
                assert not inside

    in_threads(6, enter, numbered=True)
    assert len(tokens) == 120
    assert tokens == sorted(set(tokens))


@pytest.mark.slow
def test_a_lock_is_granted_in_the_order_of_requests(client: Client, prefix: str) -> None:
    order: list[int] = []
    first = client.lock(prefix)
    first.acquire()

    def wait(which: int) -> None:
        with client.lock(prefix):
            order.append(which)

    threads = []
    for which in range(10):
        threads.append(threading.Thread(target=wait, args=[which]))
        threads[-1].start()
        eventually(lambda: client.kv.count(f"\0queue/lock/{prefix}\0") == which + 2)  # noqa: B023 - it is called at once
    first.release()
    for thread in threads:
        thread.join(TIMEOUT)
    assert order == list(range(10))


def test_acquire_takes_the_arguments_of_a_threading_lock(client: Client, prefix: str) -> None:
    lock, other = client.lock(prefix), client.lock(prefix)
    assert lock.acquire()
    assert lock.locked()
    assert not other.acquire(blocking=False)
    began = time.monotonic()
    assert not other.acquire(timeout=0.1)
    assert 0.1 <= time.monotonic() - began < 30
    assert not other.locked()
    eventually(lambda: client.kv.count(f"\0queue/lock/{prefix}\0") == 1)
    lock.release()
    assert other.acquire(timeout=TIMEOUT)
    assert not lock.acquire(blocking=False, timeout=None)
    other.release()
    for wrong in (lambda: lock.acquire(blocking=False, timeout=1), lambda: lock.acquire(timeout=-2)):
        with pytest.raises(ValueError, match="timeout"):
            wrong()
    with pytest.raises(RuntimeError, match="unlocked"):
        lock.release()
    with pytest.raises(coterie.ConfigError, match="ttl"):
        client.lock(prefix, ttl=0)


def test_a_with_statement_raises_after_its_timeout(client: Client, prefix: str) -> None:
    in_vain = pytest.raises(coterie.LockTimeoutError, match=r"held by another for 0\.05 seconds")
    with client.lock(prefix), in_vain, client.lock(prefix, timeout=0.05):
        pytest.fail("it is another's")
    with client.lock(prefix, timeout=TIMEOUT):
        pass


@pytest.mark.slow
def test_a_lock_outlives_its_time_to_live_as_long_as_its_process_does(client: Client, prefix: str) -> None:
    with client.lock(prefix, ttl=1.5) as lock:
        assert not lock.lost.wait(2.0)
        assert not client.lock(prefix).acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.unsimulated
def test_holding_the_gil_loses_no_lock(client: Client, prefix: str) -> None:
    with client.lock(prefix, ttl=1.5) as lock:
        assert ctypes.PyDLL(None).sleep(2) == 0  # no other thread runs Python meanwhile
        assert not lock.lost.is_set()


@pytest.mark.slow
def test_a_lost_lock_raises_and_passes_to_the_next_waiter(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    lock = one.lock(prefix)
    lock.acquire()
    heard: list[bool] = []
    listening = threading.Thread(target=lambda: heard.append(lock.lost.wait(TIMEOUT)))
    listening.start()
    other._core.revoke(lock._acquired().lease, TIMEOUT)  # type: ignore[union-attr]
    listening.join(TIMEOUT)
    assert heard == [True]
    assert lock.lost.is_set()
    assert not lock.locked()
    later = other.lock(prefix)
    assert later.acquire(timeout=TIMEOUT)
    assert later.token > lock.token
    with pytest.raises(coterie.LockLostError, match="lost") as caught:
        lock.release()
    assert caught.value.token == lock.token
    assert not one.lock(prefix).acquire(blocking=False)


def test_an_error_of_the_block_takes_precedence_over_the_loss_of_its_lock(
    client: Client, prefix: str
) -> None:
    def fail() -> None:
        with client.lock(prefix) as lock:
            client.kv.delete(lock.key)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError) as caught:
        fail()
    assert "was lost" in str(caught.value.__notes__)


def test_names_of_keys_locks_and_elections_are_independent(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    one.kv.put(f"{prefix}/colour", "red")
    with one.lock(f"{prefix}/7", timeout=TIMEOUT), one.lock(prefix, timeout=TIMEOUT) as lock:
        assert one.election(prefix).leader() is None
        assert one.election(prefix).campaign("one", timeout=TIMEOUT)
        assert other.kv.delete(prefix, prefix=True) == 1
        assert not other.lock(prefix).acquire(blocking=False)
        assert other.kv.range(prefix) == []
        assert other.kv.entry(lock.key) is not None


@pytest.mark.slow
def test_a_holder_hears_that_an_operator_has_freed_its_lock(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    lock = one.lock(prefix, ttl=3)
    assert lock.acquire()
    assert other.kv.delete(lock.key) == 1
    assert other.lock(prefix).acquire(timeout=TIMEOUT)
    assert lock.lost.wait(TIMEOUT)
    with pytest.raises(coterie.LockLostError):
        lock.release()
    assert not one.lock(prefix).acquire(blocking=False)


def test_locks_of_a_client_that_is_gone_are_free_soon(connect: Connect, prefix: str) -> None:
    gone, other = connect(), connect()
    gone.lock(prefix, ttl=600).acquire()
    gone.close()
    assert other.lock(prefix).acquire(timeout=TIMEOUT)


def test_locks_and_transactions_cannot_be_sent_to_another_process(client: Client) -> None:
    for each in (
        client.members,
        client.lock("a"),
        client.election("a"),
        client.kv.transaction(),
    ):
        with pytest.raises(TypeError, match="in another process, connect again"):
            pickle.dumps(each)


@pytest.mark.slow
def test_rlock_is_reentrant_although_nobody_keeps_its_objects(client: Client, prefix: str) -> None:
    assert client.rlock(prefix).acquire()
    gc.collect()
    assert client.rlock(prefix).acquire(timeout=TIMEOUT)
    client.rlock(prefix).release()
    assert not client.lock(prefix).acquire(blocking=False)
    client.rlock(prefix).release()
    assert client.lock(prefix).acquire(blocking=False)
    assert not client._reentered


def test_rlock_is_reentrant_for_its_thread_alone(client: Client, prefix: str) -> None:
    outer, inner = client.rlock(prefix), client.rlock(prefix)
    with outer, inner, outer:
        assert outer.token == inner.token
        got: list[bool] = []
        in_threads(1, lambda: got.append(client.rlock(prefix).acquire(blocking=False)))
        assert got == [False]
        in_threads(1, lambda: got.append(raises_runtime_error(client.rlock(prefix).release)))
        assert got == [False, True]
    with pytest.raises(RuntimeError):
        outer.release()
    assert client.lock(prefix).acquire(timeout=TIMEOUT)


def test_a_fence_refuses_an_earlier_holder(client: Client, prefix: str) -> None:
    fence = coterie.Fence(client.kv, prefix)
    fence.check(7)
    fence.check(7)
    assert not coterie.Fence(client.kv, prefix).admits(6), "the token is kept for all"
    assert coterie.Fence(client.kv, prefix).admits(9)
    with pytest.raises(coterie.LockLostError) as caught:
        fence.check(8)
    assert caught.value.token == 8
    assert fence.latest == 9
    local = coterie.Fence()
    assert [local.admits(token) for token in (3, 2, 3, 4, 3)] == [True, False, True, True, False]
    with pytest.raises(TypeError):
        coterie.Fence(client.kv)


# ── Elections ───────────────────────────────────────────────────────────────────────────────────────────────────────


def test_an_election_has_one_leader_and_terms_grow(connect: Connect, prefix: str) -> None:
    one, other = connect().election(prefix), connect().election(prefix)
    assert one.leader() is None
    first = one.campaign("one")
    assert first is not None
    assert one.term == first
    assert other.campaign("other", timeout=0.05) is None
    leader = other.leader()
    assert leader is not None
    assert (leader.value, leader.term) == (b"one", first)
    terms: list[int | None] = []
    campaigning = threading.Thread(target=lambda: terms.append(other.campaign("other")))
    campaigning.start()
    one.resign()
    campaigning.join(TIMEOUT)
    assert terms[0] is not None
    assert terms[0] > first
    assert other.leader() == one.leader()
    with pytest.raises(RuntimeError, match="already"):
        other.campaign()
    with pytest.raises(RuntimeError, match="does not lead"):
        one.resign()


def test_observers_see_leaders_come_and_go(connect: Connect, prefix: str) -> None:
    one, other = connect().election(prefix), connect().election(prefix)
    observing = other.observe()
    assert next(observing) is None
    for value in ("a", "b"):
        term = one.campaign(value)
        leader = next(observing)
        assert leader is not None
        assert (leader.value.decode(), leader.term) == (value, term)
        one.resign()
        assert next(observing) is None


# ── The client as a whole ───────────────────────────────────────────────────────────────────────────────────────────


def test_status_and_members_say_who_leads(client: Client, prefix: str) -> None:
    client.kv.put(prefix, "v")
    leader = client.members.leader()
    assert leader is not None
    assert client.status().leader == leader.id
    assert leader in client.members.list()
    status = client.status()
    assert status.keys >= 1
    assert status.applied <= status.committed <= status.last
    assert not status.alarm


def test_a_closed_client_raises(connect: Connect, prefix: str) -> None:
    client = connect()
    waiting: list[BaseException] = []
    lock = connect().lock(prefix)
    lock.acquire()

    def wait() -> None:
        try:
            client.lock(prefix).acquire()
        except coterie.CoterieError as error:
            waiting.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    eventually(lambda: connect().kv.count(f"\0queue/lock/{prefix}\0") == 2)
    client.close()
    client.close()
    thread.join(TIMEOUT)
    assert [type(error) for error in waiting] == [coterie.StoppedError]
    with pytest.raises(coterie.StoppedError, match="closed"):
        client.kv.get(prefix)
    assert "closed" in repr(client)


def test_addresses_that_name_nothing_are_refused() -> None:
    for wrong in ("", "memory", "http://localhost", "nonsense:"):
        with pytest.raises(coterie.ConfigError, match="is not the address of a cluster"):
            coterie.connect(wrong)
    with pytest.raises(coterie.ConfigError, match="timeout"):
        coterie.connect("memory:", timeout=0)


def test_stores_in_memory_are_separate_unless_they_have_a_name() -> None:
    with coterie.connect("memory:") as one, coterie.connect("memory:") as other:
        one.kv.put("k", "v")
        assert other.kv.get("k") is None


@pytest.mark.slow
def test_ctrl_c_ends_waiting_and_leaves_the_queue() -> None:
    program = read_program(__file__, "interrupt_each_wait.py")
    assert run(program) == "done\n"


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_sigint_from_outside_reaches_a_blocked_acquire() -> None:
    program = read_program(__file__, "wait_for_sigint.py")
    process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    with process:
        assert process.stdout.readline() == "waiting\n"
        process.send_signal(signal.SIGINT)
        assert process.stdout.readline() == "interrupted\n"
        assert process.wait(TIMEOUT) == 0


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="nothing forks here")
@pytest.mark.unix("fork")
def test_a_forked_child_of_a_client_in_memory_is_told_to_connect_anew_and_harms_nobody() -> None:
    program = read_program(__file__, "fork_client_in_memory.py")
    assert run(program) == "done\n"


def test_the_interpreter_exits_although_clients_are_open() -> None:
    program = """
        import threading
        import coterie

        client = coterie.connect("memory:")
        client.lock("door").acquire()
        threading.Thread(target=client.lock("door").acquire, daemon=True).start()
        threading.Thread(target=list, args=[client.watch("k")], daemon=True).start()
        print("done")
    """
    assert run(program) == "done\n"


def run(program: str) -> str:
    done = run_python("-W", "ignore", "-c", textwrap.dedent(program))
    assert done.returncode == 0, done.stderr
    return done.stdout


def raises_runtime_error(call: Callable[[], object]) -> bool:
    try:
        call()
    except RuntimeError:
        return True
    return False


def in_threads(count: int, work: Callable[..., object], *, numbered: bool = False) -> None:
    """Run `work` in `count` threads, and raise the first exception that they raised."""
    failures: list[BaseException] = []

    def run(*which: int) -> None:
        try:
            work(*which)
        except BaseException as failure:
            failures.append(failure)

    threads = [threading.Thread(target=run, args=[n] if numbered else []) for n in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    for failure in failures:
        raise failure


def test_a_client_does_not_show_the_password_of_its_address() -> None:
    with refusing_address() as address, coterie.connect(f"etcd://user:secret@{address}") as client:
        assert repr(client) == f"Client('etcd://***@{address}')"


def test_a_client_that_reaches_one_member_transfers_and_names_the_leader_for_changes() -> None:
    def forwarded(member: MemberInfo) -> Client:
        url = f"coterie://{member.address}"
        # It stays with its member, as a client does that cannot reach the others.
        return Client(url, open_core(url, 60, None, secret=cluster.secret, stays=True), 60)

    with coterie.Cluster(2) as cluster, cluster.connect(timeout=60) as client:
        client.kv["color"] = "red"
        follower, leader = sorted(client.members, key=lambda member: member.leads)
        with forwarded(follower) as distant:
            distant.kv.get("color")
            with pytest.raises(coterie.NotLeaderError, match=f"forward it to {leader.name}"):
                distant.members.demote(follower, timeout=0.5)
            distant.members.transfer(follower)
            assert distant.members.leader() == follower._replace(leads=True)
            distant.members.transfer(leader)
        eventually(lambda: client.members.leader() == leader)
