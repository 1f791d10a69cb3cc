"""`coterie archive`: writes a full copy of a cluster's keys and every change since. `archive_files` describes the files."""

from __future__ import annotations

import contextlib
import heapq
import logging
import math
import tempfile
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NoReturn

from coterie._cluster.client.contexts_sync import context_of
from coterie._cluster.client.locks_sync import Lock
from coterie._cluster.client.rules import ROLES_KEY
from coterie._cluster.client.values import Event
from coterie._cluster.client.watches_sync import Watch
from coterie._cluster.connect.client_sync import Client, connect
from coterie._cluster.member.dialer import Dialer
from coterie._cluster.member.reports import ARCHIVE, store_status
from coterie._cluster.operations.archive_files import (
    GAP_KEY,
    IDENTITY_KEY,
    LOCATION_KEY,
    Change,
    Identity,
    KeyState,
    Location,
    Piece,
    Reading,
    milliseconds,
)
from coterie._cluster.operations.archive_reader import Archive
from coterie.exceptions import (
    CompactedError,
    ConfigError,
    CoterieError,
    LockLostError,
    OverloadedError,
    QuotaError,
    RequestError,
    StorageError,
    UnavailableError,
    UnknownOutcomeError,
)

_log = logging.getLogger("coterie.archive")

# The timeout, in seconds, for each shutdown step after SIGTERM or Ctrl-C.
_FINISH_TIMEOUT = 2.0
# Seconds for which changes are collected before they are written.
_BATCH_TIME = 0.5
# Seconds between requests for the cluster's current revision. Each result is a `Reading`.
_READING_INTERVAL = 0.25
# The maximum number of `Reading`s to keep while the archive is not writable (seven hours on a busy cluster).
_READINGS_MAX = 100_000
# Seconds between two checkpoints of an idle archive. A checkpoint rewrites the file `identity`.
_CHECKPOINT_INTERVAL = 30.0
# Seconds until unresponsive archive storage counts as unavailable. The second value applies after SIGTERM or Ctrl-C.
_LOCATION_TIMEOUT = 20.0
_LOCATION_TIMEOUT_FINISHING = 10.0
# How many recently archived writes, and how many deletions, to compare with the cluster's history.
_SAMPLES = 4
# The maximum number of files that are read for these samples.
_SAMPLED_FILES = 20
# Seconds until the next attempt after an outage. If the archive's location is unavailable, the pause doubles up to
# `_PAUSE_MAX`.
_PAUSE = 1.0
_PAUSE_MAX = 10.0
#: Seconds for each request, and for each step of a full copy.
TIMEOUT = 30.0
# A marker file that the archiver writes when it refuses to continue because the cluster has lost writes. The
# marker makes it keep refusing, even after compaction has removed the evidence of the loss.
_DIVERGED = ".diverged"
# The lease field of an expiring key is its deadline plus this number. See `src/core/store/deadlines.rs`.
_DEADLINE_MARK = 1 << 62
# Transient errors. `CompactedError` occurs if a compaction discards the revision that a full copy is reading.
_OUTAGES = (CompactedError, LockLostError, OverloadedError, UnavailableError, UnknownOutcomeError)


def follow(url: str, address: str, every: float, keep: float | None, dialer: Dialer) -> None:
    """Archive all changes of the cluster at `url` to a directory or an object store, until `KeyboardInterrupt`.

    A full copy is made each `every` seconds. The states of the last `keep` seconds stay restorable; None keeps all.
    """
    location = Location(address)
    location.timeout = _LOCATION_TIMEOUT
    with contextlib.suppress(KeyboardInterrupt), connect(url, **dialer._asdict()) as client:
        _check_rights(client)
        Archiver(client, location, every, keep).run()


def _check_rights(client: Client) -> None:
    """Raise `AuthError` unless the client may read everything."""
    client.kv.get(ROLES_KEY)  # only administrators may read the roles


