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
from coterie._pool.starters import Starter
from coterie._pool.starters.templates import ForkedTemplate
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
    options: SimpleNamespace, files: list[tuple[int, ...]], relay: Relay, *, is_reserve: bool = False
) -> Starter:
    """Return the starter for the method that the user has chosen, or else the fastest one that is safe."""
    setup, name = WorkerSetup(options, files, relay), options.name
    method = chosen_method(options.context)
    if method is None and sys.platform == "darwin":
        # Apple's libraries do not survive a fork, so spawn the workers, as multiprocessing does on macOS.
        method = "spawn"
    context: Any = options.context or multiprocessing.get_context(method or "fork")
    kind = "Process" if options.is_executor else "PoolWorker"
    if method in ("spawn", "forkserver"):
        from coterie._pool.starters.interpreters import ByContext  # noqa: PLC0415 - a pool that forks does not need it

        return ByContext(context, setup, kind)
    process = context.Process
    names = f"{name}-{{}}" if name else f"{process.__name__.replace('Process', kind)}-{{}}"
    plan = Plan(setup, process, names)
    # A frozen program has no interpreter executable that could be started for a template.
    if method == "fork" or is_reserve or getattr(sys, "frozen", False):
        return ForkedTemplate(plan, starts_early=not is_reserve)
    while (obstacle := forks.obstacle()) is None:
        try:
            return ForkedTemplate(plan, is_checked=True)
        except forks.ImportStartedError:
            continue  # try again when that import has finished
        except forks.StuckError:
            obstacle = "another thread that held a lock without which workers cannot start"
            break
    from coterie._pool.starters.interpreters import FreshTemplate  # noqa: PLC0415 - seldom needed

    try:
        fresh = FreshTemplate(plan)
    except (RuntimeError, TypeError, AttributeError, pickle.PicklingError) as error:
        if isinstance(error, RuntimeError) and "fork context" not in str(error):
            raise
        # Fork anyway, as multiprocessing's own pool does. Objects that cannot be pickled, such as tqdm's lock, can
        # reach only workers that are forked from this process.
        return ForkedTemplate(plan)
    forks.warn(obstacle)
    return fresh
