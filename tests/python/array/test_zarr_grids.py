"""Reads and writes keep to a Zarr array's grid of chunks, in any store."""

from __future__ import annotations

import numpy as np
import pytest
import xarray as xr
import zarr

import coterie.array as da

VALUES = np.arange(1.0, 1 + 24 * 4).reshape(24, 4)
UNEVEN = [[3, 1, 5, 2, 6, 7], [4]]


@pytest.fixture
def uneven_grids():
    if not hasattr(zarr.Array, "write_chunk_sizes"):
        pytest.skip("this zarr has only even grids")
    with zarr.config.set({"array.rectilinear_chunks": True}):
        yield


@pytest.fixture(params=["directory", "memory"])
def store(request, tmp_path):
    return zarr.storage.LocalStore(tmp_path) if request.param == "directory" else zarr.storage.MemoryStore()


@pytest.mark.parametrize(
    ("select", "rows"),
    [
        (lambda x: x[::6], [0, 3, 6, 9]),
        (lambda x: x[1::3], [0, 2, 3, 5, 6, 8, 9, 11]),
        (lambda x: (x + 1)[[23, 0]].T, [0, 11]),
        (lambda x: (x[::2] + 1)[::-5], [1, 6, 11]),
        (lambda x: x[::12].sum(axis=1), [0, 6]),
        (lambda x: (x + 1)[0] + x[9], [0, 4]),
        (lambda x: np.concatenate([x[:2], x[20:]]), [0, 10, 11]),
    ],
)
def test_only_the_selected_chunks_are_read(tmp_path, select, rows) -> None:
    array = zarr.create_array(tmp_path, data=VALUES, chunks=(2, 4))
    for row in set(range(12)) - set(rows):
        (tmp_path / f"c/{row}/0").write_bytes(b"damaged")
    np.testing.assert_array_equal(select(da.from_zarr(array)).compute(), select(VALUES))


@pytest.mark.parametrize("layout", [{"chunks": (4, 4)}, {"chunks": (2, 2), "shards": (4, 4)}])
@pytest.mark.parametrize("value", [0.0, -1.0])
def test_a_write_through_an_old_handle_keeps_appended_rows(store, layout, value) -> None:
    old = zarr.create_array(store, data=VALUES[:10], **layout)
    zarr.open_array(store).append(VALUES[10:])
    da.to_zarr(da.full((10, 4), value, chunks=3), old)
    np.testing.assert_array_equal(zarr.open_array(store)[:], [*np.full((10, 4), value), *VALUES[10:]])


@pytest.mark.slow
@pytest.mark.usefixtures("uneven_grids")
@pytest.mark.parametrize("layout", [{"chunks": UNEVEN}, {"chunks": (1, 2), "shards": UNEVEN}])
def test_an_uneven_grid_is_written_and_read(store, layout) -> None:
    group = zarr.open_group(store)
    array = group.create_array("a", shape=VALUES.shape, dtype=float, dimension_names=["y", "x"], **layout)
    x = da.from_array(VALUES, 2)
    da.store([x[:7], x[7:]], [array, array], regions=[(slice(7),), (slice(7, None),)], lock=False)
    np.testing.assert_array_equal(array[:], VALUES)
    assert da.from_zarr(array).chunks == tuple(map(tuple, UNEVEN))
    labeled = xr.open_zarr(store, consolidated=False, chunked_array_type="coterie")
    for read in (da.from_zarr(array), da.from_array(array, 5), da.asarray(array), labeled.a.data):
        np.testing.assert_array_equal(read[::11].compute(), VALUES[::11])


@pytest.mark.parametrize("name", ["~/a", "new/../~/a"])
def test_a_tilde_is_a_directory_for_to_zarr_and_for_its_check(tmp_path, monkeypatch, name) -> None:
    monkeypatch.chdir(tmp_path)
    for variable in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    da.to_zarr(VALUES, tmp_path / "home/a")
    in_home = da.from_zarr(tmp_path / "home/a")
    da.to_zarr(in_home, "~/a", mode="w")
    with pytest.raises(ValueError, match="cannot be replaced"):
        da.to_zarr(da.from_zarr("~/a") + 1, name, mode="w")
    # xarray expands the tilde.
    with pytest.raises(ValueError, match="cannot be replaced"):
        xr.DataArray(in_home).to_zarr("~/a", mode="w")
