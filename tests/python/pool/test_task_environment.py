"""The environment of a task: random numbers, context variables, and the threads of numeric libraries."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import random
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from threadpoolctl import threadpool_info

from coterie import ConfigError, Executor, Pool, aio
from coterie._pool import cpus
from coterie._pool.pool import BagPool
from support.programs import output_of, run_python
from support.systems import start_methods

METHODS = start_methods("fork", "spawn", "forkserver")


def draw(_: int) -> tuple[float, float]:
    return random.random(), float(np.random.random())  # noqa: NPY002 - the test is about the global generator


def draws(workers: int, seed: int | None, method: str | None = None) -> list[list[Any]]:
    context = multiprocessing.get_context(method) if method else None
    with Pool(workers, seed=seed, context=context) as pool:
        return [
            pool.map(draw, range(20)),
            list(pool.imap(draw, range(20))),
            pool.starmap(lambda *_: draw(0), [(1, 2)] * 5),
            [pool.apply(draw, (0,)) for _ in range(3)],
            [pool.apply_async(lambda a, b: draw(a + b), (1,), {"b": 2}).get(60)],
        ]


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_seed_gives_the_same_numbers_on_any_worker(method: str) -> None:
    first = draws(1, 7)
    assert draws(3, 7, method) == first
    assert draws(2, 8) != first
    every = [pair for part in first for pair in part]
    assert len(set(every)) == len(every), "each item of each call has numbers of its own"


@pytest.mark.slow
def test_a_seed_survives_the_deaths_of_workers(tmp_path: Path) -> None:
    def dies_once(x: int) -> float:
        number = random.random()
        mark = tmp_path / str(x)
        if x % 5 == 2 and not mark.exists():
            mark.touch()
            os._exit(1)
        return number

    with Pool(2, seed=3) as calm:
        expected = calm.map(lambda _: random.random(), range(20))
    with Pool(2, seed=3, retries=1) as pool:
        assert pool.map(dies_once, range(20)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Pool, BagPool])
def test_without_a_seed_workers_draw_different_numbers(kind: type[Pool]) -> None:
    np.random.set_bit_generator(np.random.MT19937())  # as after the import
    if kind is BagPool:
        np.random.seed(5)  # noqa: NPY002 - the workers of joblib and of bags must not all continue from this seed
    random.seed(5)
    with kind(4) as pool:
        every = pool.map(lambda x: (draw(x), os.getpid()), range(400), 1)
    first: dict[int, Any] = {}
    for pair, pid in every:
        first.setdefault(pid, pair)
    assert len({pair for pair, _ in every}) == 400
    assert len(set(first.values())) == len(first)


def test_a_seed_is_refused_where_it_could_not_hold() -> None:
    with pytest.raises(ConfigError, match="threads share"):
        Pool(1, backend="thread", seed=1)


def blas_threads(_: int) -> set[int]:
    return {library["num_threads"] for library in threadpool_info() if library["user_api"] == "blas"}


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.unix("tools")
def test_numeric_libraries_share_the_cpus_among_the_workers(
    method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.endswith(("_NUM_THREADS", "_MAXIMUM_THREADS"))]:
        monkeypatch.delenv(name)
    before = blas_threads(0)
    if not before and sys.platform == "darwin":
        pytest.skip("NumPy uses Accelerate, whose threads threadpoolctl cannot count")
    assert before
    cpu_count = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count()
    context = multiprocessing.get_context(method)
    with Pool(2, context=context) as pool:
        assert pool.apply(os.getenv, ("OMP_NUM_THREADS",)) is not None
        assert pool.apply(blas_threads, (0,)) == {max(1, cpu_count // 2)}
    with Pool(2, context=context, blas_threads=3) as pool:
        assert pool.apply(os.getenv, ("OMP_NUM_THREADS",)) == "3"
    with Pool(2, context=context, blas_threads=0) as pool:
        assert pool.apply(os.getenv, ("OMP_NUM_THREADS",)) is None
        assert pool.apply(blas_threads, (0,)) == before
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")
    with Pool(2, context=context) as pool:
        assert pool.apply(os.getenv, ("OMP_NUM_THREADS",)) is None, "who has set one has decided"
    assert blas_threads(0) == before, "this process is left alone"
    with pytest.raises(ConfigError, match="blas_threads"):
        Pool(1, blas_threads=-1)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.unix("fork")
def test_the_limit_of_openblas_starts_no_threads_in_forked_workers() -> None:
    # Once an earlier test has used scipy.fft, its threads start again in each fork.
    with multiprocessing.get_context("fork").Pool(1) as plain:
        inherited = len(plain.apply(os.listdir, ("/proc/self/task",)))
    with Pool(1, context=multiprocessing.get_context("fork"), blas_threads=1) as pool:
        # One more thread follows the pool's process.
        assert len(pool.apply(os.listdir, ("/proc/self/task",))) == inherited + 1
        assert pool.apply(blas_threads, (0,)) == {1}


@pytest.mark.slow
def test_starting_a_pool_imports_no_module_that_it_does_not_need() -> None:
    program = """
