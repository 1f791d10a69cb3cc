"""The pool as a replacement for `multiprocessing.Pool`: all its methods give what the builtin `map` gives."""

from __future__ import annotations

import enum
import gc
import inspect
import itertools
import multiprocessing
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import (
    RemoteTraceback,
)
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

import coterie
from coterie import ConfigError, Executor, Pool, StoppedError, aio
from coterie._base.system import cpu_limits
from coterie._pool import cpus
from coterie._pool.results import AsyncResult
from support.programs import output_of, read_program
from support.systems import start_methods
from support.waiting import TIMEOUT, eventually, wait_for_file

METHODS = start_methods("fork", "spawn", "forkserver")
BACKENDS: list[Any] = ["process", "thread"]
UNCHECKED = [HealthCheck.function_scoped_fixture, HealthCheck.too_slow]


@pytest.fixture(scope="module", params=BACKENDS)
def pool(request: pytest.FixtureRequest) -> Iterator[Pool]:
    with Pool(2, backend=request.param) as pool:
        yield pool


@pytest.fixture(scope="module")
def processes() -> Iterator[Pool]:
    with Pool(2) as pool:
        yield pool


class Colour(enum.IntEnum):
    RED = 1


class Number(int):
    pass


# Plain values travel without pickle. Each must come back with its own type, and no other value may be mistaken
# for one of them.
VALUES = [
    *[0, 1, -1, 2**63 - 1, -(2**63), 2**63, -(2**63) - 1, 2**200],
    *[True, False, Colour.RED, Number(7), None],
    *[0.0, -0.0, 1.5, float("inf"), 5e-324],
    *["", "abc", "Zürich", "\U0001f600", "\ud800", "nul\0", "x" * 100_000],
    *[b"", b"\0\xff", b"y" * 1_000_000, bytearray(b"z")],
    *[(), (1, "a"), [1, [2]], {"k": {1, 2}}, 1 + 2j, np.int64(3), np.float64(2.5)],
]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_values_come_back_as_themselves(backend: Any) -> None:
    with Pool(2, backend=backend) as pool:
        returned = pool.map(lambda value: value, VALUES)
        assert [type(value) for value in returned] == [type(value) for value in VALUES]
        assert [repr(value) for value in returned] == [repr(value) for value in VALUES]


LEAVES = (
    st.sampled_from([None, True, False, Colour.RED, Number(7), "\ud800", "x" * 5000])
    | st.integers(-(2**65), 2**65)
    | st.floats()
    | st.text(max_size=30)
    | st.binary(max_size=5)
)
KEYS = st.text(max_size=30) | st.integers() | st.tuples(st.integers(), st.text(max_size=3))


