//! Python bindings for a pool's jobs and for the functions that their items call.
#![forbid(unsafe_code)]

use std::mem;
use std::sync::{Arc, Mutex, Weak};

use coterie_macros::shielded;
use coterie_pool::driver::{Pool, WaitEnd};
use coterie_pool::scheduler::JobId;
use coterie_pool::store::ResultOrder;
use pyo3::PyTraverseError;
use pyo3::exceptions::PyValueError;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::PyList;

use super::super::guard;
use super::PoolCore;
use super::codec::Receiver;
use super::encoding::{ConstantRoute, Decoder, MapConstants, PoolEncoder};
use super::held::HeldOffer;
use super::offer::Offering;
use super::source::ItemSource;

/// The index of the first item of a run, its results, and the positions of those that are failures.
type FetchedRun<'py> = (u64, Bound<'py, PyList>, Vec<usize>);

/// A function that tasks call. Workers keep it as long as this object or an unfinished item refers to it.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super) struct PoolFunction {
    /// This reference is weak, because the garbage collector sees a pool's objects only when nothing else refers to the
    /// pool.
    pub(super) pool: Weak<Pool>,
    pub(super) number: u32,
}

impl Drop for PoolFunction {
    fn drop(&mut self) {
        // This also runs in a forked child, which must not touch the pool's lock.
        if let Some(pool) = self.pool.upgrade().filter(|pool| pool.is_ours()) {
            pool.release(self.number);
        }
    }
}

/// A map, a lazy map, or a stream of single calls. Use `coterie.Pool`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super) struct PoolJob {
    pub(super) core: Py<PoolCore>,
    /// The id that identifies the job in the pool's notifications to its host.
    #[pyo3(get)]
    pub(super) id: JobId,
    constants: Arc<MapConstants>,
    /// A map's decoder between two fetches, so that all its results share their constants. Single calls have none.
    decoder: Option<Mutex<Decoder>>,
}

impl PoolJob {
    pub(super) fn open(
        core: &Bound<'_, PoolCore>,
        order: ResultOrder,
        chunk: u64,
        is_observed: bool,
    ) -> PyResult<Self> {
        let id = core.get().ours()?.open(order, chunk, is_observed);
        let id = id.ok_or_else(|| PyValueError::new_err("Pool not running"))?;
        let constants = MapConstants::new(&core.get().pool, id);
        let decoder = matches!(order, ResultOrder::Sorted | ResultOrder::Arrival).then(Mutex::default);
        Ok(Self { core: core.clone().unbind(), id, constants, decoder })
    }

    /// Returns how the long constants of a map's items reach the workers.
    pub(super) fn route(&self) -> ConstantRoute {
        ConstantRoute::Map(Arc::clone(&self.constants))
    }

    /// Calls `read` with a receiver for the job's results.
    pub(super) fn with_receiver<'py, R>(
        &self,
        py: Python<'py>,
        read: impl FnOnce(&mut Receiver<'_, 'py>) -> PyResult<R>,
    ) -> PyResult<R> {
        let mut receiver = self.core.get().receiver(py)?;
        let Some(stored) = &self.decoder else { return read(&mut receiver) };
        // Decoding runs Python code, during which no lock may be held. Another thread would get an empty decoder.
        guard::attached(py, stored, |decoder| mem::swap(decoder, &mut receiver.decoder))?;
        let result = read(&mut receiver);
        guard::attached(py, stored, |decoder| mem::swap(decoder, &mut receiver.decoder))?;
        result
    }

    /// Returns the pool, or `None` in a forked child, which cannot use it.
    fn pool(&self) -> Option<&Pool> {
        self.core.get().ours().ok().map(|pool| &**pool)
    }
}

