//! A replica combines Raft, client sessions and request deadlines in one state machine. It applies commands
//! through an [`Application`](crate::base::protocol::Application) (thesis chapter 6).
//!
//! ```text
//!   client ──► Replica ──────► Raft ──────► log
//!                │  ▲                        │
//!     Forward ◄──┘  └── Applied ◄── Machine ◄┘ Apply
//!   (to the leader)                (sessions, state, snapshots)
//! ```
//!
//! Any member accepts commands and queries. Requests that need the leader wait inside the library until a
//! leader is known, and are forwarded to that leader. They are retried only if that is provably safe: either
//! the first attempt had no effect, or the command carries a [`SessionStamp`], which lets members detect
//! duplicates. Otherwise, the answer at the deadline is [`ReplicaError::Unknown`].
//!
//! **Leases** belong to the application, but the leader's clock measures their TTL. The TTL counts from when a lease
//! was granted, attached or renewed, or from when the leader was elected. The leader proposes an entry to end each
//! lease that was not renewed in time, and applying that entry reads no clock. Renewals need no log entry. Before the
//! leader confirms a renewal, it makes sure that it still leads. Any future leader is therefore elected after the
//! renewal. That leader grants the full TTL again, so the lease lasts at least as long as promised.
//!
//! **Time.** The leader writes the time into the log, so that keys expire at the same entry on all members. It is
//! the time on which most voters' wall clocks agree. A leader that knows no such time writes how much has elapsed on
//! its monotonic clock. So while most wall clocks are correct, the others make no key expire more than two seconds
//! early. A query that would read an overdue key passes through the log, too.
//!
//! **Releases.** The meaning of commands may change from one release to the next. A log entry switches the
//! cluster to a new version of these semantics. The leader proposes that entry once every member, including
//! learners, is known to support the version.
//!
//! **Waiting.** The result of a command may come with a later entry: a client that queues for a lock is
//! answered when it gets the lock. The client waits at the member to which it sent the command. That member
//! learns the result from its own application, even if the leader changes in the meantime.

/// Whether a test has injected the given bug into this replica. Always false without the `mutants` feature.
macro_rules! mutant {
    ($replica:expr, $name:ident) => {
        crate::base::protocol::planted!($replica.settings, crate::replica::ReplicaMutant::$name)
    };
}

mod answers;
pub mod asks;
mod clock;
mod cluster_time;
mod codec;
mod core;
mod forward_dedup;
mod machine;
mod messages;
mod pending;
mod queries;
mod releases;
mod renewals;
mod sessions;
mod settings;
mod snapshot_store;

pub use core::Replica;

pub use asks::{MemberAnswer, ReplicaError};
pub use codec::{HEADER_BYTES, LogCommand};
pub use machine::{Machine, SnapshotPieces, SnapshotWriting, StateMachine};
pub use messages::{
    Consistency, EntryOutcome, ForwardReply, LeaseReply, ReplicaEvent, ReplicaMessage, ReplicaRequest,
    ReplicaTimer, RequestToken, SessionId, SessionStamp,
};
pub use sessions::{SessionLimits, SessionTable};
#[cfg(feature = "mutants")]
pub use settings::ReplicaMutant;
pub use settings::ReplicaSettings;
pub use snapshot_store::SnapshotStore;

pub use crate::lease::{ConnectionEnd, ConnectionLeases, ConnectionTerms};
