"""K-means finds the clusters of scikit-learn, also for rows whose distances are hard to compute exactly."""

# ruff: noqa: N806 - X is scikit-learn's name for the samples
import numpy as np
import pytest
from sklearn import cluster, datasets

from coterie import ml
from coterie.ml import _clusters
from support.arrays.estimators import assert_same, chunked


@pytest.mark.parametrize(("sample", "offset"), [(1 << 23, 0), (10_000, 0), (10_000, 1e6)])
def test_clusters_from_given_centres_are_those_of_scikit_learn(
    sample: int, offset: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_clusters, "_SAMPLE", sample)
    X, _ = datasets.make_blobs(3000, 5, centers=7, cluster_std=2.0, random_state=0)
    X += offset
    expected = cluster.KMeans(7, init=X[:7], n_init=1, tol=0).fit(X)
    actual = ml.KMeans(7, init=X[:7], n_init=1, tol=0).fit(*chunked(X))
    assert_same(actual, expected, "cluster_centers_", "inertia_", "labels_")
    assert actual.score(*chunked(X)) == pytest.approx(-expected.inertia_)


@pytest.mark.slow
def test_k_means_labels_single_precision_rows_that_lie_far_from_zero() -> None:
    random = np.random.default_rng(0)
    labels = random.integers(3, size=600)
    X = (random.normal(size=(600, 2)) + labels[:, None] * 50 + 1e6).astype(np.float32)
    start = X[[labels.tolist().index(label) for label in range(3)]]
    np.testing.assert_array_equal(ml.KMeans(3, init=start).fit(*chunked(X)).labels_, labels)


@pytest.mark.parametrize(("dtype", "outlier"), [(np.float32, 99_999), (np.float64, 999_999_999)])
def test_one_distant_center_does_not_spoil_the_score_of_k_means(dtype: type, outlier: int) -> None:
    X = datasets.make_blobs(600, 3, centers=4, random_state=0)[0].astype(dtype)
    X[0] = outlier
    model = ml.KMeans(5, random_state=0).fit(X)
    squares = ((X[:, None].astype(float) - model.cluster_centers_) ** 2).sum(axis=2)
    assert model.score(*chunked(X)) == pytest.approx(-squares.min(axis=1).sum())


def test_the_inertia_of_k_means_is_exact_for_few_rows_that_lie_far_apart() -> None:
    X = np.random.default_rng(0).normal(size=(3000, 2)).astype(np.float32)
    X[:1500] += 1e5
    X[:700] += 30
    model = ml.KMeans(3, init=X[[0, 1000, 2000]]).fit(*chunked(X))
    squares = ((X[:, None].astype(float) - model.cluster_centers_) ** 2).sum(axis=2)
    assert model.inertia_ == pytest.approx(squares.min(axis=1).sum())


def test_the_labels_of_k_means_do_not_come_from_the_predict_of_a_subclass() -> None:
    class Shifted(ml.KMeans):
        def predict(self, x):
            return super().predict(x) + 100

    X, _ = datasets.make_blobs(100, centers=2, random_state=0)
    assert np.unique(Shifted(2).fit(*chunked(X)).labels_).compute().tolist() == [0, 1]


@pytest.mark.usefixtures("blocks")
def test_weighted_clusters_are_those_of_scikit_learn_also_if_one_becomes_empty():
    X, _ = datasets.make_blobs(300, centers=3, random_state=0)
    weights, start = np.arange(300) % 3 + 1.0, np.array([X[0], X[1], [99.0, 99.0]])
    expected = cluster.KMeans(3, init=start, n_init=1).fit(X, sample_weight=weights)
    model = ml.KMeans(3, init=start, n_init=1)
    distances = model.fit_transform(*chunked(X), sample_weight=weights)
    assert_same(model, expected, "cluster_centers_", "inertia_")
    np.testing.assert_allclose(distances, expected.transform(X), atol=1e-4)
    assert model.score(X) == pytest.approx(expected.score(X))
    assert (
        ml.KMeans(3, random_state=0).fit(*chunked(X), sample_weight=weights).inertia_
        < 1.01 * expected.inertia_
    )
