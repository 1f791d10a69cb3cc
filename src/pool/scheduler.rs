//! Decides which worker runs which items, and when. The scheduler is a state machine with no side effects.
//! The caller passes in the current time.
//!
//! Items are assigned to workers in the order in which they were offered, whatever their job, as in multiprocessing.
//!
//! A job's items are handed to a worker in groups called *runs*, because one wake-up costs more than a
//! hundred messages. Workers measure their items, and a run takes about one *slice*: 2 ms, or more in a large pool or
//! for long chunks. The last runs of a job are shorter, so that all workers finish together. If an item runs for longer
//! than a slice, the items queued behind it are taken back and given to another worker. If a job keeps its chunks
//! together, each chunk is handed over and taken back only as a whole.
//!
//! A measurement by the pool, instead of the workers, would include the wait for a CPU and the loading of classes.
//!
//! The driver reports claims, results and worker deaths to the scheduler, and implements [`Lanes`]. The
//! scheduler returns an [`ItemVerdict`] for each item that fails because its worker died or was killed.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use coterie_core::base::time::Instant;

mod job;
mod worker;

use job::PoolJob;
use worker::PoolWorker;
pub use worker::{HandedItems, WorkerStage};

/// Identifies a job. A job is a map, a lazy map, or the stream of single calls.
pub type JobId = u64;

/// The target duration of a run of items. Also the time that one item may run before the items queued behind
/// it are taken back.
pub const SLICE: Duration = Duration::from_millis(2);
/// A pool's slice is one [`SLICE`] for each this many workers. The fixed cost of a run grows with their number, because
/// the pool looks at all of them.
const WORKERS_PER_SLICE: usize = 8;
/// A worker that turns out to hold more than this many runs gives them up for an idle worker.
const QUEUED_RUNS_MAX: u64 = 4;
/// How many workers in a row may die while starting. A larger pool may lose each of its workers once.
const FAILED_STARTS_MAX: usize = 10;
/// The least time that a worker gets to claim an item, however short `task_timeout` is. A busy machine may be slow to wake it.
const CLAIM_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The maximum number of items in one run.
const RUN_MAX: u64 = 1 << 15;

/// A pool's user-configurable settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct PoolSettings {
    /// The number of workers.
    pub workers: usize,
    /// How many times an item is retried after its worker dies while running it.
    pub retries: u32,
    /// How long an item may run, and how long a worker may leave its items unclaimed; unlimited if not set.
    pub task_timeout: Option<Duration>,
    /// How many tasks (chunks, for a map) a worker runs before it is replaced; unlimited if not set.
    pub tasks_max: Option<u64>,
    /// A bug that is planted on purpose, which the soak test must find.
    #[cfg(feature = "mutants")]
    pub mutant: Option<PoolMutant>,
}

/// Bugs that can be planted to verify that the soak test finds them.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolMutant {
    /// One item that a dead worker had not begun is lost.
    Lost,
    /// The item that a dead worker finished last is run again, so that its result comes twice.
    Doubled,
    /// Items are taken back from the wrong end of a worker's queue, so that results are matched to the wrong
    /// items.
    Reordered,
    /// The last results of a dead worker are not read, so that their items are run again.
    Unread,
}

#[cfg(feature = "mutants")]
impl PoolMutant {
    /// All planted bugs.
    pub const ALL: &[Self] = &[Self::Lost, Self::Doubled, Self::Reordered, Self::Unread];
}

/// The effects that the scheduler requests. The driver carries them out at once.
pub trait Lanes {
    /// Hands items to a worker, and returns how many of them fit.
    fn hand(&mut self, worker: usize, job: JobId, items: Range<u64>) -> u64;
    /// Takes back items from the end of a worker's queue, and returns how many were taken. `spare` is called
    /// with the number of unclaimed items, and decides how many to take back.
    fn recall(&mut self, worker: usize, spare: impl Fn(u64) -> u64) -> u64;
    /// Kills a worker whose item ran too long, or that is frozen.
    fn kill(&mut self, worker: usize);
    /// Tells an idle worker to exit.
    fn retire(&mut self, worker: usize);
}

/// An item that has failed because its worker did not finish it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ItemVerdict {
    /// The job to which the item belongs.
    pub job: JobId,
    /// The index of the item in its job.
    pub index: u64,
    /// Whether the pool killed the worker because the item ran too long. Otherwise the worker died.
    pub is_timeout: bool,
}

