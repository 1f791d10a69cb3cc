//! Linux: anonymous memory files, futexes, watching processes.

use std::io;
use std::num::NonZeroU32;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use coterie_core::base::time::Instant;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::mm::{self, Advice, MapFlags, ProtFlags};
use rustix::param::page_size;
use rustix::process::test_kill_process;
use rustix::thread::futex::{self, Timespec};
use rustix::time::{ClockId, clock_gettime};

use super::{HUGE_PAGE, READ_WRITE, SleepBell, WaitResult, non_null, now, pid, readable};
use crate::system::{SleepWords, Sleeper, ThreadUsage};

pub(super) fn memory_file() -> io::Result<OwnedFd> {
    Ok(memfd_create(c"coterie-pool", MemfdFlags::CLOEXEC)?)
}

pub(super) fn map(length: usize, file: Option<BorrowedFd<'_>>, offset: u64) -> io::Result<NonNull<u8>> {
    // Reserve extra address space, map the memory at a huge-page boundary within it, and release the rest.
    let whole = length.next_multiple_of(page_size());
    let reserved = whole + HUGE_PAGE;
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: the kernel chooses an address that is not in use.
    let start = unsafe { mm::mmap_anonymous(ptr::null_mut(), reserved, ProtFlags::empty(), flags) }?;
    let skipped = start.addr().next_multiple_of(HUGE_PAGE) - start.addr();
    // SAFETY: the range is inside the address space that this function has just reserved.
    non_null(unsafe {
        let base = start.byte_add(skipped);
        match file {
            Some(file) => {
                mm::mmap(base, length, READ_WRITE, MapFlags::SHARED | MapFlags::FIXED, file, offset)
            }
            None => mm::mmap_anonymous(base, length, READ_WRITE, MapFlags::PRIVATE | MapFlags::FIXED),
        }
        .inspect_err(|_| _ = mm::munmap(start, reserved))?;
        let _ = mm::munmap(start, skipped);
        let _ = mm::munmap(base.byte_add(whole), reserved - skipped - whole);
        base
    })
}

/// Requests huge pages if the system supports them for shared memory. Also excludes the range from core dumps.
pub(super) fn expect_buffers(memory: NonNull<u8>, length: usize) {
    // SAFETY: the range is inside a mapping. These calls are only hints, so the system is free to ignore them.
    unsafe {
        let _ = mm::madvise(memory.as_ptr().cast(), length, Advice::LinuxHugepage);
        let _ = mm::madvise(memory.as_ptr().cast(), length, Advice::LinuxDontDump);
    }
}

pub(super) fn leave_out_of_children(memory: NonNull<u8>, length: usize) -> io::Result<()> {
    // SAFETY: the range is a whole mapping, and the advice does not change its contents.
    Ok(unsafe { mm::madvise(memory.as_ptr().cast(), length, Advice::LinuxDontFork) }?)
}

pub(super) fn keep_for_children(
    memory: NonNull<u8>,
    length: usize,
    file: BorrowedFd<'_>,
    offset: usize,
) -> io::Result<()> {
    // Replace these pages in place with a copy-on-write mapping that does not have `MADV_DONTFORK` set.
    let flags = MapFlags::PRIVATE | MapFlags::FIXED;
    // SAFETY: we own the range. It is remapped from the same offset of the same file, so its contents do not
    // change.
    unsafe { mm::mmap(memory.as_ptr().cast(), length, READ_WRITE, flags, file, offset as u64) }?;
    Ok(())
}

