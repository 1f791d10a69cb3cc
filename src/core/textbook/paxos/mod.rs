//! Single-decree Paxos (Lamport, "Paxos Made Simple", 2001): a group chooses one value, which never changes.
//!
//! ```text
//!   proposer    Prepare ballot ──►  acceptors    Prepared: a promise, with any value accepted before
//!               Accept value   ──►               Accepted
//!               Chosen value   ──►  everybody    a majority has accepted it, so no other value can be chosen
//! ```
//!
//! Each member is proposer, acceptor and learner. A proposer asks a majority what they have accepted, and
//! adopts the value with the highest ballot, so a chosen value stays chosen. A failed attempt is retried with
//! a higher ballot after a random pause, so that proposers do not keep interrupting each other. Any minority
//! may crash, and messages may be lost, duplicated, delayed and reordered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_macros::{Describe, Wire};

use super::{NotAMember, peers};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Outbox, Promises, Protocol, planted};
use crate::base::quorum::majority;
use crate::base::random::Random;
use crate::base::time::Instant;

/// Identifies one attempt to get a value chosen. No two attempts share a ballot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub struct Ballot {
    /// The round, greater than every round that the proposer had seen.
    pub round: u64,
    /// The member that makes the attempt.
    pub node: NodeId,
}

/// A value, and the ballot under which it was accepted.
pub type AcceptedValue = (Ballot, Bytes);

/// The messages between members.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum PaxosMessage {
    /// Asks the receiver to promise not to accept any ballot lower than this one.
    #[tag(1)]
    Prepare(Ballot),
    /// Answers `Prepare` with the promise, and with the value that the sender accepted before, if any.
    #[tag(2)]
    Prepared {
        /// The ballot that was promised.
        ballot: Ballot,
        /// The value that was accepted last, if any.
        accepted: Option<AcceptedValue>,
    },
    /// Asks the receiver to accept this value under this ballot.
    #[tag(3)]
    Accept(Ballot, Bytes),
    /// The sender has accepted the ballot's value.
    #[tag(4)]
    Accepted(Ballot),
    /// Refuses a ballot, because a higher one was promised.
    #[tag(5)]
    Refused {
        /// The ballot that was refused.
        ballot: Ballot,
        /// The higher ballot that was promised.
        promised: Ballot,
    },
    /// Announces the chosen value.
    #[tag(6)]
    Chosen(Bytes),
    /// Confirms that the chosen value is on the sender's disk.
    #[tag(7)]
    Learned,
}

/// The records in the write-ahead log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum PaxosRecord {
    /// The member has promised to accept nothing below this ballot.
    #[tag(1)]
    Promised(Ballot),
    /// The member has accepted this value under this ballot.
    #[tag(2)]
    Accepted(Ballot, Bytes),
    /// This value was chosen.
    #[tag(3)]
    Chosen(Bytes),
}

/// What a member keeps across a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PaxosState {
    /// The member accepts nothing below this ballot.
    pub promised: Ballot,
    /// The value that it accepted last, if any.
    pub accepted: Option<AcceptedValue>,
    /// The chosen value, if the member knows it.
    pub chosen: Option<Bytes>,
}

/// The only timer of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Describe)]
pub enum PaxosTimer {
    /// Expires if replies are missing. The member then starts a new attempt, or resends the chosen value.
    Retry,
}

/// The events for the application.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum PaxosEvent {
    /// This value was chosen. A member repeats the event after a restart.
    Chosen(Bytes),
}

/// The requests that a member accepts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Describe)]
pub enum PaxosRequest {
    /// Proposes a value. The answer is the value that was chosen, which may differ from the proposed one.
    Propose(Bytes),
}

/// Bugs that tests can plant. They are never compiled into the Python wheel.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PaxosMutant {
    /// A proposer proposes its own value, whatever was accepted before.
    InsistsOnItsValue,
    /// An acceptor accepts a value whose ballot is lower than the one that it promised.
    AcceptsBelowItsPromise,
    /// Half of the members count as a majority.
    HalfIsEnough,
}

