//! An operator that transfers leadership and changes the membership.

use std::time::Duration;

use super::super::host::LoadRequests;
use super::{HORIZON, RaftInside};
use crate::base::id::{NodeId, RequestId};
use crate::base::random::{Random, mix};
use crate::base::time::Instant;
use crate::raft::{MembershipChange, RaftRequest, WEIGHT};

/// Which admin commands (*orders*) an operator issues, and how often.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Orders {
    /// Whether leadership is transferred.
    pub transfers: bool,
    /// Whether members are demoted, removed and added again.
    pub changes: bool,
    /// Whether members are told to start an election.
    pub campaigns: bool,
    /// The mean time between two orders.
    pub interval: Duration,
}

/// Issues random admin commands (orders) until [`HORIZON`].
#[derive(Clone, Debug)]
pub struct Operator {
    random: Random,
    members: u64,
    orders: Orders,
    /// The current leader, as far as the operator knows.
    leader: Option<NodeId>,
    /// The id of the latest request, and the order that it carried. The order is `None` once it has been redirected.
    latest: Option<(RequestId, Option<OperatorOrder>)>,
}

/// An order of the operator.
#[derive(Clone, Copy, Debug)]
enum OperatorOrder {
    /// Tells the leader to transfer leadership to this member.
    Transfer(NodeId),
    /// Tells the leader to change the membership.
    Change(MembershipChange),
    /// Tells this member to start an election.
    Campaign(NodeId),
}

/// The deadline of a membership change.
const ORDER_TIMEOUT: Duration = Duration::from_secs(2);

impl OperatorOrder {
    /// Sends the order to `node`, the presumed leader. A `Campaign` goes to the member that it names instead.
    fn send<P: RaftInside>(self, node: NodeId, asks: &mut LoadRequests<'_, P>) -> RequestId {
        let (node, request) = match self {
            Self::Transfer(to) => (node, RaftRequest::Transfer { to }),
            Self::Change(change) => {
                let deadline = asks.clock(node) + ORDER_TIMEOUT;
                (node, RaftRequest::Change { changes: vec![change], deadline })
            }
            Self::Campaign(candidate) => (candidate, RaftRequest::Campaign),
        };
        asks.request(node, P::raft_request(request))
    }
}

impl Operator {
    /// Creates an operator that gives `orders` to a cluster of `members` members.
    pub fn new(seed: u64, members: u64, orders: Orders) -> Self {
        // The constant ("oper" in ASCII) makes this random stream differ from others with the same seed.
        let random = Random::new(mix(seed ^ 0x6f70_6572));
        Self { random, members, orders, leader: None, latest: None }
    }

    /// Issues an admin command and schedules the next wake-up with `token`. Does nothing after `HORIZON`.
    pub(super) fn operate<P: RaftInside>(&mut self, token: u64, asks: &mut LoadRequests<'_, P>) {
        // Stop after `HORIZON`. The cluster must make progress from then on, and admin commands disturb it
        // just as faults do.
        if asks.now().since(Instant::ZERO) > HORIZON {
            return;
        }
        let wait = self.orders.interval.as_nanos() as u64 * 2;
        asks.wake_at(asks.now() + Duration::from_nanos(self.random.below(wait.max(1))), token);
        let drawn = NodeId(1 + self.random.below(self.members));
        for order in self.draw(drawn) {
            self.latest = Some((order.send(self.leader.unwrap_or(drawn), asks), Some(order)));
        }
    }

    /// Handles the answer to the latest order, and ignores other answers. Only the leader carries out orders,
    /// so any other member may reply with the leader's id.
    pub(super) fn answered<P: RaftInside>(
        &mut self,
        id: RequestId,
        answer: &Result<P::Answer, P::Error>,
        asks: &mut LoadRequests<'_, P>,
    ) {
        let Some((_, order)) = self.latest.take_if(|(sent, _)| *sent == id) else { return };
        // After an error that names no leader, the next order goes to a random member.
        self.leader = P::named_leader(answer).or(self.leader.filter(|_| answer.is_ok()));
        // An order is redirected only once, because members with stale views may name each other as the leader.
        if let (Err(_), Some(leader), Some(order)) = (answer, self.leader, order) {
            self.latest = Some((order.send(leader, asks), None));
        }
    }

    fn draw(&mut self, drawn: NodeId) -> Vec<OperatorOrder> {
        let to = NodeId(1 + self.random.below(self.members));
        // Sometimes issue two changes at once, as an impatient operator or two separate operators might.
        let times = if self.random.below(3) == 0 { 2 } else { 1 };
        match self.random.below(3) {
            0 if self.orders.transfers => vec![OperatorOrder::Transfer(to)],
            1 if self.orders.changes => (0..times).map(|_| self.change()).collect(),
            2 if self.orders.campaigns => vec![OperatorOrder::Campaign(drawn)],
            _ => Vec::new(),
        }
    }

    /// Draws a membership change for one member. Half of the changes add a voter, to keep enough voters in the cluster.
    fn change(&mut self) -> OperatorOrder {
        let of = NodeId(1 + self.random.below(self.members));
        OperatorOrder::Change(match self.random.below(8) {
            0 => MembershipChange::Remove(of),
            1 => MembershipChange::AddLearner(of),
            2 | 3 => MembershipChange::Demote(of),
            _ => MembershipChange::AddVoter(of, WEIGHT),
        })
    }
}
