//! Operating system support for members and clients: clocks, mutexes, and system calls that have no safe
//! wrapper.

use std::os::fd::{BorrowedFd, RawFd};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coterie_core::base::time::Instant;
use rustix::time::{ClockId, clock_gettime};

/// Returns the current time on a clock that also runs while the machine is suspended: a lease must not
/// outlive a suspension.
pub fn now() -> Instant {
    #[cfg(target_os = "linux")]
    return read(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    read(ClockId::Monotonic)
}

/// Returns the wall-clock time. It may jump, so no lock depends on it.
pub fn unix_time() -> Duration {
    read(ClockId::Realtime).since(Instant::ZERO)
}

fn read(clock: ClockId) -> Instant {
    let time = clock_gettime(clock);
    Instant::from_nanos((time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64))
}

/// Notices when the wall clock has moved relative to [`now`].
#[derive(Default)]
pub(crate) struct WallClockWatch {
    /// The wall-clock time at [`Instant::ZERO`], when that was last reported.
    offset: Option<Duration>,
}

impl WallClockWatch {
    /// Returns the wall-clock time at the recent instant `at`, unless it follows from the last one that was returned.
    pub(crate) fn read_if_moved(&mut self, at: Instant) -> Option<Duration> {
        let offset = unix_time().saturating_sub(now() - Instant::ZERO);
        if self.offset.is_some_and(|before| before.abs_diff(offset) < Duration::from_millis(1)) {
            return None;
        }
        self.offset = Some(offset);
        Some(offset + (at - Instant::ZERO))
    }
}

/// Makes a connection end with a TCP reset when it is closed. The descriptor must be open.
pub(crate) fn reset_on_close(socket: RawFd) {
    // SAFETY: the caller keeps the descriptor open during the call.
    let socket = unsafe { BorrowedFd::borrow_raw(socket) };
    // Ignore errors: the connection then closes normally, without a reset.
    let _ = socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO));
}

/// Locks a mutex, even if it is poisoned. This is safe because the guarded data is consistent after every
/// step, and the panic has already been reported.
pub fn locked<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Releases free memory to the operating system. On its own, glibc releases only the top of its heap, which
/// is nearly always in use.
pub fn trim_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: the call affects only memory that is already free.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Returns whether this is the main thread of the process.
pub fn is_main_thread() -> bool {
    #[cfg(target_os = "linux")]
    return rustix::thread::gettid() == rustix::process::getpid();
    #[cfg(not(target_os = "linux"))]
    // SAFETY: the call takes no arguments and cannot fail.
    unsafe {
        libc::pthread_main_np() != 0
    }
}
