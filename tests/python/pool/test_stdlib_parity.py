"""Programs that print the same with the standard library's pools and with ours."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from support.programs import output_of, read_program
from support.waiting import TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="workers must be forked")]

_COMMON = """
import concurrent.futures as cf, functools, multiprocessing as mp, os, queue, signal, sys, threading, time
fork = mp.get_context("fork")
def wait_for_signal():
    # Python delays a handler until the end of a sleep that begins just after the signal, so the sleeps are short.
    for _ in range(6000): time.sleep(0.01)
"""
_STANDARD = """
from multiprocessing.pool import ThreadPool
Pool, Processes, Threads = fork.Pool, cf.ProcessPoolExecutor, cf.ThreadPoolExecutor
"""
_OURS = """
from coterie import Pool, Executor as Processes
ThreadPool, Threads = functools.partial(Pool, backend="thread"), functools.partial(Processes, backend="thread")
"""
PROGRAMS = {
    "calls start in the order of submission": read_program(__file__, "order_of_calls.py"),
    "terminate runs the inherited handler": """
cleaned, started = fork.RawValue("i", 0), fork.Event()
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
def work():
    try: started.set(); wait_for_signal()
    finally: cleaned.value = 1
with Pool(1) as pool:
    pool.apply_async(work); started.wait()
print(cleaned.value)
""",
    "terminate waits for a slow handler": """
saved, started = fork.RawValue("i", 0), fork.Event()
def save(*_): time.sleep(1.5); saved.value = 1; os._exit(0)
def work(): started.set(); wait_for_signal()
with Pool(1, signal.signal, (signal.SIGTERM, save)) as pool:
    pool.apply_async(work); started.wait()
print(saved.value)
""",
    "one worker runs a chunk of the given size": """
def work(number): time.sleep(0.002 * (number % 7)); return os.getpid(), threading.get_ident(), time.monotonic()
def is_chunked(rows):
    chunks = [rows[at : at + 5] for at in range(0, len(rows), 5)]
    return len(rows), all(len({row[:2] for row in chunk}) == 1 and chunk == sorted(chunk) for chunk in chunks)
for kind in Pool, ThreadPool:
    with kind(3) as pool:
        print(is_chunked(pool.map(work, range(43), 5)), is_chunked(pool.map_async(work, [*range(43)], 5).get()))
        print(is_chunked([*pool.imap(work, (number for number in range(43)), 5)]))
with Processes(3, fork) as executor:
    print(is_chunked([*executor.map(work, range(43), chunksize=5)]))
""",
    "a chunk finishes, and its results come together": read_program(__file__, "results_of_chunks.py"),
    "no call waits for a worker that never starts": """
numbers = fork.Queue()
for _ in range(10):
    numbers.put(0)
    with Pool(2, numbers.get) as pool: print(pool.map(abs, range(8)))
    numbers = fork.Queue()
""",
    "a running call outlives another thread's initializer": """
import logging; logging.disable()
count, running, failed = iter([1, 0]), threading.Event(), threading.Event()
def work(): running.set(); return failed.wait(20)
with Threads(2, "io", lambda: 1 // next(count)) as executor:
    first = executor.submit(work); running.wait()
    print(type(executor.submit(work).exception()).__name__); failed.set(); print(first.result())
""",
    "a dropped executor leaves no thread": """
for _ in range(10): print(*Threads(2).map(abs, [-1], chunksize=0))
end = time.monotonic() + 20
while threading.active_count() > 1 and time.monotonic() < end: time.sleep(0.01)
print(threading.active_count())
""",
    "chunks of large items run side by side": """
barrier = fork.Barrier(2)
def work(text): return barrier.wait(20) >= 0
items = [bytes([number]) * (12 << 20) for number in range(16)]
with Pool(2) as pool:
    print(pool.map(work, items, 8), pool.map_async(work, items, 8).get(), [*pool.imap(work, items, 8)])
""",
    "a thread starts when a call needs it": """
started, barrier = [], threading.Barrier(3)
with Threads(8, initializer=lambda: started.append(1)) as executor:
    print(executor.submit(abs, -1).result(), len(started))
    time.sleep(0.1)
    print(sorted(executor.map(barrier.wait, [20] * 3)), len(started) < 5)
""",
    "workers go on from NumPy's seed": """
import numpy as np
def draw(_): return np.random.rand()
np.random.seed(1)
with Pool(1) as pool: print(pool.map(draw, range(2)))
""",
    "tasks see the flag of an inherited handler": """
stop = set()
def work(number):
    os.killpg(0, number)
    end = time.monotonic() + 10
    while number not in stop and time.monotonic() < end: time.sleep(0.01)
    return number in stop
for number in signal.SIGTERM, signal.SIGINT:
    signal.signal(number, lambda number, _: stop.add(number))
    pool = Pool(1); print(pool.apply(work, (number,))); pool.close(); pool.join()
""",
    "only the program and its workers run a handler": """
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, b"x"))
pool = Pool(1); pool.apply(os.killpg, (0, signal.SIGUSR1)); pool.close(); pool.join()
""",
    "a thread runs the callbacks of its call": """
local, go, finished = threading.local(), threading.Event(), queue.Queue(1)
def work(number): go.wait(); local.number = number; return 1 // number
with Threads(4) as executor:
    futures = [executor.submit(work, number) for number in range(4)]
    for future in futures: future.add_done_callback(lambda _: finished.put(getattr(local, "number", -1)))
    go.set()
    print(len(cf.wait(futures, 10).done), sorted(finished.get() for _ in futures), futures[0].exception())
""",
    "a thread that a task has started is waited for": """
with Threads(1) as executor:
    executor.submit(lambda: threading.Timer(0.3, print, ["saved"]).start())
""",
    "a name is given to a wrapper": """
def work(x): return x
class Row:
    def size(self): return 2
with Pool(1) as pool:
    work = functools.wraps(work)(lambda x, inner=work: inner(x))
    Row.size = functools.wraps(Row.size)(lambda self, inner=Row.size: inner(self))
    print(pool.map(work, [1]), pool.apply(work, (1,)), pool.map(Row.size, [Row()]))
""",
    "workers have the usual names": """
def name(): return mp.current_process().name, threading.current_thread().name
if __name__ == "__main__":
    with ThreadPool(1) as pool: print(pool.apply(name))
    for method in "fork", "spawn":
        with Processes(1, mp.get_context(method)) as executor: print(executor.submit(name).result()[0])
    with Threads(1) as one, Threads(1) as other: print([each.submit(name).result() for each in (one, other)])
""",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_prints_the_same(name: str, tmp_path: Path) -> None:
    def printed(pools: str) -> str:
        script = tmp_path / "program.py"
        script.write_text(_COMMON + pools + PROGRAMS[name])
        # In a session of its own, because some programs signal their whole group.
        return output_of(script, timeout=TIMEOUT, start_new_session=True)

    assert printed(_OURS) == printed(_STANDARD) != ""
