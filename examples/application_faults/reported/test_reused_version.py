"""A row is deleted and created again, so an old version number matches it. Versions must never repeat.

The test fails for `wrong`, and passes for `right`.
"""

import sqlite3
import tempfile
import uuid
from contextlib import closing
from pathlib import Path

import pytest

import coterie.testing


def execute(database, statement, *values):
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        return connection.execute(statement, values).fetchall()


def wrong(database):
    execute(database, "INSERT OR IGNORE INTO carts VALUES (1, 'cups', 1)")


def right(database):
    execute(database, "INSERT OR IGNORE INTO carts VALUES (1, 'cups', ?)", uuid.uuid4().int >> 66)


def add_milk(database):
    for items, version in execute(database, "SELECT items, version FROM carts"):
        update = "UPDATE carts SET items = ?, version = version + 1 WHERE version = ?"
        execute(database, update, f"{items} milk", version)


def check_out(database):
    return execute(database, "DELETE FROM carts WHERE items LIKE 'tea%' RETURNING items")


def database():
    with tempfile.TemporaryDirectory() as directory:
        yield Path(directory, "shop.db")


@pytest.mark.parametrize("start_cart", [wrong, right])
@coterie.testing.actors(setup=[database])
def test_what_was_bought_leaves_the_cart(world, start_cart, database):
    execute(database, "CREATE TABLE carts (id INTEGER PRIMARY KEY, items, version)")
    execute(database, "INSERT INTO carts VALUES (1, 'tea', 1)")
    world.start(start_cart, database)
    world.start(add_milk, database)
    checkout = world.start(check_out, database)
    world.run()
    assert checkout.state == "crashed" or not execute(database, "SELECT * FROM carts WHERE items LIKE 'tea%'")
