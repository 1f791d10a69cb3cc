"""Temporary files and paths, which differ between systems."""

from __future__ import annotations

import ctypes
import os
import stat
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coterie import bag
from coterie._base.system import files, scratch_files
from support.systems import IS_WINDOWS, skip_on_windows
from support.waiting import eventually

HERE = {"scheduler": "sync"}


@pytest.mark.skipif(not IS_WINDOWS, reason="other systems replace an open file")
def test_no_output_file_is_replaced_while_one_is_open(tmp_path) -> None:
    bag.from_sequence(["old"] * 3, npartitions=3).to_textfiles(tmp_path / "*.csv", **HERE)
    with (tmp_path / "1.csv").open(), pytest.raises(PermissionError, match=r"1\.csv is open"):
        bag.from_sequence(["new"] * 3, npartitions=3).to_textfiles(tmp_path / "*.csv", **HERE)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["old"] * 3


@pytest.mark.skipif(not IS_WINDOWS, reason="elsewhere only its name hides a file")
def test_listings_skip_a_file_that_is_marked_as_hidden(tmp_path) -> None:
    (tmp_path / "data.txt").write_text("data")
    # Wine keeps the attribute only on some file systems.
    (hidden := tmp_path / "desktop.ini").write_text("settings")
    ctypes.windll.kernel32.SetFileAttributesW(str(hidden), stat.FILE_ATTRIBUTE_HIDDEN)
    if not hidden.stat().st_file_attributes & stat.FILE_ATTRIBUTE_HIDDEN:
        skip_on_windows("wine")
    for path in (tmp_path, tmp_path / "*"):
        assert bag.read_text(path).compute(**HERE) == ["data"]
    assert bag.read_text(hidden).compute(**HERE) == ["settings"]


def test_concurrent_appends_to_a_scratch_file_stay_whole() -> None:
    # Text mode would change the line ends, and end the file at the byte 26.
    pieces = [b"\n\r\n\x1a" + bytes([number]) * 5000 for number in range(100)]
    file, path = scratch_files.create()
    with file, ThreadPoolExecutor(4) as threads:
        starts = list(threads.map(scratch_files.append, [path] * len(pieces), pieces))
        reader = scratch_files.open_for_reading(path)
        try:
            assert [files.read_at(reader, 5004, start) for start in starts] == pieces
        finally:
            os.close(reader)


@pytest.mark.parametrize("scheduler", ["sync", "processes"])
def test_only_a_bag_that_needs_a_temporary_file_fails_without_one(scheduler, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path / "absent"))
    numbers = bag.range(20_000, npartitions=2).map(float)
    assert numbers.sum().compute(scheduler=scheduler) == 199_990_000
    counts = numbers.map(bool).frequencies()
    assert dict(counts.compute(scheduler=scheduler)) == {False: 1, True: 19_999}
    with pytest.raises(OSError, match=r"needs a temporary file.*TMPDIR"):
        numbers.sort().compute(scheduler=scheduler)


@pytest.mark.skipif(IS_WINDOWS, reason="it has one directory for temporary files")
def test_a_read_only_system_has_its_scratch_files_in_the_default_directory(tmp_path, monkeypatch) -> None:
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.setattr(os, "access", lambda *_: False)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    file, path = scratch_files.create()
    with file:
        assert Path(path).resolve().parent == tmp_path.resolve()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "darwin", reason="without /proc, the file keeps its name")
def test_a_scratch_file_is_shared_and_disappears_with_a_killed_owner(tmp_path) -> None:
    program = (
        "from coterie._base.system.scratch_files import create\nfile, path = create()\nprint(path)\ninput()"
    )
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", program], env=environment, text=True, **pipes) as owner:
        path = owner.stdout.readline().strip()
        assert [scratch_files.append(path, b"abc") for _ in range(2)] == [0, 3]
        owner.kill()
    eventually(lambda: not any(tmp_path.iterdir()))


def test_paths_may_have_the_separators_of_the_system_and_come_back_with_slashes(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    lines = bag.from_sequence(["a", "b"], npartitions=2)
    written = lines.to_textfiles(str(Path("out", "day=1", "*.txt")), **HERE)
    assert written == ["out/day=1/0.txt", "out/day=1/1.txt"]
    (tmp_path / "out" / "day=1" / "_SUCCESS").touch()
    for path in (str(Path("out", "**", "*.txt")), "out" + os.sep):
        assert bag.read_text(path, include_path=True).pluck(1).compute(**HERE) == written
    absolute = bag.read_text(tmp_path / "out", include_path=True).pluck(1).compute(**HERE)
    assert absolute == [f"{tmp_path.as_posix()}/{name}" for name in written]
    assert bag.read_text(f"{tmp_path.as_uri()}/out/*/*.txt").compute(**HERE) == ["a", "b"]
    with pytest.raises(ValueError, match="left from an earlier run"):
        lines.repartition(1).to_textfiles(tmp_path / "out" / "day=1" / "*.txt", **HERE)


def test_text_files_have_the_bytes_that_dask_writes(tmp_path) -> None:
    theirs = pytest.importorskip("dask.bag").from_sequence(["é", "b"], npartitions=1)
    theirs.to_textfiles([str(tmp_path / "theirs")], last_endline=True, **HERE)
    bag.from_sequence(["é", "b"], npartitions=1).to_textfiles([tmp_path / "ours"], last_endline=True, **HERE)
    assert (tmp_path / "ours").read_bytes() == (tmp_path / "theirs").read_bytes()


@pytest.mark.skipif(not IS_WINDOWS, reason="only Windows has drives, and always ignores case")
def test_a_drive_has_a_working_directory_and_case_does_not_tell_files_apart(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.txt").write_bytes(b"a")
    assert bag.read_text(f"{tmp_path.drive}*.txt").compute(**HERE) == ["a"]
    with pytest.raises(ValueError, match="the same file"):
        bag.from_sequence("ab", npartitions=2).to_textfiles(["b.txt", "B.txt"], **HERE)
