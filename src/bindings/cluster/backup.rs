//! Decodes and encodes backup entries. Python uses them to build an archive's state.

use bytes::Bytes;
use coterie_core::store::{self, KeyEntry};
use coterie_macros::shielded;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::errors;

/// Key, value, create revision, modification revision, version, and the deadline or 0.
type BackupEntry<'py> = (Bound<'py, PyBytes>, Bound<'py, PyBytes>, u64, u64, u64, u64);

/// Return the revision of a full backup, and each key with its value, create revision, modification revision,
/// version and deadline. A deadline is in milliseconds since 1970, or 0 if the key has none.
#[shielded]
#[pyfunction]
pub(crate) fn decode_backup<'py>(py: Python<'py>, content: &[u8]) -> PyResult<(u64, Vec<BackupEntry<'py>>)> {
    let decoded = py.detach(|| store::decode_backup(&Bytes::copy_from_slice(content)));
    let (revision, entries) = decoded.map_err(errors::config)?;
    let shown = |entry: KeyEntry| {
        let deadline = entry.deadline().unwrap_or(0);
        let KeyEntry { key, value, create_revision, mod_revision, version, .. } = entry;
        (PyBytes::new(py, &key), PyBytes::new(py, &value), create_revision, mod_revision, version, deadline)
    };
    Ok((revision, entries.into_iter().map(shown).collect()))
}

/// Return the full backup with these entries, which are in the order of their keys.
#[shielded]
#[pyfunction]
pub(crate) fn encode_backup(
    py: Python<'_>,
    revision: u64,
    entries: Vec<BackupEntry<'_>>,
) -> PyResult<Vec<u8>> {
    let copied = |bytes: Bound<'_, PyBytes>| Bytes::copy_from_slice(bytes.as_bytes());
    let entry = |(key, value, create_revision, mod_revision, version, deadline)| {
        let key = copied(key);
        let value = copied(value);
        KeyEntry { key, value, create_revision, mod_revision, version, lease: 0 }
            .with_deadline(Some(deadline).filter(|it| *it > 0))
    };
    let entries = entries.into_iter().map(entry).collect();
    py.detach(|| store::encode_backup(revision, entries)).map_err(errors::config)
}
