//! The interface that all protocols share.
//!
//! ```text
//!   start receive expire request link flush ──►  a pure machine  ──► Send Persist Checkpoint SendAfterSync
//!              (with the time)                                       Set Cancel Answer Notify
//! ```
//!
//! A protocol is a state machine. It receives a seeded random generator when it starts, and the current time with each
//! input. It returns effects in the order in which they must happen. The machine does no I/O, so it runs unchanged in a
//! simulation, in a thread and over TCP.
//!
//! **The durability law.** An [`Effect::Send`] is sent at once, so it must not promise anything that a crash
//! could undo. An [`Effect::SendAfterSync`], also called a *promise*, is held back until all of this machine's
//! earlier records are durable, including those persisted in previous calls. The *driver* (the code that runs
//! the machine) never blocks on the disk. Records that are queued during one sync are all covered by the next.
//!
//! **The laws** that `tests/rust/laws.rs` checks for every protocol:
//! 1. the same inputs produce the same effects;
//! 2. a refused request changes nothing;
//! 3. the records on which a promise relies are persisted before the promise is sent;
//! 4. duplicated, late, reordered and lost messages never break safety;
//! 5. every promise still holds after [`Protocol::start`] restores the machine from its records ([`Promises`]);
//! 6. the expiry of a timer that is no longer set has no effect;
//! 7. a malformed message from a peer never causes a panic;
//! 8. `now` never goes back.

use std::fmt::Debug;
use std::hash::Hash;

use coterie_macros::Describe;

use crate::base::id::{NodeId, RequestId};
use crate::base::random::Random;
use crate::base::time::Instant;

/// Whether the deliberate bug `$bug` is enabled in `$machine`. Each protocol lists its deliberate bugs
/// (mutants) in an enum, and `$bug` is a variant of it. Always false without the `mutants` feature.
macro_rules! planted {
    ($machine:expr, $bug:path) => {{
        #[cfg(feature = "mutants")]
        let is_enabled = $machine.mutant == Some($bug);
        #[cfg(not(feature = "mutants"))]
        let is_enabled = false;
        is_enabled
    }};
}
pub(crate) use planted;

/// A deterministic state machine. These methods take inputs and emit effects: `start`, `receive`, `expire`,
/// `request`, `link`, `heard` and `flush`.
pub trait Protocol: Sized {
    /// The messages between members.
    type Message: Clone + Debug + PartialEq + Hash;
    /// The records in the write-ahead log.
    type Record: Clone + Debug + PartialEq + Hash;
    /// The names of the timers. Each timer has at most one deadline.
    type Timer: Copy + Ord + Debug + Hash;
    /// The events for the application.
    type Event: Clone + Debug + PartialEq + Hash;
    /// The requests that the machine accepts.
    type Request: Clone + Debug + PartialEq + Hash;
    /// The answers to requests that succeeded.
    type Answer: Clone + Debug + PartialEq + Hash;
    /// The errors of requests that failed.
    type Error: Clone + Debug + PartialEq + Hash;

    /// Starts the machine from the records in the write-ahead log. On the very first start, there are no
    /// records. This method is called once, before all others.
    fn start(&mut self, now: Instant, random: Random, records: Vec<Self::Record>, out: &mut Outbox<Self>);

    /// Handles a message from `from`. The sender is usually a peer, but a machine can also send an
    /// [`Effect::SendAfterSync`] to itself.
    fn receive(&mut self, now: Instant, from: NodeId, message: Self::Message, out: &mut Outbox<Self>);

    /// Handles a timer that has expired.
    fn expire(&mut self, now: Instant, timer: Self::Timer, out: &mut Outbox<Self>);

    /// Handles a request. Each request is answered exactly once, unless the machine crashes first. An error means
    /// that the request had no effect and never will, unless the error says that the outcome is unknown.
    fn request(&mut self, now: Instant, id: RequestId, request: Self::Request, out: &mut Outbox<Self>);

    /// Handles a hint about the connection to `peer`. Hints may be wrong: use them for liveness, never
    /// safety.
    fn link(&mut self, _now: Instant, _peer: NodeId, _link: PeerLink, _out: &mut Outbox<Self>) {}

    /// Tells the machine that a peer is alive, because the transfer of a large message to or from that peer
    /// is making progress. The peer's other messages may be stuck behind the transfer.
    fn heard(&mut self, _now: Instant, _peer: NodeId, _out: &mut Outbox<Self>) {}

    /// Whether this message may overtake larger messages that were sent earlier. All other messages keep their order.
    fn may_pass(_message: &Self::Message) -> bool {
        false
    }

    /// Ends a batch of inputs: the machine emits the effects that it has held back.
    fn flush(&mut self, _now: Instant, _out: &mut Outbox<Self>) {}
}

/// The state of the connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Describe)]
pub enum PeerLink {
    /// Established.
    Up,
    /// Closed or broken.
    Down,
    /// The peer's host refused the connection: no process listens at the peer's address any more.
    Refused,
}