/// The state of the scheduler.
#[derive(Debug, Default)]
pub struct Scheduler {
    settings: PoolSettings,
    jobs: BTreeMap<JobId, PoolJob>,
    /// The jobs that have unassigned items, keyed by the turn in which their first unassigned item was added. A
    /// *turn* is a numbered series of consecutive `offer` calls for one job. `next_job` removes stale entries.
    ready: BTreeMap<u64, JobId>,
    /// The turn and the job of the last offer. An offer to another job starts the next turn.
    last_offer: (u64, Option<JobId>),
    workers: Vec<PoolWorker>,
    /// How many workers in a row have died while starting, with no other worker able to run items.
    failed_starts: usize,
}

impl Scheduler {
    /// Returns a scheduler whose workers are all absent.
    pub fn new(settings: PoolSettings) -> Self {
        let workers = (0..settings.workers).map(|_| PoolWorker::default()).collect();
        Self { settings, workers, ..Self::default() }
    }

    /// Adds a job. `chunk` is the number of items per chunk, which matters for `tasks_max` and `keep_together`.
    pub fn open(&mut self, job: JobId, chunk: u64) {
        self.jobs.insert(job, PoolJob::new(chunk, self.scale()));
    }

    /// Adds `count` items to the job.
    pub fn offer(&mut self, job: JobId, count: u64) {
        let Some(state) = self.jobs.get_mut(&job) else { return };
        let (turn, last) = self.last_offer;
        self.last_offer = (turn + u64::from(last != Some(job)), Some(job));
        state.offer(count, self.last_offer.0);
        self.make_ready(job);
    }

    /// Records whether more items will be added to the job.
    pub fn expect_more(&mut self, job: JobId, expects_more: bool) {
        self.update(job, |state| state.expects_more = expects_more);
    }

    /// From now on, keeps each chunk added to the job together, so that one worker runs all of the chunk's items in
    /// order.
    pub fn keep_together(&mut self, job: JobId) {
        self.update(job, PoolJob::keep_together);
    }

    /// Adds an already finished item to the job.
    pub fn offer_finished(&mut self, job: JobId) {
        self.update(job, PoolJob::offer_finished);
    }

    /// Cancels the job's items that have not started, including the rest of any started chunk.
    pub fn interrupt(&mut self, job: JobId, lanes: &mut impl Lanes) {
        for worker in 0..self.workers.len() {
            if let Some(rest) = self.workers[worker].rest.take_if(|rest| rest.job == job) {
                self.give_back(rest);
            }
            let pieces = self.workers[worker].pieces.iter_mut();
            pieces.filter(|piece| piece.job == job).for_each(|piece| piece.together = 1);
        }
        self.cancel(job, lanes);
    }

    /// Returns whether any worker holds items from one of this job's indivisible chunks (see `keep_together`).
    pub fn runs_chunk(&self, job: JobId) -> bool {
        let mut pieces = self.workers.iter().flat_map(|worker| worker.pieces.iter().chain(&worker.rest));
        pieces.any(|piece| piece.job == job && piece.together > 1)
    }

    /// Cancels the job's items that have not started. Under `keep_together`, a started chunk still runs to its end.
    pub fn cancel(&mut self, job: JobId, lanes: &mut impl Lanes) {
        self.update(job, PoolJob::cancel);
        self.take_back_where(|piece| piece.job == job, lanes);
    }

    /// Cancels one item of the job, unless it has begun; returns whether it was cancelled.
    pub fn withdraw(&mut self, job: JobId, index: u64, lanes: &mut impl Lanes) -> bool {
        self.take_back_where(|piece| piece.job == job && piece.items().contains(&index), lanes);
        // If the worker has already claimed the item, it was not taken back above, so this returns false.
        self.jobs.get_mut(&job).is_some_and(|state| state.withdraw(index))
    }

    /// Returns how long the worker has been running its item, if it runs one.
    pub fn runs_for(&self, worker: usize, now: Instant) -> Option<Duration> {
        let worker = &self.workers[worker];
        worker.is_running().then(|| now - worker.since)
    }

    /// Removes the job. Items that are running are not interrupted, and their results are ignored.
    pub fn close(&mut self, job: JobId) {
        self.jobs.remove(&job);
    }

    /// Marks the worker as started. Before it becomes ready, it gets items only if no other worker is ready.
    pub fn start(&mut self, worker: usize, now: Instant) {
        self.workers[worker] = PoolWorker::started(self.settings.tasks_max, now);
    }

