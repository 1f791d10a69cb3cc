"""Restores the rows of a database after each run: Django's test databases, and those that the test names."""

from __future__ import annotations

import contextlib
import graphlib
import os
import re
import sqlite3
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from coterie._cluster.client.arguments import refused
from coterie.testing._actors.databases import postgres
from coterie.testing._actors.databases.sessions import address_of, connect_like
from coterie.testing._runner import UnfitTestError

_OWN_SCHEMAS = "nspname !~ '^pg_' AND nspname != 'information_schema'"
# The tables of extensions belong to those.
_RELATIONS = f"""
    SELECT format('%%I.%%I', nspname, relname), pg_class.oid FROM pg_class JOIN pg_namespace ON relnamespace = pg_namespace.oid
    WHERE relkind = %s AND {_OWN_SCHEMAS}
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e')
    ORDER BY 1
"""  # noqa: S608 - it has no values
_IN_TRANSACTION = (
    "the test runs in a transaction, so the actors' connections cannot see the rows that its fixtures have written: "
    "use @pytest.mark.django_db(transaction=True), or TransactionTestCase"
)


class _Snapshot(Protocol):
    def restore(self) -> None: ...
    def close(self) -> None: ...


class _SqliteSnapshot:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._copy = sqlite3.connect(":memory:")
        if path.exists():
            with contextlib.closing(sqlite3.connect(path)) as source:
                self._back_up(source, self._copy)

    def restore(self) -> None:
        if self._path.exists():
            with contextlib.closing(sqlite3.connect(self._path, timeout=1)) as target:
                with contextlib.suppress(sqlite3.OperationalError):
                    target.execute("PRAGMA synchronous = OFF")
                self._back_up(self._copy, target)

    def _back_up(self, source: sqlite3.Connection, target: sqlite3.Connection) -> None:
        def check(status: int, *_: int) -> None:
            if status in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):  # Python would try again forever
                raise UnfitTestError(
                    f"{self._path} cannot be reset, because a connection has not ended its transaction"
                )

        source.backup(target, progress=check)

    def close(self) -> None:
        self._copy.close()


class _PostgresSnapshot:
    def __init__(self, connection: Any) -> None:
        self._connection = connection
        connection.execute("SET lock_timeout = '2s'; SET synchronous_commit = off")
        self._is_superuser = connection.info.parameter_status("is_superuser") == "on"
        tables = {oid: name for name, oid in connection.execute(_RELATIONS, ["r"])}
        #: Each table with those that it refers to.
        self._parents: dict[str, set[str]] = {name: set() for name in tables.values()}
        for child, parent in connection.execute(
            "SELECT conrelid, confrelid FROM pg_constraint WHERE contype = 'f'"
        ):
            if child != parent and child in tables and parent in tables:
                self._parents[tables[child]].add(tables[parent])
        self._rows = {name: self._read(name) for name in self._parents}
        self._sequences = [
            (name, *connection.execute(f"SELECT last_value, is_called FROM {name}").fetchone())  # noqa: S608 - quoted
            for name, _ in connection.execute(_RELATIONS, ["S"]).fetchall()
        ]
        self._versions = self._read_versions()

    def _read(self, table: str) -> bytes:
        with self._connection.cursor().copy(f"COPY {table} TO STDOUT") as copy:
            return b"".join(copy)

    def _read_versions(self) -> dict[str, object]:
        """Return for each table something that changes with its rows: their number, and the transactions that wrote them."""
        query = " UNION ALL ".join(
            f"SELECT {number}, count(*), sum(xmin::text::bigint) FROM ONLY {table}"  # noqa: S608 - the name is quoted
            for number, table in enumerate(self._rows)
        )
        versions = self._connection.execute(query).fetchall() if query else []
        return dict(zip(self._rows, sorted(versions), strict=True))

    def restore(self) -> None:
        import psycopg

        try:
            with self._connection.transaction():
                self._restore()
        except psycopg.Error as error:
            raise UnfitTestError(
                f"the database {self._connection.info.dbname} cannot be reset: {error}"
            ) from error

    def _restore(self) -> None:
        execute = self._connection.execute
        if created := [name for name, _ in execute(_RELATIONS, ["r"]) if name not in self._rows]:
            execute(f"DROP TABLE {', '.join(created)} CASCADE")
        versions = self._read_versions()
        if tables := self._with_children(
            {name for name in self._rows if versions[name] != self._versions[name]}
        ):
            # The first statement keeps triggers from firing, and needs a superuser.
            execute(
                "SET LOCAL session_replication_role = replica"
                if self._is_superuser
                else "SET CONSTRAINTS ALL DEFERRED"
            )
            execute("; ".join(f"DELETE FROM ONLY {table}" for table in reversed(tables)))  # noqa: S608 - quoted
            for table in filter(self._rows.get, tables):
                with self._connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
                    copy.write(self._rows[table])
            self._versions = self._read_versions()
        if self._sequences:
            columns = [list(column) for column in zip(*self._sequences, strict=True)]
            query = "SELECT setval(name::regclass, value, is_called) FROM unnest(%s::text[], %s::bigint[], %s::bool[])"
            execute(f"{query} AS sequences (name, value, is_called)", columns)

    def _with_children(self, tables: set[str]) -> list[str]:
        """Add the tables that refer to some tables, and put each one after those that it refers to."""
        while children := {name for name, parents in self._parents.items() if parents & tables} - tables:
            tables |= children
        try:
            return [
                *graphlib.TopologicalSorter({it: self._parents[it] & tables for it in tables}).static_order()
            ]
        except graphlib.CycleError:
            return sorted(tables)  # the constraints of a cycle must be deferrable, or no row could be added

    def close(self) -> None:
        self._connection.close()


