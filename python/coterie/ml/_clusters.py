"""K-means clustering."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

from typing import Any, Self

import numpy as np
from sklearn import cluster  # type: ignore[import-untyped]
from sklearn.utils import check_random_state  # type: ignore[import-untyped]

from coterie.array import Array, random
from coterie.ml._estimator import OnChunks
from coterie.ml._moments import joined, spread
from coterie.ml._rows import Rows

__all__ = ["KMeans"]

# Bytes of rows on which the first centers are found.
_SAMPLE = 1 << 23


class KMeans(
    OnChunks,
    cluster.KMeans,  # type: ignore[misc]
    blockwise=("predict", "transform"),
):
    """:class:`sklearn.cluster.KMeans` for data of any size.

    For chunked arrays, scikit-learn finds the initial centers with k-means++ on a random sample of a few
    megabytes. Centers that you pass as `init` are used as they are. Lloyd's algorithm then improves the centers.

    Sampling takes one pass over the data, Lloyd's algorithm about 2 to 20, and `labels_` one more. `labels_` is a
    chunked array that `fit` has already computed, so the model does not need its training file afterward.

    Parameters
    ----------
    engine : str or Pool, optional
        The cluster or pool to compute on, such as ``"dask://host:port"``. See :func:`coterie.array.compute`.
    memory_limit : int or str, optional
        The most additional memory that `fit` may use, such as ``"2 GiB"``.
    **parameters
        All parameters of scikit-learn's class.

    Examples
    --------
    >>> import coterie.array as da
    >>> from coterie.ml import KMeans
    >>> X = da.asarray([[0.0], [1.0], [10.0], [11.0]], chunks=2)
    >>> sorted(KMeans(2, random_state=0).fit(X).cluster_centers_.ravel().tolist())
    [0.5, 10.5]
    """

    cluster_centers_: Any
    _supported = ("copy_x", "init", "max_iter", "n_clusters", "n_init", "random_state", "tol")

    def fit(self, X: Any, y: Any = None, sample_weight: Any = None) -> Self:
        """Find the clusters; see :class:`sklearn.cluster.KMeans`."""
        is_plain = not isinstance(X, Array) and not self._has_settings()
        # scikit-learn's own loop over data in memory uses all CPUs, too.
        if is_plain or self._does_not_support(X, algorithm=("lloyd",), verbose=(0,)):
            return super().fit(X, y, sample_weight)  # type: ignore[no-any-return]
        X, _, sample_weight = self._checked(X, None, sample_weight)
        # However wide the rows are, the sample has about a hundred for each cluster at least.
        share = max(_SAMPLE // (X.shape[1] * X.itemsize), 100 * self.n_clusters) / max(len(X), 1)
        # A row's number depends on its position alone, so the sample is the same for any chunks and engine.
        chance = random.default_rng(check_random_state(self.random_state).randint(1 << 31)).random(len(X))
        with self._rows(X, sample_weight, chance, keeps=True) as rows:
            sample, moments = rows.total(_sample, share, merge=_joined_samples)
            super().fit(sample[0], None, *sample[1:])
            # Otherwise the sample was all rows, and scikit-learn's result is final.
            if share < 1:
                self._improve(rows, *moments)
            # Now, so that the model can be used and saved when the file of the rows is closed.
            labels = rows.each(self.predict)
        self.labels_ = labels.rechunk((X.chunks[0],)) if isinstance(X, Array) else labels.compute()
        return self

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the negative sum of the squared distances to the nearest centers."""
        if not isinstance(X, Array) and not isinstance(sample_weight, Array):
            return float(super().score(X, y, sample_weight))
        X, _, sample_weight = self._checked(X, None, sample_weight, reset=False)
        with self._rows(X, sample_weight, None) as rows:
            middle = self.cluster_centers_.mean(axis=0)
            return -float(rows.total(_distance, middle, self.cluster_centers_ - middle, merge=_farther)[0])

    def fit_transform(self, X: Any, y: Any = None, sample_weight: Any = None) -> Any:
        """Find the clusters, and return the distance of each row to each center."""
        return self.fit(X, y, sample_weight).transform(X)

    def _improve(self, rows: Rows, total: Any, mean: Any, squares: Any) -> None:
        """Improve the centers in passes over all rows, until they hardly move.

        The last arguments are the weight, the mean and the sum of squares of each column.
        """
        is_given = not isinstance(self.init, str) and not callable(self.init)
        variance = squares / total
        # As in scikit-learn, the tolerance is relative to the mean variance of the columns.
        least = self.tol * variance.mean()
        # Differences from the mean lose fewer digits, but cost a copy of the rows. Near 0 it makes no difference.
        middle = mean if (mean**2).sum() > 100 * variance.sum() else None
        offset = 0 if middle is None else middle
        centers: Any = np.array(self.init if is_given else self.cluster_centers_, np.float64) - offset
        for iteration in range(1, self.max_iter + 1):
            self.n_iter_ = iteration
            weights, sums = rows.total(_members, middle, centers)
            if not np.all(np.isfinite(sums)):
                self._check_finite(rows, "X", "sample_weight")
            # np.where() computes both sides, so the divisor must not be 0 even for an empty cluster.
            new_centers = np.where(weights[:, None] > 0, sums / np.maximum(weights, 1e-300)[:, None], centers)
            moved = ((new_centers - centers) ** 2).sum()
            if not weights.all():
                # As in scikit-learn, a cluster without rows restarts at the farthest row.
                new_centers[weights.argmin()] = rows.total(_distance, middle, centers, merge=_farther)[1][1]
            centers = new_centers
            if weights.all() and moved <= least:
                break
        # The centers have moved since the last pass, so their inertia takes one more.
        inertia, _ = rows.total(_distance, middle, centers, merge=_farther)
        self.cluster_centers_ = (centers + offset).astype(self.cluster_centers_.dtype)
        self.inertia_ = float(inertia)


