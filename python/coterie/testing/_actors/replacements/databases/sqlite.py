"""The connections of `sqlite3` that simulated threads open."""

from __future__ import annotations

import contextlib
import functools
import re
import sqlite3
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Self

from coterie.testing._actors.replacements import real_clocks
from coterie.testing._actors.replacements.databases import statements
from coterie.testing._actors.replacements.databases.sqlite_locks import Locks, note_end, wait_for_lock
from coterie.testing._actors.replacements.patches import RealOrSimulated, Replacement, uses_of
from coterie.testing._actors.simulator.events import ThreadEvent, current_site
from coterie.testing._actors.simulator.scheduler import NEVER, Ended, Process
from coterie.testing._actors.simulator.simulation import Simulation, current

_PARAMETERS = "database", "timeout", "detect_types", "isolation_level", "check_same_thread", "factory"
_DEFAULT_TIMEOUT = 5.0
# A query without a table, as Django sends on each new connection.
_CALCULATION = re.compile(r"\s*SELECT\b(?!.*\bFROM\b).*", re.IGNORECASE | re.DOTALL)


class _Cursor(sqlite3.Cursor):
    """A cursor whose statements take part in the simulation."""

    _event: ThreadEvent | None = None
    # Whether its statement has rows left to return, and commits after the last.
    _is_writing = False
    # The rows that `executemany` has changed before its last statement.
    _earlier_rows = 0

    @property
    def rowcount(self) -> int:
        return super().rowcount + self._earlier_rows

    def execute(self, sql: str, parameters: Any = (), /) -> Self:
        __tracebackhide__ = True
        send = functools.partial(super().execute, sql, parameters)
        return self._run(sql, parameters, send, lambda locks: locks.run(sql, parameters, send))

    def executemany(self, sql: str, parameters: Any, /) -> Self:
        __tracebackhide__ = True
        rows = [*parameters]  # a retry needs them again
        send = functools.partial(super().executemany, sql)

        def run(locks: Locks) -> None:
            __tracebackhide__ = True
            # In a transaction, only the first row can find a lock. Outside of one, each row commits.
            if (
                not rows
                or self.connection.in_transaction
                or locks.begins_transaction(statements.keyword_of(sql))
            ):
                locks.run(sql, rows[0] if rows else (), lambda: send(rows))
                return
            changed = 0
            for row in rows:
                locks.run(sql, row, functools.partial(send, [row]))
                changed += max(self.rowcount, 0)
            self._earlier_rows = changed - max(self.rowcount, 0)

        return self._run(sql, rows, lambda: send(rows), None if _is_alone() else run)

    def executescript(self, sql: str, /) -> Self:
        __tracebackhide__ = True
        send = super().executescript

        def run(locks: Locks) -> None:
            __tracebackhide__ = True
            if not locks.is_implicit:
                locks.retry(lambda: send(""))  # Python may commit before a script
            locks.run_script(sql)

        is_whole = (
            not isinstance(sql, str) or "\0" in sql or (_is_alone() and "busy_timeout" not in sql.lower())
        )
        return self._run(sql, None, lambda: send(sql), None if is_whole else run)

    def close(self) -> None:
        __tracebackhide__ = True
        super().close()
        self._commit_write()

    def __del__(self) -> None:
        if self._is_writing:
            with contextlib.suppress(sqlite3.Error):  # Python ignores them, too
                _Cursor.close(self)

    def _run(
        self, sql: str, parameters: Any, send: Callable[[], object], run: Callable[[Locks], object] | None
    ) -> Self:
        __tracebackhide__ = True
        connection: Any = self.connection
        if self._is_writing:
            super().execute("")  # ends the previous statement
            self._commit_write()
        self._earlier_rows = 0
        self._event = connection.run_simulated(sql, parameters, send, run)
        self._is_writing = connection.simulated_locks.is_implicit
        if self._event is not None and self.description is not None:
            self._event.outcome = []
        elif self._event is not None and self.rowcount >= 0:
            self._event.outcome = self.rowcount
        return self

    def _commit_write(self) -> None:
        __tracebackhide__ = True
        if not self._is_writing:
            return
        connection: Any = self.connection
        locks = connection.simulated_locks
        with _recording(locks, self._event):
            locks.commit_implicit()
        self._is_writing = locks.is_implicit

    def _note(self, rows: list[Any]) -> list[Any]:
        __tracebackhide__ = True
        if self._event is not None and isinstance(noted := self._event.outcome, list):
            wanted = rows[: statements.ROWS_MAX + 1 - len(noted)]
            noted += (tuple(row) if isinstance(row, sqlite3.Row) else row for row in wanted)
        if self._is_writing:
            self._commit_write()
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


def _committing_attribute(name: str) -> Any:
    """Return an attribute of a connection whose assignment may commit."""
    real = vars(sqlite3.Connection)[name]

    def assign(connection: _Connection, value: object) -> None:
        __tracebackhide__ = True
        connection.simulated_locks.retry(lambda: real.__set__(connection, value))

    return property(real.__get__, assign)


