"""Asking for the leader of a ``file://`` election keeps nobody from becoming it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import IO
from unittest.mock import Mock

import pytest

import coterie
from coterie._base.system import files as system
from coterie._cluster.backends import files


@pytest.fixture
def question(tmp_path: Path) -> Iterator[IO[bytes]]:
    """A question for the leader that is under way, as every release asks it."""
    with (tmp_path / "chief.election").open("wb") as file:
        assert system.try_lock(file.fileno(), shared=True)
        yield file


def test_a_campaign_without_waiting_outlasts_a_probe_but_not_a_leader(
    tmp_path: Path, question: IO[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    sleep = Mock(side_effect=lambda _: question.close())
    monkeypatch.setattr(files, "time", Mock(sleep=sleep))
    with coterie.connect(f"file://{tmp_path}", timeout=60) as client:
        first = client.election("chief")
        assert first.campaign(timeout=0) is not None
        assert client.election("chief").campaign(timeout=0) is None
    assert sleep.call_count == 1


@pytest.mark.usefixtures("question")
def test_a_probe_that_never_ends_raises_instead_of_losing_the_election(tmp_path: Path) -> None:
    with (
        coterie.connect(f"file://{tmp_path}", timeout=0.05) as client,
        pytest.raises(coterie.UnavailableError, match="may be suspended"),
    ):
        client.election("chief").campaign(timeout=0)


def test_each_new_leader_of_a_vacant_election_is_seen(tmp_path: Path) -> None:
    (tmp_path / "chief.election").write_bytes(bytes(8) + b"1 ")  # a file of 0.9.0, which stays
    with coterie.connect(f"file://{tmp_path}") as one, coterie.connect(f"file://{tmp_path}") as other:
        candidate, asking, lock = one.election("chief"), other.election("chief"), other.lock("chief")
        for name in (b"ann", b"bob"):
            candidate.campaign(name)
            leader = asking.leader()
            assert leader is not None
            assert leader.value == name
            candidate.resign()
            assert [asking.leader() for _ in range(5)] == [None] * 5
            assert not lock.locked()
