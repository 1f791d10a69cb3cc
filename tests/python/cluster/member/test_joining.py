"""An empty member adds itself to a cluster, or replaces the member of its name, and never forms a second cluster."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import AuthError, ConfigError, Member, RequestError, UnavailableError
from coterie.__main__ import main
from coterie._cluster.member import defaults, health, joining, probes
from coterie._cluster.member.member import runtime_of
from coterie._cluster.operations.certificates import issue
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually, refusing_address


@pytest.fixture
def three(tmp_path: Path) -> Iterator[coterie.Cluster]:
    with coterie.Cluster(3, tmp_path, timeout=TIMEOUT, snapshot_entries=20) as cluster:
        with cluster.connect(timeout=TIMEOUT) as client:
            for number in range(50):
                client.kv["number"] = str(number)
        yield cluster


def joiner(cluster: coterie.Cluster, directory: Path, name: str = "d", **settings: Any) -> Member:
    settings = {"listen": "127.0.0.1:0", "join": cluster.url, "secret": cluster.secret} | settings
    return Member(name, data_dir=directory / name, **settings)


def votes(cluster: coterie.Cluster) -> dict[str, bool]:
    with cluster.connect(timeout=TIMEOUT) as client:
        client.status()
        return {each.name: each.vote is not None for each in client.members}


@pytest.mark.slow
def test_a_member_joins_once_and_later_starts_undo_no_decision(
    three: coterie.Cluster, tmp_path: Path
) -> None:
    with joiner(three, tmp_path) as member:
        member.wait_for_leader(TIMEOUT)
        assert (member.kv.get("number", timeout=TIMEOUT), votes(three)["d"]) == (b"49", True)
        member.demote("d", timeout=TIMEOUT)
    with refusing_address() as nowhere, joiner(three, tmp_path, join=f"coterie://{nowhere}") as member:
        member.wait_for_leader(TIMEOUT)
        assert not votes(three)["d"]
    three.member(0).remove("d", timeout=TIMEOUT)
    with joiner(three, tmp_path) as member:
        eventually(lambda: health.was_removed(member))
        assert "d" not in votes(three)


@pytest.mark.slow
def test_an_observer_joins_and_a_join_that_was_interrupted_goes_on(
    three: coterie.Cluster, tmp_path: Path
) -> None:
    with joiner(three, tmp_path, role="observer") as member:
        member.wait_for_leader(TIMEOUT)
        assert member.role == "observer"
        assert (member.kv.get("number", timeout=TIMEOUT), votes(three)["d"]) == (b"49", False)
        identity = member._member.id
    # As after a crash between `add` and `promote`.
    (tmp_path / "d" / joining.MARKER).touch()
    with joiner(three, tmp_path) as member:
        member.wait_for_leader(TIMEOUT)
        assert (member._member.id, votes(three)["d"]) == (identity, True)


@pytest.mark.slow
@pytest.mark.parametrize("given", ["peers", "join", "both"])
def test_a_member_whose_directory_is_lost_replaces_itself(
    three: coterie.Cluster, tmp_path: Path, given: str
) -> None:
    lost = three.wait_for_leader()
    name, peers = three.names[lost], {each.name: each.address for each in three.member(lost).members}
    three.kill(lost)
    shutil.rmtree(tmp_path / name)
    settings = {"peers": {"join": None, "peers": peers}, "join": {}, "both": {"peers": peers}}[given]
    with joiner(three, tmp_path, name, listen=peers[name], **settings) as member:
        member.wait_for_leader(TIMEOUT)
        assert votes(three) == dict.fromkeys(three.names, True)
        three.kill((lost + 1) % 3)
        assert member.kv.get("number", timeout=TIMEOUT) == b"49"


@pytest.mark.slow
def test_a_member_with_peers_and_a_new_name_joins_unless_a_client_adds_it(
    three: coterie.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    peers = {each.name: each.address for each in three.member(0).members}
    monkeypatch.setattr(joining, "_ADD_TIMEOUT", TIMEOUT)
    with joiner(three, tmp_path, "d", join=None, peers=peers | {"d": "127.0.0.1:0"}) as added:
        three.member(0).add("d", added.address, timeout=TIMEOUT)
        eventually(lambda: runtime_of(added).joining and not runtime_of(added).joining._thread.is_alive())
        monkeypatch.setattr(joining, "_ADD_TIMEOUT", 0)
        with joiner(three, tmp_path, "e", join=None, peers=peers | {"e": "127.0.0.1:0"}) as member:
            member.wait_for_leader(TIMEOUT)
            assert (votes(three)["d"], votes(three)["e"]) == (False, True)


def test_empty_members_whose_join_names_their_peers_form_a_cluster_that_a_further_one_joins(
    tmp_path: Path,
) -> None:
    peers = {name: f"127.0.0.1:{port}" for name, port in zip("ab", free_ports(2), strict=True)}
    settings: dict[str, Any] = {
        "peers": peers,
        "join": "coterie://" + ",".join(peers.values()),
        "secret": bytes(32),
    }
    with (
        Member("a", data_dir=tmp_path / "a", **settings),
        Member("b", data_dir=tmp_path / "b", **settings),
        Member("c", data_dir=tmp_path / "c", listen="127.0.0.1:0", **settings) as third,
    ):
        third.wait_for_leader(TIMEOUT)
        eventually(lambda: sum(each.vote is not None for each in third.members) == 3)


@pytest.mark.slow
def test_a_member_that_has_formed_a_second_cluster_stops_and_starts_no_more(
    three: coterie.Cluster, tmp_path: Path
) -> None:
    address = three.member(0).address
    three.kill(0)
    shutil.rmtree(tmp_path / "n0")
    why = "belongs to an older cluster with a member of that name"
    with joiner(three, tmp_path, "n0", listen=address, join=None) as alone:
        eventually(alone._member.has_ended)
        assert why in str(alone._member.failure())
    with pytest.raises(ConfigError, match=why):
        joiner(three, tmp_path, "n0", listen=address, join=None)


class Grown:
    """A cluster that a and b have formed and c, d and e have joined. All have stopped, and a and b are wiped."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack = directory, stack
        self._addresses = {
            name: f"127.0.0.1:{port}" for name, port in zip("abcde", free_ports(5), strict=True)
        }
        members = [self.start("a"), self.start("b")]
        for name in "cde":
            members.append(self.start(name, join=f"coterie://{self._addresses['a']}"))
            members[-1].wait_for_leader(TIMEOUT)
        for member in members:
            member.kv["age"] = "old"
        stack.close()
        for name in "ab":
            shutil.rmtree(directory / name)

    def start(self, name: str, **settings: Any) -> Member:
        peers = {each: self._addresses[each] for each in "ab"} if name in "ab" else None
        settings |= {
            "listen": self._addresses[name],
            "peers": peers,
            "secret": bytes(32),
            "segment_bytes": 1 << 16,
        }
        member = Member(name, data_dir=self._directory / name, timeout=TIMEOUT, **settings)
        self._stack.callback(member.close)
        return member


