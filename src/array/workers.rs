//! Threads that run functions while the caller waits.
//!
//! A function, such as a file read or a matrix product, cannot be interrupted. So the caller only waits, and it
//! returns as soon as the observer cancels (after Ctrl-C, for example). The threads then exit on their own.
//!
//! Threads are not reused, so the process can safely fork between computations.

#![forbid(unsafe_code)]

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use crossbeam_channel::RecvTimeoutError;

use super::error::{ComputeError, FunctionFailure, Result};
use super::settings::{ComputeObserver, ThreadWrapper};

/// The interval between calls of the observer.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// The stack size of a thread that runs functions. Libraries expect at least 8 MiB, as on a main thread. OpenBLAS
/// overflows Rust's default 2 MiB stack when it inverts a matrix. Unused pages take no memory.
const STACK: usize = 16 << 20;

/// The number of threads that are running functions (lower 32 bits), and their process id (upper 32 bits). A
/// forked child inherits the count but not the threads, so it ignores the count unless the id is its own.
static RUNNING: AtomicU64 = AtomicU64::new(0);

/// A guard that counts a thread as running. Dropping it decrements the count, even after a panic.
struct Running;

impl Running {
    fn new() -> Self {
        Self::count(|threads| threads + 1);
        Self
    }

    /// Applies `change` to this process's thread count, and returns the previous count.
    fn count(change: impl Fn(u32) -> u32) -> u32 {
        let process = u64::from(std::process::id());
        let threads = |word: u64| if word >> 32 == process { word as u32 } else { 0 };
        let changed = |word| Some(process << 32 | u64::from(change(threads(word))));
        RUNNING.try_update(Ordering::AcqRel, Ordering::Acquire, changed).map_or(0, threads)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Saturate, because a function may have forked, and the count is 0 in the child process.
        Self::count(|threads| threads.saturating_sub(1));
    }
}

/// Runs each job on its own thread. Returns when all threads have ended, a thread has panicked, or the observer
/// fails. `share` returns the fraction of the work that is finished.
pub(super) fn watched(
    jobs: impl IntoIterator<Item = impl FnOnce() + Send + 'static>,
    wrapper: Option<&ThreadWrapper>,
    watch: &ComputeObserver<'_>,
    share: impl Fn() -> f64,
) -> Result<()> {
    let (ended, all_ended) = crossbeam_channel::unbounded::<FunctionFailure>();
    for (number, job) in jobs.into_iter().enumerate() {
        // A thread is counted before it starts, so that `any_function_running` cannot miss it.
        let ended = ended.clone();
        let running = Running::new();
        let wrapper = wrapper.cloned();
        let thread = thread::Builder::new().name("coterie-array".into()).stack_size(STACK);
        let started = thread.spawn(move || {
            let _running = running;
            let work = || {
                // A panic leaves part of the result unwritten, so it must be reported to the caller.
                if let Err(panic) = catch_unwind(AssertUnwindSafe(job)) {
                    let _ = ended.send(message(&*panic).into());
                }
            };
            match wrapper {
                Some(wrapper) => wrapper(Box::new(work)),
                None => work(),
            }
            drop(ended);
        });
        // Fail only if the first thread cannot start. Tasks come from a shared counter, so one thread is enough.
        if started.is_err() && number == 0 {
            return Err(ComputeError::no_memory(0, "a thread"));
        }
    }
    // The channel disconnects only when all senders are gone, this one included.
    drop(ended);
    loop {
        match all_ended.recv_timeout(PROGRESS_INTERVAL) {
            Ok(panic) => return Err(ComputeError::Failed(panic)),
            Err(RecvTimeoutError::Timeout) => watch(share())?,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

/// Returns a panic's message.
fn message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a thread of the engine panicked")
}

/// Calls `body`, which recurses through expressions up to `depth` levels deep. If `depth` is large, `body` runs
/// on a new thread with a large stack. The observer is always called on the caller's thread, because Python
/// handles signals only on the main thread.
#[expect(clippy::disallowed_methods, reason = "a stack of its own is a thread of its own")]
pub(super) fn with_deep_stack<T: Send>(
    depth: usize,
    watch: &ComputeObserver<'_>,
    body: impl FnOnce(&ComputeObserver<'_>) -> Result<T> + Send,
) -> Result<T> {
    const FRAME: usize = 4096;
    // Most expressions are shallow, and a shallow expression is not worth a new thread.
    if depth < 200 {
        return body(watch);
    }
    let share = AtomicU64::new(0);
    let failure = Mutex::new(None);
    let take_failure = || failure.lock().unwrap_or_else(PoisonError::into_inner).take().map_or(Ok(()), Err);
    // `relay` is the new thread's observer. `Relaxed` is enough: `share` is only displayed, and guards no other data.
    let relay = |progress: f64| {
        share.store(progress.to_bits(), Ordering::Relaxed);
        take_failure()
    };
    let caller = thread::current();
    thread::scope(|scope| {
        let thread = thread::Builder::new().stack_size(STACK + depth * FRAME);
        let started = thread.spawn_scoped(scope, || {
            let result = body(&relay);
            caller.unpark();
            result
        });
        let running =
            started.unwrap_or_else(|error| panic!("no thread for an expression of depth {depth}: {error}"));
        while !running.is_finished() {
            thread::park_timeout(PROGRESS_INTERVAL);
            if let Err(error) = watch(f64::from_bits(share.load(Ordering::Relaxed))) {
                // The thread borrows from the caller, so it cannot be abandoned. It stops the next time that
                // it reports progress.
                *failure.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
                break;
            }
        }
        let result = running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        // The computation may have finished before it saw the observer's error, so check for that error here.
        take_failure()?;
        result
    })
}

/// Whether any function is still running in this process. Functions of an abandoned computation may keep running.
pub fn any_function_running() -> bool {
    Running::count(|threads| threads) > 0
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_panic_on_a_thread_reaches_the_caller() {
        let outcome = watched([|| panic!("provoked"); 2], None, &|_| Ok(()), || 0.0);
        assert_matches!(outcome, Err(ComputeError::Failed(failure)) if failure.to_string() == "provoked");
    }
}
