//! The store: executes commands and answers queries.

use bytes::Bytes;

use super::audit::AuditTrail;
use super::callers::{CallerHeader, ServedUser};
use super::history::{StoreHistory, fold};
use super::leases::{LEASE_WEIGHT, StoreLease, StoreLeases, TTL_MAX};
use super::locks::{EndedWait, LockQueues};
use super::order::KeyId;
use super::places::{
    QueuePlace, asks_for_places, is_place, permits, place_of_version_1, places_of, purpose_of_version_1,
};
use super::roles::Roles;
use super::versions::{KeyHistory, KeyVersion};
use super::watches::WaitingWatches;
use super::{
    AuditLines, CALLERS_FROM, CommandAnswer, CommandTicket, Compare, ComparedValue, Comparison, Contents,
    EntryField, KeyEntry, KeyEvent, KeyRange, LOGGED_QUOTA_FROM, LeaseChange, LeaseId, LeaseTerms,
    OperationResult, Put, PutLease, QueuePurpose, ROLES_KEY, RangeQuery, ReadAt, MaybeAnswer, Revision,
    SEMANTICS, SortDirection, StoreAnswer, StoreCommand, StoreLimits, StoreOperation, StoreQuery,
    StoreRefusal, StoreStatus, WatchQuery, WatchToken,
};
use crate::base::wire::{Decode, Encode};
use std::collections::BTreeSet;
use std::time::Duration;

/// A replicated key-value store: see the [module](self).
#[derive(Clone, Debug)]
pub struct Store {
    pub(super) limits: StoreLimits,
    /// The newest version of the semantics that this store knows.
    pub(super) known: u16,
    pub(super) history: StoreHistory,
    pub(super) leases: StoreLeases,
    pub(super) locks: LockQueues,
    pub(super) alarm: bool,
    /// What the key with the roles says.
    pub(super) roles: Roles,
    /// The caller of the present request.
    pub(super) served: ServedUser,
    pub(super) audit: AuditTrail,
    pub(super) watches: WaitingWatches,
    pub(super) lease_changes: Vec<LeaseChange>,
    woken: Vec<(CommandTicket, StoreAnswer)>,
    watched: Vec<(WatchToken, StoreAnswer)>,
    /// The places of the keys that the current command has changed.
    changed_keys: Vec<KeyId>,
}

impl Default for Store {
    fn default() -> Self {
        Self::new(StoreLimits::default())
    }
}

impl Store {
    /// Returns an empty store.
    pub fn new(limits: StoreLimits) -> Self {
        Self::knowing(limits, SEMANTICS)
    }

    /// Returns an empty store that knows the semantics only up to version `known`, as an earlier release
    /// does. For simulations.
    pub fn knowing(limits: StoreLimits, known: u16) -> Self {
        Self {
            limits,
            known,
            history: StoreHistory::new(),
            leases: StoreLeases::default(),
            locks: LockQueues::new(1),
            alarm: false,
            roles: Roles::default(),
            served: ServedUser::default(),
            audit: AuditTrail::default(),
            watches: WaitingWatches::default(),
            lease_changes: Vec::new(),
            woken: Vec::new(),
            watched: Vec::new(),
            changed_keys: Vec::new(),
        }
    }

    /// Returns the limits of this store.
    pub const fn limits(&self) -> StoreLimits {
        self.limits
    }

    /// Returns the present revision.
    pub const fn revision(&self) -> Revision {
        self.history.revision
    }

    /// Returns the revision up to which history was compacted: earlier revisions cannot be read. 0: nothing
    /// was compacted.
    pub const fn compacted(&self) -> Revision {
        self.history.compacted
    }

    /// Returns the version of the semantics by which commands are executed.
    pub const fn semantics(&self) -> u16 {
        self.locks.semantics
    }

    /// Returns the entry of a key, if the key exists.
    pub fn get(&self, key: &[u8]) -> Option<KeyEntry> {
        self.history.get(key).map(|slot| slot.latest.entry(&slot.key))
    }

    /// Returns the terms of a lease, if the lease exists.
    pub fn lease(&self, lease: LeaseId) -> Option<LeaseTerms> {
        self.leases.all.get(&lease).map(|lease| lease.terms)
    }

