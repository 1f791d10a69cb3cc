//! Makes sure that a new connection leads to the cluster that the client knows.
//!
//! While the client was disconnected, the cluster may have been restored from a backup, or replaced by a new one. It
//! would answer as usual, but watches would miss events, and the ids of the client's sessions and leases could belong
//! to other clients. So the client sends nothing else until it has compared the identity and the revision.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::base::wire::{Decode, Encode};
use coterie_core::replica::Consistency;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, MemberResult};
use coterie_core::store::{self, CommandOutcome, RESTORED_BY, Revision, StoreAnswer, StoreQuery};

use super::connection::ConnectionWriter;

/// The id of the client's own request for the cluster's identity and revision.
pub(super) const IDENTITY_REQUEST_ID: u64 = u64::MAX;
/// The timeout of that request. Lease renewals wait for the answer, so it must be long enough for a busy leader.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What a client knows about its cluster.
#[derive(Default)]
pub(super) struct KnownCluster {
    /// The cluster's identity, or 0 while the client has learned none.
    identity: u64,
    /// The latest identity in a handshake, until the client has seen a revision. A member that names none leaves it as it is.
    chosen: u64,
    /// The addresses at which the cluster has answered, or that its members have advertised.
    pub(super) addresses: BTreeSet<String>,
    /// Whether the present connection may lead to another cluster.
    pub(super) is_doubted: bool,
    /// The client asks once it has seen this revision. Each new connection and each ping reset it.
    asks_from: Revision,
}

/// What the answer to the request for the identity shows.
pub(super) enum ClusterCheck {
    /// It is the cluster that the client knows.
    Same,
    /// No majority has answered.
    Unknown,
    /// It is another cluster, or another state of it. The text says so to the user.
    Other(String),
}

impl KnownCluster {
    /// Whether a member that names this identity may belong to the cluster. 0 stands for an unknown identity.
    pub(super) fn may_have(&self, identity: u64, seen: Revision) -> bool {
        let expected = if seen == 0 { self.chosen } else { self.identity };
        identity == 0 || [0, identity].contains(&expected)
    }

    /// Notes a new connection, with the identity in its handshake. `seen` is the latest revision that the client has
    /// seen, or 0 if it knows nothing yet.
    pub(super) fn connect(&mut self, address: &str, identity: u64, seen: Revision) {
        if seen == 0 {
            self.identity = identity;
            if !self.may_have(identity, seen) {
                self.addresses.clear();
            }
            if identity != 0 {
                self.chosen = identity;
            }
        }
        self.addresses.insert(address.to_owned());
        self.is_doubted &= seen > 0;
        self.ask_again();
    }

    /// Lets the client ask again. A cluster gets its identity only from its first leader.
    pub(super) const fn ask_again(&mut self) {
        self.asks_from = 1;
    }

    /// Asks for the identity and the revision, if the client has to compare or to learn them.
    pub(super) fn ask_if_needed(&mut self, out: &ConnectionWriter, seen: impl FnOnce() -> Revision) {
        if !self.is_doubted && self.identity != 0 {
            return;
        }
        let seen = seen();
        if seen < self.asks_from {
            return;
        }
        // A new cluster may answer before it has an identity, so ask again each time that the revision has doubled.
        self.asks_from = seen.saturating_mul(2);
        let ask =
            MemberRequest::Query { query: StoreQuery::Identity.to_bytes(), consistency: Consistency::Lease };
        out.ask(IDENTITY_REQUEST_ID, TIMEOUT, ask);
    }

    /// Handles the member's answer.
    pub(super) fn compare(&mut self, reply: MemberResult, seen: Revision) -> ClusterCheck {
        let Ok(MemberAnswer::Queried(answer)) = reply else { return ClusterCheck::Unknown };
        let Ok(StoreAnswer { revision, reply }) = StoreAnswer::from_bytes(answer, store::VERSION) else {
            return ClusterCheck::Unknown;
        };
        let identity = if let CommandOutcome::Identity(identity) = reply { identity } else { 0 };
        // A restore adds `RESTORED_BY` to the revision. Normal writes cannot add even half that much while a
        // client reconnects, so a jump of that size means a restore.
        let continues = (seen..seen.saturating_add(RESTORED_BY / 2)).contains(&revision);
        if self.is_doubted && !(continues && [0, identity].contains(&self.identity)) {
            let describe = |identity: u64, revision: Revision| match identity {
                0 => format!("revision {revision}"),
                _ => format!("the identity {identity:016x} and revision {revision}"),
            };
            return ClusterCheck::Other(format!(
                "the cluster was put back to another state, or replaced by a new one: it has {}, but this client has \
                 seen {}. What the client knows is no longer valid; connect anew",
                describe(identity, revision),
                describe(self.identity, seen)
            ));
        }
        self.identity = identity;
        self.is_doubted = false;
        ClusterCheck::Same
    }
}
