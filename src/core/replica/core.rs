//! The state machine of a replica.

mod leasing;
mod timekeeping;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::answers::{AnswerTracker, CommandSource, CommandWaiter, ForwardReplies};
use super::asks::MemberStatus;
use super::clock::ClockEntries;
use super::cluster_time::ClusterTime;
use super::forward_dedup::ForwardDedup;
use super::pending::{CommandParcel, Forwards, GatheredCommands, Leader, Proposal, Proposals};
use super::queries::{PendingQueries, PendingQuery};
use super::releases::MemberReleases;
use super::renewals::{Renewal, Renewals};
use super::{
    Consistency, EntryOutcome, ForwardReply, LogCommand, MemberAnswer, ReplicaError, ReplicaEvent,
    ReplicaMessage, ReplicaRequest, ReplicaSettings, ReplicaTimer, RequestToken,
};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::{Effect, Outbox, PeerLink, Promises, Protocol};
use crate::base::random::{Random, mix};
use crate::base::time::Instant;
use crate::lease::{LeaseTimes, RevisionAges};
use crate::raft::{
    Entries, Index, InvalidSetting, Raft, RaftAnswer, RaftError, RaftEvent, RaftMessage, RaftRecord,
    RaftRequest, RaftRole, Snapshot, Term,
};
use crate::state::{DEADLINES_FROM, LeaseId};

/// A member of a replicated state machine. Create a new `Replica` for each restart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Replica {
    settings: ReplicaSettings,
    raft: Raft,
    inner: RaftOutbox,
    /// The id of the latest request to the inner Raft machine.
    asked: RequestId,
    /// Requests that were passed on to Raft: maps the id used with Raft to the caller's original id.
    passed: BTreeMap<RequestId, RequestId>,

    answers: AnswerTracker,
    gathered: GatheredCommands,
    proposals: Proposals,
    /// Committed commands that were handed to the application, in the order of the log.
    committed: VecDeque<(Index, CommandWaiter)>,
    /// Callers whose command is applied, but whose result will come from a later entry. Keyed by the command's index.
    parked: BTreeMap<Index, Vec<CommandWaiter>>,
    /// Whether a snapshot was just installed. If so, the callers in `parked` may have missed their results.
    results_missed: bool,
    queries: PendingQueries,
    renewals: Renewals,
    leases: LeaseTimes,
    ages: RevisionAges,
    time: ClusterTime,
    /// When the voters are next asked for their clocks.
    compare_at: Instant,
    clock: ClockEntries,
    releases: MemberReleases,

    forwards: Forwards,
    forwarded: ForwardDedup,
    /// The leader that another member named when it refused a request.
    hint: Option<Leader>,
    /// Whether queued commands were refused. If so, they wait until the leadership changes or the retry timer fires.
    blocked: bool,

    /// The index of the last entry handed to the application. `applied` is the last one that it has applied.
    handed: Index,
    applied: Index,
    /// The time for which each timer is set, if it is set.
    deadline_at: Option<Instant>,
    retry_at: Option<Instant>,
    lease_at: Option<Instant>,
    history_at: Option<Instant>,
    clock_at: Option<Instant>,
    halted: Option<&'static str>,
    malformed_count: u64,
    /// A reusable buffer for encoding entries. Always empty between calls to the replica.
    scratch: Vec<u8>,
}

type RaftResult = Result<RaftAnswer, RaftError>;

/// Buffers the effects that the inner Raft machine emits. Always empty between calls to the replica.
#[derive(Debug, Default)]
struct RaftOutbox(Outbox<Raft>);

impl Clone for RaftOutbox {
    fn clone(&self) -> Self {
        debug_assert!(self.0.is_empty());
        Self::default()
    }
}

impl PartialEq for RaftOutbox {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}

/// Where queued commands go next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandRoute {
    Propose,
    Forward(Leader),
    Wait,
}

/// Deadlines are rounded up to multiples of this many nanoseconds, so that one scan handles thousands of
/// nearby deadlines.
const DEADLINE_GRID: u64 = 1_000_000;

/// The maximum exponent of the back-off: an unanswered command is sent again after at most 2^6 election
/// timeouts.
const BACKOFF_MAX: u8 = 6;

impl Replica {
    /// Creates member `id` without starting it.
    pub fn new(id: NodeId, settings: ReplicaSettings) -> Result<Self, InvalidSetting> {
        settings.check()?;
        Ok(Self { raft: Raft::new(id, settings.raft.clone())?, settings, ..Self::default() })
    }

    /// The member's id.
    pub const fn id(&self) -> NodeId {
        self.raft.id()
    }

    /// The inner Raft machine.
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The index of the last entry that the application has applied.
    pub const fn applied(&self) -> Index {
        self.applied
    }

    /// The number of pending requests, including those of other members.
    pub const fn pending(&self) -> usize {
        self.answers.pending
    }

    /// Returns the request id of a query that was handed to the application, if the caller is still waiting.
    pub fn request_of(&self, token: RequestToken) -> Option<RequestId> {
        self.queries.request_of(token)
    }

    /// Returns the member's status, with `name` as the member's name.
    pub fn status(&self, name: &str) -> MemberStatus {
        let raft = &self.raft;
        MemberStatus {
            cluster: raft.settings().cluster,
            id: raft.id(),
            name: name.to_owned(),
            role: raft.role(),
            term: raft.term(),
            leader: raft.leader(),
            last: raft.last().index,
            commit: raft.commit(),
            applied: self.applied,
            pending: self.pending() as u64,
        }
    }

    /// Whether the lease has ended or has an attachment newer than `attachment`, according to the applied entries.
    pub fn is_outdated(&self, lease: LeaseId, attachment: u64) -> bool {
        self.leases.is_outdated(lease, attachment)
    }

