//! Handles forks that skip Python's hooks, as those of uWSGI do.
//!
//! 1. *The child runs Coterie's hooks* before its main thread runs other Python code. A check at each use would not be
//!    enough, because the cached reads of a shared object run none of Coterie's code.
//! 2. *The fork waits until Coterie's threads have left the interpreter*, in a process that has asked for that. Nothing
//!    resets the GIL in such a child, so it would hang if another thread held the GIL or was waiting for it.

#![expect(clippy::disallowed_methods, reason = "real threads wait for a real fork here")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::{Duration, Instant};
use std::{ptr, thread};

use coterie_macros::shielded;
use pyo3::ffi;
use pyo3::prelude::*;

use super::interpreter::{self, CountedThread, ThreadCount};
use super::system;

/// How long a fork waits for the threads. One of them may be waiting for something else than Coterie.
const TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

type CurrentThreadState = unsafe extern "C" fn() -> *mut ffi::PyThreadState;

/// The Python function that runs Coterie's hooks in a child.
static IN_CHILD: OnceLock<Py<PyAny>> = OnceLock::new();
/// `PyThreadState_GetUnchecked`, which the stable ABI lacks.
static CURRENT_THREAD_STATE: OnceLock<CurrentThreadState> = OnceLock::new();
/// Whether the second rule applies to this process.
static PAUSES_THREADS: AtomicBool = AtomicBool::new(false);
/// The number of forks for which the threads are paused.
static FORKING: AtomicU32 = AtomicU32::new(0);
/// The number of forks that have led to this process.
static GENERATION: AtomicU32 = AtomicU32::new(0);
/// The threads that may be using the interpreter.
static BUSY: ThreadCount = ThreadCount::new();

thread_local! {
    /// Whether this thread is in a fork that runs Python's hooks.
    static HAS_HOOKS: Cell<bool> = const { Cell::new(false) };
    /// Whether this thread counts in `FORKING`.
    static HAS_PAUSED: Cell<bool> = const { Cell::new(false) };
    /// Counts this thread in `BUSY`, until its next wait or its end.
    static COUNTED: Cell<Option<CountedThread>> = const { Cell::new(None) };
}

/// Call ``in_child`` after each fork that skips Python's hooks. With ``pauses_threads``, such a fork waits for threads.
#[shielded]
#[pyfunction]
pub(super) fn forks_watch(in_child: Py<PyAny>, pauses_threads: bool) -> PyResult<()> {
    if IN_CHILD.set(in_child).is_ok() {
        let names = [c"PyThreadState_GetUnchecked", c"_PyThreadState_UncheckedGet"]; // renamed in 3.13
        if let Some(address) = names.into_iter().find_map(system::python_function) {
            // SAFETY: both functions have this signature.
            let function =
                unsafe { std::mem::transmute::<*mut c_void, CurrentThreadState>(address.as_ptr()) };
            let _ = CURRENT_THREAD_STATE.set(function);
        }
        PAUSES_THREADS.store(pauses_threads, SeqCst);
        system::at_fork(before_fork, after_in_parent, after_in_child);
    }
    Ok(())
}

/// Return a number that is greater in a forked child. Unlike the process id, it takes no system call.
#[shielded]
#[pyfunction]
pub(super) fn forks_generation() -> PyResult<u32> {
    Ok(GENERATION.load(SeqCst))
}

/// Note whether this thread is in a fork that runs Python's hooks.
#[shielded]
#[pyfunction]
pub(super) fn forks_note_hooks(has_hooks: bool) -> PyResult<()> {
    HAS_HOOKS.set(has_hooks);
    Ok(())
}

/// Sleep, and then wait for the end of a fork that pauses threads.
#[shielded]
#[pyfunction]
pub(super) fn forks_sleep(py: Python<'_>, seconds: f64) -> PyResult<()> {
    py.detach(|| idle(|| thread::sleep(Duration::from_secs_f64(seconds))));
    Ok(())
}

/// Runs `wait` in a detached thread. A fork may happen meanwhile, but then not before the thread's next wait.
#[inline]
pub(super) fn idle<R>(wait: impl FnOnce() -> R) -> R {
    if !PAUSES_THREADS.load(SeqCst) {
        return wait();
    }
    COUNTED.set(None);
    let result = wait();
    COUNTED.set(enter());
    result
}

/// Waits in a detached thread until no fork is in progress, and delays forks until the result is dropped.
pub(super) fn enter() -> Option<CountedThread> {
    while PAUSES_THREADS.load(SeqCst) {
        // A fork counts itself before it reads `BUSY`, so at least one of the two sees the other.
        let counted = BUSY.enter();
        if FORKING.load(SeqCst) == 0 {
            return Some(counted);
        }
        drop(counted);
        thread::sleep(POLL_INTERVAL);
    }
    None
}

extern "C" fn before_fork() {
    if HAS_HOOKS.get() || !PAUSES_THREADS.load(SeqCst) || interpreter::is_ending() {
        return;
    }
    let _ = COUNTED.try_with(Cell::take);
    HAS_PAUSED.set(true);
    FORKING.fetch_add(1, SeqCst);
    // SAFETY: this thread is attached. It detaches, because the others need the interpreter to reach their next wait.
    let state = is_attached().then(|| unsafe { ffi::PyEval_SaveThread() });
    await_idle_threads();
    if let Some(state) = state {
        // SAFETY: the state was saved above.
        unsafe { ffi::PyEval_RestoreThread(state) };
    }
}

fn await_idle_threads() {
    let deadline = Instant::now() + TIMEOUT;
    while BUSY.get() > 0 && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
}

fn is_attached() -> bool {
    // SAFETY: both functions may be called at any time. In 3.11, the current state may be that of another thread.
    CURRENT_THREAD_STATE.get().is_some_and(|current| unsafe {
        let own = ffi::PyGILState_GetThisThreadState();
        !own.is_null() && own == current()
    })
}

extern "C" fn after_in_parent() {
    if HAS_PAUSED.take() {
        FORKING.fetch_sub(1, SeqCst);
    }
}

extern "C" fn after_in_child() {
    GENERATION.fetch_add(1, SeqCst);
    HAS_PAUSED.set(false);
    PAUSES_THREADS.store(false, SeqCst);
    if !HAS_HOOKS.take() && !interpreter::is_ending() {
        // SAFETY: the function needs neither the GIL nor a thread state. It allocates nothing.
        unsafe { ffi::Py_AddPendingCall(Some(run_hooks), ptr::null_mut()) };
    }
}

extern "C" fn run_hooks(_: *mut c_void) -> c_int {
    // SAFETY: the interpreter makes its pending calls in an attached thread.
    let py = unsafe { Python::assume_attached() };
    if let Some(Err(error)) = IN_CHILD.get().map(|in_child| in_child.bind(py).call0()) {
        error.write_unraisable(py, None);
    }
    0
}
