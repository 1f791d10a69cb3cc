//! Leases and their commands. When a lease ends, the keys attached to it are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::callers::UserId;
use super::deadlines::deadline_in;
use super::history::fold;
use super::{
    CommandOutcome, DEADLINES_FROM, KeyRange, LeaseChange, LeaseId, LeaseTerms, Milliseconds, Refusable,
    Store, StoreRefusal,
};
use crate::raft::Index;

/// The maximum time to live of a lease or a key.
pub(super) const TTL_MAX: Duration = Duration::from_hours(100 * 365 * 24);

/// The quota that a lease uses, in bytes. Its keys are counted separately.
pub(super) const LEASE_WEIGHT: u64 = 128;

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct StoreLease {
    pub(super) terms: LeaseTerms,
    pub(super) keys: BTreeSet<Bytes>,
    /// The user who created the lease.
    pub(super) owner: UserId,
    /// When a lease without a holder ends, by the time of the log.
    pub(super) deadline: Option<Milliseconds>,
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
        let words = [*id ^ lease.owner.0, ttl.as_nanos() as u64, home, attachment];
        words.into_iter().chain(lease.deadline).fold(sum, fold)
    })
}

impl Store {
    pub(super) fn grant(&mut self, index: Index, mut lease: LeaseId, ttl: Duration, home: u64) -> Refusable {
        Self::admit_ttl(ttl)?;
        let is_reserved = self.semantics() >= DEADLINES_FROM && deadline_in(lease).is_some();
        if is_reserved || self.leases.contains_key(&lease) {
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
        self.leases.insert(
            lease,
            StoreLease { terms, keys: BTreeSet::new(), owner: self.served.id, deadline: None },
        );
        if !self.adopt_lease(lease) {
            self.lease_changes.push(LeaseChange { lease, terms: Some(terms) });
        }
        Ok(CommandOutcome::Granted { lease, attachment: index })
    }

    pub(super) fn attach(&mut self, index: Index, lease: LeaseId, home: u64) -> Refusable {
        let terms = &mut self.leases.get_mut(&lease).ok_or(StoreRefusal::LeaseNotFound)?.terms;
        // An expiry entry in the log takes effect only if its `attachment` matches the lease's. So updating
        // `attachment` cancels any expiry that the leader has already proposed.
        terms.home = home;
        terms.attachment = index;
        self.lease_changes.push(LeaseChange { lease, terms: Some(*terms) });
        Ok(CommandOutcome::Attached { attachment: index })
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Refusable {
        // Remove the lease before its keys. Commands that wait for a lock with this lease are then answered
        // with `LeaseNotFound` rather than `Released`.
        let removed = self.leases.remove(&lease).ok_or(StoreRefusal::LeaseNotFound)?;
        self.lease_changes.push(LeaseChange { lease, terms: None });
        if let Some(deadline) = removed.deadline {
            self.deadlines.leases.remove(&(deadline, lease));
        }
        let count = removed.keys.len() as u64;
        for key in removed.keys {
            self.delete(&KeyRange::One(key), false);
        }
        Ok(CommandOutcome::Revoked { count })
    }

    /// Ends a lease that has expired, if it exists.
    pub(super) fn end_lease(&mut self, lease: LeaseId) {
        if self.revoke(lease).is_ok() {
            self.commit_expiry(lease);
        }
    }

    /// Commits the deletion of the keys of an expired lease, or of keys without a lease if `lease` is 0.
    pub(super) fn commit_expiry(&mut self, lease: LeaseId) {
        // An expiry has no caller, so it gets an audit line only if the trail has already begun.
        self.audit.is_recording = self.audit.head.line > 0;
        self.commit();
        self.audit.note_expiry(lease);
        self.audit.finish(self.revision(), None);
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
