"""A member that is started on a wrong directory evicts no living member, and the mistake can be undone."""

from __future__ import annotations

import contextlib
import socket
import threading

import pytest

import coterie
from coterie import ConfigError, Member, UnavailableError
from coterie._cluster.member import health, joining, namesakes, probes
from coterie._cluster.member.member import runtime_of
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

pytestmark = pytest.mark.slow

SMALL = {"segment_bytes": 1 << 16}


@pytest.fixture
def three(tmp_path):
    with coterie.Cluster(3, tmp_path / "real", timeout=TIMEOUT, **SMALL) as cluster:
        cluster.member(2).kv.put("before", "kept", timeout=TIMEOUT)
        yield cluster


def start(cluster, directory, *, given="peers", moved=False, name="n2"):
    """Start a member with the settings of n2, or at another address."""
    peers = dict(zip(cluster.names, cluster.url.removeprefix("coterie://").split(","), strict=True))
    if moved:
        peers[name] = f"127.0.0.1:{free_ports(1)[0]}"
    how = {"peers": {"peers": peers}, "join": {"join": cluster.url}}[given]
    return Member(name, listen=peers[name], data_dir=directory, secret=cluster.secret, **how, **SMALL)


def listed(cluster, name="n2"):
    with cluster.connect(timeout=TIMEOUT) as client:
        client.status()
        return next((each for each in client.members if each.name == name), None)


def await_obstacle(member, text):
    eventually(lambda: text in runtime_of(member).joining.obstacle)
    with pytest.raises(UnavailableError, match="has not joined"):
        member.wait_for_leader(0)


def replace_by_mistake(cluster, directory, **settings):
    with start(cluster, directory, **settings) as wrong:
        wrong.wait_for_leader(TIMEOUT)
        wrong.kv.put("meanwhile", "kept", timeout=TIMEOUT)


@pytest.mark.unix("pause")
def test_a_paused_member_is_replaced_only_when_it_has_died(tmp_path):
    with coterie.Cluster(3, tmp_path / "real", processes=True, timeout=TIMEOUT, **SMALL) as cluster:
        real = listed(cluster)
        cluster.pause(2)
        with start(cluster, tmp_path / "wrong", moved=True) as wrong:
            await_obstacle(wrong, "its address accepts connections")
            assert listed(cluster).id == real.id
            cluster.kill(2)
            wrong.wait_for_leader(TIMEOUT)
            assert listed(cluster).id == wrong._member.id


@pytest.mark.parametrize(("leader", "reason"), [("n0", "the leader still hears"), ("n2", "it is the leader")])
def test_a_member_that_only_the_newcomer_cannot_reach_is_not_replaced(
    three, tmp_path, monkeypatch, leader, reason
):
    three.member(0).transfer(leader, timeout=TIMEOUT)
    real = listed(three)
    monkeypatch.setattr(probes.Prober, "id_at", lambda *_: None)
    monkeypatch.setattr(namesakes, "port_state", lambda _: "unreachable")
    with start(three, tmp_path / "wrong", moved=True) as wrong:
        await_obstacle(wrong, reason)
    assert listed(three).id == real.id


def test_a_silent_member_to_which_the_leader_is_connected_is_not_replaced(three, tmp_path, monkeypatch):
    three.member(0).transfer("n0", timeout=TIMEOUT)
    three.isolate(2)
    monkeypatch.setattr(probes.Prober, "id_at", lambda *_: None)
    monkeypatch.setattr(namesakes, "port_state", lambda _: "unreachable")
    with start(three, tmp_path / "wrong", moved=True) as wrong:
        await_obstacle(wrong, "the leader is still connected")


def test_a_proxy_without_a_backend_does_not_count_as_an_open_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        proxy = threading.Thread(target=lambda: server.accept()[0].close())  # noqa: PLW0108 - `accept` blocks
        proxy.start()
        assert probes.port_state(address) == "closed"
        proxy.join()
        assert probes.port_state(address) == "open"
    assert probes.port_state(address) == "closed"


@pytest.mark.parametrize(
    ("given", "moved"), [pytest.param("peers", False, marks=pytest.mark.ci), ("join", False), ("peers", True)]
)
def test_the_real_directory_takes_its_place_back(three, tmp_path, given, moved):
    real = listed(three)
    three.stop(2)
    replace_by_mistake(three, tmp_path / "wrong", given=given, moved=moved)
    assert listed(three).id != real.id
    with start(three, tmp_path / "real/n2", given=given) as member:
        member.wait_for_leader(TIMEOUT)
        assert listed(three)[:4] == real[:4]
        # From now on, nothing works without its vote.
        three.kill(0)
        assert dict(member.kv.items()) == {b"before": b"kept", b"meanwhile": b"kept"}
        member.kv.put("afterwards", "works", timeout=TIMEOUT)
    assert not (tmp_path / "real/n2" / joining.MARKER).exists()


