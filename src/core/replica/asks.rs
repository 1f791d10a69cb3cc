//! Client requests, a member's answers to them, and the wire format of both.
//!
//! ```text
//!   client ── [RequestEnvelope, …] ──► member     one frame holds as many as are ready
//!          ◄─ [AnswerEnvelope, …] ────            in whatever order they become ready
//! ```
//!
//! Each request has an id that is unique on its connection. A client's time limit is a duration, not an instant,
//! because client and member clocks are never compared. Any member accepts any request, but only the leader changes the
//! membership or transfers leadership. Other members reply with the leader's id, or forward a transfer if they can.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use coterie_macros::{Describe, Wire};

use super::{Consistency, ReplicaRequest, SessionId, SessionStamp};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::base::wire::{Decode, Encode, Malformed, WireReader};
use crate::raft::{self, Index, RaftRole, Term, Weight};
use crate::state::LeaseId;

/// The frame type for requests. The frame holds a count, followed by that many [`RequestEnvelope`]s.
pub const ASKS: u8 = 32;

/// The frame type for replies. The frame holds a count, followed by that many [`AnswerEnvelope`]s.
pub const REPLIES: u8 = 33;

/// A request on the wire.
#[derive(Clone, Debug, PartialEq, Hash, Wire)]
pub struct RequestEnvelope {
    /// The request id, chosen by the client and echoed in the reply. Never reused on the same connection.
    pub id: u64,
    /// How long the client waits, counted from when the member receives the request. [`Duration::MAX`] means
    /// no limit.
    pub timeout: Duration,
    /// The request itself.
    pub ask: MemberRequest,
}

/// A reply on the wire.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct AnswerEnvelope {
    /// The id of the request.
    pub id: u64,
    /// The reply itself.
    pub reply: MemberResult,
}

/// The outcome of a client's request: an answer or an error.
pub type MemberResult = Result<MemberAnswer, ReplicaError>;

/// A client's request to a member.
#[derive(Clone, Debug, PartialEq, Hash, Wire)]
pub enum MemberRequest {
    /// Open a session ([`ReplicaRequest::OpenSession`]).
    #[tag(1)]
    OpenSession,
    /// Close a session ([`ReplicaRequest::CloseSession`]).
    #[tag(2)]
    CloseSession(SessionId),
    /// Apply a command to the store ([`ReplicaRequest::Command`]).
    #[tag(3)]
    Command {
        /// The command's session id and sequence number, which are needed to apply it exactly once.
        stamp: Option<SessionStamp>,
        /// A `store::StoreCommand`.
        command: Bytes,
    },
    /// Query the store ([`ReplicaRequest::Query`]).
    #[tag(4)]
    Query {
        /// A `store::StoreQuery`.
        query: Bytes,
        /// How recent the queried state must be.
        consistency: Consistency,
    },
    /// Renew a lease, or ask how much of its time is left ([`ReplicaRequest::Lease`]).
    #[tag(5)]
    Lease {
        /// The lease to renew or to inspect.
        lease: LeaseId,
        /// Whether to restart the lease's TTL.
        renew: bool,
    },
    /// Tie a lease to this connection. When the holder closes it, the member sends
    /// [`ReplicaRequest::Detached`] to its replica. Answered at once with [`MemberAnswer::Done`].
    #[tag(6)]
    Hold {
        /// The lease that is held.
        lease: LeaseId,
        /// The attachment number, which identifies the holder's connection.
        attachment: u64,
    },
    /// Report that a lease's holder has disconnected ([`ReplicaRequest::Detached`]). Sent by a process that
    /// held the lease on the holder's behalf.
    #[tag(7)]
    Detached {
        /// The lease whose holder was disconnected.
        lease: LeaseId,
        /// The attachment number, which identifies the holder's connection.
        attachment: u64,
    },
    /// Ask for the member's status. Answered at once from local state with [`MemberAnswer::Status`].
    #[tag(8)]
    Status,
    /// Ask for the members of the cluster. Answered at once from local state with [`MemberAnswer::Members`].
    #[tag(9)]
    Members,
    /// Change the membership; all changes are applied atomically. Leader only. Answered with
    /// [`MemberAnswer::Changed`].
    #[tag(10)]
    Change(Vec<MemberChange>),
    /// Transfer leadership to this voter. The leader answers with [`MemberAnswer::Transferred`]. If the leader's
    /// software supports it, a follower forwards the request and answers with [`ReplicaError::Unknown`].
    #[tag(11)]
    Transfer(NodeId),
    /// Watch keys, starting at a given revision. The member sends [`MemberAnswer::Queried`] for each batch of
    /// events. Any other answer ends the watch, as does [`MemberRequest::Unwatch`]. Needs frame version 2.
    #[tag(12)]
    Watch {
        /// A `store::WatchQuery`.
        watch: Bytes,
    },
    /// End the watch that was requested with this id on the same connection. Answered with
    /// [`MemberAnswer::Done`], at once.
    #[tag(13)]
    Unwatch(u64),
    /// Ask for the member's health report, including its diagnostic log from the given record number on.
    /// Answered at once with [`MemberAnswer::Report`].
    #[tag(14)]
    Report(u64),
    // Tag 15 is retired.
}

