"""A program that leaves Coterie's objects in globals ends normally, and its own files are written."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.programs import read_program, run_python

SCRIPT = read_program(__file__, "leave_file_open.py")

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


# The interpreter releases the GIL while it is finalized, so each thread that wants the GIL is ended in the middle of
# its work.
SLOW_END = read_program(__file__, "exit_slowly.py")

BUSY_THREADS = {
    "task of a thread pool": "pool = coterie.Pool(1, backend='thread'); pool.apply_async(forever)",
    "callback": "pool = coterie.Pool(1); pool.apply_async(abs, (1,), callback=lambda _: (pool.terminate(), forever()))",
    "pickling": "pool = coterie.Pool(1); daemon(pool.apply, id, (Endless(),))",
    "waiting for a result": "pool = coterie.Pool(1, backend='thread'); daemon(pool.apply_async(forever).wait)",
    "block that never ends": "import coterie.array as ca; daemon(ca.ones(8, chunks=1).map_blocks(forever, dtype=float).compute)",
    "blocks that print": "import coterie.array as ca; daemon(repeat, ca.ones(999, chunks=1).map_blocks(briefly, dtype=float).compute)",
    "client": "cluster = coterie.Cluster(1); client = cluster.connect(); daemon(repeat, client.kv.__len__)",
    "log records of a member": """
import logging
class Printing(logging.Handler):
    def emit(self, record): briefly(record)
logging.basicConfig(level=logging.DEBUG, handlers=[Printing()])
cluster = coterie.Cluster(1)
""",
    "proxy": """
from coterie.balance import Proxy
daemon(repeat, lambda: Proxy("127.0.0.1:0", ["127.0.0.1:1"]).close())
""",
    "simulation": """
from coterie import sim
class Stuck(sim.Process):
    def __init__(self, id): forever()
daemon(lambda: sim.World(Stuck, members=3, seed=1).run(1))
""",
    "balancer": "from coterie import balance; daemon(lambda: repeat(balance.RoundRobin(['a'], clock=forever).pick))",
}


@pytest.mark.slow
@pytest.mark.parametrize("start", BUSY_THREADS.values(), ids=BUSY_THREADS.keys())
def test_a_thread_in_compiled_code_does_not_abort_the_exit(start: str) -> None:
    ended = run_python("-c", f"{SLOW_END}{start}\nassert inside.wait(50)", timeout=60)
    assert (ended.returncode, ended.stderr) == (0, "")


TERMINATES = """
import time, coterie
def stop(_):
    pool.terminate()
    time.sleep(0.3)
    print("callback")
pool = coterie.Pool(1)
pool.apply_async(int, ("x",), error_callback=stop)
pool.apply_async(time.sleep, (50,))
pool.close()
pool.join()
print("joined")
"""


@pytest.mark.slow
def test_join_waits_for_a_callback_that_has_terminated_the_pool() -> None:
    ended = run_python("-c", TERMINATES, timeout=60)
    assert (ended.returncode, ended.stdout) == (0, "callback\njoined\n"), ended.stderr


AFTER_ATEXIT = """
import atexit
def use_a_pool():
    with coterie.Pool(1, backend="thread") as pool:
        pool.apply_async(abs, (-1,), callback=print).wait()
atexit.register(use_a_pool)
import coterie
coterie.Pool
"""


@pytest.mark.slow
@pytest.mark.parametrize("last", ["", "atexit._run_exitfuncs()", "atexit._clear(); use_a_pool()"])
def test_native_threads_work_until_the_last_exit_function_has_run(last: str) -> None:
    ended = run_python("-c", AFTER_ATEXIT + last, timeout=60)
    assert (ended.returncode, ended.stdout) == (0, "1\n"), ended.stderr
