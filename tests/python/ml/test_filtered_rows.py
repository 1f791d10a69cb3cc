"""A filter, and the fit or histogram that uses it, see the same results of a random function."""

from __future__ import annotations

import dask.array
import numpy as np
import pytest

import coterie.array as da
from coterie import ml


@pytest.fixture
def x():
    zeros = da.zeros((400, 2), chunks=(100, 2))
    return zeros.map_blocks(lambda block: np.random.default_rng().random(block.shape), dtype=float)


@pytest.mark.parametrize(
    "select",
    [lambda x, mask: x[mask], lambda x, mask: x[mask, :][:, :2], lambda x, mask: x[da.flatnonzero(mask)]],
)
def test_estimators_see_only_the_selected_rows(x, select) -> None:
    high = select(x, x[:, 0] > 0.8)
    assert ml.StandardScaler().fit(high).mean_[0] > 0.8
    assert ml.PCA(1).fit(high).mean_[0] > 0.8
    assert ml.KMeans(2).fit(high).cluster_centers_[:, 0].min() > 0.8
    assert ml.LinearRegression().fit(high, high[:, 1]).score(high, high[:, 1]) == pytest.approx(1)


@pytest.mark.parametrize("is_filtered", [False, True])
def test_a_split_is_stratified_by_its_own_labels(x, is_filtered) -> None:
    labels = (x[x[:, 1] > 0.2] if is_filtered else x)[:, 0] > 0.5
    train, test = ml.train_test_split(labels, stratify=labels, test_size=0.5)
    assert abs(int(train.sum()) - int(test.sum())) <= 1


def test_lazy_limits_come_from_the_counted_points(x) -> None:
    limits = [(x[:, axis].min(), x[:, axis].max()) for axis in range(2)]
    for _ in range(5):
        assert da.histogramdd(x, 3, limits)[0].sum() == 400
        assert da.histogram(x[:, 0], 3, limits[0])[0].sum() == 400


def test_filtered_coordinates_and_weights_belong_together(x) -> None:
    high = x[:, 0][x[:, 0] > 0.5]
    for limits in (None, [(high.min(), high.max()), (2 * high.min(), 2 * high.max())], [(0.5, 1), (1, 2)]):
        counts = da.histogram2d(high, 2 * high, 2, limits)[0].compute()
        assert counts.trace() == counts.sum() > 0
    assert da.histogram(high, 4, weights=(high > 0.8) * 1.0)[0].compute()[0] == 0


@pytest.mark.parametrize("model", [ml.StandardScaler(), ml.PCA(1)])
def test_a_dask_array_whose_length_varies_is_loaded_once(model) -> None:
    theirs = dask.array.zeros((1600, 2), chunks=100).map_blocks(
        lambda block: np.random.default_rng().random(block.shape), dtype=float
    )
    with pytest.warns(RuntimeWarning, match="had other rows"):
        assert model.fit(theirs[theirs[:, 0] > 0.5]).mean_[0] > 0.7
    with pytest.raises(ValueError, match=r"call persist\(\)"):
        ml.train_test_split(theirs[theirs[:, 0] > 0.5])[0].compute()
