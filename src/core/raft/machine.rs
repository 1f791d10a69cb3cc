//! The Raft state machine: its state, protocol methods, term changes and timers. The sibling modules
//! implement each role.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coterie_macros::Dataclass;

use super::election::LeasePromise;
use super::leader::{PendingProposal, Transfer};
use super::log::Log;
use super::progress::FollowerProgress;
use super::reads::{FollowerReads, LeaderRead, LocalRead};
use super::settings::GIBIBYTE;
use super::snapshots::ArrivingSnapshot;
use super::{
    Checkpoint, CommandBatch, Entries, HardState, Index, InvalidSetting, MEMBERS_MAX, Membership,
    MembershipChange, Position, RaftAnswer, RaftError, RaftEvent, RaftMessage, RaftRecord, RaftRequest,
    RaftRole, RaftSettings, RaftTimer, Round, Run, RunPayload, Snapshot, SnapshotId, Term,
};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Effect, Outbox, PeerLink, Promises, Protocol};
use crate::base::random::Random;
use crate::base::time::Instant;

/// An upper bound for terms and indexes, which no correct member ever reaches. Messages with greater values
/// are malformed.
const INDEX_LIMIT: u64 = 1 << 62;

/// How long the application has to make a snapshot before it is asked again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// A member of a Raft group.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Raft {
    pub(super) id: NodeId,
    pub(super) settings: RaftSettings,
    pub(super) now: Instant,
    pub(super) timers: RaftTimers,
    halted: Option<&'static str>,

    // Persistent state, which the write-ahead log holds.
    pub(super) hard: HardState,
    /// Whether the term or vote has changed since `hard` was last sent to the write-ahead log.
    hard_changed: bool,
    pub(super) log: Log,
    pub(super) snapshot: Option<Arc<Snapshot>>,
    /// Older snapshots that are still being sent to a follower.
    pub(super) older_snapshots: Vec<Arc<Snapshot>>,

    pub(super) role: RaftRole,
    pub(super) leader: Option<NodeId>,
    /// The role, term and leader that were last reported to the application.
    announced_role: (RaftRole, Term, Option<NodeId>),
    pub(super) commit: Index,
    /// The index of the last committed entry that was delivered to the application.
    pub(super) last_applied: Index,
    /// The size of the delivered entries that no snapshot covers, in bytes.
    delivered_bytes: usize,
    /// Set while the application has not yet delivered a requested snapshot. Holds the time of the latest
    /// request, and the applied index at the time of the first request.
    pub(super) snapshot_asked: Option<(Instant, Index)>,
    /// Whether a follower needs a snapshot that is newer than the latest one.
    pub(super) snapshot_needed: bool,

    // Elections.
    /// When the leader was last heard from. Reset to `None` if the leader seems to be gone.
    pub(super) last_contact: Option<Instant>,
    pub(super) lease_promise: LeasePromise,
    /// The latest term for which this member has given a pre-vote.
    pub(super) pre_voted: Term,
    /// The answers that the candidate or pre-candidate has received.
    pub(super) votes: BTreeMap<NodeId, bool>,
    /// Members whose process seems to be gone. The suspicion may be wrong, and lasts until the member is
    /// heard from again.
    pub(super) suspected: Vec<NodeId>,
    /// The latest term whose election this member has lost.
    pub(super) lost_term: Term,
    /// How many elections in a row this member has failed to win.
    pub(super) attempts: u32,
    /// When this member started the term in which it is a candidate.
    pub(super) campaigns_since: Instant,
    /// How long the local disk took to store this member's latest vote for itself. The value decays while the
    /// cluster has a leader.
    pub(super) vote_stored_in: Duration,
    /// The minimum time that this member waits before it campaigns, given its weight.
    pub(super) election_wait_min: Duration,

    // Follower state.
    /// The `matched` and `joined` fields of the [`RaftMessage::Appended`] that the next `flush` will send.
    pub(super) acknowledge: Option<(Index, Index)>,
    pub(super) installing: Option<ArrivingSnapshot>,
    /// Set if the disk has lost acknowledged entries. Holds the leader's term and the last acknowledged
    /// index. This member votes for no candidate, not even itself, whose log ends before this position.
    pub(super) lost: Position,

    // Leader state.
    pub(super) peers: Vec<FollowerProgress>,
    /// The index of the first entry of the leader's own term.
    pub(super) term_start: Index,
    /// The index up to which the leader's own disk holds the log.
    pub(super) stored: Index,
    /// The highest index that the leader has asked its disk to confirm as stored.
    pub(super) storing: Index,
    /// When the leader began to wait for its disk, and the index that it waits for. `None` if it is not waiting.
    pub(super) storing_since: Option<(Instant, Index)>,
    pub(super) uncommitted_bytes: usize,
    /// Proposals received since the last `flush`. They are not in the log yet.
    pub(super) proposal_batch: Vec<(RequestId, CommandBatch, Instant)>,
    pub(super) gathered_bytes: usize,
    pub(super) pending: VecDeque<PendingProposal>,
    /// Proposals that this member accepted as leader in earlier terms. The log will show whether they commit.
    pub(super) earlier_proposals: Vec<PendingProposal>,
    pub(super) change: Option<(RequestId, Instant)>,
    /// Membership changes that are deferred until their new voters have caught up as learners. A change is
    /// deferred if the new membership could not form a quorum without the new voters.
    pub(super) deferred_changes: Vec<MembershipChange>,
    pub(super) transfer: Option<Transfer>,
    /// The request for a leadership transfer, which is answered once the next leader is known.
    pub(super) transfer_request: Option<RequestId>,
    pub(super) round: Round,
    /// Leases granted in this heartbeat round or earlier are void. They belong to an earlier term, or a leadership
    /// transfer has ended them.
    pub(super) lease_floor: Round,
    pub(super) reads: VecDeque<LeaderRead>,
    /// The latest heartbeat round that a quorum has answered.
    pub(super) confirmed_round: Round,

    // Read requests from this member's own clients, while it is not the leader.
    pub(super) local_reads: Vec<LocalRead>,
    pub(super) forwarded_reads: FollowerReads,
}

