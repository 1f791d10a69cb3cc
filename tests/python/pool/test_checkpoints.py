"""Maps with ``checkpoint=`` run only the items that an earlier run has not finished."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import itertools
import multiprocessing
import operator
import os
import queue
import random
import signal
import sqlite3
import subprocess
import sys
import threading
import types
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from xml.dom import minidom

import numpy as np
import pytest

import coterie
from coterie import ConfigError, Executor, LockTimeoutError, Pool, StorageError, TaskError, aio
from coterie._pool.checkpoints import store
from coterie._pool.checkpoints.digests import digest_item
from support.programs import output_of, run_python
from support.waiting import eventually, wait_for_file

PROGRAM = Path(__file__).with_name("programs") / "resume_sweep.py"
DATABASE = "coterie-checkpoint.sqlite3"


class Sweep:
    """A function that records its calls in files, and fails for the items in `bad`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.checkpoint = root / "sweep"

    def __call__(self, item: Any) -> object:
        if (self.root / f"bad-{item}").exists():
            raise ArithmeticError(item)
        (self.root / f"ran-{item}-{os.urandom(8).hex()}").touch()
        return item, random.random()

    def fail_for(self, *items: object) -> None:
        for file in self.root.glob("bad-*"):
            file.unlink()
        for item in items:
            (self.root / f"bad-{item}").touch()

    def take_calls(self) -> list[int]:
        files = list(self.root.glob("ran-*"))
        for file in files:
            file.unlink()
        return sorted(int(file.name.split("-")[1]) for file in files)

    def interrupt(self, pool: Pool, items: list[int], *bad: int) -> None:
        """Leave a checkpoint with the results of all items but `bad`."""
        self.fail_for(*bad)
        with pytest.raises(ArithmeticError):
            pool.map(self, items, checkpoint=self.checkpoint)
        self.fail_for()
        self.take_calls()


@pytest.fixture
def sweep(tmp_path: Path) -> Sweep:
    return Sweep(tmp_path)


@pytest.fixture
def threads() -> Iterator[Pool]:
    with Pool(2, backend="thread") as pool:
        yield pool


def list_names(directory: Path) -> list[str]:
    return [file.name for file in directory.iterdir()]


def run_form(form: str, function: Any, items: Any, options: dict[str, Any], **named: Any) -> list[Any]:
    """Run one form of map on a new pool, and return its results in the order of the items."""
    owner, _, method = form.partition(".")
    if method == "starmap":
        items = zip(items)
    if method == "generator":
        method = "imap"
        items = (item for item in items)

    async def run_async() -> list[Any]:
        async with aio.Pool(2, **options) as pool:
            call = getattr(pool, method)(function, items, **named)
            return [result async for result in call] if "imap" in method else await call

    if owner == "aio":
        results = asyncio.run(run_async())
    elif owner == "executor":
        with Executor(2, **options) as executor:
            iterator = executor.map(function, items, buffersize=2 if method == "buffered" else None, **named)
            results = list(iterator) if method == "buffered" else []
        results += iterator
    else:
        with Pool(2, **options) as pool:
            results = list(getattr(pool, method)(function, items, **named))
    return sorted(results) if "unordered" in method else results


FORMS = [
    *(
        f"{owner}.{method}"
        for owner in ("pool", "aio")
        for method in ("map", "starmap", "imap", "imap_unordered")
    ),
    *("pool.generator", "aio.generator", "executor.map", "executor.buffered"),
]
SETUPS = {
    "threads": ({"backend": "thread"}, {}),
    "seed": ({"seed": 7}, {}),
    "processes": ({}, {}),
    "chunks": ({"seed": 7}, {"chunksize": 3}),
    "whole chunks": ({"seed": 7, "whole_chunks": True}, {"chunksize": 3}),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "setup", [name if name == "threads" else pytest.param(name, marks=pytest.mark.slow) for name in SETUPS]
)
def test_each_form_of_map_resumes(sweep: Sweep, form: str, setup: str) -> None:
    options, named = SETUPS[setup]
    items = list(range(20))
    sweep.fail_for(4, 18)
    # Items arrive singly, so all others are stored, whichever form resumes.
    first = "pool.starmap" if "starmap" in form else "pool.map"
    with pytest.raises(ArithmeticError):
        run_form(first, sweep, items, options, chunksize=1, checkpoint=sweep.checkpoint)
    sweep.fail_for(18)
    sweep.take_calls()
    with pytest.raises(ArithmeticError):
        run_form(form, sweep, items, options, checkpoint=sweep.checkpoint, **named)
    sweep.fail_for()
    results = run_form(form, sweep, items, options, checkpoint=sweep.checkpoint, **named)
    # An unordered map may raise while item 4 is still running.
    assert sweep.take_calls() in ([4, 18], [4, 4, 18] if "unordered" in form else None)
    assert [item for item, _ in results] == items
    assert not sweep.checkpoint.exists()
    if "seed" in options:
        assert results == run_form(form, sweep, items, options, **named)


