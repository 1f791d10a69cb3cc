//! Rate limits: one pure function decides whether a request may pass.
//!
//! The state of a limit is a list of *batches*. A batch is a number of units that have passed, with the time at which
//! they stop counting. A fixed window has one batch. A sliding window merges the units of each hundredth of its period
//! into one batch, which counts as long as its latest unit. So it has about 100 batches whatever `n` is, and counts a
//! unit at most 1 % too long.
//!
//! The state is stored, so its encoding must not change: the byte [`MARK`], and then two LEB128 numbers for each batch,
//! which are the distance of its end from the previous end (or from 0), and its units.

use coterie_macros::Wire;

use super::Milliseconds;

/// The first byte of a state. No UTF-8 text starts with it.
const MARK: u8 = 0xf8;

/// The number of slots into which a sliding window divides its period.
const SLOTS: u64 = 100;

/// At most `n` units in `per` milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub struct RateLimit {
    /// The number of units.
    pub n: u64,
    /// The period.
    pub per: Milliseconds,
    /// Whether a window starts with the first unit after the last window. Otherwise, the limit holds in every window.
    pub fixed_window: bool,
}

/// The answer to a request. Its durations start at the time of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Wire)]
pub struct RateDecision {
    /// Whether the request has passed.
    pub allowed: bool,
    /// How many more units may pass now.
    pub remaining: u64,
    /// When the request can pass, unless others come first. 0 if it has passed.
    pub retry_after: Milliseconds,
    /// When the oldest units stop counting. 0 if none count.
    pub reset_after: Milliseconds,
}

/// The state to store after a request has passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RateState {
    /// The encoded state.
    pub value: Vec<u8>,
    /// From this time on, the state counts nothing and may be deleted. It is later than the request.
    pub expires_at: Milliseconds,
}

/// Why a request has no decision. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Wire)]
pub enum RateError {
    /// The request could never pass.
    #[error("the cost is above the limit, so it could never pass: lower the cost, or raise the limit")]
    #[tag(1)]
    CostAboveLimit,
    /// Something else has written the key.
    #[error("the key of the rate limit holds another value: delete the key, or give the limit another name")]
    #[tag(2)]
    ForeignValue,
}

impl RateLimit {
    /// Decides whether `cost` units may pass at the time `now`, and returns the new state if any do.
    /// A cost of 0 only looks.
    ///
    /// If the time steps back, units count as if they had passed at the latest time in `stored`.
    ///
    /// # Errors
    /// If `cost` is above `n`, or `stored` is not a state.
    ///
    /// ```
    /// use coterie_core::store::RateLimit;
    ///
    /// let limit = RateLimit { n: 5, per: 60_000, fixed_window: false };
    /// let (first, state) = limit.decide(None, 4, 1_000).unwrap();
    /// let (second, _) = limit.decide(Some(&state.unwrap().value), 2, 31_001).unwrap();
    /// assert_eq!((first.allowed, second.allowed, second.retry_after), (true, false, 30_000));
    /// ```
    pub fn decide(
        self,
        stored: Option<&[u8]>,
        cost: u64,
        now: Milliseconds,
    ) -> Result<(RateDecision, Option<RateState>), RateError> {
        let room = self.n.checked_sub(cost).ok_or(RateError::CostAboveLimit)?;
        let mut batches = stored.map_or(Some(Vec::new()), decode).ok_or(RateError::ForeignValue)?;
        batches.retain(|batch| batch.end > now);
        let used: u64 = batches.iter().map(|batch| batch.units).sum();
        let allowed = cost == 0 || used <= room;
        let taken = if allowed { cost } else { 0 };
        let state = (taken > 0).then(|| {
            let expires_at = self.record(&mut batches, taken, now);
            RateState { value: encode(&batches), expires_at }
        });
        let decision = RateDecision {
            allowed,
            remaining: self.n.saturating_sub(used + taken),
            retry_after: if allowed { 0 } else { end_of_oldest(&batches, used - room) - now },
            reset_after: batches.first().map_or(0, |batch| batch.end - now),
        };
        Ok((decision, state))
    }

