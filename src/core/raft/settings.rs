//! The settings of a Raft member, with units, bounds and defaults.

use std::time::Duration;

use coterie_macros::Dataclass;

/// The settings of a Raft member. All members of a cluster should have the same settings.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftSettings {
    /// The cluster's id. A write-ahead log of another cluster is refused.
    pub cluster: u64,
    /// The minimum time that a follower waits for its leader before it campaigns. The actual wait is random, between
    /// one and two timeouts. A voter with a low weight waits up to one extra timeout. This is also the interval at
    /// which a leader checks that a quorum has answered. Default 300 ms; must be at least twice `heartbeat_interval`.
    pub election_timeout: Duration,
    /// The time between two heartbeats of a leader. Default 50 ms.
    pub heartbeat_interval: Duration,
    /// Whether a candidate asks for pre-votes before it starts a term (thesis §9.6). Default true.
    pub pre_vote: bool,
    /// Whether a leader steps down if no quorum has answered for an election timeout (§6.2). Default true.
    pub check_quorum: bool,
    /// Settings for leases, which let a leader serve reads locally. Default `None`: no leases are granted.
    pub lease: Option<LeaderLease>,
    /// The maximum size of a command, in bytes. Default 1.5 MiB.
    pub entry_bytes_max: usize,
    /// The maximum size of the entries in one message, in bytes. A single entry may exceed it. Default 1 MiB.
    pub message_bytes_max: usize,
    /// The maximum number of unacknowledged appends to one follower. Default 256.
    pub in_flight_messages_max: usize,
    /// The maximum size of the unacknowledged entries sent to one follower, in bytes. Default 16 MiB.
    pub in_flight_bytes_max: usize,
    /// The maximum size of the uncommitted entries of a leader, in bytes; beyond it, proposals are refused.
    /// Default 64 MiB.
    pub uncommitted_bytes_max: usize,
    /// The maximum size of the log in memory, in bytes; beyond it, proposals are refused. Default 128 MiB, at
    /// most 1 GiB. Applied entries are normally freed before the limit is reached. But they are kept while a
    /// snapshot is being made, because the next checkpoint must contain the entries appended in the meantime.
    pub log_bytes_max: usize,
    /// The application is asked for a snapshot after this many bytes of committed entries. Default 32 MiB. If
    /// the last snapshot was larger than this limit, the limit grows to the snapshot's size. So even with a
    /// large state, writing snapshots costs about as much as writing the log. `snapshot_log_entries` and
    /// `log_bytes_max` grow by the same factor, but `log_bytes_max` stops growing at 512 MiB.
    pub snapshot_log_bytes: usize,
    /// The number of committed entries after which the application is asked for a snapshot, unless
    /// `snapshot_log_bytes` is reached first. Default 100,000.
    pub snapshot_log_entries: u64,
    /// How many entries stay in the log even though a snapshot covers them, so that slightly lagging
    /// followers can catch up. Default 1,024.
    pub retained_entries: u64,
    /// The maximum size of a snapshot's chunk in one message, in bytes. Default 256 KiB.
    pub chunk_bytes: usize,
    /// The maximum number of pending proposals and reads. Default 65,536.
    pub pending_max: usize,
    /// A bug to inject, so that a test can verify that the checkers detect it.
    #[cfg(feature = "mutants")]
    pub mutant: Option<RaftMutant>,
}

/// Settings for read leases. When a follower answers a heartbeat, it promises not to vote for the duration
/// `length`. While a quorum has made this promise, the leader serves reads locally.
#[derive(Clone, Copy, Debug, PartialEq, Dataclass)]
#[python(module = "coterie.raft", name = "Lease")]
pub struct LeaderLease {
    /// How long a leader may rely on a lease, counted from when it sent the heartbeat. Default 30 ms. Heartbeats should
    /// be sent three times per lease length.
    pub length: Duration,
    /// The extra time that a follower adds to its promise, because its clock may run faster than the
    /// leader's. Default 3 ms.
    pub drift: Duration,
}

impl Default for LeaderLease {
    fn default() -> Self {
        Self { length: Duration::from_millis(30), drift: Duration::from_millis(3) }
    }
}