    /// Returns all leases with their terms.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, LeaseTerms)> {
        self.leases.all.iter().map(|(id, lease)| (*id, lease.terms))
    }

    /// Returns the number of watches that wait for an event.
    pub fn watches(&self) -> usize {
        self.watches.len()
    }

    /// Returns the size of all entries, their history, leases and waiting commands, in bytes.
    pub fn bytes(&self) -> u64 {
        self.history.bytes + self.leases.all.len() as u64 * LEASE_WEIGHT + self.locks.bytes()
    }

    /// Returns a digest of all replicated state. It is equal on all members that have applied the same
    /// entries.
    pub fn digest(&self) -> u64 {
        let StoreHistory { revision, compacted, digest, .. } = self.history;
        let words =
            [revision, compacted, u64::from(self.alarm), digest, self.leases.digest(), self.locks.digest()];
        // Without a trail the hash is all zeros, so the digest is the same as in releases that have none.
        let trail = self.audit.head.hash.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let sum = words.into_iter().fold(trail, fold);
        // Members of the first release know version 1 only and leave the version out of their digest.
        if self.semantics() == 1 { sum } else { fold(sum, u64::from(self.semantics())) }
    }

    /// Returns all replicated state in full.
    pub fn contents(&self) -> Contents {
        let history = &self.history;
        let versions =
            history.after(None).flat_map(|slot| slot.versions().map(|version| version.entry(&slot.key)));
        let leases = self.leases.all.iter();
        let mut waits: Vec<_> = self
            .locks
            .waits()
            .map(|(_, key, waits)| (key.clone(), waits.lease, waits.tickets.clone()))
            .collect();
        // The queues are in the order of their names, which is not the order of their keys.
        waits.sort();
        Contents {
            semantics: self.semantics(),
            revision: self.revision(),
            compacted: self.compacted(),
            alarm: self.alarm,
            versions: versions.collect(),
            leases: leases
                .map(|(id, lease)| (*id, lease.terms, lease.keys.iter().cloned().collect()))
                .collect(),
            waits,
        }
    }

    /// Executes the encoded command at `index` of the log. Malformed and oversized commands are refused, on
    /// every member alike.
    pub fn execute(&mut self, index: CommandTicket, command: &Bytes) -> MaybeAnswer {
        let (caller, rest) = self.header_of(command).unzip();
        let command = rest.map_or_else(|| command.clone(), |rest| command.slice_ref(rest));
        // Once members name callers, a command without one has no rights: its member had not learnt of that yet. `memory:`
        // and simulations never name any.
        let is_named = caller.is_some() || self.audit.head.line > 0;
        let nobody = ServedUser { is_limited: is_named, ..ServedUser::default() };
        (self.served, self.audit.is_recording) = (caller.map_or(nobody, |caller| caller.served()), is_named);
        // A function, because the audit trail decodes a refused command again to name its key. So no command
        // is copied for that rare case.
        let decode = || StoreCommand::from_bytes(command.clone(), super::VERSION).ok();
        let (bytes, limit) = (command.len() as u64, self.limits.request_bytes_max);
        let response = match decode() {
            // The size leaves out the header, so that the limit does not depend on the length of the caller's
            // name.
            _ if bytes > limit => self.refuse(StoreRefusal::TooLarge { bytes, limit }),
            None => self.refuse(StoreRefusal::Malformed),
            // Rights are checked here, when the entry is applied, so all members use the roles of the same
            // revision.
            Some(command) => match self.deny_command(&command) {
                Some(reply) => MaybeAnswer::Now(StoreAnswer { revision: self.revision(), reply }),
                None => self.operate(index, command),
            },
        };
        // What the store does next on its own, such as ending a lease, is not limited by this caller's
        // rights.
        self.served = ServedUser::default();
        if is_named {
            if let MaybeAnswer::Now(answer) = &response {
                self.audit.note_answer(&answer.reply, decode);
            }
            // Also for a command that waits: it has created its place, and that gets a line.
            self.audit.finish(self.revision(), caller.as_ref());
        }
        encoded(response)
    }

    /// Returns the header that names the caller of a command, and the command behind it. Under earlier semantics, such a
    /// command is malformed, as it is for the members of earlier releases.
    #[inline]
    pub(super) fn header_of<'a>(&self, command: &'a [u8]) -> Option<(CallerHeader<'a>, &'a [u8])> {
        CallerHeader::split(command).filter(|_| self.semantics() >= CALLERS_FROM)
    }

    /// Executes the command at `index` of the log.
    pub fn operate(&mut self, index: CommandTicket, command: StoreCommand) -> MaybeAnswer<StoreAnswer> {
        // One commit for the whole command gives all its changes one revision. It comes before the answer,
        // which carries that revision.
        let reply = self.carry_out(index, command).transpose();
        self.commit();
        reply.map_or(MaybeAnswer::Later, |reply| MaybeAnswer::Now(self.answer(reply)))
    }

    /// Makes the changes of a command, without committing them. Returns `None` if the command waits for a lock.
    #[inline]
    fn carry_out(
        &mut self,
        index: CommandTicket,
        command: StoreCommand,
    ) -> Result<Option<CommandAnswer>, StoreRefusal> {
        let semantics = self.semantics();
        let reply = match command {
            StoreCommand::Put(put) => self.transact_one(StoreOperation::Put(put)),
            StoreCommand::Delete { keys, previous } => {
                self.transact_one(StoreOperation::Delete { keys, previous })
            }
            StoreCommand::Transaction { compares, success, failure } => {
                self.transact(&compares, &success, &failure)
            }
            StoreCommand::CompareAndSwap { key, expected, value, lease } => {
                self.compare_and_swap(&key, expected.as_ref(), value, lease)
            }
            StoreCommand::Grant { lease, ttl, home } => self.grant(index, lease, ttl, home),
            StoreCommand::Revoke { lease } => self.revoke(lease),
            StoreCommand::Attach { lease, home } => self.attach(index, lease, home),
            // The leader may have compacted a large deletion already, and that must not fail who cleans up after it.
            StoreCommand::Compact { revision }
                if semantics >= LOGGED_QUOTA_FROM
                    && revision == self.revision()
                    && revision == self.compacted() =>
            {
                Ok(CommandAnswer::Compacted { revision })
            }
            StoreCommand::Compact { revision } => self.compact_to(revision),
            StoreCommand::Acquire { name, lease, value, wait } => {
                // Clients of the first release do not say whether they want a lock or an election.
                let purpose = if semantics > 1 { purpose_of_version_1(&value) } else { QueuePurpose::Any };
                return self.acquire(index, (&name, purpose), lease, &value, wait);
            }
            StoreCommand::AcquireFor { purpose, name, lease, value, wait } => {
                // Members of earlier releases cannot decode this command, or this purpose, and refuse it. So every
                // member must.
                if semantics == 1 || !QueuePurpose::of(semantics).contains(&purpose) {
                    return Err(StoreRefusal::Malformed);
                }
                return self.acquire(index, (&name, purpose), lease, &value, wait);
            }
            StoreCommand::Release { name, lease } => Ok(self.release(&name, lease)),
            StoreCommand::Disarm => self.disarm(),
        };
        reply.map(Some)
    }

    /// Answers an encoded query.
    pub fn ask(&mut self, token: WatchToken, query: &Bytes) -> MaybeAnswer {
        // A query is answered by this member alone, so its header does not depend on the semantics.
        let (user, rest) = CallerHeader::split(query)
            .map_or((self.served, &query[..]), |(caller, rest)| (caller.served(), rest));
        self.served = user;
        let response = match StoreQuery::from_bytes(query.slice_ref(rest), super::VERSION) {
            // Members of the first release cannot decode this query.
            Ok(StoreQuery::Watch(watch)) if !watch.places && self.known == 1 => {
                self.refuse(StoreRefusal::Malformed)
            }
            Ok(StoreQuery::Watch(watch)) => self.watch(token, watch),
            Ok(query) => MaybeAnswer::Now(self.query(&query)),
            Err(_) => self.refuse(StoreRefusal::Malformed),
        };
        self.served = ServedUser::default();
        encoded(response)
    }

    /// Answers a query at once. Unlike [`Store::watch`], it never waits for events.
    pub fn query(&self, query: &StoreQuery) -> StoreAnswer {
        if let Some(reply) = self.deny_query(query) {
            return StoreAnswer { revision: self.revision(), reply };
        }
        let reply = match query {
            StoreQuery::Range(range) => self.range(range).map(CommandAnswer::Done),
            StoreQuery::Holder(name) => {
                let entry = self.locks.leader(&self.history, name).map(|slot| slot.latest.entry(&slot.key));
                let count = u64::from(entry.is_some());
                let entries = entry.into_iter().collect();
                Ok(CommandAnswer::Done(OperationResult::Range { entries, more: false, count }))
            }
            StoreQuery::Lease(lease) => self.describe_lease(*lease),
            StoreQuery::Leases => {
                let fit = self.limits.answer_bytes_max as usize / size_of::<LeaseId>();
                Ok(CommandAnswer::Leases(self.leases.all.keys().take(fit).copied().collect()))
            }
            StoreQuery::Status => Ok(CommandAnswer::Status(self.status())),
            StoreQuery::Watch(watch) => self.check_continuity(watch).and_then(|()| self.read_events(watch)),
        };
        self.answer(reply)
    }

    /// Returns the sizes, the alarm and the digest of the store.
    pub fn status(&self) -> StoreStatus {
        StoreStatus {
            compacted: self.compacted(),
            keys: self.history.len() as u64,
            leases: self.leases.all.len() as u64,
            bytes: self.bytes(),
            alarm: self.alarm,
            digest: self.digest(),
        }
    }

    /// Answers with the events of some keys. If there are none and the query asks to wait, keeps the watch
    /// until there are some.
    pub fn watch(&mut self, token: WatchToken, mut watch: WatchQuery) -> MaybeAnswer<StoreAnswer> {
        if watch.from == 0 {
            // The revision is fixed here. A waiting watch may be asked again later, when "the next revision"
            // would skip the events in between.
            watch.from = self.revision() + 1;
        }
        if watch.wait && watch.from <= self.revision() && self.watches.is_paced() {
            let from = watch.from;
            self.watches.add_ready(token, watch, self.served, from);
            return MaybeAnswer::Later;
        }
        let answer = self.query(&StoreQuery::Watch(watch.clone()));
        if watch.wait && matches!(&answer.reply, CommandAnswer::Events { events, .. } if events.is_empty()) {
            self.watches.add(token, watch, self.served);
            return MaybeAnswer::Later;
        }
        MaybeAnswer::Now(answer)
    }

    /// Takes the answers of the commands that have stopped waiting.
    pub fn take_woken(&mut self) -> Vec<(CommandTicket, StoreAnswer)> {
        std::mem::take(&mut self.woken)
    }

    /// Takes the answers of the watches that have events. A late call loses nothing: the answers then have
    /// more events.
    pub fn take_watched(&mut self) -> Vec<(WatchToken, StoreAnswer)> {
        for (token, (watch, user), from) in self.watches.take_ready() {
            // By the roles of now, which may have changed while the watch waited.
            self.served = user;
            // From the first revision with an event, so the search skips all changes that happened while the
            // watch was quiet.
            let answer = self.query(&StoreQuery::Watch(WatchQuery { from, ..watch.clone() }));
            if let CommandAnswer::Events { events, next } = &answer.reply
                && events.is_empty()
            {
                // The changed key was a place in a queue, which this watch leaves out, or one that its caller may not see.
                self.watches.add(token, WatchQuery { from: *next, ..watch }, user);
                continue;
            }
            self.watched.push((token, answer));
        }
        self.served = ServedUser::default();
        std::mem::take(&mut self.watched)
    }

    fn refuse(&self, refusal: StoreRefusal) -> MaybeAnswer<StoreAnswer> {
        MaybeAnswer::Now(self.answer(Err(refusal)))
    }

    #[inline]
    fn answer(&self, reply: Result<CommandAnswer, StoreRefusal>) -> StoreAnswer {
        StoreAnswer { revision: self.revision(), reply: reply.unwrap_or_else(CommandAnswer::Refused) }
    }

    /// Replaces the state with that of a snapshot. A waiting watch is answered if the new state has events
    /// for it, and waits on otherwise.
    pub(super) fn adopt(&mut self, mut other: Self) {
        self.watches.wake_all(self.revision());
        // Watches, their answers and the wish for audit lines belong to this member, and are in no snapshot.
        other.watches = std::mem::take(&mut self.watches);
        other.watched = std::mem::take(&mut self.watched);
        // The next lines follow the snapshot's head. From that, their reader sees that lines are missing.
        (other.audit.keeps, other.audit.lines.after) = (self.audit.keeps, other.audit.head);
        *self = other;
    }

    /// Keeps the lines of the audit trail until they are taken. Otherwise only the hash of the last one is kept.
    pub fn keep_audit_lines(&mut self) {
        self.audit.keeps = true;
        self.take_audit_lines();
    }

    /// Returns whether there are lines of the audit trail to take.
    pub const fn has_audit_lines(&self) -> bool {
        self.audit.keeps && !self.audit.lines.text.is_empty()
    }

    /// Takes the new lines of the audit trail. Loading a snapshot drops those that were not taken.
    pub fn take_audit_lines(&mut self) -> AuditLines {
        // The next lines probably take as much room, so their buffer need not grow step by step.
        let text = Vec::with_capacity(self.audit.lines.text.len());
        std::mem::replace(&mut self.audit.lines, AuditLines { after: self.audit.head, text })
    }

    /// Reads the roles from their key, which `admit` lets have no malformed value.
    pub(super) fn read_roles(&mut self) {
        let value = self.history.get(ROLES_KEY).map(|slot| slot.latest.value());
        self.roles = value.and_then(Roles::parse).unwrap_or_default();
    }
}

