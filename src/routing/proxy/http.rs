//! A client's connection: requests in, responses out, each through the backend that the balancer chooses.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use super::access::AccessRecord;
use super::backends::{FRESH, IDLE_MAX, OpenRequest, ProxyState};
use super::body::Body;
use super::flow::{Alarm, Flow, FlowError, Stream, fill, poll_fill};
use super::head::{self, HEAD_MAX, Peer, RequestHead, ResponseHead};
use crate::routing::balance::{BackendIndex, RequestOutcome};

/// The first size of the buffers: larger than most heads.
const ROOM: usize = 4 * 1024;
/// How many bytes of a response are read at first.
const REPLY_ROOM: usize = 16 * 1024;

/// The status in the access log of a request whose client has left, as in nginx.
const GONE: u16 = 499;

struct Conversation {
    client: Stream,
    peer: Peer,
    state: Arc<ProxyState>,
    /// What the client has sent and no backend has got yet.
    input: Vec<u8>,
    /// The buffer for what the backend gets.
    out: Vec<u8>,
    alarm: Alarm,
    /// The first line of the request, and when it came, if there is an access log.
    line: Vec<u8>,
    began: Instant,
}

/// Why a backend has not answered.
enum Silence {
    /// The client has left, or has sent nonsense in the middle of a body.
    Client,
    /// The backend has failed before the first byte of its response.
    Backend(io::Error),
    /// The response makes no sense.
    Malformed(&'static str),
}

/// Serves a client until it closes its connection, or must not send more.
pub(super) async fn serve(client: Stream, peer: Peer, state: Arc<ProxyState>) {
    let alarm = Alarm::new(state.settings.timeout);
    let (input, out, line) = (Vec::with_capacity(ROOM), Vec::new(), Vec::new());
    let mut conversation =
        Conversation { client, peer, state, input, out, alarm, line, began: Instant::now() };
    let mut is_first = true;
    while let Some(request) = conversation.next_request().await {
        if is_first && request.keeps {
            // Otherwise the system may hold the end of a response back until the client has confirmed its start.
            let _ = conversation.client.tcp().set_nodelay(true);
        }
        is_first = false;
        if !conversation.exchange(&request).await {
            break;
        }
        conversation.alarm.restart();
    }
}

impl Conversation {
    /// Reads the head of the next request; `None` if there is none.
    async fn next_request(&mut self) -> Option<RequestHead> {
        loop {
            // Some clients end a body with a line end too many.
            while self.input.starts_with(b"\r\n") {
                self.input.drain(..2);
            }
            if !self.input.is_empty() {
                match head::request(&self.input) {
                    Ok(Some(request)) => return Some(request),
                    Ok(None) => {}
                    Err(refusal) => {
                        self.refuse(refusal.status, refusal.reason).await;
                        return None;
                    }
                }
            }
            // The alarm is not restarted here, so a client cannot keep the connection by sending its head
            // byte by byte.
            match fill(&mut self.client, &mut self.input, ROOM, &mut self.alarm).await {
                Ok(1..) => {}
                Err(error) if error.kind() == io::ErrorKind::TimedOut && !self.input.is_empty() => {
                    self.refuse(408, "the head of the request did not arrive in time").await;
                    return None;
                }
                _ => return None,
            }
        }
    }

