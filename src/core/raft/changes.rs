//! Changes of the membership (thesis §4.3) and leadership transfers (§3.10).

use std::sync::Arc;

use super::leader::Transfer;
use super::machine::Raft;
use super::progress::ProgressState;
use super::{MembershipChange, RaftAnswer, RaftError, RaftMessage, RaftTimer, RunPayload};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::Outbox;
use crate::base::time::Instant;

/// The maximum number of entries by which a learner may lag when it becomes a voter. The lag is limited because
/// commits may have to wait for the new voter to catch up (§4.2.1).
const BEHIND_MAX: u64 = 4096;

impl Raft {
    pub(super) fn request_change(
        &mut self,
        id: RequestId,
        changes: &[MembershipChange],
        deadline: Instant,
        out: &mut Outbox<Self>,
    ) {
        // While a change is deferred, refuse any other change, unless it removes a member that the deferred
        // change adds. Without this exception, a new member that never catches up would block all changes.
        let is_removed = |newcomer| changes.contains(&MembershipChange::Remove(newcomer));
        if !self.deferred_changes.is_empty() && !added_voters(&self.deferred_changes).any(is_removed) {
            return out.answer(id, Err(RaftError::ChangeInProgress));
        }
        // Build the replaced change's error before clearing `deferred_changes`, which `timeout_error` reads.
        let why = self.timeout_error();
        let given_up = std::mem::take(&mut self.deferred_changes);
        if let Err(error) = self.begin_change(changes, out) {
            // The new request is refused, so restore the change that it would have replaced.
            self.deferred_changes = given_up;
            return out.answer(id, Err(error));
        }
        if let Some((before, _)) = self.change.replace((id, deadline)) {
            out.answer(before, Err(why));
        }
        self.await_deadline(deadline, out);
    }

    /// Appends the joint membership that begins a change.
    fn begin_change(
        &mut self,
        changes: &[MembershipChange],
        out: &mut Outbox<Self>,
    ) -> Result<(), RaftError> {
        self.check_leadership()?;
        let (index, membership) = self.log.membership().clone();
        // A change may begin only after the previous change and an entry of this term are committed. Then no earlier
        // leader's change can reappear (Ongaro's correction of the single-server change, raft-dev 2015).
        let settled = !membership.is_joint() && index <= self.commit && self.commit >= self.term_start;
        if !settled && !mutant!(self, ChangeOverChange) {
            return Err(RaftError::ChangeInProgress);
        }
        // Validate the whole change now, even if most of it is deferred below.
        let mut joint = membership.begin(changes).map_err(RaftError::InvalidChange)?;
        self.learners_have_caught_up(changes)?;
        let newcomers = added_voters(changes).filter(|id| !membership.contains(*id));
        let new_learners: Vec<_> = newcomers.map(MembershipChange::AddLearner).collect();
        // New members may be unreachable. If a quorum depended on them, nothing could be committed any more,
        // not even their removal. So if a quorum would need them, they first catch up as learners, and only
        // then become voters.
        if new_learners.len() > (joint.voters().len() - 1) / 2 {
            self.deferred_changes = changes.to_vec();
            joint = membership.begin(&new_learners).map_err(RaftError::InvalidChange)?;
        }
        let joint = if mutant!(self, ChangeOverChange) { joint.leave() } else { joint };
        self.append_entry(RunPayload::Membership(Arc::new(joint)), out);
        Ok(())
    }

    /// Continues a deferred change if its new voters have caught up as learners.
    pub(super) fn newcomers_may_vote(&mut self, out: &mut Outbox<Self>) {
        if self.deferred_changes.is_empty() {
            return;
        }
        let changes = std::mem::take(&mut self.deferred_changes);
        match self.begin_change(&changes, out) {
            Ok(()) => {}
            // Retry later, when the learners have more entries or the previous membership entry is committed.
            Err(RaftError::Behind { .. } | RaftError::ChangeInProgress | RaftError::Transferring { .. }) => {
                self.deferred_changes = changes;
            }
            Err(error) => {
                if let Some((id, _)) = self.change.take() {
                    out.answer(id, Err(error));
                }
            }
        }
    }

    /// Returns the error for a change whose deadline has passed.
    pub(super) fn timeout_error(&self) -> RaftError {
        self.learners_have_caught_up(&self.deferred_changes).err().unwrap_or(RaftError::Unknown)
    }

    fn learners_have_caught_up(&self, changes: &[MembershipChange]) -> Result<(), RaftError> {
        for id in added_voters(changes) {
            let Some(peer) = self.peer(id) else { continue };
            // `matched` is unreliable until the peer has accepted an append, so a learner must also be in the
            // `Replicate` state.
            let entries = self.log.last().index - peer.matched;
            // A peer that reconnects with the whole log has nothing to acknowledge, so it stays in the `Probe` state.
            // It counts as caught up if it has answered the latest round of heartbeats.
            let is_back = entries == 0 && peer.round == self.round;
            let follows = peer.stage == ProgressState::Replicate || is_back;
            if !follows && !self.membership().is_voter(id) || entries > BEHIND_MAX {
                return Err(RaftError::Behind { id, entries });
            }
        }
        Ok(())
    }

