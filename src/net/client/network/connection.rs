//! Serves the connection to one member: exchanges frames, detects silence, and follows the leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, WireReader, frame};
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{
    ASKS, AnswerEnvelope, MEMBERS_REQUEST_ID, MemberAnswer, MemberRequest, MemberResult, REPLIES,
    RequestEnvelope,
};
use coterie_core::store::{self, RangeQuery, StoreAnswer, StoreQuery};

use super::dialling::{DialFuture, OpenConnection, dial};
use super::sockets::TrackedConnection;
use super::{NetworkTask, SLACK, sleep_until};
use crate::rpc::{self, Counters, FrameReader, Hello, OutgoingBytes, Priority, Sending};
use crate::system::{locked, now};

/// How often the client sends a leader query (a request for the member list) while other requests are
/// pending. The query also checks that the member is still responsive.
const LOOK_EVERY: Duration = Duration::from_millis(150);
/// A member that has not answered the leader query for this long counts as unresponsive, and the client dials
/// the others.
const SILENT: Duration = Duration::from_millis(300);
/// The upper bound of [`NetworkTask::lag`], which lengthens the client's timeouts when a member is slow.
const LAG_MAX: Duration = Duration::from_secs(2);
/// Replaces [`SILENT`] as the minimum tolerated silence while a large request is in flight. A few lost packets can
/// stall a busy connection for a second or two, and moving to another member would restart the upload.
const SILENT_UPLOADING: Duration = Duration::from_secs(3);
/// The longest interval between leader queries. The interval grows while requests stay pending, because
/// thousands of clients that are waiting for one lock would otherwise send many queries.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// The pause before the client leaves a member that is stopping, or repeats a request that the member could
/// not answer yet.
const STOPPING: Duration = Duration::from_millis(10);
/// An upper bound on the round trips that a client needs to reconnect and attach its leases.
const RECONNECT_ROUNDS: u32 = 16;
/// How long members keep a disconnected client's leases by default. The client asks for a grace period only
/// if it needs a longer one.
const GRACE_DEFAULT: Duration = Duration::from_millis(30);
/// The maximum number of bytes that wait to be written to a connection.
const OUT_BYTES_MAX: usize = 256 << 20;
/// The id of the client's own request for the cluster's current revision.
const REVISION_REQUEST_ID: u64 = u64::MAX;

/// Decodes the replies in a frame. Returns `None` if the frame is malformed.
pub(super) fn replies_in(frame: frame::Frame) -> Option<Vec<AnswerEnvelope>> {
    Vec::decode(&mut WireReader::new(frame.payload, frame.version)).ok()
}

/// Why [`NetworkTask::serve_connection`] has returned.
pub(super) enum Disconnect {
    /// The client is closed.
    Closed,
    /// The connection has ended.
    Lost,
    /// The client moves to another member, over this already established connection.
    Moved(Box<OpenConnection>),
}

