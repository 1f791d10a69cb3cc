//! Sends, resends and expires the requests that are waiting for answers.

use std::time::Duration;

use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberRequest, MemberResult, ReplicaError, RequestEnvelope};

use super::connection::ConnectionWriter;
use super::{NetworkTask, SLACK};
use crate::client::transport::{AnswerHandler, WatchHandler};
use crate::rpc::Priority;
use crate::system::{locked, now};

/// A request that waits for its reply.
pub(super) struct WaitingRequest {
    pub(super) deadline: Instant,
    pub(super) ask: MemberRequest,
    pub(super) hears: AnswerListener,
    pub(super) asked: Instant,
    /// The number of connections on which the request was sent.
    pub(super) sent: u32,
}

/// The callback that receives the reply to a request.
pub(super) enum AnswerListener {
    Once(AnswerHandler),
    /// The number of a watch, and the callback that receives each of its replies.
    Each(u64, WatchHandler),
}

/// The maximum number of requests that wait for replies.
const WAITING_MAX: usize = 1 << 17;
/// A frame of requests is sent as soon as it holds this many bytes, so it may exceed this size by one request.
const FRAME_BYTES: usize = 1 << 20;
/// The minimum size of a large request, in bytes. The client does not interrupt such an upload to follow the leader.
const LARGE: usize = 64 << 10;
/// The id for requests whose replies no caller waits for.
pub(super) const UNAWAITED: u64 = u64::MAX - 1;

impl WaitingRequest {
    pub(super) fn stop(self) {
        let unanswered = self.sent;
        self.finish(unanswered, Err(ReplicaError::Stopped("the client is closed".into())));
    }

    const fn is_watch(&self) -> bool {
        matches!(self.hears, AnswerListener::Each(..))
    }

    /// When the client gives up on the request.
    fn due(&self) -> Instant {
        // If the request was sent, wait a little past the deadline. The member's timeout reply may confirm
        // that the request had no effect, which the client cannot know by itself.
        if self.sent > 0 { self.deadline + SLACK } else { self.deadline }
    }

    /// Passes the final reply to the callback. `unanswered` counts the attempts that were sent but got no
    /// reply. Such an attempt may have taken effect, so if there was one, errors are reported as `Unknown`.
    fn finish(self, unanswered: u32, reply: MemberResult) {
        let uncertain = unanswered > 0 && !self.ask.only_reads();
        let reply = if uncertain { reply.map_err(|_| ReplicaError::Unknown) } else { reply };
        match self.hears {
            AnswerListener::Once(respond) => respond(reply),
            AnswerListener::Each(_, mut hear) => _ = hear(reply),
        }
    }
}

/// Closing a session counts as a command, because it must not overtake the session's commands.
pub(super) const fn is_command(ask: &MemberRequest) -> bool {
    matches!(ask, MemberRequest::Command { .. } | MemberRequest::CloseSession(_))
}

impl NetworkTask {
    /// Sends all waiting requests over this connection.
    pub(super) fn send_all(&mut self, out: &ConnectionWriter) {
        self.send(out, self.waiting.keys().copied().collect::<Vec<_>>());
    }

    /// Sends those requests from the id `first` on that were never sent, and are due.
    pub(super) fn send_unsent(
        &mut self,
        out: &ConnectionWriter,
        first: u64,
        is_due: fn(&MemberRequest) -> bool,
    ) {
        let is_wanted = |id: &u64| self.waiting.get(id).is_some_and(|it| it.sent == 0 && is_due(&it.ask));
        self.send(out, (first..self.next).filter(is_wanted).collect::<Vec<_>>());
    }

    /// Returns the submission time of the oldest large request in flight, if there is one.
    pub(super) fn uploading_since(&self) -> Option<Instant> {
        self.uploads().next().map(|pending| pending.asked)
    }

    /// Whether a large request in flight has used more than half of its timeout.
    pub(super) fn has_late_upload(&self) -> bool {
        let time = now();
        self.uploads().any(|pending| time - pending.asked > pending.deadline - time)
    }

    fn uploads(&self) -> impl Iterator<Item = &WaitingRequest> {
        self.waiting.values().filter(|pending| pending.sent > 0 && weight(&pending.ask) >= LARGE)
    }

    /// Whether the client may move to another member, which requires that all requests in flight can be repeated.
    pub(super) fn may_move(&self) -> bool {
        self.waiting.values().all(|pending| pending.sent == 0 || pending.ask.is_repeatable())
    }

    /// Moves the submitted requests from the inbox to `waiting`. Returns whether the client is still open.
    pub(super) fn take_asks(&mut self) -> bool {
        let held_since = locked(&self.shared.inbox).held_since.take();
        if let Some(client) = held_since.and_then(|_| self.shared.observer()) {
            client.release();
        }
        let mut inbox = locked(&self.shared.inbox);
        let asks = std::mem::take(&mut inbox.asks);
        let closed = inbox.closed;
        let unwatched = std::mem::take(&mut inbox.unwatched);
        drop(inbox);
        for pending in asks {
            if self.waiting.len() >= WAITING_MAX {
                let limit = "the limit of waiting requests".into();
                pending.finish(0, Err(ReplicaError::Overloaded { limit }));
                continue;
            }
            // Only the leader changes the membership.
            if matches!(pending.ask, MemberRequest::Change(_) | MemberRequest::Transfer(_)) {
                self.preference.needs_leader = true;
            }
            if let AnswerListener::Each(number, _) = pending.hears {
                self.watches.insert(number, self.next);
            }
            self.deadlines.insert((pending.deadline, self.next));
            self.waiting.insert(self.next, pending);
            self.next += 1;
        }
        // End watches only after adding the new requests, because a watch may be opened and closed in the same batch.
        for number in unwatched {
            let Some(id) = self.watches.remove(&number) else { continue };
            // The member knows only those watches whose requests were sent.
            if self.remove(id).is_some_and(|pending| pending.sent > 0) {
                self.unwanted.push(id);
            }
        }
        !closed
    }