/// Keys.
impl Store {
    /// Executes a transaction that has one step and no conditions.
    #[inline]
    fn transact_one(&mut self, operation: StoreOperation) -> Result<CommandAnswer, StoreRefusal> {
        self.admit(&operation)?;
        self.make_room(std::slice::from_ref(&operation))?;
        Ok(CommandAnswer::Done(self.step(operation)?))
    }

    fn transact(
        &mut self,
        compares: &[Compare],
        success: &[StoreOperation],
        failure: &[StoreOperation],
    ) -> Result<CommandAnswer, StoreRefusal> {
        for count in [compares.len(), success.len(), failure.len()] {
            let (count, limit) = (count as u64, self.limits.operations_max);
            if count > limit {
                return Err(StoreRefusal::TooMany { count, limit });
            }
        }
        // Both branches are checked, so that a wrong transaction fails at once, not only when its conditions
        // choose the wrong branch.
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
        Ok(CommandAnswer::Transaction { succeeded, results })
    }

    fn compare_and_swap(
        &mut self,
        key: &Bytes,
        expected: Option<&ComparedValue>,
        value: Option<Bytes>,
        lease: PutLease,
    ) -> Result<CommandAnswer, StoreRefusal> {
        let there = self.history.get(key);
        let as_expected = match (there, expected) {
            (None, None) => true,
            (Some(slot), Some(expected)) => compares(&slot.latest, Comparison::Equal, expected),
            _ => false,
        };
        // Returned whether or not the swap succeeds, so that a caller can try again without another read.
        let previous = there.map(|slot| slot.latest.entry(&slot.key));
        let step = match value {
            Some(value) => {
                StoreOperation::Put(Put { key: key.clone(), value: Some(value), lease, previous: false })
            }
            None => StoreOperation::Delete { keys: KeyRange::One(key.clone()), previous: false },
        };
        // A step that cannot be done is refused even when the key is not as expected.
        self.admit(&step)?;
        if as_expected {
            self.make_room(std::slice::from_ref(&step))?;
            self.step(step)?;
        }
        Ok(CommandAnswer::Swapped { swapped: as_expected, previous })
    }