def _inside(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    lists = st.lists(inner, max_size=5)
    return (
        lists
        | lists.map(tuple)
        | lists.map(lambda one: [one, one])
        | st.dictionaries(KEYS, inner, max_size=5)
    )


def _kinds(thing: Any) -> Any:
    """The types of a value and of all its parts, which `repr` may not show."""
    parts = thing.items() if isinstance(thing, dict) else thing if isinstance(thing, (list, tuple)) else ()
    return type(thing), [_kinds(part) for part in parts]


@pytest.mark.slow
@settings(deadline=None, max_examples=50, suppress_health_check=UNCHECKED)
@given(items=st.lists(st.recursive(LEAVES, _inside, max_leaves=40), max_size=20))
def test_containers_come_back_as_they_were(processes: Pool, items: list[Any]) -> None:
    returned = processes.map(lambda item: item, items)
    assert repr(returned) == repr(items)
    assert _kinds(returned) == _kinds(items)


def test_an_object_that_an_item_holds_twice_stays_one_object(processes: Pool) -> None:
    def change(item: Any) -> Any:
        item["first"].append(2)
        return item

    held, loop = [1], [0]
    loop.append(loop)  # type: ignore[arg-type]
    deep: Any = (1,)
    for _ in range(60):
        deep = (deep, deep)  # as a tree it would be larger than all memory
    [returned] = processes.map(change, [{"first": held, "second": held}])
    assert returned == {"first": [1, 2], "second": [1, 2]}
    assert returned["first"] is returned["second"]
    [returned] = processes.map(lambda item: item, [loop])
    assert returned[1] is returned
    [returned] = processes.map(lambda item: item, [deep])
    assert returned[0] is returned[1]


def test_arrays_come_back_writable(processes: Pool) -> None:
    [array] = processes.map(lambda array: array + 1, [np.zeros(1_000_000)])
    array += 1
    assert array.sum() == 2_000_000


@pytest.mark.slow
@settings(deadline=None, max_examples=40, suppress_health_check=UNCHECKED)
@given(
    items=st.lists(
        st.integers(-(2**70), 2**70) | st.text() | st.binary() | st.floats(allow_nan=False), max_size=300
    ),
    chunksize=st.none() | st.integers(1, 50),
)
def test_every_way_of_mapping_agrees_with_the_builtin(
    pool: Pool, items: list[Any], chunksize: int | None
) -> None:
    expected = list(map(repr, items))
    assert pool.map(repr, items, chunksize) == expected
    assert pool.map_async(repr, items, chunksize).get() == expected
    assert list(pool.imap(repr, items, chunksize or 1)) == expected
    assert sorted(pool.imap_unordered(repr, items, chunksize or 1)) == sorted(expected)
    pairs = [(item, position) for position, item in enumerate(items)]
    assert pool.starmap(lambda item, position: (position, item), pairs, chunksize) == list(enumerate(items))


@pytest.mark.slow
def test_many_items_arrive_once_each_and_in_order(processes: Pool) -> None:
    count = 200_000
    assert processes.map(lambda x: x + 1, range(count)) == list(range(1, count + 1))
    assert list(processes.imap(lambda x: x + 1, range(count))) == list(range(1, count + 1))
    assert sorted(processes.imap_unordered(lambda x: x + 1, range(count))) == list(range(1, count + 1))


def test_items_larger_than_a_ring_arrive_among_small_ones(processes: Pool) -> None:
    items = [bytes([number]) * (1 << size) for number, size in enumerate([3, 20, 0, 23, 5, 18, 17, 1])]
    assert processes.map(lambda item: item, items) == items
    assert [len(result) for result in processes.imap(lambda item: item * 2, items)] == [
        2 * len(item) for item in items
    ]


def test_functions_larger_than_a_ring_arrive(processes: Pool) -> None:
    table = os.urandom(3_000_000)
    assert processes.map(lambda index: table[index], range(100)) == list(table[:100])


def test_a_function_that_may_change_is_sent_once_a_chunk(processes: Pool) -> None:
    class Counting:
        pickled = 0

        def __call__(self, x: int) -> int:
            return x

        def __reduce__(self) -> tuple[Any, ...]:
            Counting.pickled += 1
            return abs.__class__, (), None  # never used: `__reduce__` is replaced below

    def rebuilt() -> Callable[[int], int]:
        return lambda x: x

    Counting.__reduce__ = lambda self: (setattr(Counting, "pickled", Counting.pickled + 1), (rebuilt, ()))[1]  # type: ignore[method-assign,assignment,return-value]
    assert processes.map(Counting(), range(10_000)) == list(range(10_000))
    assert 1 <= Counting.pickled <= 20  # eight chunks and the map; the plain pickler may have tried first


@pytest.mark.slow
def test_apply_takes_arguments_and_keywords(pool: Pool) -> None:
    assert pool.apply(divmod, (17, 5)) == (3, 2)
    assert pool.apply(dict, (), {"a": 1}) == {"a": 1}
    assert pool.apply(int, ("ff",), {"base": 16}) == 255
    assert pool.apply(list, ((1, 2),)) == [1, 2]
    assert pool.apply(lambda *args, **kwds: (args, kwds)) == ((), {})


@pytest.mark.slow
def test_many_single_calls_are_answered_each_by_its_own_result(pool: Pool) -> None:
    results = [pool.apply_async(pow, (number, 2)) for number in range(2_000)]
    others = [pool.apply_async(str, (number,)) for number in range(2_000)]
    assert [result.get() for result in reversed(results)] == [number**2 for number in reversed(range(2_000))]
    assert [other.get() for other in others] == [str(number) for number in range(2_000)]


@pytest.mark.slow
def test_threads_that_read_one_lazy_map_get_each_result_once(pool: Pool) -> None:
    results, shares = pool.imap(abs, range(30_000)), [list[int]() for _ in range(3)]
    threads = [threading.Thread(target=share.extend, args=(results,)) for share in shares]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(itertools.chain(*shares)) == list(range(30_000))


@pytest.mark.slow
def test_a_cycle_through_a_returned_tuple_is_collected(pool: Pool) -> None:
    class Node:
        pass

    (result,) = pool.map(lambda number: (([number],), "text"), [1])
    node = Node()
    result[0][0].extend([result, node])
    reference = weakref.ref(node)
    del result, node
    gc.collect()
    assert reference() is None


def test_callbacks_are_called_before_the_result_is_ready(pool: Pool) -> None:
    seen: list[Any] = []
    result = pool.apply_async(abs, (-3,), callback=seen.append)
    assert result.get(TIMEOUT) == 3
    assert seen == [3]
    result = pool.map_async(abs, [-1, -2], callback=seen.append)
    result.wait(TIMEOUT)
    assert result.successful()
    assert seen == [3, [1, 2]]
    failed = pool.apply_async(int, ("x",), error_callback=seen.append)
    with pytest.raises(ValueError, match="invalid literal"):
        failed.get(TIMEOUT)
    assert isinstance(seen[-1], ValueError)
    assert not failed.successful()


def test_a_result_that_is_not_there_times_out(pool: Pool, tmp_path: Path) -> None:
    result = pool.apply_async(wait_for_file, (tmp_path / "go",))
    with pytest.raises(multiprocessing.TimeoutError):
        result.get(0.01)
    with pytest.raises(ValueError, match="not ready"):
        result.successful()
    (tmp_path / "go").touch()
    assert result.get(TIMEOUT) is None


def test_lazy_results_time_out_and_then_arrive(pool: Pool, tmp_path: Path) -> None:
    results = pool.imap(lambda value: wait_for_file(tmp_path / "go") or value, [0.3])
    with pytest.raises(multiprocessing.TimeoutError):
        results.next(0.01)
    (tmp_path / "go").touch()
    assert results.next(TIMEOUT) == 0.3


@pytest.mark.parametrize("name", ["imap", "imap_unordered"])
def test_a_lazy_map_of_an_endless_input_draws_a_bounded_number_of_items(name: str, pool: Pool) -> None:
    drawn, end = itertools.count(), threading.Event()
    results = getattr(pool, name)(lambda x: x, itertools.takewhile(lambda _: not end.is_set(), drawn))
    try:
        assert len(list(itertools.islice(results, 2_000))) == 2_000
        assert next(drawn) <= 2_000 + 2**18 + 2**15
    finally:
        end.set()  # the map would go on in the pool that other tests use


def test_a_lazy_map_goes_on_after_an_items_exception(pool: Pool) -> None:
    results = pool.imap(lambda x: 10 // x, [5, 0, 2])
    assert next(results) == 2
    with pytest.raises(ZeroDivisionError):
        next(results)
    assert next(results) == 5
    with pytest.raises(StopIteration):
        next(results)


def test_an_input_that_raises_half_way_raises_in_its_place(pool: Pool) -> None:
    def numbers() -> Iterator[int]:
        yield from range(7)
        raise LookupError("no more")

    for chunksize, complete in [(1, 7), (2, 6), (4, 4)]:
        results = pool.imap(abs, numbers(), chunksize)
        assert list(itertools.islice(results, complete)) == list(range(complete))
        with pytest.raises(LookupError, match="no more"):
            next(results)
        with pytest.raises(StopIteration):
            next(results)
    with pytest.raises(LookupError):
        pool.map(abs, numbers())
    assert pool.map(abs, [-1]) == [1]


@pytest.mark.slow
def test_join_waits_for_lazy_maps_too() -> None:
    pool = Pool(2)
    results = pool.imap(abs, range(-5_000, 0))
    pool.close()
    pool.join()
    assert list(results) == list(range(5_000, 0, -1))
    with pytest.raises(ValueError, match="not running"):
        pool.map(abs, [1])


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_map_that_another_thread_terminates_returns_no_part_of_its_results(backend: Any) -> None:
    begun = threading.Event()
    pool = Pool(2, backend=backend, progress=lambda done, _: done >= 10 and begun.set())

    def terminate() -> None:
        begun.wait(60)
        pool.terminate()

    thread = threading.Thread(target=terminate)
    thread.start()
    with pytest.raises(StoppedError, match="terminated"):
        pool.map(time.sleep, [0.01] * 20 + [1] * 20)
    thread.join()


def test_several_threads_may_wait_for_one_result(pool: Pool) -> None:
    results: list[AsyncResult[Any]] = [
        pool.map_async(time.sleep, [0.01] * 20),
        pool.apply_async(time.sleep, (0.1,)),
    ]
    for result, value in zip(results, ([None] * 20, None), strict=True):
        with ThreadPoolExecutor(4) as threads:
            futures = [threads.submit(result.get, 30) for _ in range(4)]
        assert [each.result() for each in futures] == [value] * 4


@pytest.mark.slow
def test_a_terminated_pool_answers_with_an_error_and_never_hangs() -> None:
    pool = Pool(2)
    result = pool.map_async(time.sleep, [60] * 10)
    results = pool.imap(time.sleep, [60] * 10)
    began = time.monotonic()
    pool.terminate()
    pool.join()
    with pytest.raises(StoppedError):
        result.get(TIMEOUT)
    with pytest.raises(StoppedError):
        next(results)
    assert time.monotonic() - began < 30, "the items would take a minute"


def end_last_if_long(directory: str, number: int) -> None:
    if number == 50:
        eventually(lambda: len(list(Path(directory).iterdir())) == 100, "items wait behind the long one")
    else:
        Path(directory, str(number)).touch()


def test_long_items_do_not_hold_up_short_ones(processes: Pool, tmp_path: Path) -> None:
    processes.starmap(end_last_if_long, [(str(tmp_path), number) for number in range(101)])
    assert len(list(tmp_path.iterdir())) == 100


def test_one_pool_serves_many_threads(pool: Pool) -> None:
    answers: dict[int, Any] = {}

    def ask(number: int) -> None:
        answers[number] = [pool.map(lambda x: x * number, range(500)), pool.apply(abs, (-number,))]

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert answers == {number: [[x * number for x in range(500)], number] for number in range(8)}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_every_start_method_runs_lambdas_and_closures(method: str) -> None:
    offset = 100
    with Pool(2, context=multiprocessing.get_context(method)) as pool:
        assert pool.map(lambda x: x + offset, range(5)) == [100, 101, 102, 103, 104]
        names = {pool.apply(lambda: multiprocessing.current_process().name) for _ in range(20)}
        assert all("PoolWorker" in name for name in names)
        assert pool.apply(lambda: multiprocessing.parent_process().pid) == os.getpid()  # type: ignore[union-attr]
        assert not pool.apply(lambda: multiprocessing.current_process().daemon)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_locks_reach_workers_through_initargs(method: str) -> None:
    context = multiprocessing.get_context(method)
    counter = context.Value("i", 0)

    def begin(shared: Any) -> None:
        sys.shared = shared  # type: ignore[attr-defined]

    def count(step: int) -> None:
        with sys.shared.get_lock():  # type: ignore[attr-defined]
            sys.shared.value += step  # type: ignore[attr-defined]

    with Pool(2, begin, (counter,), context=context) as pool:
        pool.map(count, range(100), 1)
    assert counter.value == 4950


def test_a_process_with_threads_gets_workers_from_a_new_interpreter() -> None:
    stop = threading.Event()
    thread = threading.Thread(target=stop.wait)
    thread.start()
    try:
        with Pool(2) as pool:
            assert pool.map(lambda x: x + 1, range(3)) == [1, 2, 3]
            assert pool.apply(threading.active_count) == 1
    finally:
        stop.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.0, 0.02])
