"""A client finds its cluster again, and never takes another cluster for it."""

import threading

import pytest
from ports import free_ports
from waiting import TIMEOUT, eventually

import coterie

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
        with pytest.raises(coterie.StoppedError, match=f"replaced by a new one.*{identity:016x}"):
            client.kv["jobs/2"] = "done"
        assert "jobs/2" not in member.kv


def test_a_cluster_keeps_its_identity_and_its_clients_through_a_restart(start):
    with start("data") as member:
        client = coterie.connect(member.url, secret=SECRET, timeout=TIMEOUT)
        client.kv["color"] = "red"
        identity = client.status().cluster
    with start("data"), client:
        assert (client.kv["color"], client.status().cluster) == (b"red", identity)


@pytest.mark.slow
@pytest.mark.ci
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
