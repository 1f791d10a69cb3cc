"""All-or-nothing changes in several databases: two-phase commit, with the decision in the cluster.

```text
begin each part ── the program's statements ── store the intent ── prepare each part ── store the decision ── commit
                          roll back <── if the process dies before the decision          from here on: commit
```

After a short transaction, the client's next one stores its intent while the statements run: see `intents_async`.

A prepared part (one database's share of a transaction) survives the death of this process and of its database, and
holds its locks until somebody ends it. `recover` asks the cluster for the decision, and rolls the part back if there is
an intent but no decision. A store without the intent is an older copy, which would lack the decision as well.

Before that, `recover` checks that the dead process's lock is free. A decision is only stored together with a
check of that lock, so a process that was merely paused can no longer decide.

This module has the code that both clients share. For concurrent calls, the asyncio client uses `Tasks`, and the
generated client for threads uses `Threads`.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Literal, NamedTuple

from coterie._base import simulated
from coterie._base.exports import public
from coterie.exceptions import UnknownOutcomeError

#: The prefix of the keys that store decisions.
DECISION_PREFIX = "coterie/transaction/"
#: The suffix of the key that shows that a transaction has begun to prepare. The rest is the key of its decision.
INTENT_SUFFIX = "/intent"
#: The key of the cluster's random name, which is part of each transaction's name. A restore leaves it out.
CLUSTER_NAME_KEY = f"{DECISION_PREFIX}cluster"

# How long a canceled task keeps working, in seconds. Cleanup then takes up to two more seconds. It calls the
# databases once more, writes to the cluster, releases a lock, and waits twice for canceled calls to end.
_GRACE = 3.0
#: The timeout of each cleanup step after the grace period, in seconds.
LAST_STEP = 0.5
# Seconds to wait for a call to end after canceling it. A call is canceled up to twice.
_UNWINDING = 0.1

PartOutcome = Literal["committed", "rolled back", "in progress", "ended by hand", "of another cluster"]
# A helper thread's queue of calls. Each call comes with a queue for its exception. `None` stops the thread.
_Inbox = SimpleQueue[tuple[Callable[[], object], SimpleQueue[BaseException | None]] | None]


@public("coterie")
class RecoveredPart(NamedTuple):
    """One database's part of a transaction that `recover` found prepared but unfinished.

    Attributes
    ----------
    transaction : str
        The transaction's name.
    database : int
        The position of the database's connection among the arguments.
    outcome : str
        One of these values:

        - ``committed`` or ``rolled back``: `recover` finished the part according to the decision.
        - ``in progress``: the transaction's process is still running, or the cluster or MariaDB has not
          noticed its death yet. The part was left alone.
        - ``of another cluster``: the decision is in another cluster, or may have been lost when this one was put back
          from a backup or a copy. The part was left alone.
        - ``ended by hand``: someone else finished the part just as `recover` was about to, perhaps against the
          decision. Check the data.

    Examples
    --------
    >>> from coterie import RecoveredPart
    >>> RecoveredPart("4b1d.77aa.0", 0, "committed").outcome
    'committed'
    """

    transaction: str
    database: int
    outcome: PartOutcome


class Grace:
    """The first cancellation or Ctrl-C of a transaction, and the time that is left to commit or roll back."""

    interruption: BaseException | None = None
    end = math.inf

    def notice(self, *failures: BaseException | None) -> None:
        """Keep the first failure that is an interruption rather than an error."""
        for failure in failures:
            if failure is not None and self.interruption is None and not isinstance(failure, Exception):
                self.interruption = failure
                self.end = time.monotonic() + _GRACE

    def left(self) -> float | None:
        """Return the seconds that the next step may take; None if there was no interruption."""
        return None if self.interruption is None else max(self.end - time.monotonic(), LAST_STEP)

    def unknown_outcome(self, message: str, cause: BaseException | None) -> BaseException:
        """Return the exception for parts that are left to `recover`: the interruption with a note, if there was one."""
        if self.interruption is not None:
            self.interruption.add_note(message)
            return self.interruption
        error = UnknownOutcomeError(message)
        error.__cause__ = cause
        return error


class Tasks:
    """Makes calls at the same time, in tasks."""

    def start(self, call: Callable[[], Awaitable[None]]) -> bool:
        """Begin a call for which nobody waits, and return whether that was possible."""
        from coterie._cluster.client.asyncio_primitives import try_spawn  # it imports asyncio

        return try_spawn(call)

    async def together(
        self, calls: Sequence[Callable[[], Awaitable[object]]], grace: Grace
    ) -> list[BaseException | None]:
        """Make the calls, and return each call's exception or None.

        After a cancellation, the calls get a short time to finish, because a prepared part keeps its locks until it
        ends.
        """
        import asyncio  # it loads slowly, and threads do not need it

        tasks = [asyncio.ensure_future(call()) for call in calls]
        try:
            await asyncio.wait(tasks, timeout=grace.left())
        except asyncio.CancelledError as error:
            grace.notice(error)
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait(tasks, timeout=grace.left())
        # Cancel twice, because on the first cancellation psycopg asks its server to stop and waits for that. A call
        # must not outlive its connection, or the event loop would keep watching the file descriptor of a closed socket.
        for _ in range(2):
            if late := [task for task in tasks if task.cancel()]:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.wait(late, timeout=_UNWINDING)
        # A call that still has not ended counts as interrupted. Its database may or may not have executed it.
        failures = [
            task.exception() if task.done() and not task.cancelled() else asyncio.CancelledError()
            for task in tasks
        ]
        grace.notice(*failures)
        return failures


class Threads:
    """Makes concurrent calls in reusable threads. A `ThreadPoolExecutor` adds more latency than a nearby database."""

    def __init__(self) -> None:
        self._idle = deque[_Inbox]()
        self._all = list[_Inbox]()
        # The helper threads hold no reference to this object, so it can be garbage collected. That stops the threads.
        weakref.finalize(self, _dismiss, self._all).atexit = False

    def together(
        self, calls: Sequence[Callable[[], object]], grace: Grace | None = None
    ) -> list[BaseException | None]:
        """Make the calls, the first one in this thread, and return each call's exception or None."""
        # The helpers begin first, so that they work while this thread makes its own call.
        results = [self._submit(call) or partial(_raised, call) for call in calls[1:]]
        failures = [_raised(calls[0]), *(result() for result in results)]
        if grace is not None:
            grace.notice(*failures)
        return failures

    def start(self, call: Callable[[], None]) -> bool:
        """Begin a call for which nobody waits, and return whether that was possible."""
        return self._submit(call) is not None

    def _submit(self, call: Callable[[], object]) -> Callable[[], BaseException | None] | None:
        """Begin a call, and return the function that waits for its end; None if no thread can start."""
        if simulated.current.process is not None:  # a helper would wait outside the simulation
            return None
        try:
            inbox = self._idle.pop()
        except IndexError:
            self._all.append(inbox := _Inbox())
            helper = threading.Thread(
                target=_help, args=(inbox, self._idle), name="coterie-databases", daemon=True
            )
            try:
                helper.start()
            except RuntimeError:  # the program is exiting, or has too many threads
                return None
        reply = SimpleQueue[BaseException | None]()
        inbox.put((call, reply))
        return reply.get


def _help(inbox: _Inbox, idle: deque[_Inbox]) -> None:
    for call, reply in iter(inbox.get, None):
        failure = _raised(call)
        # Mark this thread as idle before replying, so that the next call reuses it instead of starting another.
        idle.append(inbox)
        reply.put(failure)
        del call, failure  # Drop these references, because they would keep a connection alive.


def _dismiss(inboxes: list[_Inbox]) -> None:
    for inbox in inboxes:
        inbox.put(None)


def _raised(call: Callable[[], object]) -> BaseException | None:
    try:
        call()
    except BaseException as error:  # noqa: BLE001 - the caller raises it
        return error
    return None
