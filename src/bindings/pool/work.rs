//! The worker loop: claim an item, decode it, call the function, write the result, and repeat.
#![forbid(unsafe_code)]

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use coterie_macros::shielded;
use coterie_pool::arena::{Arena, ArenaParty, ExtentKeeper};
use coterie_pool::channel::{BODY_MAX, NextTask, PoolMemory, WorkerChannel};
use coterie_pool::message::BodyKind;
use coterie_pool::parcel::PartMode;
use coterie_pool::ring::{FragmentWriter, ReaderResult};
use coterie_pool::system::{self, WaitResult};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple};

use super::super::{errors, guard};
use super::call;
use super::codec::{self, Objects, Receiver, Sender};
use super::definition::{CallStyle, DefinitionHeader};
use super::stopwatch::Stopwatch;

/// The state of a function in a worker.
enum WorkerFunction {
    Unknown,
    Unloaded(DefinitionHeader, Vec<u8>),
    Loaded(CallStyle, Py<PyAny>),
    /// The function cannot be loaded: each of its items fails with this exception.
    Broken(Py<PyAny>),
}

/// A worker's end of its channel. Use `coterie.Pool`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super) struct PoolWorkerChannel {
    memory: Arc<PoolMemory>,
    arena: Option<Arc<Arena>>,
    worker: usize,
    objects: Option<Arc<Objects>>,
    /// The channel is taken out of the mutex while in use, so that a signal handler never finds the lock held.
    channel: Mutex<Option<WorkerChannel>>,
    /// The sequence number of the last claimed item that was interrupted or has finished. A SIGINT for it is ignored.
    interrupted: AtomicU32,
}

impl PoolWorkerChannel {
    pub(super) fn new(memory: Arc<PoolMemory>, worker: usize, objects: Option<Arc<Objects>>) -> Self {
        let channel = Mutex::new(Some(WorkerChannel::new(Arc::clone(&memory), worker)));
        let arena = Arena::open(&memory, ArenaParty::Worker(worker));
        Self { memory, arena, worker, objects, channel, interrupted: AtomicU32::new(0) }
    }

    fn take(&self, py: Python<'_>) -> PyResult<WorkerChannel> {
        guard::attached(py, &self.channel, Option::take)?
            .ok_or_else(|| PyValueError::new_err("another thread uses this worker"))
    }
}

#[shielded]
#[pymethods]
impl PoolWorkerChannel {
    #[new]
    fn open(files: Vec<i32>, workers: usize, worker: usize) -> PyResult<Self> {
        Ok(Self::new(Arc::new(PoolMemory::open(&files, workers, worker)?), worker, None))
    }

    /// Whether a received SIGINT is the first one for the running item. Ctrl-C in a terminal arrives twice:
    /// from the terminal, and from the pool.
    fn is_interrupted(&self) -> bool {
        let claim = self.memory.interrupted_claim(self.worker);
        claim.is_some_and(|claim| self.interrupted.swap(claim, Ordering::Relaxed) != claim)
    }

    /// Returns whether the worker was told to leave and has no item left.
    fn is_superfluous(&self) -> bool {
        self.memory.is_superfluous(self.worker)
    }

    /// Tells the pool that the worker cannot work, and why (a pickled exception).
    fn give_up(&self, py: Python<'_>, why: &[u8]) -> PyResult<()> {
        send(py, &mut self.take(py)?, BodyKind::Broken, why)
    }

    /// Runs items until the pool tells the worker to leave. `codec` has `loads`, `dumps`, `failure` and
    /// `encoding_failure`.
    fn run(&self, py: Python<'_>, codec: &Bound<'_, PyAny>) -> PyResult<()> {
        let mut channel = self.take(py)?;
        channel.ready();
        let mut receiver = Receiver::new(codec.getattr("loads")?, self.objects.as_deref());
        receiver.arena = self.arena.as_ref();
        let worker = WorkerLoop {
            py,
            interrupted: &self.interrupted,
            codec: codec.clone(),
            receiver,
            sender: Sender::new(codec.getattr("dumps")?, self.arena.as_ref(), PartMode::Owned),
            functions: Vec::new(),
            fails_once: Vec::new(),
            failure: None,
            watch: Stopwatch::new(),
        };
        worker.run(&mut channel)
    }
}

/// Ends this process when the other end of `file` is closed. If `group` is true, ends the whole process group, which
/// must belong to the pool.
#[shielded]
#[pyfunction]
pub(in super::super) fn pool_follow(file: i32, group: bool) -> PyResult<()> {
    std::thread::Builder::new().name("coterie-follow".into()).spawn(move || {
        system::block_signals();
        system::exit_with_parent(file, group);
    })?;
    Ok(())
}