    /// Refuses a step that cannot be done. A step that passes this check cannot fail later.
    #[inline]
    fn admit(&self, step: &StoreOperation) -> Result<(), StoreRefusal> {
        match step {
            StoreOperation::Put(put) => {
                if put.key.is_empty() {
                    return Err(StoreRefusal::EmptyKey);
                }
                // A client that could set a place could jump a queue or forge a holder. Version 1 reserves no
                // keys.
                if self.semantics() > 1 && is_place(&put.key) {
                    return self.admit_roles(put);
                }
                if let PutLease::With(lease) = put.lease
                    && lease != 0
                    && !self.leases.contains(lease)
                {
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
                // A range can end early and say that there is more. Deleted entries cannot be asked for
                // again, so the deletion is refused if they do not all fit.
                let bytes = self.present(keys).map(weight).sum();
                let limit = self.limits.answer_bytes_max;
                if bytes > limit { Err(StoreRefusal::TooLarge { bytes, limit }) } else { Ok(()) }
            }
            StoreOperation::Range(range) => self.resolve_revision(range.past).map(|_| ()),
        }
    }

    /// Refuses to set a reserved key, unless it gets valid roles.
    fn admit_roles(&self, put: &Put) -> Result<(), StoreRefusal> {
        // With a lease, the roles would vanish when it ends, and everybody would have all rights.
        if self.semantics() < CALLERS_FROM || put.key != ROLES_KEY || put.lease != PutLease::None {
            return Err(StoreRefusal::ReservedKey);
        }
        let roles = put.value.as_deref().and_then(Roles::parse).ok_or(StoreRefusal::Malformed)?;
        // Callers whom roles do not limit may set any roles, because they can always change them again.
        let is_locked_out = self.served.is_limited && roles.limits(self.served.id).is_some();
        if is_locked_out { Err(StoreRefusal::LockedOut) } else { Ok(()) }
    }

    /// Refuses steps that would exceed the quota, and sets the alarm.
    #[inline]
    fn make_room(&mut self, steps: &[StoreOperation]) -> Result<(), StoreRefusal> {
        let exempts_roles = self.semantics() >= LOGGED_QUOTA_FROM;
        let weight = |step: &StoreOperation| match step {
            // An operator must be able to take the rights from a client that has filled the store.
            StoreOperation::Put(put) if exempts_roles && put.key == ROLES_KEY => 0,
            StoreOperation::Put(put) => {
                // An estimate that is part of the semantics: it decides which commands are refused, on all
                // members alike.
                put.key.len() as u64 + put.value.as_ref().map_or(0, |value| value.len() as u64) + LEASE_WEIGHT
            }
            _ => 0,
        };
        self.reserve_quota(steps.iter().map(weight).sum())
    }

    fn reserve_quota(&mut self, bytes: u64) -> Result<(), StoreRefusal> {
        let limit = self.limits.quota;
        // Deletions and reads pass even under the alarm: deleting is how a full store gets room again.
        if bytes == 0 || (!self.alarm && self.bytes() + bytes <= limit) {
            return Ok(());
        }
        // The alarm stays until a client disarms it. Otherwise some writes would succeed just because they
        // follow a deletion.
        self.alarm = true;
        Err(StoreRefusal::Quota { limit })
    }

    /// Executes a step that `admit` has accepted.
    #[inline]
    fn step(&mut self, step: StoreOperation) -> Result<OperationResult, StoreRefusal> {
        match step {
            StoreOperation::Put(put) => Ok(self.put(put)),
            StoreOperation::Delete { keys, previous } => Ok(self.delete(&keys, previous)),
            StoreOperation::Range(range) => self.range(&range),
        }
    }

    #[inline]
    fn put(&mut self, put: Put) -> OperationResult {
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
        OperationResult::Put { previous }
    }

    fn set(&mut self, key: &[u8], value: &[u8], lease: LeaseId, before: LeaseId) {
        // The version belongs to the next revision, which begins with `commit`. Later steps of the same
        // transaction see it already, because they read the latest version.
        let key_id = self.history.put(self.revision() + 1, key, value, lease);
        self.changed_keys.push(key_id);
        if before != lease {
            let before = if mutant!(self, KeyOfTwoLeases) { 0 } else { before };
            self.leases.moves(&self.history.slot(key_id).key, before, lease);
        }
    }

    fn delete(&mut self, keys: &KeyRange, previous: bool) -> OperationResult {
        let revision = self.revision() + 1;
        let mut entries = Vec::new();
        // A single key is found by its hash, without a search in the order of the keys.
        let key_ids: Vec<KeyId> = if let KeyRange::One(key) = keys {
            let key_id = self.history.find(key);
            key_id.into_iter().filter(|key_id| !self.history.slot(*key_id).latest.is_deletion()).collect()
        } else {
            // To delete the places of all locks must not switch the roles off.
            self.present_ids(keys).filter(|key_id| *self.history.slot(*key_id).key != *ROLES_KEY).collect()
        };
        for &key_id in &key_ids {
            let slot = self.history.slot(key_id);
            if previous {
                entries.push(slot.latest.entry(&slot.key));
            }
            // Otherwise the lease's end would delete a key that someone has created anew under this name.
            self.leases.moves(&slot.key, slot.latest.lease(), 0);
        }
        self.history.delete(revision, &key_ids);
        let count = key_ids.len() as u64;
        self.changed_keys.extend(key_ids);
        OperationResult::Deleted { count, previous: entries }
    }

    /// Makes all changes of the command visible, in one new revision.
    #[inline]
    pub(super) fn commit(&mut self) {
        // A command that changes no key takes no revision.
        if self.changed_keys.is_empty() {
            return;
        }
        if self.semantics() > 1 {
            // This may add changes, which must be part of the same revision.
            self.delete_ordinary_keys();
        }
        let revision = self.revision() + 1;
        self.history.commit(revision, &mut self.changed_keys);
        let slots = self.changed_keys.iter().map(|key_id| self.history.slot(*key_id));
        if self.audit.is_recording {
            self.audit.note_changes(&slots);
        }
        let changes_roles = slots.clone().any(|slot| *slot.key == *ROLES_KEY);
        // Locks are handed on in the revision that frees them, whatever deleted the holder's place: a
        // release, the end of its lease, or a plain deletion.
        let turns = self.locks.changed(slots, mutant!(self, UnfairQueue));
        if changes_roles {
            self.read_roles();
            // A watch may have lost its rights, and must learn that even if none of its keys changes.
            self.watches.roles_changed(revision);
        }
        if !self.watches.is_empty() {
            for &key_id in &self.changed_keys {
                let key = &self.history.slot(key_id).key;
                self.watches.changed(key, revision);
                // Clients of the first release watch a queue by the ordinary keys that its places had in
                // version 1.
                if let Some(place) = QueuePlace::read(key).filter(|_| self.locks.semantics > 1) {
                    self.watches.changed(&place.ordinary_key(), revision);
                }
            }
        }
        self.changed_keys.clear();
        for turn in turns {
            // After the revision has advanced, so that the answers carry the revision of the hand-over.
            self.answer_ended_wait(turn);
        }
        // Only version 1 has this limit. The compaction comes last, because the steps above read earlier
        // versions.
        let keeps = self.limits.revisions_max;
        if keeps > 0 && revision - self.compacted() > keeps {
            self.history.compact(revision - keeps, mutant!(self, CompactionForgetsTheDeletion));
        }
    }

    pub(super) fn compact_to(&mut self, revision: Revision) -> Result<CommandAnswer, StoreRefusal> {
        if revision > self.revision() {
            return Err(StoreRefusal::Future { revision: self.revision() });
        }
        if revision <= self.compacted() {
            return Err(StoreRefusal::Compacted { revision: self.compacted() });
        }
        self.history.compact(revision, mutant!(self, CompactionForgetsTheDeletion));
        // Answers old watches that have no events, so that their clients continue from a newer revision.
        // Compaction would overtake them otherwise, and every member would refuse their next query.
        let (latest, half) = (self.revision(), revision + (self.revision() - revision) / 2);
        for token in self.watches.take_quiet(half) {
            let reply = CommandAnswer::Events { events: Vec::new(), next: latest + 1 };
            self.watched.push((token, StoreAnswer { revision: latest, reply }));
        }
        Ok(CommandAnswer::Compacted { revision })
    }

    fn disarm(&mut self) -> Result<CommandAnswer, StoreRefusal> {
        if self.bytes() >= self.limits.quota {
            return Err(StoreRefusal::Quota { limit: self.limits.quota });
        }
        self.alarm = false;
        Ok(CommandAnswer::Disarmed)
    }
}

/// Reading.
impl Store {
    /// Returns a filter for the slots that a query of these keys sees. It sees places in queues only if it
    /// asks for places.
    fn shows(&self, keys: &KeyRange) -> impl Fn(&KeyHistory) -> bool + use<> {
        // In version 1 places are ordinary keys, and no key is hidden.
        let all = self.semantics() == 1 || asks_for_places(keys);
        move |slot| all || !is_place(&slot.key)
    }

