"""Random programs give NumPy's shapes, types, values and errors. `make search-arrays` tries many more."""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from typing import Any

import numpy as np
import pytest

import coterie.array as da
from coterie.array._distributed import plan, running, steps as cluster_steps
from support.arrays import operations, random_programs

PROGRAMS = int(os.environ.get("COTERIE_ARRAY_EXAMPLES", "0"))

# Public names that compute no elements. Those that are NumPy's own objects need no program either.
DESCRIBING = {
    "Array": "the class",
    "PerformanceWarning": "never given",
    "Ufunc": "the class",
    "Generator": "the class",
    "array_expr_enabled": "always false",
    "chunksize": "chunks are compared when a function receives them",
    "dask": "an error that names to_dask_array",
    "explain": "text for people",
    "itemsize": "follows from the dtype, which is compared",
    "name": "differs from array to array",
    "nbytes": "follows from shape and dtype, which are compared",
    "npartitions": "follows from the chunks",
    "numblocks": "follows from the chunks",
    "random_sample": "the older name of random",
    "seed": "is for a generator that all programs would share",
    "to_svg": "a picture for people",
    "visualize": "a picture for people",
}
# Names that have rows or tests in test_submodules.py and test_xarray.py, or an example that runs.
ELSEWHERE = """
    acos acosh as_gufunc asin asinh assert_eq atan atan2 atop frompyfunc groupby_reduce reshape_blockwise to_dask_dataframe atanh bitwise_invert bitwise_left_shift
    bitwise_right_shift coarsen concat cumulative_prod cumulative_sum device fix from_dask from_delayed
    from_dlpack from_zarr gufunc i0 iscomplex isneginf isnull item tolist isposinf isreal mT matrix_transpose
    notnull permute_dims pow push ravel_multi_index shuffle sinc take_along_axis to_dask_array
    A to_backend to_delayed to_device to_hdf5 to_zarr tril_indices tril_indices_from triu_indices triu_indices_from
    unify_chunks unique_all unique_counts unique_inverse unique_values unravel_index unstack vecdot
"""


@pytest.mark.slow
@pytest.mark.timeout(0 if PROGRAMS else 900)  # each program has a limit of its own
@pytest.mark.unix("tools")
def test_random_programs_give_what_numpy_gives() -> None:
    mismatches = []

    def report(failure: Any) -> None:
        mismatches.append(failure)
        sys.stdout.write(f"\n{failure}")

    # A long search begins elsewhere each time.
    first, count = (int(time.time()) * 1000, PROGRAMS) if PROGRAMS else (0, 2000)
    uses = random_programs.search(first, count, report)
    assert not mismatches, f"{len(mismatches)} of {count} programs differ from NumPy; the output has them"
    tables = [operations.SOURCES, *operations.OPERATIONS.values()]
    entries = {entry.strip() for table in tables for entry in table.strip().splitlines()}
    assert entries == set(uses), "NumPy always refuses these entries of the tables"


@pytest.mark.ci
@pytest.mark.slow
def test_no_public_operation_is_missing_from_the_programs() -> None:
    names = {name for name in da.__all__ if getattr(da, name) is not getattr(np, name, None)}
    names |= {name for name in dir(da.Array) if not name.startswith("_")} | set(da.random.__all__)
    assert names - operations.VOCABULARY == {*DESCRIBING, *ELSEWHERE.split()}


@pytest.mark.slow
def test_a_planted_bug_is_found_and_its_program_has_only_the_steps_that_it_needs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # A program may call `operations.cluster`, which changes these settings. Restore them after this test.
    for owner, names in [(cluster_steps, "PIECE LEAST"), (plan, "FAN SMALL"), (running, "FEW")]:
        for name in names.split():
            monkeypatch.setattr(owner, name, getattr(owner, name))
    flip = da.flip
    monkeypatch.setattr(da, "flip", lambda x, axis=None: flip(x, axis) * 1.5)
    journal = os.open(os.devnull, os.O_WRONLY)
    failures = (random_programs.draw(seed, Counter(), journal) for seed in range(1000))
    steps = next(failure.steps for failure in failures if failure and "da.flip(" in failure.steps[-1].ours)
    assert len(steps) <= 3
    os.close(journal)


@pytest.mark.slow
@pytest.mark.unix("tools")
def test_a_program_that_crashes_its_process_is_found() -> None:
    crash = "v0 = da.ones(3).map_blocks(lambda block: __import__('os').abort(), dtype=float)"
    failure = random_programs.ends_process([random_programs.Step("v0", crash, "v0 = np.ones(3)", "")], "")
    assert str(failure) == "Aborted"
