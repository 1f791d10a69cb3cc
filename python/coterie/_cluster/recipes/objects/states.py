"""One process's view of an object whose state is stored. It uses no I/O or threads; `changes` does the waiting.

A method runs only in its caller, on a copy that is loaded from the stored bytes. The new bytes are stored if the key
`changed` shows that no other process has changed the object meanwhile. Otherwise the method runs again; see `write_order`.

Most changes are stored as a patch to the bytes, below `log/patch/`. From time to time a change is stored as a snapshot
instead, which replaces the patches. Other processes only collect the bytes, and load them when they need the state.

Earlier releases stored calls for all classes. So until its first change, an object is followed as a `CallLog`. That
change first rewrites the keys `kind` and `writer`, which makes processes of those releases raise an error.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from coterie import _coterie
from coterie._cluster.client.cores import Compare, Step
from coterie._cluster.client.values import Entries, Entry, Event
from coterie._cluster.recipes.objects.attempts import Base, Change
from coterie._cluster.recipes.objects.errors import CannotFollowError
from coterie._cluster.recipes.objects.histories import interval_for, is_log_large
from coterie._cluster.recipes.objects.logs import CallLog
from coterie._cluster.recipes.objects.positions import Behind
from coterie._cluster.recipes.objects.records import Saved, Snapshot, folder_of, tag_of, version_of
from coterie._cluster.recipes.objects.replicas import Replica
from coterie._cluster.recipes.objects.write_order import WriteOrder
from coterie._cluster.recipes.pickling.deep_copies import copy_of
from coterie.exceptions import ConfigError, StoppedError

# The most patches between two snapshots. Applying them takes time in proportion to the square of their number.
_PATCHES_MAX = 4096


class Write(NamedTuple):
    """The transaction that stores a change."""

    conditions: list[Compare]
    steps: list[Step]
    #: The key of the patch or the header, and its value.
    entry: tuple[bytes, bytes]
    change: Change
    #: The snapshot, whose parts must be stored first; None for a patch.
    saved: Saved | None


class StateLog(CallLog):
    """Collects the changes to a stored state, and loads it into a replica."""

    def __init__(self, kind: str, replica: Replica, timeout: float, clock: Callable[[], float]) -> None:
        super().__init__(kind, replica, timeout, clock)
        self.order = WriteOrder(clock)
        #: The latest snapshot, with the revision of its header. None while the object is a log of calls.
        self.header: Snapshot | None = None
        #: The revision of the latest known change. The watch may not have reported this process's own change yet.
        self.changed_at = 0
        # The snapshot's bytes with the first of its patches applied, and the other patches.
        self._data = b""
        self._patches: list[bytes] = []
        # The total size of the patches since the snapshot.
        self._patch_bytes = 0
        # The state that the replica has, or else why it could not be loaded.
        self._loaded: Base | StoppedError | None = None
        # Whether a later state has arrived since.
        self._is_outdated = False
        #: The change that this process is storing, until it is known to be stored.
        self.pending: Write | None = None

    # Loading

    def open(self) -> None:
        super().open()
        self.load()
        self.check_behind()

    def load(self) -> None:
        """Give the replica the latest state that has arrived. If that fails, `check_behind` raises."""
        if self.header is None or self.needs_read or not self._is_outdated:
            return
        try:
            self._loaded = self._load(self.header)
        except CannotFollowError as error:
            self._loaded = self.cannot_follow(str(error), error.remedy)
        except StoppedError as error:
            self._loaded = error
        self._note_loaded()
        self._effects.saves |= self.snapshots.has_unsaved_migration()

    def _note_loaded(self) -> None:
        self._is_outdated = False
        self.reads.clear()
        self.position.is_troubled = self.position.is_stopped or isinstance(self._loaded, StoppedError)

    def _load(self, header: Snapshot) -> Base:
        replica = self.replica
        if self._patches:
            try:
                self._data = _coterie.patch_apply(self._data, self._patches)
            except ValueError:
                raise self.damage() from None
            self._patches = []
        replica.restore(header._replace(commands=self.position.stored), self._data)
        replica.migrate()
        is_same_version = version_of(tag_of(header.folder)) == replica.definition.version
        is_stored = is_same_version and replica.declared == header.declared
        if is_stored:
            replica.install(self._data, replica.state, self.position.stored)
        data = self._data if is_stored else replica.codec.saved(replica.state, for_patches=True)
        return Base(data, self.position.stored, replica.declared, is_stored)

    def check_behind(self, *, has_waited: bool = False) -> None:
        if self.header is None:
            super().check_behind(has_waited=has_waited)
        elif isinstance(self._loaded, StoppedError):
            raise self._loaded.with_traceback(None)

    def commands(self) -> int:
        """Return the number of changes that this process knows."""
        return self.replica.history.commands if self.header is None else self.position.stored

    # Storing

    def base(self) -> Base | None:
        """Return the state for the next calls; None if this process has to catch up first."""
        if self.position.behind:
            return None
        if self.header is None:
            return self._base_from_calls()
        self.load()
        if not isinstance(self._loaded, Base):
            return None
        return self._loaded._replace(unused=self.replica.take_unused())

    def _base_from_calls(self) -> Base:
        replica = self.replica
        base = Base(b"", self.commands(), replica.declared, is_stored=False)
        try:
            return base._replace(data=replica.codec.saved(replica.state, for_patches=True))
        except ConfigError:
            # Stored calls can have a result that cannot be stored. A method may be able to remove the cause.
            with contextlib.suppress(Exception):
                return base._replace(unused=copy_of(replica.state))
            raise

    def new_ticket(self) -> bytes:
        """Return the key for this process's next ticket."""
        self.order.own = self.keys.tickets + self.outbox.new_name().encode()
        return self.order.own

    def prepare(self, base: Base, change: Change) -> Write | None:
        """Return the transaction that stores a change; None if it would fail, or if others have their turn."""
        if base.commands != self.commands() or self.position.behind or not self.order.may_write():
            return None
        saved = None
        if change.patch is None or self._is_snapshot_due(len(change.patch)):
            revision = max(self.position.revision, self.changed_at)
            folder = folder_of(
                revision, self.outbox.new_name(), base.declared, self.replica.definition.state_tag
            )
            interval = min(interval_for(len(change.data)), _PATCHES_MAX)
            saved = Saved(Snapshot(revision, base.commands + 1, interval, "", folder), change.data)
            entry = self.keys.header, saved.header().encode()
        else:
            entry = self.keys.patches + self.outbox.new_name().encode(), change.patch
        conditions: list[Compare] = [("mod_revision", "==", self.keys.changed, False, self.changed_at)]
        if self.header is None:
            # A process that still follows the calls may store a snapshot, and then deletes the parts of older ones.
            conditions.append(("mod_revision", "==", self.keys.header, False, self.position.announced))
            conditions.append(("create_revision", "==", self.keys.kind, False, self.position.created))
        steps: list[Step] = [("put", *entry), ("put", self.keys.changed, b"")]
        if self.order.own is not None:
            steps.append(("delete", self.order.own, False))
        self.pending = Write(conditions, steps, entry, change, saved)
        return self.pending

    def _is_snapshot_due(self, patch_bytes: int) -> bool:
        if self.header is None or self.position.stored - self.header.commands >= self.header.interval:
            return True
        return is_log_large(self._patch_bytes + patch_bytes, len(self._data))

    def note_stored(self, write: Write, revision: int) -> None:
        """Note that a transaction has succeeded, without waiting for its event."""
        self._take_entry(Entry(*write.entry, revision, revision, 1, 0))
        self.pending = None
        if self.order.own is not None:
            self.order.remove(self.order.own)
            self.order.own = None

    # Following the log

    def needed_snapshot(self, entries: Iterable[Entry]) -> Snapshot | None:
        header = self._header_in(entries)
        if header is None:
            return super().needed_snapshot(entries) if self.header is None else None
        return (
            header
            if header.revision > self.changed_at or (self.needs_read and header == self.header)
            else None
        )

    def _header_in(self, entries: Iterable[Entry]) -> Snapshot | None:
        for entry in entries:
            if entry.key == self.keys.header and (snapshot := Snapshot.of(entry.value)).is_state:
                return snapshot._replace(revision=entry.mod_revision)
        return None

    def take_entries(self, entries: Entries, parts: Sequence[Entry]) -> bool:
        if self.header is None and self._header_in(entries) is None:
            return super().take_entries(entries, parts)
        self._take_kind(entries)
        if (header := self.needed_snapshot(entries)) is not None:
            if not self._has_all_parts(header, parts):
                return False
            if header != self.header:
                self._take_state_header(header)
            self._data = b"".join(part.value for part in parts)
            self.needs_read = False
            self.position.behind = None
        for entry in sorted(entries, key=lambda entry: entry.mod_revision):
            if entry.key.startswith(self.keys.patches):
                self._take_entry(entry)
        if entries.revision > self.position.revision:
            self.order.install(entry for entry in entries if entry.key.startswith(self.keys.tickets))
        self._advance(entries.revision)
        return not self.needs_read

    def take_events(self, events: list[Event]) -> None:
        super().take_events(events)
        for event in events:
            if event.kind == "delete":
                self.order.remove(event.key)

    def _advance(self, revision: int) -> None:
        super()._advance(revision)
        # The result of a migration is stored for later releases, so it has to follow the earlier version's changes.
        if self._is_open and (self.has_local_readers or self.replica.migration.is_of_earlier_version):
            self.load()

    def _take_entry(self, entry: Entry) -> None:
        if entry.key.startswith(self.keys.tickets):
            self.order.add(entry)
        elif entry.key.startswith(self.keys.patches) or self._header_in([entry]):
            if entry.mod_revision > self.changed_at:
                self._take_change(entry)
        elif self.header is None or entry.key == self.keys.kind:
            super()._take_entry(entry)

    def _take_change(self, entry: Entry) -> None:
        if (header := self._header_in([entry])) is not None:
            self._take_state_header(header)
        else:
            self._patches.append(entry.value)
            self._patch_bytes += len(entry.value)
            self._note_change(entry.mod_revision, self.position.stored + 1)
        if self.pending is not None and self.pending.entry == (entry.key, entry.value):
            self._take_own_change(self.pending.change)

    def _take_state_header(self, header: Snapshot) -> None:
        self.header = header
        self._calls = []
        self._patches = []
        self._patch_bytes = 0
        self.needs_read = True
        self.position.announced = header.revision
        self.position.behind = Behind(header.revision, "", "", self._clock())
        self._note_change(header.revision, header.commands)

    def _note_change(self, revision: int, commands: int) -> None:
        self.changed_at = revision
        self.position.stored = commands
        self._is_outdated = True
        self.order.note_change()

    def _take_own_change(self, change: Change) -> None:
        self.pending = None
        self._data = change.data
        self._patches = []
        self.needs_read = False
        self.position.behind = None
        self.replica.install(change.data, change.state, self.position.stored)
        self._loaded = Base(change.data, self.position.stored, self.replica.declared, is_stored=True)
        self._note_loaded()
