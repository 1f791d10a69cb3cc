"""The private access that the tests of archives and deployments need, mostly to inject faults and to control timing.

This module changes with the implementation, so that those tests need not.
"""

import contextlib
import itertools
import time
from types import SimpleNamespace
from unittest import mock

from coterie import _coterie
from coterie._cluster.operations import archive, archive_reader
from coterie._cluster.operations.archive_files import Location
from coterie._cluster.recipes import followers_sync as followers
from coterie._cluster.recipes.objects import (
    definitions,
    encoding,
    histories,
    logs,
    records,
    replicas,
    snapshots,
)
from coterie._cluster.recipes.objects.errors import CannotFollowError
from coterie._cluster.recipes.objects.fingerprints import fingerprint_of
from coterie._cluster.recipes.pickling.deep_copies import copy_of
from coterie._cluster.recipes.pickling.pickles import dumps, loads
from coterie._cluster.recipes.pickling.shapes import ShapeError

__all__ = ["ShapeError", "copy_of", "dumps", "fingerprint_of", "loads"]

# Raft


def whole_line(message):
    """Return a message as the scenarios write it, with the fields that `str` omits."""
    return _coterie.raft_line("whole message", message)


# Archives


def allow_sparse_readings(monkeypatch):
    """Let `--at TIME` succeed although a busy machine has taken no reading for seconds."""
    monkeypatch.setattr(archive_reader, "_PRECISION", 60_000)


def after_first_copy(monkeypatch, action):
    monkeypatch.setattr(archive.Archiver, "_announce", lambda _: action())


def after_checkpoint(monkeypatch, number, action):
    write, count = Location.write_identity, itertools.count(1)

    def write_and_act(*arguments):
        write(*arguments)
        if next(count) == number:
            action()

    monkeypatch.setattr(Location, "write_identity", write_and_act)


class Archiver:
    """An archiver in this thread, whose steps a test can call."""

    def __init__(self, member, directory, keep=None):
        self._location = Location(str(directory))
        self._archiver = archive.Archiver(member, self._location, 3600, keep)

    def run(self):
        self._archiver.run()

    def begin(self):
        self._archiver._checkpoint(self.copy())

    def copy(self):
        return self._archiver._copy()

    def discard(self):
        self._archiver._discard()

    def finish(self):
        self._archiver._finish()

    def is_locked(self):
        return self._archiver._is_locked()

    def stall(self, monkeypatch, *, write, sleep):
        """Replace the writes, which then time out soon, and the pause after a failure."""
        add = self._archiver._add

        def add_in_short_time(*arguments):
            self._location.timeout = 0.1
            add(*arguments)

        monkeypatch.setattr(self._location, "_write", write)
        monkeypatch.setattr(self._archiver, "_add", add_in_short_time)
        monkeypatch.setattr(archive, "_LOCATION_TIMEOUT_FINISHING", 0.1)
        monkeypatch.setattr(archive, "time", SimpleNamespace(**vars(time) | {"sleep": sleep}))


# Shared objects

IMPORT_FINGERPRINT = "from coterie._cluster.recipes.objects.fingerprints import fingerprint_of"
LATE_AND_SLOW_SNAPSHOTS = """
import time
from coterie._cluster.recipes.objects import replicas, snapshots
snapshots._SAVE_DELAY, snapshots._SILENCE = 3600, 60
snapshot = replicas.Replica.snapshot
replicas.Replica.snapshot = lambda *given: time.sleep(1.5 * bool(given[0].history.commands)) or snapshot(*given)
"""


def kill(client):
    """End a client as the death of its process does: nothing more is stored."""
    client._core.close()


def storing_calls():
    """Return a context manager. An object that is opened in it stores its calls, as it did up to 0.10.0."""
    return mock.patch.object(definitions, "_BUILT_IN", mock.MagicMock(__contains__=lambda *_: True))


def stop_snapshot_timer(monkeypatch):
    monkeypatch.setattr(snapshots.SnapshotPolicy, "delay", lambda _: 3600.0)


def never_wait_for_snapshots(monkeypatch):
    snapshot_timeout = logs.CallLog.snapshot_timeout
    monkeypatch.setattr(
        logs.CallLog, "snapshot_timeout", lambda self: 0 if self.position.behind else snapshot_timeout(self)
    )


def snapshot_every(monkeypatch, commands, *, at_any_size=False):
    monkeypatch.setattr(histories, "COMMANDS_MIN", commands)
    if at_any_size:
        monkeypatch.setattr(histories, "_BYTES_PER_COMMAND", 1_000_000)


def slow_down_snapshots(monkeypatch, seconds):
    snapshot = replicas.Replica.snapshot
    monkeypatch.setattr(replicas.Replica, "snapshot", lambda *given: time.sleep(seconds) or snapshot(*given))


def set_closing_timeouts(monkeypatch, *, flush, silence):
    monkeypatch.setattr(followers, "_FLUSH_TIMEOUT", flush)
    monkeypatch.setattr(snapshots, "_SILENCE", silence)


def skip_readability_check(monkeypatch):
    monkeypatch.setattr(encoding.CallCodec, "check_readable", lambda *_: None)


def migrations_prefix(version):
    return records.migrations_to(version)


def pack_call(call):
    return records.packed([call])


def record_call(factory, method, arguments):
    """Run a call on a new copy. Return its record, and whether it has compared values."""
    with storing_calls():
        caller = replicas.Replica("fees", factory)
    command = caller.calls.encode(method, tuple(arguments), {})
    batch = pack_call(caller.calls.with_sorted_shapes(command, caller.state) if method == "sort" else command)
    caller.apply(batch, is_ours=True, tag=caller.definition.tag)
    return (batch, caller.definition.tag), caller.history.compared


def replay_call(factory, record):
    """Give a recorded call to a new copy, and return the number of calls that it has applied."""
    batch, tag = record
    other = replicas.Replica("fees", factory)
    with contextlib.suppress(CannotFollowError):
        other.apply(batch, is_ours=False, tag=tag)
    return other.history.commands


class LocalCopy:
    """A client's copy of a shared object."""

    def __init__(self, shared):
        self._follower = shared._follower

    def is_used_by(self, shared):
        return self._follower is shared._follower

    def is_behind(self):
        return self._follower.log.position.behind

    def pause(self):
        """Return a context manager in which the copy applies nothing."""
        return self._follower.changed

    def block_snapshots(self):
        """Return a context manager in which the copy cannot store a snapshot."""
        return self._follower._saving

    def drop_snapshots(self):
        self._follower._save = lambda *_: None

    def refuse_values(self, monkeypatch, why):
        def refuse(*_, **__):
            raise ShapeError(why)

        monkeypatch.setattr(self._follower.replica.codec, "load", refuse)

    def wait_only_for_first_snapshot(self, monkeypatch):
        log = self._follower.log
        monkeypatch.setattr(log, "snapshot_timeout", lambda: 0 if log.position.stored == 1 else 30)


def intercept_rate_requests(client, intercept):
    """Let `intercept(cost, answer)` await the answer to each request that an asyncio client sends to a rate limit."""
    request = client._core.limit_rate
    client._core.limit_rate = lambda key, rate, cost, *rest: intercept(cost, request(key, rate, cost, *rest))
