"""A user's function runs once for each block, however Dask's arrays and ours are mixed, and wherever they run."""

import os
from pathlib import Path

import dask
import dask.array
import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._core import spilling
from coterie.array._dask import requests as dask_requests
from coterie.exceptions import ConfigError

ELEMENTS = np.concatenate([np.random.default_rng(number).random(6) for number in range(4)])


@pytest.fixture
def draw(tmp_path):
    """A function that fails if any process calls it for a block again. Its file says which process has called it."""

    def draw(_, block_id):
        with Path(tmp_path, str(block_id[0])).open("x", encoding="utf-8") as file:
            file.write(str(os.getpid()))
        return np.random.default_rng(block_id[0]).random(6)

    return draw


def drawn(library, draw):
    return library.zeros(24, chunks=6).map_blocks(draw, dtype=float, meta=np.empty(0))


def theirs(x):
    return x if isinstance(x, np.ndarray) else dask.array.map_blocks(np.copy, x, dtype=x.dtype)


def ours(x):
    return x if isinstance(x, np.ndarray) else da.asarray(x) + 0


def of_unknown_length(x):
    if isinstance(x, np.ndarray):
        return x
    return x.map_blocks(np.copy, dtype=x.dtype, chunks=((np.nan,) * x.npartitions,))


def through_delayed(x):
    return x[:6] if isinstance(x, np.ndarray) else dask.delayed(np.copy)(x.to_delayed(False)[0])


# These have lengths that Dask's workers know in advance.
PLANNED = {
    "both kinds": lambda x: [theirs(x), ours(x)],
    "a difference": lambda x: [ours(theirs(x + 0)) - ours(x)],
    "there and back twice": lambda x: [ours(theirs(ours(theirs(x)))), x],
    "two inputs of Dask": lambda x: [ours(theirs(x) + theirs(-x))],
    "a part of each": lambda x: [(theirs(x) + theirs(2 * x))[:8], ours(x)[4:]],
    "blocks that are cut": lambda x: [theirs(ours(x)[1:] - ours(x)[:-1])],
    "cut inside an input": lambda x: [ours(theirs(ours(x)[1:] - ours(x)[:-1]))],
    "a mean on both sides": lambda x: [ours(theirs(x) - theirs(x).mean()), theirs(ours(x) - ours(x).mean())],
    "two layers meet": lambda x: [theirs(x), theirs(x) * 2, ours(theirs(x) * 2).sum(), ours(theirs(x))],
}
PROGRAMS = PLANNED | {
    "a mask of ours": lambda x: [ours(x)[ours(theirs(x)) > 0.5], theirs(x)],
    "a mask of Dask": lambda x: [ours(theirs(x)[theirs(x) > 0.5]), ours(x)],
    "unknown blocks": lambda x: [of_unknown_length(ours(x)), theirs(x)],
    "a delayed object": lambda x: [ours(x), through_delayed(x)],
}


def check(program, x, compute, **settings):
    results = compute(*PROGRAMS[program](x), **settings)
    for result, expected in zip(results, PROGRAMS[program](ELEMENTS), strict=True):
        np.testing.assert_allclose(result, expected, atol=1e-12)


libraries = pytest.mark.parametrize("library", [da, dask.array], ids=["our function", "their function"])
computers = pytest.mark.parametrize("compute", [da.compute, dask.compute], ids=["coterie", "dask"])


@libraries
@computers
@pytest.mark.parametrize("size", ["small", pytest.param("large", marks=[pytest.mark.slow, pytest.mark.ci])])
@pytest.mark.parametrize("program", PROGRAMS)
def test_each_block_is_computed_once(program, size, compute, library, draw, monkeypatch):
    if (program, compute, library) == ("a delayed object", dask.compute, dask.array):
        pytest.skip("Dask itself optimizes arrays and delayed objects separately")
    if size == "large":
        monkeypatch.setattr(spilling, "ROOM", 0)
        monkeypatch.setattr(dask_requests, "WHOLE_MAX", 0)
    check(program, drawn(library, draw), compute)


@computers
def test_a_step_on_unknown_lengths_runs_once(compute):
    x = da.zeros(24, chunks=6).map_blocks(
        lambda _: np.random.default_rng().random(3), dtype=float, chunks=((np.nan,) * 4,)
    )
    direct, copied = compute(x.sum(), ours(theirs(x.sum())))
    assert direct == copied


