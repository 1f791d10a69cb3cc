//! Keys that expire.
//!
//! The store reads no clock. The leader writes the time into the log, before the commands that it proposes and
//! whenever a key is due. A put with a time to live adds that to the log's time. The resulting deadline is part of
//! the key's version.
//!
//! The entry that moves the time past a deadline also deletes the key, unless more than a slice of keys is due. The
//! rest are *overdue* until later entries sweep them away. Reads skip an overdue key, and a command that names one
//! deletes it first. So no request sees an expired key.
//!
//! A query does not pass through the log. A member therefore asks [`Store::reads_overdue_key`] first.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::contenders::Contender;
use super::leases::TTL_MAX;
use super::log_clock::LogClock;
use super::order::KeyId;
use super::versions::KeyVersion;
use super::{
    AGREED_TIME_FROM, ClockLeap, CommandOutcome, DEADLINES_FROM, KeyRange, LeaseChange, LeaseId, LeaseTerms,
    Milliseconds, RATE_LIMITS_FROM, RangeQuery, ReadAt, Refusable, Revision, Store, StoreCommand,
    StoreOperation, StoreQuery, StoreRefusal,
};

/// An expiring key stores its deadline in place of a lease id, with this bit set. Clients of earlier releases
/// thus take the key for a leased one, as they expect.
const DEADLINE_MARK: LeaseId = 1 << 62;

/// The maximum number of keys that expire in one revision. It bounds the size of an audit line and of the events
/// of a revision.
const EXPIRED_AT_ONCE: usize = 4096;

/// The number of overdue keys that one log entry deletes, which takes a few milliseconds.
const SLICE: usize = 1024;

/// The maximum number of overdue keys that are compared with the range of a query.
const COMPARED_MAX: usize = 256;

/// A key's deadline, a hash of the key, and its id. Ids differ between members, so the hash orders the keys of one
/// deadline.
type IndexedKey = (Milliseconds, u32, KeyId);

/// The time of the log, and an index of the deadlines.
#[derive(Clone, Debug, Default)]
pub(super) struct Deadlines {
    pub(super) clock: LogClock,
    keys: BTreeSet<IndexedKey>,
    /// The leases by which clients of 0.5.0 let keys expire.
    pub(super) leases: BTreeSet<(Milliseconds, LeaseId)>,
    /// The revisions in which keys became overdue, each with the time of the log. A read of a past revision skips
    /// the keys that were overdue then, so that all pages of a long read agree.
    pub(super) overdue_since: VecDeque<(Revision, Milliseconds)>,
}

/// How a backup or an archive turns deadlines into dates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dating {
    /// The milliseconds to subtract from a deadline.
    pub lead: i64,
    /// False if a deadline was set while no majority of clocks agreed, and none has agreed since.
    pub is_exact: bool,
}

impl Dating {
    /// Combines [`Store::clock_lead`], the answer to [`StoreQuery::UndatedTime`], and this machine's clock. If the time
    /// is unknown, each key gets at least its remaining time from `now` on.
    pub fn new(lead: i64, undated_time: Option<Milliseconds>, now: Milliseconds) -> Self {
        let lead = undated_time.map_or(lead, |time| lead.min((time as i64).saturating_sub_unsigned(now)));
        Self { lead, is_exact: undated_time.is_none() }
    }
}

/// Returns the deadline that is stored in place of a lease id, if it is one.
pub(super) const fn deadline_in(lease: LeaseId) -> Option<Milliseconds> {
    if lease >> 62 == 1 { Some(lease - DEADLINE_MARK) } else { None }
}

/// Returns what is stored in place of a lease id for a deadline. No key expires at 0, when the log has no time yet.
pub(super) fn field_of(deadline: Milliseconds) -> LeaseId {
    DEADLINE_MARK + deadline.clamp(1, DEADLINE_MARK - 1)
}

