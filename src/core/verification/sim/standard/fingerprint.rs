//! Digests of the protocols that simulations can run, and the roles of their processes.

use super::super::trace::{Fingerprint, ProcessRole};
use crate::raft::{Raft, RaftEvent, RaftRole};
use crate::replica::{self, Replica};

impl Fingerprint for crate::textbook::paxos::Paxos {}
impl Fingerprint for crate::textbook::commit::Commit {}
impl Fingerprint for crate::textbook::election::Election {}
impl Fingerprint for crate::textbook::gossip::Gossip {}
impl Fingerprint for crate::textbook::ledger::LedgerMember {}
impl Fingerprint for crate::textbook::replication::Replication {}

impl Fingerprint for Raft {
    fn part(event: &RaftEvent) -> Option<ProcessRole> {
        let RaftEvent::Role { role, term, .. } = *event else { return None };
        let role = match role {
            RaftRole::Follower => "Follower",
            RaftRole::PreCandidate => "PreCandidate",
            RaftRole::Candidate => "Candidate",
            RaftRole::Leader => "Leader",
        };
        Some(ProcessRole { role, term })
    }
}

impl Fingerprint for Replica {
    fn part(event: &replica::ReplicaEvent) -> Option<ProcessRole> {
        match event {
            replica::ReplicaEvent::Raft(event) => Raft::part(event),
            _ => None,
        }
    }
}
