//! The macOS calls for features that POSIX lacks. kqueue reports process exits, and `minherit` stops forked
//! children from inheriting memory.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::ptr::{self, NonNull};
use std::time::Duration;

use coterie_core::base::time::Instant;
use rustix::buffer::spare_capacity;
use rustix::event::kqueue::{Event, EventFilter, EventFlags, ProcessEvents, kevent, kqueue};
use rustix::io::Errno;

use super::{checked, now, pid, poll};

pub(super) fn leave_out_of_children(memory: NonNull<u8>, length: usize) -> io::Result<()> {
    inherit(memory, length, libc::VM_INHERIT_NONE)
}

/// Gives a forked child a copy of the memory, as it is at the fork.
pub(super) fn keep_for_children(
    memory: NonNull<u8>,
    length: usize,
    _file: BorrowedFd<'_>,
    _offset: usize,
) -> io::Result<()> {
    inherit(memory, length, libc::VM_INHERIT_COPY)
}

fn inherit(memory: NonNull<u8>, length: usize, how: libc::c_int) -> io::Result<()> {
    // SAFETY: the range is a mapping, or whole pages of one.
    checked(unsafe { libc::minherit(memory.as_ptr().cast(), length, how) })?;
    Ok(())
}

/// Returns `None`, because the system does not count the sleeps of a thread.
pub const fn thread_usage() -> Option<crate::system::ThreadUsage> {
    None
}

/// Does nothing, because the system takes no such hint.
pub const fn prepare_to_fill(_memory: *mut u8, _length: usize) {}

/// Gives all whole pages within a range of shared memory back to the operating system. Their contents are
/// lost, either immediately or later.
pub fn release(memory: NonNull<u8>, length: usize) {
    // SAFETY: the caller owns the range, and `madvise` only gives the system a hint.
    unsafe { libc::madvise(memory.as_ptr().cast(), length, libc::MADV_FREE) };
}

/// How long to sleep before retrying when the system refuses to watch a process or the wake-up descriptor.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Sleeps until `bell` is readable, one of the processes ends, or `deadline` passes. `processes` holds their
/// negated ids. Returns which processes have ended.
pub fn ended(bell: Option<RawFd>, processes: &[i32], deadline: Instant) -> Vec<bool> {
    let mut ended = vec![false; processes.len()];
    let soon = deadline.min(now() + RETRY_INTERVAL);
    let Ok(queue) = kqueue() else {
        poll(&mut [], soon);
        return ended;
    };
    let mut until = deadline;
    if bell.is_some_and(|bell| add(&queue, EventFilter::Read(bell)).is_err()) {
        until = soon;
    }
    for (ended, &process) in ended.iter_mut().zip(processes) {
        match pid(-process).and_then(|pid| add(&queue, EventFilter::Proc { pid, flags: ProcessEvents::EXIT }))
        {
            Ok(()) => {}
            // The process has ended already, whether it was reaped or not.
            Err(Errno::SRCH) => {
                *ended = true;
                until = now();
            }
            Err(_) => until = until.min(soon),
        }
    }
    for event in events(&queue, processes.len() + 1, until) {
        if let EventFilter::Proc { pid, .. } = event.filter()
            && let Some(index) = processes.iter().position(|&process| -process == pid.as_raw_pid())
        {
            ended[index] = true;
        }
    }
    ended
}

fn add(queue: &OwnedFd, filter: EventFilter) -> Result<(), Errno> {
    let change = Event::new(filter, EventFlags::ADD, ptr::null_mut());
    // SAFETY: the `bell` descriptor outlives the queue. The output buffer is empty, so the call does not block.
    unsafe { kevent(queue, &[change], &mut [change; 0], None) }.map(drop)
}

fn events(queue: &OwnedFd, most: usize, deadline: Instant) -> Vec<Event> {
    // Cap the timeout at about half a year, because the system may reject a longer one.
    let timeout =
        (deadline != Instant::NEVER).then(|| deadline.since(now()).min(Duration::from_secs(1 << 24)));
    let mut events = Vec::with_capacity(most);
    // SAFETY: as in `add`. If a signal interrupts the call, this function returns no events.
    let _ = unsafe { kevent(queue, &[], spare_capacity(&mut events), timeout) };
    events
}
