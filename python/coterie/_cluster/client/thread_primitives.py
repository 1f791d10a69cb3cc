"""Waiting primitives for the threaded client. `asyncio_primitives` defines the same names for the asyncio client."""

from __future__ import annotations

import atexit
import contextlib
import functools
import sys
import threading
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Annotated, Final, Generic, TypeAlias, TypeVar, TypeVarTuple, cast

from coterie import _coterie
from coterie._base import simulated
from coterie._base.system import at_fork, forks
from coterie._cluster.client.cores import PRESENT, Core, Hold
from coterie.exceptions import CoterieError

_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")

Condition = threading.Condition
Mutex = threading.Lock
owner = threading.get_ident
sleep = time.sleep
#: What type checkers see of a shared object: its own class.
Shared: TypeAlias = Annotated[_T, "shared"]
#: Whether operators such as ``x[key] = value`` may block while they wait for the cluster.
OPERATORS_WAIT: Final = True
# Seconds that an exiting program waits for each background thread.
_JOIN_TIMEOUT = 1.0
# The size of the thread pool under gevent. It is large because each waiting greenlet occupies a thread, and a
# greenlet that holds a lock needs a free thread to release it.
_GEVENT_THREADS = 1000
_COMPILED = (_coterie.ClientCore, _coterie.ClientHold, _coterie.ClientQueue, _coterie.ClientWatch)


def adapt_core(core: Core, _timeout: float) -> Core:
    """Return `core`, or under gevent a wrapper that runs its calls in threads, so that other greenlets continue."""
    # There is no need to import gevent: if the program is monkey-patched, the module is already loaded.
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return core
    if not isinstance(core, _coterie.ClientCore):
        return core  # this core is written in Python, so gevent's patch covers it
    from gevent.threadpool import ThreadPool  # type: ignore[import-not-found,import-untyped,unused-ignore]

    return cast("Core", _Waiting(core, ThreadPool(_GEVENT_THREADS).apply))


class _Waiting:
    """A proxy for a compiled object, which calls the object's methods in a thread pool."""

    def __init__(self, inner: object, apply: Callable[..., tuple[object, BaseException | None]]) -> None:
        self._inner = inner
        self._apply = apply

    def __getattr__(self, name: str) -> object:
        attribute = getattr(self._inner, name)
        if not callable(attribute):
            return attribute

        def call(*args: object, **named: object) -> object:
            result, error = self._apply(_outcome, (functools.partial(attribute, *args, **named),))
            if error is not None:
                raise error
            # Wrap returned locks and watches too, because their methods also block.
            return _Waiting(result, self._apply) if isinstance(result, _COMPILED) else result

        return call


def _outcome(call: Callable[[], object]) -> tuple[object, BaseException | None]:
    """Return a call's result and exception as a pair, because gevent prints exceptions raised in its threads."""
    try:
        return call(), None
    except BaseException as error:  # noqa: BLE001 - the greenlet raises it
        return None, error


def run_blocking(function: Callable[[], None]) -> None:
    """Call a function that blocks."""
    function()


def has_loop_ended(_core: Core) -> bool:
    """Return False: a client for threads belongs to no event loop."""
    return False


def at_loop_end(_method: object) -> object:
    """Do nothing: a client for threads belongs to no event loop."""
    return None


def first_revision(core: Core, start: int | None, timeout: float) -> int:
    """Return the first revision of a watch: `start`, or else the revision after the present one.

    The present revision is read at once, so that the watch sees every change after this call, by any client.
    """
    if start is not None:
        return start
    _, _, _, present = core.range(*PRESENT, timeout)
    return present + 1


def is_shutdown(error: BaseException) -> bool:
    """Return whether an exception tells the caller to stop, rather than reporting that its work has failed."""
    if isinstance(error, SystemExit):
        return error.code in (None, 0, 130, 143)  # success, or what shells report for SIGINT and SIGTERM
    # Compare class names, so that neither asyncio nor greenlet has to be imported.
    stops = "KeyboardInterrupt", "GeneratorExit", "CancelledError", "GreenletExit"
    return not isinstance(error, Exception) and any(kind.__name__ in stops for kind in type(error).__mro__)


def is_failure(error: BaseException) -> bool:
    """Return whether an exception reports that a piece of work has failed, and leaves the thread free to go on."""
    return isinstance(error, Exception)


def cancel(_owner: object) -> None:
    """Do nothing: threads cannot be canceled."""


