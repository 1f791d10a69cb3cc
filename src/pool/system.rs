//! The pool's interface to the operating system: shared memory, sleeping and waking, watching processes, and
//! a clock. All platform-specific code is here.
//!
//! `unix` and `windows` define the same names. `bells` lets processes wake each other where there are no futexes.

use std::num::NonZeroU32;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

#[cfg(any(feature = "portable-pool", not(target_os = "linux")))]
mod bells;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub use native::{
    IS_PORTABLE, Interrupts, Mapping, NEEDS_COMMIT, Process, SleepBell, Sleepers, address_space_limit,
    block_signals, duplicate, ended, exit_with_parent, now, prepare_to_fill, process_id, read_word, release,
    thread_usage, wait_here, wait_readable, wake_here, wake_nobody_here, wake_one,
};
#[cfg(unix)]
use unix as native;
#[cfg(windows)]
use windows as native;

/// A file descriptor, or a handle on Windows, where only 32 bits of a handle are significant.
pub type Descriptor = i32;

/// The size of a huge page in bytes.
pub const HUGE_PAGE: usize = 1 << 21;

/// Whether [`release`] zeroes memory at once. Other systems than Linux may keep its contents for a while.
#[cfg(test)]
pub(crate) const RELEASE_ZEROES: bool = cfg!(target_os = "linux");

/// A thread that sleeps until it is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sleeper {
    /// A user thread that waits for results and reads them from the rings itself.
    Helper,
    /// The dispatcher thread. A worker wakes it only if there is no `Helper` to wake.
    Dispatcher,
    /// A worker.
    Worker(usize),
}

impl Sleeper {
    /// Returns the bit that identifies this thread among those that sleep on the same word.
    #[inline]
    const fn bit(self) -> NonZeroU32 {
        match self {
            Self::Helper | Self::Worker(_) => NonZeroU32::MIN,
            Self::Dispatcher => const { NonZeroU32::new(2).unwrap() },
        }
    }
}

/// The words through which a thread sleeps and is woken.
#[derive(Clone, Copy, Debug)]
pub struct SleepWords<'a> {
    /// The word on which the thread sleeps.
    pub word: &'a AtomicU32,
    /// The flags that say which threads are asleep on `word`.
    pub asleep: &'a AtomicU32,
}

/// What a thread has done since it started.
#[derive(Clone, Copy, Debug)]
pub struct ThreadUsage {
    /// How long it has run on a CPU.
    pub running: Duration,
    /// How often it has given up its CPU to wait for something.
    pub sleeps: u64,
}

/// How a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitResult {
    /// The thread was woken, or the word had already changed before the wait.
    Woken,
    /// The deadline has passed.
    TimedOut,
    /// A signal arrived: the caller should check whether it matters.
    Interrupted,
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a test needs others who sleep, and time to sleep in")]
mod tests;
