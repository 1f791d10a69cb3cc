//! Keeps threads from crashing the process while the interpreter ends. The other modules attach only through this one.
//!
//! Two rules cover all threads:
//!
//! 1. *Native threads leave Python before it is finalized.* After the last `atexit` function, they can no longer
//!    attach, and the exiting thread waits briefly for those that are attached. A thread that was cut off while it
//!    printed would keep the lock of `sys.stdout`, and CPython aborts if it cannot flush that file.
//! 2. *A thread that Python ends anyway is parked.* Before 3.14, CPython calls `pthread_exit` in any thread that wants
//!    the GIL during finalization, such as a daemon thread or a slow callback. glibc then unwinds the stack, and
//!    aborts at the first Rust frame. So such a thread sleeps until the process ends, as it does since Python 3.14.

use std::cell::Cell;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::{Duration, Instant};

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyCapsule};

pub(super) use super::system::protect_thread;

/// How long the exiting thread waits for native threads to detach.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the last `atexit` function has run.
static IS_ENDING: AtomicBool = AtomicBool::new(false);
/// The native threads that are attached, or about to be.
static ATTACHED: ThreadCount = ThreadCount::new();

thread_local! {
    /// Whether this is the thread that finalizes the interpreter.
    static IS_EXITING: Cell<bool> = const { Cell::new(false) };
    static THREAD_STATE: Cell<ThreadState> = const { Cell::new(ThreadState::Temporary) };
}

/// What becomes of a native thread's state in the interpreter, which holds its values of `threading.local`.
#[derive(Clone, Copy, PartialEq)]
enum ThreadState {
    /// Each call of Python creates a state, and deletes it.
    Temporary,
    /// The next call creates a state, and keeps it.
    Wanted,
    /// A call is using the kept state.
    InUse,
    /// The kept state waits for the next call.
    Idle,
}

/// A guard for a native thread's outermost call of Python.
struct NativeCall;

impl NativeCall {
    fn begin() -> Self {
        if THREAD_STATE.get() == ThreadState::Idle {
            THREAD_STATE.set(ThreadState::InUse);
        }
        Self
    }
}

impl Drop for NativeCall {
    fn drop(&mut self) {
        if THREAD_STATE.get() == ThreadState::InUse {
            THREAD_STATE.set(ThreadState::Idle);
        }
    }
}

/// Runs the work of a native thread, all of whose calls of Python share one thread state. A user's function can then
/// keep a connection in a `threading.local`, as on any Python thread.
pub(super) fn with_thread_state<R>(work: impl FnOnce() -> R) -> R {
    THREAD_STATE.set(ThreadState::Wanted);
    let result = work();
    if THREAD_STATE.get() == ThreadState::Idle {
        delete_thread_state();
    } else {
        THREAD_STATE.set(ThreadState::Temporary);
    }
    result
}

/// Deletes this thread's idle state. If it is too late for that, the interpreter deletes the state when it ends.
fn delete_thread_state() {
    try_attach(|py| {
        THREAD_STATE.set(ThreadState::Temporary);
        // In these versions, the deletion crashes if a finalizer attaches again, as SQLite's do. So they run first.
        if py.version_info() < (3, 12, 4) {
            // SAFETY: this thread is attached, and runs no Python code.
            unsafe { ffi::PyThreadState_Clear(ffi::PyThreadState_Get()) };
        }
        // SAFETY: this undoes the call in `try_attach`. The state is deleted when this thread detaches.
        unsafe { ffi::PyGILState_Release(ffi::PyGILState_STATE::PyGILState_LOCKED) };
    });
}

