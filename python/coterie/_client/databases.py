"""What transactions over databases have in common for threads and event loops, and how each makes calls at the same time.

`scripts/unasync.py` replaces `Tasks` by `Threads`.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from queue import SimpleQueue
from typing import Any, Literal, NamedTuple

__all__ = ["Ended", "RecoveredPart", "Tasks", "Threads", "other_kind"]

# Seconds for which a cancelled task still waits for its databases.
_GRACE = 5.0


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


class Ended(NamedTuple):
    """How calls have ended that were made at the same time."""

    #: What each has raised.
    failures: list[BaseException | None]
    #: A cancellation that has come meanwhile. The caller raises it when the databases are in order.
    cancellation: BaseException | None = None


class Tasks:
    """Makes calls at the same time, in tasks."""

    async def together(self, calls: Sequence[Callable[[], Awaitable[object]]]) -> Ended:
        """Make the calls. A cancellation lets them finish, if they do so soon: a prepared part keeps its locks until it ends."""
        import asyncio  # noqa: PLC0415 - it loads slowly, and threads do not need it

        tasks, cancellation = [asyncio.ensure_future(call()) for call in calls], None
        try:
            await asyncio.wait(tasks)
        except asyncio.CancelledError as error:
            cancellation = error
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait(tasks, timeout=_GRACE)
        # `cancel` returns whether a task has not ended yet.
        failures = [
            (cancellation or asyncio.CancelledError())
            if task.cancel() or task.cancelled()
            else task.exception()
            for task in tasks
        ]
        return Ended(failures, cancellation)


class Threads:
    """Makes calls at the same time, in threads that wait for more. A `ThreadPoolExecutor` takes longer than a near database."""

    def __init__(self) -> None:
        self._idle, self._all = deque[SimpleQueue[Any]](), list[SimpleQueue[Any]]()
        weakref.finalize(self, _dismiss, self._all).atexit = False

    def together(self, calls: Sequence[Callable[[], object]]) -> Ended:
        """Make the calls, the first one in this thread."""
        results = [self._start(call) for call in calls[1:]]
        return Ended([_raised(calls[0]), *(result() for result in results)])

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
