"""Sources whose elements come from a Zarr array, also below the layers of xarray."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import numpy as np

from coterie._base.borrowed import xarray as borrowed_xarray
from coterie.array._core.types import NDArray
from coterie.array._sources import stored
from coterie.array._sources.zarr_arrays import ZarrAccess, is_zarr_array


class ZarrSource:
    """A source that is read through a `ZarrAccess`."""

    def __init__(self, layers: list[Any], array: object) -> None:
        *wrappers, inner = layers
        self._access = ZarrAccess(array)
        changing = [layer for layer in reversed(wrappers) if not borrowed_xarray.passes_through(layer)]
        self._decoders = list(map(borrowed_xarray.decoder_of, changing))
        #: Whether `read` can be used: each layer passes the elements through, or decodes them one by one.
        self.is_elementwise = None not in self._decoders
        backend = self._access if inner is array else borrowed_xarray.with_zarr_array(inner, self._access)
        #: An object that is indexed like the source.
        self.stand_in = stored.rewrapped(wrappers, backend)
        self._links = list(pairwise(layers))

    def is_current(self) -> bool:
        """Whether the layers still lead to the Zarr array. After a load or an assignment, they hold a NumPy array."""
        return not self._links or all(outer.array is inner for outer, inner in self._links)

    def read(self, region: tuple[tuple[int, int], ...]) -> NDArray:
        """Read a region without indexing the layers, which takes longer than decoding a small chunk."""
        block = self._access.read(region)
        if self._decoders and not block.flags.writeable:
            block = block.copy("K")  # a decoder may work in place
        for decode in self._decoders:
            block = np.asanyarray(decode(block))
        return block


def zarr_source(source: object) -> ZarrSource | None:
    """Return the `ZarrSource` of a source, or None if it has none."""
    layers = stored.layers_of(source)
    inner = layers[-1]
    array = borrowed_xarray.library_array(inner) if borrowed_xarray.is_zarr_backend(inner) else inner
    return ZarrSource(layers, array) if is_zarr_array(array) else None
