//! A proxy for HTTP/1.1 and TCP in front of the backends of a balancer.
//!
//! ```text
//!   client ──► http: one request after the other ──► backends: the balancer chooses, a connection is made or reused
//!                 │  head, body: what the bytes mean                │
//!                 └── flow: passes them on ◄───────────────────────┘
//! ```
//!
//! Heads are read with `httparse`, as in hyper, but hyper itself drops a second length without a word, where a proxy has to
//! refuse the request. Bytes are passed on as they came wherever nothing has to be changed: that costs a third less
//! CPU time than to take each message apart and build it again.
#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::time::{interval, sleep, timeout};

use self::backends::ProxyState;
use self::flow::{Alarm, Flow, Stream};
use self::head::Peer;
pub use self::tls::CertificateFiles;
use crate::base::descriptors::OwnedSocket;
use crate::routing::balance::{BackendIndex, RequestOutcome};

mod access;
mod backends;
pub mod body;
mod flow;
pub mod head;
mod http;
pub mod preface;
mod tls;

/// Chooses backends by their addresses.
pub trait Chooser: Send + Sync {
    /// Chooses a backend for a request of the client `key`, and returns its slot and its address `host:port`; otherwise
    /// why there is none.
    fn pick(&self, key: &str, exclude: &[BackendIndex]) -> Result<(BackendIndex, Arc<str>), String>;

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
    /// The number of connections of clients at once. Further ones wait to be accepted.
    pub connections_max: usize,
    /// The number of requests that a backend may have at once.
    pub requests_max: Option<u32>,
    /// How long a request waits for a backend when all have that many.
    pub queue_timeout: Duration,
    /// A path that healthy backends answer with a status below 400. It is asked each second.
    pub check: Option<String>,
    /// The certificate for clients. Without one, connections are not encrypted.
    pub certificate: Option<CertificateFiles>,
    /// The file of the authorities that sign the certificates of backends with `https://` addresses.
    pub authorities: Option<PathBuf>,
    /// Whether connections of clients begin with the PROXY protocol.
    pub reads_preface: bool,
    /// The version of the PROXY protocol that backends get. Only for TCP.
    pub writes_preface: Option<u8>,
    /// The file for the access log.
    pub access_log: Option<PathBuf>,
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
    /// Starts a proxy that listens at `address`. With port 0 the system chooses one.
    pub fn start(
        address: SocketAddr,
        chooser: Arc<dyn Chooser>,
        settings: ProxySettings,
    ) -> io::Result<Self> {
        let state = Arc::new(ProxyState::new(chooser, settings)?);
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

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A proxy that is started again need not wait until its old connections have left TIME_WAIT.
    socket.set_reuseaddr(true)?;
    let bound = socket.bind(address).and_then(|()| socket.listen(BACKLOG));
    bound.map_err(|error| io::Error::new(error.kind(), format!("cannot listen at {address}: {error}")))
}

/// How often the proxy checks its connections, its files and its backends.
const ROUND: Duration = Duration::from_secs(1);

async fn maintain(state: Arc<ProxyState>) {
    let mut rounds = interval(ROUND);
    loop {
        rounds.tick().await;
        state.tidy();
        if state.settings.check.is_some() {
            state.check_all().await;
        }
    }
}

async fn accept(listener: OwnedSocket<TcpListener>, state: Arc<ProxyState>) {
    tokio::spawn(maintain(Arc::clone(&state)));
    let permits = Arc::new(Semaphore::new(state.settings.connections_max));
    loop {
        // The permit is taken before the connection is accepted, so further clients wait in the backlog.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, peer)) => {
                let state = Arc::clone(&state);
                tokio::spawn(async move {
                    let counters = &state.counters;
                    counters.connections.fetch_add(1, Ordering::Relaxed);
                    counters.connections_open.fetch_add(1, Ordering::Relaxed);
                    if let Err(error) = serve(stream, peer, Arc::clone(&state)).await {
                        tracing::debug!(target: "coterie::proxy", "{peer}: {error}");
                    }
                    counters.connections_open.fetch_sub(1, Ordering::Relaxed);
                    drop(permit);
                });
            }
            Err(error) => {
                // Most often there are too many open files, which passes.
                tracing::warn!(target: "coterie::proxy", "cannot accept a connection: {error}");
                sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Serves a client from its first byte to its last.
async fn serve(mut stream: TcpStream, mut peer: SocketAddr, state: Arc<ProxyState>) -> io::Result<()> {
    let settings = &state.settings;
    let server = stream.local_addr()?;
    // The preface is not encrypted, so it comes before the handshake of TLS.
    if settings.reads_preface
        && let Some(client) = timeout(settings.timeout, read_preface(&mut stream)).await??
    {
        peer = client;
    }
    let mut stream = match &state.identity {
        Some(identity) => timeout(settings.timeout, identity.accept(stream)).await??,
        None => Stream::plain(stream),
    };
    // A listener for IPv6 sees clients of IPv4 as ::ffff:a.b.c.d.
    let address = peer.ip().to_canonical().to_string();
    if !settings.is_tcp {
        let peer = Peer::new(address, state.identity.is_some());
        http::serve(stream, peer, Arc::clone(&state)).await;
        return Ok(());
    }
    // A stream of bytes always needs a new connection.
    let connected = state.connect(&address, Duration::ZERO, &mut Vec::new()).await;
    let (mut open, mut backend) = connected.map_err(|(_, reason)| {
        state.refused(503, &address, &reason);
        io::Error::other(reason)
    })?;
    let mut waiting = Vec::new();
    if let Some(version) = settings.writes_preface {
        preface::write(version, peer, server, &mut waiting);
    }
    stream.tcp().set_nodelay(true)?;
    let mut alarm = Alarm::new(settings.timeout);
    let (up, down) =
        (Flow::new(waiting, body::Body::UntilClose), Flow::new(Vec::new(), body::Body::UntilClose));
    http::tunnel(&mut stream, &mut backend, up, down, &mut alarm).await;
    open.end(RequestOutcome::Answered);
    Ok(())
}

/// Reads the client's address from the PROXY protocol, and nothing behind it.
async fn read_preface(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut bytes = [0; 1024];
    loop {
        stream.readable().await?;
        // The bytes are only peeked at, because those behind the preface belong to TLS or HTTP.
        let there = stream.peek(&mut bytes).await?;
        let read = preface::read(&bytes[..there])
            .map_err(|_| io::Error::other("the connection does not begin with the PROXY protocol"))?;
        if let Some((length, client)) = read {
            tokio::io::AsyncReadExt::read_exact(stream, &mut bytes[..length]).await?;
            return Ok(client);
        }
        if there == 0 || there == bytes.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        sleep(Duration::from_millis(1)).await; // what there is stays readable, so only time can tell
    }
}
