"""Archives: every state of a cluster comes back, and nothing that is missing or damaged goes unnoticed."""

from __future__ import annotations

import contextlib
import json
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from urllib.request import urlopen

import pytest

import coterie
from coterie.__main__ import main
from coterie._member import archive

PATIENCE = 60.0
SECRET = b"s" * 32


def eventually(holds: Callable[[], object]) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < end
        time.sleep(0.05)


class Archive:
    """A cluster of one member, and the process that archives it."""

    def __init__(self, folder: Path, member: coterie.Member) -> None:
        self.member, self._secret = member, folder / "secret"
        self.place: Path | str = folder / "archive"
        self._secret.write_bytes(SECRET)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *options: str) -> None:
        words = ["archive", self.member.url, str(self.place), "--secret-file", self._secret, *options]
        self._process = subprocess.Popen([sys.executable, "-m", "coterie", *words])

    def catch_up(self) -> int:
        """Wait until the archive has everything, and return the revision."""
        revision = self.member.kv.put("marker", str(time.monotonic()))

        def has_it() -> bool:
            place = archive._Place(str(self.place))
            return "identity" in place.names() and place.identity()["revision"] >= revision

        eventually(has_it)
        return revision

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        assert self._process is not None
        self._process.send_signal(number)
        return self._process.wait(PATIENCE)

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

    def restored(self, folder: Path, at: str | None = None) -> dict[bytes, bytes]:
        """Restore a state into a new member, and return its keys and values."""
        words = ["restore", str(self.place), "--data-dir", str(folder), "--name", "new"]
        assert main([*words, *(["--at", at] if at else [])]) == 0
        with coterie.Member("new", listen="127.0.0.1:0", data_dir=folder, secret=SECRET) as member:
            assert member.status().revision > self.member.status().revision
            return {entry.key: entry.value for entry in member.kv.range()}


@pytest.fixture
def archived(tmp_path: Path) -> Iterator[Archive]:
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET) as member:
        archived = Archive(tmp_path, member)
        try:
            yield archived
        finally:
            with contextlib.suppress(AssertionError):
                archived.stop(signal.SIGKILL)


def test_any_revision_and_any_time_come_back(archived: Archive, tmp_path: Path) -> None:
    kv = archived.member.kv
    kv["kept"] = "from the full copy"
    archived.start()
    archived.catch_up()
    states = {}
    for number in range(3):
        kv[f"key {number}"] = bytes([number]) * 700_000
        kv.delete(f"key {number - 1}")
        revision = archived.catch_up()
        states[revision] = {entry.key: entry.value for entry in kv.range() if b"coterie/" not in entry.key}
        if number == 1:
            time.sleep(0.01)
            moment, then = datetime.now().astimezone().isoformat(), revision
            # Killed without any warning, and started again.
            archived.stop(signal.SIGKILL)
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
    assert archive.verify(str(archived.place))[0] == []


