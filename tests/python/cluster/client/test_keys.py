"""Keys, values and ranges, with every backend."""

from __future__ import annotations

import time
from collections.abc import Callable, MutableMapping
from datetime import timedelta
from typing import Any

import pytest

import coterie
from coterie.client import Client, Entry
from support.waiting import TIMEOUT, eventually, in_threads

Connect = Callable[[], Client]


@pytest.mark.slow
def test_a_key_outlives_its_client_until_its_ttl_is_over(cluster: coterie.Cluster, prefix: str) -> None:
    with cluster.connect(timeout=TIMEOUT) as client, client.watch(prefix) as watch:
        with cluster.connect(timeout=TIMEOUT) as writer:
            writer.kv.put(prefix + "long", "1", ttl=600)
            writer.kv.put(prefix + "kept", "1", ttl=2)
            writer.kv.put(prefix + "kept", "2")
            began = time.monotonic()
            writer.kv.put(prefix + "code", "1", ttl=2)
        assert next(event.key for event in watch if event.kind == "delete") == f"{prefix}code".encode()
        assert time.monotonic() - began >= 2
        assert [entry.value for entry in client.kv.range(prefix)] == [b"2", b"1"]


def test_an_ordinary_lease_outlives_its_keys() -> None:
    with coterie.connect("memory:") as client, client.lease(600) as lease:
        lease.put("code", "1")
        client.kv.put("code", "2", ttl=600)
        del client.kv["code"]
        eventually(lambda: client.status().leases == 1)
        lease.put("code", "3")


def test_a_refused_key_leaves_no_lease_and_a_short_ttl_is_no_error() -> None:
    with coterie.connect("memory:") as client:
        for value, error in ((bytes(2 << 20), coterie.RequestError), (None, TypeError)):
            with pytest.raises(error):
                client.kv.put("code", value, ttl=600)  # type: ignore[arg-type]
        assert client.status().leases == 0
        for _ in range(50):
            client.kv.put("code", "1", ttl=0.001)


def test_a_ttl_may_be_a_timedelta() -> None:
    with coterie.connect("memory:") as client:
        client.kv.put("long", "1", ttl=timedelta(days=1))
        client.kv.put("short", "1", ttl=timedelta(milliseconds=1))
        eventually(lambda: list(client.kv) == [b"long"])


@pytest.mark.parametrize("ttl", [0, -1, float("nan"), 1e10, "soon", True, timedelta()])
def test_a_wrong_ttl_sets_no_key(ttl: Any) -> None:
    with coterie.connect("memory:") as client:
        with pytest.raises(coterie.ConfigError, match="ttl is"):
            client.kv.put("code", "1", ttl=ttl)
        assert "code" not in client.kv


def test_keys_and_values_are_a_mapping() -> None:
    with coterie.connect("memory:") as client:
        kv = client.kv
        kv.update({"a": "1", "b": "2"}, c="3")
        assert isinstance(kv, MutableMapping)
        assert dict(kv) == {b"a": b"1", b"b": b"2", b"c": b"3"} == dict(kv.items())
        assert list(kv.keys()) == [b"a", b"b", b"c"]
        assert kv.values() == [b"1", b"2", b"3"]
        assert (kv.get("a", b"0"), kv.get("z", b"0"), kv.get("z")) == (b"1", b"0", None)
        assert (kv.setdefault("a", "9"), kv.setdefault("d", "4")) == (b"1", b"4")
        assert (kv.pop("a"), kv.pop("a", None), kv.popitem()) == (b"1", None, (b"b", b"2"))
        with pytest.raises(KeyError, match="a"):
            kv.pop("a")
        kv.clear()
        assert not len(kv)
        with pytest.raises(KeyError, match="no key"):
            kv.popitem()


def test_one_client_reads_the_writes_of_another(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    first = one.kv.put(prefix + "k", "grün")
    assert other.kv.get(prefix + "k") == "grün".encode()
    assert other.kv.put((prefix + "k").encode(), b"\x00\xff") > first
    assert one.kv.get(prefix + "k") == b"\x00\xff"
    assert one.kv.get(prefix + "nothing") is None


@pytest.mark.slow
@pytest.mark.parametrize("value", [b"abc", "abc", bytearray(b"abc"), memoryview(b"abc")])
def test_values_are_bytes_of_any_kind(client: Client, prefix: str, value: bytes) -> None:
    client.kv.put(prefix, value)
    assert client.kv.get(prefix) == b"abc"


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [1, None, ["a"], 1.5])
def test_an_invalid_key_or_value_is_refused_before_anything_is_sent(
    client: Client, prefix: str, wrong: object
) -> None:
    with pytest.raises(TypeError, match="must be"):
        client.kv.put(wrong, "v")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="must be"):
        client.kv.put(prefix, wrong)  # type: ignore[arg-type]
    assert client.kv.get(prefix) is None


def test_an_empty_key_is_refused(client: Client) -> None:
    with pytest.raises(coterie.RequestError, match="must not be empty"):
        client.kv.put("", "v")


def test_an_entry_can_be_read_now_and_at_an_earlier_revision(client: Client, prefix: str) -> None:
    first = client.kv.put(prefix, "1")
    second = client.kv.put(prefix, "2")
    assert client.kv.entry(prefix) == Entry(prefix.encode(), b"2", first, second, 2, 0)
    assert client.kv.entry(prefix, revision=first) == Entry(prefix.encode(), b"1", first, first, 1, 0)
    assert client.kv.delete(prefix) == 1
    assert client.kv.delete(prefix) == 0
    assert client.kv.entry(prefix) is None
    third = client.kv.put(prefix, "3")
    assert client.kv.entry(prefix) == Entry(prefix.encode(), b"3", third, third, 1, 0)


