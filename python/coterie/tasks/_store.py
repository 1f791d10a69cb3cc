"""The state behind `coterie.tasks`: the registered functions, and the requests to the queue of their jobs."""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import random
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote

from coterie._base import simulated
from coterie._base.signatures import parameters_of
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import prefix_of
from coterie._cluster.connect.client_sync import Client, connect
from coterie._cluster.connect.directories import LocalDirectory
from coterie._cluster.connect.environment import variable
from coterie._cluster.connect.following import (
    connect_following,
    has_shared_client,
    shared_client,
    test_client,
)
from coterie._cluster.recipes.caches.budgets import DEFAULT_RESERVE, Budget
from coterie._cluster.recipes.queues.consumers_sync import Role
from coterie._cluster.recipes.queues.machines_sync import QueueMachine
from coterie._cluster.recipes.queues.messages import (
    Cancel,
    Enqueue,
    Evict,
    JobDetails,
    JobState,
    Leftover,
    Pause,
    QueueAction,
    QueueQuery,
    QueueReply,
    RateRule,
    ReadDetails,
    ReadLeftovers,
    ReadStates,
    Retention,
    TaskProfile,
    WorkerProfile,
)
from coterie._cluster.recipes.queues.new_items import BATCH_MAX
from coterie._cluster.recipes.queues.producers_sync import Producer
from coterie._cluster.recipes.queues.queues_sync import WorkQueue, consumer_of, queue_of
from coterie._cluster.recipes.queues.survey import QueueSurvey
from coterie._cluster.recipes.rate_limits.rates import Rate
from coterie.exceptions import ConfigError, RequestError, StoppedError
from coterie.tasks import _framework as framework, _waiting_sync as waiting
from coterie.tasks._annotations import Annotations, RebuildError, Unset
from coterie.tasks._notices import log_notices
from coterie.tasks._records import handled_failure
from coterie.tasks._values import Arguments, JobReference, Slot, encode_jobs, handler_name

if TYPE_CHECKING:
    from coterie.tasks._schedules import Schedule

Hook = Callable[[], object]
#: It gets the name of the task, and the headers to fill.
EnqueueHook = Callable[[str, dict[str, str]], object]

#: The client of `coterie worker`, used by every `Tasks` object that has no client of its own.
worker_client: list[Client] = []

# Each store's producer, with its client. Opening a queue takes longer than the rest of an enqueue.
_producers = weakref.WeakKeyDictionary["JobStore", tuple[Client, Producer]]()

DEFAULT_BUDGET = "256 MiB"
DEFAULT_RESULT_TTL = 600.0
#: More tries than this count as this many.
TRIES_MAX = 1 << 63
_DEFAULT_TRIES: int = inspect.signature(Client.queue).parameters["tries"].default


class UnknownTaskError(Exception):
    """No function here takes a job's arguments. Another worker may have one."""


class Attempt(NamedTuple):
    """One try of a job, as the worker hands it to a process."""

    job: str
    number: int
    #: The encoded call, the name of its task, and the number of the job's ancestors.
    value: bytes
    task: str
    depth: int
    worker: str
    started: float
    #: The earlier tries, if the store keeps them.
    history: Sequence[dict[str, Any]]
    #: What stands for each job among the arguments: its result, or an error. For a handler, the failed job.
    arguments: Mapping[str, bytes] | None = None