    /// Registers that the worker has finished its initializer.
    pub fn mark_ready(&mut self, worker: usize, now: Instant) {
        let worker = &mut self.workers[worker];
        if !worker.is_ready && !worker.is_running() {
            worker.since = now; // it could not have claimed an item before
        }
        worker.is_ready = true;
    }

    /// Returns the workers that have not been started, or have ended and were not replaced yet.
    pub fn absent(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.workers.len()).filter(|&worker| self.workers[worker].stage == WorkerStage::Absent)
    }

    /// Returns the stage of a worker.
    pub fn stage(&self, worker: usize) -> WorkerStage {
        self.workers[worker].stage
    }

    /// Sets a worker's stage. The stage determines how [`Scheduler::died`] treats the worker's exit.
    pub fn set_stage(&mut self, worker: usize, stage: WorkerStage) {
        self.workers[worker].stage = stage;
    }

    /// Registers how many items the worker has claimed since it started.
    pub fn claimed(&mut self, worker: usize, claims: u64, now: Instant) {
        self.workers[worker].claim(claims, now);
    }

    /// Registers that the argument or the result of the worker's item is still being transferred.
    pub fn transfers(&mut self, worker: usize, now: Instant) {
        self.workers[worker].transferred = now;
    }

    /// Returns the *piece* (a group of items handed over together) that the worker's next result belongs to.
    pub fn front(&self, worker: usize) -> Option<HandedItems> {
        self.workers[worker].pieces.front().copied()
    }

    /// Returns the job, the item index and the claim index of the item that the worker is running.
    pub fn running(&self, worker: usize) -> Option<(JobId, u64, u64)> {
        let worker = &self.workers[worker];
        let piece = worker.pieces.front().filter(|_| worker.is_running())?;
        Some((piece.job, piece.first, worker.finished))
    }

    /// Registers that the worker has finished the first `count` items of the piece that [`Scheduler::front`] returns.
    pub fn finished(&mut self, worker: usize, count: u64, now: Instant) {
        let worker = &mut self.workers[worker];
        let job = worker.finish(count, now);
        if let Some(state) = job.and_then(|job| self.jobs.get_mut(&job)) {
            state.finished += count;
        }
    }

    /// Registers that the worker has measured `span` for `count` items. Report their results first.
    pub fn measure(&mut self, worker: usize, count: u64, span: Duration) {
        if let Some(state) = self.workers[worker].last_job.and_then(|job| self.jobs.get_mut(&job)) {
            state.measure(count, span);
        }
    }

    /// Returns the chunk size of the job whose item the worker has finished last, or 1 if that job is closed.
    pub fn last_chunk_size(&self, worker: usize) -> u64 {
        self.workers[worker].last_job.and_then(|job| self.jobs.get(&job)).map_or(1, |state| state.chunk)
    }

    /// Returns how many times [`SLICE`] this pool's slice is.
    fn scale(&self) -> u32 {
        self.workers.len().div_ceil(WORKERS_PER_SLICE).max(1) as u32
    }

    /// Records that the worker has exited. Report its results before calling this. If the item that it was
    /// running will be retried, returns `None`. Otherwise counts that item as finished and returns its outcome.
    pub fn died(&mut self, worker: usize) -> Option<ItemVerdict> {
        let mut gone = std::mem::take(&mut self.workers[worker]);
        if gone.has_started() || self.workers.iter().any(PoolWorker::has_started) {
            self.failed_starts = 0;
        } else if gone.stage != WorkerStage::Retiring {
            self.failed_starts += 1;
        }
        #[cfg(feature = "mutants")]
        self.apply_mutant(&mut gone);
        let running = if gone.is_running() { gone.take_front(1) } else { None };
        // Items that had not started do not use up a retry, because they cannot have caused the death.
        for piece in gone.rest.into_iter().chain(gone.pieces.drain(..).rev()) {
            self.give_back(piece);
        }
        if gone.stage == WorkerStage::Retiring {
            return None; // the worker was told to exit, so this is not a crash
        }
        let piece = running?;
        let is_timeout = gone.stage == WorkerStage::Overdue;
        let job = self.jobs.get_mut(&piece.job)?;
        let tries = job.tries.remove(&piece.first).unwrap_or(0) + 1;
        // An item that ran too long is not retried, because a retry would take as long.
        if is_timeout || tries > self.settings.retries {
            job.finished += 1;
            return Some(ItemVerdict { job: piece.job, index: piece.first, is_timeout });
        }
        job.tries.insert(piece.first, tries);
        self.give_back(piece);
        None
    }

    /// Applies the planted bugs that take effect when a worker dies.
    #[cfg(feature = "mutants")]
    fn apply_mutant(&mut self, gone: &mut PoolWorker) {
        let Some(last) = gone.pieces.back_mut() else { return };
        match self.settings.mutant {
            Some(PoolMutant::Lost) if last.count > 1 => {
                last.count -= 1;
                if let Some(state) = self.jobs.get_mut(&last.job) {
                    state.finished += 1;
                }
            }
            Some(PoolMutant::Doubled) if gone.finished > 0 && last.first > 0 => {
                let again = HandedItems { first: last.first - 1, count: 1, ..*last };
                if let Some(state) = self.jobs.get_mut(&again.job) {
                    state.finished = state.finished.saturating_sub(1);
                }
                self.give_back(again);
            }
            _ => {}
        }
    }

    /// Returns the planted bug, if there is one.
    #[cfg(feature = "mutants")]
    pub fn mutant(&self) -> Option<PoolMutant> {
        self.settings.mutant
    }

    /// Returns whether the pool is in a crash loop: no worker runs, and new ones keep dying while they start.
    pub fn is_hopeless(&self) -> bool {
        self.failed_starts > FAILED_STARTS_MAX.max(self.workers.len())
    }

    /// Returns how many items of the job are not finished.
    pub fn unfinished(&self, job: JobId) -> u64 {
        self.jobs.get(&job).map_or(0, |state| state.offered - state.finished)
    }

    /// Returns how many items of the job should be in flight so that no worker runs out of work. This is two runs per
    /// worker, and at least one chunk per worker if chunks are kept together.
    pub fn window(&self, job: JobId) -> u64 {
        let Some(state) = self.jobs.get(&job) else { return 0 };
        let workers = self.settings.workers as u64;
        let least = (workers * state.together(state.offered)).max(2 * workers + 2);
        // `least` keeps a few items in reserve even if each item takes longer than `SLICE`.
        (2 * workers * state.run()).min(RUN_MAX * u64::from(self.scale())).max(least)
    }

    /// Returns whether the job keeps its chunks together and has too few items to give each worker a whole chunk.
    pub fn lacks_chunks(&self, job: JobId) -> bool {
        let together = self.jobs.get(&job).map_or(1, |state| state.together(state.offered));
        together > 1 && self.unfinished(job) < self.settings.workers as u64 * together
    }

    /// Assigns items to workers, takes back items that wait behind slow items, and kills workers whose item ran too
    /// long.
    pub fn poll(&mut self, now: Instant, lanes: &mut impl Lanes) {
        // Check the workers first, so that items that are taken back reach another worker in the same poll.
        let has_idle = self.has_idle_worker();
        for worker in 0..self.workers.len() {
            self.check_worker(worker, has_idle, now, lanes);
        }
        for worker in 0..self.workers.len() {
            self.hand_rest(worker, now, lanes);
        }
        // Each round hands a run of items to every worker that is short of work. Stop when a round hands out nothing.
        while self.next_job().is_some() && self.hand_round(now, lanes) {}
        // Retire workers last, because a worker that has reached `tasks_max` may still be handed the rest of a chunk
        // that it has started.
        for (worker, state) in self.workers.iter_mut().enumerate().filter(|(_, state)| state.is_spent()) {
            state.stage = WorkerStage::Retiring;
            lanes.retire(worker);
        }
    }

    /// Returns the time by which `poll` must be called again, even if nothing else happens.
    pub fn deadline(&self, now: Instant) -> Instant {
        let mut deadline = Instant::NEVER;
        let has_idle = self.has_idle_worker();
        for worker in self.workers.iter().filter(|worker| worker.stage == WorkerStage::Working) {
            if worker.is_ready && worker.has_stealable_items() {
                // This worker's queued items may have to move to another worker. If the worker has not
                // claimed an item, its process may be suspended, so check on it at increasing intervals.
                let waited = now - worker.since;
                let slice = self.stall_timeout(worker, has_idle);
                let until_slow = slice.saturating_sub(waited).max(slice / 4);
                let delay = if worker.is_running() { until_slow } else { slice.max(waited / 4) };
                deadline = deadline.min(now + delay);
            }
            if let Some(limit) = self.settings.task_timeout.filter(|_| worker.open() > 0) {
                // A worker does not always notify the pool when it claims an item. So check again soon, to
                // find out when the item started.
                let end = if worker.is_running() { worker.due(limit) } else { now + limit.min(SLICE * 5) };
                deadline = deadline.min(end);
            }
        }
        deadline
    }

    fn check_worker(&mut self, worker: usize, has_idle: bool, now: Instant, lanes: &mut impl Lanes) {
        let state = &self.workers[worker];
        if state.stage != WorkerStage::Working || state.open() == 0 {
            return;
        }
        if self.settings.task_timeout.is_some_and(|limit| state.is_overdue(limit, now)) {
            self.kill_overdue(worker, state.open() - u64::from(state.is_running()), lanes);
            return;
        }
        let waited = now - state.since;
        // If a worker has items but does not claim any, its process may be suspended. Taking its items back
        // helps only if another worker is idle.
        let is_slow = waited >= self.stall_timeout(state, has_idle) && (state.is_running() || has_idle);
        let loses_items = if state.is_ready {
            (is_slow || has_idle && self.is_overloaded(state)) && state.has_stealable_items()
        } else {
            self.ready_workers().next().is_some()
        };
        if loses_items {
            self.take_back(worker, lanes);
        }
    }

    fn has_idle_worker(&self) -> bool {
        self.ready_workers().any(|worker| worker.open() == 0)
    }

    /// Returns how long the worker may show no progress before its queued items are taken back.
    fn stall_timeout(&self, worker: &PoolWorker, has_idle: bool) -> Duration {
        // While all workers are busy, looking more often than once in a run would only disturb them.
        let job = worker.pieces.back().filter(|_| !has_idle).and_then(|last| self.jobs.get(&last.job));
        job.map_or(Duration::ZERO, PoolJob::run_time).max(SLICE * self.scale())
    }

    /// Returns whether the worker's items have turned out to take far longer than expected.
    fn is_overloaded(&self, worker: &PoolWorker) -> bool {
        let Some(last) = worker.pieces.back().filter(|_| worker.is_running()) else { return false };
        self.jobs.get(&last.job).is_some_and(|job| worker.open() > QUEUED_RUNS_MAX * job.run())
    }

    /// Kills a worker for the item that it runs, unless it has begun another one meanwhile; returns whether it did.
    /// Its other items are taken back first, so that none of them can begin before the signal arrives.
    pub fn kill_running(&mut self, worker: usize, lanes: &mut impl Lanes) -> bool {
        self.kill_overdue(worker, self.workers[worker].open() - 1, lanes)
    }

    /// Takes back a worker's `queued` items and kills it, unless it has claimed one of them; returns whether it did.
    fn kill_overdue(&mut self, worker: usize, queued: u64, lanes: &mut impl Lanes) -> bool {
        if lanes.recall(worker, |unclaimed| if unclaimed == queued { queued } else { 0 }) != queued {
            return false;
        }
        let state = &mut self.workers[worker];
        state.stage = WorkerStage::Overdue;
        for piece in state.rest.take().into_iter().chain(state.take_back(queued)) {
            self.give_back(piece);
        }
        lanes.kill(worker);
        true
    }

    /// Takes back the queued items of each worker that holds any items for which `matches` is true. A ring can
    /// only be truncated at its end, so items that do not match are taken back too, and are reassigned later.
    fn take_back_where(&mut self, matches: impl Fn(&HandedItems) -> bool, lanes: &mut impl Lanes) {
        for worker in 0..self.workers.len() {
            if self.workers[worker].pieces.iter().any(&matches) {
                self.take_back(worker, lanes);
            }
        }
    }

    fn take_back(&mut self, worker: usize, lanes: &mut impl Lanes) {
        let count = lanes.recall(worker, |unclaimed| self.workers[worker].spare(unclaimed));
        // If items were taken back, also take back the rest of their chunk, so that the chunk stays together.
        if let Some(rest) = self.workers[worker].rest.take_if(|_| count > 0) {
            self.give_back(rest);
        }
        #[cfg(feature = "mutants")]
        if self.settings.mutant == Some(PoolMutant::Reordered) {
            self.workers[worker].pieces.rotate_left(1);
        }
        for piece in self.workers[worker].take_back(count) {
            self.give_back(piece);
        }
    }

    fn ready_workers(&self) -> impl Iterator<Item = &PoolWorker> {
        self.workers.iter().filter(|worker| worker.stage == WorkerStage::Working && worker.is_ready)
    }

    fn hand_round(&mut self, now: Instant, lanes: &mut impl Lanes) -> bool {
        let mut handed = false;
        let has_ready = self.ready_workers().next().is_some();
        let slice = SLICE * self.scale();
        let may_take = |worker: &PoolWorker| worker.may_take(now, slice) && (worker.is_ready || !has_ready);
        let mut order: Vec<usize> =
            (0..self.workers.len()).filter(|&worker| may_take(&self.workers[worker])).collect();
        // The workers with the fewest items come first, in case there are too few items for all workers.
        order.sort_by_key(|&worker| self.workers[worker].open());
        for worker in order {
            let Some(job) = self.next_job() else { break };
            handed |= self.hand_run(worker, job, now, lanes);
        }
        handed
    }

    /// Returns the job whose waiting items were offered first.
    fn next_job(&mut self) -> Option<JobId> {
        loop {
            let (&turn, &job) = self.ready.first_key_value()?;
            if self.jobs.get(&job).and_then(PoolJob::turn) == Some(turn) {
                return Some(job);
            }
            self.ready.pop_first();
            self.make_ready(job);
        }
    }

    /// Hands over more items of a chunk that must stay on this worker but did not fit into its ring at once.
    fn hand_rest(&mut self, worker: usize, now: Instant, lanes: &mut impl Lanes) {
        let Some(rest) = self.workers[worker].rest else { return };
        let Some(job) = self.jobs.get(&rest.job) else {
            self.workers[worker].rest = None; // the job is closed
            return;
        };
        let count = lanes.hand(worker, rest.job, rest.items()).min(rest.count);
        self.workers[worker].hand(rest, count, job.chunk, now);
    }

    fn hand_run(&mut self, worker: usize, id: JobId, now: Instant, lanes: &mut impl Lanes) -> bool {
        let Some(job) = self.jobs.get_mut(&id) else { return false };
        let state = &mut self.workers[worker];
        let wanted = job.run();
        let open = state.open();
        // A worker that still has more than half a run queued needs no items yet. An idle worker gets at least
        // one item.
        if open > 0 && open * 2 > wanted {
            return false;
        }
        let workers = self.settings.workers as u64;
        // Give a worker at most half of its fair share of the remaining items. This shortens the last runs, so
        // that all workers finish together. Do not halve if more items are expected: that would only add wake-ups.
        let share = if job.expects_more {
            (job.offered - job.finished).div_ceil(workers)
        } else {
            (job.waiting + open).div_ceil(2 * workers)
        };
        let least = job.shortest_run();
        let share = share.saturating_sub(open);
        if open > 0 && share < least {
            return false;
        }
        let share = share.max(least);
        let mut most = (wanted - open.min(wanted)).clamp(1, RUN_MAX).min(share);
        if state.budget.is_some() {
            most = if open == 0 { job.chunk } else { 0 }; // a chunk is one task, run by one worker
        }
        if most == 0 {
            return false;
        }
        let Some(run) = job.peek(most) else { return false };
        let Some(run) = state.within_budget(id, run, job.chunk) else { return false };
        let count = lanes.hand(worker, id, run.clone()).min(run.end - run.start);
        if count == 0 {
            return false;
        }
        // If a chunk is kept together, remove all of it from the queue, even if only part of it fit into the
        // ring. Otherwise another worker could get the rest.
        let first = run.start;
        let together = job.together(run.start);
        let taken = (first + count).next_multiple_of(together).min(run.end) - first;
        job.take(taken);
        state.hand(HandedItems { job: id, first, count: taken, together }, count, job.chunk, now);
        true
    }

    fn give_back(&mut self, piece: HandedItems) {
        self.update(piece.job, |job| job.give_back(piece.items()));
    }

    /// Applies `change` to the job, unless it is closed. Adds the job to `ready` if it then has items to hand out.
    fn update(&mut self, job: JobId, change: impl FnOnce(&mut PoolJob)) {
        if let Some(state) = self.jobs.get_mut(&job) {
            change(state);
            self.make_ready(job);
        }
    }

    fn make_ready(&mut self, job: JobId) {
        if let Some(turn) = self.jobs.get(&job).and_then(PoolJob::turn) {
            self.ready.insert(turn, job);
        }
    }
}

#[cfg(test)]
mod tests;
