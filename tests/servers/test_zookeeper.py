"""On ZooKeeper, refusals name their cause, reads finish beside writers, and released locks leave no node."""

from __future__ import annotations

import contextlib
import itertools
import secrets
import subprocess
import sys

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_acl

import coterie
from coterie._cluster.backends.core import now
from coterie._cluster.backends.zookeeper.batch import Transaction
from coterie._cluster.backends.zookeeper.locks import ZookeeperCore
from support.waiting import eventually

READ_ONLY = [make_acl("world", "anyone", read=True)]


@pytest.fixture
def directory():
    return f"/{secrets.token_hex(4)}"


@pytest.fixture
def url(servers, directory):
    return servers("zookeeper").url + directory


@pytest.fixture
def admin(servers):
    admin = KazooClient(servers("zookeeper").url.partition("//")[2])
    admin.start(30)
    yield admin
    admin.stop()
    admin.close()


@pytest.fixture
def client(url):
    with coterie.connect(url, timeout=30) as client:
        yield client


def test_a_missing_permission_is_an_auth_error(client, admin, directory):
    client.kv["color"] = b"red"
    admin.set_acls(f"{directory}/coterie/revision", READ_ONLY)
    with pytest.raises(coterie.AuthError, match="ACLs"):
        client.kv["color"] = b"blue"
    assert client.kv["color"] == b"red"
    admin.set_acls(f"{directory}/coterie", READ_ONLY)
    with pytest.raises(coterie.AuthError):
        client.lock("job").acquire()


def test_a_lock_that_may_not_be_created_is_an_auth_error(client, admin, directory):
    admin.ensure_path(f"{directory}/coterie")
    admin.create(f"{directory}/coterie/locks", acl=READ_ONLY)
    with pytest.raises(coterie.AuthError):
        client.lock("job").acquire()


def test_an_exceeded_quota_is_a_quota_error(client, admin, directory):
    client.kv["color"] = b"red"
    limits = b"count=-1,bytes=-1=;byteHardLimit=1000;countHardLimit=-1"
    admin.create(f"/zookeeper/quota{directory}/zookeeper_limits", limits, makepath=True)
    admin.create(f"/zookeeper/quota{directory}/zookeeper_stats", b"count=0,bytes=0")
    with pytest.raises(coterie.QuotaError, match="setquota"):
        client.kv["large"] = b"x" * 2000
    client.kv["small"] = b"x"


def test_nodes_that_another_program_has_deleted_are_no_conflict(client, admin, directory):
    client.kv["color"] = b"red"
    admin.delete(f"{directory}/coterie/changes", recursive=True)
    with pytest.raises(coterie.RequestError, match="another program"):
        client.kv["color"] = b"blue"


@pytest.mark.parametrize(
    "call",
    [
        lambda client, large: client.election("boss").campaign(large, timeout=10),
        lambda client, large: client.election(large).leader(),
        lambda client, large: client.lock(large).acquire(timeout=10),
        lambda client, large: client.kv.get(large),
        lambda client, large: client.kv.put(large, ""),
    ],
)
def test_a_name_or_value_that_is_too_large_is_refused(client, call):
    with pytest.raises(coterie.RequestError, match="too large"):
        call(client, b"x" * 1_100_000)


def test_a_refusal_spares_the_other_transactions_of_its_request(client, admin, directory):
    client.kv["fixed"] = b"old"
    admin.set_acls(f"{directory}/coterie/keys/=fixed", READ_ONLY)
    puts = [Transaction([], [("put", key, "new")], [], now() + 30) for key in ("a", "fixed", "b")]
    client._core._commits._attempt(puts)
    assert [type(put.answer.exception(0)) for put in puts] == [type(None), coterie.AuthError, type(None)]
    assert dict(client.kv) == {b"a": b"new", b"b": b"new", b"fixed": b"old"}


