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
from coterie._cluster.client.holds import checked_ttl
from coterie._cluster.client.keys import home_of
from coterie._cluster.connect.synchronous import Client, WorkItem, WorkQueue, connect
from coterie._cluster.recipes.backlog import StoredItem, checked_delay, described, unchanged
from coterie._pool import cpus
from coterie._pool.executor import Executor
from coterie.exceptions import (
    ConfigError,
    CoterieError,
    LockLostError,
    OverloadedError,
    QuotaError,
    RequestError,
    StoppedError,
    TaskError,
    UnavailableError,
    UnknownOutcomeError,
    WorkerDiedError,
)

__all__ = ["Job", "Postpone", "Task", "Tasks"]

P = ParamSpec("P")
R = TypeVar("R")
_Status = Literal["waiting", "running", "done", "failed", "canceled", "unknown"]

_log = logging.getLogger("coterie.tasks")
_OUTAGES = OverloadedError, UnavailableError, UnknownOutcomeError
_NO_RESULT = {
    "failed": "has failed: ",
    "canceled": "was canceled",
    "unknown": "is unknown: it is past its result_ttl, or the store was full when it ended",
}
# Seconds between two attempts in an outage, and the longest time between two looks at the clock for periodic tasks.
_INTERVAL = 1.0
# Kills the process group when its input ends, which is when the process that runs jobs has ended in any way. It runs
# in the background, so that it is not among the descendants that the pool kills.
_WATCHDOG = "trap '' TERM; exec 3<&0 >/dev/null 2>&1; (read _ <&3; kill -9 0) &"
# The client of `coterie worker`, for all `Tasks` that were given none.
_default_client: list[Client] = []
# The module that `coterie worker` has imported. Processes that are not forked import it, too.
_modules: list[str] = []
# By module, qualified name and task name. That is how a worker process finds a function, so none is ever pickled.
_registered: weakref.WeakValueDictionary[tuple[str, str, str], Task[..., Any]] = weakref.WeakValueDictionary()


