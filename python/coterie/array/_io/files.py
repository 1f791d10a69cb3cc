"""Reading and writing Zarr and HDF5 files by name, through the libraries `zarr` and `h5py`."""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from coterie._base.remote import with_retries
from coterie.array._core import chunking
from coterie.array._core.base import Array, known_shape
from coterie.array._core.types import ArrayLike, ChunksLike
from coterie.array._io import locations, storing
from coterie.array._routines import creation
from coterie.array._runtime import foreign

__all__ = ["from_zarr", "to_hdf5", "to_zarr"]


def _name(url: object) -> Any:
    return os.fspath(url) if isinstance(url, os.PathLike) else url


def _store_name(url: object) -> Any:
    """Make a path absolute. After a change of the working directory, Zarr would take all chunks for missing."""
    name = _name(url)
    is_path = isinstance(name, str) and "://" not in name and "::" not in name
    return str(Path(name).absolute()) if is_path else name


def from_zarr(
    url: object,
    component: str | None = None,
    storage_options: Any = None,
    chunks: ChunksLike | None = None,
    name: object = None,  # noqa: ARG001 - dask's parameter
    inline_array: bool = False,  # noqa: ARG001 - dask's parameter
    **kwargs: Any,
) -> Array:
    """Read an array from a Zarr store, piece by piece and only when it is computed.

    Parameters
    ----------
    url : str, path, store or zarr.Array
        Where the array is.
    component : str, optional
        The path of the array in a group.
    storage_options : dict, optional
        Options for remote storage.
    chunks : optional
        The chunks of the array; by default those in the store.
    **kwargs
        Other arguments of `zarr.open_array`.

    Notes
    -----
    Coterie reads chunks from directories and through fsspec, and writes them to directories, on its own threads. It
    does so for the codecs Zstandard, Blosc, gzip, zlib, LZ4 and CRC32C, even if xarray has opened the store. It
    leaves the rest to zarr-python: shards, filters, uneven chunk grids, other stores, and subclasses or wrappers of
    stores.

    If zarr opens a URL, all ranges that one computation reads from a shard come from one version, or the read
    raises `OSError`. On a cluster, that holds only within each read.

    A read fetches only the selected chunks or shards. If you select after a reduction, a cumulative sum or
    ``reshape``, the chunks between the selected ones are read, too. In xarray, call ``.chunk()`` before you select.
    A write changes only its own elements, even if the array has grown since you opened it.

    Examples
    --------
    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     da.to_zarr(da.arange(4, chunks=2), directory, component="x")
    ...     da.from_zarr(directory, component="x").compute()
    array([0, 1, 2, 3])
    """
    import zarr  # only these functions need it

    if not isinstance(url, zarr.Array):
        settings = {"mode": "r", "path": component, "storage_options": storage_options, **kwargs}
        open_array = functools.partial(zarr.open_array, _store_name(url), **settings)
        url = with_retries(open_array, "the metadata of a Zarr array")
    elif kwargs or component is not None:
        raise ValueError(f"{min(kwargs, default='component')}= is for opening an array, but this one is open")
    array: Any = url
    stored: Any = chunking.stored_chunks(array)
    return creation.from_array(array, stored if chunks is None else chunks)


