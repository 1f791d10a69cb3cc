//! The keys that hold the state of rate limits.
//!
//! Such a key expires like any other, but a [leap](super::log_clock::LogClock::leap) of the wall clocks must not
//! shorten its window. So its value records the sum of all leaps so far, and each later leap postpones its deadline.
//! That happens only when the old deadline comes, so a leap does not rewrite all keys at once.
//!
//! Each key has its own time, which is derived from the time until its deadline. It therefore follows the deadline
//! through leaps, and into a cluster that was restored from a backup.
//!
//! ```text
//!   MARK │ sum of the leaps u64 │ the key's time at its deadline u64 │ the state of the limit
//! ```

use std::time::Duration;

use super::deadlines::field_of;
use super::leases::LEASE_WEIGHT;
use super::order::KeyId;
use super::{
    CommandOutcome, Milliseconds, Put, RATE_LIMITS_FROM, RateDecision, RateError, RateLimit, Refusable,
    Store, StoreRefusal,
};

/// The first bytes of a value. No UTF-8 text starts with them.
const MARK: &[u8] = b"\xf9rate";

/// How long a key outlives its state, so that small leaps need not rewrite it.
const MARGIN: Milliseconds = 100;

/// The value of a rate limit's key.
#[derive(Clone, Copy)]
struct RateValue<'a> {
    leaps: Milliseconds,
    time_at_deadline: Milliseconds,
    state: &'a [u8],
}

impl<'a> RateValue<'a> {
    fn decode(value: &'a [u8]) -> Option<Self> {
        let (leaps, rest) = value.strip_prefix(MARK)?.split_first_chunk()?;
        let (time, state) = rest.split_first_chunk()?;
        Some(Self { leaps: u64::from_le_bytes(*leaps), time_at_deadline: u64::from_le_bytes(*time), state })
    }

    fn encode(self) -> Vec<u8> {
        [MARK, &self.leaps.to_le_bytes(), &self.time_at_deadline.to_le_bytes(), self.state].concat()
    }
}

/// The new value of a rate limit's key, and the time until it expires.
pub(super) struct RateWrite {
    value: Vec<u8>,
    ttl: Duration,
}

impl Store {
    /// Executes [`StoreCommand::RateLimit`](super::StoreCommand::RateLimit).
    pub(super) fn limit_rate(&mut self, key: &bytes::Bytes, limit: RateLimit, cost: u64) -> Refusable {
        let (decision, write) = self.decide_rate(key, limit, cost)?;
        if let Some(write) = write {
            self.reserve_quota((key.len() + write.value.len()) as u64 + LEASE_WEIGHT)?;
            self.store_rate(key, &write);
        }
        Ok(CommandOutcome::RateLimit(decision))
    }

    /// Answers [`StoreQuery::RateLimit`](super::StoreQuery::RateLimit).
    pub(super) fn preview_rate(
        &self,
        key: &bytes::Bytes,
        limit: RateLimit,
        cost: u64,
        now: Milliseconds,
    ) -> Refusable {
        if now == 0 || self.semantics() < RATE_LIMITS_FROM {
            return Err(StoreRefusal::Malformed);
        }
        let mut clock = self.deadlines.clock;
        clock.follow(now, self.semantics());
        let delay = clock.time() - self.deadlines.clock.time();
        Ok(CommandOutcome::RateLimit(self.decide_rate_after(delay, key, limit, cost)?.0))
    }

    /// Decides whether `cost` units may pass, and returns what has to be stored if any do.
    pub(super) fn decide_rate(
        &self,
        key: &bytes::Bytes,
        limit: RateLimit,
        cost: u64,
    ) -> Refusable<(RateDecision, Option<RateWrite>)> {
        self.decide_rate_after(0, key, limit, cost)
    }

    /// Decides as if the time of the log had advanced by `delay`.
    fn decide_rate_after(
        &self,
        delay: Milliseconds,
        key: &bytes::Bytes,
        limit: RateLimit,
        cost: u64,
    ) -> Refusable<(RateDecision, Option<RateWrite>)> {
        if cost > 0 {
            Self::admit_ttl(Duration::from_millis(limit.per))?;
        }
        self.admit_put(&Put::new(key.clone(), bytes::Bytes::new()))?;
        let clock = self.deadlines.clock;
        let stored = self.history.get(key).map(|slot| RateValue::decode(slot.latest.value()));
        let stored = stored.map(|value| value.ok_or(StoreRefusal::RateLimit(RateError::ForeignValue)));
        let stored = stored.transpose()?;
        let now = stored
            .map_or(clock.time(), |value| value.time_at_deadline.saturating_sub(self.time_left(key, value)))
            .saturating_add(delay);
        let (decision, state) =
            limit.decide(stored.map(|value| value.state), cost, now).map_err(StoreRefusal::RateLimit)?;
        let write = state.map(|state| {
            let time_at_deadline = state.expires_at.saturating_add(MARGIN);
            let value = RateValue { leaps: clock.leaps(), time_at_deadline, state: &state.value }.encode();
            RateWrite { value, ttl: Duration::from_millis(time_at_deadline - now) }
        });
        Ok((decision, write))
    }

    /// Sets the key of a rate limit, regardless of the quota.
    pub(super) fn store_rate(&mut self, key: &[u8], write: &RateWrite) {
        let deadline = self.deadlines.field_for(write.ttl);
        self.set(key, &write.value, deadline);
    }

    /// Takes back units that have passed some time ago.
    pub(super) fn refund_rate(&mut self, key: &[u8], limit: RateLimit, ages: &[Milliseconds]) {
        let Some(slot) = self.history.get(key) else { return };
        let Some(value) = RateValue::decode(slot.latest.value()) else { return };
        let now = value.time_at_deadline.saturating_sub(self.time_left(key, value));
        let refund = |state: Vec<u8>, age: &Milliseconds| limit.refund(&state, *age, now).unwrap_or(state);
        let state = ages.iter().fold(value.state.to_vec(), refund);
        let (value, deadline) = (RateValue { state: &state, ..value }.encode(), slot.latest.lease());
        self.set(key, &value, deadline);
    }

    /// Gives an overdue key a later deadline, if it is a rate limit's and only leaps have made it overdue. Returns
    /// whether it did.
    pub(super) fn postpone_after_leaps(&mut self, key_id: KeyId) -> bool {
        let slot = self.history.slot(key_id);
        let Some(value) = RateValue::decode(slot.latest.value()) else { return false };
        let left = self.time_left(&slot.key, value);
        if left > MARGIN {
            let clock = self.deadlines.clock;
            let (key, value) = (slot.key.clone(), RateValue { leaps: clock.leaps(), ..value }.encode());
            self.set(&key, &value, field_of(clock.time() + left));
        }
        left > MARGIN
    }

    /// Returns the time until a key's deadline, as if the clocks had not leaped since its value was written.
    fn time_left(&self, key: &[u8], value: RateValue) -> Milliseconds {
        let clock = self.deadlines.clock;
        // A restored cluster sums its leaps from 0.
        let leaps = clock.leaps().saturating_sub(value.leaps);
        self.deadline_of(key).map_or(0, |deadline| (deadline + leaps).saturating_sub(clock.time()))
    }
}
