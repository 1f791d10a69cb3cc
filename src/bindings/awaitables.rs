//! Awaitables for blocking calls, such as starting or stopping a member.
//!
//! The pyo3-async-runtimes crate completes the futures. Its Tokio runtime is not used, because that runtime is
//! global, does not survive a fork, and may call into an interpreter that is shutting down. Instead, each
//! awaitable gets its own thread.

use std::any::Any;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::thread;
use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_macros::shielded;
use coterie_net::client::park;
use pyo3::prelude::*;
use pyo3_async_runtimes::TaskLocals;
use pyo3_async_runtimes::generic::{self, ContextExt, JoinError, Runtime};
use tokio::sync::oneshot;

use super::interpreter::{self, ThreadCount};

/// Call ``function`` in a new thread, and return a future of the running event loop for its result.
#[shielded]
#[pyfunction]
pub(super) fn awaitable_call(py: Python<'_>, function: Py<PyAny>) -> PyResult<Bound<'_, PyAny>> {
    generic::future_into_py::<Threads, _, _>(py, async move {
        interpreter::attach(move |py| function.into_bound(py).call0().map(Bound::unbind))
    })
}

/// Wait until all threads of ``awaitable_call`` have ended. At exit, members and proxies are closed only after that.
#[shielded]
#[pyfunction]
#[expect(clippy::disallowed_methods, reason = "only the end of a program waits here")]
pub(super) fn awaitable_join(py: Python<'_>) -> PyResult<()> {
    while RUNNING.get() > 0 {
        py.detach(|| thread::sleep(Duration::from_millis(1)));
        py.check_signals()?;
    }
    Ok(())
}

/// The threads of awaitables.
static RUNNING: ThreadCount = ThreadCount::new();

thread_local! {
    /// Whether this is the thread of an awaitable.
    static RUNS_TASK: Cell<bool> = const { Cell::new(false) };
}

/// A runtime that starts a new thread for each task. If a task spawns more tasks, they run on its thread.
struct Threads;

impl Runtime for Threads {
    type JoinError = TaskPanic;
    type JoinHandle = Pin<Box<dyn Future<Output = Result<(), TaskPanic>> + Send>>;

    #[expect(clippy::disallowed_methods, reason = "bindings may spawn")]
    fn spawn<F: Future<Output = ()> + Send + 'static>(task: F) -> Self::JoinHandle {
        let (finish, finished) = oneshot::channel();
        let run = move || drop(finish.send(catch_unwind(AssertUnwindSafe(|| block_on(task)))));
        if RUNS_TASK.get() {
            run();
        } else {
            let running = RUNNING.enter();
            thread::spawn(move || {
                // pyo3-async-runtimes attaches by itself, to complete the future.
                interpreter::protect_thread();
                RUNS_TASK.set(true);
                run();
                drop(running);
            });
        }
        Box::pin(async { finished.await.unwrap_or(Ok(())).map_err(TaskPanic) })
    }

    fn spawn_blocking<F: FnOnce() + Send + 'static>(function: F) -> Self::JoinHandle {
        Self::spawn(async { function() })
    }
}

/// No task awaits a Python coroutine, so no task needs to know its event loop.
impl ContextExt for Threads {
    fn scope<F, R>(_: TaskLocals, task: F) -> Pin<Box<dyn Future<Output = R> + Send>>
    where
        F: Future<Output = R> + Send + 'static,
    {
        Box::pin(task)
    }

    fn get_task_locals() -> Option<TaskLocals> {
        None
    }
}

struct TaskPanic(Box<dyn Any + Send>);

impl JoinError for TaskPanic {
    fn is_panic(&self) -> bool {
        true
    }

    fn into_panic(self) -> Box<dyn Any + Send> {
        self.0
    }
}

/// Runs a task on this thread. This does not use Tokio, because a member cannot start or drop its own Tokio
/// runtime from inside another runtime.
fn block_on(task: impl Future<Output = ()> + Send) {
    let mut task = pin!(task);
    park(Instant::NEVER, &mut |context| task.as_mut().poll(context));
}
