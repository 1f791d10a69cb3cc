"""Sources whose elements come from a Zarr array, also below the layers of xarray."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie.array._core import stored
from coterie.array._core.zarr_arrays import ZarrAccess, is_zarr_array


class ZarrSource:
    """A source that is read through a `ZarrAccess`."""

    def __init__(self, layers: list[Any], array: object) -> None:
        *wrappers, inner = layers
        self.access = ZarrAccess(array)
        #: Whether the source's elements are those of the Zarr array, so that a read may skip the layers.
        self.is_plain = all(map(borrowed_xarray.passes_through, wrappers))
        backend = self.access if inner is array else borrowed_xarray.with_zarr_array(inner, self.access)
        #: An object that is indexed like the source.
        self.stand_in = stored.rewrapped(wrappers, backend)
        self._links = list(pairwise(layers))

    def is_current(self) -> bool:
        """Whether the layers still lead to the Zarr array. After a load or an assignment, they hold a NumPy array."""
        return all(outer.array is inner for outer, inner in self._links)


def zarr_source(source: object) -> ZarrSource | None:
    """Return the `ZarrSource` of a source, or None if it has none."""
    layers = stored.layers_of(source)
    inner = layers[-1]
    array = borrowed_xarray.library_array(inner) if borrowed_xarray.is_zarr_backend(inner) else inner
    return ZarrSource(layers, array) if is_zarr_array(array) else None
