//! Keys that expire.
//!
//! The store reads no clock. The leader writes its time into the log, before the commands that it proposes and
//! whenever a key is due. A put with a time to live adds that to the log's time. The resulting deadline is part of
//! the key's version, so no stall, election or restart changes it. The entry that moves the time past a deadline
//! also deletes the key, and so no command sees an expired key.
//!
//! A query does not pass through the log. A member therefore asks [`Store::reads_overdue_key`] first.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_macros::Wire;

use super::leases::TTL_MAX;
use super::order::KeyId;
use super::places::QueuePlace;
use super::{
    CommandOutcome, DEADLINES_FROM, KeyRange, LeaseChange, LeaseId, LeaseTerms, RangeQuery, ReadAt,
    Refusable, Store, StoreQuery, StoreRefusal,
};
use crate::state::{CLOCK_SLACK, Milliseconds};

/// An expiring key stores its deadline in place of a lease id, with this bit set. Clients of earlier releases
/// thus take the key for a leased one, as they expect.
const DEADLINE_MARK: LeaseId = 1 << 62;

/// The latest time that the log can have. A deadline after it still leaves room for [`DEADLINE_MARK`].
const TIME_MAX: Milliseconds = 1 << 60;

/// The maximum number of keys that expire in one revision. It bounds the size of an audit line and of the events
/// of a revision.
const EXPIRED_AT_ONCE: usize = 4096;

/// The maximum number of overdue keys that are compared with the range of a query.
const COMPARED_MAX: usize = 256;

/// The time of the log, which never goes back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
pub(super) struct LogClock {
    /// 0 until a leader has written its time.
    time: Milliseconds,
    /// How far `time` is ahead of the leader's clock, because that clock was set back.
    lead: Milliseconds,
}

/// The time of the log, and an index of the deadlines.
#[derive(Clone, Debug, Default)]
pub(super) struct Deadlines {
    pub(super) clock: LogClock,
    keys: BTreeSet<(Milliseconds, KeyId)>,
    /// The leases by which clients of 0.5.0 let keys expire.
    pub(super) leases: BTreeSet<(Milliseconds, LeaseId)>,
}

/// Returns the deadline that is stored in place of a lease id, if it is one.
pub(super) const fn deadline_in(lease: LeaseId) -> Option<Milliseconds> {
    if lease >> 62 == 1 { Some(lease - DEADLINE_MARK) } else { None }
}

impl LogClock {
    /// Whether a snapshot can hold this clock.
    pub(super) const fn is_possible(self) -> bool {
        self.lead <= self.time && self.time <= TIME_MAX
    }

    /// Follows the leader's clock, which shows `now`.
    fn advance(&mut self, now: Milliseconds) {
        // Without this, one wrong clock that is a year ahead would keep all later keys for a year.
        if self.at(now) + CLOCK_SLACK < self.time {
            self.lead = self.time - now;
        }
        self.time = self.time.max(self.at(now));
    }

    /// Returns the time of the log at which the leader's clock shows `now`.
    fn at(self, now: Milliseconds) -> Milliseconds {
        now.saturating_add(self.lead).min(TIME_MAX)
    }

    /// Returns the deadline of something that begins now and lives for `ttl`.
    fn after(self, ttl: Duration) -> Milliseconds {
        self.time + ttl.min(TTL_MAX).as_nanos().div_ceil(1_000_000) as u64
    }
}

impl Deadlines {
    /// Updates the index after the lease field of a key has changed.
    #[inline]
    pub(super) fn move_key(&mut self, key_id: KeyId, from: LeaseId, to: LeaseId) {
        if let Some(deadline) = deadline_in(from) {
            self.keys.remove(&(deadline, key_id));
        }
        if let Some(deadline) = deadline_in(to) {
            self.keys.insert((deadline, key_id));
        }
    }

    /// Returns the lease field for a key that expires after `ttl`.
    pub(super) fn field_for(&self, ttl: Duration) -> LeaseId {
        DEADLINE_MARK + self.clock.after(ttl)
    }

    fn first(&self) -> Option<Milliseconds> {
        let of_key = self.keys.first().map(|(deadline, _)| *deadline);
        let of_lease = self.leases.first().map(|(deadline, _)| *deadline);
        of_key.into_iter().chain(of_lease).min()
    }
}

