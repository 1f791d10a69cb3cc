//! Small protocols, for teaching and first experiments. Each is a pure state machine in a few hundred lines.
pub mod commit;
pub mod election;
pub mod gossip;
pub mod ledger;
pub mod paxos;
pub mod replication;

use coterie_macros::Describe;

use crate::base::id::NodeId;
use crate::base::protocol::{Outbox, Protocol};

/// The error that a node returns if it is not a member of the group. Only members can propose, write or vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error, Describe)]
#[error("this node is not a member")]
pub struct NotAMember;

/// Returns all `members` except `id`.
fn peers<'a>(members: impl IntoIterator<Item = &'a NodeId>, id: NodeId) -> impl Iterator<Item = NodeId> {
    members.into_iter().copied().filter(move |member| *member != id)
}

/// Sends a message once the sender's records are durable. If `skips_sync` is true, sends the message at once.
/// That flag exists only so that tests can plant a bug.
fn send_durably<P: Protocol>(out: &mut Outbox<P>, to: NodeId, message: P::Message, skips_sync: bool) {
    if skips_sync { out.send(to, message) } else { out.send_after_sync(to, message) }
}
