//! Leader election by weight, with terms: the member with the highest weight leads.
//!
//! ```text
//!   no leader, or a lighter one   Campaign term, weight ──►  others   one vote per term, none if heavier
//!   elected by a majority         Lead term, weight     ──►  others   follow until the announcements stop
//! ```
//!
//! As in the bully algorithm (Garcia-Molina, 1982), the running member with the highest weight takes over. As
//! in Raft, a candidate needs the votes of a majority, and no member votes twice in a term. So no term ever
//! has two leaders, even if messages are lost or late. A partitioned leader may believe that it still leads
//! after a later term has elected another. So anyone who receives a command from a leader must check its term.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_macros::{Describe, Wire};

use super::{NotAMember, peers, send_durably};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Outbox, Promises, Protocol, planted};
use crate::base::quorum::majority;
use crate::base::random::Random;
use crate::base::time::Instant;

/// The number of an election.
pub type ElectionTerm = u64;

/// The messages between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum ElectionMessage {
    /// Asks for a vote.
    #[tag(1)]
    Campaign {
        /// The candidate's term.
        term: ElectionTerm,
        /// The weight of the candidate.
        weight: u64,
    },
    /// Grants or refuses a vote. A refusal also tells an old leader about a later term.
    #[tag(2)]
    Vote {
        /// The term of the vote. For a refusal, the sender's term, which may be later.
        term: ElectionTerm,
        /// Whether the vote is granted.
        granted: bool,
    },
    /// Announces the leader of a term.
    #[tag(3)]
    Lead {
        /// The leader's term.
        term: ElectionTerm,
        /// The weight of the leader.
        weight: u64,
    },
}

/// The record in the write-ahead log: a vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub struct ElectionVote {
    /// The term of the election.
    pub term: ElectionTerm,
    /// The member that got the vote.
    pub candidate: NodeId,
}

/// The timers of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Describe)]
pub enum ElectionTimer {
    /// Starts a campaign, because this member has not heard from a leader that is heavier than itself.
    Election,
    /// Repeats the leader's announcement.
    Lead,
}

/// The events for the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Describe)]
pub enum ElectionEvent {
    /// A leader was elected for this term.
    Elected {
        /// The term.
        term: ElectionTerm,
        /// The leader of the term.
        leader: NodeId,
    },
}

/// The requests that a member accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Describe)]
pub enum ElectionRequest {
    /// Sets the member's weight.
    Weigh(u64),
}

/// Bugs that tests can plant. They are never compiled into a Python wheel.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ElectionMutant {
    /// A member votes for every candidate that asks.
    VotesTwice,
    /// A vote is sent before it is on the disk.
    VotesBeforeItsRecord,
    /// Half of the members count as a majority.
    HalfIsEnough,
    /// Heavier members do not replace a lighter leader.
    LighterLeaderStays,
}

/// One member of a cluster. The reachable member with the highest weight leads the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Election {
    id: NodeId,
    members: Vec<NodeId>,
    weight: u64,
    random: Random,
    term: ElectionTerm,
    /// The latest vote.
    vote: ElectionVote,
    votes: BTreeSet<NodeId>,
    leader: Option<NodeId>,
    is_waiting: bool,
    #[cfg(feature = "mutants")]
    mutant: Option<ElectionMutant>,
}

/// The time between two announcements of a leader.
const LEAD_EVERY: Duration = Duration::from_millis(50);
/// The minimum time that a member waits for a heavier leader before it campaigns. The actual wait is random,
/// and up to twice as long.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(200);
/// A term that no correct member reaches. Messages with higher terms are ignored.
const TERM_MAX: ElectionTerm = 1 << 62;

impl Election {
    /// Creates a member that has not started. All members must be given the same `members`.
    pub fn new(id: NodeId, members: impl IntoIterator<Item = NodeId>, weight: u64) -> Self {
        Self { id, members: members.into_iter().collect(), weight, ..Self::default() }
    }

    /// Plants a bug in this member.
    #[cfg(feature = "mutants")]
    #[must_use]
    pub fn with(self, mutant: ElectionMutant) -> Self {
        Self { mutant: Some(mutant), ..self }
    }

    /// Returns the leader of this member's current term, if known.
    pub const fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// Returns the latest term that this member knows of.
    pub const fn term(&self) -> ElectionTerm {
        self.term
    }

    /// Returns the member's weight.
    pub const fn weight(&self) -> u64 {
        self.weight
    }

    fn wait(&mut self, now: Instant, at_least: Duration, out: &mut Outbox<Self>) {
        let drawn = Duration::from_nanos(self.random.below(at_least.as_nanos() as u64));
        self.is_waiting = true;
        out.set(ElectionTimer::Election, now + at_least + drawn);
    }

    /// Moves to a later term, and forgets the previous term's leader and votes.
    fn follow(&mut self, now: Instant, term: ElectionTerm, out: &mut Outbox<Self>) {
        if term <= self.term {
            return;
        }
        if self.leader == Some(self.id) {
            // This member was the leader, so it has no election timer. Start one, in case the new term has no leader.
            out.cancel(ElectionTimer::Lead);
            self.wait(now, ELECTION_TIMEOUT, out);
        }
        // The term is not persisted. Only votes must survive a crash, and each vote's record includes its term.
        self.term = term;
        self.leader = None;
        self.votes.clear();
    }

