//! The time on which most voters' wall clocks agree.
//!
//! Each member asks the voters for their wall clocks once a second. An answer was given between the question and
//! its arrival, so it bounds that voter's clock from both sides. The time is *agreed* while the recent answers of a
//! majority lie within [`CLOCK_TOLERANCE`]. Otherwise it is unknown. An earlier agreement proves nothing, because
//! even the monotonic clock stands still while a virtual machine is paused.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::raft::Membership;
use crate::state::{CLOCK_TOLERANCE, Milliseconds};

/// How long an answer counts. A clock that was corrected since then no longer supports another wrong one.
const READING_LIFE: Duration = Duration::from_secs(2);

/// A clock that runs with the member's monotonic clock: the nanoseconds since 1970 that it shows at
/// [`Instant::ZERO`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Offset(i128);

impl Offset {
    fn of(at: Instant, since_1970: Duration) -> Self {
        Self(since_1970.as_nanos() as i128 - i128::from(at.as_nanos()))
    }

    fn at(self, at: Instant) -> Duration {
        Duration::from_nanos((self.0 + i128::from(at.as_nanos())).clamp(0, i128::from(u64::MAX)) as u64)
    }
}

/// The earliest and the latest time that a clock may show.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Bounds {
    earliest: Offset,
    latest: Offset,
}

impl Bounds {
    /// Returns the bounds of a clock that showed `since_1970` between two instants.
    fn of(since_1970: Duration, asked: Instant, answered: Instant) -> Self {
        Self { earliest: Offset::of(answered, since_1970), latest: Offset::of(asked, since_1970) }
    }

    /// Whether the clock is not behind `start`, and ahead of it by no more than the tolerance.
    const fn is_just_after(self, start: Offset) -> bool {
        start.0 <= self.earliest.0 && self.latest.0 - start.0 <= CLOCK_TOLERANCE.as_nanos() as i128
    }

    fn nearest(self, clock: Offset) -> Offset {
        clock.min(self.latest).max(self.earliest)
    }
}

/// A voter's answer.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ClockReading {
    asked: Instant,
    answered: Instant,
    bounds: Bounds,
}

/// A member's wall clock, and what it knows of the voters' clocks.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClusterTime {
    /// `None` until the driver has reported the wall clock.
    wall: Option<Offset>,
    agreed: Option<Offset>,
    /// Answers to earlier questions do not count.
    asked_from: Instant,
    /// Each voter's latest answer.
    readings: BTreeMap<NodeId, ClockReading>,
}

impl ClusterTime {
    /// Sets the member's own wall clock. Returns how far that clock has moved.
    pub(super) fn set_wall(&mut self, now: Instant, since_1970: Duration) -> Duration {
        let moved = self.wall(now).map_or(Duration::ZERO, |before| before.abs_diff(since_1970));
        self.wall = Some(Offset::of(now, since_1970));
        moved
    }

    /// Returns the member's own wall clock.
    pub(super) fn wall(&self, at: Instant) -> Option<Duration> {
        Some(self.wall?.at(at))
    }

    /// Returns the agreed time, if there is one.
    pub(super) fn agreed(&self, at: Instant) -> Option<Duration> {
        Some(self.agreed?.at(at))
    }

    /// Returns the agreed time, or else the member's own.
    pub(super) fn best(&self, at: Instant) -> Option<Milliseconds> {
        Some(self.agreed.or(self.wall)?.at(at).as_millis() as u64)
    }

    /// Returns the time of the clock that is furthest behind, of this member and the voters that have answered.
    pub(super) fn earliest(&self, at: Instant) -> Milliseconds {
        let clocks = self.readings.values().map(|reading| reading.bounds.earliest).chain(self.wall);
        clocks.min().map_or(0, |earliest| earliest.at(at).as_millis() as u64)
    }

    /// Whether this member has a wall clock, but no agreed time.
    #[inline]
    pub(super) const fn is_undecided(&self) -> bool {
        self.agreed.is_none() && self.wall.is_some()
    }

    pub(super) fn has_reading_of(&self, voter: NodeId) -> bool {
        self.readings.contains_key(&voter)
    }

    /// Discards all answers, including those that are on their way.
    pub(super) fn forget_readings(&mut self, now: Instant) {
        self.readings.clear();
        self.asked_from = now;
    }

    /// Notes a voter's answer to the question that was sent at `asked`.
    pub(super) fn note_reading(&mut self, voter: NodeId, wall: Duration, asked: Instant, now: Instant) {
        let oldest = self.readings.get(&voter).map_or(self.asked_from, |before| before.asked);
        // A question from the future was sent before the machine was restarted.
        if (oldest..=now).contains(&asked) {
            self.readings
                .insert(voter, ClockReading { asked, answered: now, bounds: Bounds::of(wall, asked, now) });
        }
    }

    /// Derives the agreed time from the recent answers.
    pub(super) fn update(&mut self, now: Instant, own: NodeId, membership: &Membership) {
        let Some(wall) = self.wall else { return };
        self.readings.retain(|_, reading| now - reading.answered <= READING_LIFE);
        let bounds_of = |voter| {
            let own = (voter == own).then_some(Bounds { earliest: wall, latest: wall });
            own.or_else(|| Some(self.readings.get(&voter)?.bounds))
        };
        let has_agreement = membership.each_voter().filter_map(bounds_of).any(|first| {
            let agrees = |voter| bounds_of(voter).is_some_and(|it| it.is_just_after(first.earliest));
            membership.reached(agrees) == Some(true)
        });
        // If most clocks are correct, a majority has reached the true time, and a majority has not passed it.
        // `None` sorts first, so a voter that was not heard supports neither bound.
        let earliest = membership.reached(|voter| Some(bounds_of(voter)?.earliest)).flatten();
        let latest = membership.reached(|voter| Some(Reverse(bounds_of(voter)?.latest))).flatten();
        let bounds = earliest.zip(latest).map(|(earliest, Reverse(latest))| Bounds { earliest, latest });
        self.agreed = bounds.filter(|_| has_agreement).map(|bounds| bounds.nearest(wall));
    }
}