class TaskSpec:
    """A registered function and its settings."""

    tries: int | None = None
    # The last arguments that the function was found to take: their number, and the names of those by keyword.
    _accepted: tuple[object, ...] = ()
    priority = 0
    #: The seconds before each retry. If there are none, those of the queue apply.
    retry_delays: tuple[float, ...] = ()
    #: The fraction by which those vary at random.
    retry_jitter = 0.0
    #: The exceptions after which a job gets further tries.
    retry_on: tuple[type[BaseException], ...] = (BaseException,)
    #: At most this many jobs start in this many seconds.
    rate: tuple[int, float] | None = None
    #: The name of the rate limit, if the task shares it.
    rate_name: str | None = None
    #: At most this many jobs run at a time.
    concurrency: int | None = None
    #: Whether those limits count for each group separately.
    per_group = False
    #: The schedules that `Task.schedule` has added.
    schedules: tuple[Schedule, ...] = ()
    #: Seconds after the start of its period, from which on a periodic job no longer starts.
    max_lateness = inf
    #: Whether the function takes the failures of another task.
    is_handler = False
    #: Returns the start and the end of the period of a cron expression that contains a given time.
    cron: Callable[[float], tuple[float, float]] | None = None

    def __init__(
        self, function: Callable[..., object], name: str, time_limit: float | None, every: float | None
    ) -> None:
        if is_generator(function):
            raise ConfigError(
                f"the task {name!r} is a generator function, so a job would not run its code: "
                "return a list instead of using yield"
            )
        self.function = function
        self.name = name
        self.time_limit = time_limit
        self.every = every
        self._signature = parameters_of(function, follow_wrapped=False)

    def __getstate__(self) -> dict[str, object]:
        return {name: value for name, value in vars(self).items() if name != "annotations"}

    @functools.cached_property
    def is_coroutine(self) -> bool:
        """Whether the function is a coroutine function."""
        return inspect.iscoroutinefunction(self.function)

    @functools.cached_property
    def annotations(self) -> Annotations:
        """What rebuilds the arguments and the result."""
        return Annotations(self.name, self.function)

    def encoded(
        self,
        calls: Sequence[Arguments],
        line: str | None = None,
        now: float | None = None,
        depth: int = 0,
        headers: dict[str, str] | None = None,
    ) -> list[tuple[bytes, Sequence[JobReference]]]:
        """Return the call of a job for each of some arguments, and the jobs among them."""
        try:
            for args, kwargs in calls:
                if kwargs or (len(args),) != self._accepted:
                    self.check(args, kwargs)
            return encode_jobs(self.name, self.annotations, calls, line, now, depth, headers)
        except (TypeError, ValueError) as error:
            raise TypeError(
                f"the task {self.name!r} cannot be enqueued with these arguments: {error}"
            ) from None
        except OverflowError:
            raise RequestError(
                f"a job of {self.name!r} is too large, with arguments of more than 1.5 MB: "
                "store the data elsewhere, and enqueue its address"
            ) from None

    def check(self, args: Sequence[object], kwargs: dict[str, object]) -> None:
        """Raise `TypeError` unless the function takes these arguments."""
        if (shape := (len(args), *kwargs)) != self._accepted:
            self._signature.bind(*args, **kwargs)
            self._accepted = shape


class JobCall:
    """A job that is ready to run here. Creating it raises `UnknownTaskError` if the function takes other arguments."""

    #: Hooks that run inside those of the store.
    hooks: tuple[Hook, ...] = ()
    #: The decoded job, with its headers and its rules.
    job: Mapping[str, Any] = {}
    #: How many of the first arguments a framework has added.
    added_args = 0
    #: What the function has returned.
    value: object = None

    def __init__(self, task: TaskSpec, tries: int, args: list[object], kwargs: dict[str, object]) -> None:
        try:
            task.check(args, kwargs)
        except TypeError as error:
            raise UnknownTaskError(f"the task {task.name!r} takes other arguments here: {error}") from None
        self.task = task
        self.tries = task.tries or tries
        self.args = args
        self.kwargs = kwargs


class _Space(Budget):
    """The budget of the results, and what this process has stored."""

    #: The bytes of results and records that this process has stored, and has not counted toward the budget.
    uncounted = 0

    @property
    def result_max(self) -> int:
        """The bytes of the largest result."""
        return self._bytes