@pytest.mark.timeout(400)  # three Java processes start
def test_a_leader_without_a_majority_answers_no_read(ensemble):
    reads = [
        lambda client: client.kv.get("color"),
        lambda client: client.kv.count(),
        lambda client: client.kv.compare_and_swap("color", "blue", "green"),
        lambda client: client.kv.delete(prefix="missing/"),
        lambda client: client.election("boss").leader(),
    ]
    first, leader, third = ensemble
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(coterie.connect(leader.url, timeout=3)) for _ in reads]
        for client in clients:
            client.kv.put("color", "red", timeout=60)
        for follower in (first, third):
            follower.pause()
            stack.callback(follower.resume)
        for client, read in zip(clients, reads, strict=True):
            with pytest.raises(coterie.UnavailableError):
                read(client)


@pytest.fixture
def interrupt(client, url, monkeypatch):
    """A function that lets another client `write(kv, number)` before each listing and each read of `client`."""
    with coterie.connect(url, timeout=30) as writer:

        def interrupt(write):
            numbers = itertools.count()

            def interrupted(read):
                def method(core, *arguments):
                    if core.session() is client._core.session():
                        write(writer.kv, next(numbers))
                    return read(core, *arguments)

                return method

            for name in ("_names", "_records"):
                monkeypatch.setattr(ZookeeperCore, name, interrupted(getattr(ZookeeperCore, name)))

        yield interrupt


@pytest.mark.parametrize("options", [{}, {"limit": 3}, {"limit": 120, "descending": True}])
def test_a_listing_shows_one_revision_although_its_keys_keep_changing(client, interrupt, options):
    client.kv.put_many({f"users/{number:03}": "old" for number in range(250)})
    expected = list(client.kv.range("users/", **options))

    def write(kv, number):
        changes = kv.transaction().delete(f"users/{number:03}").delete(f"users/{249 - number}")
        changes.put(f"users/{number:03}+", "new").put("users/200", f"{number}").put("other", "").commit()

    interrupt(write)
    assert list(client.kv.range("users/", **options)) == expected


def test_a_transaction_that_only_reads_shows_one_revision_beside_a_writer(client, interrupt):
    keys = [f"{number}" for number in range(120)]
    client.kv.put_many(dict.fromkeys(keys, "old"))
    interrupt(lambda kv, number: kv.put_many(dict.fromkeys(keys, f"{number}")))
    _, results, _ = client._core.transaction([], [("get", key, False) for key in keys], [], 30)
    assert len({entry[1] for [entry] in results}) == 1


def test_a_deletion_by_prefix_includes_a_key_that_is_added_during_its_listing(client, url, monkeypatch):
    client.kv["users/early"] = b""
    touched = ZookeeperCore._touched
    with coterie.connect(url, timeout=30) as writer:

        def then_write(core, transaction, until):
            names = touched(core, transaction, until)
            if b"users/early" in names:
                writer.kv["users/late"] = b""
            return names

        monkeypatch.setattr(ZookeeperCore, "_touched", then_write)
        assert client.kv.transaction().delete(prefix="users/").commit().succeeded
    assert client.kv.count() == 0


def test_released_locks_leave_no_node_and_their_tokens_still_grow(client, url, admin, directory):
    tokens = []
    with coterie.connect(url, timeout=30) as other:
        for _ in range(2):
            for number in range(120):
                with client.lock(f"order/{number}") as lock:
                    tokens.append(lock.token)
            with client.lock("order/0"):
                assert not other.lock("order/0").acquire(timeout=0.3)
            eventually(lambda: not admin.get_children(f"{directory}/coterie/locks"))
    assert tokens == sorted(set(tokens))


def test_a_queue_that_kazoo_has_made_stays_for_its_lock(url, admin, directory):
    theirs = admin.Lock(f"{directory}/coterie/locks/=job")
    with theirs:
        pass
    with coterie.connect(url, timeout=30) as client, client.lock("job"):
        pass
    assert theirs.acquire(timeout=30)


def test_the_servers_delete_the_queue_of_a_client_that_died(tmp_path, kind_of):
    program = "import coterie, os, sys; c = coterie.connect(sys.argv[1], timeout=30); c.lock('job', ttl=1).acquire(); os._exit(0)"
    with kind_of("zookeeper")(tmp_path, options=["-Dznode.container.checkIntervalMs=200"]) as server:
        subprocess.run([sys.executable, "-c", program, server.url], check=True)
        eventually(lambda: not server.left())
