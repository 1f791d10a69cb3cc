"""Dask arrays whose chunks are masked or vary, as arguments of Coterie's functions. NumPy is the oracle."""

import contextlib
import multiprocessing
import operator
import pickle
import threading

import dask.array
import numpy as np
import pytest

import coterie.array as da
from coterie.array._core import spilling
from coterie.exceptions import UnavailableError

MATRIX = np.cov(np.random.default_rng(0).random((4, 9)))
INTEGERS = np.array([0, 1, 1, 2, 3, 5])

RESPECTING = ["argsort", "gradient", "median", "sort", "unique"]


def masked(values):
    return np.ma.masked_equal(values, values.max()) if isinstance(values, np.ndarray) else values


def lazy(values):
    return dask.array.from_array(values, chunks=3) if isinstance(values, np.ndarray) else values


def assert_same(result, expected):
    if isinstance(expected, (list, tuple)):
        for pair in zip(result, expected, strict=True):
            assert_same(*pair)
    else:
        assert not hasattr(result, "mask")
        np.testing.assert_allclose(np.asarray(result), np.asarray(expected), atol=1e-12)


@pytest.mark.parametrize("name", RESPECTING)
@pytest.mark.parametrize("derive", [lambda x: x, lambda x: da.asarray(x) * 1, lambda x: da.concatenate([x])])
def test_an_array_without_masked_elements_is_an_ordinary_one(name, derive):
    x = derive(lazy(np.ma.array(MATRIX)))
    assert_same(getattr(da, name)(x), getattr(np, name)(MATRIX))


@pytest.mark.parametrize("position", [0, -1])
def test_a_mask_in_any_chunk_is_kept(position):
    values = np.ma.masked_equal(INTEGERS, INTEGERS[position])
    assert da.mean(lazy(values)).compute() == values.mean()


def test_elements_that_are_masked_later_are_refused():
    missing = []
    x = lazy(INTEGERS).map_blocks(lambda block: np.ma.array(block, mask=np.isin(block, missing)))
    total = da.median(x)
    missing.append(5)
    with pytest.raises(TypeError, match="masked elements"):
        total.compute()


@pytest.mark.parametrize(
    "name", ["cumsum", "cumprod", "min", "max", "argmin", "argmax", "median", "percentile", "quantile"]
)
def test_functions_that_skip_nan_skip_masked_floats(name):
    values = np.ma.masked_outside([-99, 1, np.nan, 2, 4, 99], 0, 9)
    function = operator.attrgetter(f"nan{name}")
    others = [0.5] if name.endswith("ile") else []
    result = function(da)(lazy(values), *others).compute()
    expected = function(np)(values.filled(np.nan), *others)
    assert np.all(result == expected)
    assert np.ma.count_masked(result) == (2 if name.startswith("cum") else 0)


@pytest.mark.parametrize("name", ["argwhere", "flatnonzero", "nonzero"])
@pytest.mark.parametrize("convert", [lazy, da.from_array])
def test_masked_elements_count_as_zero_in_a_search(name, convert):
    values = masked(MATRIX) > 0
    assert_same(getattr(da, name)(convert(values)), getattr(np, name)(values))


def test_a_ufunc_masks_undefined_results():
    x = lazy(np.ma.array([-1.0, 1, 4, 9]))
    with np.errstate(invalid="ignore"):
        assert da.sqrt(x).compute(scheduler="sync").tolist() == [None, 1, 2, 3]
    assert da.median(da.abs(x)).compute() == 2.5
    assert np.ma.isMaskedArray(da.add.outer(x, x).compute())


def test_from_dask_does_not_read_the_mask():
    x = lazy(INTEGERS).map_blocks(lambda _: 1 / 0, meta=np.ma.empty(0))
    assert da.from_dask(x).mask.shape == INTEGERS.shape


def test_masked_arrays_as_counts_and_in_lists():
    values = masked(INTEGERS)
    x = lazy(values)
    with pytest.raises(TypeError, match="masked elements"):
        da.repeat(INTEGERS, x).compute()
    assert da.ones_like([x, x]).compute().tolist() == [np.ones_like(values).tolist()] * 2


def varying():
    generator = np.random.default_rng(0)
    return dask.array.zeros(60, chunks=20).map_blocks(lambda block: generator.standard_cauchy(block.shape))


@pytest.mark.parametrize("room", [0, spilling.ROOM])
@pytest.mark.parametrize(
    "program",
    [
        da.histogram,
        lambda x: da.histogram(da.abs(x)),
        lambda x: da.histogram(x, "sturges"),
        lambda x: da.histogram([x[:30], x[30:]]),
        lambda x: da.histogram(x, weights=np.ones(60)),
        lambda x: da.histogram2d(x, x),
        lambda x: da.histogram2d(np.arange(60), x, range=[(0, 60), None]),
        lambda x: da.histogramdd(x[:, None]),
    ],
)
def test_a_histogram_counts_all_elements_of_varying_chunks(program, room, monkeypatch):
    monkeypatch.setattr(spilling, "ROOM", room)
    counts = program(varying())[0]
    assert pickle.loads(pickle.dumps(counts)).compute().sum() == 60


def test_a_histogram_takes_a_range_of_dask_scalars():
    x = varying()
    assert da.histogram(x, range=(x.min(), x.max()))[0].compute().sum() == 60


def selected(values):
    return lazy(values)[lazy(np.ones(len(values), bool))]


