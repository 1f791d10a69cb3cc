//! The scheduler's state for one worker.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use coterie_core::base::time::Instant;

use super::{CLAIM_TIMEOUT_MIN, JobId};

/// Consecutive items of a job that were handed to a worker together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandedItems {
    /// The job to which the items belong.
    pub job: JobId,
    /// The index of the first item.
    pub first: u64,
    /// The number of items.
    pub count: u64,
    /// The size of the chunks that stay together; 1 if any worker may run any item.
    pub together: u64,
}

impl HandedItems {
    pub(super) fn items(&self) -> Range<u64> {
        self.first..self.first + self.count
    }
}

/// The stages of a worker's life cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WorkerStage {
    /// There is no worker, and one should be started.
    #[default]
    Absent,
    /// The worker runs items, or will as soon as it has started.
    Working,
    /// The worker was told to exit.
    Retiring,
    /// The worker is being killed, because its item ran too long, or because it claims no items.
    Overdue,
}

#[derive(Debug, Default)]
pub(super) struct PoolWorker {
    pub(super) stage: WorkerStage,
    /// Whether the worker has finished its initializer.
    pub(super) is_ready: bool,
    /// Items that the worker was handed and has not finished, in order.
    pub(super) pieces: VecDeque<HandedItems>,
    /// This field and the next two count the items handed over, claimed and finished since the worker started.
    handed: u64,
    claims: u64,
    pub(super) finished: u64,
    /// When the worker began its current item, or when it was last given an item while idle.
    pub(super) since: Instant,
    /// When the worker was last seen reading a large argument or writing a large result.
    pub(super) transferred: Instant,
    /// The job of the last finished item.
    pub(super) last_job: Option<JobId>,
    /// How many more tasks the worker may begin before it reaches `tasks_max`. `None` if there is no limit.
    pub(super) budget: Option<u64>,
    /// The chunk that the worker began last.
    chunk: Option<(JobId, u64)>,
    /// Items that did not fit into the ring, but must run on this worker because it has the start of their chunk.
    pub(super) rest: Option<HandedItems>,
}

impl PoolWorker {
    pub(super) fn started(budget: Option<u64>, now: Instant) -> Self {
        Self { stage: WorkerStage::Working, budget, since: now, ..Self::default() }
    }

    /// Returns how many items the worker was handed and has not finished.
    pub(super) fn open(&self) -> u64 {
        self.handed - self.finished
    }

    /// Returns whether the worker has begun an item, or is ready and has none to begin.
    pub(super) fn has_started(&self) -> bool {
        self.claims > 0 || self.is_ready && self.handed == 0
    }

    pub(super) fn is_running(&self) -> bool {
        self.claims > self.finished
    }

    /// Returns when the running item exceeds `limit`. A transfer does not count, because it waits for the pool.
    pub(super) fn due(&self, limit: Duration) -> Instant {
        self.since.max(self.transferred) + limit
    }

    /// Returns whether a worker that has items has run one for longer than `limit`, or has claimed none for as long.
    pub(super) fn is_overdue(&self, limit: Duration, now: Instant) -> bool {
        if self.is_running() {
            now >= self.due(limit)
        } else {
            // The pool keeps transferring a large argument that a frozen worker never reads.
            self.is_ready && now >= self.since + limit.max(CLAIM_TIMEOUT_MIN)
        }
    }

    /// Returns how many of the `unclaimed` items another worker may run. If the worker has started a chunk
    /// that must run on one worker, the rest of that chunk is excluded.
    pub(super) fn spare(&self, unclaimed: u64) -> u64 {
        let mut spare = unclaimed.min(self.open());
        if spare == self.handed {
            return spare;
        }
        let mut claimed = self.open() - spare;
        for piece in &self.pieces {
            let next = piece.first + claimed.min(piece.count);
            let end = piece.first + piece.count;
            let boundary = next.next_multiple_of(piece.together);
            claimed -= next - piece.first;
            spare -= boundary.min(end) - next;
            if boundary < end {
                break;
            }
        }
        spare
    }