class Postpone(Exception):  # noqa: N818 - no error
    """Raise it in a task to run the job again after `delay` seconds, without using up a try.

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
        A client for threads. By default, that of `coterie worker`, or else ``coterie.connect()`` at the first use.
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
        self, name: str = "tasks", client: Client | None = None, *, result_ttl: float = 600.0, **settings: Any
    ) -> None:
        if client is not None and not isinstance(client, Client):
            raise refused("client", client, "a client from coterie.connect, or a member")
        inspect.signature(Client.queue).bind(client, name, **settings)  # a misspelled setting fails here
        self._name, self._home, self._client = name, home_of("queue", name), client
        self._result_ttl, self._settings = checked_ttl(result_ttl, "result_ttl"), settings
        self._tasks: dict[str, Task[..., Any]] = {}

    @property
    def client(self) -> Client:
        """The client that enqueues jobs and stores their results."""
        if self._client is None:
            self._client = _default_client[0] if _default_client else connect()
        return self._client

    @property
    def queue(self) -> WorkQueue:
        """The queue, which has the counts and the failures."""
        return self.client.queue(self._name, **self._settings)

    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(
        self, /, *, name: str | None = None, time_limit: float | None = None, every: float | None = None
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...
    def task(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        name: str | None = None,
        time_limit: float | None = None,
        every: float | None = None,
    ) -> Any:
        """Register a function as a task. Use it as a decorator, with or without arguments.

        Parameters
        ----------
        function
            A function or a coroutine function, whose arguments and result are JSON.
        name
            The name by which jobs refer to the task. By default, that of the function.
        time_limit
            Seconds after which the job's process is killed, and the try has failed. By default, the worker's.
        every
            Seconds. The workers together enqueue one job without arguments in each period of this length.
        """
        if function is None:
            return functools.partial(self.task, name=name, time_limit=time_limit, every=every)
        if not callable(function):
            raise refused("function", function, "a function; give a name as name=…")
        name = function.__name__ if name is None else text("name", name)
        if name in self._tasks:
            raise ConfigError(f"{self!r} already has a task {name!r}: give one of them another name=")
        task = Task(self, function, name, time_limit, every)
        self._tasks[name] = _registered[task._address] = task
        return task

    def job(self, id: str) -> Job[Any]:
        """Return the job with this `Job.id`, for example in another process."""
        return Job(self, text("id", id))

    def work(
        self, *, concurrency: int | None = None, time_limit: float | None = None, burst: bool = False
    ) -> None:
        """Run `concurrency` jobs at a time, by default one for each CPU, as `coterie worker` does.

        `time_limit` applies to tasks that have none. With `burst`, the call returns as soon as no job is due.
        After Ctrl-C, it takes no more jobs, and returns when the running ones have ended. A second Ctrl-C kills
        them, and returns them to the queue without using up a try.
        """
        count = cpus.available() if concurrency is None else whole_number("concurrency", concurrency, 1)
        _Worker(self, count, _optional_seconds("time_limit", time_limit), burst=burst).run()

    def __repr__(self) -> str:
        return f"Tasks({self._name!r})"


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

    def __init__(
        self, tasks: Tasks, function: Callable[P, R], name: str, time_limit: float | None, every: float | None
    ) -> None:
        functools.update_wrapper(self, function)
        self.name, self._tasks, self._function = name, tasks, function
        self._time_limit = _optional_seconds("time_limit", time_limit)
        self._every = _optional_seconds("every", every)
        self._signature = inspect.signature(function, follow_wrapped=False)
        self._options: dict[str, Any] = {}
        # A spawned process has the main script under another name.
        self._address = function.__module__.replace("__mp_main__", "__main__"), function.__qualname__, name
        if every is not None:
            self._encoded((), {})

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
        return Job(self._tasks, self._tasks.queue._put(self._encoded(args, kwargs), **self._options).decode())

    def options(
        self, *, priority: int | None = None, delay: float | None = None, key: str | None = None
    ) -> Self:
        """Return this task with these further options of `coterie.client.WorkQueue.put` for its `enqueue`."""
        key = None if key is None else json.dumps([self.name, text("key", key)])
        task, given = copy.copy(self), {"priority": priority, "delay": delay, "key": key}
        task._options = self._options | {name: value for name, value in given.items() if value is not None}
        return task

    def _encoded(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        try:
            self._signature.bind(*args, **kwargs)
            return _json({"task": self.name, "args": args, "kwargs": kwargs})
        except (TypeError, ValueError) as error:
            raise TypeError(
                f"the task {self.name!r} cannot be enqueued with these arguments: {error}"
            ) from None

    def __repr__(self) -> str:
        return f"<Task {self.name!r} of {self._tasks!r}>"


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

    def __init__(self, tasks: Tasks, id: str) -> None:
        self.id, self._tasks = id, tasks

    def status(self) -> _Status:
        """Return "waiting", "running", "done", "failed" or "canceled"; "unknown" after `result_ttl`."""
        return self._read()[0]

    def result(self, timeout: float | None = None) -> R:
        """Wait until the job has ended, and return its result as JSON has preserved it.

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
            status, value, revision = self._read()
            if status == "done":
                result: R = json.loads(value)
                return result
            if status in _NO_RESULT:
                raise TaskError(f"the job {self.id} {_NO_RESULT[status]}{value.consumer if value else ''}")
            if (left := end - time.monotonic()) <= 0:
                raise TimeoutError(f"the job {self.id} is still {status} after {limit:g} seconds")
            with self._tasks.client.watch(key=value.key, start_revision=revision + 1) as watch:
                watch.next_batch(None if limit is None else left)

    def cancel(self) -> bool:
        """Remove the job if it is waiting, also for a retry. Return whether it is canceled; a running job goes on."""
        client, keys = self._tasks.client, self._tasks.queue._keys
        while True:
            status, item, _ = self._read()
            if status != "waiting":
                return status == "canceled"
            # First, so that no reader finds neither the job nor this key. It counts only once the job is gone.
            with contextlib.suppress(QuotaError):
                client.kv.put(self._key("canceled"), "", ttl=self._tasks._result_ttl)
            if client._core.transaction([unchanged(item)], keys.removal(item), [], client._timeout)[0]:
                return True

    def _key(self, part: str) -> str:
        return f"{self._tasks._home}{part}/{self.id}"

    def _read(self) -> tuple[_Status, Any, int]:
        """Return the status, the result or else the item, and the revision."""
        client = self._tasks.client
        steps = [("get", self._key(part), False) for part in ("result", "live/item", "failed", "canceled")]
        _, (result, live, failed, canceled), revision = client._core.transaction(
            [], steps, [], client._timeout
        )
        if result:
            return "done", result[0][1], revision
        if live:
            item = StoredItem.of(live[0])
            is_running = item.consumer and self._tasks.queue._keys.consumer(item.consumer) in client.kv
            return "running" if is_running else "waiting", item, revision
        if failed:
            return "failed", StoredItem.of(failed[0]), revision
        return "canceled" if canceled else "unknown", None, revision

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._tasks!r}>"


