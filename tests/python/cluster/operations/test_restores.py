"""A restore of an archive at a revision equals a backup of that revision, and a time gives that time's state or an error.

``COTERIE_RESTORE_SEEDS=100`` tries more histories.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import random
import re
import subprocess
import sys
import sysconfig
import time
import zlib
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.__main__ import main
from support.cluster.archives import (
    CommandError,
    Entry,
    add_file,
    extract,
    files_of,
    problems_of,
    read_backup,
    revision_of,
    run_command,
)
from support.waiting import eventually

SECRET = b"s" * 32
DATA = Path(__file__).parents[3] / "data"
ROLES_KEY = b"\0queue/roles"
ARCHIVER_KEYS = (b"coterie/archive", b"coterie/archive/place", b"coterie/archive/gap")


def stored_backup(name: str) -> bytes:
    return base64.b64decode(json.loads((DATA / "backups-0.7.0.json").read_text())[name])


class History:
    """Random steps that use keys, leases, roles and every recipe."""

    def __init__(self, member: coterie.Member, seed: int) -> None:
        self.member, self.random = member, random.Random(seed)
        self.lease = member.lease()
        self.prices, self.steps = member.object("prices", dict), member.object("steps", list)
        self.visits, self.jobs = member.counter("visits"), member.queue("jobs", tries=1)
        self.service = member.service("web")
        self.square = member.cached("squares", ttl=3600)(lambda number: number**2)

    def step(self) -> None:
        steps = [name for name in dir(self) if name.startswith("use_")]
        getattr(self, self.random.choice(steps))(self.random.randrange(1000))

    def key(self) -> bytes:
        return self.random.choice([b"a", b"b/1", b"b/2", b"b/3", b"\xff\0\n"])

    def use_put(self, number: int) -> None:
        self.member.kv[self.key()] = self.random.randbytes(number % 3)

    def use_delete(self, number: int) -> None:
        self.member.kv.delete(**{"key": self.key()} if number % 3 else {"prefix": "b/"})

    def use_transaction(self, number: int) -> None:
        self.member.kv.transaction().put("b/1", str(number)).put("b/2", "").delete("a").commit()

    def use_lease(self, number: int) -> None:
        # On the keys that are also set without a lease, before and after.
        self.lease.put(self.key(), str(number))

    def use_ttl(self, number: int) -> None:
        self.member.kv.put(self.key(), str(number), ttl=3600)

    def use_roles(self, number: int) -> None:
        if number % 4:
            self.member.roles.grant(f"user{number}", read="")
        else:
            self.member.kv.delete(ROLES_KEY)

    def use_objects(self, number: int) -> None:
        self.prices[number % 3] = number
        self.steps.append(number)

    def use_counter(self, number: int) -> None:
        for _ in range(number % 60):  # enough for snapshots, which replace earlier calls
            self.visits.add()

    def use_producer(self, number: int) -> None:
        for part in range(3):
            self.jobs.put(f"{number} {part}", priority=number % 2)

    def use_consumer(self, number: int) -> None:
        if self.jobs.qsize():
            with contextlib.suppress(ZeroDivisionError), self.jobs.get(timeout=60):
                _ = 1 / (number % 3)

    def use_cache(self, number: int) -> None:
        self.square(number % 10)

    def use_what_ends_with_its_process(self, number: int) -> None:
        with self.member.lock("door"):
            self.service.register(f"host:{number}")
        self.member.barrier("start", 1).wait()

    def put_largest(self) -> None:
        """Set the largest value that the store takes."""
        value = self.random.randbytes(3 << 19)
        for size in range(len(value), 0, -1):
            with contextlib.suppress(coterie.RequestError):
                self.member.kv["large"] = value[:size]
                return


def recipes(member: coterie.Member) -> dict[str, Any]:
    """Return what a program sees of the recipes. This empties the queue."""
    jobs, values = member.queue("jobs", tries=1), []
    for _ in range(jobs.qsize()):
        with jobs.get(timeout=60) as job:
            values.append(job.value.decode())
    return {
        "prices": sorted(map(list, member.object("prices", dict).items())),
        "steps": list(member.object("steps", list)),
        "visits": member.counter("visits").value,
        "jobs": values,
        "failures": [value.decode() for value in jobs.failures()],
    }


@contextlib.contextmanager
def archiving(member: coterie.Member, directory: Path, *options: str) -> Iterator[None]:
    """Archive during a block. The archiver has begun when the block does, and has all changes when it has ended."""
    (directory / "secret").write_bytes(SECRET)
    words = ["archive", member.url, directory / "archive", "--secret-file", directory / "secret", *options]
    with (
        member.watch("coterie/archive/place") as watch,
        subprocess.Popen([sys.executable, "-m", "coterie", *words]) as process,
    ):
        try:
            assert watch.next_batch(60)
            yield
            last, end = member.kv.put("last", ""), time.monotonic() + 60
            while revision_of(directory / "archive") < last:
                assert time.monotonic() < end
                time.sleep(0.05)
        finally:
            process.terminate()


@contextlib.contextmanager
def restored(source: Path, directory: Path, *options: str) -> Iterator[coterie.Member]:
    assert main(["restore", str(source), "--data-dir", str(directory), "--name", "new", *options]) == 0
    with coterie.Member("new", listen="127.0.0.1:0", data_dir=directory, secret=SECRET, timeout=60) as member:
        yield member


@pytest.mark.slow
@pytest.mark.parametrize("source", ["backup", "directory", pytest.param("archive", marks=pytest.mark.slow)])
def test_a_restore_keeps_deadlines_and_says_what_it_leaves_out(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], source: str
) -> None:
    (tmp_path / "secret").write_bytes(SECRET)
    with coterie.Member(
        "a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET, timeout=60
    ) as member:
        member.kv.put("copied", "", ttl=3600)
        with archiving(member, tmp_path) if source == "archive" else contextlib.nullcontext():
            member.kv.put("changed", "", ttl=7200)
            written = time.monotonic()
        if source == "backup":
            assert (
                main(
                    ["backup", member.url, str(tmp_path / source), "--secret-file", str(tmp_path / "secret")]
                )
                == 0
            )
    if source == "directory":
        assert main(["backup", str(tmp_path / "a"), str(tmp_path / source)]) == 0
    with restored(tmp_path / source, tmp_path / "new") as member:
        passed = time.monotonic() - written
        assert 3400 < (member.kv.ttl("copied") or 0) <= 3600 - passed + 0.01
        assert 7000 < (member.kv.ttl("changed") or 0) <= 7200 - passed + 0.01
    assert "0 keys whose ttl has run out. Restored with a deadline: 2 keys." in capsys.readouterr().out


@pytest.mark.slow
def test_a_rate_limit_is_restored_from_an_archive_and_audited_when_it_passes(tmp_path: Path) -> None:
    options = {"data_dir": tmp_path / "a", "audit": tmp_path / "audit", "secret": SECRET, "timeout": 60}
    (tmp_path / "secret").write_bytes(SECRET)
    with coterie.Member("a", listen="127.0.0.1:0", **options) as member:
        limit = member.rate_limit("logins", 5, per=3600)
        assert limit.try_acquire("copied", 2)
        with archiving(member, tmp_path):
            assert limit.try_acquire("changed", 3)
            assert not limit.try_acquire("changed", 3)
    assert (tmp_path / "audit").read_text().count("coterie/rate_limits/logins/") == 2
    with restored(tmp_path / "archive", tmp_path / "new") as member:
        limit = member.rate_limit("logins", 5, per=3600)
        decisions = [limit.try_acquire(key, 4) for key in ("copied", "changed")]
    assert [decision.remaining for decision in decisions] == [3, 2]
    assert all(3400 < decision.retry_after <= 3600.01 for decision in decisions)


@pytest.mark.slow
def test_an_archive_of_an_earlier_release_gets_the_expiring_keys_when_it_is_continued(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    location = tmp_path / "archive"
    with coterie.Member(
        "a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET, timeout=60
    ) as member:
        member.kv.put("old", "", ttl=3600)
        revision = member.kv.put("coterie/archive", "one")
        now = int(time.time() * 1000)
        add_file(location, "full", (0, revision), now, stored_backup("identity"))
        identity = {"cluster": "one", "revision": revision, "time": 0, "copies": [revision], "readings": []}
        (location / "identity").write_text(json.dumps(identity))
        with archiving(member, tmp_path):
            eventually(lambda: len(files_of(location, "full")) == 2)
    with restored(tmp_path / "archive", tmp_path / "new") as member:
        assert member.kv.ttl("old")
    assert "may be missing" not in capsys.readouterr().out
    with restored(tmp_path / "archive", tmp_path / "earlier", "--at", str(revision)):
        assert "keys with a ttl may be missing" in capsys.readouterr().out


def test_a_key_that_has_expired_since_its_backup_is_never_seen(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "backup").write_bytes(stored_backup("expired"))
    with restored(tmp_path / "backup", tmp_path / "new") as member:
        assert "code" not in member.kv
    assert "1 key whose ttl has run out" in capsys.readouterr().out


@pytest.mark.slow
def test_each_kind_of_restore_leaves_out_the_name_for_transactions(tmp_path: Path) -> None:
    full, differential = tmp_path / "full", tmp_path / "differential"
    with coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET) as member:
        member.kv["coterie/transaction/cluster"] = "old"
        member.kv["coterie/transaction/old.1.0"] = "commit"
    run_command("backup", tmp_path / "a", full)
    run_command("backup", tmp_path / "a", differential, "--since", full)
    with (
        coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET) as member,
        archiving(member, tmp_path),
    ):
        eventually(lambda: files_of(tmp_path / "archive", "full"))
    sources = [(full,), (differential, "--base", str(full)), (tmp_path / "archive",)]
    for number, (source, *options) in enumerate(sources):
        with restored(source, tmp_path / f"new {number}", *options) as member:
            keys = [entry.key for entry in member.kv.range("coterie/transaction/")]
        assert keys == [b"coterie/transaction/old.1.0"]


def assert_equal_to_backup(archive: Path, backup: bytes) -> None:
    revision, entries = read_backup(backup)
    expected = {key: entry for key, entry in entries.items() if key not in ARCHIVER_KEYS}
    assert extract(archive, str(revision)) == (revision, expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("COTERIE_RESTORE_SEEDS", "1"))))
def test_a_restore_at_a_revision_equals_the_backup_of_that_revision(tmp_path: Path, seed: int) -> None:
    backups: list[Path] = []

    def back_up(file: Path) -> int:
        run_command("backup", member.url, file, "--secret-file", tmp_path / "secret")
        return read_backup(file.read_bytes())[0]

    def go_on(steps: int) -> None:
        for _ in range(steps):
            history.step()
            if history.random.random() < 0.25:
                backups.append(tmp_path / f"backup {len(backups)}")
                back_up(backups[-1])

    with coterie.Member(
        "a", listen="127.0.0.1:0", data_dir=tmp_path / "a", secret=SECRET, timeout=60
    ) as member:
        history = History(member, seed)
        for _ in range(20):
            history.step()
        with archiving(member, tmp_path):
            go_on(60)
        go_on(30)
        with archiving(member, tmp_path, "--every", "0.0002" if seed % 2 else "24"):
            go_on(30)
            history.put_largest()
            go_on(5)
            revision = back_up(tmp_path / "last")
            expected = recipes(member)
    assert problems_of(tmp_path / "archive") == []
    for backup in backups:
        assert_equal_to_backup(tmp_path / "archive", backup.read_bytes())
    with (
        restored(tmp_path / "archive", tmp_path / "one", "--at", str(revision)) as one,
        restored(tmp_path / "last", tmp_path / "other") as other,
    ):
        assert list(one.kv.range()) == list(other.kv.range())
        assert recipes(one) == expected


@pytest.fixture
def earlier(tmp_path: Path) -> dict[str, Any]:
    """Unpack the archive that release 0.3.0 has written, and return what that release has seen."""
    data: dict[str, Any] = json.loads((DATA / "archive-0.3.0.json").read_text())
    (tmp_path / "archive").mkdir()
    for name, content in data["files"].items():
        (tmp_path / "archive" / name).write_bytes(base64.b64decode(content))
    return data


@pytest.mark.slow
def test_an_archive_of_the_last_release_equals_its_backups(tmp_path: Path, earlier: dict[str, Any]) -> None:
    assert problems_of(tmp_path / "archive") == []
    for backup in earlier["backups"]:
        assert_equal_to_backup(tmp_path / "archive", zlib.decompress(base64.b64decode(backup)))
    with restored(tmp_path / "archive", tmp_path / "new", "--at", str(earlier["revision"])) as member:
        assert recipes(member) == earlier["recipes"]


def test_an_outage_in_an_archive_of_the_last_release_is_distinguished_from_idle_time(
    tmp_path: Path, earlier: dict[str, Any]
) -> None:
    assert extract(tmp_path / "archive", earlier["idle"])[1][b"phase"].value == b"idle"
    with pytest.raises(CommandError, match=r"revision \d+ at .*, and revision \d+ at"):
        extract(tmp_path / "archive", earlier["outage"])


# Archives with chosen times, in seconds after the first full copy.

START = 1_900_000_000


def milliseconds(second: float) -> int:
    return int((START + second) * 1000)


def compress(lines: list[Any]) -> bytes:
    return zlib.compress("\n".join(map(json.dumps, lines)).encode())


class Planted:
    """An archive that a test writes file by file. Revision N sets one key to N."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.identity: dict[str, Any] = {"cluster": "one", "copies": [], "readings": []}
        self.copy(0, 1)

    def note(self, **fields: Any) -> None:
        self.identity |= fields
        (self.directory / "identity").write_text(json.dumps(self.identity))

    def copy(self, second: float, revision: int) -> None:
        add_file(self.directory, "full", (0, revision), milliseconds(second), stored_backup(f"n={revision}"))
        self.note(revision=revision, time=milliseconds(second), copies=[*self.identity["copies"], revision])

    def changes(self, second: float, after: int, revision: int, readings: dict[float, int]) -> None:
        lines: list[object] = [
            {"readings": [[milliseconds(at), milliseconds(at), it] for at, it in readings.items()]}
        ]
        revisions = range(after + 1, revision + 1)
        lines += [[each, "bg==", base64.b64encode(b"%d" % each).decode(), 1, each] for each in revisions]
        add_file(self.directory, "changes", (after, revision), milliseconds(second), compress(lines))
        self.note(revision=revision, time=milliseconds(second))

    def at(self, second: float) -> int:
        moment = datetime.fromtimestamp(START + second).astimezone().isoformat()
        revision, state = extract(self.directory, moment)
        assert state == {b"n": Entry(b"%d" % revision, revision, 1, revision)}
        return revision


