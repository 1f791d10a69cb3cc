//! The interface through which a client's requests reach a member.

use std::time::Duration;

use super::turns::{self, WaitingCall};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::cluster::replica::asks::{MemberRequest, MemberResult};
use crate::cluster::store::{Revision, StoreAnswer, StoreQuery, WatchQuery};

/// The callback that receives the one reply to a request, on a thread of the transport. It must not block.
pub type AnswerHandler = Box<dyn FnOnce(MemberResult) + Send>;

/// The callback that receives each reply to a watch, and returns whether it wants another. An error is the
/// last reply. It is called like a [`AnswerHandler`].
pub type WatchHandler = Box<dyn FnMut(MemberResult) -> bool + Send>;

/// A connection to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberConnection {
    /// The member at the other end.
    pub member: NodeId,
    /// The number of the connection. Each connection of a transport has a new one.
    pub number: u64,
}

/// Receives the changes of a client's connection.
pub trait ConnectionObserver: Send + Sync {
    /// Called when there is a new connection, to which the leases must be attached.
    fn up(&self, connection: MemberConnection);

    /// Returns the latest revision that the client has seen, or 0 if it has seen none. After a connection was
    /// lost, the transport sends no requests to the cluster until [`ConnectionObserver::knows`] has confirmed
    /// that its history is the same.
    fn seen(&self) -> Revision;

    /// Returns whether the cluster, which is at this revision, can have the history that the client has seen.
    /// If not, the client does not use the cluster any more.
    fn knows(&self, revision: Revision) -> bool;

    /// Whether nothing depends on an earlier connection any more.
    fn is_attached(&self) -> bool;

    /// Called when the connection has ended; [`Transport::ended`] may say when. The transport looks for
    /// another one.
    fn down(&self);
}

/// Carries a client's requests to a member, and changes to another member when necessary.
pub trait Transport: Send + Sync {
    /// Submits a request. `respond` is called exactly once, at the latest a little after `timeout`. If the
    /// connection ends, a request that may be [repeated](MemberRequest::is_repeatable) is sent again over the next one,
    /// and any other request fails with
    /// [`ReplicaError::Unknown`](crate::cluster::replica::asks::ReplicaError::Unknown). All other errors mean that
    /// nothing happened, however often the request was sent.
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler);

    /// Watches keys: `hear` receives all replies to this one request until the connection ends. `number`
    /// identifies the watch, and no other watch may have had it. Returns `false` if this transport supports
    /// only requests with one reply.
    fn watch(&self, number: u64, watch: &WatchQuery, hear: WatchHandler) -> bool {
        let _ = (number, watch, hear);
        false
    }

    /// Ends a watch, if it still exists.
    fn unwatch(&self, number: u64) {
        let _ = number;
    }

    /// Answers a query at once, on the caller's thread, if the answer certainly includes all acknowledged
    /// writes.
    fn read(&self, _query: &StoreQuery) -> Option<StoreAnswer> {
        None
    }

    /// Returns the current connection, if there is one.
    fn connection(&self) -> Option<MemberConnection>;

    /// Returns the connection that has ended, and when, if its observer was not notified yet.
    fn ended(&self) -> Option<(MemberConnection, Instant)> {
        None
    }

    /// Returns for how long after the end of the connection the members keep the leases attached to it, if that is
    /// longer than their settings say.
    fn grace(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns why no member can be reached, if that is so.
    fn trouble(&self) -> Option<String> {
        None
    }

    /// Sets the observer of this transport's connections. A transport has nothing to report if its connection
    /// exists from the beginning, and does not end before its client does.
    fn listen(&self, _heard: std::sync::Weak<dyn ConnectionObserver>) {}

    /// Polls `call` on this thread until it is ready or `until` has come. Returns whether it is ready. The thread may
    /// do the transport's work meanwhile.
    fn wait(&self, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        turns::park(until, call)
    }

    /// Closes the transport, without blocking. All requests that wait, and all later ones, are still
    /// answered.
    fn close(&self);
}