class _Readings:
    """Records the cluster's revision over time. A thread does this, so that a slow or unavailable location causes no gap."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._mutex = threading.Lock()
        self._unwritten: list[Reading] = []
        #: The revision that the archive has reached, which the thread reports to the leader. 0 reports nothing.
        self.archived = 0

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Take readings for the duration of a ``with`` block."""
        stop = threading.Event()

        def repeat() -> None:
            while not stop.wait(_READING_INTERVAL):
                with contextlib.suppress(CoterieError):  # the archiver reports outages
                    self.take(TIMEOUT)
                    if revision := self.archived:
                        # This read keeps later changes from `history_bytes`. See `src/net/node/driver/quota.rs`.
                        self._client.kv.entry(IDENTITY_KEY, revision=revision)

        threading.Thread(target=repeat, name="coterie-readings", daemon=True).start()
        try:
            yield
        finally:
            stop.set()

    def take(self, timeout: float) -> int:
        """Take a reading now, and return the revision."""
        asked = milliseconds()
        revision = store_status(context_of(self._client).core, timeout).revision
        with self._mutex:
            # For each revision, only the first and the last reading are needed.
            if [reading.revision for reading in self._unwritten[-2:]] == [revision, revision]:
                self._unwritten.pop()
            self._unwritten.append(Reading(asked, milliseconds(), revision))
            del self._unwritten[:-_READINGS_MAX]
        return revision

    def unwritten(self) -> tuple[Reading, ...]:
        """Return the readings that have not been written to a file of changes yet."""
        with self._mutex:
            return tuple(self._unwritten)

    def resume(self, stored: tuple[Reading, ...], since: int) -> None:
        """Continue from an archive's last checkpoint. Drop this process's readings from before `since`."""
        with self._mutex:
            self._unwritten = sorted({*stored, *(it for it in self._unwritten if it.answered >= since)})

    def forget(self, written: tuple[Reading, ...]) -> None:
        """Forget readings that have been written to a file."""
        with self._mutex:
            self._unwritten = sorted({*self._unwritten} - {*written})


class _RoleChanges:
    """The role changes that are not archived yet. A watch of all keys does not show role changes."""

    def __init__(self, client: Client, archived: int) -> None:
        self._client = client
        #: The changes that have arrived, and are not archived yet.
        self.pending: list[Change] = []
        # All role changes up to revision `_seen` have arrived. `_exist` is whether any roles existed at that revision.
        self._seen = archived
        self._exist = False
        self._watch = client.watch(ROLES_KEY, start_revision=archived + 1)
        with contextlib.suppress(CompactedError):  # if changes were lost, the watches raise this error too
            self._exist = client.kv.entry(ROLES_KEY, revision=archived) is not None

    def receive(self, timeout: float) -> bool:
        """Take the next changes, and return whether there were any."""
        try:
            events = self._watch.next_batch(timeout)
        except CompactedError:
            # An idle watch can fall behind a compaction without missing any changes. Restart the watch after `_seen`.
            self._watch.close()
            self._watch = self._client.watch(ROLES_KEY, start_revision=self._seen + 1)
            events = self._watch.next_batch(max(timeout, _BATCH_TIME))
        if events:
            self.pending += map(_change, events)
            self._seen = events[-1].revision
            self._exist = events[-1].kind == "put"
        return bool(events)

    def take(self, revision: int) -> list[Change]:
        """Return the changes up to a revision, and forget them."""
        present = self._client.kv.entry(ROLES_KEY)
        self.receive(0)
        # The role watch may lag behind the main watch. Compare with the current roles entry to tell whether
        # role events are still in flight.
        while self._seen < revision and (self._seen < present.mod_revision if present else self._exist):
            if not self.receive(TIMEOUT):
                raise UnavailableError("the changes of the roles have not arrived")
        taken = [change for change in self.pending if change.revision <= revision]
        self.pending = self.pending[len(taken) :]
        self._seen = max(self._seen, revision)
        return taken

    def close(self) -> None:
        """End the watch."""
        self._watch.close()


