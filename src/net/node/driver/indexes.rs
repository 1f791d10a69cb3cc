//! Lets the store work on the indexes of its queues between requests, so that no request waits for that.

use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_core::store::Timestamp;

use super::Driver;

/// How often delayed jobs are looked at.
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Indexes {
    /// When delayed jobs are looked at next, if there are any queues.
    pub(super) check_at: Option<Instant>,
}

impl Driver {
    /// Call this after the answers of a round have been sent.
    pub(super) fn tend_indexes(&mut self) {
        if self.work.background.has_store() {
            return;
        }
        let now = self.work.now;
        let is_due = self.work.indexes.check_at.is_some_and(|at| at <= now);
        // Stay a little behind, or a worker whose clock is slow would move the jobs back.
        let wall_time = self.replica().wall_time(now).filter(|_| is_due);
        let time = wall_time.map(|time| Timestamp(time.saturating_sub(INTERVAL).as_micros() as u64));
        let (has_queues, is_behind) = self.with_machine(|machine| {
            let store = machine.state_mut();
            store.index_new_jobs();
            (store.has_queues(), time.is_some_and(|time| store.index_due_jobs(time)))
        });
        let planned = self.work.indexes.check_at.filter(|_| !is_due);
        self.work.indexes.check_at =
            has_queues.then(|| planned.unwrap_or(if is_behind { now } else { now + INTERVAL }));
    }
}
