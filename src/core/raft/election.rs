//! Elections (thesis §3.4, §9.6): when members campaign, and for whom they vote.
//!
//! Two rules keep a member from voting. *Stickiness* ensures liveness: a member that hears from its leader
//! ignores candidates (§4.2.3), until there is evidence that the leader's process is gone. The *lease*
//! ensures safety: a member that has granted a lease votes for nobody until the lease has expired, even if
//! the leader seems to be gone. Only a leadership transfer ends a lease early, because the leader has then
//! already stopped relying on the lease.

use std::time::Duration;

use super::machine::Raft;
use super::{
    Heartbeat, Membership, Position, RaftAnswer, RaftError, RaftMessage, RaftRole, RaftTimer, Round, Term,
};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::Outbox;
use crate::base::quorum::VoteStatus;
use crate::base::time::Instant;

/// A lease that this member has granted to the leader: a promise not to vote until a certain time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct LeasePromise {
    until: Instant,
    /// The term and heartbeat round in which the promise was made.
    given: (Term, Round),
    /// The latest possible expiry of a lease granted before the last restart. That lease's round is unknown,
    /// so a leadership transfer cannot end it early.
    forgotten_until: Instant,
}

impl Raft {
    /// Returns when the election timer expires; [`Instant::NEVER`] for a leader.
    pub const fn election_deadline(&self) -> Instant {
        self.timers.due(RaftTimer::Election)
    }

    /// Returns the leader, unless this member has lost contact with it.
    ///
    /// A voter forgets a silent leader when it campaigns. A member that never campaigns keeps its [`Raft::leader`]
    /// however long it is cut off.
    pub fn leader_in_contact(&self, now: Instant) -> Option<NodeId> {
        let is_recent = |at| now.since(at) < self.settings.election_timeout;
        self.leader.filter(|leader| {
            *leader == self.id || self.last_contact.is_some_and(is_recent) || self.may_campaign()
        })
    }

    /// Returns how long this member waits for a leader before it campaigns. The wait is random, between one and two
    /// election timeouts. A voter of low weight waits up to one timeout longer.
    fn election_wait(&mut self) -> Duration {
        let timeout = self.settings.election_timeout.max(self.vote_round()).as_nanos() as u64;
        // Random waits make it unlikely that two members campaign at once and split the vote (§3.4).
        let drawn = timeout + self.timers.random.below(timeout);
        let weight = u64::from(self.membership().weight(self.id).unwrap_or(0));
        let heaviest = u64::from(self.membership().weight_max());
        // The voters of the highest weight get no extra delay, so they tend to campaign first. `heaviest` is
        // 0 for a member that knows no membership yet.
        let weight_delay = (heaviest - weight) * timeout / heaviest.max(1);
        self.election_wait_min = Duration::from_nanos(timeout + weight_delay);
        Duration::from_nanos(drawn + weight_delay)
    }

    /// Returns a random back-off between 1/60 and 1/15 of an election timeout (5 to 20 ms for a timeout of
    /// 300 ms), doubled after each attempt. The result also includes the estimated time to write the votes to
    /// disk, because with slow disks another candidate may still be about to win.
    fn backoff(&mut self) -> Duration {
        let timeout = self.settings.election_timeout.as_nanos() as u64;
        let least = timeout / 60;
        let most = timeout / 15;
        let drawn = least + self.timers.random.below(most - least);
        // Five doublings raise the longest back-off to about two election timeouts, which is also the cap.
        Duration::from_nanos((drawn << self.attempts.min(5)).min(timeout * 2)) + self.vote_round()
    }

    /// Estimates how long an election waits for disks: the candidate stores its vote, then the voters store theirs.
    /// Each step is assumed to take as long as this member needed to store its own vote in its latest campaign.
    fn vote_round(&self) -> Duration {
        self.vote_stored_in * 2
    }

