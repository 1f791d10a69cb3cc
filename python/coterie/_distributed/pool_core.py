"""The core of a pool that runs its tasks on a Dask or Ray cluster.

One thread submits chunks of items and collects their results, no matter how many chunks are running. A second thread
runs the callbacks.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import queue
import re
import threading
import time
import uuid
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from contextvars import ContextVar, copy_context
from typing import Any, NamedTuple

from coterie._coterie import PoolEncoder
from coterie._distributed import clusters, modules, pool_chunks
from coterie._distributed.clusters import Cluster
from coterie._distributed.engines import open_engine
from coterie._distributed.graph import Handle, Task
from coterie._distributed.imports import Report
from coterie._distributed.program import Check
from coterie._distributed.tasks import Parcel, opened, packed, size_of
from coterie._pool import seeds
from coterie._pool.chunks import closure_generators
from coterie._pool.functions import CallStyle, Dumper
from coterie._pool.host import Host
from coterie._pool.options import PoolOptions
from coterie._pool.repeated_draws import ReportingFunction, ResultWithDraws, repetition_error
from coterie._serialization.namespaces import WorkerNamespace
from coterie.exceptions import ConfigError, UnavailableError, WorkerDiedError

# A function or initializer larger than this many bytes is sent only once.
_LARGE = 1 << 18
# Items are pickled ahead of submission until the pending pickles add up to this many bytes.
_AHEAD = 64 << 20
# Seconds between two checks of the size of the cluster while items wait.
_TICK = 1.0
# The target time, in seconds, for an autoscaling cluster to finish the waiting items. This is Dask's default too.
_TARGET = 5.0
# On an autoscaling cluster, split a map as if there were at least this many workers, unless `processes` is given.
_EXPECTED = 16
# While a chunk's items are being pickled, this list collects the `Pickle` objects inside them.
_arguments: ContextVar[list[Pickle]] = ContextVar("arguments")
# Whether an item has failed, and its value or its exception.
_Outcome = tuple[bool, object]


class Pickle:
    """A pickled function, initializer or argument, which is sent only once if large. Unpickling it gives the value."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.is_large = len(data) > _LARGE
        self._handle: Handle | None = None

    @functools.cached_property
    def modules(self) -> frozenset[str]:
        """The program's modules that the pickle refers to."""
        return modules.find_referenced([self._data])

    def __reduce__(self) -> tuple[object, ...]:
        _arguments.get().append(self)
        return pool_chunks.argument, (len(_arguments.get()) - 1,)

    def argument(self, engine: Cluster) -> bytes | Handle:
        """Return the value to pass to a task."""
        if not self.is_large:
            return self._data
        if self._handle is None or self._handle.engine is not engine:
            self._handle = engine.store("function", self._data)
        return self._handle


class RemoteFunction(NamedTuple):
    """A function that tasks on the cluster call."""

    name: str
    style: CallStyle
    definition: Pickle
    #: The check for each set of modules that chunks need. So a map reads the globals once, and not for each chunk.
    checks: dict[frozenset[str], Check]


class _Chunk:
    """The items that one task on the cluster processes."""

    def __init__(self, job: Job, first: int, function: RemoteFunction, items: list[object]) -> None:
        self.job = job
        self.first = first
        self.count = len(items)
        self.function = function
        self.items = items
        self.parcel: Parcel | None = None
        self.arguments: list[Pickle] = []
        self.check: Check
        self.future: Future[Any] | None = None
        self.deaths = 0
        self.began = 0.0