    /// Returns a filter for the slots that the present caller may read.
    fn readable(&self) -> impl Fn(&KeyHistory) -> bool {
        let user = self.limits_of(self.served);
        move |slot| user.is_none_or(|user| user.sees(&slot.key))
    }

    /// Returns the existing keys of a range, in order.
    fn present(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = &KeyHistory> {
        self.present_ids(keys).map(|key_id| self.history.slot(key_id))
    }

    fn present_ids(&self, keys: &KeyRange) -> impl DoubleEndedIterator<Item = KeyId> {
        let shown = self.shows(keys);
        self.history.present(keys).filter(move |key_id| shown(self.history.slot(*key_id)))
    }

    /// Returns the past revision to read, or `None` for the present state. Refuses revisions that were
    /// compacted or are not reached yet.
    fn resolve_revision(&self, past: ReadAt) -> Result<Option<Revision>, StoreRefusal> {
        match past {
            ReadAt::Now => Ok(None),
            ReadAt::At(revision) if revision > self.revision() => {
                Err(StoreRefusal::Future { revision: self.revision() })
            }
            // A compaction keeps the versions that its own revision sees, so that revision can still be read.
            ReadAt::At(revision) if revision < self.compacted() => {
                Err(StoreRefusal::Compacted { revision: self.compacted() })
            }
            ReadAt::At(revision) => Ok(Some(revision)),
        }
    }

    /// Reads the keys of a range, at the present or a past revision.
    fn range(&self, range: &RangeQuery) -> Result<OperationResult, StoreRefusal> {
        let fits = |version: &KeyVersion| {
            let within = |bounds: Option<(u64, u64)>, what| {
                bounds.is_none_or(|(least, most)| least <= what && what <= most)
            };
            within(range.modified, version.mod_revision)
                && within(range.created, version.origin().create_revision)
        };
        let past = self.resolve_revision(range.past)?;
        // A single key needs no filter for rights: a caller who may not read it was denied before.
        if let KeyRange::One(key) = &range.keys {
            let slot = self.history.find(key).map(|key_id| self.history.slot(key_id));
            // The present is not `self.revision()`: a transaction must see the uncommitted changes of its
            // earlier steps.
            let version_at = slot.and_then(|slot| Some((slot, slot.at(past.unwrap_or(Revision::MAX))?)));
            let version_at = version_at.filter(|(_, version)| !version.is_deletion() && fits(version));
            return Ok(self.gather(range, version_at.into_iter()));
        }
        let readable = self.readable();
        // The present has an order of its own, without the deleted keys that history still holds.
        let Some(revision) = past else {
            let all =
                self.present(&range.keys).filter(|slot| readable(slot)).map(|slot| (slot, &slot.latest));
            return Ok(self.gather_sorted(range, all.filter(|pair| fits(pair.1))));
        };
        let shown = self.shows(&range.keys);
        let all = self.history.past(&range.keys, revision).filter(|(slot, _)| shown(slot) && readable(slot));
        Ok(self.gather_sorted(range, all.filter(|pair| fits(pair.1))))
    }

    fn gather_sorted<'a>(
        &self,
        range: &RangeQuery,
        matches: impl DoubleEndedIterator<Item = (&'a KeyHistory, &'a KeyVersion)>,
    ) -> OperationResult {
        let descends = range.sort.order == SortDirection::Descending;
        match range.sort.by {
            _ if range.count_only => self.gather(range, matches),
            // Keys come in their order, so a page costs only what it returns. Other orders must collect all
            // entries.
            EntryField::Key if descends => self.gather(range, matches.rev()),
            EntryField::Key => self.gather(range, matches),
            by => {
                let mut all: Vec<_> = matches.collect();
                // A stable sort, so that equal entries stay in the order of their keys in both directions.
                all.sort_by(|one, other| {
                    let order = compare_by(by, one, other);
                    if descends { order.reverse() } else { order }
                });
                self.gather(range, all.into_iter())
            }
        }
    }

