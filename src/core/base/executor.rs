//! Runs the state machine of any protocol. The executor carries out the machine's effects in order, and holds
//! back messages until their records are durable (see the durability law in [`protocol`](super::protocol)).
//!
//! ```text
//!   start receive expire request link ──► Executor ──► next: send · answer · notify
//!                                          │    ▲      (handles timers, held messages and self-messages)
//!                                       Journal │
//!                                          └────┘ synced
//! ```
//!
//! An executor reads no clock and never blocks. An event loop passes in the time and the inputs, performs the
//! resulting tasks, and syncs the write-ahead log in the background. Each real cluster member runs such a
//! loop with TCP and a disk. The thread that serves a `memory:` URL also runs one.

use std::collections::{BTreeMap, VecDeque};

use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Effect, Outbox, PeerLink, Protocol};
use crate::base::random::Random;
use crate::base::time::Instant;
use crate::base::wal::{Wal, WalError};
use crate::base::wire::Encode;

/// A write-ahead log that stores a state machine's records.
pub trait Journal<R> {
    /// The error for a record that cannot be stored. The machine must then stop.
    type Error;

    /// Appends a record.
    fn append(&mut self, record: &R) -> Result<(), Self::Error>;

    /// Appends a record that replaces all earlier records.
    fn checkpoint(&mut self, record: &R) -> Result<(), Self::Error>;

    /// Returns the current end position of the log.
    fn appended(&self) -> u64;

    /// Returns the position up to which records are durable.
    fn durable(&self) -> u64;
}

impl<R: Encode> Journal<R> for Wal {
    type Error = WalError;

    fn append(&mut self, record: &R) -> Result<(), WalError> {
        self.append_encoded(record).map(drop)
    }

    fn checkpoint(&mut self, record: &R) -> Result<(), WalError> {
        self.checkpoint_encoded(record).map(drop)
    }

    fn appended(&self) -> u64 {
        self.appended()
    }

    fn durable(&self) -> u64 {
        self.durable()
    }
}

/// A write-ahead log that stores nothing, for a machine that does not outlive its process.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoJournal;

impl<R> Journal<R> for NoJournal {
    type Error = std::convert::Infallible;

    fn append(&mut self, _: &R) -> Result<(), Self::Error> {
        Ok(())
    }

    fn checkpoint(&mut self, _: &R) -> Result<(), Self::Error> {
        Ok(())
    }

    fn appended(&self) -> u64 {
        0
    }

    fn durable(&self) -> u64 {
        0
    }
}

/// A task that the event loop performs for the executor.
#[derive(Debug)]
pub enum ExecutorTask<P: Protocol> {
    /// Send this message to another member now.
    Send(NodeId, P::Message),
    /// Send this result to the caller that made the request.
    Answer(RequestId, Result<P::Answer, P::Error>),
    /// Notify the application. If it returns requests, pass them to [`Executor::request_later`].
    Notify(P::Event),
}

/// A state machine with its timers, its write-ahead log, and the messages that wait for a sync.
pub struct Executor<P: Protocol, J> {
    /// The state machine.
    pub protocol: P,
    /// The machine's write-ahead log.
    pub journal: J,
    id: NodeId,
    out: Outbox<P>,
    effects: VecDeque<Effect<P>>,
    timers: BTreeMap<P::Timer, Instant>,
    /// Messages from the machine to itself.
    self_messages: VecDeque<P::Message>,
    later: VecDeque<(RequestId, P::Request)>,
    /// Held messages, as `(position, to, message)`. Each is sent once the write-ahead log is durable up to `position`.
    promises: VecDeque<(u64, NodeId, P::Message)>,
    /// Whether [`Protocol::flush`] was called for the current batch of inputs.
    is_flushed: bool,
}

impl<P: Protocol, J: Journal<P::Record>> Executor<P, J> {
    /// Creates an executor for a machine that is yet to be started.
    pub const fn new(id: NodeId, protocol: P, journal: J) -> Self {
        Self {
            protocol,
            journal,
            id,
            out: Outbox::new(),
            effects: VecDeque::new(),
            timers: BTreeMap::new(),
            self_messages: VecDeque::new(),
            later: VecDeque::new(),
            promises: VecDeque::new(),
            is_flushed: false,
        }
    }

    /// Starts the machine ([`Protocol::start`]).
    pub fn start(&mut self, now: Instant, random: Random, records: Vec<P::Record>) {
        self.protocol.start(now, random, records, &mut self.out);
    }

