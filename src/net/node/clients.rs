//! The connections of clients and their requests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::base::id::RequestId;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::frame::{self, Frame};
use coterie_core::base::wire::{Encode, Malformed};
use coterie_core::replica::asks::{
    ASKS, AnswerEnvelope, MemberAnswer, MemberResult, REPLIES, ReplicaError, RequestEnvelope,
};
use coterie_core::replica::{ConnectionLeases, ConnectionTerms, Replica};
use coterie_core::store::{Caller, LeaseId};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::clock;
use super::inbox::{Inbox, MemberInput, RequestSource};
use super::shared::MemberShared;
use crate::rpc::{
    Agreement, CLIENT_PAYLOAD_MAX, FrameReader, OutgoingBytes, PING, PresentedCertificate, Priority,
    REPLY_PAYLOAD_MAX, Receiving, SILENCE_MAX, Sending, StreamEnd, UntilEnd, ping,
};
use crate::system::{ExitWatch, locked};

/// A connection from a client.
#[derive(Default)]
pub(super) struct ServedConnection {
    pub(super) caller: Caller,
    pub(super) has_named_secret: bool,
    /// The certificate of another member, if the client presented one and is trusted only for that reason.
    pub(super) peer_certificate: Option<PresentedCertificate>,
    out: OutgoingBytes,
    /// The version that was agreed on with the client.
    version: u16,
    /// The replies from the current batch of inputs.
    replies: Mutex<AnswerBatch>,
    pub(super) terms: ConnectionTerms,
    exit: ExitWatch,
    /// The leases that count towards the client's limit.
    pub(super) lease_count: Mutex<LeaseCount>,
    /// The number of requests that are waiting for a reply.
    waiting: AtomicUsize,
    /// Signals that replies were sent, so that there may be room for more requests.
    room: Notify,
    /// The leases that are tied to this connection.
    pub(super) holds: Mutex<ConnectionLeases>,
    /// The client's watches, keyed by the ids that the client gave them. Each value is the id of the watch's
    /// pending request to the replica.
    pub(super) watches: Mutex<BTreeMap<u64, RequestId>>,
    is_closed: AtomicBool,
    /// The grace period that the client has asked for, in nanoseconds.
    grace: AtomicU64,
}

#[derive(Default)]
struct AnswerBatch {
    urgent: Vec<AnswerEnvelope>,
    bulk: Vec<AnswerEnvelope>,
    bytes: usize,
}

/// The maximum number of waiting requests on a connection. At this limit, the member stops reading from the client.
const ASKS_MAX: usize = 16_384;
/// The maximum size of the queued replies, in bytes. At this limit, the member stops reading from the client.
const REPLY_BYTES_MAX: usize = 16 << 20;
/// How often a connection under back-pressure polls the size of its queue. The writer does not signal when it
/// has sent bytes, because that would slow down every write.
const ROOM_EVERY: Duration = Duration::from_millis(10);
/// The maximum size of the replies in a frame, in bytes. A [`LARGE`] reply gets a frame of its own.
const FRAME_BYTES_MAX: usize = 8 << 20;
/// Replies of at least this many bytes are sent after the smaller ones.
pub(super) const LARGE: usize = 64 << 10;
/// The connection is closed when this many bytes of replies are queued, because the client is not reading.
const OUT_BYTES_MAX: usize = 256 << 20;
/// The longest grace period, for which the member remembers a connection that has ended.
const GRACE_MAX: Duration = Duration::from_hours(24);

impl ServedConnection {
    pub(super) fn new(
        agreed: &Agreement,
        caller: Caller,
        peer_certificate: Option<PresentedCertificate>,
        exit: ExitWatch,
    ) -> Self {
        let Agreement { version, terms, .. } = *agreed;
        let out = OutgoingBytes::new(OUT_BYTES_MAX);
        Self {
            has_named_secret: !caller.is_trusted && agreed.hello.user().is_some(),
            caller,
            peer_certificate,
            out,
            version,
            terms,
            exit,
            ..Self::default()
        }
    }

    /// Queues a reply until [`ServedConnection::send_replies`] is called. Returns whether it is the first in
    /// the queue. Small replies overtake large ones.
    pub(super) fn reply(&self, id: u64, reply: MemberResult) -> bool {
        self.waiting.fetch_sub(1, Relaxed);
        let priority = if size(&reply) < LARGE { Priority::Urgent } else { Priority::Bulk };
        self.tell(priority, id, reply)
    }

