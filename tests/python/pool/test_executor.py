"""`Executor`: what `concurrent.futures` promises, and features that `concurrent.futures` lacks."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import gc
import importlib
import itertools
import logging
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import (
    BrokenExecutor,
    CancelledError,
    ProcessPoolExecutor,
    ThreadPoolExecutor,
    as_completed,
    wait,
)
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import Executor, StoppedError, TaskTimeoutError, WorkerDiedError, _coterie
from coterie._pool import cpus, executor as executors, runtime
from support.programs import output_of, run_python
from support.systems import start_methods
from support.waiting import TIMEOUT, eventually, state_of, wait_for_file

METHODS = start_methods("fork", "spawn", "forkserver")
BACKENDS: list[Any] = ["process", "thread"]


@pytest.fixture(scope="module", params=BACKENDS)
def executor(request: pytest.FixtureRequest) -> Iterator[Executor]:
    with Executor(2, backend=request.param) as executor:
        yield executor


@pytest.fixture
def processes() -> Iterator[Executor]:
    with Executor(2) as executor:
        yield executor


@pytest.mark.slow
def test_it_is_an_executor_of_the_standard_library(executor: Executor) -> None:
    assert isinstance(executor, concurrent.futures.Executor)
    future = executor.submit(lambda *args, **kwds: (args, kwds), 1, fn=2, self=3)
    assert isinstance(future, concurrent.futures.Future)
    assert future.result(TIMEOUT) == ((1,), {"fn": 2, "self": 3})


@pytest.mark.slow
def test_calls_are_answered_each_by_its_own_future(executor: Executor) -> None:
    futures = {executor.submit(lambda x: x * x, x): x for x in range(500)}
    assert {futures[future]: future.result() for future in as_completed(futures, TIMEOUT)} == {
        x: x * x for x in range(500)
    }
    done, left = wait([executor.submit(abs, -1), executor.submit(abs, -2)], TIMEOUT)
    assert (sorted(future.result() for future in done), left) == ([1, 2], set())


def test_a_future_holds_its_exception_with_the_workers_traceback(executor: Executor) -> None:
    def fails() -> None:
        raise KeyError("told")

    error = executor.submit(fails).exception(TIMEOUT)
    assert isinstance(error, KeyError)
    assert error.args == ("told",)
    if not executor._calls.pool._runtime.backend.shares_objects:
        assert "in fails" in str(error.__cause__)
    assert executor.submit(abs, -1).result(TIMEOUT) == 1


def test_a_callback_that_raises_does_not_stop_the_others(
    executor: Executor, caplog: pytest.LogCaptureFixture
) -> None:
    heard = threading.Event()
    future = executor.submit(abs, -1)
    future.add_done_callback(lambda _: 1 / 0)
    future.add_done_callback(lambda _: heard.set())
    assert heard.wait(TIMEOUT)
    assert executor.submit(abs, -1).result(TIMEOUT) == 1
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.slow
def test_a_call_that_ends_during_a_slow_callback_and_a_shutdown_has_its_result(tmp_path: Path) -> None:
    executor = Executor(1)
    core = executor._calls.runtime.core

    def outlast_the_pool(_: object) -> None:
        (tmp_path / "second").touch()
        eventually(core.is_stopped)

    executor.submit(wait_for_file, tmp_path / "first").add_done_callback(outlast_the_pool)
    second = executor.submit(wait_for_file, tmp_path / "second")
    (tmp_path / "first").touch()
    executor.shutdown()
    assert second.exception(0) is None


def sleep_after_touching(path: Path) -> None:
    path.touch()
    time.sleep(2 * TIMEOUT)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.unix("signals")
def test_a_second_sigint_does_not_end_the_worker_whose_call_was_interrupted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runtime, "_GRACE", TIMEOUT)
    with Executor(1) as executor:
        pid = executor.submit(os.getpid).result(TIMEOUT)
        future = executor.submit(sleep_after_touching, tmp_path / "begun")
        wait_for_file(tmp_path / "begun")
        eventually(lambda: state_of(pid) == "S")
        executor._calls.interrupt()
        assert isinstance(future.exception(TIMEOUT), KeyboardInterrupt)
        eventually(lambda: state_of(pid) == "S")
        os.kill(pid, signal.SIGINT)
        # The signal has woken the worker, so it sleeps again only after the handler.
        eventually(lambda: state_of(pid) not in ("R", "D"))
        assert executor.submit(os.getpid).result(TIMEOUT) == pid


def test_a_future_has_the_attributes_of_the_standard_one() -> None:
    ours, standard = vars(coterie.Future()), vars(concurrent.futures.Future())
    del standard["_condition"]
    assert {name: ours[name] for name in standard} == standard


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> Iterator[Executor]:
    """An executor for whose calls `result` waits directly until they end, and not for a millisecond."""
    monkeypatch.setattr(executors, "_DIRECT_WAIT", TIMEOUT)
    with Executor(1) as executor:
        yield executor


def echo_later(value: Any) -> Any:
    time.sleep(0.02)
    return value


def accept_directly(executor: Executor, accept: Callable[[Any, Any], bool]) -> Any:
    """Return the future of a call whose value was offered to `accept`, with the future."""
    offered: list[Any] = []

    def is_offered() -> bool:
        # If the call ends before this thread waits for it, the pool's thread gets the result.
        future, calls = executor.submit(echo_later, 7), executor._calls
        with contextlib.suppress(KeyboardInterrupt):
            calls.wait_directly(future._index, lambda value: offered.append(future) or accept(future, value))
        return bool(offered) or not future.result(TIMEOUT)

    eventually(is_offered)
    return offered[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "value", [None, 3, "text", (1, [2.5], {"a": b"b"}), {1, 2}, bytes(1 << 20)], ids=type
)
def test_a_thread_that_waits_directly_gets_results_of_each_kind(patient: Executor, value: Any) -> None:
    assert patient.submit(echo_later, value).result() == value
    with pytest.raises(ZeroDivisionError):
        patient.submit(lambda: 1 / echo_later(0)).result()


def test_a_result_that_was_accepted_directly_leaves_nothing_behind(patient: Executor) -> None:
    future = accept_directly(patient, lambda future, value: future._accept(value))
    assert (future.done(), future.result(0)) == (True, 7)
    assert patient.submit(set, [1]).result() == {1}
    assert (patient._calls._receivers, patient._calls._early) == ({}, {})


def test_ctrl_c_while_a_result_is_accepted_does_not_lose_it(patient: Executor) -> None:
    def interrupted(*_: object) -> bool:
        raise KeyboardInterrupt

    assert accept_directly(patient, interrupted).result(TIMEOUT) == 7


def test_a_shutdown_finishes_the_future_whose_result_is_being_accepted(patient: Executor) -> None:
    def shut_down(future: Any, value: Any) -> bool:
        patient.shutdown()
        assert future.result(0) == value
        return future._accept(value)

    assert accept_directly(patient, shut_down).result(0) == 7


def test_callbacks_run_in_the_pools_thread_although_another_waits_directly(patient: Executor) -> None:
    threads: list[int] = []

    def with_callback(future: Any, value: Any) -> bool:
        future.add_done_callback(lambda _: threads.append(threading.get_ident()))
        return future._accept(value)

    assert accept_directly(patient, with_callback).result(TIMEOUT) == 7
    eventually(lambda: threads)
    assert threads != [threading.get_ident()]


@pytest.mark.slow
def test_threads_that_wait_for_their_own_and_for_the_same_calls_get_all_results(processes: Executor) -> None:
    def ask(first: int) -> list[int]:
        return [processes.submit(abs, -number).result(TIMEOUT) for number in range(first, first + 300)]

    with concurrent.futures.ThreadPoolExecutor(3) as threads:
        assert [*itertools.chain(*threads.map(ask, [0, 300, 600]))] == list(range(900))
        for number in range(100):
            future = processes.submit(abs, -number)
            assert list(threads.map(future.result, [TIMEOUT] * 3)) == [number] * 3


def test_callbacks_may_submit(executor: Executor) -> None:
    second: list[Any] = []
    added = threading.Event()

    def again(future: Any) -> None:
        second.append(executor.submit(abs, future.result()))
        added.set()

    executor.submit(abs, -5).add_done_callback(again)
    assert added.wait(TIMEOUT)
    assert second[0].result(TIMEOUT) == 5


def test_map_gives_the_results_of_the_builtin(executor: Executor) -> None:
    for columns in [([3, 1, 2],), ([1, 2, 3], [4, 5]), ([],), (range(1000), range(5000))]:
        expected = list(map(lambda *row: sum(row), *columns))
        assert list(executor.map(lambda *row: sum(row), *columns, chunksize=7)) == expected


def test_map_ends_with_the_first_exception(executor: Executor) -> None:
    results = executor.map(lambda x: 6 // x, [3, 0, 1])
    assert next(results) == 2
    with pytest.raises(ZeroDivisionError):
        next(results)
    with pytest.raises(StopIteration):
        next(results)


def test_map_gives_up_when_its_time_is_over(executor: Executor, tmp_path: Path) -> None:
    stop = time.monotonic() + TIMEOUT
    results = executor.map(wait_for_file, [tmp_path / "go"] * 4, timeout=0.2)
    with pytest.raises(TimeoutError):
        list(results)
    assert time.monotonic() < stop
    (tmp_path / "go").touch()
    assert executor.submit(abs, -1).result(TIMEOUT) == 1


def test_map_draws_no_more_than_its_buffer(executor: Executor) -> None:
    drawn = []

    def numbers() -> Iterator[int]:
        for number in itertools.count():
            drawn.append(number)
            yield number

    results = executor.map(lambda x: x, numbers(), buffersize=5)
    assert [next(results) for _ in range(100)] == list(range(100))
    assert len(drawn) <= 100 + 10
    with pytest.raises(ValueError, match="buffersize"):
        executor.map(abs, [1], buffersize=0)
    with pytest.raises(TypeError, match="buffersize"):
        executor.map(abs, [1], buffersize=1.5)  # type: ignore[arg-type]
    if not isinstance(executor, concurrent.futures.ThreadPoolExecutor):  # threads ignore the chunk size
        with pytest.raises(ValueError, match="chunksize"):
            executor.map(abs, [1], chunksize=0)


@pytest.mark.slow
def test_an_unread_map_still_runs(tmp_path: Path) -> None:
    with Executor(2) as executor:
        executor.map(lambda x: (tmp_path / str(x)).touch(), range(20))
    assert len(list(tmp_path.iterdir())) == 20


def test_a_waiting_call_can_be_cancelled(executor: Executor, tmp_path: Path) -> None:
    blockers = [executor.submit(wait_for_file, tmp_path / "go") for _ in range(2)]
    eventually(lambda: all(future.running() for future in blockers))
    waiting = [executor.submit(abs, x) for x in range(10)]
    assert not any(future.running() for future in waiting)
    assert all(future.cancel() for future in waiting[::2])
    assert not blockers[0].cancel()
    (tmp_path / "go").touch()
    assert wait(waiting, TIMEOUT).not_done == set()
    assert [future.cancelled() for future in waiting] == [True, False] * 5
    assert [future.result(TIMEOUT) for future in waiting[1::2]] == [1, 3, 5, 7, 9]
    with pytest.raises(CancelledError):
        waiting[0].result()
    assert waiting[0].cancel()
    assert not waiting[1].cancel(), "it is finished"


@pytest.mark.slow
def test_a_forced_cancel_replaces_the_worker_of_a_running_call(processes: Executor) -> None:
    workers = set(processes._processes)
    futures = [processes.submit(time.sleep, 600) for _ in range(2)]
    eventually(lambda: all(future.running() for future in futures))
    assert not futures[0].cancel()
    assert futures[0].cancel(force=True)
    assert futures[0].cancelled()
    assert processes.submit(os.getpid).result(TIMEOUT) not in workers, "the other worker is busy"
    assert futures[1].running()
    assert futures[1].cancel(force=True)
    eventually(lambda: not workers & set(processes._processes))
    assert processes.submit(abs, -1).result(TIMEOUT) == 1


@pytest.fixture
def held_interpreter() -> Iterator[None]:
    """Other threads run only while this one waits, so the pool's threads cannot register new workers."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(60)
    yield
    sys.setswitchinterval(interval)


