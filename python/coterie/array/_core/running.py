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
from coterie.array._core import calls
from coterie.array._core.base import Array, is_unresolved, map_arrays
from coterie.array._core.calls import node
from coterie.array._core.masks import Masked, is_masked
from coterie.array._core.memory import from_numpy
from coterie.array._core.resolver import Resolver
from coterie.array._core.selection import Filtered
from coterie.array._core.unresolved import Unresolved
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._pool.pool import Pool

__all__ = ["compute", "persist"]


class _Thread(threading.local):
    """What is known about each thread."""

    deep = False  # whether it runs a user's function: arrays computed there use that thread alone
    traces = False  # whether it finds out what a user's function does: nothing can be computed or changed
    spills = (
        False  # whether results are for a function that needs whole arrays: large ones may be stored in files
    )


_inside = _Thread()
# The threads for reading from an object store, which mostly wait.
_REMOTE_THREADS = 16
# Dask's schedulers: those that use the calling thread alone, and the others.
_ALONE = ("sync", "synchronous", "single-threaded")
_OTHERS = ("threads", "threading", "processes", "multiprocessing", "distributed")


@functools.cache
def _cpu_count(_sharers: int) -> int:
    """Return the number of CPUs; the system is asked once in each process."""
    return cpus.available()


os.register_at_fork(after_in_child=_cpu_count.cache_clear)


# Settings of dask's schedulers that cannot change a result.
_SCHEDULING = frozenset({"chunksize", "pool", "rerun_exceptions_locally"})


