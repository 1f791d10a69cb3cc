//! The messages, write-ahead log records, events, requests, answers and errors of a Raft member.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use coterie_macros::{Dataclass, Describe, Line, Wire};

use super::{CommandBatch, Entries, Index, InvalidChange, Membership, MembershipChange, Position, Term};
use crate::base::id::NodeId;
use crate::base::time::Instant;

/// The sequence number of a leader's heartbeat round. A read is confirmed once a quorum has answered a round
/// that began after the read arrived (thesis §6.4). Round numbers never repeat within a term.
pub type Round = u64;

/// The id of a group of reads that a follower forwards to the leader in one message. Tokens start at a random
/// number, so that a late answer from before a restart is not mistaken for the answer to a new group.
pub type ReadToken = u64;

/// A leader's heartbeat, carried by an append. It checks that the receiver still follows the leader (§6.4).
///
/// ```pycon
/// >>> print(Heartbeat(round=7, sent=0.05))
/// 7@50ms
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Dataclass, Describe)]
#[python(module = "coterie.raft.messages", formerly = "Beat")]
pub struct Heartbeat {
    /// The round that this heartbeat belongs to.
    pub round: Round,
    /// The time on the leader's clock when the heartbeat was sent. The response echoes this time, and a lease
    /// is measured from it.
    pub sent: Instant,
}

