//! Closes a member gracefully: transfers its leadership, makes its write-ahead log durable, and then
//! ends its connections.

use std::time::Duration;

use coterie_core::base::id::RequestId;
use coterie_core::base::time::Instant;
use coterie_core::raft::{RaftRequest, RaftRole};
use coterie_core::replica::ReplicaRequest;
use coterie_core::replica::asks::ReplicaError;

use super::Driver;
use crate::node::MemberFailure;
use crate::node::inbox::RequestSource;
use crate::node::log::LogLevel;

/// The stages of closing a member.
#[derive(Debug)]
pub(super) enum ClosingStage {
    /// The leadership is being transferred to another member, if there is a `request` for that.
    HandingOver { request: Option<RequestId>, until: Instant },
    /// The write-ahead log is being made durable.
    Flushing { until: Instant },
    /// The member has closed.
    Over,
}

const HAND_OVER_MAX: Duration = Duration::from_millis(800);
const FLUSH_MAX: Duration = Duration::from_millis(800);
/// How long the member keeps sending queued data after it has closed.
const LINGER: Duration = Duration::from_millis(100);

impl ClosingStage {
    /// Whether the member still takes requests.
    pub(super) const fn serves(&self) -> bool {
        matches!(self, Self::HandingOver { .. })
    }

    /// Returns the time at which this stage must next be checked.
    pub(super) const fn next(&self) -> Instant {
        match self {
            Self::HandingOver { until, .. } | Self::Flushing { until } => *until,
            Self::Over => Instant::ZERO,
        }
    }
}

impl Driver {
    pub(super) fn begin_closing(&mut self) {
        if self.work.closing.is_some() {
            return;
        }
        self.log(LogLevel::Info, "closes".to_owned());
        let now = self.work.now;
        let raft = self.replica().raft();
        let connected = self.network.connected();
        let voters = self.work.membership.voters().iter().map(|(id, _)| *id);
        let others = voters.filter(|id| *id != raft.id() && connected.contains(id));
        // Choose the voter with the longest log, because it needs the fewest entries before it can be elected.
        let successor = others.max_by_key(|id| raft.matched(*id));
        self.work.closing = Some(match successor.filter(|_| raft.role() == RaftRole::Leader) {
            Some(to) => {
                let transfer = ReplicaRequest::Raft(RaftRequest::Transfer { to });
                let request = self.request(RequestSource::Nobody, transfer);
                self.run_effects();
                ClosingStage::HandingOver { request: Some(request), until: now + HAND_OVER_MAX }
            }
            None => ClosingStage::HandingOver { request: None, until: now },
        });
    }

    /// Begins to close the member if the disk is full. By then the reserved disk space has been freed, which
    /// leaves room to finish the requests in progress and to transfer the leadership.
    pub(super) fn check_disk_space(&mut self) {
        if self.work.closing.is_none() && self.directory.reserve.is_given_up() {
            self.log(LogLevel::Error, "the disk is full: handing over, then stopping".to_owned());
            self.work.is_disk_full = true;
            self.begin_closing();
        }
    }

    /// Ends the `HandingOver` stage if `id`, the request just answered, is the leadership transfer.
    pub(super) fn closing_hears(&mut self, id: RequestId) {
        if let Some(ClosingStage::HandingOver { request, until }) = &mut self.work.closing
            && *request == Some(id)
        {
            // Whether the transfer has succeeded or not, there is nothing more to wait for.
            *until = Instant::ZERO;
        }
    }

    pub(super) fn go_on_closing(&mut self) {
        let now = self.work.now;
        match self.work.closing {
            Some(ClosingStage::HandingOver { until, .. }) if until <= now => {
                // The outcome of the pending requests is unknown, because the other members may still commit them.
                for asker in self.work.requests.drain() {
                    self.reply(asker, Err(ReplicaError::Unknown));
                }
                self.work.closing = Some(ClosingStage::Flushing { until: now + FLUSH_MAX });
                self.go_on_closing();
            }
            Some(ClosingStage::Flushing { until })
                if self.executor.journal.durable() == self.executor.journal.appended() || until <= now =>
            {
                self.work.closing = Some(ClosingStage::Over);
                if self.work.is_disk_full {
                    let complaint = "is on a full disk: the member has completed its writes, transferred its \
                                     leadership and stopped; free disk space and start it again";
                    self.fail(MemberFailure::unusable(&self.directory.path, complaint));
                }
            }
            _ => {}
        }
    }

    /// After a graceful shutdown, allows time for the remaining queued data to be sent.
    pub(super) async fn linger(&self) {
        if self.work.failure.is_some() || self.work.killed {
            return tokio::time::sleep(Duration::ZERO).await;
        }
        // A client's connection ends once its data is sent. Nothing tells when that is so for a peer.
        let sent = async {
            while self.work.has_met_peer || !self.network.clients.borrow().is_empty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let _ = tokio::time::timeout(LINGER, sent).await;
    }
}
