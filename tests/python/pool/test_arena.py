"""Large buffers travel in shared memory: they are writable, never reused too early, and never leaked."""

import gc
import multiprocessing
import os
import pickle
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from coterie import ConfigError, Pool, WorkerDiedError
from support.programs import read_program, run_python
from support.systems import start_methods
from support.waiting import eventually

KIB, MIB = 1 << 10, 1 << 20
kept: list[Any] = []


def keep(array: Any) -> bool:
    """Keep the argument, and say whether it and all arguments kept before have their right content."""
    kept.append(array)
    return all(bool((one == number).all()) for number, one in enumerate(kept))


def keep_and_die(array: Any) -> None:
    kept.append(array)
    os._exit(1)


def add_one(array: Any) -> Any:
    array += 1
    return array


def filled(number: int) -> Any:
    return np.full(MIB // 8, number)


def spoil_and_die(item: tuple[str, Any]) -> float:
    mark, array = item
    total = float(array.sum())
    if not Path(mark).exists():
        array[:] = 99
        Path(mark).touch()
        os._exit(1)
    return total


def look(thing: Any) -> Any:
    kept[:] = [thing]
    return bytes(thing[:4]), thing.readonly


def forget(_: object) -> None:
    kept.clear()
    gc.collect()


def used(pool: Pool) -> int:
    return pool.stats().memory_used


def wait_until_used(pool: Pool, expected: int) -> None:
    eventually(lambda: used(pool) == expected, f"the pool does not use {expected} bytes")


@pytest.mark.slow
@pytest.mark.parametrize("method", start_methods("fork", "spawn"))
def test_arguments_and_results_are_writable_arrays(method: str) -> None:
    array = np.arange(MIB, dtype=np.float64)
    with Pool(2, context=multiprocessing.get_context(method)) as pool:
        for result in pool.map(add_one, [array] * 4):
            assert (result == array + 1).all()
            result[:] = 0
    assert array[1] == 1


@pytest.mark.slow
def test_a_read_only_array_arrives_writable_all_the_same() -> None:
    for length in (10, MIB):
        array = np.ones(length)
        array.flags.writeable = False
        with Pool(1) as pool:
            assert pool.apply(add_one, (array,)).sum() == 2 * length


@pytest.mark.slow
def test_buffers_travel_inside_any_structure() -> None:
    thing = {
        "c": np.arange(MIB).reshape(1024, 1024),
        "fortran": np.asfortranarray(np.random.default_rng(1).normal(size=(300, 200))),
        "part": np.arange(MIB)[::3],
        "dates": np.array(["2026-11-28"] * 100_000, dtype="datetime64[D]"),
        "small": [np.ones(3), "text" * 100_000, b"bytes" * 100_000, bytearray(200_000)],
        "objects": np.array([{"a": 1}, None] * 20_000, dtype=object),
    }
    with Pool(2) as pool:
        results = pool.apply(pickle.loads, (pickle.dumps(1),)), pool.map(_same, [thing, thing])
    assert results[0] == 1
    for copy in results[1]:
        for name in ("c", "fortran", "part", "dates", "objects"):
            assert copy[name].dtype == thing[name].dtype  # type: ignore[attr-defined]
            assert (copy[name] == thing[name]).all()  # type: ignore[union-attr]
        assert copy["fortran"].flags.f_contiguous
        assert copy["small"][1:] == thing["small"][1:]  # type: ignore[index]


def _same(thing: Any) -> Any:
    return thing


@pytest.mark.slow
@pytest.mark.parametrize("length", [32 * KIB - 1, 32 * KIB, 64 * KIB, MIB, 8 * MIB])
@pytest.mark.parametrize("kind", [bytes, bytearray, str])
def test_large_bytes_and_strings_keep_their_types(kind: Any, length: int) -> None:
    thing = "x" * length if kind is str else kind(os.urandom(length))
    with Pool(1) as pool:
        copy = pool.apply(_same, (thing,))
        assert type(copy) is kind
        assert copy == thing
        del copy
        wait_until_used(pool, 0)


@pytest.mark.slow
def test_a_worker_that_keeps_every_argument_finds_all_of_them_intact() -> None:
    # These arrays need more memory than the arena has; those that find no room are copied.
    with Pool(1, memory_limit=8 * MIB) as pool:
        for number in range(40):
            assert pool.apply(keep, (np.full(MIB // 8, number),))
        assert used(pool) == 8 * MIB


@pytest.mark.slow
def test_a_killed_workers_shared_memory_is_freed() -> None:
    with Pool(1, memory_limit=8 * MIB) as pool:
        for number in range(4):
            assert pool.apply(keep, (np.full(MIB // 8, number),))
        assert used(pool) == 4 * MIB
        with pytest.raises(WorkerDiedError):
            pool.apply(keep_and_die, (np.zeros(MIB // 8),))
        wait_until_used(pool, 0)
        assert pool.map(keep, [np.full(MIB // 8, number) for number in range(8)]) == [True] * 8


@pytest.mark.slow
def test_results_that_are_kept_stay_as_they_are_even_after_the_pool() -> None:
    with Pool(2, memory_limit=16 * MIB) as pool:
        results = pool.map(filled, range(30))  # not all of them find room
        more = pool.map(filled, range(30, 40))
    results += more
    for number, result in enumerate(results):
        assert (result == number).all()
        result[:] = 0


def memory_files() -> set[Path]:
    files = (each for each in Path("/proc/self/fd").iterdir() if each.exists())
    return {each for each in files if "coterie-" in str(each.readlink())}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.unix("tools")
def test_neither_a_kept_result_nor_an_ended_pool_holds_shared_memory() -> None:
    gc.collect()
    before = memory_files()
    with Pool(2, memory_limit=16 * MIB) as pool:
        results = pool.map(filled, range(4))
        assert used(pool) == 0
        pool.map(abs, range(100_000))  # uses all pages of the rings
        (file,) = memory_files() - before
    assert file.stat().st_blocks * 512 <= 256 * KIB
    del pool
    gc.collect()
    assert memory_files() <= before
    assert [result[-1] for result in results] == [0, 1, 2, 3]


@pytest.mark.slow
def test_results_that_are_dropped_make_room() -> None:
    with Pool(2, memory_limit=16 * MIB) as pool:
        for number, result in enumerate(pool.imap(filled, range(200))):
            assert result[-1] == number
        del result
        wait_until_used(pool, 0)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [0, 40 * KIB])
def test_without_room_buffers_are_copied(limit: int) -> None:
    array = np.arange(MIB)
    with Pool(2, memory_limit=limit) as pool:
        for result in pool.map(add_one, [array] * 3):
            assert (result == array + 1).all()
        assert pool.stats().memory_limit <= limit


def test_an_invalid_memory_limit_is_refused() -> None:
    with pytest.raises(ConfigError, match="memory_limit"):
        Pool(1, memory_limit=-1)


@pytest.mark.slow
def test_an_item_that_is_tried_again_finds_its_argument_as_it_was(tmp_path: Path) -> None:
    array = np.ones(MIB)
    with Pool(1, retries=1) as pool:
        assert pool.map(spoil_and_die, [(str(tmp_path / "mark"), array)]) == [MIB]
        wait_until_used(pool, 0)


@pytest.mark.slow
def test_a_job_that_nobody_waits_for_gives_back_its_arguments() -> None:
    with Pool(1, memory_limit=64 * MIB) as pool:
        results = pool.imap(_slow, [np.ones(MIB // 8)] * 40)
        next(results)
        del results
        wait_until_used(pool, 0)
        future = pool.map_async(filled, range(8))
        future.wait()
        wait_until_used(pool, 0)


def _slow(array: Any) -> float:
    time.sleep(0.01)
    return float(array[0])


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_child_of_a_fork_sees_results_as_they_were() -> None:
    with Pool(1, context=multiprocessing.get_context("fork"), memory_limit=8 * MIB) as pool:
        [first] = pool.map(filled, [1])
        [second] = pool.map(filled, [2])
        reading, writing = os.pipe()
        go_on, go = os.pipe()
        child = os.fork()
        if child == 0:
            code = 1
            try:
                os.read(go_on, 1)
                second[:] = 5
                is_intact = bool((first == 1).all()) and bool((second == 5).all())
                del first
                gc.collect()
                os.write(writing, b"y" if is_intact else b"n")
                code = 0
            finally:
                os._exit(code)
        # The parent writes to the first array, drops the second, and fills the arena with other results.
        first[:] = 7
        assert first.sum() == 7 * first.size
        old, second = second, None
        del old
        more = pool.map(filled, range(10, 20))
        os.write(go, b"!")
        assert os.waitpid(child, 0)[1] == 0
        assert os.read(reading, 1) == b"y"
        assert all((array == number).all() for number, array in enumerate(more, 10))
        assert (first == 7).all()
    for descriptor in (reading, writing, go_on, go):
        os.close(descriptor)


@pytest.mark.slow
@pytest.mark.unix("fork")
def test_a_pool_of_a_worker_sees_its_arguments() -> None:
    with Pool(1) as pool:
        assert pool.apply(_nested, (np.full(MIB, 3),)) == [3, 3]


def _nested(array: Any) -> list[int]:
    with Pool(2, context=multiprocessing.get_context("fork")) as pool:
        return pool.map(lambda at: int(array[at]), [0, MIB - 1])


@pytest.mark.slow
def test_a_shared_object_is_copied_once_and_is_read_only() -> None:
    array = np.arange(MIB, dtype=np.float64)
    with Pool(2) as pool:
        shared = pool.share(array)
        assert not shared.flags.writeable
        assert used(pool) == 8 * MIB
        # Shared arrays can be arguments, parts of arguments, and variables that a function refers to.
        assert pool.map(lambda at: float(shared[at]), [1, 2, 3]) == [1, 2, 3]
        assert pool.starmap(_at, [({"x": [shared]}, 5), ({"x": [shared[100:]]}, 5)]) == [5, 105]
        assert used(pool) == 8 * MIB
        with pytest.raises(ValueError, match="read-only"):
            pool.apply(add_one, (shared,))
        back = pool.apply(_same, (shared,))
        back[0] = 1  # a copy
        assert shared[0] == 0


def _at(thing: Any, at: int) -> float:
    return float(thing["x"][0][at])


@pytest.mark.slow
def test_shared_memory_is_free_when_the_last_handle_goes_wherever_it_is() -> None:
    with Pool(1) as pool:
        shared = pool.share(b"abcd" * MIB)
        assert pool.apply(look, (shared,)) == (b"abcd", True)
        del shared
        gc.collect()
        time.sleep(0.05)
        assert used(pool) == 4 * MIB, "the worker still looks at it"
        pool.apply(forget, (None,))
        wait_until_used(pool, 0)


def test_a_dead_worker_keeps_no_shared_object_alive() -> None:
    with Pool(1) as pool:
        shared = pool.share(bytearray(b"abcd" * MIB))
        pool.apply(look, (shared,))
        del shared
        with pytest.raises(WorkerDiedError):
            pool.apply(os._exit, (1,))
        wait_until_used(pool, 0)


def test_an_object_without_a_buffer_cannot_be_shared() -> None:
    with Pool(1, memory_limit=MIB) as pool:
        with pytest.raises(TypeError, match="no buffer"):
            pool.share({"a": 1})
        with pytest.raises(MemoryError, match="memory_limit"):
            pool.share(bytes(2 * MIB))
        with pytest.raises(TypeError, match="memoryview"):
            pool.apply(len, (memoryview(b"not shared"),))


def test_threads_share_without_copies() -> None:
    with Pool(1, backend="thread") as pool:
        shared = pool.share(np.ones(3))
        assert not shared.flags.writeable
        assert pool.apply(_is, (shared, id(shared)))


def _is(thing: Any, identity: int) -> bool:
    return id(thing) == identity


def test_numpy_is_not_needed() -> None:
    code = read_program(__file__, "share_without_numpy.py")
    done = run_python("-c", code, timeout=60)
    assert (done.returncode, done.stdout) == (0, "b'abc'\n"), done.stderr


@pytest.mark.unix("tools")
def test_a_map_larger_than_memory_holds_only_the_items_in_flight() -> None:
    array = np.ones(MIB // 8)
    with Pool(1, memory_limit=64 * MIB) as pool:
        before = peak()
        assert sum(pool.map(_slowly_first, [array] * 300)) == 300
        assert peak() - before < 150 * MIB, "300 MiB were sent"


def _slowly_first(array: Any) -> float:
    time.sleep(0.001)
    return float(array[0])


def peak() -> int:
    import resource  # noqa: PLC0415 - Windows lacks it

    unit = 1 if sys.platform == "darwin" else KIB
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_an_idle_pool_gives_its_memory_back() -> None:
    with Pool(1) as pool:
        pending = pool.map_async(filled, range(32))
        wait_until_used(pool, 32 * MIB)
        results = pending.get()
        assert sum(int(result.sum()) for result in results) == 31 * 16 * MIB // 8
        kept_result = results[5]
        del results
        assert shared_memory() > 16 * MIB
        # The remaining memory holds the rings, and the index of a large arena.
        eventually(lambda: shared_memory() <= 8 * MIB)
        assert (kept_result == 5).all()
        assert pool.map(filled, [3])[0][-1] == 3


def shared_memory() -> int:
    fields = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    return int(fields["RssShmem"].split()[0]) * KIB


LIMITED = read_program(__file__, "limit_address_space.py")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not enforce the limit")
@pytest.mark.parametrize(("where", "retries"), [("initializer", "0"), ("task", "1")])
def test_a_worker_may_limit_its_address_space(where: str, retries: str) -> None:
    ended = run_python("-c", LIMITED, where, retries)
    assert ended.returncode == 0, ended.stderr
    assert "raise the worker's RLIMIT_AS" in ended.stdout


def mapped_shared_memory() -> int:
    lines = (line for line in Path("/proc/self/maps").read_text().splitlines() if "coterie-" in line)
    spans = (line.split()[0].split("-") for line in lines if line.endswith("(deleted)"))
    return sum(int(end, 16) - int(start, 16) for start, end in spans)


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.unix("tools")
def test_a_worker_maps_only_the_shared_memory_that_it_uses() -> None:
    with Pool(1, memory_limit="8 GiB") as pool:
        before = pool.apply(mapped_shared_memory)
        assert pool.apply(add_one, (filled(1),))[0] == 2
        assert 0 < pool.apply(mapped_shared_memory) - before <= 32 * MIB
    assert before < mapped_shared_memory() - 4000 * MIB
