"""Tests with each kind of outcome. Each class is one item for the pool."""

import unittest

from django.conf import settings
from django.db import transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase

from shop.models import Product


class Views(TestCase):
    def test_prices_are_listed(self):
        Product.objects.create(name="tea", price=3)
        assert self.client.get("/prices").json() == {"tea": 3}


class Transactions(TransactionTestCase):
    def test_only_committed_rows_stay(self):
        Product.objects.create(name="tea", price=4)
        with transaction.atomic():
            Product.objects.create(name="milk", price=1)
            transaction.set_rollback(True)
        assert Product.objects.get().price == 4


class Settings(SimpleTestCase):
    def test_workers_have_what_the_runner_has_set(self):
        assert "testserver" in settings.ALLOWED_HOSTS


class OtherOutcomes(TestCase):
    def test_fails(self):
        assert Product.objects.exists(), "the shop is empty"

    def test_fails_in_a_subtest(self):
        for price in (1, -1):
            with self.subTest("positive", price=price):
                assert price > 0

    def test_raises_an_exception_of_a_generated_class(self):
        Product.objects.get(name="coffee")

    @unittest.skip("on purpose")
    def test_is_skipped(self):
        self.fail()

    @unittest.expectedFailure
    def test_fails_as_expected(self):
        self.fail()
