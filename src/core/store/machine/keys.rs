//! Writes: transactions and their steps, the quota, and the commit of a revision.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Store;
use crate::store::leases::LEASE_WEIGHT;
use crate::store::order::KeyId;
use crate::store::places::{QueuePlace, is_place};
use crate::store::roles::Roles;
use crate::store::versions::{KeyHistory, KeyVersion};
use crate::store::{
    CALLERS_FROM, CommandOutcome, Compare, ComparedValue, Comparison, KeyRange, LOGGED_QUOTA_FROM, LeaseId,
    OperationOutcome, Put, PutLease, ROLES_KEY, Revision, StoreOperation, StoreRefusal,
};

impl Store {
    /// Executes a transaction that has one step and no conditions.
    #[inline]
    pub(super) fn transact_one(&mut self, operation: StoreOperation) -> Result<CommandOutcome, StoreRefusal> {
        self.admit(&operation)?;
        self.make_room(std::slice::from_ref(&operation))?;
        Ok(CommandOutcome::Done(self.step(operation)?))
    }

    pub(super) fn transact(
        &mut self,
        compares: &[Compare],
        success: &[StoreOperation],
        failure: &[StoreOperation],
    ) -> Result<CommandOutcome, StoreRefusal> {
        for count in [compares.len(), success.len(), failure.len()] {
            let (count, limit) = (count as u64, self.limits.operations_max);
            if count > limit {
                return Err(StoreRefusal::TooMany { count, limit });
            }
        }
        // Both branches are checked, so that an invalid transaction always fails, not only when its
        // conditions choose the invalid branch.
        distinct(success)?;
        distinct(failure)?;
        // All conditions see the state before the first step.
        let succeeded = compares.iter().all(|compare| self.holds(compare));
        let steps = if succeeded { success } else { failure };
        if !mutant!(self, HalfATransaction) {
            // No two steps change the same key, so all refusals can be found before the first step changes
            // anything.
            for step in steps {
                self.admit(step)?;
            }
        }
        self.make_room(steps)?;
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            if mutant!(self, HalfATransaction) {
                self.admit(step)?;
            }
            results.push(self.step(step.clone())?);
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
        value: Option<Bytes>,
        lease: PutLease,
    ) -> Result<CommandOutcome, StoreRefusal> {
        let there = self.history.get(key);
        let as_expected = match (there, expected) {
            (None, None) => true,
            (Some(slot), Some(expected)) => compares(&slot.latest, Comparison::Equal, expected),
            _ => false,
        };
        // The previous entry is returned even if the swap fails, so that a caller can retry without another
        // read.
        let previous = there.map(|slot| slot.latest.entry(&slot.key));
        let step = match value {
            Some(value) => StoreOperation::Put(Put { lease, ..Put::new(key.clone(), value) }),
            None => StoreOperation::Delete { keys: KeyRange::One(key.clone()), previous: false },
        };
        // An invalid step is refused even when the key is not as expected.
        self.admit(&step)?;
        if as_expected {
            self.make_room(std::slice::from_ref(&step))?;
            self.step(step)?;
        }
        Ok(CommandOutcome::Swapped { swapped: as_expected, previous })
    }

    /// Refuses an invalid step. A step that passes this check cannot fail later.
    #[inline]
    fn admit(&self, step: &StoreOperation) -> Result<(), StoreRefusal> {
        match step {
            StoreOperation::Put(put) if put.key.is_empty() => Err(StoreRefusal::EmptyKey),
            // The keys of lock queues (places) are reserved, because by setting one, a client could jump the queue
            // or forge a holder. Version 1 of the semantics reserves no keys.
            StoreOperation::Put(put) if self.semantics() > 1 && is_place(&put.key) => self.admit_roles(put),
            StoreOperation::Put(put) => {
                if matches!(put.lease, PutLease::With(lease) if lease != 0 && !self.leases.contains(lease)) {
                    return Err(StoreRefusal::LeaseNotFound);
                }
                let keeps = put.value.is_none() || put.lease == PutLease::Keep;
                if keeps && self.history.get(&put.key).is_none() {
                    return Err(StoreRefusal::KeyNotFound);
                }
                Ok(())
            }
            StoreOperation::Delete { previous: false, .. } => Ok(()),
            StoreOperation::Delete { keys, previous: true } => {
                let weight = |slot: &KeyHistory| (slot.key.len() + slot.latest.value().len()) as u64;
                // A range query can be truncated and continued. Deleted entries cannot be queried again, so
                // the deletion is refused if they do not all fit into the answer.
                let bytes = self.present(keys).map(weight).sum();
                let limit = self.limits.answer_bytes_max;
                if bytes > limit { Err(StoreRefusal::TooLarge { bytes, limit }) } else { Ok(()) }
            }
            StoreOperation::Range(range) => self.resolve_revision(range.past).map(|_| ()),
        }
    }

