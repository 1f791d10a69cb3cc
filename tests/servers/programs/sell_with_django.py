"""Tests of transactions over Django's connections. COTERIE_TEST_PORT is that of a PostgreSQL server."""

import contextlib
import os
import pkgutil
import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

if os.environ["COTERIE_TEST_DRIVER"] == "psycopg2":
    sys.modules["psycopg"] = None  # Django prefers psycopg

import django
from django.conf import settings
from django.db import IntegrityError, connection, connections, models, transaction

import coterie

SERVER = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": "127.0.0.1",
    "PORT": os.environ["COTERIE_TEST_PORT"],
    "USER": "test",
    "CONN_HEALTH_CHECKS": True,
}
ALIASES = ["default", "other"]
settings.configure(
    DATABASES={
        "default": SERVER | {"NAME": "postgres"},
        "other": SERVER | {"NAME": "other"},
        "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    }
)
django.setup()


class Sale(models.Model):
    id = models.IntegerField(primary_key=True)
    earlier = models.ForeignKey("self", models.CASCADE, null=True)

    class Meta:
        app_label = "shop"


@pytest.fixture
def client():
    for alias in ALIASES:
        with connections[alias].schema_editor() as editor:
            editor.execute("DROP TABLE IF EXISTS shop_sale")
            editor.create_model(Sale)
    with coterie.connect("memory:", timeout=30) as client:
        yield client
        assert coterie.recover(client, connection, connections["other"]) == []
    assert all(connections[alias].get_autocommit() for alias in ALIASES)
    connections.close_all()


def sell(client, number, then=bool):
    with coterie.transaction(client, connection, connections["other"]):
        for alias in ALIASES:
            Sale.objects.using(alias).create(id=number)
        then()


def sold():
    """Return the committed rows, which must be the same in both databases."""

    def read():
        rows = [sorted(Sale.objects.using(alias).values_list("id", flat=True)) for alias in ALIASES]
        connections.close_all()
        return rows

    with ThreadPoolExecutor() as threads:
        first, second = threads.submit(read).result()
    assert first == second
    return first


def test_both_databases_change_or_none(client):
    sell(client, 1, lambda: Sale.objects.select_for_update().get(id=1))
    with pytest.raises(ZeroDivisionError):
        sell(client, 2, lambda: 1 / 0)
    with pytest.raises(transaction.TransactionManagementError):
        sell(client, 3, transaction.commit)
    with pytest.raises(IntegrityError, match="foreign key"):
        sell(client, 4, lambda: Sale.objects.using("other").create(id=0, earlier_id=99))
    sell(client, 5)
    assert sold() == [1, 5]


def test_a_caught_error_rolls_everything_back_unless_an_atomic_block_limits_it(client):
    def add_a_duplicate(scope):
        with contextlib.suppress(IntegrityError), scope():
            Sale.objects.create(id=1)

    for give_up in (
        lambda: add_a_duplicate(contextlib.nullcontext),
        lambda: transaction.set_rollback(True),
        connection.close,
    ):
        with pytest.raises(coterie.RequestError, match="database 0"):
            sell(client, 1, give_up)
    assert sold() == []
    sell(client, 1, lambda: add_a_duplicate(transaction.atomic))
    assert sold() == [1]


def test_on_commit_waits_for_all_databases(client):
    seen = []
    with pytest.raises(ZeroDivisionError):
        sell(client, 1, lambda: transaction.on_commit(lambda: seen.append("too early")) or 1 / 0)
    sell(client, 2, lambda: transaction.on_commit(lambda: seen.append(sold())))
    with pytest.raises(ZeroDivisionError, match="Everything was committed"):
        sell(client, 3, lambda: transaction.on_commit(lambda: 1 / 0))
    assert (seen, sold()) == ([[2]], [2, 3])


def test_on_commit_may_begin_the_next_transaction(client):
    sell(client, 1, lambda: transaction.on_commit(lambda: sell(client, 2)))
    assert sold() == [1, 2]


def test_recovery_completes_a_commit_and_django_reconnects(client):
    commit = "coterie._cluster.recipes.transactions.drivers_sync.Part.commit"
    with mock.patch(commit, side_effect=ConnectionError), pytest.raises(coterie.UnknownOutcomeError):
        sell(client, 1)
    parts = coterie.recover(client, connection, connections["other"])
    assert [part.outcome for part in parts] == ["committed"] * 2
    sell(client, 2)
    assert sold() == [1, 2]


def test_on_commit_is_skipped_unless_all_databases_confirm(client):
    seen = []

    def break_the_other_database():
        transaction.on_commit(lambda: seen.append("too early"))
        patches.enter_context(mock.patch(commit, commit_only_the_first))

    def commit_only_the_first(part):
        if part.driver is not first:
            raise ConnectionError
        real_commit(part)

    commit = "coterie._cluster.recipes.transactions.drivers_sync.Part.commit"
    real_commit, first = pkgutil.resolve_name(commit), connection.connection
    with contextlib.ExitStack() as patches, pytest.raises(coterie.UnknownOutcomeError):
        sell(client, 1, break_the_other_database)
    assert [part.database for part in coterie.recover(client, connection, connections["other"])] == [1]
    assert (seen, sold()) == ([], [1])


def test_a_transaction_of_the_program_is_refused_and_stays(client):
    with transaction.atomic("other"):
        Sale.objects.using("other").create(id=1)
        with pytest.raises(coterie.RequestError, match="non_atomic_requests"):
            sell(client, 2)
    Sale.objects.create(id=1)
    assert sold() == [1]


def test_connections_that_cannot_take_part_are_refused(client):
    for wrong, message in (
        (connections["sqlite"], "'sqlite' cannot take part"),
        (connection.copy(), "this thread"),
    ):
        with (
            pytest.raises(coterie.ConfigError, match=message),
            coterie.transaction(client, connection, wrong),
        ):
            pass
    assert connections["sqlite"].get_autocommit()
