//! Pauses Python's garbage collector while many objects are decoded.
//!
//! Decoding makes no garbage, but every few hundred new objects start a collection, and every hundredth of those
//! visits the whole program. That would take a quarter of the time of a map of records.

use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::ffi;
use pyo3::prelude::*;

/// Fewer bytes than this decode to too few objects to start several collections.
const BYTES_MIN: usize = 1 << 12;

/// Whether the collector is disabled because of a [`CollectorPause`], and not by the program.
static IS_PAUSED: AtomicBool = AtomicBool::new(false);

/// The collector is disabled until this value is dropped.
pub(super) struct CollectorPause<'py>(Python<'py>);

impl<'py> CollectorPause<'py> {
    /// Pauses the collector for the decoding of `bytes`, unless they are few or it is disabled already.
    #[inline]
    pub(super) fn begin(py: Python<'py>, bytes: &[u8]) -> Option<Self> {
        // SAFETY: this thread is attached.
        if bytes.len() < BYTES_MIN || unsafe { ffi::PyGC_Disable() } == 0 {
            return None;
        }
        IS_PAUSED.store(true, Ordering::SeqCst);
        Some(Self(py))
    }
}

impl Drop for CollectorPause<'_> {
    fn drop(&mut self) {
        resume(self.0);
    }
}

/// Ends the pause, if there is one. A forked child calls this, because it may lack the thread that began the pause.
pub(super) fn resume(_py: Python<'_>) {
    if IS_PAUSED.swap(false, Ordering::SeqCst) {
        // SAFETY: this thread is attached.
        unsafe { ffi::PyGC_Enable() };
    }
}
