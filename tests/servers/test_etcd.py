"""On etcd, locks are stored among the user's keys, and keys expire late. Neither shows."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator

import pytest

import coterie
from coterie._cluster.backends.etcd.keys import EtcdKeys
from coterie._cluster.backends.etcd.server import EtcdServer, text_of
from coterie.client import Client
from support.waiting import eventually

pytestmark = pytest.mark.parametrize("server", ["etcd"], indirect=True)


@pytest.fixture
def client(server) -> Iterator[Client]:
    server.clear()
    with coterie.connect(server.url, timeout=30) as client:
        yield client


@pytest.fixture
def received(monkeypatch) -> list[int]:
    """The size of each response of etcd."""
    sizes = []
    answer = EtcdServer.answer

    def measured(self, status, data, question):
        sizes.append(len(data))
        return answer(self, status, data, question)

    monkeypatch.setattr(EtcdServer, "answer", measured)
    return sizes


def ask(server, path: str, question: dict) -> dict:
    """Send a request to etcd's own interface."""
    connection = EtcdServer(server.url, 30, None)
    try:
        return connection.request(path, question, 30)
    finally:
        connection.close()


def test_a_lock_does_not_download_the_keys_under_its_name(client, received):
    client.kv.put_many((f"users/{number}", b"x" * 1000) for number in range(2000))
    received.clear()
    with client.lock("users"):
        assert not client.lock("users").acquire(blocking=False)
    assert sum(received) < 50_000


@pytest.mark.parametrize("ttl", [None, 600])
def test_a_holder_is_found_behind_many_newer_keys(client, server, ttl):
    election = client.election("users")
    election.campaign("host-1")
    for number in range(150):
        client.kv.put(f"users/{number}", "", ttl=ttl)
    with coterie.connect(server.url, timeout=30) as rival:
        assert not rival.lock("users").acquire(blocking=False)
        assert rival.election("users").leader().value == b"host-1"
        assert (rival.kv.count("users/"), rival.kv.delete(prefix="users/")) == (150, 150)
        assert not rival.lock("users").acquire(blocking=False)
        election.resign()
        with rival.lock("users", timeout=30):
            assert not rival.kv.range("users/")


def test_more_locks_than_a_transaction_has_steps_are_spared(client):
    locks = [client.lock(f"users/{number}", ttl=120) for number in range(130)]
    for lock in locks:
        lock.acquire()
    client.kv["users/ann"] = client.kv["zebra"] = "1"
    assert [entry.key for entry in client.kv.range("users/", limit=1)] == [b"users/ann"]
    with pytest.raises(coterie.RequestError, match="outside a transaction"):
        client.kv.transaction().delete(prefix="users/").commit()
    assert client.kv.delete(prefix="") == 2
    assert all(lock.key in client.kv for lock in locks)
    for lock in locks:
        lock.release()


@pytest.mark.parametrize("conditions", [0, 1])
def test_a_transaction_deletes_a_prefix_that_gets_new_keys_during_each_listing(
    client, monkeypatch, conditions
):
    listed = EtcdKeys._leased
    numbers = itertools.count()
    locks = []

    def listed_slowly(self, keys, timeout):
        entries = listed(self, keys, timeout)
        client.kv.put(f"users/new-{next(numbers)}", "", ttl=600)
        locks.append(client.lock(f"users/job-{len(locks)}"))
        locks[-1].acquire()
        return entries

    monkeypatch.setattr(EtcdKeys, "_leased", listed_slowly)
    client.kv.put("users/ann", "", ttl=600)
    transaction = client.kv.transaction().delete(prefix="users/").put("done", "")
    if conditions:
        transaction.require("done", exists=False)
    assert transaction.commit().results == [2, None]
    assert list(client.kv) == [b"done"]
    locks[0].release()  # raises if the lock's key was deleted


def test_a_transaction_deletes_as_many_prefixes_as_it_has_steps(client):
    client.kv.put_many((f"users/{number}/name", "") for number in range(128))
    transaction = client.kv.transaction()
    for number in range(128):
        transaction.delete(prefix=f"users/{number}/")
    assert transaction.commit().results == [1] * 128
    with pytest.raises(coterie.RequestError, match="outside a transaction"):
        transaction.require("a", exists=False).commit()


def test_a_watch_reports_no_locks(client):
    with client.watch("users/") as watch:
        with client.lock("users"):
            client.kv.put("users/ann", "1", ttl=600)
        client.kv.delete("users/ann")
        events = [next(watch), next(watch)]
    assert [(each.kind, each.key, each.previous) for each in events] == [
        ("put", b"users/ann", None),
        ("delete", b"users/ann", None),
    ]


