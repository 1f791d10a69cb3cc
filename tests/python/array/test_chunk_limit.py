"""Too many chunks are refused before they are listed."""

from __future__ import annotations

import dask
import pytest

import coterie.array as da

HUGE = 10**12


def grid() -> da.Array:
    return da.ones((10**5, 10**5), chunks=2)


TOO_MANY = {
    "ones": lambda: da.ones(HUGE, chunks=10),
    "arange": lambda: da.arange(HUGE, chunks=10),
    "random": lambda: da.random.default_rng(0).random(HUGE, chunks=10),
    "bytes": lambda: da.ones(HUGE, chunks="80 B"),
    "rechunk": lambda: da.ones(HUGE, chunks=-1).rechunk(10),
    "pad": lambda: da.pad(da.ones(10), HUGE),
    "tile": lambda: da.tile(da.ones(10), HUGE),
    "concatenate": lambda: da.concatenate([da.ones(10**5, chunks=1)] * 1000),
    "ravel": lambda: grid().ravel(),
    "ravel of rows": lambda: grid().rechunk((1, 2)).ravel(),
    "reshape without merging": lambda: da.ones((HUGE, 2), chunks=10**10).reshape(-1, merge_chunks=False),
}


@pytest.mark.parametrize("name", TOO_MANY)
def test_too_many_chunks_along_an_axis_are_refused(name: str) -> None:
    with pytest.raises(ValueError, match="chunks, but the limit is 20,000,000"):
        TOO_MANY[name]()


def test_a_million_chunks_work() -> None:
    assert da.ones(10**6, chunks=1).sum().compute() == 10**6


def test_a_huge_grid_can_be_computed_only_in_parts() -> None:
    doubled = grid().map_blocks(lambda block: block.repeat(2).reshape(2, 2, 2).sum(-1), dtype=float)
    assert doubled[:3, -3:].sum().compute() == 18
    with pytest.raises(MemoryError, match="2500000000 chunks of one array"):
        doubled.sum().compute()


def test_a_huge_grid_is_not_turned_into_tasks() -> None:
    for convert in (dask.compute, da.Array.to_delayed):
        with pytest.raises(ValueError, match="a task for each of 2,500,000,000 chunks"):
            convert(grid())
    assert dask.compute(grid()[:3, :3].sum()) == (9,)
