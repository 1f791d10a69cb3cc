"""Means, variances and triangular factors of rows, from one pass over them."""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import linalg  # type: ignore[import-untyped]

from coterie.ml._rows import Rows

__all__ = ["joined", "joined_factors", "spread", "triangle"]

_Matrix = np.ndarray[Any, Any]
# Below this reciprocal condition number, products of columns have lost half of the digits.
_LEAST_CONDITION = float(np.sqrt(np.finfo(float).eps))


# The squared deviations are a difference of two sums, which keeps 13 digits if it is at least this share of
# the sum of squares.
_LEAST_SHARE = 1e-3


def spread(x: Any, weight: Any) -> tuple[Any, Any, Any]:
    """Return the weight, the mean and the sum of squared deviations of each column, without missing numbers."""
    x = np.asarray(x, float)
    weight = np.ones(len(x)) if weight is None else weight
    total, sums = np.full(x.shape[1], weight.sum()), weight @ x
    is_missing = None
    # A nan shows in the sums, so data without any need no test of each element.
    if np.isnan(sums).any():
        is_missing = np.isnan(x)
        x = np.where(is_missing, 0, x)
        total, sums = total - weight @ is_missing, weight @ x
    mean = sums / np.maximum(total, np.finfo(float).tiny)
    squares = weight @ np.square(x)
    deviations = squares - sums * mean
    # The difference cancels if a column varies little around a large mean. Only then are the deviations
    # computed themselves.
    if not np.all(deviations >= _LEAST_SHARE * squares):
        apart = x - mean
        if is_missing is not None:
            apart[is_missing] = 0
        deviations = weight @ np.square(apart, out=apart)
    return total, mean, deviations


def joined(one: Any, other: Any) -> Any:
    """Join the weights, the means and the squared deviations of two blocks (Chan, Golub and LeVeque 1983)."""
    weight = one[0] + other[0]
    share = other[0] / np.maximum(weight, np.finfo(float).tiny)
    apart = other[1] - one[1]
    return weight, one[1] + apart * share, one[2] + other[2] + apart**2 * one[0] * share


def _rooted(x: Any, y: Any, weight: Any) -> list[_Matrix]:
    """Return the roots of a block's weights, and its samples and targets multiplied by them."""
    held = [np.asarray(x, float), *([] if y is None else [np.asarray(y, float).reshape(len(x), -1)])]
    if weight is None:
        return [np.ones(len(x)), *held]
    # Each product of two columns then has the weight once.
    root = np.sqrt(weight)
    return [root, *(rows * root[:, None] for rows in held)]


def _products(x: Any, y: Any, weight: Any) -> tuple[Any, ...]:
    """Return the weight of a block, and for the samples and the targets their sums, and their products with samples."""
    root, rows, *targets = _rooted(x, y, weight)
    # The products come first: they load the rows into the cache.
    pairs = [(rows.T @ held, root @ held) for held in (rows, *targets)]
    return float(root @ root), *((sums, products) for products, sums in pairs)


def _factor(x: Any, y: Any, weight: Any, mean: Any) -> Any:
    root, *held = _rooted(x, y, weight)
    return np.linalg.qr(np.hstack(held) - np.outer(root, mean), mode="r")


def joined_factors(one: Any, other: Any) -> Any:
    """Join the triangular factors of two blocks: that of both, stacked, is that of all their rows, as in TSQR."""
    return np.linalg.qr(np.concatenate([one, other]), mode="r")


def triangle(rows: Rows, width: int, is_centred: bool = True) -> tuple[float, _Matrix, _Matrix]:
    """Return the weight of all rows, the mean of the columns, and the triangular factor of the columns without it.

    The factor R has the products of the columns, RᵀR, and so their singular values and least squares. It comes from
    the products, or, if they are too inexact, from a second pass. They are if some columns nearly depend on others,
    or vary little around a large mean.

    `rows` has the samples, the targets or None, and the weights or None.
    """
    total, *pairs = rows.total(_products, least=4 * width)
    sums, products = (np.hstack(parts) for parts in zip(*pairs, strict=True))
    mean = sums / total if is_centred else np.zeros_like(sums)
    raw = np.diag(products).copy()
    with np.errstate(invalid="ignore"):
        products -= total * np.outer(mean[:width], mean)
    if not np.all(np.isfinite(products)):
        # The caller sees that this is not finite, and looks for the element that is to blame.
        return total, mean, products
    inner, cross = products[:, :width], products[:, width:]
    kept = np.diag(inner) / np.where(raw > 0, raw, 1)  # what remains of the squares without the mean
    if kept.min() > _LEAST_CONDITION:
        # The columns are scaled to length 1 first, so that different units do not pass for dependence.
        scale = np.sqrt(np.diag(inner))
        if kept.min() * np.linalg.eigvalsh(inner / np.outer(scale, scale))[0] > _LEAST_CONDITION:
            root = linalg.cholesky(inner)
            return total, mean, np.hstack([root, linalg.solve_triangular(root, cross, trans=1)])
    return total, mean, rows.total(_factor, mean, merge=joined_factors, least=4 * width)
