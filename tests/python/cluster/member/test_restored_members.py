"""Restored members form a new cluster together, and a restored directory joins no other one."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.__main__ import main
from coterie._cluster.member import health
from coterie._cluster.member.member import runtime_of
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SECRET = b"s" * 32


class Restores:
    """A backup with one key, and the members that begin with it."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        self.peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
        with coterie.Member("old", listen="127.0.0.1:0", data_dir=directory / "old", secret=SECRET) as old:
            old.kv["saved"] = "1"
        self.back_up()

    def back_up(self) -> None:
        assert main(["backup", str(self.directory / "old"), str(self.directory / "backup")]) == 0

    def restore(self, names: str, *options: str) -> None:
        peers = ",".join(f"{name}={address}" for name, address in self.peers.items())
        # As with another copy of the backup. Otherwise the command would refuse a repetition.
        (self.directory / ".restores").unlink(missing_ok=True)
        for name in names:
            shutil.rmtree(self.directory / name, ignore_errors=True)
            words = ["--data-dir", str(self.directory / name), "--name", name, "--peers", peers, *options]
            assert main(["restore", str(self.directory / "backup"), *words]) == 0

    def ask(self, command: str, names: str, *options: str) -> int:
        (self.directory / "secret").write_bytes(SECRET)
        url = "coterie://" + ",".join(self.peers[name] for name in names)
        trust = ["--secret-file", str(self.directory / "secret")]
        return main([command, url, "--timeout", str(TIMEOUT), *trust, *options])

    def start(self, name: str, **settings: Any) -> coterie.Member:
        settings = {"listen": self.peers.get(name, "127.0.0.1:0"), "secret": SECRET} | settings
        member = coterie.Member(name, data_dir=self.directory / name, timeout=TIMEOUT, **settings)
        self._stack.callback(member.close)
        return member


@pytest.fixture
def restores(tmp_path: Path) -> Iterator[Restores]:
    with ExitStack() as stack:
        yield Restores(tmp_path, stack)


def assert_refused(restores: Restores, name: str) -> None:
    with pytest.raises(coterie.CoterieError, match=r"is a member of the cluster already.*empty directory"):
        eventually(runtime_of(restores.start(name)).raise_if_failed)


def trouble_of(client: coterie.client.Client) -> str:
    with pytest.raises(coterie.UnavailableError) as raised:
        client.kv.get("any", timeout=1)
    return str(raised.value)


@pytest.mark.slow
def test_a_member_that_is_restored_again_does_not_take_its_old_place(restores: Restores) -> None:
    restores.restore("abc")
    a, b, c = map(restores.start, "abc")
    assert c.kv["saved"] == b"1"
    c.close()
    a.kv["acknowledged"] = "1"
    a.close()
    b.close()
    restores.restore("b")
    c = restores.start("c")
    assert_refused(restores, "b")
    restores.start("a")
    assert c.kv["acknowledged"] == b"1"


@pytest.mark.slow
def test_a_directory_of_an_earlier_restore_does_not_join_a_later_one(restores: Restores) -> None:
    restores.restore("abc")
    members = [*map(restores.start, "abc")]
    members[2].kv["first"] = "1"
    for member in members:
        member.close()
    restores.restore("ab")
    left = restores.start("c")
    for name in "ab":
        assert_refused(restores, name)
    left.close()
    restores.restore("abc")
    assert [entry.key for entry in [*map(restores.start, "abc")][2].kv.range()] == [b"saved"]


@pytest.mark.slow
def test_an_old_member_stops_when_it_finds_a_restored_cluster(restores: Restores) -> None:
    old = [restores.start(name, peers=restores.peers) for name in "abc"]
    assert all("saved" not in member.kv for member in old)
    for member in old:
        member.close()
    (restores.directory / "c").rename(restores.directory / "before")
    restores.restore("abc")
    members = [*map(restores.start, "abc")]
    assert all("saved" in member.kv for member in members)
    members[2].close()
    shutil.rmtree(restores.directory / "c")
    (restores.directory / "before").rename(restores.directory / "c")
    returned = restores.start("c")
    eventually(returned._member.has_ended)
    with pytest.raises(coterie.ConfigError, match="belongs to another cluster"):
        returned.wait_for_leader(0)