/// A summary of a member's state.
#[derive(Clone, Debug, PartialEq, Dataclass)]
#[python(module = "coterie.raft", name = "Status")]
pub struct RaftStatus {
    /// The member's id.
    pub id: NodeId,
    /// The member's role.
    pub role: RaftRole,
    /// The member's term.
    pub term: Term,
    /// The member's vote in that term.
    pub vote: Option<NodeId>,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The member's commit index.
    pub commit: Index,
    /// The entry that precedes the member's log.
    pub base: Position,
    /// The last entry of the member's log.
    pub last: Position,
    /// The effective membership.
    pub membership: Arc<Membership>,
}

impl Raft {
    /// Creates a member. All members of a cluster should have the same settings.
    pub fn new(id: NodeId, settings: RaftSettings) -> Result<Self, InvalidSetting> {
        settings.check()?;
        let timers = RaftTimers { random: Random::new(id.0), ..RaftTimers::default() };
        Ok(Self { id, settings, timers, ..Self::default() })
    }

    /// The member's id.
    pub const fn id(&self) -> NodeId {
        self.id
    }

    /// The member's settings.
    pub const fn settings(&self) -> &RaftSettings {
        &self.settings
    }

    /// The member's term.
    pub const fn term(&self) -> Term {
        self.hard.term
    }

    /// The member's role.
    pub const fn role(&self) -> RaftRole {
        self.role
    }

    /// The leader, if known.
    pub const fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The member's commit index.
    pub const fn commit(&self) -> Index {
        self.commit
    }

    /// The entry that precedes the log.
    pub const fn base(&self) -> Position {
        self.log.base()
    }

    /// The last entry of the log.
    pub const fn last(&self) -> Position {
        self.log.last()
    }

    /// Iterates over the log in runs. A run holds consecutive entries of one term.
    pub fn runs(&self) -> impl Iterator<Item = &Arc<Run>> {
        self.log.runs()
    }

    /// Returns the term of the entry at `index`, or `None` if the log does not know it.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The effective membership, which is the last one in the log.
    pub fn membership(&self) -> &Arc<Membership> {
        &self.log.membership().1
    }

    /// The latest snapshot.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_deref()
    }

    /// Whether this member is the leader and holds a lease to serve reads locally, as of its latest input.
    pub fn holds_lease(&self) -> bool {
        self.lease_left().is_some()
    }

    /// The time left on this member's lease to serve reads locally, as of its latest input.
    pub fn lease_left(&self) -> Option<Duration> {
        self.lease_end().filter(|end| self.now < *end).map(|end| end - self.now)
    }

    /// Returns the time until which this member may serve reads locally. The member must hold leases from a quorum,
    /// and must have committed all entries that were acknowledged in earlier terms.
    pub fn readable_until(&self) -> Option<Instant> {
        self.lease_end().filter(|end| self.now < *end && self.commit >= self.term_start)
    }

    /// Returns the index up to which a peer's disk is known to hold this leader's log; 0 if nothing is known.
    pub fn matched(&self, peer: NodeId) -> Index {
        self.peer(peer).map_or(0, |peer| peer.matched)
    }

    /// Returns a summary of the member's state.
    pub fn status(&self) -> RaftStatus {
        RaftStatus {
            id: self.id,
            role: self.role,
            term: self.hard.term,
            vote: self.hard.vote,
            leader: self.leader,
            commit: self.commit,
            base: self.log.base(),
            last: self.log.last(),
            membership: Arc::clone(self.membership()),
        }
    }
}

