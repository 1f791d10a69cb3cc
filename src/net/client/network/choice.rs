//! Chooses among the clusters that answer at a client's addresses, by the identities in their handshakes.
//!
//! A new client takes the cluster to which most of its addresses belong. Later it skips the addresses of other clusters,
//! unless only another cluster answers where its own used to be. A cluster that has no leader, and has not served the
//! client yet, also yields to a restored member at one of its addresses.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::store::Revision;

use super::dialling::OpenConnection;
use super::identity::KnownCluster;
use crate::rpc::{Hello, backup_of};

/// How an answer relates to the client's cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Affiliation {
    /// It is of that cluster, or the handshake does not tell.
    Own,
    /// It is of another cluster, at an address of the client's own. That one may have been restored or replaced.
    Successor,
    /// It is of another cluster.
    Stranger,
}

/// The connections of a new client, one for each cluster that has answered.
///
/// A member names the identity 0 until it has first learned one. Such
/// members share one entry. They may belong to any cluster, so they are never taken for proof of a second one.
#[derive(Default)]
pub(super) struct Candidates(BTreeMap<u64, Candidate>);

struct Candidate {
    line: OpenConnection,
    /// The given addresses that have answered for the cluster, or that its members list.
    addresses: BTreeSet<String>,
}

impl Candidate {
    const fn has_identity(&self) -> bool {
        self.line.agreement.identity != 0
    }
}

/// Returns the given addresses that belong to the cluster of a connection, as far as its handshake shows.
fn addresses_of(line: &OpenConnection, given: &[String]) -> BTreeSet<String> {
    let listed = line.agreement.hello.members.iter().map(|member| &member.address);
    listed.chain([&line.address]).filter(|address| given.contains(address)).cloned().collect()
}

/// Whether these are most of the given addresses.
fn are_most(addresses: &BTreeSet<String>, given: &[String]) -> bool {
    2 * given.iter().filter(|address| addresses.contains(*address)).count() > given.len()
}

/// Whether the cluster of a connection has taken over most addresses that another member lists.
pub(super) fn has_replaced(line: &OpenConnection, member: &Hello) -> bool {
    let listed: Vec<String> = member.members.iter().map(|known| known.address.clone()).collect();
    are_most(&addresses_of(line, &listed), &listed)
}

/// Whether a connection leads to a restored member, at an address that another member lists.
pub(super) fn is_restored_over(line: &OpenConnection, member: &Hello) -> bool {
    backup_of(line.agreement.hello.id).is_some()
        && member.members.iter().any(|known| known.address == line.address)
}

impl KnownCluster {
    /// Returns how a new connection relates to this cluster. `seen` is the latest revision that the client has seen.
    pub(super) fn affiliation(&self, line: &OpenConnection, given: &[String], seen: Revision) -> Affiliation {
        // A client that has used no cluster yet may still change its mind.
        if self.may_have(line.agreement.identity, seen)
            || seen == 0 && are_most(&addresses_of(line, given), given)
        {
            Affiliation::Own
        } else if self.addresses.contains(&line.address) {
            Affiliation::Successor
        } else {
            Affiliation::Stranger
        }
    }
}

impl Candidates {
    /// Adds a connection. Returns whether the choice is settled, whatever the other addresses answer.
    pub(super) fn add(&mut self, line: OpenConnection, given: &[String]) -> bool {
        let addresses = addresses_of(&line, given);
        let identity = line.agreement.identity;
        let mut candidate = Candidate { line, addresses };
        if let Some(earlier) = self.0.remove(&identity) {
            if addresses_of(&earlier.line, given).len() >= candidate.addresses.len() {
                candidate.line = earlier.line;
            }
            candidate.addresses.extend(earlier.addresses);
        }
        let is_settled = are_most(&candidate.addresses, given);
        self.0.insert(identity, candidate);
        is_settled
    }

    /// Returns the connection to the cluster with the most addresses, and these addresses. Fails if two clusters have
    /// equally many.
    pub(super) fn choose(self) -> Option<Result<(OpenConnection, BTreeSet<String>), String>> {
        let mut candidates: Vec<Candidate> = self.0.into_values().collect();
        candidates.sort_by_key(|candidate| (candidate.addresses.len(), candidate.has_identity()));
        let best = candidates.pop()?;
        if best.has_identity()
            && let Some(next) = candidates.into_iter().rfind(Candidate::has_identity)
        {
            let (chosen, other) = (&best.line.address, &next.line.address);
            let complaint = format!("the URL names two clusters, one at {chosen} and one at {other}");
            if next.addresses.len() == best.addresses.len() {
                return Some(Err(format!("{complaint}: leave out the addresses of one")));
            }
            tracing::warn!("{complaint}; this client uses the one at {chosen}");
        }
        Some(Ok((best.line, best.addresses)))
    }
}
