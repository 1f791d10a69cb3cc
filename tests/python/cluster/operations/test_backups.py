"""Backups during writes, restored clusters, and the errors that old clients get afterwards."""

from __future__ import annotations

import shutil
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import coterie
from coterie.__main__ import main
from coterie._cluster.member.member import runtime_of
from support.ports import free_ports
from support.waiting import TIMEOUT, eventually

SECRET = b"s" * 32


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def command(*words: str | Path) -> None:
    assert main([str(word) for word in words]) == 0


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    file = tmp_path / "secret"
    file.write_bytes(SECRET)
    return file


@pytest.mark.slow
def test_a_backup_is_one_revision_and_three_members_begin_with_it(tmp_path: Path, secret: Path) -> None:
    addresses = free_addresses(3)
    peers = dict(zip("abc", addresses, strict=True))
    url = f"coterie://{','.join(addresses)}"
    file, over = tmp_path / "backup", threading.Event()

    def write(client: coterie.Client) -> None:
        while not over.is_set():
            # Both keys are set in one revision, so they differ only in a copy that mixes revisions.
            written.append(str(len(written)))
            client.kv.transaction().put("one", written[-1]).put("two", written[-1]).commit()

    written: list[str] = []
    first = f"coterie://{addresses[0]}"
    with (
        coterie.Member("old", listen=addresses[0], data_dir=tmp_path / "old", secret=SECRET),
        coterie.connect(first, secret=SECRET, timeout=TIMEOUT) as client,
    ):
        # In parts, because one timeout covers a whole call.
        for start in range(0, 25_000, 5_000):
            client.kv.put_many({f"key/{n:05}": "v" * 100 for n in range(start, start + 5_000)})
        lock = client.lock("nightly")
        assert lock.acquire()
        writing = threading.Thread(target=write, args=(client,))
        writing.start()
        command("backup", first, file, "--secret-file", secret)
        over.set()
        writing.join()
        token, last = lock.token, client.status().revision

    for name in peers:
        directory = tmp_path / "new" / name
        listed = ", ".join(f"{name}={address}" for name, address in peers.items())
        command("restore", file, "--data-dir", directory, "--name", name, "--peers", listed)
    with ExitStack() as stack:
        for name, address in peers.items():
            settings = {"listen": address, "peers": peers, "secret": SECRET}
            stack.enter_context(coterie.Member(name, data_dir=tmp_path / "new" / name, **settings))
        client = stack.enter_context(coterie.connect(url, secret=SECRET, timeout=TIMEOUT))
        assert client.kv.count("key/") == 25_000
        assert client.kv.get("one") == client.kv.get("two")
        assert {member.name for member in client.members} == {"a", "b", "c"}
        lock = client.lock("nightly")
        assert lock.acquire(timeout=5), "no lock is part of a backup"
        assert lock.token > max(token, last)


@pytest.mark.slow
def test_old_clients_learn_that_the_cluster_was_restored_or_rolled_back(tmp_path: Path, secret: Path) -> None:
    [address] = free_addresses(1)
    url, file = f"coterie://{address}", tmp_path / "backup"
    settings = {"listen": address, "secret": SECRET}
    member = coterie.Member("a", data_dir=tmp_path / "a", **settings)
    with coterie.connect(url, secret=SECRET) as early:
        early.kv.put("k", "before")
        command("backup", url, file, "--secret-file", secret)
        member.close()
        shutil.copytree(tmp_path / "a", tmp_path / "copy")
    member = coterie.Member("a", data_dir=tmp_path / "a", **settings)
    command("restore", file, "--data-dir", tmp_path / "restored", "--name", "a")
    for directory in ("copy", "restored"):
        with coterie.connect(url, secret=SECRET, timeout=20) as old:
            for n in range(50):
                old.kv.put("k", str(n))
            lock = old.lock("door")
            assert lock.acquire()
            with old.watch("k") as watch:
                member.close()
                member = coterie.Member("a", data_dir=tmp_path / directory, **settings)
                with coterie.connect(url, secret=SECRET, timeout=20) as new:
                    new.kv.put("k", "after")
                    with pytest.raises(coterie.StoppedError, match="put back"):
                        watch.next_batch(20)
                    assert lock.lost.is_set()
                    with pytest.raises(coterie.StoppedError, match="connect anew"):
                        old.kv.get("k")
                    assert new.kv.get("k") == b"after"
    member.close()