impl NetworkTask {
    /// Exchanges messages with a member until the connection ends, the client is closed or the client moves
    /// to another member.
    #[expect(
        clippy::too_many_lines,
        reason = "one loop waits for everything that can happen to a connection"
    )]
    pub(super) async fn serve_connection(&mut self, line: &mut TrackedConnection) -> Disconnect {
        let TrackedConnection { socket, open } = line;
        self.lag = open.handshake.min(LAG_MAX);
        let OpenConnection { address: here, agreement, receiving, sending, .. } = open;
        let (hello, out) = (&agreement.hello, Arc::clone(&socket.out));
        let shared = Arc::clone(&self.shared);
        let writing = out.run(sending, agreement.parts(), &shared.counters);
        tokio::pin!(writing);
        let mut frames = FrameReader::new(receiving, rpc::REPLY_PAYLOAD_MAX, agreement.version);
        // A client that has not seen any revision yet need not check whether the cluster was rolled back.
        self.is_known |= shared.observer().is_none_or(|heard| heard.seen() == 0);
        if self.is_known {
            self.send_all(&out);
        } else {
            out.ask_for_history();
        }
        // When the client last checked whether to send a leader query.
        let mut looked = Instant::ZERO;
        // When to send the next ping. A member closes connections that have been silent for `rpc::SILENCE_MAX`.
        let mut ping = now() + rpc::PING_EVERY;
        // Set while a leader query is unanswered. Holds the time when the query was sent, or when bytes last arrived if
        // that is later.
        let mut asked: Option<Instant> = None;
        // When the last leader query was sent, and the grace period that the client has requested.
        let (mut sent, mut requested_grace) = (Instant::ZERO, Duration::ZERO);
        // An attempt to connect to the member to which the client wants to move.
        let mut moving: Option<DialFuture> = None;
        // Whether `moving` was started because the member is silent, rather than to follow the leader.
        let mut is_suspect = false;
        // Set on a new connection and whenever a caller wakes the task. Cleared when a leader query is due.
        // If it is false and no request is pending, the client is idle and sends no leader queries.
        let mut fresh = true;
        // Whether the member has answered that it is stopping.
        let mut stopping = false;
        let mut corked_until = None;
        loop {
            if stopping {
                // Without this pause, the client would redial a stopping member in a busy loop if there is no
                // other member.
                if self.addresses.len() < 2 {
                    tokio::time::sleep(STOPPING).await;
                }
                return Disconnect::Lost;
            }
            let time = now();
            if !socket.runs_on_time(time) {
                return Disconnect::Lost;
            }
            let search = self.choose_sockets(time, socket.number, here, agreement);
            let is_idle = !fresh && self.waiting.is_empty();
            if !is_idle && looked + self.look_every(fresh || asked.is_some(), time) <= time {
                if moving.is_none() && asked.is_some_and(|asked| time - asked > self.silence_max(asked)) {
                    // The member may just be slow, and leases are safe while the connection lasts. So keep
                    // this connection until another member has answered.
                    moving = Some(self.dial_first(&self.other_addresses(here), |_| true));
                    is_suspect = true;
                }
                (fresh, looked) = (false, time);
                if asked.is_none() {
                    (asked, sent) = (Some(time), time);
                    out.ask(MEMBERS_REQUEST_ID, SILENT, MemberRequest::Members);
                }
            }
            if ping <= time {
                ping = time + rpc::PING_EVERY;
                out.ping(None);
            }
            let look = looked + self.look_every(asked.is_some(), time);
            // Wake up for the next leader query (`look`) even if no request is pending. Otherwise the next
            // request would have to move the timer earlier, which costs a system call.
            let wake = if self.waiting.is_empty() && look <= time { ping } else { look.min(ping) };
            let wake = self.next_deadline(wake.min(search).min(corked_until.unwrap_or(Instant::NEVER)));
            tokio::select! {
                () = &mut writing => return Disconnect::Lost,
                // The read has practically no timeout, because the leader query detects a silent member.
                read = frames.fill(Duration::from_secs(1 << 30), &shared.counters) => {
                    if read.is_err() {
                        return Disconnect::Lost;
                    }
                    // Restart the silence timer. The answer to the leader query may be queued behind a large reply, or
                    // the member may still be receiving a large request.
                    asked = asked.map(|_| now());
                    // The member is alive, so stop searching for a replacement. Do not cancel a move to the leader.
                    if std::mem::take(&mut is_suspect) {
                        moving = None;
                    }
                }
                () = shared.wakeup.notified() => fresh = true,
                () = sleep_until(wake) => {}
                dialled = poll(&mut self.search.dialling) => self.take_witness(dialled),
                moved = poll(&mut moving) => {
                    (moving, is_suspect) = (None, false);
                    match moved {
                        Ok(line) if self.may_move() => return Disconnect::Moved(Box::new(line)),
                        Ok(_) => {}
                        Err(error) => self.note_slow_dial(&error),
                    }
                }
            }
            loop {
                match frames.take() {
                    Ok(Some(frame)) if frame.kind == REPLIES => {
                        let Some(replies) = replies_in(frame) else { return Disconnect::Lost };
                        for AnswerEnvelope { id, reply } in replies {
                            if id == REVISION_REQUEST_ID {
                                if !self.handle_revision(&out, reply).await {
                                    return Disconnect::Closed;
                                }
                            } else if id == MEMBERS_REQUEST_ID {
                                // An unsolicited member list means that the member is shutting down.
                                let is_closing = asked.take().is_none();
                                if !is_closing {
                                    self.lag = ((now() - sent) * 2).max(self.lag / 2).min(LAG_MAX);
                                    self.ask_for_grace(&out, now() - sent, &mut requested_grace);
                                }
                                self.search.note_members(hello.id, &reply);
                                if moving.is_none() {
                                    // A move would resend a large value that is in flight, so during an upload the
                                    // client moves only if the member is shutting down.
                                    let leader = self.leader_elsewhere(hello, reply);
                                    moving =
                                        leader.filter(|_| is_closing || self.uploading_since().is_none());
                                }
                            } else {
                                stopping |= !self.answer(id, reply);
                            }
                        }
                    }
                    Ok(Some(frame)) if frame.kind == rpc::PING => socket.note_grace(frame),
                    Ok(Some(_)) | Err(_) => return Disconnect::Lost,
                    Ok(None) => break,
                }
            }
            corked_until = shared.corked_until();
            // Hold back new requests until a rollback of the cluster is ruled out. After a rollback, the
            // sessions and leases that the requests refer to might belong to other clients.
            let first = self.next;
            if corked_until.is_none() && !self.take_asks() {
                if self.is_known {
                    // The client is closing. Allow a moment to send the requests that were already submitted.
                    self.send(&out, first..self.next);
                    out.out.close();
                    let _ = tokio::time::timeout(SLACK, &mut writing).await;
                }
                return Disconnect::Closed;
            }
            if self.is_known {
                self.send(&out, first..self.next);
            }
            self.expire();
        }
    }

    /// Handles the member's reply about the current revision. If the cluster has the history that this client has seen,
    /// sends all waiting requests. If the reply is inconclusive, asks again. Returns `false` if the history differs.
    async fn handle_revision(&mut self, out: &ConnectionWriter, reply: MemberResult) -> bool {
        if let Ok(MemberAnswer::Queried(answer)) = reply
            && let Ok(answer) = StoreAnswer::from_bytes(answer, store::VERSION)
        {
            if self.shared.observer().is_some_and(|observer| !observer.knows(answer.revision)) {
                return false;
            }
            self.is_known = true;
            self.send_all(out);
        } else {
            tokio::time::sleep(STOPPING).await;
            out.ask_for_history();
        }
        true
    }

    /// Returns the interval between two leader queries. The interval is longer when all requests have been
    /// pending for a long time, for example because they are queued for a lock.
    fn look_every(&self, soon: bool, time: Instant) -> Duration {
        let latest = self.waiting.last_key_value().map(|(_, pending)| time - pending.asked);
        let waited = latest.filter(|_| !soon && self.leaderless == 0).unwrap_or_default();
        (waited.max(self.lag) / 2).clamp(LOOK_EVERY, LOOK_MAX)
    }

    /// Learns the members' addresses from `reply`, and returns a connection attempt if the client should move. If
    /// another member is the leader, the attempt goes to that leader. If the member has reported no leader twice in a
    /// row, the attempt goes to any other address.
    fn leader_elsewhere(&mut self, here: &Hello, reply: MemberResult) -> Option<DialFuture> {
        let Ok(MemberAnswer::Members { leader, members, .. }) = reply else { return None };
        if self.endpoints.stays {
            return None;
        }
        let known = members.iter().filter(|member| !member.address.is_empty());
        let addresses: Vec<String> = known.map(|member| member.address.clone()).collect();
        // On its first start, a member lists no members while it waits for the others. Keep the known addresses in that
        // case.
        if !addresses.is_empty() {
            self.addresses = addresses;
        }
        let address = match leader {
            Some(leader) if leader == here.id => {
                self.leaderless = 0;
                locked(&self.shared.trouble).leaderless = None;
                return None;
            }
            Some(leader) => members.into_iter().find(|member| member.id == leader)?.address,
            // The first report of no leader may mean that an election is in progress. A second report may
            // mean that the majority has a leader, but this member is cut off from it.
            None => {
                self.leaderless += 1;
                let missing = if members.is_empty() {
                    "waits for the other members: at the first start all of them must run"
                } else {
                    "knows of no leader: a majority of the members must run"
                };
                locked(&self.shared.trouble).leaderless = Some(format!("{} {missing}", here.address));
                if self.leaderless < 2 {
                    return None;
                }
                // Pick a random address, because a fixed choice might always hit a dead member.
                let others = self.other_addresses(&here.address);
                others.get(self.random.below(others.len().max(1) as u64) as usize)?.clone()
            }
        };
        if address.is_empty() || address == here.address {
            return None;
        }
        self.leaderless = 0;
        let (endpoints, timeout) = (Arc::clone(&self.endpoints), self.dial_timeout);
        Some(Box::pin(async move { dial(&endpoints, &address, timeout).await }))
    }

    /// Asks the member for a grace period that lets the client reconnect before its leases end. Reconnecting takes
    /// several round trips, and these are slow if the member is far away or a machine is busy.
    fn ask_for_grace(&mut self, out: &ConnectionWriter, round_trip: Duration, requested: &mut Duration) {
        // Raise the estimate fast and lower it slowly, because too short a grace period can make the client lose locks.
        self.round_trip = round_trip.max(self.round_trip * 7 / 8);
        let needed = self.round_trip * RECONNECT_ROUNDS;
        let needed = if needed > GRACE_DEFAULT { needed } else { Duration::ZERO };
        // Round trips vary, and small changes are not worth a message.
        if needed.abs_diff(*requested) > *requested / 4 {
            *requested = needed;
            out.ping(Some(needed));
        }
    }

    /// Returns how long the current member may stay silent before the client looks for another one. `heard`
    /// is when the client last heard from the current member.
    fn silence_max(&self, heard: Instant) -> Duration {
        // Switching members would restart a large upload, so wait as long as the upload has taken so far.
        // Whether or not the member recovers, this costs at most twice the time of the best choice in hindsight.
        self.uploading_since().map_or(SILENT.max(self.lag), |since| (heard - since).max(SILENT_UPLOADING))
    }
}

