//! A running pool: connects the scheduler to real ring buffers, processes and threads.
//!
//! To *pump* is to read results, report them to the scheduler and hand out items. Any thread that holds the
//! core's lock may pump. A user thread that submits work pumps, so that a task reaches an idle worker without
//! another thread. A user thread that waits for results pumps too, as the *helper*, so that a result reaches
//! it with a single wake-up. The *dispatcher* thread pumps when no other thread does, and tells Python about
//! finished jobs and items. The *supervisor* thread (`supervisor.rs`) detects that workers have ended and
//! starts replacements. These two threads never hold the Python interpreter and the core's lock at the same
//! time.
//!
//! A worker that needs attention rings the bell. No thread is woken if one is counted in `awake`, because
//! that thread checks the bell again before it sleeps. Otherwise the helper is woken if it sleeps, or else
//! the dispatcher.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use super::arena::{Arena, ArenaParty, ExtentKeeper, OwnedExtent};
use super::backlog::{Backlog, EncodedLoad};
use super::channel::{PoolMemory, ReadRun, WorkerLane};
use super::message::{BodyKind, append, handles, split};
use super::outgoing::{OutgoingItems, RingLanes};
use super::parcel::{self, PartMode};
use super::ring::ReaderResult;
use super::scheduler::{ItemVerdict, JobId, PoolSettings, Scheduler, WorkerStage};
use super::store::{PendingItems, PendingResults, ResultOrder, ResultRun, died, single, timed_out};
use super::system::{self, Signal, SleepBell, Sleeper, WaitResult};
use crate::base::time::Instant;

/// The calls into Python that a pool makes. The core's lock is never held during a call.
pub trait PoolHost: Send + Sync {
    /// Starts the worker. Returns its process id (zero for a thread), or the reason why it could not be
    /// started.
    fn start(&self, worker: usize) -> Result<i32, String>;
    /// Reaps a worker that has ended. Returns its exit status as `subprocess` counts it (negative for a
    /// signal), or `None` if the status is unknown.
    fn reap(&self, worker: usize) -> Option<i32>;
    /// Tells Python that the pool is ending: all workers were told to leave, and none will be started or
    /// reaped from now on.
    fn dismiss(&self);
    /// Tells Python what has happened.
    fn notify(&self, notices: Vec<PoolNotice>);
}

/// What a pool tells Python from a thread of its own.
#[derive(Clone, Debug)]
pub enum PoolNotice {
    /// Results of an observed job may be fetched, or no more will come.
    Results(JobId),
    /// There is room for offers of the job that wait; see [`Pool::next_waiting`].
    Room(JobId),
    /// Items or results with these handles were dropped, so the host must release their objects. Some of the
    /// objects may have been taken already.
    Discarded(Vec<u64>),
}

/// Why a pool has failed.
#[derive(Clone, Debug)]
pub enum PoolFailure {
    /// Workers die again and again, and no item finishes in between: the process id of the last one, and the
    /// signal that killed it (zero if none did).
    Hopeless(i32, i32),
    /// The initializer raised this exception (pickled).
    Initializer(Arc<[u8]>),
    /// The initializer raised this exception in a worker thread: a handle of the exception object.
    Object(u64),
    /// No worker can be started, for this reason.
    CannotStart(String),
}

/// The stages of a pool's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolState {
    /// The pool accepts work.
    Running,
    /// The pool finishes the work that it has and then stops.
    Closing,
    /// The pool ends its workers at once.
    Terminating,
    /// No worker is left.
    Stopped,
}

/// How a wait ended.
#[derive(Clone, Debug)]
pub enum WaitEnd {
    /// The condition that was waited for is met.
    Over,
    /// The deadline has passed.
    TimedOut,
    /// The condition will never be met: the pool was terminated.
    Stopped,
    /// The condition will never be met: the pool has failed.
    Failed(PoolFailure),
}

/// Encoded items that are offered together.
#[derive(Debug, Default)]
pub struct ItemOffer {
    /// The items' messages, one after another.
    pub bytes: Vec<u8>,
    /// The offset of each item in `bytes`.
    pub starts: Vec<u32>,
    /// The arena extents that belong to items, by the item's position in this offer.
    pub kept: Vec<(u32, Vec<ExtentKeeper>)>,
}

/// A worker that was started: a process or a thread.
#[derive(Debug, Default)]
pub(super) struct WorkerProcess {
    pub(super) id: i32,
    pub(super) handle: Option<system::Process>,
    /// Whether the worker is known to have ended: a thread has reported it, or a process could not be opened.
    pub(super) ended: bool,
    /// Whether the worker is being started and may be handed items, though its process id is not known yet.
    pub(super) is_unidentified: bool,
    /// Whether the worker must be killed as soon as its process id is known.
    is_kill_pending: bool,
}

/// A pool, shared by its Python handle, its supervisor and dispatcher threads, and worker threads.
pub struct Pool {
    pub(super) memory: Arc<PoolMemory>,
    arena: Option<Arc<Arena>>,
    /// Whether the supervisor was told that the arena is in use.
    uses_arena: AtomicBool,
    core: Mutex<LockedPool>,
    /// Notified when something may have happened that a thread waits for.
    changed: Condvar,
    /// Wakes the supervisor.
    pub(super) bell: SleepBell,
    /// Whether some thread is the helper: at most one thread waits on the workers' bell as such.
    has_helper: AtomicBool,
    /// When the dispatcher wakes by itself, in nanoseconds.
    dispatcher_until: AtomicU64,
    pub(super) host: Box<dyn PoolHost>,
    pub(super) threads: Mutex<Vec<JoinHandle<()>>>,
    /// The process that made the pool. A forked child has none of the pool's threads.
    owner: i32,
}

