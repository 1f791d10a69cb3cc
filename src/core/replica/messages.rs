//! The messages, requests and events of a replica.

use std::time::Duration;

use bytes::Bytes;
use coterie_macros::{Describe, Wire};

use crate::base::id::{NodeId, RequestId};
use crate::base::time::Instant;
use crate::raft::{self, CommandBatch, Entries, Index, Term};
use crate::state::{HistoryExcess, LeaseChange, LeaseId, Milliseconds, Revision};

/// The id of a client's session: the index of the entry that opened it, so that ids are unique (thesis §6.3).
pub type SessionId = Index;

/// The id of a request that a member sends to another member or to its application. Tokens start at a random
/// number, so that a late answer from before a restart is not mistaken for the answer to a new request.
pub type RequestToken = u64;

/// Identifies a command of a session, so that it is applied exactly once, however often it is sent (§6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub struct SessionStamp {
    /// The session to which the command belongs.
    pub session: SessionId,
    /// The command's sequence number in the session. A command keeps its number when it is sent again.
    pub sequence: u64,
    /// The client has received the answers to all commands whose sequence number is below this value. Their
    /// results need not be kept.
    pub answered_below: u64,
}

/// How recent the queried state must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum Consistency {
    /// The query sees every write that was acknowledged before the query arrived. The leader first confirms
    /// its leadership with a quorum (§6.4).
    #[tag(1)]
    Linearizable,
    /// Like [`Consistency::Linearizable`], but the leader skips the quorum check while it holds a valid lease
    /// (§6.4.1). This is correct as long as clock drift stays within the configured limit.
    #[tag(2)]
    Lease,
    /// The query reads this member's applied state at once, however old that is.
    #[tag(3)]
    Stale,
}

/// A message from one member to another.
#[derive(Clone, Debug, PartialEq, Hash, Wire, Describe)]
pub enum ReplicaMessage {
    /// A message of the inner Raft machine.
    #[tag(1)]
    Raft(raft::RaftMessage),
    /// Forwards commands to the leader of `term`. That leader accepts each token only once, even if the
    /// message is duplicated. No other member accepts the commands.
    #[tag(2)]
    Forward {
        /// The term in which the receiver is believed to lead.
        term: Term,
        /// The first token that the sender has used since its latest start.
        life: RequestToken,
        /// The sender is no longer waiting for a reply to any token below this one.
        settled: RequestToken,
        /// The token of the first command. The remaining commands are numbered consecutively from it.
        first: RequestToken,
        /// How long the sender waits for an answer.
        timeout: Duration,
        /// The commands, encoded as log entries.
        commands: CommandBatch,
    },
    /// The results of forwarded commands.
    #[tag(3)]
    Forwarded(Vec<(RequestToken, ForwardReply)>),
    /// Asks the leader of `term` for the status of leases, and renews some of them. Repeating the message is
    /// harmless.
    #[tag(4)]
    AskLeases {
        /// The term in which the receiver is believed to lead.
        term: Term,
        /// For each token: the lease, and whether to renew it.
        asks: Vec<(RequestToken, (LeaseId, bool))>,
    },
    /// The answers to [`ReplicaMessage::AskLeases`].
    #[tag(5)]
    Leases(Vec<(RequestToken, LeaseReply)>),
    /// Reports disconnected lease holders, as (lease, attachment number) pairs. Each holder has closed all
    /// the connections that its attachment number identifies, without releasing the lease.
    #[tag(6)]
    Detached(Vec<(LeaseId, u64)>),
    // Tag 7 is retired.
    /// Asks the leader of `term` to transfer leadership. No reply is sent, because the sender will see who
    /// becomes leader.
    #[tag(8)]
    Transfer {
        /// The term in which the receiver is believed to lead.
        term: Term,
        /// The voter that should become the leader.
        to: NodeId,
    },
    /// Asks a voter for its wall clock.
    #[tag(9)]
    AskClock {
        /// The sender's monotonic clock, in nanoseconds.
        asked: u64,
    },
    /// The answer to [`ReplicaMessage::AskClock`].
    #[tag(10)]
    Clock {
        /// As in the question.
        asked: u64,
        /// The time since 1970 by the sender's wall clock.
        wall: Duration,
        /// Always `None`. Members of 0.11.0 expect the field during a rolling upgrade.
        unused: Option<Duration>,
    },
}

impl ReplicaMessage {
    /// Whether the message may overtake large messages that were sent earlier. Forwarded commands must stay in
    /// order. Otherwise the receiver would see a gap in the tokens, as if a message had been lost.
    pub const fn may_pass(&self) -> bool {
        match self {
            Self::Raft(message) => message.may_pass(),
            Self::Forward { .. } => false,
            _ => true,
        }
    }
}

