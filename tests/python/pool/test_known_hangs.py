"""Scenarios in which process pools are known to hang, and what this pool does in them.

Others are in test_failures.py: dead workers, bad pickles, exits in tasks, Ctrl-C, orphans, forks.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import ConfigError, Pool, StoppedError, WorkerDiedError
from coterie._pool import cpus
from support.programs import read_program, run_python
from support.systems import start_methods
from support.waiting import TIMEOUT, eventually, is_running, suspend, wait_until_busy

METHODS = start_methods("fork", "spawn", "forkserver")


@pytest.fixture
def pool() -> Iterator[Pool]:
    with Pool(2) as pool:
        yield pool


def run(program: str, *arguments: str, timeout: float = 100) -> subprocess.CompletedProcess[str]:
    return run_python("-W", "ignore", *arguments, input=program, timeout=timeout)


# Start


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, *METHODS])
def test_pools_are_made_while_another_works(method: str | None) -> None:
    context = multiprocessing.get_context(method) if method else None
    lock, heard = threading.Lock(), []

    def hear(value: int) -> None:
        with lock:  # a child that was forked now would find the lock held for ever
            heard.append(value)

    # Only forked workers have this very lock. A pickled initializer would bring a different lock, or fail.
    takes_it = method in (None, "fork")
    begin = (lambda: lock.acquire(timeout=30) and lock.release()) if takes_it else None
    with Pool(2) as busy:
        results = [busy.apply_async(abs, (-n,), callback=hear) for n in range(2000)]
        for _ in range(3):
            with Pool(1, begin, context=context) as other:
                assert other.map(lambda x: x + 1, range(3)) == [1, 2, 3]
        assert [result.get(60) for result in results] == list(range(2000))
    assert set(heard) == set(range(2000))


@pytest.mark.slow
def test_threads_of_pools_are_no_reason_to_start_a_new_interpreter() -> None:
    # This needs a process of its own, because other tests leave threads, such as those that dask keeps.
    program = """
import coterie, os
with coterie.Pool(2) as busy:
    results = [busy.apply_async(abs, (-n,), callback=str) for n in range(3000)]
    for _ in range(10):
        with coterie.Pool(1) as other:
            print(type(other._runtime.starter).__name__, other.apply(os.getppid) != os.getpid())
    for result in results:
        result.get(60)
"""
    assert run(program, "-").stdout.splitlines() == ["ForkedTemplate True"] * 10


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_creating_a_multiprocessing_lock_does_not_choose_a_start_method() -> None:
    # Making such a lock fixes the default start method, which up to Python 3.13 is fork, even if the process
    # has native threads that a fork does not survive.
    program = """
import coterie, multiprocessing
from coterie._pool import forks
multiprocessing.Lock()
print(multiprocessing.get_start_method(allow_none=True) is not None)
with coterie.Pool(1) as pool:
    print(type(pool._runtime.starter).__name__)
forks.obstacle = lambda: "native threads"
with coterie.Pool(1) as pool:
    print(type(pool._runtime.starter).__name__, pool.map(lambda x: x + 1, [1]))