    fn gather<'a>(
        &self,
        range: &RangeQuery,
        mut matches: impl Iterator<Item = (&'a KeyHistory, &'a KeyVersion)>,
    ) -> OperationResult {
        if range.count_only {
            let count = matches.count() as u64;
            return OperationResult::Range { entries: Vec::new(), more: false, count };
        }
        let limit = if range.limit == 0 { u64::MAX } else { range.limit };
        let (mut entries, mut bytes, mut more) = (Vec::new(), 0, false);
        for (slot, version) in matches.by_ref() {
            let entry = if range.keys_only { version.outline(&slot.key) } else { version.entry(&slot.key) };
            bytes += (entry.key.len() + entry.value.len()) as u64;
            // The first entry is returned whatever its size, or a client that reads page by page would never
            // get past it.
            let full = bytes > self.limits.answer_bytes_max && !entries.is_empty();
            if entries.len() as u64 >= limit || full {
                more = true;
                break;
            }
            entries.push(entry);
        }
        // A query with a limit wants one page and should not wait while all other entries are counted.
        let rest = if more && range.limit == 0 { 1 + matches.count() as u64 } else { u64::from(more) };
        let count = entries.len() as u64 + rest;
        OperationResult::Range { entries, more, count }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let holds = |version: &KeyVersion| compares(version, compare.is, &compare.expected);
        let mut there = self.present(&compare.keys).map(|slot| &slot.latest).peekable();
        if there.peek().is_none() {
            // As in etcd, a missing key has version, revisions and lease 0, which is how a transaction asks
            // that a key does not exist. It has no value, not even an empty one.
            let absent = KeyVersion::deletion(0);
            return !matches!(compare.expected, ComparedValue::Value(_)) && holds(&absent);
        }
        there.all(holds)
    }

    /// Returns the events of the watched keys from the watch's revision on.
    fn read_events(&self, watch: &WatchQuery) -> Result<CommandAnswer, StoreRefusal> {
        let from = if watch.from == 0 { self.revision() + 1 } else { watch.from };
        // The events before the compaction are gone, and an answer without them would hide that.
        if from < self.compacted() {
            return Err(StoreRefusal::Compacted { revision: self.compacted() });
        }
        let splits = mutant!(self, EventsSplitARevision);
        let fit = self.limits.answer_bytes_max;
        let (shown, readable) = (self.shows(&watch.keys), self.readable());
        let is_seen = |slot: &KeyHistory| shown(slot) && readable(slot);
        let (mut events, mut next) =
            self.history.events((&watch.keys, is_seen), from, watch.previous, fit, splits);
        for keys in self.places_watched(watch) {
            let (places, stopped_at) = self.history.events((&keys, &readable), from, watch.previous, fit, splits);
            events.extend(places.into_iter().map(as_ordinary_key));
            next = next.min(stopped_at);
        }
        if self.semantics() > 1 {
            // Each range of keys may have stopped at another revision. Events beyond the earliest one come
            // with the next answer, and would otherwise come twice.
            events.retain(|event| event.entry.mod_revision < next);
            // A stable sort: when a place has moved, its deletion stays before the event that sets it again.
            events.sort_by(|one, other| order_of(one).cmp(&order_of(other)));
        }
        Ok(CommandAnswer::Events { events, next })
    }

    /// Returns the ranges of the places that a client of version 1 watches by the prefix `name/`.
    fn places_watched(&self, watch: &WatchQuery) -> Vec<KeyRange> {
        match &watch.keys {
            KeyRange::Between(start, _)
                if watch.places && self.semantics() > 1 && KeyRange::prefix(start.clone()) == watch.keys =>
            {
                start.strip_suffix(b"/").map_or(Vec::new(), places_of)
            }
            _ => Vec::new(),
        }
    }
}

