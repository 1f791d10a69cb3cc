"""A record remembers only its last request, so a retry after another's write counts twice. It must remember each.

The test fails for `wrong`, and passes for `right`.
"""

import contextlib
import json

import pytest

import coterie.testing


def wrong(client, order):
    take(client, order, lambda _: [order])


def right(client, order):
    take(client, order, lambda orders: [*orders, order])


def take(client, order, remember):
    while True:
        entry = client.kv.entry("stock")
        left, orders = json.loads(entry.value)
        if order in orders:
            return
        with contextlib.suppress(coterie.UnknownOutcomeError):
            if client.kv.compare_and_swap("stock", entry, json.dumps([left - 1, remember(orders)])):
                return


@pytest.mark.parametrize("buy", [wrong, right])
@coterie.testing.actors
def test_an_order_takes_one_item(world, buy):
    world.client.kv["stock"] = json.dumps([10, []])
    for order in ("first", "second"):
        world.start(buy, world.client, order)
    world.run()
    assert json.loads(world.client.kv["stock"])[0] >= 8