def test_a_finished_map_is_no_cache(sweep: Sweep, threads: Pool) -> None:
    for items in ([1, 2], [1, 2], []):
        threads.map(sweep, items, checkpoint=str(sweep.checkpoint))
        assert sweep.take_calls() == items
        assert not sweep.checkpoint.exists()


def test_a_stored_result_is_used_once_and_other_items_run(sweep: Sweep, threads: Pool) -> None:
    sweep.interrupt(threads, [1, 1, 2, 3, 9], 9)
    results = threads.map(sweep, [5, 2, 1, 1, 1], checkpoint=sweep.checkpoint)
    assert [item for item, _ in results] == [5, 2, 1, 1, 1]
    assert len(set(results)) == 5
    assert sweep.take_calls() == [1, 5]


def test_a_seeded_result_counts_only_at_its_position_and_keeps_its_call(sweep: Sweep) -> None:
    with Pool(2, seed=1) as pool:
        expected = pool.map(sweep, [0, 2, 1, 3]), pool.map(sweep, [0])
    with Pool(2, seed=1) as pool:
        sweep.interrupt(pool, [0, 1, 2, 3], 3)
        assert pool.map(sweep, [0, 2, 1, 3], checkpoint=sweep.checkpoint) == expected[0]
        assert sweep.take_calls() == [1, 2, 3]
    with Pool(2, seed=1) as pool:
        assert (pool.map(sweep, [0, 2, 1, 3], checkpoint=sweep.checkpoint), pool.map(sweep, [0])) == expected


def test_a_failed_outcome_keeps_the_checkpoint_and_errors_name_the_index_in_the_input(tmp_path: Path) -> None:
    with Pool(2) as pool:
        for _ in range(2):
            items = [os.getpid, os.getpid, functools.partial(os._exit, 1)]
            outcomes = list(pool.imap(operator.call, items, outcomes=True, checkpoint=tmp_path))
            assert [outcome.index for outcome in outcomes] == [0, 1, 2]
            assert outcomes[2].error.index == 2
            assert "item 2" in str(outcomes[2].error)
        assert pool.stats().done == 4


@pytest.mark.parametrize("make_input", [list, iter])
def test_the_last_result_ends_the_checkpoint_without_a_further_call(
    sweep: Sweep, threads: Pool, make_input: Any
) -> None:
    results = threads.imap(sweep, make_input([1, 2]), checkpoint=sweep.checkpoint)
    next(results)
    assert sweep.checkpoint.exists()
    next(results)
    eventually(lambda: not sweep.checkpoint.exists())


def test_results_are_stored_while_nobody_reads_them(sweep: Sweep) -> None:
    with Executor(2, backend="thread") as executor:
        unread = executor.map(sweep, range(5), checkpoint=sweep.checkpoint)
    with Pool(2, backend="thread") as pool:
        pool.imap(sweep, range(8), checkpoint=sweep.checkpoint)
        pool.close()
        pool.join()
    # Another run has added results, which the first one must not delete.
    first = list(unread)
    with Pool(2, backend="thread") as pool:
        assert pool.map(sweep, range(8), checkpoint=sweep.checkpoint)[:5] == first
    assert sweep.take_calls() == list(range(8))