struct WorkerLoop<'a, 'py> {
    py: Python<'py>,
    interrupted: &'a AtomicU32,
    codec: Bound<'py, PyAny>,
    receiver: Receiver<'a, 'py>,
    sender: Sender<'a, 'py>,
    functions: Vec<WorkerFunction>,
    /// [`DefinitionHeader::fails_once`] for each function.
    fails_once: Vec<bool>,
    /// The number of the map function that failed most recently, and the encoded exception.
    failure: Option<(u32, Vec<u8>)>,
    watch: Stopwatch,
}

impl<'py> WorkerLoop<'_, 'py> {
    fn run(mut self, channel: &mut WorkerChannel) -> PyResult<()> {
        loop {
            match channel.claim() {
                NextTask::Item => {
                    self.watch.begin();
                    let (function, item) = match channel.read_number() {
                        Some((number, function)) => (function, codec::from_number(self.py, number)),
                        None => self.read(channel)?,
                    };
                    self.watch.lap();
                    // If an item cannot be decoded, the error becomes its result. Each item needs exactly
                    // one result, because the pool matches results to items by their order.
                    let result = item.and_then(|item| self.call(function as usize, &item));
                    self.watch.lap();
                    match result {
                        Ok(result) => self.answer(channel, &result)?,
                        Err(error) => self.answer_failure(channel, function, &error)?,
                    }
                    self.watch.end(|spent| channel.spend(spent));
                }
                NextTask::Nothing => {
                    self.watch.pause(|spent| channel.spend(spent));
                    // Mark the last item as finished, so that a late SIGINT for it does not kill the worker.
                    self.interrupted.store(channel.claims(), Ordering::Relaxed);
                    wait(self.py, channel, WorkerChannel::has_next)?;
                    self.watch.resume();
                }
                NextTask::Quit => return Ok(()),
            }
        }
    }

    /// Reads the claimed item, and returns the function to call and the item. Any function definitions that precede the
    /// item are stored.
    fn read(&mut self, channel: &mut WorkerChannel) -> PyResult<(u32, PyResult<Bound<'py, PyAny>>)> {
        loop {
            match channel.read() {
                ReaderResult::Message(header, body) if header.kind == BodyKind::Function => {
                    let number = header.function as usize;
                    // The function number is being reused, so drop the previous function's cached failure.
                    self.failure.take_if(|(function, _)| *function == header.function);
                    if self.functions.len() <= number {
                        self.functions.resize_with(number + 1, || WorkerFunction::Unknown);
                        self.fails_once.resize(number + 1, false);
                    }
                    let (definition, body) = DefinitionHeader::split(body)?;
                    self.fails_once[number] = definition.fails_once;
                    // The function is loaded on its first call, so that a loading error becomes that item's result.
                    self.functions[number] = WorkerFunction::Unloaded(definition, body.to_vec());
                    channel.release();
                }
                ReaderResult::Message(header, body) => {
                    let item = self.receiver.decode(header.kind, body);
                    // The message is released only after decoding, because `body` may borrow from the ring buffer.
                    channel.release();
                    return Ok((header.function, item));
                }
                ReaderResult::Nothing => {
                    // The fragments received so far have been copied out of the ring buffer. Release their
                    // space, and ask the pool for the rest.
                    channel.release();
                    channel.ring();
                    wait(self.py, channel, WorkerChannel::has_more)?;
                }
                ReaderResult::Corrupt => return Err(errors::internal("a task is not a message")),
            }
        }
    }

    fn call(&mut self, number: usize, item: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let Some(WorkerFunction::Unloaded(header, body)) = self.functions.get_mut(number) else {
            return self.call_loaded(number, item);
        };
        let (header, body) = (*header, std::mem::take(body));
        self.functions[number] = self.load(header, &body);
        let result = self.call_loaded(number, item);
        if header.is_fresh {
            // This also drops the loaded function, with any state that the call changed.
            self.functions[number] = WorkerFunction::Unloaded(header, body);
        }
        result
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    fn call_loaded(&self, number: usize, item: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        match self.functions.get(number).unwrap_or(&WorkerFunction::Unknown) {
            WorkerFunction::Loaded(CallStyle::One, function) => call::with_one(function.bind(self.py), item),
            WorkerFunction::Loaded(CallStyle::Star, function) => {
                let arguments = match item.cast::<PyTuple>() {
                    Ok(tuple) => tuple.clone(),
                    Err(_) => PyTuple::new(self.py, item.try_iter()?.collect::<PyResult<Vec<_>>>()?)?,
                };
                function.bind(self.py).call1(arguments)
            }
            WorkerFunction::Loaded(CallStyle::Call, function) => {
                let (arguments, keywords): (Bound<'py, PyTuple>, Bound<'py, PyDict>) = item.extract()?;
                function.bind(self.py).call(arguments, Some(&keywords))
            }
            WorkerFunction::Broken(error) => Err(PyErr::from_value(error.bind(self.py).clone())),
            WorkerFunction::Unknown | WorkerFunction::Unloaded(..) => {
                Err(errors::internal("a worker has not received the function of a task"))
            }
        }
    }

    fn load(&mut self, header: DefinitionHeader, body: &[u8]) -> WorkerFunction {
        let loaded = match self.receiver.objects {
            Some(objects) => objects.get(self.py, codec::word(body)),
            None if header.is_parcel => self.receiver.decode(BodyKind::Parcel, body),
            None => self.receiver.decode(BodyKind::Pickle, body),
        };
        match loaded {
            Ok(function) => WorkerFunction::Loaded(header.style, function.unbind()),
            Err(error) => WorkerFunction::Broken(error.value(self.py).clone().into_any().unbind()),
        }
    }

    fn answer(&mut self, channel: &mut WorkerChannel, result: &Bound<'py, PyAny>) -> PyResult<()> {
        if let Some(objects) = self.receiver.objects {
            return send(self.py, channel, BodyKind::Object, &objects.put(result)?.to_le_bytes());
        }
        // Fast path for numbers. If the ring buffer is full, fall through to the code below, which waits for room.
        if codec::number(result).is_some_and(|number| channel.write_number(number)) {
            return Ok(());
        }
        let sent = self.sender.pack(result, |kind, body, kept| {
            send(self.py, channel, kind, body)?;
            // Hand the arena extents over to the pool only after the message is written. If `send` fails,
            // they are dropped, which frees them.
            kept.into_iter().for_each(ExtentKeeper::send);
            Ok(())
        });
        sent.unwrap_or_else(|error| {
            let why = self.codec.call_method1("encoding_failure", (error.value(self.py), result))?;
            send(self.py, channel, BodyKind::Error, why.cast::<PyBytes>()?.as_bytes())
        })
    }

    fn answer_failure(&mut self, channel: &mut WorkerChannel, function: u32, error: &PyErr) -> PyResult<()> {
        if let Some((_, failure)) = self.failure.as_ref().filter(|(failed, _)| *failed == function) {
            return send(self.py, channel, BodyKind::Error, failure);
        }
        // `into_value` stores the traceback in the exception, so the traceback survives a re-raise elsewhere.
        // Assigning `__traceback__` instead would fail if the exception's class is frozen.
        let value = &error.clone_ref(self.py).into_value(self.py).into_bound(self.py).into_any();
        if let Some(objects) = self.receiver.objects {
            return send(self.py, channel, BodyKind::ObjectError, &objects.put(value)?.to_le_bytes());
        }
        let failure = self.codec.call_method1("failure", (value,))?;
        let failure = failure.cast::<PyBytes>()?.as_bytes();
        if self.fails_once.get(function as usize).copied().unwrap_or_default() {
            self.failure = Some((function, failure.to_vec()));
        }
        send(self.py, channel, BodyKind::Error, failure)
    }
}

/// Sends a result of any size. If the ring buffer is full, waits for room.
fn send(py: Python<'_>, channel: &mut WorkerChannel, kind: BodyKind, body: &[u8]) -> PyResult<()> {
    let (is_small, mut stream) = (body.len() <= BODY_MAX, FragmentWriter::new(kind, 0));
    loop {
        // Note the pool's read position before trying to write, so that the wait below ends at once if the pool
        // makes room in between.
        let head = channel.result_head();
        let is_written =
            if is_small { channel.write(kind, body) } else { channel.write_stream(&mut stream, body) };
        if is_written {
            return Ok(());
        }
        if is_small {
            channel.ring(); // `write_stream` rings the bell itself
        }
        wait(py, channel, move |channel| channel.result_head() != head)?;
    }
}

/// Detaches from the interpreter and waits for `is_there`. If a signal interrupts the wait, runs the signal handlers.
fn wait(
    py: Python<'_>,
    channel: &mut WorkerChannel,
    is_there: impl Fn(&WorkerChannel) -> bool + Send,
) -> PyResult<()> {
    if py.detach(|| channel.wait(is_there)) == WaitResult::Interrupted {
        py.check_signals()?;
    }
    Ok(())
}
