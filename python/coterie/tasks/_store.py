"""The state behind `coterie.tasks`: the registered functions, and the keys of their jobs.

A job is an item of a work queue. These keys lie beside the queue's own, and end with the id of their job:

- ``result/``: the result. ``dropped/``: why a job that is done has no result. ``canceled/``: empty.
- ``moved/``: the id of the job that stands for it. ``record/``: what `Job.info` tells of a job that is done or canceled.
- ``history/``: the call and its tries, if the store keeps them. Like the keys above, it expires and has a budget.
- ``trace/``: the last try of a failed job. It is deleted with the failure.
- ``stop/``: empty. It asks the worker of a running job to stop it.

``unique/GROUP`` holds the id of a job for its ``unique_for``. A job's notes are its ``progress``, the ``error`` of its last
failed try, ``returned``, and ``final``, which says that others have acted on its failure.

`store/scheduler/keys.rs` describes the keys of lines, pauses, workers, outcomes, children and notes.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from coterie import _coterie
from coterie._base import simulated
from coterie._cluster.client.connections import origin_of
from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.cores import Compare, Step, TransactionReply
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
from coterie._cluster.recipes.caches.budgets import DEFAULT_RESERVE, Budget, size_of
from coterie._cluster.recipes.followers_sync import delete_each
from coterie._cluster.recipes.queues.backlog import Layout, StoredItem, line_of, unchanged
from coterie._cluster.recipes.queues.enqueue_listeners import note_enqueued
from coterie._cluster.recipes.queues.producers_sync import Producer
from coterie._cluster.recipes.queues.queues_sync import WorkQueue, producer_of
from coterie._cluster.recipes.queues.scheduling import Profile, RateRule
from coterie._cluster.recipes.queues.workers import open_with_profile
from coterie._cluster.recipes.rates import Rate
from coterie.exceptions import ConfigError, CoterieError, QuotaError, StoppedError
from coterie.tasks import _framework as framework, _requests_sync as requests, _steering as steering
from coterie.tasks._enqueuing_sync import Enqueuer
from coterie.tasks._new_jobs import NewJob, check_unreturned
from coterie.tasks._records import handled_failure
from coterie.tasks._states import JobState
from coterie.tasks._values import JobReference, encode_job, handler_name

Hook = Callable[[], object]

#: The client of `coterie worker`, used by every `Tasks` object that has no client of its own.
worker_client: list[Client] = []

# Each store's producer, with its client. Opening a queue takes longer than the rest of an enqueue.
_producers = weakref.WeakKeyDictionary["JobStore", tuple[Client, Producer]]()

DEFAULT_BUDGET = "256 MiB"
DEFAULT_RESULT_TTL = 600.0
_DEFAULT_TRIES: int = inspect.signature(Client.queue).parameters["tries"].default
_EXPIRING = "record", "result", "dropped", "canceled", "moved", "history"
# Keys are read one by one, unless they are at least this many, and this part of all keys under their prefix.
_SCAN_MIN = 16
_SCAN_SHARE = 1 / 8
# How many keys an eviction reads at once.
_PAGE = 1024


class UnknownTaskError(Exception):
    """No function here takes a job's arguments. Another worker may have one."""


class Attempt(NamedTuple):
    """One try of a job, as the worker hands it to a process."""

    job: str
    number: int
    #: The value of the queue item.
    value: bytes
    worker: str
    started: float
    #: The earlier tries, if the store keeps them.
    history: list[dict[str, Any]]
    #: What stands for each job among the arguments: its result, or an error. For a handler, the failed job.
    arguments: Mapping[str, bytes] | None = None