    /// Has a request answered. Returns whether the client may send another one.
    async fn exchange(&mut self, request: &RequestHead) -> bool {
        self.alarm.restart();
        if self.state.log.is_some() {
            self.began = Instant::now();
            self.line.clear();
            self.line.extend(self.input.iter().take_while(|&&byte| byte != b'\r'));
        }
        let mut body = request.body.clone();
        let Ok(there) = body.take(&self.input[request.length..]) else {
            return self.refuse(400, "the body is malformed").await;
        };
        let there = request.length + there;
        let mut failed: Vec<BackendIndex> = Vec::new();
        let mut last = None;
        // A backend may close an idle connection at any moment, and then nobody knows whether it has seen the request.
        let mut age_max = if request.is_idempotent { IDLE_MAX } else { FRESH };
        loop {
            let (mut open, mut backend) =
                match self.state.connect(self.peer.address(), age_max, &mut failed).await {
                    Ok(connected) => connected,
                    Err((status, reason)) => {
                        // The failure of the backend that had the request says more than that no other one is
                        // left.
                        let (status, reason) = last.unwrap_or((status, reason));
                        return self.refuse(status, &reason).await;
                    }
                };
            let mut waiting = std::mem::take(&mut self.out);
            waiting.clear();
            request.pass_on(&self.input, &self.peer, &mut waiting);
            waiting.extend_from_slice(&self.input[request.length..there]);
            let mut up = Flow::new(waiting, body.clone());
            // The request stays in `input` until a response has come, because it may have to be sent again.
            let mut later = self.input.split_off(there);
            let mut reply = Vec::with_capacity(REPLY_ROOM);
            let silence = match self.response(request, &mut up, &mut backend, &mut later, &mut reply).await {
                Ok(response) => {
                    self.input = later;
                    return self.pass_back(request, &response, up, open, backend, reply).await;
                }
                Err(silence) => silence,
            };
            // Only a body that had arrived with the head is still here. The rest of a longer one was passed
            // on and not kept.
            let whole = body.is_over();
            let (status, reason) = match silence {
                Silence::Client => {
                    open.end(RequestOutcome::Abandoned);
                    self.log(GONE, 0, &open.address);
                    return false;
                }
                Silence::Malformed(reason) => (502, reason.to_owned()),
                Silence::Backend(error) => {
                    let is_late = error.kind() == io::ErrorKind::TimedOut;
                    let failure = (if is_late { 504 } else { 502 }, format!("{}: {error}", open.address));
                    let repeats = whole && request.is_idempotent;
                    // The backend has closed the connection that it had kept. A new one tells more.
                    let is_stale = open.is_reused && !is_late && repeats;
                    if is_late {
                        open.avoid_hung(&error);
                    }
                    // Sent once more only if that changes nothing, and only as long as few requests need it.
                    if is_stale || repeats && self.state.may_repeat() {
                        if is_stale {
                            // Closing an idle connection is the backend's right, so it counts neither as its
                            // failure nor against the budget.
                            age_max = Duration::ZERO;
                            open.end(RequestOutcome::Abandoned);
                        } else {
                            failed.push(open.slot);
                            open.end(RequestOutcome::Failed);
                        }
                        last = Some(failure);
                        self.input.append(&mut later);
                        self.out = up.into_buffer();
                        self.alarm.restart();
                        continue;
                    }
                    failure
                }
            };
            open.end(RequestOutcome::Failed);
            return self.refuse(status, &reason).await;
        }
    }

