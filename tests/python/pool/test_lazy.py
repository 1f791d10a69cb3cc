"""Lazy maps run in the background, in bounded memory."""

from __future__ import annotations

import itertools
import queue
import threading
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tqdm import tqdm

from coterie import Executor, Pool, StoppedError
from coterie._pool import lazy, read_ahead
from support.waiting import TIMEOUT, eventually, wait_for_file


@pytest.fixture(params=["process", "thread"])
def pool(request: pytest.FixtureRequest) -> Iterator[Pool]:
    with Pool(2, backend=request.param) as pool:
        yield pool


def test_the_input_may_wait_for_the_results(pool: Pool) -> None:
    pages: queue.Queue[int | None] = queue.Queue()
    pages.put(1)
    results = pool.imap(abs, iter(pages.get, None))
    for page in range(1, 20):
        assert results.next(TIMEOUT) == page
        pages.put(page + 1 if page < 19 else None)
    assert list(results) == []


def test_an_executor_starts_each_item_before_it_draws_the_next(tmp_path: Path) -> None:
    def paths() -> Iterator[Path]:
        for name in "abc":
            yield tmp_path / name
            wait_for_file(tmp_path / name)

    with Executor(2) as executor:
        assert list(executor.map(Path.touch, paths())) == [None] * 3


def test_the_input_may_reuse_its_object() -> None:
    def rows() -> Iterator[list[int]]:
        row = [0]
        for row[0] in range(100):
            yield row

    with Pool(2) as pool:
        assert list(pool.imap(sum, rows())) == list(range(100))


@pytest.mark.slow
def test_the_length_of_the_input_may_raise(pool: Pool) -> None:
    assert list(pool.imap(abs, tqdm((x for x in [-1]), disable=True))) == [1]


@pytest.mark.slow
def test_workers_go_on_while_the_reader_waits_for_a_slow_item(pool: Pool, tmp_path: Path) -> None:
    def work(number: int) -> int:
        wait_for_file(tmp_path / "99") if number == 0 else (tmp_path / str(number)).touch()
        return number

    assert list(pool.imap(work, (number for number in range(100)))) == list(range(100))


@pytest.mark.slow
def test_endless_input_pauses_while_large_results_are_unread(pool: Pool, monkeypatch: Any) -> None:
    monkeypatch.setattr(read_ahead, "_UNREAD_MAX", 50 << 20)
    paused, count_ahead = threading.Semaphore(0), lazy.Feed._count_ahead

    def watched(feed: lazy.Feed) -> int:
        count = count_ahead(feed)
        if count <= 0 and len(feed.ready) == feed.submitter.offered:
            paused.release()
        return count

    monkeypatch.setattr(lazy.Feed, "_count_ahead", watched)
    results = pool.imap(lambda number: (number, {"data": bytes(1 << 20)}), itertools.count())
    assert all(paused.acquire(timeout=TIMEOUT) for _ in range(2))
    assert 40 < pool.stats().done <= 50
    assert [number for number, _ in itertools.islice(results, 100)] == list(range(100))


@pytest.mark.slow
def test_input_with_a_length_goes_on_when_nobody_reads(pool: Pool, monkeypatch: Any) -> None:
    monkeypatch.setattr(read_ahead, "_UNREAD_MAX", 1)
    monkeypatch.setattr(read_ahead, "_STALL_TIMEOUT", 0.01)
    results = pool.imap(abs, range(300))
    eventually(lambda: pool.stats().done == 300)
    assert list(results) == list(range(300))


@pytest.mark.slow
@pytest.mark.parametrize("end", ["drop", "join"])
def test_no_bound_holds_back_a_map_that_is_dropped_or_joined(pool: Pool, end: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(read_ahead, "_UNREAD_MAX", 1)
    results = pool.imap(abs, (number for number in range(300)))
    if end == "drop":
        del results
    else:
        pool.close()
        pool.join()
    eventually(lambda: pool.stats().done == 300)


def test_the_results_that_arrived_before_terminate_are_followed_by_an_error() -> None:
    with Pool(1) as pool:
        results = pool.imap(wait_for_file, [__file__, __file__, "/no/file"])
        eventually(lambda: pool.stats().done == 2)
    assert [next(results), next(results)] == [None, None]
    with pytest.raises(StoppedError, match="terminated"):
        next(results)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [list, set, deque, dict.fromkeys])
def test_the_reader_may_change_the_container_that_is_mapped(pool: Pool, kind: Any) -> None:
    pending = kind(range(100))
    results = pool.imap(abs, pending)
    first = next(results)
    pending.clear()
    assert [first, *results] == list(range(100))


@pytest.mark.slow
@pytest.mark.parametrize("chunksize", [1, 3])
@pytest.mark.parametrize(
    "shape",
    [lambda row: row, lambda row: (1, row), lambda row: [row], lambda row: {"row": row}],
    ids=["flat", "in a tuple", "in a list", "in a dict"],
)
def test_a_chunk_has_its_objects_as_they_were_when_it_was_complete(shape: Any, chunksize: int) -> None:
    def items() -> Iterator[Any]:
        row = [0]
        for row[0] in range(300):
            yield row[0] if row[0] % 3 == 2 else shape(row)

    last_of_chunk = [number - number % chunksize + chunksize - 1 for number in range(300)]
    expected = [number if number % 3 == 2 else shape([last_of_chunk[number]]) for number in range(300)]
    with Pool(2) as pool:
        assert list(pool.imap(repr, items(), chunksize)) == list(map(repr, expected))


@pytest.mark.parametrize("buffersize", [None, 5])
def test_an_executors_map_raises_the_error_of_its_input_at_once(buffersize: Any, tmp_path: Path) -> None:
    def paths() -> Iterator[Path]:
        yield tmp_path / "first"
        raise KeyError("input")

    with Executor(1) as executor, pytest.raises(KeyError, match="input"):
        executor.map(Path.touch, paths(), buffersize=buffersize)
    assert (tmp_path / "first").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    "wrap", [bytes, bytearray, lambda data: (data,) * 6], ids=["bytes", "bytearray", "tuple"]
)
def test_large_items_after_many_small_ones_are_not_read_far_ahead(wrap):
    drawn = []

    def files():
        yield from itertools.repeat(b"small", 20_000)
        for number in range(300):
            drawn.append(number)
            yield wrap(bytes(1 << 20))

    def measure(data):
        if len(data) > 5:
            time.sleep(0.2)
        return len(data)

    with Pool(2, memory_limit="8 MiB") as pool:
        large = (length for length in pool.imap(measure, files()) if length > 5)
        assert len(list(itertools.islice(large, 3))) == 3
        assert len(drawn) < 100
