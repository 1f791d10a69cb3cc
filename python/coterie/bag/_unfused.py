"""Tasks that Dask leaves as they are. This module needs Dask.

Dask optimizes each kind of collection in a request separately. If it fused a shared task into its users, each kind would
run its own copy.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping

from coterie._base.borrowed import dask as borrowed_dask

_Task = borrowed_dask.task_spec().Task


class _UnfusedTask(_Task):  # type: ignore[misc,valid-type]  # the class is loaded at run time
    __slots__ = ()
    block_fusion = True


def unfused(tasks: Mapping[Hashable, object]) -> dict[Hashable, object]:
    """Return a graph with the same tasks, none of which Dask fuses with another."""
    return dict(tasks) | {
        key: _UnfusedTask(key, task.func, *task.args, **task.kwargs)
        for key, task in borrowed_dask.as_tasks(tasks).items()
        if type(task) is _Task
    }
