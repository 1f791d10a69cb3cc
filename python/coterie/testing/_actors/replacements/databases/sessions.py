"""The sessions that simulated threads have with PostgreSQL, and their waits for each other's locks.

A statement takes no simulated time. If the server says that it waits for another session's lock, its thread waits in
simulated time. After each statement, those that it has unblocked get the real time to end, so that runs repeat.
"""

from __future__ import annotations

import contextlib
import functools
import selectors
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from coterie.testing._actors.simulator.scheduler import Process
from coterie.testing._actors.simulator.simulation import outside_simulation
from coterie.testing._runner import UnfitTestError

#: The host, the port and the name of a database.
Address = tuple[str, int, str]

# The real seconds after which the server is asked whether a statement waits for a lock.
_POLL_INTERVAL = 0.002
# For how many real seconds a session outside the simulation may hold a lock that a statement needs.
_OUTSIDE_SECONDS = 2.0
# For how many real seconds the server may take to end a session.
_END_SECONDS = 10.0
# Simulated threads get another class under this name.
_Selector = selectors.DefaultSelector


def address_of(connection: Any) -> Address:
    """Return where a connection leads."""
    return connection.info.host, connection.info.port, connection.info.dbname


def connector_like(connection: Any) -> Callable[[], Any]:
    """Return a function that opens a plain connection to the same database, as the same user."""
    import psycopg

    password = connection.info.password or None
    return functools.partial(psycopg.connect, connection.info.dsn, password=password, autocommit=True)


@dataclass(eq=False)
class Session:
    """A connection that a simulated thread has used."""

    connection: Any
    pid: int
    #: The connection through which the server is asked about this one.
    observer: Any
    #: Whether it was in no transaction when the run first used it.
    was_idle: bool
    #: The process that has used it last.
    process: Process | None = None
    #: While a statement waits for a lock, what lets its thread go on.
    wake: Callable[[], object] | None = None

    def ready(self, events: int, timeout: float | None) -> int:
        """Wait in real time until the socket is ready for some of the events, and return those."""
        with _Selector() as selector:
            selector.register(self.connection.pgconn.socket, events)
            return next((ready for _, ready in selector.select(timeout)), 0)

    def ask(self, function: str) -> Any:
        """Call a function of the server with the session's id."""
        with outside_simulation():
            return self.observer.execute(f"SELECT {function}(%s)", [self.pid]).fetchone()[0]

    def wake_if_answered(self) -> None:
        """Let the waiting thread go on, if the server has answered."""
        if (wake := self.wake) is not None and (
            self.connection.closed or self.ready(selectors.EVENT_READ, 0)
        ):
            self.wake = None
            wake()

    def end(self) -> None:
        """End the session. The server closes the socket only when it has freed the locks."""
        self.wake = None
        if self.connection.closed:
            return
        self.ask("pg_terminate_backend")
        import psycopg

        with contextlib.suppress(psycopg.OperationalError):
            while self.ready(selectors.EVENT_READ, _END_SECONDS):
                self.connection.pgconn.consume_input()

    def roll_back(self) -> None:
        """End the open transaction, and the statement that is under way."""
        if self.wake is not None or self.connection.info.transaction_status.name == "ACTIVE":
            self.end()
        elif not self.connection.closed and self.connection.info.transaction_status.name != "IDLE":
            self.connection.pgconn.exec_(b"ROLLBACK")

    def free_locks(self) -> None:
        """Do what the end of its process does. The connection stays open, because a module may keep it for others."""
        self.roll_back()
        if not self.connection.closed:
            self.connection.pgconn.exec_(b"SELECT pg_advisory_unlock_all()")


class Sessions:
    """The sessions of one run."""

    def __init__(self) -> None:
        self.by_pid: dict[int, Session] = {}

    def drive(self, session: Session, operation: Generator[int, int, Any]) -> Generator[None, None, Any]:
        """Run one of psycopg's operations, and return its result. Yield whenever it waits for a simulated thread."""
        try:
            events = next(operation)
            while True:
                while events == selectors.EVENT_READ and self._is_blocked(session):
                    yield
                events = operation.send(session.ready(events, None))
        except StopIteration as end:
            return end.value

    def settle(self) -> None:
        """Wake the threads whose statements no longer wait for a lock."""
        for session in self._waiting():
            if session.wake is not None and not self._is_blocked(session):
                session.wake_if_answered()

    def _waiting(self) -> list[Session]:
        return [session for session in self.by_pid.values() if session.wake is not None]

    def _is_blocked(self, session: Session) -> bool:
        """Wait in real time until a statement has an answer, or waits for a simulated thread. Return which."""
        deadline = _real_time() + _OUTSIDE_SECONDS
        while not (session.connection.closed or session.ready(selectors.EVENT_READ, _POLL_INTERVAL)):
            blockers = session.ask("pg_blocking_pids")
            if not blockers or self._is_deadlocked(session, blockers):  # the server ends a deadlock by itself
                deadline = _real_time() + _OUTSIDE_SECONDS
            elif any(pid in self.by_pid and not self.by_pid[pid].connection.closed for pid in blockers):
                return True
            elif _real_time() > deadline:
                raise UnfitTestError(
                    f"a statement waits for a lock of the database session {blockers[0]}, which is not simulated: "
                    "commit what the fixtures write before the test begins"
                )
        return False

    def _is_deadlocked(self, session: Session, blockers: list[int]) -> bool:
        pending = [*blockers]
        seen = set()
        while pending:
            if (pid := pending.pop()) == session.pid:
                return True
            if pid not in seen and (other := self.by_pid.get(pid)) is not None and other.wake is not None:
                seen.add(pid)
                pending += other.ask("pg_blocking_pids")
        return False


def _real_time() -> float:
    with outside_simulation():
        return time.monotonic()
