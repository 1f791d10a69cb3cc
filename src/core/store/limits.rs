//! The limits of a store.

/// The limits of a store. They decide whether a command is applied, so they are replicated state. All members
/// must start with the same limits. The limits change only through log entries, and are stored in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLimits {
    /// The maximum size of all entries and their history together, in bytes. A command that would exceed it
    /// is refused and sets the alarm. From then on the store refuses commands that add data, until there is
    /// room again. Default 2 GiB.
    pub quota: u64,
    /// The maximum size of a command, in bytes. Default 1.5 MiB.
    pub request_bytes_max: u64,
    /// The maximum size of the keys and values in an answer, in bytes: a larger result is truncated, and its
    /// `more` flag is set. Default 4 MiB.
    pub answer_bytes_max: u64,
    /// The maximum number of conditions in a transaction, and of steps in each of its branches. Default 128.
    pub operations_max: u64,
    /// The maximum number of revisions of history to keep, or 0 for no limit. Default 100,000. Applies only
    /// in version 1 of the [semantics](super::SEMANTICS), where every member compacts its own store at the
    /// same log entry. From version 2 on, the leader compacts by age and by size.
    pub revisions_max: u64,
    /// The size of the history, in bytes, beyond which this member proposes a compaction, even if the quota allows
    /// more. It decides no command, so it is neither replicated nor stored. Default: no bound.
    pub history_bytes: u64,
    /// The latest revision up to which `history_bytes` may compact. It is not replicated or stored either.
    pub history_kept_from: u64,
    /// The bug that a test has planted, if any.
    #[cfg(feature = "mutants")]
    pub mutant: Option<StoreMutant>,
}

impl Default for StoreLimits {
    fn default() -> Self {
        Self {
            quota: 2 << 30,
            request_bytes_max: 3 << 19,
            answer_bytes_max: 4 << 20,
            operations_max: 128,
            revisions_max: 100_000,
            history_bytes: u64::MAX,
            history_kept_from: u64::MAX,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}

/// Bugs that a test may plant. Each one has occurred, or nearly occurred, in some implementation.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMutant {
    /// Compacting at the revision of a deletion discards that deletion, so a watch that starts at that
    /// revision misses it (etcd#18089, etcd#19179).
    CompactionForgetsTheDeletion,
    /// A restart derives the current revision from the most recently changed key that still exists. If the
    /// last change was a deletion, the store then reuses revisions and lock fencing tokens (etcd#17780).
    RestartFindsTheRevision,
    /// A client gets a lock even though its lease ended while it was waiting (etcd#11456).
    LockOfADeadLease,
    /// When a step of a transaction is refused, the steps before it keep their effect.
    HalfATransaction,
    /// Each step of a transaction has a revision of its own.
    RevisionPerStep,
    /// A lease expires because its holder's old connection was lost, even though the holder has reconnected.
    ExpiryOfAnotherConnection,
    /// A key that was moved to another lease is still deleted with its first lease.
    KeyOfTwoLeases,
    /// A lock is handed to the client that queued last.
    UnfairQueue,
    /// A restart forgets the commands that wait for a lock.
    RestartForgetsTheQueue,
    /// The events of one revision are split when an answer is full, and the events that did not fit are lost.
    EventsSplitARevision,
    /// A new reader gets a read-write lock even though an earlier writer is still waiting for it.
    WaitingWriterIsOvertaken,
    /// A semaphore grants more permits than it has.
    PermitsWithoutEnd,
    /// A bug in the commands of queues. Those have their own tests, so [`Self::ALL`] lacks them.
    OfQueue(super::QueueMutant),
}

#[cfg(feature = "mutants")]
impl StoreMutant {
    /// All bugs that can be planted.
    pub const ALL: &[Self] = &[
        Self::CompactionForgetsTheDeletion,
        Self::RestartFindsTheRevision,
        Self::LockOfADeadLease,
        Self::HalfATransaction,
        Self::RevisionPerStep,
        Self::ExpiryOfAnotherConnection,
        Self::KeyOfTwoLeases,
        Self::UnfairQueue,
        Self::RestartForgetsTheQueue,
        Self::EventsSplitARevision,
        Self::WaitingWriterIsOvertaken,
        Self::PermitsWithoutEnd,
    ];
}
