"""A job that is enqueued inside a transaction may run before the commit, and miss its row.

The test fails for `wrong`, and passes for `right`.
"""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

import coterie.testing
from coterie.tasks import Tasks


def wrong(database, welcome, name):
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("INSERT INTO users VALUES (?)", [name])
        welcome.enqueue(name)


def right(database, welcome, name):
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("INSERT INTO users VALUES (?)", [name])
    # A crash here loses the job. If that matters, see test_lost_job.py.
    welcome.enqueue(name)


def database():
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "site.db")
        with closing(sqlite3.connect(path)) as connection:
            connection.execute("CREATE TABLE users (name)")
        yield path


@pytest.mark.parametrize("sign_up", [wrong, right])
@coterie.testing.actors(setup=[database])
def test_the_job_finds_its_user(world, database, sign_up):
    tasks = Tasks("mails", world.client)

    @tasks.task
    def welcome(name):
        with closing(sqlite3.connect(database)) as connection:
            user = connection.execute("SELECT name FROM users WHERE name = ?", [name]).fetchone()
        assert user is not None

    world.start(sign_up, database, welcome, "reader")
    world.start(tasks.work, restart=True, daemon=True)
    world.run()
    world.run(1)