def test_a_range_is_in_order_and_bounded_as_asked(client: Client, prefix: str) -> None:
    for n in (3, 1, 4, 0, 2):
        client.kv.put(f"{prefix}{n}", f"v{n}")
    client.kv.put(prefix[:-1] + "0", "not below")

    def names(**arguments: object) -> str:
        return "".join(entry.key.decode()[-1] for entry in client.kv.range(**arguments))  # type: ignore[arg-type]

    assert names(prefix=prefix) == "01234"
    assert names(prefix=prefix, descending=True) == "43210"
    assert names(prefix=prefix, limit=2) == "01"
    assert names(prefix=prefix, limit=2, descending=True) == "43"
    assert names(prefix=prefix, limit=0) == ""
    assert names(start=prefix + "1", end=prefix + "3") == "12"
    assert [entry.value for entry in client.kv.range(prefix, keys_only=True)] == [b""] * 5
    assert client.kv.count(prefix) == 5
    assert client.kv.delete(prefix=prefix) == 5
    assert client.kv.range(prefix) == []


def test_a_range_has_its_prefix_and_lies_between_its_ends(client: Client, prefix: str) -> None:
    client.kv.put_many({f"{prefix}{name}": name for name in ("a", "b", "b1", "b2", "c")})

    def keys_in(**ends: str | bytes) -> list[bytes]:
        return [entry.value for entry in client.kv.range(f"{prefix}b", **ends)]  # type: ignore[arg-type]

    assert keys_in(start=f"{prefix}a") == keys_in(end=f"{prefix}z") == [b"b", b"b1", b"b2"]
    assert keys_in(start=f"{prefix}b1") == [b"b1", b"b2"]
    assert keys_in(start=f"{prefix}b1".encode(), end=f"{prefix}b2") == [b"b1"]
    assert keys_in(start=f"{prefix}c") == keys_in(end=f"{prefix}b") == []


@pytest.mark.slow
def test_a_range_larger_than_one_answer_is_read_completely_at_one_revision(
    client: Client, prefix: str
) -> None:
    client.kv.put_many({f"{prefix}{n:03}": bytes([n % 256]) * 100_000 for n in range(100)})
    for descending in (False, True):
        entries = client.kv.range(prefix, descending=descending)
        assert [int(entry.key[-3:]) for entry in entries] == sorted(range(100), reverse=descending)
        assert all(entry.value == bytes([int(entry.key[-3:])]) * 100_000 for entry in entries)
    assert [int(entry.key[-3:]) for entry in client.kv.range(prefix, limit=90)] == list(range(90))


def test_the_store_is_a_mapping(client: Client, prefix: str) -> None:
    kv = client.kv
    kv[prefix] = "v"
    assert kv[prefix] == b"v"
    assert prefix in kv
    assert prefix.encode() in list(kv)
    assert len(kv) >= 1
    del kv[prefix]
    assert prefix not in kv
    with pytest.raises(KeyError, match=prefix):
        kv[prefix]
    with pytest.raises(KeyError, match=prefix):
        del kv[prefix]
    assert bool(kv)


def test_compare_and_swap_sets_a_key_only_if_it_is_as_expected(client: Client, prefix: str) -> None:
    swap = client.kv.compare_and_swap
    assert not swap(prefix, "old", "new")
    assert swap(prefix, None, "1")
    assert not swap(prefix, None, "2")
    assert swap(prefix, "1", "2")
    seen = client.kv.entry(prefix)
    client.kv.put(prefix, "3")
    client.kv.put(prefix, "2")
    assert not swap(prefix, seen, "4"), "it was set since, though to what it was before"
    assert swap(prefix, client.kv.entry(prefix), None)
    assert client.kv.get(prefix) is None


@pytest.mark.slow
def test_threads_that_swap_lose_no_update(client: Client, prefix: str) -> None:
    client.kv.put(prefix, "0")

    def count() -> None:
        for _ in range(25):
            while True:
                entry = client.kv.entry(prefix)
                assert entry is not None
                if client.kv.compare_and_swap(prefix, entry, str(int(entry.value) + 1)):
                    break

    in_threads(4, count)
    assert client.kv.get(prefix) == b"100"


@pytest.mark.slow
def test_put_many_puts_all_and_takes_any_pairs(client: Client, prefix: str) -> None:
    last = client.kv.put_many({f"{prefix}{n}": str(n) for n in range(5000)})
    assert client.kv.count(prefix) == 5000
    assert max(entry.mod_revision for entry in client.kv.range(prefix)) == last
    assert client.kv.put_many((prefix + key, "v") for key in "ab") == last + 2
    assert client.kv.put_many({}) == 0
    with pytest.raises(coterie.RequestError):
        client.kv.put_many({"": "v"})


def test_a_reused_buffer_is_stored_as_it_was_when_given(client: Client, prefix: str) -> None:
    buffer, transaction = bytearray(1), client.kv.transaction()

    def pairs():
        for buffer[0] in b"ab":
            transaction.put(f"{prefix}step {buffer[0]}", memoryview(buffer))
            yield f"{prefix}item {buffer[0]}", buffer

    client.kv.put_many(pairs())
    transaction.commit()
    assert [entry.value for entry in client.kv.range(prefix)] == [b"a", b"b"] * 2