    /// Halves the estimated time to store a vote. Called while the cluster has a leader. The estimate is not reset at
    /// once, because one successful election does not prove that the disks are fast again.
    pub(super) fn forget_slow_vote(&mut self) {
        if !self.vote_stored_in.is_zero() {
            self.vote_stored_in /= 2;
        }
    }

    pub(super) fn await_leader(&mut self, out: &mut Outbox<Self>) {
        let wait = self.election_wait();
        self.timers.set(RaftTimer::Election, self.now + wait, out);
    }

    /// Schedules a campaign for shortly after `earliest`. The delay is random, because other members may
    /// suspect the leader at the same moment, or be waiting for the same lease to expire.
    pub(super) fn campaign_after(&mut self, earliest: Instant, out: &mut Outbox<Self>) {
        let window = self.settings.election_timeout.as_nanos() as u64 / 30;
        let pause = Duration::from_nanos(self.timers.random.below(window));
        self.timers.set(RaftTimer::Election, earliest + pause, out);
    }

    /// Lets a deposed leader campaign again soon, because it may be the only member that can win at once. Its
    /// followers have heard from it recently, so for one election timeout they ignore all other candidates, even the
    /// one that started the new term (§4.2.3). If a new leader already exists, the campaign is harmless, because
    /// followers that hear from the new leader refuse the pre-vote.
    pub(super) fn campaign_again_soon(&mut self, out: &mut Outbox<Self>) {
        self.attempts = 0;
        self.campaign_after_backoff(out);
    }

    fn campaign_after_backoff(&mut self, out: &mut Outbox<Self>) {
        let pause = self.backoff();
        self.timers.set(RaftTimer::Election, self.now + pause, out);
    }

    /// Whether this member may campaign. Learners and voters of weight 0 may not. A voter may campaign until its
    /// removal is committed, because it could be the only member that has the removal entry (thesis §4.2.2).
    fn may_campaign(&self) -> bool {
        let may = |membership: &Membership| {
            // A voter that is being removed has no entry among the weights, but may still campaign.
            membership.weight(self.id).map_or_else(|| membership.is_voter(self.id), |weight| weight > 0)
        };
        // It is enough to be eligible in the last committed membership or in any uncommitted one.
        let uncommitted = self.log.memberships().take_while(|(index, _)| *index > self.commit).count();
        self.log.last() >= self.lost
            && self.log.memberships().take(uncommitted + 1).any(|(_, membership)| may(membership))
    }

    pub(super) fn election_expired(&mut self, out: &mut Outbox<Self>) {
        match self.role {
            RaftRole::Leader => {}
            // The vote requests have not been sent yet, because this member's own vote is not durable.
            // Starting another term would not be faster.
            RaftRole::Candidate if !self.votes.contains_key(&self.id) => self.await_leader(out),
            // The timer keeps running, because a later membership may let this member campaign.
            _ if !self.may_campaign() => self.await_leader(out),
            // A lease forbids any vote, including a candidate's vote for itself.
            _ if self.is_leased(None) => {
                self.campaign_after(self.lease_promise.until.max(self.lease_promise.forgotten_until), out);
            }
            _ if self.settings.pre_vote => self.ask_for_pre_votes(out),
            _ => self.campaign(None, out),
        }
    }

    pub(super) fn request_campaign(&mut self, id: RequestId, out: &mut Outbox<Self>) {
        if self.role == RaftRole::Leader || !self.may_campaign() {
            return out.answer(id, Err(RaftError::NoTarget { to: self.id }));
        }
        // Clear `last_contact`, so that this member stops ignoring candidates. A lease that it granted still applies.
        self.last_contact = None;
        self.election_expired(out);
        out.answer(id, Ok(RaftAnswer::Done));
    }

