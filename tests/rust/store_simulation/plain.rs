//! A simple, slow model of the store, which keeps a map of all keys for every revision. It implements the
//! documentation of [`StoreCommand`], independently of the store's code.
//!
//! A *contender* is a lease's entry in the queue of a lock, election or semaphore.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::store::{
    CommandOutcome, CommandTicket, Compare, ComparedValue, Comparison, Contents, EntryField, EventKind,
    KeyEntry, KeyEvent, KeyRange, LeaseId, LeaseTerms, LockKind, OperationOutcome, Put, PutLease, RangeQuery,
    ReadAt, Revision, SortDirection, StoreAnswer, StoreCommand, StoreLimits, StoreOperation, StoreQuery,
    StoreRefusal, WatchQuery, contender_key, lock_key,
};

/// All keys at one revision.
type State = BTreeMap<Bytes, KeyEntry>;

/// A simple model of the store.
#[derive(Clone, Debug)]
pub struct Plain {
    /// The version of the semantics.
    semantics: u16,
    limits: StoreLimits,
    revision: Revision,
    compacted: Revision,
    alarm: bool,
    /// The keys at each revision. Revisions before `compacted` are deleted.
    states: BTreeMap<Revision, State>,
    /// The events of each revision. They are never deleted.
    events: BTreeMap<Revision, Vec<KeyEvent>>,
    leases: BTreeMap<LeaseId, LeaseTerms>,
    /// The time of the log, and how far it is ahead of the leader's clock, in milliseconds.
    time: u64,
    lead: u64,
    /// The deadlines of the leases without a holder.
    deadlines: BTreeMap<LeaseId, u64>,
    /// The acquires that are waiting in a queue.
    waits: Vec<Wait>,
    woken: Vec<(CommandTicket, StoreAnswer)>,
}

#[derive(Clone, Debug)]
struct Wait {
    name: Bytes,
    key: Bytes,
    lease: LeaseId,
    ticket: CommandTicket,
}

/// The bytes that each item adds to the store's size, besides its key and value.
const VERSION_WEIGHT: u64 = 64;
const LEASE_WEIGHT: u64 = 128;
const TICKET_WEIGHT: u64 = 64;

/// What is added to a key's deadline to give the `lease` of its entry.
const DEADLINE_MARK: u64 = 1 << 62;

impl Plain {
    /// Returns an empty store.
    pub fn new(limits: StoreLimits) -> Self {
        Self {
            semantics: 1,
            limits,
            revision: 1,
            compacted: 0,
            alarm: false,
            states: BTreeMap::from([(0, State::new()), (1, State::new())]),
            events: BTreeMap::new(),
            leases: BTreeMap::new(),
            time: 0,
            lead: 0,
            deadlines: BTreeMap::new(),
            waits: Vec::new(),
            woken: Vec::new(),
        }
    }

    /// Returns the version of the semantics.
    pub const fn semantics(&self) -> u16 {
        self.semantics
    }

    /// Returns the current revision.
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the revision before which the history is deleted.
    pub const fn compacted(&self) -> Revision {
        self.compacted
    }

    /// Returns the terms of a lease, or `None` if the lease does not exist.
    pub fn lease(&self, lease: LeaseId) -> Option<LeaseTerms> {
        self.leases.get(&lease).copied()
    }