@pytest.fixture
def planted(tmp_path: Path) -> Planted:
    return Planted(tmp_path / "archive")


def test_a_time_gives_its_state_or_names_the_nearest_revisions(planted: Planted) -> None:
    planted.changes(100, 1, 3, {0.2: 1, 99: 1, 99.5: 2, 99.9: 3})  # idle before
    planted.changes(200, 3, 5, {100.2: 3, 199.9: 9})  # the archiver was away, and catches up with two files
    planted.changes(210, 5, 9, {209.9: 9})
    planted.changes(300, 9, 12, {220: 10, 230: 10, 231: 11, 290: 11, 291: 12})  # its store was away
    known = {50: 1, 99.4: 1, 99.6: 2, 101: 3, 205: 9, 225: 10, 260: 11, 295: 12}
    assert {second: planted.at(second) for second in known} == known
    for second in (103, 150, 199):
        with pytest.raises(CommandError, match=r"revision 3 at .*, and revision 9 at .*or one between"):
            planted.at(second)
    with pytest.raises(CommandError, match="begins with revision 1"):
        planted.at(-1)
    with pytest.raises(CommandError, match="the archive ends at"):
        planted.at(301)


def test_a_time_in_a_gap_is_refused_and_gaps_in_a_row_can_be_accepted(planted: Planted) -> None:
    planted.changes(1, 1, 3, {0.9: 3})
    planted.copy(100, 10)
    planted.copy(200, 20)
    planted.changes(201, 20, 21, {99: 10, 199: 20, 200.9: 21})
    planted.note(gaps=((2, 10), (10, 20)))  # it was killed before it noted revision 3
    for second in (50, 150):
        with pytest.raises(CommandError, match=r"one of these revisions$"):
            planted.at(second)
    assert len(problems_of(planted.directory)) == 2
    assert problems_of(planted.directory, "--accept-gaps") == []


