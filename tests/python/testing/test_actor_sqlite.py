"""SQLite takes part in simulations."""

import functools
import sqlite3
import time
from contextlib import closing

import pytest

from coterie.testing import actors
from support.actors.database_cases import *  # noqa: F403 - the tests of each database
from support.actors.database_cases import SCHEMA, Database, check_visits, visit
from support.actors.simulation import calm, flaw_of, report_of

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


@pytest.fixture(params=["DELETE", "WAL"])
def database(request, tmp_path):
    path = tmp_path / "site.db"
    connect = functools.partial(lambda: sqlite3.connect(path, check_same_thread=False))
    database = Database(connect, f"sqlite:///{path}", ["BEGIN IMMEDIATE", "SELECT count FROM visits"])
    database.run(f"PRAGMA journal_mode = {request.param}", *SCHEMA)
    return database


@pytest.mark.slow
def test_a_transaction_that_has_read_does_not_wait_to_write(database):
    """SQLite refuses it at once, also between real processes."""
    reads = ["BEGIN", "SELECT count FROM visits"]
    test = actors(seeds=10, faults=[])(check_visits)
    assert "database is locked" in report_of(
        lambda: test(database, lambda: visit(database, reads)), sqlite3.OperationalError
    )


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "seconds"), [("SELECT 1", 5), ("PRAGMA busy_timeout = 20000", 20)])
@calm
def test_a_wait_for_a_lock_times_out_in_simulated_time(world, database, setting, seconds):
    def hold():
        with closing(database.connect()) as connection:
            connection.execute("BEGIN IMMEDIATE")
            time.sleep(100)

    def write():
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            database.run(setting, "DELETE FROM visits")
        return world.now

    world.start(hold)
    world.run(1)
    writer = world.start(write)
    world.run()
    assert writer.result == pytest.approx(1 + seconds)


@calm
def test_an_application_keeps_its_own_classes(world):
    class Cursor(sqlite3.Cursor):
        pass

    class Connection(sqlite3.Connection):
        def cursor(self, factory=Cursor):
            return super().cursor(factory)

    def use():
        with closing(sqlite3.connect(":memory:", factory=Connection)) as connection:
            connection.row_factory = sqlite3.Row
            connection.executescript("CREATE TABLE names (name)")
            with connection:
                connection.executemany("INSERT INTO names VALUES (?)", ([name] for name in "ab"))
            assert isinstance(connection, Connection)
            assert isinstance(cursor := connection.cursor(), Cursor)
            assert [row["name"] for row in cursor.execute("SELECT name FROM names")] == ["a", "b"]

    world.start(use)
    world.run()


def test_state_that_keeps_later_runs_from_writing_is_noticed(tmp_path):
    path = tmp_path / "orders.db"
    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE orders (item)")
    cache = set()

    def order(database):
        database.execute("SELECT 1" if cache else "INSERT INTO orders VALUES (1)")
        cache.add("sold")

    def buy():
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            order(database)

    @actors(seeds=1, faults=[])
    def test(world):
        world.reset_database(path)
        world.start(buy)
        world.run()

    assert "only the first has sent the SQL statement" in flaw_of(test, "runs-differ")
