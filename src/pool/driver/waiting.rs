//! Sleep and wake-up logic for the pool's own threads and for user threads.
//!
//! A worker notifies the pool by ringing the bell (incrementing a shared counter). If `awake` is nonzero, the
//! worker wakes no thread, because an awake thread checks the bell again before sleeping. Otherwise it wakes
//! the *helper*, the one user thread that sleeps on the bell. If no helper is asleep, it wakes the dispatcher.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::base::time::Instant;

use super::{LockedPool, Pool, PoolJobState, PoolState, WaitEnd};
use crate::channel::Spinner;
use crate::scheduler::JobId;
use crate::system::{self, Sleeper, WaitResult};

/// How often a waiting thread checks for signals, in case one arrived without waking it.
pub const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Pool {
    /// Waits until the result of `call` is ready to fetch. If `call` is `None`, waits until any result is
    /// ready or all offered items have finished.
    pub fn wait_results<E>(
        &self,
        job: JobId,
        call: Option<u64>,
        deadline: Instant,
        check: fn() -> Result<(), E>,
    ) -> Result<WaitEnd, E> {
        let has_arrived = |core: &LockedPool| {
            let Some(state) = core.jobs.get(&job) else { return true };
            // If no items are in flight, no result can arrive. Either the caller must offer more items, or
            // the job is done.
            state.results.has(call) || call.is_none() && core.scheduler.unfinished(job) == 0
        };
        self.wait(|core| core.outcome(has_arrived(core)), deadline, check)
    }

    /// Returns how often the bell has rung, modulo 2^32.
    pub fn bell_count(&self) -> u32 {
        self.memory.pool().bell.load(Ordering::SeqCst)
    }

    /// Like [`Pool::wait_results`] for any result, but lets the results accumulate until the bell's count
    /// differs from `bell`. A worker rings when it needs more items or more room. If the caller `has_items` to
    /// offer, the wait also ends when the offered ones have finished.
    pub fn wait_batch<E>(
        &self,
        job: JobId,
        bell: u32,
        has_items: bool,
        deadline: Instant,
        check: fn() -> Result<(), E>,
    ) -> Result<WaitEnd, E> {
        let has_batch = |core: &LockedPool| {
            let is_due = |state: &PoolJobState| state.results.has(None) && self.bell_count() != bell;
            let is_drained = has_items && core.scheduler.unfinished(job) == 0;
            is_drained || core.is_over(job) || core.jobs.get(&job).is_some_and(is_due)
        };
        self.wait(|core| core.outcome(has_batch(core)), deadline, check)
    }

    /// Waits until no worker is left.
    pub fn wait_stopped<E>(&self, deadline: Instant, check: fn() -> Result<(), E>) -> Result<WaitEnd, E> {
        self.wait(|core| (core.state == PoolState::Stopped).then_some(WaitEnd::Over), deadline, check)
    }

    /// Runs the dispatcher thread until the pool has stopped.
    pub(super) fn dispatch(&self) {
        loop {
            // Read `bell` before reading the results, as in `wait`. A result that arrives later changes
            // `bell`, which ends the sleep below.
            let bell = self.bell_count();
            let mut core = self.pumped();
            let notices = std::mem::take(&mut core.notices);
            // Deliver the last notices before exiting. They report the failure to any futures and callbacks
            // that are still pending.
            if notices.is_empty() && core.state == PoolState::Stopped {
                return;
            }
            // A helper (a user thread in `wait`) handles `core.deadline`, and wakes this thread when its own wait ends.
            let until = if self.has_helper.load(Ordering::SeqCst) { Instant::NEVER } else { core.deadline };
            self.dispatcher_until.store(until.as_nanos(), Ordering::SeqCst);
            // Release the lock, because the host runs Python code, which may call the pool.
            drop(core);
            if notices.is_empty() {
                self.memory.sleep(Sleeper::Dispatcher, bell, until);
            } else {
                self.host.notify(notices);
            }
        }
    }

    /// Waits until `outcome` returns `Some`, calling `pump` in the meantime. Calls `check` after each signal,
    /// and also twenty times a second.
    pub(super) fn wait<E>(
        &self,
        outcome: impl Fn(&LockedPool) -> Option<WaitEnd>,
        deadline: Instant,
        check: fn() -> Result<(), E>,
    ) -> Result<WaitEnd, E> {
        let mut is_helper = false;
        let mut checked = system::now();
        let (end, core, bell) = loop {
            // Try to become the helper in each round, because the previous helper may have left meanwhile.
            if !is_helper && !self.has_helper.swap(true, Ordering::SeqCst) {
                is_helper = true;
                self.memory.pool().awake.fetch_add(1, Ordering::SeqCst);
            }
            // Read `bell` before reading the results. A result that arrives later changes `bell`, so the
            // sleep below ends at once.
            let bell = self.bell_count();
            let mut core = self.pumped();
            if let Some(end) = outcome(&core) {
                break (Ok(end), core, bell);
            }
            let now = system::now();
            if now >= deadline {
                break (Ok(WaitEnd::TimedOut), core, bell);
            }
            let until = deadline.min(checked + SIGNAL_CHECK_INTERVAL);
            let waited = if is_helper {
                // The helper must wake up for the scheduler's deadline, because the dispatcher does not.
                let until = until.min(core.deadline);
                drop(core);
                self.listen(bell, until)
            } else {
                // Another thread is the helper; it notifies `changed` when results arrive.
                core.waiting += 1;
                let (mut core, _) =
                    self.changed.wait_timeout(core, until - now).unwrap_or_else(PoisonError::into_inner);
                core.waiting -= 1;
                WaitResult::Woken
            };
            // Call `check` without the lock: it runs Python's signal handlers, which may call the pool.
            if waited == WaitResult::Interrupted || system::now() - checked >= SIGNAL_CHECK_INTERVAL {
                checked = system::now();
                if let Err(error) = check() {
                    break (Err(error), self.lock(), bell);
                }
            }
        };
        if is_helper {
            self.stop_helping(&core, bell);
        }
        end
    }

    /// Gives up the helper's role, and wakes the dispatcher if a notification or a deadline would otherwise be
    /// missed. `bell` is the value that the bell had before the helper's last pump.
    fn stop_helping(&self, core: &LockedPool, bell: u32) {
        let words = self.memory.pool();
        words.awake.fetch_sub(1, Ordering::SeqCst);
        self.has_helper.store(false, Ordering::SeqCst);
        // Check `bell` only after decrementing `awake`. From that point on, a worker that rings the bell
        // wakes the dispatcher itself.
        let until = self.dispatcher_until.load(Ordering::SeqCst);
        if words.bell.load(Ordering::SeqCst) != bell || core.deadline.as_nanos() < until {
            self.poke_dispatcher();
        }
        if core.waiting > 0 {
            self.changed.notify_all(); // another waiting thread may become the helper
        }
    }

    /// Spins briefly, then sleeps on the bell as the helper.
    fn listen(&self, bell: u32, until: Instant) -> WaitResult {
        static SPINNER: Spinner = Spinner::new();
        let words = self.memory.pool();
        // Spin first, because a short task can finish in less time than it takes to wake a thread. A relaxed
        // load is enough, because the caller reads the bell again before it reads the rings.
        if SPINNER.spin(|| words.bell.load(Ordering::Relaxed) != bell) {
            return WaitResult::Woken;
        }
        // If a worker rang the bell while `awake` included this thread, it did not wake any thread. But the
        // value of the bell has changed, so the sleep below returns at once.
        words.awake.fetch_sub(1, Ordering::SeqCst);
        let waited = self.memory.sleep(Sleeper::Helper, bell, until);
        words.awake.fetch_add(1, Ordering::SeqCst);
        waited
    }

    /// Wakes the waiting threads. Also wakes the dispatcher if it has notices to deliver.
    pub(super) fn wake_waiters(&self, core: &LockedPool) {
        // Skip the notification when no thread waits, because it costs a system call.
        if core.waiting > 0 {
            self.changed.notify_all();
        }
        if !core.notices.is_empty() {
            self.poke_dispatcher();
        }
    }

    /// Wakes the dispatcher if it would sleep past `core.deadline`. Does nothing if there is a helper thread,
    /// or if the caller is about to wait (`waits`), because that thread will wake up at the deadline instead.
    pub(super) fn wake_dispatcher_if_due(&self, core: &LockedPool, waits: bool) {
        let until = self.dispatcher_until.load(Ordering::SeqCst);
        if !waits && core.deadline.as_nanos() < until && !self.has_helper.load(Ordering::SeqCst) {
            self.poke_dispatcher();
        }
    }

    pub(super) fn poke_dispatcher(&self) {
        // Change the bell first, so that a dispatcher that is about to sleep on the old value stays awake.
        self.memory.pool().bell.fetch_add(1, Ordering::SeqCst);
        self.memory.wake(Sleeper::Dispatcher);
    }

    /// Wakes all threads that wait, so that they check the pool's state again.
    pub(super) fn wake_all_waiters(&self) {
        self.changed.notify_all();
        self.memory.pool().bell.fetch_add(1, Ordering::SeqCst);
        self.memory.wake(Sleeper::Helper);
        self.memory.wake(Sleeper::Dispatcher);
    }
}

impl LockedPool {
    /// Returns the outcome of a wait for a result, or `None` if the wait must continue.
    pub(super) fn outcome(&self, has_arrived: bool) -> Option<WaitEnd> {
        if has_arrived {
            // `has_arrived` is also true if `terminate` has dropped the job. If the job finished before
            // `terminate` was called, it keeps its results.
            return Some(WaitEnd::Over);
        }
        if let Some(failure) = &self.failure {
            // If the pool is terminating, report the failure only after the workers have ended.
            return (self.state != PoolState::Terminating).then(|| WaitEnd::Failed(failure.clone()));
        }
        (self.state == PoolState::Stopped).then_some(WaitEnd::Stopped)
    }
}
