"""Roles: a user does what the rules allow, sees nothing else, and is told what is missing."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coterie
import coterie.aio
from coterie import _coterie
from coterie.__main__ import main
from coterie._cluster.client.rules import ROLES_KEY
from coterie._cluster.connect.urls import open_core
from coterie._cluster.operations.certificates import issue
from coterie.client import Client
from support.cluster.log_entries import put_each
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually


def named(cluster: coterie.Cluster, user: str) -> bytes:
    return _coterie.named_secret(user, "coterie", cluster.secret).encode()


def connect(cluster: coterie.Cluster, user: str) -> Client:
    return coterie.connect(cluster.url, secret=named(cluster, user), timeout=TIMEOUT)


@pytest.fixture(scope="module")
def cluster() -> Iterator[coterie.Cluster]:
    with coterie.Cluster(3, timeout=TIMEOUT) as cluster:
        yield cluster


@pytest.fixture
def admin(cluster: coterie.Cluster) -> Iterator[Client]:
    """A client with the cluster's own secret. Roles are on, and nobody has rights."""
    with cluster.connect(timeout=TIMEOUT) as client:
        client.kv.put(ROLES_KEY, "on")
        client.kv.delete(prefix="")
        client.kv.put_many({"a": "0", "ann/1": "1", "ann/2": "2", "bob/1": "3", "news/1": "4"})
        yield client


@pytest.fixture
def ann(cluster: coterie.Cluster, admin: Client) -> Iterator[Client]:
    admin.roles.grant("ann", read=["ann/", "news/"], write=["ann/", "drop/"], lock="ann/")
    with connect(cluster, "ann") as client:
        yield client


@pytest.mark.slow
def test_a_user_does_what_the_rules_allow(ann: Client) -> None:
    ann.kv["ann/3"] = ann.kv["news/1"]
    assert ann.kv.compare_and_swap("ann/3", "4", "5")
    ann.kv["drop/1"] = "for somebody else"
    with ann.lock("ann/door") as lock, ann.semaphore("ann/few", 2), ann.rwlock("ann/map").reading():
        assert ann.kv.entry(lock.key) is not None
    election = ann.election("ann/boss")
    election.campaign("me")
    assert next(iter(election.observe())).value == b"me"
    assert ann.kv.delete(prefix="ann/") == 3
    assert ann.status().revision > 1


@pytest.mark.slow
def test_a_rate_limit_needs_the_rights_to_read_and_write_its_keys(admin: Client, ann: Client) -> None:
    limit = ann.rate_limit("logins", 2, per=60)
    for right in ("read", "write"):
        with pytest.raises(coterie.AuthError, match=f'{right} "coterie/rate_limits/logins/'):
            limit.try_acquire()
        admin.roles.grant("ann", **{right: "coterie/rate_limits/logins/"})
    assert limit.try_acquire().remaining == 1


