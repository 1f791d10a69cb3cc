//! A running pool: connects the scheduler to real ring buffers, processes and threads.
//!
//! To *pump* is to read results, report them to the scheduler and hand out items. Any thread that holds the
//! pool's main lock (the *core's lock*) may pump. A user thread pumps when it submits work, so that a task
//! reaches an idle worker without involving another thread. A user thread also pumps while it waits for
//! results, so that a result reaches it with a single wake-up. That thread is called the *helper*. The
//! *dispatcher* thread pumps when no other thread does, and tells Python about finished jobs and items. The
//! *supervisor* thread detects that workers have ended and starts replacements. The dispatcher and the
//! supervisor never hold the core's lock while they are attached to the Python interpreter.
//!
//! - `jobs`: adding items and fetching results.
//! - `pump`: reading results from the rings and assigning items to workers.
//! - `waiting`: putting threads to sleep and waking them.
//! - `direct`: delivering a call's result straight to the thread that waits for it, bypassing the dispatcher.
//! - `workers`, `supervisor`: starting, signalling and ending workers.
//! - `statistics`: counters and timings.
#![forbid(unsafe_code)]

mod direct;
mod jobs;
mod pump;
mod statistics;
mod supervisor;
mod waiting;
mod workers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;

use coterie_core::base::time::Instant;
pub use direct::DirectWait;
use jobs::PoolJobState;
pub use statistics::PoolStatistics;
pub use waiting::SIGNAL_CHECK_INTERVAL;

use super::arena::{Arena, ArenaParty, ExtentKeeper};
use super::backlog::EncodedLoad;
use super::channel::PoolMemory;
use super::locked;
use super::outgoing::RingLanes;
use super::scheduler::{JobId, PoolSettings, Scheduler};
use super::system::{self, SleepBell};

/// The calls into Python that a pool makes. The core's lock is never held during a call.
pub trait PoolHost: Send + Sync {
    /// Starts the worker. Returns its process id (zero for a thread), or the reason why it could not be
    /// started.
    fn start(&self, worker: usize) -> Result<i32, String>;
    /// Reaps a worker that has ended. Returns its exit status as `subprocess` reports it (negative for a
    /// signal), or `None` if the status is unknown.
    fn reap(&self, worker: usize) -> Option<i32>;
    /// Tells Python that the pool is ending: all workers were told to exit, and none will be started or
    /// reaped from now on.
    fn dismiss(&self);
    /// Delivers notices to Python.
    fn notify(&self, notices: Vec<PoolNotice>);
    /// Calls the work of the thread that delivers notices, with any set-up and clean-up around it.
    fn run_dispatcher(&self, work: &dyn Fn()) {
        work();
    }
}

/// An event that one of the pool's threads reports to Python.
#[derive(Clone, Debug)]
pub enum PoolNotice {
    /// A job has results to fetch, or is over. Sent only for jobs that were opened with `is_observed`.
    Results(JobId),
    /// There is room for the job's waiting offers; see [`Pool::next_waiting`].
    Room(JobId),
    /// Items or results were dropped, so the host must release the Python objects behind these handles. Some
    /// of the objects may have been removed from the host's object table already.
    Discarded(Vec<u64>),
    /// The results of a map keep repeating a large object of the class with this name. Sent at most once.
    Repeats(String),
    /// The body of a [`BodyKind::Unfetched`](crate::message::BodyKind::Unfetched) message.
    Unfetched(Vec<u8>),
}

/// Why a pool has failed.
#[derive(Clone, Debug)]
pub enum PoolFailure {
    /// Workers keep dying while they start. Holds the process id of the last worker to die,
    /// and the signal that killed it (zero if there was no signal).
    Hopeless(i32, i32),
    /// The initializer raised this exception (pickled).
    Initializer(Arc<[u8]>),
    /// The initializer raised an exception in a worker thread. Holds the handle of the exception object.
    Object(u64),
    /// No worker can be started. Holds the reason.
    CannotStart(String),
}

/// The stages of a pool's life cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PoolState {
    /// The pool accepts work.
    #[default]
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

/// A worker that was started: a process or a thread.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "different threads set them, in any order")]
struct WorkerProcess {
    id: i32,
    handle: Option<system::Process>,
    /// Whether the worker is known to have ended: its thread reported its exit, or `Process::adopt` failed.
    ended: bool,
    /// Whether some thread is starting the worker. The supervisor ignores the worker's exit until that is done.
    is_claimed: bool,
    /// Whether the worker is being started and may be handed items, though its process id is not known yet.
    is_unidentified: bool,
    /// Whether the worker must be killed as soon as its process id is known.
    is_kill_pending: bool,
}

/// A pool, shared by its Python handle, its supervisor and dispatcher threads, and worker threads.
pub struct Pool {
    memory: Arc<PoolMemory>,
    arena: Option<Arc<Arena>>,
    /// Whether the supervisor has been told that the arena is in use. If so, it trims the arena periodically.
    uses_arena: AtomicBool,
    core: Mutex<LockedPool>,
    /// Notified when a condition that a thread waits for may have changed.
    changed: Condvar,
    /// Wakes the supervisor.
    bell: SleepBell,
    /// Whether a user thread is sleeping on `PoolWords::bell`. That thread is the helper; there is at most one.
    has_helper: AtomicBool,
    /// The time at which the dispatcher's sleep times out, in nanoseconds.
    dispatcher_until: AtomicU64,
    host: Arc<dyn PoolHost>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Held by the thread that joins `threads`.
    joining: Mutex<()>,
}

