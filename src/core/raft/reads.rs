//! Linearizable reads that need no log entry (thesis §6.4).
//!
//! For each read, the leader records its commit index and asks all members whether they still follow it. If a
//! quorum does, the leader was still leading after the read arrived. One *round* of heartbeats confirms all reads
//! that arrived before the round began. A follower asks the leader for the read index, then serves the read itself.

use std::collections::VecDeque;
use std::time::Duration;

use super::machine::Raft;
use super::{Index, RaftAnswer, RaftError, RaftMessage, RaftRole, ReadToken, Round};
use crate::base::id::{NodeId, RequestId};
use crate::base::protocol::Outbox;
use crate::base::time::Instant;

/// A read requested by a client of this member.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LocalRead {
    pub(super) id: RequestId,
    pub(super) deadline: Instant,
}

/// A read that a leader must confirm with a round of heartbeats.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LeaderRead {
    asker: ReadOrigin,
    /// The index that must be applied before the read is served.
    index: Index,
    /// The heartbeat round that confirms the read; `None` until that round begins.
    round: Option<Round>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum ReadOrigin {
    Local(LocalRead),
    Peer(NodeId, ReadToken),
}

impl LeaderRead {
    /// Returns the read request if it came from a client of this member, and `None` if a follower forwarded it.
    pub(super) const fn local(&self) -> Option<LocalRead> {
        match self.asker {
            ReadOrigin::Local(read) => Some(read),
            ReadOrigin::Peer(..) => None,
        }
    }
}

/// The groups of read requests that a follower has forwarded to its leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FollowerReads {
    /// The token that will identify the next group of reads. The first token is random, so that a late answer
    /// to a request sent before a restart does not match a new group.
    pub(super) next: ReadToken,
    groups: VecDeque<ReadGroup>,
}

#[derive(Clone, Debug, PartialEq)]
struct ReadGroup {
    token: ReadToken,
    /// When the group was last sent to the leader; `None` if it is due to be sent.
    forwarded: Option<Instant>,
    reads: Vec<LocalRead>,
}

impl FollowerReads {
    pub(super) fn len(&self) -> usize {
        self.groups.iter().map(|group| group.reads.len()).sum()
    }

    /// Moves all forwarded reads back to `local`, so that they are sent to the next leader.
    pub(super) fn forward_again(&mut self, local: &mut Vec<LocalRead>) {
        local.extend(self.groups.drain(..).flat_map(|group| group.reads));
    }

    /// Schedules a retry for each group that is still unanswered after `timeout`, because the request or its
    /// answer may have been lost.
    #[inline]
    pub(super) fn forward_late(&mut self, now: Instant, timeout: Duration) {
        for group in &mut self.groups {
            group.forwarded = group.forwarded.filter(|sent| now < *sent + timeout);
        }
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&LocalRead) -> bool) {
        for group in &mut self.groups {
            group.reads.retain(&mut keep);
        }
        self.groups.retain(|group| !group.reads.is_empty());
    }
}

impl Raft {
    pub(super) fn read(&mut self, id: RequestId, lease: bool, deadline: Instant, out: &mut Outbox<Self>) {
        if deadline <= self.now {
            return out.answer(id, Err(RaftError::TimedOut));
        }
        if self.waiting() >= self.settings.pending_max {
            return out.answer(id, Err(RaftError::Overloaded { limit: "pending_max" }));
        }
        // While the lease lasts, no other leader can exist (§6.4.1). `readable_until` also checks that an
        // entry of this term is committed. Until then, the commit index may not cover all acknowledged writes.
        if lease && self.readable_until().is_some() {
            return out.answer(id, Ok(RaftAnswer::Read(self.commit)));
        }
        let read = LocalRead { id, deadline };
        if self.role == RaftRole::Leader {
            self.gather_read(ReadOrigin::Local(read));
        } else {
            // The queued reads are forwarded in one message on the next `flush`. If no leader is known yet,
            // they wait until one is.
            self.local_reads.push(read);
        }
        self.await_deadline(deadline, out);
    }

