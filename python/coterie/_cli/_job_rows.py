"""Reads what `coterie jobs` tells of each job."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime
from typing import Any

from coterie._cluster.recipes.queues.backlog import PARKED, StoredItem, line_of, refusal_in, rules_of
from coterie._cluster.recipes.queues.survey import TaskCounts
from coterie.tasks._counts import count_tasks, paused_tasks
from coterie.tasks._records import JobInfo, failure_of, failures_of, list_jobs
from coterie.tasks._store import JobStore

#: A job as --json prints it.
JobRow = dict[str, Any]

# What a due job waits for, by the reasons of its task.
_WAITS_FOR = {"rate": "turn", "concurrency": "concurrency", "no worker": "worker"}
_NEVER = datetime.fromtimestamp(0, UTC)


def read_rows(store: JobStore, status: str, ids: list[str] | None) -> list[JobRow]:
    """Return the jobs with a status, in the order in which they are printed. With `ids`, return only those."""
    if not ids:
        return _all_rows(store, status)
    names = dict.fromkeys(map(job_name, ids))
    if status != "failed":
        return [row for row in _all_rows(store, status) if job_name(row["id"]) in names]
    # A queue may have very many failures, so read only these.
    kv = store.client.kv
    entries = filter(None, (kv.entry(store.key("failed", name)) for name in names))
    rows = []
    for item in sorted(map(StoredItem.of, entries), key=lambda item: item.created):
        last_try = json.loads(kv.get(store.keys.traces + item.name, b"{}"))
        rows.append(_row(store, failure_of(store, item, last_try)._asdict()))
    return rows


def job_name(id: str) -> str:
    """Return the id of a job without the name of its queue, which Django's ids begin with."""
    return id.rpartition("-")[2]


def _all_rows(store: JobStore, status: str) -> list[JobRow]:
    if status == "failed":
        return [_row(store, failure._asdict()) for failure in failures_of(store)]
    infos = [*list_jobs(store, status, None, "")]
    if status in ("waiting", "running"):
        return _live_rows(store, infos)
    if status == "done" and store.keeps_history:
        histories = store.read_values([store.key("history", job_name(info.id)).encode() for info in infos])
        infos = [*map(_with_history, infos, histories)]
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


def _with_history(info: JobInfo, history: bytes | None) -> JobInfo:
    """Complete a job of Django, which has a history in place of a record."""
    job, tries = map(json.loads(history or "{}").get, ("job", "tries"))
    if not (job and tries):
        return info
    times = job["enqueued"], tries[-1]["started"], tries[-1]["finished"]
    enqueued, started, finished = (datetime.fromtimestamp(each, UTC) for each in times)
    info = info._replace(task=job["task"], args=job["args"], kwargs=job["kwargs"], tries=len(tries))
    return info._replace(enqueued_at=enqueued, started_at=started, finished_at=finished)


def _live_rows(store: JobStore, infos: list[JobInfo]) -> list[JobRow]:
    """Add what only the items tell: the order of the jobs, their lines, and what they wait for."""
    entries = [entry for prefix in store.keys.item_prefixes for entry in store.client.kv.range(prefix)]
    items = {item.name.decode(errors="replace"): item for item in sorted(map(StoredItem.of, entries))}
    by_name = {job_name(info.id): info for info in infos}
    counts, paused = count_tasks(store), paused_tasks(store)
    rows = []
    for name, item in items.items():
        if (info := by_name.get(name)) is None:
            continue
        rows.append(row := _row(store, info._asdict()))
        if (line := line_of(item.value)) is not None:
            row["line"] = line
        if info.status == "waiting":
            rules = rules_of(item.value)
            row["has_returned"] = "returned" in rules
            row["waits_for_jobs"] = [job for job in info.depends_on if job in items]
            if info.task in paused and "returned" not in rules:
                row["waits_for"] = "resume"
            elif "held" in rules and item.due > time.time():
                row["waits_for"] = "commit"
            elif row["waits_for_jobs"]:
                row["waits_for"] = "jobs"
            elif info.task in counts:
                row |= _why_waiting(store, item, counts[info.task])
    return rows


def _why_waiting(store: JobStore, item: StoredItem, counts: TaskCounts) -> JobRow:
    if counts.refusal:
        ticket = store.client.kv.get(store.keys.tickets + item.name, b"")
        if refusal := refusal_in(ticket, item):
            return {"waits_for": "worker", "refusal": refusal, "due": None}
    if item.due != PARKED and item.due > time.time():
        return {}
    names = [name for reason, name in _WAITS_FOR.items() if reason in counts.waits_for]
    return {"waits_for": names[0]} if names else {}
