//! The counters of a simulation.

use super::faults::FaultKind;

/// Running totals since the simulation began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorldStatistics {
    /// Batches of inputs. Each `flush` call counts as one, except the call made when a process starts.
    pub batches: u64,
    /// Messages that were sent to another process.
    pub sent: u64,
    /// Messages that were handed to a process.
    pub delivered: u64,
    /// Messages that were lost in flight.
    pub lost: u64,
    /// Messages that were duplicated.
    pub duplicated: u64,
    /// Messages that were detected as corrupt.
    pub corrupted: u64,
    /// Messages affected by a fault: those that were lost, duplicated, damaged or delayed, and those whose
    /// receiver was down or paused.
    pub disturbed: u64,
    /// Inputs for processes that were down, and messages to processes that do not exist.
    pub astray: u64,
    /// Records that were appended to write-ahead logs.
    pub records: u64,
    /// Syncs that ended, successfully or not.
    pub syncs: u64,
    /// Requests that arrived at a process.
    pub requests: u64,
    /// Requests that were answered.
    pub answers: u64,
    /// Events that were passed to applications.
    pub events: u64,
    /// Starts of processes.
    pub starts: u64,
    /// Crashes of processes.
    pub crashes: u64,
    /// Bits that flipped in write-ahead logs.
    pub rotted: u64,
    /// Write-ahead logs that were unreadable; their processes stay down.
    pub damaged: u64,
    /// The number of faults of each kind that began, indexed by [`FaultKind::number`].
    pub faults: [u64; FaultKind::NAMES.len()],
}
