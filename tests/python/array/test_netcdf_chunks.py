"""The engine's threads decompress the chunks of xarray's netCDF-4 variables, and get the elements that netCDF gets.

This uses private attributes of xarray's file manager. Without them, netCDF does all reads, and these tests fail.
"""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import netCDF4
import numpy as np
import pytest
import xarray as xr

from coterie._base.borrowed import netcdf_chunks
from support.systems import IS_WINDOWS

SHAPE = 5, 150, 130
CHUNK = 2, 140, 120  # the last chunk along each axis is partial
# Windows does not find HDF5's functions through netCDF4's extension.
HAS_HDF5 = not IS_WINDOWS


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The origins of the chunks that were decompressed without netCDF."""
    origins: list[object] = []
    decode = netcdf_chunks._decode
    monkeypatch.setattr(netcdf_chunks, "_decode", lambda *given: (decode(*given), origins.append(given[2])))
    return origins


def numbers(dtype: str = "i2", seed: int = 0) -> Any:
    return np.random.default_rng(seed).integers(-30000, 30000, SHAPE).astype(dtype)


def write(
    path: Path, values: Any, name: str = "v", attributes: Any = (), part: Any = None, **settings: Any
) -> Path:
    with netCDF4.Dataset(path, "w") as file:
        for dimension, length in zip("tyx", (None, *SHAPE[1:]), strict=True):
            file.createDimension(dimension, length)
        file.createVariable("t", "i4", "t")[:] = range(SHAPE[0])
        settings = {"compression": "zlib", "complevel": 1, "chunksizes": CHUNK} | settings
        variable = file.createVariable(name, values.dtype, tuple("tyx"), **settings)
        variable[part or slice(None)] = values[part or slice(None)]
        variable.setncatts(dict(attributes))
    return path


def opened(path: Any, **settings: Any) -> xr.Dataset:
    return xr.open_dataset(path, chunks=-1, chunked_array_type="coterie", **settings)


def check(path: Path, name: str = "v", **settings: Any) -> None:
    with opened(path, **settings) as ours, xr.open_dataset(path, **settings) as theirs:
        np.testing.assert_array_equal(ours[name].values, theirs[name].values, strict=True)


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("dtype", ["u1", "<i2", ">i2", "<u4", ">f4", "<f8", ">i8"])
def test_numbers_of_each_width_and_byte_order_are_read(dtype, shuffle, decoded, tmp_path) -> None:
    values = numbers(dtype)
    endian = {"<": "little", ">": "big"}.get(dtype[0], "native")
    with opened(write(tmp_path / "a.nc", values, shuffle=shuffle, endian=endian)) as data:
        np.testing.assert_array_equal(data.v.values, values)
    assert len(decoded) == 12 * HAS_HDF5


@pytest.mark.parametrize("more", [{}, {"_Unsigned": "true"}])
def test_a_packed_variable_in_a_group_is_masked_and_scaled(more, decoded, tmp_path) -> None:
    values = numbers()
    values[:, 90:110] = -7
    attributes = {"scale_factor": 0.01, "add_offset": 270.0} | more
    check(write(tmp_path / "a.nc", values, "g/h/v", attributes, fill_value=-7), group="g/h")
    assert bool(decoded) == HAS_HDF5


@pytest.mark.parametrize("engine", ["netcdf4", "scipy"])
@pytest.mark.parametrize(
    ("dtype", "attributes"),
    [
        ("i2", {"scale_factor": 0.01, "add_offset": 270.0}),
        ("i2", {"scale_factor": np.float32(0.3), "missing_value": np.int16(5)}),
        ("i2", {"scale_factor": np.float32(1e35)}),  # only numbers that are not in the file overflow
        ("i2", {"units": "days since 2000-01-01"}),
        ("i1", {"scale_factor": 0.5, "_Unsigned": "true"}),
        ("i4", {"scale_factor": 0.01}),
    ],
    ids=str,
)
def test_a_long_read_of_packed_numbers_is_decoded_as_by_xarray(dtype, attributes, engine, tmp_path) -> None:
    values = np.random.default_rng(0).integers(-3000, 3000, (600, 500)).astype(dtype)
    attributes = attributes | {"_FillValue": values.dtype.type(-7)}
    xr.Dataset({"v": (("y", "x"), values, attributes)}).to_netcdf(path := tmp_path / "a.nc", engine=engine)
    with warnings.catch_warnings(action="ignore", category=xr.SerializationWarning):  # of two fill values
        check(path, engine=engine)


@pytest.mark.parametrize(
    "key",
    [np.s_[1:4, 139:141, 119:], np.s_[-1], np.s_[:, 120, 3], np.s_[4, 149, 129], np.s_[::2, ::-1], np.s_[[0, 3]], np.s_[2:2]],
    ids=str,
)  # fmt: skip
def test_a_selection_before_or_after_chunking_has_its_elements(key, tmp_path) -> None:
    path = write(tmp_path / "a.nc", values := numbers())
    with xr.open_dataset(path) as data:
        lazy = data.v[key].chunk(chunked_array_type="coterie")
        np.testing.assert_array_equal(lazy.values, values[key], strict=True)
    with opened(path) as data:
        np.testing.assert_array_equal(data.v[key].values, values[key], strict=True)


@pytest.mark.parametrize(
    "settings",
    [
        {"fletcher32": True},
        {"compression": None},
        {"chunksizes": (1, 50, 50)},
        {"part": np.s_[:, :140], "fill_value": 9},  # some chunks were never written
        {"part": np.s_[:3], "fill_value": 9},  # the variable ends before its unlimited dimension does
        {"name": "y"},  # HDF5's dataset of this name is the dimension
    ],
    ids=str,
)
def test_netcdf_reads_other_layouts(settings, decoded, tmp_path, capfd) -> None:
    check(write(tmp_path / "a.nc", numbers(), **settings), settings.get("name", "v"))
    assert not decoded
    assert not capfd.readouterr().err


def test_chunks_that_are_read_again_are_left_to_the_cache_of_netcdf(decoded, tmp_path) -> None:
    with opened(write(tmp_path / "a.nc", values := numbers())) as data:
        for x in range(3):
            np.testing.assert_array_equal(data.v[:, 0, x].values, values[:, 0, x])
    assert len(decoded) == 3 * HAS_HDF5


def test_steps_through_chunks_of_several_times_are_left_to_the_cache_of_netcdf(decoded, tmp_path) -> None:
    with opened(write(tmp_path / "a.nc", values := numbers())) as data:
        for time in range(4):
            np.testing.assert_array_equal(data.v[time].values, values[time])
    assert not decoded


def test_a_damaged_chunk_raises_the_error_of_netcdf(tmp_path) -> None:
    content = bytearray((path := write(tmp_path / "a.nc", numbers())).read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    with opened(path) as data, pytest.raises(RuntimeError, match="NetCDF: HDF error"):
        data.v.compute()


def test_a_file_can_be_written_after_it_was_read_and_closed(tmp_path) -> None:
    check(path := write(tmp_path / "a.nc", numbers()))
    check(write(path, numbers(seed=1)))


def test_a_file_that_is_open_for_writing_has_its_unsaved_elements(decoded, tmp_path) -> None:
    store = xr.backends.NetCDF4DataStore.open(str(write(tmp_path / "a.nc", numbers())), mode="a")
    with xr.open_dataset(store, chunks=-1, chunked_array_type="coterie") as data:
        store.ds["v"][:] = values = numbers(seed=1)
        np.testing.assert_array_equal(data.v.values, values)
    assert not decoded


@pytest.mark.unix("open files")
@pytest.mark.parametrize("opens_both", [False, True])
def test_a_replaced_file_is_read_as_it_was_opened(opens_both, decoded, tmp_path) -> None:
    path = write(tmp_path / "a.nc", numbers())
    (alias := tmp_path / "alias.nc").hardlink_to(path)
    with netCDF4.Dataset(alias), opened(path) as old:
        write(tmp_path / "b.nc", numbers(seed=1)).replace(path)
        with netCDF4.Dataset(path if opens_both else alias):
            np.testing.assert_array_equal(old.v.values, numbers())
    assert bool(decoded) != opens_both


def test_a_file_in_memory_is_not_mistaken_for_an_open_file_of_its_name(tmp_path) -> None:
    path = write(tmp_path / "a.nc", numbers())
    content = write(tmp_path / "b.nc", values := numbers(seed=1)).read_bytes()
    manager = xr.backends.CachingFileManager(netCDF4.Dataset, str(path), mode="r", kwargs={"memory": content})
    store = xr.backends.NetCDF4DataStore(manager, mode="r")
    with opened(path), xr.open_dataset(store, chunks=-1, chunked_array_type="coterie") as data:
        np.testing.assert_array_equal(data.v.values, values)
