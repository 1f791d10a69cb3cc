"""The job that the calling code runs for: its progress, and the jobs that it enqueues."""

from __future__ import annotations

import collections
import contextlib
import contextvars
import dataclasses
import functools
import hashlib
import json
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, overload

from coterie._base.awaitables import in_thread
from coterie._base.exports import public
from coterie._base.thread_starts import LaterThreads, call_at_each_start, is_only_thread
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.recipes.queues.messages import Parent, ParentEnded, ReadChildren, RecordChildren, Report
from coterie._cluster.recipes.queues.new_items import BATCH_MAX
from coterie._cluster.recipes.queues.producers_sync import error_of
from coterie._coterie import forks_generation
from coterie.exceptions import QuotaError
from coterie.tasks._annotations import Annotations
from coterie.tasks._store import Attempt, JobCall, JobStore
from coterie.tasks._values import encode_result

if TYPE_CHECKING:
    import asyncio

    from coterie.tasks._process.running import Interruption, Scope

_log = logging.getLogger("coterie.tasks")
#: The most jobs that one job may have among its arguments, and the most children of one try that a retry recognizes.
ARGUMENTS_MAX = 10_000
_PROGRESS_MAX = 64_000
_LACKS_ROOM = "_child_lacks_room"
_CAUSES_MAX = 8
# No annotation rebuilds a progress.
_PROGRESS = Annotations("report", None)
# The tries that run in this process, and those of them that own the threads which they start.
_runs: set[Run] = set()
_sole_runs: list[Run] = []
_counting = threading.Lock()


@dataclasses.dataclass
class Host:
    """What runs a try: a job's process, a drain, or a simulated worker."""

    #: Whether no other job can run meanwhile.
    is_drained: bool = False
    #: Whether the threads that a try starts belong to it. Among several jobs, a pool's thread may work for any.
    has_one_job: bool = False
    is_stopping: Callable[[], bool] = bool


#: The host of the tries of a job's process.
this_process = Host()


class _JobFields(NamedTuple):
    id: str
    task: str
    try_number: int
    tries: int


