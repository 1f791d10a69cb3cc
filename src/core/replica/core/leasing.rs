//! The replica's lease handling. It tracks lease deadlines, responds to renewals and status queries, and
//! proposes the log entries that end expired leases.

use std::time::Duration;

use super::super::answers::{CommandSource, LeaseReplies};
use super::super::renewals::Renewal;
use super::super::{LeaseReply, LogCommand, ReplicaMessage, ReplicaTimer, RequestToken};
use super::{CommandRoute, RaftResult, Replica, arm};
use crate::base::id::NodeId;
use crate::base::protocol::Outbox;
use crate::base::time::Instant;
use crate::lease::LeaseStatus;
use crate::raft::{RaftAnswer, RaftRequest, RaftRole, Term};
use crate::state::LeaseId;

/// The maximum number of lease requests in one message.
const ASKS_MAX: usize = 1024;

impl Replica {
    /// Tells the lease tracker and the history tracker whether this member is the leader. Only the leader
    /// acts on their deadlines.
    #[inline]
    pub(super) fn update_leadership(&mut self, now: Instant) {
        let term = self.led_term();
        self.leases.lead(now, term, mutant!(self, NewLeaderGrantsNoTime));
        self.ages.leads = term.is_some();
    }

    /// Whether any lease exists.
    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Gives lease holders time to reconnect after an outage, during which this member did not run for `stalled`.
    /// The code that drives the replica must detect the outage and call this method. Deadlines only move later, so
    /// the lease timer need not be reset.
    pub fn resume_leases(&mut self, now: Instant, stalled: Duration) {
        self.leases.resume(now, stalled, self.raft.last().index);
        self.update_leadership(now);
    }

    /// Accepts the lease requests of a peer's clients.
    pub(super) fn take_lease_asks(
        &mut self,
        now: Instant,
        from: NodeId,
        term: Term,
        asks: Vec<(RequestToken, (LeaseId, bool))>,
        out: &mut Outbox<Self>,
    ) {
        // The deadline here is only for cleanup: the peer retries unanswered requests and enforces its own deadlines.
        let deadline = now + self.settings.raft.election_timeout * 4;
        self.arm_deadline(deadline, out);
        let leads = self.led_term() == Some(term);
        for (token, (lease, renew)) in asks {
            let asker = CommandSource::Peer(from, token);
            self.answers.pending += 1;
            if leads && self.answers.pending <= self.settings.pending_max {
                self.renewals.gathered.push(Renewal::new(asker, lease, renew, deadline, now));
            } else {
                let refusal = LeaseReply::Refused { term: self.raft.term(), leader: self.raft.leader() };
                self.answers.answer_lease(asker, refusal, out);
            }
        }
    }

    pub(super) fn take_lease_replies(&mut self, from: NodeId, replies: LeaseReplies, out: &mut Outbox<Self>) {
        for (token, reply) in replies {
            let Some(sent) = self.renewals.take(from, token) else { continue };
            if let LeaseReply::Refused { term, leader } = reply {
                self.note_hint(from, term, leader);
                self.renewals.gathered.push(sent.renewal);
                // Block the requests if they would go to the same leader, which would refuse them again.
                self.renewals.blocked |= self.route() == CommandRoute::Forward(sent.to);
            } else {
                self.answers.answer_lease(sent.renewal.asker, reply, out);
            }
        }
    }

    /// Answers or forwards all queued lease requests, if a leader is known.
    pub(super) fn ask_about_leases(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if self.raft.role() != RaftRole::Leader {
            self.renewals.step_down();
        }
        if !self.renewals.can_dispatch() {
            return;
        }
        let route = self.route();
        if route == CommandRoute::Propose {
            return self.confirm_leases(now, out);
        }
        // Refuse requests from peers that mistook this member for the leader, and tell them who the leader
        // is. Forwarding a request a second time could create a loop.
        let refusal = LeaseReply::Refused { term: self.raft.term(), leader: self.raft.leader() };
        for renewal in self.renewals.gathered.extract_if(.., |it| matches!(it.asker, CommandSource::Peer(..)))
        {
            self.answers.answer_lease(renewal.asker, refusal, out);
        }
        if let CommandRoute::Forward(leader) = route {
            for renewals in std::mem::take(&mut self.renewals.gathered).chunks(ASKS_MAX) {
                out.send(leader.id, self.renewals.forward(now, leader, renewals));
            }
        }
    }