class _Samples:
    """A sample of an archive's latest changes, which is compared with the cluster's history.

    A cluster can lose writes through `accept-loss`, or by starting from older copies of its directories. It then reuses
    the revisions of the lost writes. Applying its changes on top of the archived changes would give a state that never
    existed.
    """

    def __init__(self) -> None:
        # Each entry is `(revision, change)`. At `revision`, the key had the value in `change`.
        self._writes: list[tuple[int, Change]] = []
        self._deletions: list[tuple[int, Change]] = []

    @classmethod
    def of(cls, location: Location, pieces: list[Piece]) -> _Samples:
        """Return the samples of the latest files."""
        samples = cls()
        for piece in sorted(pieces, key=lambda piece: -piece.revision)[:_SAMPLED_FILES]:
            with contextlib.suppress(ConfigError):  # `verify` reports damaged files
                if piece.kind == "full":
                    samples.add(location.read_copy(piece), piece.revision)
                else:
                    samples.add(location.read_changes(piece))
            # Continue until there is a write. Deletions alone prove little, because a diverged history may lack these
            # keys too.
            if samples._writes:
                break
        return samples

    def add(self, changes: Iterable[Change], copied: int = 0) -> None:
        """Sample the latest of `changes`. If they come from a full copy, `copied` is its revision."""
        # A transaction may change a key twice, so keep only the key's last change in each revision.
        # A key that expires counts as deleted, as in `are_in`, because reads may hide it once it is overdue.
        last = {(it.revision, it.key): it._replace(value=None) if it.deadline else it for it in changes}
        for samples, is_deletion in ((self._writes, False), (self._deletions, True)):
            new = (it for it in last.values() if (it.value is None) == is_deletion)
            samples += [(max(it.revision, copied), it) for it in heapq.nlargest(_SAMPLES, new)]
            samples[:] = heapq.nlargest(_SAMPLES, samples, lambda sample: sample[0])

    def are_in(self, client: Client) -> bool:
        """Return whether the cluster's history has these changes, as far as that history is still kept."""
        for revision, change in [*self._writes, *self._deletions]:
            try:
                entry = client.kv.entry(change.key, revision=revision)
            except CompactedError:
                # That revision was compacted, so the key can be compared only if it has not changed since.
                entry = client.kv.entry(change.key)
                if entry is None or entry.mod_revision > revision:
                    continue
            if entry is None or entry.lease:
                if change.value is not None:
                    return False
            elif (entry.mod_revision, entry.value) != (change.revision, change.value) or (
                change.version not in (0, entry.version)
            ):
                return False
        return True