def _snapshot_of(database: str | os.PathLike[str]) -> _Snapshot:
    if not isinstance(database, (str, os.PathLike)):
        raise refused("database", database, "the path of an SQLite file, or the URL of a PostgreSQL database")
    if isinstance(database, os.PathLike):
        return _SqliteSnapshot(Path(database).absolute())
    url = re.sub(r"^(\w+)\+\w+://", r"\1://", database)  # SQLAlchemy's URLs name a driver
    if re.match(r"postgres(ql)?://|\s*\w+\s*=", url):
        import psycopg

        return _PostgresSnapshot(psycopg.connect(url, autocommit=True))
    path = url.removeprefix("sqlite:///")
    if "://" in path or path.startswith("file:") or path in ("", ":memory:"):
        raise refused(
            "database",
            path.rpartition("@")[2],
            "the path of an SQLite file, or the URL of a PostgreSQL database",
        )
    return _SqliteSnapshot(Path(path).absolute())


class Resets(contextlib.ExitStack):
    """The databases of one test whose rows are restored after each run."""

    def __init__(self) -> None:
        super().__init__()
        self._snapshots: dict[object, _Snapshot] = {}
        # The databases that the present run has named.
        self._named: set[object] = set()
        self._django: set[object] = set()
        # The mails that Django had collected before the test.
        self._outbox: list[object] | None = None

    def add(self, database: str | os.PathLike[str]) -> None:
        """Note a database's rows, unless an earlier run has."""
        if not isinstance(database, (str, os.PathLike)) or database not in self._snapshots:
            self._keep(database, _snapshot_of(database))
        self._named.add(database)

    def _keep(self, key: object, snapshot: _Snapshot) -> None:
        self.callback(snapshot.close)
        self._snapshots[key] = snapshot

    def restore(self) -> None:
        """Restore the databases of the run that has ended."""
        for key in self._named | self._django:
            self._snapshots[key].restore()
        self._named.clear()
        if self._outbox is not None:
            vars(sys.modules["django.core.mail"])["outbox"][:] = self._outbox

    def add_django(self) -> None:
        """Add Django's outbox for tests, and its test databases if the test may use them."""
        # Django creates this attribute when it sets up its environment for tests.
        if not hasattr(sys.modules.get("django.core.mail"), "outbox"):
            return
        import django.db

        self._outbox = [*sys.modules["django.core.mail"].outbox]
        connections = django.db.connections
        copies: dict[str, Path] = {}
        for connection in [*filter(_is_usable_test_database, connections.all())]:
            settings = connection.settings_dict
            if connection.vendor == "sqlite":
                # A database in memory would lock whole tables, and hide rows that are not committed yet.
                name = str(settings["NAME"])
                copies[name] = copies.get(name) or self._copy_sqlite(connection.connection)
                self.enter_context(_with_item(settings, "NAME", str(copies[name])))
            elif not self._add_postgres(connection.connection):
                continue
            self._replace_connection(connections, connection.alias)

    def _copy_sqlite(self, connection: sqlite3.Connection) -> Path:
        path = Path(
            self.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)), "test.sqlite3"
        )
        is_empty = not connection.execute("PRAGMA page_count").fetchone()[0]
        path.write_bytes(
            b"" if is_empty else connection.serialize()
        )  # this includes the test's open transaction
        self._keep(path, _SqliteSnapshot(path))
        self._django.add(path)
        return path

    def _add_postgres(self, connection: Any) -> bool:
        if type(connection).__module__.partition(".")[0] != "psycopg":
            return False
        address = address_of(connection)
        if connection.execute("SELECT txid_current_if_assigned()").fetchone()[0] is not None:
            self.enter_context(_with_item(postgres.refusals, address, _IN_TRANSACTION))
            return False
        if address not in self._django:
            self._keep(address, _PostgresSnapshot(connect_like(connection)))
            self._django.add(address)
        return True

    def _replace_connection(self, connections: Any, alias: str) -> None:
        """Give the test's thread a connection that is in no transaction."""
        self.callback(connections.__setitem__, alias, connections[alias])
        connections[alias] = connections.create_connection(alias)
        self.callback(connections[alias].close)


def _is_usable_test_database(connection: Any) -> bool:
    settings = connection.settings_dict
    name = str(settings["NAME"])
    is_for_tests = name.startswith(("test_", "file:memorydb_", str(settings["TEST"].get("NAME") or "test_")))
    if not is_for_tests or connection.vendor not in ("sqlite", "postgresql"):
        return False
    try:
        connection.ensure_connection()
    except (
        RuntimeError,
        AssertionError,
    ):  # pytest-django and Django refuse tests that have not asked for a database
        return False
    return True


@contextlib.contextmanager
def _with_item(mapping: dict[Any, Any], key: object, value: object) -> Iterator[None]:
    former = mapping.get(key)
    mapping[key] = value
    try:
        yield
    finally:
        if former is None:
            del mapping[key]
        else:
            mapping[key] = former
