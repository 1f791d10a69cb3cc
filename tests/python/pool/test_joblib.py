"""scikit-learn, and joblib alone, on the pool."""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import joblib
import numpy as np
import pytest
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV, cross_val_score

import coterie
import coterie.joblib
from coterie._pool.shared_copies import SharedCopies
from support.programs import output_of, run_python
from support.waiting import eventually, state_of

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the pool's tests of processes run on Linux")


@pytest.fixture(autouse=True)
def on_the_pool() -> Iterator[None]:
    coterie.joblib.register()
    with joblib.parallel_config(backend="coterie", n_jobs=2):
        yield


@pytest.mark.slow
def test_scikit_learn_gives_the_same_results_as_without_a_pool() -> None:
    samples, labels = make_classification(400, 10, random_state=0)

    def learn() -> list[Any]:
        search = GridSearchCV(LogisticRegression(), {"tol": [1, 0.1, 1e-4]}).fit(samples, labels)
        forest = RandomForestClassifier(20, random_state=0).fit(samples, labels)
        scores = cross_val_score(LogisticRegression(), samples, labels, cv=4)
        return [search.best_params_, search.best_score_, forest.score(samples, labels), scores.tolist()]

    together = learn()
    with joblib.parallel_config(backend="sequential"):
        assert learn() == together


@pytest.mark.slow
def test_workers_are_separate_processes_and_are_reused() -> None:
    def workers() -> set[int]:
        return set(joblib.Parallel()(joblib.delayed(os.getpid)() for _ in range(20)))

    first = workers()
    assert os.getpid() not in first
    assert first & workers()


@pytest.mark.slow
def test_parallel_calls_can_be_nested() -> None:
    def inner(number: int) -> int:
        return sum(joblib.Parallel(n_jobs=2)(joblib.delayed(pow)(number, power) for power in range(3)))

    assert joblib.Parallel()(joblib.delayed(inner)(number) for number in range(4)) == [1, 3, 7, 13]


@pytest.mark.slow
def test_large_arrays_arrive_whole() -> None:
    array = np.arange(2_000_000.0)
    assert joblib.Parallel()(joblib.delayed(np.sum)(array) for _ in range(3)) == [array.sum()] * 3


LAYOUTS = {
    "contiguous": lambda array: array,
    "by columns": np.asfortranarray,
    "some columns": lambda array: array[:, :-1],
    "reversed": lambda array: array[::-2],
    "time spans": lambda array: array.view("m8[s]"),
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_calls_that_use_the_same_array_share_one_copy(layout: str, monkeypatch: pytest.MonkeyPatch) -> None:
    copied, original = [], SharedCopies._place

    def count(copies: SharedCopies, view: memoryview) -> memoryview | None:
        copied.append(view.nbytes)
        return original(copies, view)

    def sum_and_spoil(array: Any) -> Any:
        total = array.sum(axis=1)[1]
        array[:] = array[0]
        return total

    monkeypatch.setattr(SharedCopies, "_place", count)
    array = LAYOUTS[layout](np.arange(1 << 20).reshape(1024, 1024))
    for _ in range(2):
        # Tasks that joblib sends together share the array, as in a chunk of a pool's map.
        parallel = joblib.Parallel(batch_size=1)
        assert parallel(joblib.delayed(sum_and_spoil)(array) for _ in range(20)) == [array[1].sum()] * 20
        array += array[1, 1]
    assert copied == [array.nbytes] * 2


class Counted:
    """Counts how often it is pickled. Its pickle says `__main__`, like those of scikit-learn's calls."""

    pickled = 0

    def __reduce__(self) -> Any:
        Counted.pickled += 1
        return str, ("__main__",)


@pytest.mark.slow
def test_a_call_is_pickled_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Counted, "pickled", 0)
    calls = (joblib.delayed(str)(each) for each in [Counted(), Counted(), Counted()])
    assert joblib.Parallel()(calls) == ["__main__"] * 3
    assert Counted.pickled == 3


@pytest.mark.slow
def test_workers_write_into_a_mapped_file(tmp_path: Path) -> None:
    squares = np.memmap(tmp_path / "squares", dtype=np.int64, shape=10, mode="w+")

    def write(index: int) -> None:
        squares[index] = index**2

    joblib.Parallel()(joblib.delayed(write)(index) for index in range(10))
    assert squares.tolist() == [index**2 for index in range(10)]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("mode", ["r", "r+", "c"])