impl Store {
    /// Moves the time of the log to that of the leader's clock, and deletes the keys that have expired.
    pub fn set_clock(&mut self, now: Milliseconds) {
        if self.semantics() < DEADLINES_FROM {
            return;
        }
        let had_time = self.deadlines.clock.time > 0;
        self.deadlines.clock.advance(now);
        if !had_time {
            self.adopt_leases();
        }
        self.delete_expired_keys();
        let time = self.deadlines.clock.time;
        while let Some(&(_, lease)) = self.deadlines.leases.first().filter(|(deadline, _)| *deadline <= time)
        {
            self.end_lease(lease);
        }
    }

    /// Returns the time on the leader's clock at which the next key expires.
    pub fn next_deadline(&self) -> Option<Milliseconds> {
        Some(self.deadlines.first()?.saturating_sub(self.deadlines.clock.lead))
    }

    /// Returns whether a query may read a key whose deadline has passed when the leader's clock shows `now`.
    pub fn reads_overdue_key(&self, query: &StoreQuery, now: Milliseconds) -> bool {
        let time = self.deadlines.clock.at(now);
        let StoreQuery::Range(RangeQuery { keys, past: ReadAt::Now, .. }) = query else { return false };
        if self.deadlines.first().is_none_or(|first| first > time) {
            return false;
        }
        if let KeyRange::One(key) = keys {
            let is_overdue = |key: &[u8]| self.deadline_of(key).is_some_and(|deadline| deadline <= time);
            return is_overdue(key) || self.migrated_place(key).is_some_and(|place| is_overdue(&place));
        }
        let own = self.deadlines.keys.range(..(time + 1, 0));
        let own = own.map(|(_, key_id)| &self.history.slot(*key_id).key[..]);
        let leases = self.deadlines.leases.range(..(time + 1, 0));
        let leased = leases.filter_map(|(_, lease)| self.leases.get(lease)).flat_map(|lease| &lease.keys);
        let mut overdue = own.chain(leased.map(|key| &key[..]));
        let is_read = |key: &[u8]| {
            keys.contains(key)
                || QueuePlace::read(key).is_some_and(|place| keys.contains(&place.ordinary_key()))
        };
        overdue.by_ref().take(COMPARED_MAX).any(is_read) || overdue.next().is_some()
    }

    /// Refuses a time to live that is zero or too long.
    pub(super) fn admit_ttl(ttl: Duration) -> Refusable<()> {
        if ttl.is_zero() || ttl > TTL_MAX { Err(StoreRefusal::BadTtl) } else { Ok(()) }
    }

    pub(super) fn time_to_live(&self, key: &[u8]) -> CommandOutcome {
        let left = |deadline: u64| Duration::from_millis(deadline.saturating_sub(self.deadlines.clock.time));
        let slot = self.history.get(key);
        // Only the leader knows when a lease was last renewed.
        let of_lease =
            slot.and_then(|slot| self.leases.get(&slot.latest.lease())).map(|lease| lease.terms.ttl);
        CommandOutcome::TimeToLive {
            exists: slot.is_some(),
            left: self.deadline_of(key).map(left).or(of_lease),
        }
    }

    fn deadline_of(&self, key: &[u8]) -> Option<Milliseconds> {
        let lease = self.history.get(key)?.latest.lease();
        self.leases.get(&lease).map_or(deadline_in(lease), |lease| lease.deadline)
    }

    /// Gives a lease [without a holder](LeaseTerms::NO_HOLDER) a deadline, and returns whether it has one now. The
    /// leader then keeps no timer for it.
    pub(super) fn adopt_lease(&mut self, id: LeaseId) -> bool {
        let clock = self.deadlines.clock;
        let lease = self.leases.get_mut(&id).filter(|lease| lease.terms.home == LeaseTerms::NO_HOLDER);
        let Some(lease) = lease.filter(|_| clock.time > 0) else { return false };
        let deadline = *lease.deadline.get_or_insert(clock.after(lease.terms.ttl));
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

    fn delete_expired_keys(&mut self) {
        let expired = self.deadlines.keys.range(..(self.deadlines.clock.time + 1, 0));
        let mut key_ids: Vec<KeyId> = expired.map(|(_, key_id)| *key_id).collect();
        // Key ids differ between members, so their order must not decide which keys share a revision.
        self.history.sort(&mut key_ids);
        for part in key_ids.chunks(EXPIRED_AT_ONCE) {
            self.delete_slots(part);
            self.commit_expiry(0);
        }
    }
}