class Scopes:
    """Does nothing: threads cannot be canceled, so a lock's ``with`` block continues when the lock is lost."""

    def enter(self, _hold: Hold) -> None:
        """Do nothing."""

    def leave(self, _kind: type[BaseException] | None) -> bool:
        """Return False: the loss of a lock never cancels a thread."""
        return False


class Reply(Generic[_T]):
    """A value that another thread delivers once."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[_T] = SimpleQueue()

    def give(self, value: _T) -> None:
        """Give the value to the thread that waits for it."""
        self._queue.put(value)

    def take(self, timeout: float) -> _T:
        """Wait for the value, and return it; raise `TimeoutError` after `timeout` seconds."""
        try:
            return self._queue.get(timeout=timeout)
        except Empty:
            raise TimeoutError from None


# Maps each background thread to the function that wakes it. The threads may be blocked in compiled code.
_spawned: dict[Thread, Callable[[], None] | None] = {}
_is_exiting = [False]
_at_exit_once: Callable[..., object] = functools.cache(atexit.register)


def spawn(function: Callable[[*_Ts], None], *arguments: *_Ts, end: Callable[[], None] | None = None) -> None:
    """Run a function in a background thread.

    If the function may block for long, pass `end`, which is called at program exit and must make the function return.

    Coterie's errors in the thread are dropped, because the client may be closed at any time.
    """

    def run() -> None:
        forks.begin_thread()
        try:
            with contextlib.suppress(CoterieError):
                function(*arguments)
        finally:
            _spawned.pop(thread, None)

    if _is_exiting[0]:
        raise RuntimeError("the program ends: a new thread would never begin")
    thread = Thread(target=run, name="coterie-follower", daemon=True)
    # Register the thread before starting it. Otherwise a thread that ends at once would try to remove its entry before
    # the entry exists.
    if simulated.current.process is None:  # a simulation ends its threads itself, perhaps before they begin
        _spawned[thread] = end
    thread.start()


def spawn_daemon(function: Callable[[], None], name: str, on_end: Callable[[], None]) -> None:
    """Run a user's function in a thread for which an exiting program does not wait, and then call `on_end`."""

    def run() -> None:
        try:
            function()
        finally:
            on_end()

    Thread(target=run, name=name, daemon=True).start()


def try_spawn(
    function: Callable[[*_Ts], None], *arguments: *_Ts, end: Callable[[], None] | None = None
) -> bool:
    """Call `spawn`, and return True; return False if no thread can start, as when the program is exiting."""
    with contextlib.suppress(RuntimeError):
        spawn(function, *arguments, end=end)
        return True
    return False


def run_later(
    delay: float, function: Callable[[], None], is_progressing: Callable[[], bool]
) -> Callable[[], None]:
    """Run a function in a thread after `delay` seconds, or earlier if the program exits.

    Return a callable that cuts the delay short.

    At exit, the program waits for the function as long as `is_progressing` returns true.
    """
    reply = Reply[None]()

    def run() -> None:
        with contextlib.suppress(TimeoutError):
            reply.take(delay)
        function()

    # `_end_delays` must run before members close. Register it on first use, because `atexit` runs newer handlers first.
    _at_exit_once(_end_delays)
    spawn(run, end=(end := _EndOfDelay(reply, is_progressing)))
    return end


class _EndOfDelay:
    """A callable that cuts short the delay of a thread started by `run_later`."""

    def __init__(self, reply: Reply[None], is_progressing: Callable[[], bool]) -> None:
        self._reply = reply
        self.is_progressing = is_progressing

    def __call__(self) -> None:
        self._reply.give(None)


def _end_delays() -> None:
    for thread, end in [*_spawned.items()]:
        if isinstance(end, _EndOfDelay):
            end()
            _join(thread)
            while thread.is_alive() and end.is_progressing():
                _join(thread)


def _end_spawned() -> None:
    _is_exiting[0] = True
    # Stop the threads here. Otherwise Python would kill them inside compiled code, which aborts the process.
    # Stop the newest thread first, because it may depend on events that an older thread reads.
    for thread, end in reversed([*_spawned.items()]):
        if end is not None:
            end()
        _join(thread)


def _join(thread: Thread) -> None:
    # `join` raises `RuntimeError` if the thread has not started yet, or has failed to start.
    with contextlib.suppress(RuntimeError):
        # The wait is limited, because a request to an unresponsive cluster must not delay the exit for long.
        thread.join(_JOIN_TIMEOUT)


atexit.register(_end_spawned)
at_fork(after_in_child=_spawned.clear)
