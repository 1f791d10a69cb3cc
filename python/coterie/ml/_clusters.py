"""K-means clustering."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

import copy
import functools
from typing import Any, NamedTuple, Self

import numpy as np
from sklearn import cluster  # type: ignore[import-untyped]
from sklearn.utils import check_random_state  # type: ignore[import-untyped]
from sklearn.utils.validation import check_is_fitted, validate_data  # type: ignore[import-untyped]

from coterie.array import Array, random
from coterie.array._core.types import DType, NDArray
from coterie.ml._estimator import OnChunks, check_weight, is_chunked
from coterie.ml._moments import Moments, spread
from coterie.ml._rows import Rows

# The size in bytes of the sample from which the initial centers are found.
_SAMPLE = 1 << 23
# A pair of a random sample and the moments of all rows. The sample is a tuple with a list of row blocks and,
# if the rows are weighted, a list of weight blocks.
_Sample = tuple[tuple[list[NDArray], ...], Moments]


class KMeans(OnChunks, cluster.KMeans, blockwise=("predict", "transform")):  # type: ignore[misc]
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
        # Leave in-memory data to scikit-learn, whose implementation already uses all CPUs.
        if is_plain or self._does_not_support(X, algorithm=("lloyd",), verbose=(0,)):
            return super().fit(X, y, sample_weight)  # type: ignore[no-any-return]
        X, _, sample_weight = self._checked(X, None, sample_weight)
        # Sample at least about 100 rows per cluster, even if the rows are wide.
        share = max(_SAMPLE // (X.shape[1] * X.itemsize), 100 * self.n_clusters) / max(len(X), 1)
        # A row's random number depends only on its index, so neither the chunking nor the engine affects the sample.
        chance = random.default_rng(check_random_state(self.random_state).randint(1 << 31)).random(len(X))
        with self._rows(X, sample_weight, chance, keeps=True, compares=True) as rows:
            sampled, moments = rows.total(_sample, share)
            self._check_finite(moments.squares, rows, "X", "sample_weight")
            check_weight(moments.weight.max())
            sample, *weights = map(np.concatenate, sampled)
            super().fit(sample, None, *weights)
            mean = moments.mean
            variance = moments.squares / moments.weight
            # Subtracting the mean from the rows preserves precision, but costs a copy of the rows. It is skipped if the
            # mean is near 0, where it gains nothing.
            middle = mean if (mean**2).sum() > 100 * variance.sum() else None
            # If `share` is 1 or more, the sample contained all rows, and scikit-learn's centers are final.
            if share < 1:
                self._improve(rows, middle, variance)
            centers = self.cluster_centers_.astype(float) - (0 if middle is None else middle)
            self.inertia_ = rows.total(_distance, middle, centers).inertia
            # The labels are computed now, so that the model can be used and saved after the training file is closed.
            labels = rows.each(functools.partial(KMeans.predict, self._frozen()))
        self.labels_ = labels.rechunk((X.chunks[0],)) if isinstance(X, Array) else labels.compute()
        return self

    def score(self, X: Any, y: Any = None, sample_weight: Any = None) -> float:
        """Return the negative sum of the squared distances to the nearest centers."""
        if not is_chunked(X, sample_weight):
            model, X, _ = self._centered(X)
            return float(cluster.KMeans.score(model, X, y, sample_weight))
        X, _, sample_weight = self._checked(X, None, sample_weight, reset=False)
        with self._rows(X, sample_weight, None) as rows:
            # Unlike their mean, the median of the centers stays near the data if one center is an outlier.
            middle = np.median(self.cluster_centers_, axis=0).astype(float)
            distances = rows.total(_distance, middle, self.cluster_centers_ - middle)
            self._check_finite(np.array(distances.inertia), rows, "X", "sample_weight")
        check_weight(distances.weight)
        return -distances.inertia

    def predict(self, X: Any) -> Any:
        """Return the index of the nearest center for each row."""
        model, X, _ = self._centered(X)
        return cluster.KMeans.predict(model, X)

    def transform(self, X: Any) -> Any:
        """Return the distance of each row to each center."""
        model, X, dtype = self._centered(X)
        return np.asarray(cluster.KMeans.transform(model, X), dtype)

    def fit_transform(self, X: Any, y: Any = None, sample_weight: Any = None) -> Any:
        """Find the clusters, and return the distance of each row to each center."""
        return self.fit(X, y, sample_weight).transform(X)

    def _centered(self, X: Any) -> tuple[Self, Any, DType | None]:
        """Return a model and rows whose distances scikit-learn computes precisely, and the dtype of those distances.

        It expands |x - c|², which loses all digits far from 0, and it needs rows of the same dtype as the centers.
        """
        check_is_fitted(self)
        centers = self.cluster_centers_
        middle = np.median(centers, axis=0).astype(float)
        is_near = middle @ middle <= 100 * np.median(((centers - middle) ** 2).sum(axis=1))
        if hasattr(X, "nnz") or (is_near and isinstance(X, np.ndarray) and X.dtype == centers.dtype):
            return self, X, None
        X = validate_data(self, X, reset=False, dtype=[np.float64, np.float32])
        model: Any = copy.copy(self)
        model.cluster_centers_ = centers - middle
        vars(model).pop("feature_names_in_", None)  # the names were checked above, and the rows have none now
        return model, X - middle, np.result_type(X, centers)

    def _improve(self, rows: Rows, middle: NDArray | None, variance: NDArray) -> None:
        """Improve the centers in passes over all rows, until they hardly move."""
        is_given = not isinstance(self.init, str) and not callable(self.init)
        # As in scikit-learn, the tolerance is relative to the mean variance of the columns.
        least = self.tol * variance.mean()
        offset = 0 if middle is None else middle
        centers = np.array(self.init if is_given else self.cluster_centers_, np.float64) - offset
        for iteration in range(1, self.max_iter + 1):
            self.n_iter_ = iteration
            weights, sums = rows.total(_members, middle, centers)
            self._check_finite(sums, rows, "X", "sample_weight")
            # np.where() computes both sides, so the divisor must not be 0 even for an empty cluster.
            means = sums / np.maximum(weights, 1e-300)[:, None]
            new_centers = np.where(weights[:, None] > 0, means, centers)
            moved = ((new_centers - centers) ** 2).sum()
            if not weights.all():
                # As in scikit-learn, move an empty cluster's center to the row that is farthest from any center.
                new_centers[weights.argmin()] = rows.total(_distance, middle, centers).farthest_row
            centers = new_centers
            if weights.all() and moved <= least:
                break
        self.cluster_centers_ = (centers + offset).astype(self.cluster_centers_.dtype)


def _sample(x: NDArray, weight: NDArray | None, chance: NDArray, share: float) -> _Sample:
    is_chosen = chance < share
    return tuple([block[is_chosen]] for block in (x, weight) if block is not None), spread(x, weight)


def _compared(x: NDArray, middle: NDArray | None, centers: NDArray) -> tuple[NDArray, NDArray]:
    """Return the rows minus `middle`, and their squared distances to the centers without the term |x|²."""
    x = np.asarray(x, float) if middle is None else x - middle
    # With |x - c|² = |x|² - 2c·x + |c|², the distances take one matrix product. |x|² is the same for all centers.
    distances = (-2 * centers) @ x.T
    distances += (centers**2).sum(axis=1)[:, None]
    return x, distances


def _members(
    x: NDArray, weight: NDArray | None, _chance: object, middle: NDArray | None, centers: NDArray
) -> tuple[NDArray, NDArray]:
    """Return, for each center, the total weight and the sum of the rows that are nearest to it."""
    x, distances = _compared(x, middle, centers)
    # Cluster membership is a matrix of zeros and ones, so one matrix product gives the sums of all clusters.
    members = (distances == distances.min(axis=0)).astype(float)
    if members.sum() != len(x):  # a row that is equally near to two centers belongs to the first
        members = (distances.argmin(axis=0) == np.arange(len(centers))[:, None]).astype(float)
    if weight is not None:
        members *= weight
    return members.sum(axis=1), members @ x


class _Distances(NamedTuple):
    """The sum of the squared distances to the nearest centers, the total weight, and the farthest row."""

    inertia: float
    weight: float
    greatest: float
    farthest_row: NDArray

    def merge(self, other: _Distances) -> _Distances:
        farther = other if other.greatest > self.greatest else self
        return farther._replace(inertia=self.inertia + other.inertia, weight=self.weight + other.weight)


def _distance(
    x: NDArray, weight: NDArray | None, _chance: object, middle: NDArray | None, centers: NDArray
) -> _Distances:
    x, distances = _compared(x, middle, centers)
    # Subtract the nearest center, because |x|² - 2c·x + |c|² is imprecise for a row that is far from `middle`.
    differences = centers[distances.argmin(axis=0)]
    differences -= x
    nearest = np.einsum("ij,ij->i", differences, differences)
    worst = int(nearest.argmax())
    inertia = nearest.sum() if weight is None else nearest @ weight
    # Copy the row, because the block's memory may be borrowed, and the result must not refer to it.
    return _Distances(
        float(inertia), len(x) if weight is None else weight.sum(), float(nearest[worst]), x[worst].copy()
    )