@computers
def test_a_later_computation_calls_the_function_again(compute, draw):
    arrays = PROGRAMS["a difference"](drawn(da, draw))
    compute(*arrays)
    with pytest.raises(FileExistsError):
        compute(*arrays)


def test_an_optimized_graph_keeps_no_blocks_between_computations(draw, monkeypatch):
    monkeypatch.setattr(dask_requests, "WHOLE_MAX", 0)
    x = drawn(da, draw)
    (total,) = dask.optimize(theirs(x) + theirs(-x))
    assert not total.compute().any()
    with pytest.raises(FileExistsError):
        total.compute()


@computers
def test_blocks_that_cannot_be_kept_are_an_error(compute, draw, monkeypatch, tmp_path):
    monkeypatch.setattr(spilling, "ROOM", 0)
    monkeypatch.setenv("TMPDIR", str(tmp_path / "absent"))
    with pytest.raises(MemoryError, match=r"absent.*TMPDIR"):
        check("a difference", drawn(da, draw), compute)


@pytest.mark.slow
@pytest.mark.requires(package="distributed")
class TestOnACluster:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def client(cls):
        distributed = pytest.importorskip("distributed")
        options = {"host": "127.0.0.1", "protocol": "tcp", "dashboard_address": None, "n_workers": 1}
        with distributed.Client(processes=False, **options) as client:
            yield client

    @libraries
    @pytest.mark.filterwarnings("error")
    @pytest.mark.parametrize("program", PLANNED)
    def test_the_workers_compute_each_block_once(self, program, library, draw):
        check(program, drawn(library, draw), dask.compute)

    @libraries
    @pytest.mark.filterwarnings("ignore:.*this process computes")
    @pytest.mark.parametrize("program", ["a mask of ours", "a mask of Dask", "unknown blocks"])
    def test_unknown_lengths_are_computed_here(self, program, library, draw):
        check(program, drawn(library, draw), dask.compute)

    @libraries
    @pytest.mark.parametrize("program", ["a difference", "a mask of Dask"])
    def test_as_our_engine(self, program, library, draw, client):
        check(program, drawn(library, draw), da.compute, engine=client)


def callers(directory):
    return {int(file.read_text(encoding="utf-8")) for file in directory.iterdir()}


ON_PROCESSES = {
    "compute": lambda x: x.compute(scheduler="processes", num_workers=2),
    "persist": lambda x: x.persist(scheduler="processes").compute(),
    "a mask": lambda x: x[x >= 0].compute(scheduler="multiprocessing"),
    "xarray": lambda x: xr.DataArray(x).compute(scheduler="processes").values,
    "dask.compute": lambda x: dask.compute(x, x.sum(), scheduler="processes", num_workers=1)[0],
    "a Dask array": lambda x: theirs(x).compute(scheduler="processes", num_workers=1),
}


@pytest.mark.parametrize(
    "way", [pytest.param(one, marks=[pytest.mark.slow] * (one != "compute")) for one in ON_PROCESSES]
)
def test_the_scheduler_processes_calls_functions_in_other_processes(way, draw, tmp_path):
    np.testing.assert_array_equal(ON_PROCESSES[way](drawn(da, draw)), ELEMENTS)
    assert os.getpid() not in callers(tmp_path)


def test_results_on_processes_belong_together_if_one_has_undeclared_lengths():
    x = da.zeros(40, chunks=10).map_blocks(lambda _: np.random.default_rng().random(10), dtype=float)
    large, everything = da.compute(x.map_blocks(lambda block: block[block > 0.5]), x, scheduler="processes")
    np.testing.assert_array_equal(large, everything[everything > 0.5])


@pytest.mark.slow
def test_dasks_setting_chooses_processes_unless_memory_is_limited(draw, tmp_path):
    with dask.config.set(scheduler="processes", num_workers=1):
        drawn(da, draw)[:12].compute()
        (worker,) = callers(tmp_path)
        drawn(da, draw)[12:].compute(memory_limit="64 MiB")
    assert callers(tmp_path) - {worker} == {os.getpid()}


def test_processes_refuse_a_memory_limit():
    with pytest.raises(ConfigError, match="only to threads"):
        da.ones(3).compute(scheduler="processes", memory_limit="1 GiB")
