import time

import pytest
from django.core import mail
from django.db import connection
from django.tasks import default_task_backend
from django.test import Client
from shop.models import Order, Product

import coterie
from coterie.testing import actors

transactional = pytest.mark.django_db(transaction=True)


@pytest.fixture
def product():
    return Product.objects.create(stock=1)


def work():
    while True:
        default_task_backend.drain()
        time.sleep(10)


@actors(seeds=12, faults=["crash", "pause"], shrink=0)
def check(world, path, customers):
    assert (Product.objects.get().stock, Order.objects.count()) == (1, 0)
    assert mail.outbox == []
    mail.send_mail("Welcome", "", None, ["customer@example.com"])
    for _ in range(customers):
        world.start(Client().post, path)
    world.run()
    world.start(work, daemon=True, restart=True)
    world.run(1)
    assert Order.objects.count() <= 1, "sold twice"


@transactional
@pytest.mark.parametrize(
    ("path", "customers", "message"), [("/unlocked", 2, "sold twice"), ("/early", 1, "the order is missing")]
)
def test_the_bug_is_found(product, path, customers, message):
    with pytest.raises(AssertionError, match=message):
        check(path, customers)
    product.refresh_from_db()
    assert product.stock == 1


@transactional
@pytest.mark.usefixtures("product")
def test_the_fix_passes_and_later_tests_can_enqueue():
    check("/right", 2)
    assert Client().post("/right").status_code == 200
    default_task_backend.drain()


@pytest.mark.django_db
@pytest.mark.usefixtures("product")
def test_rows_that_are_not_committed_are_copied_or_refused():
    if connection.vendor == "sqlite":
        check("/right", 1)
    else:
        with pytest.raises(coterie.ConfigError, match="transaction=True"):
            check("/right", 1)


@actors(seeds=2)
def test_without_a_database(world):
    world.start(time.sleep, 1)
    world.run()


def test_a_mail_that_only_the_first_run_sends_fails_the_test():
    reminded = set()

    def remind():
        if not reminded:
            reminded.add("order")
            mail.send_mail("Reminder", "", None, ["customer@example.com"])

    @actors(seeds=1, faults=[])
    def test(world):
        mail.send_mail("Welcome", "", None, ["customer@example.com"])
        world.start(remind)
        world.run()

    with pytest.raises(coterie.ConfigError, match="only the first has sent the mail number 2"):
        test()
