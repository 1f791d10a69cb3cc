//! The clock and the alarm of members.

use std::pin::Pin;
use std::time::Duration;
use tokio::time::{Instant as Moment, Sleep, sleep_until};

use super::inbox::Inbox;
use crate::base::time::Instant;

/// The alarm that wakes a member's thread.
pub(super) struct ThreadAlarm(Pin<Box<Sleep>>);

impl ThreadAlarm {
    pub(super) fn new() -> Self {
        Self(Box::pin(sleep_until(Moment::now())))
    }

    /// Waits until there is an input or the time is `next`. May return early.
    pub(super) async fn wait(&mut self, next: Instant, inbox: &Inbox) {
        // `next` may be `Instant::NEVER`. The wait is cut to about 12 days, because returning early is
        // allowed.
        let at = Moment::now() + next.since(now()).min(Duration::from_secs(1 << 20));
        let Self(sleep) = self;
        // Waking up too early costs less than setting the timer again each time.
        if sleep.is_elapsed() || at < sleep.deadline() || at > sleep.deadline() + Duration::from_millis(20) {
            sleep.as_mut().reset(at);
        }
        tokio::select! {
            biased;
            () = inbox.news() => {}
            () = sleep.as_mut() => {}
        }
    }
}

/// Returns the present time on a clock that also runs while the machine is suspended: a lease must not
/// outlive a suspension.
#[cfg(target_os = "linux")]
pub(super) fn now() -> Instant {
    read(libc::CLOCK_BOOTTIME)
}

/// Returns the present time. On macOS this clock also runs while the machine is suspended.
#[cfg(not(target_os = "linux"))]
pub(super) fn now() -> Instant {
    read(libc::CLOCK_MONOTONIC)
}

/// Returns the time of day, which only records for people have: it may jump.
pub(super) fn since_1970() -> Duration {
    read(libc::CLOCK_REALTIME).since(Instant::ZERO)
}

fn read(clock: libc::clockid_t) -> Instant {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a timespec to write to. The call cannot fail, because every supported kernel has this
    // clock.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Instant::from_nanos((time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64))
}
