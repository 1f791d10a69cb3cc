//! The compiled part of `coterie.balance`, on top of `crate::routing::balance`.

use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use coterie_macros::shielded;
use pyo3::exceptions::PyTypeError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};

use super::ring::{PyRing, read_key};
use crate::base::random::GOLDEN;
use crate::base::time::Instant;
use crate::bindings::words::read_settings;
use crate::bindings::{errors, guard};
use crate::pool::gate;
use crate::routing::balance::{
    self, BackendIndex, BackendRefusal, BackendRequest, BalancerEvent, HealthSettings, Healthy, LayerView,
    NOWHERE, NoBackend, OpenRequestId, Policy, PolicySettings, RequestCounters, RequestOutcome, RingBackends,
    Stateless, cell,
};
use crate::routing::ring::RingKey;

/// The compiled base class of all balancers of `coterie.balance`: a policy, or a layer over another balancer.
#[pyclass(frozen, subclass, name = "Balancer", module = "coterie._coterie")]
pub(in crate::bindings) struct PyBalancer {
    pub(super) shared: Arc<SharedBalancer>,
    pub(super) view: LayerView,
    /// The balancer below a layer; `None` for the lowest balancer, which alone reports the shared objects to the
    /// garbage collector.
    below: Option<Py<PyBalancer>>,
    /// Whether `pick` and `done` need the time.
    timed: bool,
    /// Whether picks without a lock are possible: there are no layers, and the policy is [`Stateless`].
    lock_free: bool,
}

/// The state that a balancer and all layers over it share.
pub(super) struct SharedBalancer {
    /// The number of times that `fast` was replaced.
    version: AtomicU64,
    /// A snapshot for picks without a lock; `None` if the policy needs a lock.
    fast: ArcSwapOption<FastBalancer>,
    inner: Mutex<BalancerTable>,
    /// The slot of each backend, found by equality; [`NOWHERE`] while the backend is being added.
    slots: Py<PyDict>,
    clock: OnceLock<Py<PyAny>>,
    /// The id of the process that created the lock, and a `threading.RLock` that is held during each change of the
    /// table. A change looks backends up by `__hash__` and `__eq__`, which is Python code and must not run under
    /// `inner`.
    changes: ArcSwap<(u32, Py<PyAny>)>,
    /// For a policy that places requests by key: whether its ring takes integer keys modulo 2^64. `None` for others.
    keyed: Option<bool>,
}

/// A snapshot of the table, with all that a pick without a lock needs.
struct FastBalancer {
    policy: Arc<dyn Stateless>,
    active: Vec<BackendIndex>,
    members: Vec<Option<(Py<PyAny>, Arc<RequestCounters>)>>,
    identities: Identities,
}

struct BalancerTable {
    balancer: balance::Balancer,
    backends: Vec<Option<Py<PyAny>>>,
    /// The backends that are texts, for a proxy, which takes them without the interpreter.
    addresses: Vec<Option<Arc<str>>>,
    identities: Identities,
}

/// The slot of each backend, found by object identity. `done` usually gets the same object that `pick` returned, so the
/// lookup needs no call of `__hash__` or `__eq__`.
#[derive(Clone, Default)]
struct Identities {
    /// The address of each slot's object; 0 for a free slot.
    few: Vec<usize>,
    #[expect(clippy::disallowed_types, reason = "only ever asked for one key, so its order shows nowhere")]
    many: std::collections::HashMap<usize, BackendIndex, BuildHasherDefault<AddressHasher>>,
}

/// Maximum number of slots for which comparing all addresses is faster than a hash table.
const FEW: usize = 12;

impl Identities {
    #[inline]
    fn find(&self, backend: *mut pyo3::ffi::PyObject) -> Option<BackendIndex> {
        let address = backend as usize;
        if self.few.len() <= FEW {
            return self.few.iter().position(|&other| other == address).map(|slot| slot as BackendIndex);
        }
        self.many.get(&address).copied()
    }

    fn add(&mut self, slot: BackendIndex, backend: *mut pyo3::ffi::PyObject) {
        let address = backend as usize;
        *cell(&mut self.few, slot) = address;
        self.many.insert(address, slot);
    }

    /// Returns the identities of the backends in all slots.
    fn of<'a>(backends: impl Iterator<Item = Option<&'a Py<PyAny>>>) -> Self {
        let few: Vec<usize> =
            backends.map(|backend| backend.map_or(0, |object| object.as_ptr() as usize)).collect();
        Self { many: few.iter().copied().zip(0..).collect(), few }
    }
}

/// A hasher for object addresses. They are multiples of 16 and close together, so a single multiplication spreads them.
#[derive(Default)]
struct AddressHasher(u64);

impl Hasher for AddressHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_usize(usize::from(byte));
        }
    }
    fn write_usize(&mut self, address: usize) {
        // The low bits of the product are as empty as those of the address, but the table uses them. The
        // rotation brings better ones there.
        self.0 = (self.0 ^ address as u64).wrapping_mul(GOLDEN).rotate_right(20);
    }
}