/// The state that the core's lock protects.
pub(super) struct LockedPool {
    pub(super) scheduler: Scheduler,
    pub(super) rings: RingLanes,
    arena: Option<Arc<Arena>>,
    /// Whether results in the arena have arrived since the supervisor was last told of them.
    has_adopted: bool,
    jobs: BTreeMap<JobId, JobState>,
    load: EncodedLoad,
    /// Jobs with offers that wait until there is room.
    backlogged: BTreeSet<JobId>,
    next_job: JobId,
    pub(super) processes: Vec<Option<WorkerProcess>>,
    pub(super) state: PoolState,
    pub(super) failure: Option<PoolFailure>,
    notices: Vec<PoolNotice>,
    /// Whether items and results are handles of objects, because workers are threads.
    has_handles: bool,
    /// Totals of workers that have ended, and counts that are kept nowhere else.
    past: PoolStatistics,
    created_at: Instant,
    /// How many threads wait on `Pool::changed`.
    waiting: u32,
    /// When some thread must pump at the latest.
    deadline: Instant,
    pub(super) terminated_at: Option<Instant>,
}

struct JobState {
    results: PendingResults,
    /// Whether no more items will come.
    sealed: bool,
    /// Whether the job is dropped as soon as it is over.
    abandoned: bool,
    /// For a job that the host observes: whether it was told that results may be fetched, and has not fetched any
    /// since. Then it is not told again.
    is_told: Option<bool>,
    backlog: Backlog,
}

impl JobState {
    fn fetch(&mut self, call: Option<u64>) -> Vec<ResultRun> {
        self.is_told = self.is_told.map(|_| false);
        self.results.fetch(call)
    }

    /// Appends the notice that the host should look at the job, if it observes the job.
    fn notify(&mut self, job: JobId, notices: &mut Vec<PoolNotice>) {
        if self.is_told == Some(false) {
            self.is_told = Some(true);
            notices.push(PoolNotice::Results(job));
        }
    }
}

/// Statistics of a pool.
#[derive(Clone, Debug, Default)]
pub struct PoolStatistics {
    /// Seconds since the pool was made.
    pub seconds: f64,
    /// Finished items, failed ones included.
    pub done: u64,
    /// Items that are not finished.
    pub waiting: u64,
    /// Workers started.
    pub started: u64,
    /// Workers that died unexpectedly.
    pub deaths: u64,
    /// Bytes of tasks and of results that went through the rings.
    pub traffic: [u64; 2],
    /// Nanoseconds that workers spent on reading arguments, in calls, on writing results.
    pub spent: [u64; 3],
    /// Nanoseconds in which the pool moved tasks and results.
    pub pumping: u64,
    /// Bytes of shared memory: the limit for large buffers, and what they take now.
    pub memory: [usize; 2],
    /// For each running worker: its process id, and nanoseconds as in `spent`.
    pub workers: Vec<(i32, [u64; 3])>,
}

impl Pool {
    /// Returns a pool that has no workers yet.
    pub fn new(
        memory: PoolMemory,
        settings: PoolSettings,
        host: Box<dyn PoolHost>,
    ) -> std::io::Result<Arc<Self>> {
        let memory = Arc::new(memory);
        let arena = memory.arena(ArenaParty::Pool);
        let core = LockedPool {
            scheduler: Scheduler::new(settings),
            rings: RingLanes::new(&memory, settings.workers),
            arena: arena.clone(),
            has_adopted: false,
            jobs: BTreeMap::new(),
            load: EncodedLoad::new(settings.workers, arena.as_ref().map_or(0, |arena| arena.capacity())),
            backlogged: BTreeSet::new(),
            next_job: 0,
            processes: (0..settings.workers).map(|_| None).collect(),
            state: PoolState::Running,
            failure: None,
            notices: Vec::new(),
            has_handles: !memory.is_shared(),
            past: PoolStatistics::default(),
            created_at: system::now(),
            waiting: 0,
            deadline: Instant::NEVER,
            terminated_at: None,
        };
        Ok(Arc::new(Self {
            memory,
            arena,
            uses_arena: AtomicBool::new(false),
            core: Mutex::new(core),
            changed: Condvar::new(),
            bell: SleepBell::new()?,
            has_helper: AtomicBool::new(false),
            dispatcher_until: AtomicU64::new(0),
            host,
            threads: Mutex::new(Vec::new()),
            owner: system::process_id(),
        }))
    }

    /// Returns whether this process made the pool. A forked child must call no other method: the lock may be
    /// held forever.
    pub fn is_ours(&self) -> bool {
        system::process_id() == self.owner
    }

    /// The shared memory.
    pub fn memory(&self) -> &Arc<PoolMemory> {
        &self.memory
    }

    /// Returns the arena for large buffers; there is none when workers are threads.
    pub fn arena(&self) -> Option<&Arc<Arena>> {
        self.arena.as_ref()
    }

    /// Marks the arena as used, and wakes the supervisor, which then trims the arena until it is empty.
    fn arena_is_used(&self) {
        // Only the first use rings: from then on the supervisor wakes by its own timer.
        if !self.uses_arena.swap(true, Ordering::SeqCst) {
            self.bell.ring();
        }
    }

