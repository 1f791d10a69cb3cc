//! Writes: transactions and their steps, and the commit of a revision.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Store;
use crate::store::contenders::{Contender, is_contender_key};
use crate::store::leases::{LEASE_WEIGHT, move_key};
use crate::store::order::KeyId;
use crate::store::roles::Roles;
use crate::store::versions::{KeyHistory, KeyVersion};
use crate::store::{
    CALLERS_FROM, CommandOutcome, Compare, ComparedValue, Comparison, KeyRange, LOGGED_QUOTA_FROM, LeaseId,
    OperationOutcome, Put, PutLease, ROLES_KEY, Refusable, Revision, StoreOperation, StoreRefusal,
};

impl Store {
    /// Sets a key, unless the put is invalid or would exceed the quota.
    #[inline]
    pub(super) fn try_put(&mut self, put: &Put) -> Refusable<OperationOutcome> {
        self.admit_put(put)?;
        self.reserve_quota(self.weight(put))?;
        Ok(self.put(put))
    }

    pub(super) fn transact(
        &mut self,
        compares: &[Compare],
        success: &[StoreOperation],
        failure: &[StoreOperation],
    ) -> Refusable {
        let limit = self.limits.operations_max;
        let counts = [compares.len(), success.len(), failure.len()].map(|count| count as u64);
        if let Some(count) = counts.into_iter().find(|count| *count > limit) {
            return Err(StoreRefusal::TooMany { count, limit });
        }
        // Both branches are checked, so that an invalid transaction always fails, not only when its
        // conditions choose the invalid branch.
        distinct(success)?;
        distinct(failure)?;
        // All conditions see the state before the first step.
        let succeeded = compares.iter().all(|compare| self.holds(compare));
        let steps = if succeeded { success } else { failure };
        if !mutant!(self, HalfATransaction) {
            // No two steps change the same key, so every step can be validated before the first one changes
            // anything.
            steps.iter().try_for_each(|step| self.admit(step))?;
        }
        self.reserve_quota(puts(steps).map(|put| self.weight(put)).sum())?;
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            if mutant!(self, HalfATransaction) {
                self.admit(step)?;
            }
            results.push(match step {
                StoreOperation::Put(put) => self.put(put),
                StoreOperation::Delete { keys, previous } => self.delete(keys, *previous),
                StoreOperation::Range(range) => self.range(range)?,
            });
            if mutant!(self, RevisionPerStep) {
                self.commit();
            }
        }
        Ok(CommandOutcome::Transaction { succeeded, results })
    }

    pub(super) fn compare_and_swap(
        &mut self,
        key: &Bytes,
        expected: Option<&ComparedValue>,
        value: Option<&Bytes>,
        lease: PutLease,
    ) -> Refusable {
        let there = self.history.get(key);
        let as_expected = match (there, expected) {
            (Some(slot), Some(expected)) => compares(&slot.latest, Comparison::Equal, expected),
            _ => there.is_none() && expected.is_none(),
        };
        // The previous entry is returned even if the swap fails, so that a caller can retry without another
        // read.
        let previous = there.map(|slot| slot.latest.entry(&slot.key));
        match value.map(|value| Put { lease, ..Put::new(key.clone(), value.clone()) }) {
            Some(put) if as_expected => _ = self.try_put(&put)?,
            // An invalid put is refused even when the key is not as expected.
            Some(put) => self.admit_put(&put)?,
            None if as_expected => _ = self.delete(&KeyRange::One(key.clone()), false),
            None => {}
        }
        Ok(CommandOutcome::Swapped { swapped: as_expected, previous })
    }

    /// Refuses an invalid step. A step that passes this check cannot fail later.
    fn admit(&self, step: &StoreOperation) -> Refusable<()> {
        match step {
            StoreOperation::Put(put) => self.admit_put(put),
            StoreOperation::Delete { keys, previous } => self.admit_deletion(keys, *previous),
            StoreOperation::Range(range) => self.resolve_revision(range.past).map(|_| ()),
        }
    }

    #[inline]
    pub(in crate::store) fn admit_put(&self, put: &Put) -> Refusable<()> {
        if put.key.is_empty() {
            return Err(StoreRefusal::EmptyKey);
        }
        // The keys of lock queues (contenders) are reserved. A client that could set one could jump the queue
        // or forge a lock holder. Semantics version 1 reserves no keys.
        if self.semantics() > 1 && is_contender_key(&put.key) {
            return self.admit_roles(put);
        }
        match put.lease {
            PutLease::With(lease) if lease != 0 && !self.leases.contains_key(&lease) => {
                return Err(StoreRefusal::LeaseNotFound);
            }
            PutLease::For(ttl) => Self::admit_ttl(ttl)?,
            _ => {}
        }
        let keeps = put.value.is_none() || put.lease == PutLease::Keep;
        if keeps && self.history.get(&put.key).is_none() {
            return Err(StoreRefusal::KeyNotFound);
        }
        Ok(())
    }

    /// Refuses a deletion if the client asks for the deleted entries and they do not all fit into the answer. The
    /// answer must not be truncated, because the client would have no way to read the remaining entries afterwards.
    pub(super) fn admit_deletion(&self, keys: &KeyRange, previous: bool) -> Refusable<()> {
        let weight = |slot: &KeyHistory| (slot.key.len() + slot.latest.value().len()) as u64;
        let bytes = if previous { self.present(keys).map(weight).sum() } else { 0 };
        let limit = self.limits.answer_bytes_max;
        if bytes > limit { Err(StoreRefusal::TooLarge { bytes, limit }) } else { Ok(()) }
    }

    /// Refuses to set a reserved key, unless it is the key of the roles and the value is valid.
    fn admit_roles(&self, put: &Put) -> Refusable<()> {
        // The roles key must not have a lease. Otherwise the roles would vanish when the lease ends, and everybody
        // would have all rights.
        if self.semantics() < CALLERS_FROM || put.key != ROLES_KEY || put.lease != PutLease::None {
            return Err(StoreRefusal::ReservedKey);
        }
        let roles = put.value.as_deref().and_then(Roles::parse).ok_or(StoreRefusal::Malformed)?;
        // Refuse new roles that would lock the caller out. A trusted caller is exempt, because roles never restrict it.
        let is_locked_out = self.served.is_limited && roles.limits(self.served.id).is_some();
        if is_locked_out { Err(StoreRefusal::LockedOut) } else { Ok(()) }
    }

    /// Estimates the quota that a put needs, in bytes. All members must refuse the same commands, so changing
    /// this formula requires a new semantics version.
    #[inline]
    fn weight(&self, put: &Put) -> u64 {
        // The roles need no quota, so that an operator can revoke the rights of a client that has filled the store.
        let is_exempt = self.semantics() >= LOGGED_QUOTA_FROM && put.key == ROLES_KEY;
        let bytes = put.key.len() + put.value.as_ref().map_or(0, Bytes::len);
        if is_exempt { 0 } else { bytes as u64 + LEASE_WEIGHT }
    }

    #[inline]
    fn put(&mut self, put: &Put) -> OperationOutcome {
        // Most puts do not need the current entry, so they skip this lookup.
        let needs_entry = put.previous || put.value.is_none() || put.lease == PutLease::Keep;
        let entry = needs_entry.then(|| self.get(&put.key)).flatten();
        let value = put.value.as_deref().or_else(|| Some(&entry.as_ref()?.value)).unwrap_or_default();
        let lease = match put.lease {
            PutLease::None => 0,
            PutLease::With(lease) => lease,
            PutLease::Keep => entry.as_ref().map_or(0, |entry| entry.lease),
            PutLease::For(ttl) => self.deadlines.field_for(ttl),
        };
        self.set(&put.key, value, lease);
        OperationOutcome::Put { previous: entry.filter(|_| put.previous) }
    }

    /// Sets a key, regardless of the quota.
    pub(in crate::store) fn set(&mut self, key: &[u8], value: &[u8], lease: LeaseId) {
        // The key's new version gets the next revision, which `commit` creates. Later steps of the same
        // transaction already see this version, because they read each key's latest one.
        let (key_id, before) = self.history.put(self.revision() + 1, key, value, lease);
        self.changed_keys.push(key_id);
        if before != lease {
            // Before the upgrade, a lease may have an id that looks like a deadline.
            let deadline = if self.leases.contains_key(&lease) { 0 } else { lease };
            self.deadlines.move_key((key_id, key), before, deadline);
            let before = if mutant!(self, KeyOfTwoLeases) { 0 } else { before };
            self.lease_changes.extend(move_key(&mut self.leases, key, before, lease));
        }
    }

    pub(in crate::store) fn delete(&mut self, keys: &KeyRange, previous: bool) -> OperationOutcome {
        // A single key is looked up in the hash table, which is faster than searching the sorted keys.
        let key_ids: Vec<KeyId> = if let KeyRange::One(key) = keys {
            let key_id = self.history.find(key);
            key_id.into_iter().filter(|key_id| !self.history.slot(*key_id).latest.is_deletion()).collect()
        } else {
            // The roles key is in the same reserved range as the lock queues. Skip it, so that deleting all
            // lock queues does not disable the roles.
            self.present_ids(keys).filter(|key_id| *self.history.slot(*key_id).key != *ROLES_KEY).collect()
        };
        let slots = key_ids.iter().filter(|_| previous).map(|key_id| self.history.slot(*key_id));
        let entries = slots.map(|slot| slot.latest.entry(&slot.key)).collect();
        self.delete_slots(&key_ids);
        OperationOutcome::Deleted { count: key_ids.len() as u64, previous: entries }
    }

    /// Deletes existing keys.
    pub(in crate::store) fn delete_slots(&mut self, key_ids: &[KeyId]) {
        for &key_id in key_ids {
            let slot = self.history.slot(key_id);
            let lease = slot.latest.lease();
            // Detach the key from its lease. Otherwise a recreated key would be deleted when the old lease ends.
            self.lease_changes.extend(move_key(&mut self.leases, &slot.key, lease, 0));
            self.deadlines.move_key((key_id, &slot.key), lease, 0);
        }
        self.history.delete(self.revision() + 1, key_ids);
        self.changed_keys.extend(key_ids);
    }

    /// Makes all changes of the command visible, in one new revision.
    #[inline]
    pub(in crate::store) fn commit(&mut self) {
        // A command that changes no key creates no revision.
        if self.changed_keys.is_empty() {
            return;
        }
        if self.semantics() > 1 {
            // Delete the old keys of migrated locks before `history.commit`, as part of the current revision.
            self.delete_ordinary_keys();
        }
        let revision = self.revision() + 1;
        self.history.commit(revision, &mut self.changed_keys);
        if !self.work.is_empty() {
            self.index_changed_items();
        }
        self.schedule_changed_keys();
        let slots = self.changed_keys.iter().map(|key_id| self.history.slot(*key_id));
        if self.audit.is_recording {
            self.audit.note_changes(slots.clone());
        }
        let changes_roles = slots.clone().any(|slot| *slot.key == *ROLES_KEY);
        // A lock passes to its next holder in the same revision that frees it. It does not matter what
        // removed the old holder's contender: a release, the end of its lease, or a plain deletion.
        let ended = self.locks.changed(slots, mutant!(self, UnfairQueue));
        if changes_roles {
            self.read_roles();
            // Wake the watches of restricted users. They must learn of lost rights even if no watched key changes.
            self.watches.roles_changed(revision);
        }
        if !self.watches.is_empty() {
            for &key_id in &self.changed_keys {
                let key = &self.history.slot(key_id).key;
                self.watches.changed(key, revision);
                // Semantics version 1 stored each contender in a lock's queue under an ordinary key, and clients
                // of the first release still watch that key. So notify the watches on that key too.
                if let Some(contender) = Contender::read(key).filter(|_| self.locks.semantics > 1) {
                    self.watches.changed(&contender.ordinary_key(), revision);
                }
            }
        }
        self.changed_keys.clear();
        // The revision has advanced by now, so each answer carries the revision in which its command stopped waiting.
        self.answer_ended_waits(ended);
        // `revisions_max` applies only in semantics version 1. Compact last, because the code above reads the
        // keys' earlier versions.
        let keeps = self.limits.revisions_max;
        if keeps > 0 && revision - self.compacted() > keeps {
            self.history.compact(revision - keeps, mutant!(self, CompactionForgetsTheDeletion));
        }
    }

    pub(in crate::store) fn compact_to(&mut self, revision: Revision) -> Refusable {
        if revision > self.revision() {
            return Err(StoreRefusal::Future { revision: self.revision() });
        }
        if revision <= self.compacted() {
            return Err(StoreRefusal::Compacted { revision: self.compacted() });
        }
        self.history.compact(revision, mutant!(self, CompactionForgetsTheDeletion));
        self.deadlines.compact(revision);
        // Send an empty answer to each idle watch that began at an old revision, so that its client continues from the
        // current revision. Otherwise the old revision would eventually be compacted, and every member would refuse
        // the client's next query.
        for token in self.watches.begun_by(revision.midpoint(self.revision())) {
            let answer = self.advance_watch(token);
            self.watched.extend(answer.map(|answer| (token, answer)));
        }
        self.recover_after_compaction();
        Ok(CommandOutcome::Compacted { revision })
    }

    fn holds(&self, compare: &Compare) -> bool {
        let holds = |version: &KeyVersion| compares(version, compare.is, &compare.expected);
        let mut there = self.present(&compare.keys).map(|slot| &slot.latest).peekable();
        if there.peek().is_none() {
            // As in etcd, the version, revisions and lease of a missing key are all 0, which lets a transaction require
            // that a key does not exist. A missing key has no value, not even an empty one.
            let absent = KeyVersion::deletion(0);
            return !matches!(compare.expected, ComparedValue::Value(_)) && holds(&absent);
        }
        there.all(holds)
    }
}

