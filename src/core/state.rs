//! Types that a replica shares with its state machine: leases, revisions, and results that come later.

use std::time::Duration;

use bytes::Bytes;
use coterie_macros::Wire;

/// The newest version of the semantics of commands that this build knows.
pub const SEMANTICS: u16 = 6;

/// The first version of the semantics in which log entries set the quota.
pub const LOGGED_QUOTA_FROM: u16 = 5;

/// The version of the formats in which backups and whole snapshots are written, unless their semantics are later.
/// Later versions have the same layout, and an earlier one lets more releases read them.
pub const SNAPSHOT_LAYOUT: u16 = 4;

/// The revision of the store, which grows with each change. An empty store is at revision 1.
pub type Revision = u64;

/// The id of a lease. 0 means no lease.
pub type LeaseId = u64;

/// The properties of a lease, except for its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub struct LeaseTerms {
    /// How long the lease lasts without being renewed.
    pub ttl: Duration,
    /// The id of the member in whose process the lease's holder runs; 0 for a holder in another process. Up to release
    /// 0.4.0, such a holder has the id of the member to which it is connected. See also [`LeaseTerms::NO_HOLDER`].
    pub home: u64,
    /// The index of the log entry that granted the lease or last attached its holder, which identifies one
    /// connection of the holder.
    pub attachment: u64,
}

impl LeaseTerms {
    /// The `home` of a lease that nobody holds, because it only limits the time of a key. The leader ends it as soon as
    /// that key is deleted or written again. Earlier releases take this for the id of a member that never dies.
    pub const NO_HOLDER: u64 = u64::MAX;
}

/// A change of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LeaseChange {
    /// The lease that changed.
    pub lease: LeaseId,
    /// The new properties of the lease; `None` if the lease has ended.
    pub terms: Option<LeaseTerms>,
}

/// History for which a state machine has no room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct HistoryExcess {
    /// The revision before which history should be dropped.
    pub revision: Revision,
    /// The latest revision, if the compaction can wait until watches have had time to deliver it.
    pub awaited: Option<Revision>,
}

/// The answer of a state machine to a command or a query, unless that has to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MaybeAnswer<T = Bytes> {
    /// The result.
    Now(T),
    /// No result yet: the state machine reports the result later.
    Later,
}
