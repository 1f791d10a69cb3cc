"""Every call that stores a value refuses one that is too large, and the client's locks survive that."""

from __future__ import annotations

import pytest

import coterie

CALLS = {
    "put": lambda client, value: client.kv.put("key", value),
    "put_many": lambda client, value: client.kv.put_many({"key": value}),
    "compare_and_swap": lambda client, value: client.kv.compare_and_swap("key", None, value),
    "transaction": lambda client, value: client.kv.transaction().put("key", value).commit(),
    "campaign": lambda client, value: client.election("primary").campaign(value, timeout=10),
    "name of a key": lambda client, value: client.kv.put(value, ""),
    "name of a lock": lambda client, value: client.lock(value).acquire(timeout=10),
}
EXPIRING = {
    "put with ttl": lambda client, value: client.kv.put("key", value, ttl=60),
    "compare_and_swap with ttl": lambda client, value: client.kv.compare_and_swap("key", None, value, ttl=60),
}


@pytest.mark.parametrize(
    ("kind", "size", "call"),
    [
        *((kind, 2_000_000, call) for kind in ("members", "etcd") for call in CALLS | EXPIRING),
        *(("etcd", 11_000_000, call) for call in CALLS),
        *(("zookeeper", 1_100_000, call) for call in CALLS),
    ],
)
def test_too_large_a_value_is_refused(servers, kind, size, call):
    if kind != "members":
        servers(kind).clear()
    url = "memory:" if kind == "members" else servers(kind).url
    with coterie.connect(url, timeout=10) as client, client.lock("other") as lock:
        with pytest.raises(coterie.RequestError, match=r"large|bytes"):
            (CALLS | EXPIRING)[call](client, b"x" * size)
        assert (list(client.kv), client.election("primary").leader()) == ([], None)
        assert client.kv.transaction().require(lock.key, create_revision=lock.token).commit()