    /// Requests pre-votes, so that a member that cannot win does not disrupt the cluster with a new term
    /// (§9.6).
    fn ask_for_pre_votes(&mut self, out: &mut Outbox<Self>) {
        // A member that is already campaigning has failed another attempt, so its back-off grows.
        if self.role != RaftRole::Follower {
            self.attempts += 1;
        }
        self.role = RaftRole::PreCandidate;
        self.leader = None;
        self.forwarded_reads.forward_again(&mut self.local_reads);
        // A pre-vote changes no term and no vote, so nothing is persisted and the requests are sent at once.
        let message = RaftMessage::RequestPreVote { term: self.hard.term + 1, last: self.log.last() };
        for voter in self.other_voters() {
            out.send(voter, message.clone());
        }
        self.campaign_after_backoff(out);
        // Answers to earlier requests for pre-votes are out of date (raft-rs#83).
        self.votes.clear();
        // Count this member's own pre-vote last. A sole voter then campaigns at once and sets its own timer.
        self.count_pre_vote(self.id, true, out);
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        self.membership().each_voter().filter(|voter| *voter != self.id)
    }

    pub(super) fn count_pre_vote(&mut self, from: NodeId, granted: bool, out: &mut Outbox<Self>) {
        if self.role == RaftRole::PreCandidate && self.note_vote(from, granted) == VoteStatus::Won {
            self.campaign(None, out);
        }
    }

    /// Starts a new term, in which this member votes for itself and requests votes from the other voters
    /// (§3.4). The requests are sent once its own vote is durable.
    pub(super) fn campaign(&mut self, transfer: Option<(Term, Round)>, out: &mut Outbox<Self>) {
        self.role = RaftRole::Candidate;
        self.leader = None;
        self.forwarded_reads.forward_again(&mut self.local_reads);
        self.open_term(self.hard.term + 1);
        self.vote_for(self.id);
        self.votes.clear();
        self.campaigns_since = self.now;
        // The vote is persisted first, because `send_after_sync` waits only for records that precede it.
        self.persist_hard_state(out);
        let term = self.hard.term;
        let message = RaftMessage::RequestVote { term, last: self.log.last(), transfer };
        let early = mutant!(self, VoteRequestBeforeItsRecord);
        for voter in self.other_voters() {
            if early { out.send(voter, message.clone()) } else { out.send_after_sync(voter, message.clone()) }
        }
        // The member's own vote also counts only once it is durable. In a cluster of one member, this vote
        // alone wins.
        out.send_after_sync(self.id, RaftMessage::Vote { term, granted: true });
        if early {
            self.note_vote(self.id, true);
        }
        // Wait between half an election timeout and a whole one. The wait grows with each attempt, because disks and
        // links may be slow.
        let half = self.settings.election_timeout.as_nanos() as u64 / 2;
        let wait = (half + self.timers.random.below(half)) << self.attempts.min(3);
        self.timers.set(RaftTimer::Election, self.now + Duration::from_nanos(wait), out);
    }

    /// Gives the voters more time to answer if this candidate's disk was slow, because their disks may be just as slow.
    /// The candidate waits at least twice as long as it needed to store its own vote.
    ///
    /// The wait is capped for two reasons. First, a very slow write (to a full disk, say) tells us nothing about
    /// the other disks. Second, if only this candidate can win, the cluster has no leader while it waits.
    pub(super) fn wait_for_slow_disks(&mut self, out: &mut Outbox<Self>) {
        // If this member's own vote has completed the quorum, it already leads and needs no more answers.
        if self.role == RaftRole::Leader {
            return;
        }
        self.vote_stored_in = (self.now - self.campaigns_since).min(self.settings.election_timeout * 2);
        let answered_by = self.now + self.vote_round();
        if self.role == RaftRole::Candidate && self.timers.due(RaftTimer::Election) < answered_by {
            self.timers.set(RaftTimer::Election, answered_by, out);
        }
    }

    pub(super) fn count_vote(&mut self, from: NodeId, granted: bool, out: &mut Outbox<Self>) {
        if self.role == RaftRole::Candidate {
            let result = self.note_vote(from, granted);
            self.settle_vote(result, out);
        }
    }

