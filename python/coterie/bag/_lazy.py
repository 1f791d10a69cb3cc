"""Lazy values, and `compute`, which returns their results."""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import operator
import os
import sys
import weakref
import zlib
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Unpack, cast

from coterie._base.borrowed import dask as borrowed_dask
from coterie._distributed import choice, layers
from coterie._distributed.dask_requests import Join, JoinableLayer, Needs
from coterie._distributed.scope import has_default_client, is_future, is_instance
from coterie.bag import _elements as each, _tasks
from coterie.bag._bundles import ChangedError
from coterie.bag._delayed import (  # pickles of earlier releases expect this name
    computed as _computed,
    layers_of,
)
from coterie.bag._explained import explained
from coterie.bag._pinning import is_lookup, remote_files
from coterie.bag._running import WORKER_SETTINGS, ComputeSettings, handles, persisted_engine, running
from coterie.bag._sharing import Planner, connected, in_order
from coterie.bag._tasks import (
    Call,
    Expression,
    Held,
    Stored,
    as_returned,
    as_tuple,
    call,
    concrete,
    leaves,
    once_for_several,
)
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._distributed.graph import Task as GraphTask

# The items that `delayed_items` has wrapped, by Dask key. Each delayed object's graph keeps its item alive.
_DELAYED: weakref.WeakValueDictionary[str, Item] = weakref.WeakValueDictionary()
# Lazy objects are found in lists, tuples and dicts that are nested up to this deep in an argument.
_NESTING = 4


class Lazy:
    """The base class of bags and items, which are computed on demand."""

    _expressions: tuple[Expression, ...]

    def compute(self, **settings: Unpack[ComputeSettings]) -> Any:
        """Compute the value. See `coterie.bag.compute` for the settings.

        Notes
        -----
        On a cluster, a task that runs again after a worker's death may give other elements. If a shuffle has already sent
        some of the earlier ones, the computation starts over, at most twice. After that, or if you already hold elements
        of that shuffle through iteration, `take` or `persist`, it raises `WorkerDiedError`.

        On a cluster, one worker holds the result of `frequencies`, `distinct`, `foldby` or `reduce_by_key`, unless you
        pass `npartitions`. The elements of `from_sequence` and of locally persisted bags are sent again for each
        computation. ``repartition(partition_size=...)`` persists the bag on the client, except inside `use_engine` or for
        a persisted bag. Warnings from your own functions appear in the workers' logs.
        """
        return compute(self, **settings)[0]

    def explain(self) -> str:
        """Describe the steps that computing this value would run."""
        return explained(self._expressions)

    # These methods implement Dask's collection protocol. Each expression gets its own Dask key.

    @functools.cached_property
    def _name(self) -> str:
        return f"coterie-bag-{os.urandom(16).hex()}"

    def __dask_tokenize__(self) -> str:
        return self._name

    def __dask_keys__(self) -> list[tuple[str, int]]:
        return [(self._name, index) for index in range(len(self._expressions))]

    def __dask_layers__(self) -> tuple[str]:
        return (self._name,)

    def __dask_graph__(self) -> Any:
        return _Partitions([self]).graph(self._name)

    def __dask_postcompute__(self) -> tuple[each.Function, tuple[bool]]:
        return _joined, (isinstance(self, Item),)

    def __dask_postpersist__(self) -> tuple[Callable[..., Lazy], tuple[Lazy]]:
        return _rebuilt, (self,)

    __dask_scheduler__ = property(layers.threaded_scheduler)
    __dask_optimize__ = property(layers.optimizer)


def expressions_of(lazy: Lazy) -> tuple[Expression, ...]:
    """Return the expression of each partition of a bag, or the single expression of an item."""
    return lazy._expressions  # noqa: SLF001 - the package's accessor for this private attribute


