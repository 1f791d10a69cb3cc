"""The tasks of the jobs that `scripts/record_jobs.py` has stored. Their names and parameters must not change.

While they are recorded, several tasks fail or hang. Afterward those are *repaired*, and each task notes its runs.
The first argument of most tasks is a label, by which a test tells their jobs apart.
"""

from __future__ import annotations

import json
import time
import uuid
from datetime import datetime
from types import SimpleNamespace

import coterie
from coterie.tasks import Fail, Job, Postpone, Tasks, current_job

FIFTY_YEARS = 50 * 365 * 86_400
#: The fields of `JobInfo` that are recorded.
FIELDS = [
    "status", "task", "args", "kwargs", "tries", "enqueued_at", "due_at", "started_at", "finished_at", "progress",
    "error", "depends_on",
]  # fmt: skip


def define(  # noqa: C901, PLR0915 - it only defines small tasks
    queue: str, client: coterie.Client, *, is_repaired: bool = True, **settings
) -> SimpleNamespace:
    """Return the tasks of a queue by their names, and their `Tasks` object as `tasks`."""
    tasks = Tasks(queue, client, **{"result_ttl": FIFTY_YEARS, "retry_delays": [0]} | settings)
    app = SimpleNamespace(tasks=tasks)

    def note_run(label):
        if is_repaired:
            job = current_job()
            tasks.client.kv[f"runs/{queue}/{uuid.uuid4()}"] = json.dumps([job.id, job.task, label])

    def task(*names, **options):
        def register(function):
            # A failed job stores its traceback, which must not name a directory of the recording machine.
            function.__code__ = function.__code__.replace(co_filename="recorded.py")
            for name in names:
                setattr(app, name, tasks.task(function, name=name, **options))
            return function

        return register

    # The recording pauses `paused`, so that its jobs keep others waiting.
    @task("echo", "paused")
    def _(label):
        note_run(label)
        return label

    @task("join", "handled_join")
    def _(label, *parts):
        note_run(label)
        return [label, *("no result" if isinstance(part, coterie.TaskError) else part for part in parts)]

    @task("unstorable")
    def _(label):
        note_run(label)
        return object()

    @task("broken", "handled_broken")
    def _(label):
        note_run(label)
        raise Fail("broken")

    @task("flaky", "handled_flaky")
    def _(label):
        note_run(label)
        if not is_repaired:
            raise Fail("not repaired")
        return label

    @task("stumble", tries=2, retry_delays=[FIFTY_YEARS])
    def _(label):
        note_run(label)
        if not is_repaired:
            current_job().report({"rows": (1, 2)})
            raise ValueError("not repaired")
        return [label, current_job().try_number]

    @task("postpone", tries=1)
    def _(label):
        note_run(label)
        if not is_repaired:
            app.echo.enqueue("child")
            raise Postpone(FIFTY_YEARS)
        return app.echo.enqueue("child")

    @task("hang")
    @task("hang_once", tries=1)
    def _(label):
        note_run(label)
        if not is_repaired:
            current_job().report(f"{label} hangs")
            time.sleep(60)
        return [label, current_job().try_number]

    @task("delegate", "handled_delegate")
    def _(label, name, *arguments):
        note_run(label)
        current_job().report(f"{label} delegates")
        return getattr(app, name).enqueue(*arguments)

    @task("count_down")
    def _(number, last):
        note_run(number)
        return app.count_down.enqueue(number - 1, last) if number else getattr(app, last).enqueue("end")

    @task("parent", tries=2, retry_delays=[FIFTY_YEARS])
    def _(label, trouble):
        note_run(label)
        children = [app.echo.enqueue("twin"), app.echo.enqueue("twin"), app.paused.enqueue("slow child")]
        match None if is_repaired else trouble:
            case "raise":
                raise ValueError("not repaired")
            case "fail":
                raise Fail("not repaired")
            case "hang":
                current_job().report(f"{label} hangs")
                time.sleep(60)
        return app.join.enqueue("children", *children)

    def echo_both(label, second):
        note_run(label)
        return [label, second]

    # Until it is repaired, the task does not accept the arguments of its jobs.
    app.changed = tasks.task(echo_both if is_repaired else lambda label: label, name="changed")

    def handle(failure):
        note_run(failure.args[0])
        return [failure.id, failure.reason]

    for name in ("handled_join", "handled_broken", "handled_flaky", "handled_delegate", "hang_once"):
        getattr(app, name).on_failure(handle)
    return app


def describe(tasks: Tasks, ids: list[str]) -> dict[str, dict]:
    """Return, as plain JSON, what `Job.info` and `Job.result` tell of some jobs and of all that `Tasks.jobs` lists."""

    def plain(value):
        return (
            value.id
            if isinstance(value, Job)
            else value.isoformat()
            if isinstance(value, datetime)
            else repr(value)
        )

    described = {}
    for id in dict.fromkeys([*ids, *(info.id for info in tasks.jobs())]):
        info = tasks.job(id).info()
        described[id] = {name: getattr(info, name) for name in FIELDS} | {"result": result_of(tasks.job(id))}
    return json.loads(json.dumps(described, default=plain))


def result_of(job: Job) -> object:
    """Return the result of a job, or None if it has none now."""
    try:
        return job.result(timeout=0)
    except (coterie.TaskError, TimeoutError):
        return None
