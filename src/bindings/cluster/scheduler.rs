//! The scheduler of a queue: its messages, and an index for clients whose store does not run it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use coterie_core::base::wire::Encode as _;
use coterie_core::store::{
    JobLinks, Obstacle, Profile, QueueKey, RateRoom, RateRule, TakeRequest, TaskCounts, TaskRule,
    WorkScheduler,
};
use coterie_macros::shielded;
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::sync::MutexExt as _;

/// A rate limit's key, its number of starts, and its period in milliseconds.
type Rate = (String, u64, u64);
/// For the keys of the rate limits that have no room: the milliseconds until they have, or `None` if they are unusable.
type Waits = BTreeMap<String, Option<u64>>;

/// Return the stored form of a worker's tasks. Each is ``(name, concurrency, (key, n, per))``, where a limit may be None.
#[shielded]
#[pyfunction]
pub(crate) fn queue_profile(knows_all: bool, tasks: Vec<(String, Option<u64>, Option<Rate>)>) -> Vec<u8> {
    let rule = |(task, concurrency, rate): (String, _, Option<Rate>)| TaskRule {
        task,
        concurrency,
        rate: rate.map(|(key, n, per)| RateRule { key: key.into(), n, per }),
    };
    let mut tasks: Vec<TaskRule> = tasks.into_iter().map(rule).collect();
    tasks.sort_unstable_by(|one, other| one.task.cmp(&other.task));
    Profile { knows_all, tasks }.to_bytes().into()
}

/// The scheduler for a copy of a queue's keys.
#[pyclass(frozen, module = "coterie._coterie")]
pub(crate) struct QueueScheduler(Mutex<WorkScheduler>);

#[shielded]
#[pymethods]
impl QueueScheduler {
    #[new]
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Note a key's new value, or its deletion if that is None. `path` lacks the queue's prefix.
    fn update(&self, py: Python<'_>, path: &[u8], value: Option<&[u8]>, created: u64, version: u64) {
        self.locked(py).update(path, value.map(|value| QueueKey { value, created, version }));
    }

    /// Return the items that may start, the paths of exhausted ones, and the rest of an offer.
    ///
    /// An item is ``(path, task, is_chore, line, has_concurrency, rate)``.
    fn choose(&self, py: Python<'_>, request: &Bound<'_, PyAny>, waits: Waits) -> PyResult<Py<PyAny>> {
        let request = take_request(request)?;
        let choice = self.locked(py).choose(&request, u64::MAX, |rate| room_of(rate, &waits));
        let items = choice.items.iter().map(|item| {
            let rate = item.rate.as_ref().map(|rate| (String::from_utf8_lossy(&rate.key), rate.n, rate.per));
            (&item.path[..], &item.task[..], item.is_chore, item.line.as_deref(), item.has_concurrency, rate)
        });
        let exhausted: Vec<&[u8]> = choice.exhausted.iter().map(|path| &path[..]).collect();
        let rest = (choice.is_empty, choice.due, choice.awaits_end, obstacles(&choice.obstacles));
        (items.collect::<Vec<_>>(), exhausted, rest).into_py_any(py)
    }

    /// Return the counts of each task, as `ClientCore.count_tasks` does, and the rate limits that they depend on.
    fn count(&self, py: Python<'_>, now: u64, waits: Waits) -> PyResult<Py<PyAny>> {
        let mut rates = Vec::new();
        let counts = self.locked(py).count(now, |rate| {
            rates.push((String::from_utf8_lossy(&rate.key).into_owned(), rate.n, rate.per));
            room_of(rate, &waits)
        });
        (task_counts(py, &counts)?, rates).into_py_any(py)
    }

    /// Return what `ClientCore.job_links` does.
    fn links(&self, py: Python<'_>, name: &[u8]) -> PyResult<Py<PyAny>> {
        let links = self.locked(py).links_of(name);
        job_links(py, &links)
    }

    /// Return the paths of at most `count` keys that no job needs.
    fn garbage(&self, py: Python<'_>, count: usize) -> Vec<Vec<u8>> {
        self.locked(py).garbage().take(count).map(|path| path.to_vec()).collect()
    }
}

impl QueueScheduler {
    fn locked(&self, py: Python<'_>) -> MutexGuard<'_, WorkScheduler> {
        self.0.lock_py_attached(py).unwrap_or_else(PoisonError::into_inner)
    }
}

fn room_of(rate: &RateRule, waits: &Waits) -> RateRoom {
    let wait = waits.get(&*String::from_utf8_lossy(&rate.key));
    wait.map_or(RateRoom::UNLIMITED, |wait| wait.map_or(RateRoom::Unusable, |wait| RateRoom::Open(0, wait)))
}

/// Reads ``(consumer, count, now, until, tries, isolates, ignores_rates, profile)``. An empty profile is none.
pub(super) fn take_request(request: &Bound<'_, PyAny>) -> PyResult<TakeRequest> {
    let (consumer, count, now, until, tries, isolates, ignores_rates, profile) =
        request.extract::<(String, _, _, _, _, _, _, PyBackedBytes)>()?;
    let profile = Profile::parse(&profile);
    Ok(TakeRequest {
        consumer: Bytes::from(consumer),
        count,
        now,
        until,
        tries,
        isolates,
        ignores_rates,
        profile,
    })
}

pub(super) fn obstacles(obstacles: &[(String, Obstacle)]) -> BTreeMap<&str, &'static str> {
    obstacles.iter().map(|(task, obstacle)| (&task[..], name_of(*obstacle))).collect()
}

/// Returns ``(task, (ready, in_line, blocked, delayed, refused), obstacle, running, failed, oldest, refusal)`` for each.
pub(super) fn task_counts(py: Python<'_>, counts: &[TaskCounts]) -> PyResult<Py<PyAny>> {
    let rows = counts.iter().map(|it| {
        let waiting = (it.ready, it.in_line, it.blocked, it.delayed, it.refused);
        (&it.task, waiting, it.obstacle.map(name_of), it.running, it.failed, it.oldest, &it.refusal)
    });
    rows.collect::<Vec<_>>().into_py_any(py)
}

pub(super) fn job_links(py: Python<'_>, links: &JobLinks) -> PyResult<Py<PyAny>> {
    let [dependents, revivable] = [&links.dependents, &links.revivable]
        .map(|names| names.iter().map(|name| String::from_utf8_lossy(name)).collect::<Vec<_>>());
    (dependents, revivable, links.has_others, links.waits_for_itself).into_py_any(py)
}

const fn name_of(obstacle: Obstacle) -> &'static str {
    match obstacle {
        Obstacle::Paused => "paused",
        Obstacle::NoWorker => "no worker",
        Obstacle::Concurrency => "concurrency",
        Obstacle::Rate => "rate",
        Obstacle::RateKey => "rate key",
    }
}
