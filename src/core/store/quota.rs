//! The quota, the alarm of a full store, and how much history has to go to make room.

use super::leases::LEASE_WEIGHT;
use super::{
    CommandOutcome, DEADLINES_FROM, HistoryExcess, JOBS_FROM, KeyRange, LOGGED_QUOTA_FROM, Refusable,
    Revision, Room, Store, StoreRefusal,
};

/// Past versions may use at most `quota / HISTORY_PART` bytes.
const HISTORY_PART: u64 = 8;

/// They may also use only `1 / FREE_PART` of the space that the present keys leave, unless that is less than
/// `quota / HISTORY_PART_MIN`. So the history of a backlog of jobs leaves room for locks.
const FREE_PART: u64 = 4;
const HISTORY_PART_MIN: u64 = 256;

/// So many bytes of the history of queues, but at most another `quota`, do not count toward the quota. Each take and each
/// end of a job adds to that history and is never refused, and a compaction comes only some commands later.
const QUEUE_HISTORY_MAX: u64 = 64 << 20;

/// A full store needs room for the largest command to recover, but at most `quota / RECOVERY_PART` bytes.
const RECOVERY_PART: u64 = 16;

/// Compaction of the latest `REVISIONS_RECENT` revisions is delayed if there is enough space, because watches
/// may not have delivered their events yet.
const REVISIONS_RECENT: u64 = 64;

impl Store {
    /// Whether the alarm is set, so that the store refuses new data.
    pub const fn is_full(&self) -> bool {
        self.alarm
    }

    /// Changes `history_bytes` and `history_kept_from` of the [limits](super::StoreLimits).
    pub const fn bound_history(&mut self, bytes: u64, kept_from: Revision) {
        self.limits.history_bytes = bytes;
        self.limits.history_kept_from = kept_from;
    }

    /// Whether a key in this range exists. Unlike a query, this also sees the queues of locks.
    pub fn has_key_in(&self, keys: &KeyRange) -> bool {
        self.history.present(keys).next().is_some()
    }

    /// Returns the bytes that count toward the quota.
    fn counted_bytes(&self) -> u64 {
        let exempt = if self.semantics() >= JOBS_FROM { self.history.past_queue_bytes } else { 0 };
        self.bytes() - exempt.min(QUEUE_HISTORY_MAX).min(self.limits.quota)
    }

    /// Returns the size of the store without any history.
    fn present_bytes(&self) -> u64 {
        self.bytes() - self.past_bytes()
    }

    /// Returns the space that jobs may count on. History counts only if it takes more than half of what is left.
    pub(super) fn room(&self) -> Room {
        let (quota, counted) = (self.limits.quota, self.counted_bytes());
        let free = i64::try_from(quota).unwrap_or(i64::MAX) - counted as i64;
        let free = free.saturating_add(free.clamp(0, (counted - self.present_bytes()) as i64));
        Room { quota, free: if self.alarm { free.min(0) } else { free } }
    }

    /// Returns by how many bytes [`Self::room`] would grow without any history.
    pub(super) fn coming_room(&self) -> u64 {
        let free = self.limits.quota.saturating_sub(self.present_bytes());
        i64::try_from(free).unwrap_or(i64::MAX).saturating_sub(self.room().free).max(0) as u64
    }

    /// Checks that `bytes` more bytes fit within the quota. If they do not, sets the alarm and returns a refusal.
    pub(super) fn reserve_quota(&mut self, bytes: u64) -> Refusable<()> {
        let limit = self.limits.quota;
        // Deletions and reads are allowed even while the alarm is set: deleting is how a full store regains
        // space.
        if bytes == 0 {
            return Ok(());
        }
        self.recover();
        if !self.alarm && self.counted_bytes() + bytes <= limit {
            return Ok(());
        }
        // The alarm stays set until there is room for more than a small write. Otherwise small writes would use up
        // each byte that becomes free, and large ones would never succeed.
        self.alarm = true;
        Err(StoreRefusal::Quota { limit })
    }