/// The status of a lease, as reported by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum LeaseReply {
    /// The lease is alive.
    #[tag(1)]
    Alive {
        /// How long the lease lasts without being renewed.
        ttl: Duration,
        /// The lease's remaining time, measured from when the request arrived.
        left: Duration,
    },
    /// The lease has expired, or never existed.
    #[tag(2)]
    Over,
    /// The replying member is not the leader, or cannot confirm that it still is.
    #[tag(3)]
    Refused {
        /// The replying member's term.
        term: Term,
        /// The leader of the term, if known.
        leader: Option<NodeId>,
    },
}

/// The result of one forwarded command.
#[derive(Clone, Debug, PartialEq, Hash, Wire, Describe)]
pub enum ForwardReply {
    /// The command was committed and applied.
    #[tag(1)]
    Applied(EntryOutcome),
    /// The command had no effect and never will. The replying member is not that term's leader, or lost the entry.
    #[tag(2)]
    Refused {
        /// The replying member's term.
        term: Term,
        /// The leader of the term, if known.
        leader: Option<NodeId>,
    },
    /// The command had no effect, because a limit was reached.
    #[tag(3)]
    Overloaded,
    /// The command may have been applied.
    #[tag(4)]
    Unknown,
}

/// The outcome of applying one entry, which is the same on every member.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum EntryOutcome {
    /// The entry holds no command.
    #[tag(1)]
    Nothing,
    /// The state machine returned a result.
    #[tag(2)]
    Result {
        /// The index at which the command was applied. For a duplicate, this is the index of the first attempt.
        index: Index,
        /// The result itself.
        result: Bytes,
    },
    /// A session was opened.
    #[tag(3)]
    Opened(SessionId),
    /// The session is closed, by this entry or an earlier one.
    #[tag(4)]
    Closed,
    /// The command names a session that was closed, has expired, or never existed. The command was not
    /// applied.
    #[tag(5)]
    SessionExpired,
    /// The command was not applied, because too many results are unacknowledged. Either this session's limit
    /// or the shared limit of all sessions was reached.
    #[tag(6)]
    TooManyResults,
    /// The client has acknowledged the answer to this command already. The command was not applied again.
    #[tag(7)]
    Answered,
    /// The entry is malformed. Nothing was applied.
    #[tag(8)]
    Malformed,
    /// A later entry will produce the result, which is then reported with [`ReplicaRequest::Woken`].
    #[tag(9)]
    Waiting {
        /// The index at which the command was applied. For a duplicate, this is the index of the first attempt.
        ticket: Index,
    },
    /// The answer to a query that has passed through the log.
    #[tag(10)]
    Queried(Bytes),
}

/// The timers of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Describe)]
pub enum ReplicaTimer {
    /// A timer of the inner Raft machine.
    Raft(raft::RaftTimer),
    /// Fires at the earliest deadline of a pending request.
    Deadline,
    /// Fires when refused or unanswered requests are to be sent again.
    Retry,
    /// Fires when a lease may have expired.
    Lease,
    /// Fires when a part of the history is old enough to be compacted.
    History,
    /// Fires when a key expires, or when the members compare their clocks.
    Clock,
}

/// An event for the application. Events must be handled in order.
#[derive(Clone, Debug, PartialEq, Hash, Describe)]
pub enum ReplicaEvent {
    /// An event of the inner Raft machine. Committed entries arrive as [`ReplicaEvent::Apply`] instead. After
    /// restoring or installing a snapshot, send [`ReplicaRequest::Applied`] with `through` set to the index
    /// of the snapshot's last entry.
    Raft(raft::RaftEvent),
    /// Apply these entries in order, then send [`ReplicaRequest::Applied`].
    Apply {
        /// The entries. They start right after the last applied entry.
        entries: Entries,
        /// Whether the replica needs the entries' outcomes. If false, the application may leave them out.
        wanted: bool,
    },
    /// Answer this query from the current state, with [`ReplicaRequest::Queried`].
    Query {
        /// The token to return with the result.
        token: RequestToken,
        /// The query.
        query: Bytes,
    },
    /// Drop the query with this token. Its answer was deferred with [`ReplicaRequest::Held`], but no caller waits for
    /// it any longer.
    Forget(RequestToken),
    /// Callers at this member are waiting for the commands at these indexes, but the replica may have missed
    /// their results. Answer with [`ReplicaRequest::Woken`] for those commands that are no longer blocked.
    Parked(Vec<Index>),
    /// A key is overdue. Report with [`ReplicaRequest::Screened`] whether this query would read it.
    Screen {
        /// The token to return.
        token: RequestToken,
        /// The query.
        query: Bytes,
        /// When the query arrived, by the agreed time or else by this member's wall clock.
        time: Milliseconds,
    },
}

