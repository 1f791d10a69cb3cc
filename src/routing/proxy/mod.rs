//! A proxy for HTTP/1.1 and TCP in front of the backends of a balancer.
//!
//! ```text
//!   client ──► http: one request after the other ──► routes ──► backends: the balancer chooses
//!          │      │  head, body: what the bytes mean               │
//!          └► tcp │  spool: a body that is collected first      endpoints: a connection is made or reused
//!              └──┴─ flow: passes the bytes on ◄───────────────────┘
//! ```
//!
//! Heads are read with `httparse`, as in hyper, but hyper itself drops a second length without a word, where a proxy has to
//! refuse the request. Bytes are passed on as they came wherever nothing has to be changed: that costs a third less
//! CPU time than to take each message apart and build it again.
#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use self::access::AccessLog;
use self::admission::Admission;
use self::backends::Backends;
use self::endpoints::Dialer;
use self::head::{Peer, RequestHead};
pub use self::routes::{ProxyRoute, Stickiness, TrustedProxies, normalized};
use self::stream::Stream;
pub use self::tls::CertificateFiles;
use self::tls::{Connector, Identity};
use crate::base::descriptors::{MarkedDescriptor, OwnedSocket};
use crate::routing::balance::{BackendIndex, RequestOutcome};

mod access;
mod admission;
mod backends;
pub mod body;
mod endpoints;
mod flow;
pub mod head;
mod http;
pub mod preface;
mod routes;
mod spool;
mod stream;
mod tcp;
mod tls;

/// Chooses backends by their addresses.
///
/// A backend's address is the same allocation for as long as the backend is in service, and a new one if it is added again.
pub trait Chooser: Send + Sync {
    /// Chooses a backend for a request of the client `key`, and returns its slot and its address `host:port`; otherwise
    /// why there is none.
    fn pick(&self, key: &str, exclude: &[BackendIndex]) -> Result<(BackendIndex, Arc<str>), String>;

    /// Chooses as [`Chooser::pick`] does, but also among the backends that are ejected or warm up.
    fn pick_despite_ejection(
        &self,
        key: &str,
        exclude: &[BackendIndex],
    ) -> Result<(BackendIndex, Arc<str>), String>;

    /// Records the end of a request.
    fn done(&self, slot: BackendIndex, outcome: RequestOutcome);

    /// Returns the backends in service.
    fn addresses(&self) -> Vec<(BackendIndex, Arc<str>)>;
}

/// The settings of a proxy.
#[derive(Clone, Debug)]
pub struct ProxySettings {
    /// Whether to pass bytes on whatever they mean, instead of requests.
    pub is_tcp: bool,
    /// How long a client or a backend may be silent when the other end waits for it.
    pub timeout: Duration,
    /// How long a backend may take to accept a connection.
    pub connect_timeout: Duration,
    /// The number of connections of clients at once. A further one replaces an idle one, or waits.
    pub connections_max: usize,
    /// The number of requests that a backend may have at once.
    pub requests_max: Option<u32>,
    /// How long a request waits for a backend when all have that many.
    pub queue_timeout: Duration,
    /// What each backend is asked each second.
    pub check: Option<HealthCheck>,
    /// The greatest length of a request's body, if bodies are collected before a backend gets them.
    pub buffer_max: Option<u64>,
    /// The proxies in front of this one, whose word about a client counts.
    pub trusted_proxies: Option<TrustedProxies>,
    /// The key of a request, if it is not the client's address.
    pub stickiness: Option<Stickiness>,
    /// The certificate for clients. Without one, connections are not encrypted.
    pub certificate: Option<CertificateFiles>,
    /// The file of the authorities that sign the certificates of backends with `https://` addresses.
    pub authorities: PathBuf,
    /// Whether that file is read at the start, and not only when a backend needs it.
    pub needs_authorities: bool,
    /// The protocols that such backends are offered (ALPN) if the client offers none. Only for TCP.
    pub backend_protocols: Vec<Vec<u8>>,
    /// Whether connections of clients begin with the PROXY protocol.
    pub reads_preface: bool,
    /// The version of the PROXY protocol that backends get. Only for TCP.
    pub writes_preface: Option<u8>,
    /// The file for the access log.
    pub access_log: Option<PathBuf>,
}

