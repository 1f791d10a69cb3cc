//! Linux: anonymous memory files, futexes, process descriptors, control groups.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::ptr::{self, NonNull};
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use super::{HUGE_PAGE, Sleeper, WaitResult, checked, now, readable};
use crate::base::time::Instant;

/// Returns the size of a page: 4 KiB on most machines, 64 KiB on some with ARM processors.
fn page_size() -> usize {
    // SAFETY: a plain system call.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(HUGE_PAGE)
}

pub(super) fn memory_file() -> io::Result<OwnedFd> {
    // SAFETY: the name is a C string; the descriptor is checked.
    let file = unsafe { libc::memfd_create(c"coterie-pool".as_ptr(), libc::MFD_CLOEXEC) };
    // SAFETY: the descriptor is new and ours.
    Ok(unsafe { OwnedFd::from_raw_fd(checked(file)?) })
}

pub(super) fn map(length: usize, flags: libc::c_int, file: RawFd) -> io::Result<NonNull<u8>> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // Reserve more address space than needed, map the memory where a huge page may begin, and release the
    // rest.
    let whole = length.next_multiple_of(page_size());
    let reserved = whole + HUGE_PAGE;
    let nothing = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: the kernel chooses the address; the result is checked.
    let start = unsafe { libc::mmap(ptr::null_mut(), reserved, libc::PROT_NONE, nothing, -1, 0) };
    if start == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    let skipped = start.addr().next_multiple_of(HUGE_PAGE) - start.addr();
    // SAFETY: inside the reservation, which is ours.
    let base = unsafe {
        let base = start.byte_add(skipped);
        let mapped = libc::mmap(base, length, access, flags | libc::MAP_FIXED, file, 0);
        if mapped == libc::MAP_FAILED {
            let error = io::Error::last_os_error();
            libc::munmap(start, reserved);
            return Err(error);
        }
        libc::munmap(start, skipped);
        let end = skipped + whole;
        libc::munmap(start.byte_add(end), reserved - end);
        base
    };
    NonNull::new(base.cast()).ok_or_else(|| io::Error::other("memory at address zero"))
}

/// Asks for huge pages, where the system has them for shared memory, and leaves the range out of core dumps.
pub(super) fn expect_buffers(memory: NonNull<u8>, length: usize) {
    // SAFETY: the range is inside a mapping. This is advice: a system that ignores it works as well.
    unsafe {
        libc::madvise(memory.as_ptr().cast(), length, libc::MADV_HUGEPAGE);
        libc::madvise(memory.as_ptr().cast(), length, libc::MADV_DONTDUMP);
    }
}

pub(super) fn leave_out_of_children(memory: NonNull<u8>, length: usize) -> io::Result<()> {
    // SAFETY: the range is a mapping.
    checked(unsafe { libc::madvise(memory.as_ptr().cast(), length, libc::MADV_DONTFORK) })?;
    Ok(())
}

pub(super) fn keep_for_children(
    memory: NonNull<u8>,
    length: usize,
    file: RawFd,
    offset: usize,
) -> io::Result<()> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // A new mapping replaces these pages in place. It lacks `MADV_DONTFORK`, and is copied on write.
    let flags = libc::MAP_PRIVATE | libc::MAP_FIXED;
    // SAFETY: the range is ours and mapped from the same place of the same file, so that the content stays
    // the same.
    let mapped =
        unsafe { libc::mmap(memory.as_ptr().cast(), length, access, flags, file, offset as libc::off_t) };
    if mapped == libc::MAP_FAILED { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns the word at `offset` of the memory behind a descriptor.
pub fn read_word(file: RawFd, offset: usize) -> io::Result<u64> {
    let mut word = [0; 8];
    // SAFETY: the buffer outlives the call.
    let count = unsafe { libc::pread(file, word.as_mut_ptr().cast(), word.len(), offset as libc::off_t) };
    if count == 8 { Ok(u64::from_ne_bytes(word)) } else { Err(io::Error::last_os_error()) }
}

/// Returns the whole pages of a range of shared memory to the operating system. Their content is lost, at once
/// or later.
pub fn release(memory: NonNull<u8>, length: usize) {
    // The kernel would round the length up, and free bytes behind the range that are in use.
    let page = page_size();
    let skipped = memory.as_ptr().addr().next_multiple_of(page) - memory.as_ptr().addr();
    let whole = length.saturating_sub(skipped) / page * page;
    if whole > 0 {
        // SAFETY: the caller owns the range. If the call fails, the memory is freed with its last process.
        unsafe { libc::madvise(memory.as_ptr().add(skipped).cast(), whole, libc::MADV_REMOVE) };
    }
}

/// Returns how many bytes of memory this process may use: the machine's, or the limit of its control groups.
pub fn memory() -> u64 {
    // SAFETY: plain system calls.
    let (pages, size) = unsafe { (libc::sysconf(libc::_SC_PHYS_PAGES), libc::sysconf(libc::_SC_PAGESIZE)) };
    let machine = u64::try_from(pages).unwrap_or(0) * u64::try_from(size).unwrap_or(0);
    control_groups().into_iter().fold(machine, u64::min)
}

/// Returns the memory limits of this process's control groups, from its own up to the root, as far as they
/// can be read.
fn control_groups() -> Vec<u64> {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let mut limits = Vec::new();
    for line in own.lines() {
        // A line has a hierarchy, controllers and a path. Version 2 has no controllers.
        let mut parts = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
        let (root, file) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max"),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
            }
            _ => continue,
        };
        // The limit of any ancestor applies too. A group without one says "max" in version 2, which is no
        // number.
        for folder in Path::new(path.trim_start_matches('/')).ancestors() {
            let limit = std::fs::read_to_string(Path::new(root).join(folder).join(file));
            limits.extend(limit.ok().and_then(|limit| limit.trim().parse::<u64>().ok()));
        }
    }
    limits
}