class JobStore:
    """The tasks of one `Tasks` object, and the requests to the queue that holds their jobs and results."""

    keeps_history = False
    reserved_share = DEFAULT_RESERVE
    #: The address of the store, if it has one instead of a client.
    url: str | None = None
    #: Whether the program has given the store its client.
    has_own_client = False
    #: Whether jobs wait for the commit of Django's transactions, and for how many seconds at most.
    waits_for_commit = False
    hold_timeout = 300.0
    #: Returns the `Job` for an id. `_program.job` sets it, because that module needs this one.
    job_type: Callable[[JobStore, str], object]
    #: Whether a task is imported when its job arrives, instead of being registered.
    imports_tasks = False
    #: The module, and its line, whose top-level code was running when the store was created.
    origin = "__main__", 0
    process_hooks: tuple[Hook, ...] = ()
    job_hooks: tuple[Hook, ...] = ()
    enqueue_hooks: tuple[EnqueueHook, ...] = ()
    #: Whether each enqueue gets a span of OpenTelemetry.
    is_traced = False
    #: In a job's process, if the worker's client cannot leave the worker: calls a method of the worker's store by name.
    forward: Callable[..., Any] | None = None
    # The result of `local_address` when the store was created.
    _first_address: tuple[str, str] | None = None
    _spaces = simulated.PerProcess(functools.partial(_Space, DEFAULT_BUDGET))

    def __init__(
        self,
        name: str,
        client: Client | None,
        result_ttl: float,
        settings: dict[str, Any],
        budget: int | str = DEFAULT_BUDGET,
    ) -> None:
        self._name = name
        self._client = client
        self.has_own_client = client is not None
        self._settings = settings
        self._first_address = local_address(None)
        self._spaces = simulated.PerProcess(functools.partial(_Space, budget))
        self.home = prefix_of("queue", name)
        self.result_ttl = checked_ttl(result_ttl, "result_ttl")
        self.tasks: dict[str, TaskSpec] = {}

    @property
    def name(self) -> str:
        """The name of the queue."""
        return self._name

    @property
    def prefix(self) -> bytes:
        """The prefix of the queue's keys."""
        return self.home.encode()

    @property
    def client(self) -> Client:
        """The client, which is chosen at its first use."""
        if self.forward is not None:
            raise StoppedError("the worker's client cannot leave its process, so its jobs can only enqueue")
        if test_client:
            return test_client[-1]
        if framework.is_testing() and self._is_real_site():
            return _memory_client(os.getpid())
        if self._client is not None:
            return self._client
        if (process := simulated.current.process) is not None:
            if self not in process.values:
                process.values[self] = self._connect()
            client: Client = process.values[self]
            return client
        self._client = self._connect()
        return self._client

    def _is_real_site(self) -> bool:
        """Return whether this store belongs to a site, whose workers might get the jobs of its tests."""
        is_in_memory = simulated.current.process is not None or (self.url or "").startswith("memory:")
        belongs_to_site = self.imports_tasks or self.waits_for_commit or self.url is not None
        return belongs_to_site and not (self.has_own_client or is_in_memory)

    def _connect(self) -> Client:
        if self.url is not None:
            if not has_shared_client(self.url):
                check_address(self._first_address, self.url)
            return shared_client(self.url)
        if worker_client:
            return worker_client[0]
        check_address(self._first_address, None)
        return connect_following()

    def has_same_queue(self, other: JobStore) -> bool:
        """Return whether two stores have the same name, and the same client or address."""
        if other is self or other.home != self.home or self.forward or other.forward:
            return other is self
        cores = context_of(self.client).core, context_of(other.client).core
        one, another = map(origin_of, cores)
        return cores[0] is cores[1] or (one is not None and another is not None and one.url == another.url)

    def use_address(self, url: str) -> None:
        """Connect to an address at the first use."""
        self.url = url
        self._first_address = local_address(url)

    @functools.cached_property
    def tries(self) -> int:
        """The tries of a task that sets no number of its own."""
        tries: int = self._settings.get("tries", _DEFAULT_TRIES)
        return tries

    @property
    def queue(self) -> WorkQueue:
        """The queue of the jobs."""
        return self.client.queue(self._name, **self._settings)

    @property
    def space(self) -> _Space:
        """What this process knows of the free space."""
        return self._spaces.get()

    def worker_queue(
        self, tasks: Collection[str] | None = None, *, takes_all: bool = False, ignores_rates: bool = False
    ) -> WorkQueue:
        """Open the queue for a new worker of all or some tasks, which must close it. With `takes_all`, it gets any job.

        The queue has enough tries for every task. The worker applies each task's own number.
        """
        settings: dict[str, Any] = {**self._settings, "tries": self._most_tries()}
        names = sorted(self.tasks if tasks is None else tasks)
        profile = WorkerProfile(takes_all or self.imports_tasks, [*map(self._profile_of, names)])
        base = consumer_of(self.client.queue(self._name, **settings))
        return queue_of(base.derive(Role(profile, ignores_rates, self._retention())))

    def _profile_of(self, name: str) -> TaskProfile:
        task = self.tasks[name]
        tries = min(task.tries or self.tries, TRIES_MAX)
        return TaskProfile(
            name,
            tries,
            self.has_handler(name) or False,
            task.concurrency,
            self.rate_rule(name),
            task.per_group,
        )

    def _retention(self) -> Retention:
        return Retention(self.result_ttl, round(self.reserved_share * 1e6))

    def rate_rule(self, name: str) -> RateRule | None:
        """Return the rate limit that this process has for a task."""
        if (task := self.tasks.get(name)) is None or task.rate is None:
            return None
        rate = Rate.in_seconds(*task.rate)
        if task.rate_name is not None:
            key = rate.key_prefix(task.rate_name)
        else:
            key = rate.key_prefix(f"tasks.{self._name}") + quote(task.name, safe="")
        return RateRule(key.encode(), rate.n, rate.per)

    def _most_tries(self) -> int:
        return max([self.tries, *(task.tries or 0 for task in self.tasks.values())])

    def has_task(self, name: str) -> bool:
        """Return whether this process can run the jobs of a task."""
        return name in self.tasks

    def retry_delay(self, name: str, number: int, default: float) -> float:
        """Return the delay after a task's try with this number has failed. `default` is that of the queue."""
        if (task := self.tasks.get(name)) is None:
            return default
        delay = task.retry_delays[min(number, len(task.retry_delays)) - 1] if task.retry_delays else default
        jitter = task.retry_jitter
        return delay * random.uniform(1 - jitter, 1 + jitter) if jitter else delay  # noqa: S311 - not used for security

    def rebuild(
        self,
        task: str,
        slot: Slot,
        data: object,
        labels: Mapping[str, int],
        unset: Unset | None = None,
        *,
        may_drop: bool = False,
    ) -> object:
        """Do as `Annotations.rebuilt` does, for a task."""
        if task in self.tasks:
            return self.tasks[task].annotations.rebuilt(slot, data, labels, unset, may_drop=may_drop)
        if unset is None:
            return data
        raise RebuildError(f"no registered task is named {task!r}, whose annotations must rebuild a value")

    def is_handler(self, task: str) -> bool:
        """Return whether a task takes the failures of another."""
        return task in self.tasks and self.tasks[task].is_handler

    def has_handler(self, task: str) -> bool | None:
        """Return whether a task has a failure handler; None if this process does not know the task."""
        if task not in self.tasks and not self.imports_tasks:
            return None
        return (handler := self.tasks.get(handler_name(task))) is not None and handler.is_handler

    def job(self, id: str) -> object:
        """Return the `Job` for an id."""
        return JobStore.job_type(self, id)

    def prepare(self, attempt: Attempt, job: dict[str, Any]) -> JobCall:
        """Return the call for a decoded queue item, or raise `UnknownTaskError`."""
        if (task := self.tasks.get(job["task"])) is None:
            raise UnknownTaskError(f"no registered task is named {job['task']!r}")
        args = job["args"]
        if task.is_handler and "failure" in job:
            failure, job["headers"] = handled_failure(self, job, attempt.arguments, self.rebuild)
            args = [failure]
        call = JobCall(task, self.tries, args, job["kwargs"])
        call.job = job
        return call

    def report_failure(self, attempt: Attempt, tries: Sequence[dict[str, Any]], error: BaseException) -> None:
        """In the worker, tell a framework that a job has failed for good, where the job's process could not."""

    def public_id(self, job: str) -> str:
        """Return the id by which users know a job."""
        return job

    # Requests

    def producer(self) -> Producer:
        """Return the part of the queue that adds jobs."""
        client = self.client
        known = None if simulated.current.process is not None else _producers.get(self)
        if known is None or known[0] is not client:
            machine = QueueMachine(context_of(client), self.prefix, self._retention())
            known = client, Producer(machine, consumer_of(self.queue).siblings)
            if simulated.current.process is None:
                _producers[self] = known
        return known[1]

    def survey(self) -> QueueSurvey:
        """Return a new look at the queue."""
        return QueueSurvey(self.producer().machine)

    def enqueue(self, action: Enqueue) -> list[str]:
        """Add the first jobs, and return their ids, as `Producer.enqueue` does."""
        if self.forward is not None:
            return list(self.forward("enqueue", action))
        ids, reply = self.producer().enqueue(action)
        self.note_reply(reply)
        return ids

    def change(self, *actions: QueueAction) -> list[QueueReply]:
        """Carry out some commands with their cascades, and return their replies."""
        if self.forward is not None:
            return list(self.forward("change", *actions))
        replies = self.producer().change(*actions)
        for action, reply in zip(actions, replies, strict=True):
            # Whoever cancels a job knows why its dependents are canceled.
            notices = [
                notice
                for notice in reply.notices
                if notice.kind != "canceled" or not isinstance(action, Cancel)
            ]
            self.note_reply(reply._replace(notices=notices))
        return replies

    def ask(self, query: QueueQuery) -> Any:
        """Return the answer to a query."""
        return self.forward("ask", query) if self.forward else self.producer().machine.ask(query)

    def read(self, job: str) -> JobState:
        """Return the state of a job."""
        return waiting.read_state(self.producer().machine, job)[0]

    def read_states(self, jobs: Sequence[str]) -> list[JobState]:
        """Return the states of some jobs."""
        if self.forward is not None:
            return list(self.forward("read_states", jobs))
        return self.producer().machine.read_each(ReadStates, jobs)

    def read_details(self, jobs: Sequence[str]) -> list[JobDetails]:
        """Return all that is known of some jobs."""
        if self.forward is not None:
            return list(self.forward("read_details", jobs))
        return self.producer().machine.read_each(ReadDetails, jobs)

    def pause(self, task: str) -> None:
        """Let no more jobs of a task start."""
        self.change(Pause(task, is_paused=True))

    def resume(self, task: str) -> None:
        """End the pause of a task."""
        self.change(Pause(task, is_paused=False))

    def is_paused(self, task: str) -> bool:
        """Return whether a task is paused."""
        return task in self.survey().paused_tasks()

    def cancel(self, job: str, running: bool = False) -> bool:
        """Cancel a job and its relatives, and return whether it is canceled."""
        if self.forward is not None:
            return bool(self.forward("cancel", job, running))
        [reply] = self.change(Cancel(job, running))
        self.make_room(0)
        return bool(reply.changed)

    def note_reply(self, reply: QueueReply) -> None:
        """Log what a command has done to other jobs, and note the space that it has used."""
        space = self.space
        space.uncounted += reply.kept_bytes
        if reply.free is not None:
            space.free = reply.free
        if reply.notices:
            log_notices(self, reply.notices)

    def make_room(self, size: int) -> None:
        """Keep the results within their budget, before more of this size are stored."""
        space = self.space
        # The reply will report these bytes again.
        spent, space.uncounted = max(space.uncounted, 0) + size, -size
        if spent and space.spend(spent):
            with contextlib.suppress(*OUTAGES):  # the next eviction deletes more
                self._evict(size)

    def _evict(self, size: int) -> None:
        """Delete the oldest results and records, until a quarter of the budget is free and `size` bytes fit.

        Records go first, so that they take no space from results.
        """
        leftovers: list[Leftover] = []
        while page := self.ask(ReadLeftovers(leftovers[-1].path if leftovers else b"")):
            leftovers += page
        room = self.space.kept(size)
        evicted = []
        for leftover in sorted(leftovers, reverse=True):
            room -= leftover.size
            if room < 0:
                evicted.append(leftover.path)
        self.change(*(Evict(evicted[at : at + BATCH_MAX]) for at in range(0, len(evicted), BATCH_MAX)))

    def __repr__(self) -> str:
        return f"Tasks({self._name!r})"


