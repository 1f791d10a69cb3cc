"""The private interfaces of Django that Coterie uses. A failure names what a new release has changed."""

import pytest

from coterie._base.borrowed.django import local_cache_tables


@pytest.mark.parametrize("kind", ["_caches", "_expire_info"])
def test_a_local_memory_cache_keeps_its_keys_in_its_module(kind):
    cache = pytest.importorskip("django.core.cache.backends.locmem").LocMemCache(__name__, {})
    cache.set("key", 1)
    assert [*local_cache_tables()[kind, __name__]] == [cache.make_key("key")]