def test_workers_are_replaced_after_maxtasksperchild(seconds: float) -> None:
    with Pool(2, maxtasksperchild=1) as pool:
        workers = pool.map(lambda _: (time.sleep(seconds), os.getpid())[1], range(12), 3)
    assert len(set(workers)) == 4
    assert all(len(set(workers[start : start + 3])) == 1 for start in range(0, 12, 3))


def test_settings_that_are_wrong_are_refused_before_anything_starts() -> None:
    with pytest.raises(ValueError, match="at least 1"):
        Pool(0)
    with pytest.raises(ValueError, match="positive int"):
        Pool(1, maxtasksperchild=0)
    with pytest.raises(TypeError, match="callable"):
        Pool(1, initializer=3)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="engine"):
        Pool(1, engine="ray://")
    with pytest.raises(ConfigError, match="backend"):
        Pool(1, backend="fiber")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="a thread cannot be ended"):
        Pool(1, backend="thread", task_timeout=1)
    texts = {
        "processes",
        "retries",
        "task_timeout",
        "memory_limit",
        "seed",
        "blas_threads",
        "progress",
        "context",
    }
    for setting in texts:
        with pytest.raises(ConfigError, match=f"{setting} must be .* 'spawn'"):
            Pool(**{setting: "spawn"})  # type: ignore[arg-type]
    for wrong in [{"retries": -1}, {"task_timeout": 0.0}, {"task_timeout": float("nan")}]:
        with pytest.raises(ConfigError):
            Pool(1, **wrong)  # type: ignore[arg-type]


