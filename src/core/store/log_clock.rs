//! The time of the log, which never goes back.

use std::time::Duration;

use coterie_macros::Wire;

use super::leases::TTL_MAX;
use super::{AGREED_TIME_FROM, ClockLeap, Milliseconds, RATE_LIMITS_FROM};
use crate::base::wire::{Decode, Encode, Malformed, WireReader};
use crate::state::CLOCK_SLACK;

/// The latest time that the log can have. A deadline after it still fits into the lease field of a key.
const TIME_MAX: Milliseconds = 1 << 60;

/// [`CLOCK_SLACK`] below semantics version [`AGREED_TIME_FROM`].
const SLACK_OF_VERSION_8: Milliseconds = 500;

/// The time of the log, and how it relates to the members' wall clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogClock {
    /// 0 until a leader has written a time.
    time: Milliseconds,
    /// How far `time` is ahead of the wall clocks. It grows when they are set back, and shrinks by the time that the
    /// log has missed for good.
    lead: i64,
    basis: TimeBasis,
    /// The sum of all leaps: how much further `time` has advanced than time has elapsed.
    leaps: Milliseconds,
}

/// What the time of the log rests on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Wire)]
enum TimeBasis {
    /// The wall clocks.
    #[default]
    #[tag(1)]
    Clocks,
    /// A leader's monotonic clock. The log may have missed time, which it makes up when the wall clocks agree again.
    #[tag(2)]
    Elapsed,
    /// The same, but a deadline has been set meanwhile. Making up the missed time would cut that key's life short.
    #[tag(3)]
    Detached,
}

impl LogClock {
    pub(super) const fn time(self) -> Milliseconds {
        self.time
    }

    pub(super) const fn lead(self) -> i64 {
        self.lead
    }

    pub(super) const fn leaps(self) -> Milliseconds {
        self.leaps
    }

    /// Returns the time of the log, if `lead` does not say which date that is.
    pub(super) fn undated_time(self) -> Option<Milliseconds> {
        (self.basis == TimeBasis::Detached).then_some(self.time)
    }

    /// Follows the wall clocks, which show `now`.
    pub(super) fn follow(&mut self, now: Milliseconds, semantics: u16) {
        let slack = if semantics >= AGREED_TIME_FROM { CLOCK_SLACK } else { SLACK_OF_VERSION_8 };
        // Without the second case, clocks that were once a year ahead would keep all later keys for a year.
        if self.basis == TimeBasis::Detached || self.at(now) + slack < self.time {
            self.lead = self.time as i64 - now.min(TIME_MAX) as i64;
        }
        self.time = self.time.max(self.at(now));
        self.basis = TimeBasis::Clocks;
    }

    /// Follows the wall clocks, and notes how far they have leaped.
    pub(super) fn leap(&mut self, leap: ClockLeap, semantics: u16) {
        let before = self.time;
        self.follow(leap.to, semantics);
        if before > 0 {
            self.leaps += (self.time - before).saturating_sub(leap.elapsed).min(leap.at_most);
        }
    }

    /// Follows the leader's monotonic clock. The wall clocks show at least `earliest`.
    pub(super) fn pass(&mut self, elapsed: Milliseconds, earliest: Milliseconds) {
        self.time = self.time.saturating_add(elapsed).clamp(1, TIME_MAX);
        if self.basis != TimeBasis::Detached {
            self.time = self.time.max(self.at(earliest));
            self.basis = TimeBasis::Elapsed;
        }
    }

    /// Returns the deadline of something that begins now and lives for `ttl`.
    pub(super) fn set_deadline(&mut self, ttl: Duration) -> Milliseconds {
        if self.basis == TimeBasis::Elapsed {
            self.basis = TimeBasis::Detached;
        }
        self.time + ttl.min(TTL_MAX).as_nanos().div_ceil(1_000_000) as u64
    }

    /// Returns the time of the log at which the wall clocks show `now`.
    pub(super) fn at(self, now: Milliseconds) -> Milliseconds {
        now.saturating_add_signed(self.lead).min(TIME_MAX)
    }

    /// Returns what the wall clocks show at a time of the log.
    pub(super) const fn wall_time_of(self, time: Milliseconds) -> Milliseconds {
        time.saturating_add_signed(-self.lead)
    }

    pub(super) fn encode(self, semantics: u16, out: &mut Vec<u8>) {
        self.time.encode(out);
        (self.lead as u64).encode(out);
        if semantics >= AGREED_TIME_FROM {
            self.basis.encode(out);
        }
        if semantics >= RATE_LIMITS_FROM {
            self.leaps.encode(out);
        }
    }

    pub(super) fn decode(semantics: u16, input: &mut WireReader) -> Result<Self, Malformed> {
        let time = input.u64()?;
        let lead = input.u64()? as i64;
        let basis = if semantics >= AGREED_TIME_FROM { TimeBasis::decode(input)? } else { TimeBasis::Clocks };
        let leaps = if semantics >= RATE_LIMITS_FROM { input.u64()? } else { 0 };
        if time > TIME_MAX || leaps > time || !(-(TIME_MAX as i64)..=time as i64).contains(&lead) {
            return Err(input.malformed("a time that can be before this"));
        }
        Ok(Self { time, lead, basis, leaps })
    }
}
