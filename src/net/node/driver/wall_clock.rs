//! Reports the wall clock to the replica, and warns if it jumps, or differs from the clocks of the other members.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coterie_core::base::id::RequestId;
use coterie_core::base::time::Instant;
use coterie_core::replica::ReplicaRequest;
use coterie_core::state::{AGREED_TIME_FROM, CLOCK_TOLERANCE};

use super::{Driver, INTERNAL_REQUEST};
use crate::node::log::LogLevel;
use crate::system::WallClockWatch;

/// How often a member checks whether it must warn about its clock.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How many checks in a row must find a leader but no agreed time, before the member warns of that.
const UNDECIDED_CHECKS: u32 = 3;

/// What the driver remembers about its wall clock.
#[derive(Default)]
pub(super) struct WallClockState {
    watch: WallClockWatch,
    check_at: Instant,
    /// The skew of the latest warning, in seconds; 0 if the clock is correct.
    reported_skew: f64,
    undecided_checks: u32,
}

impl Driver {
    pub(super) fn follow_wall_clock(&mut self) {
        let now = self.work.now;
        if let Some(since_1970) = self.work.wall_clock.watch.read_if_moved(now) {
            if let Some(before) = self.replica().wall_time(now) {
                self.log_jump(since_1970.as_secs_f64() - before.as_secs_f64());
            }
            self.executor.request(now, RequestId(INTERNAL_REQUEST), ReplicaRequest::WallClock(since_1970));
        }
    }

    /// Returns the seconds by which this member's wall clock is ahead of the agreed time, if it knows that time.
    pub(super) fn clock_skew(&self) -> Option<f64> {
        let (replica, now) = (self.replica(), self.work.now);
        Some(replica.wall_time(now)?.as_secs_f64() - replica.agreed_time(now)?.as_secs_f64())
    }

    /// Publishes the skew for reads in this process, and logs its changes.
    pub(super) fn check_wall_clock(&mut self) {
        let skew = self.clock_skew();
        self.shared.clock_skew.store((skew.unwrap_or(0.0) * 1e3).round() as i64, Relaxed);
        if self.work.now < self.work.wall_clock.check_at {
            return;
        }
        let needs_time = self.work.semantics >= AGREED_TIME_FROM && self.replica().raft().leader().is_some();
        let state = &mut self.work.wall_clock;
        state.check_at = self.work.now + CHECK_EVERY;
        state.undecided_checks = if needs_time && skew.is_none() { state.undecided_checks + 1 } else { 0 };
        if state.undecided_checks == UNDECIDED_CHECKS {
            let text = "finds no majority of voters whose clocks agree within a second, so keys may expire late: \
                        synchronize the clocks, and start the missing members";
            self.log(LogLevel::Warning, text.to_owned());
        }
        if let Some(skew) = skew {
            self.log_skew(skew);
        }
    }

    /// Warns of a jump of the wall clock. No skew shows it if most clocks jump together, as a single member's does.
    fn log_jump(&mut self, jump: f64) {
        if jump.abs() <= CLOCK_TOLERANCE.as_secs_f64() {
            return;
        }
        let (direction, effect) = if jump > 0.0 {
            ("ahead", "keys expire up to that much earlier")
        } else {
            ("back", "keys keep their time, but lose that much when the clocks are set ahead again")
        };
        let text = format!(
            "has a clock that has jumped {direction} by {:.1} s: if most voters' clocks have done so, {effect}",
            jump.abs()
        );
        self.log(LogLevel::Warning, text);
    }

    fn log_skew(&mut self, skew: f64) {
        let tolerance = CLOCK_TOLERANCE.as_secs_f64();
        let reported = &mut self.work.wall_clock.reported_skew;
        if (skew - *reported).abs() <= tolerance {
            return;
        }
        let is_wrong = skew.abs() > tolerance;
        *reported = if is_wrong { skew } else { 0.0 };
        if is_wrong {
            let side = if skew > 0.0 { "ahead of" } else { "behind" };
            let text = format!(
                "has a clock that is {:.1} s {side} those of most voters: synchronize it",
                skew.abs()
            );
            self.log(LogLevel::Warning, text);
        } else {
            self.log(LogLevel::Info, "has a clock that agrees with those of most voters again".to_owned());
        }
    }
}