"""
    assert run(program, "-").stdout.splitlines() == ["True", "ForkedTemplate", "FreshTemplate [2]"]


LOCKED = read_program(__file__, "start_with_held_lock.py")


@pytest.mark.slow
@pytest.mark.parametrize("lock", ["handler", "module"])
def test_a_lock_that_a_thread_holds_at_the_start_does_not_reach_the_workers(
    lock: str, tmp_path: Path
) -> None:
    (tmp_path / "slow_module.py").write_text("import slow_hooks; slow_hooks.wait()\nanswer = 7\n")
    script = tmp_path / "locked.py"
    script.write_text(LOCKED)
    done = run("", str(script), lock)
    assert done.stdout == ("[0, 1, 2, 3]\n" if lock == "handler" else "[7, 7, 7, 7]\n"), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("error", ["LookupError", "SystemExit"])
def test_an_initializer_that_raises_causes_no_restart_loop(method: str, error: str, tmp_path: Path) -> None:
    def begin(name: str) -> None:
        (tmp_path / str(os.getpid())).touch()
        raise {"LookupError": LookupError, "SystemExit": SystemExit}[name](3)

    with Pool(2, begin, (error,), context=multiprocessing.get_context(method)) as pool:
        with pytest.raises((LookupError, SystemExit)) as caught:
            pool.map(abs, [1, 2])
        assert type(caught.value).__name__ == error
        time.sleep(0.2)
    assert 1 <= len(list(tmp_path.iterdir())) <= 2, "each worker began once"


@pytest.mark.slow
@pytest.mark.parametrize("method", start_methods("spawn", "forkserver"))
def test_a_missing_main_guard_is_one_error_and_no_fork_bomb(method: str, tmp_path: Path) -> None:
    script = tmp_path / "unguarded.py"
    script.write_text(
        "import coterie, multiprocessing, os, pathlib\n"
        f"(pathlib.Path({str(tmp_path)!r}) / f'ran-{{os.getpid()}}').touch()\n"
        f"pool = coterie.Pool(2, context=multiprocessing.get_context({method!r}))\n"
        "print(pool.map(abs, [-1]))\n"
    )
    done = run("", str(script))
    assert done.returncode == 1
    assert "before it could work" in done.stderr
    assert len(list(tmp_path.glob("ran-*"))) <= 1 + 2 + 1, "the script, its workers, and no more"


# Processes that end


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_workers_and_their_pool_outlive_the_process_that_forks_them(pool: Pool) -> None:
    template = pool._runtime.starter._pid  # type: ignore[attr-defined]
    assert len(pool._pool) == 2, "all workers are there"
    os.kill(template, signal.SIGKILL)
    eventually(lambda: not is_running(template))
    assert pool.map(abs, range(-50, 0)) == list(range(50, 0, -1)), "workers that live work on"
    with pytest.raises(WorkerDiedError):
        pool.apply(os._exit, (1,))
    eventually(lambda: pool.stats().started == 3 and pool._runtime.starter._pid != template)  # type: ignore[union-attr]
    assert pool.map(abs, range(-50, 0)) == list(range(50, 0, -1)), "another one has replaced the worker"


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.001, 120])
def test_no_worker_outlives_a_parent_that_is_killed(seconds: float, tmp_path: Path) -> None:
    script = tmp_path / "parent.py"
    script.write_text(
        "import coterie, os, pathlib, time\n"
        "def work(seconds):\n"
        "    pathlib.Path(__file__).with_name(f'busy-{os.getpid()}').touch()\n"
        "    time.sleep(seconds)\n"
        "if __name__ == '__main__':\n"
        "    pool = coterie.Pool(2)\n"
        "    print(pool._runtime.starter._pid, *[worker.pid for worker in pool._pool], flush=True)\n"
        f"    pool.map(work, [{seconds}] * 200_000)\n"
    )
    parent = subprocess.Popen([sys.executable, script], stdout=subprocess.PIPE, text=True)
    assert parent.stdout is not None
    processes = [int(pid) for pid in parent.stdout.readline().split()]
    assert len(processes) == 3
    wait_until_busy(tmp_path, 2)
    parent.kill()
    parent.wait()
    parent.stdout.close()
    eventually(lambda: not any(map(is_running, processes)))


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_worker_that_is_stopped_holds_up_its_item_alone_and_goes_on(pool: Pool) -> None:
    pids = [worker.pid for worker in pool._pool]
    assert pool.map(abs, [-1, -2]) == [1, 2]
    suspend(pids[0])
    results = pool.imap_unordered(lambda x: (time.sleep(0.001), x)[1], range(200))
    others = [next(results) for _ in range(198)]
    os.kill(pids[0], signal.SIGCONT)
    assert sorted([*others, *results]) == list(range(200))
    assert [worker.pid for worker in pool._pool] == pids


@pytest.mark.slow
@pytest.mark.unix("pause")
def test_a_worker_that_is_stopped_past_its_timeout_is_replaced() -> None:
    with Pool(1, task_timeout=1) as pool:
        result = pool.apply_async(signal.raise_signal, (int(signal.SIGSTOP),))
        with pytest.raises(TimeoutError, match="longer than it may"):
            result.get(60)
        assert pool.apply_async(abs, (-1,)).get(30) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_memory_that_runs_out_is_the_items_error() -> None:
    def limit() -> None:
        # A forked worker inherits all mappings of earlier tests.
        import resource  # noqa: PLC0415 - Windows lacks it

        mapped = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (mapped + (1 << 30), resource.RLIM_INFINITY))

    with Pool(2, limit) as pool:
        with pytest.raises(MemoryError):
            pool.map(lambda size: len(bytearray(size)), [10, 1 << 34])
        assert pool.map(len, [b"1"]) == [1]


@pytest.mark.unix("signals")
def test_the_oom_killer_fails_one_item_and_its_signal_is_named(pool: Pool, tmp_path: Path) -> None:
    # The kernel does the same when memory runs out: it sends SIGKILL to the largest process.
    def work(x: int) -> int:
        if x == 1:
            (tmp_path / f"pid-{os.getpid()}").touch()
            time.sleep(60)
        return x

    result = pool.imap(work, range(20))
    eventually(lambda: any(tmp_path.iterdir()))
    victim = int(next(tmp_path.iterdir()).name.removeprefix("pid-"))
    os.kill(victim, signal.SIGKILL)
    assert next(result) == 0
    with pytest.raises(WorkerDiedError) as caught:
        next(result)
    assert (caught.value.pid, caught.value.signal, caught.value.index) == (victim, signal.SIGKILL, 1)
    assert list(result) == list(range(2, 20))


def test_a_terminated_pool_is_refused_by_every_call_at_once() -> None:
    pool = Pool(2)
    running = pool.map_async(time.sleep, [60] * 4)
    eventually(lambda: pool.stats().user_code > 0)
    began = time.monotonic()
    pool.terminate()
    pool.terminate()
    pool.join()
    assert time.monotonic() - began < 30, "the items would take a minute"
    with pytest.raises(StoppedError):
        running.get(TIMEOUT)
    calls: list[Callable[[], Any]] = [
        lambda: pool.map(abs, [1]),
        lambda: pool.map_async(abs, [1]),
        lambda: pool.imap(abs, [1]),
        lambda: pool.imap_unordered(abs, [1]),
        lambda: pool.starmap(pow, [(1, 2)]),
        lambda: pool.apply(abs, (1,)),
        lambda: pool.apply_async(abs, (1,)),
        pool.__enter__,
    ]
    for call in calls:
        with pytest.raises(ValueError, match="not running"):
            call()


def test_a_callback_that_raises_is_shown_and_the_pool_goes_on(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown: list[BaseException] = []
    monkeypatch.setattr(sys, "excepthook", lambda kind, error, trace: shown.append(error))

    def raises(value: Any) -> None:
        raise LookupError(value)

    assert pool.apply_async(abs, (-5,), callback=raises).get(30) == 5
    with pytest.raises(ZeroDivisionError):
        pool.apply_async(divmod, (1, 0), error_callback=raises).get(30)
    assert pool.map_async(abs, [-1], callback=raises).get(30) == [1]
    heard: list[int] = []
    assert pool.apply_async(abs, (-7,), callback=heard.append).get(30) == 7
    assert (heard, len(shown)) == ([7], 3)


@pytest.mark.slow
def test_huge_unread_results_do_not_block_the_pool(pool: Pool) -> None:
    results = [pool.apply_async(bytes, (20_000_000,)) for _ in range(6)]
    assert pool.apply_async(abs, (-1,)).get(60) == 1, "it comes through behind them"
    assert [len(result.get(60)) for result in results] == [20_000_000] * 6


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["generator", "unhashable", "function"])
def test_an_input_that_fails_halfway_keeps_the_earlier_results(kind: str, pool: Pool) -> None:
    def numbers() -> Iterator[Any]:
        yield from range(100)
        if kind == "generator":
            raise LookupError("half-way")
        yield threading.Lock() if kind == "unhashable" else (lambda: sys.stdout.write)
        yield from range(100, 200)

    results = pool.imap(lambda x: x if isinstance(x, int) else -1, numbers())
    assert [next(results) for _ in range(100)] == list(range(100))
    if kind == "function":
        assert next(results) == -1
    else:
        with pytest.raises((LookupError, TypeError)):
            next(results)
    assert list(results) == ([] if kind == "generator" else list(range(100, 200)))


@pytest.mark.slow
def test_many_threads_share_a_pool_whose_workers_die(pool: Pool) -> None:
    answers: dict[int, list[int]] = {}

    def ask(number: int) -> None:
        mine: list[int] = []
        for value in range(30):
            try:
                mine.append(pool.apply(lambda x: os._exit(1) if x % 97 == 13 else x, (number * 30 + value,)))
            except WorkerDiedError:
                mine.append(-1)
        answers[number] = mine

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(100)
    expected = {n: [-1 if x % 97 == 13 else x for x in range(n * 30, n * 30 + 30)] for n in range(6)}
    assert answers == expected


ENDLESS = read_program(__file__, "measure_endless_input.py")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["imap", "imap_unordered"])
@pytest.mark.parametrize("backend", ["process", "thread"])
@pytest.mark.unix("tools")
def test_an_endless_input_needs_no_more_memory_the_longer_it_is_read(backend: str, name: str) -> None:
    grown = int(run(ENDLESS, "-", backend, name).stdout)
    assert grown < 50, "MiB for half a million items, of which one that is kept takes some hundred bytes"


# Ctrl-C

STUBBORN = """
import coterie, os, pathlib, signal, sys, time
def stubborn(x):
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    pathlib.Path(__file__).with_name(f"busy-{os.getpid()}").touch()
    time.sleep(120)
