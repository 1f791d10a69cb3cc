//! The loop of a worker: claim an item, decode it, call, write the result, claim the next.

use std::sync::{Arc, Mutex};

use coterie_macros::shielded;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple};

use super::super::{errors, guard};
use super::call;
use super::codec::{self, Arrival, Objects, PackedObject, Receiver, Sender};
use super::stopwatch::Stopwatch;
use crate::pool::arena::{Arena, ArenaParty, ExtentKeeper};
use crate::pool::channel::{BODY_MAX, NextTask, PoolMemory, WorkerDesk};
use crate::pool::message::BodyKind;
use crate::pool::parcel::PartMode;
use crate::pool::ring::{FragmentWriter, ReaderResult};
use crate::pool::system::{self, WaitResult};

/// How an item is passed: as the one argument, as all positional arguments, or as a pair of arguments and keywords.
#[derive(Clone, Copy)]
enum CallStyle {
    One,
    Star,
    Call,
}

/// Flags in the first byte of a definition, next to the style: a parcel follows; the function is loaded anew for
/// each call, which then does not see what earlier ones have changed in it.
pub(super) const PARCEL: u8 = 0x80;
const FRESH: u8 = 0x40;
/// Another: the function belongs to a map, which raises one failure. A worker explains its first one; the others are
/// copies, so that a map whose items all fail takes no longer than another.
const GATHERED: u8 = 0x20;

/// What a worker knows of a function.
enum WorkerFunction {
    Unknown,
    Told(Vec<u8>),
    Loaded(CallStyle, Py<PyAny>),
    /// The function cannot be loaded: each of its items fails with this exception.
    Broken(Py<PyAny>),
}

/// A worker's end of its channel. Use `coterie.Pool`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super) struct PoolDesk {
    memory: Arc<PoolMemory>,
    arena: Option<Arc<Arena>>,
    worker: usize,
    objects: Option<Arc<Objects>>,
    /// Taken out while it is used, so that a signal handler finds no lock taken.
    desk: Mutex<Option<WorkerDesk>>,
}

impl PoolDesk {
    pub(super) fn new(memory: Arc<PoolMemory>, worker: usize, objects: Option<Arc<Objects>>) -> Self {
        let desk = Mutex::new(Some(WorkerDesk::new(Arc::clone(&memory), worker)));
        let arena = memory.arena(ArenaParty::Worker(worker));
        Self { memory, arena, worker, objects, desk }
    }
}

#[shielded]
#[pymethods]
impl PoolDesk {
    #[new]
    fn open(files: Vec<i32>, workers: usize, worker: usize) -> PyResult<Self> {
        Ok(Self::new(Arc::new(PoolMemory::open(&files, workers, worker)?), worker, None))
    }

    /// Whether a SIGINT that came is meant for the item that runs.
    fn is_interrupted(&self) -> bool {
        self.memory.is_interrupted(self.worker)
    }

    /// Returns whether the worker was told to leave and has no item left.
    fn is_superfluous(&self) -> bool {
        self.memory.is_superfluous(self.worker)
    }

    /// Tells the pool that the worker cannot work, and why (a pickled exception).
    fn give_up(&self, py: Python<'_>, why: &[u8]) -> PyResult<()> {
        let mut desk = self.take(py)?;
        send(py, &mut desk, BodyKind::Broken, why)
    }

    /// Runs items until the pool tells the worker to leave. `codec` has `loads`, `dumps`, `failure` and
    /// `encoding_failure`.
    fn run(&self, py: Python<'_>, codec: &Bound<'_, PyAny>) -> PyResult<()> {
        let mut desk = self.take(py)?;
        desk.ready();
        let worker = WorkerLoop {
            py,
            codec: codec.clone(),
            receiver: Receiver::new(codec.getattr("loads")?, self.objects.as_deref()),
            sender: Sender::new(codec.getattr("dumps")?, self.arena.as_ref(), PartMode::Owned),
            functions: Vec::new(),
            gathered: Vec::new(),
            failure: None,
            watch: Stopwatch::new(),
        };
        worker.run(&mut desk)
    }
}

impl PoolDesk {
    fn take(&self, py: Python<'_>) -> PyResult<WorkerDesk> {
        guard::attached(py, &self.desk, Option::take)?
            .ok_or_else(|| PyValueError::new_err("another thread uses this worker"))
    }
}

