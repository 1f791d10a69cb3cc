"""The player of an application's test shows the store, and why the test has failed."""

import time

import pytest

from coterie.testing._actors.reports.playing import player_of
from coterie.testing._actors.reports.report import rows_of
from support.actors.simulation import calm

pytestmark = pytest.mark.usefixtures("nothing_is_saved")


def stores(player):
    """Return the facts of the cluster after each change."""
    facts = [event.states["cluster"].facts for event in player._events if "cluster" in event.states]
    return [new for old, new in zip([None, *facts], facts, strict=False) if new != old]


@pytest.mark.slow
@calm
def test_the_player_shows_keys_and_holders(world):
    def write(client, value):
        with client.lock("door"):
            client.kv.put("x", value)
            time.sleep(1)

    world.start(write, world.client, "1", name="ann")
    world.run(0.5)
    world.start(write, world.client, "2", name="bob")
    world.run()
    held = [(facts.get("lock door"), facts.get("x")) for facts in stores(world.play())]
    assert [it for it in held if it[0]] == [
        ("held by ann", None),
        ("held by ann", "= '1'"),
        ("held by bob", "= '1'"),
        ("held by bob", "= '2'"),
    ]
    assert held[-1] == (None, "= '2'")


@calm
def test_a_lost_lock_has_no_holder_and_the_failure_comes_last(world):
    def hold(client):
        client.lock("door").acquire()
        time.sleep(100)

    world.start(hold, world.client, name="ann", daemon=True)
    world.run(1)
    assert stores(world.play())[-1] == {"lock door": "held by ann"}
    world.lose_lock("door")
    world.run(1)
    assert stores(world.play())[-1] == {}
    with pytest.raises(AssertionError) as raised:
        assert world.now < 0, "too late"
    last = player_of(world._simulation, rows_of(world._simulation.events), raised.value)._events[-1]
    assert last.sentence.endswith(', in `assert world.now < 0, "too late"`.')
    assert last.explanation == "AssertionError: too late"
