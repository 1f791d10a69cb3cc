//! Implements the state machine of a replica for [`Store`], including the expiry of leases.

use bytes::Bytes;

use super::{Deferrable, HistoryExcess, LOGGED_QUOTA_FROM, LeaseChange, LeaseId, Revision, SEMANTICS, Store};
use crate::base::wire::{Encode, Malformed};
use crate::raft::Index;
use crate::replica::{RequestToken, StateMachine};

/// Past versions may use at most `quota / HISTORY_PART` bytes.
const HISTORY_PART: u64 = 8;

/// Compaction of the latest `REVISIONS_RECENT` revisions is delayed if there is enough space, because watches
/// may not have delivered their events yet.
const REVISIONS_RECENT: u64 = 64;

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
            // `revoke` cannot fail here, because the lease exists.
            let _ = self.revoke(lease);
            // An expiry has no caller, so it gets an audit line only if the trail has already begun.
            self.audit.is_recording = self.audit.head.line > 0;
            self.commit();
            self.audit.note_expiry(lease);
            self.audit.finish(self.revision(), None);
        }
    }

    fn compact(&mut self, revision: Revision) {
        // A refusal means that `revision` is already compacted, or that the store has not reached it yet.
        let _ = self.compact_to(revision);
    }

    fn crowded(&self) -> Option<HistoryExcess> {
        // `past` is the size of all past versions and deletions.
        let (quota, past) = (self.limits.quota, self.history.bytes - self.history.live_bytes);
        let bound = quota / HISTORY_PART;
        // In semantics version 1, the store compacts itself after a fixed number of revisions.
        if self.semantics() == 1 || past <= bound {
            return None;
        }
        let (latest, compacted) = (self.revision(), self.compacted());
        // In semantics versions before `LOGGED_QUOTA_FROM`, stop one revision short of the latest. Otherwise
        // a client's request to compact at the latest revision would be refused as already compacted.
        let last = latest - u64::from(self.semantics() < LOGGED_QUOTA_FROM);
        // While the alarm is set nothing can be added, so the compaction is not urgent.
        let room = if self.alarm { quota } else { quota.saturating_sub(self.bytes()) };
        // The size of each revision is unknown, so compact the older half of the revisions. If that frees too
        // little space, the next call compacts half of the rest. But if the history is about to fill the
        // store, compact all of it.
        let half = compacted + (latest - compacted).div_ceil(2);
        let revision = if room < bound && past > quota / 2 { last } else { half.min(last) };
        let can_wait = latest - revision < REVISIONS_RECENT && room >= 2 * bound;
        (revision > compacted).then_some(HistoryExcess { revision, awaited: can_wait.then_some(latest) })
    }

    fn set_quota(&mut self, bytes: u64) {
        self.limits.quota = bytes;
    }

    fn upgrade(&mut self, semantics: u16) -> bool {
        // The leader may propose the same upgrade twice, and the second entry must change nothing.
        if semantics <= self.known && semantics > self.semantics() {
            if self.semantics() == 1 {
                // From version 2 on, the leader compacts the history based on its age and size.
                self.limits.revisions_max = 0;
                self.move_places(semantics);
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
        self.leases().map(|(lease, terms)| LeaseChange { lease, terms: Some(terms) }).collect()
    }

    fn revision(&self) -> Option<Revision> {
        Some(Self::revision(self))
    }
}