@pytest.mark.parametrize("make_input", [list, iter])
def test_a_map_takes_over_from_one_whose_iterator_was_dropped(
    tmp_path: Path, threads: Pool, make_input: Any
) -> None:
    may_return = threading.Event()

    def simulate(item: int) -> object:
        return random.random() if item == 0 else may_return.wait(60)

    first = next(threads.imap(simulate, make_input([0, 1, 2]), checkpoint=tmp_path))
    resumed = threads.imap(simulate, make_input([0, 1, 2]), checkpoint=tmp_path)
    may_return.set()
    assert list(resumed) == [first, True, True]


def test_no_later_map_repeats_the_numbers_of_a_resumed_one(sweep: Sweep) -> None:
    with Pool(1, seed=1) as pool:
        pool.map(abs, [0])
        sweep.interrupt(pool, [0, 1], 1)
    with Pool(1, seed=1) as pool:
        assert pool.map(sweep, [0, 1], checkpoint=sweep.checkpoint) != pool.map(sweep, [0, 1])


def test_an_input_that_fails_or_never_ends_keeps_the_checkpoint(sweep: Sweep, threads: Pool) -> None:
    with pytest.raises(ZeroDivisionError):
        list(threads.imap(sweep, (6 // divisor for divisor in (6, 3, 0)), checkpoint=sweep.checkpoint))
    assert sweep.take_calls() == [1, 2]
    with Executor(1, backend="thread") as executor:
        results = executor.map(sweep, itertools.count(1), buffersize=1, checkpoint=sweep.checkpoint)
        assert [next(results)[0] for _ in range(3)] == [1, 2, 3]
        results.close()
    assert min(sweep.take_calls()) == 3
    assert list_names(sweep.checkpoint) == [DATABASE]


def test_an_input_may_wait_for_stored_results(sweep: Sweep, threads: Pool) -> None:
    sweep.interrupt(threads, [0, 1, 2, 3], 2)
    items: queue.SimpleQueue[int | None] = queue.SimpleQueue()
    results = threads.imap(sweep, iter(items.get, None), checkpoint=sweep.checkpoint)
    for item in range(4):
        items.put(item)
        assert results.next(30)[0] == item
    with pytest.raises(multiprocessing.TimeoutError):
        results.next(0)
    items.put(None)
    assert list(results) == []
    assert sweep.take_calls() == [2]


@pytest.mark.parametrize("form", ["pool.map", "pool.imap", "pool.generator", "aio.map", "executor.map"])
def test_progress_starts_at_the_stored_count(sweep: Sweep, threads: Pool, form: str) -> None:
    sweep.interrupt(threads, list(range(30)), 0, 1)
    counts: list[int] = []
    options = {"backend": "thread", "progress": lambda done, _: counts.append(done)}
    run_form(form, sweep, range(30), options, checkpoint=sweep.checkpoint)
    assert (counts[0], counts[-1]) == (28, 30)


def divide(dividend: Any, divisor: int) -> object:
    return dividend / divisor


def dividing(dividend: int) -> Callable[[int], object]:
    return lambda divisor: dividend / divisor


def in_script(expression: str, **variables: object) -> Any:
    return eval(expression, {"__name__": "script", **variables})


def ignore(*_: object) -> None:
    pass


@pytest.mark.parametrize(
    ("first", "second", "difference"),
    [
        ({}, {"function": functools.partial(operator.truediv, 1)}, "the function"),
        ({}, {"function": functools.partial(divide, 2)}, "bound arguments"),
        ({"function": (1).__truediv__}, {"function": (2).__truediv__}, "bound arguments"),
        ({"function": dividing(1)}, {"function": dividing(2)}, "'dividend'"),
        ({"function": lambda x, by=1: by / x}, {"function": lambda x, by=2: by / x}, "'by'"),
        (
            {"function": in_script("lambda x: by / x", by=1)},
            {"function": in_script("lambda x: by / x", by=2)},
            "'by'",
        ),
        ({"function": lambda x: divide(1, x)}, {"function": lambda x: ignore(x)}, "functions that it calls"),  # noqa: PLW0108
        ({"seed": 1}, {"seed": 2}, "seed"),
        ({"seed": 0}, {}, "seed"),
        ({"initargs": [np.zeros(10_000)]}, {"initargs": [np.eye(1, 10_000, 77)[0]]}, "initargs"),
    ],
)
def test_another_call_is_refused(tmp_path: Path, first: Any, second: Any, difference: str) -> None:
    def run(items: list[int], function: Any = functools.partial(divide, 1), **options: Any) -> int:  # noqa: B008
        with Pool(1, ignore, backend="process" if "seed" in options else "thread", **options) as pool:
            pool.map(function, items, checkpoint=tmp_path)
            return pool.stats().done

    with pytest.raises(ZeroDivisionError):
        run([1, 0], **first)
    with pytest.raises(ConfigError, match=difference) as refusal:
        run([1], **second)
    assert f"delete {tmp_path / DATABASE} " in str(refusal.value)
    assert run([1], **first) == 0


def test_a_checkpoint_without_results_accepts_another_call(tmp_path: Path, threads: Pool) -> None:
    with pytest.raises(TypeError):
        threads.map(functools.partial(divide, "6"), [2], checkpoint=tmp_path)
    assert threads.map(functools.partial(divide, 6), [2], checkpoint=tmp_path) == [3]


def test_a_fixed_function_resumes(tmp_path: Path, threads: Pool) -> None:
    def simulate(item: int) -> object:
        return 6 // item

    with pytest.raises(ZeroDivisionError):
        threads.map(simulate, [2, 0], checkpoint=tmp_path)
    fallback = "fixed"

    def simulate(item: int) -> object:
        return item or fallback

    assert threads.map(simulate, [2, 0], checkpoint=tmp_path) == [3, "fixed"]


def test_locks_counters_and_connections_may_be_new_in_each_run(tmp_path: Path) -> None:
    for run in range(2):
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            handles = threading.Lock(), multiprocessing.Lock(), multiprocessing.Value("i", run), database
            with Pool(1, ignore, handles, backend="thread") as pool:
                items = [(1, threading.Lock()), (0, queue.Queue())]
                with pytest.raises(ZeroDivisionError):
                    pool.starmap(lambda number, _: 1 / number, items, checkpoint=tmp_path)
                assert pool.stats().done == 2 - run


@dataclasses.dataclass
class Point:
    tags: object
    parent: object = None

    def __eq__(self, other: object) -> bool:
        return True

    __hash__ = None


def make_items() -> list[object]:
    """Return items that all differ."""
    cycle = Point("cycle")
    cycle.parent = {1: cycle}
    document = minidom.Document()
    document.appendChild(document.createElement("child"))
    table = np.arange(40_000.0).reshape(200, 200)
    unit = types.SimpleNamespace()  # a library's class with `__eq__`
    unit.bases = [unit]
    return [
        *(unit, np.random.normal, np.random.uniform, *np.random.default_rng(2**127).spawn(2)),
        *(1, 1.0, True, "1", b"1", (1,), [1], {1}, {1: 1}, {"1": 1}, None, 2**70, 2**70 + 1, float("nan")),
        *({"a", "b", "c"}, {frozenset("abc"), frozenset("xyz")}, dict.fromkeys(set("abcdef")), Path("a")),
        *(
            Point(set("abc")),
            Point(set("abd")),
            cycle,
            document,
            Point,
            divide,
            ignore,
            dividing(1),
            dividing(2),
        ),
        *(lambda: 1, lambda: 2, functools.partial(divide, 1), memoryview(b"1"), memoryview(b"2")),
        *(np.float64(1), np.int64(1), (np.int64(1),), ("int64", 1), (("int64", 1),), ["1", 1], {}, [], ()),
        *(np.sin, np.cos, table, table.T, table + np.eye(200), random.Random(1), random.Random(2)),
        *np.random.default_rng(1).spawn(2),
    ]


def list_digests() -> list[str]:
    return [digest_item(item, 0).hex() for item in make_items()]


def test_items_that_differ_never_match() -> None:
    digests = list_digests()
    assert len(set(digests)) == len(digests)
    assert list_digests() == digests
    for value in (2, [2]):
        assert digest_item({"a": 1, "b": value}, 0) == digest_item({"b": value, "a": 1}, 0)


@pytest.mark.slow
def test_equal_items_match_in_a_new_process() -> None:
    code = "import test_checkpoints; print(test_checkpoints.list_digests())"
    tests = os.pathsep.join(str(Path(__file__).parents[level]) for level in (0, 2))
    assert (
        len({output_of("-c", code, env={"PYTHONHASHSEED": seed, "PYTHONPATH": tests}) for seed in "12"}) == 1
    )


def test_bad_arguments_are_refused_and_leave_the_checkpoint_usable(tmp_path: Path, threads: Pool) -> None:
    for call in (threads.map, threads.imap):
        with pytest.raises(TypeError, match="path of a directory"):
            call(abs, [1], checkpoint=True)
        with pytest.raises(ConfigError, match="must name a directory"):
            call(abs, [1], checkpoint="")
        with pytest.raises(ConfigError, match="cannot compare item 1"):
            call(id, [1, (each for each in [1])], checkpoint=tmp_path)
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match="cannot open"):
        threads.map(abs, [1], checkpoint=tmp_path / "file")
    with Executor(1, backend="thread") as executor:
        executor.submit = functools.partial(executor.submit)
        with pytest.raises(ConfigError, match="own submit"):
            executor.map(abs, [1], checkpoint=tmp_path)
    assert threads.map(abs, [-1], checkpoint=tmp_path) == [1]


def test_results_may_be_large_or_lambdas(
    tmp_path: Path, threads: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "_PART_MAX", 100)
    calls = [lambda: bytes(range(256)), lambda: lambda: 7, threading.Lock]
    with pytest.raises(TaskError, match="item 2 cannot be pickled"):
        threads.map(operator.call, calls, checkpoint=tmp_path)
    data, function = threads.map(operator.call, calls[:2], checkpoint=tmp_path)
    assert (data, function(), threads.stats().done) == (bytes(range(256)), 7, 3)


def test_a_result_whose_class_is_gone_is_kept(tmp_path: Path, threads: Pool) -> None:
    kind = Point
    results = threads.imap(kind, [1, 2], checkpoint=tmp_path)
    next(results)  # so it is stored while its class exists
    threads.close()
    threads.join()
    del results
    with Pool(1, backend="thread") as pool:
        with pytest.MonkeyPatch.context() as patch:
            patch.delitem(globals(), "Point")
            with pytest.raises(TaskError, match="stored result of item 0 cannot be unpickled"):
                pool.map(kind, [1, 2], checkpoint=tmp_path)
        assert [point.tags for point in pool.map(kind, [1, 2], checkpoint=tmp_path)] == [1, 2]
        assert pool.stats().done == 0


def test_only_its_own_files_are_deleted(tmp_path: Path, threads: Pool) -> None:
    threads.map(abs, [1], checkpoint=tmp_path)
    assert list_names(tmp_path) == []
    directory = tmp_path / "sweep"
    threads.map(lambda name: (directory / name).touch(), ["notes"], checkpoint=directory)
    assert list_names(directory) == ["notes"]


@pytest.mark.parametrize("is_database", [False, True])
def test_a_foreign_file_is_left_alone(tmp_path: Path, threads: Pool, is_database: bool) -> None:
    path = tmp_path / DATABASE
    if is_database:
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.execute("CREATE TABLE results (x)")
    else:
        path.write_text("my notes" * 100)
    before = path.read_bytes()
    with pytest.raises(StorageError, match="is no checkpoint"):
        threads.map(abs, [1], checkpoint=tmp_path)
    assert (list_names(tmp_path), path.read_bytes()) == ([DATABASE], before)


def test_a_second_map_of_this_process_is_refused(
    sweep: Sweep, threads: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "_LOCK_TIMEOUT", 0.01)
    first = threads.imap(wait_for_file, [sweep.root / "go"], checkpoint=sweep.checkpoint)
    with pytest.raises(LockTimeoutError, match="another map is using"):
        threads.map(wait_for_file, [], checkpoint=sweep.checkpoint)
    (sweep.root / "go").touch()
    assert list(first) == [None]
    assert not sweep.checkpoint.exists()


def test_canceling_a_task_or_ending_its_pool_keeps_the_results(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    checkpoint = tmp_path / "sweep"

    async def run(count: int, ending: str) -> None:
        stored = asyncio.Event()
        async with aio.Pool(1, progress=lambda done, _: done == count and stored.set()) as pool:
            task = asyncio.create_task(
                pool.map(wait_for_file, [tmp_path] * count + [gate], 1, checkpoint=checkpoint)
            )
            await stored.wait()
            task.cancel() if ending == "cancel" else await pool.terminate()
            with pytest.raises(asyncio.CancelledError if ending == "cancel" else coterie.StoppedError):
                await task

    asyncio.run(run(1, "cancel"))
    asyncio.run(run(2, "terminate"))
    with Pool(1, backend="thread") as pool:
        pool.map(wait_for_file, [tmp_path] * 2, checkpoint=checkpoint)
        assert pool.stats().done == 0


# Programs that are killed


@contextlib.contextmanager
def running(directory: Path, count: int, mode: str) -> Iterator[subprocess.Popen[str]]:
    """Run the sweep in a session of its own, which is killed at the end."""
    command = [sys.executable, PROGRAM, directory, str(count), mode]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, start_new_session=True, **pipes) as program:
        try:
            yield program
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(program.pid, signal.SIGKILL)


def read_until(program: subprocess.Popen[str], index: int) -> None:
    assert f"{index}\n" in program.stdout, program.stderr.read()


def finish(directory: Path, count: int) -> int:
    """Run the sweep to its end, and return how many items have run."""
    *indexes, calls = output_of(PROGRAM, directory, str(count), "finish").split()
    assert indexes == list(map(str, range(count)))
    assert not list(directory.glob("*"))
    return int(calls)


@pytest.mark.unix("signals")
@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param("SIGKILL", marks=pytest.mark.ci), "SIGTERM", "SIGINT"])
def test_a_second_program_is_refused_and_resumes_after_a_signal(tmp_path: Path, name: str) -> None:
    with running(tmp_path, 20, "hang") as program:
        read_until(program, 9)
        assert "another map is using" in run_python(PROGRAM, tmp_path, "20", "finish").stderr
        program.send_signal(getattr(signal, name))
        program.wait(60)
        assert finish(tmp_path, 20) == 10


