"""The private interfaces of Dask's graphs, arrays and callbacks. `dask_dataframe` has those of its data frames."""

# ruff: noqa: SLF001 - Dask has no public names for these attributes

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable, Hashable, Mapping, Sequence
from types import FrameType
from typing import Any

from coterie._base import borrowed
from coterie.exceptions import ConfigError

#: The oldest supported release, as year and month. `distributed` always has the same version as Dask.
OLDEST = 2026, 3

#: Dask stores an active callback as a tuple of five hooks, in this order.
START, START_STATE, PRETASK, POSTTASK, FINISH = range(5)


@functools.cache
def check_release() -> None:
    """Warn once if this release of Dask is older than all tested ones."""
    import dask

    risk = "Exchanging graphs with Dask, and computing on its clusters, may fail"
    borrowed.check_release("Dask", dask.__version__, OLDEST, risk)


@functools.cache
def _require(*paths: str) -> None:
    """Raise unless Dask has all these objects."""
    import dask

    if missing := ", ".join(filter(borrowed.is_missing, paths)):
        raise ConfigError(
            f"Dask {dask.__version__} lacks {missing}, which Coterie needs to exchange graphs with it. "
            "Upgrade Coterie, or install an earlier Dask"
        )


def task_spec() -> Any:
    """Return the module of Dask's task classes."""
    check_release()
    _require("dask._task_spec:convert_legacy_graph")
    import dask._task_spec

    return dask._task_spec


def as_tasks(graph: Mapping[Hashable, object]) -> dict[Hashable, Any]:
    """Convert the tuples in a graph to task objects. Futures are left out."""
    return dict(task_spec().convert_legacy_graph(graph))


def graph_of(name: str, mapping: Mapping[Hashable, object]) -> Any:
    """Return a graph of one layer. The layer keeps the mapping without reading it, and is pickled with it."""
    import dask.highlevelgraph as graphs

    return graphs.HighLevelGraph({name: layer_of(mapping)}, {name: set()})


def layered_graph(collection: Any) -> Any:
    """Return the graph of an array or a delayed object. A plain dict of tasks becomes one layer."""
    import dask.highlevelgraph as graphs

    graph = collection.__dask_graph__()
    if isinstance(graph, graphs.HighLevelGraph):
        return graph
    (name,) = collection.__dask_layers__()
    return graph_of(name, graph)


def mapping_of(layer: object) -> object:
    """Return the mapping that `graph_of` has put into a layer, or None for other kinds of layers."""
    return getattr(layer, "mapping", None)


@functools.cache
def wrap_gathering(of_request: Callable[..., Any], of_container: Callable[..., Any]) -> None:
    """Wrap the functions that gather the graphs of all collections in a request, and in a container that is delayed."""
    request = "dask.base:collections_to_expr"
    container = "dask.delayed:_finalize_args_collections"
    classes = [f"dask._expr:{name}" for name in ("_ExprSequence", "HLGExpr", "HLGFinalizeCompute")]
    _require(request, container, *classes)
    borrowed.wrap(request, of_request)
    borrowed.wrap(container, of_container, is_imported_elsewhere=False)


@functools.cache
def wrap_scheduling(wrapper: Callable[..., Any]) -> None:
    """Wrap the function that runs the tasks of all local schedulers."""
    target = "dask.local:get_async"
    helpers = "dask.local:SynchronousExecutor", "dask.threaded:default_pool", "dask.threaded:pools"
    _require(target, *helpers)
    borrowed.wrap(target, wrapper)


def is_synchronous(executor: object) -> bool:
    """Whether an executor is that of the single-threaded scheduler."""
    import dask.local

    return isinstance(executor, dask.local.SynchronousExecutor)


def is_default_pool(executor: object) -> bool:
    """Whether the threaded scheduler uses an executor if the program has chosen no number of threads."""
    from dask import threaded

    return executor is threaded.default_pool or executor is threaded.pools.get(
        threading.current_thread(), {}
    ).get(None)