@pytest.mark.slow
@pytest.mark.usefixtures("held_interpreter")
def test_a_running_call_is_killed_before_its_worker_is_registered() -> None:
    with Executor(1) as executor:
        future = executor.submit(time.sleep, 600)
        while not future.running():
            pass
        assert future.cancel(force=True)
        assert executor.submit(abs, -1).result(TIMEOUT) == 1
    with Executor(1, task_timeout=0.5) as executor:
        future = executor.submit(time.sleep, 600)
        while not future.running():
            pass
        end = time.monotonic() + 0.7
        while time.monotonic() < end:
            pass
        assert isinstance(future.exception(TIMEOUT), TaskTimeoutError)


def test_a_thread_cannot_be_ended() -> None:
    release = threading.Event()
    with Executor(1, backend="thread") as executor:
        future = executor.submit(release.wait)
        eventually(future.running)
        assert not future.cancel(force=True)
        release.set()
        assert future.result(TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_dead_worker_fails_its_own_future_and_no_other(method: str) -> None:
    with Executor(2, multiprocessing.get_context(method)) as executor:
        assert executor.submit(int).result(TIMEOUT) == 0
        futures = [executor.submit(abs, x) for x in range(50)]
        dead = executor.submit(os._exit, 3)
        futures += [executor.submit(abs, x) for x in range(50)]
        error = dead.exception(TIMEOUT)
        assert isinstance(error, BrokenProcessPool), "what a user of concurrent.futures catches"
        assert isinstance(error, WorkerDiedError)
        assert error.pid > 0
        assert pickle.loads(pickle.dumps(error)).pid == error.pid
        assert [future.result(TIMEOUT) for future in futures] == 2 * list(range(50))


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_call_is_tried_again_when_asked(tmp_path: Path) -> None:
    def dies_once() -> str:
        mark = tmp_path / "mark"
        if not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return "done"

    with Executor(1, retries=1) as executor:
        assert executor.submit(dies_once).result(TIMEOUT) == "done"


@pytest.mark.slow
def test_a_call_that_runs_too_long_is_ended() -> None:
    with Executor(1, task_timeout=1) as executor:
        assert isinstance(executor.submit(time.sleep, 60).exception(TIMEOUT), TaskTimeoutError)
        assert executor.submit(abs, -1).result(TIMEOUT) == 1


@pytest.mark.parametrize("backend", BACKENDS)
def test_an_initializer_that_raises_breaks_the_executor(
    backend: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    def fails() -> None:
        raise LookupError("no such place")

    handler = logging.FileHandler(tmp_path / "log")
    request.addfinalizer(handler.close)
    monkeypatch.setattr(logging.getLogger("concurrent.futures"), "handlers", [handler])
    with Executor(1, initializer=fails, backend=backend) as executor:
        with pytest.raises(BrokenExecutor, match="no such place") as caught:
            executor.submit(abs, 1).result(TIMEOUT)
        assert isinstance(caught.value.__cause__, LookupError)
        eventually(lambda: executor._broken)
        with pytest.raises(BrokenExecutor):
            executor.submit(abs, 1)
        with pytest.raises(BrokenExecutor):
            executor.map(abs, [1])
    assert "Exception in initializer:" in (tmp_path / "log").read_text()


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_workers_that_die_while_starting_break_the_executor() -> None:
    with Executor(2, initializer=signal.raise_signal, initargs=(int(signal.SIGKILL),)) as executor:
        assert isinstance(executor.submit(abs, 1).exception(TIMEOUT), BrokenProcessPool)
        with pytest.raises(BrokenProcessPool, match="given up"):
            executor.submit(abs, 1)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_shutdown_waits_for_submitted_calls(backend: Any) -> None:
    executor = Executor(2, backend=backend)
    futures = [executor.submit(time.sleep, 0.01) for _ in range(20)]
    executor.shutdown()
    assert all(future.done() for future in futures)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(abs, 1)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.map(abs, [1])
    executor.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_shutdown_can_cancel_waiting_calls(backend: Any, tmp_path: Path) -> None:
    def release_the_workers(_: object) -> None:
        if sum(future.cancelled() for future in futures) > 20:
            (tmp_path / "go").touch()

    executor = Executor(2, backend=backend)
    futures = [executor.submit(wait_for_file, tmp_path / "go") for _ in range(50)]
    for future in futures:
        future.add_done_callback(release_the_workers)
    results = executor.map(time.sleep, [0.1] * 50)
    executor.shutdown(cancel_futures=True)
    assert all(future.done() for future in futures)
    assert sum(future.cancelled() for future in futures) > 20
    with pytest.raises(CancelledError):
        list(results)


@pytest.mark.slow
def test_a_dropped_executor_finishes_its_calls() -> None:
    executor = Executor(2)
    futures = [executor.submit(time.sleep, 0.02) for _ in range(20)]
    processes = executor._processes
    del executor
    gc.collect()
    assert wait(futures, TIMEOUT).not_done == set()
    assert all(future.exception() is None for future in futures)
    for process in processes.values():
        process.join(TIMEOUT)
        assert not process.is_alive()


def test_only_the_future_keeps_its_result_alive(executor: Executor) -> None:
    class Thing:
        pass

    for thing in executor.map(lambda _: set(), range(3)):
        assert sys.getrefcount(thing) <= 3  # this name, the argument, and on some versions the loop
    del Thing


PROGRAM = """
import time
from coterie import Executor

def say(word):
    time.sleep(0.2)
    print(word, flush=True)

if __name__ == "__main__":
    executor = Executor(2, backend={backend!r})
    executor.submit(say, "apple")
    {last}
"""


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("last", ["", "executor.shutdown(wait=False)", "del executor"])
def test_the_interpreter_waits_for_all_calls_at_exit(backend: str, last: str) -> None:
    program = PROGRAM.format(backend=backend, last=last)
    done = run_python("-W", "error", "-c", program, timeout=TIMEOUT)
    assert (done.returncode, done.stdout, done.stderr) == (0, "apple\n", "")


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_forked_child_cannot_use_its_parents_executor(processes: Executor) -> None:
    assert processes.submit(abs, -1).result(TIMEOUT) == 1
    ours, theirs = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            processes.submit(abs, 1)
        except StoppedError:
            os.write(theirs, b"refused")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    os.close(theirs)
    assert os.read(ours, 100) == b"refused"
    os.close(ours)


@pytest.mark.slow
def test_asyncio_runs_its_calls_on_it(processes: Executor) -> None:
    async def main() -> list[int]:
        loop = asyncio.get_running_loop()
        return await asyncio.gather(*(loop.run_in_executor(processes, abs, -x) for x in range(20)))

    assert asyncio.run(main()) == list(range(20))


def test_many_threads_submit_at_once(executor: Executor) -> None:
    answers: dict[int, Any] = {}

    def ask(number: int) -> None:
        futures = [executor.submit(pow, number, 2) for _ in range(100)]
        answers[number] = {future.result(TIMEOUT) for future in futures}

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    assert answers == {number: {number * number} for number in range(8)}


@pytest.mark.slow
def test_workers_are_replaced_after_max_tasks_per_child() -> None:
    with Executor(1, max_tasks_per_child=3) as executor:
        workers = [executor.submit(os.getpid).result(TIMEOUT) for _ in range(7)]
    assert [len(set(workers[start : start + 3])) for start in (0, 3, 6)] == [1, 1, 1]
    assert len(set(workers)) == 3


def test_settings_that_are_wrong_are_refused() -> None:
    with pytest.raises(ValueError, match="max_workers must be greater than 0"):
        Executor(0)
    with pytest.raises(TypeError, match="callable"):
        Executor(1, initializer=3)  # type: ignore[arg-type]
    with pytest.raises(coterie.ConfigError, match="cannot be ended"):
        Executor(1, backend="thread", task_timeout=1.0)


def test_a_thread_keeps_no_reference_to_a_finished_call() -> None:
    class Thing:
        def method(self) -> None:
            pass

    with Executor(1, backend="thread") as executor:
        for ask in (executor.submit, executor._calls.pool.apply_async):
            thing = Thing()
            freed = threading.Event()
            weakref.finalize(thing, freed.set)
            ask(thing.method)
            del thing
            # Not `wait`: without the GIL, only the thread that has made an object frees it, and not while it blocks.
            eventually(freed.is_set, "though nothing was called since")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "kind"),
    [
        (threading.Lock, TypeError),
        (lambda: Unpicklable(SystemExit(3)), SystemExit),
        (lambda: Unpicklable(pickle.PicklingError("no")), pickle.PicklingError),
    ],
    ids=["lock", "exit", "PicklingError"],
)
def test_an_unpicklable_result_fails_with_pickles_own_error(
    make: Any, kind: type[BaseException], processes: Executor
) -> None:
    error = processes.submit(make).exception(TIMEOUT)
    assert type(error) is kind
    assert "Error sending result" in str(error.__cause__)
    with pytest.raises(kind):
        list(processes.map(lambda _: make(), [1]))
    assert processes.submit(abs, -1).result(TIMEOUT) == 1


