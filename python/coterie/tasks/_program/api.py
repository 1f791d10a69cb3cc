"""`Tasks`, which registers functions, and starts workers for them."""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401 - workers need it, and it cannot be imported during a fork or at exit
import functools
import inspect
import itertools
from collections.abc import Callable, Iterable
from datetime import timedelta, tzinfo
from typing import Any, ParamSpec, TypeVar, overload

from coterie._base import deferred, simulated
from coterie._base.awaitables import in_thread
from coterie._base.durations import in_seconds
from coterie._base.inspection.frames import find_running_module
from coterie._base.signatures import parameters_of
from coterie._base.sizes import parse_bytes
from coterie._cluster.client.arguments import checked_flag, refused, text, whole_number
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.connect.client_sync import Client
from coterie._cluster.recipes.caches.budgets import DEFAULT_RESERVE
from coterie._cluster.recipes.queues.messages import JobStatus
from coterie._cluster.recipes.queues.new_items import checked_delay, checked_priority
from coterie._cluster.recipes.queues.queues_sync import WorkQueue
from coterie._cluster.recipes.queues.survey import TaskCounts
from coterie.exceptions import ConfigError
from coterie.tasks import _framework as framework
from coterie.tasks._counts import count_tasks
from coterie.tasks._modules import HasStore
from coterie.tasks._program import tested_jobs  # noqa: F401 - it notes what tests enqueue before their first drain
from coterie.tasks._program.batches import transaction_holds
from coterie.tasks._program.cells import may_replace_task, note_task, with_hook
from coterie.tasks._program.job import Job
from coterie.tasks._program.task import Task
from coterie.tasks._records import STATUSES, Failure, JobInfo, failures_of, info_of, list_jobs
from coterie.tasks._schedules import Schedule, optional_seconds
from coterie.tasks._store import (
    DEFAULT_BUDGET,
    DEFAULT_RESULT_TTL,
    EnqueueHook,
    Hook,
    JobStore,
    TaskSpec,
)

