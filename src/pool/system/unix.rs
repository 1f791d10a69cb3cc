//! Linux and macOS.
//!
//! - `linux`: anonymous memory files, futexes, process descriptors.
//! - `posix`: shared memory whose name is removed at once, and a pipe for each sleeper. Used on macOS.
//!   The feature `portable-pool` selects it on Linux too, so that it can be tested there.
//! - `descendants`: the programs that a worker has started.
//! - `darwin`: the macOS calls for features that POSIX lacks: kqueue, and memory that children do not
//!   inherit.

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::{self, NonNull};
use std::time::Duration;

use coterie_core::base::time::Instant;
use rustix::fs::{Stat, fstat};
use rustix::io::Errno;
use rustix::mm::{self, MapFlags, ProtFlags};
use rustix::process::{self, Pid, Resource, Signal};
use rustix::time::{ClockId, clock_gettime};

use super::{HUGE_PAGE, WaitResult};

#[cfg(target_os = "macos")]
mod darwin;
mod descendants;
#[cfg(target_os = "linux")]
#[cfg_attr(
    feature = "portable-pool",
    expect(
        dead_code,
        unreachable_pub,
        clippy::unnecessary_wraps,
        clippy::unused_self,
        reason = "`posix` needs a part of it"
    )
)]
mod linux;
#[cfg(any(feature = "portable-pool", target_os = "macos"))]
mod posix;

#[cfg(all(target_os = "linux", not(feature = "portable-pool")))]
use linux as native;
#[cfg(any(feature = "portable-pool", target_os = "macos"))]
use posix as native;

/// Whether sleepers are woken through pipes.
pub const IS_PORTABLE: bool = cfg!(any(feature = "portable-pool", target_os = "macos"));

#[cfg(target_os = "macos")]
pub use darwin::{prepare_to_fill, thread_usage};
#[cfg(target_os = "linux")]
pub use linux::{prepare_to_fill, thread_usage};
pub use native::{Sleepers, ended, read_word, release, wait_here, wake_here, wake_nobody_here, wake_one};

/// Whether shared memory must be committed before it is used. Here a page is allocated on its first access.
pub const NEEDS_COMMIT: bool = false;

const READ_WRITE: ProtFlags = ProtFlags::READ.union(ProtFlags::WRITE);

/// Memory shared between processes or between threads.
#[derive(Debug)]
pub struct Mapping {
    base: NonNull<u8>,
    length: usize,
    file: Option<MemoryFile>,
    /// The process that mapped the memory. `None` if forked children inherit the mapping.
    owner: Option<i32>,
}

/// The file behind shared memory.
#[derive(Debug)]
struct MemoryFile {
    descriptor: OwnedFd,
    size: usize,
    /// What `fstat` first said about the descriptor. A task may close it, and its number then names another file.
    status: Stat,
}

impl MemoryFile {
    fn new(descriptor: OwnedFd, size: usize) -> io::Result<Self> {
        let status = fstat(&descriptor)?;
        // Some systems round the file's size up to whole pages.
        if !(size..size + HUGE_PAGE).contains(&usize::try_from(status.st_size).unwrap_or(0)) {
            return Err(not_the_pools_memory());
        }
        Ok(Self { descriptor, size, status })
    }

    /// Returns the descriptor, if it still names this file.
    fn checked(&self) -> io::Result<BorrowedFd<'_>> {
        let identity = |status: &Stat| (status.st_dev, status.st_ino, status.st_size);
        if identity(&fstat(&self.descriptor)?) != identity(&self.status) {
            return Err(not_the_pools_memory());
        }
        Ok(self.descriptor.as_fd())
    }
}

fn not_the_pools_memory() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "this is not the pool's memory")
}

