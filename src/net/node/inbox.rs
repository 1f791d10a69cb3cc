//! The queue of inputs to a member's thread.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::protocol::PeerLink;
use coterie_core::base::wal::FileError;
use coterie_core::raft::{RaftRequest, SnapshotId};
use coterie_core::replica::ReplicaMessage;
use coterie_core::replica::asks::{MemberRequest, MemberResult, ReplicaError};
use tokio::sync::Notify;

use super::MemberFailure;
use super::clients::ServedConnection;
use super::requests::Subscription;
use crate::rpc::{Agreement, HandshakeRefusal, KnownMember};
use crate::system::locked;

/// Where a request came from, and therefore where its reply goes.
pub(super) enum RequestSource {
    /// A caller in this process. The callback runs on the member's thread, so it must not block.
    Local(Box<dyn FnOnce(MemberResult) + Send>),
    /// A connected client, with the client's id for the request.
    Client(Arc<ServedConnection>, u64),
    /// A connected client that has subscribed to a watch, with the client's id for the watch.
    Watcher(Arc<ServedConnection>, u64, Box<Subscription>),
    /// The member itself, which ignores the reply.
    Nobody,
}

impl RequestSource {
    /// Returns the connection of a client.
    pub(super) const fn connection(&self) -> Option<&Arc<ServedConnection>> {
        match self {
            Self::Client(connection, _) | Self::Watcher(connection, ..) => Some(connection),
            Self::Local(_) | Self::Nobody => None,
        }
    }
}

/// The inputs to the member's thread.
pub(super) enum MemberInput {
    /// A message from another member.
    Message(NodeId, ReplicaMessage),
    /// A connection to a peer was made or has ended.
    Link(NodeId, PeerLink),
    /// A peer has sent a ping, or a part of a large message.
    Heard(NodeId),
    /// The time that a peer's clients need in order to reconnect.
    PeerGrace(NodeId, Duration),
    /// A peer's initial quota: the one in force at the start of its log.
    InitialQuota(NodeId, u64),
    /// The handshake with a peer is complete.
    Met(Agreement),
    /// A peer has sent its address book.
    KnownMembers(NodeId, Vec<KnownMember>),
    /// A peer has refused this member's connection.
    Refused(HandshakeRefusal),
    /// A sync of the write-ahead log is done or has failed.
    Synced(Result<(), FileError>),
    /// A request of a client.
    Ask(RequestSource, Duration, MemberRequest),
    /// A membership change with the new members' ids filled in, or an error if looking up the ids failed.
    Change(RequestSource, Result<RaftRequest, String>),
    /// A job of the snapshot thread is done or has failed.
    Snapshots(Result<RaftRequest, MemberFailure>),
    /// The job that had the store on another thread has ended.
    JobEnded,
    /// A member needs this snapshot but cannot read its version.
    TooNew(SnapshotId, NodeId),
    /// A client's connection has ended. Unless `has_exited` is true, the client may still be running.
    Gone { connection: Arc<ServedConnection>, has_exited: bool },
    /// For tests: drop all messages to and from the peer with this name.
    Partition(String),
    /// For tests: end all partitions.
    Heal,
    /// Close the member gracefully.
    Close,
    /// End the member at once, as if its process were killed.
    Kill,
}

impl MemberInput {
    /// If this input is a request from a local caller, replies that the member has ended.
    pub(super) fn refuse(self, failure: Option<&MemberFailure>) {
        if let Self::Ask(RequestSource::Local(respond), ..)
        | Self::Change(RequestSource::Local(respond), ..) = self
        {
            let why = failure.map_or_else(|| "the member has ended".to_owned(), ToString::to_string);
            respond(Err(ReplicaError::Stopped(why.into())));
        }
    }
}

/// A queue that any thread may fill.
#[derive(Default)]
pub(super) struct Inbox {
    queue: Mutex<InboxQueue>,
    news: Notify,
}

#[derive(Default)]
struct InboxQueue {
    inputs: Vec<MemberInput>,
    closed: bool,
    failure: Option<MemberFailure>,
}

impl Inbox {
    pub(super) fn push(&self, input: MemberInput) {
        // Inputs that come after the member has ended can be dropped.
        let _ = self.offer([input]);
    }

    /// Adds inputs. Returns them as an error if the member has ended.
    pub(super) fn offer<I: IntoIterator<Item = MemberInput>>(&self, inputs: I) -> Result<(), I> {
        let mut queue = locked(&self.queue);
        if queue.closed {
            return Err(inputs);
        }
        let first = queue.inputs.is_empty();
        queue.inputs.extend(inputs);
        drop(queue);
        // Wake the member's thread only if the queue was empty, because the thread takes all inputs at once.
        if first {
            self.news.notify_one();
        }
        Ok(())
    }

    /// Moves all inputs to `into`, which must be empty.
    pub(super) fn take(&self, into: &mut Vec<MemberInput>) {
        // Swap the two vectors, so that their allocations are reused.
        std::mem::swap(&mut locked(&self.queue).inputs, into);
    }

    /// Closes the queue, because of `failure` if there is one, and returns the remaining inputs.
    pub(super) fn close(&self, failure: Option<&MemberFailure>) -> Vec<MemberInput> {
        let mut queue = locked(&self.queue);
        queue.closed = true;
        queue.failure = failure.cloned();
        std::mem::take(&mut queue.inputs)
    }

    /// Returns the failure that has closed the queue. It is known before the member's thread has ended.
    pub(super) fn failure(&self) -> Option<MemberFailure> {
        locked(&self.queue).failure.clone()
    }

    /// Waits until there may be an input, or [`Inbox::wake`] was called.
    pub(super) async fn news(&self) {
        // `Notify` keeps one permit, so an input that has come before this call is not missed.
        self.news.notified().await;
    }

    /// Makes [`Inbox::news`] return even if there is no input.
    pub(super) fn wake(&self) {
        self.news.notify_one();
    }
}
