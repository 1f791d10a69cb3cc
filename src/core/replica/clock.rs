//! Decides when the leader writes its time into the log, which is the only clock of the replicated state.

use std::time::Duration;

use crate::base::time::Instant;
use crate::raft::Term;
use crate::state::{CLOCK_SLACK, Milliseconds};

/// The minimum interval between two entries that only let keys expire. Each costs a sync of all disks.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// A member's wall clock, and what the log knows of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct WallClock {
    /// An instant, and the time since 1970 at that instant. `None` until the driver has reported one.
    reading: Option<(Instant, Duration)>,
    /// The time at which the application's next key expires.
    pub(super) next_deadline: Option<Milliseconds>,
    written: Option<WrittenTime>,
}

/// The latest time that this member has proposed.
#[derive(Clone, Copy, Debug, PartialEq)]
struct WrittenTime {
    term: Term,
    at: Instant,
    time: Milliseconds,
}

impl WallClock {
    pub(super) const fn set(&mut self, now: Instant, since_1970: Duration) {
        self.reading = Some((now, since_1970));
    }

    /// Returns the time at an instant, if the clock is set.
    pub(super) fn time(&self, at: Instant) -> Option<Milliseconds> {
        let (read_at, since_1970) = self.reading?;
        Some(since_1970.saturating_add(at - read_at).saturating_sub(read_at - at).as_millis() as u64)
    }

    /// Returns the time at an instant, if a key has expired by then.
    #[inline]
    pub(super) fn time_if_overdue(&self, at: Instant) -> Option<Milliseconds> {
        let deadline = self.next_deadline?;
        self.time(at).filter(|time| deadline <= *time)
    }

    /// Whether the leader of `term` has proposed no time yet.
    pub(super) fn is_unwritten_in(&self, term: Term) -> bool {
        self.written.is_none_or(|written| written.term != term)
    }

    /// Returns the time that the leader of `term` must propose before other commands, unless it has just done so.
    pub(super) fn take(&mut self, now: Instant, term: Term) -> Option<Milliseconds> {
        let time = self.time(now)?;
        let before = self.written.replace(WrittenTime { term, at: now, time });
        before.is_none_or(|before| (before.term, before.time) != (term, time)).then_some(time)
    }

    /// Notes that the latest proposal has not reached the log.
    pub(super) const fn forget_written(&mut self) {
        self.written = None;
    }

    /// Returns when the leader of `term` must propose its time even if there are no commands.
    pub(super) fn next_due(&self, now: Instant, term: Term) -> Option<Instant> {
        let deadline = self.next_deadline?;
        let time = self.time(now)?;
        // The log follows a clock that is new or was set back only once it has heard of that clock.
        let written =
            self.written.filter(|written| written.term == term && written.time <= time + CLOCK_SLACK);
        let expires_at = now + Duration::from_millis(deadline.saturating_sub(time));
        Some(written.map_or(now, |written| expires_at.max(written.at + EXPIRY_INTERVAL)))
    }
}
