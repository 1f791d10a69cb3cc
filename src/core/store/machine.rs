//! The store: executes commands and answers queries.

mod claims;
mod exchange;
mod keys;
mod migration;
mod queues;
mod reads;

use std::collections::BTreeMap;

use bytes::Bytes;

pub use exchange::BATCH_ITEMS_MAX;

use super::audit::AuditTrail;
use super::callers::{CallerHeader, ServedUser};
use super::contenders::lock_kind_of_version_1;
use super::deadlines::Deadlines;
use super::history::{StoreHistory, fold};
use super::leases::{self, LEASE_WEIGHT, StoreLeases};
use super::locks::LockQueues;
use super::order::KeyId;
use super::roles::Roles;
use super::watches::WaitingWatches;
use super::work::WorkIndex;
use super::{
    AuditLines, CALLERS_FROM, CommandOutcome, CommandTicket, Contents, Deferrable, KeyEntry,
    LOGGED_QUOTA_FROM, LeaseChange, LeaseId, LeaseTerms, LockKind, Put, PutFailure, ROLES_KEY, Refusable,
    Revision, SEMANTICS, StoreAnswer, StoreCommand, StoreLimits, StoreQuery, StoreRefusal, StoreStatus,
    WatchToken, WorkScheduler,
};
use crate::base::wire::{Decode, Encode};

/// A replicated key-value store: see the [module](crate::store).
#[derive(Clone, Debug)]
pub struct Store {
    pub(super) limits: StoreLimits,
    /// The newest semantics version that this store supports.
    pub(super) known: u16,
    pub(super) history: StoreHistory,
    pub(super) leases: StoreLeases,
    pub(super) deadlines: Deadlines,
    pub(super) locks: LockQueues,
    /// See [`Store::identity`].
    pub(super) identity: u64,
    pub(super) alarm: bool,
    /// The parsed value of the key that holds the roles.
    pub(super) roles: Roles,
    /// The caller of the current request.
    pub(super) served: ServedUser,
    pub(super) audit: AuditTrail,
    pub(super) watches: WaitingWatches,
    pub(super) lease_changes: Vec<LeaseChange>,
    /// The indexes of the work queues, by key prefix. An index is built when a consumer first uses the queue, and
    /// is dropped when the queue has no items left.
    work: BTreeMap<Box<[u8]>, WorkIndex>,
    /// The schedulers of the queues, by prefix. Each exists from the queue's first item on.
    schedulers: BTreeMap<Box<[u8]>, Box<WorkScheduler>>,
    /// The queue whose scheduler already has the changes of the current command.
    scheduled_queue: Option<Bytes>,
    /// A queue, and the paths of its keys that its scheduler may lack.
    unindexed: Option<(Bytes, Vec<Bytes>)>,
    pub(super) woken: Vec<(CommandTicket, StoreAnswer)>,
    pub(super) watched: Vec<(WatchToken, StoreAnswer)>,
    /// The keys that the current command has changed.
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

    /// Returns an empty store that supports semantics versions only up to `known`. Simulations use it to
    /// imitate an earlier release.
    pub fn knowing(limits: StoreLimits, known: u16) -> Self {
        Self {
            limits,
            known,
            history: StoreHistory::new(),
            leases: StoreLeases::default(),
            deadlines: Deadlines::default(),
            locks: LockQueues::new(1),
            identity: 0,
            alarm: false,
            roles: Roles::default(),
            served: ServedUser::default(),
            audit: AuditTrail::default(),
            watches: WaitingWatches::default(),
            lease_changes: Vec::new(),
            work: BTreeMap::new(),
            schedulers: BTreeMap::new(),
            scheduled_queue: None,
            unindexed: None,
            woken: Vec::new(),
            watched: Vec::new(),
            changed_keys: Vec::new(),
        }
    }

    /// Returns the limits of this store.
    pub const fn limits(&self) -> StoreLimits {
        self.limits
    }

    /// Returns the current revision.
    pub const fn revision(&self) -> Revision {
        self.history.revision
    }

