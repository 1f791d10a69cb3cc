"""Transactions and their recovery with each driver that the docs name, against real servers."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from database_servers import Mariadb, Pgbouncer, Postgres, psycopg

import coterie
import coterie.aio
from coterie._cluster.recipes.transactions.drivers_sync import Part
from coterie.client import Client
from support.cluster.archives import run_command
from support.programs import run_python
from support.waiting import eventually

sqlalchemy = pytest.importorskip("sqlalchemy", reason="`make test-servers` installs it")
psycopg2 = pytest.importorskip("psycopg2", reason="`make test-servers` installs it")
orm = pytest.importorskip("sqlalchemy.orm")

DRIVERS = ["psycopg", "psycopg2", "mariadb"]
# A driver's own connection, or one of SQLAlchemy's objects on top of it.
LAYERS = ["plain", "raw", "connection", "session"]
ALL = [f"{driver} {layer}" for driver in DRIVERS for layer in LAYERS]
ON_POSTGRES = [kind for kind in ALL if kind.startswith("psycopg")]
SESSIONS = [f"{driver} session" for driver in DRIVERS]


class Base(orm.DeclarativeBase):  # type: ignore[name-defined]
    pass


class Sold(Base):
    __tablename__ = "sold"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True, autoincrement=False)


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    with Postgres() as server:
        with psycopg.connect(server.address, autocommit=True) as connection:
            connection.execute("CREATE DATABASE other")
        yield server


@pytest.fixture(scope="module")
def mariadb(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mariadb]:
    with contextlib.closing(Mariadb(tmp_path_factory.mktemp("mariadb"))) as server:
        yield server


@pytest.fixture
def client() -> Iterator[Client]:
    with coterie.connect("memory:", timeout=30) as client:
        yield client


def run(connection: Any, statement: str) -> Any:
    if hasattr(connection, "in_transaction"):
        return connection.execute(sqlalchemy.text(statement))
    cursor = connection.cursor()
    cursor.execute(statement)
    return cursor


class Database:
    """A database with an empty table `sold`, and connections of one kind to it."""

    def __init__(self, server: Any, kind: str, closing: contextlib.ExitStack, name: str = "postgres") -> None:
        driver, self._layer = kind.split()
        self._closing, self._is_mariadb = closing, driver == "mariadb"
        if self._is_mariadb:
            self.plain, dialect = server.connect, "mariadb+mariadbconnector"
        else:
            address = f"{server.address} dbname={name}"
            module = psycopg if driver == "psycopg" else psycopg2
            self.plain, dialect = lambda: module.connect(address), f"postgresql+{driver}"
        self.engine = sqlalchemy.create_engine(f"{dialect}://", creator=self.plain)
        closing.callback(self.engine.dispose)
        with contextlib.closing(self.plain()) as connection:
            run(connection, "CREATE TABLE IF NOT EXISTS sold (id int PRIMARY KEY)")
            run(connection, "DELETE FROM sold")
            connection.commit()

    def connect(self) -> Any:
        connection = {
            "plain": self.plain,
            "raw": self.engine.raw_connection,
            "connection": self.engine.connect,
            "session": lambda: orm.Session(self.engine),
        }[self._layer]()
        self._closing.callback(close, connection)
        return connection

    def _column(self, query: str) -> list[Any]:
        with contextlib.closing(self.plain()) as connection:
            return [row[0] for row in run(connection, query).fetchall()]

    def sold(self) -> list[int]:
        """The committed rows. Nothing may be left prepared."""
        assert not self.prepared()
        return self._column("SELECT id FROM sold ORDER BY id")

    def prepared(self) -> int:
        return len(self._column("XA RECOVER" if self._is_mariadb else "SELECT gid FROM pg_prepared_xacts"))


def close(connection: Any) -> None:
    with contextlib.suppress(Exception):  # mariadb refuses to close a connection twice
        connection.close()


@pytest.fixture
def closing() -> Iterator[contextlib.ExitStack]:
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def stock(postgres: Postgres, closing: contextlib.ExitStack) -> Database:
    """The other side of each transaction."""
    return Database(postgres, "psycopg plain", closing, "other")


@pytest.fixture
def sales(request: pytest.FixtureRequest, closing: contextlib.ExitStack) -> Database:
    server = request.getfixturevalue("mariadb" if request.param.startswith("mariadb") else "postgres")
    return Database(server, request.param, closing)


def sell(
    client: Client, number: int, *connections: Any, then: Callable[[], object] = bool, writes: bool = True
) -> None:
    with coterie.transaction(client, *connections):
        for connection in connections:
            run(connection, f"INSERT INTO sold VALUES ({number})" if writes else "SELECT * FROM sold").close()
        then()


def lose_the_connections(
    client: Client, number: int, *connections: Any, step: str = "commit", writes: bool = True
) -> None:
    """Let all connections break when their parts are prepared, before the commit or before a rollback."""

    def broken(*_: object) -> None:
        raise ConnectionError("the connection broke")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"coterie._cluster.recipes.transactions.drivers_sync.Part.{step}", broken)
        if step == "roll_back":
            patch.setattr(coterie.DatabaseTransaction, "_decide", lambda _: False)
        with pytest.raises(coterie.CoterieError, match="recover"):
            sell(client, number, *connections, writes=writes)


def recover(client: Client, *connections: Any) -> list[str]:
    """Return the outcomes. MariaDB takes a moment to notice that a connection has ended."""
    outcomes, end = [], time.monotonic() + 30
    while parts := coterie.recover(client, *connections):
        assert time.monotonic() < end
        outcomes += [part.outcome for part in parts if part.outcome != "in progress"]
    return outcomes


@pytest.mark.parametrize("sales", ALL, indirect=True)
def test_both_databases_change_or_none_and_the_connections_stay_usable(
    client: Client, stock: Database, sales: Database
) -> None:
    one, other = stock.connect(), sales.connect()
    sell(client, 1, one, other)
    with pytest.raises(ZeroDivisionError):
        sell(client, 2, one, other, then=lambda: 1 / 0)
    with pytest.raises(Exception, match=r"(?i)duplicate"):
        sell(client, 3, one, other, then=lambda: run(other, "INSERT INTO sold VALUES (1)"))
    run(other, "INSERT INTO sold VALUES (4)")
    other.commit()
    with pytest.raises(Exception, match="commit"):
        sell(client, 5, one, other, then=other.commit)
    sell(client, 6, one, other)
    with coterie.transaction(client, one, other):
        run(one, "INSERT INTO sold VALUES (7)")  # the other side stays read-only
    assert (stock.sold(), sales.sold()) == ([1, 6, 7], [1, 4, 6])


@pytest.mark.parametrize("sales", ALL, indirect=True)
def test_recovery_carries_out_the_stored_decision(client: Client, stock: Database, sales: Database) -> None:
    lose_the_connections(client, 1, stock.connect(), sales.connect())
    lose_the_connections(client, 2, stock.connect(), sales.connect(), step="roll_back")
    one, other = stock.connect(), sales.connect()
    assert sorted(recover(client, other)) == ["committed", "rolled back"]
    assert stock.prepared() == 2, "the parts of another database are left to a connection to it"
    assert sorted(recover(client, one, other)) == ["committed", "rolled back"]
    sell(client, 3, one, other)
    assert stock.sold() == sales.sold() == [1, 3]


@pytest.mark.parametrize("sales", ON_POSTGRES[:1], indirect=True)
def test_recovery_works_in_a_full_store_and_leaves_a_living_process_alone(sales, monkeypatch):
    with coterie.Cluster(1, quota=100_000, timeout=30) as cluster, cluster.connect(timeout=30) as other:
        with cluster.connect(timeout=30) as client:
            monkeypatch.setattr(coterie.DatabaseTransaction, "_hand_over", lambda *_: None)
            lose_the_connections(client, 1, sales.connect())
            with pytest.raises(coterie.QuotaError):
                other.kv["ballast"] = bytes(200_000)
            assert [part.outcome for part in coterie.recover(other, sales.connect())] == ["in progress"]
        assert recover(other, sales.connect()) == ["committed"]
    assert sales.sold() == [1]


@pytest.mark.parametrize("sales", ["psycopg plain", "mariadb plain"], indirect=True)
def test_a_restored_cluster_follows_stored_decisions_and_presumes_no_other(sales, tmp_path):
    backup, restored = tmp_path / "backup", tmp_path / "restored"
    with coterie.connect(url := f"local:{tmp_path / 'old'}", timeout=30) as old:
        lose_the_connections(old, 1, sales.connect())
        run_command("backup", url, backup)
        lose_the_connections(old, 2, sales.connect())
        lose_the_connections(old, 3, sales.connect(), step="roll_back")
    run_command("restore", backup, "--name", "local", "--data-dir", restored)
    with coterie.connect(f"local:{restored}", timeout=30) as client:
        sell(client, 4, connection := sales.connect())
        first, second, third = sorted(coterie.recover(client, connection))
        assert [first.outcome, second.outcome, third.outcome] == ["committed", *["of another cluster"] * 2]
        client.kv[f"coterie/transaction/{second.transaction}"] = "committed"
        client.kv[f"coterie/transaction/{third.transaction}"] = "roll back"
        with pytest.raises(coterie.RequestError, match='store "commit" or "roll back"'):
            coterie.recover(client, connection)
        client.kv[f"coterie/transaction/{second.transaction}"] = "commit"
        assert recover(client, connection) == ["committed"]
    assert sales.sold() == [1, 2, 4]


@pytest.mark.parametrize("sales", ["psycopg plain", "mariadb plain"], indirect=True)
@pytest.mark.parametrize("is_live", [False, True], ids=["of a closed store", "of a store in use"])
def test_a_copied_directory_leaves_later_parts_alone(sales, tmp_path, is_live):
    def start(directory: str) -> coterie.Member:
        return coterie.Member("a", listen="127.0.0.1:0", data_dir=tmp_path / directory, timeout=30)

    with start("original") as member:
        sell(member, 1, sales.connect())
    with contextlib.ExitStack() as stack:
        if is_live:
            old = (member := stack.enter_context(start("original"))).kv.count("coterie/transaction/")
            sell(member, 0, sales.connect(), writes=False)
            # Wait for the deletion in the background, because a member refuses a torn copy.
            eventually(lambda: member.kv.count("coterie/transaction/") == old)
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        if not is_live:
            member = stack.enter_context(start("original"))
        lose_the_connections(member, 2, sales.connect())
    with start("copy") as member:
        assert [part.outcome for part in coterie.recover(member, sales.connect())] == ["of another cluster"]
    with start("original") as member:
        assert recover(member, sales.connect()) == ["committed"]


@pytest.mark.parametrize("sales", ["psycopg plain"], indirect=True)
@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_part_without_an_intent_is_rolled_back_if_the_store_has_seen_its_process(
    client, sales, is_compacted
):
    def prepare_as_release_0_9(coordinator: str) -> None:
        with contextlib.closing(sales.plain()) as connection:
            connection.tpc_begin(connection.xid(0x636F74, f"here.{coordinator}.0", "0"))
            connection.tpc_prepare()

    def outcomes() -> list[str]:
        return [part.outcome for part in sorted(coterie.recover(client, sales.connect()))]

    client.kv["coterie/transaction/cluster"] = "here"
    with client.lock("coterie/coordinator/seen"):
        prepare_as_release_0_9("seen")
        if is_compacted:
            client.compact(client.kv.put("other", ""))
        assert outcomes() == ["in progress"]
    prepare_as_release_0_9("unseen")
    assert outcomes() == ["rolled back", "of another cluster"]
    assert outcomes() == ["of another cluster"]
    client.kv["coterie/transaction/here.unseen.0"] = "roll back"
    assert outcomes() == ["rolled back"]


@pytest.mark.parametrize("sales", ["psycopg plain"], indirect=True)
def test_recovery_does_not_report_a_part_that_its_own_process_has_ended(sales):
    def list_and_let_the_process_end() -> Any:
        xids = inner.tpc_recover()
        is_listed.set()
        selling.result()
        seller.close()
        return xids

    def commit_late() -> None:
        assert is_listed.wait(30)
        psycopg.Connection.tpc_commit(connection)

    connection, inner, is_listed = sales.connect(), sales.connect(), threading.Event()
    connection.tpc_commit = commit_late
    with coterie.Cluster(1) as cluster, cluster.connect() as other, ThreadPoolExecutor() as threads:
        seller = cluster.connect(timeout=30)
        selling = threads.submit(sell, seller, 1, connection)
        eventually(sales.prepared)
        # Without `pgconn` and `info`, each listed part counts as one of this database.
        late = OtherDriver(inner, tpc_recover=list_and_let_the_process_end, pgconn=None, info=None)
        assert coterie.recover(other, late) == []
    assert sales.sold() == [1]


@pytest.mark.parametrize("sales", [f"{driver} plain" for driver in DRIVERS], indirect=True)
def test_recovery_reports_a_part_that_was_ended_by_hand(client, sales, monkeypatch):
    def end_after_an_operator(part: Any, xid: Any, *, commit: bool) -> bool:
        eventually(lambda: end(type(part)(sales.connect()), xid, commit=False))
        return end(part, xid, commit=commit)

    lose_the_connections(client, 1, sales.connect())
    end = Part.end
    monkeypatch.setattr(Part, "end", end_after_an_operator)
    assert recover(client, sales.connect()) == ["ended by hand"]
    assert sales.sold() == []


@pytest.mark.parametrize("sales", ["psycopg plain", "psycopg2 plain", "psycopg session"], indirect=True)
def test_recovery_goes_on_after_a_part_that_it_may_not_end(client, postgres, stock, sales):
    def as_clerk() -> Any:
        connection = sales.connect()
        run(connection, "SET ROLE clerk")
        connection.commit()
        return connection

    with psycopg.connect(postgres.address, autocommit=True) as admin:
        with contextlib.suppress(psycopg.errors.DuplicateObject):
            admin.execute("CREATE ROLE clerk")
        admin.execute("GRANT ALL ON sold TO clerk")
    lose_the_connections(client, 1, sales.connect(), stock.connect())
    lose_the_connections(client, 2, as_clerk())
    (broken := stock.connect()).close()
    with pytest.raises(Exception, match=r"(?s)permission denied.*in database 0.*'committed'.*closed"):
        coterie.recover(client, as_clerk(), broken, stock.connect())
    assert sales.prepared() == 1
    sales.engine.dispose()
    assert recover(client, sales.connect()) == ["committed"]
    assert (stock.sold(), sales.sold()) == ([1], [1, 2])


@pytest.mark.parametrize(
    "sales", [f"{driver} {layer}" for driver in DRIVERS for layer in ("plain", "session")], indirect=True
)
def test_the_timeout_ends_a_deadlock_between_two_databases(client, stock, sales):
    def sell_in_order(timeout: float, *connections: Any) -> None:
        with coterie.transaction(client, *connections, timeout=timeout):
            run(connections[0], "INSERT INTO sold VALUES (1)")
            meeting.wait()
            run(connections[1], "INSERT INTO sold VALUES (1)")

    meeting = threading.Barrier(2, timeout=30)
    with ThreadPoolExecutor() as threads:
        winner = threads.submit(sell_in_order, 25, sales.connect(), stock.connect())
        with pytest.raises(Exception, match=r"(?is)lock (wait )?timeout.*pass a greater timeout"):
            sell_in_order(0.3, stock.connect(), sales.connect())
        winner.result()
    assert stock.sold() == sales.sold() == [1]


@pytest.mark.parametrize("sales", [f"{driver} plain" for driver in DRIVERS], indirect=True)
@pytest.mark.parametrize("fails", [False, True])
def test_waits_are_limited_only_over_several_databases_and_without_a_limit_of_the_program(
    client, stock, sales, fails
):
    def limit() -> str:
        value = run(
            other, "SELECT @@innodb_lock_wait_timeout" if is_mariadb else "SHOW lock_timeout"
        ).fetchone()[0]
        return str(value).removesuffix("s")

    def limits(*connections: Any) -> tuple[str, str]:
        with contextlib.suppress(ZeroDivisionError), coterie.transaction(client, *connections, timeout=7):
            inside = limit()
            _ = 1 / (not fails)
        after = limit()
        other.rollback()
        return inside, after

    one, other = stock.connect(), sales.connect()
    is_mariadb = hasattr(other, "tpc_state")
    default = "50" if is_mariadb else "0"
    assert limits(other) == (default, default)
    assert limits(one, other) == ("7", default)
    for own in "7", "55":
        run(other, f"SET innodb_lock_wait_timeout = {own}" if is_mariadb else f"SET lock_timeout = '{own}s'")
        other.commit()
        assert limits(one, other) == (own, own)


@pytest.mark.parametrize("sales", ON_POSTGRES, indirect=True)
def test_a_block_may_choose_its_isolation_level_and_use_savepoints(client, stock, sales):
    with coterie.transaction(client, stock.connect(), other := sales.connect()):
        run(other, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        run(other, "SAVEPOINT a; INSERT INTO sold VALUES (1); ROLLBACK TO a; INSERT INTO sold VALUES (2)")
    assert sales.sold() == [2]


@pytest.mark.parametrize(
    "sales", [f"{driver} {layer}" for driver in DRIVERS[:2] for layer in ("plain", "session")], indirect=True
)
@pytest.mark.parametrize("statement", ["ROLLBACK; BEGIN", "ROLLBACK AND CHAIN", "COMMIT AND CHAIN"])
def test_a_part_that_was_replaced_by_a_new_transaction_is_reported(client, stock, sales, statement):
    one, other = stock.connect(), sales.connect()
    with pytest.raises(coterie.RequestError, match=r"COMMIT or ROLLBACK .* database 1") as caught:
        sell(client, 1, one, other, then=lambda: run(other, statement))
    assert not hasattr(caught.value, "__notes__")
    with pytest.raises(ZeroDivisionError, match=r"COMMIT or ROLLBACK .* database 1"):
        sell(client, 2, one, other, then=lambda: run(other, statement) and 1 / 0)
    with pytest.raises(Exception, match="division by zero") as caught:
        sell(client, 3, one, other, then=lambda: run(other, f"{statement}; SELECT 1 / 0"))
    assert hasattr(caught.value, "__notes__") == ("COMMIT" in statement)
    sell(client, 4, one, other)
    assert (stock.sold(), sales.sold()) == ([4], [1, 2, 3, 4] if "COMMIT" in statement else [4])


@pytest.mark.parametrize("sales", ["psycopg plain"], indirect=True)
def test_a_pipeline_hides_neither_a_rollback_nor_a_commit(client, stock, sales):
    one, other = stock.connect(), sales.connect()
    one.prepare_threshold = 0
    with other.pipeline():
        sell(client, 1, one, other)
        assert sales.sold() == [1]
        with pytest.raises(coterie.RequestError, match="COMMIT or ROLLBACK"):
            sell(client, 2, one, other, then=lambda: [run(other, each) for each in ("ROLLBACK", "BEGIN")])
        with pytest.raises(psycopg.errors.UniqueViolation):
            sell(client, 3, one, other, then=lambda: run(other, "INSERT INTO sold VALUES (1)"))
        lose_the_connections(client, 4, sales.connect())
        assert recover(client, other) == ["committed"]
        assert (stock.sold(), sales.sold()) == ([1], [1, 4])


@pytest.mark.parametrize("sales", [f"mariadb {layer}" for layer in LAYERS], indirect=True)
@pytest.mark.parametrize("engine", ["MyISAM", "InnoDB"])
@pytest.mark.parametrize("failure", ["block", "prepare", "rollback"])
def test_a_rollback_that_leaves_rows_in_mariadb_is_reported(client, stock, sales, engine, failure):
    def fail() -> None:
        run(other, "INSERT INTO log VALUES (1)")
        if failure == "rollback":
            other.rollback()
        _ = 1 / (failure == "prepare")

    with contextlib.closing(sales.plain()) as admin:
        run(admin, f"CREATE OR REPLACE TABLE log (n int) ENGINE={engine}")
        one, other = stock.connect(), sales.connect()
        one.tpc_prepare = lambda: 1 / 0
        with pytest.raises((ZeroDivisionError, admin.Error, sqlalchemy.exc.DBAPIError)) as caught:
            sell(client, 1, one, other, then=fail)
        is_kept = bool(run(admin, "SELECT * FROM log").fetchall())
    is_reported = "incomplete in database 1" in str(getattr(caught.value, "__notes__", ""))
    assert is_kept == is_reported == (engine == "MyISAM")


@pytest.mark.parametrize("sales", ["mariadb plain"], indirect=True)
def test_a_mariadb_that_forgets_prepared_parts_is_refused(client, stock, sales, monkeypatch):
    one, other = stock.connect(), sales.connect()
    with monkeypatch.context() as patch:
        patch.setattr(type(other), "server_version", 100501)
        with pytest.raises(coterie.ConfigError, match=r"upgrade it to 10\.5\.2"):
            sell(client, 1, one, other)
    sell(client, 2, one, other)
    assert stock.sold() == sales.sold() == [2]


def test_errors_about_arguments_show_no_password(client):
    address = "postgresql://app:hunter2@localhost/shop"
    for arguments in (
        (client, address),
        (client, address, address),
        (address, 1),
        (client, {"password": "hunter2"}),
    ):
        with pytest.raises(coterie.ConfigError) as caught:
            coterie.transaction(*arguments)
        assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("sales", ON_POSTGRES, indirect=True)
@pytest.mark.parametrize("statement", ["INSERT INTO sold VALUES (1)", "ROLLBACK"])
def test_a_part_that_postgres_has_given_up_rolls_everything_back(
    client: Client, stock: Database, sales: Database, statement: str
) -> None:
    def give_up() -> None:
        with contextlib.suppress(Exception):
            run(other, statement)

    one, other = stock.connect(), sales.connect()
    with pytest.raises(coterie.RequestError, match="database 1"):
        sell(client, 1, one, other, then=give_up)
    sell(client, 2, one, other)
    assert stock.sold() == sales.sold() == [2]


@pytest.mark.parametrize("sales", ALL, indirect=True)
def test_a_transaction_of_the_program_is_refused_and_stays(
    client: Client, stock: Database, sales: Database
) -> None:
    one, other = stock.connect(), sales.connect()
    run(other, "INSERT INTO sold VALUES (1)")
    with pytest.raises(Exception, match="transaction"):
        sell(client, 2, one, other)
    other.commit()
    assert (stock.sold(), sales.sold()) == ([], [1])


@pytest.mark.parametrize("sales", SESSIONS, indirect=True)
def test_a_session_is_flushed_and_runs_its_hooks_as_in_a_commit(
    client: Client, stock: Database, sales: Database
) -> None:
    sessions = orm.scoped_session(orm.sessionmaker(sales.engine))
    one, committed, row = stock.connect(), [], Sold(id=1)
    sqlalchemy.event.listen(sessions(), "before_commit", lambda session: session.add(Sold(id=2)))
    sqlalchemy.event.listen(sessions(), "after_commit", lambda _: committed.append(sales.sold()))
    with coterie.transaction(client, one, sessions):
        sessions.add(row)
    assert committed == [[1, 2]]
    assert sqlalchemy.inspect(row).expired
    assert sales.engine.pool.checkedout() == 0


@pytest.mark.parametrize("sales", SESSIONS, indirect=True)
def test_a_failed_flush_rolls_everything_back_unless_a_savepoint_limits_it(
    client: Client, stock: Database, sales: Database
) -> None:
    def flush_a_duplicate(scope: Callable[[], Any]) -> None:
        with contextlib.suppress(sqlalchemy.exc.IntegrityError), scope():
            session.add(Sold(id=1))
            session.flush()

    one, session = stock.connect(), sales.connect()
    with pytest.raises(sqlalchemy.exc.IntegrityError):
        sell(client, 1, one, session, then=lambda: session.add(Sold(id=1)))
    with pytest.raises(coterie.RequestError, match="failed in database 1"):
        sell(client, 1, one, session, then=lambda: flush_a_duplicate(contextlib.nullcontext))
    for give_up in session.rollback, session.close:
        with pytest.raises(coterie.RequestError, match="was aborted"):
            sell(client, 1, one, session, then=give_up)
    assert stock.sold() == sales.sold() == []
    sell(client, 1, one, session, then=lambda: flush_a_duplicate(session.begin_nested))
    assert stock.sold() == sales.sold() == [1]


@pytest.mark.parametrize("sales", SESSIONS, indirect=True)
@pytest.mark.parametrize("hook", ["before_commit", "before_flush", "after_flush"])
@pytest.mark.parametrize("order", [1, -1])
def test_what_a_hook_adds_to_another_session_is_committed(client, stock, sales, hook, order):
    commits = []
    with orm.Session(stock.engine) as audit:
        session = sales.connect()
        sqlalchemy.event.listen(session, hook, lambda *_: audit.add(Sold(id=2)))
        sqlalchemy.event.listen(audit, "before_commit", commits.append)
        with coterie.transaction(client, *(session, audit)[::order]):
            session.add(Sold(id=1))
    assert (sales.sold(), stock.sold(), commits) == ([1], [2], [audit])


@pytest.mark.parametrize("sales", SESSIONS[:1], indirect=True)
def test_hooks_that_feed_each_other_forever_roll_everything_back(client, stock, sales):
    numbers = iter(range(1, 1000))
    with orm.Session(stock.engine) as one:
        other = sales.connect()
        sqlalchemy.event.listen(one, "before_flush", lambda *_: other.add(Sold(id=next(numbers))))
        sqlalchemy.event.listen(other, "before_flush", lambda *_: one.add(Sold(id=next(numbers))))
        with (
            pytest.raises(coterie.RequestError, match="100 flushes"),
            coterie.transaction(client, one, other),
        ):
            one.add(Sold(id=0))
    assert stock.sold() == sales.sold() == []


@pytest.mark.parametrize("sales", SESSIONS[:1], indirect=True)
def test_a_session_cannot_write_to_a_second_database(
    client: Client, stock: Database, sales: Database
) -> None:
    with (
        orm.Session(sales.engine, binds={Sold: stock.engine}) as session,
        pytest.raises(coterie.RequestError, match="a session for each database"),
    ):
        sell(client, 1, session, then=lambda: session.add(Sold(id=1)))
    assert stock.sold() == sales.sold() == []


@pytest.mark.parametrize("sales", SESSIONS[:1], indirect=True)
def test_a_hook_that_fails_after_the_commit_says_so(client: Client, sales: Database) -> None:
    session = sales.connect()
    sqlalchemy.event.listen(session, "after_commit", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError, match="Everything was committed"):
        sell(client, 1, session)
    assert sales.sold() == [1]


@pytest.mark.parametrize("sales", ["psycopg plain"], indirect=True)
def test_event_loops_use_connections_and_sessions_of_sqlalchemy(
    client: Client, postgres: Postgres, stock: Database, sales: Database
) -> None:
    awaited = pytest.importorskip("sqlalchemy.ext.asyncio")
    engines = [
        awaited.create_async_engine(f"postgresql+psycopg://test@127.0.0.1:{postgres.port}/{name}")
        for name in ("other", "postgres")
    ]

    async def main() -> None:
        async with (
            coterie.aio.connect("memory:", timeout=30) as mine,
            engines[0].connect() as one,
            awaited.AsyncSession(engines[1]) as session,
        ):

            async def sell(number: int, other: int) -> None:
                async with coterie.aio.transaction(mine, one, session):
                    await one.execute(sqlalchemy.insert(Sold).values(id=number))
                    session.add(Sold(id=other))

            await sell(1, 1)
            with pytest.raises(sqlalchemy.exc.IntegrityError):
                await sell(2, 1)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(psycopg.AsyncConnection, "tpc_commit", lambda *_: 1 / 0)
                with pytest.raises(coterie.UnknownOutcomeError):
                    await sell(3, 3)
            assert [part.outcome for part in await coterie.aio.recover(mine, one, session)] == [
                "committed"
            ] * 2
            await sell(4, 4)
            with pytest.raises(coterie.ConfigError, match="wrong kind of connection"):
                coterie.transaction(client, session)
        for engine in engines:
            await engine.dispose()

    asyncio.run(main())
    assert stock.sold() == sales.sold() == [1, 3, 4]


@pytest.mark.parametrize("sales", ["psycopg plain", "psycopg2 plain"], indirect=True)
@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_recovery_finds_parts_behind_an_alias_of_pgbouncer(
    client: Client, postgres: Postgres, sales: Database, tmp_path: Path, mode: str
) -> None:
    with contextlib.closing(Pgbouncer(postgres, tmp_path)) as bouncer:
        # With rows as dicts, as many programs have them.
        if isinstance(sales.connect(), psycopg.Connection):
            options = {"row_factory": psycopg.rows.dict_row, "prepare_threshold": None}
            sales.plain, direct = lambda: psycopg.connect(bouncer.address(mode), **options), sales.plain
        else:
            options = {"cursor_factory": pytest.importorskip("psycopg2.extras").RealDictCursor}
            sales.plain, direct = lambda: psycopg2.connect(bouncer.address(mode), **options), sales.plain
        sell(client, 1, sales.connect())
        lose_the_connections(client, 2, sales.connect())
        assert recover(client, sales.connect()) == ["committed"]
    sales.plain = direct
    assert sales.sold() == [1, 2]


@pytest.mark.parametrize("sales", ["mariadb plain"], indirect=True)
def test_mariadb_completes_a_part_after_its_crash(client: Client, mariadb: Mariadb, sales: Database) -> None:
    lose_the_connections(client, 1, sales.connect())
    mariadb.close()
    mariadb.start()
    busy = sales.connect()
    run(busy, "INSERT INTO sold VALUES (2)")
    with pytest.raises(coterie.RequestError, match="not in a transaction"):
        coterie.recover(client, busy)
    busy.rollback()
    assert recover(client, busy) == ["committed"]
    assert not busy.autocommit
    assert sales.sold() == [1]


@pytest.mark.parametrize("sales", ["mariadb plain"], indirect=True)
def test_mariadb_keeps_a_part_for_its_connection_and_drops_a_read_only_one(
    client: Client, sales: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._cluster.recipes.transactions.drivers_sync.Part.close", lambda _: None)
    lose_the_connections(client, 1, owner := sales.connect(), writes=False)
    assert [part.outcome for part in coterie.recover(client, sales.connect())] == ["in progress"]
    owner.close()
    assert recover(client, sales.connect()) == ["committed"]
    assert sales.sold() == []


@pytest.mark.parametrize("sales", ["mariadb plain"], indirect=True)
def test_mariadb_undoes_only_the_statement_that_fails(
    client: Client, stock: Database, sales: Database
) -> None:
    def fail() -> None:
        for statement in "INSERT INTO sold VALUES (1)", "COMMIT", "ROLLBACK":
            with pytest.raises(other.Error):
                run(other, statement)

    sell(client, 1, stock.connect(), other := sales.connect(), then=fail)
    assert stock.sold() == sales.sold() == [1]


@pytest.mark.parametrize("sales", [f"mariadb {layer}" for layer in LAYERS], indirect=True)
@pytest.mark.parametrize("is_caught", [False, True])
def test_the_victim_of_a_deadlock_in_mariadb_retries_on_its_connection(client, stock, sales, is_caught):
    def deadlock() -> None:
        waiting = threads.submit(run, rival, "INSERT INTO sold VALUES (1)")
        try:
            run(victim, "INSERT INTO sold VALUES (2)")
        except Exception:
            if not is_caught:
                raise
            with contextlib.suppress(Exception):
                run(victim, "INSERT INTO sold VALUES (0)")
        finally:
            waiting.result()

    one, victim = stock.connect(), sales.connect()
    with contextlib.closing(sales.plain()) as rival, ThreadPoolExecutor() as threads:
        run(rival, "INSERT INTO sold SELECT seq FROM seq_2_to_100")  # the smaller transaction is the victim
        with pytest.raises(Exception, match="ROLLBACK ONLY" if is_caught else "Deadlock") as caught:
            sell(client, 1, one, victim, then=deadlock)
        rival.rollback()
    assert not hasattr(caught.value, "__notes__")
    sell(client, 1, one, victim)
    victim.commit()
    assert stock.sold() == sales.sold() == [1]


@pytest.mark.parametrize("sales", ["mariadb plain"], indirect=True)
@pytest.mark.parametrize("reconnects", ["by itself", "on request", "never"])
def test_mariadb_reconnects_in_a_block_only_on_request_and_a_note_says_so(client, stock, sales, reconnects):
    def lose_the_connection_and_go_on() -> None:
        sales.connect().kill(other.connection_id)
        with contextlib.suppress(other.Error):
            run(other, "SELECT SLEEP(30)")
        if reconnects == "on request":
            with contextlib.suppress(other.Error):  # the first attempt in a transaction fails
                other.reconnect()
            other.reconnect()
        with contextlib.suppress(other.Error):
            run(other, "INSERT INTO sold VALUES (2)")

    other = sales.connect()
    other.auto_reconnect = reconnects == "by itself"
    sell(client, 1, other, writes=False)
    assert other.auto_reconnect == (reconnects == "by itself")
    with pytest.raises(other.Error) as caught:
        sell(client, 1, stock.connect(), other, then=lose_the_connection_and_go_on)
    notes = " ".join(caught.value.__notes__)
    assert stock.sold() == []
    assert sales.sold() == ([2] if reconnects == "on request" else [])
    assert ("Nothing is committed" in notes) == (reconnects != "on request")
    assert ("database 1, whose driver may have reconnected" in notes) == (reconnects == "on request")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_connections_of_django_take_part(postgres: Postgres, driver: str) -> None:
    pytest.importorskip("django", reason="`make test-servers` installs it")
    # Django's settings belong to the process, so these tests get their own.
    program = Path(__file__).with_name("programs") / "sell_with_django.py"
    variables = {"COTERIE_TEST_PORT": str(postgres.port), "COTERIE_TEST_DRIVER": driver}
    done = run_python("-m", "pytest", "--noconftest", "-p", "no:django", program, env=variables)
    assert done.returncode == 0, done.stdout + done.stderr


def test_pg8000_and_engines_are_refused(client: Client, postgres: Postgres, stock: Database) -> None:
    pg8000 = pytest.importorskip("pg8000", reason="`make test-servers` installs it")
    engine = sqlalchemy.create_engine(f"postgresql+pg8000://test@127.0.0.1:{postgres.port}/postgres")
    with (
        pg8000.connect("test", host="127.0.0.1", port=postgres.port, database="postgres") as plain,
        orm.Session(engine) as session,
    ):
        for wrong, message in (plain, "pg8000 cannot"), (session, "pg8000 cannot"), (engine, "neither"):
            with pytest.raises(coterie.ConfigError, match=message):
                sell(client, 1, stock.connect(), wrong)
            with pytest.raises(coterie.ConfigError, match=message):
                coterie.recover(client, wrong)
    engine.dispose()
    assert stock.sold() == []


class OtherDriver:
    """A driver that Coterie does not know, with some methods replaced."""

    def __init__(self, connection: Any, **methods: object) -> None:
        self._connection = connection
        vars(self).update(methods)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


@pytest.mark.parametrize("sales", ["psycopg plain"], indirect=True)
def test_another_driver_is_trusted_only_when_nothing_is_left_prepared(
    client: Client, stock: Database, sales: Database
) -> None:
    sell(client, 1, OtherDriver(stock.connect()), OtherDriver(sales.connect()))
    with pytest.raises(coterie.UnknownOutcomeError, match="tpc_recover still lists"):
        sell(
            client,
            2,
            stock.connect(),
            OtherDriver(sales.connect(), tpc_commit=bool, tpc_recover=sales.connect().tpc_recover),
        )
    with pytest.raises(coterie.UnknownOutcomeError, match="tpc_recover still lists"):
        coterie.recover(client, OtherDriver(sales.connect(), tpc_commit=bool))
    assert recover(client, OtherDriver(sales.connect())) == ["committed"]
    assert stock.sold() == sales.sold() == [1, 2]


@pytest.mark.parametrize("sales", ["psycopg plain"], indirect=True)
def test_a_part_that_prepares_as_read_only_is_neither_committed_nor_rolled_back(
    client: Client, stock: Database, sales: Database
) -> None:
    def prepare_as_oracledb() -> bool:
        inner.tpc_rollback()
        return False

    inner, one = sales.connect(), stock.connect()
    reader = OtherDriver(inner, tpc_prepare=prepare_as_oracledb)
    with coterie.transaction(client, one, reader):
        run(one, "INSERT INTO sold VALUES (1)")
    with (
        pytest.raises(ZeroDivisionError),
        coterie.transaction(client, OtherDriver(one, tpc_prepare=lambda: 1 / 0), reader),
    ):
        run(one, "INSERT INTO sold VALUES (2)")
    assert not inner.closed
    assert stock.sold() == [1]


def test_psycopg2_may_return_text_as_bytes(client: Client, postgres: Postgres) -> None:
    with contextlib.closing(psycopg2.connect(postgres.address)) as connection:
        psycopg2.extensions.register_type(psycopg2.extensions.BYTES, connection)
        with coterie.transaction(client, connection):
            run(connection, "CREATE TABLE notes AS SELECT 'tea' AS note")
        assert run(connection, "SELECT note FROM notes").fetchall() == [(b"tea",)]
