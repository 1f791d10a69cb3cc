"""A program that leaves Coterie's objects in globals ends normally, and its own files are written."""

from __future__ import annotations

from pathlib import Path

import pytest
from programs import run_python

SCRIPT = """
import asyncio
import coterie
from coterie import aio, balance, raft, sim
def double(x): return 2 * x
class Silent(sim.Process):
    def __init__(self, id): self.id = id
async def in_a_loop():
    global pool, result
    async with aio.Pool(2) as pool:
        result = await pool.map(double, [1, 2])
out = open("out.txt", "w")
out.write("written")
"""

ENDS = {
    "pool": "pool = coterie.Pool(2); pool.map(double, [1, 2])",
    "closed pool": "with coterie.Pool(2) as pool: pool.map(double, [1, 2])",
    "lazy map": "pool = coterie.Pool(2); results = pool.imap(double, [1, 2, 3]); next(results)",
    "callback": "pool = coterie.Pool(2); pool.map_async(double, [1], callback=double).get()",
    "threads": "pool = coterie.Pool(2, backend='thread'); result = pool.apply_async(double, (1,)); result.get()",
    "executor": "executor = coterie.Executor(2); future = executor.submit(double, 2); future.result()",
    "event loop": "asyncio.run(in_a_loop())",
    "world of raft": "world = sim.World(lambda id: raft.Node(id), members=3, seed=1); world.run(1)",
    "world of processes": "world = sim.World(Silent, members=3, seed=1); world.run(1)",
    "balancer": "balancer = balance.RoundRobin([double, len]); lease = balancer.pick()",
    "cluster": "cluster = coterie.Cluster(1); client = cluster.connect(); lock = client.lock('a'); lock.acquire()",
}


@pytest.mark.slow
@pytest.mark.parametrize("last", ENDS.values(), ids=ENDS.keys())
def test_a_programs_files_are_flushed_at_exit(tmp_path: Path, last: str) -> None:
    ended = run_python("-c", SCRIPT + last, cwd=tmp_path, timeout=60)
    assert ended.returncode == 0, ended.stderr
    assert (tmp_path / "out.txt").read_text() == "written"


LOGS = """
import gc, logging, sys
logging.basicConfig(level=logging.DEBUG, stream=sys.stdout)
import coterie
with coterie.Cluster(1) as cluster:
    for _ in range(20):
        client = cluster.connect()
        client.kv.put("a", "1")
        del client  # its thread logs a record while this thread waits for it and holds the GIL
        gc.collect()
"""


@pytest.mark.slow
def test_records_of_coteries_threads_arrive_without_blocking_the_exit() -> None:
    ended = run_python("-c", LOGS, timeout=60)
    assert ended.returncode == 0, ended.stderr
    assert "coterie" in ended.stdout
