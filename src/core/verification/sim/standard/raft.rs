//! The checks for every simulation whose protocol contains Raft.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::super::faults::VOTER;
use super::super::host::ProcessView;
use super::super::trace::{Fingerprint, ProcessRole, of_hash};
use super::ByProcess;
use crate::base::id::NodeId;
use crate::base::protocol::{Effect, Protocol};
use crate::base::time::Instant;
use crate::base::wire::value::WireValue;
use crate::raft::{
    Entries, HardState, Index, Position, Raft, RaftAnswer, RaftError, RaftEvent, RaftMessage, RaftRecord,
    RaftRequest, RaftRole, Run, RunPayload, Term,
};
use crate::verification::check::{
    Checked, ConsensusChecker, LeaseChecker, LogEntryDigest, Violation, VoteChecker,
};
use crate::verification::sim::TraceSubject;

/// Converts each member's Raft actions to plain values and reports them to the checkers in `check`.
#[derive(Clone, Debug, Default)]
pub struct RaftChecker {
    consensus: ConsensusChecker,
    votes: VoteChecker,
    leases: LeaseChecker,
    roles: ByProcess<LastSeen>,
    /// For each member, the index of the log entry that set its current membership.
    changed: BTreeMap<NodeId, Index>,
}

/// The state of a member when it was last seen.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct LastSeen {
    role: RaftRole,
    term: Term,
    commit: Index,
}

/// A protocol that contains a Raft machine and persists Raft's own record type.
pub trait RaftInside: Protocol<Record = RaftRecord> {
    /// Returns the Raft machine.
    fn raft(&self) -> &Raft;

    /// Returns the Raft message within a message, if there is one.
    fn inner_message(message: &Self::Message) -> Option<&RaftMessage>;

    /// Returns the Raft event within an event, if there is one.
    fn inner_event(event: &Self::Event) -> Option<&RaftEvent>;

    /// Returns the log entries to apply, if the protocol delivers them in its own event instead of a Raft event.
    fn applied_entries(_event: &Self::Event) -> Option<&Entries> {
        None
    }

    /// Wraps a request to the Raft machine.
    fn raft_request(request: RaftRequest) -> Self::Request;

    /// Returns the leader's id from a `Transferred` answer or a `NotLeader` error.
    fn named_leader(answer: &Result<Self::Answer, Self::Error>) -> Option<NodeId>;
}

impl Fingerprint for Raft {
    fn value(subject: TraceSubject<'_, Self>) -> Option<WireValue> {
        Some(subject.value())
    }

    fn hidden_deadline(&self) -> Option<Instant> {
        Some(self.election_deadline())
    }

    fn part(event: &RaftEvent) -> Option<ProcessRole> {
        let RaftEvent::Role { role, term, .. } = *event else { return None };
        let role = match role {
            RaftRole::Follower => "Follower",
            RaftRole::PreCandidate => "PreCandidate",
            RaftRole::Candidate => "Candidate",
            RaftRole::Leader => "Leader",
        };
        Some(ProcessRole { role, term })
    }
}

impl RaftInside for Raft {
    fn raft_request(request: RaftRequest) -> RaftRequest {
        request
    }

    fn named_leader(answer: &Result<RaftAnswer, RaftError>) -> Option<NodeId> {
        match answer {
            Ok(RaftAnswer::Transferred { leader, .. }) => Some(*leader),
            Err(RaftError::NotLeader { leader, .. }) => *leader,
            _ => None,
        }
    }

    fn raft(&self) -> &Raft {
        self
    }

    fn inner_message(message: &RaftMessage) -> Option<&RaftMessage> {
        Some(message)
    }

    fn inner_event(event: &RaftEvent) -> Option<&RaftEvent> {
        Some(event)
    }
}

impl RaftChecker {
    /// Called before a process starts, with the records that it has recovered.
    pub fn recovered(&mut self, node: NodeId, records: &[RaftRecord]) -> Checked {
        let (base, entries) = recall(records);
        let hard = hard_state(records);
        self.votes.recovered(node, hard.term, hard.vote)?;
        self.consensus.recovered(node, base.index, base.term, entries)
    }

