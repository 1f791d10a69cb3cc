"""Members are replaced one after the other, so that the log names members that no longer exist."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import coterie
from support.waiting import TIMEOUT, eventually


@pytest.mark.slow
def test_a_member_catches_up_through_entries_that_name_the_predecessor_of_the_leader(tmp_path: Path) -> None:
    with coterie.Cluster(3, tmp_path, timeout=TIMEOUT) as cluster, cluster.connect(timeout=TIMEOUT) as client:

        def replace(name: str) -> None:
            cluster.kill(name)
            shutil.rmtree(tmp_path / name)
            cluster.restart(name)
            new = cluster.member(name)._member.id
            eventually(lambda: any(each.id == new and each.vote is not None for each in client.members))

        # More than the leader sends before it waits for an answer.
        client.kv.put_many({str(number): bytes(100) for number in range(20_000)})
        replace("n1")
        client.members.transfer("n1")
        replace("n0")


@pytest.mark.slow
def test_a_vote_is_not_listed_while_the_promotion_still_needs_the_former_voters(tmp_path: Path) -> None:
    with (
        coterie.Cluster(2, tmp_path, timeout=TIMEOUT) as cluster,
        coterie.Member(
            "new",
            data_dir=tmp_path / "new",
            listen="127.0.0.1:0",
            join=cluster.url,
            secret=cluster.secret,
            role="observer",
        ) as observer,
    ):
        observer.wait_for_leader(TIMEOUT)
        observer.kv.put("color", "red", timeout=TIMEOUT)
        number = cluster.wait_for_leader(TIMEOUT)
        leader = cluster.member(number)
        cluster.isolate(1 - number)
        with pytest.raises(coterie.CoterieError):
            leader.promote("new", timeout=0.5)
        assert [each.name for each in leader.members if each.vote is None] == ["new"]
