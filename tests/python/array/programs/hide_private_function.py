"""Computes with xarray after hiding the functions at the given `module:name` paths. Their own modules still find them."""

import builtins
import importlib
import sys
import warnings

import dask.array
import flox.xarray  # noqa: F401 - it must import the functions before they are hidden
import numpy as np
import xarray as xr

from coterie._base.borrowed import xarray as borrowed_xarray

for path in sys.argv[1:]:
    module, name = path.split(":")
    if name == "renamed":  # xarray imports this function too late for it to be hidden
        borrowed_xarray.MANAGER_CHOICE = path
    else:
        setattr(builtins, name, vars(importlib.import_module(module)).pop(name))

plain = xr.DataArray(np.arange(6.0), {"time": [0, 1] * 3}, "time")
with warnings.catch_warnings(record=True, action="always") as caught:
    lazy = plain.chunk(time=2, chunked_array_type="coterie")
    xr.testing.assert_equal((lazy - lazy.mean()).compute(), plain - plain.mean())
    assert lazy.groupby("time").sum().values.tolist() == [6, 9]
    assert dask.compute(lazy.data.sum(), dask.array.ones(3).sum()) == (15, 3)
print(*(one.message for one in caught))
