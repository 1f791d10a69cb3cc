"""The private interfaces of Dask, xarray, zarr and flox that `coterie._base.borrowed` uses. A failure names what has changed."""

from __future__ import annotations

import asyncio
import inspect
import math
import operator
import pickle
import pkgutil
import re
import sys
import tomllib
from collections import UserDict
from pathlib import Path

import dask
import dask.array
import dask.dataframe
import flox.xarray
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from dask.callbacks import Callback
from dask.diagnostics import Profiler, ProgressBar

import coterie.array as da
from coterie._base import borrowed
from coterie._base.borrowed import (
    dask as borrowed_dask,
    dask_dataframe,
    flox as borrowed_flox,
    xarray as borrowed_xarray,
    zarr as borrowed_zarr,
)
from coterie._distributed.scope import is_instance
from coterie.array._core.validation import is_from
from coterie.array._sources import stored
from coterie.exceptions import ConfigError

# ── Releases ──


@pytest.mark.parametrize(
    ("name", "library", "use"),
    [
        ("Dask", dask, borrowed_dask.task_spec),
        ("Dask", dask, lambda: da.ones(2).to_dask_array().compute()),
        ("flox", flox, lambda: borrowed_flox.wrap_reduction.__wrapped__(print)),
    ],
    ids=["from Dask", "to Dask", "flox"],
)
@pytest.mark.filterwarnings("error")
def test_only_a_release_that_is_too_old_gets_a_warning(name, library, use, monkeypatch) -> None:
    monkeypatch.setattr(borrowed, "wrap", lambda *_, **__: None)
    monkeypatch.setattr(library, "__version__", "2099.1.0.dev3")
    borrowed_dask.check_release.cache_clear()
    use()
    monkeypatch.setattr(library, "__version__", "0.1.0")
    borrowed_dask.check_release.cache_clear()
    with pytest.warns(UserWarning, match=rf"not tested with {name} 0\.1\.0, only with"):
        use()


@pytest.mark.parametrize(
    ("path", "wrap"),
    [
        ("dask.base.collections_to_expr", lambda: borrowed_dask.wrap_gathering(print, print)),
        ("dask.local.get_async", lambda: borrowed_dask.wrap_scheduling(print)),
    ],
)
def test_a_missing_function_of_dask_is_an_error(path, wrap, monkeypatch) -> None:
    monkeypatch.delattr(path)
    borrowed_dask._require.cache_clear()
    with pytest.raises(ConfigError, match=f"lacks .*{path.rpartition('.')[2]}.*Upgrade Coterie"):
        wrap()


@pytest.mark.filterwarnings("error")
def test_work_that_dask_does_not_run_ignores_its_release(monkeypatch) -> None:
    monkeypatch.setattr(dask, "__version__", "0.1.0")
    borrowed_dask.check_release.cache_clear()
    assert xr.DataArray(da.arange(4, chunks=2)).sum().compute() == 6


def test_an_xarray_that_is_too_old_gets_a_warning(monkeypatch) -> None:
    monkeypatch.setattr(xr, "__version__", "2020.1.0")
    monkeypatch.setattr(borrowed, "wrap", lambda *_: None)
    with pytest.warns(UserWarning, match=r"not tested with xarray 2020\.1"):
        borrowed_xarray.wrap_functions(dict.fromkeys(borrowed_xarray.wrapped_functions().values(), print))


@pytest.mark.parametrize(
    ("name", "module"), [("dask", borrowed_dask), ("flox", borrowed_flox), ("xarray", borrowed_xarray)]
)
def test_the_oldest_supported_release_is_the_lowest_requirement(name, module) -> None:
    root = Path(__file__).parents[3]
    groups = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["dependency-groups"]
    lowest = re.search(rf"'{name}(\[array])?>=([\d.]+)", str(groups))[2]
    assert borrowed.release_of(lowest) == module.OLDEST


# ── Dask ──


@pytest.mark.parametrize("name", ["Alias", "DataNode", "List", "Task", "TaskRef"])
def test_dask_has_the_task_class(name) -> None:
    assert inspect.isclass(getattr(borrowed_dask.task_spec(), name))


def test_convert_legacy_graph_gives_callable_tasks_with_dependencies() -> None:
    tasks = borrowed_dask.as_tasks({"a": 1, "b": (operator.neg, "a")})
    assert isinstance(tasks["a"], borrowed_dask.task_spec().DataNode)
    assert tasks["b"].dependencies == {"a"}
    assert tasks["b"]({"a": 1}) == -1


