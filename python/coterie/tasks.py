"""Background tasks: `Tasks` registers functions, `Task.enqueue` returns a `Job`, and `coterie worker` runs it."""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, CancelledError, Future, ThreadPoolExecutor, wait
from importlib import import_module
from math import inf
from queue import Empty, SimpleQueue
from typing import IO, Any, Generic, Literal, NamedTuple, ParamSpec, Self, TypeVar, cast, overload

from coterie._base.interrupts import Uninterrupted
from coterie._cluster.client.arguments import refused, seconds, text, wait_timeout, whole_number
from coterie._cluster.client.cores import OUTAGES
from coterie._cluster.client.synchronous.contexts import context_of
from coterie._cluster.connect.jobs import (
    JobStatus,
    JobStore,
    TaskSpec,
    to_json,
    worker_client,
    worker_modules,
)
from coterie._cluster.connect.synchronous import Client, WorkItem, WorkQueue
from coterie._cluster.recipes.backlog import checked_delay, described, unchanged
from coterie._cluster.recipes.consumers import stored_item_of
from coterie._cluster.recipes.synchronous.queues import follower_of
from coterie._pool import cpus
from coterie._pool.executor import Executor
from coterie.exceptions import (
    ConfigError,
    CoterieError,
    LockLostError,
    QuotaError,
    RequestError,
    StoppedError,
    TaskError,
    WorkerDiedError,
)

__all__ = ["Job", "Postpone", "Task", "Tasks"]

P = ParamSpec("P")
R = TypeVar("R")

_log = logging.getLogger("coterie.tasks")
_NO_RESULT = {
    "failed": "has failed: ",
    "canceled": "was canceled",
    "unknown": "is unknown: it is past its result_ttl, its failure was retried or discarded, or the store was full when it ended",
}
# The retry interval during an outage, in seconds. Also the longest wait between checks for due periodic tasks.
_INTERVAL = 1.0
# A shell script that kills its own process group when its stdin closes, which happens whenever the job
# process exits. The script detaches into the background, so that it survives when the pool kills the
# descendants of the job process.
_WATCHDOG = "trap '' TERM; exec 3<&0 >/dev/null 2>&1; (read _ <&3; kill -9 0) &"
# The registered tasks, keyed by module, qualified name and task name. A worker process looks up a function by this key,
# so no function is ever pickled.
_registered: weakref.WeakValueDictionary[tuple[str, str, str], TaskSpec] = weakref.WeakValueDictionary()


class Postpone(Exception):  # noqa: N818 - it is not an error
    """Raise this exception in a task to run the job again after `delay` seconds, without using up a try.

    Examples
    --------
    >>> from coterie.tasks import Postpone
    >>> Postpone(30).delay
    30.0
    """

    def __init__(self, delay: float) -> None:
        super().__init__(delay)
        self.delay = checked_delay("delay", delay)