    /// Sends a request, and waits for the head of its response. Further requests of the client go to `later`.
    async fn response(
        &mut self,
        request: &RequestHead,
        up: &mut Flow,
        backend: &mut Stream,
        later: &mut Vec<u8>,
        reply: &mut Vec<u8>,
    ) -> Result<ResponseHead, Silence> {
        loop {
            let response = poll_fn(|context| {
                let sent = if up.is_over() {
                    Poll::Ready(Ok(()))
                } else {
                    up.poll(&mut self.client, backend, later, &mut self.alarm, context)
                };
                match sent {
                    Poll::Ready(Err(FlowError::From)) => return Poll::Ready(Err(Silence::Client)),
                    // Reading on is the only way to notice that the client has left. The bound keeps its
                    // further requests from filling the memory.
                    Poll::Ready(Ok(())) if later.len() < HEAD_MAX => {
                        match poll_fill(&mut self.client, later, ROOM, context) {
                            Poll::Ready(Ok(1..)) | Poll::Pending => {}
                            // Nobody waits for the response any more.
                            Poll::Ready(_) => return Poll::Ready(Err(Silence::Client)),
                        }
                    }
                    // A backend may refuse a long body before it has read it. So look for its answer, whatever happened.
                    Poll::Ready(Ok(()) | Err(FlowError::To)) | Poll::Pending => {}
                }
                loop {
                    // Before the read, because the head may have arrived together with an interim response.
                    if !reply.is_empty()
                        && let Some(response) =
                            head::response(reply, request.is_head).map_err(Silence::Malformed)?
                    {
                        return Poll::Ready(Ok(response));
                    }
                    match poll_fill(backend, reply, ROOM, context) {
                        Poll::Ready(Ok(0)) => {
                            let error =
                                io::Error::new(io::ErrorKind::UnexpectedEof, "it has closed the connection");
                            return Poll::Ready(Err(Silence::Backend(error)));
                        }
                        Poll::Ready(Err(error)) => return Poll::Ready(Err(Silence::Backend(error))),
                        Poll::Ready(Ok(_)) => {}
                        Poll::Pending => {
                            return self.alarm.poll(context).map(|error| Err(Silence::Backend(error)));
                        }
                    }
                }
            })
            .await?;
            if response.status == 101 && !request.upgrades {
                return Err(Silence::Malformed(
                    "the backend speaks another protocol, which nobody has asked for",
                ));
            }
            if response.status >= 200 || response.status == 101 {
                return Ok(response);
            }
            // An interim response, such as the permission to send the body.
            let rest = reply.split_off(response.length);
            // Clients of HTTP/1.0 know no interim responses (RFC 9110, section 15.2).
            if !request.is_old
                && (self.client.write_all(reply).await.is_err() || self.client.flush().await.is_err())
            {
                return Err(Silence::Client);
            }
            *reply = rest;
        }
    }

    /// Passes a response back. Returns whether the client may send another request.
    async fn pass_back(
        &mut self,
        request: &RequestHead,
        response: &ResponseHead,
        mut up: Flow,
        mut open: OpenRequest,
        mut backend: Stream,
        mut reply: Vec<u8>,
    ) -> bool {
        if response.status == 101 {
            // What either end has sent behind its head belongs to the new protocol already.
            let early = std::mem::take(&mut self.input);
            let up = Flow::new(early, Body::UntilClose);
            let down = Flow::new(reply, Body::UntilClose);
            tunnel(&mut self.client, &mut backend, up, down, &mut self.alarm).await;
            open.end(RequestOutcome::Answered);
            self.log(101, 0, &open.address);
            return false;
        }
        let mut body = response.body.clone();
        let Ok(taken) = body.take(&reply[response.length..]) else {
            open.end(RequestOutcome::Failed);
            return self.refuse(502, "the body of the response is malformed").await;
        };
        // Bytes behind the response would be taken for the response to the next request, maybe of another
        // client. Such a connection is not used again.
        let mut is_clean = response.length + taken == reply.len();
        reply.truncate(response.length + taken);
        // If the response comes before the whole request was passed on, the client's next request cannot be
        // found. A body without a length ends only with the connection.
        let keeps = request.keeps
            && up.is_over()
            && !matches!(body, Body::UntilClose)
            && !self.state.is_closing.load(Ordering::Relaxed);
        if !(keeps && response.is_plain) {
            let mut passed = Vec::with_capacity(reply.len() + 64);
            response.pass_on(&reply, keeps, &mut passed);
            passed.extend_from_slice(&reply[response.length..]);
            reply = passed;
        }
        // The access log counts only the bytes of the body.
        let head_length = (reply.len() - taken) as u64;
        let mut down = Flow::new(reply, body);
        let mut surplus = Vec::new();
        let outcome = poll_fn(|context| {
            // The client may still be sending its body.
            if !up.is_over() {
                let _ = up.poll(&mut self.client, &mut backend, &mut self.input, &mut self.alarm, context);
            }
            match down.poll(&mut backend, &mut self.client, &mut surplus, &mut self.alarm, context) {
                Poll::Pending => self.alarm.poll(context).map(|_| Err(FlowError::From)),
                ready @ Poll::Ready(_) => ready,
            }
        })
        .await;
        is_clean &= surplus.is_empty();
        match outcome {
            // A status of 5xx is a failure for the balancer, whose layers can then avoid the backend.
            Ok(()) if response.status < 500 => open.end(RequestOutcome::Answered),
            Ok(()) | Err(FlowError::From) => open.end(RequestOutcome::Failed),
            Err(FlowError::To) => open.end(RequestOutcome::Abandoned),
        }
        self.log(response.status, down.passed().saturating_sub(head_length), &open.address);
        let done = outcome.is_ok() && up.is_over();
        if done && is_clean && response.keeps && !request.is_old {
            self.state.keep(&open, backend);
        }
        self.out = up.into_buffer();
        done && keeps
    }

