"""Replaces the methods of psycopg 3 that send statements and wait for the server."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any

from coterie._base.borrowed import psycopg as borrowed
from coterie.testing._actors.replacements.databases import statements
from coterie.testing._actors.replacements.databases.sessions import (
    Address,
    Session,
    Sessions,
    address_of,
    connector_like,
)
from coterie.testing._actors.replacements.patches import Replacement, let_other_tasks_run, replacing
from coterie.testing._actors.simulator.events import ThreadEvent, current_site
from coterie.testing._actors.simulator.scheduler import NEVER, Ended, Process
from coterie.testing._actors.simulator.simulation import Simulation, current, outside_simulation
from coterie.testing._runner import UnfitTestError

#: The databases to which no actor may connect, each with the reason.
refusals: dict[Address, str] = {}
#: The port and the name of each database that is reset. Its host may have several names.
reset_databases: list[tuple[int, str]] = []

# The ids of bigint, smallint, integer, real, double precision and numeric.
_NUMBER_TYPES = frozenset({20, 21, 23, 700, 701, 1700})

# Returns the connection, the text and the parameters of a method's statement. The text is empty if it sends none.
_Describe = Callable[..., tuple[Any, str, Any]]


def _query(cursor: Any, query: Any = "", params: Any = None, **_: object) -> tuple[Any, str, Any]:
    if isinstance(query, bytes):
        query = query.decode(errors="replace")
    elif hasattr(query, "as_string"):
        query = query.as_string(cursor.connection)
    return cursor.connection, str(query), params


def _end_of_transaction(sql: str, connection: Any) -> tuple[Any, str, Any]:
    is_open = not connection.closed and connection.info.transaction_status.name != "IDLE"
    return connection, sql * is_open, None


def _end_of_block(block: Any, kind: object, *_: object) -> tuple[Any, str, Any]:
    sql = "COMMIT" if kind is None and not block.force_rollback else "ROLLBACK"
    return _end_of_transaction(f"{sql} of a savepoint" if block.savepoint_name else sql, block.connection)


def _result_of(cursor: Any) -> object:
    """Return the first rows of a statement as the server has sent them, or the number of rows that it has changed."""
    if (result := getattr(cursor, "pgresult", None)) is None:
        return None
    if not result.nfields:
        return result.command_tuples
    rows = range(min(result.ntuples, statements.ROWS_MAX + 1))
    return [tuple(_value_of(result, row, column) for column in range(result.nfields)) for row in rows]


def _value_of(result: Any, row: int, column: int) -> object:
    value = result.get_value(row, column)
    is_number = value is not None and result.ftype(column) in _NUMBER_TYPES and not result.fformat(column)
    return Decimal(bytes(value).decode()) if is_number else value


class _Adapter:
    """The state for one test."""

    def __init__(self) -> None:
        self._runs = weakref.WeakKeyDictionary[Simulation, Sessions]()
        self._observers: dict[Address, Any] = {}
        # The connections that actors have opened.
        self._opened = weakref.WeakSet[Any]()
        # The event of each connection's running statement.
        self._events: dict[int, ThreadEvent | None] = {}

    def replacements(self) -> Iterator[Replacement]:
        import psycopg

        for kind in (psycopg.Connection, psycopg.AsyncConnection):
            yield kind, "__init__", self._opening(kind.__init__)
        yield psycopg.Connection, "wait", self._waiting(psycopg.Connection.wait)
        yield psycopg.AsyncConnection, "wait", self._awaiting(psycopg.AsyncConnection.wait)
        commit = functools.partial(_end_of_transaction, "COMMIT")
        rollback = functools.partial(_end_of_transaction, "ROLLBACK")
        senders: list[tuple[type, str, _Describe]] = [
            (psycopg.Transaction, "__exit__", _end_of_block),
            (psycopg.AsyncTransaction, "__aexit__", _end_of_block),
        ]
        for kind in (psycopg.Cursor, psycopg.AsyncCursor):
            senders += [(kind, "execute", _query), (kind, "executemany", _query)]
        for kind in (psycopg.ServerCursor, psycopg.AsyncServerCursor):
            senders.append((kind, "execute", _query))
        for kind in (psycopg.Connection, psycopg.AsyncConnection):
            senders += [
                (kind, "commit", commit),
                (kind, "rollback", rollback),
                (kind, "close", self._closing),
            ]
        for kind, name, describe in senders:
            yield kind, name, self._sending(getattr(kind, name), describe)
        for module, name in borrowed.connect_waiters():
            yield from self._connecting_in_real_time(module, name)

    def close(self) -> None:
        for observer in self._observers.values():
            observer.close()

    def _opening(self, real: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(real)
        def init(connection: Any, /, *args: object, **named: object) -> None:
            real(connection, *args, **named)
            self._note_opened(connection)

        return init

    def _note_opened(self, connection: Any) -> None:
        if current.thread is None or not current.thread.process.host:
            return
        if reason := refusals.get(address_of(connection)):
            connection.pgconn.finish()
            current.simulation.scheduler.fail(error := UnfitTestError(reason))
            raise error
        self._opened.add(connection)
        self._session_of(connection)

    def _connecting_in_real_time(self, module: Any, name: str) -> Iterator[Replacement]:
        import psycopg

        real = getattr(module, name)
        real_async = getattr(module, f"{name}_async")

        def wait(*args: object, **named: object) -> object:
            with outside_simulation():
                result = real(*args, **named)
            if isinstance(result, psycopg.BaseConnection):  # up to 3.3.8, psycopg creates it during the wait
                self._note_opened(result)
            return result

        async def wait_async(*args: object, **named: object) -> object:
            return await real_async(*args, **named) if current.thread is None else wait(*args, **named)

        yield module, name, wait
        yield module, f"{name}_async", wait_async

    def _sessions(self) -> Sessions:
        simulation = current.simulation
        if simulation not in self._runs:
            self._runs[simulation] = sessions = Sessions()
            simulation.cleanups.callback(self._end_run, sessions)
        return self._runs[simulation]

    def _session_of(self, connection: Any) -> Session:
        sessions = self._sessions()
        if (pid := connection.info.backend_pid) not in sessions.by_pid:
            if (address := address_of(connection)) not in self._observers:
                with outside_simulation():
                    self._observers[address] = connector_like(connection)()
            is_idle = connection.info.transaction_status.name == "IDLE"
            sessions.by_pid[pid] = Session(connection, pid, self._observers[address], is_idle)
        session = sessions.by_pid[pid]
        thread: Any = current.thread
        if session.process is not thread.process and self._takes_part(connection):
            session.process = thread.process
            thread.process.resources.callback(self._end_process, sessions, session, thread.process)
        return session

    def _takes_part(self, connection: Any) -> bool:
        """Return whether a connection serves one actor at a time. Others are part of a model that the actors share."""
        return connection in self._opened or borrowed.is_pooled(connection)

    def _end_process(self, sessions: Sessions, session: Session, process: Process) -> None:
        if session.process is process and not session.connection.closed:
            session.free_locks()
            if session.connection.closed and session.connection in self._opened:
                _reconnect_on_use(session.connection)
            sessions.settle()

    def _end_run(self, sessions: Sessions) -> None:
        for session in sessions.by_pid.values():
            connection = session.connection
            if connection.closed:
                continue
            if connection in self._opened:
                session.end()
            elif session.was_idle and address_of(connection)[1:] in reset_databases:
                session.roll_back()  # the locks of a transaction that the test has left open would stop the reset
            if connection.closed or connection in self._opened:
                _reconnect_on_use(connection)
        sessions.by_pid.clear()

    def _closing(self, connection: Any) -> tuple[Any, str, Any]:
        """Free the locks now, because the server would notice the end of the connection at a time of its own."""
        vars(connection).pop("cursor", None)
        if (
            not connection.closed
            and self._takes_part(connection)
            and not current.simulation.scheduler.is_over
        ):
            self._session_of(connection).free_locks()
            self._sessions().settle()
        return connection, "", None

    @contextlib.contextmanager
    def _statement(self, owner: Any, connection: Any, sql: str, parameters: Any) -> Iterator[None]:
        __tracebackhide__ = True
        thread: Any = current.thread
        if current.simulation.scheduler.is_over and not sql.startswith("ROLLBACK"):
            raise Ended  # a `finally` block of a process that has crashed must not write
        if thread.process.host and not self._takes_part(connection):
            current.simulation.note_escape(current_site(), statements.SHARED_CONNECTION, "shared-connection")
        key = id(connection)
        self._events[key] = (
            statements.begin(thread, sql, parameters) if self._takes_part(connection) else None
        )
        try:
            yield
        except Exception as error:
            if (event := self._events.pop(key, None)) is not None:
                event.outcome = error
            raise
        if (event := self._events.pop(key, None)) is not None:
            event.outcome = _result_of(owner)

    def _sending(self, real: Callable[..., Any], describe: _Describe) -> Callable[..., Any]:
        def statement(owner: Any, args: tuple[object, ...], named: dict[str, object]) -> Any:
            if current.thread is None:
                return contextlib.nullcontext()
            connection, sql, parameters = describe(owner, *args, **named)
            return self._statement(owner, connection, sql, parameters) if sql else contextlib.nullcontext()

        def send(owner: Any, /, *args: object, **named: object) -> object:
            __tracebackhide__ = True
            with statement(owner, args, named):
                return real(owner, *args, **named)

        async def send_async(owner: Any, /, *args: object, **named: object) -> object:
            __tracebackhide__ = True
            with statement(owner, args, named):
                result = await real(owner, *args, **named)
            await let_other_tasks_run()
            return result

        return functools.wraps(real)(send_async if inspect.iscoroutinefunction(real) else send)

    def _driving(self, connection: Any, operation: Any, results: list[object]) -> Iterator[Session]:
        """Run an operation, and append its result. Yield the session whenever it must wait."""
        sessions = self._sessions()
        session = self._session_of(connection)
        thread: Any = current.thread
        steps = sessions.drive(session, operation)
        late = None
        try:
            while True:
                next(steps)
                late = late or statements.note_wait(thread, self._events.get(id(connection)))
                sessions.settle()  # the server may have ended a deadlock
                yield session
        except StopIteration as end:
            results.append(end.value)
        except GeneratorExit:
            session.end()  # a time limit or a cancellation has interrupted the wait
            raise
        finally:
            if late is not None:
                self._events[id(connection)] = late
                statements.note_outcome(late)
            sessions.settle()

    def _waiting(self, real: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(real)
        def wait(connection: Any, operation: Any, /, *args: object, **named: object) -> object:
            __tracebackhide__ = True
            # Only the wait for notifications has further arguments.
            if (thread := current.thread) is None or _is_real(connection) or args or named:
                return real(connection, operation, *args, **named)
            results: list[object] = []
            with contextlib.closing(self._driving(connection, operation, results)) as waits:  # type: ignore[type-var]
                for session in waits:
                    session.wake = _nothing
                    current.simulation.scheduler.wait(thread, lambda: session.wake is None, NEVER)  # noqa: B023
            return results[0]

        return wait

    def _awaiting(self, real: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(real)
        async def wait(connection: Any, operation: Any, /, *args: object, **named: object) -> object:
            __tracebackhide__ = True
            if current.thread is None or _is_real(connection) or args or named:
                return await real(connection, operation, *args, **named)
            results: list[object] = []
            with contextlib.closing(self._driving(connection, operation, results)) as waits:  # type: ignore[type-var]
                for session in waits:
                    answered = asyncio.Event()
                    session.wake = answered.set
                    await answered.wait()
            return results[0]

        return wait


def _reconnect_on_use(connection: Any) -> None:
    """Let a connection whose session was ended work again, because a module may have kept it for later runs and tests."""
    reference = weakref.ref(connection)

    def cursor(*args: object, **named: object) -> object:
        connection: Any = reference()
        if current.thread is not None and current.simulation.scheduler.is_over:
            raise Ended
        del connection.cursor
        borrowed.reconnect(connection)
        return connection.cursor(*args, **named)

    connection.cursor = cursor


def _nothing() -> None:
    pass


def _is_real(connection: Any) -> bool:
    return bool(connection.closed or current.simulation.scheduler.is_over)


@contextlib.contextmanager
def adapted() -> Iterator[None]:
    """Let psycopg take part in simulations during a ``with`` block."""
    with contextlib.closing(_Adapter()) as adapter, replacing(adapter.replacements()):
        yield