P = ParamSpec("P")
R = TypeVar("R")
_Hook = TypeVar("_Hook", bound=Hook)
_EnqueueHook = TypeVar("_EnqueueHook", bound=EnqueueHook)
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
    tracing
        Whether each enqueue and each try gets a span of OpenTelemetry. It needs the extra ``tracing``.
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
        tracing: bool = False,
        **settings: object,
    ) -> None:
        if client is not None and not isinstance(client, (Client, str)):
            raise refused("client", client, "an address, a client from coterie.connect, or a member")
        own = None if isinstance(client, str) else client
        self._store = new_store(
            name,
            own,
            result_ttl,
            result_budget,
            {**settings, "reserve": reserve, "tracing": tracing},
            JobStore,
        )
        if isinstance(client, str):
            self._store.use_address(client)
        self._store.waits_for_commit = checked_flag("wait_for_commit", wait_for_commit)
        frame = find_running_module()
        self._store.origin = (str(frame.f_globals.get("__name__")), frame.f_lineno) if frame else ("", 0)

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
        retry_jitter: float = 0.0,
        retry_on: type[BaseException] | Iterable[type[BaseException]] | None = None,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        priority: int = 0,
        max_lateness: float | timedelta | None = None,
        rate: int | None = None,
        per: float | timedelta | None = None,
        rate_name: str | None = None,
        concurrency: int | None = None,
        per_group: bool = False,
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
        retry_jitter: float = 0.0,
        retry_on: type[BaseException] | Iterable[type[BaseException]] | None = None,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        priority: int = 0,
        max_lateness: float | timedelta | None = None,
        rate: int | None = None,
        per: float | timedelta | None = None,
        rate_name: str | None = None,
        concurrency: int | None = None,
        per_group: bool = False,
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
            Seconds after which the try fails. The function gets an exception that ``except Exception`` does not catch, and
            its process is killed at most five seconds later. By default, the worker's time limit.
        tries
            How often a job is tried. By default, the number of the `Tasks` object.
        retry_delays
            The seconds to wait before each retry; the last number repeats. By default, those of the `Tasks` object.
        retry_jitter
            A fraction from 0 to 1. Each of those delays is longer or shorter by up to that part of it, at random.
        retry_on
            The class of the exceptions after which a job is tried again, or several. After any other, the job fails for
            good. A try that has exceeded its time limit or has lost its process is retried in any case.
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
        per_group
            Whether `rate` and `concurrency` count for each `group` of `Task.options` separately.
        """
        if function is None:
            limits: dict[str, Any] = {"time_limit": time_limit, "tries": tries, "max_lateness": max_lateness}
            schedule: dict[str, Any] = {"every": every, "cron": cron, "timezone": timezone}
            limits["retry_delays"] = None if retry_delays is None else _checked_delays(retry_delays)
            limits |= {
                "retry_jitter": retry_jitter,
                "retry_on": _checked_errors(retry_on),
                "per_group": per_group,
            }
            limits |= {"rate": rate, "per": per, "rate_name": rate_name, "concurrency": concurrency}
            return functools.partial(self.task, name=name, priority=priority, **limits, **schedule)
        if not callable(function):
            raise refused("function", function, "a function; give a name as name=…")
        name = function.__name__ if name is None else text("name", name)
        if name in self._store.tasks and not may_replace_task(self._store, name):
            raise ConfigError(f"{self!r} already has a task {name!r}: give one of them another name=")
        times = Schedule.checked(name, every, cron, timezone, max_lateness)
        if isinstance(function, Task) and function.name == name and name in self._store.tasks:
            function = self._store.tasks[name].function  # or ``add = tasks.task(add)`` would call itself
        spec = TaskSpec(function, name, optional_seconds("time_limit", time_limit), times.every)
        spec.tries = optional_count("tries", tries)
        if retry_delays is not None:
            spec.retry_delays = _checked_delays(retry_delays)
        spec.retry_jitter = _checked_jitter(retry_jitter)
        spec.retry_on = _checked_errors(retry_on)
        spec.priority = checked_priority(priority)
        spec.max_lateness = times.max_lateness
        spec.rate = _checked_rate(name, rate, per)
        spec.rate_name = None if rate_name is None else _checked_rate_name(self._store, spec, rate_name)
        spec.concurrency = optional_count("concurrency", concurrency)
        spec.per_group = checked_flag("per_group", per_group)
        if per_group and not (spec.rate or spec.concurrency):
            raise ConfigError(f"the task {name!r} has per_group=True but no limit: add rate= or concurrency=")
        spec.cron = times.cron
        if spec.every or spec.cron:
            spec.encoded([((), {})])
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
        store.process_hooks = with_hook(store, "process hook", store.process_hooks, checked_hook(hook))
        return hook

    def around_job(self, hook: _Hook) -> _Hook:
        """Register a hook, as for `around_process`, that runs around each try. Its ``yield`` raises what the task raises.

        If the hook raises an exception before the task, the job waits and keeps its tries. If it raises one after the
        task has returned, the job fails at once, and is not retried.
        """
        store = self._store
        store.job_hooks = with_hook(store, "job hook", store.job_hooks, checked_hook(hook))
        return hook

    def around_enqueue(self, hook: _EnqueueHook) -> _EnqueueHook:
        """Register a hook that runs at each enqueue, also of children and periodic jobs, and sets the jobs' headers.

        It gets the name of the task, and a dict to which it adds texts, up to 8,192 characters in all. A job finds them
        in `RunningJob.headers`. The hook is a plain function, a generator function with one ``yield``, or returns a context
        manager. If it raises an exception before its ``yield``, no job is stored. `Task.enqueue_many` runs it once.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks, current_job
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("shop", client)
        ...
        ...     @tasks.around_enqueue
        ...     def add_language(task, headers):
        ...         headers["language"] = "fr"
        ...
        ...     job = tasks.task(lambda: current_job().headers).enqueue()
        ...     tasks.drain()
        ...     print(job.result())
        {'language': 'fr'}
        """
        store = self._store
        store.enqueue_hooks = with_hook(
            store, "enqueue hook", store.enqueue_hooks, checked_enqueue_hook(hook)
        )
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
        if status not in (None, *STATUSES):
            raise refused("status", status, f"one of {', '.join(map(repr, STATUSES))}")
        name = task.name if isinstance(task, Task) else None if task is None else text("task", task)
        limit = optional_count("limit", limit)
        jobs = list_jobs(self._store, status, name, "" if after is None else text("after", after), limit)
        return [info_of(self._store, job) for job in itertools.islice(jobs, limit)]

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
        max_memory: int | str | None = None,
        shutdown_timeout: float | timedelta | None = None,
        only: Iterable[str | Task[..., Any]] | None = None,
        exclude: Iterable[str | Task[..., Any]] | None = None,
    ) -> None:
        """Run `concurrency` jobs at a time, by default one for each CPU, as `coterie worker` does.

        Each job has a process to itself, unless you limit the number of `processes`. The jobs then share them:
        coroutines run on a process's event loop, and functions in its threads. With `metrics`, which is ``host:port``,
        the worker serves metrics for Prometheus and health checks.

        `time_limit` applies to tasks that have no time limit of their own. A process is replaced after `max_jobs` jobs,
        or if it has more resident memory at the end of a job than `max_memory`, in bytes or like ``"2 GiB"``. The worker
        runs `only` the listed tasks, or all but those in `exclude`.

        With `burst`, the call returns as soon as no job can start. After Ctrl-C, the call takes no more jobs, and returns
        when the running jobs have ended. A second Ctrl-C kills the running jobs, and returns them to the queue without
        using up a try; a job with only one try fails instead. The worker does the same by itself `shutdown_timeout` seconds
        after the first.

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
        from coterie._serialization.settings.named import parse_selection
        from coterie.tasks._process.plans import StartupPlan
        from coterie.tasks._testing.draining import Drain
        from coterie.tasks._testing.simulated import SimulatedJobProcess
        from coterie.tasks._worker.periodic import PeriodicJobs
        from coterie.tasks._worker.planning import plan_for
        from coterie.tasks._worker.selection import select_tasks
        from coterie.tasks._worker.worker import Options, Worker, log_store, run_worker

        options = Options(
            optional_count("concurrency", concurrency),
            optional_seconds("time_limit", time_limit),
            optional_count("max_jobs", max_jobs),
            burst,
            optional_count("processes", processes),
            metrics,
            None if max_memory is None else _checked_memory(max_memory),
            None if shutdown_timeout is None else checked_delay("shutdown_timeout", shutdown_timeout),
            select_tasks([self._store], _names_of("only", only), _names_of("exclude", exclude)),
        )
        selection = parse_selection(settings)
        if simulated.current.process is not None:
            # The default must not depend on the machine, or a seed would not replay.
            # The jobs of a simulated worker are threads in any case, and it opens no port.
            options = options._replace(concurrency=options.concurrency or 1, processes=None, metrics=None)
            Worker({self._store: StartupPlan(forwards=False)}, options, stand_in=SimulatedJobProcess).run()
        elif (
            options == Options(None, None, None, burst=True)
            and not fork
            and context_of(self.client).capabilities.is_in_memory
        ):
            PeriodicJobs(self._store).enqueue_due()
            Drain([self._store], skips_delays=False).run()
        else:
            log_store(self._store)
            run_worker({self._store: plan_for(self._store, fork=fork, settings=selection)}, options)

    def drain(self) -> None:
        """Run all jobs in this process, for a test. Retries and delays pass at once, and no periodic job is enqueued.

        Under pytest, unittest or Django's test runner, it takes only the jobs that this process has enqueued, unless the
        store is in this process. A job stays in the queue once it has postponed itself by some time 100 times while no
        other job has run, or 1,000 times in all.

        The time limit of a plain function is enforced only in the main thread. On Windows, it does not interrupt the
        wait for a lock or a socket.

        Raises
        ------
        TaskError
            If the jobs do not come to an end, because a task always enqueues another, or postpones itself without a delay.
        """
        from coterie.tasks._testing.draining import Drain

        self._release_held_jobs()
        Drain([self._store]).run()

    async def adrain(self) -> None:
        """Run all jobs as `drain` does, with their coroutines on the running event loop."""
        from coterie.tasks._testing.draining import Drain

        if self._store.waits_for_commit and framework.chooses_threads():
            await framework.to_async(self._release_held_jobs)()
        await Drain([self._store]).run_in_loop()

    def _release_held_jobs(self) -> None:
        if self._store.waits_for_commit and (holds := transaction_holds()):
            holds.release_all()

    def __repr__(self) -> str:
        return repr(self._store)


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
    is_traced = checked_flag("tracing", settings.pop("tracing", False))
    inspect.signature(Client.queue).bind(client, name, **settings)  # a misspelled setting fails here
    settings = {setting: in_seconds(value) for setting, value in settings.items()}
    if isinstance(delays := settings.get("retry_delays"), Iterable):
        settings["retry_delays"] = tuple(map(in_seconds, delays))
    store = kind(name, client, in_seconds(result_ttl), settings, budget)
    store.reserved_share = reserve
    if is_traced:
        from coterie.tasks._program.tracing import turn_on

        turn_on(store)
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


