//! Primary-backup replication: a write is done when all backups have it (Alsberg and Day, 1976; views as in
//! van Renesse and Schneider, "Chain replication", OSDI 2004).
//!
//! ```text
//!   outside      View epoch, primary, backups ──►  the new primary
//!   a client     Write value ──►  primary    Update ──►  every backup    Held ──►  primary   ──►  done
//! ```
//!
//! The primary is chosen outside this protocol, by a person or by a consensus group. No timeout ever promotes
//! a member. Members refuse messages from earlier epochs, so a primary that has been replaced cannot complete
//! any more writes. It cannot complete reads either, because a read takes the same path as a write. If a
//! member of the view is down, writes block until the next view.
//!
//! **The next view** must have a greater epoch, which no other view shares. Its primary must have been a member of
//! every view since the last one that completed a request, including that one. It then has every acknowledged write.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use coterie_macros::{Describe, Wire};

use super::send_durably;
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Outbox, Promises, Protocol, planted};
use crate::base::random::Random;
use crate::base::time::Instant;

/// The primary and its backups, in one epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Wire, Describe)]
pub struct PrimaryView {
    /// The number of the view, greater than that of every earlier view.
    pub epoch: u64,
    /// The member that accepts the requests.
    pub primary: NodeId,
    /// The members that must store each write.
    pub backups: Vec<NodeId>,
}

/// The number of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub struct WriteVersion {
    /// The epoch in which the write was made.
    pub epoch: u64,
    /// The number of the write in its epoch, as counted by the primary.
    pub number: u64,
}

/// The messages between members.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum ReplicationMessage {
    /// Carries a write. The receiver stores it only if it is newer than the last write that it stored.
    #[tag(1)]
    Update {
        /// The view of the primary that sends the write.
        view: PrimaryView,
        /// The number of the write.
        version: WriteVersion,
        /// The value that was written.
        value: Bytes,
    },
    /// Confirms that the sender's disk has this write, and with it all earlier ones.
    #[tag(2)]
    Held(WriteVersion),
    /// Refuses a write, because a later epoch has begun. Carries that epoch.
    #[tag(3)]
    Superseded(u64),
}

/// The records in the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum ReplicationRecord {
    /// The member entered this view, and accepts no writes of earlier epochs.
    #[tag(1)]
    View(PrimaryView),
    /// A write.
    #[tag(2)]
    Write(WriteVersion, Bytes),
}

/// The only timer of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Describe)]
pub enum ReplicationTimer {
    /// Sends the last write again to the backups that have not confirmed it.
    Retry,
}

/// The events for the application.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum ReplicationEvent {
    /// The member has a new value. The write may not be acknowledged yet.
    Changed(WriteVersion, Bytes),
}

/// The requests that a member accepts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum ReplicationRequest {
    /// Makes this member the primary of a view. The request completes once all members of the view have the
    /// primary's value.
    View(PrimaryView),
    /// Write this value.
    Write(Bytes),
    /// Read the value.
    Read,
}

/// The answer to a request that was carried out.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum ReplicationAnswer {
    /// The primary of the new view now accepts requests.
    Serves,
    /// All members of the view have the write.
    Written,
    /// The value.
    Value(Bytes),
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Describe)]
pub enum ReplicationError {
    /// Another member is the primary, or there is none.
    #[error("this node is not the primary; {0} is, as far as it knows")]
    NotPrimary(NodeId),
    /// The requested view's epoch is not greater than the member's current epoch.
    #[error("epoch {0} has already begun")]
    Older(u64),
    /// A new view began before the request was complete. A write may or may not have taken effect.
    #[error("another view has begun, so it is unknown whether the value was written")]
    Unknown,
}

/// Bugs that tests can plant. They are never compiled into the Python wheel.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplicationMutant {
    /// A write is acknowledged when one backup has it.
    OneBackupIsEnough,
    /// A backup accepts writes from the primary of an earlier epoch.
    TakesFromEarlierEpochs,
    /// A write is confirmed before it is on the disk.
    HeldBeforeItsRecord,
    /// The primary serves reads without contacting its backups, even though another primary may have replaced it.
    ReadsAlone,
}

