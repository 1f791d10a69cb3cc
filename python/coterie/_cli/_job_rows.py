"""Reads what `coterie jobs` tells of each job."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from typing import Any

from coterie._cluster.recipes.queues.messages import JobDetails, JobStatus
from coterie._cluster.recipes.queues.survey import TaskCounts
from coterie.tasks._counts import count_tasks
from coterie.tasks._records import JobInfo, failure_of, failures_of, info_of, list_jobs
from coterie.tasks._store import JobStore

#: A job as --json prints it.
JobRow = dict[str, Any]

# What a due job waits for, by the reasons of its task.
_WAITS_FOR = {"rate": "turn", "concurrency": "concurrency", "no worker": "worker"}
_NEVER = datetime.fromtimestamp(0, UTC)


def read_rows(store: JobStore, status: JobStatus, ids: list[str] | None) -> list[JobRow]:
    """Return the jobs with a status, in the order in which they are printed. With `ids`, return only those."""
    if not ids:
        return _all_rows(store, status)
    names = dict.fromkeys(map(job_name, ids))
    if status != "failed":
        return [row for row in _all_rows(store, status) if job_name(row["id"]) in names]
    # A queue may have very many failures, so read only these.
    failures = sorted(
        (job for job in store.read_details([*names]) if job.status == status), key=lambda job: job.created
    )
    return [_row(store, failure_of(store, job)._asdict()) for job in failures]


def job_name(id: str) -> str:
    """Return the id of a job without the name of its queue, which Django's ids begin with."""
    return id.rpartition("-")[2]


def _all_rows(store: JobStore, status: JobStatus) -> list[JobRow]:
    if status == "failed":
        return [_row(store, failure._asdict()) for failure in failures_of(store)]
    jobs = [*list_jobs(store, status, None, "")]
    if status in ("waiting", "running"):
        return _live_rows(store, jobs)
    infos = [_with_history(info_of(store, job), job.history) for job in jobs]
    infos.sort(key=lambda info: info.finished_at or _NEVER)
    return [_row(store, info._asdict()) for info in infos]


def _row(store: JobStore, fields: JobRow) -> JobRow:
    times = {
        key: it and it.isoformat(timespec="seconds") for key, it in fields.items() if key.endswith("_at")
    }
    row = fields | times | {"queue": store.name}
    if "due_at" in row:
        row["due"] = row.pop("due_at")
    return row


def _with_history(info: JobInfo, history: bytes) -> JobInfo:
    """Complete a job of Django, which has a history in place of a record."""
    job, tries = map(json.loads(history or "{}").get, ("job", "tries"))
    if not (job and tries):
        return info
    times = job["enqueued"], tries[-1]["started"], tries[-1]["finished"]
    enqueued, started, finished = (datetime.fromtimestamp(each, UTC) for each in times)
    info = info._replace(task=job["task"], args=job["args"], kwargs=job["kwargs"], tries=len(tries))
    return info._replace(enqueued_at=enqueued, started_at=started, finished_at=finished)


def _live_rows(store: JobStore, jobs: list[JobDetails]) -> list[JobRow]:
    """Return jobs in the order in which workers take them, with their lines and what they wait for."""
    needed = [*{id for job in jobs if job.status == "waiting" for id in job.needs}]
    unfinished = {job.id for job in jobs}
    others = [id for id in needed if id not in unfinished]
    unfinished |= {
        id for id, job in zip(others, store.read_details(others), strict=True) if job.status == "running"
    }
    counts, paused = count_tasks(store), store.survey().paused_tasks()
    rows = []
    for job in sorted(jobs, key=lambda job: (job.priority, job.created, job.path)):
        rows.append(row := _row(store, info_of(store, job)._asdict()))
        if job.line is not None:
            row["line"] = job.line
        if job.status == "waiting":
            row["has_returned"] = job.has_returned
            row["waits_for_jobs"] = [id for id in job.needs if id in unfinished]
            if job.task in paused and not job.has_returned:
                row["waits_for"] = "resume"
            elif job.is_held and (job.due or 0) > time.time():
                row["waits_for"] = "commit"
            elif row["waits_for_jobs"]:
                row["waits_for"] = "jobs"
            elif job.task in counts:
                row |= _why_waiting(job, counts[job.task])
    return rows


def _why_waiting(job: JobDetails, counts: TaskCounts) -> JobRow:
    if job.refusal:
        return {"waits_for": "worker", "refusal": job.refusal, "due": None}
    if (job.due or 0) > time.time():
        return {}
    names = [name for reason, name in _WAITS_FOR.items() if reason in counts.waits_for]
    return {"waits_for": names[0]} if names else {}