impl Deadlines {
    /// Updates the index after the lease field of a key has changed.
    #[inline]
    pub(super) fn move_key(&mut self, (key_id, key): (KeyId, &[u8]), from: LeaseId, to: LeaseId) {
        if let Some(deadline) = deadline_in(from) {
            self.keys.remove(&(deadline, xxh3_64(key) as u32, key_id));
        }
        if let Some(deadline) = deadline_in(to) {
            self.keys.insert((deadline, xxh3_64(key) as u32, key_id));
        }
    }

    /// Returns the lease field for a key that expires after `ttl`.
    pub(super) fn field_for(&mut self, ttl: Duration) -> LeaseId {
        field_of(self.clock.set_deadline(ttl))
    }

    /// Whether keys have expired, and are not deleted yet.
    #[inline]
    pub(super) fn has_overdue_keys(&self) -> bool {
        self.keys.first().is_some_and(|(deadline, ..)| *deadline <= self.clock.time())
    }

    /// Drops what no read from revision `compacted` on needs.
    pub(super) fn compact(&mut self, compacted: Revision) {
        let past = self.overdue_since.partition_point(|(revision, _)| *revision <= compacted);
        self.overdue_since.drain(..past.saturating_sub(1));
    }

    /// Returns the keys whose deadlines are after `after`, and no later than `until`.
    pub(super) fn due_between(
        &self,
        after: Milliseconds,
        until: Milliseconds,
    ) -> impl Iterator<Item = &IndexedKey> {
        self.keys.range((after + 1, 0, 0)..).take_while(move |(deadline, ..)| *deadline <= until)
    }

    /// Returns the first deadline that the log has not reached.
    fn next(&self) -> Option<Milliseconds> {
        let of_key = self.due_between(self.clock.time(), u64::MAX).next().map(|(deadline, ..)| *deadline);
        let of_lease = self.leases.first().map(|(deadline, _)| *deadline);
        of_key.into_iter().chain(of_lease).min()
    }
}

impl Store {
    /// Moves the time of the log to that of the members' clocks, and lets keys expire.
    pub fn set_clock(&mut self, now: Milliseconds) {
        let semantics = self.semantics();
        if semantics >= DEADLINES_FROM {
            self.move_time(|clock| clock.follow(now, semantics));
        }
    }

    /// Like [`Store::set_clock`], while the members' clocks are only known to show at least `earliest`.
    pub fn pass_time(&mut self, elapsed: Milliseconds, earliest: Milliseconds) {
        if self.semantics() >= AGREED_TIME_FROM {
            self.move_time(|clock| clock.pass(elapsed, earliest));
        }
    }

    /// Like [`Store::set_clock`], but rate limits do not count the leap as time.
    pub fn leap(&mut self, leap: ClockLeap) {
        let semantics = self.semantics();
        if semantics >= RATE_LIMITS_FROM {
            self.move_time(|clock| clock.leap(leap, semantics));
        }
    }

    fn move_time(&mut self, change: impl FnOnce(&mut LogClock)) {
        let before = self.deadlines.clock.time();
        let is_sweeping = self.deadlines.has_overdue_keys();
        change(&mut self.deadlines.clock);
        let time = self.deadlines.clock.time();
        if before == 0 {
            self.adopt_leases();
        }
        if self.semantics() < AGREED_TIME_FROM {
            self.expire_keys(self.deadlines.due_between(0, time).map(|(.., key_id)| *key_id).collect());
        } else if !is_sweeping {
            // A time precedes each batch of commands. If each deleted a slice, several slices could be applied at once.
            self.delete_slice_of_overdue_keys();
        }
        if self.deadlines.due_between(before, time).next().is_some() {
            let revision = self.revision();
            self.deadlines.overdue_since.push_back((revision, time));
        }
        while let Some(&(_, lease)) = self.deadlines.leases.first().filter(|(deadline, _)| *deadline <= time)
        {
            self.end_lease(lease);
        }
    }