def test_a_restore_refuses_an_invalid_backup_and_a_directory_that_is_not_empty(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "file"
    file.write_text("no backup")
    words = ["restore", str(file), "--data-dir", str(tmp_path / "a"), "--name", "a"]
    assert main(words) == 1
    assert "it is no backup" in capsys.readouterr().err
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a") as member:
        file.unlink()
        assert main(["backup", member.url, str(file)]) == 0
    assert main(words) == 1
    assert "is not empty" in capsys.readouterr().err


@pytest.mark.slow
def test_the_loss_of_a_damaged_log_can_be_accepted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with coterie.Cluster(1, tmp_path) as cluster, cluster.connect() as client:
        client.kv.put("first", "1")
        client.kv.put("last", "2")
    [journal] = (tmp_path / "n0" / "wal").iterdir()
    written = journal.read_bytes()
    at = written.index(b"last")
    journal.write_bytes(written[:at] + b"LAST" + written[at + 4 :])
    with pytest.raises(coterie.StorageError, match="coterie accept-loss"):
        coterie.Cluster(1, tmp_path)
    command("accept-loss", tmp_path / "n0")
    assert "all later writes of this member are lost" in capsys.readouterr().out
    command("accept-loss", tmp_path / "n0")
    assert "is not damaged" in capsys.readouterr().out
    with coterie.Cluster(1, tmp_path) as cluster, cluster.connect() as client:
        assert (client.kv.get("first"), client.kv.get("last")) == (b"1", None)


@pytest.mark.slow
def test_a_cluster_that_lost_its_majority_is_restored_from_one_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, left = tmp_path / "backup", tmp_path / "old" / "n0"
    with coterie.Cluster(3, tmp_path / "old") as cluster:
        with cluster.connect() as client:
            client.kv.put_many({f"key/{n}": str(n) for n in range(500)})
            lock = client.lock("nightly")
            assert lock.acquire()
            token = lock.token
        for number in (1, 2):
            cluster.kill(number)
            shutil.rmtree(tmp_path / "old" / f"n{number}")
        assert main(["backup", str(left), str(file), "--accept-loss"]) == 1
        assert "is in use by process" in capsys.readouterr().err
    assert main(["backup", str(left), str(file)]) == 1
    output = capsys.readouterr()
    assert "never received" in output.out
    assert "--accept-loss" in output.err
    assert not file.exists()
    command("backup", left, file, "--accept-loss")
    assert "500 keys" in capsys.readouterr().out
    for name in ("n0", "n1", "n2"):
        peers = "n0=127.0.0.1:1,n1=127.0.0.1:2,n2=127.0.0.1:3"
        command("restore", file, "--data-dir", tmp_path / "new" / name, "--name", name, "--peers", peers)
    with coterie.Cluster(3, tmp_path / "new") as cluster, cluster.connect(timeout=20) as client:
        assert client.kv.count("key/") == 500
        lock = client.lock("nightly")
        assert lock.acquire(timeout=5), "no lock is part of a backup"
        assert lock.token > token


@pytest.mark.slow
def test_old_members_that_come_back_do_not_disturb_the_restored_cluster(tmp_path: Path) -> None:
    addresses, file = dict(zip("abc", free_addresses(3), strict=True)), tmp_path / "backup"

    def start(name: str) -> coterie.Member:
        settings = {"listen": addresses[name], "peers": addresses, "secret": SECRET}
        return coterie.Member(name, data_dir=tmp_path / name, **settings)

    with start("a") as member, start("b"), start("c"):
        member.kv["k"] = "before"
        for name in "abcabc":  # so that the old cluster is in a later term than the new one
            member.members.transfer(name)
    command("backup", tmp_path / "a", file, "--accept-loss")
    command("restore", file, "--data-dir", tmp_path / "new", "--name", "a")
    with coterie.Member("a", data_dir=tmp_path / "new", listen=addresses["a"], secret=SECRET) as new:
        new.wait_for_leader(20)
        with start("b") as old, start("c"):
            old.wait_for_leader(20)
            old.kv["k"] = "old"
            # By now the old members have found the address, and take this member for the one that they know.
            for n in range(20):
                new.kv.put("k", f"new {n}", timeout=10)
                time.sleep(0.1)
            assert old.kv["k"] == b"old"


@pytest.mark.slow
def test_the_directory_of_the_only_voter_has_all_keys_also_after_a_snapshot(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    settings = {"listen": "127.0.0.1:0", "secret": SECRET, "snapshot_entries": 50}
    with coterie.Member("a", data_dir=tmp_path / "a", **settings) as member:
        for n in range(120):
            member.kv[f"key/{n}"] = str(n)
        snapshots = tmp_path / "a" / "snap"
        eventually(lambda: list(snapshots.glob("*.snap")))
        member.kv["last"] = "1"
    assert list(snapshots.glob("*.snap"))
    command("backup", tmp_path / "a", file)
    command("restore", file, "--data-dir", tmp_path / "b", "--name", "b")
    with coterie.Member("b", data_dir=tmp_path / "b", listen="127.0.0.1:0", secret=SECRET) as member:
        assert member.kv.count() == 121


def test_a_backup_refuses_options_of_the_other_kind_of_source(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(tmp_path / "backup")
    for words, complaint in [
        (["coterie://127.0.0.1:1", file, "--accept-loss"], "running cluster loses nothing"),
        ([str(tmp_path), file, "--timeout", "3"], "--timeout is for a running cluster"),
        ([str(tmp_path), file], "is not the directory of a member"),
        ([str(tmp_path / "missing"), file], "neither a directory nor an address"),
    ]:
        assert main(["backup", *words]) == 1
        assert complaint in capsys.readouterr().err


@pytest.mark.slow
def test_a_differential_backup_is_small_and_comes_back_with_its_full_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    full, later = str(tmp_path / "full"), str(tmp_path / "later")
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a") as member:
        member.kv.put_many({f"key {number}": bytes(1000) for number in range(100)})
        assert main(["backup", member.url, full]) == 0
        member.kv.put_many({"key 1": "changed", "new": "added"})
        member.kv.delete("key 2")
        assert main(["backup", member.url, later, "--since", full]) == 0
        assert main(["backup", member.url, full, "--since", full]) == 1
        assert main(["backup", member.url, str(tmp_path / "other")]) == 0
        expected = list(member.kv.range())
    assert Path(later).stat().st_size < 500
    restore = ["restore", later, "--data-dir", str(tmp_path / "b"), "--name", "b"]
    for options, complaint in (
        ([], "--base FILE"),
        (["--base", str(tmp_path / "other")], "another full backup"),
    ):
        assert main([*restore, *options]) == 1
        assert complaint in capsys.readouterr().err
    assert main([*restore, "--base", full]) == 0
    with coterie.Member("b", listen="127.0.0.1:0", data_dir=tmp_path / "b") as member:
        assert list(member.kv.range()) == expected


@pytest.mark.slow
def test_an_intact_member_stops_when_the_others_have_lost_its_applied_writes(tmp_path):
    peers = dict(zip("abc", free_addresses(3), strict=True))

    def start(name):
        settings = {"listen": peers[name], "peers": peers, "data_dir": tmp_path / name, "timeout": 30}
        return coterie.Member(name, snapshot_entries=10 if name == "c" else 100_000, **settings)

    with start("c") as c, start("a") as a, start("b") as b:
        for number in range(40):
            c.kv[f"key {number}"] = f"value {number:02}"
        assert a.kv["key 39"] == b.kv["key 39"]
        eventually(lambda: list((tmp_path / "c" / "snap").glob("*.snap")))
    for name in "ab":
        [journal] = (tmp_path / name / "wal").glob("*.wal")
        with journal.open("r+b") as file:
            file.seek(file.read(1 << 20).index(b"value 00"))
            file.write(b"damage")
        command("accept-loss", tmp_path / name)
    with start("a") as a, start("b"):
        a.kv["new"] = "acknowledged"
        with pytest.raises(coterie.CoterieError, match="writes that the leader lacks"), start("c") as c:
            eventually(runtime_of(c).raise_if_failed)
        assert a.kv["new"] == b"acknowledged"


def test_a_stray_cluster_of_one_member_is_not_saved_in_place_of_the_real_one(tmp_path, capsys):
    (tmp_path / "secret").write_bytes(SECRET)
    stray, *addresses = free_addresses(3)
    peers = dict(zip("bc", addresses, strict=True))
    with ExitStack() as stack:
        for name, address in {"a": stray, **peers}.items():
            settings = {"listen": address, "data_dir": tmp_path / name, "secret": SECRET, "timeout": 30}
            member = stack.enter_context(
                coterie.Member(name, **settings, **({"peers": peers} if name in peers else {}))
            )
        member.kv["key"] = "value"
        url = f"coterie://{','.join([stray, *addresses])}"
        is_saved = (
            main(["backup", url, str(tmp_path / "backup"), "--secret-file", str(tmp_path / "secret")]) == 0
        )
    output = capsys.readouterr()
    assert ("1 key" in output.out) if is_saved else ("names two clusters" in output.err)
