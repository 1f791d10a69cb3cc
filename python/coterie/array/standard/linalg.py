"""Linear algebra of the array API standard: :mod:`coterie.array.linalg`, with the standard's defaults.

Examples
--------
>>> da.standard.linalg.svd(da.ones((3, 2))).U.shape
(3, 3)
"""

from __future__ import annotations

from coterie._base.exports import import_on_use
from coterie.array import linalg as _linalg
from coterie.array._core.base import Array
from coterie.array._core.types import ArrayLike

__all__ = ["cholesky", "pinv", "svd"]

# All other functions are those of `coterie.array.linalg`.
__getattr__ = import_on_use(__name__, dict.fromkeys(_linalg.__all__, _linalg.__name__))


def __dir__() -> list[str]:
    return __all__


def cholesky(x: ArrayLike, /, *, upper: bool = False) -> Array:
    """Return the Cholesky factor of positive definite matrices: the lower one by default.

    >>> da.standard.linalg.cholesky(da.asarray([[1.0, 2.0], [2.0, 5.0]])).compute()
    array([[1., 0.],
           [2., 1.]])
    """
    return _linalg.cholesky(x, lower=not upper)


def pinv(x: ArrayLike, /, *, rtol: ArrayLike | None = None) -> Array:
    """Return the pseudo-inverse of matrices. By default, `rtol` depends on their size and dtype.

    >>> da.standard.linalg.pinv(da.ones((3, 2))).shape
    (2, 3)
    """
    return _linalg.pinv(x, rtol=rtol)


def svd(x: ArrayLike, /, *, full_matrices: bool = True) -> _linalg._SVDResult:
    """Return the singular value decomposition of matrices: with square factors `U` and `Vh` by default.

    >>> da.standard.linalg.svd(da.ones((3, 2)), full_matrices=False).U.shape
    (3, 2)
    """
    return _linalg.svd(x, coerce_signs=False, full_matrices=full_matrices)
