//! A simulation: one thread, one event queue, virtual time.

mod effects;
mod injection;
mod lifecycle;
mod run;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::clock::Clock;
use super::faults::{Fault, FaultKind, FaultPlan, HealedFaults, LEADER};
use super::host::{LoadAction, NoApplication, SimulatedHost, WorldLoad, WorldWatch};
use super::latency::{Draw, nanos};
use super::medium::{Medium, ValueMedium};
use super::network::LinkTable;
use super::process::{DiskState, ProcessAlarms, SimulatedProcess};
use super::queue::EventQueue;
use super::settings::WorldSettings;
use super::statistics::WorldStatistics;
use super::trace::{Fingerprint, Trace, TraceDigest, TraceVerb};
use crate::base::describe::Describe as _;
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Outbox, PeerLink, Protocol};
use crate::base::random::{GOLDEN, Random, mix};
use crate::base::time::Instant;
use crate::verification::check::{Checked, Violation};

/// Simulated processes that run the protocol `P` with the application `H`. `M` connects them to the simulated
/// network and disk, the watcher `W` checks invariants, and the load generator `L` sends requests.
///
/// The same settings give the same simulation, event by event, on every platform.
pub struct World<
    P: Fingerprint,
    H: SimulatedHost<P> = NoApplication,
    W = (),
    L = (),
    M: Medium<P> = ValueMedium,
> {
    seed: u64,
    now: u64,
    step: u64,
    queue: EventQueue<PlannedEvent<P, M>>,
    processes: Vec<SimulatedProcess<P, H, M, PlannedEvent<P, M>>>,
    clocks: Vec<Clock>,
    links: LinkTable,
    plan: FaultPlan,
    /// The active faults, keyed by their index in the plan. A target such as "the current leader" is resolved
    /// when the fault begins, and the result is stored here.
    active: BTreeMap<usize, FaultKind>,
    sync: Draw,
    apply: Draw,
    /// The poll interval minus one. A process polls at each time `t` with `t & poll_mask == phases[node] & poll_mask`.
    poll_mask: u64,
    phases: Vec<u64>,
    hints: bool,
    factory: Box<dyn FnMut(NodeId) -> P + Send>,
    watch: W,
    load: L,
    load_actions: Vec<LoadAction<P>>,
    /// One byte per request: the flags `DIRECT` and `ANSWERED`.
    requests: Vec<u8>,
    host_requests: u64,
    /// The id of the last message. It wraps around, long after any trace has dropped the earlier message.
    last_message: u32,
    answers: BTreeMap<RequestId, Result<P::Answer, P::Error>>,
    outbox: Outbox<P>,
    digest: TraceDigest,
    pub(super) trace: Trace,
    statistics: WorldStatistics,
    failure: Option<WorldFailure>,
    /// Whether [`WorldLoad::begin`] has been called.
    begun: bool,
}

/// A violated invariant, with the time and the process at which the violation was noticed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("seed {seed}, step {step}, {:?} after the start, {node:?}: {violation}", at.since(Instant::ZERO))]
pub struct WorldFailure {
    /// The seed of the simulation.
    pub seed: u64,
    /// The number of inputs that had been handled.
    pub step: u64,
    /// The simulated time.
    pub at: Instant,
    /// The process whose action revealed the violation.
    pub node: NodeId,
    /// The invariant that was violated, and how.
    pub violation: Violation,
}

/// An event in the queue. `node` is the index of the affected process, or `WORLD`.
struct PlannedEvent<P: Protocol, M: Medium<P>> {
    node: u32,
    pending: WorldEvent<P, M>,
}

/// The `node` of an event that affects no single process.
const WORLD: u32 = u32::MAX;

enum WorldEvent<P: Protocol, M: Medium<P>> {
    Message { id: u32, from: u32, sent: u64, parcel: M::Parcel },
    Own { id: u32, incarnation: u32, message: P::Message },
    Expire { incarnation: u32, timer: P::Timer, generation: u32 },
    Request { id: RequestId, request: P::Request },
    Applied { incarnation: u32, id: RequestId, request: P::Request },
    Hint { peer: u32, link: PeerLink },
    Synced { incarnation: u32, count: u64 },
    Start,
    Crash { incarnation: u32 },
    Begin(u32),
    End(u32),
    Wake(u64),
}

/// The maximum number of inputs between two `flush` calls. Each batch gets a random limit in `1..=BATCH_MAX`.
const BATCH_MAX: u64 = 8;
/// Request ids at or above this value are reserved for requests that applications make.
const HOST: u64 = 1 << 63;
/// The flags in a byte of `requests`. `DIRECT` means that the request was made by [`World::request`], and `ANSWERED`
/// that it was answered.
const DIRECT: u8 = 1;
const ANSWERED: u8 = 4;

