"""Dask's progress bars, which apply to these arrays as they do to Dask's own."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from coterie._base.borrowed import dask as borrowed_dask
from coterie._base.contexts import contextmanager


@contextmanager
def progress_bars() -> Iterator[Callable[[int, int | None], None]]:
    """Run Dask's active progress bars. Yield a function that takes the percentage done."""
    bars = borrowed_dask.progress_bars()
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