def test_views_and_copies_of_a_mapped_file_arrive_intact(order: str, mode: str, tmp_path: Path) -> None:
    np.save(tmp_path / "a.npy", np.arange(300_000.0).reshape(600, 500).copy(order))
    mapped = np.load(tmp_path / "a.npy", mmap_mode=mode)
    if mode != "r":
        mapped[1] = -1
    views = [mapped, mapped.T, mapped[::-1], mapped[3:, ::-2], mapped[5], mapped[:, 7], mapped.copy()]
    arrived = joblib.Parallel(batch_size=1)(joblib.delayed(np.array)(view) for view in views)
    for view, copy in zip(views, arrived, strict=True):
        np.testing.assert_array_equal(copy, view)


@pytest.mark.slow
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_mapped_file_that_was_deleted_or_replaced_arrives_as_it_is_here(is_replaced, tmp_path):
    if is_replaced and sys.platform != "linux":
        pytest.skip("only Linux tells which file is mapped")
    np.save(tmp_path / "a.npy", np.arange(4))
    mapped = np.load(tmp_path / "a.npy", mmap_mode="r")
    (tmp_path / "a.npy").unlink()
    if is_replaced:
        np.save(tmp_path / "a.npy", np.zeros(4, int))
    assert joblib.Parallel()(joblib.delayed(np.sum)(view) for view in (mapped, mapped[2:])) == [6, 5]


@pytest.mark.slow
@pytest.mark.unix("open files")
def test_a_mapped_file_that_is_renamed_between_calls_arrives_as_it_is_here(tmp_path):
    np.save(tmp_path / "a.npy", np.arange(4))
    mapped = np.load(tmp_path / "a.npy", mmap_mode="r")
    with joblib.Parallel() as parallel:
        assert parallel([joblib.delayed(np.sum)(mapped)]) == [6]
        (tmp_path / "a.npy").rename(tmp_path / "b.npy")
        np.save(tmp_path / "a.npy", np.zeros(4, int))
        assert parallel([joblib.delayed(np.sum)(mapped)]) == [6]


@pytest.mark.slow
def test_arrays_are_mapped_from_files_when_joblib_is_told_so(tmp_path: Path) -> None:
    with joblib.Parallel(max_nbytes=100, temp_folder=str(tmp_path)) as parallel:
        arrays = [np.zeros(10), np.zeros(100)]
        kinds = parallel(joblib.delayed(lambda array: type(array).__name__)(array) for array in arrays)
        assert kinds == ["ndarray", "memmap"]
        assert list(tmp_path.iterdir())
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_errors_come_back_and_the_next_call_works() -> None:
    def fail(number: int) -> int:
        return 1 // (number - 2)

    with pytest.raises(ZeroDivisionError):
        joblib.Parallel()(joblib.delayed(fail)(number) for number in range(5))
    assert joblib.Parallel()(joblib.delayed(abs)(number) for number in (-1, 1)) == [1, 1]


@pytest.mark.slow
def test_a_program_ends_with_workers_that_wait() -> None:
    program = """
import joblib, coterie
coterie.joblib.register(make_default=True)
if __name__ == "__main__":
    print(joblib.Parallel(n_jobs=2)(joblib.delayed(abs)(number) for number in (-1, 1)))
"""
    ended = run_python("-c", program, timeout=60)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "[1, 1]\n", "")


@pytest.mark.slow
def test_similar_arrays_from_a_generator_are_told_apart():
    def mask(ones):
        array = np.zeros(1 << 19)
        array[1 : 1 + ones] = 1
        return array

    assert joblib.Parallel()(joblib.delayed(np.sum)(mask(ones)) for ones in range(40)) == list(range(40))


@pytest.mark.slow
def test_an_array_may_change_between_the_calls_of_one_parallel():
    array = np.zeros(1 << 19)
    with joblib.Parallel() as parallel:
        for step in range(1, 4):
            array[step] = 1
            assert parallel(joblib.delayed(np.sum)(array) for _ in range(2)) == [step, step]


def call(function, *arguments, **settings):
    """Return the result of one call in a worker."""
    return joblib.Parallel(**settings)([joblib.delayed(function)(*arguments)])[0]


