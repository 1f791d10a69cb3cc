"""Tests that share a module's client. `test_actor_setups.py` runs them."""

import pytest

import coterie
import coterie.testing

client = coterie.connect("memory:")
client.kv["imported"] = ""


@pytest.fixture(scope="module")
def prices():
    client.kv["prices"] = ""


@pytest.fixture
def stock():
    client.kv["stock"] = ""


def keys_in(world):
    reader = world.start(lambda: {entry.key for entry in client.kv.range("")})
    world.run()
    return reader.result


@pytest.mark.usefixtures("prices")
def test_that_leaves_a_key():
    client.kv["left"] = ""
    assert "prices" in client.kv


@pytest.mark.usefixtures("prices", "stock")
@coterie.testing.actors(seeds=2, faults=[], accept=["nothing-ran"])
def test_with_fixtures(world):
    assert keys_in(world) == {b"imported", b"prices", b"stock"}


@coterie.testing.actors(seeds=2, faults=[], accept=["nothing-ran"])
def test_without_fixtures(world):
    assert keys_in(world) == {b"imported"}


def test_the_real_store_is_unchanged():
    assert len(client.kv) == 4
