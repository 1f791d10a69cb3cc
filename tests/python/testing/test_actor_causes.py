"""The last line of a report names the read that the wrong write has depended on, or none."""

import asyncio
import sqlite3
import time
from contextlib import closing

import pytest

from coterie.testing import actors
from support.actors.simulation import report_of

pytestmark = [pytest.mark.usefixtures("nothing_is_saved"), pytest.mark.slow]


def cause_of(function, holds, prepare=lambda: None):
    @actors(seeds=30, faults=[])
    def test(world):
        world.client.kv.put_many({"stock": "1", "price": "3", "visits": "0"})
        state = prepare()
        buyers = [world.start(function, world.client, state) for _ in range(2)]
        world.run()
        assert holds([buyer.result for buyer in buyers])

    return report_of(test).splitlines()[-1]


def sells_once(results):
    return results.count(True) == 1


def with_later_read(client, _):
    stock = int(client.kv["stock"])
    price = client.kv["price"]
    client.kv["last price"] = price
    client.kv["stock"] = str(max(stock - 1, 0))
    return stock > 0


def with_other_key(client, _):
    price = client.kv["price"]
    if client.kv.range("tickets/"):
        return False
    client.kv["price"] = price
    client.kv[f"tickets/{time.time()}"] = price
    return True


def with_safe_counter(client, _):
    visits = client.kv.entry("visits")
    stock = int(client.kv["stock"])
    client.kv.compare_and_swap("visits", visits, str(int(visits.value) + 1))
    client.kv["stock"] = "0"
    return stock > 0


def with_sleep(client, _):
    stock = int(client.kv["stock"])
    client.kv.get("price")
    time.sleep(1)
    client.kv["stock"] = "0"
    return stock > 0


async def with_tasks(client, _):
    async def buy():
        stock = int(await client.kv.get("stock"))
        await client.kv.get("price")
        await client.kv.put("stock", "0")
        return stock > 0

    return await asyncio.create_task(buy())


@pytest.mark.parametrize(
    ("function", "read"),
    [
        (with_later_read, "read '1' from 'stock'"),
        (with_other_key, "read the keys at 'tickets/'"),
        (with_safe_counter, "read '1' from 'stock'"),
        (with_sleep, "read '1' from 'stock'"),
        (with_tasks, "read '1' from 'stock'"),
    ],
)
def test_the_outdated_key_is_named(function, read):
    cause = cause_of(function, sells_once)
    assert read in cause
    assert "price" not in cause
    assert "'visits'" not in cause


def test_the_outdated_item_is_named():
    def buy(_, shop):
        stock = shop["stock"]
        price = shop["price"]
        shop["paid"] = price
        shop["stock"] = 0
        return stock > 0

    cause = cause_of(buy, sells_once, lambda: {"stock": 1, "price": 3, "paid": 0})
    assert "read 1 from shop['stock']" in cause
    assert "changed shop['stock'] to 0" in cause


def test_the_outdated_table_is_named(tmp_path):
    def prepare():
        with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
            database.executescript(
                "DROP TABLE IF EXISTS tickets; CREATE TABLE tickets (seat); CREATE TABLE IF NOT EXISTS prices (cents)"
            )

    def buy(*_):
        with closing(sqlite3.connect(tmp_path / "shop.db", isolation_level=None)) as database:
            tickets = database.execute("SELECT seat FROM tickets").fetchall()
            database.execute("SELECT cents FROM prices").fetchall()
            if not tickets:
                database.execute("INSERT INTO tickets VALUES (12)")
            return not tickets

    cause = cause_of(buy, sells_once, prepare)
    assert "SELECT seat FROM tickets" in cause
    assert "prices" not in cause


def test_an_update_that_has_returned_no_rows_is_no_cause(tmp_path):
    def lead(path, tokens):
        with closing(sqlite3.connect(path, isolation_level=None)) as database:
            claim = "UPDATE lease SET until = ? + 60, token = token + 1 WHERE until < ? RETURNING token"
            while not (rows := database.execute(claim, [time.time()] * 2).fetchall()):
                time.sleep(35)
            database.execute("INSERT INTO writes VALUES (?)", rows[0])
            tokens.append(rows[0])

    @actors(seeds=30, faults=["pause"], pause=90)
    def test(world):
        world.reset_database(path)
        tokens = []
        for _ in range(2):
            world.start(lead, path, tokens)
        world.run()
        assert tokens == sorted(tokens)

    path = tmp_path / "leases.db"
    with closing(sqlite3.connect(path)) as database:
        database.executescript("CREATE TABLE lease AS SELECT 0 until, 0 token; CREATE TABLE writes (token)")
    cause = report_of(test).splitlines()[-1]
    assert "was paused" in cause
    assert "no rows" not in cause


def test_of_two_outdated_reads_none_is_named():
    def buy(client, _):
        stock = int(client.kv["stock"])
        visits = int(client.kv["visits"])
        time.sleep(1)
        client.kv.put_many({"visits": str(visits + 1), "stock": "0"})
        return stock > 0

    assert "had read" not in cause_of(buy, sells_once)