@pytest.fixture
def grown(tmp_path: Path) -> Iterator[Grown]:
    with ExitStack() as stack:
        yield Grown(tmp_path, stack)


def assert_yields(member: Member) -> None:
    eventually(member._member.has_ended)
    assert "belongs to an older cluster" in str(member._member.failure())


@pytest.mark.slow
def test_a_second_cluster_of_several_members_stops_when_the_older_one_reaches_it(grown: Grown) -> None:
    second = [*map(grown.start, "ab")]
    for member in second:
        member.kv["age"] = "new"
    older = [*map(grown.start, "cde")]
    for member in second:
        assert_yields(member)
    assert [member.kv["age"] for member in older] == [b"old"] * 3


@pytest.mark.slow
def test_a_member_that_the_older_cluster_has_reached_serves_no_second_one(grown: Grown) -> None:
    # Alone, c cannot admit b.
    older, reached = grown.start("c"), grown.start("b")
    eventually(lambda: reached._status()["has_met_cluster"])
    older.close()
    founder = grown.start("a")
    assert_yields(reached)
    older, *_ = map(grown.start, "cde")
    assert_yields(founder)
    assert older.kv["age"] == b"old"


@pytest.mark.slow
def test_wiped_founders_join_through_the_members_that_reach_them(grown: Grown) -> None:
    for name in "cde":
        grown.start(name)
    for name in "ab":
        member = grown.start(name)
        member.wait_for_leader(TIMEOUT)
        assert member.kv["age"] == b"old"


