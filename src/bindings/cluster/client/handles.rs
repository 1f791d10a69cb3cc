//! Objects that outlive a call: held locks, pending acquisitions, and watches.

use std::sync::{Arc, Mutex};

use coterie_core::store::{LeaseId, Revision};
use coterie_macros::shielded;
use coterie_net::client::{Acquisition, EventBatch, HeldLock, Lost, Watcher};
use pyo3::prelude::*;
use pyo3::types::PyList;

use super::{AnswerTarget, BlockedCall, CallMode, CallWaiter, call, convert, deadline};
use crate::guard::{self, ProcessBound};

/// A lock that is held.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct ClientHold {
    held: ProcessBound<Mutex<Option<HeldLock>>>,
    lost: ProcessBound<Arc<Lost>>,
    /// The fencing token, which is greater than the token of every previous holder.
    #[pyo3(get)]
    token: Revision,
    /// The lease on which the lock depends.
    #[pyo3(get)]
    lease: LeaseId,
    /// The key of the lock's holder.
    #[pyo3(get)]
    key: Vec<u8>,
}

impl ClientHold {
    pub(super) fn new(mut held: HeldLock) -> Self {
        // After `keep`, garbage collection does not release the lock. Only `release` or the end of the lease does.
        held.keep();
        Self {
            token: held.token(),
            lease: held.lease(),
            key: held.key().to_vec(),
            lost: ProcessBound::new(Arc::clone(held.lost())),
            held: ProcessBound::new(Mutex::new(Some(held))),
        }
    }
}

#[shielded]
#[pymethods]
impl ClientHold {
    /// Return whether the lock is lost. It always counts as lost in a forked child, which holds no locks.
    fn is_lost(&self) -> bool {
        self.lost.here().is_none_or(|lost| lost.is_lost())
    }

    /// Return the seconds for which the lock's lease lasts if no further renewal succeeds.
    fn time_left(&self) -> f64 {
        self.lost.here().map_or(0.0, |lost| lost.time_left().as_secs_f64())
    }

    /// Wait at most ``timeout`` seconds for the lock to be lost, and return whether it has been lost.
    ///
    /// With ``to``, resolve a future when the lock is lost.
    #[pyo3(signature = (timeout, to = None))]
    fn wait_lost(&self, py: Python<'_>, timeout: Option<f64>, to: AnswerTarget<'_>) -> PyResult<Py<PyAny>> {
        let lost = self.lost.get()?;
        let listen = |waiter: CallWaiter<bool>| lost.listen(|| waiter.finish(Ok(true)));
        if to.is_some() {
            return call(py, None, to, convert::plain, |waiter| _ = listen(waiter));
        }
        let (mut blocked, waiter) = BlockedCall::new();
        let listener = listen(waiter);
        let heard = blocked.wait(py, deadline(timeout));
        // Remove the listener, or listeners would pile up: a lock holder may call `wait_lost` in a loop for months.
        lost.stop_listening(listener);
        // After a timeout, check the lease directly, because the thread that reports a loss may not have run yet.
        convert::plain(py, heard?.is_some() || lost.is_lost())
    }

    /// Release the lock, and return whether it was held until then. A second call returns None.
    fn release(&self, how: CallMode<'_>) -> PyResult<Py<PyAny>> {
        // The lock is moved out of `held`, so that only one thread releases it even if several try.
        let held = guard::attached(how.py, self.held.get()?, Option::take)?;
        let Some(held) = held else { return Ok(how.py.None()) };
        let client = held.client();
        call(how.py, Some(&client), how.to, convert::plain, |waiter| {
            held.release(how.timeout, |released| waiter.finish(released));
        })
    }
}

/// A pending acquisition.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct ClientAcquisition {
    pub(super) under_way: ProcessBound<Arc<Acquisition>>,
}

#[shielded]
#[pymethods]
impl ClientAcquisition {
    /// Cancel the acquisition, and return whether it was still pending.
    fn cancel(&self) -> PyResult<bool> {
        Ok(self.under_way.get()?.cancel())
    }

    /// End the wait, and return whether that has canceled the acquisition. If not, its result follows shortly.
    fn time_out(&self) -> PyResult<bool> {
        Ok(self.under_way.get()?.time_out())
    }
}

/// A watch.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct ClientWatch {
    pub(super) watcher: ProcessBound<Arc<Watcher>>,
}

/// Events on their way to a caller. If they are dropped before delivery, they are returned to their watch.
pub(super) struct WatchedEvents {
    watcher: Arc<Watcher>,
    /// `None` if the watch has ended, or if the events have been delivered to the caller.
    pub(super) batch: Option<EventBatch>,
}

impl Drop for WatchedEvents {
    fn drop(&mut self) {
        if let Some(batch) = self.batch.take() {
            self.watcher.put_back(batch);
        }
    }
}

#[shielded]
#[pymethods]
impl ClientWatch {
    /// Wait for the next events, at most ``timeout`` seconds (None: forever).
    ///
    /// Return an empty list if there were no events in time, and None if the watch was closed.
    #[pyo3(signature = (timeout, to = None))]
    fn next(&self, py: Python<'_>, timeout: Option<f64>, to: AnswerTarget<'_>) -> PyResult<Py<PyAny>> {
        let watcher = self.watcher.get()?;
        let start = |waiter: CallWaiter<WatchedEvents>| {
            let source = Arc::clone(watcher);
            watcher.next(|batch| waiter.finish(batch.map(|batch| WatchedEvents { watcher: source, batch })));
        };
        if to.is_some() {
            return call(py, None, to, convert::batch, start);
        }
        let (mut blocked, waiter) = BlockedCall::new();
        start(waiter);
        match blocked.wait_or_cancel(py, &watcher.client(), deadline(timeout), || watcher.cancel())? {
            Some(events) => convert::batch(py, events),
            None => Ok(PyList::empty(py).into_any().unbind()),
        }
    }

    /// Wait until the first revision of the watch is known.
    #[pyo3(signature = (to = None))]
    fn begun(&self, py: Python<'_>, to: AnswerTarget<'_>) -> PyResult<Py<PyAny>> {
        let watcher = self.watcher.get()?;
        call(py, None, to, convert::nothing, |waiter| watcher.begun(|begun| waiter.finish(begun)))
    }

    /// Cancel the current wait, and return whether a caller was waiting. Events that arrive meanwhile are kept.
    fn cancel(&self) -> PyResult<bool> {
        Ok(self.watcher.get()?.cancel())
    }

    /// The revision at which another watch could resume without missing an event, or None while that is unknown.
    #[getter]
    fn next_revision(&self) -> PyResult<Option<Revision>> {
        Ok(self.watcher.get()?.next_revision())
    }

    /// Close the watch.
    fn close(&self) {
        if let Some(watcher) = self.watcher.here() {
            watcher.close();
        }
    }
}