/// Returns the layer for the settings of `coterie.balance.Healthy`, which has checked them.
fn healthy(given: &Bound<'_, PyDict>, seed: u64) -> PyResult<Healthy> {
    let settings = read_settings!(given, HealthSettings:
        consecutive_failures success_rate_min window window_requests_min ejection_time ejection_time_max ejected_max
        panic_threshold slow_start
    );
    Ok(Healthy::new(settings, seed))
}

/// Converts a number of seconds that Python has checked. Numbers beyond the range of `Duration` give its maximum.
fn seconds(span: f64) -> Duration {
    Duration::try_from_secs_f64(span).unwrap_or(Duration::MAX)
}

/// The state of a backend for Python: the backend, its weight, picks, failures, open requests, expected latency in
/// seconds, whether it is draining, why it would get no request, and its share of requests while it warms up.
type BackendState = (Py<PyAny>, f64, u64, u64, u64, Option<f64>, bool, Option<String>, Option<f64>);

#[shielded]
#[pymethods]
impl PyBalancer {
    #[new]
    #[pyo3(signature = (
        policy, *, below = None, health = None, ring = None, seed = 0, clock = None, decay = 0.0, penalty = 0.0
    ))]
    #[expect(
        clippy::too_many_arguments,
        reason = "one constructor serves every subclass, which names what it needs"
    )]
    fn new(
        py: Python<'_>,
        policy: &str,
        below: Option<Bound<'_, Self>>,
        health: Option<&Bound<'_, PyDict>>,
        ring: Option<&Bound<'_, PyRing>>,
        seed: u64,
        clock: Option<Py<PyAny>>,
        decay: f64,
        penalty: f64,
    ) -> PyResult<Self> {
        if let Some(below) = below {
            let healthy = health.map(|given| healthy(given, seed)).transpose()?;
            return Self::layer(py, below, healthy, clock);
        }
        if let Some(ring) = ring {
            let (ring, nodes) = ring.get().parts(py)?;
            let wraps = ring.wraps();
            // No node has a slot yet: Python inserts the backends, and then calls `_place`.
            let policy = RingBackends { ring, slots: vec![NOWHERE; nodes.len()] }.policy();
            return Self::lowest(py, policy, clock, Some(wraps));
        }
        let settings = PolicySettings { seed, decay: seconds(decay), penalty: seconds(penalty) };
        let Some(policy) = balance::policy(policy, settings) else {
            return Err(errors::internal(&format!("there is no policy {policy:?}")));
        };
        Self::lowest(py, policy, clock, None)
    }

    /// Return a backend for a request. Call :meth:`done` when the request has ended, or use :meth:`lease` instead.
    ///
    /// Parameters
    /// ----------
    /// key : str, bytes or int, optional
    ///     The key of the request, such as a user's name. Only :class:`Hashed` uses it.
    /// exclude : iterable, optional
    ///     Backends that must not get the request, such as those that have failed it before. Objects that are no
    ///     backends of this balancer are ignored.
    ///
    /// Returns
    /// -------
    /// backend
    ///     The object that was added to the balancer.
    ///
    /// Raises
    /// ------
    /// NoBackendError
    ///     No backend can take the request; ``.reasons`` has the reason for each. The counters are unchanged.
    /// TypeError
    ///     The policy places requests by key, and `key` is missing.
    ///
    /// Examples
    /// --------
    /// >>> from coterie.balance import RoundRobin
    /// >>> balancer = RoundRobin(["a", "b"])
    /// >>> balancer.pick(), balancer.pick(), balancer.pick()
    /// ('a', 'b', 'a')
    /// >>> balancer.pick(exclude=["b"])
    /// 'a'
    #[pyo3(signature = (key = None, *, exclude = None))]
    fn pick(
        &self,
        py: Python<'_>,
        key: Option<&Bound<'_, PyAny>>,
        exclude: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Py<PyAny>> {
        let mut kept = None;
        let key = self.shared.key(key, &mut kept)?;
        if self.lock_free
            && exclude.is_none()
            && let Some(backend) = self.shared.pick_without_lock(py, key)?
        {
            return Ok(backend);
        }
        // Both may run Python code, so they come before the lock is taken.
        let now = self.now(py)?;
        let exclude = self.shared.slots_of(exclude)?;
        self.choose(py, BackendRequest { now, key, exclude: &exclude }, |_, _| ())
            .map(|(backend, ())| backend)
    }

    /// Report the end of a request that :meth:`pick` gave to `backend`.
    ///
    /// Parameters
    /// ----------
    /// backend
    ///     The object that :meth:`pick` returned, or an equal object.
    /// latency : float
    ///     The duration of the request in seconds.
    /// ok : bool, default True
    ///     Whether the request succeeded. A fast failure does not make a backend look fast: policies that compare load
    ///     or latency count a failure as a slow answer.
    ///
    /// Raises
    /// ------
    /// UnknownNodeError
    ///     The balancer does not have this backend (any more).
    /// ConfigError
    ///     `latency` is negative or not finite.
    ///
    /// Examples
    /// --------
    /// >>> from coterie.balance import LeastConnections
    /// >>> balancer = LeastConnections(["a", "b"])
    /// >>> backend = balancer.pick()
    /// >>> balancer.done(backend, 0.012)
    /// >>> balancer.stats().backends[backend].in_flight
    /// 0
    #[pyo3(signature = (backend, latency, ok = true))]
    fn done(&self, py: Python<'_>, backend: &Bound<'_, PyAny>, latency: f64, ok: bool) -> PyResult<()> {
        let Ok(latency) = Duration::try_from_secs_f64(latency) else {
            return Err(errors::ConfigError::new_err(format!(
                "latency is {latency:?}; it must be a number of seconds, from 0 to 1e19"
            )));
        };
        let outcome = if ok { RequestOutcome::Answered(latency) } else { RequestOutcome::Failed(latency) };
        if self.lock_free && self.done_without_lock(py, backend, outcome)? {
            return Ok(());
        }
        self.done_locked(py, backend, outcome)
    }

    /// Add a backend, or return a draining backend to service.
    #[pyo3(name = "_insert")]
    fn insert(&self, py: Python<'_>, backend: &Bound<'_, PyAny>, weight: f64, first: bool) -> PyResult<()> {
        let shared = &self.shared;
        let now = shared.now(py)?;
        let _changing = shared.changing(py)?;
        // A removed backend stays in `slots` until it is purged, and would count as present.
        shared.purge(py)?;
        let slots = shared.slots.bind(py);
        if let Some(slot) = slots.get_item(backend)? {
            let slot = slot.extract()?;
            let resume = |inner: &mut BalancerTable| inner.balancer.resume(now, slot, weight);
            if !guard::attached(py, &shared.inner, resume)? {
                let text = backend.repr()?;
                return Err(errors::ConfigError::new_err(format!(
                    "backend {text} is already in this balancer"
                )));
            }
            return shared.publish(py);
        }
        // First, because this calls the backend's `__hash__` and `__eq__`, which may raise.
        slots.set_item(backend, NOWHERE)?;
        let object = backend.clone().unbind();
        let address = backend.cast::<PyString>().ok().and_then(|text| text.to_str().ok()).map(Arc::from);
        let slot = guard::attached(py, &shared.inner, |inner| {
            let slot = inner.balancer.add(now, weight, first);
            *cell(&mut inner.addresses, slot) = address;
            inner.identities.add(slot, object.as_ptr());
            *cell(&mut inner.backends, slot) = Some(object);
            slot
        })?;
        slots.set_item(backend, slot)?;
        // The backends that a balancer starts with are published together, after the last one was added.
        if first { Ok(()) } else { shared.publish(py) }
    }

    /// Make the first backends visible to picks without a lock.
    #[pyo3(name = "_publish")]
    fn publish(&self, py: Python<'_>) -> PyResult<()> {
        self.shared.publish(py)
    }

    /// Change the weight of a backend.
    #[pyo3(name = "_weigh")]
    fn weigh(&self, py: Python<'_>, backend: &Bound<'_, PyAny>, weight: f64) -> PyResult<()> {
        let _changing = self.shared.changing(py)?;
        let slot = self.shared.slot(py, backend)?;
        guard::attached(py, &self.shared.inner, |inner| inner.balancer.weigh(slot, weight))?;
        self.shared.publish(py)
    }

    /// Remove a backend: with `drain` after its last request has ended, otherwise at once.
    #[pyo3(name = "_discard")]
    fn discard(&self, py: Python<'_>, backend: &Bound<'_, PyAny>, drain: bool) -> PyResult<()> {
        let shared = &self.shared;
        let _changing = shared.changing(py)?;
        let slot = shared.slot(py, backend)?;
        guard::attached(py, &shared.inner, |inner| inner.balancer.drain(slot))?;
        // Before the removal below, so that no pick without a lock can still choose the backend afterwards.
        shared.publish(py)?;
        guard::attached(py, &shared.inner, |inner| {
            if drain {
                inner.balancer.remove_if_drained(slot);
            } else {
                inner.balancer.drop_now(slot);
            }
        })?;
        self.shared.report(py)
    }

    /// Replace the ring of a `Hashed` policy. Nodes that are not in the table of backends get no requests.
    #[pyo3(name = "_place")]
    fn place(&self, py: Python<'_>, ring: &Bound<'_, PyRing>) -> PyResult<()> {
        let _changing = self.shared.changing(py)?;
        let (ring, nodes) = ring.get().parts(py)?;
        let table = self.shared.slots.bind(py);
        let slots = nodes.iter().map(|node| match table.get_item(node)? {
            Some(slot) => slot.extract::<BackendIndex>(),
            None => Ok(NOWHERE),
        });
        let slots = slots.collect::<PyResult<Vec<BackendIndex>>>()?;
        guard::attached(py, &self.shared.inner, |inner| {
            inner.balancer.place(RingBackends { ring, slots });
        })?;
        self.shared.publish(py)
    }

    /// Record in the `Trusted` layer why a backend does not satisfy its policy; None if it does.
    #[pyo3(name = "_judge")]
    fn judge(&self, py: Python<'_>, backend: &Bound<'_, PyAny>, refusal: Option<String>) -> PyResult<()> {
        let _changing = self.shared.changing(py)?;
        let slot = self.shared.slot(py, backend)?;
        guard::attached(py, &self.shared.inner, |inner| {
            if let Some(trusted) = inner.balancer.trusted_mut(&self.view) {
                trusted.judge(slot, refusal);
            }
        })
    }

    /// Return the state of each backend.
    #[pyo3(name = "_states")]
    fn states(&self, py: Python<'_>) -> PyResult<Vec<BackendState>> {
        let now = self.shared.now(py)?;
        let states = guard::attached(py, &self.shared.inner, |inner| {
            inner.balancer.expire(now, &self.view);
            let states = inner.balancer.slots(now, &self.view);
            let with_backend = states.into_iter().filter_map(|state| {
                let backend = inner.backend(py, state.slot)?;
                let draining = state.refusal == Some(BackendRefusal::Draining);
                Some((
                    backend,
                    state.weight,
                    state.picks,
                    state.failures,
                    state.in_flight,
                    state.latency.map(|latency| latency.as_secs_f64()),
                    draining,
                    state.refusal.map(|refusal| refusal.to_string()),
                    state.warmth,
                ))
            });
            with_backend.collect()
        })?;
        self.shared.report(py)?;
        Ok(states)
    }

    /// The lock that is held during each change of the table. Python code takes it for changes in several steps.
    #[getter(_changes)]
    fn changes(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.shared.changes(py)
    }

    /// Return whether a `Healthy` layer panics, and how many ejections the layers' limits have prevented.
    #[pyo3(name = "_health")]
    fn health(&self, py: Python<'_>) -> PyResult<(bool, u64)> {
        guard::attached(py, &self.shared.inner, |inner| {
            inner.balancer.healthy(&self.view).fold((false, 0), |(panicking, prevented), layer| {
                (panicking || layer.panicking(), prevented + layer.not_ejected())
            })
        })
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        // The collector must meet each reference only once, so a layer leaves the shared ones to the lowest
        // balancer.
        if let Some(below) = &self.below {
            return visit.call(below);
        }
        visit.call(&self.shared.slots)?;
        if let Some(clock) = self.shared.clock.get() {
            visit.call(clock)?;
        }
        // If the lock is taken, these objects are not visited. The garbage collector then considers them
        // reachable, and frees them later, but never too early.
        if let Ok(inner) = self.shared.inner.try_lock() {
            for backend in inner.backends.iter().flatten() {
                visit.call(backend)?;
            }
        }
        if let Some(fast) = &*self.shared.fast.load() {
            for (backend, _) in fast.members.iter().flatten() {
                visit.call(backend)?;
            }
        }
        Ok(())
    }

    fn __clear__(&self) {
        if self.below.is_some() {
            return;
        }
        // The backends are dropped after the lock is released, because that may run Python code.
        let backends = self.shared.inner.try_lock().map(|mut inner| std::mem::take(&mut inner.backends));
        drop(self.shared.fast.swap(None));
        drop(backends);
    }
}

