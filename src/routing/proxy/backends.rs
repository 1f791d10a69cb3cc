//! Connections to backends: which one a request gets, which are idle, and which backends do not answer.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsConnector;

use super::access::AccessLog;
use super::flow::Stream;
use super::tls::{self, Identity};
use super::{Chooser, ProxyCounters, ProxySettings, head};
use crate::routing::balance::{BackendIndex, RequestOutcome};

/// How long after its last use a connection still gets requests that must not be sent twice. A backend may close an idle
/// connection at any moment, and then nobody knows whether it has seen the request.
pub(super) const FRESH: Duration = Duration::from_millis(500);
/// How long an idle connection is kept. Most servers close theirs earlier.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);
/// How often a backend that did not answer is tried again.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long a backend gets no requests that has accepted one and then said nothing. Its system accepts connections for it,
/// so these say nothing about it.
const HUNG_PAUSE: Duration = Duration::from_secs(10);
/// What a request adds to the budget for repeated requests, and what one of those costs: one in five may be repeated.
const INCOME: i64 = 1;
const COST: i64 = 5;
const BUDGET_MAX: i64 = 500;

/// How long a backend may take to answer the request for its health.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Why there is no backend now.
struct NoChoice {
    reason: String,
    /// Whether there might be one when a request has ended.
    is_busy: bool,
}

/// What the tasks of a proxy share.
pub(super) struct ProxyState {
    chooser: Arc<dyn Chooser>,
    pub(super) settings: ProxySettings,
    /// The backends that could not be connected to, until they can.
    silent: Mutex<BTreeMap<BackendIndex, Arc<str>>>,
    /// The number of these, so that most requests need not look.
    silent_count: AtomicUsize,
    /// The idle connections, by slot.
    idle: Mutex<Vec<IdleConnections>>,
    /// The number of open requests of each backend. Counted only if there is a limit.
    busy: Mutex<Vec<u32>>,
    /// Told when a request has ended, for those that wait for a backend.
    freed: Notify,
    pub(super) is_closing: AtomicBool,
    budget: AtomicI64,
    pub(super) identity: Option<Identity>,
    connector: Option<TlsConnector>,
    pub(super) log: Option<AccessLog>,
    pub(super) counters: ProxyCounters,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What is behind these locks is whole between two statements.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ProxyState {
    pub(super) fn new(chooser: Arc<dyn Chooser>, settings: ProxySettings) -> io::Result<Self> {
        Ok(Self {
            chooser,
            silent: Mutex::default(),
            silent_count: AtomicUsize::new(0),
            idle: Mutex::default(),
            busy: Mutex::default(),
            freed: Notify::new(),
            is_closing: AtomicBool::new(false),
            budget: AtomicI64::new(BUDGET_MAX / 2),
            identity: settings.certificate.clone().map(Identity::new).transpose()?,
            connector: settings.authorities.as_deref().map(tls::connector).transpose()?,
            log: settings.access_log.clone().map(AccessLog::new).transpose()?,
            counters: ProxyCounters::default(),
            settings,
        })
    }

    /// Chooses a backend. Those that do not answer are chosen only if there is no other one.
    fn choose(&self, key: &str, failed: &[BackendIndex]) -> Result<(BackendIndex, Arc<str>), NoChoice> {
        let mut avoided = failed.to_vec();
        if let Some(limit) = self.settings.requests_max {
            let busy = locked(&self.busy);
            let full = busy.iter().enumerate().filter(|(_, open)| **open >= limit);
            avoided.extend(full.map(|(slot, _)| slot as BackendIndex));
        }
        // Waiting can help only if some backend was left out for being full.
        let is_busy = avoided.len() > failed.len();
        let choice = if self.silent_count.load(Ordering::Relaxed) > 0 {
            let others = avoided.len();
            avoided.extend(locked(&self.silent).keys());
            let choice = self.chooser.pick(key, &avoided);
            avoided.truncate(others);
            // A backend that did not answer may be back already, which is better than a certain failure.
            choice.or_else(|_| self.chooser.pick(key, &avoided))
        } else {
            self.chooser.pick(key, &avoided)
        };
        if let Ok((slot, _)) = &choice
            && self.settings.requests_max.is_some()
        {
            let mut busy = locked(&self.busy);
            let slot = *slot as usize;
            if busy.len() <= slot {
                busy.resize(slot + 1, 0);
            }
            busy[slot] += 1;
        }
        choice.map_err(|reason| NoChoice { reason, is_busy })
    }

    /// Chooses a backend. If all have as many requests as they may, waits until one has ended.
    async fn choose_in_time(
        &self,
        key: &str,
        failed: &[BackendIndex],
    ) -> Result<(BackendIndex, Arc<str>), String> {
        // One deadline for all rounds: another request may take the place that this one was woken for.
        let until = Instant::now() + self.settings.queue_timeout;
        loop {
            let freed = self.freed.notified();
            match self.choose(key, failed) {
                Ok(choice) => return Ok(choice),
                Err(NoChoice { is_busy: false, reason }) => return Err(reason),
                Err(_) => timeout_at(until, freed)
                    .await
                    .map_err(|_| "all backends have as many requests as they may")?,
            }
        }
    }

    fn free(&self, slot: BackendIndex) {
        if self.settings.requests_max.is_some() {
            if let Some(open) = locked(&self.busy).get_mut(slot as usize) {
                *open = open.saturating_sub(1);
            }
            self.freed.notify_one();
        }
    }

    /// Connects to a backend, encrypted if its address says so.
    async fn dial(&self, address: &str) -> io::Result<Stream> {
        let connecting = async {
            let (secure, authority) = match address.split_once("://") {
                Some((scheme, authority)) => (scheme == "https", authority.trim_end_matches('/')),
                None => (false, address),
            };
            let stream = TcpStream::connect(authority).await?;
            stream.set_nodelay(true)?;
            match &self.connector {
                Some(connector) if secure => {
                    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
                    tls::connect(connector, host, stream).await
                }
                _ if secure => Err(io::Error::other("the proxy has no file of authorities")),
                _ => Ok(Stream::plain(stream)),
            }
        };
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "no connection in time");
        timeout(self.settings.connect_timeout, connecting).await.unwrap_or_else(|_| Err(silent()))
    }