/// Leases.
impl Store {
    fn grant(
        &mut self,
        index: CommandTicket,
        lease: LeaseId,
        ttl: Duration,
        home: u64,
    ) -> Result<CommandAnswer, StoreRefusal> {
        if ttl.is_zero() || ttl > TTL_MAX {
            return Err(StoreRefusal::BadTtl);
        }
        if self.leases.contains(lease) {
            return Err(StoreRefusal::LeaseExists);
        }
        self.reserve_quota(LEASE_WEIGHT)?;
        // The index of the entry is the same on all members, and no other entry has it.
        let lease = if lease == 0 { self.leases.free_name(index) } else { lease };
        let terms = LeaseTerms { ttl, home, attachment: index };
        self.leases.all.insert(lease, StoreLease { terms, keys: BTreeSet::new(), owner: self.served.id });
        self.lease_changes.push(LeaseChange { lease, terms: Some(terms) });
        Ok(CommandAnswer::Granted { lease, attachment: index })
    }

    fn attach(
        &mut self,
        index: CommandTicket,
        lease: LeaseId,
        home: u64,
    ) -> Result<CommandAnswer, StoreRefusal> {
        let terms = &mut self.leases.all.get_mut(&lease).ok_or(StoreRefusal::LeaseNotFound)?.terms;
        // An expiry names the attachment that it ends. One that is already on its way now has no effect.
        (terms.home, terms.attachment) = (home, index);
        self.lease_changes.push(LeaseChange { lease, terms: Some(*terms) });
        Ok(CommandAnswer::Attached { attachment: index })
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Result<CommandAnswer, StoreRefusal> {
        // The lease goes first. So the commands that wait under it are told that it has ended, not that they
        // were released.
        let over = self.leases.all.remove(&lease).ok_or(StoreRefusal::LeaseNotFound)?;
        self.lease_changes.push(LeaseChange { lease, terms: None });
        let count = over.keys.len() as u64;
        for key in over.keys {
            self.delete(&KeyRange::One(key), false);
        }
        Ok(CommandAnswer::Revoked { count })
    }

    fn describe_lease(&self, lease: LeaseId) -> Result<CommandAnswer, StoreRefusal> {
        let lease = self.leases.all.get(&lease).ok_or(StoreRefusal::LeaseNotFound)?;
        let mut bytes = 0;
        let fits = |key: &&Bytes| {
            // Each key is preceded by its length, of 4 bytes.
            bytes += key.len() as u64 + 4;
            bytes <= self.limits.answer_bytes_max
        };
        Ok(CommandAnswer::Lease {
            ttl: lease.terms.ttl,
            keys: lease.keys.iter().take_while(fits).cloned().collect(),
        })
    }
}

/// Locks.
impl Store {
    /// Queues for a lock, an election or a permit. Returns `None` if the command has to wait for its turn.
    fn acquire(
        &mut self,
        index: CommandTicket,
        (name, purpose): (&Bytes, QueuePurpose),
        lease: LeaseId,
        value: &Bytes,
        wait: bool,
    ) -> Result<Option<CommandAnswer>, StoreRefusal> {
        // The lease is checked here, where its place is created, and no earlier: it may end while a command
        // is on its way.
        if !self.leases.contains(lease) && !mutant!(self, LockOfADeadLease) {
            return Err(StoreRefusal::LeaseNotFound);
        }
        let (key, purpose) = self.locks.place(&self.history, purpose, name, lease);
        let places = self.locks.places(&self.history, name, purpose);
        if purpose == QueuePurpose::Permit {
            let wanted = permits(value).ok_or(StoreRefusal::Malformed)?;
            // If each holder went by its own number, one program could let more in than another one expects.
            if let Some(permits) = places.permits().filter(|permits| *permits != wanted) {
                return Err(StoreRefusal::Permits { permits });
            }
        }
        let there = self.history.get(&key).map(|slot| &slot.latest);
        // A lease that acquires again keeps its place and its token. A new place gets the next revision, so
        // it is the youngest, and its token is greater than all before.
        let own = (there.map_or(self.revision() + 1, |place| place.origin().create_revision), key.clone());
        let ignored = match purpose {
            QueuePurpose::Reader => {
                mutant!(self, WaitingWriterIsOvertaken)
                    && places.barrier(purpose) != places.barrier(QueuePurpose::Writer)
            }
            QueuePurpose::Permit => mutant!(self, PermitsWithoutEnd),
            _ => false,
        };
        // The barrier itself holds, so only a place that is strictly younger has to wait.
        let barrier = places.barrier(purpose).filter(|barrier| own > **barrier && !ignored);
        let holder = barrier.map(|(token, _)| *token);
        // A failed attempt without waiting leaves no place, which would later get the lock unnoticed. A
        // repeated acquire changes nothing either, unless it brings another value.
        let stays_out = there.is_none() && holder.is_some() && !wait;
        if !stays_out && there.is_none_or(|place| place.value() != value || place.lease() != lease) {
            let before = there.map_or(0, KeyVersion::lease);
            self.reserve_quota((key.len() + value.len()) as u64 + LEASE_WEIGHT)?;
            self.set(&key, value, lease, before);
        }
        match holder {
            None => Ok(Some(CommandAnswer::Locked { key, token: own.0 })),
            Some(token) if !wait => Ok(Some(CommandAnswer::Held { token })),
            Some(_) => {
                // The entry that grants the lock will answer this command, which saves a round trip at each
                // hand-over.
                self.locks.wait(&self.history, name, key, lease, index);
                Ok(None)
            }
        }
    }

    fn release(&mut self, name: &[u8], lease: LeaseId) -> CommandAnswer {
        let mut was_queued = false;
        // A release names no purpose, so it deletes the lease's places for all of them.
        for key in self.locks.keys(name, lease).collect::<Vec<_>>() {
            was_queued |=
                matches!(self.delete(&KeyRange::One(key), false), OperationResult::Deleted { count: 1, .. });
        }
        CommandAnswer::Released { was_queued }
    }

