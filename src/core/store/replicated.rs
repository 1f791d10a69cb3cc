//! Implements the state machine of a replica for [`Store`], including the expiry of leases.

use bytes::Bytes;

use super::callers::CallerHeader;
use super::{
    ClockLeap, DEADLINES_FROM, Deferrable, HistoryExcess, JOBS_FROM, LeaseChange, LeaseId, Milliseconds,
    Revision, SEMANTICS, Store, StoreQuery,
};
use crate::base::wire::{Decode, Encode, Malformed};
use crate::raft::Index;
use crate::replica::{RequestToken, StateMachine};

impl StoreQuery {
    /// Decodes a query, which may follow a header that names its caller.
    pub fn of_request(query: &Bytes) -> Result<Self, Malformed> {
        let query =
            CallerHeader::split(query).map_or_else(|| query.clone(), |(_, rest)| query.slice_ref(rest));
        Self::from_bytes(query, super::VERSION)
    }
}

impl StateMachine for Store {
    fn apply(&mut self, index: Index, command: &Bytes) -> Deferrable {
        self.execute(index, command)
    }

    fn sender(&self, command: &[u8]) -> u64 {
        self.header_of(command).map_or(0, |(caller, _)| caller.user.id.0)
    }

    fn query(&mut self, token: RequestToken, query: &Bytes) -> Deferrable {
        self.ask(token, query)
    }

    fn snapshot(&self) -> Vec<u8> {
        Self::snapshot(self)
    }

    fn restore(&mut self, bytes: &Bytes) -> Result<(), Malformed> {
        Self::restore(self, bytes.clone())
    }

    fn expire(&mut self, lease: LeaseId, attachment: u64) {
        let ignores = mutant!(self, ExpiryOfAnotherConnection);
        // If the lease's holder has reconnected since the leader proposed this expiry, `attachment` no longer
        // matches, and the holder keeps its lease.
        if self.lease(lease).is_some_and(|terms| terms.attachment == attachment || ignores) {
            self.end_lease(lease);
        }
    }

    fn compact(&mut self, revision: Revision) {
        // A refusal means that `revision` is already compacted, or that the store has not reached it yet.
        let _ = self.compact_to(revision);
    }

    fn crowded(&self) -> Option<HistoryExcess> {
        self.excess_history()
    }

    fn set_quota(&mut self, bytes: u64) {
        self.limits.quota = bytes;
        self.recover();
    }

    fn identify(&mut self, identity: u64) {
        if self.semantics() >= DEADLINES_FROM && self.identity == 0 {
            self.identity = identity;
        }
    }

    fn set_clock(&mut self, now: Milliseconds) {
        Self::set_clock(self, now);
    }

    fn pass_time(&mut self, elapsed: Milliseconds, earliest: Milliseconds) {
        Self::pass_time(self, elapsed, earliest);
    }

    fn leap(&mut self, leap: ClockLeap) {
        Self::leap(self, leap);
    }

    fn has_overdue_keys(&self) -> bool {
        self.deadlines.has_overdue_keys()
    }

    fn sweep(&mut self) {
        self.delete_slice_of_overdue_keys();
    }

    fn next_deadline(&self) -> Option<Milliseconds> {
        Self::next_deadline(self)
    }

    fn reads_overdue_key(&self, query: &Bytes, now: Milliseconds) -> bool {
        StoreQuery::of_request(query).is_ok_and(|query| Self::reads_overdue_key(self, &query, now))
    }

    fn upgrade(&mut self, semantics: u16) -> bool {
        // The leader may propose the same upgrade twice, and the second entry must change nothing.
        if semantics <= self.known && semantics > self.semantics() {
            if self.semantics() == 1 {
                // From version 2 on, the leader compacts the history based on its age and size.
                self.limits.revisions_max = 0;
                self.move_contenders(semantics);
            }
            if self.semantics() < JOBS_FROM && semantics >= JOBS_FROM {
                self.start_cascades();
            }
            self.locks.semantics = semantics;
        }
        semantics <= SEMANTICS
    }

    fn semantics(&self) -> Option<u16> {
        // The first release reports no semantics version, so a store that simulates it reports none either.
        (self.known > 1).then(|| Self::semantics(self))
    }

    fn forget(&mut self, token: RequestToken) {
        self.watches.remove(token);
    }

    fn is_waiting(&self, ticket: Index) -> bool {
        self.locks.waits().any(|(.., waits)| waits.tickets.contains(&ticket))
    }

    fn take_woken(&mut self) -> Vec<(Index, Bytes)> {
        Self::take_woken(self).into_iter().map(|(ticket, answer)| (ticket, answer.to_bytes())).collect()
    }

    fn take_watched(&mut self) -> Vec<(RequestToken, Bytes)> {
        Self::take_watched(self).into_iter().map(|(token, answer)| (token, answer.to_bytes())).collect()
    }

    fn take_lease_changes(&mut self) -> Vec<LeaseChange> {
        std::mem::take(&mut self.lease_changes)
    }

    fn leases(&self) -> Vec<LeaseChange> {
        let timed = self.leases.iter().filter(|(_, lease)| lease.deadline.is_none());
        timed.map(|(id, lease)| LeaseChange { lease: *id, terms: Some(lease.terms) }).collect()
    }

    fn revision(&self) -> Option<Revision> {
        Some(Self::revision(self))
    }
}