impl Protocol for Raft {
    type Message = RaftMessage;
    type Record = RaftRecord;
    type Timer = RaftTimer;
    type Event = RaftEvent;
    type Request = RaftRequest;
    type Answer = RaftAnswer;
    type Error = RaftError;

    fn start(&mut self, now: Instant, mut random: Random, records: Vec<RaftRecord>, out: &mut Outbox<Self>) {
        self.now = now;
        // The leader may still answer a read that was forwarded before the restart, and that answer has an outdated
        // read index. Start the read tokens at a random number, so that such an answer matches no new read.
        let token = random.word();
        self.forwarded_reads.next = if mutant!(self, ReusedReadRound) { 0 } else { token };
        self.timers.random = random;
        if records.is_empty() {
            // If this member started with another member's write-ahead log, it would adopt votes and acknowledgements
            // that are not its own. This first record lets every later start detect such a mix-up.
            out.persist(RaftRecord::Identity { cluster: self.settings.cluster, id: self.id });
        }
        for record in records {
            if let Err(complaint) = self.replay(record) {
                self.halted = Some(complaint);
                return out.notify(RaftEvent::Halted(complaint));
            }
        }
        // The write-ahead log does not hold the commit index: only the snapshot is known to be committed.
        self.commit = self.snapshot.as_ref().map_or(self.log.base().index, |snapshot| snapshot.id.last.index);
        self.last_applied = self.commit;
        // Treat the restored term as already announced, so that the first input does not cause a `Role` event.
        self.announced_role = (RaftRole::Follower, self.hard.term, None);
        if let Some(snapshot) = &self.snapshot {
            out.notify(RaftEvent::Restore(Arc::clone(snapshot)));
        }
        if !self.membership().is_empty() {
            self.notify_membership(out);
        }
        self.assume_granted_lease();
        self.await_leader(out);
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: RaftMessage, out: &mut Outbox<Self>) {
        // `is_valid` bounds terms and indexes, so the handlers may add to them without overflow.
        if !self.begin_input(now) || !is_valid(&message) {
            return;
        }
        // A member uses messages to itself to learn that the records that it wrote earlier are now durable.
        if from == self.id {
            self.receive_from_oneself(&message, out);
        } else {
            self.receive_from_peer(from, message, out);
        }
        self.end_input(out);
    }

    fn expire(&mut self, now: Instant, timer: RaftTimer, out: &mut Outbox<Self>) {
        if !self.begin_input(now) || !self.timers.is_due(self.now, timer, out) {
            return;
        }
        match timer {
            RaftTimer::Election => self.election_expired(out),
            RaftTimer::Heartbeat => self.send_heartbeats(out),
            RaftTimer::Quorum => self.quorum_expired(out),
            RaftTimer::Transfer => self.transfer_expired(out),
            RaftTimer::Deadline => self.deadline_expired(out),
        }
        self.end_input(out);
    }

    fn request(&mut self, now: Instant, id: RequestId, request: RaftRequest, out: &mut Outbox<Self>) {
        if !self.begin_input(now) {
            return out.answer(id, Err(RaftError::Halted(self.halted.unwrap_or_default())));
        }
        match request {
            RaftRequest::Bootstrap(membership) => self.bootstrap(id, membership, out),
            RaftRequest::Propose { commands, deadline } => self.propose(id, commands, deadline, out),
            RaftRequest::Read { lease, deadline } => self.read(id, lease, deadline, out),
            RaftRequest::Change { changes, deadline } => self.request_change(id, &changes, deadline, out),
            RaftRequest::Transfer { to } => self.request_transfer(id, to, out),
            RaftRequest::Campaign => self.request_campaign(id, out),
            RaftRequest::Snapshotted { last, length } => self.snapshotted(id, last, length, out),
            RaftRequest::Chunk { snapshot, offset, to, data } => {
                self.chunk_read(id, snapshot, offset, to, data, out);
            }
            RaftRequest::Written { snapshot, offset } => self.chunk_written(id, snapshot, offset, out),
        }
        self.end_input(out);
    }

