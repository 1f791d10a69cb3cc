"""Computing arrays."""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import math
import re
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

import numpy as np

from coterie._base.borrowed import dask as borrowed_dask
from coterie._base.sizes import parse_bytes
from coterie._base.system import at_fork
from coterie._coterie import ArrayBlock, ArrayNode, array_compute, array_explain
from coterie._engine import choice
from coterie._pool import cpus, progress as bars
from coterie._pool.progress import Watcher
from coterie.array._core import calls, dask_graphs, dask_settings, foreign, homes, misfits, sharing, spilling
from coterie.array._core.base import (
    Array,
    arrays_in,
    assign,
    from_node,
    is_unresolved,
    map_arrays,
    state_of,
    with_chunks,
)
from coterie.array._core.calls import node
from coterie.array._core.expressions import functions_in, operations_of
from coterie.array._core.masks import Masked, parts_of
from coterie.array._core.memory import from_numpy
from coterie.array._core.resolver import Resolver, Unresolved, unresolved_of
from coterie.array._core.selection import Filtered
from coterie.array._core.stored import REMOTE_THREADS
from coterie.array._core.threads import inside, refuse_in_trace, this_thread
from coterie.array._core.types import NDArray
from coterie.array._core.unresolved import AwaitsBlocks, promise, resolved_inputs
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._engine.graph import Engine

__all__ = ["compute", "persist"]


# Keyword arguments of `compute`.
_Settings = Mapping[str, Any]
_Run = Callable[[list[ArrayNode]], Sequence[ArrayBlock | NDArray]]
_SCHEDULERS = (*choice.LOCAL, "distributed")
# Settings of dask's schedulers that cannot change a result.
_SCHEDULING = frozenset({"chunksize", "pool", "rerun_exceptions_locally"})


@functools.cache
def _cpu_count(_sharers: int) -> int:
    """Return the number of CPUs. The result is cached until the process forks or `cpus.sharers` changes."""
    return cpus.available()


at_fork(after_in_child=_cpu_count.cache_clear)


def replaced(change: Callable[[list[Array]], Sequence[object]], args: tuple[object, ...]) -> tuple[Any, ...]:
    """Replace the arrays in nested lists, tuples and dicts by the results of a single call of `change`."""
    # Arrays cannot be hashed, so they are keyed by id. An array that occurs twice is changed once.
    distinct: dict[int, Array] = {}
    map_arrays(lambda array: distinct.setdefault(id(array), array), args)
    known = dict(zip(distinct, change(list(distinct.values())), strict=True))
    return map_arrays(lambda array: known[id(array)], args)


def thread_count(scheduler: object = None, threads: int | None = None, num_workers: int | None = None) -> int:
    """Return the number of threads to use; 0 stands for the calling thread alone."""
    if isinstance(scheduler, str) and scheduler not in _SCHEDULERS:
        raise ValueError(f"scheduler={scheduler!r} is not one of {', '.join(_SCHEDULERS)}")
    for name, count in (("threads", threads), ("num_workers", num_workers)):
        if count is not None and count < 1:
            raise ValueError(f"{name}= must be at least 1, not {count}")
    if scheduler is None:
        scheduler = dask_settings.get("scheduler")
    name = scheduler.lower() if isinstance(scheduler, str) else getattr(scheduler, "__name__", "")
    alone = name in (*choice.ALONE, "get_sync") or this_thread.deep
    if alone:
        return 0
    if chosen := threads or num_workers:
        return chosen
    return _cpu_count(cpus.sharers) if this_thread.workers is None else this_thread.workers


