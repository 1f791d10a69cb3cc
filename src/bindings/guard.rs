//! Takes locks without blocking the interpreter, and converts panics to exceptions.
#![forbid(unsafe_code)]

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, TryLockError};

use pyo3::PyTraverseError;
use pyo3::prelude::*;

use super::errors;

/// Runs a short `body` under `lock` while attached, so that `body` may move and clone references to Python
/// objects. `body` must run no Python code and drop no object. Taking a free lock costs nanoseconds. If the
/// lock is taken, the thread detaches, yields, and tries again.
///
/// If a thread holds the interpreter while it waits for a lock, and the lock's owner waits for the interpreter (to log,
/// or to drop an object), the two deadlock. So no thread ever waits for a lock while attached.
///
/// No thread holds a lock while detached either, not even at the end of a blocking wait for it. This ensures that a
/// forked child never finds a lock taken, because CPython forks while holding the GIL or, if there is no GIL, after
/// stopping all attached threads.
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
            Err(TryLockError::Poisoned(_)) => return Err(poisoned()),
        }
    }
}

/// Lets the garbage collector visit the objects protected by `lock`. If the lock is taken, they are skipped until a
/// later collection.
pub(super) fn collecting<T>(
    lock: &Mutex<T>,
    body: impl FnOnce(&T) -> Result<(), PyTraverseError>,
) -> Result<(), PyTraverseError> {
    lock.try_lock().map_or(Ok(()), |held| body(&held))
}

/// Runs `body`, and converts a panic to `InternalError` instead of `PanicException`, which `except Exception` would not
/// catch.
#[inline]
pub(super) fn shielded<T>(body: impl FnOnce() -> PyResult<T>) -> PyResult<T> {
    // Any state that a panic leaves inconsistent is behind a poisoned lock, so no later call can see it.
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|payload| Err(errors::internal(&message(&*payload))))
}

fn message(payload: &(dyn Any + Send)) -> String {
    payload
        .downcast_ref::<&str>()
        .map(ToString::to_string)
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

fn poisoned() -> PyErr {
    errors::internal("an earlier call panicked and left this object unfinished")
}