    /// Takes back a unit that has passed `age` before `now`, and returns the new state. `None` if nothing changes.
    pub fn refund(self, stored: &[u8], age: Milliseconds, now: Milliseconds) -> Option<Vec<u8>> {
        let mut batches = decode(stored).filter(|_| age < self.per)?;
        batches.retain(|batch| batch.end > now);
        // If its own batch is missed, an earlier unit goes. That one then counts for longer, which is safe.
        let end = now.saturating_add(self.per - age).saturating_add(self.per / SLOTS + 1);
        let at = batches.iter().rposition(|batch| batch.end <= end).unwrap_or(0);
        let batch = batches.get_mut(at)?;
        batch.units = batch.units.saturating_sub(1);
        batches.retain(|batch| batch.units > 0);
        Some(encode(&batches))
    }

    /// Adds units that pass at the time `now`, and returns when they stop counting.
    fn record(self, batches: &mut Vec<Batch>, units: u64, now: Milliseconds) -> Milliseconds {
        // `now` is rounded down, so a unit may have passed almost a millisecond later.
        let end = now.saturating_add(self.per).saturating_add(u64::from(!self.fixed_window));
        let slot = (self.per / SLOTS).max(1);
        match batches.last_mut() {
            Some(last) if self.fixed_window || end / slot <= last.end / slot => {
                last.units += units;
                if !self.fixed_window {
                    last.end = last.end.max(end);
                }
                last.end
            }
            _ => {
                batches.push(Batch { end, units });
                end
            }
        }
    }
}

/// Units that count until just before the time `end`.
struct Batch {
    end: Milliseconds,
    units: u64,
}

/// Returns when the oldest `units` have all stopped counting.
fn end_of_oldest(batches: &[Batch], mut units: u64) -> Milliseconds {
    let last = batches.iter().find(|batch| {
        units = units.saturating_sub(batch.units);
        units == 0
    });
    last.map_or(Milliseconds::MAX, |batch| batch.end)
}

/// The store keeps each version of a key for a while, so the encoding is compact.
fn encode(batches: &[Batch]) -> Vec<u8> {
    let (mut value, mut previous) = (vec![MARK], 0);
    for batch in batches {
        for mut number in [batch.end - previous, batch.units] {
            while number >= 0x80 {
                value.push(number.to_le_bytes()[0] | 0x80);
                number >>= 7;
            }
            value.push(number.to_le_bytes()[0]);
        }
        previous = batch.end;
    }
    value
}

/// Returns batches whose ends do not decrease, and whose total fits into a `u64`.
fn decode(value: &[u8]) -> Option<Vec<Batch>> {
    let mut rest = value.strip_prefix(&[MARK])?;
    let (mut batches, mut end, mut total) = (Vec::new(), 0_u64, 0_u64);
    while !rest.is_empty() {
        end = end.checked_add(read_number(&mut rest)?)?;
        let units = read_number(&mut rest)?;
        total = total.checked_add(units)?;
        batches.push(Batch { end, units });
    }
    Some(batches)
}

