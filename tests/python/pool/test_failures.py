"""Whatever breaks, a pool gives each item a result or an error, and never hangs."""

from __future__ import annotations

import copyreg
import faulthandler
import gc
import importlib
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.pool import MaybeEncodingError, RemoteTraceback
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie import Pool, StoppedError, TaskError, TaskTimeoutError, WorkerDiedError
from coterie._base.system.workers import IS_FORK_SAFE, KILL
from support.programs import read_program, run_python
from support.systems import IS_WINDOWS, start_methods
from support.waiting import TIMEOUT, eventually, is_running, wait_until_busy

METHODS = start_methods("fork", "spawn", "forkserver")


@pytest.fixture
def pool() -> Iterator[Pool]:
    with Pool(2) as pool:
        yield pool


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    ("ending", "number"),
    [
        pytest.param("kill", KILL, marks=pytest.mark.unix("signals")),
        ("exit", None),
        ("segfault", signal.SIGSEGV),
    ],
)
def test_a_dead_worker_fails_its_item_and_is_named(method: str, ending: str, number: int | None) -> None:
    def work(x: int) -> int:
        if x == 7:
            if ending == "exit":
                os._exit(3)
            faulthandler.disable()  # pytest's handler would print a long report
            if ending == "kill":
                os.kill(os.getpid(), KILL)
            if IS_WINDOWS:
                os._exit(
                    -0x3FFF_FFFB
                )  # 0xC0000005, with which Windows ends a process after an access violation
            os.kill(os.getpid(), signal.SIGSEGV)
        return x

    with Pool(2, context=multiprocessing.get_context(method)) as pool:
        with pytest.raises(WorkerDiedError) as caught:
            pool.map(work, range(50))
        assert (caught.value.index, caught.value.signal) == (7, number)
        assert caught.value.pid > 0
        outcomes = []
        results = pool.imap(work, range(20))
        for _ in range(20):
            try:
                outcomes.append(next(results))
            except WorkerDiedError as error:
                outcomes.append(-error.index)  # type: ignore[operator]
        assert outcomes == [-7 if x == 7 else x for x in range(20)], "the other items are answered"


@pytest.mark.slow
def test_a_death_is_noticed_at_once(pool: Pool) -> None:
    began = time.monotonic()
    for _ in range(12):
        with pytest.raises(WorkerDiedError):
            pool.apply(os._exit, (1,))
        assert pool.apply(abs, (-1,)) == 1
    assert time.monotonic() - began < 30, "a supervisor that only looked every 5 s would take a minute"


@pytest.mark.slow
def test_an_item_is_tried_again_as_often_as_asked(tmp_path: Path) -> None:
    def dies_twice(x: int) -> int:
        for number in range(2):
            if not (tmp_path / f"{x}-{number}").exists():
                (tmp_path / f"{x}-{number}").touch()
                os._exit(1)
        return x

    with Pool(2, retries=2) as pool:
        assert pool.map(dies_twice, range(4)) == [0, 1, 2, 3]
    for mark in tmp_path.iterdir():
        mark.unlink()
    with Pool(2, retries=1) as pool, pytest.raises(WorkerDiedError):
        pool.map(dies_twice, range(4))


@pytest.mark.slow
def test_an_idle_worker_that_is_killed_is_replaced(pool: Pool) -> None:
    for _ in range(3):
        victims = [worker.pid for worker in pool._pool]
        for victim in victims:
            os.kill(victim, KILL)
        assert pool.map(abs, range(-100, 0)) == list(range(100, 0, -1))
        eventually(lambda victims=victims: {worker.pid for worker in pool._pool}.isdisjoint(victims))


@pytest.mark.slow
def test_workers_that_die_while_starting_make_the_pool_fail_loudly() -> None:
    with Pool(2, signal.raise_signal, (int(KILL),)) as pool:
        with pytest.raises(WorkerDiedError, match="given up") as caught:
            pool.map(abs, [1] * 4)
        assert (caught.value.index, caught.value.signal) == (None, KILL)
        with pytest.raises(WorkerDiedError, match="given up"):
            pool.apply(abs, (1,))


@pytest.mark.slow
@pytest.mark.parametrize("retries", [0, 2])
def test_bad_items_in_a_row_cost_only_themselves(retries: int) -> None:
    with Pool(2, retries=retries) as pool:
        outcomes = list(pool.imap(lambda x: x if x >= 25 else os._exit(1), range(30), outcomes=True))
    assert [type(outcome.error) for outcome in outcomes[:25]] == [WorkerDiedError] * 25
    assert [outcome.value for outcome in outcomes[25:]] == list(range(25, 30))


