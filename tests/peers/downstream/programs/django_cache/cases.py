"""Applies the cases that Django has for all cache backends to Coterie's."""

from unittest import mock

from cache import tests
from django.core.cache import cache
from django.test import TestCase, override_settings

from coterie.django import Cache

# As for Redis and memcached, the caches that are limited by their number of entries are left out.
CACHES = tests.caches_setting_for_tests(BACKEND="coterie.django.Cache", exclude={"cull", "zero_cull"})


@override_settings(CACHES=CACHES)
class CoterieCacheTests(tests.BaseCacheTests, TestCase):
    async def test_get_or_set_async_uses_specialized_implementation(self):
        # Django 6.1's case leaves out the argument `default`. Its own backends skip that call: none has a `get_or_set`.
        with mock.patch.object(Cache, "get_or_set", autospec=True, return_value="stored"):
            assert await cache.aget_or_set("key", "default") == "stored"