@pytest.mark.slow
@pytest.mark.parametrize(("odd", "options"), [("c", ["--above", "77"]), ("a", None), ("b", None)])
def test_members_that_begin_with_different_data_form_no_cluster_until_that_is_corrected(
    restores: Restores, caplog: pytest.LogCaptureFixture, odd: str, options: list[str] | None
) -> None:
    restores.restore("abc".replace(odd, ""))
    if options:
        restores.restore(odd, *options)
    members = {name: restores.start(name, peers=restores.peers) for name in "abc"}
    eventually(lambda: caplog.text.count("begins with other data") >= 4)
    members[odd].close()
    restores.restore(odd)
    assert restores.start(odd).kv["saved"] == b"1"


@pytest.mark.slow
def test_a_restored_cluster_takes_a_new_member_only_with_an_empty_directory(restores: Restores) -> None:
    restores.restore("abc")
    a, _, c = map(restores.start, "abc")
    assert c.kv["saved"] == b"1"
    c.close()
    a.members.remove("c")
    restores.restore("c")
    c = restores.start("c")
    with pytest.raises(coterie.CoterieError, match="has a restored directory"):
        a.members.add("c", c.address)
    c.close()
    shutil.rmtree(restores.directory / "c")
    c = restores.start("c", peers=restores.peers)
    a.members.add("c", c.address)
    a.members.promote("c")
    assert c.kv["saved"] == b"1"
    assert {member.name for member in c.members} == {"a", "b", "c"}


@pytest.mark.slow
def test_members_with_certificates_form_a_cluster_from_a_backup_with_roles(restores: Restores) -> None:
    directory = restores.directory
    with coterie.Member("old", listen="127.0.0.1:0", data_dir=directory / "old", secret=SECRET) as old:
        old.roles.grant("ann", read="")
        old.roles.enable()
    restores.back_up()
    restores.restore("abc")
    assert main(["certs", str(directory / "tls"), *(f"{name}=127.0.0.1" for name in "abc")]) == 0
    files = {name: (f"{name}.pem", f"{name}-key.pem", "authority.pem") for name in "abc"}
    members = [
        restores.start(name, tls=tuple(directory / "tls" / it for it in files[name])) for name in "abc"
    ]
    assert [member.kv["saved"] for member in members] == [b"1"] * 3


@pytest.mark.slow
def test_the_doctors_advice_saves_the_writes_of_an_old_member_that_returns(
    restores: Restores, capsys: pytest.CaptureFixture[str]
) -> None:
    old = [restores.start(name, peers=restores.peers) for name in "abc"]
    old[0].kv["today"] = "only on a"
    assert "today" in old[0].kv
    for member in old:
        member.close()
    address = restores.peers.pop("a")
    restores.restore("bc")
    restores.peers["a"] = address
    assert [member.kv["saved"] for member in [*map(restores.start, "bc")]] == [b"1"] * 2
    returned, file = restores.start("a"), restores.directory / "rescued"
    capsys.readouterr()
    assert restores.ask("doctor", "abc", "--json") == 1
    finding = json.loads(capsys.readouterr().out)["findings"][0]
    assert (finding["fault"], finding["member"]) == ("separate clusters", "a")
    assert "which has no leader now: one of the two was made by a restore" in finding["text"]
    assert restores.ask("backup", "a", str(file)) == 1
    assert "another cluster answers" in capsys.readouterr().err
    assert not file.exists()
    assert restores.ask("backup", "abc", str(restores.directory / "current")) == 0
    returned.close()
    values = {"DIRECTORY": str(restores.directory / "a"), "FILE": str(file)}
    assert main([values.get(word, word) for word in finding["command"].partition("#")[0].split()[1:]]) == 0
    assert b"only on a" in file.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(("names", "leftovers"), [("abc", "c"), ("abcde", "de")])
def test_new_clients_pass_over_leftover_members_to_a_restored_one(
    restores: Restores, names: str, leftovers: str
) -> None:
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}
    url = "coterie://" + ",".join(reversed(peers.values()))
    restores.peers = peers
    old = [restores.start(name, peers=peers) for name in names]
    with coterie.connect(url, secret=SECRET, timeout=TIMEOUT) as served:
        served.kv["lost"] = "1"
        assert all("lost" in member.kv for member in old)
        for member in old:
            member.close()
        for name in leftovers:
            restores.start(name, peers=peers)
        eventually(lambda: "knows of no leader" in trouble_of(served))
        restores.peers = {"a": peers["a"]}
        restores.restore("a")
        restores.start("a").kv["restored"] = "1"
        for _ in range(3):
            with coterie.connect(url, secret=SECRET, timeout=TIMEOUT) as new:
                new.kv["written"] = "1"
                assert "restored" in new.kv
        eventually(lambda: "another cluster answers" in trouble_of(served))