    /// Returns all leases.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, LeaseTerms)> {
        self.leases.iter().map(|(id, terms)| (*id, *terms))
    }

    /// Returns the current keys.
    pub fn state(&self) -> &State {
        &self.states[&self.revision]
    }

    /// Returns the commands that have stopped waiting since the last call, with their answers, in the order
    /// of the log.
    pub fn take_woken(&mut self) -> Vec<(CommandTicket, StoreAnswer)> {
        let mut woken = std::mem::take(&mut self.woken);
        woken.sort_by_key(|(ticket, _)| *ticket);
        woken
    }

    /// Executes the command at `index` of the log. Returns `None` if the command waits.
    pub fn operate(&mut self, index: CommandTicket, command: &StoreCommand) -> Option<StoreAnswer> {
        // A command changes a copy, and `commit` derives the events from the difference. So commands need not
        // report their own events, as they do in the real store.
        let mut next = self.state().clone();
        let reply = self.reply(index, command, &mut next);
        self.commit(next);
        let reply = match reply {
            Ok(None) => return None,
            Ok(Some(reply)) => reply,
            Err(refusal) => CommandOutcome::Refused(refusal),
        };
        Some(StoreAnswer { revision: self.revision, reply })
    }

    /// Ends a lease that has expired, if it still has this attachment. Returns whether the lease was ended.
    pub fn expire(&mut self, lease: LeaseId, attachment: u64) -> bool {
        let is_match = self.lease(lease).is_some_and(|terms| terms.attachment == attachment);
        if is_match {
            let mut next = self.state().clone();
            self.revoke(lease, &mut next);
            self.commit(next);
        }
        is_match
    }

    /// Follows the leader's clock, and deletes what has expired.
    pub fn set_clock(&mut self, now: u64) {
        if self.semantics < 8 {
            return;
        }
        let slack = if self.semantics < 9 { 500 } else { 2_000 };
        if now + self.lead + slack < self.time {
            self.lead = self.time - now;
        }
        let is_first = self.time == 0;
        self.time = self.time.max(now + self.lead);
        for lease in self.leases.keys().copied().filter(|_| is_first).collect::<Vec<_>>() {
            self.adopt(lease);
        }
        let mut next = self.state().clone();
        next.retain(|_, entry| entry.lease < DEADLINE_MARK || entry.lease - DEADLINE_MARK > self.time);
        self.commit(next);
        let due = self.deadlines.iter().filter(|(_, deadline)| **deadline <= self.time);
        for (_, lease) in due.map(|(lease, deadline)| (*deadline, *lease)).collect::<BTreeSet<_>>() {
            self.expire(lease, self.leases[&lease].attachment);
        }
    }

    /// Answers a query. The answer to a watch contains all events, whatever their size.
    pub fn query(&self, query: &StoreQuery) -> StoreAnswer {
        let reply = match query {
            StoreQuery::Range(range) => self.range(range, self.state()).map(CommandOutcome::Done),
            StoreQuery::Holder(name) => {
                let entries: Vec<KeyEntry> = self.leader(name, self.state()).cloned().into_iter().collect();
                let count = entries.len() as u64;
                Ok(CommandOutcome::Done(OperationOutcome::Range { entries, more: false, count }))
            }
            StoreQuery::Lease(lease) => match self.lease(*lease) {
                Some(terms) => Ok(CommandOutcome::Lease { ttl: terms.ttl, keys: self.keys_that_fit(*lease) }),
                None => Err(StoreRefusal::LeaseNotFound),
            },
            StoreQuery::Leases => {
                let fit = self.limits.answer_bytes_max as usize / 8;
                Ok(CommandOutcome::Leases(self.leases.keys().take(fit).copied().collect()))
            }
            StoreQuery::Watch(watch) => self.watch_answer(watch),
            StoreQuery::ClockLead => Ok(CommandOutcome::ClockLead(self.lead)),
            StoreQuery::UndatedTime => Ok(CommandOutcome::UndatedTime(None)),
            StoreQuery::Identity => Ok(CommandOutcome::Identity(0)),
            // The model cannot know the digest of the store.
            StoreQuery::Status
            | StoreQuery::Tasks { .. }
            | StoreQuery::Links { .. }
            | StoreQuery::Queue { .. }
            | StoreQuery::RateLimit { .. } => Err(StoreRefusal::Malformed),
        };
        StoreAnswer { revision: self.revision, reply: reply.unwrap_or_else(CommandOutcome::Refused) }
    }

    /// Returns the replicated state.
    pub fn contents(&self) -> Contents {
        let leases = self.leases.iter().map(|(id, terms)| (*id, *terms, self.keys_of(*id)));
        let mut waits: BTreeMap<Bytes, (LeaseId, Vec<CommandTicket>)> = BTreeMap::new();
        for wait in &self.waits {
            let entry = waits.entry(wait.key.clone()).or_default();
            entry.0 = wait.lease;
            entry.1.push(wait.ticket);
        }
        Contents {
            semantics: self.semantics,
            revision: self.revision,
            compacted: self.compacted,
            alarm: self.alarm,
            versions: self.versions(),
            leases: leases.collect(),
            waits: waits.into_iter().map(|(key, (lease, tickets))| (key, lease, tickets)).collect(),
        }
    }

    /// Returns the size of the store, as it counts against the quota.
    pub fn bytes(&self) -> u64 {
        let weight = |entry: &KeyEntry| (entry.key.len() + entry.value.len()) as u64 + VERSION_WEIGHT;
        self.versions().iter().map(weight).sum::<u64>()
            + self.leases.len() as u64 * LEASE_WEIGHT
            + self.waits.len() as u64 * TICKET_WEIGHT
    }
}