impl PyBalancer {
    fn lowest(
        py: Python<'_>,
        policy: Box<dyn Policy>,
        clock: Option<Py<PyAny>>,
        keyed: Option<bool>,
    ) -> PyResult<Self> {
        let timed = policy.timed();
        let lock_free = policy.stateless().is_some();
        let shared = SharedBalancer {
            version: AtomicU64::new(0),
            fast: ArcSwapOption::empty(),
            inner: Mutex::new(BalancerTable {
                balancer: balance::Balancer::new(policy),
                backends: Vec::new(),
                addresses: Vec::new(),
                identities: Identities::default(),
            }),
            slots: PyDict::new(py).unbind(),
            clock: clock.map_or_else(OnceLock::new, OnceLock::from),
            changes: ArcSwap::from_pointee(new_lock(py)?),
            keyed,
        };
        Ok(Self { shared: Arc::new(shared), view: LayerView::default(), below: None, timed, lock_free })
    }

    /// Returns a layer over `below`: a `Healthy` layer if `healthy` is given, otherwise a `Trusted` layer.
    fn layer(
        py: Python<'_>,
        below: Bound<'_, Self>,
        healthy: Option<Healthy>,
        clock: Option<Py<PyAny>>,
    ) -> PyResult<Self> {
        let under = below.get();
        let shared = Arc::clone(&under.shared);
        if let Some(clock) = clock {
            // Compared by equality, because each access to a bound method creates a new object.
            if !shared.clock.get_or_init(|| clock.clone_ref(py)).bind(py).eq(&clock)? {
                return Err(errors::ConfigError::new_err(
                    "the balancer below has a clock of its own; pass that one, or none",
                ));
            }
            if !guard::attached(py, &shared.inner, |inner| inner.balancer.restart_clock())? {
                return Err(errors::ConfigError::new_err(
                    "the clock of the balancer below cannot be changed while leases use it; set the clock \
                     before the first lease",
                ));
            }
        }
        let view = guard::attached(py, &shared.inner, |inner| match healthy {
            Some(healthy) => inner.balancer.watch(&under.view, healthy),
            None => inner.balancer.trust(&under.view),
        })?;
        let timed = under.timed || view.timed();
        Ok(Self { shared, view, below: Some(below.unbind()), timed, lock_free: false })
    }