class Archiver:
    """Follows the changes of a cluster, and adds a full copy from time to time."""

    def __init__(self, client: Client, location: Location, every: float, keep: float | None) -> None:
        self._client = client
        self._location = location
        self._every = every
        self._keep = keep
        self._readings = _Readings(client)
        self._samples = _Samples()
        # The content of the file `identity`. The revision is 0 until there is a full copy.
        self._identity = Identity("", 0, 0)
        # The monotonic time of the last full copy. It is kept across outages, so that resuming makes no extra copy.
        self._copied = -math.inf
        # The keys that the archiver could not write to the cluster yet, because the cluster was full.
        self._unstored: dict[bytes, str] = {}
        # Seconds to wait before retrying the archive's storage location; 0 while the location works.
        self._pause = 0.0
        self._has_exact_dates = True

    def run(self) -> None:
        """Archive until interrupted, through outages of the cluster and of the location."""
        with self._readings.running():
            while True:
                try:
                    with self._turn() as lock:
                        self._archive(lock)
                except _OUTAGES as outage:
                    _log.warning("nothing is archived until the cluster answers again: %s", outage)
                    time.sleep(_PAUSE)
                except StorageError as outage:
                    # The lock has been released, so `coterie doctor` and the metrics show that archiving has stopped.
                    is_silent = isinstance(outage.__cause__, TimeoutError)
                    is_lasting = not is_silent and (self._location.is_local or _is_refusal(outage))
                    if is_lasting and not self._identity.revision:
                        raise  # at startup, this error means that an argument is wrong
                    if not self._pause:
                        _log.warning("nothing is archived until the location works again: %s", outage)
                    self._pause = min(2 * self._pause or _PAUSE, _PAUSE_MAX)
                    time.sleep(self._pause)

    # Starting

    @contextlib.contextmanager
    def _turn(self) -> Iterator[Lock | None]:
        """Wait until no other process archives. Yield the lock; None if the cluster is too full to store one."""
        with contextlib.ExitStack() as held:
            while True:
                cluster = self._identify()
                # `coterie doctor` also checks this lock to see whether an archiver is running.
                lock = self._client.lock(f"{ARCHIVE}{cluster}")
                with contextlib.suppress(QuotaError):
                    if not lock.acquire(timeout=_PAUSE):
                        self._readings.archived = 0
                        _log.info(
                            "waits for the archive's lock, which another process holds. After a reconnect, the old connection holds it for a few seconds"
                        )
                        lock.acquire()
                    # Release through `__exit__`, so that a failed release does not hide the block's own exception.
                    held.push(lock)
                    is_held = True
                    break
                if self._claim(held):
                    # Read the identity again, because another process may have created the archive meanwhile.
                    cluster = self._identify()
                    is_held = False
                    break
            self._resume(cluster)
            yield lock if is_held else None

    def _claim(self, held: contextlib.ExitStack) -> bool:
        """Wait for this process's turn while the cluster is too full to store a lock.

        Return False if the cluster has room again before then.
        """
        has_waited = False
        # An object store has no locks, so two processes may write the same changes. A restore tolerates such
        # duplicates.
        while self._is_locked() or not self._location.claim(held):
            if not has_waited:
                _log.info("waits for another process that is archiving")
            has_waited = True
            time.sleep(_PAUSE)
            if not self._client.status().alarm:
                return False
        _log.warning("the cluster's store is full: archives without a lock until it has room")
        return True

    def _is_locked(self) -> bool:
        return bool(self._client.kv.count(f"\0queue/lock/{ARCHIVE}"))

    def _identify(self) -> str:
        """Return the identity of the cluster, which must be that of the archive."""
        kv = self._client.kv
        identity = self._location.find_identity()
        stored = kv.get(IDENTITY_KEY)
        if identity is None:
            if stored is None:
                stored = uuid.uuid4().hex.encode()
                with contextlib.suppress(QuotaError):
                    # If several processes start at the same time, one wins, and all read the winner's value.
                    kv.compare_and_swap(IDENTITY_KEY, None, stored)
                    stored = kv.get(IDENTITY_KEY, stored)
            return stored.decode()
        if not (self._had_identity(identity) if stored is None else stored.decode() == identity.cluster):
            raise ConfigError(
                f"{self._location.address} has the archive of another cluster, or of this one before it was restored: use a new location"
            )
        return identity.cluster

    def _had_identity(self, identity: Identity) -> bool:
        """Return whether an archive belongs to this cluster even though `IDENTITY_KEY` is missing.

        The key is missing if the store was full, or if all keys were deleted.
        """
        is_same = identity.cluster == self._identity.cluster
        if is_same or any(it.id in identity.members for it in self._client.members):
            return True
        with contextlib.suppress(RequestError):  # that revision was compacted, or has not been reached
            entry = self._client.kv.entry(IDENTITY_KEY, revision=identity.revision)
            return entry is not None and entry.value.decode() == identity.cluster
        return False

    def _resume(self, cluster: str) -> None:
        """Find out how far the archive goes, because another process may have been writing it."""
        self._check_location()
        identity = self._location.find_identity()
        (copies, changes) = self._location.pieces()
        made = max((copy.time / 1000 for copy in copies), default=-math.inf)
        self._copied = time.monotonic() - (time.time() - made)
        if identity is not None:
            was_refused = self._location.read(_DIVERGED) == b"%d" % identity.revision
            if was_refused and self._client.status().compacted > identity.revision:
                self._refuse()
            self._samples = _Samples.of(self._location, [*changes, *copies])
            # Include the files' revisions: a killed archiver may have written a file but not its checkpoint.
            self._check_history(max([identity.revision, *(piece.revision for piece in [*changes, *copies])]))
            self._identity = identity
            self._readings.archived = identity.revision
            self._readings.resume(identity.readings or (), identity.time)
            if not identity.deadlines_from:
                self._copied = -math.inf  # only a full copy adds the expiring keys that were left out
        elif not copies and not changes:
            self._identity = Identity(cluster, 0, 0)
        else:
            # The archiver may have been killed between its first full copy and its first checkpoint.
            stored = None if changes else self._location.read_copy(copies[0]).get(IDENTITY_KEY)
            if stored is None or stored.value != cluster.encode():
                raise ConfigError(
                    f"{self._location.address} has files of an archive, but not its file `identity`: bring that back, or use a new location"
                )
            self._samples = _Samples.of(self._location, copies)
            self._check_history(copies[-1].revision)
            self._identity = Identity(cluster, 0, 0, (copies[0].revision,))
            self._checkpoint(copies[0].revision)

    def _check_history(self, revision: int) -> None:
        """Refuse to continue if the cluster has lost archived writes. `revision` is the archive's last revision."""
        if self._readings.take(TIMEOUT) < revision or not self._samples.are_in(self._client):
            self._refuse()

    def _check_copy(self, content: bytes) -> None:
        """Check a full copy that follows a gap. Keys that last changed before the gap must match the archive."""
        try:
            archived = Archive(self._location).state(self._identity.revision)
        except ConfigError:
            return  # a damaged archive needs a new copy, and `verify` reports the damage
        for change in KeyState(content):
            # Compare only revision, key and value, because files of earlier releases lack the other fields.
            # They also lack the keys that expire.
            is_archived = change.revision <= self._identity.revision and not change.deadline
            if is_archived and (archived.get(change.key) or ())[:3] != change[:3]:
                self._refuse()

    def _refuse(self) -> NoReturn:
        with contextlib.suppress(StorageError, ConfigError):
            self._location.write(_DIVERGED, b"%d" % self._location.identity().revision)
        raise ConfigError(
            f"{self._location.address} has writes that the cluster has lost, by `coterie accept-loss` or because older copies "
            "of its directories were put back. Keep that archive, from which they can be restored, and use a new location"
        )

    # Following

    def _archive(self, lock: Lock | None) -> None:
        """Archive changes while it is this process's turn. If interrupted, first archive the changes so far."""
        try:
            if not self._identity.revision:
                # A new archive begins with a full copy, to which the changes apply.
                self._checkpoint(self._copy())
            self._announce()
            while self._has_turn(lock):
                try:
                    self._follow(lock)
                except CompactedError as error:
                    # A watch also raises `CompactedError` when its user loses rights.
                    _check_rights(self._client)
                    self._skip_gap(error)
        except KeyboardInterrupt:
            self._finish()
            raise

    def _has_turn(self, lock: Lock | None) -> bool:
        # If the cluster was too full to store a lock, `lock` is None. This process then archives until there is room.
        return self._client.status().alarm if lock is None else not lock.lost.is_set()

    def _announce(self) -> None:
        """Set the keys that show the archive to the doctor, and that identify the archive's cluster."""
        self._store({LOCATION_KEY: self._location.address, IDENTITY_KEY: self._identity.cluster})

    def _store(self, keys: dict[bytes, str]) -> None:
        """Set keys now. If the cluster is full, keep them and set them in a later call."""
        self._unstored |= keys
        # Do not try while the store is full, because each refused write would add a line to the audit trail.
        if self._client.status().alarm:
            return
        with contextlib.suppress(QuotaError):
            self._client.kv.put_many({key: it.encode(errors="replace") for key, it in self._unstored.items()})
            self._unstored.clear()

    @contextlib.contextmanager
    def _watches(self) -> Iterator[tuple[Watch, _RoleChanges]]:
        core = context_of(self._client).core
        with (
            contextlib.closing(_RoleChanges(self._client, self._identity.revision)) as roles,
            # Ask the core, because `Client.watch` leaves out the keys of recipes.
            Watch(core.watch(b"", True, self._identity.revision + 1, False)) as watch,
        ):
            yield watch, roles

    def _follow(self, lock: Lock | None) -> None:
        """Archive changes until the turn ends, or the cluster has discarded the next changes."""
        checkpointed = time.monotonic()
        with self._watches() as (watch, roles):
            while self._has_turn(lock):
                events = watch.next_batch(_BATCH_TIME)
                # Keep collecting events briefly, so that a busy cluster does not produce one file per batch.
                end = time.monotonic() + _BATCH_TIME
                while events and (left := end - time.monotonic()) > 0:
                    events += watch.next_batch(left)
                is_due = time.monotonic() - checkpointed > _CHECKPOINT_INTERVAL
                if events:
                    self._add(events, roles)
                    # Restore the archive's own keys if they were deleted, as when a client deletes all keys.
                    if any(it.value is None and it.key in (IDENTITY_KEY, LOCATION_KEY) for it in events):
                        self._announce()
                elif is_due and self._readings.take(TIMEOUT) == self._identity.revision:
                    self._checkpoint(self._identity.revision)  # there was nothing to archive until now
                elif is_due or roles.receive(0) or roles.pending:
                    # Changes to locks and roles advance the revision, but this watch gets no events for them. Write a
                    # key to force an event. Once that event arrives, all earlier events have arrived too.
                    self._store({IDENTITY_KEY: self._identity.cluster})
                if self._unstored:
                    self._store({})
                if events or is_due:
                    checkpointed = time.monotonic()
                if time.monotonic() - self._copied > self._every:
                    self._copy()
                    self._discard()

    def _skip_gap(self, cause: CompactedError) -> None:
        after = self._identity.revision
        revision = self._copy(follows_gap=True)
        text = (
            "the changes after revision %d are lost for the archive, which continues with a new full copy: %s"
        )
        _log.error(text, after, cause)
        # Store the gap before writing the checkpoint. If the process is killed in between, its next run finds the gap.
        self._store({GAP_KEY: f"after revision {after}, up to revision {revision}"})
        self._identity = self._identity._replace(gaps=(*self._identity.gaps, (after, revision)))
        self._checkpoint(revision)

    def _finish(self) -> None:
        """Archive the changes so far, if the cluster and the location answer."""
        if self._location.timeout is not None:
            self._location.timeout = _LOCATION_TIMEOUT_FINISHING
        try:
            # The interruption may have come while a checkpoint was being synced.
            identity = self._location.find_identity()
            if identity is not None and identity.revision > self._identity.revision:
                self._identity = identity
            if self._identity.revision:  # changes are useless without a full copy
                self._catch_up()
        except CoterieError as error:
            _log.warning("the last changes are not archived before the next start: %s", error)
        _log.info("%s ends with revision %d", self._location.address, self._identity.revision)

    def _catch_up(self) -> None:
        events: list[Event] = []
        with self._watches() as (watch, roles):
            with contextlib.suppress(QuotaError):
                # Write the location too, in case the interruption came before it was announced.
                location = self._location.address.encode(errors="replace")
                keys = {LOCATION_KEY: location, IDENTITY_KEY: self._identity.cluster.encode()}
                self._client.kv.put_many(keys, timeout=_FINISH_TIMEOUT)
            # Read events up to the current revision. The write above ensures that there is an event to wait for.
            last = self._readings.take(_FINISH_TIMEOUT)
            reached = self._identity.revision
            while reached < last and (more := watch.next_batch(_FINISH_TIMEOUT)):
                events = events + more
                reached = more[-1].revision
            if events:
                self._add(events, roles)

    # Writing

    def _add(self, events: list[Event], roles: _RoleChanges) -> None:
        """Write a file with these events, and with the role changes up to the last event's revision."""
        revision = events[-1].revision
        expires = any(event.entry.lease >= _DEADLINE_MARK for event in events)
        clock_lead = self._clock_lead() if expires else 0
        changes = [*roles.take(revision), *(_change(event, clock_lead) for event in events)]
        # Check the history before writing each file. The watch would not notice if the cluster lost writes and
        # then advanced to the watch's revision again.
        self._check_history(revision)
        readings = self._readings.unwritten()
        self._check_location()
        # Write the changes before the checkpoint, so that a checkpoint never names a revision that is missing.
        self._location.add_changes(self._identity.revision, revision, changes, readings)
        self._samples.add(changes)
        self._readings.forget(readings)
        self._checkpoint(revision, is_checked=True)

    def _clock_lead(self) -> int:
        """Return the milliseconds between a deadline and its date. Warn once while that is an estimate."""
        lead, is_exact = context_of(self._client).core.clock_lead(TIMEOUT)
        if self._has_exact_dates and not is_exact:
            _log.warning(
                "the cluster's time is unknown, because no majority of its clocks agrees. The archive dates deadlines "
                "by this machine's clock, so restored keys may expire late"
            )
        self._has_exact_dates = is_exact
        return lead

    def _copy(self, *, follows_gap: bool = False) -> int:
        """Add a full copy, and return its revision."""
        self._check_location()
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "copy")
            revision = context_of(self._client).core.backup(str(file), TIMEOUT)[0]
            content = file.read_bytes()
        self._check_history(self._identity.revision)
        if follows_gap:
            self._check_copy(content)
        self._location.add_copy(revision, content)
        self._copied = time.monotonic()
        self._identity = self._identity._replace(
            copies=(*self._identity.copies, revision),
            deadlines_from=self._identity.deadlines_from or revision,
        )
        text = "%s has a full copy of revision %d, of %d bytes"
        _log.info(text, self._location.address, revision, len(content))
        return revision

    def _checkpoint(self, revision: int, *, is_checked: bool = False) -> None:
        """Record in the file `identity` how far the archive goes."""
        if not is_checked:
            self._check_location()
        is_known = self._identity.revision and IDENTITY_KEY not in self._unstored
        identity = self._identity._replace(
            revision=revision,
            time=milliseconds(),
            readings=self._readings.unwritten(),
            members=() if is_known else tuple(member.id for member in self._client.members),
        )
        self._location.write_identity(identity)
        self._identity = identity
        self._readings.archived = revision
        if self._pause:
            _log.info("%s works again, and has revision %d", self._location.address, revision)
            self._pause = 0.0

    def _check_location(self) -> None:
        """Refuse to continue if the archive has vanished, because changes are useless without its full copy."""
        if self._identity.revision and self._location.read("identity") is None:
            raise ConfigError(
                f"the archive at {self._location.address} is gone: bring it back, or start this command again to create a new one"
            )

    def _discard(self) -> None:
        """Delete the files that are older than `keep`, unless restoring a later time needs them."""
        if self._keep is None:
            return
        limit = (time.time() - self._keep) * 1000
        copies, changes = self._location.pieces()
        copies = [piece for piece in copies if piece.time <= limit]
        # Keep the newest intact copy that is older than `limit`. It is needed to restore to a time just after
        # `limit`.
        while len(copies) > 1 and not self._location.is_intact(copies[-1]):
            copies.pop()
        oldest_kept = copies[-1].revision if copies else 0
        kept = tuple(revision for revision in self._identity.copies if revision >= oldest_kept)
        self._identity = self._identity._replace(copies=kept)
        # Write the checkpoint before deleting files. Otherwise, after a crash in between, `verify` would report the
        # deleted copies as missing.
        self._checkpoint(self._identity.revision)
        for piece in [*copies[:-1], *changes]:
            if piece.revision <= oldest_kept:
                self._location.delete(piece.name)


def _change(event: Event, clock_lead: int = 0) -> Change:
    entry = event.entry
    # Keys with a lease vanish with their owners, so they are not archived.
    if event.kind == "delete" or 0 < entry.lease < _DEADLINE_MARK:
        return Change(entry.mod_revision, entry.key, None)
    deadline = entry.lease and max(1, entry.lease - _DEADLINE_MARK - clock_lead)
    return Change(entry.mod_revision, entry.key, entry.value, entry.create_revision, entry.version, deadline)


def _is_refusal(error: StorageError) -> bool:
    """Return whether the object store's credentials are missing or refused, which waiting cannot fix."""
    cause = error.__cause__
    return isinstance(cause, PermissionError) or "Credentials" in type(cause).__name__