/// A message from one member of a Raft group to another, or to itself.
///
/// Each message prints as one line. In Python, that line omits bookkeeping such as `joined`.
///
/// ```pycon
/// >>> from coterie.raft import Position, messages
/// >>> print(messages.RequestVote(term=2, last=Position(1, 3)))
/// RequestVote term=2 last=1/3
/// ```
#[derive(Clone, Debug, PartialEq, Hash, Wire, Dataclass, Line, Describe)]
#[python(module = "coterie.raft.messages", name = "Message")]
pub enum RaftMessage {
    /// Asks whether the receiver would vote for the candidate in `term` (thesis §9.6).
    ///
    /// The receiver's term and vote stay unchanged.
    #[tag(1)]
    RequestPreVote {
        /// The term that the candidate would start.
        term: Term,
        /// The last entry of the candidate's log.
        last: Position,
    },
    /// The answer to [`RaftMessage::RequestPreVote`].
    #[tag(2)]
    PreVote {
        /// The requested term if the pre-vote is granted; otherwise the term of the answering member.
        term: Term,
        /// Whether the vote would be granted.
        #[line(otherwise = "refused")]
        granted: bool,
    },
    /// Asks for the receiver's vote in `term` (§3.4). Sent once the candidate's vote for itself is durable.
    #[tag(3)]
    RequestVote {
        /// The term that the candidate has started.
        term: Term,
        /// The last entry of the candidate's log.
        last: Position,
        /// Set only if the leader has told the candidate to take over (§3.10). Holds the `term` and `round`
        /// of the leader's [`RaftMessage::TimeoutNow`]. The receiver may then vote even if it still hears
        /// from the leader, and may ignore the leases that it granted up to that heartbeat round.
        transfer: Option<(Term, Round)>,
    },
    /// The answer to [`RaftMessage::RequestVote`]. A granted vote is sent once its record is durable.
    #[tag(4)]
    Vote {
        /// The term of the answering member.
        term: Term,
        /// Whether the vote is granted.
        #[line(otherwise = "refused")]
        granted: bool,
    },
    /// Replicates the entries that follow `previous`. An append with no entries shows that the leader is
    /// alive (§3.5).
    #[tag(5)]
    Append {
        /// The leader's term.
        term: Term,
        /// The entry that precedes `entries` in the log.
        previous: Position,
        /// The leader's commit index. It is 0 in a bare heartbeat: an empty append with `previous` at index 0.
        /// The leader sends a bare heartbeat if, for example, the follower needs a snapshot first.
        commit: Index,
        /// The highest index that the follower has stored, as far as the leader knows. In a bare heartbeat,
        /// this is instead the highest index that the follower has ever acknowledged to this leader. If the
        /// follower's log ends before `matched`, the follower knows that its disk has lost entries.
        #[line(usual)]
        matched: Index,
        /// The index of the membership entry at which the leader began to track the follower. The follower echoes it.
        /// If the follower is removed and added again, the index changes, so the leader can ignore older answers.
        #[line(usual)]
        joined: Index,
        /// A heartbeat, which the follower answers at once.
        beat: Option<Heartbeat>,
        /// The entries.
        #[line(bare)]
        entries: Entries,
    },
    /// Acknowledges that the follower's disk holds the leader's log up to `matched`.
    #[tag(6)]
    Appended {
        /// The leader's term.
        term: Term,
        /// The last index up to which the follower's stored log equals the leader's.
        matched: Index,
        /// A copy of the `joined` field of the leader's message. See [`RaftMessage::Append`].
        #[line(usual)]
        joined: Index,
    },
    /// Rejects an append: the entry `previous` is missing or differs (§5.3 of the Raft paper).
    #[tag(7)]
    Rejected {
        /// The leader's term.
        term: Term,
        /// The index of the append's `previous` entry.
        previous: Index,
        /// The last entry in the follower's log that may match the leader's log. The entries after it, up to
        /// `previous`, cannot match, so the leader skips them when it retries.
        hint: Position,
        /// A copy of the `joined` field of the leader's message. See [`RaftMessage::Append`].
        #[line(usual)]
        joined: Index,
        /// The heartbeat that the rejected append carried, if any.
        beat: Option<Heartbeat>,
    },
    /// The answer to a heartbeat. Either the sender still follows the leader, or it has seen a later term.
    #[tag(8)]
    #[python(formerly = "Heard")]
    HeartbeatResponse {
        /// The leader's term, or a later term if the sender has seen one.
        term: Term,
        /// The heartbeat that this message answers.
        beat: Heartbeat,
        /// Whether the sender grants the leader a lease, which is a promise not to vote until the lease expires.
        lease: bool,
    },
    /// Sends a snapshot chunk to a follower, because the leader has compacted entries that it needs (§5).
    #[tag(9)]
    Install {
        /// The leader's term.
        term: Term,
        /// The snapshot's id, size and membership.
        #[line(bare)]
        snapshot: Arc<Snapshot>,
        /// The position of `data` in the snapshot, in bytes.
        offset: u64,
        /// The bytes of this chunk.
        data: Bytes,
        /// The same as the `joined` field of [`RaftMessage::Append`].
        #[line(usual)]
        joined: Index,
    },
    /// Acknowledges that the follower has stored the snapshot up to `offset`.
    #[tag(10)]
    Installed {
        /// The leader's term.
        term: Term,
        /// The snapshot's id.
        #[line(bare)]
        snapshot: SnapshotId,
        /// How many bytes of the snapshot the follower has stored, counted from the start.
        offset: u64,
        /// A copy of the `joined` field of the leader's message. See [`RaftMessage::Append`].
        #[line(usual)]
        joined: Index,
    },
    /// Tells the target of a leadership transfer to campaign at once (§3.10).
    #[tag(11)]
    TimeoutNow {
        /// The leader's term.
        term: Term,
        /// The leader's latest heartbeat round. The leader no longer relies on leases granted up to this round.
        #[line(usual)]
        round: Round,
    },
    /// Asks the leader for a read index (§6.4). The follower serves its reads once it has applied that index.
    #[tag(12)]
    RequestRead {
        /// The follower's current term.
        term: Term,
        /// The follower's token for these reads.
        #[line(hidden)]
        token: ReadToken,
    },
    /// The answer to [`RaftMessage::RequestRead`].
    ///
    /// Before it answers, the leader confirms with a quorum that it was still leading when the request arrived.
    #[tag(13)]
    Read {
        /// The leader's term.
        term: Term,
        /// The follower's token for these reads.
        #[line(hidden)]
        token: ReadToken,
        /// The index that the follower must have applied before it serves the reads.
        index: Index,
    },
    /// A member's message to itself: its own disk holds the log up to `last`.
    #[tag(14)]
    Stored {
        /// The leader's term when the entries were appended.
        term: Term,
        /// The index of the last stored entry.
        last: Index,
    },
    /// A member's message to itself: a newer snapshot is durably recorded, so this snapshot can be deleted.
    #[tag(15)]
    Superseded {
        /// The member's term when the snapshot was replaced.
        term: Term,
        /// The snapshot's id.
        snapshot: SnapshotId,
    },
}

