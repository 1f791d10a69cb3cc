//! The supervisor thread detects worker exits, cleans up after those workers and starts replacements. It also
//! shuts down all workers when the pool stops.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use coterie_core::base::time::Instant;

use super::{Pool, PoolFailure, PoolState, WorkerProcess};
use crate::locked;
use crate::system::{self, Process};

/// How often an active arena returns its free memory to the operating system. In between, the arena can reuse
/// freed memory without allocating new pages.
const TICK: Duration = Duration::from_secs(5);

thread_local! {
    /// Whether the current thread is one of a pool's own threads (the supervisor or the dispatcher).
    static IS_POOL_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Decides when to return the arena's free memory to the operating system.
#[derive(Default)]
struct MemoryTrimmer {
    /// The value of `Arena::changes` at the time of the last trim.
    trimmed: u64,
    due: Option<Instant>,
}

impl MemoryTrimmer {
    /// Trims the arena if a trim is due, and returns when to call this again. Returns `Instant::NEVER` if the
    /// arena is unused, because the pool wakes the supervisor at the next use.
    fn trim_if_due(&mut self, pool: &Pool, now: Instant) -> Instant {
        let Some(arena) = pool.arena() else { return Instant::NEVER };
        if self.due.is_some_and(|due| now >= due) {
            self.due = None;
            if arena.changes() != self.trimmed {
                // Read the change count before trimming, so that an extent freed during the trim causes another trim.
                self.trimmed = arena.changes();
                arena.trim();
            }
        }
        if self.due.is_none() && arena.changes() == self.trimmed && arena.used() == 0 {
            pool.uses_arena.store(false, Ordering::SeqCst);
            // Check again. A thread that used the arena just before the flag was cleared did not wake the supervisor.
            if arena.changes() == self.trimmed {
                return Instant::NEVER;
            }
        }
        *self.due.get_or_insert(now + TICK)
    }
}

/// How long a worker may take to exit after SIGTERM, before it is killed. Python's `multiprocessing` has no limit.
const GRACE: Duration = Duration::from_secs(30);

impl Pool {
    /// Starts a worker in each of the first `size` slots that is empty.
    pub fn populate(&self, size: usize) -> Result<(), String> {
        while let Some(worker) = self.claim_absent(size) {
            self.register_started(worker, self.start(worker)?);
        }
        Ok(())
    }

    /// Starts the supervisor and the dispatcher.
    pub fn watch(self: &Arc<Self>) -> io::Result<()> {
        let mut threads = locked(&self.threads);
        threads.push(self.spawn(Self::supervise, Self::give_up)?);
        let dispatch = |pool: &Self| pool.host.run_dispatcher(&|| pool.dispatch());
        threads.push(self.spawn(dispatch, |_| ())?);
        Ok(())
    }

    /// Waits until the pool's two threads have ended. Call this after the pool has stopped. Does nothing in one of
    /// these threads, so that a user's thread can still wait for a callback that has terminated the pool.
    pub fn join_threads(&self) {
        if IS_POOL_THREAD.get() {
            return;
        }
        // The first caller takes the join handles. A second caller must also wait for the threads to end.
        let _turn = locked(&self.joining);
        let threads = std::mem::take(&mut *locked(&self.threads));
        for thread in threads {
            // If the thread has panicked, it has already marked the pool as failed.
            let _ = thread.join();
        }
    }

    /// Starts one of the pool's threads. If `body` panics, the pool fails, and the thread calls `after_panic`.
    fn spawn(self: &Arc<Self>, body: fn(&Self), after_panic: fn(&Self)) -> io::Result<JoinHandle<()>> {
        let pool = Arc::clone(self);
        thread::Builder::new().name("coterie-pool".into()).spawn(move || {
            IS_POOL_THREAD.set(true);
            system::block_signals();
            if catch_unwind(AssertUnwindSafe(|| body(&pool))).is_err() {
                pool.fail(PoolFailure::CannotStart("one of its threads panicked; please report it".into()));
                after_panic(&pool);
            }
        })
    }

    /// Stops the pool after the supervisor has panicked. Without the supervisor, no thread would detect
    /// worker exits, so this kills all workers and wakes all waiting threads.
    fn give_up(&self) {
        let mut core = self.lock();
        core.rings.quit();
        (0..core.processes.len()).for_each(|worker| core.kill(worker));
        core.state = PoolState::Stopped;
        drop(core);
        self.wake_all_waiters();
    }

    fn supervise(&self) {
        // Get the workers' process ids on this thread, so that the thread that creates the pool does not have
        // to wait for the workers to be forked.
        for worker in self.workers_where(|process| process.is_unidentified) {
            if let Ok(id) = self.start(worker) {
                self.register_pid(worker, id);
            }
        }
        let mut trimmer = MemoryTrimmer::default();
        let mut is_dismissed = false;
        loop {
            let (workers, watched, deadline) = self.watched_workers();
            let deadline = deadline.min(trimmer.trim_if_due(self, system::now()));
            let ended = system::ended(Some(self.bell.descriptor()), &watched, deadline);
            // Reset the bell before reading the state: if it rings after this point, the next sleep ends at
            // once.
            self.bell.reset();
            let ended = workers.into_iter().zip(ended).filter_map(|(worker, ended)| ended.then_some(worker));
            let mut gone: BTreeSet<usize> = ended.collect();
            // Add ended workers that have no process handle: threads, and processes that exited before one was opened.
            gone.extend(self.workers_where(|process| process.ended && !process.is_claimed));
            for worker in gone {
                self.report_exit(worker);
            }
            let size = self.lock().size;
            // The error can be ignored, because `populate` has recorded it as the pool's failure.
            let _ = self.populate(size);
            // Check `is_ending` in every iteration, because the last worker may have exited before this
            // thread learnt that the pool is ending.
            if !is_dismissed && self.lock().is_ending() {
                is_dismissed = true;
                self.host.dismiss();
            }
            if self.finish() {
                return;
            }
        }
    }

    /// Returns the live workers, their handles for [`system::ended`], and the deadline to pass to it.
    fn watched_workers(&self) -> (Vec<usize>, Vec<i32>, Instant) {
        let core = self.lock();
        let watch = |worker| Some((worker, core.handle(worker)?.watched()));
        let (workers, watched) = (0..core.processes.len()).filter_map(watch).unzip();
        (workers, watched, core.terminated_at.map_or(Instant::NEVER, |at| at + GRACE))
    }

    fn workers_where(&self, is_wanted: fn(&WorkerProcess) -> bool) -> Vec<usize> {
        let processes = &self.lock().processes;
        (0..processes.len()).filter(|&worker| processes[worker].as_ref().is_some_and(is_wanted)).collect()
    }

    fn report_exit(&self, worker: usize) {
        let mut core = self.lock();
        if let Some(handle) = core.processes[worker].as_mut().and_then(|process| process.handle.as_mut()) {
            // Send the process no more signals: once it is reaped, its id may be given to another process.
            handle.mark_ended();
        }
        // If the pool is shutting down, do not reap the worker here. The host reaps all workers when it stops.
        let is_ending = core.is_ending();
        drop(core);
        // Reap without the lock, because the host calls Python.
        let status = if is_ending { None } else { self.host.reap(worker) };
        let mut core = self.lock();
        // Read the dead worker's last results before resetting its channel. `pump` then gives its remaining
        // items to other workers.
        core.handle_exit(worker, status, system::now());
        self.clear(&mut core, worker);
        self.pump(&mut core);
        drop(core);
        self.wake_all_waiters();
    }

    /// Advances the shutdown, if the pool is ending. Returns whether the pool has stopped.
    fn finish(&self) -> bool {
        let mut core = self.lock();
        if !core.is_ending() {
            return false;
        }
        let now = system::now();
        let is_terminating = core.state == PoolState::Terminating;
        // Send SIGTERM first, and SIGKILL to workers that are still alive after `GRACE`.
        if is_terminating && core.terminated_at.is_none_or(|at| now >= at + GRACE) {
            let end = if core.terminated_at.is_none() { Process::terminate } else { Process::kill };
            core.terminated_at = Some(now);
            (0..core.processes.len()).filter_map(|worker| core.handle(worker)).for_each(end);
        }
        // Worker threads cannot be killed. A thread that is still running an item exits after finishing it.
        let is_thread = |process: &WorkerProcess| process.handle.is_none() && process.id == 0;
        let is_over = core.processes.iter().flatten().all(|process| is_terminating && is_thread(process));
        if is_over {
            core.state = PoolState::Stopped;
            drop(core);
            // Give free pages back to the OS now, because the pool object and shared objects keep the mapping alive.
            self.memory.release_rings();
            if let Some(arena) = self.arena() {
                arena.retire();
            }
            self.wake_all_waiters();
        }
        is_over
    }
}
