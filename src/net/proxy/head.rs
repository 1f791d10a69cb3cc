//! Parses the heads of HTTP requests and responses, and rewrites them for forwarding.
//!
//! Request smuggling is possible when two servers parse the same bytes differently. So ambiguous input is refused
//! rather than repaired: two lengths, a length together with chunked encoding, bare line feeds, and folded lines.
#![expect(
    clippy::large_stack_arrays,
    reason = "the room for fields is not initialized, so it costs less than an allocation"
)]

use std::io::Write;
use std::mem::MaybeUninit;
use std::net::Ipv6Addr;
use std::sync::Arc;

use httparse::{Error, Header, ParserConfig, Status};

use super::Failure;
use super::body::{Body, Recoding};

/// Maximum size of a head in bytes.
pub const HEAD_MAX: usize = 64 * 1024;
/// Maximum number of header fields. An array of this many fields takes 32 KiB of stack, so the functions that declare
/// one are not inlined.
const FIELDS_MAX: usize = 1000;
/// Maximum number of elements in `Connection`. It bounds the cost of comparing each element with each field name.
const OPTIONS_MAX: usize = 100;

fn malformed_host() -> Failure {
    Failure::new(400, "the host of the request is malformed")
}

/// The parsed head of a request.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts")]
pub struct RequestHead {
    /// The length of the head in bytes.
    pub length: usize,
    /// How the body is framed, including its length if that is known.
    pub body: Body,
    /// Whether the client wants to send more requests on this connection.
    pub keeps: bool,
    /// Whether sending the request twice has the same effect as sending it once.
    pub is_idempotent: bool,
    /// Whether the client asks to speak another protocol, such as WebSocket.
    pub upgrades: bool,
    /// Whether the client speaks HTTP/1.0, which has no chunked encoding.
    pub is_old: bool,
    /// Whether the client waits for `100 Continue` before it sends its body.
    pub expects: bool,
    /// Whether the request has a forwarding field, in which a proxy describes its client.
    pub is_forwarded: bool,
    /// For an absolute URI such as `http://host/path`, `path` and `host` are the offsets of the URI's path
    /// and host in the head. Both are 0 if the request's target is only a path.
    path: usize,
    host: usize,
    /// Whether all fields may be passed on as they are.
    plain: bool,
}

/// The parsed head of a response.
#[derive(Clone, Debug)]
pub struct ResponseHead {
    /// The offset at which the head starts, after any leading empty lines.
    pub start: usize,
    /// The length of the head in bytes, including the empty lines before it.
    pub length: usize,
    /// The status.
    pub status: u16,
    /// How the body is framed, including its length if that is known.
    pub body: Body,
    /// Whether the backend accepts more requests on this connection.
    pub keeps: bool,
    /// Whether the head can be forwarded unchanged, provided that the client's connection stays open.
    pub is_plain: bool,
    /// Whether the head announces chunks, even if no body follows.
    is_chunked: bool,
}

/// The fields that say how long a body is, and what happens to the connection.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts")]
struct Framing {
    length: Option<u64>,
    chunked: bool,
    /// The number of elements in `Connection`.
    options: usize,
    close: bool,
    keep_alive: bool,
    upgrade: bool,
    /// Whether an `Upgrade` field is present.
    names_protocol: bool,
    /// Whether the client asks to upgrade to HTTP/2. The upgrade is not forwarded, because the proxy could
    /// not check the requests that follow it.
    http2: bool,
    plain: bool,
}

