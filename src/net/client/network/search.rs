//! Looks for a better member while the client is still connected to another one.

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;

use super::choice::{Affiliation, has_replaced, is_restored_over};
use super::dialling::{Attempts, MemberDialler, OpenConnection, RIVALS_WAIT, ROUND, STAGGER};
use super::{NetworkTask, sleep_until};
use crate::rpc::Hello;
use crate::system::now;

/// The member that a client wants to move to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The leader.
    Leader(NodeId),
    /// Any member that [can serve](super::probe) the client now.
    Serving,
    /// Any member but this one, which knows of no leader.
    OtherThan(NodeId),
    /// Any member that answers, because the connection is silent. It may be the same member, if only the connection
    /// has failed.
    Any,
}

/// The attempts to reach the wanted member.
#[derive(Default)]
pub(super) struct MemberSearch {
    pub(super) wanted: Option<Wanted>,
    /// An address at which the search has met another cluster.
    pub(super) other_cluster: Option<String>,
    /// A connection to the wanted member, until the client's uploads let it move.
    pub(super) ready: Option<OpenConnection>,
    attempts: Attempts,
    /// The earliest time at which the same member is dialled again.
    again_at: Instant,
    /// A connection to a [successor](Affiliation::Successor), and until when the client's own cluster may still answer.
    successor: Option<(OpenConnection, Instant)>,
}

impl MemberSearch {
    /// Dials these addresses, unless the client has just done so for the same purpose.
    pub(super) fn look_for(&mut self, wanted: Wanted, mut dialler: MemberDialler, addresses: &[String]) {
        if self.wanted != Some(wanted) {
            *self = Self { wanted: Some(wanted), ..Self::default() };
        }
        if self.is_due() && !addresses.is_empty() {
            self.again_at = now() + ROUND;
            dialler.probes |= wanted == Wanted::Serving;
            self.attempts.start(&dialler, addresses, STAGGER);
        }
    }

    /// Whether [`MemberSearch::look_for`] would dial now.
    pub(super) fn is_due(&self) -> bool {
        self.again_at <= now()
    }

    /// Whether another member has answered in place of one without a leader.
    pub(super) const fn has_alternative(&self) -> bool {
        matches!(self.wanted, Some(Wanted::OtherThan(_))) && self.ready.is_some()
    }

    /// Ends all attempts.
    pub(super) fn stop(&mut self) {
        if self.wanted.is_some() {
            *self = Self::default();
        }
    }

    /// Waits for a connection to the wanted member. `present` is the member to which the client is connected.
    pub(super) async fn found(&mut self, present: &Hello, client: &mut NetworkTask) -> OpenConnection {
        loop {
            if let Some((line, _)) = self.successor.take_if(|(_, until)| *until <= now()) {
                return line;
            }
            let until = self.successor.as_ref().map_or(Instant::NEVER, |(_, until)| *until);
            let line = tokio::select! {
                dialled = self.attempts.next() => dialled.ok(),
                () = sleep_until(until) => None,
            };
            let Some(line) = line else { continue };
            let id = line.agreement.hello.id;
            let seen = client.shared.seen();
            let affiliation = client.cluster.affiliation(&line, &client.endpoints.addresses, seen);
            let was_leaderless = client.outage.as_ref().is_some_and(|outage| outage.includes(&line.address));
            if affiliation != Affiliation::Own {
                self.other_cluster = Some(line.address.clone());
            }
            match (self.wanted, affiliation) {
                (Some(Wanted::Leader(leader)), _) if id != leader => {}
                (Some(Wanted::OtherThan(here)), _) if id == here => {}
                // Several leftover members would pass a new client back and forth.
                (Some(Wanted::OtherThan(_)), Affiliation::Own)
                    if seen == 0 && was_leaderless && self.successor.is_some() => {}
                (_, Affiliation::Own) => return line,
                (Some(Wanted::OtherThan(_)), _) if seen == 0 && is_restored_over(&line, present) => {
                    self.successor.get_or_insert((line, now() + RIVALS_WAIT));
                }
                // The present member has a leader, so its cluster has not been replaced.
                (Some(Wanted::Serving), _) | (_, Affiliation::Stranger) => {}
                // A member that is electing still counts for its cluster.
                (Some(Wanted::OtherThan(_)), _) if !has_replaced(&line, present) => {}
                (_, Affiliation::Successor) => _ = self.successor.get_or_insert((line, now() + RIVALS_WAIT)),
            }
        }
    }
}
