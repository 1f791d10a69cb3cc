"""Means, variances and triangular factors of rows, from one pass over them."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from scipy import linalg  # type: ignore[import-untyped]

from coterie.array._core.types import NDArray
from coterie.ml._rows import Rows

# If the reciprocal condition number is below this, the Gram matrix has lost half of its significant digits.
_LEAST_CONDITION = float(np.sqrt(np.finfo(float).eps))
# The sum of squared deviations is computed by subtracting two sums. The result keeps 13 significant digits as
# long as it is at least `_LEAST_SHARE` times the sum of squares.
_LEAST_SHARE = 1e-3


class Moments(NamedTuple):
    """The total weight, the mean and the sum of squared deviations of each column."""

    weight: NDArray
    mean: NDArray
    squares: NDArray

    def merge(self, other: Moments) -> Moments:
        """Combine the moments of two blocks (Chan, Golub and LeVeque 1983)."""
        weight = self.weight + other.weight
        share = other.weight / np.maximum(weight, np.finfo(float).tiny)
        apart = other.mean - self.mean
        squares = self.squares + other.squares + apart**2 * self.weight * share
        return Moments(weight, self.mean + apart * share, squares)


def spread(x: NDArray, weight: NDArray | None) -> Moments:
    """Return the moments of a block, ignoring nan."""
    x = np.asarray(x, float)
    weight = np.ones(len(x)) if weight is None else weight
    total, sums = np.full(x.shape[1], weight.sum()), weight @ x
    is_missing = None
    # Any nan makes its column's sum nan, so the elements need to be tested only if a sum is nan.
    if np.isnan(sums).any():
        is_missing = np.isnan(x)
        x = np.where(is_missing, 0, x)
        total, sums = total - weight @ is_missing, weight @ x
    mean = sums / np.maximum(total, np.finfo(float).tiny)
    squares = weight @ np.square(x)
    deviations = squares - sums * mean
    # The subtraction loses precision if a column varies little around a large mean. Only then are the deviations
    # computed directly.
    if not np.all(deviations >= _LEAST_SHARE * squares):
        apart = x - mean
        if is_missing is not None:
            apart[is_missing] = 0
        deviations = weight @ np.square(apart, out=apart)
    return Moments(total, mean, deviations)


def _rooted(x: NDArray, y: NDArray | None, weight: NDArray | None) -> list[NDArray]:
    """Return the square roots of a block's weights, and the samples and targets multiplied by these roots."""
    columns = [np.asarray(x, float), *([] if y is None else [np.asarray(y, float).reshape(len(x), -1)])]
    if weight is None:
        return [np.ones(len(x)), *columns]
    # Scale by the square roots of the weights, so that the product of two columns contains each weight once.
    root = np.sqrt(weight)
    return [root, *(rows * root[:, None] for rows in columns)]


def _products(x: NDArray, y: NDArray | None, weight: NDArray | None) -> tuple[Any, ...]:
    """Return a block's total weight, followed by a pair for the samples and a pair for the targets.

    Each pair has the matrix product with the samples, and the column sums.
    """
    root, rows, *targets = _rooted(x, y, weight)
    # Compute the matrix products before the sums, because the products load the rows into the CPU cache.
    pairs = [(rows.T @ columns, root @ columns) for columns in (rows, *targets)]
    return float(root @ root), *pairs


def _factor(x: NDArray, y: NDArray | None, weight: NDArray | None, mean: NDArray) -> NDArray:
    root, *columns = _rooted(x, y, weight)
    return np.linalg.qr(np.hstack(columns) - np.outer(root, mean), mode="r")


def joined_factors(one: NDArray, other: NDArray) -> NDArray:
    """Combine the triangular factors of two blocks by stacking them and factorizing the result, as in TSQR."""
    return np.linalg.qr(np.concatenate([one, other]), mode="r")


def triangle(rows: Rows, width: int, is_centred: bool = True) -> tuple[NDArray, NDArray]:
    """Return the column means and the triangular factor R of the centered columns.

    RᵀR is the Gram matrix of the columns, so R has their singular values and least-squares solutions. R is computed
    from the Gram matrix unless that is too inexact: if some columns are almost linearly dependent, or vary little
    around a large mean. Then a second pass computes it by QR factorization.

    `rows` has three arrays: the samples, the targets and the weights. The last two may be None.
    """
    total, *pairs = rows.total(_products, least=4 * width)
    products, sums = (np.hstack(parts) for parts in zip(*pairs, strict=True))
    mean = sums / total if is_centred else np.zeros_like(sums)
    raw = np.diag(products).copy()
    with np.errstate(invalid="ignore"):
        products -= total * np.outer(mean[:width], mean)
    if not np.all(np.isfinite(products)):
        # The caller notices that the result is not finite, and looks for the element that caused it.
        return mean, products
    inner, cross = products[:, :width], products[:, width:]
    kept = np.diag(inner) / np.where(raw > 0, raw, 1)  # the fraction of `raw` that is left after centering
    if kept.min() > _LEAST_CONDITION:
        # Scale the columns to length 1 first, so that different units are not mistaken for linear dependence.
        scale = np.sqrt(np.diag(inner))
        if kept.min() * np.linalg.eigvalsh(inner / np.outer(scale, scale))[0] > _LEAST_CONDITION:
            root = linalg.cholesky(inner)
            return mean, np.hstack([root, linalg.solve_triangular(root, cross, trans=1)])
    return mean, rows.total(_factor, mean, merge=joined_factors, least=4 * width)
