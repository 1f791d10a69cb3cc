"""PostgreSQL takes part in simulations."""

import asyncio
import functools
from contextlib import closing

import psycopg
import pytest
from database_servers import Postgres
from test_actor_frameworks import run_example, run_site

import coterie
from coterie.testing import actors
from support.actors.database_cases import *  # noqa: F403 - the tests of each database
from support.actors.database_cases import SCHEMA, Database
from support.actors.simulation import calm, report_of

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


@pytest.fixture(scope="module")
def server():
    with Postgres() as server:
        yield server


@pytest.fixture
def database(server):
    url = f"postgresql+psycopg://test@127.0.0.1:{server.port}/postgres"
    database = Database(
        functools.partial(psycopg.connect, server.address), url, ["SELECT count FROM visits FOR UPDATE"]
    )
    database.run("DROP TABLE IF EXISTS visits, books, authors", *SCHEMA)
    return database


@pytest.mark.parametrize("lock", ["", " FOR UPDATE"])
def test_the_tasks_of_an_event_loop_wait_for_each_other(database, server, lock):
    async def add():
        async with await psycopg.AsyncConnection.connect(server.address) as connection:
            cursor = await connection.execute(f"SELECT count FROM visits{lock}")
            [count] = await cursor.fetchone()
            await connection.execute("UPDATE visits SET count = %s", [count + 1])

    async def serve():
        await asyncio.gather(add(), add())

    @actors(seeds=10, faults=[])
    def test(world):
        world.reset_database(server.address)
        world.start(serve)
        world.run()
        assert database.count() == 2

    if lock:
        test()
    else:
        assert "another task" in report_of(test)


def test_the_server_ends_a_deadlock(database):
    def lock(first, second):
        database.run(f"SELECT pg_advisory_xact_lock({first})", f"SELECT pg_advisory_xact_lock({second})")

    @actors(seeds=5, faults=[], shrink=0)
    def test(world):
        world.start(lock, 1, 2)
        world.start(lock, 2, 1)
        world.run()

    assert "waits for a lock" in report_of(test, psycopg.errors.DeadlockDetected)


@pytest.mark.parametrize("count", [1, 2])
def test_an_actor_makes_one_two_phase_transaction_after_another(database, count):
    def add():
        with coterie.connect("memory:") as client, database.connect() as one, database.connect() as other:
            for _ in range(3):
                with coterie.transaction(client, *[one, other][:count]):
                    one.execute("UPDATE visits SET count = count + 1")

    @actors(seeds=1, faults=[])
    def test(world):
        database.run("UPDATE visits SET count = 0")
        world.start(add)
        world.run()
        assert database.count() == 3

    test()


def test_a_lock_of_a_fixture_is_refused(database):
    with closing(database.connect()) as connection:
        connection.execute("UPDATE visits SET count = 1")
        test = calm(lambda world: world.start(database.run, "DELETE FROM visits") and world.run())
        assert "which is not simulated" in report_of(test, coterie.ConfigError)


@pytest.mark.parametrize("user", ["test", "owner"])
def test_a_reset_restores_related_rows_and_sequences(database, server, user):
    database.run(
        "DO $$ BEGIN CREATE ROLE owner LOGIN; EXCEPTION WHEN duplicate_object THEN END $$",
        "CREATE TABLE authors (id serial PRIMARY KEY, name text, initial text GENERATED ALWAYS AS (left(name, 1)) STORED)",
        "CREATE TABLE books (author int REFERENCES authors ON DELETE CASCADE)",
        "INSERT INTO authors (name) VALUES ('first'); INSERT INTO books VALUES (1)",
        "GRANT ALL ON ALL TABLES IN SCHEMA public TO owner; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO owner",
    )

    @calm
    def test(world):
        world.reset_database(server.address.replace("user=test", f"user={user}"))
        assert database.run("SELECT initial FROM books JOIN authors ON author = id") == "f"
        adding = world.start(
            database.run, "UPDATE authors SET name = 'new'", "SELECT nextval('authors_id_seq')"
        )
        world.run()
        assert adding.result == 2

    test()


def test_the_example_runs_on_postgres(server, tmp_path):
    run_example(tmp_path, TEST_DATABASE_URL=server.address)


def test_a_django_site_runs_on_postgres(server, tmp_path):
    pytest.importorskip("django", minversion="6.0")  # the site has tasks
    run_site(tmp_path, SITE_POSTGRES_PORT=str(server.port))
