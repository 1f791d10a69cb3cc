"""Transactions of the store, with every backend."""

from __future__ import annotations

import pytest

import coterie
from coterie.client import Client


def test_a_transaction_does_all_or_nothing_in_one_revision(client: Client, prefix: str) -> None:
    a, b, c = prefix + "a", prefix + "b", prefix + "c"
    client.kv.put(a, "1")
    move = client.kv.transaction().require(a, value="1").delete(a).put(b, "1").get(b).get(c)
    move.otherwise.get(b).put(c, "2")
    moved = move.commit()
    assert moved.succeeded
    assert moved
    assert moved.results[:2] == [1, None]
    entry = client.kv.entry(b)
    assert moved.results[2:] == [entry, None]
    assert entry is not None
    assert entry.mod_revision == moved.revision
    again = move.commit()
    assert not again
    assert again.results == [entry, None]
    assert client.kv.get(c) == b"2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        ({"exists": True}, True),
        ({"exists": False}, False),
        ({"value": "v"}, True),
        ({"value": "v", "comparison": "!="}, False),
        ({"value": "w", "comparison": "<"}, True),
        ({"version": 2}, True),
        ({"version": 2, "comparison": ">"}, False),
        ({"mod_revision": 0, "comparison": ">"}, True),
        ({"create_revision": 0}, False),
    ],
)
def test_each_kind_of_condition_is_checked(
    client: Client, prefix: str, condition: dict[str, object], holds: bool
) -> None:
    client.kv.put(prefix, "u")
    client.kv.put(prefix, "v")
    transaction = client.kv.transaction().require(prefix, **condition).put(prefix, "w")  # type: ignore[arg-type]
    assert transaction.commit().succeeded is holds


def test_an_invalid_transaction_changes_nothing(client: Client, prefix: str) -> None:
    with pytest.raises(coterie.RequestError, match="same key"):
        client.kv.transaction().put(prefix, "1").put(prefix, "2").commit()
    many = client.kv.transaction()
    for n in range(129):
        many.put(f"{prefix}{n}", "v")
    with pytest.raises(coterie.RequestError, match="128"):
        many.commit()
    assert client.kv.count(prefix) == 0
    for wrong in ({}, {"value": "v", "version": 1}, {"exists": True, "version": 1}):
        with pytest.raises(coterie.ConfigError):
            client.kv.transaction().require(prefix, **wrong)  # type: ignore[arg-type]
