//! Briefly stops the pool's threads from running Python code, so that a user thread can fork. A thread that is
//! inside Python might hold a lock, such as a module's or a logger's, that would never be released in the child.
//!
//! The state is a single atomic word, so a forked child never sees a partial update.
#![forbid(unsafe_code)]

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};

use coterie_core::base::time::Instant;

use super::system::{self, WaitResult};

/// The top bit of `WORD`. It is set while one thread keeps the others out of Python in order to fork. The
/// lower bits of `WORD` count the threads that are inside Python.
const HELD: u32 = 1 << 31;
static WORD: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The nesting depth of this thread's `enter` calls.
    static DEPTH: Cell<u32> = const { Cell::new(0) };
    /// The number of this thread's `hold` calls that have not been released. A forked child inherits the count.
    static HOLDS: Cell<u32> = const { Cell::new(0) };
}

/// A guard that marks this thread as being inside Python until the guard is dropped.
#[derive(Debug)]
pub struct ThreadInside(());

/// Marks this thread as being inside Python. If another thread is forking, waits for it to finish first.
pub fn enter() -> ThreadInside {
    let depth = DEPTH.get();
    DEPTH.set(depth + 1);
    // Only the outermost call waits at the gate. In a nested call this thread is already inside Python, so
    // any thread that wants to fork is waiting for it to leave.
    if depth == 0 {
        update_when(|seen| (seen & HELD == 0).then_some(seen + 1), Instant::NEVER);
    }
    ThreadInside(())
}

/// Waits until `change` returns `Some` for the current value of `WORD`, then stores the new value. Returns
/// false if `deadline` passes first.
fn update_when(change: fn(u32) -> Option<u32>, deadline: Instant) -> bool {
    while let Err(seen) = WORD.try_update(Ordering::SeqCst, Ordering::SeqCst, change) {
        if system::wait_here(&WORD, seen, deadline) == WaitResult::TimedOut {
            return false;
        }
    }
    true
}

impl Drop for ThreadInside {
    fn drop(&mut self) {
        let depth = DEPTH.get() - 1;
        DEPTH.set(depth);
        // Only a thread that wants to fork waits for the count in `WORD` to drop, so wake only if `HELD` is set.
        if depth == 0 && WORD.fetch_sub(1, Ordering::SeqCst) & HELD != 0 {
            system::wake_here(&WORD);
        }
    }
}

/// Waits until all other threads have left Python, and keeps them outside. Returns false if they have not left by
/// `deadline`, or if the calling thread is itself inside Python. Calls may be nested.
pub fn hold(deadline: Instant) -> bool {
    // A thread that is inside Python must not close the gate, because it would wait for itself to leave.
    let held = HOLDS.get() > 0 || DEPTH.get() == 0 && hold_first(deadline);
    HOLDS.set(HOLDS.get() + u32::from(held));
    held
}

fn hold_first(deadline: Instant) -> bool {
    // Close the gate first, so that threads that keep entering cannot starve this thread.
    if !update_when(|seen| (seen & HELD == 0).then_some(seen | HELD), deadline) {
        return false;
    }
    // Then wait for the threads that are inside to leave.
    let is_empty = update_when(|seen| (seen == HELD).then_some(HELD), deadline);
    if !is_empty {
        open();
    }
    is_empty
}

/// Undoes one successful call to [`hold`], if there was one. Also works in a forked child.
pub fn release() {
    let holds = HOLDS.get();
    HOLDS.set(holds.saturating_sub(1));
    if holds == 1 {
        open();
    }
}

/// Resets the state in the child of a fork, where no other thread exists.
pub fn renew() {
    system::wake_nobody_here();
    let held = if HOLDS.get() > 0 { HELD } else { 0 };
    // Stop counting the other threads that were inside: they do not exist in the child, so they would never
    // leave. Count this thread once, no matter how many times it has entered.
    WORD.store(held + DEPTH.get().min(1), Ordering::SeqCst);
}

fn open() {
    WORD.fetch_and(!HELD, Ordering::SeqCst);
    system::wake_here(&WORD);
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a test needs somebody who waits at the gate")]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn gives_up() -> bool {
        thread::scope(|scope| scope.spawn(|| !hold(system::now() + Duration::from_millis(1))).join())
            .is_ok_and(|x| x)
    }

    #[test]
    fn no_thread_is_inside_during_a_fork() {
        let forks = AtomicBool::new(false);
        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    for _ in 0..2000 {
                        let _inside = enter();
                        let _further = enter();
                        assert!(!forks.load(Ordering::SeqCst));
                    }
                });
            }
            for _ in 0..200 {
                assert!(hold(system::now() + Duration::from_secs(60)));
                forks.store(true, Ordering::SeqCst);
                thread::yield_now();
                forks.store(false, Ordering::SeqCst);
                release();
            }
        });
        // `hold` fails in a thread that is inside Python, instead of waiting for that thread to leave.
        let inside = enter();
        assert!(!hold(Instant::NEVER));
        assert!(gives_up());
        drop(inside);
        assert!(hold(Instant::NEVER) && hold(Instant::NEVER));
        release();
        assert!(gives_up());
        release();
        release(); // an extra release does nothing
        drop(enter());
    }
}
