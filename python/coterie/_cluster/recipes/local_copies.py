"""The non-blocking parts of local copies of keys, shared by the threaded and asyncio clients."""

from __future__ import annotations

import os
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeAlias, TypeVar

from coterie._base import system
from coterie._base.interrupts import Uninterrupted
from coterie._cluster.client.values import Entries, Event, RawEvent, events_of
from coterie.exceptions import CoterieError, InternalError, StoppedError

if TYPE_CHECKING:
    from coterie._cluster.client import asyncio_primitives, thread_primitives
    from coterie._cluster.client.contexts_async import Context
    from coterie._cluster.client.contexts_sync import Context as ThreadContext

AnyContext: TypeAlias = "Context | ThreadContext"

#: Seconds for which a queue or a counter stays open after its last use, even if nothing refers to it.
LINGER = 2.0


class _Closable(Protocol):
    def close(self) -> None: ...


_T = TypeVar("_T")

_copies: weakref.WeakValueDictionary[int, LocalCopy] = weakref.WeakValueDictionary()
# The objects to reset in a forked child. Maps each id to a weak reference, a reset function and the client core's id.
_resets: dict[int, tuple[Callable[[], object], Callable[[Any], None], int]] = {}


class Uncopied:
    """The base class of objects that cannot be copied or pickled, because they belong to their client."""

    def __reduce_ex__(self, _protocol: object) -> str | tuple[object, ...]:
        raise TypeError(
            f"a {type(self).__name__} belongs to its client, so it cannot be copied or pickled; in another process, connect again"
        )


class View:
    """The contents of a local copy. Its methods are called with the copy's lock held."""

    def install(self, entries: Entries) -> None:
        """Replace the contents with these entries, which are complete as of their revision."""

    def apply(self, events: list[Event]) -> None:
        """Apply events, which are in order."""

    def stop(self, failure: CoterieError) -> None:
        """Note that the contents are no longer kept current."""

    def resume(self) -> None:
        """Note that the contents are kept current again."""


class ReplaceableWatch:
    """A watch whose underlying core watch can be replaced while its reader is waiting."""

    def __init__(self, core: _Closable) -> None:
        self.core = core
        self.is_closed = False
        self._process = os.getpid()

    def replace(self, core: _Closable) -> None:
        """Switch to another core watch, and close the current one."""
        previous = self.core
        self.core = core
        # Check after the assignment, because another thread may close this watch at any moment.
        if self.is_closed:
            core.close()
        previous.close()

    def close(self) -> None:
        """End the watch."""
        self.is_closed = True
        # A forked child drops the copies that it has inherited, but shares their sockets with its parent.
        if self._process == os.getpid():
            self.core.close()


class Linger:
    """Keeps an object alive for `LINGER` seconds after its last use. A watch's event reader refers to it."""

    def __init__(self) -> None:
        self._target: object = None
        self._until = 0.0

    def extend(self, target: object) -> None:
        """Note that `target` is in use now."""
        self._until = time.monotonic() + LINGER
        self._target = target

    def end_if_due(self) -> None:
        """Let go of the object if its time has passed."""
        if self._target is not None and self._until < time.monotonic():
            self.end()

    def end(self) -> None:
        """Let go of the object."""
        self._target = None


