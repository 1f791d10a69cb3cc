//! The access log. Each request gets one line: the Common Log Format fields, then the backend and the duration.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use tokio::time::Instant;

use super::idle::with_descriptor;
use super::{ROUND, Throttle, locked};
use crate::system::files::{duplicate, is_regular, is_same_file};

/// The writer thread normally wakes up once per [`ROUND`]. It is woken earlier when this many bytes are pending.
const BATCH: usize = 64 * 1024;
/// How many bytes of lines may wait for the writer. Further lines are dropped.
const PENDING_MAX: usize = 4 * 1024 * 1024;
/// How long a closing proxy waits for its last lines to be written to a file. The timeout for a pipe,
/// `CLOSE_PIPE`, is shorter, because the reader may never read again.
const CLOSE_FILE: Duration = Duration::from_secs(10);
const CLOSE_PIPE: Duration = Duration::from_secs(1);

/// The log file. It is reopened when another program has moved it away, as `logrotate` does.
///
/// A dedicated thread writes the file, so that no request waits for a slow disk or a full pipe.
pub(super) struct AccessLog {
    shared: Arc<SharedLog>,
    close_timeout: Duration,
    warnings: Throttle,
}

struct SharedLog {
    path: PathBuf,
    pending: Mutex<PendingLines>,
    changed: Condvar,
}

#[derive(Default)]
struct PendingLines {
    bytes: Vec<u8>,
    /// The number of lines that were dropped since the start.
    dropped: u64,
    is_closing: bool,
    is_closed: bool,
}

/// The access log entry for a client's current request, filled in as the request progresses. Dropping the
/// entry writes it if it has not been written yet, so requests that are cut off by a shutdown are logged too.
pub(super) struct AccessRecord<'a> {
    log: Option<&'a AccessLog>,
    peer: Arc<str>,
    /// The address of the original client, if the peer is a trusted proxy.
    pub(super) origin: Option<String>,
    /// The first line of the request.
    pub(super) line: Vec<u8>,
    pub(super) began: Instant,
    /// The status to log. `None` before the request has begun, and after it was logged.
    pub(super) status: Option<u16>,
    /// The number of bytes sent to the client. This includes `head_bytes`, which are not part of the body.
    pub(super) bytes: u64,
    pub(super) head_bytes: u64,
    pub(super) backend: Option<Arc<str>>,
}

/// The status of a request whose connection was closed without a response, as in nginx.
pub(super) const NO_RESPONSE: u16 = 444;

impl<'a> AccessRecord<'a> {
    pub(super) fn new(log: Option<&'a AccessLog>, peer: Arc<str>, began: Instant) -> Self {
        let line = Vec::new();
        Self { log, peer, origin: None, line, began, status: None, bytes: 0, head_bytes: 0, backend: None }
    }

    /// Returns the address of the client of the request.
    pub(super) fn client(&self) -> &str {
        self.origin.as_deref().unwrap_or(&self.peer)
    }

    /// Writes the line, unless it was written already.
    pub(super) fn write(&mut self) {
        if let (Some(status), Some(log)) = (self.status.take(), self.log) {
            log.write(self, status);
        }
    }
}

impl Drop for AccessRecord<'_> {
    fn drop(&mut self) {
        self.write();
    }
}

/// Returns standard output or standard error if `path` names one of them. Under systemd they are sockets,
/// which cannot be opened by path.
fn standard_stream(path: &Path) -> Option<io::Result<File>> {
    match path.to_str()? {
        "-" | "/dev/stdout" => Some(duplicate(&io::stdout())),
        "/dev/stderr" => Some(duplicate(&io::stderr())),
        _ => None,
    }
}

fn open(path: &Path) -> io::Result<File> {
    standard_stream(path).unwrap_or_else(|| OpenOptions::new().append(true).create(true).open(path))
}