    /// Refuses to set a reserved key, unless it is the key of the roles and the value is valid.
    fn admit_roles(&self, put: &Put) -> Result<(), StoreRefusal> {
        // The roles key must not have a lease. Otherwise the roles would vanish when the lease ends, and everybody
        // would have all rights.
        if self.semantics() < CALLERS_FROM || put.key != ROLES_KEY || put.lease != PutLease::None {
            return Err(StoreRefusal::ReservedKey);
        }
        let roles = put.value.as_deref().and_then(Roles::parse).ok_or(StoreRefusal::Malformed)?;
        // Refuse roles that would lock the caller out. A trusted caller is exempt, because roles never restrict it.
        let is_locked_out = self.served.is_limited && roles.limits(self.served.id).is_some();
        if is_locked_out { Err(StoreRefusal::LockedOut) } else { Ok(()) }
    }

    /// Refuses steps that would exceed the quota, and sets the alarm.
    #[inline]
    fn make_room(&mut self, steps: &[StoreOperation]) -> Result<(), StoreRefusal> {
        let exempts_roles = self.semantics() >= LOGGED_QUOTA_FROM;
        let weight = |step: &StoreOperation| match step {
            // An operator must be able to revoke the rights of a client that has filled the store.
            StoreOperation::Put(put) if exempts_roles && put.key == ROLES_KEY => 0,
            StoreOperation::Put(put) => {
                // Changing this estimate would change the semantics: all members must refuse the same
                // commands.
                put.key.len() as u64 + put.value.as_ref().map_or(0, |value| value.len() as u64) + LEASE_WEIGHT
            }
            _ => 0,
        };
        self.reserve_quota(steps.iter().map(weight).sum())
    }

    pub(in crate::store) fn reserve_quota(&mut self, bytes: u64) -> Result<(), StoreRefusal> {
        let limit = self.limits.quota;
        // Deletions and reads are allowed even while the alarm is set: deleting is how a full store regains
        // space.
        if bytes == 0 || (!self.alarm && self.bytes() + bytes <= limit) {
            return Ok(());
        }
        // The alarm stays set until a client disarms it. Otherwise a full store would accept or refuse a write
        // depending on whether a deletion happened to precede it.
        self.alarm = true;
        Err(StoreRefusal::Quota { limit })
    }

    /// Executes a step that `admit` has accepted.
    #[inline]
    fn step(&mut self, step: StoreOperation) -> Result<OperationOutcome, StoreRefusal> {
        match step {
            StoreOperation::Put(put) => Ok(self.put(put)),
            StoreOperation::Delete { keys, previous } => Ok(self.delete(&keys, previous)),
            StoreOperation::Range(range) => self.range(&range),
        }
    }

    #[inline]
    fn put(&mut self, put: Put) -> OperationOutcome {
        let there = self.history.get(&put.key);
        let before = there.map_or(0, |slot| slot.latest.lease());
        let value = put.value.or_else(|| there.map(|slot| slot.latest.read_value())).unwrap_or_default();
        let previous = there.filter(|_| put.previous).map(|slot| slot.latest.entry(&slot.key));
        let lease = match put.lease {
            PutLease::None => 0,
            PutLease::With(lease) => lease,
            PutLease::Keep => before,
        };
        self.set(&put.key, &value, lease, before);
        OperationOutcome::Put { previous }
    }

    pub(super) fn set(&mut self, key: &[u8], value: &[u8], lease: LeaseId, before: LeaseId) {
        // The key's new version gets the next revision, which `commit` creates. Later steps of the same
        // transaction already see this version, because they read each key's latest one.
        let key_id = self.history.put(self.revision() + 1, key, value, lease);
        self.changed_keys.push(key_id);
        if before != lease {
            let before = if mutant!(self, KeyOfTwoLeases) { 0 } else { before };
            self.lease_changes.extend(self.leases.moves(&self.history.slot(key_id).key, before, lease));
        }
    }

