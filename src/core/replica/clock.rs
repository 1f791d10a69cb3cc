//! Decides when the leader writes the time into the log, which is the only clock of the replicated state.

use std::time::Duration;

use super::LogCommand;
use crate::base::time::Instant;
use crate::raft::{Index, Position, Raft, RaftRole, Term};
use crate::state::{CLOCK_SLACK, ClockLeap, Milliseconds};

/// The minimum interval between two entries that only let keys expire. Each costs a sync of all disks.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// The interval between two entries of a leader that does not know the time, and so cannot tell when a key is due.
const ELAPSED_INTERVAL: Duration = Duration::from_millis(500);

/// The longest interval between two entries while keys have deadlines. It limits the time that the log misses if
/// the next leader has restarted since, and finds no agreed time.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// What a leader knows of the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderTime {
    /// It is this time.
    Known(Milliseconds),
    /// No majority of clocks agrees, so time only elapses.
    Unknown,
}

/// What the log knows of the leader's time, and when it next needs that time.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ClockEntries {
    /// The time at which the application's next key expires.
    pub(super) next_deadline: Option<Milliseconds>,
    /// While the application has overdue keys, the last index of the log when they were noticed or last swept.
    pub(super) swept_at: Option<Index>,
    /// The term in which this member has last compared the clocks.
    pub(super) term: Term,
    /// Until then, the leader of that term waits for the voters' clocks.
    pub(super) wait_until: Instant,
    written: Option<WrittenTime>,
    /// The last entry that may hold a time, and when this member first saw it.
    log_end: Option<(Position, Instant)>,
    /// Whether this member saw that entry arrive. Otherwise it found the entry on its disk, and cannot tell its age.
    saw_log_end_arrive: bool,
}

/// The latest time that this member has proposed.
#[derive(Clone, Copy, Debug, PartialEq)]
struct WrittenTime {
    term: Term,
    at: Instant,
    time: LeaderTime,
    /// The lowest [`LeaderTime::offset`] since the last leap. Comparing with it also finds a leap in small steps.
    offset_min: Option<i64>,
}

impl LeaderTime {
    /// Returns how far this time is ahead of the monotonic clock, if it is known.
    const fn offset(self, now: Instant) -> Option<i64> {
        let Self::Known(time) = self else { return None };
        Some(time as i64 - elapsed_between(Instant::ZERO, now) as i64)
    }

    /// Returns the entry for a leap to this time, if it is known.
    const fn leap(self, elapsed: Milliseconds, at_most: Milliseconds) -> Option<LogCommand<'static>> {
        let Self::Known(to) = self else { return None };
        Some(LogCommand::Leap(ClockLeap { to, elapsed, at_most }))
    }

    /// Returns the entry for this time, `elapsed` after the previous one.
    const fn entry(self, elapsed: Milliseconds) -> LogCommand<'static> {
        match self {
            Self::Known(time) => LogCommand::Clock(time),
            Self::Unknown => LogCommand::Elapsed { elapsed, earliest: 0 },
        }
    }
}

/// Returns the milliseconds between two instants. Both are rounded, so that no fractions get lost in a sum.
const fn elapsed_between(start: Instant, end: Instant) -> Milliseconds {
    (end.as_nanos() / 1_000_000).saturating_sub(start.as_nanos() / 1_000_000)
}

impl WrittenTime {
    /// Whether `time` may be more than `tolerance` ahead of this entry and the time that has elapsed since.
    fn leaps_to(self, now: Instant, time: LeaderTime, tolerance: Milliseconds) -> bool {
        time.offset(now)
            .is_some_and(|offset| self.offset_min.is_none_or(|min| offset - min > tolerance as i64))
    }

    /// If `time` does not continue this entry, returns one that first brings the log up to the present.
    const fn entry_before(self, now: Instant, time: LeaderTime) -> Option<LogCommand<'static>> {
        let elapsed = elapsed_between(self.at, now);
        match (self.time, time) {
            (LeaderTime::Unknown, LeaderTime::Known(_)) => Some(self.time.entry(elapsed)),
            (LeaderTime::Known(before), LeaderTime::Known(time)) if time + CLOCK_SLACK < before + elapsed => {
                Some(LogCommand::Clock(before + elapsed))
            }
            _ => None,
        }
    }
}