def compute(
    *args: object,
    scheduler: object = None,
    num_workers: int | None = None,
    threads: int | None = None,
    memory_limit: float | str | None = None,
    progress: bool | Callable[..., object] = False,
    engine: object = None,
    traverse: bool = True,
    optimize_graph: bool = True,  # noqa: ARG001 - dask's parameter
    retries: int = 0,
    resources: Mapping[str, float] | None = None,
    **dask: object,
) -> tuple[Any, ...]:
    """Compute several arrays together, so that inputs which they share are read only once.

    Parameters
    ----------
    *args : Array or object
        The arrays. They may be in lists, tuples and dicts. Other objects are returned unchanged.
    scheduler : str or distributed.Client, optional
        As in dask: ``"synchronous"``, ``"sync"`` and ``"single-threaded"`` compute on the calling thread
        alone. Dask's other local schedulers stand for this machine, and a `distributed.Client` is taken as
        `engine`. Without an engine, Dask's settings `scheduler` and `num_workers` are the defaults.
    num_workers, threads : int, optional
        The number of threads; by default one for each CPU that this process may use, and 16 for reading from an
        object store.
    memory_limit : int or str, optional
        How much memory the computation may add to that of the process, results included: ``"2 GiB"``. A result
        that does not fit is refused; intermediate data that does not fit is stored in a temporary file.
    progress : bool or callable, default False
        Whether to draw a progress bar (tqdm's, if it is installed), or a function that is called with
        ``(done, total)`` in per cent.
    engine : str, distributed.Client or Pool, optional
        The cluster or pool whose workers compute, such as ``"dask://host:port"``. By default the one on
        which an input was persisted, or else that of :func:`coterie.use_engine`.
    traverse : bool, default True
        Whether to compute the arrays in lists, tuples and dicts, too.
    retries : int, default 0
        How many times a cluster retries a task that has raised an exception.
    resources : dict, optional
        The resources that each task on a cluster needs, such as ``{"GPU": 1}``.
    **dask
        Settings of dask's schedulers, which have no effect: `pool`, `chunksize`,
        `rerun_exceptions_locally`.
    optimize_graph : bool, default True
        Accepted for compatibility with Dask; it has no effect.

    Returns
    -------
    tuple
        A NumPy array or scalar for each argument.

    Raises
    ------
    MemoryError
        The computation needs more memory than `memory_limit` allows, or than the machine has.

    Notes
    -----
    `memory_limit` does not cover:

    - Your own arrays, the system's file cache, and freed blocks that the allocator keeps.
    - The working memory of NumPy functions, such as about 25 MiB per thread for `fft`.
    - Arrays of Python objects, and `unique` along an axis or of elements that are not real numbers.
    - An array that derives from one of unknown length and is passed to a function that needs a known shape, such as
      `map_blocks` or `sort`.

    Chunks that wait for a later step take at most half of the limit and an eighth of the machine's memory, and at
    most 128 MiB if the computation reads files. The others go to a temporary file. A source is read again instead if
    it is faster than 1 GB/s, or if the file would take more than half of the free disk space. A whole intermediate
    array goes to a file if it takes more than half of the limit, or of the machine's or container's memory.

    If several steps need the blocks of your function or of a Dask object, as in ``x[x > 0]``, the blocks are kept.
    Beyond 128 MiB or an eighth of the limit, they go to a temporary file. If that fails, or would take more than half
    of the free disk space, they are computed again, with a ``RuntimeWarning``. On a cluster, they stay on the workers.

    On a cluster, `memory_limit` raises an error, and `threads` and `num_workers` cause a warning. A task computes
    whole chunks, up to about 100 MB or 1/24 of a worker's memory per thread; until a worker exists, the plan assumes
    256 MiB per thread. The blocks of your functions are spread over about 64 tasks or more, or 1,024 if the cluster
    is known to grow. A ``RuntimeWarning`` appears if one worker needs more than 2 GiB of an array, as for a product
    of two large matrices.

    Ctrl-C stops a computation at once. A running function, file read or matrix product continues in the background,
    and Python waits for it before it exits.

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
    local: _Settings = {"scheduler": scheduler, "threads": threads, "num_workers": num_workers}
    options: _Settings = {"retries": retries, "resources": resources}
    if traverse and not all(isinstance(one, Array) for one in args):
        # This recurses only once, because the inner call passes nothing but arrays.
        again = functools.partial(compute, memory_limit=memory_limit, progress=progress, engine=engine)
        if arrays_in(args):
            args = _admit_dask_arrays(args)
        results = replaced(lambda arrays: again(*arrays, **local, **options), args)
        # Like `dask.compute`, also compute Dask collections and xarray objects.
        return _with_others_computed(results)
    workers = thread_count(**local)
    remote = engine_for(args, engine, scheduler)
    scheduling = choice.scheduling(remote, options)
    if remote is not None:
        if memory_limit is not None:
            raise ConfigError("memory_limit applies only to this machine; it cannot be combined with engine=")
        if threads or num_workers:
            message = "threads= and num_workers= apply only to this machine; an engine uses all its workers"
            warnings.warn(message, RuntimeWarning, stacklevel=3)
        from coterie.array._core.cluster import running as cluster  # noqa: PLC0415 - only clusters need it

        # Nested computations, such as finding an unknown length, use the same engine.
        with scheduling, choice.use_engine(remote):
            return _results(args, lambda nodes: cluster.compute(nodes, remote, progress), {"engine": remote})
    is_chosen = bool(threads or num_workers) or not workers or this_thread.workers is not None
    if not is_chosen and (num_workers := dask_settings.num_workers()):
        workers = thread_count(scheduler, None, num_workers)
        is_chosen = True
    waiting = 0 if is_chosen else REMOTE_THREADS
    limit = None if memory_limit is None else parse_bytes(memory_limit)

    def run(nodes: list[ArrayNode]) -> Sequence[ArrayBlock]:
        with contextlib.nullcontext(progress) if progress else dask_settings.progress_bars() as setting:
            bar = bars.bar(setting or False, 100, "array")
            spills = this_thread.spills
            report = None if bar is None else lambda share: bar.to(int(share * 100))
            with contextlib.nullcontext() if bar is None else contextlib.closing(bar):
                blocks = array_compute(nodes, workers, limit, report, spills, waiting) if nodes else []
                if bar is not None:
                    bar.to(100)
        return blocks

    with inside(workers=workers if is_chosen else None):
        return _results(args, run, _with_limit(local, memory_limit))


def _with_limit(local: _Settings, memory_limit: float | str | None) -> _Settings:
    """Add a memory limit to the settings for a computation's steps."""
    if memory_limit is None:
        return local
    # The limit applies only to this machine, so no step may choose a cluster.
    scheduler = "threads" if thread_count(**local) else "sync"
    return {**local, "scheduler": scheduler, "memory_limit": memory_limit}


