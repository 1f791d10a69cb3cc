"""Two workers both remove a dead one's claim, and the second removes the first's new claim instead.

The test fails for `wrong`, and passes for `right`.
"""

import pytest

import coterie.testing


def wrong(client, _claim, name):
    client.kv.delete("claim")
    return client.kv.compare_and_swap("claim", None, name)


def right(client, claim, name):
    return client.kv.compare_and_swap("claim", claim, name)


def work(client, name, take_over, shipments):
    claim = client.kv.entry("claim")
    if claim and claim.value == b"dead" and take_over(client, claim, name) and "shipped" not in client.kv:
        client.kv["shipped"] = name
        shipments.append(name)


@pytest.mark.parametrize("take_over", [wrong, right])
@coterie.testing.actors
def test_an_order_is_shipped_once(world, take_over):
    world.client.kv["claim"] = "dead"
    shipments = []
    for name in ("first", "second"):
        world.start(work, world.client, name, take_over, shipments)
    world.run()
    assert len(shipments) <= 1
