//! Rings, balancers and proxies.

pub(super) mod balance;
mod keys;
pub(super) mod ring;

use pyo3::prelude::*;

/// The Python module that hides the passwords in addresses.
const ADDRESS: &str = "coterie._base.address";

/// Returns the `repr` of a backend for a message.
fn safe_repr(backend: &Bound<'_, PyAny>) -> PyResult<String> {
    backend.py().import(ADDRESS)?.call_method1("safe_repr", (backend,))?.extract()
}

/// Returns an address or a node's name for a message.
fn without_password(py: Python<'_>, name: &str) -> PyResult<String> {
    py.import(ADDRESS)?.call_method1("without_password", (name,))?.extract()
}
