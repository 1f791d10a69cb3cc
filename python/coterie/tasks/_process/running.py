"""Runs one try of a job in this process, inside its hooks."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import os
import sys
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from datetime import timedelta
from math import inf
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Literal, NamedTuple, TypeVar

from coterie._base.durations import in_seconds
from coterie._base.types import float_or_nan
from coterie._cluster.recipes.queues.new_items import REQUEST_MAX, checked_delay
from coterie._cluster.recipes.queues.reasons import WORKER_LOST, described
from coterie._coterie import forks_generation
from coterie.exceptions import TaskError, WorkerDiedError
from coterie.tasks._annotations import RebuildError
from coterie.tasks._process.current import Run, current, lacks_room, this_process
from coterie.tasks._process.exceptions import ExceptionRecord, FrameRecord, record_exception
from coterie.tasks._states import ERROR
from coterie.tasks._store import Attempt, Hook, JobCall, JobStore, TaskSpec, UnknownTaskError, is_generator
from coterie.tasks._values import ONE_QUEUE, JobReference, decode_result, decoded, encode_result, is_in_queue

#: The largest result. A request also holds the keys of its job.
RESULT_MAX = REQUEST_MAX - 4096
# Seconds until a job runs again, after one of its children has found no room.
_ROOM_DELAY = 1.0
# The characters of a traceback that are kept. Its end says the most.
_TRACE_MAX = 16_000
# The characters that are kept of each end of a message, if its traceback is too long.
_MESSAGE_END = 1_500
# The packages whose frames lie between a worker and a task.
_CALLERS = "coterie", "asgiref", "concurrent", "contextlib", "importlib"
_GENERATORS = GeneratorType, AsyncGeneratorType
_SCALARS = type(None), int, float
_IS_TIME_LIMIT = "_is_time_limit"
_NEVER_BLOCKS = "_never_blocks"
_NO_HOOKS: Any = contextlib.nullcontext()
#: The steps in which the time limit of a coroutine is counted down, if other jobs share its event loop.
SHARED_LIMIT_STEPS = 10


#: How a try ends if it is cut short: before the function starts, while it runs, and after it has returned.
Stage = Literal["not started", "failed", "given up"]
#: Told of each stage that a call reaches.
Reporter = Callable[[JobCall, Stage], object]
_Hook = TypeVar("_Hook", bound=Hook)


class TimeIsUp(BaseException):
    """Interrupts a task at its time limit. It is no `Exception`, because the try fails whatever the task does."""


class Postpone(Exception):  # noqa: N818 - it is not an error
    """Raise this exception in a task to run the job again after `delay` seconds, without using up a try.

    A delay below zero means at once. Unlike a retry, the next run enqueues its children again.

    Examples
    --------
    >>> from coterie.tasks import Postpone
    >>> Postpone(30).delay
    30.0
    """

    def __init__(self, delay: float | timedelta) -> None:
        super().__init__(delay)
        self.delay = delay_or_now("delay", delay)


class Fail(Exception):  # noqa: N818 - it is a command, as `Postpone` is
    """Raise this exception in a task to fail the job without further tries.

    Examples
    --------
    >>> import coterie
    >>> from coterie.tasks import Fail, Tasks
    >>> def charge():
    ...     raise Fail("declined")
    >>> with coterie.connect("memory:") as client:
    ...     tasks = Tasks("shop", client)
    ...     job = tasks.task(charge).enqueue()
    ...     tasks.drain()
    ...     print(job.info().tries, job.info().error)
    1 Fail: declined
    """


def delay_or_now(name: str, delay: float | timedelta) -> float:
    """Return the seconds of a delay, or 0 if it has passed."""
    return checked_delay(name, 0.0 if -inf < float_or_nan(in_seconds(delay)) < 0 else delay)


class Outcome(NamedTuple):
    """How a try has ended.

    Only "failed" uses up a try and leads to another. "given up" fails the job at once. "unknown" and "not started" mean
    that the function was not called.
    """

    kind: Literal["done", "postponed", "failed", "given up", "unknown", "not started", "canceled"]
    #: The failure in one line, why a job that is done has no result, or why it has to run again.
    reason: str = ""
    #: The path of the exception's class, and its traceback.
    error: str = ""
    trace: str = ""
    delay: float = 0.0
    #: The job's result, encoded.
    result: bytes = b""
    exception: ExceptionRecord | None = None
    #: Whether the try's process or worker has ended first, so that no hook has seen this outcome.
    is_interrupted: bool = False
    #: The id of the job that the function has returned in place of a result.
    returned: str = ""
    #: Whether the function has raised `Postpone`, so that its next run enqueues its children again.
    forgets_children: bool = False
    #: Whether the job runs again because a child has found no room.
    lacks_room: bool = False
    #: Whether the try was interrupted at its time limit, so that the next one must not share a process.
    is_overdue: bool = False


class Interruption(NamedTuple):
    """A try is past its time limit, or its job was canceled."""

    #: That limit in seconds; None for a cancellation.
    limit: float | None
    #: Where the try was then: the beginning of a traceback, and its frames.
    lines: list[str]
    frames: list[FrameRecord]

    def error(self) -> BaseException:
        """Return the exception with which the try ends."""
        return asyncio.CancelledError("the job was canceled") if self.limit is None else exceeded(self.limit)

    def outcome(self, stage: Stage) -> Outcome:
        """Return the outcome of the try."""
        outcome = outcome_of(stage, self.error())
        return outcome._replace(
            trace=joined_trace([*self.lines, outcome.trace]),
            exception=outcome.exception and outcome.exception._replace(frames=self.frames),
            is_overdue=True,
        )


def succeeded(result: bytes) -> Outcome:
    """Return ``Outcome("done", result=result)``, but faster."""
    return tuple.__new__(Outcome, (*_BEFORE_RESULT, result, *_AFTER_RESULT))


_BEFORE_RESULT = Outcome("done")[: Outcome._fields.index("result")]
_AFTER_RESULT = Outcome("done")[len(_BEFORE_RESULT) + 1 :]
#: Returns a job to the queue at once, without using up a try.
REQUEUED = Outcome("postponed")
#: The outcome of a try whose worker was lost. Another worker learns of it when it is offered the job.
LOST_WORKER = Outcome(
    "given up",
    WORKER_LOST,
    exception=record_exception(WorkerDiedError(WORKER_LOST), None),
    is_interrupted=True,
)


def outcome_of(kind: Stage, error: BaseException) -> Outcome:
    """Return the outcome of a try that ended with an exception."""
    path = f"{type(error).__module__}.{type(error).__qualname__}"
    frames = error.__traceback__
    # Begin with the user's code.
    while frames and frames.tb_frame.f_globals.get("__name__", "").partition(".")[0] in _CALLERS:
        frames = frames.tb_next
    trace = joined_trace(traceback.format_exception(type(error), error, frames))
    return Outcome(
        kind, described(error)[:_TRACE_MAX], path, trace, exception=record_exception(error, frames)
    )


def joined_trace(parts: list[str]) -> str:
    """Join the frames and messages of a traceback. If it is too long, cut long messages before any frame."""
    if sum(map(len, parts)) > _TRACE_MAX:
        parts = [
            f"{part[:_MESSAGE_END]} [...] {part[-_MESSAGE_END:]}" if len(part) > 2 * _MESSAGE_END else part
            for part in parts
        ]
    return "".join(parts)[-_TRACE_MAX:]


def exceeded(limit: float) -> TimeoutError:
    """Return the error of a job that has run for too long."""
    error = TimeoutError(f"the time limit of {limit:g} seconds was exceeded")
    vars(error)[_IS_TIME_LIMIT] = True
    return error


async def within_limit(limit: float | None, coroutine: Awaitable[object], *, steps: int = 1) -> object:
    """Await the coroutine of a task, and cancel it at its time limit.

    The limit is counted down in `steps`. Another job that blocks the event loop then costs it only one of them.
    """
    if limit is None:
        return await coroutine
    loop = asyncio.get_running_loop()
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def count_down(left: int) -> None:
        nonlocal timer
        if left:
            timer = loop.call_later(limit / steps, count_down, left - 1)
        else:
            timeout.reschedule(loop.time())

    timer = loop.call_later(limit / steps, count_down, steps - 1)
    try:
        async with timeout:
            value = await coroutine
    except TimeoutError as error:
        if timeout.expired():
            raise exceeded(limit) from error.__context__  # the cancellation shows where the task was
        raise
    finally:
        timer.cancel()
    if timeout.expired():  # the task has swallowed its cancellation
        raise exceeded(limit)
    return value


class _Wakeup(asyncio.Future[None]):
    """Holds back the cancellation of the task that awaits it, until it has its result.

    An idle `Scope` must not run earlier, because another thread may be calling a plain function in its context.
    """

    def cancel(self, msg: object = None) -> bool:  # noqa: ARG002 - as in `Future`
        return False


class Scope(contextlib.ExitStack):
    """Calls functions and hooks, which may be asynchronous, from a thread that runs no event loop.

    One asyncio task awaits them all, so that a hook may hold a timeout or a task group across its ``yield``.
    """

    host = this_process

    def __init__(self, run: Callable[[Coroutine[Any, Any, Any]], Any], context: contextvars.Context) -> None:
        super().__init__()
        self._run = run
        self._context = context
        self._server: asyncio.Task[None] | None = None
        self._requests = deque[tuple[Awaitable[Any], asyncio.Future[Any]]]()
        self._wakeup: _Wakeup | None = None
        #: What `wait` is waiting for.
        self.awaited: Awaitable[Any] | None = None
        self._is_leaving = False

    def __exit__(self, *error: Any) -> bool:  # noqa: PYI036 - they are passed on
        """Run the ends of the hooks, and then end the asyncio task."""
        try:
            return bool(super().__exit__(*error))
        finally:
            self._end_server()

    @property
    def task(self) -> asyncio.Task[None] | None:
        """The asyncio task, while it awaits something for this scope."""
        return None if self.awaited is None else self._server

    def isolate(self) -> None:
        """Go on in a copy of the context, so that the variables that are set from now on end with this scope."""
        self._end_server()  # an asyncio task cannot change its context
        self._context = self._context.copy()

    def call(self, function: Callable[..., Any], *args: object) -> Any:
        """Call a function. If it returns a coroutine, wait for that."""
        value = self.call_plain(functools.partial(function, *args) if args else function)
        return self.wait(value) if isinstance(value, CoroutineType) else value

    def call_plain(self, function: Callable[[], Any]) -> Any:
        """Call a function in this scope's context."""
        return self._context.run(function)

    def call_task(self, call: JobCall) -> Any:
        """Call the function of a job."""
        return self.call(functools.partial(call.task.function, *call.args, **call.kwargs))

    def wait(self, awaitable: Awaitable[Any]) -> Any:
        """Await something in this scope's asyncio task."""
        self.awaited = awaitable
        value, error = self._run(self._request(awaitable))
        self.awaited = None
        if error is not None:
            raise error
        return value

    def enter(self, hook: Hook) -> None:
        """Run a hook up to its ``yield``, and the rest when the scope ends."""
        if (halves := _split_hook(self.call(hook))) is None:
            return
        start, end = halves
        self.call(start)

        @self.push
        def leave(*error: object) -> None:  # it returns None, so no hook can hide an exception
            self._is_leaving = True
            self.call(end, *error)

    async def _request(self, awaitable: Awaitable[Any]) -> tuple[Any, BaseException | None]:
        loop = asyncio.get_running_loop()
        self._server = self._server or loop.create_task(self._serve(), context=self._context)
        reply: asyncio.Future[tuple[Any, BaseException | None]] = loop.create_future()
        self._requests.append((awaitable, reply))
        self._wake_server()
        return await reply

    def _wake_server(self) -> None:
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)

    async def _serve(self) -> None:
        is_canceled = False
        while self._server is not None:
            if not self._requests:
                self._wakeup = _Wakeup()
                try:
                    await self._wakeup
                except asyncio.CancelledError:
                    # A hook's timeout or task group has canceled this task between two steps.
                    is_canceled = True
                continue
            awaitable, reply = self._requests.popleft()
            # The cancellation is meant for the code inside that hook, and not for the ends of the hooks.
            if is_canceled and not self._is_leaving and inspect.iscoroutine(awaitable):
                is_canceled = False
                awaitable.close()
                reply.set_result((None, asyncio.CancelledError()))
                continue
            try:
                reply.set_result((await awaitable, None))
            except BaseException as error:  # noqa: BLE001 - `wait` raises it
                reply.set_result((None, error))

    def _end_server(self) -> None:
        if self._server is not None:
            self._run(self._stop())

    async def _stop(self) -> None:
        server = self._server
        self._server = None
        if server is not None:
            server.cancel()
            self._wake_server()
            await asyncio.wait([server])