class Replaced(UserDict):
    def __reduce__(self):
        return dict, ({"key": "pickled"},)


def test_a_materialized_layer_keeps_its_mapping_and_pickles_it() -> None:
    mapping = Replaced(key="local")
    graph = borrowed_dask.graph_of("name", mapping)
    assert borrowed_dask.mapping_of(graph.layers["name"]) is mapping
    assert dict(pickle.loads(pickle.dumps(graph))) == {"key": "pickled"}


def test_a_request_gathers_graphs_whose_layers_can_be_joined() -> None:
    first = dask.delayed(1, name="first")
    expression = dask.base.collections_to_expr([first, first + 1])
    expressions = borrowed_dask.expressions_in(expression)
    assert borrowed_dask.graph_in(expressions[0])[1] == ["first"]
    for one in expressions:
        borrowed_dask.join_layers(one, {"first": ("joint", borrowed_dask.layer_of({"first": 5}))})
    assert dask.get(expression.optimize(), expression.__dask_keys__()) == ((5,), (6,))


@pytest.mark.parametrize(
    ("settings", "is_synchronous", "is_default"),
    [({}, False, True), ({"num_workers": 3}, False, False), ({"scheduler": "sync"}, True, False)],
)
def test_local_schedulers_pass_their_executor_to_get_async(
    settings, is_synchronous, is_default, monkeypatch
) -> None:
    executors = []

    def get_async(submit, *_, **__):
        executors.append(submit.__self__)
        return [None]

    for module in (dask.local, dask.threaded):
        monkeypatch.setattr(module, "get_async", get_async)
    dask.compute(dask.delayed(1), **settings)
    assert borrowed_dask.is_synchronous(*executors) == is_synchronous
    assert borrowed_dask.is_default_pool(*executors) == is_default


def test_an_array_has_its_meta_and_chunks_in_private_attributes() -> None:
    x = dask.array.ones(4, chunks=2, dtype="f4")
    assert borrowed_dask.meta_of(x).dtype == "f4"
    assert borrowed_dask.with_chunks(x, ((1, 3),)).chunks == ((1, 3),)
    assert borrowed_dask.array_class() is dask.array.Array


def test_deepmap_and_concatenate3_follow_nested_lists() -> None:
    chunks = borrowed_dask.map_nested(lambda value: np.full((1, 1), value), [[1, 2], [3, 4]])
    assert borrowed_dask.joined(chunks).tolist() == [[1, 2], [3, 4]]


def test_store_passes_arguments_from_the_modules_blockwise_or_layers(monkeypatch) -> None:
    given = []
    monkeypatch.setattr(dask.array.Array, "map_blocks", lambda x, _, *args, **__: given.extend(args) or x)
    dask.array.store(dask.array.ones(2), np.empty(2), compute=False)
    assert any(map(borrowed_dask.differs_by_block, given))


@pytest.mark.parametrize("name", ["from_array", "asarray", "asanyarray"])
def test_a_conversion_asks_for_the_class_in_its_own_frame(name) -> None:
    class Asked:
        @property
        def __class__(self):
            raise LookupError(borrowed_dask.is_converting(sys._getframe(1)))

    with pytest.raises(LookupError, match="True"):
        getattr(dask.array, name)(Asked())


def test_an_active_callback_is_a_tuple_of_five_hooks() -> None:
    positions = {
        "start": borrowed_dask.START,
        "start_state": borrowed_dask.START_STATE,
        "pretask": borrowed_dask.PRETASK,
        "posttask": borrowed_dask.POSTTASK,
        "finish": borrowed_dask.FINISH,
    }
    with Callback(**{name: name for name in positions}):
        (hooks,) = Callback.active
    assert {name: hooks.index(name) for name in positions} == positions


def test_progress_bars_are_known_by_the_names_of_their_classes() -> None:
    with ProgressBar() as bar, Profiler():
        assert [hooks[borrowed_dask.FINISH].__self__ for hooks in borrowed_dask.progress_bars()] == [bar]
    assert pkgutil.resolve_name("tqdm.dask:TqdmCallback").__name__ == "TqdmCallback"


# ── dask.dataframe ──


