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

/// Returns the wall-clock time. It may jump, so use it only for timestamps that people read.
pub fn unix_time() -> Duration {
    read(ClockId::Realtime).since(Instant::ZERO)
}

fn read(clock: ClockId) -> Instant {
    let time = clock_gettime(clock);
    Instant::from_nanos((time.tv_sec as u64).wrapping_mul(1_000_000_000).wrapping_add(time.tv_nsec as u64))
}

#[cfg(target_os = "linux")]
fn tcp_info(socket: RawFd) -> Option<libc::tcp_info> {
    // SAFETY: the struct contains only integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut size = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `size` bytes into `info`, even if the descriptor is invalid.
    let done = unsafe {
        libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut size)
    };
    (done == 0).then_some(info)
}

/// If the other end of this connection is gone, returns the time since its last packet. After an ordinary close,
/// that packet is the FIN. After a reset it may be an earlier packet, because the kernel does not timestamp resets.
#[cfg(target_os = "linux")]
pub fn gone_for(socket: RawFd) -> Option<Duration> {
    // The value is from the kernel's include/net/tcp_states.h.
    const ESTABLISHED: u8 = 1;
    let info = tcp_info(socket).filter(|info| info.tcpi_state != ESTABLISHED)?;
    Some(Duration::from_millis(info.tcpi_last_ack_recv.into()))
}

/// Returns whether the other end was the first to close this connection, and did so without a reset.
#[cfg(target_os = "linux")]
pub fn has_received_fin(socket: RawFd) -> bool {
    const CLOSE_WAIT: u8 = 8;
    tcp_info(socket).is_some_and(|info| info.tcpi_state == CLOSE_WAIT)
}

/// Returns `false`, because only the Linux build inspects the state of a connection.
#[cfg(not(target_os = "linux"))]
pub const fn has_received_fin(_socket: RawFd) -> bool {
    false
}

/// Returns `Some(Duration::ZERO)` if the other end of this connection is gone. Kernels other than Linux do
/// not report how long ago that happened.
#[cfg(not(target_os = "linux"))]
pub fn gone_for(socket: RawFd) -> Option<Duration> {
    let mut asked = libc::pollfd { fd: socket, events: 0, revents: 0 };
    // SAFETY: the pointer refers to one valid `pollfd`, and the count is 1.
    let count = unsafe { libc::poll(&raw mut asked, 1, 0) };
    (count > 0 && asked.revents & (libc::POLLHUP | libc::POLLERR) != 0).then_some(Duration::ZERO)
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