impl RaftMessage {
    /// Whether the message may overtake larger messages that were sent earlier. Entries and snapshot chunks must
    /// stay in order. Otherwise the receiver would see a gap, and assume that a message was lost.
    pub const fn may_pass(&self) -> bool {
        match self {
            // An append whose `previous` is index 0 matches any log, so it is accepted even out of order.
            Self::Append { previous, .. } => previous.index == 0,
            Self::Install { .. } => false,
            _ => true,
        }
    }

    /// Returns the term that the message carries.
    pub const fn term(&self) -> Term {
        match self {
            Self::RequestPreVote { term, .. }
            | Self::PreVote { term, .. }
            | Self::RequestVote { term, .. }
            | Self::Vote { term, .. }
            | Self::Append { term, .. }
            | Self::Appended { term, .. }
            | Self::Rejected { term, .. }
            | Self::HeartbeatResponse { term, .. }
            | Self::Install { term, .. }
            | Self::Installed { term, .. }
            | Self::TimeoutNow { term, .. }
            | Self::RequestRead { term, .. }
            | Self::Read { term, .. }
            | Self::Stored { term, .. }
            | Self::Superseded { term, .. } => *term,
        }
    }
}

/// A record in the write-ahead log of a Raft member.
///
/// ```pycon
/// >>> from coterie.raft import records
/// >>> print(records.HardState(term=2, vote=1))
/// HardState term=2 vote=1
/// ```
#[derive(Clone, Debug, PartialEq, Hash, Wire, Dataclass, Line, Describe)]
#[python(module = "coterie.raft.records", name = "Record")]
pub enum RaftRecord {
    /// The first record of a write-ahead log, which identifies its cluster and its member.
    #[tag(1)]
    Identity {
        /// The cluster's id.
        cluster: u64,
        /// The member's id.
        id: NodeId,
    },
    /// A member's term and vote, in one record so that both are persisted atomically (hashicorp/raft#661).
    #[tag(2)]
    #[python(itself)]
    HardState(HardState),
    /// Appends entries. Any existing entries at or after the first new index are replaced.
    #[tag(3)]
    Append(
        /// The entries.
        #[python(name = "entries")]
        Entries,
    ),
    /// Replaces all earlier records.
    #[tag(4)]
    #[python(itself)]
    Checkpoint(Box<Checkpoint>),
}

/// A member's term and vote, in one record so that both are persisted atomically.
///
/// ```pycon
/// >>> print(HardState(term=2))
/// HardState term=2
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Wire, Dataclass, Line, Describe)]
#[python(module = "coterie.raft.records")]
pub struct HardState {
    /// The latest term that the member has seen.
    pub term: Term,
    /// The candidate that the member voted for in `term`, if any.
    pub vote: Option<NodeId>,
}

/// A record that replaces all earlier records of the write-ahead log.
///
/// ```pycon
/// >>> print(Checkpoint(0, 1, HardState(2), None, Position(0, 0), (0, Membership.of([1, 2]))))
/// Checkpoint cluster=0 id=1 term=2 base=0/0 membership=0:{1 2}
/// ```
#[derive(Clone, Debug, PartialEq, Hash, Wire, Dataclass, Line, Describe)]
#[python(module = "coterie.raft.records")]
pub struct Checkpoint {
    /// The cluster's id.
    pub cluster: u64,
    /// The member's id.
    pub id: NodeId,
    /// The member's term and vote.
    #[line(bare)]
    pub hard: HardState,
    /// The latest snapshot of the state; `None` while the log still holds everything.
    pub snapshot: Option<Snapshot>,
    /// The entry that precedes the retained log.
    pub base: Position,
    /// A pair: the index of the last membership entry up to `base` (0 if there is none), and that membership.
    pub membership: (Index, Arc<Membership>),
    /// The retained entries of the log.
    #[line(bare)]
    pub entries: Entries,
}

