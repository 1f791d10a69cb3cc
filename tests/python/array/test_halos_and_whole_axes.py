"""Operations that need neighbours or whole axes work on pieces, and keep the chunks."""

from __future__ import annotations

from typing import Any

import dask
import numpy as np
import pytest
import xarray as xr

import coterie.array as da
from coterie.array._core import calls
from support.arrays.counted_source import Counted

A = np.random.default_rng(0).normal(size=(9, 4, 5, 6))


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PIECE", 16)


@pytest.mark.parametrize("edge_order", [1, 2])
@pytest.mark.parametrize("step", [0.5, np.arange(9.0) ** 2])
def test_a_gradient_keeps_the_chunks_and_reads_a_halo(step: Any, edge_order: Any) -> None:
    read: set[int] = set()

    def noted(block: Any, block_id: Any) -> Any:
        read.add(block_id[0])
        return block

    x = da.from_array(A, (1, 4, 5, 3)).map_blocks(noted, meta=A[:0])
    slopes = da.gradient(x, step, axis=0, edge_order=edge_order)
    assert slopes.chunks == x.chunks == da.push(x, None, 0).chunks
    slopes[4].compute()
    assert read == set(range(4 - edge_order, 5 + edge_order))
    np.testing.assert_allclose(slopes, np.gradient(A, step, axis=0, edge_order=edge_order))
    with pytest.raises(ValueError, match="match the length"):
        da.gradient(x, np.arange(10), axis=0)


@pytest.mark.slow
@pytest.mark.parametrize("axis", [(1, 3), (3, 0), (0, 2, 3), (2,)])
@pytest.mark.parametrize("keepdims", [False, True])
def test_quantiles_over_several_axes_need_no_whole_array(axis: Any, keepdims: bool) -> None:
    holes = np.where(A > 1.5, np.nan, A)
    cases = [("median", A, ()), ("nanmedian", holes, ()), ("quantile", A, ([0.2, 0.7],))]
    for name, data, q in (*cases, ("nanquantile", holes, ([0.2, 0.7],)), ("percentile", holes, (30,))):
        actual = getattr(da, name)(da.from_array(data, 2), *q, axis=axis, keepdims=keepdims)
        assert "whole arrays" not in actual.explain()
        expected = getattr(np, name)(data, *q, axis=axis, keepdims=keepdims)
        np.testing.assert_allclose(actual.compute(), expected, strict=True)


@pytest.mark.slow
def test_a_large_chunk_is_cut_for_xarrays_functions_but_not_for_users() -> None:
    plain = xr.DataArray(A, {"t": np.arange(9.0)}, ("t", "x", "y", "z"))
    chunked, times = plain.chunk(t=3, chunked_array_type="coterie"), np.linspace(0, 8, 20)
    actual = chunked.interp(t=times)
    assert "whole arrays" not in actual.data.explain()
    assert "_interpnd" in actual.data.explain()
    assert actual.chunks[1:] == chunked.chunks[1:]
    xr.testing.assert_allclose(actual.compute(), plain.interp(t=times))
    centred = da.apply_gufunc(lambda block: block - block.mean(), "(i)->(i)", da.from_array(A, -1))
    np.testing.assert_allclose(centred, A - A.mean())


def test_only_the_delayed_objects_that_are_needed_are_computed() -> None:
    read = []

    def image(number: int) -> Any:
        read.append(number)
        return np.full((3, 4), float(number))

    stack = da.stack([da.from_delayed(dask.delayed(image)(number), (3, 4), float) for number in range(20)])
    assert stack[5].sum().compute() == 60
    assert read == [5]
    read.clear()
    np.testing.assert_array_equal((stack - stack.mean(axis=0))[:, 0, 0], np.arange(20) - 9.5)
    assert sorted(read) == list(range(20))


@pytest.mark.parametrize(("minlength", "passes"), [(7, 1), (9, 1), (6, 1), (0, 2)])
def test_counts_within_minlength_take_one_pass(minlength: int, passes: int) -> None:
    data = np.arange(200) % 7
    source = Counted(data)
    counts = da.bincount(da.from_array(source, 50), data / 2, minlength)
    np.testing.assert_array_equal(counts.compute(), np.bincount(data, data / 2, minlength))
    assert sum(source.reads) == 200 * passes
