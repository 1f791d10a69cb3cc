"""A crash between the commit and the enqueue loses the job. An outbox stores it in the same transaction.

The test fails for `wrong`, and passes for `right`.
"""

import sqlite3
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pytest

import coterie.testing
from coterie.tasks import Tasks


def wrong(database, ship, order):
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("INSERT INTO orders VALUES (?)", [order])
    ship.enqueue(order)


def right(database, _ship, order):
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("INSERT INTO orders VALUES (?)", [order])
        connection.execute("INSERT INTO outbox VALUES (?)", [order])


def relay(database, ship):
    """Enqueue what the outbox holds. After a crash it does so again, so the task must be idempotent."""
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        while True:
            for (order,) in connection.execute("SELECT name FROM outbox").fetchall():
                ship.enqueue(order)
                connection.execute("DELETE FROM outbox WHERE name = ?", [order])
            time.sleep(10)


def database():
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "shop.db")
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript("CREATE TABLE orders (name); CREATE TABLE outbox (name)")
        yield path


@pytest.mark.parametrize("buy", [wrong, right])
@coterie.testing.actors(setup=[database])
def test_each_order_is_shipped(world, database, buy):
    shipped = set()
    tasks = Tasks("shipping", world.client)
    ship = tasks.task(lambda order: shipped.add(order))  # noqa: PLW0108 - a task needs a function
    world.start(buy, database, ship, "tea")
    world.start(relay, database, ship, restart=True, daemon=True)
    world.start(tasks.work, restart=True, daemon=True)
    world.run()
    with closing(sqlite3.connect(database)) as connection:
        orders = {order for (order,) in connection.execute("SELECT name FROM orders")}
    assert world.run_until(lambda _: shipped == orders)