/// A request to a member, from clients or from its application.
#[derive(Clone, Debug, PartialEq, Hash, Describe)]
pub enum ReplicaRequest {
    /// A request to the inner Raft machine. Proposals and reads are not allowed, because only the replica makes them.
    Raft(raft::RaftRequest),
    /// Open a session. Any member accepts this request and finds the leader, as it does for `CloseSession` and
    /// `Command`.
    OpenSession {
        /// The time at which the caller gives up.
        deadline: Instant,
    },
    /// Close a session, and forget its results.
    CloseSession {
        /// The session to close.
        session: SessionId,
        /// The time at which the caller gives up.
        deadline: Instant,
    },
    /// Apply this command on every member. Without a session stamp, it is applied at most once. With a stamp,
    /// it is applied exactly once if the caller retries until it gets an answer.
    Command {
        /// The stamp: the session, and the command's number in it.
        session: Option<SessionStamp>,
        /// The state machine's command.
        command: Bytes,
        /// The time at which the caller gives up.
        deadline: Instant,
    },
    /// Query the state without changing it. Any member accepts this request.
    Query {
        /// The state machine's query.
        query: Bytes,
        /// How recent the queried state must be.
        consistency: Consistency,
        /// The time at which the caller gives up.
        deadline: Instant,
    },
    /// Renew a lease, or ask how much of its time is left. Any member accepts this request. The leader confirms
    /// that it is still the leader, and then measures the time on its own clock. No log entry is needed.
    Lease {
        /// The lease to renew or to inspect.
        lease: LeaseId,
        /// Whether to restart the lease's TTL.
        renew: bool,
        /// The time at which the caller gives up.
        deadline: Instant,
    },
    /// This member has [evidence](super::ConnectionTerms::proves_exit) that the holder of a lease is gone. The lease
    /// ends after [`ReplicaSettings::grace`](super::ReplicaSettings::grace), unless it has a new attachment by then.
    Detached {
        /// The lease whose holder has disconnected.
        lease: LeaseId,
        /// The attachment number, which identifies the closed connection. The report has no effect if the
        /// holder has attached a newer connection since then.
        attachment: u64,
    },
    /// Stop waiting for these requests, as if their deadlines had passed. This does not cancel membership
    /// changes or leadership transfers.
    Abandon(Vec<RequestId>),
    /// The application has applied all entries up to and including index `through`.
    Applied {
        /// The index of the last applied entry.
        through: Index,
        /// One outcome for each of the most recently applied entries, ending at `through`. Entries without a
        /// command have an outcome too. May be empty.
        outcomes: Vec<EntryOutcome>,
    },
    /// The answer to [`ReplicaEvent::Query`].
    Queried {
        /// The token of [`ReplicaEvent::Query`].
        token: RequestToken,
        /// The state machine's answer.
        result: Bytes,
    },
    /// The answer to [`ReplicaEvent::Query`] is deferred until the state changes.
    Held {
        /// The token of [`ReplicaEvent::Query`].
        token: RequestToken,
    },
    /// These commands are no longer waiting ([`EntryOutcome::Waiting`]). Each pair holds a command's index and its
    /// result, or `None` if the result is unknown.
    Woken(Vec<(Index, Option<Bytes>)>),
    /// A member has reported, on connecting, which command semantics it supports.
    Met {
        /// The member that has connected.
        member: NodeId,
        /// The newest version of the command semantics that the member supports.
        semantics: u16,
    },
    /// A member has reported how long the leases in its process outlive it.
    Grace {
        /// The member.
        member: NodeId,
        /// The time; used only if it is longer than
        /// [`ReplicaSettings::grace`](super::ReplicaSettings::grace).
        grace: Duration,
    },
    /// The application uses this version of the command semantics from now on.
    WorksBy(u16),
    /// Raises [`ReplicaSettings::semantics`](super::ReplicaSettings::semantics).
    Supports(u16),
    /// The application's history exceeds its limit, and should be compacted.
    Crowded(HistoryExcess),
    /// Reports changes to the application's leases. Send this before the [`ReplicaRequest::Applied`] that
    /// covers the entries that made those changes.
    Noted {
        /// Whether `leases` replace all leases that the replica knew before.
        anew: bool,
        /// The changes, in order.
        leases: Vec<LeaseChange>,
        /// The latest revision of the history.
        revision: Revision,
    },
    /// The application's state or disk is damaged: this member must not vote or lead until it is repaired.
    Damaged(&'static str),
    /// Reports the application's storage quota, at startup and after each change.
    Quota {
        /// The quota in effect, in bytes.
        present: u64,
        /// The quota that this member proposes when it is the leader, in bytes.
        wanted: u64,
    },
    /// The member's wall clock now shows this time since 1970. Send this at the start, and whenever that clock has
    /// jumped or drifted. Without it, no key expires while this member leads.
    WallClock(Duration),
    /// Reports when the application's next key expires. Send this before the [`ReplicaRequest::Applied`] that covers
    /// the entries that changed that time.
    NextDeadline(Option<Milliseconds>),
    /// Reports whether the application has expired keys that it has not deleted yet.
    HasOverdueKeys(bool),
    /// The answer to [`ReplicaEvent::Screen`].
    Screened {
        /// The token of the event.
        token: RequestToken,
        /// The query of the event.
        query: Bytes,
        /// Whether the query would read a key whose deadline has passed.
        is_overdue: bool,
    },
}
