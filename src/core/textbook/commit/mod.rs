//! Atomic commit: either all participants commit a transaction, or none does. This module implements
//! two-phase commit (Gray, 1978) and three-phase commit (Skeen, "Nonblocking commit protocols", SIGMOD 1981).
//!
//! ```text
//!   coordinator   Prepare ──► participants   Vote      all yes, or it is aborted
//!                 Ready   ──►                Acknowledged      with three phases only: everybody voted yes
//!                 Decided ──►
//! ```
//!
//! **Presumed abort.** The coordinator writes no record when it aborts a transaction: if it restarts and
//! finds no decision, the transaction is aborted.
//!
//! **If the coordinator is silent**, a participant that has voted yes asks all other members for the outcome. A
//! member that knows it replies, and a participant that has not voted aborts the transaction. If neither happens,
//! the participants in two-phase commit must wait: they are *blocked* until the coordinator is back. With three
//! phases, the participants try to end the transaction without the coordinator, one at a time in the order of
//! their ids. If any of them is ready, all become ready and the transaction is committed; otherwise it is
//! aborted. A participant that crashed in the meantime takes no part in that decision, and asks for the outcome.
//!
//! Two-phase commit is safe even if messages are lost or late. Three-phase commit is safe only if every
//! message arrives and is answered within [`CommitSettings::delay`]: **a partition breaks it**.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coterie_macros::{Describe, Wire};

use super::{peers, send_durably};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Outbox, Promises, Protocol, planted};
use crate::base::random::Random;
use crate::base::time::Instant;

/// The variant of the protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Phases {
    /// Two-phase commit. It blocks while the coordinator is down.
    #[default]
    Two,
    /// Three-phase commit. It does not block, but it needs bounded delays.
    Three,
}

/// The settings of a transaction, which are the same for all members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CommitSettings {
    /// Two-phase or three-phase commit.
    pub phases: Phases,
    /// The member that collects votes and decides.
    pub coordinator: NodeId,
    /// The members that vote.
    pub participants: Vec<NodeId>,
    /// An upper bound on the time needed to deliver a message, handle it and write the result to disk.
    pub delay: Duration,
    /// Whether only the coordinator may end a transaction. If so, the participants always wait for the
    /// coordinator, which can abort even after they are ready.
    pub obedient: bool,
    /// A planted bug.
    #[cfg(feature = "mutants")]
    pub mutant: Option<CommitMutant>,
}

impl CommitSettings {
    /// Creates the settings for a coordinator and its participants, with `delay` set to 100 ms.
    pub fn new(phases: Phases, coordinator: NodeId, participants: impl IntoIterator<Item = NodeId>) -> Self {
        let participants = participants.into_iter().collect();
        Self { phases, coordinator, participants, delay: Duration::from_millis(100), ..Self::default() }
    }
}

/// Bugs that tests can plant. They are never compiled into a Python wheel.
#[cfg(feature = "mutants")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CommitMutant {
    /// The coordinator does not wait for the last vote.
    OneVoteIsMissing,
    /// A participant sends its vote before writing it to disk, so after a crash it may abort despite voting yes.
    VotesBeforeItsRecord,
    /// A participant that has voted yes aborts when the coordinator is silent.
    AbortsWhenInDoubt,
    /// The coordinator sends the decision before writing it to disk.
    DecidesBeforeItsRecord,
    /// When the participants decide without the coordinator, they abort even if one of them is ready to commit.
    AbortsWhatIsReady,
}

/// The progress of a member in the transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Wire, Describe)]
pub enum CommitState {
    /// The transaction has not begun for this member.
    #[default]
    #[tag(1)]
    Idle,
    /// Voting has begun: the coordinator has sent `Prepare`, or this participant has received it.
    #[tag(2)]
    Asked,
    /// The participant has voted yes, and can no longer abort on its own.
    #[tag(3)]
    Prepared,
    /// The member knows that all participants have voted yes.
    #[tag(4)]
    Ready,
    /// The transaction was aborted.
    #[tag(5)]
    Aborted,
    /// The transaction was committed.
    #[tag(6)]
    Committed,
}