import multiprocessing.pool, sys
# On Python 3.14, the pool's base class loads it through `traceback`. Another import would bring it back.
sys.modules.pop("dataclasses", None)
import coterie
with coterie.Pool(2) as pool:
    assert pool.map(abs, [-1, -2]) == [1, 2]
slow = {"cloudpickle", "multiprocessing.spawn", "dataclasses", "hashlib", "numpy", "asyncio"}
unused = {"coterie._pool.backends.core", "coterie._pool.whole_chunks", "coterie._serialization.imported"}
print(sorted((slow | unused) & set(sys.modules)))
"""
    output = output_of("-c", program)
    assert output == "[]\n"


PROGRAMS = {
    "a lock of tqdm's, whose monitor is a thread": """
from tqdm import tqdm
from coterie import Pool
if __name__ == "__main__":
    list(tqdm(range(2), disable=None))
    with Pool(1, tqdm.set_lock, (tqdm.get_lock(),)) as pool:
        print(pool.map(abs, [-1]))
""",
    "a lock of threads, while another thread runs": """
import threading, time
from coterie import Pool
if __name__ == "__main__":
    threading.Thread(target=time.sleep, args=(5,), daemon=True).start()
    with Pool(1, threading.RLock().acquire) as pool:
        print(pool.map(abs, [-1]))
""",
    "threads of OpenMP, which a plain fork does not survive": """
from sklearn.cluster import KMeans
from coterie import Pool
def fit(seed):
    return [KMeans(2, n_init=1, random_state=0).fit([[i % 7, i % 5] for i in range(5000)]).n_clusters - 1]
if __name__ == "__main__":
    fit(0)
    with Pool(1) as pool:
        print(pool.apply_async(fit, (1,)).get(60))
""",
    "what only a fork can take over, while faulthandler waits to show tracebacks": """
import faulthandler, threading
from coterie import Pool
if __name__ == "__main__":
    faulthandler.dump_traceback_later(60)
    with Pool(1, threading.Lock().acquire) as pool:
        print(pool.map(abs, [-1]))
""",
    "a directory with a __main__.py, and workers that begin anew": """
import multiprocessing
from coterie import Pool
def one(x):
    return x
if __name__ == "__main__":
    with Pool(1, context=multiprocessing.get_context("spawn")) as pool:
        print(pool.map(one, [1]))
""",
}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="the pool's tests of processes run on Linux")
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS.keys())
def test_programs_work_as_with_multiprocessing(program: str, tmp_path: Path) -> None:
    (tmp_path / "__main__.py").write_text(program)
    done = run_python(tmp_path)
    assert (done.returncode, done.stdout) == (0, "[1]\n"), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variable", "flags", "expected"),
    [("7", [], "7"), ("7", ["-X", "cpu_count=5"], "5"), ("7", ["-E"], None), ("default", [], None)],
)
def test_python_may_be_told_how_many_cpus_there_are(
    variable: str, flags: list[str], expected: str | None
) -> None:
    program = "import os; from coterie._pool import cpus; print(cpus.available())"
    output = output_of(*flags, "-c", program, env={"PYTHON_CPU_COUNT": variable}, timeout=60)
    assert output.strip() == (expected or str(cpus.available()))


def test_dask_computes_on_a_pool() -> None:
    dask = pytest.importorskip("dask")
    with Pool(2) as pool:
        tasks = [dask.delayed(pow)(number, 2) for number in range(5)]
        for scheduler in ("threads", "processes"):
            assert dask.compute(*tasks, pool=pool, scheduler=scheduler) == (0, 1, 4, 9, 16)
        with pytest.raises(ZeroDivisionError):
            pool.submit(divmod, 1, 0).result(60)


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_an_explicit_fork_is_obeyed_whatever_threads_there_are() -> None:
    program = """
import coterie, multiprocessing, string, threading
coterie.Pool
if {first}:
    multiprocessing.Lock()
multiprocessing.set_start_method("fork", force=True)
string.LEVEL = "set at run time"
threading.Thread(target=threading.Event().wait, daemon=True).start()
with coterie.Pool(1) as pool:
    print(pool.map(lambda _: getattr(string, "LEVEL", None), [1]))
"""
    for first in (False, True):
        output = output_of("-W", "ignore", "-c", program.format(first=first), timeout=60)
        assert output == "['set at run time']\n"


@pytest.mark.slow
def test_each_pool_interface_limits_numeric_libraries() -> None:
    async def asynchronously() -> str | None:
        async with aio.Pool(2, blas_threads=3) as pool:
            return await pool.apply(os.getenv, ("OMP_NUM_THREADS",))

    assert asyncio.run(asynchronously()) == "3"
    with Executor(2, blas_threads=3) as executor:
        assert executor.submit(os.getenv, "OMP_NUM_THREADS").result(60) == "3"


def test_gevents_patch_is_refused_with_an_alternative(monkeypatch: pytest.MonkeyPatch) -> None:
    patch = SimpleNamespace(is_module_patched=lambda name: name == "socket")
    monkeypatch.setitem(sys.modules, "gevent.monkey", patch)  # type: ignore[arg-type]
    for make in Pool, Executor:
        with pytest.raises(ConfigError, match="ProcessPoolExecutor"):
            make(1)
