"""Restores the rows of a PostgreSQL database.

A reset is one transaction. It turns off the triggers and rules of the tables that have changed, replaces their rows,
turns them on again, and compares the rows with the snapshot. What would make that fail is refused before the first run.
"""

# ruff: noqa: S608 - the server has quoted all names

from __future__ import annotations

import contextlib
import graphlib
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

from coterie.testing._runner import UnfitTestError

# Values must survive the way through text, and a policy must raise an error rather than hide rows.
_SETTINGS = """
    SET LOCAL lock_timeout = '2s'; SET LOCAL statement_timeout = 0; SET LOCAL synchronous_commit = off;
    SET LOCAL extra_float_digits = 3; SET LOCAL DateStyle = ISO; SET LOCAL IntervalStyle = postgres;
    SET LOCAL row_security = off; SET CONSTRAINTS ALL DEFERRED
"""
# This turns off foreign keys and ordinary triggers. It needs a superuser, or a grant.
_AS_REPLICA = "SET LOCAL session_replication_role = replica"
# The tables of extensions belong to those.
_RELATIONS = """
    SELECT format('%I.%I', nspname, relname) AS name, pg_class.oid, relkind::text AS kind,
        relforcerowsecurity AND row_security_active(pg_class.oid) AS forces_policies
    FROM pg_class JOIN pg_namespace ON relnamespace = pg_namespace.oid
    WHERE relkind IN ('r', 'p', 'm', 'S') AND relispopulated AND nspname !~ '^pg_' AND nspname != 'information_schema'
    AND (relkind != 'm' OR has_schema_privilege(relnamespace, 'USAGE') AND has_table_privilege(pg_class.oid, 'SELECT'))
    AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e')
    ORDER BY 1
"""
_TABLES = """
    SELECT oid,
        (SELECT coalesce(string_agg(quote_ident(attname), ', ' ORDER BY attnum), '') FROM pg_attribute
            WHERE attrelid = pg_class.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''),
        EXISTS (SELECT FROM pg_partition_ancestors(pg_class.oid) WHERE has_any_column_privilege(relid, 'INSERT, UPDATE'))
            OR has_any_column_privilege(oid, 'INSERT, UPDATE') OR has_table_privilege(oid, 'DELETE, TRUNCATE'),
        has_table_privilege(oid, 'INSERT') AND has_table_privilege(oid, 'DELETE'),
        EXISTS (SELECT FROM pg_constraint WHERE conrelid = pg_class.oid AND (contype = 'c' OR NOT convalidated))
    FROM pg_class WHERE oid = ANY(%s::oid[])
"""
# A foreign key of a partitioned table holds for each partition.
_FOREIGN_KEYS = """
    SELECT coalesce(child.relid::oid, conrelid), coalesce(parent.relid::oid, confrelid), condeferrable
    FROM pg_constraint LEFT JOIN LATERAL pg_partition_tree(conrelid) child ON true
    LEFT JOIN LATERAL pg_partition_tree(confrelid) parent ON true
    WHERE contype = 'f' AND conparentid = 0
"""
# The bits 4 and 8 of a trigger's type, and the types 3 and 4 of a rule, mean INSERT and DELETE.
_HOOKS = """
    SELECT relation, kind, quote_ident(name), mode::text, on_insert, on_delete, pg_has_role(relowner, 'USAGE') FROM (
        SELECT tgrelid, 'TRIGGER', tgname, tgenabled, tgtype & 4 > 0, tgtype & 8 > 0 FROM pg_trigger
            WHERE NOT tgisinternal OR tgconstraint = 0
        UNION ALL SELECT ev_class, 'RULE', rulename, ev_enabled, ev_type = '3', ev_type = '4' FROM pg_rewrite
            WHERE ev_type != '1'
    ) AS hooks (relation, kind, name, mode, on_insert, on_delete) JOIN pg_class ON pg_class.oid = relation
    WHERE mode IN ('A', CASE current_setting('session_replication_role') WHEN 'replica' THEN 'R' ELSE 'O' END::"char")
"""
_HAS_PRIVILEGED_TRIGGER = (
    "SELECT FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid WHERE prosecdef AND tgenabled != 'D'"
)
_SET_SEQUENCES = """
    SELECT setval(name::regclass, value, is_called)
    FROM unnest(%s::text[], %s::bigint[], %s::bool[]) AS sequences (name, value, is_called)
"""
_ENABLE = {"O": "ENABLE", "A": "ENABLE ALWAYS", "R": "ENABLE REPLICA"}
# A reset can change further tables, as when an event trigger logs its ALTER TABLE. The next round restores those.
_ROUNDS_MAX = 3
_REMEDY = "Connect as the owner of the tables, or as a superuser"


