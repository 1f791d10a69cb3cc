"""Applies the cases that Django has for all cache backends to Coterie's."""

from cache import tests
from django.test import TestCase, override_settings

# As for Redis and memcached, the caches that are limited by their number of entries are left out.
CACHES = tests.caches_setting_for_tests(BACKEND="coterie.django.Cache", exclude={"cull", "zero_cull"})


@override_settings(CACHES=CACHES)
class CoterieCacheTests(tests.BaseCacheTests, TestCase):
    pass