/// The request for the health of a backend.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    /// The path.
    pub path: String,
    /// The field `Host`; by default the backend's address.
    pub host: Option<String>,
    /// The status of a healthy backend; by default any below 400.
    pub status: Option<u16>,
}

/// What a proxy has done so far.
#[derive(Debug, Default)]
pub struct ProxyCounters {
    /// The number of connections of clients.
    pub connections: AtomicU64,
    /// Those that are open.
    pub connections_open: AtomicU64,
    /// The number of requests.
    pub requests: AtomicU64,
    /// Those that have not ended.
    pub requests_open: AtomicU64,
    /// How many were sent to a second backend because the first one did not answer.
    pub repeated: AtomicU64,
    /// How many the proxy has answered itself, because of the request or because no backend did.
    pub refused: AtomicU64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Serving,
    /// Open requests end, and no others begin.
    Ending,
    Over,
}

/// A running proxy. Dropping it closes it at once.
pub struct Proxy {
    address: SocketAddr,
    state: Arc<ProxyState>,
    stop: watch::Sender<Stage>,
    thread: Option<JoinHandle<()>>,
}

/// How many connections may wait to be accepted.
const BACKLOG: u32 = 4096;

impl Proxy {
    /// Starts a proxy that listens at `address`. With port 0 the system chooses one. `chooser` gets the requests
    /// that belong to none of the `routes`.
    pub fn start(
        address: SocketAddr,
        chooser: Arc<dyn Chooser>,
        routes: Vec<(ProxyRoute, Arc<dyn Chooser>)>,
        settings: ProxySettings,
    ) -> io::Result<Self> {
        let state = Arc::new(ProxyState::new(chooser, routes, settings)?);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        // A listener must be created inside its runtime. It is done on this thread, so that the caller gets
        // the error.
        let listener = OwnedSocket::new(runtime.block_on(async { listen(address) })?);
        let address = listener.local_addr()?;
        // As a task, because between two tasks the runtime need not look for events of the network.
        let accepting = runtime.spawn(accept(listener, Arc::clone(&state)));
        let (stop, mut stopped) = watch::channel(Stage::Serving);
        let thread = thread::Builder::new().name("coterie-proxy".to_owned()).spawn(move || {
            let _ = runtime.block_on(stopped.wait_for(|stage| *stage != Stage::Serving));
            // This closes the listener. The tasks of the connections go on while the runtime runs.
            accepting.abort();
            let _ = runtime.block_on(stopped.wait_for(|stage| *stage == Stage::Over));
            // Does not wait for blocking work, such as the lookup of a host name.
            runtime.shutdown_background();
        })?;
        Ok(Self { address, state, stop, thread: Some(thread) })
    }

    /// Returns the address at which the proxy listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns what the proxy has done so far.
    pub fn counters(&self) -> &ProxyCounters {
        &self.state.counters
    }

    /// Returns the number of clients that have connected, and whose first request has not arrived yet.
    pub fn newcomers(&self) -> u64 {
        self.state.newcomers.load(Ordering::Relaxed)
    }

    /// Takes no more connections, and no further requests on the open ones.
    pub fn refuse_more(&self) {
        self.state.is_closing.store(true, Ordering::Relaxed);
        let _ = self.stop.send(Stage::Ending);
    }
}

