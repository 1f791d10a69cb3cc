"""A request times out and returns its item to the stock, but its thread still places the order. One of them must win.

The test fails for `wrong`, and passes for `right`.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie.testing


def wrong(client):
    if "order" not in client.kv:
        client.kv["stock"] = "1"


def right(client):
    if client.kv.compare_and_swap("order", None, "cancelled"):
        client.kv["stock"] = "1"


def place_order(client):
    client.kv.compare_and_swap("order", None, "placed")


def buy(client, give_up):
    client.kv["stock"] = "0"
    with ThreadPoolExecutor() as threads:
        try:
            threads.submit(place_order, client).result(timeout=3)
        except TimeoutError:
            give_up(client)


@pytest.mark.parametrize("give_up", [wrong, right])
@coterie.testing.actors
def test_a_sold_item_is_not_in_stock(world, give_up):
    kv = world.client.kv
    kv["stock"] = "1"
    world.start(buy, world.client, give_up)
    world.run()
    assert kv.get("order") != b"placed" or kv["stock"] == b"0"