class Tasks:
    """A work queue, and the functions that its workers may run.

    Parameters
    ----------
    name
        The name of the queue.
    client
        A client for threads. By default, the client of `coterie worker`. Outside of a worker, ``coterie.connect()`` is
        called on first use.
    result_ttl
        Seconds for which the result of a job is kept.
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
    ...     tasks.work(burst=True)
    ...     print(job.result())
    5
    """

    def __init__(
        self,
        name: str = "tasks",
        client: Client | None = None,
        *,
        result_ttl: float = 600.0,
        **settings: object,
    ) -> None:
        if client is not None and not isinstance(client, Client):
            raise refused("client", client, "a client from coterie.connect, or a member")
        inspect.signature(Client.queue).bind(client, name, **settings)  # a misspelled setting fails here
        self._store = JobStore(name, client, result_ttl, settings)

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
        self, /, *, name: str | None = None, time_limit: float | None = None, every: float | None = None
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...
    def task(
        self,
        function: Callable[..., object] | None = None,
        /,
        *,
        name: str | None = None,
        time_limit: float | None = None,
        every: float | None = None,
    ) -> object:
        """Register a function as a task. Use it as a decorator, with or without arguments.

        Parameters
        ----------
        function
            A function or a coroutine function, whose arguments and result are JSON.
        name
            The name by which jobs refer to the task. By default, that of the function.
        time_limit
            Seconds after which the job's process is killed, and the try counts as failed. By default, the worker's time
            limit.
        every
            The length of a period in seconds. In each period, the workers together enqueue one job without arguments.
        """
        if function is None:
            return functools.partial(self.task, name=name, time_limit=time_limit, every=every)
        if not callable(function):
            raise refused("function", function, "a function; give a name as name=…")
        name = function.__name__ if name is None else text("name", name)
        if name in self._store.tasks:
            raise ConfigError(f"{self!r} already has a task {name!r}: give one of them another name=")
        time_limit, every = _optional_seconds("time_limit", time_limit), _optional_seconds("every", every)
        spec = TaskSpec(function, name, time_limit, every)
        self._store.tasks[name] = _registered[spec.address] = spec
        return Task(self._store, spec, function)

    def job(self, id: str) -> Job[Any]:
        """Return the job with this `Job.id`, for example in another process."""
        return Job(self._store, text("id", id))

    def work(
        self, *, concurrency: int | None = None, time_limit: float | None = None, burst: bool = False
    ) -> None:
        """Run `concurrency` jobs at a time, by default one for each CPU, as `coterie worker` does.

        `time_limit` applies to tasks that have no time limit of their own. With `burst`, the call returns as soon as no
        job is due. After Ctrl-C, the call takes no more jobs, and returns when the running jobs have ended. A second
        Ctrl-C kills the running jobs, and returns them to the queue without using up a try.
        """
        count = cpus.available() if concurrency is None else whole_number("concurrency", concurrency, 1)
        _Worker(self._store, count, _optional_seconds("time_limit", time_limit), burst=burst).run()

    def __repr__(self) -> str:
        return repr(self._store)


class Task(Generic[P, R]):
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

    def __init__(self, store: JobStore, spec: TaskSpec, function: Callable[P, R]) -> None:
        functools.update_wrapper(self, function)
        self.name, self._store, self._spec, self._function = spec.name, store, spec, function
        self._options: dict[str, Any] = {}

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function in this process."""
        return self._function(*args, **kwargs)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Add a job that calls the function with these arguments.

        Raises
        ------
        TypeError
            If the function does not take these arguments, or JSON cannot represent them.
        """
        queue = follower_of(self._store.queue)
        return Job(self._store, queue.put(self._spec.encoded(args, kwargs), **self._options).decode())

    def options(
        self, *, priority: int | None = None, delay: float | None = None, key: str | None = None
    ) -> Self:
        """Return a variant of this task whose `enqueue` passes these options to `coterie.client.WorkQueue.put`."""
        key = None if key is None else json.dumps([self.name, text("key", key)])
        task: Self = copy.copy(self)
        given = {"priority": priority, "delay": delay, "key": key}
        task._options = self._options | {name: value for name, value in given.items() if value is not None}
        return task

    def __repr__(self) -> str:
        return f"<Task {self.name!r} of {self._store!r}>"


