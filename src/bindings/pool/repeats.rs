//! Notices when a worker's results keep repeating a large mutable object, of which each result gets its own copy.
#![forbid(unsafe_code)]

use pyo3::prelude::*;

use super::codec::references;

/// A series of results is reported once it has this many repeats, with this many bytes together.
const COUNT_MIN: usize = 8;
const BYTES_MIN: usize = 2 << 20;

/// The current series of results, each of which has repeated a large part of the one before it.
#[derive(Default)]
pub(super) struct RepeatSeries {
    /// The addresses of the large parts that have outlived the last result. References would keep them alive.
    addresses: Vec<usize>,
    count: usize,
    bytes: usize,
}

impl RepeatSeries {
    /// Takes the large parts of a result that has been dropped, each with its size, the innermost first. Returns the
    /// part that should be reported, if any.
    pub(super) fn add_result<'py>(
        &mut self,
        py: Python<'py>,
        parts: Vec<(Py<PyAny>, usize)>,
    ) -> Option<Bound<'py, PyAny>> {
        // Drop the outer parts first, because they refer to the inner ones.
        let parts = parts.into_iter().rev().map(|(part, size)| (part.into_bound(py), size));
        let surviving: Vec<_> = parts.filter(|(part, _)| references(part) > 1).collect();
        let repeated = surviving.iter().filter(|(part, _)| self.addresses.contains(&part.as_ptr().addr()));
        let largest = repeated.max_by_key(|(_, size)| size);
        self.addresses = surviving.iter().map(|(part, _)| part.as_ptr().addr()).collect();
        if let Some((_, size)) = largest {
            self.count += 1;
            self.bytes += size;
            if self.count < COUNT_MIN || self.bytes < BYTES_MIN {
                return None;
            }
        }
        self.count = 0;
        self.bytes = 0;
        largest.map(|(part, _)| part.clone())
    }
}
