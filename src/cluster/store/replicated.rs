//! Implements the state machine of a replica for [`Store`].

use bytes::Bytes;

use super::{LeaseChange, LeaseId, PinnedSnapshot, Response, Revision, Store};
use crate::base::wire::{Encode, Malformed};
use crate::cluster::raft::Index;
use crate::cluster::replica::{RequestToken, SnapshotPieces, StateMachine};

impl StateMachine for Store {
    fn apply(&mut self, index: Index, command: &Bytes) -> Response {
        self.execute(index, command)
    }

    fn sender(&self, command: &[u8]) -> u64 {
        self.header_of(command).map_or(0, |(caller, _)| caller.served().id.0)
    }

    fn query(&mut self, token: RequestToken, query: &Bytes) -> Response {
        self.ask(token, query)
    }

    fn snapshot(&self) -> Vec<u8> {
        Self::snapshot(self)
    }

    fn restore(&mut self, bytes: &Bytes) -> Result<(), Malformed> {
        Self::restore(self, bytes.clone())
    }

    fn expire(&mut self, lease: LeaseId, attachment: u64) {
        Self::expire(self, lease, attachment);
    }

    fn compact(&mut self, revision: Revision) {
        self.compact_to(revision);
    }

    fn crowded(&self) -> Option<Revision> {
        Self::compaction_target(self)
    }

    fn upgrade(&mut self, semantics: u16) -> bool {
        Self::upgrade(self, semantics)
    }

    fn semantics(&self) -> Option<u16> {
        self.is_versioned().then(|| Self::semantics(self))
    }

    fn forget(&mut self, token: RequestToken) {
        Self::forget(self, token);
    }

    fn is_waiting(&self, ticket: Index) -> bool {
        Self::is_waiting(self, ticket)
    }

    fn take_woken(&mut self) -> Vec<(Index, Bytes)> {
        let woken = Self::take_woken(self);
        woken.into_iter().map(|(ticket, answer)| (ticket, answer.to_bytes())).collect()
    }

    fn take_watched(&mut self) -> Vec<(RequestToken, Bytes)> {
        let watched = Self::take_watched(self);
        watched.into_iter().map(|(token, answer)| (token, answer.to_bytes())).collect()
    }

    fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        Self::take_lease_changes(self)
    }

    fn leases(&self) -> Vec<LeaseChange> {
        self.leases().map(|(lease, terms)| LeaseChange { lease, terms: Some(terms) }).collect()
    }

    fn revision(&self) -> Option<Revision> {
        Some(Self::revision(self))
    }
}

impl SnapshotPieces for Store {
    type Pinned = PinnedSnapshot;

    fn version_min(&self) -> u16 {
        Self::version_min(self)
    }

    fn pin(&mut self, version: u16) -> PinnedSnapshot {
        Self::pin(self, version)
    }

    fn write(&mut self, pinned: &mut PinnedSnapshot, bytes: usize, out: &mut Vec<u8>) -> bool {
        Self::write(self, pinned, bytes, out)
    }

    fn is_whole(pinned: &PinnedSnapshot) -> bool {
        pinned.is_whole()
    }

    fn unpin(&mut self, pinned: PinnedSnapshot) {
        Self::unpin(self, pinned);
    }
}

/// Lets the observers of a state machine that wraps a store read the store.
impl AsRef<Self> for Store {
    fn as_ref(&self) -> &Self {
        self
    }
}
