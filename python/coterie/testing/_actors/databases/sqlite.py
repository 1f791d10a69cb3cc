"""The connections of `sqlite3` that simulated threads open."""

from __future__ import annotations

import contextlib
import functools
import inspect
import re
import sqlite3
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Self

from coterie.testing._actors.databases import statements
from coterie.testing._actors.events import Event, site_of
from coterie.testing._actors.patches import Replacement, Switch, uses_of
from coterie.testing._actors.scheduler import NEVER, SECOND, Ended, Process, Thread, nanoseconds
from coterie.testing._actors.simulation import Simulation, current

_PARAMETERS = "database", "timeout", "detect_types", "isolation_level", "check_same_thread", "factory"
_DEFAULT_TIMEOUT = 5.0
# The errors that mean that another connection holds a lock. The last is for a database in shared memory.
_BUSY = frozenset({sqlite3.SQLITE_BUSY, sqlite3.SQLITE_BUSY_RECOVERY, sqlite3.SQLITE_LOCKED_SHAREDCACHE})
# A query without a table, as Django sends on each new connection.
_CALCULATION = re.compile(r"\s*SELECT\b(?!.*\bFROM\b).*", re.IGNORECASE | re.DOTALL)
_OPENING = frozenset({"BEGIN", "SAVEPOINT", "RELEASE"})
_CLOSING = frozenset({"COMMIT", "END", "RELEASE"})
# A lock may also be freed without a statement, as when a cursor is dropped. So a waiting thread tries again this often.
_RETRY_INTERVAL = SECOND // 10
# For each run, the number of statements and transactions that have ended.
_endings = weakref.WeakKeyDictionary[Simulation, int]()


class _Cursor(sqlite3.Cursor):
    """A cursor whose statements take part in the simulation."""

    _event: Event | None = None

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        __tracebackhide__ = True
        return self._run(sql, parameters, functools.partial(super().execute, sql, parameters))

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        __tracebackhide__ = True
        rows = [*parameters]  # a retry needs them again
        return self._run(sql, rows, functools.partial(super().executemany, sql, rows))

    def executescript(self, sql: str, /) -> Self:
        __tracebackhide__ = True
        return self._run(sql, None, functools.partial(super().executescript, sql))

    def _run(self, sql: str, parameters: Any, send: Callable[[], object]) -> Self:
        __tracebackhide__ = True
        connection: Any = self.connection
        self._event = connection.run_simulated(sql, parameters, send)
        if self._event is not None and self.description is not None:
            self._event.outcome = []
        elif self._event is not None and self.rowcount >= 0:
            self._event.outcome = self.rowcount
        return self

    def _note(self, rows: list[Any]) -> list[Any]:
        if self._event is not None and isinstance(noted := self._event.outcome, list):
            wanted = rows[: statements.ROWS_MAX + 1 - len(noted)]
            noted += (tuple(row) if isinstance(row, sqlite3.Row) else row for row in wanted)
        return rows

    def fetchone(self) -> Any:
        row = super().fetchone()
        return None if row is None else self._note([row])[0]

    def fetchmany(self, *args: Any, **named: Any) -> list[Any]:
        return self._note(super().fetchmany(*args, **named))

    def fetchall(self) -> list[Any]:
        return self._note(super().fetchall())

    def __next__(self) -> Any:
        return self._note([super().__next__()])[0]


