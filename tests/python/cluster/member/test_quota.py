"""The quota is the cluster's: no member's setting changes what a logged command has done. History stays within its part."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Member, QuotaError, StorageError
from coterie.__main__ import main
from support.cluster.old_formats import unpack
from support.cluster.quota import fill_store
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SECRET = b"s" * 32
SMALL, LARGE = 50_000, 500_000
VALUE = bytes(10_000)


def start(directory: Path, name: str = "a", **settings: Any) -> Member:
    settings = {"listen": "127.0.0.1:0", "secret": SECRET, "segment_bytes": 1 << 20, **settings}
    return Member(name, data_dir=directory / name, timeout=TIMEOUT, **settings)


def report(member: Member) -> Any:
    return json.loads(member._core.report((1 << 64) - 1, TIMEOUT))


def contents(member: Member) -> dict[bytes, tuple[bytes, int]]:
    return {entry.key: (entry.value, entry.mod_revision) for entry in member.kv.range("")}


def fill(member: Member) -> dict[bytes, tuple[bytes, int]]:
    """Write until the store is full, and once more. Return what it holds."""
    member.kv["balance"] = "100"
    with contextlib.suppress(QuotaError):
        for number in range(10):
            member.kv[f"large/{number}"] = VALUE
    fill_store(member.kv)
    with pytest.raises(QuotaError):
        member.kv["balance"] = "refused"
    return contents(member)


class Three:
    """Three members in this process, each with settings of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.peers = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
        self.members: dict[str, Member] = {}

    def start(self, name: str, **settings: Any) -> Member:
        """Start a member, or start it again."""
        if name in self.members:
            self.members.pop(name).close()
        self.members[name] = start(
            self.directory, name, listen=self.peers[name], peers=self.peers, **settings
        )
        return self.members[name]

    def await_quota(self, quota: int) -> None:
        eventually(lambda: {report(member)["quota"] for member in self.members.values()} == {quota})


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Three]:
    cluster = Three(tmp_path)
    yield cluster
    for member in cluster.members.values():
        member.close()


@pytest.mark.slow
@pytest.mark.parametrize("is_of_format_4", [True, False])
@pytest.mark.parametrize("quota", [LARGE, None])
def test_refused_writes_stay_refused_after_a_restart_with_another_quota(
    tmp_path: Path, is_of_format_4: bool, quota: int | None
) -> None:
    if is_of_format_4:
        before = unpack("full-4", tmp_path)
    else:
        with start(tmp_path, quota=SMALL) as member:
            before = fill(member)
    for _ in range(2):
        with start(tmp_path, quota=quota) as member:
            assert contents(member) == before
            eventually(lambda: report(member)["quota"] == (quota or SMALL))


@pytest.mark.slow
def test_acknowledged_writes_stay_after_a_restart_with_a_lower_quota(tmp_path: Path) -> None:
    with start(tmp_path) as member:
        member.kv.put_many({f"large/{number}": VALUE for number in range(10)})
        before = contents(member)
    with start(tmp_path, quota=SMALL) as member:
        with pytest.raises(QuotaError, match=str(SMALL)):
            member.kv["more"] = "refused"
        assert contents(member) == before


@pytest.mark.slow
def test_a_raised_quota_holds_for_the_first_command_although_a_snapshot_has_the_old_one(
    tmp_path: Path,
) -> None:
    with start(tmp_path, quota=SMALL, snapshot_entries=5) as member:
        fill(member)
        eventually(lambda: list((tmp_path / "a" / "snap").glob("*.snap")))
    with start(tmp_path, quota=LARGE) as member:
        member.disarm()
        member.kv["more"] = bytes(SMALL)


@pytest.mark.slow
def test_a_rolling_restart_raises_the_quota_of_members_with_and_without_a_snapshot(three: Three) -> None:
    for name in "abc":
        three.start(name, quota=SMALL, snapshot_entries=5 if name == "a" else 100_000)
    before = fill(three.members["a"])
    eventually(lambda: list((three.directory / "a" / "snap").glob("*.snap")))
    for name in "abc":
        assert contents(three.start(name, quota=LARGE)) == before
    three.await_quota(LARGE)
    three.members["b"].disarm()
    three.members["b"].kv["more"] = bytes(SMALL)
    assert all(member.kv["more"] == bytes(SMALL) for member in three.members.values())


