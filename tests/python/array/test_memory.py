"""Computations on arrays ten times their memory limit add little more than the limit to the process."""

from __future__ import annotations

import json
import time
from pathlib import Path

import numpy as np
import pytest

import coterie.array as da
from coterie.array._core import calls
from coterie.array._core.context import ComputeContext
from coterie.array._routines import ranking
from support.programs import output_of, read_program

# Each with data that are not in memory. The results are small, or are summed up. These need a temporary file or are
# too large for `test_memory_per_function.py`, which has all functions.
WORK = """
da.median(x)
da.unique(i, return_index=True, return_inverse=True)[2]
da.median(x[x > -3])
da.nonzero(x)[1].max()
da.unique(x, return_counts=True)[1].max()
da.linalg.qr(x.T)[1]
da.sort(x.ravel())
da.linalg.cholesky(square)
da.linalg.lu(square)[1]
da.linalg.solve(square, square[0])
(lambda y: y - y.mean(axis=0))(x.map_blocks(lambda block: np.cumsum(block, axis=0), dtype=float))
""".strip().splitlines()

PROGRAM = read_program(__file__, "measure_memory_of_operations.py")


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="the system does not tell the memory")
@pytest.mark.timeout(660)
def test_no_operation_needs_much_more_than_its_memory_limit() -> None:
    output = output_of("-c", PROGRAM, json.dumps(WORK), timeout=600)
    peaks = dict(map(json.loads, output.splitlines()))
    assert list(peaks) == WORK
    # NumPy's functions and the allocator need some memory of their own. The whole array has 152 MiB.
    assert {work: peak for work, peak in peaks.items() if peak > 60} == {}


def test_few_results_pile_up_behind_a_slow_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 1)
    monkeypatch.setattr(ranking, "current_context", lambda: ComputeContext(threads=2))
    finished = []

    def find(piece, start):
        if start == 0:
            time.sleep(0.2)
        finished.append(start)
        return list(piece)

    assert ranking._fold(find, list.__add__, np.arange(40)) == list(range(40))
    assert finished.index(0) < 4


@pytest.mark.slow
def test_a_result_that_does_not_fit_is_refused_and_an_intermediate_one_is_spilled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    x = da.random.default_rng(1).normal(size=1_000_000, chunks=100_000)
    with pytest.raises(MemoryError, match=r"only 1\.0 MiB of the memory limit"):
        x.compute(memory_limit="1 MiB")
    assert da.median(x).compute(memory_limit="1 MiB") == np.median(x.compute())
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    with pytest.raises(MemoryError, match="TMPDIR names another directory"):
        da.median(x).compute(memory_limit="1 MiB")


@pytest.mark.slow
def test_a_selection_that_does_not_fit_is_refused() -> None:
    x = da.arange(1_000_000)
    for actual in (x[x > 5], da.unique(x)):
        with pytest.raises(MemoryError, match="memory limit"):
            actual.compute(memory_limit="1 MiB")


@pytest.mark.slow
def test_many_selected_or_distinct_elements_are_those_that_numpy_finds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(calls, "PIECE", 64)
    a = np.random.default_rng(0).integers(0, 2000, (1000, 3)).astype(float)
    a[100:400] = np.nan
    x = da.from_array(a, (70, 2)) + 0
    np.testing.assert_array_equal(x[x[:, 0] > 9].compute(), a[a[:, 0] > 9])
    np.testing.assert_array_equal(da.unique(x).compute(memory_limit="100 kB"), np.unique(a))
    np.testing.assert_array_equal(da.argwhere(x > 9).compute(memory_limit="100 kB"), np.argwhere(a > 9))
    actual = da.compute(*da.unique(x, True, True, True), memory_limit="100 kB")
    for one, wanted in zip(actual, np.unique(a, True, True, True), strict=True):
        np.testing.assert_array_equal(one, wanted, strict=True)
