//! The fallback for systems without anonymous memory files and futexes: POSIX shared memory, whose name is
//! removed at once, and pipes.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};
use std::sync::{Condvar, Mutex};

use coterie_core::base::time::Instant;
pub use own::{ended, release};
pub(super) use own::{keep_for_children, leave_out_of_children};
use rustix::fs::{Mode, OFlags, fcntl_setfl};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::shm;

#[cfg(target_os = "macos")]
use super::darwin as own;
#[cfg(target_os = "linux")]
use super::linux as own;
pub(super) use super::map_anywhere as map;
use super::{Mapping, SleepBell, WaitResult, duplicate, now, poll, process_id};
use crate::locked;
pub use crate::system::bells::Sleepers;

pub(super) fn memory_file() -> io::Result<OwnedFd> {
    let mut number = now().as_nanos();
    loop {
        // macOS allows names of at most 31 bytes.
        let name = format!("/coterie-{:x}-{:x}", process_id(), number & 0xffff_ffff);
        // `shm_open` sets close-on-exec by itself.
        let access = shm::OFlags::RDWR | shm::OFlags::CREATE | shm::OFlags::EXCL;
        match shm::open(&name, access, Mode::RUSR | Mode::WUSR) {
            Ok(file) => {
                let _ = shm::unlink(&name);
                return Ok(file);
            }
            Err(Errno::EXIST) => number += 1,
            Err(error) => return Err(error.into()),
        }
    }
}

pub(super) const fn expect_buffers(_memory: NonNull<u8>, _length: usize) {}

/// Returns the word at `offset` of the memory behind a descriptor.
pub fn read_word(file: &OwnedFd, offset: usize) -> io::Result<u64> {
    // Map the memory to read it, because POSIX shared memory may not support ordinary file reads.
    // SAFETY: `file` is borrowed during the call.
    let mapping = unsafe { Mapping::inheritable(file.as_raw_fd(), offset + size_of::<u64>()) }?;
    assert!(offset.is_multiple_of(align_of::<u64>()));
    // SAFETY: inside the mapping, and aligned.
    Ok(unsafe { mapping.at(offset).cast::<u64>().read_volatile() })
}

pub(super) fn bell() -> io::Result<SleepBell> {
    // Set the flags separately, because macOS has no `pipe2`.
    let (read, write) = rustix::pipe::pipe()?;
    for end in [&read, &write] {
        fcntl_setfd(end, FdFlags::CLOEXEC)?;
        fcntl_setfl(end, OFlags::NONBLOCK)?;
    }
    Ok(SleepBell { file: read, writer: Some(write) })
}

impl SleepBell {
    /// Returns one end of another process's bell, from a descriptor that this process has inherited.
    pub(in crate::system) fn open(file: RawFd) -> io::Result<Self> {
        Ok(Self { file: duplicate(file)?, writer: None })
    }

    /// Returns the descriptor through which another process rings the bell.
    pub(in crate::system) fn ringing_descriptor(&self) -> RawFd {
        self.writer.as_ref().unwrap_or(&self.file).as_raw_fd()
    }

    /// Sleeps until the bell rings or `deadline` passes.
    pub(in crate::system) fn wait(&self, deadline: Instant) -> WaitResult {
        poll(&mut [libc::pollfd { fd: self.descriptor(), events: libc::POLLIN, revents: 0 }], deadline)
    }
}

/// The threads of this process that sleep in [`wait_here`].
#[derive(Debug, Default)]
struct SleepingThreads {
    lock: Mutex<()>,
    changed: Condvar,
}

/// A forked child replaces this pointer, because the lock may be held by a thread that exists only in the parent.
static SLEEPING: AtomicPtr<SleepingThreads> = AtomicPtr::new(ptr::null_mut());

fn sleeping_threads() -> &'static SleepingThreads {
    let mut current = SLEEPING.load(Ordering::Acquire);
    if current.is_null() {
        // If another thread wins the race, this small allocation is leaked.
        let new = Box::into_raw(Box::default());
        current =
            SLEEPING.compare_exchange(current, new, Ordering::AcqRel, Ordering::Acquire).err().unwrap_or(new);
    }
    // SAFETY: the pointer came from a box, which is never freed.
    unsafe { &*current }
}

/// Sleeps until woken or until `deadline`. Returns at once if `word` is not `expected`. Only a thread of this
/// process can wake the caller.
pub fn wait_here(word: &AtomicU32, expected: u32, deadline: Instant) -> WaitResult {
    let threads = sleeping_threads();
    let guard = locked(&threads.lock);
    // Check the word under the lock. `wake_here` takes the lock after the word has changed, so no wake-up is lost.
    if word.load(Ordering::SeqCst) != expected {
        return WaitResult::Woken;
    }
    if deadline == Instant::NEVER {
        drop(threads.changed.wait(guard));
        return WaitResult::Woken;
    }
    match threads.changed.wait_timeout(guard, deadline - now()) {
        Ok((_, result)) if result.timed_out() => WaitResult::TimedOut,
        _ => WaitResult::Woken,
    }
}

/// Wakes all threads that sleep in [`wait_here`]. The caller must change the word first.
pub fn wake_here(_word: &AtomicU32) {
    let threads = sleeping_threads();
    // Once this thread gets the lock, every thread that saw the word's old value is asleep.
    drop(locked(&threads.lock));
    threads.changed.notify_all();
}

/// Wakes all threads that sleep in [`wait_here`]. Threads of other processes are not woken, so they must wait with a
/// deadline.
pub fn wake_one(word: &AtomicU32) {
    wake_here(word);
}

/// Forgets the threads that sleep in [`wait_here`]: the child of a fork has none of them.
pub fn wake_nobody_here() {
    // Leak the old value, because its lock may stay held forever.
    SLEEPING.store(ptr::null_mut(), Ordering::Release);
}