#[shielded]
#[pymethods]
impl PoolJob {
    /// Encodes items and submits them; large items wait until there is room. For `chunks`, see
    /// `coterie._pool.chunks.Chunks`.
    #[pyo3(signature = (function, items, sealed, chunks = None))]
    fn offer(
        &self,
        function: &Bound<'_, PoolFunction>,
        items: &Bound<'_, PyAny>,
        sealed: bool,
        chunks: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let py = function.py();
        let core = self.core.get();
        let job = self.id;
        let mut source = ItemSource::of(items, !core.threads, chunks)?;
        let pool = core.ours()?;
        // Consume an iterator right away. Iterating runs user code, and that must happen on the caller's thread.
        let may_wait = !core.threads && source.can_be_read_later();
        if !may_wait || pool.has_room(job) {
            let mut sender = core.sender(py, self.route())?;
            let mut offering = Offering::new(core, &mut sender, job, function.get(), false);
            let is_over = offering.with_room(&mut source, may_wait)?;
            offering.finish(sealed && is_over);
            if is_over {
                return Ok(());
            }
        }
        if let Some(position) = pool.wait_for_room(job) {
            let function = function.clone().unbind();
            core.held.put(
                py,
                job,
                position,
                HeldOffer::Rest { function, source, route: self.route(), sealed },
            )?;
            pool.pump_once(); // the host may have been notified of free room before the offer was stored
        }
        Ok(())
    }

    /// Submits a single call, at once or when there is room, and returns its index. If `waits` is true, the caller will
    /// wait for the result, so no other thread needs to watch for it.
    fn offer_call(
        &self,
        function: &Bound<'_, PoolFunction>,
        item: &Bound<'_, PyAny>,
        waits: bool,
    ) -> PyResult<u64> {
        let core = self.core.get();
        let pool = self.core.get().ours()?;
        // A thread pool passes objects by handle, so deferring the call would save no memory.
        let Some(index) = (if core.threads { None } else { pool.enter(self.id) }) else {
            return core.encode_call(self.id, function.get().number, item, waits);
        };
        let call = HeldOffer::Call { function: function.clone().unbind(), item: item.clone().unbind() };
        core.held.put(item.py(), self.id, index, call)?;
        pool.pump_once(); // the host may have been notified of free room before the offer was stored
        Ok(index)
    }

    /// Returns an encoder for items that will be offered to this map.
    fn new_encoder(&self, rules: Bound<'_, PyAny>) -> PoolEncoder {
        PoolEncoder::with_route(rules, self.route())
    }

    /// Returns whether the encoded items that wait for workers leave room for more.
    fn has_room(&self) -> PyResult<bool> {
        Ok(self.core.get().ours()?.has_room(self.id))
    }

    /// Returns how many more items should be read from the job's input.
    fn wanted_items(&self, py: Python<'_>, most: u64) -> PyResult<u64> {
        let core = self.core.get();
        let wanted = core.ours()?.wanted_items(self.id, most);
        // Subtract the items that have been read from the input but are still waiting for room.
        Ok(if wanted == 0 { 0 } else { wanted.saturating_sub(core.held.items(py, Some(self.id))?) })
    }

    /// Waits until a result is ready (that of `call`, if given) or no more results will come. Returns false
    /// on timeout.
    #[pyo3(signature = (timeout, call = None))]
    fn wait(&self, py: Python<'_>, timeout: Option<f64>, call: Option<u64>) -> PyResult<bool> {
        let pool = self.core.get().ours()?;
        let deadline = super::deadline(timeout);
        let end = py.detach(|| pool.wait_results(self.id, call, deadline, super::check_signals))?;
        Ok(!matches!(end, WaitEnd::TimedOut))
    }

    /// Waits for the only unfinished call of an observed job, and passes its value to `accept` if the value
    /// is small and plain. Returns true if `accept` took the value; the host is then not notified of the
    /// result.
    fn wait_directly(&self, call: u64, timeout: f64, accept: &Bound<'_, PyAny>) -> PyResult<bool> {
        let Some(pool) = self.pool() else { return Ok(false) };
        let Some(wait) = pool.wait_directly(self.id, call) else { return Ok(false) };
        let py = accept.py();
        let deadline = super::deadline(Some(timeout));
        let Some(run) = py.detach(|| wait.result(deadline, super::check_signals))? else { return Ok(false) };
        let mut is_accepted = false;
        let core = self.core.get();
        core.decode(&mut core.receiver(py)?, run, |_, value, is_failure| {
            is_accepted = !is_failure && accept.call1((value,))?.is_truthy()?;
            Ok(true)
        })?;
        Ok(is_accepted && wait.remove())
    }

