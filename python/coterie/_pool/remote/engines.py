"""Choosing the engine that runs a graph of tasks."""

from __future__ import annotations

import contextlib
import os
import warnings
import weakref
from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

from coterie._base.address import Address, wrong_address
from coterie._pool.progress import Watcher
from coterie._pool.remote import clusters
from coterie._pool.remote.graph import Engine, Handle, Output, Source, Task, call, calls, chosen
from coterie._pool.remote.on_pool import PoolEngine
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._pool.pool import Pool

# The kind of cluster, and its usual port, for each scheme of addresses.
_SCHEMES = {"dask": ("dask", 8786), "tcp": ("dask", 8786), "tls": ("dask", 8786), "ray": ("ray", 10001)}
# The engines of pools on this machine, by the addresses of the pools, which they keep alive.
_of_pools: weakref.WeakValueDictionary[int, Engine] = weakref.WeakValueDictionary()


@contextlib.contextmanager
def use_engine(engine: Any) -> Iterator[None]:
    """Compute all arrays, bags and estimators inside a ``with`` block on a Dask or Ray cluster.

    The setting applies to the thread or asyncio task that enters the block. It includes the arrays inside
    xarray objects, and :func:`coterie.mapreduce`. It does not apply to pools.

    Parameters
    ----------
    engine : str, distributed.Client, Pool or None
        The cluster, in any form that ``engine=`` accepts. None means this machine. An explicit ``engine=``
        inside the block takes precedence.

    Notes
    -----
    These notes apply to every ``engine=`` argument.

    **Connections.** A connection to an address stays open for the next computation. A connection that a pool
    opened closes with the pool. An asynchronous `distributed.Client` is rejected. Data that was persisted
    under one name of a Dask cluster can be used under any other name. A forked process opens its own
    connection to Dask, but cannot use Ray if its parent is connected. A process can be connected to only one
    Ray cluster at a time.

    If `engine` is a pool on a cluster, arrays, estimators and this function use only the pool's cluster. A
    `RuntimeWarning` says so if the pool has `initializer`, `seed` or `resources`. A bag that is given such a
    pool runs as calls of the pool. Its shuffles and `persist` then pass through the client, after a warning.

    **Local clusters.** A cluster that Coterie started stops at exit, or when no pool, `use_engine` block or
    persisted data refers to it. A Ray cluster that Coterie starts has no dashboard, state API or TPU
    resources, and sends no usage reports. If the installed Ray cannot be confined to loopback, `ConfigError`
    is raised and nothing starts. To get these features, call ``ray.init()`` first. Ray then contacts the
    metadata services of several clouds to find out where it runs.

    **Workers.** A worker with the wrong version of Coterie or Python causes a `ConfigError` even if it joins
    later. The worker stays alive. Numeric libraries use one thread per task, unless the worker sets a
    variable such as ``OMP_NUM_THREADS``. Tasks appear on the cluster's dashboard under the names of your
    operations, and ``progress=True`` counts them.

    **Your modules.** With ``python -m``, modules are sent from the working directory. A worker that can
    import one of your modules uses its own copy. If you edit a function after importing it, the next use of a
    cluster raises a `ConfigError` that asks you to reload the module.

    A global that is not sent keeps the value that the import gives it. A plain global is not sent either if a
    function assigns it together with such an object, as with an ``is_loaded`` flag and a model. A value that
    a pool's initializer assigns takes precedence over the client's value.

    **Arrays.** A `distributed.Client` is also accepted as ``scheduler=``. Each task computes a piece of up to
    about 100 MB, which consists of whole stored chunks and whole blocks of your functions. A started task
    finishes all its blocks, even after Ctrl-C. An expression is computed on the client if it calls none of
    your functions and its arrays have fewer than 262,144 elements.

    - Reductions, products, histograms, and QR and SVD of tall matrices use one task per piece. A tree of
      tasks merges the results.
    - `map_blocks` and `map_overlap` call the function once per block, and again only if the worker dies.
    - Transposes, operations along an axis, and `rechunk` before a function or a store move data between
      workers.
    - Cumulative sums, exact quantiles and ``x[mask]`` run on the workers. On arrays of unknown length, only
      row selection, `nonzero`, and `unique` without indices run there.
    - In a product of two large matrices, each task needs one whole matrix. A `RuntimeWarning` appears if a
      task needs a whole array of more than 2 GiB.
    - A worker that cannot find a file raises `FileNotFoundError`. A function or source that cannot be pickled
      is named in a `ConfigError`.
    - `from_npy_stack` is read through the client. A chunked array is fetched whenever it is pickled, for
      example as an item of `Pool.map`.

    The workers write to Zarr directories and object stores. For any other target, the workers hold the array
    while the client fetches and writes it piece by piece. This includes `to_npy_stack`, Zarr in memory or in
    a zip file, and your own objects. The client also writes an array that replaces its own source, because a
    retried task would read its own output. Finally, it performs multiple or lazy writes whose regions cut
    through stored chunks.

    **Bags.** Samples, errors, and the warnings of `skip_errors` and `read_csv` are the same as on one
    machine. The client lists the files, and reads their first bytes if `blocksize` is set. Iteration fetches
    one partition at a time.

    - A shuffle moves data in bundles: one per thread of the cluster or one per 32 MiB, whichever gives more.
      The client receives only their sizes.
    - Reductions, `frequencies`, `distinct`, `foldby` and `reduce_by_key` run as a tree of tasks, and one
      worker holds the result. With `npartitions`, they shuffle instead.
    - `accumulate` runs as a chain with one task per partition.
    - A task holds its input and output as pickles. In a shuffle, that is about one partition for up to 128
      partitions, four for up to 256, and √n for n > 256.
    - Computing a persisted bag with another engine or with ``scheduler="sync"`` raises `ConfigError`.
    - ``repartition(partition_size=…)`` persists the bag on the client, unless it is called inside this block
      or the bag is already on a cluster.
    - Workers write temporary output files, and the client renames them. A task that is still running when
      another task fails can leave a hidden temporary file, which the next run removes.

    Examples
    --------
    >>> import coterie, coterie.array as da
    >>> with coterie.use_engine(None):  # or "dask://host:8786"
    ...     int(da.arange(5).sum().compute())
    10
    """
    token = chosen.set((None if engine is None else open_engine(engine), engine, os.getpid()))
    try:
        yield
    finally:
        chosen.reset(token)