class RunningJob(_JobFields):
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

    # It has no try if it is a stand-in or a copy.
    _run: Run | None = None

    def __getstate__(self) -> None:
        """Leave the try out of a pickle."""

    @property
    def args(self) -> list[Any]:
        """The positional arguments, as the function gets them."""
        return [] if self._run is None else self._run.call.args[self._run.call.added_args :]

    @property
    def kwargs(self) -> dict[str, Any]:
        """The keyword arguments, as the function gets them."""
        return {} if self._run is None else dict(self._run.call.kwargs)

    @property
    def headers(self) -> dict[str, str]:
        """What the hooks of `Tasks.around_enqueue` have set. A failure handler has the headers of the failed job."""
        return {} if self._run is None else dict(self._run.call.job.get("headers", {}))

    @property
    def group(self) -> str | None:
        """The `group` of `Task.options`, as text. Children have it only if the job passes it on."""
        return None if self._run is None else self._run.call.job.get("rules", {}).get("group")

    @property
    def is_stopping(self) -> bool:
        """Whether the job's worker has been asked to stop. A long job can then save its progress, and raise `Postpone`."""
        return self._run is not None and self._run.host.is_stopping()

    def report(self, value: object) -> None:
        """Store the job's progress, which `Job.info` returns. It may have up to 64 kB, of types that need no annotation.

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
        try:
            progress = encode_result(value, _PROGRESS)
        except TypeError as error:
            raise TypeError(
                f"report the progress as plain data, such as a dict of numbers: {error}"
            ) from None
        if len(progress) > _PROGRESS_MAX:
            raise ValueError(f"the progress has {len(progress):,} bytes, and the limit is 64 kB")
        if (run := self._run) is None or run.is_over:
            return
        try:
            if not run.store.change(Report(run.name, progress))[0].changed:
                _log.warning("the progress of %s is not stored: the store is nearly full", self.id)
        except (QuotaError, *OUTAGES) as error:
            _log.warning("the progress of %s is not stored: %s", self.id, error)

    async def areport(self, value: object) -> None:
        """Do as `report` does, without blocking the event loop."""
        await in_thread(functools.partial(self.report, value))


class Run:
    """A try in this process, from its first hook to its last."""

    #: An error that fails the job, even if the task catches it.
    violation: Exception | None = None
    #: Set by another thread when the try is past its time limit.
    interruption: Interruption | None = None
    is_over = False
    #: The threads that the try has started, if its host has one job.
    threads: weakref.WeakSet[threading.Thread] | LaterThreads | None = None
    _job: RunningJob | None = None
    # How often the try has enqueued each call.
    _calls: collections.Counter[str] | None = None
    _recorded = 0

    def __init__(
        self,
        store: JobStore,
        attempt: Attempt,
        call: JobCall,
        host: Host,
        waiter: asyncio.Task[Any] | Scope | None,
    ) -> None:
        self.store = store
        #: The id by which the store knows the job.
        self.name = attempt.job
        self.number = attempt.number
        self.call = call
        self.host = host
        #: What awaits the try's coroutines, until it ends.
        self.waiter = waiter
        #: How many ancestors the job has.
        self.depth = attempt.depth
        #: Differs from `forks_generation()` in a process that the try has forked.
        self.generation = forks_generation()
        #: The ids of the jobs that the try has enqueued, each with the name of its record if `remember` wrote one.
        self.children: dict[str, str] = {}
        #: Those whose results stay for it.
        self.kept: set[str] = set()
        #: Those that a later try may enqueue anew, each with the name of its record and the jobs among its arguments.
        self.repeatable: dict[str, tuple[str, Sequence[str]]] = {}
        _runs.add(self)
        if host.has_one_job:
            if sys.version_info >= (3, 12):
                _follow_threads()
            elif not host.is_drained or is_only_thread():  # beside a drain, a server may start threads
                self.threads = LaterThreads()
            _sole_runs.append(self)

    def end(self) -> None:
        """Note that the try has ended. A thread or an asyncio task that it has left no longer counts as part of it."""
        self.is_over = True
        self.waiter = self._job = None
        _runs.remove(self)
        if self.host.has_one_job:
            _sole_runs.remove(self)

    def job(self) -> RunningJob:
        """Return what the task sees of the try."""
        if (job := self._job) is None:
            job = RunningJob(
                self.store.public_id(self.name), self.call.task.name, self.number, self.call.tries
            )
            job._run = self  # noqa: SLF001 - a class of this module
            self._job = None if self.is_over else job  # a cycle would keep the arguments alive
        return job

    def as_parent(self, store: JobStore, tries: int) -> Parent:
        """Return how a store knows this job, when it enqueues children there that have so many tries."""
        return Parent(self.depth, self.name if store is self.store else "", tries > 1)

    def record_for(self, call: object) -> str:
        """Return the name of the record of a call's job, which is the same in each try; nothing after too many calls.

        `call` has only the types of JSON.
        """
        digest = hashlib.sha256(json.dumps(call, sort_keys=True).encode()).hexdigest()[:32]
        with _counting:
            if self._recorded >= ARGUMENTS_MAX + 1:  # the parts of the largest join, and the join
                return ""
            self._recorded += 1
            self._calls = self._calls or collections.Counter()
            self._calls[digest] += 1
            return f"{digest}.{self._calls[digest]}"

    def recall(self, store: JobStore, records: Sequence[str]) -> list[str | None]:
        """Return the jobs of a store that an earlier try has remembered. Raise `TaskError` if it is too late for any."""
        if (children := self.store.ask(ReadChildren(self.name, records))) is None:
            raise error_of(ParentEnded(), 0)
        known = [child for child in children if child is not None]
        # A job whose result has expired is unknown.
        repeated = {
            child.id
            for child, state in zip(known, store.read_states([child.id for child in known]), strict=True)
            if state.status == "canceled"
            or (child.is_forgotten_when_done and state.status in ("done", "unknown"))
        }
        return [None if child is None or child.id in repeated else child.id for child in children]

    def remember(self, children: Sequence[tuple[str, str]], tries: int) -> None:
        """Record children with so many tries, which their own command cannot record. Each has its record and its id."""
        self.store.change(RecordChildren(self.name, children, tries > 1))

    def fix_children(self, jobs: Iterable[str]) -> None:
        """Let no later try repeat some children, or those that they need. A job with one try is about to get them.

        A later try must pass it the same jobs, or its call would count as a new one.
        """
        fixed: dict[str, str] = {}
        unseen = [*jobs]
        while unseen:
            if (id := unseen.pop()) in self.repeatable and id not in fixed:
                fixed[id], needs = self.repeatable[id]
                unseen += needs
        children = [(record, id) for id, record in fixed.items()]
        for at in range(0, len(children), BATCH_MAX):
            self.remember(children[at : at + BATCH_MAX], 1)
        for id in fixed:
            self.repeatable.pop(id, None)

    def note_canceled(self, child: str) -> None:
        """Delete the record of a remembered child, whose status may be unknown by the time of a later try."""
        if record := self.children.get(child):
            self.remember([(record, "")], 0)

    def forget(self, record: str) -> None:
        """Undo the latest `record_for` of a call, because a rollback has canceled its job. A later try enqueues it again."""
        self.remember([(record, "")], 0)
        with _counting:
            self._recorded -= 1
            if self._calls is not None:
                self._calls[record.partition(".")[0]] -= 1

    @contextlib.contextmanager
    def enqueuing(self) -> Iterator[None]:
        """Mark the error of a child that finds no room. If it ends the try, the job runs again without losing one."""
        try:
            yield
        except QuotaError as error:
            vars(error)[_LACKS_ROOM] = self.call.tries > 1
            raise


def lacks_room(error: BaseException | None) -> bool:
    """Return whether an exception was marked by `Run.enqueuing`, or follows from one that was."""
    for _ in range(_CAUSES_MAX):
        if error is None or vars(error).get(_LACKS_ROOM):
            return error is not None
        if isinstance(error, BaseExceptionGroup):
            return all(map(lacks_room, error.exceptions))
        error = error.__cause__
    return False


current = contextvars.ContextVar[Run | None]("coterie.tasks.current_job", default=None)


class JobExecutor(ThreadPoolExecutor):
    """The default executor of an event loop. Its threads outlast a try, so each call brings its try along."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        return super().submit(self._call, current.get(), functools.partial(function, *args, **kwargs))

    def _call(self, run: Run | None, function: Callable[[], object]) -> object:
        token = current.set(run)
        try:
            return function()
        finally:
            current.reset(token)


