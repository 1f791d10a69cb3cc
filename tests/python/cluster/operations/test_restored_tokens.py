"""Fencing tokens grow from one restore to the next."""

from __future__ import annotations

import json
import re
import shutil
import time
from pathlib import Path

import pytest

import coterie
from support.cluster.archives import CommandError, run_command

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def backup(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    take_token("store")
    run_command("backup", "store", "nightly")


def take_token(store: str) -> int:
    with coterie.connect(f"local:{store}") as client, client.lock("report") as lock:
        return lock.token


def restore_alone(source: str, *options: object) -> int:
    shutil.rmtree("store")
    run_command("restore", source, "--name", "local", "--data-dir", "store", *options)
    return take_token("store")


def restore_member(source: str, name: str, *options: object, names: str = "ab") -> int:
    """Restore one of several members, and return its first revision."""
    shutil.rmtree(name, ignore_errors=True)
    peers = ",".join(f"{each}=127.0.0.1:{port}" for port, each in enumerate(names, 1))
    printed = run_command("restore", source, "--name", name, "--data-dir", name, "--peers", peers, *options)
    return int(re.findall(r"begins at revision (\d+)", printed)[0])


def test_one_member_needs_no_record_whichever_backup_it_takes():
    tokens = [restore_alone("nightly")]
    run_command("backup", "store", "later")
    for source in ("later", "later", "nightly", "later"):
        Path(".restores").unlink()
        tokens.append(restore_alone(source))
    assert tokens == sorted({*tokens})
    assert tokens[-1] < 2**53


def test_one_member_begins_above_the_record_if_the_clock_is_behind(monkeypatch):
    first = restore_alone("nightly")
    monkeypatch.setattr(time, "time_ns", lambda: 1)
    assert first < restore_alone("nightly") < restore_alone("nightly")


def test_one_member_begins_far_above_a_given_token():
    assert restore_alone("nightly", "--above", 10**16) > 10**16 + 10**12


@pytest.mark.parametrize(("source", "names"), [("nightly", "ab"), ("nightly", "xy"), ("copy", "ab")])
def test_several_members_refuse_a_second_restore_until_they_begin_above_the_first(source, names):
    shutil.copy("nightly", "copy")
    [first] = {restore_member("nightly", name) for name in "ab"}
    for _ in range(2):
        with pytest.raises(CommandError, match=f"--above {first}"):
            restore_member(source, names[0], "--above", first - 10**12, names=names)
        assert not Path(names[0]).exists()
        [second] = {restore_member(source, name, "--above", first, names=names) for name in names}
        assert second == first + 10**12
        first = second


def test_several_members_refuse_to_begin_below_a_single_one():
    restore_alone("nightly")
    with pytest.raises(CommandError, match="restored before"):
        restore_member("nightly", "a")


def test_the_record_of_the_last_release_counts():
    Path(".nightly.restores").write_text(json.dumps([["a", 10**12 + 1], ["b", 10**12 + 1]]))
    with pytest.raises(CommandError, match="restored before"):
        restore_member("nightly", "a")


def test_the_restore_of_another_store_is_no_obstacle():
    restore_member("nightly", "a")
    take_token("other")
    Path("nightly").unlink()
    run_command("backup", "other", "nightly")
    assert restore_member("nightly", "a") < 2 * 10**12
