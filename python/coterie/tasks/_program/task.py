"""`Task`, a registered function, and the options of its jobs."""

from __future__ import annotations

import copy
import functools
import json
import operator
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta, tzinfo
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, cast, overload
from uuid import UUID

from coterie._cluster.client.arguments import checked_flag, refused, text
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.recipes.queues.new_items import checked_priority
from coterie.exceptions import ConfigError
from coterie.tasks._options import JobOptions
from coterie.tasks._process.running import delay_or_now
from coterie.tasks._program.batches import Batches
from coterie.tasks._program.cells import may_replace_task, note_task
from coterie.tasks._program.headers import enqueuing
from coterie.tasks._program.job import Job
from coterie.tasks._records import Failure
from coterie.tasks._schedules import Schedule
from coterie.tasks._store import (
    JobStore,
    TaskSpec,
)
from coterie.tasks._values import Arguments, handler_name

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
_Handler = TypeVar("_Handler", bound=Callable[[Failure], object])
# The most bytes of a group's name.
_GROUP_MAX = 256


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
    def enqueue(self, /, *args: Any, **kwargs: Any) -> Job[Any]:
        """Add a job that calls the function with these arguments.

        Arguments and results may consist of None, `bool`, `int`, `float`, `str`, `bytes`, `list`, `tuple`, `set`,
        `frozenset`, `dict`, `uuid.UUID`, `decimal.Decimal`, and `datetime`'s dates, times and durations. A subclass
        arrives as its base type. A time zone other than a `zoneinfo.ZoneInfo` arrives as a fixed offset.

        With the extra ``pydantic``, they may also contain dataclasses, enums, named tuples and pydantic models. The
        function's annotations rebuild those.

        The arguments may also contain up to 10,000 jobs of the same queue. The new job waits until those have ended, and
        gets their results in their places. For a type checker, pass `Job.later`.

        In a job that is retried, the nth call with the same arguments returns the job that an earlier try has enqueued,
        unless that one was canceled or discarded. That holds wherever `current_job` returns the job.

        Raises
        ------
        TypeError
            If the function does not take these arguments, if they contain another type, or if an annotation would not
            rebuild one as it is.
        RequestError
            If the arguments have more than 1.5 MB.
        TaskError
            If the result of a job among the arguments is already gone.
        QuotaError
            If less than an eighth of the store is free. A running job may also use most of that eighth.
        ConfigError
            If the job would be due or expire after the year 9999.
        """
        with enqueuing(self._store, self.name) as (headers, note_stored):
            note_stored(ids := self._new_batches([(args, kwargs)], headers).store())
        return Job(self._store, *ids)

    @overload
    async def aenqueue(self: Task[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def aenqueue(self: Task[P, Job[R]], /, *args: P.args, **kwargs: P.kwargs) -> Job[R]: ...
    @overload
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R_co]: ...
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
        with enqueuing(self._store, self.name) as (headers, note_stored):
            note_stored(ids := await self._new_batches([(args, kwargs)], headers).store_in_loop())
        return Job(self._store, *ids)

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
        calls = self._calls_of(arguments)
        with enqueuing(self._store, self.name, len(calls)) as (headers, _):
            batches = self._new_batches(calls, headers)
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
        calls = self._calls_of(arguments)
        with enqueuing(self._store, self.name, len(calls)) as (headers, _):
            batches = self._new_batches(calls, headers)
            with batches.reporting():
                return [Job(self._store, id) for id in await batches.store_in_loop()]

    def _new_batches(self, calls: list[Arguments], headers: dict[str, str]) -> Batches:
        return Batches(self._store, self._latest_spec(), JobOptions(**self._options), calls, headers)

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
        group: str | int | UUID | None = None,
    ) -> Self:
        """Return a variant of this task whose jobs have these options.

        Parameters
        ----------
        priority
            Jobs with a lower number come first.
        delay, at
            The seconds until a job is due, or that time with its time zone. A time that has passed means at once.
        key
            If a job of this task and group with this key is waiting for a try, `enqueue` returns that one. A number or a UUID
            stands for its text.
        unique_for
            With `key`: `enqueue` also returns a job with that key which is running, or was enqueued with this option less
            than so many seconds ago, unless it was canceled or discarded. Its result is kept for as long.
        line
            The jobs that have the same line run one at a time and in order, whatever their tasks and priorities. A job
            joins its line when it is due and its arguments have ended. It holds the line from its first start until its
            function has returned, or it has failed for good. A number or a UUID stands for its text.
        expires
            The seconds after `enqueue`, or the time, by which a job must have started. After that, a worker cancels it.
        allow_failures
            Whether a job runs although a job among its arguments has no result. It then gets a `coterie.TaskError` in
            that place. A canceled argument still cancels it.
        group
            The job's tenant, with a name of up to 256 bytes. Among jobs of equal priority, the groups take turns. The
            jobs without a group are one group. A number or a UUID stands for its text.
        """
        if at is not None and delay is not None:
            raise ConfigError(f"the task {self.name!r} has both delay= and at=: remove one of them")
        if expires is not None:
            is_time = isinstance(expires, datetime)
            expires = _checked_time("expires", expires) if is_time else delay_or_now("expires", expires)  # type: ignore[arg-type]
        given: dict[str, Any] = {
            "priority": None if priority is None else checked_priority(priority),
            "delay": (None if at is None else _checked_time("at", at))
            if delay is None
            else delay_or_now("delay", delay),
            "key": None if key is None else json.dumps([self.name, _checked_name("key", key)]),
            "unique_for": None if unique_for is None else checked_ttl(unique_for, "unique_for"),
            "line": None if line is None else _checked_text("line", line),
            "group": None if group is None else _checked_group(group),
            "expires": expires,
            "allow_failures": None
            if allow_failures is None
            else checked_flag("allow_failures", allow_failures),
        }
        task: Self = copy.copy(self)
        task._options = self._options | {name: value for name, value in given.items() if value is not None}
        return task

    def schedule(
        self,
        *,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        max_lateness: float | timedelta | None = None,
    ) -> None:
        """Add a schedule on which workers enqueue the task with some arguments. Call it when your module is imported.

        The other parameters are those of `Tasks.task`. The jobs get the `priority`, `line` and `group` of `options`. A
        schedule whose times, arguments, line or group have changed counts as a new one.

        Examples
        --------
        >>> import coterie
        >>> from coterie.tasks import Tasks
        >>> with coterie.connect("memory:") as client:
        ...     tasks = Tasks("reports", client)
        ...
        ...     @tasks.task
        ...     def report(region):
        ...         print("report for", region)
        ...
        ...     report.schedule(every=3600, args=["Europe"])
        ...     report.schedule(every=86_400, args=["Asia"])
        ...     tasks.work(burst=True)
        report for Europe
        report for Asia
        """
        if every is None and cron is None:
            raise ConfigError(f"a schedule of {self.name!r} needs every= or cron=")
        if others := sorted(self._options.keys() - {"priority", "line", "group"}):
            raise ConfigError(
                f"a schedule of {self.name!r} cannot have the option {others[0]}=: leave it out"
            )
        if not isinstance(args, (list, tuple)):
            raise refused("args", args, "a list of arguments")
        spec = self._latest_spec()
        schedule = Schedule.checked(self.name, every, cron, timezone, max_lateness)
        schedule = schedule.with_call(spec, (args, dict(kwargs or {})), JobOptions(**self._options))
        spec.schedules = *(other for other in spec.schedules if other.name != schedule.name), schedule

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
            (spec := TaskSpec(handler, name, None, None)).encoded([([None], {})])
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


def _checked_name(option: str, name: str | int | UUID) -> str:
    """Return a key or a line as text."""
    if isinstance(name, UUID):
        return UUID.__str__(name)
    if hasattr(type(name), "__index__") and not isinstance(name, bool):
        return str(operator.index(name))  # type: ignore[arg-type]
    return str.__str__(text(option, name, "text, a whole number or a UUID"))


def _checked_text(option: str, value: str | int | UUID) -> str:
    try:
        (name := _checked_name(option, value)).encode()
    except UnicodeEncodeError:  # the scheduler could not read it
        raise refused(option, value, "text without lone surrogates") from None
    return name


def _checked_group(group: str | int | UUID) -> str:
    if len((name := _checked_text("group", group)).encode()) > _GROUP_MAX:
        raise refused("group", group, f"a name of at most {_GROUP_MAX} bytes")
    return name


def _checked_time(name: str, time: object) -> datetime:
    if not isinstance(time, datetime) or time.utcoffset() is None:
        raise refused(name, time, "a datetime with a time zone; astimezone() adds the local one")
    return time
