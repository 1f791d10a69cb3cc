//! Lease handling in the replica: tracks lease deadlines, answers renewals and queries, and proposes the
//! entries that end expired leases.

use super::super::answers::CommandSource;
use super::super::renewals::Renewal;
use super::super::{LeaseReply, LogCommand, ReplicaMessage, ReplicaTimer, RequestToken};
use super::{CommandRoute, Replica, arm};
use crate::base::id::NodeId;
use crate::base::protocol::Outbox;
use crate::base::time::Instant;
use crate::lease::LeaseStatus;
use crate::raft::{self, RaftRole, Term};
use crate::state::LeaseId;

/// The maximum number of lease requests in one message.
const ASKS_MAX: usize = 1024;

impl Replica {
    /// Tells the lease tracker and the history tracker whether this member leads, because only the leader
    /// acts on their deadlines.
    #[inline]
    pub(super) fn update_leadership(&mut self, now: Instant) {
        let term = self.led_term();
        self.leases.lead(now, term, mutant!(self, NewLeaderGrantsNoTime));
        self.ages.lead(term.is_some());
    }

    /// Whether any lease exists.
    pub fn has_leases(&self) -> bool {
        !self.leases.is_empty()
    }

    /// Gives lease holders time to reconnect after an outage. The driver must detect the outage and call
    /// this method. Deadlines only move later here, so the lease timer need not be set again.
    pub fn resume_leases(&mut self, now: Instant) {
        self.update_leadership(now);
        self.leases.resume(now, self.raft.last().index);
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
            if leads && self.answers.pending < self.settings.pending_max {
                self.answers.pending += 1;
                self.renewals.gathered.push(Renewal { asker, lease, renew, deadline, came: now, due: None });
            } else {
                let (term, leader) = (self.raft.term(), self.raft.leader());
                self.answers.reply_lease(from, token, LeaseReply::Refused { term, leader });
            }
        }
    }

    pub(super) fn take_lease_replies(
        &mut self,
        from: NodeId,
        replies: Vec<(RequestToken, LeaseReply)>,
        out: &mut Outbox<Self>,
    ) {
        for (token, reply) in replies {
            let Some((sent_in, renewal)) = self.renewals.take(from, token) else { continue };
            match reply {
                LeaseReply::Refused { term, leader } => {
                    self.note_hint(from, term, leader);
                    self.renewals.gathered.push(renewal);
                    // Block the requests if they would go to the same leader, which would refuse them again.
                    self.renewals.blocked |= self.route() == CommandRoute::Forward(sent_in, from);
                }
                reply => self.answers.answer_lease(renewal.asker, reply, out),
            }
        }
    }

    /// Answers or forwards all gathered lease requests, if a leader is known.
    pub(super) fn ask_about_leases(&mut self, now: Instant, out: &mut Outbox<Self>) {
        if self.raft.role() != RaftRole::Leader {
            self.renewals.step_down();
        }
        if self.renewals.gathered.is_empty() || self.renewals.blocked {
            return;
        }
        let route = self.route();
        if route != CommandRoute::Propose {
            let (term, leader) = (self.raft.term(), self.raft.leader());
            let answers = &mut self.answers;
            // A peer that mistook this member for the leader is told who leads now. Forwarding the request
            // again could create a loop.
            self.renewals.gathered.retain(|renewal| {
                let CommandSource::Peer(from, token) = renewal.asker else { return true };
                answers.pending -= 1;
                answers.reply_lease(from, token, LeaseReply::Refused { term, leader });
                false
            });
        }
        match route {
            CommandRoute::Propose => self.confirm_leases(out, now),
            CommandRoute::Forward(term, to) => {
                for renewals in std::mem::take(&mut self.renewals.gathered).chunks(ASKS_MAX) {
                    let asks = self.renewals.forward(now, term, to, renewals);
                    out.send(to, ReplicaMessage::AskLeases { term, asks });
                }
            }
            CommandRoute::Wait => {}
        }
    }

    /// Asks Raft to confirm that this member still leads. If it does, any future leader is elected after these requests
    /// arrived. That leader restarts every TTL, so no lease ends earlier than this member promises.
    fn confirm_leases(&mut self, out: &mut Outbox<Self>, now: Instant) {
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
            self.decide_leases(renewals, out);
            return;
        }
        let id = self.next_request();
        self.renewals.reads.asked.insert(id, renewals);
        let lease = self.settings.raft.lease.is_some();
        self.ask_raft(now, id, raft::RaftRequest::Read { lease, deadline: latest }, out);
    }

    pub(super) fn leadership_answered(
        &mut self,
        renewals: Vec<Renewal>,
        answer: &Result<raft::RaftAnswer, raft::RaftError>,
        out: &mut Outbox<Self>,
    ) {
        match *answer {
            Ok(raft::RaftAnswer::Read(index)) if self.raft.role() == RaftRole::Leader => {
                // Until the read index is applied, a lease that was just granted would seem not to exist.
                if index <= self.applied {
                    self.decide_leases(renewals, out);
                } else {
                    self.renewals.reads.wait_for(index, renewals);
                }
            }
            // A lease request may always be repeated.
            _ => {
                self.renewals.blocked = true;
                self.renewals.gathered.extend(renewals);
            }
        }
    }

    /// Answers lease requests, as the leader.
    pub(super) fn decide_leases(&mut self, renewals: Vec<Renewal>, out: &mut Outbox<Self>) {
        for renewal in renewals {
            match self.leases.standing(renewal.lease) {
                // This member no longer leads, so the request goes to the next leader.
                None => self.renewals.gathered.push(renewal),
                // The lease's expiry is proposed, but the proposal may be lost, or the holder may attach again first.
                // Until that is decided, neither "alive" nor "over" is a safe answer.
                Some(LeaseStatus::Ending) => self.renewals.undecided.push(renewal),
                Some(LeaseStatus::Over) => self.answers.answer_lease(renewal.asker, LeaseReply::Over, out),
                Some(LeaseStatus::Alive(terms, due)) => {
                    // Ignore any extension of the lease by later requests, because this member may no longer
                    // have been the leader when they arrived.
                    let full = renewal.came + terms.ttl;
                    let due = due.min(renewal.due.unwrap_or(full));
                    let due = if mutant!(self, RenewalIsForgotten) { full } else { due };
                    let reply = LeaseReply::Alive { ttl: terms.ttl, left: due - renewal.came };
                    self.answers.answer_lease(renewal.asker, reply, out);
                }
            }
        }
    }

    /// Handles the leases of a holder that has closed its connection to this member, and tells the member that has the
    /// holder's other connection. If that message is lost, the only effect is that the leases last longer.
    pub(super) fn take_half_closed(
        &mut self,
        now: Instant,
        other: NodeId,
        leases: &[(LeaseId, u64)],
        out: &mut Outbox<Self>,
    ) {
        self.close_halves(now, leases, true);
        if other != self.id() {
            for part in leases.chunks(ASKS_MAX) {
                out.send(other, ReplicaMessage::HalfClosed(part.to_vec()));
            }
        }
    }

    /// Records that one of the two connections of each attachment is closed. Detaches a lease once both connections are
    /// closed.
    pub(super) fn close_halves(&mut self, now: Instant, leases: &[(LeaseId, u64)], here: bool) {
        self.update_leadership(now);
        for lease in leases.iter().copied() {
            if self.leases.close_half(lease, here) || mutant!(self, OneConnectionEndsALease) {
                self.leases.detach(now, lease, true);
            }
        }
    }

    /// Reports to the leader which holders of leases have disconnected from this member.
    pub(super) fn report_detached(&mut self, out: &mut Outbox<Self>) {
        if !self.leases.unreported {
            return;
        }
        match self.route() {
            // The leader has already shortened the leases, when it recorded the disconnections.
            CommandRoute::Propose => self.leases.unreported = false,
            CommandRoute::Forward(_, leader) => {
                self.leases.unreported = false;
                for part in self.leases.ended_here().chunks(ASKS_MAX) {
                    out.send(leader, ReplicaMessage::Detached(part.to_vec()));
                }
            }
            CommandRoute::Wait => {}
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
        if let Some(revision) = self.ages.take_old(now, self.settings.history) {
            self.propose_own(&LogCommand::Compact(revision));
        }
    }

    pub(super) fn arm_leases(&mut self, out: &mut Outbox<Self>) {
        if let Some(due) = self.leases.next_due() {
            arm(&mut self.lease_at, ReplicaTimer::Lease, due, out);
        }
        if let Some(due) = self.ages.next_due(self.settings.history) {
            arm(&mut self.history_at, ReplicaTimer::History, due, out);
        }
    }
}
