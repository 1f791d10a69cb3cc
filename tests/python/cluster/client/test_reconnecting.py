"""A client finds its cluster again, and never takes another cluster for it."""

import threading
import time

import pytest

import coterie
from coterie.__main__ import main
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SECRET = b"s" * 32


@pytest.fixture
def start(tmp_path):
    [port] = free_ports(1)

    def start(directory):
        listen = f"127.0.0.1:{port}"
        return coterie.Member(
            "a", listen=listen, data_dir=tmp_path / directory, secret=SECRET, timeout=TIMEOUT
        )

    return start


@pytest.mark.slow
def test_a_client_stops_at_a_new_cluster_that_has_got_further(start, tmp_path):
    with start("first") as member:
        client = coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT)
        client.kv["jobs/1"] = "done"
        identity = client.status().cluster
        # The new cluster is prepared where the client cannot find it.
        with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "second", secret=SECRET) as new:
            new.kv.put_many({f"settings/{number}": "on" for number in range(20)})
            assert new.status().cluster != identity
    with start("second") as member, client:
        with pytest.raises(coterie.StoppedError, match=f"replaced by a new one.*{identity:016x}") as raised:
            client.kv["jobs/2"] = "done"
        assert raised.type is coterie.StoppedError
        assert "jobs/2" not in member.kv


def test_a_cluster_keeps_its_identity_and_its_clients_through_a_restart(start):
    with start("data") as member:
        client = coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT)
        client.kv["color"] = "red"
        identity = client.status().cluster
    with start("data"), client:
        assert (client.kv["color"], client.status().cluster) == (b"red", identity)


def test_a_client_takes_the_cluster_to_which_most_addresses_belong(cluster, tmp_path):
    settings = {"secret": cluster.secret, "timeout": TIMEOUT}
    with coterie.Member("trial", listen="127.0.0.1:0", data_dir=tmp_path, **settings) as trial:
        trial.kv["trial"] = ""
        for _ in range(5):
            with coterie.connect(cluster.url.replace("://", f"://{trial.address},"), **settings) as client:
                assert "trial" not in client.kv


def test_a_client_passes_over_a_member_that_still_waits_for_its_peers(start, tmp_path):
    waiting_address, absent_address = (f"127.0.0.1:{port}" for port in free_ports(2))
    peers = {"waiting": waiting_address, "absent": absent_address}
    with (
        start("data") as member,
        coterie.Member(
            "waiting", listen=waiting_address, peers=peers, data_dir=tmp_path / "w", secret=SECRET
        ),
    ):
        member.kv["color"] = "red"
        url = f"coterie://{waiting_address},{member.address}"
        with coterie.connect(url, secret=SECRET, timeout=TIMEOUT) as client:
            assert client.kv["color"] == b"red"


@pytest.mark.slow
def test_a_client_refuses_a_tie_between_two_clusters_and_later_skips_the_other_one(start, tmp_path, capsys):
    [port] = free_ports(1)
    settings = {"secret": SECRET, "timeout": TIMEOUT}
    with start("data") as member:
        url = f"coterie://127.0.0.1:{port},{member.address}"
        client = coterie.connect(url, **settings)
        client.kv["color"] = "red"
        trial = coterie.Member("trial", listen=f"127.0.0.1:{port}", data_dir=tmp_path / "trial", **settings)
        trial.kv["color"] = "blue"
        with (
            pytest.raises(coterie.AmbiguousClusterError, match="names two clusters"),
            coterie.connect(url, **settings) as new,
        ):
            new.kv.get("color")
        (tmp_path / "secret").write_bytes(SECRET)
        for exit_status, command in [
            (1, ["backup", url, str(tmp_path / "backup")]),
            (1, ["roles", "enable", "--url", url]),
            (0, ["status", url]),
        ]:
            assert main([*command, "--secret-file", str(tmp_path / "secret")]) == exit_status
            assert "names two clusters" in capsys.readouterr().err
    with trial, client:

        def trouble():
            with pytest.raises(coterie.UnavailableError) as raised:
                client.kv.get("color", timeout=0.1)
            return str(raised.value)

        eventually(lambda: f"{trial.address}: another cluster answers there" in trouble())
        with start("data"):
            assert client.kv["color"] == b"red"


@pytest.mark.slow
@pytest.mark.parametrize("stale", ["x", "c"], ids=["a former address", "the address of a stopped member"])
def test_a_restarted_member_counts_for_its_cluster_before_it_has_a_leader(tmp_path, stale):
    addresses = {name: f"127.0.0.1:{port}" for name, port in zip("abcx", free_ports(4), strict=True)}
    peers = {name: addresses[name] for name in "abc"}
    settings = {"secret": SECRET, "timeout": TIMEOUT}

    def start(name):
        return coterie.Member(name, peers=peers, data_dir=tmp_path / name, **settings)

    with start("a") as a, start("b"), start("c"):
        a.kv["cluster"] = "own"
    with coterie.Member("x", listen=addresses[stale], data_dir=tmp_path / "x", **settings) as other:
        other.kv["cluster"] = "other"
        url = f"coterie://{other.address},{peers['a']},{peers['b']}"
        with start("a"), coterie.connect(url, **settings) as client:

            def trouble():
                with pytest.raises(coterie.UnavailableError) as raised:
                    client.kv.get("cluster", timeout=1.5)
                return str(raised.value)

            eventually(lambda: f"another cluster answers at {other.address}" in trouble())
            with start("b"):
                assert client.kv["cluster"] == b"own"


