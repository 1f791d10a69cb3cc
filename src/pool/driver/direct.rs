//! Delivers a call's result directly to a thread that waits for it. Normally the dispatcher would report the
//! result to the host (the Python side). This shortcut saves two wake-ups: the dispatcher's and the waiting thread's.
//!
//! The result stays in its job's store until the thread has accepted a copy. So if the thread is interrupted,
//! the host still gets the result in the usual way.

use coterie_core::base::time::Instant;

use super::{LockedPool, Pool, PoolState};
use crate::message::{BodyKind, split};
use crate::scheduler::JobId;
use crate::store::ResultRun;

/// Represents a thread that is waiting for a job's only unfinished call. When this value is dropped, the host
/// is notified of the result, unless [`DirectWait::remove`] has removed the result.
pub struct DirectWait<'a> {
    pool: &'a Pool,
    job: JobId,
    call: u64,
}

impl Pool {
    /// Begins to wait for a call. Returns `None` if no worker has the call, if the job has other unfinished
    /// calls, or if another thread is already waiting directly.
    pub fn wait_directly(&self, job: JobId, call: u64) -> Option<DirectWait<'_>> {
        let mut core = self.lock();
        let is_last = core.scheduler.unfinished(job) == 1 && core.is_next(job, call);
        let may_wait = is_last && core.state == PoolState::Running;
        let state = core.jobs.get_mut(&job).filter(|state| may_wait && state.awaited.is_none())?;
        state.awaited = Some(call);
        Some(DirectWait { pool: self, job, call })
    }
}

impl DirectWait<'_> {
    /// Returns a copy of the call's result, if it arrives by `deadline` and is a plain value (see
    /// `is_plain`). Calls `check` after a signal interrupts the wait.
    pub fn result<E>(&self, deadline: Instant, check: fn() -> Result<(), E>) -> Result<Option<ResultRun>, E> {
        self.pool.wait(|core| core.outcome(!core.is_next(self.job, self.call)), deadline, check)?;
        let core = self.pool.lock();
        let run = core.jobs.get(&self.job).and_then(|state| state.results.only(self.call));
        let copy = |run: &ResultRun| ResultRun {
            bytes: run.bytes.clone(),
            extents: [].into(),
            constants: run.constants.clone(),
            ..*run
        };
        Ok(run.filter(|run| is_plain(run)).map(copy))
    }

    /// Removes the result. Returns false if the host has already fetched it, or will fetch it as part of a batch.
    pub fn remove(self) -> bool {
        let mut core = self.pool.lock();
        let state = core.jobs.get_mut(&self.job).filter(|state| state.results.only(self.call).is_some());
        state.map(|state| state.results.fetch(None)).is_some()
    }
}

impl Drop for DirectWait<'_> {
    fn drop(&mut self) {
        let core = &mut *self.pool.lock();
        core.end_direct_wait(self.job);
        self.pool.wake_waiters(core);
    }
}

impl LockedPool {
    /// Returns whether `call` is at the front of some worker's queue.
    fn is_next(&self, job: JobId, call: u64) -> bool {
        let mut fronts = (0..self.processes.len()).filter_map(|worker| self.scheduler.front(worker));
        fronts.any(|piece| piece.job == job && piece.first == call)
    }

    /// Ends a direct wait. If the result is still in the store, notifies the host of it.
    pub(super) fn end_direct_wait(&mut self, job: JobId) {
        if let Some(state) = self.jobs.get_mut(&job)
            && state.awaited.take().is_some()
            && state.results.has(None)
        {
            state.notify(job, &mut self.notices);
        }
    }
}

/// Returns whether `run` is a single result that owns no resources and can be decoded without running user code.
/// Decoding such a result twice is harmless.
pub(super) fn is_plain(run: &ResultRun) -> bool {
    use BodyKind::{Bytes, Float, Int, Nested, None, Str};
    let is_by_value = |kind| matches!(kind, None | Int | Float | Str | Bytes | Nested);
    run.count == 1 && split(&run.bytes).is_some_and(|(header, ..)| is_by_value(header.kind))
}
