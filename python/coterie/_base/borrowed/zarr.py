"""The private interfaces of zarr-python. If one is missing, zarr-python itself reads and writes the array."""

# ruff: noqa: SLF001 - zarr has no public names for these attributes

from __future__ import annotations

import contextlib
import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

from coterie._base import borrowed

_T = TypeVar("_T")


def is_supported() -> bool:
    """Whether the loaded release describes its arrays as this module expects: zarr 3, from 3.1 on."""
    return (3, 1) <= borrowed.release_of(sys.modules["zarr"].__version__) < (4, 0)


def config_of(array: Any) -> Any:
    """Return an array's settings, such as `write_empty_chunks`. Early releases have no public name for them."""
    return array.config if hasattr(array, "config") else array._async_array._config


def has_own_pipeline(array: Any) -> bool:
    """Whether an array runs its codecs with zarr's own pipeline, and not with one that the user has chosen."""
    pipeline = array._async_array.codec_pipeline
    return type(pipeline).__module__ == "zarr.core.codec_pipeline"


def needs_repair(array: Any) -> bool:
    """Whether an array's stored metadata is invalid, so that zarr will replace it before the first write."""
    return getattr(array.metadata, "_stored_document", None) is not None


def blosc_of(codec: Any) -> Any:
    """Return the codec of numcodecs behind a `BloscCodec`. Its arguments depend on the release of numcodecs."""
    return codec._blosc_codec


def copy_array(array: Any, *, shape: tuple[int, ...] | None = None, store: Any = None) -> Any:
    """Return a handle of an array with another shape or store. Nothing is read or written."""
    import zarr.storage

    metadata = array.metadata if shape is None else array.metadata.update_shape(shape)
    path = array.store_path if store is None else zarr.storage.StorePath(store, array.path)
    return zarr.Array(zarr.AsyncArray(metadata, path, config_of(array)))


def resolve_store(name: object) -> object:
    """Return the existing store that zarr opens for a local path or a ``file:`` URL, and anything else unchanged."""
    if isinstance(name, str) and ("://" not in name or name.lower().startswith("file:")):
        with contextlib.suppress(ImportError, OSError):
            from zarr.storage._common import make_store_path

            return run(make_store_path(name, mode="r"))
    return name


def run(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on zarr's event loop, to which the connections of its stores belong."""
    import zarr.core.sync

    result: _T = zarr.core.sync.sync(coroutine)
    return result