def test_changes_that_two_files_have_are_applied_once(planted: Planted) -> None:
    for after, revision in ((1, 3), (1, 4)):
        lines = [[each, "bg==", "MA=="] for each in range(after + 1, revision + 1)]
        add_file(planted.directory, "changes", (after, revision), milliseconds(0), compress(lines))
    assert extract(planted.directory) == (4, {b"n": Entry(b"0", 4, 1, 4)})


def test_the_latest_state_is_restored_from_a_copy_after_the_last_checkpoint(planted: Planted) -> None:
    planted.copy(10, 7)
    planted.note(revision=5, copies=(7,))
    min(planted.directory.glob("full-*")).unlink()
    assert problems_of(planted.directory) == []
    assert extract(planted.directory)[0] == 7


@pytest.mark.parametrize("kind", ["full", "changes"])
@pytest.mark.parametrize(
    "content",
    [b"with the right checksum", compress([[2, "bg==", "MA=="]])[:-1], compress([[3, "bg==", "MA=="]])],
    ids=["text", "cut off", "other revision"],
)
def test_verify_reads_what_a_restore_reads(planted: Planted, kind: str, content: bytes) -> None:
    name = add_file(planted.directory, kind, (int(kind == "changes"), 2), 0, content)
    [problem] = problems_of(planted.directory)
    with pytest.raises(CommandError) as refusal:
        extract(planted.directory)
    assert name in problem
    assert str(refusal.value) == problem