    /// Like [`ServedConnection::reply`], but for a reply that does not complete a request. Replies of the same priority
    /// keep their order.
    pub(super) fn tell(&self, priority: Priority, id: u64, reply: MemberResult) -> bool {
        let mut replies = locked(&self.replies);
        replies.bytes += size(&reply);
        let queue = if priority == Priority::Urgent { &mut replies.urgent } else { &mut replies.bulk };
        queue.push(AnswerEnvelope { id, reply });
        replies.urgent.len() + replies.bulk.len() == 1
    }

    /// Returns the size of the replies that wait to be sent, in bytes; 0 once the connection is closed.
    pub(super) fn backlog(&self) -> usize {
        if self.is_closed.load(Relaxed) { 0 } else { locked(&self.replies).bytes + self.out.bytes() }
    }

    /// Replaces a reply that is too large for the client with an error. The client would treat an oversized
    /// frame as a broken connection.
    pub(super) fn fit(reply: MemberResult) -> MemberResult {
        // Leave a few bytes for the rest of the frame.
        let limit = REPLY_PAYLOAD_MAX - 64;
        match reply {
            Ok(MemberAnswer::Queried(answer)) if answer.len() > limit => {
                Err(ReplicaError::TooLarge { bytes: answer.len() as u64, limit: limit as u64 })
            }
            // Report an unknown outcome, because any other error would mean that the command had no effect.
            Ok(MemberAnswer::Result { result, .. }) if result.len() > limit => Err(ReplicaError::Unknown),
            reply => reply,
        }
    }

    /// Notes that a request has become a watch. A watch may wait forever, so it does not count towards the
    /// limit of waiting requests.
    pub(super) fn begin_watch(&self) {
        self.waiting.fetch_sub(1, Relaxed);
    }

    /// Sends all queued replies, in as few frames as their size allows.
    pub(super) fn send_replies(&self) {
        let AnswerBatch { urgent, bulk, bytes } = &mut *locked(&self.replies);
        *bytes = 0;
        for (priority, replies) in [(Priority::Urgent, urgent), (Priority::Bulk, bulk)] {
            self.send(priority, replies);
            // Keep room for the next batch, but free the memory of an unusually large one.
            replies.clear();
            replies.shrink_to(512);
        }
        self.room.notify_one();
    }

    fn send(&self, priority: Priority, mut rest: &[AnswerEnvelope]) {
        while !rest.is_empty() && !self.is_closed.load(Relaxed) {
            let (now, later) = rest.split_at(fitting(rest));
            let sent = match now {
                [AnswerEnvelope { id, reply: Ok(MemberAnswer::Queried(answer)) }]
                    if answer.len() >= LARGE =>
                {
                    self.out.push_shared(self.head_of(*id, answer), answer.clone())
                }
                _ => self.out.push(priority, |out| {
                    frame::write_in(self.version, REPLIES, 0, out, |payload| now.encode(payload));
                }),
            };
            // A reply must not be dropped silently. Closing the connection tells the client that the outcomes of its
            // requests are unknown.
            if !sent {
                self.close();
            }
            rest = later;
        }
    }

    /// Returns the frame bytes that precede a query's answer, when that answer is sent in a frame of its own.
    fn head_of(&self, id: u64, answer: &Bytes) -> Vec<u8> {
        let mut head = Vec::new();
        frame::write_in(self.version, REPLIES, 0, &mut head, |payload| {
            [AnswerEnvelope { id, reply: Ok(MemberAnswer::Queried(Bytes::new())) }].encode(payload);
            // The envelope ends with the length of the answer.
            payload.truncate(payload.len() - size_of::<u32>());
            (answer.len() as u32).encode(payload);
        });
        frame::seal(&mut head, answer);
        head
    }

    /// Records that a lease's holder uses this connection.
    pub(super) fn hold(&self, lease: LeaseId, attachment: u64, replica: &Replica) {
        self.exit.begin();
        let is_outdated = |lease, attachment| replica.is_outdated(lease, attachment);
        locked(&self.holds).insert(lease, attachment, is_outdated);
        locked(&self.lease_count).add(lease, attachment, replica);
    }

    /// Returns the grace period that the client has asked for, and resets it to zero.
    pub(super) fn take_grace(&self) -> Duration {
        Duration::from_nanos(self.grace.swap(0, Relaxed))
    }

    /// Closes the connection once the queued data has been sent.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Relaxed);
        self.out.close();
    }
}

/// Returns the approximate size of a reply, in bytes.
const fn size(reply: &MemberResult) -> usize {
    match reply {
        Ok(MemberAnswer::Result { result, .. } | MemberAnswer::Queried(result)) => result.len(),
        Ok(MemberAnswer::Report(report)) => report.len(),
        _ => 64,
    }
}