    /// The number of malformed messages received.
    pub const fn malformed_count(&self) -> u64 {
        self.malformed_count
    }
}

impl Protocol for Replica {
    type Message = ReplicaMessage;
    type Record = RaftRecord;
    type Timer = ReplicaTimer;
    type Event = ReplicaEvent;
    type Request = ReplicaRequest;
    type Answer = MemberAnswer;
    type Error = ReplicaError;

    fn start(&mut self, now: Instant, mut random: Random, records: Vec<RaftRecord>, out: &mut Outbox<Self>) {
        // Start in the lower half of the `u64` range, so that incrementing a token never overflows.
        let first_token = random.word() >> 1;
        self.forwards.tokens = first_token..first_token;
        self.queries.token = random.word() >> 1;
        self.renewals.token = mix(first_token) >> 1;
        self.ages.retention = self.settings.history;
        self.leases.grace = self.settings.grace;
        self.raft.start(now, random.split(), records, &mut self.inner.0);
        // This must run after `Raft::start`, which loads the stored term.
        self.forwarded = ForwardDedup::after(self.raft.term());
        self.relay(out);
    }

    fn receive(&mut self, now: Instant, from: NodeId, message: ReplicaMessage, out: &mut Outbox<Self>) {
        if self.halted.is_some() {
            return;
        }
        // Any message shows that the peer is alive, so do not end the leases whose holders run in its process.
        self.leases.heard(from);
        match message {
            ReplicaMessage::Raft(message) => {
                if matches!(message, RaftMessage::RequestPreVote { .. }) {
                    self.forget_clocks(now);
                }
                self.ask_for_missing_clock(now, from, out);
                self.raft.receive(now, from, message, &mut self.inner.0);
                self.relay(out);
            }
            ReplicaMessage::Forward { .. } => self.take_forwarded(now, from, message, out),
            ReplicaMessage::Forwarded(replies) => self.take_replies(from, replies, out),
            ReplicaMessage::AskLeases { term, asks } => self.take_lease_asks(now, from, term, asks, out),
            ReplicaMessage::Leases(replies) => self.take_lease_replies(from, replies, out),
            ReplicaMessage::Detached(leases) => {
                self.update_leadership(now);
                for lease in leases {
                    self.leases.detach(now, lease, false);
                }
            }
            ReplicaMessage::Transfer { term, to } if term == self.raft.term() => {
                let asked = self.next_request();
                self.ask_raft(now, asked, RaftRequest::Transfer { to }, out);
            }
            // Ignore a transfer request for another term, so that a delayed request cannot depose a later leader.
            ReplicaMessage::Transfer { .. } => {}
            ReplicaMessage::AskClock { asked } => self.tell_clock(now, from, asked, out),
            ReplicaMessage::Clock { asked, wall, .. } => self.take_clock(now, asked, from, wall),
        }
    }

    fn expire(&mut self, now: Instant, timer: ReplicaTimer, out: &mut Outbox<Self>) {
        if self.halted.is_some() {
            return;
        }
        // Returns whether a timer is due, and if so marks it as no longer set.
        let fires = |armed: &mut Option<Instant>| armed.take_if(|at| *at <= now).is_some();
        match timer {
            ReplicaTimer::Raft(timer) => {
                self.raft.expire(now, timer, &mut self.inner.0);
                self.relay(out);
            }
            ReplicaTimer::Deadline if fires(&mut self.deadline_at) => self.expire_deadlines(now, vec![], out),
            ReplicaTimer::Retry if fires(&mut self.retry_at) => self.retry(now),
            ReplicaTimer::Lease if fires(&mut self.lease_at) => self.end_leases(now),
            ReplicaTimer::History if fires(&mut self.history_at) => self.forget_history(now),
            // The flush that follows compares the clocks and proposes the time.
            ReplicaTimer::Clock => _ = fires(&mut self.clock_at),
            // The timer fired early or is out of date, so ignore it.
            ReplicaTimer::Deadline | ReplicaTimer::Retry | ReplicaTimer::Lease | ReplicaTimer::History => {}
        }
    }

