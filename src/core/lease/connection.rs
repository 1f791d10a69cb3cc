//! The connections by which a client holds its leases.
//!
//! When a connection closes, neither end knows why: the other end may have died, or the network or a proxy may
//! have failed. So a client *attaches* to a lease through connections to two members. One connection carries its
//! requests. The other is idle, and goes to a member called the *witness*. If the client cannot reach a second
//! member, it uses a single connection.
//!
//! - Once the members see that the client has closed all these connections, they wait `grace` and end the lease.
//! - The client stops relying on the lease a little earlier ([`cut_off_at`]), unless it has a new attachment by then.
//!
//! So the client gives up first, provided that the two ends of a connection close at about the same time. And as long
//! as one of the two members is running, the death of the other does not end any lease.
//!
//! In one case the client can tell why a connection closed: the member closed its end first, with no proxy in
//! between. That member then has no evidence that the client died. So the attachment lasts for the lease's
//! full time to live, even if all members die.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::time::Instant;
use crate::state::LeaseId;

/// Returns the time at which a client must stop relying on an attachment, or `None` while any of the attachment's
/// connections is open. `closed` has one item per connection. The item is `None` for an open connection. For a
/// closed one, it holds the closing time and the grace period of the member at the other end.
pub fn cut_off_at(closed: impl IntoIterator<Item = Option<(Instant, Duration)>>) -> Option<Instant> {
    // The last quarter of the grace period is a margin: the member may see the connection close before the
    // client does, and the client's timestamp is coarse.
    let end = |(at, grace): (Instant, Duration)| at + grace / 4 * 3;
    closed.into_iter().try_fold(Instant::ZERO, |latest, closed| Some(latest.max(end(closed?))))
}

/// The leases that a client holds through one connection, each with the log index of its attachment.
#[derive(Debug, Default)]
pub struct ConnectionLeases {
    attachments: BTreeMap<LeaseId, u64>,
    /// The number of leases that remained after the last call to `drop_outdated`.
    kept: usize,
}

impl ConnectionLeases {
    /// Adds a lease. Clients do not report the end of a lease, so outdated ones are dropped from time to time.
    pub fn insert(&mut self, lease: LeaseId, attachment: u64, is_outdated: impl Fn(LeaseId, u64) -> bool) {
        self.attachments.insert(lease, attachment);
        // Scan only when the number of leases has doubled. That way, each lease is checked twice on average.
        if self.attachments.len() > 2 * self.kept {
            self.drop_outdated(is_outdated);
        }
    }

    /// Drops the outdated leases: those that have ended, and those that their client has attached to again.
    pub fn drop_outdated(&mut self, is_outdated: impl Fn(LeaseId, u64) -> bool) {
        self.attachments.retain(|lease, attachment| !is_outdated(*lease, *attachment));
        self.kept = self.attachments.len();
    }

    /// Returns the number of leases. Some may be outdated.
    pub fn count(&self) -> usize {
        self.attachments.len()
    }

    /// Returns the leases with their attachments. Some may be outdated.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseId, u64)> {
        self.attachments.iter().map(|(lease, attachment)| (*lease, *attachment))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_connection_keeps_its_live_leases_and_few_outdated_ones() {
        let mut leases = ConnectionLeases::default();
        for latest in 0..10_000 {
            leases.insert(latest, latest, |lease, _| lease != 0 && lease != latest);
        }
        let left: Vec<LeaseId> = leases.iter().map(|(lease, _)| lease).collect();
        assert!(left.len() <= 4 && left.contains(&0) && left.contains(&9_999), "{left:?}");
    }
}