    /// Queues a follower's group of reads, unless the same group is still pending.
    pub(super) fn peer_reads(&mut self, from: NodeId, token: ReadToken) {
        let asker = ReadOrigin::Peer(from, token);
        let waits = self.reads.iter().any(|read| read.asker == asker);
        // If the queue is full, the group is dropped without an answer, and the follower retries.
        if !waits && self.reads.len() < self.settings.pending_max {
            self.gather_read(asker);
        }
    }

    pub(super) fn gather_read(&mut self, asker: ReadOrigin) {
        // A new leader's commit index may lag behind the writes that its predecessor acknowledged, but the first entry
        // of its own term comes after all of those writes.
        let index = self.commit.max(self.term_start);
        // A planted bug: the read joins the latest round, which began before the read arrived.
        let round = mutant!(self, ReusedReadRound).then_some(self.round);
        self.reads.push_back(LeaderRead { asker, index, round });
        if round.is_some() {
            self.confirm_reads();
        }
    }

    /// Begins a heartbeat round if any reads have arrived since the last round began. Returns whether it began one.
    pub(super) fn begin_read_round(&mut self) -> bool {
        // Do not start a round during a leadership transfer. The voters would grant new leases in that round,
        // which would stop them from voting for the transfer's target.
        let handing_over = self.transfer.is_some_and(|transfer| transfer.sent_timeout_now);
        if handing_over || self.reads.back().is_none_or(|read| read.round.is_some()) {
            return false;
        }
        // A round that is already in progress cannot confirm a new read. The followers may have answered that
        // round before the read arrived, and another leader may have committed a write in between.
        self.round += 1;
        for read in self.reads.iter_mut().rev().take_while(|read| read.round.is_none()) {
            read.round = Some(self.round);
        }
        // Check for a quorum now. If this member is the only voter, no answer will arrive to trigger the check.
        self.confirm_reads();
        true
    }

    /// Updates `confirmed_round`, the latest heartbeat round that a quorum has answered. The next `flush`
    /// answers the confirmed reads.
    pub(super) fn confirm_reads(&mut self) {
        if self.reads.is_empty() {
            return;
        }
        // An answer to a later round also confirms the reads of all earlier rounds.
        let answered =
            |id| if id == self.id { self.round } else { self.peer(id).map_or(0, |peer| peer.round) };
        self.confirmed_round = self.confirmed_round.max(self.membership().reached(answered).unwrap_or(0));
    }

    pub(super) fn answer_confirmed_reads(&mut self, out: &mut Outbox<Self>) {
        let is_confirmed = |read: &LeaderRead| read.round.is_some_and(|round| round <= self.confirmed_round);
        // Reads are ordered by round, so stop at the first unconfirmed read.
        while let Some(read) = self.reads.front().copied().filter(is_confirmed) {
            self.reads.pop_front();
            match read.asker {
                ReadOrigin::Local(local) => out.answer(local.id, Ok(RaftAnswer::Read(read.index))),
                ReadOrigin::Peer(to, token) => {
                    out.send(to, RaftMessage::Read { term: self.hard.term, token, index: read.index });
                }
            }
        }
    }

    pub(super) fn forward_reads(&mut self, leader: NodeId, out: &mut Outbox<Self>) {
        // New reads get their own group, because the read index for a group that was sent earlier may be too old for
        // them.
        if !self.local_reads.is_empty() {
            let token = self.forwarded_reads.next;
            self.forwarded_reads.next = token.wrapping_add(1);
            let reads = std::mem::take(&mut self.local_reads);
            self.forwarded_reads.groups.push_back(ReadGroup { token, forwarded: None, reads });
        }
        let term = self.hard.term;
        for group in self.forwarded_reads.groups.iter_mut().filter(|group| group.forwarded.is_none()) {
            group.forwarded = Some(self.now);
            out.send(leader, RaftMessage::RequestRead { term, token: group.token });
        }
    }

    pub(super) fn forwarded_read_answered(&mut self, token: ReadToken, index: Index, out: &mut Outbox<Self>) {
        let groups = &mut self.forwarded_reads.groups;
        // The group no longer exists if it has been answered already (requests may be repeated), or if all its
        // reads have timed out.
        let at = groups.iter().position(|group| group.token == token && group.forwarded.is_some());
        let Some(group) = at.and_then(|at| groups.remove(at)) else { return };
        for read in group.reads {
            out.answer(read.id, Ok(RaftAnswer::Read(index)));
        }
    }
}