impl Framing {
    /// Reads a field. If the field is ambiguous, returns an error that says why.
    fn read(&mut self, name: &str, value: &[u8]) -> Result<(), &'static str> {
        let is = |other: &str| name.eq_ignore_ascii_case(other);
        // Matching on the length of the name rules out most fields without a string comparison.
        match name.len() {
            2 if is("te") => self.plain = false,
            7 if is("upgrade") => {
                self.plain = false;
                self.names_protocol = true;
                self.http2 |= words(value).any(|word| word.eq_ignore_ascii_case(b"h2c"));
            }
            10 if is("connection") => {
                for word in words(value) {
                    self.options += 1;
                    if self.options > OPTIONS_MAX {
                        return Err("Connection has more than 100 elements");
                    }
                    self.close |= word.eq_ignore_ascii_case(b"close");
                    self.keep_alive |= word.eq_ignore_ascii_case(b"keep-alive");
                    self.upgrade |= word.eq_ignore_ascii_case(b"upgrade");
                }
                // `Connection: keep-alive` is the default in HTTP/1.1, so forwarding it changes nothing.
                self.plain &= value.eq_ignore_ascii_case(b"keep-alive");
            }
            10 if is("keep-alive") => self.plain = false,
            14 if is("content-length") => {
                // 19 digits cannot overflow. `parse` is not used, because it accepts a sign.
                let digits = !value.is_empty() && value.len() < 20 && value.iter().all(u8::is_ascii_digit);
                if self.length.is_some() || !digits {
                    return Err("Content-Length is given twice, or is no number");
                }
                let number = value.iter().fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0'));
                self.length = Some(number);
            }
            16 if is("proxy-connection") => self.plain = false,
            17 if is("transfer-encoding") => {
                if self.chunked || !value.eq_ignore_ascii_case(b"chunked") {
                    return Err("Transfer-Encoding must be \"chunked\", once");
                }
                self.chunked = true;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the elements of a field's comma-separated value.
pub(super) fn words(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|&byte| byte == b',').map(<[u8]>::trim_ascii)
}

/// Returns the values of all fields called `name`. The head must have been parsed successfully.
pub(super) fn values<'a>(head: &'a [u8], name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    head.split(|&byte| byte == b'\n').skip(1).filter_map(|line| {
        let (start, rest) = line.split_at_checked(name.len())?;
        let value = rest.strip_prefix(b":")?;
        start.eq_ignore_ascii_case(name.as_bytes()).then(|| value.trim_ascii())
    })
}

/// Returns the host of `host` or `host:port`; `None` if it is malformed (RFC 3986, section 3.2.2).
fn host_of(authority: &[u8]) -> Option<&[u8]> {
    let end = if authority.starts_with(b"[") {
        let end = authority.iter().position(|&byte| byte == b']')?;
        std::str::from_utf8(&authority[1..end]).ok()?.parse::<Ipv6Addr>().ok().map(|_| end + 1)?
    } else {
        let is_allowed = |byte: &&u8| matches!(**byte, b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'$'..=b'.' | b'_' | b'~' | b'!' | b';' | b'=');
        authority.iter().take_while(is_allowed).count()
    };
    match authority.split_at(end) {
        ([], _) => None,
        (host, []) => Some(host),
        (host, [b':', port @ ..]) if port.iter().all(u8::is_ascii_digit) => Some(host),
        _ => None,
    }
}

/// Returns whether each line of `head` ends in CR LF. Some servers treat a bare line feed as a line ending, and others
/// do not.
#[expect(
    clippy::needless_bitwise_bool,
    reason = "without branches, the compiler compares many bytes at once"
)]
fn has_whole_line_ends(head: &[u8]) -> bool {
    let pairs = head[1..].iter().zip(head);
    !pairs.fold(head[0] == b'\n', |is_bare, (&byte, &before)| is_bare | ((byte == b'\n') & (before != b'\r')))
}