/// A membership change that affects one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire)]
pub enum MemberChange {
    /// Adds a learner, which receives the log but does not vote yet. The request carries no id: the learner
    /// reports its id when it is contacted at `address`.
    #[tag(1)]
    Add {
        /// The new member's name.
        name: String,
        /// The address at which the new member listens.
        address: String,
    },
    /// Promotes a learner to voter, or changes a voter's weight.
    #[tag(2)]
    Promote {
        /// The member to promote.
        id: NodeId,
        /// The voter's election priority.
        weight: Weight,
    },
    /// Demotes a voter to a learner.
    #[tag(3)]
    Demote(NodeId),
    /// Removes a member.
    #[tag(4)]
    Remove(NodeId),
}

/// A member's answer to a request that succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum MemberAnswer {
    /// The request was carried out.
    #[tag(1)]
    Done,
    /// The session is open.
    #[tag(2)]
    Session(SessionId),
    /// The command was applied.
    #[tag(3)]
    Result {
        /// The index of the log entry that holds the command.
        index: Index,
        /// A `store::StoreAnswer`.
        result: Bytes,
    },
    /// The result of a query or a watch, as a `store::StoreAnswer`.
    #[tag(4)]
    Queried(Bytes),
    /// The lease is alive.
    #[tag(5)]
    Lease {
        /// How long the lease lasts without being renewed.
        ttl: Duration,
        /// The lease's remaining time, measured from when the request arrived.
        left: Duration,
    },
    /// The change is committed. The entry at this index holds the new membership.
    #[tag(6)]
    Changed(Index),
    /// Leadership has passed to another member.
    #[tag(7)]
    Transferred {
        /// The new leader.
        leader: NodeId,
        /// The new leader's term.
        term: Term,
    },
    /// The member's status.
    #[tag(8)]
    Status(MemberStatus),
    /// The members of the cluster.
    #[tag(9)]
    Members {
        /// The term of the member that answers.
        term: Term,
        /// The leader of the term, if known.
        leader: Option<NodeId>,
        /// All members, ordered by id.
        members: Vec<MemberInfo>,
    },
    /// The health report, as a JSON object so that later releases can add fields.
    #[tag(10)]
    Report(String),
}