    fn campaign(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let term = self.term + 1;
        self.follow(now, term, out);
        // The candidate records its vote for itself first. The `Campaign` messages below then wait until that
        // vote is durable.
        self.give_vote(self.id, out);
        for peer in peers(&self.members, self.id) {
            out.send_after_sync(peer, ElectionMessage::Campaign { term, weight: self.weight });
        }
        self.wait(now, ELECTION_TIMEOUT, out);
    }

    fn give_vote(&mut self, candidate: NodeId, out: &mut Outbox<Self>) {
        let vote = ElectionVote { term: self.term, candidate };
        if self.vote != vote {
            self.vote = vote;
            out.persist(vote);
        }
        let message = ElectionMessage::Vote { term: self.term, granted: true };
        let skips_sync = planted!(self, ElectionMutant::VotesBeforeItsRecord) && candidate != self.id;
        // The vote is sent only after a sync. If a crash erased the vote, this member could vote for a second
        // candidate in the same term.
        send_durably(out, candidate, message, skips_sync);
    }

    fn may_vote(&self, candidate: NodeId) -> bool {
        self.vote.term < self.term
            || self.vote.candidate == candidate
            || planted!(self, ElectionMutant::VotesTwice)
    }

    fn lead(&self, now: Instant, out: &mut Outbox<Self>) {
        for peer in peers(&self.members, self.id) {
            out.send(peer, ElectionMessage::Lead { term: self.term, weight: self.weight });
        }
        out.set(ElectionTimer::Lead, now + LEAD_EVERY);
    }

    fn name(&mut self, leader: NodeId, out: &mut Outbox<Self>) {
        if self.leader != Some(leader) {
            self.leader = Some(leader);
            out.notify(ElectionEvent::Elected { term: self.term, leader });
        }
    }
}

impl Protocol for Election {
    type Message = ElectionMessage;
    type Record = ElectionVote;
    type Timer = ElectionTimer;
    type Event = ElectionEvent;
    type Request = ElectionRequest;
    type Answer = ();
    type Error = NotAMember;

    fn start(&mut self, now: Instant, random: Random, records: Vec<ElectionVote>, out: &mut Outbox<Self>) {
        self.random = random;
        self.vote = records.last().copied().unwrap_or_default();
        self.term = self.vote.term;
        if self.members.contains(&self.id) {
            self.wait(now, ELECTION_TIMEOUT, out);
        }
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: ElectionMessage, out: &mut Outbox<Self>) {
        let (ElectionMessage::Campaign { term, .. }
        | ElectionMessage::Vote { term, .. }
        | ElectionMessage::Lead { term, .. }) = message;
        let is_known = self.members.contains(&from) && self.members.contains(&self.id);
        if !is_known || term >= TERM_MAX {
            return;
        }
        self.follow(now, term, out);
        match message {
            ElectionMessage::Campaign { weight, .. } => {
                // The id breaks ties between equal weights, so that exactly one member is the heaviest.
                let is_lighter = (weight, from) < (self.weight, self.id);
                if term == self.term && !is_lighter && self.may_vote(from) {
                    self.give_vote(from, out);
                    self.wait(now, ELECTION_TIMEOUT, out);
                } else {
                    out.send(from, ElectionMessage::Vote { term: self.term, granted: false });
                    // This member is heavier than the candidate, so it starts its own campaign soon.
                    if is_lighter && self.is_waiting {
                        self.wait(now, LEAD_EVERY, out);
                    }
                }
            }
            ElectionMessage::Vote { granted: true, .. }
                if term == self.term && self.vote.candidate == self.id =>
            {
                self.votes.insert(from);
                let all = self.members.len();
                let enough =
                    if planted!(self, ElectionMutant::HalfIsEnough) { all / 2 } else { majority(all) };
                // Votes beyond the majority change nothing, because the leader is already known.
                if self.votes.len() >= enough && self.leader.is_none() {
                    self.is_waiting = false;
                    out.cancel(ElectionTimer::Election);
                    self.name(self.id, out);
                    self.lead(now, out);
                }
            }
            ElectionMessage::Lead { .. } if term < self.term => {
                // The sender has not noticed that it was replaced as leader. Replying with the later term makes it step
                // down.
                out.send(from, ElectionMessage::Vote { term: self.term, granted: false });
            }
            ElectionMessage::Lead { weight, .. } if from != self.id && self.leader != Some(self.id) => {
                self.name(from, out);
                // Only a heavier leader resets the election timer. If the leader is lighter, this member will campaign.
                let is_heavier = (weight, from) > (self.weight, self.id);
                if is_heavier || planted!(self, ElectionMutant::LighterLeaderStays) {
                    self.wait(now, ELECTION_TIMEOUT, out);
                }
            }
            _ => {}
        }
    }

    fn expire(&mut self, now: Instant, timer: ElectionTimer, out: &mut Outbox<Self>) {
        match timer {
            ElectionTimer::Election if std::mem::take(&mut self.is_waiting) => self.campaign(now, out),
            ElectionTimer::Lead if self.leader == Some(self.id) => self.lead(now, out),
            _ => {}
        }
    }

    fn request(&mut self, _now: Instant, id: RequestId, request: ElectionRequest, out: &mut Outbox<Self>) {
        let ElectionRequest::Weigh(weight) = request;
        if !self.members.contains(&self.id) {
            return out.answer(id, Err(NotAMember));
        }
        self.weight = weight;
        out.answer(id, Ok(()));
    }
}

impl Promises for Election {
    type Promised = ElectionVote;

    fn promised(&self) -> ElectionVote {
        self.vote
    }
}
