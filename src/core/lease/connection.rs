//! What the end of a connection says about the holder of a lease.
//!
//! **Invariant.** When the members end a lease by themselves, its holder no longer relies on it.
//!
//! A holder relies on its lease until the time to live has passed since it sent its last confirmed renewal, whatever
//! happens to its connections. The members may therefore end a lease earlier only if the holder has exited. Silence and
//! timeouts do not show that. Nor does a TCP reset, which a firewall can send, nor anything on a connection through a
//! proxy. What remains is an orderly close (a FIN) of a direct connection:
//!
//! - The kernel sends it when a process exits, unless the process has left bytes unread. So a holder keeps a second
//!   connection, its *lifeline*, on which the member sends nothing.
//! - A running holder never sends it. It ends a connection with a reset instead.
//!
//! The handshake tells both ends whether their connection is direct.

use std::collections::BTreeMap;

use crate::state::LeaseId;

/// How a connection has ended, as one end sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionEnd {
    /// The other end has closed the connection in order, with a FIN.
    Closed,
    /// A reset has arrived.
    Reset,
    /// This end has given up: after a timeout, after bad data, or because it is stopping.
    Abandoned,
}

/// What the two ends of a connection have learned in their handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionTerms {
    /// Whether both ends see the same local and remote addresses, which shows that no proxy is between them.
    pub is_direct: bool,
}

impl ConnectionTerms {
    /// Whether a holder may tie its leases to the connection, because the member never mistakes it for dead.
    pub const fn may_hold(self) -> bool {
        self.is_direct
    }

    /// Whether a member that sees this end may end the leases that are tied to the connection.
    pub const fn proves_exit(self, end: ConnectionEnd) -> bool {
        self.is_direct && matches!(end, ConnectionEnd::Closed)
    }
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