/// The id of a snapshot: the last entry that it covers, and the member that made it. The member is included
/// because two members may encode the same state as different bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Wire, Dataclass, Describe)]
#[python(module = "coterie.raft.log")]
pub struct SnapshotId {
    /// The last entry that the snapshot covers.
    pub last: Position,
    /// The member that made the snapshot.
    pub by: NodeId,
}

impl fmt::Debug for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.last, self.by)
    }
}

/// A snapshot's metadata. The application stores the snapshot's bytes.
#[derive(Clone, Debug, PartialEq, Hash, Wire, Dataclass, Describe)]
#[python(module = "coterie.raft.log")]
pub struct Snapshot {
    /// The snapshot's id.
    pub id: SnapshotId,
    /// A pair: the index of the last membership entry that the snapshot covers, and that membership.
    pub membership: (Index, Arc<Membership>),
    /// The snapshot's size, in bytes.
    pub length: u64,
}

/// The timers of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Line, Describe)]
pub enum RaftTimer {
    /// Fires when a follower has waited too long for a leader, or when a candidate should ask for votes
    /// again.
    Election,
    /// Fires when a leader's next heartbeat is due.
    Heartbeat,
    /// Fires when it is time for a leader to check that a quorum has answered recently (check-quorum, §6.2).
    Quorum,
    /// Fires when a leadership transfer has taken too long.
    Transfer,
    /// Fires at the earliest deadline of a pending request.
    Deadline,
}

/// The role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Wire, Line, Describe)]
pub enum RaftRole {
    /// Accepts the leader's entries.
    #[default]
    #[tag(1)]
    Follower,
    /// Asks whether a quorum would vote for this member.
    #[tag(2)]
    PreCandidate,
    /// Has started a term and asks for votes.
    #[tag(3)]
    Candidate,
    /// Is the leader of the current term.
    #[tag(4)]
    Leader,
}

/// An event that a Raft member reports to its application.
///
/// ```pycon
/// >>> from coterie.raft import events
/// >>> print(events.Role("Leader", term=2, leader=1))
/// Role Leader term=2 leader=1
/// ```
#[derive(Clone, Debug, PartialEq, Hash, Dataclass, Line, Describe)]
#[python(module = "coterie.raft.events", name = "Event")]
pub enum RaftEvent {
    /// The member has restarted: restore the state from this snapshot. Later events deliver the entries after it.
    Restore(
        /// The snapshot.
        #[python(name = "snapshot")]
        Arc<Snapshot>,
    ),
    /// These entries are committed: apply them in order. Each event continues where the previous one ended.
    Committed(
        /// The entries.
        #[python(name = "entries")]
        Entries,
    ),
    /// The role, the term or the known leader has changed.
    Role {
        /// The role.
        #[line(bare)]
        role: RaftRole,
        /// The term.
        term: Term,
        /// The leader of `term`, if known.
        leader: Option<NodeId>,
    },
    /// A new membership is in effect, although its entry may not be committed yet.
    Membership(
        /// The index of the entry that set the membership.
        #[python(name = "index")]
        Index,
        /// The effective membership.
        #[python(name = "membership")]
        Arc<Membership>,
    ),
    /// The log has grown long: make a snapshot of the applied state, then send [`RaftRequest::Snapshotted`].
    MakeSnapshot,
    /// A follower needs a chunk of a snapshot: read the bytes, then send [`RaftRequest::Chunk`].
    Read {
        /// The snapshot's id.
        #[line(bare)]
        snapshot: SnapshotId,
        /// The offset of the first byte.
        offset: u64,
        /// The number of bytes.
        length: u64,
        /// The follower that needs the bytes.
        to: NodeId,
    },
    /// Store this chunk of an incoming snapshot. Once it is durable, send [`RaftRequest::Written`].
    Write {
        /// The snapshot's id, size and membership.
        #[line(bare)]
        snapshot: Arc<Snapshot>,
        /// The position of `data` in the snapshot, in bytes.
        offset: u64,
        /// The bytes.
        data: Bytes,
    },
    /// The incoming snapshot is complete: restore the state from it, replacing everything applied so far.
    Install(
        /// The snapshot.
        #[python(name = "snapshot")]
        Arc<Snapshot>,
    ),
    /// The snapshot is no longer needed and can be deleted.
    Discard(
        /// The snapshot's id.
        #[python(name = "snapshot")]
        SnapshotId,
    ),
    /// The member has stopped permanently: its write-ahead log belongs to another member or is inconsistent.
    Halted(
        /// The reason.
        #[python(name = "reason")]
        &'static str,
    ),
}

