"""The classes that programs use: `Tasks`, `Task` and `Job`."""

from __future__ import annotations

import copy
import functools
import inspect
import itertools
import json
import operator
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime, timedelta, tzinfo
from math import inf
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, cast, get_args, overload
from uuid import UUID

from coterie._base import simulated
from coterie._base.awaitables import in_thread
from coterie._base.durations import in_seconds
from coterie._cluster.client.arguments import refused, seconds, text, whole_number
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.connect.interface_sync import Client, WorkQueue
from coterie._cluster.recipes.caches.results import DEFAULT_RESERVE
from coterie._cluster.recipes.queues.backlog import checked_delay
from coterie._cluster.recipes.queues.survey import TaskCounts
from coterie._serialization.settings.named import parse_selection
from coterie.exceptions import ConfigError
from coterie.tasks import _framework as framework
from coterie.tasks._batches import Arguments, Batches, JobOptions
from coterie.tasks._cells import may_replace_task, note_task, with_hook
from coterie.tasks._counts import count_tasks
from coterie.tasks._draining import Drain
from coterie.tasks._jobs import Job
from coterie.tasks._modules import HasStore, running_module
from coterie.tasks._plans import Plan, plan_for
from coterie.tasks._records import Failure, JobInfo, failures_of, list_jobs
from coterie.tasks._running import delay_or_now
from coterie.tasks._schedules import Cron, Scheduler
from coterie.tasks._simulated import SimulatedJobProcess
from coterie.tasks._states import JobStatus
from coterie.tasks._store import (
    DEFAULT_BUDGET,
    DEFAULT_RESULT_TTL,
    Hook,
    JobStore,
    TaskSpec,
    handler_name,
)
from coterie.tasks._worker import Options, Worker, log_store, run_worker

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
_Hook = TypeVar("_Hook", bound=Hook)
_Handler = TypeVar("_Handler", bound=Callable[[Failure], object])
#: What a type checker accepts as an argument for any parameter, because a result will take its place.
_Jobs = Job[Any] | Sequence[Job[Any]]
_Store = TypeVar("_Store", bound=JobStore)


