"""Lazy values, and `compute`, which returns their results."""

from __future__ import annotations

import functools
import itertools
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Unpack, cast

from coterie.bag import _elements as each
from coterie.bag._explained import explained
from coterie.bag._running import Settings, home, running
from coterie.bag._sharing import in_order, shared
from coterie.bag._tasks import Call, Held, Stored, Task, as_returned, call, concrete, once

# What the objects of `delayed_parts` compute, by their keys. Their graphs keep the items alive.
_DELAYED: weakref.WeakValueDictionary[str, Item] = weakref.WeakValueDictionary()


class Lazy:
    """The base class of bags and items, which are computed on demand."""

    _expressions: tuple[Any, ...]

    def compute(self, **settings: Unpack[Settings]) -> Any:
        """Compute the value. See `coterie.bag.compute` for the settings."""
        return compute(self, **settings)[0]

    def explain(self) -> str:
        """Describe the steps that computing this value would run."""
        return explained(self._expressions)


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

    def __init__(self, expression: Any) -> None:
        self._expressions = (expression,)

    def apply(self, func: each.Function) -> Item:
        """Apply a function to the value."""
        return Item(call(func, *self._expressions))

    def to_delayed(self) -> Any:
        """Return a `dask.delayed` object that computes the value."""
        # Dask runs this in a worker of its own, which should not start another pool.
        return _delayed()(self.compute)(scheduler=None if home(self._expressions) else "sync")

    @staticmethod
    def from_delayed(value: Any) -> Item:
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


def compute(*args: Any, **settings: Unpack[Settings]) -> tuple[Any, ...]:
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
        The memory that all workers together may use for grouping, joining and sorting. Data beyond the limit
        goes to an unlinked temporary file in ``$TMPDIR`` or ``/var/tmp``. On a cluster, the default is at
        least 256 MiB for each running task, but at most a quarter of the memory that a worker has for it.
    progress : bool or callable, default False
        Whether to draw a progress bar for each step. See `coterie.Pool`.
    engine : str, Pool or distributed.Client, optional
        A `coterie.Pool`, which is left open, or a cluster such as ``"dask://host:port"`` or
        ``"ray://host:port"``. The default is the cluster on which a bag was persisted, or that of
        `coterie.use_engine`.
    scheduler : {"processes", "threads", "sync"} or distributed.Client, optional
        Where to compute, as in Dask. ``"sync"`` uses only the calling thread, which helps with debugging.

    Examples
    --------
    >>> from coterie import bag
    >>> numbers = bag.range(4, npartitions=2)
    >>> bag.compute(numbers, numbers.sum())
    ([0, 1, 2, 3], 6)
    """
    leaves: list[Any] = []
    _mapped(leaves.append, [arg for arg in args if not _is_lazy(arg)])
    if any(map(_is_lazy, leaves)):
        leaves.clear()
        _mapped(leaves.append, args)
        values = iter(compute(*leaves, **settings))
        return tuple(_mapped(lambda _: next(values), args))
    args = tuple(Item.from_delayed(arg) if hasattr(arg, "__dask_graph__") else arg for arg in args)
    wanted = [
        # Results have to be pickled, and iterators cannot be. A list is data of this process already.
        part if type(part) is list or isinstance(arg, Item) else call(concrete, part)
        for arg in args
        if isinstance(arg, Lazy)
        for part in arg._expressions
    ]
    with running(wanted, **settings) as run:
        results = run.results(shared(wanted))
        return tuple(_value(arg, results) for arg in args)


def _is_lazy(value: Any) -> bool:
    return isinstance(value, Lazy) or hasattr(value, "__dask_graph__")


def _mapped(function: Callable[[Any], Any], value: Any) -> Any:
    """Apply a function to everything in nested lists, tuples and dicts."""
    if type(value) is dict:
        return {key: _mapped(function, item) for key, item in value.items()}
    return (
        type(value)(_mapped(function, item) for item in value)
        if type(value) in (list, tuple)
        else function(value)
    )


def _value(arg: Any, results: Iterator[Any]) -> Any:
    """Return the value of an argument of `compute`; `results` yields those of the expressions."""
    if isinstance(arg, Item):
        return next(results)
    parts = itertools.islice(results, len(arg._expressions)) if isinstance(arg, Lazy) else None
    return arg if parts is None else list(itertools.chain.from_iterable(parts))


def as_expression(value: Any) -> Any:
    """Return an argument as a part of an expression."""
    if isinstance(value, Item):
        # A task of its own, so that it is computed once for all partitions.
        return call(each.only, once(call(as_tuple, *value._expressions)))
    if isinstance(value, getattr(sys.modules.get("distributed"), "Future", ())):
        from coterie._engine import engines, graph  # noqa: PLC0415 - they load slowly

        # The value stays on its cluster, as a persisted partition does.
        return Held(graph.Handle(engines.open_engine(cast("Any", value).client), value))
    if not hasattr(value, "__dask_graph__"):
        return value
    # Through dask, each of them would repeat the shuffle that they share.
    item = _DELAYED.get(key) if type(key := getattr(value, "key", None)) is str else None
    return call(_computed, value) if item is None else item._expressions[0]


def _computed(value: Any) -> Any:
    return value.compute(scheduler="sync")


def delayed_parts(parts: Sequence[Any], settings: Settings) -> list[Any]:
    """Return a `dask.delayed` object for each partition. Shared work, such as a shuffle, is a separate object."""
    has_settings = bool(settings)
    # Dask runs these in workers of its own, which should not start further pools.
    if not settings.keys() & {"engine", "scheduler", "processes", "num_workers"} and home(parts) is None:
        settings = {**settings, "scheduler": "sync"}
    delayed, items = _delayed(), [Item(call(as_returned, part)) for part in parts]
    if any(type(node) is Task for node in in_order(parts)[0]):
        prepared = delayed(functools.partial(_prepare, items, settings))()
        results = [
            delayed(functools.partial(_Prepared.compute, index=index, **settings))(prepared)
            for index in range(len(parts))
        ]
    else:
        results = [delayed(functools.partial(item.compute, **settings))() for item in items]
    if not has_settings:
        _DELAYED.update({result.key: item for result, item in zip(results, items, strict=True)})
    return results


class _Prepared:
    """Partitions whose tasks have run."""

    def __init__(self, parts: list[Any]) -> None:
        self._parts = parts

    def compute(self, index: int, **settings: Unpack[Settings]) -> Any:
        return Item(self._parts[index]).compute(**settings)

    def __reduce__(self) -> tuple[Any, ...]:
        # The temporary file ends with this process, and another machine cannot open it.
        inline = functools.cache(lambda stored: Stored(None, list(stored.pickles())))

        def portable(expression: Any) -> Any:
            if type(expression) is Call:
                return expression.changed(portable)
            return inline(expression) if type(expression) is Stored else expression

        return _Prepared, (list(map(portable, self._parts)),)


def _prepare(items: list[Item], settings: Settings) -> _Prepared:
    parts = [item._expressions[0] for item in items]
    with running(parts, **settings) as run:
        return _Prepared(run.prepared(shared(parts)))


def _delayed() -> Any:
    try:
        from dask import delayed  # type: ignore[attr-defined,unused-ignore]  # noqa: PLC0415 - optional
    except ImportError:
        raise ModuleNotFoundError("to_delayed needs dask: pip install dask", name="dask") from None
    return delayed


def as_tuple(*values: Any) -> tuple[Any, ...]:
    """Return the arguments."""
    return values
