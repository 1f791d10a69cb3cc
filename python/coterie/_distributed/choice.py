"""The rule for where arrays, bags and estimators are computed."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from coterie._base.contexts import contextmanager
from coterie._base.system import at_fork
from coterie._base.warning import warn_caller
from coterie._distributed.scope import (
    chosen,
    default_client,
    is_client,
    is_dask_worker,
    selected_settings,
    task_options,
)
from coterie.exceptions import ConfigError

if TYPE_CHECKING:
    from coterie._distributed.graph import Engine

#: Dask's names for its local schedulers. The schedulers in `ALONE` use only the calling thread.
ALONE = ("sync", "synchronous", "single-threaded")
PROCESSES = ("processes", "multiprocessing")
LOCAL = (*ALONE, "threads", "threading", *PROCESSES)

_T = TypeVar("_T")
_mentioned_clients: weakref.WeakSet[object] = weakref.WeakSet()


class Chosen(NamedTuple):
    """The setting of a `use_engine` block."""

    engine: Engine | None
    #: The argument that was passed to `use_engine`. If the engine is closed, this is used to reopen it.
    name: object
    #: The process that has entered the block.
    process: int


def choose(engine: object, scheduler: object, engine_of_inputs: Callable[[], object]) -> Any:
    """Return a computation's engine, in any form that `opened` accepts. None means this machine.

    Explicit `engine` and `scheduler` arguments take precedence. Without them, the result is the cluster that
    `engine_of_inputs` finds, or else the engine of the enclosing `use_engine` block.
    """
    if scheduler == "distributed" and engine is None:
        scheduler = default_client() or scheduler
    # `scheduler` may be a client, or the client's `get` method.
    if is_client(client := getattr(scheduler, "__self__", scheduler)):
        if engine is not None:
            raise ConfigError("scheduler= and engine= both say where to compute; give only one")
        return client
    return engine if engine is not None or scheduler in LOCAL else engine_of_inputs() or default_engine()


def warn_of_unused_client(is_used: Callable[[], bool] = lambda: False) -> None:
    """Tell the program, once for each client, that a computation in this process leaves Dask's default client unused."""
    client = default_client()
    if client is None or client in _mentioned_clients or chosen.get() is not None or is_dask_worker():
        return
    import dask.config

    if dask.config.get("scheduler", None) in LOCAL or is_used():
        return
    _mentioned_clients.add(client)
    warn_caller(
        "a distributed.Client is active, but this is computed on this machine. To use its cluster, pass engine=client, "
        'or enter `with coterie.use_engine(client):`. To stay here without this warning, pass scheduler="threads"'
    )


def _forget_client() -> None:
    if (client := default_client()) is not None:
        _mentioned_clients.add(client)


# A forked child cannot use its parent's client.
at_fork(after_in_child=_forget_client)


def opened(engine: object, processes: int | None = None) -> Engine:
    """Call `engines.open_engine`, importing its module only on first use because it loads slowly."""
    from coterie._distributed.engines import open_engine

    return open_engine(engine, processes)


