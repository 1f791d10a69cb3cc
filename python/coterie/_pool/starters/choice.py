"""Chooses how worker processes start."""

from __future__ import annotations

import multiprocessing
import pickle
import sys
from multiprocessing import context as contexts
from types import SimpleNamespace
from typing import Any

from coterie._pool import forks, notebooks
from coterie._pool.relay import Relay
from coterie._pool.starters import CHECKED_FORK, FRESH, Starter
from coterie._pool.starters.templates import ForkedTemplate, ReserveTemplate
from coterie._pool.template import Plan
from coterie._pool.worker import WorkerSetup

# Creating a lock or a queue (as tqdm does) sets `_actual_context` to the default context, just as an explicit
# `set_start_method` with the default method does. Install a new object as the default context, so that the
# two cases can be told apart from here on.
_state: Any = contexts._default_context  # noqa: SLF001 - multiprocessing has no public way to tell
_default = _state._default_context = type(_state._default_context)()  # noqa: SLF001 - the same
# `_before` is the context that was already set when this module was loaded, but only if creating a lock could
# have set it. That requires `multiprocessing.synchronize`, which defines the locks, to be loaded. If it is
# not loaded, any start method that is set was chosen by the user.
_before = _state._actual_context if "multiprocessing.synchronize" in sys.modules else None  # noqa: SLF001 - the same


def chosen_method(context: contexts.BaseContext | None) -> str | None:
    """Return the start method that the user has chosen; None if the pool may choose."""
    if context is not None:
        return context.get_start_method()
    actual = _state._actual_context  # noqa: SLF001 - `get_start_method` cannot tell a choice from the default
    # In marimo's kernel, the start method is not the user's choice: it is inherited from how the kernel itself was
    # started.
    if actual is None or actual is _default or notebooks.is_marimo():
        return None
    method: str = actual.get_start_method()
    is_default = method == multiprocessing.get_all_start_methods()[0]
    return None if is_default and actual is _before else method


def choose_starter(
    options: SimpleNamespace,
    setup: WorkerSetup,
    relay: Relay,
    way: str | None = None,
    *,
    is_reserve: bool = False,
) -> Starter:
    """Return the starter for the method that the user has chosen, or else the fastest one that is safe.

    `way` is the `Starter.way` of the pool's earlier workers, which never changes. If they were forked because that was
    safe, and it no longer is, `forks.UnsafeForkError` is raised.
    """
    chosen = way or _first_way(options)
    is_method = chosen in ("spawn", "forkserver")
    context: Any = options.context or multiprocessing.get_context(chosen if is_method else "fork")
    kind = "Process" if options.is_executor else "PoolWorker"
    if is_method:
        from coterie._pool.starters.interpreters import ByContext  # noqa: PLC0415 - a pool that forks does not need it

        return ByContext(context, setup, kind, relay)
    name = options.name or context.Process.__name__.replace("Process", kind)
    plan = Plan(setup, context.Process, f"{name}-{{}}")
    is_surprising = chosen != "fork" and _replaces_interpreters(options)
    servers = forks.open_connections(relay.descriptors()) if is_surprising else []
    if is_reserve:
        return ReserveTemplate(plan, servers)
    # A frozen program has no interpreter executable that could be started for a template.
    if chosen == "fork" or getattr(sys, "frozen", False):
        forks.warn_of_connections(servers)
        return ForkedTemplate(plan)
    if chosen == FRESH:
        return _fresh_template(plan, options, servers)
    try:
        return _checked_template(plan, servers)
    except forks.UnsafeForkError as obstacle:
        if way is not None:
            raise
        starter = _fresh_template(plan, options, servers)
        if starter.way == FRESH:
            forks.warn(str(obstacle))
        return starter


def _first_way(options: SimpleNamespace) -> str:
    if options.interpreter is not None:
        return FRESH
    # Apple's libraries do not survive a fork, so spawn the workers, as multiprocessing does on macOS.
    return chosen_method(options.context) or ("spawn" if sys.platform == "darwin" else CHECKED_FORK)


def _replaces_interpreters(options: SimpleNamespace) -> bool:
    """Return whether the pool stands in for one that does not fork, so that programs do not expect a fork."""
    # `ProcessPoolExecutor` spawns its workers if it has to replace them. joblib and dask.bag never fork.
    is_spawned = options.is_executor and options.maxtasksperchild is not None
    return sys.version_info >= (3, 14) or is_spawned or not options.is_multiprocessing


def _checked_template(plan: Plan, servers: list[str]) -> Starter:
    """Fork a template, or raise `forks.UnsafeForkError`."""
    while (obstacle := forks.obstacle()) is None:
        forks.warn_of_connections(servers)
        try:
            return ForkedTemplate(plan, is_checked=True)
        except forks.ImportStartedError:
            continue  # try again when that import has finished
        except forks.StuckError:
            obstacle = "another thread that held a lock without which workers cannot start"
            break
    raise forks.UnsafeForkError(obstacle)


def _fresh_template(plan: Plan, options: SimpleNamespace, servers: list[str]) -> Starter:
    """Start a template in a new interpreter, unless the initializer's arguments can only be inherited."""
    from coterie._pool.starters.interpreters import FreshTemplate, Interpreter  # noqa: PLC0415 - seldom needed

    try:
        return FreshTemplate(plan, options.interpreter or Interpreter())
    except (RuntimeError, TypeError, AttributeError, pickle.PicklingError) as error:
        if isinstance(error, RuntimeError) and "fork context" not in str(error):
            raise
    # Fork anyway, as multiprocessing's own pool does. Objects that cannot be pickled, such as tqdm's lock, can
    # reach only workers that are forked from this process.
    forks.warn_of_connections(servers)
    return ForkedTemplate(plan)