def expressions_in(expression: Any) -> list[Any]:
    """Return the expression of each collection in an expression of Dask, except those of data frames."""
    import dask._expr as module

    if isinstance(expression, module._ExprSequence):
        return [one for operand in expression.operands for one in expressions_in(operand)]
    if type(expression) is module.HLGFinalizeCompute:
        return expressions_in(expression.operand("dsk"))
    return [expression] if type(expression) is module.HLGExpr else []


def mappings_in(expression: Any) -> list[object]:
    """Return what `mapping_of` gives for each layer of a collection's expression."""
    layers = getattr(getattr(expression, "hlg", None), "layers", {})
    return list(map(mapping_of, layers.values()))


def graph_in(expression: Any) -> tuple[Any, list[Hashable]]:
    """Return the graph and the wanted keys of a collection's expression."""
    import dask.core

    return expression.hlg, list(dask.core.flatten(expression.__dask_keys__()))


def join_layers(expression: Any, joints: Mapping[str, tuple[str, Any]]) -> None:
    """Change the graph of a new expression. For some layers, `joints` has the name and the layer of their successor."""
    import dask.highlevelgraph as graphs

    layers = dict(expression.hlg.layers)
    dependencies = dict(expression.hlg.dependencies)
    for name in layers.keys() & joints.keys():
        joint, layer = joints[name]
        # The old layer stays, but empty, because Dask's optimizer looks up the names that other layers refer to.
        layers |= {name: graphs.MaterializedLayer({}), joint: layer}
        dependencies |= {name: {joint}, joint: set()}
    # Change the expression itself, because Dask may have noted its name already.
    expression.operands[expression._parameters.index("dsk")] = graphs.HighLevelGraph(layers, dependencies)


def layer_of(mapping: Mapping[Hashable, object]) -> object:
    """Return a layer that keeps a mapping without reading it, and is pickled with it."""
    import dask.highlevelgraph

    return dask.highlevelgraph.MaterializedLayer(mapping)


def meta_of(collection: Any) -> Any:
    """Return an empty chunk of an array, or an empty partition of a data frame."""
    return collection._meta


def with_chunks(array: Any, chunks: tuple[tuple[float, ...], ...]) -> Any:
    """Return a copy of an array that declares these chunks. Dask's own `compute_chunk_sizes` does the same."""
    array = array.copy()
    array._chunks = chunks
    return array


def joined(chunks: list[Any]) -> Any:
    """Join the chunks of an array, which are in a list for each axis."""
    from dask.array.core import concatenate3

    return concatenate3(chunks)


def map_nested(function: Callable[[Any], object], lists: list[Any]) -> Any:
    """Apply a function to the elements of nested lists."""
    import dask.utils

    return dask.utils.deepmap(function, lists)


def differs_by_block(argument: object) -> bool:
    """Whether an argument of `map_blocks` stands for another value in each block. Only Dask can evaluate it."""
    return type(argument).__module__ in ("dask.blockwise", "dask.layers")


def array_class() -> type | None:
    """Return the class of Dask's arrays, or None if it is not loaded yet."""
    return getattr(sys.modules.get("dask.array.core"), "Array", None)


def is_converting(caller: FrameType | None) -> bool:
    """Whether a frame belongs to one of the functions that convert an object to a Dask array."""
    if caller is None or caller.f_globals.get("__name__") != "dask.array.core":
        return False
    return caller.f_code.co_name in ("from_array", "asarray", "asanyarray")


def progress_bars() -> list[Sequence[Any]]:
    """Return the hooks of each active callback that only shows progress. Others, such as caches, need real tasks."""
    callback = getattr(sys.modules.get("dask.callbacks"), "Callback", None)
    return [hooks for hooks in getattr(callback, "active", ()) if _is_bar(hooks)]


def _is_bar(hooks: Sequence[object]) -> bool:
    kinds = type(getattr(hooks[FINISH], "__self__", None)).__mro__
    return any(kind.__name__ in ("ProgressBar", "TqdmCallback") for kind in kinds)
