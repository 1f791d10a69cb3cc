"""One database's part of a transaction, and the differences between drivers."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from typing import Any

from coterie._base.borrowed.psycopg import simple_query
from coterie._cluster.client.asyncio_primitives import OPERATORS_WAIT
from coterie._cluster.recipes.transactions import parts
from coterie._cluster.recipes.transactions.parts import (
    FAILED,
    FORMAT,
    IDLE,
    UNKNOWN_ID,
    Xid,
    name_in,
    packages_of,
    status_of,
    xa_id,
)
from coterie.exceptions import RequestError

# MariaDB's error XA_RBROLLBACK.
_ROLLED_BACK = 1402
# MariaDB's warning ER_WARNING_NOT_COMPLETE_ROLLBACK.
_INCOMPLETE_ROLLBACK = 1196
# MariaDB's limits on the waits for the locks of rows and of tables, in whole seconds.
_MARIADB_TIMEOUTS = ("innodb_lock_wait_timeout", "lock_wait_timeout")
# PostgreSQL's greatest `lock_timeout`, in seconds.
_LOCK_TIMEOUT_MAX = 2_147_483


def part_of(connection: Any) -> Part:
    """Return the part for a connection of a driver or of Django, or for a connection or session of SQLAlchemy."""
    packages = packages_of(connection)
    if "django" in packages:
        return _DjangoPart(connection)
    if "sqlalchemy" not in packages:
        return Part(connection)
    if hasattr(connection, "driver_connection"):  # from `Engine.raw_connection`
        return Part(connection.driver_connection)
    return _SqlalchemyPart(connection() if hasattr(connection, "session_factory") else connection)


class Part(parts.BasePart):
    """The steps of a transaction or a recovery on one connection that has the two-phase methods of PEP 249."""

    _is_blocking = OPERATORS_WAIT
    # The transaction's name, while PostgreSQL has its markers.
    _marker = ""
    # What `_restore_mariadb` has to undo: the limit that was set, and the driver's option.
    _limit = 0
    _reconnects = False

    async def open(self) -> None:
        """Find the driver's connection, if a library wraps it."""

    async def run_hooks(self) -> None:
        """Run the hooks that a library runs before a commit."""

    async def flush(self) -> bool:
        """Send the changes that a library still holds back, and return whether there were any."""
        return False

    async def finish(self) -> None:
        """Report the part's outcome to the library that wraps the driver."""

    async def run_callbacks(self) -> None:
        """Run the callbacks that wait for the commit. All parts are finished."""

    async def begin(self, name: str, number: int) -> None:
        """Begin the part. The number keeps the ids apart if two databases are on one server."""
        self._check_server()
        self.state = "open"  # set first, because an interrupted call may still have begun the part
        self._xa_id = xa_id(name.encode(), str(number).encode())
        try:
            await self.driver.tpc_begin(self.driver.xid(FORMAT, name, str(number)))
        except Exception:
            self.state = "new"  # the connection may be in the program's own transaction, which must be kept
            raise
        self._may_be_new_connection = self._watch_connection()
        await self._sync_pipeline()

    async def guard(self, name: str, lock_timeout: float | None) -> None:
        """Make an early end of the part noticeable, and limit its waits for locks unless the program has done so."""
        limit = min(lock_timeout or 0, _LOCK_TIMEOUT_MAX)
        if self._is_postgres:
            # The local value lasts as long as this transaction, and the other one appears if it is committed.
            # A query would take a snapshot, after which the program could not choose an isolation level.
            markers = f"SET coterie.part = '{name}'", "SET LOCAL coterie.part = 'open'"
            limiting = [f"SET LOCAL lock_timeout = {math.ceil(limit * 1000)}"] if limit else []
            # Few connections have their own limit, so save a round trip if the driver returns all results.
            at_once = limiting if self._is_plain_psycopg() else []
            own_limit = await self._query(*markers, "SHOW lock_timeout", *at_once)
            self._marker = name
            self.has_lock_timeout = bool(limit) and own_limit == "0"
            if self.has_lock_timeout and not at_once:
                await self._query(*limiting)
            elif at_once and not self.has_lock_timeout:
                await self._query(f"SET LOCAL lock_timeout = '{own_limit}'")
        elif self._is_mariadb:
            # After a reconnection, statements would run outside the transaction.
            self._reconnects, self.driver.auto_reconnect = self.driver.auto_reconnect, False
            if limit:
                self.has_lock_timeout = True
                self._limit = math.ceil(limit)
                await self._set_mariadb_timeouts(
                    "@coterie_{0} = @@{0}, {0} = IF(@@{0} = @@global.{0}, LEAST(@@{0}, {1}), @@{0})"
                )

    async def check(self) -> None:
        """Find out whether a statement has ended the part. MariaDB refuses such statements."""
        if self.state != "open" or not self._marker or self.has_ended or self.driver.closed:
            return
        await self._sync_pipeline()
        if (status := status_of(self.driver)) != FAILED:
            self.has_ended = status == IDLE or await self._query("SHOW coterie.part") != "open"

    async def _check_after_failure(self) -> None:
        """Like `check`, but for a part that is about to be rolled back."""
        with contextlib.suppress(Exception):  # a broken connection, which also fails the rollback
            await self.check()
            if self.state == "open" and self._marker and status_of(self.driver) == FAILED:
                # A failed transaction answers no queries.
                marker = await self._query(
                    "ROLLBACK", "BEGIN", "SELECT current_setting('coterie.part', true)"
                )
                self.has_ended = marker == self._marker

    async def _query(self, *statements: str) -> str:
        """Run statements in PostgreSQL, and return the value of their query. Except in plain psycopg, it comes last."""
        if self._is_plain_psycopg():
            async with self.driver.lock:
                return str(await self.driver.wait(simple_query(self.driver.pgconn, "; ".join(statements))))
        async with self.driver.cursor() as cursor:
            if not hasattr(self.driver, "pgconn"):  # psycopg2
                await cursor.execute("; ".join(statements))
                row = await cursor.fetchone() if cursor.description else [""]
                value = next(iter(row.values() if isinstance(row, Mapping) else row))
                return value.decode() if isinstance(value, bytes) else str(value)
            for each in statements:
                await cursor.execute(each, prepare=False)
            await self._sync_pipeline()
            # Use the raw result, which does not depend on the program's row factory.
            value = cursor.pgresult.get_value(0, 0) if cursor.pgresult.ntuples else None
            return bytes(value or b"").decode()

    def _is_plain_psycopg(self) -> bool:
        return self._is_psycopg and not self._is_in_pipeline()

    def _is_in_pipeline(self) -> bool:
        return bool(getattr(getattr(self.driver, "pgconn", None), "pipeline_status", False))

    async def _sync_pipeline(self) -> None:
        """Wait for the statements that psycopg's pipeline mode has only queued, and raise their errors."""
        if self._is_in_pipeline():
            async with self.driver.pipeline():
                pass

    async def _set_mariadb_timeouts(self, template: str) -> None:
        changes = [template.format(name, self._limit) for name in _MARIADB_TIMEOUTS]
        async with self.driver.cursor() as cursor:
            await cursor.execute(f"SET {', '.join(changes)}")

    async def _restore_mariadb(self) -> None:
        """Undo `guard` after the end of the part. MariaDB has no settings that are local to a transaction."""
        with contextlib.suppress(Exception):  # a broken connection has lost its settings
            if self._reconnects:
                self.driver.auto_reconnect = True
            if self._limit:
                await self._set_mariadb_timeouts("{0} = IF(@@{0} = {1}, @coterie_{0}, @@{0})")

    async def prepare(self) -> None:
        self._marker = ""  # preparing ends the connection's transaction, so `check` no longer applies
        # Drivers such as oracledb return False for XA's "read-only" vote. The database has then already ended
        # its part of the transaction, so a commit would fail.
        if await self.driver.tpc_prepare() is False:
            self.state = "committed"

    async def commit(self) -> None:
        if self.state == "open":
            await self.driver.tpc_commit()
            await self._sync_pipeline()
            self.state = "committed"
            await self._restore_mariadb()

    async def roll_back(self) -> None:
        if self.state != "open":
            return
        try:
            await self._check_after_failure()
            await (self._roll_back_mariadb if self._is_mariadb else self.driver.tpc_rollback)()
            await self._sync_pipeline()
        except BaseException:
            self.may_have_reconnected = self._may_be_new_connection()
            raise
        self.state = "rolled back"
        await self._restore_mariadb()

    async def _roll_back_mariadb(self) -> None:
        try:
            await self.driver.tpc_rollback()
        except Exception:  # noqa: BLE001 - any other cause also fails the statement below
            # The victim of a deadlock refuses the XA END with which the driver begins.
            async with self.driver.cursor() as cursor:
                await cursor.execute(f"XA ROLLBACK {self._xa_id}")
        # Reset the state. Otherwise version 1.1 of the MariaDB driver would consider the transaction
        # still open, and refuse every later `commit`.
        self.driver.tpc_state = 0
        async with self.driver.cursor() as cursor:
            await cursor.execute("SHOW WARNINGS")
            self.has_kept_changes = any(row[1] == _INCOMPLETE_ROLLBACK for row in await cursor.fetchall())

    async def confirm(self, name: str) -> None:
        """Raise an exception if an untested driver has left a part of a transaction prepared."""
        # Compare only the name, because some drivers, such as pg8000, do not return the format id they were given.
        if not self.is_tested and any(name == name_in(xid) for xid in await self.driver.tpc_recover()):
            raise RequestError("the driver has reported success, but tpc_recover still lists the transaction")

    async def close(self) -> None:
        self.state = "closed"
        with contextlib.suppress(Exception):
            await self.driver.close()

    async def prepared(self) -> list[tuple[str, Xid]]:
        """Return the transaction name and the id of each prepared Coterie part that this connection can end."""
        xids = [xid for xid in await self.driver.tpc_recover() if xid[0] == FORMAT]
        return [(name_in(xid), xid) for xid in xids if await self._is_here(xid)]

    async def _is_here(self, xid: Xid) -> bool:
        """Return whether a part belongs to this connection's database.

        PostgreSQL lists the parts of all databases of a server, but a connection can end only the parts of its own
        database.
        """
        if (status := status_of(self.driver)) is None or not hasattr(xid, "database"):
            return True
        # Ask the server, because the database name may be a pgbouncer alias. The id is base64 and needs no escaping.
        query = f"SELECT FROM pg_prepared_xacts WHERE gid = '{xid}' AND database = current_database()"
        async with self.driver.cursor() as cursor:
            await cursor.execute(query)
            await self._sync_pipeline()
            # Use `rowcount`, because the type of a fetched row would depend on the program's row factory.
            count: int = cursor.rowcount
        if status == IDLE:
            await self.driver.rollback()
        return count > 0

    async def end(self, xid: Xid, *, commit: bool) -> bool:
        """End a part that `prepared` has returned; return False if another connection still owns it."""
        if not self._is_mariadb:
            await (self.driver.tpc_commit if commit else self.driver.tpc_rollback)(xid)
            await self._sync_pipeline()
            return True
        # Use SQL, because the driver can only end parts that it started itself. The server accepts this
        # statement only in autocommit mode.
        names = xid[3] if isinstance(xid[3], bytes | bytearray) else xid[3].encode()
        statement = f"XA {'COMMIT' if commit else 'ROLLBACK'} {xa_id(names[: xid[1]], names[xid[1] :])}"
        if self.driver.server_status & 1:  # changing the autocommit mode would commit the open transaction
            raise RequestError("recover needs connections that are not in a transaction: commit or roll back")
        async with self.driver.cursor() as cursor:
            mode = int(self.driver.autocommit)
            await cursor.execute("SET autocommit = 1")
            try:
                await cursor.execute(statement)
            except Exception as error:
                code = getattr(error, "errno", None)
                if code == UNKNOWN_ID and any(row == xid for _, row in await self.prepared()):
                    return False
                if code != _ROLLED_BACK:  # MariaDB reports this for a part that changed nothing
                    raise
            finally:
                await cursor.execute(f"SET autocommit = {mode}")
        return True


