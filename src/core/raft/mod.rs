//! The Raft consensus algorithm of Ongaro's thesis ("Consensus: Bridging Theory and Practice", Stanford
//! 2014), as one deterministic state machine without I/O. The [crate's tutorial](crate#raft) drives three members.
//!
//! | Task | Steps |
//! |---|---|
//! | Restart a member | Pass its last checkpoint and all later records to `start`. Begin with an empty application state, which [`RaftEvent::Restore`] and [`RaftEvent::Committed`] rebuild. |
//! | Add a member | Start it without records and without [`RaftRequest::Bootstrap`]. Then send [`RaftRequest::Change`] to the leader. |
//! | Take a snapshot | Store the bytes durably, and send [`RaftRequest::Snapshotted`]. Later events name the snapshot by a [`SnapshotId`], which holds its last index and the id of the member that took it. |
//!
//! The examples that start with `>>>` show the Python classes in `coterie.raft`, which are generated from these types.

/// Whether the given bug is injected into this state machine. Always false without the `mutants` feature.
macro_rules! mutant {
    ($raft:expr, $name:ident) => {
        crate::base::protocol::planted!($raft.settings, super::RaftMutant::$name)
    };
}

mod changes;
mod codec;
mod display;
mod election;
mod entries;
mod follower;
mod leader;
mod log;
mod machine;
mod membership;
mod messages;
mod progress;
mod reads;
mod settings;
mod snapshots;

pub use entries::{CommandBatch, CommandBatchBuilder, Entries, Index, Position, Run, RunPayload, Term};
pub use machine::{Promised, Raft, RaftStatus};
pub use membership::{InvalidChange, MEMBERS_MAX, Membership, MembershipChange, WEIGHT, Weight};
pub use messages::{
    Checkpoint, HardState, Heartbeat, RaftAnswer, RaftError, RaftEvent, RaftMessage, RaftRecord, RaftRequest,
    RaftRole, RaftTimer, ReadToken, Round, Snapshot, SnapshotId,
};
#[cfg(feature = "mutants")]
pub use settings::RaftMutant;
pub(crate) use settings::require;
pub use settings::{InvalidSetting, LeaderLease, RaftSettings};
