"""Barriers, also with participants that leave or are killed."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
import coterie.aio
from coterie.client import Client
from support.programs import client_program
from support.waiting import eventually

Connect = Callable[[], Client]


def test_a_barrier_opens_again_and_again(connect: Connect) -> None:
    barriers = [connect().barrier("start", 3) for _ in range(3)]
    rounds = []

    def work(number: int) -> None:
        for round_ in range(5):
            barriers[number].wait(timeout=20)
            rounds.append(round_)

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(3)))
    # Nobody begins a round before all have ended the one before the last.
    assert all(later >= earlier - 1 for earlier, later in itertools.pairwise(rounds))
    assert sorted(rounds) == sorted([*range(5)] * 3)


def test_a_participant_that_leaves_a_barrier_does_not_count(connect: Connect) -> None:
    one, other = connect().barrier("start", 2), connect().barrier("start", 2)
    with pytest.raises(coterie.LockTimeoutError, match="1 of 2"):
        one.wait(timeout=0.1)
    with pytest.raises(coterie.LockTimeoutError):
        other.wait(timeout=0.1)
    with ThreadPoolExecutor(2) as threads:
        assert sorted(threads.map(lambda barrier: barrier.wait(timeout=20), (one, other))) == [0, 1]


@pytest.mark.slow
def test_a_barrier_has_one_number_of_parties(connect: Connect) -> None:
    three, two = connect().barrier("start", 3), connect().barrier("start", 2)
    with ThreadPoolExecutor(2) as threads:
        first = threads.submit(three.wait, timeout=1)
        eventually(lambda: bool(three._arrivals.waiting))
        with pytest.raises(coterie.ConfigError, match="waits for 3 parties, not 2"):
            two.wait(timeout=20)
        with pytest.raises(coterie.LockTimeoutError, match="1 of 3"):
            first.result()


@pytest.mark.slow
def test_a_killed_process_does_not_count_at_a_barrier(cluster: coterie.Cluster, name: str) -> None:
    code = f"""
        print("ready")
        client.barrier({name!r}, 2).wait()
        print("open")
    """
    arrived = f"coterie/barrier/{name}/arrived/"
    with cluster.connect() as client:
        with client_program(cluster, code) as process:
            eventually(lambda: client.kv.count(arrived) == 1)
            process.kill()
            eventually(lambda: client.kv.count(arrived) == 0)
        barrier = client.barrier(name, 2)
        with pytest.raises(coterie.LockTimeoutError):
            barrier.wait(timeout=0.2)
        with client_program(cluster, code) as process:
            assert barrier.wait(timeout=20) in (0, 1)
            assert process.stdout is not None
            assert process.stdout.readline() == "open\n"