    fn settle_vote(&mut self, result: VoteStatus, out: &mut Outbox<Self>) {
        match result {
            VoteStatus::Won => self.become_leader(out),
            VoteStatus::Pending => {}
            // Handle a lost election only once, even if more answers arrive later.
            VoteStatus::Lost if self.lost_term == self.hard.term => {}
            VoteStatus::Lost => {
                // The vote is split: campaign again soon, not after a whole timeout.
                self.lost_term = self.hard.term;
                self.attempts += 1;
                self.campaign_after_backoff(out);
            }
        }
    }

    /// Records a voter's answer, and returns the result of the vote so far.
    fn note_vote(&mut self, from: NodeId, granted: bool) -> VoteStatus {
        // Never overwrite a granted vote. A refusal that arrives afterwards is a late answer to an earlier request.
        *self.votes.entry(from).or_default() |= granted;
        self.vote_result()
    }

    /// Returns the result of the vote so far. Members that seem to be gone count as refusals. For example, if one of
    /// three members is dead and the other two have voted for themselves, the vote is split, and there is no need to
    /// wait for the dead member.
    fn vote_result(&self) -> VoteStatus {
        let assumed = |voter| self.suspected.contains(&voter).then_some(false);
        self.membership().vote(|voter| self.votes.get(&voter).copied().or_else(|| assumed(voter)))
    }

    /// Whether this member ignores `candidate` because it has recently heard from a leader, or is the leader.
    fn is_sticky(&self, candidate: NodeId) -> bool {
        match self.role {
            // A leader may ignore candidates only with check-quorum, which makes it step down if it loses its quorum.
            RaftRole::Leader => self.settings.check_quorum,
            RaftRole::Follower => {
                let heard_lately =
                    self.last_contact.is_some_and(|heard| self.now < heard + self.settings.election_timeout);
                // If the candidate is the leader itself, it has stepped down, so there is no leader to protect.
                heard_lately && self.leader.is_some_and(|leader| leader != candidate)
            }
            RaftRole::PreCandidate | RaftRole::Candidate => false,
        }
    }

    /// Whether a lease forbids this member to vote now. If `transfer` is `Some((term, round))`, leases
    /// granted up to that term and round are ignored.
    fn is_leased(&self, transfer: Option<(Term, Round)>) -> bool {
        let LeasePromise { until, given, forgotten_until } = self.lease_promise;
        // A lease still applies if it was granted in a heartbeat round after the transfer. Such a round means
        // that the leader has aborted the transfer and relies on its leases again.
        self.now < forgotten_until || self.now < until && transfer.is_none_or(|ended| given > ended)
    }

    /// Answers a pre-vote request, even if this member believes that it is not a voter: a learner may have
    /// been promoted without knowing it yet (raft-rs PR 58).
    pub(super) fn pre_vote_requested(
        &mut self,
        from: NodeId,
        term: Term,
        last: Position,
        out: &mut Outbox<Self>,
    ) {
        // A pre-vote is granted only if a real vote could be granted. Unlike a vote, it may go to several candidates.
        let granted = term > self.hard.term
            && last >= self.log.last().max(self.lost)
            && !self.is_sticky(from)
            && !self.is_leased(None);
        if granted {
            self.yield_to_candidate(term, out);
            // If two members ask each other for pre-votes at the same time, both would campaign and split the vote.
            // So the one with the older log yields. If the logs are equal, the one with the lower id yields. A member
            // yields only once per term, because a rival that cannot receive answers would keep asking forever.
            if self.role == RaftRole::PreCandidate
                && term > self.pre_voted
                && (last, from) > (self.log.last(), self.id)
                && !mutant!(self, BothCandidatesGoOn)
            {
                self.role = RaftRole::Follower;
                self.votes.clear();
            }
            self.pre_voted = self.pre_voted.max(term);
        }
        // A refusal carries this member's term, so that a candidate with an older term can catch up.
        let term = if granted { term } else { self.hard.term };
        out.send(from, RaftMessage::PreVote { term, granted });
    }

