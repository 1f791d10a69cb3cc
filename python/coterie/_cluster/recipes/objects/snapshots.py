"""When this process stores a snapshot of a shared object. The module `logs` explains the rules."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Iterator
from math import inf

from coterie._cluster.recipes.objects.errors import log
from coterie._cluster.recipes.objects.positions import Position
from coterie._cluster.recipes.objects.records import Saved
from coterie._cluster.recipes.objects.replicas import Replica
from coterie.exceptions import ConfigError

# The minimum delay between a change and its snapshot, in seconds, and the maximum write rate of snapshots, in
# bytes per second. The rate limit makes a large state wait longer.
_SAVE_DELAY = 0.1
_SAVE_RATE = 250_000
# After seeing a process that runs different code, assume for this many seconds that it is still running.
_MIXED = 60.0
# When a client closes or the program exits, a snapshot is abandoned after this many seconds without progress.
_SILENCE = 2.0


class SnapshotPolicy:
    """Decides whether a copy has to be stored, and saves its state as bytes."""

    def __init__(self, replica: Replica, position: Position, clock: Callable[[], float]) -> None:
        self._replica = replica
        self._history = replica.history
        self._position = position
        self._clock = clock
        #: The number of commands that the last migration stored by this process covers.
        self.stored_migration = -1
        self._mixed_until = 0.0

    def note_other_code(self) -> None:
        """Note that a process with different code uses the object."""
        self._mixed_until = self._clock() + _MIXED

    def is_mixed(self) -> bool:
        """Return whether a process with different code has recently used the object."""
        return self._clock() < self._mixed_until

    def delay(self) -> float:
        """Return the seconds between a change and its snapshot."""
        return _SAVE_DELAY + self._history.state_bytes / _SAVE_RATE

    def is_needed(self) -> bool:
        """Return whether a process with different code could not rebuild the state from what is stored."""
        if not (self._history.compared or self._replica.definition.has_code):
            return False  # the usual case, which each call checks
        has_calls = self.has_unsaved_calls() and self._depends_on_code()
        return has_calls or self.has_unsaved_migration()

    def is_dirty(self, *, has_callers: bool) -> bool:
        """Return whether something has to be stored before the object is closed. `has_callers`: calls are in flight."""
        has_calls = self.has_unsaved_calls() or (has_callers and not self._position.is_stopped)
        return (has_calls and (self._depends_on_code() or self.is_mixed())) or self.has_unsaved_migration()

    def has_unsaved_calls(self) -> bool:
        """Return whether this process can store a snapshot with more calls than the latest one."""
        may_store = not (self._position.is_troubled or self._replica.migration.is_of_earlier_version)
        return may_store and self._history.commands > max(self._position.stored, 0)

    def has_unsaved_migration(self) -> bool:
        """Return whether `migrate` has a result that this process has not stored."""
        may_store = self._replica.migration.is_migrated() and not self._position.is_troubled
        return may_store and self._history.commands > self.stored_migration

    def has_unsaved_comparisons(self) -> bool:
        """Return whether no snapshot includes a call whose effect may depend on the fields of a class."""
        return self._history.compared > max(self._position.stored, 0) and self.has_unsaved_calls()

    def _depends_on_code(self) -> bool:
        return self._replica.definition.has_code or self.has_unsaved_comparisons()

    def snapshot(self) -> Saved | None:
        """Return the present state; None if this process cannot store it."""
        # Give the initial state a revision older than that of the key `kind`, or earlier releases would skip that key.
        revision = self._position.revision if self._history.commands else self._position.created - 1
        return None if self._position.behind or not self._position.created else self.snapshot_at(revision)

    def migration(self) -> Saved | None:
        """Return the result of `migrate` if it has to be stored, and can be."""
        if not self.has_unsaved_migration():
            return None
        if (saved := self.snapshot_at(self._position.revision)) is None:
            self.stored_migration = self._history.commands
        return saved and saved.as_migration()

    def snapshot_at(self, revision: int) -> Saved | None:
        """Return the present state as the one at `revision`; None if it cannot be saved."""
        try:
            return self._replica.snapshot(revision, uuid.uuid4().hex)
        except ConfigError as error:
            log.warning("the calls of %r stay in the cluster: %s", self._replica.name, error)
            return None

    def is_readable(self, saved: Saved) -> bool:
        """Return whether a saved state can be loaded again. If it cannot, it must not replace the calls."""
        try:
            self._replica.codec.checked(saved.data)
        except ConfigError as error:
            log.warning("the calls of %r stay in the cluster: %s", self._replica.name, error)
            return False
        return True


class Progress:
    """Distinguishes a slow snapshot, which is worth waiting for, from one that is stuck on an unresponsive cluster."""

    def __init__(self, clock: Callable[[], float], owner: Callable[[], object]) -> None:
        self._clock = clock
        self._owner = owner
        self._latest = -inf
        # The threads or tasks inside a `computing` or `saving` block, as identified by `owner()`.
        self._computing = list[object]()
        self._saving = list[object]()

    def note(self) -> None:
        """Record that the snapshot has just made progress."""
        self._latest = self._clock()

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Mark work on the state in this process, which counts as progress however long it takes."""
        self._computing.append(thread := self._owner())
        try:
            yield
        finally:
            self.note()
            self._computing.remove(thread)

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Mark this thread as storing a snapshot, which makes other snapshots wait."""
        self._saving.append(thread := self._owner())
        try:
            yield
        finally:
            self._saving.remove(thread)

    def is_worth_waiting(self) -> bool:
        """Return whether this thread should keep waiting for a snapshot."""
        # A thread must not wait for itself, as it would if a signal handler closed the client during a snapshot.
        if self._owner() in self._computing + self._saving:
            return False
        return bool(self._computing) or self._clock() < self._latest + _SILENCE