class _Relation(NamedTuple):
    name: str
    oid: int
    #: `r` for a table, `p` for a partitioned table, `m` for a materialized view, and `S` for a sequence.
    kind: str
    forces_policies: bool


class _Table(NamedTuple):
    #: The names of the columns that are not generated, with commas.
    columns: str
    may_change: bool
    may_restore: bool
    #: Whether it has constraints that its present rows might violate.
    has_checks: bool


class _Hook(NamedTuple):
    """A trigger or a rule that is active during a reset."""

    relation: int
    kind: str
    name: str
    mode: str
    on_insert: bool
    on_delete: bool
    may_disable: bool


class PostgresSnapshot:
    """The rows and the sequences of a database."""

    def __init__(self, connect: Callable[[], Any], role: str | None = None) -> None:
        import psycopg

        self._connect = connect
        self._role = role
        self.connection = self._open()
        self._name = self.connection.info.dbname
        self._is_replica = False
        # Whether each reset must be the one that was rehearsed, because triggers fire in it.
        self._restores_all = False
        with contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            with self._transaction(commits=False), contextlib.suppress(psycopg.errors.InsufficientPrivilege):
                self._execute(_AS_REPLICA)
                self._is_replica = True
            with self._transaction(commits=False):
                self._take()
            on_error.pop_all()

    def restore(self) -> None:
        """Restore what has changed, and check it."""
        if self.connection.info.transaction_status.name == "IDLE":
            try:
                self._restore()
            except UnfitTestError:
                if not self.connection.broken:
                    raise
            else:
                return
        # An interrupt has left the connection in the middle of a statement, or the server has ended its session.
        self.connection.close()
        self.connection = self._open()
        self._restore()

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()

    def _open(self) -> Any:
        import psycopg

        try:
            return self._connect()
        except psycopg.Error as error:
            raise UnfitTestError(
                f"the database cannot be reset, because connecting failed: {error}"
            ) from error

    def _restore(self) -> None:
        with self._transaction(commits=True):
            relations = self._relations()
            present = {relation.name: relation.oid for relation in relations}
            self._drop_new_tables(relations)
            with self._without_policies(relations):
                versions, stale = self._restore_rows(present)
            self._restore_sequences(present)
        self._versions |= versions
        if lost := sorted({*self._rows, *self._sequences} - present.keys()):
            raise self._refusal(f"the test has dropped or renamed {', '.join(lost)}. The rest is restored")
        if stale:
            raise self._refusal(
                f"the test has refreshed {', '.join(stale)}, which was out of date. The rest is restored. "
                "Refresh it before the test"
            )

    def _execute(self, query: str, parameters: object = None) -> Any:
        return self.connection.execute(query, parameters)

    def _refusal(self, reason: object) -> UnfitTestError:
        return UnfitTestError(f"the database {self._name} cannot be reset: {reason}")

    @contextlib.contextmanager
    def _transaction(self, *, commits: bool) -> Iterator[None]:
        import psycopg

        settings = [_SETTINGS]
        if self._role is not None:
            settings.append(f"SET LOCAL ROLE {self._role}")
        if self._is_replica:
            settings.append(_AS_REPLICA)
        try:
            with self.connection.transaction(force_rollback=not commits):
                self._execute("; ".join(settings))
                yield
        except psycopg.errors.InsufficientPrivilege as error:
            raise self._refusal(f"{error.diag.message_primary}. {_REMEDY}") from error
        except psycopg.Error as error:
            raise self._refusal(error) from error

    def _relations(self) -> list[_Relation]:
        return [*map(_Relation._make, self._execute(_RELATIONS))]

    def _take(self) -> None:
        relations = self._relations()
        self._oids = {relation.name: relation.oid for relation in relations}
        names = {relation.oid: relation.name for relation in relations if relation.kind == "r"}
        self._tables = {names[oid]: _Table(*facts) for oid, *facts in self._execute(_TABLES, [[*names]])}
        # A view that is made from another one was created after it.
        self._views = sorted(
            (each.name for each in relations if each.kind == "m"), key=self._oids.__getitem__
        )
        self._sequences = {
            relation.name: self._execute(f"SELECT last_value, is_called FROM {relation.name}").fetchone()
            for relation in relations
            if relation.kind == "S"
        }
        self._read_foreign_keys(names)
        with self._without_policies(relations):
            self._rows = {name: self._read(name) for name in [*self._tables, *self._views]}
            self._versions = self._read_versions(self._rows)
            self._arrays = {
                name: self._execute(f"SELECT array_agg(each.*)::text FROM ONLY {name} each").fetchone()[0]
                for name in self._tables.keys() - self._order
            }
            self._check_rights(names)

    def _read_foreign_keys(self, names: dict[int, str]) -> None:
        #: Each table with those that it refers to.
        self._parents: dict[str, set[str]] = {name: set() for name in self._tables}
        sorter = graphlib.TopologicalSorter[str](dict.fromkeys(self._tables, ()))
        for child, parent, is_deferrable in [] if self._is_replica else self._execute(_FOREIGN_KEYS):
            if child != parent and child in names and parent in names:
                self._parents[names[child]].add(names[parent])
                if not is_deferrable:
                    sorter.add(names[child], names[parent])
        with contextlib.suppress(graphlib.CycleError):
            sorter.prepare()
        #: The tables that can be filled one by one. The others are in a cycle of foreign keys, or depend on one.
        self._order: list[str] = []
        while ready := sorter.get_ready():
            self._order += ready
            sorter.done(*ready)

    def _check_rights(self, names: dict[int, str]) -> None:
        """Refuse a database that a run could change for good."""
        if self._execute("SHOW transaction_read_only").fetchone()[0] == "on":
            raise self._refusal("the connection is read-only. Name one that may write")
        writable = {name for name, table in self._tables.items() if table.may_change}
        # In both cases, the application writes with other rights than this user has.
        if not writable or self._execute(_HAS_PRIVILEGED_TRIGGER).rowcount:
            writable = {*self._tables}
        writable = self._with_children(writable)
        if denied := sorted(name for name in writable if not self._tables[name].may_restore):
            raise self._refusal(
                f"this user may not delete and insert the rows of {', '.join(denied)}. {_REMEDY}"
            )
        self._restore_sequences(self._oids)
        for hook in map(_Hook._make, self._execute(_HOOKS).fetchall()):
            if hook.may_disable or (table := names.get(hook.relation, "")) not in writable:
                continue
            if hook.on_delete:
                raise self._refusal(
                    f"this user may not turn off the {hook.kind.lower()} {hook.name} of {table}. {_REMEDY}"
                )
            self._restores_all |= hook.on_insert and bool(self._rows[table])
        self._writable = writable
        self._rehearse({name for name in writable if self._restores_all or self._is_doubtful(name)})

    def _is_doubtful(self, table: str) -> bool:
        return bool(self._rows[table]) and (self._tables[table].has_checks or table in self._arrays)

    def _rehearse(self, tables: set[str]) -> None:
        """Try a reset, which the caller rolls back."""
        if not tables:
            return
        try:
            with self.connection.transaction(force_rollback=True):
                self._replace_rows(self._with_children(tables), self._oids)
        finally:
            self._restore_sequences(self._oids)  # a rollback does not undo a trigger's nextval

    def _read(self, name: str) -> bytes:
        source = self._target(name) if name in self._tables else f"(TABLE {name})"
        with self.connection.cursor().copy(f"COPY {source} TO STDOUT") as copy:
            return b"".join(copy)

    def _target(self, table: str) -> str:
        columns = self._tables[table].columns
        return f"{table} ({columns})" if columns else table

    def _read_versions(self, names: Collection[str]) -> dict[str, object]:
        """Return for each table something that changes with its rows: their number, and the transactions that wrote them."""
        query = " UNION ALL ".join(
            f"SELECT {number}, count(*), sum(xmin::text::bigint) FROM ONLY {name}"
            for number, name in enumerate(names)
        )
        rows = sorted(self._execute(query)) if query else []
        return {name: row[1:] for name, row in zip(names, rows, strict=True)}

    def _drop_new_tables(self, relations: list[_Relation]) -> None:
        known = {*self._oids, *self._oids.values()}
        if created := [
            each for each in relations if each.kind in "rp" and known.isdisjoint((each.name, each.oid))
        ]:
            self._execute(f"DROP TABLE {', '.join(each.name for each in created)} CASCADE")

    def _restore_rows(self, present: dict[str, int]) -> tuple[dict[str, object], list[str]]:
        """Return the new versions, and the materialized views that do not have their old rows again."""
        names = [name for name in self._rows if name in present]
        expected = {name: self._versions[name] for name in names}
        stale: list[str] = []
        changed: set[str] = set()
        for _ in range(_ROUNDS_MAX + 1):
            versions = self._read_versions(names)
            changed = {name for name in names if versions[name] != expected[name]}
            if not changed:
                return versions, stale
            tables = changed & self._tables.keys()
            if tables and self._restores_all:
                tables |= self._writable
            tables = self._with_children(tables) & present.keys()
            has_hooks = bool(tables) and self._replace_rows(tables, present)
            for view in filter(changed.__contains__, self._views):
                self._execute(f"REFRESH MATERIALIZED VIEW {view}")
                if not self._has_old_rows(view):
                    stale.append(view)
            expected |= self._read_versions(sorted(tables | changed))
            if not has_hooks:  # nothing can have changed another table
                return expected, stale
        raise self._refusal(f"triggers keep changing {', '.join(sorted(changed))}. {_REMEDY}")

    def _replace_rows(self, tables: set[str], oids: dict[str, int]) -> bool:
        """Replace the rows of some tables, and check them. Return whether those have triggers or rules."""
        names = {oids[table]: table for table in tables}
        hooks = [hook for hook in map(_Hook._make, self._execute(_HOOKS)) if hook.relation in names]
        switches = [(f"ALTER TABLE ONLY {names[hook.relation]}", hook) for hook in hooks if hook.may_disable]
        steps = ["SET CONSTRAINTS ALL DEFERRED"]
        steps += [f"{alter} DISABLE {hook.kind} {hook.name}" for alter, hook in switches]
        steps.append(_as_one_statement([f"DELETE FROM ONLY {table}" for table in sorted(tables)]))
        self._execute("; ".join(steps))
        self._insert_rows({table for table in tables if self._rows[table]})
        steps = ["SET CONSTRAINTS ALL IMMEDIATE"]  # a table with pending checks cannot be altered
        steps += [f"{alter} {_ENABLE[hook.mode]} {hook.kind} {hook.name}" for alter, hook in switches]
        self._execute("; ".join(steps))
        if wrong := sorted(table for table in tables if not self._has_old_rows(table)):
            raise self._refusal(
                f"the rows of {', '.join(wrong)} change when they are written back, as by a trigger. {_REMEDY}"
            )
        return bool(hooks)

    def _insert_rows(self, tables: set[str]) -> None:
        from psycopg import sql

        for table in filter(tables.__contains__, self._order):
            with self.connection.cursor().copy(f"COPY {self._target(table)} FROM STDIN") as copy:
                copy.write(self._rows[table])
        inserts = [
            f"INSERT INTO {self._target(table)} OVERRIDING SYSTEM VALUE SELECT {self._tables[table].columns} "
            f"FROM unnest({sql.quote(self._arrays[table], self.connection)}::{table}[])"
            for table in sorted(tables & self._arrays.keys())
        ]
        if inserts:
            self._execute(_as_one_statement(inserts))

    def _has_old_rows(self, name: str) -> bool:
        rows = self._read(name)
        return rows == self._rows[name] or sorted(rows.split(b"\n")) == sorted(self._rows[name].split(b"\n"))

    def _restore_sequences(self, present: Collection[str]) -> None:
        if states := [(name, *state) for name, state in self._sequences.items() if name in present]:
            self._execute(_SET_SEQUENCES, [list(column) for column in zip(*states, strict=True)])

    @contextlib.contextmanager
    def _without_policies(self, relations: list[_Relation]) -> Iterator[None]:
        """Let the owner see all rows. After an error, the rollback puts the policies back in force."""
        tables = [each.name for each in relations if each.forces_policies and each.name in self._tables]
        for table in tables:
            self._execute(f"ALTER TABLE ONLY {table} NO FORCE ROW LEVEL SECURITY")
        yield
        for table in tables:
            self._execute(f"ALTER TABLE ONLY {table} FORCE ROW LEVEL SECURITY")

    def _with_children(self, tables: set[str]) -> set[str]:
        """Add the tables that refer to some tables."""
        while children := {name for name, parents in self._parents.items() if parents & tables} - tables:
            tables = tables | children
        return tables


def _as_one_statement(statements: list[str]) -> str:
    """Join statements, so that foreign keys are checked only after the last."""
    *first, last = statements
    steps = ", ".join(f"step{number} AS ({statement})" for number, statement in enumerate(first))
    return f"WITH {steps} {last}" if first else last
