"""Waits for the locks of SQLite in simulated time.

Python cannot replace SQLite's busy handler. So a connection has a timeout of 0, and a call that finds a lock is tried
again. That is safe before a statement has begun its work, and for a COMMIT. But a write outside a transaction commits
by itself, and is undone if it finds a reader then. Such a write therefore gets an *implicit transaction*, which the
application does not see. Its COMMIT waits, and keeps new readers out meanwhile, as SQLite's own would.
"""

from __future__ import annotations

import contextlib
import os
import re
import sqlite3
import weakref
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from coterie.testing._actors.replacements.databases import statements
from coterie.testing._actors.simulator.events import ThreadEvent
from coterie.testing._actors.simulator.scheduler import NEVER, SECOND, Thread, nanoseconds
from coterie.testing._actors.simulator.simulation import Simulation, current

_T = TypeVar("_T")

_BUSY = frozenset({sqlite3.SQLITE_BUSY, sqlite3.SQLITE_BUSY_RECOVERY})
# Python begins a transaction before these, unless it is in a mode that commits each statement.
_ROW_WRITES = frozenset({"INSERT", "UPDATE", "DELETE", "REPLACE"})
_ROW_WRITE = re.compile(rf"\s*({'|'.join(sorted(_ROW_WRITES))})\b", re.IGNORECASE)
_WRITES = _ROW_WRITES | {"WITH", "CREATE", "DROP", "ALTER"}
_OPENING = frozenset({"BEGIN", "SAVEPOINT", "RELEASE"})
_CLOSING = frozenset({"COMMIT", "END", "RELEASE"})
# The value of `sqlite3.LEGACY_TRANSACTION_CONTROL`, which Python 3.11 lacks.
_LEGACY = -1
_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|\[[^]]*]|--[^\n]*|/\*.*?\*/|;""", re.DOTALL)
# A lock may also be freed without a statement, as when a cursor is dropped. So a waiting thread tries again this often.
_RETRY_INTERVAL = SECOND // 10
# For each run, the number of statements and transactions that have ended.
_endings = weakref.WeakKeyDictionary[Simulation, int]()


class Locks:
    """The waits and the implicit transaction of one connection."""

    def __init__(self, connection: sqlite3.Connection, seconds: float) -> None:
        self._connection: Any = weakref.proxy(connection)
        self._reference = weakref.ref(connection)
        #: The application's timeout.
        self.seconds = seconds
        #: Whether the open transaction is an implicit one.
        self.is_implicit = False
        #: Whether the running statement is ours, so that the application's callbacks must not see it.
        self.is_internal = False
        #: The event of the running statement, and the one for its outcome if it has had to wait.
        self.event: ThreadEvent | None = None
        self.late_event: ThreadEvent | None = None
        # The thread that waits to commit the implicit transaction.
        self._committer: Thread | None = None
        # Whether the open transaction has run a statement.
        self._has_worked = False
        # The last statement that was traced, and the one that a further try will trace again.
        self._traced: str | None = None
        self._repeated: str | None = None

    def run(self, sql: str, parameters: Any, send: Callable[[], object], *, in_script: bool = False) -> None:
        """Run one statement once, and wait for the locks that it needs."""
        __tracebackhide__ = True
        if self._committer is not None and (thread := current.thread) is not None:
            current.simulation.scheduler.wait(thread, lambda: self._committer is None, NEVER)
        keyword = statements.keyword_of(sql)
        commits_itself = keyword in _WRITES and (in_script or not self.begins_transaction(keyword))
        if self.is_implicit and (keyword == "BEGIN" or (keyword in _ROW_WRITES and not commits_itself)):
            self.is_implicit = False  # the unfinished write becomes part of the new transaction
            if keyword == "BEGIN":
                return
        if not self._in_transaction():
            self._has_worked = False
        if keyword == "PRAGMA" and "busy_timeout" in sql.lower():
            self._run_with_timeout(send)
        elif commits_itself:
            self.retry(lambda: self._write(send), sql, parameters)
        else:
            self.retry(send, sql, parameters)
        self._has_worked = keyword not in _CLOSING - _OPENING and (
            self._has_worked or keyword not in _OPENING
        )
        self.commit_implicit()

    def run_script(self, script: str) -> None:
        """Run the statements of a script one by one."""
        __tracebackhide__ = True
        with contextlib.closing(self._cursor()) as cursor:

            def send() -> None:
                cursor.execute(sql).fetchall()

            follows_write = False
            for sql in _split(script):
                is_write = _ROW_WRITE.match(sql) is not None
                if is_write and follows_write:  # a shortcut for the many inserts of one transaction
                    self.retry(send, sql)
                    continue
                self.run(sql, (), send, in_script=True)
                follows_write = is_write and self._connection.in_transaction

    def begins_transaction(self, keyword: str) -> bool:
        """Return whether Python begins a transaction before a statement."""
        connection = self._connection
        is_legacy = getattr(connection, "autocommit", _LEGACY) == _LEGACY
        return is_legacy and connection.isolation_level is not None and keyword in _ROW_WRITES

    def retry(self, send: Callable[[], _T], sql: str = "COMMIT", parameters: Any = ()) -> _T:
        """Make a call that has no effect if it finds a lock, until it gets the lock or the timeout has passed."""
        __tracebackhide__ = True
        if (thread := current.thread) is None:
            return send()
        simulation = current.simulation
        start = simulation.scheduler.now
        self._traced = self._repeated = None
        while True:
            try:
                return send()
            except sqlite3.OperationalError as error:
                if simulation.scheduler.is_over or not self._may_wait(error, sql, parameters):
                    raise
                end = start + nanoseconds(self.seconds) if thread.process.host else NEVER
                if simulation.scheduler.now >= end:
                    simulation.timeouts.append(error)
                    raise
            event = self.event
            late_event = self.late_event or statements.note_wait(thread, event)
            traced = self._traced
            try:
                wait_for_lock(thread, end)
            finally:  # another thread may have used the connection
                self.event = event
                self.late_event = late_event
            self._traced = self._repeated = traced

    def commit_implicit(self) -> None:
        """Commit the implicit transaction, unless a write still has rows to return."""
        __tracebackhide__ = True
        if not self.is_implicit or self._committer is not None:
            return
        self._committer = current.thread
        try:
            self.retry(self._try_commit)
        except BaseException as error:
            if _is_in_progress(error):
                return
            if self._committer is current.thread:
                self.roll_back_implicit()
            raise
        finally:
            if self._committer is current.thread:
                self._committer = None

    def roll_back_implicit(self) -> None:
        """Undo the implicit transaction, if there is one."""
        was_implicit = self.is_implicit
        self.is_implicit = False
        self._committer = None
        if was_implicit and self._in_transaction():
            self.query("ROLLBACK")

    def is_new_trace(self, sql: str) -> bool:
        """Return whether the application's trace callback gets a statement."""
        if self.is_internal:
            return False
        is_repeated = sql == self._repeated
        self._traced = sql
        self._repeated = None
        return not is_repeated

    def query(self, sql: str, parameters: Any = ()) -> list[Any]:
        """Run a statement of our own."""
        self.is_internal = True
        try:
            # The comment keeps it apart from the application's statements in Python's cache.
            return self._cursor().execute(f"/* coterie */ {sql}", parameters).fetchall()
        finally:
            self.is_internal = False

    def _cursor(self) -> sqlite3.Cursor:
        connection: Any = self._reference()
        return sqlite3.Cursor(connection)

    def _in_transaction(self) -> bool:
        return bool(vars(sqlite3.Connection)["in_transaction"].__get__(self._reference()))

    def _write(self, send: Callable[[], object]) -> None:
        __tracebackhide__ = True
        if self._in_transaction():
            send()
            return
        changes = self._connection.total_changes
        self.query("BEGIN")
        self.is_implicit = True
        try:
            send()
        except BaseException as error:
            # After the conflict resolution FAIL, the rows that the statement has written so far stay.
            is_conflict = getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_CONSTRAINT
            if is_conflict and self._connection.total_changes != changes:
                self.commit_implicit()
            else:
                self.roll_back_implicit()
            raise

    def _try_commit(self) -> None:
        try:
            if self._in_transaction():
                self.query("COMMIT")
        except sqlite3.OperationalError as error:
            if (thread := current.thread) is not None and not _is_in_progress(error):
                thread.process.resources.callback(self._abandon_commit, thread)
            raise
        self.is_implicit = False

    def _abandon_commit(self, thread: Thread) -> None:
        """Undo the write of a process that ends while it waits, also on a connection that others share."""
        if self._committer is thread and self._reference() is not None:
            with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed, or belongs to another thread
                self.roll_back_implicit()

    def _run_with_timeout(self, send: Callable[[], object]) -> None:
        """Let a statement read or set the application's timeout."""
        self.query(f"PRAGMA busy_timeout = {round(self.seconds * 1000)}")
        try:
            send()
            [(milliseconds,)] = self.query("PRAGMA busy_timeout")
            self.seconds = milliseconds / 1000
        finally:
            self.query("PRAGMA busy_timeout = 0")

    def _may_wait(self, error: sqlite3.Error, sql: str, parameters: Any) -> bool:
        code = getattr(error, "sqlite_errorcode", None)
        is_commit = statements.keyword_of(sql) in _CLOSING
        if code == sqlite3.SQLITE_LOCKED_SHAREDCACHE:  # a database in shared memory stands in for a file
            return is_commit or not self._has_worked
        if code not in _BUSY or _is_in_progress(error):
            return False
        # SQLite does not let a connection that is reading wait for the right to write, because that could deadlock.
        return is_commit or not any(map(self._is_reading, self._databases_written(sql, parameters)))

    def _databases_written(self, sql: str, parameters: Any) -> list[str]:
        try:
            names = {number: os.fsdecode(name) for number, name, _ in self.query("PRAGMA database_list")}
            names.pop(1, None)  # no other connection can lock the temporary tables
            if len(names) == 1:
                return ["main"]
            program = self.query(f"EXPLAIN {sql}", parameters)
        except sqlite3.Error:  # the lock keeps it from reading the schema
            return []
        return [
            names[database]
            for _, operation, database, writes, *_ in program
            if os.fsdecode(operation) == "Transaction" and writes and database in names
        ]

    def _is_reading(self, database: str) -> bool:
        """Ask SQLite, which refuses a checkpoint to a connection that is reading, in each journal mode."""
        quoted = database.replace('"', '""')
        try:
            self.query(f'PRAGMA "{quoted}".wal_checkpoint(PASSIVE)')
        except sqlite3.OperationalError as error:
            return error.sqlite_errorcode == sqlite3.SQLITE_LOCKED
        return False


def note_end(simulation: Simulation) -> None:
    """Let the threads that wait for a lock try again."""
    _endings[simulation] = _endings.get(simulation, 0) + 1


def wait_for_lock(thread: Thread, deadline: int) -> None:
    """Let the others run until a lock may have been freed."""
    __tracebackhide__ = True
    simulation = current.simulation
    scheduler = simulation.scheduler
    seen = _endings.get(simulation)
    scheduler.wait(
        thread, lambda: _endings.get(simulation) != seen, min(deadline, scheduler.now + _RETRY_INTERVAL)
    )


def _is_in_progress(error: BaseException) -> bool:
    """Return whether the connection's own unfinished write is the obstacle. SQLite has no code of its own for that."""
    return isinstance(error, sqlite3.OperationalError) and "statements in progress" in str(error)


def _split(script: str) -> Iterator[str]:
    start = 0
    for token in _TOKEN.finditer(script):
        if token[0] == ";" and sqlite3.complete_statement(sql := script[start : token.end()]):
            yield sql
            start = token.end()
    if rest := script[start:].strip():
        yield rest
