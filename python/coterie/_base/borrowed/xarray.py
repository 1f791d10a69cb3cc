"""The private interfaces of xarray. `array/_interop/xarray_hooks.py` has the wrappers of its functions."""

# ruff: noqa: SLF001 - xarray has no public names for these attributes

from __future__ import annotations

import contextlib
import copy
import os
import posixpath
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from coterie._base import borrowed

#: The oldest supported release.
OLDEST = 2025, 6

#: The function that chooses a chunk manager. It raises an error if two managers claim an array.
MANAGER_CHOICE = "xarray.namedarray.parallelcompat:get_chunked_array_type"
#: The module of the layers that xarray adds to a file's array for each step of indexing and decoding.
LAYERS = "xarray.core.indexing"
_LOCKS = "xarray.backends.locks"
_CODING = "xarray.coding.common"
#: The modules of the arrays of its backends.
BACKENDS = "xarray.backends"
ZARR_BACKEND = "xarray.backends.zarr"
SCIPY_BACKEND = "xarray.backends.scipy_"
HDF5_BACKENDS = ("xarray.backends.netCDF4_", "xarray.backends.h5netcdf_")
#: The modules of `DataArray` and `Variable`.
LABELED_ARRAYS = ("xarray.core.dataarray", "xarray.core.variable")
#: The name of the function that `polyfit` applies to each line.
FIT_LINE = "_nanpolyfit_1d"
#: The name of the function that `.dt` applies to each chunk.
DATE_FIELD = "_access_through_series"
#: The names that the parameter for a variable's chunks has had in the check of their alignment with Zarr's.
CHUNKS_TO_ALIGN = ("nd_var_chunks", "nd_v_chunks")


def wrapped_functions() -> dict[str, str]:
    """Return the functions that are wrapped in the loaded release, as ``module:name``, each with its wrapper's key."""
    xarray = sys.modules["xarray"]
    release = borrowed.release_of(xarray.__version__)
    functions = {
        MANAGER_CHOICE: "chunk manager",
        "xarray.compat.array_api_compat:get_array_namespace": "namespace",
        "xarray.ufuncs:_walk_array_namespaces": "namespaces",
        "xarray.core.indexing:as_indexable": "indexable",
        "xarray.core.indexing:NdArrayLikeIndexingAdapter._vindex_get": "points",
        "xarray:Variable._validate_indexers": "indexers",
        "xarray.core.variable:_broadcast_compat_data": "operands",
        "xarray.computation.apply_ufunc:apply_variable_ufunc": "ufunc",
        "xarray.core.groupby:GroupBy._flox_reduce": "groups",
        f"{xarray.save_mfdataset.__module__}:to_netcdf": "write",
        f"{ZARR_BACKEND}:_determine_zarr_chunks": "stored chunks",
        f"{ZARR_BACKEND}:validate_grid_chunks_alignment": "alignment",
        "xarray:save_mfdataset": "write several",
    }
    is_public = hasattr(sys.modules.get(_LOCKS), "get_dask_scheduler")
    functions[f"{_LOCKS}:{'get_dask_scheduler' if is_public else '_get_scheduler'}"] = "scheduler"
    for kind in ("DataArray", "Dataset", "DataTree"):
        functions[f"xarray:{kind}.to_netcdf"] = "write"
        functions[f"xarray:{kind}.to_zarr"] = "write"
    if release < (2026, 12):
        functions["xarray.core.duck_array_ops:sliding_window_view"] = "windows"
    if release < (2026, 7):
        functions["xarray.core.accessor_dt:_get_date_field"] = "load"
        functions["xarray.core.duck_array_ops:push"] = "load"
    return functions


def wrap_functions(wrappers: Mapping[str, Callable[..., Any]]) -> None:
    """Wrap xarray's functions. Warn of those that are missing, and of a release that is too old."""
    functions = wrapped_functions()
    for path, key in functions.items():
        if not borrowed.is_missing(path):
            borrowed.wrap(path, wrappers[key])
    # The warnings come last, because the program may have turned warnings into errors.
    risk = "Selections may differ, operations may load whole variables, and writing over a source file may not be refused"
    borrowed.check_release("xarray", sys.modules["xarray"].__version__, OLDEST, risk)
    borrowed.check_targets("xarray", functions, risk)


def normalize_path(target: object) -> object:
    """Return the path to which xarray writes, if it is given this target."""
    name = os.fspath(target) if isinstance(target, os.PathLike) else target
    if not isinstance(name, str) or re.match(r"[a-zA-Z][a-zA-Z0-9]*(://|::)", name):
        return name
    return os.path.abspath(os.path.expanduser(name))  # noqa: PTH100, PTH111 - pathlib treats `..` and `~` differently