fn read_number(rest: &mut &[u8]) -> Option<u64> {
    let (digits, after) = rest.split_at_checked(rest.iter().position(|byte| *byte < 0x80)? + 1)?;
    *rest = after;
    digits
        .iter()
        .rev()
        .try_fold(0_u64, |number, byte| Some(number.checked_mul(0x80)? | u64::from(byte & 0x7f)))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Sums the units of an exact log that passed at most `span` before `now`.
    fn units_within(log: &[(u64, u64)], span: u64, now: u64) -> u64 {
        log.iter().filter(|(time, _)| time + span >= now).map(|(_, units)| units).sum()
    }

    proptest! {
        #[test]
        fn a_sliding_window_is_safe_and_at_most_one_percent_stricter_than_an_exact_log(
            n in 1..60_u64,
            per in 1..5_000_u64,
            steps in vec((prop_oneof![0..10_u64, 0..400_u64], 0..6_u64), 0..300),
        ) {
            let limit = RateLimit { n, per, fixed_window: false };
            let (mut stored, mut log, mut now) = (None::<RateState>, Vec::new(), 0);
            for (step, cost) in steps {
                now += step;
                let cost = cost.min(n);
                stored.take_if(|state| state.expires_at <= now);
                let value = stored.as_ref().map(|state| &state.value[..]);
                let (decision, state) = limit.decide(value, cost, now).unwrap();
                prop_assert_eq!(state.is_some(), decision.allowed && cost > 0);
                if decision.allowed {
                    log.push((now, cost));
                } else {
                    let passes_at = |time| limit.decide(value, cost, time).unwrap().0.allowed;
                    prop_assert!(passes_at(now + decision.retry_after) && !passes_at(now + decision.retry_after - 1));
                    prop_assert!(decision.remaining < cost);
                }
                prop_assert!(units_within(&log, per, now) + decision.remaining <= n);
                prop_assert!(units_within(&log, per + per / 100, now) + decision.remaining >= n);
                stored = state.or(stored);
            }
        }

        #[test]
        fn a_time_that_steps_back_lets_no_more_pass(
            n in 1..20_u64,
            per in 1..2_000_u64,
            steps in vec((-300..400_i64, 1..4_u64), 0..300),
        ) {
            let limit = RateLimit { n, per, fixed_window: false };
            let (mut stored, mut log, mut now, mut latest) = (None::<Vec<u8>>, Vec::new(), 100_000_u64, 0);
            for (step, cost) in steps {
                now = now.saturating_add_signed(step);
                if let (_, Some(state)) = limit.decide(stored.as_deref(), cost.min(n), now).unwrap() {
                    latest = now.max(latest);
                    log.push((latest, cost.min(n)));
                    prop_assert!(units_within(&log, per, latest) <= n);
                    stored = Some(state.value);
                }
            }
        }

        #[test]
        fn a_fixed_window_agrees_with_a_counter(
            n in 3..20_u64,
            per in 1..2_000_u64,
            steps in vec((0..200_u64, 1..4_u64), 0..200),
        ) {
            let limit = RateLimit { n, per, fixed_window: true };
            let (mut stored, mut now, mut end, mut count) = (None::<Vec<u8>>, 0, 0, 0);
            for (step, cost) in steps {
                now += step;
                if now >= end {
                    (end, count) = (now + per, 0);
                }
                let allowed = count + cost <= n;
                count += if allowed { cost } else { 0 };
                let (decision, state) = limit.decide(stored.as_deref(), cost, now).unwrap();
                let retry_after = if allowed { 0 } else { end - now };
                prop_assert_eq!(decision, RateDecision { allowed, remaining: n - count, retry_after, reset_after: end - now });
                stored = state.map(|state| state.value).or(stored);
            }
        }

        #[test]
        fn no_input_panics(bytes in vec(any::<u8>(), 0..40), n: u64, per: u64, fixed_window: bool, cost: u64, now: u64) {
            let value = [&[MARK], &bytes[..]].concat();
            let result = RateLimit { n, per, fixed_window }.decide(Some(&value), cost, now);
            prop_assert_eq!(result == Err(RateError::CostAboveLimit), cost > n);
        }
    }

    #[test]
    fn the_state_stays_small_whatever_the_limit_is() {
        for per in [199, 1_000, 86_400_000] {
            let (limit, mut stored) = (RateLimit { n: u64::MAX, per, fixed_window: false }, None::<Vec<u8>>);
            for step in 0..2_000 {
                let state = limit.decide(stored.as_deref(), 1 << 20, step * per / 700).unwrap().1.unwrap();
                assert!(state.value.len() < 1_100, "{} bytes", state.value.len());
                stored = Some(state.value);
            }
        }
    }

    #[test]
    fn the_encoding_is_fixed_and_other_values_are_refused() {
        let limit = RateLimit { n: 5, per: 100, fixed_window: false };
        let stored = limit.decide(None, 2, 199).unwrap().1.unwrap().value;
        assert_eq!(limit.decide(Some(&stored), 1, 209).unwrap().1.unwrap().value, [0xf8, 0xac, 2, 2, 10, 1]);
        for foreign in [&b""[..], b"12", &[MARK, 1], &[MARK, 1, 0x80]] {
            assert_eq!(limit.decide(Some(foreign), 1, 0), Err(RateError::ForeignValue));
        }
    }
}