class Tasks(HasStore):
    """A work queue, and the functions that its workers may run.

    Parameters
    ----------
    name
        The name of the queue.
    client
        A client for threads, or an address to connect to on first use. By default, the client of `coterie worker`, or
        outside of a worker that of ``coterie.connect()``. Unless you give a client, it goes on with a cluster that was
        restored or replaced.
    result_ttl
        Seconds for which the result of a job is kept. Here and elsewhere, a `timedelta` can stand for seconds.
    result_budget
        The space for all results, in bytes or like ``"1 GiB"``. The oldest results are evicted to stay within it. On
        Coterie's members, results also use at most an eighth of the store's free space.
    reserve
        The fraction of the store's quota that a backlog must leave free for locks and other keys. If other data has
        filled the store, `Task.enqueue` succeeds until the jobs take about as much space as is still free.
    wait_for_commit
        Whether a job that is enqueued in a transaction of Django waits for the commit, and is canceled by a rollback. See
        :doc:`/django`.
    **settings
        `tries`, `ttl` and `retry_delays`, as for `coterie.client.Client.queue`.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...     tasks = Tasks("sums", client)
    ...
    ...     @tasks.task
    ...     def add(a, b):
    ...         return a + b
    ...
    ...     job = add.enqueue(2, 3)
    ...     tasks.drain()
    ...     print(job.result())
    5
    """

    def __init__(
        self,
        name: str = "tasks",
        client: Client | str | None = None,
        *,
        result_ttl: float | timedelta = DEFAULT_RESULT_TTL,
        result_budget: int | str = DEFAULT_BUDGET,
        reserve: float = DEFAULT_RESERVE,
        wait_for_commit: bool = False,
        **settings: object,
    ) -> None:
        if client is not None and not isinstance(client, (Client, str)):
            raise refused("client", client, "an address, a client from coterie.connect, or a member")
        own = None if isinstance(client, str) else client
        self._store = new_store(
            name, own, result_ttl, result_budget, {**settings, "reserve": reserve}, JobStore
        )
        if isinstance(client, str):
            self._store.use_address(client)
        self._store.waits_for_commit = _checked_flag("wait_for_commit", wait_for_commit)
        self._store.origin = running_module(sys._getframe())  # noqa: SLF001 - documented, despite its name

    @property
    def client(self) -> Client:
        """The client that enqueues jobs and stores their results."""
        return self._store.client

    @property
    def queue(self) -> WorkQueue:
        """The underlying work queue, which holds the job counts and the failed jobs."""
        return self._store.queue

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        time_limit: float | timedelta | None = None,
        tries: int | None = None,
        retry_delays: Iterable[float | timedelta] | None = None,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        priority: int = 0,
        max_lateness: float | timedelta | None = None,
        rate: int | None = None,
        per: float | timedelta | None = None,
        rate_name: str | None = None,
        concurrency: int | None = None,
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...
    def task(
        self,
        function: Callable[..., object] | None = None,
        /,
        *,
        name: str | None = None,
        time_limit: float | timedelta | None = None,
        tries: int | None = None,
        retry_delays: Iterable[float | timedelta] | None = None,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        priority: int = 0,
        max_lateness: float | timedelta | None = None,
        rate: int | None = None,
        per: float | timedelta | None = None,
        rate_name: str | None = None,
        concurrency: int | None = None,
    ) -> object:
        """Register a function as a task. Use it as a decorator, with or without arguments.

        A name can be registered only once. But a notebook's cell may replace a task that an earlier run of a cell has
        registered. Waiting jobs and earlier `Task` objects then use the new function and its settings.

        Parameters
        ----------
        function
            A function or a coroutine function, whose arguments and result have the types that `Task.enqueue` lists.
        name
            The name by which jobs refer to the task. By default, that of the function.
        time_limit
            Seconds after which the job's process is killed, and the try counts as failed. By default, the worker's time
            limit.
        tries
            How often a job is tried. By default, the number of the `Tasks` object.
        retry_delays
            The seconds to wait before each retry; the last number repeats. By default, those of the `Tasks` object.
        every
            The length of a period in seconds. In each period, the workers together enqueue one job without arguments.
            If the previous job is still waiting, it becomes due instead. Periods are counted from 1970 in UTC, and a
            new task runs at once. Each worker goes by its own clock: a wrong one can cause extra jobs and a warning,
            but holds the schedule up for at most one period and a minute.
        cron
            The times of such jobs, as a cron expression with five fields or ``"@daily"`` and the like.
            It needs the extra ``cron``. A new task runs at once only in the first minute of a period.
        timezone
            The time zone of `cron`, such as ``"Europe/Berlin"``. By default, UTC. As in Debian's cron, a job for a
            fixed time runs once on the day of a change to or from daylight saving time: right after the change if
            that time is skipped, and at the first occurrence if it is repeated. With ``*`` for the hour or the
            minute, a job follows the clock.
        priority
            The priority of the task's jobs, unless `Task.options` sets another. A lower number comes first.
        max_lateness
            For a periodic task: seconds after the start of a period, from which on its job no longer starts. It is then
            canceled or not enqueued, with a warning. Retries are not limited.
        rate, per
            All workers together start at most `rate` tries in any `per` seconds. A job that waits for its turn uses no
            try and no slot, and keeps its place among the task's jobs. `drain` ignores the limit.
        rate_name
            Lets the task share its allowance with other tasks, and with ``client.rate_limit(rate_name, rate, per=per)``.
            All of them need the same `per`.
        concurrency
            At most this many of the task's jobs run at a time, over all workers. If workers differ in this number or in
            `rate`, the lowest holds.
        """
        if function is None:
            limits: dict[str, Any] = {"time_limit": time_limit, "tries": tries, "max_lateness": max_lateness}
            schedule: dict[str, Any] = {"every": every, "cron": cron, "timezone": timezone}
            limits["retry_delays"] = None if retry_delays is None else _checked_delays(retry_delays)
            limits |= {"rate": rate, "per": per, "rate_name": rate_name, "concurrency": concurrency}
            return functools.partial(self.task, name=name, priority=priority, **limits, **schedule)
        if not callable(function):
            raise refused("function", function, "a function; give a name as name=…")
        name = function.__name__ if name is None else text("name", name)
        if name in self._store.tasks and not may_replace_task(self._store, name):
            raise ConfigError(f"{self!r} already has a task {name!r}: give one of them another name=")
        if cron is not None and every is not None:
            raise ConfigError(f"the task {name!r} has both every= and cron=: remove one of them")
        if cron is None and timezone is not None:
            raise ConfigError(f"the task {name!r} has timezone= without cron=: add a cron expression")
        if cron is None and every is None and max_lateness is not None:
            raise ConfigError(f"the task {name!r} has max_lateness= but no schedule: add every= or cron=")
        if isinstance(function, Task) and function.name == name and name in self._store.tasks:
            function = self._store.tasks[name].function  # or ``add = tasks.task(add)`` would call itself
        spec = TaskSpec(
            function, name, optional_seconds("time_limit", time_limit), optional_seconds("every", every)
        )
        spec.tries = optional_count("tries", tries)
        if retry_delays is not None:
            spec.retry_delays = _checked_delays(retry_delays)
        spec.priority = operator.index(priority)
        spec.max_lateness = optional_seconds("max_lateness", max_lateness) or inf
        spec.rate = _checked_rate(name, rate, per)
        spec.rate_name = None if rate_name is None else _checked_rate_name(self._store, spec, rate_name)
        spec.concurrency = optional_count("concurrency", concurrency)
        spec.cron = None if cron is None else Cron(cron, timezone)
        if spec.every or spec.cron:
            spec.encoded((), {})
        self._store.tasks[name] = spec
        note_task(self._store, name)
        return Task(self._store, spec, function)

    def around_process(self, hook: _Hook) -> _Hook:
        """Register a hook that each job's process runs before its first job, and resumes after its last.

        A hook takes no arguments. It is a generator function with one ``yield``, or returns a context manager. It may be
        asynchronous. A function that does neither is only called.

        If the hook raises an exception at the start, the worker logs it and starts another process; a burst fails
        instead. After a stop or ``max_jobs``, a process finishes its hooks and exits normally, so ``atexit`` handlers run.
        It is killed if its threads keep it alive for five more seconds.

        In a notebook, a hook replaces the one that an earlier run of the cell has registered, or one of the same name.
        """
        store = self._store
        store.process_hooks = with_hook(store, "process hook", store.process_hooks, _checked_hook(hook))
        return hook

    def around_job(self, hook: _Hook) -> _Hook:
        """Register a hook, as for `around_process`, that runs around each try. Its ``yield`` raises what the task raises.

        If the hook raises an exception before the task, the job waits and keeps its tries. If it raises one after the
        task has returned, the job fails at once, and is not retried.
        """
        store = self._store
        store.job_hooks = with_hook(store, "job hook", store.job_hooks, _checked_hook(hook))
        return hook

    def failures(self) -> list[Failure]:
        """Return the jobs that have failed for good, oldest first."""
        return failures_of(self._store)

    async def afailures(self) -> list[Failure]:
        """Do as `failures` does, without blocking the event loop."""
        return await in_thread(self.failures)

    def jobs(
        self,
        *,
        status: JobStatus | None = None,
        task: str | Task[..., Any] | None = None,
        limit: int | None = None,
        after: str | None = None,
    ) -> list[JobInfo]:
        """Return the records of the jobs with a status and a task, by default of all, in the order of their ids.

        Jobs that are done or canceled are included for `result_ttl`. For pages, give a `limit`, and as `after` the id of
        the previous page's last job. A page of a rare task may have to read many other jobs.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("numbers", client)
        ...     jobs = tasks.task(abs).enqueue_many(zip(range(5)))
        ...     first = tasks.jobs(status="waiting", limit=3)
        ...     second = tasks.jobs(status="waiting", limit=3, after=first[-1].id)
        ...     print([job.args for job in first + second])
        [[0], [1], [2], [3], [4]]
        """
        if status not in (None, *(statuses := get_args(JobStatus)[:-1])):
            raise refused("status", status, f"one of {', '.join(map(repr, statuses))}")
        name = task.name if isinstance(task, Task) else None if task is None else text("task", task)
        infos = list_jobs(self._store, status, name, "" if after is None else text("after", after))
        return [*itertools.islice(infos, optional_count("limit", limit))]

    async def ajobs(
        self,
        *,
        status: JobStatus | None = None,
        task: str | Task[..., Any] | None = None,
        limit: int | None = None,
        after: str | None = None,
    ) -> list[JobInfo]:
        """Do as `jobs` does, without blocking the event loop."""
        return await in_thread(
            functools.partial(self.jobs, status=status, task=task, limit=limit, after=after)
        )

    def counts(self) -> dict[str, TaskCounts]:
        """Return for each task that has jobs how many wait, run and have failed, and why they wait.

        Members answer at once, however long the queue is. On etcd, the call reads the whole queue.
        """
        return count_tasks(self._store)

    def job(self, id: str) -> Job[Any]:
        """Return the job with this `Job.id`, for example in another process."""
        return Job(self._store, text("id", id))

    def work(
        self,
        *,
        concurrency: int | None = None,
        time_limit: float | timedelta | None = None,
        burst: bool = False,
        max_jobs: int | None = None,
        fork: bool = False,
        settings: bool | Iterable[str] = True,
        processes: int | None = None,
        metrics: str | None = None,
    ) -> None:
        """Run `concurrency` jobs at a time, by default one for each CPU, as `coterie worker` does.

        Each job has a process to itself, unless you limit the number of `processes`. The jobs then share them:
        coroutines run on a process's event loop, and functions in its threads. With `metrics`, which is ``host:port``,
        the worker serves metrics for Prometheus and health checks.

        `time_limit` applies to tasks that have no time limit of their own. A process is replaced after `max_jobs` jobs.
        With `burst`, the call returns as soon as no job can start. After Ctrl-C, the call takes no more jobs, and returns
        when the running jobs have ended. A second Ctrl-C kills the running jobs, and returns them to the queue without
        using up a try; a job with only one try fails instead.

        Each process imports the module that holds this object, or your script if the call is under
        ``if __name__ == "__main__":``. If no module holds it, as in a notebook, the processes are forked. Where that is
        unsafe or impossible, for example because a connection is open, they receive the tasks as pickles.

        With ``settings=["shop.config", "shop.flags.DRY_RUN"]``, a process gets the program's values of exactly those
        modules or globals after its import. With ``settings=[]``, it keeps the values of its own import. Without
        `settings`, the call raises `ConfigError` if a global differs from the process's. With `fork`, the processes
        inherit everything, including connections. A module that cannot be imported twice needs that.

        Programs that a job starts end with its process. To let one outlive it, pass ``start_new_session=True`` to
        `subprocess.Popen`, or on Windows ``creationflags=CREATE_BREAKAWAY_FROM_JOB``.

        A job's process never serves a ``local:`` directory. The worker serves those of the tasks and of Django's
        caches. If jobs use another one, connect to it when your module is imported, so that the worker serves it
        too.

        With a ``memory:`` client and only `burst`, the jobs run as in `drain`, except that periodic jobs are enqueued
        and delayed jobs stay.

        `Pool` has the rules for ``settings``. A global that an ``around_process`` hook assigns is the process's own.
        """
        options = Options(
            optional_count("concurrency", concurrency),
            optional_seconds("time_limit", time_limit),
            optional_count("max_jobs", max_jobs),
            burst,
            optional_count("processes", processes),
            metrics,
        )
        selection = parse_selection(settings)
        if simulated.current.process is not None:
            # The default must not depend on the machine, or a seed would not replay.
            # The jobs of a simulated worker are threads in any case, and it opens no port.
            options = options._replace(concurrency=options.concurrency or 1, processes=None, metrics=None)
            Worker({self._store: Plan(forwards=False)}, options, SimulatedJobProcess).run()
        elif (
            options == Options(None, None, None, burst=True)
            and not fork
            and context_of(self.client).capabilities.is_in_memory
        ):
            Scheduler(self._store).enqueue_due()
            Drain([self._store], skips_delays=False).run()
        else:
            log_store(self._store)
            run_worker({self._store: plan_for(self._store, fork=fork, settings=selection)}, options)

    def drain(self) -> None:
        """Run all jobs in this process, for a test. Retries and delays pass at once, and no periodic job is enqueued.

        Under pytest, unittest or Django's test runner, it takes only the jobs that this process has enqueued, unless the
        store is in this process.

        The time limit of a plain function is enforced only in the main thread. On Windows, it does not interrupt the
        wait for a lock or a socket.

        Raises
        ------
        TaskError
            If the jobs do not come to an end, because a task always enqueues another or postpones itself.
        """
        self._release_held_jobs()
        Drain([self._store]).run()

    async def adrain(self) -> None:
        """Run all jobs as `drain` does, with their coroutines on the running event loop."""
        if self._store.waits_for_commit and framework.chooses_threads():
            await framework.to_async(self._release_held_jobs)()
        await Drain([self._store]).run_in_loop()

    def _release_held_jobs(self) -> None:
        if self._store.waits_for_commit and (holds := framework.transaction_holds()):
            holds.release_all()

    def __repr__(self) -> str:
        return repr(self._store)


