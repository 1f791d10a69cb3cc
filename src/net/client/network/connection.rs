//! Serves the connection to one member: exchanges frames, detects silence, and follows the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode, WireReader, frame};
use coterie_core::replica::asks::{
    ASKS, AnswerEnvelope, MEMBERS_REQUEST_ID, MemberAnswer, MemberRequest, MemberResult, REPLIES,
    RequestEnvelope,
};

use super::dialling::{OpenConnection, ROUND, jittered};
use super::identity::{ClusterCheck, IDENTITY_REQUEST_ID};
use super::lifeline::Lifeline;
use super::probe::{PROBE_REQUEST_ID, ReadProbe};
use super::requests::is_command;
use super::search::{MemberSearch, Wanted};
use super::{NetworkTask, SLACK, sleep_until};
use crate::rpc::{self, Counters, FrameReader, OutgoingBytes, Priority, Sending};
use crate::system::{locked, now};

/// How often the client sends a leader query (a request for the member list) while other requests are
/// pending. The query also checks that the member is still responsive.
const LOOK_EVERY: Duration = Duration::from_millis(150);
/// A member that has not answered the leader query for this long counts as unresponsive, and the client dials
/// the others.
const SILENT: Duration = Duration::from_millis(300);
/// The upper bound of [`NetworkTask::lag`], which lengthens the client's timeouts when a member is slow.
pub(super) const LAG_MAX: Duration = Duration::from_secs(2);
/// Replaces [`SILENT`] as the minimum tolerated silence while a large request is in flight. A few lost packets can
/// stall a busy connection for a second or two, and moving to another member would restart the upload.
const SILENT_UPLOADING: Duration = Duration::from_secs(3);
/// The longest interval between leader queries. The interval grows while requests stay pending, because
/// thousands of clients that are waiting for one lock would otherwise send many queries.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// The pause before the client leaves a member that is stopping, or repeats a request that the member could
/// not answer yet.
const STOPPING: Duration = Duration::from_millis(10);
/// The maximum number of bytes that wait to be written to a connection.
const OUT_BYTES_MAX: usize = 256 << 20;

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
    pub(super) async fn serve_connection(&mut self, line: &mut OpenConnection) -> Disconnect {
        self.lag = line.handshake.min(LAG_MAX);
        let has_leases = self.shared.has_leases.load(Relaxed);
        let handshake_backoff = if has_leases { (line.handshake * 8).min(LAG_MAX) } else { Duration::ZERO };
        let OpenConnection { address: here, agreement, socket, receiving, sending, .. } = line;
        let hello = &agreement.hello;
        let out = Arc::new(ConnectionWriter::new(agreement.version));
        let shared = Arc::clone(&self.shared);
        let writing = out.run(sending, &shared.counters);
        tokio::pin!(writing);
        let mut frames = FrameReader::new(receiving, rpc::REPLY_PAYLOAD_MAX, agreement.version);
        self.cluster.connect(here, agreement.identity, shared.seen());
        if !self.cluster.is_doubted {
            self.send_all(&out);
        }
        // When the client last checked whether to send a leader query.
        let mut looked = Instant::ZERO;
        // When to send the next ping. A member closes connections that have been silent for `rpc::SILENCE_MAX`.
        let mut ping = now() + rpc::PING_EVERY;
        // Set while a leader query is unanswered. Holds the time when the query was sent, or when bytes last arrived if
        // that is later.
        let mut asked: Option<Instant> = None;
        // When the last leader query was sent.
        let mut sent = Instant::ZERO;
        let mut search = MemberSearch::default();
        let mut probe = ReadProbe::default();
        // Set once the client's leases are tied to this connection.
        let mut tied = None;
        // Set on a new connection, with each ping, and whenever a caller wakes the task. Cleared when a leader query is
        // due. If it is false and no answer is awaited, the client is idle and sends no leader queries.
        let mut fresh = true;
        // Whether the member has answered that it is stopping.
        let mut stopping = false;
        // Whether the member cannot complete an upload. Otherwise the client moves only between uploads, which a
        // move would send again.
        let mut must_leave = false;
        // The id from which commands are held back for a move. Otherwise, overlapping uploads would prevent it.
        let mut held_from = None;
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
            if tied.is_none()
                && shared.has_leases.load(Relaxed)
                && agreement.terms.may_hold()
                && !self.cluster.is_doubted
            {
                // A slow handshake suggests that a crowd is reconnecting, whose renewals must come first.
                let delay = jittered(handshake_backoff, &mut self.random);
                let member = (here.clone(), hello.id);
                let lifeline =
                    Lifeline::start(Arc::clone(&self.endpoints), member, delay, Arc::clone(&shared));
                tied = Some((shared.tie(*socket, &out), lifeline));
            }
            if ping <= time {
                ping = time + rpc::PING_EVERY;
                out.ping(None);
                // So an idle client learns of new members, and notices a dead connection.
                fresh |= self.waiting.is_empty();
                self.cluster.ask_again();
            }
            self.cluster.ask_if_needed(&out, || shared.seen());
            let is_idle = !fresh && asked.is_none() && self.waiting.is_empty();
            if !is_idle && looked + self.look_every(fresh || asked.is_some(), time) <= time {
                if let Some(asked) = asked.filter(|asked| time - *asked > self.silence_max(*asked)) {
                    locked(&shared.trouble).silent_from = Some(asked + ROUND);
                    // The member may just be slow, so keep this connection until another one is established.
                    let addresses = self.addresses_to_leave(here);
                    search.look_for(Wanted::Any, self.dialler(), &addresses);
                }
                fresh = false;
                looked = time;
                if asked.is_none() {
                    asked = Some(time);
                    sent = time;
                    out.ask(MEMBERS_REQUEST_ID, SILENT, MemberRequest::Members);
                }
            }
            let look = looked + self.look_every(fresh || asked.is_some(), time);
            // Wake up for the next leader query (`look`) even if no request is pending. Otherwise the next
            // request would have to move the timer earlier, which costs a system call.
            let wake = if is_idle && look <= time { ping } else { look.min(ping) };
            let wake = self.next_deadline(wake.min(corked_until.unwrap_or(Instant::NEVER)));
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
                    if search.wanted == Some(Wanted::Any) {
                        locked(&shared.trouble).silent_from = None;
                        search.stop();
                    }
                }
                () = shared.wakeup.notified() => fresh = true,
                () = sleep_until(wake) => {}
                line = search.found(hello, self), if search.wanted.is_some() => search.ready = Some(line),
            }
            loop {
                match frames.take() {
                    Ok(Some(frame)) if frame.kind == REPLIES => {
                        let Some(replies) = replies_in(frame) else { return Disconnect::Lost };
                        for AnswerEnvelope { id, reply } in replies {
                            if id == IDENTITY_REQUEST_ID {
                                if !self.handle_identity(&out, reply).await {
                                    return Disconnect::Closed;
                                }
                            } else if id == PROBE_REQUEST_ID {
                                probe.receive(&reply);
                                // The answer to the next leader query says where to go.
                                fresh |= probe.has_failed;
                            } else if id == MEMBERS_REQUEST_ID {
                                // An unsolicited member list means that the member is shutting down.
                                let is_closing = asked.take().is_none();
                                if !is_closing {
                                    self.lag = ((now() - sent) * 2).max(self.lag / 2).min(LAG_MAX);
                                }
                                let is_follower = matches!(reply, Ok(MemberAnswer::Members { leader: Some(leader), .. }) if leader != hello.id);
                                if !is_follower {
                                    probe.has_failed = false;
                                } else if !is_closing && !self.endpoints.stays {
                                    probe.send(&out);
                                }
                                let better = self.better_member((here, agreement), reply, &probe, &search);
                                // A member that fails the probe still forwards an upload, and passes its result on. It
                                // gets half of the upload's timeout for that.
                                must_leave = is_closing
                                    || self.leaderless > 1 && search.has_alternative()
                                    || probe.has_failed && self.has_late_upload();
                                match better {
                                    Some(better) => self.search_for(better, &mut search),
                                    None => search.stop(),
                                }
                            } else {
                                stopping |= !self.answer(id, reply);
                            }
                        }
                    }
                    Ok(Some(frame)) if frame.kind == rpc::PING => {}
                    Ok(Some(_)) | Err(_) => return Disconnect::Lost,
                    Ok(None) => break,
                }
            }
            let is_silent = search.wanted == Some(Wanted::Any);
            if let Some(line) =
                search.ready.take_if(|_| must_leave || is_silent || self.uploading_since().is_none())
                && self.may_move()
            {
                // A member that the present one has just listed belongs to the same cluster.
                let is_listed = !is_silent && self.members.contains(&line.agreement.hello.id);
                self.cluster.is_doubted |= !is_listed;
                self.leaderless = 0;
                return Disconnect::Moved(Box::new(line));
            }
            corked_until = shared.corked_until();
            let first = self.next;
            if corked_until.is_none() && !self.take_asks() {
                if !self.cluster.is_doubted {
                    // The client is closing. Allow a moment to send the requests that were already submitted.
                    self.send_unsent(&out, held_from.unwrap_or(first), |_| true);
                    out.out.close();
                    let _ = tokio::time::timeout(SLACK, &mut writing).await;
                }
                return Disconnect::Closed;
            }
            if !self.cluster.is_doubted {
                if search.ready.is_some() {
                    held_from.get_or_insert(first);
                    self.send_unsent(&out, first, |ask| !is_command(ask));
                } else if let Some(held) = held_from.take() {
                    self.send_unsent(&out, held, |_| true);
                } else {
                    self.send(&out, first..self.next);
                }
            }
            self.expire();
        }
    }

    /// Handles the member's answer about its cluster. If the client knows that cluster, sends the requests that it has
    /// held back. Otherwise closes the client, and returns `false`.
    async fn handle_identity(&mut self, out: &ConnectionWriter, reply: MemberResult) -> bool {
        let was_doubted = self.cluster.is_doubted;
        match self.cluster.compare(reply, self.shared.seen()) {
            ClusterCheck::Same if was_doubted => self.send_all(out),
            ClusterCheck::Unknown if was_doubted => {
                tokio::time::sleep(STOPPING).await;
                self.cluster.ask_again();
            }
            ClusterCheck::Same | ClusterCheck::Unknown => {}
            ClusterCheck::Other(why) => {
                if let Some(client) = self.shared.observer() {
                    client.abandon(why);
                }
                return false;
            }
        }
        true
    }

    /// Returns the interval between two leader queries. The interval is longer when all requests have been
    /// pending for a long time, for example because they are queued for a lock.
    fn look_every(&self, soon: bool, time: Instant) -> Duration {
        if let Some(outage) = self.outage.as_ref().filter(|_| self.leaderless > 1) {
            return ((time - outage.since) / 8).clamp(LOOK_EVERY, ROUND);
        }
        let latest = self.waiting.last_key_value().map(|(_, pending)| time - pending.asked);
        let waited = latest.filter(|_| !soon && self.leaderless == 0).unwrap_or_default();
        (waited.max(self.lag) / 2).clamp(LOOK_EVERY, LOOK_MAX)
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
    version: u16,
}

impl ConnectionWriter {
    pub(super) fn new(version: u16) -> Self {
        Self { out: OutgoingBytes::new(OUT_BYTES_MAX), version }
    }

    /// Sends the queued frames until the connection ends.
    pub(super) async fn run(&self, sending: &mut Sending, counters: &Counters) {
        let _ = self.out.run(sending, self.version, counters).await;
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

    pub(super) fn ping(&self, grace: Option<Duration>) {
        self.out.push(Priority::Urgent, |out| rpc::ping(self.version, grace, out));
    }
}