impl CommitState {
    /// Returns whether the transaction was committed, or `None` if that is undecided.
    pub const fn outcome(self) -> Option<bool> {
        match self {
            Self::Committed => Some(true),
            Self::Aborted => Some(false),
            _ => None,
        }
    }
}

/// The messages between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire, Describe)]
pub enum CommitMessage {
    /// Asks a participant for its vote.
    #[tag(1)]
    Prepare,
    /// The vote of a participant. A yes is binding.
    #[tag(2)]
    Vote(bool),
    /// Tells a participant to get ready to commit, because all participants have voted yes.
    #[tag(3)]
    Ready,
    /// Acknowledges `Ready`: the sender now knows that all participants have voted yes.
    #[tag(4)]
    Acknowledged,
    /// The outcome: whether the transaction is committed.
    #[tag(5)]
    Decided(bool),
    /// Asks for the receiver's state.
    #[tag(6)]
    Ask {
        /// Whether the sender has restarted since it voted. The other participants then end the transaction
        /// without it.
        was_down: bool,
    },
    /// Answers [`CommitMessage::Ask`] with the sender's state.
    #[tag(7)]
    Stand {
        /// The sender's progress.
        state: CommitState,
        /// Whether the sender has restarted since it voted. If so, it takes no part in deciding the outcome.
        was_down: bool,
    },
}

/// The only timer of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Describe)]
pub enum CommitTimer {
    /// An expected message has not arrived in time.
    Silence,
}

/// The events for the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Describe)]
pub enum CommitEvent {
    /// Asks a participant's application for its vote. The application replies with [`CommitRequest::Vote`].
    Prepare,
    /// The transaction has ended; the value says whether it was committed. A member repeats the event after a
    /// restart.
    Decided(bool),
}

/// The requests that a member accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Describe)]
pub enum CommitRequest {
    /// Asks the coordinator to commit the transaction. The answer says whether it was committed.
    Commit,
    /// The vote of a participant, in response to [`CommitEvent::Prepare`].
    Vote(bool),
    /// Asks the coordinator to abort the transaction, unless the outcome is decided.
    Abort,
}

/// Why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Describe)]
pub enum CommitError {
    /// The node is not the coordinator. Only the coordinator accepts `Commit` and `Abort` requests.
    #[error("this node is not the coordinator")]
    NotTheCoordinator,
    /// The request is not valid in the transaction's current state.
    #[error("the request does not fit the state of the transaction")]
    NotAsked,
}

/// The state of one member in one transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Commit {
    id: NodeId,
    settings: CommitSettings,
    state: CommitState,
    /// Whether the member has restarted since it voted. If so, it takes no part in deciding the outcome.
    was_down: bool,
    /// The participants that have answered in the current phase, by voting yes or by acknowledging `Ready`.
    answered: BTreeSet<NodeId>,
    /// The round of state queries in progress, with the states that the other members have reported.
    asking: Option<CommitRound>,
    waiting: Option<RequestId>,
    is_set: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct CommitRound {
    heard: BTreeMap<NodeId, (CommitState, bool)>,
    /// Whether this member has told the others to get ready. If so, it commits at the end of the round.
    commits: bool,
}

/// How long a member waits for answers, in multiples of [`CommitSettings::delay`].
const ANSWERS: u32 = 3;
/// How long a participant waits for a message before it queries the others, in multiples of
/// [`CommitSettings::delay`]. If the coordinator is running, it will have sent a message by then.
const SILENCE: u32 = 6;
/// The time that a participant gets to end the transaction before the next one takes over, in multiples of
/// [`CommitSettings::delay`].
const TURN: u32 = 8;

impl Commit {
    /// Creates a member that has not started. All members get the same settings.
    pub fn new(id: NodeId, settings: CommitSettings) -> Self {
        Self { id, settings, ..Self::default() }
    }

    /// Returns this member's progress in the transaction.
    pub const fn state(&self) -> CommitState {
        self.state
    }

