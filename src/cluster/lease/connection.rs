//! The leases that a client holds by one connection.

use std::collections::BTreeMap;

use crate::cluster::state::LeaseId;

/// The attachments that end with a connection, by lease.
#[derive(Debug, Default)]
pub struct ConnectionLeases {
    attachments: BTreeMap<LeaseId, u64>,
    /// The number of leases that were left when outdated ones were last dropped.
    kept: usize,
}

impl ConnectionLeases {
    /// Adds a lease. Clients do not report the end of a lease, so outdated ones are dropped from time to time.
    pub fn insert(&mut self, lease: LeaseId, attachment: u64, is_outdated: impl Fn(LeaseId, u64) -> bool) {
        self.attachments.insert(lease, attachment);
        // Only when their number has doubled, so that each lease pays for two checks on average.
        if self.attachments.len() > 2 * self.kept {
            self.drop_outdated(is_outdated);
        }
    }

    /// Drops the leases that have ended, or have a later attachment.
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
    fn a_long_connection_keeps_its_living_leases_and_few_others() {
        let mut leases = ConnectionLeases::default();
        for latest in 0..10_000 {
            leases.insert(latest, latest, |lease, _| lease != 0 && lease != latest);
        }
        let left: Vec<LeaseId> = leases.iter().map(|(lease, _)| lease).collect();
        assert!(left.len() <= 4 && left.contains(&0) && left.contains(&9_999), "{left:?}");
    }
}