@contextmanager
def use_engine(engine: object, *, settings: Iterable[str] | bool | None = None) -> Iterator[None]:
    """Compute all arrays, bags and estimators inside a ``with`` block on a Dask or Ray cluster.

    The setting applies to the thread or asyncio task that enters the block. It includes the arrays inside
    xarray objects, and :func:`coterie.mapreduce`. It does not apply to pools.

    Parameters
    ----------
    engine : str, distributed.Client, Pool or None
        The cluster, in any form that ``engine=`` accepts. None means this machine. An explicit ``engine=``
        inside the block takes precedence.
    settings : list of str, optional
        The modules or globals whose current values the workers get, such as ``["shop.config.RATE"]``. By
        default they get none, and a computation is refused if the program has changed a setting, or if any global
        differs in a module whose source is sent.

    Notes
    -----
    A connection to an address stays open for the next computation, but one that a pool opened closes with the pool. A
    process can be connected to only one Ray cluster, and a forked process cannot use Ray if its parent is connected.

    If `engine` is a pool on a cluster, only its cluster is used. So the pool must not have `initializer`, `seed`,
    `resources` or `settings`.

    When a computation or a pool needs it, Coterie installs a plugin on Dask's scheduler. It counts unfinished
    tasks, shows the demand of pools to an adaptive cluster, and reports tasks that can never run. To remove it,
    call ``client.unregister_scheduler_plugin("coterie-handlers-3")`` while no Coterie program is connected. The
    scheduler needs Coterie itself only for a pool's `retries`, and when you pass arrays or bags to Dask's client.

    When the source or a named value changes, a worker finishes its running tasks, and imports your modules anew. A
    module that it had imported for itself, as a preload script does, stays, and so do its caches.

    On Ray, tasks can take and return an ``ObjectRef``, or read it from a named global. Ray then keeps its object
    until your program ends.

    If you pass a persisted array to ``client.submit`` or ``publish_dataset``, it arrives as a Dask array. These two
    refuse a persisted bag.

    When Dask's client computes, Coterie does not send your modules to the workers, and ``skip_errors`` warns for
    each partition. The following work needs ``engine=client``. Without it, you get a warning, or an error if the
    input is persisted:

    - Masks, Python objects, unknown lengths, functions that cannot be pickled, and targets other than Zarr.
      Otherwise your own process computes them.
    - Bags with a shuffle. Otherwise a single worker computes them.

    Examples
    --------
    >>> import coterie, coterie.array as da
    >>> with coterie.use_engine(None):  # or "dask://host:8786"
    ...     int(da.arange(5).sum().compute())
    10
    """
    block = Chosen(None if engine is None else opened(engine), engine, os.getpid())
    refuse_settings_for_pool(block.engine, settings)
    with _setting(chosen, block), _selecting(True if settings is None else settings):
        yield


def default_engine() -> Engine | None:
    """Return the engine of the `use_engine` block in which this code runs."""
    block = chosen.get()
    # A forked worker inherits the context variable, but does not count as being inside the `use_engine` block.
    if not isinstance(block, Chosen) or block.process != os.getpid():
        return None
    return block.engine if block.engine is None or block.engine.is_open else opened(block.name)


def refuse_settings_for_pool(engine: Engine | None, settings: object) -> None:
    """Raise if `settings` is given for the workers of a pool on this machine."""
    if settings is not None and engine is not None and engine.is_local:
        raise ConfigError("a pool has its own settings: pass settings= to the pool instead")


def scheduling(engine: object, settings: Mapping[str, object]) -> contextlib.AbstractContextManager[None]:
    """Validate `retries`, `resources` and `settings`, and apply them to the tasks that the block starts."""
    options = {name: settings[name] for name in ("retries", "resources") if settings.get(name)}
    selected = settings.get("settings")
    return (
        _scheduling(engine, options, selected)
        if options or selected is not None
        else contextlib.nullcontext()
    )


@contextmanager
def _scheduling(engine: object, options: Mapping[str, object], selected: object) -> Iterator[None]:
    if options and getattr(engine, "is_local", True):
        raise ConfigError(f"{min(options)}= applies only to a cluster: pass its address as engine=")
    if type(retries := options.get("retries", 0)) is not int or retries < 0:
        raise ConfigError(f"retries must be a whole number, at least 0, not {retries!r}")
    if not isinstance(resources := options.get("resources", {}), Mapping):
        raise ConfigError(f"resources must be a dict such as {{'GPU': 1}}, not {resources!r}")
    with _setting(task_options, {**task_options.get(), **options}), _selecting(selected):
        yield


def _selecting(settings: Any) -> contextlib.AbstractContextManager[None]:
    if settings is None:
        return contextlib.nullcontext()
    from coterie._pool.options import parse_settings  # it loads multiprocessing

    return _setting(selected_settings, parse_settings(settings))


@contextmanager
def _setting(variable: ContextVar[_T], value: _T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