    pub(super) fn disarm(&mut self) -> Refusable {
        if self.counted_bytes() >= self.limits.quota {
            return Err(StoreRefusal::Quota { limit: self.limits.quota });
        }
        self.alarm = false;
        Ok(CommandOutcome::Disarmed)
    }

    /// Clears the alarm if the store has room again.
    #[inline]
    pub(super) fn recover(&mut self) {
        self.alarm = self.alarm && !self.recovers_with(self.counted_bytes());
    }

    /// Like [`Store::recover`]. If only the deletions of the latest revision are in the way, discards them first.
    pub(super) fn recover_after_compaction(&mut self) {
        if self.compacted() == self.revision() && self.is_full_of_history() {
            // A compaction keeps the deletions of its own revision for watches, and a full store gets no later one.
            let revision = self.revision() + 1;
            self.history.commit(revision, &mut []);
            self.history.compact(revision, false);
        }
        self.recover();
    }

    /// Whether the store would have enough room to clear the alarm if it held so many bytes.
    fn recovers_with(&self, bytes: u64) -> bool {
        let quota = self.limits.quota;
        let needed = (quota / RECOVERY_PART).min(self.limits.request_bytes_max.saturating_add(LEASE_WEIGHT));
        self.semantics() >= DEADLINES_FROM && bytes + needed <= quota
    }

    /// Whether the store is full, and would recover without its history.
    fn is_full_of_history(&self) -> bool {
        !self.recovers_with(self.counted_bytes()) && self.recovers_with(self.present_bytes())
    }

    /// Returns the size of all past versions and deletions.
    const fn past_bytes(&self) -> u64 {
        self.history.bytes - self.history.live_bytes
    }

    /// Returns which part of the history should be dropped to free space, if any.
    pub(super) fn excess_history(&self) -> Option<HistoryExcess> {
        let excess = self.excess_above(self.limits.history_bytes)?;
        let revision = self.limits.history_kept_from;
        if excess.revision <= revision {
            return Some(excess);
        }
        // Only the quota may discard the revisions that are kept.
        let older = (revision > self.compacted()).then_some(HistoryExcess { revision, ..excess });
        self.excess_above(u64::MAX).or(older)
    }

    /// Returns the part of the history that exceeds `history_bytes` or its share of the quota.
    fn excess_above(&self, history_bytes: u64) -> Option<HistoryExcess> {
        let quota = self.limits.quota;
        let past = self.past_bytes();
        let spare = quota.saturating_sub(self.present_bytes()) / FREE_PART;
        let allowed = history_bytes.min(spare.clamp(quota / HISTORY_PART_MIN, quota / HISTORY_PART));
        let bound = if self.alarm && self.is_full_of_history() { 0 } else { allowed };
        // In semantics version 1, the store compacts itself after a fixed number of revisions.
        if self.semantics() == 1 || past <= bound {
            return None;
        }
        let latest = self.revision();
        let compacted = self.compacted();
        // In semantics versions before `LOGGED_QUOTA_FROM`, stop one revision short of the latest. Otherwise
        // a client's request to compact at the latest revision would be refused as already compacted.
        let last = latest - u64::from(self.semantics() < LOGGED_QUOTA_FROM);
        // While the alarm is set, only jobs can add to the store. Unless they do, the compaction is not urgent.
        let is_growing = self.alarm && self.semantics() >= JOBS_FROM && self.history.ends_with_put_in_queue();
        let room = if self.alarm { quota } else { quota.saturating_sub(self.bytes()) };
        // The size of each revision is unknown, so compact the older half of the revisions. If that frees too
        // little space, the next call compacts half of the rest. But if the history is about to fill the
        // store, compact all of it.
        let half = compacted + (latest - compacted).div_ceil(2);
        let revision = if is_growing || (room < bound && past > quota / 2) { last } else { half.min(last) };
        // The revisions that wait for watches must fit into `history_bytes`, even if each is of the largest size.
        let fitting = history_bytes / self.limits.request_bytes_max.max(1);
        let can_wait =
            !is_growing && latest - revision < fitting.clamp(1, REVISIONS_RECENT) && room >= 2 * bound;
        (revision > compacted).then_some(HistoryExcess { revision, awaited: can_wait.then_some(latest) })
    }
}
