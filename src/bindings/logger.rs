//! Passes log records from Rust to Python's `logging`. That module is not imported until the first record arrives,
//! because the import takes longer than starting a worker, and a program that never logs does not need it.
//!
//! Python threads log directly. Member and client threads pass their records to a separate thread, so that
//! they never wait for the interpreter. Otherwise a busy program would delay them. The program could also
//! deadlock, because it may wait for a client's thread when it exits or garbage-collects the client.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use coterie_macros::shielded;
use coterie_pool::gate;
use crossbeam_channel::{Receiver, Sender, bounded};
use log::{Level, LevelFilter, Log, Metadata, Record};
use pyo3::prelude::*;

use super::interpreter;

/// Records below this level are dropped without asking `logging`.
const LEVEL_MAX: LevelFilter = LevelFilter::Debug;
/// How many records may wait to be logged. Further records are lost.
const WAITING_MAX: usize = 10_000;
/// How long an exiting program waits for pending records to be logged.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

static LOGGER: LazyLogger = LazyLogger(OnceLock::new());
static SENDER: ArcSwapOption<LogSender> = ArcSwapOption::const_empty();

struct LazyLogger(OnceLock<pyo3_log::Logger>);

/// Installs the logger, unless one is already installed (by another extension, or by Coterie in another interpreter).
pub(super) fn install(py: Python<'_>) {
    if log::set_logger(&LOGGER).is_ok() {
        log::set_max_level(LEVEL_MAX);
        // Flush the log at exit. If the hook cannot be registered, at worst the program's last records are lost.
        let _ = flush_at_exit(py);
    }
}

fn flush_at_exit(py: Python<'_>) -> PyResult<()> {
    py.import("atexit")?.call_method1("register", (wrap_pyfunction!(flush_log, py)?,)).map(drop)
}

/// Wait for a short time until all records so far are logged.
#[shielded]
#[pyfunction]
fn flush_log(py: Python<'_>) {
    py.detach(|| LOGGER.flush());
}

impl LazyLogger {
    fn get_or_create(&self) -> Option<&pyo3_log::Logger> {
        if self.0.get().is_none() {
            // Cache loggers but not levels, because `logging` may be reconfigured at any time.
            let logger =
                interpreter::try_attach(|py| pyo3_log::Logger::new(py, pyo3_log::Caching::Loggers).ok())??;
            // `get_or_init` could deadlock: a thread waiting in it may hold the GIL, which the initializer needs.
            let _ = self.0.set(logger.filter(LEVEL_MAX));
        }
        self.0.get()
    }
}

impl Log for LazyLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        self.0.get().map_or(metadata.level() <= LEVEL_MAX, |logger| logger.enabled(metadata))
    }

    fn log(&self, record: &Record<'_>) {
        if !interpreter::is_python_thread() {
            LogSender::of_this_process().send(LogRequest::Record(LogRecord::of(record)));
        } else if let Some(logger) = self.get_or_create().filter(|logger| logger.enabled(record.metadata())) {
            LogRecord::of(record).log(logger);
        }
    }

    fn flush(&self) {
        if let Some(sender) = SENDER.load_full().filter(|sender| sender.process == std::process::id()) {
            let (done, flushed) = bounded(1);
            // The channel preserves order, so the reply comes after all earlier records are logged.
            sender.send(LogRequest::Flush(done));
            let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// The channel to the thread that logs.
struct LogSender {
    requests: Sender<LogRequest>,
    /// The id of the process in which the thread runs: a forked child has the channel, but not the thread.
    process: u32,
}

enum LogRequest {
    Record(LogRecord),
    Flush(Sender<()>),
}

/// A log record that owns its data.
struct LogRecord {
    level: Level,
    target: String,
    text: String,
    module: Option<String>,
    file: Option<String>,
    line: Option<u32>,
}

impl LogRecord {
    fn of(record: &Record<'_>) -> Self {
        Self {
            level: record.level(),
            // Drop `_net` from the crate name, so that logger names such as `coterie.node` match earlier releases.
            target: record.target().replacen("coterie_net::", "coterie::", 1),
            text: record.args().to_string(),
            module: record.module_path().map(str::to_owned),
            file: record.file().map(str::to_owned),
            line: record.line(),
        }
    }

    fn log(&self, logger: &pyo3_log::Logger) {
        let mut record = Record::builder();
        record.level(self.level).target(&self.target).line(self.line);
        record.module_path(self.module.as_deref()).file(self.file.as_deref());
        logger.log(&record.args(format_args!("{}", self.text)).build());
    }
}

impl LogSender {
    fn of_this_process() -> Arc<Self> {
        let process = std::process::id();
        if let Some(sender) = SENDER.load_full().filter(|sender| sender.process == process) {
            return sender;
        }
        let (requests, received) = bounded(WAITING_MAX);
        // If no thread can be started, the receiver is dropped, and all records are lost.
        let _ = std::thread::Builder::new().name("coterie-log".to_owned()).spawn(|| deliver(received));
        let sender = Arc::new(Self { requests, process });
        // If two threads race here, each starts a logging thread. One sender is then replaced, and its thread
        // ends after logging its pending records.
        SENDER.store(Some(Arc::clone(&sender)));
        sender
    }

    fn send(&self, request: LogRequest) {
        // If the queue is full, drop the record, because the sender must never wait for the interpreter.
        let _ = self.requests.try_send(request);
    }
}

fn deliver(requests: Receiver<LogRequest>) {
    coterie_pool::system::block_signals();
    for request in requests {
        match request {
            LogRequest::Record(record) => {
                let _inside = gate::enter();
                let _busy = super::forks::enter();
                // After the interpreter has ended, records are dropped.
                interpreter::try_attach(|_| LOGGER.get_or_create().map(|logger| record.log(logger)));
            }
            LogRequest::Flush(done) => drop(done.send(())),
        }
    }
}