class Job(Generic[R]):
    """One call of a task. Created by `Task.enqueue` and `Tasks.job`.

    Attributes
    ----------
    id : str
        Identifies the job for `Tasks.job`.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Tasks
    >>> with coterie.connect("memory:") as client:
    ...     job = Tasks("numbers", client).task(abs).enqueue(-1)
    ...     print(job.status(), job.cancel(), job.status())
    waiting True canceled
    """

    def __init__(self, store: JobStore, id: str) -> None:
        self.id, self._store = id, store

    def status(self) -> JobStatus:
        """Return "waiting", "running", "done", "failed" or "canceled"; "unknown" after `result_ttl`."""
        return self._store.read(self.id).status

    def result(self, timeout: float | None = None) -> R:
        """Wait until the job has ended, and return its result as decoded from JSON.

        Raises
        ------
        TaskError
            If the job has failed in all its tries, was canceled, or is unknown.
        TimeoutError
            If the job has not ended within `timeout` seconds.
        """
        limit = wait_timeout(timeout)
        end = inf if limit is None else time.monotonic() + limit
        while True:
            status, revision, item, encoded = self._store.read(self.id)
            if status == "done":
                return cast("R", json.loads(encoded))
            if item is None or status == "failed":
                raise TaskError(f"the job {self.id} {_NO_RESULT[status]}{item.consumer if item else ''}")
            if (left := end - time.monotonic()) <= 0:
                raise TimeoutError(f"the job {self.id} is still {status} after {limit:g} seconds")
            with self._store.client.watch(key=item.key, start_revision=revision + 1) as watch:
                watch.next_batch(None if limit is None else left)

    def cancel(self) -> bool:
        """Remove the job if it is waiting for its first try or for a retry, and return whether it is canceled.

        A running job is not interrupted.
        """
        store = self._store
        while True:
            status, _, item, _ = store.read(self.id)
            if item is None or status != "waiting":
                return status == "canceled"
            # Write the "canceled" key before removing the job, so that a reader always finds either the job or the key.
            # Readers ignore the key while the job exists.
            with contextlib.suppress(QuotaError):
                store.client.kv.put(store.key("canceled", self.id), "", ttl=store.result_ttl)
            if store.commit([unchanged(item)], store.keys.removal(item))[0]:
                return True

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._store!r}>"