    /// Marks the arena as unused: a thread that uses it from now on wakes the supervisor again.
    pub(super) fn arena_is_idle(&self) {
        self.uses_arena.store(false, Ordering::SeqCst);
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, LockedPool> {
        // A panic under the lock is a bug in this module. A half-updated state is still better than a pool
        // that hangs.
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the definition of a function with one user, and with the arena extents that it refers to. Returns
    /// the function's number, or `None` when there are too many functions.
    pub fn define(&self, definition: &[u8], kept: Vec<ExtentKeeper>) -> Option<u32> {
        self.lock().rings.functions.define(definition, kept)
    }

    /// Returns the definitions that lost their last user since the previous call; only when workers are
    /// threads.
    pub fn freed(&self) -> Vec<Arc<[u8]>> {
        self.lock().rings.functions.freed()
    }

    /// Removes a user from a function.
    pub fn release(&self, function: u32) {
        self.lock().rings.functions.release(function);
    }

    /// Opens a job; `is_observed`: the host is told when results may be fetched. Returns `None` when the pool
    /// accepts no work.
    pub fn open(&self, order: ResultOrder, chunk: u64, is_observed: bool) -> Option<JobId> {
        let mut core = self.lock();
        if core.state != PoolState::Running {
            return None;
        }
        let job = core.next_job;
        core.next_job += 1;
        core.scheduler.open(job, chunk);
        core.rings.items.insert(job, PendingItems::default());
        let state = JobState {
            results: PendingResults::new(order),
            sealed: false,
            abandoned: false,
            is_told: is_observed.then_some(false),
            backlog: Backlog::default(),
        };
        core.jobs.insert(job, state);
        Some(job)
    }

    /// Adds items to a job and hands out as many as possible. Returns the index of the first. `sealed`: no
    /// more items will come. `waits`: the caller will wait for the items, so no other thread needs to watch
    /// for them.
    pub fn offer(&self, job: JobId, function: u32, offer: ItemOffer, sealed: bool, waits: bool) -> u64 {
        let ItemOffer { bytes, starts, kept } = offer;
        let core = &mut *self.lock();
        let Some(items) = core.rings.items.get_mut(&job) else { return self.refuse(core, &bytes) };
        let (first, count) = (items.count(), starts.len() as u64);
        if count > 0 {
            // Large buffers count too: the messages that refer to them are only a few words long.
            let kept_bytes = kept.iter().flat_map(|(_, kept)| kept).map(ExtentKeeper::size).sum::<usize>();
            core.load.add(job, first, bytes.len() + kept_bytes);
            // Each batch is a user of its function, so the definition outlives the caller's handle of it.
            if items.push(function, bytes, starts) {
                core.rings.functions.share(function);
            }
            if !kept.is_empty() {
                self.arena_is_used();
            }
            for (place, kept) in kept {
                items.keep(first + u64::from(place), kept);
            }
            core.scheduler.offer(job, count);
            core.entered(job);
        }
        if sealed {
            core.seal(job);
        }
        self.pump(core);
        self.wake_dispatcher_if_due(core, waits);
        first
    }

    /// Adds an item that is not handed out: one that cannot be encoded, with its outcome, or a single call that was
    /// withdrawn while it waited for room. Returns the item's index.
    pub fn offer_finished(&self, job: JobId, outcome: Option<(BodyKind, &[u8])>) -> u64 {
        let mut core = self.lock();
        let Some(items) = core.rings.items.get_mut(&job) else {
            return outcome.map_or(0, |(kind, body)| self.refuse(&mut core, &single(0, kind, body).bytes));
        };
        // The item takes an index in both the store and the scheduler, so that later items keep theirs.
        let index = items.skip();
        core.scheduler.offer_finished(job);
        core.entered(job);
        if let Some((kind, body)) = outcome {
            core.deliver(job, single(index, kind, body));
            self.tell(&core);
        }
        index
    }

    /// Releases the objects of messages whose job has ended meanwhile. Returns 0 in place of an index.
    fn refuse(&self, core: &mut LockedPool, messages: &[u8]) -> u64 {
        core.discard(messages);
        self.tell(core);
        0
    }

    /// Keeps the chunks of the job together that are offered from now on: one worker runs all items of a chunk.
    pub fn keep_together(&self, job: JobId) {
        self.lock().scheduler.keep_together(job);
    }

    /// Registers a single call. Returns `None` if it may be encoded and offered at once. Otherwise returns
    /// its index, and the call must wait until the host is told of [`PoolNotice::Room`].
    pub fn enter(&self, job: JobId) -> Option<u64> {
        let mut core = self.lock();
        // Stricter than `has_room`: the caller, which may be an event loop, encodes only when workers may run
        // out of work. Otherwise the dispatcher does it.
        let (count, has_room) = (core.rings.items.get(&job)?.count(), core.load.is_short());
        let index = core.jobs.get_mut(&job)?.backlog.enter(count, has_room);
        if index.is_some() {
            core.backlogged.insert(job);
        }
        index
    }

    /// Returns whether more items of the job should be encoded now.
    pub fn has_room(&self, job: JobId) -> bool {
        let core = self.lock();
        // New items must not overtake those of the same job that wait.
        !core.backlogged.contains(&job) && core.load.has_room()
    }

    /// Registers that the rest of a job's items waits until the host is told of [`PoolNotice::Room`]. Returns the
    /// position of the rest in the order of entry.
    pub fn wait_for_room(&self, job: JobId) -> Option<u64> {
        let mut core = self.lock();
        let count = core.rings.items.get(&job)?.count();
        let place = core.jobs.get_mut(&job)?.backlog.wait(count);
        core.backlogged.insert(job);
        Some(place)
    }

    /// Returns the job's number of items if its next waiting offer may enter, or else `None`. To be called
    /// after the host was told of [`PoolNotice::Room`].
    pub fn next_waiting(&self, job: JobId) -> Option<u64> {
        let mut core = self.lock();
        let has_room = core.load.has_room();
        // Recorded even without room: otherwise the host would never be told again.
        let is_next = core.jobs.get_mut(&job)?.backlog.host_responded();
        (is_next && has_room).then(|| core.rings.items.get(&job).map(PendingItems::count))?
    }

    /// Registers that all items of a map that had to wait have entered.
    pub fn served(&self, job: JobId) {
        let mut core = self.lock();
        if let Some(found) = core.jobs.get_mut(&job) {
            found.backlog.served();
        }
        core.mind_backlog(job);
    }

    /// Pumps once: reads new results, and tells the host if waiting offers may enter.
    pub fn look(&self) {
        self.pump(&mut self.lock());
    }

    /// Marks the results of the job as unwanted. Its items are run all the same.
    pub fn abandon(&self, job: JobId) {
        let mut core = self.lock();
        if let Some(found) = core.jobs.get_mut(&job) {
            found.abandoned = true;
        }
        core.conclude(job);
        self.tell(&core);
    }

    /// Discards the result of a single call, now or when it arrives.
    pub fn forget_single(&self, job: JobId, index: u64) {
        let mut core = self.lock();
        if let Some(run) = core.jobs.get_mut(&job).and_then(|found| found.results.forget(index)) {
            core.discard(&run.bytes);
            self.tell(&core);
        }
    }

    /// Removes and returns the results that may be fetched now, or that of a single `call`.
    pub fn fetch(&self, job: JobId, call: Option<u64>) -> Vec<ResultRun> {
        self.lock().jobs.get_mut(&job).map_or_else(Vec::new, |found| found.fetch(call))
    }

    /// Pumps once. Returns the results that may be fetched now, whether the job is over, and how many more items
    /// should be offered so that no worker runs out of work; `None` when the job was dropped.
    pub fn turn(&self, job: JobId) -> Option<(Vec<ResultRun>, bool, u64)> {
        let mut core = self.lock();
        self.pump(&mut core);
        let runs = core.jobs.get_mut(&job)?.fetch(None);
        // Two windows, so that workers have work while the caller decodes these results.
        let wanted = (2 * core.scheduler.window(job)).saturating_sub(core.scheduler.unfinished(job));
        Some((runs, core.is_over(job), wanted))
    }

    /// Returns how many more items should be drawn from the job's input, so that no worker runs out of work
    /// and at most `most` items are offered and not yet fetched.
    pub fn wanted_items(&self, job: JobId, most: u64) -> u64 {
        let core = self.lock();
        let Some(found) = core.jobs.get(&job) else { return 0 };
        let there = core.rings.items.get(&job).map_or(0, PendingItems::count);
        // Results that were not fetched count as well, so a slow reader slows the input down.
        core.scheduler.window(job).min(most).saturating_sub(there - found.results.fetched())
    }

    /// Waits until the result of a single `call` may be fetched. Without `call`, waits until any result may be
    /// fetched, or until all items that were offered are finished.
    pub fn wait_results<E>(
        &self,
        job: JobId,
        call: Option<u64>,
        deadline: Instant,
        check: impl FnMut() -> Result<(), E>,
    ) -> Result<WaitEnd, E> {
        let is_there = |core: &LockedPool| {
            let Some(found) = core.jobs.get(&job) else { return true };
            // With nothing in flight no result can come: the caller has to offer more items, or the job is
            // over.
            found.results.has(call) || call.is_none() && core.scheduler.unfinished(job) == 0
        };
        self.wait(|core| core.outcome(is_there(core)), deadline, check)
    }

    /// Waits until no worker is left.
    pub fn wait_stopped<E>(
        &self,
        deadline: Instant,
        check: impl FnMut() -> Result<(), E>,
    ) -> Result<WaitEnd, E> {
        self.wait(|core| (core.state == PoolState::Stopped).then_some(WaitEnd::Over), deadline, check)
    }

    /// Stops accepting work. The pool stops when all items are finished.
    pub fn close(&self) {
        let mut core = self.lock();
        if core.state == PoolState::Running {
            core.state = PoolState::Closing;
        }
        self.pump(&mut core);
        self.bell.ring();
    }

    /// Ends all workers at once. Unfinished items never finish.
    pub fn terminate(&self) {
        let mut core = self.lock();
        if core.state != PoolState::Stopped {
            core.state = PoolState::Terminating;
        }
        // Jobs that are over keep their results: callers may still fetch them.
        let jobs: Vec<JobId> = core.jobs.keys().copied().collect();
        for job in jobs {
            if !core.is_over(job) {
                core.forget(job);
            }
        }
        core.rings.quit();
        self.tell(&core);
        // It is the supervisor that sends the signals.
        self.bell.ring();
        self.poke_dispatcher();
    }

    /// Returns the state of the pool.
    pub fn state(&self) -> PoolState {
        self.lock().state
    }

    /// Returns why the pool has failed, if it has.
    pub fn failure(&self) -> Option<PoolFailure> {
        self.lock().failure.clone()
    }

    /// Interrupts the running items of this job, or only `item`, by SIGINT. Without `item`, no further item
    /// of the job is begun. Returns the number of worker processes that are interrupted.
    pub fn interrupt(&self, job: JobId, item: Option<u64>) -> usize {
        let core = &mut *self.lock();
        if item.is_none() {
            core.scheduler.cancel(job, &mut core.rings);
        }
        self.pump(core);
        let mut count = 0;
        for worker in 0..core.processes.len() {
            let Some(claim) = core.runs(worker, job, item) else { continue };
            // The claim first: the worker's handler ignores a SIGINT that is not meant for its current item.
            core.rings.lanes[worker].interrupt(claim);
            core.signal(worker, Signal::INT);
            count += usize::from(core.is_process(worker));
        }
        count
    }

    /// Returns the workers that run an item of this job, or only `item`.
    pub fn runners(&self, job: JobId, item: Option<u64>) -> Vec<usize> {
        let mut core = self.lock();
        self.pump(&mut core);
        (0..core.processes.len()).filter(|&worker| core.runs(worker, job, item).is_some()).collect()
    }

    /// Kills the workers that still run an item of this job, or `item`, and returns how many. The supervisor
    /// replaces them.
    pub fn kill_runners(&self, job: JobId, item: Option<u64>) -> usize {
        let mut core = self.lock();
        self.pump(&mut core);
        let mut count = 0;
        for worker in 0..core.processes.len() {
            if core.is_process(worker) && core.runs(worker, job, item).is_some() {
                // The item still gets an outcome, wanted or not: a pool that closes waits for all items.
                core.scheduler.mark_overdue(worker);
                core.kill(worker);
                count += 1;
            }
        }
        count
    }

    /// Drops the job. No further item is begun, and the results of running items are discarded.
    pub fn cancel(&self, job: JobId) {
        let core = &mut *self.lock();
        // Items are taken back from the rings first, or workers would run them for nobody.
        core.scheduler.cancel(job, &mut core.rings);
        core.forget(job);
        self.pump(core);
    }

    /// Withdraws a single call that has not been begun. Returns false if it is too late.
    pub fn withdraw(&self, job: JobId, index: u64) -> bool {
        let core = &mut *self.lock();
        let withdrawn = core.scheduler.withdraw(job, index, &mut core.rings);
        // The item gets no result, so `deliver` never frees it.
        if withdrawn {
            let item = core.rings.items.get(&job).and_then(|items| items.find(index));
            if let Some((batch, place)) = item.filter(|_| core.has_handles) {
                let (bytes, starts) = batch.run(place, 1);
                core.notices.push(PoolNotice::Discarded(handles(&bytes[starts[0] as usize..])));
            }
            core.finish_items(job, index, 1);
        }
        self.pump(core);
        withdrawn
    }

    /// Returns how many items of the job are finished, how many there are, and whether the job is over: no more
    /// will come. Returns `None` when the job was dropped.
    pub fn progress(&self, job: JobId) -> Option<(u64, u64, bool)> {
        let mut core = self.lock();
        self.pump(&mut core);
        let count = core.rings.items.get(&job)?.count();
        Some((count - core.scheduler.unfinished(job), count, core.is_over(job)))
    }

    /// Returns the statistics of the pool.
    pub fn statistics(&self) -> PoolStatistics {
        let mut core = self.lock();
        self.pump(&mut core);
        let now = system::now();
        let mut found = PoolStatistics {
            seconds: (now - core.created_at).as_secs_f64(),
            waiting: core.jobs.keys().map(|&job| core.scheduler.unfinished(job)).sum(),
            memory: self.arena.as_ref().map_or([0; 2], |arena| [arena.capacity(), arena.used()]),
            ..core.past.clone()
        };
        for (worker, lane) in core.rings.lanes.iter().enumerate() {
            let mut spent = lane.spent();
            // Workers report the time of an item when it ends. The running item is added here, so that a long
            // one shows at once.
            spent[1] += core.scheduler.runs_for(worker, now).map_or(0, |span| span.as_nanos() as u64);
            add(&mut found.traffic, lane.traffic());
            add(&mut found.spent, spent);
            if let Some(process) = &core.processes[worker] {
                found.workers.push((process.id, spent));
            }
        }
        found
    }

    /// Runs the dispatcher thread until the pool has stopped.
    pub fn dispatch(&self) {
        system::block_signals();
        loop {
            // Read before the rings, as in `wait`: a result that arrives later changes the bell, and ends the
            // sleep.
            let bell = self.memory.pool().bell.load(Ordering::SeqCst);
            let mut core = self.lock();
            self.pump(&mut core);
            let notices = std::mem::take(&mut core.notices);
            // The last notices are delivered first: they fail the futures and callbacks that still wait.
            if notices.is_empty() && core.state == PoolState::Stopped {
                return;
            }
            // A helper watches the deadline itself, and wakes the dispatcher when it gives up its role.
            let until = if self.has_helper.load(Ordering::SeqCst) { Instant::NEVER } else { core.deadline };
            self.dispatcher_until.store(until.as_nanos(), Ordering::SeqCst);
            // The host runs Python code, which may call the pool.
            drop(core);
            if notices.is_empty() {
                self.memory.sleep(Sleeper::Dispatcher, bell, until);
            } else {
                self.host.notify(notices);
            }
        }
    }

    /// Waits until `outcome` returns a result, and pumps meanwhile. `check` is called after a signal, and
    /// twenty times a second.
    fn wait<E>(
        &self,
        outcome: impl Fn(&LockedPool) -> Option<WaitEnd>,
        deadline: Instant,
        mut check: impl FnMut() -> Result<(), E>,
    ) -> Result<WaitEnd, E> {
        let mut watch = HelperRole { pool: self, helps: false, heard: 0 };
        let mut checked = system::now();
        loop {
            // In each round, because the previous helper may have left meanwhile.
            watch.help();
            // Read the bell before the rings: a result that arrives after the rings were read rings again,
            // and the sleep below ends at once.
            let bell = self.memory.pool().bell.load(Ordering::SeqCst);
            let mut core = self.lock();
            self.pump(&mut core);
            watch.heard = bell; // what rang before this is read
            if let Some(end) = outcome(&core) {
                watch.leave(&core);
                return Ok(end);
            }
            let now = system::now();
            if now >= deadline {
                watch.leave(&core);
                return Ok(WaitEnd::TimedOut);
            }
            let until = deadline.min(checked + SIGNAL_CHECK_INTERVAL);
            let waited = if watch.helps {
                // The dispatcher leaves the scheduler's deadline to the helper.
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
            // Without the lock: `check` runs Python's signal handlers, which may call the pool.
            if waited == WaitResult::Interrupted || system::now() - checked >= SIGNAL_CHECK_INTERVAL {
                checked = system::now();
                if let Err(error) = check() {
                    watch.leave(&self.lock());
                    return Err(error);
                }
            }
        }
    }

    /// Spins briefly, then sleeps on the bell as the helper.
    fn listen(&self, bell: u32, until: Instant) -> WaitResult {
        let words = self.memory.pool();
        // A short task is answered sooner than a sleeping thread wakes. The spin doubles when it pays, and
        // halves when it does not. Relaxed: the caller reads the bell again before it reads the rings.
        for _ in 0..SPIN.load(Ordering::Relaxed) {
            if words.bell.load(Ordering::Relaxed) != bell {
                SPIN.store((SPIN.load(Ordering::Relaxed) * 2).min(SPIN_MAX), Ordering::Relaxed);
                return WaitResult::Woken;
            }
            std::hint::spin_loop();
        }
        SPIN.store((SPIN.load(Ordering::Relaxed) / 2).max(SPIN_MIN), Ordering::Relaxed);
        // A worker that rang while this thread counted as awake has woken nobody. But it has changed the
        // bell, so the sleep ends at once.
        words.awake.fetch_sub(1, Ordering::SeqCst);
        let waited = self.memory.sleep(Sleeper::Helper, bell, until);
        words.awake.fetch_add(1, Ordering::SeqCst);
        waited
    }

    /// Reads results, reports them to the scheduler, and hands out items.
    pub(super) fn pump(&self, core: &mut LockedPool) {
        let now = system::now();
        let mut arrived = false;
        for worker in 0..core.processes.len() {
            arrived |= core.read_worker(worker, now);
        }
        if std::mem::take(&mut core.has_adopted) {
            self.arena_is_used();
        }
        // After the results: they tell which workers are idle, and free the room that waiting offers need.
        core.schedule(now);
        core.announce_room();
        if arrived || !core.notices.is_empty() {
            self.tell(core);
        }
        // Not before: until the last item is finished, any worker may be needed for a retry.
        if core.state == PoolState::Closing && core.is_idle() {
            core.rings.quit();
            self.bell.ring();
        }
        core.past.pumping += (system::now() - now).as_nanos() as u64;
    }

    /// Wakes the threads that may wait for what has just happened, and the dispatcher if it has something to
    /// deliver.
    pub(super) fn tell(&self, core: &LockedPool) {
        // Counted, so that a pool without waiters pays nothing for a notification.
        if core.waiting > 0 {
            self.changed.notify_all();
        }
        if !core.notices.is_empty() {
            self.poke_dispatcher();
        }
    }

    /// Wakes the dispatcher if it would sleep past the deadline, unless the caller or a helper watches the
    /// deadline.
    fn wake_dispatcher_if_due(&self, core: &LockedPool, waits: bool) {
        let until = self.dispatcher_until.load(Ordering::SeqCst);
        if !waits && core.deadline.as_nanos() < until && !self.has_helper.load(Ordering::SeqCst) {
            self.poke_dispatcher();
        }
    }

    pub(super) fn poke_dispatcher(&self) {
        // The bell changes first: a dispatcher that is about to sleep on the old value then does not.
        self.memory.pool().bell.fetch_add(1, Ordering::SeqCst);
        self.memory.wake(Sleeper::Dispatcher);
    }

    /// Marks a missing worker as being started. Returns its number, or `None` if no worker is to be started.
    pub(super) fn claim_absent(&self) -> Option<usize> {
        let mut core = self.lock();
        if core.failure.is_some() || core.is_ending() {
            return None;
        }
        // The scheduler counts a worker as absent until `register_started`. The entry in `processes` keeps
        // another thread from starting it twice.
        let worker = core.scheduler.absent().find(|&worker| core.processes[worker].is_none())?;
        core.past.started += 1;
        core.processes[worker] = Some(WorkerProcess::default());
        Some(worker)
    }

    /// Registers a worker that `claim_absent` returned and that was started, with its process id (zero for a
    /// thread).
    pub(super) fn register_started(&self, worker: usize, id: i32) {
        let handle = if id == 0 { None } else { system::Process::open(id).ok() };
        let mut core = self.lock();
        // The worker may have ended already: a thread has reported it, a process is not found.
        let has_left = core.processes[worker].as_ref().is_some_and(|process| process.ended);
        let ended = has_left || id != 0 && handle.is_none();
        core.processes[worker] = Some(WorkerProcess { id, handle, ended, ..WorkerProcess::default() });
        core.scheduler.start(worker, system::now());
        self.pump(&mut core);
        // The new worker may have brought a deadline, and the supervisor must add it to those that it
        // watches.
        self.wake_dispatcher_if_due(&core, false);
        self.bell.ring();
    }

    /// Registers all workers as starting, so that they may be handed items. The supervisor asks the host for
    /// their process ids.
    pub fn expect(&self) {
        let mut core = self.lock();
        core.past.started += core.processes.len() as u64;
        for worker in 0..core.processes.len() {
            core.processes[worker] =
                Some(WorkerProcess { is_unidentified: true, ..WorkerProcess::default() });
            core.scheduler.start(worker, system::now());
        }
    }

    /// Registers the process id of a worker that `expect` announced.
    pub(super) fn register_pid(&self, worker: usize, id: i32) {
        let handle = system::Process::open(id).ok();
        let ended = handle.is_none();
        let mut core = self.lock();
        let process = WorkerProcess { id, handle, ended, ..WorkerProcess::default() };
        let before = core.processes[worker].replace(process);
        // The worker may run items already. It could not be killed or interrupted while its process id was
        // unknown.
        if before.is_some_and(|before| before.is_kill_pending) {
            core.kill(worker);
        } else if self.memory.is_interrupted(worker) {
            core.signal(worker, Signal::INT);
        }
    }

    /// Resets the channel of a worker that has ended. The next worker may use the channel before `register_started`
    /// registers it.
    pub(super) fn clear(&self, core: &mut LockedPool, worker: usize) {
        add(&mut core.past.traffic, core.rings.lanes[worker].traffic());
        add(&mut core.past.spent, core.rings.lanes[worker].spent());
        // `handle_exit` has adopted the extents of the worker's last results, so whatever it still owns is
        // garbage.
        if let Some(arena) = &core.arena {
            arena.sweep(worker);
        }
        core.rings.lanes[worker] = WorkerLane::new(&self.memory, worker);
        core.rings.outgoing[worker] = OutgoingItems::default();
    }

    /// Registers that the worker could not be started: the pool fails.
    pub(super) fn start_failed(&self, worker: usize, why: String) {
        let mut core = self.lock();
        core.processes[worker] = None;
        core.fail(PoolFailure::CannotStart(why));
        self.changed.notify_all();
        self.poke_dispatcher();
    }

    /// Marks the pool as failed.
    pub fn fail(&self, failure: PoolFailure) {
        self.lock().fail(failure);
        self.wake_all_waiters();
    }

    /// Registers that a worker thread has ended.
    pub fn left(&self, worker: usize) {
        if let Some(process) = &mut self.lock().processes[worker] {
            process.ended = true;
        }
        self.bell.ring();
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
    /// Returns how a wait for a result ends, or `None` if it goes on. `is_there`: whether the result has
    /// arrived.
    fn outcome(&self, is_there: bool) -> Option<WaitEnd> {
        if is_there {
            // A job that `terminate` dropped is "over" too; jobs that were finished before keep their
            // results.
            return Some(WaitEnd::Over);
        }
        if let Some(failure) = &self.failure {
            // While the pool terminates, the caller waits until the workers have ended.
            return (self.state != PoolState::Terminating).then(|| WaitEnd::Failed(failure.clone()));
        }
        (self.state == PoolState::Stopped).then_some(WaitEnd::Stopped)
    }

    /// Returns the number of the worker's claim if the worker runs an item of the job, and `item` if one is
    /// given.
    fn runs(&self, worker: usize, job: JobId, item: Option<u64>) -> Option<u64> {
        let (whose, index, claim) = self.scheduler.running(worker)?;
        (whose == job && item.is_none_or(|item| item == index)).then_some(claim)
    }

    /// Tells the host that waiting offers may enter, if there is room.
    fn announce_room(&mut self) {
        if self.backlogged.is_empty() || !self.load.has_room() {
            return;
        }
        for &job in &self.backlogged {
            if self.jobs.get_mut(&job).is_some_and(|found| found.backlog.call()) {
                self.notices.push(PoolNotice::Room(job));
            }
        }
    }

    /// Updates the backlog after an item was added: a single call no longer waits.
    fn entered(&mut self, job: JobId) {
        let Some(found) = self.jobs.get_mut(&job) else { return };
        if found.results.is_single() {
            found.backlog.entered();
            self.mind_backlog(job);
        }
    }

    fn mind_backlog(&mut self, job: JobId) {
        // `announce_room` walks through this set in every pump, so it holds only jobs that wait.
        if self.jobs.get(&job).is_none_or(|found| !found.backlog.is_waiting()) {
            self.backlogged.remove(&job);
        }
    }

    fn seal(&mut self, job: JobId) {
        if let Some(found) = self.jobs.get_mut(&job) {
            found.sealed = true;
        }
        self.conclude(job);
    }

    fn is_over(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_none_or(|found| found.sealed && self.scheduler.unfinished(job) == 0)
    }

    /// If the job is over, notifies the host, and drops an abandoned job.
    fn conclude(&mut self, job: JobId) {
        if !self.is_over(job) {
            return;
        }
        let Some(found) = self.jobs.get_mut(&job) else { return };
        found.notify(job, &mut self.notices);
        if found.abandoned {
            self.forget(job);
        }
    }

    /// Drops items that are finished, and their users of functions.
    fn finish_items(&mut self, job: JobId, first: u64, count: u64) {
        if let Some(items) = self.rings.items.get_mut(&job) {
            items.finished(first, count, |function| self.rings.functions.release(function));
        }
        self.load.remove(job, first..first + count);
    }

    fn forget(&mut self, job: JobId) {
        self.scheduler.close(job);
        self.load.remove(job, 0..u64::MAX);
        self.backlogged.remove(&job);
        let items = self.rings.items.remove(&job).unwrap_or_default();
        items.functions().for_each(|function| self.rings.functions.release(function));
        items.messages().for_each(|messages| self.discard(messages));
        if let Some(mut found) = self.jobs.remove(&job) {
            found.results.messages().for_each(|messages| self.discard(messages));
            found.notify(job, &mut self.notices);
        }
    }

    /// Has the host release the objects of messages that nobody will read.
    fn discard(&mut self, messages: &[u8]) {
        let found = if self.has_handles { handles(messages) } else { Vec::new() };
        if !found.is_empty() {
            self.notices.push(PoolNotice::Discarded(found));
        }
    }

    /// Returns whether no work is left, or the pool has failed.
    pub(super) fn is_idle(&self) -> bool {
        self.failure.is_some()
            || self.jobs.iter().all(|(&job, found)| {
                // The stream of single calls is never sealed: a pool that closes takes no more of them.
                (found.sealed || found.results.is_single())
                    && !found.backlog.is_waiting()
                    && self.scheduler.unfinished(job) == 0
            })
    }

    /// Returns whether workers are expected to end.
    pub(super) fn is_ending(&self) -> bool {
        match self.state {
            PoolState::Running => false,
            PoolState::Closing => self.is_idle(),
            PoolState::Terminating | PoolState::Stopped => true,
        }
    }

    fn deliver(&mut self, job: JobId, run: ResultRun) {
        if !self.jobs.contains_key(&job) {
            self.discard(&run.bytes);
            return;
        }
        self.finish_items(job, run.first, run.count);
        self.past.done += run.count;
        let Some(found) = self.jobs.get_mut(&job) else { return };
        found.results.put(run, |message| {
            if self.has_handles {
                self.notices.push(PoolNotice::Discarded(handles(message)));
            }
        });
        // A sorted job has nothing to fetch while an earlier result is missing.
        if found.results.has(None) {
            found.notify(job, &mut self.notices);
        }
        self.conclude(job);
    }

    /// Reads a worker's results and claims, and continues a large message to it. Returns whether results had
    /// arrived.
    pub(super) fn read_worker(&mut self, worker: usize, now: Instant) -> bool {
        if self.processes[worker].is_none() {
            return false;
        }
        let mut arrived = false;
        while self.rings.lanes[worker].has_results() && self.read(worker) {
            arrived = true;
        }
        if arrived {
            // Once for all results, because the release may have to wake the worker.
            self.rings.lanes[worker].release();
            self.scheduler.measure(worker, now);
        }
        // Read after the results, so that the count includes the claim of each result that was read.
        let claimed = self.rings.lanes[worker].claimed();
        self.scheduler.claimed(worker, claimed, now);
        self.rings.outgoing[worker].go_on(&mut self.rings.lanes[worker]);
        arrived
    }

    fn read(&mut self, worker: usize) -> bool {
        // Results carry no index: a worker answers in order, so they belong to the oldest items that it was
        // handed.
        let piece = self.scheduler.front(worker);
        let mut bytes = Vec::new();
        let mut found = piece.map_or_else(ReadRun::default, |piece| {
            self.rings.lanes[worker].read_run(piece.count, &mut bytes)
        });
        // A pad, a fragment or a report of failure ends a run, and is read by itself.
        if found.count == 0 {
            match self.rings.lanes[worker].read_one() {
                ReaderResult::Message(header, body) if header.kind == BodyKind::Broken => {
                    let failure = PoolFailure::Initializer(body.into());
                    self.fail(failure);
                    return true;
                }
                ReaderResult::Message(header, body) => {
                    append(&mut bytes, header.kind, 0, body);
                    found = ReadRun { count: 1, has_parcels: header.kind == BodyKind::Parcel };
                }
                ReaderResult::Nothing => {
                    self.rings.lanes[worker].release(); // fragments were read: their space is free for more
                    return false;
                }
                ReaderResult::Nonsense => {
                    // The worker has overwritten the shared memory, so nothing that it writes can be trusted.
                    self.kill(worker);
                    return false;
                }
            }
        }
        let Some(piece) = piece else { return false };
        // Taken over at once, or the sweep would free them if the worker dies before the results are fetched.
        let slots = if found.has_parcels { self.adopt(worker, &bytes) } else { Some(VecDeque::new()) };
        let Some(slots) = slots else {
            self.kill(worker); // it sent extents that it does not own
            return false;
        };
        self.has_adopted |= found.has_parcels;
        self.scheduler.finished(worker, found.count);
        self.deliver(piece.job, ResultRun { first: piece.first, count: found.count, bytes, slots });
        true
    }

    /// Takes over the arena extents that these results of a worker refer to. Returns `None` if one is not the
    /// worker's.
    fn adopt(&self, worker: usize, mut bytes: &[u8]) -> Option<VecDeque<OwnedExtent>> {
        let mut slots = VecDeque::new();
        while !bytes.is_empty() {
            let (header, body, rest) = split(bytes)?;
            if header.kind == BodyKind::Parcel {
                for (mode, place) in parcel::places(body)? {
                    if mode == PartMode::Owned {
                        let arena = self.arena.as_ref()?;
                        slots.push_back(arena.adopt(&place, ArenaParty::Worker(worker))?);
                    }
                }
            }
            bytes = rest;
        }
        Some(slots)
    }

    fn schedule(&mut self, now: Instant) {
        if self.failure.is_none() {
            self.scheduler.poll(now, &mut self.rings);
        }
        // The scheduler sees only the rings, so its kills are carried out here.
        for worker in std::mem::take(&mut self.rings.overdue) {
            self.kill(worker);
        }
        self.deadline = self.scheduler.deadline(now);
    }

    /// Kills a worker, and the programs that it has started.
    pub(super) fn kill(&mut self, worker: usize) {
        if let Some(process) = &mut self.processes[worker] {
            process.is_kill_pending = process.is_unidentified;
            if let Some(handle) = process.handle.as_ref().filter(|_| !process.ended) {
                handle.signal(Signal::STOP);
                system::kill_descendants(process.id);
            }
        }
        self.signal(worker, Signal::KILL);
    }

    pub(super) fn signal(&self, worker: usize, signal: Signal) {
        if let Some(handle) = self.processes[worker].as_ref().and_then(|process| process.handle.as_ref()) {
            handle.signal(signal);
        }
    }

    /// Returns whether the worker can be sent signals, now or as soon as its process id is known.
    fn is_process(&self, worker: usize) -> bool {
        self.processes[worker]
            .as_ref()
            .is_some_and(|process| process.handle.is_some() || process.is_unidentified)
    }

    /// Handles the end of a worker: reads its last results, and settles the item that it was running.
    pub(super) fn handle_exit(&mut self, worker: usize, status: Option<i32>, now: Instant) {
        #[cfg(feature = "mutants")]
        let reads = self.scheduler.mutant() != Some(super::scheduler::PoolMutant::Unread);
        #[cfg(not(feature = "mutants"))]
        let reads = true;
        // A worker may have published results just before it died. Unread, their items would run again.
        if reads {
            self.read_worker(worker, now);
        }
        let Some(process) = self.processes[worker].take() else { return };
        // An exit code, unlike a signal, means that the worker's own start has failed, as when a script lacks
        // its `__main__` guard.
        let failed_start = status.filter(|&status| status > 0 && !self.rings.lanes[worker].is_ready());
        if let Some(code) = failed_start.filter(|_| process.id != 0) {
            // Every replacement would fail in the same way.
            let why = format!("worker {} ended with exit code {code} before it could work", process.id);
            self.fail(PoolFailure::CannotStart(why));
        }
        if self.scheduler.stage(worker) == WorkerStage::Working {
            if self.is_ending() {
                self.scheduler.give_up(worker);
            } else {
                self.past.deaths += 1;
            }
        }
        let signal = status.filter(|&status| status < 0).map_or(0, |status| -status);
        match self.scheduler.died(worker, now) {
            Some(ItemVerdict::Died { job, index }) => self.deliver(job, died(index, process.id, signal)),
            Some(ItemVerdict::TimedOut { job, index }) => self.deliver(job, timed_out(index, process.id)),
            None => {}
        }
        if self.scheduler.is_hopeless() {
            self.fail(PoolFailure::Hopeless(process.id, signal));
        }
    }

    /// Marks the pool as failed, and has the host look at all jobs that it observes.
    fn fail(&mut self, failure: PoolFailure) {
        // The first failure is the cause; later ones are likely to follow from it.
        self.failure.get_or_insert(failure);
        for (&job, found) in &mut self.jobs {
            found.notify(job, &mut self.notices);
        }
    }
}

fn add<const N: usize>(to: &mut [u64; N], more: [u64; N]) {
    for (sum, value) in to.iter_mut().zip(more) {
        *sum += value;
    }
}

/// The role of the helper, which at most one thread has.
struct HelperRole<'a> {
    pool: &'a Pool,
    helps: bool,
    heard: u32,
}

impl HelperRole<'_> {
    fn help(&mut self) {
        if !self.helps && !self.pool.has_helper.swap(true, Ordering::SeqCst) {
            self.helps = true;
            self.pool.memory.pool().awake.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// Gives up the role, and wakes the dispatcher if a ring of the bell or a deadline would be missed
    /// otherwise.
    fn leave(&mut self, core: &LockedPool) {
        if !self.helps {
            return;
        }
        self.helps = false;
        let words = self.pool.memory.pool();
        words.awake.fetch_sub(1, Ordering::SeqCst);
        self.pool.has_helper.store(false, Ordering::SeqCst);
        // Checked after `awake` has gone down: a worker that rings from now on wakes the dispatcher itself.
        let until = self.pool.dispatcher_until.load(Ordering::SeqCst);
        if words.bell.load(Ordering::SeqCst) != self.heard || core.deadline.as_nanos() < until {
            self.pool.poke_dispatcher();
        }
        if core.waiting > 0 {
            self.pool.changed.notify_all(); // another waiting thread may become the helper
        }
    }
}

/// How often a waiting thread checks for a signal that did not wake it.
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Iterations of the helper's spin before it sleeps: at most some 10 µs.
static SPIN: AtomicU32 = AtomicU32::new(SPIN_MAX);
const SPIN_MAX: u32 = 1000;
const SPIN_MIN: u32 = 32;
