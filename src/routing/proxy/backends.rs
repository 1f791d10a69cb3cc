//! The backends of one balancer: which one a request gets, and which do not answer.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::endpoints::{Backend, Dialer, Greeting, Target, is_blameless};
use super::stream::Stream;
use super::{Chooser, Failure, locked};
use crate::routing::balance::{BackendIndex, RequestOutcome, cell};

/// How often a backend that did not answer is tried again.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a backend gets no requests that has accepted one and then said nothing. Its system accepts connections for it,
/// so these say nothing about it.
const HUNG_PAUSE: Duration = Duration::from_secs(10);
/// What a request adds to the budget for repeated requests, and what one of those costs: one in five may be repeated.
const INCOME: i64 = 1;
const COST: i64 = 5;
const BUDGET_MAX: i64 = 500;

/// Why there is no backend now.
struct NoChoice {
    reason: String,
    /// Whether there might be one when a request has ended.
    is_busy: bool,
}

pub(super) struct Backends {
    chooser: Arc<dyn Chooser>,
    dialer: Arc<Dialer>,
    /// The backends that have been used, by slot.
    table: Mutex<Vec<Option<Arc<Backend>>>>,
    /// The backends that could not be connected to, until they can, and those that have yet to pass the health check.
    silent: Mutex<BTreeMap<BackendIndex, Arc<str>>>,
    /// The number of these, so that most requests need not look.
    silent_count: AtomicUsize,
    /// The number of open requests of each backend. Counted only if there is a limit.
    busy: Mutex<Vec<u32>>,
    /// Told when a request has ended, for those that wait for a backend.
    freed: Notify,
    budget: AtomicI64,
}

/// What a request needs of a connection to a backend.
pub(super) struct BackendDemand<'a> {
    /// The key for balancers that use one.
    pub(super) key: &'a str,
    pub(super) greeting: Greeting<'a>,
    /// How long the connection may have been idle.
    pub(super) age_max: Duration,
    /// The backends that have failed this request.
    pub(super) failed: Vec<BackendIndex>,
}

impl Backends {
    pub(super) fn new(chooser: Arc<dyn Chooser>, dialer: &Arc<Dialer>) -> Arc<Self> {
        Arc::new(Self {
            chooser,
            dialer: Arc::clone(dialer),
            table: Mutex::default(),
            silent: Mutex::default(),
            silent_count: AtomicUsize::new(0),
            busy: Mutex::default(),
            freed: Notify::new(),
            budget: AtomicI64::new(BUDGET_MAX / 2),
        })
    }

