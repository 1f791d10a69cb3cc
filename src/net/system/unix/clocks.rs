//! The monotonic clock and the wall clock.

use std::time::Duration;

use coterie_core::base::time::Instant;
use rustix::time::{ClockId, clock_gettime};

/// Returns the current time on a clock that also runs while the machine is suspended: a lease must not
/// outlive a suspension.
pub fn now() -> Instant {
    cfg_select! {
        target_os = "linux" => read(ClockId::Boottime),
        _ => read(ClockId::Monotonic),
    }
}

/// Returns the wall-clock time. It may jump, so no lock depends on it.
pub fn unix_time() -> Duration {
    read(ClockId::Realtime).since(Instant::ZERO)
}

/// Returns this process's CPU time so far. For measurements on a shared machine, it is more reliable than [`now`].
pub fn cpu_time() -> Duration {
    read(ClockId::ProcessCPUTime).since(Instant::ZERO)
}

fn read(clock: ClockId) -> Instant {
    let time = clock_gettime(clock);
    Instant::from_nanos((time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64))
}
