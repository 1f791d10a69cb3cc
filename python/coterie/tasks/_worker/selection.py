"""Which tasks a worker runs, if it is told to run only some."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from coterie.exceptions import ConfigError
from coterie.tasks._store import JobStore
from coterie.tasks._values import handler_name


def select_tasks(
    stores: Collection[JobStore], only: Sequence[str] | None, exclude: Sequence[str] | None
) -> frozenset[str] | None:
    """Return the names of the chosen tasks, or None for all. A failure handler goes with its task, unless it is named."""
    if only is None and not exclude:
        return None
    known = {name for store in stores for name in store.tasks}
    has_backend = any(store.imports_tasks for store in stores)
    remedy = "; Django's tasks are chosen by their queue, with --queue" if has_backend else ""
    if unknown := [name for name in (*(only or ()), *(exclude or ())) if name not in known]:
        raise ConfigError(
            f"no task is named {unknown[0]!r}: choose among {', '.join(sorted(known)) or 'none'}{remedy}"
        )
    if only is not None and has_backend:
        raise ConfigError(
            f"--only would leave Django's queues without jobs: start another worker for those{remedy}"
        )
    chosen = known if only is None else _with_handlers(only)
    chosen = (chosen - _with_handlers(exclude or ())) | (set(only or ()) - set(exclude or ()))
    if not (chosen & known or has_backend):
        raise ConfigError("the worker would run no task: choose at least one")
    return frozenset(chosen & known)


def _with_handlers(tasks: Sequence[str]) -> set[str]:
    return {*tasks, *map(handler_name, tasks)}