@pytest.mark.slow
def test_the_default_size_is_what_affinity_and_control_group_allow(tmp_path: Path) -> None:
    with Pool() as pool:
        assert len(pool._pool) == cpus.available() <= cpu_limits.allowed()
    membership = tmp_path / "cgroup"
    membership.write_text("0::/a/b\n")
    (tmp_path / "root" / "a" / "b").mkdir(parents=True)
    root = tmp_path / "root"
    assert cpu_limits._group_quota(str(root), str(membership)) is None
    (root / "a" / "cpu.max").write_text("150000 100000\n")
    (root / "a" / "b" / "cpu.max").write_text("max 100000\n")
    assert cpu_limits._group_quota(str(root), str(membership)) == 1.5


def test_importing_the_package_loads_no_pool() -> None:
    program = "import coterie, sys; assert 'coterie._pool' not in sys.modules; coterie.Pool"
    output_of("-c", program)


SCRIPT = read_program(__file__, "map_functions_of_script.py")


def leave_a_file(directory: Path) -> None:
    (directory / str(os.getpid())).touch()


@pytest.mark.slow
def test_a_pool_that_is_closed_at_once_runs_the_initializer_of_each_worker(tmp_path: Path) -> None:
    with Pool(3, leave_a_file, (tmp_path,)) as pool:
        pool.close()
        pool.join()
    assert len(list(tmp_path.iterdir())) == 3


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_functions_of_a_script_share_its_globals_with_the_initializer(method: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    said = output_of(script, method, timeout=60).splitlines()
    assert said[0] == "[0, 3, 6, 9]"
    # Functions under the `__main__` guard do not exist in spawned workers, so they are pickled by value; the
    # functions that they call are found by name.
    assert said[1] == "[1, 4, 7, 10]"


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_program_from_standard_input_runs(method: str) -> None:
    said = output_of("-", method, input=SCRIPT, timeout=60).splitlines()
    # Spawned workers cannot import the program. Its functions come by value, and see what the initializer has set.
    assert said == ["[0, 3, 6, 9]", "[1, 4, 7, 10]"]


def test_results_are_dropped_with_their_last_reference(processes: Pool) -> None:
    for _ in range(3):
        processes.map_async(abs, range(1000))
        processes.apply_async(abs, (1,))
        next(processes.imap(abs, range(1000)))
    assert processes.map(abs, [-1]) == [1]


def test_the_pool_prints_itself(processes: Pool) -> None:
    assert repr(processes) == "<coterie.Pool state=RUN pool_size=2>"
    assert coterie.Pool is Pool


@pytest.mark.slow
@pytest.mark.parametrize(
    "items",
    [
        range(0),
        range(5, -70_000, -3),
        range(-(2**63), 2**63 - 1, 2**52),
        range(2**63 - 3, 2**63 + 3),
        range(-(2**70), -(2**70) + 4),
        tuple(range(10)),
        [0, True, 1.5, None, -(2**63), 2**63, "text", float("inf")],
        {"keys": 1, "of": 2},
    ],
)
def test_maps_take_whatever_has_a_length(items: Any) -> None:
    with Pool(2) as pool:
        texts = pool.map(repr, items)
        assert texts == [repr(item) for item in items]
        assert pool.map_async(repr, items).get() == texts


class Liar:
    """An iterable whose `len()` is wrong."""

    def __init__(self, says: int, has: int) -> None:
        self.says, self.has = says, has

    def __len__(self) -> int:
        return self.says

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.has))


