//! Windows.
//!
//! - `sections`: shared memory.
//! - `waiting`: events, and waits for any number of processes.
//! - `processes`: ending and interrupting workers.

use std::io;
use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::ptr;
use std::sync::LazyLock;

use coterie_core::base::time::Instant;
use windows_sys::Win32::Foundation::{DUPLICATE_SAME_ACCESS, DuplicateHandle, FALSE, HANDLE};
use windows_sys::Win32::System::Performance::{QueryPerformanceCounter, QueryPerformanceFrequency};
use windows_sys::Win32::System::Threading::GetCurrentProcess;
use windows_sys::core::BOOL;

mod processes;
mod sections;
mod waiting;

pub use processes::{Interrupts, Process, exit_with_parent};
pub use sections::{Mapping, NEEDS_COMMIT, address_space_limit, read_word, release};
pub use waiting::{SleepBell, ended, wait_here, wait_readable, wake_here, wake_nobody_here, wake_one};

use super::Descriptor;
pub use super::bells::Sleepers;

/// Whether sleepers are woken through bells of their own.
pub const IS_PORTABLE: bool = true;

/// Returns `None`, because the system does not count the sleeps of a thread.
pub const fn thread_usage() -> Option<crate::system::ThreadUsage> {
    None
}

/// Does nothing, because the system takes no such hint.
pub const fn prepare_to_fill(_memory: *mut u8, _length: usize) {}

/// Returns the current time on the monotonic clock, which all deadlines use.
pub fn now() -> Instant {
    static TICKS_PER_SECOND: LazyLock<i64> = LazyLock::new(|| {
        let mut frequency = 0;
        // SAFETY: the number outlives the call, which never fails.
        unsafe { QueryPerformanceFrequency(&raw mut frequency) };
        frequency
    });
    let mut ticks = 0;
    // SAFETY: as above.
    unsafe { QueryPerformanceCounter(&raw mut ticks) };
    Instant::from_nanos((ticks as u128 * 1_000_000_000 / *TICKS_PER_SECOND as u128) as u64)
}

/// Returns the id of the running process.
pub fn process_id() -> i32 {
    std::process::id() as i32
}

/// Does nothing, because Windows handles Ctrl-C in a thread of its own.
pub const fn block_signals() {}

/// Returns another handle of the same object. Programs that this process starts do not inherit it.
pub fn duplicate(file: Descriptor) -> io::Result<OwnedHandle> {
    let mut copy = ptr::null_mut();
    // SAFETY: the call fails if `file` is no handle. Otherwise the copy is new and ours.
    unsafe {
        let this = GetCurrentProcess();
        checked(DuplicateHandle(this, handle(file), this, &raw mut copy, 0, FALSE, DUPLICATE_SAME_ACCESS))?;
        owned(copy)
    }
}

/// Widens a descriptor to a handle. Windows asks for sign extension.
const fn handle(descriptor: Descriptor) -> HANDLE {
    ptr::without_provenance_mut(descriptor as usize)
}

fn descriptor(handle: &OwnedHandle) -> Descriptor {
    handle.as_raw_handle().addr() as Descriptor
}

/// Takes over the handle that a call has just returned, or returns the call's error if the handle is null.
///
/// # Safety
/// Nothing else may close the handle.
unsafe fn owned(handle: HANDLE) -> io::Result<OwnedHandle> {
    if handle.is_null() {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle is open, and the caller gives it up.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) })
}

fn checked(result: BOOL) -> io::Result<()> {
    if result == FALSE { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