class _Connection(sqlite3.Connection):
    """A connection that waits for locks in simulated time."""

    # The process that has begun the present transaction.
    _user: Process | None = None

    isolation_level = _committing_attribute("isolation_level")
    if hasattr(sqlite3.Connection, "autocommit"):
        autocommit = _committing_attribute("autocommit")

    @property
    def in_transaction(self) -> bool:
        return super().in_transaction and not self.simulated_locks.is_implicit

    @functools.cached_property
    def simulated_locks(self) -> Locks:
        return Locks(self, _DEFAULT_TIMEOUT)

    @functools.cached_property
    def _opener(self) -> Process:
        """`_connect` sets it, but the constructor of the application's class may run statements before that."""
        thread: Any = current.thread
        process: Process = thread.process
        return process

    @functools.cached_property
    def _cursors(self) -> weakref.WeakSet[sqlite3.Cursor]:
        return weakref.WeakSet()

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

    def blobopen(self, *args: Any, **named: Any) -> Any:
        __tracebackhide__ = True
        return self.simulated_locks.retry(functools.partial(super().blobopen, *args, **named), "")

    def backup(self, target: sqlite3.Connection, *, progress: Any = None, **named: Any) -> None:
        __tracebackhide__ = True
        if (thread := current.thread) is None:
            super().backup(target, progress=progress, **named)
            return

        def after_step(status: int, *pages: int) -> None:
            if progress is not None:
                progress(status, *pages)
            if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                wait_for_lock(thread, NEVER)

        named["sleep"] = 0
        super().backup(target, progress=after_step, **named)

    def set_trace_callback(self, trace_callback: Any) -> None:
        locks = self.simulated_locks

        def trace(sql: str) -> None:
            if locks.is_new_trace(sql):
                trace_callback(sql)

        super().set_trace_callback(None if trace_callback is None else trace)

    def set_authorizer(self, authorizer_callback: Any) -> None:
        locks = self.simulated_locks

        def authorize(*action: object) -> Any:
            return sqlite3.SQLITE_OK if locks.is_internal else authorizer_callback(*action)

        super().set_authorizer(None if authorizer_callback is None else authorize)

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
        __tracebackhide__ = True
        if self.simulated_locks.is_implicit:
            for cursor in [*self._cursors]:
                cursor.close()
        self.free_locks()  # SQLite would keep them as long as a traceback refers to a cursor
        super().close()
        if current.thread is not None:
            note_end(current.simulation)

    def __del__(self) -> None:
        # The end of a process closes its connections without a warning.
        with contextlib.suppress(sqlite3.Error):
            sqlite3.Connection.close(self)

    def _end_transaction(self, sql: str, send: Callable[[], None]) -> None:
        __tracebackhide__ = True
        if self.in_transaction:
            self.run_simulated(sql, None, send, lambda locks: locks.run(sql, (), send))
        elif not self.simulated_locks.is_implicit:
            send()

    def run_simulated(
        self, sql: str, parameters: Any, send: Callable[[], object], run: Callable[[Locks], object] | None
    ) -> ThreadEvent | None:
        """Send a statement, and return its event. In a simulation, `run` takes the place of `send`, and can wait."""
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
        if thread.process.host and self._opener.host and not is_effect:
            real_clocks.note_statement(sql, parameters)
        if thread.process.host and not self._opener.host:
            simulation.note_escape(current_site(), statements.SHARED_CONNECTION, "shared-connection")
        if self._user is not thread.process and self._opener.host:
            self._user = thread.process
            thread.process.resources.callback(_roll_back, weakref.ref(self), thread.process, simulation)
        locks = self.simulated_locks
        try:
            with _recording(locks, event):
                if run is None:
                    send()
                else:
                    run(locks)
                return locks.late_event or event
        finally:
            note_end(simulation)

    def free_locks(self) -> None:
        """Roll back, and end the reads that are under way."""
        locks = self.simulated_locks
        with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed, or belongs to another thread
            for cursor in [*self._cursors]:
                sqlite3.Cursor.close(cursor)
            locks.roll_back_implicit()
            if self.in_transaction:
                locks.query("ROLLBACK")
                if getattr(self, "autocommit", None) is False:  # in this mode, a transaction is always open
                    locks.query("BEGIN")


@contextlib.contextmanager
def _recording(locks: Locks, event: ThreadEvent | None) -> Iterator[None]:
    """Record the waits and the error of a statement."""
    __tracebackhide__ = True
    outer = locks.event, locks.late_event  # a function of the application may run a statement within another
    locks.event = event
    locks.late_event = None
    try:
        yield
    except sqlite3.Error as error:
        if (failed := locks.late_event or event) is not None:
            failed.outcome = error
        statements.note_outcome(locks.late_event)
        raise
    else:
        statements.note_outcome(locks.late_event)
    finally:
        locks.event, locks.late_event = outer


def _is_alone() -> bool:
    """Return whether no simulated thread has started that could free a lock, as while the test sets up its tables."""
    thread = current.thread
    return thread is not None and not thread.process.host and not current.simulation.scheduler.started


def _roll_back(reference: weakref.ref[_Connection], process: Process, simulation: Simulation) -> None:
    """Do what the end of a process does. The connection stays open, because a module may keep it for the next one."""
    if (connection := reference()) is not None and vars(connection).get("_user", process) is process:
        connection.free_locks()
        note_end(simulation)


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
    vars(connection).update(_opener=thread.process)
    connection.simulated_locks.seconds = seconds
    if not thread.process.host:
        thread.process.resources.callback(
            _roll_back, weakref.ref(connection), thread.process, current.simulation
        )
    # No run outlives a failure of the machine, and hundreds of them would wait for the disk.
    with contextlib.suppress(sqlite3.Error):
        connection.simulated_locks.query("PRAGMA synchronous = OFF")
    return connection


def replacements() -> Iterator[Replacement]:
    """Replace `sqlite3.connect`."""
    return uses_of(
        {id(sqlite3.connect): RealOrSimulated(sqlite3.connect, functools.partial(_connect, sqlite3.connect))}
    )
