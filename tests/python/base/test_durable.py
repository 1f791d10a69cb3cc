"""On macOS, data that must survive a power loss is synced with `F_FULLFSYNC`. A mock stands for that system."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

import coterie
from coterie._base.durable import write_durably
from coterie._cluster.operations.archive_files import Location
from support.systems import skip_on_windows

FULL = 51


@pytest.fixture
def macos(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return the mock of `fcntl` and `fsync`, with the `inodes` that were fully synced."""
    skip_on_windows("tools")
    import fcntl  # noqa: PLC0415

    system = Mock(inodes=[])
    system.fcntl.side_effect = lambda file, call: call == FULL and system.inodes.append(os.fstat(file).st_ino)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", system.fcntl)
    monkeypatch.setattr(os, "fsync", system.fsync)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    return system


def test_a_file_of_an_archive_and_its_new_directory_are_fully_synced(macos: Mock, tmp_path: Path) -> None:
    Location(str(tmp_path / "new")).write("file", b"content")
    assert macos.inodes == [(tmp_path / name).stat().st_ino for name in ("", "new/file", "new")]
    macos.fsync.assert_not_called()


def test_each_token_and_the_name_of_a_new_counter_are_fully_synced(macos: Mock, tmp_path: Path) -> None:
    with coterie.connect(f"file://{tmp_path}") as client:
        for _ in range(2):
            with client.lock("door"):
                pass
    assert macos.inodes == [(tmp_path / name).stat().st_ino for name in (".tokens", "", ".tokens")]
    macos.fsync.assert_not_called()


def test_a_file_system_without_it_gets_fsync_and_a_failure_is_raised(macos: Mock, tmp_path: Path) -> None:
    macos.fcntl.side_effect = OSError(errno.EIO, "the disk has failed")
    with pytest.raises(coterie.StorageError, match="the disk has failed"):
        Location(str(tmp_path)).write("file", b"content")
    assert not list(tmp_path.iterdir())
    macos.fcntl.side_effect = OSError(errno.ENOTSUP, "not supported")
    Location(str(tmp_path)).write("file", b"content")
    assert macos.fsync.call_count == 2


@pytest.mark.unix("modes")
def test_a_leftover_temporary_file_does_not_pass_on_its_mode(tmp_path: Path) -> None:
    (tmp_path / ".key").touch()
    (tmp_path / ".key").chmod(0o666)
    write_durably(tmp_path / "key", b"secret")
    assert [(file.name, file.stat().st_mode & 0o777) for file in tmp_path.iterdir()] == [("key", 0o600)]


def test_no_other_module_calls_fsync() -> None:
    files = Path(coterie.__file__).parent.rglob("*.py")
    assert [file.name for file in files if "os.fsync(" in file.read_text("utf-8")] == ["files.py"]