def test_a_damaged_full_copy_is_replaced_by_an_earlier_one_if_no_change_is_missing(
    planted: Planted, caplog: pytest.LogCaptureFixture
) -> None:
    planted.changes(1, 1, 5, {})
    planted.copy(2, 4)
    planted.copy(3, 5)
    planted.changes(4, 5, 6, {})
    for file in sorted(planted.directory.glob("full-*"))[1:]:
        file.write_bytes(b"damage")
    assert extract(planted.directory) == (6, {b"n": Entry(b"6", 6, 1, 6)})
    assert caplog.text.count("is damaged") == 2
    min(planted.directory.glob("changes-*")).unlink()
    with pytest.raises(CommandError, match=r"full-.* is damaged"):
        extract(planted.directory)


def test_verify_checks_a_backup(planted: Planted, capsys: pytest.CaptureFixture[str]) -> None:
    file = min(planted.directory.glob("full-*"))
    assert main(["archive", "verify", str(file)]) == 0
    assert "revision 1, with 1 key" in capsys.readouterr().out
    file.write_bytes(file.read_bytes()[:-1])
    assert main(["archive", "verify", str(file)]) == 1
    assert "is damaged" in capsys.readouterr().err


def test_a_damaged_identity_and_an_archive_without_a_copy_fail_verify(
    planted: Planted, capsys: pytest.CaptureFixture[str]
) -> None:
    min(planted.directory.glob("full-*")).unlink()
    planted.note(copies=())
    assert main(["archive", "verify", str(planted.directory)]) == 1
    for content in ("", "[]", '{"cluster": "one"}'):
        (planted.directory / "identity").write_text(content)
        assert main(["archive", "verify", str(planted.directory)]) == 1
        assert "identity is damaged" in capsys.readouterr().err


