//! Serves the connection to one member: exchanges frames, detects silence, and follows the leader.

use std::ops::ControlFlow;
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
use crate::rpc::{self, Agreement, Counters, FrameReader, OutgoingBytes, Priority, Sending};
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

/// What the client knows and plans while it uses one connection.
#[derive(Default)]
struct ConnectionState {
    /// When to send the next ping. A member closes connections that have been silent for [`rpc::SILENCE_MAX`].
    ping_at: Instant,
    /// When the client last checked whether to send a leader query.
    looked_at: Instant,
    /// When the last leader query was sent.
    queried_at: Instant,
    /// Set while a leader query is unanswered: when it was sent, or when bytes last arrived if that is later.
    silent_since: Option<Instant>,
    /// Set on a new connection, with each ping, and whenever a caller wakes the task. Cleared when a leader query is
    /// due. If it is false and no answer is awaited, the client is idle and sends no leader queries.
    wants_query: bool,
    search: MemberSearch,
    probe: ReadProbe,
    /// Whether the member has answered that it is stopping.
    is_stopping: bool,
    /// Whether the member cannot complete an upload. Otherwise the client moves only between uploads, which a move
    /// would send again.
    must_leave: bool,
    /// The id from which commands are held back for a move. Otherwise, overlapping uploads would prevent it.
    held_from: Option<u64>,
}

impl NetworkTask {
    /// Exchanges messages with a member until the connection ends, the client is closed or the client moves
    /// to another member.
    pub(super) async fn serve_connection(&mut self, line: &mut OpenConnection) -> Disconnect {
        self.lag = line.handshake.min(LAG_MAX);
        let has_leases = self.shared.has_leases.load(Relaxed);
        let handshake_backoff = if has_leases { (line.handshake * 8).min(LAG_MAX) } else { Duration::ZERO };
        let OpenConnection { address, agreement, socket, receiving, sending, .. } = line;
        let out = Arc::new(ConnectionWriter::new(agreement.version));
        let shared = Arc::clone(&self.shared);
        let writing = out.run(sending, &shared.counters);
        tokio::pin!(writing);
        let mut frames = FrameReader::new(receiving, rpc::REPLY_PAYLOAD_MAX, agreement.version);
        self.cluster.connect(address, agreement.identity, shared.seen());
        if !self.cluster.is_doubted {
            self.send_all(&out);
        }
        let mut state = ConnectionState {
            ping_at: now() + rpc::PING_EVERY,
            wants_query: true,
            ..ConnectionState::default()
        };
        // Set once the client's leases are tied to this connection.
        let mut tied = None;
        let mut corked_until = None;
        while !state.is_stopping {
            if tied.is_none()
                && shared.has_leases.load(Relaxed)
                && agreement.terms.may_hold()
                && !self.cluster.is_doubted
            {
                // A slow handshake suggests that a crowd is reconnecting, whose renewals must come first.
                let delay = jittered(handshake_backoff, &mut self.random);
                let member = (address.clone(), agreement.hello.id);
                let lifeline =
                    Lifeline::start(Arc::clone(&self.endpoints), member, delay, Arc::clone(&shared));
                tied = Some((shared.tie(*socket, &out), lifeline));
            }
            let wake = self.check_member(&mut state, address, &out);
            let wake = self.next_deadline(wake.min(corked_until.unwrap_or(Instant::NEVER)));
            tokio::select! {
                () = &mut writing => return Disconnect::Lost,
                // The read has practically no timeout, because the leader query detects a silent member.
                read = frames.fill(Duration::from_secs(1 << 30), &shared.counters) => {
                    if read.is_err() {
                        return Disconnect::Lost;
                    }
                    self.end_silence(&mut state);
                }
                () = shared.wakeup.notified() => state.wants_query = true,
                () = sleep_until(wake) => {}
                line = state.search.found(&agreement.hello, self), if state.search.wanted.is_some() => {
                    state.search.ready = Some(line);
                }
            }
            while let Some(frame) = frames.take().transpose() {
                let Ok(frame) = frame else { return Disconnect::Lost };
                let outcome = self.handle_frame(&mut state, (address, agreement), &out, frame).await;
                if let ControlFlow::Break(disconnect) = outcome {
                    return disconnect;
                }
            }
            if let Some(line) = self.take_next_connection(&mut state) {
                return Disconnect::Moved(Box::new(line));
            }
            corked_until = shared.corked_until();
            let first = self.next;
            if corked_until.is_none() && !self.take_asks() {
                if !self.cluster.is_doubted {
                    // The client is closing. Allow a moment to send the requests that were already submitted.
                    self.send_unsent(&out, state.held_from.unwrap_or(first), |_| true);
                    out.out.close();
                    let _ = tokio::time::timeout(SLACK, &mut writing).await;
                }
                return Disconnect::Closed;
            }
            self.send_new_requests(&mut state, &out, first);
            self.expire();
        }
        // Without this pause, the client would redial a stopping member in a busy loop if there is no other member.
        if self.addresses.len() < 2 {
            tokio::time::sleep(STOPPING).await;
        }
        Disconnect::Lost
    }

