"""A lock leaves its table while a task waits for it, so a third task gets a new one. Its users must be counted.

The test fails for `wrong`, and passes for `right`.
"""

import asyncio
import weakref

import pytest

import coterie.testing


def wrong():
    locks = {}

    async def add(client, cart):
        async with locks.setdefault(cart, asyncio.Lock()):
            await add_item(client, cart)
        locks.pop(cart, None)

    return add


def right():
    locks = weakref.WeakValueDictionary()

    async def add(client, cart):
        async with locks.setdefault(cart, asyncio.Lock()):
            await add_item(client, cart)

    return add


async def add_item(client, cart):
    items = int(await client.kv.get(cart))
    await client.kv.put(cart, str(items + 1))


async def serve(client, add):
    async def request():
        await add(client, await client.kv.get("session"))

    await asyncio.gather(request(), request(), request())


@pytest.mark.parametrize("make_add", [wrong, right])
@coterie.testing.actors
def test_each_item_is_in_the_cart(world, make_add):
    world.client.kv.put_many({"session": "cart", "cart": "0"})
    server = world.start(serve, world.client, make_add())
    world.run()
    assert server.state == "crashed" or world.client.kv["cart"] == b"3"
