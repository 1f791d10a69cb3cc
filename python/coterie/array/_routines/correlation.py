"""Covariance and correlation."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from coterie.array._core import calls
from coterie.array._core.base import Array
from coterie.array._core.types import ArrayLike, DTypeLike, NDArray
from coterie.array._routines import ranking
from coterie.array._routines.elementwise import apply, asarray, astype
from coterie.array._routines.shapes import concatenate, diagonal
from coterie.array._runtime.dispatch import like

__all__ = ["corrcoef", "cov"]


def _related(
    function: Callable[..., NDArray], m: ArrayLike, y: ArrayLike | None, rowvar: bool, **settings: Any
) -> Array:
    """Return the matrix that `np.cov` or `np.corrcoef` computes with these `settings` for all pairs of variables."""
    ddof = settings.get("ddof")
    dtype = settings["dtype"]
    arrays = [asarray(one) for one in (m, y) if one is not None]
    if any(one.ndim > 2 for one in arrays):
        raise ValueError(f"{function.__name__}() needs arrays of at most two dimensions")
    if ddof is not None and ddof != int(ddof):
        raise ValueError("ddof must be integer")
    rows = [one[(None,) * (2 - one.ndim)] if one.ndim < 2 else one if rowvar else one.T for one in arrays]
    count = sum(one.shape[0] for one in rows)
    observations = rows[0].shape[1]
    kind = np.result_type(*(one.dtype for one in arrays), float) if dtype is None else np.dtype(dtype)
    names = [name for name in ("fweights", "aweights") if settings.get(name) is not None]
    weights = [asarray(settings.pop(name)) for name in names]
    for name, one in zip(names, weights, strict=True):
        if one.shape != (observations,):
            raise RuntimeError(
                f"{name} needs a weight for each of {observations} observations, not {one.shape}"
            )
    # NumPy's function would need all observations in memory, so use a mean and a product, which work piece by piece.
    if not names and any(map(ranking.is_large, rows)):
        x = astype(concatenate(rows), kind)
        x = x - x.mean(axis=1, keepdims=True)
        degrees = x.shape[1] - ((0 if settings.get("bias") else 1) if ddof is None else ddof)
        matrix = x @ x.conj().T / max(degrees, 0)
        if function is np.corrcoef:
            spread = apply(np.sqrt, diagonal(matrix).real)
            matrix = matrix / spread[:, None] / spread
            # Clip as NumPy does, because rounding may push a coefficient just beyond 1.
            matrix = matrix if kind.kind == "c" else matrix.clip(-1, 1)
        return matrix if count > 1 else matrix[0, 0]
    given = len(rows)  # `relate` may be pickled, so it must not refer to the arrays

    def relate(*blocks: NDArray) -> NDArray:
        return function(*blocks[:given], **settings, **dict(zip(names, blocks[given:], strict=True)))

    chunks = () if count == 1 else (tuple(length for one in rows for length in one.chunks[0]),) * 2
    return calls.whole(relate, function.__name__, [*rows, *weights], chunks, kind)


@like(np.cov)
def cov(
    m: ArrayLike,
    y: ArrayLike | None = None,
    rowvar: bool = True,
    bias: bool = False,
    ddof: int | None = None,
    fweights: ArrayLike | None = None,
    aweights: ArrayLike | None = None,
    *,
    dtype: DTypeLike | None = None,
) -> Array:
    """Return the covariance matrix of the rows, as :func:`numpy.cov` does.

    >>> da.cov(da.asarray([[1.0, 2.0], [3.0, 5.0]])).compute()
    array([[0.5, 1. ],
           [1. , 2. ]])
    """
    weights = {"fweights": fweights, "aweights": aweights}
    return _related(np.cov, m, y, rowvar, bias=bias, ddof=ddof, dtype=dtype, **weights)


@like(np.corrcoef)
def corrcoef(
    x: ArrayLike, y: ArrayLike | None = None, rowvar: bool = True, *, dtype: DTypeLike | None = None
) -> Array:
    """Return the correlation coefficients of the rows, as :func:`numpy.corrcoef` does.

    >>> da.corrcoef(da.asarray([[1.0, 2.0], [3.0, 1.0]])).compute().round(6)
    array([[ 1., -1.],
           [-1.,  1.]])
    """
    return _related(np.corrcoef, x, y, rowvar, dtype=dtype)