    /// Called for each effect when it happens.
    pub fn effect<P: RaftInside, H>(&mut self, seen: &ProcessView<'_, P, H>, effect: &Effect<P>) -> Checked {
        let at = seen.at;
        let node = seen.node;
        let raft = seen.machine.raft();
        match effect {
            Effect::Persist(record) | Effect::Checkpoint(record) => {
                if let RaftRecord::Append(entries) = record {
                    self.changes(node, raft, entries)?;
                }
                wrote(&mut self.consensus, node, record)
            }
            Effect::Send(to, message) => {
                self.gives(at, node, P::inner_message(message))?;
                self.promised(seen, *to, message)
            }
            // Check a vote against the leases as soon as the member decides on it. `promised` records the vote
            // later, when it is sent, because a crash may still drop the message and an unsent vote does not count.
            Effect::SendAfterSync(_, message) => self.gives(at, node, P::inner_message(message)),
            Effect::Notify(event) => match (P::inner_event(event), P::applied_entries(event)) {
                (Some(RaftEvent::Membership(index, _)), _) => {
                    self.changed.insert(node, *index);
                    Ok(())
                }
                (Some(event), _) => check_event(&mut self.consensus, node, event),
                (None, Some(entries)) => applied(&mut self.consensus, node, entries),
                (None, None) => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Called when any message is sent. Records the vote, acknowledgement or lease that the message carries.
    pub fn promised<P: RaftInside, H>(
        &mut self,
        seen: &ProcessView<'_, P, H>,
        to: NodeId,
        message: &P::Message,
    ) -> Checked {
        let at = seen.at;
        let node = seen.node;
        let machine = seen.machine.raft();
        let Some(message) = P::inner_message(message) else { return Ok(()) };
        match *message {
            RaftMessage::Vote { term, granted: true } => self.votes.voted(node, term, to)?,
            RaftMessage::RequestVote { term, .. } => self.votes.voted(node, term, node)?,
            // An acknowledgement from an older term means nothing, because a later leader may have replaced the
            // entries.
            RaftMessage::Appended { term, matched: index, .. }
            | RaftMessage::Stored { term, last: index }
                if term == machine.term() =>
            {
                self.consensus.acknowledged(node, index);
            }
            RaftMessage::HeartbeatResponse { term, beat, lease: true } => {
                if let Some(lease) = machine.settings().lease {
                    self.leases.granted(node, at, (term, beat.round), lease.length, lease.drift);
                }
            }
            // A leader gives up its leases when it transfers leadership, so that members can vote for its successor.
            RaftMessage::TimeoutNow { term, round } => self.leases.given_back(term, round),
            _ => {}
        }
        Ok(())
    }

    /// If `whom` is `VOTER`, returns the member that voted last. Otherwise returns the leader with the highest term.
    pub fn target(&self, whom: NodeId) -> Option<NodeId> {
        if whom == VOTER {
            return self.votes.latest();
        }
        let leaders = self.roles.iter().filter(|(_, part)| part.role == RaftRole::Leader);
        leaders.max_by_key(|(_, part)| part.term).map(|(node, _)| node)
    }

    /// Called after a process has crashed.
    pub fn crashed(&mut self, node: NodeId) {
        self.roles.remove(node);
        self.consensus.crashed(node);
    }

    /// Called after a batch of inputs.
    pub fn handled<P: RaftInside, H>(&mut self, seen: &ProcessView<'_, P, H>) -> Checked {
        let at = seen.at;
        let node = seen.node;
        let machine = seen.machine.raft();
        let role = machine.role();
        let term = machine.term();
        let commit = machine.commit();
        let before = self.roles.get(node).copied();
        let now = LastSeen { role, term, commit };
        if before != Some(now) {
            self.roles.insert(node, now);
        }
        // Compare the term too, because a member may lose its role and regain it within one batch.
        let stays = before.is_some_and(|before| before.role == role && before.term == term);
        if role != RaftRole::Leader {
            if before.is_some_and(|before| before.role == RaftRole::Leader) {
                self.leases.counts_on_none(node);
            }
            if !stays {
                self.consensus.stepped_down(node);
            }
            return Ok(());
        }
        if !stays {
            self.consensus.elected(node, term)?;
            self.leases.elected(node, term, at)?;
        } else if before.is_some_and(|before| before.commit < commit) {
            // The checker has not yet seen the entries that the leader appended in this batch. That does not
            // matter here: no quorum has stored those entries, so `commit` cannot include them.
            self.consensus.counted(node, commit)?;
        }
        self.counts(at, node, machine)
    }

    /// Checks that a leader stops relying on its lease by the time that the grants from a quorum expire.
    fn counts(&mut self, at: Instant, node: NodeId, machine: &Raft) -> Checked {
        let Some(left) = machine.lease_left() else {
            if machine.settings().lease.is_some() {
                self.leases.counts_on_none(node);
            }
            return Ok(());
        };
        // The leader counts toward the quorum, and does not need to grant a lease to itself.
        let until = |voter| if voter == node { Instant::NEVER } else { self.leases.promised_until(voter) };
        let promised = machine.membership().reached(until).unwrap_or(Instant::NEVER);
        self.leases.counts(node, machine.term(), at, left, promised)
    }

    /// Checks a vote against the leases as soon as the vote is decided, even if its message has not been sent yet.
    fn gives(&self, at: Instant, node: NodeId, message: Option<&RaftMessage>) -> Checked {
        match message {
            Some(RaftMessage::Vote { granted: true, .. } | RaftMessage::RequestVote { .. }) => {
                self.leases.voted(node, at)
            }
            _ => Ok(()),
        }
    }

    /// Checks that a leader appends a new membership only if the previous one is committed.
    fn changes(&self, node: NodeId, machine: &Raft, entries: &Entries) -> Checked {
        // A membership entry counts as a change by this leader only if it is from the leader's own term.
        let own =
            |run: &Arc<Run>| matches!(run.payload, RunPayload::Membership(_)) && run.term == machine.term();
        if machine.role() == RaftRole::Leader && entries.runs().iter().any(own) {
            let before = self.changed.get(&node).copied().unwrap_or(0);
            return self.consensus.changes(node, before, machine.commit());
        }
        Ok(())
    }
}

/// Reports to `consensus` that a member has written `record` to its write-ahead log.
pub(super) fn wrote(consensus: &mut ConsensusChecker, node: NodeId, record: &RaftRecord) -> Checked {
    match record {
        RaftRecord::Identity { .. } | RaftRecord::HardState(_) => Ok(()),
        RaftRecord::Append(entries) => {
            entries.first().map_or(Ok(()), |first| consensus.appended(node, first, plain(entries)))
        }
        RaftRecord::Checkpoint(checkpoint) => {
            let base = checkpoint.base;
            consensus.compacted(node, base.index, base.term)?;
            // The checkpoint replaces the whole write-ahead log, so truncate the checker's copy of the log
            // after the checkpoint's last entry.
            let last = checkpoint.entries.last().map_or(base.index, |last| last.index);
            consensus.appended(node, last + 1, [])
        }
    }
}

/// Reports applied entries and snapshots to the checker. Returns a violation if the member halted.
pub(super) fn check_event(consensus: &mut ConsensusChecker, node: NodeId, event: &RaftEvent) -> Checked {
    match event {
        RaftEvent::Committed(entries) => applied(consensus, node, entries),
        RaftEvent::Restore(snapshot) => {
            consensus.restored(node, snapshot.id.last.index, snapshot.id.last.term)
        }
        RaftEvent::Install(snapshot) => {
            consensus.installed(node, snapshot.id.last.index, snapshot.id.last.term)
        }
        RaftEvent::Halted(why) => Err(Violation::new("no member halts", format!("{node:?}: {why}"))),
        _ => Ok(()),
    }
}

fn applied(consensus: &mut ConsensusChecker, node: NodeId, entries: &Entries) -> Checked {
    entries.first().map_or(Ok(()), |first| consensus.committed(node, first, plain(entries)))
}

/// Returns the last term and vote in these records.
fn hard_state(records: &[RaftRecord]) -> HardState {
    let hard = |record: &RaftRecord| match record {
        RaftRecord::HardState(hard) => Some(*hard),
        RaftRecord::Checkpoint(checkpoint) => Some(checkpoint.hard),
        _ => None,
    };
    records.iter().rev().find_map(hard).unwrap_or_default()
}

/// Rebuilds the log from `records`. Returns the position before its first entry, and the entries' digests.
pub(super) fn recall<'a>(
    records: impl IntoIterator<Item = &'a RaftRecord>,
) -> (Position, Vec<LogEntryDigest>) {
    let mut base = Position::default();
    let mut log = Vec::new();
    for record in records {
        match record {
            RaftRecord::Identity { .. } | RaftRecord::HardState(_) => {}
            RaftRecord::Append(entries) => {
                let first = entries.first().unwrap_or(base.index + 1);
                // An append replaces all entries from its first index on.
                log.truncate(first.saturating_sub(base.index + 1) as usize);
                log.extend(plain(entries));
            }
            RaftRecord::Checkpoint(checkpoint) => {
                base = checkpoint.base;
                log = plain(&checkpoint.entries).collect();
            }
        }
    }
    (base, log)
}

/// Converts entries to the digests that the checkers take.
fn plain(entries: &Entries) -> impl Iterator<Item = LogEntryDigest> + '_ {
    entries.runs().iter().flat_map(|run: &Arc<Run>| {
        let term = run.term;
        // Use a pair of `Option`s so that every kind of payload has the same iterator type, without an
        // allocation. In a batch of commands, each command is a separate log entry.
        let (mut single, mut commands) = match &run.payload {
            RunPayload::Blank => (Some(1), None),
            RunPayload::Membership(membership) => (Some(of_hash(membership)), None),
            RunPayload::Commands(batch) => (None, Some(batch.iter())),
        };
        std::iter::from_fn(move || single.take().or_else(|| commands.as_mut()?.next().map(xxh3_64)))
            .map(move |digest| LogEntryDigest { term, digest })
    })
}