/// Writes frames to a connection, in the version that both ends agreed on.
pub(super) struct ConnectionWriter {
    out: OutgoingBytes,
    pub(super) version: u16,
}

impl ConnectionWriter {
    pub(super) fn new(version: u16) -> Self {
        Self { out: OutgoingBytes::new(OUT_BYTES_MAX), version }
    }

    /// Sends the queued frames until the connection ends.
    pub(super) async fn run(&self, sending: &mut Sending, parts: Option<u16>, counters: &Counters) {
        let _ = self.out.run(sending, parts, counters).await;
    }

    pub(super) fn write(&self, priority: Priority, asks: &[RequestEnvelope]) {
        if asks.is_empty() {
            return;
        }
        // If the queue is full, the frame is dropped and its requests fail at their deadlines. A full queue means that
        // the member is not reading, so the client is about to leave that member anyway.
        self.out.push(priority, |out| {
            frame::write_in(self.version, ASKS, 0, out, |payload| asks.encode(payload));
        });
    }

    /// Sends one request ahead of the queued commands. It is not resent if the connection ends.
    pub(super) fn ask(&self, id: u64, timeout: Duration, ask: MemberRequest) {
        self.write(Priority::Urgent, &[RequestEnvelope { id, timeout, ask }]);
    }

    /// Asks for the cluster's current revision, confirmed by a quorum or by the leader's lease.
    fn ask_for_history(&self) {
        // Any query will do, because each answer names the revision. This one returns no data.
        let range = RangeQuery { count_only: true, ..RangeQuery::one(Bytes::from_static(b"\0")) };
        let query = StoreQuery::Range(range).to_bytes();
        let ask = MemberRequest::Query { query, consistency: Consistency::Lease };
        // Lease renewals are blocked until this answer arrives, so use a timeout that is long enough for a busy leader.
        self.ask(REVISION_REQUEST_ID, LOOK_MAX, ask);
    }

    pub(super) fn ping(&self, grace: Option<Duration>) {
        self.out.push(Priority::Urgent, |out| rpc::ping(self.version, grace, out));
    }
}

/// Awaits `future` if there is one; otherwise waits forever.
async fn poll<F: Future + Unpin>(future: &mut Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