    /// Checks whether a backend is ready: it accepts a connection, and answers the request for health if there is one.
    async fn check(&self, address: &str) -> io::Result<()> {
        let mut stream = self.dial(address).await?;
        let Some(path) = &self.settings.check else { return Ok(()) };
        let host = address.split_once("://").map_or(address, |(_, authority)| authority);
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let asking = async {
            stream.write_all(request.as_bytes()).await?;
            let mut reply = Vec::new();
            while stream.read_buf(&mut reply).await? > 0 {
                match head::response(&reply, false).map_err(io::Error::other)? {
                    Some(response) if response.status < 400 => return Ok(()),
                    Some(response) => {
                        return Err(io::Error::other(format!("{path} answers {}", response.status)));
                    }
                    None => {}
                }
            }
            Err(io::ErrorKind::UnexpectedEof.into())
        };
        let late = || io::Error::new(io::ErrorKind::TimedOut, format!("{path} does not answer"));
        timeout(CHECK_TIMEOUT, asking).await.unwrap_or_else(|_| Err(late()))
    }

    /// Checks all backends that get requests, if the user has asked for it.
    pub(super) async fn check_all(self: &Arc<Self>) {
        let mut checks = JoinSet::new(); // at once, so that one that hangs holds up no other
        for (slot, address) in self.chooser.addresses() {
            if !locked(&self.silent).contains_key(&slot) {
                let state = Arc::clone(self);
                checks.spawn(async move {
                    if let Err(error) = state.check(&address).await {
                        state.avoid(slot, &address, &error, Duration::ZERO);
                    }
                });
            }
        }
        checks.join_all().await;
    }

    /// Keeps requests away from a backend for `pause`, and then until it can be connected to.
    fn avoid(self: &Arc<Self>, slot: BackendIndex, address: &Arc<str>, error: &io::Error, pause: Duration) {
        let mut silent = locked(&self.silent);
        // A task checks this backend already. A slot may have got another backend, so the address counts,
        // too.
        if silent.insert(slot, Arc::clone(address)).is_some_and(|other| other == *address) {
            return;
        }
        self.silent_count.store(silent.len(), Ordering::Relaxed);
        drop(silent);
        tracing::warn!(target: "coterie::proxy", "{address} does not answer ({error}); it gets no requests until it does");
        let (state, address) = (Arc::clone(self), Arc::clone(address));
        tokio::spawn(async move {
            sleep(pause).await;
            loop {
                sleep(CHECK_INTERVAL).await;
                // The task also ends when the backend was removed, which may never answer again.
                let is_ours = state.chooser.addresses().contains(&(slot, Arc::clone(&address)));
                let answers = is_ours && state.check(&address).await.is_ok();
                if !is_ours || answers {
                    let mut silent = locked(&state.silent);
                    // The entry may be that of a later backend in the same slot, which has its own task.
                    if silent.get(&slot) == Some(&address) {
                        silent.remove(&slot);
                    }
                    state.silent_count.store(silent.len(), Ordering::Relaxed);
                    if answers {
                        tracing::info!(target: "coterie::proxy", "{address} answers again");
                    }
                    return;
                }
            }
        });
    }
}

/// The idle connections to the backend in a slot. The last one used is the first to be used again.
#[derive(Default)]
struct IdleConnections {
    address: Option<Arc<str>>,
    streams: Vec<(Stream, Instant)>,
}

/// A request that a backend has. If it is dropped, the balancer learns that nobody knows how it ended.
pub(super) struct OpenRequest {
    state: Arc<ProxyState>,
    pub(super) slot: BackendIndex,
    pub(super) address: Arc<str>,
    began: Instant,
    is_open: bool,
    /// Whether the connection has served other requests before.
    pub(super) is_reused: bool,
}

impl OpenRequest {
    /// Keeps further requests away from the backend for a while, because it has accepted this one and then said nothing.
    pub(super) fn avoid_hung(&self, error: &io::Error) {
        self.state.avoid(self.slot, &self.address, error, HUNG_PAUSE);
    }