def _checked_jitter(jitter: float) -> float:
    if isinstance(jitter, bool) or not (isinstance(jitter, (int, float)) and 0 <= jitter <= 1):
        raise refused("retry_jitter", jitter, "a fraction from 0 to 1, such as 0.5")
    return jitter


def _checked_errors(errors: Any) -> tuple[type[BaseException], ...]:
    if errors is None:
        return TaskSpec.retry_on
    classes = tuple(errors) if isinstance(errors, Iterable) else (errors,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in classes):
        raise refused("retry_on", errors, "a class of exceptions, or several")
    return classes


def _checked_memory(size: int | str) -> int:
    try:
        return whole_number("max_memory", parse_bytes(size), 1)
    except (OverflowError, TypeError, ValueError):
        raise refused("max_memory", size, 'an amount of memory, such as "2 GiB"') from None


def _names_of(option: str, tasks: Iterable[str | Task[..., Any]] | None) -> list[str] | None:
    if tasks is None:
        return None
    if isinstance(tasks, (str, Task)):
        raise refused(option, tasks, "a list of tasks or of their names")
    return [task.name if isinstance(task, Task) else text(option, task) for task in tasks]


def checked_hook(hook: Hook) -> Hook:
    """Return a hook for processes or for jobs."""
    try:
        parameters_of(hook).bind()
    except TypeError:
        raise refused("hook", hook, "a function without arguments; current_job() returns the job") from None
    return hook


def checked_enqueue_hook(hook: EnqueueHook) -> EnqueueHook:
    """Return a hook for enqueues."""
    try:
        parameters_of(hook).bind("", {})
    except TypeError:
        raise refused(
            "hook", hook, "a function of two arguments: the name of the task, and the headers"
        ) from None
    if inspect.iscoroutinefunction(function := inspect.unwrap(hook)) or inspect.isasyncgenfunction(function):
        raise refused("hook", hook, "a function that is not asynchronous, because enqueue does not await it")
    return hook


def optional_count(name: str, value: int | None) -> int | None:
    """Return a positive whole number, or None."""
    return None if value is None else whole_number(name, value, 1)


# Only coroutines, workers and drains need these modules, and a job's process starts sooner without them.
deferred.modules += [
    "coterie.tasks._program.event_loops",
    "coterie.tasks._testing.simulated",
    "coterie.tasks._worker.planning",
    "coterie.tasks._worker.selection",
    "coterie.tasks._worker.worker",
]
