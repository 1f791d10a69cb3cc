//! Leases and their commands. When a lease ends, the keys attached to it are deleted. Expiry is handled in
//! `replicated.rs`, which calls `revoke`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::callers::UserId;
use super::history::fold;
use super::{CommandOutcome, KeyRange, LeaseChange, LeaseId, LeaseTerms, Refusable, Store, StoreRefusal};
use crate::raft::Index;

/// The maximum time to live of a lease.
const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The quota that a lease uses, in bytes. Its keys are counted separately.
pub(super) const LEASE_WEIGHT: u64 = 128;

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct StoreLease {
    pub(super) terms: LeaseTerms,
    pub(super) keys: BTreeSet<Bytes>,
    /// The user who created the lease.
    pub(super) owner: UserId,
}

/// All leases that have not ended.
pub(super) type StoreLeases = BTreeMap<LeaseId, StoreLease>;

/// Moves a key from one lease to another. 0 stands for no lease.
///
/// If this removes the last key of a lease that has [no holder](LeaseTerms::NO_HOLDER), returns a change that
/// sets the lease's TTL to zero. The lease itself stays until the leader's expiry entry removes it. This
/// keeps the state identical to that of members running earlier releases.
#[inline]
pub(super) fn move_key(all: &mut StoreLeases, key: &[u8], from: LeaseId, to: LeaseId) -> Option<LeaseChange> {
    if from == to {
        return None;
    }
    if let Some(lease) = all.get_mut(&to) {
        lease.keys.insert(Bytes::copy_from_slice(key));
    }
    // `from` may not exist: `revoke` removes a lease before it deletes the lease's keys.
    let lease = all.get_mut(&from)?;
    lease.keys.remove(key);
    let is_unused = lease.terms.home == LeaseTerms::NO_HOLDER && lease.keys.is_empty();
    let terms = LeaseTerms { ttl: Duration::ZERO, ..lease.terms };
    is_unused.then_some(LeaseChange { lease: from, terms: Some(terms) })
}

pub(super) fn digest(all: &StoreLeases) -> u64 {
    all.iter().fold(0, |sum, (id, lease)| {
        let LeaseTerms { ttl, home, attachment } = lease.terms;
        // A lease without an owner has owner 0, so its digest is the same as in releases without lease owners.
        [*id ^ lease.owner.0, ttl.as_nanos() as u64, home, attachment].into_iter().fold(sum, fold)
    })
}

impl Store {
    pub(super) fn grant(&mut self, index: Index, mut lease: LeaseId, ttl: Duration, home: u64) -> Refusable {
        if ttl.is_zero() || ttl > TTL_MAX {
            return Err(StoreRefusal::BadTtl);
        }
        if self.leases.contains_key(&lease) {
            return Err(StoreRefusal::LeaseExists);
        }
        self.reserve_quota(LEASE_WEIGHT)?;
        if lease == 0 {
            // Use the log index as the id: it is unique and the same on all members. Skip ids that are already taken.
            lease = index.max(1);
            while self.leases.contains_key(&lease) {
                lease += 1;
            }
        }
        let terms = LeaseTerms { ttl, home, attachment: index };
        self.leases.insert(lease, StoreLease { terms, keys: BTreeSet::new(), owner: self.served.id });
        self.lease_changes.push(LeaseChange { lease, terms: Some(terms) });
        Ok(CommandOutcome::Granted { lease, attachment: index })
    }

    pub(super) fn attach(&mut self, index: Index, lease: LeaseId, home: u64) -> Refusable {
        let terms = &mut self.leases.get_mut(&lease).ok_or(StoreRefusal::LeaseNotFound)?.terms;
        // An expiry entry in the log takes effect only if its `attachment` matches the lease's. So updating
        // `attachment` cancels any expiry that the leader has already proposed.
        (terms.home, terms.attachment) = (home, index);
        self.lease_changes.push(LeaseChange { lease, terms: Some(*terms) });
        Ok(CommandOutcome::Attached { attachment: index })
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Refusable {
        // Remove the lease before its keys. Commands that wait for a lock with this lease are then answered
        // with `LeaseNotFound` rather than `Released`.
        let removed = self.leases.remove(&lease).ok_or(StoreRefusal::LeaseNotFound)?;
        self.lease_changes.push(LeaseChange { lease, terms: None });
        let count = removed.keys.len() as u64;
        for key in removed.keys {
            self.delete(&KeyRange::One(key), false);
        }
        Ok(CommandOutcome::Revoked { count })
    }

    pub(super) fn describe_lease(&self, lease: LeaseId) -> Refusable {
        let lease = self.leases.get(&lease).ok_or(StoreRefusal::LeaseNotFound)?;
        let mut bytes = 0;
        let fits = |key: &&Bytes| {
            // Each key is preceded by a 4-byte length.
            bytes += key.len() as u64 + 4;
            bytes <= self.limits.answer_bytes_max
        };
        let keys = lease.keys.iter().take_while(fits).cloned().collect();
        Ok(CommandOutcome::Lease { ttl: lease.terms.ttl, keys })
    }
}