@pytest.mark.slow
@pytest.mark.parametrize(("says", "has"), [(3, 5), (5, 3), (0, 2), (2, 0)])
def test_an_input_may_report_a_wrong_length(says: int, has: int) -> None:
    with Pool(2) as pool:
        assert pool.map(abs, Liar(says, has)) == list(range(has))


@pytest.mark.slow
def test_an_input_that_raises_half_way_fails_the_map_and_nothing_else() -> None:
    class Raises(Liar):
        def __iter__(self) -> Iterator[int]:
            yield from range(1000)
            raise ZeroDivisionError("half-way")

    with Pool(2) as pool:
        with pytest.raises(ZeroDivisionError, match="half-way"):
            pool.map(abs, Raises(2000, 0))
        assert pool.map(abs, [-1]) == [1]


def test_a_map_raises_the_failure_that_arrives_first() -> None:
    with Pool(1) as pool:
        with pytest.raises(ZeroDivisionError) as caught:
            pool.map(_one_over, [1, 0, 2, "text"])
        assert isinstance(caught.value.__cause__, RemoteTraceback)


@pytest.mark.slow
def test_a_map_raises_its_own_failure_and_not_that_of_an_earlier_map() -> None:
    with Pool(1) as pool:
        for text in ("first", "second"):
            with pytest.raises(ValueError, match=text):
                pool.map(int, [text])


