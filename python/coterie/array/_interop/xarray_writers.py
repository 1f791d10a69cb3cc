"""The only code that changes xarray: its methods that write are wrapped, so that they do not delete their source.

They empty the target before they call a chunk manager. After a step that Dask has taken over, they call no code of
this package at all until the chunks are read, so no other check comes in time.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

from coterie.array._io import locations


@functools.cache
def guard() -> None:
    """Wrap the methods, once. Nothing changes for an object without arrays of this package."""
    for kind in ("DataArray", "Dataset", "DataTree"):
        owner = getattr(sys.modules["xarray"], kind, None)
        for name in ("to_netcdf", "to_zarr") if owner is not None else ():
            setattr(owner, name, _guarded(getattr(owner, name)))
    # `save_mfdataset` is imported by name, so the function through which it writes each file is wrapped.
    module = sys.modules[sys.modules["xarray"].save_mfdataset.__module__]
    vars(module)["to_netcdf"] = _guarded(module.to_netcdf)


def _guarded(write: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(write)

    @functools.wraps(write)
    def checked(*args: Any, **settings: Any) -> Any:
        call = signature.bind(*args, **settings)
        call.apply_defaults()
        given = call.arguments
        if given.get("mode") == "w":
            data, target, *_ = given.values()
            # A netCDF file is emptied whole, whichever group is written.
            group = given.get("group") if write.__name__ == "to_zarr" else None
            options = given.get("kwargs", given).get("storage_options")
            for variable in _variables(data):
                # Unlike `data`, `_data` does not load a variable that has no chunks.
                locations.refuse_to_replace(variable._data, target, group, options)
        return write(*args, **settings)

    return checked


def _variables(data: Any) -> list[Any]:
    # An instance would also answer with a variable or an attribute of that name.
    if hasattr(type(data), "variable"):
        return [data.variable, *data.coords.variables.values()]
    parts = data.subtree if hasattr(type(data), "subtree") else [data]
    return [variable for part in parts for variable in part.variables.values()]