fn puts(steps: &[StoreOperation]) -> impl Iterator<Item = &Put> {
    steps.iter().filter_map(|step| if let StoreOperation::Put(put) = step { Some(put) } else { None })
}

/// Refuses steps that set a key twice, or both set and delete it, because a key has only one change in a
/// revision. Deletions may overlap.
fn distinct(steps: &[StoreOperation]) -> Refusable<()> {
    let mut set: BTreeSet<&Bytes> = BTreeSet::new();
    let sets_twice = puts(steps).any(|put| !set.insert(&put.key));
    let deletes_set_key = |step: &StoreOperation| match step {
        StoreOperation::Delete { keys, .. } => set.iter().any(|key| keys.contains(key)),
        _ => false,
    };
    if sets_twice || steps.iter().any(deletes_set_key) { Err(StoreRefusal::DuplicateKey) } else { Ok(()) }
}

fn compares(version: &KeyVersion, is: Comparison, expected: &ComparedValue) -> bool {
    let order = match expected {
        ComparedValue::Value(value) => version.value().cmp(value),
        ComparedValue::Version(wanted) => version.origin().count.cmp(wanted),
        ComparedValue::Created(revision) => version.origin().create_revision.cmp(revision),
        ComparedValue::Modified(revision) => version.mod_revision.cmp(revision),
        ComparedValue::Lease(lease) => version.lease().cmp(lease),
    };
    match is {
        Comparison::Equal => order.is_eq(),
        Comparison::NotEqual => order.is_ne(),
        Comparison::Greater => order.is_gt(),
        Comparison::Less => order.is_lt(),
    }
}
