//! Chooses among the clusters that answer at a client's addresses, by the identities in their handshakes.
//!
//! A new client takes the cluster to which most of its addresses belong. Later it skips the addresses of other clusters,
//! unless only another cluster answers where its own used to be.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::store::Revision;

use super::dialling::OpenConnection;
use super::identity::KnownCluster;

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
#[derive(Default)]
pub(super) struct Candidates(BTreeMap<u64, Candidate>);

struct Candidate {
    line: OpenConnection,
    /// The given addresses that have answered for the cluster, or that its members list.
    addresses: BTreeSet<String>,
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

impl KnownCluster {
    /// Returns how a new connection relates to this cluster. `seen` is the latest revision that the client has seen.
    pub(super) fn affiliation(&self, line: &OpenConnection, given: &[String], seen: Revision) -> Affiliation {
        // A client that has used no cluster yet may still change its mind.
        if self.may_have(line.agreement.identity) || seen == 0 && are_most(&addresses_of(line, given), given)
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
        let new = Candidate { line, addresses: BTreeSet::new() };
        let candidate = self.0.entry(new.line.agreement.identity).or_insert(new);
        candidate.addresses.extend(addresses);
        are_most(&candidate.addresses, given)
    }

    /// Returns the connection to the cluster with the most addresses, and these addresses. Fails if two clusters have
    /// equally many.
    pub(super) fn choose(self) -> Option<Result<(OpenConnection, BTreeSet<String>), String>> {
        let mut candidates: Vec<Candidate> = self.0.into_values().collect();
        candidates.sort_by_key(|candidate| candidate.addresses.len());
        let best = candidates.pop()?;
        if let Some(next) = candidates.pop() {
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
