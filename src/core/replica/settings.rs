//! The settings of a replica.

use std::time::Duration;

use super::HEADER_BYTES;
use crate::raft::{self, InvalidSetting, require};
use crate::state::SEMANTICS;

/// The settings of a replica.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaSettings {
    /// The settings of the inner Raft machine. They also determine the replica's retry delays. A refused
    /// request is retried after a heartbeat interval. An unanswered request is retried only if that is safe:
    /// first after one election timeout, then after two, four, and so on.
    pub raft: raft::RaftSettings,
    /// The maximum number of pending requests, including those of other members; beyond it, requests are
    /// refused. Deferred queries, such as watches, do not count. Default 65,536.
    pub pending_max: usize,
    /// The maximum total size, in bytes, of the commands that are waiting for a leader or for the leader's
    /// reply. Beyond this limit, commands are refused. Default 64 MiB.
    pub pending_bytes_max: usize,
    /// How long a lease survives the exit of its holder's process. The lease never outlives its TTL. With `None`,
    /// only the TTL applies. Default 30 ms.
    pub grace: Option<Duration>,
    /// The minimum time that a revision stays readable in the store's history. The store's limits may force
    /// an earlier compaction. With `None`, revisions stay until a client compacts the history. Default 1 h.
    pub history: Option<Duration>,
    /// The newest version of the command [semantics](crate::state::SEMANTICS) that this member may use. Set
    /// it lower than this build supports if you may need to downgrade to an earlier release. Default: the
    /// newest version that this build supports.
    pub semantics: u16,
    /// The version of the semantics that every member supports, because the transport refuses older ones. The cluster
    /// switches to it even while a member is down. Default 1.
    pub semantics_min: u16,
    /// The bug that a test has injected, if any.
    #[cfg(feature = "mutants")]
    pub mutant: Option<ReplicaMutant>,
}

/// Bugs that a test can inject into a replica.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaMutant {
    /// A lease ends although it was renewed.
    RenewalIsForgotten,
    /// A leader renews a lease without making sure that it still leads.
    RenewalOfADeposedLeader,
    /// A new leader does not grant each lease its full TTL again.
    NewLeaderGrantsNoTime,
    /// Leases never expire.
    NothingExpires,
    /// The cluster switches to new command semantics although one member does not support them.
    UpgradeOfAMajority,
}

#[cfg(feature = "mutants")]
impl ReplicaMutant {
    /// All bugs that a test can inject.
    pub const ALL: &[Self] = &[
        Self::RenewalIsForgotten,
        Self::RenewalOfADeposedLeader,
        Self::NewLeaderGrantsNoTime,
        Self::NothingExpires,
        Self::UpgradeOfAMajority,
    ];
}

impl Default for ReplicaSettings {
    fn default() -> Self {
        Self {
            raft: raft::RaftSettings::default(),
            pending_max: 1 << 16,
            pending_bytes_max: 64 << 20,
            grace: Some(Duration::from_millis(30)),
            history: Some(Duration::from_hours(1)),
            semantics: SEMANTICS,
            semantics_min: 1,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}

impl ReplicaSettings {
    /// Returns an error if a setting is invalid.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        require(self.pending_max > 0, "pending_max", "must be positive")?;
        require(self.pending_bytes_max > 0, "pending_bytes_max", "must be positive")?;
        require(self.history != Some(Duration::ZERO), "history", "must be positive")?;
        let holds_header = self.raft.entry_bytes_max > HEADER_BYTES;
        require(holds_header, "entry_bytes_max", "must be greater than 26, the size of a header")?;
        self.raft.check()
    }
}