impl AccessLog {
    pub(super) fn new(path: PathBuf) -> io::Result<Self> {
        let file = open(&path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        let close_timeout = if is_regular(&file)? { CLOSE_FILE } else { CLOSE_PIPE };
        let shared = Arc::new(SharedLog { path, pending: Mutex::default(), changed: Condvar::new() });
        let writer = Arc::clone(&shared);
        std::thread::Builder::new().name("coterie-access-log".to_owned()).spawn(move || writer.run(file))?;
        Ok(Self { shared, close_timeout, warnings: Throttle::default() })
    }

    #[expect(clippy::disallowed_methods, reason = "a log tells the time of the day")]
    fn write(&self, record: &AccessRecord<'_>, status: u16) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let PendingLines { bytes: line, dropped, .. } = &mut *locked(&self.shared.pending);
        let before = line.len();
        if before >= PENDING_MAX {
            *dropped += 1;
            if self.warnings.allows() {
                let path = self.shared.path.display();
                tracing::warn!(target: "coterie::proxy", "the access log {path} is blocked or too slow, so lines are dropped ({dropped} so far)");
            }
            return;
        }
        let _ = write!(line, "{} - - [{}] \"", record.client(), timestamp(now));
        for &byte in &record.line {
            match byte {
                // Escape these bytes, so that whatever a client sends stays within one field of one line.
                b'"' | b'\\' | 0..=31 | 127.. => drop(write!(line, "\\x{byte:02X}")),
                _ => line.push(byte),
            }
        }
        let backend = record.backend.as_deref().unwrap_or("-");
        let bytes = record.bytes.saturating_sub(record.head_bytes);
        let seconds = record.began.elapsed().as_secs_f64();
        let _ = writeln!(line, "\" {status} {bytes} {backend} {seconds:.6}");
        if before < BATCH && line.len() >= BATCH {
            self.shared.changed.notify_all();
        }
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        let SharedLog { path, pending, changed } = &*self.shared;
        let mut pending = locked(pending);
        pending.is_closing = true;
        changed.notify_all();
        let waited = changed.wait_timeout_while(pending, self.close_timeout, |pending| !pending.is_closed);
        let (pending, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if !pending.is_closed {
            tracing::warn!(target: "coterie::proxy", "the access log {} is blocked, so its last lines may be lost", path.display());
        }
    }
}

impl SharedLog {
    /// Writes the pending lines until the log is closed.
    fn run(&self, mut file: File) {
        let mut batch = Vec::new();
        let mut is_torn = false;
        let warnings = Throttle::default();
        let mut is_last = false;
        while !is_last {
            let can_wait = |pending: &mut PendingLines| pending.bytes.len() < BATCH && !pending.is_closing;
            let waited = self.changed.wait_timeout_while(locked(&self.pending), ROUND, can_wait);
            let (mut pending, _) = waited.unwrap_or_else(PoisonError::into_inner);
            batch.clear();
            std::mem::swap(&mut batch, &mut pending.bytes);
            is_last = pending.is_closing;
            drop(pending);
            let written = append(&mut file, &batch, &mut is_torn);
            let followed = self.follow(&mut file);
            let problem = match (written, followed) {
                (Err(error), _) => format!("cannot be written, so lines are lost: {error}"),
                (_, Err(error)) => {
                    format!("was moved and cannot be created again, so lines go to the old file: {error}")
                }
                _ => continue,
            };
            if warnings.allows() {
                tracing::warn!(target: "coterie::proxy", "the access log {} {problem}", self.path.display());
            }
        }
        drop(file);
        locked(&self.pending).is_closed = true;
        self.changed.notify_all();
    }

    /// Opens the path again if `file` has been moved away from it.
    fn follow(&self, file: &mut File) -> io::Result<()> {
        if !is_same_file(file, &self.path)? && standard_stream(&self.path).is_none() {
            *file = with_descriptor(|| open(&self.path))?;
        }
        Ok(())
    }
}

/// Appends lines. `is_torn` tracks whether a failed write has left an incomplete line, so that the next line
/// can start after a line break.
fn append(file: &mut File, mut lines: &[u8], is_torn: &mut bool) -> io::Result<()> {
    if *is_torn && !lines.is_empty() {
        file.write_all(b"\n")?;
        *is_torn = false;
    }
    while !lines.is_empty() {
        match file.write(lines) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => {
                *is_torn = lines[count - 1] != b'\n';
                lines = &lines[count..];
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Formats a Unix timestamp, for example as `24/Dec/2026:23:59:01 +0000`.
fn timestamp(seconds: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds as i64).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second) = time.to_hms();
    format!("{day:02}/{month:.3}/{year}:{hour:02}:{minute:02}:{second:02} +0000")
}

#[cfg(test)]
mod tests {
    use super::timestamp;

    #[test]
    fn dates_are_those_of_the_calendar() {
        assert_eq!(timestamp(0), "01/Jan/1970:00:00:00 +0000");
        assert_eq!(timestamp(951_782_399), "28/Feb/2000:23:59:59 +0000");
        assert_eq!(timestamp(951_782_400), "29/Feb/2000:00:00:00 +0000");
        assert_eq!(timestamp(1_798_156_741), "24/Dec/2026:23:59:01 +0000");
        assert_eq!(timestamp(4_107_542_400), "01/Mar/2100:00:00:00 +0000");
    }
}
