"""A request after the logout joins a read that began before it. A write must detach the reads that are under way.

The test fails for `wrong`, and passes for `right`.
"""

import asyncio

import pytest

import coterie.testing


async def load(client, reads, key):
    if key not in reads or reads[key].done():
        reads[key] = asyncio.ensure_future(client.kv.get(key))
    return await reads[key]


async def wrong(client, _reads):
    await client.kv.delete("session")


async def right(client, reads):
    await client.kv.delete("session")
    reads.pop("session", None)


async def serve(client, log_out):
    reads = {}

    async def leave():
        await client.kv.get("csrf")
        await log_out(client, reads)
        return await load(client, reads, "session")

    _, user = await asyncio.gather(load(client, reads, "session"), leave())
    return user


@pytest.mark.parametrize("log_out", [wrong, right])
@coterie.testing.actors
def test_nobody_is_logged_in_after_the_logout(world, log_out):
    world.client.kv["session"] = "customer"
    server = world.start(serve, world.client, log_out)
    world.run()
    assert server.state == "crashed" or server.result is None