def _split_hook(value: object) -> tuple[Callable[[], Any], Callable[..., Any]] | None:
    """Return the functions that start and end what a hook has returned, if it is a generator or a context manager."""
    manager = value
    if inspect.isgenerator(value):
        manager = contextlib.contextmanager(lambda: value)()
    elif inspect.isasyncgen(value):
        manager = contextlib.asynccontextmanager(lambda: value)()
    if isinstance(manager, contextlib.AbstractContextManager):
        return manager.__enter__, manager.__exit__
    if isinstance(manager, contextlib.AbstractAsyncContextManager):
        return functools.partial(_await, manager.__aenter__), functools.partial(_await, manager.__aexit__)
    return None


async def _await(function: Callable[..., Awaitable[Any]], *args: object) -> Any:
    """Make a coroutine of a call that may return any awaitable."""
    return await function(*args)


def run(store: JobStore, attempt: Attempt, scope: Scope, report: Reporter) -> Outcome:
    """Run a try."""
    if isinstance(call := prepare_call(store, attempt, scope.call_plain), Outcome):
        return call
    scope.isolate()  # only now, because what the import of a task's module sets must hold for all jobs
    return run_call(store, attempt, call, scope, report)


def prepare_call(
    store: JobStore, attempt: Attempt, call_plain: Callable[[Callable[[], JobCall]], JobCall]
) -> JobCall | Outcome:
    """Find the task of a job, which may import it. Return the outcome of a try that cannot start."""
    try:
        job = decoded(attempt.value, functools.partial(_argument, store, attempt), store.rebuild)
    except RebuildError as error:
        return Outcome("unknown", str(error))
    except (ValueError, RecursionError) as error:
        if attempt.arguments:
            return outcome_of(
                "given up", ValueError(f"the results cannot take the places of their jobs: {error}")
            )
        return outcome_of("given up", ValueError(f"the item {attempt.value[:200]!r} is not a job: {error}"))
    try:
        call = call_plain(functools.partial(store.prepare, attempt, job))
    except (RebuildError, UnknownTaskError) as error:
        trace = outcome_of("not started", error.__cause__).trace if error.__cause__ else ""
        return Outcome("unknown", str(error), trace=trace)
    return LOST_WORKER if attempt.number > call.tries else call