DENIED: dict[str, Callable[[Client], Any]] = {
    'write "bob/1"': lambda ann: ann.kv.put("bob/1", "x"),
    'write "news/1"': lambda ann: ann.kv.delete("news/1"),
    'write "an"': lambda ann: ann.kv.delete(prefix="an"),
    "write all keys": lambda ann: ann.kv.delete(prefix=""),
    'write "a"': lambda ann: ann.kv.transaction().put("ann/1", "x").put("a", "x").commit(),
    'read "bob/1"': lambda ann: ann.kv.get("bob/1"),
    'read "bob/none"': lambda ann: ann.kv.get("bob/none"),
    'read "bob/"': lambda ann: ann.kv.count("bob/"),
    'read "bob"': lambda ann: ann.watch("bob").next_batch(TIMEOUT),
    'read "drop/1"': lambda ann: ann.kv.compare_and_swap("drop/1", None, "x"),
    'read "a"': lambda ann: ann.kv.transaction().get("a").put("ann/1", "x").commit(),
    'read "boss"': lambda ann: ann.election("boss").leader(),
    'lock "door"': lambda ann: ann.lock("door").acquire(),
    'lock "news/1"': lambda ann: ann.semaphore("news/1", 2).acquire(),
    "administer": lambda ann: ann.roles.grant("ann", read=""),
    "administer the": lambda ann: ann.kv.delete(ROLES_KEY),
    "administer the cluster": lambda ann: ann.compact(1),
    "administer the cluster:": lambda ann: ann.members.remove("n0"),
    "administer the cluster: an": lambda ann: ann.members.transfer(
        min(each.name for each in ann.members if not each.leads)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", DENIED)
def test_everything_else_is_denied_by_name_and_changes_nothing(admin: Client, ann: Client, what: str) -> None:
    before = admin.status().revision
    with pytest.raises(coterie.AuthError, match=f'the client "ann" may not {what}.*coterie roles grant NAME'):
        DENIED[what](ann)
    assert admin.status().revision == before


@pytest.mark.slow
@pytest.mark.unix("pause")
@pytest.mark.parametrize("what", ['write "bob/1"', 'write "a"', 'lock "door"'])
def test_a_command_that_was_sent_twice_is_denied_by_name(what):
    with (
        coterie.Cluster(3, processes=True, timeout=TIMEOUT) as cluster,
        cluster.connect(timeout=TIMEOUT) as admin,
    ):
        admin.kv.put(ROLES_KEY, "on")
        admin.roles.grant("ann", write="ann/", lock="ann/")
        leader = cluster.wait_for_leader(TIMEOUT)
        url = f"coterie://{cluster._addresses[leader]}"
        with coterie.connect(url, secret=named(cluster, "ann"), timeout=TIMEOUT) as ann:
            # The client now has a session and a lease, so the forbidden command is its next request.
            with ann.lock("ann/door"):
                ann.kv["ann/1"] = "1"
            cluster.pause(leader)
            with pytest.raises(coterie.AuthError, match=f"may not {what}"):
                DENIED[what](ann)
            cluster.resume(leader)


def test_ranges_and_watches_show_only_what_may_be_seen(admin: Client, ann: Client) -> None:
    visible, start = [b"ann/1", b"ann/2", b"news/1"], admin.status().revision
    assert [entry.key for entry in ann.kv.range()] == visible
    assert [entry.key for entry in ann.kv.range(revision=start, descending=True)] == visible[::-1]
    assert [entry.key for entry in ann.kv.range(limit=1)] == visible[:1]
    assert ann.kv.count() == 3
    with ann.watch() as watch, admin.lock("door"):
        assert list(ann.kv.range("\0queue/")) == []
        for key in ("bob/2", "news/2"):
            admin.kv[key] = "x"
        assert [event.key for event in watch.next_batch(TIMEOUT)] == [b"news/2"]
        # Rights to other things leave the watch alone.
        admin.roles.grant("ann", write="more/")
        admin.kv["ann/3"] = "x"
        assert [event.key for event in watch.next_batch(TIMEOUT)] == [b"ann/3"]
        admin.roles.revoke("ann", read="news/")
        with pytest.raises(coterie.CompactedError, match="may read have changed"):
            watch.next_batch(TIMEOUT)
    with ann.watch("ann/") as watch:
        admin.roles.revoke("ann")
        with pytest.raises(coterie.AuthError):
            watch.next_batch(TIMEOUT)


def test_a_mirror_follows_changes_of_the_rights(admin: Client, ann: Client) -> None:
    mirror = ann.mirror("")
    for change, prefix, expected in [
        (admin.roles.revoke, "news/", {"ann/1", "ann/2"}),
        (admin.roles.grant, "bob/", {"ann/1", "ann/2", "bob/1"}),
    ]:
        change("ann", read=prefix)
        mirror.wait(admin.kv.put("ann/1", prefix))
        assert set(mirror) == expected
    # Also a watch that was not connected at that moment.
    start = admin.status().revision + 1
    admin.roles.revoke("ann", read="bob/")
    with pytest.raises(coterie.CompactedError), ann.watch(start_revision=start) as watch:
        watch.next_batch(TIMEOUT)


def test_a_lease_is_its_owners_and_a_lock_outlasts_the_right_to_it(admin: Client, ann: Client) -> None:
    with admin.lock("ann/door") as lock:
        lease = admin.kv.entry(lock.key).lease
        for attempt in (
            lambda: ann._core.revoke(lease, 5.0),
            lambda: ann._core.put("ann/1", "x", lease, 5.0),
        ):
            with pytest.raises(coterie.AuthError, match="lease that another user has created"):
                attempt()
        with pytest.raises(coterie.AuthError):
            ann.kv.delete(lock.key)
    with ann.lock("ann/door"):
        admin.roles.revoke("ann")
    assert admin.lock("ann/door").acquire(timeout=TIMEOUT)


@pytest.mark.slow
def test_the_recipes_work_with_the_prefixes_that_the_manual_names(
    cluster: coterie.Cluster, admin: Client
) -> None:
    def use_queue(client: Client) -> None:
        client.queue("x").put(b"item")
        with client.queue("x").get(timeout=TIMEOUT) as item:
            assert item.value == b"item"

    uses: dict[str, Callable[[Client], Any]] = {
        "object": lambda client: client.object("x", list).append(1),
        "counter": lambda client: client.counter("x").add(),
        "queue": use_queue,
        "service": lambda client: client.service("x").register("host:1"),
        "barrier": lambda client: client.barrier("x", 1).wait(),
        "cached": lambda client: client.cached("x", ttl=9)(abs)(-1),
    }
    for kind, use in uses.items():
        home = f"coterie/{kind}/x/"
        admin.roles.grant(kind, read=home, write=home, lock=["coterie/lease/", f"coterie/lock/{home}"])
        with connect(cluster, kind) as client:
            use(client)


def test_a_consumer_that_may_not_read_the_items_is_not_told_that_there_are_none(
    cluster: coterie.Cluster, admin: Client
) -> None:
    admin.queue("x").put("item")
    admin.roles.grant("ann", write="coterie/queue/x/", lock="coterie/lease/")
    with connect(cluster, "ann") as ann:
        jobs = ann.queue("x")
        jobs.put("second")
        with pytest.raises(coterie.AuthError, match="read"):
            jobs.put("the reply would tell whether such an item waits", key="key")
        with pytest.raises(coterie.AuthError, match="read"):
            jobs.get(timeout=0)
        admin.roles.grant("ann", read="coterie/queue/x/")
        with jobs.get(timeout=TIMEOUT) as job:
            assert job.value == b"item"


@pytest.mark.slow
def test_roles_are_kept_by_restarts_snapshots_and_backups(tmp_path: Path) -> None:
    def check(url: str, secret: bytes) -> None:
        with coterie.connect(url, secret=secret, timeout=TIMEOUT) as ann:
            ann.kv["ann/1"] = "x"
            with pytest.raises(coterie.AuthError):
                ann.kv["bob/1"] = "x"

    with coterie.Cluster(3, snapshot_entries=50) as cluster, cluster.connect(timeout=TIMEOUT) as admin:
        secret, ann = tmp_path / "secret", named(cluster, "ann")
        secret.write_bytes(cluster.secret)
        admin.roles.grant("ann", write="ann/")
        admin.roles.enable()
        for count in (0, 300):
            put_each(admin, (f"key {number}" for number in range(count)))
            with coterie.connect(cluster.url, secret=ann, timeout=TIMEOUT) as connected:
                connected.kv["ann/1"] = "before"
                for act in (cluster.kill, cluster.restart):
                    for number in range(3):
                        act(number)
                # The command arrives before the member has applied its log.
                connected.kv["ann/1"] = "after"
            check(cluster.url, ann)
        assert admin.kv.delete(prefix="") == 301
        assert admin.kv.delete(prefix="\0queue/") == 0
        assert main(["backup", cluster.url, str(tmp_path / "backup"), "--secret-file", str(secret)]) == 0
    assert (
        main(["restore", str(tmp_path / "backup"), "--data-dir", str(tmp_path / "new"), "--name", "a"]) == 0
    )
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "new", secret=secret) as member:
        check(member.url, ann)


@pytest.mark.slow
def test_certificates_name_users_and_only_those_of_members_make_members(tmp_path: Path) -> None:
    tls = {name: issue(tmp_path, name) for name in ("a", "host-b", "ann", "ops")}
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    first = {name: peers[name] for name in "ab"}

    def start(name: str, certificate: str, known: dict[str, str]) -> coterie.Member:
        return coterie.Member(
            name, listen=peers[name], peers=known, data_dir=tmp_path / name, tls=tls[certificate]
        )

    with contextlib.ExitStack() as stack:
        a, b = stack.enter_context(start("a", "a", first)), stack.enter_context(start("b", "host-b", first))
        ann, ops = (
            stack.enter_context(coterie.connect(f"coterie://{a.address}", tls=tls[name], timeout=TIMEOUT))
            for name in ("ann", "ops")
        )
        with pytest.raises(coterie.RequestError, match="would lock this client out"):
            ops.roles.enable()
        ops.roles.grant("ops", administer=True)
        ops.roles.enable()
        with pytest.raises(coterie.AuthError, match='"ann" may not write'):
            ann.kv["x"] = "1"
        # A member whose certificate has another name comes back.
        b.close()
        stack.enter_context(start("b", "host-b", first)).kv.put("x", "1", timeout=TIMEOUT)
        stack.enter_context(start("c", "ann", peers))
        while "not that of a member" not in a._core.report(0, TIMEOUT):
            a.kv["x"] = "2"
        with pytest.raises(coterie.RequestError, match='has the name "ann"'):
            a.members.add("c", peers["c"], timeout=2)
        # The certificate of a member that was removed is that of a user.
        a.members.remove("b", timeout=TIMEOUT)
        a.kv.put("x", "3", timeout=TIMEOUT)
        with coterie.connect(a.url, tls=tls["host-b"]) as removed, pytest.raises(coterie.AuthError):
            removed.kv["x"] = "4"


@pytest.mark.slow
@pytest.mark.parametrize("absence", ["stopped", "cut off"])
def test_a_member_that_has_missed_a_removal_does_not_trust_that_certificate(
    tmp_path: Path, absence: str
) -> None:
    tls = {name: issue(tmp_path, name) for name in "abcd"}
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(tls, free_ports(4), strict=True)}

    with contextlib.ExitStack() as stack:

        def start(name: str) -> coterie.Member:
            settings: dict[str, Any] = {"data_dir": tmp_path / name, "tls": tls[name], "timeout": TIMEOUT}
            return stack.enter_context(coterie.Member(name, listen=peers[name], peers=peers, **settings))

        def connect_to_c(name: str) -> Any:
            core = open_core(
                f"coterie://{peers['c']}", TIMEOUT, None, "coterie", secret=None, tls=tls[name], stays=True
            )
            stack.callback(core.close)
            core.member_status(TIMEOUT)
            return core

        a, b, c, d = map(start, tls)
        a.roles.enable()
        assert c.roles.is_enabled()
        a.members.transfer("a")
        if absence == "stopped":
            c.close()
        else:
            for name in "abd":
                c._member.partition(name)
        a.members.remove("d")
        d.close()
        if absence == "stopped":
            a.close()
            b.close()
            start("c")
        else:
            eventually(lambda: c.members.leader() is None)
        removed, kept = connect_to_c("d"), connect_to_c("b")
        with pytest.raises(coterie.UnavailableError):
            removed.report(0, 0.2)  # the log
        with ThreadPoolExecutor() as threads:
            denied = threads.submit(removed.put, "removed", "x", 0, TIMEOUT)
            allowed = threads.submit(kept.put, "kept", "x", 0, TIMEOUT)
            if absence == "stopped":
                a = start("a")
            else:
                c._member.heal()
            allowed.result()
            assert isinstance(denied.exception(), coterie.AuthError | coterie.UnknownOutcomeError)
        assert [entry.key for entry in a.kv.range()] == [b"kept"]


