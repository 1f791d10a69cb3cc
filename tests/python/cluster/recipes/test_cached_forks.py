"""A function that is cached at the top of a module works in the workers that a server forks."""

from __future__ import annotations

import pytest

import coterie
from support.programs import output_of, read_program


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["threads", "tasks"])
@pytest.mark.unix("fork")
def test_a_forked_worker_shares_results(cluster: coterie.Cluster, kind: str) -> None:
    program = read_program(__file__, "share_cache_with_fork.py")
    output_of("-c", program, cluster.url, cluster.secret.hex(), kind)


@pytest.mark.unix("fork")
def test_a_forked_child_of_a_client_in_memory_has_its_own_results() -> None:
    output_of("-c", read_program(__file__, "cache_in_memory_after_fork.py"))