def _admit_dask_arrays(args: tuple[object, ...]) -> tuple[Any, ...]:
    return map_arrays(functools.partial(foreign.admit, backs_up=False), args, _has_numpy_chunks)


def _has_numpy_chunks(thing: Any) -> bool:
    return foreign.is_dask_array(thing) and type(borrowed_dask.meta_of(thing)) is np.ndarray


def _with_others_computed(args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Let Dask compute its delayed objects together, and let other lazy objects compute themselves."""
    delayed = [one for one in args if foreign.is_delayed(one) or foreign.is_dask_array(one)]
    # Dask returns results in the wrong order if collections of several kinds alternate.
    delayed.sort(key=foreign.is_delayed)
    values = (
        dict(zip(map(id, delayed), import_module("dask").compute(*delayed), strict=True)) if delayed else {}
    )
    args = tuple(values.get(id(one), one) for one in args)
    return tuple(one.compute() if hasattr(type(one), "__dask_graph__") else one for one in args)


def _results(args: Sequence[object], run: _Run, settings: _Settings) -> tuple[Any, ...]:
    """Replace the arrays among the arguments by their elements; `run` computes expressions."""
    # Compute elements and masks together, because a mask is usually derived from the elements.
    arrays = _without_masks([one for one in args if isinstance(one, Array)])
    # Resolve the arrays first, because the engine has to know all shapes before it plans the computation.
    resolved = _resolver(settings).resolve_all(arrays) if is_unresolved(arrays) else arrays
    lazy = [one for one in resolved if isinstance(one, Array)]
    nodes = dask_graphs.connected(list(map(node, lazy)), settings.get("engine"))
    dtypes = [one.dtype for one in lazy]
    if "engine" not in settings and any(state_of(one).is_mapped for one in lazy):
        blocks: Iterator[NDArray] = iter(misfits.compute(nodes, dtypes, run))
    else:
        blocks = map(calls.as_numpy, run(nodes), dtypes)
    elements = (next(blocks) if isinstance(x, Array) else x for x in resolved)
    # Return a 0-dimensional result as a scalar, as NumPy's reductions do.
    values = (one if one.ndim else one[()] for one in elements)

    def result(arg: object) -> object:
        if (masked := parts_of(arg)) is not None:
            return masked.joined(next(values), next(values))
        return next(values) if isinstance(arg, Array) else arg

    return tuple(map(result, args))


def _resolver(settings: _Settings) -> Resolver:
    """Return a resolver that computes with these settings of `compute`."""

    def compute_inputs(*arrays: Array) -> tuple[object, ...]:
        reason = "NumPy needs whole arrays for an operation with objects or with a result of unknown length"
        warn_of_pull(arrays, reason, settings)
        with inside(spills=True):
            return compute(*arrays, **settings)

    def keep_remotely(array: Array) -> Array | None:
        engine = cluster_for([array], settings)
        return None if engine is None else _persist_remotely([array], engine, progress=False)[0]

    share = functools.partial(sharing.replacements, keep=functools.partial(_kept, settings))
    return Resolver(compute_inputs, from_numpy, settings.get("memory_limit"), keep_remotely, share)


def _kept(settings: _Settings, arrays: list[Array]) -> list[Array]:
    """Compute arrays for the later steps of a computation, and return arrays that read the results."""
    engine = engine_for(arrays, settings.get("engine"), settings.get("scheduler"))
    if engine is not None and not engine.is_local:
        return _persist_remotely(arrays, engine, progress=False)
    # A local pool gets its inputs from this process's memory.
    room = spilling.ROOM if engine is None else math.inf
    if (limit := settings.get("memory_limit")) is not None:
        room = min(room, parse_bytes(limit) / 8)
    return spilling.keep(arrays, room, functools.partial(compute, **settings))


def keep(arrays: list[Array]) -> list[Array]:
    """Compute resolved arrays now, and return arrays that read the results from a cluster, memory or a temporary file."""
    return _kept({}, arrays)


def resolve(unresolved: Unresolved) -> Any:
    """Return an unresolved array, or several, with all lengths known. This computes the inputs that determine them."""
    return _resolver({}).resolve(unresolved)


def homes_of(arrays: Iterable[object]) -> list[homes.Home]:
    """Return the `Home` objects in the expressions of these arrays. Each of them names an engine."""
    if not homes.alive:  # most programs have no cluster, and need not search their expressions
        return []
    # `AwaitsBlocks` chooses its own engine, after its inputs are resolved.
    inputs = [resolved_inputs(array, (AwaitsBlocks,)) for array in arrays if isinstance(array, Array)]
    nodes = map(node, itertools.chain.from_iterable(inputs))
    return [one.home for one in functions_in(operations_of(*nodes)) if one.home is not None]


def engine_for(arrays: Sequence[object], engine: object = None, scheduler: object = None) -> Engine | None:
    """Return the engine on which arrays are computed with these settings; None stands for this process."""
    # A computation inside a user's function uses a cluster only if its own arguments name one.
    if this_thread.deep and scheduler is None:
        scheduler = "sync"
    engine = choice.choose(engine, scheduler, lambda: next((home.engine for home in homes_of(arrays)), None))
    return None if engine is None else choice.opened(engine)


def cluster_for(arrays: Sequence[object], settings: _Settings) -> Engine | None:
    """Return the cluster on which arrays are computed with these settings; None for this process or a local pool."""
    engine = engine_for(arrays, settings.get("engine"), settings.get("scheduler"))
    return None if engine is None or engine.is_local else engine


def _persist_remotely(arrays: list[Array], engine: Engine, progress: bool | Watcher) -> list[Array]:
    from coterie.array._core.cluster import running as cluster  # noqa: PLC0415 - only clusters need it

    with choice.use_engine(engine):
        resolved = _resolver({"engine": engine}).resolve_all(_without_masks(arrays))
        plain = [one if isinstance(one, Array) else from_numpy(one, -1) for one in resolved]
        expressions = [node(one) for one in plain if not is_unresolved(one)]
        nodes = iter(cluster.persist(dask_graphs.connected(expressions, engine), engine, progress))
    parts = (one if is_unresolved(one) else from_node(next(nodes), one.chunks, one.dtype) for one in plain)

    def rebuilt(array: Array) -> Array:
        kept = next(parts)
        if (masked := parts_of(array)) is not None:
            return promise(Masked(kept, next(parts), masked.fill_value), kept.chunks, array.dtype)
        return kept if math.isnan(array.size) or is_unresolved(kept) else with_chunks(kept, array.chunks)

    return list(map(rebuilt, arrays))


def _without_masks(arrays: list[Array]) -> list[Array]:
    """Replace each masked array by its elements and its mask."""
    parts: list[Array] = []
    for one in arrays:
        parts += [one] if (masked := parts_of(one)) is None else [masked.data, masked.mask]
    return parts


def persist(*args: object, **settings: Any) -> tuple[Any, ...]:
    """Compute arrays now and keep them in memory; return them as arrays with the same chunks.

    With an `engine` they stay on its workers, and arrays that derive from them are computed there.

    >>> (x,) = da.persist(da.ones(4, chunks=2) + 1)
    >>> x
    coterie.array<shape=(4,), dtype=float64, chunksize=(2,)>
    """

    def kept(arrays: list[Array]) -> list[Array]:
        # Do not persist on a local pool. It has no memory of its own, and may be closed before the arrays are used.
        if (engine := cluster_for(arrays, settings)) is not None:
            resolved: _Settings = settings | {"engine": engine, "scheduler": None}
            compute(**resolved)  # with no arrays, this only validates the other settings
            with choice.scheduling(engine, settings):
                return _persist_remotely(arrays, engine, settings.get("progress", False))
        return _in_memory(arrays, settings)

    return replaced(kept, _admit_dask_arrays(args))


def load(arrays: list[Array], reason: str, **settings: Any) -> list[Array]:
    """Compute arrays into this process's memory or temporary files. `reason` is shown if a cluster sends much data."""
    warn_of_pull(arrays, reason, settings)
    with inside(spills=True):
        return _in_memory(arrays, settings)


def _in_memory(arrays: list[Array], settings: _Settings) -> list[Array]:
    return [
        from_numpy(
            np.asanyarray(elements), array.chunks if getattr(elements, "shape", ()) == array.shape else -1
        )
        for array, elements in zip(arrays, compute(*arrays, **settings), strict=True)
    ]


def warn_of_pull(arrays: Sequence[Array], reason: str, settings: _Settings) -> None:
    """Warn if large arrays are about to come from a cluster to this process."""
    if (engine := cluster_for(arrays, settings)) is not None:
        from coterie.array._core.cluster import running as cluster  # noqa: PLC0415 - only clusters need it

        cluster.warn_of_pull(sum(array.nbytes for array in arrays), reason, engine)


def explain(array: Array) -> str:
    """Describe how an array would be computed."""
    unresolved = unresolved_of(array)
    if unresolved is None:
        return _folded(array_explain([node(array)]))
    if isinstance(unresolved, Masked):
        return _folded(array_explain([node(unresolved.data), node(unresolved.mask)]))
    if isinstance(unresolved, Filtered):
        return f"{explain(unresolved.mask)}\nthen what the mask leaves is picked from\n{explain(unresolved.values)}"
    return (
        "NumPy works on whole arrays here, as the number of elements is not known before or they are objects"
    )


def _folded(text: str) -> str:
    """Shorten the text of `explain` by counting repeated results and repeated passes, as in ``2-13. 12 times: …``."""

    def results(match: re.Match[str]) -> str:
        counts = collections.Counter(match[0].split(", "))
        return ", ".join(name if times == 1 else f"{name} {times} times" for name, times in counts.items())

    text = re.sub(r"(?m)(?<=computes )(the|an) [a-z ]+(, (the|an) [a-z ]+){2,}(?=$|[,;])", results, text)
    lines = []
    for (*_, what), group in itertools.groupby(text.split("\n"), lambda line: line.partition(". ")[1:]):
        same = list(group)
        first, last = (line.partition(". ")[0] for line in (same[0], same[-1]))
        lines += [f"{first}-{last}. {len(same)} times: {what}"] if same[1:] and first.isdigit() else same
    return "\n".join(lines)


def count(array: Array) -> None:
    """Determine the lengths of an array that are not known yet, and store them in the array."""
    if (unresolved := unresolved_of(array)) is not None:
        resolved = resolve(unresolved)
        assign(array, resolved)
        array.chunks = resolved.chunks