class RemoteCore:
    """Submits a pool's items to a cluster, as many at once as it can run."""

    def __init__(self, notify: Callable[[int], None], options: PoolOptions) -> None:
        self._notify = notify
        self._options = options
        self._id = uuid.uuid4().hex
        self._dump = Dumper(WorkerNamespace())
        # Open the cluster first, because that lets its own objects be pickled.
        self.engine = self._open()
        self._programs = self.engine.programs
        begin = (options.initializer, options.initargs)
        # The globals that the initializer assigns. A worker is asked for them only if a global differs.
        self._initialized: frozenset[str] | None = None
        self._initializer = None if options.initializer is None else Pickle(self._dump.function(begin)[0])
        #: The number of tasks that can run at a time.
        self.size: int = options.processes or self.engine.size
        # The lock is reentrant, because the garbage collector may drop a job while the lock is held. No
        # request is sent to the cluster under the lock.
        self.changed = threading.Condition()
        self.waiting: OrderedDict[tuple[int, int], _Chunk] = OrderedDict()
        self.running: set[_Chunk] = set()
        # `unsealed` holds the ids of maps that may get more items. `observed` holds those of jobs with a listener.
        self.unsealed: set[int] = set()
        self.observed: set[int] = set()
        # Each event is a chunk that has ended or should be canceled, or None if something else has changed.
        self.events: queue.SimpleQueue[_Chunk | None] = queue.SimpleQueue()
        self._notices: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        self._ids = itertools.count()
        self._counts = Counter[str]()
        self._began = time.monotonic()
        self._is_closed = False
        self._is_stopped = False
        self._failure: tuple[str, object] | None = None
        name = options.name or "CoteriePool"
        self._dispatcher = threading.Thread(target=self._dispatch, name=f"{name}-dispatcher", daemon=True)
        self._notifier = threading.Thread(target=self._pass_on, name=f"{name}-callbacks", daemon=True)

    def _open(self) -> Cluster:
        with clusters.lock:
            earlier = set(clusters.kept)
            engine = open_engine(self._options.engine, self._options.processes)
            # A connection that this pool opened must close with the pool.
            for name in clusters.kept.keys() - earlier:
                del clusters.kept[name]
        if not isinstance(engine, Cluster):
            raise ConfigError("the engine of a pool must be a cluster, not a pool on this machine")
        engine.prepare_calls()
        return engine

    @property
    def own_settings(self) -> list[str]:
        """The names of the given settings that apply only to the pool's calls, and not to graphs on its cluster."""
        options = self._options
        given = {
            "initializer=": options.initializer,
            "seed=": options.seed is not None,
            "resources=": options.resources,
            "settings=": options.settings is not True,
        }
        return [name for name, value in given.items() if value]

    @property
    def expected_size(self) -> int:
        """The number of workers for which to divide a map."""
        if self._options.processes is None:
            # Ignore an unavailable cluster here. The tasks will either reconnect or report the error.
            with contextlib.suppress(UnavailableError):
                return max(self.engine.size, _EXPECTED if self.engine.is_elastic else 1)
        return self.size

    def define(
        self, style: CallStyle, function: Callable[..., object], *, is_map: bool = False
    ) -> RemoteFunction:
        inner: object = function
        while isinstance(inner, functools.partial):
            inner = inner.args[0] if inner.func is seeds.call_seeded else inner.func
        name = getattr(inner, "__name__", type(inner).__name__)
        # Dask derives a task's name from its key, and stops at the first word that contains anything but letters.
        name = "-".join(re.findall("[A-Za-z_]+", self._options.name or name)) or "call"
        if is_map and (generators := closure_generators(function, self._dump.main)):
            function = ReportingFunction(function, generators)
        return RemoteFunction(name, style, Pickle(self._dump.function(function)[0]), {})

    def open_map(self, chunk: int, is_sorted: bool, is_observed: bool, _is_together: bool) -> Job:
        job = self.open_calls(is_observed)
        job.chunk = chunk
        job.is_sorted = is_sorted
        self.unsealed.add(job.id)
        return job

    def open_calls(self, is_observed: bool) -> Job:
        job = Job(self, next(self._ids))
        if is_observed:
            self.observed.add(job.id)
        return job

    def enter(self, chunk: _Chunk) -> None:
        """Queue a chunk for submission. It is pickled right away, so that the caller may change its objects."""
        if self._counts["ahead"] < _AHEAD:
            try:
                self._pickle(chunk)
            except Exception as error:  # noqa: BLE001 - it becomes the error of the chunk's items
                self._fail_chunk(chunk, error)
                return
        with self.changed:
            self.waiting[chunk.job.id, chunk.first] = chunk
        self.events.put(None)

    def _pickle(self, chunk: _Chunk) -> Parcel:
        if chunk.parcel is None:
            (context := copy_context()).run(_arguments.set, chunk.arguments)
            chunk.parcel = context.run(packed, self._dump, chunk.items)
            chunk.items = []
            with self.changed:
                self._counts["ahead"] += size_of(chunk.parcel)
            chunk.check = self._check_for(chunk, chunk.parcel)
        return chunk.parcel

    def _check_for(self, chunk: _Chunk, items: Parcel) -> Check:
        pickles = filter(None, (self._initializer, chunk.function.definition, *chunk.arguments))
        needed = modules.find_referenced([items[0]]).union(*(each.modules for each in pickles))
        checks = chunk.function.checks
        if needed not in checks:
            checks[needed] = self._programs.describe(
                needed, self._options.settings, self._options.conventions.call
            )
        return checks[needed]

    def forget(self, chunk: _Chunk) -> None:
        """Remove a chunk that has ended or was withdrawn."""
        with self.changed:
            self.waiting.pop((chunk.job.id, chunk.first), None)
            self.running.discard(chunk)
            self._counts["ahead"] -= 0 if chunk.parcel is None else size_of(chunk.parcel)
            chunk.parcel = None
            chunk.future = None
            chunk.arguments = []
        self.events.put(None)

    def _fail_chunk(self, chunk: _Chunk, error: BaseException) -> None:
        self._deliver(chunk, [(True, error)] * chunk.count)

    def _deliver(self, chunk: _Chunk, outcomes: list[_Outcome]) -> None:
        with self.changed:
            chunk.job.receive(chunk.first, outcomes)
            self._counts["done"] += chunk.count
            self.notice(chunk.job)
            self.forget(chunk)

    def notice(self, job: Job) -> None:
        """Wake the threads that wait for a job. The caller holds the lock."""
        self.changed.notify_all()
        if job.id in self.observed:
            self._notices.put(job.id)

    # The dispatcher

    def _dispatch(self) -> None:
        checked_at = time.monotonic()
        try:
            while not self._is_stopped and not (self._is_closed and self._is_idle()):
                with contextlib.suppress(queue.Empty):
                    self._take(self.events.get(timeout=_TICK if self.waiting else None))
                if self.waiting and time.monotonic() - checked_at >= _TICK:
                    checked_at = time.monotonic()
                    with contextlib.suppress(Exception):  # the running tasks report a lost connection
                        self._follow_cluster()
                while not self._is_stopped and self._submit_next():
                    pass
        except BaseException as error:  # noqa: BLE001 - it is raised in the threads that wait for a result
            self._fail("object", error)
        finally:
            for chunk in list(self.running):
                self._take(chunk)
            self._notices.put(None)

    def _is_idle(self) -> bool:
        with self.changed:
            return not (self.waiting or self.running or self.unsealed)

    def _follow_cluster(self) -> None:
        """Refresh the cluster's size, and tell the cluster how many workers this pool could keep busy."""
        with self.changed:
            oldest = max((time.monotonic() - chunk.began for chunk in self.running), default=0)
        seconds = max(oldest, self._counts["nanoseconds"] / 1e9 / max(1, self._counts["tasks"]))
        wanted = len(self.running) + math.ceil(len(self.waiting) * min(1, seconds / _TARGET))
        limit = self._options.processes
        extra = self.engine.ask_for(self._id, min(wanted, limit or wanted))
        self.size = limit or self.engine.size + extra

    def _submit_next(self) -> bool:
        with self.changed:
            if not self.waiting or len(self.running) >= self.size:
                return False
            chunk = self.waiting.popitem(last=False)[1]
            chunk.began = time.monotonic()
            self.running.add(chunk)
        self._submit(chunk)
        return True

    def _submit(self, chunk: _Chunk, *, only_initializes: bool = False) -> None:
        options = self._options
        name, style, definition, _ = chunk.function
        try:
            if not self.engine.is_open and self.engine.close.alive and not self.engine.is_ours:
                self._reconnect()
            engine = self.engine
            parcel = self._pickle(chunk)
            initializer = self._initializer and self._initializer.argument(engine)
            pool = (self._id, options.seed is not None, initializer)
            arguments = [one.argument(engine) for one in chunk.arguments]
            function = None if only_initializes else definition.argument(engine)
            task = Task(name, pool_chunks.run, *pool, function, style, parcel, arguments)
            check = chunk.check.without(self._initialized)
            program = check.unchecked if only_initializes else check.program
            chunk.future = engine.submit(task, program, options.resources or {})
        except Exception as error:  # noqa: BLE001 - it becomes the error of the chunk's items
            self._fail_chunk(chunk, error)
        else:
            self._counts["sent"] += size_of(parcel)
            events = self.events
            chunk.future.add_done_callback(lambda _: events.put(chunk))

    def _reconnect(self) -> None:
        try:
            self.engine = self._open()
        except UnavailableError as error:
            # Fail the waiting chunks too. Otherwise each would try to connect, and wait for the same timeout again.
            for chunk in list(self.waiting.values()):
                self._fail_chunk(chunk, error)
            raise

    def _take(self, chunk: _Chunk | None) -> None:
        """Deliver the results of a chunk that has ended, or cancel a chunk that is still running."""
        if chunk is None or chunk.future is None:
            return
        if chunk.future.cancel():
            if not self._is_stopped:
                self._fail_chunk(chunk, CancelledError())
        elif self._is_stopped:
            pass
        elif (error := chunk.future.exception()) is not None:
            error = self.engine.translated(error)
            is_death = isinstance(error, WorkerDiedError)
            chunk.deaths += is_death
            self._counts["deaths"] += is_death
            if is_death and chunk.deaths <= self._options.retries and not chunk.job.is_dropped:
                self._submit(chunk)
            else:
                self._fail_chunk(chunk, error)
        elif isinstance(outcomes := chunk.future.result(), Report):
            self._compare(chunk, outcomes)
        elif isinstance(outcomes, frozenset):
            self._initialized = outcomes
            self._submit_again(chunk)
        elif isinstance(outcomes, bytes):
            self._fail("initializer", outcomes)
        else:
            received = sum(len(value) if failed else size_of(value) for failed, value in outcomes)
            spent = int((time.monotonic() - chunk.began) * 1e9)
            self._counts.update(tasks=1, nanoseconds=spent, received=received)
            self._deliver(chunk, [_read(index, *each) for index, each in enumerate(outcomes, chunk.first)])

    def _compare(self, chunk: _Chunk, report: Report) -> None:
        """Submit a chunk again, which a worker has answered with its digests, unless a global differs."""
        try:
            chunk.check.without(self._initialized).compare(report)
        except ConfigError as error:
            if self._initializer is not None and self._initialized is None:
                self._submit(chunk, only_initializes=True)
            else:
                self._fail_chunk(chunk, error)
        else:
            self._submit_again(chunk)

    def _submit_again(self, chunk: _Chunk) -> None:
        if chunk.job.is_dropped:
            self._fail_chunk(chunk, CancelledError())
        else:
            self._submit(chunk)

    def _pass_on(self) -> None:
        while (job := self._notices.get()) is not None:
            self._notify(job)
        # Terminate only after the loop above has notified the listeners. Once the pool has stopped, a
        # listener fails every call that has no result yet.
        self.terminate()
        for job in list(self.observed):
            self._notify(job)

    # Life cycle

    def watch(self) -> None:
        self._dispatcher.start()
        self._notifier.start()

    def close(self) -> None:
        self._is_closed = True
        self.events.put(None)

    def terminate(self) -> None:
        with self.changed:
            self._is_stopped = True
            self.waiting.clear()
            self.changed.notify_all()
        self.events.put(None)

    def _fail(self, kind: str, value: object) -> None:
        self._failure = (kind, value)
        self.terminate()

    def failure(self) -> tuple[str, object] | None:
        return self._failure

    def is_stopped(self) -> bool:
        return self._is_stopped

    def wait_stopped(self) -> None:
        if self._dispatcher is not threading.current_thread():
            self._dispatcher.join()

    def join_threads(self) -> None:
        if threading.current_thread() not in (self._dispatcher, self._notifier):
            self._notifier.join()

    def release_cluster(self) -> None:
        """Free this pool's state on the workers, and release the cluster."""
        engine = vars(self).pop("engine", None)
        if engine is not None and self._initializer is not None:
            engine.on_workers(pool_chunks.forget, self._id)
        self.running.clear()
        self._initializer = None
        self._options = self._options.without_engine()

    def populate(self, _size: int) -> None:
        """Do nothing: the workers are the cluster's."""

    def reset_after_fork(self) -> None:
        self.changed = threading.Condition()  # a thread of the parent may have held it

    def statistics(self) -> dict[str, object]:
        counts = self._counts
        spent = self._counts["nanoseconds"]
        with self.changed:
            waiting = sum(chunk.count for chunk in [*self.waiting.values(), *self.running])
        return dict.fromkeys(("encoding", "decoding", "pumping"), 0) | {
            "seconds": time.monotonic() - self._began,
            "spent": (0, spent, 0),
            "workers": [(0, (spent / self.size,))] * self.size,
            "done": counts["done"],
            "waiting": waiting,
            "started": self.size,
            "deaths": counts["deaths"],
            "traffic": (counts["sent"], counts["received"]),
            "memory": (0, 0),
        }


