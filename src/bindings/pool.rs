//! The pool's Python bindings: the core object and the worker loop.
//!
//! This module may take the pool's lock while attached to the interpreter. The wait is always short, because
//! the lock's holder never waits for the interpreter and touches no Python object. In a forked child the lock
//! may stay held forever, so a child treats the pool as stopped and never touches the lock.

mod call;
mod codec;
mod collector;
mod definition;
pub(super) mod encoding;
mod held;
mod job;
mod listen;
mod map;
mod offer;
mod repeats;
mod source;
mod stopwatch;
mod work;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use codec::{Encoded, LentBytes, Objects, PoolBuffer, Receiver, Sender};
use collector::CollectorPause;
use coterie_core::base::time::Instant;
use coterie_macros::shielded;
use coterie_pool::arena::{ExtentKeeper, THRESHOLD, pin_arenas};
use coterie_pool::channel::PoolMemory;
use coterie_pool::driver::{Pool, PoolFailure, PoolHost, PoolNotice, PoolState};
use coterie_pool::gate;
use coterie_pool::message::{BodyKind, Number, handles, split};
use coterie_pool::parcel::{MessagePart, Parcel, PartMode};
use coterie_pool::scheduler::{JobId, PoolSettings};
use coterie_pool::store::{ResultOrder, ResultRun};
use coterie_pool::system;
use definition::{CallStyle, DefinitionHeader};
use encoding::ConstantRoute;
pub(super) use encoding::{PoolEncoder, pool_decode};
use held::HeldOffers;
pub(super) use job::{PoolFunction, PoolJob};
pub(super) use listen::PoolListener;
pub(super) use map::PoolMap;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyMemoryView};
use pyo3::{IntoPyObjectExt, PyTraverseError};
use stopwatch::Spent;
pub(super) use work::{PoolWorkerChannel, pool_follow};

use super::errors::{StoppedError, config, internal};
use super::{guard, interpreter};
use crate::cached::intern;

/// The engine behind a pool. Use `coterie.Pool`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct PoolCore {
    pool: Arc<Pool>,
    objects: Arc<Objects>,
    /// Whether workers are threads of this process, so that objects need not be encoded.
    threads: bool,
    mode: PartMode,
    host: Arc<PyHost>,
    held: HeldOffers,
    /// Nanoseconds that this process spent on encoding items, and on decoding results.
    encoding: AtomicU64,
    decoding: AtomicU64,
}

/// The Python object that receives the pool's callbacks. If a worker fails to start, `problem` holds the exception.
struct PyHost {
    object: Py<PyAny>,
    problem: Mutex<Option<PyErr>>,
    /// A weak reference to the object table. `PoolCore` lets the garbage collector visit the table's objects
    /// only while no other strong reference exists.
    objects: Weak<Objects>,
}