impl ClockEntries {
    /// Whether the leader of `term` has proposed no time yet.
    pub(super) fn is_unwritten_in(&self, term: Term) -> bool {
        self.written_in(term).is_none()
    }

    fn written_in(&self, term: Term) -> Option<WrittenTime> {
        self.written.filter(|written| written.term == term)
    }

    /// Notes the end of the log, so that the time between two leaders is not lost.
    #[inline]
    pub(super) fn note_log_end(&mut self, now: Instant, raft: &Raft) {
        let seen = self.log_end.map(|(seen, _)| seen);
        let mut last = raft.last();
        // Skip the empty entries with which leaders begin their terms.
        while seen.is_none_or(|seen| seen.term != last.term)
            && let Some(index) = last.index.checked_sub(1)
            && let Some(term) = raft.term_at(index).filter(|term| *term != last.term)
        {
            last = Position { term, index };
        }
        if seen != Some(last) {
            self.log_end = Some((last, now));
            self.saw_log_end_arrive |= seen.is_some() && raft.role() != RaftRole::Leader;
        }
    }

    /// Returns the entries that the leader of `term` must propose before other commands.
    pub(super) fn take(
        &mut self,
        now: Instant,
        term: Term,
        time: LeaderTime,
        is_alone: bool,
    ) -> [Option<LogCommand<'static>>; 3] {
        let before = self.written_in(term);
        // Both clocks are rounded to milliseconds, so their offset varies by one.
        let continued = before.filter(|before| !before.leaps_to(now, time, 1));
        let offset_min = continued.map_or(time.offset(now), |before| before.offset_min.min(time.offset(now)));
        self.written = Some(WrittenTime { term, at: now, time, offset_min });
        let has_measured = std::mem::replace(&mut self.saw_log_end_arrive, true);
        let Some(before) = before else {
            let elapsed = self.log_end.map_or(0, |(_, seen_at)| elapsed_between(seen_at, now));
            // If the previous leader did not know the time, a known time alone may not advance the log.
            let has_gap = time != LeaderTime::Unknown && self.next_deadline.is_some();
            // Only the wall clocks tell how long a member was down. Two leaders may differ by the slack in that.
            let at_most = match (has_measured, is_alone) {
                (true, _) => Milliseconds::MAX,
                (false, false) => CLOCK_SLACK,
                (false, true) => 0,
            };
            let leap = time.leap(if has_gap { 0 } else { elapsed }, at_most);
            return [has_gap.then(|| LeaderTime::Unknown.entry(elapsed)), leap, Some(time.entry(elapsed))];
        };
        let elapsed = elapsed_between(before.at, now);
        let is_news = time != before.time || elapsed > 0 && time == LeaderTime::Unknown;
        let catch_up = before.entry_before(now, time);
        let leap = time.leap(if catch_up.is_some() { 0 } else { elapsed }, Milliseconds::MAX);
        [catch_up, leap.filter(|_| continued.is_none()), is_news.then(|| time.entry(elapsed))]
    }

    /// Notes that the latest proposal has not reached the log.
    pub(super) const fn forget_written(&mut self) {
        self.written = None;
    }

    /// Returns when the leader of `term` must propose its time even if there are no commands.
    pub(super) fn next_due(
        &self,
        now: Instant,
        term: Term,
        time: LeaderTime,
        is_alone: bool,
    ) -> Option<Instant> {
        let deadline = self.next_deadline?;
        // The log follows a clock that is new or was set back only once it has heard of that clock.
        let written = self.written_in(term).filter(|written| written.entry_before(now, time).is_none());
        // After a restart, a leap that the log has not heard of would count as time.
        let written = written.filter(|written| !written.leaps_to(now, time, CLOCK_SLACK));
        let Some(written) = written else { return Some(now) };
        let LeaderTime::Known(time) = time else { return Some(written.at + ELAPSED_INTERVAL) };
        let expires_at = now + Duration::from_millis(deadline.saturating_sub(time));
        let idle_until = if is_alone { Instant::NEVER } else { written.at + IDLE_INTERVAL };
        Some(expires_at.min(idle_until).max(written.at + EXPIRY_INTERVAL))
    }
}