def replaced(change: Callable[[list[Array]], Sequence[Any]], args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Change all arrays in nested lists, tuples and dicts at once."""
    # Arrays cannot be hashed, so they go by id. One that occurs twice is changed once.
    distinct: dict[int, Array] = {}
    map_arrays(lambda array: distinct.setdefault(id(array), array), args)
    known = dict(zip(distinct, change(list(distinct.values())), strict=True))
    return map_arrays(lambda array: known[id(array)], args)


def _threads(scheduler: Any, threads: int | None, num_workers: int | None) -> int:
    """Return the number of threads to use; 0 stands for the calling thread alone."""
    if isinstance(scheduler, str) and scheduler not in _ALONE + _OTHERS:
        raise ValueError(f"scheduler={scheduler!r} is not one of {', '.join(_ALONE + _OTHERS)}")
    for name, count in (("threads", threads), ("num_workers", num_workers)):
        if count is not None and count < 1:
            raise ValueError(f"{name}= must be at least 1, not {count}")
    alone = scheduler in _ALONE or _inside.deep
    return 0 if alone else threads or num_workers or _cpu_count(cpus.sharers)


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
        The number of threads; by default one for each CPU that this process may use, and 16 for reading from an
        object store.
    memory_limit : int or str, optional
        How much memory the computation may add to that of the process, results included: ``"2 GiB"``. A result
        that does not fit is refused; what only later steps need is then stored in a temporary file.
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
    if traverse and not all(isinstance(one, Array) for one in args):
        settings = {
            "scheduler": scheduler,
            "num_workers": num_workers,
            "threads": threads,
            "memory_limit": memory_limit,
        }
        results = replaced(
            lambda arrays: compute(*arrays, progress=progress, engine=engine, **settings), args
        )
        # Dask's function of this name also computes its own collections, and objects of xarray.
        return tuple(one.compute() if hasattr(type(one), "__dask_graph__") else one for one in results)
    if engine is not None:
        if memory_limit is not None:
            raise ConfigError("memory_limit applies only to this machine; it cannot be combined with engine=")
        return _compute_remotely(args, engine, progress)
    workers = _threads(scheduler, threads, num_workers)
    waiting = 0 if threads or num_workers else _REMOTE_THREADS
    limit = None if memory_limit is None else parse_bytes(memory_limit)

    def run(arrays: list[Array]) -> list[Any]:
        bar = bars.bar(progress, 100, "array")
        report_progress = None if bar is None else lambda share: bar.to(int(share * 100))
        try:
            nodes = [node(array) for array in arrays]
            blocks = (
                array_compute(nodes, workers, limit, report_progress, _inside.spills, waiting)
                if nodes
                else []
            )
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
        parts = [[one._unresolved.data, one._unresolved.mask] if is_masked(one) else [one] for one in args]
        computed = iter(_results(tuple(itertools.chain(*parts)), run, settings))
        return tuple(
            one._unresolved.joined(next(computed), next(computed)) if is_masked(one) else next(computed)
            for one in args
        )
    positions = [position for position, arg in enumerate(args) if isinstance(arg, Array)]
    # Unresolved arrays come first, since the engine has to know all shapes before it plans the computation.
    resolved = [args[position] for position in positions]
    if is_unresolved(resolved):
        resolved = _resolver(settings).resolve_all(resolved)
    blocks = iter(run([one for one in resolved if isinstance(one, Array)]))
    results = list(args)
    for position, one in zip(positions, resolved, strict=True):
        array = calls.as_numpy(next(blocks), one.dtype) if isinstance(one, Array) else one
        # As from NumPy's reductions, a result without axes is a scalar.
        results[position] = array if array.ndim else array[()]
    return tuple(results)


def _resolver(settings: dict[str, Any]) -> Resolver:
    """Return a resolver that computes with these settings of `compute`."""

    def compute_inputs(*arrays: Array) -> tuple[Any, ...]:
        with inside(spills=True):
            return compute(*arrays, **settings)

    return Resolver(compute_inputs, settings.get("memory_limit"))


def resolve(unresolved: Unresolved) -> Any:
    """Return an unresolved array, or several, with all lengths known. This computes what they depend on."""
    return _resolver({}).resolve(unresolved)


def _compute_remotely(
    args: tuple[Any, ...], engine: str | Pool, progress: bool | Callable[..., Any]
) -> tuple[Any, ...]:
    from coterie._pool.pool import Pool  # noqa: PLC0415 - most compute here
    from coterie.array._core import remote  # noqa: PLC0415

    if not isinstance(engine, Pool):
        with Pool(engine=engine, progress=progress) as pool:
            return _compute_remotely(args, pool, progress)

    def run(arrays: list[Array]) -> list[Any]:
        return remote.compute([node(array) for array in arrays], [array.shape for array in arrays], engine)

    return _results(args, run, {"engine": engine})


def persist(*args: Any, **settings: Any) -> tuple[Any, ...]:
    """Compute arrays now and keep them in memory; return them as arrays with the same chunks.

    >>> (x,) = da.persist(da.ones(4, chunks=2) + 1)
    >>> x
    coterie.array<shape=(4,), dtype=float64, chunksize=(2,)>
    """

    def kept(arrays: list[Array]) -> list[Array]:
        return [
            from_numpy(np.asanyarray(elements), -1 if math.isnan(array.size) else array.chunks)
            for array, elements in zip(arrays, compute(*arrays, **settings), strict=True)
        ]

    return replaced(kept, args)


def explain(array: Array) -> str:
    """Describe how an array would be computed."""
    unresolved = array._unresolved
    if unresolved is None:
        return array_explain([node(array)])
    if isinstance(unresolved, Masked):
        return array_explain([node(unresolved.data), node(unresolved.mask)])
    if isinstance(unresolved, Filtered):
        return f"{explain(unresolved.mask)}\nthen what the mask leaves is picked from\n{explain(unresolved.values)}"
    return (
        "NumPy works on whole arrays here, as the number of elements is not known before or they are objects"
    )


def count(array: Array) -> None:
    """Determine the lengths of an array that are not known yet, and store them in the array."""
    if array._unresolved is not None:
        resolved = resolve(array._unresolved)
        array._change(resolved)
        array.chunks = resolved.chunks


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
