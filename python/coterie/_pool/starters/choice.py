"""Chooses how worker processes start."""

from __future__ import annotations

import multiprocessing
import pickle
import sys
from multiprocessing import context as contexts
from typing import Any

from coterie._base import kernels
from coterie._base.borrowed import stdlib
from coterie._base.system import refuse_on_windows, threads
from coterie._base.system.workers import CAN_FORK, IS_FORK_SAFE
from coterie._pool import forks
from coterie._pool.options import PoolOptions
from coterie._pool.relay import Relay
from coterie._pool.starters import CHECKED_FORK, FRESH, Starter
from coterie._pool.starters.templates import ForkedTemplate, ReserveTemplate
from coterie._pool.template import TemplateInput
from coterie._pool.worker import WorkerSetup

_start_method = stdlib.StartMethod()


def chosen_method(context: contexts.BaseContext | None) -> str | None:
    """Return the start method that the user has chosen; None if the pool may choose."""
    if context is not None:
        return context.get_start_method()
    # In marimo's kernel, the start method is not the user's choice: it is inherited from how the kernel itself was
    # started.
    return None if kernels.is_marimo() else _start_method.chosen()


def choose_starter(
    options: PoolOptions,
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
    if chosen in ("fork", "forkserver"):
        refuse_on_windows(f"the start method {chosen!r}", "use 'spawn', which is the default there")
    kind = "Process" if options.is_executor else "PoolWorker"
    if chosen in ("spawn", "forkserver") or not CAN_FORK:
        return _start_by_context(options, setup, relay, chosen, kind)
    context: Any = options.context or multiprocessing.get_context("fork")
    name = options.name or context.Process.__name__.replace("Process", kind)
    plan = TemplateInput(setup, context.Process, f"{name}-{{}}")
    setup.is_fork_chosen = chosen == "fork" and _has_chosen_fork(options)
    if is_reserve:
        return ReserveTemplate(plan)
    # A frozen program has no interpreter executable that could be started for a template.
    if chosen == "fork" or getattr(sys, "frozen", False):
        threads.pause_openmp()
        return ForkedTemplate(plan)
    if chosen == FRESH:
        return _fresh_template(plan, options, "the pool could not fork its first workers")
    try:
        return _checked_template(plan)
    except forks.UnsafeForkError as obstacle:
        if way is not None:
            raise
        return _fresh_template(plan, options, f"this process has {obstacle}")


def _start_by_context(options: PoolOptions, setup: WorkerSetup, relay: Relay, way: str, kind: str) -> Starter:
    """Return a starter of workers that multiprocessing spawns, or takes from its fork server."""
    from coterie._pool.starters.interpreters import ByContext  # a pool that forks does not need it
    from coterie._serialization.imported import ImportedNamespace  # nor this

    spawning = options.context or multiprocessing.get_context("spawn" if way == FRESH else way)
    starter: Starter = ByContext(spawning, setup, kind, relay, options.interpreter)
    has_script = isinstance(starter.main, ImportedNamespace) and not options.conventions.copies_script
    # A notebook's workers follow the program's changes, however they start.
    is_notebook = kernels.cell() is not None and options.conventions.inherits_state
    if options.settings is not True or (_replaces_workers(options) and chosen_method(options.context) != way):
        setup.settings = _dump_settings(options, has_script=has_script)
    elif is_notebook:
        setup.settings = _dump_settings(options, "they are not forked", has_script=has_script)
    if options.conventions.copies_script:
        from coterie._serialization.copied import CopiedNamespace  # cloudpickle loads slowly

        starter.main = CopiedNamespace(starter.main, is_compared=options.settings is True)
    return starter


def _dump_settings(options: PoolOptions, reason: str = "", *, has_script: bool) -> bytes | None:
    """Return `WorkerSetup.settings` for workers that import the program's modules. See `Policy` for `reason`."""
    if options.interpreter is not None or options.settings is False:  # joblib sends its own with each call
        return None
    from coterie._serialization.settings.comparison import (
        GuardedMain,
        Policy,
        record_program,
    )  # slow to import

    main = GuardedMain() if has_script else None
    return pickle.dumps(record_program(options.settings, main, Policy(options.conventions.call, reason)))


def _first_way(options: PoolOptions) -> str:
    if options.interpreter is not None:
        return FRESH
    if _replaces_workers(options) and options.context is None:
        return "spawn"
    return chosen_method(options.context) or (CHECKED_FORK if IS_FORK_SAFE else "spawn")


def _replaces_workers(options: PoolOptions) -> bool:
    """Return whether the pool stands in for a `ProcessPoolExecutor` that replaces its workers, and so spawns them."""
    return options.is_executor and options.maxtasksperchild is not None


def _has_chosen_fork(options: PoolOptions) -> bool:
    """Return whether the program itself has asked for the start method "fork"."""
    is_implied = options.context is None and forks.is_method_implied
    return chosen_method(options.context) == "fork" and not is_implied


def _checked_template(plan: TemplateInput) -> Starter:
    """Fork a template, or raise `forks.UnsafeForkError`."""
    while (obstacle := forks.obstacle()) is None:
        try:
            return ForkedTemplate(plan, is_checked=True)
        except forks.ImportStartedError:
            continue  # try again when that import has finished
        except forks.StuckError:
            obstacle = "another thread that held a lock without which workers cannot start"
            break
    raise forks.UnsafeForkError(obstacle)


def _fresh_template(plan: TemplateInput, options: PoolOptions, reason: str) -> Starter:
    """Start a template in a new interpreter, unless the initializer's arguments can only be inherited."""
    from coterie._pool.starters.interpreters import FreshTemplate, Interpreter  # seldom needed

    plan.setup.settings = _dump_settings(options, reason, has_script=False)
    try:
        return FreshTemplate(plan, options.interpreter or Interpreter())
    except (RuntimeError, TypeError, AttributeError, pickle.PicklingError) as error:
        if isinstance(error, RuntimeError) and "fork context" not in str(error):
            raise
    plan.setup.settings = None
    # Fork anyway, as multiprocessing's own pool does. Objects that cannot be pickled, such as tqdm's lock, can
    # reach only workers that are forked from this process.
    return ForkedTemplate(plan)
