"""What programs learn of jobs: `JobInfo` and `Failure`, and the keys from which they are read."""

from __future__ import annotations

import contextlib
import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from coterie._base import simulated
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.values import Entry
from coterie._cluster.recipes.queues.backlog import StoredItem, rules_of, task_of
from coterie._cluster.recipes.queues.survey import QueueSurvey
from coterie.exceptions import CompactedError
from coterie.tasks._states import JobStatus, is_running
from coterie.tasks._values import decode_result, decoded, encode_job, enqueued_in, handler_name, to_json

if TYPE_CHECKING:
    from coterie.tasks._store import JobStore

# The largest call whose arguments are kept after its job has ended.
_CALL_MAX = 64_000
# The most keys under one prefix that a listing reads at a time.
_PAGE = 256
# The parts of a queue that hold the jobs of each status. A job that a worker of 0.10.0 has ended has no record.
_LIVE = "live/item", "live+/item"
_PARTS: dict[str | None, tuple[str, ...]] = {
    "waiting": _LIVE,
    "running": _LIVE,
    "failed": ("failed",),
    "done": ("record", "result"),
    "canceled": ("record",),
    None: (*_LIVE, "failed", "record", "result"),
}


class JobInfo(NamedTuple):
    """What is known of a job. Returned by `Job.info` and `Tasks.jobs`. Times are in UTC, and None if they are unknown.

    Attributes
    ----------
    id : str
        Identifies the job for `Tasks.job`.
    status : str
        As `Job.status` returns it.
    task : str
        The name of the task; empty if the job is unknown, or if its record was evicted or never written.
    args, kwargs : list, dict or None
        The arguments, in which each job is a `Job`. After a job has ended, None if they had more than 64 kB.
    tries : int
        How many tries have started.
    enqueued_at, due_at, started_at, finished_at : datetime or None
        When the job was enqueued, when its delay ends, when its running or last try started, and when it ended.
    progress : object
        The last value of `RunningJob.report`, or None.
    error : str
        Why the last failed try has failed, or the job itself; empty if none has.
    depends_on : list of str
        The ids of the jobs among its arguments. After it has returned a job, the id of that one.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...     tasks = Tasks("numbers", client, tries=2)
    ...     job = tasks.task(divmod).enqueue(1, "0")
    ...     tasks.drain()
    ...     info = job.info()
    ...     print(info.task, info.args, info.status, info.tries, info.error[:9])
    divmod [1, '0'] failed 2 TypeError
    """

    id: str
    status: JobStatus
    task: str = ""
    args: list[Any] | None = None
    kwargs: dict[str, Any] | None = None
    tries: int = 0
    enqueued_at: datetime | None = None
    due_at: datetime | None = None
    started_at: datetime | None = None
    finished_at: datetime | None = None
    progress: Any = None
    error: str = ""
    depends_on: list[str] = []  # noqa: RUF012 - only for a job of which nothing is known


class Failure(NamedTuple):
    """A job that has failed for good. Returned by `Tasks.failures`, and passed to the function of `Task.on_failure`.

    Attributes
    ----------
    id : str
        Identifies the job for `Tasks.job`.
    task : str
        The name of the task.
    args : list
        The positional arguments, in which each job is a `Job`.
    kwargs : dict
        The keyword arguments.
    tries : int
        How often the job was tried.
    reason : str
        Why the last try failed, in at most 300 characters.
    traceback : str
        The last 16,000 characters of that try's traceback. It is empty if the worker died.
    enqueued_at, failed_at : datetime or None
        When the job was enqueued, and when it failed, in UTC. None if an earlier release has stored no time.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...     tasks = Tasks("numbers", client)
    ...     job = tasks.task(divmod).enqueue(1, "0")
    ...     tasks.drain()
    ...     print([(failure.task, failure.args) for failure in tasks.failures()])
    [('divmod', [1, '0'])]
    """

    id: str
    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    tries: int
    reason: str
    traceback: str
    enqueued_at: datetime | None = None
    failed_at: datetime | None = None