class _Worker:
    """Has a thread for each job that may run. It takes an item, waits for a process of the pool, and ends the item."""

    def __init__(self, tasks: Tasks, concurrency: int, time_limit: float | None, *, burst: bool) -> None:
        self._tasks, self._concurrency, self._time_limit, self._burst = tasks, concurrency, time_limit, burst
        self._queue, self._executor = tasks.queue, self._new_executor()
        # Guards the replacement of the executor, which must not follow an abort.
        self._lock, self._is_aborted = threading.Lock(), False
        # The error, or None, of each thread that has ended.
        self._ends: list[BaseException | None] = []
        self._wakeups: SimpleQueue[None] = SimpleQueue()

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
                _log.info("running %s, %d at a time", ", ".join(self._tasks._tasks), self._concurrency)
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
            # Also after a graceful stop, because an idle process would wait for the threads that jobs have left.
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
        """Sleep until a thread ends. Ctrl-C in `concurrent.futures.wait` could leave a future locked for good."""
        with contextlib.suppress(Empty):
            self._wakeups.get(timeout=seconds)

    def _new_executor(self) -> Executor:
        return Executor(
            self._concurrency, initializer=_start_process, initargs=(_default_client[:], _modules)
        )

    def _enqueue_periodic(self) -> float:
        """Enqueue the periodic tasks whose period has no job yet, and return the seconds until the next look."""
        pause = _INTERVAL
        for task in self._tasks._tasks.values():
            if task._every is None:
                continue
            now, key = time.time(), f"{self._tasks._home}period/{task.name}".encode()
            start = now // task._every * task._every
            pause = min(pause, start + task._every - now)
            try:
                entry = self._tasks.client.kv.entry(key)
                if entry is None or float(entry.value) < start:
                    # One transaction adds the job and notes the period, unless another worker has changed the note.
                    self._queue._put(task._encoded((), {}), note=(key, entry, repr(start).encode()))
            except (*_OUTAGES, QuotaError) as error:
                _log.warning("cannot enqueue %s now: %s", task.name, error)
        return pause

    def _consume(self) -> None:
        while True:
            try:
                with self._queue.get(timeout=0 if self._burst else None) as item:
                    self._run(item)
            except Empty:
                return
            except StoppedError:
                if self._tasks.client._core.is_closed():
                    raise
                return
            except LockLostError as error:
                _log.warning("%s", error)
            except _OUTAGES as error:
                if self._burst:
                    raise
                _log.warning("waiting for the cluster: %s", error)
                time.sleep(_INTERVAL)

    def _run(self, item: WorkItem) -> None:
        job, began = Job[Any](self._tasks, item._stored.name.decode()), time.monotonic()
        try:
            call = json.loads(item.value)
            task, args, kwargs = self._tasks._tasks[call["task"]], call["args"], call["kwargs"]
        except (ValueError, LookupError, TypeError):
            # It has further tries, because a worker of a later release may know the task.
            name, outcome = "job", _Outcome("failed", f"no registered task matches {item.value[:200]!r}")
        else:
            name, outcome = task.name, self._call(task, args, kwargs)
        if outcome.kind == "done":
            outcome = self._store(job, outcome)
        if outcome.kind == "done":
            _log.info("%s %s is done after %.3f s", name, job.id, time.monotonic() - began)
            try:
                item.done()
            except LockLostError:
                # The try has counted as failed during an outage. The job needs no other one, and is no failure.
                steps = [*self._queue._keys.removal(item._stored), ("delete", job._key("failed"), False)]
                self._tasks.client._core.transaction([], steps, [], self._tasks.client._timeout)
        elif outcome.kind == "postponed":
            _log.info("%s %s is postponed by %g s", name, job.id, outcome.value)
            item.postpone(outcome.value)
        else:
            _log.error(
                "%s %s has failed in try %d: %s", name, job.id, item.tries, outcome.trace or outcome.value
            )
            item.give_back(reason=outcome.value)

    def _call(self, task: Task[..., Any], args: list[Any], kwargs: dict[str, Any]) -> _Outcome:
        executor, limit = self._executor, task._time_limit or self._time_limit
        try:
            future = executor.submit(_call, task._address, args, kwargs)
            if not wait([future], limit).done and future.cancel(force=True):
                return _Outcome("failed", f"the time limit of {limit:g} seconds was exceeded")
            return future.result()
        except (CoterieError, RuntimeError, CancelledError) as error:
            with self._lock:
                if self._is_aborted:
                    return _Outcome("postponed", 0.0)
                if isinstance(error, WorkerDiedError) or not isinstance(error, BrokenExecutor):
                    return _Outcome("failed", described(error))
                # The pool gives up after many deaths in a row, which need not be the fault of this job.
                if self._executor is executor:
                    _log.error("starting new processes: %s", error)
                    self._executor = self._new_executor()
            return _Outcome("postponed", _INTERVAL)

    def _store(self, job: Job[Any], outcome: _Outcome) -> _Outcome:
        while True:
            try:
                self._tasks.client.kv.put(job._key("result"), outcome.value, ttl=self._tasks._result_ttl)
            except _OUTAGES:
                if self._is_aborted:
                    return _Outcome("postponed", 0.0)
                time.sleep(_INTERVAL)
                continue
            except QuotaError:
                # Finishing jobs is what makes room again.
                _log.warning("the result of %s is dropped, because the store is full", job.id)
            except RequestError as error:
                return _Outcome("failed", f"the result cannot be stored: {error}")
            return outcome