def _argument(store: JobStore, attempt: Attempt, job: str) -> object:
    value = (attempt.arguments or {})[job]
    if value.startswith(ERROR):
        return TaskError(value[len(ERROR) :].decode())
    return decode_result(value, store.rebuild)


def run_call(store: JobStore, attempt: Attempt, call: JobCall, scope: Scope, report: Reporter) -> Outcome:
    """Call a task inside its hooks, from a thread that runs no event loop."""
    stage: Stage = "not started"
    if hooks := store.job_hooks + call.hooks:
        report(call, stage)
    run = Run(store, attempt, call, scope.host, scope)
    try:
        with scope:
            scope.call(current.set, run)
            for hook in hooks:
                scope.enter(hook)
            report(call, stage := "failed")
            try:
                call.value = scope.call_task(call)
            except BaseException as error:
                _after_function(run, error)
                raise
            _after_function(run)
            stage = "given up"  # a function that has returned is never called again
            # Without hooks and a result to encode, the outcome follows at once.
            if hooks or not isinstance(call.value, _SCALARS):
                report(call, stage)
    except BaseException as error:  # noqa: BLE001 - even `SystemExit` only fails the try
        return _outcome_of_error(run, stage, error)
    finally:
        run.end()
    return _outcome_of_result(run, call)