@pytest.mark.slow
def test_workers_hold_none_of_the_programs_files_sockets_or_state(tmp_path, monkeypatch):
    def look():
        links = {os.path.realpath(path).rpartition("/")[2] for path in Path("/proc/self/fd").iterdir()}
        return links, hasattr(os, "setting")

    monkeypatch.setattr(os, "setting", True, raising=False)
    with (tmp_path / "held").open("w"), socket.create_server(("127.0.0.1", 0)) as server:
        links, has_setting = call(look, n_jobs=3)
        assert not links & {"held", f"socket:[{os.fstat(server.fileno()).st_ino}]"}
    assert not has_setting


@pytest.mark.slow
@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_each_worker_imports_the_initializers_module_but_not_the_script(platform, tmp_path):
    (tmp_path / "shop.py").write_text("import os\nopener = os.getpid()\ndef begin(): pass\n")
    (tmp_path / "program.py").write_text(f"""
import multiprocessing, os, sys, joblib, shop
sys.platform = {platform!r}
import coterie.joblib
multiprocessing.set_start_method("spawn")
coterie.joblib.register()
print("imported")
with joblib.parallel_config("coterie", n_jobs=2, initializer=shop.begin, settings=[]):
    print(*joblib.Parallel()(joblib.delayed(lambda: shop.opener == os.getpid())() for _ in range(2)))
""")
    # The variable keeps the pool from asking macOS's linker for the loaded libraries.
    assert output_of(tmp_path / "program.py", env={"OMP_NUM_THREADS": "1"}) == "imported\nTrue True\n"


@pytest.mark.slow
def test_shared_memory_that_a_task_has_opened_outlives_its_worker():
    program = """
import joblib, coterie.joblib
from multiprocessing.shared_memory import SharedMemory
coterie.joblib.register(make_default=True)
joblib.Parallel(2)([joblib.delayed(abs)(1)])
memory = SharedMemory(create=True, size=1)
for size in (2, 3):
    joblib.Parallel(size)([joblib.delayed(lambda name: SharedMemory(name).close())(memory.name)])
memory.close()
memory.unlink()
"""
    done = run_python("-c", program)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_idle_workers_exit_and_start_again_when_needed():
    with joblib.parallel_config("coterie", n_jobs=2, idle_worker_timeout=0.1), joblib.Parallel() as parallel:
        for _ in range(2):
            # The call outlasts the timeout, which must count only idle time.
            [worker] = parallel([joblib.delayed(lambda: threading.Event().wait(0.3) or os.getpid())()])
            eventually(lambda pid=worker: not state_of(pid))


def test_a_wrong_idle_timeout_is_refused():
    with joblib.parallel_config("coterie", n_jobs=2, idle_worker_timeout="soon"):  # noqa: SIM117 - two steps
        with pytest.raises(coterie.ConfigError, match="idle_worker_timeout"):
            call(abs, 1)


@pytest.mark.slow
def test_calls_that_overlap_all_reuse_their_workers():
    def templates():
        with joblib.Parallel(2, "coterie") as first, joblib.Parallel(2, "coterie") as second:
            return {parallel([joblib.delayed(os.getppid)()])[0] for parallel in (first, second)}

    assert templates() == templates()


@pytest.mark.slow
def test_a_call_with_other_settings_lets_an_unfinished_generator_finish(tmp_path):
    def wait():
        while not (tmp_path / "go").exists():
            threading.Event().wait(0.01)
        return "done"

    unfinished = joblib.Parallel(return_as="generator")([joblib.delayed(wait)()])
    call((tmp_path / "go").touch, n_jobs=3)
    assert list(unfinished) == ["done"]


@pytest.mark.slow
def test_tasks_return_and_raise_whatever_cloudpickle_can_pickle(tmp_path):
    (tmp_path / "factory.py").write_text("""
def make(factor):
    class Scaler:
        def scale(self, x): return x * factor
    return lambda x: x + factor, Scaler()
def fail():
    class Refused(Exception): pass
    raise Refused("no")
""")
    program = """
import joblib, coterie.joblib, factory
coterie.joblib.register(make_default=True)
[(add, scaler)] = joblib.Parallel(2)([joblib.delayed(factory.make)(3)])
try:
    joblib.Parallel(2)([joblib.delayed(factory.fail)()])
except Exception as error:
    print(add(1), scaler.scale(2), repr(error))
"""
    assert output_of("-c", program, cwd=tmp_path) == "4 6 Refused('no')\n"


@pytest.mark.slow
def test_a_dead_worker_raises_the_error_that_lokys_is_derived_from():
    with pytest.raises(BrokenProcessPool) as raised:
        joblib.Parallel()([joblib.delayed(os._exit)(1)])
    assert isinstance(raised.value, coterie.WorkerDiedError)