    /// Returns the current time if the policy or a layer needs it, otherwise zero.
    fn now(&self, py: Python<'_>) -> PyResult<Instant> {
        if self.timed { self.shared.now(py) } else { Ok(Instant::ZERO) }
    }

    /// Picks a backend, and calls `then` with its slot under the same lock. Returns the backend and the result of
    /// `then`.
    fn choose<R>(
        &self,
        py: Python<'_>,
        request: BackendRequest<'_>,
        then: impl FnOnce(&mut balance::Balancer, BackendIndex) -> R,
    ) -> PyResult<(Py<PyAny>, R)> {
        let shared = &self.shared;
        let picked = shared.reporting(py, |inner| {
            let slot = inner.balancer.pick(request, &self.view)?;
            let result = then(&mut inner.balancer, slot);
            Ok(inner.backend(py, slot).map(|backend| (backend, result)))
        })?;
        match picked {
            Ok(Some(chosen)) => Ok(chosen),
            Ok(None) => Err(errors::internal("a slot without a backend was picked")),
            Err(refusal) => Err(shared.no_backend(py, refusal)),
        }
    }

    fn done_locked(
        &self,
        py: Python<'_>,
        backend: &Bound<'_, PyAny>,
        outcome: RequestOutcome,
    ) -> PyResult<()> {
        let now = self.now(py)?;
        let shared = &self.shared;
        let done = |inner: &mut BalancerTable, slot| inner.balancer.done(now, slot, outcome, &self.view);
        let by_identity =
            |inner: &mut BalancerTable| inner.identities.find(backend.as_ptr()).map(|slot| done(inner, slot));
        if shared.reporting(py, by_identity)?.is_none() {
            // The object is only equal to a backend. The lock keeps its slot from being reused between the
            // lookup and the count.
            let changing = shared.changing(py)?;
            let slot = shared.slot(py, backend)?;
            let has_news = guard::attached(py, &shared.inner, |inner| {
                done(inner, slot);
                inner.balancer.has_news()
            })?;
            drop(changing);
            if has_news {
                shared.report(py)?;
            }
        }
        Ok(())
    }