    /// Returns the results that may be fetched now, as runs of consecutive results.
    fn fetch<'py>(&self, py: Python<'py>) -> PyResult<Vec<FetchedRun<'py>>> {
        let core = self.core.get();
        self.with_receiver(py, |receiver| {
            let mut fetched = Vec::new();
            for run in core.ours()?.fetch(self.id, None) {
                let first = run.first;
                let results = PyList::empty(py);
                let mut failures = Vec::new();
                core.decode(receiver, run, |_, value, is_failure| {
                    if is_failure {
                        failures.push(results.len());
                    }
                    results.append(value).map(|()| true)
                })?;
                fetched.push((first, results, failures));
            }
            Ok(fetched)
        })
    }

    /// Returns the index, failure flag and result of each item that is ready, or only of `call` if it is
    /// given.
    #[pyo3(signature = (call = None))]
    fn outcomes<'py>(
        &self,
        py: Python<'py>,
        call: Option<u64>,
    ) -> PyResult<Vec<(u64, bool, Bound<'py, PyAny>)>> {
        let core = self.core.get();
        self.with_receiver(py, |receiver| {
            let mut outcomes = Vec::new();
            for run in core.ours()?.fetch(self.id, call) {
                core.decode(receiver, run, |index, value, is_failure| {
                    outcomes.push((index, is_failure, value));
                    Ok(true)
                })?;
            }
            Ok(outcomes)
        })
    }

    /// Returns how many items are finished, how many there are, and whether no more will come. Returns None
    /// if the pool has dropped the job.
    fn progress(&self) -> PyResult<Option<(u64, u64, bool)>> {
        Ok(self.core.get().ours()?.progress(self.id))
    }

    /// Discards the result of a single call, now or when it arrives.
    fn forget(&self, call: u64) {
        if let Some(pool) = self.pool() {
            pool.forget_single(self.id, call);
        }
    }

    /// Marks the results as unwanted. The items still run.
    fn abandon(&self) {
        if let Some(pool) = self.pool() {
            pool.abandon(self.id);
        }
    }

    /// Drops the job. No further item or chunk is started, and the results of those still running are discarded.
    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        let Some(pool) = self.pool() else { return Ok(()) };
        // Items that are waiting for room have not entered the pool yet, so they must be dropped separately.
        self.core.get().held.forget(py, self.id)?;
        pool.cancel(self.id);
        if let Some(decoder) = &self.decoder {
            drop(guard::attached(py, decoder, mem::take)?);
        }
        self.constants.clear(py)
    }

    /// Withdraws a single call that has not started. Returns false if it is too late.
    fn withdraw(&self, py: Python<'_>, call: u64) -> PyResult<bool> {
        let Some(pool) = self.pool() else { return Ok(false) };
        Ok(self.core.get().held.withdraw(py, self.id, call)? || pool.withdraw(self.id, call))
    }

    /// Returns the workers that are running any of the job's items or, if `item` is given, that item.
    fn runners(&self, item: Option<u64>) -> Vec<usize> {
        self.pool().map_or_else(Vec::new, |pool| pool.runners(self.id, item))
    }

    /// Interrupts all running items of the job, or only `item` if it is given. Returns how many worker processes are
    /// running them.
    fn interrupt(&self, item: Option<u64>) -> usize {
        self.pool().map_or(0, |pool| pool.interrupt(self.id, item))
    }

    /// Kills the worker processes that are running any of the job's items or, if `item` is given, that item. Returns
    /// how many were killed.
    fn kill_runners(&self, item: Option<u64>) -> usize {
        self.pool().map_or(0, |pool| pool.kill_runners(self.id, item))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.core)
    }
}