class TaskSpec:
    """A registered function and its settings."""

    tries: int | None = None
    # The last arguments that the function was found to take: their number, and the names of those by keyword.
    _accepted: tuple[int, tuple[str, ...]] | None = None
    priority = 0
    #: The seconds before each retry. If there are none, those of the queue apply.
    retry_delays: tuple[float, ...] = ()
    #: At most this many jobs start in this many seconds.
    rate: tuple[int, float] | None = None
    #: The name of the rate limit, if the task shares it.
    rate_name: str | None = None
    #: At most this many jobs run at a time.
    concurrency: int | None = None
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
        self._signature = inspect.signature(function, follow_wrapped=False)

    def encoded(
        self,
        args: Sequence[object],
        kwargs: dict[str, object],
        line: str | None = None,
        now: float | None = None,
        depth: int = 0,
    ) -> tuple[bytes, list[JobReference]]:
        """Return the value of the queue item for a job with these arguments, and the jobs among them."""
        try:
            self._bind(args, kwargs)
            return encode_job(self.name, args, kwargs, line, now, depth)
        except (TypeError, ValueError) as error:
            raise TypeError(
                f"the task {self.name!r} cannot be enqueued with these arguments: {error}"
            ) from None

    def check(self, args: Sequence[object], kwargs: dict[str, object]) -> None:
        """Raise `UnknownTaskError` if the arguments are those of another version of the function."""
        try:
            self._bind(args, kwargs)
        except TypeError as error:
            raise UnknownTaskError(f"the task {self.name!r} takes other arguments here: {error}") from None

    def _bind(self, args: Sequence[object], kwargs: dict[str, object]) -> None:
        if (shape := (len(args), tuple(kwargs))) != self._accepted:
            self._signature.bind(*args, **kwargs)
            self._accepted = shape


class JobCall:
    """A job that is ready to run in this process."""

    def __init__(self, task: TaskSpec, tries: int, args: list[object], kwargs: dict[str, object]) -> None:
        task.check(args, kwargs)
        self.task = task
        self.tries = task.tries or tries
        self.args = args
        self.kwargs = kwargs
        #: Hooks that run inside those of the store.
        self.hooks: list[Hook] = []
        #: What the function has returned.
        self.value: object = None


class _Space(Budget):
    """The budget of the results, and what this process knows of the store's size."""

    quota = 0.0  # for pickles of 0.6.0
    #: The bytes that this process has written since it measured the free space.
    written = 0