    /// Chooses a backend for a request, and connects to it or takes an idle connection. While the request waits for a
    /// backend, `has_left` is asked whether its client is gone.
    pub(super) async fn connect(
        self: &Arc<Self>,
        demand: &mut BackendDemand<'_>,
        mut has_left: impl FnMut(&mut Context<'_>) -> bool,
    ) -> Result<(OpenRequest<'_>, Stream), Failure> {
        // The cap keeps a long quiet time from saving up for a flood of repeated requests.
        if self.budget.load(Ordering::Relaxed) < BUDGET_MAX {
            self.budget.fetch_add(INCOME, Ordering::Relaxed);
        }
        let mut errors = Vec::new();
        loop {
            let choice = match self.choose(demand) {
                Ok(choice) => Ok(choice),
                // The rare paths are boxed, so that they do not add to the memory of each connection.
                Err(NoChoice { is_busy: true, .. }) => Box::pin(self.queue(demand, &mut has_left)).await,
                Err(NoChoice { reason, .. }) => Err(Failure::new(503, reason)),
            };
            let (slot, address) = choice.map_err(|failure| {
                if errors.is_empty() || failure.is_gone() {
                    failure
                } else {
                    Failure::new(502, errors.join("; "))
                }
            })?;
            let (backend, is_on_probation) = self.backend(slot, address);
            let mut open = OpenRequest {
                backends: self,
                slot,
                backend,
                target: None,
                began: Instant::now(),
                latency: None,
                is_open: true,
                is_reused: false,
            };
            // The balancer has chosen a backend that the proxy did not know yet. The next choice avoids it.
            if is_on_probation {
                open.excuse();
                continue;
            }
            let idle = open.backend.next_idle(open.began, demand.age_max);
            open.is_reused = idle.is_some();
            let connection = match idle {
                Some(connection) => Ok(connection),
                None => Box::pin(open.backend.connect(&self.dialer, demand.greeting)).await,
            };
            match connection {
                Ok((target, stream)) => {
                    open.target = target;
                    return Ok((open, stream));
                }
                Err(error) if is_blameless(&error) => {
                    open.excuse();
                    return Err(Failure::new(503, format!("cannot connect to {}: {error}", open.address())));
                }
                // Nothing was sent, so any request may go to the next backend, without cost to the budget.
                Err(error) => {
                    open.end(RequestOutcome::Failed);
                    self.avoid(slot, &open.backend, &error, Duration::ZERO);
                    errors.push(format!("{}: {error}", open.address()));
                    demand.failed.push(slot);
                }
            }
        }
    }

    /// Returns whether one more request may be sent twice. Without a limit, an overloaded service would get even more
    /// requests.
    pub(super) fn may_repeat(&self) -> bool {
        let pay = |budget| (budget >= COST).then_some(budget - COST);
        self.budget.fetch_update(Ordering::Relaxed, Ordering::Relaxed, pay).is_ok()
    }

    /// Forgets the backends that were removed, and has the others tidy their connections.
    pub(super) fn tidy(&self) {
        let in_service: BTreeMap<_, _> = self.chooser.addresses().into_iter().collect();
        for (slot, entry) in (0..).zip(locked(&self.table).iter_mut()) {
            match entry {
                Some(backend) if in_service.get(&slot) == Some(&backend.address) => {
                    backend.tidy(self.dialer.settings.check.is_some());
                }
                _ => *entry = None,
            }
        }
        // The slot of a removed backend may go to another one, which must not be avoided in its place.
        self.update_silent(|silent| silent.retain(|slot, address| in_service.get(slot) == Some(address)));
        // A backend may have been added, or have come back, which ends no request.
        self.freed.notify_waiters();
    }

    /// Checks all backends that get requests.
    pub(super) async fn check_all(self: &Arc<Self>) {
        let mut checks = JoinSet::new(); // at once, so that one that hangs holds up no other
        for (slot, address) in self.chooser.addresses() {
            let (backend, _) = self.backend(slot, address);
            if !locked(&self.silent).contains_key(&slot) {
                let backends = Arc::clone(self);
                checks.spawn(async move {
                    if let Err(error) = backend.check(&backends.dialer).await
                        && !is_blameless(&error)
                    {
                        backends.avoid(slot, &backend, &error, Duration::ZERO);
                    }
                });
            }
        }
        checks.join_all().await;
    }

    /// Returns a backend, and whether this call has put it on probation: a new backend is avoided until it has passed the
    /// health check, if there is one.
    fn backend(self: &Arc<Self>, slot: BackendIndex, address: Arc<str>) -> (Arc<Backend>, bool) {
        let backend = match cell(&mut locked(&self.table), slot) {
            // The slot of a removed backend may have gone to another one.
            Some(backend) if backend.address == address => return (Arc::clone(backend), false),
            entry => Arc::clone(entry.insert(Arc::new(Backend::new(address)))),
        };
        let is_on_probation = self.dialer.settings.check.is_some() && self.silence(slot, &backend.address);
        if is_on_probation {
            tokio::spawn(Arc::clone(self).readmit(slot, Arc::clone(&backend.address), None));
        }
        (backend, is_on_probation)
    }

    /// Chooses a backend. Those that do not answer are chosen only if there is no other one, not even a full one.
    fn choose(
        &self,
        BackendDemand { key, failed, .. }: &BackendDemand<'_>,
    ) -> Result<(BackendIndex, Arc<str>), NoChoice> {
        let limit = self.dialer.settings.requests_max;
        let mut avoided = failed.clone();
        if let Some(limit) = limit {
            let busy = locked(&self.busy);
            let full =
                (0..).zip(busy.iter()).filter(|(slot, open)| **open >= limit && !failed.contains(slot));
            avoided.extend(full.map(|(slot, _)| slot));
        }
        let others = avoided.len();
        if self.silent_count.load(Ordering::Relaxed) > 0 {
            avoided.extend(locked(&self.silent).keys());
        }
        let (full, silent) = (&avoided[failed.len()..others], &avoided[others..]);
        let mut choice = self.chooser.pick(key, &avoided);
        // A backend that did not answer may be back already, which is better than a certain failure.
        if choice.is_err() && !silent.is_empty() && full.iter().all(|slot| silent.contains(slot)) {
            choice = self.chooser.pick(key, &avoided[..others]);
        }
        if let (Ok((slot, _)), Some(_)) = (&choice, limit) {
            *cell(&mut locked(&self.busy), *slot) += 1;
        }
        // Waiting can help only if some backend was left out for being full.
        choice.map_err(|reason| NoChoice { reason, is_busy: !full.is_empty() })
    }

    /// Waits until a backend has room for a request.
    async fn queue(
        &self,
        demand: &BackendDemand<'_>,
        has_left: &mut impl FnMut(&mut Context<'_>) -> bool,
    ) -> Result<(BackendIndex, Arc<str>), Failure> {
        // One deadline for all rounds: another request may take the place that this one was woken for.
        let until = Instant::now() + self.dialer.settings.queue_timeout;
        loop {
            let mut freed = pin!(timeout_at(until, self.freed.notified()));
            match self.choose(demand) {
                Ok(choice) => return Ok(choice),
                Err(NoChoice { is_busy: false, reason }) => return Err(Failure::new(503, reason)),
                Err(_) => {}
            }
            poll_fn(|context| {
                if has_left(context) {
                    return Poll::Ready(Err(Failure::gone()));
                }
                freed
                    .as_mut()
                    .poll(context)
                    .map_err(|_| Failure::new(503, "all backends have as many requests as they may"))
            })
            .await?;
        }
    }

    fn free(&self, slot: BackendIndex) {
        if self.dialer.settings.requests_max.is_some() {
            if let Some(open) = locked(&self.busy).get_mut(slot as usize) {
                *open = open.saturating_sub(1);
            }
            self.freed.notify_one();
        }
    }

    /// Keeps requests away from a backend for `pause`, and then until it can be connected to.
    fn avoid(self: &Arc<Self>, slot: BackendIndex, backend: &Backend, error: &io::Error, pause: Duration) {
        if self.silence(slot, &backend.address) {
            warn_of_silence(&backend.address, error);
            tokio::spawn(Arc::clone(self).readmit(slot, Arc::clone(&backend.address), Some(pause)));
        }
    }

    /// Keeps requests away from a backend. Returns false if they are kept away already, so that a task checks it.
    fn silence(&self, slot: BackendIndex, address: &Arc<str>) -> bool {
        // A slot may have got another backend, so the address counts, too.
        self.update_silent(|silent| silent.insert(slot, Arc::clone(address)).as_ref() != Some(address))
    }

    fn update_silent<T>(&self, update: impl FnOnce(&mut BTreeMap<BackendIndex, Arc<str>>) -> T) -> T {
        let mut silent = locked(&self.silent);
        let result = update(&mut silent);
        self.silent_count.store(silent.len(), Ordering::Relaxed);
        result
    }

    /// Checks a silent backend until it passes, and lets it have requests. `pause` is `None` for a new backend, which has
    /// not failed yet.
    async fn readmit(self: Arc<Self>, slot: BackendIndex, address: Arc<str>, pause: Option<Duration>) {
        let (address, mut has_failed) = (&address, pause.is_some());
        if let Some(pause) = pause {
            sleep(pause + CHECK_INTERVAL).await;
        }
        loop {
            // The task also ends when the backend was removed, which may never answer again. If it is added again, it
            // is a new one.
            if !self.chooser.addresses().contains(&(slot, Arc::clone(address))) {
                cell(&mut locked(&self.table), slot).take_if(|known| known.address == *address);
                break;
            }
            match self.backend(slot, Arc::clone(address)).0.check(&self.dialer).await {
                Ok(()) => {
                    if has_failed {
                        tracing::info!(target: "coterie::proxy", "{address} answers again");
                    }
                    break;
                }
                Err(error) if !has_failed && !is_blameless(&error) => {
                    warn_of_silence(address, &error);
                    has_failed = true;
                }
                Err(_) => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
        self.update_silent(|silent| {
            // The entry may be that of a later backend in the same slot, which has its own task.
            if silent.get(&slot) == Some(address) {
                silent.remove(&slot);
            }
        });
        self.freed.notify_waiters();
    }
}

fn warn_of_silence(address: &str, error: &io::Error) {
    tracing::warn!(target: "coterie::proxy", "{address} does not answer ({error}); it gets no requests until it does");
}

/// A request that a backend has. If it is dropped, the balancer learns that nobody knows how it ended.
pub(super) struct OpenRequest<'a> {
    backends: &'a Arc<Backends>,
    slot: BackendIndex,
    backend: Arc<Backend>,
    target: Target,
    began: Instant,
    /// How long the backend took to begin its answer.
    latency: Option<Duration>,
    is_open: bool,
    /// Whether the connection has served other requests before.
    pub(super) is_reused: bool,
}

impl OpenRequest<'_> {
    pub(super) fn address(&self) -> &Arc<str> {
        &self.backend.address
    }

    /// Leaves the time so far out of the latency, because the client was still sending.
    pub(super) fn restart_clock(&mut self) {
        self.began = Instant::now();
    }

    /// Leaves the time from now on out of the latency: a long stream is not a slow answer.
    pub(super) fn stop_clock(&mut self) {
        self.latency = Some(self.began.elapsed());
    }

    /// Keeps the connection for the next request to the same backend.
    pub(super) fn keep(&self, stream: Stream) {
        self.backend.keep(self.target, stream);
    }

    /// Ends a request that the backend has accepted and not answered, and keeps it from going there again. After a
    /// timeout, other requests stay away for a while, too.
    pub(super) fn fail(&mut self, error: &io::Error, demand: &mut BackendDemand<'_>) {
        self.end(RequestOutcome::Failed);
        if !self.backend.set_paused(self.target, true) {
            demand.failed.push(self.slot);
            if error.kind() == io::ErrorKind::TimedOut {
                self.backends.avoid(self.slot, &self.backend, error, HUNG_PAUSE);
            }
        }
    }

    /// Ends a request whose failure is not the backend's: it counts neither as a failure nor as a slow answer.
    pub(super) fn excuse(&mut self) {
        self.latency.get_or_insert(Duration::ZERO);
        self.end(RequestOutcome::Abandoned);
    }

    pub(super) fn end(&mut self, outcome: fn(Duration) -> RequestOutcome) {
        // `drop` calls this, too, and the balancer must learn of each request only once.
        if std::mem::replace(&mut self.is_open, false) {
            self.backends.free(self.slot);
            self.backends
                .chooser
                .done(self.slot, outcome(self.latency.unwrap_or_else(|| self.began.elapsed())));
        }
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.end(RequestOutcome::Abandoned);
    }
}
