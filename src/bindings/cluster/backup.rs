//! The keys of a backup. Python applies an archive's changes to them.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use coterie_core::store::{self, KeyEntry};
use coterie_macros::shielded;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::sync::MutexExt as _;
use pyo3::types::PyBytes;

use crate::errors;

/// Modification revision, key, value, create revision, version, and the deadline in milliseconds since 1970 or 0.
type BackupEntry = (u64, Vec<u8>, Vec<u8>, u64, u64, u64);

/// The keys of a full backup, which can be changed and saved as another backup.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct BackupKeys {
    revision: u64,
    keys: Mutex<store::BackupKeyMap>,
}

#[shielded]
#[pymethods]
impl BackupKeys {
    #[new]
    fn new(py: Python<'_>, content: &Bound<'_, PyBytes>) -> PyResult<Self> {
        let content = Bytes::from_owner(PyBackedBytes::from(content.clone()));
        let (revision, keys) = py.detach(|| store::BackupKeyMap::decode(&content)).map_err(errors::config)?;
        Ok(Self { revision, keys: Mutex::new(keys) })
    }

    /// Return the store and the revision that the first 256 bytes of a backup name, or zeros; None if they are no backup.
    #[staticmethod]
    fn source_of(head: &[u8]) -> Option<(u64, u64)> {
        store::source_of_backup(head)
    }

    /// Return the revision of the backup that was read.
    fn revision(&self) -> u64 {
        self.revision
    }

    /// Return the number of keys.
    fn count(&self, py: Python<'_>) -> usize {
        self.locked(py).count()
    }

    /// Return the entry of a key.
    fn get(&self, py: Python<'_>, key: &[u8]) -> Option<BackupEntry> {
        self.locked(py).get(key).as_ref().map(to_tuple)
    }

    /// Return the entry of the next greater key.
    fn after(&self, py: Python<'_>, key: &[u8]) -> Option<BackupEntry> {
        self.locked(py).after(key).next().as_ref().map(to_tuple)
    }

    /// Set a key. `numbers` has its modification revision, create revision, version and deadline.
    fn put(&self, py: Python<'_>, key: &[u8], value: &[u8], numbers: (u64, u64, u64, u64)) -> PyResult<()> {
        let (mod_revision, create_revision, version, deadline) = numbers;
        let [key, value] = [key, value].map(Bytes::copy_from_slice);
        let entry = KeyEntry { key, value, create_revision, mod_revision, version, lease: 0 };
        let entry = entry.with_deadline(Some(deadline).filter(|it| *it > 0));
        self.locked(py).put(&entry).map_err(errors::config)
    }

    /// Remove a key if it exists.
    fn remove(&self, py: Python<'_>, key: &[u8]) {
        self.locked(py).remove(key);
    }

    /// Write the keys as a full backup of a revision.
    fn save(&self, py: Python<'_>, file: PathBuf, revision: u64) -> PyResult<()> {
        let keys = &*self.locked(py);
        let mut pieces = py.detach(|| keys.encode(revision)).map_err(errors::config)?;
        let written = py.detach(|| {
            let mut out = BufWriter::new(File::create(&file)?);
            pieces.try_for_each(|piece| out.write_all(&piece))?;
            out.flush()
        });
        written.map_err(|error| errors::unwritable(py, &file, &error))
    }
}

impl BackupKeys {
    fn locked(&self, py: Python<'_>) -> MutexGuard<'_, store::BackupKeyMap> {
        self.keys.lock_py_attached(py).unwrap_or_else(PoisonError::into_inner)
    }
}

fn to_tuple(entry: &KeyEntry) -> BackupEntry {
    let KeyEntry { key, value, create_revision, mod_revision, version, .. } = entry;
    (*mod_revision, key.to_vec(), value.to_vec(), *create_revision, *version, entry.deadline().unwrap_or(0))
}

/// Logs a warning if a backup can only estimate the dates of deadlines.
pub(super) fn warn_if_inexact(dating: coterie_core::store::Dating) {
    if !dating.is_exact {
        log::warn!(
            target: "coterie::backup",
            "the cluster's time is unknown, because no majority of its clocks agrees. The backup dates deadlines by \
             this machine's clock, so restored keys may expire late"
        );
    }
}
