"""Correct tests of ordinary applications pass without `accept=`. A new verdict must keep it so."""

import functools
import importlib
import logging
import sqlite3
import sys
import threading
import time
from contextlib import closing
from unittest import mock

import pytest

import coterie
from coterie.tasks import Tasks
from coterie.testing import actors

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.usefixtures("nothing_is_saved")]
with_faults = actors(seeds=10)
in_any_order = actors(seeds=10, faults=[])


def query(path, sql, *values):
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        return database.execute(sql, values).fetchall()


class RateService:
    def __init__(self):
        self.requests = []

    def fetch(self, currency):
        self.requests.append(currency)
        return {"EUR": 2, "GBP": 3}[currency]


@in_any_order
def test_a_job_succeeds_at_its_second_try(world):
    tasks = Tasks("shop", world.client)
    tries = []

    @tasks.task(tries=3)
    def charge(order):
        tries.append(order)
        if len(tries) == 1:
            raise ConnectionError("the bank is busy")
        return "paid"

    job = charge.enqueue(7)
    world.start(tasks.work, daemon=True)
    assert job.result(300) == "paid"
    assert tries == [7, 7]


@in_any_order
def test_a_bad_job_reports_its_failure(world):
    tasks = Tasks("shop", world.client)

    @tasks.task(tries=1)
    def resize(picture):
        raise ValueError(f"{picture} is no picture")

    job = resize.enqueue("notes.txt")
    world.start(tasks.work, daemon=True)
    with pytest.raises(Exception, match="is no picture"):
        job.result(60)


@with_faults
def test_a_transfer_under_a_lock_keeps_the_total(world):
    def transfer(client, amount):
        with client.lock("accounts"):
            checking = int(client.kv["checking"]) - amount
            client.kv.put_many({"checking": str(checking), "savings": str(100 - checking)})

    kv = world.client.kv
    kv.put_many({"checking": "100", "savings": "0"})
    for amount in (10, 20):
        world.start(transfer, world.client, amount)
    world.run()
    assert int(kv["checking"]) + int(kv["savings"]) == 100


@with_faults
def test_rows_get_their_timestamps_from_the_database(world, tmp_path):
    def order(customer):
        query(path, "INSERT INTO orders (customer) VALUES (?) RETURNING created", customer)
        query(path, "UPDATE orders SET paid = datetime('now') WHERE customer = ?", customer)
        query(
            path,
            "INSERT INTO audit SELECT customer, CURRENT_TIMESTAMP FROM orders WHERE customer = ?",
            customer,
        )
        return query(path, "SELECT date(created), strftime('%Y', paid) FROM orders ORDER BY created")

    world.reset_database(path := tmp_path / "shop.db")
    query(path, "CREATE TABLE orders (customer, created DEFAULT CURRENT_TIMESTAMP, paid)")
    query(path, "CREATE TABLE audit (customer, at)")
    for customer in ("Ada", "Bob"):
        world.start(order, customer)
    world.run()
    assert query(path, "SELECT * FROM audit JOIN orders USING (customer) WHERE paid IS NULL") == []


@in_any_order
def test_a_lease_in_a_row_expires_by_the_time_of_python(world, tmp_path):
    def claim(name, delay):
        time.sleep(delay)
        now = time.time()
        sql = "UPDATE lease SET owner = ?, until = ?, changed = CURRENT_TIMESTAMP WHERE until <= ? RETURNING owner"
        owners.extend(owner for (owner,) in query(path, sql, name, now + 30, now))

    world.reset_database(path := tmp_path / "shop.db")
    query(path, "CREATE TABLE lease AS SELECT '' AS owner, 0 AS until, CURRENT_TIMESTAMP AS changed")
    owners = []
    for name, delay in (("first", 0), ("early", 10), ("late", 40)):
        world.start(claim, name, delay)
    world.run()
    assert owners == ["first", "late"]


def test_a_client_is_opened_at_its_first_use():
    clients = {}

    def visit():
        if "default" not in clients:
            clients["default"] = coterie.connect()
        clients["default"].counter("visits").add()

    @in_any_order
    def test(world):
        world.start(visit)
        world.start(visit)
        world.run()
        assert world.client.counter("visits").add() == 3

    test()


def test_a_memo_spares_later_runs_the_calls_of_a_service():
    rates = {}

    def price(service, currency, amount):
        if currency not in rates:
            rates[currency] = service.fetch(currency)
        return amount * rates[currency]

    @in_any_order
    def test(world):
        service = RateService()
        customers = [world.start(price, service, currency, 10) for currency in ("EUR", "GBP", "EUR")]
        world.run()
        assert [each.result for each in customers] == [20, 30, 20]
        assert rates == {"EUR": 2, "GBP": 3}

    test()


def test_settings_are_loaded_once_from_a_mock():
    vault = mock.Mock()
    settings = functools.cache(lambda: vault.load())  # noqa: PLW0108 - each run replaces `load`

    def greet(name, send):
        send(f"{settings()['greeting']}, {name}")

    @in_any_order
    def test(world):
        vault.load = load = mock.Mock(return_value={"greeting": "Hello"})
        send = mock.Mock()
        for name in ("Ada", "Bob"):
            world.start(greet, name, send)
        world.run()
        assert send.call_count == 2
        assert mock.call(f"{load.return_value['greeting']}, Ada") in send.call_args_list

    test()


def test_logging_is_configured_by_the_first_actor():
    logger = logging.Logger("shop")  # noqa: LOG001 - no other test may see its handler
    setup_lock = threading.Lock()
    lines = []

    class Collector(logging.Handler):
        def emit(self, record):
            lines.append(record.getMessage())

    def serve(name):
        with setup_lock:
            if not logger.handlers:
                logger.addHandler(Collector())
                logger.warning("logging is configured")
        logger.warning("served %s", name)

    @in_any_order
    def test(world):
        lines.clear()
        for name in ("Ada", "Bob"):
            world.start(serve, name)
        world.run()
        assert {"served Ada", "served Bob"} <= {*lines}

    test()


def test_an_actor_imports_a_plugin(tmp_path, monkeypatch):
    (tmp_path / "tax_plugin.py").write_text("RATES = {}\nfor name in ('book', 'tea'):\n    RATES[name] = 7\n")
    monkeypatch.syspath_prepend(tmp_path)

    def bill(item, taxes):
        taxes.append(importlib.import_module("tax_plugin").RATES[item])

    @in_any_order
    def test(world):
        taxes = []
        for item in ("book", "tea"):
            world.start(bill, item, taxes)
        world.run()
        assert taxes == [7, 7]

    try:
        test()
    finally:
        del sys.modules["tax_plugin"]


@with_faults
def test_only_one_of_two_commands_migrates(world):
    def migrate(client):
        if not client.kv.compare_and_swap("schema", None, "2"):
            sys.exit("already migrated")
        migrations.append("2")
        sys.exit(0)

    migrations = []
    for _ in range(2):
        world.start(migrate, world.client)
    world.run()
    assert len(migrations) <= 1


@with_faults
def test_a_webhook_that_is_delivered_twice_sends_one_mail(world):
    def handle(client, event):
        if client.kv.compare_and_swap(f"seen/{event}", None, "1"):
            mails.append(event)

    mails = []
    for _ in range(2):
        world.start(handle, world.client, "order-7")
    world.run()
    assert len(mails) <= 1