    fn log(&self, status: u16, bytes: u64, backend: &str) {
        if let Some(log) = &self.state.log {
            let (client, line, duration) = (self.peer.address(), &self.line[..], self.began.elapsed());
            log.write(&AccessRecord { client, line, status, bytes, backend, duration });
        }
    }

    /// Answers in the place of a backend. The connection cannot be used any more: where the next request begins may be
    /// unknown.
    async fn refuse(&mut self, status: u16, reason: &str) -> bool {
        self.state.refused(status, self.peer.address(), reason);
        self.log(status, 0, "");
        let title = title(status);
        // What is wrong behind the proxy stands in the log, and is nobody else's business.
        let reason = match status {
            502 => "the server behind the proxy has not answered",
            503 => "no server behind the proxy can take the request now",
            504 => "the server behind the proxy has not answered in time",
            _ => reason,
        };
        let text = format!("{status} {title}: {reason}\n");
        let answer = format!(
            "HTTP/1.1 {status} {title}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\n\
             Connection: close\r\n\r\n{text}",
            text.len()
        );
        if self.client.write_all(answer.as_bytes()).await.is_ok() {
            linger(&mut self.client, &mut self.alarm).await;
        }
        false
    }
}

/// Reads for a moment what a client still sends. If its connection were closed at once, its system could drop the answer
/// before the client has read it.
async fn linger(client: &mut Stream, alarm: &mut Alarm) {
    let _ = client.shutdown().await;
    let mut rest = Vec::new();
    let reading = async {
        let mut read = 0;
        while read < LINGER_MAX
            && let Ok(count @ 1..) = fill(client, &mut rest, ROOM, alarm).await
        {
            read += count;
            rest.clear();
        }
    };
    let _ = tokio::time::timeout(LINGER, reading).await;
}

const LINGER: Duration = Duration::from_secs(1);
const LINGER_MAX: usize = 1 << 24;

/// Passes bytes in both directions until both ends have closed.
pub(super) async fn tunnel(
    client: &mut Stream,
    backend: &mut Stream,
    mut up: Flow,
    mut down: Flow,
    alarm: &mut Alarm,
) {
    let (mut sent, mut received) = (false, false);
    let mut none = Vec::new();
    poll_fn(|context| {
        if !sent && let Poll::Ready(outcome) = up.poll(client, backend, &mut none, alarm, context) {
            if outcome.is_err() {
                return Poll::Ready(());
            }
            // Only this direction is closed: the backend may still answer. The last record of TLS may have to wait
            // for room in the socket; then the finished flow leads here again.
            sent = Pin::new(&mut *backend).poll_shutdown(context).is_ready();
        }
        if !received && let Poll::Ready(outcome) = down.poll(backend, client, &mut none, alarm, context) {
            if outcome.is_err() {
                return Poll::Ready(());
            }
            received = Pin::new(&mut *client).poll_shutdown(context).is_ready();
        }
        if sent && received { Poll::Ready(()) } else { alarm.poll(context).map(drop) }
    })
    .await;
}

fn title(status: u16) -> &'static str {
    match status {
        400 => "Bad Request",
        405 => "Method Not Allowed",
        408 => "Request Timeout",
        431 => "Request Header Fields Too Large",
        502 => "Bad Gateway",
        503 => "Service Unavailable",
        504 => "Gateway Timeout",
        505 => "HTTP Version Not Supported",
        _ => "Error",
    }
}
