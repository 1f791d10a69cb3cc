//! Passes results from a client's threads to an event loop.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use coterie_macros::shielded;
use coterie_net::system::locked;
use coterie_net::system::sockets::{RawSocket, WakeupChannel};
use pyo3::PyTraverseError;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;

use crate::cached::intern;
use crate::guard::{self, ProcessBound};

/// The result of a call, which the event loop's thread converts to a Python object or an exception.
type QueuedResult = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// The queue of results for one event loop. A descriptor becomes readable when results arrive, and the loop
/// then takes all of them at once.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct ClientQueue {
    shared: ProcessBound<Arc<SharedFutures>>,
    /// The pending futures, keyed by the slot number in their `AnswerSender`.
    futures: Mutex<BTreeMap<usize, Py<PyAny>>>,
}

struct SharedFutures {
    finished: Mutex<Vec<(usize, Option<QueuedResult>)>>,
    wakeups: WakeupChannel,
}

/// A one-time permit to send a result to the queue. If the sender is dropped without a result, the queue just
/// frees the future's slot.
pub(super) struct AnswerSender {
    shared: Arc<SharedFutures>,
    slot: usize,
    result: Option<QueuedResult>,
}

impl AnswerSender {
    /// Stores the result in the sender. The sender's `Drop` then sends it to the queue.
    pub(super) fn send(mut self, result: QueuedResult) {
        self.result = Some(result);
    }
}

impl Drop for AnswerSender {
    fn drop(&mut self) {
        let mut finished = locked(&self.shared.finished);
        // The event loop takes all results at once, so only the first result of a batch needs to wake it.
        let is_first = finished.is_empty();
        finished.push((self.slot, self.result.take()));
        drop(finished);
        if is_first {
            self.shared.wakeups.wake();
        }
    }
}

impl ClientQueue {
    /// Registers `future`, and returns the sender of its result.
    pub(super) fn expect(&self, future: Bound<'_, PyAny>) -> PyResult<AnswerSender> {
        let shared = Arc::clone(self.shared.get()?);
        let py = future.py();
        let future = future.unbind();
        guard::attached(py, &self.futures, |futures| {
            let slot = futures.last_key_value().map_or(0, |(last, _)| last + 1);
            futures.insert(slot, future);
            AnswerSender { shared, slot, result: None }
        })
    }
}

#[shielded]
#[pymethods]
impl ClientQueue {
    #[new]
    fn new() -> PyResult<Self> {
        let wakeups = WakeupChannel::open()?;
        let shared = Arc::new(SharedFutures { finished: Mutex::default(), wakeups });
        Ok(Self { shared: ProcessBound::new(shared), futures: Mutex::default() })
    }

    /// Return the descriptor that becomes readable when there are results.
    fn fileno(&self) -> PyResult<RawSocket> {
        Ok(self.shared.get()?.wakeups.readable_end())
    }

    /// Resolve the futures whose results have arrived, and return the number of results.
    fn resolve(&self, py: Python<'_>) -> PyResult<usize> {
        let shared = self.shared.get()?;
        // The channel is cleared before the results are taken. In the opposite order, a result that arrived in between would
        // lose its wake-up byte and stay in the queue.
        shared.wakeups.clear();
        let results = std::mem::take(&mut *locked(&shared.finished));
        let count = results.len();
        for (slot, result) in results {
            // Use the future only after the lock is released, because using or dropping it may run Python code.
            let future = guard::attached(py, &self.futures, |futures| futures.remove(&slot))?;
            let (Some(future), Some(result)) = (future, result) else { continue };
            let future = future.bind(py);
            // The result for a cancelled future is dropped. Dropping it releases an acquired lock, or returns
            // undelivered events to their watch.
            if future.call_method0(intern!(py, "done"))?.is_truthy()? {
                continue;
            }
            match result(py) {
                Ok(value) => future.call_method1(intern!(py, "set_result"), (value,))?,
                Err(error) => future.call_method1(intern!(py, "set_exception"), (error,))?,
            };
        }
        Ok(count)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        // Let the garbage collector see the cycle: future -> event loop -> reader callback -> this queue.
        guard::collecting(&self.futures, |futures| futures.values().try_for_each(|future| visit.call(future)))
    }
}
