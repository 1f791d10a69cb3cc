//! A watcher for any simulation that runs Raft, either alone or alongside other protocols.

use super::ByProcess;
use crate::base::id::NodeId;
use crate::base::protocol::{Effect, Protocol};
use crate::base::time::Instant;
use crate::raft::{Raft, RaftEvent, RaftRecord, RaftRole, Term};
use crate::verification::check::{Checked, ConsensusChecker};
use crate::verification::sim::standard::raft::{check_event, recall, wrote};
use crate::verification::sim::{LEADER, ProcessView, WorldWatch};

/// A protocol that may contain a Raft machine, Raft records and Raft events.
pub trait SpeaksRaft: Protocol {
    /// Returns the record as a Raft record, if it is one.
    fn record(record: &Self::Record) -> Option<&RaftRecord>;
    /// Returns the event as a Raft event, if it is one.
    fn event(event: &Self::Event) -> Option<&RaftEvent>;
    /// Returns the Raft machine, unless the process is written in Python.
    fn machine(&self) -> Option<&Raft>;
}

impl SpeaksRaft for Raft {
    fn record(record: &RaftRecord) -> Option<&RaftRecord> {
        Some(record)
    }

    fn event(event: &RaftEvent) -> Option<&RaftEvent> {
        Some(event)
    }

    fn machine(&self) -> Option<&Raft> {
        Some(self)
    }
}

/// Reports Raft events to the consensus checker.
#[derive(Debug, Default)]
pub struct RaftWatcher {
    consensus: ConsensusChecker,
    roles: ByProcess<(RaftRole, Term)>,
}

impl RaftWatcher {
    fn plays(&mut self, node: NodeId, role: RaftRole, term: Term) -> Checked {
        if self.roles.get(node) == Some(&(role, term)) {
            return Ok(());
        }
        self.roles.insert(node, (role, term));
        if role == RaftRole::Leader {
            return self.consensus.elected(node, term);
        }
        self.consensus.stepped_down(node);
        Ok(())
    }
}

impl<P: SpeaksRaft, H> WorldWatch<P, H> for RaftWatcher {
    fn recovered(&mut self, _at: Instant, node: NodeId, records: &[P::Record]) -> Checked {
        let (base, entries) = recall(records.iter().filter_map(P::record));
        self.consensus.recovered(node, base.index, base.term, entries)
    }

    fn handled(&mut self, seen: &ProcessView<'_, P, H>, _effects: &[Effect<P>]) -> Checked {
        // Ask a Rust machine for its role directly, because the role changes before the event that announces it.
        seen.machine.machine().map_or(Ok(()), |machine| self.plays(seen.node, machine.role(), machine.term()))
    }

    fn effect(&mut self, seen: &ProcessView<'_, P, H>, effect: &Effect<P>) -> Checked {
        match effect {
            Effect::Persist(record) | Effect::Checkpoint(record) => {
                P::record(record).map_or(Ok(()), |record| wrote(&mut self.consensus, seen.node, record))
            }
            Effect::Notify(event) => match P::event(event) {
                // A Python process reveals its role only through this event. For a Rust machine, ignore the
                // event, because `handled` may already have seen a newer role.
                Some(RaftEvent::Role { role, term, .. }) if seen.machine.machine().is_none() => {
                    self.plays(seen.node, *role, *term)
                }
                Some(event) => check_event(&mut self.consensus, seen.node, event),
                None => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn target(&self, whom: NodeId) -> Option<NodeId> {
        let leaders = self.roles.iter().filter(|(_, (role, _))| whom == LEADER && *role == RaftRole::Leader);
        // An isolated leader may not know yet that there is a newer leader, so pick the leader with the highest term.
        leaders.max_by_key(|(_, (_, term))| *term).map(|(node, _)| node)
    }

    fn crashed(&mut self, _at: Instant, node: NodeId) {
        self.roles.remove(node);
        self.consensus.crashed(node);
    }
}