def never_blocks(hook: _Hook) -> _Hook:
    """Let a plain hook run on an event loop."""
    setattr(hook, _NEVER_BLOCKS, True)
    return hook


def needs_only_loop(store: JobStore, call: JobCall) -> bool:
    """Return whether the task and all its hooks are asynchronous. A plain hook might block the event loop."""
    if not call.task.is_coroutine or not (store.job_hooks or call.hooks):
        return call.task.is_coroutine
    hooks = (
        inspect.unwrap(hook) for hook in store.job_hooks + call.hooks if not hasattr(hook, _NEVER_BLOCKS)
    )
    return all(inspect.isasyncgenfunction(hook) or inspect.iscoroutinefunction(hook) for hook in hooks)


async def run_call_in_loop(
    store: JobStore, attempt: Attempt, call: JobCall, limit: float | None, report: Reporter
) -> Outcome:
    """Do as `run_call` does, in an asyncio task of its own. The task and its hooks must be asynchronous."""
    stage: Stage = "not started"
    if hooks := store.job_hooks + call.hooks:
        report(call, stage)
    current.set(run := Run(store, attempt, call, this_process, asyncio.current_task()))
    try:
        async with contextlib.AsyncExitStack() if hooks else _NO_HOOKS as stack:
            for hook in hooks:
                await _enter_in_loop(stack, hook)
            report(call, stage := "failed")
            try:
                coroutine: Any = call.task.function(*call.args, **call.kwargs)
                call.value = await (
                    coroutine if limit is None else within_limit(limit, coroutine, steps=SHARED_LIMIT_STEPS)
                )
            except BaseException as error:
                _after_function(run, error)
                raise
            _after_function(run)
            stage = "given up"
            if hooks or not isinstance(call.value, _SCALARS):
                report(call, stage)
    except BaseException as error:  # noqa: BLE001 - even `SystemExit` only fails the try
        return _outcome_of_error(run, stage, error)
    finally:
        run.end()
    return _outcome_of_result(run, call)


