//! The memory in which a job's process tells its worker which jobs start and end. It outlasts the process.

use std::io;
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_macros::shielded;
use coterie_pool::message::BodyKind;
use coterie_pool::ring::{ByteRing, FragmentReader, FragmentWriter, ReaderResult};
use coterie_pool::system::{self, Descriptor, Mapping, SleepWords, Sleeper, Sleepers};
use pyo3::prelude::*;
use pyo3::sync::MutexExt as _;
use pyo3::types::PyBytes;

use crate::{errors, guard};

const RING_START: usize = 4096;
const RING_BYTES: usize = 1 << 19;
const BYTES: usize = RING_START + RING_BYTES;

/// The start of the memory.
#[repr(C)]
struct Words {
    /// The number of the first job that is neither claimed nor withdrawn.
    next_job: AtomicU64,
    /// The positions of the writer and of the reader.
    tail: AtomicU64,
    head: AtomicU64,
    /// 1 if the bell has rung since the reader last reset it.
    bell: AtomicU32,
    asleep: AtomicU32,
    wants_message: AtomicBool,
}

/// The most bytes that are kept after a large entry.
const SPARE_BYTES_MAX: usize = 1 << 16;

/// The kind of an entry, the number of its job, when that job was claimed, when the entry was written, and its content.
type Entry<'py> = (u32, u64, f64, f64, Bound<'py, PyBytes>);

/// Entries about numbered jobs, which a process writes and its worker reads. Writing makes no system call.
///
/// Without ``files``, this creates the worker's end. The process opens its own with the worker's ``files()``.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct Scoreboard {
    mapping: Mapping,
    ring: ByteRing,
    sleepers: Sleepers,
    reader: Mutex<FragmentReader>,
    /// The entry that is being written.
    body: Mutex<Vec<u8>>,
}

impl Scoreboard {
    fn words(&self) -> &Words {
        // SAFETY: the mapping begins with a zeroed page that is accessed in no other way.
        unsafe { self.mapping.at(0).cast().as_ref() }
    }

    fn sleep_words(&self) -> SleepWords<'_> {
        SleepWords { word: &self.words().bell, asleep: &self.words().asleep }
    }
}

#[shielded]
#[pymethods]
impl Scoreboard {
    #[new]
    #[pyo3(signature = (files = None))]
    fn open(files: Option<Vec<Descriptor>>) -> PyResult<Self> {
        let (mapping, sleepers) = match files.as_deref() {
            None => (Mapping::shared(BYTES, BYTES)?, Sleepers::new(1)?),
            Some([file, bells @ ..]) => {
                (Mapping::open(system::duplicate(*file)?, BYTES, BYTES)?, Sleepers::open(bells, 0)?)
            }
            Some([]) => return Err(io::Error::from(io::ErrorKind::InvalidInput).into()),
        };
        // SAFETY: the ring is the rest of the mapping, which lives as long as it does.
        let ring = unsafe { ByteRing::new(mapping.at(RING_START), RING_BYTES) };
        Ok(Self { mapping, ring, sleepers, reader: Mutex::default(), body: Mutex::default() })
    }

    /// Return the descriptors that the process inherits.
    fn files(&self) -> Vec<Descriptor> {
        self.mapping.file().into_iter().chain(self.sleepers.files(0)).collect()
    }

    /// Return the seconds of a clock that all processes share, and that no test replaces.
    #[staticmethod]
    fn now() -> f64 {
        now()
    }

    /// Claim the next job, and return the time. Return None if the worker has withdrawn it.
    fn claim(&self, job: u64) -> Option<f64> {
        self.words().next_job.compare_exchange(job, job + 1, SeqCst, SeqCst).ok().map(|_| now())
    }

    /// Withdraw the jobs before ``end`` that are not claimed, and return the number of the first. With 0, only look.
    fn withdraw(&self, end: u64) -> u64 {
        self.words().next_job.fetch_max(end, SeqCst)
    }

    /// Add an entry. As long as the scoreboard is full, call ``await_room``.
    fn write(
        &self,
        kind: u32,
        job: u64,
        claimed: f64,
        content: &[u8],
        await_room: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let mut body = self.body.lock_py_attached(await_room.py()).map_err(|_| damaged())?;
        body.clear();
        body.shrink_to(SPARE_BYTES_MAX);
        body.extend([job.to_le_bytes(), claimed.to_le_bytes(), now().to_le_bytes()].as_flattened());
        body.extend(content);
        let (words, mut writer) = (self.words(), FragmentWriter::new(BodyKind::Bytes, kind));
        let mut tail = words.tail.load(SeqCst);
        loop {
            let is_whole = writer.push(&self.ring, &mut tail, words.head.load(SeqCst), &body);
            words.tail.store(tail, SeqCst);
            if is_whole {
                return Ok(());
            }
            await_room.call0()?;
        }
    }

    /// Return the new entries. Each has the arguments of ``write``, and before its content, the time of that call.
    fn read<'py>(&self, py: Python<'py>) -> PyResult<Vec<Entry<'py>>> {
        let words = self.words();
        let bodies = guard::attached(py, &self.reader, |reader| {
            let (mut bodies, tail) = (Vec::new(), words.tail.load(SeqCst));
            while let ReaderResult::Message(header, body) = reader.next(&self.ring, tail) {
                bodies.push((header.function, body.to_vec()));
            }
            words.head.store(reader.head, SeqCst);
            bodies
        })?;
        let entries = bodies.iter().map(|(kind, body)| {
            let (&[job, claimed, written], _) = body.as_chunks().0.split_first_chunk().ok_or_else(damaged)?;
            let [claimed, written] = [claimed, written].map(f64::from_le_bytes);
            Ok((*kind, u64::from_le_bytes(job), claimed, written, PyBytes::new(py, &body[24..])))
        });
        entries.collect()
    }

    /// Ring the bell. Return whether the reader waits for something else, and has asked for a message.
    fn ring(&self) -> bool {
        if self.words().bell.swap(1, SeqCst) == 0 {
            self.sleepers.wake(Sleeper::Helper, self.sleep_words());
        }
        self.words().wants_message.swap(false, SeqCst)
    }

    /// Return whether the bell has rung since ``reset``.
    fn has_rung(&self) -> bool {
        self.words().bell.load(SeqCst) != 0
    }

    /// Forget that the bell has rung, and return whether it has.
    fn reset(&self) -> bool {
        self.words().bell.swap(0, SeqCst) != 0
    }

    /// Set what the next ``ring`` returns.
    fn ask_for_message(&self, is_wanted: bool) {
        self.words().wants_message.store(is_wanted, SeqCst);
    }

    /// Wait at most ``seconds`` seconds until the bell has rung.
    fn wait(&self, py: Python<'_>, seconds: f64) {
        let until = system::now() + Duration::try_from_secs_f64(seconds).unwrap_or_default();
        py.detach(|| {
            crate::forks::idle(|| self.sleepers.wait(Sleeper::Helper, self.sleep_words(), 0, until))
        });
    }
}

fn now() -> f64 {
    (system::now() - Instant::ZERO).as_secs_f64()
}

fn damaged() -> PyErr {
    errors::internal("the scoreboard of a job's process is damaged")
}
