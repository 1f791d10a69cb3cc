"""The tokens of ``file://`` locks keep growing, although released locks leave no files."""

from __future__ import annotations

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie


def take(directory: Path, times: int = 1) -> int:
    with coterie.connect(directory.as_uri()) as client:
        for _ in range(times):
            with client.lock("door") as lock:
                token = lock.token
    return token


def test_tokens_grow_after_the_directory_was_emptied(tmp_path: Path) -> None:
    token = take(tmp_path / "locks", 3)
    shutil.rmtree(tmp_path / "locks")
    assert take(tmp_path / "locks") > token


@pytest.mark.parametrize("times", [1, 20])
def test_tokens_grow_after_the_clock_was_set_back(tmp_path: Path, monkeypatch, times: int) -> None:
    token = take(tmp_path, times)
    monkeypatch.setattr(time, "time_ns", lambda: 0)
    assert token < take(tmp_path, times) < take(tmp_path)


def test_a_file_of_an_older_release_counts_and_stays(tmp_path: Path) -> None:
    (tmp_path / "door.lock").write_bytes(bytes(8) + b"%d " % 2**60)
    assert take(tmp_path, 2) == 2**60 + 2
    assert (tmp_path / "door.lock").read_bytes()[8:] == b"%d " % (2**60 + 2)


def test_a_waiter_does_not_erase_the_holders_token(tmp_path: Path) -> None:
    with coterie.connect(tmp_path.as_uri()) as client:
        token = client.election("chief").campaign("ann")
        assert client.election("chief").campaign("bob", timeout=0.01) is None
        leader = client.election("chief").leader()
        assert (leader.term, leader.value) == (token, b"ann")


def test_a_file_that_a_power_loss_has_filled_with_zeros_is_locked(tmp_path: Path) -> None:
    token = take(tmp_path)
    (tmp_path / "door.lock").write_bytes(bytes(26))
    assert take(tmp_path) > token


@pytest.mark.unix("refused")
def test_released_locks_and_leaderships_leave_only_the_counter(tmp_path: Path) -> None:
    with coterie.connect(tmp_path.as_uri()) as client:
        for number in range(20):
            with client.lock(f"order-{number}"):
                (election := client.election(f"order-{number}")).campaign()
                election.resign()
        assert [each.name for each in tmp_path.iterdir()] == [".tokens"]
    take(tmp_path, 20)
    assert [each.name for each in tmp_path.iterdir()] == [".tokens"]


@pytest.mark.slow
def test_holders_exclude_each_other_while_files_come_and_go(tmp_path: Path) -> None:
    tokens, holders = [], []

    def work(_: int) -> None:
        for _ in range(50):
            with coterie.connect(tmp_path.as_uri()) as client, client.lock("door") as lock:
                holders.append(lock)
                time.sleep(0)
                tokens.append(lock.token)
                assert holders == [lock]
                holders.clear()

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
    assert tokens == sorted(set(tokens))