def encode_record(
    status: JobStatus,
    value: bytes,
    tries: int,
    times: tuple[float | None, float],
    error: str,
    progress: bytes,
) -> bytes:
    """Return the record of a job that is done or canceled: a line of JSON, its progress, and its call."""
    has_arguments = len(value) <= _CALL_MAX
    if not has_arguments:
        value = encode_job(task_of(value), (), {}, None, enqueued_in(value))[0]
    reason = to_json(error) if error else b'""'
    fields = status.encode(), tries, times[0] or 0, times[1], reason, has_arguments, progress, value
    return b'["%b", %d, %.6f, %.6f, %b, %d]\n%b\n%b' % fields


def call_of(store: JobStore, value: bytes) -> tuple[str, list[Any], dict[str, Any]]:
    """Return the task and the arguments of a job. They are empty for an item that is not a job."""
    try:
        job = decoded(value, store.job)
    except (ValueError, RecursionError):
        return "", [], {}
    is_handler = "handles" in rules_of(value)
    return job["task"], [handled_failure(store, job, None)] if is_handler else job["args"], job["kwargs"]


def handled_failure(store: JobStore, handler: dict[str, Any], failed: Mapping[str, bytes] | None) -> Failure:
    """Return the argument of a handler's job. `failed` has the failed job, if the handler's was too small for it."""
    id, fields = handler["rules"]["handles"], handler["failure"]
    value = (failed or {}).get(id) or (fields["call"] or "").encode()
    item = StoredItem(0, 0, id.encode(), 0, 0.0, fields["tries"], fields["reason"], value)
    return failure_of(store, item, fields["last_try"])._replace(
        task=handler["task"].removesuffix(handler_name(""))
    )


def failure_of(store: JobStore, item: StoredItem, last_try: dict[str, Any]) -> Failure:
    """Return the record of a failed item, given the record of its last try."""
    times = _datetime(enqueued_in(item.value)), _datetime(last_try.get("finished"))
    call = call_of(store, item.value)
    return Failure(
        store.public_id(item.name.decode()),
        *call,
        item.tries,
        item.consumer,
        last_try.get("trace", ""),
        *times,
    )


def failures_of(store: JobStore) -> list[Failure]:
    """Return the failed jobs of a store, oldest first."""
    kv = store.client.kv
    traces = {entry.key: entry.value for entry in kv.range(store.keys.traces)}
    failures = []
    for item in sorted(map(StoredItem.of, kv.range(store.keys.failed)), key=lambda item: item.created):
        simulated.note_read_failure(item.name.decode())
        failures.append(failure_of(store, item, json.loads(traces.get(store.keys.traces + item.name, "{}"))))
    return failures


def info_of(store: JobStore, job: str) -> JobInfo:
    """Return what is known of one job."""
    while True:
        state = store.read(job)
        with contextlib.suppress(CompactedError):
            infos, _ = _Page(store, state.revision).read(_PARTS[None], state.job, f"{state.job}/", None)
            return (infos[0] if infos else JobInfo(job, state.status))._replace(id=store.public_id(job))


def list_jobs(store: JobStore, status: str | None, task: str | None, after: str) -> Iterator[JobInfo]:
    """Yield the jobs whose ids follow `after`, in that order."""
    if status == "running" and (names := _held_jobs(store)) is not None:
        infos = (info_of(store, name) for name in names if name > after)
        yield from (info for info in infos if info.status == status and task in (None, info.task))
        return
    start: str | None = f"{after}/" if after else ""  # the keys of a job's notes come before this
    while start is not None:
        with contextlib.suppress(CompactedError):
            page, start = _Page(store, None).read(_PARTS[status], start, None, task)
            yield from (info for info in page if status in (None, info.status))


def _held_jobs(store: JobStore) -> list[str] | None:
    """Return the jobs that workers hold, sorted; None if the store has no index of them."""
    context = context_of(store.client)
    held = QueueSurvey(context.core, store.keys, context.timeout).held
    if held is None:
        return None
    return sorted(key.rpartition(b"/")[2].decode() for keys in held.values() for key in keys)


