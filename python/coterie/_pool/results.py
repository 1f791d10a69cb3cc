"""The results that a pool returns: of single calls, of maps, and of lazy maps."""

from __future__ import annotations

import abc
import contextlib
import itertools
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from multiprocessing import TimeoutError as PoolTimeoutError
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar, cast

from coterie._coterie import PoolFunction, PoolJob, PoolMap
from coterie._pool.functions import ONE, CallStyle
from coterie._pool.progress import INTERVAL, Bar, bar as new_bar

if TYPE_CHECKING:
    from coterie._pool.chunks import Chunks
    from coterie._pool.runtime import Runtime

R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])

# Maximum number of items of a lazy map that are drawn from the input and have no result yet.
_WINDOW_MAX = 1 << 15


class Receiver(Protocol):
    """An object that waits for the result of a single call."""

    # The number of the call, which `Calls.submit` sets.
    _index: int | None

    def _receive(self, failed: bool, value: Any) -> None:
        """Take the value, or the exception of a call that has failed. Called in the pool's thread."""


class Calls:
    """Single calls whose results are passed on as they arrive: to callbacks, futures and event loops."""

    def __init__(self, runtime: Runtime) -> None:
        self.job = runtime.core.open_calls(True)
        self._lock = threading.Lock()
        self._receivers: dict[int, Receiver] = {}
        # Results that arrived before `submit` had registered their receivers.
        self._early: dict[int, tuple[bool, Any]] = {}
        # Cancelled calls whose worker was killed: their results, which still arrive, are dropped.
        self._ended: set[int] = set()
        runtime.listeners[self.job.id] = self

    def submit(
        self,
        runtime: Runtime,
        func: Callable[..., Any],
        args: Iterable[Any],
        kwds: Any,
        receiver: Receiver,
    ) -> None:
        """Call `func(*args, **kwds)` in a worker, and pass the result to the receiver."""
        function, item = runtime.prepare(func, args, kwds)
        # Outside the lock, because pickling may take long. So the result may arrive before the receiver is
        # registered.
        receiver._index = index = self.job.offer_call(function, item, False)
        with self._lock:
            early = self._early.pop(index, None)
            if early is None:
                self._receivers[index] = receiver
        if early is not None:
            receiver._receive(*early)
        elif not runtime.is_alive():
            self._notify(runtime)  # the pool ended before this call was registered: fail it here

    def withdraw(self, receiver: Receiver, *, force: bool = False) -> bool:
        """Cancel a call, by killing its worker if `force`; return whether the call was cancelled in time."""
        index = cast("int", receiver._index)
        # Under the lock, `_notify` cannot pass on the result at the same time.
        with self._lock:
            if index not in self._receivers:
                return False
            if not self.job.withdraw(index):
                if not force or not self.job.kill_runners(index):
                    return False
                self._ended.add(index)
            self._receivers.pop(index, None)
        return True

    def _notify(self, runtime: Runtime) -> None:
        """Pass on the results that have arrived; if the pool has ended, fail all other calls."""
        self._pass_on(runtime)
        if not runtime.is_alive():
            # While a callback ran, a closing pool may have finished its other calls and stopped.
            self._pass_on(runtime)
            with self._lock:
                left, self._receivers = self._receivers, {}
            for receiver in list(left.values()):
                receiver._receive(True, self._termination_error(runtime))

    def _pass_on(self, runtime: Runtime) -> None:
        outcomes = self.job.outcomes()
        received = []
        with self._lock:
            for index, failed, value in outcomes:
                receiver = self._receivers.pop(index, None)
                if index in self._ended:
                    self._ended.remove(index)
                elif receiver is None:
                    self._early[index] = (failed, value)
                else:
                    received.append((receiver, failed, value))
        del outcomes
        if received:
            runtime.catch_up()
        # Receivers run the user's callbacks, so the lock is released first. Values are popped one by one, so
        # that only the receiver keeps a reference to its value.
        received.reverse()
        while received:
            receiver, failed, value = received.pop()
            receiver._receive(failed, value)
            del receiver, value
        runtime.copies.release()

    def _termination_error(self, runtime: Runtime) -> BaseException:
        return runtime.termination_error()