class Unpicklable:
    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __reduce__(self) -> Any:
        raise self.error


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_failing_initializers_queues_are_flushed(method: str) -> None:
    context = multiprocessing.get_context(method)
    queue = context.Queue()

    def fails(queue: Any) -> None:
        queue.put("seen" * 10_000)
        raise LookupError("no such place")

    with Executor(1, context, fails, (queue,)) as executor:
        with pytest.raises(BrokenExecutor, match="no such place"):
            executor.submit(abs, 1).result(TIMEOUT)
        assert queue.get(timeout=0) == "seen" * 10_000, "it came before the error"
    queue.close()
    queue.join_thread()


def test_threads_are_as_many_by_default_as_in_the_standard_library() -> None:
    with concurrent.futures.ThreadPoolExecutor() as theirs, Executor(backend="thread") as ours:
        assert ours._max_workers <= theirs._max_workers
        assert ours._max_workers == min(32, cpus.available() + 4)


@pytest.mark.slow
def test_a_call_that_runs_can_be_ended_however_young_its_worker_is() -> None:
    for _ in range(30):
        with Executor(1) as executor:
            future = executor.submit(time.sleep, 60)
            while not future.running():
                pass
            assert future.cancel(force=True)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["terminate_workers", "kill_workers"])
def test_workers_can_be_ended_at_once(end: str) -> None:
    executor = Executor(2)
    runs = [executor.submit(time.sleep, 60) for _ in range(2)]
    eventually(lambda: all(future.running() for future in runs))
    waits = executor.submit(abs, 1)
    getattr(executor, end)()
    for future in runs:
        with pytest.raises(BrokenProcessPool, match="were ended"):
            future.result(30)
    assert waits.cancelled()
    with pytest.raises(BrokenProcessPool):
        executor.submit(abs, 1)
    with Executor(1, backend="thread") as threads, pytest.raises(coterie.ConfigError, match="threads"):
        getattr(threads, end)()


