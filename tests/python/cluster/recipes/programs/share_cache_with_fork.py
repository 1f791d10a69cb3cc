"""share_cache_with_fork.py URL SECRET threads|tasks: a forked worker calls a function that was cached before the fork."""

import asyncio
import multiprocessing
import os
import sys
import uuid

import coterie
import coterie.aio

url, secret, name = sys.argv[1], bytes.fromhex(sys.argv[2]), uuid.uuid4().hex

if sys.argv[3] == "threads":
    client = coterie.connect(url, secret=secret, timeout=30)

    @client.cached(name, ttl=600)
    def owner(number):
        return os.getpid()

    def work():
        assert owner(0) == parent
        owner.invalidate(0)
        assert owner(0) == owner(0) == os.getpid()

    parent = owner(0)
else:
    client = coterie.aio.connect(url, secret=secret, timeout=30)

    @client.cached(name, ttl=600)
    async def owner(number):
        return os.getpid()

    def work():
        assert asyncio.run(owner(0)) == os.getpid()


worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
assert worker.exitcode == 0
with coterie.connect(url, secret=secret, timeout=30) as other:

    @other.cached(name, ttl=600)
    def owner(number):
        return None

    assert owner(0) == worker.pid
