"""Watches, with every backend."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

import pytest

import coterie
from coterie.client import Client
from support.waiting import TIMEOUT

Connect = Callable[[], Client]


def test_a_watch_from_revision_0_sees_the_whole_history() -> None:
    with coterie.connect("memory:") as client:
        client.kv["color"] = "red"
        assert [event.value for event in client.watch("", 0).next_batch(TIMEOUT)] == [b"red"]


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, 1, 0])
def test_a_watch_continues_from_a_range_after_a_compaction(
    client: Client, prefix: str, limit: int | None
) -> None:
    client.kv.put_many({f"{prefix}{n}": "old" for n in range(3)})
    client.kv.put(prefix[:-1] + "0", "elsewhere")
    client.compact(client.status().revision)
    entries = client.kv.range(prefix, limit=limit)
    assert entries.revision == client.status().revision
    with client.watch(prefix, entries.revision + 1) as watch:
        client.kv.put(prefix, "new")
        assert next(watch).value == b"new"


@pytest.mark.slow
def test_a_watch_sees_all_changes_of_its_keys_and_no_others(connect: Connect, prefix: str) -> None:
    one, other = connect(), connect()
    with one.watch(prefix) as watch:
        for n in range(100):
            other.kv.put(f"{prefix}{n}", str(n))
            other.kv.put(f"x{prefix}{n}", str(n))
        other.kv.delete(prefix=prefix)
        events = [next(watch) for _ in range(200)]
    assert [event.value for event in events[:100]] == [str(n).encode() for n in range(100)]
    assert {event.kind for event in events[100:]} == {"delete"}
    assert {event.revision for event in events[100:]} == {events[-1].revision}
    assert list(watch) == [], "it is closed"


def test_a_watch_goes_on_where_another_one_stopped(client: Client, prefix: str) -> None:
    start = client.kv.put(prefix, "0")
    with client.watch(prefix, start) as watch:
        for n in range(1, 10):
            client.kv.put(prefix, str(n))
        seen = [next(watch).value for _ in range(4)]
        revision = watch.next_revision
    with client.watch(prefix, revision) as watch:
        seen += [next(watch).value for _ in range(6)]
    assert seen == [str(n).encode() for n in range(10)]


def test_a_watch_of_one_key_reports_the_previous_entry(client: Client, prefix: str) -> None:
    client.kv.put(prefix, "1")
    with client.watch(prefix, exact=True, previous=True) as watch:
        client.kv.put(prefix + "below", "v")
        client.kv.put(prefix, "2")
        event = next(watch)
    assert event.previous is not None
    assert (event.previous.value, event.value) == (b"1", b"2")


def test_all_calls_take_a_key_or_a_prefix_in_the_same_way(client: Client, prefix: str) -> None:
    client.kv.put_many({f"{prefix}{name}": name for name in "abcd"})
    with client.watch(key=f"{prefix}b") as watch:
        assert client.kv.delete(f"{prefix}a") == 1
        assert client.kv.transaction().delete(prefix=f"{prefix}b").commit().results == [1]
        assert next(watch).key == f"{prefix}b".encode()
    assert client.kv.delete(prefix=prefix) == 2
    with pytest.raises(coterie.ConfigError, match="pass key= or prefix="):
        client.kv.delete()
    with pytest.raises(coterie.ConfigError, match="not both"):
        client.kv.delete("a", prefix="b")
    with pytest.raises(coterie.ConfigError, match="not both"):
        client.watch("a", key="b")


def test_waiting_for_events_ends_in_time_and_by_closing(client: Client, prefix: str) -> None:
    watch = client.watch(prefix)
    assert watch.next_batch(timeout=0.05) == []
    revision = client.kv.put(prefix, "v")
    assert [event.revision for event in watch.next_batch(timeout=TIMEOUT)] == [revision]
    waiting = threading.Thread(target=list, args=[watch])
    waiting.start()
    time.sleep(0.05)
    watch.close()
    waiting.join(TIMEOUT)
    assert not waiting.is_alive()


def test_a_compacted_error_says_where_the_history_begins(client: Client, prefix: str) -> None:
    first = client.kv.put(prefix, "1")
    client.kv.put(prefix, "2")
    last = client.kv.put(prefix, "3")
    client.compact(last)
    for late in (
        lambda: next(client.watch(prefix, first)),
        lambda: client.kv.entry(prefix, revision=first),
        lambda: client.kv.range(prefix, revision=first),
        lambda: client.compact(first),
    ):
        with pytest.raises(coterie.CompactedError) as caught:
            late()
        assert caught.value.revision == last
    assert next(client.watch(prefix, last)).value == b"3"
