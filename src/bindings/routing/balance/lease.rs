//! The compiled part of `coterie.balance.Lease`.

use coterie_core::balance::{BackendRequest, OpenRequestId, RequestOutcome};
use coterie_core::base::time::Instant;
use coterie_macros::shielded;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;

use super::{PyBalancer, seconds};

/// An open request. Closing the lease reports the end of the request, as `done` does.
#[pyclass(frozen, subclass, name = "Lease", module = "coterie._coterie")]
pub(crate) struct PyLease {
    balancer: Py<PyBalancer>,
    /// The backend that serves the request.
    #[pyo3(get)]
    backend: Py<PyAny>,
    id: OpenRequestId,
}

#[shielded]
#[pymethods]
impl PyLease {
    /// Pick a backend, or take `picked`: the result of an overridden `pick`, and whether its request has yet
    /// to be counted.
    #[new]
    #[pyo3(signature = (balancer, key, exclude, timeout, picked = None))]
    fn new(
        balancer: &Bound<'_, PyBalancer>,
        key: Option<&Bound<'_, PyAny>>,
        exclude: Option<&Bound<'_, PyAny>>,
        timeout: Option<f64>,
        picked: Option<(Bound<'_, PyAny>, bool)>,
    ) -> PyResult<Self> {
        let py = balancer.py();
        let this = PyBalancer::built(balancer)?;
        this.shared.restart_after_fork(py)?;
        let now = this.shared.now(py)?;
        // No background thread enforces timeouts. Instead, end expired leases here, so that they do not count
        // as load in this pick.
        this.shared.locked(py, |inner| inner.balancer.expire(now, &this.view))?;
        let exclude = this.shared.slots_of(exclude)?;
        let until = timeout.map_or(Instant::NEVER, |timeout| now + seconds(timeout));
        if let Some((backend, counts)) = picked {
            let _changing = this.shared.changing(py)?;
            let slot = this.shared.slot(py, &backend)?;
            let id = this.shared.locked(py, |inner| {
                if counts {
                    inner.balancer.count(slot);
                }
                inner.balancer.lease(now, slot, until)
            })?;
            return Ok(Self { balancer: balancer.clone().unbind(), backend: backend.unbind(), id });
        }
        let mut kept = None;
        let key = this.shared.key(key, &mut kept)?;
        let request = BackendRequest { now, key, exclude: &exclude };
        let (backend, id) = this.choose(py, request, |balancer, slot| balancer.lease(now, slot, until))?;
        Ok(Self { balancer: balancer.clone().unbind(), backend, id })
    }

    /// End the lease. `ok` says whether the request succeeded, and is None if that is unknown. Return False if the
    /// lease had already ended.
    fn _finish(&self, py: Python<'_>, ok: Option<bool>) -> PyResult<bool> {
        let balancer = PyBalancer::built(self.balancer.bind(py))?;
        let now = balancer.shared.now(py)?;
        let outcome = |latency| match ok {
            Some(true) => RequestOutcome::Answered(latency),
            Some(false) => RequestOutcome::Failed(latency),
            None => RequestOutcome::Abandoned(latency),
        };
        balancer.shared.reporting(py, |inner| inner.balancer.close(now, self.id, outcome, &balancer.view))
    }

    /// End the lease, but leave its request open for a call of `done`. Return the lease's duration in seconds, or
    /// None if it had already ended.
    fn _release(&self, py: Python<'_>) -> PyResult<Option<f64>> {
        let shared = &PyBalancer::built(self.balancer.bind(py))?.shared;
        let now = shared.now(py)?;
        shared.locked(py, |inner| inner.balancer.release(now, self.id).map(|span| span.as_secs_f64()))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.balancer)?;
        visit.call(&self.backend)
    }
}
