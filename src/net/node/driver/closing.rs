//! Closes a member gracefully: transfers its leadership, lets its clients move to the leader, makes its
//! write-ahead log durable, and then ends its connections.

use std::time::Duration;

use coterie_core::base::id::RequestId;
use coterie_core::base::time::Instant;
use coterie_core::raft::{RaftRequest, RaftRole};
use coterie_core::replica::ReplicaRequest;
use coterie_core::replica::asks::{MEMBERS_REQUEST_ID, ReplicaError};

use super::Driver;
use crate::node::MemberFailure;
use crate::node::inbox::RequestSource;
use crate::node::log::LogLevel;
use crate::rpc::Priority;

/// The stages of closing a member.
#[derive(Debug)]
pub(super) enum ClosingStage {
    /// The leadership is being transferred to another member.
    HandingOver { request: RequestId, until: Instant },
    /// Clients of earlier releases are moving to the leader, because they lose their leases with their connections.
    /// They are told to move in rounds: `round` is the number of the next one, and `again` is when it is due. `left`
    /// is the number of clients that still hold leases over a connection to this member.
    MovingClients { until: Instant, again: Instant, left: usize, round: usize },
    /// The write-ahead log is being made durable.
    Flushing { until: Instant },
    /// The member has closed.
    Over,
}

const HAND_OVER_MAX: Duration = Duration::from_millis(800);
/// How long the member waits for the next client to move to the leader. The timeout restarts after each move,
/// because moving all the clients can take longer than this on a busy machine.
const MOVE_MAX: Duration = Duration::from_secs(2);
const MOVE_EVERY: Duration = Duration::from_millis(20);
/// The number of clients that are told to move in one round, counted separately for those with and without leases.
/// A thousand clients would stall the new leader if they all reconnected their leases and watches at once.
const MOVED_AT_ONCE: usize = 16;
const FLUSH_MAX: Duration = Duration::from_millis(800);
/// How long the member keeps sending queued data after it has closed.
const LINGER: Duration = Duration::from_millis(100);

impl ClosingStage {
    fn moving_clients(now: Instant) -> Self {
        Self::MovingClients { until: now + MOVE_MAX, again: now, left: usize::MAX, round: 0 }
    }

    /// Whether the member still takes requests.
    pub(super) const fn serves(&self) -> bool {
        matches!(self, Self::HandingOver { .. } | Self::MovingClients { .. })
    }

    /// Returns the time at which this stage must next be checked.
    pub(super) const fn next(&self) -> Instant {
        match self {
            Self::HandingOver { until, .. } | Self::Flushing { until } => *until,
            Self::MovingClients { again, .. } => *again,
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
                ClosingStage::HandingOver { request, until: now + HAND_OVER_MAX }
            }
            None => ClosingStage::moving_clients(now),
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
            && *request == id
        {
            // Whether the transfer has succeeded or not, there is nothing more to wait for.
            *until = Instant::ZERO;
        }
    }

    pub(super) fn go_on_closing(&mut self) {
        let now = self.work.now;
        match self.work.closing {
            Some(ClosingStage::HandingOver { until, .. }) if until <= now => {
                self.work.closing = Some(ClosingStage::moving_clients(now));
                self.go_on_closing();
            }
            Some(ClosingStage::MovingClients { until, again, left: before, round }) if again <= now => {
                let left = self.move_clients(round);
                // Restart the timeout whenever a client has moved.
                let until = if left < before { now + MOVE_MAX } else { until };
                if now < until && left > 0 {
                    let again = now + MOVE_EVERY;
                    self.work.closing =
                        Some(ClosingStage::MovingClients { until, again, left, round: round + 1 });
                    return;
                }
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

    /// Tells the next group of clients which member is the leader, so that they move to it. Returns the
    /// number of clients left to move: those that would lose a lease with their connection to this member.
    fn move_clients(&self, round: usize) -> usize {
        let clients = self.network.clients.borrow();
        let replica = self.replica();
        let (holders, others): (Vec<_>, Vec<_>) = clients
            .values()
            .partition(|client| !client.terms.resets_while_running && client.holds_any(replica));
        let left = holders.len();
        // If this member is connected to no peer, it has no other member to send its clients to.
        if left == 0 || self.network.connected().is_empty() {
            return 0;
        }
        // While the election is running, there is no new leader to announce. A later round will tell the clients.
        if replica.raft().leader().is_some_and(|leader| leader != replica.id()) {
            for group in [holders, others] {
                // Round-robin, so that clients that do not move cannot block the others.
                let first = (round * MOVED_AT_ONCE).checked_rem(group.len()).unwrap_or_default();
                for client in group[first..].iter().chain(&group[..first]).take(MOVED_AT_ONCE) {
                    client.tell(Priority::Urgent, MEMBERS_REQUEST_ID, Ok(self.members()));
                    client.send_replies();
                }
            }
        }
        left
    }
}