// SAFETY: the memory stays mapped as long as this value lives, whichever thread holds it. The channels define
// which side writes which words.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Returns new, zeroed, anonymous memory, which is freed when the last process stops using it. Forked
    /// children do not inherit the mapping, so a child of the user's program can neither keep it alive nor
    /// disturb it. Workers open the memory through its descriptor. Large buffers are stored starting at
    /// offset `buffers`, and their pages are allocated on first access.
    pub fn shared(length: usize, buffers: usize) -> io::Result<Self> {
        let file = native::memory_file()?;
        rustix::fs::ftruncate(&file, length as u64)?;
        let mapping = Self::open(file, length, length)?;
        if buffers < length {
            native::expect_buffers(mapping.at(buffers), length - buffers);
        }
        Ok(mapping)
    }

    /// Returns new, zeroed memory for threads of this process alone.
    pub fn private(length: usize) -> io::Result<Self> {
        Self::of(None, 0..length)
    }

    /// Maps the first `length` bytes of the memory that [`Mapping::shared`] has created with `size` bytes.
    pub fn open(file: OwnedFd, size: usize, length: usize) -> io::Result<Self> {
        let file = MemoryFile::new(file, size)?;
        let mut mapping = Self::of(Some(file.descriptor.as_fd()), 0..length)?;
        mapping.file = Some(file);
        Ok(mapping)
    }

    /// Maps a range of the same file, for large buffers. The range must begin at a page boundary.
    pub fn part(&self, offsets: Range<usize>) -> io::Result<Self> {
        let file = self.file.as_ref().ok_or_else(not_the_pools_memory)?;
        let part = Self::of(Some(file.checked()?), offsets)?;
        native::expect_buffers(part.base, part.length);
        Ok(part)
    }

    /// Maps the first `length` bytes of a file, for this process and its forked children.
    ///
    /// # Safety
    /// The descriptor must stay open during the call.
    pub unsafe fn inheritable(file: RawFd, length: usize) -> io::Result<Self> {
        // SAFETY: the caller keeps the descriptor open.
        let file = unsafe { BorrowedFd::borrow_raw(file) };
        Ok(Self { base: map_anywhere(length, Some(file), 0)?, length, file: None, owner: None })
    }

    fn of(file: Option<BorrowedFd<'_>>, offsets: Range<usize>) -> io::Result<Self> {
        let length = offsets.len();
        let base = native::map(length, file, offsets.start as u64)?;
        // Create the `Mapping` before the next call, so that the memory is unmapped if the call fails.
        let mapping = Self { base, length, file: None, owner: Some(process_id()) };
        native::leave_out_of_children(base, length)?;
        Ok(mapping)
    }

    /// Prepares for a fork the bytes at `offsets` in the file, which are mapped at `memory`. The child will see these
    /// pages as they are now. From now on, each process sees only its own writes. The pages must not be reused for
    /// anything else.
    pub fn keep_for_children(&self, memory: NonNull<u8>, offsets: Range<usize>) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        native::keep_for_children(memory, offsets.len(), file.checked()?, offsets.start)
    }

    /// Does nothing: see [`NEEDS_COMMIT`].
    #[inline]
    pub const fn commit(&self, _offsets: Range<usize>) -> io::Result<()> {
        Ok(())
    }

    /// Returns whether the memory is mapped in this process. A forked child keeps only inheritable mappings.
    pub fn is_ours(&self) -> bool {
        self.owner.is_none_or(|owner| owner == process_id())
    }

    /// Returns the address of the first byte.
    #[inline]
    pub fn base(&self) -> NonNull<u8> {
        self.base
    }

    /// Returns the address of the byte at `offset`, which must be inside the mapping.
    #[inline]
    pub fn at(&self, offset: usize) -> NonNull<u8> {
        assert!(offset < self.length);
        self.base.map_addr(|base| base.saturating_add(offset))
    }

    /// Returns the descriptor by which another process opens the memory; private memory has none.
    pub fn file(&self) -> Option<RawFd> {
        self.file.as_ref().map(|file| file.descriptor.as_raw_fd())
    }

    #[cfg(test)]
    pub(super) const fn length(&self) -> usize {
        self.length
    }

    /// Returns the size of the file, which may exceed the mapping's. Private memory has no file.
    pub fn file_size(&self) -> usize {
        self.file.as_ref().map_or(0, |file| file.size)
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // A forked child also drops this value. It must not unmap the range, which may hold other memory by now.
        if self.is_ours() {
            // SAFETY: the range is exactly this mapping, and no reference into it outlives `self`.
            let _ = unsafe { mm::munmap(self.base.as_ptr().cast(), self.length) };
        }
    }
}

/// Maps `file` from `offset` on as shared memory. If `file` is `None`, maps private memory instead. The system chooses
/// the address.
fn map_anywhere(length: usize, file: Option<BorrowedFd<'_>>, offset: u64) -> io::Result<NonNull<u8>> {
    // SAFETY: the system chooses an address that is not in use.
    non_null(unsafe {
        match file {
            Some(file) => mm::mmap(ptr::null_mut(), length, READ_WRITE, MapFlags::SHARED, file, offset),
            None => mm::mmap_anonymous(ptr::null_mut(), length, READ_WRITE, MapFlags::PRIVATE),
        }
    }?)
}

