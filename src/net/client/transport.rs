//! The interface through which a client's requests reach a member.

use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberRequest, MemberResult};
use coterie_core::replica::cut_off_at;
use coterie_core::store::{LeaseId, StoreAnswer, StoreQuery, WatchQuery};

use super::calls::ClientInner;
use super::now;
use super::turns::{self, WaitingCall};

/// The callback that receives the one reply to a request, on a thread of the transport. It must not block.
pub type AnswerHandler = Box<dyn FnOnce(MemberResult) + Send>;

/// The callback that receives each reply to a watch, and returns whether it wants more. No reply follows an
/// error. Like an [`AnswerHandler`], it runs on a thread of the transport and must not block.
pub type WatchHandler = Box<dyn FnMut(MemberResult) -> bool + Send>;

/// The connections that leases are attached to: one to a member, and perhaps an idle one to a second member,
/// the witness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberConnection {
    /// The member to which the client sends its requests.
    pub member: NodeId,
    /// A number that changes whenever one of the connections changes.
    pub number: u64,
    /// The transport's number for the socket to `member`.
    pub socket: u64,
    /// The transport's number for the socket to the witness.
    pub witness: Option<u64>,
}

/// Carries a client's requests to a member, and switches to another member when necessary.
pub trait Transport: Send + Sync {
    /// Submits a request. `respond` is called exactly once, at the latest just after `timeout`. If the
    /// connection ends, a request that may be [repeated](MemberRequest::is_repeatable) is resent on the next
    /// connection. Any other request fails with
    /// [`ReplicaError::Unknown`](coterie_core::replica::asks::ReplicaError::Unknown). All other errors mean
    /// that the request had no effect, no matter how many times it was sent.
    fn submit(&self, timeout: Duration, ask: MemberRequest, respond: AnswerHandler);

    /// Watches keys. `hear` receives all replies to this one request until the connection ends. `number` identifies the
    /// watch, and must not have been used for another watch. Returns `false` if this transport supports only requests
    /// with one reply.
    fn watch(&self, _number: u64, _watch: &WatchQuery, _hear: WatchHandler) -> bool {
        false
    }

    /// Ends a watch, if it still exists.
    fn unwatch(&self, _number: u64) {}

    /// Turns corking on or off: see [`Client::cork`](super::Client::cork). Returns whether it is on.
    fn cork(&self, _is_on: bool) -> bool {
        false
    }

    /// Notes that the client has begun to hold back puts. The transport makes it send them when the cork times out.
    fn note_hold(&self) {}

    /// Answers a query immediately, on the caller's thread, if the answer is guaranteed to reflect all
    /// acknowledged writes.
    fn read(&self, _query: &StoreQuery) -> Option<StoreAnswer> {
        None
    }

    /// Returns the current connection, if there is one to which leases can be attached.
    fn connection(&self) -> Option<MemberConnection>;

    /// Returns the id of the member that runs in the same process as the client, or 0 if there is none. The client's
    /// leases end with that process.
    fn home(&self) -> u64 {
        0
    }

    /// Announces that the client is about to request a lease, so the transport may need a witness connection.
    fn expect_leases(&self) {}

    /// Ties a lease to the current connection, so that the members end the lease early when that connection
    /// closes. Returns the connection. Call this method at most once for each `attachment` number.
    fn hold(&self, lease: LeaseId, attachment: u64) -> Option<MemberConnection> {
        self.submit(Duration::from_secs(1), MemberRequest::Hold { lease, attachment }, Box::new(|_| {}));
        self.connection()
    }

    /// Returns the time at which the client must stop relying on the leases attached to `connection`, or `None`
    /// while that connection is up. `grace` is the members' configured grace period. Must not call into the client.
    fn cut_off_at(&self, connection: MemberConnection, grace: Duration) -> Option<Instant> {
        cut_off_at([(self.connection() != Some(connection)).then(|| (now(), grace))])
    }

    /// Returns why the cluster is unavailable, if the transport knows a reason.
    fn trouble(&self) -> Option<String> {
        None
    }

    /// Sets the observer: the client that is notified when the connection changes. The default implementation
    /// does nothing, which suits a transport whose connection lasts as long as its client.
    fn listen(&self, _observer: std::sync::Weak<ClientInner>) {}

    /// Polls `call` on this thread until it is ready or the deadline `until` passes. Returns whether it is
    /// ready. The thread may do the transport's work meanwhile.
    fn wait(&self, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        turns::park(until, call)
    }

    /// Closes the transport, without blocking. Every pending request, and every request submitted later,
    /// still has its callback called.
    fn close(&self);
}