def test_a_former_leader_returns_without_the_writes_that_only_it_has(three, tmp_path):
    three.member(2).transfer("n2", timeout=TIMEOUT)
    three.isolate(2)
    with pytest.raises(coterie.CoterieError):
        three.member(2).kv.put("unacknowledged", "lost", timeout=0.2)
    three.kill(2)
    three.heal()
    replace_by_mistake(three, tmp_path / "wrong")
    three.restart(2)
    three.member(2).wait_for_leader(TIMEOUT)
    three.member(2).transfer("n2", timeout=TIMEOUT)
    assert set(three.member(2).kv) == {b"before", b"meanwhile"}


def test_a_returning_member_never_counts_as_removed_which_would_end_the_command(three, tmp_path):
    three.stop(2)
    replace_by_mistake(three, tmp_path / "wrong")
    three.restart(2)
    member = three.member(2)

    def is_back():
        assert not health.was_removed(member)
        return not runtime_of(member).joining._thread.is_alive()

    eventually(is_back)
    assert listed(three).id == member._member.id


@pytest.mark.parametrize("whom", ["real", "replacement"])
@pytest.mark.parametrize("change", ["remove", "demote"])
def test_a_decision_of_the_operator_stays_in_effect(three, tmp_path, change, whom):
    if whom == "real":
        getattr(three.member(0), change)("n2", timeout=TIMEOUT)
    if (change, whom) == ("demote", "real"):
        eventually(lambda: three.member(2).role == "observer")
    three.stop(2)
    if (change, whom) != ("remove", "real"):
        replace_by_mistake(three, tmp_path / "wrong")
    if whom == "replacement":
        getattr(three.member(0), change)("n2", timeout=TIMEOUT)
    three.restart(2)
    member = three.member(2)
    eventually(lambda: not runtime_of(member).joining._thread.is_alive())
    if change == "remove":
        assert listed(three) is None
        eventually(lambda: health.was_removed(member))
    else:
        assert (listed(three).id, listed(three).vote) == (member._member.id, None)


def test_a_running_replacement_is_not_displaced(three, tmp_path):
    three.stop(2)
    with start(three, tmp_path / "new", moved=True) as replacement:
        replacement.wait_for_leader(TIMEOUT)
        three.restart(2)
        eventually(lambda: health.was_removed(three.member(2)))
        assert listed(three).id == replacement._member.id


def test_a_replacement_that_is_closed_at_once_still_finishes(three, tmp_path, monkeypatch):
    monkeypatch.setattr(joining, "_FINISH_TIMEOUT", TIMEOUT)
    three.stop(2)
    with start(three, tmp_path / "wrong") as wrong:
        eventually(lambda: runtime_of(wrong).joining._is_replacing)
    assert listed(three).vote is not None


@contextlib.contextmanager
def other_cluster(cluster, directory, size):
    """A cluster with the same name and secret."""
    directory.mkdir()
    (directory / "secret").write_bytes(cluster.secret)
    with coterie.Cluster(size, directory, timeout=TIMEOUT, **SMALL) as other:
        other.member(size - 1).kv.put("other", "kept", timeout=TIMEOUT)
        yield other


@pytest.mark.parametrize(("given", "name"), [("peers", "n2"), ("join", "n2"), ("peers", "n3")])
def test_a_directory_of_another_running_cluster_is_refused_and_harms_neither(three, tmp_path, given, name):
    with other_cluster(three, tmp_path / "other", 4) as other:
        before = listed(three).id, listed(other, name).address
        three.stop(2)
        other.stop(name)
        with pytest.raises(ConfigError, match="belongs to another cluster"):
            start(three, tmp_path / "other" / name, given=given, moved=name == "n3", name=name)
        assert (listed(three).id, listed(other, name).address) == before
        for cluster, member, keys in [(three, "n2", {b"before"}), (other, name, {b"other"})]:
            cluster.restart(member)
            cluster.member(member).wait_for_leader(TIMEOUT)
            assert set(cluster.member(member).kv) == keys


@pytest.mark.parametrize("was_joining", [False, True])
def test_a_directory_of_an_earlier_cluster_at_the_same_addresses_stops(three, tmp_path, was_joining):
    three.close()
    for name in three.names:
        (tmp_path / "real" / name).rename(tmp_path / name)
    if was_joining:
        (tmp_path / "n2" / joining.MARKER).touch()
    with coterie.Cluster(3, tmp_path / "real", timeout=TIMEOUT, **SMALL) as new:
        real = listed(new)
        new.stop(2)
        with (
            start(new, tmp_path / "n2") as old,
            pytest.raises(ConfigError, match="belongs to another cluster"),
        ):
            old.wait_for_leader(TIMEOUT)
        assert listed(new).id == real.id
        assert not list(new.member(0).kv)
    with start(three, tmp_path / "n1", name="n1"), start(three, tmp_path / "n2") as old:
        assert old.kv.get("before", timeout=TIMEOUT) == b"kept"
