//! The effects of processes on the simulation.

use super::{ANSWERED, DIRECT, HOST, World, WorldEvent, WorldFailure};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Effect, Outbox};
use crate::base::random::{mix, scale};
use crate::verification::check::{Checked, Violation};
use crate::verification::sim::host::{
    LoadAction, LoadRequests, ProcessView, SimulatedHost, WorldLoad, WorldWatch,
};
use crate::verification::sim::medium::{Medium, SimulatedJournal};
use crate::verification::sim::subject::TraceSubject;
use crate::verification::sim::trace::{Fingerprint, Row, TraceVerb};

impl<P, H, W, L, M> World<P, H, W, L, M>
where
    P: Fingerprint,
    H: SimulatedHost<P>,
    W: WorldWatch<P, H>,
    L: WorldLoad<P>,
    M: Medium<P>,
{
    /// Performs the effects in the outbox, in order. If the process crashes partway through, the remaining
    /// effects are dropped.
    #[inline]
    pub(super) fn perform(&mut self, node: usize, out: &mut Outbox<P>) {
        if self.trace.recording
            && let Some((machine, _)) = &self.processes[node].alive
            && let Some(at) = machine.hidden_deadline()
        {
            self.record_deadline(node, at);
        }
        // Call the watcher even if there are no effects, because the state of the machine may have changed.
        self.watched(node, |watch, seen| watch.handled(seen, out.as_slice()));
        if out.is_empty() {
            return;
        }
        // If a crash is scheduled, the random number in `doom` decides how many effects run first (none to all).
        let doom = self.processes[node].doomed;
        let mut left = doom.map_or(out.len(), |word| scale(word, out.len() as u64 + 1) as usize);
        for effect in out.drain() {
            if left == 0 || self.failure.is_some() {
                break;
            }
            left -= 1;
            // Show the effect to the watcher first, because performing the effect consumes it.
            self.watched(node, |watch, seen| watch.effect(seen, &effect));
            self.perform_one(node, effect);
        }
        if doom.is_some() {
            self.crash_process(node);
        } else {
            // Begin the sync after all effects, so that one sync covers all of the batch's records.
            self.begin_sync(node);
        }
    }

    #[inline]
    fn perform_one(&mut self, node: usize, effect: Effect<P>) {
        match effect {
            Effect::Send(to, message) => {
                // The content of a message is added to the digest on arrival rather than here, so that it is hashed
                // only once.
                let id = self.note_sending(TraceVerb::Send, node, to, &message);
                self.send(node, to, id, message);
            }
            Effect::Persist(record) => {
                self.note(TraceVerb::Persist.at(node, None, P::of_record(&record)), &record);
                self.record_value(TraceSubject::Record(&record));
                self.statistics.records += 1;
                let process = &mut self.processes[node];
                process.journal.append(record);
                process.disk.appended += 1;
            }
            Effect::Checkpoint(record) => {
                self.note(TraceVerb::Checkpoint.at(node, None, P::of_record(&record)), &record);
                self.record_value(TraceSubject::Record(&record));
                self.statistics.records += 1;
                let process = &mut self.processes[node];
                process.journal.checkpoint(record);
                process.disk.appended += 1;
            }
            Effect::SendAfterSync(to, message) => {
                let id = self.note_sending(TraceVerb::Promise, node, to, &message);
                let process = &mut self.processes[node];
                // The message waits until every record that was appended before it is durable.
                let after = process.disk.appended;
                if process.disk.durable == after && process.promises.is_empty() {
                    self.release(node, to, id, message);
                } else {
                    process.promises.push_back((after, to, id, message));
                }
            }
            Effect::Set(timer, at) => {
                let word = P::of_timer(timer) ^ at.as_nanos();
                self.note(TraceVerb::Set.at(node, None, word), &format_args!("{timer:?} at {at:?}"));
                if self.trace.recording {
                    self.record_value(TraceSubject::Timer(timer));
                    self.record_deadline(node, at);
                }
                self.set(node, timer, at);
            }
            Effect::Cancel(timer) => {
                self.note(TraceVerb::Cancel.at(node, None, P::of_timer(timer)), &timer);
                self.record_value(TraceSubject::Timer(timer));
                self.processes[node].alarms.cancel(timer);
            }
            Effect::Answer(id, answer) => {
                let word = P::of_answer(&answer) ^ mix(id.0);
                self.note(TraceVerb::Answer.at(node, None, word), &format_args!("{id:?} {answer:?}"));
                self.record_value(TraceSubject::Answer(id, &answer));
                self.answered(node, id, answer);
            }
            Effect::Notify(event) => {
                self.note(TraceVerb::Notify.at(node, None, P::of_event(&event)), &event);
                self.record_value(TraceSubject::Event(&event));
                self.notify(node, event);
            }
        }
    }

    /// Adds a message that a process hands over to the digest and the trace, and returns its new id.
    #[inline]
    fn note_sending(&mut self, verb: TraceVerb, node: usize, to: NodeId, message: &P::Message) -> u32 {
        self.last_message = self.last_message.wrapping_add(1);
        self.note(verb.at(node, Some(to), 0).of_message(self.last_message), message);
        self.record_value(TraceSubject::Message(message));
        self.last_message
    }

    /// Sends a message over the simulated network.
    #[inline]
    fn send(&mut self, node: usize, to: NodeId, id: u32, message: P::Message) {
        let Some(to) = self.index(to) else {
            self.statistics.astray += 1;
            return;
        };
        if to == node {
            // A message that a process sends to itself is immune to network faults, but is lost in a crash.
            let incarnation = self.processes[node].incarnation;
            self.push(self.now, node, WorldEvent::Own { id, incarnation, message });
            return;
        }
        self.statistics.sent += 1;
        // Route the message before packing it, to avoid encoding a message that is lost.
        let Some(mut route) = self.links.route(self.now, node, to) else {
            self.statistics.disturbed += 1;
            self.statistics.lost += 1;
            self.note(TraceVerb::Lost.at(node, Some(self.processes[to].id), 0).of_message(id), &message);
            self.record_value(TraceSubject::Message(&message));
            return;
        };
        self.statistics.disturbed += u64::from(route.disturbed);
        let from = node as u32;
        let sent = self.now;
        // Format the text for the trace now, because the message may be unreadable once it is damaged.
        let text = if route.damage.is_some() && self.trace.recording {
            format!("damaged: {message:?}")
        } else {
            String::new()
        };
        let passes = P::may_pass(&message);
        let mut parcel = M::pack(message);
        route.after = self.links.carry(self.now, (node, to), route.after, M::size(&parcel), passes);
        // Duplicate the message before damaging it, so that the second copy arrives intact.
        if let Some(after) = route.again {
            self.statistics.duplicated += 1;
            let pending = WorldEvent::Message { id, from, sent, parcel: parcel.clone() };
            self.push(self.now.saturating_add(after), to, pending);
        }
        if let Some(word) = route.damage {
            let Some(damaged) = M::damage(parcel, word) else {
                self.statistics.corrupted += 1;
                let lost = TraceVerb::Lost.at(node, Some(self.processes[to].id), 1).of_message(id);
                self.record_row(lost, &format_args!("{text}"));
                return;
            };
            parcel = damaged;
        }
        self.push(self.now.saturating_add(route.after), to, WorldEvent::Message { id, from, sent, parcel });
    }

    /// Sends the message of an [`Effect::SendAfterSync`], now that all earlier records are durable.
    #[inline]
    fn release(&mut self, node: usize, to: NodeId, id: u32, message: P::Message) {
        self.watched(node, |watch, seen| watch.promised(seen, to, &message));
        self.send(node, to, id, message);
    }

    /// Ends a sync: the records that it covers are durable, and the messages that waited for them are sent.
    pub(super) fn synced(&mut self, node: usize, incarnation: u32, count: u64) {
        let process = &mut self.processes[node];
        // If the process crashed during this sync, do nothing. The crash already decided which records survive.
        if process.incarnation != incarnation {
            return;
        }
        if process.disk.stalled > 0 {
            // The records are written, but a stalled disk does not confirm the sync until the stall ends.
            process.disk.held = Some(count);
            return;
        }
        self.statistics.syncs += 1;
        self.note(TraceVerb::Synced.at(node, None, count), &count);
        let process = &mut self.processes[node];
        process.disk.syncing = false;
        // Derive the random number from the seed. Drawing it from the disk's stream would change later draws.
        let failing = std::mem::take(&mut process.disk.failing)
            .then(|| mix(self.seed ^ mix(process.id.0 ^ count << 8)));
        let Ok(durable) = process.journal.end_sync(count, failing) else {
            // After a failed sync, the disk's contents are unknown. A real driver would stop the protocol
            // machine instead of retrying the sync, so the simulation crashes the process.
            self.crash_process(node);
            return;
        };
        process.disk.durable = durable;
        // The waiting messages are sorted by how many records they need, so those that are due are at the front.
        while self.processes[node].promises.front().is_some_and(|(after, ..)| *after <= durable) {
            let Some((_, to, id, message)) = self.processes[node].promises.pop_front() else { break };
            self.release(node, to, id, message);
        }
        // Sync the records that were appended while this sync was in progress.
        self.begin_sync(node);
    }

    /// Begins a sync of all records appended so far. Does nothing if there are no new records, if a sync is
    /// already in progress, or if the disk is full.
    #[inline]
    pub(super) fn begin_sync(&mut self, node: usize) {
        let process = &mut self.processes[node];
        let disk = &mut process.disk;
        if disk.syncing || disk.full > 0 || disk.appended == disk.durable || process.alive.is_none() {
            return;
        }
        disk.syncing = true;
        process.journal.begin_sync();
        let incarnation = process.incarnation;
        let count = disk.appended;
        let takes = self.links.quantiles.draw(self.sync, process.syncs.word()).saturating_add(disk.slow);
        // The end of a sync is not an input of the machine, so it does not wait for a poll.
        self.push_at(self.now.saturating_add(takes), node, WorldEvent::Synced { incarnation, count });
    }

    fn notify(&mut self, node: usize, event: P::Event) {
        self.statistics.events += 1;
        if let Some(part) = P::part(&event)
            && self.processes[node].part.replace(part) != Some(part)
        {
            // Record the role change only in the trace. The digest already covers the event that announced it.
            let row = TraceVerb::Become.at(node, None, part.term).row(self.now(), self.step);
            self.trace.push(Row { part: Some(part), ..row });
        }
        let process = &mut self.processes[node];
        let incarnation = process.incarnation;
        let Some((_, host)) = &mut process.alive else { return };
        for request in host.hear(event) {
            let id = RequestId(HOST | self.host_requests);
            self.host_requests += 1;
            let takes = self.links.quantiles.draw(self.apply, mix(id.0 ^ self.seed));
            let process = &mut self.processes[node];
            // An application handles events in order, so its requests must also arrive in order.
            process.applied = process.applied.max(self.now.saturating_add(takes));
            let at = process.applied;
            self.push(at, node, WorldEvent::Applied { incarnation, id, request });
        }
    }

    fn answered(&mut self, node: usize, id: RequestId, answer: Result<P::Answer, P::Error>) {
        // An application does not wait for the answers to its requests.
        if id.0 >= HOST {
            return;
        }
        self.statistics.answers += 1;
        let state = self.requests.get_mut(id.0 as usize);
        let Some(state) = state.filter(|state| **state & ANSWERED == 0) else {
            let detail = format!(
                "{id:?} is no open request: it was answered before, or never sent; the answer was {answer:?}"
            );
            self.judge(node, Err(Violation::new("answered once", detail)));
            return;
        };
        *state |= ANSWERED;
        if *state & DIRECT != 0 {
            self.answers.insert(id, answer);
        } else {
            let node = self.processes[node].id;
            self.ask(|load, asks| load.answered(node, id, answer, asks));
        }
    }

    /// Calls the load generator, then carries out the requests and wake-ups that it asked for.
    pub(super) fn ask(&mut self, speak: impl FnOnce(&mut L, &mut LoadRequests<'_, P>)) {
        // Take the simulation's action list and put it back below, to avoid allocating a list on each call.
        let mut actions = std::mem::take(&mut self.load_actions);
        let mut asks = LoadRequests {
            now: self.now,
            requests: &mut self.requests,
            actions: &mut actions,
            clocks: &mut self.clocks,
        };
        speak(&mut self.load, &mut asks);
        for action in actions.drain(..) {
            match action {
                LoadAction::Request(node, id, request) => self.asked(node, id, request),
                LoadAction::Wake(at, token) => self.schedule(at, WorldEvent::Wake(token)),
            }
        }
        self.load_actions = actions;
    }

    /// Shows a client's request to the watcher, and schedules it as an input of `to`, if that process exists.
    pub(super) fn asked(&mut self, to: NodeId, id: RequestId, request: P::Request) {
        let Some(node) = self.index(to) else { return };
        self.watch.asked(self.now(), to, id, &request);
        self.push(self.now, node, WorldEvent::Request { id, request });
    }

    /// Calls the watcher with a view of a process, unless the process is down.
    #[inline]
    pub(super) fn watched(
        &mut self,
        node: usize,
        look: impl FnOnce(&mut W, &ProcessView<'_, P, H>) -> Checked,
    ) {
        let process = &self.processes[node];
        let Some((machine, host)) = &process.alive else { return };
        let seen = ProcessView { at: self.now(), node: process.id, machine, host };
        let verdict = look(&mut self.watch, &seen);
        self.judge(node, verdict);
    }

    /// Records the first violation, which stops the simulation.
    #[inline]
    pub(super) fn judge(&mut self, node: usize, verdict: Checked) {
        if let Err(violation) = verdict {
            self.fail(node, violation);
        }
    }

    #[cold]
    fn fail(&mut self, node: usize, violation: Violation) {
        let seed = self.seed;
        let step = self.step;
        let at = self.now();
        let node = self.processes[node].id;
        self.failure.get_or_insert(WorldFailure { seed, step, at, node, violation });
    }
}