def find_run(job: str) -> Run | None:
    """Return the try of a job that runs in this process."""
    return next((run for run in _runs.copy() if run.name == job), None)


def current_run() -> Run | None:
    """Return the try that the calling code runs for, unless it has ended. A fork has none, as it counts calls by itself."""
    run = current.get() or (_owner_of_thread() if _sole_runs else None)
    return run if run is not None and not run.is_over and run.generation == forks_generation() else None


def _owner_of_thread() -> Run | None:
    return next(
        (run for run in _sole_runs.copy() if run.threads and threading.current_thread() in run.threads), None
    )


@functools.cache
def _follow_threads() -> None:
    call_at_each_start(_adopt)


def _adopt(thread: threading.Thread) -> None:
    if _sole_runs and (run := current_run()) is not None:
        if not isinstance(run.threads, weakref.WeakSet):
            run.threads = weakref.WeakSet()
        run.threads.add(thread)


@overload
def current_job(*, stand_in: Literal[True]) -> RunningJob: ...
@overload
def current_job(*, stand_in: bool = False) -> RunningJob | None: ...
@public("coterie.tasks")
def current_job(*, stand_in: bool = False) -> RunningJob | None:
    """Return the job that the calling code runs for; None outside of a job, as when a task is called directly.

    With `stand_in`, it returns a job there too: the only try of a job without id and arguments, whose `RunningJob.report`
    stores nothing, and whose worker never stops.

    In a process with one job, it also works in the threads that the try has started, until the try ends.
    Under `Tasks.drain` on Python 3.11, that requires a program without other threads.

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
    >>> current_job(stand_in=True).is_stopping
    False
    """
    if (run := current.get() or _owner_of_thread()) is not None:
        return run.job()
    return RunningJob("", "", 1, 1) if stand_in else None