class AsyncResult(abc.ABC, Generic[R]):
    """The result of a single call (`CallResult`), or of a whole map (`MapResult`), which may not have arrived yet."""

    _job: PoolJob | None = None
    # The number of a single call in its job.
    _index: int | None = None

    def __init__(
        self,
        runtime: Runtime,
        callback: Callable[[Any], object] | None = None,
        error_callback: Callable[[BaseException], object] | None = None,
    ) -> None:
        self._runtime: Runtime | None = runtime
        self._pool = runtime.pool()  # as in multiprocessing, a result keeps its pool from being collected
        self._callback, self._error_callback = callback, error_callback
        # Held by the thread that takes the result from the pool.
        self._lock = threading.RLock()
        self._done = False
        self._success = False
        self._value: Any = None
        # Set once the callback has run; until then the result does not count as ready. None without
        # callbacks.
        self._callback_done = threading.Event() if callback or error_callback else None

    def ready(self) -> bool:
        """Return whether the call has finished."""
        # With callbacks, only the pool's thread takes the result.
        if self._callback_done is not None:
            return self._callback_done.is_set()
        return self._done or self._arrive(0.0)

    def successful(self) -> bool:
        """Return whether the call ended without an exception."""
        if not self.ready():
            raise ValueError(f"{self!r} not ready")
        return self._success

    def wait(self, timeout: float | None = None) -> None:
        """Wait until the result has arrived, at most `timeout` seconds."""
        if self._callback_done is not None:
            self._callback_done.wait(timeout)
        elif not self._done:
            self._arrive(timeout)

    def get(self, timeout: float | None = None) -> R:
        """Return the result, or raise the call's exception.

        Raises
        ------
        multiprocessing.TimeoutError
            The result has not arrived after `timeout` seconds.
        """
        self.wait(timeout)
        if not self.ready():
            raise PoolTimeoutError
        if self._success:
            return cast("R", self._value)
        raise self._value

    def _arrive(self, timeout: float | None) -> bool:
        """Wait for the result, and receive it; return whether it has arrived, or never will."""
        end = None if timeout is None else time.monotonic() + timeout
        # For a lock -1 means no limit; other negative values, and those above TIMEOUT_MAX, are errors.
        limit = -1 if timeout is None else min(max(0.0, timeout), threading.TIMEOUT_MAX)
        # Several threads may wait, but only one can take the result from the pool.
        if not self._lock.acquire(timeout=limit):
            return False
        try:
            # Otherwise another thread has received the result while this one waited for the lock.
            if self._runtime is not None:
                outcome = self._take(self._runtime, end)
                if outcome is None:
                    return False
                self._receive(*outcome)
            return True
        finally:
            self._lock.release()

    @abc.abstractmethod
    def _take(self, runtime: Runtime, end: float | None) -> tuple[bool, Any] | None:
        """Wait for the result, and take it from the pool: whether the call has failed, and its value or exception.

        Return None at the time `end`.
        """

    @abc.abstractmethod
    def _drop(self) -> None:
        """Tell the pool that nobody wants the result."""

    def _receive(self, failed: bool, value: Any) -> None:
        """Take the value, or the exception of a call that has failed, and run the callback."""
        self._success, self._value = not failed, value
        self._done = True
        runtime, self._runtime, self._job = self._runtime, None, None  # the job would keep the pool's memory
        self._pool = None
        if runtime is not None:
            runtime.catch_up()
            runtime.copies.release()
        if self._callback_done is None:
            return
        callback = self._error_callback if failed else self._callback
        try:
            if callback:
                callback(value)
        except BaseException:  # noqa: BLE001 - a callback's error is its author's, as in a thread
            sys.excepthook(*sys.exc_info())
        finally:
            self._callback_done.set()


