"""A task of a Django site, and its test."""

from django.core.cache import cache
from django.tasks import default_task_backend, task
from django.test import SimpleTestCase


@task
def greet(name):
    cache.set("greeting", f"Hello, {name}")


class Greeting(SimpleTestCase):
    def test_the_store_is_not_the_sites(self):
        assert cache.get("greeting") is None
        greet.enqueue("test")
        default_task_backend.drain()
        assert cache.get("greeting") == "Hello, test"