@pytest.mark.slow
def test_map_uses_a_submit_that_a_subclass_overrides() -> None:
    class Counting(Executor):
        calls = 0

        def submit(self, fn: Any, /, *args: Any, **kwargs: Any) -> Any:
            self.calls += 1
            return super().submit(fn, *args, **kwargs)

    with Counting(2) as executor:
        assert list(executor.map(pow, [2, 3], [3, 2, 1])) == [8, 9]
        results = executor.map(abs, itertools.count(-1, -1), buffersize=3)
        assert [next(results) for _ in range(4)] == [1, 2, 3, 4]
        assert executor.calls == 2 + 3 + 4
        with pytest.raises(TimeoutError):
            next(executor.map(time.sleep, [60], timeout=0.01))
        executor.kill_workers()


def test_asyncio_takes_an_executor_with_threads_as_its_default() -> None:
    async def main() -> int:
        asyncio.get_running_loop().set_default_executor(Executor(2, backend="thread"))
        return await asyncio.to_thread(pow, 2, 3)

    assert asyncio.run(main()) == 8


def test_functions_may_be_defined_below_the_executor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"service_{tmp_path.name.replace('-', '_')}"
    (tmp_path / f"{name}.py").write_text(
        "from coterie import Executor\nexecutor = Executor(1)\ndef heavy(n):\n    return n * n\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    service = importlib.import_module(name)
    with service.executor as executor:
        assert executor.submit(service.heavy, 3).result(TIMEOUT) == 9


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_an_executor_from_before_a_native_thread_forks_its_workers() -> None:
    program = """
import string
from coterie import Executor
from coterie._pool import forks
string.LEVEL = "changed"
with Executor(2) as executor, Executor(2):
    forks.obstacle = lambda: "native threads"
    print(executor.submit(lambda: getattr(string, "LEVEL", None)).result())
"""
    done = run_python("-c", program, timeout=60)
    assert (done.stdout, done.stderr) == ("changed\n", "")


def test_each_thread_that_joins_the_listener_waits_for_it() -> None:
    """A dropped executor is joined in the background and at exit. An exit under the listener crashes."""
    entered, may_leave = threading.Event(), threading.Event()
    readable, writable = os.pipe()
    listener = _coterie.PoolListener(readable, lambda: bool(entered.set() or not may_leave.wait(TIMEOUT)))
    os.close(writable)
    assert entered.wait(TIMEOUT)
    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        first = threads.submit(listener.join, TIMEOUT)
        try:
            assert [listener.join(0.05) for _ in range(3)] == [False] * 3
        finally:
            may_leave.set()
        assert (first.result(), listener.join(TIMEOUT)) == (True, True)
    os.close(readable)


@pytest.mark.slow
def test_another_thread_kills_the_workers_of_a_waiting_map():
    with Executor(2) as executor:
        results = executor.map(time.sleep, [600] * 2, timeout=TIMEOUT)
        watchdog = threading.Timer(0.2, executor.kill_workers)
        watchdog.start()
        with pytest.raises(CancelledError):
            next(results)
        watchdog.join()


def test_an_executor_is_the_standard_executor_of_its_backend(executor: Executor) -> None:
    has_threads = executor.submit(os.getpid).result(TIMEOUT) == os.getpid()
    assert issubclass(Executor, ProcessPoolExecutor)
    assert isinstance(executor, Executor)
    assert isinstance(executor, ThreadPoolExecutor) == has_threads
    assert isinstance(executor, ProcessPoolExecutor) != has_threads


def test_no_public_method_is_left_to_the_standard_executors() -> None:
    names = [*vars(ProcessPoolExecutor), *vars(ThreadPoolExecutor)]
    public = {name for name in names if name[0].islower()} - {"prepare_context"}
    assert public <= vars(Executor).keys()


@pytest.mark.parametrize("backend", BACKENDS)
def test_libraries_find_the_attributes_that_they_read(backend: Any, tmp_path: Path) -> None:
    with Executor(1, None, abs, (1,), backend=backend) as executor:
        futures = [executor.submit(wait_for_file, tmp_path / "go") for _ in range(3)]
        eventually(futures[0].running)
        assert [item.future for item in executor._pending_work_items.values()] == futures
        assert executor._work_queue.qsize() == 2
        (worker,) = executor._threads if backend == "thread" else executor._processes.values()
        assert worker.is_alive()
        assert (executor._max_workers, executor._initializer, executor._initargs) == (1, abs, (1,))
        assert not any((executor._broken, executor._shutdown, executor._shutdown_thread))
        (tmp_path / "go").touch()
    assert all((executor._shutdown, executor._shutdown_thread, executor._work_queue.empty()))
    assert not executor._pending_work_items


def test_a_subclass_may_use_those_names_for_itself() -> None:
    class Own(Executor, contextlib.AbstractContextManager[Any]):
        def __init__(self) -> None:
            self._shutdown = "mine"
            super().__init__(1, backend="thread")

    with Own() as executor:
        assert executor.submit(abs, -1).result(TIMEOUT) == 1
    assert executor._shutdown == "mine"


@pytest.mark.slow
def test_spawned_workers_see_the_named_and_the_initialized_globals_of_the_script(tmp_path) -> None:
    (tmp_path / "main.py").write_text("""
import coterie
RATE = 1
class Rates:
    def read(): return RATE
    def change(rate):
        global RATE
        RATE = rate
if __name__ == "__main__":
    Rates.change(2)
    for options in ({"settings": ["__main__.RATE"]}, {"initializer": Rates.change, "initargs": (3,)}):
        with coterie.Executor(1, max_tasks_per_child=1, **options) as executor:
            print(executor.submit(Rates.read).result())
""")
    assert output_of(tmp_path / "main.py").split() == ["2", "3"]
