"""The pool for event loops gives the same results as other pools, and the loop runs on meanwhile."""

from __future__ import annotations

import asyncio
import itertools
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie import Outcome, StoppedError, WorkerDiedError, aio
from support.waiting import TIMEOUT, eventually, wait_for_file

BACKENDS: list[Any] = ["process", "thread"]


def run(main: Any) -> Any:
    return asyncio.run(asyncio.wait_for(main, TIMEOUT))


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_results_match_those_of_the_synchronous_pool(backend: Any) -> None:
    async def main() -> None:
        async with aio.Pool(2, backend=backend) as pool:
            assert await pool.map(lambda x: x * x, range(1000)) == [x * x for x in range(1000)]
            assert await pool.map(abs, []) == []
            assert await pool.map(abs, (x for x in [-1, -2]), chunksize=2) == [1, 2]
            assert await pool.starmap(pow, [(2, 3), (3, 2)]) == [8, 9]
            assert await pool.apply(lambda *args, **kwds: (args, kwds), (1,), {"x": 2}) == ((1,), {"x": 2})
            assert [x async for x in pool.imap(abs, range(-1000, 0))] == list(range(1000, 0, -1))
            assert {x async for x in pool.imap_unordered(abs, range(1000), 3)} == set(range(1000))
            assert [x async for x in pool.imap(abs, [])] == []

    run(main())


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_an_error_is_raised_in_the_task_that_awaits_it(backend: Any) -> None:
    async def main() -> None:
        async with aio.Pool(2, backend=backend) as pool:
            for awaited in (pool.apply(lambda: 1 / 0), pool.map(lambda x: 1 / x, [1, 0])):
                with pytest.raises(ZeroDivisionError):
                    await awaited
            results = pool.imap(lambda x: 6 // x, [3, 0, 1])
            assert await anext(results) == 2
            with pytest.raises(ZeroDivisionError):
                await anext(results)
            assert await anext(results) == 6, "the next item follows"
            with pytest.raises(StopAsyncIteration):
                await anext(results)
            with pytest.raises(RuntimeError, match="StopIteration"):
                await pool.apply(next, (iter([]),))
            outcomes = [outcome async for outcome in pool.imap(lambda x: 6 // x, [3, 0], outcomes=True)]
            assert outcomes[0] == Outcome(0, 2)
            assert isinstance(outcomes[1].error, ZeroDivisionError)

    run(main())


@pytest.mark.slow
def test_the_loop_goes_on_while_workers_work(tmp_path: Path) -> None:
    async def main() -> int:
        async with aio.Pool(2) as pool:
            mapped = asyncio.ensure_future(pool.map(wait_for_file, [tmp_path / "go"] * 8))
            turns = 0
            while not mapped.done():
                await asyncio.sleep(0.001)
                turns += 1
                if turns == 11:
                    (tmp_path / "go").touch()
            await mapped
            return turns

    assert run(main()) > 10


@pytest.mark.slow
def test_many_results_reach_the_loop_in_few_calls() -> None:
    class Counting(asyncio.SelectorEventLoop):
        calls = 0

        def call_soon_threadsafe(self, *args: Any, **kwds: Any) -> Any:
            Counting.calls += 1
            return super().call_soon_threadsafe(*args, **kwds)

    async def main() -> None:
        async with aio.Pool(2) as pool:
            answers = await asyncio.gather(*(pool.apply(abs, (-x,)) for x in range(5000)))
            assert answers == list(range(5000))
            assert [x async for x in pool.imap(abs, range(5000))] == list(range(5000))

    with asyncio.Runner(loop_factory=Counting) as runner:
        runner.run(main())
    assert Counting.calls < 5000


@pytest.mark.slow
@pytest.mark.parametrize("way", ["map", "apply", "imap"])
def test_a_cancelled_task_cancels_its_waiting_items(way: str, tmp_path: Path) -> None:
    def work(x: int) -> None:
        (tmp_path / f"item-{x}").touch()
        wait_for_file(tmp_path / "go")
        time.sleep(0.1)

    def count() -> int:
        return len(list(tmp_path.glob("item-*")))

    async def ask(pool: aio.Pool) -> None:
        if way == "map":
            await pool.map(work, range(100))
        elif way == "apply":
            await asyncio.gather(*(pool.apply(work, (x,)) for x in range(100)))
        else:
            await anext(pool.imap(lambda x: [work(x), time.sleep(60)], range(100)))

    async def main() -> None:
        async with aio.Pool(2) as pool:
            asked = asyncio.create_task(ask(pool))
            await asyncio.to_thread(eventually, count)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asked, 0.01)
            begun = count()
            assert begun < 90, "it had all begun"
            (tmp_path / "go").touch()
            await asyncio.sleep(0.3)  # a slow machine lets fewer begin, never more
            assert count() <= begun + 2, "what ran may go on; no other begins"

    run(main())


@pytest.mark.slow
def test_cancelled_calls_leave_room_for_others(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.Pool(1) as pool:
            first = asyncio.ensure_future(pool.apply(wait_for_file, (tmp_path / "go",)))
            await asyncio.to_thread(
                eventually, lambda: pool.stats().waiting and pool.stats().user_code > 0.05
            )
            others = [asyncio.ensure_future(pool.apply(time.sleep, (60,))) for _ in range(20)]
            await asyncio.to_thread(eventually, lambda: pool.stats().waiting == 21)
            for other in others:
                other.cancel()
            await asyncio.wait(others)
            (tmp_path / "go").touch()
            assert await pool.apply(abs, (-1,)) == 1
            await first
            assert pool.stats().waiting == 0

    run(main())


@pytest.mark.slow
def test_a_dead_worker_fails_only_its_own_call() -> None:
    async def main() -> None:
        async with aio.Pool(2) as pool:
            asked = [pool.apply(abs, (x,)) for x in range(20)] + [pool.apply(os._exit, (1,))]
            answers = await asyncio.gather(*asked, return_exceptions=True)
            assert answers[:20] == list(range(20))
            assert isinstance(answers[20], WorkerDiedError)
            with pytest.raises(WorkerDiedError) as caught:
                await pool.map(lambda x: os._exit(1) if x == 7 else x, range(20))
            assert caught.value.index == 7

    run(main())


@pytest.mark.slow
def test_terminate_fails_every_waiting_task() -> None:
    async def main() -> None:
        pool = aio.Pool(2)
        asked = [
            asyncio.ensure_future(pool.map(time.sleep, [60] * 4)),
            asyncio.ensure_future(pool.apply(time.sleep, (60,))),
            asyncio.ensure_future(anext(pool.imap(time.sleep, [60] * 4))),
        ]
        await asyncio.sleep(0.1)
        await pool.terminate()
        answers = await asyncio.gather(*asked, return_exceptions=True)
        assert [isinstance(answer, StoppedError) for answer in answers] == [True] * 3
        for refused in (pool.apply(abs, (1,)), pool.map(abs, [1])):
            with pytest.raises(ValueError, match="not running"):
                await refused

    run(main())


@pytest.mark.slow
def test_a_closed_pool_finishes_its_accepted_work() -> None:
    async def main() -> None:
        pool = aio.Pool(2)
        asked = asyncio.ensure_future(pool.map(abs, range(-100, 0)))
        await asyncio.sleep(0)
        pool.close()
        await pool.join()
        assert await asked == list(range(100, 0, -1))

    run(main())


def test_the_input_is_read_on_the_thread_of_the_loop() -> None:
    async def main() -> None:
        async with aio.Pool(2) as pool:
            readers = (threading.get_ident() for _ in range(50))
            assert {reader async for reader in pool.imap(int, readers)} == {threading.get_ident()}

    run(main())


@pytest.mark.slow
def test_an_endless_input_is_drawn_as_it_is_read() -> None:
    drawn = []

    def numbers() -> Iterator[int]:
        for number in itertools.count():
            drawn.append(number)
            yield number

    async def main() -> None:
        async with aio.Pool(2) as pool:
            results = pool.imap(lambda x: x, numbers())
            assert [await anext(results) for _ in range(10)] == list(range(10))
            await asyncio.sleep(0.2)
            assert len(drawn) < 10_000
            await results.aclose()
            with pytest.raises(StopAsyncIteration):
                await anext(results)

    run(main())


@pytest.mark.slow
def test_one_pool_serves_many_loops() -> None:
    pool = aio.Pool(2)
    answers: dict[int, Any] = {}

    async def ask(number: int) -> None:
        one = await pool.apply(pow, (number, 2))
        answers[number] = (one, await pool.map(abs, [-number] * 50), [x async for x in pool.imap(abs, [-1])])

    threads = [threading.Thread(target=lambda number=number: run(ask(number))) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    assert answers == {number: (number**2, [number] * 50, [1]) for number in range(6)}
    before = len(pool._pool._runtime.listeners)
    for number in range(10, 15):
        run(ask(number))
    assert len(pool._pool._runtime.listeners) <= before + 2, "a loop that is gone leaves nothing behind"
    run(pool.terminate())


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_progress_callback_follows_a_map(backend: Any, tmp_path: Path) -> None:
    heard: list[tuple[int, int | None]] = []

    def hear(done: int, total: int | None) -> None:
        heard.append((done, total))
        (tmp_path / "heard").touch()

    async def main() -> None:
        async with aio.Pool(2, backend=backend, progress=hear) as pool:
            await pool.map(
                lambda x: time.sleep(0.02) if x < 29 else wait_for_file(tmp_path / "heard"), range(30)
            )
            assert heard == sorted(set(heard))
            assert len(heard) > 1, "now and then, and not only at the end"
            assert heard[-1] == (30, 30)
            heard.clear()
            assert [x async for x in pool.imap(abs, range(100))] == list(range(100))
            assert heard[-1] == (100, 100)

    run(main())


@pytest.mark.slow
def test_progress_is_drawn_with_tqdm(capsys: pytest.CaptureFixture[str]) -> None:
    async def main() -> None:
        async with aio.Pool(2, progress=True, name="squares") as pool:
            await pool.map(abs, range(300))
            assert "| 300/300 [" in capsys.readouterr().err
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(pool.map(time.sleep, [60] * 4), 0.3)
            assert capsys.readouterr().err.endswith("\n"), "the bar of what was cancelled is closed"

    run(main())


@pytest.mark.slow
def test_no_thread_is_left() -> None:
    before = threading.enumerate()

    async def main() -> None:
        async with aio.Pool(2) as pool:
            await pool.map(abs, range(10))
            await pool.apply(abs, (1,))

    run(main())
    assert set(threading.enumerate()) <= set(before)  # threads of earlier tests may have ended


@pytest.mark.slow
def test_the_pool_prints_itself() -> None:
    async def main() -> str:
        async with aio.Pool(2) as pool:
            return repr(pool)

    assert run(main()) == "<coterie.aio.Pool state=RUN pool_size=2>"


@pytest.mark.parametrize("method", ["imap", "imap_unordered"])
def test_a_cancelled_iterator_does_not_look_complete(method):
    async def main():
        async with aio.Pool(1) as pool:
            results = getattr(pool, method)(time.sleep, [60] * 3)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(results), 0.01)
            with pytest.raises(StoppedError, match="canceled"):
                await anext(results)
            await results.aclose()
            assert [result async for result in results] == []

    run(main())


def test_several_tasks_read_one_iterator():
    async def read(results):
        return [result async for result in results]

    async def main():
        async with aio.Pool(2) as pool:
            results = pool.imap(lambda x: time.sleep(0.002) or x, range(20))
            parts = await asyncio.gather(*(read(results) for _ in range(3)))
            assert sorted(itertools.chain(*parts)) == list(range(20))
            results = pool.imap(time.sleep, [600])
            reader = asyncio.create_task(read(results))
            await asyncio.sleep(0)
            await results.aclose()
            assert await reader == []
            results = pool.imap(time.sleep, [600])
            first, second = (asyncio.create_task(read(results)) for _ in range(2))
            await asyncio.sleep(0)
            second.cancel()
            with pytest.raises(StoppedError):
                await first

    run(main())
