"""SQLite's statements do in a simulation what they do with real threads."""

import sqlite3
import sys
import threading
import time
from contextlib import closing

import pytest

from support.actors.simulation import calm

pytestmark = pytest.mark.usefixtures("nothing_is_saved")

SCHEMA = """
    CREATE TABLE items (n UNIQUE); INSERT INTO items VALUES (0);
    CREATE TABLE parts (item REFERENCES items (n) DEFERRABLE INITIALLY DEFERRED)
"""
LOCKS = {"reader": "BEGIN; SELECT * FROM items", "writer": "BEGIN IMMEDIATE", "exclusive": "BEGIN EXCLUSIVE"}
INSERT = "INSERT INTO items VALUES (noted(1)), (noted(2))"
CASES = {}


def case(function):
    CASES[function.__name__] = function
    return function


def needs_autocommit(function):
    return case(function) if sys.version_info >= (3, 12) else function


@case
def plain_write(db):
    return db.execute(INSERT).rowcount, db.in_transaction


@case
def rows_fetched_one_by_one(db):
    cursor = db.execute(f"{INSERT} RETURNING n")
    return cursor.fetchone(), db.in_transaction, next(cursor), cursor.fetchone()


@case
def rows_never_fetched(db):
    db.execute(f"{INSERT} RETURNING n")


@case
def cursor_used_again(db):
    cursor = db.execute(f"{INSERT} RETURNING n")
    cursor.execute("BEGIN")
    db.rollback()


@case
def write_between_rows(db):
    for (n,) in db.execute(f"{INSERT} RETURNING n"):
        db.execute("INSERT INTO items VALUES (noted(?))", [n + 10])


@case
def transaction_begun_between_rows(db):
    cursor = db.execute(f"{INSERT} RETURNING n")
    db.execute("BEGIN")
    cursor.fetchall()
    db.rollback()


@case
def commit_before_the_last_row(db):
    db.execute("BEGIN")
    with closing(db.execute(f"{INSERT} RETURNING n")):
        db.commit()


@case
def many_rows(db):
    return db.executemany("INSERT INTO items VALUES (noted(?))", [[1], [2], [3]]).rowcount


@case
def many_rows_with_a_conflict(db):
    db.executemany("INSERT INTO items VALUES (noted(?))", [[1], [0], [3]])


@case
def conflict_that_keeps_rows(db):
    db.execute("INSERT OR FAIL INTO items VALUES (noted(1)), (0)")


@case
def deferred_foreign_key(db):
    db.execute("PRAGMA foreign_keys = ON")
    db.execute("INSERT INTO parts VALUES (noted(7))")


@case
def script(db):
    db.executescript(f"""
        SELECT noted(';'); -- a comment; with a semicolon
        BEGIN; {INSERT}; COMMIT;
        CREATE TRIGGER copy AFTER INSERT ON items BEGIN INSERT INTO parts VALUES (0); SELECT noted(9); END;
        INSERT INTO items VALUES (3)
    """)


@case
def script_after_a_write(db):
    db.isolation_level = ""
    db.execute(INSERT)
    db.executescript("INSERT INTO items VALUES (noted(3));")
    return db.in_transaction


@case
def change_of_mode(db):
    db.isolation_level = "IMMEDIATE"
    db.execute(INSERT)
    db.isolation_level = None


@case
def write_after_a_statement_that_reads_no_table(db):
    db.executescript("BEGIN; SELECT 1; CREATE TEMP TABLE scratch (n)")
    db.execute(INSERT)
    db.commit()


@case
def write_after_a_read(db):
    db.execute("BEGIN")
    db.execute("SELECT * FROM items").fetchall()
    db.execute(INSERT)
    db.commit()


@case
def write_during_a_read(db):
    with closing(db.execute("SELECT n FROM items UNION ALL SELECT 1")):
        db.execute(INSERT)


@case
def write_after_a_read_of_another_database(db):
    db.executescript(
        "ATTACH ':memory:' AS other; CREATE TABLE other.names (name); BEGIN; SELECT * FROM names"
    )
    db.execute(INSERT)
    db.commit()


@case
def no_timeout(db):
    db.set_trace_callback(
        None
    )  # whether a statement that fails at once is traced depends on the schema's cache
    assert db.execute("PRAGMA busy_timeout").fetchall() == [(5000,)]
    db.executescript("PRAGMA busy_timeout = 0")
    db.execute(INSERT)