    /// Returns the time on the members' clocks at which the next key expires.
    pub fn next_deadline(&self) -> Option<Milliseconds> {
        Some(self.deadlines.clock.wall_time_of(self.deadlines.next()?))
    }

    /// Returns the milliseconds by which the time of the log is ahead of the members' clocks.
    pub const fn clock_lead(&self) -> i64 {
        self.deadlines.clock.lead()
    }

    /// Returns what turns deadlines into dates, on a machine whose clock shows `now`.
    pub fn dating(&self, now: Milliseconds) -> Dating {
        Dating::new(self.clock_lead(), self.deadlines.clock.undated_time(), now)
    }

    /// Returns the number of keys that expire before the members' clocks show `now`, and the number that expire later.
    pub fn count_deadlines(&self, now: Milliseconds) -> (u64, u64) {
        let due = self.deadlines.due_between(0, self.deadlines.clock.at(now)).count();
        (due as u64, (self.deadlines.keys.len() - due) as u64)
    }

    /// Returns whether a query may read a key that expires before the members' clocks show `now`.
    pub fn reads_overdue_key(&self, query: &StoreQuery, now: Milliseconds) -> bool {
        let time = self.deadlines.clock.at(now);
        let StoreQuery::Range(RangeQuery { keys, past: ReadAt::Now, .. }) = query else { return false };
        if self.deadlines.next().is_none_or(|next| next > time) {
            return false;
        }
        if let KeyRange::One(key) = keys {
            let is_overdue = |key: &[u8]| self.deadline_of(key).is_some_and(|deadline| deadline <= time);
            return is_overdue(key)
                || self.migrated_contender(key).is_some_and(|contender| is_overdue(&contender));
        }
        let own = self.deadlines.due_between(self.deadlines.clock.time(), time);
        let own = own.map(|(.., key_id)| &self.history.slot(*key_id).key[..]);
        let leases = self.deadlines.leases.range(..(time + 1, 0));
        let leased = leases.filter_map(|(_, lease)| self.leases.get(lease)).flat_map(|lease| &lease.keys);
        let mut overdue = own.chain(leased.map(|key| &key[..]));
        let is_read = |key: &[u8]| {
            keys.contains(key)
                || Contender::read(key).is_some_and(|contender| keys.contains(&contender.ordinary_key()))
        };
        overdue.by_ref().take(COMPARED_MAX).any(is_read) || overdue.next().is_some()
    }

    /// Returns a filter for the versions that were not overdue at a past revision, or are not now.
    #[inline]
    pub(super) fn unexpired_at(&self, past: Option<Revision>) -> impl Fn(&KeyVersion) -> bool {
        let since = &self.deadlines.overdue_since;
        let known = past.map_or(since.len(), |past| since.partition_point(|(revision, _)| *revision <= past));
        let time = known.checked_sub(1).map_or(0, |last| since[last].1);
        move |version| {
            time == 0
                || deadline_in(version.lease()).is_none_or(|deadline| deadline > time)
                // Before the upgrade, a lease may have an id that looks like a deadline.
                || self.leases.contains_key(&version.lease())
        }
    }