    /// Gives each place that is an ordinary key a key of its own, with the same token, value and lease. The
    /// waiting commands move along; those whose key is no longer a place stop waiting. The ordinary key stays
    /// as long as the place does, because the holder may guard transactions by it, and because it may be a
    /// client's key that only looks like a place.
    pub(super) fn move_places(&mut self, semantics: u16) {
        let revision = self.revision() + 1;
        let place = |slot: &KeyHistory| {
            // The origin is kept, because its revision is the holder's token and decides the order of the
            // queue.
            let version = KeyVersion::new(revision, slot.latest.origin(), slot.latest.value());
            Some((place_of_version_1(&slot.key, version.value(), version.lease())?, version))
        };
        let places: Vec<(Bytes, KeyVersion)> = self.present(&KeyRange::all()).filter_map(place).collect();
        for (key, version) in places {
            let lease = version.lease();
            self.history.restore_version(&key, version);
            self.leases.moves(&key, 0, lease);
            self.changed_keys.extend(self.history.find(&key));
        }
        // The commit sees empty queues, and so ends no wait. The waits are added again below, under their new
        // keys.
        let queues = std::mem::replace(&mut self.locks, LockQueues::new(semantics)).queues;
        self.commit();
        let mut turns = Vec::new();
        for (name, queue) in queues {
            for waits in queue.waits.into_values() {
                let place = self.locks.keys(&name, waits.lease).find(|key| self.history.get(key).is_some());
                let Some(key) = place else {
                    // The key was detached from its lease, so it is no place any more.
                    turns.push(EndedWait::Gone { tickets: waits.tickets, lease: waits.lease });
                    continue;
                };
                for ticket in waits.tickets {
                    self.locks.wait(&self.history, &name, key.clone(), waits.lease, ticket);
                }
            }
            // Version 1 counts every key under the name as a place, so what a command waited for may be no
            // place now.
            self.locks.end_waits_of_holders(&name, false, &mut turns);
        }
        for turn in turns {
            self.answer_ended_wait(turn);
        }
    }

    /// When a place ends that was an ordinary key in version 1, deletes that ordinary key as well. The common
    /// creation revision identifies it: no other revision has created both a place and a key of that name.
    fn delete_ordinary_keys(&mut self) {
        // By index, because the loop appends to the list. It need not reach the appended keys.
        for at in 0..self.changed_keys.len() {
            let slot = self.history.slot(self.changed_keys[at]);
            let ended = slot.latest.is_deletion().then(|| QueuePlace::read(&slot.key)).flatten();
            let Some((place, before)) = ended.zip(slot.before()) else { continue };
            let Some(ordinary) = self.history.find(&place.ordinary_key()) else { continue };
            let (created, revision) = (before.origin().create_revision, self.revision() + 1);
            let KeyHistory { key, latest, .. } = self.history.slot(ordinary);
            // A key that this revision has changed already cannot get a second version in it.
            if latest.origin().create_revision == created && latest.mod_revision < revision {
                self.leases.moves(key, latest.lease(), 0);
                self.history.delete(revision, &[ordinary]);
                self.changed_keys.push(ordinary);
            }
        }
    }

    /// Queues the answers to the commands whose wait has ended.
    fn answer_ended_wait(&mut self, turn: EndedWait) {
        let (tickets, reply) = match turn {
            EndedWait::Holds { tickets, key, token } => (tickets, CommandAnswer::Locked { key, token }),
            // If the lease lives, its place was released or deleted. Otherwise the place has ended with the
            // lease.
            EndedWait::Gone { tickets, lease } if self.leases.contains(lease) => {
                (tickets, CommandAnswer::Released { was_queued: true })
            }
            EndedWait::Gone { tickets, .. } => (tickets, CommandAnswer::Refused(StoreRefusal::LeaseNotFound)),
        };
        let answer = StoreAnswer { revision: self.revision(), reply };
        self.woken.extend(tickets.into_iter().map(|ticket| (ticket, answer.clone())));
    }
}

#[inline]
fn encoded(response: MaybeAnswer<StoreAnswer>) -> MaybeAnswer {
    match response {
        MaybeAnswer::Now(answer) => MaybeAnswer::Now(answer.to_bytes()),
        MaybeAnswer::Later => MaybeAnswer::Later,
    }
}

/// Returns the event of a place with the ordinary key that the place had in version 1.
fn as_ordinary_key(mut event: KeyEvent) -> KeyEvent {
    for entry in std::iter::once(&mut event.entry).chain(&mut event.previous) {
        if let Some(place) = QueuePlace::read(&entry.key) {
            entry.key = place.ordinary_key();
        }
    }
    event
}

const fn order_of(event: &KeyEvent) -> (Revision, &Bytes) {
    (event.entry.mod_revision, &event.entry.key)
}

/// Refuses steps that set a key twice, or both set and delete it, because a key has only one change in a
/// revision. Deletions may overlap.
fn distinct(steps: &[StoreOperation]) -> Result<(), StoreRefusal> {
    let mut set: BTreeSet<&Bytes> = BTreeSet::new();
    for step in steps {
        if let StoreOperation::Put(put) = step
            && !set.insert(&put.key)
        {
            return Err(StoreRefusal::DuplicateKey);
        }
    }
    for step in steps {
        if let StoreOperation::Delete { keys, .. } = step
            && set.iter().any(|key| keys.contains(key))
        {
            return Err(StoreRefusal::DuplicateKey);
        }
    }
    Ok(())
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

fn compare_by(
    by: EntryField,
    one: &(&KeyHistory, &KeyVersion),
    other: &(&KeyHistory, &KeyVersion),
) -> std::cmp::Ordering {
    match by {
        EntryField::Key => one.0.key.cmp(&other.0.key),
        EntryField::Version => one.1.origin().count.cmp(&other.1.origin().count),
        EntryField::Created => one.1.origin().create_revision.cmp(&other.1.origin().create_revision),
        EntryField::Modified => one.1.mod_revision.cmp(&other.1.mod_revision),
        EntryField::Value => one.1.value().cmp(other.1.value()),
    }
}
