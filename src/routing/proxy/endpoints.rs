//! One backend: the addresses of its name, new connections to them, and the idle ones.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::stream::Stream;
use super::tls::{self, Connector};
use super::{HealthCheck, ProxySettings, head, locked, preface};

/// How long after its last use a connection still gets requests that cannot be sent twice. A backend may close an idle
/// connection at any moment, and then nobody knows whether it has seen the request.
pub(super) const FRESH: Duration = Duration::from_millis(500);
/// How long an idle connection is kept. Most servers close theirs earlier.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);
/// How long an address that has failed gets no requests, if its backend has others.
const PAUSE: Duration = Duration::from_secs(10);
/// How often a name is looked up again. The system's resolver does not tell how long an answer holds.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// How long a backend may take to answer the request for its health, unless it may take longer to connect.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// Where a connection goes: to an IP address, or to the backend's Unix socket if `None`.
pub(super) type Target = Option<SocketAddr>;

/// What all connections to backends are made with.
pub(super) struct Dialer {
    pub(super) settings: ProxySettings,
    pub(super) connector: Connector,
}

/// How a connection to a backend begins.
#[derive(Clone, Copy)]
pub(super) struct Greeting<'a> {
    /// The PROXY protocol, which comes before the handshake of TLS.
    pub(super) preface: &'a [u8],
    /// The protocols that the handshake offers (ALPN); `None` for HTTP/1.1.
    pub(super) protocols: Option<&'a [Vec<u8>]>,
}

impl Greeting<'_> {
    pub(super) const HTTP: Self = Self { preface: &[], protocols: None };
}

pub(super) struct Backend {
    pub(super) address: Arc<str>,
    endpoints: Mutex<Endpoints>,
}

struct Endpoints {
    list: Vec<Endpoint>,
    turn: usize,
    /// When the name is looked up again; `None` if the backend has no name.
    lookup_due: Option<Instant>,
}

struct Endpoint {
    target: Target,
    /// The idle connections, and their last use. The last one used is the first to be used again.
    idle: Vec<(Stream, Instant)>,
    paused_until: Option<Instant>,
}

impl Endpoint {
    fn new(target: Target) -> Self {
        Self { target, idle: Vec::new(), paused_until: None }
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.paused_until.is_some_and(|until| now < until)
    }
}

/// Returns whether a connection has failed for a reason that says nothing about the backend: the proxy has too many open
/// files, or a client has asked for a protocol that the backend does not speak.
pub(super) fn is_blameless(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) || tls::refuses_protocol(error)
}

/// Returns the path of an address `unix:/path`.
fn socket_path(address: &str) -> Option<&str> {
    // A host may be named unix, too.
    address.strip_prefix("unix:").filter(|path| path.trim_end_matches('/').parse::<u16>().is_err())
}

fn authority(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, authority)| authority).trim_end_matches('/')
}

async fn within<T>(limit: Duration, late: &str, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, late)))
}

impl Backend {
    pub(super) fn new(address: Arc<str>) -> Self {
        let target = if socket_path(&address).is_some() {
            Some(None)
        } else {
            authority(&address).parse().ok().map(Some)
        };
        let lookup_due = target.is_none().then(|| Instant::now() + LOOKUP_INTERVAL);
        let list = target.map(Endpoint::new).into_iter().collect();
        Self { address, endpoints: Mutex::new(Endpoints { list, turn: 0, lookup_due }) }
    }

    /// Gives the turn to the next address, and returns a connection to it that was used at most `age_max` ago, if there is one.
    pub(super) fn next_idle(&self, now: Instant, age_max: Duration) -> Option<(Target, Stream)> {
        let Endpoints { list, turn, .. } = &mut *locked(&self.endpoints);
        let mut turns = (1..=list.len()).map(|step| (*turn + step) % list.len());
        let next = turns.clone().next()?;
        *turn = turns.find(|&index| !list[index].is_paused(now)).unwrap_or(next);
        let Endpoint { target, idle, .. } = &mut list[*turn];
        if now.duration_since(idle.last()?.1) >= age_max {
            idle.clear(); // the others are older
        }
        std::iter::from_fn(|| idle.pop())
            .find(|(stream, _)| stream.is_quiet())
            .map(|(stream, _)| (*target, stream))
    }

    /// Keeps a connection for the next request.
    pub(super) fn keep(&self, target: Target, stream: Stream) {
        if let Some(endpoint) = locked(&self.endpoints).list.iter_mut().find(|each| each.target == target) {
            endpoint.idle.push((stream, Instant::now()));
        }
    }

    /// Keeps requests away from an address for a while, or ends that. Returns whether any address is not paused.
    pub(super) fn set_paused(&self, target: Target, is_paused: bool) -> bool {
        let (list, now) = (&mut locked(&self.endpoints).list, Instant::now());
        if let Some(endpoint) = list.iter_mut().find(|each| each.target == target) {
            endpoint.paused_until = is_paused.then(|| now + PAUSE);
        }
        list.iter().any(|endpoint| !endpoint.is_paused(now))
    }

    /// Connects to the address whose turn it is, or else to any other one.
    pub(super) async fn connect(
        &self,
        dialer: &Dialer,
        greeting: Greeting<'_>,
    ) -> io::Result<(Target, Stream)> {
        let mut failure = io::Error::other("the name has no address");
        for target in self.targets(dialer).await? {
            match self.dial(target, dialer, greeting).await {
                Ok(stream) => {
                    // Otherwise, while all are paused, each turn of a dead address would add a connection to this one.
                    self.set_paused(target, false);
                    return Ok((target, stream));
                }
                Err(error) if is_blameless(&error) => return Err(error),
                Err(error) => failure = error,
            }
            self.set_paused(target, true);
        }
        Err(failure)
    }