    /// Sends the ping and the queries that are due, and looks for another member if this one is silent. Returns when
    /// to call it again.
    fn check_member(
        &mut self,
        state: &mut ConnectionState,
        address: &str,
        out: &ConnectionWriter,
    ) -> Instant {
        let time = now();
        if state.ping_at <= time {
            state.ping_at = time + rpc::PING_EVERY;
            out.ping(None);
            // So an idle client learns of new members, and notices a dead connection.
            state.wants_query |= self.waiting.is_empty();
            self.cluster.ask_again();
        }
        self.cluster.ask_if_needed(out, || self.shared.seen());
        let is_idle = !state.wants_query && state.silent_since.is_none() && self.waiting.is_empty();
        if !is_idle && self.next_look(state, time) <= time {
            if let Some(since) = state.silent_since.filter(|since| time - *since > self.silence_max(*since)) {
                locked(&self.shared.trouble).silent_from = Some(since + ROUND);
                // The member may just be slow, so keep this connection until another one is established.
                let addresses = self.addresses_to_leave(address);
                state.search.look_for(Wanted::Any, self.dialler(), &addresses);
            }
            state.wants_query = false;
            state.looked_at = time;
            if state.silent_since.is_none() {
                state.silent_since = Some(time);
                state.queried_at = time;
                out.ask(MEMBERS_REQUEST_ID, SILENT, MemberRequest::Members);
            }
        }
        let look = self.next_look(state, time);
        // Wake up for the next leader query even if no request is pending. Otherwise the next request would have to
        // move the timer earlier, which costs a system call.
        if is_idle && look <= time { state.ping_at } else { look.min(state.ping_at) }
    }

    fn next_look(&self, state: &ConnectionState, time: Instant) -> Instant {
        state.looked_at + self.look_every(state.wants_query || state.silent_since.is_some(), time)
    }

    /// Restarts the silence timer, because bytes have arrived. The answer to the leader query may be queued behind a
    /// large reply, or the member may still be receiving a large request.
    fn end_silence(&self, state: &mut ConnectionState) {
        state.silent_since = state.silent_since.map(|_| now());
        if state.search.wanted == Some(Wanted::Any) {
            locked(&self.shared.trouble).silent_from = None;
            state.search.stop();
        }
    }

    async fn handle_frame(
        &mut self,
        state: &mut ConnectionState,
        member: (&str, &Agreement),
        out: &ConnectionWriter,
        frame: frame::Frame,
    ) -> ControlFlow<Disconnect> {
        let replies = match frame.kind {
            rpc::PING => return ControlFlow::Continue(()),
            REPLIES => replies_in(frame),
            _ => None,
        };
        let Some(replies) = replies else { return ControlFlow::Break(Disconnect::Lost) };
        for AnswerEnvelope { id, reply } in replies {
            match id {
                IDENTITY_REQUEST_ID => {
                    if !self.handle_identity(out, reply).await {
                        return ControlFlow::Break(Disconnect::Closed);
                    }
                }
                PROBE_REQUEST_ID => {
                    state.probe.receive(&reply);
                    // The answer to the next leader query says where to go.
                    state.wants_query |= state.probe.has_failed;
                }
                MEMBERS_REQUEST_ID => self.handle_members(state, member, out, reply),
                _ => state.is_stopping |= !self.answer(id, reply),
            }
        }
        ControlFlow::Continue(())
    }

    /// Handles the answer to a leader query: decides whether to look for another member.
    fn handle_members(
        &mut self,
        state: &mut ConnectionState,
        (address, agreement): (&str, &Agreement),
        out: &ConnectionWriter,
        reply: MemberResult,
    ) {
        // An unsolicited member list means that the member is shutting down.
        let is_closing = state.silent_since.take().is_none();
        if !is_closing {
            self.lag = ((now() - state.queried_at) * 2).max(self.lag / 2).min(LAG_MAX);
        }
        let id = agreement.hello.id;
        let is_follower =
            matches!(reply, Ok(MemberAnswer::Members { leader: Some(leader), .. }) if leader != id);
        if !is_follower {
            state.probe.has_failed = false;
        } else if !is_closing && !self.endpoints.stays {
            state.probe.send(out);
        }
        let better = self.better_member((address, agreement), reply, &state.probe, &state.search);
        // A member that fails the probe still forwards an upload, and passes its result on. It gets half of the
        // upload's timeout for that.
        state.must_leave = is_closing
            || self.leaderless > 1 && state.search.has_alternative()
            || state.probe.has_failed && self.has_late_upload();
        match better {
            Some(better) => self.search_for(better, &mut state.search),
            None => state.search.stop(),
        }
    }

    /// Returns the connection to another member, if there is one and the client should move to it now.
    fn take_next_connection(&mut self, state: &mut ConnectionState) -> Option<OpenConnection> {
        let is_silent = state.search.wanted == Some(Wanted::Any);
        let line = state
            .search
            .ready
            .take_if(|_| state.must_leave || is_silent || self.uploading_since().is_none())?;
        if !self.may_move() {
            return None;
        }
        // A member that the present one has just listed belongs to the same cluster.
        let is_listed = !is_silent && self.members.contains(&line.agreement.hello.id);
        self.cluster.is_doubted |= !is_listed;
        self.leaderless = 0;
        Some(line)
    }

    /// Sends the requests from id `first` on, but holds back commands while a move is pending.
    fn send_new_requests(&mut self, state: &mut ConnectionState, out: &ConnectionWriter, first: u64) {
        if self.cluster.is_doubted {
            return;
        }
        if state.search.ready.is_some() {
            state.held_from.get_or_insert(first);
            self.send_unsent(out, first, |ask| !is_command(ask));
        } else if let Some(held) = state.held_from.take() {
            self.send_unsent(out, held, |_| true);
        } else {
            self.send(out, first..self.next);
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
