//! The time on which most voters' wall clocks agree.
//!
//! Each member asks the voters for their wall clocks once a second. An answer was given between the question and
//! its arrival, so it bounds that voter's clock from both sides. Every majority includes a correct clock, as long as
//! most clocks are correct. So the true time is no earlier than the *earliest* time that a majority has reached, and
//! no later than the *latest* time that a majority has not passed.
//!
//! If these two bounds are close, the time is *agreed*. If they move apart, because a correct member is down and a
//! wrong one is up, the agreed time runs on with the monotonic clock. Answers carry it, so it outlasts the restart
//! of any member while another one keeps running.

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

    const fn is_narrow(self) -> bool {
        self.latest.0 - self.earliest.0 <= CLOCK_TOLERANCE.as_nanos() as i128
    }

    fn nearest(self, clock: Offset) -> Offset {
        clock.min(self.latest).max(self.earliest)
    }
}

/// A member's wall clock, and what it knows of the voters' clocks.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClusterTime {
    /// `None` until the driver has reported the wall clock.
    wall: Option<Offset>,
    agreed: Option<Offset>,
    /// The earliest time that a majority had reached when one was last heard.
    earliest: Option<Offset>,
    /// Each voter's latest answer, and when it was asked for.
    readings: BTreeMap<NodeId, (Instant, Bounds)>,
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

    /// Returns a time that has certainly been reached, which may be 0.
    pub(super) fn earliest(&self, at: Instant) -> Milliseconds {
        self.earliest.map_or(0, |earliest| earliest.at(at).as_millis() as u64)
    }

    /// Whether this member has a wall clock, but no agreed time.
    #[inline]
    pub(super) const fn is_undecided(&self) -> bool {
        self.agreed.is_none() && self.wall.is_some()
    }

    pub(super) fn has_reading_of(&self, voter: NodeId) -> bool {
        self.readings.contains_key(&voter)
    }

    /// Notes a voter's answer to the question that was sent at `asked`.
    pub(super) fn note_reading(
        &mut self,
        (voter, wall, agreed): (NodeId, Duration, Option<Duration>),
        asked: Instant,
        now: Instant,
    ) {
        // The first case is an answer to a question from before the machine was restarted.
        if asked > now || self.readings.get(&voter).is_some_and(|(before, _)| *before > asked) {
            return;
        }
        self.readings.insert(voter, (asked, Bounds::of(wall, asked, now)));
        let passed_on = agreed.map(|agreed| Bounds::of(agreed, asked, now)).filter(|it| it.is_narrow());
        if self.is_undecided() {
            self.agreed = passed_on.zip(self.wall).map(|(bounds, wall)| bounds.nearest(wall));
        }
    }

    /// Moves the agreed time within the bounds that the recent answers give it.
    pub(super) fn update(&mut self, now: Instant, own: NodeId, membership: &Membership) {
        let Some(wall) = self.wall else { return };
        self.readings.retain(|_, (asked, _)| now - *asked <= READING_LIFE);
        let bounds_of = |voter| {
            let own = (voter == own).then_some(Bounds { earliest: wall, latest: wall });
            own.or_else(|| Some(self.readings.get(&voter)?.1))
        };
        // `None` sorts first, so a voter that was not heard supports neither bound.
        let earliest = membership.reached(|voter| Some(bounds_of(voter)?.earliest)).flatten();
        let latest = membership.reached(|voter| Some(Reverse(bounds_of(voter)?.latest))).flatten();
        let Some((earliest, Reverse(latest))) = earliest.zip(latest) else { return };
        let bounds = Bounds { earliest, latest };
        self.earliest = Some(earliest);
        let start = if bounds.is_narrow() { Some(wall) } else { self.agreed };
        self.agreed = start.map(|start| bounds.nearest(start));
    }
}
