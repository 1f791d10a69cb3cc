"""Two requests read the same row, and one overwrites the other. `select_for_update` makes the second one wait.

The test fails for `wrong`, and passes for `right`. It uses SQLite, or the PostgreSQL database in the variable
TEST_DATABASE_URL. SQLite has no locks for rows, so there each transaction locks the whole database.
"""

import os
import tempfile
from pathlib import Path

import pytest

import coterie.testing

django = pytest.importorskip("django")
from django.conf import settings  # noqa: E402 - Django may be missing
from django.db import connection, models, transaction  # noqa: E402

if DATABASE := os.environ.get("TEST_DATABASE_URL"):
    from psycopg.conninfo import conninfo_to_dict

    options = conninfo_to_dict(DATABASE)
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
else:
    directory = tempfile.TemporaryDirectory()
    DATABASE = Path(directory.name, "shop.db")
    options = {"transaction_mode": "IMMEDIATE"}
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE, "OPTIONS": options}
settings.configure(DATABASES={"default": default})
django.setup()


class Product(models.Model):
    stock = models.IntegerField()

    class Meta:
        app_label = "shop"


def wrong(product_id):
    product = Product.objects.get(pk=product_id)
    product.stock -= 1
    product.save()


def right(product_id):
    with transaction.atomic():
        product = Product.objects.select_for_update().get(pk=product_id)
        product.stock -= 1
        product.save()


def product(world):
    world.reset_database(DATABASE)
    with connection.schema_editor() as schema:
        schema.create_model(Product)
    yield Product.objects.create(stock=10)
    connection.close()


@pytest.mark.parametrize("sell", [wrong, right])
@coterie.testing.actors(setup=[product], seeds=100)
def test_each_sale_lowers_the_stock(world, product, sell):
    sellers = [world.start(sell, product.pk) for _ in range(2)]
    world.run()
    product.refresh_from_db()
    # A seller that has crashed may have sold, or not.
    assert product.stock <= 10 - sum(seller.state == "returned" for seller in sellers)
