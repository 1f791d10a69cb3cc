"""The classes that decide for objects and services. They need no cluster, and take the time as a number."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import pytest

import coterie
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.local_copies import ReplaceableWatch
from coterie._cluster.recipes.objects import histories, records
from coterie._cluster.recipes.objects.logs import CallLog, Effects
from coterie._cluster.recipes.objects.outbox import Writer
from coterie._cluster.recipes.objects.records import Saved, Snapshot, latest_migration
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.objects.snapshots import Progress
from coterie._cluster.recipes.rosters import Roster
from coterie.balance import RoundRobin
from support.cluster.internals import storing_calls


class Total:
    def __init__(self) -> None:
        self.sum = 0

    def add(self, number: int) -> int:
        self.sum += number
        return self.sum


class Doubling(Total):
    def add(self, number: int) -> int:
        return super().add(2 * number)


def entry(key: bytes, value: bytes = b"", revision: int = 1) -> Entry:
    return Entry(key, value, revision, revision, 1, 0)


class World:
    """The keys of one object, a clock, and the logs of some processes, which get each change at once."""

    def __init__(self, *factories: Any) -> None:
        self.now, self.revision, self.keys = 0.0, 0, dict[bytes, Entry]()
        with storing_calls():
            self.logs = [CallLog("object", Replica("o", each), 10, lambda: self.now) for each in factories]
        self.put(self.logs[0].keys.kind, self.logs[0].replica.codec.kind_name().encode())
        for log in self.logs:
            log.open()

    def put(self, key: bytes, value: bytes) -> list[Effects]:
        self.revision += 1
        self.keys[key] = entry(key, value, self.revision)
        for log in self.logs:
            log.take_events([Event("put", self.keys[key], None)])
        return [log.take_effects() for log in self.logs]

    def call(self, log: CallLog, method: str, *arguments: Any) -> list[Effects]:
        submit(log, "caller", method, *arguments)
        return self.put(*log.outbox.next_batch())

    def announce(self, saved: Saved | None) -> list[Entry]:
        """Set the header of a state, and return its parts."""
        assert saved is not None
        self.put(self.logs[0].keys.header, saved.header().encode())
        return [entry(key.encode(), part) for key, part in saved.parts()]

    def entries(self) -> Entries:
        entries = Entries(self.keys.values())
        entries.revision = self.revision
        return entries


def submit(log: CallLog, caller: str, method: str, *arguments: Any) -> bool:
    return log.outbox.submit(method, log.replica.calls.encode(method, arguments, {}), caller)


def test_waiting_calls_share_a_key_and_each_caller_gets_its_own_result() -> None:
    [log, other] = (world := World(Total, Total)).logs
    assert [submit(log, caller, "add", 2) for caller in "ab"] == [True, False]
    ours, theirs = world.put(*log.outbox.next_batch())
    assert [(each.caller, each.outcome.value) for each in ours.answers] == [("a", 2), ("b", 4)]
    assert (theirs.answers, other.reads.read("sum", (), {}), log.outbox.goes_on_sending()) == ([], 4, False)


def test_a_large_call_goes_alone() -> None:
    [log] = World(list).logs
    submit(log, "large", "append", bytes(records.PART))
    submit(log, "small", "append", 1)
    assert (log.outbox.callers[log.outbox.next_batch()[0]], log.outbox.goes_on_sending()) == (["large"], True)


@pytest.mark.parametrize(("factory", "saves"), [(Total, True), (set, False)])
def test_only_the_caller_of_the_program_s_own_code_saves_soon(factory: Any, saves: bool) -> None:
    [log, _] = (world := World(factory, factory)).logs
    assert [each.saves for each in world.call(log, "add", 1)] == [saves, False]
    assert log.is_dirty() == saves
    world.announce(log.snapshots.snapshot())
    assert not any(each.is_dirty() or each.position.is_troubled for each in world.logs)


def test_the_call_that_reaches_the_interval_gets_a_state_to_store(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(histories, "COMMANDS_MIN", 2)
    [log] = (world := World(list)).logs
    first, second = (world.call(log, "append", 1)[0].answers[0].saved for _ in range(2))
    assert first is None
    assert second is not None
    assert log.calls_until(second.snapshot.revision, world.entries()) == [*world.keys][1:]


def test_for_a_minute_after_a_request_for_a_snapshot_each_call_stores_one() -> None:
    [log] = (world := World(Total)).logs
    world.call(log, "add", 1)
    [effects] = world.put(log.outbox.new_key(), b"")
    assert (effects.saves, effects.is_asked) == (True, True)
    for world.now, is_urgent in [(59, True), (61, False)]:
        assert (world.call(log, "add", 1)[0].answers[0].saved is not None) == is_urgent


def test_other_code_is_behind_until_it_loads_a_snapshot_and_then_applies_the_later_calls() -> None:
    [old, new, other] = (world := World(Total, Doubling, Doubling)).logs
    world.call(old, "add", 1)
    assert not new.position.has_reached(world.revision)
    assert not new.outbox.may_write()
    new.check_behind()
    world.now += new.snapshot_timeout() + 1
    with pytest.raises(coterie.StoppedError, match="other code"):
        new.check_behind()
    parts = world.announce(old.snapshots.snapshot())
    assert other.needs_read
    assert other.take_entries(world.entries(), parts)
    world.call(other, "add", 5)
    assert new.take_entries(world.entries(), parts)
    assert (new.replica.state.sum, new.position.is_troubled) == (11, False)


def test_missing_parts_are_read_once_more_before_they_count_as_deleted() -> None:
    [old, new] = (world := World(Total, Doubling)).logs
    world.call(old, "add", 1)
    world.announce(old.snapshots.snapshot())
    assert not new.take_entries(world.entries(), [])
    with pytest.raises(coterie.StoppedError, match="were deleted"):
        new.take_entries(world.entries(), [])


def test_the_first_call_claims_the_key_writer_and_later_ones_only_check_it() -> None:
    [log] = World(Total).logs
    assert [step[1] for step in log.outbox.appending(log.outbox.writer, b"key", b"")[1]] == [
        b"key",
        log.keys.writer,
    ]
    log.outbox.note_appended(log.outbox.writer, 7)
    conditions, steps = log.outbox.appending(log.outbox.writer, b"key", b"")
    assert (conditions, steps) == (
        [("mod_revision", "==", log.keys.writer, False, 7)],
        [("put", b"key", b"")],
    )
    for tag in (b"", b"0.other"):
        log.outbox.writer = Writer(tag, 8)
        assert not log.outbox.may_write()


def test_stopping_fails_the_calls_that_are_on_their_way_and_forgets_reads() -> None:
    [log] = World(Total).logs
    log.reads.read("sum", (), {})
    submit(log, "caller", "add", 1)
    log.outbox.next_batch()
    assert (log.reads.attributes, log.is_dirty()) == ({"sum": 0}, True)
    log.stop(failure := coterie.StoppedError("closed"))
    assert [each.outcome.error for each in log.take_effects().answers] == [failure]
    assert (log.reads.attributes, log.is_dirty()) == ({}, False)


def test_a_snapshot_is_given_up_only_after_seconds_without_work_or_answers() -> None:
    now, thread = [0], ["reader"]
    progress = Progress(lambda: now[0], lambda: thread[0])
    with progress.computing():
        now[0], thread[0] = 100, "main"
        assert progress.is_worth_waiting()
    now[0] = 101
    assert progress.is_worth_waiting()
    with progress.saving():  # and then a signal handler closes the client
        assert not progress.is_worth_waiting()
    now[0] = 103
    assert not progress.is_worth_waiting()


def test_an_incomplete_migration_is_passed_over() -> None:
    def keys(revision: int) -> list[Entry]:
        data = bytes([revision]) * (records.PART + 1)
        saved = Saved(Snapshot(revision, 1, 1, "", f"state/{revision}-e0.1./"), data).as_migration()
        pairs = [*saved.parts(), (saved.snapshot.folder + records.HEADER, saved.header().encode())]
        return [entry(key.encode(), value) for key, value in pairs]

    for later, expected in [(keys(2), 2), (keys(2)[1:], 1), (keys(2)[:-1], 1)]:
        saved = latest_migration(keys(1) + later)
        assert saved is not None
        assert saved.data == bytes([expected]) * (records.PART + 1)


@pytest.mark.parametrize("is_down", [False, True])
def test_an_address_outlasts_its_key_only_after_an_outage(is_down: bool) -> None:
    roster, balancer = Roster("web", 10, {}), RoundRobin(["own:80"])
    roster.feed(balancer, [])
    roster.install([entry(b"a", b"a:80")], 1)
    roster.note_probe(1, is_down=is_down)
    roster.install([], 2)
    assert (roster.listed, balancer.backends) == (["a:80"] * is_down, ["own:80", "a:80"])
    for now in (4, 6):
        roster.note_probe(now, is_down=False)
    assert (roster.listed, balancer.backends) == ([], ["own:80"])


def test_only_the_process_that_has_opened_a_watch_closes_it() -> None:
    core = mock.Mock()
    watch = ReplaceableWatch(core)
    with mock.patch("os.getpid", return_value=os.getpid() + 1):
        watch.close()
    core.close.assert_not_called()
    watch.close()
    core.close.assert_called_once()
