"""A user's function runs once for each chunk, although the computation takes several runs of the engine."""

import errno
import gc
import pickle
import shutil
from unittest import mock

import numpy as np
import pytest

import coterie.array as da
from coterie._base.system import scratch_files
from coterie.array._core import calls, spilling
from support.in_process_engine import InProcess


@pytest.fixture
def draws(tmp_path):
    """A function that saves the block that it returns, and fails if it is called for that block again."""

    def draw(number, length):
        block = np.random.default_rng(number).random(length)
        with (tmp_path / f"{number}.npy").open("xb") as file:
            np.save(file, block)
        return block

    return draw


def drawn(length=12):
    return np.concatenate([np.random.default_rng(number).random(length) for number in range(4)])


def mapped(draws, length=12):
    zeros = da.zeros(4 * length, chunks=length)
    return zeros.map_blocks(lambda _, block_id: draws(block_id[0], length), dtype=float)


def delayed(draws):
    dask = pytest.importorskip("dask")
    return da.concatenate([da.from_delayed(dask.delayed(draws)(at, 12), (12,), float) for at in range(4)])


def of_unknown_length(x):
    if isinstance(x, np.ndarray):
        return x
    return x.map_blocks(np.copy, dtype=x.dtype, chunks=((np.nan,) * x.npartitions,))


def centered_and_selected(x, xp):
    centered = x - xp.unique(xp.arange(2)).mean()
    return [centered[centered > 0]]


PROGRAMS = {
    "a mask": lambda x, _: [x[x > 0.5]],
    "two masks": lambda x, _: [x[x > 0.5], x[x <= 0.5], x.sum()],
    "rows": lambda x, _: [x.reshape(-1, 4)[x.reshape(-1, 4).mean(axis=1) > 0.5]],
    "nonzero": lambda x, xp: [x[xp.nonzero(x > 0.5)[0]]],
    "unique": lambda x, xp: [*xp.unique(x, return_inverse=True), x],
    "histogram": lambda x, xp: xp.histogram(x, 4, range=(x.min(), x.max())),
    "bincount": lambda x, xp: [xp.bincount((x * 9).astype(int)), x],
    "objects": lambda x, _: [x[:30].astype(object).astype(float), x],
    "unknown blocks": lambda x, _: [x - of_unknown_length(x).mean()],
    "blocks of a selection": lambda x, _: [of_unknown_length(x[x > 0.5]), x],
    "a step that is used twice": centered_and_selected,
}


def check(program, x, elements, **settings):
    results = da.compute(*PROGRAMS[program](x, da), **settings)
    for result, expected in zip(results, PROGRAMS[program](elements, np), strict=True):
        np.testing.assert_allclose(result, expected, atol=1e-12)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("place", ["memory", "file", "cluster"])
@pytest.mark.parametrize("source", [mapped, delayed])
@pytest.mark.parametrize("program", PROGRAMS)
def test_each_chunk_is_computed_once(program, source, place, draws, monkeypatch):
    if place == "file":
        monkeypatch.setattr(spilling, "ROOM", 0)
    check(program, source(draws), drawn(), engine=InProcess() if place == "cluster" else None)


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS)
def test_large_arrays_under_a_memory_limit(program, draws):
    length = calls.PIECE + 4
    check(program, mapped(draws, length), drawn(length), memory_limit="120 MiB")


def test_chunks_that_nothing_needs_are_not_computed(draws, tmp_path):
    check("a mask", (mapped(draws) * 2)[14:20], drawn()[14:20] * 2)
    assert [path.name for path in tmp_path.iterdir()] == ["1.npy"]


def test_a_function_beside_the_shared_one_runs_once(draws):
    x = mapped(draws)
    other = mapped(lambda number, length: draws(number + 4, length))
    assert len(((x * other).sum() * other)[x > 0.5].compute()) == np.count_nonzero(drawn() > 0.5)


def test_two_inputs_share_a_delayed_step(draws):
    both = pytest.importorskip("dask").delayed(draws)(0, 12)
    values = da.from_delayed(both * 2, (12,), float)
    mask = da.from_delayed(both > 0.5, (12,), bool)
    assert values[mask].compute().min() > 1


def test_a_pickled_array(draws):
    check("a mask", pickle.loads(pickle.dumps(mapped(draws))), drawn())


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_pickled_result(program, draws, tmp_path):
    pickled = pickle.dumps(PROGRAMS[program](mapped(draws), da)[0])
    assert not list(tmp_path.iterdir())
    np.testing.assert_allclose(pickle.loads(pickled).compute(), PROGRAMS[program](drawn(), np)[0], atol=1e-12)


def test_a_later_computation_calls_the_function_again(draws):
    x = mapped(draws)
    selected = x[x > 0.5]
    selected.compute()
    with pytest.raises(FileExistsError):
        selected.compute()


@pytest.mark.parametrize("limit", [None, "100 MiB"])
def test_a_function_on_a_small_selection_from_a_cluster_runs_here(limit):
    x = da.arange(8, chunks=4).persist(engine=InProcess())
    seen = []

    def note(block):
        seen.extend(block)
        return block

    assert x[x > 2].map_blocks(note, dtype=x.dtype).sum().compute(memory_limit=limit) == 25
    assert sorted(seen) == [3, 4, 5, 6, 7]


