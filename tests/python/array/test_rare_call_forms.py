"""Forms of array calls that few programs use: fields, masks, generators' aliases, and how arrays describe themselves."""

import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array import linalg

A = np.random.default_rng(1).normal(size=(8, 6)).round(2)
MASKED = np.ma.masked_greater(A, 0.5)


def test_a_field_of_records_is_read_and_assigned():
    records = np.zeros(5, [("id", int), ("position", float, 2)])
    x = da.from_array(records.copy(), 2)
    x["id"] = records["id"] = np.arange(5)
    x["position"] = records["position"] = [1.5, 2.5]
    np.testing.assert_array_equal(x.compute(), records)
    np.testing.assert_array_equal(x["position"], records["position"])
    labelled = np.array([(1, "a"), (2, None)], [("id", int), ("label", object)])
    assert da.from_array(labelled, 1)["label"].compute().tolist() == ["a", None]


@pytest.mark.parametrize(
    ("program", "known"),
    [
        (lambda x: da.where(x > 0, x, 7), np.ma.where(MASKED > 0, MASKED, 7)),
        (lambda x: da.dot(x, x.T), np.ma.dot(MASKED, MASKED.T)),
        (lambda x: da.modf(x)[1], np.modf(MASKED)[1]),
        (lambda x: da.pad(x, 1, "edge"), np.ma.masked_greater(np.pad(A, 1, "edge"), 0.5)),
        (lambda x: da.pad(x, 1), np.ma.masked_greater(np.pad(A, 1), 0.5)),
        (lambda x: x[da.arange(8) % 2 == 0], MASKED[::2]),
    ],
)
def test_masks_follow_their_elements(program, known):
    result = program(da.from_array(MASKED, 3)).compute()
    np.testing.assert_array_equal(np.ma.getmaskarray(result), np.ma.getmaskarray(known))
    np.testing.assert_allclose(result.compressed(), known.compressed())


def test_weights_along_an_axis_and_widths_by_axis():
    x, weights = da.from_array(A, 3), np.arange(1, 9)
    settings = {"axis": 0, "method": "inverted_cdf", "weights": weights}
    np.testing.assert_array_equal(da.nanquantile(x, 0.4, **settings), np.quantile(A, 0.4, **settings))
    np.testing.assert_array_equal(da.percentile(x, 30, "lower"), np.percentile(A, 30, method="lower"))
    np.testing.assert_array_equal(da.pad(x, {-1: (1, 2)}), np.pad(A, [(0, 0), (1, 2)]))


def test_calls_that_change_their_argument():
    x, target = da.from_array(np.array([1, np.nan]), 1), np.zeros(2)
    da.nan_to_num(x, copy=False)
    np.put(target, [1, 0], x)
    assert (x.compute().tolist(), target.tolist()) == ([1, 0], [0, 1])


def test_a_tall_matrix_is_factorized_in_pieces(monkeypatch):
    monkeypatch.setattr(linalg, "_PIECE", 64)
    tall = np.random.default_rng(2).normal(size=(301, 3))
    q, r = da.compute(*linalg.qr(da.from_array(tall, (70, 3))))
    np.testing.assert_allclose(q @ r, tall, atol=1e-12)
    np.testing.assert_allclose(q.T @ q, np.eye(3), atol=1e-12)
    u, s, v = da.compute(*linalg.svd(da.from_array(tall, (70, 3))))
    np.testing.assert_allclose(u * s @ v, tall, atol=1e-12)
    np.testing.assert_allclose(s, np.linalg.svd(tall, compute_uv=False))
    square = tall.T @ tall
    np.testing.assert_allclose(
        linalg.solve(da.asarray(square), da.asarray(square), assume_a="pos"), np.eye(3), atol=1e-12
    )


def test_random_numbers_of_further_types_are_in_their_range():
    generator, state = da.random.default_rng(1), da.random.RandomState(1)
    for floats in (generator.random(500, np.float32).compute(), state.random_sample(500).compute()):
        assert 0 <= floats.min() < 0.1
        assert 0.9 < floats.max() < 1
    assert set(generator.integers(0, 2, 50, bool).compute().tolist()) == {False, True}
    assert set(state.random_integers(3, size=50).compute().tolist()) == {1, 2, 3}
    assert state.tomaxint(50).compute().min() >= 0
    assert generator.multinomial(7, [0.5, 0.5], size=3).sum(axis=1).compute().tolist() == [7, 7, 7]


def test_automatic_chunks_keep_to_a_limit():
    x = da.ones((100, 100), chunks=-1)
    for wish in ("auto", {0: "auto"}, ("auto", -1)):
        assert np.prod(x.rechunk(wish, block_size_limit=8000).chunksize) <= 1000


def test_arrays_describe_themselves_without_being_computed():
    def fail(block):
        raise AssertionError(block)

    x = da.ones(10, chunks=5).map_blocks(fail, dtype=float)
    assert x.to_svg().startswith("<svg")
    assert "unknown" in x[x > 0]._repr_html_()
    assert "TiB" in da.ones(1 << 40)._repr_html_()
    assert "what the mask leaves" in x[x > 0].explain()
    assert "whole arrays" in da.unique(x).explain()
    assert "fail" in da.ma.masked_greater(x, 1).explain()


def test_xarray_keeps_and_accumulates_chunked_arrays():
    labelled = xr.DataArray(np.where(A > 0, np.nan, A), dims=("time", "site"))
    chunked = labelled.chunk({"time": 3}, chunked_array_type="coterie")
    assert chunked.persist().chunks == chunked.chunks
    xr.testing.assert_allclose(chunked.persist().cumsum("time").compute(), labelled.cumsum("time"))
