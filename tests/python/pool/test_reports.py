"""The reports of a running pool: outcomes, progress, statistics, and its workers' logs and output."""

from __future__ import annotations

import gc
import inspect
import logging
import multiprocessing
import os
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from multiprocessing.pool import MaybeEncodingError  # type: ignore[attr-defined]
from typing import Any

import pytest
from programs import read_program, run_python
from systems import skip_on_windows, start_methods
from waiting import eventually

from coterie import Executor, Outcome, Pool, StoppedError, WorkerDiedError, aio
from coterie._pool import forks, stats

BACKENDS: list[Any] = ["process", "thread"]


@pytest.fixture(params=BACKENDS)
def pool(request: pytest.FixtureRequest) -> Iterator[Pool]:
    with Pool(2, backend=request.param) as pool:
        yield pool


@pytest.mark.slow
def test_each_item_has_an_outcome(pool: Pool) -> None:
    outcomes = list(pool.imap(lambda x: 6 // x, [3, 0, 1], outcomes=True))
    assert [outcome.index for outcome in outcomes] == [0, 1, 2]
    assert [outcome.ok for outcome in outcomes] == [True, False, True]
    assert [outcome.value for outcome in outcomes] == [2, None, 6]
    assert isinstance(outcomes[1].error, ZeroDivisionError)
    assert outcomes[2].get() == 6
    with pytest.raises(ZeroDivisionError):
        outcomes[1].get()
    with pytest.raises(AttributeError):
        outcomes[0].value = 3  # type: ignore[misc]


@pytest.mark.slow
def test_unordered_outcomes_carry_their_indices(pool: Pool) -> None:
    outcomes = list(pool.imap_unordered(lambda x: x * x, range(2000), outcomes=True))
    assert sorted(outcome.index for outcome in outcomes) == list(range(2000))
    assert all(outcome.value == outcome.index**2 for outcome in outcomes)


@pytest.mark.slow
def test_a_returned_exception_is_not_an_error(pool: Pool) -> None:
    (outcome,) = pool.imap(lambda _: ValueError("told"), [0], outcomes=True)
    assert outcome.ok
    assert isinstance(outcome.value, ValueError)


@pytest.mark.slow
def test_a_dead_worker_is_the_outcome_of_its_item() -> None:
    with Pool(2) as pool:
        outcomes = list(pool.imap(lambda x: os._exit(1) if x == 5 else x, range(10), outcomes=True))
    assert [outcome.index for outcome in outcomes if not outcome.ok] == [5]
    assert isinstance(outcomes[5].error, WorkerDiedError)
    assert outcomes[9] == Outcome(9, 9)


def test_an_input_that_fails_fails_the_iteration_and_no_item(pool: Pool) -> None:
    def numbers() -> Iterator[int]:
        yield 1
        raise LookupError("no more")

    results = pool.imap(lambda x: x, numbers(), outcomes=True)
    assert next(results) == Outcome(0, 1)
    with pytest.raises(LookupError):
        next(results)


def test_a_lazy_map_that_was_terminated_does_not_look_finished() -> None:
    pool = Pool(2)
    results = pool.imap(time.sleep, [60] * 2)
    pool.terminate()
    with pytest.raises(StoppedError):
        next(results)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_progress_callback_follows_a_map(backend: Any) -> None:
    heard: list[tuple[int, int | None]] = []
    with Pool(2, backend=backend, progress=lambda *counts: heard.append(counts)) as pool:
        pool.map(time.sleep, [0.02] * 20)
        assert heard[-1] == (20, 20)
        assert heard == sorted(set(heard))
        heard.clear()
        list(pool.imap(abs, range(100)))
        assert heard[-1] == (100, 100)
        heard.clear()
        list(pool.imap_unordered(abs, (x for x in range(100))))
        assert heard[-1] == (100, None)
        heard.clear()
        pool.starmap_async(pow, [(2, 3)] * 7).get(60)
        assert heard[-1] == (7, 7)
        assert pool.apply(abs, (-1,)) == 1


def test_a_progress_callback_follows_the_map_of_an_executor() -> None:
    heard: list[tuple[int, int | None]] = []
    with Executor(2, backend="thread", progress=lambda *counts: heard.append(counts)) as executor:
        assert list(executor.map(abs, range(100))) == list(range(100))
    assert heard[-1] == (100, 100)


def test_progress_is_a_plain_line_without_tqdm(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "tqdm.auto", None)
    with Pool(2, progress=True, name="squares") as pool:
        assert pool.map(abs, range(1000)) == list(range(1000))
    assert capsys.readouterr().err.startswith("squares: 1,000/1,000 in ")


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_progress_is_drawn_with_tqdm(backend: Any, capsys: pytest.CaptureFixture[str]) -> None:
    before = threading.enumerate()
    with Pool(2, backend=backend, progress=True, name="squares") as pool:
        assert pool.map(abs, range(300)) == list(range(300))
        drawn = capsys.readouterr().err
        assert "squares: 100%" in drawn
        assert "| 300/300 [" in drawn
        assert list(pool.imap(abs, range(200))) == list(range(200))
        assert "| 200/200 [" in capsys.readouterr().err
        assert len(list(pool.imap_unordered(abs, iter(range(100))))) == 100
        assert "squares: 100it [" in capsys.readouterr().err, "nobody knows of how many"
        with pytest.raises(ZeroDivisionError):
            pool.map(lambda x: 1 // x, [0, 1])
        drawn = capsys.readouterr().err
        assert drawn.endswith("\n"), "the bar is closed"
        assert pool.apply(abs, (-1,)) == 1
        assert capsys.readouterr().err == ""
    eventually(  # a worker thread may need a moment to end
        lambda: set(threading.enumerate()) <= set(before),
        "a thread of tqdm's would keep the next pool from forking",
    )


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_stats_count_finished_items(backend: Any) -> None:
    with Pool(2, backend=backend, name="counted") as pool:
        pool.map(time.sleep, [0.05] * 10)
        pool.map(abs, range(990))
        report = pool.stats()
        assert (report.done, report.waiting, report.started, report.deaths) == (1000, 0, 2, 0)
        assert len(report.workers) == 2
        assert 0.3 < report.user_code < 2 * report.age, "ten sleeps of 50 ms, whatever else"
        assert 0 < report.busy <= 1
        assert all(0 <= worker.busy <= 1 for worker in report.workers)
        assert report.bytes_to_workers >= 1000 * 16
        assert report.bytes_from_workers >= 1000 * 8
        assert report.pickling > 0
        assert report.transport > 0
        assert repr(report).startswith("<counted: 1,000 items done, 0 waiting\n")
        assert "<caption>counted</caption>" in report._repr_html_()


@pytest.mark.slow
def test_stats_count_running_and_waiting_items() -> None:
    with Pool(1) as pool:
        pool.map_async(time.sleep, [120] * 5)
        eventually(lambda: pool.stats().user_code >= 0.2)
        assert (pool.stats().done, pool.stats().waiting) == (0, 5)


def test_stats_count_dead_workers_and_their_finished_items() -> None:
    with Pool(1) as pool:
        pool.map(time.sleep, [0.1])
        with pytest.raises(WorkerDiedError):
            pool.apply(os._exit, (1,))
        pool.map(abs, range(10))
        report = pool.stats()
        assert (report.done, report.started, report.deaths) == (12, 2, 1)
        assert report.user_code > 0.09
    assert "none" in repr(stats.read(_nothing(), "idle"))


def _nothing() -> dict[str, Any]:
    return {
        "seconds": 1.0,
        "done": 0,
        "waiting": 0,
        "started": 0,
        "deaths": 0,
        "traffic": [0, 0],
        "memory": [0, 0],
        "spent": [0, 0, 0],
        "pumping": 0,
        "workers": [],
        "encoding": 0,
        "decoding": 0,
    }


def _logs(x: int) -> int:
    logging.getLogger("work.shop").info("item %d", x)
    logging.getLogger("work.shop").debug("too much detail")
    return x


def _lower_level() -> None:
    logging.getLogger("work").setLevel(logging.INFO)


@pytest.fixture
def unforked(monkeypatch: pytest.MonkeyPatch) -> None:
    """With such threads, workers come from a new interpreter."""
    skip_on_windows("fork")
    monkeypatch.setattr("coterie._pool.starters.choice.IS_FORK_SAFE", True)  # or macOS would spawn them
    monkeypatch.setattr(forks, "obstacle", lambda: "native threads")
    monkeypatch.setattr(forks, "warn", lambda _: None)


@pytest.mark.slow
@pytest.mark.usefixtures("unforked")
@pytest.mark.parametrize("method", start_methods("spawn", "forkserver", "fresh"))
def test_records_of_workers_without_handlers_are_handled_here(
    method: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, logger="work")
    context = None if method == "fresh" else multiprocessing.get_context(method)
    # A worker that was started instead of a fork has this process's log levels.
    with Pool(2, context and _lower_level, context=context) as pool:
        pool.map(_logs, range(20))
    assert sorted(record.getMessage() for record in caplog.records) == sorted(f"item {x}" for x in range(20))
    assert all(record.process != os.getpid() for record in caplog.records)
    assert {record.name for record in caplog.records} == {"work.shop"}


@pytest.mark.slow
@pytest.mark.usefixtures("unforked")
def test_an_exception_that_is_logged_keeps_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    def fails() -> None:
        try:
            {}["no such place"]
        except KeyError:
            logging.exception("caught", extra={"hook": lambda: None})  # noqa: LOG015 - as users do

    with Pool(1) as pool:
        pool.apply(fails)
        eventually(lambda: caplog.records)
    assert "KeyError: 'no such place'" in (caplog.records[0].exc_text or "")
    assert caplog.records[0].getMessage() == "caught"


@pytest.mark.usefixtures("unforked")
def test_records_logged_before_the_pool_ends_are_delivered(caplog: pytest.LogCaptureFixture) -> None:
    with Pool(1) as pool:
        pool.apply(logging.warning, ("the last words",))
        pool.close()
        pool.join()
    assert caplog.messages == ["the last words"]


PROGRAM = read_program(__file__, "print_and_log_in_worker.py")


@pytest.mark.slow
@pytest.mark.parametrize("logs", [True, False])
def test_output_of_workers_is_line_buffered(logs: bool) -> None:
    done = run_python("-c", PROGRAM, str(logs), timeout=60)
    assert done.returncode == 0, done.stderr
    assert done.stdout == "printed 0\nprinted 1\n"
    assert {f"complained {x}" for x in range(2)} <= set(done.stderr.splitlines())
    assert sum("logged" in line for line in done.stderr.splitlines()) == 2, "once, whoever handles it"


@pytest.mark.slow
def test_a_notebook_shows_what_workers_print() -> None:
    from nbclient import NotebookClient  # noqa: PLC0415 - slow, and only here
    from nbformat.v4 import new_code_cell, new_notebook  # noqa: PLC0415

    cells = [
        new_code_cell("import coterie, time\ndef speak(x):\n    print('printed', x)\n    return x\n"),
        new_code_cell("with coterie.Pool(1) as pool:\n    pool.map(speak, range(3))"),
    ]
    notebook = new_notebook(cells=cells)
    NotebookClient(notebook, timeout=100, kernel_name="python3").execute()
    text = "".join(output.text for cell in notebook.cells for output in cell.outputs)
    assert text == "printed 0\nprinted 1\nprinted 2\n"


@pytest.mark.slow
@pytest.mark.usefixtures("unforked")
def test_a_record_of_any_size_is_delivered(caplog: pytest.LogCaptureFixture) -> None:
    def speak(size: int) -> None:
        logging.getLogger("long").warning("a" * size, extra={"more": "b" * size})

    sizes = [1, 1 << 17, 1 << 21]
    with Pool(2) as pool:
        pool.map(speak, sizes)
        pool.close()
        pool.join()
    heard = sorted((len(record.getMessage()), len(vars(record)["more"])) for record in caplog.records)
    assert heard == [(size, size) for size in sizes]


class Unspeakable:
    def __reduce__(self) -> Any:
        raise ValueError("it cannot be pickled")

    def __repr__(self) -> str:
        raise ValueError("nor printed")


def test_a_result_that_can_neither_be_pickled_nor_printed_says_so() -> None:
    message = r"Unspeakable whose repr raises .* pickled"
    with Pool(1) as pool, pytest.raises(MaybeEncodingError, match=message):
        pool.map(lambda _: Unspeakable(), [1])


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