impl Plain {
    fn reply(
        &mut self,
        index: CommandTicket,
        command: &StoreCommand,
        next: &mut State,
    ) -> Result<Option<CommandOutcome>, StoreRefusal> {
        if self.semantics < 8 && has_ttl(command) {
            return Err(StoreRefusal::Malformed);
        }
        Ok(Some(match command {
            StoreCommand::Put(put) => self.one(&StoreOperation::Put(put.clone()), next)?,
            StoreCommand::Delete { keys, previous } => {
                self.one(&StoreOperation::Delete { keys: keys.clone(), previous: *previous }, next)?
            }
            StoreCommand::Transaction { compares, success, failure } => {
                self.transact(compares, success, failure, next)?
            }
            StoreCommand::CompareAndSwap { key, expected, value, lease } => {
                let previous = next.get(key).cloned();
                let swaps = match (&previous, expected) {
                    (None, None) => true,
                    (Some(entry), Some(expected)) => compare(entry, expected) == Ordering::Equal,
                    _ => false,
                };
                let step = match value {
                    Some(value) => {
                        StoreOperation::Put(Put { lease: *lease, ..Put::new(key.clone(), value.clone()) })
                    }
                    None => StoreOperation::Delete { keys: KeyRange::One(key.clone()), previous: false },
                };
                // An invalid step is refused even if the comparison fails.
                self.admit(&step, next)?;
                if swaps {
                    self.one(&step, next)?;
                }
                CommandOutcome::Swapped { swapped: swaps, previous }
            }
            StoreCommand::Grant { lease, ttl, home } => self.grant(index, *lease, *ttl, *home)?,
            StoreCommand::Revoke { lease } => {
                self.lease(*lease).ok_or(StoreRefusal::LeaseNotFound)?;
                CommandOutcome::Revoked { count: self.revoke(*lease, next) }
            }
            StoreCommand::Attach { lease, home } => {
                let terms = self.leases.get_mut(lease).ok_or(StoreRefusal::LeaseNotFound)?;
                *terms = LeaseTerms { ttl: terms.ttl, home: *home, attachment: index };
                CommandOutcome::Attached { attachment: index }
            }
            StoreCommand::Compact { revision } => {
                if *revision > self.revision {
                    return Err(StoreRefusal::Future { revision: self.revision });
                }
                if *revision > self.compacted {
                    self.compact(*revision);
                    self.recover_after_compaction();
                } else if self.semantics < 5 || *revision < self.revision {
                    return Err(StoreRefusal::Compacted { revision: self.compacted });
                }
                CommandOutcome::Compacted { revision: *revision }
            }
            StoreCommand::Acquire { name, lease, value, wait } => {
                let lock_kind =
                    if value.is_empty() || self.semantics == 1 { LockKind::Any } else { LockKind::Election };
                return self.acquire(index, (name, lock_kind), *lease, value, *wait, next);
            }
            StoreCommand::AcquireFor { .. } if self.semantics == 1 => return Err(StoreRefusal::Malformed),
            StoreCommand::AcquireFor { lock_kind, .. }
                if self.semantics == 2 && !OF_VERSION_2.contains(lock_kind) =>
            {
                return Err(StoreRefusal::Malformed);
            }
            StoreCommand::AcquireFor { lock_kind, name, lease, value, wait } => {
                return self.acquire(index, (name, *lock_kind), *lease, value, *wait, next);
            }
            StoreCommand::Release { name, lease } => {
                let gone =
                    LOCK_KINDS.map(|lock_kind| next.remove(&self.key(lock_kind, name, *lease)).is_some());
                CommandOutcome::Released { was_queued: gone.contains(&true) }
            }
            StoreCommand::Disarm => {
                if self.bytes() >= self.limits.quota {
                    return Err(StoreRefusal::Quota { limit: self.limits.quota });
                }
                self.alarm = false;
                CommandOutcome::Disarmed
            }
            StoreCommand::TimeToLive(key) => {
                let lease = next.get(key).map(|entry| entry.lease);
                let own = lease.and_then(|lease| lease.checked_sub(DEADLINE_MARK));
                let deadline = own.or_else(|| self.deadlines.get(&lease?).copied());
                let left = deadline.map(|deadline| Duration::from_millis(deadline - self.time));
                let left = left.or_else(|| Some(self.leases.get(&lease?)?.ttl));
                CommandOutcome::TimeToLive { exists: lease.is_some(), left }
            }
            StoreCommand::Claim { .. }
            | StoreCommand::TakeItem { .. }
            | StoreCommand::AddItems { .. }
            | StoreCommand::Queue { .. }
            | StoreCommand::ExchangeItems { .. }
            | StoreCommand::ReturnItem { .. }
            | StoreCommand::HeldItems { .. } => unreachable!("the model of claims is in test_claims.py"),
            StoreCommand::RateLimit { .. } => unreachable!("rate limits are checked in time/rate_limits.rs"),
            StoreCommand::PutMany(_) => unreachable!("a batch is compared with single puts in callers.rs"),
        }))
    }

    /// Makes `next` the current state. Any differences from the previous state form one new revision.
    fn commit(&mut self, mut next: State) {
        let before = self.state();
        let revision = self.revision + 1;
        // Deleting a contender also deletes the ordinary key that it had in version 1.
        let gone: Vec<_> = before.iter().filter(|(key, _)| !next.contains_key(*key)).collect();
        for (key, entry) in gone {
            let Some((_, name, lease)) = read_contender(key).filter(|_| self.semantics > 1) else { continue };
            let ordinary = [name, b"/", lease].concat();
            let is_match = |other: &KeyEntry| {
                other.create_revision == entry.create_revision && other.mod_revision < revision
            };
            if next.get(&ordinary[..]).is_some_and(is_match) {
                next.remove(&ordinary[..]);
            }
        }
        let keys: BTreeSet<&Bytes> = before.keys().chain(next.keys()).collect();
        let mut events = Vec::new();
        for key in keys {
            let (was, is) = (before.get(key), next.get(key));
            match is {
                Some(entry) if entry.mod_revision == revision => {
                    let (entry, previous) = (entry.clone(), was.cloned());
                    events.push(KeyEvent { kind: EventKind::Put, entry, previous });
                }
                None => events.push(KeyEvent {
                    kind: EventKind::Delete,
                    entry: deletion(key, revision),
                    previous: was.cloned(),
                }),
                Some(_) => {}
            }
        }
        // A command that changes no key creates no revision.
        if events.is_empty() {
            return;
        }
        self.revision = revision;
        self.events.insert(revision, events);
        self.states.insert(revision, next);
        self.wake();
        let keeps = self.limits.revisions_max;
        if keeps > 0 && self.revision - self.compacted > keeps {
            self.compact(self.revision - keeps);
        }
    }