def _read(index: int, failed: bool, encoded: Any) -> _Outcome:
    """Unpickle the outcome of an item."""
    if failed:
        return True, Host.failed(index, encoded)
    try:
        return False, opened(encoded)
    except Exception as why:  # noqa: BLE001 - whatever a user's class raises
        return True, Host.cannot_load(index, why)


class Job:
    """The items of a map, or single calls, and their results. It is also the map's collector."""

    chunk = 1
    is_sorted = False

    def __init__(self, core: RemoteCore, number: int) -> None:
        self._core = core
        self.id = number
        self._offered = 0
        self._finished = 0
        self._fetched = 0
        self._is_sealed = False
        self._is_abandoned = False
        self.is_dropped = False
        # The leftover items that do not fill a chunk yet.
        self._rest: list[object] = []
        self._results: dict[int, _Outcome] = {}
        self._forgotten: set[int] = set()
        # The positions of the generators in the function's closure from which a chunk has drawn.
        self._drawn: set[int] = set()

    def offer(
        self, function: RemoteFunction, items: Iterable[object], sealed: bool, _chunks: None = None
    ) -> None:
        for item in items:
            self._rest.append(item)
            if len(self._rest) == self.chunk:
                self._enter(function, self._rest)
                self._rest = []
        if sealed:
            if self._rest:
                self._enter(function, self._rest)
            self._seal()

    def _seal(self) -> None:
        with self._core.changed:
            self._is_sealed = True
            self._rest = []
            self._core.notice(self)
            self._core.unsealed.discard(self.id)
        self._core.events.put(None)

    def offer_call(self, function: RemoteFunction, item: object, _waits: bool) -> int:
        return self._enter(function, [item])

    def _enter(self, function: RemoteFunction, items: list[object]) -> int:
        with self._core.changed:
            first = self._offered
            self._offered += len(items)
        if not self.is_dropped:
            self._core.enter(_Chunk(self, first, function, items))
        return first

    def new_encoder(self, rules: object) -> PoolEncoder:
        return PoolEncoder(rules)

    def has_room(self) -> bool:
        return True

    def wanted_items(self, most: int) -> int:
        window = (2 * self._core.size + 2) * self.chunk
        return max(0, min(most, window) - (self._offered - self._fetched))

    def receive(self, first: int, outcomes: list[_Outcome]) -> None:
        """Store the results of a chunk. The caller holds the lock."""
        self._finished += len(outcomes)
        if first in self._forgotten:
            self._forgotten.remove(first)
        elif not self._is_abandoned:
            self._results.update(enumerate(map(self._check_draws, outcomes), first))

    def _check_draws(self, outcome: _Outcome) -> _Outcome:
        """Fail an item that has drawn the same random numbers as another chunk."""
        if type(drawn := outcome[1]) is not ResultWithDraws:
            return outcome
        if repeated := self._drawn.intersection(drawn.generators):
            return True, repetition_error(drawn.generators[repeated.pop()])
        self._drawn.update(drawn.generators)
        return False, drawn.result

    def is_over(self) -> bool:
        return self._is_sealed and self._finished == self._offered

    def progress(self) -> tuple[int, int, bool] | None:
        with self._core.changed:
            return None if self.is_dropped else (self._finished, self._offered, self.is_over())

    def wait(self, timeout: float | None, call: int | None = None) -> bool:
        def has_result() -> bool:
            if call is None and not self.is_sorted:
                return bool(self._results)
            return (self._fetched if call is None else call) in self._results

        return self._wait_for(has_result, timeout)

    def advance(self, timeout: float | None) -> bool:
        return self._wait_for(lambda: False, timeout)

    def _wait_for(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Wait until a condition holds or no more results will come. Return False after a timeout."""
        with self._core.changed:
            return self._core.changed.wait_for(
                lambda: condition() or self.is_over() or self.is_dropped or self._core.is_stopped(),
                timeout and min(timeout, threading.TIMEOUT_MAX),
            )

    def outcomes(self, call: int | None = None) -> list[tuple[int, bool, object]]:
        with self._core.changed:
            if call is not None:
                indices = [call] if call in self._results else []
            elif self.is_sorted:
                following = itertools.count(self._fetched)
                indices = list(itertools.takewhile(self._results.__contains__, following))
            else:
                indices = list(self._results)
            self._fetched += len(indices)
            return [(index, *self._results.pop(index)) for index in indices]

    def results(self) -> tuple[list[object], object] | None:
        if self.is_dropped or not self.is_over():
            return None
        outcomes = self.outcomes()  # in the order of their arrival
        if errors := [value for _, failed, value in outcomes if failed]:
            return [], errors[0]
        return [value for *_, value in sorted(outcomes, key=lambda outcome: outcome[0])], None

    def fetch(self) -> list[tuple[int, list[object], list[int]]]:
        return [(index, [value], [0] if failed else []) for index, failed, value in self.outcomes()]

    def forget(self, call: int) -> None:
        with self._core.changed:
            if self._results.pop(call, None) is None:
                self._forgotten.add(call)

    def withdraw(self, call: int) -> bool:
        with self._core.changed:
            chunk = self._core.waiting.get((self.id, call))
            if chunk is not None:
                self._core.forget(chunk)
            return chunk is not None

    def interrupt(self, item: int | None) -> int:
        """If `item` is None, start no more items. Running items are not interrupted on a cluster."""
        with self._core.changed:
            for job, first in list(self._core.waiting) if item is None else ():
                if job == self.id:
                    self.withdraw(first)
        return 0

    def runners(self, item: int | None) -> list[_Chunk]:
        with self._core.changed:
            return [one for one in list(self._core.running) if one.job is self and item in (None, one.first)]

    def kill_runners(self, item: int | None) -> int:
        runners = self.runners(item)
        for chunk in runners:
            self._core.events.put(chunk)
        return len(runners)

    def abandon(self) -> None:
        self._is_abandoned = True
        self._results = {}

    def cancel(self) -> None:
        with self._core.changed:
            self._core.observed.discard(self.id)
            if not self.is_over():
                self.interrupt(None)
            self.is_dropped = True
            self.abandon()
            self._seal()
