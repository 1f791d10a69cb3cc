"""Helpers for tests.

Examples
--------
>>> da.utils.assert_eq(da.ones(3), [1.0, 1.0, 1.0])
True
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from coterie.array._core.base import Array

__all__ = ["assert_eq"]


def __dir__() -> list[str]:
    return __all__


def assert_eq(
    a: Any,
    b: Any,
    check_shape: bool = True,
    check_graph: bool = True,  # noqa: ARG001 - dask's parameter
    check_meta: bool = True,
    check_chunks: bool = True,  # noqa: ARG001 - dask's parameter; chunks are checked when arrays are created
    check_ndim: bool = True,
    check_type: bool = True,  # noqa: ARG001 - dask's parameter; results are always NumPy's
    check_dtype: bool = True,
    equal_nan: bool = True,
    scheduler: object = "sync",
    **tolerance: Any,
) -> bool:
    """Raise an AssertionError unless two arrays, lazy or not, are nearly equal; `tolerance` has `rtol` and `atol`.

    >>> da.assert_eq(da.arange(3), da.arange(3.0))
    Traceback (most recent call last):
    AssertionError: the dtypes differ: int64 and float64
    """
    results = []
    for one in (a, b):
        computed = np.asanyarray(one.compute(scheduler=scheduler) if hasattr(one, "compute") else one)
        if check_meta and isinstance(one, Array):
            fits = [n == real or math.isnan(n) for n, real in zip(one.shape, computed.shape, strict=True)]
            if one.dtype != computed.dtype or not all(fits):
                raise AssertionError(
                    f"{one!r} turned out to have {computed.dtype} and the shape {computed.shape}"
                )
        results.append(computed)
    first, second = results
    if check_dtype and first.dtype != second.dtype:
        raise AssertionError(f"the dtypes differ: {first.dtype} and {second.dtype}")
    if (check_shape and first.shape != second.shape) or (check_ndim and first.ndim != second.ndim):
        raise AssertionError(f"the shapes differ: {first.shape} and {second.shape}")
    if np.any(np.ma.getmaskarray(first) != np.ma.getmaskarray(second)):
        raise AssertionError("the masks differ")
    if {first.dtype.kind, second.dtype.kind} <= set("biufc"):
        tolerance = {"rtol": 1e-5, "atol": 1e-8} | tolerance
        np.testing.assert_allclose(first, second, equal_nan=equal_nan, **tolerance)
    else:
        np.testing.assert_array_equal(first, second)
    return True
