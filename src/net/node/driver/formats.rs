//! Moves a member to the newest format when a command needs it. See [`Config::upgrades_on_demand`].
//!
//! [`Config::upgrades_on_demand`]: crate::node::Config::upgrades_on_demand

use coterie_core::base::id::RequestId;
use coterie_core::base::wire::VERSION;
use coterie_core::replica::ReplicaRequest;
use coterie_core::replica::asks::MemberRequest;
use coterie_core::store::{SEMANTICS, StoreCommand};

use super::{Driver, INTERNAL_REQUEST};

impl Driver {
    #[inline]
    pub(super) fn upgrade_if_needed(&mut self, ask: &MemberRequest) {
        if self.config.upgrades_on_demand
            && let MemberRequest::Command { command, .. } = ask
            && StoreCommand::recent_semantics(command)
                .is_some_and(|needed| self.config.format_version < needed)
        {
            // The identity file comes first, because it makes earlier releases refuse the directory.
            if let Err(failure) = self.directory.write_identity(&self.identity, VERSION) {
                return self.fail(failure);
            }
            self.config.format_version = VERSION;
            self.executor.request(
                self.work.now,
                RequestId(INTERNAL_REQUEST),
                ReplicaRequest::Supports(SEMANTICS),
            );
        }
    }
}
