//! Lease requests (renewals, and queries of the remaining time), from the client to the leader's answer.
//!
//! ```text
//!   request ──► gathered ──► reads (still the leader? applied far enough?) ──► answered
//!                 ▲  │
//!                 │  └─► forwarded (to the leader)
//!                 └────────┘ lost, refused, or the leader has changed
//! ```

use std::collections::BTreeMap;

use super::answers::CommandSource;
use super::pending::Leader;
use super::queries::ReadBarrier;
use super::{ReplicaMessage, RequestToken};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::raft::{Index, Term};
use crate::state::LeaseId;

/// A request to renew a lease, or to ask how much of its time is left.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Renewal {
    /// The caller that waits for the answer.
    pub(super) asker: CommandSource,
    pub(super) lease: LeaseId,
    pub(super) renew: bool,
    pub(super) deadline: Instant,
    /// When the leader began to handle the request. The reply measures the lease's remaining time from this instant.
    pub(super) came: Instant,
    /// The lease's expiry time as of `came`. The reply ignores later extensions of the lease, because this
    /// member may have lost its leadership before it made them.
    pub(super) due: Option<Instant>,
    /// The token of an attempt that got no answer in time. The next attempt reuses it, so that a late answer still
    /// counts. Otherwise no answer would ever count while answers take longer than the retry interval.
    overdue_token: Option<RequestToken>,
}

impl Renewal {
    pub(super) const fn new(
        asker: CommandSource,
        lease: LeaseId,
        renew: bool,
        deadline: Instant,
        now: Instant,
    ) -> Self {
        Self { asker, lease, renew, deadline, came: now, due: None, overdue_token: None }
    }
}

/// A request that was sent to the leader of a term.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct SentRenewal {
    pub(super) to: Leader,
    at: Instant,
    pub(super) renewal: Renewal,
}

/// All unanswered lease requests.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Renewals {
    pub(super) gathered: Vec<Renewal>,
    /// Requests that wait for Raft to confirm that this member still leads, and then for the application to catch up.
    pub(super) reads: ReadBarrier<Renewal>,
    /// Requests that are waiting to see whether a proposed expiry of their lease takes effect.
    pub(super) undecided: Vec<Renewal>,
    forwarded: BTreeMap<RequestToken, SentRenewal>,
    pub(super) token: RequestToken,
    /// Whether requests were refused. If so, they wait until the leadership changes or the retry timer fires.
    pub(super) blocked: bool,
}

impl Renewals {
    /// Whether any queued requests may be sent now.
    pub(super) const fn can_dispatch(&self) -> bool {
        !self.gathered.is_empty() && !self.blocked
    }

    /// Whether any request waits for another member, or for a leader.
    pub(super) fn is_waiting(&self) -> bool {
        !self.gathered.is_empty() || !self.forwarded.is_empty()
    }

    /// Requeues the requests that this member accepted while it was the leader, so that they go to the next leader.
    pub(super) fn step_down(&mut self) {
        while let Some(renewals) = self.reads.pop_ready(Index::MAX) {
            self.gathered.extend(renewals);
        }
        self.gathered.append(&mut self.undecided);
    }

    /// Records that these requests are sent to a leader. Returns the message to send.
    pub(super) fn forward(&mut self, at: Instant, to: Leader, renewals: &[Renewal]) -> ReplicaMessage {
        let mut asks = Vec::with_capacity(renewals.len());
        for mut renewal in renewals.iter().copied() {
            let token = renewal.overdue_token.take().unwrap_or(self.token);
            asks.push((token, (renewal.lease, renewal.renew)));
            self.forwarded.insert(token, SentRenewal { to, at, renewal });
            self.token += 1;
        }
        ReplicaMessage::AskLeases { term: to.term, asks }
    }

    /// Removes the request with this token, if it was forwarded to `from`.
    pub(super) fn take(&mut self, from: NodeId, token: RequestToken) -> Option<SentRenewal> {
        self.forwarded.get(&token).filter(|sent| sent.to.id == from)?;
        self.forwarded.remove(&token)
    }

    /// Requeues each request that was sent earlier than the time `before`, or that was sent to the leader of
    /// a term earlier than `term`.
    pub(super) fn reclaim(&mut self, before: Instant, term: Term) {
        self.forwarded.retain(|&token, sent| {
            let is_overdue = sent.at < before;
            let lost = is_overdue || sent.to.term < term;
            if lost {
                self.gathered.push(Renewal { overdue_token: is_overdue.then_some(token), ..sent.renewal });
            }
            !lost
        });
    }

    /// Keeps only the requests for which `keep` returns true.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Renewal) -> bool) {
        self.gathered.retain(&mut keep);
        self.undecided.retain(&mut keep);
        self.reads.retain(&mut keep);
        self.forwarded.retain(|_, sent| keep(&sent.renewal));
    }
}