def data_of(thing: object) -> Any:
    """Return the array of a `Variable`, and any other object itself. Unlike `data`, this never reads a file."""
    return getattr(thing, "_data", thing)


def grouped_object(groups: Any) -> Any:
    """Return the object whose `groupby` or `resample` has returned `groups`."""
    return groups._original_obj


def chunk_manager(name: str) -> object:
    """Return the chunk manager of this name."""
    import xarray.namedarray.parallelcompat

    return xarray.namedarray.parallelcompat.guess_chunkmanager(name)


def indexed_like_numpy(array: object) -> object:
    """Return the layer that makes xarray index an array by NumPy's rules."""
    from xarray.core import indexing

    return indexing.NdArrayLikeIndexingAdapter(array)  # type: ignore[no-untyped-call]


def first_or_last(name: str) -> Any:
    """Return the function behind `first` or `last` of groups, for `Variable.reduce`."""
    import xarray.core.duck_array_ops

    return getattr(xarray.core.duck_array_ops, name)


def netcdf_location(array: Any) -> tuple[str, str] | None:
    """Return the file of a netCDF backend's array and the path of the variable in it, or None if there is no file."""
    if not hasattr(array, "datastore") or not hasattr(array, "variable_name"):
        return None
    store = array.datastore
    # SciPy's backend has no `_filename`. The name is among the arguments of its file manager.
    names = [getattr(store, "_filename", None), *getattr(getattr(store, "_manager", None), "_args", ())]
    file = next((one for one in names if isinstance(one, str)), None)
    group = getattr(store, "_group", None) or ""
    return (file, posixpath.join("/", group, array.variable_name)) if file else None


def netcdf4_path(array: Any) -> str | None:
    """Return the path under which the netCDF4 backend opens an array's file; None for any other backend or source."""
    manager: Any = getattr(getattr(array, "datastore", None), "_manager", None)
    opener = getattr(manager, "_opener", None)
    if opener is None or opener is not getattr(sys.modules.get("netCDF4"), "Dataset", None):
        return None
    path = manager._args[0]
    return path if isinstance(path, str) and manager._kwargs.get("memory") is None else None


@contextlib.contextmanager
def locked_variable(array: Any) -> Iterator[Any]:
    """Yield the variable of the netCDF4 backend's array, while holding the lock that the backend holds for a read."""
    with array.datastore.lock:
        yield array.get_array(needs_lock=False)


def library_array(array: object) -> Any:
    """Return the array of Zarr or of a netCDF library that a backend's array wraps, or else `array` itself."""
    unwrap = getattr(array, "get_array", None) or getattr(array, "get_variable", None)
    return array if unwrap is None else unwrap()


def is_zarr_backend(thing: object) -> bool:
    """Whether an object is the array of xarray's own backend for Zarr."""
    return type(thing) is getattr(sys.modules.get(ZARR_BACKEND), "ZarrArrayWrapper", None)


def with_zarr_array(backend: Any, array: object) -> object:
    """Return a copy of the Zarr backend's array that indexes another object."""
    backend = copy.copy(backend)
    backend._array = array
    return backend


def passes_through(layer: Any) -> bool:
    """Whether a layer has the same elements, in the same positions, as the array that it wraps."""
    kind = type(layer)
    if kind.__module__ != LAYERS:
        return False
    if kind.__name__ == "LazilyIndexedArray":
        are_slices = all(isinstance(one, slice) and one.step in (None, 1) for one in layer.key.tuple)
        return are_slices and layer.shape == layer.array.shape
    return kind.__name__ in ("ImplicitToExplicitIndexingAdapter", "CopyOnWriteArray", "MemoryCachedArray")


def decoder_of(layer: Any) -> Any:
    """Return the function that a layer applies to each element, for example to unpack it, or else None."""
    is_elementwise = type(layer) is getattr(sys.modules.get(_CODING), "_ElementwiseFunctionArray", None)
    return layer.func if is_elementwise else None


def with_decoder(layer: Any, decode: Callable[..., Any]) -> object:
    """Return a copy of a decoding layer that applies another function."""
    layer = copy.copy(layer)
    layer.func = decode
    return layer


@contextlib.contextmanager
def opened_target(target: Any) -> Iterator[Any]:
    """Yield a target of writes without xarray's wrapper. Then close its file, if other processes write it too."""
    try:
        yield library_array(target) if type(target).__module__.startswith("xarray.") else target
    finally:
        if closes_after_writes(target):
            target.datastore.close()


def closes_after_writes(target: object) -> bool:
    """Whether xarray holds a cluster-wide lock for each write to a netCDF target, and then closes the file."""
    return bool(getattr(getattr(target, "datastore", None), "autoclose", False))
