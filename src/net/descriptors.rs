//! A table of the file descriptors that members, clients and proxies own, so that a forked child process can
//! close them.
//!
//! A child process inherits every descriptor. While the child holds a listener or a connection, other processes
//! cannot see that the member in the parent has ended. While it holds the `LOCK` file, the member cannot be
//! restarted. After a fork a child must not rely on any mutex, so this table is a set of atomic bits.

use std::ops::{Deref, DerefMut};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// One bit for each of the first 65,536 descriptors. The bit is set if a member or a client owns the descriptor.
static OURS: [AtomicU64; 1024] = [const { AtomicU64::new(0) }; 1024];

/// The number of forks between this process and the ancestor process that registered the fork handler.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// Returns the fork count, which will be different in any child that is forked from now on. Unlike the process id, it
/// can be read without a system call.
pub fn forks() -> u64 {
    guard_forks();
    FORKS.load(SeqCst)
}

/// Wraps a value that owns a descriptor. While the wrapper lives, forked children close that descriptor.
#[derive(Debug)]
pub struct OwnedSocket<T> {
    /// This field comes first, so that it is dropped before `value` closes the descriptor.
    _mark: MarkedDescriptor,
    value: T,
}

impl<T: AsRawFd> OwnedSocket<T> {
    /// Wraps `value` and adds its descriptor to the table.
    pub fn new(value: T) -> Self {
        Self { _mark: MarkedDescriptor::of(&value), value }
    }
}

impl<T> Deref for OwnedSocket<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for OwnedSocket<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

/// An entry in the table for a descriptor that another value owns. Drop the entry before the descriptor is
/// closed, because another thread may reuse the descriptor's number immediately.
#[derive(Debug)]
pub struct MarkedDescriptor(RawFd);

impl MarkedDescriptor {
    /// Adds the descriptor of `value` to the table.
    pub fn of(value: &impl AsRawFd) -> Self {
        mark(value.as_raw_fd(), true);
        Self(value.as_raw_fd())
    }
}

impl Drop for MarkedDescriptor {
    fn drop(&mut self) {
        mark(self.0, false);
    }
}

fn mark(descriptor: RawFd, ours: bool) {
    guard_forks();
    // A descriptor whose number is too large for the table stays open in a child.
    let Some(word) = OURS.get(descriptor as usize / 64) else { return };
    let bit = 1 << (descriptor as usize % 64);
    if ours {
        word.fetch_or(bit, SeqCst);
    } else {
        word.fetch_and(!bit, SeqCst);
    }
}

/// Registers the fork handler, once. The handler runs in every forked child, no matter which code calls `fork`.
fn guard_forks() {
    static GUARDED: Once = Once::new();
    GUARDED.call_once(|| {
        // SAFETY: the function takes no lock and allocates nothing, as required in a forked child of a
        // process with threads.
        unsafe { libc::pthread_atfork(None, None, Some(close_inherited)) };
    });
}

/// The fork handler. It runs first in a forked child, and closes the child's copies of all descriptors in the
/// table. It does not shut the connections down, so they stay open in the parent. The child must neither use
/// nor drop any member or client of its parent.
extern "C" fn close_inherited() {
    FORKS.fetch_add(1, SeqCst);
    for (at, word) in OURS.iter().enumerate() {
        // Empty the table, because the child may reuse these descriptor numbers for its own files and then fork again.
        let mut bits = word.swap(0, SeqCst);
        while bits != 0 {
            let descriptor = at * 64 + bits.trailing_zeros() as usize;
            bits &= bits - 1;
            // SAFETY: this is the child's own copy of a descriptor in the table, and nothing in the child
            // uses it.
            unsafe { libc::close(descriptor as libc::c_int) };
        }
    }
}