impl PyHost {
    /// Attaches to the interpreter and runs `body` with the host object. If another thread is forking, waits first.
    /// Returns `None` if the interpreter is ending.
    fn attach<R>(&self, body: impl FnOnce(&Bound<'_, PyAny>) -> R) -> Option<R> {
        let _inside = gate::enter();
        interpreter::try_attach(|py| body(self.object.bind(py)))
    }

    /// Like `attach`, but for callers that cannot handle an exception. If `body` raises, reports the exception as
    /// unraisable and returns `None`.
    fn report<R>(&self, body: impl FnOnce(&Bound<'_, PyAny>) -> PyResult<R>) -> Option<R> {
        self.attach(|host| body(host).map_err(|error| error.write_unraisable(host.py(), None)).ok())?
    }
}

impl PoolHost for PyHost {
    fn start(&self, worker: usize) -> Result<i32, String> {
        let started = self.attach(|host| {
            host.call_method1("start", (worker,)).and_then(|id| id.extract()).map_err(|error| {
                let why = error.to_string();
                // The pool gets only the error message. Keep the exception itself, so that `populate` can
                // raise it with its original type.
                let _ = guard::attached(host.py(), &self.problem, |problem| *problem = Some(error));
                why
            })
        });
        started.unwrap_or_else(|| Err("the interpreter has ended".into()))
    }

    fn reap(&self, worker: usize) -> Option<i32> {
        self.report(|host| host.call_method1("reap", (worker,))?.extract::<Option<i32>>())?
    }

    fn dismiss(&self) {
        self.report(|host| host.call_method0("dismiss").map(drop));
    }

    fn run_dispatcher(&self, work: &dyn Fn()) {
        // Deleting the thread state runs finalizers, so no thread may fork until that is over.
        let _inside = interpreter::with_thread_state(|| {
            work();
            gate::enter()
        });
    }

    fn notify(&self, notices: Vec<PoolNotice>) {
        self.attach(|host| {
            for notice in notices {
                let done = match notice {
                    PoolNotice::Results(job) => host.call_method1("notify", (job,)).map(drop),
                    PoolNotice::Room(job) => host.call_method1("serve", (job,)).map(drop),
                    PoolNotice::Repeats(class) => host.call_method1("warn_of_repeats", (class,)).map(drop),
                    PoolNotice::Unfetched(report) => {
                        host.call_method1("fetch_descriptors", (PyBytes::new(host.py(), &report),)).map(drop)
                    }
                    PoolNotice::Discarded(handles) => {
                        self.objects.upgrade().map_or(Ok(()), |objects| objects.discard(host.py(), &handles))
                    }
                };
                if let Err(error) = done {
                    error.write_unraisable(host.py(), None);
                }
            }
        });
    }
}

#[shielded]
#[pymethods]
impl PoolCore {
    #[new]
    #[pyo3(signature = (host, workers, *, retries, task_timeout, tasks_max, threads, memory_limit = None))]
    fn new(
        host: Py<PyAny>,
        workers: usize,
        retries: u32,
        task_timeout: Option<f64>,
        tasks_max: Option<u64>,
        threads: bool,
        memory_limit: Option<usize>,
    ) -> PyResult<Self> {
        let task_timeout = task_timeout.map(|seconds| Instant::from_seconds(seconds) - Instant::ZERO);
        let settings = PoolSettings {
            workers,
            retries,
            task_timeout,
            tasks_max,
            #[cfg(feature = "mutants")]
            mutant: planted(),
        };
        let memory =
            if threads { PoolMemory::private(workers) } else { shared_memory(workers, memory_limit) };
        let memory = memory.map_err(|error| {
            config(format!("the shared memory for {workers} workers could not be created: {error}"))
        })?;
        let objects = Arc::default();
        let host =
            Arc::new(PyHost { object: host, problem: Mutex::new(None), objects: Arc::downgrade(&objects) });
        let pool = Pool::new(memory, settings, Arc::<PyHost>::clone(&host))?;
        Ok(Self {
            pool,
            objects,
            threads,
            // With retries enabled, workers copy their arguments. Otherwise a worker could modify an argument and
            // then die, which would corrupt the argument for the next attempt.
            mode: if retries > 0 { PartMode::Kept } else { PartMode::Owned },
            host,
            held: HeldOffers::default(),
            encoding: AtomicU64::new(0),
            decoding: AtomicU64::new(0),
        })
    }

    /// Returns the size in bytes of the smallest buffer that travels through the arena.
    #[staticmethod]
    fn threshold() -> usize {
        THRESHOLD
    }

    /// Whether workers are woken through pipes, as on systems without futexes.
    #[staticmethod]
    fn is_portable() -> bool {
        system::IS_PORTABLE
    }

    /// Returns the file descriptors that a worker inherits: one for the shared memory, plus any others that the system
    /// needs.
    fn files(&self, worker: usize) -> Vec<i32> {
        self.pool.memory().files(worker)
    }

    /// Starts any of the first `size` workers that are not running.
    fn populate(&self, py: Python<'_>, size: usize) -> PyResult<()> {
        let pool = self.ours()?;
        // Detach from the interpreter. Starting a worker may have to wait for another thread's fork, and that thread
        // needs the interpreter.
        if py.detach(|| pool.populate(size)).is_err() {
            let problem = guard::attached(py, &self.host.problem, Option::take)?;
            return Err(problem.unwrap_or_else(|| StoppedError::new_err("no worker can be started")));
        }
        Ok(())
    }

    /// Starts workers until there is one for each unfinished item, or all have been started.
    fn grow(&self, py: Python<'_>) -> PyResult<()> {
        self.ours()?.demand().map_or(Ok(()), |size| self.populate(py, size))
    }

    /// Registers all workers as starting. The host's `start` returns their process ids.
    fn expect(&self) -> PyResult<()> {
        self.ours()?.expect();
        Ok(())
    }

    /// Starts the pool's threads.
    fn watch(&self) -> PyResult<()> {
        Ok(self.ours()?.watch()?)
    }

    /// Registers a function that tasks call. `views` are the buffers, returned by `place`, that were left out of the
    /// function's pickle. The other arguments are fields of `DefinitionHeader`.
    #[pyo3(signature = (style, function, views = Vec::new(), *, calls = 0, fails_once = false))]
    fn define(
        &self,
        style: &str,
        function: &Bound<'_, PyAny>,
        views: Vec<PyBuffer<u8>>,
        calls: u32,
        fails_once: bool,
    ) -> PyResult<PoolFunction> {
        let py = function.py();
        let pool = self.ours()?;
        let style = CallStyle::named(style)?;
        let header = DefinitionHeader { style, is_parcel: !views.is_empty(), calls, fails_once };
        let mut kept = Vec::new();
        let definition = if self.threads {
            // Drop the functions that are no longer used. The pool cannot drop them itself, because no Python
            // object may be dropped under the pool's lock.
            for freed in pool.freed() {
                self.objects.take(py, codec::word(DefinitionHeader::split(&freed)?.1))?;
            }
            header.join(&self.objects.put(function)?.to_le_bytes())
        } else if views.is_empty() {
            header.join(function.cast::<PyBytes>()?.as_bytes())
        } else {
            let views = views.into_iter().map(LentBytes::new).collect::<PyResult<Vec<_>>>()?;
            let body = MessagePart::Here(function.cast::<PyBytes>()?.as_bytes());
            let buffers = self.sender(py, ConstantRoute::Inline)?.place_buffers(&views, &mut kept);
            header.join(&Parcel { kind: BodyKind::Pickle, body, buffers }.write())
        };
        let number = pool.define(&definition, kept);
        let number = number.ok_or_else(|| StoppedError::new_err("too many functions are in use"))?;
        Ok(PoolFunction { pool: Arc::downgrade(pool), number })
    }

    /// Opens the job that holds single calls. If `is_observed` is true, the host is notified of their results;
    /// otherwise each result is fetched by its index.
    fn open_calls(slf: &Bound<'_, Self>, is_observed: bool) -> PyResult<PoolJob> {
        let order = if is_observed { ResultOrder::Calls } else { ResultOrder::Single };
        PoolJob::open(slf, order, 1, is_observed)
    }

    /// Opens a map. Its results are fetched in the order of its items, or as they arrive. With `is_together`,
    /// one worker runs all items of a chunk.
    fn open_map(
        slf: &Bound<'_, Self>,
        chunk: u64,
        is_sorted: bool,
        is_observed: bool,
        is_together: bool,
    ) -> PyResult<PoolJob> {
        let order = if is_sorted { ResultOrder::Sorted } else { ResultOrder::Arrival };
        let job = PoolJob::open(slf, order, chunk, is_observed)?;
        if is_together {
            slf.get().pool.keep_together(job.id);
        }
        Ok(job)
    }

    /// Encodes the job's waiting offers. The host calls this when it is notified that there is room.
    fn serve(&self, py: Python<'_>, job: JobId) -> PyResult<()> {
        self.serve_waiting(py, job)
    }

    /// Copies bytes into shared memory. Returns a read-only view of the copy, or `None` when there is no
    /// room.
    fn place<'py>(&self, py: Python<'py>, bytes: PyBuffer<u8>) -> PyResult<Option<Bound<'py, PyMemoryView>>> {
        let Some(arena) = self.ours()?.arena() else { return Ok(None) };
        let lent = LentBytes::new(bytes)?;
        let Some(extent) = codec::place(py, arena, lent.bytes()) else { return Ok(None) };
        let held = ExtentKeeper::Shared(extent.share());
        PoolBuffer { held, offset: 0, length: lent.bytes().len() }.into_view(py).map(Some)
    }

