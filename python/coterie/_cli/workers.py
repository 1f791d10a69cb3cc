"""`coterie workers` lists the workers of some modules with their running jobs."""

from __future__ import annotations

import argparse
import json
from datetime import datetime, timedelta
from typing import Any

from coterie._cli._shared import Parser, counted
from coterie._cli.keys import escaped
from coterie._cli.worker import add_module, open_stores
from coterie._cluster.client.holders import Label
from coterie._cluster.recipes.queues.survey import TaskCounts, oldest_due_age
from coterie.tasks._counts import describe_waiting
from coterie.tasks._store import JobStore

_HELP = """
Prints for each queue how long its oldest due job has waited, how many jobs of each task wait and why, its paused
tasks, and its workers with their jobs.

A job is due when it is enqueued, or when its delay ends, even if a pause or a rate limit holds it back. A job is
not due while it waits for other jobs, but afterward that time counts toward its age. The age compares this machine's clock
with that of the program that enqueued it. A dead worker is listed until its ttl ends.

With --json, each queue is one line with the fields queue, oldest_due_seconds, tasks, paused and workers. Each of the
tasks has the fields of coterie.tasks.TaskCounts. A worker has id, host, pid, since (seconds since 1970) and jobs, and
a job has id, task and try. What is unknown is null.
"""

#: A queue or a worker as --json prints it.
_Row = dict[str, Any]


def declare_workers(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    add_module(command)
    command.add_client()


def run_workers(args: argparse.Namespace) -> None:
    """Print the workers of each queue."""
    with open_stores(args) as stores:
        for queue in map(_read_queue, stores):
            if args.json:
                print(json.dumps(queue))
            else:
                _print_queue(queue)


def _read_queue(store: JobStore) -> _Row:
    survey = store.survey()
    counts = survey.count_tasks() or {}
    held = survey.held() or {}
    workers = []
    for id, label in survey.consumers:
        jobs = [{"id": store.public_id(job.id), "task": job.task, "try": job.tries} for job in held[id]]
        process = dict.fromkeys(Label._fields) if label is None else label._asdict()
        workers.append({"id": id, **process, "jobs": jobs})
    return {
        "queue": store.name,
        "oldest_due_seconds": oldest_due_age(counts),
        "tasks": {task: each._asdict() for task, each in counts.items()},
        "paused": survey.paused_tasks(),
        "workers": workers,
    }


def _print_queue(queue: _Row) -> None:
    if (age := queue["oldest_due_seconds"]) is None:
        waiting = "a job of an earlier release is due, and its age is unknown"
    else:
        waiting = f"the oldest due job has waited {timedelta(seconds=round(age))}" if age else "no job is due"
    _print(f"{queue['queue']}: {counted(len(queue['workers']), 'worker')}; {waiting}")
    for task, fields in queue["tasks"].items():
        counts = TaskCounts(**fields)
        age = counts.oldest_due_seconds
        oldest = f"; the oldest has been due for {timedelta(seconds=round(age))}" if age else ""
        others = f"{counts.running} running, {counts.failed} failed"
        _print(f"  {task or 'items that are no jobs'}: {describe_waiting(task, counts)}, {others}{oldest}")
    for task in queue["paused"]:
        _print(f"  the task {task} is paused")
    for worker in queue["workers"]:
        _print(f"  {_describe(worker)}: {counted(len(worker['jobs']), 'running job')}")
        for job in worker["jobs"]:
            _print(f"    {job['id']} {job['task']}, try {job['try']}")


def _describe(worker: _Row) -> str:
    if worker["host"] is None:
        return f"{worker['id']}, of an earlier release"
    since = datetime.fromtimestamp(worker["since"]).astimezone()
    return f"{worker['host']}, process {worker['pid']}, since {since:%Y-%m-%d %H:%M:%S}"


def _print(line: str) -> None:
    print(escaped(line.encode(errors="replace")))
