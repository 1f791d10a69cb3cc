"""A hold on a seat expires between its check and the sale. The sale itself must check that the seat is still free.

The test fails for `wrong`, and passes for `right`.
"""

import time

import pytest

import coterie.testing


def wrong(client, name):
    if client.kv.get("hold") != name:
        return False
    client.kv["owner"] = name
    return True


def right(client, name):
    return client.kv.get("hold") == name and client.kv.compare_and_swap("owner", None, name)


def buy(client, name, sell):
    while not client.kv.compare_and_swap("hold", None, name, ttl=120):
        time.sleep(30)
    if "owner" in client.kv:
        return False
    time.sleep(5)  # the payment
    return sell(client, name)


@pytest.mark.parametrize("sell", [wrong, right])
@coterie.testing.actors
def test_a_seat_is_sold_once(world, sell):
    buyers = [world.start(buy, world.client, name, sell) for name in (b"first", b"second")]
    world.run()
    assert sum(buyer.state == "returned" and buyer.result for buyer in buyers) <= 1
