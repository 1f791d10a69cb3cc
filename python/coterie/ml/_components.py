"""Principal components."""

# ruff: noqa: N803, N806 - X is scikit-learn's name for the samples
from __future__ import annotations

from typing import Any, Self

import numpy as np
from sklearn import decomposition  # type: ignore[import-untyped]

from coterie.array import Array
from coterie.array._core.calls import PIECE
from coterie.array._core.types import NDArray
from coterie.ml._estimator import OnChunks
from coterie.ml._moments import joined_factors, triangle


class PCA(OnChunks, decomposition.PCA, blockwise=("transform", "inverse_transform", "score_samples")):  # type: ignore[misc]
    """:class:`sklearn.decomposition.PCA` for data of any size.

    `fit` takes one pass over the data, and a second pass if some columns are almost linearly dependent. With more
    columns than rows, it takes two passes along the columns, and the components must fit in memory.

    Parameters
    ----------
    engine : str or Pool, optional
        The cluster or pool to compute on, such as ``"dask://host:port"``. See :func:`coterie.array.compute`.
    memory_limit : int or str, optional
        The most additional memory that `fit` may use, such as ``"2 GiB"``.
    **parameters
        All parameters of scikit-learn's class. For chunked arrays, `svd_solver` is "auto", "full" or
        "covariance_eigh", which here are the same exact method, and `n_components` is a number.

    Examples
    --------
    >>> import coterie.array as da
    >>> from coterie.ml import PCA
    >>> X = da.random.default_rng(0).normal(size=(100_000, 3), chunks=10_000) * [1, 5, 0.1]
    >>> abs(PCA(1).fit(X).components_).round(1).tolist()
    [[0.0, 1.0, 0.0]]
    """

    _supported = (
        *("copy", "whiten"),
        # These parameters have no effect on the supported solvers.
        *("iterated_power", "n_oversamples", "power_iteration_normalizer", "random_state", "tol"),
    )

    def fit(self, X: Any, y: Any = None) -> Self:
        """Fit the model; see :class:`sklearn.decomposition.PCA`."""
        wanted = self.n_components
        # The only unsupported `n_components` is "mle". In that case, the error message lists these examples.
        counts = (None, 0.95, 10) if wanted == "mle" else (wanted,)
        if self._does_not_support(X, svd_solver=("auto", "full", "covariance_eigh"), n_components=counts):
            return super().fit(X, y)  # type: ignore[no-any-return]
        X, _, _ = self._checked(X)
        count, width = X.shape
        most = min(count, width)
        if wanted is not None and not 0 <= wanted <= most:
            raise ValueError(f"n_components={wanted} must be between 0 and min(n_samples, n_features)={most}")
        mean, values, components = self._of_wide(X) if count < width else self._of_tall(X)
        # As in scikit-learn, choose each component's sign so that its entry of greatest magnitude is positive.
        greatest = np.take_along_axis(components, np.abs(components).argmax(axis=1)[:, None], axis=1)
        components = components * np.sign(greatest)
        variance = values**2 / (count - 1)
        ratio = variance / variance.sum()
        kept = len(components)
        self.n_samples_ = count
        self.n_components_ = kept
        self.mean_ = mean.astype(X.dtype)
        self.noise_variance_ = float(variance[kept:].mean()) if kept < most else 0.0
        self.components_ = components.astype(X.dtype)
        self.explained_variance_ = variance[:kept].astype(X.dtype)
        self.explained_variance_ratio_ = ratio[:kept].astype(X.dtype)
        self.singular_values_ = values[:kept].astype(X.dtype)
        return self

    def _of_tall(self, X: Array | NDArray) -> tuple[NDArray, NDArray, NDArray]:
        """Return the means of the columns, all singular values, and the wanted components."""
        with self._rows(X, None, None, keeps=True) as rows:
            _, mean, factor = triangle(rows, X.shape[1])
            self._check_finite(factor, rows, "X")
        # The triangular factor has the same singular values and right singular vectors as the centered data,
        # but its size is only width × width.
        _, values, components = np.linalg.svd(factor)
        return mean, values, components[: self._kept(values)]

    def _of_wide(self, X: Array | NDArray) -> tuple[NDArray, NDArray, NDArray]:
        """Like `_of_tall`, but in two passes over the columns, which avoids a matrix of width × width."""
        # Size the blocks by element count. Ignore the existing chunks, since a file's chunks often span all columns.
        columns = X.T.rechunk({0: max(PIECE // len(X), 1)}) if isinstance(X, Array) else X.T
        with self._rows(columns, keeps=True, compares=True) as rows:
            factor = rows.total(_centred_factor, merge=joined_factors, least=4 * len(X))
            self._check_finite(factor, rows, "X")
            _, values, left = np.linalg.svd(factor)
            projected = np.concatenate(rows.total(_projected, left[: self._kept(values)].T))
        if rows.order is not None:
            projected = projected[np.argsort(rows.order)]
        # Normalize with QR. Dividing by the singular values would fail for those that are 0.
        return projected[:, 0], values, np.linalg.qr(projected[:, 1:])[0].T

    def _kept(self, values: NDArray) -> int:
        """Return the number of components to keep."""
        wanted = self.n_components
        if wanted is None or not 0 < wanted < 1:
            return len(values) if wanted is None else int(wanted)
        # As in scikit-learn, the components have to explain strictly more than the wanted share.
        return int(np.searchsorted((values**2 / np.sum(values**2)).cumsum(), wanted, side="right")) + 1

    def fit_transform(self, X: Any, y: Any = None) -> Any:
        """Fit the model, and project each row onto the components."""
        return self.fit(X, y).transform(X)

    def score(self, X: Any, y: Any = None) -> float:  # noqa: ARG002 - scikit-learn's parameter
        """Return the mean log-likelihood of the rows."""
        if not isinstance(X, Array):
            return float(super().score(X))
        X, _, _ = self._checked(X, reset=False)
        with self._rows(X) as rows:
            return float(rows.total(_likelihood, self._frozen()) / len(X))


def _centred_factor(columns: NDArray) -> NDArray:
    return np.linalg.qr(columns - columns.mean(axis=1, keepdims=True, dtype=float), mode="r")


def _projected(columns: NDArray, vectors: NDArray) -> list[NDArray]:
    """Return each column's mean and its products with `vectors`. Adding the lists concatenates the blocks."""
    mean = columns.mean(axis=1, keepdims=True, dtype=float)
    return [np.hstack([mean, (columns - mean) @ vectors])]


def _likelihood(x: NDArray, model: PCA) -> float:
    return float(model.score_samples(x).sum(dtype=float))
