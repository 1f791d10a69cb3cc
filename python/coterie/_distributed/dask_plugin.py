"""A plugin for Dask's scheduler. It is sent as text, and imports nothing of Coterie, which a scheduler may lack.

It uses the scheduler's private interfaces. Those of the client are in `_base/borrowed/distributed.py`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from distributed import Scheduler, SchedulerPlugin
from tornado.ioloop import PeriodicCallback

# Seconds for which a pool's request for workers stays valid.
_VALID = 3.0
# Milliseconds between two checks for stuck tasks.
_STUCK_INTERVAL = 2000


class Handlers(SchedulerPlugin):  # type: ignore[misc] # Dask has no types here
    """Adds request handlers to the scheduler, and lets it count the work that pools have not yet submitted.

    It also reports the tasks that can never run.
    """

    # The docstring of `use_engine` gives this name.
    name = "coterie-handlers-3"
    idempotent = True

    def start(self, scheduler: Scheduler) -> None:  # type: ignore[override,unused-ignore]
        def run_once(key: str) -> None:
            # If a task's worker dies, Dask retries the task on three more workers. But a call may have side effects,
            # so only the pool's `retries` setting may allow that. Mark the task as having used up Dask's retries.
            if (task := scheduler.tasks.get(key)) is not None:
                task.suspicious = scheduler.allowed_failures

        def unfinished(names: list[str]) -> int | None:
            groups = [scheduler.task_groups[name] for name in names if name in scheduler.task_groups]
            states = ("waiting", "queued", "no-worker", "processing")
            return sum(group.states[state] for group in groups for state in states) if groups else None

        # Pools report their demand here. A pool submits only as many tasks as can run, so an adaptive cluster would
        # otherwise see no reason to grow.
        requests: dict[str, tuple[float, int]] = {}
        own_target = scheduler.adaptive_target

        def ask_for(pool: str, tasks: int) -> None:
            for expired in [each for each, (end, _) in requests.items() if end < time.monotonic()]:
                del requests[expired]
            requests[pool] = (time.monotonic() + _VALID, tasks)

        def adaptive_target(target_duration: float | str | None = None) -> int:
            tasks = sum(tasks for end, tasks in requests.values() if end > time.monotonic())
            threads = scheduler.total_nthreads / max(1, len(scheduler.workers))
            return int(max(own_target(target_duration), math.ceil(tasks / max(1, threads))))

        scheduler.adaptive_target = adaptive_target  # type: ignore[method-assign,unused-ignore]
        scheduler.handlers["adaptive_target"] = adaptive_target
        scheduler.handlers.update(
            coterie_run_once=run_once, coterie_unfinished=unfinished, coterie_ask_for=ask_for
        )

        checked_at = 0

        def check() -> None:
            nonlocal checked_at
            if checked_at != scheduler.transition_counter:
                checked_at = scheduler.transition_counter
                _report_stuck_tasks(scheduler)

        scheduler.periodic_callbacks[self.name] = timer = PeriodicCallback(check, _STUCK_INTERVAL)
        timer.start()

        def undo() -> None:
            # The three request handlers stay until the scheduler restarts, because a connected program would wait
            # forever for a missing one.
            scheduler.periodic_callbacks.pop(self.name).stop()
            scheduler.adaptive_target = own_target  # type: ignore[method-assign,unused-ignore]
            scheduler.handlers["adaptive_target"] = own_target

        _after_removal(scheduler, self.name, undo)


def _after_removal(scheduler: Scheduler, plugin: str, callback: Callable[[], None]) -> None:
    """Call a function when a plugin is unregistered. Dask has no hook for this."""
    own_remove = scheduler.remove_plugin

    def remove_plugin(name: str | None = None) -> None:
        own_remove(name)
        if name == plugin:
            scheduler.remove_plugin = own_remove  # type: ignore[method-assign,unused-ignore]
            callback()

    scheduler.remove_plugin = remove_plugin  # type: ignore[method-assign,unused-ignore]


def _report_stuck_tasks(scheduler: Scheduler) -> None:
    """Send a failed task's exception to the clients that wait for a result that depends on that task.

    After a worker's death, Dask may leave such results pending forever. Their states are not changed here, because Dask
    would then run the failed task again.
    """
    if not any(group.states["erred"] for group in scheduler.task_groups.values()):
        return
    causes = {task: task for task in scheduler.tasks.values() if task.state == "erred" and task.exception}
    affected = list(causes)
    for task in affected:
        cause = causes[task]
        if task.state != "erred" and task.who_wants:
            error = {"exception": cause.exception, "traceback": cause.traceback}
            scheduler.report({"op": "task-erred", "key": task.key, **error}, task)
        for dependent in task.dependents:
            if dependent.state != "memory" and dependent not in causes:
                causes[dependent] = cause
                affected.append(dependent)
