//! Refuses named secrets while roles are off, because the store would then let them do everything.
//!
//! The handshake cannot decide this: a member that lags or has just started does not know whether roles are on. So
//! requests are refused, from the first one on, and only after a majority has confirmed that roles are off.

use coterie_core::base::time::Instant;
use coterie_core::base::wire::Decode;
use coterie_core::replica::asks::{MemberAnswer, MemberRequest, MemberResult, ReplicaError};
use coterie_core::store::{self, CommandOutcome, StoreAnswer, StoreQuery};

use super::Driver;
use super::callers::HoldReason;
use crate::node::clients::ServedConnection;
use crate::node::inbox::RequestSource;
use crate::node::log::LogLevel;

impl Driver {
    /// Returns a request that may go on. Otherwise holds or refuses it.
    #[inline]
    pub(super) fn admit_named_secret(
        &mut self,
        request: (RequestSource, Instant, MemberRequest),
    ) -> Option<(RequestSource, MemberRequest)> {
        let (asker, _, ask) = &request;
        let Some(connection) = asker.connection().filter(|it| it.has_named_secret && !is_public(ask)) else {
            return Some((request.0, request.2));
        };
        if self.work.are_roles_current {
            let Some(refusal) = self.refusal_of_named_secret(connection) else {
                return Some((request.0, request.2));
            };
            self.reply(request.0, Err(refusal));
            return None;
        }
        if !self.network.has_roles() {
            // A read that began before this request arrived could miss a recent `roles enable`.
            self.work.has_caught_up = false;
            self.work.roles_probe = None;
        } else if !self.work.holds_named_secrets {
            return Some((request.0, request.2));
        }
        // Later requests wait too, so that they keep their order.
        self.work.holds_named_secrets = true;
        self.hold(HoldReason::Roles, request);
        None
    }

    /// Replaces the answer to a read or a watch with a refusal, if roles were turned off since it was admitted.
    #[inline]
    pub(super) fn withhold_from_named_secret(
        &self,
        connection: &ServedConnection,
        reply: MemberResult,
    ) -> MemberResult {
        if !connection.has_named_secret || self.network.has_roles() {
            return reply;
        }
        let Ok(MemberAnswer::Queried(answer)) = &reply else { return reply };
        match StoreAnswer::from_bytes(answer.clone(), store::VERSION) {
            Ok(StoreAnswer { reply: CommandOutcome::Identity(_), .. }) => reply,
            _ => self.refusal_of_named_secret(connection).map_or(reply, Err),
        }
    }

    /// Returns the error for a client with a named secret, if roles are off as far as this member knows.
    fn refusal_of_named_secret(&self, connection: &ServedConnection) -> Option<ReplicaError> {
        (connection.has_named_secret && !self.network.has_roles()).then(|| {
            let text = format!(
                "{} has a named secret, and roles are off, so nothing would restrict it: run `coterie roles enable` \
                 with the cluster's own secret",
                connection.caller.described()
            );
            self.network.log.once(LogLevel::Warning, format!("refused a request, because {text}"));
            ReplicaError::Unauthorized(text)
        })
    }

    /// Retries the requests that wait for the roles. Returns whether there may be new effects.
    pub(super) fn release_for_roles(&mut self) -> bool {
        self.work.are_roles_current = self.work.has_caught_up;
        self.work.holds_named_secrets &= !self.work.has_caught_up;
        let has_effects = self.release(HoldReason::Roles);
        self.work.are_roles_current = false;
        has_effects
    }
}

/// Returns whether every client gets an answer. With these requests, it finds the leader and recognizes its cluster.
fn is_public(ask: &MemberRequest) -> bool {
    use MemberRequest::{Members, Query, Report, Status, Unwatch};
    matches!(ask, Status | Members | Report(u64::MAX) | Unwatch(_))
        || matches!(ask, Query { query, .. } if StoreQuery::is_identity(query))
}
