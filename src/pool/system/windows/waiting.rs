//! Waits for events, processes, pipes and words.

use std::ffi::c_void;
use std::io;
use std::os::windows::io::{AsRawHandle, OwnedHandle};
use std::ptr;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use coterie_core::base::time::Instant;
use windows_sys::Win32::Foundation::{
    ERROR_IO_PENDING, FALSE, GetLastError, HANDLE, INVALID_HANDLE_VALUE, TRUE, WAIT_TIMEOUT,
};
use windows_sys::Win32::Storage::FileSystem::ReadFile;
use windows_sys::Win32::System::IO::OVERLAPPED;
use windows_sys::Win32::System::Threading::{
    CreateEventW, INFINITE, RegisterWaitForSingleObject, ResetEvent, SetEvent, Sleep, UnregisterWaitEx,
    WT_EXECUTEINWAITTHREAD, WT_EXECUTEONLYONCE, WaitForMultipleObjects, WaitOnAddress, WakeByAddressAll,
    WakeByAddressSingle,
};

use super::{Descriptor, checked, descriptor, duplicate, handle, now, owned};
use crate::system::WaitResult;

/// The most handles that one call can wait for.
const HANDLES_MAX: usize = 64;
/// How often to check on processes that the system refuses to watch.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// An event for waking a thread of this process or of another.
#[derive(Debug)]
pub struct SleepBell {
    event: OwnedHandle,
}

impl SleepBell {
    /// Returns a bell that is not ringing.
    pub fn new() -> io::Result<Self> {
        let is_reset_manually = TRUE;
        // SAFETY: the handle is new and ours.
        let event = unsafe { owned(CreateEventW(ptr::null(), is_reset_manually, FALSE, ptr::null())) }?;
        Ok(Self { event })
    }

    /// Returns another process's bell, from a handle that this process has received.
    pub(in crate::system) fn open(event: Descriptor) -> io::Result<Self> {
        Ok(Self { event: duplicate(event)? })
    }

    /// Rings the bell. It rings until [`SleepBell::reset`] is called.
    pub fn ring(&self) {
        // SAFETY: the handle is open.
        unsafe { SetEvent(self.event.as_raw_handle()) };
    }

    /// Silences the bell.
    pub fn reset(&self) {
        // SAFETY: the handle is open.
        unsafe { ResetEvent(self.event.as_raw_handle()) };
    }

    /// Returns the handle that [`ended`] takes as `bell`.
    pub fn descriptor(&self) -> Descriptor {
        descriptor(&self.event)
    }

    /// Returns the handle through which another process rings the bell.
    pub(in crate::system) fn ringing_descriptor(&self) -> Descriptor {
        self.descriptor()
    }

    /// Sleeps until the bell rings or `deadline` passes.
    pub(in crate::system) fn wait(&self, deadline: Instant) -> WaitResult {
        wait_any(&[self.event.as_raw_handle()], deadline)
    }
}

/// Returns the timeout for a wait until `deadline`. It is rounded up, so that the caller does not spin.
fn milliseconds_until(deadline: Instant) -> u32 {
    if deadline == Instant::NEVER {
        return INFINITE;
    }
    let left = (deadline - now() + Duration::from_micros(999)).as_millis();
    left.min(u128::from(INFINITE - 1)) as u32
}

/// Sleeps until one of at most `HANDLES_MAX` objects is signalled, or until `deadline`.
pub(super) fn wait_any(objects: &[HANDLE], deadline: Instant) -> WaitResult {
    loop {
        let timeout = milliseconds_until(deadline);
        // SAFETY: the handles outlive the call.
        if unsafe { WaitForMultipleObjects(objects.len() as u32, objects.as_ptr(), FALSE, timeout) }
            != WAIT_TIMEOUT
        {
            return WaitResult::Woken;
        }
        // A wait can end up to one tick of the system's timer too early.
        if now() >= deadline {
            return WaitResult::TimedOut;
        }
    }
}

/// Sleeps until `bell` rings, one of the processes ends, or `deadline` passes. Returns which processes have ended.
pub fn ended(bell: Option<Descriptor>, processes: &[Descriptor], deadline: Instant) -> Vec<bool> {
    let objects: Vec<HANDLE> = bell.iter().chain(processes).copied().map(handle).collect();
    if objects.len() <= HANDLES_MAX {
        wait_any(&objects, deadline);
    } else if wait_many(&objects, deadline).is_err() {
        wait_any(&objects[..HANDLES_MAX], deadline.min(now() + CHECK_INTERVAL));
    }
    let has_ended = |&process| wait_any(&[handle(process)], Instant::ZERO) == WaitResult::Woken;
    processes.iter().map(has_ended).collect()
}