    /// Returns whether these bytes are in memory that `place` returned.
    fn is_placed(&self, bytes: PyBuffer<u8>) -> PyResult<bool> {
        let Some(arena) = self.pool.arena().filter(|arena| arena.is_ours()) else { return Ok(false) };
        let lent = LentBytes::new(bytes)?;
        Ok(arena.find_shared(lent.bytes().as_ptr(), lent.bytes().len()).is_some())
    }

    /// Marks the pool as failed because of this exception.
    fn fail(&self, error: &Bound<'_, PyAny>) -> PyResult<()> {
        self.pool.fail(PoolFailure::Object(self.objects.put(error)?));
        Ok(())
    }

    /// Returns the statistics of the pool: see `coterie.Pool.stats`. Times are in nanoseconds.
    fn statistics<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let statistics = self.ours()?.statistics();
        let report = PyDict::new(py);
        report.set_item("seconds", statistics.seconds)?;
        report.set_item("done", statistics.done)?;
        report.set_item("waiting", statistics.waiting + self.held.items(py, None)?)?;
        report.set_item("started", statistics.started)?;
        report.set_item("deaths", statistics.deaths)?;
        report.set_item("traffic", statistics.traffic)?;
        report.set_item("spent", statistics.spent)?;
        report.set_item("pumping", statistics.pumping)?;
        report.set_item("memory", statistics.memory)?;
        report.set_item("workers", statistics.workers)?;
        report.set_item("encoding", self.encoding.load(Ordering::Relaxed))?;
        report.set_item("decoding", self.decoding.load(Ordering::Relaxed))?;
        Ok(report)
    }

    /// Waits until all workers have ended.
    fn wait_stopped(&self, py: Python<'_>) -> PyResult<()> {
        let pool = self.ours()?;
        py.detach(|| pool.wait_stopped(Instant::NEVER, check_signals).map(drop))
    }

    /// Stops accepting work. The pool stops when all items are finished.
    fn close(&self) {
        if self.pool.is_ours() {
            self.pool.close();
        }
    }

    /// Ends all workers at once.
    fn terminate(&self, py: Python<'_>) -> PyResult<()> {
        if self.pool.is_ours() {
            self.pool.terminate();
            self.held.clear(py)?;
        }
        Ok(())
    }

    /// Whether no worker is left.
    fn is_stopped(&self) -> bool {
        !self.pool.is_ours() || self.pool.state() == PoolState::Stopped
    }

    /// Waits until the pool's threads have ended, after it has stopped.
    fn join_threads(&self, py: Python<'_>) -> PyResult<()> {
        let pool = self.ours()?;
        if !interpreter::is_ending() {
            // This thread detaches, because the pool's threads may need the interpreter before they can end.
            py.detach(|| pool.join_threads());
        }
        Ok(())
    }

    /// Returns why the pool has failed, if it has: the kind of failure, and its details.
    fn failure<'py>(&self, py: Python<'py>) -> PyResult<Option<(&'static str, Bound<'py, PyAny>)>> {
        let Some(failure) = self.ours()?.failure() else { return Ok(None) };
        Ok(Some(match failure {
            PoolFailure::Hopeless(process, signal) => ("hopeless", (process, signal).into_bound_py_any(py)?),
            PoolFailure::Initializer(body) => ("initializer", PyBytes::new(py, &body).into_any()),
            PoolFailure::Object(handle) => ("object", self.objects.get(py, handle)?),
            PoolFailure::CannotStart(why) => ("start", why.into_bound_py_any(py)?),
        }))
    }

    /// Returns the worker's end of the channel, for a worker that is a thread of this process.
    fn channel(&self, worker: usize) -> PyResult<PoolWorkerChannel> {
        let pool = self.ours()?;
        Ok(PoolWorkerChannel::new(Arc::clone(pool.memory()), worker, Some(Arc::clone(&self.objects))))
    }

    /// Registers that a worker thread has ended.
    fn left(&self, worker: usize) {
        self.pool.left(worker);
    }

    /// Hides objects from the garbage collector while the pool's threads still use them, because such objects are not
    /// garbage.
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        if Arc::strong_count(&self.pool) == 1 {
            visit.call(&self.host.object)?;
        }
        if Arc::strong_count(&self.objects) == 1 {
            self.objects.traverse(&visit)?;
        }
        Ok(())
    }
}

