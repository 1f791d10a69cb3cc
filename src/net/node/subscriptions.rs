//! Subscriptions to watches. Whenever events arrive, the member sends them to the client and asks its store for the
//! next events.

use bytes::Bytes;
use coterie_core::base::time::Instant;
use coterie_core::base::wire::{Decode, Encode};
use coterie_core::replica::asks::{MemberAnswer, MemberResult};
use coterie_core::replica::{Consistency, ReplicaRequest};
use coterie_core::store::{self, Caller, CommandOutcome, StoreAnswer, StoreQuery, WatchQuery};

/// A watch that a client has subscribed to.
pub(super) struct Subscription {
    watch: WatchQuery,
    /// Whether the store has answered once.
    has_begun: bool,
}

impl Subscription {
    /// Decodes a watch query and returns a subscription that begins at its revision. Returns `None` for
    /// malformed bytes.
    pub(super) fn read(watch: Bytes) -> Option<Self> {
        WatchQuery::from_bytes(watch, store::VERSION).ok().map(|watch| Self { watch, has_begun: false })
    }

    /// Returns the next request to the replica. A stale read is enough, because the revision in the query ensures that
    /// no event is repeated or skipped. But a restricted user's first request waits until the store is current, so that
    /// a lagging or newly started member does not apply outdated roles.
    pub(super) fn request(&self, caller: &Caller) -> ReplicaRequest {
        let query = StoreQuery::Watch(WatchQuery { wait: true, ..self.watch.clone() }).to_bytes();
        let query = if caller.is_trusted { query } else { caller.with_header(&query, 0) };
        let consistency =
            if caller.is_trusted || self.has_begun { Consistency::Stale } else { Consistency::Lease };
        ReplicaRequest::Query { query, consistency, deadline: Instant::NEVER }
    }

    /// Handles the answer to the last request. Returns whether the subscription goes on.
    pub(super) fn hear(&mut self, reply: &MemberResult) -> bool {
        let Ok(MemberAnswer::Queried(answer)) = reply else { return false };
        let outcome = StoreAnswer::from_bytes(answer.clone(), store::VERSION).map(|answer| answer.reply);
        let Ok(CommandOutcome::Events { next, .. }) = outcome else { return false };
        (self.watch.from, self.has_begun) = (next, true);
        true
    }
}
