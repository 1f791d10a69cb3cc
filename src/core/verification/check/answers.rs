//! Checks that every request to a healthy member is answered within a bound.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use super::Violation;
use crate::base::id::{NodeId, RequestId};
use crate::base::time::Instant;

/// Checks that each request is answered. `T` describes a request.
#[derive(Clone, Debug)]
pub struct AnswerChecker<T> {
    pending: BTreeMap<RequestId, Asked<T>>,
    /// The members that are eventually healthy; empty if all are.
    core: Vec<NodeId>,
    bound: Duration,
}

/// A request that is not answered yet.
#[derive(Clone, Debug)]
pub struct Asked<T> {
    /// The member that was asked.
    pub node: NodeId,
    /// When the request was made.
    pub at: Instant,
    /// The request, as the checker remembers it.
    pub what: T,
}

impl<T: Debug> AnswerChecker<T> {
    /// Creates a checker that expects an answer within `bound` from each member in `core`; an empty `core`
    /// means all members.
    pub const fn new(core: Vec<NodeId>, bound: Duration) -> Self {
        Self { pending: BTreeMap::new(), core, bound }
    }

    /// Records a request to a member that is up.
    pub fn asked(&mut self, id: RequestId, request: Asked<T>) {
        self.pending.insert(id, request);
    }

    /// Records an answer, and returns the request to which it belongs.
    pub fn answered(&mut self, id: RequestId) -> Option<Asked<T>> {
        self.pending.remove(&id)
    }

    /// Records a crash of `node`, whose requests will never be answered.
    pub fn crashed(&mut self, node: NodeId) {
        self.pending.retain(|_, asked| asked.node != node);
    }

    /// Checks that no request to a healthy member has waited for longer than the bound.
    pub fn check(&self, now: Instant) -> Result<(), Violation> {
        let is_healthy = |node| self.core.is_empty() || self.core.contains(&node);
        let late =
            self.pending.iter().find(|(_, asked)| is_healthy(asked.node) && now - asked.at > self.bound);
        let Some((id, Asked { node, at, what })) = late else { return Ok(()) };
        let detail = format!("{id:?} has waited at {node:?} since {at:?}: {what:?}");
        Err(Violation::new("requests are answered by their deadlines", detail))
    }
}