/// Keeps the threads of all pools out of Python, so that this thread may fork. Returns false if they do not leave
/// Python in time. `pool_resume` must be called afterwards, also in the child; it does nothing if this call failed.
#[shielded]
#[pyfunction]
pub(super) fn pool_hold(py: Python<'_>, timeout: f64) -> PyResult<bool> {
    let deadline = deadline(Some(timeout));
    // This thread detaches, because threads that are already in Python need the interpreter to finish.
    Ok(py.detach(|| gate::hold(deadline)))
}

/// Lets the threads of all pools into Python again. `child` is true in a forked child, which has none of those threads.
#[shielded]
#[pyfunction]
#[pyo3(signature = (child = false))]
pub(super) fn pool_resume(py: Python<'_>, child: bool) {
    if child {
        collector::resume(py);
        gate::renew();
    }
    gate::release();
}

/// Waits until a process has ended, at most `timeout` seconds if that is given; returns whether it has ended.
#[shielded]
#[pyfunction]
pub(super) fn pool_await_end(py: Python<'_>, process: i32, timeout: Option<f64>) -> PyResult<bool> {
    let Ok(process) = system::Process::open(process) else { return Ok(true) };
    let deadline = deadline(timeout);
    loop {
        if py.detach(|| system::ended(None, &[process.watched()], deadline))[0] {
            return Ok(true);
        }
        if system::now() >= deadline {
            return Ok(false);
        }
        // The wait ended early, perhaps because a signal arrived.
        py.check_signals()?;
    }
}

