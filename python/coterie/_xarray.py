"""The entry points for xarray, which loads all installed chunk managers when a program first uses any of them.

Such a program may never use Coterie, and may have any version of NumPy and xarray. So this module imports neither
NumPy nor `coterie.array`.
"""

from __future__ import annotations

import functools
import sys
from importlib.util import find_spec


class _Manager:
    """A chunk manager that claims no array."""

    available = True

    def is_chunked_array(self, data: object) -> bool:  # noqa: ARG002 - xarray's parameter
        return False


class ChunkManager(_Manager):
    """Stands for the chunk manager of `coterie.array`, and imports it when xarray first asks for more than a type test."""

    def __init__(self) -> None:
        # xarray has loaded its base class by now, from a module that depends on the version.
        for name in ("xarray.namedarray.parallelcompat", "xarray.core.parallelcompat"):
            if hasattr(module := sys.modules.get(name), "ChunkManagerEntrypoint"):
                vars(module)["ChunkManagerEntrypoint"].register(ChunkManager)

    def is_chunked_array(self, data: object) -> bool:
        is_ours = isinstance(data, getattr(sys.modules.get("coterie.array"), "Array", ()))
        return is_ours and not _yields_to_dask()

    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(_real_manager(), name)


class NoDefault(_Manager):
    """A second chunk manager for programs that have neither Dask nor an import of `coterie.array`.

    If only one manager is installed, xarray makes it the default, and `open_zarr` then returns chunked arrays.
    """

    available = "coterie.array" not in sys.modules and find_spec("dask") is None


@functools.cache
def _real_manager() -> object:
    from coterie.array import _chunk_manager

    return _chunk_manager.ChunkManager()


@functools.cache
def _yields_to_dask() -> bool:
    """Whether Dask's manager, which also claims our arrays, gets them because xarray's choice cannot be wrapped."""
    from coterie._base.borrowed import is_missing, xarray

    return is_missing(xarray.MANAGER_CHOICE) and find_spec("dask") is not None
