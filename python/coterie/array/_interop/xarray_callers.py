"""The only code that inspects the call stack: answers that must differ when xarray asks.

xarray keeps many operations lazy only for collections of Dask, which these arrays are. It tests for that, and for the
array API, by attributes, and a chunk manager has no say in it. So nothing but the caller tells the exceptions apart.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Any

# xarray's functions that must not take these arrays for Dask's.
_NOT_DASK = frozenset({
    "get_chunked_array_type",  # it refuses arrays that two chunk managers claim
    "as_indexable",  # it would pass `x[[0, 1], [2, 3]]` for an outer selection
    "_validate_indexers",  # it would refuse a lazy mask
    "f",  # it stands for functions of NumPy's, such as sliding_window_view, and may call Dask's instead
    "interp",  # it would add arrays of Dask for the coordinates
})  # fmt: skip
# Modules that only pass on a question about an array.
_ASKING = frozenset(
    {"xarray.namedarray.utils", "xarray.namedarray.pycompat", "xarray.namedarray.daskmanager"}
)


def hides_dask_graph() -> bool:
    """For `__dask_graph__`: whether the caller has to take the array for something else than Dask's."""
    # Between here and xarray are `__dask_graph__` and Dask's `is_dask_collection`.
    asker = _asker(sys._getframe(2).f_back)
    if asker is None or not _is_xarray(asker):
        return False
    # In Python 3.11, a list comprehension has a frame of its own.
    asker = asker.f_back if asker.f_code.co_name == "<listcomp>" and asker.f_back else asker
    return asker.f_code.co_name in _NOT_DASK or _avoids_flox(asker)


def hides_array_function() -> bool:
    """For `__array_function__`: without it, xarray reduces groups itself and does not call flox."""
    asker = _asker(sys._getframe(2))
    return asker is not None and _avoids_flox(asker)


def hides_namespace() -> bool:
    """For `__array_namespace__`: with it, xarray would refuse to select points; it uses NumPy's functions instead."""
    return _is_xarray(sys._getframe(2))


def is_checking_others() -> bool:
    """For the chunk manager: whether xarray has chosen it for one array, and asks if it takes the others, too."""
    asker = sys._getframe(2)
    return asker.f_code.co_qualname == "get_chunked_array_type.<locals>.<genexpr>"


def is_within_xarray() -> bool:
    """Whether a function of xarray is running on this thread."""
    return any(map(_is_xarray, _frames()))


def zarr_about_to_be_replaced() -> dict[str, Any] | None:
    """For `shape`: the arguments of xarray's ``to_zarr(mode="w")``, if that asks.

    It asks for the size of each variable, and nothing else, before it deletes the store.
    """
    frame: FrameType | None = sys._getframe(1).f_back
    while frame is not None and frame.f_code.co_name in ("shape", "size"):
        frame = frame.f_back
    if frame is None or frame.f_code.co_name != "to_zarr" or not _is_xarray(frame):
        return None
    return dict(frame.f_locals) if frame.f_locals.get("mode") == "w" else None


def replaced_netcdf() -> Any:
    """For the chunk manager: the file that xarray's ``to_netcdf(mode="w")`` has emptied, if that is running."""
    for frame in _frames():
        if frame.f_code.co_name == "to_netcdf" and _is_xarray(frame) and frame.f_locals.get("mode") == "w":
            return frame.f_locals.get("path_or_file")
    return None


def _avoids_flox(asker: FrameType) -> bool:
    """Whether xarray is deciding on flox, for a reduction of groups that it can do without.

    flox would compute with Dask's scheduler, outside of any memory limit, and return an array of Dask.
    """
    if not asker.f_code.co_qualname.startswith("contains_only_chunked_or_numpy."):
        return False
    frames = (frame for frame, _ in traceback.walk_stack(asker))
    method = next((frame.f_locals for frame in frames if "self" in frame.f_locals), {})
    # Only flox takes lazy labels, and options such as `method="cohorts"`.
    needs_flox = getattr(method.get("self"), "_by_chunked", True) or method.get("kwargs")
    return not needs_flox


def _asker(frame: FrameType | None) -> FrameType | None:
    while frame is not None and frame.f_globals.get("__name__") in _ASKING:
        frame = frame.f_back
    return frame


def _frames() -> Iterator[FrameType]:
    return (frame for frame, _ in traceback.walk_stack(sys._getframe()))


def _is_xarray(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("xarray.")