def test_stray_files_are_ignored(planted: Planted) -> None:
    planted.changes(1, 1, 2, {})
    real = min(planted.directory.glob("changes-*")).name
    for name in ("full-backup-of-last-week", f"{real}.bak", f".{real}", "changes-1-2-3-4", "README"):
        (planted.directory / name).write_text("stray")
    assert problems_of(planted.directory) == []
    assert extract(planted.directory)[0] == 2


def test_a_fresh_volume_is_an_empty_directory(planted: Planted, tmp_path: Path) -> None:
    (tmp_path / "volume" / "lost+found").mkdir(parents=True)
    with restored(planted.directory, tmp_path / "volume") as member:
        assert member.kv["n"] == b"1"


@pytest.mark.slow
@pytest.mark.parametrize("is_archive", [True, False])
def test_a_second_restore_has_higher_tokens(planted: Planted, tmp_path: Path, is_archive: bool) -> None:
    source = planted.directory if is_archive else tmp_path / "backup"
    (tmp_path / "backup").write_bytes(min(planted.directory.glob("full-*")).read_bytes())

    def token_after(name: str) -> int:
        with restored(source, tmp_path / name) as member, member.lock("door") as lock:
            assert read_backup((tmp_path / "backup").read_bytes())[1][b"n"].value == member.kv["n"]
            return lock.token

    assert token_after("first") < token_after("second") < token_after("third")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize(("keys", "value_bytes"), [(200_000, 100), (5000, 20_000)])
def test_verifying_and_restoring_take_at_most_twice_the_memory_of_the_member(
    keys: int, value_bytes: int
) -> None:
    bench = DATA.parents[1] / "benches" / "bench_archives.py"
    words = [sys.executable, bench, f"--keys={keys}", f"--value-bytes={value_bytes}"]
    output = subprocess.check_output(words, text=True)
    verifying, restoring = map(float, re.findall(r"(\S+) times the member", output))
    limit = 3 if sysconfig.get_config_var("Py_GIL_DISABLED") else 2  # as docs/backups.md says
    assert max(verifying, restoring) <= limit, output


@pytest.mark.unix("tools")
def test_a_backup_can_come_through_a_pipe(planted: Planted, tmp_path: Path) -> None:
    reading, writing = os.pipe()
    with os.fdopen(writing, "wb") as pipe:
        pipe.write(min(planted.directory.glob("full-*")).read_bytes())
    with os.fdopen(reading), restored(Path(f"/dev/fd/{reading}"), tmp_path / "new") as member:
        assert member.kv["n"] == b"1"