def test_a_mask_that_dask_does_not_declare():
    values = masked(INTEGERS)
    assert da.negative(selected(values)).compute().tolist() == (-values).tolist()
    for x in (selected(values), dask.array.from_delayed(dask.delayed(values), (6,), values.dtype)):
        assert_same(da.ma.getmaskarray(x), values.mask)
        for function in (da.from_dask, da.sum, lambda x: da.histogram(x)[0]):
            with pytest.raises(TypeError, match=r"map_blocks\(np.ma.asarray\)"):
                function(x).compute()
        assert da.sum(x.map_blocks(np.ma.asarray)).compute() == values.sum()


def test_fill_values_and_diagonals():
    values = masked(INTEGERS)
    x = lazy(values)
    assert_same(da.ma.filled(x), values.filled())
    assert da.diag(x).compute().tolist() == np.ma.diag(values).tolist()


@pytest.mark.parametrize(
    "program",
    [
        lambda x, xp: xp.average(x, weights=abs(MATRIX)),
        lambda x, xp: xp.average(MATRIX, weights=abs(x)),
        lambda x, xp: xp.cov(MATRIX, aweights=abs(x[:, 0])),
        lambda x, xp: len(xp.ravel(x)),
        lambda x, xp: xp.shape(x),
        lambda x, xp: xp.sort(x).shape,
        lambda x, xp: (xp.sort(x) + 1).size,
        lambda x, xp: xp.flip(x).nbytes,
        lambda x, xp: np.shape(xp.flip(x)),
        lambda x, xp: np.size(xp.flip(x)),
        lambda x, xp: xp.random.default_rng().normal(x, 0),
        lambda x, xp: xp.split(x, 2),
        lambda x, xp: xp.linalg.det(x),
        lambda x, xp: xp.linalg.solve(MATRIX, x),
    ],
)
def test_an_unknown_length_is_computed_when_it_is_needed(program):
    assert_same(program(selected(MATRIX), da), program(MATRIX, np))


def test_dask_computes_operands_of_unknown_length_together():
    drawn = selected(MATRIX).map_blocks(
        lambda block: np.random.default_rng().random(block.shape), meta=MATRIX
    )
    x = da.asarray(drawn)
    assert not dask.array.map_blocks(np.subtract, x, x * 1).compute().any()


def test_an_unknown_length_is_not_computed_before_it_is_needed():
    reads = []
    x = selected(INTEGERS).map_blocks(lambda block: reads.append(1) or block, meta=INTEGERS[:0])
    y = da.flip(x) + 1
    assert "nan" in repr(y)
    assert not reads
    target = np.zeros(6)
    y.store(target)
    assert_same(target, INTEGERS[::-1] + 1)
    assert len(reads) == 2


@pytest.mark.requires(package="distributed")
class TestDasksDefaultClient:
    @pytest.fixture
    def client(self):
        import distributed  # noqa: PLC0415

        options = {"n_workers": 1, "threads_per_worker": 1, "host": "127.0.0.1", "dashboard_address": None}
        options["scheduler_kwargs"] = {"dashboard_address": "127.0.0.1:0"}  # otherwise it takes port 8787
        # A client that is closed inside its own `with` block would remain Dask's default scheduler.
        client = distributed.Client(processes=False, protocol="tcp", **options)
        yield client
        client.close()

    def test_computes_the_chunks(self, client):
        def on_worker(block):
            return np.full(block.shape, "Dask" in threading.current_thread().name)

        x = lazy(INTEGERS).map_blocks(on_worker, dtype=bool)
        total = da.sum(x)
        assert total.compute() == 6
        assert total.compute(scheduler="sync") == 6
        with pytest.warns(RuntimeWarning, match="Client is active"):
            assert da.from_dask(x).sum().compute() == 0
        assert pickle.loads(pickle.dumps(total)).compute() == 0
        with dask.config.set(scheduler="sync"):
            assert da.sum(x).compute() == 0
        client.close()
        assert total.compute() == 0

    def test_must_be_open_while_it_holds_an_input(self, client):
        x = lazy(INTEGERS).persist()
        frame = x.to_dask_dataframe().persist()
        inputs = x, x * 1, x[x > 0], x[x > 0].persist(), dask.array.ma.masked_equal(x, 0), frame
        totals = [*map(da.sum, inputs), da.map_blocks(np.sort, x).sum()]
        where = da.map_blocks(lambda block: block * ("Dask" in threading.current_thread().name), x)
        assert {one.compute() for one in (*totals, where.sum())} == {12}
        client.close()
        for total in totals:
            with pytest.raises(UnavailableError, match="closed"):
                total.compute()

    def test_releases_them_after_an_error(self, client):
        x = lazy(INTEGERS).map_blocks(lambda block: block + 1 // int(block[0]), meta=INTEGERS[:0])
        with pytest.raises(ZeroDivisionError):
            da.sum(x).compute()
        client.nthreads()  # futures are released on the client's event loop
        assert not client.futures

    def test_is_not_awaited_by_its_own_tasks(self, client):
        def job():
            return da.sum(dask.array.ones(6, chunks=3)).compute()

        assert client.submit(job).result(timeout=20) == 6

    @pytest.mark.skipif("fork" not in multiprocessing.get_all_start_methods(), reason="needs fork")
    @pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
    @pytest.mark.usefixtures("client")
    @pytest.mark.parametrize("persists", [False, True])
    @pytest.mark.parametrize("make", [lazy, selected])
    def test_is_not_awaited_by_a_forked_child(self, make, persists):
        x = make(INTEGERS)
        total = da.sum(x.persist() if persists else x)

        def compute():
            with pytest.raises(UnavailableError, match="parent") if persists else contextlib.nullcontext():
                assert_same(total, 12)

        child = multiprocessing.get_context("fork").Process(target=compute)
        child.start()
        child.join(20)
        child.kill()
        assert child.exitcode == 0