    fn wake(&mut self) {
        let state = self.state();
        let (mut still, mut woken) = (Vec::new(), Vec::new());
        for wait in &self.waits {
            let reply = match state.get(&wait.key) {
                Some(entry) if self.is_holder(&wait.name, entry, state) => {
                    CommandOutcome::Locked { key: wait.key.clone(), token: entry.create_revision }
                }
                Some(_) => {
                    still.push(wait.clone());
                    continue;
                }
                // The contender is gone. If its lease is still there, the contender was released or deleted.
                None if self.lease(wait.lease).is_some() => CommandOutcome::Released { was_queued: true },
                None => CommandOutcome::Refused(StoreRefusal::LeaseNotFound),
            };
            woken.push((wait.ticket, StoreAnswer { revision: self.revision, reply }));
        }
        self.waits = still;
        self.woken.extend(woken);
    }

    fn compact(&mut self, revision: Revision) {
        self.compacted = revision;
        self.states.retain(|other, _| *other >= revision);
    }

    /// Whether a store of this size clears its alarm.
    fn has_room(&self, bytes: u64) -> bool {
        let StoreLimits { quota, request_bytes_max, .. } = self.limits;
        self.semantics >= 8 && bytes + (quota / 16).min(request_bytes_max + LEASE_WEIGHT) <= quota
    }

    /// A store that is full only of the latest deletions adds an empty revision, and compacts that.
    fn recover_after_compaction(&mut self) {
        if self.compacted == self.revision && self.limits.quota < StoreLimits::default().quota {
            let mut emptied = self.clone();
            emptied.revision += 1;
            emptied.states.insert(emptied.revision, self.state().clone());
            emptied.compact(emptied.revision);
            if !self.has_room(self.bytes()) && self.has_room(emptied.bytes()) {
                *self = emptied;
            }
        }
        self.alarm = self.alarm && !self.has_room(self.bytes());
    }

    /// Returns each version of a key that the history must still contain: those visible at the compacted
    /// revision, and those written at or after it.
    fn versions(&self) -> Vec<KeyEntry> {
        let base = self.states.get(&self.compacted).into_iter().flat_map(BTreeMap::values);
        let since = self.events.range(self.compacted..).flat_map(|(_, events)| events);
        let all = base.chain(since.map(|event| &event.entry));
        let sorted: BTreeMap<(Bytes, Revision), KeyEntry> =
            all.map(|entry| ((entry.key.clone(), entry.mod_revision), entry.clone())).collect();
        sorted.into_values().collect()
    }
}

/// Commands on keys.
impl Plain {
    fn one(&mut self, step: &StoreOperation, next: &mut State) -> Result<CommandOutcome, StoreRefusal> {
        self.admit(step, next)?;
        self.make_room(std::slice::from_ref(step))?;
        Ok(CommandOutcome::Done(self.step(step, next)?))
    }

    fn transact(
        &mut self,
        compares: &[Compare],
        success: &[StoreOperation],
        failure: &[StoreOperation],
        next: &mut State,
    ) -> Result<CommandOutcome, StoreRefusal> {
        let limit = self.limits.operations_max;
        for count in [compares.len() as u64, success.len() as u64, failure.len() as u64] {
            if count > limit {
                return Err(StoreRefusal::TooMany { count, limit });
            }
        }
        // Check both branches, so that a duplicate key is refused whichever one is taken.
        for branch in [success, failure] {
            for (at, step) in branch.iter().enumerate() {
                let StoreOperation::Put(put) = step else { continue };
                let clashes = |(other, step): (usize, &StoreOperation)| match step {
                    StoreOperation::Put(again) => other != at && again.key == put.key,
                    StoreOperation::Delete { keys, .. } => keys.contains(&put.key),
                    StoreOperation::Range(_) => false,
                };
                if branch.iter().enumerate().any(clashes) {
                    return Err(StoreRefusal::DuplicateKey);
                }
            }
        }
        let succeeded = compares.iter().all(|compare| self.holds(compare, next));
        let steps = if succeeded { success } else { failure };
        // All steps are validated before the first one runs, so a refusal leaves nothing half done.
        for step in steps {
            self.admit(step, next)?;
        }
        self.make_room(steps)?;
        let results: Result<Vec<OperationOutcome>, StoreRefusal> =
            steps.iter().map(|step| self.step(step, next)).collect();
        Ok(CommandOutcome::Transaction { succeeded, results: results? })
    }

    fn admit(&self, step: &StoreOperation, next: &State) -> Result<(), StoreRefusal> {
        match step {
            StoreOperation::Put(Put { key, value, lease, .. }) => {
                if key.is_empty() {
                    return Err(StoreRefusal::EmptyKey);
                }
                if self.semantics > 1 && key.starts_with(QUEUES_PREFIX) {
                    return Err(StoreRefusal::ReservedKey);
                }
                if matches!(*lease, PutLease::With(lease) if lease != 0 && self.lease(lease).is_none()) {
                    return Err(StoreRefusal::LeaseNotFound);
                }
                if *lease == PutLease::For(Duration::ZERO) {
                    return Err(StoreRefusal::BadTtl);
                }
                let keeps = value.is_none() || *lease == PutLease::Keep;
                if keeps && !next.contains_key(key) { Err(StoreRefusal::KeyNotFound) } else { Ok(()) }
            }
            StoreOperation::Delete { keys, previous } => {
                let gone = next.values().filter(|entry| *previous && self.selects(keys, entry));
                let bytes = gone.map(|entry| (entry.key.len() + entry.value.len()) as u64).sum();
                let limit = self.limits.answer_bytes_max;
                if bytes > limit { Err(StoreRefusal::TooLarge { bytes, limit }) } else { Ok(()) }
            }
            StoreOperation::Range(range) => self.past(range.past, next).map(|_| ()),
        }
    }

