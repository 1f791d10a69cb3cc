"""A site that uses its cache, a client and a counter while it starts."""

import os

from django.conf import settings
from django.core.cache import cache

import coterie

settings.configure(CACHES={"default": {"BACKEND": "coterie.django.Cache"}})
cache.set("hits", 0, None)
client = coterie.connect()
visits = client.counter("visits")


def application(_environ, start_response):
    with client.lock("page"):
        body = f"{os.getpid()} {cache.incr('hits')} {visits.add()}"
    start_response("200 OK", [])
    return [body.encode()]
