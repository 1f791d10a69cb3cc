//! Types that a replica shares with its state machine: leases, revisions, and deferred results.

use std::time::Duration;

use bytes::Bytes;
use coterie_macros::{Describe, Wire};

/// The newest version of the command semantics that this build supports.
pub const SEMANTICS: u16 = 12;

/// The first semantics version in which the store's quota is set through the log.
pub const LOGGED_QUOTA_FROM: u16 = 5;

/// The first semantics version in which the log has a time and the cluster an identity, keys have deadlines, and a
/// full store recovers by itself.
pub const DEADLINES_FROM: u16 = 8;

/// The first semantics version in which the time of the log follows most voters' clocks instead of the leader's, and
/// expired keys are deleted in slices.
pub const AGREED_TIME_FROM: u16 = 9;

/// The first semantics version that has rate limits, and in which the log tells leaps of the wall clocks from time
/// that has elapsed.
pub const RATE_LIMITS_FROM: u16 = 10;

/// The greatest difference between wall clocks that count as agreeing. The delay of messages is part of it.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(1);

/// How long the time of the log waits for a clock that is behind it. If the clock is further behind, it was set back,
/// and the time of the log runs on from where it stands. Two leaders may be off by [`CLOCK_TOLERANCE`] in opposite
/// directions, which must not look like that.
pub const CLOCK_SLACK: Milliseconds = 2 * CLOCK_TOLERANCE.as_millis() as u64;

/// The format version of backups and single-piece snapshots. The layout has not changed since this version, and a
/// low number lets more releases read the files. A newer semantics version may require a higher number.
pub const SNAPSHOT_LAYOUT: u16 = 4;

/// The revision of the store, which grows with each change. An empty store is at revision 1.
pub type Revision = u64;

/// A time of a wall clock, in milliseconds since 1970.
pub type Milliseconds = u64;

/// The id of a lease. 0 means no lease.
pub type LeaseId = u64;

/// The properties of a lease, not including the keys attached to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub struct LeaseTerms {
    /// How long the lease lasts without being renewed.
    pub ttl: Duration,
    /// The id of the member whose process runs the lease's holder, or 0 if the holder runs elsewhere. In the
    /// latter case, releases up to 0.4.0 wrote the id of the member that the holder was connected to. See
    /// also [`LeaseTerms::NO_HOLDER`].
    pub home: u64,
    /// Identifies the holder's current connection. This is the index of the log entry that granted the lease,
    /// or that recorded the holder's latest reconnection.
    pub attachment: u64,
}

impl LeaseTerms {
    /// The `home` of a lease that only lets a key expire, which is how release 0.5.0 does that. No client holds
    /// such a lease. The leader ends it as soon as that key is deleted or overwritten. Earlier releases treat this
    /// value as the id of a member that never dies.
    pub const NO_HOLDER: u64 = u64::MAX;
}

/// A new time of the wall clocks. As far as it advances the log by more than has elapsed, the clocks have *leaped*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockLeap {
    /// The time of the wall clocks.
    pub to: Milliseconds,
    /// The time that is known to have elapsed since the log's previous time.
    pub elapsed: Milliseconds,
    /// The longest leap that is assumed. Any further advance is taken for time that nobody has measured.
    pub at_most: Milliseconds,
}

/// A change of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Describe)]
pub struct LeaseChange {
    /// The lease that changed.
    pub lease: LeaseId,
    /// The new properties of the lease; `None` if the lease has ended.
    pub terms: Option<LeaseTerms>,
}

/// A compaction request from a state machine whose history has exceeded its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Describe)]
pub struct HistoryExcess {
    /// The revision before which history should be dropped.
    pub revision: Revision,
    /// `Some(latest)` if the compaction can wait until watches have delivered the latest revision. `None` if
    /// the compaction is urgent.
    pub awaited: Option<Revision>,
}

/// A state machine's answer to a command or a query, which is either immediate or deferred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deferrable<T = Bytes> {
    /// The result.
    Now(T),
    /// No result yet: the state machine reports the result later.
    Later,
}
