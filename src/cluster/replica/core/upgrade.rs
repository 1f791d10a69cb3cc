//! The switch to later semantics of commands, once all members know them.

use super::super::LogCommand;
use super::Replica;
use crate::base::time::Instant;
use crate::cluster::raft::RaftRole;

impl Replica {
    /// Proposes the switch to later semantics, if this member leads and all members know them.
    pub(super) fn propose_upgrade(&mut self, now: Instant) {
        if self.raft.role() != RaftRole::Leader || now < self.releases.again_at {
            return;
        }
        let known = self.settings.semantics;
        let next = self.releases.next((self.id(), known), self.raft.membership());
        let next = next.or_else(|| self.releases.later(known).filter(|_| mutant!(self, UpgradeOfAMajority)));
        if let Some(semantics) = next {
            // The proposal may be lost with this leader's term, so it may be repeated later.
            self.releases.again_at = now + self.settings.raft.election_timeout * 2;
            self.propose_own(&LogCommand::Upgrade { semantics });
        }
    }
}
