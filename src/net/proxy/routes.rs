//! Determines a request's route, its balancing key, and its original client if it came through trusted proxies.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};

use percent_encoding::percent_decode;

use super::addresses::session_id;
use super::head::{values, words};

/// A host and a path prefix. A request that matches both goes to this route's backends.
#[derive(Clone, Debug)]
pub struct ProxyRoute {
    /// The host, without a port; `*.example.com` for all its subdomains; empty for any host.
    pub host: String,
    /// The path prefix, which must match whole segments. An empty prefix matches any path.
    pub prefix: String,
}

impl ProxyRoute {
    /// Returns this route's sort key. If several routes match a request, the one with the greatest key wins.
    pub(super) fn precedence(&self) -> (bool, usize, usize) {
        (!self.host.is_empty() && !self.host.starts_with('*'), self.host.len(), self.prefix.len())
    }

    /// Returns whether a request matches this route. `path` must be the output of [`normalized`].
    pub(super) fn matches(&self, host: &[u8], path: &[u8]) -> bool {
        let host = host.strip_suffix(b".").unwrap_or(host);
        let has_host = match self.host.as_bytes() {
            [] => true,
            [b'*', domain @ ..] => {
                host.len() > domain.len() && host[host.len() - domain.len()..].eq_ignore_ascii_case(domain)
            }
            name => host.eq_ignore_ascii_case(name),
        };
        let rest = path.strip_prefix(self.prefix.as_bytes());
        has_host && rest.is_some_and(|rest| matches!(rest, [] | [b'/', ..]) || self.prefix.ends_with('/'))
    }
}

/// Returns the path of a request target as a backend may interpret it: percent-decoded, and without `.`, `..`
/// or empty segments.
pub fn normalized(target: &[u8]) -> Vec<u8> {
    let encoded = target.split(|byte| matches!(byte, b'?' | b'#')).next().unwrap_or_default();
    let decoded = Cow::from(percent_decode(encoded));
    let mut path = Vec::with_capacity(decoded.len());
    let mut is_directory = true;
    for segment in decoded.split(|&byte| byte == b'/') {
        is_directory = matches!(segment, b"" | b"." | b"..");
        if segment == b".." {
            path.truncate(path.iter().rposition(|&byte| byte == b'/').unwrap_or(0));
        } else if !is_directory {
            path.push(b'/');
            path.extend_from_slice(segment);
        }
    }
    path.extend(is_directory.then_some(b'/'));
    path
}

/// The part of a request that identifies its session. Requests of one session go to the same backend.
#[derive(Clone, Debug)]
pub enum Stickiness {
    /// The cookie with this name.
    Cookie(String),
    /// The header with this name.
    Header(String),
    /// The proxy sets its own cookie with this name. The cookie's value identifies the backend.
    OwnCookie(String),
}

impl Stickiness {
    /// Returns the key for a balancer that uses keys.
    pub(super) fn key(&self, head: &[u8]) -> Option<String> {
        match self {
            Self::Header(name) => text(values(head, name).next()?),
            Self::Cookie(name) => cookies(head, name).next(),
            Self::OwnCookie(_) => None,
        }
    }

    /// Returns the name of the proxy's own cookie for a route. Each route has its own cookie, because it has
    /// its own backends.
    pub(super) fn own_cookie(&self, ProxyRoute { host, prefix }: &ProxyRoute) -> Option<String> {
        let Self::OwnCookie(name) = self else { return None };
        let route = format!("{host}{prefix}");
        let id = session_id(&route) as u32;
        Some(if route.is_empty() { name.clone() } else { format!("{name}-{id:08x}") })
    }
}

/// Returns the non-empty values of the request's cookies called `name`.
pub(super) fn cookies<'a>(head: &'a [u8], name: &'a str) -> impl Iterator<Item = String> {
    let all = values(head, "cookie").flat_map(|cookies| cookies.split(|&byte| byte == b';'));
    all.filter_map(|cookie| text(cookie.trim_ascii().strip_prefix(name.as_bytes())?.strip_prefix(b"=")?))
}

fn text(value: &[u8]) -> Option<String> {
    (!value.is_empty()).then(|| String::from_utf8_lossy(value).into_owned())
}

/// The networks of the proxies in front of this one. Each entry is an address and a prefix length in bits.
#[derive(Clone, Debug)]
pub struct TrustedProxies(pub Vec<(IpAddr, u8)>);

impl TrustedProxies {
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|&(network, length)| {
            let common = match (network, address.to_canonical()) {
                (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
                (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
                _ => return false,
            };
            common >= u32::from(length)
        })
    }

    /// Returns the original client of a request that came through a trusted proxy. This is the last address in
    /// `X-Forwarded-For` that is not a trusted proxy. Earlier addresses may have been forged by the client.
    pub(super) fn client(&self, head: &[u8]) -> Option<String> {
        let hops: Vec<&[u8]> = values(head, "x-forwarded-for").flat_map(words).collect();
        let hops = hops.iter().rev().copied().map_while(hop_address);
        let client = hops.clone().find(|&hop| !self.contains(hop)).or_else(|| hops.last())?;
        Some(client.to_canonical().to_string())
    }
}

/// Returns the address in an element of `X-Forwarded-For`. Some load balancers add the port, or brackets.
fn hop_address(hop: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(hop).ok()?;
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    bare.parse().or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip())).ok()
}
