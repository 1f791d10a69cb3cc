//! The common parts of the standard simulations: clients, an operator, and checkers for any protocol that
//! contains Raft.
//!
//! There are five members, three clients, ten keys, and a hundred operations per second in total. The seed switches
//! each kind of fault and each kind of operation on or off. At [`HORIZON`], a random quorum heals permanently and
//! must then make progress. The other members stay broken. `tests/rust/raft_simulation` draws the settings from a seed.

mod keys;
mod load;
mod operator;
mod raft;
pub mod replicated;
mod watcher;

use std::time::Duration;

pub use keys::{KeyWrites, PutKey};
pub use load::{LoadGenerator, PendingRequest, Serves, SimulatedClient, own_alarm};
pub use operator::{Operator, Orders};
pub use raft::{RaftChecker, RaftInside};
pub use watcher::{RaftWatcher, SpeaksRaft};

use super::subject::TraceSubject;
use super::trace::Fingerprint;
use crate::base::id::NodeId;
use crate::base::wire::value::WireValue;
use crate::textbook::{commit, election, gossip, ledger, paxos, replication};

/// The time after which no more faults begin.
pub const HORIZON: Duration = Duration::from_secs(50);
/// How long the simulation keeps checking the healed quorum after `HORIZON`.
pub const EPILOGUE: Duration = Duration::from_secs(10);
/// The longest time for which the healed quorum may go without an acknowledged write.
pub const PROGRESS_BOUND: Duration = Duration::from_secs(6);

/// Lets protocols be simulated, with values in their traces.
macro_rules! simulated {
    ($($protocol:ty),*) => {$(
        impl Fingerprint for $protocol {
            fn value(subject: TraceSubject<'_, Self>) -> Option<WireValue> {
                Some(subject.value())
            }
        }
    )*};
}

simulated!(
    paxos::Paxos,
    commit::Commit,
    election::Election,
    gossip::Gossip,
    ledger::LedgerMember,
    replication::Replication
);

/// A map from process ids to values, stored as a vector indexed by id. Lookups must be fast, because watchers
/// do one after each batch of inputs. A simulation's ids are small enough to serve as indexes.
#[derive(Clone, Debug, Default)]
struct ByProcess<T>(Vec<Option<T>>);

impl<T> ByProcess<T> {
    fn get(&self, node: NodeId) -> Option<&T> {
        self.0.get(node.0 as usize)?.as_ref()
    }

    fn insert(&mut self, node: NodeId, value: T) {
        let index = node.0 as usize;
        if self.0.len() <= index {
            self.0.resize_with(index + 1, || None);
        }
        self.0[index] = Some(value);
    }

    fn remove(&mut self, node: NodeId) -> Option<T> {
        self.0.get_mut(node.0 as usize)?.take()
    }

    fn iter(&self) -> impl Iterator<Item = (NodeId, &T)> {
        (0..).map(NodeId).zip(&self.0).filter_map(|(node, value)| Some((node, value.as_ref()?)))
    }
}
