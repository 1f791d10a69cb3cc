"""Archives: every state of a cluster comes back, and nothing that is missing or damaged goes unnoticed."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from urllib.request import urlopen

import pytest

import coterie
from coterie.__main__ import main
from support.cluster import internals
from support.cluster.archives import (
    CommandError,
    extract,
    files_of,
    problems_of,
    read_backup,
    revision_of,
    run_command,
)
from support.cluster.quota import fill_store, make_room
from support.systems import is_private
from support.waiting import TIMEOUT, eventually, suspend

SECRET = b"s" * 32


def text_of(milliseconds: int) -> str:
    return datetime.fromtimestamp(milliseconds / 1000).astimezone().isoformat()


class Archive:
    """A cluster of one member, and the process that archives it."""

    def __init__(self, directory: Path, member: coterie.Member) -> None:
        self.member, self._secret, self._log = member, directory / "secret", directory / "log"
        self.location: Path | str = directory / "archive"
        self._secret.write_bytes(SECRET)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *options: str) -> None:
        words = ["archive", self.member.url, str(self.location), "--secret-file", self._secret, *options]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen([sys.executable, "-m", "coterie", *words], stderr=log)

    def refusal(self) -> str:
        """Start an archiver that must fail, and return its last line."""
        self.start()
        assert self._process is not None
        try:
            assert self._process.wait(TIMEOUT) == 1
        finally:
            self.kill()
        return self.log().splitlines()[-1]

    def log(self) -> str:
        return self._log.read_text()

    def catch_up(self) -> int:
        """Wait until the archive has everything, and return the revision."""
        return self.wait_for(self.member.kv.put("marker", str(time.monotonic())))

    def wait_for(self, revision: int) -> int:
        """Wait until the archive has a revision, and return it."""
        eventually(lambda: revision_of(self.location) >= revision)
        return revision

    def send(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def pause(self) -> None:
        assert self._process is not None
        suspend(self._process.pid)

    def kill(self) -> None:
        assert self._process is not None
        self._process.kill()
        self._process.wait(TIMEOUT)

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        assert self._process is not None
        self.send(number)
        return self._process.wait(TIMEOUT)

    def trouble(self, capsys: pytest.CaptureFixture[str]) -> tuple[list[str], dict[str, float]]:
        """Return the faults that the doctor finds, and the metrics of the archive."""
        capsys.readouterr()
        main(["doctor", self.member.url, "--json", "--secret-file", str(self._secret)])
        findings = json.loads(capsys.readouterr().out)["findings"]
        with (
            coterie.metrics.serve("127.0.0.1:0", self.member) as server,
            urlopen(f"{server.url}/metrics") as page,
        ):
            metrics = re.findall(r"^coterie_archive_(\w+){.*} (.*)", page.read().decode(), re.MULTILINE)
        return [finding["fault"] for finding in findings], {name: float(value) for name, value in metrics}

    def restored(self, directory: Path, at: str | None = None) -> dict[bytes, bytes]:
        """Restore a state into a new member, and return its keys and values."""
        words = ["restore", str(self.location), "--data-dir", str(directory), "--name", "new"]
        assert main([*words, *(["--at", at] if at else [])]) == 0
        with coterie.Member("new", listen="127.0.0.1:0", data_dir=directory, secret=SECRET) as member:
            assert member.status().revision > self.member.status().revision
            return {entry.key: entry.value for entry in member.kv.range() + member.kv.range("coterie/")}


@pytest.fixture
def archived(tmp_path: Path) -> Iterator[Archive]:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET) as member:
        archived = Archive(tmp_path, member)
        try:
            yield archived
        finally:
            with contextlib.suppress(AssertionError):
                archived.kill()
                sys.stderr.write(archived.log())


@pytest.mark.slow
def test_any_revision_and_any_time_can_be_restored(
    archived: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    internals.allow_sparse_readings(monkeypatch)
    kv = archived.member.kv
    kv["kept"] = "from the full copy"
    archived.start()
    archived.catch_up()
    states = {}
    for number in range(3):
        kv[f"key {number}"] = bytes([number]) * 700_000
        kv.delete(f"key {number - 1}")
        revision = archived.catch_up()
        states[revision] = {entry.key: entry.value for entry in kv.range()}
        if number == 1:
            moment, then = text_of(files_of(archived.location, "changes")[-1].time), revision
            # Killed without any warning, and started again.
            archived.kill()
            kv["meanwhile"] = "nobody archived"
            archived.start()
            archived.catch_up()
    with archived.member.lock("a lock"), archived.member.lease() as lease:
        lease.put("with a lease", "vanishes")
        archived.catch_up()
        latest = archived.restored(tmp_path / "latest")
    assert latest.keys() == states[max(states)].keys()
    for revision, state in states.items():
        assert archived.restored(tmp_path / str(revision), str(revision)) == state
    assert archived.restored(tmp_path / "moment", moment) == states[then]
    assert archived.stop() == 0
    assert problems_of(archived.location) == []


@pytest.mark.slow
def test_the_roles_of_each_moment_are_restored(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    revisions = {}
    for user in ("ann", "bob"):
        archived.member.roles.grant(user, read="")
        revisions[user] = archived.member.status().revision
    # Without any other write.
    eventually(lambda: revision_of(archived.location) >= revisions["bob"])
    for user, revision in revisions.items():
        archived.restored(tmp_path / user, str(revision))
        with coterie.Member("new", listen="127.0.0.1:0", data_dir=tmp_path / user) as member:
            assert max(member.roles.rights()) == user


@pytest.mark.slow
def test_a_revision_of_more_than_64_mebibytes_is_archived_and_restored(archived: Archive) -> None:
    kv, location = archived.member.kv, str(archived.location)
    # The event of a deletion has the key, but not the value.
    keys = {b"large/%d" % number + bytes(1_000_000) for number in range(68)}
    for key in keys:
        kv[key] = "x"
    archived.start()
    archived.catch_up()
    assert kv.delete(prefix="large/", timeout=TIMEOUT) == len(keys)
    archived.catch_up()
    [copy] = files_of(location, "full")
    assert keys <= read_backup(copy.path.read_bytes())[1].keys()
    assert archived.restored(Path(f"{location} restored")).keys() == {b"marker"}


@pytest.mark.slow
def test_all_members_of_a_new_cluster_get_the_same_backup(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.member.kv.put_many({f"key {number}": str(number) for number in range(300)})
    archived.catch_up()
    peers = "n0=127.0.0.1:1,n1=127.0.0.1:2"
    for name in ("n0", "n1"):
        words = ["--data-dir", str(tmp_path / "new" / name), "--name", name, "--peers", peers]
        assert main(["restore", str(archived.location), *words]) == 0
    with coterie.Cluster(2, tmp_path / "new") as cluster, cluster.connect(timeout=TIMEOUT) as client:
        assert client.kv.count("key ") == 300


@pytest.mark.slow
def test_missing_damaged_and_swapped_files_are_found(
    archived: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    archived.start()
    for number in range(4):
        archived.member.kv["key"] = str(number)
        archived.catch_up()
    # After SIGTERM it may write some changes twice, and then nothing is lost with one of the two files.
    archived.kill()
    location = str(archived.location)
    changes = sorted(Path(location).glob("changes-*"))
    assert len(changes) >= 3

    def is_found() -> bool:
        status = main(["archive", "verify", location])
        restored = main(["restore", location, "--data-dir", str(tmp_path / "new"), "--name", "new"])
        assert status == restored
        return status == 1 and not (tmp_path / "new").exists()

    for file in changes:
        content = file.read_bytes()
        file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        assert is_found()
        file.unlink()
        assert is_found(), "also the last one"
        file.write_bytes(content)
    one, other = changes[0].read_bytes(), changes[1].read_bytes()
    changes[0].write_bytes(other)
    assert is_found()
    changes[0].write_bytes(one)
    assert main(["archive", "verify", location]) == 0
    capsys.readouterr()


@pytest.mark.slow
def test_a_missing_full_copy_is_found_although_a_later_one_is_there(archived: Archive) -> None:
    archived.start("--every", "0.0001")
    eventually(
        lambda: (
            archived.catch_up() and len({each.revision for each in files_of(archived.location, "full")}) > 1
        )
    )
    archived.stop()
    first = min(Path(archived.location).glob("full-*"))
    for file in Path(archived.location).glob(f"{first.name[:38]}-*"):  # all of that revision
        file.unlink()
    assert "the full copy of revision" in problems_of(archived.location)[0]


@pytest.mark.slow
def test_the_last_changes_are_archived_if_it_ends_right_after_its_first_copy(
    archived: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted() -> None:
        archived.member.kv["last"] = "1"
        raise KeyboardInterrupt

    internals.after_first_copy(monkeypatch, interrupted)
    archived.member.kv["first"] = "1"
    with pytest.raises(KeyboardInterrupt):
        internals.Archiver(archived.member, archived.location).run()
    assert "coterie/archive/place" in archived.member.kv, "so that the doctor knows that it has stopped"
    assert b"last" in archived.restored(tmp_path / "new")


@pytest.mark.slow
@pytest.mark.parametrize("notes", [1, 2])
def test_an_archiver_that_ends_during_a_checkpoint_archives_each_change_once(
    archived: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notes: int
) -> None:
    def interrupted() -> None:
        archived.member.kv["last"] = "1"
        raise KeyboardInterrupt

    internals.after_checkpoint(monkeypatch, notes, interrupted)
    with pytest.raises(KeyboardInterrupt):
        internals.Archiver(archived.member, archived.location).run()
    assert b"last" in archived.restored(tmp_path / "new")
    assert all(
        one.revision == other.after
        for one, other in itertools.pairwise(files_of(archived.location, "changes"))
    )


@pytest.mark.slow
def test_the_last_changes_are_archived_at_the_end(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.member.kv["last"] = "1"
    assert archived.stop() == 0
    assert b"last" in archived.restored(tmp_path / "new")


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_an_archive_outlasts_the_deletion_of_all_keys_and_ends_when_its_files_are_gone(
    archived: Archive, capsys: pytest.CaptureFixture[str]
) -> None:
    archived.start()
    archived.catch_up()
    archived.catch_up()
    archived.member.kv.clear()
    archived.member.kv.delete(prefix="coterie/")
    eventually(lambda: "coterie/archive/place" in archived.member.kv)
    archived.catch_up()
    Path(archived.location).rename(f"{archived.location} moved")
    archived.member.kv["key"] = "1"
    eventually(lambda: archived.trouble(capsys)[0] == ["archive stopped"])
    assert archived.stop(signal.SIGCONT) == 1


@pytest.mark.slow
def test_an_archive_belongs_to_one_cluster(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.stop()
    with coterie.Member("b", listen="127.0.0.1:0", data_dir=tmp_path / "b", secret=SECRET) as other:
        words = ["archive", other.url, str(archived.location), "--secret-file", str(tmp_path / "secret")]
        assert main(words) == 1


@pytest.mark.slow
def test_changes_that_the_cluster_has_discarded_are_reported_as_a_gap(
    archived: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    archived.start()
    archived.member.kv["unchanged"] = "1"
    archived.member.kv["key"] = "1"
    archived.catch_up()
    archived.stop()
    assert archived.trouble(capsys) == (["archive stopped"], {"runs": 0, "has_gap": 0})
    before = revision_of(archived.location)
    archived.member.kv["key"] = "lost"
    archived.member.kv["key"] = "2"
    archived.member.compact(archived.member.status().revision)
    archived.start()
    archived.catch_up()
    assert archived.trouble(capsys) == (["archive gap"], {"runs": 1, "has_gap": 1})
    [problem] = problems_of(archived.location)
    assert problem.startswith(f"the changes after revision {before}, up to revision ")
    assert main(["archive", "verify", str(archived.location), "--accept-gaps"]) == 0
    assert archived.restored(tmp_path / "after")[b"key"] == b"2"
    assert f"--at {before} has them" in caplog.text
    assert archived.restored(tmp_path / "before", str(before))[b"key"] == b"1"
    words = ["restore", str(archived.location), "--data-dir", str(tmp_path / "gap"), "--name", "new"]
    assert main([*words, "--at", str(before + 1)]) == 1
    assert f"does not have the changes after revision {before}" in capsys.readouterr().err


@pytest.mark.slow
def test_only_the_files_that_a_restore_needs_are_kept(archived: Archive, tmp_path: Path) -> None:
    archived.member.kv["key"] = "1"
    # A full copy every 0.4 seconds, and changes for a second.
    archived.start("--every", "0.0001", "--keep", str(1 / 86_400))
    end = time.monotonic() + 5
    while time.monotonic() < end:
        archived.member.kv["key"] = str(time.monotonic())
        time.sleep(0.1)
    archived.catch_up()
    archived.stop()
    assert problems_of(archived.location) == []
    oldest = min(piece.time for piece in files_of(archived.location, "full"))
    assert oldest / 1000 > time.time() - 60
    assert archived.restored(tmp_path / "new")[b"key"] == archived.member.kv["key"]


def test_an_earlier_full_copy_is_kept_in_place_of_a_damaged_one(archived: Archive) -> None:
    archiver = internals.Archiver(
        archived.member, archived.location, keep=-3600
    )  # so that all files are too old
    archiver.begin()
    revisions = []
    for _ in range(2):
        archived.member.kv["key"] = "1"
        revisions.append(archiver.copy())
    max(Path(archived.location).glob("full-*")).write_bytes(b"damage")
    archiver.discard()
    assert [copy.revision for copy in files_of(archived.location, "full")] == revisions


@pytest.mark.slow
def test_fsspec_opens_the_location_of_an_archive(archived: Archive, tmp_path: Path) -> None:
    pytest.importorskip("fsspec")
    archived.location = f"file://{tmp_path / 'store' / 'archive'}"
    archived.start()
    archived.member.kv["key"] = "1"
    archived.catch_up()
    assert archived.restored(tmp_path / "new")[b"key"] == b"1"
    archived.stop()  # while it runs, it renames temporary files
    assert all(map(is_private, (tmp_path / "store" / "archive").iterdir()))


@pytest.mark.slow
def test_a_time_while_the_archiver_is_away_is_refused(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.stop()
    paid = archived.member.kv.put("order", "paid")
    time.sleep(2.1)  # a restore may miss the changes of the last two seconds
    moment = datetime.now().astimezone().isoformat()
    archived.member.kv.delete("order")
    archived.start()
    archived.catch_up()
    with pytest.raises(CommandError, match="is not known") as refusal:
        extract(archived.location, moment)
    before, after = map(int, re.findall(r"revision (\d+) at", str(refusal.value)))
    assert before < paid < after
    assert archived.restored(tmp_path / "new", str(paid))[b"order"] == b"paid"


@pytest.mark.slow
def test_a_location_that_refuses_writes_is_retried_and_the_doctor_reports_it(
    archived: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    archived.start()
    archived.catch_up()
    obstacle = Path(archived.location, ".identity")  # the name under which `identity` is written first

    def is_blocked() -> bool:
        with contextlib.suppress(FileExistsError):  # it is being written
            obstacle.mkdir()
        return obstacle.is_dir()

    eventually(is_blocked)
    archived.member.kv["key"] = "meanwhile"
    eventually(lambda: archived.trouble(capsys)[0] == ["archive stopped"])
    obstacle.rmdir()
    archived.catch_up()
    assert archived.log().count("until the location works again") == 1
    assert problems_of(archived.location) == []
    assert archived.restored(tmp_path / "new")[b"key"] == b"meanwhile"


@pytest.mark.slow
def test_a_cluster_whose_store_is_full_is_archived(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with coterie.Member(
        "a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET, quota=1 << 20
    ) as member:
        member.kv.put_many({"key 0": "", "key 1": ""})
        member.kv["large"] = bytes(900_000)
        fill_store(member.kv, largest=64)
        archived = Archive(tmp_path, member)
        try:
            for number in range(2):  # the second process knows the cluster, which has no key to say so
                member.kv.delete(f"key {number}")
                archived.start()
                archived.wait_for(member.status().revision)
                assert archived.stop() == 0
            assert archived.restored(tmp_path / "new").keys() == {
                entry.key for entry in member.kv.range() + member.kv.range("coterie/")
            }
            archived.start()
            eventually(lambda: archived.log().count("store is full") == 3)
            member.kv.delete("large")
            archived.wait_for(member.status().revision)  # a compaction before it watches would leave a gap
            make_room(member)
            eventually(lambda: archived.trouble(capsys)[1] == {"runs": 1, "has_gap": 0})
        finally:
            archived.kill()


@pytest.mark.slow
def test_a_standby_waits_and_takes_over_while_the_store_is_full(tmp_path: Path) -> None:
    with coterie.Member(
        "a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET, quota=10_000
    ) as member:
        member.kv.put_many({"one": "1", "two": "2"})
        fill_store(member.kv, largest=4096)
        first, standby = Archive(tmp_path, member), Archive(tmp_path, member)
        first.start()
        try:
            first.wait_for(member.status().revision)
            standby.start()
            eventually(lambda: "waits for another process" in standby.log())
            member.kv.delete("one")
            first.wait_for(member.status().revision)
            assert first.log().count("archives without a lock") == 1
            first.kill()
            member.kv.delete("two")
            standby.wait_for(member.status().revision)
        finally:
            first.kill()
            standby.kill()
    assert problems_of(first.location) == []


@pytest.mark.slow
def test_an_archive_knows_its_cluster_after_all_keys_were_deleted_in_its_absence(
    archived: Archive, tmp_path: Path
) -> None:
    archived.start()
    archived.catch_up()
    archived.stop()
    archived.member.kv.clear()
    archived.member.kv.delete(prefix="coterie/")
    archived.start()
    archived.catch_up()
    assert archived.restored(tmp_path / "restored")[b"marker"] == archived.member.kv["marker"]


@pytest.mark.slow
def test_a_first_copy_without_a_checkpoint_is_adopted_and_other_files_are_not(
    archived: Archive,
) -> None:
    archived.start()
    archived.catch_up()
    archived.catch_up()
    archived.stop()
    Path(archived.location, "identity").unlink()
    assert "but not its file `identity`" in archived.refusal()
    for file in Path(archived.location).glob("changes-*"):
        file.unlink()
    archived.start()
    archived.catch_up()
    assert problems_of(archived.location) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("later_writes", "evidence"),
    [(0, "history"), (60, "history"), (60, "own key"), (60, "keys"), (60, "refusal")],
)
def test_an_archive_is_not_continued_by_a_cluster_that_has_lost_its_last_writes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], later_writes: int, evidence: str
) -> None:
    def start() -> coterie.Member:
        return coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET)

    with start() as member:
        archived = Archive(tmp_path, member)
        archived.start()
        try:
            archived.catch_up()
            for number in range(20):
                member.kv[f"old/{number}"] = f"value {number:03}"
            archived.wait_for(member.status().revision)
        finally:
            archived.stop()
    [journal] = (tmp_path / "a" / "wal").iterdir()
    journal.write_bytes(journal.read_bytes().replace(b"value 010", b"is damage"))
    assert main(["accept-loss", str(tmp_path / "a")]) == 0
    assert re.search(r"fencing tokens again.*new location", capsys.readouterr().out, re.DOTALL)
    files = [files_of(archived.location, kind) for kind in ("full", "changes")]
    with start() as member:
        for number in range(later_writes):
            member.kv[f"new/{number}"] = "1"

        def assert_refused() -> None:
            assert "writes that the cluster has lost" in Archive(tmp_path, member).refusal()

        if evidence == "refusal":
            assert_refused()
        if evidence in ("own key", "refusal"):
            member.kv.delete(prefix="new/")
        if evidence in ("keys", "refusal"):
            member.kv.put_many({entry.key: entry.value for entry in member.kv.range("coterie/archive")})
        if evidence != "history":
            member.compact(member.status().revision)
        assert_refused()
    assert [files_of(archived.location, kind) for kind in ("full", "changes")] == files
    assert b"old/19" in extract(archived.location)[1]


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_an_archiver_that_sleeps_through_a_loss_of_writes_notices_it(tmp_path: Path) -> None:
    def start(directory: str) -> coterie.Member:
        return coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / directory, secret=SECRET)

    member = start("a")
    archived = Archive(tmp_path, member)
    archived.start()
    try:
        archived.catch_up()
        member.close()
        shutil.copytree(tmp_path / "a", tmp_path / "copy")
        archived.member = member = start("a")
        member.kv["lost"] = "1"
        archived.catch_up()
        archived.pause()
        member.close()
        member = start("copy")
        for number in range(30):
            member.kv[f"new/{number}"] = "1"
        assert archived.stop(signal.SIGCONT) == 1
    finally:
        archived.kill()
        member.close()
    assert "writes that the cluster has lost" in archived.log()
    assert b"new/29" not in extract(archived.location)[1]


@pytest.mark.slow
def test_a_location_that_does_not_answer_is_reported_and_does_not_delay_the_exit(
    archived: Archive, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    archived.start()
    archived.catch_up()
    archived.stop()
    answers, locks = threading.Event(), []
    archiver = internals.Archiver(archived.member, archived.location)

    def interrupted(_: float) -> None:
        locks.append(archiver.is_locked())
        raise KeyboardInterrupt

    archiver.stall(monkeypatch, write=lambda *_: answers.wait(TIMEOUT), sleep=interrupted)
    try:
        with pytest.raises(KeyboardInterrupt):
            archiver.run()
        assert locks == [False], "by which the doctor knows"
        assert re.search("until the location works again: .* has not answered", caplog.text)
        archiver.finish()
        assert re.search("not archived before the next start: .* has not answered", caplog.text)
    finally:
        answers.set()


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_an_archiver_that_loses_its_right_says_so_and_loses_nothing(
    archived: Archive, tmp_path: Path
) -> None:
    roles = archived.member.roles
    roles.grant("keeper", administer=True, read="coterie/", write="coterie/", lock="")
    roles.enable()
    (tmp_path / "keeper").write_text(
        run_command("roles", "secret", "keeper", "--secret-file", tmp_path / "secret")
    )
    archived.start("--secret-file", str(tmp_path / "keeper"))
    archived.catch_up()
    roles.revoke("keeper", administer=True)
    assert archived.stop(signal.SIGCONT) == 1
    assert "lost" not in archived.log()
    assert "administer" in archived.log()
    roles.grant("keeper", administer=True)
    archived.start("--secret-file", str(tmp_path / "keeper"))
    archived.catch_up()
    assert problems_of(archived.location) == []