class LocalCopy(Uncopied):
    """The state of a local copy of all keys with a prefix. Its subclass `Follower` reads the keys and their events."""

    _condition_type: ClassVar[type[asyncio_primitives.Condition | thread_primitives.Condition]]
    #: Whether this copy stays open for `LINGER` seconds after its last use. This suits copies that are reopened often.
    lingers = False
    #: Whether this copy was inherited from the parent process, from an event loop that has ended, or from before a `close`.
    is_forked = False
    #: Whether the copy was still open at that point.
    was_open = True

    def __init__(self, context: AnyContext, prefix: bytes, view: View | None = None) -> None:
        self.core = context.core
        self.kv = context.kv
        self.timeout = context.timeout
        self.prefix = prefix
        self._view = view or View()
        #: Guards the copy, and is notified of each change.
        self.changed = self._condition_type()
        self.revision = 0
        self.failure: CoterieError | None = None
        self.watch: ReplaceableWatch | None = None
        self.linger = Linger()

    def has_started(self) -> bool:
        """Return whether this copy has ever begun to follow its keys."""
        return self.watch is not None

    def check(self) -> None:
        """Raise the reason why the copy has stopped, if it has."""
        if self.failure is not None:
            # Every use raises the same exception, so clear its traceback, which would otherwise keep growing.
            raise self.failure.with_traceback(None)

    def keep(self, owner: object = None) -> None:
        """If this copy `lingers`, keep it or its owner alive for a moment, even if nothing refers to it."""
        if self.lingers and self.failure is None and self.watch is not None:
            self.linger.extend(self if owner is None else owner)

    def stop(self, name: str) -> None:
        """Stop following permanently, because the program has closed the object with this name."""
        self.fail(StoppedError(f"{name} is closed; open it again"))
        if self.watch is not None:
            self.watch.close()

    def fail(self, failure: CoterieError) -> None:
        """Record why the copy has stopped, and wake all waiting callers."""
        with self.changed:
            self.failure = failure
            self.linger.end()
            self._view.stop(failure)
            self.changed.notify_all()

    def is_dirty(self) -> bool:
        """Return whether `Follower.flush` has something to do."""
        return False

    def is_progressing(self) -> bool:
        """Return whether a flush is worth waiting for, although it takes long."""
        return False

    def report_unflushed(self) -> None:
        """Warn if the client closes although the flush has not stored everything."""

    def _register(self) -> None:
        """Register this copy, so that it can be found after a fork and when the client closes."""
        _copies[id(self)] = self

    def _install(self, entries: Entries) -> None:
        self._view.install(entries)

    def _apply(self, events: list[Event]) -> None:
        self._view.apply(events)

    def _take_entries(self, entries: Entries) -> None:
        """Install all keys, unless the copy is already that recent."""
        with self.changed:
            if entries.revision > self.revision:
                self._install(entries)
                self.revision = entries.revision
                self.changed.notify_all()

    def _take_batch(self, batch: list[RawEvent]) -> None:
        self._take_events(events_of(batch))

    def _take_events(self, events: list[Event]) -> None:
        """Apply events. If that fails, this copy is permanently out of date."""
        # Defer Ctrl-C, because an interruption could leave events applied without `revision` being updated.
        with self.changed, Uninterrupted():
            # A read may already have advanced the copy past some of these events.
            events = [event for event in events if event.revision > self.revision]
            if not events:
                return
            try:
                self._apply(events)
            except CoterieError as error:
                self.fail(error)
            except BaseException as error:  # noqa: BLE001 - the next use of the copy raises it
                self.fail(InternalError(f"a local copy cannot follow the cluster: {error!r}"))
            else:
                self.revision = events[-1].revision
                self.changed.notify_all()


def all_copies() -> list[LocalCopy]:
    """Return the copies in this process that have begun to follow their keys."""
    # `valuerefs` returns a separate list, which is safe to iterate while other threads add copies.
    return [copy for reference in _copies.valuerefs() if (copy := reference()) is not None]


def at_fork(target: _T, reset: Callable[[_T], None], core: object) -> None:
    """Call `reset(target)` in each forked child and in `start_over(core)`, as long as the target lives."""
    key = id(target)
    forget = _resets.pop
    _resets[key] = weakref.ref(target, lambda _: forget(key, None)), reset, id(core)


def start_over(core: object, why: str) -> None:
    """Reset a client and its open objects, as in a forked child. The objects that cannot continue raise `why`."""
    for copy in all_copies():
        if copy.core is core:
            # Set `was_open` even if a pool job has closed this copy. The next job gets the same unpickled
            # object, and expects it to be open.
            copy.was_open = True
            copy.is_forked = True
            copy.fail(StoppedError(f"{why}; open it again"))
    for reference, reset, core_id in [*_resets.values()]:
        if core_id == id(core) and (target := reference()) is not None:
            reset(target)


def _leave_parent() -> None:
    """Stop all copies in a forked child, where nothing keeps them current. Then reset the objects that can continue."""
    for copy in all_copies():
        copy.was_open = copy.failure is None
        # The old condition may have been locked at the moment of the fork, and nothing would ever unlock it.
        copy.changed = type(copy.changed)()
        copy.is_forked = True
        copy.fail(
            StoppedError("this object belongs to the process that this one was forked from; connect again")
        )
    for reference, reset, _ in [*_resets.values()]:
        if (target := reference()) is not None:
            reset(target)


system.at_fork(after_in_child=_leave_parent)