    /// Returns whether the worker has waiting items that another worker could run. With `tasks_max`, a
    /// started chunk counts as one task and stays with its worker.
    pub(super) fn has_stealable_items(&self) -> bool {
        self.open() > 1 && self.budget.is_none() && self.spare(self.open() - 1) > 0
    }

    pub(super) fn may_take(&self, now: Instant, slice: Duration) -> bool {
        // A worker that is stuck on one item gets no more, because they would only wait and then be taken back.
        let is_slow = self.open() > 0 && now - self.since >= slice;
        self.stage == WorkerStage::Working && !is_slow && self.rest.is_none()
    }

    pub(super) fn is_spent(&self) -> bool {
        self.stage == WorkerStage::Working && self.budget == Some(0) && self.open() == 0
    }

    pub(super) fn claim(&mut self, claims: u64, now: Instant) {
        if claims > self.claims && !self.is_running() {
            self.since = now; // time before the claim does not count towards the item
        }
        // The count comes from memory that the worker can overwrite, so it is clamped to the possible range.
        self.claims = self.claims.max(claims.min(self.handed));
    }

    /// Registers that `items` are assigned to the worker, and that the first `count` of them fit into its ring.
    pub(super) fn hand(&mut self, items: HandedItems, count: u64, chunk: u64, now: Instant) {
        if count == 0 {
            return;
        }
        let rest = HandedItems { first: items.first + count, count: items.count - count, ..items };
        self.rest = Some(rest).filter(|rest| rest.count > 0);
        if self.open() == 0 {
            self.since = now;
        }
        self.handed += count;
        if let Some(budget) = &mut self.budget {
            let begun = (items.job, items.first / chunk);
            // A chunk may be handed over in several pieces, but counts as one task.
            if self.chunk != Some(begun) {
                *budget -= 1;
                self.chunk = Some(begun);
            }
        }
        self.pieces.push_back(HandedItems { count, ..items });
    }

    /// Returns the part of `run` that `budget` allows the worker to take. If `budget` is set, the returned
    /// range never crosses a chunk boundary.
    pub(super) fn within_budget(&self, job: JobId, run: Range<u64>, chunk: u64) -> Option<Range<u64>> {
        let Some(budget) = self.budget else { return Some(run) };
        let number = run.start / chunk;
        let is_allowed = budget > 0 || self.chunk == Some((job, number));
        is_allowed.then(|| run.start..run.end.min((number + 1) * chunk))
    }

    /// Records that the first `count` items of the oldest entry in `pieces` are finished. Returns their job.
    pub(super) fn finish(&mut self, count: u64, now: Instant) -> Option<JobId> {
        let job = self.take_front(count)?.job;
        self.finished += count;
        // Count finished items as claimed. The driver reports results before claims, so `claims` may lag behind.
        self.claims = self.claims.max(self.finished);
        self.since = now;
        self.last_job = Some(job);
        Some(job)
    }

    /// Removes the last `count` items, which were taken back, and returns them in reverse order.
    pub(super) fn take_back(&mut self, mut count: u64) -> Vec<HandedItems> {
        self.handed -= count;
        let mut taken = Vec::new();
        while let Some(last) = self.pieces.back_mut().filter(|_| count > 0) {
            let part = last.count.min(count);
            last.count -= part;
            count -= part;
            taken.push(HandedItems { first: last.first + last.count, count: part, ..*last });
            if last.count == 0 {
                self.pieces.pop_back();
            }
        }
        if let Some(budget) = self.budget.as_mut().filter(|_| self.handed == 0 && !taken.is_empty()) {
            *budget += 1; // refund the task, because the worker has not begun any item
            self.chunk = None;
        }
        taken
    }

    /// Removes and returns the first `count` items of the oldest entry in `pieces`.
    pub(super) fn take_front(&mut self, count: u64) -> Option<HandedItems> {
        let piece = self.pieces.front_mut()?;
        let taken = HandedItems { count, ..*piece };
        piece.first += count;
        piece.count -= count;
        if piece.count == 0 {
            self.pieces.pop_front();
        }
        Some(taken)
    }
}
