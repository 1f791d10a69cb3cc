"""One process's view of a shared object's call log. It uses no I/O or threads; the `calls` module does the waiting.

Each process has a copy of a built-in container or a counter, and applies the same calls in the same order. Earlier
releases stored the calls of other classes in the same way; see `states`.

Calls that change the object are stored as keys below `log/`, with names that their callers choose. The revisions of
these keys order the calls. A process that makes many calls at once puts them into one key. From time to time a caller
saves a snapshot: it writes the state in parts, then writes the header `log/snapshot`, and deletes the calls that the
state already includes. So a process that opens the object needs only one consistent read of `log/`, and nothing depends
on how long the store keeps its history.

A deployment must not change the effect of a call:

- Calls and snapshots carry a tag that identifies their version and code. A process that meets a call which it cannot
  apply is *behind*: it holds back the later calls until a snapshot includes that call. A log key with an empty value
  requests such a snapshot. For a minute afterward, each call stores one before it returns.
- The key `writer` holds the tag that may add calls. To take over, a process with another tag first empties that key,
  which stops all callers. It then waits until its copy is current, and writes its own tag together with its call. So
  all calls since the latest snapshot have the same tag, and the log never contains a call that its own caller cannot
  apply.
- The methods of a built-in class are the same in all versions. So a later version applies an earlier version's calls to
  the stored state, and migrates the result. The earlier version keeps working until the later version makes its first
  call.
- Until then, the result of a migration is stored below `migration/`, for releases that no longer have that migration.
- Equality depends on the fields of a class. So a call that may compare its arguments is applied only by processes whose
  classes have the same fields as the caller's. The object is saved soon after such a call, and when it is closed.
- Releases of Coterie without `version` store no tags, so any process runs their calls with its own code. They record
  neither deleted attributes nor the names of fields and enum members.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.objects.errors import LOCAL_ERRORS, CannotFollowError
from coterie._cluster.recipes.objects.outbox import Answer, Caller, Outbox
from coterie._cluster.recipes.objects.positions import Behind, Position
from coterie._cluster.recipes.objects.reads import ReadCache
from coterie._cluster.recipes.objects.records import LogKeys, Saved, Snapshot, tag_of
from coterie._cluster.recipes.objects.replicas import Outcome, Replica
from coterie._cluster.recipes.objects.snapshots import SnapshotPolicy
from coterie.exceptions import CoterieError, StoppedError, UnknownOutcomeError


class Effects:
    """The actions that the owner of a log has to take after a change, in this order."""

    def __init__(self) -> None:
        #: States to store in the background.
        self.snapshots: list[Saved] = []
        #: Whether the current state needs a snapshot after `SnapshotPolicy.delay`.
        self.saves = False
        #: Whether another process is waiting for that snapshot.
        self.is_asked = False
        self.answers: list[Answer] = []


class CallLog:
    """Applies the keys of a log to a replica, and answers the callers in this process."""

    def __init__(self, kind: str, replica: Replica, timeout: float, clock: Callable[[], float]) -> None:
        self.replica = replica
        self._timeout = timeout
        self._clock = clock
        self.keys = LogKeys(kind, replica.name)
        self.position = Position()
        self.outbox = Outbox(replica, self.keys, self.position)
        self.snapshots = SnapshotPolicy(replica, self.position, clock)
        self.reads = ReadCache(replica, self.position)
        #: Whether the log has to be read again, to get the parts of a snapshot.
        self.needs_read = False
        #: Whether the program reads this copy without bringing it up to date first.
        self.has_local_readers = False
        # False during the initial load, when the calls that precede a migration may still be missing.
        self._is_open = False
        # The calls that the latest snapshot does not contain.
        self._calls: list[Entry] = []
        # The snapshot that had missing parts when the log was last read.
        self._incomplete: Snapshot | None = None
        # A revision of the store up to which the log has no further calls.
        self._unchanged_until = 0
        self._effects = Effects()

    def take_effects(self) -> Effects:
        """Return the effects that have accumulated since the last call of this method."""
        effects = self._effects
        self._effects = Effects()
        return effects

    def open(self) -> None:
        """Note that the copy has caught up for the first time."""
        self._is_open = True
        self.replica.migrate()

    def load(self) -> None:
        """Give the replica all changes that have arrived. Calls are applied on arrival, so it has them."""

    def stop(self, failure: CoterieError) -> None:
        """Note that the copy no longer follows the log, and fail the calls that are in flight."""
        self.position.is_stopped = True
        self.position.is_troubled = True
        self.reads.clear()
        for callers in self.outbox.callers.values():
            self._fail_calls(callers, failure)

    def deletion(self) -> StoppedError:
        """Return the error for an object that was deleted."""
        return StoppedError(f"{self.replica.name!r} was deleted; open it again to create a new object")

    def damage(self) -> StoppedError:
        """Return the error for an object that lacks some of its keys."""
        return StoppedError(
            f"keys of the stored state of {self.replica.name!r} were deleted: restore a backup, or delete it"
        )

    def cannot_follow(self, reason: str, remedy: str) -> StoppedError:
        """Return the error for an object that other code has changed."""
        return StoppedError(
            f"{self.replica.name!r} is intact, but this process cannot follow it: {reason}. {remedy}"
        )

    def fail_batch(self, key: bytes, error: CoterieError) -> None:
        """Note that the request with a batch has failed."""
        self._fail_calls(self.outbox.callers.pop(key, ()), error)

    def _fail_calls(self, callers: Iterable[Caller], error: CoterieError) -> None:
        self._effects.answers += [Answer(caller, Outcome(None, error)) for caller in callers]

    def plan_snapshot(self) -> None:
        """Schedule a snapshot if one is needed."""
        self._effects.saves |= self.snapshots.is_needed()

    def is_dirty(self) -> bool:
        """Return whether something has to be stored before the object is closed."""
        return self.snapshots.is_dirty(has_callers=bool(self.outbox.callers))

    def calls_until(self, revision: int, entries: Iterable[Entry]) -> list[bytes]:
        """Return the log keys that a snapshot at `revision` replaces."""
        return [each.key for each in entries if each.mod_revision <= revision and each.key != self.keys.kind]

    # Waiting for the log

    def snapshot_timeout(self) -> float:
        """Return how many seconds to wait for a snapshot, assuming that some process can make one."""
        return self._timeout + self.snapshots.delay()

    def check_behind(self, *, has_waited: bool = False) -> None:
        """Raise `StoppedError` if the copy is behind, and the time for a snapshot has passed."""
        behind = self.position.behind
        if behind and (has_waited or self._clock() > behind.since + self.snapshot_timeout()):
            reason = f"{behind.reason}, and no process has stored a snapshot that it can use"
            raise self.cannot_follow(reason, behind.remedy)

    def known_keys(self) -> int:
        """Return the number of keys that the log has if this copy is current, and replaced calls are deleted."""
        return len(self._calls) + (2 if self.position.announced else 1)

    def is_complete(self, revision: int, count: int = 0, last: Sequence[Entry] = ()) -> bool:
        """Return whether the copy is sure to contain all calls up to a revision of the store.

        If given, `count` is the number of the log's keys at that revision, and `last` are its last two keys at that or
        a later one. Those are `kind` and `header`, because the keys of calls begin with a hexadecimal digit.
        """
        position = self.position
        if position.is_troubled:
            return False
        # Calls are deleted only after a new header. So if the header is known, an unknown call raises the count.
        is_known = all(entry.mod_revision <= position.revision for entry in last)
        if is_known and any(entry.key == self.keys.kind for entry in last) and count == self.known_keys():
            self._unchanged_until = max(self._unchanged_until, revision)
        return max(position.revision, self._unchanged_until) >= revision

    def latest_change(self, entries: Entries) -> int:
        """Return the latest revision among the log's keys. Raise `StoppedError` if they belong to another object."""
        created = next((entry.create_revision for entry in entries if entry.key == self.keys.kind), 0)
        if self.position.created not in (0, created) and self.position.created <= entries.revision:
            raise self.deletion()
        return max((entry.mod_revision for entry in entries), default=0)

    # Following the log

    def needed_snapshot(self, entries: Iterable[Entry]) -> Snapshot | None:
        """Return the snapshot whose header is among the log's keys, if the copy has to load it."""
        headers = (entry.value for entry in entries if entry.key == self.keys.header)
        snapshot = next(map(Snapshot.of, headers), None)
        return snapshot if snapshot is not None and self.position.needs(snapshot) else None

    def take_entries(self, entries: Entries, parts: Sequence[Entry]) -> bool:
        """Load the log's keys and the parts of `needed_snapshot`. Return False if they have to be read again."""
        # Check the kind first, because nothing else may be read if this is a different kind of object.
        self._take_kind(entries)
        if (snapshot := self.needed_snapshot(entries)) is not None:
            if not self._has_all_parts(snapshot, parts):
                return False
            self.position.announced = next(
                each.mod_revision for each in entries if each.key == self.keys.header
            )
            self.position.stored = snapshot.commands
            self._restore(snapshot, b"".join(part.value for part in parts))
        self.needs_read = False
        # A range read is sorted by key, but calls take effect in revision order.
        for entry in sorted(entries, key=lambda entry: entry.mod_revision):
            if entry.mod_revision > self.position.revision:
                self._take_entry(entry)
        self._advance(entries.revision)
        return not self.needs_read

    def _take_kind(self, entries: Entries) -> None:
        # The key `kind` is deleted only when the whole object is deleted.
        kind = next((entry for entry in entries if entry.key == self.keys.kind), None)
        if self.position.created and (kind is None or kind.create_revision != self.position.created):
            raise self.deletion()
        if kind is not None:
            self._take_entry(kind)

    def _has_all_parts(self, snapshot: Snapshot, parts: Sequence[Entry]) -> bool:
        # The parts were read after the header, and the writer of a later snapshot may have deleted them.
        if len(parts) >= snapshot.parts:
            return True
        if self._incomplete == snapshot:
            raise self.damage()
        self._incomplete = snapshot
        return False

    def take_events(self, events: list[Event]) -> None:
        """Apply the next changes to the log's keys."""
        for event in events:
            if event.kind == "put":
                self._take_entry(event.entry)
            elif event.key == self.keys.kind:  # other keys are deleted when a snapshot contains their calls
                raise self.deletion()
        self._advance(events[-1].entry.mod_revision)

    def _advance(self, revision: int) -> None:
        self.position.revision = max(self.position.revision, revision)
        if self._is_open and self.replica.definition.version:
            self.replica.migrate()
            self._effects.saves |= self.snapshots.has_unsaved_migration()

    def _take_entry(self, entry: Entry) -> None:
        if entry.key == self.keys.kind:
            self.replica.check_kind(entry.value.decode(errors="replace"))
            self.position.created = entry.create_revision
        elif entry.key == self.keys.header:
            if entry.mod_revision > self.position.announced:
                self._take_header(entry.mod_revision, Snapshot.of(entry.value))
        elif not entry.value:  # a process with different code requests a snapshot
            self.snapshots.note_other_code()
            self._effects.saves |= self.snapshots.has_unsaved_calls()
            self._effects.is_asked = True
        else:
            self._calls.append(entry)
            if not self.position.behind:
                self._take_calls(entry.key, entry.mod_revision, entry.value)

    def _take_header(self, revision: int, snapshot: Snapshot) -> None:
        self.position.announced = revision
        self.position.stored = snapshot.commands
        self._drop_calls(snapshot)
        if self.replica.definition.is_foreign(tag_of(snapshot.folder)):
            self.snapshots.note_other_code()
        if not self.position.behind and not self.replica.adopt(snapshot):
            error = CannotFollowError("its stored state differs from the one here")
            self._fall_behind(snapshot.revision, error)
        self.needs_read = self.position.needs(snapshot) and self.position.behind is not None

    def _take_calls(self, key: bytes, revision: int, batch: bytes) -> None:
        """Apply commands. If they came from this process, answer their callers, who may have to save a state."""
        self.reads.clear()
        commands = self.replica.history.commands
        tag = tag_of(key.decode(errors="replace"))
        try:
            outcomes = self.replica.apply(batch, is_ours=key in self.outbox.callers, tag=tag)
        except CannotFollowError as error:
            # Save the state as it was before this batch. The batch's sender may be waiting for that snapshot.
            if commands == self.replica.history.commands and self.snapshots.has_unsaved_comparisons():
                self._effects.snapshots += filter(None, [self.snapshots.snapshot_at(revision - 1)])
            self._fall_behind(revision, error)
            return
        if not (callers := self.outbox.callers.pop(key, None)):
            return
        # If other processes may be unable to apply these calls, each caller stores a snapshot before it returns.
        is_urgent = self.snapshots.is_mixed()
        for outcome in outcomes:
            is_urgent |= isinstance(outcome.error, LOCAL_ERRORS)
        # Usually only one process writes a periodic snapshot: the one whose call completes the snapshot interval.
        is_due = self.replica.history.is_at_snapshot
        saved = self.snapshots.snapshot_at(revision) if is_urgent or is_due else None
        for caller, outcome in zip(callers, outcomes, strict=True):
            self._effects.answers.append(Answer(caller, outcome, saved))
            saved = saved if is_urgent else None
        self.plan_snapshot()

    def _restore(self, snapshot: Snapshot, data: bytes) -> None:
        self.reads.clear()
        self._drop_calls(snapshot)
        try:
            self.replica.restore(snapshot, data)
        except CannotFollowError as error:
            self._fall_behind(snapshot.revision + 1, error)
        else:
            self.position.behind = None
            self.position.is_troubled = self.position.is_stopped
            calls = self._calls
            self._calls = []
            for entry in calls:
                self._take_entry(entry)
        self.position.revision = max(self.position.revision, snapshot.revision)

    def _drop_calls(self, snapshot: Snapshot) -> None:
        if self.position.behind:
            message = f"the call has changed {self.replica.name!r}, but this process missed its result: {self.position.behind.reason}"
            for entry in self._calls:
                if entry.mod_revision <= snapshot.revision:
                    self.fail_batch(entry.key, UnknownOutcomeError(message))
        self._calls = [entry for entry in self._calls if entry.mod_revision > snapshot.revision]

    def _fall_behind(self, revision: int, error: CannotFollowError) -> None:
        since = self.position.behind.since if self.position.behind else self._clock()
        self.position.behind = Behind(revision, str(error), error.remedy, since)
        self.position.is_troubled = True
        self.reads.clear()