class Task(Generic[P, R_co]):
    """A function that `Tasks.task` has registered. Calling it runs the function in this process.

    Attributes
    ----------
    name : str
        The name by which jobs refer to the task.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...
    ...     @Tasks("mails", client).task
    ...     def greet(name):
    ...         return f"Hello, {name}"
    ...
    ...     print(greet("Ann"), greet.options(delay=60).enqueue("Bob").status())
    Hello, Ann waiting
    """

    def __init__(self, store: JobStore, spec: TaskSpec, function: Callable[P, R_co]) -> None:
        functools.update_wrapper(self, function)
        self.name = spec.name
        self._store = store
        self._spec = spec
        self._options: dict[str, Any] = {}

    def _latest_spec(self) -> TaskSpec:
        """Return the latest definition. A worker's store lacks the tasks that could not be sent to it."""
        return self._store.tasks.get(self.name, self._spec)

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Run the function in this process."""
        return cast("R_co", self._latest_spec().function(*args, **kwargs))

    @overload
    def enqueue(self: Task[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    def enqueue(self: Task[P, Job[R]], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...
    @overload
    def enqueue(self, first: _Jobs, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    @overload
    def enqueue(self, first: Any, second: _Jobs, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    @overload
    def enqueue(self, first: Any, second: Any, third: _Jobs, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    def enqueue(self, /, *args: Any, **kwargs: Any) -> Job[Any]:
        """Add a job that calls the function with these arguments.

        Arguments and results may consist of None, `bool`, `int`, `float`, `str`, `bytes`, `list`, `tuple`, `set`,
        `frozenset`, `dict`, `uuid.UUID`, `decimal.Decimal`, and `datetime`'s dates, times and durations. A subclass
        arrives as its base type. A time zone other than a `zoneinfo.ZoneInfo` arrives as a fixed offset.

        The arguments may also contain up to 10,000 jobs of the same queue. The new job waits until those have ended, and
        gets their results in their places. Type checkers allow that among the first three positional arguments.

        In a job that is retried, the nth call with the same arguments returns the job that an earlier try has enqueued.

        Raises
        ------
        TypeError
            If the function does not take these arguments, or they contain another type.
        TaskError
            If the result of a job among the arguments is already gone.
        QuotaError
            If less than an eighth of the store is free.
        """
        return Job(self._store, *self._new_batches([(args, kwargs)]).store())

    @overload
    async def aenqueue(self: Task[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def aenqueue(self: Task[P, Job[R]], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...
    @overload
    async def aenqueue(self, first: _Jobs, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    @overload
    async def aenqueue(self, first: Any, second: _Jobs, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    @overload
    async def aenqueue(
        self, first: Any, second: Any, third: _Jobs, /, *args: Any, **kwargs: Any
    ) -> Job[Any]: ...
    async def aenqueue(self, /, *args: Any, **kwargs: Any) -> Job[Any]:
        """Do as `enqueue` does, without blocking the event loop. If the call is canceled, the job may have been added.

        Examples
        --------
        >>> import asyncio, coterie
        >>> from coterie.tasks import Tasks
        >>> async def main(tasks):
        ...     job = await tasks.task(divmod).aenqueue(7, 2)
        ...     await tasks.adrain()
        ...     return await job.aresult()
        >>> with coterie.connect("memory:") as client:
        ...     asyncio.run(main(Tasks("numbers", client)))
        (3, 1)
        """
        return Job(self._store, *await self._new_batches([(args, kwargs)]).store_in_loop())

    @overload
    def enqueue_many(
        self: Task[P, Awaitable[R]], arguments: Iterable[tuple[Any, ...]], /
    ) -> list[Job[R]]: ...
    @overload
    def enqueue_many(self, arguments: Iterable[tuple[Any, ...]], /) -> list[Job[R_co]]: ...
    def enqueue_many(self, arguments: Iterable[tuple[Any, ...]], /) -> list[Job[Any]]:
        """Add a job for each tuple of arguments, in this order, and return the jobs.

        All arguments are checked before the first job is stored. If the call fails later, its `coterie.CoterieError`
        has two lists of job ids: the first jobs are `stored`, the next are `uncertain`, and the others are not stored.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("numbers", client)
        ...     jobs = tasks.task(divmod).enqueue_many([(7, 2), (9, 4)])
        ...     tasks.drain()
        ...     print([job.result() for job in jobs])
        [(3, 1), (2, 1)]
        """
        batches = self._new_batches(self._calls_of(arguments))
        with batches.reporting():
            return [Job(self._store, id) for id in batches.store()]

    @overload
    async def aenqueue_many(
        self: Task[P, Awaitable[R]], arguments: Iterable[tuple[Any, ...]], /
    ) -> list[Job[R]]: ...
    @overload
    async def aenqueue_many(self, arguments: Iterable[tuple[Any, ...]], /) -> list[Job[R_co]]: ...
    async def aenqueue_many(self, arguments: Iterable[tuple[Any, ...]], /) -> list[Job[Any]]:
        """Do as `enqueue_many` does, without blocking the event loop while the jobs are stored."""
        batches = self._new_batches(self._calls_of(arguments))
        with batches.reporting():
            return [Job(self._store, id) for id in await batches.store_in_loop()]

    def _new_batches(self, calls: list[Arguments]) -> Batches:
        return Batches(self._store, self._latest_spec(), JobOptions(**self._options), calls)

    def _calls_of(self, arguments: Iterable[tuple[Any, ...]]) -> list[Arguments]:
        if "key" in self._options:
            raise ConfigError(f"the jobs of {self.name!r} cannot all have one key=: call enqueue for each")
        calls: list[Arguments] = []
        for args in arguments:
            if not isinstance(args, (tuple, list)):
                raise TypeError(
                    f"enqueue_many needs a tuple of arguments for each job, not {type(args).__name__}: "
                    "for one argument, pass zip(values)"
                )
            calls.append((tuple(args), {}))
        return calls

    def options(
        self,
        *,
        priority: int | None = None,
        delay: float | timedelta | None = None,
        at: datetime | None = None,
        key: str | int | UUID | None = None,
        unique_for: float | timedelta | None = None,
        line: str | int | UUID | None = None,
        expires: float | timedelta | datetime | None = None,
        allow_failures: bool | None = None,
    ) -> Self:
        """Return a variant of this task whose jobs have these options.

        Parameters
        ----------
        priority
            Jobs with a lower number come first.
        delay, at
            The seconds until a job is due, or that time with its time zone. A time that has passed means at once.
        key
            If a job of this task with this key is waiting for a try, `enqueue` returns that one. A number or a UUID
            stands for its text.
        unique_for
            With `key`: `enqueue` also returns a job with that key which is running, or was enqueued with this option less
            than so many seconds ago, unless it was canceled.
        line
            The jobs that have the same line run one at a time and in order, whatever their tasks and priorities. A job
            joins its line when it is due and its arguments have ended. It holds the line from its first start until its
            function has returned, or it has failed for good. A number or a UUID stands for its text.
        expires
            The seconds after `enqueue`, or the time, by which a job must have started. After that, a worker cancels it.
        allow_failures
            Whether a job runs although a job among its arguments has no result. It then gets a `coterie.TaskError` in
            that place. A canceled argument still cancels it.
        """
        if at is not None and delay is not None:
            raise ConfigError(f"the task {self.name!r} has both delay= and at=: remove one of them")
        if expires is not None:
            is_time = isinstance(expires, datetime)
            expires = _checked_time("expires", expires) if is_time else delay_or_now("expires", expires)  # type: ignore[arg-type]
        given: dict[str, Any] = {
            "priority": None if priority is None else operator.index(priority),
            "delay": (None if at is None else _checked_time("at", at))
            if delay is None
            else delay_or_now("delay", delay),
            "key": None if key is None else json.dumps([self.name, _checked_name("key", key)]),
            "unique_for": None if unique_for is None else checked_ttl(unique_for, "unique_for"),
            "line": None if line is None else _checked_line(line),
            "expires": expires,
            "allow_failures": None
            if allow_failures is None
            else _checked_flag("allow_failures", allow_failures),
        }
        task: Self = copy.copy(self)
        task._options = self._options | {name: value for name, value in given.items() if value is not None}
        return task

    def on_failure(self, handler: _Handler) -> _Handler:
        """Register a function that runs as a job, with the `Failure`, whenever a job of this task has failed for good.

        That includes a time limit, a lost worker, and the failure of a job that it depends on, but no cancellation. The
        handler's job is stored together with the failure. Its task is named ``TASK.on_failure``, has the tries of the
        `Tasks` object, and has no handler itself.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("numbers", client)
        ...     divide = tasks.task(divmod)
        ...
        ...     @divide.on_failure
        ...     def complain(failure):
        ...         print("cannot divide", failure.args)
        ...
        ...     job = divide.enqueue(1, 0)
        ...     tasks.drain()
        cannot divide [1, 0]
        """
        name = handler_name(self.name)
        if name in self._store.tasks and not may_replace_task(self._store, name):
            raise ConfigError(f"the task {self.name!r} already has a handler: let that one call the other")
        try:
            (spec := TaskSpec(handler, name, None, None)).encoded([None], {})
        except TypeError:
            raise refused("handler", handler, "a function that takes one argument, the Failure") from None
        spec.is_handler = True
        self._store.tasks[name] = spec
        note_task(self._store, name)
        return handler

    def pause(self) -> None:
        """Let no worker start this task's jobs until `resume`. Running jobs go on, and `enqueue` still works.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("numbers", client)
        ...     task = tasks.task(abs)
        ...     task.pause()
        ...     job = task.enqueue(-1)
        ...     tasks.drain()
        ...     print(task.is_paused(), job.status())
        True waiting
        """
        self._store.pause(self.name)

    def resume(self) -> None:
        """End a `pause`. The jobs keep their places in the queue."""
        self._store.resume(self.name)

    def is_paused(self) -> bool:
        """Return whether the task is paused."""
        return self._store.is_paused(self.name)

    def __repr__(self) -> str:
        return f"<Task {self.name!r} of {self._store!r}>"

    if not TYPE_CHECKING:  # type checkers would accept any misspelled name

        def __getattr__(self, name: str) -> Any:
            if name in ("delay", "apply_async"):  # Celery's names
                raise AttributeError(
                    f"a task has no method {name!r}: call enqueue(...) to add a job, "
                    "or options(delay=seconds).enqueue(...) to run it later"
                )
            return object.__getattribute__(self, name)  # raises the usual error


def new_store(
    name: str,
    client: Client | None,
    result_ttl: float | timedelta,
    budget: int | str,
    settings: dict[str, Any],
    kind: type[_Store],
) -> _Store:
    """Return a store for the arguments of `Tasks`."""
    settings = dict(settings)
    reserve = settings.pop("reserve", DEFAULT_RESERVE)
    if not (isinstance(reserve, (int, float)) and 0 <= reserve < 1):
        raise refused("reserve", reserve, "a fraction of at least 0 and less than 1")
    inspect.signature(Client.queue).bind(client, name, **settings)  # a misspelled setting fails here
    settings = {setting: in_seconds(value) for setting, value in settings.items()}
    if isinstance(delays := settings.get("retry_delays"), Iterable):
        settings["retry_delays"] = tuple(map(in_seconds, delays))
    store = kind(name, client, in_seconds(result_ttl), settings, budget)
    store.reserved_share = reserve
    return store


def _checked_delays(delays: Iterable[float | timedelta]) -> tuple[float, ...]:
    if not isinstance(delays, Iterable):
        raise refused("retry_delays", delays, "a list of durations, such as [10, 30]")
    return tuple(checked_delay("retry_delays", delay) for delay in delays) or (0.0,)


def _checked_rate(task: str, rate: int | None, per: float | timedelta | None) -> tuple[int, float] | None:
    if rate is None and per is None:
        return None
    if rate is None or per is None:
        raise ConfigError(f"the task {task!r} needs both rate= and per=, as in rate=100, per=60")
    return whole_number("rate", rate, 1), checked_ttl(per, "per")


def _checked_rate_name(store: JobStore, task: TaskSpec, name: str) -> str:
    if task.rate is None:
        raise ConfigError(f"the task {task.name!r} has rate_name= but no limit: add rate= and per=")
    prefix_of("rate_limits", text("rate_name", name))  # refuses what `Client.rate_limit` refuses
    for other in store.tasks.values():
        if (
            other.name != task.name
            and other.rate_name == name
            and other.rate
            and other.rate[1] != task.rate[1]
        ):
            raise ConfigError(
                f"the tasks {other.name!r} and {task.name!r} share the rate limit {name!r}: give both the same per="
            )
    return name


def _checked_name(option: str, name: str | int | UUID) -> str:
    """Return a key or a line as text."""
    if isinstance(name, UUID):
        return UUID.__str__(name)
    if hasattr(type(name), "__index__") and not isinstance(name, bool):
        return str(operator.index(name))  # type: ignore[arg-type]
    return str.__str__(text(option, name, "text, a whole number or a UUID"))


def _checked_line(line: str | int | UUID) -> str:
    try:
        (name := _checked_name("line", line)).encode()
    except UnicodeEncodeError:  # the scheduler could not read it
        raise refused("line", line, "text without lone surrogates") from None
    return name


def _checked_time(name: str, time: object) -> datetime:
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise refused(name, time, "a datetime with a time zone; astimezone() adds the local one")
    return time


def _checked_flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise refused(name, value, "True or False")
    return value


def _checked_hook(hook: Hook) -> Hook:
    try:
        inspect.signature(hook).bind()
    except TypeError:
        raise refused("hook", hook, "a function without arguments; current_job() returns the job") from None
    return hook


def optional_seconds(name: str, value: float | timedelta | None) -> float | None:
    """Return a positive, finite number of seconds, or None."""
    return None if value is None else checked_delay(name, seconds(name, value))


def optional_count(name: str, value: int | None) -> int | None:
    """Return a positive whole number, or None."""
    return None if value is None else whole_number(name, value, 1)
