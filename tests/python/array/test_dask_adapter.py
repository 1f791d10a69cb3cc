"""Dask's adapters run only for Dask's objects, and the patches of other libraries are optional."""

from __future__ import annotations

import sys

import dask.array
import numpy as np
import pytest

import coterie.array as da
from support.programs import output_of, read_program


def adapters_called_by(program) -> set[str]:
    modules = set()
    sys.setprofile(lambda frame, *_: modules.add(frame.f_globals.get("__name__", "")))
    try:
        program()
    finally:
        sys.setprofile(None)
    # `isinstance` itself reads the attribute `__class__`.
    return {name for name in modules if ".array._dask." in name and not name.endswith("disguise")}


def test_no_adapter_runs_without_a_dask_object() -> None:
    def program(x):
        y = x.map_blocks(np.sort, dtype=float)
        return da.compute(y[y > 0], da.histogram(y)[0], da.nanmax(da.sin(x)), scheduler="sync")

    theirs = da.asarray(dask.array.ones(4, chunks=2))
    assert adapters_called_by(lambda: program(theirs))
    assert not adapters_called_by(lambda: program(da.ones(4, chunks=2)))


@pytest.mark.parametrize("scheduler", ["sync", "threads"])
@pytest.mark.parametrize("name", ["memory_limit", "threads", "original"])
def test_a_pure_dask_call_still_ignores_unknown_arguments(scheduler, name) -> None:
    assert dask.compute(da.ones(2).sum(), memory_limit="auto") == (2,)
    for value in ("auto", -1, object()):
        assert dask.array.ones(4, chunks=2).sum().compute(scheduler=scheduler, **{name: value}) == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "flox.xarray:groupby_reduce",
        "xarray.core.variable:_broadcast_compat_data",
        "xarray.namedarray.parallelcompat:renamed",
    ],
)
def test_a_missing_target_of_a_patch_gives_a_warning_and_the_result(path) -> None:
    assert f"lacks {path}" in output_of("-c", read_program(__file__, "hide_private_function.py"), path)
