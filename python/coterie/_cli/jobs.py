"""`coterie jobs` lists the jobs of a module, retries or discards some, or pauses a task."""

from __future__ import annotations

import argparse
import json
import textwrap
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Any

from coterie._cli._shared import Parser, complain, counted
from coterie._cli.keys import escaped
from coterie._cli.worker import add_module, open_stores
from coterie._cluster.recipes.queues.backlog import PARKED, StoredItem, line_of, refusal_in, unchanged
from coterie._cluster.recipes.queues.survey import TaskCounts
from coterie.exceptions import ConfigError, TaskError
from coterie.tasks._counts import count_tasks, paused_tasks
from coterie.tasks._jobs import Job
from coterie.tasks._records import call_of, failures_of
from coterie.tasks._store import JobStore
from coterie.tasks._values import with_tags

_HELP = """
Lists jobs with their arguments. By default, those are the jobs that have failed for good, oldest first, with their
tracebacks. Waiting jobs come in the order in which workers take them when they are due. With --json, a type that
JSON lacks has a tag, such as {"~tuple": [1, 2]}.

A job that you retry keeps its id, and gets all its tries again. --retry and --discard take ids, or act on all jobs
of --task. With --status waiting, --discard cancels jobs.

After --task NAME --pause, no worker starts a job of that task until --resume. Running jobs go on.
"""

#: A job as --json prints it.
_Row = dict[str, Any]

# What a due job waits for, by the reasons of its task, and how that is printed.
_WAITS_FOR = {"rate": "turn", "concurrency": "concurrency", "no worker": "worker"}
_WAITS = {
    "resume": ", paused",
    "turn": ", rate-limited",
    "concurrency": ", at its task's concurrency",
    "worker": ", unknown to all workers",
}


def declare_jobs(command: Parser) -> None:
    """Add the command's description and arguments."""
    command.describe(_HELP)
    add_module(command)
    command.add_argument(
        "--status",
        choices=["failed", "waiting", "running"],
        default="failed",
        help="only the jobs in this state (default failed)",
    )
    command.add_argument(
        "--task", metavar="NAME", help="only the jobs of this task; in Django, its dotted path"
    )
    actions = command.add_mutually_exclusive_group()
    actions.add_argument("--retry", nargs="*", metavar="ID", help="enqueue failed jobs again")
    actions.add_argument("--discard", nargs="*", metavar="ID", help="delete failed or waiting jobs")
    actions.add_argument("--pause", action="store_true", help="let no job of --task start")
    actions.add_argument("--resume", action="store_true", help="end the pause of --task")
    command.add_client()


def run_jobs(args: argparse.Namespace) -> None:
    """Print jobs, or retry or discard some."""
    ids = args.discard if args.retry is None else args.retry
    _check(args, ids)
    with open_stores(args) as stores:
        if args.pause or args.resume:
            _pause_or_resume(stores, args)
            return
        jobs = list(_select(stores, args))
        if ids is not None:
            _change(jobs, ids, args)
        elif args.json:
            print(json.dumps([with_tags(row) for _, row in jobs]))
        else:
            for _, row in jobs:
                _print_job(row, args.status)
        if ids is None and not jobs:
            waiting = sum(store.queue.counts()["waiting"] for store in stores)
            hint = "; --status waiting lists them" if waiting and args.status != "waiting" else ""
            complain(args, f"found no {args.status} job; {counted(waiting, 'job waits', 'jobs wait')}{hint}")


def _check(args: argparse.Namespace, ids: list[str] | None) -> None:
    refuse = args.commands[args.command].error
    if ids == [] and args.task is None:
        refuse("--retry and --discard need ids or --task")
    if (args.pause or args.resume) and args.task is None:
        refuse("--pause and --resume need --task")
    if args.retry is not None and args.status != "failed":
        refuse("only failed jobs can be retried")
    if args.discard is not None and args.status == "running":
        refuse("running jobs cannot be discarded")


def _pause_or_resume(stores: Iterable[JobStore], args: argparse.Namespace) -> None:
    # A task that the module has lost may still be paused.
    chosen = [it for it in stores if it.has_task(args.task) or it.is_paused(args.task) or args.module is None]
    if not chosen:
        raise ConfigError(
            f"the module has no task {args.task!r}: give its name, or in Django its dotted path"
        )
    for store in chosen:
        if args.pause:
            store.pause(args.task)
        else:
            store.resume(args.task)
    verb = "paused" if args.pause else "resumed"
    print(json.dumps({"task": args.task, "paused": args.pause}) if args.json else f"{verb} {args.task}")