    /// Passes in a message ([`Protocol::receive`]).
    pub fn receive(&mut self, now: Instant, from: NodeId, message: P::Message) {
        self.protocol.receive(now, from, message, &mut self.out);
    }

    /// Passes in a request ([`Protocol::request`]).
    pub fn request(&mut self, now: Instant, id: RequestId, request: P::Request) {
        self.protocol.request(now, id, request, &mut self.out);
    }

    /// Queues a request from the application. The machine gets it once all pending effects are carried out.
    pub fn request_later(&mut self, id: RequestId, request: P::Request) {
        self.later.push_back((id, request));
    }

    /// Passes in a hint about a connection ([`Protocol::link`]).
    pub fn link(&mut self, now: Instant, peer: NodeId, link: PeerLink) {
        self.protocol.link(now, peer, link, &mut self.out);
    }

    /// Tells the machine that a peer is alive ([`Protocol::heard`]).
    pub fn heard(&mut self, now: Instant, peer: NodeId) {
        self.protocol.heard(now, peer, &mut self.out);
    }

    /// Returns when the next timer is due.
    pub fn next_alarm(&self) -> Instant {
        self.timers.values().min().copied().unwrap_or(Instant::NEVER)
    }

    /// Fires all timers that are due.
    pub fn expire(&mut self, now: Instant) {
        while let Some(timer) = self.timers.iter().find(|(_, at)| **at <= now).map(|(timer, _)| *timer) {
            self.timers.remove(&timer);
            self.protocol.expire(now, timer, &mut self.out);
        }
    }

    /// Releases each held message once the records that were persisted before it are durable.
    pub fn synced(&mut self) {
        let durable = self.journal.durable();
        // `promises` is ordered by position, so the released messages are a prefix of it.
        let count = self.promises.partition_point(|(after, ..)| *after <= durable);
        self.effects.extend(self.promises.drain(..count).map(|(_, to, message)| Effect::Send(to, message)));
    }

    /// Ends the current batch of inputs by flushing the machine. Returns the event loop's next task, or
    /// `None` if there is nothing left to do. If the write-ahead log returns an error, the machine must stop.
    pub fn next(&mut self, now: Instant) -> Result<Option<ExecutorTask<P>>, J::Error> {
        loop {
            while let Some(effect) = self.effects.pop_front() {
                if let Some(task) = self.perform(effect)? {
                    return Ok(Some(task));
                }
            }
            // The batch is complete only when `flush` has been called and no inputs or effects remain.
            let is_idle = self.later.is_empty() && self.self_messages.is_empty() && self.out.is_empty();
            if is_idle && self.is_flushed {
                self.is_flushed = false;
                return Ok(None);
            }
            while let Some((id, request)) = self.later.pop_front() {
                self.protocol.request(now, id, request, &mut self.out);
            }
            while let Some(message) = self.self_messages.pop_front() {
                self.protocol.receive(now, self.id, message, &mut self.out);
            }
            self.protocol.flush(now, &mut self.out);
            self.is_flushed = true;
            self.effects.extend(self.out.drain());
        }
    }

    /// Carries out an effect, or returns it as a task for the event loop to perform.
    fn perform(&mut self, effect: Effect<P>) -> Result<Option<ExecutorTask<P>>, J::Error> {
        match effect {
            // `next` delivers this message to the machine once all pending effects have been carried out.
            Effect::Send(to, message) if to == self.id => self.self_messages.push_back(message),
            Effect::Send(to, message) => return Ok(Some(ExecutorTask::Send(to, message))),
            Effect::Persist(record) => self.journal.append(&record)?,
            Effect::Checkpoint(record) => self.journal.checkpoint(&record)?,
            Effect::SendAfterSync(to, message) => {
                let after = self.journal.appended();
                // Send at once only if no earlier message still waits, so that the messages keep their order.
                if self.journal.durable() == after && self.promises.is_empty() {
                    return self.perform(Effect::Send(to, message));
                }
                self.promises.push_back((after, to, message));
            }
            Effect::Set(timer, at) => _ = self.timers.insert(timer, at),
            Effect::Cancel(timer) => _ = self.timers.remove(&timer),
            Effect::Answer(id, answer) => return Ok(Some(ExecutorTask::Answer(id, answer))),
            Effect::Notify(event) => return Ok(Some(ExecutorTask::Notify(event))),
        }
        Ok(None)
    }
}
