"""Reads archives: the state at a revision, the revision at a time, and the check of all files."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterator
from datetime import datetime

from coterie._cluster.operations.archive_files import (
    LOCATION_KEY,
    OWN_KEYS,
    Change,
    KeyState,
    Location,
    Piece,
    Reading,
)
from coterie.exceptions import ConfigError

_log = logging.getLogger("coterie.archive")

# `--at TIME` restores a state that is at most this many milliseconds older than `TIME`.
_PRECISION = 2000
# We assume that an archiver from an earlier release catches up within this many milliseconds after an outage.
_CATCH_UP_MAX = 60_000


def extract(address: str, at: str | None) -> tuple[int, KeyState]:
    """Return the revision that `at` selects, and the last change of each key that exists at that revision.

    `at` is a time or a revision. None selects the latest revision.
    """
    archive = Archive(Location(address))
    if at is None:
        revision = archive.end
        for after, _ in archive.identity.gaps[-1:]:
            if archive.copies and archive.copies[0].revision <= after:
                _log.warning(
                    "%s has a gap after revision %d. If the cluster lost writes then, as by `coterie accept-loss`, the latest "
                    "state lacks them, and --at %d has them",
                    archive.location.address,
                    after,
                    after,
                )
    else:
        revision = int(at) if at.isdecimal() else archive.revision_at(_parse_time(at))
    return revision, archive.state(revision)


def has_deadlines(address: str, revision: int) -> bool:
    """Return whether the state at a revision is known to have all keys that expire."""
    return 0 < Location(address).identity().deadlines_from <= revision


def verify(address: str, *, accepts_gaps: bool = False) -> tuple[list[str], str]:
    """Read all files of an archive as a restore does. Return the problems, and a description of the restorable revisions."""
    archive = Archive(Location(address))
    location = archive.location
    copies = archive.copies
    problems = []
    for piece in archive.pieces:
        try:
            location.check(piece)
        except ConfigError as damage:
            problems.append(str(damage))
    lost = sorted({*archive.identity.copies} - {copy.revision for copy in copies})
    problems += [f"the full copy of revision {revision} is missing" for revision in lost]
    if not copies:
        return problems or ["there is no full copy"], "nothing can be restored"
    accepted = ""
    for after, revision in archive.holes():
        gap = f"after revision {after}, up to revision {revision}"
        # The archiver makes a full copy at the end of each gap, so states after the gap can be restored.
        is_known = any(first <= after and revision == last for first, last in archive.identity.gaps)
        if is_known and accepts_gaps and any(copy.revision == revision for copy in copies):
            accepted += f", but not {gap}"
        else:
            why = ": they were never archived, which --accept-gaps accepts" if is_known else ""
            problems.append(f"the changes {gap}, are missing{why}")
    # The archiver writes a full copy before the changes that lead up to it, so those changes may still be missing.
    reached = max(archive.identity.revision, copies[0].revision, *(it.revision for it in archive.changes))
    if reached < archive.end:
        accepted += f", but not yet between {reached} and {archive.end}"
    first = f"revision {copies[0].revision} ({_date(copies[0].time)})"
    end = f"{archive.end} ({_date(archive.identity.time)})"
    return problems, f"{location.address}: {first} to {end}{accepted}"


class Archive:
    """The files that an archive has at one moment."""

    def __init__(self, location: Location) -> None:
        self.location = location
        # Read `identity` before listing the files, because a running archiver writes each file before `identity` refers
        # to it.
        self.identity = self.location.identity()
        self.copies, self.changes = self.location.pieces()
        self.pieces = [*self.copies, *self.changes]
        # An archiver that was killed may have written a file without updating `identity`.
        self.end = max([self.identity.revision, *(it.revision for it in self.pieces)])

    def holes(self) -> Iterator[tuple[int, int]]:
        """Yield the pairs of revisions between which changes are missing, from the first full copy to the end."""
        reached = self.copies[0].revision
        # The archive must cover each revision in `ends`. An empty span at each one reveals a hole just before it.
        ends = [self.identity.revision, *(last for _, last in self.identity.gaps)]
        spans = [(piece.after, piece.revision) for piece in self.changes] + [(end, end) for end in ends]
        for after, revision in sorted(spans):
            if after > reached:
                yield reached, after
            reached = max(reached, revision)

    def state(self, revision: int) -> KeyState:
        """Return the last change of each key that exists at a revision."""
        state = self._latest_copy(revision)
        for change in self._changes_between(state.base_revision, revision):
            state.apply(change)
        return state

    def _latest_copy(self, revision: int) -> KeyState:
        """Return the keys of the latest intact full copy from which `revision` can be restored."""
        copies = [piece for piece in reversed(self.copies) if piece.revision <= revision]
        if not copies:
            first = f": the first one is of revision {self.copies[0].revision}" if self.copies else ""
            raise ConfigError(
                f"{self.location.address} has no full copy of revision {revision} or before{first}"
            )
        for copy, earlier in itertools.pairwise(copies):
            try:
                return self.location.read_copy(copy)
            except ConfigError as damage:
                if not self._has_changes(earlier.revision, revision):
                    raise
                text = "%s. The full copy of revision %d is used instead, with the changes since"
                _log.warning(text, str(damage), earlier.revision)
        return self.location.read_copy(copies[-1])

    def _changes_between(self, reached: int, revision: int) -> Iterator[Change]:
        """Yield each change after revision `reached` and up to `revision`, exactly once."""
        for piece in self.changes:
            # Files may overlap. If an archiver is killed before updating `identity`, its changes are written again.
            if piece.after <= reached < min(piece.revision, revision):
                changes = self.location.read_changes(piece)
                yield from (change for change in changes if reached < change.revision <= revision)
                reached = piece.revision
        if reached < revision:
            later = next((copy.revision for copy in self.copies if copy.revision > revision), None)
            raise ConfigError(
                f"{self.location.address} does not have the changes after revision {reached}: restore that one"
                + (f", or revision {later}" if later else "")
            )

    def revision_at(self, moment: int) -> int:
        """Return a revision with no change after `moment`, and with all changes before `moment - _PRECISION`."""
        if moment > self.identity.time:
            raise ConfigError(
                f"the archive ends at {_date(self.identity.time)}, before {_date(moment)}. Without --at, that state comes back"
            )
        if not self.copies or moment < self.copies[0].time:
            first = (f"revision {it.revision} ({_date(it.time)})" for it in self.copies)
            raise ConfigError(
                f"nothing was archived at {_date(moment)}: the archive begins with {next(first, 'no full copy')}"
            )
        readings = self._readings_around(moment)
        # A file's timestamp only shows that its changes happened at or before that time.
        bounds = [(piece.revision, piece.time) for piece in self.pieces]
        bounds += [(it.revision, it.answered) for it in readings if it.revision <= self.end]
        revision, since = max(bound for bound in bounds if bound[1] <= moment)
        later = self._later_bound(moment, readings)
        if later is None or self._is_unchanged(revision, later[0]):
            return revision
        raise ConfigError(
            f"the state at {_date(moment)} is not known, because nothing was archived then. The cluster had revision {revision} "
            f"at {_date(since)}, and revision {later[0]} at {_date(later[1])}: give --at one of these revisions"
            + (", or one between them" if self._has_changes(revision, later[0]) else "")
        )

    def _readings_around(self, moment: int) -> list[Reading]:
        """Return the readings from shortly before `moment` up to the first reading after it."""
        pieces = sorted(self.changes, key=lambda piece: piece.time)
        first = max(0, sum(piece.time < moment - _PRECISION for piece in pieces) - 1)
        readings = list(self.identity.readings or ())
        for piece in pieces[first:]:
            own = self.location.read_readings(piece)
            readings += own or ()
            if piece.time > moment and (own is None or any(it.asked > moment for it in own)):
                break
        return readings

    def _later_bound(self, moment: int, readings: list[Reading]) -> tuple[int, int] | None:
        """Return a revision that has all changes up to shortly before `moment`, and when the cluster had it.

        Return None if the files written before `moment` already have all those changes.
        """
        following = sorted((it for it in self.changes if it.time > moment), key=lambda piece: piece.time)
        has_readings = self.location.read_readings(following[0]) if following else self.identity.readings
        if has_readings is None:
            return self._end_of_outage(moment, following)
        recent = [(it.revision, it.answered) for it in readings if it.asked >= moment - _PRECISION]
        return min(recent, default=(self.end, self.identity.time))

    def _end_of_outage(self, moment: int, following: list[Piece]) -> tuple[int, int] | None:
        """Return the revision and the time at which an earlier release's archiver came back after an outage.

        Such an archiver took no readings. But it set `LOCATION_KEY` at each start, and that write appears in the files
        that it wrote while catching up. Return None if the archiver was running at `moment`.
        """
        for after, revision in self.identity.gaps:
            copy = next((copy for copy in self.copies if copy.revision == revision), None)
            last = max((it.time for it in self.pieces if it.revision <= after), default=0)
            if copy is not None and last <= moment < copy.time:
                return revision, copy.time
        is_deleted = False
        for before, piece in itertools.pairwise([*following[:1], *following]):
            if piece.time - before.time > _PRECISION or piece.time - following[0].time > _CATCH_UP_MAX:
                break
            values = [it.value for it in self.location.read_changes(piece) if it.key == LOCATION_KEY]
            # A running archiver rewrites `LOCATION_KEY` if it is deleted, so such a write does not imply a restart.
            if any(values) and not is_deleted:
                return piece.revision, piece.time
            is_deleted = values[-1] is None if values else is_deleted
        return None

    def _has_changes(self, after: int, revision: int) -> bool:
        """Return whether the archive has all changes after one revision, up to another one."""
        for piece in self.changes:
            after = max(after, piece.revision) if piece.after <= after else after
        return after >= revision

    def _is_unchanged(self, after: int, revision: int) -> bool:
        """Return whether two revisions are known to restore the same keys."""
        return revision <= after or (
            self._has_changes(after, revision)
            and all(change.key in OWN_KEYS for change in self._changes_between(after, revision))
        )


def _parse_time(text: str) -> int:
    try:
        return round(datetime.fromisoformat(text).timestamp() * 1_000_000) // 1000
    except ValueError:
        message = f"--at is {text!r}; it must be a revision or a time, such as 2030-12-31T23:59"
        raise ConfigError(message) from None


def _date(milliseconds: int) -> str:
    return datetime.fromtimestamp(milliseconds / 1000).astimezone().isoformat(" ", "seconds")