/// The state that the core's lock protects.
#[derive(Default)]
struct LockedPool {
    scheduler: Scheduler,
    rings: RingLanes,
    arena: Option<Arc<Arena>>,
    /// Whether the pool has taken ownership of any of a worker's arena extents since `pump` last finished.
    has_adopted: bool,
    jobs: BTreeMap<JobId, PoolJobState>,
    load: EncodedLoad,
    /// The jobs that have submitted work waiting for room in the pool.
    backlogged: BTreeSet<JobId>,
    next_job: JobId,
    processes: Vec<Option<WorkerProcess>>,
    /// How many worker slots have ever been filled. The supervisor starts replacements only in these slots.
    size: usize,
    state: PoolState,
    failure: Option<PoolFailure>,
    notices: Vec<PoolNotice>,
    /// Whether [`PoolNotice::Repeats`] has been sent.
    has_reported_repeats: bool,
    /// Whether items and results are passed as object handles. This is the case when workers are threads.
    has_handles: bool,
    /// The accumulated statistics of workers that have ended, plus the pool-wide counters.
    past: PoolStatistics,
    created_at: Instant,
    /// How many threads wait on `Pool::changed`.
    waiting: u32,
    /// The latest time by which some thread must pump.
    deadline: Instant,
    terminated_at: Option<Instant>,
}

impl Pool {
    /// Returns a pool that has no workers yet.
    pub fn new(memory: PoolMemory, settings: PoolSettings, host: Arc<dyn PoolHost>) -> io::Result<Arc<Self>> {
        let memory = Arc::new(memory);
        let arena = Arena::open(&memory, ArenaParty::Pool);
        let core = LockedPool {
            scheduler: Scheduler::new(settings),
            rings: RingLanes::new(&memory),
            arena: arena.clone(),
            load: EncodedLoad::new(settings.workers, arena.as_ref().map_or(0, |arena| arena.capacity())),
            processes: (0..settings.workers).map(|_| None).collect(),
            has_handles: !memory.is_shared(),
            created_at: system::now(),
            deadline: Instant::NEVER,
            ..LockedPool::default()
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
            joining: Mutex::new(()),
        }))
    }

    /// Returns whether this process created the pool. A forked child must call no other method: the lock may
    /// be held forever.
    pub fn is_ours(&self) -> bool {
        self.memory.mapping.is_ours()
    }

    /// The shared memory.
    pub fn memory(&self) -> &Arc<PoolMemory> {
        &self.memory
    }

    /// Returns the arena for large buffers; there is none when workers are threads.
    pub fn arena(&self) -> Option<&Arc<Arena>> {
        self.arena.as_ref()
    }

    /// Marks the arena as used and wakes the supervisor, which keeps trimming the arena periodically until it is empty.
    fn arena_is_used(&self) {
        // Wake the supervisor only if the flag was clear. While it is set, the supervisor wakes on its own timer.
        if !self.uses_arena.swap(true, Ordering::SeqCst) {
            self.bell.ring();
        }
    }

    fn lock(&self) -> MutexGuard<'_, LockedPool> {
        locked(&self.core)
    }

    /// Adds a function definition with a reference count of one. `kept` holds the arena extents that the
    /// definition refers to. Returns the function's number, or `None` if there are too many functions.
    pub fn define(&self, definition: &[u8], kept: Vec<ExtentKeeper>) -> Option<u32> {
        self.lock().rings.functions.define(definition, kept)
    }

    /// Returns the function definitions that have become unreferenced since this method was last called.
    /// Always empty if workers are processes.
    pub fn freed(&self) -> Vec<Arc<[u8]>> {
        self.lock().rings.functions.freed()
    }

    /// Releases a reference to a function.
    pub fn release(&self, function: u32) {
        self.lock().rings.functions.release(function);
    }

    /// Stops accepting work. The pool stops when all items are finished.
    pub fn close(&self) {
        let mut core = self.lock();
        if core.state == PoolState::Running {
            core.state = PoolState::Closing;
            // End all direct waits (`direct.rs`). A result that a thread waits for directly is not reported
            // to Python, but Python must learn of all results before the dispatcher ends.
            for job in core.jobs.keys().copied().collect::<Vec<_>>() {
                core.end_direct_wait(job);
            }
        }
        self.pump(&mut core);
        self.bell.ring();
    }

    /// Ends all workers at once. Unfinished items never finish.
    pub fn terminate(&self) {
        let core = &mut *self.lock();
        if core.state != PoolState::Stopped {
            core.state = PoolState::Terminating;
        }
        // Completed jobs keep their results, because callers may still fetch them.
        for job in core.jobs.keys().copied().collect::<Vec<_>>() {
            if !core.is_over(job) {
                // Worker threads, and worker processes that survive SIGTERM, must not start the items in their rings.
                core.scheduler.interrupt(job, &mut core.rings);
                core.forget(job);
            }
        }
        core.rings.quit();
        self.wake_waiters(core);
        // Wake the supervisor, which sends the termination signals to the workers.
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

    /// Marks the pool as failed.
    pub fn fail(&self, failure: PoolFailure) {
        self.lock().fail(failure);
        self.wake_all_waiters();
    }
}

impl LockedPool {
    /// Returns whether workers are expected to end.
    fn is_ending(&self) -> bool {
        match self.state {
            PoolState::Running => false,
            PoolState::Closing => self.is_idle(),
            PoolState::Terminating | PoolState::Stopped => true,
        }
    }

    /// Marks the pool as failed, and sends the host a notice for each job opened with `is_observed`.
    fn fail(&mut self, failure: PoolFailure) {
        // The first failure is the cause; later ones are likely to follow from it.
        self.failure.get_or_insert(failure);
        for (&job, state) in &mut self.jobs {
            state.notify(job, &mut self.notices);
        }
    }
}
