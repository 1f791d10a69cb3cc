//! A leader's record of each follower's progress.

use std::collections::VecDeque;

use super::{Entries, Index, Round, SnapshotId};
use crate::base::id::NodeId;
use crate::base::time::Instant;

/// How the leader sends entries to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgressState {
    /// The leader does not know how far the logs match, so it sends one append at a time until one is accepted.
    Probe {
        /// Whether an append is in flight.
        sent: bool,
    },
    /// The logs agree, and the leader sends appends without waiting for answers.
    Replicate,
    /// The member needs entries that the log no longer holds, and gets a snapshot.
    Snapshot {
        /// The snapshot that is being sent.
        snapshot: SnapshotId,
        /// How many bytes of the snapshot the member has acknowledged.
        offset: u64,
        /// The number of heartbeats since the member last acknowledged a chunk, or the leader last resent one.
        waited: u32,
    },
}

impl Default for ProgressState {
    fn default() -> Self {
        Self::Probe { sent: false }
    }
}

/// A leader's view of one other member.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FollowerProgress {
    pub(super) id: NodeId,
    /// The index of the membership entry at which the leader began to track the member. The member echoes it in each
    /// acknowledgement. If the member is removed and added again, the index changes, so the leader can recognize and
    /// ignore older acknowledgements (drmingdrmer/raft-rejoin-bug).
    pub(super) joined: Index,
    /// The index up to which the member's disk holds the leader's log.
    pub(super) matched: Index,
    /// The greatest index that the member has acknowledged. It exceeds `matched` after the member's disk has
    /// lost entries, until they are replicated again.
    pub(super) acknowledged: Index,
    /// The index of the next entry to send.
    pub(super) next: Index,
    pub(super) stage: ProgressState,
    /// The latest commit index sent to the member.
    pub(super) commit_sent: Index,
    /// The last index and the byte size of each unacknowledged append.
    in_flight: VecDeque<(Index, usize)>,
    pub(super) in_flight_bytes: usize,
    /// Whether the member has answered since the leader's last quorum check.
    pub(super) active: bool,
    /// The latest round of heartbeats that the member has answered.
    pub(super) round: Round,
    /// The send time of the latest heartbeat for which the member granted a lease.
    pub(super) leased: Instant,
}

impl FollowerProgress {
    pub(super) fn new(id: NodeId, joined: Index, next: Index) -> Self {
        // A new peer starts as active, because it may have no time to answer before the next quorum check.
        Self { id, joined, next, active: true, ..Self::default() }
    }

    /// Whether another append may be sent.
    #[inline]
    pub(super) fn has_room(&self, messages_max: usize, bytes_max: usize) -> bool {
        match self.stage {
            ProgressState::Probe { sent } => !sent,
            ProgressState::Replicate => {
                // The limits bound the data that is queued on a slow follower's connection. The last append
                // may exceed the byte limit, so that an entry of any size can be sent.
                self.in_flight.len() < messages_max && self.in_flight_bytes < bytes_max
            }
            ProgressState::Snapshot { .. } => false,
        }
    }

    /// Returns the snapshot that is being sent to the member, and how many of its bytes have arrived.
    pub(super) const fn receiving(&self) -> Option<(SnapshotId, u64)> {
        let ProgressState::Snapshot { snapshot, offset, .. } = self.stage else { return None };
        Some((snapshot, offset))
    }

    /// Records that an append with these entries and this commit index was sent.
    #[inline]
    pub(super) fn sent(&mut self, entries: &Entries, commit: Index) {
        self.commit_sent = commit;
        match (&mut self.stage, entries.last()) {
            // An empty append also counts as a probe, and only one probe may be in flight at a time.
            (ProgressState::Probe { sent }, _) => *sent = true,
            (ProgressState::Replicate, Some(last)) => {
                // Pipelining (§10.2.2): advance `next` now, on the assumption that this append will arrive.
                self.next = last.index + 1;
                let bytes = entries.bytes();
                self.in_flight.push_back((last.index, bytes));
                self.in_flight_bytes += bytes;
            }
            _ => {}
        }
    }

    /// Records that the member's disk holds the log up to `matched`. Returns whether `self.matched` increased.
    #[inline]
    pub(super) fn stored(&mut self, matched: Index) -> bool {
        while let Some(&(_, bytes)) = self.in_flight.front().filter(|(last, _)| *last <= matched) {
            self.in_flight.pop_front();
            self.in_flight_bytes -= bytes;
        }
        let has_advanced = matched > self.matched;
        // Acknowledgements may arrive out of order, and an older one must not lower the index.
        self.matched = self.matched.max(matched);
        self.acknowledged = self.acknowledged.max(matched);
        match self.stage {
            // Stop probing if the acknowledgement is new or covers the probed entry. Otherwise it is a late duplicate.
            ProgressState::Probe { .. } if has_advanced || matched + 1 >= self.next => self.replicate(),
            // Replication from the log resumes once the member has all entries that the snapshot covers,
            // whether they came by the snapshot or by appends.
            ProgressState::Snapshot { snapshot, .. } if matched >= snapshot.last.index => self.replicate(),
            _ => self.next = self.next.max(self.matched + 1),
        }
        has_advanced
    }

    fn replicate(&mut self) {
        self.enter(ProgressState::Replicate);
        self.next = self.matched + 1;
    }

    /// Starts probing to find the last entry at which the logs match. The next append begins at `next`. If `paused`
    /// is true, the probe is treated as already sent, so no entries go out until the member answers or reconnects.
    pub(super) fn probe(&mut self, next: Index, paused: bool) {
        self.enter(ProgressState::Probe { sent: paused });
        // The logs are known to agree through `matched`, so there is no need to go back further.
        self.next = next.max(self.matched + 1);
    }

    /// Switches to the replication state `stage`, and stops tracking the appends in flight.
    pub(super) fn enter(&mut self, stage: ProgressState) {
        self.stage = stage;
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }
}