class _Connection(sqlite3.Connection):
    """A connection that waits for locks in simulated time."""

    _seconds: float
    _opener: Process
    _cursors: weakref.WeakSet[sqlite3.Cursor]
    # The process that has begun the present transaction, and whether that has read or written anything.
    _user: Process | None = None
    _has_snapshot = False

    def cursor(self, factory: Any = sqlite3.Cursor) -> Any:
        cursor = super().cursor(_with_base(factory, _Cursor))
        self._cursors.add(cursor)
        return cursor

    def execute(self, sql: str, parameters: Any = (), /) -> Any:
        __tracebackhide__ = True
        return self.cursor().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> Any:
        __tracebackhide__ = True
        return self.cursor().executemany(sql, parameters)

    def executescript(self, sql: str, /) -> Any:
        __tracebackhide__ = True
        return self.cursor().executescript(sql)

    def commit(self) -> None:
        __tracebackhide__ = True
        self._end_transaction("COMMIT", super().commit)

    def rollback(self) -> None:
        __tracebackhide__ = True
        self._end_transaction("ROLLBACK", super().rollback)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> Any:
        __tracebackhide__ = True
        try:
            if kind is None:
                self.commit()
        finally:
            self.rollback()
        return False

    def close(self) -> None:
        self.free_locks()  # SQLite would keep them as long as a traceback refers to a cursor
        super().close()
        if current.thread is not None:
            _note_end(current.simulation)

    def __del__(self) -> None:
        # The end of a process closes its connections without a warning.
        with contextlib.suppress(sqlite3.Error):
            sqlite3.Connection.close(self)

    def _end_transaction(self, sql: str, send: Callable[[], None]) -> None:
        __tracebackhide__ = True
        if self.in_transaction:
            self.run_simulated(sql, None, send)
        else:
            send()

    def run_simulated(self, sql: str, parameters: Any, send: Callable[[], object]) -> Event | None:
        """Send a statement, and return its event."""
        __tracebackhide__ = True
        if (thread := current.thread) is None or not isinstance(sql, str):
            send()
            return None
        simulation = current.simulation
        if simulation.scheduler.is_over:
            raise Ended  # a `finally` block of a process that has crashed must not write
        # The test's own connection is part of a model, even if actors use it.
        is_effect = self._opener.host and not _CALCULATION.fullmatch(sql)
        event = statements.begin(thread, sql, parameters) if is_effect else None
        if thread.process.host and not self._opener.host:
            simulation.note_escape(site_of(inspect.currentframe()), statements.SHARED_CONNECTION)
        keyword = statements.keyword_of(sql)
        if not self.in_transaction:
            self._has_snapshot = False
        if self._user is not thread.process and self._opener.host:
            self._user = thread.process
            thread.process.resources.callback(_roll_back, weakref.ref(self), thread.process, simulation)
        try:
            # SQLite does not let a transaction that has read wait for the right to write, because that could deadlock.
            event = self._send(send, event, waits=keyword in _CLOSING or not self._has_snapshot)
        finally:
            _note_end(simulation)
        self._has_snapshot |= keyword not in _OPENING
        if keyword == "PRAGMA" and "busy_timeout" in sql.lower():
            self._take_over_timeout()
        return event

    def _send(self, send: Callable[[], object], event: Event | None, *, waits: bool) -> Event | None:
        __tracebackhide__ = True
        thread: Any = current.thread
        scheduler = current.simulation.scheduler
        end = scheduler.now + nanoseconds(self._seconds) if thread.process.host else NEVER
        late = None
        while True:
            try:
                send()
            except sqlite3.Error as error:
                is_busy = getattr(error, "sqlite_errorcode", None) in _BUSY
                if not (is_busy and waits and scheduler.now < end):
                    if is_busy and waits:
                        current.simulation.timeouts.append(error)
                    if (failed := late or event) is not None:
                        failed.outcome = error
                    statements.note_outcome(late)
                    raise
            else:
                statements.note_outcome(late)
                return late or event
            late = late or statements.note_wait(thread, event)
            _wait_for_lock(thread, end)

    def _take_over_timeout(self) -> None:
        [(milliseconds,)] = sqlite3.Cursor(self).execute("PRAGMA busy_timeout").fetchall()
        if milliseconds:
            self._seconds = milliseconds / 1000
            sqlite3.Cursor(self).execute("PRAGMA busy_timeout = 0").fetchall()

    def free_locks(self) -> None:
        """Roll back, and end the reads that are under way."""
        with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed, or belongs to another thread
            for cursor in [*self._cursors]:
                cursor.close()
            if self.in_transaction:
                sqlite3.Cursor(self).execute("ROLLBACK")


def _note_end(simulation: Simulation) -> None:
    _endings[simulation] = _endings.get(simulation, 0) + 1


def _wait_for_lock(thread: Thread, deadline: int) -> None:
    """Let the others run until a lock may have been freed."""
    __tracebackhide__ = True
    simulation = current.simulation
    scheduler = simulation.scheduler
    seen = _endings.get(simulation)
    scheduler.wait(
        thread, lambda: _endings.get(simulation) != seen, min(deadline, scheduler.now + _RETRY_INTERVAL)
    )


def _roll_back(reference: weakref.ref[_Connection], process: Process, simulation: Simulation) -> None:
    """Do what the end of a process does. The connection stays open, because a module may keep it for the next one."""
    if (connection := reference()) is not None and vars(connection).get("_user", process) is process:
        connection.free_locks()
        _note_end(simulation)


@functools.cache
def _with_base(kind: Any, base: type) -> Any:
    """Return a version of a class of the application or of `sqlite3` that derives from ours."""
    if issubclass(base, kind):
        return base
    return type(kind.__name__, (kind, base), {"__module__": kind.__module__})


def _connect(real: Callable[..., Any], *args: Any, **named: Any) -> Any:
    settings = dict(zip(_PARAMETERS, args, strict=False)) | named
    factory = settings.get("factory", sqlite3.Connection)
    if not isinstance(factory, type) or len(args) > len(_PARAMETERS):
        return real(*args, **named)
    thread: Any = current.thread
    seconds = settings.get("timeout", _DEFAULT_TIMEOUT)
    settings |= {"timeout": 0, "factory": _with_base(factory, _Connection)}
    if thread.process.host:
        settings["check_same_thread"] = False  # the thread that ends the process rolls back
    connection = real(**settings)
    vars(connection).update(_seconds=seconds, _opener=thread.process, _cursors=weakref.WeakSet())
    if not thread.process.host:
        thread.process.resources.callback(
            _roll_back, weakref.ref(connection), thread.process, current.simulation
        )
    # No run outlives a failure of the machine, and hundreds of them would wait for the disk.
    with contextlib.suppress(sqlite3.Error):
        sqlite3.Cursor(connection).execute("PRAGMA synchronous = OFF")
    return connection


def replacements() -> Iterator[Replacement]:
    """Replace `sqlite3.connect`."""
    return uses_of(
        {id(sqlite3.connect): Switch(sqlite3.connect, functools.partial(_connect, sqlite3.connect))}
    )