    fn link(&mut self, now: Instant, peer: NodeId, link: PeerLink, out: &mut Outbox<Self>) {
        if !self.begin_input(now) {
            return;
        }
        match link {
            PeerLink::Up => {
                self.suspected.retain(|gone| *gone != peer);
                self.peer_is_back(peer);
            }
            // Lost connections are only hints. They may speed up an election, but never end a lease.
            PeerLink::Down | PeerLink::Refused => self.suspect_peer(peer, out),
        }
        self.end_input(out);
    }

    fn heard(&mut self, now: Instant, peer: NodeId, out: &mut Outbox<Self>) {
        if !self.begin_input(now) {
            return;
        }
        // A large message may take longer than an election timeout to arrive. Each part that arrives counts
        // as contact for check-quorum and postpones elections, but does not confirm reads or renew leases.
        if let Some(peer) = self.peer_mut(peer) {
            peer.active = true;
        } else if self.role == RaftRole::Follower && self.leader == Some(peer) {
            self.hear_leader(out);
        }
        self.end_input(out);
    }

    fn may_pass(message: &RaftMessage) -> bool {
        message.may_pass()
    }

    fn flush(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if !self.begin_input(now) {
            return;
        }
        if self.role == RaftRole::Leader {
            self.lead(out);
        } else {
            self.follow(out);
        }
        // Deliver after `lead`, which advances a leader's commit index. One event covers all newly committed entries.
        self.deliver_committed(out);
        self.end_input(out);
    }
}

/// The state that a member must never lose or roll back: its term, its vote in that term, and the log entries
/// that it may have acknowledged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Promised {
    /// The term and vote.
    pub hard: HardState,
    /// The last entry of the log.
    pub last: Position,
}

impl PartialOrd for Promised {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        let strength = |hard: HardState| (hard.term, hard.vote.is_some());
        let hard = strength(self.hard).cmp(&strength(other.hard));
        let last = self.last.cmp(&other.last);
        // Two states are incomparable if each holds a promise that the other lacks. That happens if they have
        // different votes in the same term, or if one is ahead in its term or vote and the other is ahead in its log.
        let conflicts = if hard.is_eq() { self.hard.vote != other.hard.vote } else { last == hard.reverse() };
        (!conflicts).then_some(hard.then(last))
    }
}

impl Promises for Raft {
    type Promised = Promised;

    fn promised(&self) -> Promised {
        Promised { hard: self.hard, last: self.log.last() }
    }
}

/// Returns whether a correct member could send this message. All other messages are ignored.
fn is_valid(message: &RaftMessage) -> bool {
    let position = |position: &Position| position.term < INDEX_LIMIT && position.index < INDEX_LIMIT;
    let snapshot = |id: &SnapshotId| position(&id.last) && id.last.index > 0;
    message.term() < INDEX_LIMIT
        && match message {
            RaftMessage::RequestPreVote { term, last } | RaftMessage::RequestVote { term, last, .. } => {
                // A candidate's log cannot yet have an entry from the term that it is campaigning for.
                position(last) && last.term < *term
            }
            RaftMessage::Append { term, previous, commit, entries, .. } => {
                position(previous)
                    && previous.term <= *term
                    && *commit < INDEX_LIMIT
                    && entries.well_formed()
                    // The log relies on these conditions: its indexes have no gap, and its terms never
                    // decrease.
                    && entries.first().is_none_or(|first| first == previous.index + 1)
                    && entries.last().is_none_or(|last| position(&last) && last.term <= *term)
                    && entries.runs().first().is_none_or(|run| run.term >= previous.term)
            }
            RaftMessage::Appended { matched: index, .. }
            | RaftMessage::Stored { last: index, .. }
            | RaftMessage::Read { index, .. } => *index < INDEX_LIMIT,
            RaftMessage::Rejected { previous, hint, .. } => *previous < INDEX_LIMIT && position(hint),
            RaftMessage::Install { term, snapshot: part, offset, data, .. } => {
                snapshot(&part.id)
                    && part.id.last.term <= *term
                    && part.membership.0 <= part.id.last.index
                    && part.length < INDEX_LIMIT
                    && *offset <= part.length
                    // The preceding condition keeps this subtraction from overflowing.
                    && data.len() as u64 <= part.length - offset
            }
            RaftMessage::Installed { snapshot: id, offset, .. } => snapshot(id) && *offset < INDEX_LIMIT,
            RaftMessage::PreVote { .. }
            | RaftMessage::Vote { .. }
            | RaftMessage::HeartbeatResponse { .. }
            | RaftMessage::TimeoutNow { .. }
            | RaftMessage::RequestRead { .. }
            | RaftMessage::Superseded { .. } => true,
        }
}

