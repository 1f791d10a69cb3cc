"""Keeps real threads from using a real cluster on behalf of a simulated test.

A thread that existed before the test is not simulated, and may go on with its own work. Once the test has handed
anything to such threads, nobody can tell whose work they do, so their requests are refused. A hand-over is a signal to
a queue, an event or a socket, or a change of a collection that such a thread can reach.
"""

from __future__ import annotations

import _thread
import contextlib
import copy
import functools
import inspect
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from coterie._base import simulated
from coterie._base.inspection.frames import callers
from coterie.testing._actors.replacements.bystanders import bystanders, other_stacks, reach_of
from coterie.testing._actors.replacements.imports import importing
from coterie.testing._actors.replacements.patches import replacing
from coterie.testing._actors.simulator.events import Site, current_site, place_of, site_of
from coterie.testing._actors.simulator.objects import is_a
from coterie.testing._actors.simulator.simulation import current
from coterie.testing._runner import UnfitTestError

_REAL_LOCKS = (_thread.LockType, _thread.RLock)
_COLLECTIONS = list, dict, set, deque
_SOCKET_METHODS = "connect", "connect_ex", "send", "sendall"
# For how many seconds the end of a test waits for real threads to finish what it has handed to them.
_GRACE = 3.0
_POLL_INTERVAL = 0.02


class Outside:
    """The real threads during one test."""

    def __init__(self) -> None:
        #: Where the test has first signaled something that existed before it; empty until then.
        self.signal = ""
        #: Whether a real thread was waiting for such a signal.
        self.has_woken_thread = False
        self._refused = ""
        # The collections that the user's code in real threads can reach, each with a copy.
        self._watched: dict[int, tuple[Any, Any]] = {}
        #: The shared objects that actors have changed, by their ids, each with a line that does so.
        self.written: Mapping[int, Site | None] = {}
        #: The tasks of the user's on each real event loop, by the id of its thread.
        self.tasks: dict[int | None, str] = {}

    @property
    def needs_writes(self) -> bool:
        """Whether `written` should be filled in the first run."""
        return bool(self._watched)

    def look_around(self, clients: Callable[[object], bool]) -> None:
        """Find the collections that real threads may poll, if they can reach one of the `clients`, too."""
        for bystander in bystanders():
            self.tasks[bystander.loop_thread] = bystander.name
            reached = reach_of(bystander.frames)
            if any(map(clients, reached.values())):
                collections = {key: it for key, it in reached.items() if type(it) in _COLLECTIONS}
                self._watched |= {key: (it, copy.copy(it)) for key, it in collections.items()}

    def _changed_collection(self) -> str:
        """Return where an actor has changed a collection that a real thread may poll, if one has."""
        sites = (site for key, site in [*self.written.items()] if key in self._watched)
        return place_of(next(sites, None))

    def refuse_changed_collections(self) -> None:
        """Refuse a test that fills a collection for a real thread. Take back what it has put there."""
        if place := self._changed_collection():
            for key in self._watched.keys() & self.written.keys():
                collection, original = self._watched[key]
                collection.clear()
                (collection.extend if is_a(collection, (list, deque)) else collection.update)(original)
            raise UnfitTestError(
                f"{place} changes a collection that a thread or an asyncio task from before the test can reach, and "
                "that one has a client of a real cluster. Only what the test or its actors start is simulated: start "
                "it in an actor, for example by entering the TestClient there"
            )

    def note_signal(self, site: Site | None, *, wakes_thread: bool = False) -> None:
        """Note that a simulated thread does something that a real one may react to."""
        if not self.signal or wakes_thread > self.has_woken_thread:
            self.signal = place_of(site) or "a call of a library"
        self.has_woken_thread |= wakes_thread

    def guard(self) -> None:
        """Refuse a real thread's use of a real cluster, if it may be working for the test."""
        name = threading.current_thread().name
        # Coterie's own threads only keep the leases and the copies of real clients up to date.
        if name.startswith("coterie") or importing.is_outside:
            return
        if place := self._changed_collection():
            raise UnfitTestError(f"this thread may be working for a simulated test, because of {place}")
        if self.signal:
            self._refused = self._refused or name
            self.check()

    def check(self) -> None:
        """Raise an error if a request was refused."""
        if self._refused:
            raise self.error(f"the real thread {self._refused!r} was about to use a real cluster")

    def error(self, problem: str) -> UnfitTestError:
        """Return the error for a test that relies on a real thread."""
        return UnfitTestError(
            f"{problem}, after {self.signal} had signaled a queue, a socket or an event loop from before the test. "
            "Only the threads that the test or its actors start are simulated: start that thread in an actor"
        )

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Watch for signals, and guard the real clusters, during a ``with`` block."""
        methods = [
            (socket.socket, name, self._sending(getattr(socket.socket, name))) for name in _SOCKET_METHODS
        ]
        notify = threading.Condition, "notify", self._notifying(threading.Condition.notify)
        idle = _positions()
        simulated.guards.append(self.guard)
        try:
            with replacing([*methods, notify]):
                yield
        finally:
            try:
                if self.signal:
                    _wait_until_idle(idle)
            finally:
                simulated.guards.remove(self.guard)
        self.check()

    def _sending(self, real: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(real)
        def send(end: socket.socket, /, *args: object) -> object:
            if current.thread is not None:
                caller = inspect.currentframe()
                names = [frame.f_code.co_name for frame in callers(caller)]
                # On Windows, `socket.socketpair` connects through loopback.
                if not names[1].endswith("socketpair"):
                    self.note_signal(site_of(caller), wakes_thread="call_soon_threadsafe" in names)
            return real(end, *args)

        return send

    def _notifying(self, real: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(real)
        def notify(condition: Any, n: int = 1) -> None:
            if current.thread is not None and type(vars(condition)["_lock"]) in _REAL_LOCKS:
                has_real_waiter = any(type(it) in _REAL_LOCKS for it in vars(condition)["_waiters"])
                if has_real_waiter or not self.signal:
                    self.note_signal(current_site(), wakes_thread=has_real_waiter)
            real(condition, n)

        return notify


def _positions() -> dict[threading.Thread, list[tuple[int, int]]]:
    return {
        thread: [(id(it.f_code), it.f_lineno) for it in stack] for thread, stack in other_stacks().items()
    }


def _wait_until_idle(idle: dict[threading.Thread, list[tuple[int, int]]]) -> None:
    """Wait until the real threads are back where they were before the test."""
    end = time.monotonic() + _GRACE
    while idle and time.monotonic() < end:
        time.sleep(_POLL_INTERVAL)
        positions = _positions()
        idle = {thread: stack for thread, stack in idle.items() if positions.get(thread, stack) != stack}
