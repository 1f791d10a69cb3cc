//! The memory that a computation may use.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use super::error::{ComputeError, Result, with_unit};
use super::system;

/// Counts the bytes that a computation has reserved, and enforces its memory limit.
#[derive(Debug, Default)]
pub(super) struct ComputeBudget {
    limit: usize,
    may_exceed_limit: bool,
    used: AtomicUsize,
    pub(super) peak: AtomicUsize,
}

impl ComputeBudget {
    pub(super) fn new(limit: Option<usize>, may_exceed_limit: bool) -> Arc<Self> {
        Arc::new(Self { limit: limit.unwrap_or(usize::MAX), may_exceed_limit, ..Self::default() })
    }

    pub(super) fn left(&self) -> usize {
        self.limit.saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Returns the limit, or the machine's memory if that is less.
    pub(super) fn total(&self) -> usize {
        self.limit.min(machine_memory())
    }

    /// Returns how many bytes of [`Self::total`] are still free.
    pub(super) fn left_in_machine(&self) -> usize {
        self.total().saturating_sub(self.used.load(Ordering::Relaxed))
    }

    /// Returns how many bytes are available for caching chunks for later readers.
    pub(super) fn room_for_chunks(&self) -> usize {
        (self.left_in_machine() / 2).min(machine_memory() / 8)
    }

    /// Reserves memory until the returned value is dropped; fails if the limit does not allow it.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize, what: &str) -> Result<Reserved> {
        // The limit check and the `fetch_add` need not be atomic together, because only the thread that runs
        // the `Solver` reserves memory.
        if bytes > self.left() && !self.may_exceed_limit {
            let [needed, left, limit] = [bytes, self.left(), self.limit].map(with_unit);
            return Err(ComputeError::OutOfMemory(format!(
                "{what} needs {needed}, but only {left} of the memory limit of {limit} are left"
            )));
        }
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        self.peak.fetch_max(used, Ordering::Relaxed);
        Ok(Reserved(bytes, Arc::clone(self)))
    }
}

/// Returns the size of the machine's memory, or the limit of this process's container.
pub(super) fn machine_memory() -> usize {
    static BYTES: LazyLock<usize> = LazyLock::new(system::memory_size);
    *BYTES
}

/// A number of bytes that count against a budget until this value is dropped.
#[derive(Debug)]
pub(super) struct Reserved(usize, Arc<ComputeBudget>);

impl Drop for Reserved {
    fn drop(&mut self) {
        self.1.used.fetch_sub(self.0, Ordering::Relaxed);
    }
}
