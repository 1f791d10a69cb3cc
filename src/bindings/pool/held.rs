//! Offers (submitted work) that are waiting for room in the pool. They are held as Python objects, and are
//! encoded shortly before workers need them.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::sync::Mutex;

use coterie_pool::scheduler::JobId;
use pyo3::prelude::*;

use super::super::guard;
use super::encoding::ConstantRoute;
use super::offer::Offering;
use super::source::ItemSource;
use super::{PoolCore, PoolFunction};

/// Waiting offers (submitted work), in the order in which they will enter the pool. Single calls are sorted by index.
///
/// The offers are hidden from the garbage collector. So if a waiting task's arguments hold the only reference
/// to the pool, the pool is not collected, and the task still runs.
#[derive(Default)]
pub(super) struct HeldOffers(Mutex<BTreeMap<(JobId, u64), HeldOffer>>);

/// An offer that is waiting for room in the pool.
pub(super) enum HeldOffer {
    /// A single call.
    Call { function: Py<PoolFunction>, item: Py<PyAny> },
    /// A single call that was withdrawn. It must still enter the pool, so that later calls keep their indices.
    Withdrawn,
    /// The remaining items of a map.
    Rest { function: Py<PoolFunction>, source: ItemSource, route: ConstantRoute, sealed: bool },
}

impl HeldOffers {
    pub(super) fn put(&self, py: Python<'_>, job: JobId, position: u64, held: HeldOffer) -> PyResult<()> {
        guard::attached(py, &self.0, |offers| offers.insert((job, position), held)).map(drop)
    }

    /// Removes and returns the job's next offer. `count` is the number of its items that have already entered
    /// the pool. Returns `None` if the submitting thread has not stored the next offer yet.
    fn take_next(&self, py: Python<'_>, job: JobId, count: u64) -> PyResult<Option<(u64, HeldOffer)>> {
        guard::attached(py, &self.0, |offers| {
            let (&(_, position), held) = offers.range((job, 0)..=(job, u64::MAX)).next()?;
            // A call must enter the pool at the index that was returned to its caller. So check the position: the
            // preceding call may not have been stored yet.
            let is_next = matches!(held, HeldOffer::Rest { .. }) || position == count;
            is_next.then(|| offers.remove(&(job, position)).map(|held| (position, held)))?
        })
    }

    /// Returns the number of waiting items in `job`, or in all jobs if `job` is `None`.
    pub(super) fn items(&self, py: Python<'_>, job: Option<JobId>) -> PyResult<u64> {
        let count = |held: &HeldOffer| match held {
            HeldOffer::Call { .. } => 1,
            HeldOffer::Withdrawn => 0,
            HeldOffer::Rest { source, .. } => source.left(py),
        };
        let range = job.map_or((0, 0)..=(JobId::MAX, u64::MAX), |job| (job, 0)..=(job, u64::MAX));
        guard::attached(py, &self.0, |offers| offers.range(range).map(|(_, held)| count(held)).sum())
    }

    /// Withdraws a single call; returns whether it was waiting here.
    pub(super) fn withdraw(&self, py: Python<'_>, job: JobId, index: u64) -> PyResult<bool> {
        // The call is dropped after the lock is released, because dropping it may run user code.
        let call = guard::attached(py, &self.0, |offers| {
            let held = offers.get_mut(&(job, index))?;
            matches!(held, HeldOffer::Call { .. }).then(|| std::mem::replace(held, HeldOffer::Withdrawn))
        })?;
        Ok(call.is_some())
    }

    /// Drops the offers of a job.
    pub(super) fn forget(&self, py: Python<'_>, job: JobId) -> PyResult<()> {
        // The offers are dropped after the lock is released, because dropping them may run user code.
        let remove = |offers: &mut BTreeMap<_, _>| {
            let mut removed = offers.split_off(&(job, 0));
            offers.append(&mut removed.split_off(&(job + 1, 0)));
            removed
        };
        guard::attached(py, &self.0, remove).map(drop)
    }

    /// Drops all offers.
    pub(super) fn clear(&self, py: Python<'_>) -> PyResult<()> {
        guard::attached(py, &self.0, std::mem::take).map(drop)
    }
}

impl PoolCore {
    /// Encodes waiting offers of the job as long as there is room.
    pub(super) fn serve_waiting(&self, py: Python<'_>, job: JobId) -> PyResult<()> {
        let pool = self.ours()?;
        while let Some(count) = pool.next_waiting(job) {
            let Some((position, held)) = self.held.take_next(py, job, count)? else { break };
            match held {
                HeldOffer::Call { function, item } => {
                    self.encode_call(job, function.get().number, item.bind(py), false)?;
                }
                HeldOffer::Withdrawn => _ = pool.offer_finished(job, None),
                HeldOffer::Rest { function, mut source, route, sealed } => {
                    let mut sender = self.sender(py, route.clone())?;
                    let mut offering = Offering::new(self, &mut sender, job, function.get(), false);
                    let is_over = offering.with_room(&mut source, true)?;
                    // The offer counts as waiting until its last item has entered, so that no later one overtakes it.
                    offering.finish(sealed && is_over);
                    if is_over {
                        pool.served(job);
                    } else {
                        self.held.put(
                            py,
                            job,
                            position,
                            HeldOffer::Rest { function, source, route, sealed },
                        )?;
                    }
                }
            }
        }
        // If offers are still waiting and there is room, this makes the pool notify its Python host object again.
        pool.pump_once();
        Ok(())
    }
}