    fn request(&mut self, now: Instant, id: RequestId, request: ReplicaRequest, out: &mut Outbox<Self>) {
        if let Some(why) = self.halted {
            return out.answer(id, Err(ReplicaError::Stopped(why.into())));
        }
        match request {
            // Each of these requests gets its own answer, usually later.
            ReplicaRequest::Command { session, command, deadline } => {
                let command =
                    session.map_or(LogCommand::Plain(&command), |stamp| LogCommand::Stamped(stamp, &command));
                return self.take_command(now, id, command, deadline, out);
            }
            ReplicaRequest::OpenSession { deadline } => {
                return self.take_command(now, id, LogCommand::Open, deadline, out);
            }
            ReplicaRequest::CloseSession { session, deadline } => {
                return self.take_command(now, id, LogCommand::Close(session), deadline, out);
            }
            ReplicaRequest::Query { query, consistency, deadline } => {
                let query = PendingQuery { id, bytes: query, consistency, deadline, came: now };
                return self.take_query(now, query, out);
            }
            ReplicaRequest::Lease { lease, renew, deadline } => {
                if self.admit(now, id, 0, deadline, out) {
                    let asker = CommandSource::Client(id);
                    let renewal = Renewal::new(asker, lease, renew, deadline, now);
                    self.renewals.gathered.push(renewal);
                }
                return;
            }
            ReplicaRequest::Raft(request) => return self.pass(now, id, request, out),
            // The remaining requests only report something. Each is acknowledged at once, unless it is out of date.
            ReplicaRequest::Applied { through, outcomes } => {
                // The application cannot have applied more entries than it was given, or fewer than it last reported.
                if through > self.handed || through < self.applied || outcomes.len() as u64 > through {
                    return out.answer(id, Err(RaftError::Stale.into()));
                }
                self.take_applied(through, outcomes, out);
            }
            ReplicaRequest::Queried { token, result } => {
                // The caller may have given up in the meantime; then nobody gets the answer.
                let Some(asker) = self.queries.answered(token) else {
                    return out.answer(id, Err(RaftError::Stale.into()));
                };
                self.answers.pending -= 1;
                out.answer(asker, Ok(MemberAnswer::Queried(result)));
            }
            ReplicaRequest::Held { token } => {
                // If the caller has given up, tell the application to drop the query.
                if !self.queries.hold(token) {
                    out.notify(ReplicaEvent::Forget(token));
                }
            }
            ReplicaRequest::Detached { lease, attachment } => {
                self.update_leadership(now);
                self.leases.detach(now, (lease, attachment), true);
            }
            ReplicaRequest::Abandon(ids) => self.expire_deadlines(now, ids, out),
            ReplicaRequest::Woken(woken) => self.take_woken(woken, out),
            ReplicaRequest::Noted { anew, leases, revision } => {
                self.update_leadership(now);
                self.leases.note(now, anew, leases);
                self.ages.note(now, revision);
                // Recheck the lease requests that were waiting to see whether a proposed expiry takes effect.
                let undecided = std::mem::take(&mut self.renewals.undecided);
                self.decide_leases(undecided, out);
            }
            ReplicaRequest::Crowded(excess) => {
                self.update_leadership(now);
                if let Some(revision) = self.ages.note_excess(now, excess) {
                    self.propose_own(&LogCommand::Compact(revision));
                }
            }
            ReplicaRequest::Quota { present, wanted } => self.releases.quota = Some((present, wanted)),
            ReplicaRequest::Met { member, semantics } => _ = self.releases.known.insert(member, semantics),
            ReplicaRequest::Grace { member, grace } => _ = self.leases.graces.insert(member, grace),
            ReplicaRequest::WallClock(since_1970) => self.set_wall_clock(now, since_1970),
            ReplicaRequest::NextDeadline(deadline) => self.clock.next_deadline = deadline,
            ReplicaRequest::HasOverdueKeys(has_some) => {
                self.clock.swept_at = has_some.then(|| self.raft.last().index);
            }
            ReplicaRequest::Screened { token, query, is_overdue } => {
                self.take_screened(token, query, is_overdue, out);
            }
            ReplicaRequest::Supports(semantics) => self.settings.semantics = semantics,
            ReplicaRequest::WorksBy(semantics) => {
                self.releases.present = semantics;
                // The previous upgrade has taken effect, so the next one need not wait.
                self.releases.again_at = now;
            }
            ReplicaRequest::Damaged(why) => self.halt(why, out),
        }
        out.answer(id, Ok(MemberAnswer::Done));
    }

    fn link(&mut self, now: Instant, peer: NodeId, link: PeerLink, out: &mut Outbox<Self>) {
        if self.halted.is_some() {
            return;
        }
        self.update_leadership(now);
        self.leases.link(now, (peer, link), self.raft.commit());
        if link != PeerLink::Up {
            self.forwards.disconnected(peer);
        }
        self.raft.link(now, peer, link, &mut self.inner.0);
        self.relay(out);
    }

    fn may_pass(message: &ReplicaMessage) -> bool {
        message.may_pass()
    }

    fn heard(&mut self, now: Instant, peer: NodeId, out: &mut Outbox<Self>) {
        if self.halted.is_some() {
            return;
        }
        self.leases.heard(peer);
        self.raft.heard(now, peer, &mut self.inner.0);
        self.relay(out);
    }

    fn flush(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if self.halted.is_some() {
            return;
        }
        self.compare_clocks(now, out);
        self.propose_sweep();
        loop {
            self.update_leadership(now);
            self.clock.note_log_end(now, &self.raft);
            if !self.awaits_time(now) {
                // The leader's own commands are queued first, so that they are proposed in this batch.
                self.propose_upgrade(now);
                self.dispatch_commands(now, out);
            }
            self.ask_raft_for_reads(now, out);
            self.ask_about_leases(now, out);
            self.report_detached(out);
            // Flush Raft only after it has received every request in the batch, so that the requests share
            // network messages and disk writes.
            self.raft.flush(now, &mut self.inner.0);
            self.relay(out);
            // Raft's latest effects may let waiting requests proceed, so loop again. The loop ends, because
            // refused requests are marked as blocked and are not dispatched again in this flush.
            if self.halted.is_some() || !self.can_dispatch(now) {
                break;
            }
        }
        self.answers.send_replies(self.settings.raft.message_bytes_max, out);
        self.arm_retry(now, out);
        self.arm_leases(out);
        self.arm_clock(now, out);
    }
}

impl Promises for Replica {
    type Promised = <Raft as Promises>::Promised;

    fn promised(&self) -> Self::Promised {
        self.raft.promised()
    }
}

/// Handling of client requests.
impl Replica {
    #[inline]
    fn take_command(
        &mut self,
        now: Instant,
        id: RequestId,
        command: LogCommand,
        deadline: Instant,
        out: &mut Outbox<Self>,
    ) {
        command.encode(&mut self.scratch);
        if self.admit(now, id, self.scratch.len(), deadline, out) {
            let waiter = CommandWaiter::new(CommandSource::Client(id), deadline, command.is_repeatable());
            self.gathered.push(&self.scratch, waiter);
        }
        self.scratch.clear();
    }