/// An action that a machine requests from its driver. Effects happen in order.
#[derive(Debug, PartialEq)]
pub enum Effect<P: Protocol> {
    /// Sends a message at once. The message must not promise anything that a crash could undo.
    Send(NodeId, P::Message),
    /// Appends a record to the write-ahead log, without waiting for the disk.
    Persist(P::Record),
    /// Appends a record that replaces all records before it. This keeps the write-ahead log from growing forever.
    Checkpoint(P::Record),
    /// Sends a message after all previously persisted records have become durable. Messages that the machine
    /// sends to itself bypass the network. They reach [`Protocol::receive`] exactly once and in order, unless
    /// the machine crashes.
    SendAfterSync(NodeId, P::Message),
    /// Sets a timer. If the timer is already set, its deadline is replaced.
    Set(P::Timer, Instant),
    /// Cancels a timer.
    Cancel(P::Timer),
    /// Answers a request.
    Answer(RequestId, Result<P::Answer, P::Error>),
    /// Notifies the application of an event.
    Notify(P::Event),
}

/// The application on top of a protocol. It applies the protocol's decisions and stores the snapshots.
pub trait Application<P: Protocol> {
    /// Handles an event, and returns any requests that the machine should handle. The driver assigns ids to
    /// these requests, and discards the machine's answers to them.
    fn hear(&mut self, event: P::Event) -> Vec<P::Request>;
}

/// Lets tests check that a restarted machine honors every [`Effect::SendAfterSync`] it sent (law 5 in the module docs).
pub trait Promises: Protocol {
    /// Everything that a machine has promised. If `a >= b`, then `a` includes every promise in `b`.
    type Promised: PartialOrd + Debug;

    /// Returns the promises that this machine must never break.
    fn promised(&self) -> Self::Promised;
}

/// Effects, in the order in which they must happen.
#[derive(Debug)]
pub struct Outbox<P: Protocol> {
    effects: Vec<Effect<P>>,
}

impl<P: Protocol> Outbox<P> {
    /// Creates an outbox without effects.
    pub const fn new() -> Self {
        Self { effects: Vec::new() }
    }

    /// Appends an effect.
    #[inline]
    pub fn push(&mut self, effect: Effect<P>) {
        self.effects.push(effect);
    }

    /// Appends an [`Effect::Send`].
    #[inline]
    pub fn send(&mut self, to: NodeId, message: P::Message) {
        self.push(Effect::Send(to, message));
    }

    /// Appends an [`Effect::Persist`].
    #[inline]
    pub fn persist(&mut self, record: P::Record) {
        self.push(Effect::Persist(record));
    }

    /// Appends an [`Effect::Checkpoint`].
    #[inline]
    pub fn checkpoint(&mut self, record: P::Record) {
        self.push(Effect::Checkpoint(record));
    }

    /// Appends an [`Effect::SendAfterSync`].
    #[inline]
    pub fn send_after_sync(&mut self, to: NodeId, message: P::Message) {
        self.push(Effect::SendAfterSync(to, message));
    }

    /// Appends an [`Effect::Set`].
    #[inline]
    pub fn set(&mut self, timer: P::Timer, at: Instant) {
        self.push(Effect::Set(timer, at));
    }

    /// Appends an [`Effect::Cancel`].
    #[inline]
    pub fn cancel(&mut self, timer: P::Timer) {
        self.push(Effect::Cancel(timer));
    }

    /// Appends an [`Effect::Answer`].
    #[inline]
    pub fn answer(&mut self, id: RequestId, answer: Result<P::Answer, P::Error>) {
        self.push(Effect::Answer(id, answer));
    }

    /// Appends an [`Effect::Notify`].
    #[inline]
    pub fn notify(&mut self, event: P::Event) {
        self.push(Effect::Notify(event));
    }

    /// The effects so far.
    pub fn as_slice(&self) -> &[Effect<P>] {
        &self.effects
    }

    /// Whether there are no effects.
    pub fn is_empty(&self) -> bool {
        self.effects.is_empty()
    }

    /// The number of effects.
    pub fn len(&self) -> usize {
        self.effects.len()
    }

    /// Removes and returns all effects, but keeps the allocated memory.
    #[inline]
    pub fn drain(&mut self) -> std::vec::Drain<'_, Effect<P>> {
        self.effects.drain(..)
    }
}

impl<P: Protocol> Default for Outbox<P> {
    fn default() -> Self {
        Self::new()
    }
}

// Implemented manually, because a derive would require `P: Clone`, and not every machine can be cloned.
impl<P: Protocol> Clone for Effect<P> {
    fn clone(&self) -> Self {
        match self {
            Self::Send(to, message) => Self::Send(*to, message.clone()),
            Self::Persist(record) => Self::Persist(record.clone()),
            Self::Checkpoint(record) => Self::Checkpoint(record.clone()),
            Self::SendAfterSync(to, message) => Self::SendAfterSync(*to, message.clone()),
            Self::Set(timer, at) => Self::Set(*timer, *at),
            Self::Cancel(timer) => Self::Cancel(*timer),
            Self::Answer(id, answer) => Self::Answer(*id, answer.clone()),
            Self::Notify(event) => Self::Notify(event.clone()),
        }
    }
}
