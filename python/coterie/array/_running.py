"""Computing arrays."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from coterie._base.sizes import parse_bytes
from coterie._coterie import array_compute, array_explain
from coterie._pool import cpus, progress as bars
from coterie.array import _calls
from coterie.array._base import Array
from coterie.array._deferred import Filtered, Masked, Run, _each, is_masked, node, settle
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._pool.pool import Pool

__all__ = ["compute", "persist"]


class _Thread(threading.local):
    """What is known about each thread."""

    deep = False  # whether it runs a user's function: arrays computed there use that thread alone
    traces = False  # whether it finds out what a user's function does: nothing can be computed or changed
    spills = False  # whether results are for a function that needs whole arrays: large ones may lie in files


_inside = _Thread()
# Dask's schedulers: those that use the calling thread alone, and the others.
_ALONE = ("sync", "synchronous", "single-threaded")
_OTHERS = ("threads", "threading", "processes", "multiprocessing", "distributed")


@functools.cache
def _processors(_sharers: int) -> int:
    """Return the number of processors; the system is asked once in each process."""
    return cpus.available()


os.register_at_fork(after_in_child=_processors.cache_clear)


# Settings of dask's schedulers that cannot change a result.
_SCHEDULING = frozenset({"chunksize", "pool", "rerun_exceptions_locally"})


def replaced(change: Callable[[list[Array]], Sequence[Any]], args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Change all arrays in nested lists, tuples and dicts at once."""
    # Arrays cannot be hashed, so they go by id. One that occurs twice is changed once.
    found: dict[int, Array] = {}
    _each(lambda array: found.setdefault(id(array), array), args)
    known = dict(zip(found, change(list(found.values())), strict=True))
    return _each(lambda array: known[id(array)], args)


def _threads(scheduler: Any, threads: int | None, num_workers: int | None) -> int:
    """Return the number of threads to use; 0 stands for the calling thread alone."""
    if isinstance(scheduler, str) and scheduler not in _ALONE + _OTHERS:
        raise ValueError(f"scheduler={scheduler!r} is not one of {', '.join(_ALONE + _OTHERS)}")
    for name, count in (("threads", threads), ("num_workers", num_workers)):
        if count is not None and count < 1:
            raise ValueError(f"{name}= must be at least 1, not {count}")
    alone = scheduler in _ALONE or _inside.deep
    return 0 if alone else threads or num_workers or _processors(cpus.sharers)


def compute(
    *args: Any,
    scheduler: Any = None,
    num_workers: int | None = None,
    threads: int | None = None,
    memory_limit: float | str | None = None,
    progress: bool | Callable[..., Any] = False,
    engine: str | Pool | None = None,
    traverse: bool = True,
    optimize_graph: bool = True,  # noqa: ARG001 - dask's own
    **dask: Any,
) -> tuple[Any, ...]:
    """Compute several arrays together, so that inputs which they share are read only once.

    Parameters
    ----------
    *args : Array or object
        The arrays. They may be in lists, tuples and dicts. Other objects are returned unchanged.
    scheduler : str, optional
        As in dask: ``"synchronous"``, ``"sync"`` and ``"single-threaded"`` compute on the calling thread
        alone. Dask's other schedulers have no effect.
    num_workers, threads : int, optional
        The number of threads; by default one for each processor that this process may use.
    memory_limit : int or str, optional
        How much memory the computation may add to that of the process, results included: ``"2 GiB"``. A result
        that does not fit is refused; what only later steps need then lies in a temporary file.
    progress : bool or callable, default False
        Whether to draw a progress bar (tqdm's, if it is installed), or a function that is called with
        ``(done, total)`` in per cent.
    engine : str or Pool, optional
        A pool whose workers compute large reductions and results; it is left open. Or the engine for a new
        pool, as `coterie.Pool` takes it: ``"dask://host:port"``.
    traverse : bool, default True
        Whether to compute the arrays in lists, tuples and dicts, too.
    **dask
        Settings of dask's schedulers, which have no effect: `pool`, `chunksize`,
        `rerun_exceptions_locally`.
    optimize_graph : bool, default True
        Dask's own; it has no effect.

    Returns
    -------
    tuple
        A NumPy array or scalar for each argument.

    Raises
    ------
    MemoryError
        The computation needs more memory than `memory_limit` allows, or than the machine has.

    Examples
    --------
    >>> x = da.arange(5)
    >>> da.compute(x.min(), x.max())
    (np.int64(0), np.int64(4))
    >>> da.compute({"least": x.min(), "all": [x]})
    ({'least': np.int64(0), 'all': [array([0, 1, 2, 3, 4])]},)
    """
    if dask.keys() - _SCHEDULING:
        raise TypeError(f"compute() got an unexpected keyword argument {min(dask.keys() - _SCHEDULING)!r}")
    refuse_in_trace()
    # The call below passes nothing but arrays, which ends the recursion.
    if traverse and {*map(type, args)} - {Array}:
        settings = {
            "scheduler": scheduler,
            "num_workers": num_workers,
            "threads": threads,
            "memory_limit": memory_limit,
        }
        found = replaced(lambda arrays: compute(*arrays, progress=progress, engine=engine, **settings), args)
        # Dask's function of this name also computes its own collections, and objects of xarray.
        return tuple(one.compute() if hasattr(type(one), "__dask_graph__") else one for one in found)
    if engine is not None:
        if memory_limit is not None:
            raise ConfigError("memory_limit applies only to this machine; it cannot be combined with engine=")
        return _compute_elsewhere(args, engine, progress)
    workers = _threads(scheduler, threads, num_workers)
    limit = None if memory_limit is None else parse_bytes(memory_limit)

    def run(arrays: list[Array]) -> list[Any]:
        bar = bars.bar(progress, 100, "array")
        told = None if bar is None else lambda share: bar.to(int(share * 100))
        try:
            nodes = [node(array) for array in arrays]
            blocks = array_compute(nodes, workers, limit, told, _inside.spills) if nodes else []
            if bar is not None:
                bar.to(100)
        finally:
            if bar is not None:
                bar.close()
        return blocks

    return _results(
        args, run, {"scheduler": scheduler, "threads": threads or num_workers, "memory_limit": memory_limit}
    )


