"""A member's report on its own health, for `coterie doctor`, `coterie logs` and the metrics."""

from __future__ import annotations

import json
import time
from collections.abc import Iterable
from typing import NamedTuple, NotRequired, TypedDict

from coterie._cluster.client.cores import Core
from coterie._cluster.client.rules import NO_RECORDS
from coterie._cluster.client.values import MemberInfo, members_of
from coterie._coterie import ClientCore
from coterie.exceptions import AuthError

#: The prefix of the keys and the lock name that `coterie archive` uses.
ARCHIVE = "coterie/archive/"


class Histogram(TypedDict):
    """The number of requests in each bucket of `Latency`, and their total time in seconds."""

    counts: list[int]
    sum: float


class Latency(TypedDict):
    """The latency of a member's requests, with the upper bounds of the buckets in seconds."""

    bounds: list[float]
    read: Histogram
    write: Histogram


class PeerReport(TypedDict):
    """A member's connection to another member."""

    id: int
    connected: bool
    silent_for: float
    format: int | None
    format_for: float
    trouble: str | None
    is_refused: NotRequired[bool]


class Report(TypedDict, total=False):
    """The fields that `src/net/node/driver/report.rs` writes. Earlier releases lack some of them."""

    id: int
    name: str
    start: int
    process: int
    time: float
    #: Seconds by which the member's clock is ahead of most voters'; None if it finds no majority that agrees.
    clock_skew: float | None
    format: int
    semantics: int
    folder: str
    disk_free: int | None
    disk_needed: int
    sync_seconds: float | None
    syncing_for: float | None
    files: int | None
    files_max: int | None
    resident_bytes: int | None
    connections: int
    clients_max: int
    watches: int
    latency: Latency
    quota: int
    quota_setting: int | None
    read_lease: float | None
    election_timeout: float
    certificate_trouble: str | None
    certificate_refusal: str | None
    #: When the certificates of the "member" and of its "authority" expire, in seconds since 1970.
    certificate_expiries: dict[str, int | None] | None
    is_authority_unusable: bool
    secret_trouble: str | None
    peers: list[PeerReport]
    refusal: str | None
    awaited: list[str]
    caller: str | None
    caller_is_trusted: bool
    #: The number, time, level and text of each log record; None if the caller may not read them.
    records: list[tuple[int, float, str, str]] | None
    #: Added by `report`: the member's clock is at least this many seconds ahead of ours. Negative if it is behind.
    ahead: float


class MemberView(NamedTuple):
    """A member's view of itself, its log and the membership. It needs no majority."""

    id: int
    name: str
    term: int
    leader: int | None
    last: int
    committed: int
    applied: int
    members: list[MemberInfo]
    report: Report


class ArchiveState(NamedTuple):
    """The state that `coterie archive` has stored in the cluster."""

    location: str
    runs: bool
    #: A description of the changes that the archive lacks; empty if there are none.
    gap: str


class StoreStatus(NamedTuple):
    """The state of the store, which a majority has confirmed."""

    revision: int
    compacted: int
    keys: int
    leases: int
    size: int
    alarm: bool
    digest: int


def store_status(core: Core, timeout: float) -> StoreStatus:
    """Return the state of the store. This needs a majority, as a write does."""
    return StoreStatus(*core.store_status(timeout))


def view_of(core: ClientCore, timeout: float) -> MemberView:
    """Return the view of the member to which a client is connected."""
    _, id, name, _, term, leader, (last, committed, applied, _) = core.member_status(timeout)
    members = members_of(core.members(timeout))
    return MemberView(id, name, term, leader, last, committed, applied, members, report(core, timeout))


def latest_view(views: Iterable[MemberView]) -> MemberView | None:
    """Return the view with the latest membership: a leader's, or else that of the most recent log."""
    return max(views, key=lambda view: (view.leader == view.id, view.term, view.committed), default=None)


def report(core: ClientCore, timeout: float, first_record: int = NO_RECORDS) -> Report:
    """Return the report of the member to which a client is connected."""
    asked = time.time()
    fields: Report = json.loads(core.report(first_record, timeout))
    # The member read its clock between `asked` and now. The offset is how far its time lies outside that interval.
    fields["ahead"] = fields["time"] - min(max(fields["time"], asked), time.time())
    return fields


def is_full(size: int, quota: int | None, *, alarm: bool) -> bool:
    """Return whether a store refuses new data.

    Check the size too: after a restore or a lowered quota, the alarm stays off until the next write.
    """
    return alarm or (quota is not None and size >= quota)


def archive_state(core: ClientCore, timeout: float) -> ArchiveState | None:
    """Return the state of the cluster's archive; None if there is none, or if this client may not read it."""

    def under(prefix: str) -> dict[str, str]:
        entries = core.range(prefix, None, True, 0, False, False, False, None, timeout)[0]
        return {
            key[len(prefix) :].decode(errors="replace"): value.decode(errors="replace")
            for key, value, *_ in entries
        }

    try:
        stored = under(ARCHIVE)
    except AuthError:
        return None
    if "place" not in stored:
        return None
    # A running archiver holds a lock. The keys of all locks begin with `\0queue/lock/`.
    return ArchiveState(stored["place"], bool(under(f"\0queue/lock/{ARCHIVE}")), stored.get("gap", ""))