class Item(Lazy):
    """A single lazy value that is computed from a bag, such as its sum.

    You can pass an item as an argument to `Bag.map`. Calling `int`, `float`, `bool` or `complex` on it
    computes it.

    Examples
    --------
    >>> from coterie import bag
    >>> total = bag.range(10, npartitions=2).sum()
    >>> total.compute()
    45
    >>> int(total) + 1
    46
    """

    def __init__(self, expression: Expression) -> None:
        self._expressions = (expression,)

    def apply(self, func: each.Function) -> Item:
        """Apply a function to the value."""
        return Item(call(operator.call, func, *self._expressions))

    def to_delayed(self) -> Any:
        """Return a `dask.delayed` object that computes the value."""
        return delayed_items([self])[0]

    @staticmethod
    def from_delayed(value: object) -> Item:
        """Return the value of a `dask.delayed` object as an item."""
        expression = as_expression(value)
        return Item(call(each.only, call(as_tuple, expression)) if type(expression) is Held else expression)

    def __int__(self) -> int:
        return int(self.compute())

    def __float__(self) -> float:
        return float(self.compute())

    def __complex__(self) -> complex:
        return complex(self.compute())

    def __bool__(self) -> bool:
        return bool(self.compute())

    def __repr__(self) -> str:
        return "coterie.bag.Item"


def compute(*args: object, **settings: Unpack[ComputeSettings]) -> tuple[Any, ...]:
    """Compute bags and items together. Return a list for each bag, and other arguments unchanged.

    A step that several results need is computed once, and its elements are kept in a temporary file
    meanwhile.

    Parameters
    ----------
    *args : Bag, Item, Delayed or object
        The values to compute. They can be nested in lists, tuples and dicts.
    processes, num_workers : int, optional
        The number of worker processes. The default is one per CPU.
    memory_limit : int or str, default "1 GiB"
        The memory that all workers together may use for grouping, joining and sorting. Data beyond the limit goes to
        a temporary file in ``$TMPDIR``, or else in ``/var/tmp`` (``%TEMP%`` on Windows). On a cluster, the default is
        at least 256 MiB for each running task, but at most a quarter of the worker memory that is available to the
        task.
    progress : bool or callable, default False
        Whether to draw a progress bar for each step. See `coterie.Pool`.
    engine : str, Pool or distributed.Client, optional
        A `coterie.Pool`, which is left open, or a cluster such as ``"dask://host:port"`` or
        ``"ray://host:port"``. The default is the cluster on which a bag was persisted, or that of
        `coterie.use_engine`.
    scheduler : {"processes", "threads", "sync"} or distributed.Client, optional
        Where to compute, as in Dask. ``"sync"`` uses only the calling thread, which helps with debugging.
    retries : int, default 0
        How many times a cluster retries a task that has raised an exception.
    resources : dict, optional
        What each task on a cluster needs, such as ``{"GPU": 1}``.
    settings : list of str, optional
        The modules or globals whose values reach workers that import your modules again. See `coterie.Pool`.

    Notes
    -----
    Dask's `compute` and `persist`, and those of its client, also run a shared step once. Each use gets its own copy of the
    elements. Threads share an object that cannot be pickled, such as a lock, and a marker such as ``object()``. If such an
    object is needed in another process, a marker is copied, and the others raise an error. A client that still holds
    an earlier result of one of the bags computes that bag separately, so build on the bag that `persist` returned. As
    with dask.bag, Dask makes a separate computation of a bag that is the argument of a delayed function, or the source of a
    Dask data frame. Persist such a bag first if other results need it too.

    Spawned workers get copies of the globals of your script or notebook, and import other modules again. A global
    that refers to an object of such a module, such as a sentinel, refers to the worker's own object, so ``is``
    still works. Arrays, data frames and containers of over 128 items are copied instead. With ``engine=pool``, the
    rules of :doc:`/pool` apply.

    Examples
    --------
    >>> from coterie import bag
    >>> numbers = bag.range(4, npartitions=2)
    >>> bag.compute(numbers, numbers.sum())
    ([0, 1, 2, 3], 6)
    """
    nested: list[object] = []
    _mapped(nested.append, [arg for arg in args if not _is_lazy(arg)])
    if any(map(_is_lazy, nested)):
        nested.clear()
        _mapped(nested.append, args)
        values = iter(compute(*nested, **settings))
        return tuple(_mapped(lambda _: next(values), args))
    args = tuple(Item.from_delayed(arg) if _is_dasks(arg) else arg for arg in args)
    wanted = [
        # Convert partitions to lists, because results must be pickled, and iterators cannot be pickled. A
        # partition that is already a list does not need to go to a worker.
        part if type(part) is list or isinstance(arg, Item) else call(concrete, part)
        for arg in args
        if isinstance(arg, Lazy)
        for part in expressions_of(arg)
    ]
    with running(wanted, **settings) as (run, plan):
        results = run.results(plan(wanted))
        return tuple(_value(arg, results) for arg in args)