/// Returns shared memory with `limit` bytes for large buffers. The default is a quarter of the memory available to
/// this process. If that much cannot be mapped (say, address space is limited), the buffers get less space or none.
fn shared_memory(workers: usize, limit: Option<usize>) -> std::io::Result<PoolMemory> {
    if let Some(limit) = limit {
        return PoolMemory::shared(workers, limit);
    }
    let quarter = coterie_array::memory_size() / 4;
    let shared = |limit| PoolMemory::shared(workers, limit);
    shared(quarter).or_else(|_| shared(quarter / 8)).or_else(|_| shared(0))
}

/// Prepares for a fork, so that the child will see this process's arena buffers as they are at this moment.
#[shielded]
#[pyfunction]
pub(super) fn pool_pin() {
    pin_arenas();
}

impl PoolCore {
    fn encode_call(&self, job: JobId, function: u32, item: &Bound<'_, PyAny>, waits: bool) -> PyResult<u64> {
        let py = item.py();
        let pool = self.ours()?;
        let mut watch = Spent::on(&self.encoding);
        let mut batch = Encoded::default();
        let encoded = if self.threads {
            batch.push_object(function, item, &self.objects)
        } else {
            self.sender(py, ConstantRoute::Inline).and_then(|mut sender| {
                let packed = sender.pack(item, batch.appender(function));
                batch.items.lacks_descriptors = sender.lacks_descriptors;
                packed
            })
        };
        match encoded {
            Ok(_) => Ok(watch.uncounted(|| pool.offer(job, function, batch.take(), false, waits))),
            Err(error) => {
                let index = self.offer_error(py, job, &error)?;
                if error.is_instance_of::<PyKeyboardInterrupt>(py) { Err(error) } else { Ok(index) }
            }
        }
    }

    /// Records an encoding error by adding an item that is already marked as failed. Returns the item's index.
    fn offer_error(&self, py: Python<'_>, job: JobId, error: &PyErr) -> PyResult<u64> {
        let handle = self.objects.put(error.value(py))?.to_le_bytes();
        Ok(self.pool.offer_finished(job, Some((BodyKind::ObjectError, &handle))))
    }