class CallResult(AsyncResult[R]):
    """The result of a single call."""

    def _take(self, runtime: Runtime, end: float | None) -> tuple[bool, Any] | None:
        job = cast("PoolJob", self._job)
        if not job.wait(_left(end), self._index):
            return None
        for _, failed, value in job.outcomes(self._index):
            return failed, value
        # The wait has ended without a result, so none will come.
        return True, runtime.termination_error()

    def _drop(self) -> None:
        if self._job is not None and self._index is not None:
            self._job.forget(self._index)

    def __del__(self) -> None:
        if getattr(self, "_runtime", None) is not None and self._callback_done is None:
            self._drop()


class MapResult(AsyncResult[R]):
    """The results of a map."""

    _map: PoolMap
    _bar: Bar | None = None
    _count = 0
    # Whether the thread that waits for the map also hands out its items, and whether these are in a list or tuple:
    # other sequences may make their items one by one, in the same memory.
    _is_fed = _is_list = False

    def _open(
        self,
        func: Callable[..., Any],
        items: Any,
        style: CallStyle,
        chunksize: int | None,
        *,
        waits: bool = False,
    ) -> tuple[PoolFunction, Any, Chunks | None]:
        """Open the job, and return what to hand out; if the caller `waits`, the wait hands it out."""
        runtime = cast("Runtime", self._runtime)
        self._count, self._is_fed = len(items), waits
        func, style, items = runtime.with_seeds(func, style, items)
        if chunksize is None:
            # The default of multiprocessing: four chunks for each worker, rounded up.
            chunksize = -(-self._count // (4 * runtime.expected_size))
        function, chunks = runtime.define_map(func, style, items, chunksize, fails_once=True)
        is_observed = self._callback_done is not None
        # Results are taken as they arrive, because each has its slot in the list already.
        self._job = job = runtime.core.open_map(max(1, chunksize), False, is_observed)
        items = items if isinstance(items, Sized) else list(items)
        self._is_list = isinstance(items, (list, tuple))
        self._bar = new_bar(runtime.progress, self._count, runtime.name)
        self._map = runtime.new_map(job, function, len(items), items if waits else None, chunks)
        if is_observed:
            # Before any item is handed out, so that no notice is missed.
            runtime.listeners[job.id] = self
        return function, items, chunks

    def _take(self, runtime: Runtime, end: float | None) -> tuple[bool, Any] | None:
        while True:
            left = _left(end)
            # With a progress bar the wait is cut into steps, and the bar is updated between them.
            step = left if self._bar is None else min(INTERVAL, INTERVAL if left is None else left)
            is_over = self._advance(runtime, step)
            if self._bar is not None:
                self._show(self._bar)
            if is_over:
                break
            if step == left:
                return None
        outcome = self._map.results()
        del self._map
        self._drop()
        if outcome is None:
            # The pool has ended before the map.
            return True, runtime.termination_error()
        values, failure = outcome
        return (False, values) if failure is None else (True, failure)

    def _unchanged(self, runtime: Runtime) -> contextlib.AbstractContextManager[object]:
        return runtime.copies.unchanged() if self._is_list else contextlib.nullcontext()

    def _hand_out(
        self, function: PoolFunction, items: Any, chunks: Chunks | None, *, sealed: bool = True
    ) -> None:
        """Hand out items, which are the last ones if `sealed`. Large ones wait until workers need them."""
        runtime, job = cast("Runtime", self._runtime), cast("PoolJob", self._job)
        with self._unchanged(runtime):
            job.offer(function, items, sealed, chunks)
        if self._callback_done is not None and not runtime.is_alive():
            self._notify(runtime)  # the pool ended before this map was registered: fail it here

    def _advance(self, runtime: Runtime, timeout: float | None) -> bool:
        try:
            with self._unchanged(runtime):
                return self._map.advance(timeout)
        except KeyboardInterrupt:
            raise  # the waiting caller interrupts the running tasks: see `wait_for`
        except BaseException as error:
            # The user's iterator or signal handler raised it. If this thread has yet to hand out the remaining items,
            # nobody else will.
            if self._is_fed:
                self._drop()
                self._receive(True, error)
            raise

    def _show(self, bar: Bar) -> None:
        """Update the progress bar."""
        progress = None if self._job is None else self._job.progress()
        if progress is not None:
            bar.to(min(self._count, progress[0]))

    def _notify(self, _runtime: Runtime) -> None:
        """Take the results that have arrived."""
        self._arrive(0.0)

    def _drop(self) -> None:
        if self._bar is not None:
            self._bar.close()
        if self._runtime is not None and self._job is not None:
            self._runtime.drop(self._job)

    def __del__(self) -> None:
        if getattr(self, "_runtime", None) is None or self._job is None or self._callback_done is not None:
            return
        if self._is_fed:
            self._drop()  # no thread is left to hand out the remaining items
        else:
            self._job.abandon()  # as in multiprocessing, the map is completed even if its result was dropped


def start_call(
    runtime: Runtime,
    func: Callable[..., R],
    args: Iterable[Any],
    kwds: Mapping[str, Any],
    *callbacks: Any,
    waits: bool = False,
) -> CallResult[R]:
    """Hand out a single call. If the caller `waits` for the result, no other thread needs to watch for it."""
    result: CallResult[R] = CallResult(runtime, *callbacks)
    try:
        # Without callbacks the caller fetches the result itself, and the pool's thread need not run Python.
        if result._callback_done is None:
            function, item = runtime.prepare(func, args, kwds)
            result._job, result._index = runtime.calls, runtime.calls.offer_call(function, item, waits)
        else:
            runtime.observe_calls().submit(runtime, func, args, kwds, result)
    except Exception as error:  # noqa: BLE001 - it belongs to the result, as in multiprocessing
        result._receive(True, error)
    return result


def start_map(
    runtime: Runtime,
    func: Callable[..., Any],
    iterable: Iterable[Any],
    style: CallStyle,
    chunksize: int | None,
    *callbacks: Any,
    waits: bool = False,
) -> MapResult[list[Any]]:
    """Begin a map. If the caller `waits` for the result, the items are handed out during that wait."""
    items = iterable if isinstance(iterable, Sized) else list(iterable)
    result: MapResult[list[Any]] = MapResult(runtime, *callbacks)
    try:
        opened = result._open(func, items, style, chunksize, waits=waits)
        if not waits:
            result._hand_out(*opened)
    except BaseException as error:
        result._drop()
        result._receive(True, error)
        if not isinstance(error, Exception):  # others belong to the result, as in multiprocessing
            raise
    return result


def wait_for(result: AsyncResult[R]) -> R:
    """Wait for a result. On Ctrl-C interrupt its tasks and drop the result."""
    try:
        return result.get()
    except KeyboardInterrupt:
        # The exception may instead be the result itself: a task can raise KeyboardInterrupt too.
        if not result._done and result._runtime is not None and result._job is not None:
            try:
                result._runtime.interrupt(result._job, result._index)
            finally:
                result._drop()
                result._receive(True, KeyboardInterrupt())
        raise


def typed_as(_other: F) -> Callable[[Callable[..., Any]], F]:
    """Give a method the type of another one that is overloaded."""
    return lambda method: cast("F", method)


def _left(end: float | None) -> float | None:
    """Return the seconds until a time, if there is one."""
    return None if end is None else max(0.0, end - time.monotonic())


class _Raised:
    """Marks an exception among the values of a lazy map."""

    __slots__ = ("error",)

    def __init__(self, error: BaseException) -> None:
        if isinstance(error, (StopIteration, StopAsyncIteration)):
            # A loop over the results would take the exception for their end. Generators convert it too (PEP
            # 479).
            converted = RuntimeError(f"an item raised {type(error).__name__}")
            converted.__cause__ = error
            error = converted
        self.error = error


class IMapIterator(Iterator[R]):
    """An iterator over the results of a lazy map, in input order or as they arrive.

    It draws only as many items from the input as keep the workers busy. The window of items that are drawn
    ahead is small at first, and doubles each time that the reader had to wait, up to the work of a few
    milliseconds.
    """

    def __init__(
        self,
        runtime: Runtime,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int,
        *,
        style: CallStyle = ONE,
        is_sorted: bool = True,
        is_observed: bool = False,
        outcomes: bool = False,
        window: int | None = None,
        keeps: bool = False,
    ) -> None:
        if chunksize < 1:
            raise ValueError(f"Chunksize must be 1+, not {chunksize!r}")
        func, style, iterable = runtime.with_seeds(func, style, iterable)
        self._function, self._chunks = runtime.define_map(func, style, iterable, chunksize, fails_once=False)
        self._job = runtime.core.open_map(chunksize, is_sorted, is_observed)
        total = len(iterable) if isinstance(iterable, Sized) else None
        self._chunksize = chunksize
        self._bar = new_bar(runtime.progress, total, runtime.name)
        self._runtime: Runtime | None = runtime
        self._pool = runtime.pool()  # as in `AsyncResult`
        # Whether items that were handed out are still run after this iterator is dropped.
        self._keeps = keeps
        self._cancelled = False
        self._outcomes = outcomes
        self._count = 0
        self._input = iter(iterable)
        self._sealed = False
        self._error: BaseException | None = None
        self._ready: deque[R | _Raised] = deque()
        # When no more results than this are ready, the input is drawn on.
        self._low = 0
        self._window = window or (2 * runtime.expected_size + 2) * (
            chunksize if self._chunks or runtime.cluster else 1
        )
        self._window_max = window or _WINDOW_MAX
        self._lock = threading.RLock()
        with self._lock:
            self._feed()
        runtime.lazy_maps.add(self)

    def __iter__(self) -> IMapIterator[R]:
        return self

    def __next__(self) -> R:
        """Return the next result, or raise its exception."""
        # There may be millions of results, and most of them need only `popleft`, which needs no lock.
        if len(self._ready) > self._low:
            try:
                value = self._ready.popleft()
            except IndexError:
                pass  # other threads were faster
            else:
                if type(value) is _Raised:
                    raise value.error
                return value  # type: ignore[return-value]  # `isinstance` would tell mypy, and is slower
        return self.next()

    def next(self, timeout: float | None = None) -> R:
        """Return the next result, or raise its exception, waiting at most `timeout` seconds.

        Ctrl-C during the wait ends the whole map and interrupts its running tasks, as in `Pool.map`.
        """
        with self._lock:
            try:
                while True:
                    self._fill(timeout)
                    try:
                        value = self._pop()
                        break
                    except IndexError:
                        continue  # `__next__` has taken it in another thread
            except KeyboardInterrupt:
                self._cancel(interrupt=True)
                raise
        result: R = self._opened(value)
        return result

    def _pop(self) -> Any:
        # Once for each fetch, when half of it is read: workers go on while the reader takes the other half.
        if len(self._ready) <= self._low:
            self._low = 0
            self._feed()
        return self._ready.popleft()

    @staticmethod
    def _opened(value: Any) -> Any:
        if type(value) is _Raised:
            raise value.error
        return value

    def _fill(self, timeout: float | None) -> None:
        end = None if timeout is None else time.monotonic() + timeout
        while not self._ready:
            runtime = self._runtime
            if runtime is None:
                if self._cancelled:
                    from concurrent.futures import CancelledError  # noqa: PLC0415 - few are cancelled

                    raise CancelledError
                raise StopIteration
            if self._fetch_ready(runtime):
                continue
            if not self._job.wait(_left(end)):
                raise PoolTimeoutError
            self._grow_window()

    def _grow_window(self) -> None:
        """Double the window of items that are drawn ahead, because the reader had to wait."""
        self._window = min(2 * self._window, self._window_max)

    def _fetch_ready(self, runtime: Runtime) -> bool:
        """Fetch the results that have arrived; return False if the caller has to wait for more."""
        self._feed()
        # Before the fetch, which so misses no late result.
        progress = self._job.progress() if self._sealed else (0, 0, False)
        if self._fetch(runtime):
            return True
        if progress is not None and progress[2]:
            self._finish(runtime)
            return True
        if progress is not None and runtime.is_alive():
            return False
        if self._fetch(runtime):  # it came before the pool has ended
            return True
        self._give_up(runtime)
        raise runtime.termination_error()

    def _fetch(self, runtime: Runtime) -> bool:
        values: list[Any]
        if self._outcomes:
            from coterie._pool.outcome import Outcome  # noqa: PLC0415 - dataclasses take longer to load than a worker

            outcomes = self._job.outcomes()
            values = [
                Outcome(index, error=value) if failed else Outcome(index, value)
                for index, failed, value in outcomes
            ]
        else:
            values, failures = self._job.fetch()
            for position in failures:
                values[position] = _Raised(values[position])
        if values:
            runtime.catch_up()
            self._ready.extend(values)
            self._low = len(values) // 2 + 1
            if self._bar is not None:
                self._count += len(values)
                self._bar.to(self._count)
            self._feed()
        return bool(values)

    def _finish(self, runtime: Runtime) -> None:
        self._give_up(runtime)
        if self._error is not None:
            # The input's exception comes after the results of the items that were drawn before it.
            self._ready.append(_Raised(self._error))
            self._error = None

    def _give_up(self, runtime: Runtime) -> None:
        self._runtime = self._pool = None
        if self._bar is not None:
            self._bar.close()
        runtime.drop(self._job)
        del self._function  # a large one takes shared memory
        runtime.copies.release()

    def _feed(self, everything: bool = False) -> None:
        """Draw items from the input in whole chunks, and hand them out."""
        runtime = self._runtime
        while runtime is not None and not self._sealed:
            wanted = 1 << 12 if everything else self._job.wanted_items(self._window)
            if wanted == 0:
                return
            # Rounded up to whole chunks: all items of a chunk that stays together must be offered at once.
            wanted = -(-wanted // self._chunksize) * self._chunksize
            batch: list[Any] = []
            try:
                batch.extend(itertools.islice(self._input, wanted))
            except Exception as error:  # noqa: BLE001 - whatever the user's generator raises, in its place
                self._error = error
                # As in multiprocessing, the items of an incomplete chunk are lost.
                del batch[len(batch) - len(batch) % self._chunksize :]
            # A short batch means that the input is exhausted.
            self._sealed = self._error is not None or len(batch) < wanted
            self._job.offer(self._function, batch, self._sealed, self._chunks)

    def _exhaust(self) -> None:
        """Hand out all the remaining input: a closing pool still runs the maps that were begun before."""
        with self._lock:
            self._feed(everything=True)

    def _cancel(self, *, interrupt: bool = False) -> None:
        """Cancel the items that no worker has started; with `interrupt` also the running ones."""
        with self._lock:
            runtime = self._runtime
            if runtime is not None:
                self._cancelled = True
                self._ready.clear()
                try:
                    if interrupt:
                        runtime.interrupt(self._job, None)
                finally:
                    self._give_up(runtime)

    def __del__(self) -> None:
        runtime = getattr(self, "_runtime", None)
        if runtime is None:
            return
        # Input that was not drawn yet cannot be run without this iterator.
        if self._keeps and self._sealed:
            self._job.abandon()
            if self._bar is not None:
                self._bar.close()
        else:
            self._give_up(runtime)


def exhaust_lazy_maps(runtime: Runtime) -> None:
    """Hand out the input of all lazy maps: they draw it only while they are read, and a closing pool waits for it."""
    for iterator in list(runtime.lazy_maps):
        iterator._exhaust()
