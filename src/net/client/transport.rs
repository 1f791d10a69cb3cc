//! The interface through which a client's requests reach a member.

use std::path::Path;
use std::time::Duration;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;
use coterie_core::replica::asks::{MemberRequest, MemberResult};
use coterie_core::store::{LeaseId, StoreAnswer, StoreQuery, WatchQuery};

use super::calls::ClientInner;
use super::turns::{self, WaitingCall};
use crate::rpc::DialFailure;

/// The callback that receives the one reply to a request, on a thread of the transport. It must not block.
pub type AnswerHandler = Box<dyn FnOnce(MemberResult) + Send>;

/// The callback that receives each reply to a watch, and returns whether it wants more. No reply follows an
/// error. Like an [`AnswerHandler`], it runs on a thread of the transport and must not block.
pub type WatchHandler = Box<dyn FnMut(MemberResult) -> bool + Send>;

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

    /// Returns the time on the client's clock.
    fn now(&self) -> Instant {
        super::now()
    }

    /// Whether a simulation renews the client's leases and runs its delayed tasks, so that it needs no thread.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Returns the member to which the client is connected, if any.
    fn member(&self) -> Option<NodeId>;

    /// Returns the id of the member that runs in the same process as the client, or 0 if there is none. The client's
    /// leases end with that member.
    fn home(&self) -> u64 {
        0
    }

    /// Whether the [home](Transport::home) member has stopped, so that its peers may take this process for dead. Must
    /// not call into the client.
    fn has_lost_home(&self) -> bool {
        false
    }

    /// Asks the members to end a new lease as soon as they know that the client is gone.
    fn hold(&self, _lease: LeaseId, _attachment: u64) {}

    /// Returns the `local:` directory of the store, if it has one.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// Returns why the cluster is unavailable, if the transport knows a reason.
    fn trouble(&self) -> Option<String> {
        None
    }

    /// See [`Client::dial_failure`](super::Client::dial_failure).
    fn dial_failure(&self, _address: &str) -> Option<DialFailure> {
        None
    }

    /// Whether the transport has found that no member can be reached, or that its member has no leader.
    fn is_unavailable(&self) -> bool {
        false
    }

    /// Whether the transport is connected to a member that has not fallen silent.
    fn is_in_contact(&self) -> bool {
        false
    }

    /// Sets the observer: the client that uses the transport. The default implementation does nothing.
    fn listen(&self, _observer: std::sync::Weak<ClientInner>) {}

    /// Polls `call` on this thread until it is ready or the deadline `until` passes. Returns whether it is
    /// ready. The thread may do the transport's work meanwhile.
    fn wait(&self, until: Instant, call: &mut WaitingCall<'_>) -> bool {
        turns::park(until, call)
    }

    /// Notes that the client has a watch or a lease, whose answers must be read promptly also between calls.
    fn expect_events(&self) {}

    /// Closes the transport, without blocking. Every pending request, and every request submitted later,
    /// still has its callback called.
    fn close(&self);
}