    pub(in crate::store) fn delete(&mut self, keys: &KeyRange, previous: bool) -> OperationOutcome {
        let revision = self.revision() + 1;
        let mut entries = Vec::new();
        // A single key is looked up in the hash table, which is faster than searching the sorted keys.
        let key_ids: Vec<KeyId> = if let KeyRange::One(key) = keys {
            let key_id = self.history.find(key);
            key_id.into_iter().filter(|key_id| !self.history.slot(*key_id).latest.is_deletion()).collect()
        } else {
            // A range deletion skips the roles key, so that deleting the queue keys of all locks does not disable the
            // roles.
            self.present_ids(keys).filter(|key_id| *self.history.slot(*key_id).key != *ROLES_KEY).collect()
        };
        for &key_id in &key_ids {
            let slot = self.history.slot(key_id);
            if previous {
                entries.push(slot.latest.entry(&slot.key));
            }
            // Detach the key from its lease. Otherwise the end of the lease would delete a later key of the same name.
            self.lease_changes.extend(self.leases.moves(&slot.key, slot.latest.lease(), 0));
        }
        self.history.delete(revision, &key_ids);
        let count = key_ids.len() as u64;
        self.changed_keys.extend(key_ids);
        OperationOutcome::Deleted { count, previous: entries }
    }

    /// Makes all changes of the command visible, in one new revision.
    #[inline]
    pub(in crate::store) fn commit(&mut self) {
        // A command that changes no key creates no revision.
        if self.changed_keys.is_empty() {
            return;
        }
        if self.semantics() > 1 {
            // This may delete more keys. It runs before `history.commit`, so that they join the same revision.
            self.delete_ordinary_keys();
        }
        let revision = self.revision() + 1;
        self.history.commit(revision, &mut self.changed_keys);
        if !self.work.is_empty() {
            self.index_changed_items();
        }
        let slots = self.changed_keys.iter().map(|key_id| self.history.slot(*key_id));
        if self.audit.is_recording {
            self.audit.note_changes(&slots);
        }
        let changes_roles = slots.clone().any(|slot| *slot.key == *ROLES_KEY);
        // Locks pass to their next holders in the revision that frees them, whatever deleted the holder's
        // place: a release, the end of its lease, or a plain deletion.
        let turns = self.locks.changed(slots, mutant!(self, UnfairQueue));
        if changes_roles {
            self.read_roles();
            // Wake the watches of restricted users, who must learn of lost rights even if no watched key changes.
            self.watches.roles_changed(revision);
        }
        if !self.watches.is_empty() {
            for &key_id in &self.changed_keys {
                let key = &self.history.slot(key_id).key;
                self.watches.changed(key, revision);
                // Clients of the first release watch a lock's queue under the ordinary keys of version 1, so notify the
                // watches of the place's ordinary key too.
                if let Some(place) = QueuePlace::read(key).filter(|_| self.locks.semantics > 1) {
                    self.watches.changed(&place.ordinary_key(), revision);
                }
            }
        }
        self.changed_keys.clear();
        for turn in turns {
            // The revision has advanced by now, so each answer carries the revision in which its wait ended.
            self.answer_ended_wait(turn);
        }
        // `revisions_max` applies only in version 1 of the semantics. Compact last, because the code above
        // reads the keys' earlier versions.
        let keeps = self.limits.revisions_max;
        if keeps > 0 && revision - self.compacted() > keeps {
            self.history.compact(revision - keeps, mutant!(self, CompactionForgetsTheDeletion));
        }
    }

    pub(in crate::store) fn compact_to(
        &mut self,
        revision: Revision,
    ) -> Result<CommandOutcome, StoreRefusal> {
        if revision > self.revision() {
            return Err(StoreRefusal::Future { revision: self.revision() });
        }
        if revision <= self.compacted() {
            return Err(StoreRefusal::Compacted { revision: self.compacted() });
        }
        self.history.compact(revision, mutant!(self, CompactionForgetsTheDeletion));
        // Send an empty answer to each idle watch with an old revision, so that its client continues from a
        // newer one. Otherwise that old revision would eventually be compacted, and every member would refuse
        // the client's next query.
        for token in self.watches.begun_by(revision.midpoint(self.revision())) {
            if let Some(answer) = self.advance_watch(token) {
                self.watched.push((token, answer));
            }
        }
        Ok(CommandOutcome::Compacted { revision })
    }

    pub(super) fn disarm(&mut self) -> Result<CommandOutcome, StoreRefusal> {
        if self.bytes() >= self.limits.quota {
            return Err(StoreRefusal::Quota { limit: self.limits.quota });
        }
        self.alarm = false;
        Ok(CommandOutcome::Disarmed)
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

/// Refuses steps that set a key twice, or both set and delete it, because a key has only one change in a
/// revision. Deletions may overlap.
fn distinct(steps: &[StoreOperation]) -> Result<(), StoreRefusal> {
    let mut set: BTreeSet<&Bytes> = BTreeSet::new();
    let sets_twice =
        steps.iter().any(|step| matches!(step, StoreOperation::Put(put) if !set.insert(&put.key)));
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