    /// Counts a client's request as pending and arms its deadline, or else refuses it. Returns whether it was accepted.
    #[inline]
    fn admit(
        &mut self,
        now: Instant,
        id: RequestId,
        bytes: usize,
        deadline: Instant,
        out: &mut Outbox<Self>,
    ) -> bool {
        let limit = self.settings.raft.entry_bytes_max;
        let refusal = if bytes > limit {
            ReplicaError::TooLarge { bytes: bytes as u64, limit: limit as u64 }
        } else if deadline <= now {
            ReplicaError::TimedOut
        } else if self.answers.pending - self.queries.held >= self.settings.pending_max {
            ReplicaError::Overloaded { limit: "pending_max".into() }
        } else if self.gathered.bytes() + self.forwards.bytes + bytes > self.settings.pending_bytes_max {
            // Proposed commands do not count: they are in the log, for which Raft has limits of its own.
            ReplicaError::Overloaded { limit: "pending_bytes_max".into() }
        } else {
            self.answers.pending += 1;
            self.arm_deadline(deadline, out);
            return true;
        };
        out.answer(id, Err(refusal));
        false
    }

    fn take_query(&mut self, now: Instant, query: PendingQuery, out: &mut Outbox<Self>) {
        if self.admit(now, query.id, query.bytes.len(), query.deadline, out) {
            match query.consistency {
                // Queued queries share one request to Raft, and so one round of messages (thesis §6.4).
                Consistency::Linearizable | Consistency::Lease => self.queries.gather(query),
                Consistency::Stale => self.hand_queries(vec![query], out),
            }
        }
    }

    /// Passes a request on to the inner Raft machine.
    fn pass(&mut self, now: Instant, id: RequestId, request: RaftRequest, out: &mut Outbox<Self>) {
        // Only the replica may propose. It predicts its commands' log indexes, which other proposals would shift.
        if matches!(request, RaftRequest::Propose { .. } | RaftRequest::Read { .. }) {
            return out.answer(id, Err(ReplicaError::Malformed));
        }
        let asked = self.next_request();
        self.passed.insert(asked, id);
        self.ask_raft(now, asked, request, out);
        if !self.passed.contains_key(&asked) {
            // Raft answered at once, so release the request id. A refused request must leave the state unchanged.
            self.asked.0 -= 1;
        }
    }

    fn next_request(&mut self) -> RequestId {
        self.asked.0 += 1;
        self.asked
    }

    fn ask_raft(&mut self, now: Instant, id: RequestId, request: RaftRequest, out: &mut Outbox<Self>) {
        self.raft.request(now, id, request, &mut self.inner.0);
        self.relay(out);
    }
}

/// Proposing and forwarding commands.
impl Replica {
    fn route(&self) -> CommandRoute {
        if self.blocked {
            return CommandRoute::Wait;
        }
        if self.raft.role() == RaftRole::Leader {
            return CommandRoute::Propose;
        }
        let known = self.raft.leader().map(|id| Leader { term: self.raft.term(), id });
        // Use the known leader or the hint, whichever has the later term.
        match known.max(self.hint.filter(|hint| hint.term >= self.raft.term())) {
            Some(leader) if leader.id != self.id() => CommandRoute::Forward(leader),
            _ => CommandRoute::Wait,
        }
    }

    fn can_dispatch(&self, now: Instant) -> bool {
        let has_commands = !self.gathered.is_empty() && !self.awaits_time(now);
        let needs_leader = has_commands || self.renewals.can_dispatch();
        needs_leader && self.route() != CommandRoute::Wait || self.queries.can_dispatch()
    }

    /// Proposes or forwards all queued commands, if a leader is known.
    fn dispatch_commands(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if self.gathered.is_empty() && !self.is_clock_due(now) {
            return;
        }
        let route = self.route();
        // Usually this member is the leader and has queued no commands of its own, so there is nothing to refuse.
        if self.answers.own > 0 || route != CommandRoute::Propose {
            self.refuse_unroutable(route, out);
        }
        match route {
            CommandRoute::Wait => {}
            CommandRoute::Forward(leader) => {
                let Some(mut parcel) = self.gathered.seal() else { return };
                while let Some(head) = parcel.split_head(self.settings.raft.message_bytes_max) {
                    out.send(leader.id, self.forwards.push(now, leader, head));
                }
            }
            CommandRoute::Propose => {
                let preamble = self.take_preamble(now);
                if let Some(parcel) = self.gathered.seal_behind(preamble) {
                    self.propose(now, parcel, out);
                }
            }
        }
    }

    /// Returns the error with which this member refuses a request when it is not the leader.
    fn not_leader(&self) -> ReplicaError {
        ReplicaError::NotLeader { term: self.raft.term(), leader: self.raft.leader() }
    }

    /// Returns the current term if this member is the leader.
    fn led_term(&self) -> Option<Term> {
        (self.raft.role() == RaftRole::Leader).then(|| self.raft.term())
    }

    /// Refuses the queued commands that must not be sent by `route`.
    fn refuse_unroutable(&mut self, route: CommandRoute, out: &mut Outbox<Self>) {
        let led_term = self.led_term();
        let not_leader = self.not_leader();
        for waiter in &mut self.gathered.waiters {
            let error = match waiter.asker {
                // This member created the command as leader of an earlier term, when a lease timer or
                // compaction timer fired. Each new leader restarts those timers, so the command is out of date.
                CommandSource::Own(term) if Some(term) != led_term => ReplicaError::Unknown,
                // Let the peer find the new leader, so that no command is forwarded more than once.
                CommandSource::Peer(..) if route != CommandRoute::Propose => not_leader.clone(),
                _ => continue,
            };
            self.answers.answer_caller(waiter, Err(error), out);
        }
    }

