"""Raft as a state machine without I/O, which can be driven by hand, simulated, or run by a member.

::

    messages, timers, requests ──►  Node  ──► effects (coterie.protocol)
                                     │
       messages to other members, records on disk, events, requests of clients with their answers or errors

From Ongaro's thesis ("Consensus: Bridging Theory and Practice", Stanford 2014): elections with pre-vote and priorities,
replication, check-quorum, reads by rounds or leases, leadership transfer, learners, joint membership changes and
snapshots. :mod:`coterie.sim` runs nodes in simulations where networks, disks and clocks fail.

Messages, records, events, requests, answers and errors each have a module of their own, because some names occur in
several: a leader sends ``messages.Read`` to a follower, and a client sends ``requests.Read``.

Examples
--------
The only member of a cluster elects itself as soon as its vote is on disk:

>>> from coterie import protocol, raft
>>> node = raft.Node(1)
>>> effects = node.start(0.0, seed=1)
>>> effects += node.request(0.0, 1, raft.requests.Bootstrap(raft.Membership.of([1])))
>>> alarm = next(effect for effect in reversed(effects) if isinstance(effect, protocol.Set))
>>> for effect in node.expire(alarm.at, "Election"):
...     if isinstance(effect, protocol.Promise):  # sent only when the vote is on disk
...         effects = node.receive(alarm.at, effect.to, effect.message)
>>> node
RaftNode(id=1, term=1, leader=1)
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Self, SupportsFloat

from coterie import _coterie
from coterie._base.durations import in_seconds as _in_seconds, store_in_seconds as _store_in_seconds
from coterie.exceptions import ConfigError as _ConfigError
from coterie.raft import answers, errors, events, messages, records, requests
from coterie.raft.log import Position, RoleName, Run, Snapshot, SnapshotId
from coterie.raft.membership import AddLearner, AddVoter, Demote, Membership, Remove

if TYPE_CHECKING:
    from collections.abc import Sequence

    from coterie.protocol import Effect, LinkName
    from coterie.raft.log import TimerName

__all__ = [
    "AddLearner",
    "AddVoter",
    "Demote",
    "Lease",
    "Membership",
    "Node",
    "Position",
    "Remove",
    "Run",
    "Snapshot",
    "SnapshotId",
    "Status",
    "answers",
    "errors",
    "events",
    "messages",
    "records",
    "requests",
]

MEBIBYTE = 1 << 20


@dataclass(frozen=True, slots=True)
class Lease:
    """The settings of read leases, with which a leader answers reads without asking other members.

    A follower that answers a heartbeat promises not to vote for another leader for this time.

    Attributes
    ----------
    length : float, default 0.03
        Seconds from the sending of the heartbeat until the lease ends. Send at least three heartbeats in this time.
    drift : float, default 0.003
        Seconds that a follower adds to its promise, because its clock may run faster than the leader's.

    Examples
    --------
    >>> from coterie import raft
    >>> node = raft.Node(1, heartbeat_interval=0.01, lease=raft.Lease(length=0.03))
    """

    length: float = 0.03
    drift: float = 0.003

    def __post_init__(self) -> None:
        _store_in_seconds(self, "length", "drift")


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a member.

    Attributes
    ----------
    id : int
        The member's id.
    role : {"Follower", "PreCandidate", "Candidate", "Leader"}
        Its role.
    term : int
        The latest term that it has seen.
    vote : int or None
        The member for which it has voted in that term.
    leader : int or None
        The leader, if it knows one.
    commit : int
        The index of the last entry that it knows to be committed.
    base, last : Position
        The position of the entry just before the start of its log, and the position of the last entry.
    membership : Membership
        The members of the cluster, according to the last membership entry in its log.

    Examples
    --------
    >>> from coterie import raft
    >>> raft.Node(3).status.role
    'Follower'
    """

    id: int
    role: RoleName
    term: int
    vote: int | None
    leader: int | None
    commit: int
    base: Position
    last: Position
    membership: Membership