async def _enter_in_loop(stack: contextlib.AsyncExitStack, hook: Hook) -> None:
    if (halves := _split_hook(await _call_in_loop(hook))) is None:
        return
    start, end = halves
    await _call_in_loop(start)

    @stack.push_async_exit
    async def leave(*error: object) -> None:  # it returns None, so no hook can hide an exception
        await _call_in_loop(end, *error)


async def _call_in_loop(function: Callable[..., Any], *args: object) -> Any:
    value = function(*args)
    return await value if inspect.iscoroutine(value) else value


def _outcome_of_error(run: Run, stage: Stage, error: BaseException) -> Outcome:
    if run.violation is not None:
        return outcome_of("given up", run.violation)
    if run.interruption is not None:
        outcome = run.interruption.outcome(stage)
        if not isinstance(error.__cause__, Exception):
            return outcome
        cleanup = "".join(traceback.format_exception(error.__cause__, chain=False))
        return outcome._replace(
            trace=joined_trace([outcome.trace, "\nThe task has then raised:\n\n", cleanup])
        )
    if stage != "given up" and (delay := postponement(error)) is not None:
        if lacks_room(error):
            return Outcome("postponed", described(error), delay=delay, lacks_room=True)
        return Outcome("postponed", delay=delay, forgets_children=True)
    is_last = is_final(error) or (stage == "failed" and not _is_retried(run.call.task, error))
    return outcome_of("given up" if is_last else stage, error)


