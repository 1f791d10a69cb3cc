//! The event loop of a simulation.

use std::fmt::Debug;

use super::{BATCH_MAX, PlannedEvent, World, WorldEvent};
use crate::base::describe::Describe as _;
use crate::base::id::NodeId;
use crate::base::protocol::{Effect, Outbox};
use crate::base::time::Instant;
use crate::verification::sim::host::{SimulatedHost, WorldLoad, WorldWatch};
use crate::verification::sim::medium::{Damage, Medium};
use crate::verification::sim::process::TimerState;
use crate::verification::sim::subject::TraceSubject;
use crate::verification::sim::trace::{Fingerprint, TraceEvent, TraceVerb};

impl<P, H, W, L, M> World<P, H, W, L, M>
where
    P: Fingerprint,
    H: SimulatedHost<P>,
    W: WorldWatch<P, H>,
    L: WorldLoad<P>,
    M: Medium<P>,
{
    /// Handles the next event if it is due by `end`, and returns whether there was one.
    #[inline]
    pub(super) fn advance(&mut self, end: u64) -> bool {
        if !self.begun {
            self.begun = true;
            self.ask(L::begin);
        }
        if self.queue.next_at().is_none_or(|at| at > end) {
            return false;
        }
        let Some((at, cell)) = self.queue.pop() else { return false };
        self.now = at;
        match cell.pending {
            WorldEvent::Begin(fault_index) => self.begin_fault(fault_index as usize),
            WorldEvent::End(fault_index) => self.end_fault(fault_index as usize),
            WorldEvent::Wake(token) => self.ask(|load, asks| load.wake(token, asks)),
            _ => self.handle_process_event(cell),
        }
        true
    }

    /// Handles an event that affects one process.
    #[inline]
    fn handle_process_event(&mut self, cell: PlannedEvent<P, M>) {
        let node = cell.node as usize;
        let process = &mut self.processes[node];
        match cell.pending {
            WorldEvent::Start => self.start_first(node),
            WorldEvent::Crash { incarnation } => {
                // If either condition is false, the process has already crashed, or a heal has canceled the crash.
                if process.incarnation == incarnation && process.doomed.is_some() {
                    self.crash_process(node);
                }
            }
            WorldEvent::Message { id, from, sent, parcel } if process.alive.is_none() => {
                self.statistics.astray += 1;
                self.statistics.disturbed += 1;
                self.record_lost(node, id, from, sent, parcel);
            }
            _ if process.alive.is_none() => self.statistics.astray += 1,
            // A pause delays sync completions too. Otherwise a paused process would send messages when a sync ends.
            _ if process.pauses > 0 => {
                self.statistics.disturbed += u64::from(matches!(cell.pending, WorldEvent::Message { .. }));
                process.inbox.push(cell);
            }
            WorldEvent::Synced { incarnation, count } => self.synced(node, incarnation, count),
            input => self.batch(node, input),
        }
    }

    /// Delivers one batch to a machine, then performs its effects. The batch consists of `first` and a random
    /// number of other inputs that are due.
    #[inline]
    fn batch(&mut self, node: usize, first: WorldEvent<P, M>) {
        // Take the outbox out and put it back afterwards. This lets the simulation be mutated while the outbox is
        // drained, without allocating a new outbox for each batch.
        let mut out = std::mem::take(&mut self.outbox);
        let now = self.clocks[node].read(self.now);
        let before = self.step;
        self.deliver(node, now, first, &mut out);
        if self.is_next(node) {
            // Pick a random batch size. A real driver ends a batch whenever its queue happens to be empty, so
            // a protocol must work with any size.
            let mut left = self.processes[node].batches.below(BATCH_MAX);
            while left > 0 && self.is_next(node) {
                let Some((_, cell)) = self.queue.pop() else { break };
                self.deliver(node, now, cell.pending, &mut out);
                left -= 1;
            }
        }
        // Flush only if the machine handled an input. `deliver` drops some, such as those for an earlier incarnation.
        if self.step > before {
            self.machine_of(node, |machine| machine.flush(now, &mut out));
            self.statistics.batches += 1;
            self.perform(node, &mut out);
        }
        self.outbox = out;
    }

    /// Returns whether the next event is an input of `node` that is due now.
    #[inline]
    fn is_next(&self, node: usize) -> bool {
        use WorldEvent::{Crash, Start, Synced};
        // Look only at the head of the queue. A batch never moves an input ahead of another process's event, so all
        // events are handled in queue order.
        self.queue.next_at() == Some(self.now)
            && self.queue.peek().is_some_and(|(_, cell)| {
                cell.node as usize == node && !matches!(cell.pending, Synced { .. } | Start | Crash { .. })
            })
    }

    /// Hands one input to a machine.
    #[inline]
    fn deliver(&mut self, node: usize, now: Instant, input: WorldEvent<P, M>, out: &mut Outbox<P>) {
        let current = self.processes[node].incarnation;
        match input {
            // The incarnation is not checked: the network may deliver a message that was sent before the
            // receiver's last crash.
            WorldEvent::Message { id, from, sent, parcel } => {
                let from = NodeId(u64::from(from) + 1);
                let sent = Some(Instant::from_nanos(sent));
                let message = match M::open(parcel) {
                    Ok(message) => message,
                    Err(damage) => return self.refused(node, id, from, sent, damage),
                };
                self.statistics.delivered += 1;
                let input = TraceVerb::Receive.at(node, Some(from), P::of_message(&message));
                self.take(TraceEvent { sent, ..input.of_message(id) }, &message);
                self.record_value(TraceSubject::Message(&message));
                self.machine_of(node, |machine| machine.receive(now, from, message, out));
            }
            WorldEvent::Own { id, incarnation, message } if incarnation == current => {
                let own = self.processes[node].id;
                self.take(
                    TraceVerb::Receive.at(node, Some(own), P::of_message(&message)).of_message(id),
                    &message,
                );
                self.record_value(TraceSubject::Message(&message));
                self.machine_of(node, |machine| machine.receive(now, own, message, out));
            }
            WorldEvent::Expire { incarnation, timer, generation } if incarnation == current => {
                match self.ring(node, timer, generation, now, out) {
                    TimerState::Now => {
                        self.take(TraceVerb::Expire.at(node, None, P::of_timer(timer)), &timer);
                        self.record_value(TraceSubject::Timer(timer));
                        self.machine_of(node, |machine| machine.expire(now, timer, out));
                    }
                    // Not due yet: the timer was postponed after this event was queued, or the clock slowed down.
                    TimerState::Later(at) => self.set(node, timer, at),
                    TimerState::Never => {}
                }
            }
            WorldEvent::Request { id, request } => {
                let word = P::of_request(&request);
                self.take(TraceVerb::Request.at(node, None, word), &format_args!("{id:?} {request:?}"));
                self.record_value(TraceSubject::Request(&request));
                self.statistics.requests += 1;
                self.machine_of(node, |machine| machine.request(now, id, request, out));
            }
            WorldEvent::Applied { incarnation, id, request } if incarnation == current => {
                let host = Some(self.processes[node].id);
                self.take(TraceVerb::Request.at(node, host, P::of_request(&request)), &request);
                self.record_value(TraceSubject::Request(&request));
                self.machine_of(node, |machine| machine.request(now, id, request, out));
            }
            WorldEvent::Hint { peer, link } => {
                let peer = NodeId(u64::from(peer) + 1);
                self.take(TraceVerb::Link.at(node, Some(peer), link as u64), &link);
                if self.trace.recording {
                    self.trace.set_value(&link.describe());
                }
                self.machine_of(node, |machine| machine.link(now, peer, link, out));
            }
            // Inputs that were meant for an earlier incarnation, and events that are not inputs.
            _ => {}
        }
    }

    /// Handles the event of a timer. `out` has the effects of the batch so far, which are not performed yet.
    #[inline]
    fn ring(
        &mut self,
        node: usize,
        timer: P::Timer,
        generation: u32,
        now: Instant,
        out: &Outbox<P>,
    ) -> TimerState {
        let process = &mut self.processes[node];
        let state = process.alarms.ring(timer, generation, now);
        let (TimerState::Now, Some((machine, _))) = (&state, &process.alive) else { return state };
        let Some(deadline) = machine.exact_deadline(timer) else { return state };
        let changes_timer = |effect: &Effect<P>| matches!(effect, Effect::Set(name, _) | Effect::Cancel(name) if *name == timer);
        if deadline == Instant::NEVER || out.as_slice().iter().any(changes_timer) {
            return TimerState::Never;
        }
        if deadline > now { TimerState::Later(deadline) } else { state }
    }

    /// Records a message that arrived damaged.
    #[cold]
    fn refused(&mut self, node: usize, id: u32, from: NodeId, sent: Option<Instant>, damage: Damage) {
        self.statistics.corrupted += 1;
        let lost = TraceVerb::Lost.at(node, Some(from), 1).of_message(id);
        self.note_damage(node, TraceEvent { sent, ..lost }, damage);
    }

    /// Adds a damaged message or log to the digest and the trace. Reports a violation if `M` mishandled the data.
    pub(super) fn note_damage(&mut self, node: usize, event: TraceEvent, damage: Damage) {
        self.note(event, &format_args!("{damage}"));
        if let Damage::Missed(violation) = damage {
            self.judge(node, Err(violation));
        }
    }

    /// Records a message that arrived at a process that is down. The loss is not added to the digest, because
    /// the digest already includes the crash that caused it.
    #[cold]
    pub(super) fn record_lost(&mut self, node: usize, id: u32, from: u32, sent: u64, parcel: M::Parcel) {
        let event = TraceVerb::Lost.at(node, Some(NodeId(u64::from(from) + 1)), 0).of_message(id);
        let sent = Some(Instant::from_nanos(sent));
        // Decode the parcel only when recording, because it is needed only for the row's text and value.
        let opened = self.trace.recording.then(|| M::open(parcel));
        let text = match &opened {
            Some(Ok(message)) => format!("receiver down: {message:?}"),
            Some(Err(damage)) => damage.to_string(),
            None => String::new(),
        };
        self.record_row(TraceEvent { sent, ..event }, &format_args!("{text}"));
        if let Some(Ok(message)) = &opened {
            self.record_value(TraceSubject::Message(message));
        }
    }

    #[inline]
    pub(super) fn machine_of(&mut self, node: usize, verb: impl FnOnce(&mut P)) {
        if let Some((machine, _)) = &mut self.processes[node].alive {
            verb(machine);
        }
    }

    /// Counts an input as a step, and adds it to the digest and the trace.
    #[inline]
    pub(super) fn take(&mut self, input: TraceEvent, subject: &dyn Debug) {
        self.step += 1;
        self.note(input, subject);
    }

    /// Adds an event to the digest and the trace.
    #[inline]
    pub(super) fn note(&mut self, event: TraceEvent, subject: &dyn Debug) {
        let id = |node: Option<NodeId>| node.map_or(0, |node| node.0);
        self.digest.fold(self.now);
        // The verb's discriminant is part of the digest, so add new variants only at the end of `TraceVerb`.
        self.digest.fold((event.verb as u64) << 56 | id(event.node) << 28 | id(event.peer));
        self.digest.fold(event.fingerprint);
        self.record_row(event, subject);
    }

    /// Adds an event to the trace only. Rows that exist just for diagrams must not affect the digest.
    /// `subject` is formatted only if the row needs text.
    #[inline]
    pub(super) fn record_row(&mut self, event: TraceEvent, subject: &dyn Debug) {
        if self.trace.keeps(event.verb) {
            self.trace.record(self.now(), self.step, event, subject);
        }
    }

    /// In a recording, stores the value of `subject` in the last row.
    #[inline]
    pub(super) fn record_value(&mut self, subject: TraceSubject<'_, P>) {
        if self.trace.recording {
            self.store_value(subject);
        }
    }

    #[cold]
    #[inline(never)]
    fn store_value(&mut self, subject: TraceSubject<'_, P>) {
        if let Some(value) = P::value(subject) {
            self.trace.set_value(&value);
        }
    }

    /// Stores in the last row the simulated time at which the clock of `node` will show `at`.
    #[cold]
    pub(super) fn record_deadline(&mut self, node: usize, at: Instant) {
        let due =
            if at == Instant::NEVER { at } else { Instant::from_nanos(self.clocks[node].when(self.now, at)) };
        if let Some(row) = self.trace.last_mut() {
            row.deadline = Some(due);
        }
    }

    /// Schedules an input of `node` for the process's first poll at or after `at`.
    #[inline]
    pub(super) fn push(&mut self, at: u64, node: usize, pending: WorldEvent<P, M>) {
        self.push_at(self.due(node, at), node, pending);
    }

    /// Schedules an event of `node` for exactly the time `at`.
    #[inline]
    pub(super) fn push_at(&mut self, at: u64, node: usize, pending: WorldEvent<P, M>) {
        self.queue.push(at, PlannedEvent { node: node as u32, pending });
    }

    /// Returns the time of the first poll of `node` at or after `at`.
    #[inline]
    pub(super) fn due(&self, node: usize, at: u64) -> u64 {
        // Add the time until the next poll, which is `phase - at` modulo the poll interval.
        at.saturating_add(self.phases[node].wrapping_sub(at) & self.poll_mask)
    }

    /// Sets a timer that expires when the clock of the process shows `at`.
    #[inline]
    pub(super) fn set(&mut self, node: usize, timer: P::Timer, at: Instant) {
        let due = self.due(node, self.clocks[node].when(self.now, at));
        let process = &mut self.processes[node];
        if let Some(generation) = process.alarms.set(timer, at, due) {
            let pending = WorldEvent::Expire { incarnation: process.incarnation, timer, generation };
            self.push_at(due, node, pending);
        }
    }
}