/// A request to a Raft member.
///
/// A deadline is a time on the member's own clock. By default, a request has no deadline.
///
/// ```pycon
/// >>> from coterie.raft import requests
/// >>> requests.Propose((b"x", b"y"), deadline=2.5).commands
/// (b'x', b'y')
/// ```
#[derive(Clone, Debug, PartialEq, Hash, Dataclass, Describe)]
#[python(module = "coterie.raft.requests", name = "Request")]
pub enum RaftRequest {
    /// Start a new cluster with these members. The member's write-ahead log must be empty.
    ///
    /// Every member that gets this request must get the same membership.
    Bootstrap(
        /// The initial membership.
        #[python(name = "membership")]
        Membership,
    ),
    /// Replicate these commands. Only the leader accepts this request. It answers once all of them are committed.
    Propose {
        /// The commands. Each one becomes a log entry.
        commands: CommandBatch,
        /// The time at which the caller gives up. The answer is then [`RaftError::Unknown`], or
        /// [`RaftError::TimedOut`] if the commands are not in the log yet.
        #[python(default = "inf")]
        deadline: Instant,
    },
    /// Ask for the read index. Once the entry at that index is applied, a read sees every acknowledged write.
    Read {
        /// If true, a leader with a valid lease may answer at once. This requires leases to be enabled on every member.
        /// In all other cases, the leader first sends a round of heartbeats to confirm that it is still the leader.
        lease: bool,
        /// The time at which the caller gives up.
        #[python(default = "inf")]
        deadline: Instant,
    },
    /// Change the membership. Only the leader accepts this request, and only one change at a time.
    ///
    /// The answer comes once the new membership is committed.
    Change {
        /// The changes, which are applied atomically.
        changes: Vec<MembershipChange>,
        /// The time at which the caller gives up. The answer is then [`RaftError::Unknown`], or
        /// [`RaftError::Behind`] if a new voter still lacks entries.
        #[python(default = "inf")]
        deadline: Instant,
    },
    /// Transfer leadership to a voter. Only the leader accepts this.
    Transfer {
        /// The voter that should become the leader.
        to: NodeId,
    },
    /// Campaign now, as if the election timeout had expired.
    ///
    /// The usual rules apply. The member asks for pre-votes first, and a voter refuses if it still hears from a leader.
    Campaign,
    /// Report that the application has a durable snapshot of all entries through `last`.
    Snapshotted {
        /// The index of the last entry that the snapshot covers.
        last: Index,
        /// The snapshot's size, in bytes.
        length: u64,
    },
    /// Provide the chunk of a snapshot that [`RaftEvent::Read`] asked for.
    Chunk {
        /// The snapshot's id.
        snapshot: SnapshotId,
        /// The offset of the first byte.
        offset: u64,
        /// The follower that needs the bytes.
        to: NodeId,
        /// The bytes; `None` if the snapshot cannot be read.
        data: Option<Bytes>,
    },
    /// Report that the application has durably stored an incoming snapshot up to `offset`.
    Written {
        /// The snapshot's id.
        snapshot: SnapshotId,
        /// How many bytes are stored, counted from the start.
        offset: u64,
    },
}

