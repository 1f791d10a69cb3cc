"""A reset gives an SQLite file the rows that it had."""

import sqlite3
from contextlib import closing

import pytest

import coterie
from support.actors.simulation import calm, without_actors

pytestmark = pytest.mark.usefixtures("nothing_is_saved")

SCHEMA = """
    CREATE TABLE items (id INTEGER PRIMARY KEY AUTOINCREMENT, twice AS (2 * id) STORED);
    CREATE TABLE log (text);
    CREATE TABLE names (name PRIMARY KEY) WITHOUT ROWID;
    CREATE VIRTUAL TABLE words USING fts5(text);
    CREATE TRIGGER added AFTER INSERT ON items BEGIN INSERT INTO log VALUES ('added'); END;
    CREATE TRIGGER removed AFTER DELETE ON items BEGIN INSERT INTO log VALUES ('removed'); END;
    INSERT INTO items (id) VALUES (3), (7); DELETE FROM log WHERE rowid = 1;
    INSERT INTO names VALUES ('a'); INSERT INTO words VALUES ('old')
"""
CHANGES = """
    DELETE FROM items; INSERT INTO items DEFAULT VALUES; DROP TABLE names; UPDATE words SET text = 'new';
    CREATE TABLE scratch (n); VACUUM
"""


def run(path, script):
    with closing(sqlite3.connect(path)) as db:
        db.executescript(script)


def contents(path):
    with closing(sqlite3.connect(path)) as db:
        tables = [name for (name,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
        queries = [f"SELECT * FROM {table}" for table in tables] + ["SELECT rowid FROM log"]
        return tables, [db.execute(query).fetchall() for query in queries]


@pytest.fixture(params=["DELETE", "WAL"])
def path(request, tmp_path):
    path = tmp_path / "site.db"
    run(
        path,
        f"PRAGMA synchronous = OFF; PRAGMA page_size = 1024; PRAGMA journal_mode = {request.param}; {SCHEMA}",
    )
    before = contents(path)
    yield path
    assert contents(path) == before


@pytest.mark.parametrize("form", ["{}", "sqlite:///{}", "sqlite+pysqlite:///{}?timeout=10"])
@calm
@pytest.mark.slow
@pytest.mark.ci
def test_all_kinds_of_tables_are_restored(world, path, form):
    world.reset_database(form.format(path))
    world.start(run, path, CHANGES)
    world.run()


@without_actors
def test_a_deleted_file_is_restored(world, path):
    world.reset_database(path)
    path.unlink()


@without_actors
def test_a_file_with_two_names_gets_its_oldest_rows(world, path):
    world.reset_database(path)
    run(path, CHANGES)
    world.reset_database(str(path))
    world.reset_database(f"sqlite:///{path}")


@pytest.mark.parametrize("error", [AssertionError, KeyboardInterrupt])
def test_a_test_that_ends_in_a_transaction_leaves_no_rows(path, error):
    @calm
    def test(world):
        world.reset_database(path)
        db = sqlite3.connect(path)
        db.executescript(f"{CHANGES}; BEGIN; DELETE FROM log")
        raise error

    with pytest.raises(error):
        test()


@pytest.mark.parametrize(
    "name", ["sqlite://", "sqlite:site.db", "sqlite:///:memory:?timeout=1", "{}", "{}/notes"]
)
@pytest.mark.slow
@pytest.mark.ci
def test_what_is_no_sqlite_file_is_refused(tmp_path, name):
    (tmp_path / "notes").write_text("no database" * 100)
    with pytest.raises(coterie.ConfigError, match="SQLite file"):
        calm(lambda world: world.reset_database(name.format(tmp_path)))()
    assert (tmp_path / "notes").read_text() == "no database" * 100