/// A member of a cluster that chooses one value: proposer, acceptor and learner in one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Paxos {
    id: NodeId,
    members: Vec<NodeId>,
    /// Whether this node may propose although it is no member.
    is_outside_proposer: bool,
    random: Random,
    promised: Ballot,
    accepted: Option<AcceptedValue>,
    chosen: Option<Bytes>,
    /// The highest ballot in any message that was received.
    seen: Ballot,
    wanted: Option<Bytes>,
    waiting: Vec<RequestId>,
    attempt: Option<PaxosAttempt>,
    attempts: u32,
    /// The members that may not know the chosen value.
    uninformed: BTreeSet<NodeId>,
    is_set: bool,
    #[cfg(feature = "mutants")]
    mutant: Option<PaxosMutant>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct PaxosAttempt {
    ballot: Ballot,
    prepared: BTreeMap<NodeId, Option<AcceptedValue>>,
    /// The proposed value, once a majority has promised.
    value: Option<Bytes>,
    accepted: BTreeSet<NodeId>,
}

/// How long a proposer waits for answers to its first attempt. Random jitter of up to the same length is added.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// The maximum number of times that the wait is doubled.
const DOUBLINGS: u32 = 5;
/// A limit that no correct member ever reaches. Ballots with this round or a higher one are ignored.
const ROUND_MAX: u64 = 1 << 48;

impl Paxos {
    /// Creates a member that has not started yet. Pass the same `members` to every member.
    pub fn new(id: NodeId, members: impl IntoIterator<Item = NodeId>) -> Self {
        Self { id, members: members.into_iter().collect(), ..Self::default() }
    }

    /// Creates a node that only proposes. It is none of the `acceptors`, so its own answers do not count.
    pub fn proposer(id: NodeId, acceptors: impl IntoIterator<Item = NodeId>) -> Self {
        Self { is_outside_proposer: true, ..Self::new(id, acceptors) }
    }

    /// Continues from the state of an earlier run, for a caller that keeps that state instead of the records.
    #[must_use]
    pub fn resume(self, state: PaxosState) -> Self {
        Self { promised: state.promised, accepted: state.accepted, chosen: state.chosen, ..self }
    }

    /// Returns what [`resume`](Self::resume) needs.
    pub fn state(&self) -> PaxosState {
        PaxosState { promised: self.promised, accepted: self.accepted.clone(), chosen: self.chosen.clone() }
    }

    /// Plants a bug in this member.
    #[cfg(feature = "mutants")]
    #[must_use]
    pub fn with(self, mutant: PaxosMutant) -> Self {
        Self { mutant: Some(mutant), ..self }
    }

    /// Returns the chosen value, once this member knows it.
    pub const fn chosen(&self) -> Option<&Bytes> {
        self.chosen.as_ref()
    }

    fn quorum(&self) -> usize {
        let all = self.members.len();
        if planted!(self, PaxosMutant::HalfIsEnough) { all / 2 } else { majority(all) }
    }

    fn attempt_with(&mut self, ballot: Ballot) -> Option<&mut PaxosAttempt> {
        self.attempt.as_mut().filter(|attempt| attempt.ballot == ballot)
    }

    fn alarm(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let least = RETRY_AFTER * (1 << self.attempts.min(DOUBLINGS));
        // Two proposers could interrupt each other forever. Random jitter lets one of them finish.
        let drawn = Duration::from_nanos(self.random.below(least.as_nanos() as u64));
        self.attempts += 1;
        self.is_set = true;
        out.set(PaxosTimer::Retry, now + least + drawn);
    }

    fn cancel_retry(&mut self, out: &mut Outbox<Self>) {
        if std::mem::take(&mut self.is_set) {
            out.cancel(PaxosTimer::Retry);
        }
    }

    fn begin(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let ballot = Ballot { round: self.seen.max(self.promised).round + 1, node: self.id };
        // Make this member's own promise durable before sending `Prepare`, so that it never reuses a ballot
        // after a crash.
        self.promise(ballot, out);
        for peer in peers(&self.members, self.id) {
            out.send_after_sync(peer, PaxosMessage::Prepare(ballot));
        }
        // Like any other promise, this member's own promise counts only once it is durable.
        out.send_after_sync(self.id, PaxosMessage::Prepared { ballot, accepted: self.accepted.clone() });
        self.attempt = Some(PaxosAttempt { ballot, ..PaxosAttempt::default() });
        self.alarm(now, out);
    }