    /// Adds one of the leader's own commands to the same queue as the clients' commands.
    fn propose_own(&mut self, command: &LogCommand) {
        let mut entry = Vec::new();
        command.encode(&mut entry);
        // The command depends on this leader's clock, so it is tagged with the term and dropped if the term changes.
        let asker = CommandSource::Own(self.raft.term());
        self.answers.pending += 1;
        self.answers.own += 1;
        self.gathered.push(&entry, CommandWaiter::new(asker, Instant::NEVER, false));
    }

    /// If this member is the leader, proposes its storage quota. Also proposes an upgrade to a newer version
    /// of the command semantics, once all members support that version.
    fn propose_upgrade(&mut self, now: Instant) {
        if self.raft.role() != RaftRole::Leader || now < self.releases.again_at {
            return;
        }
        let known = self.settings.semantics;
        let next = self.releases.next(self.id(), &self.settings, self.raft.membership());
        let next = next.or_else(|| self.releases.later(known).filter(|_| mutant!(self, UpgradeOfAMajority)));
        let quota = self.releases.quota_to_set(next);
        // Wait until an entry of this term is applied. Unapplied entries of earlier terms may still change
        // the quota, and a proposal made now could overwrite that change with an outdated value.
        if quota.is_some() && self.raft.term_at(self.applied) != Some(self.raft.term()) {
            return;
        }
        if quota.is_some() || next.is_some() {
            // The proposal may be lost when this leader's term ends, so allow it to be repeated after a delay.
            self.releases.again_at = now + self.settings.raft.election_timeout * 2;
        }
        // Without an agreed time, the log gets its time only with the upgrade, so waiting commands go behind that.
        let waiting = if next.is_some() && self.time.is_undecided() { self.gathered.seal() } else { None };
        // The quota is proposed first, so that no log contains the upgrade without the quota.
        if let Some(bytes) = quota {
            self.propose_own(&LogCommand::Quota(bytes));
        }
        if let Some(semantics) = next {
            self.propose_own(&LogCommand::Upgrade { semantics });
            if semantics >= DEADLINES_FROM {
                self.propose_first_time(now);
            }
        }
        if let Some(parcel) = waiting {
            for (command, waiter) in parcel.commands.iter().zip(&parcel.waiters) {
                self.gathered.push(command, *waiter);
            }
        }
    }

    fn propose(&mut self, now: Instant, parcel: CommandParcel, out: &mut Outbox<Self>) {
        let commands = parcel.commands.clone();
        let id = self.next_request();
        // Nothing else proposes to this Raft machine, so the commands will directly follow the log's last entry
        // when Raft appends them, at the end of this batch of inputs.
        let term = self.raft.term();
        let first = self.raft.last().index + 1;
        self.proposals.push(Proposal { id, term, first, parcel, decided: 0 });
        // Raft gets no deadline, because the replica tracks deadlines itself and reads the outcome from the log.
        self.ask_raft(now, id, RaftRequest::Propose { commands, deadline: Instant::NEVER }, out);
    }

    fn proposal_refused(&mut self, id: RequestId, error: &RaftError, out: &mut Outbox<Self>) {
        // After these errors, keep the commands pending until the log shows their outcome or their deadline passes.
        if matches!(error, RaftError::Overwritten | RaftError::Unknown) {
            return;
        }
        let Some(mut parcel) = self.proposals.remove(id) else { return };
        self.clock.forget_written();
        let waits = matches!(error, RaftError::NotLeader { .. } | RaftError::Transferring { .. });
        for (command, waiter) in parcel.commands.iter().zip(&mut parcel.waiters) {
            // If the leader is changing, all commands wait for the next leader. A command whose earlier attempt may
            // have been applied also waits, because the refusal says nothing about that attempt.
            if waits || waiter.uncertain {
                self.gathered.push(command, *waiter);
            } else {
                self.answers.answer_caller(waiter, Err(error.clone().into()), out);
            }
        }
        // Block the requeued commands. Otherwise they would be proposed and refused again in an endless loop.
        self.blocked = self.route() == CommandRoute::Propose && !self.gathered.is_empty();
    }
}

/// Messages between members.
impl Replica {
    /// Handles a [`ReplicaMessage::Forward`].
    fn take_forwarded(
        &mut self,
        now: Instant,
        from: NodeId,
        forward: ReplicaMessage,
        out: &mut Outbox<Self>,
    ) {
        let ReplicaMessage::Forward { term, life, settled, first, timeout, commands } = forward else {
            return;
        };
        let deadline = now + timeout;
        let count = commands.len() as u64;
        // The bound on `first` keeps token arithmetic from overflowing.
        let ordered = life <= settled && settled <= first && first <= u64::MAX / 2 && count > 0;
        let limit = self.settings.raft.entry_bytes_max;
        // Only the leader decides when to end leases or compact history, so a peer may not forward such commands.
        let of_clients = |entry| LogCommand::decode(entry).is_some_and(|command| command.is_of_clients());
        let sound = commands.iter().all(|entry| entry.len() <= limit && of_clients(entry));
        // The sender claims that this member is the leader of `term`. That is impossible if this member has
        // not reached `term` yet.
        if !ordered || !sound || term > self.raft.term() {
            self.malformed_count += 1;
            return;
        }
        if !self.forwarded.claim(term, from, life..settled, first..first + count) {
            // Send no reply. The commands may have been accepted before, so it could be wrong to report that they had
            // no effect.
            return;
        }
        // Keep the tokens marked as seen even if the commands are refused below. A refusal tells the sender
        // that the commands had no effect, so a duplicate of this message must not apply them later.
        let leads = self.led_term() == Some(term);
        for (token, entry) in (first..).zip(commands.iter()) {
            // Mark the command as not repeatable: only the member that forwarded it may retry it.
            let mut waiter = CommandWaiter::new(CommandSource::Peer(from, token), deadline, false);
            self.answers.pending += 1;
            if !leads {
                self.answers.answer_caller(&mut waiter, Err(self.not_leader()), out);
            } else if self.answers.pending - self.queries.held > self.settings.pending_max {
                let error = ReplicaError::Overloaded { limit: "pending_max".into() };
                self.answers.answer_caller(&mut waiter, Err(error), out);
            } else {
                self.gathered.push(entry, waiter);
            }
        }
        if leads {
            self.arm_deadline(deadline, out);
        }
    }