    /// Counts the end of a request without a lock. Returns false if that is not possible.
    #[inline]
    fn done_without_lock(
        &self,
        py: Python<'_>,
        backend: &Bound<'_, PyAny>,
        outcome: RequestOutcome,
    ) -> PyResult<bool> {
        let shared = &self.shared;
        let version = shared.version.load(Ordering::SeqCst);
        let fast = shared.fast.load();
        let Some(fast) = &*fast else { return Ok(false) };
        // A draining backend is not in the snapshot, so the end of its request takes the lock, where it can
        // be removed.
        let Some(slot) = fast.identities.find(backend.as_ptr()) else { return Ok(false) };
        let Some((_, counters)) = &fast.members[slot as usize] else { return Ok(false) };
        counters.end(outcome);
        // If another thread has started to drain the backend meanwhile, it may have seen this request as
        // open. Then this thread has to remove the backend.
        if shared.version.load(Ordering::SeqCst) != version {
            shared.remove_if_drained(py, slot)?;
        }
        Ok(true)
    }
}

/// A guard that holds a `threading.RLock`, and releases it when dropped.
struct Changing<'py>(Bound<'py, PyAny>);

impl Drop for Changing<'_> {
    fn drop(&mut self) {
        // `release` can only fail if this thread does not hold the lock, which it does.
        let _ = self.0.call_method0("release");
    }
}

fn new_lock(py: Python<'_>) -> PyResult<(u32, Py<PyAny>)> {
    Ok((std::process::id(), py.import("threading")?.call_method0("RLock")?.unbind()))
}

impl BalancerTable {
    fn backend(&self, py: Python<'_>, slot: BackendIndex) -> Option<Py<PyAny>> {
        Some(self.backends.get(slot as usize)?.as_ref()?.clone_ref(py))
    }

    fn name(&self, py: Python<'_>, event: BalancerEvent) -> (BalancerEvent, Option<Py<PyAny>>) {
        let backend = match &event {
            BalancerEvent::Ejected { slot, .. }
            | BalancerEvent::NotEjected { slot, .. }
            | BalancerEvent::Returned { slot } => self.backend(py, *slot),
            BalancerEvent::Panicking { .. } | BalancerEvent::Calmed { .. } => None,
        };
        (event, backend)
    }
}