/// A member. At any given time it is the primary, a backup, or neither.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Replication {
    id: NodeId,
    view: PrimaryView,
    version: WriteVersion,
    value: Bytes,
    /// For each member, the number of the last write that it has confirmed in this view.
    held: BTreeMap<NodeId, u64>,
    waiting: VecDeque<PendingWrite>,
    is_set: bool,
    #[cfg(feature = "mutants")]
    mutant: Option<ReplicationMutant>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingWrite {
    number: u64,
    id: RequestId,
    answer: ReplicationAnswer,
}

/// How long the primary waits for confirmations before it sends a write again.
const RETRY_AFTER: Duration = Duration::from_millis(50);

impl Replication {
    /// Creates a member that has not started yet. It accepts no reads or writes until it is in a view.
    pub fn new(id: NodeId) -> Self {
        Self { id, ..Self::default() }
    }

    /// Plants a bug in this member.
    #[cfg(feature = "mutants")]
    #[must_use]
    pub fn with(self, mutant: ReplicationMutant) -> Self {
        Self { mutant: Some(mutant), ..self }
    }

    /// Returns the value that this member stores. On a backup it may be older than the primary's.
    pub const fn value(&self) -> &Bytes {
        &self.value
    }

    fn is_primary(&self) -> bool {
        self.view.epoch > 0 && self.view.primary == self.id
    }

    /// Enters a later view. The outcome of requests that are pending in the previous view is unknown.
    fn enter(&mut self, view: PrimaryView, out: &mut Outbox<Self>) {
        for waiting in self.waiting.drain(..) {
            out.answer(waiting.id, Err(ReplicationError::Unknown));
        }
        if std::mem::take(&mut self.is_set) {
            out.cancel(ReplicationTimer::Retry);
        }
        // Write numbers restart in each epoch, so an old confirmation could wrongly count for a new write.
        self.held.clear();
        out.persist(ReplicationRecord::View(view.clone()));
        self.view = view;
    }

    /// Writes `value` on the primary, and sends the write to all members of the view.
    fn write(&mut self, now: Instant, value: Bytes, out: &mut Outbox<Self>) {
        let epoch = self.view.epoch;
        let last = if self.version.epoch == epoch { self.version.number } else { 0 };
        self.hold(WriteVersion { epoch, number: last + 1 }, value, out);
        // The primary also sends the write to itself. That message arrives only once the write is durable.
        let members = [self.id].into_iter().chain(self.view.backups.iter().copied()).collect();
        self.tell(now, members, out);
    }

    fn hold(&mut self, version: WriteVersion, value: Bytes, out: &mut Outbox<Self>) {
        self.version = version;
        self.value = value.clone();
        out.persist(ReplicationRecord::Write(version, value));
    }

    /// Sends the last write to `members` once it is on the local disk. Waiting for the disk ensures that no other write
    /// gets the same number after a crash.
    fn tell(&mut self, now: Instant, members: Vec<NodeId>, out: &mut Outbox<Self>) {
        for member in members {
            let view = self.view.clone();
            let version = self.version;
            let value = self.value.clone();
            out.send_after_sync(member, ReplicationMessage::Update { view, version, value });
        }
        self.is_set = true;
        out.set(ReplicationTimer::Retry, now + RETRY_AFTER);
    }

    fn held_by(&self, member: NodeId) -> u64 {
        self.held.get(&member).copied().unwrap_or(0)
    }

    fn hear_held(&mut self, from: NodeId, version: WriteVersion, out: &mut Outbox<Self>) {
        let is_member = from == self.id || self.view.backups.contains(&from);
        if self.is_primary() && is_member && version.epoch == self.view.epoch && version <= self.version {
            let held = self.held.entry(from).or_default();
            *held = version.number.max(*held);
            self.answer(out);
        }
    }

    /// Answers each request whose write has reached all members of the view.
    fn answer(&mut self, out: &mut Outbox<Self>) {
        let backups = self.view.backups.iter().map(|backup| self.held_by(*backup));
        let reached =
            if planted!(self, ReplicationMutant::OneBackupIsEnough) { backups.max() } else { backups.min() };
        // Without backups, the primary's own copy is enough.
        let done = self.held_by(self.id).min(reached.unwrap_or(u64::MAX));
        let count = self.waiting.iter().take_while(|waiting| waiting.number <= done).count();
        for waiting in self.waiting.drain(..count) {
            out.answer(waiting.id, Ok(waiting.answer));
        }
        if done == self.version.number && std::mem::take(&mut self.is_set) {
            out.cancel(ReplicationTimer::Retry);
        }
    }
}