    fn take_replies(&mut self, from: NodeId, replies: ForwardReplies, out: &mut Outbox<Self>) {
        // A refused command had no effect, so it is safe to resend even without a session stamp.
        let refused_by = self.forwards.take_refused(from, &replies, &mut self.gathered);
        for (token, reply) in replies {
            let completion = match reply {
                ForwardReply::Refused { term, leader } => {
                    self.note_hint(from, term, leader);
                    continue;
                }
                ForwardReply::Applied(outcome) => Ok(outcome),
                ForwardReply::Overloaded => {
                    Err(ReplicaError::Overloaded { limit: "the leader's limit".into() })
                }
                ForwardReply::Unknown => Err(ReplicaError::Unknown),
            };
            let Some(mut waiter) = self.forwards.take(from, token) else { continue };
            if let Ok(EntryOutcome::Waiting { ticket }) = completion {
                // A later entry will produce the result, and this member's application will report it.
                self.parked.entry(ticket).or_default().push(waiter);
                // The application may have produced the result before this reply arrived, so ask for the result.
                if ticket <= self.applied {
                    out.notify(ReplicaEvent::Parked(vec![ticket]));
                }
            } else {
                self.answers.answer_caller(&mut waiter, completion, out);
            }
        }
        // The same leader would refuse again: wait until the leadership changes or the retry timer fires.
        if let CommandRoute::Forward(leader) = self.route() {
            self.blocked = refused_by.contains(&leader);
        }
    }

    /// Passes deferred results from the application to the callers that are waiting for them.
    fn take_woken(&mut self, woken: Vec<(Index, Option<Bytes>)>, out: &mut Outbox<Self>) {
        for (ticket, result) in woken {
            let outcome = result.map(|result| EntryOutcome::Result { index: ticket, result });
            for mut waiter in self.parked.remove(&ticket).unwrap_or_default() {
                self.answers.answer_caller(&mut waiter, outcome.clone().ok_or(ReplicaError::Unknown), out);
            }
        }
    }

    fn note_hint(&mut self, from: NodeId, term: Term, leader: Option<NodeId>) {
        // A member may refuse a request and still name itself as the leader. Believe that only if the term it
        // reports is later than this member's term.
        let leader = leader.filter(|leader| *leader != from || term > self.raft.term());
        self.hint = self.hint.max(leader.map(|id| Leader { term, id }));
    }

    /// Requeues the repeatable requests that were forwarded to the leader of an earlier term, so that they go
    /// to the new leader.
    fn reclaim_forwarded(&mut self) {
        let term = self.raft.term();
        // Without a known leader, the commands have nowhere to go, and the old leader may still reply.
        if self.raft.leader().is_some() {
            self.forwards.take_repeatable(&mut self.gathered, |forwarded| forwarded.to.term < term);
            self.renewals.reclaim(Instant::ZERO, term);
        }
    }

    /// Lets refused requests be sent again.
    const fn unblock(&mut self) {
        self.blocked = false;
        self.queries.blocked = false;
        self.renewals.blocked = false;
    }

    fn retry(&mut self, now: Instant) {
        self.unblock();
        let timeout = self.settings.raft.election_timeout;
        let before = Instant::from_nanos(now.as_nanos().saturating_sub(timeout.as_nanos() as u64));
        self.renewals.reclaim(before, 0);
        // Each retry doubles the wait, so that a leader that is merely slow is not flooded with copies.
        self.forwards.take_repeatable(&mut self.gathered, |forwarded| {
            now >= forwarded.sent + timeout * (1 << forwarded.tries().min(BACKOFF_MAX)) + forwarded.travel_max
        });
    }

    fn arm_retry(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let waits =
            self.blocked || self.queries.blocked || !self.forwards.is_empty() || self.renewals.is_waiting();
        if waits && self.retry_at.is_none() {
            arm(&mut self.retry_at, ReplicaTimer::Retry, now + self.settings.raft.heartbeat_interval, out);
        }
    }
}

/// Queries.
impl Replica {
    fn ask_raft_for_reads(&mut self, now: Instant, out: &mut Outbox<Self>) {
        // If Raft answered the last read with an error, wait: an immediate retry would get the same error.
        if self.queries.blocked {
            return;
        }
        for lease in [false, true] {
            let queries = std::mem::take(&mut self.queries.gathered[usize::from(lease)]);
            let Some(latest) = queries.iter().map(|query| query.deadline).max() else { continue };
            let id = self.next_request();
            self.queries.reads.asked.insert(id, queries);
            // Raft takes care of finding the leader and resending lost messages.
            self.ask_raft(now, id, RaftRequest::Read { lease, deadline: latest }, out);
        }
    }

