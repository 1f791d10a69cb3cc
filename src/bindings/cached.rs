//! Python objects that are created on first use, and then kept.
//!
//! PyO3's own caches hold a lock while they wait for the GIL. If another thread forks meanwhile, the child inherits the
//! lock, and hangs when it needs the object. These caches have no lock: if threads race, one result is kept.

use once_cell::race::OnceBox;
use pyo3::PyTypeCheck;
use pyo3::prelude::*;
use pyo3::types::PyString;

/// The cache of one object.
pub(crate) struct Cached<T>(OnceBox<Py<T>>);

impl<T: PyTypeCheck> Cached<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceBox::new())
    }

    /// Returns the attribute `name` of a module.
    pub(crate) fn import<'py>(&self, py: Python<'py>, module: &str, name: &str) -> PyResult<&Bound<'py, T>> {
        let object = self.0.get_or_try_init(|| {
            let object = py.import(module)?.getattr(name)?.cast_into()?;
            PyResult::Ok(Box::new(object.unbind()))
        })?;
        Ok(object.bind(py))
    }
}

impl Cached<PyString> {
    #[inline]
    pub(crate) fn intern<'py>(&self, py: Python<'py>, text: &str) -> &Bound<'py, PyString> {
        self.0.get_or_init(|| Box::new(PyString::intern(py, text).unbind())).bind(py)
    }
}

/// Returns an interned `str`. Each call site creates it once.
macro_rules! intern {
    ($py:expr, $text:literal) => {{
        static TEXT: $crate::cached::Cached<pyo3::types::PyString> = $crate::cached::Cached::new();
        TEXT.intern($py, $text)
    }};
}
pub(crate) use intern;
