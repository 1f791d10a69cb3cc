//! The worker loop: claim an item, decode it, call the function, write the result, and repeat.
#![forbid(unsafe_code)]

use std::mem;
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
use pyo3::types::PyBytes;

use super::super::{errors, guard};
use super::codec::{self, Objects, Receiver, Sender};
use super::definition::DefinitionHeader;
use super::encoding::ConstantRoute;
use super::repeats::RepeatSeries;
use super::stopwatch::{Stopwatch, count_as_fixed};

/// A function that the pool has sent to this worker.
struct WorkerFunction {
    header: DefinitionHeader,
    /// The encoded function, as long as it may have to be loaded.
    body: Vec<u8>,
    /// The function, or the exception with which each of its items fails because it cannot be loaded.
    loaded: Option<Result<Py<PyAny>, Py<PyAny>>>,
    /// How often the function has been called since it was loaded, if `header.calls` limits that.
    calls: u32,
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

    /// Runs items until the pool tells the worker to leave. `codec` has `loads`, `dumps`, `failure`,
    /// `encoding_failure` and `report_unfetched`.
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
            sender: Sender::new(
                codec.getattr("dumps")?,
                self.arena.as_ref(),
                PartMode::Owned,
                ConstantRoute::Results,
            ),
            functions: Vec::new(),
            failure: None,
            watch: Stopwatch::new(),
            repeats: RepeatSeries::default(),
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
    functions: Vec<Option<WorkerFunction>>,
    /// The number of the map function that failed most recently, and the encoded exception.
    failure: Option<(u32, Vec<u8>)>,
    watch: Stopwatch,
    repeats: RepeatSeries,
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
                        Ok(result) => self.answer(channel, result)?,
                        Err(error) => self.answer_failure(channel, function, &error)?,
                    }
                    self.watch.end(channel);
                }
                NextTask::Nothing => {
                    self.watch.pause(channel);
                    // Mark the last item as finished, so that a late SIGINT for it does not kill the worker.
                    self.interrupted.store(channel.claims(), Ordering::Relaxed);
                    self.sender.end_batch();
                    self.send_constants(channel)?;
                    self.receiver.decoder.end_batch();
                    wait(self.py, channel, WorkerChannel::has_next)?;
                    self.watch.resume();
                }
                NextTask::Quit => return self.report_unfetched(channel),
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
                        self.functions.resize_with(number + 1, || None);
                    }
                    let (definition, body) = DefinitionHeader::split(body)?;
                    // The function is loaded on its first call, so that a loading error becomes that item's result.
                    self.functions[number] = Some(WorkerFunction {
                        header: definition,
                        body: body.to_vec(),
                        loaded: None,
                        calls: 0,
                    });
                    channel.release();
                }
                ReaderResult::Message(header, body) if header.kind == BodyKind::Constant => {
                    self.receiver.decoder.define_constant(header.function as usize, body);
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
                    count_as_fixed(|| wait(self.py, channel, WorkerChannel::has_more))?;
                }
                ReaderResult::Corrupt => return Err(errors::internal("a task is not a message")),
            }
        }
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    fn call(&mut self, number: usize, item: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let Some(Some(function)) = self.functions.get_mut(number) else {
            return Err(errors::internal("a worker has not received the function of a task"));
        };
        if function.loaded.is_none() {
            // A function with state is loaded for each chunk, however long the batch is.
            let is_kept = function.header.calls == 0;
            let mut load = || function.load(self.py, &mut self.receiver);
            if is_kept {
                count_as_fixed(load);
            } else {
                load();
            }
        }
        let result = match &function.loaded {
            Some(Ok(loaded)) => function.header.style.call(loaded.bind(self.py), item),
            Some(Err(error)) => Err(PyErr::from_value(error.bind(self.py).clone())),
            None => Err(errors::internal("a function was not loaded")),
        };
        if function.header.calls > 0 {
            function.calls += 1;
            function.loaded.take_if(|_| function.calls == function.header.calls);
        }
        result
    }

    fn answer(&mut self, channel: &mut WorkerChannel, result: Bound<'py, PyAny>) -> PyResult<()> {
        if let Some(objects) = self.receiver.objects {
            return send(self.py, channel, BodyKind::Object, &objects.put(&result)?.to_le_bytes());
        }
        // Fast path for numbers. If the ring buffer is full, fall through to the code below, which waits for room.
        if codec::number(&result).is_some_and(|number| channel.write_number(number)) {
            return Ok(());
        }
        self.send_object(channel, &result)?;
        drop(result);
        self.report_repeats(channel)
    }

    fn send_object(&mut self, channel: &mut WorkerChannel, result: &Bound<'py, PyAny>) -> PyResult<()> {
        let is_encoded = self.sender.encode_result(result);
        self.send_constants(channel)?;
        let write = |kind, body: &[u8], kept: Vec<ExtentKeeper>| {
            let placed = kept.iter().map(ExtentKeeper::size).sum();
            send(self.py, channel, kind, body)?;
            channel.count_placed(placed);
            // Hand the arena extents over to the pool only after the message is written. If `send` fails,
            // they are dropped, which frees them.
            kept.into_iter().for_each(ExtentKeeper::send);
            Ok(())
        };
        let sent = is_encoded.and_then(|is_encoded| {
            if is_encoded {
                self.sender.pack_encoded(write)
            } else {
                self.sender.pack_unencoded(result, write)
            }
        });
        sent.unwrap_or_else(|error| {
            let why = self.codec.call_method1("encoding_failure", (error.value(self.py), result))?;
            send(self.py, channel, BodyKind::Error, why.cast::<PyBytes>()?.as_bytes())
        })
    }

    #[inline]
    fn send_constants(&mut self, channel: &mut WorkerChannel) -> PyResult<()> {
        if self.receiver.objects.is_some() {
            return Ok(()); // threads encode nothing
        }
        let unsent = &mut self.sender.encoder()?.constants.unsent;
        if unsent.is_empty() {
            return Ok(());
        }
        unsent.drain(..).try_for_each(|body| send(self.py, channel, BodyKind::Constant, &body))
    }

    /// Tells the pool if the result that was just dropped is one of many that repeat a large object.
    #[inline]
    fn report_repeats(&mut self, channel: &mut WorkerChannel) -> PyResult<()> {
        let parts = &mut self.sender.encoder()?.large_parts;
        if parts.is_empty() {
            return Ok(());
        }
        let Some(part) = self.repeats.add_result(self.py, mem::take(parts)) else { return Ok(()) };
        send(self.py, channel, BodyKind::Repeats, part.get_type().name()?.to_string_lossy().as_bytes())
    }

    /// Asks the pool to fetch the descriptors of the results that it has not read yet, if there are any.
    fn report_unfetched(&self, channel: &mut WorkerChannel) -> PyResult<()> {
        if self.receiver.objects.is_none()
            && let Ok(report) = self.codec.call_method0("report_unfetched")?.cast::<PyBytes>()
        {
            send(self.py, channel, BodyKind::Unfetched, report.as_bytes())?;
            channel.ring();
        }
        Ok(())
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
        let definition = self.functions.get(function as usize).and_then(Option::as_ref);
        if definition.is_some_and(|definition| definition.header.fails_once) {
            self.failure = Some((function, failure.to_vec()));
        }
        send(self.py, channel, BodyKind::Error, failure)
    }
}

impl WorkerFunction {
    fn load(&mut self, py: Python<'_>, receiver: &mut Receiver<'_, '_>) {
        let loaded = match receiver.objects {
            Some(objects) => objects.get(py, codec::word(&self.body)).map(Bound::unbind),
            None if self.header.is_parcel => receiver.decode(BodyKind::Parcel, &self.body).map(Bound::unbind),
            None => receiver.decode(BodyKind::Pickle, &self.body).map(Bound::unbind),
        };
        self.loaded = Some(loaded.map_err(|error| error.value(py).clone().into_any().unbind()));
        self.calls = 0;
        if self.header.calls == 0 {
            self.body = Vec::new();
        }
    }
}

/// Sends a result of any size. If the ring buffer is full, waits for room.
fn send(py: Python<'_>, channel: &mut WorkerChannel, kind: BodyKind, body: &[u8]) -> PyResult<()> {
    let is_small = body.len() <= BODY_MAX;
    let mut stream = FragmentWriter::new(kind, 0);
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
        count_as_fixed(|| wait(py, channel, move |channel| channel.result_head() != head))?;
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
