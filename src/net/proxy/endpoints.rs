//! Connects to a single backend, keeps its idle connections, and runs its health check.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::addresses::Names;
use super::idle::{self, IdlePool, with_descriptor_async};
use super::stream::Stream;
use super::{HealthCheck, ProxySettings, head, locked, preface, tls};
use crate::system::sockets::{self, UnixStream};

/// A non-retryable request reuses a connection only if it has been idle for less than this. A backend may close
/// an idle connection at any moment, and the proxy then cannot tell whether the backend received the request.
pub(super) const FRESH: Duration = Duration::from_millis(500);
/// How long an idle connection is kept. Most servers close theirs earlier.
pub(super) const IDLE_MAX: Duration = Duration::from_secs(60);
/// The timeout of a health check's request. The connect timeout applies instead if it is longer.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The state that all connections to backends share: settings, TLS configuration and resolved host names.
pub(super) struct Dialer {
    pub(super) settings: ProxySettings,
    /// Built on first use: most proxies have no TLS backend, and some systems have no CA certificates.
    pub(super) tls: Mutex<Option<Arc<ClientConfig>>>,
    pub(super) names: Arc<Names>,
}

/// The client details that the proxy sends to a backend in TCP mode. HTTP mode and health checks use the empty default.
#[derive(Clone, Copy, Default)]
pub(super) struct Greeting<'a> {
    /// The addresses for the PROXY protocol's preface, which is sent before the TLS handshake.
    pub(super) ends: Option<&'a preface::Ends>,
    /// The protocols that the client has offered in its TLS handshake (ALPN).
    pub(super) offered: &'a [Vec<u8>],
}

pub(super) struct Backend {
    pub(super) address: Arc<str>,
    /// The number of consecutive health checks that the backend has failed.
    pub(super) failed_checks: AtomicU32,
    /// The number of consecutive requests that the backend has not answered.
    pub(super) unanswered: AtomicU32,
    /// Incremented whenever the backend answers or `unanswered` grows. It is used to count concurrent failures as one.
    pub(super) epoch: AtomicU32,
    /// The idle connections. The most recent one is reused first.
    idle: Arc<IdlePool>,
}

/// Returns whether a connection has failed for a reason that says nothing about the backend: the proxy has
/// too many open files, or a client has asked for a protocol that the backend does not speak.
pub(super) fn is_blameless(error: &io::Error) -> bool {
    sockets::is_out_of_sockets(error) || tls::refuses_protocol(error)
}

/// Returns the socket path if `address` has the form `unix:/path`.
fn socket_path(address: &str) -> Option<&str> {
    // An address such as `unix:80` is a host named "unix" with a port, not a path.
    address.strip_prefix("unix:").filter(|path| path.trim_end_matches('/').parse::<u16>().is_err())
}

/// Returns the `host:port` of an address.
pub(super) fn authority(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    rest.split_once('@').map_or(rest, |(authority, _)| authority).trim_end_matches('/')
}

/// Returns the socket address to connect to for `ip:port` or `name:port@ip`.
fn socket_address(address: &str) -> Option<SocketAddr> {
    let Some((_, ip)) = address.split_once('@') else { return authority(address).parse().ok() };
    Some(SocketAddr::new(ip.parse().ok()?, authority(address).rsplit_once(':')?.1.parse().ok()?))
}

/// Returns whether an address has to be looked up.
pub(super) fn is_name(address: &str) -> bool {
    socket_path(address).is_none() && socket_address(address).is_none()
}

pub(super) async fn within<T>(
    limit: Duration,
    late: &str,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, late)))
}

impl Backend {
    pub(super) fn new(address: Arc<str>) -> Self {
        Self {
            address,
            failed_checks: 0.into(),
            unanswered: 0.into(),
            epoch: 0.into(),
            idle: idle::new_pool(),
        }
    }

    /// Returns a connection that was used at most `age_max` ago, if there is one.
    pub(super) fn next_idle(&self, now: Instant, age_max: Duration) -> Option<Stream> {
        let mut idle = locked(&self.idle);
        if now.duration_since(idle.last()?.1) >= age_max {
            idle.clear(); // the others are older
        }
        std::iter::from_fn(|| idle.pop()).map(|(stream, _)| stream).find(Stream::is_quiet)
    }

    /// Keeps a connection for the next request.
    pub(super) fn keep(&self, stream: Stream) {
        locked(&self.idle).push((stream, Instant::now()));
    }

    /// Closes the connections that the backend has closed, or that have been idle for [`IDLE_MAX`].
    pub(super) fn tidy(&self) {
        locked(&self.idle).retain(|(stream, used)| used.elapsed() < IDLE_MAX && stream.is_quiet());
    }

    pub(super) async fn connect(&self, dialer: &Dialer, greeting: Greeting<'_>) -> io::Result<Stream> {
        let version = dialer.settings.writes_preface;
        let preface = version.map_or_default(|version| preface::write(version, greeting.ends.copied()));
        let connecting = async {
            if let Some(path) = socket_path(&self.address) {
                let mut stream = with_descriptor_async(|| UnixStream::connect(path)).await?;
                return stream.write_all(&preface).await.map(|()| Stream::unix(stream));
            }
            let target = socket_address(&self.address).ok_or(io::ErrorKind::InvalidInput)?;
            let mut stream = with_descriptor_async(|| sockets::connect(target)).await?;
            stream.set_nodelay(true)?;
            stream.write_all(&preface).await?;
            if !self.address.starts_with("https://") {
                return Ok(Stream::plain(stream));
            }
            let own_host = authority(&self.address).rsplit_once(':').unwrap_or_default().0;
            let host = dialer.settings.server_name.as_deref().unwrap_or(own_host);
            Box::pin(dialer.secure(host, greeting.offered, stream)).await
        };
        within(dialer.settings.connect_timeout, "no connection in time", connecting).await
    }

    /// Checks that the backend accepts a connection and, if `check` is set, that it passes the HTTP health check.
    pub(super) async fn check(&self, dialer: &Dialer, check: Option<&HealthCheck>) -> io::Result<()> {
        let mut stream = self.connect(dialer, Greeting::default()).await?;
        let Some(HealthCheck { path, host, status: expected, .. }) = check else { return Ok(()) };
        let own = if socket_path(&self.address).is_some() { "localhost" } else { authority(&self.address) };
        let host = host.as_deref().unwrap_or(own);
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
        let limit = CHECK_TIMEOUT_MIN.max(dialer.settings.connect_timeout);
        let status = within(limit, &format!("{path} did not answer within {limit:?}"), asking).await?;
        if expected.map_or(status < 400, |expected| status == expected) {
            return Ok(());
        }
        Err(io::Error::other(match status {
            400 => format!("{path} answers 400 for the host {host}; check_host sets another one"),
            _ => format!("{path} answers {status}"),
        }))
    }
}