if __name__ == "__main__":
    pool = coterie.Pool(2)
    print(pool._runtime.starter._pid, *[worker.pid for worker in pool._pool], flush=True)
    pool.map(stubborn, range(4))
"""


@pytest.mark.slow
@pytest.mark.parametrize("times", [1, 2, 3])
@pytest.mark.unix("signals")
def test_any_number_of_ctrl_c_ends_all_processes(times: int, tmp_path: Path) -> None:
    script = tmp_path / "stubborn.py"
    script.write_text(STUBBORN)
    parent = subprocess.Popen(
        [sys.executable, script],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert parent.stdout is not None
    processes = [int(pid) for pid in parent.stdout.readline().split()]
    wait_until_busy(tmp_path, 2)
    for _ in range(times):
        os.killpg(parent.pid, signal.SIGINT)  # as a terminal does: to all processes of the foreground group
        time.sleep(0.2)
    _, said = parent.communicate(timeout=60)
    assert "KeyboardInterrupt" in said
    assert parent.returncode in (1, 130, -signal.SIGINT)
    eventually(lambda: not any(map(is_running, processes)))


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_in_a_notebook_only_the_kernel_is_interrupted_and_the_pool_stays() -> None:
    # A notebook's kernel has a heartbeat thread, and it alone gets SIGINT; the next cell uses the same pool.
    program = read_program(__file__, "interrupt_like_kernel.py")
    done = run(program, "-")
    assert done.stdout.splitlines() == ["interrupted True", "[0, 1, 4, 9]"], done.stderr
    assert done.stderr == ""


# Pools in workers


def nested(depth: int) -> list[int]:
    """The default number of workers of each level, for pools that are nested `depth` deep."""
    if depth == 0:
        return []
    with Pool() as pool:
        return [len(pool._pool), *pool.apply(nested, (depth - 1,))]


@pytest.mark.slow
@pytest.mark.parametrize("method", [None, *METHODS])
def test_a_worker_may_make_a_pool_which_has_its_share_of_the_cpus(method: str | None) -> None:
    context = multiprocessing.get_context(method) if method else None
    available = cpus.available()
    with Pool(2, context=context) as pool:
        first, second = pool.apply(nested, (2,))
    assert first == max(1, available // 2)
    assert second == max(1, available // (2 * first))


@pytest.mark.slow
def test_pools_in_workers_go_three_deep_and_no_deeper() -> None:
    with Pool(1) as pool:
        assert len(pool.apply(nested, (2,))) == 2
        with pytest.raises(ConfigError, match="at most 3 levels"):
            pool.apply(nested, (3,))


def test_the_pool_of_a_killed_worker_leaves_no_process(tmp_path: Path) -> None:
    def holds(directory: Path) -> None:
        inner = Pool(2)
        (directory / "pids").write_text(" ".join(str(worker.pid) for worker in inner._pool))
        (directory / "pids").rename(directory / "known")
        inner.map(time.sleep, [120] * 4)

    with Pool(1) as pool:
        result = pool.apply_async(holds, (tmp_path,))
        eventually((tmp_path / "known").exists)
        inner = [int(pid) for pid in (tmp_path / "known").read_text().split()]
        assert all(map(is_running, inner))
        pool._pool[0].kill()
        with pytest.raises(WorkerDiedError):
            result.get(30)
        eventually(lambda: not any(map(is_running, inner)))