    fn coordinates(&self) -> bool {
        self.id == self.settings.coordinator
    }

    fn participates(&self) -> bool {
        self.settings.participants.contains(&self.id)
    }

    fn others(&self) -> Vec<NodeId> {
        peers(self.settings.participants.iter().chain([&self.settings.coordinator]), self.id).collect()
    }

    fn wait(&mut self, now: Instant, delays: u32, out: &mut Outbox<Self>) {
        self.is_set = true;
        out.set(CommitTimer::Silence, now + self.settings.delay * delays);
    }

    /// Waits for another member to end the transaction. The wait is long enough for every participant with a smaller id
    /// to take its turn.
    fn wait_for_others(&mut self, now: Instant, out: &mut Outbox<Self>) {
        self.asking = None;
        let before = self.settings.participants.iter().filter(|other| **other < self.id).count() as u32;
        // Participants take over from the coordinator only in three-phase commit.
        let turns = if self.settings.phases == Phases::Three { before } else { 0 };
        self.wait(now, SILENCE + TURN * turns, out);
    }

    fn reach(&mut self, state: CommitState, out: &mut Outbox<Self>) {
        if self.state != state {
            self.state = state;
            out.persist(state);
        }
    }

    /// Ends the transaction, and tells the others once the decision is on the disk.
    fn decide(&mut self, commits: bool, out: &mut Outbox<Self>) {
        if self.state.outcome().is_some() {
            return;
        }
        self.end(commits, out);
        let skips_sync = planted!(self.settings, CommitMutant::DecidesBeforeItsRecord);
        for other in self.others() {
            send_durably(out, other, CommitMessage::Decided(commits), skips_sync);
        }
    }

    /// Records the outcome, which this member did not know until now.
    fn end(&mut self, commits: bool, out: &mut Outbox<Self>) {
        if self.coordinates() && !commits && self.state < CommitState::Ready {
            // Presumed abort: without a record the transaction counts as aborted.
            self.state = CommitState::Aborted;
        } else {
            self.reach(if commits { CommitState::Committed } else { CommitState::Aborted }, out);
        }
        self.asking = None;
        self.is_set = false;
        out.cancel(CommitTimer::Silence);
        // Report the outcome only after a disk sync. To detect the sync, the member sends itself this message.
        out.send_after_sync(self.id, CommitMessage::Decided(commits));
    }

    /// Begins a phase as the coordinator: enters `state` (`Asked` or `Ready`), tells all participants, and waits for
    /// their answers.
    fn begin_phase(&mut self, now: Instant, state: CommitState, out: &mut Outbox<Self>) {
        let message = if state == CommitState::Ready { CommitMessage::Ready } else { CommitMessage::Prepare };
        self.reach(state, out);
        // Send only after a sync. Otherwise the coordinator could crash, forget these messages and contradict them.
        for participant in &self.settings.participants {
            out.send_after_sync(*participant, message);
        }
        self.wait(now, ANSWERS, out);
    }

    /// Counts a participant's answer. Once all have answered, begins the next phase or commits.
    fn hear_answer(&mut self, now: Instant, from: NodeId, out: &mut Outbox<Self>) {
        if !self.settings.participants.contains(&from) {
            return;
        }
        self.answered.insert(from);
        let missing = usize::from(planted!(self.settings, CommitMutant::OneVoteIsMissing));
        if self.answered.len() + missing < self.settings.participants.len() {
            return;
        }
        self.answered.clear();
        if self.state == CommitState::Asked && self.settings.phases == Phases::Three {
            self.begin_phase(now, CommitState::Ready, out);
        } else {
            self.decide(true, out);
        }
    }

    fn ask(&mut self, now: Instant, out: &mut Outbox<Self>) {
        self.asking = Some(CommitRound::default());
        for other in self.others() {
            out.send(other, CommitMessage::Ask { was_down: self.was_down });
        }
        self.wait(now, ANSWERS, out);
    }