/// Parses the request head at the start of `bytes`, which must not be empty; `None` if it is incomplete.
#[inline(never)]
pub fn request(bytes: &[u8]) -> Result<Option<RequestHead>, Failure> {
    // The parser would skip empty lines, but forwarding assumes that the request line comes first.
    if bytes[0] == b'\n' || bytes.starts_with(b"\r\n") {
        return Err(Failure::new(400, "the request begins with an empty line"));
    }
    let mut fields = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut head = httparse::Request::new(&mut []);
    let length = match head.parse_with_uninit_headers(&bytes[..bytes.len().min(HEAD_MAX)], &mut fields) {
        Ok(Status::Complete(length)) => length,
        Ok(Status::Partial) if bytes.len() < HEAD_MAX => return Ok(None),
        Ok(Status::Partial) => {
            return Err(Failure::new(431, "the head of the request is longer than 64 KiB"));
        }
        Err(Error::TooManyHeaders) => {
            return Err(Failure::new(431, "the request has more than 1000 header fields"));
        }
        // The parser also reports a bad version if the path contains a space. Answer 505 only if the third word
        // really is a version.
        Err(Error::Version)
            if bytes.split(u8::is_ascii_whitespace).nth(2).is_some_and(|word| word.starts_with(b"HTTP/")) =>
        {
            return Err(Failure::new(505, "the proxy speaks HTTP/1.1 and HTTP/1.0"));
        }
        Err(_) => return Err(Failure::new(400, "the head of the request is malformed")),
    };
    if !has_whole_line_ends(&bytes[..length]) {
        return Err(Failure::new(400, "a line of the head ends in a line feed without carriage return"));
    }
    let is_old = head.version == Some(0);
    let mut framing = Framing { plain: !is_old, ..Framing::default() };
    let mut hosts = 0;
    let mut expects = false;
    let mut is_forwarded = false;
    for field in head.headers.iter() {
        framing.read(field.name, field.value).map_err(|reason| Failure::new(400, reason))?;
        match field.name.len() {
            4 if field.name.eq_ignore_ascii_case("host") => {
                host_of(field.value).ok_or_else(malformed_host)?;
                hosts += 1;
            }
            6 if field.name.eq_ignore_ascii_case("expect") => {
                expects |= field.value.eq_ignore_ascii_case(b"100-continue");
            }
            8.. if is_from_proxy(field.name) => is_forwarded = true,
            _ => {}
        }
    }
    // Only HTTP/1.0 may omit `Host` (RFC 9112, section 3.2).
    if hosts > 1 || hosts == 0 && !is_old {
        return Err(Failure::new(400, "the request must name one host"));
    }
    // HTTP/1.0 has no chunks, so a backend might ignore `Transfer-Encoding` (RFC 9112, section 6.1).
    if framing.chunked && (framing.length.is_some() || is_old) {
        return Err(Failure::new(400, "the length of the body is ambiguous"));
    }
    let method = head.method.unwrap_or_default();
    if method == "CONNECT" {
        return Err(Failure::new(405, "the proxy opens no tunnels"));
    }
    let target = head.path.unwrap_or_default();
    let mut host = 0;
    let mut path = 0;
    // A server must accept an absolute URI as the target (RFC 9112, section 3.2.2). The backend gets it as a
    // path and a host.
    if !target.starts_with('/') && (method, target) != ("OPTIONS", "*") {
        let scheme = target.find("://").map_or(0, |end| end + 3);
        if !matches!(target[..scheme].to_ascii_lowercase().as_str(), "http://" | "https://") {
            return Err(Failure::new(400, "the target of the request is neither a path nor an address"));
        }
        host = method.len() + 1 + scheme;
        path = host + target[scheme..].find(['/', '?', '#']).unwrap_or(target.len() - scheme);
        host_of(&bytes[host..path]).ok_or_else(malformed_host)?;
        framing.plain = false;
    }
    Ok(Some(RequestHead {
        length,
        body: if framing.chunked { Body::chunked() } else { Body::Known(framing.length.unwrap_or(0)) },
        keeps: !is_old && !framing.close,
        // These are the idempotent methods (RFC 9110, section 9.2.2).
        is_idempotent: matches!(method, "GET" | "HEAD" | "PUT" | "DELETE" | "OPTIONS" | "TRACE"),
        upgrades: framing.upgrade && framing.names_protocol && !framing.http2 && !is_old,
        is_old,
        expects: expects && !is_old,
        is_forwarded,
        path,
        host,
        plain: framing.plain && !is_forwarded,
    }))
}

/// Parses the response head at the start of `bytes`. Returns `None` if the head is incomplete. Set `to_head`
/// if the request's method was `HEAD`.
#[inline(never)]
pub fn response(bytes: &[u8], to_head: bool) -> Result<Option<ResponseHead>, &'static str> {
    let mut fields = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut head = httparse::Response::new(&mut []);
    let parser = ParserConfig::default();
    let length = match parser.parse_response_with_uninit_headers(&mut head, bytes, &mut fields) {
        Ok(Status::Complete(length)) => length,
        Ok(Status::Partial) if bytes.len() < HEAD_MAX => return Ok(None),
        Ok(Status::Partial) => return Err("the head of the response is longer than 64 KiB"),
        Err(Error::TooManyHeaders) => return Err("the response has more than 1000 header fields"),
        Err(_) => return Err("the head of the response is malformed"),
    };
    let mut framing = Framing { plain: true, ..Framing::default() };
    for field in head.headers.iter() {
        framing.read(field.name, field.value)?;
    }
    if framing.chunked && framing.length.is_some() {
        return Err("the response has a length and chunks");
    }
    let status =
        head.code.filter(|status| *status >= 100).ok_or("the status of the response is below 100")?;
    let is_old = head.version == Some(0);
    // These responses have no body, whatever their fields say (RFC 9112, section 6.3).
    let body = if to_head || status < 200 || matches!(status, 204 | 304) {
        Body::Known(0)
    } else if framing.chunked {
        Body::chunked()
    } else {
        framing.length.map_or(Body::UntilClose, Body::Known)
    };
    let keeps = !framing.close
        && (!is_old || framing.keep_alive && !framing.chunked)
        && !matches!(body, Body::UntilClose);
    // Skip the leading empty lines, as the parser did. They are usually a stray line end after the previous body.
    let start = bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
    let is_plain = framing.plain && !is_old && start == 0 && has_whole_line_ends(&bytes[..length]);
    Ok(Some(ResponseHead { start, length, status, body, keeps, is_plain, is_chunked: framing.chunked }))
}