def put_with_own_lease(server, name: str, value: str) -> bytes:
    """Set a key that ends with its lease, as other programs do, and return the key."""
    lease = ask(server, "lease/grant", {"TTL": 600})["ID"]
    key = f"{name}/{int(lease):x}".encode()
    ask(server, "kv/put", {"key": text_of(key), "value": text_of(value.encode()), "lease": lease})
    return key


@pytest.mark.parametrize("count", [1, 130])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_another_programs_services_show_and_its_locks_do_not(client, server, count, in_transaction):
    kv = client.kv
    with client.watch("services/") as watch, client.mirror(b"") as mirror:
        foreign_lock = put_with_own_lease(server, "services/deploy", "")  # as `etcdctl lock` does
        election = client.election("services/leader")
        election.campaign("host-1")
        services = sorted(put_with_own_lease(server, "services/web", "10.0.0.1:80") for _ in range(count))
        mirror.wait(max(entry.mod_revision for entry in kv.range()))
        assert kv.items() == [(key, b"10.0.0.1:80") for key in services]
        assert (list(kv), sorted(mirror), len(kv)) == (services, services, count)
        assert [(each.key, each.value) for each in kv.range(limit=1, keys_only=True)] == [(services[0], b"")]
        if in_transaction:
            assert kv.transaction().delete(prefix="services/").commit().results == [count]
        else:
            assert kv.delete(prefix="services/") == count
        assert foreign_lock in kv
        assert election.leader().value == b"host-1"
        kv.delete(foreign_lock)
        election.resign()
        kv["services/last"] = ""
        events = [(each.kind, each.key) for each in itertools.islice(watch, 2 * count + 1)]
    assert sorted(events[:-1]) == [(kind, key) for kind in ("delete", "put") for key in services]
    assert events[-1] == ("put", b"services/last")


def test_released_locks_leave_no_key_and_no_lease(server):
    server.clear()
    before = ask(server, "lease/leases", {}).get("leases", [])

    def new_leases():
        return [each for each in ask(server, "lease/leases", {}).get("leases", []) if each not in before]

    with coterie.connect(server.url, timeout=30) as client:
        for number in range(20):
            with client.lock(f"job-{number}", ttl=600):
                pass
        assert len(new_leases()) == 1  # for the next lock
        with pytest.raises(coterie.LockLostError), client.lock("freed", ttl=600) as lock:
            client.kv.delete(lock.key)
        eventually(lambda: not new_leases())
        with client.lock("last", ttl=600):
            pass
    assert not new_leases()
    assert "kvs" not in ask(server, "kv/range", {"key": "AA==", "range_end": "AA=="})


def test_a_watch_catches_up_on_large_values(client):
    values = [bytes([number]) * 100_000 for number in range(30)]
    revisions = [client.kv.put("document", value) for value in values]
    with client.watch("document", revisions[0]) as watch:
        assert [next(watch).value for _ in values] == values


@pytest.mark.parametrize("kind", ["put", "delete"])
def test_a_watch_from_the_compacted_revision_gets_its_event_or_raises(client, server, kind):
    client.kv["a"] = "1"
    step = client.kv.transaction()
    revision = (step.put("a", "2") if kind == "put" else step.delete("a")).commit().revision
    client.kv["a"] = "3"
    ask(server, "kv/compaction", {"revision": revision, "physical": True})
    with client.watch("a", revision) as watch:
        try:
            outcome = next(watch).revision
        except coterie.CompactedError as error:
            outcome = f"history begins {error.revision - revision} later"
    assert outcome == revision or (kind, outcome) == ("delete", "history begins 1 later")


def test_djangos_cache_expires_on_time(server, monkeypatch):
    pytest.importorskip("django")
    from coterie.django import Cache  # noqa: PLC0415 - it needs Django

    server.clear()
    cache = Cache(server.url, {})
    names = [f"key-{number}" for number in range(10)]
    cache.set_many(dict.fromkeys(names, 1), timeout=600)
    cache.set("lasting", 1, timeout=None)
    assert (cache.get("key-0"), cache.has_key("key-0"), cache.add("key-0", 2)) == (1, True, False)
    assert (cache.touch("key-0", 600), cache.delete("key-9")) == (True, True)
    clock = time.time
    monkeypatch.setattr(time, "time", lambda: clock() + 601)
    assert cache.get_many([*names, "lasting"]) == cache.get_many(["key-0", "lasting"]) == {"lasting": 1}
    assert (cache.get("key-0"), cache.has_key("key-0")) == (None, False)
    assert (cache.touch("key-1"), cache.delete("key-2")) == (False, False)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("key-3")
    assert (cache.add("key-4", 2), cache.get("key-4"), cache.get_or_set("key-5", 3)) == (True, 2, 3)