/// Wakes threads in other processes. There is no state: the kernel knows which threads sleep on a word.
#[derive(Debug)]
pub struct Sleepers;

impl Sleepers {
    /// Returns the value for the pool's process.
    pub fn new(_workers: usize) -> io::Result<Self> {
        Ok(Self)
    }

    /// Returns the value for a worker, from the descriptors that [`Sleepers::files`] returned.
    pub fn open(_files: &[RawFd], _worker: usize) -> io::Result<Self> {
        Ok(Self)
    }

    /// Returns the descriptors that a worker inherits.
    pub fn files(&self, _worker: usize) -> Vec<RawFd> {
        Vec::new()
    }

    /// Sleeps while `word` is `expected`, until a wake-up for `who`, at most until `deadline`.
    #[inline]
    pub fn wait(
        &self,
        who: Sleeper,
        word: &AtomicU32,
        _asleep: &AtomicU32,
        expected: u32,
        deadline: Instant,
    ) -> WaitResult {
        // The helper and the dispatcher sleep on the same word; the bitset lets a worker wake just one of
        // them.
        wait(word, expected, who.bit(), deadline)
    }

    /// Wakes `who` if it sleeps on `word`, whose value was changed before; returns whether it slept.
    #[inline]
    pub fn wake(&self, who: Sleeper, word: &AtomicU32, _asleep: &AtomicU32) -> bool {
        wake(word, who.bit(), 1)
    }
}

/// Sleeps while `word` is `expected`, at most until `deadline`.
pub fn wait_here(word: &AtomicU32, expected: u32, deadline: Instant) -> WaitResult {
    wait(word, expected, ANYBODY, deadline)
}

/// Wakes all threads that sleep in [`wait_here`]; the word was changed before.
pub fn wake_here(word: &AtomicU32) {
    wake(word, ANYBODY, i32::MAX);
}

/// Wakes one thread that sleeps in [`wait_here`], also in another process that has mapped the word.
pub fn wake_one(word: &AtomicU32) {
    wake(word, ANYBODY, 1);
}

/// Does nothing: only the kernel knows the threads that sleep in [`wait_here`], and a forked child has none.
pub const fn wake_nobody_here() {}

const ANYBODY: u32 = 1;

fn wait(word: &AtomicU32, expected: u32, set: u32, deadline: Instant) -> WaitResult {
    // Neither the wait nor the wake-up has `FUTEX_PRIVATE_FLAG`, because the word may be shared between
    // processes.
    let nanoseconds = deadline.as_nanos();
    let time = libc::timespec {
        tv_sec: (nanoseconds / 1_000_000_000) as libc::time_t,
        tv_nsec: (nanoseconds % 1_000_000_000) as libc::c_long,
    };
    let until = if deadline == Instant::NEVER { ptr::null() } else { &raw const time };
    // SAFETY: the word is a live, aligned u32, and `time` outlives the call. `FUTEX_WAIT_BITSET` takes an
    // absolute time.
    let result = unsafe {
        libc::syscall(
            libc::SYS_futex,
            word.as_ptr(),
            libc::FUTEX_WAIT_BITSET,
            expected,
            until,
            ptr::null::<u32>(),
            set,
        )
    };
    if result == 0 {
        return WaitResult::Woken;
    }
    match io::Error::last_os_error().raw_os_error() {
        Some(libc::ETIMEDOUT) => WaitResult::TimedOut,
        Some(libc::EINTR) => WaitResult::Interrupted,
        _ => WaitResult::Woken, // EAGAIN: the word had changed
    }
}

