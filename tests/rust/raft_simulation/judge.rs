//! The checker of the standard simulation of Raft.

use std::collections::BTreeMap;

use coterie_core::base::id::{NodeId, RequestId};
use coterie_core::base::protocol::Effect;
use coterie_core::base::time::Instant;
use coterie_core::raft::{
    Entries, Index, Raft, RaftAnswer, RaftError, RaftEvent, RaftMessage, RaftRecord, RaftRequest, RunPayload,
};
use coterie_core::verification::check::{ProgressChecker, RequestChecker, Violation};
use coterie_core::verification::sim::standard::PutKey;
use coterie_core::verification::sim::standard::RaftChecker;
use coterie_core::verification::sim::standard::{KeyWrites, PROGRESS_BOUND};
use coterie_core::verification::sim::{ProcessView, WorldWatch};

/// Passes events to the checkers of `verification::check`, as plain values.
#[derive(Clone, Debug)]
pub struct StandardJudge {
    /// Checks the properties that Raft guarantees.
    pub raft: RaftChecker,
    /// Checks the reads and writes of the clients.
    pub requests: RequestChecker,
    /// Checks that there is progress after the faults have healed.
    pub progress: ProgressChecker,
    /// The requests that have not been answered yet.
    asked: BTreeMap<RequestId, Operation>,
    /// The highest log index checked so far.
    applied_max: Index,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// A put, with its operation number.
    Put(u64),
    /// A read, which must see at least the entries up to this index.
    Read(Index),
}

impl StandardJudge {
    /// Returns a new checker. From `healed` on, a quorum is healthy and progress is expected.
    pub fn new(healed: Option<Instant>) -> Self {
        let mut progress = ProgressChecker::new(PROGRESS_BOUND);
        if let Some(healed) = healed {
            progress.expect_from(healed);
        }
        Self {
            raft: RaftChecker::default(),
            requests: RequestChecker::default(),
            progress,
            asked: BTreeMap::new(),
            applied_max: 0,
        }
    }

    /// Checks the puts that a member has applied, except those that another member has applied before.
    fn applied(&mut self, entries: &Entries) -> Result<(), Violation> {
        for run in entries.runs().iter().filter(|run| run.last() > self.applied_max) {
            if let RunPayload::Commands(batch) = &run.payload {
                for (index, command) in
                    (run.first..).zip(batch.iter()).filter(|(index, _)| *index > self.applied_max)
                {
                    let Some(put) = PutKey::from_bytes(command) else { continue };
                    self.requests.applied(put.operation, index)?;
                }
            }
        }
        self.applied_max = self.applied_max.max(entries.last().map_or(0, |last| last.index));
        Ok(())
    }

    fn answered(
        &mut self,
        at: Instant,
        id: RequestId,
        answer: &Result<RaftAnswer, RaftError>,
    ) -> Result<(), Violation> {
        match (self.asked.remove(&id), answer) {
            (Some(Operation::Put(put)), Ok(RaftAnswer::Committed(position))) => {
                self.progress.made(at)?;
                self.requests.saw(position.index);
                self.requests.acknowledged(put, position.index)
            }
            // Every error but `Unknown` guarantees that the put is never applied.
            (Some(Operation::Put(put)), Err(error)) if *error != RaftError::Unknown => {
                self.requests.refused(put)
            }
            (Some(Operation::Read(since)), Ok(RaftAnswer::Read(index))) => {
                // The client observes only committed entries. A new leader returns the index of its first
                // entry, which may be lost if that leader fails.
                self.requests.saw(self.applied_max.min(*index));
                self.requests.read(since, *index)
            }
            _ => Ok(()),
        }
    }
}

impl WorldWatch<Raft, KeyWrites> for StandardJudge {
    fn recovered(&mut self, at: Instant, node: NodeId, records: &[RaftRecord]) -> Result<(), Violation> {
        self.progress.begun(at);
        self.raft.recovered(node, records)
    }

    fn asked(&mut self, _at: Instant, _node: NodeId, id: RequestId, request: &RaftRequest) {
        match request {
            RaftRequest::Propose { commands, .. } => {
                if let Some(put) = commands.iter().find_map(PutKey::from_bytes) {
                    self.requests.asked(put.operation, false);
                    self.asked.insert(id, Operation::Put(put.operation));
                }
            }
            RaftRequest::Read { .. } => {
                // A read must see everything that any client had seen when the read began.
                self.asked.insert(id, Operation::Read(self.requests.seen()));
            }
            _ => {}
        }
    }

    fn handled(
        &mut self,
        seen: &ProcessView<'_, Raft, KeyWrites>,
        _effects: &[Effect<Raft>],
    ) -> Result<(), Violation> {
        self.raft.handled(seen)
    }

    fn effect(
        &mut self,
        seen: &ProcessView<'_, Raft, KeyWrites>,
        effect: &Effect<Raft>,
    ) -> Result<(), Violation> {
        self.raft.effect(seen, effect)?;
        match effect {
            Effect::Notify(RaftEvent::Committed(entries)) => self.applied(entries),
            Effect::Answer(id, answer) => self.answered(seen.at, *id, answer),
            _ => Ok(()),
        }
    }

    fn promised(
        &mut self,
        seen: &ProcessView<'_, Raft, KeyWrites>,
        to: NodeId,
        message: &RaftMessage,
    ) -> Result<(), Violation> {
        self.raft.promised(seen, to, message)
    }

    fn target(&self, whom: NodeId) -> Option<NodeId> {
        self.raft.target(whom)
    }

    fn crashed(&mut self, _at: Instant, node: NodeId) {
        self.raft.crashed(node);
    }
}