impl SharedBalancer {
    /// Takes the lock for changes of the table, which is held until the result is dropped. To avoid deadlocks, it must
    /// be taken before `inner`, never after.
    fn changing<'py>(&self, py: Python<'py>) -> PyResult<Changing<'py>> {
        let lock = self.changes(py)?.into_bound(py);
        lock.call_method0("acquire")?;
        Ok(Changing(lock))
    }

    fn changes(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if self.changes.load().0 != std::process::id() {
            // This is a forked child. The lock may have been held by a thread that does not exist here, so
            // make a new one.
            self.changes.store(Arc::new(new_lock(py)?));
        }
        Ok(self.changes.load().1.clone_ref(py))
    }

    /// Runs `body` under the lock, and then [reports](Self::report) what it has caused, if anything.
    #[inline]
    fn reporting<R>(&self, py: Python<'_>, body: impl FnOnce(&mut BalancerTable) -> R) -> PyResult<R> {
        let (result, news) =
            guard::attached(py, &self.inner, |inner| (body(inner), inner.balancer.has_news()))?;
        if news {
            self.report(py)?;
        }
        Ok(result)
    }

    /// Logs the layers' decisions, and releases the objects of removed backends. Both may run Python code, so the lock
    /// must not be held.
    pub(super) fn report(&self, py: Python<'_>) -> PyResult<()> {
        let events = guard::attached(py, &self.inner, |inner| {
            let events = inner.balancer.take_events();
            events.into_iter().map(|event| inner.name(py, event)).collect::<Vec<_>>()
        })?;
        // The events have their backends by now, so these can be named even if they are purged here.
        self.purge(py)?;
        for (event, backend) in events {
            let name =
                backend.map(|backend| backend.bind(py).repr().map(|text| text.to_string())).transpose()?;
            log(&event, &name.unwrap_or_default());
        }
        Ok(())
    }

    /// Chooses a backend for a proxy, and returns its slot and its address, or why there is none. Needs no interpreter.
    pub(super) fn pick_address(
        &self,
        view: &LayerView,
        key: &str,
        exclude: &[BackendIndex],
    ) -> Result<(BackendIndex, Arc<str>), String> {
        let request = BackendRequest { now: monotonic(), key: Some(RingKey::Text(key.as_bytes())), exclude };
        self.alone(|inner| match inner.balancer.pick(request, view) {
            Ok(slot) => {
                let address = inner.addresses[slot as usize].clone();
                // The pick has counted a request that will never be sent. It ends without a failure.
                if address.is_none() {
                    inner.balancer.done(request.now, slot, RequestOutcome::Abandoned(Duration::ZERO), view);
                }
                let address = address.ok_or("a backend of the balancer is no text, and so no address")?;
                Ok((slot, address))
            }
            Err(NoBackend::KeyMissing) => Err(NoBackend::KeyMissing.to_string()),
            Err(NoBackend::Refused(refusals)) if refusals.is_empty() => {
                Err("there are no backends".to_owned())
            }
            Err(NoBackend::Refused(refusals)) => {
                let told = refusals.iter().map(|(slot, refusal)| {
                    let address = inner.addresses[*slot as usize].as_deref().unwrap_or("a backend");
                    format!("{address}: {refusal}")
                });
                Err(told.collect::<Vec<_>>().join("; "))
            }
        })
    }

    /// Records the end of a proxy's request. Returns whether [`Self::report`] has something to do.
    pub(super) fn done_at(&self, view: &LayerView, slot: BackendIndex, outcome: RequestOutcome) -> bool {
        self.alone(|inner| {
            inner.balancer.done(monotonic(), slot, outcome, view);
            inner.balancer.has_news()
        })
    }

    /// Returns the addresses of the backends in service, for a proxy.
    pub(super) fn addresses(&self, view: &LayerView) -> Vec<(BackendIndex, Arc<str>)> {
        self.alone(|inner| {
            let states = inner.balancer.slots(monotonic(), view);
            let in_service = states.iter().filter(|state| state.refusal != Some(BackendRefusal::Draining));
            in_service
                .filter_map(|state| Some((state.slot, inner.addresses[state.slot as usize].clone()?)))
                .collect()
        })
    }

    /// Returns whether the balancer reads a clock of the user's, which only the interpreter can.
    pub(super) fn has_clock(&self) -> bool {
        self.clock.get().is_some()
    }

    /// Runs a short `body` under the lock, in a thread that is not Python's. No fork happens meanwhile, so no child finds
    /// the lock taken.
    fn alone<R>(&self, body: impl FnOnce(&mut BalancerTable) -> R) -> R {
        let _inside = gate::enter();
        body(&mut self.inner.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Releases the objects of removed backends. Only after this may their slots be reused.
    fn purge(&self, py: Python<'_>) -> PyResult<()> {
        // Mostly there is nothing to release, and then the slower Python lock is not taken.
        if !guard::attached(py, &self.inner, |inner| inner.balancer.has_gone())? {
            return Ok(());
        }
        let _changing = self.changing(py)?;
        let gone = guard::attached(py, &self.inner, |inner| {
            let gone = inner.balancer.take_gone();
            for &slot in &gone {
                inner.addresses[slot as usize] = None;
            }
            let gone: Vec<_> =
                gone.into_iter().filter_map(|slot| inner.backends.get_mut(slot as usize)?.take()).collect();
            inner.identities = Identities::of(inner.backends.iter().map(Option::as_ref));
            gone
        })?;
        // Outside the lock of the table, because this calls the backend's `__hash__` and `__eq__`.
        for backend in gone {
            self.slots.bind(py).del_item(backend)?;
        }
        Ok(())
    }

    /// Removes a draining backend if its last request has ended.
    fn remove_if_drained(&self, py: Python<'_>, slot: BackendIndex) -> PyResult<()> {
        guard::attached(py, &self.inner, |inner| inner.balancer.remove_if_drained(slot))?;
        self.purge(py)
    }

    /// Reads the request's key; `None` if the policy does not use keys. The result borrows from `key` or from `kept`.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "as a call, it returns its result through memory in each pick")]
    fn key<'a, 'py: 'a>(
        &self,
        key: Option<&'a Bound<'py, PyAny>>,
        kept: &'a mut Option<Bound<'py, PyAny>>,
    ) -> PyResult<Option<RingKey<'a>>> {
        match (self.keyed, key) {
            (Some(wraps), Some(key)) => read_key(key, wraps, kept).map(Some),
            _ => Ok(None),
        }
    }

    /// Picks a backend without a lock. Returns `None` if that is not possible.
    #[inline]
    fn pick_without_lock(&self, py: Python<'_>, key: Option<RingKey<'_>>) -> PyResult<Option<Py<PyAny>>> {
        loop {
            // The version is read before the snapshot, so a change that this snapshot lacks shows in the
            // version below.
            let version = self.version.load(Ordering::SeqCst);
            let fast = self.fast.load();
            let Some(fast) = &*fast else { return Ok(None) };
            // The path with the lock collects the reasons for the error.
            if fast.active.is_empty() {
                return Ok(None);
            }
            let request = BackendRequest { now: Instant::ZERO, key, exclude: &[] };
            let Some(slot) = fast.policy.pick(request, &fast.active) else { return Ok(None) };
            let Some((backend, counters)) = &fast.members[slot as usize] else {
                return Err(errors::internal("a slot without a backend was picked"));
            };
            counters.begin();
            // If the table has changed meanwhile, the backend may already be removed. Take the request back,
            // and pick again.
            if self.version.load(Ordering::SeqCst) == version {
                return Ok(Some(backend.clone_ref(py)));
            }
            counters.end(RequestOutcome::Abandoned(Duration::ZERO));
            self.remove_if_drained(py, slot)?;
        }
    }

    /// Replaces the snapshot for picks without a lock by the current state of the table.
    fn publish(&self, py: Python<'_>) -> PyResult<()> {
        let old = guard::attached(py, &self.inner, |inner| {
            let fast = inner.balancer.stateless().map(|(policy, active)| {
                let mut members = Vec::new();
                members.resize_with(inner.backends.len(), || None);
                for &slot in &active {
                    members[slot as usize] = inner.backend(py, slot).zip(inner.balancer.counters(slot));
                }
                let identities = Identities::of(members.iter().map(|member| Some(&member.as_ref()?.0)));
                Arc::new(FastBalancer { policy, active, members, identities })
            });
            // The version changes after the swap: otherwise a pick could read the new version with the old
            // snapshot, and miss the change.
            let old = self.fast.swap(fast);
            self.version.fetch_add(1, Ordering::SeqCst);
            old
        })?;
        drop(old); // outside the lock, because this may free Python objects
        Ok(())
    }

    /// Returns the slots of `backends`, without objects that are no backends of this balancer.
    fn slots_of(&self, backends: Option<&Bound<'_, PyAny>>) -> PyResult<Vec<BackendIndex>> {
        let Some(backends) = backends else { return Ok(Vec::new()) };
        if backends.is_instance_of::<PyString>() || backends.is_instance_of::<PyBytes>() {
            return Err(PyTypeError::new_err(
                "exclude is one text, not several backends; put it into a list",
            ));
        }
        let slots = self.slots.bind(backends.py());
        let mut found = Vec::new();
        for backend in backends.try_iter()? {
            if let Some(slot) = slots.get_item(backend?)? {
                found.push(slot.extract::<BackendIndex>()?);
            }
        }
        Ok(found)
    }

    /// Returns the slot of the backend that is equal to `backend`.
    fn slot(&self, py: Python<'_>, backend: &Bound<'_, PyAny>) -> PyResult<BackendIndex> {
        self.purge(py)?;
        match self.slots.bind(py).get_item(backend)? {
            Some(slot) => slot.extract(),
            None => Err(errors::unknown_node(backend, "backend")),
        }
    }

    fn now(&self, py: Python<'_>) -> PyResult<Instant> {
        match self.clock.get() {
            None => Ok(monotonic()),
            Some(clock) => {
                let seconds: f64 = clock.bind(py).call0()?.extract()?;
                // The balancer keeps the latest time that it has seen, so a single reading far in the future
                // would stop its clock.
                if seconds.is_finite() && seconds < CLOCK_MAX {
                    return Ok(Instant::from_seconds(seconds));
                }
                Err(errors::ConfigError::new_err(format!(
                    "the clock returned {seconds:e}; it must return seconds below {CLOCK_MAX:e}"
                )))
            }
        }
    }

    fn no_backend(&self, py: Python<'_>, refusal: NoBackend) -> PyErr {
        let slots = match refusal {
            NoBackend::KeyMissing => {
                return PyTypeError::new_err("pick() needs a key: this balancer places requests by key");
            }
            NoBackend::Refused(slots) => slots,
        };
        let named: PyResult<Vec<_>> = guard::attached(py, &self.inner, |inner| {
            let named = slots
                .into_iter()
                .filter_map(|(slot, refusal)| Some((inner.backend(py, slot)?, refusal.to_string())));
            named.collect()
        });
        named.map_or_else(|error| error, |reasons| errors::no_backend(py, &reasons))
    }
}

