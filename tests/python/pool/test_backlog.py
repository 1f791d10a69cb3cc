"""Large arguments are pickled only shortly before workers need them."""

from __future__ import annotations

import os
import random
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import pytest

import coterie
from coterie import Pool
from support.programs import output_of, read_program
from support.waiting import TIMEOUT, eventually, wait_for_file

SIZE = 8 << 20
TABLE = bytes(SIZE)


def take(table: bytes, number: int) -> tuple[int, int]:
    return number, len(table)


class Unsendable:
    def __reduce__(self) -> NoReturn:
        raise ValueError("it stays here")


PROGRAM = read_program(__file__, "measure_waiting_calls.py")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("way", ["calls", "map"])
def test_waiting_calls_take_little_memory(way: str) -> None:
    output = output_of("-W", "ignore", "-c", PROGRAM, way, timeout=60)
    assert int(output) < 200, "40 times 20 MB wait"


@pytest.mark.slow
def test_deferred_calls_run_in_order_and_fail_one_by_one() -> None:
    with Pool(2) as pool:
        heard: list[Any] = []
        results = [pool.apply_async(take, (TABLE, number), callback=heard.append) for number in range(30)]
        bad = pool.apply_async(take, (Unsendable(), 0))
        small = pool.apply_async(take, (b"", 31))
        assert [result.get(60) for result in results] == [(number, SIZE) for number in range(30)]
        assert small.get(60) == (31, 0)
        with pytest.raises(ValueError, match="it stays here"):
            bad.get(60)
        assert sorted(heard) == [(number, SIZE) for number in range(30)]


@pytest.mark.slow
def test_close_finishes_deferred_calls() -> None:
    pool = Pool(2)
    call = [pool.apply_async(take, (TABLE, number)) for number in range(20)]
    several = pool.starmap_async(take, [(TABLE, number) for number in range(30)])
    lazily = pool.imap(len, [TABLE] * 30)
    pool.close()
    pool.join()
    assert [result.get(0) for result in call] == [(number, SIZE) for number in range(20)]
    assert several.get(0) == [(number, SIZE) for number in range(30)]
    assert list(lazily) == [SIZE] * 30


@pytest.mark.slow
def test_terminate_drops_deferred_calls() -> None:
    pool = Pool(1)
    results = [pool.apply_async(time.sleep, (60,)), *(pool.apply_async(take, (TABLE, n)) for n in range(20))]
    pool.terminate()
    pool.join()
    for result in results:
        with pytest.raises(coterie.StoppedError):
            result.get(TIMEOUT)


@pytest.mark.slow
def test_calls_that_wait_can_be_cancelled(tmp_path: Path) -> None:
    with coterie.Executor(2) as executor:
        busy = [executor.submit(wait_for_file, tmp_path / "go") for _ in range(2)]
        futures = [executor.submit(take, TABLE, number) for number in range(30)]
        eventually(lambda: executor.stats().waiting == len(futures) + len(busy))
        assert all(future.cancel() for future in futures[20:])
        (tmp_path / "go").touch()
        for number, future in enumerate(futures):
            if not future.cancelled():
                assert future.result(60) == (number, SIZE)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_memory_of_results_that_were_dropped_goes_back_while_others_flow() -> None:
    def shared() -> int:
        match = re.search(r"RssShmem:\s+(\d+)", Path("/proc/self/status").read_text())
        return int(match[1]) >> 10 if match else 0

    with Pool(2) as pool:
        kept = [pool.apply_async(bytearray, (SIZE,)) for _ in range(20)]
        assert sum(len(result.get(60)) for result in kept) == 20 * SIZE
        before = shared()
        del kept
        for _ in range(60):
            pool.apply(len, (bytes(1 << 16),))
            if shared() < before / 4:
                break
            time.sleep(0.5)
        else:
            pytest.fail(f"{shared()} MB of {before} are still there")


@pytest.mark.slow
def test_a_lazy_map_draws_no_more_of_large_items_than_its_workers_need() -> None:
    drawn = 0

    def tables() -> Iterator[bytes]:
        nonlocal drawn
        for _ in range(300):
            drawn += 1
            yield TABLE

    most = 0
    with Pool(2) as pool:
        for done, size in enumerate(pool.imap(len, tables()), 1):
            assert size == SIZE
            most = max(most, drawn - done)
    assert most < 60, "drawn and not answered"


def keep_in_step(path: str) -> int:
    """Let neither of two workers get ahead during its first five items, however the system schedules them."""
    directory = Path(path)
    step = len(list(directory.glob(f"*-{os.getpid()}")))
    (directory / f"{step}-{os.getpid()}").touch()
    if step < 5:
        eventually(lambda: len(list(directory.glob(f"{step}-*"))) == 2, "the other worker has nothing to do")
    return os.getpid()


@pytest.mark.slow
def test_all_workers_have_something_to_do_when_items_are_large(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    with Pool(2) as pool:
        for map_all in (pool.map, lambda f, items: pool.map_async(f, items).get(60)):
            path = str(tmp_path_factory.mktemp("steps"))
            workers = map_all(lambda _, path=path: keep_in_step(path), [TABLE] * 20)
            assert min(workers.count(worker) for worker in set(workers)) >= 5
            assert len(set(workers)) == 2


def number_after(item):
    time.sleep(item[1])
    return item[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_lazy_map_of_large_items_loses_none(seed):
    chance = random.Random(seed)
    blobs = [bytes(chance.randrange(2 << 20)) for _ in range(12)] + [b""] * 3
    items = [(number, chance.choice([0, 0, 0, 0.001, 0.004]), chance.choice(blobs)) for number in range(300)]
    with Pool(2, memory_limit=4 << 20) as pool:
        assert list(pool.imap(number_after, items)) == list(range(300))


METHODS = read_program(__file__, "measure_waiting_methods.py")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    "calls",
    ["pool.map_async(model.run, range(2000), 2)", "[pool.apply_async(model.run, (n,)) for n in range(1000)]"],
)
def test_the_object_of_a_method_is_not_copied_for_all_waiting_calls(calls):
    assert int(output_of("-c", METHODS, calls)) < 100


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "argument", "result"), [(bytes, SIZE, TABLE), (len, TABLE, SIZE)], ids=["out", "in"]
)
def test_a_transfer_that_waits_for_a_callback_does_not_count_toward_the_timeout(function, argument, result):
    with Pool(2, task_timeout=1, memory_limit=0) as pool:
        pending = []

        def submit_and_block(_):
            pending.append(pool.apply_async(function, (argument,)))
            time.sleep(0.2)
            pool.stats()  # the pool sees that the call has begun
            time.sleep(1.2)

        pool.apply_async(int, callback=submit_and_block).wait(TIMEOUT)
        assert pending[0].get(TIMEOUT) == result


@pytest.mark.slow
def test_a_map_with_a_callback_goes_on_when_its_items_wait_for_room():
    items = [bytes(500_000)] * 100
    with Pool(2, memory_limit=2 << 20) as pool:
        for _ in range(10):
            assert pool.map_async(len, items, 1, callback=id).get(TIMEOUT) == [500_000] * 100