@pytest.mark.slow
def test_random_kills_lose_double_and_reorder_nothing(outcomes_under_kills: list[Any]) -> None:
    judge_exactly_once(outcomes_under_kills)


@pytest.mark.slow
@pytest.mark.parametrize(
    "bug",
    [
        lambda outcomes: outcomes[:70] + outcomes[71:],
        lambda outcomes: [*outcomes[:70], outcomes[70], *outcomes[70:]],
        lambda outcomes: [*outcomes[:70], outcomes[71], outcomes[70], *outcomes[72:]],
    ],
    ids=["lost", "doubled", "reordered"],
)
def test_the_checker_detects_a_planted_bug(
    bug: Callable[[Sequence[Any]], Sequence[Any]], outcomes_under_kills: list[Any]
) -> None:
    with pytest.raises(AssertionError):
        judge_exactly_once(bug(outcomes_under_kills))


ITEMS = 3_000


@pytest.fixture(scope="module")
def outcomes_under_kills() -> list[Any]:
    """The value or the error of each item of a map whose workers are killed while it runs."""
    chance = random.Random(7)
    with Pool(3, retries=1) as pool:
        results = pool.imap(lambda x: (time.sleep(0.0002), x)[1], range(ITEMS))
        outcomes: list[Any] = []
        for number in range(ITEMS):
            # Spawned workers start so slowly that the pool would give up if all of them were killed again and again.
            if number % (100 if IS_FORK_SAFE else 1500) == 50:
                chance.choice(pool._pool).kill()
            try:
                outcomes.append(next(results))
            except WorkerDiedError as error:
                outcomes.append(error)
        with pytest.raises(StopIteration):
            next(results)
    return outcomes


def judge_exactly_once(outcomes: Sequence[Any]) -> None:
    """Check that each item has exactly one outcome, in order."""
    assert len(outcomes) == ITEMS
    for number, outcome in enumerate(outcomes):
        assert (outcome.index if isinstance(outcome, WorkerDiedError) else outcome) == number


def test_exceptions_arrive_as_themselves_with_the_workers_traceback(pool: Pool) -> None:
    def fails(x: int) -> None:
        raise LookupError("seven", x)

    with pytest.raises(LookupError) as caught:
        pool.map(fails, [7])
    assert caught.value.args == ("seven", 7)
    assert isinstance(caught.value.__cause__, RemoteTraceback)
    text = "".join(traceback.format_exception(caught.value))
    assert 'raise LookupError("seven", x)' in text


class NeedsTwoError(Exception):
    """An exception that can be pickled but not unpickled, because of the usual mistake in `__init__`."""

    def __init__(self, first: str, second: str) -> None:
        super().__init__(first)
        self.second = second

    def __reduce__(self) -> Any:
        return NeedsTwoError, self.args  # as by default, but also where tblib would pickle it


class CannotBePickled:
    def __reduce__(self) -> Any:
        raise RuntimeError("not me")


class CannotBeRebuilt:
    def __reduce__(self) -> Any:
        return int, ("not a number",)


def first(row: list[int]) -> int:
    return next(iter(row))


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["process", "thread"])
def test_an_item_that_raises_stop_iteration_does_not_end_the_results(backend: Any) -> None:
    rows = [[1], [2], [], [4], [5]]
    with Pool(2, backend=backend) as pool:
        for results in pool.imap(first, rows), pool.imap_unordered(first, rows):
            values: list[int | str] = []
            for _ in rows:
                try:
                    values.append(next(results))
                except RuntimeError as error:
                    values.append(repr(error.__cause__))
            assert sorted(values, key=str) == [1, 2, 4, 5, "StopIteration()"]
        with pytest.raises(StopIteration):
            pool.map(first, rows)
    with coterie.Executor(2, backend=backend) as executor, pytest.raises(RuntimeError, match="StopIteration"):
        list(executor.map(first, rows))


# A seccomp filter makes `pidfd_open` fail in the whole process, as it does on kernels before Linux 5.3.
WITHOUT_PIDFD = read_program(__file__, "lose_worker_without_pidfd.py")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the call is Linux's")
def test_a_dead_worker_is_noticed_where_the_kernel_has_no_pidfd_open() -> None:
    ended = run_python("-c", WITHOUT_PIDFD, timeout=60)
    assert (ended.stdout, ended.returncode) == ("seen\n", 0), ended.stderr