class JobStore:
    """The queue, the tasks and the results of one `Tasks` object."""

    keeps_history = False
    reserved_share = DEFAULT_RESERVE
    #: The address of the store, if it has one instead of a client.
    url: str | None = None
    #: Whether the program has given the store its client.
    has_own_client = False
    #: Whether jobs wait for the commit of Django's transactions, and for how many seconds at most.
    waits_for_commit = False
    hold_timeout = 300.0
    #: Returns the `Job` for an id. `_jobs` sets it, because that module needs this one.
    job_type: Callable[[JobStore, str], object]
    #: Whether a task is imported when its job arrives, instead of being registered.
    imports_tasks = False
    #: The module, and its line, whose top-level code was running when the store was created.
    origin = "__main__", 0
    process_hooks: tuple[Hook, ...] = ()
    job_hooks: tuple[Hook, ...] = ()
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
        self.keys = Layout(name)
        self.result_ttl = checked_ttl(result_ttl, "result_ttl")
        self.tasks: dict[str, TaskSpec] = {}

    @property
    def name(self) -> str:
        """The name of the queue."""
        return self._name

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

    @property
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

    def worker_queue(self, *, takes_all: bool = False, ignores_rates: bool = False) -> WorkQueue:
        """Open the queue for a new worker, which must close it. With `takes_all`, it gets the jobs of unknown tasks too.

        The queue has enough tries for every task. The worker applies each task's own number.
        """
        settings: dict[str, Any] = {**self._settings, "tries": self._most_tries()}
        rules = [(it.name, it.concurrency, self.rate_rule(it.name)) for it in self.tasks.values()]
        profile = Profile(_coterie.queue_profile(takes_all or self.imports_tasks, rules), ignores_rates)
        return open_with_profile(self.client.queue(self._name, **settings), profile)

    def rate_rule(self, name: str) -> RateRule | None:
        """Return the rate limit that this process has for a task."""
        if (task := self.tasks.get(name)) is None or task.rate is None:
            return None
        rate = Rate.in_seconds(*task.rate)
        if task.rate_name is not None:
            return rate.key_prefix(task.rate_name), rate.n, rate.per
        return rate.key_prefix(f"tasks.{self._name}") + quote(task.name, safe=""), rate.n, rate.per

    def _most_tries(self) -> int:
        return max([self.tries, *(task.tries or 0 for task in self.tasks.values())])

    def has_task(self, name: str) -> bool:
        """Return whether this process can run the jobs of a task."""
        return name in self.tasks

    def retry_delay(self, task: str, number: int) -> float | None:
        """Return a task's own delay after its try with this number has failed, if it has one."""
        delays = self.tasks[task].retry_delays if task in self.tasks else ()
        return delays[min(number, len(delays)) - 1] if delays else None

    def handler_of(self, task: str) -> TaskSpec | None:
        """Return the task that gets the failures of another."""
        handler = self.tasks.get(handler_name(task))
        return handler if handler is not None and handler.is_handler else None

    def job(self, id: str) -> object:
        """Return the `Job` for an id."""
        return JobStore.job_type(self, id)

    def prepare(self, attempt: Attempt, job: dict[str, Any]) -> JobCall:
        """Return the call for a decoded queue item, or raise `UnknownTaskError`."""
        if job["task"] not in self.tasks:
            raise UnknownTaskError(f"no registered task is named {job['task']!r}")
        task = self.tasks[job["task"]]
        args = (
            [handled_failure(self, job, attempt.arguments)]
            if task.is_handler and "failure" in job
            else job["args"]
        )
        return JobCall(task, self.tries, args, job["kwargs"])

    def report_failure(self, attempt: Attempt, tries: list[dict[str, Any]], error: BaseException) -> None:
        """In the worker, tell a framework that a job has failed for good, where the job's process could not."""

    def public_id(self, job: str) -> str:
        """Return the id by which users know a job."""
        return job

    def key(self, part: str, job: str) -> str:
        """Return one of the keys of a job."""
        return f"{self.home}{part}/{job}"

    def commit(self, conditions: Sequence[Compare], steps: Sequence[Step]) -> TransactionReply:
        """Run a transaction."""
        context = context_of(self.client)
        return context.core.transaction(conditions, steps, [], context.timeout)

    def write(self, steps: Sequence[Step]) -> None:
        """Run a transaction without conditions."""
        if self.forward is not None:
            self.forward("write", steps)
        elif steps:
            self.commit([], steps)

    def read_values(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values of some keys in one part of the queue."""
        if self.forward is not None:
            return list(self.forward("read_values", keys))
        kv = self.client.kv
        prefix = keys[0].rpartition(b"/")[0] + b"/" if keys else b""
        if len(keys) < _SCAN_MIN or len(keys) < kv.count(prefix) * _SCAN_SHARE:
            return [kv.get(key) for key in keys]
        return [*map({entry.key: entry.value for entry in kv.range(prefix)}.get, keys)]

    def check_parent(self, job: str) -> None:
        """Raise `TaskError` if a job whose try wants to enqueue has ended without that try."""
        if self.forward is not None:
            self.forward("check_parent", job)
        else:
            check_unreturned(self.read(job, tells_running=False))

    def enqueue(self, jobs: Sequence[NewJob]) -> list[str]:
        """Do as `Enqueuer.add` does, if the store has room."""
        if self.forward is not None:
            return list(self.forward("enqueue", jobs))
        producer = self.producer()
        producer.check_usable()
        self.reserve(self.size_of_jobs([job.item for job in jobs]))
        ids = Enqueuer(context_of(self.client), self, producer).add(jobs)
        note_enqueued(self.keys, ids)
        return ids

    def size_of_jobs(self, items: Sequence[StoredItem]) -> int:
        """Return the space that new jobs need. A worker writes each item again when it takes it."""
        return 2 * (len(items) * size_of(self.home, b"") + sum([len(item.value) for item in items]))

    def producer(self) -> Producer:
        """Return the part of the queue that adds items."""
        if simulated.current.process is not None:
            return producer_of(self.queue)
        client = self.client
        known = _producers.get(self)
        if known is None or known[0] is not client:
            known = _producers[self] = client, producer_of(self.queue)
        return known[1]

    def rewrite_new(self, item: StoredItem) -> None:
        """Replace the item that `enqueue` has stored, unless a worker has taken it or it was canceled."""
        if self.forward is not None:
            self.forward("rewrite_new", item)
            return
        is_new: Compare = "version", "==", item.key, False, 1
        self.producer().add([is_new], self.keys.addition(item))

    def make_due(self, item: StoredItem) -> None:
        """End the delay of a waiting job, unless the job has changed."""
        steps = self.keys.addition(item._replace(due=0.0))
        # The time in the ticket of a job in a line decides its order.
        producer_of(self.queue).add([unchanged(item)], steps if line_of(item.value) is None else steps[:1])

    def pause(self, task: str) -> None:
        """Let no more jobs of a task start."""
        self.client.kv.put(self.keys.pause(task), b"")

    def resume(self, task: str) -> None:
        """End the pause of a task."""
        self.producer().add([], [("delete", self.keys.pause(task), False)])

    def is_paused(self, task: str) -> bool:
        """Return whether a task is paused."""
        return self.keys.pause(task) in self.client.kv

    def delete_parking_index(self) -> None:
        """Delete the index in which workers of 0.10.0 list jobs that wait, if all of those jobs have ended."""
        prefix = self.key("parked", "")
        with contextlib.suppress(CoterieError):  # the next worker tries again
            if self.client.kv.range(prefix, limit=1, keys_only=True):
                self.commit([("version", "==", self.keys.items, True, 0)], [("delete", prefix, True)])

    def cancel(self, job: str, running: bool = False) -> bool:
        """Cancel a job and its relatives, and return whether it is canceled."""
        if self.forward is not None:
            return bool(self.forward("cancel", job, running))
        return steering.cancel(self, job, running=running)

    def read(self, job: str, *, tells_running: bool = True) -> JobState:
        """Return the state of a job."""
        return requests.read_job(context_of(self.client), self, job, tells_running=tells_running)

    def keep(self, part: str, job: str, value: bytes) -> None:
        """Store a key for `result_ttl`, within the budget. Raise `RequestError` if there is no room for it."""
        key = self.key(part, job)
        self.make_room(size_of(key, value))
        self.client.kv.put(key, value, ttl=self.result_ttl)

    def step_to_keep(self, part: str, job: str, value: bytes, ttl: float | None = None) -> Step:
        """Do as `keep` does, but return the write as the step of a transaction."""
        key = self.key(part, job)
        self.make_room(size_of(key, value))
        return "put", key, value, ttl or self.result_ttl

    def step_to_move(self, job: str, other: str) -> Step:
        """Return the write by which another job stands for one that is removed."""
        return self.step_to_keep("moved", job, other.encode())

    def make_room(self, size: int) -> None:
        """Count expiring bytes that are about to be written. Raise `QuotaError` if there is no room for them."""
        self.reserve(size)
        space = self.space
        if size > space.limit:
            raise QuotaError(f"it has {size:,} bytes, and all results may use {space.limit:,.0f}")
        if space.spend(size):
            self._evict(size)

    def reserve(self, size: int) -> None:
        """Count bytes that are about to be written. Raise `QuotaError` if the store is nearly full."""
        requests.reserve(context_of(self.client), self, self.space, size)

    def _evict(self, size: int) -> None:
        """Delete the oldest expiring keys, until a quarter of the budget is free and `size` bytes fit.

        Records go first, so that they take no space from results.
        """
        kv = self.client.kv
        stored: list[tuple[bool, int, int, bytes]] = []
        for part in _EXPIRING:
            start = b""
            while page := kv.range(self.key(part, ""), start=start, limit=_PAGE):
                stored += [
                    (part != "record", it.mod_revision, size_of(it.key, it.value), it.key) for it in page
                ]
                start = page[-1].key + b"\0"
        room = self.space.kept(size)
        evicted = []
        for _, _, used, key in sorted(stored, reverse=True):
            room -= used
            if room < 0:
                evicted.append(key)
        delete_each(kv, evicted)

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
