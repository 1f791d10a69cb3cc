//! Tracks each query from the client's request until the application answers it.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Consistency, RequestToken};
use crate::base::id::RequestId;
use crate::base::time::Instant;
use crate::raft::Index;

/// A client's query.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PendingQuery {
    pub(super) id: RequestId,
    pub(super) bytes: Bytes,
    pub(super) consistency: Consistency,
    pub(super) deadline: Instant,
    /// When the query arrived.
    pub(super) came: Instant,
}

/// A query that was handed to the application.
#[derive(Clone, Copy, Debug, PartialEq)]
struct HandedQuery {
    id: RequestId,
    deadline: Instant,
    /// Whether the application has deferred its answer.
    held: bool,
}

/// All unanswered queries. A query may be waiting for the input batch to end, for Raft's read index, for the
/// application to reach that index, or for the application's answer.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct PendingQueries {
    /// The queued queries, in two lists: those that need a quorum check, and those that can rely on the leader's lease.
    pub(super) gathered: [Vec<PendingQuery>; 2],
    pub(super) reads: ReadBarrier<PendingQuery>,
    /// Queries that were handed to the application, by token.
    handed: BTreeMap<RequestToken, HandedQuery>,
    /// The number of queries in `handed` whose answer the application has deferred.
    pub(super) held: usize,
    pub(super) token: RequestToken,
    /// Whether Raft's last answer to a read was an error. If so, the queued queries wait until the leadership changes
    /// or the retry timer fires.
    pub(super) blocked: bool,
}

impl PendingQueries {
    pub(super) fn gather(&mut self, query: PendingQuery) {
        self.gathered[usize::from(query.consistency == Consistency::Lease)].push(query);
    }

    /// Whether any queued queries may be passed to Raft now.
    pub(super) fn can_dispatch(&self) -> bool {
        !self.blocked && self.gathered.iter().any(|queries| !queries.is_empty())
    }

    /// Records that a query is handed to the application. Returns its token.
    pub(super) fn hand(&mut self, query: &PendingQuery) -> RequestToken {
        let token = self.token;
        self.token += 1;
        self.handed.insert(token, HandedQuery { id: query.id, deadline: query.deadline, held: false });
        token
    }

    /// Records that the application will answer later. Returns whether a caller still waits.
    pub(super) fn hold(&mut self, token: RequestToken) -> bool {
        let Some(handed) = self.handed.get_mut(&token) else { return false };
        self.held += usize::from(!handed.held);
        handed.held = true;
        true
    }

    /// Removes a query that the application has answered. Returns the client's request id, or `None` if the
    /// caller has given up or the token is unknown.
    pub(super) fn answered(&mut self, token: RequestToken) -> Option<RequestId> {
        self.withdraw(token).map(|(id, _)| id)
    }

    /// Takes a query back from the application. Returns its request id and its deadline, if the caller still waits.
    pub(super) fn withdraw(&mut self, token: RequestToken) -> Option<(RequestId, Instant)> {
        let handed = self.handed.remove(&token)?;
        self.held -= usize::from(handed.held);
        Some((handed.id, handed.deadline))
    }

    /// Returns the request id of a query that the application has yet to answer.
    pub(super) fn request_of(&self, token: RequestToken) -> Option<RequestId> {
        self.handed.get(&token).map(|handed| handed.id)
    }

    /// Keeps only the queries for which `keep(id, deadline)` returns true. Returns the tokens of any removed
    /// queries that the application still holds.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(RequestId, Instant) -> bool) -> Vec<RequestToken> {
        for queries in &mut self.gathered {
            queries.retain(|query| keep(query.id, query.deadline));
        }
        self.reads.retain(|query| keep(query.id, query.deadline));
        // Return only the tokens of deferred queries. Any other removed query may still be deferred later,
        // and the replica then sends `Forget` for it.
        let mut forgotten = Vec::new();
        self.handed.retain(|token, handed| {
            let waits = keep(handed.id, handed.deadline);
            if !waits && handed.held {
                forgotten.push(*token);
            }
            waits
        });
        self.held -= forgotten.len();
        forgotten
    }
}

/// Requests that are waiting on a linearizable read (thesis §6.4). Each request first waits for Raft's read
/// index, and then for the application to apply the log up to that index.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ReadBarrier<T> {
    /// The requests that are waiting for a read index, keyed by the id of the Raft read request.
    pub(super) asked: BTreeMap<RequestId, Vec<T>>,
    /// The requests that are waiting for the application to catch up, keyed by their read index.
    unapplied: BTreeMap<Index, Vec<T>>,
}

impl<T> Default for ReadBarrier<T> {
    fn default() -> Self {
        Self { asked: BTreeMap::new(), unapplied: BTreeMap::new() }
    }
}

impl<T> ReadBarrier<T> {
    pub(super) fn wait_for(&mut self, index: Index, requests: Vec<T>) {
        self.unapplied.entry(index).or_default().extend(requests);
    }

    /// Takes the next requests that can be answered once `index` is applied.
    pub(super) fn pop_ready(&mut self, index: Index) -> Option<Vec<T>> {
        let first = self.unapplied.first_entry()?;
        (*first.key() <= index).then(|| first.remove())
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        // Keep even an empty list. Raft will still answer, and the replica recognizes a read by its id in `asked`.
        for requests in self.asked.values_mut() {
            requests.retain(&mut keep);
        }
        self.unapplied.retain(|_, requests| {
            requests.retain(&mut keep);
            !requests.is_empty()
        });
    }
}