def test_the_roles_of_each_moment_come_back(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    revisions = {}
    for user in ("ann", "bob"):
        archived.member.roles.grant(user, read="")
        revisions[user] = archived.member.status().revision
    # Without any other write.
    eventually(lambda: archive._Place(str(archived.place)).identity()["revision"] >= revisions["bob"])
    for user, revision in revisions.items():
        archived.restored(tmp_path / user, str(revision))
        with coterie.Member("new", listen="127.0.0.1:0", data_dir=tmp_path / user) as member:
            assert max(member.roles.rights()) == user


def test_all_members_of_a_new_cluster_get_the_same_backup(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.member.kv.put_many({f"key {number}": str(number) for number in range(300)})
    archived.catch_up()
    copies = []
    for name in "ab":
        (tmp_path / f"copy {name}").mkdir()
        copies.append(archive.extract(str(archived.place), None, tmp_path / f"copy {name}")[0].read_bytes())
    assert copies[0] == copies[1]


def test_whatever_is_missing_damaged_or_exchanged_is_found(
    archived: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    archived.start()
    for number in range(4):
        archived.member.kv["key"] = str(number)
        archived.catch_up()
    archived.stop()
    place = str(archived.place)
    changes = sorted(Path(place).glob("changes-*"))
    assert len(changes) >= 3

    def is_found() -> bool:
        status = main(["archive", "verify", place])
        restored = main(["restore", place, "--data-dir", str(tmp_path / "new"), "--name", "new"])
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
    assert main(["archive", "verify", place]) == 0
    capsys.readouterr()


def test_a_missing_full_copy_is_found_although_a_later_one_is_there(archived: Archive) -> None:
    archived.start("--every", "0.0001")
    eventually(
        lambda: (
            archived.catch_up()
            and len({each.revision for each in archive._Place(str(archived.place)).pieces("full")}) > 1
        )
    )
    archived.stop()
    first = min(Path(archived.place).glob("full-*"))
    for file in Path(archived.place).glob(f"{first.name[:38]}-*"):  # all of that revision
        file.unlink()
    assert "the full copy of revision" in archive.verify(str(archived.place))[0][0]


def test_the_last_changes_are_archived_if_it_ends_right_after_its_first_copy(
    archived: Archive, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(_: object) -> None:
        archived.member.kv["last"] = "1"
        raise KeyboardInterrupt

    monkeypatch.setattr(archive._Archiver, "_announce", interrupted)
    archiver = archive._Archiver(archived.member, archive._Place(str(archived.place)), "one", 3600, None)
    archived.member.kv["first"] = "1"
    with archived.member.lock("archive") as lock, pytest.raises(KeyboardInterrupt):
        archiver.run(lock)
    assert b"last" in archived.restored(tmp_path / "new")


def test_the_last_changes_are_archived_at_the_end(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.member.kv["last"] = "1"
    assert archived.stop() == 0
    assert b"last" in archived.restored(tmp_path / "new")


def test_an_archive_outlasts_the_deletion_of_all_keys_and_ends_when_its_files_are_gone(
    archived: Archive, capsys: pytest.CaptureFixture[str]
) -> None:
    archived.start()
    archived.catch_up()
    archived.catch_up()
    archived.member.kv.delete(prefix="")
    eventually(lambda: "coterie/archive/place" in archived.member.kv)
    archived.catch_up()
    Path(archived.place).rename(f"{archived.place} moved")
    archived.member.kv["key"] = "1"
    eventually(lambda: archived.trouble(capsys)[0] == ["archive stopped"])
    assert archived.stop(signal.SIGCONT) == 1


def test_an_archive_belongs_to_one_cluster(archived: Archive, tmp_path: Path) -> None:
    archived.start()
    archived.catch_up()
    archived.stop()
    with coterie.Member("b", listen="127.0.0.1:0", data_dir=tmp_path / "b", secret=SECRET) as other:
        words = ["archive", other.url, str(archived.place), "--secret-file", str(tmp_path / "secret")]
        assert main(words) == 1


def test_changes_that_the_cluster_has_discarded_are_a_gap_that_is_told(
    archived: Archive, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    archived.start()
    archived.member.kv["key"] = "1"
    archived.catch_up()
    archived.stop()
    assert archived.trouble(capsys) == (["archive stopped"], {"runs": 0, "has_gap": 0})
    before = archive._Place(str(archived.place)).identity()["revision"]
    archived.member.kv["key"] = "lost"
    archived.member.kv["key"] = "2"
    archived.member.compact(archived.member.status().revision)
    archived.start()
    archived.catch_up()
    assert archived.trouble(capsys) == (["archive gap"], {"runs": 1, "has_gap": 1})
    [problem], _ = archive.verify(str(archived.place))
    assert problem.startswith(f"the changes after revision {before}, up to revision ")
    assert main(["archive", "verify", str(archived.place), "--accept-gaps"]) == 0
    assert archived.restored(tmp_path / "after")[b"key"] == b"2"
    assert archived.restored(tmp_path / "before", str(before))[b"key"] == b"1"
    words = ["restore", str(archived.place), "--data-dir", str(tmp_path / "gap"), "--name", "new"]
    assert main([*words, "--at", str(before + 1)]) == 1
    assert f"does not have the changes after revision {before}" in capsys.readouterr().err


def test_only_what_restoring_needs_is_kept(archived: Archive, tmp_path: Path) -> None:
    archived.member.kv["key"] = "1"
    # A full copy every 0.4 seconds, and changes for a second.
    archived.start("--every", "0.0001", "--keep", str(1 / 86_400))
    end = time.monotonic() + 5
    while time.monotonic() < end:
        archived.member.kv["key"] = str(time.monotonic())
        time.sleep(0.1)
    archived.catch_up()
    archived.stop()
    assert archive.verify(str(archived.place))[0] == []
    oldest = min(piece.time for piece in archive._Place(str(archived.place)).pieces("full"))
    assert oldest / 1000 > time.time() - 60
    assert archived.restored(tmp_path / "new")[b"key"] == archived.member.kv["key"]


def test_fsspec_opens_the_place_of_an_archive(archived: Archive, tmp_path: Path) -> None:
    pytest.importorskip("fsspec")
    archived.place = f"file://{tmp_path / 'store' / 'archive'}"
    archived.start()
    archived.member.kv["key"] = "1"
    archived.catch_up()
    assert archived.restored(tmp_path / "new")[b"key"] == b"1"