impl Raft {
    /// Advances the clock to the time of an input. Returns false if the machine has halted.
    #[inline]
    fn begin_input(&mut self, now: Instant) -> bool {
        // Never move the clock back, even if the caller passes an earlier time: an expired lease must stay expired.
        self.now = self.now.max(now);
        self.halted.is_none()
    }

    /// Runs after each input. Persists the term and vote if they changed, and notifies the application if the
    /// role, term or leader changed.
    #[inline]
    fn end_input(&mut self, out: &mut Outbox<Self>) {
        self.persist_hard_state(out);
        // The role is compared only once per input, so that the application never sees an intermediate state.
        let role = (self.role, self.hard.term, self.leader);
        if role != self.announced_role {
            self.announced_role = role;
            out.notify(RaftEvent::Role { role: role.0, term: role.1, leader: role.2 });
            self.answer_transfer(out);
        }
    }

    /// Persists the term and vote as one record, if they changed. Call it before sending anything that relies on them.
    #[inline]
    pub(super) fn persist_hard_state(&mut self, out: &mut Outbox<Self>) {
        if std::mem::take(&mut self.hard_changed) {
            out.persist(RaftRecord::HardState(self.hard));
        }
    }

    pub(super) fn vote_for(&mut self, candidate: NodeId) {
        if self.hard.vote != Some(candidate) {
            self.hard.vote = Some(candidate);
            self.hard_changed = true;
        }
    }

    /// Enters a new term, in which this member has not voted yet.
    pub(super) fn open_term(&mut self, term: Term) {
        self.hard = HardState { term, vote: None };
        self.hard_changed = true;
        // Drop the pending acknowledgement: it refers to the previous leader's log, and the next leader's may differ.
        self.acknowledge = None;
    }