class DeepError(Exception):
    """An exception that pickles its traceback too, as with tblib, and fails because that is too deep."""

    def __reduce__(self) -> Any:
        if self.__traceback__ is not None:
            raise RecursionError("too deep")
        return DeepError, self.args


def raise_deep_error(_: int) -> None:
    raise DeepError("as it was")


def test_an_exception_whose_traceback_cannot_be_pickled_arrives_without_it() -> None:
    with Pool(1) as pool, pytest.raises(DeepError, match="as it was") as raised:
        pool.map(raise_deep_error, [1])
    assert "raise_deep_error" in str(raised.value.__cause__)


def test_the_variable_that_cannot_be_sent_is_named(pool: Pool) -> None:
    lock = threading.Lock()
    with pytest.raises(TypeError) as caught:
        pool.map(lambda _: lock.locked(), [1])
    assert "'lock', which the function uses" in caught.value.__notes__[-1]


class Quit(SystemExit):
    """An exception with arguments that are not those of its base class."""

    def __init__(self, why: str, code: int) -> None:
        super().__init__(code)
        self.why = why


ERRORS = {
    "code": SystemExit(3),
    "value": StopIteration(4),
    "name": ImportError("no", name="this"),
    "start": UnicodeDecodeError("ascii", b"abc", 1, 2, "no letter"),
    "filename": FileNotFoundError(2, "not there", "a"),
    "exceptions": ExceptionGroup("both", [KeyError("a"), SystemError(1)]),
    "why": Quit("tired", 5),
}