    fn make_room(&mut self, steps: &[StoreOperation]) -> Result<(), StoreRefusal> {
        let mut bytes = 0;
        for step in steps {
            if let StoreOperation::Put(put) = step {
                bytes += (put.key.len() + put.value.as_ref().map_or(0, Bytes::len)) as u64 + LEASE_WEIGHT;
            }
        }
        self.add(bytes)
    }

    fn add(&mut self, bytes: u64) -> Result<(), StoreRefusal> {
        let limit = self.limits.quota;
        if bytes == 0 {
            return Ok(());
        }
        // No test comes near the default quota, and computing the size is slow.
        let full = limit < StoreLimits::default().quota && self.bytes() + bytes > limit;
        self.alarm = self.alarm && !self.has_room(self.bytes());
        if !self.alarm && !full {
            return Ok(());
        }
        self.alarm = true;
        Err(StoreRefusal::Quota { limit })
    }

    fn step(&self, step: &StoreOperation, next: &mut State) -> Result<OperationOutcome, StoreRefusal> {
        match step {
            StoreOperation::Put(put) => {
                let previous = next.get(&put.key).cloned();
                self.set(put, next);
                Ok(OperationOutcome::Put { previous: previous.filter(|_| put.previous) })
            }
            StoreOperation::Delete { keys, previous } => {
                let gone: Vec<KeyEntry> =
                    next.values().filter(|entry| self.selects(keys, entry)).cloned().collect();
                next.retain(|_, entry| !self.selects(keys, entry));
                let count = gone.len() as u64;
                Ok(OperationOutcome::Deleted { count, previous: if *previous { gone } else { Vec::new() } })
            }
            StoreOperation::Range(range) => self.range(range, next),
        }
    }

    fn set(&self, put: &Put, next: &mut State) {
        let revision = self.revision + 1;
        let before = next.get(&put.key);
        let entry = KeyEntry {
            key: put.key.clone(),
            value: put.value.clone().or_else(|| before.map(|entry| entry.value.clone())).unwrap_or_default(),
            create_revision: before.map_or(revision, |entry| entry.create_revision),
            mod_revision: revision,
            version: before.map_or(1, |entry| entry.version + 1),
            lease: match put.lease {
                PutLease::None => 0,
                PutLease::With(lease) => lease,
                PutLease::Keep => before.map_or(0, |entry| entry.lease),
                PutLease::For(ttl) => DEADLINE_MARK + self.time + ttl.as_millis() as u64,
            },
        };
        next.insert(put.key.clone(), entry);
    }
}

/// Queries.
impl Plain {
    fn past<'a>(&'a self, past: ReadAt, present: &'a State) -> Result<&'a State, StoreRefusal> {
        match past {
            ReadAt::Now => Ok(present),
            ReadAt::At(revision) if revision > self.revision => {
                Err(StoreRefusal::Future { revision: self.revision })
            }
            ReadAt::At(revision) => {
                self.states.get(&revision).ok_or(StoreRefusal::Compacted { revision: self.compacted })
            }
        }
    }

    fn range(&self, range: &RangeQuery, present: &State) -> Result<OperationOutcome, StoreRefusal> {
        let within = |bounds: Option<(u64, u64)>, what: u64| {
            bounds.is_none_or(|(least, most)| (least..=most).contains(&what))
        };
        let mut matches: Vec<KeyEntry> = self
            .past(range.past, present)?
            .values()
            .filter(|entry| self.selects(&range.keys, entry))
            .filter(|entry| within(range.modified, entry.mod_revision))
            .filter(|entry| within(range.created, entry.create_revision))
            .cloned()
            .collect();
        let count = matches.len() as u64;
        if range.count_only {
            return Ok(OperationOutcome::Range { entries: Vec::new(), more: false, count });
        }
        matches.sort_by(|one, other| {
            let order = match range.sort.by {
                EntryField::Key => one.key.cmp(&other.key),
                EntryField::Version => one.version.cmp(&other.version),
                EntryField::Created => one.create_revision.cmp(&other.create_revision),
                EntryField::Modified => one.mod_revision.cmp(&other.mod_revision),
                EntryField::Value => one.value.cmp(&other.value),
            };
            if range.sort.order == SortDirection::Descending { order.reverse() } else { order }
        });
        let mut entries: Vec<KeyEntry> = Vec::new();
        let mut bytes = 0;
        for mut entry in matches {
            if range.keys_only {
                entry.value = Bytes::new();
            }
            bytes += (entry.key.len() + entry.value.len()) as u64;
            // The first entry is returned whatever its size, so that paging always advances.
            let full = bytes > self.limits.answer_bytes_max && !entries.is_empty();
            if full || (range.limit > 0 && entries.len() as u64 == range.limit) {
                break;
            }
            entries.push(entry);
        }
        let more = (entries.len() as u64) < count;
        // With a limit, all remaining entries count as one.
        let count = if range.limit > 0 { entries.len() as u64 + u64::from(more) } else { count };
        Ok(OperationOutcome::Range { entries, more, count })
    }