@pytest.mark.slow
@pytest.mark.parametrize("given", ["peers", "join"])
def test_a_wiped_member_is_not_ready_until_a_majority_lets_it_join(
    three: coterie.Cluster, tmp_path: Path, given: str
) -> None:
    peers = {each.name: each.address for each in three.member(0).members}
    three.stop(1)
    three.stop(2)
    shutil.rmtree(tmp_path / "n1")
    settings: dict[str, Any] = {"join": None, "peers": peers} if given == "peers" else {}
    with joiner(three, tmp_path, "n1", listen=peers["n1"], **settings) as member:
        eventually(
            lambda: "not joined the cluster: no majority of the voters" in health.why_not_ready(member)
        )
        three.restart(2)
        eventually(lambda: health.why_not_ready(member) == "")
        assert member.kv.get("number", timeout=TIMEOUT) == b"49"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["remove", "demote"])
def test_no_change_leaves_the_running_voters_without_a_majority(three: coterie.Cluster, change: str) -> None:
    three.kill(2)
    with three.connect(timeout=TIMEOUT) as client:
        client.kv["color"] = "green"
        eventually(
            lambda: all(
                len([it for it in three.member(n)._status()["members"] if it["connected"]]) == 1
                for n in (0, 1)
            )
        )
        for name in ("n0", "n1"):
            with pytest.raises(RequestError, match=r"would lose its majority.*First start or remove n2"):
                getattr(client.members, change)(name)
        getattr(client.members, change)("n2")
        client.kv["color"] = "red"


@pytest.mark.slow
def test_a_member_stops_when_a_copy_has_taken_its_place(tmp_path: Path) -> None:
    with coterie.Cluster(3, tmp_path, timeout=TIMEOUT, segment_bytes=1 << 16) as three:
        three.member(0).kv["color"] = "green"
        address = three.member(0).address
        three.stop(0)
        shutil.copytree(tmp_path / "n0", tmp_path / "copy" / "n0")
        settings: dict[str, Any] = {"join": None, "segment_bytes": 1 << 16}
        with joiner(
            three, tmp_path / "copy", "n0", listen=f"127.0.0.1:{free_ports(1)[0]}", **settings
        ) as copy:
            assert copy.kv.get("color", timeout=TIMEOUT) == b"green"
            why = f"was started at {copy.address}, and has taken the place of"
            with joiner(three, tmp_path, "n0", listen=address, **settings) as original:
                eventually(original._member.has_ended)
                assert why in str(original._member.failure())
            with pytest.raises(ConfigError, match=why):
                joiner(three, tmp_path, "n0", listen=address, **settings)
            assert copy.kv.get("color", timeout=TIMEOUT) == b"green"


@pytest.mark.slow
def test_a_copy_of_a_directory_does_not_start_while_its_member_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "_ANSWER_TIMEOUT", TIMEOUT)
    with coterie.Cluster(3, tmp_path, timeout=TIMEOUT, segment_bytes=1 << 16) as three:
        three.member(0).kv["color"] = "green"
        three.stop(0)
        shutil.copytree(tmp_path / "n0", tmp_path / "copy" / "n0")
        three.restart(0)
        elsewhere = {"listen": f"127.0.0.1:{free_ports(1)[0]}", "join": None, "segment_bytes": 1 << 16}
        # A start that reaches no peer must not make the copy forget where its original runs.
        with joiner(three, tmp_path / "copy", "n0", secret=bytes(32), **elsewhere) as refused:
            eventually(lambda: refused._member.status()["members"])
        with pytest.raises(ConfigError, match="is a copy of the directory of 'n0', which runs at"):
            joiner(three, tmp_path / "copy", "n0", **elsewhere)
        with pytest.raises(ConfigError, match="is in use by process"):
            joiner(three, tmp_path, "n0", **elsewhere)
        three.stop(0)
        with joiner(three, tmp_path, "n0", **elsewhere) as moved:
            assert moved.kv.get("color", timeout=TIMEOUT) == b"green"


