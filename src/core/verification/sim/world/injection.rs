//! How faults begin and end in a simulation.

use super::{RandomStream, World, WorldEvent, stream};
use crate::base::describe::Describe as _;
use crate::base::id::NodeId;
use crate::base::protocol::{PeerLink, Protocol};
use crate::base::random::{Random, mix};
use crate::verification::sim::faults::{Fault, FaultKind, HealedFaults, LEADER, VOTER};
use crate::verification::sim::host::{SimulatedHost, WorldLoad, WorldWatch};
use crate::verification::sim::latency::nanos;
use crate::verification::sim::medium::{Medium, SimulatedJournal};
use crate::verification::sim::trace::{Fingerprint, TraceVerb};

impl<P, H, W, L, M> World<P, H, W, L, M>
where
    P: Fingerprint,
    H: SimulatedHost<P>,
    W: WorldWatch<P, H>,
    L: WorldLoad<P>,
    M: Medium<P>,
{
    /// Begins the fault at this index of the plan.
    pub(super) fn begin_fault(&mut self, index: usize) {
        let kind = self.aim(index);
        let start = self.plan.faults[index].start;
        // Store the resolved target. Another process may be the leader when the fault ends, and the fault must end on
        // the process where it began.
        self.active.insert(index, kind.clone());
        if self.is_void(index, &kind) {
            return;
        }
        self.statistics.faults[kind.number()] += 1;
        self.note(TraceVerb::Begin.of_fault(&kind), &kind);
        self.trace.set_value(&kind.describe());
        let random = stream(self.seed, RandomStream::Fault, self.plan.faults[index].key);
        match (&kind, kind.node().and_then(|node| self.index(node))) {
            (FaultKind::Heal { core }, _) => self.heal_processes(core, index),
            (_, Some(node)) => self.begin_process_fault(node, &kind, random),
            (_, None) => self.links.begin(index, start, &kind, random),
        }
    }

    /// Returns whether to ignore the fault at `index` in the plan. A fault is ignored if its target process
    /// does not exist, or if a `Heal` has already ended the fault.
    fn is_void(&self, index: usize, kind: &FaultKind) -> bool {
        let is_healed = |node: usize| self.processes[node].healed.has(index, self.plan.faults[index].start);
        kind.node().is_some_and(|node| self.index(node).is_none_or(is_healed))
    }

    /// Returns the fault at `index` in the plan. The placeholders `LEADER` and `VOTER` are replaced with the
    /// processes that currently have those roles.
    fn aim(&self, index: usize) -> FaultKind {
        let fault = &self.plan.faults[index];
        let mut random = stream(self.seed, RandomStream::Aim, fault.key);
        let drawn = NodeId(1 + random.below(self.processes.len().max(1) as u64));
        fault.kind.aimed(|node| match node {
            LEADER | VOTER => self.watch.target(node).unwrap_or(drawn),
            _ => node,
        })
    }

    /// Ends the fault at this index of the plan.
    pub(super) fn end_fault(&mut self, index: usize) {
        let Some(kind) = self.active.remove(&index) else { return };
        // If the process was healed, its counts of active faults were already reset. Decrementing a count
        // here would wrongly end a fault that began after the heal.
        if self.is_void(index, &kind) {
            return;
        }
        self.note(TraceVerb::End.of_fault(&kind), &kind);
        self.trace.set_value(&kind.describe());
        let Fault { start, key, .. } = self.plan.faults[index];
        match kind.node().and_then(|node| self.index(node)) {
            Some(node) => self.end_process_fault(node, &kind, key),
            None => self.links.end(index, start, &kind),
        }
    }

    fn begin_process_fault(&mut self, node: usize, kind: &FaultKind, mut random: Random) {
        let process = &mut self.processes[node];
        match *kind {
            FaultKind::FalseEvidence { refused: true, .. } => self.hint_peers(node, PeerLink::Refused),
            FaultKind::FalseEvidence { refused: false, .. } => self.hint_peers(node, PeerLink::Down),
            FaultKind::Crash { .. } => self.schedule_crash(node, random.word()),
            FaultKind::Jump { by, .. } => {
                self.clocks[node].jump(self.now, nanos(by));
                self.reset_alarms(node);
            }
            FaultKind::Drift { ppm, .. } => self.drift(node, ppm),
            FaultKind::Rot { .. } => self.statistics.rotted += u64::from(process.journal.rot(&mut random)),
            FaultKind::Pause { .. } => process.pauses += 1,
            FaultKind::SlowDisk { by, .. } => process.disk.slow = process.disk.slow.saturating_add(nanos(by)),
            FaultKind::FailSync { .. } => {
                process.disk.failing = true;
                // If the sync fails, the process stays down until the fault ends.
                process.outages += 1;
            }
            FaultKind::FullDisk { .. } => process.disk.full += 1,
            FaultKind::StalledDisk { .. } => process.disk.stalled += 1,
            _ => {}
        }
    }

    pub(super) fn end_process_fault(&mut self, node: usize, kind: &FaultKind, key: u64) {
        let process = &mut self.processes[node];
        match *kind {
            FaultKind::FalseEvidence { .. } => self.hint_peers(node, PeerLink::Up),
            // Subtract the drift instead of resetting it: the clock has its own drift, and other faults may add more.
            FaultKind::Drift { ppm, .. } => self.drift(node, -ppm),
            FaultKind::Crash { .. } => {
                process.outages = process.outages.saturating_sub(1);
                // If the fault was so short that the scheduled crash has not happened yet, crash the process now.
                if process.doomed.is_some() {
                    self.crash_process(node);
                }
                self.start_process(node);
            }
            FaultKind::Pause { .. } => {
                // Use saturating subtraction, because `World::go_on` and `World::restart` may already have
                // lowered the counts of pauses and outages.
                process.pauses = process.pauses.saturating_sub(1);
                self.resume(node, key);
            }
            FaultKind::SlowDisk { by, .. } => process.disk.slow = process.disk.slow.saturating_sub(nanos(by)),
            FaultKind::FailSync { .. } => {
                process.disk.failing = false;
                process.outages = process.outages.saturating_sub(1);
                self.start_process(node);
            }
            FaultKind::FullDisk { .. } => {
                process.disk.full = process.disk.full.saturating_sub(1);
                self.begin_sync(node);
            }
            FaultKind::StalledDisk { .. } => {
                process.disk.stalled = process.disk.stalled.saturating_sub(1);
                self.end_stall(node);
            }
            _ => {}
        }
    }

    /// Makes a process crash during its next batch of effects, or after `IDLE` if it produces no effects.
    fn schedule_crash(&mut self, node: usize, word: u64) {
        /// The longest time in nanoseconds that the crash waits for an effect.
        const IDLE: u64 = 20_000_000;
        let process = &mut self.processes[node];
        process.outages += 1;
        if process.alive.is_some() {
            // Crash in the middle of a batch. The process may then, for example, write a record but never
            // send the message that follows it. A crash between two inputs would never test that.
            process.doomed = Some(word);
            let pending = WorldEvent::Crash { incarnation: process.incarnation };
            self.push_at(self.now.saturating_add(IDLE), node, pending);
        }
    }

    /// Delivers the inputs that arrived during a pause. Inputs from one source keep their order, but the
    /// order of the sources (peers, clients, timers) is random.
    fn resume(&mut self, node: usize, key: u64) {
        if self.processes[node].pauses > 0 {
            return;
        }
        let due = self.due(node, self.now);
        let mut inbox = std::mem::take(&mut self.processes[node].inbox);
        let mut random = stream(self.seed, RandomStream::Inbox, mix(key) ^ node as u64);
        // The sort is stable and its key depends only on the source, so each source keeps its order.
        let peers = self.processes.len();
        let turn = random.word();
        inbox.sort_by_cached_key(|cell| mix(turn ^ sender(&cell.pending, peers) as u64));
        for cell in inbox.drain(..) {
            self.queue.push(due, cell);
        }
        self.processes[node].inbox = inbox;
    }

    /// Completes the sync that a stalled disk has delayed, unless the disk is still stalled.
    fn end_stall(&mut self, node: usize) {
        let process = &mut self.processes[node];
        if let Some(count) = process.disk.held.take_if(|_| process.disk.stalled == 0) {
            let pending = WorldEvent::Synced { incarnation: process.incarnation, count };
            self.push_at(self.now, node, pending);
        }
    }

    fn drift(&mut self, node: usize, ppm: i64) {
        let clock = &mut self.clocks[node];
        clock.set_drift(self.now, clock.drift + ppm);
        self.reset_alarms(node);
    }

    /// Reschedules all pending timers, because a clock change shifts their expiry times.
    fn reset_alarms(&mut self, node: usize) {
        let pending: Vec<_> = self.processes[node].alarms.pending().collect();
        for (timer, at) in pending {
            self.set(node, timer, at);
        }
    }

    /// Tells every other process that its connection to `node` is in the state `link`.
    fn hint_peers(&mut self, node: usize, link: PeerLink) {
        for peer in (0..self.processes.len()).filter(|&peer| peer != node) {
            self.hint(peer, node, link, 0);
        }
    }

    /// Heals the processes in `core` and the links among them. `index` is the position of the `Heal` in the
    /// fault plan. An empty `core` means all processes.
    fn heal_processes(&mut self, core: &[NodeId], index: usize) {
        let core: Vec<usize> = core.iter().filter_map(|&node| self.index(node)).collect();
        let key = self.plan.faults[index].key;
        let healed = HealedFaults { before: index, began_before: self.now() };
        let members: Vec<bool> =
            (0..self.processes.len()).map(|node| core.is_empty() || core.contains(&node)).collect();
        // Heal the links first. The loop below starts processes, and a starting process notifies only the
        // peers that it can reach.
        self.links.heal(&members, healed);
        for node in (0..members.len()).filter(|&node| members[node]) {
            let process = &mut self.processes[node];
            process.healed = healed;
            process.outages = 0;
            process.pauses = 0;
            process.doomed = None;
            process.disk.slow = 0;
            process.disk.full = 0;
            process.disk.stalled = 0;
            process.disk.failing = false;
            // Remove all clock drift, including the clock's initial drift, which no fault caused.
            self.drift(node, -self.clocks[node].drift);
            // `end_fault` ignores healed faults, so resume the process and its disk here.
            self.resume(node, key);
            self.end_stall(node);
            self.begin_sync(node);
            self.start_process(node);
        }
    }
}

/// Returns a number that identifies the source of an input. For a peer, this is the peer's index. Clients,
/// timers and the process itself get numbers from `peers` upward.
const fn sender<P: Protocol, M: Medium<P>>(pending: &WorldEvent<P, M>, peers: usize) -> usize {
    match pending {
        WorldEvent::Message { from: peer, .. } | WorldEvent::Hint { peer, .. } => *peer as usize,
        WorldEvent::Request { .. } => peers,
        WorldEvent::Expire { .. } => peers + 1,
        _ => peers + 2,
    }
}