/// Returns the number of replies that fit into one frame, at least one.
fn fitting(replies: &[AnswerEnvelope]) -> usize {
    let mut bytes = 0;
    let fits = replies.iter().take_while(|replied| {
        bytes += size(&replied.reply);
        size(&replied.reply) < LARGE && bytes <= FRAME_BYTES_MAX
    });
    fits.count().max(1)
}

/// Methods that serve the connection.
impl ServedConnection {
    /// Serves the client until its connection ends, or until `dismissal` completes.
    pub(super) async fn serve(
        self: &Arc<Self>,
        (receiving, sending): (&mut Receiving, &mut Sending),
        dismissal: impl Future<Output = ()>,
        shared: &MemberShared,
    ) {
        let exchange = async {
            let end = tokio::select! {
                sent = self.out.run(sending, self.version, &shared.counters) => StreamEnd::from(sent.err()?),
                Err(end) = self.receive(receiving, shared) => end,
            };
            end.count(&shared.counters);
            Some(end)
        };
        let end = tokio::select! {
            // Poll `dismissal` first, so that no further request is read with rights that the client has lost.
            biased;
            () = dismissal => None,
            end = exchange => end,
        };
        self.close();
        let has_exited = match end {
            Some(end) => self.terms.proves_exit(end.kind_with(&self.exit).await),
            None => false,
        };
        shared.inbox.push(MemberInput::Gone { connection: Arc::clone(self), has_exited });
    }

    async fn receive(self: &Arc<Self>, receiving: &mut Receiving, shared: &MemberShared) -> UntilEnd {
        let mut frames = FrameReader::new(receiving, CLIENT_PAYLOAD_MAX, self.version);
        loop {
            // Back-pressure: while nothing is read, TCP makes the client wait.
            while self.waiting.load(Relaxed) >= ASKS_MAX || self.out.bytes() >= REPLY_BYTES_MAX {
                let _ = timeout(ROOM_EVERY, self.room.notified()).await;
            }
            if let Some(frame) = frames.take()? {
                self.handle(frame, &shared.inbox)?;
                continue;
            }
            frames.fill(SILENCE_MAX, &shared.counters).await?;
            // Send a ping. Otherwise a client that is uploading a large request would receive nothing during
            // the upload, and would consider this member dead.
            if frames.makes_progress() {
                self.out.push(Priority::Urgent, |out| ping(self.version, None, out));
            }
        }
    }

    fn handle(self: &Arc<Self>, frame: Frame, inbox: &Inbox) -> Result<(), Malformed> {
        match frame.kind {
            // A ping may ask for a grace period. Grant it, and tell the client so.
            PING => {
                if let Ok(grace) = frame.decode().map(|needed| GRACE_MAX.min(needed)) {
                    self.grace.store(grace.as_nanos() as u64, Relaxed);
                    self.out.push(Priority::Urgent, |out| ping(self.version, Some(grace), out));
                }
            }
            ASKS => {
                let requests: Vec<RequestEnvelope> = frame.decode()?;
                self.waiting.fetch_add(requests.len(), Relaxed);
                let _ = inbox.offer(requests.into_iter().map(|RequestEnvelope { id, timeout, ask }| {
                    MemberInput::Ask(RequestSource::Client(Arc::clone(self), id), timeout, ask)
                }));
            }
            _ => return Err(frame.reader().malformed("a kind of frame that clients send")),
        }
        Ok(())
    }
}

/// The leases that a client has created, or holds, over one connection.
#[derive(Default)]
pub(super) struct LeaseCount {
    leases: ConnectionLeases,
    /// The number of pending commands in which the client asks for a new lease.
    pub(super) requested: usize,
    /// The earliest time at which the leases may be recounted to drop those that have ended.
    recount_at: Instant,
}

/// The delay until the next recount is the duration of the last recount multiplied by this factor. This
/// bounds the time spent on a client that stays at its limit.
const RECOUNT_SHARE: u32 = 20;

impl LeaseCount {
    pub(super) fn add(&mut self, lease: LeaseId, attachment: u64, replica: &Replica) {
        self.leases.insert(lease, attachment, |lease, attachment| replica.is_outdated(lease, attachment));
    }

    /// Returns whether the client has fewer than `limit` leases.
    pub(super) fn is_below(&mut self, limit: usize, replica: &Replica) -> bool {
        if self.leases.count() + self.requested >= limit {
            let began = clock::now();
            // Always recount a small set of leases, because that is cheap. Otherwise, if this thread was paused
            // during the last recount, the client would be refused leases until a `recount_at` far in the future.
            if self.recount_at <= began || self.leases.count() <= 1024 {
                self.leases.drop_outdated(|lease, attachment| replica.is_outdated(lease, attachment));
                self.recount_at = began + clock::now().since(began) * RECOUNT_SHARE;
            }
        }
        self.leases.count() + self.requested < limit
    }
}