def _results(
    args: tuple[Any, ...], run: Callable[[list[Array]], list[Any]], settings: dict[str, Any]
) -> tuple[Any, ...]:
    """Replace the arrays among the arguments by their elements; `run` computes arrays in the engine."""
    if any(map(is_masked, args)):
        # Elements and masks go into the same computation, since masks mostly follow from the elements.
        parts = [[one._deferred.data, one._deferred.mask] if is_masked(one) else [one] for one in args]
        computed = iter(_results(tuple(itertools.chain(*parts)), run, settings))
        return tuple(
            one._deferred.joined(next(computed), next(computed)) if is_masked(one) else next(computed)
            for one in args
        )
    places = [place for place, arg in enumerate(args) if isinstance(arg, Array)]
    # Deferred arrays come first, since the engine has to know all shapes before it plans the computation.
    found = settle([args[place] for place in places], settings)
    blocks = iter(run([one for one in found if isinstance(one, Array)]))
    results = list(args)
    for place, one in zip(places, found, strict=True):
        array = _calls.as_numpy(next(blocks), one.dtype) if isinstance(one, Array) else one
        # As from NumPy's reductions, a result without axes is a scalar.
        results[place] = array if array.ndim else array[()]
    return tuple(results)


def _compute_elsewhere(
    args: tuple[Any, ...], engine: str | Pool, progress: bool | Callable[..., Any]
) -> tuple[Any, ...]:
    from coterie._pool.pool import Pool  # noqa: PLC0415 - most compute here
    from coterie.array import _elsewhere  # noqa: PLC0415

    if not isinstance(engine, Pool):
        with Pool(engine=engine, progress=progress) as pool:
            return _compute_elsewhere(args, pool, progress)

    def run(arrays: list[Array]) -> list[Any]:
        return _elsewhere.compute(
            [node(array) for array in arrays], [array.shape for array in arrays], engine
        )

    return _results(args, run, {"engine": engine})


def persist(*args: Any, **settings: Any) -> tuple[Any, ...]:
    """Compute arrays now and keep them in memory; return them as arrays with the same chunks.

    >>> (x,) = da.persist(da.ones(4, chunks=2) + 1)
    >>> x
    coterie.array<shape=(4,), dtype=float64, chunksize=(2,)>
    """
    from coterie.array._creation import from_array  # noqa: PLC0415 - which needs this module

    def kept(arrays: list[Array]) -> list[Array]:
        return [
            from_array(np.asanyarray(found), -1 if math.isnan(array.size) else array.chunks)
            for array, found in zip(arrays, compute(*arrays, **settings), strict=True)
        ]

    return replaced(kept, args)


def explain(array: Array) -> str:
    """Describe how an array would be computed."""
    later = array._deferred
    if later is None:
        return array_explain([node(array)])
    if isinstance(later, Masked):
        return array_explain([node(later.data), node(later.mask)])
    if isinstance(later, Filtered):
        return f"{explain(later.mask)}\nthen what the mask leaves is picked from\n{explain(later.values)}"
    return (
        "NumPy works on whole arrays here, as the number of elements is not known before or they are objects"
    )


def count(array: Array) -> None:
    """Determine the lengths of an array that are not known yet, and store them in the array."""
    if array._deferred is not None:
        found = Run({}).find(array._deferred)
        array._change(found)
        array.chunks = found.chunks


def refuse_in_trace() -> None:
    """Raise an error if a function asks for a value, or changes its argument, while it is traced."""
    if _inside.traces:
        raise TypeError("the elements of a block are not known while a function is traced")


@contextlib.contextmanager
def inside(**changes: bool) -> Iterator[None]:
    """Change what is known about the present thread, as `_Thread` describes it."""
    before = {name: getattr(_inside, name) for name in changes}
    vars(_inside).update(changes)
    try:
        yield
    finally:
        vars(_inside).update(before)
