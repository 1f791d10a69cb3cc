"""The behavior of the standard library's pools that programs and libraries rely on, beyond the results of maps."""

from __future__ import annotations

import concurrent.futures
import copyreg
import dataclasses
import decimal
import inspect
import io
import multiprocessing.pool
import sys
import threading
import time
from pathlib import Path
from typing import Any

import pytest
from tqdm.contrib.concurrent import process_map

import coterie
from coterie import ConfigError, Executor, Pool
from coterie._pool.failures import _find_errors
from support.programs import output_of, read_program
from support.systems import start_methods
from support.waiting import TIMEOUT, eventually, wait_for_file


def run(source: str, directory: Path, *arguments: str) -> str:
    (directory / "program.py").write_text(source)
    return output_of("program.py", *arguments, cwd=directory, timeout=TIMEOUT, start_new_session=True)


@pytest.mark.slow
def test_pools_and_results_are_instances_of_multiprocessings_classes(tmp_path: Path) -> None:
    with Pool(2) as pool:
        assert isinstance(pool, multiprocessing.pool.Pool)
        assert isinstance(pool.imap(abs, []), multiprocessing.pool.IMapIterator)
        result: Any = pool.map_async(wait_for_file, [__file__] * 3 + [tmp_path / "go"] * 2, 3)
        for each in (result, pool.apply_async(abs, (1,))):
            assert isinstance(each, coterie.AsyncResult)
            assert isinstance(each, multiprocessing.pool.AsyncResult)
        eventually(lambda: result._number_left == 1)
        (tmp_path / "go").touch()
        result.wait()
        assert result._number_left == 0


def test_the_source_of_the_classes_can_be_found() -> None:
    for kind in (Pool, Executor, coterie.Future, coterie.AsyncResult, coterie.aio.Pool):
        assert inspect.getsource(kind).startswith(f"class {kind.__name__}")


def test_a_call_that_was_terminated_is_not_ready_and_times_out() -> None:
    errors: list[BaseException] = []
    with Pool(1) as pool:
        result = pool.apply_async(time.sleep, (600,), error_callback=errors.append)
        future = pool.submit(time.sleep, 600)
    with pytest.raises(multiprocessing.TimeoutError):
        result.get(TIMEOUT)
    assert (result.ready(), errors) == (False, [])
    assert isinstance(future.exception(TIMEOUT), coterie.StoppedError)


@pytest.mark.slow
def test_the_bar_of_tqdms_process_map_advances(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(concurrent.futures, "ProcessPoolExecutor", Executor)
    bar = io.StringIO()
    assert process_map(abs, range(-9, 0), max_workers=2, file=bar, mininterval=0, miniters=1)[0] == 9
    assert any(f"{count}/9" in bar.getvalue() for count in range(1, 10))


def test_threads_are_named_by_their_prefix() -> None:
    with Executor(1, backend="thread", thread_name_prefix="loader") as executor:
        assert executor.submit(lambda: threading.current_thread().name).result() == "loader_0"
    with pytest.raises(ConfigError, match="backend='thread'"):
        Executor(1, thread_name_prefix="loader")


def test_a_program_can_replace_the_standard_thread_executor(monkeypatch) -> None:
    def replacement(max_workers):
        return Executor(max_workers, backend="thread")

    monkeypatch.setattr("concurrent.futures.ThreadPoolExecutor", replacement)
    monkeypatch.setattr("concurrent.futures.thread.ThreadPoolExecutor", replacement)
    with replacement(1) as executor:
        thread = executor.submit(threading.current_thread).result()
    assert thread.name.startswith("ThreadPoolExecutor-")


def test_a_thread_keeps_its_initializers_context_and_not_the_callers() -> None:
    with (
        decimal.localcontext(prec=9),
        Pool(1, decimal.setcontext, [decimal.Context(4)], backend="thread") as pool,
    ):
        assert pool.apply(lambda: decimal.getcontext().prec) == 4
        assert pool.map(lambda _: decimal.getcontext().prec, [0]) == [4]


def test_the_memory_limit_may_have_a_unit() -> None:
    with Pool(1, memory_limit="2 MiB") as pool:
        pool.share(bytes(1 << 20))
        with pytest.raises(MemoryError):
            pool.share(bytes(3 << 20))
    with pytest.raises(ConfigError, match=r"memory_limit.*64 MiB"):
        Pool(1, memory_limit="plenty")


class UnprintableError(Exception):
    @property
    def __notes__(self) -> list[str]:  # type: ignore[override]
        raise SystemExit


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    def __reduce__(self) -> tuple[Any, ...]:
        return FrozenError, ()


def fail(kind: type[Exception]) -> None:
    raise kind


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["process", "thread"])
@pytest.mark.parametrize("kind", [UnprintableError, FrozenError])
def test_an_odd_exception_does_not_end_the_worker(
    kind: type[Exception], backend: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(copyreg.dispatch_table, kind, raising=False)  # Dask may have let tblib take over
    _find_errors.cache_clear()  # it notices only a change in the table's size
    errors: list[BaseException] = []
    with Pool(1, backend=backend) as pool:
        pool.apply_async(fail, (kind,), error_callback=errors.append).wait(TIMEOUT)
        assert ([type(error) for error in errors], pool.stats().deaths) == ([kind], 0)


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "least"), [(10, 200), (300, 1)], ids=["many maps", "threads start"])
def test_shutdown_is_safe_while_another_thread_maps(rounds: int, least: int) -> None:
    def serve(executor: Executor, maps: list[Any]) -> None:
        with pytest.raises(RuntimeError, match="after shutdown"):  # noqa: PT012 - any of the maps may be refused
            while True:
                maps.append(executor.map(abs, [1]))

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        for _ in range(rounds):
            executor, maps = Executor(8, backend="thread"), list[Any]()
            thread = threading.Thread(target=serve, args=(executor, maps))
            thread.start()
            while len(maps) < least and thread.is_alive():
                time.sleep(0)
            executor.shutdown(cancel_futures=True)
            thread.join()
    finally:
        sys.setswitchinterval(interval)