    /// Becomes a follower of `leader` (`None` if unknown). `term` must be at least the current term (thesis §3.3).
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>, out: &mut Outbox<Self>) {
        let deposed = self.role == RaftRole::Leader && term > self.hard.term && leader.is_none();
        // After `TimeoutNow`, do not campaign early. The transfer's target needs time to win, as disks may be slow.
        let hands_over = self.transfer.is_some_and(|transfer| transfer.sent_timeout_now);
        if self.role == RaftRole::Leader {
            self.step_down(out);
        }
        if term > self.hard.term {
            self.open_term(term);
        }
        if self.leader != leader {
            self.forwarded_reads.forward_again(&mut self.local_reads);
        }
        // A follower that learns of a new term, but not of a leader, keeps its election timer. Otherwise a
        // candidate that cannot win would keep postponing the campaigns of members that can.
        let waits = self.role == RaftRole::Follower && leader.is_none();
        self.role = RaftRole::Follower;
        self.leader = leader;
        self.votes.clear();
        if deposed && !hands_over && self.settings.pre_vote {
            self.campaign_again_soon(out);
        } else if deposed || !waits {
            self.await_leader(out);
        }
    }

    fn receive_from_oneself(&mut self, message: &RaftMessage, out: &mut Outbox<Self>) {
        match message {
            // Ignore a confirmation from an earlier term, because its entries may have been overwritten since.
            RaftMessage::Stored { term, last } if *term == self.hard.term => self.handle_stored(*last),
            RaftMessage::Superseded { snapshot, .. } => out.notify(RaftEvent::Discard(*snapshot)),
            RaftMessage::Vote { term, granted: true } if *term == self.hard.term => {
                self.count_vote(self.id, true, out);
                self.wait_for_slow_disks(out);
            }
            _ => {}
        }
    }

    fn receive_from_peer(&mut self, from: NodeId, message: RaftMessage, out: &mut Outbox<Self>) {
        if !self.suspected.is_empty() {
            self.suspected.retain(|gone| *gone != from);
        }
        match message {
            RaftMessage::RequestPreVote { term, last } => self.pre_vote_requested(from, term, last, out),
            RaftMessage::RequestVote { term, last, transfer } => {
                self.vote_requested(from, term, last, transfer, out);
            }
            RaftMessage::Vote { term, granted } if term == self.hard.term => {
                self.count_vote(from, granted, out);
            }
            RaftMessage::Append { .. } => self.append(from, message, out),
            RaftMessage::Install { .. } => self.install(from, message, out),
            // These responses tell a candidate or a leader that its term is over. Refused pre-votes count too.
            // Otherwise a restarted member with an old term might never learn of the later term (openraft#1796).
            RaftMessage::PreVote { term, granted: false }
            | RaftMessage::Vote { term, .. }
            | RaftMessage::HeartbeatResponse { term, .. }
                if term > self.hard.term =>
            {
                self.become_follower(term, None, out);
            }
            // A granted pre-vote carries the requested term. A grant for any other term is stale, so ignore it.
            RaftMessage::PreVote { term, granted } if !granted || term == self.hard.term + 1 => {
                self.count_pre_vote(from, granted, out);
            }
            RaftMessage::TimeoutNow { term, round } if term == self.hard.term => {
                self.handle_timeout_now(from, round, out);
            }
            // Accept a read index from any term, because a quorum confirmed the sender as leader after the reads began.
            RaftMessage::Read { token, index, .. } => self.forwarded_read_answered(token, index, out),
            // An answer from an earlier term says nothing about this term's log, even if this member led both terms.
            _ if self.role != RaftRole::Leader || message.term() != self.hard.term => {}
            RaftMessage::RequestRead { token, .. } => self.peer_reads(from, token),
            answer => self.answered(from, &answer, out),
        }
    }

    /// Handles a peer's response to a message that this member sent as leader.
    fn answered(&mut self, from: NodeId, answer: &RaftMessage, out: &mut Outbox<Self>) {
        let Some(at) = self.peer_at(from) else { return };
        // An answer with a different `joined` index was sent before the peer was removed and added again. Such
        // an answer says nothing about the peer's log, because the peer may have restarted with an empty disk.
        let current = self.peers[at].joined;
        match *answer {
            RaftMessage::Appended { matched, joined, .. } if joined == current => {
                self.peer_stored(at, matched, out);
            }
            RaftMessage::Rejected { previous, hint, joined, beat, .. } => {
                // A member that rejects entries still accepts this leader, so the rejection counts for
                // check-quorum and helps to confirm reads. It does not grant a lease.
                self.peer_heard(at, beat, false);
                if joined == current {
                    self.peer_rejected(at, previous, hint);
                }
            }
            RaftMessage::HeartbeatResponse { beat, lease, .. } => self.peer_heard(at, Some(beat), lease),
            RaftMessage::Installed { snapshot, offset, joined, .. } if joined == current => {
                self.peer_installed(at, snapshot, offset, out);
            }
            _ => {}
        }
    }

    /// Restores the state from one record of the write-ahead log.
    fn replay(&mut self, record: RaftRecord) -> Result<(), &'static str> {
        match record {
            RaftRecord::Identity { cluster, id } => self.replay_identity(cluster, id)?,
            RaftRecord::HardState(hard) => self.hard = hard,
            RaftRecord::Append(entries) => self.replay_entries(entries)?,
            RaftRecord::Checkpoint(checkpoint) => {
                let Checkpoint { cluster, id, hard, snapshot, base, membership, entries } = *checkpoint;
                self.replay_identity(cluster, id)?;
                self.hard = hard;
                self.snapshot = snapshot.map(Arc::new);
                // A checkpoint replaces all earlier records, so discard the log that was replayed from them.
                self.log = Log::after(base);
                self.log.reset_membership(membership);
                self.replay_entries(entries)?;
            }
        }
        Ok(())
    }

    const fn replay_identity(&self, cluster: u64, id: NodeId) -> Result<(), &'static str> {
        if cluster != self.settings.cluster {
            return Err("the write-ahead log is another cluster's");
        }
        if id.0 == self.id.0 { Ok(()) } else { Err("the write-ahead log is another member's") }
    }

    fn replay_entries(&mut self, entries: Entries) -> Result<(), &'static str> {
        let Some(first) = entries.first() else { return Ok(()) };
        if !entries.well_formed() || first <= self.log.base().index || first > self.log.last().index + 1 {
            return Err("the write-ahead log has a gap");
        }
        // The write-ahead log has no record for a truncation: an append replaces all entries from its first index on.
        self.log.truncate(first);
        for run in entries {
            self.log.append(run);
        }
        Ok(())
    }

    pub(super) fn notify_membership(&self, out: &mut Outbox<Self>) {
        let (index, membership) = self.log.membership().clone();
        out.notify(RaftEvent::Membership(index, membership));
    }

    fn bootstrap(&mut self, id: RequestId, membership: Membership, out: &mut Outbox<Self>) {
        // The log must be empty. Its base is either index 0 or the end of a snapshot that all initial members restored.
        let base = self.log.base();
        let fresh = self.hard.term == base.term && self.log.last() == base && self.membership().is_empty();
        let is_valid =
            !membership.is_joint() && membership.weight_max() > 0 && membership.len() <= MEMBERS_MAX;
        // If this member has seen a term or an entry, it is in a cluster already. Do not create a second one.
        if !fresh || !is_valid {
            return out.answer(id, Err(RaftError::Bootstrapped));
        }
        // The first entry takes the term of the log's base, which is lower than the term of any election. So
        // all members that bootstrap with the same membership start with the same log.
        let payload = RunPayload::Membership(Arc::new(membership));
        let run = Arc::new(Run { term: base.term, first: base.index + 1, payload });
        self.log.append(Arc::clone(&run));
        out.persist(RaftRecord::Append(Entries::one(run)));
        self.notify_membership(out);
        out.answer(id, Ok(RaftAnswer::Done));
        self.campaign_after(self.now, out);
    }

    /// Delivers newly committed entries to the application, and asks for a snapshot when the log has grown
    /// long.
    fn deliver_committed(&mut self, out: &mut Outbox<Self>) {
        if self.commit > self.last_applied {
            let through = self.commit.min(self.log.last().index);
            let entries = self.log.entries(self.last_applied + 1, through, usize::MAX);
            let bytes = entries.bytes();
            self.delivered_bytes += bytes;
            // Saturate, because `uncommitted_bytes` includes only the entries that this member appended as
            // leader in its current term.
            self.uncommitted_bytes = self.uncommitted_bytes.saturating_sub(bytes);
            self.last_applied = through;
            out.notify(RaftEvent::Committed(entries));
            // Answer proposals after the `Committed` event, so that the application sees an entry before it
            // learns that the entry's proposal succeeded.
            self.answer_decided(out);
        }
        let commit = self.commit;
        // Abandon an incoming snapshot once appends have delivered all the entries that it covers.
        self.give_up_installing(|arriving| arriving.last.index <= commit, out);
        self.ask_for_snapshot(out);
        // `release_applied` frees applied entries. It must run after `ask_for_snapshot`, which records the
        // entries that must be kept for the next checkpoint.
        self.release_applied();
    }

    /// Scales a log size limit in proportion to the latest snapshot's size; see [`RaftSettings::snapshot_log_bytes`].
    pub(super) fn scaled(&self, limit: usize) -> usize {
        let length = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.length);
        let usual = self.settings.snapshot_log_bytes as u64;
        if length <= usual {
            return limit; // the usual case; the division below is slow
        }
        usize::try_from(limit as u128 * u128::from(length) / u128::from(usual)).unwrap_or(usize::MAX)
    }

    /// Returns the maximum size of the log in memory, in bytes. The limit grows with the snapshot size, up to
    /// half the maximum size of a write-ahead log record. The cap is needed because one checkpoint record
    /// must hold all entries that were appended while a snapshot was being made.
    pub(super) fn log_bytes_max(&self) -> usize {
        let limit = self.settings.log_bytes_max;
        limit.max(self.scaled(limit).min(GIBIBYTE / 2))
    }

    fn ask_for_snapshot(&mut self, out: &mut Outbox<Self>) {
        let snapshotted = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.id.last.index);
        let settings = &self.settings;
        let due = self.snapshot_needed
            || self.delivered_bytes >= self.scaled(settings.snapshot_log_bytes)
            || self.last_applied - snapshotted >= self.scaled(settings.snapshot_log_entries as usize) as u64;
        // The application has no way to report a failed snapshot, so ask again after a timeout.
        let asked = self.snapshot_asked.is_some_and(|(asked, _)| self.now < asked + SNAPSHOT_TIMEOUT);
        if due && !asked {
            // Keep the applied index of the first request. The application may still deliver a snapshot at that
            // index, and the checkpoint for that snapshot needs all later entries.
            let first = self.snapshot_asked.map_or(self.last_applied, |(_, first)| first);
            self.snapshot_asked = Some((self.now, first));
            out.notify(RaftEvent::MakeSnapshot);
        }
    }

    /// Makes `snapshot` the latest snapshot, and recounts the delivered bytes that it does not cover.
    pub(super) fn adopt_snapshot(&mut self, snapshot: Arc<Snapshot>) {
        let last = snapshot.id.last.index;
        self.older_snapshots.extend(self.snapshot.replace(snapshot));
        self.snapshot_asked = None;
        self.snapshot_needed = false;
        // The count may be nonzero, because the application kept applying entries while it wrote the snapshot.
        self.delivered_bytes = self.log.entries(last + 1, self.last_applied, usize::MAX).bytes();
    }

    /// Ensures that the deadline timer fires no later than `deadline`.
    pub(super) fn await_deadline(&mut self, deadline: Instant, out: &mut Outbox<Self>) {
        if deadline < self.timers.due(RaftTimer::Deadline) {
            self.timers.set(RaftTimer::Deadline, deadline, out);
        }
    }

    /// Answers all requests whose deadline has passed.
    fn deadline_expired(&mut self, out: &mut Outbox<Self>) {
        let now = self.now;
        let mut next = Instant::NEVER;
        let why_late = self.timeout_error();
        // Fails the request if its deadline has passed. Returns true if the request is still pending.
        let mut keep = |id: RequestId, deadline: Instant, error: &RaftError| {
            if deadline <= now {
                out.push(Effect::Answer(id, Err(error.clone())));
                return false;
            }
            next = next.min(deadline);
            true
        };
        // `TimedOut` promises that the request had no effect. That holds only for proposals that are not in the log
        // yet, because proposals in the log may still be committed.
        self.proposal_batch.retain(|(id, _, deadline)| keep(*id, *deadline, &RaftError::TimedOut));
        self.pending.retain(|waiting| keep(waiting.id, waiting.deadline, &RaftError::Unknown));
        self.earlier_proposals.retain(|waiting| keep(waiting.id, waiting.deadline, &RaftError::Unknown));
        if self.change.is_some_and(|(id, deadline)| !keep(id, deadline, &why_late)) {
            self.change = None;
            self.deferred_changes.clear();
        }
        let mut keep_read = |read: &LocalRead| keep(read.id, read.deadline, &RaftError::TimedOut);
        // Reads forwarded by followers have no deadline here, because each follower enforces its own deadlines.
        self.reads.retain(|read| read.local().as_ref().is_none_or(&mut keep_read));
        self.local_reads.retain(&mut keep_read);
        self.forwarded_reads.retain(keep_read);
        self.gathered_bytes = self.proposal_batch.iter().map(|(_, commands, _)| commands.bytes().len()).sum();
        self.await_deadline(next, out);
    }

    /// The number of pending requests.
    pub(super) fn waiting(&self) -> usize {
        self.proposal_batch.len()
            + self.pending.len()
            + self.earlier_proposals.len()
            + self.reads.len()
            + self.local_reads.len()
            + self.forwarded_reads.len()
    }

    pub(super) const fn not_leader(&self) -> RaftError {
        RaftError::NotLeader { term: self.hard.term, leader: self.leader }
    }

    /// Allows a proposal, membership change or transfer only if this member is the leader and no transfer is under way.
    #[inline]
    pub(super) fn check_leadership(&self) -> Result<(), RaftError> {
        if self.role != RaftRole::Leader {
            return Err(self.not_leader());
        }
        self.transfer.map_or(Ok(()), |transfer| Err(RaftError::Transferring { to: transfer.to }))
    }
}