    /// Ends a round of state queries. Members that have not answered count as crashed.
    fn conclude(&mut self, now: Instant, asking: &CommitRound, out: &mut Outbox<Self>) {
        if asking.commits {
            return self.decide(true, out);
        }
        let others = self.others();
        if self.was_down {
            // It is safe to abort if all members have restarted since they voted and none knows of a
            // decision, because in that case no decision was made.
            let all_were = others.iter().all(|other| asking.heard.get(other).is_some_and(|heard| heard.1));
            return if all_were { self.decide(false, out) } else { self.ask(now, out) };
        }
        // This is where two-phase commit blocks: the silent coordinator may have decided either way.
        if self.settings.phases == Phases::Two || self.settings.obedient {
            return self.ask(now, out);
        }
        // The coordinator commits only after all running participants are ready. So if no participant is ready, nobody
        // has committed, and it is safe to abort. If any participant is ready, all have voted yes.
        let ready = asking.heard.values().any(|(state, was_down)| *state == CommitState::Ready && !was_down);
        let ready = ready || self.state == CommitState::Ready;
        if !ready || planted!(self.settings, CommitMutant::AbortsWhatIsReady) {
            return self.decide(false, out);
        }
        self.reach(CommitState::Ready, out);
        for other in others {
            out.send_after_sync(other, CommitMessage::Ready);
        }
        // The others become ready before this member commits. So if this member crashes after committing, the next
        // participant to take over commits too.
        self.asking = Some(CommitRound { commits: true, ..CommitRound::default() });
        self.wait(now, ANSWERS, out);
    }

    /// Answers a member that asks for this member's state.
    fn report_state(&mut self, now: Instant, from: NodeId, asker_was_down: bool, out: &mut Outbox<Self>) {
        if self.participates() && self.state < CommitState::Prepared {
            // The participant has not voted, so it can still abort.
            self.decide(false, out);
        }
        if self.coordinates() && matches!(self.state, CommitState::Idle | CommitState::Asked) {
            // No answer is needed: the transaction has not begun, or this coordinator will soon send the outcome.
            return;
        }
        // The state is sent only after a sync. The asking member bases its decision on this state, so a crash must not
        // undo it.
        out.send_after_sync(from, CommitMessage::Stand { state: self.state, was_down: self.was_down });
        // A participant with a smaller id is ending the transaction, so this participant restarts its wait.
        let others_end_it = !asker_was_down && from < self.id && from != self.settings.coordinator;
        if others_end_it && self.state.outcome().is_none() && self.participates() && !self.was_down {
            self.wait_for_others(now, out);
        }
    }
}

impl Protocol for Commit {
    type Message = CommitMessage;
    /// The states that this member reports to others. They must survive a crash.
    type Record = CommitState;
    type Timer = CommitTimer;
    type Event = CommitEvent;
    type Request = CommitRequest;
    type Answer = bool;
    type Error = CommitError;