    fn promise(&mut self, ballot: Ballot, out: &mut Outbox<Self>) {
        if ballot > self.promised {
            self.promised = ballot;
            out.persist(PaxosRecord::Promised(ballot));
        }
    }

    fn accept(&mut self, ballot: Ballot, value: Bytes, out: &mut Outbox<Self>) {
        // Accepting a ballot implies promising it. Otherwise this member could later accept a lower ballot.
        self.promised = self.promised.max(ballot);
        let vote = Some((ballot, value.clone()));
        if self.accepted != vote {
            self.accepted = vote;
            out.persist(PaxosRecord::Accepted(ballot, value));
        }
        // The proposer counts this acceptance towards a majority, so the acceptance must be durable first.
        out.send_after_sync(ballot.node, PaxosMessage::Accepted(ballot));
    }

    /// Proposes a value once a majority has promised: the value accepted under the highest ballot, or else
    /// the value that this member was asked to propose.
    fn propose(&mut self, out: &mut Outbox<Self>) {
        let quorum = self.quorum();
        let (Some(attempt), Some(wanted)) = (&mut self.attempt, &self.wanted) else { return };
        // A ballot has only one value. Once a majority has promised, further promises must not change that value.
        if attempt.value.is_some() || attempt.prepared.len() < quorum {
            return;
        }
        // Adopt the value that was accepted under the highest ballot, because that value may already be chosen.
        let highest = attempt.prepared.values().flatten().max_by_key(|(ballot, _)| *ballot);
        let vote = highest.filter(|_| !planted!(self, PaxosMutant::InsistsOnItsValue));
        let value = vote.map_or(wanted, |(_, value)| value).clone();
        let ballot = attempt.ballot;
        attempt.value = Some(value.clone());
        for peer in peers(&self.members, self.id) {
            // `Accept` need not wait for the disk, because after a crash the proposer uses a higher ballot.
            out.send(peer, PaxosMessage::Accept(ballot, value.clone()));
        }
        // As an acceptor, this member may have promised a higher ballot since it began this attempt.
        if ballot >= self.promised {
            self.accept(ballot, value, out);
        }
    }

    /// Records the chosen value, and announces it to all peers. Every member announces it, because the
    /// proposer may crash before it has told everyone.
    fn learn(&mut self, now: Instant, value: &Bytes, out: &mut Outbox<Self>) {
        if self.chosen.is_some() {
            return;
        }
        self.chosen = Some(value.clone());
        self.attempt = None;
        self.cancel_retry(out);
        out.persist(PaxosRecord::Chosen(value.clone()));
        out.notify(PaxosEvent::Chosen(value.clone()));
        for id in std::mem::take(&mut self.waiting) {
            out.answer(id, Ok(value.clone()));
        }
        self.uninformed = peers(&self.members, self.id).collect();
        self.attempts = 0;
        self.tell(now, out);
    }

    /// Sends the chosen value to the members that may not know it.
    fn tell(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let Some(chosen) = self.chosen.clone() else { return };
        for peer in &self.uninformed {
            out.send(*peer, PaxosMessage::Chosen(chosen.clone()));
        }
        if !self.uninformed.is_empty() {
            self.alarm(now, out);
        }
    }
}

impl Protocol for Paxos {
    type Message = PaxosMessage;
    type Record = PaxosRecord;
    type Timer = PaxosTimer;
    type Event = PaxosEvent;
    type Request = PaxosRequest;
    type Answer = Bytes;
    type Error = NotAMember;

