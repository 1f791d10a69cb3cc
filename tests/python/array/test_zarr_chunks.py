"""Zarr chunks are read and written without zarr-python, which is the oracle for all of it."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import multiprocessing
import os
import pickle
import random
import shutil
from pathlib import Path
from unittest import mock

import numcodecs
import numpy as np
import pytest
import xarray as xr
import zarr
from zarr.codecs import BloscCodec, BytesCodec, Crc32cCodec, GzipCodec, TransposeCodec, ZstdCodec

import coterie
import coterie.array as da
from coterie._base.system import files
from support.programs import output_of
from support.waiting import TIMEOUT

pytestmark = pytest.mark.filterwarnings(
    "ignore:Consolidated metadata", "ignore:The data type .* does not have a Zarr V3 specification"
)

DTYPES = [
    "?",
    "i1",
    "<u2",
    ">i4",
    "<i8",
    "<f2",
    "<f4",
    ">f8",
    "<c8",
    ">c16",
    "<M8[s]",
    ">m8[ms]",
    "S3",
    "<U2",
]
# By name: the format, and the compressors.
COMPRESSORS = {
    "none 2": (2, None),
    "zstd 2": (2, numcodecs.Zstd(1, checksum=True)),
    "blosc 2": (2, numcodecs.Blosc("lz4", shuffle=numcodecs.Blosc.AUTOSHUFFLE)),
    "lz4 2": (2, numcodecs.LZ4()),
    "zlib 2": (2, numcodecs.Zlib()),
    "gzip 2": (2, numcodecs.GZip()),
    "none 3": (3, None),
    "zstd 3": (3, [ZstdCodec()]),
    "blosc 3": (3, [BloscCodec(shuffle="bitshuffle")]),
    "gzip 3": (3, [GzipCodec(level=1)]),
    "crc32c 3": (3, [Crc32cCodec()]),
    "zstd and crc32c 3": (3, [ZstdCodec(level=2, checksum=True), Crc32cCodec()]),
    "blosc and crc32c 3": (3, [BloscCodec(), Crc32cCodec()]),
}


@contextlib.contextmanager
def without_zarr_python():
    refuse = mock.Mock(side_effect=AssertionError("zarr-python was used"))
    with mock.patch.multiple(zarr.Array, __getitem__=refuse, __setitem__=refuse):
        yield


def random_layout(rng, compressors):
    """Return the arguments of `zarr.create_array`."""
    version, compressors = COMPRESSORS[compressors]
    shape = tuple(rng.randint(1, 7) for _ in range(rng.choice([0, 1, 2, 2, 3, 3])))
    dtype = np.dtype(rng.choice(DTYPES))
    fills = [None, np.ones((), dtype)[()], *([np.nan, 0.0, -0.0] if dtype.kind == "f" else [])]
    layout = {
        "zarr_format": version,
        "shape": shape,
        "chunks": tuple(rng.randint(1, 4) for _ in shape),
        "dtype": dtype,
        "fill_value": rng.choice(fills),
        "compressors": compressors,
        "config": {"write_empty_chunks": rng.random() < 0.3},
        "chunk_key_encoding": {"name": "v2", "separator": rng.choice("./")},
        "name": rng.choice([None, "group/x"]),
    }
    if version == 2:
        return layout | {"order": rng.choice("CF")}
    layout["config"]["order"] = rng.choice("CF")
    layout["chunk_key_encoding"]["name"] = rng.choice(["v2", "default"])
    if shape and rng.random() < 0.4:
        layout["filters"] = [TransposeCodec(order=rng.sample(range(len(shape)), len(shape)))]
    return layout | {"serializer": BytesCodec(endian=rng.choice(["little", "big"]))}


def random_region(rng, shape):
    bounds = [
        sorted(rng.sample(range(length + 1), 2)) if rng.random() < 0.6 else [0, length] for length in shape
    ]
    return tuple(slice(*pair) for pair in bounds)


def random_values(rng, shape, array):
    """Return elements of which all, some or none are the fill value."""
    choices = [0.0, -0.0, np.nan, 1, 2.5] if array.dtype.kind in "fc" else [0, 1, 2, 99]
    choices = rng.sample(choices, rng.choice([1, 1, len(choices)]))
    return np.array(rng.choices(choices, k=int(np.prod(shape)))).astype(array.dtype).reshape(shape)


def stored_files(directory):
    paths = (path for path in directory.rglob("*") if path.is_file())
    # The header of gzip has the time of the write.
    contents = {path.relative_to(directory).as_posix(): path.read_bytes() for path in paths}
    return {key: data[10:] if data.startswith(b"\x1f\x8b\x08") else data for key, data in contents.items()}


def compare_with_zarr_python(directory, compressors, seed):
    rng = random.Random(f"{compressors} {seed}")
    layout = random_layout(rng, compressors)
    ours, theirs = (zarr.create_array(directory / name, **layout) for name in ("ours", "theirs"))
    for _ in range(3):
        region = random_region(rng, ours.shape)
        values = random_values(rng, tuple(one.stop - one.start for one in region), ours)
        theirs[region] = values
        with without_zarr_python():
            da.to_zarr(da.from_array(values, rng.randint(2, 5)), ours, region=region)
        assert stored_files(directory / "ours") == stored_files(directory / "theirs"), layout
        region = random_region(rng, ours.shape)
        with without_zarr_python():
            result = np.asarray(da.from_zarr(theirs, chunks=rng.choice([None, 3]))[region].compute())
        expected = np.asarray(theirs[region], ours.dtype)
        assert result.astype(ours.dtype).tobytes() == expected.tobytes(), layout
        assert result.shape == expected.shape


@pytest.mark.slow
@pytest.mark.parametrize("compressors", COMPRESSORS)
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 13), marks=pytest.mark.slow)], ids=str)
def test_random_layouts_give_the_files_and_the_elements_of_zarr_python(tmp_path, compressors, seeds):
    for seed in seeds:
        compare_with_zarr_python(tmp_path / str(seed), compressors, seed)


def small_array(directory, compressors="zstd 3", **settings):
    version, compressors = COMPRESSORS[compressors]
    values = np.random.default_rng(0).integers(1, 50, 1200)
    layout = {"zarr_format": version, "compressors": compressors, "chunks": (400,), **settings}
    return zarr.create_array(directory, data=values, **layout), values


def key_of(array, index):
    return array.metadata.encode_chunk_key((index,))


def check_error_names_chunk(array):
    with pytest.raises(Exception) as expected:  # noqa: PT011 - its class is the oracle
        array[:]
    with pytest.raises(expected.type, match=f"chunk '{key_of(array, 1)}' of "):
        da.from_zarr(array).sum().compute()
    with pytest.raises(expected.type):
        da.to_zarr(da.ones(2, dtype=int), array, region=(slice(500, 502),))


@pytest.mark.slow
@pytest.mark.parametrize("compressors", COMPRESSORS)
@pytest.mark.parametrize("damage", ["empty", "header only", "truncated", "too few", "too many"])
def test_a_damaged_chunk_raises_the_error_of_zarr_python_with_its_key(tmp_path, compressors, damage):
    array, _ = small_array(tmp_path / "a", compressors)
    path = tmp_path / "a" / key_of(array, 1)
    if damage.startswith("too"):
        other, _ = small_array(tmp_path / "b", compressors, chunks=(399 if damage == "too few" else 401,))
        shutil.copy(tmp_path / "b" / key_of(other, 1), path)
    else:
        path.write_bytes(path.read_bytes()[: {"empty": 0, "header only": 5, "truncated": -9}[damage]])
    if "blosc" in compressors and not damage.startswith("too"):
        # With an earlier numcodecs, zarr-python reads past the end of the data.
        with pytest.raises(ValueError, match=f"chunk '{key_of(array, 1)}' of "):
            da.from_zarr(array).sum().compute()
    else:
        check_error_names_chunk(array)


@pytest.mark.parametrize("compressors", ["crc32c 3", "zstd 2", "gzip 3"])
def test_a_checksum_finds_a_flipped_bit(tmp_path, compressors):
    array, _ = small_array(tmp_path, compressors)
    data = bytearray((tmp_path / key_of(array, 1)).read_bytes())
    data[-30] ^= 1
    (tmp_path / key_of(array, 1)).write_bytes(data)
    check_error_names_chunk(array)


@pytest.mark.parametrize(
    "layout",
    [{"shards": (400,), "chunks": (100,)}, {"compressors": "zstd 2", "filters": [numcodecs.Delta("i8")]}],
)
def test_other_layouts_are_left_to_zarr_python_and_name_a_damaged_chunk_too(tmp_path, layout):
    array, values = small_array(tmp_path, write_data=False, **layout)
    da.to_zarr(da.from_array(values + 1, 300), array)
    np.testing.assert_array_equal(da.from_zarr(array), values + 1)
    (tmp_path / key_of(array, 1)).write_bytes(b"damaged" * 20)
    check_error_names_chunk(array)


@pytest.mark.parametrize("compressors", ["zstd 2", "gzip 2"])
def test_a_chunk_in_several_frames_is_read(tmp_path, compressors):
    array, values = small_array(tmp_path, compressors)
    frames = map(COMPRESSORS[compressors][1].encode, (values[:150], values[150:400]))
    (tmp_path / "0").write_bytes(b"".join(frames))
    np.testing.assert_array_equal(da.from_zarr(array), values)


@pytest.mark.skipif(not hasattr(zarr.errors, "ChunkNotFoundError"), reason="needs a later zarr")
def test_a_missing_chunk_raises_if_the_array_says_so(tmp_path):
    array, _ = small_array(tmp_path, config={"read_missing_chunks": False})
    (tmp_path / "c/1").unlink()
    with pytest.raises(zarr.errors.ChunkNotFoundError, match="c/1"):
        da.from_zarr(array).compute()


def test_a_read_only_store_is_not_written(tmp_path):
    small_array(tmp_path)
    before = stored_files(tmp_path)
    with pytest.raises(ValueError, match="read-only"):
        da.to_zarr(da.ones(1200, dtype=int), zarr.open_array(tmp_path, mode="r"))
    assert stored_files(tmp_path) == before


def test_an_array_that_was_resized_after_it_was_opened_is_read_and_written_as_it_is_now(tmp_path):
    array = zarr.create_array(tmp_path, data=np.arange(6), chunks=(4,))
    source = da.from_zarr(array)
    write = da.to_zarr(da.full(6, 9), array, compute=False)
    write.compute()
    array.append(np.array([7, 8]))
    write.compute()
    assert array[:].tolist() == [9] * 6 + [7, 8]
    assert source.compute().tolist() == [9] * 6
    array.resize((3,))
    with pytest.raises(ValueError, match=r"shape \(3,\) for a part of shape \(6,\)"):
        source.compute()


def test_a_write_replaces_a_file_whole_or_not_at_all(tmp_path):
    array, values = small_array(tmp_path / "a")
    before = stored_files(tmp_path / "a")
    with (
        mock.patch.object(files, "replace", side_effect=OSError("disk full")),
        pytest.raises(OSError, match="full"),
    ):
        da.to_zarr(da.from_array(values[:400] + 1), array, region=(slice(400),))
    assert stored_files(tmp_path / "a") == before
    os.link(tmp_path / "a/c/0", tmp_path / "backup")
    da.to_zarr(da.from_array(values + 1), array)
    assert (tmp_path / "backup").read_bytes() == before["c/0"] != (tmp_path / "a/c/0").read_bytes()


def test_a_region_may_have_indices_and_steps_and_another_dtype(tmp_path):
    ours, theirs = (
        zarr.create_array(tmp_path / name, shape=(4, 5, 6), chunks=(3, 2, 4), dtype="i2") for name in "ab"
    )
    for region in [np.s_[1, 1:4, :], np.s_[::2, 3, 1:], np.s_[-1, 0, 2:2]]:
        values = np.random.default_rng(0).uniform(1, 99, theirs[region].shape)
        theirs[region] = values
        stored = da.store(da.from_array(values, 2), ours, regions=region, return_stored=True, compute=False)
        np.testing.assert_array_equal(stored, theirs[region])
    assert stored_files(tmp_path / "a") == stored_files(tmp_path / "b")


@pytest.mark.parametrize("order", "CF")
def test_a_function_gets_blocks_in_the_order_of_the_array(tmp_path, order):
    array = zarr.create_array(tmp_path, data=np.ones((4, 4)), chunks=(4, 4), zarr_format=2, order=order)
    orders = da.from_zarr(array).map_blocks(lambda block: np.full((4, 4), block.flags.fnc), dtype=bool)
    through_zarr = da.from_array(array, getitem=lambda x, part: x[part])
    expected = through_zarr.map_blocks(lambda block: np.full((4, 4), block.flags.fnc), dtype=bool)
    np.testing.assert_array_equal(orders, expected)


@pytest.mark.parametrize("is_stored", [True, False])
def test_the_result_of_one_chunk_can_be_changed(tmp_path, is_stored):
    array = zarr.create_array(tmp_path, data=np.full(4, int(is_stored)), chunks=(4,), compressors=None)
    x = da.from_zarr(array)
    result = x.compute()
    result[0] = 5
    assert result.tolist() == [5, *[is_stored] * 3]
    assert x.compute().tolist() == [is_stored] * 4


def test_a_store_that_was_moved_is_read_in_its_new_directory(tmp_path):
    array, values = small_array(tmp_path / "a")
    x = da.from_zarr(array)
    x.compute()
    asyncio.run(array.store.move(tmp_path / "b"))
    np.testing.assert_array_equal(x, values)


@pytest.mark.parametrize("kind", ["subclass", "wrapper"])
def test_subclasses_and_wrappers_of_stores_see_their_calls(tmp_path, kind):
    calls = collections.Counter()

    class Counting(zarr.storage.LocalStore if kind == "subclass" else zarr.storage.WrapperStore):
        async def get(self, key, *args, **settings):
            calls["get"] += key.startswith("c/")
            return await super().get(key, *args, **settings)

        async def set(self, key, value):
            calls["set"] += key.startswith("c/")
            await super().set(key, value)

    store = Counting(tmp_path if kind == "subclass" else zarr.storage.LocalStore(tmp_path))
    array = zarr.create_array(store, shape=(6,), chunks=(2,), dtype=int)
    da.to_zarr(da.ones(6, dtype=int), array)
    assert da.from_zarr(array).sum().compute() == 6
    assert calls == {"get": 3, "set": 3}


def test_a_subclass_of_arrays_sees_its_reads(tmp_path):
    class Doubled(zarr.Array):
        def __getitem__(self, part):
            return 2 * super().__getitem__(part)

    array, values = small_array(tmp_path)
    object.__setattr__(array, "__class__", Doubled)
    np.testing.assert_array_equal(da.from_zarr(array), 2 * values)


def test_a_pickle_reads_its_files_from_another_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, values = small_array("a")
    pickled = pickle.dumps(da.from_zarr("a") + 1)
    monkeypatch.chdir(tmp_path / "a")
    with without_zarr_python():
        np.testing.assert_array_equal(pickle.loads(pickled), values + 1)


@pytest.mark.slow
def test_the_workers_of_a_pool_read_and_write(tmp_path):
    array, values = small_array(tmp_path / "a", "blosc 3")
    with coterie.Pool(2) as pool:
        da.to_zarr(da.from_zarr(array) + 1, tmp_path / "b", engine=pool)
    np.testing.assert_array_equal(zarr.open_array(tmp_path / "b")[:], values + 1)


@pytest.mark.slow
@pytest.mark.unix("fork")
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")
def test_a_forked_child_reads_and_writes(tmp_path):
    array, values = small_array(tmp_path, "blosc 2")
    write = da.to_zarr(da.from_zarr(array) + 1, array, compute=False)
    write.compute()
    child = multiprocessing.get_context("fork").Process(target=write.compute)
    child.start()
    child.join(TIMEOUT)
    np.testing.assert_array_equal(array[:], values + 2)


# ── Below xarray ──


def weather():
    values = np.random.default_rng(0).normal(size=(10, 6)).round(2)
    values[2, 3] = np.nan
    axes = ("time", "x")
    return xr.Dataset({"plain": (axes, values), "packed": (axes, values), "is_warm": (axes, values > 0)})


PACKED = {"dtype": "i2", "scale_factor": 0.01, "_FillValue": -999}


@pytest.mark.parametrize("version", [pytest.param(2, marks=pytest.mark.slow), 3])
def test_xarray_reads_decoded_and_selected_variables(tmp_path, version):
    encoding = {"plain": {"chunks": (4, 4)}, "packed": {"chunks": (4, 4), **PACKED}}
    weather().to_zarr(tmp_path, zarr_format=version, encoding=encoding)
    expected = xr.open_dataset(tmp_path, engine="zarr").load()
    data = xr.open_dataset(tmp_path, engine="zarr")
    boxes = [{}, {"time": slice(3, 9)}, {"x": 2}]
    for selection in [*boxes, {"time": slice(None, None, -1)}, {"x": [5, 0, 1, 2, 3, 4]}]:
        lazy = data.isel(selection).chunk(time=3, chunked_array_type="coterie")
        with without_zarr_python() if selection in boxes else contextlib.nullcontext():
            lazy.load()
        xr.testing.assert_identical(lazy, expected.isel(selection))


def test_an_assignment_to_a_variable_of_xarray_is_seen_by_its_chunked_copy(tmp_path):
    weather().to_zarr(tmp_path)
    variable = xr.open_dataset(tmp_path, engine="zarr").plain
    lazy = variable.chunk(time=3, chunked_array_type="coterie")
    variable[0, 0] = 77
    assert lazy[0, 0].compute() == 77


@pytest.mark.slow
@pytest.mark.parametrize("version", [2, 3])
def test_xarray_writes_appends_and_fills_regions(tmp_path, version):
    encoding = {name: {"chunks": (4, 4)} for name in weather()}
    encoding["packed"] |= PACKED

    def write(data, path):
        data.to_zarr(path, zarr_format=version, encoding=encoding, consolidated=False)
        data.isel(time=slice(5)).to_zarr(path, append_dim="time", consolidated=False)
        data.isel(time=slice(7, 10)).to_zarr(path, region={"time": slice(3, 6)}, mode="a", consolidated=False)

    write(weather(), tmp_path / "theirs")
    with without_zarr_python():
        write(weather().chunk(time=3, chunked_array_type="coterie"), tmp_path / "ours")
    assert stored_files(tmp_path / "ours") == stored_files(tmp_path / "theirs")


@pytest.mark.slow
def test_a_write_to_netcdf_does_not_import_distributed(tmp_path):
    program = f"""
import sys, xarray as xr, coterie.array as da
xr.DataArray(da.ones(4, chunks=2)).chunk(chunked_array_type="coterie").to_netcdf({str(tmp_path / "a.nc")!r})
print("distributed" in sys.modules)
"""
    assert output_of("-c", program).strip() == "False"
    assert xr.load_dataarray(tmp_path / "a.nc").sum() == 4


@pytest.mark.slow
def test_chunks_are_written_while_another_thread_imports_a_part_of_zarr():
    program = Path(__file__).with_name("programs") / "write_zarr_during_import.py"
    assert output_of(program).strip() == "[0, 1, 2, 3]"