def test_a_member_replaces_a_damaged_copy_of_its_clusters_identity(start, tmp_path):
    with start("data") as member:
        member.kv["color"] = "red"
    file = tmp_path / "data" / "cluster"
    intact = file.read_bytes()
    file.write_bytes(b"damaged")
    with start("data") as member:
        assert member.kv["color"] == b"red"
    assert file.read_bytes() == intact


def test_a_watch_from_a_revision_that_the_cluster_has_not_reached_raises(start):
    with start("data") as member, coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT) as client:
        revision = member.kv.put("color", "red")
        with client.watch("", revision + 1) as right, client.watch("", revision + 1000) as ahead:
            for _ in range(2):
                with pytest.raises(coterie.StoppedError, match=f"begins at revision {revision + 1000}"):
                    ahead.next_batch(TIMEOUT)
            member.kv.put("color", "blue")
            assert next(right).value == b"blue"


@pytest.mark.slow
def test_a_client_of_an_observer_reads_there_fails_over_and_can_change_the_members(start, tmp_path):
    [port] = free_ports(1)
    settings = {"secret": SECRET, "timeout": TIMEOUT}
    options = {"listen": f"127.0.0.1:{port}", "data_dir": tmp_path / "reader", "role": "observer", **settings}
    with start("data") as leader, coterie.connect(f"coterie://127.0.0.1:{port}", **settings) as client:
        with coterie.Member("reader", join=leader.url, **options) as observer:
            observer.wait_for_leader(TIMEOUT)
            # A client that follows the leader moves within two of its queries, which are 150 ms apart.
            until = time.monotonic() + 0.4
            while time.monotonic() < until:
                revision = leader.kv.put("color", "red")
                assert client.kv.entry("color").mod_revision == revision
            assert client.status().name == "reader"
        assert (client.kv["color"], client.status().name) == (b"red", "a")
        with coterie.Member("reader", join=leader.url, **options):
            eventually(lambda: client.status().name == "reader")
            client.members.promote("reader")
            assert all(member.vote for member in client.members)


@pytest.mark.slow
def test_clients_leave_an_observer_for_as_long_as_it_is_cut_off():
    with coterie.Cluster(3) as cluster, cluster.connect(timeout=TIMEOUT) as admin:
        leader = cluster.wait_for_leader()
        observer = next(member for member in admin.members if member.name != leader)
        admin.members.demote(observer.name)
        url = f"coterie://{observer.address}"
        settings = {"secret": cluster.secret, "timeout": TIMEOUT}
        admin.kv["color"] = "red"
        with coterie.connect(url, **settings) as client, client.lock("job"), client.watch("color") as watch:
            eventually(lambda: client.status().name == observer.name)
            cluster.isolate(observer.name)
            admin.kv["color"] = "blue"
            assert client.kv["color"] == b"blue"
            assert [event.value for event in watch.next_batch(TIMEOUT)] == [b"blue"]
            with coterie.connect(url, **settings) as new:
                assert new.kv["color"] == b"blue"
                # The first attempt to return comes after two seconds.
                until = time.monotonic() + 3
                while time.monotonic() < until:
                    assert observer.name not in (client.status().name, new.status().name)
                    time.sleep(0.02)
                cluster.heal()
                eventually(lambda: client.status().name == new.status().name == observer.name)


@pytest.mark.slow
def test_a_standby_outlasts_many_restarts(start):
    member = start("data")
    with (
        coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT) as active,
        coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT) as standby,
    ):
        lock = active.lock("job", ttl=100 * TIMEOUT)
        lock.acquire()
        waiting = standby.lock("job", ttl=100 * TIMEOUT)
        thread = threading.Thread(target=waiting.acquire, daemon=True)
        thread.start()
        eventually(lambda: active.status().keys == 2)
        for _ in range(20):
            member.close()
            member = start("data")
            standby.kv["connected"] = ""
        with member:
            assert thread.is_alive()
            lock.release()
            thread.join(TIMEOUT)
            waiting.release()


@pytest.mark.slow
def test_an_idle_client_learns_of_a_new_member(tmp_path):
    options = {"listen": "127.0.0.1:0", "secret": SECRET, "timeout": TIMEOUT}
    with coterie.Member("old", data_dir=tmp_path / "old", **options) as old:
        client = coterie.connect(old.url, secret=SECRET, timeout=TIMEOUT)
        client.kv["color"] = "red"
        with coterie.Member("new", data_dir=tmp_path / "new", join=old.url, **options) as new, client:
            new.wait_for_leader(TIMEOUT)
            new.members.transfer("new")
            eventually(lambda: '"connections":1' in new._core.report(0, TIMEOUT))
            new.members.remove("old")
            old.close()
            assert client.kv["color"] == b"red"