    fn start(&mut self, now: Instant, random: Random, records: Vec<PaxosRecord>, out: &mut Outbox<Self>) {
        self.random = random;
        for record in records {
            match record {
                PaxosRecord::Promised(ballot) => self.promised = ballot,
                PaxosRecord::Accepted(ballot, value) => {
                    self.promised = ballot;
                    self.accepted = Some((ballot, value));
                }
                PaxosRecord::Chosen(value) => {
                    out.notify(PaxosEvent::Chosen(value.clone()));
                    self.chosen = Some(value);
                    self.uninformed = peers(&self.members, self.id).collect();
                }
            }
        }
        self.tell(now, out);
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: PaxosMessage, out: &mut Outbox<Self>) {
        if !self.members.contains(&from) {
            return;
        }
        if let PaxosMessage::Prepare(ballot) | PaxosMessage::Accept(ballot, _) = &message {
            if ballot.node != from || ballot.round >= ROUND_MAX {
                return;
            }
            // If a value is already chosen, send it to the proposer, so that the proposer need not run both phases.
            if let Some(chosen) = &self.chosen {
                return out.send(from, PaxosMessage::Chosen(chosen.clone()));
            }
            self.seen = self.seen.max(*ballot);
        }
        match message {
            // If the ballot equals the promised one, the message is a duplicate and gets the same answer again.
            PaxosMessage::Prepare(ballot) if ballot >= self.promised => {
                self.promise(ballot, out);
                out.send_after_sync(from, PaxosMessage::Prepared { ballot, accepted: self.accepted.clone() });
            }
            PaxosMessage::Accept(ballot, value)
                if ballot >= self.promised || planted!(self, PaxosMutant::AcceptsBelowItsPromise) =>
            {
                self.accept(ballot, value, out);
            }
            PaxosMessage::Prepare(ballot) | PaxosMessage::Accept(ballot, _) => {
                out.send(from, PaxosMessage::Refused { ballot, promised: self.promised });
            }
            PaxosMessage::Prepared { ballot, accepted } => {
                let Some(attempt) = self.attempt_with(ballot) else { return };
                attempt.prepared.insert(from, accepted);
                self.propose(out);
            }
            PaxosMessage::Accepted(ballot) => {
                let Some(attempt) = self.attempt_with(ballot) else { return };
                let Some(value) = attempt.value.clone() else { return };
                attempt.accepted.insert(from);
                if attempt.accepted.len() >= self.quorum() {
                    self.learn(now, &value, out);
                }
            }
            PaxosMessage::Refused { ballot, promised } => {
                // The attempt continues, because the other members may still form a majority. The next attempt uses a
                // ballot above `promised`.
                if promised.round < ROUND_MAX && self.attempt_with(ballot).is_some() {
                    self.seen = self.seen.max(promised);
                }
            }
            PaxosMessage::Chosen(value) => {
                self.learn(now, &value, out);
                if from != self.id {
                    out.send_after_sync(from, PaxosMessage::Learned);
                }
            }
            // Only `Learned` shows that a member has the value on its disk. A member that sends `Chosen` may
            // still lose the value in a crash.
            PaxosMessage::Learned => {
                if self.uninformed.remove(&from) && self.uninformed.is_empty() {
                    self.cancel_retry(out);
                }
            }
        }
    }

    fn expire(&mut self, now: Instant, _timer: PaxosTimer, out: &mut Outbox<Self>) {
        if !std::mem::take(&mut self.is_set) {
            return;
        }
        if self.chosen.is_some() {
            self.tell(now, out);
        } else {
            self.begin(now, out);
        }
    }

    fn request(&mut self, now: Instant, id: RequestId, request: PaxosRequest, out: &mut Outbox<Self>) {
        let PaxosRequest::Propose(value) = request;
        if !self.members.contains(&self.id) && !self.is_outside_proposer {
            out.answer(id, Err(NotAMember));
        } else if let Some(chosen) = &self.chosen {
            out.answer(id, Ok(chosen.clone()));
        } else {
            // Only one value can be chosen, so later requests wait for the outcome of the first.
            self.wanted.get_or_insert(value);
            self.waiting.push(id);
            if self.attempt.is_none() {
                self.begin(now, out);
            }
        }
    }
}

impl Promises for Paxos {
    type Promised = (Ballot, Option<Ballot>);

    fn promised(&self) -> Self::Promised {
        (self.promised, self.accepted.as_ref().map(|(ballot, _)| *ballot))
    }
}
