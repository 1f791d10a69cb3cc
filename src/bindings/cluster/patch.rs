//! Patches between the stored states of a shared object.

use coterie_core::patch;
use coterie_macros::shielded;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

/// Return the patch that turns one state into another: empty if they are the same, and None if it exceeds `limit`.
#[shielded]
#[pyfunction]
pub(crate) fn patch_between(old: &[u8], new: &[u8], limit: usize) -> Option<Vec<u8>> {
    patch::between(old, new, limit)
}

/// Return a state after some patches. Raise `ValueError` if they do not fit it.
#[shielded]
#[pyfunction]
pub(crate) fn patch_apply(old: &[u8], patches: Vec<PyBackedBytes>) -> PyResult<Vec<u8>> {
    let patches: Vec<&[u8]> = patches.iter().map(AsRef::as_ref).collect();
    patch::apply(old, &patches).map_err(|error| PyValueError::new_err(error.to_string()))
}