    /// Postpones this member's own campaign, so that another candidate for `term` can go first.
    ///
    /// The pause includes extra time for slow disks only on the first pre-vote request for `term`. A candidate that
    /// gets no answers keeps asking. If every request caused the longer pause, no other member could ever campaign.
    fn yield_to_candidate(&mut self, term: Term, out: &mut Outbox<Self>) {
        let mut pause = self.backoff();
        if term <= self.pre_voted && !mutant!(self, EveryPreVoteCountsAsAnElection) {
            pause -= self.vote_round();
        }
        if self.role != RaftRole::Leader && self.timers.due(RaftTimer::Election) < self.now + pause {
            self.timers.set(RaftTimer::Election, self.now + pause, out);
        }
    }

    pub(super) fn vote_requested(
        &mut self,
        from: NodeId,
        term: Term,
        last: Position,
        transfer: Option<(Term, Round)>,
        out: &mut Outbox<Self>,
    ) {
        // The refusal carries this member's newer term, which makes the candidate give up.
        if term < self.hard.term {
            return out.send(from, RaftMessage::Vote { term: self.hard.term, granted: false });
        }
        // While this member hears from a leader, it ignores vote requests and their terms. That keeps a removed or
        // partitioned member from deposing a working leader (§4.2.3). There are two exceptions: a leadership
        // transfer, and a term for which this member has granted a pre-vote. In the second case, a quorum has let
        // the candidate start the term, so the leader is already deposed, even if this member still hears from it.
        let wanted = transfer.is_some() || self.pre_voted == term && !mutant!(self, PreVoteIsForgotten);
        if self.is_leased(transfer) || !wanted && self.is_sticky(from) {
            return;
        }
        if term > self.hard.term {
            self.become_follower(term, None, out);
        }
        // A member casts one vote per term (§3.4). It repeats that vote to the same candidate, because the first answer
        // may have been lost.
        let free = self.hard.vote.is_none() && self.leader.is_none() || self.hard.vote == Some(from);
        // The election restriction (§3.6.1): each committed entry is stored on a majority of the voters, and
        // those voters refuse a candidate that lacks the entry.
        let granted = free && last >= self.log.last().max(self.lost);
        let vote = RaftMessage::Vote { term, granted };
        if !granted {
            return out.send(from, vote);
        }
        // This member is voting for another candidate, so it abandons any campaign of its own.
        self.role = RaftRole::Follower;
        self.votes.clear();
        self.vote_for(from);
        self.persist_hard_state(out);
        // The vote is sent only once it is durable. Otherwise this member could vote again after a crash, and
        // the term could have two leaders (§3.8).
        let send = if mutant!(self, VoteBeforeItsRecord) { Outbox::send } else { Outbox::send_after_sync };
        send(out, from, vote);
        // Wait twice as long as usual, because a slow disk may delay this vote on its way to the candidate.
        let wait = self.election_wait() * 2;
        self.timers.set(RaftTimer::Election, self.now + wait, out);
    }

    /// Returns whether to accept entries and snapshots from `from`, which claims to lead `term`. Only the leader of the
    /// current term is accepted (§3.3). A leader of an earlier term is told the current term.
    pub(super) fn accepts_leader(
        &mut self,
        from: NodeId,
        term: Term,
        beat: Option<Heartbeat>,
        out: &mut Outbox<Self>,
    ) -> bool {
        if term < self.hard.term {
            // The stale leader only needs to learn the current term. If its message carried no heartbeat,
            // answer with a placeholder heartbeat.
            let beat = beat.unwrap_or(Heartbeat { round: 0, sent: Instant::ZERO });
            out.send(from, RaftMessage::HeartbeatResponse { term: self.hard.term, beat, lease: false });
            return false;
        }
        // A term has at most one leader, so a message from a second leader is malformed.
        if term == self.hard.term
            && (self.role == RaftRole::Leader || self.leader.is_some_and(|leader| leader != from))
        {
            return false;
        }
        if term > self.hard.term || self.role != RaftRole::Follower || self.leader != Some(from) {
            self.become_follower(term, Some(from), out);
        }
        self.attempts = 0;
        self.forget_slow_vote();
        self.hear_leader(out);
        true
    }

