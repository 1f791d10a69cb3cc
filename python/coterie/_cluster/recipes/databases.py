"""What transactions over databases have in common for threads and event loops, and how each makes calls at the same time.

`scripts/unasync.py` replaces `Tasks` by `Threads`.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from queue import SimpleQueue
from typing import Any, Literal, NamedTuple

from coterie._base.exports import public

# The states of a connection in libpq. In the last one, a statement of its transaction has failed.
IDLE, _IN_TRANSACTION, FAILED = 0, 2, 3
# Seconds for which a cancelled task goes on as usual. With what follows, it waits at most five: one more call of
# the databases, a write of the cluster, the release of a lock, and twice the end of calls that were cancelled.
_GRACE = 3.0
#: Seconds for each step that puts things in order when the time is up.
LAST_STEP = 0.5
# Seconds for a call to end after each of its two cancellations.
_UNWINDING = 0.1


@public("coterie")
class RecoveredPart(NamedTuple):
    """What `recover` found in a database: one part of a transaction that was prepared and not ended.

    Attributes
    ----------
    transaction : str
        The name of the transaction.
    database : int
        The position of the database's connection among the arguments.
    outcome : str
        ``committed`` and ``rolled back``: `recover` has ended the part as it was decided. ``in progress``: the
        process that runs the transaction lives. ``ended by hand``: somebody else has ended the part meanwhile, and
        perhaps not as it was decided, so look at the data. ``of another cluster``: this cluster does not know the
        decision.

    Examples
    --------
    >>> from coterie import RecoveredPart
    >>> RecoveredPart("4b1d.77aa.0", 0, "committed").outcome
    'committed'
    """

    transaction: str
    database: int
    outcome: Literal["committed", "rolled back", "in progress", "ended by hand", "of another cluster"]


def other_kind(connection: Any) -> str:
    """Say that a connection waits in another way than the function that has got it."""
    return f"{connection!r} does not fit: connections whose methods are awaited need coterie.aio.transaction and coterie.aio.recover, all others coterie.transaction and coterie.recover"


def watch_part(connection: Any) -> Callable[[], bool]:
    """Return a function that tells whether a statement has ended the part that a connection has just begun.

    It costs no round trip, so it knows only what the driver knows, and only drivers of PostgreSQL tell.
    """
    if status_of(connection) != _IN_TRANSACTION:
        return lambda: False
    # After such a statement psycopg silently begins another transaction. Then it fills its cache of BEGIN again.
    attributes = getattr(connection, "__dict__", {})
    if type(attributes.get("_begin_statement")) is not bytes:
        return lambda: status_of(connection) == IDLE
    attributes["_begin_statement"] = b""
    return lambda: status_of(connection) == IDLE or bool(attributes["_begin_statement"])


def status_of(connection: Any) -> int | None:
    """Return the state of a connection's transaction, as libpq numbers it; None for other drivers."""
    # psycopg's `info` gives the same, but makes two objects for it.
    source = getattr(connection, "pgconn", None) or getattr(connection, "info", None)
    return getattr(source, "transaction_status", None)


class Grace:
    """The first cancellation or Ctrl-C of a transaction, and the time that is left to put the databases in order."""

    interruption: BaseException | None = None
    end = math.inf

    def notice(self, *failures: BaseException | None) -> None:
        """Keep the first failure that is no error, but an interruption."""
        for failure in failures:
            if failure is not None and self.interruption is None and not isinstance(failure, Exception):
                self.interruption, self.end = failure, time.monotonic() + _GRACE

    def left(self) -> float | None:
        """Return the seconds that the next step may take; None if there was no interruption."""
        return None if self.interruption is None else max(self.end - time.monotonic(), LAST_STEP)


class Tasks:
    """Makes calls at the same time, in tasks."""

    async def together(
        self, calls: Sequence[Callable[[], Awaitable[object]]], grace: Grace
    ) -> list[BaseException | None]:
        """Make the calls, and return what each has raised.

        A cancellation lets them finish, if they do so soon: a prepared part keeps its locks until it ends.
        """
        import asyncio  # noqa: PLC0415 - it loads slowly, and threads do not need it

        tasks = [asyncio.ensure_future(call()) for call in calls]
        try:
            await asyncio.wait(tasks, timeout=grace.left())
        except asyncio.CancelledError as error:
            grace.notice(error)
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait(tasks, timeout=grace.left())
        # At the first cancellation psycopg asks its server to stop, and waits for that. A call must not outlive its
        # connection: the event loop would go on watching the number of a closed socket.
        for _ in range(2):
            if late := [task for task in tasks if task.cancel()]:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait(late, timeout=_UNWINDING)
        # A call that has not ended even now counts as interrupted: its database may have done it or not.
        failures = [
            task.exception() if task.done() and not task.cancelled() else asyncio.CancelledError()
            for task in tasks
        ]
        grace.notice(*failures)
        return failures


class Threads:
    """Makes calls at the same time, in threads that wait for more. A `ThreadPoolExecutor` takes longer than a near database."""

    def __init__(self) -> None:
        self._idle, self._all = deque[SimpleQueue[Any]](), list[SimpleQueue[Any]]()
        # The helpers do not refer to this object, so it can be collected, and then they end.
        weakref.finalize(self, _dismiss, self._all).atexit = False

    def together(
        self, calls: Sequence[Callable[[], object]], grace: Grace | None = None
    ) -> list[BaseException | None]:
        """Make the calls, the first one in this thread, and return what each has raised."""
        # The helpers begin first, so that they work while this thread makes its own call.
        results = [self._start(call) for call in calls[1:]]
        failures = [_raised(calls[0]), *(result() for result in results)]
        if grace is not None:
            grace.notice(*failures)
        return failures

    def _start(self, call: Callable[[], object]) -> Callable[[], BaseException | None]:
        """Begin a call, and return the function that waits for its end."""
        try:
            inbox = self._idle.pop()
        except IndexError:
            self._all.append(inbox := SimpleQueue())
            helper = threading.Thread(
                target=_help, args=(inbox, self._idle), name="coterie-databases", daemon=True
            )
            try:
                helper.start()
            except RuntimeError:  # the program ends, or has too many threads
                return lambda: _raised(call)
        reply = SimpleQueue[BaseException | None]()
        inbox.put((call, reply))
        return reply.get


def _help(inbox: SimpleQueue[Any], idle: deque[SimpleQueue[Any]]) -> None:
    for call, reply in iter(inbox.get, None):
        failure = _raised(call)
        # Before the reply, so that the caller's next call finds this thread and starts no other.
        idle.append(inbox)
        reply.put(failure)
        del call, failure  # they refer to a connection


def _dismiss(inboxes: list[SimpleQueue[Any]]) -> None:
    for inbox in inboxes:
        inbox.put(None)


def _raised(call: Callable[[], object]) -> BaseException | None:
    try:
        call()
    except BaseException as error:  # noqa: BLE001 - the caller raises it
        return error
    return None
