"""What actors may expect of each database. A test module provides the fixture `database`, and imports these tests."""

import time
from contextlib import closing
from typing import Any, NamedTuple

import pytest
import sqlalchemy

from coterie.testing import actors, replay
from support.actors.simulation import calm, flaw_of, replay_arguments, report_of, running


class Database(NamedTuple):
    connect: Any
    url: str
    #: The statements that begin a transaction and read the count under a lock.
    locking_read: list[str]

    def run(self, *statements):
        with closing(self.connect()) as connection:
            for statement in statements:
                cursor = connection.execute(statement)
            row = cursor.fetchone() if cursor.description else None
            connection.commit()
        return row and row[0]

    def count(self):
        return self.run("SELECT count FROM visits")


SCHEMA = "CREATE TABLE visits (count integer)", "INSERT INTO visits VALUES (0)"


def visit(database, reads):
    with closing(database.connect()) as connection:
        for read in reads:
            cursor = connection.execute(read)
        [(count,)] = cursor.fetchall()
        connection.execute(f"UPDATE visits SET count = {count + 1}")
        connection.commit()


def check_visits(world, database, visit):
    world.reset_database(database.url)
    visitors = [world.start(visit) for _ in range(2)]
    world.run()
    assert sum(visitor.state == "returned" for visitor in visitors) <= database.count() <= 2


def test_a_lost_update_is_found_and_its_values_are_shown(database):
    def test():
        actors(seeds=6, faults=[])(check_visits)(
            database, lambda: visit(database, ["SELECT count FROM visits"])
        )

    report = report_of(test)
    assert "SELECT count FROM visits returned (" in report
    assert "had run UPDATE visits SET count = 1" in report.splitlines()[-1]
    assert report_of(lambda: replay(test, **replay_arguments(report)))
    assert database.count() == 0


def test_correct_transactions_take_turns_through_all_faults(database):
    actors(seeds=25)(check_visits)(database, lambda: visit(database, database.locking_read))


@calm
def test_a_crash_rolls_back_and_lets_a_waiting_actor_go_on(world, database):
    def hold():
        connection = database.connect()
        try:
            connection.execute("UPDATE visits SET count = 100")
            time.sleep(100)
        finally:
            connection.commit()

    world.reset_database(database.url)
    holder = world.start(hold)
    world.run(1)
    waiter = world.start(database.run, "UPDATE visits SET count = count + 1")
    world.run(1)
    assert waiter.state == "running"
    holder.crash()
    world.run()
    assert (database.count(), world.now) == (1, pytest.approx(2))


def test_only_a_named_database_is_reset(database):
    @calm
    def test(world, is_named):
        if is_named:
            world.reset_database(database.url)
            database.run("CREATE TABLE scratch (name text)")
        world.start(database.run, "UPDATE visits SET count = count + 1")
        world.run()

    test(is_named=True)
    assert database.count() == 0
    test(is_named=False)
    assert database.count() > 1


def test_each_actor_has_its_own_pool_of_an_engine(database):
    engine = sqlalchemy.create_engine(database.url, pool_size=1, max_overflow=0)

    def add(statement):
        with engine.begin() as connection:
            count = connection.execute(sqlalchemy.text("SELECT count FROM visits")).scalar()
            connection.execute(sqlalchemy.text(statement), {"count": count})

    test = actors(seeds=15, faults=["crash"])(check_visits)
    try:
        test(database, lambda: add("UPDATE visits SET count = count + 1"))
        assert report_of(lambda: test(database, lambda: add("UPDATE visits SET count = :count + 1")))
        add("UPDATE visits SET count = 7")
        assert database.count() == 7
    finally:
        engine.dispose()


def test_a_connection_that_a_function_has_cached_serves_all_runs(database):
    connections = []

    def read():
        connections[:] = connections or [database.connect()]
        return connections[0].execute("SELECT count FROM visits").fetchall()

    @calm
    def test(world):
        reader = world.start(read)
        world.run()
        assert reader.result == [(0,)]

    test()
    assert read() == [(0,)]
    connections[0].close()


def test_actors_must_not_share_a_connection(database):
    with closing(database.connect()) as connection:

        def read():
            connection.execute("SELECT 1 FROM visits")

        running(read)()
        assert "was opened outside the actors" in flaw_of(running(read, read), "shared-connection")


def test_the_clock_of_the_database_is_refused_in_a_select(database):
    def flaw_with(sql):
        return flaw_of(running(lambda: database.run(sql)), "database-clock")

    assert "pass the time from Python" in flaw_with("SELECT CURRENT_TIMESTAMP")
    flaw_with("SELECT CURRENT_TIMESTAMP FROM visits WHERE count = 0")
    flaw_with("SELECT count FROM visits WHERE CURRENT_TIMESTAMP > '2000-01-01'")
    running(
        lambda: database.run("UPDATE visits SET count = length(CAST(CURRENT_DATE AS text)) WHERE count < 0")
    )()
