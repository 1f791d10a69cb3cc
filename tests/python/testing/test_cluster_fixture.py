"""The fixture `coterie_cluster`."""

import asyncio
import os
import subprocess

import pytest

import coterie.aio
from support.manual import read_block
from support.programs import run_python
from support.waiting import TIMEOUT

pytestmark = pytest.mark.slow


@pytest.fixture
def pids():
    """Processes that must be gone once the fixtures after this one have ended."""
    pids = []
    yield pids
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)


@pytest.mark.unix("pause")
def test_the_cluster_survives_a_paused_leader_and_ends_with_the_test(pids, coterie_cluster):
    pids += map(coterie_cluster.pid, coterie_cluster.names)
    assert len({*pids} - {os.getpid()}) == 3
    with coterie_cluster.connect(timeout=TIMEOUT) as client:
        assert client.kv.compare_and_swap("motto", None, "keep going")
        coterie_cluster.pause(leader := coterie_cluster.wait_for_leader())
        assert client.kv["motto"] == b"keep going"
        assert coterie_cluster.wait_for_leader() != leader


@pytest.mark.unix("pause")
def test_a_paused_member_is_stopped_cleanly_and_not_killed(coterie_cluster, monkeypatch):
    statuses = []
    kill = subprocess.Popen.kill
    monkeypatch.setattr(subprocess.Popen, "kill", lambda child: (statuses.append(child.poll()), kill(child)))
    for name in coterie_cluster.names:
        coterie_cluster.pause(name)
    coterie_cluster.close()
    assert statuses == [0, 0, 0]


@pytest.mark.unix("pause")
def test_the_example_of_the_manual_passes_in_another_project(tmp_path):
    example = read_block("docs/testing.md", "coterie_cluster")
    (tmp_path / "test_example.py").write_text(example, encoding="utf-8")
    assert "1 passed" in run_python("-m", "pytest", "-q", cwd=tmp_path).stdout


def test_asyncio_clients_get_an_empty_cluster_that_survives_a_killed_leader(coterie_cluster):
    async def main():
        secret = coterie_cluster.secret
        async with coterie.aio.connect(coterie_cluster.url, secret=secret, timeout=TIMEOUT) as client:
            assert await client.kv.compare_and_swap("motto", None, "keep going")
            coterie_cluster.kill(coterie_cluster.wait_for_leader())
            assert await client.kv.get("motto") == b"keep going"

    asyncio.run(main())