    /// Returns the revision up to which history was compacted, or 0 if it was never compacted. Earlier
    /// revisions cannot be read.
    pub const fn compacted(&self) -> Revision {
        self.history.compacted
    }

    /// Returns the store's current semantics version, which determines what commands do.
    pub const fn semantics(&self) -> u16 {
        self.locks.semantics
    }

    /// Returns the random number that tells this cluster from all others, or 0 if it has none yet.
    pub const fn identity(&self) -> u64 {
        self.identity
    }

    /// Returns the entry of a key, if the key exists.
    pub fn get(&self, key: &[u8]) -> Option<KeyEntry> {
        self.history.get(key).map(|slot| slot.latest.entry(&slot.key))
    }

    /// Returns the TTL and other properties of a lease, if the lease exists.
    pub fn lease(&self, lease: LeaseId) -> Option<LeaseTerms> {
        self.leases.get(&lease).map(|lease| lease.terms)
    }

    /// Returns the id and the properties of every lease.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, LeaseTerms)> {
        self.leases.iter().map(|(id, lease)| (*id, lease.terms))
    }

    /// Returns the size of all entries, their history, leases and waiting commands, in bytes.
    pub fn bytes(&self) -> u64 {
        self.history.bytes + self.leases.len() as u64 * LEASE_WEIGHT + self.locks.bytes()
    }

    /// Returns a digest of all replicated state. It is equal on all members that have applied the same
    /// entries.
    pub fn digest(&self) -> u64 {
        let StoreHistory { revision, compacted, digest, .. } = self.history;
        let leases = leases::digest(&self.leases);
        let locks = self.locks.digest();
        let words = [revision, compacted, u64::from(self.alarm), digest, leases, locks];
        // Without an audit trail the hash is all zeros, so the digest matches that of earlier releases.
        let trail = self.audit.head.hash.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        let sum = words.into_iter().fold(trail, fold);
        // The first release supports only semantics version 1, and leaves the version out of its digest.
        if self.semantics() == 1 { sum } else { fold(sum, u64::from(self.semantics())) }
    }

    /// Returns all replicated state in full.
    pub fn contents(&self) -> Contents {
        let slots = self.history.after(None);
        let versions = slots.flat_map(|slot| slot.versions().map(|version| version.entry(&slot.key)));
        let leases =
            self.leases.iter().map(|(id, lease)| (*id, lease.terms, lease.keys.iter().cloned().collect()));
        let waits =
            self.locks.waits().map(|(_, key, waits)| (key.clone(), waits.lease, waits.tickets.clone()));
        let mut waits: Vec<_> = waits.collect();
        // The waiting commands are sorted by lock name, but `Contents` lists them by key.
        waits.sort();
        Contents {
            semantics: self.semantics(),
            revision: self.revision(),
            compacted: self.compacted(),
            alarm: self.alarm,
            versions: versions.collect(),
            leases: leases.collect(),
            waits,
        }
    }

    /// Executes the encoded command at `index` of the log. Every member refuses malformed and oversized
    /// commands in the same way.
    pub fn execute(&mut self, index: CommandTicket, command: &Bytes) -> Deferrable {
        let (caller, rest) = self.header_of(command).unzip();
        let command = rest.map_or_else(|| command.clone(), |rest| command.slice_ref(rest));
        // `bytes` excludes the caller's header, so that the limit does not depend on the length of the caller's name.
        let bytes = command.len() as u64;
        let limit = self.limits.request_bytes_max;
        let too_large = (bytes > limit).then_some(StoreRefusal::TooLarge { bytes, limit });
        // Decode the command even if it is too large, because the audit trail records a refused command's key.
        let command = StoreCommand::from_bytes(command, super::VERSION).ok();
        encoded(self.execute_as(caller, index, command, too_large))
    }

    /// Executes the command at `index` of the log. Each command needs a greater index than the previous command.
    pub fn operate(&mut self, index: CommandTicket, command: StoreCommand) -> Deferrable<StoreAnswer> {
        self.execute_as(None, index, Some(command), None)
    }

    /// Executes a command with the rights of its caller, and records it in the audit trail. `command` is
    /// `None` if it could not be decoded, and `too_large` holds the error to return if it is oversized.
    fn execute_as(
        &mut self,
        caller: Option<CallerHeader<'_>>,
        index: CommandTicket,
        command: Option<StoreCommand>,
        too_large: Option<StoreRefusal>,
    ) -> Deferrable<StoreAnswer> {
        if let Some(command) = command.as_ref().filter(|_| self.deadlines.has_overdue_keys()) {
            self.expire_keys_of(command);
        }
        let command = match command {
            Some(command) if command.is_too_new(self.semantics()) => None,
            Some(StoreCommand::PutMany(items)) if too_large.is_none() => {
                let mut failures = Vec::new();
                for (position, (key, value)) in (0..).zip(items) {
                    let put = Some(StoreCommand::Put(Put::new(key, value)));
                    let Deferrable::Now(answer) = self.execute_as(caller, index, put, None) else { continue };
                    let failure = match answer.reply {
                        CommandOutcome::Refused(refusal) => PutFailure::Refused(refusal),
                        CommandOutcome::Denied { right, key } => PutFailure::Denied { right, key },
                        _ => continue,
                    };
                    failures.push((position, failure));
                }
                return Deferrable::Now(self.answer(Ok(CommandOutcome::Batch(failures))));
            }
            command => command,
        };
        // The audit trail begins with the first command that names its caller. From then on, a command that
        // names no caller gets no rights. Such a command comes from a member that was not yet adding caller
        // headers. Simulations and `memory:` stores never add these headers.
        let is_named = caller.is_some() || self.audit.head.line > 0;
        let nobody = ServedUser { is_limited: is_named, ..ServedUser::default() };
        self.served = caller.map_or(nobody, |caller| caller.user);
        self.audit.is_recording = is_named;
        let reply = match (&command, too_large) {
            (Some(command), None) => self.carry_out(index, command).transpose(),
            _ => Some(Err(too_large.unwrap_or(StoreRefusal::Malformed))),
        };
        // Commit once, so that all changes of the command share one revision. Commit before building the
        // answer, which carries that revision.
        self.commit();
        let response = reply.map_or(Deferrable::Later, |reply| Deferrable::Now(self.answer(reply)));
        // Reset the caller, so that its rights do not restrict what the store does next, such as ending a lease.
        self.served = ServedUser::default();
        if is_named {
            if let Deferrable::Now(answer) = &response {
                self.audit.note_answer(&answer.reply, command.as_ref());
            }
            // A command that waits for a lock also gets an audit line, because it has joined the queue.
            self.audit.finish(self.revision(), caller.as_ref());
        }
        response
    }

    /// Splits a command into the caller's header and the rest. Returns `None` if the semantics version is below
    /// `CALLERS_FROM`. A command with a header is then refused as malformed, just as in earlier releases.
    #[inline]
    pub(super) fn header_of<'a>(&self, command: &'a [u8]) -> Option<(CallerHeader<'a>, &'a [u8])> {
        CallerHeader::split(command).filter(|_| self.semantics() >= CALLERS_FROM)
    }

    /// Makes the changes of a command, without committing them. Returns `None` if the command waits for a lock.
    #[inline]
    fn carry_out(
        &mut self,
        index: CommandTicket,
        command: &StoreCommand,
    ) -> Refusable<Option<CommandOutcome>> {
        // Rights are checked when the log entry is applied, so that all members use the roles of the same revision.
        if let Some(denial) = self.deny_command(command) {
            return Ok(Some(denial));
        }
        let semantics = self.semantics();
        let reply = match command {
            StoreCommand::Put(put) => self.try_put(put).map(CommandOutcome::Done),
            StoreCommand::Delete { keys, previous } => {
                self.admit_deletion(keys, *previous)?;
                Ok(CommandOutcome::Done(self.delete(keys, *previous)))
            }
            StoreCommand::Transaction { compares, success, failure } => {
                self.transact(compares, success, failure)
            }
            StoreCommand::CompareAndSwap { key, expected, value, lease } => {
                self.compare_and_swap(key, expected.as_ref(), value.as_ref(), *lease)
            }
            StoreCommand::Grant { lease, ttl, home } => self.grant(index, *lease, *ttl, *home),
            StoreCommand::Revoke { lease } => self.revoke(*lease),
            StoreCommand::Attach { lease, home } => self.attach(index, *lease, *home),
            // The leader may already have compacted after a large deletion. A client that then compacts the
            // same revision must not get an error.
            &StoreCommand::Compact { revision }
                if semantics >= LOGGED_QUOTA_FROM
                    && revision == self.revision()
                    && revision == self.compacted() =>
            {
                Ok(CommandOutcome::Compacted { revision })
            }
            StoreCommand::Compact { revision } => self.compact_to(*revision),
            StoreCommand::Acquire { name, lease, value, wait } => {
                // Clients of the first release do not say whether they want a lock or an election.
                let lock_kind = if semantics > 1 { lock_kind_of_version_1(value) } else { LockKind::Any };
                return self.acquire(index, (name, lock_kind), *lease, value, *wait);
            }
            StoreCommand::AcquireFor { lock_kind, name, lease, value, wait } => {
                // Earlier releases cannot decode this command or its `lock_kind`, so they refuse it. Newer
                // members must refuse it too, until the store's semantics version is upgraded.
                if semantics == 1 || !LockKind::of(semantics).any(|known| known == *lock_kind) {
                    return Err(StoreRefusal::Malformed);
                }
                return self.acquire(index, (name, *lock_kind), *lease, value, *wait);
            }
            StoreCommand::Release { name, lease } => Ok(self.release(name, *lease)),
            StoreCommand::Disarm => self.disarm(),
            StoreCommand::Claim { queue, consumer, now, tries } => self.claim(queue, consumer, *now, *tries),
            StoreCommand::TakeItem { queue, request } => {
                self.take_item(queue, request).map(CommandOutcome::Offer)
            }
            StoreCommand::ReturnItem { queue, name, revision, header, has_failed } => {
                self.return_item((queue, name), *revision, header, *has_failed)
            }
            StoreCommand::HeldItems { queue, consumer } => self.held_items(queue, consumer),
            StoreCommand::AddItems { queue, batch } => self.add_items(queue, batch),
            StoreCommand::ExchangeItems { queue, finishes, request } => {
                self.exchange_items(queue, finishes, request)
            }
            StoreCommand::Queue { queue, command } => self.change_queue(queue, command),
            StoreCommand::TimeToLive(key) => Ok(self.time_to_live(key)),
            StoreCommand::RateLimit { key, limit, cost } => self.limit_rate(key, *limit, *cost),
            // This arm is never reached, because `execute_as` splits a batch into single puts.
            StoreCommand::PutMany(_) => Err(StoreRefusal::Malformed),
        };
        reply.map(Some)
    }

    /// Answers an encoded query.
    pub fn ask(&mut self, token: WatchToken, query: &Bytes) -> Deferrable {
        // Queries are not replicated, so they may have a caller header whatever the store's semantics version.
        let (caller, rest) = CallerHeader::split(query).unzip();
        self.served = caller.map_or(self.served, |caller| caller.user);
        let malformed = |store: &Self| Deferrable::Now(store.answer(Err(StoreRefusal::Malformed)));
        let response = match StoreQuery::from_bytes(query.slice_ref(rest.unwrap_or(query)), super::VERSION) {
            // A store that simulates the first release refuses this watch, because that release cannot decode it.
            Ok(StoreQuery::Watch(watch)) if !watch.places && self.known == 1 => malformed(self),
            Ok(StoreQuery::Watch(watch)) => self.watch(token, watch),
            Ok(ref query @ StoreQuery::Tasks { ref queue, now }) if self.deny_query(query).is_none() => {
                let counts = self.count_tasks(queue, now);
                Deferrable::Now(self.answer(Ok(CommandOutcome::Tasks(counts))))
            }
            Ok(ref query @ StoreQuery::Links { ref queue, ref name }) if self.deny_query(query).is_none() => {
                let links = self.job_links(queue, name);
                Deferrable::Now(self.answer(Ok(CommandOutcome::Links(links))))
            }
            Ok(ref whole @ StoreQuery::Queue { ref queue, ref query })
                if self.deny_query(whole).is_none() =>
            {
                let reply =
                    self.with_scheduler(queue, |store, scheduler| store.read_queue(queue, query, scheduler));
                Deferrable::Now(self.answer(reply))
            }
            Ok(query) => Deferrable::Now(self.query(&query)),
            Err(_) => malformed(self),
        };
        self.served = ServedUser::default();
        encoded(response)
    }

    /// Answers a query at once. Unlike [`Store::watch`], it never waits for events.
    pub fn query(&self, query: &StoreQuery) -> StoreAnswer {
        if let Some(denial) = self.deny_query(query) {
            return self.answer(Ok(denial));
        }
        let reply = match query {
            StoreQuery::Range(range) => self.range(range).map(CommandOutcome::Done),
            StoreQuery::Holder(name) => {
                let entry = self.leader(name).map(|slot| slot.latest.entry(&slot.key));
                Ok(CommandOutcome::of_entries(entry.into_iter().collect()))
            }
            StoreQuery::Lease(lease) => self.describe_lease(*lease),
            StoreQuery::Leases => {
                let fit = self.limits.answer_bytes_max as usize / size_of::<LeaseId>();
                Ok(CommandOutcome::Leases(self.leases.keys().take(fit).copied().collect()))
            }
            StoreQuery::Tasks { queue, now } => {
                Ok(CommandOutcome::Tasks(self.count_tasks_by_scan(queue, *now)))
            }
            StoreQuery::Links { queue, name } => {
                Ok(CommandOutcome::Links(self.new_scheduler(queue).links_of(name)))
            }
            StoreQuery::Queue { queue, query } => {
                self.read_queue(queue, query, &mut self.new_scheduler(queue))
            }
            StoreQuery::RateLimit { key, limit, cost, now } => self.preview_rate(key, *limit, *cost, *now),
            StoreQuery::Identity => Ok(CommandOutcome::Identity(self.identity)),
            StoreQuery::ClockLead => Ok(CommandOutcome::ClockLead(self.clock_lead() as u64)),
            StoreQuery::UndatedTime => Ok(CommandOutcome::UndatedTime(self.deadlines.clock.undated_time())),
            StoreQuery::Status => Ok(CommandOutcome::Status(self.status())),
            StoreQuery::Watch(watch) => self.check_continuity(watch).and_then(|()| self.read_events(watch)),
        };
        self.answer(reply)
    }

    /// Returns the store's size statistics, out-of-space alarm state and digest.
    pub fn status(&self) -> StoreStatus {
        StoreStatus {
            compacted: self.compacted(),
            keys: self.history.len() as u64,
            leases: self.leases.len() as u64,
            bytes: self.bytes(),
            alarm: self.alarm,
            digest: self.digest(),
        }
    }

    /// Takes the answers of the commands that have stopped waiting.
    pub fn take_woken(&mut self) -> Vec<(CommandTicket, StoreAnswer)> {
        std::mem::take(&mut self.woken)
    }

    #[inline]
    pub(super) fn answer(&self, reply: Refusable) -> StoreAnswer {
        StoreAnswer { revision: self.revision(), reply: reply.unwrap_or_else(CommandOutcome::Refused) }
    }

    /// Makes the store keep audit lines for `take_audit_lines`. By default, it keeps only the last line's hash.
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
        // Preallocate the new buffer, because the next batch of audit lines is likely to be about as large.
        let text = Vec::with_capacity(self.audit.lines.text.len());
        std::mem::replace(&mut self.audit.lines, AuditLines { after: self.audit.head, text })
    }

    /// Reads the roles from their key, whose value `admit_roles` has already validated.
    pub(super) fn read_roles(&mut self) {
        let value = self.history.get(ROLES_KEY).map(|slot| slot.latest.value());
        self.roles = value.and_then(Roles::parse).unwrap_or_default();
    }
}

#[inline]
fn encoded(response: Deferrable<StoreAnswer>) -> Deferrable {
    match response {
        Deferrable::Now(answer) => Deferrable::Now(answer.to_bytes()),
        Deferrable::Later => Deferrable::Later,
    }
}
