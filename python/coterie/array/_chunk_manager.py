"""The chunk manager through which xarray uses chunked arrays: ``chunked_array_type="coterie"``.

xarray finds it through `coterie._xarray`, and uses it only for arrays of this package. Without Dask, it is xarray's
default only in a program that imports `coterie.array`.
"""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
from xarray.namedarray.parallelcompat import ChunkManagerEntrypoint

import coterie.array as da
from coterie._base.borrowed import xarray as borrowed_xarray
from coterie._base.warning import warn_caller
from coterie.array import core
from coterie.array._core import calls, chunking
from coterie.array._core.expressions import Memory, Operation, operations_of
from coterie.array._core.types import AxisLike, Chunks, ChunksLike, DTypeLike, NDArray
from coterie.array._core.unresolved import resolved_inputs
from coterie.array._interop import xarray_hooks
from coterie.array._io import locations, storing
from coterie.array._routines import scans
from coterie.array._routines.products import one_thread
from coterie.array._runtime import foreign
from coterie.array.reductions import cumreduction


class _Functions(ModuleType):
    """`coterie.array` as xarray sees it."""

    def __getattr__(self, name: str) -> object:
        return getattr(da, name)

    getmaskarray = staticmethod(da.ma.getmaskarray)
    masked_invalid = staticmethod(da.ma.masked_invalid)
    sliding_window_view = staticmethod(da.lib.stride_tricks.sliding_window_view)

    def apply_along_axis(
        self, func1d: Callable[..., object], axis: int, arr: da.Array, *args: Any, **settings: Any
    ) -> da.Array:
        """As :func:`coterie.array.apply_along_axis`, but `polyfit` solves for many lines at a time."""
        if getattr(func1d, "__name__", None) != borrowed_xarray.FIT_LINE or axis != 0 or arr.ndim != 2:
            return da.apply_along_axis(func1d, axis, arr, *args, **settings)
        fit = functools.partial(_fitted, func1d, rcond=settings.get("rcond"))
        terms = da.asarray(args[0])
        chunks = (terms.shape[1] + 1,), arr.chunks[1]
        letters: list[list[str | None]] = [[None, "line"], [None, None]]
        return calls.in_pieces(fit, "polyfit", [arr, terms], letters, [None, "line"], chunks, float)

    def isnan(self, x: da.Array, dtype: DTypeLike = bool) -> da.Array:
        """Like Dask's `isnan`, convert the result to `dtype`. `ffill` with a limit relies on this for counting."""
        return da.isnan(x).astype(dtype)


def _date_field(access: Callable[..., NDArray], dates: da.Array, name: str, **settings: Any) -> da.Array:
    """Return a field of xarray's `.dt`. xarray declares integers, but the values are floats if a date is missing.

    So they are floats if the dates are computed from a missing one in memory, such as the fill value of `idxmax`.
    Checking a file or a function would compute it, so a missing date from there raises an error later.
    """
    if name == "isocalendar":
        settings["chunks"] = (3,), *dates.chunks  # xarray assumes that every chunk is as long as the longest
    if dates.dtype.kind not in "mM" or np.dtype(settings.get("dtype")).kind != "i":
        return da.map_blocks(access, dates, name, **settings)
    if any(map(_has_missing_time, operations_of(*map(calls.node, resolved_inputs(dates))))):
        return da.map_blocks(access, dates, name, **{**settings, "dtype": float})

    def field(block: NDArray) -> NDArray:
        if np.isnat(block).any():
            raise ValueError(
                f"a date is missing (NaT), but .dt.{name} of a lazy variable holds integers; "
                f"use dates.where(dates.notnull()).dt.{name}, which gives floats, and nan there"
            )
        return access(block, name)

    return da.map_blocks(field, dates, **settings)


def _has_missing_time(operation: Operation) -> bool:
    elements = np.asarray(operation.elements) if isinstance(operation, Memory) else np.empty(0)
    # The engine holds times as raw bytes.
    return (
        elements.dtype.kind in "VmM"
        and elements.itemsize == 8
        and bool(np.isnat(elements.view("m8[ns]")).any())
    )


def _fitted(fit_line: Callable[..., object], lines: NDArray, terms: NDArray, rcond: float | None) -> NDArray:
    """Return each column's coefficients followed by its residual, as xarray's `fit_line` does for one column."""
    fits = np.full((terms.shape[1] + 1, lines.shape[1]), np.nan)
    is_complete = np.isfinite(lines).all(axis=0)
    with one_thread:
        coefficients, residuals, rank, _ = np.linalg.lstsq(terms, lines[:, is_complete], rcond=rcond)
        if rank == terms.shape[1]:
            fits[:-1, is_complete] = coefficients
            fits[-1, is_complete] = residuals if residuals.size else np.nan
        else:
            is_complete[:] = False  # leave every column to `fit_line`, which warns of the low rank
        for column in np.flatnonzero(~is_complete & ~np.isnan(lines).all(axis=0)):
            fits[:, column] = fit_line(lines[:, column], terms, rcond=rcond)
    return fits