@pytest.mark.unix("signals")
@pytest.mark.slow
def test_kills_in_the_middle_of_writes_lose_no_delivered_result(tmp_path: Path) -> None:
    for index in range(0, 1500, 250):
        with running(tmp_path, 5000, "slow") as program:
            read_until(program, index)
    assert finish(tmp_path, 5000) < 5000 - index


@pytest.mark.unix("signals")
@pytest.mark.slow
def test_deleting_the_named_file_after_a_kill_starts_again(tmp_path: Path) -> None:
    with running(tmp_path, 20, "hang") as program:
        read_until(program, 9)
    (tmp_path / DATABASE).unlink()
    assert finish(tmp_path, 20) == 20


@pytest.mark.unix("fork")
@pytest.mark.slow
def test_a_forked_child_that_exits_leaves_the_checkpoint_alone(tmp_path: Path) -> None:
    with running(tmp_path, 2000, "fork") as program:
        read_until(program, 1000)
        program.wait(60)
    assert finish(tmp_path, 2000) < 1000


@pytest.mark.unix("tools")
@pytest.mark.slow
def test_a_failed_write_ends_the_map_and_keeps_what_was_delivered(tmp_path: Path) -> None:
    *indexes, error = output_of(PROGRAM, tmp_path, "200", "limit").splitlines()
    assert f"cannot write the checkpoint {tmp_path / DATABASE}" in error
    assert finish(tmp_path, 200) <= 200 - len(indexes) < 200


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="mounts a small disk")
def test_a_full_disk_ends_the_map_which_resumes_once_there_is_room(tmp_path: Path) -> None:
    unshare = ["unshare", "--user", "--map-root-user", "--mount"]
    mount = 'mount -t tmpfs -o size=1m none "$1"'
    if subprocess.run(["env", *unshare, "sh", "-c", mount, "sh", tmp_path], check=False).returncode:
        pytest.skip("this user cannot mount a tmpfs")
    run = '"$2" "$3" "$1" 200 "small disk"'
    script = f'{mount} && {run} && echo = && {run} && echo = && mount -o remount,size=20m none "$1" && {run}'
    command = [*unshare, "sh", "-c", script, "sh", tmp_path, sys.executable, PROGRAM]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=100).stdout
    first, second, last = (part.splitlines() for part in output.split("=\n"))
    assert "disk is full" in first[-1]
    assert "the checkpoint" in second[-1]
    assert last[:-1] == list(map(str, range(200)))
    assert int(last[-1]) <= 200 - len(first[:-1]) < 200