@pytest.fixture
def frame():
    return dask.dataframe.from_pandas(pd.DataFrame({"a": [3, 1, 2, 0]}), npartitions=2)


def test_the_expression_of_a_frame_can_be_lowered_without_fusion(frame) -> None:
    array = dask_dataframe.to_array(frame)
    assert math.isnan(array.shape[0])
    assert array.compute().tolist() == [[3], [1], [2], [0]]
    assert dask_dataframe.to_pandas(frame).a.tolist() == [3, 1, 2, 0]


def test_a_shuffle_names_its_method_in_a_parameter_and_in_its_tasks(frame) -> None:
    shuffled = frame.shuffle("a", shuffle_method="disk")
    assert dask_dataframe.shuffles_of(shuffled.values) == {("diskshuffle", 2)}
    assert dask_dataframe.shuffles_of(dask_dataframe.to_array(shuffled)) <= {
        ("taskshuffle", 2),
        ("simpleshuffle", 2),
    }


def test_the_writes_of_a_disk_shuffle_are_called_shuffle_partition(frame) -> None:
    array = frame.shuffle("a", shuffle_method="disk").values
    assert dask_dataframe.with_ordered_shuffles(array).dask is not array.dask


def test_a_reduction_of_a_frame_has_the_class_scalar(frame) -> None:
    assert is_instance(frame.a.sum(), dask_dataframe.SCALAR)


def test_frames_ask_meta_lib_from_array_for_the_library_of_an_array() -> None:
    class Other:
        pass

    dask_dataframe.register_array_class(Other, lambda _: np.empty(0))
    assert dask.dataframe.dispatch.meta_lib_from_array(Other()) is pd


# ── xarray ──

# The arguments that the wrappers take by position. Each wrapper passes all other arguments on.
POSITIONS = {
    "namespaces": 2,
    "indexable": 1,
    "points": 2,
    "indexers": 2,
}


@pytest.mark.parametrize(("path", "key"), borrowed_xarray.wrapped_functions().items())
def test_xarray_has_the_wrapped_function(path, key) -> None:
    parameters = inspect.signature(pkgutil.resolve_name(path)).parameters
    if key in POSITIONS:
        assert len(parameters) == POSITIONS[key]
    if key == "write":
        assert "mode" in parameters


def test_variables_and_groups_keep_their_data_in_private_attributes() -> None:
    elements = np.arange(2.0)
    array = xr.DataArray(elements, {"x": [0, 0]}, "x")
    assert borrowed_xarray.data_of(array.variable) is elements
    assert borrowed_xarray.grouped_object(array.groupby("x")).identical(array)
    assert is_from(array, *borrowed_xarray.LABELED_ARRAYS)
    assert is_from(array.variable, *borrowed_xarray.LABELED_ARRAYS)


def test_duck_array_ops_has_first_and_last() -> None:
    variable = xr.Variable("x", [np.nan, 1, 2])
    assert [variable.reduce(borrowed_xarray.first_or_last(name), "x") for name in ("first", "last")] == [1, 2]


def test_xarray_has_an_indexing_adapter_and_finds_chunk_managers_by_name() -> None:
    x = da.ones(2)
    assert borrowed_xarray.indexed_like_numpy(x).array is x
    assert borrowed_xarray.chunk_manager("coterie").is_chunked_array(x)


@pytest.mark.parametrize(
    "path",
    [
        f"xarray.core.nputils:{borrowed_xarray.FIT_LINE}",
        f"xarray.core.accessor_dt:{borrowed_xarray.DATE_FIELD}",
        f"{borrowed_xarray.ZARR_BACKEND}:ZarrArrayWrapper.get_array",
        f"{borrowed_xarray.SCIPY_BACKEND}:ScipyArrayWrapper.get_variable",
        *(f"{module}:BaseNetCDF4Array.get_array" for module in borrowed_xarray.HDF5_BACKENDS),
    ],
)
def test_xarray_has_the_function_that_is_known_by_its_name(path) -> None:
    assert callable(pkgutil.resolve_name(path))