    /// Handles a new commit index. If a joint membership is now committed, appends the final membership. If the
    /// final membership is committed, completes the change.
    pub(super) fn membership_may_be_committed(&mut self, out: &mut Outbox<Self>) {
        let (index, membership) = self.log.membership().clone();
        if index > self.commit {
            return;
        }
        // Once the joint membership is committed, neither set of voters can decide without the other, so it is safe to
        // propose the new set alone (§4.3). The current leader does this even if an earlier leader began the change.
        if membership.is_joint() {
            self.append_entry(RunPayload::Membership(Arc::new(membership.leave())), out);
        } else if !self.deferred_changes.is_empty() {
            self.newcomers_may_vote(out);
        } else if let Some((id, _)) = self.change.take() {
            out.answer(id, Ok(RaftAnswer::Changed(index)));
        }
    }

    /// Steps down once the removal of this leader from the voters is committed (§4.2.2), and asks another
    /// voter to take over.
    pub(super) fn leave_if_removed(&mut self, out: &mut Outbox<Self>) {
        let (index, membership) = self.log.membership();
        // The leader stays until its removal is committed, because until then it might be the only member
        // that can win an election (§4.2.2).
        if *index > self.commit || membership.is_voter(self.id) {
            return;
        }
        // The leader has already sent the commit index to all members, though those messages may be lost.
        if let Some(to) = self.best_successor() {
            out.send(to, RaftMessage::TimeoutNow { term: self.hard.term, round: self.round });
        }
        self.become_follower(self.hard.term, None, out);
    }

    pub(super) fn request_transfer(&mut self, id: RequestId, to: NodeId, out: &mut Outbox<Self>) {
        if let Err(error) = self.check_leadership() {
            out.answer(id, Err(error));
        } else if to == self.id || self.membership().weight(to).is_none_or(|weight| weight == 0) {
            out.answer(id, Err(RaftError::NoTarget { to }));
        } else {
            // Only one request can wait for the next leader, so an earlier request is answered now.
            if let Some(before) = self.transfer_request.take() {
                out.answer(before, Err(RaftError::Unknown));
            }
            self.begin_transfer(to, Some(id), out);
        }
    }

    /// Begins a leadership transfer: refuses further proposals, and lets the target campaign once it has the
    /// whole log.
    pub(super) fn begin_transfer(&mut self, to: NodeId, request: Option<RequestId>, out: &mut Outbox<Self>) {
        self.transfer = Some(Transfer { to, request, sent_timeout_now: false });
        // A transfer blocks proposals, so it is limited to one election timeout (§3.10).
        self.timers.set(RaftTimer::Transfer, self.now + self.settings.election_timeout, out);
        self.target_may_be_ready(to, out);
    }

    /// Tells `peer` to campaign if it is the target of a transfer and has the whole log.
    pub(super) fn target_may_be_ready(&mut self, peer: NodeId, out: &mut Outbox<Self>) {
        if let Some(transfer) = self.transfer.as_mut().filter(|it| it.to == peer && !it.sent_timeout_now)
            // `proposal_batch` must be empty. Its proposals were accepted before the transfer began, but are
            // not in the log yet.
            && self.proposal_batch.is_empty()
            && self.peers.iter().any(|it| it.id == peer && it.matched == self.log.last().index)
        {
            transfer.sent_timeout_now = true;
            // `TimeoutNow` allows the voters to break the leases that they granted up to this round. So the leader
            // must never rely on those leases again, even if the transfer fails.
            self.lease_floor = self.round;
            self.peers.iter_mut().for_each(|progress| progress.leased = Instant::ZERO);
            out.send(peer, RaftMessage::TimeoutNow { term: self.hard.term, round: self.round });
        }
    }

    /// Aborts a transfer that has timed out. This member remains the leader, but the target may still receive
    /// a `TimeoutNow` that was already sent.
    pub(super) fn transfer_expired(&mut self, out: &mut Outbox<Self>) {
        if let Some(id) = self.transfer_request.take() {
            out.answer(id, Err(RaftError::Unknown));
        }
        if let Some(Transfer { request: Some(id), sent_timeout_now, .. }) = self.transfer.take() {
            // The request is known to have had no effect only if `TimeoutNow` was never sent.
            out.answer(id, Err(if sent_timeout_now { RaftError::Unknown } else { RaftError::TimedOut }));
        }
    }

    /// Answers the pending leadership transfer request, if the next leader is known.
    pub(super) fn answer_transfer(&mut self, out: &mut Outbox<Self>) {
        let Some(leader) = self.leader else { return };
        if let Some(id) = self.transfer_request.take() {
            self.timers.unset(RaftTimer::Transfer);
            // If this member itself was elected again, the outcome is unknown, because the target may still receive its
            // `TimeoutNow`.
            let answer = RaftAnswer::Transferred { leader, term: self.hard.term };
            out.answer(id, if leader == self.id { Err(RaftError::Unknown) } else { Ok(answer) });
        }
    }
}

/// Returns the ids in the `AddVoter` changes. Such a change adds a voter or sets a voter's weight.
fn added_voters(changes: &[MembershipChange]) -> impl Iterator<Item = NodeId> {
    changes.iter().filter_map(|change| match *change {
        MembershipChange::AddVoter(id, _) => Some(id),
        _ => None,
    })
}
