"""Memory and work grow with the data, and `memory_limit` changes no result."""

from __future__ import annotations

import io
import operator
import pickle
import tracemalloc
from dataclasses import dataclass
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID

import cloudpickle
import dask
import pytest

from coterie import bag
from coterie.bag import _equality, _files, _plans, _tasks

SYNC: Any = {"scheduler": "sync"}


@dataclass(frozen=True)
class Key:
    name: str


def rows(npartitions: int) -> bag.Bag:
    """Return 12 MB."""
    return bag.range(6000, npartitions=npartitions).map(lambda n: (n * 7 % 3000, str(n).zfill(2000)))


WORK = {
    "keys of any class": lambda: rows(3).groupby(lambda row: ("a", Key(str(row[0])))),
    "join with one partition": lambda: bag.from_sequence([9, -1, 2, 9], npartitions=1).join(
        rows(1), int, 0, how="left"
    ),
    "sort of one partition": lambda: rows(1).sort(0, reverse=True),
    "sort of several": lambda: rows(2).sort(0),
    "sort of equal keys": lambda: rows(2).sort(len),
    "reduce_by_key": lambda: rows(1).reduce_by_key(operator.add),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", WORK)
def test_memory_limit_holds_and_changes_no_result(name: str) -> None:
    hashes = WORK[name]().map(repr).map(hash)
    wanted = hashes.compute(**SYNC)
    tracemalloc.start()
    try:
        limited = hashes.compute(**SYNC, memory_limit="1 MiB")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    # Groups have no order.
    arranged = sorted if name.startswith("keys") else list
    assert arranged(limited) == arranged(wanted)
    assert peak < 7_000_000


@pytest.mark.parametrize("key", [lambda n: UUID(int=n), timedelta, ip_address, lambda n: PurePath(str(n))])
def test_keys_of_the_standard_library_are_spread(key: Any) -> None:
    assert len({_equality.stable_hash(key(n)) for n in range(50)}) == 50


@pytest.mark.slow
@pytest.mark.parametrize(
    "work",
    [
        lambda numbers: numbers.groupby(lambda n: n % 41),
        lambda numbers: numbers.sort(lambda n: n % 41),
        lambda numbers: numbers.sort(lambda n: n % 41, reverse=True),
        lambda numbers: numbers.join(numbers, lambda n: n // 2),
    ],
)
def test_two_rounds_give_what_one_gives(work: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = bag.range(500, npartitions=23)
    wanted = work(numbers).compute(**SYNC)
    monkeypatch.setattr(_plans, "_FAN_OUT", 3)
    monkeypatch.setattr(_plans, "_STREAMS", 20)
    assert work(numbers).compute(**SYNC) == wanted
    assert work(numbers).npartitions == 23


@pytest.mark.slow
def test_the_streams_of_a_shuffle_grow_with_the_partitions() -> None:
    numbers = bag.range(3000, npartitions=3000)
    for moved in (numbers.groupby(abs), numbers.sort()):
        tasks = {task for step in _tasks.steps(moved._expressions) for task in step}
        (shuffle,) = (task for task in tasks if task.count > 1)
        pieces = [piece for column in _plans.rounds(shuffle, lambda _: False) for piece in column]
        tasks |= {task for step in _tasks.steps(pieces) for task in step}
        assert sum(task.count for task in tasks) < 30_000


SEEN: list[int] = []


def seen(number: int) -> int:
    SEEN.append(number)
    return number


@pytest.mark.slow
def test_take_and_delayed_writes_shuffle_once(tmp_path: Path) -> None:
    SEEN.clear()
    groups = bag.range(40, npartitions=8).map(seen).groupby(lambda n: n % 20).map(str)
    dask.compute(*groups.to_textfiles(tmp_path / "out", compute=False))
    assert list(range(40)) == SEEN
    assert bag.read_text(tmp_path / "out").count().compute(**SYNC) == 20

    SEEN.clear()
    bag.compute(*groups.to_textfiles(tmp_path / "out", compute=False), **SYNC)
    assert list(range(40)) == SEEN

    def noted(number: int) -> int:
        with (tmp_path / "seen").open("a") as file:
            file.write(".")
        return number

    assert len(bag.range(40, npartitions=8).map(noted).groupby(abs).take(40)) == 40
    assert (tmp_path / "seen").read_text() == "." * 40


def test_the_shuffle_of_delayed_partitions_can_move_to_another_process() -> None:
    first, second = rows(2).sort(0).pluck(0).to_delayed()
    (shuffle,) = first.dask.cull({first.key}).keys() & second.dask.cull({second.key}).keys()
    # The original, and its temporary file, are gone when the copy is used.
    copy = pickle.loads(cloudpickle.dumps(dask.get(dict(first.dask), shuffle)))
    (start,), (end,) = (copy.compute(index, **SYNC) for index in range(2))
    assert start + end == sorted([*range(3000)] * 2)


def test_the_blocks_of_a_long_line_do_not_each_read_all_of_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = []

    class Counted(io.BytesIO):
        def read(self, size: int | None = -1) -> bytes:
            sizes.append(len(data := super().read(size)))
            return data

    lines = ["first\n", "x" * 4_000_000 + "\n", "last"]
    path = tmp_path / "long.txt"
    path.write_bytes("".join(lines).encode())
    blocks = bag.read_text(path, blocksize=100_000)
    monkeypatch.setattr(_files, "opened", lambda *_: Counted(path.read_bytes()))
    assert blocks.compute(**SYNC) == lines
    assert 4_000_000 < sum(sizes) < 5 * 4_000_000


@pytest.mark.parametrize("delimiter", [None, "\r\n", "ab"])
def test_blocks_of_any_size_give_the_same_lines(delimiter: str | None, tmp_path: Path) -> None:
    path = tmp_path / "lines.txt"
    path.write_bytes(b"\nab\r\ncaab\r\r\n\nlong line\rab\r")
    wanted = bag.read_text(path, linedelimiter=delimiter).compute(**SYNC)
    for size in range(1, 12):
        assert bag.read_text(path, blocksize=size, linedelimiter=delimiter).compute(**SYNC) == wanted
