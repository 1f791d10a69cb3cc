"""The job that the calling code runs for: its progress, and the jobs that it enqueues."""

from __future__ import annotations

import collections
import contextvars
import functools
import hashlib
import json
import logging
import os
import threading
from typing import NamedTuple

from coterie._base.awaitables import in_thread
from coterie._base.exports import public
from coterie._cluster.client.cores import OUTAGES
from coterie.exceptions import QuotaError
from coterie.tasks._new_jobs import ARGUMENTS_MAX
from coterie.tasks._store import JobStore
from coterie.tasks._values import depth_in, encode_result

_log = logging.getLogger("coterie.tasks")
_PROGRESS_MAX = 64_000
# The tries that run in this process, by the identities of their `RunningJob` objects.
_runs: dict[int, Run] = {}
_counting = threading.Lock()


class RunningJob(NamedTuple):
    """The job that a task or a hook is running for. Returned by `current_job`.

    Attributes
    ----------
    id : str
        The job's `Job.id`, which is the same in all its tries. For a task of ``django.tasks``, the id of its result.
    task : str
        The name of the task.
    try_number : int
        The number of this try, from 1.
    tries : int
        How many tries the job has in all.

    Examples
    --------
    >>> from coterie.tasks import RunningJob
    >>> job = RunningJob("1f", "charge", try_number=5, tries=5)
    >>> job.try_number == job.tries  # the last try
    True
    """

    id: str
    task: str
    try_number: int
    tries: int

    def report(self, value: object) -> None:
        """Store the job's progress, which `Job.info` returns. It may be any value of up to 64 kB that a result may be.

        Each call waits for one write. An outage or a full store is only logged. After the try, the call does nothing.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks, current_job
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("shop", client)
        ...     job = tasks.task(lambda: current_job().report({"rows": 40})).enqueue()
        ...     tasks.drain()
        ...     print(job.info().progress)
        {'rows': 40}
        """
        if len(progress := encode_result(value)) > _PROGRESS_MAX:
            raise ValueError(f"the progress has {len(progress):,} bytes, and the limit is 64 kB")
        if (run := _runs.get(id(self))) is None:
            return
        run.progress = progress
        try:
            run.store.write([("put", run.store.keys.note(run.name, "progress"), progress)])
        except (QuotaError, *OUTAGES) as error:
            _log.warning("the progress of %s is not stored: %s", self.id, error)

    async def areport(self, value: object) -> None:
        """Do as `report` does, without blocking the event loop."""
        await in_thread(functools.partial(self.report, value))


class Run:
    """A try in this process, from its first hook to its last."""

    #: The last value of `RunningJob.report`, encoded.
    progress = b""
    #: An error that fails the job, even if the task catches it.
    violation: Exception | None = None
    # How often the try has enqueued each call.
    _calls: collections.Counter[str] | None = None

    def __init__(
        self, store: JobStore, name: str, job: RunningJob, value: bytes, *, is_drained: bool
    ) -> None:
        self.store = store
        #: The last part of the key of the job's item.
        self.name = name
        self.job = job
        self.is_drained = is_drained
        self._value = value
        self.process = os.getpid()
        #: The ids of the jobs that the try has enqueued, each with the key that records it, if any.
        self.children: dict[str, bytes] = {}
        #: Those whose results stay for it.
        self.kept: set[str] = set()
        self._recorded = 0
        _runs[id(job)] = self

    @property
    def has_records(self) -> bool:
        """Whether the try has recorded children."""
        return self._recorded > 0

    @property
    def depth(self) -> int:
        """How many ancestors the job has."""
        return depth_in(self._value)

    def end(self) -> None:
        """Note that the try has ended. A thread or an asyncio task that it has left no longer counts as part of it."""
        del _runs[id(self.job)]

    def record_for(self, call: object) -> bytes:
        """Return the key that names the job of a call, which is the same in each try; nothing after too many calls.

        `call` has only the types of JSON.
        """
        digest = hashlib.sha256(json.dumps(call, sort_keys=True).encode()).hexdigest()[:32]
        with _counting:
            if self._recorded >= ARGUMENTS_MAX + 1:  # the parts of the largest join, and the join
                return b""
            self._recorded += 1
            self._calls = self._calls or collections.Counter()
            self._calls[digest] += 1
            return self.store.keys.child(self.name, f"{digest}.{self._calls[digest]}")

    def recall(self, records: list[bytes]) -> list[str | None]:
        """Return the jobs of other queues that an earlier try has recorded. Raise `TaskError` if it is too late for any."""
        values = self.store.read_values(records)
        if None in values:
            self.store.check_parent(self.name)
        return [None if value is None else value.decode() for value in values]

    def note_canceled(self, child: str) -> None:
        """Let a later try enqueue a child again that this one has canceled."""
        if record := self.children.get(child):
            self.kept.discard(child)
            self.store.write([("delete", record, False)])

    def forget(self, record: bytes) -> None:
        """Undo the latest `record_for` of a call, because a rollback has canceled its job. A later try enqueues it again."""
        self.store.write([("delete", record, False)])
        with _counting:
            self._recorded -= 1
            if self._calls is not None:
                self._calls[record.decode().split(".")[-2]] -= 1


current = contextvars.ContextVar[Run | None]("coterie.tasks.current_job", default=None)


def current_run() -> Run | None:
    """Return the try that the calling code runs for, unless it has ended. A fork has none, as it counts calls by itself."""
    run = current.get()
    return run if run is not None and id(run.job) in _runs and run.process == os.getpid() else None


@public("coterie.tasks")
def current_job() -> RunningJob | None:
    """Return the job that the calling code runs for; None outside of a job, as when a task is called directly.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks, current_job
    >>> with coterie.connect("memory:") as client:
    ...     tasks = Tasks("shop", client)
    ...     job = tasks.task(lambda: current_job().try_number).enqueue()
    ...     tasks.drain()
    ...     print(job.result(), current_job())
    1 None
    """
    return None if (run := current.get()) is None else run.job
