"""A member notices that the end of its write-ahead log is lost."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coterie import Member, StorageError
from coterie.__main__ import main
from support.waiting import TIMEOUT


def zero_last_write(file: Path) -> None:
    written = file.read_bytes()
    # The first zeroed sector belongs to the last write, which so looks torn.
    file.write_bytes(written[: written.index(b"key/5")].ljust(len(written), b"\0"))


LOSSES: dict[str, Callable[[Path], object]] = {
    "deleted": Path.unlink,
    "emptied": lambda file: file.write_bytes(b""),
    "zeroed": lambda file: file.write_bytes(bytes(file.stat().st_size)),
    "zeroed behind its header": lambda file: file.write_bytes(file.read_bytes()[:32].ljust(1 << 16, b"\0")),
    "zeroed at its end": zero_last_write,
}


@pytest.mark.slow
@pytest.mark.parametrize("is_of_an_earlier_release", [False, True])
@pytest.mark.parametrize("loss", LOSSES)
def test_a_member_without_the_end_of_its_log_starts_only_after_the_loss_is_accepted(
    tmp_path: Path, loss: str, is_of_an_earlier_release: bool
) -> None:
    settings: dict[str, Any] = {"listen": "127.0.0.1:0", "segment_bytes": 1 << 16, "timeout": TIMEOUT}
    with Member("a", data_dir=tmp_path, **settings) as member:
        for number in range(6):
            member.kv[f"key/{number}"] = b"x" * 25_000
    if is_of_an_earlier_release:
        (tmp_path / "newest").unlink()
        Member("a", data_dir=tmp_path, **settings).close()
    newest = max((tmp_path / "wal").iterdir())
    LOSSES[loss](newest)
    state, left = ("ends at byte", 5) if loss == "zeroed at its end" else ("is missing or blank", 4)
    for _ in range(2):
        with pytest.raises(StorageError, match=f"{newest.name} {state}"):
            Member("a", data_dir=tmp_path, **settings)
    assert main(["backup", str(tmp_path), str(tmp_path / "backup")]) == 1
    assert main(["accept-loss", str(tmp_path)]) == 0
    with Member("a", data_dir=tmp_path, **settings) as member:
        assert member.kv.count("key/") == left


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["deleted", "emptied"])
def test_a_member_without_its_only_log_file_names_the_remedy(
    tmp_path: Path, loss: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "coterie")
    Member("a", data_dir=tmp_path, listen="127.0.0.1:0").close()
    LOSSES[loss](max((tmp_path / "wal").iterdir()))
    with pytest.raises(StorageError, match="with an empty directory and `--peers` or `--join`"):
        Member("a", data_dir=tmp_path, listen="127.0.0.1:0")
    assert "incomplete write" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("damage", [b"", b"\xff" * 20])
def test_a_damaged_high_water_mark_stops_no_member(tmp_path: Path, damage: bytes) -> None:
    with Member("a", data_dir=tmp_path, listen="127.0.0.1:0", timeout=TIMEOUT) as member:
        member.kv["color"] = "red"
    (tmp_path / "newest").write_bytes(damage)
    with Member("a", data_dir=tmp_path, listen="127.0.0.1:0", timeout=TIMEOUT) as member:
        assert member.kv["color"] == b"red"
