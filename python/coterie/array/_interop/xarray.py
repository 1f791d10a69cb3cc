"""The chunk manager through which xarray uses chunked arrays: ``chunked_array_type="coterie"``.

xarray finds it by its entry point, and uses it only for arrays of this package.
"""

from __future__ import annotations

from collections.abc import Callable
from types import ModuleType
from typing import Any

from xarray.namedarray.parallelcompat import ChunkManagerEntrypoint

import coterie.array as da
from coterie.array import core
from coterie.array._core import chunking
from coterie.array.reductions import cumreduction


class ChunkManager(ChunkManagerEntrypoint[Any]):
    """What xarray calls for objects whose elements are in a :class:`coterie.array.Array`."""

    def __init__(self) -> None:
        self.array_cls = da.Array

    @property
    def array_api(self) -> ModuleType:
        """The module with the functions for these arrays."""
        return da

    def chunks(self, data: da.Array) -> Any:
        return data.chunks

    def normalize_chunks(self, chunks: Any, *args: Any, **settings: Any) -> Any:
        return core.normalize_chunks(chunks, *args, **settings)

    def get_auto_chunk_size(self) -> int:
        return chunking.TARGET

    def from_array(self, data: Any, chunks: Any, **settings: Any) -> da.Array:
        return da.from_array(data, chunks, **settings)

    def compute(self, *data: Any, **settings: Any) -> tuple[Any, ...]:
        return da.compute(*data, **settings)

    def persist(self, *data: Any, **settings: Any) -> tuple[Any, ...]:
        return da.persist(*data, **settings)

    def apply_gufunc(self, func: Callable[..., Any], signature: str, *args: Any, **settings: Any) -> Any:
        return da.apply_gufunc(func, signature, *args, **settings)

    def map_blocks(self, func: Callable[..., Any], *args: Any, **settings: Any) -> da.Array:
        return da.map_blocks(func, *args, **settings)

    def blockwise(self, func: Callable[..., Any], out_ind: Any, *args: Any, **settings: Any) -> da.Array:
        return da.blockwise(func, out_ind, *args, **settings)

    def unify_chunks(self, *args: Any, **settings: Any) -> Any:
        return core.unify_chunks(*args, **settings)

    def shuffle(self, x: da.Array, indexer: list[list[int]], axis: int, chunks: Any) -> da.Array:
        return da.shuffle(x, indexer, axis, chunks or "auto")

    def reduction(
        self,
        arr: da.Array,
        func: Callable[..., Any],
        combine_func: Callable[..., Any] | None = None,
        aggregate_func: Callable[..., Any] | None = None,
        axis: Any = None,
        dtype: Any = None,
        keepdims: bool = False,
    ) -> da.Array:
        return da.reduction(
            arr, func, aggregate_func or combine_func or func, axis=axis, dtype=dtype, keepdims=keepdims
        )

    def scan(
        self,
        func: Callable[..., Any],
        binop: Callable[..., Any],
        ident: float,
        arr: da.Array,
        axis: int | None = None,
        dtype: Any = None,
        **hints: Any,  # noqa: ARG002 - how dask combines chunks
    ) -> da.Array:
        return cumreduction(func, binop, ident, arr, axis, dtype or arr.dtype)

    def store(self, sources: Any, targets: Any, **settings: Any) -> Any:
        settings.pop("flush", None)  # nothing is kept back here
        if settings.get("compute", True):
            return da.store(sources, targets, **settings)
        from dask.delayed import delayed  # noqa: PLC0415 - xarray needs it, too, to write a file later

        # xarray goes on with the result as a delayed object of Dask.
        return delayed(da.compute)(da.store(sources, targets, **settings))