    /// Checks all addresses at once. Succeeds if one accepts a connection, and answers the request for health if there is one.
    pub(super) async fn check(self: &Arc<Self>, dialer: &Arc<Dialer>) -> io::Result<()> {
        let mut checks = JoinSet::new();
        for target in self.targets(dialer).await? {
            let (backend, dialer) = (Arc::clone(self), Arc::clone(dialer));
            checks.spawn(async move {
                let result = backend.check_target(target, &dialer).await;
                if !result.as_ref().is_err_and(is_blameless) {
                    backend.set_paused(target, result.is_err());
                }
                result
            });
        }
        let results = checks.join_all().await;
        results
            .into_iter()
            .reduce(Result::or)
            .unwrap_or_else(|| Err(io::Error::other("the name has no address")))
    }

    /// Closes the connections that the backend has closed or that were not used for long, and looks its name up when due.
    pub(super) fn tidy(self: &Arc<Self>, has_check: bool) {
        let (mut endpoints, now) = (locked(&self.endpoints), Instant::now());
        for endpoint in &mut endpoints.list {
            endpoint.idle.retain(|(stream, used)| now - *used < IDLE_MAX && stream.is_quiet());
        }
        if endpoints.lookup_due.is_some_and(|due| due <= now) {
            endpoints.lookup_due = Some(now + LOOKUP_INTERVAL);
            let backend = Arc::clone(self);
            // If the lookup fails, the last addresses stay.
            tokio::spawn(async move { backend.look_up(LOOKUP_INTERVAL, has_check).await });
        }
    }

    /// Returns the addresses in the order in which they are tried.
    async fn targets(&self, dialer: &Dialer) -> io::Result<Vec<Target>> {
        if locked(&self.endpoints).list.is_empty() {
            self.look_up(dialer.settings.connect_timeout, false).await?;
        }
        let (endpoints, now) = (locked(&self.endpoints), Instant::now());
        let mut order: Vec<&Endpoint> =
            endpoints.list.iter().cycle().skip(endpoints.turn).take(endpoints.list.len()).collect();
        order.sort_by_key(|endpoint| endpoint.is_paused(now));
        Ok(order.iter().map(|endpoint| endpoint.target).collect())
    }

    /// Looks the name up. With `awaits_check`, a new address is paused until it passes the health check.
    async fn look_up(&self, limit: Duration, awaits_check: bool) -> io::Result<()> {
        let addresses =
            within(limit, "the name was not resolved in time", lookup_host(authority(&self.address))).await?;
        let targets: Vec<Target> = addresses.map(Some).collect();
        let list = &mut locked(&self.endpoints).list;
        list.retain(|endpoint| targets.contains(&endpoint.target));
        for target in targets {
            if !list.iter().any(|endpoint| endpoint.target == target) {
                list.push(Endpoint {
                    paused_until: awaits_check.then(|| Instant::now() + PAUSE),
                    ..Endpoint::new(target)
                });
            }
        }
        Ok(())
    }

    async fn dial(&self, target: Target, dialer: &Dialer, greeting: Greeting<'_>) -> io::Result<Stream> {
        let connecting = async {
            let Some(target) = target else {
                let mut stream = UnixStream::connect(socket_path(&self.address).unwrap_or_default()).await?;
                return stream.write_all(greeting.preface).await.map(|()| Stream::unix(stream));
            };
            let mut stream = TcpStream::connect(target).await?;
            stream.set_nodelay(true)?;
            stream.write_all(greeting.preface).await?;
            if !self.address.starts_with("https://") {
                return Ok(Stream::plain(stream));
            }
            let (host, _) = authority(&self.address).rsplit_once(':').unwrap_or_default();
            Box::pin(dialer.connector.connect(host, greeting.protocols, stream)).await
        };
        within(dialer.settings.connect_timeout, "no connection in time", connecting).await
    }

    async fn check_target(&self, target: Target, dialer: &Dialer) -> io::Result<()> {
        let settings = &dialer.settings;
        let preface =
            settings.writes_preface.map(|version| preface::write(version, None)).unwrap_or_default();
        let greeting =
            Greeting { preface: &preface, protocols: settings.is_tcp.then_some(&settings.backend_protocols) };
        let mut stream = self.dial(target, dialer, greeting).await?;
        let Some(HealthCheck { path, host, status: expected }) = &settings.check else { return Ok(()) };
        let host =
            host.as_deref().unwrap_or(if target.is_some() { authority(&self.address) } else { "localhost" });
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let asking = async {
            stream.write_all(request.as_bytes()).await?;
            let mut reply = Vec::new();
            loop {
                match head::response(&reply, false).map_err(io::Error::other)? {
                    Some(response) if response.status < 200 => drop(reply.drain(..response.length)),
                    Some(response) => return Ok(response.status),
                    None if stream.read_buf(&mut reply).await? == 0 => {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    None => {}
                }
            }
        };
        let limit = CHECK_TIMEOUT_MIN.max(settings.connect_timeout);
        let status = within(limit, &format!("{path} did not answer within {limit:?}"), asking).await?;
        if expected.map_or(status < 400, |expected| status == expected) {
            return Ok(());
        }
        let hint = if status == 400 {
            format!(" for the host {host}; check_host sets another one")
        } else {
            String::new()
        };
        Err(io::Error::other(format!("{path} answers {status}{hint}")))
    }
}