/// Runs `body` attached to the interpreter, or returns `None` if it is too late for that.
#[expect(clippy::disallowed_methods, reason = "this is the replacement")]
pub(super) fn try_attach<R>(body: impl FnOnce(Python<'_>) -> R) -> Option<R> {
    protect_thread();
    if is_python_thread() {
        return Python::try_attach(body);
    }
    // Count this thread before reading the flag. The exiting thread sets the flag before it reads the count, so at
    // least one of the two sees the other.
    let _counted = ATTACHED.enter();
    if IS_ENDING.load(SeqCst) {
        return None;
    }
    // The call begins before this thread attaches, because PyO3 then runs pending finalizers.
    let _call = NativeCall::begin();
    Python::try_attach(|py| {
        if THREAD_STATE.get() == ThreadState::Wanted {
            // SAFETY: this thread is attached, so the call only counts one more user of its state.
            unsafe { ffi::PyGILState_Ensure() };
            THREAD_STATE.set(ThreadState::InUse);
        }
        body(py)
    })
}

/// Runs `body` attached to the interpreter. If it is too late for that, never returns. So use [`try_attach`] in a
/// native thread for which another thread may wait.
pub(super) fn attach<R>(body: impl FnOnce(Python<'_>) -> R) -> R {
    if !is_python_thread() {
        return try_attach(body).unwrap_or_else(|| park());
    }
    protect_thread();
    // SAFETY: the thread has a thread state, so the interpreter exists. During finalization, CPython admits the exiting
    // thread, which may be running a `__del__`, and stops all others. `Python::attach` would panic in both.
    unsafe { Python::attach_unchecked(body) }
}

/// Returns whether Python has started this thread, or the thread is inside a call of [`attach`].
pub(super) fn is_python_thread() -> bool {
    // SAFETY: the function may be called at any time.
    let has_state = !unsafe { ffi::PyGILState_GetThisThreadState() }.is_null();
    has_state && THREAD_STATE.get() != ThreadState::Idle
}

/// Returns whether the interpreter is being finalized. Other threads may then be parked, so do not wait for them.
pub(super) fn is_ending() -> bool {
    // SAFETY: the function may be called at any time.
    IS_ENDING.load(SeqCst) || unsafe { ffi::Py_IsInitialized() } == 0
}

/// Parks this thread if another one is ending the interpreter. Call this while detached, after work that native threads
/// may have given up. A daemon thread would otherwise print that failure.
pub(super) fn park_if_left_behind() {
    if IS_ENDING.load(SeqCst) && !IS_EXITING.get() {
        park();
    }
}

/// Arranges for the first rule to be applied when the program ends.
pub(super) fn install(py: Python<'_>) -> PyResult<()> {
    // An `atexit` function would run too early: those that were registered before it run later, and may need native
    // threads, for example to end a pool. But `atexit` releases all arguments after it has called the last function.
    let hook = PyCapsule::new_with_value(py, ExitHook, c"coterie.exit_hook")?;
    let no_op = py.get_type::<PyBool>();
    py.import("atexit")?.call_method1("register", (no_op, hook))?;
    Ok(())
}

/// Applies the first rule when it is dropped.
struct ExitHook;

impl Drop for ExitHook {
    #[expect(clippy::disallowed_methods, reason = "only the end of a program waits here")]
    fn drop(&mut self) {
        attach(|py| {
            // If Python code is running, it has only cleared or run the `atexit` functions, as a child of
            // multiprocessing does. The program goes on.
            // SAFETY: this thread is attached.
            if !unsafe { ffi::PyEval_GetGlobals() }.is_null() {
                return;
            }
            IS_EXITING.set(true);
            IS_ENDING.store(true, SeqCst);
            let deadline = Instant::now() + EXIT_TIMEOUT;
            while ATTACHED.get() > 0 && Instant::now() < deadline {
                py.detach(|| thread::sleep(Duration::from_millis(1)));
            }
        });
    }
}

pub(super) fn park() -> ! {
    // Signals must go to a thread that can still act on them.
    coterie_pool::system::block_signals();
    loop {
        thread::park();
    }
}

/// A number of threads of this process. The upper 32 bits hold the process id, so that a forked child ignores its
/// parent's threads.
pub(super) struct ThreadCount(AtomicU64);

/// A guard that counts a thread until the guard is dropped.
pub(super) struct CountedThread(&'static ThreadCount);

impl ThreadCount {
    pub(super) const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub(super) fn enter(&'static self) -> CountedThread {
        let process = u64::from(std::process::id()) << 32;
        let _ = self.0.try_update(SeqCst, SeqCst, |word| Some(process | (Self::count(word) + 1)));
        CountedThread(self)
    }

    pub(super) fn get(&self) -> u64 {
        Self::count(self.0.load(SeqCst))
    }

    fn count(word: u64) -> u64 {
        if word >> 32 == u64::from(std::process::id()) { word & u64::from(u32::MAX) } else { 0 }
    }
}

impl Drop for CountedThread {
    fn drop(&mut self) {
        let _ = self.0.0.try_update(SeqCst, SeqCst, |word| (ThreadCount::count(word) > 0).then(|| word - 1));
    }
}