impl Default for RaftSettings {
    fn default() -> Self {
        const MEBIBYTE: usize = 1 << 20;
        Self {
            cluster: 0,
            election_timeout: Duration::from_millis(300),
            heartbeat_interval: Duration::from_millis(50),
            pre_vote: true,
            check_quorum: true,
            lease: None,
            entry_bytes_max: Self::ENTRY_BYTES_MAX,
            message_bytes_max: MEBIBYTE,
            in_flight_messages_max: 256,
            in_flight_bytes_max: 16 * MEBIBYTE,
            uncommitted_bytes_max: 64 * MEBIBYTE,
            log_bytes_max: 128 * MEBIBYTE,
            snapshot_log_bytes: 32 * MEBIBYTE,
            snapshot_log_entries: 100_000,
            retained_entries: 1024,
            chunk_bytes: MEBIBYTE / 4,
            pending_max: 1 << 16,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}

/// The error for an invalid setting. It is returned before anything is started.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{setting}: {complaint}")]
pub struct InvalidSetting {
    /// The name of the setting.
    pub setting: &'static str,
    /// The reason why the value is invalid.
    pub complaint: &'static str,
}

pub(super) const GIBIBYTE: usize = 1 << 30;

impl RaftSettings {
    /// The default of [`RaftSettings::entry_bytes_max`].
    pub const ENTRY_BYTES_MAX: usize = 3 << 19;

    /// Returns an error if a setting is invalid.
    pub fn check(&self) -> Result<(), InvalidSetting> {
        require(!self.heartbeat_interval.is_zero(), "heartbeat_interval", "must be positive")?;
        // With a shorter timeout, a single late heartbeat would start an election.
        let is_long_enough = self.election_timeout >= self.heartbeat_interval * 2;
        require(is_long_enough, "election_timeout", "must be at least twice heartbeat_interval")?;
        if let Some(lease) = self.lease {
            require(!lease.length.is_zero(), "lease", "its length must be positive")?;
            // A member does not vote while its lease promise lasts, so a promise longer than the election timeout would
            // delay every election.
            let ends_in_time = lease.length + lease.drift <= self.election_timeout;
            require(ends_in_time, "lease", "its length and drift must not exceed election_timeout")?;
        }
        for (setting, value) in [
            ("entry_bytes_max", self.entry_bytes_max),
            ("message_bytes_max", self.message_bytes_max),
            ("in_flight_messages_max", self.in_flight_messages_max),
            ("in_flight_bytes_max", self.in_flight_bytes_max),
            ("uncommitted_bytes_max", self.uncommitted_bytes_max),
            ("log_bytes_max", self.log_bytes_max),
            ("snapshot_log_bytes", self.snapshot_log_bytes),
            ("chunk_bytes", self.chunk_bytes),
            ("pending_max", self.pending_max),
            ("snapshot_log_entries", self.snapshot_log_entries.try_into().unwrap_or(usize::MAX)),
        ] {
            require(value > 0, setting, "must be positive")?;
        }
        let fits = self.log_bytes_max <= GIBIBYTE;
        require(fits, "log_bytes_max", "must not exceed 1 GiB: a checkpoint holds the log as one record")?;
        require(self.entry_bytes_max < GIBIBYTE, "entry_bytes_max", "must be below 1 GiB")
    }
}

/// Returns an error that names `setting` and holds `complaint`, unless `is_valid` is true.
pub(crate) fn require(
    is_valid: bool,
    setting: &'static str,
    complaint: &'static str,
) -> Result<(), InvalidSetting> {
    if is_valid { Ok(()) } else { Err(InvalidSetting { setting, complaint }) }
}

/// Bugs that tests can inject, modelled on bugs in real Raft implementations. Not built into the Python wheels.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RaftMutant {
    /// Entries of earlier terms are committed by counting replicas (thesis figure 3.7, logcabin#44).
    CommitOfAnEarlierTerm,
    /// A vote is sent before its record is durable (nebula PR 3415).
    VoteBeforeItsRecord,
    /// A request for votes is sent before the candidate's vote for itself is durable.
    VoteRequestBeforeItsRecord,
    /// A duplicate append is acknowledged before its entries have reached the disk (yugabyte#32875).
    DuplicateAppendAcknowledgedEarly,
    /// A follower drops its lease promise when its leader seems to be gone. It should only stop ignoring candidates.
    EvidenceEndsTheLease,
    /// A lease is measured from when the leader receives the answer, not from when it sent the heartbeat.
    LeaseCountsFromTheAnswer,
    /// A restarted member votes at once, although it may have granted a lease before the restart.
    RestartForgetsTheLease,
    /// A change is accepted while the previous change is uncommitted (etcd#12359).
    ChangeOverChange,
    /// A leadership transfer continues after its term has ended (hashicorp/raft#696).
    TransferOutlivesItsTerm,
    /// A log that conflicts with an installed snapshot is kept (hashicorp/raft#697).
    ConflictingLogUnderSnapshot,
    /// A read is confirmed by a round of heartbeats that began before the read arrived.
    ReusedReadRound,
    /// The leader commits too far: up to the lowest match index above the one that a quorum has reached
    /// (openraft#1802).
    MatchAboveTheQuorum,
    /// A late append truncates committed entries (nebula PR 2483).
    TruncationBelowCommit,
    /// A follower adopts the leader's commit index although it lacks the last entries up to that index (etcd#14143).
    CommitBeyondALostTail,
    /// A member grants a pre-vote, hears from the leader again, and then ignores the candidate's vote request. The
    /// candidate's new term has already deposed that leader, so the cluster has no leader for an election timeout.
    PreVoteIsForgotten,
    /// Every pre-vote request makes a member postpone its campaign for as long as a whole election takes. A
    /// candidate that receives no answers keeps asking, so members whose disks seem slow never get to campaign.
    EveryPreVoteCountsAsAnElection,
    /// When two members ask each other for pre-votes, neither yields.
    BothCandidatesGoOn,
    /// A member that has lost entries votes as if it never had them. It ignores the leader's report that it
    /// once acknowledged those entries.
    LostEntriesAreForgotten,
}

#[cfg(feature = "mutants")]
impl RaftMutant {
    /// The bugs that a checker can detect, because they break a guarantee. The other bugs only cause delays,
    /// or show up only if a disk loses synced writes.
    pub const ALL: &[Self] = &[
        Self::CommitOfAnEarlierTerm,
        Self::VoteBeforeItsRecord,
        Self::VoteRequestBeforeItsRecord,
        Self::DuplicateAppendAcknowledgedEarly,
        Self::EvidenceEndsTheLease,
        Self::LeaseCountsFromTheAnswer,
        Self::RestartForgetsTheLease,
        Self::ChangeOverChange,
        Self::TransferOutlivesItsTerm,
        Self::ConflictingLogUnderSnapshot,
        Self::ReusedReadRound,
        Self::MatchAboveTheQuorum,
        Self::TruncationBelowCommit,
        Self::CommitBeyondALostTail,
    ];
}