/// Returns whether `name` begins with `start`, which must be lower case. Like WSGI servers, this ignores case
/// and treats `_` as `-`. Otherwise a client could forge a field by spelling its name with `_`.
fn begins_like(name: &str, start: &str) -> bool {
    name.len() >= start.len()
        && name.bytes().zip(start.bytes()).all(|(a, b)| a.to_ascii_lowercase() == b || a == b'_' && b == b'-')
}

fn is_like(name: &str, other: &str) -> bool {
    name.len() == other.len() && begins_like(name, other)
}

/// The forwarding fields besides `X-Forwarded-*` and [`WSGI_VARIABLES`]. Web frameworks take the client's address, the
/// scheme or the original URL from them.
const FORWARDING: [&str; 24] = [
    "cf-connecting-ip",
    "cf-connecting-ipv6",
    "cf-visitor",
    "client-ip",
    "cloudfront-forwarded-proto",
    "cloudfront-viewer-address",
    "fastly-client-ip",
    "fly-client-ip",
    "forwarded",
    "forwarded-for",
    "front-end-https",
    "true-client-ip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-external-address",
    "x-forwarded",
    "x-original-forwarded-for",
    "x-original-host",
    "x-original-url",
    "x-real-ip",
    "x-rewrite-url",
    "x-scheme",
    "x-script-name",
    "x-url-scheme",
];

/// The fields that gunicorn copies into the WSGI environment if they come from a proxy (its `forwarder_headers`).
const WSGI_VARIABLES: [&str; 2] = ["script_name", "path_info"];

/// Returns whether this is a forwarding field, in which a proxy describes its client.
fn is_from_proxy(name: &str) -> bool {
    begins_like(name, "x-forwarded-")
        || FORWARDING.iter().any(|other| is_like(name, other))
        || is_any(name, &WSGI_VARIABLES)
}

/// The fields that are always hop-by-hop: meant only for the next server.
const HOP_BY_HOP: [&str; 5] = ["connection", "keep-alive", "proxy-connection", "te", "upgrade"];

/// The fields that describe the request itself. The proxy forwards them even if the client lists them in
/// `Connection`.
const KEPT: [&str; 4] = ["host", "content-length", "transfer-encoding", "authorization"];

