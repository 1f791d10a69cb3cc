//! Takes locks without blocking the interpreter, converts panics to exceptions, and keeps forked children from
//! using their parent's values.
#![forbid(unsafe_code)]

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, TryLockError};

use coterie_net::descriptors::forks;
use pyo3::PyTraverseError;
use pyo3::prelude::*;

use super::{errors, interpreter};

/// Runs a short `body` under `lock`. The thread stays attached to the interpreter, so `body` may move and clone
/// references to Python objects. `body` must not run Python code or drop an object. Taking a free lock costs
/// nanoseconds. If another thread holds the lock, this thread detaches, yields, and tries again.
///
/// A thread never waits for a lock while attached. That would deadlock if the lock's owner were waiting for the
/// interpreter, for example to log or to drop an object.
///
/// Nor does a thread block on a lock while detached, because it would then hold the lock while detached. When
/// CPython forks, the forking thread holds the GIL or has stopped all attached threads, so only detached
/// threads can be running. As detached threads hold no locks, a forked child never inherits a locked mutex.
#[inline]
pub(super) fn attached<T: Send, R>(
    py: Python<'_>,
    lock: &Mutex<T>,
    body: impl FnOnce(&mut T) -> R,
) -> PyResult<R> {
    loop {
        match lock.try_lock() {
            Ok(mut held) => return Ok(body(&mut held)),
            Err(TryLockError::WouldBlock) => py.detach(std::thread::yield_now),
            Err(TryLockError::Poisoned(_)) => {
                return Err(errors::internal("an earlier call panicked and left this object unfinished"));
            }
        }
    }
}

/// Lets the garbage collector visit the objects protected by `lock`. If a thread holds the lock, the objects
/// are skipped until a later collection.
pub(super) fn collecting<T>(
    lock: &Mutex<T>,
    body: impl FnOnce(&T) -> Result<(), PyTraverseError>,
) -> Result<(), PyTraverseError> {
    lock.try_lock().map_or(Ok(()), |held| body(&held))
}

/// Runs `body`, and converts a panic to `InternalError`. By default, a panic would raise `PanicException`, which
/// `except Exception` does not catch. Every call from Python passes through here, so this is also where its thread is
/// protected from the end of the interpreter.
#[inline]
pub(super) fn shielded<T>(body: impl FnOnce() -> PyResult<T>) -> PyResult<T> {
    interpreter::protect_thread();
    // Any state that a panic leaves inconsistent is behind a poisoned lock, so no later call can see it.
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|payload| Err(errors::internal(message(&*payload))))
}

fn message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or(payload.downcast_ref().copied()).unwrap_or("a panic without a message")
}

/// A value that may be used only in the process that created it.
pub(super) struct ProcessBound<T> {
    /// `None` only while `drop` runs.
    value: Option<T>,
    /// The fork count of the process that created the value.
    forks: u64,
}

impl<T> ProcessBound<T> {
    pub(super) fn new(value: T) -> Self {
        Self { value: Some(value), forks: forks() }
    }

    /// Returns the value, or `None` in a forked child.
    pub(super) fn here(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| forks() == self.forks)
    }

    /// Returns the value, or raises `StoppedError` in a forked child. The error text always refers to a client.
    pub(super) fn get(&self) -> PyResult<&T> {
        let message = "this client belongs to the process that this one was forked from; connect again";
        self.here().ok_or_else(|| errors::StoppedError::new_err(message))
    }
}

impl<T> Drop for ProcessBound<T> {
    fn drop(&mut self) {
        // In a forked child, dropping could wait for threads that do not exist, or for locks that they held.
        if forks() != self.forks {
            std::mem::forget(self.value.take());
        }
    }
}