    pub(super) fn end(&mut self, outcome: fn(Duration) -> RequestOutcome) {
        // `drop` calls this, too, and the balancer must learn of each request only once.
        if std::mem::replace(&mut self.is_open, false) {
            self.state.counters.requests_open.fetch_sub(1, Ordering::Relaxed);
            self.state.free(self.slot);
            self.state.chooser.done(self.slot, outcome(self.began.elapsed()));
        }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.end(RequestOutcome::Abandoned);
    }
}

/// What the connections of clients ask for.
impl ProxyState {
    /// Returns whether one more request may be sent twice. Without a limit, an overloaded service would get even more
    /// requests.
    pub(super) fn may_repeat(&self) -> bool {
        let may = self.budget.fetch_sub(COST, Ordering::Relaxed) >= COST;
        if may {
            self.counters.repeated.fetch_add(1, Ordering::Relaxed);
        } else {
            self.budget.fetch_add(COST, Ordering::Relaxed);
        }
        may
    }

    /// Chooses a backend for a request, and connects to it, or takes a connection that was used at most `age_max` ago.
    /// Backends that cannot be connected to are added to `failed`.
    /// Returns the status and the reason if there is none.
    pub(super) async fn connect(
        self: &Arc<Self>,
        key: &str,
        age_max: Duration,
        failed: &mut Vec<BackendIndex>,
    ) -> Result<(OpenRequest, Stream), (u16, String)> {
        self.counters.requests.fetch_add(1, Ordering::Relaxed);
        // The cap keeps a long quiet time from saving up for a flood of repeated requests.
        if self.budget.load(Ordering::Relaxed) < BUDGET_MAX {
            self.budget.fetch_add(INCOME, Ordering::Relaxed);
        }
        let mut errors = Vec::new();
        loop {
            let (slot, address) = self
                .choose_in_time(key, failed)
                .await
                .map_err(|reason| if errors.is_empty() { (503, reason) } else { (502, errors.join("; ")) })?;
            self.counters.requests_open.fetch_add(1, Ordering::Relaxed);
            let mut open = OpenRequest {
                state: Arc::clone(self),
                slot,
                address,
                began: Instant::now(),
                is_open: true,
                is_reused: false,
            };
            if let Some(stream) = self.idle(&open, age_max) {
                open.is_reused = true;
                return Ok((open, stream));
            }
            match self.dial(&open.address).await {
                Ok(stream) => return Ok((open, stream)),
                // Nothing was sent, so any request may go to the next backend, without cost to the budget.
                Err(error) => {
                    open.end(RequestOutcome::Failed);
                    self.avoid(slot, &open.address, &error, Duration::ZERO);
                    errors.push(format!("{}: {error}", open.address));
                    failed.push(slot);
                }
            }
        }
    }

    /// Returns an idle connection to the backend of `open`, if there is one that it has not closed.
    fn idle(&self, open: &OpenRequest, age_max: Duration) -> Option<Stream> {
        let mut idle = locked(&self.idle);
        let connections = idle.get_mut(open.slot as usize)?;
        // The slot of a removed backend may have gone to another one.
        if connections.address.as_ref() != Some(&open.address) {
            *connections = IdleConnections::default();
        }
        let (_, used) = connections.streams.last()?;
        if open.began.duration_since(*used) > age_max {
            connections.streams.clear(); // the others are older
        }
        std::iter::from_fn(|| connections.streams.pop()).map(|(stream, _)| stream).find(Stream::is_quiet)
    }

    /// Keeps a connection for the next request to the same backend.
    pub(super) fn keep(&self, open: &OpenRequest, stream: Stream) {
        let mut idle = locked(&self.idle);
        let slot = open.slot as usize;
        if idle.len() <= slot {
            idle.resize_with(slot + 1, IdleConnections::default);
        }
        let connections = &mut idle[slot];
        if connections.address.as_ref() != Some(&open.address) {
            *connections = IdleConnections { address: Some(Arc::clone(&open.address)), streams: Vec::new() };
        }
        connections.streams.push((stream, Instant::now()));
    }

    /// Does what is due each second: closes the connections that their backends have closed, or that were not used for
    /// long, writes the access log, and reads a new certificate.
    pub(super) fn tidy(&self) {
        if let Some(log) = &self.log {
            log.flush();
        }
        if let Some(identity) = &self.identity {
            identity.refresh();
        }
        for connections in locked(&self.idle).iter_mut() {
            connections.streams.retain(|(stream, used)| used.elapsed() < IDLE_MAX && stream.is_quiet());
        }
    }

    /// Counts a request that got no response of a backend, and logs why.
    pub(super) fn refused(&self, status: u16, client: &str, reason: &str) {
        self.counters.refused.fetch_add(1, Ordering::Relaxed);
        // Any client can cause these, and could fill the log with them.
        if status < 500 {
            tracing::debug!(target: "coterie::proxy", "answered {status} to {client}: {reason}");
        } else {
            tracing::warn!(target: "coterie::proxy", "answered {status} to {client}: {reason}");
        }
    }
}