    /// Deletes the overdue keys that a command names one by one, so that it finds them absent.
    pub(super) fn expire_keys_of(&mut self, command: &StoreCommand) {
        fn single(keys: &KeyRange) -> Option<&Bytes> {
            if let KeyRange::One(key) = keys { Some(key) } else { None }
        }
        fn changed_by(step: &StoreOperation) -> Option<&Bytes> {
            match step {
                StoreOperation::Put(put) => Some(&put.key),
                StoreOperation::Delete { keys, .. } => single(keys),
                StoreOperation::Range(_) => None,
            }
        }
        let keys: BTreeSet<&Bytes> = match command {
            StoreCommand::Put(put) => [&put.key].into(),
            StoreCommand::CompareAndSwap { key, .. }
            | StoreCommand::TimeToLive(key)
            | StoreCommand::RateLimit { key, .. } => [key].into(),
            StoreCommand::Delete { keys, .. } => single(keys).into_iter().collect(),
            StoreCommand::PutMany(items) => items.iter().map(|(key, _)| key).collect(),
            StoreCommand::Transaction { success, failure, .. } => {
                success.iter().chain(failure).filter_map(changed_by).collect()
            }
            _ => return,
        };
        let is_overdue = |key_id: &KeyId| !self.unexpired_at(None)(&self.history.slot(*key_id).latest);
        let key_ids = keys.into_iter().filter_map(|key| self.history.find(key));
        self.expire_keys(key_ids.filter(is_overdue).collect());
    }

    pub(super) fn delete_slice_of_overdue_keys(&mut self) {
        let mut slice = Vec::new();
        let mut last = None;
        for &(deadline, hash, key_id) in self.deadlines.due_between(0, self.deadlines.clock.time()) {
            // Keys that only their ids tell apart belong to the same slice, so that all members delete the same keys.
            if last.replace((deadline, hash)) != last && slice.len() >= SLICE {
                break;
            }
            slice.push(key_id);
        }
        self.expire_keys(slice);
    }

    /// Refuses a time to live that is zero or too long.
    pub(super) fn admit_ttl(ttl: Duration) -> Refusable<()> {
        if ttl.is_zero() || ttl > TTL_MAX { Err(StoreRefusal::BadTtl) } else { Ok(()) }
    }

    pub(super) fn time_to_live(&self, key: &[u8]) -> CommandOutcome {
        let left =
            |deadline: u64| Duration::from_millis(deadline.saturating_sub(self.deadlines.clock.time()));
        let slot = self.history.get(key);
        // Only the leader knows when a lease was last renewed.
        let of_lease =
            slot.and_then(|slot| self.leases.get(&slot.latest.lease())).map(|lease| lease.terms.ttl);
        CommandOutcome::TimeToLive {
            exists: slot.is_some(),
            left: self.deadline_of(key).map(left).or(of_lease),
        }
    }

    pub(super) fn deadline_of(&self, key: &[u8]) -> Option<Milliseconds> {
        let lease = self.history.get(key)?.latest.lease();
        self.leases.get(&lease).map_or(deadline_in(lease), |lease| lease.deadline)
    }

    /// Gives a lease [without a holder](LeaseTerms::NO_HOLDER) a deadline, and returns whether it has one now. The
    /// leader then keeps no timer for it.
    pub(super) fn adopt_lease(&mut self, id: LeaseId) -> bool {
        let clock = &mut self.deadlines.clock;
        let lease = self.leases.get_mut(&id).filter(|lease| lease.terms.home == LeaseTerms::NO_HOLDER);
        let Some(lease) = lease.filter(|_| clock.time() > 0) else { return false };
        let deadline = *lease.deadline.get_or_insert_with(|| clock.set_deadline(lease.terms.ttl));
        self.deadlines.leases.insert((deadline, id));
        true
    }

    /// Adopts the leases from before the upgrade. The log does not say how old they are, so each gets its full time.
    fn adopt_leases(&mut self) {
        for lease in self.leases.keys().copied().collect::<Vec<_>>() {
            if self.adopt_lease(lease) {
                self.lease_changes.push(LeaseChange { lease, terms: None });
            }
        }
    }

    fn expire_keys(&mut self, mut key_ids: Vec<KeyId>) {
        // Key ids differ between members, so their order must not decide which keys share a revision.
        self.history.sort(&mut key_ids);
        for part in key_ids.chunks(EXPIRED_AT_ONCE) {
            let expired: Vec<_> = part.iter().copied().filter(|id| !self.postpone_after_leaps(*id)).collect();
            self.delete_slots(&expired);
            self.commit_expiry(0);
        }
    }
}
