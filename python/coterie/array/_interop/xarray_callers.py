"""The only code that inspects the call stack: three answers that must differ when xarray asks.

xarray tests for Dask's arrays and for the array API by their attributes, and a chunk manager has no say in that. Dask
and other libraries need the same attributes, so nothing but the caller tells the cases apart.
"""

from __future__ import annotations

import sys
import traceback
from types import FrameType
from typing import Any

import numpy as np

# Functions of xarray's that use what one of NumPy's returns as an index, which only for Dask's arrays may be lazy.
_INDEXING: dict[Any, str] = {
    np.any: "least_squares",
    **dict.fromkeys((np.argmax, np.argmin, np.nanargmax, np.nanargmin), "_calc_idxminmax"),
}


def hides_dask_graph(dtype: np.dtype[Any]) -> bool:
    """For `__dask_graph__`: xarray refuses arrays that both its chunk manager for Dask and ours claim.

    But it finds out what objects are, before it writes them to a file, only in arrays that it takes for Dask's.
    """
    # Between here and xarray are `__dask_graph__` and Dask's `is_dask_collection`.
    return _is_xarray(sys._getframe(3)) and not (dtype.hasobject and _is_within("ensure_dtype_not_object"))


def hides_namespace() -> bool:
    """For `__array_namespace__`: with it, xarray would refuse to select points; it uses NumPy's functions instead."""
    return _is_xarray(sys._getframe(2))


def needs_computed_result(function: Any) -> bool:
    """For `__array_function__`: whether xarray is about to index by what a function of NumPy's returns."""
    return function in _INDEXING and _is_within(_INDEXING[function])


def _is_xarray(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("xarray.")


def _is_within(function: str) -> bool:
    """Whether a function of xarray with this name is running on this thread."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(frame.f_code.co_name == function and _is_xarray(frame) for frame in frames)