@functools.cache
def _memory_client(_process: int) -> Client:
    """Return the store of Django's tests. Each process has its own, because a fork cannot use that of its parent."""
    return connect("memory:", timeout=60)


def is_generator(function: Callable[..., object]) -> bool:
    """Return whether a call of a function only creates a generator, which may be asynchronous."""
    candidates = function, type(function).__call__
    return any(inspect.isgeneratorfunction(it) or inspect.isasyncgenfunction(it) for it in candidates)


def local_address(url: str | None) -> tuple[str, str] | None:
    """Return an address, by default ``COTERIE_URL``, and the directory that it means now; None unless it is ``local:``."""
    with contextlib.suppress(ConfigError):  # `connect` reports it
        if (url := url or variable("URL")) and (directory := LocalDirectory.of(url)):
            return url, str(directory.path)
    return None


def check_address(first: tuple[str, str] | None, url: str | None) -> None:
    """Raise `ConfigError` if an address means another directory than when `local_address` returned `first`."""
    if first is None or (now := local_address(url)) is None:
        return
    if now[0] == first[0] and Path(now[1]).resolve() != Path(first[1]).resolve():
        raise ConfigError(
            f"the working directory has changed since the tasks were imported, so {now[0]} now means {now[1]}, "
            f"where the workers of {first[1]} do not look: give an absolute path"
        )