/// Returns the word at `offset` of the memory behind a descriptor.
pub fn read_word(file: &OwnedFd, offset: usize) -> io::Result<u64> {
    let mut word = [0; 8];
    let count = rustix::io::pread(file, &mut word, offset as u64)?;
    if count == word.len() { Ok(u64::from_ne_bytes(word)) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Gives all whole pages within a range of shared memory back to the operating system. Their contents are
/// lost, either immediately or later.
pub fn release(memory: NonNull<u8>, length: usize) {
    // Shrink the range to whole pages. Otherwise the kernel would round the length up and free bytes still in use.
    let page = page_size();
    let skipped = memory.as_ptr().addr().next_multiple_of(page) - memory.as_ptr().addr();
    let whole = length.saturating_sub(skipped) / page * page;
    if whole > 0 {
        // SAFETY: the caller owns the range. If the call fails, the memory is still freed once no process uses it.
        let _ = unsafe { mm::madvise(memory.as_ptr().add(skipped).cast(), whole, Advice::LinuxRemove) };
    }
}

/// Allocates the pages of new private memory at once, which is faster than a fault for each.
pub fn prepare_to_fill(memory: *mut u8, length: usize) {
    let skipped = memory.addr().next_multiple_of(page_size()) - memory.addr();
    let start = memory.wrapping_add(skipped).cast();
    let whole = length.saturating_sub(skipped);
    // SAFETY: neither advice changes the contents of any memory. Older kernels refuse them, which does no harm.
    unsafe {
        if whole >= 2 * HUGE_PAGE {
            let _ = mm::madvise(start, whole, Advice::LinuxHugepage); // as NumPy does for its arrays
        }
        let _ = mm::madvise(start, whole, Advice::LinuxPopulateWrite);
    }
}

/// Returns what the calling thread has done so far.
pub fn thread_usage() -> Option<ThreadUsage> {
    // SAFETY: zero is valid for all fields, and the structure outlives the call.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        (libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) == 0).then_some(usage)?
    };
    // The times of `getrusage` may be a whole tick behind.
    let running = clock_gettime(ClockId::ThreadCPUTime).try_into().ok()?;
    Some(ThreadUsage { running, sleeps: usage.ru_nvcsw as u64 })
}

/// Wakes threads in other processes. There is no state: the kernel knows which threads sleep on a word.
#[derive(Debug)]
pub struct Sleepers;

impl Sleepers {
    /// Creates the `Sleepers` that the pool's own process uses.
    pub fn new(_workers: usize) -> io::Result<Self> {
        Ok(Self)
    }

    /// Creates a worker's `Sleepers` from the descriptors that [`Sleepers::files`] returned.
    pub fn open(_files: &[RawFd], _worker: usize) -> io::Result<Self> {
        Ok(Self)
    }

    /// Returns the descriptors that a worker inherits.
    pub fn files(&self, _worker: usize) -> Vec<RawFd> {
        Vec::new()
    }

    /// Sleeps until `who` is woken or `deadline` passes. Returns at once if `words.word` is not `expected`.
    #[inline]
    pub fn wait(&self, who: Sleeper, words: SleepWords<'_>, expected: u32, deadline: Instant) -> WaitResult {
        // The helper and the dispatcher sleep on the same word; the bitset lets a worker wake just one of
        // them.
        wait(words.word, expected, who.bit(), deadline)
    }

    /// Wakes `who`, and returns whether it was asleep. The caller must first change the word it sleeps on.
    #[inline]
    pub fn wake(&self, who: Sleeper, words: SleepWords<'_>) -> bool {
        wake(words.word, who.bit(), 1)
    }
}

/// Sleeps until woken or until `deadline`. Returns at once if `word` is not `expected`.
pub fn wait_here(word: &AtomicU32, expected: u32, deadline: Instant) -> WaitResult {
    wait(word, expected, ANY_SLEEPER, deadline)
}

/// Wakes all threads that sleep in [`wait_here`]. The caller must change the word first.
pub fn wake_here(word: &AtomicU32) {
    wake(word, ANY_SLEEPER, i32::MAX as u32);
}

/// Wakes one thread that sleeps in [`wait_here`], in this process or any other that has mapped the word.
pub fn wake_one(word: &AtomicU32) {
    wake(word, ANY_SLEEPER, 1);
}

/// Does nothing on Linux. The kernel tracks the threads sleeping in [`wait_here`], and a forked child has none.
pub const fn wake_nobody_here() {}

const ANY_SLEEPER: NonZeroU32 = NonZeroU32::MIN;
/// No `FUTEX_PRIVATE_FLAG`, because a word may be shared between processes.
const BETWEEN_PROCESSES: futex::Flags = futex::Flags::empty();

fn wait(word: &AtomicU32, expected: u32, set: NonZeroU32, deadline: Instant) -> WaitResult {
    // `FUTEX_WAIT_BITSET` takes an absolute time.
    let until = Timespec::try_from(deadline - Instant::ZERO).ok().filter(|_| deadline != Instant::NEVER);
    match futex::wait_bitset(word, BETWEEN_PROCESSES, expected, until.as_ref(), set) {
        Err(Errno::TIMEDOUT) => WaitResult::TimedOut,
        Err(Errno::INTR) => WaitResult::Interrupted,
        _ => WaitResult::Woken, // also after EAGAIN: the word had changed
    }
}

/// Wakes at most `most` threads that wait on `word` with one of the bits of `set`; returns whether there were
/// any.
fn wake(word: &AtomicU32, set: NonZeroU32, most: u32) -> bool {
    futex::wake_bitset(word, BETWEEN_PROCESSES, most, set).is_ok_and(|woken| woken > 0)
}

/// How often to check whether a process without a descriptor has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Sleeps until `bell` is readable, one of the processes ends, or `deadline` passes. Returns which processes
/// have ended.
pub fn ended(bell: Option<RawFd>, processes: &[i32], deadline: Instant) -> Vec<bool> {
    // A process without a descriptor is given as its negated id, which `poll` ignores.
    let files: Vec<RawFd> = processes.iter().copied().chain(bell).collect();
    let has_numbers = processes.iter().any(|&process| process < 0);
    loop {
        let until = if has_numbers { deadline.min(now() + CHECK_INTERVAL) } else { deadline };
        let mut ended = readable(&files, until);
        let has_rung = bell.is_some() && ended.pop() == Some(true);
        for (ended, &process) in ended.iter_mut().zip(processes) {
            *ended |= process < 0 && has_ended(-process);
        }
        if !has_numbers || has_rung || ended.contains(&true) || now() >= deadline {
            return ended;
        }
    }
}

/// Returns whether a process no longer exists or is waiting to be reaped.
fn has_ended(id: i32) -> bool {
    // The process state follows the process name, which is in parentheses and may contain any character.
    match std::fs::read_to_string(format!("/proc/{id}/stat")) {
        Ok(stat) => stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with(['Z', 'X'])),
        Err(_) => pid(id).and_then(test_kill_process).is_err(),
    }
}

pub(super) fn bell() -> io::Result<SleepBell> {
    Ok(SleepBell { file: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?, writer: None })
}
