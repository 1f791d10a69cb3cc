//! How much of the store each kind of write may use.
//!
//! ```text
//!   0                                      the reserve                              quota
//!   ├──────────────────────────────────┼────────────────┬───────────────────┼──────────┤
//!    new jobs, tracebacks, records       results,         what accepted jobs   locks
//!                                        reasons          need
//! ```
//!
//! Graphs could fill the reserve with the first children or results of each, and then wait for each other. So only one
//! graph may use its second half, and the jobs that would add results to the others do not start. Deeper jobs may use
//! more than their parents.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Enqueue, NewJob, Parent, QueueMachine};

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
    /// For the results of jobs that may start now. Those that run may use a little more, so few have run in vain.
    Start,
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
        self.has_room_with(0, purpose, bytes)
    }

    /// Returns whether it may, once it has discarded its history.
    pub(super) fn will_have_room_for(&self, purpose: WritePurpose, bytes: u64) -> bool {
        self.has_room_with(self.batch.bounds.coming_room, purpose, bytes)
    }

    fn has_room_with(&self, more: u64, purpose: WritePurpose, bytes: u64) -> bool {
        if self.batch.bounds.refuses_puts {
            return false;
        }
        let Some(room) = self.batch.room().filter(|_| !queue_mutant!(self, NoRoomForLocks)) else {
            return true;
        };
        let last = room.quota / LAST_PART;
        let usable = self.reserve(room).saturating_sub(last);
        let untouched = match purpose {
            WritePurpose::Optional => usable,
            WritePurpose::Start | WritePurpose::Child { depth: 0, is_senior: false } => usable - usable / 4,
            WritePurpose::Result => usable / 2,
            WritePurpose::Child { depth, is_senior } => {
                usable.unbounded_shr(depth.saturating_mul(3).saturating_add(1 + 2 * u32::from(is_senior)))
            }
            WritePurpose::Needed => 0,
        };
        let available =
            u64::try_from(room.free.saturating_add_unsigned(more)).unwrap_or(0).saturating_sub(last);
        // If other data has filled the store, a short queue may go on while it takes less than is left.
        let (jobs, job_bytes) = self.batch.index.size();
        let queue_bytes = job_bytes + jobs * 2 * self.batch.weight(0) + bytes;
        bytes.saturating_add(untouched) <= available
            || queue_bytes.max(bytes.saturating_mul(jobs + 1)) <= available
    }

    /// Returns whether the store may grow by so many bytes for the result of a job that others need.
    pub(super) fn has_room_for_result(&self, job: &[u8], bytes: u64) -> bool {
        let may_go_first = || self.first_graph().is_empty() || self.first_graph().contains(job);
        self.has_room_for(WritePurpose::Result, bytes)
            || (self.has_room_for(WritePurpose::Needed, bytes) && may_go_first())
    }

    /// Returns whether the store may grow by so many bytes for a new job.
    pub(super) fn has_room_for_job(&self, enqueue: &Enqueue, job: &NewJob, bytes: u64) -> bool {
        let Some(Parent { depth, id, .. }) = &enqueue.parent else {
            // A periodic task has only one job at a time, and may be the one that cleans up.
            let purpose = if enqueue.is_periodic { WritePurpose::Needed } else { WritePurpose::Optional };
            return self.has_room_for(purpose, bytes);
        };
        let has_room = |is_senior| self.has_room_for(WritePurpose::Child { depth: *depth, is_senior }, bytes);
        // The results that a join will free may have taken all other room.
        let has_last_room = || !job.needs.is_empty() && self.has_room_for(WritePurpose::Needed, bytes);
        has_room(false) || ((has_room(true) || has_last_room()) && self.is_senior(id.as_bytes()))
    }

    fn is_senior(&self, parent: &[u8]) -> bool {
        let graph = self.first_graph();
        if graph.is_empty() { self.batch.index.is_first_parent(parent) } else { graph.contains(parent) }
    }

    /// Returns whether only the first graph may start jobs whose results others need.
    pub(super) fn lets_one_graph_go(&self) -> bool {
        self.batch.room().is_some()
            && !self.has_room_for(WritePurpose::Start, 0)
            && !self.first_graph().is_empty()
    }

    /// Returns the jobs of the graph that may use the whole reserve. The search is long, so a command reuses it.
    pub(super) fn first_graph(&self) -> &BTreeSet<Arc<[u8]>> {
        self.first_graph.get_or_init(|| {
            // With the default quota, the largest child is smaller.
            let bytes = self.batch.room().map_or(0, |room| self.reserve(room) / 64);
            self.batch.index.first_graph(
                self.will_have_room_for(WritePurpose::Child { depth: 0, is_senior: true }, bytes),
            )
        })
    }

    /// Returns whether jobs have begun to use the reserve, so that those should start first whose ends free it.
    pub(super) fn is_short_of_room(&self) -> bool {
        self.batch.room().is_some_and(|room| room.free < self.reserve(room) as i64)
    }

    /// Returns whether no command can reach the reserve.
    pub(super) fn has_ample_room(&self) -> bool {
        let needed = |room| self.reserve(room).max(room.quota / LAST_PART) + 2 * self.batch.bounds.bytes_max;
        self.batch.room().is_none_or(|room| u64::try_from(room.free).is_ok_and(|free| free >= needed(room)))
    }

    fn reserve(&self, room: Room) -> u64 {
        (u128::from(room.quota) * u128::from(self.retention.reserve.min(1_000_000)) / 1_000_000) as u64
    }
}