/// Like [`wait_any`], for more objects. The system's thread pool watches those that do not fit into one call.
fn wait_many(objects: &[HANDLE], deadline: Instant) -> io::Result<()> {
    let (direct, others) = objects.split_at(HANDLES_MAX - 1);
    let bell = SleepBell::new()?;
    let _watches = others.iter().map(|&object| Watch::new(object, &bell)).collect::<io::Result<Vec<_>>>()?;
    wait_any(&[direct, &[bell.event.as_raw_handle()]].concat(), deadline);
    Ok(())
}

/// Rings a bell when an object is signalled, until this value is dropped.
struct Watch<'a> {
    registration: HANDLE,
    _bell: &'a SleepBell,
}

impl<'a> Watch<'a> {
    fn new(object: HANDLE, bell: &'a SleepBell) -> io::Result<Self> {
        unsafe extern "system" fn ring(event: *mut c_void, _has_timed_out: u8) {
            // SAFETY: the bell outlives its `Watch`, whose `drop` waits for this call.
            unsafe { SetEvent(event) };
        }
        let mut registration = ptr::null_mut();
        let event = bell.event.as_raw_handle();
        let flags = WT_EXECUTEINWAITTHREAD | WT_EXECUTEONLYONCE;
        // SAFETY: `object` stays open during the wait, and `drop` ends the registration.
        checked(unsafe {
            RegisterWaitForSingleObject(&raw mut registration, object, Some(ring), event, INFINITE, flags)
        })?;
        Ok(Self { registration, _bell: bell })
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let waits_for_callback = INVALID_HANDLE_VALUE;
        // SAFETY: the registration is ended once.
        unsafe { UnregisterWaitEx(self.registration, waits_for_callback) };
    }
}

/// Sleeps until a pipe is readable or closed. Returns false if the sleep ended early. The pipe must be open for
/// overlapped I/O, and must carry no empty message, which this function would consume.
pub fn wait_readable(pipe: Descriptor) -> bool {
    let Ok(bell) = SleepBell::new() else {
        // SAFETY: a plain system call.
        unsafe { Sleep(CHECK_INTERVAL.as_millis() as u32) };
        return true;
    };
    let mut request = OVERLAPPED { hEvent: bell.event.as_raw_handle(), ..Default::default() };
    let mut nothing = 0_u8;
    // A read of no bytes ends when there are bytes to read, as in `multiprocessing.connection.wait`.
    // SAFETY: `request` outlives the read, because the system rings the bell only when it has finished with it.
    let is_pending = unsafe {
        ReadFile(handle(pipe), &raw mut nothing, 0, ptr::null_mut(), &raw mut request) == FALSE
            && GetLastError() == ERROR_IO_PENDING
    };
    if is_pending {
        bell.wait(Instant::NEVER);
    }
    true
}

/// Sleeps until woken or until `deadline`. Returns at once if `word` is not `expected`. Only a thread of this
/// process can wake the caller.
pub fn wait_here(word: &AtomicU32, expected: u32, deadline: Instant) -> WaitResult {
    let timeout = milliseconds_until(deadline);
    // SAFETY: both words outlive the call.
    let is_woken = unsafe {
        WaitOnAddress(word.as_ptr().cast(), (&raw const expected).cast(), size_of::<u32>(), timeout) != FALSE
    };
    if is_woken || now() < deadline { WaitResult::Woken } else { WaitResult::TimedOut }
}

/// Wakes all threads that sleep in [`wait_here`]. The caller must change the word first.
pub fn wake_here(word: &AtomicU32) {
    // SAFETY: the call uses the address only as a key.
    unsafe { WakeByAddressAll(word.as_ptr().cast()) };
}

/// Wakes one thread of this process that sleeps in [`wait_here`].
pub fn wake_one(word: &AtomicU32) {
    // SAFETY: the call uses the address only as a key.
    unsafe { WakeByAddressSingle(word.as_ptr().cast()) };
}

/// Does nothing, because no process forks.
pub const fn wake_nobody_here() {}