class _Page:
    """Reads the keys of the jobs in a range of ids, as of one revision."""

    def __init__(self, store: JobStore, revision: int | None) -> None:
        self._store = store
        self._revision = revision
        self._entries = defaultdict[str, dict[str, Entry]](dict)

    def read(
        self, parts: tuple[str, ...], start: str, end: str | None, task: str | None
    ) -> tuple[list[JobInfo], str | None]:
        """Return the first jobs in some parts of the queue, and where the next page starts."""
        next_start = None
        for part in parts:
            if len(names := self._read_part(part, start, end, _PAGE)) == _PAGE:
                end = next_start = f"{names[-1]}/"
        jobs = sorted(job for job in self._entries if end is None or job < end)
        if any(part not in ("record", "result") for job in jobs for part in self._entries[job]):
            for part in ("trace", "note"):
                self._read_part(part, jobs[0], f"{jobs[-1]}/", None)
        consumers = self._store.client.kv.range(
            self._store.keys.consumers, keys_only=True, revision=self._revision
        )
        living = {entry.key.rpartition(b"/")[2].decode() for entry in consumers}
        infos = [self._info(job, self._entries[job], living, task) for job in jobs]
        return [info for info in infos if info is not None], next_start

    def _read_part(self, part: str, start: str, end: str | None, limit: int | None) -> list[str]:
        prefix = self._store.key(part, "")
        entries = self._store.client.kv.range(
            prefix,
            start=prefix + start,
            end=None if end is None else prefix + end,
            limit=limit,
            keys_only=part == "result",
            revision=self._revision,
        )
        self._revision = self._revision or entries.revision
        names = [entry.key.rpartition(b"/")[2].decode(errors="replace") for entry in entries]
        for name, entry in zip(names, entries, strict=True):
            job, _, note = name.partition(".")
            self._entries[job][note or part] = entry
        return names

    def _info(
        self, job: str, entries: dict[str, Entry], living: set[str], task: str | None
    ) -> JobInfo | None:
        """Return the record of a job, unless it has another task than the one that is asked for."""
        live = entries.get(_LIVE[0]) or entries.get(_LIVE[1])
        if (entry := live or entries.get("failed")) is None or "result" in entries:
            info, value, has_arguments = _ended_info(job, entries.get("record"))
        else:
            item = StoredItem.of(entry)
            info = _live_info(job, item, living, entries) if live else _failed_info(job, item, entries)
            value, has_arguments = item.value, True
            if "progress" in entries:
                info = info._replace(progress=decode_result(entries["progress"].value))
        if task not in (None, name := task_of(value)):
            return None
        _, args, kwargs = call_of(self._store, value) if has_arguments else ("", None, None)
        return info._replace(
            id=self._store.public_id(job),
            task=name,
            args=args,
            kwargs=kwargs,
            enqueued_at=_datetime(enqueued_in(value)),
            depends_on=rules_of(value).get("needs", []),
        )


def _live_info(job: str, item: StoredItem, living: set[str], entries: dict[str, Entry]) -> JobInfo:
    runs = item.consumer in living and is_running(item)
    tries = item.tries - (item.consumer in living and not runs)  # a chore is no try
    error = entries["error"].value.decode() if "error" in entries else ""
    started = item.started or rules_of(item.value).get("started")
    return JobInfo(
        job,
        "running" if runs else "waiting",
        tries=tries,
        due_at=None if runs else _datetime(item.delayed_until),
        started_at=_datetime(started),
        error=error,
    )


def _failed_info(job: str, item: StoredItem, entries: dict[str, Entry]) -> JobInfo:
    simulated.note_read_failure(job)
    last_try = json.loads(entries["trace"].value) if "trace" in entries else {}
    started, finished = _datetime(last_try.get("started")), _datetime(last_try.get("finished"))
    return JobInfo(
        job, "failed", tries=item.tries, started_at=started, finished_at=finished, error=item.consumer
    )


def _ended_info(job: str, record: Entry | None) -> tuple[JobInfo, bytes, bool]:
    """Return the fields of a record, its call, and whether that has its arguments."""
    if record is None:
        return JobInfo(job, "done"), b"", False
    head, progress, value = record.value.split(b"\n", 2)
    status, tries, started, finished, error, has_arguments = json.loads(head)
    info = JobInfo(
        job, status, tries=tries, error=error, progress=decode_result(progress) if progress else None
    )
    return info._replace(started_at=_datetime(started), finished_at=_datetime(finished)), value, has_arguments


def _datetime(timestamp: float | None) -> datetime | None:
    return datetime.fromtimestamp(timestamp, UTC) if timestamp else None