    fn read_answered(&mut self, queries: Vec<PendingQuery>, answer: RaftResult, out: &mut Outbox<Self>) {
        match answer {
            // A read sees all acknowledged writes only after the application has applied the log up to the
            // read index (thesis §6.4).
            Ok(RaftAnswer::Read(index)) if index <= self.applied => self.hand_queries(queries, out),
            Ok(RaftAnswer::Read(index)) => self.queries.reads.wait_for(index, queries),
            Err(error @ (RaftError::Overloaded { .. } | RaftError::Halted(_))) => {
                for query in queries {
                    self.answers.pending -= 1;
                    out.answer(query.id, Err(error.clone().into()));
                }
            }
            // A query changes nothing, so it may always be repeated.
            Ok(_) | Err(_) => {
                self.queries.blocked = true;
                for query in queries {
                    self.queries.gather(query);
                }
            }
        }
    }

    fn hand_queries(&mut self, queries: Vec<PendingQuery>, out: &mut Outbox<Self>) {
        for query in queries {
            let token = self.queries.hand(&query);
            out.notify(match self.time_if_overdue(query.came) {
                Some(time) => ReplicaEvent::Screen { token, query: query.bytes, time },
                None => ReplicaEvent::Query { token, query: query.bytes },
            });
        }
    }
}

/// Handling of the inner Raft machine's effects.
impl Replica {
    /// Relays the effects of the inner Raft machine, in order. The handlers called here must not make
    /// requests to Raft, because the effects of those requests would break that order.
    fn relay(&mut self, out: &mut Outbox<Self>) {
        if self.inner.0.is_empty() {
            return;
        }
        // Move the outbox out of `self`, which the handlers borrow. It is put back afterwards to reuse its allocation.
        let mut inner = std::mem::take(&mut self.inner);
        for effect in inner.0.drain() {
            match effect {
                Effect::Send(to, message) => out.send(to, ReplicaMessage::Raft(message)),
                Effect::Persist(record) => out.persist(record),
                Effect::Checkpoint(record) => out.checkpoint(record),
                Effect::SendAfterSync(to, message) => out.send_after_sync(to, ReplicaMessage::Raft(message)),
                Effect::Set(timer, at) => out.set(ReplicaTimer::Raft(timer), at),
                Effect::Cancel(timer) => out.cancel(ReplicaTimer::Raft(timer)),
                Effect::Answer(id, answer) => self.raft_answered(id, answer, out),
                Effect::Notify(event) => self.handle_raft_event(event, out),
            }
        }
        self.inner = inner;
    }

    fn raft_answered(&mut self, id: RequestId, answer: RaftResult, out: &mut Outbox<Self>) {
        if let Some(asker) = self.passed.remove(&id) {
            out.answer(asker, answer.map(MemberAnswer::from).map_err(ReplicaError::from));
        } else if let Some(asked) = self.queries.reads.asked.remove(&id) {
            self.read_answered(asked, answer, out);
        } else if let Some(asked) = self.renewals.reads.asked.remove(&id) {
            self.leadership_answered(asked, &answer, out);
        } else if let Err(error) = answer {
            // Any other answer belongs to a proposal. Only errors matter here, because the log shows whether a proposal
            // succeeded.
            self.proposal_refused(id, &error, out);
        }
    }

    fn handle_raft_event(&mut self, event: RaftEvent, out: &mut Outbox<Self>) {
        match event {
            RaftEvent::Committed(entries) => return self.hand_entries(entries, out),
            RaftEvent::Halted(why) => return self.halt(why, out),
            // After a change of role, term or leader, refused requests need not wait for the retry timer.
            RaftEvent::Role { .. } => {
                self.unblock();
                self.reclaim_forwarded();
                // A member whose machine was suspended must learn the time before it leads.
                self.compare_at = Instant::ZERO;
            }
            RaftEvent::Restore(ref snapshot) => self.handed = snapshot.id.last.index,
            RaftEvent::Install(ref snapshot) => self.snapshot_installed(snapshot, out),
            _ => {}
        }
        out.notify(ReplicaEvent::Raft(event));
    }

    fn hand_entries(&mut self, entries: Entries, out: &mut Outbox<Self>) {
        let before = self.committed.len();
        for run in entries.runs() {
            self.proposals.decide(run, &mut self.committed, &mut self.gathered);
        }
        self.handed = entries.last().map_or(self.handed, |last| last.index);
        // The application has to report outcomes only if a caller is waiting for one of these entries.
        out.notify(ReplicaEvent::Apply { entries, wanted: self.committed.len() > before });
    }

    fn snapshot_installed(&mut self, snapshot: &Snapshot, out: &mut Outbox<Self>) {
        self.handed = snapshot.id.last.index;
        self.results_missed = true;
        let gathered = &mut self.gathered;
        let answers = &mut self.answers;
        self.proposals.lose(self.handed, |command, mut waiter| {
            // The snapshot has replaced the entry that would show the outcome. A repeatable command may be
            // sent again, because its session detects a duplicate.
            if waiter.repeatable {
                waiter.uncertain = true;
                gathered.push(command, waiter);
            } else {
                answers.answer_caller(&mut waiter, Err(ReplicaError::Unknown), out);
            }
        });
        self.proposals.requeue_before(snapshot.id.last.term, gathered);
    }

