"""An extension of Dask's scheduler. It is sent as source text and imports nothing of Coterie, which a scheduler may lack."""

from __future__ import annotations

from typing import Any

from distributed import Scheduler, SchedulerPlugin


class Handlers(SchedulerPlugin):  # type: ignore[misc] # Dask has no types here
    """Lets the scheduler answer two more requests."""

    name, idempotent = "coterie-handlers", True

    def start(self, scheduler: Scheduler) -> None:  # type: ignore[override,unused-ignore]
        def run_once(key: Any) -> None:
            # Dask would run a task again on three more workers if its worker dies. But a pool decides this, by its
            # `retries`, because a call may have effects. So a call that begins has only one attempt left.
            if (task := scheduler.tasks.get(key)) is not None:
                task.suspicious = scheduler.allowed_failures

        def unfinished(names: list[str]) -> int | None:
            groups = [scheduler.task_groups[name] for name in names if name in scheduler.task_groups]
            states = ("waiting", "queued", "no-worker", "processing")
            return sum(group.states[state] for group in groups for state in states) if groups else None

        scheduler.handlers.update(coterie_run_once=run_once, coterie_unfinished=unfinished)
