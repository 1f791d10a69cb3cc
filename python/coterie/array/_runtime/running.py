"""Computing arrays. A public function makes one request, all of whose steps run in the same `ComputeContext`."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from coterie._base.contexts import contextmanager
from coterie._base.sizes import parse_bytes
from coterie._base.warning import warn_caller
from coterie._coterie import ArrayBlock, ArrayNode, array_compute
from coterie._distributed import choice
from coterie._distributed.scope import selected_settings
from coterie._pool import progress as bars
from coterie._pool.progress import Watcher
from coterie.array._core import adapters, calls, default_engines, floating, sharing, spilling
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
from coterie.array._core.context import ComputeContext, Progress, active_context, local_context
from coterie.array._core.expressions import flattened, functions_in, inputs_of, operations_of, with_replaced
from coterie.array._core.masks import Masked, parts_of
from coterie.array._core.memory import from_numpy
from coterie.array._core.misfits import Misfits, Result, results_of_functions
from coterie.array._core.nested import nested_in
from coterie.array._core.resolver import Resolver, Unresolved
from coterie.array._core.threads import inside, refuse_in_trace, this_thread
from coterie.array._core.types import NDArray
from coterie.array._core.unresolved import AwaitsBlocks, promise, resolved_inputs
from coterie.array._core.validation import ShapeError
from coterie.array._core.windows import with_window_blocks
from coterie.array._runtime import containers, foreign
from coterie.array._sources.selected_reads import narrow_reads
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._distributed.graph import Engine

__all__ = ["compute", "persist"]

# Keyword arguments of `compute`.
_Settings = Mapping[str, Any]
# Settings of dask's schedulers that cannot change a result.
_SCHEDULING = frozenset({"chunksize", "optimize_graph", "pool", "rerun_exceptions_locally"})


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
    settings: Iterable[str] | bool | None = None,
    **dask: object,
) -> tuple[Any, ...]:
    """Compute several arrays together, so that inputs which they share are read only once.

    Parameters
    ----------
    *args : Array or object
        The arrays. They may be in lists, tuples, dicts and xarray's objects. Bags and Dask's collections are computed
        afterwards, and other objects are returned unchanged.
    scheduler : str or distributed.Client, optional
        As in dask: ``"synchronous"``, ``"sync"`` and ``"single-threaded"`` compute on the calling thread
        alone, and ``"threads"`` on this machine's threads. ``"processes"`` starts a pool for the computation, so that
        functions that hold the GIL use all CPUs. A `distributed.Client` is taken as `engine`. Without an engine,
        Dask's settings `scheduler` and `num_workers` are the defaults.
    num_workers, threads : int, optional
        The number of threads or processes; by default one for each CPU that this process may use, and 16 threads for
        reading from an object store.
    memory_limit : int or str, optional
        How much memory the computation may add to that of the process, results included: ``"2 GiB"``. A result
        that does not fit is refused; intermediate data that does not fit is stored in a temporary file.
    progress : bool or callable, default False
        Whether to draw a progress bar (tqdm's, if it is installed), or a function that is called with
        ``(done, total)`` in per cent, or on a cluster in tasks.
    engine : str, distributed.Client or Pool, optional
        The cluster or pool whose workers compute, such as ``"dask://host:port"``. By default the one on
        which an input was persisted, or else that of :func:`coterie.use_engine`.
    traverse : bool, default True
        Whether to compute the arrays in lists, tuples and dicts, too.
    retries : int, default 0
        How many times a cluster retries a task that has raised an exception.
    resources : dict, optional
        The resources that each task on a cluster needs, such as ``{"GPU": 1}``.
    settings : list of str, optional
        The modules or globals whose current values the worker processes get, as for :func:`coterie.use_engine`.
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
        The computation needs more memory than `memory_limit` allows, or than the machine has, or its temporary file
        cannot be written.

    Notes
    -----
    `memory_limit` does not cover:

    - Your own arrays, the system's file cache, and freed blocks that the allocator keeps.
    - The working memory of NumPy functions, such as about 25 MiB per thread for `fft`.
    - Arrays of Python objects, and `unique` along an axis or of elements that are not real numbers.
    - The blocks of unknown length that your function returns. It runs on one thread even if its inputs do not fit.

    Chunks that wait for a later step take at most half of the limit and an eighth of the machine's memory, and at
    most 128 MiB if the computation reads files. The others go to a temporary file. A source is read again instead if
    it is faster than 1 GB/s, or if the file would take more than half of the free disk space. A whole intermediate
    array goes to a file if it takes more than half of the limit, or of the machine's or container's memory.

    If several steps need the blocks of your function or of a Dask object, as in ``x[x > 0]``, the blocks are kept.
    Beyond 128 MiB or an eighth of the limit, they go to a temporary file. On a cluster, they stay on the workers. If
    both the engine and Dask's own tasks need such blocks, this process computes and keeps them.

    On a cluster, `memory_limit` raises an error, and `threads` and `num_workers` cause a warning. A task computes
    whole chunks, up to about 100 MB or 1/24 of a worker's memory per thread; until a worker exists, the plan assumes
    256 MiB per thread. The blocks of your functions are spread over about 64 tasks or more, or 1,024 if the cluster
    is known to grow. A ``RuntimeWarning`` appears if one worker needs more than 2 GiB of an array, as for a product
    of two large matrices.

    Ctrl-C stops a computation at once. A running function, file read or matrix product continues in the background,
    and Python waits for it before it exits.

    Inside ``np.errstate(divide="raise")`` or a similar setting, floating-point errors raise. NumPy's loops then
    replace the fused ones, which is slower. ``var`` and ``std`` of real floats report no errors in their terms.

    On free-threaded Python, ``warnings.catch_warnings`` does not reach the engine's threads, which print their
    warnings. To catch them, compute with ``scheduler="synchronous"``.

    Reductions follow memory, so they are as fast on transposed arrays and in Fortran order, which
    ``DataFrame.to_numpy()`` returns, as in C order. Results are always in C order. Transposing a large one takes up
    to three times as long as a copy.

    Examples
    --------
    >>> x = da.arange(5)
    >>> da.compute(x.min(), x.max())
    (np.int64(0), np.int64(4))
    >>> da.compute({"least": x.min(), "all": [x]})
    ({'least': np.int64(0), 'all': [array([0, 1, 2, 3, 4])]},)
    """
    options: _Settings = {
        "scheduler": scheduler,
        "num_workers": num_workers,
        "threads": threads,
        "memory_limit": memory_limit,
        "progress": progress,
        "engine": engine,
        "retries": retries,
        "resources": resources,
        "settings": settings,
        **dask,
    }

    if not traverse or all(isinstance(one, Array) for one in args):
        with request(args, **options) as context:
            return run(context, args, None if context.is_step else Misfits())
    if arrays_in(args):
        args = containers.admit_dask_arrays(args)
    arrays = containers.all_arrays_in(args)
    with _sharing(context_for(arrays, **options), arrays, containers.dask_collections_in(args)) as context:

        def computed(arrays: Sequence[object]) -> tuple[object, ...]:
            with _started(context, arrays, options) as own:
                return run(own, arrays, None if own.is_step else Misfits())

        results = containers.replace_all_arrays(computed, args)
        return containers.compute_others(replace(context_for([], **options), shared=context.shared), results)


def persist(*args: object, **settings: Any) -> tuple[Any, ...]:
    """Compute arrays now and keep them in memory; return them as arrays with the same chunks.

    With an `engine` they stay on its workers, and arrays that derive from them are computed there.

    >>> (x,) = da.persist(da.ones(4, chunks=2) + 1)
    >>> x
    coterie.array<shape=(4,), dtype=float64, chunksize=(2,)>
    """
    settings.pop("traverse", None)

    def kept(arrays: list[Array]) -> list[Array]:
        with request(arrays, **settings) as context:
            # Do not persist on a local pool. It has no memory of its own, and may be closed before the arrays are used.
            if (cluster := context.cluster) is not None:
                return _persist_remotely(context, arrays, cluster)
            return _in_memory(context, arrays)

    return containers.replace_all_arrays(kept, containers.admit_dask_arrays(args))


# ── Contexts ─────────────────────────────────────────────────────────────────────────────────────────────────────────


@contextmanager
def request(arrays: Sequence[object], **settings: Any) -> Iterator[ComputeContext]:
    """Provide the context for computing arrays with these settings of `compute`, and show its progress."""
    with (
        _sharing(context_for(arrays, **settings), arrays) as context,
        _started(context, arrays, settings) as started,
    ):
        yield started


def _sharing(
    context: ComputeContext, arrays: Sequence[object], others: Sequence[object] = ()
) -> contextlib.AbstractContextManager[ComputeContext]:
    """Provide a context in which the work that arrays share with Dask's tasks runs once."""
    room = min(spilling.ROOM, context.room / 8)
    if context.shared is None and (shared := foreign.shared_work(arrays, others, room)) is not None:
        return _clearing(replace(context, shared=shared), shared)
    return contextlib.nullcontext(context)


@contextmanager
def _clearing(context: ComputeContext, shared: adapters.SharedWork) -> Iterator[ComputeContext]:
    try:
        yield context
    finally:
        shared.clear()


@contextmanager
def with_pool(context: ComputeContext) -> Iterator[ComputeContext]:
    """Provide a context whose engine is a new pool, if the request has asked for processes."""
    if not context.needs_pool:
        yield context
        return
    from coterie._pool.pool import BagPool  # multiprocessing loads slowly

    settings: Any = context.task_options.get("settings")
    with BagPool(context.threads, name="array", settings=settings or selected_settings.get()) as pool:
        yield replace(context, engine=choice.opened(pool), needs_pool=False)


@contextmanager
def _started(
    context: ComputeContext, arrays: Sequence[object], settings: _Settings
) -> Iterator[ComputeContext]:
    """Provide the context with its pool and its progress bar."""
    refuse_in_trace()
    if context.needs_pool and arrays:
        with with_pool(context) as pooled:
            yield pooled
        return
    if context.engine is not None and (settings.get("threads") or settings.get("num_workers")):
        warn_caller("threads= and num_workers= apply only to this machine; an engine uses all its workers")
    if context.engine is not None or context.is_step or not arrays:
        yield context
        return
    if context.remote_threads and not context.is_pinned:  # no setting has asked for this machine
        choice.warn_of_unused_client(lambda: any(map(foreign.uses_client, arrays_in(list(arrays)))))
    progress = settings.get("progress")
    with contextlib.nullcontext(progress) if progress else adapters.progress_bars() as setting:
        if (bar := bars.bar(setting or False, 100, "array")) is None:
            yield context
            return
        with contextlib.closing(bar):
            yield replace(context, progress=Progress(bar))
            bar.to(100)


def context_for(arrays: Sequence[object], **settings: Any) -> ComputeContext:
    """Return the context for computing arrays with these settings of `compute`.

    Without settings, a call in the course of a request, as by ``np.asarray(x)``, is a step of that request.
    """
    is_given = (
        value is not None and value is not False for name, value in settings.items() if name != "retries"
    )
    if (context := active_context()) is None or any(is_given) or settings.get("retries"):
        return _new_context(arrays, **settings)
    return _following(context.for_step(), arrays)


def _new_context(
    arrays: Sequence[object],
    *,
    scheduler: object = None,
    num_workers: int | None = None,
    threads: int | None = None,
    memory_limit: float | str | None = None,
    progress: bool | Watcher = False,
    engine: object = None,
    retries: int = 0,
    resources: Mapping[str, float] | None = None,
    settings: Iterable[str] | bool | None = None,
    **dask: object,
) -> ComputeContext:
    if unknown := dask.keys() - _SCHEDULING:
        raise TypeError(f"compute() got an unexpected keyword argument {min(unknown)!r}")
    local = local_context(scheduler, threads, num_workers)
    # A computation inside a user's function uses a cluster only if its own arguments name one.
    if this_thread.deep and scheduler is None:
        scheduler = "sync"
    chosen = choice.choose(engine, scheduler, lambda: _default_engine_of(arrays))
    opened = None if chosen is None else choice.opened(chosen)
    options = {"retries": retries, "resources": resources, "settings": settings}
    choice.refuse_settings_for_pool(opened, settings)
    with choice.scheduling(opened, options):
        pass  # this validates them
    if opened is not None and memory_limit is not None:
        raise ConfigError("memory_limit applies only to this machine; it cannot be combined with engine=")
    if scheduler in choice.PROCESSES and memory_limit is not None:
        raise ConfigError(f"memory_limit applies only to threads; leave out scheduler={scheduler!r}")
    return replace(
        local,
        engine=opened,
        needs_pool=local.needs_pool and opened is None and memory_limit is None,
        is_pinned=memory_limit is not None or scheduler in choice.LOCAL,
        limit=None if memory_limit is None else parse_bytes(memory_limit),
        cluster_progress=progress,
        task_options=options,
    )


def _following(context: ComputeContext, arrays: Sequence[object]) -> ComputeContext:
    """Return the context for a step. If the request has left the engine open, it is that of the step's inputs."""
    if context.engine is not None or context.is_pinned or (engine := _default_engine_of(arrays)) is None:
        return context
    return replace(context, engine=choice.opened(engine))


def engine_for(arrays: Sequence[object], engine: object = None) -> Engine | None:
    """Return the engine on which arrays are computed with this setting; None stands for this process."""
    return context_for(arrays, engine=engine).engine


def cluster_for(arrays: Sequence[object], settings: _Settings) -> Engine | None:
    """Return the cluster on which arrays are computed with these settings; None for this process or a local pool."""
    return context_for(arrays, engine=settings.get("engine"), scheduler=settings.get("scheduler")).cluster


def default_engines_of(arrays: Iterable[object]) -> list[default_engines.DefaultEngine]:
    """Return the `DefaultEngine` objects in the expressions of these arrays. Each of them names an engine."""
    if not default_engines.alive:  # most programs have no cluster, and need not search their expressions
        return []
    # `AwaitsBlocks` chooses its own engine, after its inputs are resolved.
    inputs = [resolved_inputs(array, (AwaitsBlocks,)) for array in arrays if isinstance(array, Array)]
    nodes = map(node, itertools.chain.from_iterable(inputs))
    return [
        one.default_engine for one in functions_in(operations_of(*nodes)) if one.default_engine is not None
    ]


def _default_engine_of(arrays: Sequence[object]) -> object:
    return next((default.engine for default in default_engines_of(arrays)), None)


@contextmanager
def _activated(context: ComputeContext) -> Iterator[None]:
    """Make a context the active one of this thread."""
    with (
        inside(context=context, deep=False, is_computing=False),
        choice.scheduling(context.engine, context.task_options),
    ):
        yield


# ── Runs ─────────────────────────────────────────────────────────────────────────────────────────────────────────────


def run(context: ComputeContext, args: Sequence[object], misfits: Misfits | None = None) -> tuple[Any, ...]:
    """Replace the arrays among the arguments by their elements. Pass `misfits` if nothing relies on their shapes."""
    # Compute elements and masks together, because a mask is usually derived from the elements.
    arrays = _without_masks([one for one in args if isinstance(one, Array)])
    with _activated(context):
        # Resolve the arrays first, because the engine has to know all shapes before it plans the computation.
        resolver = _resolver_for(context, arrays)
        resolved = arrays if resolver is None else resolver.results(arrays)
        blocks = iter(_run_expressions(context, [one for one in resolved if isinstance(one, Array)], misfits))
    elements = (next(blocks) if isinstance(x, Array) else x for x in resolved)
    # Return a 0-dimensional result as a scalar, as NumPy's reductions do.
    values = (one if one.ndim else one[()] for one in elements)

    def result(arg: object) -> object:
        if (masked := parts_of(arg)) is not None:
            return masked.joined(next(values), next(values))
        return next(values) if isinstance(arg, Array) else arg

    return tuple(map(result, args))


def _run_expressions(context: ComputeContext, arrays: list[Array], misfits: Misfits | None) -> list[NDArray]:
    """Compute resolved arrays in one run."""
    if len(arrays) == 1 and context.engine is None and (standalone := state_of(arrays[0]).standalone):
        expression, is_brief = standalone
        arrays = [from_node(expression, arrays[0].chunks, arrays[0].dtype)]
        context = replace(context, threads=0) if is_brief else context
    nodes = prepare(arrays, context.engine, context.limit)
    dtypes = [one.dtype for one in arrays]
    functions = {} if misfits is None else results_of_functions(nodes)
    misfits = misfits or Misfits()
    if context.engine is not None:
        blocks = _run_there(context, context.engine, nodes, functions, misfits)
    else:
        blocks = _run_here(context, misfits.catching(nodes, functions) if functions else nodes)
    return [misfits.joined(at, elements) for at, elements in enumerate(map(calls.as_numpy, blocks, dtypes))]


def _run_there(
    context: ComputeContext,
    engine: Engine,
    nodes: list[ArrayNode],
    functions: dict[int, Result],
    misfits: Misfits,
) -> Sequence[ArrayBlock | NDArray]:
    from coterie.array._distributed import running as cluster  # only clusters need it

    try:
        return cluster.compute(nodes, engine, context.cluster_progress)
    except ShapeError:
        if not functions:
            raise
    # The planned tasks rely on the declared shapes, so fetch the functions' blocks one by one.
    operations, results = flattened(nodes)
    # Their inputs and the other results may come from one function, so compute them together first.
    slots = [slot for at, slot in enumerate(results) if at not in functions]
    slots += [slot for result in functions.values() for slot in inputs_of(result.call)]
    sources = cluster.persist(with_replaced(operations, slots, {}), engine, context.cluster_progress)
    kept = dict(zip(slots, sources, strict=True))

    def fetch(at: int) -> ArrayBlock | NDArray:
        if (result := functions.get(at)) is None:
            return cluster.compute([kept[results[at]]], engine)[0]
        call: Any = result.call
        function = result.function
        inputs = [(kept[slot], spans) for slot, spans in call.inputs]
        counts = [len(cuts) - 1 for cuts in call.cuts]
        blocks = cluster.each_block(function.call, call.name, inputs, function.dtypes, counts, engine)
        return misfits.collect(at, result, blocks, nodes[at].kind)

    return list(map(fetch, range(len(nodes))))


def prepare(arrays: list[Array], engine: Engine | None, limit: int | None = None) -> list[ArrayNode]:
    """Return the expressions of resolved arrays, with their inputs arranged for one run."""
    nodes = narrow_reads(with_window_blocks(list(map(node, arrays)), limit, is_local=engine is None))
    if (context := active_context()) is not None and context.shared is not None:
        nodes = context.shared.in_nodes(nodes)
    for adapter in foreign.adapters_for(nodes):
        nodes = adapter.prepare(nodes, engine)
    return floating.checked(nodes)


def _run_here(context: ComputeContext, nodes: list[ArrayNode]) -> Sequence[ArrayBlock]:
    if not nodes:
        return []
    report = None if context.progress is None else context.progress.begin_run(not context.is_step)
    # The functions that the engine calls work for this request, on whichever thread they run.
    inner = context if context.progress is None else replace(context, progress=None)
    join = functools.partial(setattr, this_thread, "context", inner)
    with inside(context=inner):
        return array_compute(
            nodes,
            context.threads,
            context.limit,
            report,
            context.is_step,
            context.remote_threads,
            context.may_exceed_limit,
            join,
        )


def _resolver_for(context: ComputeContext, arrays: Sequence[Array]) -> Resolver | None:
    """Return a resolver that expects these arrays, and has computed those nested in them. None if they need none."""
    nested = [one for one in nested_in(arrays) if one not in context.nested]
    if not nested and not is_unresolved(list(arrays)):
        return None
    resolver = _resolver(context)
    resolver.expect([*(one.array for one in nested), *arrays])
    for one in nested:
        # The run that keeps shared blocks may have needed the array already.
        if one not in context.nested:
            context.nested[one] = resolver.compute(resolver.resolved(one.array))
    return resolver


def _resolver(context: ComputeContext) -> Resolver:
    context = context.for_step()

    def compute_inputs(arrays: list[Array]) -> tuple[object, ...]:
        own = _following(context, arrays)
        reason = "NumPy needs whole arrays for an operation with objects or with a result of unknown length"
        _warn_of_pull(own, arrays, reason)
        return run(own, arrays)

    def keep_remotely(array: Array) -> Array | None:
        own = _following(context, [array])
        return None if own.cluster is None else _persist_remotely(own, [array], own.cluster)[0]

    share = functools.partial(sharing.replacements, keep=functools.partial(keep, context))
    return Resolver(context, compute_inputs, from_numpy, keep_remotely, share)


def resolve(unresolved: Unresolved) -> Any:
    """Return an unresolved array, or several, with all lengths known. This computes the inputs that determine them."""
    with request(arrays_in(unresolved.inputs)) as context, _activated(context):
        return _resolver(context).resolve(unresolved)


def resolve_all(context: ComputeContext, arrays: Sequence[Array]) -> list[Array]:
    """Return arrays with all lengths known. What they share with each other has been computed only once."""
    with _activated(context):
        resolver = _resolver_for(context, arrays)
        return list(arrays if resolver is None else map(resolver.resolved, arrays))


def count(array: Array) -> None:
    """Determine the lengths of an array that are not known yet, and store them in the array."""
    if is_unresolved(array):
        with request([array]) as context:
            (resolved,) = resolve_all(context, [array])
        assign(array, resolved)
        array.chunks = resolved.chunks


def _without_masks(arrays: list[Array]) -> list[Array]:
    """Replace each masked array by its elements and its mask."""
    parts: list[Array] = []
    for one in arrays:
        parts += [one] if (masked := parts_of(one)) is None else [masked.data, masked.mask]
    return parts


# ── Keeping results ──────────────────────────────────────────────────────────────────────────────────────────────────


def keep(context: ComputeContext, arrays: list[Array]) -> list[Array]:
    """Compute resolved arrays now, and return arrays that read the results from a cluster, memory or a temporary file."""
    context = _following(context.for_step(), arrays)
    if context.cluster is not None:
        return _persist_remotely(context, arrays, context.cluster)
    # A local pool gets its inputs from this process's memory.
    room = min(spilling.ROOM, context.room / 8) if context.engine is None else math.inf
    return spilling.keep(arrays, room, functools.partial(run, context))


def compute_before(first: object, later: object) -> tuple[Any, Any]:
    """Compute the arrays in `first`. Return them, and `later` with arrays that see the same blocks of users' functions."""
    early = arrays_in(first)
    if not early:
        return first, later
    arrays = [*early, *arrays_in(later)]
    with request(arrays) as context:
        if any(map(sharing.may_vary, early)):
            arrays = resolve_all(context, arrays)
            runs = arrays[: len(early)], arrays[len(early) :]
            kept = {id(old): new for old, new in sharing.replacements(runs, functools.partial(keep, context))}
            arrays = [kept.get(id(array), array) for array in arrays]
        results = iter([*run(context, arrays[: len(early)]), *arrays[len(early) :]])
    return map_arrays(lambda _: next(results), (first, later))


def load(arrays: list[Array], reason: str, **settings: Any) -> list[Array]:
    """Compute arrays into this process's memory or temporary files. `reason` is shown if a cluster sends much data."""
    with request(arrays, **settings) as context:
        _warn_of_pull(context, arrays, reason)
        return _in_memory(context.for_step(), arrays)


def _in_memory(context: ComputeContext, arrays: list[Array]) -> list[Array]:
    misfits = Misfits()
    return [
        from_numpy(np.asanyarray(elements), misfits.chunks_of(elements, array.chunks))
        for array, elements in zip(
            arrays, run(context, arrays, None if context.is_step else misfits), strict=True
        )
    ]


def _persist_remotely(context: ComputeContext, arrays: list[Array], engine: Engine) -> list[Array]:
    from coterie.array._distributed import running as cluster  # only clusters need it

    unmasked = _without_masks(arrays)
    with _activated(context):
        resolver = _resolver_for(context, unmasked)
        resolved = unmasked if resolver is None else resolver.results(unmasked)
        plain = [one if isinstance(one, Array) else from_numpy(one, -1) for one in resolved]
        expressions = prepare([one for one in plain if not is_unresolved(one)], engine)
        nodes = iter(cluster.persist(expressions, engine, context.cluster_progress))
    parts = (one if is_unresolved(one) else from_node(next(nodes), one.chunks, one.dtype) for one in plain)

    def rebuilt(array: Array) -> Array:
        kept = next(parts)
        if (masked := parts_of(array)) is not None:
            return promise(Masked(kept, next(parts), masked.fill_value), kept.chunks, array.dtype)
        return kept if math.isnan(array.size) or is_unresolved(kept) else with_chunks(kept, array.chunks)

    return list(map(rebuilt, arrays))


def warn_of_pull(arrays: Sequence[Array], reason: str) -> None:
    """Warn if large arrays are about to come from a cluster to this process."""
    _warn_of_pull(context_for(arrays), arrays, reason)


def _warn_of_pull(context: ComputeContext, arrays: Sequence[Array], reason: str) -> None:
    if context.cluster is not None:
        from coterie.array._distributed import running as cluster  # only clusters need it

        cluster.warn_of_pull(sum(array.nbytes for array in arrays), reason, context.cluster)