def _one_over(x: Any) -> float:
    return 1 / x


@pytest.mark.slow
def test_many_threads_map_at_the_same_time() -> None:
    with Pool(2) as pool, ThreadPoolExecutor(4) as threads:
        results = list(threads.map(lambda start: pool.map(abs, range(-start, 0)), range(0, 40_000, 2_500)))
    assert [len(values) for values in results] == list(range(0, 40_000, 2_500))
    assert all(values == list(range(len(values), 0, -1)) for values in results)


@pytest.mark.slow
@pytest.mark.unix("signals")
def test_a_map_that_never_waits_lets_signals_and_threads_in() -> None:
    # Seconds of work. Free-threaded Python writes 8 bytes for each result before the map begins.
    count = 10**8
    ticked: list[float] = []

    def tick_and_signal(pool: Pool) -> None:
        try:
            eventually(lambda: pool.stats().done > 10, "the long map has not begun")
            for _ in range(4):
                time.sleep(0.01)
                ticked.append(time.monotonic())
        finally:
            os.kill(os.getpid(), signal.SIGUSR1)

    def hear(*_: object) -> None:
        raise InterruptedError("enough")

    before = signal.signal(signal.SIGUSR1, hear)
    try:
        with Pool(1) as pool:
            pool.map(abs, range(10))
            other = threading.Thread(target=tick_and_signal, args=(pool,))
            other.start()
            with pytest.raises(InterruptedError, match="enough"):
                pool.map(abs, range(count))
            other.join()
            assert pool.stats().done < count, "the signal was handled before the map's end"
            assert pool.map(abs, [-1]) == [1], "the pool goes on"
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert len(ticked) > 3


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_threads_that_join_together_close_each_descriptor_once(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    close = os.close

    def close_slowly(descriptor: int) -> None:
        close(descriptor)
        time.sleep(0.02)

    with Pool(1, context=multiprocessing.get_context(method)) as pool, ThreadPoolExecutor(3) as threads:
        assert pool.map(abs, [-1]) == [1]
        pool.close()
        monkeypatch.setattr(os, "close", close_slowly)
        joins = [threads.submit(pool.join) for _ in range(3)]
        assert [join.exception(TIMEOUT) for join in joins] == [None] * 3


def test_exit_can_be_called_without_arguments() -> None:
    pool = Pool(1)
    pool.__exit__()
    with pytest.raises(ValueError, match="not running"):
        pool.apply(abs, (1,))


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Pool, aio.Pool, Executor])
def test_an_unknown_setting_is_refused_without_further_errors(
    kind: Any, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(TypeError, match="worker_count"):
        kind(worker_count=2)
    gc.collect()
    assert capfd.readouterr().err == ""


def test_each_pool_interface_takes_all_settings() -> None:
    def settings(kind: type) -> dict[str, Any]:
        parameters = inspect.signature(kind).parameters.values()
        return {each.name: each.default for each in parameters if each.kind is each.KEYWORD_ONLY}

    executors = settings(Executor)
    # The standard library's names for `maxtasksperchild` and `name`.
    del executors["max_tasks_per_child"], executors["thread_name_prefix"]
    assert settings(Pool) == settings(aio.Pool) == executors


class _Things:
    """Makes objects, and knows which of them are still alive."""

    def __init__(self) -> None:
        self.alive: weakref.WeakSet[threading.Event] = weakref.WeakSet()

    def make(self, number: int = 1) -> threading.Event:
        if number == 0:
            raise ValueError(number)
        thing = threading.Event()
        self.alive.add(thing)
        return thing

    def are_gone(self) -> bool:
        gc.collect()
        return not self.alive


@pytest.mark.slow
@pytest.mark.parametrize("how", ["calls dropped early", "calls dropped late", "map dropped", "map failed"])
def test_threads_keep_no_result_that_nobody_wants(how: str) -> None:
    things = _Things()
    with Pool(1, backend="thread") as pool:
        if how == "calls dropped early":
            begin = threading.Event()
            pool.apply_async(begin.wait)
            for _ in range(50):
                pool.apply_async(things.make)
            begin.set()
        elif how == "calls dropped late":
            results = [pool.apply_async(things.make) for _ in range(50)]
            eventually(lambda: pool.stats().waiting == 0)
            del results
        elif how == "map dropped":
            pool.map_async(things.make, range(1, 50))
        else:
            with pytest.raises(ValueError, match="0"):
                pool.map(things.make, [1, 2, 3, 0, 4, 5, 6] * 50)
        eventually(lambda: pool.stats().waiting == 0)
        eventually(things.are_gone)
        assert pool.map(abs, range(-50, 0)) == list(range(50, 0, -1))


@pytest.mark.slow
def test_threads_keep_no_item_that_was_cancelled() -> None:
    things, begin = _Things(), threading.Event()
    with Executor(1, backend="thread") as executor:
        eventually(executor.submit(begin.wait).running)
        try:
            assert executor.submit(id, things.make()).cancel()
            with pytest.raises(TimeoutError):
                next(executor.map(id, (things.make() for _ in range(50)), timeout=0))
            eventually(things.are_gone)
        finally:
            begin.set()
