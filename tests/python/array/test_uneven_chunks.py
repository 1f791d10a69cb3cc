"""Shifts keep their chunks, and xarray writes arrays with any chunks to Zarr."""

import numpy as np
import pytest
import xarray as xr
import zarr

import coterie.array as da

VALUES = np.arange(24.0)


def test_a_shift_keeps_the_chunks():
    x = da.ones((23, 17), chunks=(5, 4))
    for shifted in (
        da.roll(x, (3, -1), axis=(0, 1)),
        np.roll(x, 3),
        da.fft.fftshift(x),
        da.fft.ifftshift(x, 1),
    ):
        assert shifted.chunks == x.chunks


def uneven():
    return xr.Dataset({"a": ("x", da.from_array(VALUES, ((1, 7, 2, 5, 9),)))})


@pytest.mark.parametrize("encoding", [{}, {"chunks": (6,)}, {"chunks": (2,), "shards": (12,)}])
def test_uneven_chunks_are_written_and_appended(encoding):
    store = zarr.storage.MemoryStore()
    uneven().to_zarr(store, encoding={"a": encoding}, consolidated=False)
    uneven().to_zarr(store, append_dim="x", consolidated=False, compute=False).compute()
    stored = zarr.open_array(store, path="a")
    assert stored.chunks == encoding.get("chunks", (9,))
    assert stored[:].tolist() == [*VALUES, *VALUES]


def test_a_region_must_still_cover_whole_chunks():
    store = zarr.storage.MemoryStore()
    uneven().to_zarr(store, consolidated=False)
    (-uneven()).isel(x=slice(9, 18)).to_zarr(store, region={"x": slice(9, 18)}, consolidated=False)
    assert zarr.open_array(store, path="a")[9:18].tolist() == list(-VALUES[9:18])
    with pytest.raises(ValueError, match="overlap"):
        uneven().isel(x=slice(9, 17)).to_zarr(store, region={"x": slice(9, 17)}, consolidated=False)


def test_uneven_chunks_are_refused_if_dask_may_write_them():
    mixed = uneven().assign(b=xr.DataArray(np.ones(99)).chunk())
    with pytest.raises(ValueError, match="uniform"):
        mixed.to_zarr(zarr.storage.MemoryStore(), consolidated=False)