def raise_error(field: str) -> None:
    raise ERRORS[field]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_errors_arrive_whole_though_tblib_pickles_them(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # dask.multiprocessing installs these reducers for the whole process.
    support = pytest.importorskip("tblib.pickling_support")
    for kind in dict(copyreg.dispatch_table):
        monkeypatch.setitem(copyreg.dispatch_table, kind, copyreg.dispatch_table[kind])
    for error in ERRORS.values():
        monkeypatch.setitem(copyreg.dispatch_table, type(error), support.pickle_exception)
    with Pool(
        1, support.install, tuple(map(type, ERRORS.values())), context=multiprocessing.get_context(method)
    ) as pool:
        for field, error in ERRORS.items():
            with pytest.raises(type(error)) as caught:
                pool.apply(raise_error, (field,))
            for arrived in caught.value, pool.apply(ERRORS.get, (field,)), pool.apply(id, (error,)) and error:
                assert repr(getattr(arrived, field)) == repr(getattr(error, field))
        assert caught.value.code == 5


def test_a_pickling_error_fails_only_its_item(pool: Pool) -> None:
    def awkward(x: Any) -> Any:
        if x == 1:
            return CannotBePickled()
        if x == 2:
            return CannotBeRebuilt()
        if x == 3:
            raise NeedsTwoError("a", "b")
        if x == 4:
            error = ValueError("with a lock")
            error.lock = sys.stdout  # type: ignore[attr-defined]
            raise error
        return x

    results = pool.imap(awkward, [0, 1, 2, 3, 4, CannotBePickled(), CannotBeRebuilt(), 7])
    assert next(results) == 0
    with pytest.raises(MaybeEncodingError, match="not me"):
        next(results)
    with pytest.raises(TaskError, match="item 2 cannot be unpickled") as caught:
        next(results)
    assert caught.value.index == 2
    with pytest.raises(NeedsTwoError) as raised:
        next(results)
    assert isinstance(raised.value.__cause__, RemoteTraceback)
    with pytest.raises(ValueError, match="with a lock"):
        next(results)
    with pytest.raises(RuntimeError, match="not me"):
        next(results)
    with pytest.raises(ValueError, match="not a number"):
        next(results)
    assert next(results) == 7
    with pytest.raises(RuntimeError, match="not me"):
        pool.map(awkward, [CannotBePickled()] * 3)
    with pytest.raises(MaybeEncodingError):
        pool.map(awkward, [0, 1])
    with pytest.raises(TaskError):
        pool.map(awkward, [0, 2])


def test_an_unpicklable_function_fails_at_once(pool: Pool) -> None:
    held = sys.stdout
    with pytest.raises((TypeError, pickle.PicklingError)):
        pool.map(lambda x: held and x, [1])
    with pytest.raises((TypeError, pickle.PicklingError)):
        pool.apply_async(lambda: held).get(TIMEOUT)
    assert pool.map(abs, [-1]) == [1]


def test_exits_and_interrupts_in_a_task_are_its_outcome(pool: Pool) -> None:
    with pytest.raises(SystemExit) as caught:
        pool.apply(sys.exit, (5,))
    assert caught.value.code == 5

    def interrupts() -> None:
        raise KeyboardInterrupt("from a task")

    with pytest.raises(KeyboardInterrupt, match="from a task"):
        pool.apply_async(interrupts).get(TIMEOUT)
    assert pool.map(abs, [-1]) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_an_initializer_that_raises_is_raised_where_results_are_awaited(method: str) -> None:
    def begin() -> None:
        raise LookupError("no beginning")

    with Pool(2, begin, context=multiprocessing.get_context(method)) as pool:
        with pytest.raises(LookupError, match="no beginning") as caught:
            pool.map(abs, [1, 2])
        assert isinstance(caught.value.__cause__, RemoteTraceback)
        with pytest.raises(LookupError):
            pool.apply_async(abs, (1,)).get(TIMEOUT)
        with pytest.raises(LookupError):
            next(pool.imap(abs, [1]))


@pytest.mark.slow
def test_an_item_that_runs_too_long_is_ended_and_the_others_go_on() -> None:
    # The initializer imports the lambda's modules, or their import would count against the first item's timeout.
    with Pool(2, importlib.import_module, ("cloudpickle",), task_timeout=1) as pool:
        outcomes: list[Any] = []
        results = pool.imap(lambda seconds: time.sleep(seconds) or seconds, [0.0, 60, 0.01, 0.0])
        for _ in range(4):
            try:
                outcomes.append(next(results))
            except TaskTimeoutError as error:
                outcomes.append(error)
        assert [outcomes[0], *outcomes[2:]] == [0.0, 0.01, 0.0]
        assert isinstance(outcomes[1], TimeoutError)
        assert isinstance(outcomes[1], multiprocessing.TimeoutError)
        assert outcomes[1].index == 1
        assert pickle.loads(pickle.dumps(outcomes[1])).index == 1
        # The time-out counts from the start of an item; the wait for a worker does not count.
        assert pool.map(time.sleep, [0.02] * 120, 1) == [None] * 120


@pytest.mark.slow
def test_an_exit_code_before_the_first_task_fails_the_pool_at_once(tmp_path: Path) -> None:
    script = tmp_path / "unguarded.py"
    script.write_text(
        "import coterie, multiprocessing\n"
        "pool = coterie.Pool(2, context=multiprocessing.get_context('spawn'))\n"
        "print(pool.map(abs, [1]))\n"
    )
    done = run_python(script, timeout=60)
    assert done.returncode == 1
    assert "before it could work" in done.stderr
    assert "__main__" in done.stderr


PARENT = read_program(__file__, "parent_of_pool.py")


def run_parent(then: str, tmp_path: Path) -> tuple[subprocess.Popen[str], list[int]]:
    script = tmp_path / "parent.py"
    script.write_text(f"{PARENT}    {then}\n")
    parent = subprocess.Popen(
        [sys.executable, "-W", "ignore", script],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert parent.stdout is not None
    line = b""
    # Byte by byte: `communicate` would miss the bytes that a buffer had read ahead.
    while not line.endswith(b"\n"):
        line += os.read(parent.stdout.fileno(), 1)
    return parent, [int(pid) for pid in line.split()]


def assert_they_end(workers: Sequence[int]) -> None:
    """Their tasks sleep for two minutes, so they do not end by themselves within the timeout."""
    eventually(lambda: not any(map(is_running, workers)), f"orphans among {workers}")


@pytest.mark.slow
@pytest.mark.parametrize("then", ["pool.map(work, [120] * 4)", "time.sleep(120)"], ids=["busy", "idle"])
def test_workers_leave_when_their_parent_is_killed(then: str, tmp_path: Path) -> None:
    parent, workers = run_parent(then, tmp_path)
    wait_until_busy(tmp_path, 2 if "map" in then else 0)
    parent.kill()
    parent.communicate(timeout=TIMEOUT)
    assert len(workers) == 2
    assert_they_end(workers)


@pytest.mark.slow
@pytest.mark.parametrize(
    "then",
    [
        "pass",
        "pool.map_async(work, [120] * 4); wait_for('busy-*')",
        "sys.exit(0)",
        "iterator = pool.imap(work, [120] * 9)",
    ],
)
def test_an_interpreter_that_ends_with_a_live_pool_ends_it(then: str, tmp_path: Path) -> None:
    parent, workers = run_parent(then, tmp_path)
    _, said = parent.communicate(timeout=TIMEOUT)
    assert parent.returncode == 0, said
    assert said == ""
    assert_they_end(workers)


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_ctrl_c_interrupts_running_tasks_without_a_flood_of_tracebacks(tmp_path: Path) -> None:
    then = "pool.map(work, [120] * 4)"
    parent, workers = run_parent(then, tmp_path)
    wait_until_busy(tmp_path, 2)
    os.killpg(parent.pid, signal.SIGINT)
    _, said = parent.communicate(timeout=TIMEOUT)
    assert said.count("Traceback") == 1
    assert said.rstrip().endswith("KeyboardInterrupt")
    assert_they_end(workers)


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_pool_works_on_after_ctrl_c(tmp_path: Path) -> None:
    then = """
    try:
        pool.map(work, [120] * 4)
    except KeyboardInterrupt:
        print(pool.map(abs, [-1, -2]), flush=True)
    pool.close()
    pool.join()
"""
    parent, _ = run_parent(then, tmp_path)
    wait_until_busy(tmp_path, 2)
    os.kill(parent.pid, signal.SIGINT)
    out, said = parent.communicate(timeout=TIMEOUT)
    assert (out, said, parent.returncode) == ("[1, 2]\n", "", 0)


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_task_that_ignores_the_interrupt_is_ended_after_a_second(tmp_path: Path) -> None:
    then = """
    def stubborn(x):
        while True:
            try:
                work(120)
            except KeyboardInterrupt:
                pass
    try:
        pool.map(stubborn, [1, 2])
    except KeyboardInterrupt:
        print(pool.map(abs, [-1, -2]), flush=True)
    pool.terminate()
"""
    parent, workers = run_parent(then, tmp_path)
    wait_until_busy(tmp_path, 2)
    os.kill(parent.pid, signal.SIGINT)
    out, said = parent.communicate(timeout=TIMEOUT)
    assert (out, said) == ("[1, 2]\n", "")
    assert_they_end(workers)


@pytest.mark.unix("fork")
def test_a_forked_child_cannot_use_its_parents_pool_or_keep_it_alive(tmp_path: Path) -> None:
    then = """
    child = os.fork()
    if child == 0:
        try:
            pool.map(abs, [1])
        except coterie.StoppedError as error:
            print(f"child: {error}", flush=True)  # in one piece: the parent prints, too
        with coterie.Pool(1) as own:
            print(own.map(abs, [-3]), flush=True)
        (here / "child").touch()
        time.sleep(120)
        os._exit(0)
    print(pool.map(abs, [-1]), flush=True)
    wait_for("child")
    os.kill(os.getpid(), 9)
"""
    parent, workers = run_parent(then, tmp_path)
    try:
        # Do not read to the end: the child keeps the output open, as does the resource tracker of spawned workers.
        with parent:
            out = "".join(parent.stdout.readline() for _ in range(3))
        assert "child: this pool belongs to the parent process" in out
        assert "[1]" in out
        assert "[3]" in out
        assert_they_end(workers)
    finally:
        os.killpg(parent.pid, KILL)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_nothing_is_left_of_a_pool() -> None:
    def use() -> None:
        with Pool(2) as pool:
            pool.map(abs, range(10))

    def open_files() -> set[tuple[str, Path]]:
        return {(path.name, path.resolve()) for path in Path("/proc/self/fd").iterdir() if path.exists()}

    # Earlier tests may have left files and workers, which end at any time. joblib's backend keeps idle workers.
    before = open_files()
    children = multiprocessing.active_children()
    for _ in range(3):
        use()
    assert open_files() <= before
    assert set(multiprocessing.active_children()) <= set(children)


def test_a_stopped_pool_says_so() -> None:
    with Pool(1) as pool:
        result = pool.apply_async(time.sleep, (60,))
    with pytest.raises(StoppedError):
        result.get(TIMEOUT)
    assert issubclass(StoppedError, coterie.RequestError)


@pytest.mark.slow
def test_garbage_of_an_earlier_pool_harms_no_worker_of_the_next(request: pytest.FixtureRequest) -> None:
    # Otherwise each collection would traverse all objects that pytest has loaded.
    gc.freeze()
    request.addfinalizer(gc.unfreeze)

    def collect(_: int) -> int:
        return gc.collect()

    for _ in range(5):
        earlier = Pool(2)
        earlier.map(abs, range(10))
        earlier.terminate()
        earlier.join()
        earlier.itself = earlier  # type: ignore[attr-defined]
        del earlier
        # The new workers inherit that garbage, and their memory is mapped at the addresses of the earlier pool's
        # memory.
        with Pool(2) as pool:
            pool.map(collect, range(10), 1)
            assert pool.map(abs, range(-1000, 0)) == list(range(1000, 0, -1))
