//! Looks for a better member while the client is still connected to another one.

use std::sync::Arc;

use coterie_core::base::id::NodeId;
use coterie_core::base::time::Instant;

use super::Endpoints;
use super::dialling::{Attempts, OpenConnection, ROUND};
use crate::system::now;

/// The member that a client wants to move to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The leader.
    Leader(NodeId),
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
    attempts: Attempts,
    /// The earliest time at which the same member is dialled again.
    again_at: Instant,
}

impl MemberSearch {
    /// Dials these addresses, unless the client has just done so for the same purpose.
    pub(super) fn look_for(&mut self, wanted: Wanted, endpoints: &Arc<Endpoints>, addresses: &[String]) {
        if self.wanted != Some(wanted) {
            *self = Self { wanted: Some(wanted), ..Self::default() };
        }
        if self.again_at <= now() {
            self.again_at = now() + ROUND;
            self.attempts.start(endpoints, addresses);
        }
    }

    /// Ends all attempts.
    pub(super) fn stop(&mut self) {
        if self.wanted.is_some() {
            *self = Self::default();
        }
    }

    /// Waits for a connection to the wanted member.
    pub(super) async fn found(&mut self) -> OpenConnection {
        loop {
            let Ok(line) = self.attempts.next().await else { continue };
            let id = line.agreement.hello.id;
            match self.wanted {
                Some(Wanted::Leader(leader)) if id != leader => {}
                Some(Wanted::OtherThan(here)) if id == here => {}
                _ => return line,
            }
        }
    }
}
