"""A request that renews a session stores it again after the logout. A check before the write only narrows the gap.

The test fails for `wrong`, and passes for `right`.
"""

import pytest

import coterie.testing


def wrong(client):
    user = client.kv.get("session")
    if user is not None and "session" in client.kv:
        client.kv.put("session", user, ttl=3600)


def right(client):
    client.kv.expire("session", 3600)


def log_out(client):
    client.kv.delete("session")


@pytest.mark.parametrize("renew", [wrong, right])
@coterie.testing.actors
def test_a_logout_lasts(world, renew):
    world.client.kv.put("session", "customer", ttl=3600)
    logout = world.start(log_out, world.client)
    world.start(renew, world.client)
    world.run()
    assert logout.state == "crashed" or "session" not in world.client.kv
