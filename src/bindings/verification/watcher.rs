//! Lets the watcher of Raft's invariants observe the members of a simulation that has Python processes.

use coterie_core::raft::{Raft, RaftEvent, RaftRecord};
use coterie_core::verification::sim::standard::SpeaksRaft;

use super::process::{WorldMember, WorldMessage};
use super::simulation::PythonMembers as _;

impl SpeaksRaft for WorldMember {
    fn record(record: &WorldMessage<RaftRecord>) -> Option<&RaftRecord> {
        record.native()
    }

    fn event(event: &WorldMessage<RaftEvent>) -> Option<&RaftEvent> {
        event.native()
    }

    fn machine(&self) -> Option<&Raft> {
        self.native()
    }
}