    fn watch_answer(&self, watch: &WatchQuery) -> Result<CommandOutcome, StoreRefusal> {
        let from = if watch.from == 0 { self.revision + 1 } else { watch.from };
        if from < self.compacted {
            return Err(StoreRefusal::Compacted { revision: self.compacted });
        }
        // Previous values are known only as far back as the history goes.
        let known = |entry: &KeyEntry| watch.previous && self.knows(entry);
        let events = self.events_of(watch, from, Revision::MAX, known);
        Ok(CommandOutcome::Events { events, next: from.max(self.revision + 1) })
    }

    /// Returns a watch's events for the revisions from `from` up to `before` (exclusive), including compacted
    /// ones. `known` decides which previous values are included.
    pub fn events_of(
        &self,
        watch: &WatchQuery,
        from: Revision,
        before: Revision,
        known: impl Fn(&KeyEntry) -> bool,
    ) -> Vec<KeyEvent> {
        let mut visible = Vec::new();
        for event in self.events.range(from..before.max(from)).flat_map(|(_, events)| {
            let contenders = events.iter().filter(|event| event.entry.key.starts_with(QUEUES_PREFIX));
            let others = events.iter().filter(|event| !event.entry.key.starts_with(QUEUES_PREFIX));
            others.chain(contenders)
        }) {
            let mut event = KeyEvent { previous: event.previous.clone().filter(&known), ..event.clone() };
            if self.selects(&watch.keys, &event.entry) {
                visible.push(event);
            } else if let Some((lock_kind, name, lease)) = read_contender(&event.entry.key)
                && OF_VERSION_2.contains(&lock_kind)
                && watch.places
                && self.semantics > 1
                && watch.keys == KeyRange::prefix([name, b"/"].concat().into())
            {
                // A client that watches an election as in version 1 sees its contenders under their version 1
                // keys.
                let key: Bytes = [name, b"/", lease].concat().into();
                event.entry.key.clone_from(&key);
                if let Some(previous) = &mut event.previous {
                    previous.key = key;
                }
                visible.push(event);
            }
        }
        visible.sort_by(|one, other| {
            (one.entry.mod_revision, &one.entry.key).cmp(&(other.entry.mod_revision, &other.entry.key))
        });
        visible
    }

    /// Returns whether a query of these keys returns this entry.
    pub fn selects(&self, keys: &KeyRange, entry: &KeyEntry) -> bool {
        let asks_for_contenders = match keys {
            KeyRange::One(_) => true,
            KeyRange::Between(start, _) | KeyRange::From(start) => start.starts_with(QUEUES_PREFIX),
        };
        keys.contains(&entry.key)
            && (self.semantics == 1 || asks_for_contenders || !entry.key.starts_with(QUEUES_PREFIX))
    }

    /// Returns whether the history still contains this version of the key.
    pub fn knows(&self, entry: &KeyEntry) -> bool {
        let base = self.states.get(&self.compacted);
        entry.mod_revision >= self.compacted || base.is_some_and(|state| state.get(&entry.key) == Some(entry))
    }
}

/// Leases and locks.
impl Plain {
    fn grant(
        &mut self,
        index: CommandTicket,
        lease: LeaseId,
        ttl: Duration,
        home: u64,
    ) -> Result<CommandOutcome, StoreRefusal> {
        if ttl.is_zero() || ttl > Duration::from_hours(100 * 365 * 24) {
            return Err(StoreRefusal::BadTtl);
        }
        if self.leases.contains_key(&lease) {
            return Err(StoreRefusal::LeaseExists);
        }
        self.add(LEASE_WEIGHT)?;
        let mut name = lease;
        if name == 0 {
            name = index.max(1);
            while self.leases.contains_key(&name) {
                name += 1;
            }
        }
        self.leases.insert(name, LeaseTerms { ttl, home, attachment: index });
        self.adopt(name);
        Ok(CommandOutcome::Granted { lease: name, attachment: index })
    }

    /// Gives a lease a deadline if it has no holder, and the log has a time.
    fn adopt(&mut self, lease: LeaseId) {
        let LeaseTerms { ttl, home, .. } = self.leases[&lease];
        if home == LeaseTerms::NO_HOLDER && self.time > 0 {
            self.deadlines.insert(lease, self.time + ttl.as_millis() as u64);
        }
    }

    fn revoke(&mut self, lease: LeaseId, next: &mut State) -> u64 {
        let before = next.len();
        next.retain(|_, entry| entry.lease != lease);
        self.leases.remove(&lease);
        self.deadlines.remove(&lease);
        (before - next.len()) as u64
    }

    fn keys_of(&self, lease: LeaseId) -> Vec<Bytes> {
        self.state().values().filter(|entry| entry.lease == lease).map(|entry| entry.key.clone()).collect()
    }

    fn keys_that_fit(&self, lease: LeaseId) -> Vec<Bytes> {
        let mut keys = self.keys_of(lease);
        while keys.iter().map(|key| key.len() as u64 + 4).sum::<u64>() > self.limits.answer_bytes_max {
            keys.pop();
        }
        keys
    }

    /// Returns the key of a lease's contender in a queue.
    fn key(&self, lock_kind: LockKind, name: &[u8], lease: LeaseId) -> Bytes {
        if self.semantics == 1 { lock_key(name, lease) } else { contender_key(lock_kind, name, lease) }
    }

