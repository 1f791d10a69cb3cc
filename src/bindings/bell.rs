//! A word of a mapped file, on which processes wait for each other.

use std::io;
use std::os::fd::RawFd;
use std::ptr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use coterie_macros::shielded;
use pyo3::prelude::*;

use crate::pool::system::{self, WaitResult};

/// A signal between processes, in the first four bytes of a file.
///
/// Each process that has the file can ring, and can wait for other processes to ring.
#[pyclass(frozen, module = "coterie._coterie")]
pub(super) struct Bell {
    word: ptr::NonNull<AtomicU32>,
}

// SAFETY: the word is atomic, and mapped as long as this lives.
unsafe impl Send for Bell {}
// SAFETY: as above.
unsafe impl Sync for Bell {}

impl Bell {
    fn word(&self) -> &AtomicU32 {
        // SAFETY: it is mapped as long as this lives.
        unsafe { self.word.as_ref() }
    }
}

#[shielded]
#[pymethods]
impl Bell {
    #[new]
    fn open(file: RawFd) -> PyResult<Self> {
        // SAFETY: plain system calls on a descriptor of the caller's; the kernel chooses the place.
        let mapped = unsafe {
            libc::mmap(ptr::null_mut(), 4, libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED, file, 0)
        };
        if mapped == libc::MAP_FAILED {
            return Err(io::Error::last_os_error().into());
        }
        let word =
            ptr::NonNull::new(mapped.cast()).ok_or_else(|| io::Error::from(io::ErrorKind::OutOfMemory))?;
        Ok(Self { word })
    }

    /// Return how often the bell has rung, modulo 2**32.
    fn count(&self) -> u32 {
        self.word().load(Ordering::SeqCst)
    }

    /// Ring the bell, and wake one waiting process.
    fn ring(&self) {
        // The count changes first, so that a process which is about to wait sees it and does not sleep.
        self.word().fetch_add(1, Ordering::SeqCst);
        system::wake_one(self.word());
    }

    /// Wait at most ``seconds`` seconds until the bell has rung more often than ``count`` says.
    fn wait(&self, py: Python<'_>, count: u32, seconds: f64) -> PyResult<()> {
        let left = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let until = system::now() + left;
        if py.detach(|| system::wait_here(self.word(), count, until)) == WaitResult::Interrupted {
            py.check_signals()?;
        }
        Ok(())
    }
}

impl Drop for Bell {
    fn drop(&mut self) {
        // SAFETY: it was mapped by `open`, and nobody has the word any more.
        unsafe { libc::munmap(self.word.as_ptr().cast(), 4) };
    }
}