class _Outcome(NamedTuple):
    """How a try has ended."""

    kind: Literal["done", "postponed", "failed"]
    #: The result as JSON, the delay, or the reason.
    value: Any
    trace: str = ""


def __dir__() -> list[str]:
    return __all__


def _json(value: object) -> bytes:
    """Return JSON in UTF-8. Only a lone surrogate, as in an undecodable file name, is escaped."""
    return json.dumps(value, ensure_ascii=False).encode(errors="backslashreplace")


def _optional_seconds(name: str, value: float | None) -> float | None:
    return None if value is None else checked_delay(name, seconds(name, value))


def _start_process(default_client: list[Client], modules: list[str]) -> None:
    _default_client[:] = default_client
    for module in modules:
        import_module(module)
    # The worker decides when jobs end, so a terminal's Ctrl-C must not reach them or their subprocesses.
    os.setsid()
    # systemd signals all processes. Not `SIG_IGN`, which the subprocesses of a job would inherit.
    signal.signal(signal.SIGTERM, lambda *_: None)
    # A forked child gets the default back. Until then the signal is blocked, or an early one would be lost.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    unblock = functools.partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])
    block = functools.partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)
    with contextlib.suppress(FileNotFoundError):  # a container without a shell
        watchdog = subprocess.Popen(["/bin/sh", "-c", _WATCHDOG], stdin=subprocess.PIPE)  # noqa: S603 - a constant
        watchdog.wait()
        os.register_at_fork(after_in_child=cast("IO[bytes]", watchdog.stdin).close)


def _call(address: tuple[str, str, str], args: list[Any], kwargs: dict[str, Any]) -> _Outcome:
    """Run a task in a process of the pool."""
    try:
        result = _registered[address](*args, **kwargs)
        if inspect.iscoroutine(result):
            result = import_module("asyncio").run(result)
        return _Outcome("done", _json(result))
    except Postpone as postponement:
        return _Outcome("postponed", postponement.delay)
    except BaseException as error:  # noqa: BLE001 - also `sys.exit` is a failure of the job, and ends no worker
        return _Outcome("failed", described(error), traceback.format_exc().rstrip())
    finally:
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(AttributeError, OSError, ValueError):  # it is None, broken or closed
                stream.flush()