/// Wakes at most `most` threads that wait on `word` with one of the bits of `set`; returns whether there were
/// any.
fn wake(word: &AtomicU32, set: u32, most: i32) -> bool {
    let nobody = ptr::null::<libc::timespec>();
    // SAFETY: the word is a live, aligned u32.
    let woken = unsafe {
        libc::syscall(
            libc::SYS_futex,
            word.as_ptr(),
            libc::FUTEX_WAKE_BITSET,
            most,
            nobody,
            ptr::null::<u32>(),
            set,
        )
    };
    woken > 0
}

/// A process, by a descriptor that becomes readable when the process ends in any way; or by its id, where the
/// kernel has no such descriptors (before 5.3), or a sandbox or a limit refuses them.
#[derive(Debug)]
pub enum Process {
    /// The process descriptor.
    File(OwnedFd),
    /// The process id; 0 once the process has ended. The process is not reaped before the pool has seen its
    /// end, so that the id cannot mean another process.
    Number(i32),
}

impl Process {
    /// Opens the process `id`; an error means that it has ended.
    pub fn open(id: i32) -> io::Result<Self> {
        // SAFETY: a plain system call.
        let file = unsafe { libc::syscall(libc::SYS_pidfd_open, id, 0) };
        match checked(file as libc::c_int) {
            // SAFETY: the descriptor is new and ours.
            Ok(file) => Ok(Self::File(unsafe { OwnedFd::from_raw_fd(file) })),
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Err(error),
            Err(_) => Self::by_number(id),
        }
    }

    fn by_number(id: i32) -> io::Result<Self> {
        // SAFETY: a plain system call, which sends nothing.
        checked(unsafe { libc::kill(id, 0) })?;
        Ok(Self::Number(id))
    }

    /// Sends a signal to the process. If the process has ended, this is no error.
    pub fn signal(&self, signal: i32) {
        match self {
            Self::File(file) => {
                let nothing = ptr::null::<libc::siginfo_t>();
                // SAFETY: a plain system call.
                unsafe { libc::syscall(libc::SYS_pidfd_send_signal, file.as_raw_fd(), signal, nothing, 0) };
            }
            &Self::Number(id) if id > 0 => {
                // SAFETY: a plain system call.
                unsafe { libc::kill(id, signal) };
            }
            Self::Number(_) => {}
        }
    }

    /// Marks the process as ended: it may be reaped. A descriptor keeps referring to it, even if its id is
    /// reused.
    pub const fn mark_ended(&mut self) {
        if let Self::Number(id) = self {
            *id = 0;
        }
    }

    /// Returns the value that [`ended`] takes for this process while `self` lives: a descriptor, or the
    /// negated id.
    pub fn watched(&self) -> i32 {
        match self {
            Self::File(file) => file.as_raw_fd(),
            Self::Number(id) => -id,
        }
    }
}

/// How often to check whether a process without a descriptor has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Sleeps until `bell` can be read or one of the processes has ended, at most until `deadline`. Returns which
/// processes have ended.
pub fn ended(bell: Option<RawFd>, processes: &[i32], deadline: Instant) -> Vec<bool> {
    // `poll` ignores negative descriptors.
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

/// Returns whether a process is gone, or waits to be reaped.
fn has_ended(id: i32) -> bool {
    // The state follows the name, which stands in parentheses and may hold any character.
    let state = std::fs::read_to_string(format!("/proc/{id}/stat"))
        .map(|stat| stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()));
    match state {
        Ok(state) => matches!(state, Some('Z' | 'X')),
        // SAFETY: a plain system call, which sends nothing.
        Err(_) => checked(unsafe { libc::kill(id, 0) }).is_err(),
    }
}

/// A bell that wakes a thread which sleeps in [`ended`].
#[derive(Debug)]
pub struct SleepBell(OwnedFd);

impl SleepBell {
    /// Returns a silent bell.
    pub fn new() -> io::Result<Self> {
        // SAFETY: a plain system call.
        let file = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        // SAFETY: the descriptor is new and ours.
        Ok(Self(unsafe { OwnedFd::from_raw_fd(checked(file)?) }))
    }

    /// Rings the bell until [`SleepBell::reset`] is called.
    pub fn ring(&self) {
        let one = 1_u64.to_ne_bytes();
        // SAFETY: the buffer outlives the call. A full counter rings already.
        unsafe { libc::write(self.0.as_raw_fd(), one.as_ptr().cast(), one.len()) };
    }

    /// Silences the bell.
    pub fn reset(&self) {
        let mut count = [0_u8; 8];
        // SAFETY: the buffer outlives the call. A silent bell answers EAGAIN.
        unsafe { libc::read(self.0.as_raw_fd(), count.as_mut_ptr().cast(), count.len()) };
    }

    /// Returns the descriptor that [`ended`] takes as `bell`.
    pub fn descriptor(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}
