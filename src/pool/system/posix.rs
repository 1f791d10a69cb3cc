//! The fallback for systems without anonymous memory files and futexes: POSIX shared memory, whose name is
//! removed at once, and pipes.
//!
//! Each sleeper waits for a shared word to change. It has its own pipe, and a shared flag that says whether it is
//! asleep. A waker changes the word, reads the flag, and then writes to the pipe. The sleeper sets the flag, reads
//! the word, and then waits on the pipe. All of this is sequentially consistent, so at least one side sees what
//! the other wrote. Only the sleeper clears its flag. So if a waker is killed before it writes to the pipe, later
//! wakers still see the flag and write. An extra write causes one spurious wake-up.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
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
use super::{Mapping, SleepBell, SleepWords, Sleeper, WaitResult, duplicate, now, poll, process_id};
use crate::locked;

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
pub fn read_word(file: BorrowedFd<'_>, offset: usize) -> io::Result<u64> {
    // Map the memory to read it, because POSIX shared memory may not support ordinary file reads.
    let mapping = Mapping::inheritable(file, offset + size_of::<u64>())?;
    assert!(offset.is_multiple_of(align_of::<u64>()));
    // SAFETY: inside the mapping, and aligned.
    Ok(unsafe { mapping.at(offset).cast::<u64>().read_volatile() })
}

/// Returns how many bytes of memory the machine has.
pub fn memory() -> u64 {
    super::physical_memory()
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

/// Wakes threads in other processes, through a pipe for each sleeper.
#[derive(Debug)]
pub struct Sleepers {
    helper: SleepBell,
    dispatcher: SleepBell,
    workers: BTreeMap<usize, SleepBell>,
}

impl Sleepers {
    /// Creates the `Sleepers` that the pool's own process uses. That process has both ends of each pipe.
    pub fn new(workers: usize) -> io::Result<Self> {
        let workers = (0..workers).map(|worker| Ok((worker, bell()?)));
        Ok(Self { helper: bell()?, dispatcher: bell()?, workers: workers.collect::<io::Result<_>>()? })
    }

    /// Creates a worker's `Sleepers` from the descriptors that [`Sleepers::files`] returned. The worker can
    /// then wake the helper and the dispatcher, and sleep on its own pipe.
    pub fn open(files: &[RawFd], worker: usize) -> io::Result<Self> {
        let &[helper, dispatcher, read] = files else { return Err(io::ErrorKind::InvalidInput.into()) };
        let end = |file| duplicate(file).map(|file| SleepBell { file, writer: None });
        let workers = [(worker, end(read)?)].into();
        Ok(Self { helper: end(helper)?, dispatcher: end(dispatcher)?, workers })
    }

    /// Returns the descriptors that a worker inherits.
    pub fn files(&self, worker: usize) -> Vec<RawFd> {
        let writers = self.helper.writer.iter().chain(&self.dispatcher.writer);
        writers.chain([&self.workers[&worker].file]).map(AsRawFd::as_raw_fd).collect()
    }

    /// Sleeps until `who` is woken or `deadline` passes. Returns at once if `words.word` is not `expected`.
    pub fn wait(&self, who: Sleeper, words: SleepWords<'_>, expected: u32, deadline: Instant) -> WaitResult {
        let SleepWords { word, asleep } = words;
        let pipe = self.pipe(who);
        asleep.fetch_or(who.bit().get(), Ordering::SeqCst);
        let mut waited = WaitResult::Woken;
        if word.load(Ordering::SeqCst) == expected {
            let entry = libc::pollfd { fd: pipe.descriptor(), events: libc::POLLIN, revents: 0 };
            waited = poll(&mut [entry], deadline);
            if waited == WaitResult::Woken {
                pipe.reset();
            }
        }
        asleep.fetch_and(!who.bit().get(), Ordering::SeqCst);
        waited
    }

    /// Wakes `who`, and returns whether it was asleep. The caller must first change the word it sleeps on.
    pub fn wake(&self, who: Sleeper, words: SleepWords<'_>) -> bool {
        let sleeps = words.asleep.load(Ordering::SeqCst) & who.bit().get() != 0;
        if sleeps {
            self.pipe(who).ring();
        }
        sleeps
    }

    fn pipe(&self, sleeper: Sleeper) -> &SleepBell {
        match sleeper {
            Sleeper::Helper => &self.helper,
            Sleeper::Dispatcher => &self.dispatcher,
            Sleeper::Worker(worker) => &self.workers[&worker],
        }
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