    /// Returns all contenders under a name, each with its lock kind.
    fn contenders<'a>(
        &self,
        name: &'a [u8],
        state: &'a State,
    ) -> impl Iterator<Item = (LockKind, &'a KeyEntry)> + use<'a> {
        let (first, under) = (self.semantics == 1, [name, b"/"].concat());
        state.values().filter_map(move |entry| {
            if first {
                return entry.key.starts_with(&under).then_some((LockKind::Any, entry));
            }
            let (lock_kind, of, _) = read_contender(&entry.key)?;
            (of == name).then_some((lock_kind, entry))
        })
    }

    /// Returns the token of the contender that blocks `contender`, or `None` if `contender` holds the lock.
    fn ahead(&self, name: &[u8], contender: &KeyEntry, state: &State) -> Option<Revision> {
        let lock_kind = self.lock_kind_of(&contender.key);
        let age = |entry: &KeyEntry| (entry.create_revision, entry.key.clone());
        let excluding = self.contenders(name, state).filter(|(other, _)| excludes(*other, lock_kind));
        let mut older: Vec<_> =
            excluding.map(|(_, entry)| age(entry)).filter(|of| *of < age(contender)).collect();
        older.sort();
        let room = if lock_kind == LockKind::Permit { permits(&contender.value).unwrap_or(0) } else { 1 };
        // A contender holds the lock if fewer than `room` older contenders exclude it.
        older.get(room as usize - 1).map(|(token, _)| *token)
    }

    fn lock_kind_of(&self, key: &[u8]) -> LockKind {
        if self.semantics == 1 {
            LockKind::Any
        } else {
            read_contender(key).map_or(LockKind::Any, |(lock_kind, ..)| lock_kind)
        }
    }

    /// Returns whether no earlier contender excludes this one.
    fn is_holder(&self, name: &[u8], entry: &KeyEntry, state: &State) -> bool {
        self.ahead(name, entry, state).is_none()
    }

    /// Returns the contender of the leader. In version 1, and for clients of that version, locks are elections.
    pub fn leader<'a>(&self, name: &'a [u8], state: &'a State) -> Option<&'a KeyEntry> {
        let may_lead = |lock_kind| [LockKind::Any, LockKind::Election].contains(&lock_kind);
        let mut contenders = self.contenders(name, state).filter(|(lock_kind, _)| may_lead(*lock_kind));
        contenders.find(|(_, entry)| self.is_holder(name, entry, state)).map(|(_, entry)| entry)
    }

    fn acquire(
        &mut self,
        index: CommandTicket,
        (name, lock_kind): (&Bytes, LockKind),
        lease: LeaseId,
        value: &Bytes,
        wait: bool,
        next: &mut State,
    ) -> Result<Option<CommandOutcome>, StoreRefusal> {
        self.lease(lease).ok_or(StoreRefusal::LeaseNotFound)?;
        // A lease keeps an existing contender whose lock kind is the same or, through `Any`, may be the same.
        let may_be_same = |other: &LockKind| {
            *other == lock_kind || [*other, lock_kind].contains(&LockKind::Any) && excludes(*other, lock_kind)
        };
        let mut existing =
            LOCK_KINDS.into_iter().filter(may_be_same).map(|other| self.key(other, name, lease));
        let key =
            existing.find(|key| next.contains_key(key)).unwrap_or_else(|| self.key(lock_kind, name, lease));
        if lock_kind == LockKind::Permit {
            let wanted = permits(value).ok_or(StoreRefusal::Malformed)?;
            let mut users = self.contenders(name, next).filter(|(other, _)| *other == lock_kind);
            let present = users.next().and_then(|(_, entry)| permits(&entry.value));
            if let Some(permits) = present.filter(|present| *present != wanted) {
                return Err(StoreRefusal::Permits { permits });
            }
        }
        let new = KeyEntry { value: value.clone(), create_revision: self.revision + 1, ..deletion(&key, 0) };
        let contender = next.get(&key).cloned().unwrap_or(new);
        let ahead = self.ahead(name, &contender, next);
        if let (None, false, Some(token)) = (next.get(&key), wait, ahead) {
            return Ok(Some(CommandOutcome::Held { token }));
        }
        let is_unchanged = |entry: &KeyEntry| entry.value == *value && entry.lease == lease;
        if !next.get(&key).is_some_and(is_unchanged) {
            self.add((key.len() + value.len()) as u64 + LEASE_WEIGHT)?;
            self.set(&Put { lease: PutLease::With(lease), ..Put::new(key.clone(), value.clone()) }, next);
        }
        match ahead {
            None => Ok(Some(CommandOutcome::Locked { key, token: contender.create_revision })),
            Some(token) if !wait => Ok(Some(CommandOutcome::Held { token })),
            Some(_) => {
                self.waits.push(Wait { name: name.clone(), key, lease, ticket: index });
                Ok(None)
            }
        }
    }

    /// Switches to newer semantics, which all members support. On leaving version 1, each contender gets a key in
    /// the reserved range in addition to its ordinary key.
    pub fn upgrade(&mut self, semantics: u16) {
        if self.semantics > 1 || semantics <= self.semantics {
            self.semantics = self.semantics.max(semantics);
            return;
        }
        self.limits.revisions_max = 0;
        let mut next = self.state().clone();
        for (key, entry) in self.state() {
            let name = key.strip_suffix(format!("/{:x}", entry.lease).as_bytes());
            if let Some(name) = name.filter(|_| entry.lease != 0) {
                let lock_kind = if entry.value.is_empty() { LockKind::Any } else { LockKind::Election };
                let key = contender_key(lock_kind, name, entry.lease);
                next.insert(key.clone(), KeyEntry { key, mod_revision: self.revision + 1, ..entry.clone() });
            }
        }
        for wait in &mut self.waits {
            let keys = LOCK_KINDS.map(|lock_kind| contender_key(lock_kind, &wait.name, wait.lease));
            if let Some(key) = keys.into_iter().find(|key| next.contains_key(key)) {
                wait.key = key;
            }
        }
        self.semantics = semantics;
        // A key without a lease is no longer a contender, so commands that wait for one stop waiting.
        let waits = std::mem::take(&mut self.waits).into_iter();
        let (waits, gone): (Vec<_>, Vec<_>) = waits.partition(|wait| wait.key.starts_with(QUEUES_PREFIX));
        self.waits = waits;
        self.commit(next);
        self.wake();
        for wait in gone {
            let reply = match self.lease(wait.lease) {
                Some(_) => CommandOutcome::Released { was_queued: true },
                None => CommandOutcome::Refused(StoreRefusal::LeaseNotFound),
            };
            self.woken.push((wait.ticket, StoreAnswer { revision: self.revision, reply }));
        }
    }

    fn holds(&self, compared: &Compare, state: &State) -> bool {
        let holds = |entry: &KeyEntry| {
            let order = compare(entry, &compared.expected);
            match compared.is {
                Comparison::Equal => order == Ordering::Equal,
                Comparison::NotEqual => order != Ordering::Equal,
                Comparison::Greater => order == Ordering::Greater,
                Comparison::Less => order == Ordering::Less,
            }
        };
        let existing: Vec<&KeyEntry> =
            state.values().filter(|entry| self.selects(&compared.keys, entry)).collect();
        // A missing key has 0 as its version, revisions and lease, but no value: every comparison of values
        // fails.
        if existing.is_empty() {
            return !matches!(compared.expected, ComparedValue::Value(_))
                && holds(&deletion(&Bytes::new(), 0));
        }
        existing.into_iter().all(holds)
    }
}