class _Worker:
    """Runs jobs, with one thread for each job that may run concurrently.

    Each thread takes a queue item, waits while a process of the pool runs it, and then records the outcome.
    """

    def __init__(self, store: JobStore, concurrency: int, time_limit: float | None, *, burst: bool) -> None:
        self._store, self._concurrency, self._time_limit, self._burst = store, concurrency, time_limit, burst
        self._queue, self._executor = store.queue, self._new_executor()
        # Guards the replacement of the executor, which must not happen after an abort.
        self._lock, self._is_aborted = threading.Lock(), False
        # One entry for each thread that has ended: its error, or None.
        self._ends: list[BaseException | None] = []
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        # The lease shared by stored results, and the time after which new results need a new lease.
        self._result_lease = 0, -inf

    def run(self) -> None:
        threads = ThreadPoolExecutor(self._concurrency, "coterie-worker")
        slots: list[Future[None]] = []
        try:
            with contextlib.suppress(KeyboardInterrupt):
                self._executor.submit(int).result()  # forks the processes before the threads start
                self._enqueue_periodic()
                with Uninterrupted():
                    slots += (threads.submit(self._consume) for _ in range(self._concurrency))
                    for slot in slots:
                        slot.add_done_callback(self._note_end)
                _log.info("running %s, %d at a time", ", ".join(self._store.tasks), self._concurrency)
                while len(self._ends) < len(slots) and not any(self._ends):
                    self._sleep(_INTERVAL if self._burst else self._enqueue_periodic())
            _log.info("stopping when the running jobs have ended")
            with contextlib.suppress(CoterieError):
                self._queue.close()
            while len(self._ends) < len(slots):
                self._sleep(_INTERVAL)
        finally:
            with self._lock:
                self._is_aborted = True
            # Kill the job processes even after a graceful stop. Otherwise an idle process would not exit
            # until the threads that its jobs left running had finished.
            self._executor.kill_workers()
            with contextlib.suppress(CoterieError):
                self._queue.close()
            threads.shutdown()
            self._executor.shutdown()
        for slot in slots:
            slot.result()

    def _note_end(self, slot: Future[None]) -> None:
        self._ends.append(slot.exception())
        self._wakeups.put(None)

    def _sleep(self, seconds: float) -> None:
        """Sleep until a thread ends, for at most `seconds`.

        `concurrent.futures.wait` is not used, because Ctrl-C in it could leave a future locked forever.
        """
        with contextlib.suppress(Empty):
            self._wakeups.get(timeout=seconds)

    def _new_executor(self) -> Executor:
        return Executor(
            self._concurrency, initializer=_start_process, initargs=(worker_client[:], worker_modules)
        )

    def _enqueue_periodic(self) -> float:
        """Enqueue the periodic tasks whose period has no job yet, and return the seconds until the next check."""
        pause = _INTERVAL
        for task in self._store.tasks.values():
            if task.every is None:
                continue
            now, key = time.time(), f"{self._store.home}period/{task.name}".encode()
            start = now // task.every * task.every
            pause = min(pause, start + task.every - now)
            try:
                entry = self._store.client.kv.entry(key)
                if entry is None or float(entry.value) < start:
                    self._enqueue_once(task, key, entry.mod_revision if entry else 0, start)
            except (*OUTAGES, QuotaError) as error:
                _log.warning("cannot enqueue %s now: %s", task.name, error)
        return pause

    def _enqueue_once(self, task: TaskSpec, key: bytes, revision: int, start: float) -> None:
        """Add a job and store its period's `start` under `key`, unless another worker has changed that key."""
        follower, keys = follower_of(self._queue), self._store.keys
        follower.check_usable()
        steps = keys.addition(keys.new_item(task.encoded((), {}), 0, 0.0, b""))
        steps.append(("put", key, repr(start).encode()))
        follower.add([("mod_revision", "==", key, False, revision)], steps)

    def _consume(self) -> None:
        while True:
            try:
                with self._queue.get(timeout=0 if self._burst else None) as item:
                    self._run(item)
            except Empty:
                return
            except StoppedError:
                if context_of(self._store.client).core.is_closed():
                    raise
                return
            except LockLostError as error:
                _log.warning("%s", error)
            except OUTAGES as error:
                if self._burst:
                    raise
                _log.warning("waiting for the cluster: %s", error)
                time.sleep(_INTERVAL)

    def _run(self, item: WorkItem) -> None:
        stored, began = stored_item_of(item), time.monotonic()
        job = stored.name.decode()
        try:
            call = json.loads(item.value)
            task, args, kwargs = self._store.tasks[call["task"]], call["args"], call["kwargs"]
        except (ValueError, LookupError, TypeError):
            # Fail only this attempt, because another worker with newer code may have the task registered.
            name, outcome = "job", _Outcome("failed", f"no registered task matches {item.value[:200]!r}")
        else:
            name, outcome = task.name, self._call(task, args, kwargs)
        if outcome.kind == "done":
            outcome = self._store_result(job, outcome)
        if outcome.kind == "done":
            _log.info("%s %s is done after %.3f s", name, job, time.monotonic() - began)
            try:
                item.done()
            except LockLostError:
                # The job succeeded, but an outage made the queue count this attempt as failed. Remove the job
                # so that it is not retried, and delete any record of its failure.
                failure = self._store.key("failed", job)
                self._store.commit([], [*self._store.keys.removal(stored), ("delete", failure, False)])
        elif outcome.kind == "postponed":
            _log.info("%s %s is postponed by %g s", name, job, outcome.delay)
            item.postpone(outcome.delay)
        else:
            details = outcome.trace or outcome.reason
            _log.error("%s %s has failed in try %d: %s", name, job, item.tries, details)
            item.give_back(reason=outcome.reason)

    def _call(self, task: TaskSpec, args: list[object], kwargs: dict[str, object]) -> _Outcome:
        executor, limit = self._executor, task.time_limit or self._time_limit
        try:
            future = executor.submit(_call, task.address, args, kwargs)
            if not wait([future], limit).done and future.cancel(force=True):
                return _Outcome("failed", f"the time limit of {limit:g} seconds was exceeded")
            return future.result()
        except (CoterieError, RuntimeError, CancelledError) as error:
            with self._lock:
                if self._is_aborted:
                    return _Outcome("postponed")
                if isinstance(error, WorkerDiedError) or not isinstance(error, BrokenExecutor):
                    return _Outcome("failed", described(error))
                # The pool breaks after many processes have died in a row. Postpone the job, which may not be at fault.
                if self._executor is executor:
                    _log.error("starting new processes: %s", error)
                    self._executor = self._new_executor()
            return _Outcome("postponed", delay=_INTERVAL)

    def _store_result(self, job: str, outcome: _Outcome) -> _Outcome:
        while True:
            try:
                self._put_result(self._store.key("result", job), outcome.result)
            except OUTAGES:
                if self._is_aborted:
                    return _Outcome("postponed")
                time.sleep(_INTERVAL)
                continue
            except QuotaError:
                # Mark the job as done even without its result, because finishing a job frees space in the store.
                _log.warning("the result of %s is dropped, because the store is full", job)
            except RequestError as error:
                return _Outcome("failed", f"the result cannot be stored: {error}")
            return outcome

    def _put_result(self, key: str, result: bytes) -> None:
        """Store a result that expires after `result_ttl`, or up to 1% later.

        Results that are stored at about the same time share a lease, because members limit a connection's leases.
        """
        context, ttl = context_of(self._store.client), self._store.result_ttl
        lease, until = self._result_lease
        try:
            if (now := time.monotonic()) >= until:
                lease = context.core.grant(1.01 * ttl, context.timeout)
                self._result_lease = lease, now + 0.01 * ttl
            context.core.put(key, result, lease, context.timeout)
        except RequestError:  # the lease may have ended
            self._result_lease = 0, -inf
            context.kv.put(key, result, ttl=ttl)