@pytest.mark.slow
def test_a_member_that_runs_is_not_replaced_and_a_wrong_secret_ends_the_attempt(
    three: coterie.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "_ANSWER_TIMEOUT", TIMEOUT)
    before = three.member(0).members.list()
    with joiner(three, tmp_path / "other", "n1") as member, pytest.raises(ConfigError, match="'n1' runs at"):
        member.wait_for_leader(TIMEOUT)
    with (
        joiner(three, tmp_path, secret=bytes(32)) as member,
        pytest.raises(AuthError, match="secret differs"),
    ):
        member.wait_for_leader(TIMEOUT)
    assert [each.id for each in three.member(0).members] == [each.id for each in before]


@pytest.mark.slow
def test_without_a_majority_a_member_waits_and_forms_nothing(three: coterie.Cluster, tmp_path: Path) -> None:
    three.stop(1)
    three.stop(2)
    with joiner(three, tmp_path, peers={"d": "127.0.0.1:0"}, timeout=0.2) as member:
        eventually(
            lambda: runtime_of(member).joining and "just started" not in runtime_of(member).joining.obstacle
        )
        with pytest.raises(UnavailableError, match="has not joined after 0 s"):
            member.wait_for_leader(0)
        assert (member.role, member.members.list()) == ("waiting", [])
    three.restart(1)
    with joiner(three, tmp_path) as member:
        member.wait_for_leader(TIMEOUT)
        eventually(lambda: health.why_not_ready(member) == "")
        assert votes(three)["d"]


@pytest.mark.slow
def test_a_directory_of_another_cluster_cannot_join(
    three: coterie.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "_ANSWER_TIMEOUT", TIMEOUT)
    backup, peers = str(tmp_path / "backup"), "d=127.0.0.1:1,e=127.0.0.1:2"
    assert main(["backup", three.url, backup, "--secret-file", str(tmp_path / "secret")]) == 0
    assert main(["restore", backup, "--data-dir", str(tmp_path / "d"), "--name", "d", "--peers", peers]) == 0
    with pytest.raises(ConfigError, match="a restored directory starts a new cluster"):
        joiner(three, tmp_path)
    with joiner(three, tmp_path, "alone", join=None) as member:
        member.kv.put("colour", "green", timeout=TIMEOUT)
        own = member.url
    with pytest.raises(ConfigError, match="has a cluster of its own"):
        joiner(three, tmp_path, "alone")
    with joiner(three, tmp_path, "alone", join=own) as member:
        assert member.kv.get("colour", timeout=TIMEOUT) == b"green"


@pytest.mark.slow
def test_with_roles_a_member_needs_the_right_to_administer(tmp_path: Path) -> None:
    shared, own = (issue(tmp_path / "certificates", name) for name in ("members", "d"))
    with coterie.Cluster(1, tls=shared, timeout=TIMEOUT) as cluster:
        roles = cluster.member(0).roles
        roles.enable()
        with joiner(cluster, tmp_path, tls=own) as member, pytest.raises(AuthError, match="administer"):
            member.wait_for_leader(TIMEOUT)
        roles.grant("d", administer=True)
        with joiner(cluster, tmp_path, tls=own) as member:
            member.wait_for_leader(TIMEOUT)
            assert votes(cluster) == {"n0": True, "d": True}


def test_the_default_address_is_the_one_that_the_others_know(tmp_path: Path) -> None:
    peers = {"a": "10.0.0.1:7000"}
    assert defaults.listen_address("a", peers, None, [], tmp_path) == "10.0.0.1:7000"
    assert defaults.listen_address("a", peers, "10.0.0.1:7000", [], tmp_path) == "127.0.0.1:7433"
    assert defaults.listen_address("a", {}, None, [], tmp_path) == "127.0.0.1:7433"
    assert defaults.listen_address("a", {}, None, ["no..host:1", "127.0.0.1:1"], tmp_path) == "127.0.0.1:7433"
    with pytest.raises(ConfigError, match="give `listen`"):
        defaults.listen_address("a", {}, None, ["no..host:1"], tmp_path)
    (tmp_path / "member.json").write_text(json.dumps({"listen": "10.0.0.4:7433"}))
    assert defaults.listen_address("a", {}, None, ["no..host:1"], tmp_path) == "10.0.0.4:7433"


def test_addresses_with_which_no_member_can_join_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="the address of a cluster"):
        Member("a", data_dir=tmp_path, join="memory:")
    with pytest.raises(ConfigError, match="give `advertise`"):
        Member("a", data_dir=tmp_path, join="coterie://127.0.0.1:1", listen="0.0.0.0:0")