    /// Asks Raft to confirm that this member is still the leader. If it is, any future leader is elected after
    /// these requests arrived. A new leader restarts every TTL, so no lease ends earlier than this member promises.
    fn confirm_leases(&mut self, now: Instant, out: &mut Outbox<Self>) {
        let mut renewals = std::mem::take(&mut self.renewals.gathered);
        let latest = renewals.iter().map(|renewal| renewal.deadline).max().unwrap_or(now);
        for renewal in &mut renewals {
            // The TTL counts from now, even for a request that has waited for a leader.
            renewal.came = now;
            if renewal.renew && !mutant!(self, RenewalIsForgotten) {
                // Extend the lease now, so that it cannot expire while the leadership is being confirmed. The
                // holder is told of the renewal only after the confirmation.
                self.leases.renew(now, renewal.lease);
            }
            renewal.due = match self.leases.standing(renewal.lease) {
                Some(LeaseStatus::Alive(_, due)) => Some(due),
                _ => None,
            };
        }
        if mutant!(self, RenewalOfADeposedLeader) {
            return self.decide_leases(renewals, out);
        }
        let id = self.next_request();
        self.renewals.reads.asked.insert(id, renewals);
        let lease = self.settings.raft.lease.is_some();
        self.ask_raft(now, id, RaftRequest::Read { lease, deadline: latest }, out);
    }

    pub(super) fn leadership_answered(
        &mut self,
        renewals: Vec<Renewal>,
        answer: &RaftResult,
        out: &mut Outbox<Self>,
    ) {
        let leads = self.raft.role() == RaftRole::Leader;
        match *answer {
            Ok(RaftAnswer::Read(index)) if leads && index <= self.applied => {
                self.decide_leases(renewals, out);
            }
            Ok(RaftAnswer::Read(index)) if leads => {
                let (early, others): (Vec<_>, Vec<_>) =
                    renewals.into_iter().partition(|renewal| self.may_overtake_application(renewal));
                self.decide_leases(early, out);
                // Until the read index is applied, a lease that was just granted would seem not to exist.
                if !others.is_empty() {
                    self.renewals.reads.wait_for(index, others);
                }
            }
            // A lease request may always be repeated.
            _ => {
                self.renewals.blocked = true;
                self.renewals.gathered.extend(renewals);
            }
        }
    }

    /// Whether the leader may answer a request before the application has caught up, which one slow entry can delay
    /// for longer than a lease lasts.
    ///
    /// A renewal promises only that the lease does not expire. This leader knows which expiries it has proposed itself,
    /// and those of earlier leaders are applied once an entry of this term is.
    fn may_overtake_application(&self, renewal: &Renewal) -> bool {
        renewal.renew && renewal.due.is_some() && self.raft.term_at(self.applied) == Some(self.raft.term())
    }

    /// Answers lease requests, as the leader.
    pub(super) fn decide_leases(&mut self, renewals: Vec<Renewal>, out: &mut Outbox<Self>) {
        for renewal in renewals {
            match self.leases.standing(renewal.lease) {
                // This member no longer leads, so the request goes to the next leader.
                None => self.renewals.gathered.push(renewal),
                // An `Expire` entry has been proposed, but it may be lost, or the holder may attach again
                // first. Until the outcome is known, neither "alive" nor "over" is a safe answer.
                Some(LeaseStatus::Ending) => self.renewals.undecided.push(renewal),
                Some(LeaseStatus::Over) => self.answers.answer_lease(renewal.asker, LeaseReply::Over, out),
                Some(LeaseStatus::Alive(terms, due)) => {
                    // Ignore any time that later requests added to the lease, because this member may have
                    // lost its leadership before they arrived.
                    let full = renewal.came + terms.ttl;
                    let due = due.min(renewal.due.unwrap_or(full));
                    let due = if mutant!(self, RenewalIsForgotten) { full } else { due };
                    let reply = LeaseReply::Alive { ttl: terms.ttl, left: due - renewal.came };
                    self.answers.answer_lease(renewal.asker, reply, out);
                }
            }
        }
    }

    /// Tells the leader which lease holders have disconnected from this member.
    pub(super) fn report_detached(&mut self, out: &mut Outbox<Self>) {
        if !self.leases.unreported {
            return;
        }
        let route = self.route();
        self.leases.unreported = route == CommandRoute::Wait;
        // A leader needs no report: it shortened the leases when it recorded the disconnections.
        if let CommandRoute::Forward(leader) = route {
            for part in self.leases.ended_here().chunks(ASKS_MAX) {
                out.send(leader.id, ReplicaMessage::Detached(part.to_vec()));
            }
        }
    }

    pub(super) fn end_leases(&mut self, now: Instant) {
        self.update_leadership(now);
        // The `Expire` proposal may be refused or lost, so it is repeated after `timeout` if the lease still exists.
        let timeout = self.settings.raft.election_timeout;
        for (lease, attachment) in self.leases.take_due(now, timeout) {
            if !mutant!(self, NothingExpires) {
                self.propose_own(&LogCommand::Expire { lease, attachment });
            }
        }
    }

    pub(super) fn forget_history(&mut self, now: Instant) {
        self.update_leadership(now);
        if let Some(revision) = self.ages.take_old(now) {
            self.propose_own(&LogCommand::Compact(revision));
        }
    }

    pub(super) fn arm_leases(&mut self, out: &mut Outbox<Self>) {
        if let Some(due) = self.leases.next_due() {
            arm(&mut self.lease_at, ReplicaTimer::Lease, due, out);
        }
        if let Some(due) = self.ages.next_due() {
            arm(&mut self.history_at, ReplicaTimer::History, due, out);
        }
    }
}