class _Outcome(NamedTuple):
    """The outcome of one attempt to run a job."""

    kind: Literal["done", "postponed", "failed"]
    reason: str = ""
    trace: str = ""
    delay: float = 0.0
    #: The job's result, as JSON.
    result: bytes = b""


def __dir__() -> list[str]:
    return __all__


def _optional_seconds(name: str, value: float | None) -> float | None:
    return None if value is None else checked_delay(name, seconds(name, value))


def _start_process(client: list[Client], modules: list[str]) -> None:
    worker_client[:] = client
    for module in modules:
        import_module(module)
    # Start a new session, so that Ctrl-C does not reach jobs or their subprocesses. The worker decides when jobs end.
    os.setsid()
    # systemd sends SIGTERM to all processes. Ignore it with an empty handler instead of `SIG_IGN`, which a job's
    # subprocesses would inherit.
    signal.signal(signal.SIGTERM, lambda *_: None)
    # Restore the default handler in a forked child. Block SIGTERM during the fork, so that the empty handler
    # cannot swallow a signal meant for the child.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    unblock = functools.partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])
    block = functools.partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)
    with contextlib.suppress(FileNotFoundError):  # a container without a shell
        watchdog = subprocess.Popen(["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE)  # noqa: S603 - a constant
        watchdog.wait()
        os.register_at_fork(after_in_child=cast("IO[bytes]", watchdog.stdin).close)


def _call(address: tuple[str, str, str], args: list[object], kwargs: dict[str, object]) -> _Outcome:
    """Run a task in a process of the pool."""
    process = os.getpid()
    try:
        result = _registered[address].function(*args, **kwargs)
        if inspect.iscoroutine(result):
            result = import_module("asyncio").run(result)
        if os.getpid() != process:
            sys.exit()  # this is a child that the job has forked; the pool ends it
        return _Outcome("done", result=to_json(result))
    except BaseException as error:
        if os.getpid() != process:
            raise
        if (delay := _postponement(error)) is not None:
            return _Outcome("postponed", delay=delay)
        return _Outcome("failed", described(error), traceback.format_exc().rstrip())
    finally:
        for stream in (sys.stdout, sys.stderr):
            # The stream may be None, broken or closed.
            with contextlib.suppress(AttributeError, OSError, ValueError):
                stream.flush()
        signal.alarm(0)  # cancel any pending alarm, which would kill the next job


def _postponement(error: BaseException) -> float | None:
    """Return the delay of a `Postpone`, or of an exception group that contains no other kind of exception."""
    if isinstance(error, BaseExceptionGroup):
        delays = [_postponement(each) for each in error.exceptions]
        return None if None in delays else max(each or 0.0 for each in delays)
    return error.delay if isinstance(error, Postpone) else None