/// The purposes of the random streams. A stream is keyed by the simulation's seed, its purpose, and the
/// process or fault that it serves.
#[derive(Clone, Copy)]
enum RandomStream {
    Links = 1,
    Disk,
    Batches,
    Hints,
    Machine,
    Crash,
    Clock,
    Phase,
    Fault,
    Inbox,
    Aim,
    Journal,
    Recovery,
}

fn stream(seed: u64, stream: RandomStream, key: u64) -> Random {
    let word = mix(seed ^ (stream as u64).wrapping_mul(GOLDEN));
    // Derive each stream from its key, not from another stream. Then the number of draws from one stream never changes
    // the values in another.
    Random::new(mix(word ^ key.wrapping_mul(0xd6e8_feb8_6659_fd93))).split()
}

fn process<P: Protocol, H: SimulatedHost<P>, M: Medium<P>, I>(
    seed: u64,
    index: u64,
) -> SimulatedProcess<P, H, M, I> {
    SimulatedProcess {
        id: NodeId(index + 1),
        incarnation: 0,
        alive: None,
        host_disk: H::Disk::default(),
        alarms: ProcessAlarms::new(),
        journal: M::journal(stream(seed, RandomStream::Journal, index).word()),
        disk: DiskState::default(),
        syncs: stream(seed, RandomStream::Disk, index),
        promises: VecDeque::new(),
        applied: 0,
        batches: stream(seed, RandomStream::Batches, index),
        hints: stream(seed, RandomStream::Hints, index),
        pauses: 0,
        inbox: Vec::new(),
        outages: 0,
        doomed: None,
        healed: HealedFaults::default(),
        damaged: false,
        part: None,
    }
}

fn clock(settings: &WorldSettings, index: u64) -> Clock {
    let mut random = stream(settings.seed, RandomStream::Clock, index);
    let mut clock = Clock::new(random.below(nanos(settings.skew_max).saturating_add(1)));
    let bound = settings.drift_ppm_max.clamp(0, 900_000);
    clock.set_drift(0, random.below(2 * bound as u64 + 1) as i64 - bound);
    clock
}

impl<P: Fingerprint> World<P> {
    /// Creates a simulation with no applications, no watcher and no load generator.
    pub fn new(settings: WorldSettings, factory: impl FnMut(NodeId) -> P + Send + 'static) -> Self {
        Self::with(settings, factory, (), ())
    }
}

impl<P: Fingerprint, H: SimulatedHost<P>, W, L> World<P, H, W, L> {
    /// Puts the records of an earlier run on the disks, in the order of the ids. Call it before the first step.
    pub fn store(&mut self, disks: Vec<Vec<P::Record>>) {
        for (process, records) in self.processes.iter_mut().zip(disks) {
            process.journal.durable = records;
        }
    }
}