def test_a_named_secret_proves_only_its_own_name(cluster: coterie.Cluster, tmp_path: Path) -> None:
    secret = named(cluster, "ann")
    with (
        coterie.connect(cluster.url, secret=secret.replace(b":ann:", b":ops:")) as client,
        pytest.raises(coterie.AuthError, match="secret differs"),
    ):
        client.kv.get("a")
    with pytest.raises(coterie.ConfigError, match="cluster's own"):
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path, secret=secret)
    with pytest.raises(coterie.ConfigError, match="cluster's own"):
        _coterie.named_secret("ops", "coterie", secret)


def test_a_right_that_would_remain_is_not_called_revoked() -> None:
    async def run() -> None:
        async with coterie.aio.connect("memory:") as client:
            await asyncio.gather(
                *(client.roles.grant("ann b", read=prefix) for prefix in ("a", "ab", b"\xff"))
            )
            for arguments, complaint in [
                ({"read": "ab"}, "would still read"),
                ({"write": "a"}, "was not granted"),
                ({"read": 7}, "a prefix or a list"),
                ({"administer": "no"}, "True or False"),
            ]:
                with pytest.raises(coterie.ConfigError, match=complaint):
                    await client.roles.revoke("ann b", **arguments)
            with pytest.raises(coterie.ConfigError, match="control characters"):
                await client.roles.grant("ann\na  bob", read="")
            await client.roles.revoke("ann b", write=[], administer=False)
            await client.roles.revoke("ann b", read="a")
            assert (await client.roles.rights())["ann b"].read == (b"ab", b"\xff")

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.usefixtures("admin")
def test_the_command_changes_and_shows_the_roles(
    cluster: coterie.Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "cluster").write_bytes(cluster.secret)

    def run(*words: str, secret: str = "cluster", status: int = 0) -> str:
        assert main(["roles", cluster.url, *words, "--secret-file", str(tmp_path / secret)]) == status
        return "".join(capsys.readouterr())

    (tmp_path / "ann").write_text(run("secret", "ann"))
    assert run("grant", "ann", "--read", "", "--write", "ä/") == "roles are on\nann: read '', write 'ä/'\n"
    assert run("whoami", secret="ann") == "the client 'ann', to which roles apply\n"
    assert "may not administer" in run("disable", secret="ann", status=1)
    assert "--read, --write, --lock or --administer" in run("grant", "ann", status=1)
    assert "grant NAME" in run("grant", status=1)
    assert "roles are off" in run("disable")
    assert json.loads(run("revoke", "ann", "--json")) == {"enabled": False, "users": {}}