def to_zarr(
    arr: ArrayLike,
    url: object,
    component: str | None = None,
    storage_options: dict[str, Any] | None = None,
    region: object = None,
    compute: bool = True,
    return_stored: bool = False,
    mode: str = "a",
    **kwargs: Any,
) -> Any:
    """Write an array to a Zarr store. Each stored chunk has a single writer, whatever the chunks of the array are.

    Parameters
    ----------
    arr : array_like
        The array.
    url : str, path, store or zarr.Array
        Where to write: to a new array, or to one that exists.
    component : str, optional
        The path of the new array in a group.
    storage_options : dict, optional
        Options for remote storage.
    region : tuple of slice, optional
        The part of a `zarr.Array` to write to.
    compute, return_stored : bool
        As in :func:`store`.
    mode : {"a", "w", "w-"}, default "a"
        With "w", an existing array is replaced, unless `arr` is read from it. In all other cases, an existing array is
        an error.
    **kwargs
        Other arguments of `zarr.create_array`, such as `dtype`, `chunks`, `shards` and `compressors`; and `engine`,
        `scheduler`, `threads`, `num_workers`, `progress`, `memory_limit` and `settings`, as for :func:`compute`.

    Examples
    --------
    >>> import zarr
    >>> target = zarr.zeros(5, chunks=2)
    >>> da.to_zarr(da.ones(3, chunks=1), target, region=(slice(1, 4),))
    >>> target[:]
    array([0., 1., 1., 1., 0.])
    """
    import zarr  # only these functions need it

    is_borrowed = compute and isinstance(arr, np.ndarray)
    arr = creation.asarray(arr, copy=False if is_borrowed else None)
    shape = known_shape(arr)
    names = kwargs.keys() & {
        "engine",
        "scheduler",
        "progress",
        "memory_limit",
        "threads",
        "num_workers",
        "settings",
    }
    settings = {name: kwargs.pop(name) for name in names}
    settings |= {"compute": compute, "return_stored": return_stored}
    if isinstance(url, zarr.Array):
        if kwargs or component is not None:
            raise ValueError(f"{min(kwargs, default='component')}= is for a new array, but this one exists")
    elif region is not None:
        raise ValueError("region= needs an existing zarr.Array instead of a name")
    elif mode not in ("a", "w", "w-"):
        raise ValueError(f"mode must be 'a', 'w' or 'w-' to create an array, not {mode!r}")
    elif not hasattr(zarr, "create_array"):
        raise ImportError(
            f"to_zarr needs zarr 3 to create an array, and this is zarr {zarr.__version__}. "
            "Upgrade it (pip install 'zarr>=3'), or create the array with zarr.open_array and pass that"
        )
    else:
        # An empty axis has a chunk of length 0, but Zarr's chunks need at least one element.
        chunks = tuple(max(length, 1) for length in arr.chunksize)
        kwargs = {"dtype": arr.dtype, "chunks": chunks, "overwrite": mode == "w", **kwargs}
        if kwargs["overwrite"]:
            locations.refuse_to_replace(arr, _store_name(url), component, storage_options)
        url = zarr.create_array(
            _store_name(url), name=component, shape=shape, storage_options=storage_options, **kwargs
        )
    # No lock is needed, because `store` ensures that each Zarr chunk has a single writer.
    return storing.store(arr, url, lock=False, regions=region, **settings)


def to_hdf5(
    filename: object, *args: Any, chunks: int | Sequence[int] | None = True, **kwargs: object
) -> None:
    """Write arrays to an HDF5 file: ``to_hdf5(name, path, x)`` or ``to_hdf5(name, {path: x, …})``.

    Parameters
    ----------
    filename : str or path
        The file, which is created if it does not exist.
    *args : str and Array, or dict
        The path of each array in the file.
    chunks : bool or tuple, default True
        The chunks in the file; True stands for those of the array.
    **kwargs
        Other arguments of h5py's `require_dataset`, such as `compression`.

    Examples
    --------
    >>> import h5py, tempfile
    >>> with tempfile.TemporaryDirectory() as directory:
    ...     da.to_hdf5(f"{directory}/a.h5", "/x", da.ones(4, chunks=2))
    ...     with h5py.File(f"{directory}/a.h5") as file:
    ...         file["x"].chunks, file["x"][:]
    ((2,), array([1., 1., 1., 1.]))
    """
    import h5py  # only this function needs it

    data = args[0] if len(args) == 1 else dict([args]) if len(args) == 2 else None
    data = foreign.admit_lazy(data)
    if not isinstance(data, dict) or not all(isinstance(x, Array) for x in data.values()):
        raise ValueError("to_hdf5() needs a path and an array, or a dictionary {path: array}")
    with h5py.File(_name(filename), "a") as file:
        targets = []
        for path, x in data.items():
            # h5py does not accept chunks for a scalar dataset, nor chunks of length 0.
            stored = (x.chunksize if x.ndim and x.size else None) if chunks is True else chunks
            targets.append(file.require_dataset(path, known_shape(x), x.dtype, chunks=stored, **kwargs))
        storing.store(list(data.values()), targets)