/// A member's own view of its status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Wire, Describe)]
pub struct MemberStatus {
    /// The cluster's random identity; a hash of its name until it has one.
    pub cluster: u64,
    /// The member's id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's role.
    pub role: RaftRole,
    /// The member's term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The index of the last entry of the member's log.
    pub last: Index,
    /// The member's commit index.
    pub commit: Index,
    /// The index of the last entry that the member's store has applied.
    pub applied: Index,
    /// The number of pending requests at the member.
    pub pending: u64,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub struct MemberInfo {
    /// The member's id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The address at which the member listens; empty if it serves only its own process.
    pub address: String,
    /// The member's weight as a voter; `None` for a learner.
    pub vote: Option<Weight>,
}

/// The reason why a member did not carry out a request. Every error except [`ReplicaError::Unknown`] means
/// that the request had no effect and never will.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error, Wire, Describe)]
pub enum ReplicaError {
    /// Only the leader accepts this request. Ask `leader`, if known.
    #[error("this member does not lead term {term}")]
    #[tag(1)]
    NotLeader {
        /// The term of the member that refused.
        term: Term,
        /// The leader of `term`, if known.
        leader: Option<NodeId>,
    },
    /// A limit has been reached. Try again later.
    #[error("overloaded: {limit}")]
    #[tag(2)]
    Overloaded {
        /// The setting whose limit was reached.
        limit: Cow<'static, str>,
    },
    /// The command exceeds the maximum size of an entry.
    #[error("the command has {bytes} bytes; at most {limit} are allowed")]
    #[tag(3)]
    TooLarge {
        /// The size of the command in bytes, including its header.
        bytes: u64,
        /// The limit, in bytes.
        limit: u64,
    },
    /// The client's timeout has expired, and the request either never left this member or is read-only.
    #[error("the request timed out")]
    #[tag(4)]
    TimedOut,
    /// The session was closed, has expired, or never existed. This request had no effect, but an earlier
    /// attempt at the same command may have been applied.
    #[error("the session is closed or has expired")]
    #[tag(5)]
    SessionExpired,
    /// The lease has expired, or never existed.
    #[error("the lease has expired, or never existed")]
    #[tag(6)]
    LeaseNotFound,
    /// The member does not understand the request.
    #[error("the request is malformed")]
    #[tag(7)]
    Malformed,
    /// The request is not valid in the current state.
    #[error("{0}")]
    #[tag(8)]
    Refused(RefusalReason),
    /// The member has stopped permanently.
    #[error("stopped: {0}")]
    #[tag(9)]
    Stopped(Cow<'static, str>),
    /// The client could not prove that it belongs to the cluster.
    #[error("{0}")]
    #[tag(11)]
    Unauthorized(String),
    /// The client's roles do not permit the request. For a command, that is the result which its session has stored, so
    /// it holds for every attempt.
    #[error("{0}")]
    #[tag(12)]
    Denied(String),
    /// The request may have taken effect, or may still do so. A command with a session stamp is safe to resend.
    #[error("the outcome is unknown")]
    #[tag(10)]
    Unknown,
}

/// The `limit` of [`ReplicaError::Overloaded`] for a client that has too many watches.
pub const WATCHES_LIMIT: &str = "watches_max";
/// The `limit` of [`ReplicaError::Overloaded`] for a client that has too many leases.
pub const LEASES_LIMIT: &str = "leases_max";
/// The `limit` of [`ReplicaError::Overloaded`] when no member can accept another client.
pub const CLIENTS_LIMIT: &str = "clients_max, or the members' limit of open files,";

/// Returns whether a request that hit this limit is worth retrying, because the overload may end soon.
pub fn is_transient(limit: &str) -> bool {
    ![WATCHES_LIMIT, LEASES_LIMIT, CLIENTS_LIMIT].contains(&limit)
}

/// The request id that a client reserves for its [`MemberRequest::Members`] requests. When a member shuts
/// down, it sends an unsolicited answer with this id, which makes its clients reconnect to the leader.
pub const MEMBERS_REQUEST_ID: u64 = 0;

impl MemberRequest {
    /// Converts a client's request to a [`ReplicaRequest`]. Returns `Err(self)` for requests that the
    /// replica's driver handles itself.
    pub fn into_request(self, deadline: Instant) -> Result<ReplicaRequest, Self> {
        Ok(match self {
            Self::OpenSession => ReplicaRequest::OpenSession { deadline },
            Self::CloseSession(session) => ReplicaRequest::CloseSession { session, deadline },
            Self::Command { stamp, command } => ReplicaRequest::Command { session: stamp, command, deadline },
            Self::Query { query, consistency } => ReplicaRequest::Query { query, consistency, deadline },
            Self::Lease { lease, renew } => ReplicaRequest::Lease { lease, renew, deadline },
            Self::Detached { lease, attachment } => ReplicaRequest::Detached { lease, attachment },
            Self::Transfer(to) => ReplicaRequest::Raft(raft::RaftRequest::Transfer { to }),
            Self::Hold { .. }
            | Self::Status
            | Self::Members
            | Self::Change(_)
            | Self::Watch { .. }
            | Self::Report(_)
            | Self::Unwatch(_) => return Err(self),
        })
    }