/// Upper bound of a clock's reading in seconds: 317 years, well within the range of `Instant`.
const CLOCK_MAX: f64 = 1e10;

/// Returns the time since the first call of this function.
#[expect(clippy::disallowed_methods, reason = "the bindings are where the machine's clock enters")]
fn monotonic() -> Instant {
    static START: OnceLock<std::time::Instant> = OnceLock::new();
    Instant::ZERO + START.get_or_init(std::time::Instant::now).elapsed()
}

fn log(event: &BalancerEvent, backend: &str) {
    match event {
        BalancerEvent::Ejected { cause, length, .. } => {
            tracing::warn!(target: "coterie::balance", "ejected {backend} for {length:?}: {cause}");
        }
        BalancerEvent::NotEjected { cause, ejected, limit, .. } => tracing::warn!(
            target: "coterie::balance",
            "did not eject {backend} ({cause}): {ejected} backends are ejected, and ejected_max allows {limit}"
        ),
        BalancerEvent::Returned { .. } => {
            tracing::info!(target: "coterie::balance", "{backend} is back");
        }
        BalancerEvent::Panicking { healthy, backends } => tracing::warn!(
            target: "coterie::balance",
            "panic: only {healthy} of {backends} backends are healthy, so health is ignored"
        ),
        BalancerEvent::Calmed { healthy, backends } => {
            tracing::info!(target: "coterie::balance", "panic over: {healthy} of {backends} backends are healthy");
        }
    }
}