impl Protocol for Replication {
    type Message = ReplicationMessage;
    type Record = ReplicationRecord;
    type Timer = ReplicationTimer;
    type Event = ReplicationEvent;
    type Request = ReplicationRequest;
    type Answer = ReplicationAnswer;
    type Error = ReplicationError;

    fn start(&mut self, now: Instant, _random: Random, records: Vec<Self::Record>, out: &mut Outbox<Self>) {
        for record in records {
            match record {
                ReplicationRecord::View(view) => self.view = view,
                ReplicationRecord::Write(version, value) => {
                    self.version = version;
                    self.value = value;
                }
            }
        }
        if self.is_primary() {
            // Repeat the last write, because the backups may lack it and only the primary can send it.
            self.write(now, self.value.clone(), out);
        }
    }

    fn receive(&mut self, _now: Instant, from: NodeId, message: ReplicationMessage, out: &mut Outbox<Self>) {
        match message {
            ReplicationMessage::Update { view, version, value } if from == self.id => {
                // This member's message to itself means that its own write has reached the disk.
                if view.epoch == self.view.epoch {
                    out.notify(ReplicationEvent::Changed(version, value));
                    self.hear_held(from, version, out);
                }
            }
            ReplicationMessage::Update { view, version, value } => {
                if view.epoch < self.view.epoch && !planted!(self, ReplicationMutant::TakesFromEarlierEpochs)
                {
                    return out.send(from, ReplicationMessage::Superseded(self.view.epoch));
                }
                // Ignore invalid views. If two different views share an epoch, whoever created them made a mistake.
                let conflicts = view.epoch == self.view.epoch && view != self.view;
                if conflicts || view.primary != from || !view.backups.contains(&self.id) {
                    return;
                }
                if view.epoch > self.view.epoch {
                    self.enter(view, out);
                }
                // Each write carries the whole value, so it does not matter if earlier writes were lost in transit.
                if version > self.version {
                    self.hold(version, value.clone(), out);
                    out.notify(ReplicationEvent::Changed(version, value));
                }
                // Confirm even a duplicate write, because the first confirmation may have been lost.
                let skips_sync = planted!(self, ReplicationMutant::HeldBeforeItsRecord);
                send_durably(out, from, ReplicationMessage::Held(version), skips_sync);
            }
            ReplicationMessage::Held(version) => self.hear_held(from, version, out),
            // There is nothing to do: whoever creates the next view is responsible for telling the members about it.
            ReplicationMessage::Superseded(_) => {}
        }
    }

    fn expire(&mut self, now: Instant, _timer: ReplicationTimer, out: &mut Outbox<Self>) {
        if std::mem::take(&mut self.is_set) {
            let mut late = self.view.backups.clone();
            late.retain(|backup| self.held_by(*backup) < self.version.number);
            self.tell(now, late, out);
        }
    }

    fn request(&mut self, now: Instant, id: RequestId, request: ReplicationRequest, out: &mut Outbox<Self>) {
        let (value, answer) = match request {
            ReplicationRequest::View(view) if view.epoch <= self.view.epoch => {
                return out.answer(id, Err(ReplicationError::Older(self.view.epoch)));
            }
            ReplicationRequest::View(view) if view.primary != self.id => {
                return out.answer(id, Err(ReplicationError::NotPrimary(view.primary)));
            }
            ReplicationRequest::View(view) => {
                self.enter(view, out);
                // The backups may be new, or may hold a write that was never acknowledged. Rewriting the
                // primary's value brings them all up to date.
                (self.value.clone(), ReplicationAnswer::Serves)
            }
            _ if !self.is_primary() => {
                return out.answer(id, Err(ReplicationError::NotPrimary(self.view.primary)));
            }
            ReplicationRequest::Write(value) => (value, ReplicationAnswer::Written),
            ReplicationRequest::Read if planted!(self, ReplicationMutant::ReadsAlone) => {
                return out.answer(id, Ok(ReplicationAnswer::Value(self.value.clone())));
            }
            // To serve a read, write the current value again. A deposed primary cannot, so its reads never succeed.
            ReplicationRequest::Read => (self.value.clone(), ReplicationAnswer::Value(self.value.clone())),
        };
        self.write(now, value, out);
        self.waiting.push_back(PendingWrite { number: self.version.number, id, answer });
    }
}

impl Promises for Replication {
    type Promised = (u64, WriteVersion);

    fn promised(&self) -> Self::Promised {
        (self.view.epoch, self.version)
    }
}
