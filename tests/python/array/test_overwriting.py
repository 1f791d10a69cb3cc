"""Writing an array over its own source is right, or refused before anything is deleted."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import dask.array
import numpy as np
import pytest
import xarray as xr
import zarr

import coterie.array as da
from support.arrays.xarray_samples import weather

pytestmark = pytest.mark.filterwarnings("ignore")

DATA = np.arange(1.0, 41).reshape(10, 4)
SPELLINGS = {
    "relative": lambda: "a.zarr",
    "absolute": lambda: Path("a.zarr").absolute(),
    "detour": lambda: "./a.zarr/../a.zarr/",
    "link": lambda: "link",
    "URL": lambda: Path("a.zarr").absolute().as_uri(),
    "cache": lambda: "simplecache::" + Path("a.zarr").absolute().as_uri(),
    "store": lambda: zarr.storage.LocalStore("link"),
    "wrapper": lambda: zarr.storage.WrapperStore(zarr.storage.LocalStore("a.zarr")),
}


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    zarr.create_array("a.zarr", name="x", data=DATA, chunks=(1, 4))
    Path("link").symlink_to("a.zarr")


@pytest.mark.slow
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_zarr_array_is_recognized_by_each_name(spelling: str) -> None:
    name = SPELLINGS[spelling]()
    for read, written in ((name, "a.zarr"), ("a.zarr", name)):
        x = da.from_zarr(read, "x")[::-1]
        for settings in (
            {"component": "x", "mode": "w"},
            {"mode": "w"},
            {"component": "x", "overwrite": True},
        ):
            with pytest.raises(ValueError, match="nothing was changed"):
                (x + 1).to_zarr(written, **settings)
    np.testing.assert_array_equal(zarr.open_array("a.zarr/x"), DATA)
    name = "a.zarr" if spelling == "cache" else name  # zarr cannot write through one
    da.store(x, zarr.open_array(name, path="x", mode="r+"))
    np.testing.assert_array_equal(zarr.open_array("a.zarr/x"), DATA[::-1])


def test_a_target_in_the_home_directory_is_recognized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    with pytest.raises(ValueError, match="nothing was changed"):
        xr.DataArray(da.from_zarr("a.zarr", "x"), name="x").to_zarr("~/a.zarr", mode="w")


@pytest.mark.unix("modes")
def test_a_source_behind_a_link_in_the_target_is_recognized() -> None:
    Path("group").mkdir()
    Path("group/x").symlink_to("../a.zarr/x")
    x = da.from_zarr("group/x")
    with pytest.raises(ValueError, match="nothing was changed"):
        x.to_zarr("group", mode="w")
    np.testing.assert_array_equal(x, DATA)


def test_sources_in_memory_and_in_dask_are_recognized() -> None:
    memory = zarr.storage.MemoryStore()
    cases: list[tuple[da.Array, Any]] = [
        (da.from_zarr(zarr.create_array(memory, data=DATA)), memory),
        (
            da.from_zarr(zarr.create_array("memory://overwritten", data=DATA, overwrite=True)),
            "memory:///overwritten/",
        ),
        (da.from_dask(dask.array.from_zarr("a.zarr/x") + 0), "a.zarr"),
    ]
    for x, target in cases:
        with pytest.raises(ValueError, match="nothing was changed"):
            x.to_zarr(target, mode="w")
        np.testing.assert_array_equal(x, DATA)


def test_neighbours_and_loaded_sources_are_replaced() -> None:
    x = da.from_zarr("a.zarr", "x")
    (x + 1).to_zarr("a.zarr", "x2", mode="w")
    (x + 2).persist().to_zarr("a.zarr", "x", mode="w")
    np.testing.assert_array_equal(zarr.open_array("a.zarr/x")[:] - 1, zarr.open_array("a.zarr/x2"))


@pytest.mark.slow
def test_xarray_does_not_delete_the_store_that_it_reads() -> None:
    weather().to_zarr("w.zarr")
    ds = xr.open_zarr("w.zarr", chunked_array_type="coterie")
    for changed in (ds * 2, ds.warm.mean("time")):
        with pytest.raises(ValueError, match="nothing was changed"):
            changed.to_zarr(Path("w.zarr").absolute(), mode="w")
    ds.to_zarr("w.zarr", group="copy", mode="w")
    ds.load().to_zarr("w.zarr", mode="w")
    xr.testing.assert_equal(xr.open_zarr("w.zarr", chunks=None), weather())


def test_xarray_changes_a_variable_in_place() -> None:
    xr.Dataset({"v": (("t", "x"), DATA)}).to_zarr("w.zarr", encoding={"v": {"chunks": (1, 4)}})
    xr.open_zarr("w.zarr", chunked_array_type="coterie").isel(t=slice(None, None, -1)).to_zarr(
        "w.zarr", mode="r+"
    )
    np.testing.assert_array_equal(zarr.open_array("w.zarr/v"), DATA[::-1])


@pytest.mark.parametrize("engine", ["netcdf4", "scipy"])
def test_xarray_does_not_empty_the_netcdf_file_that_it_reads(engine: Any) -> None:
    weather().to_netcdf("w.nc", engine=engine)
    before = Path("w.nc").read_bytes()
    with xr.open_dataset("w.nc", engine=engine, chunks={}, chunked_array_type="coterie") as ds:
        doubled = ds * 2
    for changed in (doubled, doubled.warm, doubled.map_blocks(abs), xr.DataTree(doubled)):
        with pytest.raises(ValueError, match="nothing was changed"):
            changed.to_netcdf("w.nc", engine=engine)
    with pytest.raises(ValueError, match="nothing was changed"):
        xr.save_mfdataset([doubled], ["w.nc"], engine=engine)
    assert Path("w.nc").read_bytes() == before


@pytest.mark.slow
def test_a_source_is_recognized_in_a_tree_and_after_steps_of_dask() -> None:
    weather().to_zarr("w.zarr")
    ds = xr.open_zarr("w.zarr", chunked_array_type="coterie")
    by_dask, shared = ds.map_blocks(abs), (ds.warm - ds.warm.mean()).chunk(time=5).map_blocks(abs)
    back = [one.chunk(chunked_array_type="coterie") for one in (by_dask, shared)]
    for changed in (xr.DataTree.from_dict({"child": ds}), by_dask, shared, *back):
        with pytest.raises(ValueError, match="nothing was changed"):
            changed.to_zarr("w.zarr", mode="w")
    by_dask.drop_encoding().to_zarr("other.zarr", mode="w")
    xr.testing.assert_equal(xr.open_zarr("w.zarr", chunks=None), weather())


@pytest.mark.unix("modes")
@pytest.mark.requires(package="h5py")
def test_an_hdf5_data_set_is_recognized_by_another_name() -> None:
    h5py = pytest.importorskip("h5py")
    Path("link.h5").symlink_to("a.h5")
    with h5py.File("a.h5", "a") as file:
        x = da.from_array(file.create_dataset("x", data=DATA, chunks=(1, 4)), (1, 4))
        x[::-1].to_hdf5("link.h5", "/x")
        np.testing.assert_array_equal(file["x"], DATA[::-1])


@pytest.mark.unix("open files")
def test_a_stack_of_files_is_written_over_itself() -> None:
    da.to_npy_stack("stack", da.from_array(DATA, (2, 4)))
    da.to_npy_stack("stack", da.from_npy_stack("stack")[::-1])
    np.testing.assert_array_equal(da.from_npy_stack("stack"), DATA[::-1])
