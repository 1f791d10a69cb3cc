"""Restores the rows of a database after each run: Django's test databases, and those that the test names."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sqlite3
import sys
import tempfile
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from coterie._base.borrowed.django import local_cache_tables
from coterie._cluster.client.arguments import refused
from coterie.testing._actors.replacements.databases import postgres
from coterie.testing._actors.replacements.databases.postgres_snapshot import PostgresSnapshot
from coterie.testing._actors.replacements.databases.sessions import address_of, connector_like
from coterie.testing._actors.replacements.databases.sqlite_snapshot import SqliteSnapshot, image_of
from coterie.testing._runner import UnfitTestError

_EXPECTED = "the path of an SQLite file, or the URL of a PostgreSQL database"
_IN_TRANSACTION = (
    "the test runs in a transaction, so the actors' connections cannot see the rows that its fixtures have written: "
    "use @pytest.mark.django_db(transaction=True), or TransactionTestCase"
)


class _Snapshot(Protocol):
    def restore(self) -> None: ...
    def close(self) -> None: ...


def _snapshot_of(database: str | os.PathLike[str]) -> _Snapshot:
    if not isinstance(database, (str, os.PathLike)):
        raise refused("database", database, _EXPECTED)
    path = os.fspath(database)
    if isinstance(database, str):
        url = re.sub(r"^(\w+)\+\w+://", r"\1://", database)  # SQLAlchemy's URLs name a driver
        if re.match(r"postgres(ql)?://|\s*\w+\s*=", url):
            import psycopg

            return PostgresSnapshot(functools.partial(psycopg.connect, url, autocommit=True))
        path = _path_in(url)
    if "://" in path or path.startswith(("file:", "sqlite:")) or path in ("", ":memory:"):
        raise refused("database", path.rpartition("@")[2], _EXPECTED)
    return SqliteSnapshot(Path(path).absolute())


def _path_in(url: str) -> str:
    """Return the path in SQLAlchemy's URL of an SQLite file. Any other text stays as it is."""
    if not url.startswith("sqlite:///"):
        return url
    path = url.removeprefix("sqlite:///").partition("?")[0]
    return path if Path(path).exists() else urllib.parse.unquote(path)


def _restore(snapshot: _Snapshot) -> None:
    try:
        snapshot.restore()
    except UnfitTestError:
        raise
    except BaseException:
        snapshot.restore()  # Ctrl-C or a time limit must not leave the rows of a run behind
        raise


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
        # What Django's local-memory caches held before the test.
        self._caches = {key: table.copy() for key, table in local_cache_tables().items()}

    def add(self, database: str | os.PathLike[str]) -> None:
        """Note a database's rows, unless an earlier run has."""
        if not isinstance(database, (str, os.PathLike)) or database not in self._snapshots:
            self._keep(database, _snapshot_of(database))
        self._named.add(database)

    def _keep(self, key: object, snapshot: _Snapshot) -> None:
        self.callback(snapshot.close)
        self._snapshots[key] = snapshot
        if isinstance(snapshot, PostgresSnapshot):
            database = address_of(snapshot.connection)[1:]
            postgres.reset_databases.append(database)
            self.callback(postgres.reset_databases.remove, database)

    def restore(self) -> None:
        """Restore the databases of the run that has ended, and Django's outbox and local-memory caches."""
        keys = self._named | self._django
        self._named.clear()
        # An error does not stop the other resets. If a database has two names, its oldest snapshot is restored last.
        with contextlib.ExitStack() as resets:
            for key in filter(keys.__contains__, self._snapshots):
                resets.callback(_restore, self._snapshots[key])
        if self._outbox is not None:
            vars(sys.modules["django.core.mail"])["outbox"][:] = self._outbox
        for key, table in local_cache_tables().items():
            table.clear()
            table.update(self._caches.get(key, {}))

    def count_mails(self) -> int:
        """Return how many mails the present run has added to Django's outbox."""
        if self._outbox is None:
            return 0
        return len(sys.modules["django.core.mail"].outbox) - len(self._outbox)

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
        path.write_bytes(image_of(connection))
        self._keep(path, SqliteSnapshot(path))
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
            # Django's option `assume_role` sets a role.
            [role] = connection.execute("SELECT quote_ident(nullif(current_user, session_user))").fetchone()
            self._keep(address, PostgresSnapshot(connector_like(connection), role))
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