def _is_lazy(value: object) -> bool:
    return hasattr(value, "__dask_graph__")


def _is_dasks(value: object) -> bool:
    return _is_lazy(value) and not isinstance(value, Lazy)


def _mapped(function: Callable[[object], object], value: Any) -> Any:
    """Apply a function to everything in nested lists, tuples and dicts."""
    if type(value) is dict:
        return {key: _mapped(function, item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_mapped(function, item) for item in value)
    return function(value)


def _value(arg: object, results: Iterator[Any]) -> object:
    """Return the value of an argument of `compute`, taking one item of `results` for each of its expressions."""
    if isinstance(arg, Item):
        return next(results)
    parts = itertools.islice(results, len(expressions_of(arg))) if isinstance(arg, Lazy) else None
    return arg if parts is None else list(itertools.chain.from_iterable(parts))


def as_expression(value: Any) -> Expression:
    """Return an argument as a part of an expression."""
    if isinstance(value, Item):
        # Give the item its own task, so that it is computed once for all partitions.
        return call(each.only, once_for_several(call(as_tuple, *expressions_of(value))))
    if _holds_lazy(value):
        items = value.items() if type(value) is dict else value
        return call(type(value), call(as_tuple, *map(as_expression, items)))
    # If the value came from `to_delayed`, use its original expression. If Dask computed the value instead,
    # the shuffle that all partitions share would run again for each partition.
    if _is_dasks(value) and type(key := getattr(value, "key", None)) is str and key in _DELAYED:
        return expressions_of(_DELAYED[key])[0]
    if is_future(value := layers.started(value)):
        from coterie._distributed.graph import Handle  # it loads slowly

        # The value stays on its cluster, as a persisted partition does.
        return Held(Handle(choice.opened(value.client), value))
    return _from_dask(value) if _is_dasks(value) else value


def _from_dask(value: object) -> Call:
    """Return the expression of another library's lazy object, with the bags that it is made from."""
    mappings = map(borrowed_dask.mapping_of, layers_of(value).values())
    return call(_computed, value, *(one.as_input for one in mappings if isinstance(one, _Partitions)))


def _holds_lazy(value: Any, depth: int = _NESTING) -> bool:
    """Whether a value is a list, a tuple or a dict with a lazy object in it."""
    if type(value) not in (list, tuple, dict) or not depth:
        return False
    items = value.values() if type(value) is dict else value
    kinds = set(map(type, items))
    if any(
        hasattr(kind, "__dask_graph__") and (issubclass(kind, Item) or not issubclass(kind, Lazy))
        for kind in kinds
    ):
        return True
    return not kinds.isdisjoint((list, tuple, dict)) and any(_holds_lazy(item, depth - 1) for item in items)


def delayed_parts(parts: Sequence[Expression], settings: ComputeSettings) -> list[Any]:
    """Return a `dask.delayed` object for each partition. With settings, they form a computation of their own."""
    if settings or not parts:
        return _delayed_tasks(parts, settings)
    return delayed_items([Item(call(as_returned, part)) for part in parts])


def _delayed_tasks(parts: Sequence[Expression], settings: ComputeSettings) -> list[Any]:
    """Return a plain task of Dask for each partition. Shared work, such as a shuffle, is a separate task."""
    # Default to "sync", because Dask computes the partitions in its workers, which should not start more pools.
    if settings.keys().isdisjoint(WORKER_SETTINGS) and persisted_engine(parts) is None:
        settings = {**settings, "scheduler": "sync"}
    delayed = _delayed()
    items = [Item(call(as_returned, part)) for part in parts]
    shared: dict[int, Any] = {}
    compute_part = delayed(functools.partial(_Prepared.compute, **settings))
    for indices in _group_by_shared_work(parts):
        group = [items[index] for index in indices]
        prepared = delayed(functools.partial(_prepare, group, settings, os.urandom(16).hex()))()
        shared |= {index: compute_part(prepared, position) for position, index in enumerate(indices)}
    return [
        shared[index] if index in shared else delayed(functools.partial(item.compute, **settings))()
        for index, item in enumerate(items)
    ]


def _group_by_shared_work(parts: Sequence[Expression]) -> list[Sequence[int]]:
    """Return the indices of each group of partitions that need the same tasks, or the version of the same remote file."""
    nodes, _ = in_order(parts)
    if any(type(node) is not Call or node.function is _computed for node in nodes):
        return [range(len(parts))]
    readers = collections.defaultdict(list)
    for index, part in enumerate(parts if any(map(remote_files, nodes)) else ()):
        for file in {file for node in in_order([part])[0] for file in remote_files(node)}:
            readers[file].append(index)
    groups: list[Sequence[int]] = [indices for indices in readers.values() if len(indices) > 1]
    are_disjoint = sum(map(len, groups)) == len(set().union(*groups))
    return groups if are_disjoint else [range(len(parts))]


def delayed_items(items: Sequence[Item]) -> list[Any]:
    """Return a `dask.delayed` object for each item. They share work with the other bags of a request to Dask."""
    _delayed()
    from dask.delayed import Delayed

    (layer,) = items[0].__dask_layers__()
    graph = _Partitions(items).graph(layer)
    keys = [key for item in items for key in item.__dask_keys__()]
    results = [Delayed(key, graph, layer=layer)[0] for key in keys]
    _DELAYED.update({result.key: item for result, item in zip(results, items, strict=True)})
    return results


def _delayed_in_parallel(planned: Sequence[Expression]) -> list[Any]:
    """Like `_delayed_tasks`, but with separate shared work for each set of partitions that share a task."""
    results: dict[int, Any] = {}
    for indices in connected([[part] for part in planned]):
        results |= zip(indices, _delayed_tasks([planned[index] for index in indices], {}), strict=True)
    return [results[index] for index in range(len(planned))]


class _Prepared:
    """Partitions whose shared tasks, such as shuffles, have already run."""

    def __init__(self, parts: list[Expression]) -> None:
        self._parts = parts

    def compute(self, index: int, **settings: Unpack[ComputeSettings]) -> object:
        return Item(self._parts[index]).compute(**settings)

    def __reduce__(self) -> tuple[object, ...]:
        # Inline the stored data, because the temporary file disappears with this process, and another machine cannot
        # open it.
        streams = {leaf for leaf in leaves(self._parts) if type(leaf) is Stored}
        copies = {id(stream): _tasks.inlined(stream) for stream in streams}
        return _Prepared, (_tasks.replaced(self._parts, copies),)


def _prepare(items: list[Item], settings: ComputeSettings, name: str) -> _Prepared:
    parts = [expressions_of(item)[0] for item in items]
    with running(parts, **settings) as (run, plan):
        planned = plan(parts)
        prepared = run.prepared(planned)
    # A file may well have another version than in the last computation.
    if {is_lookup(node) for node in in_order(planned)[0] if type(node) is _tasks.Task} == {True}:
        return _Prepared(prepared)
    # Fail if the result differs from that of an earlier run. If a worker dies, Dask reruns this task but
    # keeps the partitions that it computed from the earlier result, so the two results would be mixed.
    stored = dict.fromkeys(leaf for leaf in leaves(prepared) if type(leaf) is Stored)
    checksums = (zlib.crc32(blob) for one in stored for blob in one.pickles())
    if sys.modules.get("distributed") is not None:
        from coterie._distributed.dask import has_changed

        if has_changed(name, checksums):
            raise ChangedError
    return _Prepared(prepared)


def _join(members: Mapping[str, _Partitions], needs: Needs) -> Iterator[tuple[list[str], _Partitions]]:
    """Yield one layer for each group of layers that share a step, with each other or with Dask's own layers."""
    names = list(members)
    for indices in connected([layer.parts for layer in members.values()]):
        group = [names[index] for index in indices]
        inputs = _input_graphs([part for name in group for part in members[name].parts])
        shared = needs.layers_among(inputs.keys())
        if len(group) > 1 or shared:
            from dask.delayed import Delayed

            values = {
                key: Item(_from_dask(Delayed(key, inputs[name], layer=name)))
                for name in needs.used_outside(shared)
                for key in inputs[name].layers[name]
                if needs.are_needed([key])
            }
            lazies = [lazy for name in group for lazy in members[name].lazies]
            yield [*group, *shared], _Joint(lazies, values)


def _input_graphs(parts: Sequence[Expression]) -> dict[str, Any]:
    """Return a graph for the name of each of Dask's own layers that expressions take as input."""
    values = [
        node.args[0] for node in in_order(parts)[0] if type(node) is Call and node.function is _computed
    ]
    return {
        name: value.__dask_graph__()
        for value in values
        for name, layer in layers_of(value).items()
        if not isinstance(borrowed_dask.mapping_of(layer), layers.Layer)
    }


class _Partitions(JoinableLayer):
    """The tasks of bags and items that Dask computes together. The task for each of their keys returns a list."""

    def __init__(self, lazies: Sequence[Lazy]) -> None:
        parts = {
            key: call(as_tuple, part) if isinstance(lazy, Item) else part
            for lazy in lazies
            for key, part in zip(lazy.__dask_keys__(), expressions_of(lazy), strict=True)
        }
        self.lazies = lazies
        self._keys = list(parts)
        self.parts = list(parts.values())

    @functools.cached_property
    def as_input(self) -> Call:
        """These partitions as an argument of `_computed`."""
        return call(as_tuple, self._keys, *map(once_for_several, self.parts))

    def joiner(self) -> Join:
        return _join

    def _planned(self) -> list[Expression]:
        return Planner(self.parts, share=once_for_several).shared(self.parts)

    def local(self) -> dict[Hashable, object]:
        # Include the futures, so that `distributed.wait` can wait for a bag that Dask's client has persisted.
        tasks = {one.reference.key: one.reference for one in handles(self.parts) if is_future(one.reference)}
        if tasks and has_default_client(getattr(persisted_engine(self.parts), "address", None)):
            with contextlib.suppress(ConfigError):
                from coterie._distributed.dask import standalone

                # A persisted bag gets tasks or an error, never a text.
                return tasks | standalone(cast("Mapping[Hashable, GraphTask]", self.remote()))
        for key, part in zip(self._keys, _delayed_in_parallel(self._planned()), strict=True):
            tasks |= part.dask
            tasks[key] = concrete, part.key
        return tasks

    def remote(self) -> Mapping[Hashable, GraphTask] | str:
        from coterie.bag._distributed import ClusterRun  # seldom needed

        engine = persisted_engine(self.parts)
        is_reachable = engine is None or is_instance(engine, "coterie._distributed.dask.DaskCluster")
        if is_reachable and (tasks := ClusterRun.fixed_graph(self._planned())) is not None:
            return dict(zip(self._keys, tasks, strict=True))
        if engine is not None:
            raise ConfigError("Dask's client cannot compute this persisted bag: use its own method compute")
        return "Dask's client cannot run a shuffle, so one worker computes this bag"


class _Joint(_Partitions):
    """Takes over the layers of a request that share steps. `values` has an item for each key of Dask's own layers."""

    def __init__(self, lazies: Sequence[Lazy], values: Mapping[Hashable, Item]) -> None:
        super().__init__([*lazies, *values.values()])
        self._values = {key: (each.only, *item.__dask_keys__()) for key, item in values.items()}

    def local(self) -> dict[Hashable, object]:
        return self._completed(super().local())

    def sent(self) -> dict[Hashable, object]:
        return self._completed(super().sent())

    def _completed(self, tasks: dict[Hashable, object]) -> dict[Hashable, object]:
        from coterie.bag._unfused import unfused  # it needs Dask

        return unfused(self._values | tasks)


def _joined(parts: list[list[object]], is_item: bool) -> object:
    return parts[0][0] if is_item else list(itertools.chain.from_iterable(parts))


def _rebuilt(
    results: Mapping[tuple[str, int], object], lazy: Lazy, rename: Mapping[str, str] | None = None
) -> Lazy:
    """Rebuild a bag or an item from the results of its tasks, which are lists, futures, or a new Dask graph."""
    (name,) = lazy.__dask_layers__()
    name = (rename or {}).get(name, name)
    values = [results[name, index] for index in range(len(expressions_of(lazy)))]
    if not all(type(one) is list or is_future(one) for one in values):
        from dask.delayed import Delayed  # only Dask's functions call this

        graph = dict(results)
        values = [Delayed((name, index), graph) for index in range(len(values))]
    parts = [call(each.partition, as_expression(value)) for value in values]
    return Item(call(each.only, *parts)) if isinstance(lazy, Item) else cast("Any", type(lazy))(parts)


def _delayed() -> Any:
    try:
        from dask import delayed  # optional
    except ImportError:
        raise ModuleNotFoundError("to_delayed needs dask: pip install dask", name="dask") from None
    return delayed