impl<P, H, W, L, M> World<P, H, W, L, M>
where
    P: Fingerprint,
    H: SimulatedHost<P>,
    W: WorldWatch<P, H>,
    L: WorldLoad<P>,
    M: Medium<P>,
{
    /// Creates a simulation with applications, a watcher, a load generator and a medium.
    pub fn with(
        settings: WorldSettings,
        factory: impl FnMut(NodeId) -> P + Send + 'static,
        watch: W,
        load: L,
    ) -> Self {
        let WorldSettings { seed, members, .. } = settings;
        // Round the interval up to a power of two, so that finding the next poll needs only a mask and no division.
        let poll_mask = nanos(settings.poll).checked_next_power_of_two().unwrap_or(1) - 1;
        let mut world = Self {
            seed,
            now: 0,
            step: 0,
            queue: EventQueue::new(),
            processes: (0..members).map(|index| process(seed, index)).collect(),
            clocks: (0..members).map(|index| clock(&settings, index)).collect(),
            links: LinkTable::new(&settings.network, members as usize, stream(seed, RandomStream::Links, 0)),
            plan: FaultPlan::none(),
            active: BTreeMap::new(),
            sync: settings.disk.sync.into(),
            apply: settings.apply.into(),
            poll_mask,
            // Each process polls at its own offset within the interval, so that the processes do not all
            // handle their inputs at the same instant.
            phases: (0..members).map(|index| stream(seed, RandomStream::Phase, index).word()).collect(),
            hints: settings.network.hints,
            factory: Box::new(factory),
            watch,
            load,
            load_actions: Vec::new(),
            requests: Vec::new(),
            host_requests: 0,
            last_message: 0,
            answers: BTreeMap::new(),
            outbox: Outbox::new(),
            digest: TraceDigest::default(),
            trace: Trace::new(settings.trace_rows, settings.record),
            statistics: WorldStatistics::default(),
            failure: None,
            begun: false,
        };
        // A process starts at its first poll, so a fault at time 0 usually begins before the process starts.
        for node in 0..members as usize {
            world.push(0, node, WorldEvent::Start);
        }
        for fault in settings.faults.faults {
            world.inject(fault);
        }
        world
    }

    /// Runs for `length` of simulated time, or until an invariant is violated.
    pub fn run(&mut self, length: Duration) -> Result<(), WorldFailure> {
        self.run_until(length, |_| false).map(drop)
    }

    /// Runs until `done` returns true or `limit` of simulated time has passed. Returns whether `done`
    /// returned true. Stops early if an invariant is violated.
    pub fn run_until(
        &mut self,
        limit: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, WorldFailure> {
        let end = self.now.saturating_add(nanos(limit));
        while self.failure.is_none() {
            if done(self) {
                return Ok(true);
            }
            if !self.advance(end) {
                self.now = end;
                return Ok(done(self));
            }
        }
        self.check().map(|()| false)
    }

    /// Handles the next event. Returns false if no event is pending or an invariant was violated.
    pub fn step(&mut self) -> bool {
        self.failure.is_none() && self.advance(u64::MAX)
    }

    /// Handles the next event, unless it is due more than `length` after the simulation's start.
    pub fn step_within(&mut self, length: Duration) -> bool {
        self.failure.is_none() && self.advance(nanos(length))
    }

    /// Returns the first violation, if the watcher has found any.
    pub fn check(&self) -> Result<(), WorldFailure> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Runs the final check `last` on the watcher, and returns the first violation if there is one.
    pub fn finish(&mut self, last: impl FnOnce(&W, Instant) -> Checked) -> Result<(), WorldFailure> {
        let verdict = last(&self.watch, self.now());
        // A final check belongs to no process, so the failure names the first process.
        self.judge(0, verdict);
        self.check()
    }

    /// Sends a request to `node` now and returns its id. Pass the id to [`World::answer`] to get the answer.
    pub fn request(&mut self, node: NodeId, request: P::Request) -> RequestId {
        self.requests.push(DIRECT);
        let id = RequestId(self.requests.len() as u64 - 1);
        self.asked(node, id, request);
        id
    }

    /// Returns the answer to a request sent with [`World::request`], or `None` if there is none yet.
    pub fn answer(&self, id: RequestId) -> Option<&Result<P::Answer, P::Error>> {
        self.answers.get(&id)
    }

    /// Adds a fault to the plan. If its start time has already passed, the fault begins now.
    pub fn inject(&mut self, fault: Fault) {
        let fault_index = self.plan.faults.len() as u32;
        self.schedule(fault.start, WorldEvent::Begin(fault_index));
        if fault.end() < Instant::NEVER {
            self.schedule(fault.end(), WorldEvent::End(fault_index));
        }
        self.plan.push(fault);
    }

    /// Starts a fault of the given kind now. The fault lasts for `length`.
    pub fn strike(&mut self, length: Duration, kind: FaultKind) {
        self.inject(Fault::new(Duration::from_nanos(self.now), length, kind));
    }

    /// Crashes `node` now, between two inputs. A process that has not started yet stays down until its restart.
    pub fn crash(&mut self, node: NodeId) {
        let Some(index) = self.index(node) else { return };
        let process = &mut self.processes[index];
        if process.incarnation == 0 {
            process.outages += 1;
        }
        self.crash_process(index);
    }

    /// Restarts `node` if it is down, even if a fault would otherwise keep it down.
    pub fn restart(&mut self, node: NodeId) {
        if let Some(index) = self.index(node) {
            self.processes[index].outages = 0;
            self.start_process(index);
        }
    }

    /// Pauses `node` until [`World::go_on`]. Its inputs wait in the meantime.
    pub fn pause(&mut self, node: NodeId) {
        if let Some(index) = self.index(node) {
            let kind = FaultKind::Pause { node };
            // Record the pause in the trace, which diagrams are drawn from, but not in the digest. The pause
            // still changes the digest, because it delays inputs.
            self.record_row(TraceVerb::Begin.of_fault(&kind), &kind);
            self.trace.set_value(&kind.describe());
            self.processes[index].pauses += 1;
        }
    }

    /// Ends a pause.
    pub fn go_on(&mut self, node: NodeId) {
        if let Some(index) = self.index(node) {
            let kind = FaultKind::Pause { node };
            if self.processes[index].pauses > 0 {
                self.record_row(TraceVerb::End.of_fault(&kind), &kind);
                self.trace.set_value(&kind.describe());
            }
            // When a pause ends, the queued inputs are shuffled. The seed is normally the fault's key, but
            // this pause is not in the plan and has no key, so use the step number.
            self.end_process_fault(index, &kind, self.step);
        }
    }

    /// Starts a fault now that lasts indefinitely. If it is a partition of any kind, [`World::heal`] ends it.
    pub fn cut(&mut self, kind: FaultKind) {
        let fault_index = self.plan.faults.len();
        self.plan.push(Fault::new(Duration::from_nanos(self.now), Fault::FOR_EVER, kind));
        // Bypass the event queue, so that the fault also affects the events that are already due.
        self.begin_fault(fault_index);
    }

    /// Ends all active partitions that have no scheduled end.
    pub fn heal(&mut self) {
        for fault_index in 0..self.plan.faults.len() {
            let fault = &mut self.plan.faults[fault_index];
            let parts = matches!(
                fault.kind,
                FaultKind::Partition { .. } | FaultKind::OneWay { .. } | FaultKind::Bridge { .. }
            );
            if parts && fault.start.as_nanos() <= self.now && fault.end() == Instant::NEVER {
                // Record the actual length in the plan, so that a replay of the plan heals at the same time.
                fault.length = Instant::from_nanos(self.now) - fault.start;
                if self.active.contains_key(&fault_index) {
                    self.end_fault(fault_index);
                } else {
                    // The fault's begin event is due but still in the queue, so the end event must be queued behind it.
                    self.schedule(self.now(), WorldEvent::End(fault_index as u32));
                }
            }
        }
    }

    /// Returns the number of inputs handled so far. Each call to a machine's [`Protocol`] method counts as
    /// one input, except for `flush`.
    pub const fn steps(&self) -> u64 {
        self.step
    }

    /// The seed.
    pub const fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the simulated time.
    pub const fn now(&self) -> Instant {
        Instant::from_nanos(self.now)
    }

    /// Returns the time that the clock of `node` shows.
    pub fn clock(&mut self, node: NodeId) -> Instant {
        let now = self.now;
        self.index(node).map_or(Instant::from_nanos(now), |index| self.clocks[index].read(now))
    }

    /// Returns the ids of all processes.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone + use<P, H, W, L, M> {
        (1..=self.processes.len() as u64).map(NodeId)
    }

    /// Returns the protocol machine of `node`, or `None` while the process is down.
    pub fn machine(&self, node: NodeId) -> Option<&P> {
        self.processes.get(self.index(node)?)?.alive.as_ref().map(|(machine, _)| machine)
    }

    /// Returns the application of `node`, or `None` while the process is down.
    pub fn host(&self, node: NodeId) -> Option<&H> {
        self.processes.get(self.index(node)?)?.alive.as_ref().map(|(_, host)| host)
    }

    /// The watcher that checks this simulation.
    pub const fn watch(&self) -> &W {
        &self.watch
    }

    /// Returns the watcher, so that its expectations can be changed.
    pub const fn watch_mut(&mut self) -> &mut W {
        &mut self.watch
    }

    /// Returns the process that the watcher regards as the leader, if there is one.
    pub fn leader(&self) -> Option<NodeId> {
        self.watch.target(LEADER)
    }

    /// The load generator.
    pub const fn load(&self) -> &L {
        &self.load
    }

    /// Returns a digest of all events so far. Equal simulations have equal digests.
    pub const fn digest(&self) -> u64 {
        self.digest.word()
    }

    /// Returns the last events, or all events if the settings ask for a recording.
    pub const fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Returns the running totals since the simulation began.
    pub const fn statistics(&self) -> &WorldStatistics {
        &self.statistics
    }

    /// Returns the fault plan, including any faults that were added during the run.
    pub const fn plan(&self) -> &FaultPlan {
        &self.plan
    }

    /// Returns the number of pending events.
    pub fn pending(&self) -> usize {
        self.queue.len()
    }

    /// Schedules an event that is not tied to one process. It is due at `at`, or now if `at` has passed.
    fn schedule(&mut self, at: Instant, pending: WorldEvent<P, M>) {
        self.queue.push(at.as_nanos().max(self.now), PlannedEvent { node: WORLD, pending });
    }

    fn index(&self, node: NodeId) -> Option<usize> {
        // Ids count from 1. The id 0 wraps around, and is out of range like any other unknown id.
        let index = usize::try_from(node.0.wrapping_sub(1)).ok()?;
        (index < self.processes.len()).then_some(index)
    }
}