    fn start(&mut self, now: Instant, _random: Random, records: Vec<CommitState>, out: &mut Outbox<Self>) {
        let Some(last) = records.last() else { return };
        self.state = *last;
        // Presumed abort is safe here. A commit decision is always recorded before it is sent. There is no
        // such record, so no member can have been told to commit.
        if self.coordinates() && self.state == CommitState::Asked {
            self.state = CommitState::Aborted;
        }
        if let Some(commits) = self.state.outcome() {
            out.notify(CommitEvent::Decided(commits));
        } else {
            self.was_down = true;
            self.ask(now, out);
        }
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: CommitMessage, out: &mut Outbox<Self>) {
        let is_member = from == self.settings.coordinator || self.settings.participants.contains(&from);
        if !is_member || !self.coordinates() && !self.participates() {
            return;
        }
        let is_asked = from == self.settings.coordinator && self.participates();
        let has_voted_yes = matches!(self.state, CommitState::Prepared | CommitState::Ready);
        let awaits_votes = self.coordinates() && self.state == CommitState::Asked;
        let awaits_acks = self.coordinates() && self.state == CommitState::Ready && !self.was_down;
        match message {
            CommitMessage::Prepare if is_asked && self.state == CommitState::Idle => {
                self.state = CommitState::Asked;
                out.notify(CommitEvent::Prepare);
            }
            // This `Prepare` is a duplicate, so repeat the vote.
            CommitMessage::Prepare if is_asked && self.state == CommitState::Prepared => {
                out.send_after_sync(from, CommitMessage::Vote(true));
            }
            CommitMessage::Vote(true) if awaits_votes => self.hear_answer(now, from, out),
            CommitMessage::Vote(false) if awaits_votes => self.decide(false, out),
            // A participant that has restarted takes no part in the decision, and waits for the outcome.
            CommitMessage::Ready if self.participates() && has_voted_yes && !self.was_down => {
                self.reach(CommitState::Ready, out);
                out.send_after_sync(from, CommitMessage::Acknowledged);
                self.wait_for_others(now, out);
            }
            CommitMessage::Acknowledged if awaits_acks => self.hear_answer(now, from, out),
            // The member sent this message to itself after a sync, so the decision is durable and may be reported.
            CommitMessage::Decided(commits) if from == self.id => {
                out.notify(CommitEvent::Decided(commits));
                if let Some(id) = self.waiting.take() {
                    out.answer(id, Ok(commits));
                }
            }
            CommitMessage::Decided(commits) if self.state.outcome().is_none() => self.end(commits, out),
            CommitMessage::Ask { was_down } => self.report_state(now, from, was_down, out),
            CommitMessage::Stand { state, was_down } => {
                let Some(asking) = &mut self.asking else { return };
                match state.outcome() {
                    Some(commits) => self.decide(commits, out),
                    None => drop(asking.heard.insert(from, (state, was_down))),
                }
            }
            _ => {}
        }
    }

    fn expire(&mut self, now: Instant, _timer: CommitTimer, out: &mut Outbox<Self>) {
        if !std::mem::take(&mut self.is_set) {
            return;
        }
        if let Some(asking) = self.asking.take() {
            self.conclude(now, &asking, out);
        } else if self.coordinates() {
            // If the coordinator is `Ready` and `obedient` is off, it commits; otherwise it aborts. In the first
            // case, any participant that did not acknowledge must have crashed, and will ask for the outcome.
            self.decide(self.state == CommitState::Ready && !self.settings.obedient, out);
        } else if planted!(self.settings, CommitMutant::AbortsWhenInDoubt) {
            self.decide(false, out);
        } else {
            // This participant has voted yes, so the others may have committed. It cannot abort on its own,
            // and must ask them for the outcome.
            self.ask(now, out);
        }
    }

    fn request(&mut self, now: Instant, id: RequestId, request: CommitRequest, out: &mut Outbox<Self>) {
        match request {
            CommitRequest::Commit | CommitRequest::Abort if !self.coordinates() => {
                out.answer(id, Err(CommitError::NotTheCoordinator));
            }
            CommitRequest::Commit if self.state == CommitState::Idle => {
                self.waiting = Some(id);
                self.begin_phase(now, CommitState::Asked, out);
            }
            CommitRequest::Abort
                if self.state == CommitState::Asked
                    || self.state == CommitState::Ready && self.settings.obedient =>
            {
                self.decide(false, out);
                out.answer(id, Ok(false));
            }
            CommitRequest::Vote(yes) if self.participates() && self.state == CommitState::Asked => {
                if yes {
                    self.reach(CommitState::Prepared, out);
                    // Voting yes gives up the right to abort. The participant must remember that after a crash, so the
                    // vote is sent only after a sync.
                    let skips_sync = planted!(self.settings, CommitMutant::VotesBeforeItsRecord);
                    send_durably(out, self.settings.coordinator, CommitMessage::Vote(true), skips_sync);
                    self.wait_for_others(now, out);
                } else {
                    self.end(false, out);
                    out.send_after_sync(self.settings.coordinator, CommitMessage::Vote(false));
                }
                out.answer(id, Ok(yes));
            }
            _ => out.answer(id, Err(CommitError::NotAsked)),
        }
    }
}

impl Promises for Commit {
    type Promised = CommitState;

    fn promised(&self) -> CommitState {
        self.state
    }
}