    /// Handles the application's report of the entries that it has applied.
    fn take_applied(&mut self, through: Index, mut outcomes: Vec<EntryOutcome>, out: &mut Outbox<Self>) {
        // `outcomes` may omit the earliest of the applied entries. A command whose outcome is omitted gets `Unknown`.
        let first = through + 1 - outcomes.len() as u64;
        while let Some(&(index, mut waiter)) = self.committed.front().filter(|(index, _)| *index <= through) {
            self.committed.pop_front();
            let outcome = index.checked_sub(first).and_then(|offset| outcomes.get_mut(offset as usize));
            let outcome = outcome.map(|outcome| std::mem::replace(outcome, EntryOutcome::Nothing));
            // Only this member's own clients wait here for a deferred result. A peer's client waits at that
            // peer, which applies the same log and so gets the same result.
            if let (Some(EntryOutcome::Waiting { ticket }), CommandSource::Client(_)) =
                (&outcome, waiter.asker)
            {
                self.parked.entry(*ticket).or_default().push(waiter);
            } else {
                self.answers.answer_caller(&mut waiter, outcome.ok_or(ReplicaError::Unknown), out);
            }
        }
        self.applied = through;
        // This member never applied the entries that an installed snapshot covers, so it missed their results.
        // Ask the application about each applied command that is still waiting for a deferred result.
        if std::mem::take(&mut self.results_missed) {
            let tickets: Vec<Index> = self.parked.range(..=through).map(|(ticket, _)| *ticket).collect();
            if !tickets.is_empty() {
                out.notify(ReplicaEvent::Parked(tickets));
            }
        }
        while let Some(renewals) = self.renewals.reads.pop_ready(through) {
            self.decide_leases(renewals, out);
        }
        while let Some(queries) = self.queries.reads.pop_ready(through) {
            self.hand_queries(queries, out);
        }
    }
}

/// Deadlines and halting.
impl Replica {
    /// Ensures that the deadline timer fires by `deadline`. The timer stays set even if the request is
    /// answered in time. When the timer fires, `expire_deadlines` finds the next deadline.
    #[inline]
    fn arm_deadline(&mut self, deadline: Instant, out: &mut Outbox<Self>) {
        if deadline == Instant::NEVER {
            return;
        }
        let steps = deadline.as_nanos().div_ceil(DEADLINE_GRID);
        let at = Instant::from_nanos(steps.saturating_mul(DEADLINE_GRID));
        arm(&mut self.deadline_at, ReplicaTimer::Deadline, at, out);
    }

    /// Times out the requests whose deadline has passed, and those that their clients have abandoned.
    fn expire_deadlines(&mut self, now: Instant, abandoned: Vec<RequestId>, out: &mut Outbox<Self>) {
        let abandoned = BTreeSet::from_iter(abandoned);
        let mut next = Instant::NEVER;
        let is_over = |asker, deadline| {
            let is_abandoned = matches!(asker, CommandSource::Client(id) if abandoned.contains(&id));
            let is_over = deadline <= now || is_abandoned;
            if !is_over && asker != CommandSource::Gone {
                next = next.min(deadline);
            }
            is_over
        };
        self.end_requests(is_over, &ReplicaError::TimedOut, out);
        self.deadline_at = None;
        self.arm_deadline(next, out);
    }

    /// Ends each request for which `is_over(source, deadline)` returns true. Queries fail with `error`, and
    /// so do commands that have not left this member. All other commands fail with `Unknown`.
    fn end_requests(
        &mut self,
        mut is_over: impl FnMut(CommandSource, Instant) -> bool,
        error: &ReplicaError,
        out: &mut Outbox<Self>,
    ) {
        let answers = &mut self.answers;
        let mut end = |waiter: &mut CommandWaiter, error: &ReplicaError| {
            if is_over(waiter.asker, waiter.deadline) {
                answers.answer_caller(waiter, Err(error.clone()), out);
            }
        };
        // A queued command is not in any log yet, so it fails with `error`, or with `Unknown` if an earlier attempt
        // may have been applied. Commands that have left the queue may still take effect, so they get `Unknown`.
        self.gathered.waiters.iter_mut().for_each(|waiter| end(waiter, error));
        self.gathered.drop_answered();
        let committed = self.committed.iter_mut().map(|(_, waiter)| waiter);
        let sent = self.proposals.waiters_mut().chain(committed).chain(self.forwards.waiters_mut());
        sent.chain(self.parked.values_mut().flatten()).for_each(|waiter| end(waiter, &ReplicaError::Unknown));
        self.forwards.forget_settled();
        self.parked.retain(|_, waiters| {
            waiters.retain(|waiter| !waiter.is_gone());
            !waiters.is_empty()
        });
        // Fails a query or a lease request if `is_over` returns true for it. Returns whether to keep the request.
        let mut keep = |asker, deadline, error: &ReplicaError| {
            if !is_over(asker, deadline) {
                return true;
            }
            answers.pending -= 1;
            if let CommandSource::Client(id) = asker {
                out.answer(id, Err(error.clone()));
            }
            false
        };
        let forgotten = self.queries.retain(|id, deadline| keep(CommandSource::Client(id), deadline, error));
        self.renewals.retain(|renewal| {
            // A renewal may already have taken effect, so it fails with `Unknown`.
            keep(renewal.asker, renewal.deadline, if renewal.renew { &ReplicaError::Unknown } else { error })
        });
        for token in forgotten {
            out.notify(ReplicaEvent::Forget(token));
        }
    }

    fn halt(&mut self, why: &'static str, out: &mut Outbox<Self>) {
        self.halted = Some(why);
        self.end_requests(|_, _| true, &ReplicaError::Stopped(why.into()), out);
        // Raft is never called again. A pending membership change or transfer may still succeed, so report `Unknown`.
        while let Some((_, asker)) = self.passed.pop_first() {
            out.answer(asker, Err(ReplicaError::Unknown));
        }
        out.notify(ReplicaEvent::Raft(RaftEvent::Halted(why)));
    }
}

/// Sets a timer to fire at `at`, unless it is already set to fire no later. `armed` holds its current firing time.
#[inline]
fn arm(armed: &mut Option<Instant>, timer: ReplicaTimer, at: Instant, out: &mut Outbox<Replica>) {
    if armed.is_none_or(|armed| at < armed) {
        *armed = Some(at);
        out.set(timer, at);
    }
}
