"""An extension of Dask's scheduler for the tasks of pools. It is imported by schedulers."""

from __future__ import annotations

from typing import Any

from distributed import Scheduler, SchedulerPlugin

from coterie._pool.remote.tasks import PREFIX


class RunsOnce(SchedulerPlugin):  # type: ignore[misc] # Dask has no types here
    """Ends a pool's task when its worker has died.

    Dask itself would run the task again, on three more workers by default. But a pool decides this, by its
    `retries`, because a task may have effects.
    """

    name, idempotent = "coterie-runs-once", True

    def update_graph(self, scheduler: Scheduler, *, keys: set[Any], **_: Any) -> None:
        """Treat new tasks as if they had only one attempt left."""
        for key in keys:
            if str(key).startswith(PREFIX) and (task := scheduler.tasks.get(key)) is not None:
                task.suspicious = scheduler.allowed_failures