/// An open request. Closing the lease reports the end of the request, as `done` does.
#[pyclass(frozen, subclass, name = "Lease", module = "coterie._coterie")]
pub(in crate::bindings) struct PyLease {
    balancer: Py<PyBalancer>,
    backend: Py<PyAny>,
    id: OpenRequestId,
}

#[shielded]
#[pymethods]
impl PyLease {
    #[new]
    fn new(
        balancer: &Bound<'_, PyBalancer>,
        key: Option<&Bound<'_, PyAny>>,
        exclude: Option<&Bound<'_, PyAny>>,
        timeout: Option<f64>,
    ) -> PyResult<Self> {
        let py = balancer.py();
        let this = balancer.get();
        let now = this.shared.now(py)?;
        // No thread watches the time-outs. Expired leases end here, before their load could affect the
        // choice.
        guard::attached(py, &this.shared.inner, |inner| inner.balancer.expire(now, &this.view))?;
        let exclude = this.shared.slots_of(exclude)?;
        let until = timeout.map_or(Instant::NEVER, |timeout| now + seconds(timeout));
        let mut kept = None;
        let key = this.shared.key(key, &mut kept)?;
        let (backend, id) =
            this.choose(py, BackendRequest { now, key, exclude: &exclude }, |balancer, slot| {
                balancer.lease(now, slot, until)
            })?;
        Ok(Self { balancer: balancer.clone().unbind(), backend, id })
    }

    /// The backend that serves the request.
    #[getter]
    fn backend(&self, py: Python<'_>) -> Py<PyAny> {
        self.backend.clone_ref(py)
    }

    /// End the lease. `ok` says whether the request succeeded; None if that is unknown. Return False if it had ended
    /// before.
    #[pyo3(name = "_finish")]
    fn finish(&self, py: Python<'_>, ok: Option<bool>) -> PyResult<bool> {
        let balancer = self.balancer.get();
        let now = balancer.shared.now(py)?;
        let outcome = |latency| match ok {
            Some(true) => RequestOutcome::Answered(latency),
            Some(false) => RequestOutcome::Failed(latency),
            None => RequestOutcome::Abandoned(latency),
        };
        balancer.shared.reporting(py, |inner| inner.balancer.close(now, self.id, outcome, &balancer.view))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.balancer)?;
        visit.call(&self.backend)
    }
}