impl Drop for Proxy {
    /// Ends all connections and the thread.
    fn drop(&mut self) {
        let _ = self.stop.send(Stage::Over);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// What the tasks of a proxy share.
struct ProxyState {
    dialer: Arc<Dialer>,
    backends: Arc<Backends>,
    /// In the order of their precedence.
    routes: Vec<(ProxyRoute, Arc<Backends>)>,
    admission: Admission,
    newcomers: AtomicU64,
    is_closing: AtomicBool,
    alpn_warnings: Throttle,
    has_warned_of_chunks: AtomicBool,
    identity: Option<Identity>,
    log: Option<AccessLog>,
    counters: ProxyCounters,
}

impl ProxyState {
    fn new(
        chooser: Arc<dyn Chooser>,
        mut routes: Vec<(ProxyRoute, Arc<dyn Chooser>)>,
        settings: ProxySettings,
    ) -> io::Result<Self> {
        let connector = Connector::new(settings.authorities.clone());
        if settings.needs_authorities {
            connector.config()?;
        }
        let dialer = Arc::new(Dialer { settings, connector });
        routes.sort_by_key(|(route, _)| std::cmp::Reverse(route.precedence()));
        Ok(Self {
            backends: Backends::new(chooser, &dialer),
            routes: routes
                .into_iter()
                .map(|(route, chooser)| (route, Backends::new(chooser, &dialer)))
                .collect(),
            admission: Admission::new(dialer.settings.connections_max),
            newcomers: AtomicU64::new(0),
            is_closing: AtomicBool::new(false),
            alpn_warnings: Throttle::default(),
            has_warned_of_chunks: AtomicBool::new(false),
            identity: dialer.settings.certificate.clone().map(Identity::new).transpose()?,
            log: dialer.settings.access_log.clone().map(AccessLog::new).transpose()?,
            counters: ProxyCounters::default(),
            dialer,
        })
    }

    fn settings(&self) -> &ProxySettings {
        &self.dialer.settings
    }

    fn all_backends(&self) -> impl Iterator<Item = &Arc<Backends>> {
        self.routes.iter().map(|(_, backends)| backends).chain([&self.backends])
    }

    fn backends_for(&self, request: &RequestHead, head: &[u8]) -> &Arc<Backends> {
        if self.routes.is_empty() {
            return &self.backends;
        }
        let (host, target) = request.destination(head);
        let path = normalized(target);
        self.routes
            .iter()
            .find(|(route, _)| route.matches(host, &path))
            .map_or(&self.backends, |(_, backends)| backends)
    }

    fn begin_request(&self) -> Counted<'_> {
        Counted::new(&self.counters.requests, &self.counters.requests_open)
    }

    /// Counts a request that got no response of a backend, and logs why.
    fn refused(&self, Failure { status, reason, .. }: &Failure, client: &str) {
        self.counters.refused.fetch_add(1, Ordering::Relaxed);
        // Any client can cause these, and could fill the log with them.
        if matches!(status, ..500 | 505) {
            tracing::debug!(target: "coterie::proxy", "answered {status} to {client}: {reason}");
        } else {
            tracing::warn!(target: "coterie::proxy", "answered {status} to {client}: {reason}");
        }
    }

    /// Warns once if the response to a chunked request comes from a server of WSGI, which knows only bodies with a length.
    fn warn_of_chunks(&self, response: &[u8], backend: &str) {
        let is_wsgi = |server: &[u8]| server.starts_with(b"gunicorn") || server.starts_with(b"WSGIServer");
        if self.settings().buffer_max.is_none()
            && head::values(response, "server").any(is_wsgi)
            && !self.has_warned_of_chunks.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                target: "coterie::proxy",
                "{backend} got a body in chunks, which Django under WSGI reads as empty; set buffer_requests (--buffer-requests)"
            );
        }
    }
}

/// Counts a connection or a request as open until it is dropped.
struct Counted<'a>(&'a AtomicU64);

impl<'a> Counted<'a> {
    fn new(all: &AtomicU64, open: &'a AtomicU64) -> Self {
        all.fetch_add(1, Ordering::Relaxed);
        Self::open(open)
    }