/// Ends this process when the other end of `file` is closed. With `group` it ends its process group, which
/// must be the pool's own.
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
    codec: Bound<'py, PyAny>,
    receiver: Receiver<'a, 'py>,
    sender: Sender<'a, 'py>,
    functions: Vec<WorkerFunction>,
    /// Which of the functions belong to a map.
    gathered: Vec<bool>,
    /// The last function of a map that has failed, and its failure.
    failure: Option<(u32, Vec<u8>)>,
    watch: Stopwatch,
}

impl<'py> WorkerLoop<'_, 'py> {
    fn run(mut self, desk: &mut WorkerDesk) -> PyResult<()> {
        loop {
            match desk.claim() {
                NextTask::Item => {
                    self.watch.begin();
                    let (function, item) = match desk.read_number() {
                        Some((number, function)) => (function, codec::from_number(self.py, number)),
                        None => self.read(desk)?,
                    };
                    self.watch.lap();
                    // An item that cannot be decoded is answered with that error: each claim needs exactly
                    // one result, because results carry no index.
                    let result = item.and_then(|item| self.call(function as usize, &item));
                    self.watch.lap();
                    self.answer(desk, function, result)?;
                    self.watch.end(|spent| desk.spend(spent));
                }
                NextTask::Nothing => {
                    self.watch.pause(|spent| desk.spend(spent));
                    wait(self.py, desk, WorkerDesk::has_next)?;
                    self.watch.go_on();
                }
                NextTask::Quit => return Ok(()),
            }
        }
    }

    /// Reads the claimed item; returns the function to call and the item. Definitions that come before it are
    /// stored.
    fn read(&mut self, desk: &mut WorkerDesk) -> PyResult<(u32, PyResult<Bound<'py, PyAny>>)> {
        loop {
            match desk.read() {
                ReaderResult::Message(header, body) if header.kind == BodyKind::Function => {
                    let place = header.function as usize;
                    // The number stands for another function from now on.
                    self.failure.take_if(|(function, _)| *function == header.function);
                    if self.functions.len() <= place {
                        self.functions.resize_with(place + 1, || WorkerFunction::Unknown);
                        self.gathered.resize(place + 1, false);
                    }
                    self.gathered[place] = body.first().is_some_and(|first| first & GATHERED != 0);
                    // Loaded with its first call, so that an error in loading becomes that item's result.
                    self.functions[place] = WorkerFunction::Told(body.to_vec());
                    desk.release();
                }
                ReaderResult::Message(header, body) => {
                    let item = self.decode(header.kind, body);
                    // Only after decoding: `body` may be lent from the ring.
                    desk.release();
                    return Ok((header.function, item));
                }
                ReaderResult::Nothing => {
                    // The fragments so far are copied out of the ring: make room for the rest, and ask for it.
                    desk.release();
                    desk.ring();
                    wait(self.py, desk, WorkerDesk::has_more)?;
                }
                ReaderResult::Nonsense => return Err(errors::internal("a task is not a message")),
            }
        }
    }

    fn decode(&mut self, kind: BodyKind, body: &[u8]) -> PyResult<Bound<'py, PyAny>> {
        self.receiver.decode(kind, body, &mut self.sender.arena.map_or(Arrival::Nothing, Arrival::Pool))
    }

    fn call(&mut self, place: usize, item: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let Some(WorkerFunction::Told(definition)) = self.functions.get_mut(place) else {
            return self.call_loaded(place, item);
        };
        let definition = std::mem::take(definition);
        let (&flags, body) = definition.split_first().unwrap_or((&0, &[]));
        self.functions[place] = self.load(flags, body);
        let result = self.call_loaded(place, item);
        if flags & FRESH != 0 {
            // This also drops the loaded function, with whatever the call has changed in it.
            self.functions[place] = WorkerFunction::Told(definition);
        }
        result
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call for each item slows a map of numbers")]
    fn call_loaded(&self, place: usize, item: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        match self.functions.get(place).unwrap_or(&WorkerFunction::Unknown) {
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
            WorkerFunction::Unknown | WorkerFunction::Told(_) => {
                Err(errors::internal("a worker has not received the function of a task"))
            }
        }
    }

    /// Loads a function from the first byte of its definition and the rest.
    fn load(&mut self, flags: u8, body: &[u8]) -> WorkerFunction {
        let style = match flags & !(PARCEL | FRESH | GATHERED) {
            0 => CallStyle::One,
            1 => CallStyle::Star,
            _ => CallStyle::Call,
        };
        let loaded = match self.receiver.objects {
            Some(objects) => objects.look(self.py, codec::word(body)),
            None if flags & PARCEL != 0 => self.decode(BodyKind::Parcel, body),
            None => self.decode(BodyKind::Pickle, body),
        };
        match loaded {
            Ok(function) => WorkerFunction::Loaded(style, function.unbind()),
            Err(error) => WorkerFunction::Broken(error.value(self.py).clone().into_any().unbind()),
        }
    }

    fn answer(
        &mut self,
        desk: &mut WorkerDesk,
        function: u32,
        result: PyResult<Bound<'py, PyAny>>,
    ) -> PyResult<()> {
        let result = match result {
            Ok(result) => result,
            Err(error) => return self.answer_failure(desk, function, &error),
        };
        if let Some(objects) = self.receiver.objects {
            return send(self.py, desk, BodyKind::Object, &objects.put(&result)?.to_le_bytes());
        }
        // When the ring is full, the number takes the general path below, which waits for room.
        if codec::number(&result).is_some_and(|number| desk.write_number(number)) {
            return Ok(());
        }
        let sent = self.sender.pack(&result, |packed| match packed {
            PackedObject::Small(kind, body) => send(self.py, desk, kind, body),
            PackedObject::Parcel(body, kept) => {
                send(self.py, desk, BodyKind::Parcel, &body)?;
                // Given up only once the message is written. After an error above they are dropped, and so
                // freed.
                kept.into_iter().for_each(ExtentKeeper::send);
                Ok(())
            }
        });
        match sent {
            Ok(sent) => sent,
            Err(error) => {
                let why = self.codec.call_method1("encoding_failure", (error.value(self.py), result))?;
                send(self.py, desk, BodyKind::Error, why.cast::<PyBytes>()?.as_bytes())
            }
        }
    }

    fn answer_failure(&mut self, desk: &mut WorkerDesk, function: u32, error: &PyErr) -> PyResult<()> {
        if let Some((_, told)) = self.failure.as_ref().filter(|(failed, _)| *failed == function) {
            return send(self.py, desk, BodyKind::Error, told);
        }
        let value = error.value(self.py);
        // Store the traceback in the exception, or it is lost when the exception is raised again elsewhere.
        value.setattr("__traceback__", error.traceback(self.py))?;
        if let Some(objects) = self.receiver.objects {
            return send(self.py, desk, BodyKind::ObjectError, &objects.put(value)?.to_le_bytes());
        }
        let told = self.codec.call_method1("failure", (value,))?;
        let told = told.cast::<PyBytes>()?.as_bytes();
        if self.gathered.get(function as usize).copied().unwrap_or_default() {
            self.failure = Some((function, told.to_vec()));
        }
        send(self.py, desk, BodyKind::Error, told)
    }
}

/// Sends a result of any size, and waits for room if it must.
fn send(py: Python<'_>, desk: &mut WorkerDesk, kind: BodyKind, body: &[u8]) -> PyResult<()> {
    if body.len() <= BODY_MAX {
        loop {
            // Read before the attempt: if the pool makes room in between, the wait below ends at once.
            let head = desk.result_head();
            if desk.write(kind, body) {
                return Ok(());
            }
            desk.ring();
            wait(py, desk, move |desk| desk.has_room_since(head))?;
        }
    }
    let mut stream = FragmentWriter::new(kind, 0);
    loop {
        let head = desk.result_head();
        if desk.write_stream(&mut stream, body) {
            return Ok(());
        }
        wait(py, desk, move |desk| desk.has_room_since(head))?;
    }
}

/// Waits, detached from the interpreter; runs signal handlers when a signal arrives.
fn wait(
    py: Python<'_>,
    desk: &mut WorkerDesk,
    is_there: impl Fn(&WorkerDesk) -> bool + Send,
) -> PyResult<()> {
    if py.detach(|| desk.wait(is_there)) == WaitResult::Interrupted {
        py.check_signals()?;
    }
    Ok(())
}
