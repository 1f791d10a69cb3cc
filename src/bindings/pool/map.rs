//! The results of a map: a list that is filled as results arrive, in any order.

use std::collections::VecDeque;
use std::sync::Mutex;

use coterie_core::base::time::Instant;
use coterie_macros::shielded;
use coterie_pool::driver::{SIGNAL_CHECK_INTERVAL, WaitEnd};
use coterie_pool::message::handles;
use coterie_pool::store::ResultRun;
use coterie_pool::system;
use pyo3::PyTraverseError;
use pyo3::exceptions::PyValueError;
use pyo3::ffi;
use pyo3::gc::PyVisit;
use pyo3::prelude::*;
use pyo3::types::PyList;

use super::super::{errors, guard};
use super::codec::Receiver;
use super::offer::Offering;
use super::source::ItemSource;
use super::{PoolCore, PoolFunction, PoolJob, check_signals};

type MapValues<'py> = (Bound<'py, PyList>, Option<Bound<'py, PyAny>>);

/// The progress of a map.
struct MapState {
    /// The items not yet submitted to the pool, and the function to call on them.
    source: Option<(ItemSource, Py<PoolFunction>)>,
    /// The list of results, which is created with empty slots. `filled` counts the results that have arrived.
    list: Py<PyList>,
    filled: usize,
    /// Results that were fetched but not decoded yet. They are kept here because a signal handler may raise.
    runs: VecDeque<ResultRun>,
    /// The first failure.
    failure: Option<Py<PyAny>>,
    /// Whether all results have arrived.
    is_over: bool,
}

impl MapState {
    /// Adds results to the list. After a failure, further results are dropped without being decoded.
    fn take(&mut self, core: &PoolCore, receiver: &mut Receiver<'_, '_>, run: ResultRun) -> PyResult<()> {
        let py = receiver.py();
        self.filled += run.count as usize;
        if self.failure.is_some() {
            return core.objects.discard(py, &handles(&run.bytes));
        }
        let list = self.list.bind(py);
        while list.len() < (run.first + run.count) as usize {
            list.append(py.None())?; // the input had more items than its length said
        }
        if self.filled > list.len() {
            return Err(errors::internal("more results than items"));
        }
        let interruption = core.decode(receiver, run, |index, value, is_failure| {
            if is_failure {
                self.failure = Some(value.unbind());
                return Ok(false);
            }
            list.set_item(index as usize, value).map(|()| true)
        })?;
        interruption.map_or(Ok(()), Err)
    }
}

/// The results of a map, which are decoded while they are still in the CPU's caches. The thread that waits
/// for a map may also submit its items: it then encodes only enough of them to keep the workers busy. Use
/// `coterie.Pool`.
#[pyclass(frozen, module = "coterie._coterie")]
pub(in super::super) struct PoolMap {
    job: Py<PoolJob>,
    /// A thread takes the state out of the mutex while it uses it.
    state: Mutex<Option<MapState>>,
}

impl PoolMap {
    fn take_state(&self, py: Python<'_>) -> PyResult<MapState> {
        guard::attached(py, &self.state, Option::take)?
            .ok_or_else(|| PyValueError::new_err("another thread waits for this map, or has its results"))
    }

    fn work(
        &self,
        receiver: &mut Receiver<'_, '_>,
        state: &mut MapState,
        deadline: Instant,
    ) -> PyResult<bool> {
        let py = receiver.py();
        let core = self.job.get().core.get();
        let job = self.job.get().id;
        let pool = core.ours()?;
        let mut checked = system::now();
        let mut sender = core.sender(py, self.job.get().route())?;
        loop {
            let bell = pool.bell_count();
            let Some((runs, is_over, wanted)) = pool.turn(job) else { return Ok(true) };
            state.runs.extend(runs);
            let mut is_hungry = false;
            if wanted > 0
                && let Some((source, function)) = &mut state.source
            {
                let mut offering = Offering::new(core, &mut sender, job, function.get(), true);
                let is_sealed = offering.some(source, wanted)?;
                offering.finish(is_sealed);
                if is_sealed {
                    state.source = None;
                }
                is_hungry = !is_sealed && pool.lacks_chunks(job);
            }
            // Results are decoded after new items are offered, so that the workers stay busy meanwhile.
            while let Some(run) = state.runs.pop_front() {
                state.take(core, receiver, run)?;
            }
            if is_over {
                state.is_over = true;
                return Ok(true);
            }
            // Check for signals here, because results may arrive so fast that this thread never sleeps. Do
            // not check too often: each check also runs the garbage collector. Every hundred collections
            // trigger a full collection, which visits all objects.
            if system::now() - checked >= SIGNAL_CHECK_INTERVAL {
                checked = system::now();
                py.check_signals()?;
            }
            if is_hungry {
                continue; // one worker runs a whole chunk, so the other workers need more items
            }
            let has_items = state.source.is_some();
            match py.detach(|| pool.wait_batch(job, bell, has_items, deadline, check_signals))? {
                WaitEnd::Over => {}
                end => return Ok(!matches!(end, WaitEnd::TimedOut)),
            }
        }
    }
}

#[shielded]
#[pymethods]
impl PoolMap {
    /// Prepares for `count` results. If `items` are given, the waiting thread offers them; otherwise the
    /// caller offers items through the job.
    #[new]
    #[pyo3(signature = (job, function, count, items = None, chunks = None))]
    fn new(
        job: &Bound<'_, PoolJob>,
        function: Py<PoolFunction>,
        count: usize,
        items: Option<&Bound<'_, PyAny>>,
        chunks: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Self> {
        let has_numbers = !job.get().core.get().threads;
        let source = items.map(|items| ItemSource::of(items, has_numbers, chunks)).transpose()?;
        let source = source.map(|source| (source, function));
        // SAFETY: this thread is attached, and no code reads the list's items before all its slots are filled.
        let list =
            unsafe { Bound::from_owned_ptr_or_err(job.py(), ffi::PyList_New(count as ffi::Py_ssize_t))? };
        let list = list.cast_into::<PyList>()?.unbind();
        let state =
            MapState { source, list, filled: 0, runs: VecDeque::new(), failure: None, is_over: false };
        Ok(Self { job: job.clone().unbind(), state: Mutex::new(Some(state)) })
    }

    /// Collects results until the map is complete or no more will come. Returns false on timeout.
    fn advance(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        let deadline = super::deadline(timeout);
        // Take the state out of its mutex, because no lock may be held while Python code runs or the thread is
        // detached. Put the state back even after an error, so that the caller may wait again.
        let mut state = self.take_state(py)?;
        let waited = self.job.get().with_receiver(py, |receiver| self.work(receiver, &mut state, deadline));
        guard::attached(py, &self.state, |stored| *stored = Some(state))?;
        waited
    }

    /// Returns all results in order, or an empty list and the first failure. Returns None if the pool ended
    /// before the map did.
    fn results<'py>(&self, py: Python<'py>) -> PyResult<Option<MapValues<'py>>> {
        let state = self.take_state(py)?;
        if !state.is_over {
            return Ok(None);
        }
        if let Some(failure) = state.failure {
            return Ok(Some((PyList::empty(py), Some(failure.into_bound(py)))));
        }
        let list = state.list.into_bound(py);
        list.del_slice(state.filled, list.len())?; // the input may have had fewer items than its length said
        Ok(Some((list, None)))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.job)?;
        guard::collecting(&self.state, |state| {
            let Some(MapState { source, list, failure, .. }) = state else { return Ok(()) };
            source.iter().try_for_each(|(source, _)| source.traverse(&visit))?;
            visit.call(list)?;
            visit.call(failure)
        })
    }
}