    /// Whether the request is read-only, so that it changes nothing whether it succeeds or fails.
    pub const fn only_reads(&self) -> bool {
        matches!(
            self,
            Self::Query { .. }
                | Self::Status
                | Self::Members
                | Self::Lease { renew: false, .. }
                | Self::Watch { .. }
                | Self::Unwatch(_)
                | Self::Report(_)
        )
    }

    /// Whether sending the request twice has the same effect as sending it once.
    pub const fn is_repeatable(&self) -> bool {
        // The members can detect a duplicate command only by its session stamp. A repeated membership change
        // or leadership transfer could undo what another client has done in between.
        !matches!(self, Self::Command { stamp: None, .. } | Self::Change(_) | Self::Transfer(_))
    }
}

/// The Raft error that caused a request to be refused. It is sent over the wire as text. Simulations skip
/// that conversion, so Python code that runs in a simulation sees the original error class.
#[derive(Clone, PartialEq, Eq, Hash, thiserror::Error, Describe)]
pub enum RefusalReason {
    /// The original Raft error, before it is sent over the wire.
    #[error(transparent)]
    Raft(raft::RaftError),
    /// The text of the Raft error, as received over the wire.
    #[error("{0}")]
    Words(String),
    /// A client's own refusal of addresses that belong to two clusters equally. No member sends it.
    #[error("{0}")]
    AmbiguousCluster(String),
}

/// Shows only the error's text, so that the output is the same on the member and on the client.
impl fmt::Debug for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

impl From<String> for RefusalReason {
    fn from(words: String) -> Self {
        Self::Words(words)
    }
}

impl From<raft::RaftAnswer> for MemberAnswer {
    fn from(answer: raft::RaftAnswer) -> Self {
        match answer {
            // Only the replica sends proposals and reads to Raft, so no client gets `Committed` or `Read`.
            raft::RaftAnswer::Done | raft::RaftAnswer::Committed(_) | raft::RaftAnswer::Read(_) => Self::Done,
            raft::RaftAnswer::Changed(index) => Self::Changed(index),
            raft::RaftAnswer::Transferred { leader, term } => Self::Transferred { leader, term },
        }
    }
}

impl From<raft::RaftError> for ReplicaError {
    fn from(error: raft::RaftError) -> Self {
        match error {
            raft::RaftError::NotLeader { term, leader } => Self::NotLeader { term, leader },
            raft::RaftError::Overloaded { limit } => Self::Overloaded { limit: limit.into() },
            raft::RaftError::TooLarge { bytes, limit } => {
                Self::TooLarge { bytes: bytes as u64, limit: limit as u64 }
            }
            raft::RaftError::TimedOut => Self::TimedOut,
            raft::RaftError::Halted(why) => Self::Stopped(why.into()),
            raft::RaftError::Unknown => Self::Unknown,
            // Clients only display these errors and never branch on them, so they need no tags on the wire.
            other => Self::Refused(RefusalReason::Raft(other)),
        }
    }
}

impl Encode for RefusalReason {
    fn encode(&self, out: &mut Vec<u8>) {
        self.to_string().encode(out);
    }
}

impl Decode for RefusalReason {
    const SIZE_MIN: usize = String::SIZE_MIN;

    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        String::decode(input).map(Self::Words)
    }
}

impl Encode for AnswerEnvelope {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        self.reply.is_ok().encode(out);
        match &self.reply {
            Ok(answer) => answer.encode(out),
            Err(error) => error.encode(out),
        }
    }
}

impl Decode for AnswerEnvelope {
    // The id, plus one byte for the success flag and one for the tag of the answer or error.
    const SIZE_MIN: usize = u64::SIZE_MIN + 2;

    #[inline]
    fn decode(input: &mut WireReader) -> Result<Self, Malformed> {
        let id = input.u64()?;
        let reply =
            if input.bool()? { Ok(MemberAnswer::decode(input)?) } else { Err(ReplicaError::decode(input)?) };
        Ok(Self { id, reply })
    }
}
