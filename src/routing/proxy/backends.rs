//! The backends of one balancer: which one a request gets, and which are unhealthy.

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

/// How often a backend that is down is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a backend gets no requests that has accepted one and then said nothing. Its system accepts connections for it,
/// so these say nothing about it.
const HUNG_PAUSE: Duration = Duration::from_secs(10);
/// What a request adds to the budget for repeated requests, and what one of those costs: one in five may be repeated.
const INCOME: i64 = 1;
const COST: i64 = 5;
const BUDGET_MAX: i64 = 500;

/// Why a backend is avoided. Both may apply at once, and each ends by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Doubt {
    /// It has let a request time out, which may be the fault of the request.
    Hung,
    /// It refuses connections, fails the health check, or has yet to pass it.
    Down,
}

/// The avoided backends, with their addresses.
type Doubts = BTreeMap<(BackendIndex, Doubt), Arc<str>>;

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
    doubts: Mutex<Doubts>,
    /// The number of these, so that most requests need not look.
    doubt_count: AtomicUsize,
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
            doubts: Mutex::default(),
            doubt_count: AtomicUsize::new(0),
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
                    self.avoid(slot, &open.backend, &error, Doubt::Down);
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
                Some(backend) if is_same(in_service.get(&slot), &backend.address) => {
                    backend.tidy(self.dialer.settings.check.is_some());
                }
                _ => *entry = None,
            }
        }
        // The slot of a removed backend may go to another one, which must not be avoided in its place.
        self.update_doubts(|doubts| {
            doubts.retain(|(slot, _), address| is_same(in_service.get(slot), address));
        });
        // A backend may have been added, or have come back, which ends no request.
        self.freed.notify_waiters();
    }

    /// Checks all backends, except those that are down, which have their own tasks.
    pub(super) async fn check_all(self: &Arc<Self>) {
        let mut checks = JoinSet::new(); // at once, so that one that hangs holds up no other
        for (slot, address) in self.chooser.addresses() {
            let (backend, _) = self.backend(slot, address);
            if !locked(&self.doubts).contains_key(&(slot, Doubt::Down)) {
                let backends = Arc::clone(self);
                checks.spawn(async move {
                    if let Err(error) = backend.check(&backends.dialer).await
                        && !is_blameless(&error)
                    {
                        backends.avoid(slot, &backend, &error, Doubt::Down);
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
            Some(backend) if Arc::ptr_eq(&backend.address, &address) => return (Arc::clone(backend), false),
            entry => Arc::clone(entry.insert(Arc::new(Backend::new(address)))),
        };
        let is_on_probation =
            self.dialer.settings.check.is_some() && self.doubt(slot, &backend.address, Doubt::Down);
        if is_on_probation {
            tokio::spawn(Arc::clone(self).readmit(slot, Arc::clone(&backend.address), false));
        }
        (backend, is_on_probation)
    }

    /// Chooses a backend that has not failed this request, and has room for it.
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
        let full = &avoided[failed.len()..];
        let choice = if self.doubt_count.load(Ordering::Relaxed) == 0 {
            self.chooser.pick(key, &avoided)
        } else {
            self.choose_in_doubt(key, failed, full)
        };
        if let (Ok((slot, _)), Some(_)) = (&choice, limit) {
            *cell(&mut locked(&self.busy), *slot) += 1;
        }
        // Waiting can help only if some backend was left out for being full.
        choice.map_err(|reason| NoChoice { reason, is_busy: !full.is_empty() })
    }

    /// Chooses from the best class that has a backend, even if the request has to wait for room there: healthy ones, hung
    /// ones, ejected ones that pass the health check, and last those that are down.
    fn choose_in_doubt(
        &self,
        key: &str,
        failed: &[BackendIndex],
        full: &[BackendIndex],
    ) -> Result<(BackendIndex, Arc<str>), String> {
        let [hung, down] = [Doubt::Hung, Doubt::Down].map(|kind| {
            let doubts = locked(&self.doubts);
            doubts.keys().filter(|(_, doubt)| *doubt == kind).map(|(slot, _)| *slot).collect::<Vec<_>>()
        });
        let has_check = self.dialer.settings.check.is_some();
        let mut choice = self.chooser.pick(key, &[failed, full, &down[..], &hung[..]].concat());
        if choice.is_ok() || full.iter().any(|slot| !down.contains(slot) && !hung.contains(slot)) {
            return choice;
        }
        let excluded = [failed, full, &down[..]].concat();
        if !hung.is_empty() {
            choice = self.chooser.pick(key, &excluded);
        }
        if choice.is_err() && has_check && !down.is_empty() {
            choice = self.chooser.pick_despite_ejection(key, &excluded);
        }
        // A backend that passes the check may have failed this request. An error is then better than the response of
        // a backend that says that it is not ready.
        let are_down = |slots: &[BackendIndex]| slots.iter().all(|slot| down.contains(slot));
        if choice.is_err() && are_down(full) && (!has_check || are_down(failed)) {
            // It may be back already, which is better than a certain failure.
            choice = self.chooser.pick(key, &[failed, full].concat());
        }
        choice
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

    /// Keeps requests away from a backend: from a hung one for a while, and from one that is down until it passes a check.
    fn avoid(self: &Arc<Self>, slot: BackendIndex, backend: &Backend, error: &io::Error, doubt: Doubt) {
        let address = Arc::clone(&backend.address);
        // The failure of a removed backend says nothing about the next one in its slot.
        let is_current =
            is_same(cell(&mut locked(&self.table), slot).as_ref().map(|known| &known.address), &address);
        if !(is_current && self.doubt(slot, &address, doubt)) {
            return;
        }
        let backends = Arc::clone(self);
        if doubt == Doubt::Down {
            warn_of_failure(&address, error);
            tokio::spawn(backends.readmit(slot, address, true));
        } else {
            tracing::warn!(
                target: "coterie::proxy",
                "{address} has let a request time out; for {HUNG_PAUSE:?} it gets requests only if no other backend is healthy"
            );
            tokio::spawn(async move {
                sleep(HUNG_PAUSE).await;
                backends.clear(slot, &address, doubt);
            });
        }
    }

    /// Records a doubt. Returns false if it is recorded already, and so has a task that ends it.
    fn doubt(&self, slot: BackendIndex, address: &Arc<str>, doubt: Doubt) -> bool {
        // A slot may have got another backend, so the address counts, too.
        self.update_doubts(|doubts| {
            !is_same(doubts.insert((slot, doubt), Arc::clone(address)).as_ref(), address)
        })
    }

    fn clear(&self, slot: BackendIndex, address: &Arc<str>, doubt: Doubt) {
        self.update_doubts(|doubts| {
            // The entry may be that of a later backend in the same slot, which has its own task.
            if is_same(doubts.get(&(slot, doubt)), address) {
                doubts.remove(&(slot, doubt));
            }
        });
        self.freed.notify_waiters();
    }

    fn update_doubts<T>(&self, update: impl FnOnce(&mut Doubts) -> T) -> T {
        let mut doubts = locked(&self.doubts);
        let result = update(&mut doubts);
        self.doubt_count.store(doubts.len(), Ordering::Relaxed);
        result
    }

    /// Checks a backend that is down until it passes, and lets it have requests. A new backend has not failed yet.
    async fn readmit(self: Arc<Self>, slot: BackendIndex, address: Arc<str>, mut has_failed: bool) {
        if has_failed {
            sleep(CHECK_INTERVAL).await;
        }
        // The task also ends when the backend was removed, which may never answer again.
        while self.chooser.addresses().iter().any(|(_, other)| Arc::ptr_eq(other, &address)) {
            match self.backend(slot, Arc::clone(&address)).0.check(&self.dialer).await {
                Ok(()) => {
                    if has_failed {
                        tracing::info!(target: "coterie::proxy", "{address} is healthy again");
                    }
                    break;
                }
                Err(error) if !has_failed && !is_blameless(&error) => {
                    warn_of_failure(&address, &error);
                    has_failed = true;
                }
                Err(_) => {}
            }
            sleep(CHECK_INTERVAL).await;
        }
        self.clear(slot, &address, Doubt::Down);
    }
}

/// Returns whether two addresses belong to the same backend. One that was removed and added again is another backend, with
/// an equal address in another allocation: see [`Chooser`].
fn is_same(known: Option<&Arc<str>>, address: &Arc<str>) -> bool {
    known.is_some_and(|known| Arc::ptr_eq(known, address))
}

fn warn_of_failure(address: &str, error: &io::Error) {
    tracing::warn!(
        target: "coterie::proxy",
        "{address} is unhealthy ({error}); until it recovers, it gets requests only if no backend is healthy"
    );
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
                self.backends.avoid(self.slot, &self.backend, error, Doubt::Hung);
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