const TIMERS: usize = 5;

/// The timers of a member.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RaftTimers {
    /// Each timer's deadline.
    due: [Instant; TIMERS],
    /// When the driver will fire each timer. This is earlier than `due` if the timer has since been postponed.
    alarm: [Instant; TIMERS],
    /// The source of random timeouts.
    pub(super) random: Random,
}

impl Default for RaftTimers {
    fn default() -> Self {
        Self { due: [Instant::NEVER; TIMERS], alarm: [Instant::NEVER; TIMERS], random: Random::new(0) }
    }
}

impl RaftTimers {
    /// Sets `timer` to fire at `at`. If the driver's alarm (the real timer) is set for an earlier time, the
    /// alarm is left unchanged, and `is_due` sets it again when it fires. So a follower can postpone its
    /// election timer on every append without resetting the alarm.
    #[inline]
    pub(super) fn set(&mut self, timer: RaftTimer, at: Instant, out: &mut Outbox<Raft>) {
        let slot = timer as usize;
        self.due[slot] = at;
        if at < self.alarm[slot] {
            self.alarm[slot] = at;
            out.set(timer, at);
        }
    }

    /// Stops `timer`. The driver's alarm may still fire, and is then ignored.
    pub(super) const fn unset(&mut self, timer: RaftTimer) {
        self.due[timer as usize] = Instant::NEVER;
    }

    pub(super) const fn due(&self, timer: RaftTimer) -> Instant {
        self.due[timer as usize]
    }

    /// Returns whether `timer` is due. If the driver's alarm has fired before the deadline, sets a new alarm.
    fn is_due(&mut self, now: Instant, timer: RaftTimer, out: &mut Outbox<Raft>) -> bool {
        let slot = timer as usize;
        // A driver may deliver an alarm that was replaced or has already fired. That must have no effect.
        if now < self.alarm[slot] || self.alarm[slot] == Instant::NEVER {
            return false;
        }
        self.alarm[slot] = Instant::NEVER;
        let due = self.due[slot];
        // The timer was postponed or stopped after its alarm was set. A stopped timer gets no new alarm.
        if due > now {
            self.set(timer, due, out);
            return false;
        }
        self.due[slot] = Instant::NEVER;
        true
    }
}
