//! How much of the store each kind of write may use.
//!
//! ```text
//!   0                                      the reserve                              quota
//!   ├──────────────────────────────────┼────────────────┬───────────────────┼──────────┤
//!    new jobs, tracebacks, records       results,         what accepted jobs   locks
//!                                        reasons          need
//! ```
//!
//! Parents could fill the reserve with children that are parents themselves, or with the first children of each, and
//! then wait for each other. So deeper jobs may use more of it, and so may one parent that has already begun.

use super::QueueMachine;

/// Jobs leave one part in so many of the quota to locks.
const LAST_PART: u64 = 64;

/// The space in a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// The most bytes that it may hold.
    pub quota: u64,
    /// The bytes that are left. Ends of tries are never refused, so there may be less than none.
    pub free: i64,
}

/// Why some bytes are to be written.
#[derive(Clone, Copy, Debug)]
pub(super) enum WritePurpose {
    /// For a new job from outside, or for something that a job can do without.
    Optional,
    /// To tell how a job has ended.
    Result,
    /// For a child of a job with so many ancestors. `is_senior` says that this job may go on before all others.
    Child { depth: u32, is_senior: bool },
    /// For something without which an accepted job cannot end rightly.
    Needed,
}

impl QueueMachine<'_> {
    /// Returns whether the store has room for a key of this many bytes.
    pub(super) fn has_room(&self, purpose: WritePurpose, path_and_value: usize) -> bool {
        self.has_room_for(purpose, self.batch.weight(path_and_value))
    }

    /// Returns whether the store may grow by this many bytes.
    pub(super) fn has_room_for(&self, purpose: WritePurpose, bytes: u64) -> bool {
        if self.batch.bounds.refuses_puts {
            return false;
        }
        let Some(room) = self.batch.room().filter(|_| !queue_mutant!(self, NoRoomForLocks)) else {
            return true;
        };
        let last = room.quota / LAST_PART;
        let halvings = match purpose {
            WritePurpose::Optional => 0,
            WritePurpose::Result => 1,
            WritePurpose::Child { depth, is_senior } => {
                depth.saturating_mul(3).saturating_add(1 + 2 * u32::from(is_senior))
            }
            WritePurpose::Needed => u64::BITS,
        };
        let untouched = self.reserve(room).saturating_sub(last).unbounded_shr(halvings);
        let available = u64::try_from(room.free).unwrap_or(0).saturating_sub(last);
        // If other data has filled the store, a short queue may go on while it takes less than is left.
        let (jobs, job_bytes) = self.batch.index.size();
        let queue_bytes = job_bytes + jobs * 2 * self.batch.weight(0) + bytes;
        bytes.saturating_add(untouched) <= available
            || queue_bytes.max(bytes.saturating_mul(jobs + 1)) <= available
    }

    /// Returns whether jobs have begun to use the reserve, so that those should start first whose ends free it.
    pub(super) fn is_short_of_room(&self) -> bool {
        self.batch.room().is_some_and(|room| room.free < self.reserve(room) as i64)
    }

    fn reserve(&self, room: Room) -> u64 {
        (u128::from(room.quota) * u128::from(self.retention.reserve.min(1_000_000)) / 1_000_000) as u64
    }
}