@pytest.mark.parametrize(
    ("engine", "package", "group", "variable"),
    [("scipy", "scipy", None, "/v"), ("netcdf4", "netCDF4", "g", "/g/v")],
)
def test_a_backend_array_lies_below_layers_and_names_its_file(
    engine, package, group, variable, tmp_path
) -> None:
    pytest.importorskip(package)
    path = str(tmp_path / "a.nc")
    xr.Dataset({"v": ("x", [1.0])}).to_netcdf(path, group=group, engine=engine)
    with xr.open_dataset(path, group=group, engine=engine) as data:
        array = stored.unwrapped(borrowed_xarray.data_of(data.v.variable))
        assert is_from(array, borrowed_xarray.SCIPY_BACKEND, *borrowed_xarray.HDF5_BACKENDS)
        assert borrowed_xarray.netcdf_location(array) == (path, variable)
        if engine == "netcdf4":
            array.datastore.autoclose = not array.datastore.autoclose
            assert borrowed_xarray.closes_after_writes(array)


def test_a_plain_zarr_variable_lies_below_layers_that_pass_it_through(tmp_path) -> None:
    xr.Dataset({"v": ("x", [1, 2])}).to_zarr(tmp_path, consolidated=False)
    variable = xr.open_dataset(tmp_path, engine="zarr", consolidated=False).v.variable
    *wrappers, backend = stored.layers_of(borrowed_xarray.data_of(variable))
    assert all(map(borrowed_xarray.passes_through, wrappers))
    assert not all(
        map(borrowed_xarray.passes_through, stored.layers_of(borrowed_xarray.data_of(variable[::-1]))[:-1])
    )
    assert borrowed_xarray.is_zarr_backend(backend)
    other = borrowed_xarray.with_zarr_array(backend, np.array([3, 4]))
    assert np.asarray(stored.rewrapped(wrappers, other)).tolist() == [3, 4]


def test_a_layer_has_the_function_that_unpacks_elements() -> None:
    data = xr.decode_cf(xr.Dataset({"v": ("x", [1, 2], {"scale_factor": 0.5})}))
    layers = stored.layers_of(borrowed_xarray.data_of(data.v.variable))
    (decode,) = filter(None, map(borrowed_xarray.decoder_of, layers))
    assert decode(np.array([4])).tolist() == [2]


def test_xarray_calls_the_default_scheduler_threaded() -> None:
    (path,) = (path for path, key in borrowed_xarray.wrapped_functions().items() if key == "scheduler")
    assert pkgutil.resolve_name(path)() == "threaded"


# ── zarr ──


def test_a_zarr_array_has_settings_a_pipeline_and_a_codec_of_numcodecs() -> None:
    settings = {"compressors": zarr.codecs.BloscCodec(), "config": {"write_empty_chunks": True}}
    array = zarr.create_array({}, shape=(2,), dtype="i4", **settings)
    assert borrowed_zarr.is_supported()
    assert borrowed_zarr.config_of(array).write_empty_chunks
    assert borrowed_zarr.has_own_pipeline(array)
    assert borrowed_zarr.blosc_of(array.compressors[0]).codec_id == "blosc"


def test_zarr_has_no_setting_of_arrays_that_direct_access_does_not_know() -> None:
    settings = vars(borrowed_zarr.config_of(zarr.create_array({}, shape=(2,), dtype="i4")))
    names = {name for name in settings if not name.startswith("sharding_")}
    assert names <= {"order", "write_empty_chunks", "read_missing_chunks"}


@pytest.mark.skipif(borrowed.release_of(zarr.__version__) < (3, 5), reason="needs a later zarr")
def test_the_metadata_of_zarr_keeps_a_document_that_needs_repair() -> None:
    array = zarr.create_array({}, shape=(2,), dtype="i4")
    assert array.metadata._stored_document is None
    assert not borrowed_zarr.needs_repair(array)


def test_zarr_runs_a_coroutine_on_its_loop() -> None:
    assert borrowed_zarr.run(asyncio.sleep(0, "done")) == "done"


# ── flox ──


@pytest.mark.parametrize("keyword", ["axis", "expected_groups", "min_count", "isbin", "method"])
def test_flox_passes_the_keyword_to_groupby_reduce(keyword, monkeypatch) -> None:
    def record(*_, **settings):
        raise LookupError(*settings)

    monkeypatch.setattr(flox.xarray, "groupby_reduce", record)
    with pytest.raises(LookupError) as raised:
        flox.xarray.xarray_reduce(xr.DataArray([1.0], {"x": [0]}, "x"), "x", func="sum")
    assert keyword in raised.value.args