CTRL_C = read_program(__file__, "ignore_ctrl_c.py")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells which signals a task ignores")
@pytest.mark.parametrize(
    ("pool", "in_task", "call"),
    [
        ("Pool(1, ignore)", "", "pool.map(work, range(30))"),
        ("Pool(1, ignore, [lambda *_: None])", "", "list(pool.imap(work, range(30)))"),
        ("ignore() or Pool(1)", "", "pool.map(work, range(30))"),
        ("restore(0) or Pool(1)", "ignore()", "pool.map(work, range(30))"),
    ],
)
def test_workers_that_ignore_ctrl_c_finish_the_map(
    pool: str, in_task: str, call: str, tmp_path: Path
) -> None:
    assert run(CTRL_C, tmp_path, pool, in_task, call) == "30\n"


@pytest.mark.slow
def test_a_subprocess_of_a_task_writes_to_a_redirected_stdout(tmp_path: Path) -> None:
    source = """
import subprocess, sys
from coterie import Pool
sys.stdout = open("out", "w")
with Pool(1) as pool:
    pool.apply(lambda: subprocess.run(["echo", "hello"], stdout=sys.stdout))
"""
    assert (run(source, tmp_path), (tmp_path / "out").read_text()) == ("", "hello\n")


@pytest.mark.slow
def test_shared_memory_that_a_task_has_opened_outlives_the_worker(tmp_path: Path) -> None:
    source = """
from multiprocessing.shared_memory import SharedMemory
from coterie import Pool
memory = SharedMemory(create=True, size=8)
def tracker():
    from multiprocessing import resource_tracker
    return resource_tracker._resource_tracker._fd  # private; None if the worker would start a tracker of its own
with Pool(1) as pool:
    print(pool.apply(tracker) == tracker())
memory.unlink()
"""
    assert run(source, tmp_path) == "True\n"


@pytest.mark.slow
@pytest.mark.parametrize("method", start_methods("fork", "spawn"))
def test_a_worker_that_configures_logging_writes_its_own_file(method: str, tmp_path: Path) -> None:
    source = f"""
import functools, logging, multiprocessing
from coterie import Pool
if __name__ == "__main__":
    begin = functools.partial(logging.basicConfig, filename="worker.log", level="INFO")
    with Pool(1, begin, context=multiprocessing.get_context("{method}")) as pool:
        logging.basicConfig(filename="program.log", level="INFO")
        pool.apply(logging.info, ("hello",))
"""
    run(source, tmp_path)
    assert [(tmp_path / name).read_text() for name in ("worker.log", "program.log")] == [
        "INFO:root:hello\n",
        "",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("call", ["pool.map(work, range(30))", "list(pool.imap(work, range(30)))"])
def test_threads_finish_the_map_after_ctrl_c(call: str, tmp_path: Path) -> None:
    source = read_program(__file__, "interrupt_map_of_threads.py")
    assert run(source, tmp_path, call) == "30\n"


def test_apply_calls_the_apply_async_of_a_subclass() -> None:
    class Negating(Pool):
        def apply_async(self, func, args=(), kwds=None):
            return super().apply_async(func, [-each for each in args], kwds)

    with Negating(1, backend="thread") as pool:
        assert pool.apply(str, (1,)) == "-1"