class _SqlalchemyPart(parts.SqlalchemyHooks, Part):
    """A SQLAlchemy connection or session. SQLAlchemy sees an ordinary transaction, and the driver a two-phase one."""

    async def _run(self, function: Callable[[Any], object]) -> None:
        """Call a function with the wrapper, or with the blocking object behind an asyncio wrapper."""
        if hasattr(self._wrapper, "run_sync"):
            await self._wrapper.run_sync(function)
        else:
            function(self._wrapper)

    async def open(self) -> None:
        def find(plain: Any) -> None:
            self._connection = plain.connection() if self._is_session else plain
            self._plain = plain
            self._use(self._connection.connection.driver_connection)

        await self._run(find)

    async def begin(self, name: str, number: int) -> None:
        await super().begin(name, number)
        self._listen()

    async def run_hooks(self) -> None:
        if self._can_flush():
            await self._run(self._begin_commit)

    async def flush(self) -> bool:
        if not self._can_flush() or not (self._plain.new or self._plain.dirty or self._plain.deleted):
            return False
        await self._wrapper.flush()
        return True

    async def finish(self) -> None:
        self._stop_listening()
        if self.state == "committed":
            self._skip_hooks()
            await self._wrapper.commit()  # nothing is left to send, but a session expires its objects
            return
        if self.state == "closed":
            await self._wrapper.invalidate()
        # Do not roll back while the state is "open", because an unfinished call may still be using the connection.
        if self.state != "open" and not (self.state == "new" and self._was_begun):
            await self._wrapper.rollback()


class _DjangoPart(parts.DjangoBlock, Part):
    """A connection of Django. Django sees an ``atomic`` block, and the driver a two-phase transaction."""

    async def open(self) -> None:
        self._enter_atomic()

    async def prepare(self) -> None:
        # Django's foreign keys are checked only now, and the program expects Django's `IntegrityError`.
        with self._wrapper.wrap_database_errors:
            await super().prepare()

    async def finish(self) -> None:
        self._exit_atomic()

    async def run_callbacks(self) -> None:
        self._call_back()