class Node(_coterie.RaftNode):
    """A member of a Raft cluster, as a state machine: its methods take the time and an input, and return effects.

    A node does nothing by itself. The caller must carry out the effects in order, and write records to disk before
    sending the messages that depend on them; see :mod:`coterie.protocol`. All members of a cluster need the same
    settings.

    Parameters
    ----------
    id : int
        The member's id; 1 or more in simulations.
    cluster : int, default 0
        The id of the cluster. A write-ahead log of another cluster is rejected.
    election_timeout : float or timedelta, default 0.3
        Seconds without a leader after which a follower asks for votes; the actual time is random, up to twice as long. A
        leader that receives no answers from a majority for this time steps down. At least twice `heartbeat_interval`.
    heartbeat_interval : float or timedelta, default 0.05
        Seconds between two heartbeats of a leader.
    pre_vote : bool, default True
        Ask whether an election could be won before starting a new term (thesis §9.6).
    check_quorum : bool, default True
        Whether a leader steps down without answers from a majority (§6.2).
    lease : Lease, float or None, default None
        Read leases, or their length in seconds. With None there are no leases.
    entry_bytes_max : int, default 1.5 MiB
        The greatest size of a command.
    message_bytes_max : int, default 1 MiB
        The greatest size of the entries in one message. A single entry may be larger.
    in_flight_messages_max : int, default 256
        The maximum number of messages with entries that may be in flight to one follower.
    in_flight_bytes_max : int, default 16 MiB
        The maximum total size of the entries that may be in flight to one follower.
    uncommitted_bytes_max : int, default 64 MiB
        The greatest size of the entries that a leader has accepted, but not yet committed.
    log_bytes_max : int, default 128 MiB
        The greatest size of the log in memory. A leader with a larger log refuses proposals.
    snapshot_log_bytes : int, default 32 MiB
        The size of the committed log after which the machine asks for a snapshot.
    snapshot_log_entries : int, default 100000
        The number of committed entries after which the machine asks for a snapshot, if this limit is reached before the
        size limit.
    retained_entries : int, default 1024
        The number of entries to keep from before a snapshot, for followers that are slightly behind.
    chunk_bytes : int, default 256 KiB
        The greatest size of a piece of a snapshot in one message.
    pending_max : int, default 65536
        The greatest number of pending requests.

    Raises
    ------
    ConfigError
        A setting is invalid. The message names it.

    Notes
    -----
    Times are seconds as floats, which the machine converts to whole nanoseconds. The conversion is exact up to 2^51
    nanoseconds (26 days).

    References
    ----------
    D. Ongaro, "Consensus: Bridging Theory and Practice", PhD thesis, Stanford University, 2014.

    Examples
    --------
    >>> from coterie import raft
    >>> node = raft.Node(2, election_timeout=0.5)
    >>> node
    RaftNode(id=2, term=0, leader=None)
    >>> raft.Node(1, heartbeat_interval=0.2)
    Traceback (most recent call last):
        ...
    coterie.exceptions.ConfigError: election_timeout: must be at least twice heartbeat_interval
    """

    def __new__(
        cls,
        id: int,
        *,
        cluster: int = 0,
        election_timeout: float | timedelta = 0.3,
        heartbeat_interval: float | timedelta = 0.05,
        pre_vote: bool = True,
        check_quorum: bool = True,
        lease: Lease | float | timedelta | None = None,
        entry_bytes_max: int = MEBIBYTE + MEBIBYTE // 2,
        message_bytes_max: int = MEBIBYTE,
        in_flight_messages_max: int = 256,
        in_flight_bytes_max: int = 16 * MEBIBYTE,
        uncommitted_bytes_max: int = 64 * MEBIBYTE,
        log_bytes_max: int = 128 * MEBIBYTE,
        snapshot_log_bytes: int = 32 * MEBIBYTE,
        snapshot_log_entries: int = 100_000,
        retained_entries: int = 1024,
        chunk_bytes: int = MEBIBYTE // 4,
        pending_max: int = 1 << 16,
    ) -> Self:
        if isinstance(id, bool) or not isinstance(id, int) or not 0 <= id < 1 << 64:
            raise _ConfigError(f"id is {id!r}; it must be an int from 0 to 2**64 - 1")
        election_timeout = _in_seconds(election_timeout)
        heartbeat_interval = _in_seconds(heartbeat_interval)
        lease = _in_seconds(lease)
        # Take the names of the settings from the signature, so that they are listed only once.
        defaults = Node.__new__.__kwdefaults__ or {}
        settings = {name: value for name, value in locals().items() if name in defaults}
        for name, value in settings.items():
            is_int = isinstance(value, int) and not isinstance(value, bool)
            if type(defaults[name]) is int and not (is_int and 0 <= value < 1 << 64):
                raise _ConfigError(f"{name} is {value!r}; it must be an int, 0 or more")
        # Test for None first, because `isinstance` with a `Protocol` is slow, and a simulation starts many nodes.
        is_number = lease is not None and isinstance(lease, SupportsFloat)
        settings["lease"] = Lease(float(settings["lease"])) if is_number else lease
        return super().__new__(cls, id, settings)

    if TYPE_CHECKING:
        # These methods are inherited from the compiled class, which documents them. They are declared here only for
        # their types.
        def start(
            self, now: float, seed: int, records: Sequence[records.Record] | None = None
        ) -> list[Effect]: ...
        def receive(self, now: float, sender: int, message: messages.Message) -> list[Effect]: ...
        def expire(self, now: float, timer: TimerName) -> list[Effect]: ...
        def request(self, now: float, id: int, request: requests.Request) -> list[Effect]: ...
        def link(self, now: float, peer: int, link: LinkName) -> list[Effect]: ...
        def flush(self, now: float) -> list[Effect]: ...
        @property
        def status(self) -> Status: ...
        @property
        def log(self) -> tuple[Run, ...]: ...


def __dir__() -> list[str]:
    return sorted(__all__)