@functools.cache
def _warn_without_dask() -> None:
    if importlib.util.find_spec("dask") is None:
        warn_caller(
            "Dask is not installed, and xarray tests for lazy arrays through it. Without it, xarray.map_blocks calls "
            "its function once for the whole object, and ffill, polyfit, .dt and rolling with Bottleneck load whole "
            "variables. To prevent that: pip install 'dask[array]'",
            UserWarning,
        )


def _store_with_dask(
    sources: list[da.Array], targets: list[object], regions: object = None, **settings: Any
) -> object:
    """Return Dask arrays whose chunks are the written targets. Icechunk collects its changes from those."""
    import dask.array

    locations.refuse_emptied_sources(sources, targets)
    each_region = regions if isinstance(regions, list) else [regions] * len(sources)
    aligned = map(storing.align_with_target, sources, targets, each_region)
    return dask.array.store(
        [one.to_dask_array() for one in aligned], targets, regions=each_region, **settings
    )


def _converting(function: Callable[..., object]) -> Callable[..., Any]:
    """Return a method that calls `function` after converting the Dask arrays among its positional arguments."""
    return lambda _self, *args, **settings: function(*foreign.admit_lazy(args), **settings)


class ChunkManager(ChunkManagerEntrypoint[Any]):
    """The functions that xarray calls for objects whose elements are in a :class:`coterie.array.Array`."""

    compute = _converting(da.compute)
    persist = _converting(da.persist)
    apply_gufunc = _converting(da.apply_gufunc)
    blockwise = _converting(da.blockwise)
    unify_chunks = _converting(core.unify_chunks)

    def __init__(self) -> None:
        self.array_cls = da.Array

    @property
    def array_api(self) -> ModuleType:
        """The module with the functions for these arrays."""
        return _Functions(da.__name__)

    def chunks(self, data: da.Array) -> Chunks:
        return data.chunks

    def normalize_chunks(self, chunks: Any, *args: Any, **settings: Any) -> Any:
        return core.normalize_chunks(chunks, *args, **settings)

    def get_auto_chunk_size(self) -> int:
        return chunking.auto_size()

    def from_array(self, data: Any, chunks: ChunksLike, **settings: Any) -> da.Array:
        _warn_without_dask()
        xarray_hooks.install()
        if foreign.is_dask_array(data):
            return da.from_dask(data).rechunk(chunks)
        return da.from_array(data, chunks, **settings)

    def map_blocks(self, func: Callable[..., Any], *args: Any, **settings: Any) -> da.Array:
        if getattr(func, "__name__", None) == borrowed_xarray.DATE_FIELD:
            return _date_field(func, *args, **settings)
        return da.map_blocks(func, *args, **settings)

    def shuffle(self, x: da.Array, indexer: list[list[int]], axis: int, chunks: Any) -> da.Array:
        return da.shuffle(x, indexer, axis, chunks or "auto")

    def reduction(
        self,
        arr: da.Array,
        func: Callable[..., object],
        combine_func: Callable[..., object] | None = None,
        aggregate_func: Callable[..., object] | None = None,
        axis: AxisLike | None = None,
        dtype: DTypeLike | None = None,
        keepdims: bool = False,
    ) -> da.Array:
        aggregate = aggregate_func or combine_func or func
        return da.reduction(arr, func, aggregate, axis=axis, dtype=dtype, keepdims=keepdims)

    def scan(
        self,
        func: Callable[..., NDArray],
        binop: Callable[..., NDArray],
        ident: float,
        arr: da.Array,
        axis: int | None = None,
        dtype: DTypeLike | None = None,
        **hints: object,
    ) -> da.Array:
        # A caller that asks for Blelloch's method, as `ffill` does, promises that `binop` is associative.
        if hints.get("method") == "blelloch" and axis is not None and scans.is_for(arr):
            scan = functools.partial(func, axis=axis)
            return scans.in_blocks(scan, binop, "scan", arr, axis % arr.ndim, dtype or arr.dtype)
        return cumreduction(func, binop, ident, arr, axis, dtype or arr.dtype)

    def store(self, sources: Any, targets: Any, **settings: Any) -> Any:
        settings.pop("flush", None)  # nothing is buffered here
        sources = (
            [sources] if (is_single := isinstance(sources, da.Array)) else foreign.admit_lazy(list(sources))
        )
        targets = [targets] if is_single else targets
        if settings.get("return_stored") and settings.get("load_stored") is False:
            return _store_with_dask(sources, targets, **settings)
        written = da.store(sources, targets, **settings)
        if settings.get("compute", True):
            return written
        from coterie.array._dask import lazy_writes  # it imports Dask, which only a lazy write needs

        return lazy_writes.delayed(written, targets)