def copied(elements):
    return da.from_array(elements, 2).map_blocks(np.copy, dtype=elements.dtype)


@pytest.mark.parametrize("room", [0, spilling.ROOM])
@pytest.mark.parametrize("dtype", ["?", "f2", ">i4", "c16", "M8[s]", "U3", "S3", "i2,f8"])
def test_dtypes(dtype, room, monkeypatch):
    monkeypatch.setattr(spilling, "ROOM", room)
    elements = np.arange(15).reshape(5, 3).astype(dtype)
    x = copied(elements)
    selected, last = da.compute(x[da.arange(5) > 1], x[-1, -1])
    assert selected.tolist() == elements[2:].tolist()
    assert last == elements[-1, -1]


class TestTheFile:
    @pytest.fixture(autouse=True)
    def files(self, monkeypatch):
        created = []
        create = scratch_files.create

        def recording():
            file, path = create()
            created.append(file)
            return file, path

        monkeypatch.setattr(scratch_files, "create", recording)
        monkeypatch.setattr(spilling, "ROOM", 100)
        return created

    def test_is_closed_afterwards(self, files, draws):
        check("a mask", mapped(draws), drawn())
        gc.collect()
        assert [file.closed for file in files] == [True]

    def test_is_not_needed_for_a_small_input_of_a_large_array(self, files):
        x = da.ones((100, 4)) * copied(np.arange(4))
        assert x[x > 2].compute().tolist() == [3] * 100
        assert not files

    def test_is_not_needed_for_a_fused_function(self, files):
        x = da.from_array(drawn(), 12).map_blocks(lambda block: block * 2)
        check("a mask", x, drawn() * 2)
        assert not files

    def test_raises_if_the_disk_is_too_small(self, monkeypatch):
        monkeypatch.setattr(shutil, "disk_usage", lambda _: mock.Mock(free=100))
        with pytest.raises(MemoryError, match=r"MB free.*TMPDIR"):
            check("a mask", copied(drawn()), drawn())

    def test_raises_if_the_disk_fills_up(self, monkeypatch):
        monkeypatch.setattr(scratch_files, "append", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
        with pytest.raises(MemoryError, match=r"full.*TMPDIR"):
            check("a mask", copied(drawn()), drawn())

    def test_raises_if_its_directory_is_missing(self, monkeypatch, tmp_path):
        monkeypatch.setenv("TMPDIR", str(tmp_path / "absent"))
        with pytest.raises(MemoryError, match=r"absent.*TMPDIR"):
            check("a mask", copied(drawn()), drawn())


# These compute their edges when they are called, and their counts later.
HISTOGRAMS = {
    "no range": lambda x, xp: xp.histogram(x),
    "a rule": lambda x, xp: xp.histogram(x, "auto"),
    "weights": lambda x, xp: xp.histogram(x * 2, weights=x, density=True),
    "two dimensions": lambda x, xp: xp.histogram2d(x, x * x, weights=x),
    "one range of two": lambda x, xp: xp.histogram2d(x, x, range=[(0, 0.7), None]),
    "edges for one axis": lambda x, xp: xp.histogram2d(x, x, bins=[3, [0, 0.5]]),
    "rows": lambda x, xp: xp.histogramdd(x.reshape(-1, 3), 2),
}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["memory", "cluster"])
@pytest.mark.parametrize("change", [-0.1, 0.1, np.nan])
@pytest.mark.parametrize("program", HISTOGRAMS)
def test_a_histogram_raises_instead_of_losing_elements(program, change, place):
    engine = InProcess() if place == "cluster" else None
    offset = np.zeros(())
    x = da.from_array(drawn(), chunks=12).map_blocks(lambda block: block + offset, dtype=float)
    counts = HISTOGRAMS[program](x, da)[0]
    np.testing.assert_allclose(counts.compute(engine=engine), HISTOGRAMS[program](drawn(), np)[0])
    offset += change
    with pytest.raises(ValueError, match=r"call persist\(\)"):
        counts.compute(engine=engine)


@pytest.mark.parametrize("bins", [4, "auto"])
def test_a_histogram_of_unknown_length_computes_its_input_once(bins, draws):
    counts, _ = da.histogram(of_unknown_length(mapped(draws)), bins)
    np.testing.assert_array_equal(counts.compute(), np.histogram(drawn(), bins)[0])


@pytest.mark.parametrize("change", [-1e-15, 1e-15])
@pytest.mark.parametrize("program", HISTOGRAMS)
def test_a_histogram_counts_elements_that_rounding_moves_beyond_its_edges(program, change):
    offset = np.zeros(())
    x = da.from_array(drawn(), chunks=12).map_blocks(lambda block: block + offset, dtype=float)
    counts = HISTOGRAMS[program](x, da)[0]
    offset += change
    np.testing.assert_allclose(counts.compute(), HISTOGRAMS[program](drawn(), np)[0])