const OF_VERSION_2: [LockKind; 3] = [LockKind::Any, LockKind::Lock, LockKind::Election];
const LOCK_KINDS: [LockKind; 6] =
    [LockKind::Any, LockKind::Lock, LockKind::Election, LockKind::Reader, LockKind::Writer, LockKind::Permit];

/// Returns whether contenders for these two lock kinds exclude each other.
pub(super) fn excludes(one: LockKind, other: LockKind) -> bool {
    use LockKind::{Any, Election, Lock, Reader, Writer};
    match (one, other) {
        (Reader, Reader) => false,
        (Reader | Writer, Reader | Writer) | (Any, Lock | Election) | (Lock | Election, Any) => true,
        _ => one == other,
    }
}

/// Parses the number of permits from the value of a semaphore's contender.
pub(super) fn permits(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok().filter(|permits| *permits > 0)
}

/// The prefix of all contenders, from version 2 of the semantics on.
const QUEUES_PREFIX: &[u8] = b"\0queue/";

/// Parses the key of a contender into its lock kind, its name, and its lease in hexadecimal digits.
pub(super) fn read_contender(key: &[u8]) -> Option<(LockKind, &[u8], &[u8])> {
    let rest = key.strip_prefix(QUEUES_PREFIX)?;
    let kinds: [(&[u8], _); 6] = [
        (b"any/", LockKind::Any),
        (b"lock/", LockKind::Lock),
        (b"election/", LockKind::Election),
        (b"reader/", LockKind::Reader),
        (b"writer/", LockKind::Writer),
        (b"permit/", LockKind::Permit),
    ];
    let (rest, lock_kind) =
        kinds.into_iter().find_map(|(kind, lock_kind)| Some((rest.strip_prefix(kind)?, lock_kind)))?;
    let end = rest.iter().rposition(|byte| *byte == 0)?;
    Some((lock_kind, &rest[..end], &rest[end + 1..]))
}

/// Returns whether a command sets or reads the time to live of a key.
fn has_ttl(command: &StoreCommand) -> bool {
    let expires =
        |step: &StoreOperation| matches!(step, StoreOperation::Put(Put { lease: PutLease::For(_), .. }));
    match command {
        StoreCommand::Put(Put { lease, .. }) | StoreCommand::CompareAndSwap { lease, .. } => {
            matches!(lease, PutLease::For(_))
        }
        StoreCommand::Transaction { success, failure, .. } => success.iter().chain(failure).any(expires),
        _ => matches!(command, StoreCommand::TimeToLive(_)),
    }
}

fn deletion(key: &Bytes, revision: Revision) -> KeyEntry {
    KeyEntry {
        key: key.clone(),
        value: Bytes::new(),
        create_revision: 0,
        mod_revision: revision,
        version: 0,
        lease: 0,
    }
}

fn compare(entry: &KeyEntry, expected: &ComparedValue) -> Ordering {
    match expected {
        ComparedValue::Value(value) => entry.value.cmp(value),
        ComparedValue::Version(version) => entry.version.cmp(version),
        ComparedValue::Created(revision) => entry.create_revision.cmp(revision),
        ComparedValue::Modified(revision) => entry.mod_revision.cmp(revision),
        ComparedValue::Lease(lease) => entry.lease.cmp(lease),
    }
}