def default_engine() -> Engine | None:
    """Return the engine of the `use_engine` block in which this code runs."""
    engine, name, process = chosen.get() or (None, None, 0)
    if process != os.getpid():  # a forked worker is not inside the block
        return None
    return open_engine(name) if isinstance(engine, clusters.Cluster) and not engine.is_open else engine


def is_client(thing: object) -> bool:
    """Whether an object is a `distributed.Client`."""
    return _is_instance(thing, "distributed.client.Client")


def _is_instance(thing: object, name: str) -> bool:
    return any(f"{kind.__module__}.{kind.__name__}" == name for kind in type(thing).__mro__)


def open_engine(engine: Any, processes: int | None = None) -> Engine:
    """Return the engine for an address, a `distributed.Client` or a pool. It stays open while something refers to it.

    `processes` is the size of a cluster that has to be started.
    """
    if isinstance(engine, Engine):
        return engine
    if _is_instance(engine, "coterie.Pool"):
        pool: Pool = engine
        runtime = pool._check_running()
        if runtime.cluster is not None:
            if names := runtime.cluster.own_settings:
                warnings.warn(
                    f"only a pool's own calls get its {' and '.join(names)}; this computation uses only the "
                    "pool's cluster. Do the setup inside your functions, and pass the cluster's address as engine=",
                    RuntimeWarning,
                    stacklevel=3,
                )
            return runtime.cluster.engine
        return _of_pools.setdefault(id(engine), PoolEngine(engine))
    kind = "dask"
    if not is_client(engine) and not _is_instance(engine, "distributed.deploy.cluster.Cluster"):
        kind, engine = _checked(engine)
    try:
        import_module("distributed" if kind == "dask" else "ray")
    except ImportError:
        package = "distributed" if kind == "dask" else "'ray[client]'"
        raise ConfigError(f"engine={engine!r} needs {kind.title()}: pip install {package}") from None
    with clusters.lock:
        cluster: Engine = import_module(f"coterie._pool.remote.{kind}").connect(engine, processes)
    return cluster


def _checked(engine: object) -> tuple[str, str]:
    """Return the kind of cluster that a string names, and the address with a port."""
    scheme, colon, address = engine.partition("://") if isinstance(engine, str) else ("", "", "")
    if scheme not in _SCHEMES or not (address or engine in ("dask", "ray")):
        raise ConfigError(
            f"engine is {engine!r}; it must be 'dask', 'ray', an address that begins with dask://, tcp://, tls:// or "
            "ray://, a distributed.Client, or None for this machine"
        )
    kind, port = _SCHEMES[scheme]
    if not colon:
        return kind, scheme
    form = f"{scheme}://host:port"
    parts = Address.of(str(engine), form, port)
    if parts.user or parts.path or parts.more or len(parts.hosts) > 1:
        raise wrong_address(str(engine), form, "it names one server, and nothing else")
    return kind, f"{scheme}://{parts.hosts[0]}"


class InProcess(Engine):
    """Runs tasks in this thread, pickled as for a cluster."""

    def __init__(self, size: int = 2) -> None:
        self._size = size

    @property
    def size(self) -> int:
        return self._size

    def start(self, sources: Sequence[Source]) -> list[Handle]:
        values: dict[Task, Any] = {}

        def value(source: Source) -> Any:
            if isinstance(source, Handle):
                return self.own(source)
            return values[source.task][source.position] if isinstance(source, Output) else values[source]

        for task, pickled, dependencies in calls(sources):
            values[task] = call(pickled, *map(value, dependencies))
        return [Handle(self, value(source)) for source in sources]

    def wait(self, handles: Sequence[Handle], progress: bool | Watcher = False) -> None:
        pass

    def fetch(self, handles: Sequence[Handle]) -> list[Any]:
        return [self.own(handle) for handle in handles]
