//! Checks that a member votes at most once per term, even across restarts (Raft thesis §3.4).

use std::collections::BTreeMap;

use super::{Checked, Violation, ensure};
use crate::base::id::NodeId;

/// Checks the votes of the members.
#[derive(Clone, Debug, Default)]
pub struct VoteChecker {
    /// For each member, the term and the candidate of the latest vote that it has sent.
    given: BTreeMap<NodeId, (u64, NodeId)>,
    latest: Option<NodeId>,
}

impl VoteChecker {
    /// Records that `member` told others that it votes for `candidate` in `term`. A candidate votes for
    /// itself by requesting votes.
    pub fn voted(&mut self, member: NodeId, term: u64, candidate: NodeId) -> Checked {
        self.latest = Some(member);
        let detail = match self.given.get(&member) {
            Some(&(before, _)) if before > term => {
                format!("{member:?} votes for {candidate:?} in term {term}, after a vote in term {before}")
            }
            Some(&(before, other)) if before == term && other != candidate => {
                format!("{member:?} votes for {other:?} and for {candidate:?} in term {term}")
            }
            _ => {
                self.given.insert(member, (term, candidate));
                return Ok(());
            }
        };
        Err(Violation::new("one vote in each term", detail))
    }

    /// Checks that a restarted `member` has not forgotten a vote. `term` and `vote` are its recovered state.
    pub fn recovered(&self, member: NodeId, term: u64, vote: Option<NodeId>) -> Checked {
        let Some(&(given, candidate)) = self.given.get(&member) else { return Ok(()) };
        let remembers = given < term || given == term && vote == Some(candidate);
        ensure(remembers, "a restart forgets no promise", || {
            format!(
                "{member:?} voted for {candidate:?} in term {given}, but restarts in term {term} with the vote {vote:?}"
            )
        })
    }

    /// Returns the member that voted last.
    pub const fn latest(&self) -> Option<NodeId> {
        self.latest
    }
}