@pytest.mark.slow
def test_a_restored_member_at_an_unlisted_address_wins_no_client(restores: Restores) -> None:
    peers = restores.peers
    old = [restores.start(name, peers=peers) for name in "abc"]
    assert all("saved" not in member.kv for member in old)
    for member in old:
        member.close()
    restores.start("a", peers=peers)
    restores.peers = {"x": f"127.0.0.1:{free_ports(1)[0]}"}
    restores.restore("x")
    assert "saved" in restores.start("x").kv
    url = "coterie://" + ",".join([*restores.peers.values(), *peers.values()])
    with coterie.connect(url, secret=SECRET, timeout=2) as client, pytest.raises(coterie.UnavailableError):
        client.kv.get("saved")


@pytest.mark.slow
def test_status_has_the_table_and_the_figures_of_one_cluster(
    restores: Restores, capsys: pytest.CaptureFixture[str]
) -> None:
    restores.start("a").kv["a"] = "1"
    # With its later term, this cluster is the one in the table.
    for _ in range(2):
        with restores.start("b") as member:
            member.kv["b"] = "1"
    restores.start("b").kv["b"] = "1"
    for names in ("ab", "ba"):
        capsys.readouterr()
        assert restores.ask("status", names, "--json") == 0
        printed = json.loads(capsys.readouterr().out)
        assert [member["id"] for member in printed["members"]] == [printed["status"]["member"]]
    restores.ask("status", "ab")
    assert "runs, but belongs to another cluster" in capsys.readouterr().out


@pytest.mark.slow
def test_status_says_that_a_member_waits_to_form_a_cluster(
    restores: Restores, capsys: pytest.CaptureFixture[str]
) -> None:
    restores.restore("a")
    restores.start("a")
    capsys.readouterr()
    assert restores.ask("status", "a", "--timeout", "3") == 1
    [line] = capsys.readouterr().out.splitlines()
    assert "waits for the other members" in line


@pytest.mark.slow
def test_restored_members_name_the_missing_ones_and_the_way_to_go_on_without_them(
    restores: Restores, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "coterie")
    restores.restore("ab")
    waiting = [*map(restores.start, "ab")]
    advice = "at the first start all members must run. To go on without them, restore the others again"
    eventually(lambda: f"waits for c ({restores.peers['c']}): {advice}" in caplog.text)
    for member in waiting:
        member.close()
    del restores.peers["c"]
    restores.restore("ab")
    assert [member.kv["saved"] for member in [*map(restores.start, "ab")]] == [b"1"] * 2


@pytest.mark.slow
def test_a_restore_above_the_quota_is_reported_until_the_store_has_room(
    restores: Restores, capsys: pytest.CaptureFixture[str]
) -> None:
    with restores.start("old") as old:
        # With keys this small, the file is furthest below the size of the store.
        old.kv.put_many({str(number): "" for number in range(100)})
        quota = old.status().bytes - 1
    restores.back_up()
    restores.peers = {"a": restores.peers["a"]}
    restores.restore("a", "--quota", str(quota))
    assert f"the quota is {quota:,}" in capsys.readouterr().err

    def advice() -> str:
        assert restores.ask("status", "a", "--check") == 0, "it is about members, for rolling restarts"
        assert "the store is full" in capsys.readouterr().out
        restores.ask("doctor", "a", "--json")
        findings = json.loads(capsys.readouterr().out)["findings"]
        return next(it["command"] for it in findings if it["fault"] == "store full")

    with restores.start("a") as member:
        eventually(lambda: "quota" in health.why_not_healthy(member))
        assert "--quota" in advice()
        for refused in (member.disarm, lambda: member.kv.put("x", "1")):
            with pytest.raises(coterie.QuotaError):
                refused()
    with restores.start("a", quota=10 * quota) as member:
        eventually(lambda: not member.status().alarm)
        member.kv["x"] = "1"
        assert restores.ask("status", "a", "--check") == 0
        assert "the store is full" not in capsys.readouterr().out