    /// Records that the leader is alive, and postpones this member's own campaign.
    #[inline]
    pub(super) fn hear_leader(&mut self, out: &mut Outbox<Self>) {
        self.last_contact = Some(self.now);
        // Keep the current deadline while it is at least `election_wait_min` away, so that most appends need
        // neither a new random timeout nor a new timer.
        if self.timers.due(RaftTimer::Election) < self.now + self.election_wait_min {
            self.await_leader(out);
        }
    }

    /// Answers a heartbeat at once, without waiting for the disk, and grants a lease if leases are enabled.
    pub(super) fn answer_beat(&mut self, to: NodeId, beat: Heartbeat, out: &mut Outbox<Self>) {
        let term = self.hard.term;
        if let Some(lease) = self.settings.lease {
            let promise = &mut self.lease_promise;
            // Add `drift`, so that the promise outlasts the leader's lease even if this member's clock runs
            // faster. Heartbeats may arrive out of order, so neither `until` nor `given` may decrease.
            promise.until = promise.until.max(self.now + lease.length + lease.drift);
            promise.given = promise.given.max((term, beat.round));
        }
        out.send(to, RaftMessage::HeartbeatResponse { term, beat, lease: self.settings.lease.is_some() });
    }

    /// Keeps this member from voting for one lease duration after startup, because it may have granted a lease
    /// before it restarted.
    pub(super) fn assume_granted_lease(&mut self) {
        if let Some(lease) = self.settings.lease
            && !mutant!(self, RestartForgetsTheLease)
        {
            // Granted leases are not persisted, because that would cost a sync per heartbeat. So assume that
            // a lease was granted just before the restart.
            self.lease_promise.forgotten_until = self.now + lease.length + lease.drift;
        }
    }

    /// Handles evidence that the peer's process is gone. The evidence may be wrong, so the worst result of
    /// acting on it must be an unnecessary election.
    pub(super) fn suspect_peer(&mut self, peer: NodeId, out: &mut Outbox<Self>) {
        if self.membership().is_voter(peer) && !self.suspected.contains(&peer) {
            self.suspected.push(peer);
        }
        if self.role == RaftRole::Candidate {
            // Treat the suspected peer as having refused its vote. This member may then have lost the election.
            self.settle_vote(self.vote_result(), out);
        }
        if self.role == RaftRole::Leader {
            self.peer_is_gone(peer);
        } else if self.leader == Some(peer) {
            // Stop ignoring candidates, but keep the lease promise: the leader may be alive and serving reads.
            self.last_contact = None;
            if mutant!(self, EvidenceEndsTheLease) {
                self.lease_promise = LeasePromise::default();
            }
            if self.may_campaign() {
                self.campaign_after(self.now, out);
            }
        }
    }

    /// Campaigns at once, as the target of a leadership transfer (§3.10). There is no pre-vote, and the
    /// voters may ignore the leases that they granted up to `round`.
    pub(super) fn handle_timeout_now(&mut self, from: NodeId, round: Round, out: &mut Outbox<Self>) {
        let transfer = Some((self.hard.term, round));
        let follows = self.role == RaftRole::Follower && self.leader == Some(from);
        // If leases are enabled, `is_leased` filters out a late `TimeoutNow` from an aborted transfer,
        // because this member has since granted a lease in a later heartbeat round.
        if follows && self.may_campaign() && !self.is_leased(transfer) {
            self.campaign(transfer, out);
        }
    }
}