    fn open(open: &'a AtomicU64) -> Self {
        open.fetch_add(1, Ordering::Relaxed);
        Self(open)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Limits a warning whose cause may last to one a minute.
#[derive(Default)]
struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    fn allows(&self) -> bool {
        let (mut last, now) = (locked(&self.0), Instant::now());
        let is_due = last.is_none_or(|last| now - last >= Duration::from_secs(60));
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}

/// Why a request gets no response of a backend.
struct Failure {
    status: u16,
    reason: String,
    /// The backend that had the request.
    backend: Option<Arc<str>>,
}

impl Failure {
    /// The status in the access log of a request whose client has left, as in nginx.
    const GONE: u16 = 499;

    fn new(status: u16, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into(), backend: None }
    }

    fn gone() -> Self {
        Self::new(Self::GONE, "")
    }

    fn is_gone(&self) -> bool {
        self.status == Self::GONE
    }

    fn at(self, backend: &Arc<str>) -> Self {
        Self { backend: Some(Arc::clone(backend)), ..self }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // What is behind these locks is whole between two statements.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A proxy that is started again need not wait until its old connections have left TIME_WAIT.
    socket.set_reuseaddr(true)?;
    // Connections inherit this. Otherwise the system may hold the end of a response back until the client has confirmed its start.
    socket.set_nodelay(true)?;
    let bound = socket.bind(address).and_then(|()| socket.listen(BACKLOG));
    bound.map_err(|error| io::Error::new(error.kind(), format!("cannot listen at {address}: {error}")))
}

/// How often the proxy checks its connections, its files and its backends.
const ROUND: Duration = Duration::from_secs(1);

async fn maintain(state: Arc<ProxyState>) {
    let mut rounds = interval(ROUND);
    loop {
        rounds.tick().await;
        if let Some(identity) = &state.identity {
            identity.refresh();
        }
        state.all_backends().for_each(|backends| backends.tidy());
    }
}

async fn check(backends: Arc<Backends>) {
    let mut rounds = interval(ROUND);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        backends.check_all().await;
    }
}

async fn accept(listener: OwnedSocket<TcpListener>, state: Arc<ProxyState>) {
    tokio::spawn(maintain(Arc::clone(&state)));
    if state.settings().check.is_some() {
        for backends in state.all_backends() {
            tokio::spawn(check(Arc::clone(backends)));
        }
    }
    let warnings = Throttle::default();
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let mut permit = state.admission.try_admit();
                if permit.is_none() {
                    // This client waits here, and further ones in the backlog.
                    let _mark = MarkedDescriptor::of(&stream);
                    permit = state.admission.make_room().await;
                }
                let state = Arc::clone(&state);
                tokio::spawn(async move {
                    let newcomer = Counted::open(&state.newcomers);
                    let _open = Counted::new(&state.counters.connections, &state.counters.connections_open);
                    if let Err(error) = serve(stream, peer, &state, newcomer).await {
                        tracing::debug!(target: "coterie::proxy", "{peer}: {error}");
                    }
                    drop(permit);
                });
            }
            Err(error) => {
                // Most often there are too many open files, which passes.
                if warnings.allows() {
                    tracing::warn!(target: "coterie::proxy", "cannot accept a connection: {error}; this is logged at most once a minute");
                }
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Serves a client from its first byte to its last.
async fn serve(
    mut stream: TcpStream,
    peer: SocketAddr,
    state: &ProxyState,
    newcomer: Counted<'_>,
) -> io::Result<()> {
    let settings = state.settings();
    // The preface is not encrypted, so it comes before the handshake of TLS. What only some proxies do is boxed, so that it
    // does not add to the memory of each connection.
    let mut ends = None;
    if settings.reads_preface {
        ends = Box::pin(timeout(settings.timeout, read_preface(&mut stream))).await??;
    }
    if settings.is_tcp {
        let ends = ends.map_or_else(|| stream.local_addr().map(|server| (peer, server)), Ok)?;
        return Box::pin(tcp::serve(stream, ends, state, newcomer)).await;
    }
    let stream = match &state.identity {
        Some(identity) => Box::pin(timeout(settings.timeout, identity.accept(stream))).await??,
        None => Stream::plain(stream),
    };
    // A listener for IPv6 sees clients of IPv4 as ::ffff:a.b.c.d.
    let address = ends.map_or(peer, |(client, _)| client).ip().to_canonical();
    let is_trusted = settings.trusted_proxies.as_ref().map(|proxies| proxies.contains(address));
    let peer = Peer::new(&address.to_string(), state.identity.is_some(), is_trusted);
    http::serve(stream, peer, state, newcomer).await;
    Ok(())
}

/// Reads the PROXY protocol, and nothing behind it.
async fn read_preface(stream: &mut TcpStream) -> io::Result<Option<preface::Ends>> {
    let (mut bytes, mut block) = (Vec::new(), [0; 512]);
    loop {
        // The bytes are only peeked at first, because those behind the preface belong to TLS or HTTP.
        let (before, count) = (bytes.len(), stream.peek(&mut block).await?);
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.extend_from_slice(&block[..count]);
        let read = preface::read(&bytes)
            .map_err(|_| io::Error::other("the connection does not begin with the PROXY protocol"))?;
        stream.read_exact(&mut block[..read.map_or(count, |(length, _)| length - before)]).await?;
        if let Some((_, ends)) = read {
            return Ok(ends);
        }
    }
}
