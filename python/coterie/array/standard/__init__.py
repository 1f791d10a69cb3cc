"""The namespace of the Python array API standard 2024.12, which ``x.__array_namespace__()`` returns.

It has all names of :mod:`coterie.array`. The functions defined here replace those whose meaning in dask.array or NumPy
differs from the standard. If the length of a result depends on the elements, the function computes it immediately,
because programs written for the standard ask for that length.

To run the standard's test suite (https://github.com/data-apis/array-api-tests), set
``ARRAY_API_TESTS_MODULE=coterie.array.standard`` and ``ARRAY_API_TESTS_VERSION=2024.12``, and run ``pytest
array_api_tests --disable-deadline``. It skips its 2025.12 tests and five unreliable tests of `remainder`. These fail:

- ``test_getitem_masking``, because ``x[mask]`` is lazy and its length is unknown.
- 18 cases of floor division with infinities. The results match NumPy and Python, which the standard permits.
- 8 complex cases of `expm1` and `tanh`, for which NumPy returns nan or a zero with another sign.

Here, unlike in `coterie.array`, `clip` keeps the dtype, `meshgrid` and `broadcast_arrays` return lists, `finfo` holds
Python numbers, `nonzero` and ``unique_*`` compute at once, and the second argument of `eye` is the number of columns.
By default, `linalg.cholesky` returns the lower factor, `linalg.svd` returns square factors, and the `rtol` of
`linalg.pinv` depends on the size and the dtype.

Examples
--------
>>> xp = da.ones(3).__array_namespace__()
>>> xp.sum(xp.eye(2, 3)).compute()
np.float64(2.0)
"""

from __future__ import annotations

import types
from typing import Any

import numpy as np

from coterie.array._core.base import Array as _Array
from coterie.array._core.types import ArrayLike, DTypeLike
from coterie.array._routines import array_api, creation, elementwise, indexing, shapes
from coterie.array._runtime.running import persist as _persist
from coterie.array.standard import linalg as linalg

__all__ = [
    "broadcast_arrays",
    "clip",
    "eye",
    "finfo",
    "meshgrid",
    "nonzero",
    "unique_all",
    "unique_counts",
    "unique_inverse",
    "unique_values",
]

# The names inherited from `coterie.array`, which fills in this dict. Importing them here would be circular,
# because `coterie.array` imports this module for `Array.__array_namespace__`.
_inherited: dict[str, object] = {}


def __getattr__(name: str) -> Any:
    if name in _inherited:
        return _inherited[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__


def eye(
    n_rows: int,
    n_cols: int | None = None,
    /,
    *,
    k: int = 0,
    dtype: DTypeLike | None = None,
    device: str | None = None,
) -> _Array:
    """Return a matrix with ones on a diagonal. In dask.array, the second argument is `chunks`.

    >>> da.standard.eye(2, 3).shape
    (2, 3)
    """
    return creation.eye(n_rows, M=n_cols, k=k, dtype=float if dtype is None else dtype, device=device)


def clip(x: ArrayLike, /, min: object = None, max: object = None) -> _Array:  # noqa: A002 - the standard's names
    """Limit elements to a range. The result has the dtype of `x`, whatever that of the limits is.

    >>> da.standard.clip(da.arange(4, dtype="f4"), max=da.asarray(2.0)).compute()
    array([0., 1., 2., 2.], dtype=float32)
    """
    x = creation.asarray(x)
    return elementwise.clip(x, min, max).astype(x.dtype, casting="same_kind")


def meshgrid(*arrays: ArrayLike, indexing: str = "xy") -> list[_Array]:
    """Return the coordinate arrays of a grid, as a list.

    >>> rows, columns = da.standard.meshgrid(da.arange(2), da.arange(3), indexing="ij")
    """
    return list(creation.meshgrid(*arrays, indexing=indexing))


def broadcast_arrays(*arrays: ArrayLike) -> list[_Array]:
    """Broadcast arrays to their common shape, and return them as a list.

    >>> da.standard.broadcast_arrays(da.ones(1), da.ones(3))[0].shape
    (3,)
    """
    return list(shapes.broadcast_arrays(*arrays))


def finfo(type: DTypeLike | _Array, /) -> types.SimpleNamespace:  # noqa: A002 - the standard's name
    """Return the limits of a floating-point type, or of an array's dtype, as Python numbers.

    >>> da.standard.finfo(da.float32).eps
    1.1920928955078125e-07
    """
    info = np.finfo(type.dtype if isinstance(type, _Array) else type)
    limits = {name: float(getattr(info, name)) for name in ("eps", "max", "min", "smallest_normal")}
    return types.SimpleNamespace(bits=info.bits, dtype=info.dtype, **limits)


def nonzero(x: ArrayLike, /) -> tuple[_Array, ...]:
    """Compute the indices of the elements that are not zero.

    >>> da.standard.nonzero(da.arange(3))[0].shape
    (2,)
    """
    return _persist(*indexing.nonzero(x))


def unique_all(x: ArrayLike, /) -> array_api.UniqueAll:
    """Compute the distinct elements, with their first indices, the inverse indices, and their counts.

    >>> da.standard.unique_all(da.ones(3)).counts.shape
    (1,)
    """
    return _persist(array_api.unique_all(x))[0]


def unique_counts(x: ArrayLike, /) -> array_api.UniqueCounts:
    """Compute the distinct elements and how often each occurs.

    >>> da.standard.unique_counts(da.ones(3)).counts.shape
    (1,)
    """
    return _persist(array_api.unique_counts(x))[0]


def unique_inverse(x: ArrayLike, /) -> array_api.UniqueInverse:
    """Compute the distinct elements, and for each element of `x` its index among them.

    >>> da.standard.unique_inverse(da.ones(3)).values.shape
    (1,)
    """
    return _persist(array_api.unique_inverse(x))[0]


def unique_values(x: ArrayLike, /) -> _Array:
    """Compute the distinct elements.

    >>> da.standard.unique_values(da.ones(3)).shape
    (1,)
    """
    return array_api.unique_values(x).persist()