/// The answer of a Raft member to a request that succeeded. For failures, see [`RaftError`].
///
/// ```pycon
/// >>> from coterie.raft import Position, answers
/// >>> print(answers.Committed(Position(2, 9)))
/// Committed 2/9
/// ```
#[derive(Clone, Debug, PartialEq, Hash, Dataclass, Line, Describe)]
#[python(module = "coterie.raft.answers", name = "Answer")]
pub enum RaftAnswer {
    /// The request was carried out.
    Done,
    /// The commands are committed, in consecutive entries that end at `last`.
    Committed(
        /// The position of the last command's entry.
        #[python(name = "last")]
        Position,
    ),
    /// The read may be served once the entry at this index is applied.
    Read(
        /// The index of the entry.
        #[python(name = "index")]
        Index,
    ),
    /// The change is committed. The entry at this index holds the new membership.
    Changed(
        /// The index of the entry.
        #[python(name = "index")]
        Index,
    ),
    /// Leadership has passed to another member.
    Transferred {
        /// The new leader.
        leader: NodeId,
        /// The new leader's term.
        term: Term,
    },
}

/// The reason why a request to a Raft member failed.
///
/// Every error except [`RaftError::Unknown`] means that the request had no effect and never will.
///
/// A member never raises an exception for a failed request. It returns the error as the answer.
///
/// ```pycon
/// >>> from coterie.raft import errors
/// >>> print(errors.NotLeader(term=2, leader=3))
/// this member does not lead term 2
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Dataclass, Describe)]
#[python(module = "coterie.raft.errors", name = "Error")]
pub enum RaftError {
    /// Only the leader accepts this request. Ask `leader`, if known.
    #[error("this member does not lead term {term}")]
    NotLeader {
        /// The term of the member that refused.
        term: Term,
        /// The leader of `term`, if known.
        leader: Option<NodeId>,
    },
    /// A limit has been reached. Try again later.
    #[error("overloaded: {limit}")]
    Overloaded {
        /// The setting whose limit was reached.
        limit: &'static str,
    },
    /// A command exceeds the maximum size of an entry, or the batch is empty.
    #[error("a command of {bytes} bytes; an entry may have {limit}")]
    TooLarge {
        /// The command's size, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The leader is transferring its leadership. Try again soon.
    #[error("the leadership is being transferred to {to}")]
    Transferring {
        /// The target of the transfer.
        to: NodeId,
    },
    /// The member cannot become the leader: it leads already, is not a voter, or has weight 0.
    #[error("the leadership cannot be transferred to {to}")]
    NoTarget {
        /// The member that cannot become the leader.
        to: NodeId,
    },
    /// Another membership change is still uncommitted, or the leader has not yet committed an entry of its own term.
    #[error("another change of the membership is under way")]
    ChangeInProgress,
    /// The change is not valid for the current membership.
    #[error(transparent)]
    InvalidChange(
        /// The reason.
        #[python(name = "reason")]
        InvalidChange,
    ),
    /// The learner is too far behind to become a voter.
    #[error("{id} lacks {entries} entries; wait until it has caught up")]
    Behind {
        /// The learner.
        id: NodeId,
        /// How many entries the learner lacks.
        entries: u64,
    },
    /// The bootstrap request was refused: the write-ahead log is not empty, or the initial membership is invalid.
    #[error("this member has a cluster already")]
    Bootstrapped,
    /// A later leader's entry has replaced the proposed entry.
    #[error("overwritten by a later leader")]
    Overwritten,
    /// The deadline has passed; nothing was done.
    #[error("the request timed out")]
    TimedOut,
    /// The request refers to a snapshot or an entry that is unknown or out of date.
    #[error("the request is outdated")]
    Stale,
    /// The member has stopped permanently.
    #[error("halted: {0}")]
    Halted(
        /// The reason.
        #[python(name = "reason")]
        &'static str,
    ),
    /// The request may have taken effect, or may still do so.
    #[error("the outcome is unknown")]
    Unknown,
}
