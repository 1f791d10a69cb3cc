//! Backups of a cluster, for Python.

use std::path::Path;

use coterie_core::base::time::Instant;
use coterie_net::client::Client;
use coterie_net::node::{BackupWriter, SavedBackup};
use pyo3::prelude::*;

use super::{BlockedCall, duration, errors};

/// Writes all keys, as of one revision, into a file, page by page.
pub(super) fn save(py: Python<'_>, client: &Client, path: &Path, timeout: f64) -> PyResult<SavedBackup> {
    let failed = |error: std::io::Error| errors::unwritable(py, path, &error);
    let mut writer = BackupWriter::create(path).map_err(failed)?;
    loop {
        // Pages are written on this thread, because the client's callbacks must not block.
        let (blocked, waiter) = BlockedCall::new();
        client.query(&writer.query(), duration(timeout), |answer| waiter.finish(answer));
        let more = match blocked.wait(py, Instant::NEVER)? {
            Some(Ok(answer)) => py.detach(|| writer.take(answer)).map_err(failed)?,
            Some(Err(failure)) => return Err(errors::failure(py, &failure)),
            None => return Err(errors::internal("a call has ended without a result")),
        };
        if !more {
            return py.detach(|| writer.finish()).map_err(failed);
        }
    }
}
