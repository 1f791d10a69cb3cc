"""Dask's settings and progress bars, which apply to these arrays as they do to Dask's own."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterator
from numbers import Integral
from typing import Any

from coterie._base.borrowed import dask as borrowed_dask
from coterie._base.contexts import contextmanager


def get(name: str) -> Any:
    """Return a setting of Dask; None if it is not set, or if Dask is not installed."""
    _import_if_configured()
    config = sys.modules.get("dask.config")
    # The module may lack `get` while another thread is still importing it.
    return config.get(name, None) if config is not None and hasattr(config, "get") else None


def num_workers() -> int | None:
    """Return Dask's number of threads, if it is set."""
    count = get("num_workers") or None
    if count is not None and (not isinstance(count, Integral) or count < 1):
        raise ValueError(f"Dask's setting num_workers must be a whole number, at least 1, not {count!r}")
    return None if count is None else int(count)


@functools.cache
def _import_if_configured() -> None:
    """Import Dask if environment variables or configuration files may hold its settings. The import is slow."""
    directories = "/etc/dask", f"{sys.prefix}/etc/dask", os.path.expanduser("~/.config/dask")  # noqa: PTH111 - unlike `Path.expanduser`, this never raises
    if any(name.startswith("DASK_") for name in os.environ) or any(map(os.path.isdir, directories)):
        with contextlib.suppress(ImportError):
            import dask  # noqa: F401 - the import reads the settings


@contextmanager
def progress_bars() -> Iterator[Callable[[int, int | None], None] | None]:
    """Run Dask's active progress bars. Yield a function that takes the percentage done, or None if there is no bar."""
    bars = borrowed_dask.progress_bars()
    if not bars:
        yield None
        return
    import dask.callbacks

    # Dask's progress bars count tasks, so report each percent of progress as one task.
    state = {"finished": range(0), "ready": range(100), "waiting": range(0), "running": range(0)}

    def call(position: int, *args: object) -> None:
        for bar in bars:
            if (hook := bar[position]) is not None:
                hook(*args)

    def advance(done: int, _total: int | None) -> None:
        for task in range(len(state["finished"]), done):
            call(borrowed_dask.PRETASK, task, {}, state)
            state.update(finished=range(task + 1), ready=range(task + 1, 100))
            call(borrowed_dask.POSTTASK, task, None, {}, state, 0)

    # As in Dask, deactivate the callbacks while computing, so that nested computations do not restart the bars.
    with dask.callbacks.local_callbacks():
        call(borrowed_dask.START, {})
        call(borrowed_dask.START_STATE, {}, state)
        try:
            yield advance
        finally:
            call(borrowed_dask.FINISH, {}, state, bool(state["ready"]))
