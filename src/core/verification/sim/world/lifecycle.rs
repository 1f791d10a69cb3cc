//! How processes start and crash, and how their peers learn of it.

use super::{RandomStream, World, WorldEvent, stream};
use crate::base::describe::record;
use crate::base::protocol::PeerLink;
use crate::verification::sim::host::{SimulatedHost, WorldLoad, WorldWatch};
use crate::verification::sim::medium::{Damage, Medium, SimulatedJournal};
use crate::verification::sim::trace::{Fingerprint, TraceVerb};

impl<P, H, W, L, M> World<P, H, W, L, M>
where
    P: Fingerprint,
    H: SimulatedHost<P>,
    W: WorldWatch<P, H>,
    L: WorldLoad<P>,
    M: Medium<P>,
{
    /// Starts a process at its first poll, unless it has crashed or was started before.
    pub(super) fn start_first(&mut self, node: usize) {
        let process = &self.processes[node];
        if process.incarnation > 0 {
            return;
        }
        if process.outages > 0 {
            // Without this row, readers of the trace would take the process to be up.
            self.record_row(TraceVerb::Crash.at(node, None, 0), &format_args!(""));
        }
        self.start_process(node);
    }

    /// Starts a process from the data on its disk, unless it is running, a fault keeps it down, or its
    /// write-ahead log is damaged.
    pub(super) fn start_process(&mut self, node: usize) {
        let process = &mut self.processes[node];
        if process.alive.is_some() || process.outages > 0 || process.damaged {
            return;
        }
        let mut random = stream(self.seed, RandomStream::Recovery, process.stream_key());
        let records = match process.journal.recover(&mut random) {
            Ok(records) => records,
            Err(damage) => return self.keep_down(node, damage),
        };
        process.incarnation += 1;
        let id = process.id;
        let incarnation = u64::from(process.incarnation);
        let count = records.len();
        let random = stream(self.seed, RandomStream::Machine, process.stream_key());
        let start = TraceVerb::Start.at(node, None, incarnation);
        self.take(start, &format_args!("life {incarnation}, {count} records"));
        if self.trace.recording {
            self.trace.set_value(&record("Start", &[("life", &incarnation), ("records", &count)]));
        }
        self.statistics.starts += 1;
        // Show the recovered log to the watcher before the machine starts, because the machine's first
        // effects refer to that log.
        let verdict = self.watch.recovered(self.now(), id, &records);
        self.judge(node, verdict);
        let process = &mut self.processes[node];
        // Create a new machine on each start. Only the write-ahead log and the application's disk survive a
        // crash.
        process.alive = Some(((self.factory)(id), H::open(id, process.host_disk.clone())));
        let now = self.clocks[node].read(self.now);
        let mut out = std::mem::take(&mut self.outbox);
        self.machine_of(node, |machine| {
            // The call to `start` counts as a batch of inputs, and every batch ends with `flush`.
            machine.start(now, random, records, &mut out);
            machine.flush(now, &mut out);
        });
        self.perform(node, &mut out);
        self.outbox = out;
        for peer in self.peers(node) {
            self.hint(peer, node, PeerLink::Up, 0);
            self.hint(node, peer, PeerLink::Up, 0);
        }
    }

    /// Keeps a process down permanently because its write-ahead log is unreadable. Without its log, the process could
    /// contradict the votes and acknowledgements that it has sent.
    fn keep_down(&mut self, node: usize, damage: Damage) {
        let process = &mut self.processes[node];
        process.damaged = true;
        self.statistics.damaged += 1;
        let start = TraceVerb::Start.at(node, None, u64::from(process.incarnation));
        self.note_damage(node, start, damage);
    }

    /// Crashes a process. Messages that wait for a sync are dropped, and records that are not durable may be lost.
    pub(super) fn crash_process(&mut self, node: usize) {
        let process = &mut self.processes[node];
        let Some((_, host)) = process.alive.take() else { return };
        let id = process.id;
        let incarnation = u64::from(process.incarnation);
        let mut random = stream(self.seed, RandomStream::Crash, process.stream_key());
        process.journal.crash(&mut random);
        process.host_disk = host.crash(&mut random);
        process.alarms.clear();
        // These messages were waiting for a sync that will never end, so they are never sent.
        process.promises.clear();
        process.part = None;
        let inbox = std::mem::take(&mut process.inbox);
        // The crash also ends a sync that is in progress.
        let disk = &mut process.disk;
        disk.appended = 0;
        disk.durable = 0;
        disk.syncing = false;
        disk.held = None;
        process.doomed = None;
        self.statistics.crashes += 1;
        self.note(TraceVerb::Crash.at(node, None, incarnation), &format_args!(""));
        // Inputs that waited during a pause are lost with the process.
        for cell in inbox {
            if let WorldEvent::Message { id, from, sent, parcel } = cell.pending {
                self.record_lost(node, id, from, sent, parcel);
            }
        }
        self.watch.crashed(self.now(), id);
        // The operating system closes the connections of a process that has died. About 1 ms later, the
        // peers' attempts to reconnect are refused.
        for peer in self.peers(node) {
            self.hint(peer, node, PeerLink::Down, 0);
            self.hint(peer, node, PeerLink::Refused, 1_000_000);
        }
    }

    /// Returns the running processes that can exchange messages with `node`, or none if `hints` is false.
    fn peers(&self, node: usize) -> Vec<usize> {
        let others = (0..self.processes.len()).filter(|&peer| self.hints && peer != node);
        others
            .filter(|&peer| self.processes[peer].alive.is_some() && self.links.connects(node, peer))
            .collect()
    }

    /// Tells `node` the state of its connection to `peer`, after a random latency plus `later` nanoseconds.
    pub(super) fn hint(&mut self, node: usize, peer: usize, link: PeerLink, later: u64) {
        let word = self.processes[node].hints.word();
        let at = self.now.saturating_add(self.links.latency(word)).saturating_add(later);
        self.push(at, node, WorldEvent::Hint { peer: peer as u32, link });
    }
}