    fn sender<'a, 'py>(&'a self, py: Python<'py>, route: ConstantRoute) -> PyResult<Sender<'a, 'py>> {
        let dumps = self.host.object.bind(py).getattr(intern!(py, "dumps"))?;
        Ok(Sender::new(dumps, self.pool.arena(), self.mode, route))
    }

    fn receiver<'a, 'py>(&'a self, py: Python<'py>) -> PyResult<Receiver<'a, 'py>> {
        let loads = self.host.object.bind(py).getattr(intern!(py, "loads"))?;
        Ok(Receiver::new(loads, Some(&self.objects)))
    }

    fn ours(&self) -> PyResult<&Arc<Pool>> {
        if self.pool.is_ours() {
            return Ok(&self.pool);
        }
        Err(StoppedError::new_err("this pool belongs to the parent process; make a new one here"))
    }

    /// Decodes the results in `run`, and calls `each(index, value, is_failure)` for each one. Stops early if `each`
    /// returns false. If Ctrl-C interrupts the decoding of a result, that item fails with the exception, which is
    /// also returned.
    fn decode<'py>(
        &self,
        receiver: &mut Receiver<'_, 'py>,
        run: ResultRun,
        mut each: impl FnMut(u64, Bound<'py, PyAny>, bool) -> PyResult<bool>,
    ) -> PyResult<Option<PyErr>> {
        let _watch = Spent::on(&self.decoding);
        let py = receiver.py();
        let _pause = CollectorPause::begin(py, &run.bytes);
        let host = self.host.object.bind(py);
        receiver.extents = run.extents;
        receiver.decoder.sent = run.constants;
        let mut bytes = &run.bytes[..];
        let mut interruption = None;
        for index in run.first..run.first + run.count {
            // Most results of short tasks are numbers, which need no general decoding.
            if let Some((number, rest)) = Number::split(bytes) {
                each(index, codec::from_number(py, number)?, false)?;
                bytes = rest;
                continue;
            }
            let (header, body, rest) = split(bytes).ok_or_else(|| internal("a result is not a message"))?;
            let number = |at| body.as_chunks().0.get(at).copied().map_or(0, i32::from_le_bytes);
            let (outcome, is_failure) = match header.kind {
                BodyKind::Error => (host.call_method1("failed", (index, PyBytes::new(py, body))), true),
                BodyKind::ObjectError => (self.objects.take(py, codec::word(body)), true),
                BodyKind::Died => (host.call_method1("died", (index, number(0), number(1))), true),
                BodyKind::TimedOut => (host.call_method1("timed_out", (index, number(0))), true),
                // If a result cannot be unpickled, only that item fails. The other items in `run` are unaffected.
                kind => match receiver.decode(kind, body) {
                    Ok(value) => (Ok(value), false),
                    Err(error) if error.is_instance_of::<PyKeyboardInterrupt>(py) => (Err(error), true),
                    Err(error) => (host.call_method1("cannot_load", (index, error.value(py))), true),
                },
            };
            let outcome =
                outcome.unwrap_or_else(|error| interruption.insert(error).value(py).clone().into_any());
            if !each(index, outcome, is_failure)? {
                self.objects.discard(py, &handles(rest))?;
                break;
            }
            bytes = rest;
        }
        Ok(interruption)
    }
}

/// Returns the bug to inject in a `mutants` build, as named by `COTERIE_POOL_MUTANT`. Only the soak test sets it.
#[cfg(feature = "mutants")]
fn planted() -> Option<coterie_pool::scheduler::PoolMutant> {
    let name = std::env::var("COTERIE_POOL_MUTANT").ok()?;
    coterie_pool::scheduler::PoolMutant::ALL.iter().copied().find(|mutant| format!("{mutant:?}") == name)
}

/// Returns the deadline for a timeout in seconds, or `Instant::NEVER` without a timeout.
fn deadline(timeout: Option<f64>) -> Instant {
    let end = |seconds| system::now() + (Instant::from_seconds(seconds) - Instant::ZERO);
    timeout.map_or(Instant::NEVER, end)
}

#[expect(clippy::redundant_closure_for_method_calls, reason = "the method is not generic over lifetimes")]
fn check_signals() -> PyResult<()> {
    interpreter::attach(|py| py.check_signals())
}