@pytest.mark.slow
def test_members_with_different_settings_hold_the_same_and_the_one_without_effect_is_named(
    three: Three, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    three.start("a", quota=SMALL)
    three.start("b", quota=SMALL)
    three.start("c", quota=LARGE, role="observer")
    before = fill(three.members["c"])
    assert contents(three.members["a"]) == before
    (tmp_path / "secret").write_bytes(SECRET)
    where = [three.members["a"].url, "--secret-file", str(tmp_path / "secret"), "--timeout", str(TIMEOUT)]
    main(["logs", *where])
    assert (
        f"c: has the setting `quota` {LARGE}, but the cluster's quota is {SMALL}" in capsys.readouterr().out
    )
    main(["doctor", *where])
    assert f"c has --quota {LARGE}" in capsys.readouterr().out


@pytest.mark.slow
def test_a_new_member_applies_the_log_of_format_4_under_the_quota_of_that_time(tmp_path: Path) -> None:
    before = unpack("full-4", tmp_path)
    with start(tmp_path, quota=LARGE) as first:
        peers = {"a": first.address, "b": "127.0.0.1:0"}
        with start(tmp_path, "b", quota=LARGE, peers=peers) as second:
            first.add("b", second.address)
            assert contents(second) == before
        with start(tmp_path, "b", quota=LARGE) as second:
            assert contents(second) == before


def restored(directory: Path, backup: Path, *options: str) -> Path:
    target = directory / "restored"
    assert main(["restore", str(backup), "--data-dir", str(target / "a"), "--name", "a", *options]) == 0
    return target


@pytest.mark.slow
def test_the_backup_of_a_directory_has_no_refused_write_and_a_restored_quota_can_be_raised(
    tmp_path: Path,
) -> None:
    before = unpack("full-4", tmp_path)
    assert main(["backup", str(tmp_path / "a"), str(tmp_path / "backup")]) == 0
    target = restored(tmp_path, tmp_path / "backup", "--quota", str(SMALL))
    with start(target) as member:
        assert contents(member) == before
        assert report(member)["quota"] == SMALL
    with start(target, quota=LARGE) as member:
        member.kv["more"] = bytes(SMALL)


@pytest.mark.slow
def test_a_directory_of_an_earlier_release_is_read_under_the_quota_that_is_given_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = unpack("full-4", tmp_path)
    backup = ["backup", str(tmp_path / "a"), str(tmp_path / "backup")]
    assert main([*backup, "--quota", str(LARGE)]) != 0
    assert "has recorded its quota" in capsys.readouterr().err
    (tmp_path / "a" / "quota").unlink()  # earlier releases did not write it
    assert main(backup) == 1
    assert "add --quota" in capsys.readouterr().err
    assert main([*backup, "--quota", str(SMALL)]) == 0
    for directory, quota in [
        (restored(tmp_path, tmp_path / "backup"), None),
        (tmp_path, SMALL),
        (tmp_path, LARGE),
    ]:
        with start(directory, quota=quota) as member:
            assert contents(member) == before


def test_a_member_does_not_guess_a_damaged_quota(tmp_path: Path) -> None:
    with start(tmp_path) as member:
        member.kv["colour"] = "green"
    (tmp_path / "a" / "quota").write_bytes(bytes(12))
    with pytest.raises(StorageError, match=r"quota.* is damaged"):
        start(tmp_path)


def test_roles_can_be_changed_in_a_full_store_but_no_lock_is_acquired(tmp_path: Path) -> None:
    with start(tmp_path, quota=SMALL) as member:
        member.roles.grant("greedy", write="")
        fill(member)
        member.roles.enable()
        member.roles.revoke("greedy")
        member.roles.disable()
        assert "greedy" not in member.roles.rights()
        with pytest.raises(QuotaError):
            member.lock("job").acquire()


@pytest.mark.slow
def test_the_history_of_a_large_delete_goes_without_further_writes_and_after_watches_have_it(
    tmp_path: Path,
) -> None:
    with start(tmp_path, quota=LARGE) as member:
        for number in range(30):
            revision = member.kv.put(f"large/{number}", VALUE)
        with member.watch("large/", revision + 1) as watch:
            member.kv.delete(prefix="large/")
            assert len(watch.next_batch()) == 30
        eventually(lambda: member.status().bytes <= LARGE / 8)
        member.compact(member.status().revision)  # as an operator does, who does not know that it is done


@pytest.mark.slow
@pytest.mark.parametrize("deleted", [0, 30, 47])
def test_history_is_discarded_before_it_fills_the_store(tmp_path: Path, deleted: int) -> None:
    with start(tmp_path, quota=LARGE) as member:
        member.kv.put_many({f"large/{number}": VALUE for number in range(deleted)})
        member.kv.delete(prefix="large/")
        for _ in range(150):
            member.kv["one"] = VALUE
        assert [entry.version for entry in member.kv.range("")] == [150]


def accepts_writes(member):
    with contextlib.suppress(QuotaError):
        return member.kv.put("more", "accepted")
    return False


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1000])
def test_a_full_store_recovers_by_itself_when_a_tenth_of_its_keys_is_deleted(tmp_path, size):
    with start(tmp_path, quota=200_000) as member:
        with pytest.raises(QuotaError):
            member.kv.put_many({f"{number % 10}/{number}": bytes(size) for number in range(5000)})
        assert not accepts_writes(member)
        member.kv.delete(prefix="0/")
        eventually(lambda: not member.status().alarm)
        assert accepts_writes(member)


@pytest.mark.slow
@pytest.mark.ci
def test_a_full_store_recovers_by_itself_when_its_keys_expire(tmp_path):
    with start(tmp_path, quota=100_000) as member:
        member.kv.put("large", bytes(10_000), ttl=2)
        fill_store(member.kv)
        assert not accepts_writes(member)
        eventually(lambda: accepts_writes(member))


def test_a_write_that_is_too_large_for_the_room_does_not_stop_the_others(tmp_path):
    with start(tmp_path, quota=100_000) as member:
        with pytest.raises(QuotaError):
            member.kv["large"] = bytes(100_000)
        assert accepts_writes(member)
        assert not member.status().alarm