def _is_retried(task: TaskSpec, error: BaseException) -> bool:
    """Return whether a task names an exception, or all members of a group, in `retry_on`. A time limit always counts."""
    if isinstance(error, task.retry_on) or _IS_TIME_LIMIT in vars(error):
        return True
    return isinstance(error, BaseExceptionGroup) and all(_is_retried(task, each) for each in error.exceptions)


def _outcome_of_result(run: Run, call: JobCall) -> Outcome:
    if run.violation is not None:
        return outcome_of("given up", run.violation)
    if isinstance(job := call.value, JobReference):
        return _outcome_of_returned(run, job)
    # Only now is it known that a decorator passes the generator on, and does not run it.
    if isinstance(call.value, _GENERATORS) and is_generator(inspect.unwrap(call.task.function)):
        problem = f"the task {call.task.name!r} is a generator function: return a list instead of using yield"
        return outcome_of("given up", TypeError(problem))
    try:
        return succeeded(encoded_result(call))
    except Exception as error:  # noqa: BLE001 - a value's own methods may raise anything
        return Outcome("done", described(error))


def _outcome_of_returned(run: Run, job: JobReference) -> Outcome:
    if not is_in_queue(job, run.store):
        problem = (
            f"a job cannot wait for {job!r}, which belongs to another queue: "
            f"{ONE_QUEUE}, or return the job's id"
        )
    elif job.id == run.name:
        problem = "a job cannot return itself: raise Postpone to run it again"
    else:
        return Outcome("done", returned=job.id)
    return outcome_of("given up", ValueError(problem))


def encoded_result(call: JobCall) -> bytes:
    """Return what a call has returned, or raise the reason why it cannot be stored."""
    if len(result := encode_result(call.value, call.task.annotations)) > RESULT_MAX:
        raise ValueError(f"the result has {len(result):,} bytes, and the limit is 1.5 MB")
    return result


def is_final(error: BaseException) -> bool:
    """Return whether an exception is a `Fail`, or a group that contains one."""
    return isinstance(error, Fail) or (
        isinstance(error, BaseExceptionGroup) and error.subgroup(Fail) is not None
    )


def postponement(error: BaseException) -> float | None:
    """Return the delay of a `Postpone`, or of an exception group that contains no other kind of exception.

    The error of a child that has found no room counts as one, unless the job must not start twice.
    """
    if lacks_room(error) and not is_final(error):
        return _ROOM_DELAY
    if isinstance(error, BaseExceptionGroup):
        delays = [postponement(each) for each in error.exceptions]
        return None if None in delays else max(each or 0.0 for each in delays)
    return error.delay if isinstance(error, Postpone) else None


def _after_function(run: Run, error: BaseException | None = None) -> None:
    """Before the hooks end: let them see the time limit, whatever the task has made of its exception."""
    if forks_generation() != run.generation:
        _exit_fork(error)
    if run.interruption is not None:
        raise run.interruption.error() from error


def _exit_fork(error: BaseException | None) -> None:
    """End a child that a task has forked, before it runs the hooks of its parent."""
    error = error or SystemExit()
    status = (error.code or 0) if isinstance(error, SystemExit) else 1
    if not isinstance(error, SystemExit):
        traceback.print_exception(error)
    flush_streams()
    os._exit(status if isinstance(status, int) else 1)


def flush_streams() -> None:
    """Write what a job has printed."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (AttributeError, OSError, ValueError):  # the stream is None, broken or closed
            continue
