"""Fits on wide matrices, on objects of xarray, and on rows that a mask selects."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import xarray as xr
from sklearn import decomposition

import coterie.array as da
from coterie import ml


@pytest.mark.slow
@pytest.mark.parametrize("wanted", [None, 3, 0.5])
def test_components_of_a_wide_matrix_are_those_of_scikit_learn(wanted: Any) -> None:
    # A square matrix of this width would take 80 GB.
    data = np.random.default_rng(0).normal(5, size=(12, 100_000)) * np.arange(1, 13)[:, None]
    expected = decomposition.PCA(wanted, svd_solver="full").fit(data)
    for given in (data, da.from_array(data, (5, -1))):
        actual = ml.PCA(wanted).fit(given)
        for name in ("mean_", "explained_variance_", "explained_variance_ratio_", "noise_variance_"):
            np.testing.assert_allclose(getattr(actual, name), getattr(expected, name), atol=1e-9)
        # Centred rows have one dimension less, so the last component is any unit vector.
        np.testing.assert_allclose(actual.components_[:11], expected.components_[:11], atol=1e-9)
        products = actual.components_ @ actual.components_.T
        np.testing.assert_allclose(products, np.eye(actual.n_components_), atol=1e-9)
    data[3, 7] = np.nan
    with pytest.raises(ValueError, match="contains NaN"):
        ml.PCA(wanted).fit(da.from_array(data))


def test_a_chunked_variable_of_xarray_is_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    x = da.random.default_rng(0).normal(size=(100, 2), chunks=10)
    monkeypatch.delattr(xr.Variable, "values")
    samples, targets = xr.DataArray(x), xr.DataArray(x @ [3.0, -1.0])
    model = ml.LinearRegression().fit(samples, y=targets)
    np.testing.assert_allclose(model.coef_, [3, -1])
    assert model.score(samples, targets) == pytest.approx(1)


def test_a_mask_of_samples_and_targets_is_computed_once() -> None:
    data, read = np.random.default_rng(0).normal(size=(100, 3)), []

    def noted(block: Any) -> Any:
        read.append(1)
        return block

    table = da.from_array(data, (25, 3)).map_blocks(noted, meta=data[:0])
    x, y = table[:, :2], table[:, 2]
    ml.LinearRegression().fit(x[y > 0], y[y > 0])
    assert len(read) == 4