    pub(super) fn send(&mut self, out: &ConnectionWriter, ids: impl IntoIterator<Item = u64>) {
        let time = now();
        // Commands keep their order. All other requests overtake them, so that a lease renewal need not wait behind
        // commands with large values.
        let mut commands = Vec::new();
        // Send the `Unwatch` requests first, so that the member has room for new watches.
        let unwatch =
            |id| RequestEnvelope { id: UNAWAITED, timeout: Duration::MAX, ask: MemberRequest::Unwatch(id) };
        let mut asks: Vec<_> = self.unwanted.drain(..).map(unwatch).collect();
        let mut ask_bytes = 0;
        let mut command_bytes = 0;
        for id in ids {
            let Some(pending) = self.waiting.get_mut(&id) else { continue };
            pending.sent += 1;
            let (priority, queue, bytes) = if is_command(&pending.ask) {
                (Priority::Bulk, &mut commands, &mut command_bytes)
            } else {
                (Priority::Urgent, &mut asks, &mut ask_bytes)
            };
            *bytes += weight(&pending.ask);
            queue.push(RequestEnvelope { id, timeout: pending.deadline - time, ask: pending.ask.clone() });
            if *bytes >= FRAME_BYTES {
                out.write(priority, queue);
                queue.clear();
                *bytes = 0;
            }
        }
        out.write(Priority::Urgent, &asks);
        out.write(Priority::Bulk, &commands);
    }

    /// Removes the waiting request with this id and returns it.
    fn remove(&mut self, id: u64) -> Option<WaitingRequest> {
        let pending = self.waiting.remove(&id)?;
        self.deadlines.remove(&(pending.deadline, id));
        if let AnswerListener::Each(number, _) = pending.hears {
            self.watches.remove(&number);
        }
        Some(pending)
    }

    /// Passes a reply to the request's listener. Returns `false` if the member is stopping and the request
    /// stays in `waiting`, to be sent to another member.
    pub(super) fn answer(&mut self, id: u64, reply: MemberResult) -> bool {
        // A watch stays in `waiting` to receive further replies, until it fails or its listener ends it.
        if let Some(WaitingRequest { hears: AnswerListener::Each(_, hear), .. }) = self.waiting.get_mut(&id)
            && reply.is_ok()
        {
            if !hear(reply) {
                self.remove(id);
                self.unwanted.push(id);
            }
            return true;
        }
        let may_repeat = self.waiting.get(&id).is_some_and(|pending| pending.ask.is_repeatable());
        if matches!(reply, Err(ReplicaError::Stopped(_))) && may_repeat {
            return false;
        }
        if let Some(pending @ WaitingRequest { sent, .. }) = self.remove(id) {
            pending.finish(sent - 1, reply);
        }
        true
    }

    /// Fails a request that got no reply. Reports `error` if the request certainly had no effect, or else `Unknown`.
    fn give_up(&mut self, id: u64, error: ReplicaError) {
        if let Some(pending @ WaitingRequest { sent, .. }) = self.remove(id) {
            pending.finish(sent, Err(error));
        }
    }

    /// Fails all waiting requests, because no member was reached or none accepts this client.
    pub(super) fn give_up_all(&mut self, error: &ReplicaError) {
        while let Some((&id, _)) = self.waiting.first_key_value() {
            self.give_up(id, error.clone());
        }
    }

    /// Called after a connection has ended. Fails the requests that were sent over it and must not be
    /// repeated. Their outcomes are unknown.
    pub(super) fn fail_unrepeatable_requests(&mut self) {
        // Watch requests are not resent either. They may have delivered events already, and only the
        // `Watcher` knows from which revision to continue.
        let ends = |pending: &WaitingRequest| {
            pending.sent > 0 && (pending.is_watch() || !pending.ask.is_repeatable())
        };
        let gone: Vec<u64> =
            self.waiting.iter().filter(|(_, pending)| ends(pending)).map(|(id, _)| *id).collect();
        // Subscriptions end with their connection, so the next member need not be told to cancel them.
        self.unwanted.clear();
        for id in gone {
            self.give_up(id, ReplicaError::TimedOut);
        }
    }

    /// Fails the requests that have timed out.
    pub(super) fn expire(&mut self) {
        let time = now();
        while let Some(&(_, id)) = self.deadlines.first()
            && self.waiting.get(&id).is_some_and(|pending| pending.due() <= time)
        {
            self.give_up(id, ReplicaError::TimedOut);
        }
    }

    /// Returns the time at which the next request expires, or `until` if that is earlier.
    pub(super) fn next_deadline(&self, until: Instant) -> Instant {
        let first = self.deadlines.first().and_then(|(_, id)| self.waiting.get(id));
        first.map_or(until, |pending| pending.due().min(until))
    }
}

/// Returns the approximate encoded size of a request, in bytes.
pub(super) fn weight(ask: &MemberRequest) -> usize {
    64 + match ask {
        MemberRequest::Command { command, .. } => command.len(),
        MemberRequest::Query { query, .. } => query.len(),
        _ => 0,
    }
}