def _select(stores: Iterable[JobStore], args: argparse.Namespace) -> Iterator[tuple[JobStore, _Row]]:
    names = set()
    for store in stores:
        if args.status == "failed":
            rows = [failure._asdict() for failure in failures_of(store)]
        else:
            rows = _read_live_jobs(store, args.status)
        yield from ((store, row) for row in rows if args.task in (None, row["task"]))
        names |= {row["task"] for row in rows}
    if names and args.task not in (None, *names):
        others = escaped(", ".join(sorted(names)).encode(errors="replace"))
        complain(args, f"no {args.status} job has the task {args.task!r}; the others are those of {others}")


def _read_live_jobs(store: JobStore, status: str) -> list[_Row]:
    """Return the waiting or the running jobs, as of one revision."""
    entries = store.client.kv.range(store.keys.watched)
    consumers = {entry.key for entry in entries if entry.key.startswith(store.keys.consumers)}
    items = sorted(StoredItem.of(it) for it in entries if it.key.startswith(store.keys.item_prefixes))
    counts = count_tasks(store) if status == "waiting" else {}
    paused = paused_tasks(store)
    rows = []
    for item in items:
        if (store.keys.consumer(item.consumer) in consumers) == (status == "running"):
            task, args, kwargs = call_of(item.value, store.job)
            is_delayed = item.delayed_until is not None
            due = datetime.fromtimestamp(item.due, UTC).isoformat(timespec="seconds") if is_delayed else None
            id = store.public_id(item.name.decode())
            rows.append(
                {"id": id, "task": task, "args": args, "kwargs": kwargs, "tries": item.tries, "due": due}
            )
            if (line := line_of(item.value)) is not None:
                rows[-1]["line"] = line
            if status == "waiting" and task in paused:
                rows[-1]["waits_for"] = "resume"
            elif task in counts:
                rows[-1] |= _why_waiting(store, item, counts[task])
    return rows


def _why_waiting(store: JobStore, item: StoredItem, counts: TaskCounts) -> _Row:
    if counts.refusal:
        ticket = store.client.kv.get(store.keys.tickets + item.name, b"")
        if refusal := refusal_in(ticket, item):
            return {"waits_for": "worker", "refusal": refusal, "due": None}
    if item.due != PARKED and item.due > time.time():
        return {}
    names = [name for reason, name in _WAITS_FOR.items() if reason in counts.waits_for]
    return {"waits_for": names[0]} if names else {}


def _print_job(row: _Row, status: str) -> None:
    arguments = [*map(repr, row["args"]), *(f"{name}={value!r}" for name, value in row["kwargs"].items())]
    call = f"{row['task']}({', '.join(arguments)[:200]})"
    if status == "failed":
        state = f"has failed in try {row['tries']}"
    elif status == "running":
        state = f"runs in try {row['tries']}"
    else:
        state = f"waits for try {row['tries'] + 1}" + (f", due {row['due']}" if row["due"] else "")
        state += f", in the line {row['line']}" if "line" in row else ""
        state += (
            f", because {row['refusal']}" if "refusal" in row else _WAITS.get(row.get("waits_for", ""), "")
        )
    print(escaped(f"{row['id']} {call} {state}".encode(errors="replace")))
    if status == "failed":
        details = escaped((row["traceback"] or row["reason"]).encode(errors="replace"), keep="\n")
        print(textwrap.indent(details.rstrip(), "    "))


def _change(jobs: Iterable[tuple[JobStore, _Row]], ids: list[str], args: argparse.Namespace) -> None:
    """Retry or discard the jobs with these ids, or all of them."""
    # The id of a Django result is that of its job, after the name of its queue.
    given = {id.rpartition("-")[2]: id for id in ids}
    changed = []
    for store, row in jobs:
        name = row["id"].rpartition("-")[2]
        if (name in given or not ids) and _change_job(store, name, args):
            changed.append(given.get(name, row["id"]))
    verb = "discarded" if args.retry is None else "retried"
    print(json.dumps(changed) if args.json else f"{verb} {counted(len(changed), 'job')}")
    if others := [id for id in ids if id not in changed]:
        option = "--discard" if args.retry is None else "--retry"
        raise TaskError(
            f"no {args.status} job has the id {', '.join(others)}: leave out {option} to list them"
        )


def _change_job(store: JobStore, name: str, args: argparse.Namespace) -> bool:
    if args.retry is not None:
        return Job(store, name).retry()
    if args.status == "waiting":
        return Job(store, name).cancel()
    _, status, _, failure, *_ = store.read(name)
    if failure is None or status != "failed":
        return False
    return store.commit([unchanged(failure)], store.keys.discarding(failure))[0]