@needs_autocommit
def write_after_a_commit(db):
    db.autocommit = False
    db.execute("SELECT * FROM sqlite_temp_master").fetchall()
    db.commit()
    with db:
        db.execute(INSERT)
    return db.in_transaction


def play(path, journal, lock, work, start, wait):
    """Return all that `work` does while another connection holds a lock for a while."""
    path.unlink(missing_ok=True)
    with closing(sqlite3.connect(path)) as db:
        db.executescript(f"PRAGMA synchronous = OFF; PRAGMA journal_mode = {journal}; {SCHEMA}")
    outcome = []
    is_locked = threading.Event()

    def hold():
        with closing(sqlite3.connect(path)) as db:
            db.executescript(LOCKS[lock])
            is_locked.set()
            time.sleep(0.2)

    def run():
        with closing(sqlite3.connect(path, isolation_level=None)) as db:
            db.create_function("noted", 1, lambda value: outcome.append(value) or value)
            db.set_trace_callback(lambda sql: "INSERT" in sql and outcome.append(sql.strip()))
            is_locked.wait()
            try:
                outcome.append(work(db))
            except sqlite3.Error as error:
                outcome.append(repr(error))

    wait([start(hold), start(run)])
    with closing(sqlite3.connect(path)) as db:
        return outcome, db.execute("SELECT * FROM items UNION ALL SELECT * FROM parts").fetchall()


def start_thread(function):
    thread = threading.Thread(target=function)
    thread.start()
    return thread


@pytest.mark.slow
@pytest.mark.parametrize(
    ("journal", "lock"),
    [("DELETE", "reader"), ("DELETE", "writer"), ("DELETE", "exclusive"), ("WAL", "writer")],
)
@pytest.mark.parametrize("name", CASES)
def test_a_statement_does_what_it_does_with_real_threads(tmp_path, name, journal, lock):
    arguments = tmp_path / "site.db", journal, lock, CASES[name]
    expected = play(*arguments, start_thread, lambda threads: [thread.join() for thread in threads])

    @calm
    def test(world):
        assert play(*arguments, world.start, lambda _: world.run()) == expected

    test()


@pytest.fixture
def path(tmp_path):
    with closing(sqlite3.connect(tmp_path / "site.db")) as db:
        db.executescript(SCHEMA)
    return tmp_path / "site.db"


def read_slowly(path):
    with closing(sqlite3.connect(path)) as db:
        db.execute("BEGIN")
        [(count,)] = db.execute("SELECT count(*) FROM items")
        time.sleep(2)
    return count


@pytest.mark.parametrize("ending", ["", " RETURNING n"])
@pytest.mark.parametrize("crashes", [False, True])
@calm
@pytest.mark.slow
@pytest.mark.ci
def test_a_waiting_write_keeps_new_readers_out_until_it_commits_or_crashes(world, path, ending, crashes):
    calls = []

    def write():
        db = sqlite3.connect(path, isolation_level=None)
        db.create_function("noted", 1, calls.append)
        db.execute(INSERT + ending).fetchall()

    world.reset_database(path)
    world.start(read_slowly, path)
    world.run(0.5)
    writer = world.start(write)
    world.run(0.5)
    reader = world.start(read_slowly, path)
    world.run(0.5)
    if crashes:
        writer.crash()
    world.run()
    assert (reader.result, calls) == (1 if crashes else 3, [1, 2])


@calm
def test_a_crash_before_the_last_returned_row_undoes_the_write(world, path):
    def write():
        db = sqlite3.connect(path, isolation_level=None)
        for _ in db.execute("INSERT INTO items VALUES (1), (2) RETURNING n"):
            time.sleep(10)

    writer = world.start(write)
    world.run(1)
    writer.crash()
    assert read_slowly(path) == 1


@calm
def test_a_backup_waits_in_simulated_time(world, path):
    def back_up():
        with closing(sqlite3.connect(":memory:")) as source, closing(sqlite3.connect(path)) as target:
            source.execute("CREATE TABLE items (n)")
            source.backup(target)

    world.reset_database(path)
    world.start(read_slowly, path)
    world.run(1)
    world.start(back_up)
    world.run()
    assert read_slowly(path) == 0
