//! The members of a cluster, and how the membership changes (thesis chapter 4).
//!
//! Every change goes through joint consensus (§4.3). The first entry lists both the old and the new voters, and
//! takes effect as soon as it is in the log. Once it is committed, a second entry lists only the new voters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use coterie_macros::{Dataclass, Describe};

use crate::base::id::NodeId;
use crate::base::quorum::{VoteStatus, both, majority_vote, reached_by_majority};

/// A voter's election priority. The higher the weight, the less time the voter waits before it campaigns. A
/// voter with weight 0 can vote, but never campaigns.
pub type Weight = u8;

/// The default weight of a voter.
pub const WEIGHT: Weight = 1;

/// The voters and learners of a cluster, and the outgoing voters while a change is in progress.
#[derive(Clone, Default, PartialEq, Eq, Hash, Describe)]
pub struct Membership {
    /// The voters and their weights; during a change, only the new voters. Kept as a sorted list, because the
    /// leader iterates over them for each commit.
    voters: Vec<(NodeId, Weight)>,
    /// The previous voters. They keep voting until the change that replaces them with `voters` is committed.
    outgoing: Vec<NodeId>,
    /// The non-voting members, which only receive the log.
    learners: Vec<NodeId>,
}

/// A change to one member. A list of changes is applied atomically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Dataclass, Describe)]
#[python(module = "coterie.raft.membership", name = "Change")]
pub enum MembershipChange {
    /// Adds a member that gets the log and does not vote.
    AddLearner(#[python(name = "id")] NodeId),
    /// Adds a voter, promotes a learner to voter, or changes a voter's weight. If no quorum is possible
    /// without the new members, they first receive the log as learners. If they do not catch up in time, the
    /// answer is [`RaftError::Behind`](super::RaftError::Behind), and they stay learners.
    AddVoter(#[python(name = "id")] NodeId, #[python(name = "weight")] Weight),
    /// Demotes a voter to a learner.
    Demote(#[python(name = "id")] NodeId),
    /// Removes a member.
    Remove(#[python(name = "id")] NodeId),
}

/// The reason why a change is refused. The membership stays as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Describe)]
pub enum InvalidChange {
    /// The list was empty, or would leave the membership as it is.
    #[error("it would change nothing")]
    Nothing,
    /// No voter would be left, and a cluster without voters could never change again.
    #[error("no voter would be left")]
    NoVoters,
    /// No voter could lead, because all weights would be 0.
    #[error("no voter that may lead would be left: all weights would be 0")]
    NoCandidates,
    /// The change names an unknown member.
    #[error("{0} is no member")]
    Unknown(NodeId),
    /// The change adds a member that exists already.
    #[error("{0} is a member already")]
    Known(NodeId),
    /// The change names one member twice.
    #[error("{0} is named twice")]
    Twice(NodeId),
    /// The cluster would have more members than allowed.
    #[error("more than {0} members")]
    TooMany(usize),
}

/// The maximum number of members. The limit also applies to any membership that a message carries.
pub const MEMBERS_MAX: usize = 1024;

impl Membership {
    /// Creates a membership of these voters, all of weight [`WEIGHT`], without learners.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self::new(voters.into_iter().map(|id| (id, WEIGHT)), [])
    }

    /// Creates a membership from these voters and learners. An id that is in both lists becomes a voter.
    pub fn new(
        voters: impl IntoIterator<Item = (NodeId, Weight)>,
        learners: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        Self::joint(voters, [], learners)
    }

    /// Creates a joint membership, which is in effect between the two steps of a change.
    pub fn joint(
        voters: impl IntoIterator<Item = (NodeId, Weight)>,
        outgoing: impl IntoIterator<Item = NodeId>,
        learners: impl IntoIterator<Item = NodeId>,
    ) -> Self {
        // The ids are sorted for binary search, and deduplicated because a voter listed twice would vote twice.
        let voters: BTreeMap<NodeId, Weight> = voters.into_iter().collect();
        let outgoing: BTreeSet<NodeId> = outgoing.into_iter().collect();
        let learners: BTreeSet<NodeId> =
            learners.into_iter().filter(|learner| !voters.contains_key(learner)).collect();
        Self {
            voters: voters.into_iter().collect(),
            outgoing: outgoing.into_iter().collect(),
            learners: learners.into_iter().collect(),
        }
    }

    /// The voters and their weights, sorted by id. During a change, these are the new voters.
    pub fn voters(&self) -> &[(NodeId, Weight)] {
        &self.voters
    }

    /// The previous voters, while a change is in progress. Empty otherwise.
    pub fn outgoing(&self) -> &[NodeId] {
        &self.outgoing
    }

    /// The members that get the log and do not vote.
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Whether a change is in progress.
    pub const fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether there are no members.
    pub const fn is_empty(&self) -> bool {
        self.voters.is_empty() && self.outgoing.is_empty() && self.learners.is_empty()
    }

    /// The total number of voters, outgoing voters and learners. A member in two of these sets counts twice.
    pub const fn len(&self) -> usize {
        self.voters.len() + self.outgoing.len() + self.learners.len()
    }

    /// All members, sorted.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.each().collect()
    }

    /// All voters, without duplicates: first the new voters, then the remaining outgoing voters.
    pub fn each_voter(&self) -> impl Iterator<Item = NodeId> + '_ {
        let outgoing = self.outgoing.iter().copied().filter(|id| self.weight(*id).is_none());
        self.voters.iter().map(|(id, _)| *id).chain(outgoing)
    }

    /// All members, without duplicates: first the voters, then the learners.
    pub fn each(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.each_voter().chain(self.learners.iter().copied().filter(|id| !self.is_voter(*id)))
    }

    /// Whether `id` is a member, in any role.
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.binary_search(&id).is_ok()
    }