def _sample(x: Any, weight: Any, chance: Any, share: float) -> tuple[Any, ...]:
    """Return rows chosen at random with their weights, and the mean and the spread of all."""
    is_chosen = chance < share
    return tuple(block[is_chosen] for block in (x, weight) if block is not None), spread(x, weight)


def _joined_samples(one: tuple[Any, ...], other: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(map(np.concatenate, zip(one[0], other[0], strict=True))), joined(one[1], other[1])


def _compared(x: Any, middle: Any, centers: Any) -> tuple[Any, Any]:
    """Return the rows relative to `middle`, and their squared distances to the centers, less their own squares."""
    x = np.asarray(x, float) if middle is None else x - middle
    # |x - c|² = |x|² - 2c·x + |c|² makes this one matrix product. |x|² does not affect which center is
    # nearest.
    distances = (-2 * centers) @ x.T
    distances += (centers**2).sum(axis=1)[:, None]
    return x, distances


def _members(x: Any, weight: Any, _chance: Any, middle: Any, centers: Any) -> tuple[Any, Any]:
    """Return the weight and the sum of the rows that are nearest to each center."""
    x, distances = _compared(x, middle, centers)
    # With the members as a matrix of zeros and ones, the sums of all clusters are one product.
    members = (distances == distances.min(axis=0)).astype(float)
    weights = members.sum(axis=1)
    if weights.sum() != len(x):  # a row in the middle of two centers belongs to the first
        members = (distances.argmin(axis=0) == np.arange(len(centers))[:, None]).astype(float)
    if weight is not None:
        members *= weight
    return members.sum(axis=1), members @ x


def _distance(x: Any, weight: Any, _chance: Any, middle: Any, centers: Any) -> tuple[Any, Any]:
    """Return the sum of the squared distances to the nearest centers, and the farthest row with its distance."""
    x, distances = _compared(x, middle, centers)
    nearest = distances.min(axis=0) + np.einsum("ij,ij->i", x, x)
    # Rounding can make the expanded square slightly negative.
    np.maximum(nearest, 0, out=nearest)
    worst = int(nearest.argmax())
    inertia = nearest.sum() if weight is None else nearest @ weight
    # The row is copied, as the block may be borrowed memory that must not be kept.
    return float(inertia), (float(nearest[worst]), x[worst].copy())


def _farther(one: tuple[Any, Any], other: tuple[Any, Any]) -> tuple[Any, Any]:
    return one[0] + other[0], max(one[1], other[1], key=lambda candidate: candidate[0])
