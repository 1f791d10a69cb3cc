"""A session also accepts its previous token, which survives one lost reply but not two. A retry must not rotate it.

The test fails for `wrong`, and passes for `right`.
"""

import contextlib
import secrets

import pytest

import coterie.testing


def wrong(client, token):
    current, previous = client.kv["session"].decode().split()
    if token not in (current, previous):
        return None
    new = secrets.token_hex(4)
    client.kv["session"] = f"{new} {current}"
    return new


def right(client, token):
    entry = client.kv.entry("session")
    current, previous = entry.value.decode().split()
    if token != current:
        return current if token == previous else None
    new = secrets.token_hex(4)
    return new if client.kv.compare_and_swap("session", entry, f"{new} {current}") else right(client, token)


def browse(client, refresh, token):
    while True:
        with contextlib.suppress(coterie.UnknownOutcomeError):
            return refresh(client, token)


@pytest.mark.parametrize("refresh", [wrong, right])
@coterie.testing.actors
def test_the_user_stays_logged_in(world, refresh):
    world.client.kv["session"] = "second first"
    browser = world.start(browse, world.client, refresh, "second")
    world.run()
    assert browser.state == "crashed" or browser.result is not None