    /// Whether `id` votes, in the new set or in the outgoing one.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.weight(id).is_some() || self.outgoing.binary_search(&id).is_ok()
    }

    /// The weight of `id` among the new voters; `None` if it is not one of them.
    pub fn weight(&self, id: NodeId) -> Option<Weight> {
        self.voters.binary_search_by_key(&id, |(voter, _)| *voter).ok().map(|at| self.voters[at].1)
    }

    /// The greatest weight of any voter.
    pub fn weight_max(&self) -> Weight {
        self.voters.iter().map(|(_, weight)| *weight).max().unwrap_or(0)
    }

    /// Returns the result of a vote. `answer` gives each voter's answer, or `None` if it has not answered yet.
    pub fn vote(&self, mut answer: impl FnMut(NodeId) -> Option<bool>) -> VoteStatus {
        let incoming = majority_vote(self.voters.iter().map(|(id, _)| *id), &mut answer);
        // The old and the new voters each need their own majority. A single majority of all voters is not
        // enough: it might not overlap with a majority of one set, and the two could decide differently (§4.3).
        if self.is_joint() {
            both(incoming, majority_vote(self.outgoing.iter().copied(), answer))
        } else {
            incoming
        }
    }

    /// Returns the greatest value, such as a log index, that a quorum has reached. `reached` gives each voter's value.
    #[inline]
    pub fn reached<V: Ord + Copy>(&self, mut reached: impl FnMut(NodeId) -> V) -> Option<V> {
        let incoming = reached_by_majority(self.voters.iter().map(|(id, _)| *id), &mut reached)?;
        if !self.is_joint() {
            return Some(incoming);
        }
        // Take the lower value, because a majority of both the old and the new voters must reach it (§4.3).
        reached_by_majority(self.outgoing.iter().copied(), reached).map(|outgoing| outgoing.min(incoming))
    }

    /// Returns the joint membership that begins this change.
    pub fn begin(&self, changes: &[MembershipChange]) -> Result<Self, InvalidChange> {
        let mut voters: BTreeMap<NodeId, Weight> = self.voters.iter().copied().collect();
        let mut learners: BTreeSet<NodeId> = self.learners.iter().copied().collect();
        let mut named = BTreeSet::new();
        for change in changes {
            let (MembershipChange::AddLearner(id)
            | MembershipChange::AddVoter(id, _)
            | MembershipChange::Demote(id)
            | MembershipChange::Remove(id)) = *change;
            // Two changes to the same member are refused, because the result would depend on their order.
            if !named.insert(id) {
                return Err(InvalidChange::Twice(id));
            }
            match *change {
                MembershipChange::AddLearner(_) if self.contains(id) => return Err(InvalidChange::Known(id)),
                MembershipChange::AddLearner(_) => drop(learners.insert(id)),
                MembershipChange::AddVoter(_, weight) => {
                    learners.remove(&id);
                    voters.insert(id, weight);
                }
                MembershipChange::Demote(_) => {
                    voters.remove(&id).ok_or(InvalidChange::Unknown(id))?;
                    learners.insert(id);
                }
                MembershipChange::Remove(_) => {
                    let known = voters.remove(&id).is_some() | learners.remove(&id);
                    known.then_some(()).ok_or(InvalidChange::Unknown(id))?;
                }
            }
        }
        let next = Self::new(voters, learners);
        if next.voters.is_empty() {
            return Err(InvalidChange::NoVoters);
        }
        if next.weight_max() == 0 {
            return Err(InvalidChange::NoCandidates);
        }
        if next.len() > MEMBERS_MAX {
            return Err(InvalidChange::TooMany(MEMBERS_MAX));
        }
        if next == *self {
            return Err(InvalidChange::Nothing);
        }
        // Use a joint membership even if only learners or weights change, so that all changes take the same path.
        Ok(Self { outgoing: self.voters.iter().map(|(id, _)| *id).collect(), ..next })
    }

    /// Returns the membership that ends the change in progress.
    #[must_use]
    pub fn leave(&self) -> Self {
        Self { voters: self.voters.clone(), outgoing: Vec::new(), learners: self.learners.clone() }
    }
}

impl fmt::Debug for Membership {
    /// Writes `{1 2 3}` or `{1 2:5 4}-{1 2 3}+{9}`: the voters (each with its weight, unless that is 1), then
    /// `-` and the outgoing voters, then `+` and the learners.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |ids: &[NodeId]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let voter = |&(id, weight)| if weight == WEIGHT { format!("{id}") } else { format!("{id}:{weight}") };
        let voters: Vec<String> = self.voters.iter().map(voter).collect();
        write!(f, "{{{}}}", voters.join(" "))?;
        if self.is_joint() {
            write!(f, "-{{{}}}", list(&self.outgoing))?;
        }
        if !self.learners.is_empty() {
            write!(f, "+{{{}}}", list(&self.learners))?;
        }
        Ok(())
    }
}