/// Copies the fields that `keep` accepts. Skips hop-by-hop fields, including any that are listed in `Connection`.
fn copy_fields(fields: &[Header<'_>], out: &mut Vec<u8>, mut keep: impl FnMut(&str, &[u8]) -> bool) {
    let named: Vec<&[u8]> = fields
        .iter()
        .filter(|field| field.name.eq_ignore_ascii_case("connection"))
        .flat_map(|field| words(field.value))
        .filter(|word| !word.eq_ignore_ascii_case(b"close") && !word.eq_ignore_ascii_case(b"keep-alive"))
        .filter(|word| !KEPT.iter().any(|field| word.eq_ignore_ascii_case(field.as_bytes())))
        .collect();
    for field in fields.iter().filter(|field| !is_any(field.name, &HOP_BY_HOP)) {
        let is_named = named.iter().any(|word| word.eq_ignore_ascii_case(field.name.as_bytes()));
        if !is_named && keep(field.name, field.value) {
            append(out, &[field.name.as_bytes(), b": ", field.value, b"\r\n"]);
        }
    }
}

fn copy_upgrade(fields: &[Header<'_>], out: &mut Vec<u8>) {
    for field in fields.iter().filter(|field| field.name.eq_ignore_ascii_case("upgrade")) {
        append(out, &[b"Upgrade: ", field.value, b"\r\n"]);
    }
}

fn is_any(name: &str, names: &[&str]) -> bool {
    names.iter().any(|other| name.eq_ignore_ascii_case(other))
}

fn append(out: &mut Vec<u8>, parts: &[&[u8]]) {
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// The client's identity, as reported to backends.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The IP address.
    pub(super) address: Arc<str>,
    /// Whether the client connected to a TLS port.
    pub(super) is_encrypted: bool,
    /// Whether the client is a trusted proxy.
    pub(super) is_trusted: bool,
}

impl Peer {
    /// Describes a client.
    pub fn new(address: &str, is_encrypted: bool, is_trusted: bool) -> Self {
        Self { address: address.into(), is_encrypted, is_trusted }
    }

    /// Returns whether the forwarding field `name` (see [`is_from_proxy`]) is passed on when this client sends it.
    fn may_send(&self, name: &str) -> bool {
        // A proxy in front may have overlooked a client's field that is spelled with `_`.
        self.is_trusted && (!name.contains('_') || is_any(name, &WSGI_VARIABLES))
    }

    /// Appends the forwarding fields and ends the head. `before` holds the addresses that the client sent in
    /// `X-Forwarded-For`; the client's own address is added after them.
    fn end_head(&self, before: &[u8], has_protocol: bool, out: &mut Vec<u8>) {
        append(out, &[b"X-Forwarded-For: ", before, self.address.as_bytes()]);
        if !has_protocol {
            append(out, &[b"\r\nX-Forwarded-Proto: ", if self.is_encrypted { b"https" } else { b"http" }]);
        }
        out.extend_from_slice(b"\r\n\r\n");
    }
}

impl RequestHead {
    /// Returns the request's host (without the port) and its path (including the query).
    pub fn destination<'a>(&self, head: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let mut parts = head[self.path..].split(|&byte| byte == b' ');
        let (authority, target) = match self.path {
            0 => (values(&head[..self.length], "host").next(), parts.nth(1)),
            _ => (Some(&head[self.host..self.path]), parts.next()),
        };
        (authority.and_then(host_of).unwrap_or_default(), target.unwrap_or_default())
    }

    /// Writes the head for the backend. If the proxy has buffered the whole body, `collected` is its length.
    pub fn pass_on(&self, head: &[u8], peer: &Peer, collected: Option<u64>, out: &mut Vec<u8>) {
        if self.plain && collected.is_none() {
            // The proxy's fields replace the empty line at the end of the head, and `end_head` adds a new empty line.
            out.extend_from_slice(&head[..self.length - 2]);
            return peer.end_head(b"", false, out);
        }
        self.rewrite(head, peer, collected, out);
    }

    #[inline(never)]
    fn rewrite(&self, head: &[u8], peer: &Peer, collected: Option<u64>, out: &mut Vec<u8>) {
        let line = head.iter().position(|&byte| byte == b'\n').map_or(0, |end| end + 1);
        if self.path == 0 {
            out.extend_from_slice(&head[..line]);
        } else {
            // The host in the target overrides the `Host` field.
            let method = head.iter().take_while(|&&byte| byte != b' ').count() + 1;
            let slash: &[u8] = if head[self.path] == b'/' { b"" } else { b"/" };
            append(out, &[&head[..method], slash, &head[self.path..line]]);
            append(out, &[b"Host: ", &head[self.host..self.path], b"\r\n"]);
        }
        if self.upgrades {
            out.extend_from_slice(b"Connection: Upgrade\r\n");
        } else if self.is_old {
            // The request stays HTTP/1.0, so that the response is not chunked. Its connection is not reused.
            out.extend_from_slice(b"Connection: close\r\n");
        }
        let mut room = [const { MaybeUninit::uninit() }; FIELDS_MAX];
        let mut parsed = httparse::Request::new(&mut []);
        // The result can be ignored, because these bytes have already been parsed successfully.
        let _ = parsed.parse_with_uninit_headers(&head[..self.length], &mut room);
        let fields = &*parsed.headers;
        let mut before = Vec::new();
        let mut has_protocol = false;
        copy_fields(fields, out, |name, value| {
            if !is_from_proxy(name) {
                let is_replaced = self.path != 0 && name.eq_ignore_ascii_case("host")
                    || collected.is_some()
                        && is_any(name, &["content-length", "transfer-encoding", "trailer", "expect"]);
                return !is_replaced;
            }
            if !peer.may_send(name) {
                return false;
            }
            if is_like(name, "x-forwarded-for") {
                append(&mut before, &[value, b", "]);
                return false;
            }
            has_protocol |= is_like(name, "x-forwarded-proto");
            true
        });
        if self.upgrades {
            copy_upgrade(fields, out);
        }
        if let Some(length) = collected {
            let _ = write!(out, "Content-Length: {length}\r\n");
        }
        peer.end_head(&before, has_protocol, out);
    }
}

impl ResponseHead {
    /// Returns how the body's framing must be converted for the client that sent `request` (RFC 9112, section 6.1).
    pub fn recoding(&self, request: &RequestHead) -> Recoding {
        match self.body {
            _ if request.is_old && self.is_chunked => Recoding::OutOfChunks,
            // A 204 or 304 has no body. Drop the chunked framing, or Python's `http.client` would wait for one.
            _ if self.is_chunked && matches!(self.status, 204 | 304) => Recoding::OutOfChunks,
            Body::UntilClose if !request.is_old => Recoding::IntoChunks,
            _ => Recoding::Unchanged,
        }
    }

    /// Inserts `field`, which must end in CR LF, after the status line. `bytes` must hold the head that was parsed.
    pub fn insert(&mut self, field: &str, bytes: &mut Vec<u8>) {
        let line = bytes[self.start..].iter().position(|&byte| byte == b'\n').map_or(0, |end| end + 1);
        bytes.splice(self.start + line..self.start + line, field.bytes());
        self.length += field.len();
    }

    /// Writes the head as the client gets it. `keeps` says whether the client's connection stays open.
    #[inline(never)]
    pub fn pass_on(&self, head: &[u8], keeps: bool, recoding: Recoding, out: &mut Vec<u8>) {
        let head = &head[self.start..self.length];
        let line = head.iter().position(|&byte| byte == b'\n').map_or(0, |end| end + 1);
        // Send the proxy's HTTP version, not the backend's. Keep the space after the status even if there is no
        // reason phrase.
        let (status, reason) = head[b"HTTP/1.1".len()..line].split_at(b" 200".len());
        append(out, &[b"HTTP/1.1", status, b" ", reason.trim_ascii(), b"\r\n"]);
        let mut room = [const { MaybeUninit::uninit() }; FIELDS_MAX];
        let mut parsed = httparse::Response::new(&mut []);
        // The result can be ignored, because these bytes have already been parsed successfully.
        let _ = ParserConfig::default().parse_response_with_uninit_headers(&mut parsed, head, &mut room);
        let fields = &*parsed.headers;
        copy_fields(fields, out, |name, _| {
            recoding != Recoding::OutOfChunks || !is_any(name, &["transfer-encoding", "trailer"])
        });
        if recoding == Recoding::IntoChunks {
            out.extend_from_slice(b"Transfer-Encoding: chunked\r\n");
        }
        // A 426 response must name the protocol to upgrade to (RFC 9110, section 15.5.22).
        if self.status == 426 {
            copy_upgrade(fields, out);
            append(out, &[b"Connection: Upgrade", if keeps { b"" } else { b", close" }, b"\r\n"]);
        } else if !keeps {
            out.extend_from_slice(b"Connection: close\r\n");
        }
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// The end of a head that [`passed_on`] returns.
    const END: &str = "X-Forwarded-For: 10.0.0.9\r\nX-Forwarded-Proto: http\r\n\r\n";

    fn read(text: &str) -> Result<Option<RequestHead>, u16> {
        request(text.as_bytes()).map_err(|failure| failure.status)
    }

    fn passed_on(text: &str) -> String {
        let request = read(text).unwrap().unwrap();
        let mut out = Vec::new();
        request.pass_on(text.as_bytes(), &Peer::new("10.0.0.9", false, false), None, &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        let head = |fields: &str| format!("POST / HTTP/1.1\r\nHost: a\r\n{fields}\r\n");
        for fields in [
            "Content-Length: 5\r\nContent-Length: 5\r\n",
            "Content-Length: 5, 5\r\n",
            "Content-Length: +5\r\n",
            "Content-Length: 5\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding: chunked\r\nContent-Length: 5\r\n",
            "Transfer-Encoding: gzip, chunked\r\n",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
            "Transfer-Encoding : chunked\r\n",
            "X: 1\r\n folded\r\n",
            "X: 1\n",
            "X: 1\rY: 2\r\n",
            "Host: b\r\n",
            "X\r\n",
        ] {
            assert_eq!(read(&head(fields)).err(), Some(400), "{fields:?}");
        }
        assert_eq!(read("GET / HTTP/1.1\r\n\r\n").err(), Some(400));
        assert_eq!(read("GET / HTTP/1.1\nHost: a\n\n").err(), Some(400));
        assert_eq!(read("POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n").err(), Some(400));
        assert_eq!(read("GET / HTTP/2.0\r\nHost: a\r\n\r\n").err(), Some(505));
        assert_eq!(read("CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n").err(), Some(405));
        assert_eq!(read(&format!("GET /{} HTTP/1.1", "a".repeat(HEAD_MAX))).err(), Some(431));
        assert_eq!(read(&head(&"X: 1\r\n".repeat(FIELDS_MAX))).err(), Some(431));
        assert!(read("GET / HTTP/1.1\r\nHost: a\r\n").unwrap().is_none());
    }

    #[test]
    fn backends_get_the_request_and_the_client_but_no_fields_for_one_hop() {
        assert_eq!(
            passed_on("GET /a HTTP/1.1\r\nHost: a\r\n\r\nrest"),
            format!("GET /a HTTP/1.1\r\nHost: a\r\n{END}")
        );
        let get = |fields: &str| passed_on(&format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n"));
        assert_eq!(
            get(
                "Connection: close, X-Secret, Host\r\nX-Secret: 1\r\nKeep-Alive: 5\r\nx-forwarded-for: 1.2.3.4\r\n\
                 X_Forwarded_For: 6.6.6.6\r\nX-Forwarded-Proto: https\r\nB: 2\r\n"
            ),
            "GET / HTTP/1.1\r\nHost: a\r\nB: 2\r\nX-Forwarded-For: 10.0.0.9\r\nX-Forwarded-Proto: http\r\n\r\n"
        );
        assert_eq!(
            get("Upgrade: websocket\r\nConnection: keep-alive, Upgrade\r\n"),
            format!("GET / HTTP/1.1\r\nConnection: Upgrade\r\nHost: a\r\nUpgrade: websocket\r\n{END}")
        );
        let unchanged = format!("GET / HTTP/1.1\r\nHost: a\r\n{END}");
        assert_eq!(get("Upgrade: h2c\r\nConnection: Upgrade\r\n"), unchanged);
    }

    #[test]
    fn an_address_as_target_becomes_a_path_and_a_host() {
        for (target, path) in [("http://b:80/x?y", "/x?y"), ("HTTP://b:80", "/"), ("https://b:80?y", "/?y")] {
            assert_eq!(
                passed_on(&format!("GET {target} HTTP/1.1\r\nHost: a\r\n\r\n")),
                format!("GET {path} HTTP/1.1\r\nHost: b:80\r\n{END}"),
            );
        }
        assert_eq!(read("GET ftp://b/ HTTP/1.1\r\nHost: a\r\n\r\n").err(), Some(400));
        assert_eq!(read("GET x HTTP/1.1\r\nHost: a\r\n\r\n").err(), Some(400));
    }

    #[test]
    fn the_length_of_a_response_depends_on_the_request_and_the_status() {
        let read =
            |text: &str, to_head| response(text.as_bytes(), to_head).map(|head| head.map(|head| head.body));
        let known = |body| match body {
            Ok(Some(Body::Known(length))) => Some(length),
            _ => None,
        };
        assert_eq!(known(read("HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n", false)), Some(7));
        assert_eq!(known(read("HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\n", true)), Some(0));
        assert_eq!(known(read("HTTP/1.1 304 Not Modified\r\nContent-Length: 7\r\n\r\n", false)), Some(0));
        assert_matches!(read("HTTP/1.0 200 OK\r\n\r\n", false), Ok(Some(Body::UntilClose)));
        let ambiguous = "HTTP/1.1 200 OK\r\nContent-Length: 7\r\nTransfer-Encoding: chunked\r\n\r\n";
        assert!(read(ambiguous, false).is_err());
        let text = b"HTTP/1.0 200 OK\r\nA: 1\r\nConnection: X\r\nX: 2\r\n\r\n";
        let mut out = Vec::new();
        response(text, false).unwrap().unwrap().pass_on(text, false, Recoding::Unchanged, &mut out);
        assert_eq!(out, b"HTTP/1.1 200 OK\r\nA: 1\r\nConnection: close\r\n\r\n");
    }
}