fn non_null(address: *mut libc::c_void) -> io::Result<NonNull<u8>> {
    NonNull::new(address.cast()).ok_or_else(|| io::Error::other("memory at address zero"))
}

/// Returns how many bytes of address space this process may use, if there is a limit.
pub fn address_space_limit() -> Option<usize> {
    process::getrlimit(Resource::As).current.and_then(|limit| usize::try_from(limit).ok())
}

/// Returns the current time on the monotonic clock, which all deadlines use.
pub fn now() -> Instant {
    let time = clock_gettime(ClockId::Monotonic);
    Instant::from_nanos(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// Returns the id of the running process.
pub fn process_id() -> i32 {
    process::getpid().as_raw_pid()
}

/// A handle to a process. On Linux this is normally a descriptor (pidfd) that becomes readable when the
/// process ends for any reason. The handle falls back to the process id on macOS, on Linux before 5.3, and
/// when a sandbox or a limit prevents opening a descriptor.
#[derive(Debug)]
pub struct Process {
    /// The process id, or 0 once the process has ended. The id cannot be reused while it is stored here,
    /// because the process is not reaped until the pool has seen it exit.
    id: i32,
    file: Option<OwnedFd>,
}

impl Process {
    /// Opens the process `id`; an error means that it has ended.
    pub fn open(id: i32) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        match process::pidfd_open(pid(id)?, process::PidfdFlags::empty()) {
            Ok(file) => return Ok(Self { id, file: Some(file) }),
            Err(Errno::SRCH) => return Err(Errno::SRCH.into()),
            Err(_) => {}
        }
        process::test_kill_process(pid(id)?)?;
        Ok(Self { id, file: None })
    }

    /// Opens a child that is to be a worker; an error means that it has ended.
    pub fn adopt(id: i32) -> io::Result<Self> {
        Self::open(id)
    }

    /// Asks the process to exit, by SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Kills the process.
    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Kills the process, and the programs that it has started.
    pub fn kill_with_descendants(&self) {
        if self.id != 0 {
            self.signal(Signal::STOP);
            descendants::kill_descendants(self.id);
        }
        self.kill();
    }

    /// Sends a signal to the process. Does nothing if the process has ended.
    fn signal(&self, signal: Signal) {
        #[cfg(target_os = "linux")]
        if let Some(file) = &self.file {
            let _ = process::pidfd_send_signal(file, signal);
            return;
        }
        send_signal(self.id, signal);
    }

    /// Marks the process as ended, so that it may be reaped. No signal will reach a later process with the same id.
    pub const fn mark_ended(&mut self) {
        self.id = 0;
    }

    /// Returns the value to pass to [`ended`]: a descriptor, or the negated process id. Valid while `self` lives.
    pub fn watched(&self) -> i32 {
        self.file.as_ref().map_or(-self.id, AsRawFd::as_raw_fd)
    }
}

/// Sends SIGINT to workers. Signals need no state.
#[derive(Debug)]
pub struct Interrupts;

impl Interrupts {
    /// Creates the `Interrupts` that the pool's own process uses.
    pub const fn new(_workers: usize) -> io::Result<Self> {
        Ok(Self)
    }

    /// Creates a worker's `Interrupts` from the first of its descriptors. Returns the others too.
    pub const fn open(files: &[RawFd]) -> io::Result<(Self, &[RawFd])> {
        Ok((Self, files))
    }

    /// Returns the descriptor that a worker inherits, if it needs one.
    pub const fn file(&self, _worker: usize) -> Option<RawFd> {
        None
    }

    /// Raises SIGINT in a worker.
    pub fn send(&self, _worker: usize, process: &Process) {
        process.signal(Signal::INT);
    }
}

/// A non-blocking eventfd or pipe for waking a thread. The thread waits for it to become readable, as in [`ended`].
#[derive(Debug)]
pub struct SleepBell {
    file: OwnedFd,
    /// The write end, if `file` is the read end of a pipe. If this is `None`, `ring` writes to `file`.
    writer: Option<OwnedFd>,
}

impl SleepBell {
    /// Returns a bell that is not ringing.
    pub fn new() -> io::Result<Self> {
        native::bell()
    }

    /// Rings the bell. It stays readable until [`SleepBell::reset`] is called.
    pub fn ring(&self) {
        // The write fails if the counter or the pipe is full, in which case the bell is already ringing.
        let _ = rustix::io::write(self.writer.as_ref().unwrap_or(&self.file), &1_u64.to_ne_bytes());
    }

    /// Silences the bell.
    pub fn reset(&self) {
        let mut bytes = [0_u8; 64];
        // The read fails with EAGAIN if the bell is not ringing.
        while rustix::io::read(&self.file, &mut bytes) == Ok(bytes.len()) {}
    }

    /// Returns the descriptor that [`ended`] takes as `bell`.
    pub fn descriptor(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// Converts an id to a `Pid`. Rejects ids below 1, which `kill` would interpret as process groups.
fn pid(id: i32) -> Result<Pid, Errno> {
    Pid::from_raw(id.max(0)).ok_or(Errno::SRCH)
}

/// Sends a signal to the process `id`. Does nothing if there is no such process.
fn send_signal(id: i32, signal: Signal) {
    let _ = pid(id).and_then(|pid| process::kill_process(pid, signal));
}

/// Sleeps until a pipe or a socket is readable or closed. Returns false if the sleep ended early.
pub fn wait_readable(file: RawFd) -> bool {
    let entry = libc::pollfd { fd: file, events: libc::POLLIN, revents: 0 };
    poll(&mut [entry], Instant::NEVER) == WaitResult::Woken
}

/// Sleeps until one of `files` is readable or closed, or until `deadline`. Returns which files are ready.
#[cfg(any(target_os = "linux", test))]
fn readable(files: &[RawFd], deadline: Instant) -> Vec<bool> {
    let mut entries: Vec<libc::pollfd> =
        files.iter().map(|&fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 }).collect();
    poll(&mut entries, deadline);
    entries.iter().map(|entry| entry.revents != 0).collect()
}

/// Calls `libc::poll` directly, because rustix accepts neither negative descriptors nor descriptors that
/// Python may have closed.
fn poll(entries: &mut [libc::pollfd], deadline: Instant) -> WaitResult {
    // Round the timeout up, because a wait that ended before its deadline would make the caller spin.
    let left = (deadline - now() + Duration::from_micros(999)).as_millis();
    let milliseconds = if deadline == Instant::NEVER { -1 } else { i32::try_from(left).unwrap_or(i32::MAX) };
    // SAFETY: the entries outlive the call.
    match unsafe { libc::poll(entries.as_mut_ptr(), entries.len() as libc::nfds_t, milliseconds) } {
        1.. => WaitResult::Woken,
        0 => WaitResult::TimedOut,
        _ => WaitResult::Interrupted,
    }
}

/// Waits for EOF on `file`, a pipe from the parent, and then exits because the parent is gone. If `group` is
/// set, first kills the process group, which must belong to the pool. Returns only if `file` cannot be read.
pub fn exit_with_parent(file: RawFd, group: bool) {
    loop {
        let mut byte = [0_u8; 1];
        // SAFETY: the buffer outlives the call.
        let count = unsafe { libc::read(file, byte.as_mut_ptr().cast(), 1) };
        // The parent writes nothing. The kernel closes the parent's end of the pipe, no matter how the parent dies.
        match count {
            0 => break,
            1.. => {}
            _ if io::Error::last_os_error().kind() == io::ErrorKind::Interrupted => {}
            _ => return,
        }
    }
    if group {
        let _ = process::kill_current_process_group(Signal::KILL);
    }
    // SAFETY: a plain system call.
    unsafe { libc::_exit(1) }
}

/// Blocks all signals in the calling thread, so that they are delivered to the user's threads, where Python
/// handles them.
pub fn block_signals() {
    // SAFETY: the set outlives the calls.
    unsafe {
        let mut all = std::mem::zeroed::<libc::sigset_t>();
        libc::sigfillset(&raw mut all);
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const all, ptr::null_mut());
    }
}

/// Returns another descriptor of the same file. Programs that this process executes do not inherit it.
pub fn duplicate(file: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: a plain system call; the descriptor is new and ours.
    Ok(unsafe { OwnedFd::from_raw_fd(checked(libc::fcntl(file, libc::F_DUPFD_CLOEXEC, 0))?) })
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a test needs others who sleep, and time to sleep in")]
mod tests;
